//! Startup and metrics of the audit log.

use std::sync::Arc;

use helenus_auth::audit::{AuditLog, Series};
use helenus_telemetry::{MetricKind, Registry};

use crate::Platform;
use crate::config::Config;
use crate::open::{OpenError, io_error};

/// Opens the audit log, if it is enabled.
pub(crate) fn start(
    platform: &Platform,
    config: &Config,
    registry: &Registry,
) -> Result<Option<Arc<AuditLog>>, OpenError> {
    if !config.audit.enabled {
        return Ok(None);
    }
    let Platform { disk, clock, runtime, .. } = platform;
    let directory = config.audit.directory.clone().unwrap_or_else(|| config.data_dir.join("audit"));
    let log = AuditLog::open(&config.audit, &directory, disk, clock.clone(), runtime.clone())
        .map_err(io_error("cannot write the audit log (audit.directory) in", &directory))?;
    let source = log.clone();
    registry.callback(
        "helenus_audit_dropped_records_total",
        "Audit records lost to a full buffer or a write error.",
        MetricKind::Counter,
        move || {
            let sample = |series: Series| {
                (vec![("series", series.name().to_owned())], source.dropped(series) as f64)
            };
            Series::ALL.map(sample).into()
        },
    );
    let source = log.clone();
    registry.callback(
        "helenus_audit_suppressed_records_total",
        "Audit events that changed nothing and exceeded their rate limit.",
        MetricKind::Counter,
        move || vec![(Vec::new(), source.suppressed() as f64)],
    );
    Ok(Some(log))
}
