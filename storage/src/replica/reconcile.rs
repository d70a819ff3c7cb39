//! Reconciliation of several replicas' responses to one read.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::command::{PageRequest, PagingPosition};
use super::input::{Peek, ReplicaStream};
use super::page_batch::{emit_batches, takes_batches};
use super::read_repair::{MutationBatcher, PurgeHorizon, ReadRepair, RepairOptions};
use super::reader::PageItem;
use crate::error::{Error, Result};
use crate::model::{
    ColumnSet, Deletion, DroppedColumns, KeyspaceId, PartitionHeader, PartitionKey, ReadScope,
    ReadTime, RowRef, Slice, merge_rows,
};
use crate::read::{
    Consumer, Flow, LiveRowState, LiveRows, PartitionProgress, ReadCommand, Sink, UnfilteredRow,
};

/// A list with at most one item per replica.
type PerReplica<T> = SmallVec<T, 3>;

/// The outcome of [`Reconciliation::run`].
#[derive(Clone, Debug, PartialEq)]
pub enum ReconcileStatus {
    /// All selected rows have been emitted.
    Done,
    /// The sink returned `Flow::Stop`.
    Stopped,
    /// These pages must be added before the read can continue, because a replica may hold data
    /// beyond the end of its page that changes the following rows.
    NeedsPages(Vec<PageRequest>),
}

/// Merges the pages of several replicas and emits the live rows that [`crate::Engine::read`] would
/// return for the union of their data.
///
/// Pages are supplied incrementally: first one from every replica, then more from replicas whose
/// page ends before the sink is satisfied (short read protection). One page per replica is held at
/// a time.
pub struct Reconciliation {
    command: ReadCommand,
    /// The columns passed to the sink, which may be fewer than the pages contain.
    output_columns: ColumnSet,
    /// One stream per replica, or a single shared one while all pages have been identical.
    streams: Vec<ReplicaStream>,
    replica_count: usize,
    /// One per replica. Empty while the replicas share a stream, since none of them lacks data, and
    /// without read repair.
    repair_batchers: Vec<MutationBatcher>,
    has_read_repair: bool,
    repair_options: RepairOptions,
    current: Option<CurrentPartition>,
    /// The partition at which the read resumes, with the rows already emitted from it.
    resume_from: Option<PagingPosition>,
    is_finished: bool,
    merged: Vec<u8>,
    live_row_state: LiveRowState,
}

/// The partition being merged.
struct CurrentPartition {
    /// The merged header.
    header: PartitionHeader,
    /// Newest open range deletion, unless shadowed by the partition deletion.
    open_deletion: Deletion,
}

impl Reconciliation {
    /// Creates a reconciliation of `replica_count` replicas that starts at `from`, or at the
    /// beginning. Read repair mutations are limited to about `mutation_bytes_max` bytes.
    pub fn new(
        command: ReadCommand,
        from: Option<PagingPosition>,
        keyspace: KeyspaceId,
        replica_count: usize,
        mutation_bytes_max: usize,
    ) -> Reconciliation {
        Reconciliation {
            streams: (0..replica_count.min(1)).map(|_| ReplicaStream::new(from.clone())).collect(),
            replica_count,
            repair_batchers: Vec::new(),
            has_read_repair: true,
            repair_options: RepairOptions {
                keyspace,
                table: command.table,
                bytes_max: mutation_bytes_max,
                horizon: PurgeHorizon::NONE,
                reversed: command.reversed,
            },
            output_columns: command.columns.clone(),
            command,
            current: None,
            resume_from: from,
            is_finished: false,
            merged: Vec::new(),
            live_row_state: LiveRowState::default(),
        }
    }

    /// Merges the pages without producing read repairs. Call it before the first page is added.
    pub fn disable_read_repair(&mut self) {
        debug_assert!(self.repair_batchers.is_empty(), "pages have already diverged");
        self.has_read_repair = false;
    }

    /// Adds a replica's response to [`PageRequest::command`]. Errors from this method and from
    /// `run` identify the replica.
    pub fn add_page(&mut self, replica: usize, page: impl Into<Slice>) -> Result<()> {
        let page = page.into();
        if let [shared] = self.streams.as_slice()
            && self.replica_count > 1
        {
            let shared = shared.clone();
            self.streams.resize(self.replica_count, shared);
            if self.has_read_repair {
                let new_batcher = || MutationBatcher::new(self.repair_options);
                self.repair_batchers.resize_with(self.replica_count, new_batcher);
            }
        }
        debug_assert!(
            self.repair_batchers.is_empty() || self.repair_batchers.len() == self.streams.len(),
            "each replica's differences go to its own read repair"
        );
        let rows = self.live_row_state.partition_rows;
        let current = self.current.as_ref().map(|current| (&current.header.key, rows));
        let Some(stream) = self.streams.get_mut(replica) else {
            return Err(Error::invalid(format!("replica {replica} is not part of this read")));
        };
        stream.add_page(page, &self.command, current).map_err(in_replica(replica))
    }

