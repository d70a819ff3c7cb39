//! Index blocks: separators and locations of consecutive data blocks.
//!
//! ```text
//! content   := separators
//!              runs     offset of every 16th separator, u32 LE each
//!              offsets  start of every data block and end of the last, relative to `first offset`
//!              rows     clustered rows before every data block and after the last, counted from
//!                       the first data block of this index block
//!              [PARTS:  for every data block, u32 LE: the bytes of the parts that precede its head]
//!              u64 LE   first offset: file offset of the first data block
//!              u64 LE   clustered rows in the SSTable before the first data block
//!              u32 LE   number of data blocks
//!              u8       0x01 WIDE: offsets and rows are u64 LE, else u32 LE
//!                       0x02 PARTS: some data block is split
//! separator := every 16th, beginning with the first: varint length, bytes
//!              the others: varint bytes shared with the previous one, varint rest length, rest
//! ```
//!
//! A separator sorts after everything in the previous block, and at or before everything in its own
//! block. The data blocks of one index block are contiguous in the file. The search relies on
//! separators being strictly ascending and sharing the longest possible prefix.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::composite::{TOKEN_BYTES, read_token, shared_prefix_len};
use super::partition_point;
use crate::model::memory::prefetch_slice;
use crate::model::{Slice, Token};

/// Restart interval: every 16th separator is stored in full.
const RUN_ENTRIES: usize = 16;
/// Entries searched first on either side of the interpolated position.
const SEARCH_RADIUS: usize = 12;
const TRAILER_BYTES: usize = 21;
const WIDE: u8 = 0x01;
const PARTS: u8 = 0x02;

/// Index entry of a data block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// File offset.
    pub offset: u64,
    /// On-disk size, including framing.
    pub stored_len: u32,
    /// If that locates the head of a split block, the on-disk size of the parts just before it.
    pub parts_len: u32,
    /// Clustered rows in all preceding data blocks.
    pub rows_before: u64,
    /// Clustered rows in this block.
    pub rows: u32,
}

impl IndexEntry {
    /// Returns the file offset of the block's first part, or else of the block.
    pub(crate) fn start(&self) -> u64 {
        self.offset - u64::from(self.parts_len)
    }
}

/// Builds an index block.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    separators: Vec<u8>,
    runs: Vec<u8>,
    /// Block offsets relative to `first_entry`, followed by the end of the last block.
    offsets: Vec<u64>,
    rows: Vec<u64>,
    parts_lens: Vec<u32>,
    first_entry: Option<IndexEntry>,
    last_separator: Vec<u8>,
}

impl IndexBuilder {
    /// Returns the number of entries so far.
    pub(crate) fn count(&self) -> usize {
        self.offsets.len().saturating_sub(1)
    }

    /// Returns the approximate encoded size so far.
    pub(crate) fn len(&self) -> usize {
        self.separators.len() + self.runs.len() + 8 * self.offsets.len() + TRAILER_BYTES
    }

    /// Adds a data block, which must immediately follow the previous one in the file.
    pub(crate) fn add(&mut self, separator: &[u8], entry: IndexEntry) {
        if self.first_entry.is_none() {
            self.offsets.push(0);
            self.rows.push(0);
        }
        let first = *self.first_entry.get_or_insert(entry);
        debug_assert_eq!(
            self.rows.last(),
            Some(&(entry.rows_before - first.rows_before)),
            "the row counts of consecutive blocks add up"
        );
        let starts_run = self.count().is_multiple_of(RUN_ENTRIES);
        let out = &mut self.separators;
        if starts_run {
            self.runs.put_u32_le(out.len() as u32);
            out.put_bytes_varint(separator);
        } else {
            debug_assert!(self.last_separator.as_slice() < separator);
            let shared = shared_prefix_len(&self.last_separator, separator);
            out.put_varint(shared as u64);
            out.put_bytes_varint(separator.get(shared..).unwrap_or_default());
        }
        debug_assert_eq!(self.offsets.last(), Some(&(entry.start() - first.start())));
        self.offsets.push(entry.offset + u64::from(entry.stored_len) - first.start());
        self.parts_lens.push(entry.parts_len);
        self.rows.push(entry.rows_before - first.rows_before + u64::from(entry.rows));
        self.last_separator.clear();
        self.last_separator.extend_from_slice(separator);
    }

