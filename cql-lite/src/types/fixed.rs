//! Fixed-width values in the native protocol's big-endian encoding. Decoding requires the exact
//! length.

use helenus_platform::codec::{CodecError, Put, Reader};

/// Decodes `bytes` with `read`. Returns `None` unless all bytes are consumed.
fn read_exact<'a, T>(
    bytes: &'a [u8],
    read: impl FnOnce(&mut Reader<'a>) -> Result<T, CodecError>,
) -> Option<T> {
    let mut reader = Reader::new(bytes);
    let value = read(&mut reader).ok()?;
    reader.is_empty().then_some(value)
}

macro_rules! fixed {
    ($($read:ident, $write:ident: $ty:ty = $get:ident, $put:ident;)*) => {
        $(
            pub(super) fn $read(bytes: &[u8]) -> Option<$ty> {
                read_exact(bytes, |reader| reader.$get())
            }

            pub(super) fn $write(value: $ty) -> Vec<u8> {
                let mut out = Vec::with_capacity(size_of::<$ty>());
                out.$put(value);
                out
            }
        )*
    };
}

fixed! {
    to_i16, from_i16: i16 = i16_be, put_i16_be;
    to_i32, from_i32: i32 = i32_be, put_i32_be;
    to_u32, from_u32: u32 = u32_be, put_u32_be;
    to_i64, from_i64: i64 = i64_be, put_i64_be;
    to_f32, from_f32: f32 = f32_be, put_f32_be;
    to_f64, from_f64: f64 = f64_be, put_f64_be;
}

/// Decodes a single byte.
pub(super) fn to_u8(bytes: &[u8]) -> Option<u8> {
    match bytes {
        [byte] => Some(*byte),
        _ => None,
    }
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
