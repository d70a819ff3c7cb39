//! Execution of a replica read: consumes the storage iterator into a page, tombstones included.

use std::ops::Range;

use arc_swap::ArcSwap;

use super::command::{DigestEnd, PagingPosition, ReplicaCommand};
use super::writer::PageWriter;
use crate::engine::{ReadTracker, TableView};
use crate::error::{Error, Result};
use crate::index::IndexedRow;
use crate::model::{
    Deletion, LogPosition, PartitionHeader, ReadScope, RowRef, Slice, live_row_ref,
};
use crate::read::{
    BatchOptions, BlockCounts, Budget, ColumnScan, Consumer, Flow, LiveRowState, LiveRows, Marker,
    PartitionProgress, Partitions, ReadCommand, ReadContext, ReadStatus, RowBatch, RowFilter,
    RowSelection, ScanDigest, Sink, TombstoneCount, UnfilteredIterator, UnfilteredRow, uses_index,
};

/// A replica read in progress and, once it finishes, its page.
pub struct ReplicaRead {
    command: ReplicaCommand,
    pub(crate) iterator: UnfilteredIterator,
    page: PageState,
    progress: PageProgress,
    pub(crate) tracker: ReadTracker,
    /// The `resume_from` of the command.
    start: Option<Box<PagingPosition>>,
    is_restarted: bool,
}

enum PageState {
    NotStarted,
    Writing(PageWriter),
    /// The page will be a digest of the scan.
    Hashing(Box<LiveRowState>),
    Finished(Vec<u8>),
    /// The read failed or exceeded the tombstone limit.
    Failed,
}

/// The work of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanCounts {
    /// Live rows, including those that a filter rejected.
    pub rows: u64,
    /// Tombstones.
    pub tombstones: u64,
}

/// The counts that determine where a page ends.
#[derive(Default)]
struct PageProgress {
    live_rows: u64,
    /// Live rows that the filter rejected.
    filtered_rows: u64,
    tombstones: TombstoneCount,
    /// Live rows in the current partition, including earlier pages.
    partition_rows: u32,
    /// Whether the partition has a live static row and no live row so far.
    is_static_only: bool,
    stopped_at: Option<PagingPosition>,
    /// Holds the live part of a row while it is filtered.
    scratch: Vec<u8>,
}

impl ReplicaRead {
    /// Creates a read for `command`.
    pub fn new(mut command: ReplicaCommand) -> ReplicaRead {
        let mut progress = PageProgress::default();
        let start = command.resume_from.clone().map(Box::new);
        let mut iterator = match command.resume_from.take() {
            None => UnfilteredIterator::default(),
            Some(from) if from.partition_rows >= command.read.rows_per_partition_max => {
                UnfilteredIterator::resume(from.key, PartitionProgress::Complete)
            }
            Some(from) => {
                progress.partition_rows = from.partition_rows;
                UnfilteredIterator::resume(from.key, from.progress)
            }
        };
        iterator.limit_work(command.work_max);
        let page = PageState::NotStarted;
        let tracker = ReadTracker::default();
        ReplicaRead { command, iterator, page, progress, tracker, start, is_restarted: false }
    }

    /// Discards the progress of the read, even after a failure.
    pub fn restart(&mut self) {
        let command = ReplicaCommand {
            resume_from: self.start.take().map(|start| *start),
            ..self.command.clone()
        };
        *self = ReplicaRead { is_restarted: true, ..ReplicaRead::new(command) };
    }

    /// Returns whether [`ReplicaRead::restart`] has been called.
    pub fn is_restarted(&self) -> bool {
        self.is_restarted
    }

    /// Adopts the metrics state of a read started with a cursor, so that both count as one.
    pub fn with_tracker(self, tracker: ReadTracker) -> ReplicaRead {
        ReplicaRead { tracker, ..self }
    }

    /// Returns the command being executed.
    pub fn command(&self) -> &ReplicaCommand {
        &self.command
    }

    /// Returns the newest log position of any memtable partition read. The response must be held
    /// until the engine's acknowledged position reaches it.
    pub fn newest_log_position(&self) -> LogPosition {
        self.iterator.progress().newest_log_position
    }

    /// Returns the number of live rows in the page so far.
    pub fn live_rows(&self) -> u64 {
        self.progress.live_rows
    }

    /// Returns the count that the tombstone thresholds apply to: that of the range, or the highest
    /// of any listed partition.
    pub fn tombstones(&self) -> u64 {
        self.progress.tombstones.max
    }

    /// Returns the rows and tombstones scanned so far.
    pub fn scanned(&self) -> ScanCounts {
        let PageProgress { live_rows, filtered_rows, tombstones, .. } = self.progress;
        ScanCounts { rows: live_rows + filtered_rows, tombstones: tombstones.total }
    }

