//! The commonest case: a partition that only one memtable or one SSTable has.
//!
//! No merge, no copy of what is live as it stands, no reference counted and no memory taken for a
//! row. [`Single`] tells such a partition, whether a read asks for it by its key or a scan comes
//! to it; [`try_single`] answers a read of one key without building what a scan needs. Where it
//! stops for want of budget or of a block, the source keeps its place in the partition.

use super::blocks::{BlockList, PinnedAccess};
use super::command::{Budget, Flow, Partitions, Read, ReadCommand, Sink};
use super::cursor::{Cursor, ReadContext};
use super::partitions::meets_slices;
use super::run::rest;
use super::source::{Access, Next, Sought, Source};
use crate::engine::View;
use crate::error::Result;
use crate::model::{
    Deletion, DroppedColumns, PartitionHead, PartitionKey, RowRef, Slice, UnfilteredRef, see_row,
};

/// What the read found out about its sources before touching any block.
#[expect(clippy::large_enum_variant, reason = "moved once; a box is what this path avoids")]
pub(crate) enum Found {
    /// No source has the partition.
    Nothing,
    /// Exactly one has it, or may have it.
    One(Source),
    /// Not a case for this path.
    General,
}

/// The one source of a partition, if there is only one.
pub(crate) fn only_source(
    view: &View,
    key: &PartitionKey,
    command: &ReadCommand,
    context: &ReadContext<'_>,
) -> Result<Found> {
    view.check_token(key.token)?;
    let mut found = None;
    for memtable in view.memtables() {
        let Some(partition) = memtable.partition(key) else { continue };
        if found.is_some() {
            return Ok(Found::General);
        }
        found = Some(Source::memtable_at(memtable.clone(), partition)?);
    }
    let mut skipped = 0;
    for table in view.sstables() {
        if !table.may_contain(key) || !meets_slices(table, command) {
            skipped += 1;
            continue;
        }
        if found.is_some() {
            return Ok(Found::General);
        }
        found = Some(Source::table(table));
    }
    context.metrics.skipped_by_filter.add(skipped);
    Ok(found.map_or(Found::Nothing, Found::One))
}

impl Cursor {
    /// Whether a read with this cursor may try the path of this module.
    pub(super) fn is_single<'c>(&self, command: &'c ReadCommand) -> Option<&'c PartitionKey> {
        match &command.partitions {
            Partitions::One(key) => {
                let is_plain = !command.distinct && command.rows_per_partition_max > 0;
                (self.is_fresh() && self.told.key.is_none() && is_plain).then_some(key)
            }
            Partitions::Many(_) | Partitions::Range { .. } => None,
        }
    }

    /// Reads the partition from its only source.
    #[expect(clippy::too_many_arguments, reason = "forwards the arguments of `try_single`")]
    fn run_single(
        &mut self,
        view: &View,
        mut source: Source,
        key: &PartitionKey,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<Tried> {
        let mut missing = BlockList::default();
        let pinned = std::mem::take(&mut self.pinned);
        let blocks = PinnedAccess::new(&pinned, context.cache);
        let mut access = Access { blocks: &blocks, missing: &mut missing };
        let sought = match source.partition {
            Some(_) => Sought::Found,
            None => source.seek(key, &mut access)?,
        };
        match sought {
            Sought::Missing => {
                // What was fetched stays until the read has got past the place where it stopped.
                self.pinned = pinned;
                return Ok(Tried::Ended(Read::NeedsBlocks(missing)));
            }
            Sought::Absent => return Ok(Tried::Ended(Read::Done)),
            Sought::Found => {}
        }
        self.newest = self.newest.max(source.newest());
        self.told.enter(key);
        budget.spend_row(0);
        let (mut place, mut buffers) = (Place::default(), Buffers::default());
        let mut single = Single::new(self, command, &view.dropped_columns, sink, &mut buffers);
        Ok(match single.tell(&mut place, &mut source, &mut access, budget)? {
            Outcome::Left => Tried::Ended(Read::Done),
            Outcome::Return(read) => Tried::Ended(read),
            Outcome::Yield => Tried::Begun(Read::Yield, source, place),
            Outcome::Missing => {
                if !place.has_moved {
                    self.pinned = pinned;
                }
                Tried::Begun(Read::NeedsBlocks(missing), source, place)
            }
        })
    }
}

/// What became of a read that might be one of this module.
#[expect(clippy::large_enum_variant, reason = "moved once; a box is what this path avoids")]
pub(super) enum Tried {
    /// It is none.
    Other,
    /// It has ended, or nothing was found yet.
    Ended(Read),
    /// It returns this, and goes on from here.
    Begun(Read, Source, Place),
}

