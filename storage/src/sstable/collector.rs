//! Collects SSTable statistics during writing.

use std::sync::Arc;

use super::format::columns::ColumnMask;
use super::format::histogram::HistogramBuilder;
use super::format::largest::LargestPartitions;
use super::format::sizes::PartitionSizes;
use super::format::sketch::{PartitionHash, RowSketch};
use super::format::stats::SsTableStats;
use crate::error::Result;
use crate::model::{
    CellKind, Deletion, Entry, PartitionKey, PartitionKeyRef, RowRef, Slice, Token, counter,
};

/// Accumulates statistics over partitions supplied in key order.
#[derive(Default)]
pub(super) struct StatsCollector {
    stats: SsTableStats,
    first_key: Option<PartitionKey>,
    /// Key of the latest partition, copied so that it does not pin a source block.
    last_key: Option<(Token, Vec<u8>)>,
    /// The lowest and the highest position.
    positions: Option<(Vec<u8>, Vec<u8>)>,
    partition_bytes: u64,
    /// Cell count before the current partition.
    cells_before: u64,
    sizes: PartitionSizes,
    pub(super) largest: LargestPartitions,
    /// Hash of the current partition's key.
    partition_hash: PartitionHash,
    row_sketch: RowSketch,
    drop_times: HistogramBuilder,
    columns: ColumnMask,
    /// Whether an entry is not represented in `columns`.
    has_other_columns: bool,
}

impl StatsCollector {
    /// Starts a partition. `key_hash` is the Murmur3 token of its key.
    pub(super) fn start_partition(
        &mut self,
        key: PartitionKeyRef<'_>,
        key_hash: Token,
        deletion: Deletion,
        static_row: Option<&[u8]>,
    ) -> Result<()> {
        self.stats.partitions += 1;
        if self.first_key.is_none() {
            self.first_key = Some(key.to_key());
        }
        let last_key = self.last_key.get_or_insert_with(|| (key.token, Vec::new()));
        last_key.0 = key.token;
        last_key.1.clear();
        last_key.1.extend_from_slice(key.key);
        self.partition_bytes = 0;
        self.cells_before = self.stats.cells;
        self.partition_hash = PartitionHash::from_token(key_hash);
        if !deletion.is_none() {
            self.stats.partition_deletions += 1;
            self.record_deletion(deletion);
        }
        if let Some(row) = static_row {
            self.stats.static_rows += 1;
            self.row_sketch.add(self.partition_hash, &[]);
            self.stats.largest_row_bytes = self.stats.largest_row_bytes.max(row.len() as u64);
            self.record_cells(row)?;
        }
        Ok(())
    }

    /// Records a row of the current partition.
    pub(super) fn record_row(&mut self, position: &[u8], row: &[u8]) -> Result<()> {
        self.stats.rows += 1;
        self.row_sketch.add(self.partition_hash, position);
        self.record_position(position);
        self.partition_bytes += (position.len() + row.len()) as u64;
        self.stats.largest_row_bytes = self.stats.largest_row_bytes.max(row.len() as u64);
        self.record_cells(row)
    }

    /// Records a range tombstone marker of the current partition.
    pub(super) fn record_marker(&mut self, position: &[u8], after: Deletion) {
        self.stats.markers += 1;
        self.record_position(position);
        self.partition_bytes += position.len() as u64;
        // Count a range tombstone only at its opening marker.
        if !after.is_none() {
            self.record_deletion(after);
        }
    }

    /// Ends the current partition.
    pub(super) fn end_partition(&mut self) {
        let largest_bytes = &mut self.stats.largest_partition_bytes;
        *largest_bytes = self.partition_bytes.max(*largest_bytes);
        self.sizes.add(self.partition_bytes, self.stats.cells - self.cells_before);
        if let Some((token, key)) = &self.last_key {
            self.largest.add(PartitionKeyRef { token: *token, key }, self.partition_bytes);
        }
    }

    /// Records the uncompressed size of a data block.
    pub(super) fn record_block_size(&mut self, bytes: usize) {
        self.stats.uncompressed_bytes += bytes as u64;
    }

    /// Returns the columns of the rows, if the SSTable contains nothing else.
    pub(super) fn columns(&self) -> Option<ColumnMask> {
        let SsTableStats { static_rows, partition_deletions, markers, row_deletions, .. } =
            self.stats;
        let has_only_rows = [static_rows, partition_deletions, markers, row_deletions] == [0; 4];
        (has_only_rows && !self.has_other_columns).then_some(self.columns)
    }

