//! Converts a mutation of a base table to rows of its change log (docs/build/cdc.md).

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::ops::Range;
use std::sync::Arc;

use cql_lite::types::key::clustering::{ClusteringReader, KeyColumn};
use cql_lite::types::key::path;
use cql_lite::types::{CqlType, order, partition_key};
use helenus_cluster::state::ClusterState;
use helenus_platform::codec::Put;
use helenus_replica::outbox::OutboxEntry;
use helenus_schema::cdc::{CdcRole, ChangeColumns, LogColumn};
use helenus_schema::{Column, Table};
use helenus_storage::model::{
    Cell, CellKind, ColumnId, Entry, KeyspaceId, Liveness, MutationRef, RowBuilder, RowRef,
    TableId, counter, position,
};
use siphasher::sip128::{Hasher128, SipHasher13};
use smallvec::SmallVec;

use crate::error::{CdcError, Result};

/// A change is encoded in parts of about this size. Each of its rows repeats the partition key, so
/// they can be thousands of times larger than its mutation.
const PART_BYTES: usize = 4 << 20;
/// The typical size of a log row beyond that of its change.
const LOG_ROW_OVERHEAD_BYTES: usize = 256;

/// Identifies a change on every replica and in every redelivery: a keyed hash of its mutation.
pub(crate) type ChangeId = u128;

/// The values of `cdc$operation`. Those below 16 are ScyllaDB's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Update = 1,
    Insert = 2,
    RowDelete = 3,
    PartitionDelete = 4,
    RangeStartInclusive = 5,
    RangeStartExclusive = 6,
    RangeEndInclusive = 7,
    RangeEndExclusive = 8,
    Truncate = 16,
    Resync = 17,
}

/// The TTL and expiry of a cell. The cells of one event share them, and their timestamp.
type Lifetime = Option<(u32, i64)>;

struct ColumnMapping {
    ty: CqlType,
    log: ChangeColumns,
    /// Cells up to this timestamp belong to a dropped column of the same name.
    dropped_at: Option<i64>,
}

/// The tables of a change log, and the mapping of the base table's columns.
pub(crate) struct LogSchema {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) base: Arc<Table>,
    pub(crate) log: Arc<Table>,
    pub(crate) streams: TableId,
    /// The generation before any truncation. Entries of an older one belong to an earlier log.
    pub(crate) first_generation: u64,
    id_key: [u8; 16],
    columns: BTreeMap<ColumnId, ColumnMapping>,
}

impl LogSchema {
    /// Returns `None` if `table` has no change log.
    pub(crate) fn new(state: &ClusterState, table: TableId) -> Option<LogSchema> {
        let base = state.schema.table_by_id(table)?;
        let Some(CdcRole::Base { id_key, first_epoch }) = base.options.cdc_role else {
            return None;
        };
        let [log, streams] = state.schema.change_log(base)?;
        let mapping = |column: &Column| {
            let dropped_at = base.dropped.get(&column.name).map(|dropped| dropped.dropped_at);
            let log = ChangeColumns::find(log, &column.name)?;
            Some((column.id, ColumnMapping { ty: column.ty.clone(), log, dropped_at }))
        };
        Some(LogSchema {
            keyspace: state.schema.keyspace(&base.keyspace)?.id,
            base: base.clone(),
            log: log.clone(),
            streams: streams.id,
            first_generation: first_epoch,
            id_key,
            columns: base.columns().map(mapping).collect::<Option<_>>()?,
        })
    }

    /// Returns the retention in seconds.
    pub(crate) fn ttl(&self) -> u32 {
        self.log.options.default_time_to_live.unsigned_abs()
    }

    /// Returns the CQL value of a generation, which is 0 until the first truncation.
    pub(crate) fn encode_generation(&self, generation: u64) -> [u8; 8] {
        if generation > self.first_generation { generation.to_be_bytes() } else { [0; 8] }
    }

