//! Reconciliation of several replicas' responses to one read.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use super::command::{PagingPosition, PartitionProgress, ReplicaCommand};
use super::input::{NeededPage, Peek, ReplicaStream, StreamItem};
use super::read_repair::{MutationBatcher, ReadRepair};
use crate::error::{Error, Result};
use crate::model::{
    ColumnSet, Deletion, DroppedColumns, KeyspaceId, PartitionHeader, PartitionKey, RowRef, Slice,
    live_row, merge_rows,
};
use crate::read::{Flow, Partitions, ReadCommand, Sink, position_after};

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
    live: Vec<u8>,
}

/// The partition being merged.
struct CurrentPartition {
    key: PartitionKey,
    deletion: Deletion,
    /// Newest open range deletion, unless shadowed by `deletion`.
    open: Deletion,
    /// Live part of the static row. Empty if there is none.
    static_row: Vec<u8>,
    is_started: bool,
    rows: u32,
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
            live: Vec::new(),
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
        let current = self.current.as_ref().map(|current| (&current.key, current.rows));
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
        let current = self.current.as_ref().map(|current| (&current.key, current.rows));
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
        let is_resumed = from.is_some();
        let rows = from.map_or(0, |from| from.rows);
        let static_row = self.static_row(&key, deletion, heads)?;
        let has_static = !static_row.is_empty();
        let mut current = CurrentPartition {
            key,
            deletion,
            open: Deletion::NONE,
            static_row,
            is_started: false,
            rows,
        };
        if has_static && !is_resumed {
            match start_partition(&mut current, sink)? {
                Flow::Continue if self.command.distinct => {
                    return self.finish_partition(current, None, sink);
                }
                Flow::Continue => {}
                Flow::NextPartition => return self.finish_partition(current, None, sink),
                Flow::Stop => return self.stop(current, None),
            }
        }
        if current.rows >= self.command.rows_per_partition_max {
            return self.finish_partition(current, None, sink);
        }
        self.current = Some(current);
        Ok(None)
    }

    /// Merges the static row and returns its live part, which is empty if it is not live.
    fn static_row(
        &mut self,
        key: &PartitionKey,
        covering: Deletion,
        heads: &[Option<PartitionHeader>],
    ) -> Result<Vec<u8>> {
        let mut versions = Vec::with_capacity(heads.len());
        for head in heads {
            let row = head.as_ref().and_then(|head| head.static_row.as_ref());
            versions.push(row.map(|row| RowRef::parse(row)).transpose()?);
        }
        self.merged.clear();
        let mut live = Vec::new();
        if !merge_versions(&versions, covering, &mut self.merged)? {
            return Ok(live);
        }
        let merged = RowRef::parse(&self.merged)?;
        let columns = &self.command.columns;
        for (version, repairs) in versions.iter().zip(&mut self.repairs) {
            self.has_unfetched_differences |= repairs.static_row(key, merged, *version, columns)?;
        }
        let stats = live_row(
            merged,
            covering,
            self.command.now,
            &self.output_columns,
            &DroppedColumns::NONE,
            &mut live,
        )?;
        if !stats.exists {
            live.clear();
        }
        Ok(live)
    }

    fn step(
        &mut self,
        mut current: CurrentPartition,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        match self.peek()? {
            NextItem::End => self.finish_partition(current, None, sink),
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
        let current = current.map(|current| (&current.key, current.rows));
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
        let is_shadowed = current.deletion.deletes(newest.timestamp);
        current.open = if is_shadowed { Deletion::NONE } else { newest };
        for (stream, repairs) in self.streams.iter().zip(&mut self.repairs) {
            let missing = if stream.open == current.open { Deletion::NONE } else { current.open };
            repairs.range(&current.key, position, missing, self.command.reversed);
        }
        Ok(())
    }

    fn row(
        &mut self,
        mut current: CurrentPartition,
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
        let covering = current.deletion.newer(current.open);
        self.merged.clear();
        self.live.clear();
        if !merge_versions(&versions, covering, &mut self.merged)? {
            self.current = Some(current);
            return Ok(None);
        }
        let merged = RowRef::parse(&self.merged)?;
        let columns = &self.command.columns;
        for (version, repairs) in versions.iter().zip(&mut self.repairs) {
            if version.is_none_or(|local| local.bytes() != merged.bytes()) {
                let row = repairs.row(&current.key, position, merged, *version, columns)?;
                self.has_unfetched_differences |= row;
            }
        }
        let stats = live_row(
            merged,
            covering,
            self.command.now,
            &self.output_columns,
            &DroppedColumns::NONE,
            &mut self.live,
        )?;
        if !stats.exists {
            self.current = Some(current);
            return Ok(None);
        }
        let emitted_to = match self.command.reversed {
            true => position.clone(),
            false => position_after(position),
        };
        if !current.is_started {
            match start_partition(&mut current, sink)? {
                Flow::Continue => {}
                Flow::NextPartition => {
                    return self.finish_partition(current, Some(&emitted_to), sink);
                }
                Flow::Stop => return self.stop(current, Some(&emitted_to)),
            }
        }
        if self.command.distinct {
            return self.finish_partition(current, Some(&emitted_to), sink);
        }
        current.rows = current.rows.saturating_add(1);
        let is_limit_reached = current.rows >= self.command.rows_per_partition_max;
        match sink.row(position, RowRef::parse(&self.live)?) {
            Flow::Continue if !is_limit_reached => {
                self.current = Some(current);
                Ok(None)
            }
            Flow::Continue | Flow::NextPartition => {
                self.finish_partition(current, Some(&emitted_to), sink)
            }
            Flow::Stop => self.stop(current, Some(&emitted_to)),
        }
    }

    /// Finishes the partition, which has been merged up to `emitted_to`, or entirely.
    fn finish_partition(
        &mut self,
        current: CurrentPartition,
        emitted_to: Option<&Slice>,
        sink: &mut dyn Sink,
    ) -> Result<Option<ReconcileStatus>> {
        self.end_repairs(&current, emitted_to)?;
        for (replica, stream) in self.streams.iter_mut().enumerate() {
            stream
                .skip_partition(&self.command)
                .map_err(|error| with_replica_context(replica, error))?;
        }
        if current.is_started && sink.end_partition() == Flow::Stop {
            return Ok(Some(ReconcileStatus::Stopped));
        }
        Ok(None)
    }

    fn stop(
        &mut self,
        current: CurrentPartition,
        emitted_to: Option<&Slice>,
    ) -> Result<Option<ReconcileStatus>> {
        self.end_repairs(&current, emitted_to)?;
        Ok(Some(ReconcileStatus::Stopped))
    }

    fn end_repairs(
        &mut self,
        current: &CurrentPartition,
        emitted_to: Option<&Slice>,
    ) -> Result<()> {
        for repairs in &mut self.repairs {
            if let Some(emitted_to) = emitted_to {
                repairs.range(&current.key, emitted_to, Deletion::NONE, self.command.reversed);
            }
            repairs.end_partition()?;
        }
        Ok(())
    }
}

/// Starts the partition in the sink.
fn start_partition(current: &mut CurrentPartition, sink: &mut dyn Sink) -> Result<Flow> {
    current.is_started = true;
    let static_row = match current.static_row.as_slice() {
        [] => None,
        bytes => Some(RowRef::parse(bytes)?),
    };
    Ok(sink.partition(&current.key, static_row))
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
