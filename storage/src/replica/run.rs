//! Execution of a replica read. Iterates over a table's sources like `read::run`, and writes the
//! data, including tombstones, into a page.

use std::sync::Arc;

use super::command::{PagingPosition, PartitionProgress, ReplicaCommand};
use super::page::digest;
use super::writer::PageWriter;
use crate::engine::{ReadTracker, TableView};
use crate::error::{Error, Result};
use crate::model::{LogPosition, PartitionBound, PartitionKey, RowRef, Slice, Unfiltered};
use crate::read::{
    BlockList, Budget, FillStatus, MergeStep, PartitionScanner, Partitions, PinnedAccess,
    PinnedBlocks, ReadContext, ReadStatus, RowMerger, ScanStatus, SourceAccess, SourceLookup,
    only_source, position_after, resume_bound, resume_key_index,
};
use crate::sstable::BlockCache;

/// A replica read in progress and, once it finishes, its page.
pub struct ReplicaRead {
    command: ReplicaCommand,
    progress: ReadProgress,
    newest_log_position: LogPosition,
    tombstones: u64,
    pinned: PinnedBlocks,
    /// `None` before the first step.
    state: Option<Box<ScanState>>,
    page: Option<Vec<u8>>,
    stopped_at: Option<PagingPosition>,
    /// Per-table metrics state.
    pub(crate) tracker: ReadTracker,
    /// Number of SSTables accessed.
    pub(crate) sstables: usize,
}

/// The read's current position.
#[derive(Default)]
struct ReadProgress {
    /// The current or most recent partition, or `None` before the first.
    key: Option<PartitionKey>,
    is_partition_done: bool,
    /// The part of the partition returned by an earlier page, if any.
    resumed_from: Option<PartitionProgress>,
    /// Live rows counted in the partition.
    rows: u32,
}

/// Iteration state retained between calls.
struct ScanState {
    view: Arc<TableView>,
    walk: PartitionScanner,
    merge: RowMerger,
    writer: PageWriter,
    stage: ScanStage,
    next_key: Option<usize>,
    has_range: bool,
    /// For a range, the bound at which this scan started.
    start: PartitionBound,
    /// Whether the partition has a live static row and no live row so far.
    is_static_only: bool,
    /// The current position and row of a single-source partition.
    single_source_item: Option<(Slice, Slice)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanStage {
    BetweenPartitions,
    Opening,
    /// In the slice with this index, in read order.
    Slice(usize),
    End,
}

enum StepOutcome {
    Continue,
    Missing,
    Return(ReadStatus),
}

impl ReplicaRead {
    /// Creates a read for `command`.
    pub fn new(mut command: ReplicaCommand) -> ReplicaRead {
        let mut progress = ReadProgress::default();
        if let Some(PagingPosition { key, progress: partition_progress, rows }) =
            command.from.take()
        {
            let is_partition_done = partition_progress == PartitionProgress::Complete
                || rows >= command.read.rows_per_partition_max;
            progress = ReadProgress {
                key: Some(key),
                is_partition_done,
                resumed_from: Some(partition_progress),
                rows,
            };
        }
        ReplicaRead {
            command,
            progress,
            newest_log_position: LogPosition::START,
            tombstones: 0,
            pinned: PinnedBlocks::default(),
            state: None,
            page: None,
            stopped_at: None,
            tracker: ReadTracker::default(),
            sstables: 0,
        }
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
        self.newest_log_position
    }

    /// Returns the number of tombstones scanned so far.
    pub fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// Returns the position at which a limit ended the page, or `None` if the read is in progress
    /// or complete.
    pub fn stopped_at(&self) -> Option<&PagingPosition> {
        self.stopped_at.as_ref()
    }

    /// Returns the page once the read has returned `ReadStatus::Done` or `ReadStatus::Stopped`.
    pub fn page(&self) -> Option<&[u8]> {
        self.page.as_deref()
    }

    /// Returns the page's digest once the page is finished.
    pub fn digest(&self) -> Option<u128> {
        self.page().map(digest)
    }

    /// Consumes the read and returns its page.
    pub fn into_page(self) -> Option<Vec<u8>> {
        self.page
    }

    pub(crate) fn fetch(&mut self, list: BlockList, cache: &BlockCache) -> Result<()> {
        self.pinned.fetch(list, cache)
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.state.is_none()
    }

