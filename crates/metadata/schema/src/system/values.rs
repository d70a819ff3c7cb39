//! Serializers for system table values.

use std::net::IpAddr;

use cql_lite::types::serialization::CollectionBuilder;
use cql_lite::types::value::from_inet;

/// A serialized value, or null.
pub type Cell = Option<Vec<u8>>;

/// Serializes a `text`.
pub fn text(value: impl AsRef<str>) -> Cell {
    Some(value.as_ref().as_bytes().to_vec())
}

/// Serializes a `boolean`.
#[must_use]
pub fn boolean(value: bool) -> Cell {
    Some(vec![u8::from(value)])
}

/// Serializes an `int`.
#[must_use]
pub fn int(value: i32) -> Cell {
    Some(value.to_be_bytes().to_vec())
}

/// Serializes a `bigint` or `timestamp`.
#[must_use]
pub fn bigint(value: i64) -> Cell {
    Some(value.to_be_bytes().to_vec())
}

/// Serializes a `float`.
#[must_use]
pub fn float(value: f32) -> Cell {
    int(value.to_bits().cast_signed())
}

/// Serializes a `double`.
#[must_use]
pub fn double(value: f64) -> Cell {
    Some(value.to_be_bytes().to_vec())
}

/// Serializes a `uuid`.
#[must_use]
pub fn uuid(value: [u8; 16]) -> Cell {
    Some(value.to_vec())
}

/// Serializes an `inet`.
#[must_use]
pub fn inet(value: IpAddr) -> Cell {
    Some(from_inet(value))
}

/// Serializes a list of serialized values, or a set if they are sorted. Omits nulls.
pub fn list(values: impl IntoIterator<Item = Cell>) -> Cell {
    let mut builder = CollectionBuilder::new();
    for value in values.into_iter().flatten() {
        builder.element(&value);
    }
    Some(builder.finish())
}

/// Serializes a `list<text>`, or a `set<text>` if the values are sorted.
pub fn texts<T: AsRef<str>>(values: impl IntoIterator<Item = T>) -> Cell {
    list(values.into_iter().map(text))
}

/// Serializes a map from text to bytes. The entries must be sorted by key.
pub fn map<K: AsRef<[u8]>, V: AsRef<[u8]>>(entries: impl IntoIterator<Item = (K, V)>) -> Cell {
    let mut builder = CollectionBuilder::new();
    for (key, value) in entries {
        builder.entry(key.as_ref(), value.as_ref());
    }
    Some(builder.finish())
}