    pub(crate) fn change_id(&self, generation: u64, content: &[u8]) -> ChangeId {
        let mut hasher = SipHasher13::new_with_key(&self.id_key);
        hasher.write(&generation.to_le_bytes());
        hasher.write(content);
        hasher.finish128().as_u128()
    }
}

/// Encodes the events of one batch.
pub(crate) struct Encoder<'a> {
    pub(crate) schema: &'a LogSchema,
    /// The time at which the rows expire, in seconds since the Unix epoch.
    pub(crate) expiry: i64,
    pub(crate) row_bytes_max: usize,
    /// The encoded log rows, in offset order. One buffer costs fewer cache misses than one per row.
    pub(crate) bytes: Vec<u8>,
    /// The range of each row in `bytes`.
    pub(crate) rows: Vec<Range<usize>>,
}

/// A log row before its encoding.
struct Event<'a> {
    operation: Operation,
    timestamp: i64,
    lifetime: Lifetime,
    /// A clustering position or bound, and the client's encoding of it.
    position: Option<(&'a [u8], Option<&'a [u8]>)>,
    /// In column order.
    entries: SmallVec<Entry<'a>, 8>,
}

impl<'a> Event<'a> {
    fn new(operation: Operation, timestamp: i64) -> Event<'a> {
        Event { operation, timestamp, lifetime: None, position: None, entries: SmallVec::new() }
    }
}

type Events<'a> = SmallVec<Event<'a>, 1>;

/// Builds a log row, whose cells all have the same timestamp and expiry.
struct LogRow {
    row: RowBuilder,
    liveness: Liveness,
}

impl LogRow {
    #[inline]
    fn put(&mut self, column: ColumnId, value: &[u8]) {
        let Liveness { timestamp, ttl, expiry } = self.liveness;
        self.row.cell(Cell::expiring(column, timestamp, ttl, expiry, value));
    }

    fn set(&mut self, column: LogColumn, value: &[u8]) {
        self.put(ColumnId(column as u32), value);
    }
}

