//! The outbox: a local table that holds captured changes until they are published to their change
//! log (docs/decisions/0014-change-data-capture.md).
//!
//! An entry is part of the same commit log record as its write. Each [`QueueId`] is one partition,
//! whose rows are in [`Sequence`] order. docs/format/cdc.md specifies the rows.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::murmur3;
use helenus_platform::signal::Signal;
use helenus_schema::cdc::CdcRole;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Entry, LogPosition, MutationBuilder, MutationRef, PartitionBound,
    PartitionKey, PartitionKeyRef, PositionRange, RequestStamp, RowBuilder, RowRef, Slice, TableId,
    Token, position,
};
use helenus_storage::{
    Cursor, Engine, Flow, Partitions, ReadCommand, RequestTime, Sink, WriteOutcome,
};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::error::ReplicaError;
use crate::local_tables::{KEYSPACE, OUTBOX};

type Result<T> = std::result::Result<T, ReplicaError>;

/// Id of the outbox table.
pub const TABLE: TableId = OUTBOX.id;
const COLUMN: ColumnId = ColumnId(1);
const VERSION: u8 = 1;
/// Set in the version byte for [`OutboxEntry::is_oversized`].
const OVERSIZED: u8 = 0x80;
/// The marker byte of an ascending clustering component.
const COMPONENT: u8 = 0x40;
/// Sequence numbers are never reused, so all entries and all deletions can share a timestamp.
const ENTRY_TIMESTAMP: i64 = 1;
const DELETION_TIMESTAMP: i64 = 2;
/// An upper bound for the size of an entry's record without its mutation.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// The partition of the [`Watermark`]s.
const WATERMARKS_KEY: &[u8] = b"g";

/// An entry's place in its queue. The high 64 bits increase with every start of the node.
pub type Sequence = u128;

/// Identifies a queue of the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId {
    /// The base table.
    pub table: TableId,
    /// `None` for the changes to publish. Otherwise, the queue holds *provisional* entries for data
    /// that was copied from this peer, which matter only if it is lost before it publishes them.
    pub source: Option<HostId>,
}

impl QueueId {
    /// Returns the queue of the changes to publish for `table`.
    pub fn changes(table: TableId) -> QueueId {
        QueueId { table, source: None }
    }

    fn encode(self) -> SmallVec<u8, 20> {
        let source = self.source.into_iter().flat_map(|host| host.0);
        self.table.0.to_be_bytes().into_iter().chain(source).collect()
    }

    fn decode(key: &[u8]) -> Option<QueueId> {
        let (table, source) = key.split_first_chunk()?;
        let source = source.try_into().ok().map(HostId);
        Some(QueueId { table: TableId(u32::from_be_bytes(*table)), source })
    }
}

/// A number that the outbox stores across restarts, and that only increases.
#[derive(Clone, Copy, Debug)]
pub enum Watermark {
    /// The last generation of a table that this node has published.
    Generation(TableId),
    /// The most severe data loss that any of this node's shutdowns may have caused.
    Recovery,
}

impl Watermark {
    fn row(self) -> Sequence {
        match self {
            Watermark::Generation(table) => table.0.into(),
            Watermark::Recovery => Sequence::from(u32::MAX) + 1,
        }
    }
}

/// A captured change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutboxEntry<'a> {
    /// The table's [`generation`] at the time of the change.
    pub generation: u64,
    /// The time of the capture, in microseconds since the Unix epoch.
    pub captured_micros: i64,
    /// A mutation of the base table alone. Empty if the table changed in a way that the log does
    /// not describe, so that consumers must take a new snapshot.
    pub mutation: &'a [u8],
    /// Whether `mutation` is empty because it was too large to capture.
    pub is_oversized: bool,
}

impl<'a> OutboxEntry<'a> {
    /// Returns the stored value.
    pub fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.mutation.len() + 19);
        value.put_u8(if self.is_oversized { VERSION | OVERSIZED } else { VERSION });
        value.put_varint(self.generation);
        value.put_i64_le(self.captured_micros);
        value.put_bytes(self.mutation);
        value
    }

    /// Decodes a stored value.
    ///
    /// # Errors
    ///
    /// Fails on an unknown version or truncated input.
    pub fn decode(value: &'a [u8]) -> std::result::Result<OutboxEntry<'a>, CodecError> {
        let mut reader = Reader::new(value);
        let bad_version = reader.error("outbox entry version 1");
        let version = reader.u8()?;
        let is_oversized = version & OVERSIZED != 0;
        if version & !OVERSIZED != VERSION {
            return Err(bad_version);
        }
        let generation = reader.varint()?;
        let captured_micros = reader.i64_le()?;
        Ok(OutboxEntry { generation, captured_micros, mutation: reader.rest(), is_oversized })
    }
}

