//! Mutations: updates to one partition key in one or more tables of a keyspace.
//!
//! The coordinator encodes a mutation once, and the same bytes serve as commit log record,
//! internode message, hint and batchlog entry. Tables and columns are identified by ids that are
//! never reused, and values are length-prefixed, so a mutation can be stored and forwarded without
//! the schema.
//!
//! ```text
//! u8      version: 1
//! varint  keyspace id
//! i64     token, big-endian
//! varint  length, bytes: the partition key, at most 65,535
//! then, until the end, the updates:
//!   varint  table id
//!   varint  byte length of the update that follows:
//!     u8      flags: 01 PARTITION_DELETION  02 STATIC_ROW  (others: 0)
//!     if PARTITION_DELETION:  zigzag timestamp, varint local deletion time
//!     if STATIC_ROW:          varint length, bytes: a row, see `model/row.rs`
//!     varint  number of rows, then each:
//!       varint length, bytes: its position;  varint length, bytes: the row
//!     varint  number of range tombstones, then each:
//!       varint length, bytes: start position;  varint length, bytes: end position (excluded)
//!       zigzag timestamp, varint local deletion time
//! ```
//!
//! A [`RequestStamp`] may precede the version.
//!
//! Rows may appear in any order and may repeat a position; the mutation is the merge of its parts.
//! A table has one update, except in a Paxos value, which has one for each member of a group.
//! A varint is LEB128, and a zigzag is the varint of `(n << 1) ^ (n >> 63)`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader, VARINT_BYTES_MAX, varint_len, zigzag_len};

use crate::error::{Error, ErrorKind, Result};
use crate::model::{
    Deletion, KeyspaceId, MAX_KEY_BYTES, PartitionKeyRef, PositionRange, RowRef, Slice, TableId,
    Token, merge_rows, position,
};

#[cfg(test)]
mod tests;

/// The current format version.
pub const VERSION: u8 = 1;

/// Maximum mutation size: half of a default 32 MiB commit log segment, so that any mutation fits in
/// a segment along with its headers.
pub const MAX_MUTATION_BYTES: usize = 16 * 1024 * 1024;

/// The first byte of a [`RequestStamp`]. No version has this value.
const STAMP_TAG: u8 = 0x80;

const PARTITION_DELETION: u8 = 0x01;
const STATIC_ROW: u8 = 0x02;
const UPDATE_FLAGS: u8 = PARTITION_DELETION | STATIC_ROW;

/// Encodes a mutation's header, with capacity for `additional` bytes.
fn header(keyspace: KeyspaceId, key: PartitionKeyRef<'_>, additional: usize) -> Vec<u8> {
    debug_assert!(key.key.len() <= MAX_KEY_BYTES);
    let mut header = Vec::with_capacity(24 + key.key.len() + additional);
    header.put_u8(VERSION);
    header.put_varint(u64::from(keyspace.0));
    header.put_i64_be(key.token.0);
    header.put_bytes_varint(key.key);
    header
}

/// The moment at which a coordinator issued a mutation. A point-in-time restore cuts by it, because
/// write timestamps belong to clients and arrival times differ among replicas.
///
/// It is a prefix of the mutation, so hints and batchlog entries keep it:
/// `u8 0x80 | i64 LE micros | varint epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestStamp {
    /// The coordinator's time, in microseconds since the Unix epoch.
    pub micros: i64,
    /// The logical time of the write; see [`Engine::write_as_of`](crate::Engine::write_as_of).
    pub epoch: u64,
}

impl RequestStamp {
    /// The least time by which the stamp of a read repair follows its data, in microseconds. The
    /// timestamps of a Paxos value are all closer to its ballot, which is the stamp of its commits.
    pub const READ_REPAIR_LEAD_MICROS: i64 = 256;

    /// Returns the stamp of the read repair `mutation`, whose reads ended before `now_micros`.
    ///
    /// The stamp follows the copied writes even if this node's clock is behind their coordinator's.
    /// Otherwise a restore could replay a part of a transaction that is later than its moment.
    pub fn for_read_repair(
        mutation: &MutationRef<'_>,
        now_micros: i64,
        epoch: u64,
    ) -> Result<RequestStamp> {
        /// A timestamp that is further ahead was chosen by a client.
        const CLOCK_SKEW_MICROS_MAX: i64 = 5_000_000;
        let mut micros = now_micros;
        for update in mutation.tables() {
            let timestamp = crate::memtable::UpdateSummary::new(&update?)?.timestamps.max;
            if timestamp.saturating_sub(now_micros) <= CLOCK_SKEW_MICROS_MAX {
                micros = micros.max(timestamp.saturating_add(Self::READ_REPAIR_LEAD_MICROS));
            }
        }
        Ok(RequestStamp { micros, epoch })
    }

