//! The self-contained encoding of a clustered or static row.
//!
//! Mutations, the commit log, memtables and SSTables all use the same bytes. A row does not include
//! its key or position. Integers are little-endian, a varint is LEB128, and a zigzag is the varint
//! of `(n << 1) ^ (n >> 63)`.
//!
//! ```text
//! u8   row flags: 01 LIVENESS  02 LIVENESS_EXPIRING  04 ROW_DELETION  08 ORIGINAL_KEY  (others: 0)
//! i64  base timestamp, microseconds
//! if LIVENESS:          zigzag timestamp - base; if EXPIRING: varint ttl, varint expiry
//! if ROW_DELETION:      zigzag timestamp - base, varint local deletion time
//! if ORIGINAL_KEY:      varint length, bytes: the client's encoding of the clustering values
//! then, until the end of the row, entries:
//!   varint  column id - previous entry's column id (0 for the first entry)
//!   u8      cell flags: 01 SAME_TIMESTAMP  02 TOMBSTONE  04 EXPIRING  08 PATH  10 COUNTER
//!                       20 COLUMN_DELETION  40 ORIGINAL_PATH  (80: 0)
//!   unless SAME_TIMESTAMP:             zigzag timestamp - base
//!   if TOMBSTONE without EXPIRING, or COLUMN_DELETION:  varint local deletion time
//!   if EXPIRING:                       varint ttl, varint expiry
//!   if PATH:                           varint length, bytes: canonical comparable bytes
//!   if ORIGINAL_PATH:                  varint length, bytes: the client's encoding of the path
//!   unless TOMBSTONE, COLUMN_DELETION: varint length, bytes: the value
//! ```
//!
//! TOMBSTONE with EXPIRING is an expired cell whose value was dropped by compaction. TOMBSTONE with
//! COUNTER is a deleted counter. COLUMN_DELETION deletes a whole multi-cell column and combines
//! only with SAME_TIMESTAMP. Expiry and local deletion times are non-negative seconds since the
//! Unix epoch. Timestamp deltas wrap at 64 bits.
//!
//! Rows are *canonical*, meaning that each has exactly one valid encoding:
//! - Entries strictly ascend by column id, then column deletion before cells, then path bytes, with
//!   no path sorting first.
//! - Data shadowed by a deletion in the same row is omitted: liveness and entries at or below the
//!   row deletion's timestamp, and cells at or below their column deletion's.
//! - The base is the timestamp of the liveness, else of the row deletion, else of the first entry,
//!   else zero. If the first entry is a column deletion, the base is its timestamp plus one,
//!   because a collection overwrite deletes one microsecond before its new cells.
//! - A counter's timestamp is the newest clock of its shards.
//!
//! [`RowRef::parse`] checks only the header, iteration detects malformed entries, and
//! [`RowRef::validate`] checks everything.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::error::{Error, Result};
use crate::model::cell::{Cell, CellKind, Liveness};
use crate::model::{ColumnId, Deletion, counter};

mod builder;
mod elements;
mod encode;
mod projection;
#[cfg(test)]
mod tests;
mod uniform;
mod values;

pub use builder::RowBuilder;
pub(crate) use elements::{ElementCursor, RunLimits};
pub(crate) use encode::RowWriter;
pub(crate) use projection::RowProjector;
pub(crate) use values::{EditedRow, SMALL_ROW_BYTES};

pub(crate) const LIVENESS: u8 = 0x01;
pub(crate) const LIVENESS_EXPIRING: u8 = 0x02;
const ROW_DELETION: u8 = 0x04;
const ORIGINAL_KEY: u8 = 0x08;
const ROW_FLAGS: u8 = LIVENESS | LIVENESS_EXPIRING | ROW_DELETION | ORIGINAL_KEY;

pub(crate) const SAME_TIMESTAMP: u8 = 0x01;
pub(crate) const TOMBSTONE: u8 = 0x02;
pub(crate) const EXPIRING: u8 = 0x04;
pub(crate) const PATH: u8 = 0x08;
const COUNTER: u8 = 0x10;
pub(crate) const COLUMN_DELETION: u8 = 0x20;
pub(crate) const ORIGINAL_PATH: u8 = 0x40;

