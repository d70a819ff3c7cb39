//! Byte-comparable bodies of collections, tuples, UDTs and vectors, built from their components.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;

use super::{END, KeyReader, decode_component, encode_component};
use crate::types::CqlType;
use crate::types::error::{Result, ValueError};
use crate::types::serialization::{self, put_vector_element};

pub(super) fn encode_elements(ty: &CqlType, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let (types, elements) = serialization::typed_elements(ty, bytes)?;
    for (ty, bytes) in types.iter().cycle().zip(elements) {
        encode_component(ty, Some(bytes?), false, out)?;
    }
    out.push(END);
    Ok(())
}

pub(super) fn encode_components(ty: &CqlType, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let mut end_without_trailing_nulls = out.len();
    for (ty, component) in serialization::typed_components(ty, bytes)? {
        encode_component(ty, component, false, out)?;
        if component.is_some() {
            end_without_trailing_nulls = out.len();
        }
    }
    out.truncate(end_without_trailing_nulls);
    out.push(END);
    Ok(())
}

pub(super) fn decode_vector(
    element: &CqlType,
    dimension: usize,
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let mut bytes = Vec::new();
    for _ in 0..dimension {
        bytes.clear();
        ensure_not_null(decode_component(element, source, &mut bytes)?)?;
        put_vector_element(out, element, &bytes);
    }
    Ok(())
}

pub(super) fn decode_elements(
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

pub(super) fn decode_components(
    ty: &CqlType,
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    let mut types = ty.component_types();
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
    for (slot, byte) in out.iter_mut().skip(offset).zip((value as i32).to_be_bytes()) {
        *slot = byte;
    }
}