    /// Runs until the budget is exhausted, blocks are missing, or the page is finished.
    pub(crate) fn run(
        &mut self,
        view: impl FnOnce() -> Arc<TableView>,
        gc_grace_seconds: i64,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        if self.page.is_some() {
            return Err(Error::invalid("replica read resumed after its page was finished"));
        }
        let mut state = match self.state.take() {
            Some(state) => state,
            None => Box::new(ScanState::new(view(), &self.command, gc_grace_seconds)),
        };
        let tombstones = self.tombstones;
        let outcome = ReadDriver { read: self, state: &mut state, context }.resume(budget);
        self.newest_log_position = self.newest_log_position.max(state.walk.newest_log_position);
        self.sstables = state.walk.sstables();
        context.metrics.read_tombstones.add(self.tombstones.saturating_sub(tombstones));
        match outcome? {
            read @ (ReadStatus::Done | ReadStatus::Stopped) => {
                self.page = Some(state.writer.finish(matches!(read, ReadStatus::Done)));
                Ok(read)
            }
            read => {
                self.state = Some(state);
                Ok(read)
            }
        }
    }
}

impl ScanState {
    fn new(view: Arc<TableView>, command: &ReplicaCommand, gc_grace_seconds: i64) -> ScanState {
        ScanState {
            writer: PageWriter::new(command, gc_grace_seconds, &view.dropped_columns),
            view,
            walk: PartitionScanner::default(),
            merge: RowMerger::default(),
            stage: ScanStage::BetweenPartitions,
            next_key: None,
            has_range: false,
            start: PartitionBound::Min,
            is_static_only: false,
            single_source_item: None,
        }
    }

    /// Advances to the next row or marker of the slice.
    fn step(&mut self, reversed: bool, access: &mut SourceAccess<'_>) -> Result<SliceItem> {
        let &[only] = self.walk.participants.as_slice() else {
            return Ok(match self.merge.step(&mut self.walk.sources, access)? {
                MergeStep::Row => SliceItem::Row,
                MergeStep::Marker => SliceItem::Marker,
                MergeStep::End => SliceItem::End,
                MergeStep::Missing => SliceItem::Missing,
            });
        };
        let source = &mut self.walk.sources[only];
        match source.fill(access)? {
            FillStatus::Missing => return Ok(SliceItem::Missing),
            FillStatus::End => return Ok(SliceItem::End),
            FillStatus::Head => {}
        }
        Ok(match source.head.take() {
            Some(Unfiltered::Row { position, row }) => {
                self.single_source_item = Some((position, row));
                SliceItem::Row
            }
            Some(Unfiltered::Marker { position, before: below, after }) => {
                source.open = if reversed { below } else { after };
                self.single_source_item = Some((position, Slice::default()));
                SliceItem::Marker
            }
            None => SliceItem::End,
        })
    }
}

/// The result of one step within a slice.
enum SliceItem {
    Row,
    Marker,
    End,
    Missing,
}

/// The borrowed state for one call of a read.
struct ReadDriver<'a, 'b> {
    read: &'a mut ReplicaRead,
    state: &'a mut ScanState,
    context: &'a ReadContext<'b>,
}

impl ReadDriver<'_, '_> {
    fn resume(&mut self, budget: &mut Budget) -> Result<ReadStatus> {
        loop {
            let mut missing = BlockList::default();
            match self.step(&mut missing, budget)? {
                StepOutcome::Missing => return Ok(ReadStatus::NeedsBlocks(missing)),
                StepOutcome::Return(read) => return Ok(read),
                StepOutcome::Continue => self.read.pinned.clear(),
            }
            if self.read.tombstones > self.read.command.read.tombstones_max {
                return Ok(ReadStatus::TombstoneLimit);
            }
            if budget.is_exhausted() {
                return Ok(ReadStatus::Yield);
            }
        }
    }

