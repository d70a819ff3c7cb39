//! Normalizes bound values to Cassandra's stored form: sets sorted and deduplicated, and maps
//! sorted by key.
//!
//! Clients may send elements in any order. Among equal set elements, the first is retained. Among
//! equal map keys, the first key and the last value are retained, as in a sorted Java map.

use std::borrow::Cow;

use helenus_platform::meter::Meter;

use super::error::Result;
use super::order::sorted_groups;
use super::{CqlType, serialization};

/// Sorts every set and map within a valid serialized value of type `ty`. Borrows the input if it is
/// already normalized.
#[inline]
pub fn normalize<'a>(ty: &CqlType, bytes: &'a [u8]) -> Result<Cow<'a, [u8]>> {
    try_normalize(ty, bytes, &Meter::unlimited())
}

/// Like [`normalize`], but charges the comparisons to `meter`.
#[inline]
pub fn try_normalize<'a>(ty: &CqlType, bytes: &'a [u8], meter: &Meter) -> Result<Cow<'a, [u8]>> {
    if ty.is_nested() { normalize_nested(ty, bytes, meter) } else { Ok(Cow::Borrowed(bytes)) }
}

fn normalize_nested<'a>(ty: &CqlType, bytes: &'a [u8], meter: &Meter) -> Result<Cow<'a, [u8]>> {
    if !ty.any(&|ty| matches!(ty, CqlType::Set(_) | CqlType::Map(..))) {
        return Ok(Cow::Borrowed(bytes));
    }
    match ty {
        CqlType::Frozen(inner) => try_normalize(inner, bytes, meter),
        CqlType::List(element) => {
            let mut builder = serialization::CollectionBuilder::new();
            for bytes in serialization::list_elements(bytes)? {
                builder.element(&try_normalize(element, bytes?, meter)?);
            }
            Ok(borrow_if_unchanged(bytes, builder.finish()))
        }
        CqlType::Set(element) => normalize_set(element, bytes, meter),
        CqlType::Map(key, value) => normalize_map(key, value, bytes, meter),
        CqlType::Tuple(_) | CqlType::Udt(_) => normalize_components(ty, bytes, meter),
        CqlType::Vector(element, dimension) => {
            let mut out = Vec::with_capacity(bytes.len());
            for bytes in serialization::vector_elements(bytes, element, *dimension)? {
                let normalized = try_normalize(element, bytes, meter)?;
                serialization::put_vector_element(&mut out, element, &normalized);
            }
            Ok(borrow_if_unchanged(bytes, out))
        }
        _ => Ok(Cow::Borrowed(bytes)),
    }
}

fn borrow_if_unchanged(old: &[u8], new: Vec<u8>) -> Cow<'_, [u8]> {
    if old == new { Cow::Borrowed(old) } else { Cow::Owned(new) }
}

fn normalize_set<'a>(element: &CqlType, bytes: &'a [u8], meter: &Meter) -> Result<Cow<'a, [u8]>> {
    let input_elements = serialization::set_elements(bytes)?;
    let mut elements = Vec::with_capacity(input_elements.remaining());
    for bytes in input_elements {
        elements.push(try_normalize(element, bytes?, meter)?);
    }
    let elements: Vec<&[u8]> = elements.iter().map(AsRef::as_ref).collect();
    let mut builder = serialization::CollectionBuilder::new();
    for equal in sorted_groups(element, &elements, meter)?.iter() {
        builder.element(elements[equal[0]]);
    }
    Ok(borrow_if_unchanged(bytes, builder.finish()))
}

fn normalize_map<'a>(
    key: &CqlType,
    value: &CqlType,
    bytes: &'a [u8],
    meter: &Meter,
) -> Result<Cow<'a, [u8]>> {
    let mut entries = Vec::new();
    for (k, v) in serialization::map_entries(bytes)? {
        entries.push((try_normalize(key, k, meter)?, try_normalize(value, v, meter)?));
    }
    let keys: Vec<&[u8]> = entries.iter().map(|(key, _)| &**key).collect();
    let mut builder = serialization::CollectionBuilder::new();
    for equal in sorted_groups(key, &keys, meter)?.iter() {
        builder.entry(keys[equal[0]], &entries[equal[equal.len() - 1]].1);
    }
    Ok(borrow_if_unchanged(bytes, builder.finish()))
}

fn normalize_components<'a>(ty: &CqlType, bytes: &'a [u8], meter: &Meter) -> Result<Cow<'a, [u8]>> {
    let mut out = Vec::with_capacity(bytes.len());
    for (ty, component) in serialization::typed_components(ty, bytes)? {
        // Trailing components that the client omitted remain omitted.
        if component.is_none() && out.len() >= bytes.len() {
            break;
        }
        let normalized = component.map(|bytes| try_normalize(ty, bytes, meter)).transpose()?;
        serialization::put_length_prefixed(&mut out, normalized.as_deref());
    }
    Ok(borrow_if_unchanged(bytes, out))
}
