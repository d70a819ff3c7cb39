//! Per-table stats.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::{EngineInner, Table, TableLatencies};
use crate::compaction::{CompactionPlanner, candidate};
use crate::model::{PartitionLabel, TableId, Token};
use crate::sstable::{
    BlockAccess, BlockingAccess, CacheAccess, PartitionSizes, RowSketch, SizeEstimate,
};

/// Size and activity stats for one table.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableStats {
    /// Heap bytes of all memtables, including those being flushed.
    pub memtable_bytes: u64,
    /// Number of memtables, including the active one.
    pub memtables: u64,
    /// Number of SSTables.
    pub sstables: u64,
    /// Number of SSTables known to be corrupt or unreadable.
    pub corrupt_sstables: u64,
    /// Total SSTable size on disk.
    pub sstable_bytes: u64,
    /// Total size of the secondary index files.
    pub index_file_bytes: u64,
    /// Partitions, summed over all SSTables.
    pub partitions: u64,
    /// Rows, summed over all SSTables.
    pub rows: u64,
    /// Tombstones of all kinds, summed over all SSTables.
    pub tombstones: u64,
    /// Estimated fraction (0 to 1) of SSTable contents that are purgeable tombstones.
    pub droppable_ratio: f64,
    /// Estimated number of tombstones that are older than `gc_grace_seconds` but wait for a repair.
    pub tombstones_awaiting_repair: u64,
    /// Memory that Bloom filters occupy in the block cache.
    pub filter_bytes: u64,
    /// Memory that the SSTables' index blocks and summaries occupy in the block cache.
    pub index_bytes: u64,
    /// Size of the largest partition in any SSTable.
    pub largest_partition_bytes: u64,
    /// Estimated number of pending compactions.
    pub compactions_pending: u64,
    /// Input bytes of running compactions.
    pub compacting_bytes: u64,
    /// Estimated part of `compacting_bytes` already processed.
    pub compacting_bytes_done: u64,
    /// Point reads started since the engine was opened.
    pub reads: u64,
    /// Range scans started since the engine was opened.
    pub scans: u64,
    /// Writes since the engine was opened.
    pub writes: u64,
    /// The rows in those writes. The update of a partition counts as at least one.
    pub rows_written: u64,
    /// The updates among them that deleted a partition or a range of rows.
    pub range_deletions: u64,
}

impl TableStats {
    /// Returns the total size of the SSTables and their index files.
    pub fn disk_bytes(&self) -> u64 {
        self.sstable_bytes + self.index_file_bytes
    }

    /// Returns the number of memtables that wait for a flush or are being flushed.
    pub fn pending_flushes(&self) -> u64 {
        self.memtables.saturating_sub(1)
    }
}

/// The sizes and latencies of an engine's tables, from
/// [`Engine::statistics`](super::Engine::statistics).
#[derive(Clone, Copy)]
pub struct Statistics<'a> {
    pub(super) inner: &'a EngineInner,
}

