//! Bounds-checked byte readers and writers. All integer serialization goes through this module.
//!
//! Fixed-width integers come in both byte orders: big-endian (`_be`) for the client protocol and
//! for `memcmp`-comparable keys, little-endian (`_le`) for our own files. A varint is LEB128: seven
//! bits per byte, low bits first, the high bit set on all but the last byte, at most ten bytes. A
//! zigzag is a varint of `(n << 1) ^ (n >> 63)`, which keeps small negative numbers short.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use bytes::BytesMut;

/// Maximum length of a LEB128-encoded `u64`, in bytes.
pub const VARINT_BYTES_MAX: usize = 10;

/// A decoding error: the offset and the item that was expected there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot read {expected} at byte {offset}")]
pub struct CodecError {
    /// Offset from the start of the reader's slice.
    pub offset: usize,
    /// The item being decoded.
    pub expected: &'static str,
}

/// A bounds-checked cursor over borrowed bytes.
///
/// After an error, the position is the start of the failed item.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    input: &'a [u8],
    rest: &'a [u8],
}

macro_rules! read_fixed {
    ($($(#[$doc:meta])* $name:ident: $ty:ty = $from:ident;)*) => {
        $($(#[$doc])*
        #[inline]
        pub fn $name(&mut self) -> Result<$ty, CodecError> {
            match self.rest.split_first_chunk() {
                Some((head, rest)) => {
                    self.rest = rest;
                    Ok(<$ty>::$from(*head))
                }
                None => Err(self.error(stringify!($ty))),
            }
        })*
    };
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { input: bytes, rest: bytes }
    }

    /// Returns the number of bytes read.
    #[inline]
    #[must_use]
    pub fn position(&self) -> usize {
        self.input.len() - self.rest.len()
    }

    /// Returns the number of unread bytes.
    #[inline]
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns whether all bytes have been read.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the unread bytes without advancing.
    #[inline]
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Creates an error at the current position.
    #[inline]
    #[must_use]
    pub fn error(&self, expected: &'static str) -> CodecError {
        CodecError { offset: self.position(), expected }
    }

    read_fixed! {
        /// One byte.
        u8: u8 = from_be_bytes;
        /// Two bytes, big-endian.
        u16_be: u16 = from_be_bytes;
        /// Four bytes, big-endian.
        u32_be: u32 = from_be_bytes;
        /// Eight bytes, big-endian.
        u64_be: u64 = from_be_bytes;
        /// Sixteen bytes, big-endian.
        u128_be: u128 = from_be_bytes;
        /// Two bytes, big-endian, signed.
        i16_be: i16 = from_be_bytes;
        /// Four bytes, big-endian, signed.
        i32_be: i32 = from_be_bytes;
        /// Eight bytes, big-endian, signed.
        i64_be: i64 = from_be_bytes;
        /// Two bytes, little-endian.
        u16_le: u16 = from_le_bytes;
        /// Four bytes, little-endian.
        u32_le: u32 = from_le_bytes;
        /// Eight bytes, little-endian.
        u64_le: u64 = from_le_bytes;
        /// Eight bytes, little-endian, signed.
        i64_le: i64 = from_le_bytes;
        /// Four bytes, big-endian: an IEEE 754 single.
        f32_be: f32 = from_be_bytes;
        /// Eight bytes, big-endian: an IEEE 754 double.
        f64_be: f64 = from_be_bytes;
    }

    /// Reads a LEB128 varint. Accepts overlong encodings, but rejects values over 64 bits.
    #[inline(always)]
    pub fn varint(&mut self) -> Result<u64, CodecError> {
        if let Some((&first, rest)) = self.rest.split_first()
            && first < 0x80
        {
            self.rest = rest;
            return Ok(u64::from(first));
        }
        let (value, length) = long_varint(self.rest).ok_or_else(|| self.error("varint"))?;
        self.rest = self.rest.get(length..).unwrap_or_default();
        Ok(value)
    }

    /// Reads a zigzag-encoded varint.
    #[inline(always)]
    pub fn zigzag(&mut self) -> Result<i64, CodecError> {
        let raw = self.varint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    /// Reads the next `N` bytes into an array.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or_else(|| self.error("bytes"))?;
        self.rest = rest;
        Ok(*head)
    }

    /// Reads the next `n` bytes without copying.
    #[inline]
    pub fn bytes(&mut self, n: usize) -> Result<&'a [u8], CodecError> {
        let (head, rest) = self.rest.split_at_checked(n).ok_or_else(|| self.error("bytes"))?;
        self.rest = rest;
        Ok(head)
    }

    /// Reads a byte string with a varint length prefix. Fails if the length exceeds `max`.
    #[inline(always)]
    pub fn bytes_varint(&mut self, max: usize) -> Result<&'a [u8], CodecError> {
        let saved_rest = self.rest;
        let length = self.varint()?;
        let result = match usize::try_from(length) {
            Ok(length) if length <= max => self.bytes(length),
            _ => Err(self.error("byte string length")),
        };
        result.map_err(|error| {
            self.rest = saved_rest;
            CodecError { offset: self.position(), ..error }
        })
    }

    /// Skips `n` bytes.
    #[inline]
    pub fn skip(&mut self, n: usize) -> Result<(), CodecError> {
        self.bytes(n).map(|_| ())
    }
}