#[derive(Debug, Default)]
struct QueueState {
    next: Sequence,
    /// The reserved sequence numbers whose write has not returned, in ascending order.
    in_flight: SmallVec<Sequence, 8>,
    /// Entries before this one have been processed.
    start: Sequence,
    /// Whether the next completed write must notify [`Outbox::signal`].
    is_watched: bool,
}

/// Outbox records that are about to be written. Readers stop before them until this is dropped.
pub(crate) struct Capture<'a> {
    outbox: &'a Outbox,
    pub(crate) records: SmallVec<Vec<u8>, 1>,
    reserved: SmallVec<(Arc<Mutex<QueueState>>, Sequence), 1>,
}

impl Capture<'_> {
    fn add(&mut self, id: QueueId, entry: &OutboxEntry<'_>) -> helenus_storage::Result<()> {
        let queue = self.outbox.queue(id);
        let sequence = {
            let mut state = queue.lock();
            let sequence = state.next;
            state.next += 1;
            state.in_flight.push(sequence);
            sequence
        };
        self.reserved.push((queue, sequence));
        self.records.push(row_mutation(&id.encode(), sequence, ENTRY_TIMESTAMP, &entry.encode())?);
        Ok(())
    }
}

impl Drop for Capture<'_> {
    fn drop(&mut self) {
        let mut is_watched = false;
        // A batch reserves many numbers of one queue, which are released together.
        for group in self.reserved.chunk_by(|a, b| Arc::ptr_eq(&a.0, &b.0)) {
            let Some((queue, _)) = group.first() else {
                debug_assert!(false, "a chunk is never empty");
                continue;
            };
            let mut state = queue.lock();
            state.in_flight.retain(|other| group.binary_search_by_key(other, |r| r.1).is_err());
            is_watched |= std::mem::take(&mut state.is_watched);
        }
        if is_watched {
            self.outbox.signal.notify_all();
        }
    }
}

/// A node's queues of captured changes.
pub struct Outbox {
    engine: Engine,
    metadata: Arc<Metadata>,
    clock: Arc<dyn Clock>,
    first_sequence: Sequence,
    /// Queues are never removed, because their sequence numbers must not restart.
    queues: RwLock<BTreeMap<QueueId, Arc<Mutex<QueueState>>>>,
    signal: Signal,
    /// Notified when a queue is trimmed, and after recovery.
    progress: Signal,
    is_recovered: AtomicBool,
}

impl Outbox {
    /// Creates the outbox. `start_count` must exceed that of every earlier start of this node.
    pub fn new(
        engine: Engine,
        metadata: Arc<Metadata>,
        clock: Arc<dyn Clock>,
        start_count: u64,
    ) -> Outbox {
        let stats = engine.statistics().table_stats(TABLE);
        let is_empty = stats.is_none_or(|stats| stats.sstable_bytes + stats.memtable_bytes == 0);
        Outbox {
            engine,
            metadata,
            clock,
            first_sequence: u128::from(start_count) << 64,
            queues: RwLock::default(),
            signal: Signal::new(),
            progress: Signal::new(),
            is_recovered: AtomicBool::new(is_empty),
        }
    }

    fn queue(&self, id: QueueId) -> Arc<Mutex<QueueState>> {
        if let Some(queue) = self.queues.read().get(&id) {
            return queue.clone();
        }
        let state =
            QueueState { next: self.first_sequence, is_watched: true, ..Default::default() };
        self.queues.write().entry(id).or_insert_with(|| Arc::new(Mutex::new(state))).clone()
    }

