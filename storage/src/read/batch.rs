//! Batches: consecutive live rows that a filter and a sink process by columns.
//!
//! The rows of a batch are final, so a filter may drop those that do not match. For a sink that takes
//! batches, [`batch_merge`](super::batch_merge) builds them from all sources. Any other consumer gets the
//! runs of a column block that no other source and no deletion touches, and the rest one by one.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use super::command::{Budget, Partitions, ReadCommand};
use super::filter::{RowFilter, RowKey, RowSelection};
use super::tombstones::uses_index;
use crate::error::{Error, Result};
use crate::model::{
    Cell, ColumnId, ColumnSet, ColumnVector, Deletion, DroppedColumns, PartitionKeyRef,
    PositionRange, ReadScope, ReadTime, RowRef, ValueBounds,
};
use crate::sstable::{ColumnBlock, EntryClass};

/// The bytes of a row that count as one more unit of work in a scan by columns. Such a scan does not
/// learn the size of each row, so smaller rows must all count the same. Replicas then pause at the
/// same row in either layout.
pub(super) const SCAN_BYTES_PER_UNIT: u64 = 512;
/// Bounds the time for which a batch can overrun a budget.
const BATCH_ROWS_MAX: u64 = 512;
/// A smaller budget may be that of an expensive request, and is never overrun.
const OVERRUN_UNITS_MIN: u64 = 64;
/// This many rows that the filter rejects cost one unit of a budget.
pub(super) const REJECTED_ROWS_PER_UNIT: usize = 8;

/// Consecutive rows, by column. Only single-cell regular columns other than counters may be read.
pub trait ColumnValues {
    /// Returns the value of `column` in each row. It is null if the read does not select the column.
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn values(&self, column: ColumnId) -> Result<&ColumnVector>;

    /// Returns bounds on the non-null values of `column`, if they are known without decoding it.
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn bounds(&self, _column: ColumnId) -> Result<Option<ValueBounds>> {
        Ok(None)
    }

    /// Returns the partition key of a row, as the client sent it.
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn key_bytes(&self, row: usize) -> Result<&[u8]>;

    /// Returns the clustering position of a row. It has no [original key](RowRef::original_key).
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn position(&self, row: usize) -> Result<&[u8]>;
}

/// The values of single cells that are taken from rows, in ascending order of their columns.
#[derive(Default)]
pub(crate) struct CellVectors(Vec<(ColumnId, ColumnVector)>);

impl CellVectors {
    /// Adds the value of a cell, unless it is an element. `next_column` must start at zero for each row.
    #[inline(always)]
    pub(crate) fn push(&mut self, row: usize, cell: &Cell<'_>, next_column: &mut usize) {
        if cell.path.is_some() {
            return;
        }
        while self.0.get(*next_column).is_some_and(|(id, _)| *id < cell.column) {
            *next_column += 1;
        }
        if self.0.get(*next_column).is_none_or(|(id, _)| *id != cell.column) {
            self.0.insert(*next_column, (cell.column, ColumnVector::default()));
        }
        self.0[*next_column].1.push_at(row, cell.value);
    }

    pub(crate) fn get(&self, column: ColumnId) -> &ColumnVector {
        let index = self.0.binary_search_by_key(&column, |(id, _)| *id);
        index.map_or(ColumnVector::EMPTY, |index| &self.0[index].1)
    }

    pub(crate) fn clear(&mut self) {
        for (_, values) in &mut self.0 {
            values.clear();
        }
    }
}

/// The holder of a batch's rows: a column block, a merge of several, or a part of a replica's page.
pub(crate) trait BatchSource: ColumnValues {
    /// Fails if any other method has. The engine thus learns of corruption that a sink has found.
    fn check(&self) -> Result<()> {
        Ok(())
    }

    fn key(&self, row: usize) -> Result<PartitionKeyRef<'_>>;

    /// See [`RowBatch::live_row`]. Returns `None` if the row is not live after all.
    fn live_row<'a>(
        &'a self,
        row: usize,
        scratch: &'a mut [Vec<u8>; 2],
    ) -> Result<Option<RowRef<'a>>>;

    /// Appends a row with its tombstones. The values of unselected columns may be empty.
    fn write_row(&self, _row: usize, _out: &mut Vec<u8>) -> Result<()> {
        unreachable!("only column blocks pass their rows on with tombstones")
    }

    /// See [`ColumnBlock::write_items`].
    fn write_items(
        &self,
        _rows: Range<usize>,
        _tag: u8,
        _bytes_max: usize,
        _out: &mut Vec<u8>,
    ) -> Result<usize> {
        unreachable!("only column blocks are written to pages")
    }
}

