//! Reads a materialized view: pages through its pointers and emits the base rows that match them.
//!
//! ```text
//! PointerRead    a batch of pointers, in the view's order          pointer_read.rs
//! BaseRead       their base rows, one request per replica set      base_read.rs
//! ViewRead       emits the matching rows, and starts over          read.rs
//! ```
//!
//! Both reads are ordinary ones at the request's consistency level. Filters, limits and aggregates
//! see only the emitted rows.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use helenus_platform::memory::MemoryPermit;
use helenus_platform::runtime::{BoxFuture, block_in_place};
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{
    ColumnSet, KeyspaceId, LARGE_ROW_BYTES, LogPosition, PartitionKey, RowRef, Slice, TableId,
};
use helenus_storage::replica::ScanCounts;
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, RowSelection, Sink};

use super::aliases::KeyAliases;
use super::base_read::{BaseRead, BaseReadOptions, BaseRows, ResolvedPointer, with_key_column};
use super::pointer_read::{BATCH_POINTERS_MAX, BatchEnd, Pointer, PointerRead, ViewPosition};
use super::reader::ViewReader;
use crate::read::{Read, ReadParams, SerialReader, is_finished};
use crate::requests::Coordinator;

/// The size of the buffered base rows, which one row may exceed.
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The size of the base rows to fetch at once. Clients' pages also end at a size, and the rows
/// beyond it are wasted.
const FETCH_BYTES_TARGET: usize = 512 << 10;
/// The most pointers to resolve at once before the size of their rows is known.
const FIRST_FETCH_POINTERS: usize = 128;
/// A partition is reported to the sweep once a read has met this many stale pointers in it.
const STALE_POINTERS_TO_REPORT: u64 = 64;

/// A read of a materialized view in progress. Its methods mirror those of [`Read`].
pub(crate) struct ViewRead {
    reader: Arc<ViewReader>,
    aliases: KeyAliases,
    stage: Stage,
    /// The columns to fetch from the base table.
    columns: ColumnSet,
    /// The pointers whose rows are next to be emitted.
    resolved: VecDeque<ResolvedPointer>,
    /// Covers the rows in `resolved`.
    memory: Vec<MemoryPermit>,
    /// The rest of the batch.
    unresolved: VecDeque<Pointer>,
    batch_end: BatchEnd,
    /// The size of the next batch.
    batch_pointers: usize,
    /// The most pointers to resolve at once, which falls if their rows are large.
    fetch_pointers: usize,
    /// The most pointers to read from one partition. It starts at the limit on its rows, and rises
    /// if stale pointers leave a partition short.
    partition_pointers: u32,
    /// The last pointer that has been emitted or skipped, or the end of the previous page.
    consumed: Option<ViewPosition>,
    partition: PartitionCounts,
    has_advanced: bool,
    should_pause: bool,
    is_paused: bool,
    yield_per_page: bool,
    /// See [`ReadParams::deferred`].
    deferred: bool,
    tombstones: u64,
    scanned: ScanCounts,
    newest_position: LogPosition,
}

enum Stage {
    /// Waiting for the view's build, until this time on the monotonic clock.
    Unbuilt(Duration),
    Pointers(PointerRead),
    BaseRows(BaseRead),
    Emitting,
}

/// The state of the partition of [`ViewRead::consumed`].
#[derive(Default)]
struct PartitionCounts {
    /// The rows emitted, including those of earlier pages.
    rows: u32,
    stale_pointers: u64,
    /// Whether the sink has seen its start, but not its end.
    is_open: bool,
}