    fn new_capture(&self) -> Capture<'_> {
        Capture { outbox: self, records: SmallVec::new(), reserved: SmallVec::new() }
    }

    /// Returns the records to write together with `mutations`. With `sources`, the mutations are a
    /// read repair with data from those nodes, and the entries are provisional.
    pub(crate) fn capture(
        &self,
        mutations: &[&[u8]],
        write_epoch: u64,
        sources: Option<&[[u8; 16]]>,
    ) -> helenus_storage::Result<Capture<'_>> {
        let state = self.metadata.borrow_state();
        let mut capture = self.new_capture();
        // Coordinators reject such a write, unless it is a read repair or predates the log.
        let copies = sources.map_or(1, <[_]>::len);
        let is_oversized = exceeds(&state, mutations, copies, self.engine.write_bytes_max());
        for bytes in mutations {
            // A change's id does not depend on the request that carried it.
            let (_, bytes) = RequestStamp::split(bytes);
            let parsed = MutationRef::parse(bytes)?;
            let mut previous_table = None;
            // Each update is a change, so the members of a Paxos group remain separate.
            for update in parsed.encoded_updates() {
                let (table, update) = update?;
                // A group that was chosen before its table had a log has room for only one entry.
                if is_oversized && previous_table == Some(table) {
                    continue;
                }
                previous_table = Some(table);
                // The engine discards a write that precedes a truncation.
                let Some(generation) =
                    generation(&state, table).filter(|_| write_epoch >= state.truncated_at(table))
                else {
                    continue;
                };
                let has_others = parsed.header().len() + update.len() < bytes.len();
                let filtered = has_others.then(|| [parsed.header(), update].concat());
                let mutation =
                    if is_oversized { &[] } else { filtered.as_deref().unwrap_or(bytes) };
                let captured_micros = self.clock.wall_micros();
                let entry = OutboxEntry { generation, captured_micros, mutation, is_oversized };
                let Some(sources) = sources else {
                    capture.add(QueueId::changes(table), &entry)?;
                    continue;
                };
                for source in sources.iter().filter(|host| **host != self.metadata.host_id().0) {
                    capture.add(QueueId { table, source: Some(HostId(*source)) }, &entry)?;
                }
            }
        }
        Ok(capture)
    }

    /// Appends an entry that belongs to no write, and returns its commit log position.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects the write or its memtables are full.
    pub fn append(&self, id: QueueId, entry: &OutboxEntry<'_>) -> Result<LogPosition> {
        let mut capture = self.new_capture();
        capture.add(id, entry).map_err(ReplicaError::Write)?;
        self.write(&capture.records)
    }

    /// Records that a table changes in a way that its log does not describe. Returns the commit
    /// log position of the entry, or `None` if the table has no log.
    ///
    /// # Errors
    ///
    /// See [`Outbox::append`].
    pub fn append_resync(&self, id: QueueId) -> Result<Option<LogPosition>> {
        let captured_micros = self.clock.wall_micros();
        let Some(generation) = generation(&self.metadata.state(), id.table) else {
            return Ok(None);
        };
        let entry = OutboxEntry { generation, captured_micros, mutation: &[], is_oversized: false };
        self.append(id, &entry).map(Some)
    }

    fn write(&self, records: &[Vec<u8>]) -> Result<LogPosition> {
        let records: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
        let outcome = self.engine.write_as_of(&records, u64::MAX, RequestTime::EXEMPT, false);
        match outcome.map_err(ReplicaError::Write)? {
            WriteOutcome::Done { position } => Ok(position),
            WriteOutcome::Full => Err(ReplicaError::MemtablesFull),
        }
    }

    /// Returns the signal that is notified by the first entry of a queue after [`Outbox::pending`].
    pub fn signal(&self) -> &Signal {
        &self.signal
    }

    /// Returns the queues that have been used or recovered since the node started.
    pub fn queues(&self) -> Vec<QueueId> {
        self.queues.read().keys().copied().collect()
    }

    /// Returns the range of unprocessed entries. No entry is added within it later.
    pub fn pending(&self, id: QueueId) -> Range<Sequence> {
        let queue = self.queue(id);
        let mut state = queue.lock();
        state.is_watched = true;
        state.start..state.in_flight.first().copied().unwrap_or(state.next)
    }

    /// Returns the lowest sequence number of this run of the node. Earlier runs have lower ones.
    pub fn first_sequence(&self) -> Sequence {
        self.first_sequence
    }

    /// Returns whether [`Outbox::queues`] includes those of earlier runs.
    pub fn is_recovered(&self) -> bool {
        self.is_recovered.load(Ordering::SeqCst)
    }

    /// Finds the queues that earlier runs of this node have left. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub fn recover(&self) -> Result<()> {
        struct QueueFinder<'a>(&'a Outbox);
        impl Sink for QueueFinder<'_> {
            fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
                if let Some(id) = QueueId::decode(&key.key) {
                    self.0.queue(id);
                }
                Flow::Continue
            }

            fn row(&mut self, _: &[u8], _: RowRef<'_>) -> Flow {
                Flow::Continue
            }
        }
        let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let command = ReadCommand { distinct: true, ..ReadCommand::new(TABLE, all, 0) };
        let mut cursor = Cursor::new(&command);
        let status = self.engine.read_blocking(&command, &mut cursor, &mut QueueFinder(self));
        status.map(drop).map_err(ReplicaError::Read)?;
        self.is_recovered.store(true, Ordering::SeqCst);
        self.progress.notify_all();
        Ok(())
    }

    /// Passes the entries in `range` to `visit` until it returns [`Flow::Stop`]. Returns the
    /// sequence number to continue from, and the commit log position that the entries depend on.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read or an entry is malformed.
    pub fn read(
        &self,
        id: QueueId,
        range: Range<Sequence>,
        mut visit: impl FnMut(Sequence, OutboxEntry<'_>) -> Flow,
    ) -> Result<(Sequence, LogPosition)> {
        let mut next = Ok(range.end);
        let position = self.read_rows(&id.encode(), range.clone(), |sequence, value| {
            next = match OutboxEntry::decode(value).map(|entry| visit(sequence, entry)) {
                Ok(Flow::Continue) => return Flow::Continue,
                Ok(_) => Ok(sequence + 1),
                Err(error) => Err(ReplicaError::malformed("outbox entry", error)),
            };
            Flow::Stop
        })?;
        Ok((next?, position))
    }

    fn read_rows(
        &self,
        key: &[u8],
        range: Range<Sequence>,
        mut visit: impl FnMut(Sequence, &[u8]) -> Flow,
    ) -> Result<LogPosition> {
        let mut command = ReadCommand::new(TABLE, Partitions::Single(partition(key).to_key()), 0);
        command.slices = vec![position_range(range)];
        let mut cursor = Cursor::new(&command);
        let mut is_malformed = false;
        let mut sink = |position: &[u8], row: RowRef<'_>| {
            let sequence = position.get(1..17).and_then(|bytes| bytes.try_into().ok());
            if let (Some(sequence), Some(Ok(Entry::Cell(cell)))) = (sequence, row.entries().next())
            {
                return visit(Sequence::from_be_bytes(sequence), cell.value);
            }
            is_malformed = true;
            Flow::Stop
        };
        let status = self.engine.read_blocking(&command, &mut cursor, &mut sink);
        status.map(drop).map_err(ReplicaError::Read)?;
        if is_malformed {
            return Err(ReplicaError::malformed("outbox entry", "invalid row"));
        }
        Ok(cursor.newest_log_position())
    }

    /// Marks the entries before `end` as processed and deletes them.
    pub fn trim(&self, id: QueueId, end: Sequence) {
        let key = id.encode();
        let mut mutation = MutationBuilder::new(KEYSPACE, partition(&key));
        let deletion = Deletion::new(DELETION_TIMESTAMP, self.clock.wall_micros() / 1_000_000);
        mutation.table(TABLE).range_tombstone(&position_range(0..end), deletion);
        // After a failure, the next deletion covers the entries, or they are processed again after
        // a restart.
        if let Ok(mutation) = mutation.finish() {
            drop(self.write(&[mutation]));
        }
        self.queue(id).lock().start = end;
        self.progress.notify_all();
    }

    /// Waits until all entries that the queue holds now have been processed.
    pub async fn drain(&self, id: QueueId) {
        let queue = self.queue(id);
        let end = queue.lock().next;
        // The queue may be new, and its processor may be waiting for a write that then failed.
        self.signal.notify_all();
        self.progress.wait_until(|| queue.lock().start >= end).await;
    }

    /// Drains the provisional queues, and then those that they feed.
    pub async fn drain_all(&self) {
        self.progress.wait_until(|| self.is_recovered()).await;
        for is_provisional in [true, false] {
            for id in self.queues().into_iter().filter(|id| id.source.is_some() == is_provisional) {
                self.drain(id).await;
            }
        }
    }

    /// Returns a watermark, or 0 if it was never raised. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub fn watermark(&self, watermark: Watermark) -> Result<u64> {
        let row = watermark.row();
        let mut number = 0;
        self.read_rows(WATERMARKS_KEY, row..row + 1, |_, value| {
            number = value.try_into().map_or(0, u64::from_be_bytes);
            Flow::Stop
        })?;
        Ok(number)
    }

    /// Raises a watermark to at least `number`.
    ///
    /// # Errors
    ///
    /// See [`Outbox::append`].
    pub fn raise(&self, watermark: Watermark, number: u64) -> Result<()> {
        let timestamp = number.cast_signed();
        let value = number.to_be_bytes();
        let mutation = row_mutation(WATERMARKS_KEY, watermark.row(), timestamp, &value);
        self.write(&[mutation.map_err(ReplicaError::Write)?]).map(drop)
    }
}

