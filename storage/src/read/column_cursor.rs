//! A forward cursor over an SSTable that decodes only the columns that a scan selects.
//!
//! It yields the same partitions, rows and markers as an `SsTableCursor`, except that the values of
//! unselected cells may be empty. Whether a row exists never depends on those. It can also yield
//! many rows at once, as a [`RowBatch`].

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use helenus_platform::stripe::LocalArc;

use super::batch::{BatchLimit, BatchSource, ColumnScan, ColumnValues, RowBatch};
use super::scan_block::ScanBlock;
use crate::error::{Error, Result};
use crate::model::position::BEFORE;
use crate::model::{
    Deletion, PartitionBound, PartitionHeader, PartitionKey, PositionRange, Slice, UnfilteredRef,
};
use crate::sstable::{BlockAccess, ColumnBlockReader, ReadStop, SsTable, partition_point};

#[derive(Clone, Copy, PartialEq, Eq)]
enum SliceStage {
    /// The start of the slice has not been found yet.
    Seeking,
    /// The slice starts inside a range tombstone, whose marker comes next.
    Opening,
    Reading,
}

/// The kind of item that [`ColumnCursor::advance`] has found.
enum Head {
    End,
    Row,
    Marker { before: Deletion, after: Deletion },
}

/// See the module documentation. A call that lacks a block can be repeated once that is fetched.
pub(super) struct ColumnCursor {
    reader: ColumnBlockReader,
    scan: Arc<ColumnScan>,
    block: Option<ScanBlock>,
    /// The current partition, which always has a part in `block`, and its index there.
    key: Option<PartitionKey>,
    partition: usize,
    slice: PositionRange,
    stage: SliceStage,
    /// The unread entries of the slice in `block`.
    entries: Range<usize>,
    /// The range tombstone that is open before those.
    open_deletion: Deletion,
    head: Head,
    head_position: Vec<u8>,
    head_row: Vec<u8>,
}

fn not_positioned() -> Error {
    Error::invalid("SSTable cursor is not positioned")
}

impl ColumnCursor {
    pub(super) fn new(table: &Arc<SsTable>, scan: &Arc<ColumnScan>) -> ColumnCursor {
        ColumnCursor {
            reader: ColumnBlockReader::new(table.clone()),
            scan: scan.clone(),
            block: None,
            key: None,
            partition: 0,
            slice: PositionRange::full(),
            stage: SliceStage::Seeking,
            entries: 0..0,
            open_deletion: Deletion::NONE,
            head: Head::End,
            head_position: Vec::new(),
            head_row: Vec::new(),
        }
    }

    /// Creates a cursor for a `slice` of a partition that the file is known to have.
    pub(super) fn within(
        table: &Arc<SsTable>,
        scan: &Arc<ColumnScan>,
        key: &PartitionKey,
        slice: PositionRange,
    ) -> ColumnCursor {
        ColumnCursor { key: Some(key.clone()), slice, ..ColumnCursor::new(table, scan) }
    }

    pub(super) fn table(&self) -> &LocalArc<SsTable> {
        self.reader.table()
    }

    /// Returns the memory of the current data block.
    pub(super) fn block_bytes(&self) -> usize {
        self.reader.block_bytes()
    }

    pub(super) fn release_blocks(&mut self) {
        *self = ColumnCursor::new(self.table(), &self.scan);
    }

    pub(super) fn block(&self) -> Result<&ScanBlock> {
        self.block.as_ref().ok_or_else(not_positioned)
    }

    /// Opens the block to which the reader has moved.
    fn open_block(&mut self) -> Result<&ScanBlock> {
        if self.block.as_ref().is_some_and(|block| self.reader.is_at(block.block_ref)) {
            return self.block();
        }
        self.block = None;
        self.entries = 0..0;
        let (columns, block_ref) = self.reader.open()?;
        let block =
            ScanBlock::new(columns, Arc::clone(self.table()), block_ref, self.scan.clone())?;
        Ok(self.block.insert(block))
    }

    /// Opens the reader's block, and returns how many of its partitions precede `bound`.
    fn partitions_before(&mut self, bound: &PartitionBound) -> Result<usize> {
        let block = self.open_block()?;
        let is_before = |partition| Ok(!bound.is_before(block.partition_key(partition)?));
        partition_point(0..block.columns.partition_count(), is_before)
    }

