//! A cursor over the partitions of one SSTable, with forward and reverse slices.
//!
//! Methods that may need a block take a [`BlockAccess`]. If it returns [`ReadStop::Missing`], the
//! method propagates that without observable effect, and the call can be repeated after the block
//! is fetched.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use helenus_platform::stripe::LocalArc;

use super::access::{BlockAccess, ReadStop};
use super::block::BlockRole;
use super::block_cursor::BlockCursor;
use super::excerpt::Excerpt;
use super::format::composite::{partition_bytes_estimate, put_bound, put_partition};
use super::format::data_block::DataBlock;
use super::metadata::{PinnedMetadata, Probe};
use super::slice_read::{SliceReader, SliceStep};
use super::table::SsTable;
use crate::model::position::BEFORE;
use crate::model::{
    Deletion, PartitionBound, PartitionHeader, PartitionKey, PositionRange, Token, Unfiltered,
    UnfilteredRef,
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
    /// The filter's result for the key of [`SsTableCursor::seek_probed`].
    probe: Probe,
    /// The token of the last seek, and whether its partition may have a deletion or a static row.
    needs_header: Option<(Token, bool)>,
}

/// The cursor's current partition.
pub(super) struct CursorPartition {
    header: PartitionHeader,
    location: HeaderLocation,
    /// The partition's composite key, followed by a seek position. Built lazily, because small
    /// partitions do not need it.
    composite: Vec<u8>,
    partition_prefix_len: usize,
}

/// Location of a partition's header, or of its repeated key in the block where it was entered.
#[derive(Default)]
struct HeaderLocation {
    /// See [`CurrentBlock::id`](super::block_cursor::CurrentBlock::id).
    block_id: u64,
    /// Index of the partition within the block.
    index: usize,
    /// Start and end offsets of the partition's entries in this block.
    entries_start: usize,
    entries_end: usize,
    /// Whether the partition is entirely within this block.
    is_complete: bool,
}

impl CursorPartition {
    fn new(key: PartitionKey) -> CursorPartition {
        CursorPartition {
            header: PartitionHeader { key, deletion: Deletion::NONE, static_row: None },
            location: HeaderLocation::default(),
            composite: Vec::new(),
            partition_prefix_len: 0,
        }
    }

    pub(super) fn key(&self) -> &PartitionKey {
        &self.header.key
    }

    /// Returns the composite key of `position` in this partition.
    pub(super) fn seek_key(&mut self, position: &[u8]) -> &[u8] {
        if self.composite.is_empty() {
            put_partition(&mut self.composite, self.header.key.as_ref());
            self.partition_prefix_len = self.composite.len();
        }
        self.composite.truncate(self.partition_prefix_len);
        self.composite.extend_from_slice(position);
        &self.composite
    }

    /// Returns the partition's index and entry offset, if the current block contains its header.
    #[inline(always)]
    pub(super) fn header_in_block(&self, block_cursor: &BlockCursor) -> Option<(usize, usize)> {
        let is_header_block = block_cursor
            .current
            .as_ref()
            .is_some_and(|current| current.id == self.location.block_id);
        is_header_block.then_some((self.location.index, self.location.entries_start))
    }

    /// Returns the range of the partition's entries, if all are in the current block.
    #[inline(always)]
    pub(super) fn entries_if_complete(&self, block_cursor: &BlockCursor) -> Option<Range<usize>> {
        let is_complete = self.location.is_complete && self.header_in_block(block_cursor).is_some();
        is_complete.then_some(self.location.entries_start..self.location.entries_end)
    }
}

impl SsTableCursor {
    #[inline]
    fn new(block_cursor: BlockCursor, probe: Probe) -> SsTableCursor {
        SsTableCursor {
            block_cursor,
            partition: None,
            slice: SliceReader::default(),
            current: SliceStep::End,
            target: Vec::new(),
            probe,
            needs_header: None,
        }
    }