/// Tells one partition that only one source has.
pub(super) struct Single<'a> {
    cursor: &'a mut Cursor,
    command: &'a ReadCommand,
    dropped: &'a DroppedColumns,
    sink: &'a mut dyn Sink,
    buffers: &'a mut Buffers,
}

/// Memory that is used again from partition to partition.
#[derive(Default)]
pub(super) struct Buffers {
    static_row: Vec<u8>,
    live: Vec<u8>,
    /// Where the last row told stands, if the cursor has not been told.
    position: Vec<u8>,
}

/// How far a partition has been told. Where it is in a slice the source knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// What stands before the rows has been told.
    is_begun: bool,
    /// The slice, counted in reading order, and whether the source has been told of it.
    slice: usize,
    in_slice: bool,
    /// The range deletion in force there.
    open: Deletion,
    /// The last call has got past a row or a marker.
    pub(super) has_moved: bool,
}

/// How a call of [`Single::tell`] ended.
pub(super) enum Outcome {
    /// All that is wanted of the partition has been told.
    Left,
    /// The read returns this, and does not go on.
    Return(Read),
    /// The budget is spent: to be called again.
    Yield,
    /// A block is missing: to be called again once it is there.
    Missing,
}

/// What stands before the rows of a partition.
struct Before<'h> {
    head: &'h PartitionHead,
    static_row: Option<RowRef<'h>>,
}