    /// Adds one page for all replicas, which must all need the same page and be known to agree on
    /// it. The replicas share one stream until their pages diverge.
    pub fn add_page_for_all(&mut self, page: &Slice) -> Result<()> {
        let rows = self.live_row_state.partition_rows;
        let current = self.current.as_ref().map(|current| (&current.header.key, rows));
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            stream.add_page(page.clone(), &self.command, current).map_err(in_replica(replica))?;
        }
        Ok(())
    }

    /// Switches to pages that contain the values of all columns, so that read repairs are complete.
    /// The sink still receives the original selection. Call only when every replica needs a page.
    pub fn request_all_columns(&mut self) {
        self.command.columns = ColumnSet::All;
    }

    /// Omits tombstones with a deletion time below `gc_before` from read repairs. They still apply
    /// to the result.
    ///
    /// One replica may return such tombstones after others have purged them. Writing them back
    /// would postpone purging on those replicas, which would then spread them in turn.
    pub fn set_purge_horizon(&mut self, gc_before: i64) {
        let horizon = PurgeHorizon { now: self.command.now, gc_before };
        self.repair_options.horizon = horizon;
        for batcher in self.repair_batchers.iter_mut() {
            batcher.options.horizon = horizon;
        }
    }

    /// Runs until a page is needed, the sink stops, or the read is complete.
    pub fn run(&mut self, sink: &mut dyn Sink) -> Result<ReconcileStatus> {
        if self.is_finished {
            return Err(Error::invalid("reconciliation resumed after it finished"));
        }
        loop {
            let status = match self.current.take() {
                None => self.next_partition(sink)?,
                Some(current) => self.step(current, sink)?,
            };
            match status {
                None => {}
                Some(ReconcileStatus::NeedsPages(requests)) => {
                    debug_assert!(!requests.is_empty(), "a read that stalls asks for a page");
                    return Ok(ReconcileStatus::NeedsPages(requests));
                }
                Some(status) => {
                    self.is_finished = true;
                    return Ok(status);
                }
            }
        }
    }

    /// Ends the read at the start of the pages that `run` has just requested, and completes the
    /// read repairs up to there.
    pub fn stop_at(&mut self, position: &PagingPosition) {
        if let PartitionProgress::UpTo(bound) = &position.progress {
            for batcher in &mut self.repair_batchers {
                batcher.set_range_deletion(&position.key, bound, Deletion::NONE);
            }
        }
        self.current = None;
        self.is_finished = true;
    }

    /// Takes the read repair mutations for the data emitted so far. Up-to-date replicas have none.
    pub fn take_read_repairs(&mut self) -> Result<Vec<ReadRepair>> {
        let mut repairs = Vec::new();
        for (replica, batcher) in self.repair_batchers.iter_mut().enumerate() {
            if self.current.is_none() {
                batcher.end_partition()?;
            }
            let finished = batcher.finished_mutations.drain(..);
            repairs.extend(finished.map(|mutation| ReadRepair { replica, mutation }));
        }
        Ok(repairs)
    }

    /// Returns whether replicas differ in data that the read repairs omit: unselected columns, or
    /// an oversized cell. Reading all columns fixes the former.
    pub fn is_read_repair_incomplete(&self) -> bool {
        self.repair_batchers.iter().any(|batcher| batcher.is_incomplete)
    }

    /// Advances to the next partition in read order across all replicas.
    fn next_partition(&mut self, sink: &mut dyn Sink) -> Result<Option<ReconcileStatus>> {
        if self.replica_count > 1 && self.emit_agreed_partitions(sink)? == Flow::Stop {
            return Ok(Some(ReconcileStatus::Stopped));
        }
        let mut first: Option<(usize, PartitionKey)> = None;
        let mut stalled = PerReplica::new();
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            match stream.peek_partition(&self.command).map_err(in_replica(replica))? {
                Peek::Exhausted => {}
                Peek::NeedsPage => stalled.push(replica),
                Peek::Next(next) => {
                    if first.as_ref().is_none_or(|first| next < *first) {
                        first = Some(next);
                    }
                }
            }
        }
        if !stalled.is_empty() {
            return Ok(Some(self.page_requests(&stalled, None)));
        }
        let Some((_, key)) = first else { return Ok(Some(ReconcileStatus::Done)) };
        let headers: PerReplica<Option<PartitionHeader>> =
            self.streams.iter_mut().map(|stream| stream.enter_partition(&key)).collect();
        debug_assert!(headers.iter().any(Option::is_some), "some replica has the next partition");
        self.enter_partition(key, &headers, sink)
    }

    /// Emits whole partitions directly from a page that several replicas have produced. Their rows
    /// need neither a merge nor validation.
    fn emit_agreed_partitions(&mut self, sink: &mut dyn Sink) -> Result<Flow> {
        let [stream] = self.streams.as_mut_slice() else { return Ok(Flow::Continue) };
        debug_assert!(self.repair_batchers.is_empty(), "diverged replicas are merged row by row");
        let resumed = self.resume_from.as_ref().map(|from| &from.key);
        let command = &self.command;
        let mut consumer = live_rows(&mut self.live_row_state, command, &self.output_columns, sink);
        while let Some((header, rows)) = stream.take_plain_partition(command, resumed)? {
            if rows.emit(&header, &mut consumer)? == Flow::Stop {
                return Ok(Flow::Stop);
            }
        }
        Ok(Flow::Continue)
    }

    /// Like [`Self::emit_agreed_partitions`], for the next rows of any other partition, if the sink
    /// takes batches.
    fn emit_agreed_rows(
        &mut self,
        current: &CurrentPartition,
        sink: &mut dyn Sink,
    ) -> Result<Option<Flow>> {
        let ([stream], 2..) = (self.streams.as_mut_slice(), self.replica_count) else {
            return Ok(None);
        };
        let mut consumer =
            live_rows(&mut self.live_row_state, &self.command, &self.output_columns, sink);
        if !current.open_deletion.is_none() || !takes_batches(&consumer, &current.header) {
            return Ok(None);
        }
        let Some(mut rows) = stream.take_leading_rows()? else { return Ok(None) };
        emit_batches(&mut rows, &current.header, &mut consumer).map(Some)
    }

    fn enter_partition(
        &mut self,
        key: PartitionKey,
        headers: &[Option<PartitionHeader>],
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        let deletion_of = |header: &Option<PartitionHeader>| {
            header.as_ref().map_or(Deletion::NONE, |h| h.deletion)
        };
        let deletion = headers.iter().map(deletion_of).fold(Deletion::NONE, Deletion::newer);
        for (header, batcher) in headers.iter().zip(&mut self.repair_batchers) {
            if deletion_of(header) != deletion {
                batcher.add_partition_deletion(&key, deletion);
            }
        }
        let from = self.resume_from.take_if(|from| from.key == key);
        self.live_row_state.partition_rows = from.as_ref().map_or(0, |from| from.partition_rows);
        let static_row = self.merge_static_rows(&key, deletion, headers)?;
        let header = PartitionHeader { key, deletion, static_row };
        let flow = self.live_rows(sink).partition(&header, from.is_some())?;
        let current = CurrentPartition { header, open_deletion: Deletion::NONE };
        self.apply_flow(flow, current, None, sink)
    }

    /// Returns the consumer that filters merged data into `sink`.
    fn live_rows<'a>(&'a mut self, sink: &'a mut dyn Sink) -> LiveRows<'a> {
        live_rows(&mut self.live_row_state, &self.command, &self.output_columns, sink)
    }

    /// Merges the versions of the static row and records their differences.
    fn merge_static_rows(
        &mut self,
        key: &PartitionKey,
        covering: Deletion,
        headers: &[Option<PartitionHeader>],
    ) -> Result<Option<Slice>> {
        let mut versions = PerReplica::new();
        for header in headers {
            let row = header.as_ref().and_then(|header| header.static_row.as_ref());
            versions.push(row.map(|row| RowRef::parse(row)).transpose()?);
        }
        let Some(merged) = merge_versions(&versions, covering, &mut self.merged)? else {
            return Ok(None);
        };
        let columns = &self.command.columns;
        for (version, batcher) in versions.iter().zip(&mut self.repair_batchers) {
            batcher.add_row(key, None, merged, *version, columns)?;
        }
        Ok(Some(Slice::copy(merged.bytes())))
    }

    fn step(
        &mut self,
        mut current: CurrentPartition,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        if let Some(flow) = self.emit_agreed_rows(&current, sink)? {
            return self.apply_flow(flow, current, None, sink);
        }
        let mut stalled = PerReplica::new();
        match self.peek(&mut stalled)? {
            None => self.apply_flow(Flow::NextPartition, current, None, sink),
            Some((None, _) | (_, ItemKind::NeedsPage)) => {
                let requests = self.page_requests(&stalled, Some(&current));
                self.current = Some(current);
                Ok(Some(requests))
            }
            Some((Some(position), ItemKind::Marker)) => {
                self.merge_markers(&mut current, &position)?;
                if let Some(recent_writes) = sink.recent_writes() {
                    recent_writes.add_marker(&position, current.open_deletion);
                }
                self.current = Some(current);
                Ok(None)
            }
            Some((Some(position), ItemKind::Row)) => self.merge_row(current, &position, sink),
        }
    }

    /// Returns the next item of the current partition across all replicas. If that is the end of
    /// their pages, `stalled` receives the replicas.
    fn peek(&mut self, stalled: &mut PerReplica<usize>) -> Result<Option<NextItem>> {
        let reversed = self.command.reversed;
        let mut first: Option<NextItem> = None;
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            let peeked = stream.peek(&self.command).map_err(in_replica(replica))?;
            let next = match peeked {
                Peek::Exhausted => continue,
                Peek::Next(PageItem::Row { position, .. }) => (Some(position), ItemKind::Row),
                Peek::Next(PageItem::Marker { position, .. }) => (Some(position), ItemKind::Marker),
                Peek::Next(_) => unreachable!("a stream loads only rows and markers"),
                Peek::NeedsPage => match stream.progress() {
                    Some(PartitionProgress::UpTo(bound)) => (Some(bound), ItemKind::NeedsPage),
                    _ => (None, ItemKind::NeedsPage),
                },
            };
            let order = match &first {
                None => Ordering::Less,
                Some((position, kind)) => {
                    cmp_read_order(next, (position.as_ref(), *kind), reversed)
                }
            };
            if order.is_lt() {
                first = Some((next.0.cloned(), next.1));
                stalled.clear();
            }
            if order.is_le() && next.1 == ItemKind::NeedsPage {
                stalled.push(replica);
            }
        }
        debug_assert!(
            stalled.is_empty() || matches!(first, Some((_, ItemKind::NeedsPage))),
            "nothing is emitted past the end of a replica's page"
        );
        Ok(first)
    }

    fn page_requests(
        &self,
        replicas: &[usize],
        current: Option<&CurrentPartition>,
    ) -> ReconcileStatus {
        let current =
            current.map(|current| (&current.header.key, self.live_row_state.partition_rows));
        let requests_for = |&stream: &usize| {
            let request = self.streams.get(stream)?.needed_page(current)?;
            let replica_range =
                if self.streams.len() == 1 { 0..self.replica_count } else { stream..stream + 1 };
            Some(replica_range.map(move |replica| PageRequest { replica, ..request.clone() }))
        };
        ReconcileStatus::NeedsPages(replicas.iter().filter_map(requests_for).flatten().collect())
    }

    /// Consumes all range tombstone markers at `position`.
    fn merge_markers(&mut self, current: &mut CurrentPartition, position: &Slice) -> Result<()> {
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            while let Some(PageItem::Marker { position: item_position, open_deletion: open }) =
                &stream.head
                && item_position == position
            {
                stream.open_deletion = *open;
                stream.take();
                stream.peek(&self.command).map_err(in_replica(replica))?;
            }
        }
        let newest = self.streams.iter().map(|stream| stream.open_deletion);
        let newest = newest.fold(Deletion::NONE, Deletion::newer);
        let is_shadowed = current.header.deletion.deletes(newest.timestamp);
        current.open_deletion = if is_shadowed { Deletion::NONE } else { newest };
        for (stream, batcher) in self.streams.iter().zip(&mut self.repair_batchers) {
            let is_current = stream.open_deletion == current.open_deletion;
            let missing = if is_current { Deletion::NONE } else { current.open_deletion };
            batcher.set_range_deletion(&current.header.key, position, missing);
        }
        Ok(())
    }

    fn merge_row(
        &mut self,
        current: CurrentPartition,
        position: &Slice,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        let mut rows = PerReplica::new();
        for stream in &mut self.streams {
            rows.push(stream.take_row(position));
        }
        debug_assert!(rows.iter().any(Option::is_some), "merging a row consumes a version of it");
        let mut versions = PerReplica::new();
        for row in &rows {
            versions.push(row.as_ref().map(|row| RowRef::parse(row)).transpose()?);
        }
        let covering = current.header.deletion.newer(current.open_deletion);
        let mut buffer = std::mem::take(&mut self.merged);
        let Some(merged) = merge_versions(&versions, covering, &mut buffer)? else {
            self.merged = buffer;
            return self.apply_flow(Flow::Continue, current, None, sink);
        };
        let columns = &self.command.columns;
        for (version, batcher) in versions.iter().zip(&mut self.repair_batchers) {
            if version.is_none_or(|local| local.bytes() != merged.bytes()) {
                batcher.add_row(&current.header.key, Some(position), merged, *version, columns)?;
            }
        }
        let merged_row = UnfilteredRow { position, row: merged, covering, is_last: false };
        let flow = self.live_rows(sink).row(&current.header, merged_row)?;
        self.merged = buffer;
        self.apply_flow(flow, current, Some(position), sink)
    }

    /// Continues in the partition, or leaves it after `last_row` and completes its read repairs.
    fn apply_flow(
        &mut self,
        flow: Flow,
        current: CurrentPartition,
        last_row: Option<&Slice>,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        debug_assert!(self.current.is_none(), "one partition is merged at a time");
        if flow == Flow::Continue {
            self.current = Some(current);
            return Ok(None);
        }
        let reversed = self.command.reversed;
        let merged_to = last_row.map(|position| PartitionProgress::after_row(position, reversed));
        for batcher in &mut self.repair_batchers {
            if let Some(PartitionProgress::UpTo(bound)) = &merged_to {
                batcher.set_range_deletion(&current.header.key, bound, Deletion::NONE);
            }
            batcher.end_partition()?;
        }
        if flow == Flow::Stop {
            return Ok(Some(ReconcileStatus::Stopped));
        }
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            stream.skip_partition(&self.command).map_err(in_replica(replica))?;
        }
        let flow = self.live_rows(sink).end_partition(&current.header);
        Ok((flow == Flow::Stop).then_some(ReconcileStatus::Stopped))
    }
}

