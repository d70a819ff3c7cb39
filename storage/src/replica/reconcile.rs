//! Reconciliation of several replicas' responses to one read.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use super::command::{PagingPosition, ReplicaCommand};
use super::input::{NeededPage, Peek, ReplicaStream, StreamItem};
use super::read_repair::{MutationBatcher, ReadRepair};
use crate::error::{Error, Result};
use crate::model::{
    ColumnSet, Deletion, DroppedColumns, KeyspaceId, PartitionHeader, PartitionKey, RowRef, Slice,
    merge_rows,
};
use crate::read::{
    Consumer, Flow, LiveRowState, LiveRows, PartitionProgress, Partitions, ReadCommand, Sink,
    UnfilteredRow,
};

/// The outcome of [`Reconciliation::run`].
#[derive(Clone, Debug, PartialEq)]
pub enum ReconcileStatus {
    /// All selected rows have been emitted.
    Done,
    /// The sink returned `Flow::Stop`.
    Stopped,
    /// These pages must be added before the read can continue, since data beyond the end of a
    /// replica's page may change any row there.
    NeedsPages(Vec<PageRequest>),
}

/// A page that a reconciliation needs from a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct PageRequest {
    /// Index of the replica.
    pub replica: usize,
    /// The position at which the page starts, or `None` for the start of the read.
    pub from: Option<PagingPosition>,
    /// Restricts the page to this partition, to fetch rows that the regular pages omitted because
    /// of `rows_per_partition_max` or `distinct`.
    pub only_partition: Option<PartitionKey>,
}

impl PageRequest {
    /// Builds the command for the replica, with the limits of `base`.
    pub fn command(&self, base: &ReplicaCommand) -> ReplicaCommand {
        let mut command = ReplicaCommand { from: self.from.clone(), ..base.clone() };
        if let Some(key) = &self.only_partition {
            command.read.partitions = Partitions::One(key.clone());
        }
        command
    }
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
    replicas: usize,
    repairs: Vec<MutationBatcher>,
    current: Option<CurrentPartition>,
    /// The partition at which the read resumes, with the rows already emitted from it.
    from: Option<PagingPosition>,
    has_unfetched_differences: bool,
    is_finished: bool,
    merged: Vec<u8>,
    live: LiveRowState,
}

/// The partition being merged.
struct CurrentPartition {
    /// The merged header.
    head: PartitionHeader,
    /// Newest open range deletion, unless shadowed by the partition deletion.
    open: Deletion,
}

/// The next item in the current partition, across all replicas.
enum NextItem {
    Row(Slice),
    Marker(Slice),
    End,
    NeedsPage(Vec<usize>),
}

impl Reconciliation {
    /// Creates a reconciliation of `replicas` replicas that starts at `from`, or at the beginning.
    /// Read repair mutations are limited to about `mutation_bytes_max` bytes.
    pub fn new(
        command: ReadCommand,
        from: Option<PagingPosition>,
        keyspace: KeyspaceId,
        replicas: usize,
        mutation_bytes_max: usize,
    ) -> Reconciliation {
        let table = command.table;
        let mutations = |_| MutationBatcher::new(keyspace, table, mutation_bytes_max);
        Reconciliation {
            streams: (0..replicas.min(1)).map(|_| ReplicaStream::new(from.clone())).collect(),
            replicas,
            repairs: (0..replicas).map(mutations).collect(),
            output_columns: command.columns.clone(),
            command,
            current: None,
            from,
            has_unfetched_differences: false,
            is_finished: false,
            merged: Vec::new(),
            live: LiveRowState::default(),
        }
    }

    /// Adds a replica's response to [`PageRequest::command`]. Errors from this method and from
    /// `run` identify the replica.
    pub fn add(&mut self, replica: usize, page: impl Into<Slice>) -> Result<()> {
        let page = page.into();
        if let [shared] = self.streams.as_slice() {
            let shared = shared.clone();
            self.streams.resize(self.replicas, shared);
        }
        let current =
            self.current.as_ref().map(|current| (&current.head.key, self.live.partition_rows));
        let Some(stream) = self.streams.get_mut(replica) else {
            return Err(Error::invalid(format!("replica {replica} is not part of this read")));
        };
        stream
            .add(page, &self.command, current)
            .map_err(|error| with_replica_context(replica, error))
    }