    /// Returns the column blocks that the read has visited.
    pub fn block_counts(&self) -> BlockCounts {
        self.iterator.block_counts()
    }

    /// Returns the position at which a limit ended the page, or `None` if the read is in progress
    /// or complete.
    pub fn stopped_at(&self) -> Option<&PagingPosition> {
        self.progress.stopped_at.as_ref()
    }

    /// Returns the page once the read has returned `ReadStatus::Done` or `ReadStatus::Stopped`.
    pub fn page(&self) -> Option<&[u8]> {
        if let PageState::Finished(page) = &self.page { Some(page) } else { None }
    }

    /// Consumes the read and returns its page.
    pub fn into_page(self) -> Option<Vec<u8>> {
        if let PageState::Finished(page) = self.page { Some(page) } else { None }
    }

    /// Runs until the budget is exhausted, blocks are missing, or the page is finished.
    /// `gc_before` returns the deletion time below which the page omits tombstones.
    pub(crate) fn run(
        &mut self,
        view: &ArcSwap<TableView>,
        gc_before: impl FnOnce(&ReadCommand) -> i64,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        if self.command.digest_until.is_some() {
            return self.run_digest(view, budget, context);
        }
        let ReplicaRead { command, iterator, page, progress, .. } = self;
        let view = iterator.view(view);
        if matches!(page, PageState::NotStarted) {
            let gc_before = gc_before(&command.read);
            let writer = PageWriter::new(command, context.time, gc_before, &view.dropped_columns);
            *page = PageState::Writing(writer);
        }
        let PageState::Writing(writer) = page else {
            return Err(Error::invalid("replica read resumed after it ended"));
        };
        let partition_progress = PartitionProgress::Complete;
        let rows_before = progress.live_rows;
        let (filter, list_end) = match &command.read.selection {
            RowSelection::All => (None, None),
            RowSelection::Filter(filter) => (Some(&**filter), None),
            RowSelection::Listed(list) => (None, list.end.as_ref()),
        };
        let mut consumer = PageConsumer {
            command,
            scope: command.read.scope(context.time, &view.dropped_columns),
            filter,
            omits_tombstones: filter.is_some_and(RowFilter::has_row_predicates),
            list_end,
            writer,
            progress,
            partition_progress,
        };
        let mut outcome = iterator.run(&view, &command.read, &mut consumer, budget, context);
        context.metrics.read_rows.add(progress.live_rows - rows_before);
        if let (Ok(ReadStatus::Done), Some(end)) = (&outcome, list_end) {
            // This replica lacks the last listed partition.
            writer.end_partition_for_stop(&end.key, &end.progress);
            (progress.stopped_at, outcome) = (Some(end.clone()), Ok(ReadStatus::Stopped));
        }
        match &outcome {
            Ok(ReadStatus::NeedsBlocks(_) | ReadStatus::Yield) => {}
            Ok(ReadStatus::Done) => *page = PageState::Finished(writer.finish(true)),
            Ok(ReadStatus::Stopped) => *page = PageState::Finished(writer.finish(false)),
            Ok(ReadStatus::TombstoneLimit) | Err(_) => *page = PageState::Failed,
        }
        outcome
    }

    #[inline(never)]
    fn run_digest(
        &mut self,
        view: &ArcSwap<TableView>,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        let ReplicaRead {
            command: ReplicaCommand { read: command, digest_until, .. },
            iterator,
            page,
            ..
        } = self;
        if matches!(page, PageState::NotStarted) {
            let mut digest = Box::<ScanDigest>::default();
            if let Some(DigestEnd::Position(end)) = digest_until {
                digest.end = Some(end.clone());
            }
            #[cfg(any(test, feature = "fault-injection"))]
            digest.inject(context.injected_fault, command);
            let mut state = Box::<LiveRowState>::default();
            state.digest = Some(digest);
            *page = PageState::Hashing(state);
        }
        let PageState::Hashing(state) = page else {
            return Err(Error::invalid("replica read resumed after it ended"));
        };
        let view = iterator.view(view);
        let options = BatchOptions {
            filter: None,
            takes_whole_partitions: true,
            reads_to_end: true,
            tombstone_threshold: None,
        };
        let scope = command.scope(context.time, &view.dropped_columns);
        let mut consumer = LiveRows { state, command, scope, sink: &mut IgnoredRows(options) };
        let outcome = iterator.run(&view, command, &mut consumer, budget, context);
        match &outcome {
            Ok(ReadStatus::NeedsBlocks(_) | ReadStatus::Yield) => {}
            Ok(ReadStatus::Done | ReadStatus::Stopped) => {
                let digest = state.digest.as_ref().filter(|_| iterator.paused_at().is_none());
                *page = PageState::Finished(
                    digest.map_or(Vec::new(), |digest| digest.sum.to_be_bytes().into()),
                );
            }
            Ok(ReadStatus::TombstoneLimit) | Err(_) => *page = PageState::Failed,
        }
        outcome
    }
}

