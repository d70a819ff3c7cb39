//! Data block decoding. See `data_builder` for the layout.
//!
//! The trailer is validated once, when the block is loaded. Entries are validated as they are read:
//! every offset is bounds-checked, and their lengths never drive an allocation.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use helenus_platform::codec::{CodecError, Reader};

use super::composite::{TOKEN_BYTES, read_token, shared_prefix_len};
use super::data_builder::{
    CONTINUES, DERIVED, ENTRY_AFTER, ENTRY_BEFORE, ENTRY_MARKER, ENTRY_OPEN, ENTRY_RUN_START,
    PARTITION_CONTINUED, PARTITION_DELETION, PARTITION_STATIC_ROW, TRAILER_BYTES, WIDE,
};
use super::murmur3::murmur3_token;
use super::partition_point;
use crate::model::memory::prefetch_slice;
use crate::model::{Deletion, MAX_KEY_BYTES, Slice, Token};

/// A partition that really has this token merely decodes it on every access.
const UNKNOWN_TOKEN: i64 = 0;

/// A block with at most this many partitions computes all tokens while its keys are still in the CPU
/// cache. That costs less than the cache misses of one later lookup.
const EAGER_TOKENS_MAX: usize = 32;

/// A data block in memory.
#[derive(Debug)]
pub(crate) struct DataBlock {
    content: Slice,
    /// One per partition, or `UNKNOWN_TOKEN` until first used: a lookup needs only a few of them.
    tokens: Box<[AtomicI64]>,
    entries_end: usize,
    partition_starts_offset: usize,
    runs_offset: usize,
    partition_count: usize,
    run_count: usize,
    flags: u8,
}

/// A decoded partition header.
#[derive(Debug)]
pub(crate) struct PartitionEntry {
    /// The partition's header is in an earlier block, and this block continues it.
    pub is_continuation: bool,
    pub key: Range<usize>,
    pub deletion: Deletion,
    pub static_row: Option<Range<usize>>,
    /// Start and end offsets of the partition's rows and markers.
    pub entries_start: usize,
    pub end: usize,
}

/// The runs of one partition in one block.
#[derive(Debug, Clone, Default)]
pub(crate) struct Runs {
    start: usize,
    end: usize,
    /// Indexes into the block's run offset array, which omits each partition's first run.
    offset_indexes: Range<usize>,
}

impl Runs {
    /// Returns the number of runs.
    pub(crate) fn count(&self) -> usize {
        if self.start == self.end { 0 } else { 1 + self.offset_indexes.len() }
    }
}

/// A decoded row or range tombstone marker.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Whether the entry starts a run and so stores its position in full.
    pub is_run_start: bool,
    /// Range tombstone open just before this entry. Set only at the start of a run.
    pub open_deletion: Deletion,
    /// Length of the position prefix shared with the previous entry.
    pub shared_len: usize,
    /// Unshared suffix of the position.
    pub position_suffix: Range<usize>,
    pub body: EntryBody,
    /// Offset of the next entry.
    pub next_offset: usize,
}

/// Payload of an entry.
#[derive(Debug, Clone)]
pub(crate) enum EntryBody {
    /// Byte range of the row.
    Row(Range<usize>),
    /// Range tombstones open before and after the marker.
    Marker { before: Deletion, after: Deletion },
}

/// Reads a deletion written by `put_deletion`.
#[inline(always)]
pub(crate) fn read_deletion(reader: &mut Reader<'_>) -> Result<Deletion, CodecError> {
    let timestamp = reader.zigzag()?;
    let local_deletion_time = reader.varint()? as i64;
    Ok(Deletion { timestamp, local_deletion_time })
}

#[inline(always)]
pub(super) fn read_deletion_if(reader: &mut Reader<'_>, flag: u8) -> Result<Deletion, CodecError> {
    if flag == 0 { Ok(Deletion::NONE) } else { read_deletion(reader) }
}

#[inline(always)]
fn read_range(
    reader: &mut Reader<'_>,
    base: usize,
    bytes_max: usize,
) -> Result<Range<usize>, CodecError> {
    let length = reader.bytes_varint(bytes_max)?.len();
    let end = base + reader.position();
    Ok(end - length..end)
}