    /// Adds one page for all replicas, which must all need the same page and be known to agree on
    /// it. Until a differing page is added, this costs the same as a single replica.
    pub fn add_for_all(&mut self, page: &Slice) -> Result<()> {
        let current =
            self.current.as_ref().map(|current| (&current.head.key, self.live.partition_rows));
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            let added = stream.add(page.clone(), &self.command, current);
            added.map_err(|error| with_replica_context(replica, error))?;
        }
        Ok(())
    }

    /// Expects the values of all columns in subsequent pages, so that read repairs are complete.
    /// The sink still receives the original selection. Call only when every replica needs a page.
    pub fn request_all_columns(&mut self) {
        self.command.columns = ColumnSet::All;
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
                    return Ok(ReconcileStatus::NeedsPages(requests));
                }
                Some(status) => {
                    self.is_finished = true;
                    return Ok(status);
                }
            }
        }
    }

    /// Takes the read repair mutations for the data emitted so far. Up-to-date replicas have none.
    pub fn take_read_repairs(&mut self) -> Result<Vec<ReadRepair>> {
        let mut repairs = Vec::new();
        for (replica, mutations) in self.repairs.iter_mut().enumerate() {
            if self.current.is_none() {
                mutations.end_partition()?;
            }
            let finished = mutations.take();
            repairs.extend(finished.into_iter().map(|mutation| ReadRepair { replica, mutation }));
        }
        Ok(repairs)
    }

    /// Returns whether replicas differ in data that the read repairs omit: unselected columns, or
    /// an oversized cell. Reading all columns fixes the former.
    pub fn is_read_repair_incomplete(&self) -> bool {
        self.has_unfetched_differences
            || self.repairs.iter().any(|mutations| mutations.is_incomplete)
    }

    /// Enters the first partition found on any replica.
    fn next_partition(&mut self, sink: &mut dyn Sink) -> Result<Option<ReconcileStatus>> {
        let mut first: Option<(usize, PartitionKey)> = None;
        let mut stalled = Vec::new();
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            let peeked = stream.peek_partition(&self.command);
            match peeked.map_err(|error| with_replica_context(replica, error))? {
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
        let heads: Vec<Option<PartitionHeader>> =
            self.streams.iter_mut().map(|stream| stream.enter(&key)).collect();
        self.enter(key, &heads, sink)
    }

    fn enter(
        &mut self,
        key: PartitionKey,
        heads: &[Option<PartitionHeader>],
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        let deletion_of =
            |head: &Option<PartitionHeader>| head.as_ref().map_or(Deletion::NONE, |h| h.deletion);
        let deletion = heads.iter().map(deletion_of).fold(Deletion::NONE, Deletion::newer);
        for (head, repairs) in heads.iter().zip(&mut self.repairs) {
            if deletion_of(head) != deletion {
                repairs.partition_deletion(&key, deletion);
            }
        }
        let from = self.from.take_if(|from| from.key == key);
        self.live.partition_rows = from.as_ref().map_or(0, |from| from.rows);
        let static_row = self.static_row(&key, deletion, heads)?;
        let head = PartitionHeader { key, deletion, static_row };
        let flow = self.live_rows(sink).partition(&head, from.is_some())?;
        self.apply_flow(flow, CurrentPartition { head, open: Deletion::NONE }, None, sink)
    }

    /// Returns the consumer that filters merged data into `sink`.
    fn live_rows<'a>(&'a mut self, sink: &'a mut dyn Sink) -> LiveRows<'a> {
        let Reconciliation { live: state, command, output_columns: columns, .. } = self;
        // Replicas omit the cells of dropped columns.
        LiveRows { state, command, columns, dropped: const { &DroppedColumns::NONE }, sink }
    }

    /// Merges the versions of the static row and records their differences.
    fn static_row(
        &mut self,
        key: &PartitionKey,
        covering: Deletion,
        heads: &[Option<PartitionHeader>],
    ) -> Result<Option<Slice>> {
        let mut versions = Vec::with_capacity(heads.len());
        for head in heads {
            let row = head.as_ref().and_then(|head| head.static_row.as_ref());
            versions.push(row.map(|row| RowRef::parse(row)).transpose()?);
        }
        self.merged.clear();
        if !merge_versions(&versions, covering, &mut self.merged)? {
            return Ok(None);
        }
        let merged = RowRef::parse(&self.merged)?;
        let columns = &self.command.columns;
        for (version, repairs) in versions.iter().zip(&mut self.repairs) {
            self.has_unfetched_differences |= repairs.static_row(key, merged, *version, columns)?;
        }
        Ok(Some(Slice::copy(&self.merged)))
    }

    fn step(
        &mut self,
        mut current: CurrentPartition,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        match self.peek()? {
            NextItem::End => self.apply_flow(Flow::NextPartition, current, None, sink),
            NextItem::NeedsPage(replicas) => {
                let requests = self.page_requests(&replicas, Some(&current));
                self.current = Some(current);
                Ok(Some(requests))
            }
            NextItem::Marker(position) => {
                self.marker(&mut current, &position)?;
                self.current = Some(current);
                Ok(None)
            }
            NextItem::Row(position) => self.row(current, &position, sink),
        }
    }

    /// Returns the next item of the current partition across all replicas.
    fn peek(&mut self) -> Result<NextItem> {
        let reversed = self.command.reversed;
        let mut first: Option<(Option<Slice>, ItemKind)> = None;
        let mut stalled = Vec::new();
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            let peeked =
                stream.peek(&self.command).map_err(|error| with_replica_context(replica, error))?;
            let next = match peeked {
                Peek::Exhausted => continue,
                Peek::Next(item) => (Some(item.position()), ItemKind::from_item(item)),
                Peek::NeedsPage => match stream.progress() {
                    Some(PartitionProgress::UpTo(bound)) => (Some(bound), ItemKind::NeedsPage),
                    _ => (None, ItemKind::NeedsPage),
                },
            };
            let order = match &first {
                None => Ordering::Less,
                Some((position, class)) => order(next, (position.as_ref(), *class), reversed),
            };
            if order.is_lt() {
                first = Some((next.0.cloned(), next.1));
                stalled.clear();
            }
            if order.is_le() && next.1 == ItemKind::NeedsPage {
                stalled.push(replica);
            }
        }
        Ok(match first {
            None => NextItem::End,
            Some((Some(position), ItemKind::Row)) => NextItem::Row(position),
            Some((Some(position), ItemKind::Marker)) => NextItem::Marker(position),
            Some(_) => NextItem::NeedsPage(stalled),
        })
    }

    fn page_requests(
        &self,
        replicas: &[usize],
        current: Option<&CurrentPartition>,
    ) -> ReconcileStatus {
        let current = current.map(|current| (&current.head.key, self.live.partition_rows));
        let requests_for = |&stream: &usize| {
            let NeededPage { from, only_partition } =
                self.streams.get(stream)?.needed_page(current)?;
            let replica_range =
                if self.streams.len() == 1 { 0..self.replicas } else { stream..stream + 1 };
            Some(replica_range.map(move |replica| PageRequest {
                replica,
                from: from.clone(),
                only_partition: only_partition.clone(),
            }))
        };
        ReconcileStatus::NeedsPages(replicas.iter().filter_map(requests_for).flatten().collect())
    }

    /// Consumes all range tombstone markers at `position`.
    fn marker(&mut self, current: &mut CurrentPartition, position: &Slice) -> Result<()> {
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            while let Some(StreamItem::Marker { position: at, open }) = stream.head()
                && at == position
            {
                stream.open = *open;
                stream.take();
                stream.peek(&self.command).map_err(|error| with_replica_context(replica, error))?;
            }
        }
        let newest = self.streams.iter().map(|stream| stream.open);
        let newest = newest.fold(Deletion::NONE, Deletion::newer);
        let is_shadowed = current.head.deletion.deletes(newest.timestamp);
        current.open = if is_shadowed { Deletion::NONE } else { newest };
        for (stream, repairs) in self.streams.iter().zip(&mut self.repairs) {
            let missing = if stream.open == current.open { Deletion::NONE } else { current.open };
            repairs.range(&current.head.key, position, missing, self.command.reversed);
        }
        Ok(())
    }

    fn row(
        &mut self,
        current: CurrentPartition,
        position: &Slice,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        let mut rows: Vec<Option<Slice>> = Vec::with_capacity(self.streams.len());
        for stream in &mut self.streams {
            let is_here = matches!(stream.head(), Some(StreamItem::Row { position: at, .. }) if at == position);
            rows.push(match is_here.then(|| stream.take()).flatten() {
                Some(StreamItem::Row { row, .. }) => Some(row),
                _ => None,
            });
        }
        let mut versions = Vec::with_capacity(rows.len());
        for row in &rows {
            versions.push(row.as_ref().map(|row| RowRef::parse(row)).transpose()?);
        }
        let covering = current.head.deletion.newer(current.open);
        let mut buffer = std::mem::take(&mut self.merged);
        buffer.clear();
        if !merge_versions(&versions, covering, &mut buffer)? {
            self.merged = buffer;
            return self.apply_flow(Flow::Continue, current, None, sink);
        }
        let merged = RowRef::parse(&buffer)?;
        let columns = &self.command.columns;
        for (version, repairs) in versions.iter().zip(&mut self.repairs) {
            if version.is_none_or(|local| local.bytes() != merged.bytes()) {
                let row = repairs.row(&current.head.key, position, merged, *version, columns)?;
                self.has_unfetched_differences |= row;
            }
        }
        let row = UnfilteredRow { position, row: merged, covering, is_last: false };
        let flow = self.live_rows(sink).row(&current.head, row)?;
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
        if flow == Flow::Continue {
            self.current = Some(current);
            return Ok(None);
        }
        let reversed = self.command.reversed;
        let merged_to = last_row.map(|position| PartitionProgress::after_row(position, reversed));
        for repairs in &mut self.repairs {
            if let Some(PartitionProgress::UpTo(bound)) = &merged_to {
                repairs.range(&current.head.key, bound, Deletion::NONE, reversed);
            }
            repairs.end_partition()?;
        }
        if flow == Flow::Stop {
            return Ok(Some(ReconcileStatus::Stopped));
        }
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            stream
                .skip_partition(&self.command)
                .map_err(|error| with_replica_context(replica, error))?;
        }
        let flow = self.live_rows(sink).end_partition(&current.head);
        Ok((flow == Flow::Stop).then_some(ReconcileStatus::Stopped))
    }
}

