//! The resumable state of a read.
//!
//! `SinkProgress` records what the sink has received. All other state can be rebuilt from it, which
//! is how a paged read resumes. Between the calls of one read, the cursor also retains the table
//! snapshot, the sources and the pinned blocks.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

use super::blocks::{BlockList, PinnedBlocks};
use super::command::{Budget, ReadCommand, ReadStatus, Sink};
use super::merge::RowMerger;
use super::partitions::PartitionScanner;
use super::run::ReadDriver;
use super::single::{FastPathOutcome, RowBuffers, SingleSourceState, try_single};
use super::source::Source;
use crate::engine::{ReadTracker, TableView};
use crate::error::Result;
use crate::metrics::Metrics;
use crate::model::{LogPosition, PartitionBound, PartitionKey, Slice};
use crate::sstable::BlockCache;

/// The state of a read, held by the caller between calls to `Engine::read`.
#[derive(Default)]
pub struct Cursor {
    pub(super) progress: SinkProgress,
    /// Newest log position that the response depends on.
    pub(super) newest_log_position: LogPosition,
    pub(super) tombstones: u64,
    /// Live rows emitted in this call.
    pub(super) rows_emitted: u64,
    pub(super) pinned: PinnedBlocks,
    /// Per-table metrics state.
    pub(crate) tracker: ReadTracker,
    /// Number of SSTables accessed.
    pub(crate) sstables: usize,
    state: Option<Box<ScanState>>,
}

/// The position up to which results have been passed to the sink.
#[derive(Clone, Debug, Default)]
pub(super) struct SinkProgress {
    /// The current partition, or `None` before the first.
    pub(super) key: Option<PartitionKey>,
    pub(super) is_partition_done: bool,
    /// The last row emitted from the partition.
    pub(super) position: Option<Slice>,
    /// Rows emitted from the partition.
    pub(super) rows: u32,
    /// Whether `Sink::partition` has been called for it in this read.
    pub(super) is_partition_started: bool,
}

/// Iteration state that is retained between calls and can be rebuilt.
pub(super) struct ScanState {
    pub(super) view: Arc<TableView>,
    pub(super) walk: PartitionScanner,
    pub(super) merge: RowMerger,
    pub(super) stage: ScanStage,
    /// Index of the next key in the command's list, once known.
    pub(super) next_key: Option<usize>,
    /// Whether the sources for `Partitions::Range` have been collected.
    pub(super) has_range: bool,
    /// For a range, the bound at which this scan started.
    pub(super) start: PartitionBound,
    /// Live part of the current static row. Empty if there is none.
    pub(super) static_row: Vec<u8>,
    /// Live part of the current row.
    pub(super) live: Vec<u8>,
    pub(super) buffers: RowBuffers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanStage {
    /// No partition is open.
    BetweenPartitions,
    /// Seeking to a partition.
    Opening,
    /// In a partition that has a single source.
    SingleSource(SingleSourceState),
    /// Merging the slice with this index, in read order, of a multi-source partition.
    Slice(usize),
    /// The read is complete.
    End,
}

/// Engine resources used by a read.
pub(crate) struct ReadContext<'a> {
    pub(crate) cache: &'a BlockCache,
    pub(crate) metrics: &'a Metrics,
}

impl Cursor {
    /// Creates a cursor at the start of `command`.
    pub fn new(_command: &ReadCommand) -> Cursor {
        Cursor::default()
    }

    /// Creates a cursor that resumes after a page: after the row at `position` in `key`, in read
    /// order, or after the whole partition if `position` is `None`.
    pub fn resume(key: PartitionKey, position: Option<Slice>) -> Cursor {
        let is_partition_done = position.is_none();
        let progress =
            SinkProgress { key: Some(key), is_partition_done, position, ..SinkProgress::default() };
        Cursor { progress, ..Cursor::default() }
    }

    /// Counts the rows that earlier pages returned from the resumed partition towards
    /// `rows_per_partition_max`.
    #[must_use]
    pub fn with_rows_emitted(mut self, rows: u32) -> Cursor {
        self.progress.rows = rows;
        self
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

    /// Returns the read's metrics state, for continuing it as a replica read.
    pub fn tracker(&self) -> ReadTracker {
        self.tracker
    }

    /// Resets the tombstone count, as at the start of a new page.
    pub fn reset_tombstone_count(&mut self) {
        self.tombstones = 0;
    }

    /// Returns the current or most recent partition.
    pub fn partition(&self) -> Option<&PartitionKey> {
        self.progress.key.as_ref()
    }

    pub(crate) fn fetch(&mut self, list: BlockList, cache: &BlockCache) -> Result<()> {
        self.pinned.fetch(list, cache)
    }

    /// Returns whether the cursor holds no iteration state.
    pub(crate) fn is_fresh(&self) -> bool {
        self.state.is_none()
    }

    /// Runs until the budget is exhausted, blocks are missing, or the read ends.
    pub(crate) fn run(
        &mut self,
        view: &ArcSwap<TableView>,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        let tombstones = self.tombstones;
        let outcome = self.run_inner(view, command, sink, budget, context);
        context.metrics.read_tombstones.add(self.tombstones.saturating_sub(tombstones));
        context.metrics.read_rows.add(std::mem::take(&mut self.rows_emitted));
        if !matches!(outcome, Ok(ReadStatus::NeedsBlocks(_) | ReadStatus::Yield)) {
            // A later call with this cursor starts a new page for its sink.
            self.progress.is_partition_started = false;
        }
        outcome
    }

    fn run_inner(
        &mut self,
        view: &ArcSwap<TableView>,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => {
                // Borrow the view unless the read must retain it, since all cores contend on its
                // reference count.
                let view = view.load();
                match try_single(self, &view, command, sink, budget, context)? {
                    FastPathOutcome::Finished(status) => return Ok(status),
                    FastPathOutcome::Suspended(status, source, partition_state) => {
                        let state = ScanState::for_single_source(
                            Guard::into_inner(view),
                            source,
                            partition_state,
                        );
                        self.state = Some(Box::new(state));
                        return Ok(status);
                    }
                    FastPathOutcome::NotApplicable => {
                        Box::new(ScanState::new(Guard::into_inner(view)))
                    }
                }
            }
        };
        let mut run = ReadDriver { cursor: self, state: &mut state, command, sink, context };
        let outcome = run.resume(budget);
        self.newest_log_position = self.newest_log_position.max(state.walk.newest_log_position);
        self.sstables = state.walk.sstables();
        if matches!(outcome, Ok(ReadStatus::NeedsBlocks(_) | ReadStatus::Yield)) {
            self.state = Some(state);
        }
        outcome
    }
}

impl ScanState {
    fn new(view: Arc<TableView>) -> ScanState {
        ScanState {
            view,
            walk: PartitionScanner::default(),
            merge: RowMerger::default(),
            stage: ScanStage::BetweenPartitions,
            next_key: None,
            has_range: false,
            start: PartitionBound::Min,
            static_row: Vec::new(),
            live: Vec::new(),
            buffers: RowBuffers::default(),
        }
    }

    /// Creates the state for a single-source read that was suspended mid-partition.
    fn for_single_source(
        view: Arc<TableView>,
        source: Source,
        partition_state: SingleSourceState,
    ) -> ScanState {
        let mut state =
            ScanState { stage: ScanStage::SingleSource(partition_state), ..ScanState::new(view) };
        state.walk.begin_only(source);
        state
    }
}