    fn step(&mut self, missing: &mut BlockList, budget: &mut Budget) -> Result<StepOutcome> {
        match self.state.stage {
            ScanStage::BetweenPartitions => {
                self.state.stage = self.next_partition()?;
                Ok(StepOutcome::Continue)
            }
            ScanStage::Opening => {
                budget.spend_row(0);
                match self.open(missing)? {
                    ScanStatus::Missing => Ok(StepOutcome::Missing),
                    ScanStatus::Found => self.enter(),
                    ScanStatus::End => {
                        self.read.progress.is_partition_done = true;
                        self.state.stage = match self.read.command.read.partitions {
                            Partitions::Range { .. } => ScanStage::End,
                            Partitions::One(_) | Partitions::Many(_) => {
                                ScanStage::BetweenPartitions
                            }
                        };
                        Ok(StepOutcome::Continue)
                    }
                }
            }
            ScanStage::Slice(slice) => {
                let blocks = PinnedAccess::new(&self.read.pinned, self.context.cache);
                let mut access = SourceAccess { blocks: &blocks, missing };
                match self.state.step(self.read.command.read.reversed, &mut access)? {
                    SliceItem::Missing => Ok(StepOutcome::Missing),
                    SliceItem::End => self.begin_slice(slice + 1),
                    SliceItem::Marker => {
                        budget.spend_row(0);
                        self.marker()
                    }
                    SliceItem::Row => self.row(budget),
                }
            }
            ScanStage::End => Ok(StepOutcome::Return(ReadStatus::Done)),
        }
    }

    /// Selects the next partition to seek.
    fn next_partition(&mut self) -> Result<ScanStage> {
        let ReadDriver { read, state, context } = self;
        let (progress, command) = (&mut read.progress, &read.command.read);
        match &command.partitions {
            Partitions::Range { start, end } => {
                if !state.has_range {
                    state.start = resume_bound(start, &progress.key, progress.is_partition_done);
                    state.walk.begin_range(
                        &state.view,
                        &state.start,
                        end,
                        command,
                        context.metrics,
                    );
                    state.has_range = true;
                }
                Ok(ScanStage::Opening)
            }
            partitions => {
                let keys = partitions.keys();
                let next = state
                    .next_key
                    .or_else(|| resume_key_index(keys, &progress.key, progress.is_partition_done));
                let Some((index, key)) =
                    next.and_then(|next| Some((next, keys.get(next)?.clone())))
                else {
                    return Ok(ScanStage::End);
                };
                state.next_key = Some(index + 1);
                progress.enter(&key);
                match only_source(&state.view, &key, command, context)? {
                    SourceLookup::Multiple => {
                        state.walk.begin_one(&state.view, &key, command, context.metrics)?;
                    }
                    SourceLookup::One(source) => state.walk.begin_only(source),
                    SourceLookup::Absent => {
                        progress.is_partition_done = true;
                        return Ok(ScanStage::BetweenPartitions);
                    }
                }
                Ok(ScanStage::Opening)
            }
        }
    }

    fn open(&mut self, missing: &mut BlockList) -> Result<ScanStatus> {
        let blocks = PinnedAccess::new(&self.read.pinned, self.context.cache);
        let mut access = SourceAccess { blocks: &blocks, missing };
        match (&self.read.command.read.partitions, &self.read.progress.key) {
            (Partitions::Range { end, .. }, _) => {
                let ScanState { walk, start, .. } = &mut *self.state;
                walk.open_next(start, end, &mut access)
            }
            (_, Some(key)) => self.state.walk.open_one(key, &mut access, self.context.metrics),
            (_, None) => Ok(ScanStatus::End),
        }
    }

    fn enter(&mut self) -> Result<StepOutcome> {
        let ReadDriver { read, state, .. } = self;
        let head = state.walk.head()?;
        read.progress.enter(&head.key);
        state.merge.set_partition_deletion(head.deletion);
        read.tombstones += u64::from(!head.deletion.is_none());
        let stats = state.writer.partition(head, &read.command)?;
        read.tombstones += u64::from(stats.tombstones);
        state.is_static_only = stats.exists && read.progress.resumed_from.is_none();
        if state.is_static_only && read.command.read.distinct {
            let is_complete = read.command.read.slices.is_empty();
            return Ok(self.finish_partition(if is_complete {
                PartitionProgress::Complete
            } else {
                PartitionProgress::BeforeRows
            }));
        }
        self.begin_slice(0)
    }

