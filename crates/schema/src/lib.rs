//! Immutable schema snapshots: keyspaces, tables and user-defined types.
//!
//! A statement is planned and executed against one `Arc<Schema>`. DDL is planned into [`Change`]s,
//! which produce the next snapshot when applied. Everything is ordered by name or id, so iteration
//! order is the same on every node.

pub mod cdc;
mod change;
mod codec;
mod column;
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
pub mod type_codec;

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::UdtType;
use helenus_common::encoding;
use helenus_storage::model::{KeyspaceId, TableId};
use md5::{Digest, Md5};

use error::Result;

pub use change::{Change, KeyspaceDefinition};
pub use column::{Column, ColumnKind};
pub use error::SchemaError;
pub use index::{
    BoundFilter, ColumnReader, Condition, Index, IndexClass, IndexOperator, IndexTarget, LikeKind,
    PATTERN_TOKENS_MAX, Predicate, decode_filter,
};
pub use keyspace::{Keyspace, KeyspaceKind, KeyspaceOptions};
pub use mask::ColumnMask;
pub use options::{
    Caching, MAX_TTL_SECONDS, PreviousGrace, ReadRepair, RowsCached, TableOptions, TombstoneGc,
};
pub use properties::{Properties, Property};
pub use table::{DroppedColumn, Table, TableSource};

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
    keyspaces: BTreeMap<String, Arc<Keyspace>>,
    tables: BTreeMap<TableId, Arc<Table>>,
    next_keyspace_id: u32,
    next_table_id: u32,
    has_change_logs: bool,
}

impl Default for Schema {
    fn default() -> Self {
        Schema::new()
    }
}

impl Schema {
    /// Creates a schema without keyspaces.
    pub fn new() -> Schema {
        let mut schema = Schema {
            epoch: 0,
            schema_version: [0; 16],
            keyspaces: BTreeMap::new(),
            tables: BTreeMap::new(),
            next_keyspace_id: FIRST_USER_KEYSPACE_ID,
            next_table_id: FIRST_USER_TABLE_ID,
            has_change_logs: false,
        };
        schema.refresh_schema_version();
        schema
    }

    /// Creates the initial schema, containing the given system keyspaces.
    pub fn with_system_keyspaces(keyspaces: Vec<Keyspace>) -> Schema {
        let mut schema = Schema::new();
        for keyspace in keyspaces {
            for table in keyspace.tables.values() {
                schema.tables.insert(table.id, Arc::clone(table));
            }
            schema.keyspaces.insert(keyspace.name.clone(), Arc::new(keyspace));
        }
        schema.refresh_schema_version();
        schema
    }

    /// Returns all keyspaces, keyed by name.
    pub fn keyspaces(&self) -> &BTreeMap<String, Arc<Keyspace>> {
        &self.keyspaces
    }

    /// Looks up a keyspace by name.
    pub fn keyspace(&self, name: &str) -> Option<&Arc<Keyspace>> {
        self.keyspaces.get(name)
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
    pub fn tables(&self) -> &BTreeMap<TableId, Arc<Table>> {
        &self.tables
    }

    /// Returns whether the changes of any table are captured.
    #[inline]
    pub fn has_change_logs(&self) -> bool {
        self.has_change_logs
    }

    /// Returns the sum of [`Keyspace::column_count`] over all keyspaces.
    pub fn column_count(&self) -> usize {
        self.keyspaces.values().map(|keyspace| keyspace.column_count()).sum()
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
    pub fn apply_all(&self, changes: &[Change], epoch: u64) -> Result<Schema> {
        let mut next = self.clone();
        for change in changes {
            next.apply_change(change)?;
        }
        next.epoch = epoch;
        next.has_change_logs = next.tables.values().any(|table| table.has_change_log());
        next.refresh_schema_version();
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
                if let Some(keyspace) = self.keyspaces.remove(name) {
                    for table in keyspace.tables.values() {
                        self.tables.remove(&table.id);
                    }
                }
            }
            Change::PutTable(table) => {
                let keyspace = self.keyspace_mut(&table.keyspace)?;
                keyspace.tables.insert(table.name.clone(), Arc::clone(table));
                self.tables.insert(table.id, Arc::clone(table));
                self.next_table_id = self.next_table_id.max(table.id.0.saturating_add(1));
            }
            Change::DropTable { keyspace, name, id } => {
                self.keyspace_mut(keyspace)?.tables.remove(name);
                self.tables.remove(id);
            }
            Change::PutType(udt) => {
                let keyspace = self.keyspace_mut(&udt.keyspace)?;
                keyspace.types.insert(udt.name.clone(), Arc::clone(udt));
            }
            Change::DropType { keyspace, name } => {
                self.keyspace_mut(keyspace)?.types.remove(name);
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
        self.keyspaces.insert(keyspace.name.clone(), Arc::new(keyspace));
    }

    fn keyspace_mut(&mut self, name: &str) -> Result<&mut Keyspace> {
        let keyspace = self.keyspaces.get_mut(name);
        keyspace.map(Arc::make_mut).ok_or_else(|| SchemaError::UnknownKeyspace(name.to_owned()))
    }

    /// Returns the changes that rebuild this schema from the initial schema, in dependency order.
    pub fn as_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for keyspace in self.keyspaces.values() {
            let is_user = keyspace.kind == KeyspaceKind::User;
            if !is_user && keyspace.options == system::default_options(&keyspace.name) {
                continue;
            }
            changes.push(Change::PutKeyspace(KeyspaceDefinition {
                id: keyspace.id,
                name: keyspace.name.clone(),
                kind: keyspace.kind,
                options: keyspace.options.clone(),
            }));
            if !is_user {
                continue;
            }
            changes.extend(keyspace.types.values().map(|udt| Change::PutType(Arc::clone(udt))));
            changes.extend(keyspace.tables.values().map(|t| Change::PutTable(Arc::clone(t))));
        }
        changes
    }

    fn refresh_schema_version(&mut self) {
        let mut digest = Md5::new();
        let mut bytes = Vec::new();
        for change in self.as_changes() {
            bytes.clear();
            encoding::encode_into(&change, &mut bytes);
            digest.update(&bytes);
        }
        let mut uuid: [u8; 16] = digest.finalize().into();
        // An RFC 4122 version 3 (name-based, MD5) UUID, like Cassandra's schema versions.
        uuid[6] = (uuid[6] & 0x0f) | 0x30;
        uuid[8] = (uuid[8] & 0x3f) | 0x80;
        self.schema_version = uuid;
    }
}
