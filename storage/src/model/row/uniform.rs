//! Shortcuts for *uniform* rows, whose entries are single cells with one timestamp and lifetime.
//!
//! Most statements write such rows. Whatever holds for the first cell holds for the others, so those
//! need no decoding.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Reader;

use super::{EXPIRING, RowRef, SAME_TIMESTAMP, read_expiry};
use crate::model::{ColumnId, ColumnSet};

impl RowRef<'_> {
    /// Returns whether the row is uniform, and its later cells are canonical if the first one is.
    #[inline]
    pub(super) fn is_uniform(&self) -> bool {
        self.visit_uniform_cells(i64::MIN, |_, _, _| {}).is_some()
    }

    /// Appends the row with empty values outside `columns`, if it is uniform and its cells are live
    /// at `now`. Otherwise appends nothing and returns `false`.
    #[inline]
    pub(crate) fn copy_uniform(&self, columns: &ColumnSet, now: i64, out: &mut Vec<u8>) -> bool {
        let start = out.len();
        let (header, _) = self.bytes.split_at(self.bytes.len() - self.entries.len());
        out.extend_from_slice(header);
        let result = self.visit_uniform_cells(now, |column, cell, prefix| {
            if columns.contains(column) {
                out.extend_from_slice(cell);
            } else if let &[delta, flags] = prefix {
                out.extend_from_slice(&[delta, flags, 0]);
            } else {
                out.extend_from_slice(prefix);
                out.push(0);
            }
        });
        if result.is_none() {
            out.truncate(start);
        }
        result.is_some()
    }

    /// Passes each cell's column, encoding, and the part of that before the value's length. Returns
    /// `None` at the first cell that differs, has expired by `now`, or has 16 KiB or more.
    #[inline(always)]
    fn visit_uniform_cells(
        &self,
        now: i64,
        mut visit: impl FnMut(ColumnId, &[u8], &[u8]),
    ) -> Option<()> {
        let (&[_, flags], after_flags) = self.entries.split_first_chunk()?;
        let mut lifetime: &[u8] = &[];
        if flags == SAME_TIMESTAMP | EXPIRING {
            let mut reader = Reader::new(after_flags);
            let (_, expiry) = read_expiry(&mut reader).ok()?;
            if expiry <= now {
                return None;
            }
            lifetime = after_flags.get(..reader.position())?;
        } else if flags != SAME_TIMESTAMP {
            return None;
        }
        let mut column = 0_u32;
        let mut rest = self.entries;
        while !rest.is_empty() {
            let (prefix, value) = rest.split_at_checked(2 + lifetime.len())?;
            let &[delta @ 1..0x80, cell_flags, ref cell_lifetime @ ..] = prefix else {
                return None;
            };
            if cell_flags != flags || !lifetime.is_empty() && cell_lifetime != lifetime {
                return None;
            }
            let value_bytes = match *value {
                [length @ ..0x80, ..] => 1 + usize::from(length),
                [low, high @ 1..0x80, ..] => 2 + two_byte_varint(low, high),
                _ => return None,
            };
            let (cell, after_cell) = rest.split_at_checked(prefix.len() + value_bytes)?;
            column = column.checked_add(u32::from(delta))?;
            visit(ColumnId(column), cell, prefix);
            rest = after_cell;
        }
        Some(())
    }
}

#[inline(always)]
pub(super) fn two_byte_varint(low: u8, high: u8) -> usize {
    usize::from(low & 0x7f) | usize::from(high) << 7
}