impl Statistics<'_> {
    /// Returns the sum of [`TableStats::disk_bytes`] over all tables, without the other statistics.
    pub fn disk_bytes(self) -> u64 {
        let mut bytes = 0;
        for table in self.inner.tables.load_full().values() {
            let view = table.view.load();
            bytes += view.unreadable.iter().map(|file| file.file_bytes).sum::<u64>();
            for file in view.sstables() {
                bytes += file.file_bytes();
                bytes += file.index_file().map_or(0, |index| index.sstable.file_bytes());
            }
        }
        bytes
    }

    /// Returns the file names and sizes of a table's SSTables.
    pub fn table_files(self, table: TableId) -> Vec<(String, u64)> {
        let Ok(table) = self.inner.tables.get(table) else { return Vec::new() };
        let view = table.view.load();
        let readable = view.sstables().iter().map(|file| (file.id(), file.file_bytes()));
        let unreadable = view.unreadable.iter().map(|file| (file.id, file.file_bytes));
        let name = |(id, bytes)| (crate::sstable::file_name(id), bytes);
        readable.chain(unreadable).map(name).collect()
    }

    /// Returns the highest write timestamp in a table's memtables and readable SSTables, or
    /// `i64::MIN` if it has none.
    pub fn max_timestamp(self, table: TableId) -> i64 {
        let Ok(table) = self.inner.tables.get(table) else { return i64::MIN };
        let view = table.view.load();
        let in_memory = view.handles().map(|handle| handle.memtable.max_timestamp());
        let on_disk = view.sstables().iter().map(|file| file.stats().max_timestamp);
        in_memory.chain(on_disk).max().unwrap_or(i64::MIN)
    }

    /// Returns [`TableStats::sstable_bytes`] without visiting every SSTable, or 0 if the table does
    /// not exist.
    pub fn sstable_bytes(self, table: TableId) -> u64 {
        let Ok(table) = self.inner.tables.get(table) else { return 0 };
        let view = table.view.load();
        view.sstables.bytes() + view.unreadable.iter().map(|file| file.file_bytes).sum::<u64>()
    }

    /// Returns a table's stats, or `None` if it does not exist. This examines every SSTable.
    pub fn table_stats(self, table: TableId) -> Option<TableStats> {
        self.inner.tables.get(table).ok().map(|table| table_stats(self.inner, &table))
    }

    /// Returns a table's recent operation latencies.
    pub fn table_latencies(self, table: TableId) -> Option<TableLatencies> {
        let now = self.inner.clock.monotonic();
        self.inner.tables.get(table).ok().map(|table| table.operations.latencies(now))
    }

    /// Estimates the table's cumulative partition count and size up to each token, without waiting
    /// for the disk. An SSTable whose summary is not in memory is assumed to be uniform.
    pub fn size_estimates(self, table: TableId, tokens: &[Token]) -> Option<Vec<SizeEstimate>> {
        let blocks = CacheAccess::new(&self.inner.cache);
        self.inner.tables.get(table).ok().map(|table| size_estimates(&table, tokens, &blocks))
    }

    /// Estimates the bytes that one row adds to [`Statistics::size_estimates`]. Returns `None` if
    /// the table has no rows.
    pub fn mean_row_bytes(self, table: TableId) -> Option<f64> {
        let view = self.inner.tables.get(table).ok()?.view.load_full();
        let mut rows = 0.0;
        let mut bytes = 0.0;
        for sstable in view.sstables() {
            rows += sstable.stats().rows as f64;
            bytes += sstable.stats().uncompressed_bytes as f64;
        }
        for memtable in view.memtables().filter(|memtable| !memtable.is_empty()) {
            rows += memtable.estimate_rows();
            bytes += memtable.bytes() as f64;
        }
        (rows > 0.0).then(|| bytes / rows)
    }

    /// Like [`Statistics::size_estimates`], but blocks on disk I/O to read the summaries.
    pub fn size_estimates_blocking(
        self,
        table: TableId,
        tokens: &[Token],
    ) -> Option<Vec<SizeEstimate>> {
        let blocks = BlockingAccess::new(Some(&self.inner.cache));
        self.inner.tables.get(table).ok().map(|table| size_estimates(&table, tokens, &blocks))
    }

    /// Returns the table's partition size distribution. A partition counts once per SSTable that
    /// contains it. Blocks on disk I/O, and omits the SSTables that turn out to be corrupt.
    pub fn partition_sizes(self, table: TableId) -> Option<PartitionSizes> {
        let table = self.inner.tables.get(table).ok()?;
        let mut sizes = PartitionSizes::default();
        for sstable in table.view.load_full().sstables() {
            match sstable.sizes() {
                Ok(sstable_sizes) => sizes.merge(&sstable_sizes),
                Err(error) => drop(table.report_error(error)),
            }
        }
        Some(sizes)
    }

    /// Returns the largest partitions of each SSTable with their uncompressed sizes in bytes, summed
    /// across SSTables. The sums include overwritten rows and omit parts below 1 MiB. Blocks on
    /// disk I/O, and omits the SSTables that turn out to be corrupt.
    pub fn large_partitions(self, table: TableId) -> BTreeMap<PartitionLabel, u64> {
        let mut sizes = BTreeMap::<_, u64>::new();
        let Ok(table) = self.inner.tables.get(table) else { return sizes };
        for sstable in table.view.load_full().sstables() {
            let largest = sstable.largest_partitions().map_err(|error| table.report_error(error));
            for (partition, bytes) in largest.unwrap_or_default() {
                let size = sizes.entry(partition).or_default();
                *size = size.saturating_add(bytes);
            }
        }
        sizes
    }
}

