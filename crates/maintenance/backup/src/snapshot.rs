//! A node's part of a backup before the upload: the flush, and the snapshot that it holds between
//! the steps.

mod tail;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::signal::wait_for;
use helenus_schema::Table;
use helenus_storage::model::TableId;
use helenus_storage::{Engine, JobKind, SnapshotFile};
use parking_lot::Mutex;

use self::tail::LogTail;
use crate::context::{BackupContext, TemporaryDir, catch_up};
use crate::error::{BackupError, Result};
use crate::manifest::{NodeEntry, user_tables};
use crate::message::{SnapshotStep, StepOutput};
use crate::store;

const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a pending compaction to start. It may be disabled or postponed.
const COMPACTION_START_TIMEOUT: Duration = Duration::from_secs(2);
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which a node holds a snapshot that its coordinator neither uploads nor releases.
const HOLD_TIMEOUT: Duration = Duration::from_secs(900);
const HOLD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that this node sees the coordinator's repository, and flushes every table.
///
/// It also waits for the compactions that the flush triggers on idle tables. Otherwise the next
/// backup would upload the same data again in new files.
pub(crate) async fn flush(
    context: &BackupContext,
    url: &str,
    lease: &str,
    task: &Task,
) -> Result<()> {
    match store::open(context, url, task)?.size(lease).await {
        Err(BackupError::Missing(_)) => return Err(BackupError::NotShared(url.to_owned())),
        result => result?,
    };
    let engine = &context.engine;
    let clock = &context.clock;
    let write_count = |table| Some((table, engine.statistics().table_stats(table)?.writes));
    let mut idle_tables: Vec<_> = engine.tables().into_iter().filter_map(write_count).collect();
    let failures = engine.metrics().flush_failures.get();
    let position = engine.flush(None)?;
    task.set_waiting(Some("memtables to be flushed".to_owned()));
    // If a flush fails, the snapshot reports it.
    let has_ended = || {
        engine.is_flushed(None, position)
            || engine.failure().is_some()
            || engine.metrics().flush_failures.get() != failures
    };
    while !has_ended() {
        // A failure of the engine is not signaled.
        let ended = engine.progress_signal().wait_until(has_ended);
        let ended = context.tasks.runtime().timeout(ENGINE_POLL_INTERVAL, ended);
        task.unless_cancelled(ended).await.ok_or(BackupError::Cancelled)?;
    }
    task.set_waiting(Some("compactions of idle tables to finish".to_owned()));
    let started_at = clock.monotonic();
    let mut compacting_at = started_at;
    loop {
        idle_tables.retain(|(table, writes)| {
            engine.statistics().table_stats(*table).is_some_and(|stats| {
                let is_due =
                    stats.compactions_pending > 0 || engine.compactions().is_compacting(*table);
                is_due && stats.writes == *writes
            })
        });
        let now = clock.monotonic();
        if !engine.compactions().running().is_empty() {
            compacting_at = now;
        }
        if idle_tables.is_empty()
            || now > compacting_at + COMPACTION_START_TIMEOUT
            || now > started_at + COMPACTION_TIMEOUT
        {
            return Ok(());
        }
        context.sleep(ENGINE_POLL_INTERVAL, task).await?;
    }
}

/// Links to a node's SSTables as of one position in its commit log. Dropping it blocks on disk I/O.
pub(crate) struct Snapshot {
    pub(crate) node: NodeEntry,
    pub(crate) files: Vec<SnapshotFile>,
    /// `None` if the backup has no log tails.
    pub(crate) tail: Option<LogTail>,
    pub(crate) dir: TemporaryDir,
}

