//! Iteration over partitions across all sources, by key or by range.

use std::sync::Arc;

use smallvec::SmallVec;

use super::batch::{BatchLimit, ColumnScan};
use super::batch_merge::{BatchMerge, BatchRows, PartitionInput, PartitionLane};
use super::command::ReadCommand;
use super::merge::merge_selected;
use super::merged_batch::MergedBatch;
use super::overwrite::{Overwrite, overwritable_slice};
use super::selection::{SkippedFiles, SourceDecision};
use super::source::{MergeSource, SeekStatus, SourceAccess, SourceCursor, is_fully_shadowed};
use crate::engine::{TableView, UnreadableSsTable};
use crate::error::{Error, Result};
use crate::memtable::Memtable;
use crate::metrics::Metrics;
use crate::model::{
    Deletion, LARGE_ROW_BYTES, LogPosition, PartitionBound, PartitionHeader, PartitionKey,
    PartitionKeyRef, PositionRange, RowRef, Slice,
};
use crate::sstable::{Excerpt, SsTable, partition_point};

/// The total size of large blocks that sources may hold until the scan reaches their partitions.
const WAITING_BLOCK_BYTES_MAX: usize = 8 << 20;

/// The files of which a read keeps a decoded column block for its next partitions.
const KEPT_EXCERPTS_MAX: usize = 16;

/// The sources of a read, and the subset that contains the current partition.
#[derive(Default)]
pub(crate) struct PartitionScanner {
    pub(crate) sources: Vec<MergeSource>,
    /// Sources that contain the current partition.
    pub(crate) participants: Vec<usize>,
    /// For a range, the sources positioned on later partitions, sorted with the next one last.
    sorted_sources: Vec<usize>,
    /// The merged header of the current partition, if it has several sources.
    merged_header: Option<PartitionHeader>,
    /// For a range, the SSTables whose first key has not been reached, in descending key order.
    pending_sstables: Vec<Arc<SsTable>>,
    /// Unreadable SSTables that overlap the range.
    unreadable: Vec<Arc<UnreadableSsTable>>,
    /// Sources that must seek before the next partition is known.
    to_seek: Vec<usize>,
    /// Whether any SSTable of a range has a large row.
    has_large_rows: bool,
    /// Set if a range reads its column blocks by columns.
    pub(super) column_scan: Option<Arc<ColumnScan>>,
    /// Present once a batch has been merged.
    pub(super) batch_rows: Option<Box<BatchRows>>,
    /// The latest column blocks of the files that the current lookup does not read.
    #[expect(clippy::vec_box, reason = "they move between cursors, and are large")]
    excerpts: Vec<Box<Excerpt>>,
    /// Newest log position of any memtable partition visited.
    pub(crate) newest_log_position: LogPosition,
}

impl PartitionScanner {
    /// Removes the sources of the last lookup. Keys in token order often share a block, so the column
    /// blocks that those have decoded are kept.
    pub(super) fn end_lookup(&mut self) {
        for source in &mut self.sources {
            if let SourceCursor::SsTable(cursor) = &mut source.cursor
                && let Some(excerpt) = cursor.take_excerpt()
            {
                self.excerpts.retain(|other| other.table() != excerpt.table());
                if self.excerpts.len() == KEPT_EXCERPTS_MAX {
                    self.excerpts.remove(0);
                }
                self.excerpts.push(excerpt);
            }
        }
        self.sources.clear();
    }

    #[inline(never)]
    fn pass_on_excerpts(&mut self) {
        for source in &mut self.sources {
            let SourceCursor::SsTable(cursor) = &mut source.cursor else { continue };
            let table = cursor.table().handle();
            if let Some(index) = self.excerpts.iter().position(|excerpt| excerpt.table() == table) {
                cursor.inherit(self.excerpts.remove(index));
            }
        }
    }

    /// Starts a lookup of one partition in `sources`, which must have been selected for its key.
    pub(crate) fn begin_lookup(&mut self) {
        // Newest first, so that a deletion or an overwrite is found before the data it shadows.
        self.sources.sort_by_key(|source| {
            std::cmp::Reverse(source.sstable().map_or(i64::MAX, |t| t.stats().max_timestamp))
        });
        if !self.excerpts.is_empty() {
            self.pass_on_excerpts();
        }
        self.participants.clear();
        self.to_seek.clear();
        self.to_seek.extend(0..self.sources.len());
    }

