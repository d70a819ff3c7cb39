//! Reads a materialized view: pages through its pointers and emits the base rows that match them.
//!
//! ```text
//! PointerBatch   a batch of pointers, in the view's order          pointer_read.rs
//! BaseRows       their base rows, one request per replica set      base_read.rs
//! ViewRead       emits the matching rows, and starts over          read.rs
//! ```
//!
//! Both reads are at the request's consistency level. The query's filters on the view's key discard
//! pointers, and the view's own filter discards base rows. Other filters, limits and aggregates see
//! only the emitted rows.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::ScanKind;
use helenus_filter::BoundFilter;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::runtime::block_in_place;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{
    KeyspaceId, LARGE_ROW_BYTES, PartitionKey, RowRef, Slice, TableId, Token, TokenRanges,
};
use helenus_storage::read::LookupStatus;
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, RowSelection, Sink};

use super::aliases::KeyAliases;
use super::base_read::{BaseRows, Resolution, ResolvedRows, reserve};
use super::pointer_list::PointerList;
use super::pointer_read::{BATCH_POINTERS_MAX, PointerBatch, ViewPosition};
use super::reader::ViewReader;
use super::scan_replicas::ScanReplicas;
use super::stale_partitions::{STALE_POINTERS_TO_REPORT, StaleSlice};
use crate::read::{AsyncRead, Caller, Read, ReadParams, ReadProgress, SerialReader, is_finished};
use crate::requests::Coordinator;

/// The size of the base rows to fetch at once. Clients' pages also end at a size, and the rows
/// beyond it are wasted.
const FETCH_BYTES_TARGET: usize = 512 << 10;
/// The most pointers to resolve at once before the size of their rows is known.
const FIRST_FETCH_POINTERS: usize = 128;
/// The most pointers in a batch whose base rows are looked up locally. The more there are, the more
/// of them share a block. It is the drivers' default page size.
const LOOKUP_POINTERS_MAX: usize = 5000;
/// Stale pointers are not worth a sweep of their own if more live ones than this lie between each.
const LIVE_POINTERS_PER_STALE_MAX: u64 = 10;

/// What follows the pointers of a batch.
enum BatchEnd {
    /// The pointers after [`ViewRead::consumed`].
    Consumed,
    /// The pointers after this place, which is at or after the last one.
    At(ViewPosition),
    /// Nothing.
    Complete,
}

/// A read of a materialized view in progress.
struct ViewRead {
    reader: Arc<ViewReader>,
    aliases: KeyAliases,
    command: ReadCommand,
    batch: Arc<PointerList>,
    /// Covers a large batch.
    batch_memory: Option<MemoryPermit>,
    /// The index of the next pointer to emit or skip.
    next: usize,
    resolved: ResolvedRows,
    batch_end: BatchEnd,
    /// The size of the next batch.
    batch_pointers: usize,
    /// The rows that the caller expects to need.
    rows_hint: u64,
    rows_emitted: u64,
    pointers_examined: u64,
    /// The value of `pointers_examined` at which an aggregate's tombstone count last restarted.
    page_start: u64,
    /// The most pointers to resolve at once, which falls if their rows are large.
    fetch_pointers: usize,
    /// The most pointers to read from one partition. It starts at the limit on its rows, and rises
    /// if stale pointers leave a partition short.
    partition_pointers: u32,
    /// The last pointer that has been emitted or skipped, or the end of the previous page.
    consumed: Option<ViewPosition>,
    partition: PartitionCounts,
    /// Whether a local lookup has not sufficed for some base row.
    has_needed_read: bool,
    has_advanced: bool,
    is_paused: bool,
    yield_per_page: bool,
}

