//! Sorts rows across partitions, for `ORDER BY` with an `IN` on the partition key.

use std::cmp::Ordering;

use cql_lite::types::CqlType;
use cql_lite::types::order::compare_nullable;

use crate::restriction::ColumnRef;
use helenus_common::error::{Error, Result};

/// Maximum bytes that a statement may sort in memory.
const SORT_BUFFER_BYTES_MAX: usize = 64 << 20;

/// A column to sort by.
#[derive(Debug, Clone)]
pub(crate) struct SortColumn {
    /// The column.
    pub(crate) column: ColumnRef,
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

/// Buffers rows for sorting.
#[derive(Debug, Default)]
pub(super) struct Sorter {
    rows: Vec<SortedRow>,
    bytes: usize,
}

impl Sorter {
    /// Returns the memory held by the buffered rows.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a row.
    pub(super) fn push(
        &mut self,
        keys: Vec<Option<Vec<u8>>>,
        cells: Vec<Option<Vec<u8>>>,
    ) -> Result<()> {
        let size = |values: &[Option<Vec<u8>>]| -> usize {
            values.iter().flatten().map(|value| value.len() + 32).sum()
        };
        self.bytes += size(&keys) + size(&cells) + 64;
        if self.bytes > SORT_BUFFER_BYTES_MAX {
            return Err(Error::invalid(format!(
                "ORDER BY across partitions would sort more than {SORT_BUFFER_BYTES_MAX} \
                 bytes; select fewer partitions or sort client side"
            )));
        }
        self.rows.push(SortedRow { keys, cells });
        Ok(())
    }

    /// Returns the rows' cells in order. A partition with only static columns has null keys, which
    /// come first unless the query reverses the clustering order.
    pub(super) fn finish(
        mut self,
        columns: &[SortColumn],
        reversed: bool,
    ) -> Vec<Vec<Option<Vec<u8>>>> {
        self.rows.sort_by(|a, b| {
            let pairs = columns.iter().zip(a.keys.iter().zip(&b.keys));
            let mut orders = pairs.map(|(column, (a, b))| {
                let order = compare_nullable(&column.ty, a.as_deref(), b.as_deref());
                let reverse = if a.is_some() && b.is_some() { column.descending } else { reversed };
                if reverse { order.reverse() } else { order }
            });
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        self.rows.into_iter().map(|row| row.cells).collect()
    }
}
