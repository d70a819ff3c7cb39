//! CQL types and the operations that depend only on a type: serialization, ordering, text
//! conversion and pure functions.
//!
//! # Representation of frozen types
//!
//! A [`CqlType`] has one canonical form, so that `==` is type equality:
//!
//! - [`CqlType::Frozen`] appears only at the top level of a column's or UDT field's type, and
//!   only around a collection or UDT. Tuples and vectors are always frozen and have no wrapper.
//! - Nested types (elements, keys, values, tuple components) are implicitly frozen and have no
//!   wrapper. [`Display`](std::fmt::Display) prints them with `frozen<…>`, as `system_schema`
//!   does: `List(Map(Text, Int))` prints `list<frozen<map<text, int>>>`.
//!
//! [`CqlType::canonical`] converts any type to this form.

pub mod calendar;
pub mod codec;
pub mod cost;
pub mod decimal;
mod display;
pub mod duration;
pub mod error;
mod fixed;
pub mod functions;
pub mod key;
pub mod legacy;
pub mod names;
pub mod normalize;
pub mod order;
pub mod partition_key;
pub mod serialization;
pub mod text;
pub mod validate;
pub mod value;

pub use error::{Result, ValueError, ValueErrorKind};
pub use fixed::{integer_len, to_integer};
pub use normalize::{normalize, try_normalize};
pub use order::compare;
pub use validate::validate;
pub use value::{Value, decode, encode};

use std::sync::Arc;

/// Maximum nesting depth of a type. Deeper types are rejected before any recursive traversal.
pub const NESTING_DEPTH_MAX: usize = 64;

/// A CQL type. See the module documentation for the canonical form.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CqlType {
    /// US-ASCII text.
    Ascii,
    /// A signed 64-bit integer.
    Bigint,
    /// Arbitrary bytes.
    Blob,
    /// True or false.
    Boolean,
    /// A distributed counter; valid only as a top-level column type.
    Counter,
    /// A day, as a u32 with 1970-01-01 at 2^31.
    Date,
    /// An arbitrary-precision decimal.
    Decimal,
    /// An IEEE 754 double.
    Double,
    /// Months, days and nanoseconds.
    Duration,
    /// An IEEE 754 float.
    Float,
    /// An IPv4 or IPv6 address.
    Inet,
    /// A signed 32-bit integer.
    Int,
    /// A signed 16-bit integer.
    Smallint,
    /// UTF-8 text. `varchar` is an alias.
    Text,
    /// Nanoseconds since midnight.
    Time,
    /// Milliseconds since the epoch.
    Timestamp,
    /// A version 1 UUID, ordered by its time.
    Timeuuid,
    /// A signed 8-bit integer.
    Tinyint,
    /// Any UUID.
    Uuid,
    /// An arbitrary-precision integer.
    Varint,
    /// A list.
    List(Box<CqlType>),
    /// A set, sorted by its element type.
    Set(Box<CqlType>),
    /// A map, sorted by its key type.
    Map(Box<CqlType>, Box<CqlType>),
    /// A tuple.
    Tuple(Vec<CqlType>),
    /// A user-defined type.
    Udt(Arc<UdtType>),
    /// A fixed-length vector of non-null elements.
    Vector(Box<CqlType>, usize),
    /// A collection or a UDT that is stored as one value.
    Frozen(Box<CqlType>),
    /// The type of columns that have no value, as in compact tables.
    Empty,
    /// A custom type, identified by its Java class name.
    Custom(String),
    /// A type from before CQL, such as `CompositeType(…)`. Its components are not `children`.
    Legacy(Arc<legacy::LegacyType>),
}

/// A user-defined type with the definitions of its fields.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct UdtType {
    /// The keyspace that defines the type.
    pub keyspace: String,
    /// The unquoted, case-sensitive name.
    pub name: String,
    /// The field names and types, in definition order.
    pub fields: Vec<(String, CqlType)>,
}

impl UdtType {
    /// Returns the index and type of the field called `name`.
    pub fn field(&self, name: &str) -> Option<(usize, &CqlType)> {
        let entry = self.fields.iter().enumerate().find(|(_, (field, _))| field == name);
        entry.map(|(index, (_, ty))| (index, ty))
    }
}

impl CqlType {
    /// Converts a type with `Frozen` at any level to the canonical form.
    pub fn canonical(self) -> CqlType {
        match self {
            CqlType::Frozen(inner) => inner.frozen(),
            other => other.canonicalize_children(),
        }
    }

