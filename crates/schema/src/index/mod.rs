//! Secondary index definitions. Plain, SAI and SASI indexes share one storage-attached
//! implementation and differ in their metadata and in the queries that they accept.

mod analyzer;
mod filter;
#[cfg(test)]
mod filter_tests;
mod metadata;
mod terms;

use std::collections::BTreeMap;

use helenus_storage::model::ColumnId;

pub use filter::{
    BoundFilter, Condition, IndexOperator, LikeKind, PATTERN_TOKENS_MAX, Predicate, decode_filter,
};
pub use terms::ColumnReader;

/// A secondary index on one column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    /// The name, unique within the keyspace.
    pub name: String,
    /// The indexed column.
    pub column: ColumnId,
    /// The indexed part of the column.
    pub target: IndexTarget,
    /// The Cassandra implementation whose rules apply.
    pub class: IndexClass,
    /// The validated options as written, including `class_name` but not `target`.
    pub options: BTreeMap<String, String>,
}

/// The indexed part of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum IndexTarget {
    /// The value of a column that is not a collection.
    Simple = 0,
    /// The whole value of a frozen collection.
    Full = 1,
    /// The elements of a list or set, or the values of a map.
    Values = 2,
    /// The keys of a map.
    Keys = 3,
    /// The entries of a map.
    Entries = 4,
}

/// The Cassandra index implementation that a definition names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum IndexClass {
    /// Plain `CREATE INDEX` (`legacy_local_table`).
    Legacy = 0,
    /// `StorageAttachedIndex`.
    Sai = 1,
    /// `SASIIndex`.
    Sasi = 2,
}