    /// Creates a cursor that continues from a probe of the filter, and keeps what that has loaded. It
    /// cannot move from one partition to the next.
    #[inline]
    pub(crate) fn probed(
        table: LocalArc<SsTable>,
        metadata: PinnedMetadata,
        probe: Probe,
    ) -> SsTableCursor {
        SsTableCursor::new(BlockCursor::new(table, metadata, BlockRole::Lookup), probe)
    }

    /// Returns the SSTable being read.
    pub fn table(&self) -> &LocalArc<SsTable> {
        &self.block_cursor.table
    }

    /// Ends the use of the cursor, and returns the column block that it has decoded last.
    #[inline]
    pub(crate) fn take_excerpt(&mut self) -> Option<Box<Excerpt>> {
        self.block_cursor.take_excerpt()
    }

    /// Lets the cursor reuse a block of its file. The earlier cursor must have read the same columns.
    pub(crate) fn inherit(&mut self, excerpt: Box<Excerpt>) {
        debug_assert_eq!(excerpt.table(), self.table().handle());
        self.block_cursor.inherited = Some(excerpt);
    }

    /// Returns the memory of the current data block.
    pub(crate) fn block_bytes(&self) -> usize {
        self.block_cursor.current.as_ref().map_or(0, |current| current.data.heap_bytes())
    }

    /// Returns the header of the current partition.
    #[inline]
    pub(crate) fn header(&self) -> Option<&PartitionHeader> {
        self.partition.as_ref().map(|partition| &partition.header)
    }

    /// Seeks to the partition with `key`, or returns `None` if it does not exist. No index or data
    /// block is read if the key range or bloom filter excludes the key.
    pub fn seek_partition(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        let is_spanned = self.block_cursor.table.spans(key);
        self.probe = if is_spanned { Probe::Unknown } else { Probe::Absent };
        self.seek_probed(access, key, &[])
    }

    /// Returns whether the filter has excluded the key of the last seek.
    pub(crate) fn is_filtered_out(&self) -> bool {
        self.probe == Probe::Absent
    }

    /// Like `seek_partition`, for the key that the cursor was [probed](SsTableCursor::probed) with.
    /// Consults the filter only if that probe could not.
    ///
    /// `first_position` is where the caller expects to begin reading, or empty. It only determines
    /// which block is loaded.
    #[inline]
    pub(crate) fn seek_probed(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
        first_position: &[u8],
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        if self.probe == Probe::Unknown {
            let BlockCursor { table, metadata, .. } = &mut self.block_cursor;
            let probe = metadata.probe(table, access, key.token)?;
            self.probe = if probe == Probe::Absent { Probe::Absent } else { Probe::Maybe };
        }
        if self.is_filtered_out() {
            self.clear_partition();
            return Ok(None);
        }
        // Any block of the partition shows that it exists, but only the first has its header.
        let needs_header = match self.needs_header {
            Some((token, needs_header)) if token == key.token => needs_header,
            _ => {
                first_position <= [BEFORE].as_slice()
                    || self.table().may_have_header(access, key.token)?
            }
        };
        self.needs_header = Some((key.token, needs_header));
        self.seek_position(access, key, if needs_header { &[] } else { first_position })
    }

    /// Like `seek_partition`, but ignores the key range and the filter.
    pub(crate) fn seek_without_filter(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.needs_header = Some((key.token, true));
        self.seek_position(access, key, &[])
    }

    fn seek_position(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
        position: &[u8],
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        self.clear_partition();
        self.target.clear();
        self.target.reserve(partition_bytes_estimate(key.as_ref()) + position.len());
        put_partition(&mut self.target, key.as_ref());
        self.target.extend_from_slice(position);
        if self.block_cursor.seek(access, &self.target)?
            && let Some(partition) =
                self.block_cursor.with_data(|data| data.find(key.token, &key.key))?
        {
            self.enter_partition(partition, Some(key))?;
        }
        Ok(self.header().cloned())
    }

    /// Seeks to the first partition after `bound`.
    pub fn next_partition(
        &mut self,
        access: &dyn BlockAccess,
        bound: &PartitionBound,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        match (bound, self.header()) {
            (PartitionBound::AfterKey(key), Some(header)) if *key == header.key => {
                self.advance_partition(access)?;
            }
            _ => self.seek_after(access, bound)?,
        }
        Ok(self.header().cloned())
    }

