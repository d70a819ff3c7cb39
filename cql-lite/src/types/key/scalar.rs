//! Byte-comparable bodies of native types. See the [parent module](super) for the format.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;

use super::KeyReader;
use crate::types::error::{Result, ValueError};
use crate::types::{CqlType, fixed};

/// Java's canonical NaN.
const NAN_32: u32 = 0x7fc0_0000;
const NAN_64: u64 = 0x7ff8_0000_0000_0000;

/// Appends the body. Returns `None` if `bytes` is not a valid value of `ty`.
pub(super) fn encode(ty: &CqlType, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    match ty {
        CqlType::Tinyint => put_signed::<1>(bytes, out)?,
        CqlType::Smallint => put_signed::<2>(bytes, out)?,
        CqlType::Int => put_signed::<4>(bytes, out)?,
        CqlType::Bigint | CqlType::Timestamp => put_signed::<8>(bytes, out)?,
        CqlType::Date => out.put_bytes(bytes.as_array::<4>()?),
        CqlType::Time => out.put_bytes(bytes.as_array::<8>()?),
        CqlType::Boolean => out.put_u8(u8::from(fixed::to_u8(bytes)? != 0)),
        CqlType::Float => {
            let value = fixed::to_f32(bytes)?;
            let bits = if value.is_nan() { NAN_32 } else { value.to_bits() };
            out.put_u32_be(if bits >> 31 == 1 { !bits } else { bits | 1 << 31 });
        }
        CqlType::Double => {
            let value = fixed::to_f64(bytes)?;
            let bits = if value.is_nan() { NAN_64 } else { value.to_bits() };
            out.put_u64_be(if bits >> 63 == 1 { !bits } else { bits | 1 << 63 });
        }
        CqlType::Uuid => out.put_bytes(&uuid_to_key(bytes.as_array()?)),
        CqlType::Timeuuid => out.put_bytes(&timeuuid_to_key(bytes.as_array()?)),
        CqlType::Empty => return None,
        _ => put_escaped(bytes, out),
    }
    Some(())
}

/// Reads the body and appends the wire form.
pub(super) fn decode(ty: &CqlType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    match ty {
        CqlType::Tinyint => get_signed::<1>(source, out)?,
        CqlType::Smallint => get_signed::<2>(source, out)?,
        CqlType::Int => get_signed::<4>(source, out)?,
        CqlType::Bigint | CqlType::Timestamp => get_signed::<8>(source, out)?,
        CqlType::Boolean => source.copy(1, out)?,
        CqlType::Date => source.copy(4, out)?,
        CqlType::Time => source.copy(8, out)?,
        CqlType::Float => {
            let bits = u32::from_be_bytes(source.array()?);
            out.put_u32_be(if bits >> 31 == 1 { bits & !(1 << 31) } else { !bits });
        }
        CqlType::Double => {
            let bits = u64::from_be_bytes(source.array()?);
            out.put_u64_be(if bits >> 63 == 1 { bits & !(1 << 63) } else { !bits });
        }
        CqlType::Uuid => out.put_bytes(&key_to_uuid(&source.array()?)),
        CqlType::Timeuuid => out.put_bytes(&key_to_timeuuid(&source.array()?)),
        _ => get_escaped(source, out)?,
    }
    Ok(())
}

/// Returns whether the value is a NaN other than Java's canonical one.
pub(super) fn is_noncanonical_float(bytes: &[u8]) -> bool {
    fixed::to_f32(bytes).is_some_and(|value| value.is_nan() && value.to_bits() != NAN_32)
}

/// Returns whether the value is a NaN other than Java's canonical one.
pub(super) fn is_noncanonical_double(bytes: &[u8]) -> bool {
    fixed::to_f64(bytes).is_some_and(|value| value.is_nan() && value.to_bits() != NAN_64)
}

fn put_signed<const N: usize>(bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut body = *bytes.as_array::<N>()?;
    *body.first_mut()? ^= 0x80;
    out.put_bytes(&body);
    Some(())
}

fn get_signed<const N: usize>(source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    let mut body = source.array::<N>()?;
    for byte in body.iter_mut().take(1) {
        *byte ^= 0x80;
    }
    out.put_bytes(&body);
    Ok(())
}

fn put_escaped(bytes: &[u8], out: &mut Vec<u8>) {
    out.reserve(bytes.len() + 2);
    for (index, run) in bytes.split(|byte| *byte == 0).enumerate() {
        if index > 0 {
            out.put_bytes(&[0x00, 0xff]);
        }
        out.put_bytes(run);
    }
    out.put_bytes(&[0x00, 0x00]);
}

fn get_escaped(source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    loop {
        source.copy_until_zero(out)?;
        match source.byte()? {
            0x00 => return Ok(()),
            0xff => out.push(0),
            _ => return Err(ValueError::corrupt("invalid escape sequence in key")),
        }
    }
}

/// Encodes a version 1 UUID as its timestamp followed by the remaining bytes. For other versions,
/// the version nibble moves in front of the other 60 bits of the first half.
fn uuid_to_key(uuid: &[u8; 16]) -> [u8; 16] {
    let [a, b, c, d, e, f, g, h, rest @ ..] = *uuid;
    let [i, j, k, l, m, n, o, p] = rest;
    if g >> 4 == 1 {
        return [g, h, e, f, a, b, c, d, i, j, k, l, m, n, o, p];
    }
    let version = g & 0xf0;
    // Shift the 48 bits before the version right by four.
    let join_nibbles = |high: u8, low: u8| high << 4 | low >> 4;
    let v0 = version | a >> 4;
    let v1 = join_nibbles(a, b);
    let v2 = join_nibbles(b, c);
    let v3 = join_nibbles(c, d);
    let v4 = join_nibbles(d, e);
    let v5 = join_nibbles(e, f);
    [v0, v1, v2, v3, v4, v5, f << 4 | g & 0x0f, h, i, j, k, l, m, n, o, p]
}

fn key_to_uuid(key: &[u8; 16]) -> [u8; 16] {
    let [a, b, c, d, e, f, g, h, rest @ ..] = *key;
    let [i, j, k, l, m, n, o, p] = rest;
    if a >> 4 == 1 {
        return [e, f, g, h, c, d, a, b, i, j, k, l, m, n, o, p];
    }
    let join_nibbles = |high: u8, low: u8| high << 4 | low >> 4;
    let v0 = join_nibbles(a, b);
    let v1 = join_nibbles(b, c);
    let v2 = join_nibbles(c, d);
    let v3 = join_nibbles(d, e);
    let v4 = join_nibbles(e, f);
    let v5 = join_nibbles(f, g);
    [v0, v1, v2, v3, v4, v5, a & 0xf0 | g & 0x0f, h, i, j, k, l, m, n, o, p]
}

fn timeuuid_to_key(uuid: &[u8; 16]) -> [u8; 16] {
    let [a, b, c, d, e, f, g, h, rest @ ..] = *uuid;
    let [i, j, k, l, m, n, o, p] = rest.map(|byte| byte ^ 0x80);
    [g, h, e, f, a, b, c, d, i, j, k, l, m, n, o, p]
}

fn key_to_timeuuid(key: &[u8; 16]) -> [u8; 16] {
    let [a, b, c, d, e, f, g, h, rest @ ..] = *key;
    let [i, j, k, l, m, n, o, p] = rest.map(|byte| byte ^ 0x80);
    [e, f, g, h, c, d, a, b, i, j, k, l, m, n, o, p]
}
