//! Sequences of integers: a frame of reference over the values or their differences, with the
//! outliers stored apart, as in PFOR (Zukowski et al., 2006). A constant has a width of 0.
//!
//! ```text
//! integers := u8       width in bits: 0 to 56, or 64; plus 0x80 DELTA
//!             [DELTA:  zigzag first value; the others are differences from their predecessors]
//!             zigzag   base
//!             packed   each value minus the base, least significant bit first; 0 for an outlier
//!             varint   number of outliers, each: varint index, zigzag value minus the base
//! ```
//!
//! All arithmetic wraps at 64 bits. The reader must know the number of values.

use std::ops::Range;

use helenus_platform::codec::{CodecError, Put, Reader};

const DELTA: u8 = 0x80;
/// The estimated cost of an outlier's index.
const INDEX_BITS: usize = 12;
/// A wider value does not always fit in one unaligned load.
const PACKED_WIDTH_MAX: u32 = 56;
/// Narrower values gain too little from differences.
const DELTA_WIDTH_MIN: u32 = 5;

/// The values from `base` to `base + 2^width - 1`.
struct ReferenceFrame {
    base: i64,
    width: u32,
    /// The estimated size of the sequence.
    bits: usize,
}

/// Returns the cheapest frame around an estimate of the median.
fn choose_frame(values: &[i64]) -> ReferenceFrame {
    let last = values.len().saturating_sub(1);
    let mut sample = [0, 1, 2, 3, 4].map(|quarter| values.get(quarter * last / 4).copied());
    sample.sort_unstable();
    let median = sample[2].unwrap_or(0);
    let distance = |offset: i64| (offset << 1 ^ offset >> 63) as u64;

    let mut counts = [0_u32; 65];
    for value in values {
        if let Some(count) =
            counts.get_mut(distance(value.wrapping_sub(median)).bit_width() as usize)
        {
            *count += 1;
        }
    }
    let widest = counts.iter().rposition(|count| *count > 0).unwrap_or(0);
    let mut radius = widest;
    let mut outlier_bits = 0;
    let mut bits_beyond = 0;
    for (width, count) in counts.iter().enumerate().take(widest + 1).rev() {
        if width * values.len() + bits_beyond < radius * values.len() + outlier_bits {
            radius = width;
            outlier_bits = bits_beyond;
        }
        bits_beyond += *count as usize * (INDEX_BITS + 8 * width.div_ceil(7));
    }

    let distance_max = low_bits(radius as u32);
    let mut min = 0;
    let mut max = 0;
    for value in values {
        let offset = value.wrapping_sub(median);
        let inlier = if distance(offset) <= distance_max { offset } else { 0 };
        min = inlier.min(min);
        max = inlier.max(max);
    }
    let width = (max.wrapping_sub(min) as u64).bit_width();
    let width = if width > PACKED_WIDTH_MAX { u64::BITS } else { width };
    let bits = width as usize * values.len() + outlier_bits;
    ReferenceFrame { base: median.wrapping_add(min), width, bits }
}

#[inline]
fn low_bits(width: u32) -> u64 {
    u64::MAX.checked_shr(u64::BITS - width).unwrap_or(0)
}

/// Appends `values`.
pub(super) fn encode(values: &[i64], out: &mut Vec<u8>) {
    let first = values.first().copied().unwrap_or(0);
    if values.iter().all(|value| *value == first) {
        out.put_u8(0);
        return pack(&[], &ReferenceFrame { base: first, width: 0, bits: 0 }, out);
    }
    let frame = choose_frame(values);
    if frame.bits >= DELTA_WIDTH_MIN as usize * values.len() {
        let pairs = values.iter().zip(values.iter().skip(1));
        let differences: Vec<i64> = pairs.map(|(value, next)| next.wrapping_sub(*value)).collect();
        let delta_frame = choose_frame(&differences);
        if delta_frame.bits + 64 < frame.bits {
            out.put_u8(DELTA | delta_frame.width as u8);
            out.put_zigzag(first);
            return pack(&differences, &delta_frame, out);
        }
    }
    out.put_u8(frame.width as u8);
    pack(values, &frame, out);
}