impl<'a> Encoder<'a> {
    pub(crate) fn new(schema: &'a LogSchema, now_micros: i64, row_bytes_max: usize) -> Encoder<'a> {
        // Rounded up, so that rows are kept for at least the retention period.
        let expiry = now_micros.div_euclid(1_000_000) + 1 + i64::from(schema.ttl());
        Encoder { schema, expiry, row_bytes_max, rows: Vec::new(), bytes: Vec::new() }
    }

    /// Adds an event that has no key.
    pub(crate) fn add_signal(
        &mut self,
        operation: Operation,
        id: ChangeId,
        entry: &OutboxEntry<'_>,
    ) -> Result<()> {
        self.add_events(id, entry, &[], &[Event::new(operation, entry.captured_micros)], 0)?;
        Ok(())
    }

    /// Adds one part of a change, starting with the event `first_event`, and returns the first event
    /// of the next part, if any. After an error, nothing has been added.
    ///
    /// The number and order of the events depend only on the mutation, so their ids are stable
    /// across schema changes.
    pub(crate) fn add_change(
        &mut self,
        id: ChangeId,
        entry: &OutboxEntry<'_>,
        first_event: usize,
    ) -> Result<Option<usize>> {
        let mutation = MutationRef::parse(entry.mutation)?;
        let mut events = Events::new();
        for update in mutation.tables() {
            let update = update?;
            let deletion = update.partition_deletion();
            if !deletion.is_none() {
                events.push(Event::new(Operation::PartitionDelete, deletion.timestamp));
            }
            for range in update.range_tombstones() {
                let (start, end, deletion) = range?;
                let start_operation = if self.is_after_prefix(start)? {
                    Operation::RangeStartExclusive
                } else {
                    Operation::RangeStartInclusive
                };
                let end_operation = if self.is_after_prefix(end)? {
                    Operation::RangeEndInclusive
                } else {
                    Operation::RangeEndExclusive
                };
                for (operation, bound) in [(start_operation, start), (end_operation, end)] {
                    let position = Some((bound, None));
                    events.push(Event { position, ..Event::new(operation, deletion.timestamp) });
                }
            }
            if let Some(row) = update.static_row() {
                split_row(None, RowRef::parse(row)?, &mut events)?;
            }
            for row in update.rows() {
                let (position, row) = row?;
                split_row(Some(position), row, &mut events)?;
            }
        }
        let key = partition_key::split(mutation.key().key, self.schema.base.partition_key.len())?;
        let row_count = self.rows.len();
        let byte_count = self.bytes.len();
        let result = self.add_events(id, entry, &key, &events, first_event);
        if result.is_err() {
            self.rows.truncate(row_count);
            self.bytes.truncate(byte_count);
        }
        result
    }

    fn add_events(
        &mut self,
        id: ChangeId,
        entry: &OutboxEntry<'_>,
        key: &[&[u8]],
        events: &[Event<'_>],
        first_event: usize,
    ) -> Result<Option<usize>> {
        let row_bytes = LOG_ROW_OVERHEAD_BYTES + entry.mutation.len() / events.len().max(1);
        let part_end = self.bytes.len() + PART_BYTES;
        let liveness = Liveness::expiring(entry.captured_micros, self.schema.ttl(), self.expiry);
        for (index, event) in events.iter().enumerate().skip(first_event) {
            // Consumers expect both rows of a range deletion below the same end offset.
            let is_range_end = matches!(
                event.operation,
                Operation::RangeEndInclusive | Operation::RangeEndExclusive
            );
            if self.bytes.len() >= part_end && !is_range_end {
                return Ok(Some(index));
            }
            let mut row = LogRow { row: RowBuilder::with_capacity(row_bytes), liveness };
            row.set(LogColumn::Id, &event_id(id, index));
            row.set(LogColumn::Operation, &[event.operation as u8]);
            row.set(LogColumn::Timestamp, &event.timestamp.to_be_bytes());
            if let Some((ttl, expiry)) = event.lifetime {
                row.set(LogColumn::Ttl, &i64::from(ttl).to_be_bytes());
                row.set(LogColumn::Expiration, &expiry.to_be_bytes());
            }
            row.set(LogColumn::Generation, &self.schema.encode_generation(entry.generation));
            row.set(LogColumn::BatchSeqNo, &(index as u32).to_be_bytes());
            if index + 1 == events.len() {
                row.set(LogColumn::EndOfBatch, &[1]);
            }
            for (column, value) in self.schema.base.partition_key.iter().zip(key) {
                self.put_key(&mut row, column, value);
            }
            if let Some((position, original)) = event.position {
                let put = |column: &Column, value: &[u8]| self.put_key(&mut row, column, value);
                self.decode_clustering(position, original, put)?;
            }
            for entries in event.entries.chunk_by(|a, b| a.column() == b.column()) {
                let column = entries.first().and_then(|e| self.schema.columns.get(&e.column()));
                column.map_or(Ok(()), |column| put_column(&mut row, column, entries))?;
            }
            let row = row.row.finish()?;
            let range = self.bytes.len()..self.bytes.len() + row.len();
            if row.len() > self.row_bytes_max {
                return Err(CdcError::TooLarge);
            }
            self.bytes.extend_from_slice(&row);
            self.rows.push(range);
        }
        Ok(None)
    }

    fn put_key(&self, row: &mut LogRow, column: &Column, value: &[u8]) {
        if let Some(mapping) = self.schema.columns.get(&column.id) {
            row.put(mapping.log.value, value);
        }
    }

    /// Passes the non-null components of a position to `visit`, and returns the reader after them.
    fn decode_clustering<'p>(
        &self,
        position: &'p [u8],
        original: Option<&'p [u8]>,
        mut visit: impl FnMut(&Column, &[u8]),
    ) -> Result<ClusteringReader<'p>> {
        let mut reader = ClusteringReader::new(position, original)?;
        let mut value = Vec::new();
        for column in &self.schema.base.clustering {
            value.clear();
            let key_column = KeyColumn { ty: &column.ty, descending: column.descending };
            if !reader.at_end() && reader.next(key_column, &mut value)? {
                visit(column, &value);
            }
        }
        Ok(reader)
    }

