//! Replacement of cell values in an encoded row, which leaves everything else as it is.
//!
//! Whether a row exists never depends on a value, and replicas compare only the selected ones. A
//! read may therefore leave the values of unselected columns empty, except those of counters.

use std::ops::Range;

use helenus_platform::codec::{Put, varint_len};
use smallvec::SmallVec;

use super::{Entry, RowRef};
use crate::error::Result;
use crate::model::{CellKind, ColumnId, ColumnSet};

/// Below this size, a row's unselected values cost next to nothing.
pub(crate) const SMALL_ROW_BYTES: usize = 2 << 10;
/// The entries that are searched for unselected values. A walk of a whole large collection would cost
/// more than it can save.
const SEARCHED_ENTRIES_MAX: usize = 256;

/// A row with some of its values replaced.
pub(crate) struct EditedRow<'r, 'v> {
    original: &'r [u8],
    /// Ascending ranges of `original`, each a value with its length, and their new values.
    edits: SmallVec<(Range<usize>, &'v [u8]), 4>,
    len: usize,
}

impl EditedRow<'_, '_> {
    /// Returns the size of the result.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Appends the result.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let mut copied = 0;
        for (range, value) in &self.edits {
            out.put_bytes(self.original.get(copied..range.start).unwrap_or_default());
            out.put_bytes_varint(value);
            copied = range.end;
        }
        out.put_bytes(self.original.get(copied..).unwrap_or_default());
    }
}

fn len_with_prefix(value: &[u8]) -> usize {
    varint_len(value.len() as u64) + value.len()
}

impl<'r> RowRef<'r> {
    /// Passes each value in the first `entries_max` entries to `replace`, other than those of counters.
    /// That returns the new value, or `None` to keep it.
    pub(crate) fn replace_values<'v>(
        &self,
        entries_max: usize,
        mut replace: impl FnMut(ColumnId, &'r [u8]) -> Option<&'v [u8]>,
    ) -> Result<EditedRow<'r, 'v>> {
        let mut row =
            EditedRow { original: self.bytes, edits: SmallVec::new(), len: self.bytes.len() };
        let mut entries = self.entries();
        for _ in 0..entries_max {
            let Some(entry) = entries.next() else { break };
            if let Entry::Cell(cell) = entry?
                && matches!(cell.kind, CellKind::Live | CellKind::Expiring { .. })
                && let Some(value) = replace(cell.column, cell.value)
            {
                // The value is the last field of its entry.
                let end = self.bytes.len() - entries.reader.remaining();
                let old_len = len_with_prefix(cell.value);
                row.edits.push((end - old_len..end, value));
                row.len = row.len - old_len + len_with_prefix(value);
            }
        }
        Ok(row)
    }

    /// Returns the row with empty values in place of those that `columns` does not select, or `None` if
    /// that would save little.
    #[inline]
    pub(crate) fn without_unselected(
        &self,
        columns: &ColumnSet,
    ) -> Result<Option<EditedRow<'r, 'static>>> {
        if self.bytes.len() < SMALL_ROW_BYTES || matches!(columns, ColumnSet::All) {
            return Ok(None);
        }
        let empty_if_unselected = |column, _| (!columns.contains(column)).then_some(&[][..]);
        let row = self.replace_values(SEARCHED_ENTRIES_MAX, empty_if_unselected)?;
        Ok((row.len() <= self.bytes.len() / 2).then_some(row))
    }

    /// Returns the bytes that a read of `columns` has to process.
    #[inline(always)]
    pub(crate) fn selected_len(&self, columns: &ColumnSet) -> usize {
        if self.bytes.len() < SMALL_ROW_BYTES {
            return self.bytes.len();
        }
        selected_len_of_large_row(self.bytes, columns)
    }
}

/// Takes bytes, so that the caller's row can stay in registers. The read reports a malformed row.
#[inline(never)]
fn selected_len_of_large_row(bytes: &[u8], columns: &ColumnSet) -> usize {
    match RowRef::parse(bytes).and_then(|row| row.without_unselected(columns)) {
        Ok(Some(row)) => row.len(),
        Ok(None) | Err(_) => bytes.len(),
    }
}
