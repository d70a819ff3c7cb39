//! The optional `columns` section, which lets a read skip an SSTable whose version of a row has been
//! overwritten.
//!
//! ```text
//! section `columns` := u64 LE: bit n, for n < 63, is set if a cell of column n occurs
//!                              bit 63 is set if a row has primary key liveness
//! ```
//!
//! The section is present only if the mask describes all content: the SSTable has no static rows,
//! partition, range or row deletions, multi-cell columns, counters or higher column ids.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::model::{CellKind, Entry};

/// A set of single-cell columns, in which primary key liveness counts as a column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnMask(u64);

impl ColumnMask {
    pub(crate) const EMPTY: ColumnMask = ColumnMask(0);
    pub(crate) const LIVENESS: ColumnMask = ColumnMask(1 << 63);

    /// Returns the entry's column, unless its id is too high or a newer cell would not replace the
    /// whole column.
    #[inline]
    pub(crate) fn of(entry: &Entry<'_>) -> Option<ColumnMask> {
        let Entry::Cell(cell) = entry else { return None };
        let is_counter = matches!(cell.kind, CellKind::Counter | CellKind::CounterTombstone { .. });
        let is_representable = cell.column.0 < 63 && cell.path.is_none() && !is_counter;
        is_representable.then(|| ColumnMask(1 << cell.column.0))
    }

    #[inline]
    pub(crate) fn add(&mut self, other: ColumnMask) {
        self.0 |= other.0;
    }

    pub(crate) fn includes(self, other: ColumnMask) -> bool {
        other.0 & !self.0 == 0
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64_le(self.0);
    }

    pub(crate) fn decode(section: &[u8]) -> Result<ColumnMask, CodecError> {
        let mut reader = Reader::new(section);
        let mask = ColumnMask(reader.u64_le()?);
        reader.is_empty().ok_or(reader.error("trailing bytes after the mask"))?;
        Ok(mask)
    }
}
