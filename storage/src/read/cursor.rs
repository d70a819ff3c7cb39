//! The resumable state of a read of live rows.

use arc_swap::ArcSwap;

use super::batch::BlockCounts;
use super::command::{Budget, PartitionProgress, Partitions, ReadCommand, ReadStatus, Sink};
use super::live::{LiveRowState, LiveRows};
use super::unfiltered::{ReadContext, UnfilteredIterator};
use crate::engine::{ReadTracker, TableView};
use crate::error::Result;
use crate::model::{LogPosition, PartitionBound, PartitionKey, Slice};
use crate::replica::{PagingPosition, ScanCounts};

/// The work units that a read may use after a pause request. They guarantee progress past the
/// resume position, even if the request arrives immediately.
const PAUSE_WORK_UNITS: u64 = 64;

/// The state of a read, held by the caller between calls to `Engine::read`.
///
/// Once a read has ended, another call with the same cursor starts a new page after the last
/// emitted row, on a new snapshot of the table.
#[derive(Default)]
pub struct Cursor {
    pub(crate) iterator: UnfilteredIterator,
    live_rows: LiveRowState,
    rows_scanned: u64,
    /// The work that the table's histograms have seen.
    recorded: ScanCounts,
    pub(crate) tracker: ReadTracker,
}

impl Cursor {
    /// Creates a cursor at the start of `command`.
    pub fn new(_command: &ReadCommand) -> Cursor {
        Cursor::default()
    }

    /// Creates a cursor that resumes after a page: after the row at `position` in `key`, in read
    /// order, or after the whole partition if `position` is `None`.
    pub fn resume(key: PartitionKey, position: Option<Slice>) -> Cursor {
        let mut live = LiveRowState::default();
        let progress = match position {
            None => PartitionProgress::Complete,
            Some(position) => {
                // The first call skips to this row, once it knows the read order.
                live.last_position.extend_from_slice_copy(&position);
                PartitionProgress::BeforeRows
            }
        };
        Cursor {
            iterator: UnfilteredIterator::resume(key, progress),
            live_rows: live,
            ..Cursor::default()
        }
    }

    /// Counts the rows that earlier pages returned from the resumed partition towards
    /// `rows_per_partition_max`.
    #[must_use]
    pub fn with_rows_emitted(mut self, rows: u32) -> Cursor {
        self.live_rows.partition_rows = rows;
        self
    }

    /// Makes the read compute the digest that [`ReplicaCommand::digest_until`] asks other replicas for.
    /// Its sink must not skip the rest of a partition.
    ///
    /// [`ReplicaCommand::digest_until`]: crate::replica::ReplicaCommand::digest_until
    pub fn enable_digest(&mut self) {
        self.live_rows.digest = Some(Box::default());
    }

    /// Returns the digest of everything up to the [remainder](Cursor::remainder), if it is enabled.
    pub fn digest(&self) -> Option<u64> {
        self.live_rows.digest.as_ref().map(|digest| digest.sum)
    }

    /// Returns the newest log position of any memtable partition read. The response must be held
    /// until the engine's acknowledged position reaches it.
    pub fn newest_log_position(&self) -> LogPosition {
        self.iterator.progress().newest_log_position
    }

    /// Returns the number of live rows so far, including those that the filter kept from the sink.
    pub fn rows_scanned(&self) -> u64 {
        self.rows_scanned
    }

    /// Returns the column blocks that the read has visited.
    #[inline]
    pub fn block_counts(&self) -> BlockCounts {
        self.iterator.block_counts()
    }

    /// Returns the number of tombstones scanned so far.
    pub fn tombstones(&self) -> u64 {
        self.live_rows.tombstones.total
    }

    /// Returns the work of all pages.
    #[inline]
    pub(crate) fn scanned(&self) -> ScanCounts {
        ScanCounts { rows: self.rows_scanned, tombstones: self.tombstones() }
    }