    /// Starts a lookup of a partition that only `source` can contain.
    pub(crate) fn begin_single_source_lookup(&mut self, source: MergeSource) {
        self.sources.clear();
        self.participants.clear();
        self.to_seek.clear();
        if source.partition.is_some() {
            self.newest_log_position = self.newest_log_position.max(source.newest_log_position());
            self.participants.push(0);
        } else {
            self.to_seek.push(0);
        }
        self.sources.push(source);
    }

    /// Opens the partition selected by `begin_lookup` or `begin_single_source_lookup`.
    pub(crate) fn open_partition(
        &mut self,
        key: &PartitionKey,
        command: &ReadCommand,
        access: &mut SourceAccess<'_>,
        metrics: &Metrics,
    ) -> Result<SeekStatus> {
        let slices = &command.slices;
        let mut deletion = self.newest_deletion();
        let mut queue_index = 0;
        while let Some(&index) = self.to_seek.get(queue_index) {
            let table = self.sources[index].sstable();
            let mut is_skipped = table.is_some_and(|table| is_fully_shadowed(table, deletion));
            if !is_skipped && let Some(slice) = table.and_then(|t| overwritable_slice(t, slices)) {
                // Wait for the newer sources, which may make this disk read unnecessary.
                if queue_index > 0 || !self.read_overwrites(slice, access)? {
                    return Ok(SeekStatus::NeedsBlocks);
                }
                is_skipped = self.is_overwritten(index);
            }
            let source = &mut self.sources[index];
            if is_skipped {
                metrics.skipped_by_timestamp.add(1);
                self.to_seek.remove(queue_index);
                continue;
            }
            match source.seek(key, Some(command), access)? {
                SeekStatus::NeedsBlocks => {
                    queue_index += 1;
                    continue;
                }
                SeekStatus::Absent if source.is_filtered_out() => metrics.skipped_by_filter.add(1),
                SeekStatus::Absent => {}
                SeekStatus::Found => {
                    self.newest_log_position =
                        self.newest_log_position.max(source.newest_log_position());
                    self.participants.push(index);
                    deletion = deletion.newer(source.deletion());
                    if source.large_block_bytes() > 0 {
                        access.reserve_blocks(&self.sources)?;
                    }
                }
            }
            self.to_seek.remove(queue_index);
        }
        if !self.to_seek.is_empty() {
            return Ok(SeekStatus::NeedsBlocks);
        }
        self.finish_positioning(access)
    }

    /// Enters a partition that no source has so far, although a file that is opened later may.
    pub(super) fn enter_empty_partition(&mut self, key: &PartitionKey) {
        debug_assert!(self.participants.is_empty(), "the header of a participant would be lost");
        let key = key.clone();
        self.merged_header =
            Some(PartitionHeader { key, deletion: Deletion::NONE, static_row: None });
    }

    /// Determines what each participant overwrites. Returns `false` if blocks are missing.
    fn read_overwrites(
        &mut self,
        slice: &PositionRange,
        access: &mut SourceAccess<'_>,
    ) -> Result<bool> {
        for &index in &self.participants {
            let source = &mut self.sources[index];
            if source.overwrite.is_none() {
                let Some(overwrite) = Overwrite::read(source, slice, access)? else {
                    return Ok(false);
                };
                source.overwrite = Some(overwrite);
            }
        }
        Ok(true)
    }

    fn is_overwritten(&self, index: usize) -> bool {
        let mut overwrites =
            self.participants.iter().filter_map(|&newer| self.sources[newer].overwrite);
        self.sources[index]
            .sstable()
            .is_some_and(|table| overwrites.any(|newer| newer.hides(table)))
    }

    /// Returns the number of SSTable sources that their filters have not excluded.
    pub(crate) fn sstable_count(&self) -> usize {
        let sstables = self.sources.iter().filter(|source| source.sstable().is_some());
        sstables.filter(|source| !source.is_filtered_out()).count()
    }

    fn newest_deletion(&self) -> Deletion {
        let deletions = self.participants.iter().map(|&index| self.sources[index].deletion());
        deletions.fold(Deletion::NONE, Deletion::newer)
    }

