//! Metrics and query tracing.
//!
//! The `exporter` feature adds the Prometheus encoder. Without it, metrics are still recorded for
//! virtual tables and the admin API.

mod hot_partitions;
mod log_limiter;
mod metric;
mod observation;
mod operation_type;
#[cfg(feature = "exporter")]
mod prometheus;
#[cfg_attr(not(feature = "exporter"), expect(dead_code, reason = "only the exporter reads it"))]
mod registry;
mod sampling;
mod statement_stats;
mod table_latency;
mod trace;

pub use hot_partitions::{PartitionAccess, PartitionCount, PartitionCounts, PartitionSampler};
pub use log_limiter::LogRateLimiter;
pub use metric::{Counter, Gauge, LatencyHistogram};
pub use observation::RequestObservation;
pub use operation_type::OperationType;
pub use registry::{Labels, MetricKind, Registry};
pub use statement_stats::{RowCounts, StatementStats, StatementStatsTable};
pub use table_latency::{RequestTables, TableLatencies, TableRecorder};
pub use trace::{
    AttributeValue, Span, SpanContext, SpanData, SpanKind, Trace, TraceEvent, TraceParent,
    TracedRequest, Tracer,
};