const EXPIRED: u8 = TOMBSTONE | EXPIRING;
const COUNTER_TOMBSTONE: u8 = TOMBSTONE | COUNTER;
/// Mask of the flags that determine an entry's kind.
const KIND: u8 = TOMBSTONE | EXPIRING | COUNTER | COLUMN_DELETION;

/// One entry of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A cell.
    Cell(Cell<'a>),
    /// The deletion of a whole multi-cell column.
    ColumnDeletion(ColumnId, Deletion),
}

impl<'a> Entry<'a> {
    /// Returns the entry's column.
    #[inline]
    pub fn column(&self) -> ColumnId {
        match self {
            Entry::Cell(cell) => cell.column,
            Entry::ColumnDeletion(column, _) => *column,
        }
    }

    /// Returns the entry's timestamp in microseconds.
    pub fn timestamp(&self) -> i64 {
        match self {
            Entry::Cell(cell) => cell.timestamp,
            Entry::ColumnDeletion(_, deletion) => deletion.timestamp,
        }
    }

    /// Compares entries by their order within a row. Equal entries are reconciled into one.
    #[inline]
    pub fn cmp_sort_key(&self, other: &Entry<'_>) -> Ordering {
        self.column().cmp(&other.column()).then_with(|| self.sort_key().cmp(&other.sort_key()))
    }

    fn sort_key(&self) -> (bool, Option<&'a [u8]>) {
        match self {
            Entry::Cell(cell) => (true, cell.path),
            Entry::ColumnDeletion(..) => (false, None),
        }
    }
}

/// The minimum and maximum timestamp of a set of writes. `min > max` if the set is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimestampRange {
    pub(crate) min: i64,
    pub(crate) max: i64,
    /// The earliest local deletion time of a tombstone or write time of an expiring cell, in
    /// seconds; `i64::MAX` if there is none.
    pub(crate) deletion_time_min: i64,
    /// Whether there is a counter tombstone, which no deletion shadows.
    pub(crate) has_counter_tombstone: bool,
}

impl TimestampRange {
    pub(crate) const NONE: TimestampRange = TimestampRange {
        min: i64::MAX,
        max: i64::MIN,
        deletion_time_min: i64::MAX,
        has_counter_tombstone: false,
    };

    #[inline]
    pub(crate) fn add(&mut self, timestamp: i64) {
        self.min = self.min.min(timestamp);
        self.max = self.max.max(timestamp);
    }

    /// Includes a counter cell's oldest shard, since deletions shadow shards individually,
    /// and checks that the newest one has the cell's timestamp. Ignores other cells.
    #[inline]
    pub(crate) fn add_shards(&mut self, cell: &Cell<'_>) -> Result<()> {
        if cell.kind != CellKind::Counter {
            return Ok(());
        }
        match counter::timestamps(cell.value)? {
            Some((oldest, newest)) if newest == cell.timestamp => self.add(oldest),
            _ => return Err(Error::corrupt("counter timestamp does not match its newest shard")),
        }
        Ok(())
    }

    /// Returns the timestamp that a deletion must exceed to shadow everything.
    #[inline]
    pub(crate) fn shadowed_above(&self) -> i64 {
        if self.has_counter_tombstone { i64::MAX } else { self.max }
    }

    pub(crate) fn merge(&mut self, other: TimestampRange) {
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.add_deletion_time(other.deletion_time_min);
        self.has_counter_tombstone |= other.has_counter_tombstone;
    }

    #[inline]
    fn add_deletion_time(&mut self, seconds: i64) {
        self.deletion_time_min = self.deletion_time_min.min(seconds);
    }

    #[inline]
    pub(crate) fn add_liveness(&mut self, liveness: Liveness) {
        self.add(liveness.timestamp);
        if liveness.is_expiring() {
            self.add_deletion_time(liveness.written_at());
        }
    }