    /// Replaces the contents of `out` with the encoded block and resets the builder.
    pub(crate) fn finish(&mut self, out: &mut Vec<u8>) {
        out.clear();
        out.put_bytes(&self.separators);
        out.put_bytes(&self.runs);
        let is_wide = self.offsets.iter().chain(&self.rows).any(|n| u32::try_from(*n).is_err());
        for number in self.offsets.iter().chain(&self.rows) {
            if is_wide { out.put_u64_le(*number) } else { out.put_u32_le(*number as u32) }
        }
        let mut flags = if is_wide { WIDE } else { 0 };
        if self.parts_lens.iter().any(|len| *len > 0) {
            flags |= PARTS;
            for len in &self.parts_lens {
                out.put_u32_le(*len);
            }
        }
        out.put_u64_le(self.first_entry.map_or(0, |first| first.start()));
        out.put_u64_le(self.first_entry.map_or(0, |first| first.rows_before));
        out.put_u32_le(self.count() as u32);
        out.put_u8(flags);
        *self = IndexBuilder::default();
    }
}

/// An index block in memory.
#[derive(Debug)]
pub(crate) struct IndexBlock {
    content: Slice,
    /// Length of the prefix common to all separators.
    common_prefix_len: usize,
    /// The first eight bytes of that prefix.
    abbreviated_prefix: u64,
    /// The eight bytes of each separator after the common prefix, as integers for binary search.
    /// Ties require comparing the full separators.
    abbreviations: Box<[u64]>,
    /// The first and last of `abbreviations`.
    abbreviation_range: (u64, u64),
    runs_start: usize,
    offsets_start: usize,
    rows_start: usize,
    first_offset: u64,
    rows_before_first: u64,
    count: usize,
    is_wide: bool,
    has_parts: bool,
}

impl IndexBlock {
    /// Parses a block's content and validates its trailer.
    pub(crate) fn parse(content: Slice) -> Result<IndexBlock, CodecError> {
        let length = content.len();
        let error = |message| CodecError { offset: length, expected: message };
        let trailer_start =
            length.checked_sub(TRAILER_BYTES).ok_or(error("truncated index block trailer"))?;
        let mut trailer = Reader::new(content.get(trailer_start..).unwrap_or_default());
        let first_offset = trailer.u64_le()?;
        let rows_before_first = trailer.u64_le()?;
        let count = trailer.u32_le()? as usize;
        let flags = trailer.u8()?;
        if flags & !(WIDE | PARTS) != 0 {
            return Err(error("unknown index block flags"));
        }
        let is_wide = flags & WIDE != 0;
        let has_parts = flags & PARTS != 0;
        let parts_bytes = if has_parts { 4 * count } else { 0 };
        // `count` comes from a u32, so this cannot overflow.
        let array_bytes = (count + 1) * if is_wide { 8 } else { 4 };
        let too_large = error("index block arrays exceed the block size");
        let rows_start = trailer_start.checked_sub(parts_bytes + array_bytes).ok_or(too_large)?;
        let offsets_start = rows_start.checked_sub(array_bytes).ok_or(too_large)?;
        let runs_bytes = count.div_ceil(RUN_ENTRIES) * 4;
        let runs_start = offsets_start.checked_sub(runs_bytes).ok_or(too_large)?;
        if count == 0 {
            return Err(error("index block has no entries"));
        }
        let mut block = IndexBlock {
            content,
            common_prefix_len: 0,
            abbreviated_prefix: 0,
            abbreviations: Box::default(),
            abbreviation_range: (0, 0),
            runs_start,
            offsets_start,
            rows_start,
            first_offset,
            rows_before_first,
            count,
            is_wide,
            has_parts,
        };
        block.read_abbreviations()?;
        Ok(block)
    }

    fn read_abbreviations(&mut self) -> Result<(), CodecError> {
        let mut first = Vec::new();
        let mut separator = Vec::new();
        self.entry(0, &mut first)?;
        self.entry(self.count - 1, &mut separator)?;
        // Separators are sorted, so the common prefix of the first and last is common to all.
        self.common_prefix_len = shared_prefix_len(&first, &separator);
        first.truncate(self.common_prefix_len);
        self.abbreviated_prefix = abbreviate(&first);
        // The allocation is bounded by the content size: each entry takes at least two bytes.
        let mut abbreviations = Vec::with_capacity(self.count);
        for run in 0..self.count.div_ceil(RUN_ENTRIES) {
            let mut reader = self.run(run)?;
            for index in 0..RUN_ENTRIES.min(self.count - run * RUN_ENTRIES) {
                read_separator(&mut reader, index == 0, &mut separator)?;
                abbreviations
                    .push(abbreviate(separator.get(self.common_prefix_len..).unwrap_or_default()));
            }
        }
        self.abbreviation_range =
            abbreviations.first().copied().zip(abbreviations.last().copied()).unwrap_or_default();
        self.abbreviations = abbreviations.into();
        Ok(())
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.content.len() + self.abbreviations.len() * size_of::<u64>()
    }