/// The sink of a read that only computes a digest.
struct IgnoredRows(BatchOptions);

impl Sink for IgnoredRows {
    fn row(&mut self, _: &[u8], _: RowRef<'_>) -> Flow {
        Flow::Continue
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        Some(&self.0)
    }

    fn batch(&mut self, _: &RowBatch<'_>) -> Flow {
        Flow::Continue
    }
}

/// A [`Consumer`] that writes a page and ends it at the command's limits.
struct PageConsumer<'a> {
    command: &'a ReplicaCommand,
    scope: ReadScope<'a>,
    filter: Option<&'a dyn RowFilter>,
    /// Whether the page holds only matching rows and the headers of their partitions.
    omits_tombstones: bool,
    /// The position at which a page of listed rows stops.
    list_end: Option<&'a PagingPosition>,
    writer: &'a mut PageWriter,
    progress: &'a mut PageProgress,
    /// The part of the current partition that has been read, reported when the partition ends.
    partition_progress: PartitionProgress,
}

impl PageConsumer<'_> {
    fn end_partition_at(&mut self, partition_progress: PartitionProgress) -> Flow {
        self.partition_progress = partition_progress;
        Flow::NextPartition
    }

    /// Writes at least the first of `rows`, which the filter has selected, and removes them.
    fn write_selected(
        &mut self,
        header: &PartitionHeader,
        batch: &RowBatch<'_>,
        rows: &mut Range<usize>,
    ) -> Result<Flow> {
        let first = rows.start;
        if !batch.is_filtered() || !batch.is_plain(first) || !self.writer.is_partition_started {
            rows.start += 1;
            return self.row(header, batch.unfiltered_row(first, &mut Vec::with_capacity(256))?);
        }
        let plain_end = rows.clone().find(|row| !batch.is_plain(*row)).unwrap_or(rows.end);
        rows.start = self.writer.write_plain_rows(batch, first..plain_end, self.command)?;
        self.count_live_rows((rows.start - first) as u32);
        if self.writer.is_full(self.command) {
            let position = batch.position(rows.start - 1)?;
            return Ok(self.end_partition_at(PartitionProgress::after_row(position, false)));
        }
        Ok(Flow::Continue)
    }

    #[inline]
    fn count_live_rows(&mut self, count: u32) {
        self.progress.partition_rows = self.progress.partition_rows.saturating_add(count);
        self.progress.is_static_only = false;
        self.progress.live_rows += u64::from(count);
        self.writer.live_rows += u64::from(count);
    }

    /// Tests the live part of a row, or of the static row if `position` is empty. Counts the
    /// tombstones of a clustered row that does not match.
    fn matches(
        &mut self,
        filter: &dyn RowFilter,
        header: &PartitionHeader,
        (position, row, covering): (&[u8], Option<RowRef<'_>>, Deletion),
    ) -> Result<bool> {
        let progress = &mut *self.progress;
        let scratch = &mut progress.scratch;
        let live = row.map(|row| live_row_ref(row, covering, self.scope, scratch));
        let (stats, row) = live.transpose()?.unwrap_or_default();
        let live = IndexedRow { key: &header.key.key, position, row };
        let is_match = if position.is_empty() {
            filter.matches_partition(live)?
        } else {
            row.is_some() && filter.matches_row(live)?
        };
        if stats.tombstones > 0 && !is_match && !position.is_empty() && !uses_index(filter) {
            progress.tombstones.add(stats.tombstones);
        }
        progress.filtered_rows += u64::from(!is_match && row.is_some());
        Ok(is_match)
    }
}