    /// Returns the collected statistics.
    pub(super) fn finish(mut self) -> (SsTableStats, PartitionSizes) {
        let to_key = |(token, key): (_, Vec<u8>)| PartitionKey { token, key: Slice::from(key) };
        self.stats.keys = self.first_key.take().zip(self.last_key.take().map(to_key));
        debug_assert_eq!(
            self.stats.keys.is_some(),
            self.stats.partitions > 0,
            "a file with data has a token range"
        );
        debug_assert!(
            self.stats.keys.as_ref().is_none_or(|(first, last)| first <= last),
            "partitions arrive in key order"
        );
        debug_assert!(
            self.stats.rows + self.stats.markers == 0 || self.positions.is_some(),
            "a slice read skips a file only by the positions that it holds"
        );
        self.stats.positions = self.positions.map(|(min, max)| (min.into(), max.into()));
        self.stats.row_sketch = Arc::new(self.row_sketch.pack());
        self.stats.drop_times = self.drop_times.finish();
        (self.stats, self.sizes)
    }

    fn record_position(&mut self, position: &[u8]) {
        match &mut self.positions {
            None => self.positions = Some((position.to_vec(), position.to_vec())),
            Some((min, _)) if position < min.as_slice() => position.clone_into(min),
            Some((_, max)) if position > max.as_slice() => position.clone_into(max),
            Some(_) => {}
        }
    }

    fn record_timestamp(&mut self, timestamp: i64) {
        self.stats.min_timestamp = self.stats.min_timestamp.min(timestamp);
        self.stats.max_timestamp = self.stats.max_timestamp.max(timestamp);
    }

    fn record_no_expiry(&mut self) {
        self.stats.max_local_deletion_time = i64::MAX;
    }

    fn record_deletion_time(&mut self, local_deletion_time: i64) {
        let stats = &mut self.stats;
        stats.min_local_deletion_time = stats.min_local_deletion_time.min(local_deletion_time);
        stats.max_local_deletion_time = stats.max_local_deletion_time.max(local_deletion_time);
        self.drop_times.add(local_deletion_time, 1);
    }

    fn record_deletion(&mut self, deletion: Deletion) {
        self.record_timestamp(deletion.timestamp);
        self.record_deletion_time(deletion.local_deletion_time);
    }

    fn record_cells(&mut self, row: &[u8]) -> Result<()> {
        let row = RowRef::parse(row)?;
        if let Some(liveness) = row.liveness() {
            self.columns.add(ColumnMask::LIVENESS);
            self.record_timestamp(liveness.timestamp);
            if liveness.ttl == 0 {
                self.record_no_expiry();
            } else {
                self.stats.expiring += 1;
                self.record_deletion_time(liveness.expiry);
            }
        }
        if !row.deletion().is_none() {
            self.stats.row_deletions += 1;
            self.record_deletion(row.deletion());
        }
        for entry in row.entries() {
            let entry = entry?;
            match ColumnMask::of(&entry) {
                Some(column) => self.columns.add(column),
                None => self.has_other_columns = true,
            }
            match entry {
                Entry::ColumnDeletion(_, deletion) => {
                    self.stats.column_deletions += 1;
                    self.record_deletion(deletion);
                }
                Entry::Cell(cell) => {
                    self.stats.cells += 1;
                    self.record_timestamp(cell.timestamp);
                    // A tombstone shadows each counter shard separately.
                    if cell.kind == CellKind::Counter
                        && let Some((oldest, _)) = counter::timestamps(cell.value)?
                    {
                        self.record_timestamp(oldest);
                    }
                    self.record_cell_kind(cell.kind);
                }
            }
        }
        Ok(())
    }

    fn record_cell_kind(&mut self, kind: CellKind) {
        match kind {
            CellKind::Live => self.record_no_expiry(),
            CellKind::Counter => {
                self.stats.counters += 1;
                self.record_no_expiry();
            }
            CellKind::Expiring { expiry, .. } => {
                self.stats.expiring += 1;
                self.record_deletion_time(expiry);
            }
            CellKind::Tombstone { local_deletion_time: time }
            | CellKind::CounterTombstone { local_deletion_time: time }
            | CellKind::Expired { expiry: time, .. } => {
                self.stats.cell_tombstones += 1;
                self.record_deletion_time(time);
            }
        }
    }
}
