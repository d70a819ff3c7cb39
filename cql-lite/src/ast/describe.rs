//! Server-side DESCRIBE statements.

use super::{Identifier, QualifiedName};

/// `DESCRIBE …`, `DESC …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Describe {
    /// The object to describe.
    pub target: DescribeTarget,
    /// `WITH INTERNALS`
    pub with_internals: bool,
}

/// The target of a DESCRIBE statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DescribeTarget {
    /// `CLUSTER`
    Cluster,
    /// `SCHEMA`, or `FULL SCHEMA` to include system keyspaces.
    Schema {
        /// `FULL`
        full: bool,
    },
    /// `KEYSPACES`
    Keyspaces,
    /// `[ONLY] KEYSPACE [name]`; defaults to the current keyspace.
    Keyspace {
        /// `ONLY`: omits the keyspace's contents.
        only: bool,
        /// The keyspace.
        name: Option<Identifier>,
    },
    /// `TABLES`
    Tables,
    /// `TABLE name`
    Table(QualifiedName),
    /// `INDEX name`
    Index(QualifiedName),
    /// `MATERIALIZED VIEW name`
    View(QualifiedName),
    /// `TYPES`
    Types,
    /// `TYPE name`
    Type(QualifiedName),
    /// `FUNCTIONS`
    Functions,
    /// `FUNCTION name`: every overload.
    Function(QualifiedName),
    /// `AGGREGATES`
    Aggregates,
    /// `AGGREGATE name`: every overload.
    Aggregate(QualifiedName),
    /// `name`: a keyspace, table, view or index, resolved against the schema.
    Any(QualifiedName),
}
