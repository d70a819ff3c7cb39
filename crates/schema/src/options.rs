//! Typed table options and their defaults, covering every option of Cassandra 5.0.
//!
//! `options/parse.rs` parses and validates them. Compaction, compression and speculative retry have
//! their own modules.

mod compaction;
mod compression;
mod parse;
mod speculative;

use std::collections::BTreeMap;

use crate::cdc::CdcRole;

pub use parse::MAX_TTL_SECONDS;

/// The `rows_per_partition` caching sub-option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsCached {
    /// `NONE`
    None,
    /// `ALL`
    All,
    /// A fixed number of rows.
    Count(u32),
}

/// The `caching` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caching {
    /// `'keys': 'ALL'` or `'NONE'`.
    pub keys: bool,
    /// `'rows_per_partition'`.
    pub rows: RowsCached,
}

impl Caching {
    /// Returns the value of `system_schema.tables.caching`.
    pub fn as_map(&self) -> BTreeMap<String, String> {
        let rows = match self.rows {
            RowsCached::None => "NONE".to_owned(),
            RowsCached::All => "ALL".to_owned(),
            RowsCached::Count(count) => count.to_string(),
        };
        BTreeMap::from([
            ("keys".to_owned(), if self.keys { "ALL" } else { "NONE" }.to_owned()),
            ("rows_per_partition".to_owned(), rows),
        ])
    }
}

/// The `read_repair` table option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRepair {
    /// The read waits for read repair, which makes quorum reads monotonic.
    Blocking,
    /// Replica responses are reconciled, but stale replicas are not updated.
    None,
}

impl ReadRepair {
    /// Returns Cassandra's name for the setting.
    pub fn name(self) -> &'static str {
        match self {
            ReadRepair::Blocking => "BLOCKING",
            ReadRepair::None => "NONE",
        }
    }
}

/// The `mode` of the `tombstone_gc` table option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TombstoneGc {
    /// Tombstones are purged after `gc_grace_seconds` and a repair that covered them.
    Repair,
    /// Tombstones are purged after `gc_grace_seconds`, as in Cassandra.
    Timeout,
}

/// The options of a table.
#[derive(Debug, Clone, PartialEq)]
pub struct TableOptions {
    /// The speculative write policy in normalized form, such as `99p`, `50ms` or `ALWAYS`.
    pub additional_write_policy: String,
    /// Whether automatic snapshots before DROP and TRUNCATE are allowed.
    pub allow_auto_snapshot: bool,
    /// Target false positive rate of the bloom filters.
    pub bloom_filter_fp_chance: f64,
    /// Key and row cache settings.
    pub caching: Caching,
    /// Whether change data capture is requested. Versions before feature level 2 stored the option
    /// without creating a log; see [`Table::has_change_log`](crate::Table::has_change_log).
    pub cdc: bool,
    /// The retention of the change log in seconds, unless it is the default.
    pub cdc_ttl: Option<i32>,
    /// The table's part in change data capture. This is not a CQL option.
    pub cdc_role: Option<CdcRole>,
    /// A free-form description.
    pub comment: String,
    /// The compaction strategy's fully qualified `class` and its options.
    pub compaction: BTreeMap<String, String>,
    /// The compressor's `class` and its options, or only `enabled: false`.
    pub compression: BTreeMap<String, String>,
    /// Name of the memtable configuration.
    pub memtable: String,
    /// Probability of verifying a block's checksum. Stored for compatibility: Helenus always
    /// verifies.
    pub crc_check_chance: f64,
    /// The TTL in seconds for writes without `USING TTL`; 0 disables it.
    pub default_time_to_live: i32,
    /// Opaque properties for external tools.
    pub extensions: BTreeMap<String, Vec<u8>>,
    /// Seconds for which a tombstone is retained before it may be purged.
    pub gc_grace_seconds: i32,
    /// Whether incremental backups include the table.
    pub incremental_backups: bool,
    /// Maximum sampling interval of the index summary.
    pub max_index_interval: i32,
    /// Maximum time between flushes; 0 disables periodic flushing.
    pub memtable_flush_period_in_ms: i32,
    /// Minimum sampling interval of the index summary.
    pub min_index_interval: i32,
    /// The read repair mode.
    pub read_repair: ReadRepair,
    /// The speculative retry policy in normalized form.
    pub speculative_retry: String,
    /// The condition for purging tombstones.
    pub tombstone_gc: TombstoneGc,
    /// Hints and logged batches created up to this time, in microseconds since the Unix epoch,
    /// expired under an earlier, shorter `gc_grace_seconds`. This is not a CQL option.
    pub expired_until_micros: Option<i64>,
}

fn text_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

impl Default for TableOptions {
    fn default() -> Self {
        TableOptions {
            additional_write_policy: "99p".to_owned(),
            allow_auto_snapshot: true,
            bloom_filter_fp_chance: 0.01,
            caching: Caching { keys: true, rows: RowsCached::None },
            cdc: false,
            cdc_ttl: None,
            cdc_role: None,
            comment: String::new(),
            compaction: text_map(&[
                ("class", "org.apache.cassandra.db.compaction.SizeTieredCompactionStrategy"),
                ("max_threshold", "32"),
                ("min_threshold", "4"),
            ]),
            compression: text_map(&[
                ("chunk_length_in_kb", "16"),
                ("class", "org.apache.cassandra.io.compress.LZ4Compressor"),
            ]),
            memtable: "default".to_owned(),
            crc_check_chance: 1.0,
            default_time_to_live: 0,
            extensions: BTreeMap::new(),
            gc_grace_seconds: 864_000,
            incremental_backups: true,
            max_index_interval: 2048,
            memtable_flush_period_in_ms: 0,
            min_index_interval: 128,
            read_repair: ReadRepair::Blocking,
            speculative_retry: "99p".to_owned(),
            tombstone_gc: TombstoneGc::Repair,
            expired_until_micros: None,
        }
    }
}

impl TableOptions {
    /// Returns whether the table uses `TimeWindowCompactionStrategy`.
    pub fn uses_twcs(&self) -> bool {
        compaction::is_time_window(&self.compaction)
    }

    /// Returns whether tombstones in ranges with several replicas are kept until a repair has
    /// covered them.
    pub fn purge_requires_repair(&self) -> bool {
        self.tombstone_gc == TombstoneGc::Repair
            || compaction::engine_options(&self.compaction).only_purge_repaired
    }

    /// Keeps the hints and logged batches that have expired under `previous` from reviving if
    /// these options raise `gc_grace_seconds`. The tombstones that shadow them may be gone.
    pub fn preserve_expiry(&mut self, previous: &TableOptions, now_micros: i64) {
        if self.gc_grace_seconds > previous.gc_grace_seconds {
            let until = now_micros.saturating_sub(i64::from(previous.gc_grace_seconds) * 1_000_000);
            self.expired_until_micros = previous.expired_until_micros.max(Some(until));
        }
    }

    /// Returns the options that the storage engine acts on.
    pub(super) fn engine_options(&self) -> helenus_storage::TableOptions {
        helenus_storage::TableOptions {
            gc_grace_seconds: i64::from(self.gc_grace_seconds),
            bloom_fp_chance: self.bloom_filter_fp_chance,
            compaction: helenus_storage::CompactionOptions {
                only_purge_repaired: self.purge_requires_repair(),
                ..compaction::engine_options(&self.compaction)
            },
            ..compression::engine_options(&self.compression)
        }
    }

    /// Returns whether SSTable blocks are compressed.
    pub fn is_compressed(&self) -> bool {
        self.compression.get("class").is_some_and(|class| !class.ends_with(".NoopCompressor"))
    }
}
