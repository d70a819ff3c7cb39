//! Secondary index definitions. Plain, SAI and SASI indexes share one storage-attached
//! implementation and differ in their metadata and in the queries that they accept.

mod analyzer;
#[cfg(test)]
mod filter_tests;
mod metadata;
mod reader;
mod support;

use std::collections::BTreeMap;

use helenus_storage::model::ColumnId;
use minicbor::{Decode, Encode};

pub use support::IndexOperator;

/// A secondary index on one column.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Index {
    /// The name, unique within the keyspace.
    #[n(0)]
    pub name: String,
    /// The indexed column.
    #[n(1)]
    pub column: ColumnId,
    /// The indexed part of the column.
    #[n(2)]
    pub target: IndexTarget,
    /// The Cassandra implementation whose rules apply.
    #[n(3)]
    pub class: IndexClass,
    /// The validated options as written, including `class_name` but not `target`.
    #[n(4)]
    pub options: BTreeMap<String, String>,
    /// The version of a text index's analyzer, unless it is the first. Since feature level 5.
    #[n(5)]
    pub analyzer_version: Option<u8>,
}

/// The indexed part of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum IndexTarget {
    /// The value of a column that is not a collection.
    #[n(0)]
    Simple = 0,
    /// The whole value of a frozen collection.
    #[n(1)]
    Full = 1,
    /// The elements of a list or set, or the values of a map.
    #[n(2)]
    Values = 2,
    /// The keys of a map.
    #[n(3)]
    Keys = 3,
    /// The entries of a map.
    #[n(4)]
    Entries = 4,
}

/// The Cassandra index implementation that a definition names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum IndexClass {
    /// Plain `CREATE INDEX` (`legacy_local_table`).
    #[n(0)]
    Legacy = 0,
    /// `StorageAttachedIndex`.
    #[n(1)]
    Sai = 1,
    /// `SASIIndex`.
    #[n(2)]
    Sasi = 2,
}