/// Returns what follows the first of `entries`, if one byte shows that it is a row before `position`.
/// The previous entry shares `matched` bytes with `position`, and then so does this one.
#[inline(always)]
fn skip_earlier_row<'a>(entries: &'a [u8], position: &[u8], matched: usize) -> Option<&'a [u8]> {
    // No flags, and varints of one byte.
    let [0, shared @ ..0x80, suffix_len @ 1..0x80, rest @ ..] = entries else { return None };
    let is_earlier = match usize::from(*shared).cmp(&matched) {
        Ordering::Greater => true,
        Ordering::Equal => rest.first()? < position.get(matched)?,
        Ordering::Less => false,
    };
    if !is_earlier {
        return None;
    }
    let mut reader = Reader::new(rest.get(usize::from(*suffix_len)..)?);
    reader.bytes_varint(usize::MAX).ok()?;
    Some(reader.rest())
}

impl DataBlock {
    /// Parses a block's content and validates its trailer.
    pub(crate) fn parse(content: Slice) -> Result<DataBlock, CodecError> {
        let length = content.len();
        let error = |message| CodecError { offset: length, expected: message };
        let trailer_offset =
            length.checked_sub(TRAILER_BYTES).ok_or(error("truncated data block trailer"))?;
        let mut trailer = Reader::new(content.get(trailer_offset..).unwrap_or_default());
        let partitions = trailer.u32_le()? as usize;
        let runs = trailer.u32_le()? as usize;
        let flags = trailer.u8()?;
        if flags & !(WIDE | CONTINUES | DERIVED) != 0 {
            return Err(error("unknown data block flags"));
        }
        let width = if flags & WIDE == 0 { 2 } else { 4 };
        let array_start = |end: usize, count: usize, width: usize| {
            let start = count.checked_mul(width).and_then(|bytes| end.checked_sub(bytes));
            start.ok_or(error("data block offset arrays exceed the block size"))
        };
        let token_bytes = if flags & DERIVED == 0 { TOKEN_BYTES } else { 0 };
        let runs_offset = array_start(trailer_offset, runs, width)?;
        let partition_starts_offset = array_start(runs_offset, partitions, width)?;
        let entries_end = array_start(partition_starts_offset, partitions, token_bytes)?;
        if partitions == 0 {
            return Err(error("data block has no partitions"));
        }
        let block = DataBlock {
            content,
            // The allocation is bounded: each partition has a start offset of at least two bytes.
            tokens: (0..partitions).map(|_| AtomicI64::new(UNKNOWN_TOKEN)).collect(),
            entries_end,
            partition_starts_offset,
            runs_offset,
            partition_count: partitions,
            run_count: runs,
            flags,
        };
        if partitions <= EAGER_TOKENS_MAX {
            // A lookup reports a malformed key if it needs the token.
            (0..partitions).for_each(|partition| _ = block.token(partition));
        }
        Ok(block)
    }

    fn read_token(&self, partition: usize) -> Result<Token, CodecError> {
        if self.flags & DERIVED != 0 {
            return Ok(murmur3_token(self.key_at(self.partition_start(partition)?)?));
        }
        let start = self.entries_end + partition * TOKEN_BYTES;
        self.read_entries(start, self.partition_starts_offset, read_token)
    }

    /// Returns the block's content.
    pub(crate) fn content(&self) -> &Slice {
        &self.content
    }

    /// Returns a range of the content, or an empty slice if it is out of bounds.
    #[inline]
    pub(crate) fn bytes(&self, range: Range<usize>) -> &[u8] {
        self.content.get(range).unwrap_or_default()
    }

