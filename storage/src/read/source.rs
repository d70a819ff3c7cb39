//! A memtable or SSTable as the input of a read or compaction, iterated by partition and position.
//!
//! Operations are restartable: one that hits a missing block changes nothing and is retried after
//! the block is fetched.

use std::sync::Arc;

use super::batch::{BatchLimit, ColumnScan, RowBatch};
use super::blocks::BlockList;
use super::column_cursor::ColumnCursor;
use super::command::ReadCommand;
use super::overwrite::Overwrite;
use super::scan_block::ScanBlock;
use crate::error::Result;
use crate::memtable::{MemIter, MemPartition, Memtable};
use crate::model::{
    Deletion, LARGE_ROW_BYTES, LogPosition, PartitionBound, PartitionHeader, PartitionKey,
    PositionRange, Slice, Unfiltered, UnfilteredRef,
};
use crate::sstable::{BlockAccess, PinnedMetadata, Probe, ReadStop, SsTable, SsTableCursor};
use helenus_platform::stripe::LocalArc;

/// Block access for a source, with the list that collects missing blocks.
pub(crate) struct SourceAccess<'a> {
    pub(crate) blocks: &'a dyn BlockAccess,
    pub(crate) missing: &'a mut BlockList,
}

/// The next item of a source.
pub(crate) enum SourceItem<'a> {
    Item(UnfilteredRef<'a>),
    /// Like `Item`, and known to be the last. `End` may also follow a plain `Item`.
    Last(UnfilteredRef<'a>),
    End,
    NeedsBlocks,
}

/// The result of moving a source, a merge or a scan to a partition, row or marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeekStatus {
    /// It is positioned on the item.
    Found,
    /// There is no such item, or no further one.
    Absent,
    /// Blocks are missing and were added to the access's block list.
    NeedsBlocks,
}

/// A cursor over one memtable or SSTable, as an input of the merge in a read or compaction.
pub(crate) struct MergeSource {
    pub(super) cursor: SourceCursor,
    /// The current partition.
    pub(crate) partition: Option<PartitionHeader>,
    /// The open range deletion after the last consumed marker.
    pub(crate) open_deletion: Deletion,
    /// In a single-row lookup, what this source overwrites, once its row has been read.
    pub(super) overwrite: Option<Overwrite>,
    /// Whether only the key of `partition` is valid; see [`MergeSource::unload`].
    pub(super) is_unloaded: bool,
}

/// The position of a source within its current partition.
pub(super) enum SourceCursor {
    Memtable(MemtableSource),
    SsTable(Box<SsTableCursor>),
    /// An SSTable in a scan by columns.
    Columns(Box<ColumnCursor>),
}

pub(super) struct MemtableSource {
    memtable: LocalArc<Memtable>,
    partition: Option<MemPartition>,
    pub(super) rows: Option<MemIter>,
    /// The last item taken from `rows`, unless it was borrowed.
    pub(super) head: Option<Unfiltered>,
    /// Snapshots of the next partitions, in reverse order. They were taken after the read began, so
    /// later writes need not be visible.
    prefetched: Vec<MemPartition>,
    /// Size of the last batch.
    batch_size: usize,
}

/// A scan by columns makes two more copies of a row than its memory reservation covers, so files with
/// larger rows are read by rows.
const COLUMN_SCAN_ROW_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of memtable partitions fetched at a time.
const BATCH_SIZE_MAX: usize = 64;

impl MemtableSource {
    fn new(memtable: LocalArc<Memtable>) -> MemtableSource {
        MemtableSource {
            memtable,
            partition: None,
            rows: None,
            head: None,
            prefetched: Vec::new(),
            batch_size: 0,
        }
    }

    /// Returns the header of the current partition, if there is one.
    #[inline]
    fn header(&self, access: &SourceAccess<'_>) -> Result<Option<PartitionHeader>> {
        let Some(partition) = &self.partition else { return Ok(None) };
        access.reserve_if_large(partition.static_row_bytes())?;
        partition.header().map(Some)
    }

    /// Returns the number of partitions that [`MemtableSource::upcoming`] has.
    pub(super) fn upcoming_count(&self) -> usize {
        usize::from(self.partition.is_some()) + self.prefetched.len()
    }