    /// Returns the frozen form of this type. Only collections and UDTs are wrapped.
    pub fn frozen(self) -> CqlType {
        let unfrozen = self.into_unfrozen().canonicalize_children();
        match unfrozen {
            CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) | CqlType::Udt(_) => {
                CqlType::Frozen(Box::new(unfrozen))
            }
            other => other,
        }
    }

    /// Returns this type without its outermost `frozen<…>`.
    pub fn unfrozen(&self) -> &CqlType {
        let mut ty = self;
        while let CqlType::Frozen(inner) = ty {
            ty = inner;
        }
        ty
    }

    fn into_unfrozen(self) -> CqlType {
        let mut ty = self;
        while let CqlType::Frozen(inner) = ty {
            ty = *inner;
        }
        ty
    }

    /// Canonicalizes the children, which never have a `Frozen` wrapper.
    fn canonicalize_children(self) -> CqlType {
        let canonicalize = |ty: CqlType| ty.into_unfrozen().canonicalize_children();
        match self {
            CqlType::List(element) => CqlType::List(Box::new(canonicalize(*element))),
            CqlType::Set(element) => CqlType::Set(Box::new(canonicalize(*element))),
            CqlType::Map(key, value) => {
                CqlType::Map(Box::new(canonicalize(*key)), Box::new(canonicalize(*value)))
            }
            CqlType::Tuple(components) => {
                CqlType::Tuple(components.into_iter().map(canonicalize).collect())
            }
            CqlType::Vector(element, dimension) => {
                CqlType::Vector(Box::new(canonicalize(*element)), dimension)
            }
            other => other,
        }
    }

    /// Returns whether a column of this type is stored as one cell per element or field.
    pub fn is_multi_cell(&self) -> bool {
        matches!(self, CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) | CqlType::Udt(_))
    }

    /// Returns whether this is a list, set or map, frozen or not.
    pub fn is_collection(&self) -> bool {
        matches!(self.unfrozen(), CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..))
    }

    /// Returns whether this is a user-defined type, frozen or not.
    pub fn is_udt(&self) -> bool {
        matches!(self.unfrozen(), CqlType::Udt(_))
    }

    /// Returns whether this is a tuple. Unlike in Cassandra, a UDT is not a tuple.
    pub fn is_tuple(&self) -> bool {
        matches!(self.unfrozen(), CqlType::Tuple(_))
    }

    /// Returns whether this is a vector.
    pub fn is_vector(&self) -> bool {
        matches!(self.unfrozen(), CqlType::Vector(..))
    }

    /// Returns whether this is `counter`.
    pub fn is_counter(&self) -> bool {
        matches!(self, CqlType::Counter)
    }

    /// Returns whether this type is explicitly frozen, a tuple or a vector.
    pub fn is_frozen(&self) -> bool {
        matches!(self, CqlType::Frozen(_) | CqlType::Tuple(_) | CqlType::Vector(..))
    }

    /// Returns whether this is a numeric type.
    pub fn is_numeric(&self) -> bool {
        self.is_integer() || matches!(self, CqlType::Float | CqlType::Double | CqlType::Decimal)
    }

    /// Returns whether this is an integer type, including `counter`.
    pub fn is_integer(&self) -> bool {
        matches!(
            self,
            CqlType::Tinyint
                | CqlType::Smallint
                | CqlType::Int
                | CqlType::Bigint
                | CqlType::Counter
                | CqlType::Varint
        )
    }

    /// Returns whether this type is or contains `duration`. Such types are not orderable.
    pub fn contains_duration(&self) -> bool {
        self.any(&|ty| matches!(ty, CqlType::Duration))
    }

    /// Returns whether this type is or contains the UDT `keyspace.name`.
    pub fn references_udt(&self, keyspace: &str, name: &str) -> bool {
        self.any(&|ty| match ty {
            CqlType::Udt(udt) => udt.keyspace == keyspace && udt.name == name,
            _ => false,
        })
    }

    /// Returns whether `predicate` holds for this type or any nested type, including UDT fields.
    pub fn any(&self, predicate: &impl Fn(&CqlType) -> bool) -> bool {
        if predicate(self) {
            return true;
        }
        // Every bound value is checked, and `children` would allocate.
        match self {
            CqlType::List(inner)
            | CqlType::Set(inner)
            | CqlType::Vector(inner, _)
            | CqlType::Frozen(inner) => inner.any(predicate),
            CqlType::Map(key, value) => key.any(predicate) || value.any(predicate),
            _ => self.component_types().any(|ty| ty.any(predicate)),
        }
    }

    /// Iterates over the types of a tuple's components or a UDT's fields. Other types have none.
    fn component_types(&self) -> impl Iterator<Item = &CqlType> {
        let (components, fields): (&[_], &[_]) = match self {
            CqlType::Tuple(components) => (components, &[]),
            CqlType::Udt(udt) => (&[], &udt.fields),
            _ => (&[], &[]),
        };
        components.iter().chain(fields.iter().map(|(_, ty)| ty))
    }

    /// Returns whether this type is defined in terms of other types.
    #[inline]
    pub(crate) fn is_nested(&self) -> bool {
        use CqlType::*;
        matches!(
            self,
            List(_) | Set(_) | Map(..) | Tuple(_) | Udt(_) | Vector(..) | Frozen(_) | Legacy(_)
        )
    }

    /// Returns the directly nested types, in order.
    pub fn children(&self) -> Vec<&CqlType> {
        match self {
            CqlType::List(element) | CqlType::Set(element) | CqlType::Vector(element, _) => {
                vec![element]
            }
            CqlType::Frozen(inner) => vec![inner],
            CqlType::Map(key, value) => vec![key, value],
            _ => self.component_types().collect(),
        }
    }

    /// Returns the nesting depth, which is 1 for a native type.
    pub fn depth(&self) -> usize {
        1 + self.children().into_iter().map(CqlType::depth).max().unwrap_or(0)
    }

    /// Returns the size of every non-empty value, if it is fixed. Vectors store fixed-length
    /// elements without a length prefix.
    pub fn fixed_length(&self) -> Option<usize> {
        match self {
            CqlType::Boolean => Some(1),
            CqlType::Int | CqlType::Float => Some(4),
            CqlType::Bigint | CqlType::Double | CqlType::Timestamp => Some(8),
            CqlType::Uuid | CqlType::Timeuuid => Some(16),
            CqlType::Vector(element, dimension) => {
                element.fixed_length().and_then(|length| length.checked_mul(*dimension))
            }
            CqlType::Frozen(inner) => inner.fixed_length(),
            _ => None,
        }
    }

    /// Returns whether a zero-length value is valid and distinct from null. For text and blobs it
    /// is an ordinary value; for most other types it is Cassandra's "empty" value.
    pub fn allows_empty(&self) -> bool {
        match self {
            CqlType::Tinyint
            | CqlType::Smallint
            | CqlType::Date
            | CqlType::Time
            | CqlType::Duration
            | CqlType::Counter
            | CqlType::List(_)
            | CqlType::Set(_)
            | CqlType::Map(..)
            | CqlType::Vector(..) => false,
            CqlType::Frozen(inner) => inner.allows_empty(),
            _ => true,
        }
    }

    /// Returns whether a zero-length value is an ordinary value of this type rather than "empty".
    pub fn is_empty_meaningful(&self) -> bool {
        matches!(
            self,
            CqlType::Ascii
                | CqlType::Text
                | CqlType::Blob
                | CqlType::Empty
                | CqlType::Custom(_)
                | CqlType::Legacy(_)
        )
    }

    /// Returns whether values of `other` are valid for this type and sort the same way.
    fn is_order_compatible_with(&self, other: &CqlType) -> bool {
        use CqlType::*;
        match (self, other) {
            (Blob, Ascii | Text) | (Text, Ascii) => true,
            (List(_) | Set(_) | Map(..) | Tuple(_), _) => {
                let children = self.children();
                let other_children = other.children();
                std::mem::discriminant(self) == std::mem::discriminant(other)
                    && children.len() >= other_children.len()
                    && children
                        .iter()
                        .zip(other_children)
                        .all(|(a, b)| a.is_order_compatible_with(b))
            }
            _ => self == other,
        }
    }

    /// Returns whether serialized values of `other` are valid for this type and have the same
    /// meaning, like Cassandra's `isValueCompatibleWith`.
    pub fn is_value_compatible_with(&self, other: &CqlType) -> bool {
        use CqlType::*;
        let this = self.unfrozen();
        let other = other.unfrozen();
        match (this, other) {
            (Blob, _) => true,
            (Text, Ascii) | (Uuid, Timeuuid) => true,
            (Varint, Int | Bigint | Timestamp) => true,
            (Bigint, Timestamp) | (Timestamp, Bigint) | (Time, Bigint) => true,
            (Date, Int) => true,
            (List(a), List(b)) => a.is_value_compatible_with(b),
            (Set(a), Set(b)) => a.is_order_compatible_with(b),
            (Map(k, v), Map(k2, v2)) => {
                k.is_order_compatible_with(k2) && v.is_value_compatible_with(v2)
            }
            (Tuple(a), Tuple(b)) => {
                a.len() >= b.len() && a.iter().zip(b).all(|(x, y)| x.is_value_compatible_with(y))
            }
            _ => this == other,
        }
    }
}
