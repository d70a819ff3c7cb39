//! Quarantine of a corrupt SSTable: links the file into `quarantine/`, removes it from the
//! manifest, then unlinks the original.

use std::path::PathBuf;

use super::{EngineInner, Table};
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::Edit;
use crate::model::{SsTableId, TableId};
use crate::sstable::{SsTable, file_name};

impl EngineInner {
    /// Removes a corrupt SSTable from its table and returns its new path. See
    /// [`super::Engine::quarantine`].
    pub(super) fn quarantine(&self, file: &str) -> Result<PathBuf> {
        let _close_guard = self.lifecycle.block_close();
        self.lifecycle.check_not_closed()?;
        let (table, id) = self.tables.find_sstable(file)?;
        let readable_sstable =
            table.view.load().sstables().iter().find(|file| file.id() == id).cloned();
        if let Some(file) = &readable_sstable {
            ensure_corrupt(&table, file)?;
        }
        let change_guard = table.lock_view();
        let view = table.view.load_full();
        if !view.contains(id) {
            let message = format!("SSTable {} is no longer live", file_name(id));
            return Err(Error::new(ErrorKind::NotFound, message).in_table(table.name()));
        }
        let (path, quarantine_path) = self.link_into_quarantine(table.id, id)?;
        self.commit(vec![Edit::Quarantine { table: table.id, id }])?;
        table.install_compaction(&change_guard, &[id], &[]);
        drop(change_guard);
        if let Some(file) = readable_sstable {
            self.cache.evict_table(file.handle());
        }
        let directory = self.manifest.directory();
        if directory.exists(&path)? {
            let result = directory.disk.remove(&path);
            result.map_err(|e| Error::io("removing a quarantined SSTable", &path, e))?;
        }
        self.compactions.schedule(&table);
        Ok(quarantine_path)
    }

    /// Durably links an SSTable into the quarantine directory and returns its old and new paths. A
    /// missing file is not an error.
    fn link_into_quarantine(&self, table: TableId, id: SsTableId) -> Result<(PathBuf, PathBuf)> {
        let directory = self.manifest.directory();
        let disk = &directory.disk;
        let (from, dir) =
            (directory.table_dir(table).join(file_name(id)), directory.quarantine_dir(table));
        let to = dir.join(file_name(id));
        let io_error = |error| Error::io("quarantining a corrupt SSTable", &to, error);
        disk.create_dir_all(&dir).map_err(io_error)?;
        // An interrupted attempt may have linked it already.
        if directory.exists(&from)? && !directory.exists(&to)? {
            // Fall back to a rename if hard links are unsupported. At worst, a crash turns a
            // corrupt file into a missing one.
            disk.hard_link(&from, &to).or_else(|_| disk.rename(&from, &to)).map_err(io_error)?;
        }
        for dir in dir.ancestors().take(3) {
            disk.sync_dir(dir).map_err(io_error)?;
        }
        Ok((from, to))
    }
}

/// Fails if the SSTable is intact. Blocks on disk I/O.
fn ensure_corrupt(table: &Table, file: &SsTable) -> Result<()> {
    if table.corruption.contains(file.id()) {
        return Ok(());
    }
    match file.verify() {
        Ok(()) => {
            let message = "cannot quarantine an SSTable that passes verification";
            Err(Error::invalid(message).at_file(file.path(), None))
        }
        Err(_) => Ok(()),
    }
}
