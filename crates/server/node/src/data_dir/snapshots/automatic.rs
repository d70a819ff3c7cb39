//! The snapshots that precede a `TRUNCATE` or `DROP`.
//!
//! A statement fails if its coordinator cannot take the snapshot. Once it has committed, a node that
//! cannot take it [defers](super::deferred) it instead. So does a coordinator that has no space to
//! flush, because these statements are how space is freed.
//!
//! A snapshot defines every table of its statement. How it lists one tells `helenus undrop` whether
//! this node counts as a replica:
//!
//! | Table | In the snapshot |
//! | --- | --- |
//! | Withheld for an earlier statement | Listed without files: it has accepted no write since |
//! | With `allow_auto_snapshot = false` | Not listed. A `TRUNCATE` of it has no snapshot at all |
//! | Any other | Listed with its files |

use std::path::Path;
use std::sync::Arc;

use helenus_backup::{Removal, RemovalKind};
use helenus_cluster::state::ClusterState;
use helenus_platform::disk::Disk;
use helenus_request::error::Error;
use helenus_schema::{Change, Schema, Table, TableSource};
use helenus_storage::model::{LogPosition, TableId};
use helenus_storage::{Engine, ErrorKind};

use super::error::{Result, SnapshotError};
use super::{DEFERRED_DIR_NAME, DIR_NAME, Snapshots};

/// The stored tables whose data one change removes.
pub(super) struct RemovedTables<'a> {
    pub(super) kind: RemovalKind,
    /// The name of the table or keyspace.
    pub(super) name: &'a str,
    pub(super) tables: Vec<Arc<Table>>,
}

/// Returns whether the rows of `table` may be kept. A change log holds those of its base table.
pub(super) fn allows_snapshot(schema: &Schema, table: &Table) -> bool {
    let base = schema.base_of(table);
    table.options.allow_auto_snapshot && base.is_none_or(|base| base.options.allow_auto_snapshot)
}

impl<'a> RemovedTables<'a> {
    /// Returns `None` unless `change`, which follows `state`, removes data and needs a snapshot.
    pub(super) fn new(state: &'a ClusterState, change: &'a Change) -> Option<RemovedTables<'a>> {
        let schema = &state.schema;
        let (kind, name, mut tables) = match change {
            Change::Truncate { table } => {
                let table = schema.table_by_id(*table).filter(|t| allows_snapshot(schema, t))?;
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
            let result = self.take_one(state, removed, is_committed, &mut earlier).await;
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
        is_committed: bool,
        earlier: &mut Vec<RecentSnapshot>,
    ) -> Result<()> {
        // Another node's DROP may have been applied since this change was planned. That one has
        // taken the snapshot, and this one is planned again.
        removed.tables.retain(|table| self.engine.has_table(table.id));
        let RemovedTables { kind, tables, .. } = &removed;
        let removal = Removal::new(*kind, state, tables);
        let mut defined = tables.clone();
        defined.retain(|table| !table.is_view());
        let mut copied = Vec::new();
        let mut empty = Vec::new();
        let mut has_opted_out = false;
        for table in &defined {
            if !allows_snapshot(&state.schema, table) {
                has_opted_out = true;
            } else if self.deferred.lock().retains_earlier_data(state, table.id) {
                empty.push(table.id);
            } else if !self.engine.is_withheld(table.id) {
                copied.push(table.clone());
            }
        }
        // Without any data to save, a failure is no reason to reject the statement.
        if copied.is_empty() && !is_committed {
            return Ok(());
        }
        // `undrop` learns from a snapshot without data that this node's part was empty, or that a
        // table had opted out. A single node omits the former, which no other node can need.
        let has_replica = !copied.is_empty() || !empty.is_empty();
        let is_informative = has_opted_out || (has_replica && self.is_one_of_several(state));
        let is_needed = (removal.is_some() && is_informative)
            || copied.iter().any(|table| self.has_data(table));
        if !is_needed {
            return Ok(());
        }
        let stats =
            copied.iter().filter_map(|table| self.engine.statistics().table_stats(table.id));
        let snapshot = RecentSnapshot {
            tag: removed.unused_tag(&*self.disk, &self.dir, self.clock.wall_micros()),
            generations: defined.iter().map(|t| (t.id, state.truncated_at(t.id))).collect(),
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

        let mut manifest = self.describe(state, &snapshot.tag, &defined);
        manifest.removal = removal;
        let is_listed = |id| empty.contains(&id) || copied.iter().any(|table| table.id == id);
        for node in &mut manifest.nodes {
            node.tables.retain(|entry| is_listed(TableId(entry.id)));
        }
        let pending = self.begin_described(manifest, &empty, Engine::begin_snapshot)?;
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

    fn has_data(&self, table: &Table) -> bool {
        let is_flushed = self.engine.is_flushed(Some(table.id), LogPosition(u64::MAX));
        !is_flushed || !self.engine.statistics().table_files(table.id).is_empty()
    }

    fn is_one_of_several(&self, state: &ClusterState) -> bool {
        state.ring.members().len() > 1 && state.ring.index_of(&self.host_id).is_some()
    }
}

pub(super) fn log_created(tag: &str) {
    tracing::info!(
        snapshot = tag,
        "automatic snapshot created; `helenus undrop` restores it, and \
         `helenus clearsnapshot --tag` frees its space"
    );
}
