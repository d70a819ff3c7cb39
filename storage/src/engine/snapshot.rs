//! Snapshots: hard links to the SSTables of a set of tables at one commit log position.
//!
//! All memtables are switched under a single acquisition of the append lock, so a record is in the
//! snapshot of every table it touches or of none. The flush that installs a table's last
//! pre-snapshot memtable also links the files. It holds the table's view lock, so no newer
//! SSTable can be installed first. Compaction in the meantime changes the set of files but not
//! their contents.
//!
//! The links are durable once a table completes. The caller is responsible for publishing the whole
//! snapshot atomically.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use helenus_platform::disk::Disk;
use parking_lot::{Mutex, MutexGuard};

use super::{Engine, EngineInner, Table, TableView};
use crate::compaction::DataBounds;
use crate::error::{Error, ErrorKind, ErrorLocation, Result};
use crate::model::{LogPosition, TableId, Token};
use crate::sstable::{file_name, missing_file};

/// A hard link to an SSTable in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The table it belongs to.
    pub table: TableId,
    /// Path of the link.
    pub path: PathBuf,
    /// File size in bytes.
    pub bytes: u64,
    /// The inclusive token range that the file may have data in.
    pub tokens: (Token, Token),
    /// Path of the table's own link.
    source: PathBuf,
    /// Whether the SSTable is missing from the disk, so that the link does not exist.
    pub is_missing: bool,
}

/// A snapshot in progress. Call [`Snapshot::poll`] until it completes.
pub struct Snapshot {
    inner: Arc<EngineInner>,
    position: LogPosition,
    table_snapshots: Vec<(Arc<Table>, Arc<PendingTableSnapshot>)>,
    /// The number of leading `table_snapshots` that are known to have succeeded.
    linked_count: AtomicUsize,
}

/// One table's part of a snapshot, pending until its files are linked.
pub(super) struct PendingTableSnapshot {
    position: LogPosition,
    dir: PathBuf,
    result: Mutex<Option<Result<Vec<SnapshotFile>>>>,
}

impl Engine {
    /// Records an error in reading a snapshot's file as if a read of its table had found it, and
    /// returns the error with the table's name and path.
    pub fn report_snapshot_error(&self, file: &SnapshotFile, error: Error) -> Error {
        match *error.location() {
            ErrorLocation::File { offset: Some(offset), .. } => {
                self.inner.tables.report_error(error.at_file(&file.source, Some(offset)))
            }
            // A failure to open the link says nothing about the contents.
            _ => error.at_file(&file.source, None),
        }
    }
}

impl EngineInner {
    /// Begins a snapshot; see [`super::Engine::begin_snapshot`].
    pub(super) fn begin_snapshot(
        self: &Arc<EngineInner>,
        targets: &[(TableId, PathBuf)],
        accepts_withheld: bool,
    ) -> Result<Snapshot> {
        self.lifecycle.check_not_closed()?;
        let mut tables = Vec::with_capacity(targets.len());
        for (id, dir) in targets {
            tables.push((self.tables.get(*id)?, dir.clone()));
        }
        tables.sort_by_key(|(table, _)| table.id);
        tables.dedup_by_key(|(table, _)| table.id);
        // Lock in id order, so that concurrent snapshots cannot deadlock.
        let change_guards: Vec<_> = tables.iter().map(|(table, _)| table.lock_view()).collect();
        if !accepts_withheld {
            tables.iter().try_for_each(|(table, _)| table.check_not_withheld())?;
        }
        let position = self.log.with_lock(|tail| {
            for ((table, _), change_guard) in tables.iter().zip(&change_guards) {
                let view = table.view.load();
                // If older memtables are still flushing, switch even an empty one. Otherwise it
                // would receive later writes and be included in the snapshot along with them.
                let has_older_memtables = !view.flushing.is_empty() && view.active.start < tail;
                if !view.active.is_idle() || has_older_memtables {
                    table.switch_memtable(change_guard, self.memory.new_memtable(table.id, tail));
                }
            }
            tail
        });
        let mut table_snapshots = Vec::with_capacity(tables.len());
        for ((table, dir), change_guard) in tables.iter().zip(change_guards) {
            let table_snapshot = Arc::new(PendingTableSnapshot {
                position,
                dir: dir.clone(),
                result: Mutex::new(None),
            });
            table.pending_snapshots().push(table_snapshot.clone());
            table.link_ready_snapshots(&change_guard, self.disk());
            table_snapshots.push((table.clone(), table_snapshot));
        }
        self.flushes.signal.notify_all();
        Ok(Snapshot {
            inner: self.clone(),
            position,
            table_snapshots,
            linked_count: AtomicUsize::new(0),
        })
    }
}

