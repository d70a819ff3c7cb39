//! The snapshots that precede a `TRUNCATE` or `DROP`.
//!
//! A statement fails if its coordinator cannot take the snapshot. Once it has committed, a node that
//! cannot take it [defers](super::deferred) it instead. So does a coordinator that has no space to
//! flush, because these statements are how space is freed.

use std::path::Path;
use std::sync::Arc;

use helenus_backup::{Removal, RemovalKind};
use helenus_cluster::state::ClusterState;
use helenus_platform::disk::Disk;
use helenus_request::error::Error;
use helenus_schema::{Change, Table, TableSource};
use helenus_storage::ErrorKind;
use helenus_storage::model::{LogPosition, TableId};

use super::error::{Result, SnapshotError};
use super::{DEFERRED_DIR_NAME, DIR_NAME, Snapshots};

/// The stored tables whose data one change removes.
pub(super) struct RemovedTables<'a> {
    pub(super) kind: RemovalKind,
    /// The name of the table or keyspace.
    pub(super) name: &'a str,
    pub(super) tables: Vec<Arc<Table>>,
}

impl<'a> RemovedTables<'a> {
    /// Returns `None` unless `change`, which follows `state`, removes data.
    pub(super) fn new(state: &'a ClusterState, change: &'a Change) -> Option<RemovedTables<'a>> {
        let schema = &state.schema;
        let (kind, name, mut tables) = match change {
            Change::Truncate { table } => {
                let table = schema.table_by_id(*table)?;
                (RemovalKind::Truncate, &table.name, vec![table.clone()])
            }
            Change::DropTable { name, id, .. } => {
                (RemovalKind::DropTable, name, vec![schema.table_by_id(*id)?.clone()])
            }
            Change::DropKeyspace { name } => {
                let tables = schema.keyspace(name)?.tables.values().cloned();
                (RemovalKind::DropKeyspace, name, tables.collect())
            }
            _ => return None,
        };
        tables.retain(|table| table.source == TableSource::Stored);
        Some(RemovedTables { kind, name, tables })
    }

    /// Returns `keyspace.table`, or the name of a dropped keyspace.
    fn qualified_name(&self) -> String {
        match self.tables.first() {
            Some(table) if self.kind != RemovalKind::DropKeyspace => {
                format!("{}.{}", table.keyspace, self.name)
            }
            _ => self.name.to_owned(),
        }
    }

    /// Returns a tag that no complete or deferred snapshot in `data_dir` has.
    pub(super) fn unused_tag(&self, disk: &dyn Disk, data_dir: &Path, now_micros: i64) -> String {
        let tag_at = |millis: i64| format!("{}{millis}-{}", self.kind.tag_prefix(), self.name);
        let is_used = |tag: String| {
            let exists = |dir: &str| disk.exists(&data_dir.join(dir).join(&tag)).unwrap_or(false);
            exists(DIR_NAME) || exists(DEFERRED_DIR_NAME)
        };
        let mut millis = now_micros / 1000;
        while is_used(tag_at(millis)) {
            millis += 1;
        }
        tag_at(millis)
    }
}

/// An automatic snapshot of the last change, which may not have committed yet.
pub(crate) struct RecentSnapshot {
    tag: String,
    /// The id and the truncation epoch of each table.
    generations: Vec<(TableId, u64)>,
    epoch: u64,
    /// The number of writes that the tables had received before the snapshot.
    writes: u64,
}

impl Snapshots {
    /// Snapshots the data that `changes` remove from `state`. Blocks on disk I/O.
    ///
    /// A coordinator calls this before it proposes the changes, and again when they have committed,
    /// which may be much later. The second call replaces a snapshot that has become outdated.
    pub(crate) async fn take_automatic(
        &self,
        state: &ClusterState,
        changes: &[Change],
        is_committed: bool,
    ) -> std::result::Result<(), Error> {
        let removals: Vec<_> =
            changes.iter().filter_map(|change| RemovedTables::new(state, change)).collect();
        if removals.is_empty() {
            return Ok(());
        }
        let mut earlier = std::mem::take(&mut *self.recent.lock());
        for removed in removals {
            let name = removed.qualified_name();
            let result = self.take_one(state, removed, &mut earlier).await;
            let Err(error) = result else { continue };
            let remedy = match &error {
                _ if is_committed => "the statement takes effect, and its data is kept",
                SnapshotError::Engine(error) if error.kind() == ErrorKind::DiskFull => continue,
                _ => {
                    "fix the cause (on a full disk, run `helenus clearsnapshot --all`) or restart \
                     the node with --set snapshot.auto_snapshot=false"
                }
            };
            return Err(Error::server(format!(
                "the automatic snapshot (snapshot.auto_snapshot) of {name} failed: {error}; {remedy}"
            )));
        }
        Ok(())
    }