    #[inline]
    pub(crate) fn add_entry(&mut self, entry: &Entry<'_>) {
        self.add(entry.timestamp());
        self.has_counter_tombstone |=
            matches!(entry, Entry::Cell(cell) if cell.is_counter_tombstone());
        self.add_deletion_time(match entry {
            Entry::Cell(cell) => cell.local_deletion_time().unwrap_or(i64::MAX),
            Entry::ColumnDeletion(_, deletion) => deletion.local_deletion_time,
        });
    }

    pub(crate) fn add_deletion(&mut self, deletion: Deletion) {
        if !deletion.is_none() {
            self.add(deletion.timestamp);
            self.add_deletion_time(deletion.local_deletion_time);
        }
    }
}

/// A borrowed row with its header decoded.
#[derive(Clone, Copy, Debug)]
pub struct RowRef<'a> {
    bytes: &'a [u8],
    base_timestamp: i64,
    liveness: Option<Liveness>,
    deletion: Deletion,
    original_key: Option<&'a [u8]>,
    /// The tail of `bytes` that holds the entries.
    entries: &'a [u8],
}

impl<'a> RowRef<'a> {
    /// Parses the header. The entries are not validated.
    #[inline(always)]
    pub fn parse(bytes: &'a [u8]) -> Result<RowRef<'a>> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u8()?;
        if flags & !ROW_FLAGS != 0 || flags & (LIVENESS | LIVENESS_EXPIRING) == LIVENESS_EXPIRING {
            return Err(unknown_flags_error(flags));
        }
        let base = reader.i64_le()?;
        let mut row = RowRef {
            bytes,
            base_timestamp: base,
            liveness: None,
            deletion: Deletion::NONE,
            original_key: None,
            entries: &[],
        };
        if flags & LIVENESS != 0 {
            let timestamp = base.wrapping_add(reader.zigzag()?);
            row.liveness = Some(if flags & LIVENESS_EXPIRING == 0 {
                Liveness::new(timestamp)
            } else {
                let (ttl, expiry) = read_expiry(&mut reader)?;
                Liveness { timestamp, ttl, expiry }
            });
        }
        if flags & ROW_DELETION != 0 {
            let timestamp = base.wrapping_add(reader.zigzag()?);
            row.deletion = Deletion::new(timestamp, read_seconds(&mut reader)?);
        }
        if flags & ORIGINAL_KEY != 0 {
            row.original_key = Some(reader.bytes_varint(usize::MAX)?);
        }
        row.entries = reader.rest();
        Ok(row)
    }

    /// Returns the encoded row.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the base for timestamp deltas, usually the timestamp of the write.
    pub(crate) fn base_timestamp(&self) -> i64 {
        self.base_timestamp
    }

    /// Returns the primary key liveness, if the row was inserted.
    pub fn liveness(&self) -> Option<Liveness> {
        self.liveness
    }

    /// Returns the row deletion, or `Deletion::NONE`.
    pub fn deletion(&self) -> Deletion {
        self.deletion
    }