    /// Returns the stamp of an encoded mutation, if it has a valid one, and the rest of it.
    #[inline]
    pub fn split(mutation: &[u8]) -> (Option<RequestStamp>, &[u8]) {
        let [STAMP_TAG, rest @ ..] = mutation else { return (None, mutation) };
        let mut reader = Reader::new(rest);
        let Ok(micros) = reader.i64_le() else { return (None, mutation) };
        let Ok(epoch) = reader.varint() else { return (None, mutation) };
        (Some(RequestStamp { micros, epoch }), reader.rest())
    }

    /// Returns `mutation` with this stamp, unless it already has one.
    #[inline]
    pub fn add_to(self, mutation: &[u8]) -> Vec<u8> {
        let mut stamped = Vec::with_capacity(9 + VARINT_BYTES_MAX + mutation.len());
        if mutation.first() != Some(&STAMP_TAG) {
            stamped.put_u8(STAMP_TAG);
            stamped.put_i64_le(self.micros);
            stamped.put_varint(self.epoch);
        }
        stamped.put_bytes(mutation);
        stamped
    }
}

/// Builds a mutation.
#[derive(Clone, Debug)]
pub struct MutationBuilder {
    header: Vec<u8>,
    tables: Vec<(TableId, TableUpdateBuilder)>,
}

impl MutationBuilder {
    /// Starts a mutation for a partition key.
    pub fn new(keyspace: KeyspaceId, key: PartitionKeyRef<'_>) -> MutationBuilder {
        MutationBuilder { header: header(keyspace, key, 0), tables: Vec::new() }
    }

    /// Returns the encoded mutation that writes one row, with a single allocation.
    ///
    /// # Errors
    ///
    /// Fails like [`MutationBuilder::finish`].
    pub fn single_row(
        keyspace: KeyspaceId,
        key: PartitionKeyRef<'_>,
        table: TableId,
        position: &[u8],
        row: &[u8],
    ) -> Result<Vec<u8>> {
        position::check_row_length(position.len())?;
        let prefixed_len = |bytes: &[u8]| varint_len(bytes.len() as u64) + bytes.len();
        // The flags, the number of rows and the number of range tombstones take one byte each.
        let update_len = 3 + prefixed_len(position) + prefixed_len(row);
        let mut out = header(keyspace, key, 2 * VARINT_BYTES_MAX + update_len);
        out.put_varint(u64::from(table.0));
        out.put_varint(update_len as u64);
        out.put_bytes(&[0, 1]);
        out.put_bytes_varint(position);
        out.put_bytes_varint(row);
        out.put_u8(0);
        check_size(out.len())?;
        Ok(out)
    }

    /// Returns the update builder for a table, creating it on first use.
    pub fn table(&mut self, table: TableId) -> &mut TableUpdateBuilder {
        let existing = self.tables.iter().position(|(id, _)| *id == table);
        let index = existing.unwrap_or_else(|| {
            self.tables.push((table, TableUpdateBuilder::default()));
            self.tables.len() - 1
        });
        #[expect(clippy::indexing_slicing, reason = "found or pushed just above")]
        &mut self.tables[index].1
    }

    /// Adds the updates of `mutation`, which must be for the same partition.
    ///
    /// # Errors
    ///
    /// Fails if it is malformed.
    pub fn append(&mut self, mutation: &MutationRef<'_>) -> Result<()> {
        for update in mutation.tables() {
            let update = update?;
            let table = self.table(update.table());
            table.partition_deletion(update.partition_deletion());
            if let Some(row) = update.static_row() {
                table.static_row(row)?;
            }
            for row in update.rows() {
                let (position, row) = row?;
                table.row(position, row.bytes());
            }
            for range in update.range_tombstones() {
                let (start, end, deletion) = range?;
                let range = PositionRange::new(Slice::copy(start), Slice::copy(end));
                table.range_tombstone(&range, deletion);
            }
        }
        Ok(())
    }

