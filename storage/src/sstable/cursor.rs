//! A cursor over the partitions of one SSTable, with forward and reverse slices.
//!
//! Methods that may need a block take a [`BlockAccess`]. If it returns [`ReadStop::Missing`], the
//! method propagates that without observable effect, and the call can be repeated after the block
//! is fetched.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::block::BlockRef;
use super::block_cursor::BlockCursor;
use super::format::composite::{put_bound, put_partition};
use super::slice_read::{SliceReader, SliceStep, with_data_block};
use super::table::SsTable;
use crate::model::{
    PartitionBound, PartitionHeader, PartitionKey, PositionRange, Slice, Unfiltered, UnfilteredRef,
};

/// Reads partitions of one SSTable.
pub struct SsTableCursor {
    block_cursor: BlockCursor,
    partition: Option<CursorPartition>,
    slice: SliceReader,
    /// Result of the last `advance`.
    current: SliceStep,
    /// Reusable buffer for the seek key.
    target: Vec<u8>,
}

/// The cursor's current partition.
pub(super) struct CursorPartition {
    key: PartitionKey,
    location: HeaderLocation,
    /// The partition's composite key, followed by a seek position. Built lazily, because small
    /// partitions do not need it.
    composite: Vec<u8>,
    partition_prefix_len: usize,
}

/// Location of a partition's header.
struct HeaderLocation {
    /// File offset of the block.
    block_offset: u64,
    /// Index of the partition within the block.
    index: usize,
    /// Start and end offsets of the partition's entries in this block.
    entries_start: usize,
    entries_end: usize,
    /// Whether the partition is entirely within this block.
    is_complete: bool,
}

impl CursorPartition {
    fn new(key: PartitionKey, location: HeaderLocation) -> CursorPartition {
        CursorPartition { key, location, composite: Vec::new(), partition_prefix_len: 0 }
    }

    /// Reinitializes for another partition, reusing the buffers.
    fn reset(&mut self, key: &PartitionKey, location: HeaderLocation) {
        self.key.clone_from(key);
        self.location = location;
        self.composite.clear();
    }

    pub(super) fn key(&self) -> &PartitionKey {
        &self.key
    }

    /// Returns the composite key of `position` in this partition.
    pub(super) fn seek_key(&mut self, position: &[u8]) -> &[u8] {
        if self.composite.is_empty() {
            put_partition(&mut self.composite, self.key.as_ref());
            self.partition_prefix_len = self.composite.len();
        }
        self.composite.truncate(self.partition_prefix_len);
        self.composite.extend_from_slice(position);
        &self.composite
    }

    /// Returns the partition's index and entry offset, if the current block contains its header.
    pub(super) fn header_in_block(&self, block_cursor: &BlockCursor) -> Option<(usize, usize)> {
        let is_header_block = block_cursor
            .current
            .as_ref()
            .is_some_and(|current| current.block_ref.offset == self.location.block_offset);
        is_header_block.then_some((self.location.index, self.location.entries_start))
    }

    /// Returns the range of the partition's entries, if all are in the current block.
    pub(super) fn entries_if_complete(&self, block_cursor: &BlockCursor) -> Option<Range<usize>> {
        let is_complete = self.location.is_complete && self.header_in_block(block_cursor).is_some();
        is_complete.then_some(self.location.entries_start..self.location.entries_end)
    }
}

impl SsTableCursor {
    pub(super) fn new(table: Arc<SsTable>) -> SsTableCursor {
        let block_cursor = BlockCursor::new(table);
        let (slice, current) = (SliceReader::new(), SliceStep::End);
        SsTableCursor { block_cursor, partition: None, slice, current, target: Vec::new() }
    }

    /// Returns the SSTable being read.
    pub fn table(&self) -> &Arc<SsTable> {
        &self.block_cursor.table
    }

    /// Seeks to the partition with `key`, or returns `None` if it does not exist. No block is read
    /// if the key range or bloom filter excludes the key.
    pub fn seek_partition(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        if !self.block_cursor.table.may_contain(key) {
            self.clear_partition();
            return Ok(None);
        }
        self.seek_without_filter(access, key)
    }