    async fn take_one(
        &self,
        state: &ClusterState,
        mut removed: RemovedTables<'_>,
        earlier: &mut Vec<RecentSnapshot>,
    ) -> Result<()> {
        // Another node's DROP may have been applied since this change was planned. That one has
        // taken the snapshot, and this one is planned again.
        removed.tables.retain(|table| self.engine.has_table(table.id));
        let RemovedTables { kind, tables, .. } = &removed;
        let removal = Removal::new(*kind, state, tables);
        // The data of a withheld table belongs to an earlier statement.
        let mut copied = tables.clone();
        copied.retain(|table| !table.is_view() && !self.engine.is_withheld(table.id));
        if !self.is_needed(state, removal.is_some(), &copied) {
            return Ok(());
        }
        let stats =
            copied.iter().filter_map(|table| self.engine.statistics().table_stats(table.id));
        let snapshot = RecentSnapshot {
            tag: removed.unused_tag(&*self.disk, &self.dir, self.clock.wall_micros()),
            generations: copied.iter().map(|t| (t.id, state.truncated_at(t.id))).collect(),
            epoch: state.epoch,
            writes: stats.map(|stats| stats.writes).sum(),
        };
        let index = earlier.iter().position(|other| other.generations == snapshot.generations);
        let is_current = |other: &RecentSnapshot| {
            (other.epoch, other.writes) == (snapshot.epoch, snapshot.writes)
                && self.is_complete(&self.root().join(&other.tag)).unwrap_or(false)
        };
        let outdated = match index.map(|index| earlier.swap_remove(index)) {
            Some(other) if is_current(&other) => {
                self.recent.lock().push(other);
                return Ok(());
            }
            other => other,
        };

        let mut defined = tables.clone();
        defined.retain(|table| !table.is_view());
        let mut manifest = self.describe(state, &snapshot.tag, &defined);
        manifest.removal = removal;
        for node in &mut manifest.nodes {
            node.tables.retain(|entry| copied.iter().any(|table| table.id.0 == entry.id));
        }
        let pending = self.begin_described(manifest, helenus_storage::Engine::begin_snapshot)?;
        let files = self.await_flushes(&pending).await;
        self.finish(pending, files)?;
        log_created(&snapshot.tag);
        self.recent.lock().push(snapshot);
        if let Some(RecentSnapshot { tag, .. }) = outdated
            && let Err(error) = self.remove(&self.root().join(&tag))
        {
            tracing::warn!(snapshot = tag, %error, "cannot remove an outdated automatic snapshot");
        }
        self.deferred.lock().forget(&self.engine, &copied)
    }

    /// A snapshot without data proves that this node's part was empty, so that it counts as a replica
    /// for `helenus undrop`. It is omitted only if no other node can need that proof.
    fn is_needed(&self, state: &ClusterState, is_restorable: bool, tables: &[Arc<Table>]) -> bool {
        let has_data = |table: &Arc<Table>| {
            let is_flushed = self.engine.is_flushed(Some(table.id), LogPosition(u64::MAX));
            !is_flushed || !self.engine.statistics().table_files(table.id).is_empty()
        };
        let is_one_of_several =
            state.ring.members().len() > 1 && state.ring.index_of(&self.host_id).is_some();
        let is_proof_needed = is_restorable && is_one_of_several && !tables.is_empty();
        is_proof_needed || tables.iter().any(has_data)
    }
}

pub(super) fn log_created(tag: &str) {
    tracing::info!(
        snapshot = tag,
        "automatic snapshot created; `helenus undrop` restores it, and \
         `helenus clearsnapshot --tag` frees its space"
    );
}
