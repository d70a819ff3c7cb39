//! A data block as one scan sees it: by columns, and masked by the scan's time and dropped columns.

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::batch::{BatchLimit, BatchSource, ColumnScan, ColumnValues, RowBatch, select_rows};
use crate::error::{Error, Result};
use crate::model::position::{AFTER, BEFORE};
use crate::model::{
    ColumnId, ColumnVector, Deletion, PartitionKeyRef, RowRef, Token, ValueBounds, live_row_ref,
    row_digest,
};
use crate::sstable::{BlockMask, BlockRef, ColumnBlock, EntryClass, SsTable, partition_point};

/// What a deletion does to a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    Nothing,
    /// It may shadow a part of the row.
    Part,
    Everything,
}

/// See the module documentation. What it computes for all entries, it computes when first asked.
pub(super) struct ScanBlock {
    pub(super) columns: ColumnBlock,
    table: Arc<SsTable>,
    pub(super) block_ref: BlockRef,
    scan: Arc<ColumnScan>,
    mask: BlockMask,
    /// Whether every entry is a live row without tombstones.
    pub(super) is_all_live: bool,
    is_excluded: OnceCell<bool>,
    /// The result of [`select_rows`].
    selection: OnceCell<(Vec<u32>, bool)>,
    tokens: OnceCell<Vec<Token>>,
    timestamp_bounds: OnceCell<Vec<(i64, i64)>>,
    digests: OnceCell<Vec<u64>>,
    first_error: OnceCell<CodecError>,
}

/// Like [`OnceCell::get_or_init`], for a computation that can fail.
#[inline(always)]
fn get_or_compute<T>(cell: &OnceCell<T>, compute: impl FnOnce() -> Result<T>) -> Result<&T> {
    if let Some(value) = cell.get() {
        return Ok(value);
    }
    let value = compute()?;
    Ok(cell.get_or_init(|| value))
}

impl ScanBlock {
    pub(super) fn new(
        mut columns: ColumnBlock,
        table: Arc<SsTable>,
        block_ref: BlockRef,
        scan: Arc<ColumnScan>,
    ) -> Result<ScanBlock> {
        scan.record_loaded(&columns);
        columns.select(&scan.columns);
        let mask = columns.mask(scan.time, &scan.dropped_columns);
        let mask = mask.map_err(|error| table.block_error(block_ref, error))?;
        Ok(ScanBlock {
            is_all_live: mask.classes.iter().all(|class| class.tombstones() == Some(0)),
            columns,
            table,
            block_ref,
            scan,
            mask,
            is_excluded: OnceCell::new(),
            selection: OnceCell::new(),
            tokens: OnceCell::new(),
            timestamp_bounds: OnceCell::new(),
            digests: OnceCell::new(),
            first_error: OnceCell::new(),
        })
    }

    /// Adds the block's location to an error.
    #[inline(always)]
    pub(super) fn locate<T>(&self, result: Result<T, CodecError>) -> Result<T> {
        result.map_err(|error| self.record_error(error))
    }

    #[cold]
    fn record_error(&self, error: CodecError) -> Error {
        self.table.block_error(self.block_ref, *self.first_error.get_or_init(|| error))
    }

