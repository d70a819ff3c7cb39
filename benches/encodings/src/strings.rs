//! Sequences of byte strings: keys, clustering positions and cell values. Storage knows no types,
//! so the encoding is chosen from the bytes alone.

use std::ops::Range;

use crate::bytes::{Reader, put_string, put_varint};
use crate::text::Codec;
use crate::{Candidate, integers};

/// Lengths, and then the concatenated values.
const PLAIN: u8 = 0;
/// The same, with the values compressed by the general codec.
const COMPRESSED: u8 = 1;
/// Values of one length. Each run of up to 8 bytes that vary is a sequence of integers.
const FIXED: u8 = 2;
/// Doubles that equal an integer divided by a power of ten, as in ALP (Afroozeh et al., 2023).
const DECIMAL: u8 = 3;
/// The distinct values, and an index into them for each.
const DICTIONARY: u8 = 4;

pub const FIXED_LEN_MAX: usize = 32;
const COMPRESSED_BYTES_MIN: usize = 128;
const DECIMALS_MAX: i32 = 6;
const HASH_SLOTS: usize = 4096;

/// Decoded values. Those of a dictionary stay codes, which a scan can group and filter by.
pub struct Strings {
    bytes: Vec<u8>,
    /// Empty if all values have the length `fixed_len`.
    offsets: Vec<u32>,
    fixed_len: usize,
    pub codes: Option<Vec<i64>>,
}

impl Strings {
    #[inline]
    pub fn get(&self, index: usize) -> &[u8] {
        self.distinct(self.codes.as_ref().map_or(index, |codes| codes[index] as usize))
    }

    #[inline]
    pub fn distinct(&self, code: usize) -> &[u8] {
        if self.offsets.is_empty() {
            return &self.bytes[code * self.fixed_len..][..self.fixed_len];
        }
        &self.bytes[self.offsets[code] as usize..self.offsets[code + 1] as usize]
    }
}

pub fn encode(candidate: &Candidate, codec: &Codec, values: &[&[u8]], out: &mut Vec<u8>) {
    let dictionary = candidate.dictionary.then(|| find_distinct(values)).flatten();
    let start = out.len();
    let is_fixed = fixed_len(values).is_some();
    if is_fixed || dictionary.is_none() {
        encode_flat(candidate, codec, values, out);
    }
    let Some((distinct, codes)) = dictionary else { return };
    let flat_end = out.len();
    out.push(DICTIONARY);
    put_varint(out, distinct.len() as u64);
    encode_flat(candidate, codec, &distinct, out);
    integers::encode(candidate, &codes, out);
    if !is_fixed || out.len() - flat_end < flat_end - start {
        out.drain(start..flat_end);
    } else {
        out.truncate(flat_end);
    }
}

