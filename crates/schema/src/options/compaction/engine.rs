//! What the engine makes of the `compaction` option.
//!
//! It has two strategies. `SizeTieredCompactionStrategy` runs as the tiered setting of the unified
//! one and `LeveledCompactionStrategy` as its levelled setting:
//!
//! ```text
//! SizeTiered  min_threshold           T<min_threshold> (T4)
//!             max_threshold           max_sstables_to_compact
//!             min_sstable_size        flush_size_override, for files below it to be one level
//!             bucket_low, _high       none: a level's files are those of its range of density
//! Leveled     fanout_size             L<fanout_size> (L10)
//!             sstable_size_in_mb      target_sstable_size, with sstable_growth 0 (160 MiB)
//!             max_threshold           max_sstables_to_compact
//!             single_sstable_uplevel  none: a lone file is on its level by its density
//! TimeWindow  min_threshold           files of the newest window that are merged at once
//!             max_threshold           most files merged at once
//! ```

use std::collections::BTreeMap;
use std::str::FromStr;

use helenus_storage::CompactionOptions;
use helenus_storage::options::{StrategyOptions, TimeWindowOptions, UnifiedOptions};

use super::{LEVELED, SIZE_TIERED, TIME_WINDOW, unified};

/// What the engine is to do for a map that has been validated.
pub(crate) fn engine_options(map: &BTreeMap<String, String>) -> CompactionOptions {
    let default = CompactionOptions::default();
    let class = map.get("class").map_or("", String::as_str);
    let is_time_window = class.ends_with(TIME_WINDOW);
    let strategy = if is_time_window {
        StrategyOptions::TimeWindow(time_window(map))
    } else if class.ends_with(LEVELED) {
        StrategyOptions::Unified(leveled(map))
    } else if class.ends_with(SIZE_TIERED) {
        StrategyOptions::Unified(size_tiered(map))
    } else {
        StrategyOptions::Unified(unified::parse(map).unwrap_or_default())
    };
    // Windows are dropped whole: single files are rewritten only for who asks for it.
    let names = ["tombstone_threshold", "tombstone_compaction_interval"];
    let is_asked_for = names.iter().any(|name| map.contains_key(*name));
    let ratio = number(map, "tombstone_threshold").or(default.tombstone_ratio_max);
    CompactionOptions {
        enabled: map.get("enabled").is_none_or(|value| !value.eq_ignore_ascii_case("false")),
        strategy,
        tombstone_ratio_max: ratio.filter(|_| is_asked_for || !is_time_window),
        tombstone_interval_seconds: number(map, "tombstone_compaction_interval")
            .unwrap_or(default.tombstone_interval_seconds),
        tombstone_unchecked: is_true(map, "unchecked_tombstone_compaction"),
        only_purge_repaired: is_true(map, "only_purge_repaired_tombstones"),
        expired_check_seconds: number(map, "expired_sstable_check_frequency_seconds")
            .unwrap_or(default.expired_check_seconds),
        expired_ignores_overlaps: false,
    }
}

fn number<T: FromStr>(map: &BTreeMap<String, String>, name: &str) -> Option<T> {
    map.get(name).and_then(|text| text.parse().ok())
}

