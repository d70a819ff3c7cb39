//! Sends spans to an OpenTelemetry collector as binary OTLP over HTTP.
//!
//! A request appends each span to a bounded queue as it ends, and a task polls that queue. A failed
//! export is not retried: its spans are dropped and counted.

mod message;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use helenus_node::Node;
use helenus_telemetry::{AttributeValue, LogRateLimiter, SpanData, Tracer};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

const EXPORT_INTERVAL: Duration = Duration::from_millis(200);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the last export at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The encoded size of the spans that wait for the next HTTP request. Collectors accept at least 4 MiB.
const QUEUE_BYTES_MAX: usize = 3 << 20;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const HEADERS_VARIABLE: &str = "OTEL_EXPORTER_OTLP_HEADERS";

/// Exports the spans of one node.
pub(super) struct OtlpExporter {
    tracer: Arc<Tracer>,
    client: reqwest::Client,
    url: reqwest::Url,
    resource: Vec<(&'static str, AttributeValue)>,
    queue: Arc<Mutex<SpanQueue>>,
    platform: helenus_node::Platform,
    log_limiter: LogRateLimiter,
}

#[derive(Default)]
struct SpanQueue {
    spans: Vec<Span>,
    encoded_bytes: usize,
}

impl SpanQueue {
    /// Returns `false` if the queue is full.
    fn push(queue: &Mutex<SpanQueue>, span: SpanData) -> bool {
        let span = message::span(span);
        let encoded_bytes = span.encoded_len();
        let mut queue = queue.lock();
        let has_room = queue.encoded_bytes < QUEUE_BYTES_MAX;
        if has_room {
            queue.encoded_bytes += encoded_bytes;
            queue.spans.push(span);
        }
        has_room
    }
}

/// Unusable settings for the collector.
#[derive(Debug, thiserror::Error)]
pub(super) enum CollectorError {
    #[error("tracing.otlp_endpoint: {0}")]
    Url(<reqwest::Url as std::str::FromStr>::Err),
    #[error("tracing.otlp_endpoint: {0}")]
    Client(reqwest::Error),
    #[error("{HEADERS_VARIABLE}: expected name=value,name=value")]
    Headers,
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
    pub(super) fn new(endpoint: &str) -> Result<Option<Collector>, CollectorError> {
        if endpoint.is_empty() {
            if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
                tracing::warn!("ignoring OTEL_EXPORTER_OTLP_ENDPOINT; set tracing.otlp_endpoint");
            }
            return Ok(None);
        }
        let base = endpoint.trim_end_matches('/').trim_end_matches("/v1/traces");
        let url = reqwest::Url::parse(&format!("{base}/v1/traces")).map_err(CollectorError::Url)?;
        let mut headers = parse_headers(&std::env::var(HEADERS_VARIABLE).unwrap_or_default())
            .ok_or(CollectorError::Headers)?;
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
        Ok(Some(Collector { client: builder.build().map_err(CollectorError::Client)?, url }))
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
            ("host.name", node.managed().membership.addresses.internode.ip().to_string()),
            ("cassandra.coordinator.dc", config.data_center.clone()),
        ];
        let exporter = Arc::new(OtlpExporter {
            tracer: node.managed().requests.tracer.clone(),
            client,
            url,
            resource: attributes.map(|(key, value)| (key, value.into())).into(),
            queue: Arc::default(),
            platform: node.platform().clone(),
            log_limiter: LogRateLimiter::default(),
        });
        let queue = exporter.queue.clone();
        exporter.tracer.enable_export(move |span| SpanQueue::push(&queue, span));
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
        let SpanQueue { spans, .. } = std::mem::take(&mut *self.queue.lock());
        let count = spans.len() as u64;
        if count == 0 {
            return;
        }
        let dropped = self.send(spans).await.unwrap_or_else(|error| {
            if let Some(suppressed) = self.log_limiter.admit(self.platform.clock.monotonic()) {
                let error = &*error as &dyn Error;
                let causes = std::iter::successors(Some(error), |&error| error.source());
                let error = causes.last().map(tracing::field::display);
                tracing::warn!(url = %self.url, error, dropped = count, suppressed, "failed to export spans");
            }
            count
        });
        self.tracer.record_export(count.saturating_sub(dropped), dropped.min(count));
    }

    /// Sends spans and returns the number that the collector rejected.
    async fn send(&self, spans: Vec<Span>) -> Result<u64, Box<dyn Error + Send + Sync>> {
        let body = message::request(&self.resource, spans).encode_to_vec();
        let request = self.client.post(self.url.clone()).body(body);
        let mut response = request.send().await?.error_for_status()?;
        let mut body = Vec::new();
        let content_type = response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        if content_type.is_some_and(|name| name.starts_with(b"text/html")) {
            return Err("the response is a web page; the OTLP port is usually 4318".into());
        }
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend(chunk);
        }
        let response =
            ExportTraceServiceResponse::decode(&*body).map_err(|_| "the response is not OTLP")?;
        let rejected = response.partial_success.map_or(0, |outcome| outcome.rejected_spans);
        Ok(rejected.try_into().unwrap_or(0))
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
