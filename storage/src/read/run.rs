//! The read state machine, which steps through partitions, slices and rows.

use super::blocks::{BlockList, PinnedAccess};
use super::command::{Budget, Flow, Partitions, ReadCommand, ReadStatus, Sink};
use super::cursor::{Cursor, ReadContext, ScanStage, ScanState, SinkProgress};
use super::merge::MergeStep;
use super::partitions::ScanStatus;
use super::single::{EmitOutcome, SingleSourceReader, SingleSourceState};
use super::source::{SourceAccess, position_after};
use crate::error::Result;
use crate::model::{PartitionBound, PartitionKey, PositionRange, RowRef, live_row, live_row_ref};

/// The borrowed state for one call of a read.
pub(super) struct ReadDriver<'a, 'b> {
    pub(super) cursor: &'a mut Cursor,
    pub(super) state: &'a mut ScanState,
    pub(super) command: &'a ReadCommand,
    pub(super) sink: &'a mut dyn Sink,
    pub(super) context: &'a ReadContext<'b>,
}

enum StepOutcome {
    Continue,
    Missing,
    Return(ReadStatus),
}

impl ReadDriver<'_, '_> {
    /// Steps until the budget is exhausted, blocks are missing, or the read ends.
    pub(super) fn resume(&mut self, budget: &mut Budget) -> Result<ReadStatus> {
        let mut missing = BlockList::default();
        loop {
            match self.step(&mut missing, budget)? {
                StepOutcome::Missing => return Ok(ReadStatus::NeedsBlocks(missing)),
                StepOutcome::Return(status) => return Ok(status),
                StepOutcome::Continue => self.cursor.pinned.clear(),
            }
            if self.cursor.tombstones > self.command.tombstones_max {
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
                    ScanStatus::Found => self.enter(missing, budget),
                    ScanStatus::End => {
                        self.state.stage = self.on_not_found();
                        Ok(StepOutcome::Continue)
                    }
                }
            }
            ScanStage::SingleSource(partition_state) => {
                self.emit_single_source(partition_state, missing, budget)
            }
            ScanStage::Slice(slice) => {
                let cache = self.context.cache;
                let blocks = PinnedAccess::new(&self.cursor.pinned, cache);
                let mut access = SourceAccess { blocks: &blocks, missing };
                let state = &mut *self.state;
                match state.merge.step(&mut state.walk.sources, &mut access)? {
                    MergeStep::Missing => Ok(StepOutcome::Missing),
                    MergeStep::End => self.begin_slice(slice + 1),
                    MergeStep::Marker => {
                        self.cursor.tombstones += 1;
                        budget.spend_row(0);
                        Ok(StepOutcome::Continue)
                    }
                    MergeStep::Row => {
                        budget.spend_row(self.state.merge.row().len());
                        self.row()
                    }
                }
            }
            ScanStage::End => Ok(StepOutcome::Return(ReadStatus::Done)),
        }
    }

    /// Selects the next partition to seek.
    fn next_partition(&mut self) -> Result<ScanStage> {
        let SinkProgress { key: last_key, is_partition_done, .. } = &self.cursor.progress;
        let (view, metrics) = (&self.state.view, self.context.metrics);
        match &self.command.partitions {
            Partitions::Range { start, end } => {
                if !self.state.has_range {
                    self.state.start = resume_bound(start, last_key, *is_partition_done);
                    let start = &self.state.start;
                    self.state.walk.begin_range(view, start, end, self.command, metrics);
                    self.state.has_range = true;
                }
                Ok(ScanStage::Opening)
            }
            partitions => {
                let keys = partitions.keys();
                let next = self
                    .state
                    .next_key
                    .or_else(|| resume_key_index(keys, last_key, *is_partition_done));
                let Some((index, key)) =
                    next.and_then(|next| Some((next, keys.get(next)?.clone())))
                else {
                    return Ok(ScanStage::End);
                };
                self.state.next_key = Some(index + 1);
                self.state.walk.begin_one(view, &key, self.command, metrics)?;
                self.cursor.progress.enter(&key);
                Ok(ScanStage::Opening)
            }
        }
    }

    fn open(&mut self, missing: &mut BlockList) -> Result<ScanStatus> {
        let blocks = PinnedAccess::new(&self.cursor.pinned, self.context.cache);
        let mut access = SourceAccess { blocks: &blocks, missing };
        match (&self.command.partitions, &self.cursor.progress.key) {
            (Partitions::Range { end, .. }, _) => {
                let ScanState { walk, start, .. } = &mut *self.state;
                walk.open_next(start, end, &mut access)
            }
            (_, Some(key)) => self.state.walk.open_one(key, &mut access, self.context.metrics),
            (_, None) => Ok(ScanStatus::End),
        }
    }

    /// Returns the next stage when no source has the partition or the range is exhausted.
    fn on_not_found(&mut self) -> ScanStage {
        self.cursor.progress.is_partition_done = true;
        match self.command.partitions {
            Partitions::Range { .. } => ScanStage::End,
            Partitions::One(_) | Partitions::Many(_) => ScanStage::BetweenPartitions,
        }
    }

    /// Starts reading the partition that the scanner is positioned on.
    fn enter(&mut self, missing: &mut BlockList, budget: &mut Budget) -> Result<StepOutcome> {
        let ReadDriver { cursor, state, command, sink, .. } = self;
        let head = state.walk.head()?;
        cursor.progress.enter(&head.key);
        if state.walk.participants.len() == 1 && !command.distinct {
            return self.emit_single_source(SingleSourceState::default(), missing, budget);
        }
        state.merge.set_partition_deletion(head.deletion);
        if !head.deletion.is_none() {
            cursor.tombstones += 1;
        }
        state.static_row.clear();
        if let Some(row) = &head.static_row {
            let row = RowRef::parse(row)?;
            let (covering, out) = (head.deletion, &mut state.static_row);
            let stats = live_row(
                row,
                covering,
                command.now,
                &command.columns,
                &state.view.dropped_columns,
                out,
            )?;
            cursor.tombstones += u64::from(stats.tombstones);
            if !stats.exists {
                out.clear();
            }
            let is_resumed = cursor.progress.position.is_some();
            if stats.exists && !cursor.progress.is_partition_started && !is_resumed {
                match start_partition(&mut cursor.progress, &state.static_row, &mut **sink)? {
                    Flow::Continue if self.command.distinct => return Ok(self.finish()),
                    Flow::Continue => {}
                    Flow::NextPartition => return Ok(self.finish()),
                    Flow::Stop => return Ok(StepOutcome::Return(ReadStatus::Stopped)),
                }
            }
        }
        self.begin_slice(0)
    }

    /// Emits a single-source partition from `partition_state` onwards, without merging.
    fn emit_single_source(
        &mut self,
        mut partition_state: SingleSourceState,
        missing: &mut BlockList,
        budget: &mut Budget,
    ) -> Result<StepOutcome> {
        let ReadDriver { cursor, state, command, sink, context } = self;
        let pinned = std::mem::take(&mut cursor.pinned);
        let blocks = PinnedAccess::new(&pinned, context.cache);
        let mut access = SourceAccess { blocks: &blocks, missing };
        let source = state.walk.only_participant()?;
        let mut single = SingleSourceReader::new(
            cursor,
            command,
            &state.view.dropped_columns,
            &mut **sink,
            &mut state.buffers,
        );
        let outcome = single.emit(&mut partition_state, source, &mut access, budget)?;
        Ok(match outcome {
            EmitOutcome::PartitionDone => {
                self.advance_partition();
                StepOutcome::Continue
            }
            EmitOutcome::Return(status) => StepOutcome::Return(status),
            EmitOutcome::Yield => {
                state.stage = ScanStage::SingleSource(partition_state);
                StepOutcome::Return(ReadStatus::Yield)
            }
            EmitOutcome::Missing => {
                // Keep the blocks pinned until the read advances past the miss.
                if !partition_state.made_progress {
                    cursor.pinned = pinned;
                }
                state.stage = ScanStage::SingleSource(partition_state);
                StepOutcome::Missing
            }
        })
    }

    /// Starts the slice with this index in read order, or finishes the partition after the last.
    fn begin_slice(&mut self, mut index: usize) -> Result<StepOutcome> {
        let ReadDriver { cursor, state, command, .. } = self;
        let count = command.slices.len();
        while index < count && cursor.progress.rows < command.rows_per_partition_max {
            let at = if command.reversed { count - 1 - index } else { index };
            let range = remaining_slice(&command.slices[at], &cursor.progress, command.reversed);
            if !range.is_empty() {
                state.walk.start(&range, command.reversed);
                state.merge.begin(&state.walk.participants, command.reversed);
                state.stage = ScanStage::Slice(index);
                return Ok(StepOutcome::Continue);
            }
            index += 1;
        }
        Ok(self.finish())
    }

    /// Filters and emits the merge's current row.
    fn row(&mut self) -> Result<StepOutcome> {
        let ReadDriver { cursor, state, command, sink, .. } = self;
        let row = RowRef::parse(state.merge.row())?;
        let covering = state.merge.covering();
        let (stats, row) = live_row_ref(
            row,
            covering,
            command.now,
            &command.columns,
            &state.view.dropped_columns,
            &mut state.live,
        )?;
        cursor.tombstones += u64::from(stats.tombstones);
        let Some(row) = row else { return Ok(StepOutcome::Continue) };
        let progress = &mut cursor.progress;
        if !progress.is_partition_started {
            match start_partition(progress, &state.static_row, &mut **sink)? {
                Flow::Continue => {}
                Flow::NextPartition => return Ok(self.finish()),
                Flow::Stop => return Ok(StepOutcome::Return(ReadStatus::Stopped)),
            }
        }
        if command.distinct {
            return Ok(self.finish());
        }
        let position = state.merge.position();
        match &mut progress.position {
            Some(current) => current.clone_from(position),
            None => progress.position = Some(position.clone()),
        }
        progress.rows += 1;
        cursor.rows_emitted += 1;
        match sink.row(position, row) {
            Flow::Continue if progress.rows < command.rows_per_partition_max => {
                Ok(StepOutcome::Continue)
            }
            Flow::Continue | Flow::NextPartition => Ok(self.finish()),
            Flow::Stop => Ok(StepOutcome::Return(ReadStatus::Stopped)),
        }
    }

    /// Advances past the current partition, which is fully emitted.
    fn advance_partition(&mut self) {
        let progress = &mut self.cursor.progress;
        progress.is_partition_done = true;
        self.state.walk.skip_partition();
        self.state.stage = match self.command.partitions {
            Partitions::One(_) => ScanStage::End,
            Partitions::Many(_) => ScanStage::BetweenPartitions,
            Partitions::Range { .. } => ScanStage::Opening,
        };
    }

    /// Finishes the current partition and notifies the sink.
    fn finish(&mut self) -> StepOutcome {
        self.advance_partition();
        let progress = &mut self.cursor.progress;
        if std::mem::take(&mut progress.is_partition_started)
            && self.sink.end_partition() == Flow::Stop
        {
            return StepOutcome::Return(ReadStatus::Stopped);
        }
        StepOutcome::Continue
    }
}

