//! Creating, altering, dropping and truncating tables.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Engine, EngineInner, Table, TableView};
use crate::error::{Error, Result};
use crate::manifest::{Edit, TableEdit};
use crate::model::{KeyspaceId, LogPosition, TableId};
use crate::options::TableOptions;

const REMOVE_ATTEMPTS: usize = 16;

impl Engine {
    /// Creates a table, or updates its options if it already exists. Blocks on disk I/O.
    pub fn create_table(
        &self,
        id: TableId,
        keyspace: KeyspaceId,
        options: TableOptions,
    ) -> Result<()> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.block_close();
        inner.lifecycle.check_open()?;
        let ddl_guard = inner.tables.lock_for_ddl();
        if inner.tables.load().contains_key(&id) {
            return self.alter_table(id, options);
        }
        let position = inner.log.with_lock(|tail| tail);
        if inner.manifest.state().tables.contains_key(&id) {
            let message = "the table exists on disk but was not listed when the engine was opened; \
                           reopen the engine with the table, or drop it";
            return Err(Error::invalid(message).in_table(options.display_name(id)));
        }
        inner.create_table_directory(id)?;
        inner.commit(vec![Edit::Table(id, TableEdit::Create { keyspace, position })])?;
        let active = inner.memory.new_memtable(id, position);
        let state = inner.manifest.state();
        let worklists = inner.worklists.clone();
        let table =
            Table::new(id, keyspace, options, active, Default::default(), &state, worklists);
        inner.tables.set(&ddl_guard, id, Some(table));
        Ok(())
    }

    /// Changes a table's options.
    pub fn alter_table(&self, id: TableId, options: TableOptions) -> Result<()> {
        let table = self.inner.tables.get(id)?;
        table.set_options(options);
        table.compactions().last_expired_check = None;
        self.inner.compactions.schedule(&table);
        Ok(())
    }

    /// Drops a table and its data. Succeeds if the table does not exist. Blocks on disk I/O.
    pub fn drop_table(&self, id: TableId) -> Result<()> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.block_close();
        inner.lifecycle.check_open()?;
        let ddl_guard = inner.tables.lock_for_ddl();
        let table = inner.tables.load().get(&id).cloned();
        if table.is_none() && !inner.manifest.state().tables.contains_key(&id) {
            // An earlier attempt may have failed after its commit.
            let is_dropped = inner.manifest.state().dropped.contains_key(&id);
            return if is_dropped { inner.remove_directory(id) } else { Ok(()) };
        }
        if let Some(table) = table {
            let change_guard = table.lock_view();
            let position = inner.log.with_lock(|tail| tail);
            inner.commit(vec![Edit::Table(id, TableEdit::Drop(position))])?;
            table.is_dropped.store(true, Ordering::Release);
            table.fail_pending_snapshots();
            inner.flushes.forget_failure(id);
            let empty_memtable = inner.memory.new_memtable(id, position);
            let view = inner.log.with_lock(|_| table.clear(&change_guard, empty_memtable));
            // This keeps the files readable for running reads. Any others go with the directory.
            let _ = inner.remove_files(view.sstables());
        } else {
            let position = inner.log.with_lock(|tail| tail);
            inner.commit(vec![Edit::Table(id, TableEdit::Drop(position))])?;
        }
        inner.tables.set(&ddl_guard, id, None);
        inner.remove_directory(id)?;
        inner.recycle_log()
    }

    /// Removes all data written to a table so far, and ignores later writes whose `as_of` is before
    /// `truncated_at` (see [`Engine::write_as_of`]). Blocks on disk I/O.
    pub fn truncate(&self, id: TableId, truncated_at: u64) -> Result<()> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.block_close();
        inner.lifecycle.check_open()?;
        let table = inner.tables.get(id)?;
        let change_guard = table.lock_view();
        let truncation_edits = |position, view: &TableView| {
            let readable_ids = view.sstables().iter().map(|file| file.id());
            let sstables = readable_ids.chain(view.unreadable.iter().map(|file| file.id)).collect();
            let edit = Edit::Table(id, TableEdit::Truncate { position, sstables });
            inner.with_clock_and_log_edits(vec![edit])
        };
        // Reserve manifest space first, so that a full disk fails before anything changes. A later
        // failure would be fatal.
        let reservation =
            inner.manifest.reserve(&truncation_edits(LogPosition(u64::MAX), &table.view.load()))?;
        let (position, view) = inner.log.with_lock(|tail| {
            table.truncated_at.fetch_max(truncated_at, Ordering::SeqCst);
            (tail, table.clear(&change_guard, inner.memory.new_memtable(id, tail)))
        });
        table.fail_pending_snapshots();
        inner.flushes.forget_failure(id);
        reservation.commit(&truncation_edits(position, &view)).inspect_err(|error| {
            // Readers have already seen the empty table, but a restart may bring the data back.
            let cause = Error::invalid(format!("truncating failed: {error}"));
            inner.lifecycle.fail(Arc::new(cause.in_table(table.name())));
        })?;
        inner.propagate_manifest_failure();
        debug_assert!(
            inner.manifest.state().tables.get(&id).is_none_or(|state| state.sstables.is_empty()),
            "no SSTable of a truncated table returns after a restart"
        );
        table.recent_inputs.clear();
        drop(change_guard);
        inner.remove_files(view.sstables())?;
        for file in view.unreadable.iter() {
            inner.manifest.directory().remove_if_exists(&file.path, "removing an SSTable")?;
        }
        inner.recycle_log()
    }

    /// Restores a table's truncation time after opening. The engine does not persist it.
    pub fn restore_truncation_time(&self, id: TableId, truncated_at: u64) -> Result<()> {
        let table = self.inner.tables.get(id)?;
        self.inner.log.with_lock(|_| table.truncated_at.fetch_max(truncated_at, Ordering::SeqCst));
        Ok(())
    }
}

impl EngineInner {
    fn create_table_directory(&self, id: TableId) -> Result<()> {
        let directory = self.manifest.directory();
        let path = directory.table_dir(id);
        let io_error = |error| Error::io("creating a table's directory", &path, error);
        directory.disk.create_dir_all(&path).map_err(io_error)?;
        directory.disk.sync_dir(&directory.tables_dir()).map_err(io_error)?;
        directory.disk.sync_dir(&directory.path).map_err(io_error)
    }

    /// Removes the directory of a table that the manifest records as dropped.
    fn remove_directory(&self, id: TableId) -> Result<()> {
        debug_assert!(
            !self.manifest.state().tables.contains_key(&id),
            "a table's files are deleted after the manifest drops it"
        );
        let directory = self.manifest.directory();
        let path = directory.table_dir(id);
        if !directory.exists(&path)? {
            return Ok(());
        }
        // Flushes and compactions may create or rename files until their current step ends.
        let remove = || directory.disk.remove_dir_all(&path);
        let remove_result =
            (1..REMOVE_ATTEMPTS).fold(remove(), |result, _| result.or_else(|_| remove()));
        remove_result.map_err(|e| Error::io("removing a dropped table's directory", &path, e))
    }
}
