//! The metrics of repair.

use std::sync::Arc;

use helenus_storage::ScanOptions;
use helenus_telemetry::{Counter, Registry};

use crate::job::RepairKind;

pub(crate) struct RepairMetrics {
    pub(crate) sessions_completed: Arc<Counter>,
    pub(crate) sessions_failed: Arc<Counter>,
    full_scanned_bytes: Arc<Counter>,
    incremental_scanned_bytes: Arc<Counter>,
    pub(crate) digest_bytes: Arc<Counter>,
    pub(crate) received_bytes: Arc<Counter>,
}

impl RepairMetrics {
    pub(crate) fn new(registry: &Registry) -> RepairMetrics {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        let scanned_bytes = |kind: RepairKind| {
            registry.counter(
                "helenus_repair_scanned_bytes_total",
                "Approximate bytes of local data read to compute digests, by `mode` of the scan.",
                vec![("mode", kind.name().to_owned())],
            )
        };
        RepairMetrics {
            sessions_completed: counter(
                "helenus_repair_sessions_completed_total",
                "Repair sessions that this node coordinated and completed.",
            ),
            sessions_failed: counter(
                "helenus_repair_sessions_failed_total",
                "Repair sessions that this node coordinated and that failed.",
            ),
            full_scanned_bytes: scanned_bytes(RepairKind::Full),
            incremental_scanned_bytes: scanned_bytes(RepairKind::Incremental),
            digest_bytes: counter(
                "helenus_repair_digest_bytes_total",
                "Bytes of span bounds and hashes exchanged in repairs that this node coordinated.",
            ),
            received_bytes: counter(
                "helenus_repair_received_bytes_total",
                "Bytes of table data that this node fetched during repairs.",
            ),
        }
    }

    pub(crate) fn record_scan(&self, options: ScanOptions, bytes: u64) {
        if options.since == i64::MIN {
            self.full_scanned_bytes.add(bytes);
        } else {
            self.incremental_scanned_bytes.add(bytes);
        }
    }
}
