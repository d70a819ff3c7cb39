//! Parsing and validation of `UnifiedCompactionStrategy` options, with Cassandra's messages.

use std::collections::BTreeMap;

use helenus_storage::options::{OverlapInclusion, UnifiedOptions};

use super::parse_int;
use crate::error::{Result, invalid_option};

const MEBIBYTE: u64 = 1 << 20;
/// Default of `target_sstable_size`.
const DEFAULT_TARGET_BYTES: u64 = 1 << 30;

/// Parses the strategy-specific options in `map`.
pub(super) fn parse(map: &BTreeMap<String, String>) -> Result<UnifiedOptions> {
    let default = UnifiedOptions::default();
    let text = |name: &str| map.get(name).map(String::as_str);
    let size = |name| text(name).map(|text| parse_sstable_size(name, text)).transpose();
    let target_bytes = size("target_sstable_size")?;
    let flush_bytes = size("flush_size_override")?;
    let target_or_default = target_bytes.unwrap_or(DEFAULT_TARGET_BYTES);
    let min_bytes =
        text("min_sstable_size").map(|text| parse_min_size(text, target_or_default)).transpose()?;
    Ok(UnifiedOptions {
        scaling: text("scaling_parameters")
            .map_or(Ok(default.scaling), parse_scaling_parameters)?,
        target_bytes,
        min_bytes,
        flush_bytes,
        base_shards: text("base_shard_count").map_or(Ok(default.base_shards), parse_base_shards)?,
        sstable_growth: text("sstable_growth").map_or(Ok(default.sstable_growth), parse_growth)?,
        overlap_max: text("max_sstables_to_compact")
            .map_or(Ok(default.overlap_max), parse_max_sstables)?,
        overlap_inclusion: text("overlap_inclusion_method")
            .map_or(Ok(default.overlap_inclusion), parse_overlap_inclusion)?,
    })
}

fn parse_sstable_size(name: &str, text: &str) -> Result<u64> {
    let bytes = parse_size(text)
        .ok_or_else(|| invalid_option(format!("{name} {text} is not a valid size in bytes")))?;
    if bytes < MEBIBYTE {
        let message = format!("{name} {text} is not acceptable, size must be at least 1.000MiB");
        return Err(invalid_option(message));
    }
    Ok(bytes)
}

fn parse_min_size(text: &str, target_size: u64) -> Result<u64> {
    let bytes = parse_size(text).ok_or_else(|| {
        invalid_option(format!("{text} is not a valid size in bytes for min_sstable_size"))
    })?;
    let limit = (target_size as f64 * 0.5f64.sqrt()).ceil();
    if bytes as f64 >= limit {
        return Err(invalid_option(format!(
            "Invalid configuration, min_sstable_size ({text}) should be less than the target size \
             minimum: {:.3}MiB",
            limit / MEBIBYTE as f64
        )));
    }
    Ok(bytes)
}

/// Parses a byte size: a decimal number with an optional binary (`MiB`, `Mi`) or SI (`MB`, `M`)
/// unit.
pub(super) fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (digits, unit) = text.split_at_checked(end)?;
    let number: f64 = digits.parse().ok()?;
    let unit = unit.trim_start();
    let prefix = unit.strip_suffix('B').unwrap_or(unit);
    let (letter, base) = match prefix.strip_suffix('i') {
        Some(letter) => (letter, 1024f64),
        None => (prefix, 1000f64),
    };
    let power = match (letter, base > 1000.0) {
        ("", false) => 0,
        ("k", false) | ("K", _) => 1,
        ("M", _) => 2,
        ("G", _) => 3,
        ("T", _) => 4,
        _ => return None,
    };
    let bytes = number * base.powi(power);
    (bytes < u64::MAX as f64).then_some(bytes as u64)
}

fn parse_base_shards(text: &str) -> Result<u32> {
    let count: i32 = parse_int(text, "base_shard_count")?;
    u32::try_from(count).ok().filter(|count| *count > 0).ok_or_else(|| {
        let message =
            format!("Invalid configuration, base_shard_count should be positive: {count}");
        invalid_option(message)
    })
}

/// Parses `max_sstables_to_compact`. A value of 0 or less selects the default limit.
fn parse_max_sstables(text: &str) -> Result<usize> {
    let count: i32 = parse_int(text, "max_sstables_to_compact")?;
    let default = UnifiedOptions::default().overlap_max;
    Ok(usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(default))
}

