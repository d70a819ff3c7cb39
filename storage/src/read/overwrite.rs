//! Skipping of SSTables whose version of a row is entirely overwritten by a newer source.
//!
//! Cassandra stops a single-row read once it has the selected columns
//! (`queryMemtableAndSSTablesInTimestampOrder`). Digests here also cover unselected columns, so an
//! SSTable is skipped only if it cannot change the merged row at all.

use super::source::{MergeSource, SourceAccess, SourceItem};
use crate::error::Result;
use crate::model::position::{AFTER, BEFORE, ROW};
use crate::model::{PositionRange, RowRef, UnfilteredRef};
use crate::sstable::{ColumnMask, SsTable};

/// The columns that a source has for the selected row, and their lowest timestamp.
#[derive(Clone, Copy)]
pub(super) struct Overwrite {
    columns: ColumnMask,
    min_timestamp: i64,
}

/// Returns the only slice of a read if a newer row could hide `table`'s part of it.
pub(super) fn overwritable_slice<'a>(
    table: &SsTable,
    slices: &'a [PositionRange],
) -> Option<&'a PositionRange> {
    let ([slice], Some(_)) = (slices, table.columns()) else { return None };
    let ((&BEFORE, prefix), (&AFTER, end_prefix)) =
        (slice.start.split_last()?, slice.end.split_last()?)
    else {
        return None;
    };
    // An empty prefix selects one row only in a table without clustering columns.
    let (lowest, highest) = table.stats().positions.as_ref()?;
    let may_be_one_row = !prefix.is_empty() || (**lowest == [ROW] && **highest == [ROW]);
    (prefix == end_prefix && may_be_one_row).then_some(slice)
}

impl Overwrite {
    const NONE: Overwrite = Overwrite { columns: ColumnMask::EMPTY, min_timestamp: i64::MIN };

    /// Reads the row that an [`overwritable_slice`] selects from a source that is positioned on its
    /// partition. Returns `None` if a block is missing.
    pub(super) fn read(
        source: &mut MergeSource,
        slice: &PositionRange,
        access: &mut SourceAccess<'_>,
    ) -> Result<Option<Overwrite>> {
        source.start_slice(slice, false);
        Ok(Some(match source.next(access)? {
            SourceItem::NeedsBlocks => return Ok(None),
            // All rows of a table have the same number of clustering components. If the prefix is
            // this row's whole key, no source has another row in the slice.
            SourceItem::Item(UnfilteredRef::Row { position, row })
            | SourceItem::Last(UnfilteredRef::Row { position, row })
                if position.len() == slice.start.len() =>
            {
                Overwrite::of(RowRef::parse(row)?)?
            }
            _ => Overwrite::NONE,
        }))
    }

    pub(super) fn of(row: RowRef<'_>) -> Result<Overwrite> {
        let mut overwrite = Overwrite { min_timestamp: i64::MAX, ..Overwrite::NONE };
        let mut add = |column, timestamp: i64| {
            overwrite.columns.add(column);
            overwrite.min_timestamp = overwrite.min_timestamp.min(timestamp);
        };
        if let Some(liveness) = row.liveness() {
            add(ColumnMask::LIVENESS, liveness.timestamp);
        }
        for entry in row.entries() {
            let entry = entry?;
            if let Some(column) = ColumnMask::of(&entry) {
                add(column, entry.timestamp());
            }
        }
        Ok(overwrite)
    }

    /// Returns whether this row is newer than `table` in every column that `table` has.
    pub(super) fn hides(self, table: &SsTable) -> bool {
        table.stats().max_timestamp < self.min_timestamp
            && table.columns().is_some_and(|columns| self.columns.includes(columns))
    }
}