impl<'a> Single<'a> {
    /// The cursor must have entered the partition.
    pub(super) fn new(
        cursor: &'a mut Cursor,
        command: &'a ReadCommand,
        dropped: &'a DroppedColumns,
        sink: &'a mut dyn Sink,
        buffers: &'a mut Buffers,
    ) -> Single<'a> {
        Single { cursor, command, dropped, sink, buffers }
    }

    /// Tells on from `place` in the partition that the source stands on, and leaves it there.
    pub(super) fn tell(
        &mut self,
        place: &mut Place,
        source: &mut Source,
        access: &mut Access<'_>,
        budget: &mut Budget,
    ) -> Result<Outcome> {
        // Both are lent to the telling, and come back for the next one.
        let Some(head) = source.partition.take() else { return Ok(Outcome::Left) };
        let mut scratch = std::mem::take(&mut self.buffers.static_row);
        self.buffers.position.clear();
        place.has_moved = false;
        let before =
            Before { head: &head, static_row: self.static_row(&head, place, &mut scratch)? };
        let outcome = self.tell_from(&before, place, source, access, budget);
        if !matches!(outcome, Ok(Outcome::Left)) && !self.buffers.position.is_empty() {
            self.cursor.told.position = Some(Slice::copy(&self.buffers.position));
        }
        self.buffers.static_row = scratch;
        source.partition = Some(head);
        outcome
    }

    fn static_row<'s>(
        &mut self,
        head: &'s PartitionHead,
        place: &Place,
        scratch: &'s mut Vec<u8>,
    ) -> Result<Option<RowRef<'s>>> {
        let mut tombstones = u64::from(!head.deletion.is_none());
        let mut found = None;
        if let Some(row) = &head.static_row {
            let ReadCommand { now, columns, .. } = self.command;
            let (seen, row) =
                see_row(RowRef::parse(row)?, head.deletion, *now, columns, self.dropped, scratch)?;
            tombstones += u64::from(seen.tombstones);
            found = row;
        }
        if !place.is_begun {
            self.cursor.tombstones += tombstones;
        }
        Ok(found)
    }

    fn tell_from(
        &mut self,
        before: &Before<'_>,
        place: &mut Place,
        source: &mut Source,
        access: &mut Access<'_>,
        budget: &mut Budget,
    ) -> Result<Outcome> {
        if !std::mem::replace(&mut place.is_begun, true)
            && let Some(ended) = self.begin(before)
        {
            return Ok(ended);
        }
        let slices = self.command.slices.len();
        while place.slice < slices {
            if !place.in_slice && !self.begin_slice(place, source) {
                place.slice += 1;
                continue;
            }
            let (item, is_last) = match source.next(access)? {
                Next::Item(item) => (item, false),
                Next::Last(item) => (item, place.slice + 1 == slices),
                Next::End => {
                    place.slice += 1;
                    place.in_slice = false;
                    // Else slices without a row would keep every block that was fetched for them.
                    place.has_moved = true;
                    continue;
                }
                Next::Missing => return Ok(Outcome::Missing),
            };
            place.has_moved = true;
            match item {
                UnfilteredRef::Row { position, row } => {
                    budget.spend_row(row.len());
                    let covering = before.head.deletion.newer(place.open);
                    if let Some(ended) = self.row(before, covering, position, row, is_last)? {
                        return Ok(ended);
                    }
                }
                UnfilteredRef::Marker { before, after } => {
                    budget.spend_row(0);
                    self.cursor.tombstones += 1;
                    place.open = if self.command.reversed { before } else { after };
                }
            }
            if self.cursor.tombstones > self.command.tombstones_max {
                return Ok(Outcome::Return(Read::TombstoneLimit));
            }
            if is_last {
                break;
            }
            if budget.is_spent() {
                return Ok(Outcome::Yield);
            }
        }
        Ok(self.leave())
    }

    /// Tells what stands before the rows; says how the partition has ended with it, if it has.
    fn begin(&mut self, before: &Before<'_>) -> Option<Outcome> {
        let told = &self.cursor.told;
        if before.static_row.is_some() && !told.is_announced && told.position.is_none() {
            match before.announce(self.cursor, self.sink) {
                Flow::Continue => {}
                Flow::NextPartition => return Some(self.leave()),
                Flow::Stop => return Some(Outcome::Return(Read::Stopped)),
            }
        }
        let is_enough = self.cursor.told.rows >= self.command.rows_per_partition_max;
        is_enough.then(|| self.leave())
    }

    /// Tells the source what is left of the slice; false if nothing is.
    fn begin_slice(&self, place: &mut Place, source: &mut Source) -> bool {
        let ReadCommand { slices, reversed, .. } = self.command;
        let at = if *reversed { slices.len() - 1 - place.slice } else { place.slice };
        if self.cursor.told.position.is_none() {
            source.start(&slices[at], *reversed);
        } else {
            let rest = rest(&slices[at], &self.cursor.told, *reversed);
            if rest.is_empty() {
                return false;
            }
            source.start(&rest, *reversed);
        }
        (place.in_slice, place.open) = (true, Deletion::NONE);
        true
    }

    /// Tells a row, if it lives; says how the partition has ended with it, if it has.
    fn row(
        &mut self,
        before: &Before<'_>,
        covering: Deletion,
        position: &[u8],
        row: &[u8],
        is_last: bool,
    ) -> Result<Option<Outcome>> {
        let ReadCommand { now, columns, .. } = self.command;
        let (row, live) = (RowRef::parse(row)?, &mut self.buffers.live);
        let (seen, row) = see_row(row, covering, *now, columns, self.dropped, live)?;
        self.cursor.tombstones += u64::from(seen.tombstones);
        let Some(row) = row else { return Ok(None) };
        if !self.cursor.told.is_announced {
            match before.announce(self.cursor, self.sink) {
                Flow::Continue => {}
                Flow::NextPartition => return Ok(Some(self.leave())),
                Flow::Stop => return Ok(Some(Outcome::Return(Read::Stopped))),
            }
        }
        self.cursor.rows_told += 1;
        self.cursor.told.rows += 1;
        match self.sink.row(position, row) {
            Flow::Continue if self.cursor.told.rows < self.command.rows_per_partition_max => {
                // Nobody asks behind the last row, unless the read ends with it.
                if !is_last || self.cursor.tombstones > self.command.tombstones_max {
                    self.buffers.position.clear();
                    self.buffers.position.extend_from_slice(position);
                }
                Ok(None)
            }
            Flow::Continue | Flow::NextPartition => Ok(Some(self.leave())),
            Flow::Stop => {
                self.buffers.position.clear();
                self.cursor.told.position = Some(Slice::copy(position));
                Ok(Some(Outcome::Return(Read::Stopped)))
            }
        }
    }

    fn leave(&mut self) -> Outcome {
        let told = &mut self.cursor.told;
        told.is_past = true;
        if std::mem::take(&mut told.is_announced) && self.sink.end_partition() == Flow::Stop {
            return Outcome::Return(Read::Stopped);
        }
        Outcome::Left
    }
}

impl Before<'_> {
    /// Tells the sink that the partition begins.
    fn announce(&self, cursor: &mut Cursor, sink: &mut dyn Sink) -> Flow {
        cursor.told.is_announced = true;
        sink.partition(&self.head.key, self.static_row)
    }
}

/// Reads a partition that only one source has, if it is such a read.
pub(super) fn try_single(
    cursor: &mut Cursor,
    view: &View,
    command: &ReadCommand,
    sink: &mut dyn Sink,
    budget: &mut Budget,
    context: &ReadContext<'_>,
) -> Result<Tried> {
    let Some(key) = cursor.is_single(command) else { return Ok(Tried::Other) };
    let tried = match only_source(view, key, command, context)? {
        Found::General => return Ok(Tried::Other),
        Found::Nothing => Tried::Ended(Read::Done),
        Found::One(source) => {
            cursor.sstables = usize::from(source.sstable().is_some());
            cursor.run_single(view, source, key, command, sink, budget, context)?
        }
    };
    context.metrics.reads_fast.add(1);
    Ok(tried)
}
