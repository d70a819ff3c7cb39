//! Typed table options and their defaults, covering every option of Cassandra 5.0.
//!
//! `options/parse.rs` parses and validates them. Compaction, compression and speculative retry have
//! their own modules.

mod compaction;
mod compression;
mod foreign;
mod parse;
mod speculative;

use std::collections::BTreeMap;

use cql_lite::wire::Consistency;
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use crate::cdc::CdcRole;

pub use foreign::NativeProperties;
pub use parse::MAX_TTL_SECONDS;

/// The `rows_per_partition` caching sub-option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum RowsCached {
    /// `NONE`
    #[n(0)]
    None,
    /// `ALL`
    #[n(1)]
    All,
    /// A fixed number of rows.
    #[n(2)]
    Count(#[n(0)] u32),
}

/// The `caching` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Caching {
    /// `'keys': 'ALL'` or `'NONE'`.
    #[n(0)]
    pub keys: bool,
    /// `'rows_per_partition'`.
    #[n(1)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ReadRepair {
    /// The read waits for read repair, which makes quorum reads monotonic.
    #[n(0)]
    Blocking,
    /// Replica responses are reconciled, but stale replicas are not updated.
    #[n(1)]
    None,
}

impl ReadRepair {
    /// Returns the setting for a client's read at `consistency`. A serial read always writes back,
    /// because a later one must not return older data.
    #[inline]
    pub fn at(self, consistency: Consistency) -> ReadRepair {
        if consistency.is_serial() { ReadRepair::Blocking } else { self }
    }

    /// Returns Cassandra's name for the setting.
    pub fn name(self) -> &'static str {
        match self {
            ReadRepair::Blocking => "BLOCKING",
            ReadRepair::None => "NONE",
        }
    }
}

/// The `mode` of the `tombstone_gc` table option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TombstoneGc {
    /// Tombstones are purged after `gc_grace_seconds` and a repair that covered them.
    #[n(0)]
    Repair,
    /// Tombstones are purged after `gc_grace_seconds`, as in Cassandra.
    #[n(1)]
    Timeout,
    /// Tombstones are purged without a grace period or a repair.
    #[n(2)]
    Immediate,
    /// Tombstones are never purged.
    #[n(3)]
    Disabled,
}

impl TombstoneGc {
    /// Returns ScyllaDB's name for the mode.
    pub fn name(self) -> &'static str {
        match self {
            TombstoneGc::Repair => "repair",
            TombstoneGc::Timeout => "timeout",
            TombstoneGc::Immediate => "immediate",
            TombstoneGc::Disabled => "disabled",
        }
    }

    /// Returns the mode with this name, in any case.
    fn from_name(name: &str) -> Option<TombstoneGc> {
        let modes = [Self::Repair, Self::Timeout, Self::Immediate, Self::Disabled];
        modes.into_iter().find(|mode| mode.name().eq_ignore_ascii_case(name))
    }
}

/// The `per_partition_rate_limit` table option.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct PartitionRateLimit {
    /// The reads of one partition that a coordinator accepts in a second.
    #[n(0)]
    pub max_reads_per_second: Option<u32>,
    /// The writes to one partition that a coordinator accepts in a second.
    #[n(1)]
    pub max_writes_per_second: Option<u32>,
}

impl PartitionRateLimit {
    /// Returns the value of the option.
    pub fn as_map(&self) -> BTreeMap<String, String> {
        let limits = [
            ("max_reads_per_second", self.max_reads_per_second),
            ("max_writes_per_second", self.max_writes_per_second),
        ];
        limits
            .into_iter()
            .filter_map(|(name, max)| Some((name.to_owned(), max?.to_string())))
            .collect()
    }
}

/// The `transactional_mode` table option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TransactionalMode {
    /// Transactions cannot use the table.
    #[n(0)]
    Off,
    /// Every write is a Paxos value. Ordinary reads keep their consistency level.
    #[n(1)]
    MixedReads,
    /// Every write is a Paxos value, and every read of listed partitions is serial.
    #[n(2)]
    Full,
}

