//! Creating, altering, dropping and truncating tables.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{EngineInner, Table, TableView};
use crate::error::{Error, Result};
use crate::manifest::Edit;
use crate::model::{KeyspaceId, LogPosition, TableId};
use crate::options::TableOptions;

const REMOVE_ATTEMPTS: usize = 16;

impl EngineInner {
    pub(super) fn create_table(
        &self,
        id: TableId,
        keyspace: KeyspaceId,
        options: TableOptions,
    ) -> Result<()> {
        let _close_guard = self.lifecycle.block_close();
        self.lifecycle.check_open()?;
        let ddl = self.tables.lock_for_ddl();
        if self.tables.load().contains_key(&id) {
            return self.alter_table(id, options);
        }
        let position = self.log.with_lock(|tail| tail);
        if !self.manifest.state().tables.contains_key(&id) {
            self.create_table_directory(id)?;
            self.commit(vec![Edit::CreateTable { table: id, keyspace, position }])?;
        } else {
            let message = "the table exists on disk but was not listed when the engine was opened; \
                           reopen the engine with the table, or drop it";
            return Err(Error::invalid(message).in_table(options.display_name(id)));
        }
        let active = self.memory.new_generation(id, position);
        let table = Table::new(id, keyspace, options, active, Vec::new(), Vec::new());
        self.tables.update(&ddl, |tables| {
            tables.insert(id, table);
        });
        Ok(())
    }

    fn create_table_directory(&self, id: TableId) -> Result<()> {
        let directory = self.manifest.directory();
        let path = directory.table(id);
        let io = |error| Error::io("creating a table's directory", &path, error);
        directory.disk.create_dir_all(&path).map_err(io)?;
        directory.disk.sync_dir(&directory.tables()).map_err(io)?;
        directory.disk.sync_dir(&directory.path).map_err(io)
    }

    pub(super) fn alter_table(&self, id: TableId, options: TableOptions) -> Result<()> {
        let table = self.tables.get(id)?;
        table.set_options(options);
        table.compactions().last_expired_check = None;
        self.compactions.schedule(&table);
        Ok(())
    }

    pub(super) fn drop_table(&self, id: TableId) -> Result<()> {
        let _close_guard = self.lifecycle.block_close();
        self.lifecycle.check_open()?;
        let ddl = self.tables.lock_for_ddl();
        let table = self.tables.load().get(&id).cloned();
        if table.is_none() && !self.manifest.state().tables.contains_key(&id) {
            return Ok(());
        }
        if let Some(table) = table {
            let change = table.lock_for_change();
            let position = self.log.with_lock(|tail| tail);
            self.commit(vec![Edit::DropTable { table: id, position }])?;
            table.is_dropped.store(true, Ordering::Release);
            table.abandon_pins();
            self.flushes.signal.notify_all();
            let next = self.memory.new_generation(id, position);
            let view = self.log.with_lock(|_| table.clear(&change, next));
            view.sstables().iter().for_each(|file| self.cache.evict_table(file.handle()));
        } else {
            let position = self.log.with_lock(|tail| tail);
            self.commit(vec![Edit::DropTable { table: id, position }])?;
        }
        self.tables.update(&ddl, |tables| {
            tables.remove(&id);
        });
        self.remove_directory(id)?;
        self.recycle_log()
    }

    /// Removes the directory of a table that the manifest records as dropped.
    fn remove_directory(&self, id: TableId) -> Result<()> {
        let directory = self.manifest.directory();
        let path = directory.table(id);
        if !directory.exists(&path)? {
            return Ok(());
        }
        // Flushes and compactions may create or rename files until their current step ends.
        let remove = || directory.disk.remove_dir_all(&path);
        let removed = (1..REMOVE_ATTEMPTS).fold(remove(), |result, _| result.or_else(|_| remove()));
        removed.map_err(|e| Error::io("removing a dropped table's directory", &path, e))
    }

    pub(super) fn truncate(&self, id: TableId, at: u64) -> Result<()> {
        let _close_guard = self.lifecycle.block_close();
        self.lifecycle.check_open()?;
        let table = self.tables.get(id)?;
        let change = table.lock_for_change();
        let truncation = |position, view: &TableView| {
            let open = view.sstables().iter().map(|file| file.id());
            let sstables = open.chain(view.unreadable.iter().map(|file| file.id)).collect();
            self.with_clock_and_log_edits(vec![Edit::TruncateTable {
                table: id,
                position,
                sstables,
            }])
        };
        // Reserve manifest space first, so that a full disk fails before anything changes. A later
        // failure would be fatal.
        let reserved =
            self.manifest.reserve(&truncation(LogPosition(u64::MAX), &table.view.load()))?;
        let (position, view) = self.log.with_lock(|tail| {
            table.truncated_at.fetch_max(at, Ordering::SeqCst);
            (tail, table.clear(&change, self.memory.new_generation(id, tail)))
        });
        table.abandon_pins();
        self.flushes.signal.notify_all();
        reserved.commit(&truncation(position, &view)).inspect_err(|error| {
            // Readers have already seen the empty table, but a restart may bring the data back.
            let cause = Error::invalid(format!("truncating failed: {error}"));
            self.lifecycle.fail(Arc::new(cause.in_table(table.name())));
        })?;
        self.propagate_manifest_failure();
        drop(change);
        self.remove_files(view.sstables())?;
        for file in view.unreadable.iter() {
            let directory = self.manifest.directory();
            if directory.exists(&file.path)? {
                let removed = directory.disk.remove(&file.path);
                removed.map_err(|e| Error::io("removing an SSTable", &file.path, e))?;
            }
        }
        self.recycle_log()
    }

    pub(super) fn restore_truncation_time(&self, id: TableId, at: u64) -> Result<()> {
        let table = self.tables.get(id)?;
        self.log.with_lock(|_| table.truncated_at.fetch_max(at, Ordering::SeqCst));
        Ok(())
    }
}
