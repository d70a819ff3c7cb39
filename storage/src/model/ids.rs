//! Identifier newtypes: keyspaces, tables, columns, tokens, log positions and SSTables.
//!
//! Keyspace, table and column ids come from the metadata log and are never reused.

use std::fmt;

use minicbor::{Decode, Encode};

/// Identifies a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct KeyspaceId(pub u32);

/// Identifies a table. A table that is dropped and recreated gets a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct TableId(pub u32);

/// Identifies a column within a table. A column keeps its id when it is dropped and added again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct ColumnId(pub u32);

/// A partition's position on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Token(pub i64);

/// A byte offset in the logical commit log, across all segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogPosition(pub u64);

impl LogPosition {
    /// The position before the first record.
    pub const START: LogPosition = LogPosition(0);
}

/// The globally unique id of an SSTable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct SsTableId(#[cbor(with = "minicbor::bytes")] pub [u8; 16]);

impl fmt::Display for SsTableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for SsTableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SsTableId({self})")
    }
}