    /// Returns whether no table is updated.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Returns the encoded mutation.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TooLarge`] if it exceeds `MAX_MUTATION_BYTES` or a position exceeds the SSTable
    /// limit.
    pub fn finish(self) -> Result<Vec<u8>> {
        for (_, table) in &self.tables {
            position::check_row_length(table.longest_position)?;
            position::check_bound_length(table.longest_bound)?;
        }
        let mut out = self.header;
        let lengths: Vec<usize> =
            self.tables.iter().map(|(_, table)| table.encoded_len()).collect();
        let table_header_bytes = self.tables.len() * 2 * VARINT_BYTES_MAX;
        let total = out.len() + table_header_bytes + lengths.iter().sum::<usize>();
        if total > MAX_MUTATION_BYTES + table_header_bytes {
            check_size(total)?;
        }
        out.reserve(total);
        for ((id, table), length) in self.tables.iter().zip(lengths) {
            out.put_varint(u64::from(id.0));
            out.put_varint(length as u64);
            let start = out.len();
            table.encode(&mut out);
            debug_assert_eq!(out.len() - start, length);
        }
        check_size(out.len())?;
        Ok(out)
    }
}

/// Builds the update of one table in a mutation.
#[derive(Clone, Debug, Default)]
pub struct TableUpdateBuilder {
    partition_deletion: Deletion,
    static_row: Vec<u8>,
    row_count: u64,
    rows: Vec<u8>,
    range_count: u64,
    ranges: Vec<u8>,
    longest_position: usize,
    longest_bound: usize,
}

impl TableUpdateBuilder {
    /// Deletes the whole partition in this table. The newest deletion wins.
    pub fn partition_deletion(&mut self, deletion: Deletion) -> &mut TableUpdateBuilder {
        self.partition_deletion = self.partition_deletion.newer(deletion);
        self
    }

    /// Merges `row` into the static row. Fails if it is malformed.
    pub fn static_row(&mut self, row: &[u8]) -> Result<&mut TableUpdateBuilder> {
        let added_row = RowRef::parse(row)?;
        if self.static_row.is_empty() {
            self.static_row.extend_from_slice(row);
        } else {
            let mut merged = Vec::with_capacity(self.static_row.len() + row.len());
            let current = RowRef::parse(&self.static_row)?;
            if merge_rows(&[current, added_row], Deletion::NONE, &mut merged)? {
                self.static_row = merged;
            }
        }
        Ok(self)
    }

    /// Writes to the row at `position`.
    pub fn row(&mut self, position: &[u8], row: &[u8]) -> &mut TableUpdateBuilder {
        self.row_count += 1;
        self.longest_position = self.longest_position.max(position.len());
        self.rows.reserve(position.len() + row.len() + 2 * VARINT_BYTES_MAX);
        self.rows.put_bytes_varint(position);
        self.rows.put_bytes_varint(row);
        self
    }

    /// Deletes the rows in `range`. Empty ranges are ignored.
    pub fn range_tombstone(
        &mut self,
        range: &PositionRange,
        deletion: Deletion,
    ) -> &mut TableUpdateBuilder {
        if !range.is_empty() {
            self.range_count += 1;
            let bound_len = range.start.len().max(range.end.len());
            self.longest_bound = self.longest_bound.max(bound_len);
            self.ranges.put_bytes_varint(&range.start);
            self.ranges.put_bytes_varint(&range.end);
            put_deletion(&mut self.ranges, deletion);
        }
        self
    }

    fn encoded_len(&self) -> usize {
        let mut length = 1;
        if !self.partition_deletion.is_none() {
            let Deletion { timestamp, local_deletion_time } = self.partition_deletion;
            length += zigzag_len(timestamp) + varint_len(clamp_seconds(local_deletion_time));
        }
        if !self.static_row.is_empty() {
            length += varint_len(self.static_row.len() as u64) + self.static_row.len();
        }
        length += varint_len(self.row_count) + self.rows.len();
        length + varint_len(self.range_count) + self.ranges.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let has_deletion = !self.partition_deletion.is_none();
        let mut flags = if has_deletion { PARTITION_DELETION } else { 0 };
        if !self.static_row.is_empty() {
            flags |= STATIC_ROW;
        }
        out.put_u8(flags);
        if has_deletion {
            put_deletion(out, self.partition_deletion);
        }
        if !self.static_row.is_empty() {
            out.put_bytes_varint(&self.static_row);
        }
        out.put_varint(self.row_count);
        out.put_bytes(&self.rows);
        out.put_varint(self.range_count);
        out.put_bytes(&self.ranges);
    }
}

/// A borrowed mutation with its header decoded.
#[derive(Clone, Copy, Debug)]
pub struct MutationRef<'a> {
    keyspace: KeyspaceId,
    key: PartitionKeyRef<'a>,
    /// Everything before the updates, including any stamp.
    header: &'a [u8],
    updates: &'a [u8],
}