    /// Returns the number of data blocks indexed, which is at least one.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    fn reader_at(&self, at: usize) -> Reader<'_> {
        Reader::new(self.content.get(at..).unwrap_or_default())
    }

    /// Returns a reader over the separators, positioned at the start of `run`.
    fn run(&self, run: usize) -> Result<Reader<'_>, CodecError> {
        let start = self.reader_at(self.runs_start + run * 4).u32_le()? as usize;
        let separators = self.content.get(start..self.runs_start);
        let error = CodecError { offset: start, expected: "index block run out of range" };
        separators.map(Reader::new).ok_or(error)
    }

    /// Returns the entry at `index` without decoding its separator.
    pub(crate) fn location(&self, index: usize) -> Result<IndexEntry, CodecError> {
        if index >= self.count {
            let message = "index block entry out of range";
            return Err(CodecError { offset: self.offsets_start, expected: message });
        }
        let read_pair = |at: usize| {
            let mut reader = self.reader_at(at + index * if self.is_wide { 8 } else { 4 });
            if self.is_wide {
                Ok((reader.u64_le()?, reader.u64_le()?))
            } else {
                Ok((u64::from(reader.u32_le()?), u64::from(reader.u32_le()?)))
            }
        };
        let (offset, offset_end) = read_pair(self.offsets_start)?;
        let (rows_before, rows_end) = read_pair(self.rows_start)?;
        let mut parts_len = 0;
        if self.has_parts {
            let parts_end = self.content.len() - TRAILER_BYTES;
            parts_len = self.reader_at(parts_end - 4 * (self.count - index)).u32_le()?;
        }
        let difference = |start: u64, end: u64| u32::try_from(end.checked_sub(start)?).ok();
        let build_entry = |()| {
            Some(IndexEntry {
                offset: self.first_offset.checked_add(offset)?.checked_add(parts_len.into())?,
                stored_len: difference(offset, offset_end)?.checked_sub(parts_len)?,
                parts_len,
                rows_before: self.rows_before_first.checked_add(rows_before)?,
                rows: difference(rows_before, rows_end)?,
            })
        };
        build_entry(()).ok_or(CodecError {
            offset: self.offsets_start,
            expected: "invalid data block location",
        })
    }

    /// Returns a token such that all smaller ones precede the separator at `index`, if that exists.
    #[inline]
    pub(crate) fn token_floor(&self, index: usize) -> Option<Token> {
        let rest = self.abbreviations.get(index)?;
        let rest = rest.unbounded_shr(8 * self.common_prefix_len.min(TOKEN_BYTES) as u32);
        read_token(&mut Reader::new(&(self.abbreviated_prefix | rest).to_be_bytes())).ok()
    }

    /// Returns the last data block whose separator is at or before `target`, or the first block if
    /// there is none.
    pub(crate) fn search(&self, target: &[u8]) -> Result<(usize, IndexEntry), CodecError> {
        let entry_index = self.search_index(target)?;
        Ok((entry_index, self.location(entry_index)?))
    }

    fn search_index(&self, target: &[u8]) -> Result<usize, CodecError> {
        let common_prefix = self.run(0)?.bytes_varint(usize::MAX)?;
        let common_prefix = common_prefix.get(..self.common_prefix_len).unwrap_or(common_prefix);
        let (start, rest) = target.split_at_checked(common_prefix.len()).unwrap_or((target, &[]));
        match start.cmp(common_prefix) {
            Ordering::Less => return Ok(0),
            Ordering::Greater => return Ok(self.count - 1),
            Ordering::Equal => {}
        }
        let abbreviated = abbreviate(rest);
        let end = self.upper_bound(abbreviated);
        let last = end.saturating_sub(1);
        match self.abbreviations.get(last) {
            Some(candidate) if *candidate == abbreviated => {
                let start =
                    self.abbreviations.partition_point(|candidate| *candidate < abbreviated);
                self.search_runs(target, start.saturating_sub(1) / RUN_ENTRIES, last / RUN_ENTRIES)
            }
            _ => Ok(last),
        }
    }

    /// Returns the number of abbreviations that are at most `target`.
    ///
    /// Separators usually start with tokens, which are uniformly distributed. Interpolation then
    /// lands within a few entries, and costs one cache miss where a binary search costs seven.
    fn upper_bound(&self, target: u64) -> usize {
        let (first, last) = self.abbreviation_range;
        let fraction =
            target.saturating_sub(first) as f64 / last.saturating_sub(first).max(1) as f64;
        let guess = ((fraction * self.count as f64) as usize).min(self.count);
        let window = guess.saturating_sub(SEARCH_RADIUS)..(guess + SEARCH_RADIUS).min(self.count);
        let candidates = self.abbreviations.get(window.clone()).unwrap_or_default();
        prefetch_slice(candidates);
        let width = if self.is_wide { 8 } else { 4 };
        for array in [self.offsets_start, self.rows_start] {
            let entries = array + window.start * width..array + window.end * width;
            prefetch_slice(self.content.get(entries).unwrap_or_default());
        }
        let is_before = |candidate: &u64| *candidate <= target;
        match candidates.partition_point(is_before) {
            index if 0 < index && index < candidates.len() => window.start + index,
            _ => self.abbreviations.partition_point(is_before),
        }
    }

    /// Like `search_index`, restricted to the runs `low..=last`.
    fn search_runs(&self, target: &[u8], low: usize, last: usize) -> Result<usize, CodecError> {
        let is_before = |run| Ok(self.run(run)?.bytes_varint(usize::MAX)? <= target);
        let low = partition_point(low + 1..last + 1, is_before)? - 1;
        let mut reader = self.run(low)?;
        let first = reader.bytes_varint(usize::MAX)?;
        let mut entry_index = low * RUN_ENTRIES;
        if first > target {
            return Ok(entry_index);
        }
        // `matched` is the common prefix length of the target and the previous separator, which is
        // at or before the target. The next separator's shared length decides the comparison,
        // unless it equals `matched`.
        let mut matched = shared_prefix_len(first, target);
        for index in entry_index + 1..self.count.min((low + 1) * RUN_ENTRIES) {
            let shared = reader.varint()? as usize;
            let rest = reader.bytes_varint(usize::MAX)?;
            match shared.cmp(&matched) {
                Ordering::Less => break,
                Ordering::Greater => {}
                Ordering::Equal => {
                    let target_rest = target.get(matched..).unwrap_or_default();
                    if rest > target_rest {
                        break;
                    }
                    matched += shared_prefix_len(rest, target_rest);
                }
            }
            entry_index = index;
        }
        Ok(entry_index)
    }

    /// Returns the entry at `index` and replaces the contents of `separator` with its separator.
    pub(crate) fn entry(
        &self,
        index: usize,
        separator: &mut Vec<u8>,
    ) -> Result<IndexEntry, CodecError> {
        let entry = self.location(index)?;
        let mut reader = self.run(index / RUN_ENTRIES)?;
        for index_in_run in 0..=index % RUN_ENTRIES {
            read_separator(&mut reader, index_in_run == 0, separator)?;
        }
        Ok(entry)
    }
}

