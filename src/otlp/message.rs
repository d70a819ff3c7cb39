//! Converts spans to the messages of OTLP.

use std::time::Duration;

use helenus_telemetry::{AttributeValue, SpanData, SpanKind};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span};

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

fn attribute((key, value): (&str, AttributeValue)) -> KeyValue {
    let value = match value {
        AttributeValue::Text(text) => Value::StringValue(text.into_owned()),
        AttributeValue::Number(number) => Value::IntValue(number.cast_signed()),
    };
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}

pub(super) fn span(data: SpanData) -> Span {
    let kind = match data.kind {
        SpanKind::Internal => span::SpanKind::Internal,
        SpanKind::Server => span::SpanKind::Server,
        SpanKind::Client => span::SpanKind::Client,
    };
    let event = |(at, name)| span::Event { time_unix_nano: nanos(at), name, ..Default::default() };
    Span {
        trace_id: data.trace_id.into(),
        span_id: data.id.to_be_bytes().into(),
        parent_span_id: data.parent_id.map_or_else(Vec::new, |id| id.to_be_bytes().into()),
        name: data.name.into_owned(),
        kind: kind.into(),
        start_time_unix_nano: nanos(data.start),
        end_time_unix_nano: nanos(data.start + data.duration),
        attributes: data.attributes.into_iter().map(attribute).collect(),
        events: data.events.into_iter().map(event).collect(),
        status: data.error.map(|message| Status { message, code: StatusCode::Error.into() }),
        ..Span::default()
    }
}

pub(super) fn request(
    resource: &[(&str, AttributeValue)],
    spans: Vec<Span>,
) -> ExportTraceServiceRequest {
    let attributes = resource.iter().cloned().map(attribute).collect();
    let scope = InstrumentationScope { name: "helenus".to_owned(), ..Default::default() };
    let resource_spans = ResourceSpans {
        resource: Some(Resource { attributes, ..Resource::default() }),
        scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..ScopeSpans::default() }],
        ..ResourceSpans::default()
    };
    ExportTraceServiceRequest { resource_spans: vec![resource_spans] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_every_part_of_a_span() {
        let at = Duration::from_nanos;
        let long_text = "x".repeat(20_000);
        let data = SpanData {
            trace_id: [1; 16],
            id: 2,
            parent_id: Some(3),
            name: "SELECT".into(),
            kind: SpanKind::Client,
            start: at(10),
            duration: at(5),
            attributes: vec![("rows", 300.into())],
            events: vec![(at(12), long_text.clone())],
            error: Some("timeout".to_owned()),
        };
        let decoded =
            &request(&[("service.name", "db".into())], vec![span(data)]).resource_spans[0];
        let service = &decoded.resource.as_ref().unwrap().attributes[0];
        assert_eq!(service.value.clone().unwrap().value, Some(Value::StringValue("db".into())));
        let span = &decoded.scope_spans[0].spans[0];
        assert_eq!(
            (&*span.trace_id, span.span_id[7], span.parent_span_id[7]),
            (&[1; 16][..], 2, 3)
        );
        assert_eq!((&*span.name, span.kind()), ("SELECT", span::SpanKind::Client));
        assert_eq!((span.start_time_unix_nano, span.end_time_unix_nano), (10, 15));
        assert_eq!(span.attributes[0].value.clone().unwrap().value, Some(Value::IntValue(300)));
        assert_eq!((span.events[0].time_unix_nano, &span.events[0].name), (12, &long_text));
        let status = span.status.as_ref().unwrap();
        assert_eq!((status.code(), &*status.message), (StatusCode::Error, "timeout"));
    }
}
