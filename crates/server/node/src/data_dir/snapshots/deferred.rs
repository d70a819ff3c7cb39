//! Automatic snapshots that a node still owes for a committed `TRUNCATE` or `DROP`.
//!
//! The node records the snapshot's manifest, without files, in `deferred-snapshots/<tag>`. It then
//! applies the statement by [withholding](Engine::withhold) the tables, so that the metadata log
//! continues, and deletes their data once the snapshot exists or has been cleared. The record lists
//! only the tables whose data it keeps. Any other table that it defines has opted out of snapshots,
//! or was already withheld for an earlier statement, and so was empty.
//!
//! | A snapshot is deferred | Because |
//! | --- | --- |
//! | After it has failed | The statement cannot fail any more |
//! | At startup, for entries that were committed but not applied | The schema no longer has the tables |
//! | Before a metadata snapshot replaces the log | After a crash, nothing else would define them |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use helenus_backup::Removal;
use helenus_backup::manifest::{Manifest, NodeEntry};
use helenus_cluster::state::ClusterState;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::wait_for;
use helenus_schema::{Change, Table};
use helenus_storage::model::{KeyspaceId, TableId};
use helenus_storage::{Budget, Engine, JobKind, JobStep, TableOptions};

use super::automatic::{RemovedTables, allows_snapshot, log_created};
use super::error::{Result, io_error};
use super::{ListedSnapshot, PendingSnapshot, Snapshots, describe, write_file};
use crate::data_dir::applier::engine_tables;

const TEMPORARY_NAME: &str = "new.tmp";
const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(2));

fn table_ids(manifest: &Manifest) -> impl Iterator<Item = TableId> {
    manifest.nodes.iter().flat_map(|node| &node.tables).map(|table| TableId(table.id))
}

/// Returns the tables of a record that were withheld for an earlier statement.
fn empty_tables(manifest: &Manifest) -> Result<Vec<Arc<Table>>> {
    let schema = manifest.schema()?;
    let mut tables: Vec<Arc<Table>> = schema.tables().values().cloned().collect();
    tables.retain(|table| !table.is_derived() && allows_snapshot(&schema, table));
    tables.retain(|table| table_ids(manifest).all(|kept| kept != table.id));
    Ok(tables)
}

/// Returns whether the statement has been applied, so that its tables hold exactly its data.
fn is_due(engine: &Engine, manifest: &Manifest) -> bool {
    table_ids(manifest).all(|table| engine.is_withheld(table))
}

/// The records of the deferred snapshots. No table is in two of them. All methods block on disk I/O.
pub(crate) struct DeferredSnapshots {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    data_dir: PathBuf,
    cluster_id: ClusterId,
    host_id: HostId,
    manifests: Vec<Manifest>,
}

impl DeferredSnapshots {
    /// Reads the records, and removes those whose statement is not part of `state`.
    pub(crate) fn load(
        platform: &helenus_platform::Platform,
        data_dir: &Path,
        (cluster_id, host_id): (ClusterId, HostId),
        state: &ClusterState,
    ) -> Result<DeferredSnapshots> {
        let disk = &platform.disk;
        let mut deferred = DeferredSnapshots {
            disk: disk.clone(),
            clock: platform.clock.clone(),
            data_dir: data_dir.to_owned(),
            cluster_id,
            host_id,
            manifests: Vec::new(),
        };
        let dir = deferred.dir();
        let list_error = |error| io_error("cannot list", &dir, error);
        if !disk.exists(&dir).map_err(list_error)? {
            return Ok(deferred);
        }
        for entry in disk.list(&dir).map_err(list_error)? {
            if entry.name == TEMPORARY_NAME {
                continue;
            }
            let manifest = Manifest::load(&**disk, &dir.join(&entry.name))?;
            if manifest.removal.as_ref().is_some_and(|removal| removal.has_happened(state)) {
                deferred.manifests.push(manifest);
            } else {
                deferred.remove(&entry.name)?;
            }
        }
        Ok(deferred)
    }

    fn dir(&self) -> PathBuf {
        self.data_dir.join(super::DEFERRED_DIR_NAME)
    }

    /// Returns whether the table's data must be kept for a snapshot.
    pub(crate) fn retains(&self, table: TableId) -> bool {
        self.manifests.iter().flat_map(table_ids).any(|other| other == table)
    }