impl Snapshot {
    /// Returns the snapshot's commit log position. It contains exactly the writes before it.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Returns the files once all links are durable, or `None` while background flushes are
    /// pending. Poll again when `work_signal(JobKind::Flush)` is notified.
    ///
    /// # Errors
    ///
    /// Fails if a table was truncated or dropped, a flush failed, or a file could not be linked.
    /// The snapshot is then unusable.
    pub fn poll(&self) -> Option<Result<Vec<SnapshotFile>>> {
        let result = self.poll_with_missing()?;
        if let Some(file) = result.iter().flatten().find(|file| file.is_missing) {
            return Some(Err(missing_file(&file.source)));
        }
        Some(result)
    }

    /// Like [`Snapshot::poll`], but also returns the SSTables that are missing from the disk. Their
    /// links do not exist.
    pub fn poll_with_missing(&self) -> Option<Result<Vec<SnapshotFile>>> {
        let linked_count = self.linked_count.load(Ordering::Relaxed);
        for (index, (table, table_snapshot)) in
            self.table_snapshots.iter().enumerate().skip(linked_count)
        {
            match &*table_snapshot.result.lock() {
                Some(Ok(_)) => self.linked_count.store(index + 1, Ordering::Relaxed),
                Some(Err(error)) => {
                    let error = Error::new(error.kind(), error.to_string());
                    return Some(Err(error.in_table(table.name())));
                }
                None if let Some(cause) = self.inner.flushes.failure(table.id) => {
                    let message = format!("a flush that the snapshot needs has failed: {cause}");
                    return Some(Err(Error::new(cause.kind(), message)));
                }
                None if self.inner.lifecycle.is_closed() => {
                    return Some(Err(Error::new(ErrorKind::Closed, "the engine is closed")));
                }
                None => return None,
            }
        }
        let mut files = Vec::new();
        for (_, table_snapshot) in &self.table_snapshots {
            if let Some(Ok(linked_files)) = &*table_snapshot.result.lock() {
                files.extend_from_slice(linked_files);
            }
        }
        Some(Ok(files))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        for (table, table_snapshot) in &self.table_snapshots {
            table.pending_snapshots().retain(|other| !Arc::ptr_eq(other, table_snapshot));
        }
    }
}

impl Table {
    /// Links the files of every snapshot whose memtables are now flushed. Requires the view lock.
    pub(super) fn link_ready_snapshots(&self, _: &MutexGuard<'_, ()>, disk: &dyn Disk) {
        let mut pending_snapshots = self.pending_snapshots();
        if pending_snapshots.is_empty() {
            return;
        }
        let view = self.view.load();
        pending_snapshots.retain(|table_snapshot| {
            let is_pending =
                view.flushing.iter().any(|handle| handle.start < table_snapshot.position);
            if !is_pending {
                *table_snapshot.result.lock() =
                    Some(link_sstables(disk, self, &table_snapshot.dir, &view));
            }
            is_pending
        });
    }

    /// Fails the pending snapshots after the table's memtables were discarded.
    pub(super) fn fail_pending_snapshots(&self) {
        for table_snapshot in self.pending_snapshots().drain(..) {
            let message = "the table was truncated or dropped during the snapshot";
            *table_snapshot.result.lock() = Some(Err(Error::invalid(message)));
        }
    }
}

fn link_sstables(
    disk: &dyn Disk,
    table: &Table,
    dir: &Path,
    view: &TableView,
) -> Result<Vec<SnapshotFile>> {
    let readable = view.sstables().iter();
    let readable = readable.map(|file| {
        (file.id(), file.path(), file.file_bytes(), DataBounds::from_sstable(file).tokens())
    });
    // Include unreadable files, since they may still be recoverable.
    let unreadable = view.unreadable.iter();
    let unreadable =
        unreadable.map(|file| (file.id, file.path.as_path(), file.file_bytes, file.tokens));
    let mut files = Vec::with_capacity(view.sstables().len());
    for (id, from, bytes, tokens) in readable.chain(unreadable) {
        let path = dir.join(file_name(id));
        let is_missing = match disk.hard_link(from, &path) {
            Ok(()) => false,
            Err(_) if matches!(disk.exists(from), Ok(false)) => true,
            Err(error) => return Err(Error::io("linking an SSTable into a snapshot", from, error)),
        };
        if is_missing {
            let file = view.sstables().iter().find(|file| file.id() == id);
            let error = file.map_or_else(|| missing_file(from), |file| file.report_missing());
            table.record_corruption(&error, view.sstables());
        }
        let source = from.to_owned();
        files.push(SnapshotFile { table: table.id, path, bytes, tokens, source, is_missing });
    }
    disk.sync_dir(dir).map_err(|e| Error::io("syncing a snapshot's directory", dir, e))?;
    Ok(files)
}
