//! Fixed-width values in the native protocol's big-endian encoding. Decoding requires the exact
//! length.

macro_rules! fixed {
    ($($read:ident, $write:ident: $ty:ty;)*) => {
        $(
            pub(super) fn $read(bytes: &[u8]) -> Option<$ty> {
                bytes.try_into().ok().map(<$ty>::from_be_bytes)
            }

            pub(super) fn $write(value: $ty) -> Vec<u8> {
                value.to_be_bytes().to_vec()
            }
        )*
    };
}

fixed! {
    to_i16, from_i16: i16;
    to_i32, from_i32: i32;
    to_u32, from_u32: u32;
    to_i64, from_i64: i64;
    to_f32, from_f32: f32;
    to_f64, from_f64: f64;
}

/// Decodes a single byte.
pub(super) fn to_u8(bytes: &[u8]) -> Option<u8> {
    bytes.try_into().ok().map(u8::from_be_bytes)
}

/// Decodes the 16 bytes of a UUID.
pub(super) fn to_uuid(bytes: &[u8]) -> Option<[u8; 16]> {
    bytes.try_into().ok()
}

/// Decodes a tinyint, smallint, int or bigint.
#[inline]
pub fn to_integer(bytes: &[u8]) -> Option<i64> {
    match bytes.len() {
        8 => bytes.try_into().ok().map(i64::from_be_bytes),
        4 => bytes.try_into().ok().map(i32::from_be_bytes).map(i64::from),
        2 => bytes.try_into().ok().map(i16::from_be_bytes).map(i64::from),
        _ => bytes.try_into().ok().map(i8::from_be_bytes).map(i64::from),
    }
}

/// Returns the length of a type's values, if they compare as the results of [`to_integer`] do.
#[inline]
pub fn integer_len(ty: &super::CqlType) -> Option<usize> {
    use super::CqlType::{Bigint, Int, Smallint, Timestamp, Tinyint};
    match ty {
        Tinyint => Some(1),
        Smallint => Some(2),
        Int => Some(4),
        Bigint | Timestamp => Some(8),
        _ => None,
    }
}
