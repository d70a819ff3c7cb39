//! Keeps materialized views unbuilt while this node ingests rows, which have no pointers. For a
//! transactional table, it also stops transactions until the replicas have been repaired.
//!
//! The node records a [`BulkLoad`] in the metadata log before the rows become visible. A background
//! task ends every load of this node that is no longer running. That one rule covers success,
//! failure, cancellation and a crash.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_cluster::view_build::{BuildChange, BulkLoad};
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::{Signal, wait_for};
use parking_lot::Mutex;

use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::restore_members;

const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(2));

/// The loads that this process is running.
#[derive(Default)]
pub(crate) struct BulkLoads {
    running: Mutex<BTreeSet<u64>>,
    ended: Signal,
}

impl BulkLoads {
    /// Begins a load into `tables`, which lasts until the guard is dropped.
    pub(crate) fn begin(&self, context: &BackupContext, tables: TableSet) -> LoadGuard<'_> {
        let id = context.random.next_u64();
        self.running.lock().insert(id);
        let load = BulkLoad { id, host: context.metadata.host_id(), tables };
        LoadGuard { loads: self, load }
    }

    /// Records the end of this node's loads. Never completes.
    pub(crate) async fn record_ends(&self, context: &BackupContext) {
        let metadata = &context.metadata;
        let ends = |state: &ClusterState| -> Vec<Change> {
            let running = self.running.lock();
            let local = state.bulk_loads().iter().filter(|load| load.host == metadata.host_id());
            let ended = local.filter(|load| !running.contains(&load.id));
            ended.map(|load| BuildChange::EndLoad(load.id).into()).collect()
        };
        loop {
            let has_ended = || (!ends(&metadata.state()).is_empty()).then_some(());
            wait_for([metadata.signal(), &self.ended], has_ended).await;
            let commit = || metadata.commit::<BackupError>(|state| Ok(ends(state)));
            let log = |error: &BackupError, retry_in: Duration| {
                tracing::warn!(?retry_in, %error, "cannot record the end of a restore step, retrying");
            };
            BACKOFF.retry(&**context.tasks.runtime(), commit, log).await;
        }
    }
}

/// A running load.
pub(crate) struct LoadGuard<'a> {
    loads: &'a BulkLoads,
    load: BulkLoad,
}

impl LoadGuard<'_> {
    /// Makes the views of the tables unreadable everywhere. Call it before the first ingest.
    pub(crate) async fn withdraw_views(&self, context: &BackupContext) -> Result<()> {
        let metadata = &context.metadata;
        metadata.commit::<BackupError>(|state| Ok(self.plan_start(state))).await?;
        // A replica that learns of a later view has applied the load before it.
        let state = metadata.state();
        let mappings = self.load.tables.iter().flat_map(|table| state.schema.views_of(table));
        let names: BTreeSet<&String> = mappings.map(|mapping| &mapping.view.keyspace).collect();
        if !names.is_empty() {
            let keyspaces = state.user_keyspaces().filter(|found| names.contains(&found.name));
            let hosts = restore_members::replicas(&state, keyspaces.map(|keyspace| &**keyspace))?;
            let applied = metadata.applied_among(state.epoch, &hosts).await?;
            if let Some(host) = hosts.difference(&applied).next() {
                return Err(BackupError::Rejected(format!(
                    "node {} has not applied metadata epoch {}, and would serve materialized views \
                     without the restored rows; check that it is up, and its log",
                    state.label_of(host),
                    state.epoch
                )));
            }
        }
        Ok(())
    }

    /// The fence makes replicas reject the reads of a coordinator that has missed the load. A view
    /// that is not built has never been readable, or has the fence of an earlier load.
    fn plan_start(&self, state: &ClusterState) -> Vec<Change> {
        let mut changes = vec![BuildChange::StartLoad(self.load.clone()).into()];
        let mappings = self.load.tables.iter().flat_map(|table| state.schema.views_of(table));
        let mut views: Vec<_> = mappings.map(|mapping| mapping.view.id).collect();
        views.retain(|view| state.view_build(*view).is_built());
        if !views.is_empty() {
            changes.push(Change::FenceViews { views, micros: 0 });
        }
        changes
    }
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.loads.running.lock().remove(&self.load.id);
        self.loads.ended.notify_all();
    }
}