impl Coordinator {
    /// Plans a read of the materialized view `command.table`, which yields rows as a table would.
    /// [`Self::read`] of a view yields its pointers instead.
    ///
    /// At a serial level, a read of listed partitions completes the transactions in progress on the
    /// base rows that it fetches, through `serial_reader`.
    ///
    /// # Errors
    ///
    /// Fails if the view has been dropped. [`Read::try_read`] also fails unless it is built, after
    /// waiting for that for up to half of the timeout.
    #[inline(never)]
    pub fn read_view(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        mut command: ReadCommand,
        params: ReadParams<'_>,
        serial_reader: &Arc<impl SerialReader + 'static>,
    ) -> Result<Read> {
        let state = self.metadata.borrow_state();
        let mapping = state.schema.view_mapping(command.table).ok_or_else(view_dropped)?;
        let now = self.clock.monotonic();
        let timeout = context.timeout_or(self.read_timeout(&command));
        let mut stage = Stage::Emitting;
        if !state.view_build(command.table).is_built() {
            // A small table is scanned in milliseconds.
            let wait = timeout.min(context.driver_timeout.unwrap_or(timeout)) / 2;
            stage = Stage::Unbuilt(context.deadline.min(now + wait));
        }
        // An aggregate has the full timeout for each of its reads.
        let deadline = if params.yield_per_page { Duration::MAX } else { now + timeout };
        let reader = ViewReader {
            coordinator: Arc::clone(self),
            request: context.with_deadline(deadline),
            mapping: Arc::clone(mapping),
            keyspace,
            consistency: params.consistency,
            read_repair: params.read_repair,
            serial_reader: params.consistency.is_serial().then(|| serial_reader.clone() as _),
            is_sweep: false,
        };
        let aliases = KeyAliases::translate(mapping, &mut command.partitions)?;
        let read = Box::new(ViewRead::new(reader, aliases, stage, &command, &params));
        Ok(Read::view(keyspace, params.consistency, command, read))
    }

    /// Checks that a materialized view has all of its pointers.
    ///
    /// # Errors
    ///
    /// Fails if the view has been dropped or is not built. The error is an invalid request, because
    /// no other node can do better and every driver shows its message.
    pub fn check_view_built(&self, view: TableId) -> Result<()> {
        let state = self.metadata.borrow_state();
        let mapping = state.schema.view_mapping(view).ok_or_else(view_dropped)?;
        let build = state.view_build(view);
        if build.is_built() {
            return Ok(());
        }
        let percent = (build.progress() * 100.0).floor();
        Err(Error::invalid(format!(
            "Materialized view {}.{} is not built yet: its build is {percent}% complete. Query it \
             again once `helenus viewbuildstatus` shows that it is built.",
            mapping.view.keyspace, mapping.view.name
        )))
    }
}

impl ViewRead {
    fn new(
        reader: ViewReader,
        aliases: KeyAliases,
        stage: Stage,
        command: &ReadCommand,
        params: &ReadParams<'_>,
    ) -> ViewRead {
        let rows = params.resume_point.map_or(0, |from| from.rows_returned);
        let consumed = params.resume_point.map(|from| ViewPosition {
            partition: aliases.stored_key(from.key).clone(),
            position: from.position.filter(|_| rows < command.rows_per_partition_max).cloned(),
        });
        ViewRead {
            columns: with_key_column(&reader, &command.columns),
            reader: Arc::new(reader),
            aliases,
            stage,
            resolved: VecDeque::new(),
            memory: Vec::new(),
            unresolved: VecDeque::new(),
            batch_end: BatchEnd::Full,
            batch_pointers: params.rows_hint.clamp(1, BATCH_POINTERS_MAX as u64) as usize,
            fetch_pointers: FIRST_FETCH_POINTERS,
            partition_pointers: if command.distinct { 1 } else { command.rows_per_partition_max },
            consumed,
            partition: PartitionCounts { rows, ..PartitionCounts::default() },
            has_advanced: false,
            should_pause: false,
            is_paused: false,
            yield_per_page: params.yield_per_page,
            deferred: params.deferred,
            tombstones: 0,
            scanned: ScanCounts::default(),
            newest_position: LogPosition::START,
        }
    }

    #[inline(never)]
    pub(crate) fn try_read(
        &mut self,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let status = self.advance(command, sink, budget);
        self.deferred = false;
        let status = status?;
        if is_finished(&status) {
            self.check_built()?;
        }
        Ok(status)
    }