    /// Advances to the next partition, or to the first after `start` if there is no current one.
    pub(super) fn next_partition(
        &mut self,
        access: &dyn BlockAccess,
        start: &PartitionBound,
    ) -> Result<Option<PartitionHeader>, ReadStop> {
        let mut next = self.partition + 1;
        if self.key.is_none() || self.block()?.continues(self.partition) {
            let bound = self.key.clone().map_or_else(|| start.clone(), PartitionBound::AfterKey);
            if !self.reader.seek_after(access, &bound)? {
                return Ok(None);
            }
            next = self.partitions_before(&bound)?;
            self.partition = next.saturating_sub(1);
        }
        if next == self.block()?.columns.partition_count() {
            if !self.reader.step(access)? {
                return Ok(None);
            }
            self.open_block()?;
            next = 0;
        }
        let block = self.block()?;
        if next == 0 && block.columns.is_continuation() {
            return Ok(block.locate(Err(CodecError { offset: 0, expected: "partition header" }))?);
        }
        let key = block.partition_key(next)?.to_key();
        let (deletion, static_row) = block.locate(block.columns.header(next))?;
        let header = PartitionHeader { key, deletion, static_row: static_row.map(Slice::copy) };
        self.key = Some(header.key.clone());
        self.partition = next;
        Ok(Some(header))
    }

    /// Starts reading `range` of the current partition, which must not be empty.
    pub(super) fn slice(&mut self, range: &PositionRange) {
        debug_assert!(!range.is_empty());
        self.slice.clone_from(range);
        self.stage = SliceStage::Seeking;
        self.head = Head::End;
    }

    /// Loads the block that holds the slice's next entry, if there is one.
    pub(super) fn load(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        if self.stage == SliceStage::Seeking {
            self.seek_slice(access)?;
        }
        while self.entries.is_empty() {
            let block = self.block()?;
            if !block.continues(self.partition) || self.entries.end < block.columns.entry_count() {
                break;
            }
            if !self.reader.step(access)? || !self.open_block()?.columns.is_continuation() {
                let error = CodecError { offset: 0, expected: "the rest of a partition" };
                return Ok(self.block()?.locate(Err(error))?);
            }
            self.partition = 0;
            let block = self.block()?;
            self.entries = 0..block.lower_bound(block.columns.entries(0), &self.slice.end)?;
        }
        Ok(())
    }

    fn seek_slice(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        let may_start_elsewhere = self.block.as_ref().is_none_or(|block| {
            self.partition == 0 && block.columns.is_continuation()
                || block.continues(self.partition) && *self.slice.start != [BEFORE]
        });
        if may_start_elsewhere {
            let key = self.key.clone().ok_or_else(not_positioned)?;
            self.reader.seek_position(access, &key, &self.slice.start)?;
            self.partition = self.partitions_before(&PartitionBound::AtKey(key.clone()))?;
            let block = self.block()?;
            if block.partition_key(self.partition)? != key.as_ref() {
                let error = CodecError { offset: 0, expected: "partition at the indexed position" };
                return Ok(block.locate(Err(error))?);
            }
        }
        let block = self.block()?;
        let entries = block.columns.entries(self.partition);
        let mut start = block.lower_bound(entries.clone(), &self.slice.start)?;
        // A marker at the start bound is replaced by the one that opens the slice.
        if start < entries.end
            && block.locate(block.columns.marker(start))?.is_some()
            && *block.position(start)? == *self.slice.start
        {
            start += 1;
        }
        let end = block.lower_bound(start..entries.end, &self.slice.end)?;
        self.open_deletion = block.locate(block.columns.open_deletion(self.partition, start))?;
        self.entries = start..end;
        self.stage =
            if self.open_deletion.is_none() { SliceStage::Reading } else { SliceStage::Opening };
        Ok(())
    }

