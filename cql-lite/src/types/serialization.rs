//! Serialization of collections, tuples, UDTs and vectors.
//!
//! - list, set: i32 count, then per element i32 length and the bytes.
//! - map: i32 count of entries, then per entry key and value, each i32 length and the bytes.
//! - tuple, UDT: per component an i32 length (negative for null) and the bytes. Missing trailing
//!   components are null.
//! - vector: fixed-length elements are concatenated. Other elements are each prefixed with their
//!   length as an unsigned vint, in which the first byte's leading one bits count the bytes that
//!   follow.
//!
//! Allocations are bounded by a small multiple of the input size.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

pub mod vint;

use helenus_platform::codec::{Put, Reader};

use super::error::{Result, ValueError};
use super::{CqlType, UdtType};

/// An iterator over the elements of a list or set, or the alternating keys and values of a map.
#[derive(Clone, Debug)]
pub struct Elements<'a> {
    reader: Reader<'a>,
    remaining: usize,
    type_name: &'static str,
}

impl<'a> Elements<'a> {
    fn new(bytes: &'a [u8], type_name: &'static str, per_entry: usize) -> Result<Elements<'a>> {
        let mut reader = Reader::new(bytes);
        let count = reader.i32_be().map_err(|_| truncated_error(type_name))?;
        let Ok(entries) = usize::try_from(count) else {
            return Err(ValueError::invalid(format!(
                "The data cannot be deserialized as a {type_name}"
            )));
        };
        let remaining = entries.saturating_mul(per_entry);
        // Each element needs at least a 4-byte length, so a larger count is rejected up front.
        if remaining > reader.remaining() / 4 {
            let mut probe = Elements { reader, remaining, type_name };
            return Err(probe
                .find_map(|element| element.err())
                .unwrap_or(truncated_error(type_name)));
        }
        Ok(Elements { reader, remaining, type_name })
    }

    /// Returns the number of remaining elements. For a map, keys and values both count.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Collects the remaining elements, allowing nulls, which occur in results such as `ttl(map)`.
    pub fn collect_nullable(mut self) -> Result<Vec<Option<&'a [u8]>>> {
        let mut out = Vec::with_capacity(self.remaining);
        while self.remaining > 0 {
            self.remaining -= 1;
            out.push(self.read()?);
        }
        self.next().transpose().map(|_| out)
    }

    fn read(&mut self) -> Result<Option<&'a [u8]>> {
        let length = self.reader.i32_be().map_err(|_| truncated_error(self.type_name))?;
        let Ok(length) = usize::try_from(length) else { return Ok(None) };
        self.reader.bytes(length).map(Some).map_err(|_| truncated_error(self.type_name))
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Result<&'a [u8]>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            if self.reader.is_empty() {
                return None;
            }
            self.reader = Reader::new(&[]);
            let message = format!("Unexpected extraneous bytes after {} value", self.type_name);
            return Some(Err(ValueError::invalid(message)));
        }
        self.remaining -= 1;
        let element = self.read().and_then(|element| {
            element.ok_or_else(|| ValueError::invalid("Null value read when not allowed"))
        });
        if element.is_err() {
            self.remaining = 0;
            self.reader = Reader::new(&[]);
        }
        Some(element)
    }
}

fn truncated_error(type_name: &str) -> ValueError {
    ValueError::invalid(format!("Not enough bytes to read a {type_name}"))
}

/// Returns the elements of a serialized list.
pub fn list_elements(bytes: &[u8]) -> Result<Elements<'_>> {
    Elements::new(bytes, "list", 1)
}

/// Returns the elements of a serialized set.
pub fn set_elements(bytes: &[u8]) -> Result<Elements<'_>> {
    Elements::new(bytes, "set", 1)
}

/// Returns the alternating keys and values of a serialized map.
pub fn map_elements(bytes: &[u8]) -> Result<Elements<'_>> {
    Elements::new(bytes, "map", 2)
}