impl Snapshot {
    /// Snapshots all but the `absent` tables. Returns `None` if the tables or the ring changed after
    /// `epoch`.
    pub(crate) async fn take(
        context: &BackupContext,
        epoch: u64,
        absent: &TableSet,
        has_tail: bool,
        task: &Task,
    ) -> Result<Option<Snapshot>> {
        let BackupContext { metadata, engine, .. } = context;
        let state = catch_up(context, epoch).await?;
        if state.required_epoch() != epoch {
            return Ok(None);
        }
        let mut tables = user_tables(&state);
        tables.retain(|table| !absent.contains(table.id));
        let dir = context.temporary_dir()?;
        let tail = has_tail.then(|| LogTail::begin(context, &state, &tables, &dir.path));
        let mut node = NodeEntry::new(&state, metadata.host_id(), &tables);
        // A range can be lost or repaired during the snapshot, so record them before and after it.
        node.record_incomplete_ranges(engine);
        let mut targets = Vec::new();
        for table in &tables {
            let table_dir = dir.path.join(table.id.0.to_string());
            context.create_dir(&table_dir)?;
            targets.push((table.id, table_dir));
        }
        // A concurrent DROP fails the snapshot, so its error counts only if nothing has changed.
        let files = link_files(engine, &targets, task).await;
        // The engine applies a change before it is published, so wait for the applier to finish.
        if !metadata.with_apply_paused(|current| is_unchanged(&state, current, &tables)) {
            return Ok(None);
        }
        node.record_incomplete_ranges(engine);
        Ok(Some(Snapshot { node, files: files?, tail: tail.transpose()?, dir }))
    }
}

/// Returns whether the ring and the definitions of `tables` are the same, and none was truncated.
pub(crate) fn is_unchanged(old: &ClusterState, new: &ClusterState, tables: &[Arc<Table>]) -> bool {
    old.has_same_ring(new)
        && tables.iter().all(|table| {
            new.schema.table_by_id(table.id) == Some(table)
                && new.truncated_at(table.id) == old.truncated_at(table.id)
        })
}

async fn link_files(
    engine: &Engine,
    targets: &[(TableId, PathBuf)],
    task: &Task,
) -> Result<Vec<SnapshotFile>> {
    let snapshot = engine.begin_snapshot(targets)?;
    task.set_waiting(Some("memtables to be flushed".to_owned()));
    let linked = wait_for([engine.work_signal(JobKind::Flush)], || snapshot.poll_with_missing());
    let files = task.unless_cancelled(linked).await.ok_or(BackupError::Cancelled)?;
    task.set_waiting(None);
    Ok(files?)
}

/// The snapshots that await their upload, by the id of their backup's attempt.
#[derive(Clone, Default)]
pub(crate) struct HeldSnapshots(Arc<Mutex<BTreeMap<u64, Snapshot>>>);

impl HeldSnapshots {
    /// Begins a log tail, takes a snapshot, and holds both.
    pub(crate) async fn take_new(
        &self,
        context: &BackupContext,
        step: &SnapshotStep,
        task: &Task,
    ) -> Result<StepOutput> {
        let taken = Snapshot::take(context, step.epoch, &step.absent, true, task).await?;
        let Some(snapshot) = taken else { return Ok(outdated(context)) };
        let replaced = self.0.lock().insert(step.id, snapshot);
        drop(replaced);
        self.release_when_abandoned(context, step.id, step.coordinator);
        Ok(StepOutput::Done)
    }

    fn release_when_abandoned(&self, context: &BackupContext, id: u64, coordinator: HostId) {
        let held = self.clone();
        let cluster = context.cluster.clone();
        let deadline = context.clock.monotonic() + HOLD_TIMEOUT;
        context.spawn_worker(Box::pin(async move {
            while held.0.lock().contains_key(&id)
                && cluster.is_up(&coordinator)
                && cluster.clock.monotonic() < deadline
            {
                cluster.tasks.runtime().sleep(HOLD_POLL_INTERVAL).await;
            }
            held.release(id);
        }));
    }

    /// Ends the part of a log tail that has the node's writes.
    pub(crate) fn end_writes(&self, context: &BackupContext, id: u64) -> Result<StepOutput> {
        let position = context.engine.sync_log_tail()?;
        let mut held = self.0.lock();
        let Some(tail) = held.get_mut(&id).and_then(|snapshot| snapshot.tail.as_mut()) else {
            return Ok(outdated(context));
        };
        tail.end_writes(position);
        Ok(StepOutput::Done)
    }

    /// Returns `None` if the node has restarted since the snapshot, or has given it up.
    pub(crate) fn remove(&self, id: u64) -> Option<Snapshot> {
        self.0.lock().remove(&id)
    }

    /// Deletes a snapshot. Blocks on disk I/O.
    pub(crate) fn release(&self, id: u64) {
        drop(self.remove(id));
    }
}

/// Returns the output that makes the coordinator start over.
pub(crate) fn outdated(context: &BackupContext) -> StepOutput {
    StepOutput::Outdated { epoch: context.metadata.epoch() }
}
