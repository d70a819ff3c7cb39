//! Encodes spans as OTLP protobuf without allocating.
//!
//! The generated types need about 25 allocations per trace, which cost more than the encoding. The
//! field numbers are those of `opentelemetry/proto/trace/v1/trace.proto`.

use std::time::Duration;

use helenus_platform::codec::Put;
use helenus_telemetry::{AttributeValue, SpanData, SpanKind};

pub(super) const VARINT: u8 = 0;
pub(super) const FIXED64: u8 = 1;
pub(super) const LENGTH_DELIMITED: u8 = 2;
const STATUS_CODE_ERROR: u64 = 2;

fn put_number(out: &mut Vec<u8>, field: u8, number: u64) {
    out.put_u8(field << 3 | VARINT);
    out.put_varint(number);
}

fn put_time(out: &mut Vec<u8>, field: u8, time: Duration) {
    out.put_u8(field << 3 | FIXED64);
    out.put_u64_le(time.as_nanos() as u64);
}

fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.put_u8(field << 3 | LENGTH_DELIMITED);
    out.put_bytes_varint(bytes);
}

/// Appends a nested message of under 256 MiB. Its length is a varint padded to four bytes.
fn put_message(out: &mut Vec<u8>, field: u8, put_fields: impl FnOnce(&mut Vec<u8>)) {
    out.put_bytes(&[field << 3 | LENGTH_DELIMITED, 0x80, 0x80, 0x80, 0]);
    let start = out.len();
    put_fields(out);
    let length = out.len() - start;
    for (index, byte) in out[start - 4..start].iter_mut().enumerate() {
        *byte |= (length >> (7 * index)) as u8 & 0x7f;
    }
}

fn put_attributes(out: &mut Vec<u8>, field: u8, attributes: &[(&str, AttributeValue)]) {
    for (key, value) in attributes {
        put_message(out, field, |out| {
            put_bytes(out, 1, key.as_bytes());
            put_message(out, 2, |out| match value {
                AttributeValue::Text(text) => put_bytes(out, 1, text.as_bytes()),
                AttributeValue::Number(number) => put_number(out, 3, *number),
            });
        });
    }
}

/// Appends an element of `ScopeSpans.spans`.
pub(super) fn put_span(out: &mut Vec<u8>, span: &SpanData) {
    put_message(out, 2, |out| {
        put_bytes(out, 1, &span.trace_id);
        put_bytes(out, 2, &span.id.to_be_bytes());
        if let Some(id) = span.parent_id {
            put_bytes(out, 4, &id.to_be_bytes());
        }
        put_bytes(out, 5, span.name.as_bytes());
        let kind = match span.kind {
            SpanKind::Internal => 1,
            SpanKind::Server => 2,
            SpanKind::Client => 3,
        };
        put_number(out, 6, kind);
        put_time(out, 7, span.start);
        put_time(out, 8, span.start + span.duration);
        put_attributes(out, 9, &span.attributes);
        for (at, name) in &span.events {
            put_message(out, 11, |out| {
                put_time(out, 1, *at);
                put_bytes(out, 2, name.as_bytes());
            });
        }
        if let Some(message) = &span.error {
            put_message(out, 15, |out| {
                put_bytes(out, 2, message.as_bytes());
                put_number(out, 3, STATUS_CODE_ERROR);
            });
        }
    });
}

/// Returns an `ExportTraceServiceRequest` with the output of [`put_span`].
pub(super) fn request(resource: &[(&str, AttributeValue)], spans: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(spans.len() + 1024);
    put_message(&mut out, 1, |out| {
        put_message(out, 1, |out| put_attributes(out, 1, resource));
        put_message(out, 2, |out| {
            put_message(out, 1, |out| put_bytes(out, 1, b"helenus"));
            out.put_bytes(spans);
        });
    });
    out
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
    use opentelemetry_proto::tonic::common::v1::any_value::Value;
    use opentelemetry_proto::tonic::trace::v1::{span, status};
    use prost::Message;

    use super::*;

    #[test]
    fn generated_types_decode_the_request() {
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
        let mut spans = Vec::new();
        put_span(&mut spans, &data);
        let bytes = request(&[("service.name", "db".into())], &spans);
        let decoded = &ExportTraceServiceRequest::decode(&*bytes).unwrap().resource_spans[0];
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
        assert_eq!((status.code(), &*status.message), (status::StatusCode::Error, "timeout"));
    }
}
