//! Reads the slices of one partition, from its only source or from a merge of several.

use helenus_platform::runtime::block_in_place;

use super::consumer::Consumer;
use super::{CANDIDATE_WORK_UNITS, ScanDriver, SliceCursor};
use crate::error::Result;
use crate::index::Suspend;
use crate::model::{
    Deletion, LARGE_ROW_BYTES, PartitionHeader, PartitionKey, RowRef, UnfilteredRef,
};
use crate::read::batch::{ColumnScan, REJECTED_ROWS_PER_UNIT, SCAN_BYTES_PER_UNIT, UnfilteredRow};
use crate::read::command::{Flow, PartitionProgress, ReadCommand, ReadStatus};
use crate::read::merge::RowMerger;
use crate::read::merged_batch::MergedBatch;
use crate::read::partition_rows::{MergedRows, PartitionRows};
use crate::read::partitions::PartitionScanner;
use crate::read::pending::{LazyMerge, PendingFiles};
use crate::read::source::{MergeSource, SourceItem};
use crate::read::tombstones::Marker;

/// The items under a deletion after which sources seek past it. Walking fewer is cheaper.
const COVERED_ITEMS_BEFORE_SEEK: u32 = 8;

impl<'a, C: Consumer> ScanDriver<'a, C> {
    #[inline]
    pub(super) fn read_source(
        &mut self,
        source: &mut MergeSource,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let Some(header) = &source.partition else { return Ok(None) };
        self.read_partition(header, &mut source.cursor, slices)
    }

    pub(super) fn read_merged(
        &mut self,
        partitions: &mut PartitionScanner,
        merger: &mut RowMerger,
        pending: Option<&mut PendingFiles>,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let Some(header) = partitions.header_mut().take() else { return Ok(None) };
        merger.set_partition_deletion(header.deletion);
        merger.yield_shadowed_items();
        let lazy =
            pending.map(|files| LazyMerge::new(files, self.selector(&header.key), header.deletion));
        let status =
            self.read_partition(&header, &mut MergedRows { partitions, merger, lazy }, slices);
        // The slot differs from the one above if files have joined the merge.
        *partitions.header_mut() = Some(header);
        status
    }

    /// Feeds the rest of a partition to the consumer. Returns `None` if the read continues with the
    /// next partition.
    fn read_partition(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let mut flow = Flow::Continue;
        if !std::mem::replace(&mut slices.is_header_consumed, true) {
            self.access.has_advanced = true;
            flow = self.consumer.partition(header, self.progress.consumed.is_some())?;
            if flow == Flow::Continue && self.exceeds_tombstone_limit() {
                return Ok(Some(ReadStatus::TombstoneLimit));
            }
        }
        let has_candidates = self.candidates.is_some();
        while flow == Flow::Continue {
            if !slices.is_in_slice && !self.begin_slice(&header.key, rows, slices)? {
                break;
            }
            if self.progress.column_scan.is_some() {
                if let Some(batch_flow) = self.read_batch(header, rows, slices)? {
                    flow = batch_flow;
                    if slices.covered_items >= COVERED_ITEMS_BEFORE_SEEK {
                        slices.covered_items = 0;
                        rows.skip_shadowed(slices.slice(self.command));
                    }
                    if flow == Flow::Continue && self.access.budget.is_exhausted() {
                        return Err(Suspend::Yield);
                    }
                    continue;
                }
                if !self.access.sources.missing.is_empty() {
                    return Err(Suspend::NeedsBlocks);
                }
            }
            let (item, is_last) = match rows.next(&mut self.access.sources)? {
                SourceItem::Item(item) => (item, false),
                SourceItem::Last(item) => {
                    (item, !has_candidates && slices.index + 1 == self.command.slices.len())
                }
                SourceItem::NeedsBlocks => return Err(Suspend::NeedsBlocks),
                SourceItem::End => {
                    // Otherwise a run of empty slices would keep all their blocks pinned.
                    self.access.has_advanced = true;
                    slices.index += usize::from(!has_candidates);
                    slices.is_in_slice = false;
                    if let Some(visited) = &slices.visited {
                        self.progress.spend_work(CANDIDATE_WORK_UNITS);
                        if self.progress.work_remaining == 0 {
                            return self.pause(header, visited.clone()).map(Some);
                        }
                    }
                    continue;
                }
            };
            self.access.has_advanced = true;
            flow = self.consume(header, item, is_last, slices)?;
            if flow != Flow::Continue {
                break;
            }
            if self.exceeds_tombstone_limit() {
                return Ok(Some(ReadStatus::TombstoneLimit));
            }
            if self.progress.work_remaining == 0
                && let Some(progress) = self.progress_after(item)
            {
                return self.pause(header, progress).map(Some);
            }
            if is_last {
                break;
            }
            if slices.covered_items >= COVERED_ITEMS_BEFORE_SEEK {
                slices.covered_items = 0;
                rows.skip_shadowed(slices.slice(self.command));
            }
            if self.access.budget.is_exhausted() {
                return Err(Suspend::Yield);
            }
        }
        if flow != Flow::Stop {
            if self.is_pause_due_after_partition() && !self.exceeds_tombstone_limit() {
                return self.pause(header, PartitionProgress::Complete).map(Some);
            }
            self.progress.consumed = Some(PartitionProgress::Complete);
            flow = self.consumer.end_partition(header);
        }
        Ok(match flow {
            Flow::Stop => Some(ReadStatus::Stopped),
            _ => self.exceeds_tombstone_limit().then_some(ReadStatus::TombstoneLimit),
        })
    }

