//! Collects SSTable statistics during writing.

use std::sync::Arc;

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
    first: Option<PartitionKey>,
    /// Key of the latest partition, copied so that it does not pin a source block.
    last: Option<(Token, Vec<u8>)>,
    lowest: Vec<u8>,
    highest: Vec<u8>,
    has_position: bool,
    partition_bytes: u64,
    /// Cell count before the current partition.
    cells_before: u64,
    sizes: PartitionSizes,
    /// Hash of the current partition's key.
    hash: PartitionHash,
    row_sketch: RowSketch,
}

impl StatsCollector {
    /// Starts a partition. `key_hash` is the Murmur3 token of its key.
    pub(super) fn partition(
        &mut self,
        key: PartitionKeyRef<'_>,
        key_hash: Token,
        deletion: Deletion,
        static_row: Option<&[u8]>,
    ) -> Result<()> {
        self.stats.partitions += 1;
        if self.first.is_none() {
            self.first = Some(key.to_key());
        }
        let last = self.last.get_or_insert_with(|| (key.token, Vec::new()));
        last.0 = key.token;
        last.1.clear();
        last.1.extend_from_slice(key.key);
        self.partition_bytes = 0;
        self.cells_before = self.stats.cells;
        self.hash = PartitionHash::from_token(key_hash);
        if !deletion.is_none() {
            self.stats.partition_deletions += 1;
            self.deletion(deletion);
        }
        if let Some(row) = static_row {
            self.stats.static_rows += 1;
            self.row_sketch.add(self.hash, &[]);
            self.cells(row)?;
        }
        Ok(())
    }

    /// Records a row of the current partition.
    pub(super) fn row(&mut self, position: &[u8], row: &[u8]) -> Result<()> {
        self.stats.rows += 1;
        self.row_sketch.add(self.hash, position);
        self.position(position);
        self.partition_bytes += (position.len() + row.len()) as u64;
        self.stats.largest_row_bytes = self.stats.largest_row_bytes.max(row.len() as u64);
        self.cells(row)
    }

    /// Records a range tombstone marker of the current partition.
    pub(super) fn marker(&mut self, position: &[u8], after: Deletion) {
        self.stats.markers += 1;
        self.position(position);
        self.partition_bytes += position.len() as u64;
        // Count a range tombstone only at its opening marker.
        if !after.is_none() {
            self.deletion(after);
        }
    }

    /// Ends the current partition.
    pub(super) fn end_partition(&mut self) {
        let largest = &mut self.stats.largest_partition_bytes;
        *largest = self.partition_bytes.max(*largest);
        self.sizes.add(self.partition_bytes, self.stats.cells - self.cells_before);
    }

    /// Records the uncompressed size of a data block.
    pub(super) fn content(&mut self, bytes: usize) {
        self.stats.content_bytes += bytes as u64;
    }

    /// Returns the collected statistics.
    pub(super) fn finish(mut self) -> (SsTableStats, PartitionSizes) {
        let last = |(token, key): (_, Vec<u8>)| PartitionKey { token, key: Slice::from(key) };
        self.stats.keys = self.first.take().zip(self.last.take().map(last));
        if self.has_position {
            self.stats.positions = Some((Slice::copy(&self.lowest), Slice::copy(&self.highest)));
        }
        self.stats.row_sketch = Arc::new(self.row_sketch);
        (self.stats, self.sizes)
    }

    fn position(&mut self, position: &[u8]) {
        if !self.has_position {
            self.has_position = true;
            self.lowest.extend_from_slice(position);
            self.highest.extend_from_slice(position);
        } else if position < self.lowest.as_slice() {
            self.lowest.clear();
            self.lowest.extend_from_slice(position);
        } else if position > self.highest.as_slice() {
            self.highest.clear();
            self.highest.extend_from_slice(position);
        }
    }

    fn timestamp(&mut self, timestamp: i64) {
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
        stats.drop_times.add(local_deletion_time, 1);
    }

    fn deletion(&mut self, deletion: Deletion) {
        self.timestamp(deletion.timestamp);
        self.record_deletion_time(deletion.local_deletion_time);
    }

    fn cells(&mut self, row: &[u8]) -> Result<()> {
        let row = RowRef::parse(row)?;
        if let Some(liveness) = row.liveness() {
            self.timestamp(liveness.timestamp);
            if liveness.ttl == 0 {
                self.record_no_expiry();
            } else {
                self.stats.expiring += 1;
                self.record_deletion_time(liveness.expiry);
            }
        }
        if !row.deletion().is_none() {
            self.stats.row_deletions += 1;
            self.deletion(row.deletion());
        }
        for entry in row.entries() {
            match entry? {
                Entry::ColumnDeletion(_, deletion) => {
                    self.stats.column_deletions += 1;
                    self.deletion(deletion);
                }
                Entry::Cell(cell) => {
                    self.stats.cells += 1;
                    self.timestamp(cell.timestamp);
                    // A tombstone shadows each counter shard separately.
                    if cell.kind == CellKind::Counter
                        && let Some((oldest, _)) = counter::clocks(cell.value)?
                    {
                        self.timestamp(oldest);
                    }
                    self.cell_kind(cell.kind);
                }
            }
        }
        Ok(())
    }

    fn cell_kind(&mut self, kind: CellKind) {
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