impl TransactionalMode {
    /// Returns Cassandra's name for the mode.
    pub fn name(self) -> &'static str {
        match self {
            TransactionalMode::Off => "off",
            TransactionalMode::MixedReads => "mixed_reads",
            TransactionalMode::Full => "full",
        }
    }

    /// Returns the mode with this name, in any case.
    fn from_name(name: &str) -> Option<TransactionalMode> {
        let modes = [Self::Off, Self::MixedReads, Self::Full];
        modes.into_iter().find(|mode| mode.name().eq_ignore_ascii_case(name))
    }
}

/// The options of a table.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct TableOptions {
    /// The speculative write policy in normalized form, such as `99p`, `50ms` or `ALWAYS`.
    #[n(0)]
    pub additional_write_policy: String,
    /// Whether automatic snapshots before DROP and TRUNCATE are allowed.
    #[n(1)]
    pub allow_auto_snapshot: bool,
    /// Target false positive rate of the bloom filters.
    #[n(2)]
    pub bloom_filter_fp_chance: f64,
    /// Key and row cache settings.
    #[n(3)]
    pub caching: Caching,
    /// Whether change data capture is requested. Versions before feature level 2 stored the option
    /// without creating a log; see [`Table::has_change_log`](crate::Table::has_change_log).
    #[n(4)]
    pub cdc: bool,
    /// The retention of the change log in seconds, unless it is the default.
    #[n(5)]
    pub cdc_ttl: Option<i32>,
    /// The table's part in change data capture. This is not a CQL option.
    #[cbor(n(6), decode_with = "encoding::strict")]
    pub cdc_role: Option<CdcRole>,
    /// A free-form description.
    #[n(7)]
    pub comment: String,
    /// The compaction strategy's fully qualified `class` and its options.
    #[n(8)]
    pub compaction: BTreeMap<String, String>,
    /// The compressor's `class` and its options, or only `enabled: false`.
    #[n(9)]
    pub compression: BTreeMap<String, String>,
    /// Name of the memtable configuration.
    #[n(10)]
    pub memtable: String,
    /// Probability of verifying a block's checksum. Stored for compatibility: Helenus always
    /// verifies.
    #[n(11)]
    pub crc_check_chance: f64,
    /// The TTL in seconds for writes without `USING TTL`; 0 disables it.
    #[n(12)]
    pub default_time_to_live: i32,
    /// Opaque properties for external tools.
    #[cbor(n(13), with = "crate::codec::extensions")]
    pub extensions: BTreeMap<String, Vec<u8>>,
    /// Seconds for which a tombstone is retained before it may be purged.
    #[n(14)]
    pub gc_grace_seconds: i32,
    /// Whether incremental backups include the table.
    #[n(15)]
    pub incremental_backups: bool,
    /// Maximum sampling interval of the index summary.
    #[n(16)]
    pub max_index_interval: i32,
    /// Maximum time between flushes; 0 disables periodic flushing.
    #[n(17)]
    pub memtable_flush_period_in_ms: i32,
    /// Minimum sampling interval of the index summary.
    #[n(18)]
    pub min_index_interval: i32,
    /// The read repair mode.
    #[n(19)]
    pub read_repair: ReadRepair,
    /// The speculative retry policy in normalized form.
    #[n(20)]
    pub speculative_retry: String,
    /// The condition for purging tombstones.
    #[n(21)]
    pub tombstone_gc: TombstoneGc,
    /// Hints and logged batches created up to this time, in microseconds since the Unix epoch,
    /// expired under an earlier, shorter `gc_grace_seconds`. This is not a CQL option.
    #[n(22)]
    pub expired_until_micros: Option<i64>,
    /// The shorter `gc_grace_seconds` that still applies to older hints and logged batches. This is
    /// not a CQL option.
    #[n(23)]
    pub previous_grace: Option<PreviousGrace>,
    /// The transactional mode, unless it is off.
    #[cbor(n(24), decode_with = "encoding::strict")]
    pub transactional_mode: Option<TransactionalMode>,
    /// The limits on the requests for one partition, if there are any.
    #[n(25)]
    pub per_partition_rate_limit: Option<PartitionRateLimit>,
    /// Set if writes may be dated over three days ahead, and never false. From feature level 5.
    #[n(26)]
    pub allow_future_timestamps: Option<bool>,
}

