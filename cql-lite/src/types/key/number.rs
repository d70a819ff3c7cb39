//! Byte-comparable bodies of arbitrary-precision numbers.
//!
//! **varint**: the length L of the shortest two's complement form, then that form.
//!
//! ```text
//! L < 112   80 + L            L ≥ 112   F0 | u32 L            negative: these bytes inverted
//! ```
//!
//! **decimal**, as ±0.d₁d₂d₃… × 10^e with d₁ ≠ 0 and no trailing zeros:
//!
//! ```text
//! 01 negative, 02 zero, 03 positive
//! u40 e + 2^39 | pairs of digits, each as 1 + 10·d + d' | 00      negative: these inverted
//! ```
//!
//! Example: 12.5 = 0.125 × 10^2 is `03 80 00 00 00 02 0D 33 00`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;
use helenus_platform::stretch;
use num_bigint::{BigInt, Sign};

use super::{END, KeyReader, invert};
use crate::types::decimal::{Decimal, NUMBER_DIGITS_MAX, is_within_digit_limit, power_of_ten};
use crate::types::error::{Result, ValueError};
use crate::types::order::strip_sign_extension;

/// Varint lengths below this are encoded in the header byte.
const INLINE_LENGTH_LIMIT: usize = 0x70;
const INLINE_LENGTH_BASE: u8 = 0x80;
const LONG_LENGTH_MARKER: u8 = 0xf0;

const NEGATIVE: u8 = 1;
const ZERO: u8 = 2;
const POSITIVE: u8 = 3;
const EXPONENT_BIAS: i64 = 1 << 39;

/// Integers with at most this many trailing zeros are decoded without an exponent.
const TRAILING_ZEROS_MAX: i64 = 32;
/// The canonical form has no trailing zeros if they would make it longer than this. Stored keys
/// depend on the value.
const EXPANDED_BYTES_MAX: u64 = 8_192;

/// Returns whether the varint has a shorter encoding.
pub(super) fn is_noncanonical_varint(bytes: &[u8]) -> bool {
    strip_sign_extension(bytes).len() != bytes.len()
}

pub(super) fn encode_varint(bytes: &[u8], out: &mut Vec<u8>) {
    let number = strip_sign_extension(bytes);
    let start = out.len();
    let length = number.len();
    if length < INLINE_LENGTH_LIMIT {
        out.put_u8(INLINE_LENGTH_BASE + length as u8);
    } else {
        out.put_u8(LONG_LENGTH_MARKER);
        out.put_u32_be(length as u32);
    }
    if number.first().is_some_and(|first| first >> 7 == 1) {
        invert(out, start);
    }
    out.put_bytes(number);
}

pub(super) fn decode_varint(source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    let header = source.byte()?;
    let negative = header < INLINE_LENGTH_BASE;
    let unmask = |byte: u8| if negative { !byte } else { byte };
    let length = match unmask(header) {
        LONG_LENGTH_MARKER => u32::from_be_bytes(source.array()?.map(unmask)) as usize,
        inline_header => usize::from(inline_header - INLINE_LENGTH_BASE),
    };
    if length == 0 || unmask(header) > LONG_LENGTH_MARKER {
        return Err(ValueError::corrupt("invalid varint length in key"));
    }
    source.copy(length, out)
}

pub(super) fn encode_decimal(bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let length = bytes.len();
    if !is_within_digit_limit(bytes.get(4..).unwrap_or_default()) {
        return Err(ValueError::invalid(format!("a decimal of {length} bytes is too long")));
    }
    let Some(decimal) = Decimal::from_bytes(bytes) else {
        return Err(ValueError::invalid(format!("Expected 0 or at least 4 bytes ({length})")));
    };
    if decimal.is_zero() {
        out.put_u8(ZERO);
        return Ok(());
    }
    let negative = decimal.unscaled.sign() == Sign::Minus;
    out.put_u8(if negative { NEGATIVE } else { POSITIVE });
    let start = out.len();
    stretch::checkpoint(4 * length);
    let mut digits = decimal.unscaled.magnitude().to_radix_be(10);
    let exponent = digits.len() as i64 - i64::from(decimal.scale);
    let zeros = digits.iter().rev().take_while(|digit| **digit == 0).count();
    digits.truncate(digits.len() - zeros);
    put_exponent(exponent, out);
    let (pairs, rest) = digits.as_chunks();
    out.extend(pairs.iter().map(|[tens, ones]| 1 + 10 * tens + ones));
    out.extend(rest.iter().map(|tens| 1 + 10 * tens));
    out.put_u8(END);
    if negative {
        invert(out, start);
    }
    Ok(())
}

fn put_exponent(exponent: i64, out: &mut Vec<u8>) {
    // The scale (at most 2^31) plus the digit count of a key stays far below the bias.
    let biased = (exponent + EXPONENT_BIAS) as u64;
    out.put_u8((biased >> 32) as u8);
    out.put_u32_be(biased as u32);
}

pub(super) fn decode_decimal(source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    let malformed = || ValueError::corrupt("malformed decimal in key");
    let negative = match source.byte()? {
        ZERO => {
            out.put_bytes(&Decimal::zero().to_bytes());
            return Ok(());
        }
        NEGATIVE => true,
        POSITIVE => false,
        _ => return Err(malformed()),
    };
    let unmask = |byte: u8| if negative { !byte } else { byte };
    let [high, low @ ..] = source.array::<5>()?.map(unmask);
    let low = u32::from_be_bytes(low);
    let exponent = (i64::from(high) << 32 | i64::from(low)) - EXPONENT_BIAS;
    let mut digits = Vec::new();
    loop {
        match unmask(source.byte()?) {
            END => break,
            pair @ 1..=100 => digits.extend([(pair - 1) / 10, (pair - 1) % 10]),
            _ => return Err(malformed()),
        }
    }
    if digits.last() == Some(&0) {
        digits.pop();
    }
    let scale = digits.len() as i64 - exponent;
    let sign = if negative { Sign::Minus } else { Sign::Plus };
    stretch::checkpoint(digits.len());
    let unscaled = BigInt::from_radix_be(sign, &digits, 10).ok_or_else(malformed)?;
    out.put_bytes(&canonical(unscaled, scale).ok_or_else(malformed)?.to_bytes());
    Ok(())
}

/// Returns the canonical form of `unscaled × 10^-scale`.
fn canonical(unscaled: BigInt, scale: i64) -> Option<Decimal> {
    let min_scale = if scale >= -TRAILING_ZEROS_MAX { 0 } else { i64::from(i32::MIN) };
    let zeros = usize::try_from(min_scale.max(scale) - scale).ok()?;
    if zeros > NUMBER_DIGITS_MAX {
        return None;
    }
    let expanded = &unscaled * power_of_ten(zeros);
    // Expanding the zeros may exceed the size limit even though the encoded number did not.
    let is_too_long = expanded.bits() / 8 + 5 > EXPANDED_BYTES_MAX;
    if let (true, Ok(scale)) = (is_too_long, i32::try_from(scale)) {
        return Some(Decimal { unscaled, scale });
    }
    let scale = i32::try_from(min_scale.max(scale)).ok()?;
    Some(Decimal { unscaled: expanded, scale })
}
