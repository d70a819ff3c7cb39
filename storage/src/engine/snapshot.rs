//! Snapshots: hard links to the SSTables of a set of tables at one commit log position.
//!
//! All memtables are switched under a single acquisition of the append lock, so a record is in the
//! snapshot of every table it touches or of none. The flush that installs a table's last
//! pre-snapshot memtable also links the files. It holds the table's change lock, so no newer
//! SSTable can be installed first. Compaction in the meantime changes the set of files but not
//! their contents.
//!
//! The links are durable once a table completes. The caller is responsible for publishing the whole
//! snapshot atomically.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::Disk;
use parking_lot::{Mutex, MutexGuard};

use super::{EngineInner, Table, TableView};
use crate::error::{Error, ErrorKind, Result};
use crate::model::{LogPosition, TableId};

/// A hard link to an SSTable in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The table it belongs to.
    pub table: TableId,
    /// Path of the link.
    pub path: PathBuf,
    /// File size in bytes.
    pub bytes: u64,
}

/// A snapshot in progress. Call [`Snapshot::poll`] until it completes.
pub struct Snapshot {
    shared: Arc<EngineInner>,
    position: LogPosition,
    pins: Vec<(Arc<Table>, Arc<SnapshotPin>)>,
}

/// One table's part of a snapshot, pending until its files are linked.
pub(super) struct SnapshotPin {
    position: LogPosition,
    dir: PathBuf,
    linked: Mutex<Option<Result<Vec<SnapshotFile>>>>,
}

impl SnapshotPin {
    fn linked(&self) -> MutexGuard<'_, Option<Result<Vec<SnapshotFile>>>> {
        self.linked.lock()
    }
}

impl EngineInner {
    /// Begins a snapshot; see [`super::Engine::begin_snapshot`].
    pub(super) fn begin_snapshot(
        self: &Arc<EngineInner>,
        targets: &[(TableId, PathBuf)],
    ) -> Result<Snapshot> {
        self.lifecycle.check_not_closed()?;
        let mut tables = Vec::with_capacity(targets.len());
        for (id, dir) in targets {
            tables.push((self.tables.get(*id)?, dir.clone()));
        }
        tables.sort_by_key(|(table, _)| table.id);
        tables.dedup_by_key(|(table, _)| table.id);
        // Lock in id order, so that concurrent snapshots cannot deadlock.
        let changes: Vec<_> = tables.iter().map(|(table, _)| table.lock_for_change()).collect();
        let position = self.log.with_lock(|tail| {
            for ((table, _), change) in tables.iter().zip(&changes) {
                let view = table.view.load();
                // If older memtables are still flushing, switch even an empty one. Otherwise it
                // would receive later writes and be included in the snapshot along with them.
                let would_wait = !view.flushing.is_empty() && view.active.start < tail;
                if !view.active.is_idle() || would_wait {
                    table.switch(change, self.memory.new_generation(table.id, tail));
                }
            }
            tail
        });
        let mut pins = Vec::with_capacity(tables.len());
        for ((table, dir), change) in tables.iter().zip(changes) {
            let pin =
                Arc::new(SnapshotPin { position, dir: dir.clone(), linked: Mutex::new(None) });
            table.pins().push(pin.clone());
            table.link_pins(&change, self.manifest.directory().disk.as_ref());
            pins.push((table.clone(), pin));
        }
        self.flushes.signal.notify_all();
        Ok(Snapshot { shared: self.clone(), position, pins })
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
        let mut files = Vec::new();
        for (table, pin) in &self.pins {
            match &*pin.linked() {
                Some(Ok(linked)) => files.extend(linked.iter().cloned()),
                Some(Err(error)) => {
                    return Some(Err(
                        Error::new(error.kind(), error.to_string()).in_table(table.name())
                    ));
                }
                None if self.shared.flushes.has_failed(table.id) => {
                    let message = "snapshot failed because a required flush failed; see the log for the \
                        cause";
                    return Some(Err(Error::new(ErrorKind::Io, message).in_table(table.name())));
                }
                None if self.shared.lifecycle.is_closed() => {
                    return Some(Err(Error::new(ErrorKind::Closed, "the engine is closed")));
                }
                None => return None,
            }
        }
        Some(Ok(files))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        for (table, pin) in &self.pins {
            table.pins().retain(|other| !Arc::ptr_eq(other, pin));
        }
    }
}

impl Table {
    /// Links the files of every snapshot whose memtables are now flushed. Requires the change lock.
    pub(super) fn link_pins(&self, _: &MutexGuard<'_, ()>, disk: &dyn Disk) {
        let mut pins = self.pins();
        if pins.is_empty() {
            return;
        }
        let view = self.view.load();
        pins.retain(|pin| {
            let is_pending = view.flushing.iter().any(|generation| generation.start < pin.position);
            if !is_pending {
                *pin.linked() = Some(link_all(disk, self.id, &pin.dir, &view));
            }
            is_pending
        });
    }

    /// Fails the pending snapshots after the table's memtables were discarded.
    pub(super) fn abandon_pins(&self) {
        for pin in self.pins().drain(..) {
            let message = "the table was truncated or dropped during the snapshot";
            *pin.linked() = Some(Err(Error::invalid(message)));
        }
    }
}

fn link_all(
    disk: &dyn Disk,
    table: TableId,
    dir: &Path,
    view: &TableView,
) -> Result<Vec<SnapshotFile>> {
    let open = view.sstables().iter().map(|file| (file.id(), file.path(), file.file_bytes()));
    // Include unreadable files, since they may still be recoverable.
    let unreadable = view.unreadable.iter();
    let unreadable = unreadable.map(|file| (file.id, file.path.as_path(), file.file_bytes));
    let mut files = Vec::with_capacity(view.sstables().len());
    for (id, from, bytes) in open.chain(unreadable) {
        let path = dir.join(crate::sstable::file_name(id));
        disk.hard_link(from, &path)
            .map_err(|error| Error::io("linking an SSTable into a snapshot", from, error))?;
        files.push(SnapshotFile { table, path, bytes });
    }
    disk.sync_dir(dir).map_err(|e| Error::io("syncing a snapshot's directory", dir, e))?;
    Ok(files)
}