/// The options with which a scan builds batches for a [`Sink`](super::Sink).
#[derive(Clone, Debug, Default)]
pub struct BatchOptions {
    /// Selects the rows of each batch, in place of the command's filter.
    pub filter: Option<Arc<dyn RowFilter>>,
    /// Whether a batch may [hold whole partitions](RowBatch::has_whole_partitions). No filter may
    /// then test partition keys or static columns.
    pub takes_whole_partitions: bool,
    /// Whether the sink usually takes all rows, so that batches repay their cost in a read of listed
    /// partitions too.
    pub reads_to_end: bool,
    /// The count of tombstones that only a single row may exceed. All tombstones of a batch count,
    /// even those after the row at which the sink stops.
    pub tombstone_threshold: Option<u64>,
}

/// Consecutive live rows. A row is identified by its index in the [columns](RowBatch::values).
pub struct RowBatch<'a> {
    pub(crate) source: &'a dyn BatchSource,
    /// Empty only if a merge has found no live row. No sink receives such a batch.
    pub(crate) rows: Range<usize>,
    pub(crate) selected: &'a [u32],
    pub(crate) is_filtered: bool,
    /// The class of every row of the source. Empty if all are plain, and for a page, whose replica
    /// has counted the tombstones.
    pub(crate) classes: &'a [EntryClass],
    pub(crate) tombstones: u32,
    /// Zero if the rows belong to the current partition.
    pub(crate) whole_partitions: usize,
    /// The hash of the rows and of the dead ones among them, if the read computes one.
    pub(crate) digest: u64,
    /// The last position that the batch covers in the current partition, if a dead row may have it.
    pub(crate) consumed_until: Option<&'a [u8]>,
}

impl<'a> RowBatch<'a> {
    /// Creates a batch of plain rows of the current partition.
    pub(crate) fn new(
        source: &'a dyn BatchSource,
        rows: Range<usize>,
        selected: &'a [u32],
        is_filtered: bool,
    ) -> RowBatch<'a> {
        RowBatch {
            source,
            rows,
            selected,
            is_filtered,
            classes: &[],
            tombstones: 0,
            whole_partitions: 0,
            digest: 0,
            consumed_until: None,
        }
    }

    /// Returns the number of rows, including those that the filter has rejected.
    pub fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the last row, which the filter may have rejected.
    pub fn last_row(&self) -> usize {
        self.rows.end - 1
    }

    /// Returns the rows that the filter has not rejected, in ascending order.
    pub fn selected(&self) -> &'a [u32] {
        self.selected
    }

    /// Returns whether all selected rows are certain to match the filter's row predicates.
    pub fn is_filtered(&self) -> bool {
        self.is_filtered
    }

    /// Returns whether the batch holds whole partitions without static rows, which the sink is not
    /// otherwise told about. If not, its rows belong to the sink's current partition.
    pub fn has_whole_partitions(&self) -> bool {
        self.whole_partitions > 0
    }

    /// See [`ColumnValues::values`].
    ///
    /// # Errors
    ///
    /// Like all methods that decode, fails if the block is malformed.
    pub fn values(&self, column: ColumnId) -> Result<&'a ColumnVector> {
        self.source.values(column)
    }

    /// Returns the columns and keys of the rows.
    pub fn columns(&self) -> &'a dyn ColumnValues {
        self.source
    }

    /// See [`ColumnValues::key_bytes`].
    pub fn key_bytes(&self, row: usize) -> Result<&'a [u8]> {
        self.source.key_bytes(row)
    }

    /// Returns the partition key of a row, with its token.
    pub fn key(&self, row: usize) -> Result<PartitionKeyRef<'a>> {
        self.source.key(row)
    }

    /// Returns the clustering position of a row.
    pub fn position(&self, row: usize) -> Result<&'a [u8]> {
        self.source.position(row)
    }

    /// Returns a row as [`Sink::row`](super::Sink::row) would receive it.
    pub fn live_row<'b>(&'b self, row: usize, scratch: &'b mut [Vec<u8>; 2]) -> Result<RowRef<'b>> {
        let row = self.source.live_row(row, scratch)?;
        row.ok_or_else(|| Error::corrupt("a row of a column block differs from its kinds"))
    }

    pub(crate) fn unfiltered_row<'b>(
        &'b self,
        row: usize,
        scratch: &'b mut Vec<u8>,
    ) -> Result<UnfilteredRow<'b>> {
        scratch.clear();
        self.source.write_row(row, scratch)?;
        let position = self.position(row)?;
        let row = RowRef::parse(scratch)?;
        Ok(UnfilteredRow { position, row, covering: Deletion::NONE, is_last: false })
    }

    /// Divides the rows into runs of rejected ones, each with the selected ones that follow it. The
    /// first and the last of these ranges may be empty.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
        let runs = self.selected.chunk_by(|row, next| row + 1 == *next);
        let runs = runs.map(|run| run[0] as usize..run[0] as usize + run.len());
        let mut start = self.rows.start;
        runs.chain(std::iter::once(self.rows.end..self.rows.end)).map(move |selected| {
            let rejected = start..selected.start;
            start = selected.end;
            (rejected, selected)
        })
    }

    #[inline]
    pub(crate) fn tombstones_in(&self, rows: Range<usize>) -> u32 {
        if self.tombstones == 0 {
            return 0;
        }
        self.classes[rows].iter().filter_map(|class| class.tombstones()).sum()
    }

    #[inline]
    pub(crate) fn is_plain(&self, row: usize) -> bool {
        self.classes.get(row).is_none_or(|class| *class == EntryClass::Plain)
    }

    /// Returns the units of a budget that the batch takes.
    pub(super) fn cost(&self) -> u64 {
        let rejected = self.row_count() - self.selected.len();
        let units = self.selected.len() + rejected.div_ceil(REJECTED_ROWS_PER_UNIT);
        units as u64 + u64::from(self.tombstones)
    }
}

