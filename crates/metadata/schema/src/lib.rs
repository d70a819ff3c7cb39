//! Immutable schema snapshots: keyspaces, tables and user-defined types.
//!
//! A statement is planned and executed against one `Arc<Schema>`. DDL is planned into [`Change`]s,
//! which produce the next snapshot when applied. Everything is ordered by name or id, so iteration
//! order is the same on every node. Successive snapshots share what a change does not touch.

mod annotation;
pub mod cdc;
mod change;
mod codec;
mod column;
mod compact;
mod constraint;
mod derived;
pub mod describe;
mod difference;
mod error;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod index;
mod keyspace;
mod mask;
mod options;
pub mod print;
mod properties;
pub mod system;
mod table;
#[cfg(test)]
mod tests;
mod totals;
mod view;
mod view_filter;
#[cfg(test)]
mod view_tests;

use std::sync::Arc;

use cql_lite::types::UdtType;
use helenus_storage::model::{KeyspaceId, TableId};
use rpds::RedBlackTreeMapSync;

use error::Result;
use totals::Totals;
use view::Views;

pub use annotation::Annotations;
pub use change::{Change, KeyspaceDefinition};
pub use column::{Column, ColumnKind};
pub use compact::{CompactLayout, uncomment_compact_table};
pub use constraint::{
    ColumnConstraint, ConstraintComparison, ConstraintOperator, ConstraintSubject,
};
pub use difference::{ChangedEntry, changed_entries};
pub use error::SchemaError;
pub use index::{Index, IndexClass, IndexOperator, IndexTarget};
pub use keyspace::{Keyspace, KeyspaceKind, KeyspaceOptions};
pub use mask::ColumnMask;
pub use options::{
    Caching, MAX_TTL_SECONDS, NativeProperties, PartitionRateLimit, PreviousGrace, ReadRepair,
    RowsCached, TableOptions, TombstoneGc, TransactionalMode,
};
pub use properties::{Properties, Property};
pub use table::{DroppedColumn, Table, TableSource};
pub use view::{PointerTarget, RowKey, View, ViewMapping, ViewOperator, ViewRestriction};
pub use view_filter::ViewFilter;

/// Lower ids are reserved for system keyspaces.
pub const FIRST_USER_KEYSPACE_ID: u32 = 64;
/// Lower ids are reserved for system tables.
pub const FIRST_USER_TABLE_ID: u32 = 1024;

/// An immutable snapshot of all keyspaces.
#[derive(Debug, Clone)]
pub struct Schema {
    /// The metadata epoch of this snapshot.
    pub epoch: u64,
    /// A digest of all user-modifiable definitions, so that nodes with equal schemas agree on it.
    /// Exposed as `system.local.schema_version`.
    pub schema_version: [u8; 16],
    keyspaces: RedBlackTreeMapSync<String, Arc<Keyspace>>,
    tables: RedBlackTreeMapSync<TableId, Arc<Table>>,
    next_keyspace_id: u32,
    next_table_id: u32,
    keyspace_names: RedBlackTreeMapSync<KeyspaceId, Arc<str>>,
    captured_tables: RedBlackTreeMapSync<TableId, Arc<Table>>,
    views: Arc<Views>,
    totals: Totals,
}

impl Default for Schema {
    fn default() -> Self {
        Schema::new()
    }
}

impl Schema {
    /// Creates a schema without keyspaces.
    pub fn new() -> Schema {
        Schema {
            epoch: 0,
            schema_version: Totals::default().schema_version(),
            keyspaces: RedBlackTreeMapSync::default(),
            tables: RedBlackTreeMapSync::default(),
            next_keyspace_id: FIRST_USER_KEYSPACE_ID,
            next_table_id: FIRST_USER_TABLE_ID,
            keyspace_names: RedBlackTreeMapSync::default(),
            captured_tables: RedBlackTreeMapSync::default(),
            views: Arc::default(),
            totals: Totals::default(),
        }
    }