    /// Returns the client's encoding of the clustering values, if it cannot be recovered from the
    /// position.
    pub fn original_key(&self) -> Option<&'a [u8]> {
        self.original_key
    }

    /// Returns whether the row has no liveness, deletion or entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.liveness.is_none() && self.deletion.is_none()
    }

    /// Iterates over the cells and column deletions in order, stopping after the first error.
    #[inline]
    pub fn entries(&self) -> Entries<'a> {
        Entries { reader: Reader::new(self.entries), base: self.base_timestamp, column: 0 }
    }

    /// Checks that the whole row is well-formed and canonical.
    pub fn validate(&self) -> Result<()> {
        self.validate_into(&mut TimestampRange::NONE.clone())
    }

    /// Like [`RowRef::validate`], and extends `timestamps` with all of the row's timestamps.
    pub(crate) fn validate_into(&self, timestamps: &mut TimestampRange) -> Result<()> {
        timestamps.add_deletion(self.deletion);
        if let Some(liveness) = self.liveness {
            timestamps.add_liveness(liveness);
        }
        let is_deleted = |timestamp| self.deletion.deletes(timestamp);
        if self.liveness.is_some_and(|liveness| is_deleted(liveness.timestamp)) {
            return Err(Error::corrupt("row liveness is shadowed by the row deletion"));
        }
        let mut previous: Option<Entry<'_>> = None;
        let mut column_deletion = (ColumnId(0), Deletion::NONE);
        let mut first_entry = None;
        let mut length = encode::header_len(
            self.base_timestamp,
            self.liveness,
            self.deletion,
            self.original_key,
        );
        let is_uniform = self.is_uniform();
        let mut entries = self.entries();
        while let Some(entry) = entries.next() {
            let entry = entry?;
            timestamps.add_entry(&entry);
            let previous_column = previous.map_or(0, |previous| previous.column().0);
            length += encode::entry_len(self.base_timestamp, previous_column, &entry);
            first_entry = first_entry.or(Some(entry));
            if previous.is_some_and(|previous| previous.cmp_sort_key(&entry) != Ordering::Less) {
                return Err(Error::corrupt("row entries are out of order"));
            }
            previous = Some(entry);
            if let Entry::ColumnDeletion(id, deletion) = entry {
                column_deletion = (id, deletion);
            }
            // No other deletion shadows a counter tombstone.
            let is_shadowed = match entry {
                Entry::Cell(Cell { kind: CellKind::CounterTombstone { .. }, .. }) => false,
                Entry::Cell(cell) => {
                    is_deleted(cell.timestamp)
                        || column_deletion.0 == cell.column
                            && column_deletion.1.deletes(cell.timestamp)
                }
                Entry::ColumnDeletion(_, deletion) => deletion <= self.deletion,
            };
            if is_shadowed {
                return Err(Error::corrupt("row entry is shadowed by a deletion in the same row"));
            }
            if let Entry::Cell(cell) = &entry {
                timestamps.add_shards(cell)?;
            }
            if is_uniform {
                length += entries.reader.remaining();
                break;
            }
        }
        if self.base_timestamp
            != encode::base_timestamp(self.liveness, self.deletion, first_entry.as_ref())
        {
            return Err(Error::corrupt("non-canonical row base timestamp"));
        }
        // Comparing lengths is sufficient, because no field has two encodings of the same length.
        if length != self.bytes.len() {
            return Err(Error::corrupt("non-canonical row encoding"));
        }
        Ok(())
    }
}

/// Iterates over a row's entries; see [`RowRef::entries`].
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    reader: Reader<'a>,
    base: i64,
    column: u32,
}