    /// Returns the current partition, or one of those that have been fetched after it.
    #[inline]
    pub(super) fn upcoming(&self, index: usize) -> &MemPartition {
        match (index, &self.partition) {
            (0, Some(current)) => current,
            _ => &self.prefetched[self.prefetched.len() - index],
        }
    }

    /// Makes an upcoming partition the current one. Returns the newest log position up to it.
    pub(super) fn skip_to_partition(&mut self, index: usize) -> LogPosition {
        let positions = (0..=index).map(|index| self.upcoming(index).newest_log_position());
        let newest = positions.max().unwrap_or(LogPosition::START);
        for _ in 0..index {
            self.partition = self.prefetched.pop();
        }
        newest
    }

    /// Returns the partition after the current one, or the first after `start`.
    fn next(&mut self, start: &PartitionBound) -> Option<MemPartition> {
        if self.prefetched.is_empty() {
            // Grow the batch gradually, since many reads need only one partition.
            self.batch_size = (4 * self.batch_size).clamp(1, BATCH_SIZE_MAX);
            let current =
                self.partition.as_ref().map(|current| PartitionBound::AfterKey(current.key()));
            let bound = current.as_ref().unwrap_or(start);
            self.memtable.next_partitions(bound, &mut self.prefetched, self.batch_size);
        }
        self.prefetched.pop()
    }
}

impl SourceAccess<'_> {
    /// Unwraps a cursor result. Returns `None` after recording a missing block.
    #[inline(always)]
    pub(crate) fn unwrap_or_record_miss<T>(
        &mut self,
        table: &LocalArc<SsTable>,
        result: std::result::Result<T, ReadStop>,
    ) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(ReadStop::Error(error)) => Err(error),
            Err(ReadStop::Missing(block)) => {
                self.missing.push(table.clone(), block);
                Ok(None)
            }
        }
    }

    /// Reserves memory for working on a row of `bytes`, if it is large.
    #[inline]
    pub(crate) fn reserve_if_large(&self, bytes: usize) -> Result<()> {
        if bytes < LARGE_ROW_BYTES {
            return Ok(());
        }
        self.blocks.reserve(bytes)
    }

    /// Reserves memory for the large blocks that `sources` hold.
    #[cold]
    pub(super) fn reserve_blocks(&self, sources: &[MergeSource]) -> Result<()> {
        self.blocks.reserve(sources.iter().map(MergeSource::large_block_bytes).sum())
    }
}

impl MergeSource {
    pub(crate) fn from_memtable(memtable: Arc<Memtable>) -> MergeSource {
        MergeSource::new(SourceCursor::Memtable(MemtableSource::new(memtable.into())))
    }

    /// Creates a memtable source for a [`MergeSource::seek`] to `partition`.
    pub(crate) fn from_memtable_partition(
        memtable: LocalArc<Memtable>,
        partition: MemPartition,
    ) -> MergeSource {
        let source = MemtableSource { partition: Some(partition), ..MemtableSource::new(memtable) };
        MergeSource::new(SourceCursor::Memtable(source))
    }

    pub(crate) fn from_sstable(sstable: &Arc<SsTable>) -> MergeSource {
        MergeSource::new(SourceCursor::SsTable(Box::new(sstable.cursor())))
    }

    /// Creates the source of a range for an SSTable, which `scan` reads by columns if that helps.
    pub(super) fn for_scan(sstable: &Arc<SsTable>, scan: &Arc<ColumnScan>) -> MergeSource {
        if !suits_column_scan(sstable, scan) {
            return MergeSource::from_sstable(sstable);
        }
        MergeSource::new(SourceCursor::Columns(Box::new(ColumnCursor::new(sstable, scan))))
    }

    /// Returns the current block of a source that is read by columns.
    pub(super) fn scan_block(&self) -> Option<&ScanBlock> {
        let SourceCursor::Columns(cursor) = &self.cursor else { return None };
        cursor.block().ok().filter(|_| !self.is_unloaded)
    }