/// Parses a fraction such as `0.333` or `33.3%`.
fn parse_growth(text: &str) -> Result<f64> {
    let (digits, divisor) = text.strip_suffix('%').map_or((text, 1.0), |digits| (digits, 100.0));
    let invalid =
        || invalid_option(format!("sstable_growth {text} is not a valid number between 0 and 1"));
    let growth = digits.trim().parse::<f64>().map_err(|_| invalid())? / divisor;
    if !(0.0..=1.0).contains(&growth) {
        return Err(invalid_option(format!("sstable_growth {text} must be between 0 and 1")));
    }
    Ok(growth)
}

fn parse_overlap_inclusion(text: &str) -> Result<OverlapInclusion> {
    match text.to_uppercase().as_str() {
        "NONE" => Ok(OverlapInclusion::None),
        "SINGLE" => Ok(OverlapInclusion::Single),
        "TRANSITIVE" => Ok(OverlapInclusion::Transitive),
        _ => Err(invalid_option(format!(
            "Invalid overlap inclusion method {text}. The valid options are [NONE, SINGLE, \
             TRANSITIVE]."
        ))),
    }
}

/// Parses a comma-separated list of `T4`, `L10`, `N` or integer values.
fn parse_scaling_parameters(list: &str) -> Result<Vec<i32>> {
    list.split(',').map(|parameter| parse_scaling_parameter(parameter.trim())).collect()
}

fn parse_scaling_parameter(parameter: &str) -> Result<i32> {
    let fanout = |digits: &str| {
        let is_digits = digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<i32>().ok().filter(|fanout| is_digits && *fanout >= 2)
    };
    let scaling = match parameter.split_at_checked(1) {
        Some(("N", "")) => Some(0),
        Some(("T", digits)) => fanout(digits).map(|fanout| fanout - 2),
        Some(("L", digits)) => fanout(digits).map(|fanout| 2 - fanout),
        _ => parameter.parse().ok(),
    };
    scaling.ok_or_else(|| {
        invalid_option(format!(
            "Scaling parameter {parameter} must match N, Lm or Tn where m, n are integers >= 2, or be \
             an integer"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::map;
    use super::*;

    #[test]
    fn sizes_parse_like_cassandra() {
        for (text, bytes) in [
            ("100MiB", 100 << 20),
            ("1 GiB", 1 << 30),
            ("1.5Gi", 3 << 29),
            ("2MB", 2_000_000),
            ("10kB", 10_000),
            ("4096", 4096),
            ("0B", 0),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for invalid in ["", "MiB", "-1MiB", "1XB", "1.2.3", "1e999"] {
            assert_eq!(parse_size(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn all_options_are_parsed() {
        let input = map(
            "scaling_parameters=T4,L10,N,-3,5 target_sstable_size=2GiB min_sstable_size=50MiB \
             base_shard_count=3 sstable_growth=50% max_sstables_to_compact=10 \
             flush_size_override=20MiB overlap_inclusion_method=single",
        );
        let expected = UnifiedOptions {
            scaling: vec![2, -8, 0, -3, 5],
            target_bytes: Some(2 << 30),
            min_bytes: Some(50 << 20),
            flush_bytes: Some(20 << 20),
            base_shards: 3,
            sstable_growth: 0.5,
            overlap_max: 10,
            overlap_inclusion: OverlapInclusion::Single,
        };
        assert_eq!(parse(&input).unwrap(), expected);
        assert_eq!(parse(&map("")).unwrap(), UnifiedOptions::default());
        assert_eq!(parse(&map("max_sstables_to_compact=0")).unwrap().overlap_max, 32);
    }

    #[test]
    fn invalid_options_fail_with_cassandra_messages() {
        for (input, message) in [
            (
                "scaling_parameters=T4,L1",
                "Scaling parameter L1 must match N, Lm or Tn where m, n are integers >= 2, or be \
                 an integer",
            ),
            ("base_shard_count=0", "Invalid configuration, base_shard_count should be positive: 0"),
            (
                "target_sstable_size=1KiB",
                "target_sstable_size 1KiB is not acceptable, size must be at least 1.000MiB",
            ),
            (
                "target_sstable_size=10MiB min_sstable_size=9MiB",
                "Invalid configuration, min_sstable_size (9MiB) should be less than the target \
                 size minimum: 7.071MiB",
            ),
            ("sstable_growth=1.5", "sstable_growth 1.5 must be between 0 and 1"),
            (
                "max_sstables_to_compact=x",
                "x is not a parsable int (base10) for max_sstables_to_compact",
            ),
            (
                "overlap_inclusion_method=all",
                "Invalid overlap inclusion method all. The valid options are [NONE, SINGLE, \
                 TRANSITIVE].",
            ),
        ] {
            assert_eq!(parse(&map(input)).unwrap_err().to_string(), message, "{input}");
        }
    }
}
