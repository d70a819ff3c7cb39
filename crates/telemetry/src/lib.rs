//! Metrics, the Prometheus endpoint and query tracing.

mod endpoint;
mod log_limiter;
mod metric;
mod registry;
mod request_kind;
mod table_latency;
mod trace;

pub use endpoint::{MetricsEndpoint, ReadinessCheck};
pub use log_limiter::LogRateLimiter;
pub use metric::{Counter, Gauge, Histogram, HistogramSnapshot, Unit};
pub use registry::{Kind, Labels, Registry};
pub use request_kind::OperationType;
pub use table_latency::{RequestTables, TableLatencies, TableRecorder};
pub use trace::{Trace, TraceEvent, TraceStart, Traces};
