//! Compaction options.
//!
//! The unified strategy assigns SSTables to levels by density; tiered and leveled compaction are
//! configurations of it. The time window strategy groups data by write time and suits expiring
//! data.

/// A table's compaction options. Can be changed at run time with `alter_table`.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactionOptions {
    /// Enables automatic compaction. Requested compactions always run.
    pub enabled: bool,
    /// The compaction strategy.
    pub strategy: StrategyOptions,
    /// Fraction of purgeable tombstones above which an SSTable is compacted on its own. `None`
    /// disables tombstone compactions.
    pub tombstone_ratio_max: Option<f64>,
    /// Minimum age of an SSTable before a tombstone compaction.
    pub tombstone_interval_seconds: i64,
    /// Runs tombstone compactions even if older overlapping SSTables may prevent purging.
    pub unchecked_tombstone_compaction: bool,
    /// Purges a tombstone only after a repair has covered it; see
    /// [`Engine::set_repair_times`](crate::Engine::set_repair_times).
    pub only_purge_repaired: bool,
    /// Interval between checks for SSTables that have fully or largely expired.
    pub expired_check_seconds: i64,
    /// Drops fully expired SSTables even if they shadow data in other SSTables, which is then
    /// resurrected.
    pub unsafe_aggressive_expiration: bool,
}

impl Default for CompactionOptions {
    fn default() -> CompactionOptions {
        CompactionOptions {
            enabled: true,
            strategy: StrategyOptions::Unified(UnifiedOptions::default()),
            tombstone_ratio_max: Some(0.2),
            tombstone_interval_seconds: 24 * 3600,
            unchecked_tombstone_compaction: false,
            only_purge_repaired: false,
            expired_check_seconds: 600,
            unsafe_aggressive_expiration: false,
        }
    }
}

impl CompactionOptions {
    /// Returns the default options with one unified scaling parameter for all levels.
    pub fn with_scaling_parameter(scaling: i32) -> CompactionOptions {
        let unified = UnifiedOptions { scaling: vec![scaling], ..UnifiedOptions::default() };
        let strategy = StrategyOptions::Unified(unified);
        CompactionOptions { strategy, ..CompactionOptions::default() }
    }
}

/// A compaction strategy and its options.
#[derive(Clone, Debug, PartialEq)]
pub enum StrategyOptions {
    /// Unified compaction: levels by density.
    Unified(UnifiedOptions),
    /// Time window compaction: one SSTable per window.
    TimeWindow(TimeWindowOptions),
}

/// Options of the unified strategy.
#[derive(Clone, Debug, PartialEq)]
pub struct UnifiedOptions {
    /// The scaling parameter W of each level, lowest first. The last one applies to all higher
    /// levels, and an empty list means T4.
    ///
    /// T4 = 2 (tiered: merges four overlapping files), N = 0, L4 = -2 (leveled: merges two
    /// overlapping files, and each level is four times as dense).
    pub scaling: Vec<i32>,
    /// Target SSTable size. Defaults to the engine's.
    pub target_bytes: Option<u64>,
    /// Minimum SSTable size: fewer than `base_shards` shards are used rather than producing smaller
    /// files. Defaults to the engine's.
    pub min_bytes: Option<u64>,
    /// Expected flush size, which is the base of the level hierarchy. Defaults to the engine's
    /// estimate.
    pub flush_bytes: Option<u64>,
    /// Minimum shard count for sufficiently dense data. At least 1.
    pub base_shards: u32,
    /// Fraction (0 to 1) of density growth that goes into larger files rather than more shards. At
    /// 0 files keep the target size, and at 1 there are never more than `base_shards` shards.
    pub sstable_growth: f64,
    /// Maximum number of overlapping files merged at once.
    pub overlap_max: usize,
    /// Selects which additional overlapping files are included.
    pub overlap_inclusion: OverlapInclusion,
}

impl Default for UnifiedOptions {
    fn default() -> UnifiedOptions {
        UnifiedOptions {
            scaling: vec![2],
            target_bytes: None,
            min_bytes: None,
            flush_bytes: None,
            base_shards: 4,
            sstable_growth: 1.0 / 3.0,
            overlap_max: 32,
            overlap_inclusion: OverlapInclusion::Transitive,
        }
    }
}

/// The files of a level to merge when too many overlap at one token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverlapInclusion {
    /// Only the files that overlap at that token.
    None,
    /// Also the files that overlap any of those.
    Single,
    /// All transitively overlapping files.
    Transitive,
}

/// Options of the time window strategy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeWindowOptions {
    /// Window length. At least 1.
    pub window_seconds: u64,
    /// Resolution of write timestamps, in units per second.
    pub timestamps_per_second: u64,
    /// Number of overlapping files in one level of the newest window that triggers a merge. At
    /// least 2.
    pub min_threshold: u32,
    /// Maximum number of files merged at once. At least 2.
    pub files_max: usize,
}

impl Default for TimeWindowOptions {
    fn default() -> TimeWindowOptions {
        TimeWindowOptions {
            window_seconds: 24 * 3600,
            timestamps_per_second: 1_000_000,
            min_threshold: 4,
            files_max: 32,
        }
    }
}