/// A table's `gc_grace_seconds` before it was raised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct PreviousGrace {
    #[n(0)]
    seconds: i32,
    #[n(1)]
    raised_at_micros: i64,
}

impl PreviousGrace {
    /// Returns the creation time up to which mutations have outlived this grace period.
    fn expired_until(self, now_micros: i64) -> i64 {
        now_micros.saturating_sub(i64::from(self.seconds) * 1_000_000).min(self.raised_at_micros)
    }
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
            previous_grace: None,
            transactional_mode: None,
            per_partition_rate_limit: None,
            allow_future_timestamps: None,
        }
    }
}

impl TableOptions {
    /// Returns the option `allow_future_timestamps`.
    pub fn allows_future_timestamps(&self) -> bool {
        self.allow_future_timestamps == Some(true)
    }

    /// Returns whether the table uses `TimeWindowCompactionStrategy`.
    pub fn uses_twcs(&self) -> bool {
        compaction::is_time_window(&self.compaction)
    }

    /// Returns the grace period of tombstones: `gc_grace_seconds`, unless the mode of
    /// `tombstone_gc` overrides it.
    pub fn grace_seconds(&self) -> i32 {
        match self.tombstone_gc {
            TombstoneGc::Repair | TombstoneGc::Timeout => self.gc_grace_seconds,
            TombstoneGc::Immediate => 0,
            TombstoneGc::Disabled => i32::MAX,
        }
    }

    /// Returns the grace period to assume for a copy of the table, whose purging may have been
    /// disabled only briefly.
    pub fn assured_grace_seconds(&self) -> i32 {
        self.grace_seconds().min(self.gc_grace_seconds)
    }

    /// Returns whether tombstones in ranges with several replicas are kept until a repair has
    /// covered them.
    pub(super) fn purge_requires_repair(&self) -> bool {
        matches!(self.tombstone_gc, TombstoneGc::Repair | TombstoneGc::Disabled)
            || compaction::engine_options(&self.compaction).only_purge_repaired
    }

    /// Makes existing hints and logged batches expire as under `previous` if these options raise
    /// the grace period. A replica purges by the old value until it applies the change.
    ///
    /// Later ones are safe: purging their tombstones takes a repair, which follows the change in
    /// the metadata log.
    pub fn preserve_expiry(&mut self, previous: &TableOptions, now_micros: i64) {
        if self.grace_seconds() <= previous.grace_seconds() {
            return;
        }
        let mut grace =
            PreviousGrace { seconds: previous.grace_seconds(), raised_at_micros: now_micros };
        if let Some(earlier) = previous.previous_grace
            && earlier.expired_until(now_micros) < earlier.raised_at_micros
        {
            // Some mutations from before the earlier raise have yet to expire.
            grace.seconds = grace.seconds.min(earlier.seconds);
            grace.raised_at_micros = now_micros.max(earlier.raised_at_micros);
        }
        self.expired_until_micros = previous.expired_until(now_micros);
        self.previous_grace = Some(grace);
    }

    /// Returns the creation time up to which hints and logged batches have outlived an earlier
    /// `gc_grace_seconds`. Times are in microseconds since the Unix epoch.
    pub fn expired_until(&self, now_micros: i64) -> Option<i64> {
        let until = self.previous_grace.map(|grace| grace.expired_until(now_micros));
        until.max(self.expired_until_micros)
    }

    fn earlier_grace(&self) -> Option<helenus_storage::EarlierGrace> {
        let round_up = |micros: i64| micros / 1_000_000 + 1;
        let previous = self.previous_grace?;
        Some(helenus_storage::EarlierGrace {
            seconds: i64::from(previous.seconds),
            raised_at: round_up(previous.raised_at_micros),
            purged_before: self.expired_until_micros.map_or(i64::MIN, round_up),
        })
    }

    /// Returns the options that the storage engine acts on.
    pub(super) fn engine_options(&self) -> helenus_storage::TableOptions {
        helenus_storage::TableOptions {
            gc_grace_seconds: i64::from(self.grace_seconds()),
            earlier_grace: self.earlier_grace(),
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
