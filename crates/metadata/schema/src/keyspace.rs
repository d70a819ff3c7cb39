//! Keyspace definitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::UdtType;
use helenus_storage::model::KeyspaceId;
use minicbor::{Decode, Encode};
use rpds::RedBlackTreeMapSync;

use super::annotation::Annotations;
use super::table::{Table, TableSource};

/// The category of a keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum KeyspaceKind {
    /// Created by `CREATE KEYSPACE`.
    #[n(0)]
    User = 0,
    /// Built in, such as `system` and `system_schema`. Its tables cannot be changed.
    #[n(1)]
    System = 1,
    /// Like `System`, but listed in `system_virtual_schema` instead of `system_schema`.
    #[n(2)]
    Virtual = 2,
}

/// The options of `CREATE KEYSPACE ... WITH`, and the texts of `COMMENT ON` and `SECURITY LABEL`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyspaceOptions {
    /// The replication options, including the strategy's fully qualified Java name under `class`.
    #[n(0)]
    pub replication: BTreeMap<String, String>,
    /// Stored for compatibility. Helenus always writes to the commit log.
    #[n(1)]
    pub durable_writes: bool,
    /// The keyspace's comment and security label, if it has either.
    #[n(2)]
    pub annotations: Option<Annotations>,
    /// The texts of the keyspace's types by type name, if there are any. They are not part of the
    /// types, which every table that uses them embeds.
    #[n(3)]
    pub type_annotations: Option<BTreeMap<String, Annotations>>,
}

impl KeyspaceOptions {
    /// Creates the options of a keyspace without comments or security labels.
    pub fn new(replication: BTreeMap<String, String>, durable_writes: bool) -> KeyspaceOptions {
        KeyspaceOptions { replication, durable_writes, annotations: None, type_annotations: None }
    }
}

/// A keyspace with its tables and types.
#[derive(Debug, Clone, PartialEq)]
pub struct Keyspace {
    /// The keyspace id. Ids are never reused.
    pub id: KeyspaceId,
    /// The keyspace name.
    pub name: String,
    /// Whether this is a user, system or virtual keyspace.
    pub kind: KeyspaceKind,
    /// The keyspace options.
    pub options: KeyspaceOptions,
    /// Tables by name.
    pub tables: RedBlackTreeMapSync<String, Arc<Table>>,
    /// User-defined types by name.
    pub types: RedBlackTreeMapSync<String, Arc<UdtType>>,
}

impl Keyspace {
    /// Iterates over the tables whose data is in the storage engine.
    pub fn stored_tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.tables.values().filter(|table| table.source == TableSource::Stored)
    }

    /// Returns the number of columns, dropped columns and fields of all tables and types.
    pub fn column_count(&self) -> usize {
        let mut count = 0;
        for table in self.tables.values() {
            count += table.column_count() + table.dropped.len();
        }
        for udt in self.types.values() {
            count += udt.fields.len();
        }
        count
    }

    /// Creates an empty keyspace.
    pub fn new(id: KeyspaceId, name: String, kind: KeyspaceKind, options: KeyspaceOptions) -> Self {
        Keyspace {
            id,
            name,
            kind,
            options,
            tables: RedBlackTreeMapSync::default(),
            types: RedBlackTreeMapSync::default(),
        }
    }
}