    /// Takes back the head of an SSTable, if it is a row, so that a batch can start with it. A cursor of
    /// rows becomes one of columns for the rest of `slice`. Returns whether the source now lacks a head.
    pub(super) fn unread_row(
        &mut self,
        scan: &Arc<ColumnScan>,
        key: &PartitionKey,
        slice: &PositionRange,
    ) -> bool {
        let cursor = match &mut self.cursor {
            SourceCursor::Memtable(_) => return false,
            SourceCursor::Columns(cursor) => return cursor.unread_row(),
            SourceCursor::SsTable(cursor) => cursor,
        };
        let Some((UnfilteredRef::Row { position, .. }, _)) = cursor.current() else { return false };
        if !suits_column_scan(cursor.table(), scan) {
            return false;
        }
        let rest = PositionRange::new(Slice::copy(position), slice.end.clone());
        let cursor = ColumnCursor::within(cursor.table(), scan, key, rest);
        self.cursor = SourceCursor::Columns(Box::new(cursor));
        true
    }

    /// Like [`MergeSource::fill`], but returns `None` instead of taking a head from a column cursor that
    /// has unread entries.
    pub(super) fn fill_unless_batched(
        &mut self,
        access: &mut SourceAccess<'_>,
    ) -> Result<Option<SeekStatus>> {
        if let SourceCursor::Columns(cursor) = &mut self.cursor {
            let result = cursor.load(access.blocks);
            if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
                return Ok(Some(SeekStatus::NeedsBlocks));
            }
            if !cursor.unread_entries()?.0.is_empty() {
                return Ok(None);
            }
        }
        self.fill(access).map(Some)
    }

    /// Creates an SSTable source for a [`MergeSource::seek`] to the key that was probed.
    #[inline]
    pub(super) fn from_probed_sstable(
        sstable: LocalArc<SsTable>,
        metadata: PinnedMetadata,
        probe: Probe,
    ) -> MergeSource {
        let cursor = SsTableCursor::probed(sstable, metadata, probe);
        MergeSource::new(SourceCursor::SsTable(Box::new(cursor)))
    }

    /// Returns whether a seek has loaded the SSTable's filter, and found that it excludes the key.
    pub(super) fn is_filtered_out(&self) -> bool {
        matches!(&self.cursor, SourceCursor::SsTable(cursor) if cursor.is_filtered_out())
    }

    fn new(cursor: SourceCursor) -> MergeSource {
        MergeSource {
            cursor,
            partition: None,
            open_deletion: Deletion::NONE,
            overwrite: None,
            is_unloaded: false,
        }
    }

    /// Returns the SSTable, if this source is one.
    pub(crate) fn sstable(&self) -> Option<&SsTable> {
        match &self.cursor {
            SourceCursor::Memtable(_) => None,
            SourceCursor::SsTable(cursor) => Some(cursor.table()),
            SourceCursor::Columns(cursor) => Some(cursor.table()),
        }
    }

    /// Returns the key of the current partition.
    #[inline]
    pub(crate) fn key(&self) -> Option<&PartitionKey> {
        self.partition.as_ref().map(|header| &header.key)
    }

    /// Returns the deletion of the current partition.
    pub(crate) fn deletion(&self) -> Deletion {
        self.partition.as_ref().map_or(Deletion::NONE, |header| header.deletion)
    }

    /// Returns whether `deletion` shadows every row and range tombstone of the current partition.
    pub(super) fn is_shadowed_by(&self, deletion: Deletion) -> bool {
        if let Some(table) = self.sstable() {
            return is_fully_shadowed(table, deletion);
        }
        self.memtable_partition().is_some_and(|partition| partition.is_shadowed_by(deletion))
    }

    #[inline]
    fn memtable_partition(&self) -> Option<&MemPartition> {
        let SourceCursor::Memtable(source) = &self.cursor else { return None };
        source.partition.as_ref()
    }

    /// Returns the newest log position in the current partition, or the start of the log for an
    /// SSTable.
    #[inline]
    pub(crate) fn newest_log_position(&self) -> LogPosition {
        self.memtable_partition().map_or(LogPosition::START, MemPartition::newest_log_position)
    }

    /// Seeks to the partition for which the source was selected. If `command` is given, prefers
    /// the block at which that read will begin.
    #[inline]
    pub(crate) fn seek(
        &mut self,
        key: &PartitionKey,
        command: Option<&ReadCommand>,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        let cursor = match &mut self.cursor {
            SourceCursor::Memtable(source) => {
                let header = source.header(access)?;
                return Ok(self.set_partition(header));
            }
            SourceCursor::SsTable(cursor) => cursor,
            SourceCursor::Columns(_) => {
                unreachable!("a lookup reads by columns only after its seek")
            }
        };
        let first_position = command.and_then(ReadCommand::first_position).unwrap_or_default();
        let result = cursor.seek_probed(access.blocks, key, first_position);
        Ok(match access.unwrap_or_record_miss(cursor.table(), result)? {
            Some(header) => self.set_partition(header),
            None => SeekStatus::NeedsBlocks,
        })
    }

    /// Returns the size of the current block if it is large, and otherwise zero.
    pub(super) fn large_block_bytes(&self) -> usize {
        let bytes = match &self.cursor {
            SourceCursor::Memtable(_) => return 0,
            SourceCursor::SsTable(cursor) => cursor.block_bytes(),
            SourceCursor::Columns(cursor) => cursor.block_bytes(),
        };
        if bytes >= LARGE_ROW_BYTES { bytes } else { 0 }
    }

    /// Releases the blocks of an SSTable source, and keeps only the key of its partition. The next
    /// [`MergeSource::seek_next`] returns to that partition.
    pub(super) fn unload(&mut self) {
        let (Some(header), Some(_)) = (&self.partition, self.sstable()) else { return };
        let key = header.key.as_ref().to_key();
        self.release_blocks();
        self.partition = Some(PartitionHeader { key, deletion: Deletion::NONE, static_row: None });
        self.is_unloaded = true;
    }

    /// Releases the blocks of an exhausted source. A scan may pass through hundreds of SSTables.
    #[cold]
    pub(super) fn release_blocks(&mut self) {
        match &mut self.cursor {
            SourceCursor::Memtable(_) => {}
            SourceCursor::SsTable(cursor) => **cursor = cursor.table().cursor(),
            SourceCursor::Columns(cursor) => cursor.release_blocks(),
        }
    }

    /// Advances to the next partition, or to the first after `start` if there is no current one.
    pub(crate) fn seek_next(
        &mut self,
        start: &PartitionBound,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        let header = match &mut self.cursor {
            SourceCursor::Memtable(source) => {
                source.partition = source.next(start);
                Some(source.header(access)?)
            }
            SourceCursor::Columns(cursor) => {
                let unloaded = self.partition.as_ref().filter(|_| self.is_unloaded);
                let bound = unloaded.map(|header| PartitionBound::AtKey(header.key.clone()));
                let result = cursor.next_partition(access.blocks, bound.as_ref().unwrap_or(start));
                access.unwrap_or_record_miss(cursor.table(), result)?
            }
            SourceCursor::SsTable(cursor) => {
                let result = match &mut self.partition {
                    Some(current) if self.is_unloaded => {
                        let bound = PartitionBound::AtKey(current.key.clone());
                        cursor.next_partition(access.blocks, &bound)
                    }
                    Some(current) => match cursor.advance_partition(access.blocks) {
                        Ok(Some(next)) => {
                            current.clone_from(next);
                            return Ok(SeekStatus::Found);
                        }
                        result => result.map(|_| None),
                    },
                    None => cursor.next_partition(access.blocks, start),
                };
                access.unwrap_or_record_miss(cursor.table(), result)?
            }
        };
        let Some(header) = header else { return Ok(SeekStatus::NeedsBlocks) };
        Ok(self.set_partition(header))
    }

    fn set_partition(&mut self, header: Option<PartitionHeader>) -> SeekStatus {
        self.partition = header;
        self.is_unloaded = false;
        if self.partition.is_some() { SeekStatus::Found } else { SeekStatus::Absent }
    }

    /// Starts a slice of the current partition.
    pub(crate) fn start_slice(&mut self, range: &PositionRange, reversed: bool) {
        self.open_deletion = Deletion::NONE;
        self.cursor.start_slice(range, reversed);
    }

    /// Advances to the next row or marker, which becomes the [`MergeSource::head`].
    #[inline(always)]
    pub(super) fn fill(&mut self, access: &mut SourceAccess<'_>) -> Result<SeekStatus> {
        match &mut self.cursor {
            SourceCursor::Memtable(source) => {
                let reserve = |bytes| access.blocks.reserve(bytes);
                let next = source.rows.as_mut().and_then(|rows| rows.next_owned(reserve));
                source.head = next.transpose()?;
            }
            SourceCursor::Columns(cursor) => {
                let result = cursor.advance(access.blocks);
                if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
                    return Ok(SeekStatus::NeedsBlocks);
                }
            }
            SourceCursor::SsTable(cursor) => {
                let result = cursor.advance(access.blocks);
                if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
                    return Ok(SeekStatus::NeedsBlocks);
                }
            }
        }
        Ok(if self.head().is_some() { SeekStatus::Found } else { SeekStatus::Absent })
    }

    /// Borrows the item that [`MergeSource::fill`] loaded.
    #[inline(always)]
    pub(super) fn head(&self) -> Option<UnfilteredRef<'_>> {
        match &self.cursor {
            SourceCursor::Memtable(source) => source.head.as_ref().map(Unfiltered::as_ref),
            SourceCursor::SsTable(cursor) => cursor.current().map(|(item, _)| item),
            SourceCursor::Columns(cursor) => cursor.current(),
        }
    }

    /// Borrows the next row or marker, for single-source reads. Does not maintain the head or
    /// `open_deletion`.
    #[inline]
    pub(crate) fn next(&mut self, access: &mut SourceAccess<'_>) -> Result<SourceItem<'_>> {
        self.cursor.next(access)
    }
}

