//! Sorts rows across partitions, for `ORDER BY` with an `IN` on the partition key, with `ANN OF` or
//! on groups.

use std::cmp::Ordering;

use cql_lite::types::CqlType;
use cql_lite::types::order::compare_nullable;
use helenus_request::error::{Error, Result};

use super::SelectPlan;
use crate::restriction::ColumnRef;

/// Maximum bytes that a statement may sort in memory.
const SORT_BUFFER_BYTES_MAX: usize = 64 << 20;

/// The source of a sort column's values.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SortKey {
    /// A column of the table. A group has the value of its first row.
    Column(ColumnRef),
    /// The result column with this index.
    Output(usize),
}

/// A column to sort by.
#[derive(Debug, Clone)]
pub(crate) struct SortColumn {
    /// The values.
    pub(crate) key: SortKey,
    /// The column type.
    pub(crate) ty: CqlType,
    /// Whether larger values sort first.
    pub(crate) descending: bool,
}

/// A buffered row with its sort key.
#[derive(Debug)]
struct SortedRow {
    keys: Vec<Option<Vec<u8>>>,
    cells: Vec<Option<Vec<u8>>>,
}

impl SortedRow {
    fn bytes(&self) -> usize {
        let values = self.keys.iter().chain(&self.cells).flatten();
        values.map(|value| value.len() + 32).sum::<usize>() + 64
    }
}

/// Buffers rows for sorting.
#[derive(Debug, Default)]
pub(super) struct Sorter {
    /// The number of rows to return.
    limit: usize,
    rows: Vec<SortedRow>,
    bytes: usize,
}

impl Sorter {
    /// Creates a sorter that returns the first `limit` rows.
    pub(super) fn new(limit: u64) -> Sorter {
        Sorter { limit: usize::try_from(limit).unwrap_or(usize::MAX), ..Sorter::default() }
    }

    /// Returns the memory held by the buffered rows.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of rows to return.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Counts the buffered rows of a ranked search that score at least `bound`.
    pub(super) fn count_scores_from(&self, bound: f32) -> usize {
        let score = |row: &SortedRow| {
            let bytes = row.keys.first()?.as_deref()?;
            Some(f32::from_be_bytes(*bytes.first_chunk()?))
        };
        self.rows.iter().filter_map(score).filter(|score| *score >= bound).count()
    }

    /// Discards the buffered rows.
    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
    }

    /// Adds a row, and periodically discards the rows beyond the limit.
    pub(super) fn push(
        &mut self,
        plan: &SelectPlan,
        keys: Vec<Option<Vec<u8>>>,
        cells: Vec<Option<Vec<u8>>>,
    ) -> Result<()> {
        let row = SortedRow { keys, cells };
        self.bytes += row.bytes();
        self.rows.push(row);
        let spare_rows = if self.bytes > SORT_BUFFER_BYTES_MAX { 0 } else { self.limit / 2 };
        if self.rows.len() > self.limit.saturating_add(spare_rows) {
            self.sort_and_truncate(plan);
            self.bytes = self.rows.iter().map(SortedRow::bytes).sum();
        }
        if self.bytes > SORT_BUFFER_BYTES_MAX {
            return Err(Error::invalid(format!(
                "ORDER BY across partitions would sort more than {SORT_BUFFER_BYTES_MAX} \
                 bytes; select fewer partitions, add or lower the LIMIT, or sort client side"
            )));
        }
        Ok(())
    }

    /// Returns the cells of the rows within the limit, in order.
    pub(super) fn finish(mut self, plan: &SelectPlan) -> Vec<Vec<Option<Vec<u8>>>> {
        self.sort_and_truncate(plan);
        self.rows.into_iter().map(|row| row.cells).collect()
    }

    /// A partition with only static columns has null keys, which come first unless the query
    /// reverses the clustering order. In a result column, null is the smallest value. Ties keep
    /// their read order.
    fn sort_and_truncate(&mut self, plan: &SelectPlan) {
        let columns = plan.sort.as_deref().unwrap_or_default();
        let reversed = plan.reversed;
        self.rows.sort_by(|a, b| {
            let pairs = columns.iter().zip(a.keys.iter().zip(&b.keys));
            let mut orders = pairs.map(|(column, (a, b))| {
                let order = compare_nullable(&column.ty, a.as_deref(), b.as_deref());
                let is_null_key =
                    matches!(column.key, SortKey::Column(_)) && (a.is_none() || b.is_none());
                let reverse = if is_null_key { reversed } else { column.descending };
                if reverse { order.reverse() } else { order }
            });
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        self.rows.truncate(self.limit);
    }
}
