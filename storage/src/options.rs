//! Engine and table options.
//!
//! All options have usable defaults. Sizes are in bytes and durations in seconds unless the name
//! indicates otherwise.

mod compaction;

use std::path::PathBuf;
use std::sync::Arc;

use helenus_platform::fork_join::{ForkJoin, SequentialExecutor};
use helenus_platform::open_files::{client_connections_max, is_rationed};

use crate::index::IndexOptions;
pub use crate::log::Durability;
use crate::model::{DroppedColumns, TableId};
pub use compaction::{
    CompactionOptions, OverlapInclusion, StrategyOptions, TimeWindowOptions, UnifiedOptions,
};

/// Options for an engine and its data directory.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, owned exclusively by this engine.
    pub dir: PathBuf,
    /// An existing directory for the commit log, instead of `log` in the data directory. The caller
    /// must ensure that it holds this engine's log.
    pub log_dir: Option<PathBuf>,
    /// This node's host id, recorded as the origin of every SSTable.
    pub host_id: [u8; 16],
    /// The commit log sync mode.
    pub durability: Durability,
    /// Size of a commit log segment. A mutation may take at most half of it.
    pub segment_bytes: u64,
    /// Makes the commit log [grow with use](crate::log::LogOptions::starts_small), unless it is
    /// archived.
    pub log_starts_small: bool,
    /// Commit log size at which the tables that pin its oldest segment are flushed.
    pub log_bytes_max: u64,
    /// Maximum size of the flushed commit log segments that are kept until
    /// [`Engine::release_log`](crate::Engine::release_log). Zero if the log is not archived.
    pub archive_bytes_max: u64,
    /// Size at which a table's memtable is flushed.
    pub memtable_bytes_max: usize,
    /// Limit for all memtables together. Above half of it, writers wake the flush worker. At the
    /// limit, writes return `WriteOutcome::Full`.
    pub memtable_total_bytes_max: usize,
    /// Token-range shards per memtable.
    pub memtable_shards: usize,
    /// Capacity of the block cache.
    pub block_cache_bytes: usize,
    /// Further capacity that the block cache takes as it fills with filters and indexes.
    pub block_cache_growth_bytes: u64,
    /// Suspended ranked searches may together hold half as much memory as the block cache, but at
    /// least this much.
    pub search_memory_bytes_min: usize,
    /// The memory that is left for the page cache. Once the SSTables exceed it, a block is kept in
    /// only one of the two caches, and large compactions bypass both.
    pub page_cache_bytes: u64,
    /// Maximum descriptors for reading SSTables and index files. Others are opened on demand.
    ///
    /// The default is a quarter to half of the process's limit if that was
    /// [raised](helenus_platform::open_files::raise_open_file_limit), and otherwise 256.
    pub open_files_max: usize,
    /// Target uncompressed size of an SSTable data block.
    pub block_bytes: usize,
    /// The layout of new data blocks.
    pub block_layout: BlockLayout,
    /// Memory that an index build fills before it writes a segment.
    pub index_segment_bytes: usize,
    /// Default target size of compaction output files.
    pub sstable_bytes_target: u64,
    /// Default minimum size of compaction output files until the data is dense enough to fill all
    /// base shards.
    pub sstable_bytes_min: u64,
    /// Minimum average size of the files that automatic compaction cuts at ring boundaries.
    pub cut_bytes_min: u64,
    /// Files are not compacted together if a merged row would exceed this size, since writing a row
    /// holds several copies in memory.
    pub merged_row_bytes_max: usize,
    /// Maximum drift between the wall and monotonic clocks before purging is suspended.
    pub clock_jump_max_seconds: i64,
    /// Maximum gap between the last recorded time and a restart before purging is suspended.
    pub clock_gap_max_seconds: i64,
    /// Delay after expiry before compaction treats a cell as expired. A request's `now` may lag
    /// this node's clock, and it must see the same data on every replica.
    pub expiry_margin_seconds: i64,
    /// The initial purge delay; see [`TrustedClock::set_delay`](crate::TrustedClock::set_delay).
    pub purge_delay: PurgeDelay,
    /// Drops tables that are on disk but not listed when opening. Enable only if the list is
    /// authoritative. Otherwise such tables are retained but not served, and their commit log
    /// records are kept.
    pub drop_unlisted_tables: bool,
    /// The listed tables that are skipped, instead of failing the open, if they have been dropped.
    pub possibly_dropped_tables: Vec<crate::model::TableId>,
    /// Starts even if the commit log is corrupt below its durable position, skipping the corrupt
    /// records. A last resort that loses acknowledged writes.
    pub skip_corrupt_log: bool,
    /// Executor for parallel commit log replay.
    pub executor: Arc<dyn ForkJoin>,
    /// An injected fault, used to prove that the test harness detects it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub injected_fault: Option<InjectedFault>,
}