fn size_estimates(table: &Table, tokens: &[Token], blocks: &dyn BlockAccess) -> Vec<SizeEstimate> {
    let view = table.view.load();
    let mut estimates = vec![SizeEstimate::default(); tokens.len()];
    // Overwritten rows appear in several files. The row sketches estimate the overlap.
    let mut merged_sketch = RowSketch::default();
    let mut total_rows = 0.0;
    for sstable in view.sstables() {
        sstable.add_estimates(blocks, tokens, &mut estimates);
        let sketch = sstable.stats().row_sketch.unpack();
        total_rows += sketch.count();
        merged_sketch.merge(&sketch);
    }
    if view.sstables().len() > 1 && total_rows > 0.0 {
        let distinct_ratio = (merged_sketch.count() / total_rows).min(1.0);
        for estimate in &mut estimates {
            estimate.partitions *= distinct_ratio;
            estimate.bytes *= distinct_ratio;
        }
    }
    for memtable in view.memtables().filter(|memtable| !memtable.is_empty()) {
        let mean_partition_bytes = memtable.bytes() as f64 / memtable.partitions().max(1) as f64;
        for (estimate, token) in estimates.iter_mut().zip(tokens) {
            let partitions = memtable.partitions_until(*token);
            estimate.partitions += partitions;
            estimate.bytes += partitions * mean_partition_bytes;
        }
    }
    estimates
}

fn table_stats(inner: &EngineInner, table: &Table) -> TableStats {
    let planner = CompactionPlanner::new(inner, table);
    let view = table.view.load();
    let operations = &table.operations;
    let mut stats = TableStats {
        sstables: (view.sstables().len() + view.unreadable.len()) as u64,
        corrupt_sstables: table.corrupt_sstables().len() as u64,
        sstable_bytes: view.unreadable.iter().map(|file| file.file_bytes).sum(),
        reads: operations.reads.count.get(),
        scans: operations.scans.count.get(),
        writes: operations.writes.count.get(),
        rows_written: operations.writes.count.get()
            + operations.extra_rows_written.load(Ordering::Relaxed),
        range_deletions: operations.range_deletions.load(Ordering::Relaxed),
        ..TableStats::default()
    };
    for memtable in view.memtables() {
        stats.memtables += 1;
        stats.memtable_bytes += memtable.bytes() as u64;
    }
    let mut candidates = Vec::new();
    let mut droppable_bytes = 0.0;
    for sstable in view.sstables() {
        stats.sstable_bytes += sstable.file_bytes();
        stats.index_file_bytes += sstable.index_file().map_or(0, |file| file.sstable.file_bytes());
        stats.partitions += sstable.stats().partitions;
        stats.rows += sstable.stats().rows;
        let largest = sstable.stats().largest_partition_bytes;
        stats.largest_partition_bytes = stats.largest_partition_bytes.max(largest);
        stats.tombstones += sstable.stats().tombstones();
        let cached = inner.cache.table_usage(sstable.handle());
        stats.filter_bytes += cached.filter_bytes;
        stats.index_bytes += cached.index_bytes;
        stats.tombstones_awaiting_repair += planner.tombstones_awaiting_repair(sstable);
        let ratio = planner.purgeable_ratio(sstable);
        droppable_bytes += ratio * sstable.file_bytes() as f64;
        candidates.push(candidate(sstable));
    }
    stats.droppable_ratio = droppable_bytes / stats.sstable_bytes.max(1) as f64;
    for progress in &table.compactions().running {
        stats.compacting_bytes += progress.bytes_total;
        stats.compacting_bytes_done += progress.bytes_completed();
    }
    let now = inner.purge_clock.now().seconds;
    stats.compactions_pending = planner.strategy().pending_compactions(&candidates, now) as u64;
    stats
}