    /// Returns the number of partitions with data in this block.
    pub(crate) fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.content.len() + self.tokens.len() * size_of::<Token>()
    }

    /// Returns whether the last partition continues in the next block.
    pub(crate) fn continues(&self) -> bool {
        self.flags & CONTINUES != 0
    }

    /// Returns whether some token is not the Murmur3 token of its key.
    pub(super) fn stores_tokens(&self) -> bool {
        self.flags & DERIVED == 0
    }

    /// Returns the token of a partition.
    #[inline(always)]
    pub(crate) fn token(&self, partition: usize) -> Result<Token, CodecError> {
        let slot = self.tokens.get(partition).ok_or(self.error("partition index out of range"))?;
        match slot.load(Relaxed) {
            UNKNOWN_TOKEN => {
                let token = self.read_token(partition)?;
                slot.store(token.0, Relaxed);
                Ok(token)
            }
            token => Ok(Token(token)),
        }
    }

    fn error(&self, message: &'static str) -> CodecError {
        CodecError { offset: self.entries_end, expected: message }
    }

    #[inline(always)]
    fn read_offset(&self, array: Range<usize>, index: usize) -> Result<usize, CodecError> {
        let is_wide = self.flags & WIDE != 0;
        let array = self.bytes(array);
        let offset = if is_wide {
            array.as_chunks().0.get(index).map(|bytes| u32::from_le_bytes(*bytes) as usize)
        } else {
            array.as_chunks().0.get(index).map(|bytes| u16::from_le_bytes(*bytes).into())
        };
        let offset = offset.filter(|offset| *offset <= self.entries_end);
        offset.ok_or(self.error("data block offset out of range"))
    }

    #[inline(always)]
    fn partition_start(&self, partition: usize) -> Result<usize, CodecError> {
        self.read_offset(self.partition_starts_offset..self.runs_offset, partition)
    }

    #[inline(always)]
    fn run_offset(&self, run: usize) -> Result<usize, CodecError> {
        self.read_offset(self.runs_offset..self.content.len() - TRAILER_BYTES, run)
    }

    /// Returns the end offset of a partition's entries.
    #[inline(always)]
    fn partition_end(&self, partition: usize) -> Result<usize, CodecError> {
        if partition + 1 < self.partition_count {
            self.partition_start(partition + 1)
        } else {
            Ok(self.entries_end)
        }
    }

    /// Runs `read` on the bytes `start..end`, making error offsets relative to the block.
    #[inline(always)]
    fn read_entries<'a, T>(
        &'a self,
        start: usize,
        end: usize,
        read: impl FnOnce(&mut Reader<'a>) -> Result<T, CodecError>,
    ) -> Result<T, CodecError> {
        let bytes =
            self.content.get(start..end).ok_or(self.error("data block entry out of range"))?;
        read(&mut Reader::new(bytes)).map_err(|e| CodecError { offset: start + e.offset, ..e })
    }

    /// Returns the key of the partition entry at `start`.
    fn key_at(&self, start: usize) -> Result<&[u8], CodecError> {
        self.read_entries(start, self.entries_end, |reader| {
            reader.skip(1)?;
            reader.bytes_varint(MAX_KEY_BYTES)
        })
    }

    /// Prefetches what every lookup needs: the tokens, the offset arrays, and the reference count,
    /// which precedes the content.
    #[inline]
    pub(crate) fn prefetch_directory(&self) {
        prefetch_slice(self.bytes(0..1));
        prefetch_slice(self.bytes(self.partition_starts_offset..self.content.len()));
        prefetch_slice(&self.tokens);
    }

    /// Returns the index of the first partition at or after (token, key), and whether it matches
    /// exactly. The index equals the partition count if there is none.
    pub(crate) fn lower_bound(
        &self,
        token: Token,
        key: &[u8],
    ) -> Result<(usize, bool), CodecError> {
        self.prefetch_directory();
        let partition = self.token_lower_bound(token)?;
        if partition < self.partition_count {
            prefetch_slice(self.partition_bytes(partition)?);
        }
        self.key_lower_bound(partition, token, key)
    }

    #[inline(always)]
    pub(crate) fn partition_bytes(&self, partition: usize) -> Result<&[u8], CodecError> {
        Ok(self.bytes(self.partition_start(partition)?..self.partition_end(partition)?))
    }

    /// Returns the index of the first partition at or after `token`.
    #[inline(always)]
    pub(crate) fn token_lower_bound(&self, token: Token) -> Result<usize, CodecError> {
        let mut first = 0;
        let mut count = self.partition_count;
        while count > 1 {
            let middle = first + count / 2;
            first = std::hint::select_unpredictable(self.token(middle)? < token, middle, first);
            count -= count / 2;
        }
        Ok(first + usize::from(self.token(first)? < token))
    }

    /// Completes [`Self::lower_bound`], given the `partition` that the token has led to.
    #[inline(always)]
    pub(crate) fn key_lower_bound(
        &self,
        mut partition: usize,
        token: Token,
        key: &[u8],
    ) -> Result<(usize, bool), CodecError> {
        // Token collisions are rare, so a linear scan suffices.
        while partition < self.partition_count && self.token(partition)? == token {
            match self.key_at(self.partition_start(partition)?)?.cmp(key) {
                Ordering::Less => partition += 1,
                order => return Ok((partition, order.is_eq())),
            }
        }
        Ok((partition, false))
    }

    /// Returns the index of the partition with this key, if it has data in this block.
    pub(crate) fn find(&self, token: Token, key: &[u8]) -> Result<Option<usize>, CodecError> {
        let (partition, is_match) = self.lower_bound(token, key)?;
        Ok(is_match.then_some(partition))
    }

    /// Decodes a partition header.
    #[inline(always)]
    pub(crate) fn partition(&self, partition: usize) -> Result<PartitionEntry, CodecError> {
        let start = self.partition_start(partition)?;
        let end = self.partition_end(partition)?;
        self.read_entries(
            start,
            end,
            #[inline(always)]
            |reader| {
                let flags = reader.u8()?;
                let known_flags = PARTITION_DELETION | PARTITION_STATIC_ROW | PARTITION_CONTINUED;
                let is_continuation = flags & PARTITION_CONTINUED != 0;
                if flags & !known_flags != 0 || (is_continuation && flags != PARTITION_CONTINUED) {
                    return Err(reader.error("invalid partition flags"));
                }
                let key = read_range(reader, start, MAX_KEY_BYTES);
                let key = key.map_err(|_| reader.error("invalid partition key"))?;
                let deletion = read_deletion_if(reader, flags & PARTITION_DELETION)?;
                let static_row = match flags & PARTITION_STATIC_ROW {
                    0 => None,
                    _ => Some(read_range(reader, start, usize::MAX)?),
                };
                let entries_start = start + reader.position();
                Ok(PartitionEntry {
                    is_continuation,
                    key,
                    deletion,
                    static_row,
                    entries_start,
                    end,
                })
            },
        )
    }

    /// Returns the runs of a partition whose entries start at `entries_start`.
    pub(crate) fn runs(&self, partition: usize, entries_start: usize) -> Result<Runs, CodecError> {
        let end = self.partition_end(partition)?;
        if entries_start > end {
            return Err(self.error("partition entries start after their end"));
        }
        if self.run_count == 0 {
            return Ok(Runs { start: entries_start, end, offset_indexes: 0..0 });
        }
        let offset_indexes = self.run_lower_bound(entries_start)?..self.run_lower_bound(end)?;
        Ok(Runs { start: entries_start, end, offset_indexes })
    }

    /// Returns the index of the first run offset that is at or after `offset`.
    fn run_lower_bound(&self, offset: usize) -> Result<usize, CodecError> {
        partition_point(0..self.run_count, |run| Ok(self.run_offset(run)? < offset))
    }

    /// Returns the byte range of a run.
    #[inline(always)]
    pub(crate) fn run(&self, runs: &Runs, run: usize) -> Result<Range<usize>, CodecError> {
        let run_start_offset = |run: usize| match run {
            0 => Ok(runs.start),
            _ if run <= runs.offset_indexes.len() => {
                self.run_offset(runs.offset_indexes.start + run - 1)
            }
            _ => Ok(runs.end),
        };
        let range = run_start_offset(run)?..run_start_offset(run + 1)?;
        if range.start < range.end {
            Ok(range)
        } else {
            Err(self.error("empty or inverted run in data block"))
        }
    }

    /// Prefetches the entries that [`Self::find_run`] compares.
    #[inline]
    pub(crate) fn prefetch_run_starts(&self, runs: &Runs) -> Result<(), CodecError> {
        for index in runs.offset_indexes.clone() {
            let start = self.run_offset(index)?;
            prefetch_slice(self.bytes(start..start + 1));
        }
        Ok(())
    }

    /// Returns the last run that starts at or before `position`, or the first run if there is none.
    pub(crate) fn find_run(&self, runs: &Runs, position: &[u8]) -> Result<usize, CodecError> {
        let is_before = |run| {
            let range = self.run(runs, run)?;
            let entry = self.entry(range.start, range.end)?;
            Ok(self.bytes(entry.position_suffix) <= position)
        };
        Ok(partition_point(1..runs.count(), is_before)? - 1)
    }

    /// Returns the row of `run` at `position`, if any, and the range tombstone that is open there.
    pub(crate) fn find_row(
        &self,
        run: Range<usize>,
        position: &[u8],
    ) -> Result<(Option<Range<usize>>, Deletion), CodecError> {
        let mut offset = run.start;
        let mut open_deletion = Deletion::NONE;
        // The prefix that `position` shares with the previous entry, which is at or before it.
        let mut matched = 0;
        while offset < run.end {
            let entry = self.entry(offset, run.end)?;
            if entry.is_run_start != (offset == run.start) {
                return Err(CodecError { offset, expected: "invalid run start flag" });
            }
            if entry.is_run_start {
                open_deletion = entry.open_deletion;
            }
            let mut order = Ordering::Less;
            if entry.shared_len <= matched {
                let suffix = self.bytes(entry.position_suffix);
                let rest = position.get(entry.shared_len..).unwrap_or_default();
                let shared = shared_prefix_len(suffix, rest);
                order = suffix.get(shared).cmp(&rest.get(shared));
                matched = entry.shared_len + shared;
            }
            match (order, entry.body) {
                (Ordering::Greater, _) => break,
                (_, EntryBody::Marker { after, .. }) => open_deletion = after,
                (Ordering::Equal, EntryBody::Row(row)) => return Ok((Some(row), open_deletion)),
                (Ordering::Less, EntryBody::Row(_)) => {}
            }
            let mut rest = self.bytes(entry.next_offset..run.end);
            while let Some(after) = skip_earlier_row(rest, position, matched) {
                rest = after;
            }
            offset = run.end - rest.len();
        }
        Ok((None, open_deletion))
    }

    /// Decodes the entry at `offset` in a run that ends at `end`.
    #[inline(always)]
    pub(crate) fn entry(&self, offset: usize, end: usize) -> Result<Entry, CodecError> {
        self.read_entries(
            offset,
            end,
            #[inline(always)]
            |reader| {
                let flags = reader.u8()?;
                let marker = flags & ENTRY_MARKER != 0;
                let is_run_start = flags & ENTRY_RUN_START != 0;
                let known_flags =
                    ENTRY_MARKER | ENTRY_RUN_START | ENTRY_OPEN | ENTRY_BEFORE | ENTRY_AFTER;
                let is_consistent = (marker || flags & (ENTRY_BEFORE | ENTRY_AFTER) == 0)
                    && (is_run_start || flags & ENTRY_OPEN == 0);
                if flags & !known_flags != 0 || !is_consistent {
                    return Err(reader.error("invalid entry flags"));
                }
                let open_deletion = read_deletion_if(reader, flags & ENTRY_OPEN)?;
                let shared_len = if is_run_start { 0 } else { reader.varint()? as usize };
                let position_suffix = read_range(reader, offset, usize::MAX)?;
                let body = if marker {
                    EntryBody::Marker {
                        before: read_deletion_if(reader, flags & ENTRY_BEFORE)?,
                        after: read_deletion_if(reader, flags & ENTRY_AFTER)?,
                    }
                } else {
                    EntryBody::Row(read_range(reader, offset, usize::MAX)?)
                };
                Ok(Entry {
                    is_run_start,
                    open_deletion,
                    shared_len,
                    position_suffix,
                    body,
                    next_offset: offset + reader.position(),
                })
            },
        )
    }
}
