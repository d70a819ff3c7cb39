//! Native protocol server metrics.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Opcode;

use helenus_platform::histogram::BucketCounts;
use helenus_request::workload::{RequestObservation, RequestTables, TableLatencies};
use helenus_telemetry::{Counter, Gauge, LatencyHistogram, OperationType, Registry};

/// An in-flight request's metric labels and start time.
#[derive(Debug, Clone)]
pub(super) struct RequestTiming {
    pub(super) opcode: Opcode,
    pub(super) operation_type: OperationType,
    pub(super) tables: RequestTables,
    pub(super) observation: RequestObservation,
    pub(super) started_at: Duration,
}

/// The opcodes that are dispatched to the handler.
const KINDS: [Opcode; 4] = [Opcode::Query, Opcode::Prepare, Opcode::Execute, Opcode::Batch];
/// Label values, in the order of [`KINDS`].
const KIND_LABELS: [&str; 4] = ["query", "prepare", "execute", "batch"];
/// Label values, in the order of [`OperationType`].
const OPERATION_LABELS: [&str; 4] = ["read", "range", "write", "other"];

/// Metrics aggregated over all client connections.
#[derive(Debug)]
pub struct ServerMetrics {
    /// Open connections.
    pub(super) connections: Arc<Gauge>,
    /// Connections accepted.
    pub(super) accepted: Arc<Counter>,
    /// Connections rejected by the node-wide limit.
    pub(super) rejected: Arc<Counter>,
    /// Connections rejected by the per-address limit.
    pub(super) rejected_by_address: Arc<Counter>,
    /// Connections closed for stalling while memory was low.
    pub(super) stalled: Arc<Counter>,
    /// Connections paused by backpressure.
    pub paused: Arc<Gauge>,
    /// Requests rejected with OVERLOADED.
    pub overloaded: Arc<Counter>,
    /// The part of `overloaded` that was rejected for its queue delay.
    pub(super) shed: Arc<Counter>,
    /// Time that a sample of the requests waited before admission.
    pub(super) queue_delay: Arc<LatencyHistogram>,
    /// Bytes read from clients.
    pub(super) received: Arc<Counter>,
    /// Bytes written to clients.
    pub(super) sent: Arc<Counter>,
    /// Deferred requests in flight.
    pub deferred: Arc<Gauge>,
    /// Requests handed from their connection's task to another one.
    pub(super) offloaded: Arc<Counter>,
    /// Requests that panicked.
    pub(super) panics: Arc<Counter>,
    /// Error responses.
    pub(super) errors: Arc<Counter>,
    /// Events sent to clients.
    pub(super) events: Arc<Counter>,
    /// Time from admission of a request until its response is ready, by request kind and operation
    /// type.
    latency: [[Arc<LatencyHistogram>; 4]; 4],
    /// Request latency per table.
    pub(super) tables: Arc<TableLatencies>,
}

impl ServerMetrics {
    /// Returns the latencies of each kind of request since startup, in nanoseconds.
    pub fn latency_histograms(&self) -> Vec<BucketCounts> {
        self.latency.iter().flatten().map(|histogram| histogram.snapshot()).collect()
    }

    /// Registers the metrics. Per-table latencies are recorded in `tables`.
    pub fn new(registry: &Registry, tables: Arc<TableLatencies>) -> Self {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        let gauge = |name, help| registry.gauge(name, help, Vec::new());
        let rejected = |limit: &str| {
            registry.counter(
                "helenus_connections_rejected_total",
                "Connections rejected by the node-wide or per-address limit.",
                vec![("limit", limit.to_owned())],
            )
        };
        let latency = KIND_LABELS.map(|kind| {
            OPERATION_LABELS.map(|operation| {
                registry.histogram(
                    "helenus_request_seconds",
                    "Time from admission of a request until its response is ready.",
                    vec![("kind", kind.to_owned()), ("work", operation.to_owned())],
                )
            })
        });
        ServerMetrics {
            connections: gauge("helenus_connections", "Open client connections."),
            accepted: counter("helenus_connections_accepted_total", "Connections accepted."),
            rejected: rejected("node"),
            rejected_by_address: rejected("address"),
            stalled: counter(
                "helenus_connections_stalled_total",
                "Connections closed for stalling while memory was low.",
            ),
            paused: gauge("helenus_connections_paused", "Connections paused by backpressure."),
            overloaded: counter("helenus_overloaded_total", "Requests rejected with OVERLOADED."),
            shed: counter(
                "helenus_requests_shed_total",
                "Requests rejected with OVERLOADED because they had queued for too long.",
            ),
            queue_delay: registry.histogram(
                "helenus_request_queue_delay_seconds",
                "Time that requests waited in their connection before admission. Samples one in 16.",
                Vec::new(),
            ),
            received: counter("helenus_received_bytes_total", "Bytes read from clients."),
            sent: counter("helenus_sent_bytes_total", "Bytes written to clients."),
            deferred: gauge("helenus_requests_deferred", "Deferred requests in flight."),
            offloaded: counter(
                "helenus_requests_offloaded_total",
                "Requests that a saturated connection handed to other threads.",
            ),
            panics: counter("helenus_request_panics_total", "Requests that panicked."),
            errors: counter("helenus_error_responses_total", "Error responses sent."),
            events: counter("helenus_events_sent_total", "Events sent to clients."),
            latency,
            tables,
        }
    }

    /// Records the latency of a request whose response can now be sent.
    #[inline]
    pub(super) fn record_response(&self, timing: &RequestTiming, now: Duration) {
        let latency = now.saturating_sub(timing.started_at);
        timing.observation.finish(latency);
        let Some(kind) = KINDS.iter().position(|opcode| *opcode == timing.opcode) else {
            debug_assert!(false, "the connection responds to the other opcodes itself");
            return;
        };
        self.latency[kind][timing.operation_type as usize].record(latency);
    }

    /// Returns the number of completed requests of one operation type.
    pub fn completed(&self, operation_type: OperationType) -> u64 {
        self.latency.iter().map(|kind| kind[operation_type as usize].count()).sum()
    }

    /// Returns the latencies of one operation type since startup, in nanoseconds.
    pub fn latencies(&self, operation_type: OperationType) -> BucketCounts {
        let mut merged = BucketCounts::default();
        for histogram in self.latency.iter().filter_map(|kind| kind.get(operation_type as usize)) {
            for (bucket, count) in histogram.snapshot().bins() {
                merged.add(bucket, count);
            }
        }
        merged
    }

    /// Returns the number of error responses since startup.
    pub fn error_responses(&self) -> u64 {
        self.errors.get()
    }

    /// Returns the number of completed requests.
    pub fn completed_total(&self) -> u64 {
        self.latency.iter().flatten().map(|histogram| histogram.count()).sum()
    }
}