/// Returns the elements of a serialized list, set or map, and the two types that they alternate
/// between.
pub(super) fn typed_elements<'t, 'a>(
    ty: &'t CqlType,
    bytes: &'a [u8],
) -> Result<([&'t CqlType; 2], Elements<'a>)> {
    match ty {
        CqlType::List(element) => Ok(([element, element], list_elements(bytes)?)),
        CqlType::Set(element) => Ok(([element, element], set_elements(bytes)?)),
        CqlType::Map(key, value) => Ok(([key, value], map_elements(bytes)?)),
        other => Err(ValueError::corrupt(format!("{other} is not a collection"))),
    }
}

/// Returns the entries of a serialized map.
pub fn map_entries(bytes: &[u8]) -> Result<Vec<(&[u8], &[u8])>> {
    let mut elements = map_elements(bytes)?;
    let mut entries = Vec::with_capacity(elements.remaining() / 2);
    while let Some(key) = elements.next() {
        let key = key?;
        let value = elements.next().unwrap_or_else(|| Err(truncated_error("map")))?;
        entries.push((key, value));
    }
    Ok(entries)
}

/// Returns the elements of a serialized list that may contain nulls, such as one bound to `IN ?`.
pub fn nullable_list_elements(bytes: &[u8]) -> Result<Vec<Option<&[u8]>>> {
    list_elements(bytes)?.collect_nullable()
}

/// Returns the `count` components of a serialized tuple. Missing components are null.
pub fn tuple_components(bytes: &[u8], count: usize) -> Result<Vec<Option<&[u8]>>> {
    components(bytes, count, &|index| format!("{index}th component"), "tuple")
}

/// Returns the fields of a serialized UDT. Missing fields are null.
pub fn udt_fields<'a>(bytes: &'a [u8], udt: &UdtType) -> Result<Vec<Option<&'a [u8]>>> {
    let name = |index: usize| match udt.fields.get(index) {
        Some((name, _)) => format!("{index}th field {name}"),
        None => format!("{index}th field"),
    };
    components(bytes, udt.fields.len(), &name, "UDT")
}

/// Returns the components of a serialized tuple or UDT with their types.
pub(super) fn typed_components<'t, 'a>(
    ty: &'t CqlType,
    bytes: &'a [u8],
) -> Result<impl Iterator<Item = (&'t CqlType, Option<&'a [u8]>)>> {
    let values = match ty {
        CqlType::Udt(udt) => udt_fields(bytes, udt)?,
        _ => tuple_components(bytes, ty.component_types().count())?,
    };
    Ok(ty.component_types().zip(values))
}

fn components<'a>(
    bytes: &'a [u8],
    count: usize,
    name: &dyn Fn(usize) -> String,
    type_name: &str,
) -> Result<Vec<Option<&'a [u8]>>> {
    let mut reader = Reader::new(bytes);
    let mut out = Vec::with_capacity(count);
    while out.len() < count && !reader.is_empty() {
        let index = out.len();
        let length = reader.i32_be().map_err(|_| {
            ValueError::invalid(format!("Not enough bytes to read size of {}", name(index)))
        })?;
        out.push(match usize::try_from(length) {
            Ok(length) => Some(reader.bytes(length).map_err(|_| {
                ValueError::invalid(format!("Not enough bytes to read {}", name(index)))
            })?),
            Err(_) => None,
        });
    }
    if !reader.is_empty() {
        let message = format!("Invalid remaining data after end of {type_name} value");
        return Err(ValueError::invalid(message));
    }
    out.resize(count, None);
    Ok(out)
}

/// Returns the elements of a serialized `vector<element, dimension>`.
pub fn vector_elements<'a>(
    bytes: &'a [u8],
    element: &CqlType,
    dimension: usize,
) -> Result<Vec<&'a [u8]>> {
    if bytes.is_empty() {
        return Err(ValueError::invalid("Invalid empty vector value"));
    }
    let ty = || format!("vector<{element}, {dimension}>");
    let truncated = || ValueError::invalid(format!("Not enough bytes to read a {}", ty()));
    let mut reader = Reader::new(bytes);
    let fixed_length = element.fixed_length();
    // Each element takes at least one byte.
    if dimension > bytes.len() {
        return Err(truncated());
    }
    let mut out = Vec::with_capacity(dimension);
    for _ in 0..dimension {
        let length = match fixed_length {
            Some(length) => length,
            None => {
                let length = vint::read_unsigned(&mut reader).map_err(|_| truncated())?;
                usize::try_from(length).map_err(|_| truncated())?
            }
        };
        out.push(reader.bytes(length).map_err(|_| truncated())?);
    }
    match reader.remaining() {
        0 => Ok(out),
        extra => {
            let message = format!("Unexpected {extra} extraneous bytes after {} value", ty());
            Err(ValueError::invalid(message))
        }
    }
}

