//! Sequences of integers: a frame of reference over the values or their differences, with the
//! outliers stored apart, as in PFOR (Zukowski et al., 2006). A constant has a width of 0.

use crate::Candidate;
use crate::bytes::{Reader, put_string, put_varint, zigzag};

const DELTA: u8 = 0x80;
/// The estimated cost of an outlier's index.
const INDEX_BITS: usize = 16;
/// A wider value does not always fit in one unaligned load.
const PACKED_WIDTH_MAX: u32 = 56;

/// The values from `base` to `base + 2^width - 1`.
struct Frame {
    base: i64,
    width: u32,
    bits: usize,
}

fn bit_length(value: u64) -> u32 {
    u64::BITS - value.leading_zeros()
}

fn choose_frame(values: &[i64], has_outliers: bool) -> Frame {
    let mut sample = [0, 1, 2, 3, 4].map(|index| values[index * (values.len() - 1) / 4]);
    sample.sort_unstable();
    let distance = |value: &i64| bit_length(zigzag(value.wrapping_sub(sample[2])));
    let mut counts = [0; 65];
    for value in values {
        counts[distance(value) as usize] += 1;
    }
    let widest = counts.iter().rposition(|count| *count > 0).unwrap_or(0);
    let (mut radius, mut outlier_bits) = (widest, 0);
    let mut bits_beyond = 0;
    for narrower in (0..widest).rev().filter(|_| has_outliers) {
        bits_beyond += counts[narrower + 1] * (INDEX_BITS + 8 * (narrower + 1).div_ceil(7));
        if narrower * values.len() + bits_beyond < radius * values.len() + outlier_bits {
            (radius, outlier_bits) = (narrower, bits_beyond);
        }
    }
    let (mut min, mut max) = (0, 0);
    for value in values {
        let offset =
            if distance(value) as usize <= radius { value.wrapping_sub(sample[2]) } else { 0 };
        min = min.min(offset);
        max = max.max(offset);
    }
    let width = bit_length(max.wrapping_sub(min) as u64);
    let width = if width > PACKED_WIDTH_MAX { 64 } else { width };
    let bits = width as usize * values.len() + outlier_bits;
    Frame { base: sample[2].wrapping_add(min), width, bits }
}

pub fn encode(candidate: &Candidate, values: &[i64], out: &mut Vec<u8>) {
    if candidate.pco {
        let config = pco::ChunkConfig::default();
        return put_string(out, &pco::standalone::simple_compress(values, &config).unwrap());
    }
    if values.iter().all(|value| *value == values[0]) {
        let base = values.first().copied().unwrap_or(0);
        return pack(&[], &Frame { base, width: 0, bits: 0 }, 0, out);
    }
    let frame = choose_frame(values, candidate.outliers);
    if candidate.delta && frame.width > 4 {
        let differences: Vec<i64> =
            values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
        let delta_frame = choose_frame(&differences, candidate.outliers);
        if delta_frame.bits + 64 < frame.bits {
            pack(&differences, &delta_frame, DELTA, out);
            return put_varint(out, zigzag(values[0]));
        }
    }
    pack(values, &frame, 0, out);
}

fn pack(values: &[i64], frame: &Frame, flags: u8, out: &mut Vec<u8>) {
    out.push(flags | frame.width as u8);
    put_varint(out, zigzag(frame.base));
    let mut outliers = Vec::new();
    let mut pending = 0_u128;
    let mut pending_bits = 0;
    for (index, value) in values.iter().enumerate() {
        let mut offset = value.wrapping_sub(frame.base) as u64;
        if bit_length(offset) > frame.width {
            put_varint(&mut outliers, index as u64);
            put_varint(&mut outliers, zigzag(offset as i64));
            offset = 0;
        }
        pending |= u128::from(offset) << pending_bits;
        pending_bits += frame.width;
        if pending_bits >= 64 {
            out.extend_from_slice(&(pending as u64).to_le_bytes());
            pending >>= 64;
            pending_bits -= 64;
        }
    }
    out.extend_from_slice(&pending.to_le_bytes()[..pending_bits.div_ceil(8) as usize]);
    put_string(out, &outliers);
}

pub fn decode(candidate: &Candidate, reader: &mut Reader<'_>, count: usize) -> Vec<i64> {
    if candidate.pco {
        return pco::standalone::simple_decompress(reader.string()).unwrap();
    }
    let tag = reader.u8();
    let width = usize::from(tag & !DELTA);
    let first = usize::from(tag & DELTA != 0);
    let base = reader.signed();
    let mut values = vec![base; count];
    let packed = reader.take(((count - first) * width).div_ceil(8));
    if width > 0 {
        let padded = [packed, &[0; 8]].concat();
        let mask = u64::MAX >> (64 - width);
        for (index, value) in values[first..].iter_mut().enumerate() {
            let bit = index * width;
            let word = u64::from_le_bytes(*padded[bit / 8..].first_chunk().unwrap());
            *value = base.wrapping_add((word >> (bit % 8) & mask) as i64);
        }
    }
    let mut outliers = Reader(reader.string());
    while !outliers.0.is_empty() {
        let index = first + outliers.length();
        values[index] = base.wrapping_add(outliers.signed());
    }
    if first == 1 {
        let mut sum = reader.signed();
        values[0] = 0;
        for value in &mut values {
            sum = sum.wrapping_add(*value);
            *value = sum;
        }
    }
    values
}

/// Returns one of `count` values. Only differences need the others to be decoded.
pub fn decode_one(
    candidate: &Candidate,
    reader: &mut Reader<'_>,
    count: usize,
    index: usize,
) -> i64 {
    if candidate.pco || reader.0[0] & DELTA != 0 {
        return decode(candidate, reader, count)[index];
    }
    let width = usize::from(reader.u8());
    let base = reader.signed();
    let packed = &reader.take((count * width).div_ceil(8))[index * width / 8..];
    let mut outliers = Reader(reader.string());
    while !outliers.0.is_empty() {
        let (outlier_index, offset) = (outliers.length(), outliers.signed());
        if outlier_index == index {
            return base.wrapping_add(offset);
        }
    }
    let mut word = [0; 8];
    let len = packed.len().min(8);
    word[..len].copy_from_slice(&packed[..len]);
    let mask = ((1_u128 << width) - 1) as u64;
    base.wrapping_add((u64::from_le_bytes(word) >> (index * width % 8) & mask) as i64)
}