    /// Returns whether the table's data is kept for a statement that `state` has applied. The table
    /// has accepted no write since, so it is empty as far as a later statement is concerned.
    pub(super) fn retains_earlier_data(&self, state: &ClusterState, table: TableId) -> bool {
        self.manifests.iter().any(|manifest| {
            table_ids(manifest).any(|other| other == table)
                && manifest.removal.as_ref().is_some_and(|removal| removal.has_happened(state))
        })
    }

    /// Durably defers the snapshots of what `changes` remove from `state`. Can be repeated.
    pub(crate) fn record(&mut self, state: &ClusterState, changes: &[Change]) -> Result<()> {
        for change in changes {
            let Some(mut removed) = RemovedTables::new(state, change) else { continue };
            // The data of change logs and views is never restored.
            removed.tables.retain(|table| !table.is_derived());
            // Another record has the same rows, and this one must not call the table empty.
            removed.tables.retain(|table| {
                !self.retains(table.id) || self.retains_earlier_data(state, table.id)
            });
            let removal = Removal::new(removed.kind, state, &removed.tables);
            let is_kept = |id: TableId| {
                let table = state.schema.table_by_id(id);
                !self.retains(id) && table.is_some_and(|t| allows_snapshot(&state.schema, t))
            };
            let is_recorded = self.manifests.iter().any(|other| {
                other.removal.as_ref().zip(removal.as_ref()).is_some_and(|(a, b)| a.includes(b))
            });
            if removal.is_none() || is_recorded {
                continue;
            }
            let now = self.clock.wall_micros();
            let tag = removed.unused_tag(&*self.disk, &self.data_dir, now);
            let empty = Manifest::new(&tag, now, self.cluster_id, state);
            let mut manifest = describe(empty, state, self.host_id, &removed.tables);
            manifest.removal = removal;
            for node in &mut manifest.nodes {
                node.tables.retain(|table| is_kept(TableId(table.id)));
            }
            self.store(&manifest)?;
            self.manifests.push(manifest);
        }
        Ok(())
    }

    fn store(&self, manifest: &Manifest) -> Result<()> {
        let disk = &*self.disk;
        let dir = self.dir();
        let create = disk.create_dir_all(&dir).and_then(|()| disk.sync_dir(&self.data_dir));
        create.map_err(|error| io_error("cannot create", &dir, error))?;
        let temp_path = dir.join(TEMPORARY_NAME);
        write_file(disk, &temp_path, &manifest.encode()?)?;
        let path = dir.join(&manifest.name);
        let commit = disk.rename(&temp_path, &path).and_then(|()| disk.sync_dir(&dir));
        if let Err(error) = commit {
            // The next attempt has another tag.
            drop(disk.remove(&path));
            return Err(io_error("cannot write", &path, error));
        }
        Ok(())
    }

    fn remove(&mut self, tag: &str) -> Result<()> {
        let path = self.dir().join(tag);
        let removal = match self.disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.disk.sync_dir(&self.dir()),
        };
        removal.map_err(|error| io_error("cannot remove", &path, error))?;
        self.manifests.retain(|manifest| manifest.name != tag);
        Ok(())
    }

    /// Removes the records that a snapshot of `tables` has made unnecessary.
    pub(super) fn forget(&mut self, engine: &Engine, tables: &[Arc<Table>]) -> Result<()> {
        let is_copied = |id| !engine.is_withheld(id) && tables.iter().any(|table| table.id == id);
        let is_replaced = |manifest: &Manifest| {
            table_ids(manifest).next().is_some() && table_ids(manifest).all(is_copied)
        };
        for tag in self.tags(is_replaced) {
            self.remove(&tag)?;
        }
        Ok(())
    }

    fn tags(&self, is_selected: impl Fn(&Manifest) -> bool) -> Vec<String> {
        let selected = self.manifests.iter().filter(|manifest| is_selected(manifest));
        selected.map(|manifest| manifest.name.clone()).collect()
    }

    fn due_tags(&self, engine: &Engine) -> Vec<String> {
        self.tags(|manifest| is_due(engine, manifest))
    }

    fn get(&self, tag: &str) -> Option<&Manifest> {
        self.manifests.iter().find(|manifest| manifest.name == tag)
    }

    /// Deletes the data that was kept for the snapshot `tag`, and its record.
    fn discard(&mut self, engine: &Engine, tag: &str) -> Result<()> {
        let tables: Vec<TableId> = self.get(tag).into_iter().flat_map(table_ids).collect();
        for table in &tables {
            engine.discard_withheld(*table)?;
        }
        // While the record exists, a restart would take later writes for the truncated data.
        self.remove(tag)?;
        for table in tables {
            engine.release_withheld(table);
        }
        Ok(())
    }

    /// Returns the retained tables that `state` has dropped, in the form needed to open the engine.
    pub(crate) fn dropped_tables(
        &self,
        state: &ClusterState,
    ) -> Result<Vec<(TableId, KeyspaceId, TableOptions)>> {
        let mut dropped = Vec::new();
        for manifest in &self.manifests {
            let mut tables = engine_tables(&manifest.schema()?);
            tables.retain(|(id, ..)| {
                table_ids(manifest).any(|table| table == *id)
                    && state.schema.table_by_id(*id).is_none()
            });
            dropped.extend(tables);
        }
        Ok(dropped)
    }

    /// Withholds the retained tables of an engine that has just been opened for `state`.
    pub(crate) fn withhold_all(
        &self,
        engine: &Engine,
        state: &ClusterState,
    ) -> helenus_storage::Result<()> {
        for table in self.manifests.iter().flat_map(table_ids) {
            if engine.has_table(table) {
                let truncated_at =
                    state.schema.table_by_id(table).map(|_| state.truncated_at(table));
                engine.withhold(table, truncated_at)?;
            }
        }
        Ok(())
    }
}