    fn advance(
        &mut self,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        loop {
            match &mut self.stage {
                Stage::Unbuilt(until) => {
                    let has_time = self.reader.coordinator.clock.monotonic() < *until;
                    if has_time && is_building(&self.reader) {
                        return Ok(Poll::Pending);
                    }
                }
                Stage::Pointers(pointers) => {
                    if self.should_pause {
                        pointers.read.pause();
                    }
                    let status = pointers.try_read(budget)?;
                    if !matches!(status, Poll::Ready(ReadStatus::Done | ReadStatus::Stopped)) {
                        return Ok(status);
                    }
                    let tombstones = pointers.read.tombstones();
                    let (batch, end) = pointers.finish();
                    self.unresolved = batch.into();
                    self.batch_end = end;
                    // The thresholds apply to each listed partition separately.
                    self.tombstones = match command.partitions {
                        Partitions::Many(_) => self.tombstones.max(tombstones),
                        _ => self.tombstones + tombstones,
                    };
                }
                Stage::BaseRows(base) => {
                    let status = base.try_read(budget)?;
                    if !is_finished(&status) {
                        return Ok(status);
                    }
                    let rows = std::mem::take(&mut base.rows);
                    self.add_base_rows(rows);
                }
                Stage::Emitting => {
                    if let Some(status) = self.emit(command, sink, budget)? {
                        return Ok(Poll::Ready(status));
                    }
                    self.stage = self.start_next_read(command)?;
                    continue;
                }
            }
            if let Some(read) = self.active_read() {
                let tombstones = read.scanned().tombstones;
                let position = read.newest_position();
                self.scanned.tombstones += tombstones;
                self.newest_position = self.newest_position.max(position);
            }
            self.stage = Stage::Emitting;
        }
    }

    fn start_next_read(&mut self, command: &ReadCommand) -> Result<Stage> {
        if self.unresolved.is_empty() {
            self.check_built()?;
            return self.read_pointers(command).map(Stage::Pointers);
        }
        // As on a table, a range read at a serial level is an ordinary quorum read.
        let consistency = match command.partitions {
            Partitions::Range { .. } => self.reader.plain_consistency(),
            _ => self.reader.consistency,
        };
        let options = BaseReadOptions {
            consistency,
            columns: &self.columns,
            now: command.now,
            bypass_cache: command.bypass_cache,
            bytes_max: BUFFER_BYTES_MAX,
            deferred: self.deferred,
        };
        let count = self.unresolved.len().min(self.fetch_pointers);
        BaseRead::new(&self.reader, self.unresolved.drain(..count), &options).map(Stage::BaseRows)
    }

    fn read_pointers(&mut self, command: &ReadCommand) -> Result<PointerRead> {
        let mut command = command.clone();
        command.selection = RowSelection::All;
        command.distinct = false;
        command.rows_per_partition_max = self.partition_pointers;
        if !matches!(command.partitions, Partitions::Many(_)) {
            command.tombstones_max = command.tombstones_max.saturating_sub(self.tombstones);
        }
        let count = self.batch_pointers;
        // If this batch does not suffice, stale pointers or a filter may be discarding most rows.
        self.batch_pointers = (2 * count).min(BATCH_POINTERS_MAX);
        let from = self.consumed.as_ref();
        PointerRead::new(&self.reader, command, from, count, self.yield_per_page, self.deferred)
    }

    /// Queues the result of a base read for emitting. If it has overflowed, the pointers are
    /// resolved again in smaller groups. A single pointer cannot overflow.
    fn add_base_rows(&mut self, rows: BaseRows) {
        let count = rows.pointers.len();
        let rows_in_target = (FETCH_BYTES_TARGET * rows.matches).checked_div(rows.bytes);
        let pointers_max = (2 * self.fetch_pointers).min(BATCH_POINTERS_MAX);
        self.fetch_pointers = rows_in_target.unwrap_or(pointers_max).clamp(1, pointers_max);
        if rows.has_overflowed {
            for (pointer, _) in rows.pointers.into_iter().rev() {
                self.unresolved.push_front(pointer);
            }
            return;
        }
        let stale = count - rows.matches;
        let ViewReader { coordinator, request, mapping, .. } = &*self.reader;
        coordinator.view_read_metrics.pointers.add(count as u64);
        coordinator.view_read_metrics.stale_pointers.add(stale as u64);
        request.trace_event(|| {
            let base = format!("{}.{}", mapping.base.keyspace, mapping.base.name);
            format!("Fetched the rows of {count} view pointers from {base}; {stale} were stale")
        });
        self.scanned.rows += count as u64;
        self.resolved = rows.pointers.into();
        self.memory = rows.memory;
    }