impl<'a> MutationRef<'a> {
    /// Parses the header and checks the size. The updates are not validated.
    pub fn parse(bytes: &'a [u8]) -> Result<MutationRef<'a>> {
        check_size(bytes.len())?;
        let (_, unstamped) = RequestStamp::split(bytes);
        let mut reader = Reader::new(unstamped);
        check_version("mutation", reader.u8()?, VERSION)?;
        let keyspace = KeyspaceId(read_u32(&mut reader)?);
        let token = Token(reader.i64_be()?);
        let key = reader.bytes_varint(MAX_KEY_BYTES)?;
        let key = PartitionKeyRef { token, key };
        let (header, updates) = bytes.split_at(bytes.len() - reader.remaining());
        Ok(MutationRef { keyspace, key, header, updates })
    }

    /// Returns the keyspace id.
    pub fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// Returns the partition key.
    pub fn key(&self) -> PartitionKeyRef<'a> {
        self.key
    }

    /// Iterates over the per-table updates, stopping after the first error.
    pub fn tables(&self) -> impl Iterator<Item = Result<TableUpdateRef<'a>>> + use<'a> {
        let mut reader = Reader::new(self.updates);
        until_error(move || {
            (!reader.is_empty()).then(|| {
                let table = TableId(read_u32(&mut reader)?);
                TableUpdateRef::parse(table, reader.bytes_varint(MAX_MUTATION_BYTES)?)
            })
        })
    }

    /// Returns the encoded header. Any of the updates form a mutation when appended to it.
    pub fn header(&self) -> &'a [u8] {
        self.header
    }

    /// Iterates over the tables and their encoded updates, stopping after the first error. An
    /// update can be appended to any mutation of the same partition.
    pub fn encoded_updates(&self) -> impl Iterator<Item = Result<(TableId, &'a [u8])>> + use<'a> {
        let mut rest = self.updates;
        until_error(move || {
            (!rest.is_empty()).then(|| {
                let mut reader = Reader::new(rest);
                let table = TableId(read_u32(&mut reader)?);
                reader.bytes_varint(MAX_MUTATION_BYTES)?;
                let update;
                (update, rest) = rest.split_at(rest.len() - reader.remaining());
                Ok((table, update))
            })
        })
    }

    /// Re-encodes the mutation without the excluded tables. Returns `None` if no update remains.
    pub fn without_tables(&self, is_excluded: impl Fn(TableId) -> bool) -> Result<Option<Vec<u8>>> {
        let mut out = self.header.to_vec();
        let header_bytes = out.len();
        for update in self.encoded_updates() {
            let (table, update) = update?;
            if !is_excluded(table) {
                out.put_bytes(update);
            }
        }
        Ok((out.len() > header_bytes).then_some(out))
    }

    /// Validates all updates and checks that every row is canonical.
    pub fn validate(&self) -> Result<()> {
        for update in self.tables() {
            let update = update?;
            if let Some(row) = update.static_row() {
                RowRef::parse(row)?.validate()?;
            }
            update.visit(&mut |_, row| row.validate(), &mut |_, _, _| Ok(()))?;
        }
        Ok(())
    }
}

/// One table's update in a mutation, with its header decoded.
#[derive(Clone, Copy, Debug)]
pub struct TableUpdateRef<'a> {
    table: TableId,
    partition_deletion: Deletion,
    static_row: Option<&'a [u8]>,
    row_count: u64,
    /// The encoded rows and range tombstones.
    body: &'a [u8],
}

impl<'a> TableUpdateRef<'a> {
    fn parse(table: TableId, bytes: &'a [u8]) -> Result<TableUpdateRef<'a>> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u8()?;
        if flags & !UPDATE_FLAGS != 0 {
            return Err(Error::corrupt(format!("unknown update flags {flags:#04x}")));
        }
        let mut partition_deletion = Deletion::NONE;
        if flags & PARTITION_DELETION != 0 {
            partition_deletion = read_deletion(&mut reader)?;
        }
        let mut static_row = None;
        if flags & STATIC_ROW != 0 {
            static_row = Some(reader.bytes_varint(MAX_MUTATION_BYTES)?);
        }
        let row_count = reader.varint()?;
        let rest = reader.rest();
        Ok(TableUpdateRef { table, partition_deletion, static_row, row_count, body: rest })
    }

    /// Returns the table id.
    pub fn table(&self) -> TableId {
        self.table
    }

    /// Returns the partition deletion, or `Deletion::NONE`.
    pub fn partition_deletion(&self) -> Deletion {
        self.partition_deletion
    }