/// Decodes the next separator of a run in place, over the previous one.
fn read_separator(
    reader: &mut Reader<'_>,
    starts_run: bool,
    separator: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let shared = if starts_run { 0 } else { reader.varint()? as usize };
    if shared > separator.len() {
        return Err(reader.error("shared prefix is longer than the previous separator"));
    }
    separator.truncate(shared);
    separator.put_bytes(reader.bytes_varint(usize::MAX)?);
    Ok(())
}

/// Returns the first eight bytes, zero-padded, as a big-endian integer. Preserves order, except
/// that distinct inputs may tie.
#[inline]
fn abbreviate(bytes: &[u8]) -> u64 {
    match bytes.first_chunk::<8>() {
        Some(prefix) => Reader::new(prefix).u64_be().unwrap_or(0),
        None => (0..8).fold(0, |value, at| value << 8 | u64::from(*bytes.get(at).unwrap_or(&0))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(count: u64) -> (Vec<Vec<u8>>, IndexBlock) {
        let mut builder = IndexBuilder::default();
        let mut separators = Vec::new();
        let mut offset = 100;
        let mut rows_before = 7;
        for n in 0..count {
            // Vary the lengths, use long shared prefixes, and make some separators a prefix of the
            // next.
            let number = (n / 2 * 1000).to_string();
            let mut separator = format!("head{:0>9}", number).into_bytes();
            separator.extend_from_slice(if n % 2 == 0 { b"" } else { b"tail" });
            let stored = 10 + n as u32;
            let rows = n as u32 % 5;
            builder.add(
                &separator,
                IndexEntry { offset, stored_len: stored, parts_len: 0, rows_before, rows },
            );
            offset += u64::from(stored);
            rows_before += u64::from(rows);
            separators.push(separator);
        }
        let mut content = Vec::new();
        builder.finish(&mut content);
        (separators, IndexBlock::parse(Slice::from(content)).unwrap())
    }

    #[test]
    fn search_matches_sorted_list() {
        for count in [1, 2, 15, 16, 17, 33, 300] {
            let (separators, block) = block(count);
            let mut targets = vec![Vec::new(), b"g".to_vec(), b"i".to_vec()];
            for separator in &separators {
                targets.push(separator.clone());
                targets.push(separator[..separator.len() - 1].to_vec());
                targets.push([separator.as_slice(), b"\0"].concat());
                targets.push([separator.as_slice(), b"zz"].concat());
            }
            for target in targets {
                let expected = separators.partition_point(|s| *s <= target).saturating_sub(1);
                let (entry_index, entry) = block.search(&target).unwrap();
                assert_eq!(entry_index, expected);
                let mut separator = Vec::new();
                assert_eq!(block.entry(entry_index, &mut separator).unwrap(), entry);
                assert_eq!(separator, separators[entry_index]);
            }
            assert!(block.entry(count as usize, &mut Vec::new()).is_err());
        }
    }

    #[test]
    fn token_floor_is_the_padded_start_of_the_separator() {
        for prefix_len in 0..12 {
            let rests: [&[u8]; 3] = [b"a", b"bcd", b"cdefghijkl"];
            let separators = rests.map(|rest| [&b"0123456789ab"[..prefix_len], rest].concat());
            let mut builder = IndexBuilder::default();
            for (offset, separator) in (0..).zip(&separators) {
                let entry = IndexEntry {
                    offset,
                    stored_len: 1,
                    parts_len: 0,
                    rows_before: offset,
                    rows: 1,
                };
                builder.add(separator, entry);
            }
            let mut content = Vec::new();
            builder.finish(&mut content);
            let block = IndexBlock::parse(Slice::from(content)).unwrap();
            for (index, mut separator) in separators.into_iter().enumerate() {
                separator.resize(TOKEN_BYTES, 0);
                let expected = read_token(&mut Reader::new(&separator)).unwrap();
                assert_eq!(block.token_floor(index), Some(expected));
            }
            assert_eq!(block.token_floor(3), None);
        }
    }

    #[test]
    fn offsets_beyond_4_gib_round_trip() {
        let mut builder = IndexBuilder::default();
        let mut entry =
            IndexEntry { offset: 9, stored_len: 3 << 30, parts_len: 0, rows_before: 0, rows: 1 };
        for separator in [b"a", b"b", b"c"] {
            builder.add(separator, entry);
            entry.offset += 3 << 30;
            entry.rows_before += 1;
        }
        let mut content = Vec::new();
        builder.finish(&mut content);
        let block = IndexBlock::parse(Slice::from(content)).unwrap();
        let (entry_index, last) = block.search(b"cc").unwrap();
        assert_eq!((entry_index, last.offset, last.stored_len), (2, 9 + (6 << 30), 3 << 30));
    }

    #[test]
    fn offsets_and_row_counts_are_cumulative() {
        let (_, block) = block(40);
        let mut expected = block.entry(0, &mut Vec::new()).unwrap();
        assert_eq!((expected.offset, expected.rows_before), (100, 7));
        for index in 1..40 {
            let entry = block.entry(index, &mut Vec::new()).unwrap();
            assert_eq!(entry.offset, expected.offset + u64::from(expected.stored_len));
            assert_eq!(entry.rows_before, expected.rows_before + u64::from(expected.rows));
            expected = entry;
        }
    }
}