    /// Starts a scan of the partitions between two bounds.
    pub(crate) fn begin_range(
        &mut self,
        view: &TableView,
        start: &PartitionBound,
        end: &PartitionBound,
        command: &ReadCommand,
        metrics: &Metrics,
    ) {
        self.sources.clear();
        self.sources
            .extend(view.memtables().map(|memtable| MergeSource::from_memtable(memtable.clone())));
        self.pending_sstables.clear();
        let mut skipped = SkippedFiles::default();
        for table in view.sstables.list() {
            let decision = SourceDecision::for_range(table, start, end, command);
            if decision == SourceDecision::Read {
                self.pending_sstables.push(table.clone());
            }
            skipped.count(decision);
        }
        skipped.record(metrics);
        let unreadable = view.unreadable.iter().filter(|file| file.overlaps(start, end));
        self.unreadable = unreadable.cloned().collect();
        self.has_large_rows = self.pending_sstables.iter().any(|table| has_large_row(table));
        self.pending_sstables.sort_by(|a, b| first_key(b).cmp(&first_key(a)));
        self.participants.clear();
        self.sorted_sources.clear();
        self.to_seek = (0..self.sources.len()).collect();
    }

    /// Starts a scan of all partitions in `memtables` and `sstables`.
    pub(crate) fn begin_all(
        &mut self,
        memtables: Vec<Arc<Memtable>>,
        mut sstables: Vec<Arc<SsTable>>,
    ) {
        sstables.sort_by(|a, b| first_key(b).cmp(&first_key(a)));
        *self = PartitionScanner {
            to_seek: (0..memtables.len()).collect(),
            sources: memtables.into_iter().map(MergeSource::from_memtable).collect(),
            has_large_rows: sstables.iter().any(|table| has_large_row(table)),
            pending_sstables: sstables,
            newest_log_position: self.newest_log_position,
            ..PartitionScanner::default()
        };
    }

    /// Returns the SSTables that the scan has yet to append to `sources`, in that order.
    pub(crate) fn unopened(&self) -> impl Iterator<Item = &Arc<SsTable>> {
        self.pending_sstables.iter().rev()
    }

    /// Advances to the next partition, or to the first after `start` on the first call. Later calls
    /// may pass any `start` up to the current position.
    pub(crate) fn open_next(
        &mut self,
        start: &PartitionBound,
        end: &PartitionBound,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        loop {
            if !self.seek_pending(start, access)? {
                return Ok(SeekStatus::NeedsBlocks);
            }
            let next_key = self.sorted_sources.last().and_then(|next| self.sources[*next].key());
            // Open an SSTable only when the scan reaches its first key.
            let is_due = self.pending_sstables.last().is_some_and(|table| {
                next_key.is_none_or(|next_key| first_key(table) <= Some(next_key))
            });
            if is_due && let Some(table) = self.pending_sstables.pop() {
                self.to_seek.push(self.sources.len());
                self.sources.push(match &self.column_scan {
                    Some(scan) => MergeSource::for_scan(&table, scan),
                    None => MergeSource::from_sstable(&table),
                });
                continue;
            }
            // The scan must not pass the start of an unreadable SSTable.
            let is_reached = |file: &&Arc<UnreadableSsTable>| {
                next_key.is_none_or(|next_key| file.tokens.0 <= next_key.token)
            };
            if let Some(file) = self.unreadable.iter().find(is_reached) {
                return Err(file.error());
            }
            if next_key.is_none_or(|next_key| !end.cmp_key(next_key.as_ref()).is_gt()) {
                return Ok(SeekStatus::Absent);
            }
            self.select_next_partition();
            if self.has_large_rows && self.reload_participants() {
                continue;
            }
            return self.finish_positioning(access);
        }
    }

    /// Makes the unloaded participants seek again, and returns the others to `sorted_sources`. Does
    /// nothing, and returns `false`, if all are loaded.
    #[cold]
    fn reload_participants(&mut self) -> bool {
        if !self.participants.iter().any(|index| self.sources[*index].is_unloaded) {
            return false;
        }
        while let Some(index) = self.participants.pop() {
            if self.sources[index].is_unloaded {
                self.to_seek.push(index);
            } else {
                self.sorted_sources.push(index);
            }
        }
        true
    }

    /// Unloads the sources with the latest partitions, and reserves memory for the others. Otherwise
    /// a scan would hold one large block of every SSTable.
    #[cold]
    fn limit_large_blocks(&mut self, access: &SourceAccess<'_>) -> Result<()> {
        let Some(&first) = self.sorted_sources.last() else { return Ok(()) };
        let mut next_bytes = 0;
        let mut waiting_bytes = 0;
        for &index in self.sorted_sources.iter().rev() {
            let bytes = self.sources[index].large_block_bytes();
            if self.sources[index].key() == self.sources[first].key() {
                next_bytes += bytes;
            } else if waiting_bytes + bytes <= WAITING_BLOCK_BYTES_MAX {
                waiting_bytes += bytes;
            } else {
                self.sources[index].unload();
            }
        }
        access.blocks.reserve(next_bytes + waiting_bytes)
    }