impl Snapshots {
    /// Durably defers the automatic snapshots of `changes`. Blocks on disk I/O.
    pub(crate) fn defer(&self, state: &ClusterState, changes: &[Change]) -> Result<()> {
        self.deferred.lock().record(state, changes)
    }

    /// Truncates a table at `truncated_at`, or drops it if that is `None`. If its snapshot is
    /// deferred, only withholds it. Blocks on disk I/O.
    pub(crate) fn remove_data(
        &self,
        table: TableId,
        truncated_at: Option<u64>,
    ) -> helenus_storage::Result<()> {
        let deferred = self.deferred.lock();
        match truncated_at {
            // The data may be gone while the removal of its record fails.
            None if !self.engine.has_table(table) => self.engine.drop_table(table),
            _ if deferred.retains(table) => self.engine.withhold(table, truncated_at),
            Some(epoch) => self.engine.truncate(table, epoch),
            None => self.engine.drop_table(table),
        }
    }

    /// Tries once to take the deferred snapshots, before the engine has any workers. Blocks on disk
    /// I/O.
    pub(crate) fn take_deferred_at_start(&self) -> Result<()> {
        let mut deferred = self.deferred.lock();
        // The previous run ended while it was deleting the data of these.
        for tag in deferred.tags(|manifest| !is_due(&self.engine, manifest)) {
            deferred.discard(&self.engine, &tag)?;
        }
        if deferred.manifests.is_empty() {
            return Ok(());
        }
        for table in deferred.manifests.iter().flat_map(table_ids) {
            self.engine.flush(Some(table))?;
        }
        drop(deferred);
        crate::data_dir::reserve::for_flush(|| run_flushes(&self.engine));
        // Whatever fails or has to wait is repeated and logged by `retry_deferred`.
        drop(self.take_deferred().now_or_never());
        Ok(())
    }

    /// Starts a worker that runs until no deferred snapshot is due, if there is one.
    pub fn retry_deferred(self: &Arc<Self>, tasks: &Supervisor) {
        let deferred = self.deferred.lock();
        if self.has_deferred() || deferred.due_tags(&self.engine).is_empty() {
            return;
        }
        self.is_retrying.store(true, Ordering::SeqCst);
        drop(deferred);
        let snapshots = self.clone();
        let runtime = tasks.runtime().clone();
        let retry = Box::pin(async move {
            let take_all = || async {
                while snapshots.continues_retrying() {
                    snapshots.take_deferred().await.map_err(|error| error.to_string())?;
                }
                Ok(())
            };
            let log = |error: &String, retry_in: Duration| {
                tracing::error!(
                    ?retry_in,
                    %error,
                    "cannot take the automatic snapshot of a committed TRUNCATE or DROP, retrying; \
                     its data is kept, and a truncated table is unavailable on this node, until \
                     the cause is fixed or `helenus clearsnapshot` gives it up"
                );
            };
            BACKOFF.retry(&*runtime, take_all, log).await;
        });
        tasks.spawn_worker("helenus-snapshot", tasks.cancel_on_stop(retry));
    }

