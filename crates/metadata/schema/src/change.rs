//! Schema changes: the results of DDL statements.
//!
//! Changes carry complete definitions rather than CQL text, so every node that applies them arrives
//! at the same schema.

use std::sync::Arc;

use cql_lite::types::UdtType;
use cql_lite::types::codec::{TEXT_BYTES_MAX, fit_size_limit};
use helenus_platform::encoding;
use helenus_storage::model::{KeyspaceId, TableId};
use minicbor::{Decode, Encode};

use super::keyspace::{KeyspaceKind, KeyspaceOptions};
use super::table::Table;

/// A keyspace definition, excluding its tables and types.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct KeyspaceDefinition {
    /// The keyspace id. Ids are never reused.
    #[n(0)]
    pub id: KeyspaceId,
    /// The keyspace name.
    #[n(1)]
    pub name: String,
    /// Whether this is a user, system or virtual keyspace.
    #[n(2)]
    pub kind: KeyspaceKind,
    /// The keyspace options.
    #[n(3)]
    pub options: KeyspaceOptions,
}

/// A schema change. Each `Put` carries a complete definition and creates or replaces its object.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Change {
    /// Creates a keyspace or replaces its options.
    #[n(0)]
    PutKeyspace(
        #[cbor(n(0), decode_with = "encoding::bounded_text::<TEXT_BYTES_MAX, _>")]
        KeyspaceDefinition,
    ),
    /// Drops a keyspace with all its tables and types.
    #[n(1)]
    DropKeyspace {
        /// The keyspace name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
    },
    /// Creates or replaces a table. The keyspace must exist.
    #[n(2)]
    PutTable(
        #[cbor(n(0), encode_with = "encoding::arc::encode")]
        #[cbor(decode_with = "crate::codec::decode_table")]
        Arc<Table>,
    ),
    /// Drops a table.
    #[n(3)]
    DropTable {
        /// The keyspace name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        keyspace: String,
        /// The table name.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
        /// The table id.
        #[n(2)]
        id: TableId,
    },
    /// Creates or replaces a user-defined type. The keyspace must exist.
    #[n(4)]
    PutType(#[cbor(n(0), with = "crate::codec::udt")] Arc<UdtType>),
    /// Drops a user-defined type.
    #[n(5)]
    DropType {
        /// The keyspace name.
        #[cbor(n(0), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        keyspace: String,
        /// The type name.
        #[cbor(n(1), decode_with = "encoding::bounded::<TEXT_BYTES_MAX, _>")]
        name: String,
    },
    /// Removes a table's rows without changing its definition.
    #[n(6)]
    Truncate {
        /// The table id.
        #[n(0)]
        table: TableId,
    },
}

impl Change {
    /// Returns whether the change's types are small enough to encode. Check this before any other
    /// use of the change.
    pub fn has_encodable_types(&self) -> bool {
        match self {
            Change::PutTable(table) => {
                let dropped = table.dropped.values().map(|dropped| &dropped.column);
                fit_size_limit(table.columns().chain(dropped).map(|column| &column.ty))
            }
            _ => true,
        }
    }
}
