//! Fast path for the common case of a partition with a single memtable or SSTable source.
//!
//! It needs no merge, and fully live rows are emitted without copying, reference counting or
//! allocation. [`SingleSourceReader`] emits such a partition for both point reads and scans.
//! [`try_single`] serves a single-key read without building scan state. If the budget runs out or a
//! block is missing, the source keeps its position in the partition.

use super::blocks::{BlockList, PinnedAccess};
use super::command::{Budget, Flow, Partitions, ReadCommand, ReadStatus, Sink};
use super::cursor::{Cursor, ReadContext};
use super::partitions::may_overlap_slices;
use super::run::remaining_slice;
use super::source::{SeekStatus, Source, SourceAccess, SourceItem};
use crate::engine::TableView;
use crate::error::Result;
use crate::model::{
    Deletion, DroppedColumns, PartitionHeader, PartitionKey, RowRef, Slice, UnfilteredRef,
    live_row_ref,
};

/// The sources that may contain a partition, determined without reading any block.
#[expect(clippy::large_enum_variant, reason = "moved once; a box is what this path avoids")]
pub(crate) enum SourceLookup {
    /// No source contains the partition.
    Absent,
    /// Exactly one source may contain it.
    One(Source),
    /// Several sources may contain it, so a merge is needed.
    Multiple,
}

/// Looks up the partition's source, if it has only one.
pub(crate) fn only_source(
    view: &TableView,
    key: &PartitionKey,
    command: &ReadCommand,
    context: &ReadContext<'_>,
) -> Result<SourceLookup> {
    view.check_token(key.token)?;
    let mut source = None;
    for memtable in view.memtables() {
        let Some(partition) = memtable.partition(key) else { continue };
        if source.is_some() {
            return Ok(SourceLookup::Multiple);
        }
        source = Some(Source::memtable_at(memtable.clone(), partition)?);
    }
    let mut skipped = 0;
    for table in view.sstables() {
        if !table.may_contain(key) || !may_overlap_slices(table, command) {
            skipped += 1;
            continue;
        }
        if source.is_some() {
            return Ok(SourceLookup::Multiple);
        }
        source = Some(Source::table(table));
    }
    context.metrics.skipped_by_filter.add(skipped);
    Ok(source.map_or(SourceLookup::Absent, SourceLookup::One))
}

impl Cursor {
    /// Returns the partition key if this read is eligible for the fast path.
    pub(super) fn fast_path_key<'c>(&self, command: &'c ReadCommand) -> Option<&'c PartitionKey> {
        match &command.partitions {
            Partitions::One(key) => {
                let is_plain = !command.distinct && command.rows_per_partition_max > 0;
                (self.is_fresh() && self.progress.key.is_none() && is_plain).then_some(key)
            }
            Partitions::Many(_) | Partitions::Range { .. } => None,
        }
    }

    /// Reads the partition from its only source.
    #[expect(clippy::too_many_arguments, reason = "forwards the arguments of `try_single`")]
    fn run_single(
        &mut self,
        view: &TableView,
        mut source: Source,
        key: &PartitionKey,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<FastPathOutcome> {
        let mut missing = BlockList::default();
        let pinned = std::mem::take(&mut self.pinned);
        let blocks = PinnedAccess::new(&pinned, context.cache);
        let mut access = SourceAccess { blocks: &blocks, missing: &mut missing };
        let seek_result = match source.partition {
            Some(_) => SeekStatus::Found,
            None => source.seek(key, &mut access)?,
        };
        match seek_result {
            SeekStatus::Missing => {
                // Keep the blocks pinned until the read advances past the miss.
                self.pinned = pinned;
                return Ok(FastPathOutcome::Finished(ReadStatus::NeedsBlocks(missing)));
            }
            SeekStatus::Absent => return Ok(FastPathOutcome::Finished(ReadStatus::Done)),
            SeekStatus::Found => {}
        }
        self.newest_log_position = self.newest_log_position.max(source.newest_log_position());
        self.progress.enter(key);
        budget.spend_row(0);
        let (mut partition_state, mut buffers) =
            (SingleSourceState::default(), RowBuffers::default());
        let mut single =
            SingleSourceReader::new(self, command, &view.dropped_columns, sink, &mut buffers);
        Ok(match single.emit(&mut partition_state, &mut source, &mut access, budget)? {
            EmitOutcome::PartitionDone => FastPathOutcome::Finished(ReadStatus::Done),
            EmitOutcome::Return(status) => FastPathOutcome::Finished(status),
            EmitOutcome::Yield => {
                FastPathOutcome::Suspended(ReadStatus::Yield, source, partition_state)
            }
            EmitOutcome::Missing => {
                if !partition_state.made_progress {
                    self.pinned = pinned;
                }
                FastPathOutcome::Suspended(
                    ReadStatus::NeedsBlocks(missing),
                    source,
                    partition_state,
                )
            }
        })
    }
}