/// The state of the partition of [`ViewRead::consumed`].
#[derive(Default)]
struct PartitionCounts {
    /// The rows emitted, including those of earlier pages.
    rows: u32,
    /// The pointers that were not stale, including those that the view's filter has rejected.
    live_pointers: u64,
    /// The position of the first of `stale_pointers`, and the value of `live_pointers` there.
    first_stale: Option<(Slice, u64)>,
    /// The stale pointers of the current slice in which they are dense.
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
        let mut wait_until = None;
        if !state.view_build(command.table).is_built() {
            // A small table is scanned in milliseconds.
            let wait = timeout.min(context.driver_timeout.unwrap_or(timeout)) / 2;
            wait_until = Some(context.deadline.min(now + wait));
        }
        // An aggregate has the full timeout for each of its reads.
        let deadline = if params.yield_per_page { Duration::MAX } else { now + timeout };
        let mut key_filter = None;
        if let RowSelection::Filter(filter) = &command.selection {
            let filter = BoundFilter::from_row_filter(&**filter).map_err(storage_error)?;
            key_filter = filter.on_primary_key();
        }
        let reader = ViewReader {
            coordinator: Arc::clone(self),
            request: context.with_deadline(deadline),
            mapping: Arc::clone(mapping),
            keyspace,
            consistency: params.consistency,
            read_repair: params.read_repair,
            serial_reader: params.consistency.is_serial().then(|| serial_reader.clone() as _),
            sweep_replicas: None,
            key_filter,
        };
        let aliases = KeyAliases::translate(mapping, &mut command.partitions)?;
        let view = Box::new(ViewRead::new(reader, aliases, &command, &params));
        let mut caller = Caller::default();
        caller.progress.token = view.token();
        caller.progress.deferred = params.deferred;
        let read = AsyncRead::new(caller, move |caller| view.run(caller, wait_until));
        Ok(Read::from_async(keyspace, params.consistency, command, read))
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
        let obstacle =
            self.view_scan_obstacle(&state, view, ScanKind::Fill, &build.fill().unfinished());
        let waiting = obstacle.map(|reason| format!(" It is waiting for {reason}."));
        Err(Error::invalid(format!(
            "Materialized view {}.{} is not built yet: its build is {percent}% complete.{} Query it \
             again once `helenus viewbuildstatus` shows that it is built.",
            mapping.view.keyspace,
            mapping.view.name,
            waiting.unwrap_or_default()
        )))
    }

    /// Returns what keeps a view's scan from covering `tokens`, as [`ScanReplicas::obstacle`] does.
    pub fn view_scan_obstacle(
        &self,
        state: &Arc<ClusterState>,
        view: TableId,
        kind: ScanKind,
        tokens: &TokenRanges,
    ) -> Option<String> {
        let mapping = state.schema.view_mapping(view)?;
        if let Some(load) = state.bulk_load_of(mapping.base.id) {
            return Some(load.describe(state));
        }
        let keyspace = state.schema.keyspace(&mapping.view.keyspace)?.id;
        ScanReplicas::new(self, state, keyspace).ok()?.obstacle(kind, tokens)
    }
}

impl ViewRead {
    fn new(
        reader: ViewReader,
        aliases: KeyAliases,
        command: &ReadCommand,
        params: &ReadParams<'_>,
    ) -> ViewRead {
        let rows = params.resume_point.map_or(0, |from| from.rows_returned);
        let consumed = params.resume_point.map(|from| ViewPosition {
            partition: aliases.stored_key(from.key).clone(),
            position: from.position.filter(|_| rows < command.rows_per_partition_max).cloned(),
        });
        ViewRead {
            reader: Arc::new(reader),
            aliases,
            command: command.clone(),
            batch: Arc::default(),
            batch_memory: None,
            next: 0,
            resolved: ResolvedRows::default(),
            batch_end: BatchEnd::Consumed,
            batch_pointers: params.rows_hint.clamp(1, LOOKUP_POINTERS_MAX as u64) as usize,
            rows_hint: params.rows_hint,
            rows_emitted: 0,
            pointers_examined: 0,
            page_start: 0,
            fetch_pointers: FIRST_FETCH_POINTERS,
            partition_pointers: if command.distinct { 1 } else { command.rows_per_partition_max },
            consumed,
            partition: PartitionCounts { rows, ..PartitionCounts::default() },
            has_needed_read: false,
            has_advanced: false,
            is_paused: false,
            yield_per_page: params.yield_per_page,
        }
    }

