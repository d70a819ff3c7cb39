//! Byte-comparable encoding of values: values that are equal in CQL encode to equal bytes, and byte
//! order matches CQL order. Used for clustering columns and cell paths (set elements and map keys).
//!
//! A **component** is one value, null or empty:
//!
//! ```text
//! 10              null
//! 20              empty: zero bytes on the wire
//! 30 | body       any other value
//! ```
//!
//! In a descending column, every byte of the component is inverted, except that null sorts first in
//! both directions, as in Cassandra. Components are self-delimiting, so they are concatenated
//! without separators. The bodies are:
//!
//! ```text
//! tinyint smallint int bigint timestamp   big-endian, sign bit flipped
//! date time                               the wire encoding (date is unsigned)
//! boolean                                 00 or 01
//! float double                            big-endian; sign bit flipped, or if negative all bits;
//!                                         every NaN becomes Java's canonical NaN
//! ascii text blob inet custom             the bytes, each 00 as 00 FF; then 00 00
//! varint decimal                          see `number`
//! uuid                                    16 bytes: version, then as Cassandra compares them
//! timeuuid                                16 bytes: time, then each byte with its sign flipped
//! list set                                components of the elements; then 00
//! map                                     components of key, value, key, value …; then 00
//! tuple UDT                               components without trailing nulls; then 00
//! vector                                  components of the elements
//! composites and other legacy types       see `legacy`
//! ```
//!
//! 00 sorts before every marker, so a list sorts before any longer list that it is a prefix of.
//! `duration` and `counter` have no order and are rejected.
//!
//! Worked example: a clustering key `(a int, b text)` with `b` descending and the values 1, "x":
//! `30 80 00 00 01` and `30 78 00 00` inverted, `CF 87 FF FF`, then [`ROW`](clustering::ROW).
//!
//! Decoding yields the *canonical* wire form: decimals without trailing zeros (integers up to 10^32
//! have no exponent, unless that would exceed the size limit), the shortest varint, 1 for true, and
//! tuples without trailing nulls. If the client sent another form, [`needs_original_key`] returns
//! `true`, and the row or cell stores the original alongside the key.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

pub mod clustering;
mod legacy;
mod nested;
mod number;
pub mod path;
mod scalar;
mod source;

use super::error::{Result, ValueError};
use super::{CqlType, serialization};
pub use source::KeyReader;

/// The marker of a null component.
pub const NULL: u8 = 0x10;
/// A null component, as a reader of a descending column sees it.
const INVERTED_NULL: u8 = !NULL;
/// The marker of an empty component.
pub const EMPTY: u8 = 0x20;
/// The marker that precedes the body of any other component.
pub const VALUE: u8 = 0x30;
/// Terminates a nested value. Sorts before every marker.
const END: u8 = 0x00;

/// Appends the component for a wire-encoded `value`, or for null.
///
/// The value must be valid and [normalized](super::normalize()).
pub fn encode_component(
    ty: &CqlType,
    value: Option<&[u8]>,
    descending: bool,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    match value {
        None => {
            out.push(NULL);
            return Ok(());
        }
        Some([]) => out.push(EMPTY),
        Some(bytes) => {
            out.push(VALUE);
            if let Err(error) = encode_body(ty, bytes, out) {
                out.truncate(start);
                return Err(error);
            }
        }
    }
    if descending {
        invert(out, start);
    }
    Ok(())
}

fn invert(out: &mut [u8], start: usize) {
    for byte in out.iter_mut().skip(start) {
        *byte = !*byte;
    }
}

/// Reads a component and appends its canonical wire form to `out`. Returns `false` for null.
pub fn decode_component(
    ty: &CqlType,
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<bool> {
    match source.byte()? {
        NULL | INVERTED_NULL => Ok(false),
        EMPTY => Ok(true),
        VALUE => decode_body(ty, source, out).map(|()| true),
        other => Err(ValueError::corrupt(format!("invalid key component marker {other:#04x}"))),
    }
}

/// Returns whether `bytes` is not canonical, so that it must be stored alongside the key.
pub fn needs_original_key(ty: &CqlType, bytes: &[u8]) -> bool {
    if bytes.is_empty() || !has_noncanonical_forms(ty) {
        return false;
    }
    match ty {
        CqlType::Boolean => !matches!(bytes, [0 | 1]),
        CqlType::Float => scalar::is_noncanonical_float(bytes),
        CqlType::Double => scalar::is_noncanonical_double(bytes),
        CqlType::Varint => number::is_noncanonical_varint(bytes),
        _ => {
            let mut key = Vec::new();
            let mut canonical = Vec::with_capacity(bytes.len());
            let encoded = encode_component(ty, Some(bytes), false, &mut key);
            let decoded = encoded.and_then(|()| {
                decode_component(ty, &mut KeyReader::new(&key, false), &mut canonical)
            });
            decoded.is_err() || canonical != bytes
        }
    }
}

/// Returns whether equal values of this type can have different wire forms.
fn has_noncanonical_forms(ty: &CqlType) -> bool {
    ty.any(&|ty| match ty {
        CqlType::Boolean
        | CqlType::Float
        | CqlType::Double
        | CqlType::Varint
        | CqlType::Decimal
        | CqlType::Tuple(_)
        | CqlType::Udt(_)
        | CqlType::Legacy(_) => true,
        // Element lengths can be encoded in more bytes than necessary.
        CqlType::Vector(element, _) => element.fixed_length().is_none(),
        _ => false,
    })
}

fn encode_body(ty: &CqlType, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    match ty {
        CqlType::Frozen(inner) => encode_body(inner, bytes, out),
        CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) => {
            nested::encode_elements(ty, bytes, out)
        }
        CqlType::Tuple(_) | CqlType::Udt(_) => nested::encode_components(ty, bytes, out),
        CqlType::Vector(element, dimension) => {
            serialization::vector_elements(bytes, element, *dimension)?
                .into_iter()
                .try_for_each(|bytes| encode_component(element, Some(bytes), false, out))
        }
        CqlType::Varint => {
            number::encode_varint(bytes, out);
            Ok(())
        }
        CqlType::Decimal => number::encode_decimal(bytes, out),
        CqlType::Legacy(ty) => legacy::encode(ty, bytes, out),
        CqlType::Duration | CqlType::Counter => {
            Err(ValueError::invalid(format!("type {ty} has no order and cannot be part of a key")))
        }
        scalar => scalar::encode(scalar, bytes, out).ok_or_else(|| {
            ValueError::invalid(format!("invalid {}-byte value for type {scalar}", bytes.len()))
        }),
    }
}

fn decode_body(ty: &CqlType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    match ty {
        CqlType::Frozen(inner) => decode_body(inner, source, out),
        CqlType::List(element) | CqlType::Set(element) => {
            nested::decode_elements(&[element], source, out)
        }
        CqlType::Map(key, value) => nested::decode_elements(&[key, value], source, out),
        CqlType::Tuple(_) | CqlType::Udt(_) => nested::decode_components(ty, source, out),
        CqlType::Vector(element, dimension) => {
            nested::decode_vector(element, *dimension, source, out)
        }
        CqlType::Varint => number::decode_varint(source, out),
        CqlType::Decimal => number::decode_decimal(source, out),
        CqlType::Legacy(ty) => legacy::decode(ty, source, out),
        scalar => scalar::decode(scalar, source, out),
    }
}
