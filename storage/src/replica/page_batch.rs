//! Passes the rows of a page on which the replicas agree to a sink in batches, so that a scan of
//! several replicas filters and aggregates by columns too.

use super::reader::PlainRows;
use crate::error::Result;
use crate::model::{
    ColumnId, ColumnVector, Deletion, Entry, LARGE_ROW_BYTES, PartitionHeader, PartitionKeyRef,
    ReadScope, RowRef, live_row_ref,
};
use crate::read::{
    BatchSource, CellVectors, ColumnValues, Consumer, Flow, LiveRows, RowBatch, UnfilteredRow,
    select_rows,
};

/// Smaller partitions are cheaper to pass row by row.
pub(super) const BATCH_ROWS_MIN: usize = 8;
const BATCH_ROWS_MAX: usize = 256;

/// Live rows of one partition, with the values of their selected single cells.
struct PageRows<'a> {
    header: &'a PartitionHeader,
    /// Positions and rows.
    rows: Vec<(&'a [u8], &'a [u8])>,
    cells: CellVectors,
    scope: ReadScope<'a>,
}

impl<'a> PageRows<'a> {
    /// Adds a row unless it is dead. The rows of a page hold nothing that a deletion shadows.
    #[inline]
    fn add(&mut self, position: &'a [u8], row: RowRef<'a>) -> Result<()> {
        let now = self.scope.time.now;
        let mut exists = row.liveness().is_some_and(|liveness| liveness.is_live(now));
        let mut next_column = 0;
        for entry in row.entries() {
            let cell = match entry? {
                Entry::Cell(cell) if cell.is_live(now) => cell,
                _ => continue,
            };
            exists = true;
            if self.scope.columns.contains(cell.column) {
                self.cells.push(self.rows.len(), &cell, &mut next_column);
            }
        }
        if exists {
            self.rows.push((position, row.bytes()));
        }
        Ok(())
    }

    /// Passes the rows to `consumer`, and removes them.
    fn emit(&mut self, consumer: &mut LiveRows<'_>) -> Result<Flow> {
        if self.rows.is_empty() {
            return Ok(Flow::Continue);
        }
        let filter = consumer.sink.batch_options().and_then(|options| options.filter.as_deref());
        let (selected, is_filtered) =
            select_rows(filter, self, (0..self.rows.len() as u32).collect())?;
        let batch = RowBatch::new(self, 0..self.rows.len(), &selected, is_filtered);
        let flow = consumer.batch(Some(self.header), &batch)?;
        self.rows.clear();
        self.cells.clear();
        Ok(flow)
    }
}

impl ColumnValues for PageRows<'_> {
    fn values(&self, column: ColumnId) -> Result<&ColumnVector> {
        Ok(self.cells.get(column))
    }

    fn key_bytes(&self, _: usize) -> Result<&[u8]> {
        Ok(&self.header.key.key)
    }

    fn position(&self, row: usize) -> Result<&[u8]> {
        Ok(self.rows[row].0)
    }
}

impl BatchSource for PageRows<'_> {
    fn key(&self, _: usize) -> Result<PartitionKeyRef<'_>> {
        Ok(self.header.key.as_ref())
    }

    fn live_row<'a>(
        &'a self,
        row: usize,
        scratch: &'a mut [Vec<u8>; 2],
    ) -> Result<Option<RowRef<'a>>> {
        let row = RowRef::parse(self.rows[row].1)?;
        Ok(live_row_ref(row, Deletion::NONE, self.scope, &mut scratch[0])?.1)
    }
}

/// Returns whether `consumer` takes the rows of this partition in batches.
#[inline]
pub(super) fn takes_batches(consumer: &LiveRows<'_>, header: &PartitionHeader) -> bool {
    consumer.sink.batch_options().is_some()
        && consumer.command.allows_batches()
        && header.deletion.is_none()
}

/// Passes `rows` to `consumer`, until it leaves the partition.
pub(super) fn emit_batches(
    rows: &mut PlainRows<'_>,
    header: &PartitionHeader,
    consumer: &mut LiveRows<'_>,
) -> Result<Flow> {
    let buffer = Vec::with_capacity(BATCH_ROWS_MAX);
    let scope = consumer.scope;
    let mut batch = PageRows { header, rows: buffer, cells: CellVectors::default(), scope };
    let mut flow = Flow::Continue;
    while flow == Flow::Continue {
        let Some((position, row)) = rows.next()? else { return batch.emit(consumer) };
        let row = RowRef::parse(row)?;
        // A batch would copy a large row, and takes clustering values from positions alone.
        if row.bytes().len() >= LARGE_ROW_BYTES || row.original_key().is_some() {
            flow = batch.emit(consumer)?;
            if flow == Flow::Continue {
                let row =
                    UnfilteredRow { position, row, covering: header.deletion, is_last: false };
                flow = consumer.row(header, row)?;
            }
            continue;
        }
        batch.add(position, row)?;
        if batch.rows.len() == BATCH_ROWS_MAX {
            flow = batch.emit(consumer)?;
        }
    }
    Ok(flow)
}
