//! Passes rows to the consumer in batches, from one column block or from several sources.

use super::consumer::Consumer;
use super::{ScanDriver, SliceCursor};
use crate::error::Result;
use crate::model::PartitionHeader;
use crate::read::batch::{BatchLimit, RowCounts, SCAN_BYTES_PER_UNIT};
use crate::read::command::{Flow, PartitionProgress, Partitions};
use crate::read::merge::BatchRequest;
use crate::read::partition_rows::PartitionRows;
use crate::read::partitions::PartitionScanner;

/// The same, after a merge of batches has found a marker or a large row first.
const ITEMS_BEFORE_NEXT_BATCH: u32 = 4;

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Returns the largest batch after which the read need neither pause nor fail. The row at which
    /// it does is thus read alone.
    fn batch_limit(&mut self) -> BatchLimit {
        let scan = self.progress.column_scan.as_ref();
        let units = scan.map_or(0, |scan| scan.take_block_work());
        let scanned = self.consumer.tombstones().max;
        let threshold = scan.and_then(|scan| scan.tombstone_threshold).filter(|it| scanned <= *it);
        let tombstones_max = self.command.tombstones_max.min(threshold.unwrap_or(u64::MAX));
        self.access.budget.spend(units.saturating_mul(SCAN_BYTES_PER_UNIT / 64));
        self.progress.spend_work(units);
        // A row and its partition take one unit each.
        let work_rows = self.progress.work_remaining.saturating_sub(1) / 2;
        BatchLimit {
            rows: BatchLimit::rows_for(*self.access.budget).min(work_rows) as usize,
            tombstones: tombstones_max.saturating_sub(scanned),
        }
    }

    /// Passes the next rows of a slice to the consumer, if they form a batch.
    #[inline(never)]
    pub(super) fn read_batch(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
    ) -> Result<Option<Flow>> {
        let limit = self.batch_limit();
        let Some(scan) = &self.progress.column_scan else { return Ok(None) };
        if scan.is_merging {
            return self.read_merged_batch(header, rows, slices, limit);
        }
        if !header.deletion.is_none() || !slices.open_deletion.is_none() {
            return Ok(None);
        }
        let Some(batch) = rows.next_batch(&mut self.access.sources, limit)? else {
            return Ok(None);
        };
        scan.record_batch(RowCounts {
            by_columns: batch.row_count() as u64,
            ..RowCounts::default()
        });
        self.access.has_advanced = true;
        self.access.budget.spend(batch.cost());
        self.progress.spend_work(batch.row_count() as u64);
        self.consumer.batch(Some(header), &batch).map(Some)
    }

    fn read_merged_batch(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
        limit: BatchLimit,
    ) -> Result<Option<Flow>> {
        if slices.items_before_batch > 0 {
            slices.items_before_batch -= 1;
            return Ok(None);
        }
        let Some(scan) = &self.progress.column_scan.clone() else { return Ok(None) };
        let end = scan.end.as_ref().filter(|end| end.partition == header.key);
        let end = end.map(|end| end.position.as_bytes());
        let request =
            BatchRequest { scan, key: &header.key, slice: slices.slice(self.command), end, limit };
        let Some(merged) = rows.merge_batch(&mut self.access.sources, request)? else {
            if self.access.sources.missing.is_empty() {
                slices.items_before_batch = ITEMS_BEFORE_NEXT_BATCH;
            }
            return Ok(None);
        };
        slices.covered_items += merged.rows.totals.covered_rows;
        self.consume_merged(scan, Some(header), merged).map(Some)
    }

    /// Passes the current partition and the next ones to the consumer, if they form a batch.
    #[inline(never)]
    pub(super) fn read_whole_partitions(
        &mut self,
        partitions: &mut PartitionScanner,
    ) -> Result<Option<Flow>> {
        let (Some(scan), Partitions::Range { end, .. }, [slice]) =
            (&self.progress.column_scan.clone(), &self.command.partitions, &*self.command.slices)
        else {
            return Ok(None);
        };
        if self.progress.consumed.is_some() || !scan.takes_whole_partitions || slice.is_empty() {
            return Ok(None);
        }
        let limit = self.batch_limit();
        let Some(merged) =
            partitions.merge_partitions(scan, end, slice, &self.access.sources, limit)?
        else {
            return Ok(None);
        };
        self.progress.key.clone_from(&merged.rows.last_key);
        self.progress.consumed = Some(PartitionProgress::Complete);
        self.consume_merged(scan, None, merged).map(Some)
    }
}