    /// Returns the work since the previous call. Small reads do not pay for a call, so the result
    /// can include a few rows of the first pages.
    pub(crate) fn take_unrecorded(&mut self) -> ScanCounts {
        let total = self.scanned();
        let recorded = std::mem::replace(&mut self.recorded, total);
        let tombstones = total.tombstones - recorded.tombstones;
        ScanCounts { rows: total.rows - recorded.rows, tombstones }
    }

    /// Returns the count that the tombstone thresholds apply to: that of the range, or the highest
    /// of any listed partition.
    pub fn threshold_tombstones(&self) -> u64 {
        self.live_rows.tombstones.max
    }

    /// Asks the read to end soon with [`ReadStatus::Stopped`], even if it finds no more live rows.
    pub fn pause(&mut self) {
        self.iterator.limit_work(PAUSE_WORK_UNITS);
    }

    /// Returns how far the read has come, if it has ended because of [`Cursor::pause`].
    pub fn paused_at(&self) -> Option<PagingPosition> {
        let (key, progress) = self.iterator.paused_at()?;
        let partition_rows = self.live_rows.partition_rows;
        Some(PagingPosition { key: key.clone(), progress: progress.clone(), partition_rows })
    }

    /// Returns the read's metrics state, for continuing it as a replica read.
    pub fn tracker(&self) -> ReadTracker {
        self.tracker
    }

    /// Resets [`Cursor::threshold_tombstones`], as at the start of a new page.
    pub fn reset_tombstone_count(&mut self) {
        self.live_rows.tombstones.begin_page();
    }

    /// Returns the current or most recent partition.
    pub fn partition(&self) -> Option<&PartitionKey> {
        self.iterator.progress().key.as_ref()
    }

    /// Returns the partition for which the sink has seen [`Sink::partition`] but not yet
    /// [`Sink::end_partition`].
    pub fn open_partition(&self) -> Option<&PartitionKey> {
        self.partition().filter(|_| self.live_rows.is_partition_started)
    }

    /// Returns the command and position from which another replica can continue a read that has
    /// failed or is suspended, without repeating or skipping a row.
    pub fn remainder(&self, command: &ReadCommand) -> (ReadCommand, Option<PagingPosition>) {
        let mut command = command.clone();
        let state = &self.live_rows;
        let Some(key) = self.partition().cloned() else { return (command, None) };
        match &mut command.partitions {
            Partitions::Single(_) => {}
            Partitions::Many(keys) => {
                keys.drain(..keys.iter().position(|other| *other == key).unwrap_or(0));
            }
            Partitions::Range { start, .. } => {
                *start = PartitionBound::AtKey(key.clone()).max(start.clone());
            }
        }
        let progress = if state.last_position.is_empty() {
            let started = state.is_partition_started.then_some(PartitionProgress::BeforeRows);
            self.iterator.progress().consumed.clone().or(started)
        } else {
            Some(PartitionProgress::after_row(&state.last_position, command.reversed))
        };
        let partition_rows = state.partition_rows;
        (command, progress.map(|progress| PagingPosition { key, progress, partition_rows }))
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
        let Cursor { iterator, live_rows: state, .. } = self;
        if !iterator.is_suspended() {
            state.is_partition_started = false;
            if !state.last_position.is_empty() {
                iterator.skip(PartitionProgress::after_row(&state.last_position, command.reversed));
                state.last_position.clear();
            }
        }
        #[cfg(any(test, feature = "fault-injection"))]
        if let Some(digest) = &mut state.digest {
            digest.inject(context.injected_fault, command);
        }
        let view = iterator.view(view);
        let scope = command.scope(context.time, &view.dropped_columns);
        let mut consumer = LiveRows { state, command, scope, sink };
        let outcome = iterator.run(&view, command, &mut consumer, budget, context);
        self.rows_scanned += state.rows_emitted;
        context.metrics.read_rows.add(std::mem::take(&mut state.rows_emitted));
        outcome
    }
}
