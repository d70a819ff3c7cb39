//! Type expressions as written. User-defined type names are resolved later, against the schema.

use super::{Position, QualifiedName};
use crate::types::CqlType;

/// A type as written in a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeName {
    /// The form of the type.
    pub kind: TypeKind,
    /// The source position.
    pub position: Position,
}

/// The forms of a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TypeKind {
    /// A built-in scalar type.
    Native(NativeType),
    /// `list<element>`
    List(Box<TypeName>),
    /// `set<element>`
    Set(Box<TypeName>),
    /// `map<key, value>`
    Map(Box<TypeName>, Box<TypeName>),
    /// `tuple<a, b, …>`; at least one component.
    Tuple(Vec<TypeName>),
    /// `vector<element, dimension>`; the dimension is not checked here.
    Vector(Box<TypeName>, i32),
    /// `frozen<type>`; never around a native or custom type.
    Frozen(Box<TypeName>),
    /// A user-defined type, optionally keyspace-qualified.
    User(QualifiedName),
    /// A custom type, given as a Java class name in single quotes.
    Custom(String),
}

macro_rules! native_types {
    ($($variant:ident $name:literal => $ty:ident),* $(,)?) => {
        /// The built-in scalar types.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum NativeType {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl NativeType {
            /// Every native type.
            pub const ALL: &'static [NativeType] = &[$(NativeType::$variant),*];

            /// Returns the type's CQL name.
            pub fn name(self) -> &'static str {
                match self { $(NativeType::$variant => $name,)* }
            }

            /// Returns the type that the name stands for.
            pub fn cql_type(self) -> CqlType {
                match self { $(NativeType::$variant => CqlType::$ty,)* }
            }
        }
    };
}

native_types! {
    Ascii "ascii" => Ascii, Bigint "bigint" => Bigint,
    Blob "blob" => Blob, Boolean "boolean" => Boolean,
    Counter "counter" => Counter, Date "date" => Date,
    Decimal "decimal" => Decimal, Double "double" => Double,
    Duration "duration" => Duration, Float "float" => Float,
    Inet "inet" => Inet, Int "int" => Int,
    Smallint "smallint" => Smallint, Text "text" => Text,
    Time "time" => Time, Timestamp "timestamp" => Timestamp,
    Timeuuid "timeuuid" => Timeuuid, Tinyint "tinyint" => Tinyint,
    Uuid "uuid" => Uuid, Varchar "varchar" => Text,
    Varint "varint" => Varint,
}