/// Returns those of the ascending `rows` of `columns` that `filter` does not reject, and whether they are
/// certain to match.
pub(crate) fn select_rows(
    filter: Option<&dyn RowFilter>,
    columns: &dyn ColumnValues,
    mut rows: Vec<u32>,
) -> Result<(Vec<u32>, bool)> {
    let Some(filter) = filter.filter(|_| !rows.is_empty()) else { return Ok((rows, true)) };
    let is_filtered = filter.select(columns, &mut rows)?;
    Ok((rows, is_filtered))
}

/// The most that the next batch may hold.
#[derive(Clone, Copy)]
pub(super) struct BatchLimit {
    pub(super) rows: usize,
    pub(super) tombstones: u64,
}

impl BatchLimit {
    pub(super) fn rows_for(budget: Budget) -> u64 {
        if budget.units < OVERRUN_UNITS_MIN { budget.units } else { BATCH_ROWS_MAX }
    }
}

/// The column blocks that a scan has visited, and how it has read its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockCounts {
    /// Column blocks scanned, including the skipped ones.
    pub scanned: u64,
    /// Column blocks whose bounds exclude every row. Of these, the scan decodes only the rows that
    /// it must merge with other sources.
    pub skipped: u64,
    /// All zero unless the read could use batches.
    pub rows: RowCounts,
}

/// The rows of a scan, live or not, by how it has read them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// Taken from the columns of a block.
    pub by_columns: u64,
    /// Taken apart, because they lie in a memtable or a row block.
    pub stored_as_rows: u64,
    /// Reconciled from several versions.
    pub merged: u64,
    /// Assembled from a column block, because a deletion affects them or one of their collections.
    pub irregular: u64,
    /// Passed on outside of batches.
    pub unbatched: u64,
}

/// The state shared by the cursors of one scan by columns.
pub(crate) struct ColumnScan {
    pub(super) time: ReadTime,
    pub(super) columns: ColumnSet,
    pub(super) dropped_columns: DroppedColumns,
    pub(super) filter: Option<Arc<dyn RowFilter>>,
    /// Whether batches are [merged](super::batch_merge) from all sources.
    pub(super) is_merging: bool,
    pub(super) takes_whole_partitions: bool,
    pub(super) tombstone_threshold: Option<u64>,
    pub(super) full_slice: PositionRange,
    pub(super) has_digest: bool,
    /// The first item that no batch may include.
    pub(super) end: Option<RowKey>,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(super) injected_fault: Option<crate::options::InjectedFault>,
    counts: Mutex<BlockCounts>,
    /// The work for the size of loaded rows that has not been charged yet.
    block_work: AtomicU64,
    unbatched_rows: AtomicU64,
}

