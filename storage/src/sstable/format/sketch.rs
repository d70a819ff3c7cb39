//! Distinct row estimation across SSTables, used to predict the space that a compaction frees.
//!
//! The sketch is a HyperLogLog with 1,024 registers. A row's hash selects a register, which keeps
//! the maximum number of leading zeros seen in the remaining bits. Sketches merge by taking the
//! maximum per register, so shared rows count once. The standard error is about 3%.
//!
//! ```text
//! sketch := u8 1: varint number of registers that are not 0; per register, ascending:
//!                 u16 LE number, u8 value
//!           u8 2: 1024 values, one byte each
//! ```
//! The encoder uses the shorter form.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::fmt;

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::murmur3;

use super::murmur3::mix;
use crate::model::Token;

/// Number of registers; a power of two.
const REGISTERS: usize = 1 << REGISTER_BITS;
const REGISTER_BITS: u32 = 10;
/// Maximum register value: the number of remaining hash bits plus one.
const VALUE_MAX: u8 = (64 - REGISTER_BITS + 1) as u8;
/// Size of a register in the sparse encoding.
const SPARSE_BYTES: usize = 3;
/// The largest distance from the lowest register that a [`PackedSketch`] stores in four bits.
const OFFSET_MAX: u8 = 15;

/// HyperLogLog sketch that estimates the number of distinct rows.
#[derive(Clone, PartialEq, Eq)]
pub struct RowSketch {
    registers: [u8; REGISTERS],
}

/// A [`RowSketch`] in half the space, for the statistics that stay in memory.
///
/// Nearly all registers are within 15 of the lowest, so each takes four bits, as in the `HLL_4`
/// representation of Apache DataSketches. Nothing is lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedSketch {
    lowest: u8,
    /// Register `n` is in the low half of byte `n`, and register `n + 512` in its high half.
    offsets: Box<[u8; REGISTERS / 2]>,
    /// The number and value of each register whose offset exceeds [`OFFSET_MAX`].
    outliers: Box<[(u16, u8)]>,
}

impl PackedSketch {
    /// Returns the sketch that was packed.
    pub fn unpack(&self) -> RowSketch {
        let mut registers = [0; REGISTERS];
        let (first_half, second_half) = registers.split_at_mut(REGISTERS / 2);
        for ((low, high), byte) in first_half.iter_mut().zip(second_half).zip(self.offsets.iter()) {
            *low = self.lowest + (byte & OFFSET_MAX);
            *high = self.lowest + (byte >> 4);
        }
        for (number, value) in &self.outliers {
            if let Some(register) = registers.get_mut(usize::from(*number)) {
                *register = *value;
            }
        }
        RowSketch { registers }
    }
}

impl Default for PackedSketch {
    fn default() -> PackedSketch {
        RowSketch::default().pack()
    }
}

/// Hash of a partition key. The assigned token is unsuitable, because different keys may share it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PartitionHash(u64);

impl PartitionHash {
    /// Creates the hash from the key's Murmur3 token.
    pub(crate) fn from_token(token: Token) -> PartitionHash {
        PartitionHash(mix(token.0 as u64))
    }
}

impl Default for RowSketch {
    fn default() -> RowSketch {
        RowSketch { registers: [0; REGISTERS] }
    }
}

impl fmt::Debug for RowSketch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RowSketch(about {:.0})", self.count())
    }
}

impl RowSketch {
    /// Records the row at `position` in the given partition.
    pub(crate) fn add(&mut self, partition: PartitionHash, position: &[u8]) {
        let hash = mix((murmur3::token(position) as u64).wrapping_add(partition.0));
        let index = (hash >> (64 - REGISTER_BITS)) as usize;
        let zeros = (hash << REGISTER_BITS | 1 << (REGISTER_BITS - 1)).leading_zeros() as u8;
        if let Some(register) = self.registers.get_mut(index) {
            *register = (*register).max(zeros + 1);
        }
    }

    /// Merges `other` into this sketch.
    pub fn merge(&mut self, other: &RowSketch) {
        for (register, other) in self.registers.iter_mut().zip(other.registers.iter()) {
            *register = (*register).max(*other);
        }
    }

    /// Returns the sketch in a form that takes less memory.
    pub fn pack(&self) -> PackedSketch {
        let lowest = self.registers.into_iter().fold(u8::MAX, u8::min);
        let offset = |value: &u8| (value - lowest).min(OFFSET_MAX);
        let (first_half, second_half) = self.registers.split_at(REGISTERS / 2);
        let mut offsets = Box::new([0; REGISTERS / 2]);
        for ((low, high), byte) in first_half.iter().zip(second_half).zip(offsets.iter_mut()) {
            *byte = offset(low) | offset(high) << 4;
        }
        let mut outliers = Box::default();
        if self.highest() - lowest > OFFSET_MAX {
            let registers = (0..).zip(self.registers);
            outliers = registers.filter(|(_, value)| value - lowest > OFFSET_MAX).collect();
        }
        PackedSketch { lowest, offsets, outliers }
    }

