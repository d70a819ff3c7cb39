//! Maps the `compaction` table option to the storage engine's options.
//!
//! The engine has a unified and a time window strategy. `SizeTieredCompactionStrategy` and
//! `LeveledCompactionStrategy` run as the unified strategy's tiered and leveled configurations:
//!
//! ```text
//! SizeTiered  min_threshold           T<min_threshold> (T4)
//!             max_threshold           max_sstables_to_compact
//!             min_sstable_size        flush_size_override, so that smaller files share a level
//!             bucket_low, _high       ignored: levels are defined by density
//! Leveled     fanout_size             L<fanout_size> (L10)
//!             sstable_size_in_mb      target_sstable_size, with sstable_growth 0 (160 MiB)
//!             max_threshold           max_sstables_to_compact
//!             single_sstable_uplevel  ignored: density determines a file's level
//! TimeWindow  min_threshold           minimum files per compaction in the newest window
//!             max_threshold           maximum files per compaction
//! ```

use std::collections::BTreeMap;
use std::str::FromStr;

use helenus_storage::CompactionOptions;
use helenus_storage::options::{StrategyOptions, TimeWindowOptions, UnifiedOptions};

use super::{LEVELED, SIZE_TIERED, TIME_WINDOW, unified};

/// Converts a validated compaction map to engine options.
pub(crate) fn engine_options(map: &BTreeMap<String, String>) -> CompactionOptions {
    let default = CompactionOptions::default();
    let class = map.get("class").map_or("", String::as_str);
    let is_time_window = class.ends_with(TIME_WINDOW);
    let strategy = if is_time_window {
        StrategyOptions::TimeWindow(time_window_options(map))
    } else if class.ends_with(LEVELED) {
        StrategyOptions::Unified(leveled_options(map))
    } else if class.ends_with(SIZE_TIERED) {
        StrategyOptions::Unified(size_tiered_options(map))
    } else {
        StrategyOptions::Unified(unified::parse(map).unwrap_or_default())
    };
    // Each time window expires all at once, so tombstone compactions only run if explicitly
    // configured.
    let names = ["tombstone_threshold", "tombstone_compaction_interval"];
    let is_configured = names.iter().any(|name| map.contains_key(*name));
    let ratio = parse_number(map, "tombstone_threshold").or(default.tombstone_ratio_max);
    CompactionOptions {
        enabled: map.get("enabled").is_none_or(|value| !value.eq_ignore_ascii_case("false")),
        strategy,
        tombstone_ratio_max: ratio.filter(|_| is_configured || !is_time_window),
        tombstone_interval_seconds: parse_number(map, "tombstone_compaction_interval")
            .unwrap_or(default.tombstone_interval_seconds),
        unchecked_tombstone_compaction: is_true(map, "unchecked_tombstone_compaction"),
        only_purge_repaired: is_true(map, "only_purge_repaired_tombstones"),
        expired_check_seconds: parse_number(map, "expired_sstable_check_frequency_seconds")
            .unwrap_or(default.expired_check_seconds),
        unsafe_aggressive_expiration: false,
    }
}

fn parse_number<T: FromStr>(map: &BTreeMap<String, String>, name: &str) -> Option<T> {
    map.get(name).and_then(|text| text.parse().ok())
}