    /// Makes the sources positioned on the next partition the participants.
    #[inline(always)]
    fn select_next_partition(&mut self) {
        self.participants.clear();
        while let Some(&next) = self.sorted_sources.last() {
            if let Some(&first) = self.participants.first()
                && self.sources[next].key() != self.sources[first].key()
            {
                break;
            }
            self.sorted_sources.pop();
            self.participants.push(next);
            self.newest_log_position =
                self.newest_log_position.max(self.sources[next].newest_log_position());
        }
        // Sources with equal keys are in arbitrary order in `sorted_sources`.
        if self.participants.len() > 1 {
            self.participants.sort_unstable();
        }
    }

    /// Merges the current partition and those after it, up to `end`, into one batch of their rows in
    /// `slice`. Returns `None` if the current one must be read by itself. Otherwise
    /// [`PartitionScanner::skip_partition`] moves past all of them.
    pub(super) fn merge_partitions<'a>(
        &'a mut self,
        scan: &'a ColumnScan,
        end: &PartitionBound,
        slice: &PositionRange,
        access: &SourceAccess<'_>,
        limit: BatchLimit,
    ) -> Result<Option<MergedBatch<'a>>> {
        if !self.unreadable.is_empty() || self.header()?.static_row.is_some() {
            return Ok(None);
        }
        let rows = self.batch_rows.get_or_insert_default();
        let mut merge = BatchMerge::new(scan, access, limit, rows);
        let mut lanes = SmallVec::<PartitionLane<'_>, 8>::new();
        let unopened_key = self.pending_sstables.last().and_then(|table| first_key(table));
        let mut end_key =
            unopened_key.into_iter().chain(scan.end.as_ref().map(|end| &end.partition)).min();
        for &index in self.participants.iter().chain(&self.sorted_sources) {
            let source = &self.sources[index];
            let (input, partitions) = match (&source.cursor, source.scan_block()) {
                (SourceCursor::Columns(cursor), Some(block)) => {
                    (PartitionInput::Block(block), cursor.unread_partitions()?)
                }
                (SourceCursor::Memtable(memtable), _) => {
                    (PartitionInput::Memtable(memtable), 0..memtable.upcoming_count())
                }
                _ => {
                    end_key = end_key.into_iter().chain(source.key()).min();
                    continue;
                }
            };
            let lane = merge.add_lane(index);
            lanes.push(PartitionLane { lane, input, partitions, is_bounded: false });
        }
        let is_included = |key: PartitionKeyRef<'_>| {
            end.cmp_key(key).is_gt() && end_key.is_none_or(|end| key < end.as_ref())
        };
        let mut starts = SmallVec::<usize, 8>::new();
        for PartitionLane { input, partitions, is_bounded, .. } in &mut lanes {
            starts.push(partitions.start);
            *is_bounded = !is_included(input.key(partitions.end - 1)?);
            if *is_bounded {
                partitions.end =
                    partition_point(partitions.clone(), |index| input.key(index).map(is_included))?;
            }
        }
        merge.add_partitions(&mut lanes, (*slice != scan.full_slice).then_some(slice))?;
        if rows.totals.partitions == 0 {
            return Ok(None);
        }

        let ends: SmallVec<usize, 8> =
            lanes.into_iter().map(|lane| lane.partitions.start).collect();
        for ((&index, start), end) in rows.sources[1..].iter().zip(starts).zip(ends) {
            if start == end {
                continue;
            }
            match &mut self.sources[index].cursor {
                SourceCursor::Columns(cursor) => cursor.skip_to_partition(end - 1),
                SourceCursor::Memtable(memtable) => {
                    let newest = memtable.skip_to_partition(end - 1);
                    self.newest_log_position = self.newest_log_position.max(newest);
                }
                SourceCursor::SsTable(_) => unreachable!("a cursor of rows has no lane"),
            }
            if let Some(place) = self.sorted_sources.iter().position(|other| *other == index) {
                self.participants.push(self.sorted_sources.remove(place));
            }
        }
        Ok(Some(MergedBatch::new(rows, &self.sources, scan)))
    }

    /// Moves past the current partition of a range.
    #[inline(always)]
    pub(crate) fn skip_partition(&mut self) {
        while let Some(index) = self.participants.pop() {
            self.to_seek.push(index);
        }
    }

    /// Drops the participants whose source index matches `is_excluded` from the current partition.
    pub(crate) fn exclude_sources(
        &mut self,
        is_excluded: impl Fn(usize) -> bool,
        access: &SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        self.to_seek.extend(self.participants.extract_if(.., |index| is_excluded(*index)));
        self.finish_positioning(access)
    }

    #[inline(always)]
    fn seek_pending(
        &mut self,
        start: &PartitionBound,
        access: &mut SourceAccess<'_>,
    ) -> Result<bool> {
        let mut queue_index = 0;
        while let Some(&index) = self.to_seek.get(queue_index) {
            match self.sources[index].seek_next(start, access)? {
                SeekStatus::NeedsBlocks => {
                    queue_index += 1;
                    continue;
                }
                SeekStatus::Absent => self.sources[index].release_blocks(),
                SeekStatus::Found => self.insert_ordered(index),
            }
            self.to_seek.swap_remove(queue_index);
            if self.has_large_rows && self.sources[index].large_block_bytes() > 0 {
                self.limit_large_blocks(access)?;
            }
        }
        Ok(self.to_seek.is_empty())
    }

    #[inline(always)]
    fn insert_ordered(&mut self, index: usize) {
        let key = self.sources[index].key();
        let is_later = |other_index: &usize| self.sources[*other_index].key() > key;
        let queue_index = match self.sorted_sources.last() {
            Some(next) if !is_later(next) => self.sorted_sources.partition_point(is_later),
            _ => self.sorted_sources.len(),
        };
        self.sorted_sources.insert(queue_index, index);
    }

    /// Starts a slice in all participants.
    pub(crate) fn start_slice(&mut self, range: &PositionRange, reversed: bool) {
        for &index in &self.participants {
            self.sources[index].start_slice(range, reversed);
        }
    }

    /// Merges the participants' partition headers if there are several, and returns the status.
    #[inline(always)]
    fn finish_positioning(&mut self, access: &SourceAccess<'_>) -> Result<SeekStatus> {
        if self.participants.len() > 1 {
            self.merged_header = self.merge_headers(access)?;
        }
        Ok(if self.participants.is_empty() { SeekStatus::Absent } else { SeekStatus::Found })
    }

    /// Merges the partition deletions and static rows of the participants.
    fn merge_headers(&self, access: &SourceAccess<'_>) -> Result<Option<PartitionHeader>> {
        let headers = self.participants.iter();
        let headers = headers.filter_map(|&index| self.sources[index].partition.as_ref());
        let Some(first) = headers.clone().next() else { return Ok(None) };
        let deletion = self.newest_deletion();
        let mut rows = Vec::new();
        for row in headers.filter_map(|header| header.static_row.as_ref()) {
            rows.push(RowRef::parse(row)?);
        }
        let mut merged = Vec::new();
        let is_non_empty =
            !rows.is_empty() && merge_selected(&rows, deletion, access, &mut merged)?;
        let static_row = is_non_empty.then(|| Slice::from(merged));
        Ok(Some(PartitionHeader { key: first.key.clone(), deletion, static_row }))
    }

    /// Returns the source of the current partition, if there is exactly one.
    #[inline(always)]
    pub(crate) fn only_participant(&mut self) -> Option<&mut MergeSource> {
        let [index] = self.participants.as_slice() else { return None };
        self.sources.get_mut(*index)
    }

    /// Returns the slot that holds [`PartitionScanner::header`].
    pub(super) fn header_mut(&mut self) -> &mut Option<PartitionHeader> {
        match self.participants.as_slice() {
            [index] => &mut self.sources[*index].partition,
            _ => &mut self.merged_header,
        }
    }

    /// Returns a copy of [`PartitionScanner::header`] that takes over its static row, so that the
    /// caller can free it.
    pub(crate) fn take_header(&mut self) -> Result<PartitionHeader> {
        let header = self.header()?.clone();
        if let Some(original) = self.header_mut() {
            original.static_row = None;
        }
        Ok(header)
    }

    /// Returns the merged header of the current partition. Fails if there is none.
    #[inline(always)]
    pub(crate) fn header(&self) -> Result<&PartitionHeader> {
        let header = match self.participants.as_slice() {
            [index] => self.sources[*index].partition.as_ref(),
            _ => self.merged_header.as_ref(),
        };
        header.ok_or_else(|| Error::invalid("scanner is not positioned on a partition"))
    }
}

fn has_large_row(table: &SsTable) -> bool {
    table.stats().largest_row_bytes >= LARGE_ROW_BYTES as u64
}

fn first_key(table: &SsTable) -> Option<&PartitionKey> {
    table.stats().keys.as_ref().map(|(first, _)| first)
}
