//! The steps of a read: from partition to partition, slice to slice, row to row.

use super::blocks::{BlockList, PinnedAccess};
use super::command::{Budget, Flow, Partitions, Read, ReadCommand, Sink};
use super::cursor::{Cursor, ReadContext, Stage, Told, Work};
use super::merge::Step;
use super::partitions::Walk;
use super::single::{Outcome, Place, Single};
use super::source::{Access, after};
use crate::error::Result;
use crate::model::{PartitionBound, PartitionKey, PositionRange, RowRef, live_row, see_row};

/// One call of a read.
pub(super) struct Run<'a, 'b> {
    pub(super) cursor: &'a mut Cursor,
    pub(super) work: &'a mut Work,
    pub(super) command: &'a ReadCommand,
    pub(super) sink: &'a mut dyn Sink,
    pub(super) context: &'a ReadContext<'b>,
}

/// What follows a step.
enum Next {
    GoOn,
    Missing,
    Return(Read),
}

impl Run<'_, '_> {
    /// Steps until the budget is spent, blocks are missing, or the read has ended.
    pub(super) fn go_on(&mut self, budget: &mut Budget) -> Result<Read> {
        let mut missing = BlockList::default();
        loop {
            match self.step(&mut missing, budget)? {
                Next::Missing => return Ok(Read::NeedsBlocks(missing)),
                Next::Return(read) => return Ok(read),
                Next::GoOn => self.cursor.pinned.clear(),
            }
            if self.cursor.tombstones > self.command.tombstones_max {
                return Ok(Read::TombstoneLimit);
            }
            if budget.is_spent() {
                return Ok(Read::Yield);
            }
        }
    }

    fn step(&mut self, missing: &mut BlockList, budget: &mut Budget) -> Result<Next> {
        match self.work.stage {
            Stage::Between => {
                self.work.stage = self.next_partition()?;
                Ok(Next::GoOn)
            }
            Stage::Opening => {
                budget.spend_row(0);
                match self.open(missing)? {
                    Walk::Missing => Ok(Next::Missing),
                    Walk::At => self.enter(missing, budget),
                    Walk::End => {
                        self.work.stage = self.nothing_found();
                        Ok(Next::GoOn)
                    }
                }
            }
            Stage::Alone(place) => self.tell_alone(place, missing, budget),
            Stage::Slice(slice) => {
                let cache = self.context.cache;
                let blocks = PinnedAccess::new(&self.cursor.pinned, cache);
                let mut access = Access { blocks: &blocks, missing };
                let work = &mut *self.work;
                match work.merge.step(&mut work.walk.sources, &mut access)? {
                    Step::Missing => Ok(Next::Missing),
                    Step::End => self.begin_slice(slice + 1),
                    Step::Marker => {
                        self.cursor.tombstones += 1;
                        budget.spend_row(0);
                        Ok(Next::GoOn)
                    }
                    Step::Row => {
                        budget.spend_row(self.work.merge.row().len());
                        self.row()
                    }
                }
            }
            Stage::End => Ok(Next::Return(Read::Done)),
        }
    }

    /// Chooses the next partition to look for.
    fn next_partition(&mut self) -> Result<Stage> {
        let Told { key: told, is_past, .. } = &self.cursor.told;
        let (view, metrics) = (&self.work.view, self.context.metrics);
        match &self.command.partitions {
            Partitions::Range { start, end } => {
                if !self.work.has_range {
                    self.work.start = range_bound(start, told, *is_past);
                    let start = &self.work.start;
                    self.work.walk.begin_range(view, start, end, self.command, metrics);
                    self.work.has_range = true;
                }
                Ok(Stage::Opening)
            }
            partitions => {
                let keys = partitions.listed();
                let next = self.work.next_key.or_else(|| first_key(keys, told, *is_past));
                let Some((index, key)) =
                    next.and_then(|next| Some((next, keys.get(next)?.clone())))
                else {
                    return Ok(Stage::End);
                };
                self.work.next_key = Some(index + 1);
                self.work.walk.begin_one(view, &key, self.command, metrics)?;
                self.cursor.told.enter(&key);
                Ok(Stage::Opening)
            }
        }
    }