/// Returns the value and length of a varint of two or more bytes. It does not borrow the reader, so
/// that callers can keep theirs in registers.
fn long_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    // Fast path for two bytes, which covers most value lengths.
    if let [low, high @ ..0x80, ..] = bytes {
        return Some((u64::from(*low & 0x7f) | u64::from(*high) << 7, 2));
    }
    let mut value = 0u64;
    for (index, &byte) in bytes.iter().take(VARINT_BYTES_MAX).enumerate() {
        if index == VARINT_BYTES_MAX - 1 && byte > 1 {
            break;
        }
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some((value, index + 1));
        }
    }
    None
}

macro_rules! put_fixed {
    ($($(#[$doc:meta])* $name:ident: $ty:ty = $to:ident;)*) => {
        $($(#[$doc])*
        #[inline]
        fn $name(&mut self, value: $ty) {
            self.put_bytes(&value.$to());
        })*
    };
}

/// Appends numbers and byte strings to a buffer; the inverse of [`Reader`].
pub trait Put {
    /// Appends `bytes` without a length prefix.
    fn put_bytes(&mut self, bytes: &[u8]);

    put_fixed! {
        /// One byte.
        put_u8: u8 = to_be_bytes;
        /// Two bytes, big-endian.
        put_u16_be: u16 = to_be_bytes;
        /// Four bytes, big-endian.
        put_u32_be: u32 = to_be_bytes;
        /// Eight bytes, big-endian.
        put_u64_be: u64 = to_be_bytes;
        /// Sixteen bytes, big-endian.
        put_u128_be: u128 = to_be_bytes;
        /// Two bytes, big-endian, signed.
        put_i16_be: i16 = to_be_bytes;
        /// Four bytes, big-endian, signed.
        put_i32_be: i32 = to_be_bytes;
        /// Eight bytes, big-endian, signed.
        put_i64_be: i64 = to_be_bytes;
        /// Two bytes, little-endian.
        put_u16_le: u16 = to_le_bytes;
        /// Four bytes, little-endian.
        put_u32_le: u32 = to_le_bytes;
        /// Eight bytes, little-endian.
        put_u64_le: u64 = to_le_bytes;
        /// Eight bytes, little-endian, signed.
        put_i64_le: i64 = to_le_bytes;
        /// Four bytes, big-endian: an IEEE 754 single.
        put_f32_be: f32 = to_be_bytes;
        /// Eight bytes, big-endian: an IEEE 754 double.
        put_f64_be: f64 = to_be_bytes;
    }

    /// Appends a LEB128 varint in its shortest form.
    #[inline]
    fn put_varint(&mut self, value: u64) {
        let mut remaining = value;
        while remaining >= 0x80 {
            self.put_u8(remaining as u8 | 0x80);
            remaining >>= 7;
        }
        self.put_u8(remaining as u8);
    }

    /// Appends a zigzag-encoded varint.
    #[inline]
    fn put_zigzag(&mut self, value: i64) {
        self.put_varint(zigzag_encode(value));
    }

    /// Appends a byte string with a varint length prefix.
    #[inline]
    fn put_bytes_varint(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len() as u64);
        self.put_bytes(bytes);
    }
}

impl Put for Vec<u8> {
    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Put for BytesMut {
    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from_digit(u32::from(nibble), 16).unwrap_or_default();
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 0x0f)]).collect()
}