    fn highest(&self) -> u8 {
        self.registers.into_iter().fold(0, u8::max)
    }

    /// Returns the estimated number of distinct rows.
    pub fn count(&self) -> f64 {
        let m = REGISTERS as f64;
        let alpha = 0.7213 / (1.0 + 1.079 / m);
        // 2^-value, without the loop of `powi`.
        let power = |value: &u8| f64::from_bits((1023 - u64::from(*value)) << 52);
        let sum: f64 = self.registers.iter().map(power).sum();
        let estimate = alpha * m * m / sum;
        let empty = self.registers.iter().filter(|value| **value == 0).count();
        // Linear counting is more accurate at low cardinality.
        if estimate <= 2.5 * m && empty > 0 { m * (m / empty as f64).ln() } else { estimate }
    }

    /// Appends the sketch.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let nonzero_registers =
            || self.registers.iter().enumerate().filter(|(_, value)| **value > 0);
        let count: u16 = self.registers.iter().map(|value| u16::from(*value > 0)).sum();
        let count = usize::from(count);
        if count * SPARSE_BYTES >= REGISTERS {
            out.put_u8(2);
            out.put_bytes(self.registers.as_slice());
            return;
        }
        out.put_u8(1);
        out.put_varint(count as u64);
        for (index, value) in nonzero_registers() {
            out.put_u16_le(index as u16);
            out.put_u8(*value);
        }
    }

    /// Reads a sketch.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<RowSketch, CodecError> {
        let mut sketch = RowSketch::default();
        match reader.u8()? {
            1 => {
                let count = reader.varint()?;
                let mut min_index = 0;
                for _ in 0..count {
                    let index = usize::from(reader.u16_le()?);
                    let value = reader.u8()?;
                    let error = reader.error("row sketch register index out of range");
                    let register = sketch.registers.get_mut(index).ok_or(error)?;
                    if index < min_index || value == 0 || value > VALUE_MAX {
                        return Err(reader.error("invalid row sketch register"));
                    }
                    *register = value;
                    min_index = index + 1;
                }
            }
            2 => {
                sketch.registers.copy_from_slice(reader.bytes(REGISTERS)?);
                if sketch.highest() > VALUE_MAX {
                    return Err(reader.error("invalid row sketch register"));
                }
            }
            _ => return Err(reader.error("unknown row sketch encoding")),
        }
        Ok(sketch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sketch(rows: std::ops::Range<u32>) -> RowSketch {
        let mut sketch = RowSketch::default();
        for row in rows {
            sketch.add(PartitionHash(u64::from(row % 7)), &row.to_be_bytes());
        }
        sketch
    }

    #[test]
    fn estimate_is_within_ten_percent() {
        for count in [0u32, 1, 10, 500, 3_000, 20_000, 300_000] {
            let estimate = sketch(0..count).count();
            assert!(
                (estimate - f64::from(count)).abs() <= f64::from(count) * 0.1,
                "{count}: {estimate}"
            );
        }
    }

    #[test]
    fn packing_loses_nothing() {
        for count in [0, 1, 200, 300_000] {
            let mut sketch = sketch(0..count);
            assert_eq!(sketch.pack().unpack(), sketch);
            sketch.registers[700] = VALUE_MAX;
            assert_eq!(sketch.pack().unpack(), sketch);
        }
    }

    #[test]
    fn merge_counts_shared_rows_once() {
        let mut merged = sketch(0..20_000);
        merged.merge(&sketch(10_000..30_000));
        assert_eq!(merged, sketch(0..30_000));
    }

    #[test]
    fn round_trips_and_rejects_invalid_input() {
        for count in [0, 1, 200, 50_000] {
            let sketch = sketch(0..count);
            let mut out = Vec::new();
            sketch.encode(&mut out);
            assert!(out.len() <= REGISTERS + 1);
            let mut reader = Reader::new(&out);
            assert_eq!(RowSketch::decode(&mut reader).unwrap(), sketch);
            assert!(reader.is_empty());
            for len in 0..out.len() {
                assert!(RowSketch::decode(&mut Reader::new(&out[..len])).is_err());
            }
        }
        for invalid in [&[0][..], &[1, 1, 0, 4, 1], &[1, 1, 0, 0, 0], &[1, 1, 0, 0, 56]] {
            assert!(RowSketch::decode(&mut Reader::new(invalid)).is_err(), "{invalid:?}");
        }
        let duplicate = [1, 2, 5, 0, 1, 5, 0, 1];
        assert!(RowSketch::decode(&mut Reader::new(&duplicate)).is_err());
    }
}