    /// Returns the encoded static row, if any.
    pub fn static_row(&self) -> Option<&'a [u8]> {
        self.static_row
    }

    /// Returns the row count declared in the header.
    pub fn row_count(&self) -> u64 {
        self.row_count
    }

    /// Iterates over the positions and rows in encoded order, stopping after the first error.
    pub fn rows(&self) -> impl Iterator<Item = Result<(&'a [u8], RowRef<'a>)>> + use<'a> {
        let mut reader = Reader::new(self.body);
        let mut remaining = self.row_count;
        until_error(move || {
            remaining = remaining.checked_sub(1)?;
            let row = read_row(&mut reader).map_err(Error::from);
            Some(row.and_then(|(position, row)| Ok((position, RowRef::parse(row)?))))
        })
    }

    /// Iterates over the range tombstones in encoded order, stopping after the first error.
    pub fn range_tombstones(
        &self,
    ) -> impl Iterator<Item = Result<(&'a [u8], &'a [u8], Deletion)>> + use<'a> {
        let mut remaining_ranges = self.range_tombstone_reader();
        until_error(move || match &mut remaining_ranges {
            Ok((0, _)) => None,
            Ok((remaining, reader)) => {
                *remaining -= 1;
                Some(read_range(reader).map_err(Error::from))
            }
            Err(error) => Some(Err(Error::from(*error))),
        })
    }

    /// Returns the number of range tombstones and a reader positioned at the first.
    fn range_tombstone_reader(&self) -> Result<(u64, Reader<'a>), CodecError> {
        let mut reader = Reader::new(self.body);
        for _ in 0..self.row_count {
            read_row(&mut reader)?;
        }
        Ok((reader.varint()?, reader))
    }

    /// Visits all rows and range tombstones in one pass, and rejects trailing bytes.
    pub(crate) fn visit(
        &self,
        visit_row: &mut impl FnMut(&'a [u8], RowRef<'a>) -> Result<()>,
        visit_range: &mut impl FnMut(&'a [u8], &'a [u8], Deletion) -> Result<()>,
    ) -> Result<()> {
        let mut reader = Reader::new(self.body);
        for _ in 0..self.row_count {
            let (position, bytes) = read_row(&mut reader)?;
            visit_row(position, RowRef::parse(bytes)?)?;
        }
        for _ in 0..reader.varint()? {
            let (start, end, deletion) = read_range(&mut reader)?;
            visit_range(start, end, deletion)?;
        }
        Ok(reader.is_empty().ok_or(reader.error("trailing bytes in table update"))?)
    }
}

/// Yields the results of `next` up to and including the first error.
fn until_error<T>(mut next: impl FnMut() -> Option<Result<T>>) -> impl Iterator<Item = Result<T>> {
    let mut failed = false;
    std::iter::from_fn(move || {
        if failed {
            return None;
        }
        let item = next();
        failed = matches!(item, Some(Err(_)));
        item
    })
}

#[inline]
pub(crate) fn check_version(format: &str, version: u8, expected: u8) -> Result<()> {
    if version == expected {
        return Ok(());
    }
    let kind = if version > expected { ErrorKind::NewerFormat } else { ErrorKind::Corrupt };
    Err(Error::new(kind, format!("{format} has format version {version}, expected {expected}")))
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes <= MAX_MUTATION_BYTES {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::TooLarge,
        format!("mutation of {bytes} bytes exceeds the maximum of {MAX_MUTATION_BYTES} bytes"),
    ))
}

pub(crate) fn put_deletion(out: &mut Vec<u8>, deletion: Deletion) {
    out.put_zigzag(deletion.timestamp);
    out.put_varint(clamp_seconds(deletion.local_deletion_time));
}

/// Clamps times before the Unix epoch to zero.
fn clamp_seconds(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0)
}

pub(crate) fn read_deletion(reader: &mut Reader<'_>) -> Result<Deletion, CodecError> {
    let timestamp = reader.zigzag()?;
    let local_deletion_time = i64::try_from(reader.varint()?);
    let local_deletion_time =
        local_deletion_time.map_err(|_| reader.error("invalid local deletion time"))?;
    Ok(Deletion { timestamp, local_deletion_time })
}

fn read_row<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], &'a [u8]), CodecError> {
    let position = reader.bytes_varint(MAX_MUTATION_BYTES)?;
    Ok((position, reader.bytes_varint(MAX_MUTATION_BYTES)?))
}

fn read_range<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], &'a [u8], Deletion), CodecError> {
    let start = reader.bytes_varint(MAX_MUTATION_BYTES)?;
    let end = reader.bytes_varint(MAX_MUTATION_BYTES)?;
    if start >= end {
        return Err(reader.error("range tombstone does not end after its start"));
    }
    Ok((start, end, read_deletion(reader)?))
}

fn read_u32(reader: &mut Reader<'_>) -> Result<u32, CodecError> {
    u32::try_from(reader.varint()?).map_err(|_| reader.error("id exceeds 32 bits"))
}