    fn open(&mut self, missing: &mut BlockList) -> Result<Walk> {
        let blocks = PinnedAccess::new(&self.cursor.pinned, self.context.cache);
        let mut access = Access { blocks: &blocks, missing };
        match (&self.command.partitions, &self.cursor.told.key) {
            (Partitions::Range { end, .. }, _) => {
                let Work { walk, start, .. } = &mut *self.work;
                walk.open_next(start, end, &mut access)
            }
            (_, Some(key)) => self.work.walk.open_one(key, &mut access, self.context.metrics),
            (_, None) => Ok(Walk::End),
        }
    }

    /// What follows when no source has the partition, or a range has no further one.
    fn nothing_found(&mut self) -> Stage {
        self.cursor.told.is_past = true;
        match self.command.partitions {
            Partitions::Range { .. } => Stage::End,
            Partitions::One(_) | Partitions::Many(_) => Stage::Between,
        }
    }

    /// Begins the partition that the walk stands on.
    fn enter(&mut self, missing: &mut BlockList, budget: &mut Budget) -> Result<Next> {
        let Run { cursor, work, command, sink, .. } = self;
        let head = work.walk.head()?;
        cursor.told.enter(&head.key);
        if work.walk.participants.len() == 1 && !command.distinct {
            return self.tell_alone(Place::default(), missing, budget);
        }
        work.merge.set_partition_deletion(head.deletion);
        if !head.deletion.is_none() {
            cursor.tombstones += 1;
        }
        work.static_row.clear();
        if let Some(row) = &head.static_row {
            let row = RowRef::parse(row)?;
            let (covering, out) = (head.deletion, &mut work.static_row);
            let seen = live_row(
                row,
                covering,
                command.now,
                &command.columns,
                &work.view.dropped_columns,
                out,
            )?;
            cursor.tombstones += u64::from(seen.tombstones);
            if !seen.exists {
                out.clear();
            }
            let is_resumed = cursor.told.position.is_some();
            if seen.exists && !cursor.told.is_announced && !is_resumed {
                match announce(&mut cursor.told, &work.static_row, &mut **sink)? {
                    Flow::Continue if self.command.distinct => return Ok(self.finish()),
                    Flow::Continue => {}
                    Flow::NextPartition => return Ok(self.finish()),
                    Flow::Stop => return Ok(Next::Return(Read::Stopped)),
                }
            }
        }
        self.begin_slice(0)
    }

    /// Tells a partition that only one source has, from `place` on, without a merge.
    fn tell_alone(
        &mut self,
        mut place: Place,
        missing: &mut BlockList,
        budget: &mut Budget,
    ) -> Result<Next> {
        let Run { cursor, work, command, sink, context } = self;
        let pinned = std::mem::take(&mut cursor.pinned);
        let blocks = PinnedAccess::new(&pinned, context.cache);
        let mut access = Access { blocks: &blocks, missing };
        let source = work.walk.only_participant()?;
        let mut single = Single::new(
            cursor,
            command,
            &work.view.dropped_columns,
            &mut **sink,
            &mut work.buffers,
        );
        let outcome = single.tell(&mut place, source, &mut access, budget)?;
        Ok(match outcome {
            Outcome::Left => {
                self.pass();
                Next::GoOn
            }
            Outcome::Return(read) => Next::Return(read),
            Outcome::Yield => {
                work.stage = Stage::Alone(place);
                Next::Return(Read::Yield)
            }
            Outcome::Missing => {
                // What was fetched stays until the read has got past the place where it stopped.
                if !place.has_moved {
                    cursor.pinned = pinned;
                }
                work.stage = Stage::Alone(place);
                Next::Missing
            }
        })
    }

    /// Begins the slice of this index in reading order, or leaves the partition after the last.
    fn begin_slice(&mut self, mut index: usize) -> Result<Next> {
        let Run { cursor, work, command, .. } = self;
        let count = command.slices.len();
        while index < count && cursor.told.rows < command.rows_per_partition_max {
            let at = if command.reversed { count - 1 - index } else { index };
            let range = rest(&command.slices[at], &cursor.told, command.reversed);
            if !range.is_empty() {
                work.walk.start(&range, command.reversed);
                work.merge.begin(&work.walk.participants, command.reversed);
                work.stage = Stage::Slice(index);
                return Ok(Next::GoOn);
            }
            index += 1;
        }
        Ok(self.finish())
    }