impl Options {
    /// Returns the default options for a data directory.
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options {
            dir: dir.into(),
            log_dir: None,
            host_id: [0; 16],
            durability: Durability::GROUP,
            segment_bytes: 32 << 20,
            log_starts_small: false,
            log_bytes_max: 1 << 30,
            archive_bytes_max: 0,
            memtable_bytes_max: 64 << 20,
            memtable_total_bytes_max: 256 << 20,
            memtable_shards: 16,
            block_cache_bytes: 64 << 20,
            search_memory_bytes_min: 64 << 20,
            block_cache_growth_bytes: 0,
            page_cache_bytes: u64::MAX,
            open_files_max: if is_rationed() { client_connections_max(0) / 2 } else { 256 },
            block_bytes: 16 << 10,
            block_layout: BlockLayout::Adaptive,
            index_segment_bytes: 48 << 20,
            sstable_bytes_target: 1 << 30,
            sstable_bytes_min: 100 << 20,
            cut_bytes_min: 4 << 20,
            merged_row_bytes_max: 256 << 20,
            clock_jump_max_seconds: 3600,
            clock_gap_max_seconds: 10 * 24 * 3600,
            expiry_margin_seconds: 3600,
            purge_delay: PurgeDelay { seconds: 60, is_awaited: false },
            drop_unlisted_tables: false,
            possibly_dropped_tables: Vec::new(),
            skip_corrupt_log: false,
            executor: Arc::new(SequentialExecutor),
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: None,
        }
    }
}

/// How data blocks arrange their rows. Reads return the same rows and digests for every layout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockLayout {
    /// One row after another.
    Rows,
    /// By columns where that is smaller. Flushes, and tables without compression, write rows.
    #[default]
    Adaptive,
    /// By columns wherever the format allows it, so that tests reach them with little data.
    Columns,
}

/// The time that is allowed for a write to reach its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PurgeDelay {
    /// A write that is younger than half of this is never rejected for its age.
    pub seconds: i64,
    /// Whether purging waits this long. A node without peers need not: a write that it has yet to
    /// apply or answer is concurrent with every deletion so far.
    pub is_awaited: bool,
}

/// The shorter grace periods that a table has had. Times are in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlierGrace {
    /// The last such period, in seconds.
    pub seconds: i64,
    /// When it was raised.
    pub raised_at: i64,
    /// The deletion time below which the periods before it have allowed purging.
    pub purged_before: i64,
}

impl EarlierGrace {
    /// Returns the deletion time below which these periods may have allowed purging by `now`.
    pub(crate) fn purged_before(self, now: i64) -> i64 {
        now.saturating_sub(self.seconds).min(self.raised_at).max(self.purged_before)
    }
}

/// Deliberate bugs that the test harness must detect.
#[cfg(any(test, feature = "fault-injection"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// A flush recycles the commit log before its SSTable is in the manifest.
    RecycleTooEarly,
    /// Compaction purges tombstones that still shadow data in other SSTables.
    PurgeTooEarly,
    /// The commit log publishes positions as durable without fdatasync.
    SkipLogSync,
    /// A scan skips a block by its bounds, although its rows overwrite those of another source.
    SkipShadowingBlock,
    /// A batch takes the rows of a column block although a deletion of their range or partition covers them.
    IgnoreCoveringDeletion,
    /// The digest of a scan omits the rows that do not match its filter.
    DigestOnlyMatches,
    /// A slice lets a file wait although it has a partition deletion.
    PostponeDeletingFile,
}

/// Per-table options. Can be changed with `alter_table`.
#[derive(Clone, Debug, PartialEq)]
pub struct TableOptions {
    /// An opaque name for errors and reports, such as `keyspace.table`. Defaults to the table id.
    pub name: Option<Arc<str>>,
    /// Time after a deletion before its tombstone may be purged.
    pub gc_grace_seconds: i64,
    /// Set if the grace period has ever been raised.
    pub earlier_grace: Option<EarlierGrace>,
    /// Target false positive rate of SSTable Bloom filters. 1.0 disables the filter.
    pub bloom_fp_chance: f64,
    /// Block compression for newly written SSTables.
    pub compression: Compression,
    /// Zstandard compression level, up to 22. Ignored by other algorithms.
    pub compression_level: i32,
    /// Blocks that compress by less than this ratio are stored uncompressed.
    pub compress_ratio_min: f64,
    /// Target uncompressed size of a data block. Defaults to the engine's.
    pub block_bytes: Option<usize>,
    /// Compaction options.
    pub compaction: CompactionOptions,
    /// Dropped columns, whose cells are ignored by reads and purged by compaction.
    pub dropped_columns: DroppedColumns,
    /// The table's indexes. Of several with the same id, the first is used.
    pub indexes: Vec<IndexOptions>,
}

impl TableOptions {
    pub(crate) fn display_name(&self, id: TableId) -> Arc<str> {
        self.name.clone().unwrap_or_else(|| id.0.to_string().into())
    }
}

impl Default for TableOptions {
    fn default() -> TableOptions {
        TableOptions {
            name: None,
            gc_grace_seconds: 864_000,
            earlier_grace: None,
            bloom_fp_chance: 0.01,
            compression: Compression::Lz4,
            compression_level: ZSTD_LEVEL_DEFAULT,
            compress_ratio_min: 0.0,
            block_bytes: None,
            compaction: CompactionOptions::default(),
            dropped_columns: DroppedColumns::NONE,
            indexes: Vec::new(),
        }
    }
}

/// Default Zstandard compression level.
pub const ZSTD_LEVEL_DEFAULT: i32 = 3;

/// The compression algorithm for SSTable blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4 block format: fast compression and decompression.
    #[default]
    Lz4,
    /// Snappy: comparable to LZ4.
    Snappy,
    /// Deflate: smaller output than LZ4, but several times slower.
    Deflate,
    /// Zstandard: smaller output than Deflate, and faster.
    Zstd,
}

impl Compression {
    /// All algorithms.
    pub const ALL: [Compression; 5] = [
        Compression::None,
        Compression::Lz4,
        Compression::Snappy,
        Compression::Deflate,
        Compression::Zstd,
    ];
}