    /// Runs the read. If the view is being built, it waits for that up to `wait_until`, on the
    /// monotonic clock.
    async fn run(
        mut self: Box<Self>,
        mut caller: Caller,
        wait_until: Option<Duration>,
    ) -> Result<ReadStatus> {
        if let Some(until) = wait_until {
            wait_until_built(&self.reader, &mut caller, until).await;
        }
        let status = loop {
            let should_pause = caller.progress.should_pause;
            let emit = caller.with_sink(move |sink, budget| {
                let status = self.emit(sink, budget, should_pause);
                (self, status)
            });
            let status;
            (self, status) = emit.await;
            caller.progress.token = self.token();
            caller.progress.has_continued = self.has_advanced;
            match status? {
                Some(ReadStatus::Yield) => {
                    caller.progress.is_local = true;
                    caller.yield_turn().await;
                }
                Some(status) => break status,
                None if self.next == self.batch.pointers.len() => {
                    if let ReadStatus::TombstoneLimit = self.read_pointers(&mut caller).await? {
                        break ReadStatus::TombstoneLimit;
                    }
                }
                None => self.read_base_rows(&mut caller).await?,
            }
        };
        self.check_built()?;
        if self.is_paused
            && let Some(ViewPosition { partition, position }) = self.consumed
        {
            caller.progress.paused_at =
                Some((self.aliases.client_key(&partition).clone(), position));
        }
        Ok(status)
    }

    /// Reads the next batch of pointers. Returns the status with which that read has ended.
    async fn read_pointers(&mut self, caller: &mut Caller) -> Result<ReadStatus> {
        self.check_built()?;
        let mut command = self.command.clone();
        command.selection = RowSelection::All;
        command.distinct = false;
        command.rows_per_partition_max = self.partition_pointers;
        // The caller divides an aggregate into pages by its rows, which filters may keep from it.
        if self.yield_per_page && self.pointers_examined - self.page_start >= self.rows_hint {
            self.page_start = self.pointers_examined;
            caller.progress.tombstones = 0;
        }
        // The thresholds apply to each listed partition separately.
        let is_listed = matches!(command.partitions, Partitions::Many(_));
        let ReadProgress { tombstones, deferred, .. } = caller.progress;
        if !is_listed {
            command.tombstones_max = command.tombstones_max.saturating_sub(tombstones);
        }
        let count = self.next_batch_size()?;
        let from = self.consumed.as_ref();
        let (mut read, mut batch) =
            PointerBatch::plan(&self.reader, command, from, count, self.yield_per_page, deferred)?;
        loop {
            if caller.progress.should_pause {
                read.pause();
            }
            let status = batch.try_read(&mut read, &mut caller.budget);
            caller.progress.has_continued |= read.has_continued();
            match status? {
                Poll::Ready(ReadStatus::Done | ReadStatus::Stopped) => break,
                Poll::Ready(ReadStatus::TombstoneLimit) => return Ok(ReadStatus::TombstoneLimit),
                status => caller.wait_for_read(&self.reader.coordinator, &mut read, status).await,
            }
        }

        self.batch_end = batch.take_end(&read).map_or(BatchEnd::Complete, BatchEnd::At);
        self.pointers_examined += batch.examined as u64;
        let accepted = batch.list.pointers.len();
        self.batch_memory = None;
        if accepted > BATCH_POINTERS_MAX {
            self.batch_memory = reserve(&self.reader, batch.list.heap_bytes())?;
        }
        self.batch = Arc::new(batch.list);
        self.next = 0;
        let progress = &mut caller.progress;
        progress.scanned.rows += (batch.examined - accepted) as u64;
        if is_listed {
            progress.tombstones = progress.tombstones.max(read.tombstones());
        } else {
            progress.tombstones += read.tombstones();
        }
        progress.scanned.tombstones += read.scanned().tombstones;
        progress.observe(read.newest_position());
        Ok(ReadStatus::Done)
    }

    fn next_batch_size(&mut self) -> Result<usize> {
        let mut count = self.batch_pointers;
        if count > BATCH_POINTERS_MAX {
            let missing_rows = self.rows_hint.saturating_sub(self.rows_emitted);
            if !self.reader.can_look_up()? {
                count = BATCH_POINTERS_MAX;
            } else if missing_rows > 0 && self.rows_emitted > 0 {
                let needed =
                    missing_rows.saturating_mul(self.pointers_examined) / self.rows_emitted;
                count = needed.clamp(BATCH_POINTERS_MAX as u64, count as u64) as usize;
            }
        }
        // If this batch does not suffice, stale pointers or a filter may be discarding most rows.
        self.batch_pointers = (2 * self.batch_pointers).min(LOOKUP_POINTERS_MAX);
        Ok(count)
    }

