//! Sequences of byte strings: keys, clustering positions and cell values. Storage knows no types,
//! so the encoding is chosen from the bytes alone.
//!
//! ```text
//! strings := 00 TEXT        integers: the lengths; the concatenated values, see `text`
//!          | 01 NUMBER      u8 length, 1 to 8; numbers: the values, signed and big-endian
//!          | 02 DECIMAL     u8 length, 4 or 8; u8 exponent; numbers: the values * 10^exponent
//!          | 03 LANES       u8 length, up to 32; varint mask of the bytes that vary; the other
//!                           bytes; integers for each run of up to 8 bytes that vary
//!          | 04 DICTIONARY  varint distinct values; strings: those values, not as a DICTIONARY;
//!                           integers: the index of each value
//!          | 05 SCALED      integers: a scale of 4 bytes; integers: the shortest big-endian number
//!                           after it, as in a CQL `decimal`
//!          | 06 SYMBOLS     u8 table of the file's dictionary; integers: the codes of each value;
//!                           varint length, the codes, see `symbols`
//! numbers := zigzag minimum, varint maximum minus minimum, integers: each minus the minimum
//! ```

use std::ops::Range;

use helenus_platform::codec::{CodecError, Put, Reader};
use smallvec::SmallVec;

use super::text::{self, Dictionary, TextCompressor};
use super::{ROW_BLOCK_BYTES_MAX, integers, read_count};
use crate::model::{ColumnId, ColumnVector, ValueBounds};

const TEXT: u8 = 0;
const NUMBER: u8 = 1;
const DECIMAL: u8 = 2;
const LANES: u8 = 3;
const DICTIONARY: u8 = 4;
const SCALED: u8 = 5;
const SYMBOLS: u8 = 6;

const SCALE_BYTES: usize = 4;
const LANES_LEN_MAX: usize = 32;
const POWERS_OF_TEN: [f64; 8] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7];
/// The search for repeated values ends if this many leading values are all distinct.
const DISTINCT_PREFIX_MAX: usize = 32;
/// Longer values are slow to hash, and the general codec finds their repeats just as well.
const DICTIONARY_MEAN_LEN_MAX: usize = 256;

const TOO_LARGE: &str = "values exceed the size of a column block";

/// The kind of value in a sequence, which determines the encodings that are tried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StringKind {
    /// The values of a column, which may be numbers.
    Values(ColumnId),
    /// Anything else. Its numbers, if any, lie between other bytes.
    Keys,
}

/// Appends `values`.
pub(super) fn encode(
    values: &[&[u8]],
    kind: StringKind,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    let is_numeric = fixed_len(values).is_some() || values.iter().all(|value| is_scaled(value));
    if is_numeric {
        encode_flat(values, kind, compressor, out);
        if out.len() - start <= values.len() / 2 {
            return;
        }
    }
    let total_len: usize = values.iter().map(|value| value.len()).sum();
    if total_len > DICTIONARY_MEAN_LEN_MAX * values.len() {
        return encode_flat(values, kind, compressor, out);
    }
    let flat_end = out.len();
    let Some((distinct, codes)) = find_distinct(values, values.len() / 2) else {
        if !is_numeric {
            encode_flat(values, kind, compressor, out);
        }
        return;
    };
    out.put_u8(DICTIONARY);
    out.put_varint(distinct.len() as u64);
    encode_flat(&distinct, kind, compressor, out);
    integers::encode(&codes, out);
    if is_numeric && flat_end - start <= out.len() - flat_end {
        out.truncate(flat_end);
    } else {
        out.drain(start..flat_end);
    }
}

/// Returns the distinct values and the index of each value among them, unless there are probably
/// more than `distinct_max`.
pub(super) fn find_distinct<'a>(
    values: &[&'a [u8]],
    distinct_max: usize,
) -> Option<(Vec<&'a [u8]>, Vec<i64>)> {
    let mut slots = vec![u32::MAX; (2 * distinct_max + 2).next_power_of_two()];
    let mut distinct: Vec<&[u8]> = Vec::with_capacity(distinct_max);
    let mut codes = Vec::with_capacity(values.len());
    for value in values {
        let mut slot = twox_hash::XxHash3_64::oneshot(value) as usize & (slots.len() - 1);
        while distinct.get(*slots.get(slot)? as usize).is_some_and(|other| other != value) {
            slot = (slot + 1) & (slots.len() - 1);
        }
        let code = slots.get_mut(slot)?;
        if *code == u32::MAX {
            let has_no_repeats =
                codes.len() == DISTINCT_PREFIX_MAX && distinct.len() == codes.len();
            if distinct.len() == distinct_max || has_no_repeats && distinct_max < values.len() {
                return None;
            }
            *code = distinct.len() as u32;
            distinct.push(value);
        }
        codes.push(i64::from(*code));
    }
    Some((distinct, codes))
}

