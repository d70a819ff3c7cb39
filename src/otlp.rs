//! Sends spans to an OpenTelemetry collector as binary OTLP over HTTP.
//!
//! Requests only append to the tracer's bounded queue, which this task polls. A failed export is not
//! retried: its spans are dropped and counted.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use helenus_node::Node;
use helenus_telemetry::{AttributeValue, LogRateLimiter, SpanData, SpanKind, Tracer};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{
    ResourceSpans, ScopeSpans, Span, Status, span, status,
};
use prost::Message;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

const EXPORT_INTERVAL: Duration = Duration::from_millis(200);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the last export at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Spans per HTTP request. Encoding them occupies a runtime thread for well under a millisecond.
const BATCH_SPANS_MAX: usize = 256;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const HEADERS_VARIABLE: &str = "OTEL_EXPORTER_OTLP_HEADERS";

/// Exports the spans of one node.
pub(super) struct OtlpExporter {
    tracer: Arc<Tracer>,
    client: reqwest::Client,
    url: reqwest::Url,
    resource: Resource,
    platform: helenus_node::Platform,
    log_limiter: LogRateLimiter,
}

/// The collector of `tracing.otlp_endpoint`.
pub(super) struct Collector {
    client: reqwest::Client,
    url: reqwest::Url,
}

impl Collector {
    /// Returns `None` if `endpoint` is empty. Does not connect.
    ///
    /// # Errors
    ///
    /// Fails if the URL or the headers are malformed.
    pub(super) fn new(endpoint: &str) -> Result<Option<Collector>, String> {
        if endpoint.is_empty() {
            if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
                tracing::warn!("ignoring OTEL_EXPORTER_OTLP_ENDPOINT; set tracing.otlp_endpoint");
            }
            return Ok(None);
        }
        let invalid = |error: &dyn std::fmt::Display| format!("tracing.otlp_endpoint: {error}");
        let base = endpoint.trim_end_matches('/').trim_end_matches("/v1/traces");
        let url = reqwest::Url::parse(&format!("{base}/v1/traces")).map_err(|e| invalid(&e))?;
        let mut headers = parse_headers(&std::env::var(HEADERS_VARIABLE).unwrap_or_default())
            .ok_or_else(|| format!("{HEADERS_VARIABLE}: expected name=value,name=value"))?;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum ciphers, but needs only a C compiler"
        )]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is already installed.
        drop(provider.install_default());
        let mut builder =
            reqwest::Client::builder().default_headers(headers).timeout(EXPORT_TIMEOUT);
        if url.scheme() == "http" {
            // Loading the system's root certificates is slow, and fails if there are none.
            builder = builder.tls_certs_only([]);
        }
        Ok(Some(Collector { client: builder.build().map_err(|e| invalid(&e))?, url }))
    }
}

/// Parses percent-encoded `name=value` pairs (OpenTelemetry protocol exporter specification).
fn parse_headers(text: &str) -> Option<HeaderMap> {
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        Some((HeaderName::try_from(name.trim()).ok()?, HeaderValue::try_from(value).ok()?))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(parse).collect()
}

