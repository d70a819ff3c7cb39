//! Cell paths, which identify the element of a multi-cell column that a cell holds.
//!
//! ```text
//! set    component of the element
//! map    component of the key
//! list   component of a timeuuid, which orders the elements by the time they were added
//! UDT    u16 big-endian index of the field
//! ```
//!
//! A path's original key is the client's wire encoding of the element or map key.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;

use super::{KeyReader, decode_component, encode_component, needs_original_key};
use crate::types::CqlType;
use crate::types::error::{Result, ValueError};

/// Encodes the path of a set element or map key of type `ty`.
pub fn element(ty: &CqlType, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(bytes.len() + 3);
    encode_component(ty, Some(bytes), false, &mut out)?;
    Ok(out)
}

/// Returns `bytes` if they are not canonical and must be stored alongside the path.
pub fn original_key<'a>(ty: &CqlType, bytes: &'a [u8]) -> Option<&'a [u8]> {
    needs_original_key(ty, bytes).then_some(bytes)
}

/// Decodes the set element or map key of a path and appends its wire form to `out`.
pub fn decode_element(
    ty: &CqlType,
    path: &[u8],
    original_key: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<()> {
    if let Some(original) = original_key {
        out.put_bytes(original);
        return Ok(());
    }
    let mut source = KeyReader::new(path, false);
    let present = decode_component(ty, &mut source, out)?;
    if present && source.rest().is_empty() {
        return Ok(());
    }
    Err(ValueError::corrupt("cell path is not a single non-null value"))
}

/// Encodes the path of the list element with this timeuuid.
pub fn list(timeuuid: &[u8; 16]) -> Result<Vec<u8>> {
    element(&CqlType::Timeuuid, timeuuid)
}

/// Decodes the timeuuid of a list element's path.
pub fn decode_list(path: &[u8]) -> Result<[u8; 16]> {
    let mut out = Vec::with_capacity(16);
    decode_element(&CqlType::Timeuuid, path, None, &mut out)?;
    out.try_into().map_err(|_| ValueError::corrupt("list cell path is not a timeuuid"))
}

/// Encodes the path of the UDT field at `index`.
pub fn field(index: u16) -> Vec<u8> {
    index.to_be_bytes().to_vec()
}

/// Decodes the field index of a UDT cell path.
pub fn decode_field(path: &[u8]) -> Result<u16> {
    let index = path.as_array().copied().map(u16::from_be_bytes);
    index.ok_or_else(|| ValueError::corrupt("UDT cell path is not two bytes long"))
}
