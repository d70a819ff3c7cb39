//! The names and types of columns and bind markers.

use std::fmt;
use std::sync::Arc;

/// A column of a result, a bind marker, or a field of a user-defined type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnSpec {
    pub(crate) name: String,
    pub(crate) ty: ColumnType,
}

impl ColumnSpec {
    /// Returns the name. A `?` marker has the name of its column.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the type.
    #[must_use]
    pub fn column_type(&self) -> &ColumnType {
        &self.ty
    }
}

/// A CQL type, as the native protocol describes it: without `frozen`. It displays as CQL.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants have the names of CQL's types")]
pub enum ColumnType {
    Ascii,
    Bigint,
    Blob,
    Boolean,
    Counter,
    Date,
    Decimal,
    Double,
    Duration,
    Float,
    Inet,
    Int,
    Smallint,
    Text,
    Time,
    Timestamp,
    Timeuuid,
    Tinyint,
    Uuid,
    Varint,
    List(Box<ColumnType>),
    Set(Box<ColumnType>),
    Map(Box<ColumnType>, Box<ColumnType>),
    Tuple(Vec<ColumnType>),
    /// The type of the elements, and their number.
    Vector(Box<ColumnType>, usize),
    Udt(Arc<UserDefinedType>),
}

/// The definition of a user-defined type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserDefinedType {
    /// The keyspace that defines the type.
    pub keyspace: String,
    /// The name of the type.
    pub name: String,
    /// The fields, in the order of their definition.
    pub fields: Vec<ColumnSpec>,
}

impl ColumnType {
    /// Returns the size of a value, if a vector stores it without a length prefix.
    ///
    /// As in Cassandra, some types of constant size, such as `smallint`, do have a prefix.
    pub(crate) fn fixed_length(&self) -> Option<usize> {
        match self {
            Self::Boolean => Some(1),
            Self::Int | Self::Float => Some(4),
            Self::Bigint | Self::Double | Self::Timestamp => Some(8),
            Self::Uuid | Self::Timeuuid => Some(16),
            Self::Vector(element, dimensions) => element.fixed_length()?.checked_mul(*dimensions),
            _ => None,
        }
    }
}

impl fmt::Display for ColumnType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List(element) => write!(formatter, "list<{element}>"),
            Self::Set(element) => write!(formatter, "set<{element}>"),
            Self::Map(key, value) => write!(formatter, "map<{key}, {value}>"),
            Self::Tuple(elements) => {
                let elements: Vec<_> = elements.iter().map(Self::to_string).collect();
                write!(formatter, "tuple<{}>", elements.join(", "))
            }
            Self::Vector(element, count) => write!(formatter, "vector<{element}, {count}>"),
            Self::Udt(udt) => formatter.write_str(&udt.name),
            native => formatter.write_str(&format!("{native:?}").to_lowercase()),
        }
    }
}
