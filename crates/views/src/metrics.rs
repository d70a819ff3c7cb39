//! The metrics of view upkeep.

use std::sync::Arc;

use helenus_cluster::metadata::Metadata;
use helenus_telemetry::{Counter, MetricKind, Registry};

pub(crate) struct UpkeepMetrics {
    pub(crate) filled: Arc<Counter>,
    pub(crate) skipped: Arc<Counter>,
    pub(crate) swept: Arc<Counter>,
    pub(crate) failures: Arc<Counter>,
}

impl UpkeepMetrics {
    pub(crate) fn new(registry: &Registry, metadata: &Arc<Metadata>) -> UpkeepMetrics {
        let metadata = Arc::downgrade(metadata);
        registry.callback(
            "helenus_view_builds_pending",
            "Materialized views that cannot be read, because they are not built yet.",
            MetricKind::Gauge,
            move || {
                let Some(metadata) = metadata.upgrade() else { return Vec::new() };
                let state = metadata.state();
                let unbuilt = state.schema.views().filter(|v| !state.view_build(v.id).is_built());
                vec![(Vec::new(), unbuilt.count() as f64)]
            },
        );
        let counter = |name, help| registry.counter(name, help, Vec::new());
        UpkeepMetrics {
            filled: counter(
                "helenus_view_pointers_built_total",
                "Pointers that this node has written to build or rebuild views.",
            ),
            skipped: counter(
                "helenus_view_rows_skipped_total",
                "Base rows that builds left out, because their key in the view would be too long.",
            ),
            swept: counter(
                "helenus_view_pointers_swept_total",
                "Stale pointers that this node has deleted.",
            ),
            failures: counter(
                "helenus_view_upkeep_failures_total",
                "Failed steps of the builds and sweeps of views. They are retried.",
            ),
        }
    }
}