pub(super) fn live_rows<'a>(
    state: &'a mut LiveRowState,
    command: &'a ReadCommand,
    columns: &'a ColumnSet,
    sink: &'a mut dyn Sink,
) -> LiveRows<'a> {
    // Replicas omit the cells of dropped columns.
    let dropped_columns = const { &DroppedColumns::NONE };
    // They also count the tombstones.
    let time = ReadTime { now: command.now, counted_from: i64::MAX };
    LiveRows { state, command, scope: ReadScope { time, columns, dropped_columns }, sink }
}

/// Merges the replicas' versions of a row, in `buffer` if necessary. Returns `None` if the result
/// is empty.
fn merge_versions<'a>(
    versions: &[Option<RowRef<'a>>],
    covering: Deletion,
    buffer: &'a mut Vec<u8>,
) -> Result<Option<RowRef<'a>>> {
    let mut rows = PerReplica::<RowRef<'a>>::new();
    for row in versions.iter().flatten() {
        // Identical versions need no merging.
        if rows.iter().all(|existing| existing.bytes() != row.bytes()) {
            rows.push(*row);
        }
    }
    match rows.as_slice() {
        [] => Ok(None),
        [row] if covering.is_none() => Ok((!row.is_empty()).then_some(*row)),
        rows => {
            buffer.clear();
            if merge_rows(rows, covering, buffer)? {
                RowRef::parse(buffer).map(Some)
            } else {
                Ok(None)
            }
        }
    }
}