    /// Returns whether a range bound sorts after the rows that have its components. A read repair
    /// can also have bounds at a row, or at a row followed by a zero byte.
    fn is_after_prefix(&self, bound: &[u8]) -> Result<bool> {
        let terminator = self.decode_clustering(bound, None, |_, _| {})?.terminator();
        Ok(!matches!(terminator, Ok(position::BEFORE | position::ROW)))
    }
}

/// Returns a version 8 (custom) UUID.
fn event_id(change: ChangeId, index: usize) -> [u8; 16] {
    let mut id = change.wrapping_add(index as u128).to_be_bytes();
    id[6] = id[6] & 0x0f | 0x80;
    id[8] = id[8] & 0x3f | 0x80;
    id
}

/// Adds the events of a row: its deletion, and one for each timestamp and lifetime of its cells.
fn split_row<'a>(
    position: Option<&'a [u8]>,
    row: RowRef<'a>,
    events: &mut Events<'a>,
) -> Result<()> {
    let position = position.map(|position| (position, row.original_key()));
    if !row.deletion().is_none() {
        let event = Event::new(Operation::RowDelete, row.deletion().timestamp);
        events.push(Event { position, ..event });
    }
    let lifetime = |ttl, expiry| (ttl > 0).then_some((ttl, expiry));
    let live_group = |entry: &Entry<'_>| match entry {
        Entry::Cell(cell) if !cell.is_tombstone() => {
            Some((cell.timestamp, lifetime(cell.ttl(), cell.expiry())))
        }
        _ => None,
    };
    let mut entries = SmallVec::<_, 8>::new();
    for entry in row.entries() {
        entries.push(entry?);
    }
    let inserted = row.liveness().map(|live| (live.timestamp, lifetime(live.ttl, live.expiry)));
    let main_group = inserted.or_else(|| entries.iter().find_map(live_group));
    let group = |entry: &Entry<'_>| {
        // Overwriting a collection deletes it one microsecond before the new elements.
        let is_column_deletion = matches!(entry, Entry::ColumnDeletion(..));
        let timestamp = entry.timestamp().saturating_add(is_column_deletion.into());
        let deletion_group = main_group.filter(|(main_timestamp, _)| *main_timestamp == timestamp);
        live_group(entry).or(deletion_group).unwrap_or((timestamp, None))
    };
    if let Some((timestamp, lifetime)) = main_group
        && entries.iter().all(|entry| group(entry) == (timestamp, lifetime))
    {
        let operation = if inserted.is_some() { Operation::Insert } else { Operation::Update };
        events.push(Event { operation, timestamp, lifetime, position, entries });
        return Ok(());
    }
    // `None` stands for the row's liveness. The sort is stable, which keeps the column order.
    let mut items: SmallVec<_, 8> = inserted.map(|group| (group, None)).into_iter().collect();
    items.extend(entries.iter().map(|entry| (group(entry), Some(*entry))));
    items.sort_by_key(|(group, _)| *group);
    for items in items.chunk_by(|a, b| a.0 == b.0) {
        let Some(((timestamp, lifetime), first)) = items.first().copied() else {
            debug_assert!(false, "a chunk is never empty");
            continue;
        };
        let operation = if first.is_none() { Operation::Insert } else { Operation::Update };
        let entries = items.iter().filter_map(|(_, entry)| *entry).collect();
        events.push(Event { operation, timestamp, lifetime, position, entries });
    }
    Ok(())
}