    /// Emits the resolved rows. Returns `None` if another read must follow.
    fn emit(
        &mut self,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Option<ReadStatus>> {
        while let Some((pointer, row)) = self.resolved.pop_front() {
            budget.spend_row(row.as_ref().map_or(0, Vec::len));
            if self.consume(command, pointer, row.as_deref(), sink)? == Flow::Stop {
                return Ok(Some(ReadStatus::Stopped));
            }
            if budget.is_exhausted() && !self.resolved.is_empty() {
                return Ok(Some(ReadStatus::Yield));
            }
        }
        self.memory.clear();
        if self.unresolved.is_empty() {
            match std::mem::replace(&mut self.batch_end, BatchEnd::Full) {
                BatchEnd::Full => {}
                BatchEnd::Paused(position) => {
                    if self.move_to(position, sink) == Flow::Stop {
                        return Ok(Some(ReadStatus::Stopped));
                    }
                }
                BatchEnd::Complete => {
                    if self.end_partition(sink) == Flow::Stop {
                        return Ok(Some(ReadStatus::Stopped));
                    }
                    return Ok(Some(ReadStatus::Done));
                }
            }
            let is_partition_complete = self.consumed.as_ref().is_some_and(ViewPosition::is_end);
            if is_partition_complete && matches!(command.partitions, Partitions::Single(_)) {
                return Ok(Some(ReadStatus::Done));
            }
        }
        if self.should_pause && self.has_advanced {
            self.is_paused = true;
            return Ok(Some(ReadStatus::Stopped));
        }
        Ok(budget.is_exhausted().then_some(ReadStatus::Yield))
    }

    /// Emits the row of the next pointer, unless it is stale. Returns whether the sink has stopped.
    fn consume(
        &mut self,
        command: &ReadCommand,
        pointer: Pointer,
        row: Option<&[u8]>,
        sink: &mut dyn Sink,
    ) -> Result<Flow> {
        let Pointer { partition, position, is_at_limit, .. } = pointer;
        let here = ViewPosition { partition: partition.clone(), position: Some(position.clone()) };
        if self.move_to(here, sink) == Flow::Stop {
            return Ok(Flow::Stop);
        }
        let mut flow = Flow::Continue;
        if let Some(row) = row {
            flow = self.emit_row(command, &partition, &position, row, sink)?;
        } else {
            self.partition.stale_pointers += 1;
            if self.partition.stale_pointers == STALE_POINTERS_TO_REPORT {
                self.reader.coordinator.stale_partitions.insert(command.table, &partition);
            }
        }
        if flow == Flow::NextPartition {
            return Ok(self.skip_partition(partition, sink));
        }
        if flow == Flow::Continue && is_at_limit {
            // The partition needs more pointers than the batch holds of it.
            self.partition_pointers = self.partition_pointers.saturating_mul(4);
            self.resolved.clear();
            self.unresolved.clear();
            self.batch_end = BatchEnd::Full;
        }
        Ok(flow)
    }

    fn emit_row(
        &mut self,
        command: &ReadCommand,
        partition: &PartitionKey,
        position: &[u8],
        row: &[u8],
        sink: &mut dyn Sink,
    ) -> Result<Flow> {
        if !self.partition.is_open {
            self.partition.is_open = true;
            match sink.partition(self.aliases.client_key(partition), None) {
                Flow::Continue if command.distinct => return Ok(Flow::NextPartition),
                Flow::Continue => {}
                flow => return Ok(flow),
            }
        }
        let is_large = row.len() >= LARGE_ROW_BYTES;
        let row = RowRef::parse(row).map_err(storage_error)?;
        let flow = if is_large {
            block_in_place(|| sink.row(position, row))
        } else {
            sink.row(position, row)
        };
        self.partition.rows = self.partition.rows.saturating_add(1);
        if flow == Flow::Continue && self.partition.rows >= command.rows_per_partition_max {
            return Ok(Flow::NextPartition);
        }
        Ok(flow)
    }

    /// Advances to `position`, and ends the current partition if that lies behind it.
    fn move_to(&mut self, position: ViewPosition, sink: &mut dyn Sink) -> Flow {
        self.has_advanced = true;
        let mut flow = Flow::Continue;
        match &self.consumed {
            Some(consumed) if consumed.partition != position.partition => {
                flow = self.end_partition(sink);
            }
            Some(consumed) if consumed.is_end() => return Flow::Continue,
            _ => {}
        }
        if position.is_end() && flow != Flow::Stop {
            flow = self.end_partition(sink);
        }
        self.consumed = Some(position);
        flow
    }

    fn skip_partition(&mut self, partition: PartitionKey, sink: &mut dyn Sink) -> Flow {
        while self.resolved.front().is_some_and(|(next, _)| next.partition == partition) {
            self.resolved.pop_front();
        }
        while self.unresolved.front().is_some_and(|next| next.partition == partition) {
            self.unresolved.pop_front();
        }
        self.move_to(ViewPosition { partition, position: None }, sink)
    }

    /// Returns [`Flow::Stop`] or [`Flow::Continue`].
    fn end_partition(&mut self, sink: &mut dyn Sink) -> Flow {
        let partition = std::mem::take(&mut self.partition);
        if partition.is_open && sink.end_partition() == Flow::Stop {
            return Flow::Stop;
        }
        Flow::Continue
    }

    fn check_built(&self) -> Result<()> {
        self.reader.coordinator.check_view_built(self.reader.mapping.view.id)
    }

    /// Returns the read of pointers or base rows that is in progress.
    pub(crate) fn active_read(&mut self) -> Option<&mut Read> {
        match &mut self.stage {
            Stage::Pointers(pointers) => Some(&mut pointers.read),
            Stage::BaseRows(base) => Some(&mut base.read),
            Stage::Unbuilt(_) | Stage::Emitting => None,
        }
    }

    /// The future is boxed because it contains that of another [`Read`].
    pub(crate) fn readable(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait())
    }