impl<'a> Entries<'a> {
    /// Reads the most common entry: a short, live, single cell written together with its row.
    #[inline(always)]
    pub(crate) fn read_plain_cell(&mut self) -> Option<Cell<'a>> {
        let &[delta @ ..0x80, SAME_TIMESTAMP, ref rest @ ..] = self.reader.rest() else {
            return None;
        };
        let (start, length) = match *rest {
            [length @ ..0x80, ..] => (3, usize::from(length)),
            [low, high @ ..0x80, ..] => (4, uniform::two_byte_varint(low, high)),
            _ => return None,
        };
        let value = self.reader.bytes(start + length).ok()?.get(start..)?;
        self.column = self.column.wrapping_add(u32::from(delta));
        Some(Cell::live(ColumnId(self.column), self.base, value))
    }

    /// Like `next`, without trying [`Entries::read_plain_cell`] first.
    #[inline(always)]
    pub(crate) fn next_other(&mut self) -> Option<Result<Entry<'a>>> {
        if self.reader.is_empty() {
            return None;
        }
        // The call borrows a copy, so that `self` can stay in registers.
        let mut rest = self.clone();
        let entry = rest.read_entry();
        *self = rest;
        Some(entry)
    }

    /// Reads any entry. Ends the iteration after an error.
    fn read_entry(&mut self) -> Result<Entry<'a>> {
        self.read().map_err(|error| {
            self.reader = Reader::new(&[]);
            Error::from(error).context("decoding a row entry")
        })
    }

    #[inline]
    fn read(&mut self) -> Result<Entry<'a>, CodecError> {
        let reader = &mut self.reader;
        let delta =
            u32::try_from(reader.varint()?).map_err(|_| reader.error("invalid column id"))?;
        self.column = self.column.wrapping_add(delta);
        let column = ColumnId(self.column);
        let flags = reader.u8()?;
        let timestamp = match flags & SAME_TIMESTAMP {
            0 => self.base.wrapping_add(reader.zigzag()?),
            _ => self.base,
        };
        let kind = match flags & KIND {
            0 => CellKind::Live,
            EXPIRING => {
                let (ttl, expiry) = read_expiry(reader)?;
                CellKind::Expiring { ttl, expiry }
            }
            TOMBSTONE => CellKind::Tombstone { local_deletion_time: read_seconds(reader)? },
            EXPIRED => {
                let (ttl, expiry) = read_expiry(reader)?;
                CellKind::Expired { ttl, expiry }
            }
            COUNTER => CellKind::Counter,
            COUNTER_TOMBSTONE => {
                CellKind::CounterTombstone { local_deletion_time: read_seconds(reader)? }
            }
            COLUMN_DELETION if flags & !(COLUMN_DELETION | SAME_TIMESTAMP) == 0 => {
                let deletion = Deletion::new(timestamp, read_seconds(reader)?);
                return Ok(Entry::ColumnDeletion(column, deletion));
            }
            _ => return Err(reader.error("invalid cell flags")),
        };
        let mut cell = Cell { kind, ..Cell::live(column, timestamp, &[]) };
        match flags & (PATH | ORIGINAL_PATH | !(KIND | SAME_TIMESTAMP | PATH | ORIGINAL_PATH)) {
            0 => {}
            PATH => cell.path = Some(reader.bytes_varint(usize::MAX)?),
            path_flags if path_flags == PATH | ORIGINAL_PATH => {
                cell.path = Some(reader.bytes_varint(usize::MAX)?);
                cell.original_path = Some(reader.bytes_varint(usize::MAX)?);
            }
            _ => return Err(reader.error("invalid cell flags")),
        }
        if flags & TOMBSTONE == 0 {
            cell.value = reader.bytes_varint(usize::MAX)?;
        }
        Ok(Entry::Cell(cell))
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Entry<'a>>;

    #[inline(always)]
    fn next(&mut self) -> Option<Result<Entry<'a>>> {
        if self.reader.is_empty() {
            return None;
        }
        if let Some(cell) = self.read_plain_cell() {
            return Some(Ok(Entry::Cell(cell)));
        }
        self.next_other()
    }
}

/// Appends the length of the row that `write` appends, as a varint, and then that row.
#[inline(always)]
pub(crate) fn put_with_length<E>(
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    let start = out.len();
    out.push(0);
    write(out)?;
    let len = out.len() - start - 1;
    if let Some(first) = out.get_mut(start) {
        *first = if len < 0x80 { len as u8 } else { len as u8 | 0x80 };
    }
    if (0x80..0x4000).contains(&len) {
        out.insert(start + 1, (len >> 7) as u8);
    } else if len >= 0x4000 {
        out.put_varint(len as u64 >> 7);
        out.get_mut(start + 1..).unwrap_or_default().rotate_left(len);
    }
    Ok(())
}

#[cold]
fn unknown_flags_error(flags: u8) -> Error {
    Error::corrupt(format!("unknown row flags {flags:#04x}"))
}

#[inline(always)]
fn read_expiry(reader: &mut Reader<'_>) -> Result<(u32, i64), CodecError> {
    match u32::try_from(reader.varint()?) {
        Ok(ttl) if ttl != 0 => Ok((ttl, read_seconds(reader)?)),
        _ => Err(reader.error("invalid TTL")),
    }
}

#[inline(always)]
fn read_seconds(reader: &mut Reader<'_>) -> Result<i64, CodecError> {
    i64::try_from(reader.varint()?).map_err(|_| reader.error("invalid expiry or deletion time"))
}
