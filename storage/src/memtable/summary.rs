//! Validation of a table update before it is applied.

use std::cmp::Ordering;

use crate::error::{Error, Result};
use crate::model::row::TimestampRange;
use crate::model::{Entry, RowRef, TableUpdateRef, position};

/// A summary of an update that passed validation.
#[derive(Clone, Debug)]
pub(crate) struct UpdateSummary<'a> {
    /// Number of non-empty rows, excluding the static row.
    pub(crate) rows: u64,
    /// The last of those rows and its position.
    pub(super) last_row: Option<(&'a [u8], RowRef<'a>)>,
    pub(super) has_static_row: bool,
    pub(super) has_partition_deletion: bool,
    pub(super) has_range_tombstones: bool,
    pub(crate) timestamps: TimestampRange,
    /// A deletion with a higher timestamp shadows all rows of the update.
    pub(super) rows_shadowed_above: i64,
}

impl<'a> UpdateSummary<'a> {
    /// Validates the whole update, so that applying it cannot encounter malformed bytes.
    pub(crate) fn new(update: &TableUpdateRef<'a>) -> Result<UpdateSummary<'a>> {
        UpdateSummary::validate(update, false)
    }

    /// Like [`UpdateSummary::new`], but also checks that every row is canonical and within SSTable
    /// limits. A logged update that cannot be flushed would pin the log forever.
    pub(crate) fn new_strict(update: &TableUpdateRef<'a>) -> Result<UpdateSummary<'a>> {
        UpdateSummary::validate(update, true)
    }

    #[inline]
    fn validate(update: &TableUpdateRef<'a>, is_strict: bool) -> Result<UpdateSummary<'a>> {
        let check = |row: &RowRef<'_>, timestamps: &mut TimestampRange| {
            if is_strict { row.validate_into(timestamps) } else { check_row(row, timestamps) }
        };
        let mut timestamps = TimestampRange::NONE;
        let mut has_static_row = false;
        if let Some(row) = update.static_row() {
            let row = RowRef::parse(row)?;
            check(&row, &mut timestamps)?;
            has_static_row = !row.is_empty();
        }
        let mut rows = 0;
        let mut last_row = None;
        let mut range_timestamps = TimestampRange::NONE;
        let mut visit_row = |position: &'a [u8], row: RowRef<'a>| {
            if position.last() != Some(&position::ROW) {
                return Err(Error::corrupt("row has an invalid clustering position"));
            }
            if is_strict {
                position::check_row_length(position.len())?;
            }
            check(&row, &mut timestamps)?;
            if !row.is_empty() {
                rows += 1;
                last_row = Some((position, row));
            }
            Ok(())
        };
        let mut has_range_tombstones = false;
        update.visit(&mut visit_row, &mut |start, end, deletion| {
            if is_strict {
                position::check_bound_length(start.len().max(end.len()))?;
            }
            range_timestamps.add_deletion(deletion);
            has_range_tombstones = true;
            Ok(())
        })?;
        let rows_shadowed_above = timestamps.shadowed_above();
        timestamps.add_deletion(update.partition_deletion());
        timestamps.merge(range_timestamps);
        let has_partition_deletion = !update.partition_deletion().is_none();
        Ok(UpdateSummary {
            rows,
            last_row,
            has_static_row,
            has_partition_deletion,
            has_range_tombstones,
            timestamps,
            rows_shadowed_above,
        })
    }

    /// Returns whether the update deletes its partition or a range of rows.
    pub(crate) fn has_range_deletion(&self) -> bool {
        self.has_partition_deletion || self.has_range_tombstones
    }

    /// Returns whether the update has no effect.
    pub(super) fn is_empty(&self) -> bool {
        !self.has_partition_deletion
            && !self.has_static_row
            && !self.has_range_tombstones
            && self.rows == 0
    }

    /// Returns the row if the update contains exactly one row and nothing else.
    pub(super) fn single_row(&self) -> Option<(&'a [u8], RowRef<'a>)> {
        let has_only_rows =
            !self.has_partition_deletion && !self.has_static_row && !self.has_range_tombstones;
        self.last_row.filter(|_| self.rows == 1 && has_only_rows)
    }
}

/// Returns the timestamp that a deletion must exceed to shadow all of `row`.
pub(super) fn shadowed_above(row: &[u8]) -> Result<i64> {
    let mut timestamps = TimestampRange::NONE;
    check_row(&RowRef::parse(row)?, &mut timestamps)?;
    Ok(timestamps.shadowed_above())
}

/// Checks the invariants required to apply a row.
fn check_row(row: &RowRef<'_>, timestamps: &mut TimestampRange) -> Result<()> {
    timestamps.add_deletion(row.deletion());
    if let Some(liveness) = row.liveness() {
        timestamps.add_liveness(liveness);
    }
    let mut previous: Option<Entry<'_>> = None;
    for entry in row.entries() {
        let entry = entry?;
        if previous.is_some_and(|previous| previous.cmp_sort_key(&entry) != Ordering::Less) {
            return Err(Error::corrupt("row entries are out of order"));
        }
        if let Entry::Cell(cell) = &entry {
            timestamps.add_shards(cell)?;
        }
        timestamps.add_entry(&entry);
        previous = Some(entry);
    }
    Ok(())
}