fn zigzag_encode(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Returns the number of bytes that `put_varint(value)` writes.
#[inline]
#[must_use]
pub fn varint_len(value: u64) -> usize {
    let bits = (value | 1).bit_width() as usize;
    bits.div_ceil(7)
}

/// Returns the number of bytes that `put_zigzag(value)` writes.
#[inline]
#[must_use]
pub fn zigzag_len(value: i64) -> usize {
    varint_len(zigzag_encode(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: [u64; 12] = [
        0,
        1,
        127,
        128,
        16_383,
        16_384,
        u32::MAX as u64,
        1 << 35,
        (1 << 63) - 1,
        1 << 63,
        u64::MAX - 1,
        u64::MAX,
    ];

    #[test]
    fn varint_round_trips_with_predicted_length() {
        for value in VALUES {
            let mut out = Vec::new();
            out.put_varint(value);
            assert_eq!(out.len(), varint_len(value), "{value}");
            assert_eq!(Reader::new(&out).varint(), Ok(value));
            for len in 0..out.len() {
                assert!(Reader::new(&out[..len]).varint().is_err());
            }
        }
    }

    #[test]
    fn zigzag_round_trips() {
        for raw in VALUES {
            for value in [raw as i64, (raw as i64).wrapping_neg()] {
                let mut out = BytesMut::new();
                out.put_zigzag(value);
                assert_eq!(out.len(), zigzag_len(value));
                assert_eq!(Reader::new(&out).zigzag(), Ok(value));
            }
        }
        let mut out = Vec::new();
        out.put_zigzag(-1);
        assert_eq!(out, [1]);
    }

    #[test]
    fn varint_over_64_bits_is_rejected() {
        let mut too_long = [0xffu8; 11];
        too_long[10] = 0;
        assert!(Reader::new(&too_long).varint().is_err());
        let mut ten_bytes = [0xffu8; 10];
        ten_bytes[9] = 2;
        assert!(Reader::new(&ten_bytes).varint().is_err());
        ten_bytes[9] = 1;
        assert_eq!(Reader::new(&ten_bytes).varint(), Ok(u64::MAX));
        assert_eq!(Reader::new(&[0x80, 0x00]).varint(), Ok(0));
    }

    #[test]
    fn fixed_width_integers_use_named_byte_order() {
        let mut out = Vec::new();
        out.put_u32_be(0x0102_0304);
        out.put_u32_le(0x0102_0304);
        out.put_i64_be(-2);
        assert_eq!(out[..8], [1, 2, 3, 4, 4, 3, 2, 1]);
        let mut reader = Reader::new(&out);
        assert_eq!(reader.u32_be(), Ok(0x0102_0304));
        assert_eq!(reader.u32_le(), Ok(0x0102_0304));
        assert_eq!(reader.i64_be(), Ok(-2));
        assert!(reader.is_empty());
        assert_eq!(reader.u16_le(), Err(CodecError { offset: 16, expected: "u16" }));
    }

    #[test]
    fn failed_read_does_not_advance() {
        let mut reader = Reader::new(&[5, 1, 2]);
        assert_eq!(reader.bytes_varint(100).unwrap_err().offset, 0);
        assert_eq!(reader.position(), 0);
        assert_eq!(reader.bytes_varint(4).unwrap_err().expected, "byte string length");
        assert!(reader.bytes(4).is_err());
        assert_eq!(reader.bytes(3), Ok(&[5u8, 1, 2][..]));
        assert!(reader.skip(1).is_err());
    }

    #[test]
    fn byte_strings_round_trip() {
        let mut out = Vec::new();
        out.put_bytes_varint(b"abc");
        out.put_bytes_varint(b"");
        let mut reader = Reader::new(&out);
        assert_eq!(reader.bytes_varint(3), Ok(&b"abc"[..]));
        assert_eq!(reader.bytes_varint(0), Ok(&b""[..]));
    }
}