fn fixed_len(values: &[&[u8]]) -> Option<usize> {
    let len = values.first()?.len();
    (len <= LANES_LEN_MAX && values.iter().all(|value| value.len() == len)).then_some(len)
}

/// Reads up to 8 bytes as a signed big-endian integer.
#[inline]
fn to_number(bytes: &[u8]) -> i64 {
    if let Ok(bytes) = bytes.try_into() {
        return i64::from_be_bytes(bytes);
    }
    if let Ok(bytes) = bytes.try_into() {
        return i32::from_be_bytes(bytes).into();
    }
    let Some((first, rest)) = bytes.split_first() else { return 0 };
    rest.iter().fold(i64::from(*first as i8), |sum, byte| sum << 8 | i64::from(*byte))
}

fn encode_flat(
    values: &[&[u8]],
    kind: StringKind,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) {
    match fixed_len(values) {
        None if values.iter().all(|value| is_scaled(value)) => {
            let parts = || values.iter().map(|value| value.split_at(SCALE_BYTES));
            out.put_u8(SCALED);
            integers::encode(&parts().map(|(scale, _)| to_number(scale)).collect::<Vec<_>>(), out);
            integers::encode(&parts().map(|(_, rest)| to_number(rest)).collect::<Vec<_>>(), out);
        }
        None => encode_text(values, kind, compressor, out),
        Some(len @ 1..=8) if kind != StringKind::Keys => {
            let numbers: Vec<i64> = values.iter().map(|value| to_number(value)).collect();
            if let Some((exponent, decimals)) = to_decimals(&numbers, len) {
                out.extend([DECIMAL, len as u8, exponent]);
                encode_numbers(decimals, out);
            } else {
                out.extend([NUMBER, len as u8]);
                encode_numbers(numbers, out);
            }
        }
        Some(len) => encode_lanes(values, len, out),
    }
}

/// Returns whether `value` is a small scale, followed by an integer in its shortest encoding.
#[inline]
fn is_scaled(value: &[u8]) -> bool {
    let [0, 0, 0, _, number @ ..] = value else { return false };
    (1..=8).contains(&number.len()) && shortest_len(to_number(number)) == number.len()
}

#[inline]
fn shortest_len(number: i64) -> usize {
    (number ^ number >> 63).cast_unsigned().bit_width() as usize / 8 + 1
}

fn encode_text(
    values: &[&[u8]],
    kind: StringKind,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    let column = if let StringKind::Values(column) = kind { Some(column) } else { None };
    if let Some(symbols) = column.and_then(|column| compressor.encode_with_symbols(column, values))
    {
        out.extend([SYMBOLS, symbols.table]);
        integers::encode(symbols.code_counts, out);
        return out.put_bytes_varint(symbols.codes);
    }
    out.put_u8(TEXT);
    let lengths: Vec<i64> = values.iter().map(|value| value.len() as i64).collect();
    integers::encode(&lengths, out);
    compressor.append(values, out);
    if let Some(column) = column {
        compressor.sample(column, values, out.len() - start);
    }
}

fn encode_numbers(mut numbers: Vec<i64>, out: &mut Vec<u8>) {
    let min = numbers.iter().copied().min().unwrap_or(0);
    let max = numbers.iter().copied().max().unwrap_or(0);
    out.put_zigzag(min);
    out.put_varint(max.wrapping_sub(min) as u64);
    for number in &mut numbers {
        *number = number.wrapping_sub(min);
    }
    integers::encode(&numbers, out);
}

/// Returns the bits of `decimal / scale` as a floating-point value of `len` bytes. The result
/// depends only on operations that IEEE 754 defines exactly.
#[inline]
fn from_decimal(decimal: i64, scale: f64, len: usize) -> i64 {
    let value = decimal as f64 / scale;
    if len == 8 { value.to_bits() as i64 } else { i64::from((value as f32).to_bits() as i32) }
}

/// Converts floating-point values to integers and a power of ten, as in ALP (Afroozeh et al.,
/// 2023), if that restores every bit. It never does for NaN, the infinities and -0.
fn to_decimals(numbers: &[i64], len: usize) -> Option<(u8, Vec<i64>)> {
    let to_float = |bits: i64| match len {
        8 => f64::from_bits(bits as u64),
        _ => f64::from(f32::from_bits(bits as u32)),
    };
    // Small integers look like subnormal numbers, which are slow to multiply.
    let magnitude = to_float(*numbers.iter().find(|bits| **bits != 0)?).abs();
    let magnitude_max = if len == 8 { 1e15 } else { 1e6 };
    if !matches!(len, 4 | 8) || !(1e-7..magnitude_max).contains(&magnitude) {
        return None;
    }
    POWERS_OF_TEN.iter().zip(0..).find_map(|(scale, exponent)| {
        let convert = |bits: &i64| {
            let value = to_float(*bits);
            let decimal = (value * scale + 0.5_f64.copysign(value)) as i64;
            (from_decimal(decimal, *scale, len) == *bits).then_some(decimal)
        };
        Some((exponent, numbers.iter().map(convert).collect::<Option<_>>()?))
    })
}

