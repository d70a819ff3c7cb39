//! Metrics and query tracing.
//!
//! The `exporter` feature adds the Prometheus encoder and its HTTP endpoint. Without it, metrics
//! are still recorded for virtual tables and the admin API.

#[cfg(feature = "exporter")]
mod endpoint;
mod log_limiter;
mod metric;
mod operation_type;
#[cfg(feature = "exporter")]
mod prometheus;
#[cfg_attr(not(feature = "exporter"), expect(dead_code, reason = "only the exporter reads it"))]
mod registry;
mod table_latency;
mod trace;

pub use endpoint::MetricsEndpoint;
pub use log_limiter::LogRateLimiter;
pub use metric::{Counter, Gauge, LatencyHistogram};
pub use operation_type::OperationType;
pub use registry::{Labels, MetricKind, Registry};
pub use table_latency::{RequestTables, TableLatencies, TableRecorder};
pub use trace::{Trace, TraceEvent, TraceStart, Traces};

/// A readiness check. Returns a status message, or the reason the node is not ready.
pub type ReadinessCheck = Box<dyn Fn() -> Result<String, String> + Send + Sync>;

#[cfg(not(feature = "exporter"))]
mod endpoint {
    use std::io;
    use std::sync::Arc;

    /// The metrics endpoint, which this build does not include.
    #[derive(Debug)]
    pub struct MetricsEndpoint(());

    impl MetricsEndpoint {
        /// Always fails with [`io::ErrorKind::Unsupported`].
        pub async fn start(
            _: &dyn helenus_platform::net::Network,
            _: Arc<dyn helenus_platform::runtime::Runtime>,
            _: std::net::SocketAddr,
            _: Arc<crate::Registry>,
            _: crate::ReadinessCheck,
        ) -> io::Result<MetricsEndpoint> {
            Err(io::Error::new(io::ErrorKind::Unsupported, "built without the `exporter` feature"))
        }
    }
}
