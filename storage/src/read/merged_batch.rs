//! The result of a [merge of batches](super::batch_merge): rows of several blocks, as one batch.

use std::cell::OnceCell;
use std::ops::Range;

use smallvec::SmallVec;

use super::batch::{BatchSource, ColumnScan, ColumnValues, RowBatch, select_rows};
use super::batch_merge::BatchRows;
use super::scan_block::ScanBlock;
use super::source::MergeSource;
use crate::error::Result;
use crate::model::{ColumnId, ColumnSet, ColumnVector, PartitionKeyRef, RowRef};

/// The rows of a merge, in order. A column is gathered from their lanes when it is first used.
pub(super) struct MergedBatch<'a> {
    pub(super) rows: &'a BatchRows,
    scan: &'a ColumnScan,
    /// The block of each lane that has one.
    blocks: SmallVec<Option<&'a ScanBlock>, 8>,
    /// Whether each lane has rows that the filter may select.
    is_needed: SmallVec<bool, 8>,
    columns: Vec<(ColumnId, OnceCell<ColumnVector>)>,
    selection: OnceCell<(Vec<u32>, bool)>,
}

impl<'a> MergedBatch<'a> {
    pub(super) fn new(
        rows: &'a BatchRows,
        sources: &'a [MergeSource],
        scan: &'a ColumnScan,
    ) -> MergedBatch<'a> {
        let block = |source: &usize| sources.get(*source)?.scan_block();
        MergedBatch {
            rows,
            scan,
            blocks: rows.sources.iter().map(block).collect(),
            is_needed: SmallVec::new(),
            columns: Vec::new(),
            selection: OnceCell::new(),
        }
    }

    /// Returns the block and the entries, if the rows are consecutive ones of a single block.
    fn single_run(&self) -> Option<(&'a ScanBlock, Range<usize>)> {
        let slots = &self.rows.slots;
        let (first, last) = (slots.first()?, slots.last()?);
        let entries = first.row as usize..last.row as usize + 1;
        let is_one_lane = slots.iter().fold(true, |all, slot| all & (slot.lane == first.lane));
        self.blocks[first.lane as usize]
            .zip((is_one_lane && entries.len() == slots.len()).then_some(entries))
    }

    /// Applies the filter, and returns the batch. It may be empty.
    pub(super) fn select(&mut self) -> Result<RowBatch<'_>> {
        let rows = self.rows;
        let batch = match self.single_run() {
            Some((block, entries)) => block.batch(entries)?,
            None => self.gather()?,
        };
        let totals = &rows.totals;
        Ok(RowBatch {
            tombstones: totals.tombstones,
            whole_partitions: totals.partitions,
            digest: totals.digest,
            consumed_until: (totals.partitions == 0).then_some(&rows.last_position),
            ..batch
        })
    }

    fn gather(&mut self) -> Result<RowBatch<'_>> {
        let slots = &self.rows.slots;
        self.is_needed.resize(self.blocks.len(), false);
        for slot in slots {
            self.is_needed[slot.lane as usize] = true;
        }
        let mut has_excluded_rows = false;
        for (is_needed, block) in self.is_needed.iter_mut().zip(&self.blocks) {
            if *is_needed && block.map_or(Ok(false), ScanBlock::is_excluded)? {
                *is_needed = false;
                has_excluded_rows = true;
            }
        }
        let ColumnSet::Some(ids, _) = &self.scan.columns else {
            unreachable!("only a scan of listed columns merges batches");
        };
        self.columns.extend(ids.iter().map(|id| (*id, OnceCell::new())));
        let mut candidates: Vec<u32> = (0..slots.len() as u32).collect();
        if has_excluded_rows {
            candidates.retain(|row| self.is_needed[slots[*row as usize].lane as usize]);
        }
        let selection = select_rows(self.scan.filter.as_deref(), self, candidates)?;
        let (selected, is_filtered) = self.selection.get_or_init(|| selection);
        Ok(RowBatch::new(self, 0..slots.len(), selected, *is_filtered))
    }

    fn lane(&self, lane: usize) -> &dyn BatchSource {
        match self.blocks[lane] {
            Some(block) => block,
            None => &self.rows.loose,
        }
    }

    #[inline]
    fn locate(&self, row: usize) -> (&dyn BatchSource, usize) {
        let slot = self.rows.slots[row];
        (self.lane(slot.lane as usize), slot.row as usize)
    }
}

impl ColumnValues for MergedBatch<'_> {
    fn values(&self, column: ColumnId) -> Result<&ColumnVector> {
        let Ok(index) = self.columns.binary_search_by_key(&column, |(id, _)| *id) else {
            return Ok(ColumnVector::EMPTY);
        };
        let (_, gathered) = &self.columns[index];
        if let Some(values) = gathered.get() {
            return Ok(values);
        }
        let mut vectors = SmallVec::<&ColumnVector, 8>::new();
        for (lane, is_needed) in self.is_needed.iter().enumerate() {
            vectors.push(if *is_needed {
                self.lane(lane).values(column)?
            } else {
                ColumnVector::EMPTY
            });
        }
        let rows = self.rows.slots.iter().map(|slot| (slot.lane as usize, slot.row as usize));
        Ok(gathered.get_or_init(|| ColumnVector::interleave(&vectors, rows)))
    }

    fn key_bytes(&self, row: usize) -> Result<&[u8]> {
        let (lane, row) = self.locate(row);
        lane.key_bytes(row)
    }

    fn position(&self, row: usize) -> Result<&[u8]> {
        let (lane, row) = self.locate(row);
        lane.position(row)
    }
}

impl BatchSource for MergedBatch<'_> {
    fn check(&self) -> Result<()> {
        self.blocks.iter().flatten().try_for_each(|block| block.check())
    }

    fn key(&self, row: usize) -> Result<PartitionKeyRef<'_>> {
        let (lane, row) = self.locate(row);
        lane.key(row)
    }

    fn live_row<'a>(
        &'a self,
        row: usize,
        scratch: &'a mut [Vec<u8>; 2],
    ) -> Result<Option<RowRef<'a>>> {
        let (lane, row) = self.locate(row);
        lane.live_row(row, scratch)
    }
}