impl ColumnScan {
    /// Returns `None` if `command` cannot, or gains nothing if it does, read by columns. `batches` are
    /// the options of its sink. `filter` applies if the command has none.
    pub(crate) fn new(
        command: &ReadCommand,
        ReadScope { time, dropped_columns, .. }: ReadScope<'_>,
        filter: Option<&Arc<dyn RowFilter>>,
        batches: Option<&BatchOptions>,
    ) -> Option<ColumnScan> {
        let filter = match &command.selection {
            RowSelection::All => filter,
            RowSelection::Filter(filter) if !uses_index(&**filter) => Some(filter),
            // These count only the tombstones of matching rows.
            RowSelection::Filter(_) | RowSelection::Listed(_) => return None,
        };
        let filter = batches.map_or(filter, |options| options.filter.as_ref());
        let filter = filter.filter(|filter| filter.has_row_predicates());
        let lists_columns = command.columns != ColumnSet::All;
        let is_merging = batches.is_some() && lists_columns;
        let is_worthwhile = match command.partitions {
            Partitions::Range { .. } => batches.is_some() || filter.is_some() || lists_columns,
            _ => is_merging,
        };
        if !is_worthwhile || !command.allows_batches() {
            return None;
        }
        Some(ColumnScan {
            time,
            columns: command.columns.clone(),
            dropped_columns: dropped_columns.clone(),
            filter: filter.cloned(),
            is_merging,
            takes_whole_partitions: is_merging
                && batches.is_some_and(|options| options.takes_whole_partitions)
                && command.slices.len() == 1,
            tombstone_threshold: batches.and_then(|options| options.tombstone_threshold),
            full_slice: PositionRange::full(),
            has_digest: false,
            end: None,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: None,
            counts: Mutex::default(),
            block_work: AtomicU64::new(0),
            unbatched_rows: AtomicU64::new(0),
        })
    }

    #[inline]
    pub(super) fn scope(&self) -> ReadScope<'_> {
        ReadScope {
            time: self.time,
            columns: &self.columns,
            dropped_columns: &self.dropped_columns,
        }
    }

    pub(super) fn record_loaded(&self, block: &ColumnBlock) {
        let bytes = block.row_block_bytes() as u64;
        self.counts.lock().scanned += u64::from(bytes > 0);
        if bytes >= SCAN_BYTES_PER_UNIT * block.entry_count() as u64 {
            self.block_work.fetch_add(bytes / SCAN_BYTES_PER_UNIT, Relaxed);
        }
    }

    pub(super) fn record_skipped(&self) {
        self.counts.lock().skipped += 1;
    }

    pub(super) fn record_batch(&self, added: RowCounts) {
        let rows = &mut self.counts.lock().rows;
        rows.by_columns += added.by_columns;
        rows.stored_as_rows += added.stored_as_rows;
        rows.merged += added.merged;
        rows.irregular += added.irregular;
    }

    /// One thread runs a scan at a time, so this needs no atomic addition.
    #[inline]
    pub(super) fn record_unbatched_row(&self) {
        self.unbatched_rows.store(self.unbatched_rows.load(Relaxed) + 1, Relaxed);
    }

    /// Like [`ColumnScan::record_unbatched_row`], it needs no atomic exchange.
    pub(super) fn take_block_work(&self) -> u64 {
        let units = self.block_work.load(Relaxed);
        self.block_work.store(0, Relaxed);
        units
    }

    pub(super) fn block_counts(&self) -> BlockCounts {
        let mut counts = *self.counts.lock();
        counts.rows.unbatched = self.unbatched_rows.load(Relaxed);
        counts
    }
}

/// A row that may contain tombstones, expired cells and shadowed cells.
#[derive(Clone, Copy)]
pub(crate) struct UnfilteredRow<'a> {
    pub(crate) position: &'a [u8],
    pub(crate) row: RowRef<'a>,
    /// The newest range or partition deletion that covers the row.
    pub(crate) covering: Deletion,
    /// Whether the row is known to be the last selected item of its partition.
    pub(crate) is_last: bool,
}