/// Divides the bytes whose bits are set in `varying` into runs of up to 8.
fn lanes(varying: u64, len: usize) -> SmallVec<Range<usize>, 4> {
    let mut lanes = SmallVec::<Range<usize>, 4>::new();
    for index in (0..len).filter(|index| varying >> index & 1 == 1) {
        match lanes.last_mut() {
            Some(lane) if lane.end == index && lane.len() < 8 => lane.end += 1,
            _ => lanes.push(index..index + 1),
        }
    }
    lanes
}

fn encode_lanes(values: &[&[u8]], len: usize, out: &mut Vec<u8>) {
    let first = values.first().copied().unwrap_or_default();
    let mut differences = [0; LANES_LEN_MAX];
    for value in values {
        for (difference, (byte, first)) in differences.iter_mut().zip(value.iter().zip(first)) {
            *difference |= byte ^ first;
        }
    }
    let varying = differences.iter().rev().fold(0, |mask, bits| mask << 1 | u64::from(*bits != 0));
    out.extend([LANES, len as u8]);
    out.put_varint(varying);
    out.extend(first.iter().zip(differences).filter(|(_, bits)| *bits == 0).map(|(byte, _)| byte));
    for lane in lanes(varying, len) {
        let number = |value: &&[u8]| to_number(value.get(lane.clone()).unwrap_or_default());
        integers::encode(&values.iter().map(number).collect::<Vec<_>>(), out);
    }
}

/// Returns whether [`decode`] takes less time for a part of the values of `stream` than for all.
pub(super) fn is_decoded_in_part(stream: &[u8]) -> bool {
    stream.first() != Some(&TEXT)
}

/// Reads `count` values, which the caller must have bounded, and returns the `wanted` ones with their
/// total length. Fails if that exceeds `bytes_max`. All must be wanted, unless [`is_decoded_in_part`].
pub(super) fn decode(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
    bytes_max: usize,
    dictionary: Option<&Dictionary>,
) -> Result<(ColumnVector, usize), CodecError> {
    if reader.rest().first() != Some(&DICTIONARY) {
        return decode_flat(reader, count, wanted, bytes_max, dictionary);
    }
    reader.skip(1)?;
    let distinct_count = read_count(reader, count)?;
    let (distinct, distinct_bytes) =
        decode_flat(reader, distinct_count, 0..distinct_count, bytes_max, dictionary)?;
    let values = distinct.gather(&integers::decode_part(reader, count, wanted)?);
    let values = values.ok_or(reader.error("dictionary index out of range"))?;
    let bytes = values.total_len().max(distinct_bytes);
    if bytes > bytes_max {
        return Err(reader.error(TOO_LARGE));
    }
    Ok((values, bytes))
}

fn total(lengths: &[i64]) -> usize {
    lengths.iter().fold(0_usize, |sum, len| sum.saturating_add(*len as usize))
}

fn decode_scaled(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
) -> Result<ColumnVector, CodecError> {
    let scales = integers::decode_part(reader, count, wanted.clone())?;
    let numbers = integers::decode_part(reader, count, wanted)?;
    let to_slot = |(scale, number): (&i64, &i64)| {
        let aligned = (*number as u64) << (64 - 8 * shortest_len(*number));
        (u128::from(*scale as u32) << 96 | u128::from(aligned) << 32).to_be_bytes()
    };
    let slots: Vec<[u8; 16]> = scales.iter().zip(&numbers).map(to_slot).collect();
    let lengths = numbers.iter().map(|number| SCALE_BYTES + shortest_len(*number));
    Ok(ColumnVector::from_slots(slots.into_flattened(), 16, lengths))
}

fn decode_symbols(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
    dictionary: Option<&Dictionary>,
) -> Result<ColumnVector, CodecError> {
    let index = reader.u8()?;
    let table = dictionary.and_then(|dictionary| dictionary.symbol_table(index));
    let code_counts = integers::decode_part(reader, count, 0..wanted.end)?;
    let (skipped, code_counts) = code_counts.split_at(wanted.start);
    let codes = reader.bytes_varint(ROW_BLOCK_BYTES_MAX)?.get(total(skipped)..);
    let codes = codes.and_then(|codes| codes.get(..total(code_counts)));
    let values = table.zip(codes).and_then(|(table, codes)| table.expand(codes, code_counts));
    values.ok_or(reader.error("invalid codes of symbols"))
}

