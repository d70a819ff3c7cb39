//! The `compaction` table option: validation with Cassandra's messages, and normalization to the
//! form shown in `system_schema`.

mod engine;
mod unified;

use std::collections::BTreeMap;
use std::str::FromStr;

use super::parse::find_class;
use crate::error::{Result, invalid_option};
pub(crate) use engine::engine_options;

const PACKAGE: &str = "org.apache.cassandra.db.compaction.";

const SIZE_TIERED: &str = "SizeTieredCompactionStrategy";
const LEVELED: &str = "LeveledCompactionStrategy";
const TIME_WINDOW: &str = "TimeWindowCompactionStrategy";
const UNIFIED: &str = "UnifiedCompactionStrategy";

/// Sub-options common to all strategies.
const COMMON_OPTIONS: &[&str] = &[
    "enabled",
    "log_all",
    "only_purge_repaired_tombstones",
    "provide_overlapping_tombstones",
    "tombstone_compaction_interval",
    "tombstone_threshold",
    "unchecked_tombstone_compaction",
];
const THRESHOLD_OPTIONS: &[&str] = &["min_threshold", "max_threshold"];
const SIZE_TIERED_OPTIONS: &[&str] = &["bucket_high", "bucket_low", "min_sstable_size"];
const LEVELED_OPTIONS: &[&str] = &["fanout_size", "single_sstable_uplevel", "sstable_size_in_mb"];
const TIME_WINDOW_OPTIONS: &[&str] = &[
    "compaction_window_size",
    "compaction_window_unit",
    "expired_sstable_check_frequency_seconds",
    "timestamp_resolution",
    "unsafe_aggressive_sstable_expiration",
];
const UNIFIED_OPTIONS: &[&str] = &[
    "base_shard_count",
    "expired_sstable_check_frequency_seconds",
    "flush_size_override",
    "max_sstables_to_compact",
    "min_sstable_size",
    "overlap_inclusion_method",
    "scaling_parameters",
    "sstable_growth",
    "target_sstable_size",
    "unsafe_aggressive_sstable_expiration",
];

/// The sub-options that each strategy accepts in addition to [`COMMON_OPTIONS`].
const STRATEGIES: [(&str, &[&[&str]]); 4] = [
    (SIZE_TIERED, &[THRESHOLD_OPTIONS, SIZE_TIERED_OPTIONS]),
    (LEVELED, &[THRESHOLD_OPTIONS, SIZE_TIERED_OPTIONS, LEVELED_OPTIONS]),
    (TIME_WINDOW, &[THRESHOLD_OPTIONS, SIZE_TIERED_OPTIONS, TIME_WINDOW_OPTIONS]),
    (UNIFIED, &[UNIFIED_OPTIONS]),
];

/// Sub-options that are accepted but have no effect.
const IGNORED_OPTIONS: &[&str] = &[
    "bucket_high",
    "bucket_low",
    "log_all",
    "provide_overlapping_tombstones",
    "single_sstable_uplevel",
];

/// Returns whether `map` selects `LeveledCompactionStrategy`.
pub(super) fn is_leveled(map: &BTreeMap<String, String>) -> bool {
    map.get("class").is_some_and(|class| class.ends_with(LEVELED))
}

/// Returns whether `map` selects `TimeWindowCompactionStrategy`.
pub(super) fn is_time_window(map: &BTreeMap<String, String>) -> bool {
    map.get("class").is_some_and(|class| class.ends_with(TIME_WINDOW))
}

/// Validates a compaction map and returns its normalized form.
pub(super) fn normalize(input: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    let mut map = input.clone();
    let Some(class) = map.remove("class") else {
        return Err(invalid_option("Missing sub-option 'class' for the 'compaction' option"));
    };
    let (strategy, option_groups) = find_class(&class, PACKAGE, &STRATEGIES).map_err(|name| {
        invalid_option(format!("Unable to find compaction strategy class '{name}'"))
    })?;
    check_common(&map)?;
    check_strategy_options(&map)?;
    let supported = [COMMON_OPTIONS, &option_groups.concat()].concat();
    let unknown: Vec<&str> =
        map.keys().filter(|name| !supported.contains(&name.as_str())).map(String::as_str).collect();
    if !unknown.is_empty() {
        return Err(invalid_option(format!(
            "Properties specified [{}] are not understood by {strategy}",
            unknown.join(", ")
        )));
    }
    if strategy == UNIFIED {
        unified::parse(&map)?;
    } else {
        map.entry("min_threshold".to_owned()).or_insert_with(|| "4".to_owned());
        map.entry("max_threshold".to_owned()).or_insert_with(|| "32".to_owned());
        check_thresholds(&map)?;
        check_min(&map, "min_sstable_size", 0_i64, |size| {
            format!("min_sstable_size must be non negative: {size}")
        })?;
    }
    map.insert("class".to_owned(), format!("{PACKAGE}{strategy}"));
    Ok(map)
}