    /// Reads the base rows of the next pointers.
    async fn read_base_rows(&mut self, caller: &mut Caller) -> Result<()> {
        let indexes = self.next..self.batch.pointers.len().min(self.next + self.fetch_pointers);
        let mut rows = BaseRows::new(&self.reader, &self.batch, indexes, &self.command);
        while !rows.is_complete() {
            // The ring may change between turns.
            if self.reader.can_look_up()? {
                match rows.look_up_rows(&mut caller.budget)? {
                    LookupStatus::Done => break,
                    LookupStatus::Yield => {
                        caller.progress.is_local = true;
                        caller.yield_turn().await;
                        continue;
                    }
                    LookupStatus::NeedsRead => {}
                }
            }
            // These rows may each wait for a disk, and a page cannot end in between.
            self.has_needed_read = true;
            if rows.remaining() > BATCH_POINTERS_MAX {
                self.fetch_pointers = BATCH_POINTERS_MAX;
                return Ok(());
            }
            let mut read = rows.plan_read(caller.progress.deferred)?;
            loop {
                let status = rows.try_read(&mut read, &mut caller.budget)?;
                if is_finished(&status) {
                    break;
                }
                caller.wait_for_read(&self.reader.coordinator, &mut read, status).await;
            }
            caller.progress.scanned.tombstones += read.scanned().tombstones;
            caller.progress.observe(read.newest_position());
        }
        caller.progress.scanned.tombstones += rows.lookup.scanned.tombstones;
        caller.progress.observe(rows.lookup.newest_log_position);
        self.add_base_rows(rows.into_resolved(), &mut caller.progress);
        Ok(())
    }

    /// Queues the result of a base read for emitting. If it has overflowed, the pointers are
    /// resolved again in smaller groups. A single pointer cannot overflow.
    fn add_base_rows(&mut self, rows: ResolvedRows, progress: &mut ReadProgress) {
        let count = rows.resolutions.len();
        let rows_in_target = (FETCH_BYTES_TARGET * rows.matches).checked_div(rows.bytes.len());
        let mut pointers_max = LOOKUP_POINTERS_MAX;
        if self.has_needed_read {
            pointers_max = (2 * self.fetch_pointers).min(BATCH_POINTERS_MAX);
        }
        self.fetch_pointers = rows_in_target.unwrap_or(pointers_max).clamp(1, pointers_max);
        if rows.has_overflowed {
            return;
        }
        let stale = count - rows.matches - rows.filtered;
        let ViewReader { coordinator, request, mapping, .. } = &*self.reader;
        coordinator.view_metrics.pointers.add(count as u64);
        coordinator.view_metrics.stale_pointers.add(stale as u64);
        request.trace_event(|| {
            let base = format!("{}.{}", mapping.base.keyspace, mapping.base.name);
            format!("Fetched the rows of {count} view pointers from {base}; {stale} were stale")
        });
        // Each resolved pointer counts as a row.
        progress.scanned.rows += count as u64;
        self.resolved = rows;
    }