/// Returns whether `mutations` may change a table that has a change log. Reads only their headers.
#[inline]
pub(crate) fn may_capture(state: &ClusterState, mutations: &[&[u8]]) -> bool {
    state.schema.has_change_logs()
        && mutations.iter().any(|mutation| entry_bytes(state, mutation) > 0)
}

/// Returns an upper bound for the size of the entries of `mutation`, or 0 if it has none.
fn entry_bytes(state: &ClusterState, mutation: &[u8]) -> usize {
    // The engine rejects a malformed mutation.
    let Ok(parsed) = MutationRef::parse(mutation) else { return 0 };
    let mut bytes = 0;
    let mut previous = None;
    for (table, _) in parsed.encoded_updates().flatten() {
        if generation(state, table).is_none() {
            continue;
        }
        // Each table counts the whole mutation. Its further updates repeat only the header.
        bytes += if previous == Some(table) { parsed.header().len() } else { mutation.len() };
        bytes += ENTRY_OVERHEAD_BYTES;
        previous = Some(table);
    }
    bytes
}

/// Returns whether [`record_bytes`] exceeds `bytes_max`. Small mutations are not parsed.
pub fn exceeds(state: &ClusterState, mutations: &[&[u8]], copies: usize, bytes_max: usize) -> bool {
    let bytes: usize = mutations.iter().map(|mutation| mutation.len()).sum();
    // A mutation has fewer entries than bytes.
    let bound = bytes.saturating_mul(1 + copies * (bytes + ENTRY_OVERHEAD_BYTES));
    bound > bytes_max && record_bytes(state, mutations, copies) > bytes_max
}

