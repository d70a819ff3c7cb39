//! Estimates of partition distribution and size, computed without disk I/O.

use super::{EngineInner, Table};
use crate::model::Token;
use crate::sstable::{PartitionSizes, RowSketch, SizeEstimate};

impl EngineInner {
    /// Estimates the cumulative partition count and size up to each token.
    pub(super) fn extents(&self, table: &Table, tokens: &[Token]) -> Vec<SizeEstimate> {
        let view = table.view.load();
        let mut extents = vec![SizeEstimate::default(); tokens.len()];
        // Overwritten rows appear in several files. The row sketches estimate the overlap.
        let mut merged_sketch = RowSketch::default();
        let mut total_rows = 0.0;
        for sstable in view.sstables() {
            for (extent, token) in extents.iter_mut().zip(tokens) {
                let sstable_extent = sstable.estimate_up_to(*token);
                extent.partitions += sstable_extent.partitions;
                extent.bytes += sstable_extent.bytes;
            }
            total_rows += sstable.stats().row_sketch.count();
            merged_sketch.merge(&sstable.stats().row_sketch);
        }
        if view.sstables().len() > 1 && total_rows > 0.0 {
            let distinct_ratio = (merged_sketch.count() / total_rows).min(1.0);
            for extent in &mut extents {
                extent.partitions *= distinct_ratio;
                extent.bytes *= distinct_ratio;
            }
        }
        for memtable in view.memtables().filter(|memtable| !memtable.is_empty()) {
            let mean = memtable.bytes() as f64 / memtable.partitions().max(1) as f64;
            for (extent, token) in extents.iter_mut().zip(tokens) {
                let partitions = memtable.partitions_until(*token);
                extent.partitions += partitions;
                extent.bytes += partitions * mean;
            }
        }
        extents
    }

    /// Returns the partition size distribution. A partition counts once per SSTable that contains
    /// it.
    pub(super) fn partition_sizes(&self, table: &Table) -> PartitionSizes {
        let mut sizes = PartitionSizes::default();
        table.view.load().sstables().iter().for_each(|sstable| sizes.merge(sstable.sizes()));
        sizes
    }
}