/// Parses the numeric sub-option `name`, if present.
fn parse_number<T: FromStr>(map: &BTreeMap<String, String>, name: &str) -> Result<Option<T>> {
    map.get(name).map(|text| parse_int(text, name)).transpose()
}

fn parse_int<T: FromStr>(text: &str, name: &str) -> Result<T> {
    text.parse()
        .map_err(|_| invalid_option(format!("{text} is not a parsable int (base10) for {name}")))
}

/// Rejects a value of the sub-option `name` below `min`, with the message that `describe` returns.
fn check_min<T: FromStr + PartialOrd>(
    map: &BTreeMap<String, String>,
    name: &str,
    min: T,
    describe: fn(T) -> String,
) -> Result<()> {
    match parse_number(map, name)? {
        Some(value) if value < min => Err(invalid_option(describe(value))),
        _ => Ok(()),
    }
}

fn is_boolean(text: &str) -> bool {
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

fn check_boolean(map: &BTreeMap<String, String>, name: &str) -> Result<()> {
    let Some(text) = map.get(name).filter(|text| !is_boolean(text)) else { return Ok(()) };
    // Cassandra quotes only this name.
    let name = if name == "log_all" { "'log_all'" } else { name };
    Err(invalid_option(format!("{name} should either be 'true' or 'false', not {text}")))
}

fn check_common(map: &BTreeMap<String, String>) -> Result<()> {
    check_min(map, "tombstone_threshold", 0.0_f32, |threshold| {
        format!("tombstone_threshold must be greater than 0, but was {threshold:.6}")
    })?;
    check_min(map, "tombstone_compaction_interval", 0_i64, |interval| {
        format!("tombstone_compaction_interval must be greater than 0, but was {interval}")
    })?;
    if let Some(text) = map.get("unchecked_tombstone_compaction").filter(|text| !is_boolean(text)) {
        return Err(invalid_option(format!(
            "'unchecked_tombstone_compaction' should be either 'true' or 'false', not '{text}'"
        )));
    }
    check_boolean(map, "log_all")?;
    check_boolean(map, "enabled")?;
    if let Some(text) = map.get("provide_overlapping_tombstones") {
        let upper = text.to_uppercase();
        if !matches!(upper.as_str(), "NONE" | "ROW" | "CELL") {
            return Err(invalid_option(format!(
                "Invalid value {upper} for 'provide_overlapping_tombstones' compaction sub-option \
                 - must be one of the following [NONE, ROW, CELL]."
            )));
        }
    }
    Ok(())
}

/// Validates strategy-specific values. The caller checks that the strategy accepts each sub-option.
fn check_strategy_options(map: &BTreeMap<String, String>) -> Result<()> {
    let low = parse_number::<f64>(map, "bucket_low")?.unwrap_or(0.5);
    let high = parse_number::<f64>(map, "bucket_high")?.unwrap_or(1.5);
    if high <= low {
        return Err(invalid_option(format!(
            "Bucket high value ({high:?}) is less than or equal bucket low value ({low:?})"
        )));
    }
    for (name, allowed) in [
        ("timestamp_resolution", &["SECONDS", "MILLISECONDS", "MICROSECONDS", "NANOSECONDS"][..]),
        ("compaction_window_unit", &["MINUTES", "HOURS", "DAYS"]),
    ] {
        if let Some(text) = map.get(name)
            && !allowed.contains(&text.as_str())
        {
            return Err(invalid_option(format!("{text} is not valid for {name}")));
        }
    }
    check_min(map, "compaction_window_size", 1_i32, |size| {
        format!("{size} must be greater than 1 for compaction_window_size")
    })?;
    check_boolean(map, "unsafe_aggressive_sstable_expiration")?;
    check_boolean(map, "only_purge_repaired_tombstones")?;
    if engine::is_true(map, "unsafe_aggressive_sstable_expiration") {
        return Err(invalid_option(
            "unsafe_aggressive_sstable_expiration is requested but not allowed: it could \
             resurrect data deleted by tombstones in expired SSTables",
        ));
    }
    check_min(map, "expired_sstable_check_frequency_seconds", 0_i64, |seconds| {
        format!("expired_sstable_check_frequency_seconds must not be negative, but was {seconds}")
    })?;
    check_min(map, "sstable_size_in_mb", 1_i32, |size| {
        format!("sstable_size_in_mb must be larger than 0, but was {size}")
    })?;
    check_min(map, "fanout_size", 1_i32, |fanout| {
        format!("fanout_size must be larger than 0, but was {fanout}")
    })?;
    Ok(())
}

fn check_thresholds(map: &BTreeMap<String, String>) -> Result<()> {
    let parse = |name: &str| -> Result<i32> {
        let text = map.get(name).map_or("", String::as_str);
        text.parse().map_err(|_| {
            invalid_option(format!(
                "Invalid value {text} for '{name}' compaction sub-option - must be an integer"
            ))
        })
    };
    let min = parse("min_threshold")?;
    let max = parse("max_threshold")?;
    if min <= 0 || max <= 0 {
        return Err(invalid_option(
            "Disabling compaction by setting compaction thresholds to 0 has \
            been removed, set the compaction option 'enabled' to false instead.",
        ));
    }
    if min <= 1 {
        return Err(invalid_option(format!(
            "Min compaction threshold cannot be less than 2 (got {min})"
        )));
    }
    if min > max {
        return Err(invalid_option(format!(
            "Min compaction threshold (got {min}) cannot be greater than max compaction threshold \
             (got {max})"
        )));
    }
    Ok(())
}

/// Returns whether a sub-option is stored but has no effect.
pub(super) fn is_ignored(name: &str) -> bool {
    IGNORED_OPTIONS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn map(text: &str) -> BTreeMap<String, String> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn strategies_are_normalized() {
        let leveled =
            normalize(&map("class=LeveledCompactionStrategy sstable_size_in_mb=1")).unwrap();
        assert_eq!(
            leveled,
            map(&format!(
                "class={PACKAGE}{LEVELED} max_threshold=32 min_threshold=4 sstable_size_in_mb=1"
            ))
        );
        assert_eq!(normalize(&leveled).unwrap(), leveled);
        let unified =
            normalize(&map("class=UnifiedCompactionStrategy scaling_parameters=L10,T4,N,-3"));
        assert!(!unified.unwrap().contains_key("min_threshold"));
    }

    #[test]
    fn invalid_options_fail_with_cassandra_messages() {
        for (input, message) in [
            (
                "class=X",
                "Unable to find compaction strategy class 'org.apache.cassandra.db.compaction.X'",
            ),
            ("enabled=true", "Missing sub-option 'class' for the 'compaction' option"),
            (
                "class=SizeTieredCompactionStrategy sstable_size_in_mb=10 x=1",
                "Properties specified [sstable_size_in_mb, x] are not understood by SizeTieredCompactionStrategy",
            ),
            (
                "class=LeveledCompactionStrategy sstable_size_in_mb=0",
                "sstable_size_in_mb must be larger than 0, but was 0",
            ),
            (
                "class=TimeWindowCompactionStrategy compaction_window_unit=YEARS",
                "YEARS is not valid for compaction_window_unit",
            ),
            (
                "class=SizeTieredCompactionStrategy bucket_low=2",
                "Bucket high value (1.5) is less than or equal bucket low value (2.0)",
            ),
            (
                "class=SizeTieredCompactionStrategy enabled=maybe",
                "enabled should either be 'true' or 'false', not maybe",
            ),
            (
                "class=SizeTieredCompactionStrategy tombstone_threshold=x",
                "x is not a parsable int (base10) for tombstone_threshold",
            ),
            (
                "class=UnifiedCompactionStrategy min_threshold=4",
                "Properties specified [min_threshold] are not understood by UnifiedCompactionStrategy",
            ),
            (
                "class=SizeTieredCompactionStrategy min_threshold=1",
                "Min compaction threshold cannot be less than 2 (got 1)",
            ),
        ] {
            assert_eq!(normalize(&map(input)).unwrap_err().to_string(), message, "{input}");
        }
        let scaling = normalize(&map("class=UnifiedCompactionStrategy scaling_parameters=T1"));
        assert!(scaling.unwrap_err().to_string().contains("T1"));
    }
}