impl Consumer for PageConsumer<'_> {
    fn partition(&mut self, header: &PartitionHeader, is_resumed: bool) -> Result<Flow> {
        if !is_resumed {
            self.progress.partition_rows = 0;
        }
        self.progress.tombstones.begin_partition(&self.command.read);
        if let Some(filter) = self.filter {
            let static_row = header.static_row.as_deref().map(RowRef::parse).transpose()?;
            let is_match = self.matches(filter, header, (&[], static_row, header.deletion))?;
            if !is_match || self.omits_tombstones {
                self.progress.is_static_only = false;
                return Ok(if is_match { Flow::Continue } else { Flow::NextPartition });
            }
        }
        let progress = &mut *self.progress;
        let read = &self.command.read;
        let stats = self.writer.begin_partition(header, self.command)?;
        if stats.exists && self.filter.is_none() {
            progress.tombstones.add(stats.tombstones);
        }
        progress.is_static_only = stats.exists && !is_resumed;
        Ok(if progress.is_static_only && read.distinct {
            if read.slices.is_empty() {
                Flow::NextPartition
            } else {
                self.end_partition_at(PartitionProgress::BeforeRows)
            }
        } else {
            Flow::Continue
        })
    }

    fn row(&mut self, header: &PartitionHeader, row: UnfilteredRow<'_>) -> Result<Flow> {
        if let Some(filter) = self.filter.filter(|_| self.omits_tombstones) {
            if !self.matches(filter, header, (row.position, Some(row.row), row.covering))? {
                return Ok(Flow::Continue);
            }
            if !self.writer.is_partition_started {
                self.writer.begin_partition(header, self.command)?;
            }
        }
        let progress = &mut *self.progress;
        let read = &self.command.read;
        let stats = self.writer.write_row(&header.key, row, self.command)?;
        if stats.tombstones > 0 && (stats.exists || !self.filter.is_some_and(uses_index)) {
            progress.tombstones.add(stats.tombstones);
        }
        if stats.exists {
            self.count_live_rows(1);
        }
        let is_limit_reached = stats.exists
            && (read.distinct || self.progress.partition_rows >= read.rows_per_partition_max);
        if is_limit_reached || stats.is_non_empty && self.writer.is_full(self.command) {
            let partition_progress = PartitionProgress::after_row(row.position, read.reversed);
            return Ok(self.end_partition_at(partition_progress));
        }
        Ok(Flow::Continue)
    }

    fn column_scan(&mut self) -> Option<ColumnScan> {
        ColumnScan::new(&self.command.read, self.scope, None, None)
    }

    fn batch(&mut self, header: Option<&PartitionHeader>, batch: &RowBatch<'_>) -> Result<Flow> {
        let Some(header) = header else { unreachable!("a page takes no whole partitions") };
        for (rejected, mut selected) in batch.runs() {
            self.progress.filtered_rows += rejected.len() as u64;
            self.progress.tombstones.add(batch.tombstones_in(rejected));
            while !selected.is_empty() {
                let flow = self.write_selected(header, batch, &mut selected)?;
                if flow != Flow::Continue {
                    return Ok(flow);
                }
            }
        }
        Ok(Flow::Continue)
    }

    fn marker(&mut self, header: &PartitionHeader, marker: Marker<'_>) -> Result<Flow> {
        if marker.counts(header, &self.command.read, self.scope.time) {
            self.progress.tombstones.add(1);
        }
        let Marker { position, opened, .. } = marker;
        if !self.omits_tombstones
            && self.writer.write_marker(&header.key, position, opened, self.command)
        {
            return Ok(self.end_partition_at(PartitionProgress::UpTo(Slice::copy(position))));
        }
        Ok(Flow::Continue)
    }

    /// Ends the partition, and the page if it is full.
    fn end_partition(&mut self, header: &PartitionHeader) -> Flow {
        let mut progress =
            std::mem::replace(&mut self.partition_progress, PartitionProgress::Complete);
        let list_end = self.list_end.filter(|end| end.key == header.key);
        let is_written = self.writer.is_partition_started;
        if let Some(end) = list_end {
            if progress == PartitionProgress::Complete {
                progress = end.progress.clone();
            }
            self.writer.end_partition_for_stop(&header.key, &progress);
        }
        self.writer.end_partition(&progress);
        self.writer.live_rows += u64::from(self.progress.is_static_only);
        let is_last = matches!(self.command.read.partitions, Partitions::Single(_))
            && progress == PartitionProgress::Complete;
        if list_end.is_none() && (!is_written || is_last || !self.writer.is_full(self.command)) {
            return Flow::Continue;
        }
        let key = header.key.clone();
        let rows = self.progress.partition_rows;
        self.progress.stopped_at = Some(PagingPosition { key, progress, partition_rows: rows });
        Flow::Stop
    }

    fn pause(&mut self, header: &PartitionHeader, progress: &PartitionProgress) -> Result<Flow> {
        let mut progress = progress.clone();
        if progress == PartitionProgress::Complete {
            let list_end = self.list_end.filter(|end| end.key == header.key);
            if self.partition_progress != PartitionProgress::Complete {
                progress = self.partition_progress.clone();
            } else if let Some(end) = list_end {
                progress = end.progress.clone();
            }
        } else if self.omits_tombstones && !self.writer.is_partition_started {
            // The coordinator takes the deletion and the static row from a partition's first page.
            self.writer.begin_partition(header, self.command)?;
        }
        self.writer.end_partition_for_stop(&header.key, &progress);
        let partition_rows = self.progress.partition_rows;
        self.progress.stopped_at =
            Some(PagingPosition { key: header.key.clone(), progress, partition_rows });
        Ok(Flow::Continue)
    }

    fn tombstones(&self) -> TombstoneCount {
        self.progress.tombstones
    }
}