/// Starts the current partition in the sink, with its static row unless that is empty.
fn start_partition(
    progress: &mut SinkProgress,
    static_row: &[u8],
    sink: &mut dyn Sink,
) -> Result<Flow> {
    let Some(key) = &progress.key else { return Ok(Flow::Continue) };
    progress.is_partition_started = true;
    let static_row = match static_row {
        [] => None,
        bytes => Some(RowRef::parse(bytes)?),
    };
    Ok(sink.partition(key, static_row))
}

impl SinkProgress {
    /// Moves to `key`, preserving the progress if a previous page ended in that partition.
    pub(super) fn enter(&mut self, key: &PartitionKey) {
        if self.key.as_ref() != Some(key) {
            match &mut self.key {
                Some(current) => current.clone_from(key),
                None => self.key = Some(key.clone()),
            }
            (self.position, self.rows, self.is_partition_started) = (None, 0, false);
        }
        self.is_partition_done = false;
    }
}

/// Returns the index in `keys` at which to resume, or `None` if the last emitted key is not listed.
pub(crate) fn resume_key_index(
    keys: &[PartitionKey],
    last_key: &Option<PartitionKey>,
    is_partition_done: bool,
) -> Option<usize> {
    match last_key {
        None => Some(0),
        Some(last_key) => {
            let at = keys.iter().position(|key| key == last_key)?;
            Some(at + usize::from(is_partition_done))
        }
    }
}

/// Returns the bound at which to resume a range.
pub(crate) fn resume_bound(
    start: &PartitionBound,
    last_key: &Option<PartitionKey>,
    is_partition_done: bool,
) -> PartitionBound {
    match last_key {
        None => start.clone(),
        Some(key) if is_partition_done => PartitionBound::AfterKey(key.clone()),
        Some(key) => PartitionBound::AtKey(key.clone()),
    }
}

/// Returns the part of a slice that has not been emitted.
pub(super) fn remaining_slice(
    slice: &PositionRange,
    last_position: &SinkProgress,
    reversed: bool,
) -> PositionRange {
    match &last_position.position {
        None => slice.clone(),
        Some(last_position) if reversed => {
            let end = slice.end.clone().min(last_position.clone());
            PositionRange { start: slice.start.clone(), end }
        }
        Some(last_position) => {
            let start = slice.start.clone().max(position_after(last_position));
            PositionRange { start, end: slice.end.clone() }
        }
    }
}
