//! The shape of an entry: everything about it that many rows have in common.
//!
//! ```text
//! shape := u8 the row flags LIVENESS and LIVENESS_EXPIRING, or 0x40 WHOLE_ROW, or 0x80 MARKER
//!          to the end, for each column: varint id minus the previous id, u8 flags
//! flags := the cell flags SAME_TIMESTAMP, TOMBSTONE and EXPIRING
//!          0x08 MULTI_CELL    the value is the encoding of all of the column's entries; TOMBSTONE
//!                             and EXPIRING say whether any of its cells is
//!          0x80 ROW_LIFETIME  with EXPIRING: the TTL and the expiry are those of the row
//! ```

use std::ops::RangeInclusive;

use helenus_platform::codec::{CodecError, Reader};

use super::{CellField, StreamId};
use crate::model::row::{EXPIRING, LIVENESS, LIVENESS_EXPIRING, SAME_TIMESTAMP, TOMBSTONE};
use crate::model::{ColumnId, DroppedColumns, ReadTime};

/// A row that is stored unsplit, such as one with a row deletion.
pub(super) const WHOLE_ROW: u8 = 0x40;
pub(super) const MARKER: u8 = 0x80;
pub(super) const EXPIRING_ROW: u8 = LIVENESS | LIVENESS_EXPIRING;

pub(super) const SIMPLE_CELL_FLAGS: u8 = SAME_TIMESTAMP | TOMBSTONE | EXPIRING;
pub(super) const MULTI_CELL: u8 = 0x08;
pub(super) const ROW_LIFETIME: u8 = 0x80;

/// For each [`CellField`], the index of its stream in the block, or [`NO_STREAM`].
pub(super) type FieldStreams = [u32; 4];
pub(super) const NO_STREAM: u32 = u32::MAX;

pub(super) struct Shape {
    pub(super) flags: u8,
    pub(super) streams: FieldStreams,
    pub(super) cells: Vec<CellShape>,
}

pub(super) struct CellShape {
    pub(super) column: ColumnId,
    pub(super) column_delta: u32,
    pub(super) flags: u8,
    /// Whether the reader needs the value.
    pub(super) is_selected: bool,
    pub(super) streams: FieldStreams,
}

/// How a scan can treat an entry that no other source or deletion touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryClass {
    /// A row of live single cells. Its assembled form is the one that replicas compare.
    Plain,
    /// Another live row whose single cells can be taken from the streams.
    Live {
        /// The number that counts toward the tombstone thresholds.
        tombstones: u32,
    },
    /// An entry that must be examined alone.
    Irregular,
}

impl EntryClass {
    /// Returns the tombstones that count toward the thresholds, unless the entry is irregular.
    #[inline]
    pub(crate) fn tombstones(self) -> Option<u32> {
        match self {
            EntryClass::Plain => Some(0),
            EntryClass::Live { tombstones } => Some(tombstones),
            EntryClass::Irregular => None,
        }
    }
}

