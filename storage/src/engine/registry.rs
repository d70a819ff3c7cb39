//! The set of open tables.

use std::path::Path;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};
use rpds::RedBlackTreeMapSync;

use super::table::Table;
use crate::error::{Error, ErrorKind, ErrorLocation, Result, table_not_found};
use crate::model::{SsTableId, TableId};
use crate::sstable::parse_file_name;
use crate::worklist::{Worklist, WorklistEntry};

pub(super) type Tables = RedBlackTreeMapSync<TableId, Arc<Table>>;

/// A copy-on-write map of an engine's tables.
pub(crate) struct TableRegistry {
    tables: ArcSwap<Tables>,
    /// Serializes table creation and removal.
    ddl: Mutex<()>,
}

impl TableRegistry {
    pub(super) fn new(tables: Tables) -> TableRegistry {
        TableRegistry { tables: ArcSwap::from_pointee(tables), ddl: Mutex::new(()) }
    }

    /// Borrows the current map, for short uses.
    #[inline]
    pub(super) fn load(&self) -> Guard<Arc<Tables>> {
        self.tables.load()
    }

    pub(super) fn load_full(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    #[inline]
    pub(super) fn get(&self, id: TableId) -> Result<Arc<Table>> {
        self.load().get(&id).cloned().ok_or_else(|| table_not_found(id))
    }

    /// Iterates over the tables of a worklist, and removes those that were dropped.
    pub(super) fn listed<'a>(
        &self,
        list: &'a Worklist,
    ) -> impl Iterator<Item = (Arc<Table>, WorklistEntry<'a>)> {
        list.entries().filter_map(|entry| {
            let Some(table) = self.load().get(&entry.table).cloned() else {
                entry.remove();
                return None;
            };
            Some((table, entry))
        })
    }

    pub(super) fn lock_for_ddl(&self) -> MutexGuard<'_, ()> {
        self.ddl.lock()
    }

    /// Adds or removes a table. Requires the DDL lock.
    pub(super) fn set(&self, _: &MutexGuard<'_, ()>, id: TableId, table: Option<Arc<Table>>) {
        let mut tables = Tables::clone(&self.load());
        match table {
            Some(table) => tables.insert_mut(id, table),
            None => _ = tables.remove_mut(&id),
        }
        self.tables.store(Arc::new(tables));
    }

    /// Returns the table and id of the live SSTable with this path or file name.
    pub(super) fn find_sstable(&self, file: &str) -> Result<(Arc<Table>, SsTableId)> {
        let name = Path::new(file).file_name().and_then(|name| name.to_str()).unwrap_or(file);
        let id = parse_file_name(name)
            .ok_or_else(|| Error::invalid(format!("{file:?} is not a valid SSTable file name")))?;
        let owner = self.load().values().find(|table| table.view.load().contains(id)).cloned();
        let missing =
            || Error::new(ErrorKind::NotFound, format!("SSTable {name} not found in any table"));
        Ok((owner.ok_or_else(missing)?, id))
    }

    /// Reports `error` to the table that owns the SSTable it names, if any.
    pub(super) fn report_error(&self, error: Error) -> Error {
        let ErrorLocation::File { path, .. } = error.location() else { return error };
        let owns_file = |table: &&Arc<Table>| {
            table.view.load().sstables().iter().any(|file| file.path() == path)
        };
        match self.load().values().find(owns_file) {
            Some(table) => table.report_error(error),
            None => error,
        }
    }
}
