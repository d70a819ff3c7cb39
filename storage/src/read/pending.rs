//! Opens the SSTables of a partition only when the merge reaches them.
//!
//! A read of the latest rows of a time series ends in the newest file, however many windows the table
//! has. Cassandra's `UnfilteredRowIteratorWithLowerBound` has the same purpose (CASSANDRA-8180).
//!
//! A file may wait until the merge is at its [entry position](SsTable::entry_position). That covers
//! its range tombstones, whose bounds count as positions. A file that may have a deletion or a
//! static row for the partition never waits. The merge therefore yields the same items as if all files
//! were open.

use std::sync::Arc;

use super::merge::RowMerger;
use super::partitions::PartitionScanner;
use super::selection::{Need, PartitionSelector, SkippedFiles, is_reached};
use super::source::{MergeSource, SeekStatus, SourceAccess, is_fully_shadowed};
use crate::error::Result;
use crate::model::{Deletion, PositionRange};
use crate::sstable::SsTable;

/// The files of a partition that the merge has not reached.
pub(super) struct PendingFiles {
    /// The index of the first one in [`PartitionSelector::files`].
    next: usize,
    /// The current slice, once one has started.
    slice: Option<PositionRange>,
    /// The sources that are being opened, and wait for blocks.
    opening: Vec<usize>,
    /// The most files to open at once. It doubles until the merge yields an item, so that
    /// overlapping files share their waits for the disk.
    batch_size: usize,
}

/// A merge that adds [`PendingFiles`] to its sources.
pub(super) struct LazyMerge<'a> {
    pending: &'a mut PendingFiles,
    selector: PartitionSelector<'a>,
    files: &'a [Arc<SsTable>],
    partition_deletion: Deletion,
    /// The entry position of the next file, unless that lies beyond the slice.
    bound: Option<&'a [u8]>,
}

impl PendingFiles {
    pub(super) fn starting_at(next: usize) -> PendingFiles {
        PendingFiles { next, slice: None, opening: Vec::new(), batch_size: 1 }
    }
}

impl<'a> LazyMerge<'a> {
    pub(super) fn new(
        pending: &'a mut PendingFiles,
        selector: PartitionSelector<'a>,
        partition_deletion: Deletion,
    ) -> LazyMerge<'a> {
        let files = selector.files();
        let mut merge = LazyMerge { pending, selector, files, partition_deletion, bound: None };
        merge.update_bound();
        merge
    }

    /// Starts a slice, which must follow the previous one in read order.
    pub(super) fn start_slice(&mut self, range: &PositionRange) {
        debug_assert!(self.pending.opening.is_empty(), "a slice ends after its files are open");
        self.pending.slice = Some(range.clone());
        self.update_bound();
    }

    /// Returns the position from which a file that has not joined the merge may have items.
    pub(super) fn first_unmerged(&self) -> Option<&'a [u8]> {
        if self.pending.opening.is_empty() { self.bound } else { Some(&[]) }
    }

    /// Like [`RowMerger::step`].
    pub(super) fn step(
        &mut self,
        partitions: &mut PartitionScanner,
        merger: &mut RowMerger,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        loop {
            if !self.pending.opening.is_empty() && !self.open(partitions, merger, access)? {
                return Ok(SeekStatus::NeedsBlocks);
            }
            match merger.step_before(self.bound, &mut partitions.sources, access)? {
                SeekStatus::Absent if self.bound.is_some() => {
                    self.select_reached(&mut partitions.sources, merger, access);
                }
                SeekStatus::Found => {
                    self.pending.batch_size = 1;
                    return Ok(SeekStatus::Found);
                }
                status => return Ok(status),
            }
        }
    }

    fn update_bound(&mut self) {
        self.bound = None;
        let (Some(table), Some(slice)) = (self.files.get(self.pending.next), &self.pending.slice)
        else {
            return;
        };
        let reversed = self.selector.command.reversed;
        let Some(entry) = table.entry_position(reversed) else {
            unreachable!("only files with rows or markers wait");
        };
        let is_beyond = if reversed { *entry < *slice.start } else { *entry >= *slice.end };
        self.bound = (!is_beyond).then_some(entry);
    }

    /// Passes over the next file, and over further ones that precede the merge's next item, until
    /// `opening` holds a batch.
    #[inline(never)]
    fn select_reached(
        &mut self,
        sources: &mut Vec<MergeSource>,
        merger: &RowMerger,
        access: &SourceAccess<'_>,
    ) {
        let reversed = self.selector.command.reversed;
        let mut skipped = SkippedFiles::default();
        while self.bound.is_some() && self.pending.opening.len() < self.pending.batch_size {
            let table = &self.files[self.pending.next];
            let next_position = merger.next_position(sources);
            if next_position.is_some_and(|position| !is_reached(table, position, reversed)) {
                break;
            }
            let slice = self.slice();
            let start = if reversed { &slice.end } else { &slice.start };
            let is_this = |source: &MergeSource| {
                source.sstable().map(SsTable::handle) == Some(table.handle())
            };
            let is_open_for_header =
                table.stats().has_partition_headers() && sources.iter().any(is_this);
            if !is_open_for_header && is_fully_shadowed(table, self.partition_deletion) {
                self.selector.metrics.skipped_by_timestamp.add(1);
            } else if !is_open_for_header
                && let Some((metadata, probe)) =
                    self.selector.probe(table, Need::RowsFrom(start), access.blocks, &mut skipped)
            {
                self.pending.opening.push(sources.len());
                sources.push(self.selector.open(table, metadata, probe));
            }
            self.pending.next += 1;
            self.update_bound();
        }
        self.pending.batch_size = self.pending.batch_size.saturating_mul(2);
        skipped.record(self.selector.metrics);
    }

    /// Adds the sources in `opening` to the merge. Returns `false` if blocks are missing.
    #[inline(never)]
    fn open(
        &mut self,
        partitions: &mut PartitionScanner,
        merger: &mut RowMerger,
        access: &mut SourceAccess<'_>,
    ) -> Result<bool> {
        let PartitionSelector { key, command, metrics, .. } = self.selector;
        let mut queue_index = 0;
        while let Some(&index) = self.pending.opening.get(queue_index) {
            let source = &mut partitions.sources[index];
            match source.seek(key, Some(command), access)? {
                SeekStatus::NeedsBlocks => {
                    queue_index += 1;
                    continue;
                }
                SeekStatus::Absent if source.is_filtered_out() => metrics.skipped_by_filter.add(1),
                SeekStatus::Absent => {}
                SeekStatus::Found => {
                    source.start_slice(self.slice(), command.reversed);
                    partitions.participants.push(index);
                    merger.add_participant(index);
                }
            }
            self.pending.opening.swap_remove(queue_index);
            if source.large_block_bytes() > 0 {
                access.reserve_blocks(&partitions.sources)?;
            }
        }
        Ok(self.pending.opening.is_empty())
    }

    fn slice(&self) -> &PositionRange {
        let Some(slice) = &self.pending.slice else {
            unreachable!("files are reached only within a slice");
        };
        slice
    }
}
