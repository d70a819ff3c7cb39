//! SSTable writer options.

use std::sync::Arc;

use super::writer::ROW_BYTES_MAX;
use crate::model::{LogPosition, TableId};
use crate::options::{BlockLayout, Compression, ZSTD_LEVEL_DEFAULT};

/// Default target size of an uncompressed data block: 16 KiB.
pub const BLOCK_BYTES: usize = 16 << 10;
/// Default bloom filter false-positive rate; the same as Cassandra's.
pub const BLOOM_FP_CHANCE: f64 = 0.01;
/// Default interval between incremental syncs. A commit log sync can queue behind one of them.
const SYNC_BYTES: u64 = 1 << 20;

/// Encoding options and header fields of a new SSTable.
#[derive(Clone, Debug)]
pub struct WriterOptions {
    /// Table that the data belongs to.
    pub table: TableId,
    /// The layout of the data blocks.
    pub layout: BlockLayout,
    /// A Zstandard dictionary for column blocks, from a file with the same options. Without one,
    /// the writer trains its own.
    pub dictionary: Option<Arc<[u8]>>,
    /// Block compression codec.
    pub compression: Compression,
    /// Zstandard compression level, up to 22. Ignored by other codecs.
    pub compression_level: i32,
    /// Minimum compression ratio; blocks that miss it are stored uncompressed.
    pub compress_ratio_min: f64,
    /// Target uncompressed size of data blocks, and of index blocks up to 4 KiB.
    pub block_bytes: usize,
    /// Whether row blocks hold only a page, unless the table has chosen its compression. They compress
    /// less, but a cache miss decompresses a quarter as much.
    pub has_small_blocks: bool,
    /// Larger rows are rejected. At most `ROW_BYTES_MAX`.
    pub row_bytes_max: usize,
    /// Bloom filter false-positive rate; 1 or more disables the filter.
    pub bloom_fp_chance: f64,
    /// Whether the file may store its filter in pages, large values apart from their rows, and a filter
    /// of the partitions with a deletion or a static row. The format of index files has none of these.
    pub is_data_file: bool,
    /// Id of the host that first wrote the data.
    pub origin: [u8; 16],
    /// Intervals of that host's commit log that the SSTable covers.
    pub log_intervals: Vec<(LogPosition, LogPosition)>,
    /// Shard count that the SSTable is written with; 0 if unknown.
    pub shards: u32,
    /// Creation time in seconds since the Unix epoch; 0 if unknown.
    pub written_at: u32,
    /// Repair time in milliseconds since the Unix epoch; 0 if unrepaired.
    pub repaired_at: u64,
    /// Pending repair session, if any.
    pub pending_session: Option<[u8; 16]>,
    /// Bytes between incremental syncs; 0 syncs only at the end.
    pub sync_bytes: u64,
    /// The bytes at the start of the file that stay in the page cache. The rest leave it as they
    /// are synced.
    pub cached_bytes_max: u64,
}

impl WriterOptions {
    /// Returns the default options for `table`.
    pub fn new(table: TableId) -> WriterOptions {
        WriterOptions {
            table,
            layout: BlockLayout::Rows,
            dictionary: None,
            compression: Compression::Lz4,
            compression_level: ZSTD_LEVEL_DEFAULT,
            compress_ratio_min: 0.0,
            block_bytes: BLOCK_BYTES,
            has_small_blocks: false,
            row_bytes_max: ROW_BYTES_MAX,
            bloom_fp_chance: BLOOM_FP_CHANCE,
            is_data_file: true,
            origin: [0; 16],
            log_intervals: Vec::new(),
            shards: 0,
            written_at: 0,
            repaired_at: 0,
            pending_session: None,
            sync_bytes: SYNC_BYTES,
            cached_bytes_max: u64::MAX,
        }
    }

    /// Returns the codec and its level, unless they are the default. Every schema that is dumped from
    /// Cassandra states the default, so that is no choice.
    pub(super) fn chosen_compression(&self) -> Option<(Compression, i32)> {
        let is_default = self.compression == Compression::Lz4 && self.block_bytes == BLOCK_BYTES;
        (!is_default).then_some((self.compression, self.compression_level))
    }
}