impl Shape {
    /// Decodes a shape. `find` returns the index of a stream.
    pub(super) fn decode(
        bytes: &[u8],
        find: impl Fn(StreamId) -> Option<usize>,
    ) -> Result<Shape, CodecError> {
        let invalid = CodecError { offset: 0, expected: "invalid row shape" };
        let resolve = |has_field: [bool; 4], first: StreamId| {
            let mut streams = [NO_STREAM; 4];
            for ((stream, field), has_field) in
                streams.iter_mut().zip(CellField::ALL).zip(has_field)
            {
                if has_field {
                    *stream = find(StreamId(first.0 + field as u64)).ok_or(invalid)? as u32;
                }
            }
            Ok(streams)
        };
        let mut reader = Reader::new(bytes);
        let row_flags = reader.u8()?;
        let row_fields = match row_flags {
            0 | LIVENESS => [true, false, false, false],
            EXPIRING_ROW => [true, true, true, false],
            WHOLE_ROW | MARKER if reader.is_empty() => [false, false, false, true],
            _ => return Err(invalid),
        };
        let mut cells: Vec<CellShape> = Vec::with_capacity(bytes.len() / 2);
        while !reader.is_empty() {
            let column_delta = u32::try_from(reader.varint()?).map_err(|_| invalid)?;
            let column = match cells.last() {
                None => Some(column_delta),
                Some(_) if column_delta == 0 => None,
                Some(previous) => previous.column.0.checked_add(column_delta),
            };
            let column = ColumnId(column.ok_or(invalid)?);
            let flags = reader.u8()?;
            if flags & !(SIMPLE_CELL_FLAGS | MULTI_CELL | ROW_LIFETIME) != 0
                || flags & ROW_LIFETIME != 0 && (row_flags != EXPIRING_ROW || flags & EXPIRING == 0)
            {
                return Err(invalid);
            }
            let streams =
                resolve(cell_fields(flags), StreamId::of_column(column, CellField::Timestamp))?;
            cells.push(CellShape { column, column_delta, flags, is_selected: true, streams });
        }
        Ok(Shape {
            flags: row_flags,
            streams: resolve(row_fields, StreamId::of_rows(CellField::Timestamp))?,
            cells,
        })
    }

    /// Returns whether entries of this shape have a value in the stream `id`, which is at `index`.
    pub(super) fn uses(&self, id: StreamId, index: u32) -> bool {
        let Some(offset) = id.0.checked_sub(StreamId::FIRST_OF_COLUMNS) else {
            return self.streams.contains(&index);
        };
        let first = self.cells.partition_point(|cell| u64::from(cell.column.0) < offset / 4);
        self.cells.get(first).is_some_and(|cell| cell.streams.contains(&index))
    }

    /// Classifies the entries of this shape at `time`, given the block's earliest expiry and the
    /// deletion times of its cell tombstones. It must agree with [`crate::model::live_row`].
    pub(super) fn classify(
        &self,
        time: ReadTime,
        dropped_columns: &DroppedColumns,
        first_expiry: i64,
        deletion_times: &RangeInclusive<i64>,
    ) -> EntryClass {
        let may_have_expired = first_expiry <= time.now;
        if self.flags == EXPIRING_ROW && may_have_expired {
            return EntryClass::Irregular;
        }
        let is_inserted = self.flags & LIVENESS != 0;
        let mut exists = is_inserted;
        let mut is_plain = true;
        let mut tombstones = 0;
        for cell in &self.cells {
            let is_tombstone = cell.flags & TOMBSTONE != 0;
            let is_multi_cell = cell.flags & MULTI_CELL != 0;
            if cell.flags & EXPIRING != 0 && (may_have_expired || is_tombstone)
                || is_multi_cell && is_tombstone
                || dropped_columns.contains(cell.column)
            {
                return EntryClass::Irregular;
            }
            let is_live_cell = !is_tombstone && !is_multi_cell;
            exists |= is_live_cell;
            is_plain &= is_live_cell;
            let may_count = *deletion_times.end() >= time.counted_from;
            if is_tombstone && may_count && (cell.is_selected || is_inserted) {
                let follows_insertion = cell.flags & SAME_TIMESTAMP != 0;
                let always_counts = *deletion_times.start() >= time.counted_from
                    && (cell.is_selected || follows_insertion);
                if !always_counts {
                    return EntryClass::Irregular;
                }
                tombstones += 1;
            }
        }
        match (exists, is_plain) {
            (false, _) => EntryClass::Irregular,
            (true, true) => EntryClass::Plain,
            (true, false) => EntryClass::Live { tombstones },
        }
    }
}

/// Returns whether a column with these flags has each [`CellField`].
fn cell_fields(flags: u8) -> [bool; 4] {
    if flags & MULTI_CELL != 0 {
        return [false, false, false, true];
    }
    let has_own_lifetime = flags & ROW_LIFETIME == 0;
    [
        flags & SAME_TIMESTAMP == 0,
        flags & EXPIRING != 0 && has_own_lifetime,
        flags & (EXPIRING | TOMBSTONE) != 0 && has_own_lifetime,
        flags & TOMBSTONE == 0,
    ]
}