pub(super) fn is_true(map: &BTreeMap<String, String>, name: &str) -> bool {
    map.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn size_tiered(map: &BTreeMap<String, String>) -> UnifiedOptions {
    let default = UnifiedOptions::default();
    let tier: i32 = number(map, "min_threshold").unwrap_or(4).max(2);
    // The lowest level ends at the fan factor's multiple of a flush.
    let floor = number::<u64>(map, "min_sstable_size");
    let flush =
        floor.map(|bytes| bytes / u64::from(tier.unsigned_abs())).filter(|bytes| *bytes > 0);
    UnifiedOptions {
        scaling: vec![tier - 2],
        flush_bytes: flush,
        overlap_max: number(map, "max_threshold").unwrap_or(default.overlap_max),
        ..default
    }
}

fn leveled(map: &BTreeMap<String, String>) -> UnifiedOptions {
    let default = UnifiedOptions::default();
    let fan: i32 = number(map, "fanout_size").unwrap_or(10).max(2);
    let mebibytes: u64 = number(map, "sstable_size_in_mb").unwrap_or(160);
    UnifiedOptions {
        scaling: vec![2 - fan],
        target_bytes: Some(mebibytes << 20),
        min_bytes: Some(0),
        base_shards: 1,
        growth: 0.0,
        overlap_max: number(map, "max_threshold").unwrap_or(default.overlap_max),
        ..default
    }
}

fn time_window(map: &BTreeMap<String, String>) -> TimeWindowOptions {
    let default = TimeWindowOptions::default();
    let text = |name: &str| map.get(name).map_or("", String::as_str);
    let unit = match text("compaction_window_unit") {
        "MINUTES" => 60,
        "HOURS" => 3600,
        _ => 24 * 3600,
    };
    TimeWindowOptions {
        window_seconds: number::<u64>(map, "compaction_window_size").unwrap_or(1) * unit,
        timestamps_per_second: match text("timestamp_resolution") {
            "SECONDS" => 1,
            "MILLISECONDS" => 1000,
            "NANOSECONDS" => 1_000_000_000,
            _ => 1_000_000,
        },
        tier: number(map, "min_threshold").unwrap_or(default.tier),
        files_max: number(map, "max_threshold").unwrap_or(default.files_max),
    }
}

#[cfg(test)]
mod tests {
    use super::super::normalize;
    use super::super::tests::map;
    use super::*;

    fn engine(text: &str) -> CompactionOptions {
        engine_options(&normalize(&map(text)).unwrap())
    }

    fn unified_of(text: &str) -> UnifiedOptions {
        match engine(text).strategy {
            StrategyOptions::Unified(options) => options,
            StrategyOptions::TimeWindow(options) => panic!("{options:?}"),
        }
    }

    #[test]
    fn size_tiered_is_the_tiered_setting() {
        let plain = unified_of("class=SizeTieredCompactionStrategy");
        assert_eq!(plain, UnifiedOptions::default());
        let given = unified_of(
            "class=SizeTieredCompactionStrategy min_threshold=6 max_threshold=12 \
             min_sstable_size=60000000",
        );
        let flush_bytes = Some(10_000_000);
        let expected = UnifiedOptions { scaling: vec![4], overlap_max: 12, flush_bytes, ..plain };
        assert_eq!(given, expected);
    }

    #[test]
    fn leveled_is_the_levelled_setting() {
        let plain = unified_of("class=LeveledCompactionStrategy");
        assert_eq!((plain.scaling, plain.target_bytes), (vec![-8], Some(160 << 20)));
        assert_eq!((plain.growth, plain.base_shards), (0.0, 1));
        let given =
            unified_of("class=LeveledCompactionStrategy sstable_size_in_mb=5 fanout_size=4");
        assert_eq!((given.scaling, given.target_bytes), (vec![-2], Some(5 << 20)));
    }

    #[test]
    fn unified_is_itself() {
        let given = unified_of("class=UnifiedCompactionStrategy scaling_parameters=L4,N");
        assert_eq!(given.scaling, [-2, 0]);
    }

    #[test]
    fn time_windows_keep_tombstones_until_their_window_goes() {
        let plain = engine("class=TimeWindowCompactionStrategy");
        assert_eq!(plain.strategy, StrategyOptions::TimeWindow(TimeWindowOptions::default()));
        assert_eq!(plain.tombstone_ratio_max, None);
        let given = engine(
            "class=TimeWindowCompactionStrategy compaction_window_size=3 \
             compaction_window_unit=HOURS timestamp_resolution=MILLISECONDS min_threshold=5 \
             max_threshold=9 tombstone_threshold=0.5 expired_sstable_check_frequency_seconds=7",
        );
        let windows = TimeWindowOptions {
            window_seconds: 3 * 3600,
            timestamps_per_second: 1000,
            tier: 5,
            files_max: 9,
        };
        assert_eq!(given.strategy, StrategyOptions::TimeWindow(windows));
        assert_eq!((given.tombstone_ratio_max, given.expired_check_seconds), (Some(0.5), 7));
    }

    #[test]
    fn what_every_strategy_understands_reaches_the_engine() {
        let given = engine(
            "class=UnifiedCompactionStrategy enabled=FALSE tombstone_threshold=0.3 \
             tombstone_compaction_interval=60 unchecked_tombstone_compaction=True \
             only_purge_repaired_tombstones=true",
        );
        let expected = CompactionOptions {
            enabled: false,
            tombstone_ratio_max: Some(0.3),
            tombstone_interval_seconds: 60,
            tombstone_unchecked: true,
            only_purge_repaired: true,
            ..CompactionOptions::default()
        };
        assert_eq!(given, expected);
    }
}