    /// Starts the slice with this index in read order, or finishes the partition after the last.
    fn begin_slice(&mut self, mut index: usize) -> Result<StepOutcome> {
        let ReadDriver { read, state, .. } = self;
        let command = &read.command.read;
        let count = command.slices.len();
        while index < count {
            let at = if command.reversed { count - 1 - index } else { index };
            let slice = &command.slices[at];
            let range = match &read.progress.resumed_from {
                Some(partition_progress) => {
                    partition_progress.remaining_slice(slice, command.reversed)
                }
                None => slice.clone(),
            };
            if !range.is_empty() {
                state.walk.start(&range, command.reversed);
                if state.walk.participants.len() > 1 {
                    state.merge.begin(&state.walk.participants, command.reversed);
                }
                state.stage = ScanStage::Slice(index);
                return Ok(StepOutcome::Continue);
            }
            index += 1;
        }
        Ok(self.finish_partition(PartitionProgress::Complete))
    }

    fn marker(&mut self) -> Result<StepOutcome> {
        let ReadDriver { read, state, .. } = self;
        read.tombstones += 1;
        let Some(key) = &read.progress.key else { return Ok(StepOutcome::Continue) };
        let reversed = read.command.read.reversed;
        let (position, open) = match (&state.single_source_item, state.walk.participants.as_slice())
        {
            (Some((position, _)), [only]) => (position, state.walk.sources[*only].open),
            _ => {
                let (below, above) = state.merge.marker();
                (state.merge.position(), if reversed { below } else { above })
            }
        };
        if state.writer.marker(key, position, open, &read.command) {
            let bound = position.clone();
            return Ok(self.finish_partition(PartitionProgress::UpTo(bound)));
        }
        Ok(StepOutcome::Continue)
    }

    fn row(&mut self, budget: &mut Budget) -> Result<StepOutcome> {
        let ReadDriver { read, state, context } = self;
        let Some(key) = &read.progress.key else { return Ok(StepOutcome::Continue) };
        let (position, row): (&Slice, &[u8]) = match &state.single_source_item {
            Some((position, row)) if state.walk.participants.len() == 1 => (position, row),
            _ => (state.merge.position(), state.merge.row()),
        };
        budget.spend_row(row.len());
        let stats = state.writer.row(key, position, RowRef::parse(row)?, &read.command)?;
        read.tombstones += u64::from(stats.tombstones);
        if stats.exists {
            context.metrics.read_rows.add(1);
            read.progress.rows = read.progress.rows.saturating_add(1);
            state.is_static_only = false;
            state.writer.rows += 1;
        }
        let command = &read.command.read;
        let is_limit_reached = stats.exists
            && (command.distinct || read.progress.rows >= command.rows_per_partition_max);
        let is_full = stats.is_non_empty && state.writer.is_full(&read.command);
        if !is_limit_reached && !is_full {
            return Ok(StepOutcome::Continue);
        }
        let bound = if command.reversed { position.clone() } else { position_after(position) };
        Ok(self.finish_partition(PartitionProgress::UpTo(bound)))
    }

    /// Finishes the current partition, and the page if it is full.
    fn finish_partition(&mut self, partition_progress: PartitionProgress) -> StepOutcome {
        let ReadDriver { read, state, .. } = self;
        let is_written = state.writer.is_partition_started();
        state.writer.end_partition(&partition_progress);
        state.writer.rows += u64::from(std::mem::take(&mut state.is_static_only));
        let is_single_partition = matches!(read.command.read.partitions, Partitions::One(_));
        let is_last = is_single_partition && partition_progress == PartitionProgress::Complete;
        if is_written && !is_last && state.writer.is_full(&read.command) {
            read.stopped_at = read.progress.key.clone().map(|key| {
                let rows = read.progress.rows;
                PagingPosition { key, progress: partition_progress, rows }
            });
            state.stage = ScanStage::End;
            return StepOutcome::Return(ReadStatus::Stopped);
        }
        read.progress.is_partition_done = true;
        state.walk.skip_partition();
        state.stage =
            if is_single_partition { ScanStage::End } else { ScanStage::BetweenPartitions };
        StepOutcome::Continue
    }
}

impl ReadProgress {
    /// Moves to `key`, preserving the progress if an earlier page ended in that partition.
    fn enter(&mut self, key: &PartitionKey) {
        if self.key.as_ref() != Some(key) {
            *self = ReadProgress { key: Some(key.clone()), ..ReadProgress::default() };
        }
        self.is_partition_done = false;
    }
}