/// Returns the distinct values and the code of each value, unless over half of them are distinct.
fn find_distinct<'a>(values: &[&'a [u8]]) -> Option<(Vec<&'a [u8]>, Vec<i64>)> {
    let mut slots = [u16::MAX; HASH_SLOTS];
    let mut distinct: Vec<&[u8]> = Vec::new();
    let mut codes = Vec::with_capacity(values.len());
    for value in values {
        let head = number(&value[..value.len().min(8)]);
        let tail = number(&value[value.len().saturating_sub(8)..]);
        let hash = ((head.rotate_left(29) ^ tail) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut slot = (hash >> 52) as usize;
        while slots[slot] != u16::MAX && distinct[usize::from(slots[slot])] != *value {
            slot = (slot + 1) % HASH_SLOTS;
        }
        if slots[slot] == u16::MAX {
            let is_all_distinct = distinct.len() == codes.len() && distinct.len() >= 32;
            if is_all_distinct || distinct.len() >= values.len().min(HASH_SLOTS) / 2 {
                return None;
            }
            slots[slot] = distinct.len() as u16;
            distinct.push(value);
        }
        codes.push(i64::from(slots[slot]));
    }
    Some((distinct, codes))
}

fn fixed_len(values: &[&[u8]]) -> Option<usize> {
    let len = values[0].len();
    (len <= FIXED_LEN_MAX && values.iter().all(|value| value.len() == len)).then_some(len)
}

/// Reads up to 8 bytes as a signed big-endian integer.
#[inline]
pub fn number(bytes: &[u8]) -> i64 {
    if let Ok(bytes) = bytes.try_into() {
        return i64::from_be_bytes(bytes);
    }
    if let Ok(bytes) = bytes.try_into() {
        return i32::from_be_bytes(bytes).into();
    }
    let Some((first, rest)) = bytes.split_first() else { return 0 };
    rest.iter().fold(i64::from(*first as i8), |sum, byte| sum << 8 | i64::from(*byte))
}

/// Returns the byte ranges that hold the integers of values whose bytes in `varying` differ.
fn lanes(varying: u64, len: usize) -> Vec<Range<usize>> {
    let mut lanes: Vec<Range<usize>> = Vec::new();
    for index in (0..len).filter(|index| varying >> index & 1 == 1) {
        match lanes.last_mut() {
            Some(lane) if lane.end == index && lane.len() < 8 => lane.end += 1,
            _ => lanes.push(index..index + 1),
        }
    }
    lanes
}

fn as_decimals(values: &[&[u8]]) -> Option<(i32, Vec<i64>)> {
    (0..=DECIMALS_MAX).find_map(|exponent| {
        let scale = 10_f64.powi(exponent);
        let convert = |value: &&[u8]| {
            let bits = number(value) as u64;
            let float = f64::from_bits(bits);
            let integer = (float * scale + 0.5_f64.copysign(float)) as i64;
            ((integer as f64 / scale).to_bits() == bits).then_some(integer)
        };
        Some((exponent, values.iter().map(convert).collect::<Option<_>>()?))
    })
}

fn encode_flat(candidate: &Candidate, codec: &Codec, values: &[&[u8]], out: &mut Vec<u8>) {
    let Some(len) = fixed_len(values) else {
        let bytes = values.concat();
        let compressed = (bytes.len() >= COMPRESSED_BYTES_MIN).then(|| codec.compress(&bytes));
        let compressed = compressed.filter(|compressed| compressed.len() < bytes.len() / 8 * 7);
        out.push(if compressed.is_some() { COMPRESSED } else { PLAIN });
        let lengths: Vec<i64> = values.iter().map(|value| value.len() as i64).collect();
        integers::encode(candidate, &lengths, out);
        return put_string(out, compressed.as_ref().unwrap_or(&bytes));
    };
    if len == 8
        && candidate.decimal
        && let Some((exponent, decimals)) = as_decimals(values)
    {
        out.extend([DECIMAL, exponent as u8]);
        return integers::encode(candidate, &decimals, out);
    }
    // A short value is one integer, so that a scan can use it directly.
    let mut varying = (1 << len) - 1;
    if len > 8 {
        let mut differences = [0; FIXED_LEN_MAX];
        for value in values {
            for ((difference, byte), first) in differences.iter_mut().zip(*value).zip(values[0]) {
                *difference |= byte ^ first;
            }
        }
        varying = (0..len).map(|index| u64::from(differences[index] != 0) << index).sum();
    }
    out.extend([FIXED, len as u8]);
    put_varint(out, varying);
    out.extend((0..len).filter(|index| varying >> index & 1 == 0).map(|index| values[0][index]));
    for lane in lanes(varying, len) {
        let numbers: Vec<i64> = values.iter().map(|value| number(&value[lane.clone()])).collect();
        integers::encode(candidate, &numbers, out);
    }
}

pub fn decode(
    candidate: &Candidate,
    codec: &Codec,
    reader: &mut Reader<'_>,
    count: usize,
) -> Strings {
    let fixed = |bytes, fixed_len| Strings { bytes, offsets: Vec::new(), fixed_len, codes: None };
    match reader.u8() {
        DICTIONARY => {
            let distinct_count = reader.length();
            let distinct = decode(candidate, codec, reader, distinct_count);
            Strings { codes: Some(integers::decode(candidate, reader, count)), ..distinct }
        }
        DECIMAL => {
            let scale = 10_f64.powi(reader.u8().into());
            let decimals = integers::decode(candidate, reader, count);
            let floats = decimals.into_iter().map(|decimal| (decimal as f64 / scale).to_be_bytes());
            fixed(floats.collect::<Vec<_>>().into_flattened(), 8)
        }
        FIXED => {
            let len = usize::from(reader.u8());
            let varying = reader.varint();
            let constant = |index| if varying >> index & 1 == 0 { reader.u8() } else { 0 };
            let mut bytes = (0..len).map(constant).collect::<Vec<u8>>().repeat(count);
            bytes.extend([0; 8]);
            for lane in lanes(varying, len) {
                let shift = 64 - 8 * lane.len();
                let numbers = integers::decode(candidate, reader, count);
                let kept = u64::MAX.checked_shr(8 * lane.len() as u32).unwrap_or(0);
                for (index, number) in numbers.into_iter().enumerate() {
                    let word = bytes[index * len + lane.start..].first_chunk_mut().unwrap();
                    let rest = if len > 8 { u64::from_be_bytes(*word) & kept } else { 0 };
                    *word = (rest | (number as u64) << shift).to_be_bytes();
                }
            }
            fixed(bytes, len)
        }
        tag => {
            let mut offsets = Vec::with_capacity(count + 1);
            let mut total = 0;
            offsets.push(0);
            for len in integers::decode(candidate, reader, count) {
                total += len as u32;
                offsets.push(total);
            }
            let stored = reader.string();
            let bytes = match tag {
                COMPRESSED => codec.decompress(stored, total as usize),
                _ => stored.to_vec(),
            };
            Strings { bytes, offsets, fixed_len: 0, codes: None }
        }
    }
}

/// Decodes values of up to 8 bytes as integers, without assembling their bytes.
pub fn decode_numbers(candidate: &Candidate, reader: &mut Reader<'_>, count: usize) -> Vec<i64> {
    if reader.u8() == DICTIONARY {
        let distinct_count = reader.length();
        let distinct = decode_numbers(candidate, reader, distinct_count);
        let codes = integers::decode(candidate, reader, count);
        return codes.into_iter().map(|code| distinct[code as usize]).collect();
    }
    assert!(reader.u8() <= 8);
    reader.varint();
    integers::decode(candidate, reader, count)
}

/// Returns one of `count` values. Only the general codec needs the others to be decoded.
pub fn decode_one(
    candidate: &Candidate,
    codec: &Codec,
    reader: &mut Reader<'_>,
    count: usize,
    index: usize,
) -> Vec<u8> {
    match reader.0[0] {
        FIXED => {}
        DECIMAL => {
            let scale = 10_f64.powi(reader.take(2)[1].into());
            let decimal = integers::decode_one(candidate, reader, count, index);
            return (decimal as f64 / scale).to_be_bytes().to_vec();
        }
        DICTIONARY => {
            reader.u8();
            let distinct_count = reader.length();
            let distinct = decode(candidate, codec, reader, distinct_count);
            let code = integers::decode_one(candidate, reader, count, index);
            return distinct.get(code as usize).to_vec();
        }
        _ => return decode(candidate, codec, reader, count).get(index).to_vec(),
    }
    let len = usize::from(reader.take(2)[1]);
    let varying = reader.varint();
    let constant = |index| if varying >> index & 1 == 0 { reader.u8() } else { 0 };
    let mut value: Vec<u8> = (0..len).map(constant).collect();
    for lane in lanes(varying, len) {
        let number = integers::decode_one(candidate, reader, count, index).to_be_bytes();
        value[lane.clone()].copy_from_slice(&number[8 - lane.len()..]);
    }
    value
}