    /// Advances to the next partition. Returns `None` at the end, or if there is no current
    /// partition.
    #[inline]
    pub(crate) fn advance_partition(
        &mut self,
        access: &dyn BlockAccess,
    ) -> Result<Option<&PartitionHeader>, ReadStop> {
        debug_assert!(self.block_cursor.role != BlockRole::Lookup, "an excerpt has one partition");
        let Some(current_partition) = &self.partition else { return Ok(None) };
        match self.next_index_in_block(current_partition)? {
            Some(index) => self.enter_partition_at(access, index)?,
            None => {
                let bound = PartitionBound::AfterKey(current_partition.key().clone());
                self.seek_after(access, &bound)?;
            }
        }
        Ok(self.header())
    }

    fn seek_after(
        &mut self,
        access: &dyn BlockAccess,
        bound: &PartitionBound,
    ) -> Result<(), ReadStop> {
        debug_assert!(self.block_cursor.role != BlockRole::Lookup, "an excerpt has one partition");
        self.slice.end();
        let keys = self.block_cursor.table.stats().keys.as_ref();
        self.target.clear();
        if !keys.is_some_and(|(_, last)| bound.is_before(last.as_ref()))
            || !put_bound(&mut self.target, bound)
            || !self.block_cursor.seek(access, &self.target)?
        {
            self.clear_partition();
            return Ok(());
        }
        let index = self.block_cursor.with_data(|data| Self::first_index_after(data, bound))?;
        self.enter_partition_at(access, index)
    }

    /// Enters the partition at `index` in the current block, or the first partition of the next
    /// block if `index` is past the end.
    #[inline(always)]
    fn enter_partition_at(
        &mut self,
        access: &dyn BlockAccess,
        index: usize,
    ) -> Result<(), ReadStop> {
        if index < self.block_cursor.with_data(|data| Ok(data.partition_count()))? {
            return self.enter_partition(index, None);
        }
        self.slice.end();
        // The next block's separator is above the target, so that block starts with a new
        // partition.
        if !self.block_cursor.step(access, true)? {
            self.clear_partition();
            return Ok(());
        }
        self.enter_partition(0, None)
    }

    /// Returns the index of the next partition if this one ends in the current block. The index may
    /// be one past the end.
    #[inline(always)]
    fn next_index_in_block(
        &self,
        current_partition: &CursorPartition,
    ) -> Result<Option<usize>, ReadStop> {
        self.block_cursor.with_data(|data| {
            let partition = match current_partition.header_in_block(&self.block_cursor) {
                Some((partition, _)) => Some(partition),
                None => data.find(current_partition.key().token, &current_partition.key().key)?,
            };
            let ends_here =
                |partition: &usize| partition + 1 < data.partition_count() || !data.continues();
            Ok(partition.filter(ends_here).map(|partition| partition + 1))
        })
    }

    /// Returns the index of the first partition after `bound` in a block.
    fn first_index_after(data: &DataBlock, bound: &PartitionBound) -> Result<usize, CodecError> {
        let Some(token) = bound.first_token() else { return Ok(data.partition_count()) };
        let (key, is_exclusive): (&[u8], bool) = match bound {
            PartitionBound::AtKey(key) => (&key.key, false),
            PartitionBound::AfterKey(key) => (&key.key, true),
            _ => (&[], false),
        };
        let (partition, is_exact_match) = data.lower_bound(token, key)?;
        Ok(if is_exact_match && is_exclusive { partition + 1 } else { partition })
    }

    fn clear_partition(&mut self) {
        self.slice.end();
        self.partition = None;
    }