    /// Emits the resolved rows. Returns `None` if another read must follow.
    fn emit(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
        should_pause: bool,
    ) -> Result<Option<ReadStatus>> {
        let resolved = std::mem::take(&mut self.resolved);
        while self.next < resolved.end() {
            if self.consume(&resolved, sink, budget)? == Flow::Stop {
                return Ok(Some(ReadStatus::Stopped));
            }
            if budget.is_exhausted() && self.next < resolved.end() {
                self.resolved = resolved;
                return Ok(Some(ReadStatus::Yield));
            }
        }
        if self.next == self.batch.pointers.len() {
            match std::mem::replace(&mut self.batch_end, BatchEnd::Consumed) {
                BatchEnd::Consumed => {}
                BatchEnd::At(position) => {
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
            if is_partition_complete && matches!(self.command.partitions, Partitions::Single(_)) {
                return Ok(Some(ReadStatus::Done));
            }
        }
        // An aggregate would read the rest of the batch again, and its lookups never wait.
        let finishes_batch =
            self.yield_per_page && !self.has_needed_read && self.next < self.batch.pointers.len();
        if should_pause && self.has_advanced && !finishes_batch {
            self.is_paused = true;
            return Ok(Some(ReadStatus::Stopped));
        }
        Ok(budget.is_exhausted().then_some(ReadStatus::Yield))
    }

    /// Emits the rows of the next pointers, within one partition. Returns whether the
    /// sink has stopped.
    fn consume(
        &mut self,
        resolved: &ResolvedRows,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Flow> {
        let batch = Arc::clone(&self.batch);
        let mut pointer = &batch.pointers[self.next];
        let partition = batch.partition(pointer);
        let partition_index = pointer.partition;
        let is_in_partition = |index: usize| {
            batch.pointers.get(index).is_some_and(|other| other.partition == partition_index)
        };
        self.has_advanced = true;
        let is_new = self.consumed.as_ref().is_some_and(|last| last.partition != *partition);
        if is_new && self.end_partition(sink) == Flow::Stop {
            return Ok(Flow::Stop);
        }
        let mut flow = Flow::Continue;
        while flow == Flow::Continue && self.next < resolved.end() && is_in_partition(self.next) {
            pointer = &batch.pointers[self.next];
            let resolution = &resolved.resolutions[self.next - resolved.start];
            self.next += 1;
            if let Resolution::Stale = resolution {
                self.count_stale_pointer(partition, batch.position(pointer));
            } else {
                self.partition.live_pointers += 1;
            }
            let row = resolved.row(resolution);
            if let Some(row) = row {
                flow = self.emit_row(partition, batch.position(pointer), row, sink)?;
            }
            budget.spend_row(row.map_or(0, <[u8]>::len));
            if budget.is_exhausted() {
                break;
            }
        }
        let position = (flow != Flow::NextPartition).then(|| Slice::copy(batch.position(pointer)));
        self.consumed = Some(ViewPosition { partition: partition.clone(), position });
        if flow == Flow::NextPartition {
            while is_in_partition(self.next) {
                self.next += 1;
            }
            return Ok(self.end_partition(sink));
        }
        if flow == Flow::Continue && pointer.is_at_limit {
            // The partition needs more pointers than the batch holds of it.
            self.partition_pointers = self.partition_pointers.saturating_mul(4);
            self.next = batch.pointers.len();
            self.batch_end = BatchEnd::Consumed;
        }
        Ok(flow)
    }

    /// Reports the partition to the sweep if it has many stale pointers close together.
    fn count_stale_pointer(&mut self, partition: &PartitionKey, position: &[u8]) {
        let PartitionCounts { live_pointers, first_stale, stale_pointers, .. } =
            &mut self.partition;
        let (first, live_before) =
            first_stale.get_or_insert_with(|| (Slice::copy(position), *live_pointers));
        let live_max = STALE_POINTERS_TO_REPORT.max(*stale_pointers) * LIVE_POINTERS_PER_STALE_MAX;
        if *live_pointers - *live_before > live_max {
            *first = Slice::copy(position);
            *live_before = *live_pointers;
            *stale_pointers = 0;
        }
        *stale_pointers += 1;
        if !stale_pointers.is_multiple_of(STALE_POINTERS_TO_REPORT) {
            return;
        }
        let coordinator = &self.reader.coordinator;
        // The read may be reversed.
        coordinator.stale_partitions.insert(StaleSlice {
            view: self.command.table,
            partition: partition.clone(),
            first: Slice::copy(first.as_bytes().min(position)),
            last: Slice::copy(first.as_bytes().max(position)),
            pointers: *stale_pointers,
            reported_at: coordinator.clock.monotonic(),
        });
    }

    fn emit_row(
        &mut self,
        partition: &PartitionKey,
        position: &[u8],
        row: &[u8],
        sink: &mut dyn Sink,
    ) -> Result<Flow> {
        if !self.partition.is_open {
            self.partition.is_open = true;
            match sink.partition(self.aliases.client_key(partition), None) {
                Flow::Continue if self.command.distinct => return Ok(Flow::NextPartition),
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
        self.rows_emitted += 1;
        self.partition.rows = self.partition.rows.saturating_add(1);
        if flow == Flow::Continue && self.partition.rows >= self.command.rows_per_partition_max {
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

    fn token(&self) -> Option<Token> {
        self.consumed.as_ref().map(|consumed| consumed.partition.token)
    }
}

async fn wait_until_built(reader: &ViewReader, caller: &mut Caller, until: Duration) {
    let Coordinator { metadata, runtime, clock, .. } = &*reader.coordinator;
    while clock.monotonic() < until && is_building(reader) {
        let event = async {
            let built = metadata.signal().wait_until(|| !is_building(reader));
            runtime.timeout(until.saturating_sub(clock.monotonic()), built).await;
        };
        caller.wait(event).await;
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