    /// Looks at the merge's current row.
    fn row(&mut self) -> Result<Next> {
        let Run { cursor, work, command, sink, .. } = self;
        let row = RowRef::parse(work.merge.row())?;
        let covering = work.merge.covering();
        let (seen, row) = see_row(
            row,
            covering,
            command.now,
            &command.columns,
            &work.view.dropped_columns,
            &mut work.live,
        )?;
        cursor.tombstones += u64::from(seen.tombstones);
        let Some(row) = row else { return Ok(Next::GoOn) };
        let told = &mut cursor.told;
        if !told.is_announced {
            match announce(told, &work.static_row, &mut **sink)? {
                Flow::Continue => {}
                Flow::NextPartition => return Ok(self.finish()),
                Flow::Stop => return Ok(Next::Return(Read::Stopped)),
            }
        }
        if command.distinct {
            return Ok(self.finish());
        }
        let position = work.merge.position();
        match &mut told.position {
            Some(own) => own.clone_from(position),
            None => told.position = Some(position.clone()),
        }
        told.rows += 1;
        cursor.rows_told += 1;
        match sink.row(position, row) {
            Flow::Continue if told.rows < command.rows_per_partition_max => Ok(Next::GoOn),
            Flow::Continue | Flow::NextPartition => Ok(self.finish()),
            Flow::Stop => Ok(Next::Return(Read::Stopped)),
        }
    }

    /// Moves on from the current partition, of which everything has been told.
    fn pass(&mut self) {
        let told = &mut self.cursor.told;
        told.is_past = true;
        self.work.walk.pass();
        self.work.stage = match self.command.partitions {
            Partitions::One(_) => Stage::End,
            Partitions::Many(_) => Stage::Between,
            Partitions::Range { .. } => Stage::Opening,
        };
    }

    /// Leaves the current partition.
    fn finish(&mut self) -> Next {
        self.pass();
        let told = &mut self.cursor.told;
        if std::mem::take(&mut told.is_announced) && self.sink.end_partition() == Flow::Stop {
            return Next::Return(Read::Stopped);
        }
        Next::GoOn
    }
}

/// Tells the sink that the current partition begins, with its static row if that is not empty.
fn announce(told: &mut Told, static_row: &[u8], sink: &mut dyn Sink) -> Result<Flow> {
    let Some(key) = &told.key else { return Ok(Flow::Continue) };
    told.is_announced = true;
    let static_row = match static_row {
        [] => None,
        bytes => Some(RowRef::parse(bytes)?),
    };
    Ok(sink.partition(key, static_row))
}

impl Told {
    /// Goes to `key`, which may be the partition that a page ended in.
    pub(super) fn enter(&mut self, key: &PartitionKey) {
        if self.key.as_ref() != Some(key) {
            match &mut self.key {
                Some(own) => own.clone_from(key),
                None => self.key = Some(key.clone()),
            }
            (self.position, self.rows, self.is_announced) = (None, 0, false);
        }
        self.is_past = false;
    }
}

/// Where in a list of keys to go on; none if the key told last is not in it.
pub(crate) fn first_key(
    keys: &[PartitionKey],
    told: &Option<PartitionKey>,
    is_past: bool,
) -> Option<usize> {
    match told {
        None => Some(0),
        Some(told) => {
            let at = keys.iter().position(|key| key == told)?;
            Some(at + usize::from(is_past))
        }
    }
}

/// Where in a range to go on.
pub(crate) fn range_bound(
    start: &PartitionBound,
    told: &Option<PartitionKey>,
    is_past: bool,
) -> PartitionBound {
    match told {
        None => start.clone(),
        Some(key) if is_past => PartitionBound::AfterKey(key.clone()),
        Some(key) => PartitionBound::AtKey(key.clone()),
    }
}

/// What is left of a slice.
pub(super) fn rest(slice: &PositionRange, told: &Told, reversed: bool) -> PositionRange {
    match &told.position {
        None => slice.clone(),
        Some(told) if reversed => {
            let end = slice.end.clone().min(told.clone());
            PositionRange { start: slice.start.clone(), end }
        }
        Some(told) => {
            let start = slice.start.clone().max(after(told));
            PositionRange { start, end: slice.end.clone() }
        }
    }
}
