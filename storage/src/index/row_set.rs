//! A dense set of row ids, which a ranked search tests for each row that it considers.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::ops::Range;

use roaring::RoaringBitmap;

use crate::error::{Error, Result};

/// The ids in one word of a set.
pub(super) const WORD_ROWS: u32 = u64::BITS;

/// One bit per id, up to a fixed capacity. Sets that are combined must have the same capacity.
#[derive(Clone, Default)]
pub(super) struct RowSet(Vec<u64>);

impl RowSet {
    pub(super) fn empty(capacity: u32) -> RowSet {
        RowSet(vec![0; capacity.div_ceil(WORD_ROWS) as usize])
    }

    /// Returns the ids in `ranges` that are below `capacity`.
    pub(super) fn of_ranges(capacity: u32, ranges: &[Range<u32>]) -> RowSet {
        let mut set = RowSet::empty(capacity);
        for range in ranges {
            let mut start = range.start;
            while start < range.end.min(capacity) {
                let count = (range.end.min(capacity) - start).min(WORD_ROWS - start % WORD_ROWS);
                if let Some(word) = set.0.get_mut((start / WORD_ROWS) as usize) {
                    *word |= u64::MAX >> (WORD_ROWS - count) << (start % WORD_ROWS);
                }
                start += count;
            }
        }
        set
    }

    #[inline]
    pub(super) fn contains(&self, id: u32) -> bool {
        self.0.get((id / WORD_ROWS) as usize).is_some_and(|word| word >> (id % WORD_ROWS) & 1 != 0)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(self.0.as_slice())
    }

    pub(super) fn len(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns the ids in `range`, ascending.
    #[inline]
    pub(super) fn range(&self, range: Range<u32>) -> impl Iterator<Item = u32> {
        let mut index = range.start / WORD_ROWS;
        let first = self.0.get(index as usize).copied().unwrap_or(0);
        let mut word = first & u64::MAX << (range.start % WORD_ROWS);
        let end = range.end.div_ceil(WORD_ROWS);
        std::iter::from_fn(move || {
            while word == 0 {
                index += 1;
                word = *self.0.get(index as usize).filter(|_| index < end)?;
            }
            let id = index * WORD_ROWS + word.trailing_zeros();
            word &= word - 1;
            (id < range.end).then_some(id)
        })
    }

    /// Replaces each word with `operation` of it and the corresponding word of `other`.
    pub(super) fn combine(&mut self, other: &RowSet, mut operation: impl FnMut(u64, u64) -> u64) {
        debug_assert_eq!(self.0.len(), other.0.len());
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word = operation(*word, *other);
        }
    }

    /// Adds the ids that follow a member up to the next of `starts`, and those before all `starts`.
    pub(super) fn extend_to(&mut self, starts: &RowSet) {
        // The carry of an addition runs through consecutive ones, and clears them.
        let mut carry = 1;
        self.combine(starts, |members, starts| {
            let filled = members | !starts;
            let sum = u128::from(filled) + u128::from(members) + carry;
            carry = sum >> WORD_ROWS;
            members | filled & !(sum as u64)
        });
    }

    /// Appends the ids of `other`, raised by the capacity rounded up to [`WORD_ROWS`].
    pub(super) fn append(&mut self, other: &RowSet) {
        self.0.extend(&other.0);
    }
}

/// A set to which postings can be added.
pub(super) trait RowIds {
    fn add(&mut self, id: u32) -> Result<()>;
    fn add_bitmap(&mut self, ids: RoaringBitmap) -> Result<()>;
    fn add_bits(&mut self, bits: &[u8]) -> Result<()>;
}

impl RowIds for RoaringBitmap {
    fn add(&mut self, id: u32) -> Result<()> {
        self.insert(id);
        Ok(())
    }

    fn add_bitmap(&mut self, ids: RoaringBitmap) -> Result<()> {
        *self |= ids;
        Ok(())
    }

    fn add_bits(&mut self, bits: &[u8]) -> Result<()> {
        if bits.len() > u32::MAX as usize / 8 {
            return Err(Error::corrupt("index file has postings beyond the last row id"));
        }
        self.add_bitmap(RoaringBitmap::from_lsb0_bytes(0, bits))
    }
}

impl RowIds for RowSet {
    /// Adds an id that was read from a file.
    #[inline]
    fn add(&mut self, id: u32) -> Result<()> {
        let word = self.0.get_mut((id / WORD_ROWS) as usize);
        *word.ok_or_else(out_of_bounds)? |= 1 << (id % WORD_ROWS);
        Ok(())
    }

    fn add_bitmap(&mut self, ids: RoaringBitmap) -> Result<()> {
        ids.iter().try_for_each(|id| self.add(id))
    }

    /// Adds the ids of a bit string that starts with the lowest bit of its first byte.
    fn add_bits(&mut self, bytes: &[u8]) -> Result<()> {
        let (words, tail) = bytes.as_chunks();
        if !tail.is_empty() || words.len() > self.0.len() {
            return Err(out_of_bounds());
        }
        for (word, bytes) in self.0.iter_mut().zip(words) {
            *word |= u64::from_le_bytes(*bytes);
        }
        Ok(())
    }
}

#[cold]
fn out_of_bounds() -> Error {
    Error::corrupt("index file has a row id beyond its segment")
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    #[test]
    fn members_extend_to_the_next_start() {
        for seed in 0..200 {
            let random = SeededRandom::new(seed);
            let mut starts = RowSet::empty(320);
            let mut members = RowSet::empty(320);
            let mut expected = Vec::new();
            let mut is_member = true;
            for id in 0..320 {
                if random.below(1 + seed) == 0 {
                    starts.add(id).unwrap();
                    is_member = random.below(2) == 0;
                    if is_member {
                        members.add(id).unwrap();
                    }
                }
                expected.extend(is_member.then_some(id));
            }
            members.extend_to(&starts);
            assert_eq!(members.range(0..320).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn ranges_keep_their_bounds() {
        for (start, end) in [(0, 0), (0, 64), (3, 5), (63, 129), (64, 500), (199, 200)] {
            let set = RowSet::of_ranges(200, &[start..end, 1..1]);
            assert!(set.range(0..u32::MAX).eq(start..end.min(200)));
            assert!(set.range(4..130).eq(start.max(4)..end.min(130)));
        }
    }
}