    /// Passes a merged batch to the consumer, and charges for it.
    pub(super) fn consume_merged(
        &mut self,
        scan: &ColumnScan,
        header: Option<&PartitionHeader>,
        mut merged: MergedBatch<'_>,
    ) -> Result<Flow> {
        let totals = merged.rows.totals;
        scan.record_batch(totals.counts);
        let batch = merged.select()?;
        let dead_rows = (totals.items - batch.row_count()).div_ceil(REJECTED_ROWS_PER_UNIT);
        self.access.has_advanced = true;
        self.access.budget.spend(batch.cost() + (dead_rows + totals.loose_bytes / 64) as u64);
        self.progress.spend_work((totals.items + totals.partitions) as u64);
        self.consumer.batch(header, &batch)
    }

    /// Passes a row or marker to the consumer, and charges for it.
    #[inline(always)]
    fn consume(
        &mut self,
        header: &PartitionHeader,
        item: UnfilteredRef<'_>,
        is_last: bool,
        slices: &mut SliceCursor,
    ) -> Result<Flow> {
        match item {
            UnfilteredRef::Row { position, row } => {
                let row = RowRef::parse(row)?;
                let bytes = row.selected_len(&self.command.columns);
                self.access.budget.spend_row(bytes);
                let size_units = match &self.progress.column_scan {
                    None => bytes as u64 / 64,
                    Some(scan) => {
                        scan.record_unbatched_row();
                        bytes as u64 / SCAN_BYTES_PER_UNIT
                    }
                };
                self.progress.spend_work(1 + size_units);
                let covering = match slices.open_deletion {
                    Deletion::NONE => header.deletion,
                    open_deletion => header.deletion.newer(open_deletion),
                };
                slices.covered_items += u32::from(!covering.is_none());
                let row = UnfilteredRow { position, row, covering, is_last };
                if bytes >= LARGE_ROW_BYTES {
                    return self.consume_large_row(header, row);
                }
                self.consumer.row(header, row)
            }
            UnfilteredRef::Marker { position, before, after } => {
                self.access.budget.spend_row(0);
                self.progress.spend_work(1);
                let opened = if self.command.reversed { before } else { after };
                let closed = std::mem::replace(&mut slices.open_deletion, opened);
                if opened == closed {
                    slices.covered_items += 1;
                } else {
                    slices.covered_items = 0;
                }
                self.consumer.marker(header, Marker { position, closed, opened })
            }
        }
    }

    #[cold]
    #[inline(never)]
    fn consume_large_row(
        &mut self,
        header: &PartitionHeader,
        row: UnfilteredRow<'_>,
    ) -> Result<Flow> {
        self.access.sources.blocks.reserve(row.row.bytes().len())?;
        block_in_place(|| self.consumer.row(header, row))
    }

    /// Starts the unread part of the next slice, or its next candidate. Returns `false` if there is
    /// none.
    #[inline]
    fn begin_slice(
        &mut self,
        key: &PartitionKey,
        rows: &mut impl PartitionRows,
        cursor: &mut SliceCursor,
    ) -> Result<bool, Suspend> {
        let ReadCommand { slices, reversed, .. } = self.command;
        while cursor.index < slices.len() {
            let slice = cursor.slice(self.command);
            let consumed = cursor.visited.as_ref().or(self.progress.consumed.as_ref());
            let mut unread = consumed.map(|consumed| consumed.remaining_slice(slice, *reversed));
            let mut range = unread.as_ref().unwrap_or(slice);
            if let Some(candidates) = self.candidates.as_mut().filter(|_| !range.is_empty()) {
                candidates.allow_guesses(self.progress.may_guess());
                let next = candidates.next_slice(key, range, *reversed, &mut self.access)?;
                let Some(next) = next else {
                    cursor.index += 1;
                    continue;
                };
                let visited = if *reversed { &next.start } else { &next.end };
                cursor.visited = Some(PartitionProgress::UpTo(visited.clone()));
                range = unread.insert(next);
            }
            if !range.is_empty() {
                rows.start_slice(range, *reversed);
                cursor.is_in_slice = true;
                cursor.open_deletion = Deletion::NONE;
                cursor.covered_items = 0;
                return Ok(true);
            }
            cursor.index += 1;
        }
        Ok(false)
    }

    #[inline]
    fn exceeds_tombstone_limit(&self) -> bool {
        self.consumer.tombstones().max > self.command.tombstones_max
    }
}