    /// Advances to the next row or marker of the slice, which [`ColumnCursor::current`] returns.
    #[inline(never)]
    pub(super) fn advance(&mut self, access: &dyn BlockAccess) -> Result<(), ReadStop> {
        self.load(access)?;
        let block = self.block.as_ref().ok_or_else(not_positioned)?;
        let position: &[u8];
        if self.stage == SliceStage::Opening {
            self.stage = SliceStage::Reading;
            position = &self.slice.start;
            self.head = Head::Marker { before: Deletion::NONE, after: self.open_deletion };
        } else if let Some(entry) = self.entries.next() {
            position = block.position(entry)?;
            if let Some((before, after)) = block.locate(block.columns.marker(entry))? {
                self.open_deletion = after;
                self.head = Head::Marker { before, after };
            } else {
                self.head_row.clear();
                block.write_row(entry, &mut self.head_row)?;
                self.head = Head::Row;
            }
        } else {
            position = &self.slice.end;
            self.head = match std::mem::take(&mut self.open_deletion) {
                Deletion::NONE => Head::End,
                before => Head::Marker { before, after: Deletion::NONE },
            };
        }
        position.clone_into(&mut self.head_position);
        Ok(())
    }

    #[inline]
    pub(super) fn current(&self) -> Option<UnfilteredRef<'_>> {
        let position = &self.head_position;
        match self.head {
            Head::End => None,
            Head::Row => Some(UnfilteredRef::Row { position, row: &self.head_row }),
            Head::Marker { before, after } => {
                Some(UnfilteredRef::Marker { position, before, after })
            }
        }
    }

    /// Consumes the slice's next rows before the position `end`, as far as they are live. It must follow
    /// [`ColumnCursor::load`].
    pub(super) fn next_batch(
        &mut self,
        end: Option<&[u8]>,
        limit: BatchLimit,
    ) -> Result<Option<RowBatch<'_>>> {
        let block = self.block.as_ref().ok_or_else(not_positioned)?;
        let mut rows = self.entries.clone();
        if rows.is_empty()
            || !self.open_deletion.is_none()
            || block.class(rows.start).tombstones().is_none()
        {
            return Ok(None);
        }
        #[cfg(any(test, feature = "fault-injection"))]
        let end = match self.scan.injected_fault {
            Some(crate::options::InjectedFault::SkipShadowingBlock) if block.is_excluded()? => None,
            _ => end,
        };
        if let Some(end) = end {
            rows.end = block.lower_bound(rows.clone(), end)?;
        }
        let (end, tombstones) = block.live_run_end(rows.clone(), limit);
        if end == rows.start {
            return Ok(None);
        }
        self.entries.start = end;
        Ok(Some(RowBatch { tombstones, ..block.batch(rows.start..end)? }))
    }

    /// Returns the entries of the block that come next in the slice, and whether the next block may have
    /// more. It must follow [`ColumnCursor::load`].
    pub(super) fn unread_entries(&self) -> Result<(Range<usize>, bool)> {
        let block = self.block()?;
        if self.stage == SliceStage::Opening {
            return Ok((0..0, true));
        }
        let is_at_block_end = self.entries.end == block.columns.entry_count();
        Ok((self.entries.clone(), is_at_block_end && block.continues(self.partition)))
    }

    /// Consumes the unread entries before `entry`, which must be rows.
    pub(super) fn skip_to(&mut self, entry: usize) {
        debug_assert!(
            (self.entries.start..=self.entries.end).contains(&entry),
            "it is in the slice"
        );
        self.entries.start = entry;
    }

    /// Returns the current item to the unread entries, if it is a row.
    pub(super) fn unread_row(&mut self) -> bool {
        let is_row = matches!(self.head, Head::Row);
        if is_row {
            self.entries.start -= 1;
            self.head = Head::End;
        }
        is_row
    }

    /// Returns the current partition and those after it in the block.
    pub(super) fn unread_partitions(&self) -> Result<Range<usize>> {
        Ok(self.partition..self.block()?.columns.partition_count())
    }

    /// Makes a later partition of the block the current one. It must not continue in the next block,
    /// since its key would then be needed.
    pub(super) fn skip_to_partition(&mut self, partition: usize) {
        debug_assert!(self.block().is_ok_and(|block| !block.continues(partition)), "it ends here");
        self.partition = partition;
    }
}