    pub(super) fn partition_key(&self, partition: usize) -> Result<PartitionKeyRef<'_>> {
        match self.tokens.get() {
            Some(tokens) => {
                let key = self.locate(self.columns.key_bytes(partition))?;
                Ok(PartitionKeyRef { token: tokens[partition], key })
            }
            None => self.locate(self.columns.key(partition)),
        }
    }

    pub(super) fn tokens(&self) -> Result<&[Token]> {
        let compute = || {
            let mut tokens = Vec::with_capacity(self.columns.partition_count());
            for partition in 0..self.columns.partition_count() {
                tokens.push(self.partition_key(partition)?.token);
            }
            Ok(tokens)
        };
        Ok(get_or_compute(&self.tokens, compute)?)
    }

    #[inline]
    pub(super) fn class(&self, entry: usize) -> EntryClass {
        self.mask.classes.get(entry).copied().unwrap_or(EntryClass::Plain)
    }

    /// Returns what `deletion` does to the row at `entry`.
    #[inline]
    pub(super) fn coverage(&self, entry: usize, deletion: Deletion) -> Result<Coverage> {
        #[cfg(any(test, feature = "fault-injection"))]
        if self.scan.injected_fault == Some(crate::options::InjectedFault::IgnoreCoveringDeletion) {
            return Ok(Coverage::Nothing);
        }
        let compute = || self.locate(self.columns.timestamp_bounds());
        let (min, max) = get_or_compute(&self.timestamp_bounds, compute)?[entry];
        // A tombstone that is one microsecond newer than the deletion does not count.
        let margin = i64::from(self.class(entry) != EntryClass::Plain);
        Ok(if !deletion.deletes(min.saturating_sub(margin)) {
            Coverage::Nothing
        } else if max < i64::MAX && deletion.deletes(max) {
            Coverage::Everything
        } else {
            Coverage::Part
        })
    }

    /// Returns the digest of each row that is not [irregular](EntryClass::Irregular), under no deletion.
    pub(super) fn digests(&self) -> Result<&[u64]> {
        let scope = self.scan.scope();
        let compute = || {
            let by_columns =
                self.locate(self.columns.digests(scope.time, scope.dropped_columns))?;
            let mut digests = Vec::with_capacity(by_columns.len());
            let [mut stored, mut scratch] = [Vec::new(), Vec::new()];
            for (entry, digest) in by_columns.into_iter().enumerate() {
                if digest.is_some() || self.class(entry) == EntryClass::Irregular {
                    digests.push(digest.unwrap_or(0));
                    continue;
                }
                let key = self.key_bytes(entry)?;
                let position = self.position(entry)?;
                let row = RowRef::parse(self.locate(self.columns.row(entry, &mut stored))?)?;
                digests.push(row_digest(key, position, row, Deletion::NONE, scope, &mut scratch)?);
            }
            Ok(digests)
        };
        Ok(get_or_compute(&self.digests, compute)?)
    }

    /// Returns whether a partition has more entries in the next block.
    #[inline]
    pub(super) fn continues(&self, partition: usize) -> bool {
        partition + 1 == self.columns.partition_count() && self.columns.continues()
    }

    /// Returns the first of `entries` that is at or after `position`.
    pub(super) fn lower_bound(&self, entries: Range<usize>, position: &[u8]) -> Result<usize> {
        // The usual cases decode no positions.
        if entries.is_empty() || position == [BEFORE] {
            return Ok(entries.start);
        }
        let last = entries.end - 1;
        let is_row = self.class(last) != EntryClass::Irregular;
        if is_row && position == [AFTER] || self.position(last)? < position {
            return Ok(entries.end);
        }
        partition_point(entries.start..last, |entry| Ok(self.position(entry)? < position))
    }

    /// Returns the end of the leading live rows of `entries` that fit `limit`, and their tombstones.
    pub(super) fn live_run_end(&self, entries: Range<usize>, limit: BatchLimit) -> (usize, u32) {
        if self.is_all_live {
            return (entries.end.min(entries.start + limit.rows), 0);
        }
        let mut end = entries.start;
        let mut total = 0;
        for class in self.mask.classes[entries].iter().take(limit.rows) {
            match class.tombstones() {
                Some(tombstones) if u64::from(total + tombstones) <= limit.tombstones => {
                    total += tombstones
                }
                _ => break,
            }
            end += 1;
        }
        (end, total)
    }

    /// Returns whether the bounds of the block show that none of its rows matches, unless another
    /// source changes it.
    pub(super) fn is_excluded(&self) -> Result<bool> {
        let Some(filter) = &self.scan.filter else { return Ok(false) };
        let compute = || {
            let is_excluded = filter.excludes(self)?;
            if is_excluded {
                self.scan.record_skipped();
            }
            Ok(is_excluded)
        };
        get_or_compute(&self.is_excluded, compute).copied()
    }

    /// Returns the batch of the live `rows`, of the current partition and without tombstones.
    pub(super) fn batch(&self, rows: Range<usize>) -> Result<RowBatch<'_>> {
        let compute = || {
            if self.is_excluded()? {
                return Ok((Vec::new(), true));
            }
            let mut all = (0..self.columns.entry_count() as u32).collect::<Vec<_>>();
            if !self.is_all_live {
                all.retain(|entry| self.class(*entry as usize).tombstones().is_some());
            }
            select_rows(self.scan.filter.as_deref(), self, all)
        };
        let (selected, is_filtered) = get_or_compute(&self.selection, compute)?;
        let index_of = |entry: usize| selected.partition_point(|row| (*row as usize) < entry);
        let selected = &selected[index_of(rows.start)..index_of(rows.end)];
        Ok(RowBatch {
            classes: &self.mask.classes,
            ..RowBatch::new(self, rows, selected, *is_filtered)
        })
    }
}

impl ColumnValues for ScanBlock {
    fn values(&self, column: ColumnId) -> Result<&ColumnVector> {
        if !self.scan.columns.contains(column) {
            return Ok(ColumnVector::EMPTY);
        }
        match self.mask.live_values.iter().find(|(id, _)| *id == column) {
            Some((_, values)) => Ok(values),
            None => self.locate(self.columns.values(column)),
        }
    }

    fn bounds(&self, column: ColumnId) -> Result<Option<ValueBounds>> {
        self.locate(self.columns.bounds(column))
    }

    #[inline]
    fn key_bytes(&self, row: usize) -> Result<&[u8]> {
        self.locate(self.columns.key_bytes(self.columns.partition_of(row)))
    }

    #[inline]
    fn position(&self, row: usize) -> Result<&[u8]> {
        self.locate(self.columns.position(row))
    }
}

impl BatchSource for ScanBlock {
    fn check(&self) -> Result<()> {
        self.first_error.get().map_or(Ok(()), |error| Err(self.record_error(*error)))
    }

    fn key(&self, row: usize) -> Result<PartitionKeyRef<'_>> {
        self.partition_key(self.columns.partition_of(row))
    }

    fn live_row<'a>(
        &'a self,
        row: usize,
        scratch: &'a mut [Vec<u8>; 2],
    ) -> Result<Option<RowRef<'a>>> {
        let [stored, live] = scratch;
        let row = RowRef::parse(self.locate(self.columns.row(row, stored))?)?;
        Ok(live_row_ref(row, Deletion::NONE, self.scan.scope(), live)?.1)
    }

    fn write_row(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        self.locate(self.columns.write_row(row, out))
    }

    fn write_items(
        &self,
        rows: Range<usize>,
        tag: u8,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<usize> {
        self.locate(self.columns.write_items(rows, tag, bytes_max, out))
    }
}