/// Returns an upper bound for the size of `mutations` together with `copies` of their entries.
pub fn record_bytes(state: &ClusterState, mutations: &[&[u8]], copies: usize) -> usize {
    mutations.iter().map(|mutation| mutation.len() + copies * entry_bytes(state, mutation)).sum()
}

/// Returns the epoch from which a table's log has described its contents: that of its last
/// truncation, or the log's first. Returns `None` if it has no log.
pub fn generation(state: &ClusterState, table: TableId) -> Option<u64> {
    match state.schema.table_by_id(table)?.options.cdc_role? {
        CdcRole::Base { first_epoch, .. } => Some(first_epoch.max(state.truncated_at(table))),
        _ => None,
    }
}

fn partition(key: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(murmur3::token(key)), key }
}

fn row_position(sequence: Sequence, terminator: u8) -> [u8; 18] {
    let mut position = [COMPONENT; 18];
    let [_, number @ .., last] = &mut position;
    (*number, *last) = (sequence.to_be_bytes(), terminator);
    position
}

fn position_range(range: Range<Sequence>) -> PositionRange {
    let bound = |sequence| Slice::copy(&row_position(sequence, position::BEFORE));
    PositionRange::new(bound(range.start), bound(range.end))
}

fn row_mutation(
    key: &[u8],
    sequence: Sequence,
    timestamp: i64,
    value: &[u8],
) -> helenus_storage::Result<Vec<u8>> {
    let mut row = RowBuilder::with_capacity(value.len() + 32);
    row.cell(Cell::live(COLUMN, timestamp, value));
    let position = row_position(sequence, position::ROW);
    MutationBuilder::single_row(KEYSPACE, partition(key), TABLE, &position, &row.finish()?)
}