    /// Like `seek_partition`, for callers that have already checked `may_contain`.
    pub(crate) fn seek_without_filter(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.clear_partition();
        self.target.clear();
        put_partition(&mut self.target, key.as_ref());
        if !self.block_cursor.seek(access, &self.target)? {
            return Ok(None);
        }
        match with_data_block(&self.block_cursor, |data| data.find(key.token, &key.key))? {
            Some(partition) => self.enter_partition(partition, Some(key)),
            None => Ok(None),
        }
    }

    /// Seeks to the first partition after `bound`.
    pub fn next_partition(
        &mut self,
        access: &dyn BlockAccess,
        bound: &PartitionBound,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        if let (PartitionBound::AfterKey(key), Some(current_partition)) = (bound, &self.partition)
            && *key == current_partition.key
        {
            return self.advance_partition(access);
        }
        self.seek_after(access, bound)
    }

    /// Advances to the next partition. Returns `None` at the end, or if there is no current
    /// partition.
    pub(crate) fn advance_partition(
        &mut self,
        access: &dyn BlockAccess,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        let Some(current_partition) = &self.partition else { return Ok(None) };
        match self.next_index_in_block(current_partition)? {
            Some(index) => self.enter_partition_at(access, index),
            None => {
                let bound = PartitionBound::AfterKey(current_partition.key.clone());
                self.seek_after(access, &bound)
            }
        }
    }

    fn seek_after(
        &mut self,
        access: &dyn BlockAccess,
        bound: &PartitionBound,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.slice.end();
        let keys = self.block_cursor.table.stats().keys.as_ref();
        self.target.clear();
        if !keys.is_some_and(|(_, last)| bound.is_before(last.as_ref()))
            || !put_bound(&mut self.target, bound)
            || !self.block_cursor.seek(access, &self.target)?
        {
            self.clear_partition();
            return Ok(None);
        }
        let index = self.first_index_after(bound)?;
        self.enter_partition_at(access, index)
    }

    /// Enters the partition at `index` in the current block, or the first partition of the next
    /// block if `index` is past the end.
    fn enter_partition_at(
        &mut self,
        access: &dyn BlockAccess,
        index: usize,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.slice.end();
        if index < with_data_block(&self.block_cursor, |data| Ok(data.partition_count()))? {
            return self.enter_partition(index, None);
        }
        // The next block's separator is above the target, so that block starts with a new
        // partition.
        if !self.block_cursor.step(access, true)? {
            self.clear_partition();
            return Ok(None);
        }
        self.enter_partition(0, None)
    }

    /// Returns the index of the next partition if this one ends in the current block. The index may
    /// be one past the end.
    fn next_index_in_block(
        &self,
        current_partition: &CursorPartition,
    ) -> Result<Option<usize>, ReadStop> {
        with_data_block(&self.block_cursor, |data| {
            let partition = match current_partition.header_in_block(&self.block_cursor) {
                Some((partition, _)) => Some(partition),
                None => data.find(current_partition.key.token, &current_partition.key.key)?,
            };
            let ends_here =
                |partition: &usize| partition + 1 < data.partition_count() || !data.continues();
            Ok(partition.filter(ends_here).map(|partition| partition + 1))
        })
    }

    /// Returns the index of the first partition after `bound` in the current block.
    fn first_index_after(&self, bound: &PartitionBound) -> Result<usize, ReadStop> {
        let Some(token) = bound.first_token() else {
            return with_data_block(&self.block_cursor, |data| Ok(data.partition_count()));
        };
        let (key, is_exclusive): (&[u8], bool) = match bound {
            PartitionBound::AtKey(key) => (&key.key, false),
            PartitionBound::AfterKey(key) => (&key.key, true),
            _ => (&[], false),
        };
        with_data_block(&self.block_cursor, |data| {
            let (partition, is_exact_match) = data.lower_bound(token, key)?;
            Ok(if is_exact_match && is_exclusive { partition + 1 } else { partition })
        })
    }