/// Appends the merge of the present versions and returns whether anything remains.
fn merge_versions(
    versions: &[Option<RowRef<'_>>],
    covering: Deletion,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let mut rows: Vec<RowRef<'_>> = Vec::with_capacity(versions.len());
    for row in versions.iter().flatten() {
        // Identical versions need no merging.
        if rows.iter().all(|other| other.bytes() != row.bytes()) {
            rows.push(*row);
        }
    }
    if rows.is_empty() { Ok(false) } else { merge_rows(&rows, covering, out) }
}

/// The kind of item at a position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ItemKind {
    Row,
    Marker,
    /// The end of a page.
    NeedsPage,
}

impl ItemKind {
    fn from_item(item: &StreamItem) -> ItemKind {
        match item {
            StreamItem::Row { .. } => ItemKind::Row,
            StreamItem::Marker { .. } => ItemKind::Marker,
        }
    }

    /// Orders items at the same position. A forward page that stops at a position excludes
    /// everything there, while a reversed one includes the row.
    fn rank(self, reversed: bool) -> u8 {
        match (self, reversed) {
            (ItemKind::NeedsPage, false) | (ItemKind::Row, true) => 0,
            (ItemKind::Marker, false) | (ItemKind::NeedsPage, true) => 1,
            (ItemKind::Row, false) | (ItemKind::Marker, true) => 2,
        }
    }
}

/// Compares two items in read order. An item without a position comes first.
fn order(
    (a, a_class): (Option<&Slice>, ItemKind),
    (b, b_class): (Option<&Slice>, ItemKind),
    reversed: bool,
) -> Ordering {
    let positions = match (a, b) {
        (Some(a), Some(b)) if reversed => b.cmp(a),
        _ => a.cmp(&b),
    };
    positions.then_with(|| a_class.rank(reversed).cmp(&b_class.rank(reversed)))
}

fn with_replica_context(replica: usize, error: Error) -> Error {
    error.context(format!("reading the page of replica {replica}"))
}