pub(super) fn is_true(map: &BTreeMap<String, String>, name: &str) -> bool {
    map.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn size_tiered_options(map: &BTreeMap<String, String>) -> UnifiedOptions {
    let default = UnifiedOptions::default();
    let min_threshold: i32 = parse_number(map, "min_threshold").unwrap_or(4).max(2);
    // The lowest level's upper bound is the flush size times the fan factor.
    let min_sstable_size = parse_number::<u64>(map, "min_sstable_size");
    let flush_bytes = min_sstable_size
        .map(|bytes| bytes / u64::from(min_threshold.unsigned_abs()))
        .filter(|bytes| *bytes > 0);
    UnifiedOptions {
        scaling: vec![min_threshold - 2],
        flush_bytes,
        overlap_max: parse_number(map, "max_threshold").unwrap_or(default.overlap_max),
        ..default
    }
}

fn leveled_options(map: &BTreeMap<String, String>) -> UnifiedOptions {
    let default = UnifiedOptions::default();
    let fanout: i32 = parse_number(map, "fanout_size").unwrap_or(10).max(2);
    let mebibytes: u64 = parse_number(map, "sstable_size_in_mb").unwrap_or(160);
    UnifiedOptions {
        scaling: vec![2 - fanout],
        target_bytes: Some(mebibytes << 20),
        min_bytes: Some(0),
        base_shards: 1,
        sstable_growth: 0.0,
        overlap_max: parse_number(map, "max_threshold").unwrap_or(default.overlap_max),
        ..default
    }
}

fn time_window_options(map: &BTreeMap<String, String>) -> TimeWindowOptions {
    let default = TimeWindowOptions::default();
    let text = |name: &str| map.get(name).map_or("", String::as_str);
    let unit_seconds = match text("compaction_window_unit") {
        "MINUTES" => 60,
        "HOURS" => 3600,
        _ => 24 * 3600,
    };
    TimeWindowOptions {
        window_seconds: parse_number::<u64>(map, "compaction_window_size").unwrap_or(1)
            * unit_seconds,
        timestamps_per_second: match text("timestamp_resolution") {
            "SECONDS" => 1,
            "MILLISECONDS" => 1000,
            "NANOSECONDS" => 1_000_000_000,
            _ => 1_000_000,
        },
        min_threshold: parse_number(map, "min_threshold").unwrap_or(default.min_threshold),
        files_max: parse_number(map, "max_threshold").unwrap_or(default.files_max),
    }
}

#[cfg(test)]
mod tests {
    use super::super::normalize;
    use super::super::tests::map;
    use super::*;

    fn parse_engine_options(text: &str) -> CompactionOptions {
        engine_options(&normalize(&map(text)).unwrap())
    }

    fn unified_options(text: &str) -> UnifiedOptions {
        match parse_engine_options(text).strategy {
            StrategyOptions::Unified(options) => options,
            StrategyOptions::TimeWindow(options) => panic!("{options:?}"),
        }
    }

    #[test]
    fn size_tiered_maps_to_tiered_scaling() {
        let defaults = unified_options("class=SizeTieredCompactionStrategy");
        assert_eq!(defaults, UnifiedOptions::default());
        let configured = unified_options(
            "class=SizeTieredCompactionStrategy min_threshold=6 max_threshold=12 \
             min_sstable_size=60000000",
        );
        let flush_bytes = Some(10_000_000);
        let expected =
            UnifiedOptions { scaling: vec![4], overlap_max: 12, flush_bytes, ..defaults };
        assert_eq!(configured, expected);
    }

    #[test]
    fn leveled_maps_to_leveled_scaling() {
        let defaults = unified_options("class=LeveledCompactionStrategy");
        assert_eq!((defaults.scaling, defaults.target_bytes), (vec![-8], Some(160 << 20)));
        assert_eq!((defaults.sstable_growth, defaults.base_shards), (0.0, 1));
        let configured =
            unified_options("class=LeveledCompactionStrategy sstable_size_in_mb=5 fanout_size=4");
        assert_eq!((configured.scaling, configured.target_bytes), (vec![-2], Some(5 << 20)));
    }

    #[test]
    fn unified_options_pass_through() {
        let configured = unified_options("class=UnifiedCompactionStrategy scaling_parameters=L4,N");
        assert_eq!(configured.scaling, [-2, 0]);
    }

    #[test]
    fn time_window_disables_tombstone_compaction_by_default() {
        let defaults = parse_engine_options("class=TimeWindowCompactionStrategy");
        assert_eq!(defaults.strategy, StrategyOptions::TimeWindow(TimeWindowOptions::default()));
        assert_eq!(defaults.tombstone_ratio_max, None);
        let configured = parse_engine_options(
            "class=TimeWindowCompactionStrategy compaction_window_size=3 \
             compaction_window_unit=HOURS timestamp_resolution=MILLISECONDS min_threshold=5 \
             max_threshold=9 tombstone_threshold=0.5 expired_sstable_check_frequency_seconds=7",
        );
        let windows = TimeWindowOptions {
            window_seconds: 3 * 3600,
            timestamps_per_second: 1000,
            min_threshold: 5,
            files_max: 9,
        };
        assert_eq!(configured.strategy, StrategyOptions::TimeWindow(windows));
        assert_eq!(
            (configured.tombstone_ratio_max, configured.expired_check_seconds),
            (Some(0.5), 7)
        );
    }

    #[test]
    fn common_options_reach_engine() {
        let configured = parse_engine_options(
            "class=UnifiedCompactionStrategy enabled=FALSE tombstone_threshold=0.3 \
             tombstone_compaction_interval=60 unchecked_tombstone_compaction=True \
             only_purge_repaired_tombstones=true",
        );
        let expected = CompactionOptions {
            enabled: false,
            tombstone_ratio_max: Some(0.3),
            tombstone_interval_seconds: 60,
            unchecked_tombstone_compaction: true,
            only_purge_repaired: true,
            ..CompactionOptions::default()
        };
        assert_eq!(configured, expected);
    }
}
