//! Schema changes: the results of DDL statements.
//!
//! Changes carry complete definitions rather than CQL text, so every node that applies them arrives
//! at the same schema.

use std::sync::Arc;

use cql_lite::types::UdtType;
use helenus_storage::model::{KeyspaceId, TableId};

use super::keyspace::{KeyspaceKind, KeyspaceOptions};
use super::table::Table;

/// A keyspace definition, excluding its tables and types.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyspaceDefinition {
    /// The keyspace id. Ids are never reused.
    pub id: KeyspaceId,
    /// The keyspace name.
    pub name: String,
    /// Whether this is a user, system or virtual keyspace.
    pub kind: KeyspaceKind,
    /// The keyspace options.
    pub options: KeyspaceOptions,
}

/// A schema change. Each `Put` carries a complete definition and creates or replaces its object.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// Creates a keyspace or replaces its options.
    PutKeyspace(KeyspaceDefinition),
    /// Drops a keyspace with all its tables and types.
    DropKeyspace {
        /// The keyspace name.
        name: String,
    },
    /// Creates or replaces a table. The keyspace must exist.
    PutTable(Arc<Table>),
    /// Drops a table.
    DropTable {
        /// The keyspace name.
        keyspace: String,
        /// The table name.
        name: String,
        /// The table id.
        id: TableId,
    },
    /// Creates or replaces a user-defined type. The keyspace must exist.
    PutType(Arc<UdtType>),
    /// Drops a user-defined type.
    DropType {
        /// The keyspace name.
        keyspace: String,
        /// The type name.
        name: String,
    },
    /// Removes a table's rows without changing its definition.
    Truncate {
        /// The table id.
        table: TableId,
    },
}
