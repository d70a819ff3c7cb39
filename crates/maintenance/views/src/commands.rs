//! The operator's commands: the status of a view, and a fill or sweep on request.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind, ViewScan};
use helenus_jobs::task::Task;
use helenus_schema::Table;
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use crate::error::{Result, ViewError};
use crate::scan::PERCENT;
use crate::service::ViewService;
use crate::sweep::fence;

/// The interval at which a waiting command checks which replicas are down.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster-wide progress of a fill or sweep.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScanStatus {
    /// Whether it has covered the whole ring.
    pub is_complete: bool,
    /// The finished fraction of the ring, from 0 to 1.
    pub progress: f64,
    /// The pointers that a fill wrote or a sweep kept. Retries may count some twice.
    pub live_pointers: u64,
    /// The pointers that a sweep deleted, or the rows that a fill skipped for an invalid view key.
    pub discarded: u64,
}

impl From<&ViewScan> for ScanStatus {
    fn from(scan: &ViewScan) -> ScanStatus {
        ScanStatus {
            is_complete: scan.is_complete(),
            progress: scan.progress(),
            live_pointers: scan.live_pointers,
            discarded: scan.discarded,
        }
    }
}

/// The state of a materialized view.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ViewStatus {
    /// The keyspace.
    pub keyspace: String,
    /// The view.
    pub view: String,
    /// Whether the view can be read.
    pub is_built: bool,
    /// The running or last build.
    pub build: ScanStatus,
    /// The running or last sweep.
    pub sweep: Option<ScanStatus>,
    /// Whether some ranges were scanned without a replica, and have not been filled again.
    pub awaits_refill: bool,
    /// What a running build or sweep, or else a refill, is waiting for.
    pub waiting: Option<String>,
}

impl ViewService {
    /// Returns the state of a view, as far as this node has applied the metadata log.
    pub fn status(&self, view: &Table) -> ViewStatus {
        let state = self.context.metadata.state();
        let build = state.view_build(view.id);
        let obstacle = |kind| self.obstacle(&state, view.id, kind);
        ViewStatus {
            keyspace: view.keyspace.clone(),
            view: view.name.clone(),
            is_built: build.is_built(),
            build: build.fill().into(),
            sweep: build.scan(ScanKind::Sweep).map(ScanStatus::from),
            awaits_refill: !build.awaiting_refill().is_empty(),
            waiting: ScanKind::ALL.into_iter().find_map(obstacle),
        }
    }

    /// Returns what keeps the scan of `kind` from finishing, if it has anything left to do.
    fn obstacle(&self, state: &Arc<ClusterState>, view: TableId, kind: ScanKind) -> Option<String> {
        let build = state.view_build(view);
        let tokens = match kind {
            ScanKind::Fill | ScanKind::Sweep => build.scan(kind)?.unfinished(),
            ScanKind::Refill => build.awaiting_refill(),
        };
        if tokens.is_empty() {
            return None;
        }
        self.context.coordinator.view_scan_obstacle(state, view, kind, &tokens)
    }

    /// Starts a fill, or a fence and a sweep, and waits until all nodes have finished it. A built
    /// view stays readable.
    ///
    /// # Errors
    ///
    /// Fails if the view is dropped, the metadata log is unavailable or `task` is cancelled.
    pub async fn scan(&self, view: TableId, kind: ScanKind, task: &Task) -> Result<ScanStatus> {
        let context = &self.context;
        let metadata = &context.metadata;
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            state.schema.view_mapping(view).ok_or(ViewError::Dropped)?;
            let mut changes = vec![BuildChange::StartScan { view, kind }.into()];
            if kind == ScanKind::Sweep {
                changes.extend(fence(state, vec![view], context.clock.wall_micros()));
            }
            Ok(changes)
        };
        metadata.commit(plan).await?;
        task.set_total(PERCENT, "percent");
        loop {
            let changed = metadata.signal().changed_since(metadata.signal().version());
            let state = metadata.state();
            state.schema.view_mapping(view).ok_or(ViewError::Dropped)?;
            // A scan that has replaced this one serves as well.
            let scan = state.view_build(view).scan(kind).ok_or(ViewError::Dropped)?;
            task.set_completed((scan.progress() * PERCENT as f64) as u64);
            if scan.is_complete() {
                return Ok(scan.into());
            }
            task.set_waiting(self.obstacle(&state, view, kind));
            let changed = context.tasks.runtime().timeout(LIVENESS_INTERVAL, changed);
            task.unless_cancelled(changed).await.ok_or(ViewError::Detached)?;
        }
    }
}