    /// Creates the initial schema, containing the given system keyspaces.
    pub fn with_system_keyspaces(keyspaces: Vec<Keyspace>) -> Schema {
        let mut schema = Schema::new();
        for keyspace in keyspaces {
            for table in keyspace.tables.values() {
                schema.tables.insert_mut(table.id, Arc::clone(table));
            }
            schema.keyspaces.insert_mut(keyspace.name.clone(), Arc::new(keyspace));
        }
        schema.update_derived_fields(&Schema::new());
        schema
    }

    /// Returns all keyspaces, keyed by name.
    pub fn keyspaces(&self) -> &RedBlackTreeMapSync<String, Arc<Keyspace>> {
        &self.keyspaces
    }

    /// Looks up a keyspace by name.
    pub fn keyspace(&self, name: &str) -> Option<&Arc<Keyspace>> {
        self.keyspaces.get(name)
    }

    /// Looks up a keyspace by id.
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&Arc<Keyspace>> {
        self.keyspace(self.keyspace_names.get(&id)?)
    }

    /// Looks up a table by name.
    pub fn table(&self, keyspace: &str, name: &str) -> Option<&Arc<Table>> {
        self.keyspaces.get(keyspace)?.tables.get(name)
    }

    /// Looks up a table by id.
    pub fn table_by_id(&self, id: TableId) -> Option<&Arc<Table>> {
        self.tables.get(&id)
    }

    /// Returns all tables, keyed by id.
    pub fn tables(&self) -> &RedBlackTreeMapSync<TableId, Arc<Table>> {
        &self.tables
    }

    /// Returns whether the changes of any table are captured.
    #[inline]
    pub fn has_change_logs(&self) -> bool {
        !self.captured_tables.is_empty()
    }