/// Builds lists, sets and maps.
#[derive(Debug)]
pub struct CollectionBuilder {
    bytes: Vec<u8>,
    entries: i32,
}

impl Default for CollectionBuilder {
    fn default() -> Self {
        CollectionBuilder::new()
    }
}

impl CollectionBuilder {
    /// Creates a builder for an empty collection.
    pub fn new() -> CollectionBuilder {
        CollectionBuilder { bytes: vec![0; 4], entries: 0 }
    }

    /// Appends a list or set element.
    pub fn element(&mut self, bytes: &[u8]) {
        put_length_prefixed(&mut self.bytes, Some(bytes));
        self.entries = self.entries.saturating_add(1);
    }

    /// Appends a map entry.
    pub fn entry(&mut self, key: &[u8], value: &[u8]) {
        put_length_prefixed(&mut self.bytes, Some(key));
        self.element(value);
    }

    /// Returns the serialized collection.
    pub fn finish(self) -> Vec<u8> {
        let CollectionBuilder { mut bytes, entries } = self;
        if let Some(head) = bytes.first_chunk_mut::<4>() {
            *head = entries.to_be_bytes();
        }
        bytes
    }
}

/// Appends a component of a tuple or UDT.
pub fn put_length_prefixed(out: &mut Vec<u8>, component: Option<&[u8]>) {
    let Some(bytes) = component else { return out.put_i32_be(-1) };
    out.put_i32_be(bytes.len() as i32);
    out.put_bytes(bytes);
}

/// Appends an element of a vector whose elements are of type `element`.
pub fn put_vector_element(out: &mut Vec<u8>, element: &CqlType, bytes: &[u8]) {
    if element.fixed_length().is_none() {
        vint::write_unsigned(out, bytes.len() as u64);
    }
    out.put_bytes(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message<T: std::fmt::Debug>(result: Result<T>) -> String {
        result.unwrap_err().message
    }

    #[test]
    fn huge_count_is_rejected_before_allocating() {
        let bytes = [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 1, b'a'];
        assert_eq!(message(list_elements(&bytes)), "Not enough bytes to read a list");
        assert_eq!(message(map_entries(&bytes)), "Not enough bytes to read a map");
        let negative = [0xff; 4];
        let expected = "The data cannot be deserialized as a set";
        assert_eq!(message(set_elements(&negative)), expected);
    }

    #[test]
    fn null_elements_and_trailing_bytes_are_rejected() {
        let null = [0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff];
        let read = |bytes| list_elements(bytes).and_then(Iterator::collect::<Result<Vec<_>>>);
        assert_eq!(message(read(&null)), "Null value read when not allowed");
        assert_eq!(nullable_list_elements(&null), Ok(vec![None]));
        let extra = [0, 0, 0, 0, 9];
        assert_eq!(message(read(&extra)), "Unexpected extraneous bytes after list value");
        assert!(nullable_list_elements(&extra).is_err());
    }

    #[test]
    fn missing_components_are_null_and_extra_ones_are_rejected() {
        let mut bytes = Vec::new();
        put_length_prefixed(&mut bytes, Some(b"x"));
        put_length_prefixed(&mut bytes, None);
        assert_eq!(tuple_components(&bytes, 3), Ok(vec![Some(&b"x"[..]), None, None]));
        let extra = message(tuple_components(&bytes, 1));
        assert_eq!(extra, "Invalid remaining data after end of tuple value");
        let truncated = message(tuple_components(&bytes[..4], 1));
        assert_eq!(truncated, "Not enough bytes to read 0th component");
    }

    #[test]
    fn fixed_length_vector_elements_have_no_prefix() {
        let float = CqlType::Float;
        assert_eq!(vector_elements(&[0; 8], &float, 2), Ok(vec![&[0u8; 4][..], &[0; 4][..]]));
        let short = message(vector_elements(&[0; 4], &float, 2));
        assert_eq!(short, "Not enough bytes to read a vector<float, 2>");
        let long = message(vector_elements(&[0; 12], &float, 2));
        assert_eq!(long, "Unexpected 4 extraneous bytes after vector<float, 2> value");
        let mut out = Vec::new();
        put_vector_element(&mut out, &CqlType::Text, b"ab");
        assert_eq!(vector_elements(&out, &CqlType::Text, 1), Ok(vec![&b"ab"[..]]));
    }
}