    fn clear_partition(&mut self) {
        self.slice.end();
        self.partition = None;
    }

    /// Enters a partition whose header is in the current block.
    fn enter_partition(
        &mut self,
        partition: usize,
        key: Option<&PartitionKey>,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.slice.end();
        let (header, location) = with_data_block(&self.block_cursor, |data| {
            let entry = data.partition(partition)?;
            if entry.is_continuation {
                let message = "partition header at the indexed position";
                return Err(CodecError { offset: entry.entries_start, expected: message });
            }
            let sub_slice = |range| data.content().subslice(range);
            let key = match key {
                Some(key) => key.clone(),
                None => PartitionKey { token: data.token(partition)?, key: sub_slice(entry.key) },
            };
            let static_row: Option<Slice> = entry.static_row.map(sub_slice);
            let is_complete = partition + 1 < data.partition_count() || !data.continues();
            let header = PartitionHeader { key, deletion: entry.deletion, static_row };
            let block =
                self.block_cursor.current.as_ref().map_or(0, |current| current.block_ref.offset);
            let (entries_start, end) = (entry.entries_start, entry.end);
            Ok((
                header,
                HeaderLocation {
                    block_offset: block,
                    index: partition,
                    entries_start,
                    entries_end: end,
                    is_complete,
                },
            ))
        })?;
        match &mut self.partition {
            Some(current_partition) => current_partition.reset(&header.key, location),
            None => self.partition = Some(CursorPartition::new(header.key.clone(), location)),
        }
        Ok(Some(header))
    }

    /// Starts reading `range` of the current partition. `next` then yields its items in ascending
    /// order, or descending if `reversed`. Slices may be read in any order.
    pub fn slice(&mut self, range: &PositionRange, reversed: bool) {
        match self.partition {
            Some(_) => self.slice.begin(range, reversed),
            None => self.slice.end(),
        }
    }

    /// Returns the next row or range tombstone marker of the slice.
    pub fn next(&mut self, access: &dyn BlockAccess) -> Result<Option<Unfiltered>, ReadStop> {
        Ok(match self.step(access)? {
            SliceStep::Row(index) => self.slice.row(index),
            SliceStep::Marker(marker) => Some(marker),
            SliceStep::Load | SliceStep::End => None,
        })
    }

    /// Like `next`, but avoids reference counting. Borrow the item with [`SsTableCursor::current`].
    #[inline]
    pub(crate) fn advance(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        self.current = self.step(access)?;
        Ok(())
    }

    /// Borrows the item found by `advance`, with a flag that is set if it is known to be the last
    /// of the slice. Returns `None` at the end.
    #[inline]
    pub(crate) fn current(&self) -> Option<(UnfilteredRef<'_>, bool)> {
        match &self.current {
            SliceStep::Row(index) => Some((self.slice.row_ref(*index)?, self.slice.is_at_end())),
            SliceStep::Marker(marker) => Some((marker.as_ref(), false)),
            SliceStep::Load | SliceStep::End => None,
        }
    }

    /// Advances to the next item or the end of the slice, loading runs as needed.
    #[inline]
    fn step(&mut self, access: &dyn BlockAccess) -> Result<SliceStep, ReadStop> {
        loop {
            match (self.slice.step(), &mut self.partition) {
                (SliceStep::Load, Some(partition)) => {
                    self.slice.load(&mut self.block_cursor, partition, access)?;
                }
                (step, _) => return Ok(step),
            }
        }
    }

    /// Returns up to `count` contiguous blocks to prefetch, starting with `missing` and continuing
    /// in read order.
    pub fn readahead(&self, missing: BlockRef, reversed: bool, count: usize) -> Vec<BlockRef> {
        let blocks = self.block_cursor.readahead(missing, !reversed, count);
        if blocks.is_empty() { vec![missing] } else { blocks }
    }

    /// Returns the number of clustered rows in the SSTable before the current block, or `None`
    /// before the first seek.
    pub fn rows_before_block(&self) -> Option<u64> {
        self.block_cursor.current.as_ref().map(|current| current.rows_before)
    }
}