fn pack(values: &[i64], frame: &ReferenceFrame, out: &mut Vec<u8>) {
    out.put_zigzag(frame.base);
    let offset_max = low_bits(frame.width);
    let mut outliers = Vec::new();
    let mut word = 0_u64;
    let mut used_bits = 0;
    for (index, value) in values.iter().enumerate() {
        let mut offset = value.wrapping_sub(frame.base) as u64;
        if offset > offset_max {
            outliers.push((index, offset));
            offset = 0;
        }
        word |= offset << used_bits;
        used_bits += frame.width;
        if used_bits >= u64::BITS {
            out.put_u64_le(word);
            used_bits -= u64::BITS;
            word = offset.checked_shr(frame.width - used_bits).unwrap_or(0);
        }
    }
    out.extend(word.to_le_bytes().iter().take(used_bits.div_ceil(8) as usize));
    out.put_varint(outliers.len() as u64);
    for (index, offset) in outliers {
        out.put_varint(index as u64);
        out.put_zigzag(offset as i64);
    }
}

/// Reads `count` values. The caller must have bounded `count`.
pub(super) fn decode(reader: &mut Reader<'_>, count: usize) -> Result<Vec<i64>, CodecError> {
    decode_part(reader, count, 0..count)
}

/// Like [`decode`], but returns only the `wanted` values.
pub(super) fn decode_part(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: Range<usize>,
) -> Result<Vec<i64>, CodecError> {
    debug_assert!(wanted.start <= wanted.end && wanted.end <= count, "the sequence has the values");
    let tag = reader.u8()?;
    let width = u32::from(tag & !DELTA);
    let is_delta = tag & DELTA != 0;
    if width > PACKED_WIDTH_MAX && width != u64::BITS || is_delta && count == 0 {
        return Err(reader.error("invalid width of packed integers"));
    }
    let width = width as usize;
    // Unpacking starts with a group of 8 values.
    let start = if is_delta { 0 } else { wanted.start / 8 * 8 };
    let mut values = Vec::with_capacity(wanted.end - start + 9);
    if is_delta {
        values.push(reader.zigzag()?);
    }
    let base = reader.zigzag()?;
    let packed = reader.bytes(((count - values.len()) * width).div_ceil(8))?;
    if width > 0 {
        let end = packed.len().min(wanted.end.div_ceil(8) * width);
        unpack(packed.get(start / 8 * width..end).unwrap_or_default(), width, base, &mut values);
    }
    values.resize(wanted.end - start, base);
    for _ in 0..reader.varint()? {
        let index = (reader.varint()? as usize).saturating_add(usize::from(is_delta));
        let outlier = base.wrapping_add(reader.zigzag()?);
        if index >= count {
            return Err(reader.error("outlier index out of range"));
        }
        if let Some(value) = values.get_mut(index.wrapping_sub(start)) {
            *value = outlier;
        }
    }
    if is_delta {
        let mut sum = 0_i64;
        for value in &mut values {
            sum = sum.wrapping_add(*value);
            *value = sum;
        }
    }
    if start < wanted.start {
        values.drain(..wanted.start - start);
    }
    Ok(values)
}

/// Appends the packed values, and up to 7 more. Each group of 8 values fills `width` whole bytes.
fn unpack(packed: &[u8], width: usize, base: i64, values: &mut Vec<i64>) {
    const WINDOW_BYTES: usize = 64 + 8;
    let mask = low_bits(width as u32);
    // The groups at the end are read from a copy, so that every group has a whole window.
    let tail_start = packed.len().saturating_sub(WINDOW_BYTES);
    let stored_tail = packed.get(tail_start..).unwrap_or_default();
    let mut tail = [0; 2 * WINDOW_BYTES];
    tail.split_at_mut(stored_tail.len()).0.copy_from_slice(stored_tail);
    for start in (0..packed.len()).step_by(width) {
        let bytes =
            start.checked_sub(tail_start).map_or(packed.get(start..), |start| tail.get(start..));
        let Some(window) = bytes.and_then(<[u8]>::first_chunk::<WINDOW_BYTES>) else {
            unreachable!("a window follows the start of every group");
        };
        let mut group = [0; 8];
        for (index, value) in group.iter_mut().enumerate() {
            let bit = index * width;
            let word = window.get(bit / 8 % 64..).and_then(<[u8]>::first_chunk).unwrap_or(&[0; 8]);
            *value = base.wrapping_add((u64::from_le_bytes(*word) >> (bit % 8) & mask) as i64);
        }
        values.extend_from_slice(&group);
    }
}