fn decode_flat(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
    bytes_max: usize,
    dictionary: Option<&Dictionary>,
) -> Result<(ColumnVector, usize), CodecError> {
    let too_large = reader.error(TOO_LARGE);
    let tag = reader.u8()?;
    if tag == TEXT {
        debug_assert_eq!(wanted, 0..count, "a general codec decodes all values");
        let lengths = integers::decode(reader, count)?;
        let total = total(&lengths);
        if total > bytes_max {
            return Err(too_large);
        }
        let bytes = text::decode(reader, total, dictionary)?;
        let values = ColumnVector::from_lengths(bytes, lengths.iter().map(|len| *len as u32));
        return Ok((values, total));
    }
    if tag == SCALED || tag == SYMBOLS {
        let values = match tag {
            SCALED => decode_scaled(reader, count, wanted)?,
            _ => decode_symbols(reader, count, wanted, dictionary)?,
        };
        let bytes = values.total_len();
        return if bytes > bytes_max { Err(too_large) } else { Ok((values, bytes)) };
    }
    let len = usize::from(reader.u8()?);
    let wanted_count = wanted.len();
    let bytes = len * wanted_count;
    if bytes > bytes_max {
        return Err(too_large);
    }
    let scale = match (tag, len) {
        (LANES, ..=LANES_LEN_MAX) => return Ok((decode_lanes(reader, count, wanted, len)?, bytes)),
        (NUMBER, 1..=8) => None,
        (DECIMAL, 4 | 8) => Some(read_scale(reader)?),
        _ => return Err(reader.error("unknown encoding of values")),
    };
    let (min, _) = read_min_max(reader)?;
    let numbers = integers::decode_part(reader, count, wanted)?;
    let numbers = numbers.into_iter().map(|number| number.wrapping_add(min));
    // Each value occupies the start of a word, which is faster to write than a part of one.
    let to_word = |number: i64| (number << (64 - 8 * len)).to_be_bytes();
    let words: Vec<[u8; 8]> = match scale {
        None => numbers.map(to_word).collect(),
        Some(scale) => numbers.map(|decimal| to_word(from_decimal(decimal, scale, len))).collect(),
    };
    Ok((ColumnVector::from_fixed(words.into_flattened(), wanted_count, 8, len), bytes))
}

fn read_scale(reader: &mut Reader<'_>) -> Result<f64, CodecError> {
    let scale = POWERS_OF_TEN.get(usize::from(reader.u8()?));
    scale.copied().ok_or(reader.error("invalid exponent"))
}

fn read_min_max(reader: &mut Reader<'_>) -> Result<(i64, i64), CodecError> {
    let min = reader.zigzag()?;
    Ok((min, min.wrapping_add(reader.varint()? as i64)))
}

fn decode_lanes(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
    len: usize,
) -> Result<ColumnVector, CodecError> {
    let varying = reader.varint()?;
    // The padding lets every lane be written as a whole word.
    let stride = len + 8;
    let mut template = vec![0; stride];
    for (index, byte) in template.iter_mut().enumerate().take(len) {
        if varying >> index & 1 == 0 {
            *byte = reader.u8()?;
        }
    }
    if varying == 0 {
        return Ok(ColumnVector::from_fixed(template, wanted.len(), 0, len));
    }
    let mut bytes = template.repeat(wanted.len());
    for lane in lanes(varying, len) {
        let shift = 64 - 8 * lane.len();
        let word_range = lane.start..lane.start + 8;
        // Later lanes are still zero, as in the template.
        let following = to_number(template.get(word_range.clone()).unwrap_or_default());
        let numbers = integers::decode_part(reader, count, wanted.clone())?;
        for (value, number) in bytes.chunks_exact_mut(stride).zip(numbers) {
            if let Some(word) = value.get_mut(word_range.clone()).and_then(<[u8]>::first_chunk_mut)
            {
                *word = (number << shift | following).to_be_bytes();
            }
        }
    }
    Ok(ColumnVector::from_fixed(bytes, wanted.len(), stride, len))
}

/// Returns the bounds of the encoded values without decoding them, if they are numbers.
pub(super) fn bounds(reader: &mut Reader<'_>) -> Result<Option<ValueBounds>, CodecError> {
    let mut tag = reader.u8()?;
    if tag == DICTIONARY {
        reader.varint()?;
        tag = reader.u8()?;
    }
    let len = usize::from(reader.u8()?);
    match (tag, len) {
        (NUMBER, 1..=8) => {
            let (min, max) = read_min_max(reader)?;
            Ok(Some(ValueBounds::new(min, max, len, false)))
        }
        (DECIMAL, 4 | 8) => {
            let scale = read_scale(reader)?;
            let (min, max) = read_min_max(reader)?;
            let [min, max] = [min, max].map(|decimal| from_decimal(decimal, scale, len));
            Ok(Some(ValueBounds::new(min, max, len, true)))
        }
        _ => Ok(None),
    }
}