fn suits_column_scan(table: &SsTable, scan: &ColumnScan) -> bool {
    (scan.is_merging || table.has_column_blocks())
        && table.stats().largest_row_bytes <= COLUMN_SCAN_ROW_BYTES_MAX
}

/// Returns whether `deletion` shadows everything that the SSTable could contain in its scope.
/// Counter tombstones are never shadowed.
pub(super) fn is_fully_shadowed(table: &SsTable, deletion: Deletion) -> bool {
    let stats = table.stats();
    stats.max_timestamp < deletion.timestamp && !stats.may_have_counter_tombstones()
}

impl SourceCursor {
    /// Consumes the next rows before the position `end` as a batch, if they are live rows of one column
    /// block. No deletion may be open. If it needs blocks, it records them and returns `None`.
    pub(super) fn batch_before(
        &mut self,
        end: Option<&[u8]>,
        access: &mut SourceAccess<'_>,
        limit: BatchLimit,
    ) -> Result<Option<RowBatch<'_>>> {
        let SourceCursor::Columns(cursor) = self else { return Ok(None) };
        let result = cursor.load(access.blocks);
        if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
            return Ok(None);
        }
        cursor.next_batch(end, limit)
    }

    #[inline]
    pub(super) fn start_slice(&mut self, range: &PositionRange, reversed: bool) {
        match self {
            SourceCursor::Memtable(source) => {
                source.rows = source.partition.as_ref().map(|p| p.iter(range, reversed));
            }
            SourceCursor::SsTable(cursor) => cursor.slice(range, reversed),
            SourceCursor::Columns(cursor) => cursor.slice(range),
        }
    }

    #[inline(always)]
    pub(super) fn next(&mut self, access: &mut SourceAccess<'_>) -> Result<SourceItem<'_>> {
        let next = match self {
            SourceCursor::Memtable(source) => match &mut source.rows {
                Some(rows) => {
                    rows.next_ref(&mut source.head, |bytes| access.blocks.reserve(bytes))?
                }
                None => None,
            },
            SourceCursor::SsTable(cursor) => {
                let result = cursor.advance(access.blocks);
                if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
                    return Ok(SourceItem::NeedsBlocks);
                }
                cursor.current()
            }
            SourceCursor::Columns(cursor) => {
                let result = cursor.advance(access.blocks);
                if access.unwrap_or_record_miss(cursor.table(), result)?.is_none() {
                    return Ok(SourceItem::NeedsBlocks);
                }
                cursor.current().map(|item| (item, false))
            }
        };
        Ok(match next {
            Some((item, false)) => SourceItem::Item(item),
            Some((item, true)) => SourceItem::Last(item),
            None => SourceItem::End,
        })
    }

    /// Seeks past rows that the source's own open deletion is known to shadow entirely. `slice` must
    /// end, in read order, where the current one does.
    pub(super) fn skip_shadowed(&mut self, slice: &PositionRange) {
        // Flushes and compactions drop the rows that an SSTable's own deletions would shadow.
        if let SourceCursor::Memtable(source) = self
            && let Some(partition) = &source.partition
            && let Some(rows) = &mut source.rows
        {
            rows.skip_shadowed(partition, slice);
        }
    }
}
