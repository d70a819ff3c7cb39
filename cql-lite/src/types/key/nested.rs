//! Byte-comparable bodies of collections, tuples, UDTs and vectors, built from their components.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;

use super::{END, KeyReader, decode_component, encode_component};
use crate::types::error::{Result, ValueError};
use crate::types::serialization::{self, put_vector_element};
use crate::types::{CqlType, UdtType};

pub(super) fn encode(ty: &CqlType, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    match ty {
        CqlType::List(element) => {
            encode_elements(&[element], serialization::list_elements(bytes)?, out)
        }
        CqlType::Set(element) => {
            encode_elements(&[element], serialization::set_elements(bytes)?, out)
        }
        CqlType::Map(key, value) => {
            encode_elements(&[key, value], serialization::map_elements(bytes)?, out)
        }
        CqlType::Tuple(types) => encode_components(
            types.iter(),
            serialization::tuple_components(bytes, types.len())?,
            out,
        ),
        CqlType::Udt(udt) => {
            let types = udt.fields.iter().map(|(_, ty)| ty);
            encode_components(types, serialization::udt_fields(bytes, udt)?, out)
        }
        CqlType::Vector(element, dimension) => {
            for bytes in serialization::vector_elements(bytes, element, *dimension)? {
                encode_component(element, Some(bytes), false, out)?;
            }
            Ok(())
        }
        other => Err(ValueError::corrupt(format!("{other} is not a nested type"))),
    }
}

fn encode_elements(
    types: &[&CqlType],
    elements: serialization::Elements<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    for (ty, bytes) in types.iter().cycle().zip(elements) {
        encode_component(ty, Some(bytes?), false, out)?;
    }
    out.push(END);
    Ok(())
}

fn encode_components<'a>(
    types: impl Iterator<Item = &'a CqlType>,
    components: Vec<Option<&[u8]>>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let len_without_trailing_nulls =
        components.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
    for (ty, component) in types.zip(components).take(len_without_trailing_nulls) {
        encode_component(ty, component, false, out)?;
    }
    out.push(END);
    Ok(())
}

pub(super) fn decode(ty: &CqlType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    match ty {
        CqlType::List(element) | CqlType::Set(element) => decode_elements(&[element], source, out),
        CqlType::Map(key, value) => decode_elements(&[key, value], source, out),
        CqlType::Tuple(types) => decode_components(types.iter(), source, out),
        CqlType::Udt(udt) => decode_udt(udt, source, out),
        CqlType::Vector(element, dimension) => {
            let mut bytes = Vec::new();
            for _ in 0..*dimension {
                bytes.clear();
                ensure_not_null(decode_component(element, source, &mut bytes)?)?;
                put_vector_element(out, element, &bytes);
            }
            Ok(())
        }
        other => Err(ValueError::corrupt(format!("{other} is not a nested type"))),
    }
}

fn decode_udt(udt: &UdtType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    decode_components(udt.fields.iter().map(|(_, ty)| ty), source, out)
}

fn decode_elements(
    types: &[&CqlType],
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let count_offset = out.len();
    out.put_i32_be(0);
    let mut count = 0usize;
    while source.peek()? != END {
        for ty in types {
            let length_offset = out.len();
            out.put_i32_be(0);
            ensure_not_null(decode_component(ty, source, out)?)?;
            patch_length(out, length_offset);
        }
        count += 1;
    }
    source.byte()?;
    patch_i32(out, count_offset, count);
    Ok(())
}

fn decode_components<'a>(
    types: impl Iterator<Item = &'a CqlType>,
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    let mut types = types;
    while source.peek()? != END {
        let Some(ty) = types.next() else {
            return Err(ValueError::corrupt("tuple in key has more components than its type"));
        };
        let length_offset = out.len();
        out.put_i32_be(-1);
        if decode_component(ty, source, out)? {
            patch_length(out, length_offset);
        }
    }
    source.byte()?;
    // For an all-null tuple, write the shortest form that is distinct from the empty value.
    if out.len() == start {
        out.put_i32_be(-1);
    }
    Ok(())
}

fn ensure_not_null(present: bool) -> Result<()> {
    if present {
        return Ok(());
    }
    Err(ValueError::corrupt("null collection element in key"))
}

/// Overwrites the four bytes at `offset` with the length of the data that follows them.
fn patch_length(out: &mut [u8], offset: usize) {
    let length = out.len() - offset - 4;
    patch_i32(out, offset, length);
}

/// Overwrites the four bytes at `offset` with a big-endian count or length.
fn patch_i32(out: &mut [u8], offset: usize, value: usize) {
    let mut bytes = Vec::with_capacity(4);
    bytes.put_i32_be(value as i32);
    for (slot, byte) in out.iter_mut().skip(offset).zip(bytes) {
        *slot = byte;
    }
}