    /// Enters a partition of the current block. The header is updated in place, which changes no
    /// reference count within a block.
    ///
    /// Only a seek to `key` may enter a partition after its first block, and only if the header is
    /// known to be empty.
    fn enter_partition(
        &mut self,
        index: usize,
        key: Option<&PartitionKey>,
    ) -> Result<(), ReadStop> {
        self.slice.end();
        let block_id = self.block_cursor.current.as_ref().map_or(0, |current| current.id);
        self.block_cursor.with_data(|data| {
            let entry = data.partition(index)?;
            if entry.is_continuation
                && key.is_none_or(|key| self.needs_header != Some((key.token, false)))
            {
                let message = "partition header at the indexed position";
                return Err(CodecError { offset: entry.entries_start, expected: message });
            }
            let content = data.content();
            let token = data.token(index)?;
            let partition = self.partition.get_or_insert_with(|| {
                CursorPartition::new(
                    key.cloned().unwrap_or_else(|| PartitionKey { token, key: content.clone() }),
                )
            });
            let header = &mut partition.header;
            match key {
                Some(key) => header.key.clone_from(key),
                None => {
                    header.key.token = token;
                    header.key.key.assign_subslice(content, entry.key);
                }
            }
            header.deletion = entry.deletion;
            header.static_row = entry.static_row.map(|range| content.subslice(range));
            partition.composite.clear();
            let ends_here = index + 1 < data.partition_count() || !data.continues();
            partition.location = HeaderLocation {
                block_id,
                index,
                entries_start: entry.entries_start,
                entries_end: entry.end,
                is_complete: ends_here && !entry.is_continuation,
            };
            Ok(())
        })
    }

    /// Starts reading `range` of the current partition. `next` then yields its items in ascending
    /// order, or descending if `reversed`. Slices may be read in any order.
    pub fn slice(&mut self, range: &PositionRange, reversed: bool) {
        match &self.partition {
            Some(partition) => self.slice.begin(&self.block_cursor, partition, range, reversed),
            None => self.slice.end(),
        }
    }

    /// Returns the next row or range tombstone marker of the slice.
    pub fn next(&mut self, access: &dyn BlockAccess) -> Result<Option<Unfiltered>, ReadStop> {
        self.advance(access)?;
        Ok(match &self.current {
            SliceStep::Row(index) => self.slice.run.item(*index),
            SliceStep::Marker(marker) => Some(marker.clone()),
            SliceStep::Load | SliceStep::End => None,
        })
    }

    /// Like `next`, but avoids reference counting. Borrow the item with [`SsTableCursor::current`].
    #[inline(always)]
    pub(crate) fn advance(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        match (self.slice.next_row(), &mut self.current) {
            (Some(index), SliceStep::Row(current)) => *current = index,
            (Some(index), current) => *current = SliceStep::Row(index),
            (None, _) => self.step(access)?,
        }
        Ok(())
    }

    /// Borrows the item found by `advance`, with a flag that is set if it is known to be the last
    /// of the slice. Returns `None` at the end.
    #[inline(always)]
    pub(crate) fn current(&self) -> Option<(UnfilteredRef<'_>, bool)> {
        match &self.current {
            SliceStep::Row(index) => {
                Some((self.slice.run.item_ref(*index)?, self.slice.is_at_end()))
            }
            SliceStep::Marker(marker) => Some((marker.as_ref(), false)),
            SliceStep::Load | SliceStep::End => None,
        }
    }

    /// Advances to the next item or the end of the slice, loading runs as needed.
    fn step(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        loop {
            match (self.slice.step(), &mut self.partition) {
                (SliceStep::Load, Some(partition)) => {
                    self.slice.load(&mut self.block_cursor, partition, access)?;
                }
                (step, _) => {
                    self.current = step;
                    return Ok(());
                }
            }
        }
    }
}

impl SsTable {
    /// Returns an unpositioned cursor.
    pub fn cursor(self: &Arc<SsTable>) -> SsTableCursor {
        let blocks =
            BlockCursor::new(self.clone().into(), PinnedMetadata::default(), BlockRole::Framed);
        SsTableCursor::new(blocks, Probe::Maybe)
    }

    /// Returns a cursor that only [seeks partitions](SsTableCursor::seek_partition) and reads their
    /// slices. It assembles few other rows of a column block that is not cached.
    pub fn lookup_cursor(self: &Arc<SsTable>) -> SsTableCursor {
        SsTableCursor::probed(self.clone().into(), PinnedMetadata::default(), Probe::Maybe)
    }
}
