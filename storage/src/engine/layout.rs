//! Which format a table's SSTables have, and how well they compress.

use super::Engine;
use crate::BlockLayout;
use crate::model::TableId;
use crate::sstable::{ColumnSizes, SsTable, WriterOptions, file_name};

/// The sizes of a table's readable SSTables, before and after compression.
#[derive(Debug, Default)]
pub struct CompressionStats {
    /// Size of the rows before encoding and compression.
    pub uncompressed_bytes: u64,
    /// Size of the files, including their indexes and Bloom filters.
    pub file_bytes: u64,
    /// Number of [SSTables to upgrade](Engine::sstables_to_upgrade).
    pub sstables_to_upgrade: u64,
    /// Their part of `file_bytes`.
    pub bytes_to_upgrade: u64,
    /// The parts of `file_bytes` that are in column blocks.
    pub columns: ColumnSizes,
    /// Rows in all files. A row counts once for each file that has a version of it.
    pub rows: u64,
    /// Those in files whose writer did not try the present column blocks, such as flushed ones.
    pub unconverted_rows: u64,
}

impl Engine {
    /// Returns the file names of a table's readable SSTables that do not have the format that a
    /// compaction would write now.
    pub fn sstables_to_upgrade(&self, table: TableId) -> Vec<String> {
        let Ok(table) = self.inner.tables.get(table) else { return Vec::new() };
        let options = self.inner.writer_options(&table);
        let view = table.view.load();
        let old = view.sstables().iter().filter(|file| is_outdated(file, &options));
        old.map(|file| file_name(file.id())).collect()
    }

    /// Returns how well a table compresses, or `None` if it does not exist. Blocks on disk I/O, and
    /// omits the columns of the SSTables that turn out to be corrupt.
    pub fn compression_stats(&self, table: TableId) -> Option<CompressionStats> {
        let table = self.inner.tables.get(table).ok()?;
        let options = self.inner.writer_options(&table);
        let mut stats = CompressionStats::default();
        for sstable in table.view.load_full().sstables() {
            stats.uncompressed_bytes += sstable.stats().uncompressed_bytes;
            stats.file_bytes += sstable.file_bytes();
            stats.rows += sstable.stats().rows;
            if !sstable.has_column_kinds() {
                stats.unconverted_rows += sstable.stats().rows;
            }
            if is_outdated(sstable, &options) {
                stats.sstables_to_upgrade += 1;
                stats.bytes_to_upgrade += sstable.file_bytes();
            }
            match sstable.column_sizes() {
                Ok(sizes) => stats.columns.merge(&sizes),
                Err(error) => drop(table.report_error(error)),
            }
        }
        Some(stats)
    }
}

fn is_outdated(file: &SsTable, options: &WriterOptions) -> bool {
    let has_large_row = file.stats().largest_row_bytes >= options.block_bytes as u64;
    let has_other_layout = match options.layout {
        BlockLayout::Rows => file.is_columnar(),
        _ => !file.has_column_kinds(),
    };
    has_other_layout || !file.has_filter_pages() || has_large_row && !file.splits_large_values()
}