impl OtlpExporter {
    /// Starts exporting the spans of `node`, until its runtime stops.
    pub(super) fn start(Collector { client, url }: Collector, node: &Node) -> Arc<OtlpExporter> {
        let config = node.config();
        let service = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "helenus".to_owned());
        let attributes = [
            ("service.name", service),
            ("service.namespace", config.cluster_name.clone()),
            ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
            ("service.instance.id", node.identity().host_id.to_string()),
            ("host.name", node.internode_address().ip().to_string()),
            ("cassandra.coordinator.dc", config.data_center.clone()),
        ];
        let attributes = attributes.map(|(key, value)| to_attribute((key, value.into()))).into();
        let exporter = Arc::new(OtlpExporter {
            tracer: node.tracer().clone(),
            client,
            url,
            resource: Resource { attributes, ..Resource::default() },
            platform: node.platform().clone(),
            log_limiter: LogRateLimiter::default(),
        });
        exporter.tracer.enable_export();
        let task = exporter.clone();
        let run = async move {
            loop {
                task.platform.runtime.sleep(EXPORT_INTERVAL).await;
                task.export_queued().await;
            }
        };
        node.platform().runtime.spawn("otlp-export", Box::pin(run));
        exporter
    }

    /// Exports the remaining spans, giving up after a second.
    pub(super) async fn flush(&self) {
        self.platform.runtime.timeout(FLUSH_TIMEOUT, self.export_queued()).await;
    }

    async fn export_queued(&self) {
        let mut spans = self.tracer.take_spans().into_iter();
        while spans.len() > 0 {
            let batch: Vec<Span> = spans.by_ref().take(BATCH_SPANS_MAX).map(to_span).collect();
            let count = batch.len() as u64;
            match self.send(batch).await {
                Ok(rejected) => {
                    self.tracer.record_export(count - rejected.min(count), rejected.min(count))
                }
                Err(error) => {
                    let dropped = count + spans.len() as u64;
                    self.tracer.record_export(0, dropped);
                    if let Some(suppressed) =
                        self.log_limiter.admit(self.platform.clock.monotonic())
                    {
                        let error = &*error as &dyn Error;
                        let causes = std::iter::successors(Some(error), |&error| error.source());
                        let error = causes.last().map(tracing::field::display);
                        tracing::warn!(url = %self.url, error, dropped, suppressed, "failed to export spans");
                    }
                    return;
                }
            }
        }
    }

    /// Sends one batch and returns the number of spans that the collector rejected.
    async fn send(&self, spans: Vec<Span>) -> Result<u64, Box<dyn Error + Send + Sync>> {
        let scope = InstrumentationScope { name: "helenus".to_owned(), ..Default::default() };
        let resource_spans = ResourceSpans {
            resource: Some(self.resource.clone()),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..Default::default() }],
            ..Default::default()
        };
        let body =
            ExportTraceServiceRequest { resource_spans: vec![resource_spans] }.encode_to_vec();
        let request = self.client.post(self.url.clone()).body(body);
        let (mut response, mut body) = (request.send().await?.error_for_status()?, Vec::new());
        let content_type = response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        if content_type.is_some_and(|name| name.starts_with(b"text/html")) {
            return Err("the response is a web page; the OTLP port is usually 4318".into());
        }
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend(chunk);
        }
        let outcome =
            ExportTraceServiceResponse::decode(&*body).ok().and_then(|r| r.partial_success);
        Ok(outcome.map_or(0, |outcome| outcome.rejected_spans.max(0).unsigned_abs()))
    }
}

fn to_attribute((key, value): (&str, AttributeValue)) -> KeyValue {
    let value = match value {
        AttributeValue::Text(text) => any_value::Value::StringValue(text.into_owned()),
        AttributeValue::Number(number) => any_value::Value::IntValue(number.cast_signed()),
    };
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..Default::default()
    }
}

fn to_span(data: SpanData) -> Span {
    let nanos = |time: Duration| time.as_nanos() as u64;
    let kind = match data.kind {
        SpanKind::Server => span::SpanKind::Server,
        SpanKind::Client => span::SpanKind::Client,
        SpanKind::Internal => span::SpanKind::Internal,
    };
    let to_event =
        |(at, name)| span::Event { time_unix_nano: nanos(at), name, ..Default::default() };
    Span {
        trace_id: data.trace_id.into(),
        span_id: data.id.to_be_bytes().into(),
        parent_span_id: data.parent_id.map(|id| id.to_be_bytes().into()).unwrap_or_default(),
        name: data.name.into_owned(),
        kind: kind.into(),
        start_time_unix_nano: nanos(data.start),
        end_time_unix_nano: nanos(data.start + data.duration),
        attributes: data.attributes.into_iter().map(to_attribute).collect(),
        events: data.events.into_iter().map(to_event).collect(),
        status: data
            .error
            .map(|message| Status { message, code: status::StatusCode::Error.into() }),
        ..Span::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_percent_decoded() {
        let headers = parse_headers("Authorization=Basic%20YQ==, x-team = 7,").unwrap();
        assert_eq!([&headers["authorization"], &headers["x-team"]], ["Basic YQ==", "7"]);
        assert!(parse_headers("token").is_none() && parse_headers("a=%0a").is_none());
    }
}