/// The position and kind of the next item in the current partition, across all replicas.
type NextItem = (Option<Slice>, ItemKind);

/// The kind of item at a position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ItemKind {
    Row,
    Marker,
    /// The end of a page.
    NeedsPage,
}

impl ItemKind {
    /// Orders items at the same position. A page's end bound is exclusive in forward order;
    /// in reverse order it includes the row at that position.
    fn rank(self, reversed: bool) -> u8 {
        match (self, reversed) {
            (ItemKind::NeedsPage, false) | (ItemKind::Row, true) => 0,
            (ItemKind::Marker, false) | (ItemKind::NeedsPage, true) => 1,
            (ItemKind::Row, false) | (ItemKind::Marker, true) => 2,
        }
    }
}

/// Compares two items in read order. An item without a position comes first.
fn cmp_read_order(
    (a, a_kind): (Option<&Slice>, ItemKind),
    (b, b_kind): (Option<&Slice>, ItemKind),
    reversed: bool,
) -> Ordering {
    let position_order = match (a, b) {
        (Some(a), Some(b)) if reversed => b.cmp(a),
        _ => a.cmp(&b),
    };
    position_order.then_with(|| a_kind.rank(reversed).cmp(&b_kind.rank(reversed)))
}

fn in_replica(replica: usize) -> impl FnOnce(Error) -> Error {
    move |error| error.context(format!("reading the page of replica {replica}"))
}