    /// Iterates over the tables whose changes are captured.
    pub fn captured_tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.captured_tables.values()
    }

    /// Returns the number of user keyspaces.
    pub fn user_keyspace_count(&self) -> usize {
        self.totals.user_keyspaces
    }

    /// Returns the number of tables in user keyspaces.
    pub fn user_table_count(&self) -> usize {
        self.totals.user_tables
    }

    /// Returns the encoded size of [`Schema::as_changes`], in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.totals.encoded_bytes
    }

    /// Returns the sum of [`Keyspace::column_count`] over all keyspaces.
    pub fn column_count(&self) -> usize {
        self.totals.columns
    }

    /// Looks up a user-defined type by name.
    pub fn user_type(&self, keyspace: &str, name: &str) -> Option<&Arc<UdtType>> {
        self.keyspaces.get(keyspace)?.types.get(name)
    }

    /// Returns the id to assign to the next keyspace.
    pub fn next_keyspace_id(&self) -> KeyspaceId {
        KeyspaceId(self.next_keyspace_id)
    }

    /// Returns the id to assign to the next table.
    pub fn next_table_id(&self) -> TableId {
        TableId(self.next_table_id)
    }

    /// Raises the next keyspace and table ids to at least the given values.
    pub fn with_next_ids(mut self, next_keyspace_id: u32, next_table_id: u32) -> Schema {
        self.next_keyspace_id = self.next_keyspace_id.max(next_keyspace_id);
        self.next_table_id = self.next_table_id.max(next_table_id);
        self
    }

    /// Returns the snapshot that results from applying the changes of the metadata entry at
    /// `epoch`.
    ///
    /// # Errors
    ///
    /// Fails if a keyspace is unknown, or if the result has a view that does not match its base.
    pub fn apply_all(&self, changes: &[Change], epoch: u64) -> Result<Schema> {
        let mut next = self.clone();
        for change in changes {
            next.apply_change(change)?;
        }
        next.epoch = epoch;
        next.update_derived_fields(self);
        next.views = Arc::new(self.views.updated(&self.tables, &next)?);
        Ok(next)
    }

    /// Returns the snapshot that results from applying one change, with the epoch incremented.
    pub fn apply(&self, change: &Change) -> Result<Schema> {
        self.apply_all(std::slice::from_ref(change), self.epoch + 1)
    }

    fn apply_change(&mut self, change: &Change) -> Result<()> {
        match change {
            Change::PutKeyspace(definition) => self.put_keyspace(definition),
            Change::DropKeyspace { name } => {
                if let Some(keyspace) = self.keyspaces.get(name).cloned() {
                    self.keyspaces.remove_mut(name);
                    for table in keyspace.tables.values() {
                        self.tables.remove_mut(&table.id);
                    }
                }
            }
            Change::PutTable(table) => {
                let keyspace = self.keyspace_mut(&table.keyspace)?;
                keyspace.tables.insert_mut(table.name.clone(), Arc::clone(table));
                self.tables.insert_mut(table.id, Arc::clone(table));
                self.next_table_id = self.next_table_id.max(table.id.0.saturating_add(1));
            }
            Change::DropTable { keyspace, name, id } => {
                self.keyspace_mut(keyspace)?.tables.remove_mut(name);
                self.tables.remove_mut(id);
            }
            Change::PutType(udt) => {
                let keyspace = self.keyspace_mut(&udt.keyspace)?;
                keyspace.types.insert_mut(udt.name.clone(), Arc::clone(udt));
            }
            Change::DropType { keyspace, name } => {
                self.keyspace_mut(keyspace)?.types.remove_mut(name);
            }
            Change::Truncate { .. } => {}
        }
        Ok(())
    }

    fn put_keyspace(&mut self, definition: &KeyspaceDefinition) {
        let keyspace = match self.keyspaces.get(&definition.name) {
            Some(old) => Keyspace { options: definition.options.clone(), ..Keyspace::clone(old) },
            None => Keyspace::new(
                definition.id,
                definition.name.clone(),
                definition.kind,
                definition.options.clone(),
            ),
        };
        self.next_keyspace_id = self.next_keyspace_id.max(keyspace.id.0.saturating_add(1));
        self.keyspaces.insert_mut(keyspace.name.clone(), Arc::new(keyspace));
    }

    fn keyspace_mut(&mut self, name: &str) -> Result<&mut Keyspace> {
        let keyspace = self.keyspaces.get_mut(name);
        keyspace.map(Arc::make_mut).ok_or_else(|| SchemaError::UnknownKeyspace(name.to_owned()))
    }

    /// Returns the changes that rebuild this schema from the initial schema, in dependency order.
    pub fn as_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for keyspace in self.keyspaces.values() {
            changes.extend(totals::keyspace_change(keyspace));
            if keyspace.kind != KeyspaceKind::User {
                continue;
            }
            changes.extend(keyspace.types.values().map(|udt| Change::PutType(Arc::clone(udt))));
            let tables = keyspace.tables.values().filter(|table| !table.is_view());
            changes.extend(tables.map(|table| Change::PutTable(Arc::clone(table))));
        }
        changes.extend(self.views().map(|view| Change::PutTable(Arc::clone(view))));
        changes
    }

    /// Returns the keyspaces that were created, dropped or changed since `old`, also in a table or type.
    pub fn changed_keyspaces<'a>(
        &'a self,
        old: &'a Schema,
    ) -> Vec<ChangedEntry<'a, String, Keyspace>> {
        changed_entries(&old.keyspaces, &self.keyspaces)
    }

    /// Returns the tables that were created, dropped or altered since `old`.
    pub fn changed_tables<'a>(&'a self, old: &'a Schema) -> Vec<ChangedEntry<'a, TableId, Table>> {
        changed_entries(&old.tables, &self.tables)
    }

    /// Updates the totals and secondary maps, which still describe `old`.
    fn update_derived_fields(&mut self, old: &Schema) {
        for entry in changed_entries(&old.keyspaces, &self.keyspaces) {
            self.totals.replace_keyspace(entry.old.map(Arc::as_ref), entry.new.map(Arc::as_ref));
            if let Some(keyspace) = entry.old {
                self.keyspace_names.remove_mut(&keyspace.id);
            }
            if let Some(keyspace) = entry.new {
                self.keyspace_names.insert_mut(keyspace.id, keyspace.name.as_str().into());
            }
        }
        for entry in changed_entries(&old.tables, &self.tables) {
            self.captured_tables.remove_mut(entry.key);
            if let Some(table) = entry.new.filter(|table| table.has_change_log()) {
                self.captured_tables.insert_mut(table.id, Arc::clone(table));
            }
        }
        self.schema_version = self.totals.schema_version();
    }
}