/// The result of attempting the fast path.
#[expect(clippy::large_enum_variant, reason = "moved once; a box is what this path avoids")]
pub(super) enum FastPathOutcome {
    /// The read needs the general path.
    NotApplicable,
    /// The read finished, or needs blocks before it has any state to retain.
    Finished(ReadStatus),
    /// The read was suspended with this status and resumes from this source and state.
    Suspended(ReadStatus, Source, SingleSourceState),
}

/// Emits a partition that has a single source.
pub(super) struct SingleSourceReader<'a> {
    cursor: &'a mut Cursor,
    command: &'a ReadCommand,
    dropped: &'a DroppedColumns,
    sink: &'a mut dyn Sink,
    buffers: &'a mut RowBuffers,
}

/// Buffers reused across partitions.
#[derive(Default)]
pub(super) struct RowBuffers {
    static_row: Vec<u8>,
    live: Vec<u8>,
    /// Position of the last emitted row, if not yet stored in the cursor.
    position: Vec<u8>,
}

/// Progress through a single-source partition. The source tracks the position within a slice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SingleSourceState {
    is_header_emitted: bool,
    /// The current slice in read order, and whether the source has started it.
    slice: usize,
    in_slice: bool,
    /// The open range deletion.
    open: Deletion,
    /// Whether the last call advanced past a row or marker.
    pub(super) made_progress: bool,
}

/// The outcome of [`SingleSourceReader::emit`].
pub(super) enum EmitOutcome {
    /// All selected rows of the partition were emitted.
    PartitionDone,
    /// The read ends with this status.
    Return(ReadStatus),
    /// The budget is exhausted. Call again.
    Yield,
    /// A block is missing. Call again after fetching it.
    Missing,
}

/// A partition header and its live static row.
struct LiveHeader<'h> {
    head: &'h PartitionHeader,
    static_row: Option<RowRef<'h>>,
}