    async fn wait(&mut self) {
        if let Stage::Unbuilt(until) = self.stage {
            let reader = &*self.reader;
            let Coordinator { metadata, runtime, clock, .. } = &*reader.coordinator;
            let built = metadata.signal().wait_until(|| !is_building(reader));
            runtime.timeout(until.saturating_sub(clock.monotonic()), built).await;
        } else if let Some(read) = self.active_read() {
            read.readable().await;
        }
    }

    pub(crate) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// Counts each resolved pointer as a row, and the tombstones of both tables.
    pub(crate) fn scanned(&self) -> ScanCounts {
        self.scanned
    }

    pub(crate) fn pause(&mut self) {
        self.should_pause = true;
    }

    pub(crate) fn paused_at(&self) -> Option<(PartitionKey, Option<Slice>)> {
        let consumed = self.consumed.as_ref().filter(|_| self.is_paused)?;
        Some((self.aliases.client_key(&consumed.partition).clone(), consumed.position.clone()))
    }

    pub(crate) fn is_local(&self) -> bool {
        match &self.stage {
            Stage::Pointers(pointers) => pointers.read.is_local(),
            Stage::BaseRows(base) => base.read.is_local(),
            Stage::Unbuilt(_) => false,
            Stage::Emitting => true,
        }
    }

    pub(crate) fn has_continued(&self) -> bool {
        let is_continued = |pointers: &PointerRead| pointers.read.has_continued();
        self.has_advanced || matches!(&self.stage, Stage::Pointers(read) if is_continued(read))
    }

    pub(crate) fn begin_page(&mut self) {
        self.tombstones = 0;
    }

    pub(crate) fn newest_position(&self) -> LogPosition {
        self.newest_position
    }

    pub(crate) fn partition(&self) -> Option<&PartitionKey> {
        self.consumed.as_ref().map(|consumed| &consumed.partition)
    }
}

impl ViewPosition {
    fn is_end(&self) -> bool {
        self.position.is_none()
    }
}

/// Returns whether the view exists and is not built.
fn is_building(reader: &ViewReader) -> bool {
    let view = reader.mapping.view.id;
    let state = reader.coordinator.metadata.borrow_state();
    state.schema.view_mapping(view).is_some() && !state.view_build(view).is_built()
}

fn view_dropped() -> Error {
    Error::invalid("the materialized view no longer exists")
}