    fn continues_retrying(&self) -> bool {
        let deferred = self.deferred.lock();
        let is_retrying = !deferred.due_tags(&self.engine).is_empty();
        self.is_retrying.store(is_retrying, Ordering::SeqCst);
        is_retrying
    }

    /// Returns whether a deferred snapshot is being retried. Does not block.
    pub fn has_deferred(&self) -> bool {
        self.is_retrying.load(Ordering::SeqCst)
    }

    /// Tries every snapshot that is due, and returns the last error.
    async fn take_deferred(&self) -> Result<()> {
        let tags = self.deferred.lock().due_tags(&self.engine);
        let mut result = Ok(());
        for tag in tags {
            result = self.take_one_deferred(&tag).await.and(result);
        }
        result
    }

    async fn take_one_deferred(&self, tag: &str) -> Result<()> {
        if let Some(mut pending) = self.begin_deferred(tag)? {
            let signal = self.engine.work_signal(JobKind::Flush);
            let files = wait_for([signal], || pending.snapshot.poll_with_missing()).await;
            // Waiting cannot bring back an SSTable that has been deleted from the disk.
            let files = files.map(|mut files| {
                for file in files.extract_if(.., |file| file.is_missing) {
                    pending.node.mark_incomplete(file.table, &[file.tokens]);
                }
                files
            });
            self.finish(pending, files.map_err(Into::into))?;
            log_created(tag);
        }
        self.deferred.lock().discard(&self.engine, tag)
    }

    /// Returns `None` if the snapshot exists already, or has been cleared.
    fn begin_deferred(&self, tag: &str) -> Result<Option<PendingSnapshot>> {
        let deferred = self.deferred.lock();
        let Some(manifest) = deferred.get(tag) else { return Ok(None) };
        let dir = self.root().join(tag);
        if self.is_complete(&dir).map_err(|error| io_error("cannot access", &dir, error))? {
            // The previous run may have stopped before the manifest was durable.
            self.disk.sync_dir(&dir).map_err(|error| io_error("cannot sync", &dir, error))?;
            return Ok(None);
        }
        self.remove_incomplete_dir(&dir);
        let empty = empty_tables(manifest)?;
        let mut manifest = manifest.clone();
        for node in &mut manifest.nodes {
            node.tables.extend(NodeEntry::for_whole_ring(self.host_id, &empty).tables);
        }
        let empty: Vec<TableId> = empty.iter().map(|table| table.id).collect();
        self.begin_described(manifest, &empty, Engine::begin_withheld_snapshot).map(Some)
    }

    /// Gives up the deferred snapshot `tag`, or all of them, and returns their tags.
    pub(super) fn clear_deferred(&self, tag: Option<&str>) -> Result<Vec<String>> {
        let mut deferred = self.deferred.lock();
        let mut tags = deferred.due_tags(&self.engine);
        tags.retain(|name| tag.is_none_or(|tag| tag == name));
        for tag in &tags {
            deferred.discard(&self.engine, tag)?;
        }
        Ok(tags)
    }

    /// Lists the tables of the deferred snapshots.
    pub(super) fn list_deferred(&self) -> Vec<ListedSnapshot> {
        let mut entries = Vec::new();
        for manifest in &self.deferred.lock().manifests {
            for table in manifest.nodes.iter().flat_map(|node| &node.tables) {
                let files = self.engine.statistics().table_files(TableId(table.id));
                let stats = self.engine.statistics().table_stats(TableId(table.id));
                // Rows that are not flushed take about as much space in the commit log.
                let bytes = files.iter().map(|(_, bytes)| bytes).sum::<u64>()
                    + stats.map_or(0, |stats| stats.memtable_bytes);
                entries.push(ListedSnapshot {
                    snapshot_name: manifest.name.clone(),
                    keyspace_name: table.keyspace.clone(),
                    column_family_name: table.table.clone(),
                    true_size: bytes,
                    size_on_disk: bytes,
                    creation_time: "deferred".to_owned(),
                    created_at_micros: manifest.created_at_micros,
                });
            }
        }
        entries
    }
}

/// Runs the requested flushes on this thread, until one fails or has to wait.
fn run_flushes(engine: &Engine) {
    while let Some(mut job) = engine.next_job(JobKind::Flush) {
        loop {
            match job.step(&mut Budget::UNLIMITED.clone()) {
                Ok(JobStep::Again) => {}
                Ok(JobStep::Done) => break,
                Ok(JobStep::WaitUntil(_)) | Err(_) => return,
            }
        }
    }
}