impl<'a> SingleSourceReader<'a> {
    /// The cursor must have entered the partition.
    pub(super) fn new(
        cursor: &'a mut Cursor,
        command: &'a ReadCommand,
        dropped: &'a DroppedColumns,
        sink: &'a mut dyn Sink,
        buffers: &'a mut RowBuffers,
    ) -> SingleSourceReader<'a> {
        SingleSourceReader { cursor, command, dropped, sink, buffers }
    }

    /// Emits the source's current partition from `partition_state` onwards, without advancing to
    /// the next.
    pub(super) fn emit(
        &mut self,
        partition_state: &mut SingleSourceState,
        source: &mut Source,
        access: &mut SourceAccess<'_>,
        budget: &mut Budget,
    ) -> Result<EmitOutcome> {
        // Take both temporarily, and restore them for the next call.
        let Some(head) = source.partition.take() else { return Ok(EmitOutcome::PartitionDone) };
        let mut scratch = std::mem::take(&mut self.buffers.static_row);
        self.buffers.position.clear();
        partition_state.made_progress = false;
        let header = LiveHeader {
            head: &head,
            static_row: self.static_row(&head, partition_state, &mut scratch)?,
        };
        let outcome = self.emit_rows(&header, partition_state, source, access, budget);
        if !matches!(outcome, Ok(EmitOutcome::PartitionDone)) && !self.buffers.position.is_empty() {
            self.cursor.progress.position = Some(Slice::copy(&self.buffers.position));
        }
        self.buffers.static_row = scratch;
        source.partition = Some(head);
        outcome
    }

    fn static_row<'s>(
        &mut self,
        head: &'s PartitionHeader,
        partition_state: &SingleSourceState,
        scratch: &'s mut Vec<u8>,
    ) -> Result<Option<RowRef<'s>>> {
        let mut tombstones = u64::from(!head.deletion.is_none());
        let mut live_row = None;
        if let Some(row) = &head.static_row {
            let ReadCommand { now, columns, .. } = self.command;
            let (stats, row) = live_row_ref(
                RowRef::parse(row)?,
                head.deletion,
                *now,
                columns,
                self.dropped,
                scratch,
            )?;
            tombstones += u64::from(stats.tombstones);
            live_row = row;
        }
        if !partition_state.is_header_emitted {
            self.cursor.tombstones += tombstones;
        }
        Ok(live_row)
    }

    fn emit_rows(
        &mut self,
        below: &LiveHeader<'_>,
        partition_state: &mut SingleSourceState,
        source: &mut Source,
        access: &mut SourceAccess<'_>,
        budget: &mut Budget,
    ) -> Result<EmitOutcome> {
        if !std::mem::replace(&mut partition_state.is_header_emitted, true)
            && let Some(outcome) = self.begin(below)
        {
            return Ok(outcome);
        }
        let slices = self.command.slices.len();
        while partition_state.slice < slices {
            if !partition_state.in_slice && !self.begin_slice(partition_state, source) {
                partition_state.slice += 1;
                continue;
            }
            let (item, is_last) = match source.next(access)? {
                SourceItem::Item(item) => (item, false),
                SourceItem::Last(item) => (item, partition_state.slice + 1 == slices),
                SourceItem::End => {
                    partition_state.slice += 1;
                    partition_state.in_slice = false;
                    // Otherwise a run of empty slices would keep all their blocks pinned.
                    partition_state.made_progress = true;
                    continue;
                }
                SourceItem::Missing => return Ok(EmitOutcome::Missing),
            };
            partition_state.made_progress = true;
            match item {
                UnfilteredRef::Row { position, row } => {
                    budget.spend_row(row.len());
                    let covering = below.head.deletion.newer(partition_state.open);
                    if let Some(outcome) = self.row(below, covering, position, row, is_last)? {
                        return Ok(outcome);
                    }
                }
                UnfilteredRef::Marker { before: below, after: above } => {
                    budget.spend_row(0);
                    self.cursor.tombstones += 1;
                    partition_state.open = if self.command.reversed { below } else { above };
                }
            }
            if self.cursor.tombstones > self.command.tombstones_max {
                return Ok(EmitOutcome::Return(ReadStatus::TombstoneLimit));
            }
            if is_last {
                break;
            }
            if budget.is_exhausted() {
                return Ok(EmitOutcome::Yield);
            }
        }
        Ok(self.finish_partition())
    }

    /// Emits the partition header if it has a live static row. Returns an outcome if that ends the
    /// partition.
    fn begin(&mut self, header: &LiveHeader<'_>) -> Option<EmitOutcome> {
        let progress = &self.cursor.progress;
        if header.static_row.is_some()
            && !progress.is_partition_started
            && progress.position.is_none()
        {
            match header.start_partition(self.cursor, self.sink) {
                Flow::Continue => {}
                Flow::NextPartition => return Some(self.finish_partition()),
                Flow::Stop => return Some(EmitOutcome::Return(ReadStatus::Stopped)),
            }
        }
        let is_limit_reached = self.cursor.progress.rows >= self.command.rows_per_partition_max;
        is_limit_reached.then(|| self.finish_partition())
    }

    /// Starts the rest of the current slice in the source. Returns `false` if nothing remains.
    fn begin_slice(&self, partition_state: &mut SingleSourceState, source: &mut Source) -> bool {
        let ReadCommand { slices, reversed, .. } = self.command;
        let at = if *reversed {
            slices.len() - 1 - partition_state.slice
        } else {
            partition_state.slice
        };
        if self.cursor.progress.position.is_none() {
            source.start(&slices[at], *reversed);
        } else {
            let remaining = remaining_slice(&slices[at], &self.cursor.progress, *reversed);
            if remaining.is_empty() {
                return false;
            }
            source.start(&remaining, *reversed);
        }
        (partition_state.in_slice, partition_state.open) = (true, Deletion::NONE);
        true
    }

    /// Emits a row if it is live. Returns an outcome if that ends the partition.
    fn row(
        &mut self,
        header: &LiveHeader<'_>,
        covering: Deletion,
        position: &[u8],
        row: &[u8],
        is_last: bool,
    ) -> Result<Option<EmitOutcome>> {
        let ReadCommand { now, columns, .. } = self.command;
        let (row, live) = (RowRef::parse(row)?, &mut self.buffers.live);
        let (stats, row) = live_row_ref(row, covering, *now, columns, self.dropped, live)?;
        self.cursor.tombstones += u64::from(stats.tombstones);
        let Some(row) = row else { return Ok(None) };
        if !self.cursor.progress.is_partition_started {
            match header.start_partition(self.cursor, self.sink) {
                Flow::Continue => {}
                Flow::NextPartition => return Ok(Some(self.finish_partition())),
                Flow::Stop => return Ok(Some(EmitOutcome::Return(ReadStatus::Stopped))),
            }
        }
        self.cursor.rows_emitted += 1;
        self.cursor.progress.rows += 1;
        match self.sink.row(position, row) {
            Flow::Continue if self.cursor.progress.rows < self.command.rows_per_partition_max => {
                // The last row's position is needed only if the read stops on it.
                if !is_last || self.cursor.tombstones > self.command.tombstones_max {
                    self.buffers.position.clear();
                    self.buffers.position.extend_from_slice(position);
                }
                Ok(None)
            }
            Flow::Continue | Flow::NextPartition => Ok(Some(self.finish_partition())),
            Flow::Stop => {
                self.buffers.position.clear();
                self.cursor.progress.position = Some(Slice::copy(position));
                Ok(Some(EmitOutcome::Return(ReadStatus::Stopped)))
            }
        }
    }

    fn finish_partition(&mut self) -> EmitOutcome {
        let progress = &mut self.cursor.progress;
        progress.is_partition_done = true;
        if std::mem::take(&mut progress.is_partition_started)
            && self.sink.end_partition() == Flow::Stop
        {
            return EmitOutcome::Return(ReadStatus::Stopped);
        }
        EmitOutcome::PartitionDone
    }
}

impl LiveHeader<'_> {
    /// Starts the partition in the sink.
    fn start_partition(&self, cursor: &mut Cursor, sink: &mut dyn Sink) -> Flow {
        cursor.progress.is_partition_started = true;
        sink.partition(&self.head.key, self.static_row)
    }
}

/// Runs the read on the single-source fast path, if it is eligible.
pub(super) fn try_single(
    cursor: &mut Cursor,
    view: &TableView,
    command: &ReadCommand,
    sink: &mut dyn Sink,
    budget: &mut Budget,
    context: &ReadContext<'_>,
) -> Result<FastPathOutcome> {
    let Some(key) = cursor.fast_path_key(command) else {
        return Ok(FastPathOutcome::NotApplicable);
    };
    let outcome = match only_source(view, key, command, context)? {
        SourceLookup::Multiple => return Ok(FastPathOutcome::NotApplicable),
        SourceLookup::Absent => FastPathOutcome::Finished(ReadStatus::Done),
        SourceLookup::One(source) => {
            cursor.sstables = usize::from(source.sstable().is_some());
            cursor.run_single(view, source, key, command, sink, budget, context)?
        }
    };
    context.metrics.reads_fast.add(1);
    Ok(outcome)
}