/// Writes the log columns for the entries of one base column.
fn put_column(row: &mut LogRow, column: &ColumnMapping, entries: &[Entry<'_>]) -> Result<()> {
    let mut added = CollectionBuffer::default();
    let mut removed = CollectionBuffer::default();
    let mut is_deleted = false;
    for entry in entries.iter().filter(|entry| Some(entry.timestamp()) > column.dropped_at) {
        match entry {
            Entry::Cell(cell @ Cell { path: Some(path), .. }) => {
                let key = element_key(&column.ty, path, cell.original_path)?;
                match &column.ty {
                    _ if cell.is_tombstone() => removed.push(&[&key]),
                    CqlType::Set(_) => added.push(&[&key]),
                    CqlType::Udt(_) => added.push_field(path::decode_field(path)?, cell.value),
                    _ => added.push(&[&key, cell.value]),
                }
            }
            Entry::Cell(cell) if cell.kind == CellKind::Counter => push_shards(&mut added, cell)?,
            Entry::Cell(cell) if !cell.is_tombstone() => row.put(column.log.value, cell.value),
            _ => is_deleted = true,
        }
    }
    if added.count > 0 {
        let value = if column.ty.is_udt() { added.bytes } else { added.finish() };
        row.put(column.log.value, &value);
    }
    if let Some(deleted) = column.log.deleted.filter(|_| is_deleted) {
        row.put(deleted, &[1]);
    }
    if let Some(deleted_elements) = column.log.deleted_elements.filter(|_| removed.count > 0) {
        row.put(deleted_elements, &removed.finish());
    }
    Ok(())
}

/// Returns the set element, map key, list element id or UDT field index of a cell.
fn element_key(ty: &CqlType, path: &[u8], original: Option<&[u8]>) -> Result<Vec<u8>> {
    let mut key = Vec::new();
    match ty {
        CqlType::Set(ty) | CqlType::Map(ty, _) => {
            path::decode_element(ty, path, original, &mut key)?
        }
        CqlType::List(_) => key.extend(path::decode_list(path)?),
        _ => key.extend(path::decode_field(path)?.to_be_bytes()),
    }
    Ok(key)
}

/// Adds a map entry from the shard id to its clock and value, for each shard of a counter.
fn push_shards(map: &mut CollectionBuffer, cell: &Cell<'_>) -> Result<()> {
    let with_id = |shard: counter::Shard| {
        let id = u128::from_be_bytes(shard.id.host) ^ u128::from(shard.id.generation);
        (id.to_be_bytes(), shard)
    };
    let mut shards: Vec<_> = counter::shards(cell.value)?.map(with_id).collect();
    shards.sort_by(|a, b| order::compare(&CqlType::Uuid, &a.0, &b.0));
    for (id, shard) in shards {
        let mut tuple = CollectionBuffer::default();
        tuple.push(&[&shard.clock.to_be_bytes(), &shard.count.to_be_bytes()]);
        map.push(&[&id, &tuple.bytes]);
    }
    Ok(())
}

/// The elements of a frozen collection, or the fields of a tuple or UDT.
#[derive(Default)]
struct CollectionBuffer {
    count: u32,
    bytes: Vec<u8>,
}

impl CollectionBuffer {
    fn push(&mut self, parts: &[&[u8]]) {
        self.count += 1;
        for part in parts {
            self.bytes.put_u32_be(part.len() as u32);
            self.bytes.put_bytes(part);
        }
    }

    /// Adds a UDT field, after nulls for the fields before it.
    fn push_field(&mut self, index: u16, value: &[u8]) {
        while self.count < u32::from(index) {
            self.count += 1;
            self.bytes.put_i32_be(-1);
        }
        self.push(&[value]);
    }

    fn finish(self) -> Vec<u8> {
        [&self.count.to_be_bytes()[..], &self.bytes].concat()
    }
}
