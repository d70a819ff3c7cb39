//! Parses a `WITH` clause into typed table options and validates them with Cassandra's messages.

use std::collections::BTreeMap;

use cql_lite::types::text::parse_hex;

use super::{
    Caching, PartitionRateLimit, ReadRepair, RowsCached, TableOptions, TombstoneGc,
    TransactionalMode, compaction, compression, speculative,
};
use crate::Property;
use crate::cdc::TTL_SECONDS_DEFAULT;
use crate::error::{Result, invalid_option};
use crate::properties::Properties;

/// The maximum TTL: 20 years, in seconds.
pub const MAX_TTL_SECONDS: i32 = 20 * 365 * 24 * 3600;

/// Lower rates would need more bits per key than a bloom filter supports.
const BLOOM_FP_CHANCE_MIN: f64 = 6.71e-5;

/// The memtable configurations that Cassandra ships with. Helenus has one implementation.
const MEMTABLES: [&str; 3] = ["default", "skiplist", "trie"];

/// A sub-option of `tombstone_gc`.
pub(super) const PROPAGATION_DELAY: &str = "propagation_delay_in_seconds";

impl TableOptions {
    /// The option names allowed after `WITH`, besides `CLUSTERING ORDER` and `COMPACT STORAGE`.
    pub const NAMES: [&str; 24] = [
        "additional_write_policy",
        "allow_auto_snapshot",
        "allow_future_timestamps",
        "bloom_filter_fp_chance",
        "caching",
        "cdc",
        "comment",
        "compaction",
        "compression",
        "crc_check_chance",
        "default_time_to_live",
        "extensions",
        "gc_grace_seconds",
        "id",
        "incremental_backups",
        "max_index_interval",
        "memtable",
        "memtable_flush_period_in_ms",
        "min_index_interval",
        "per_partition_rate_limit",
        "read_repair",
        "speculative_retry",
        "tombstone_gc",
        "transactional_mode",
    ];

    /// Returns the validated options of a new table.
    pub fn new(properties: &Properties) -> Result<TableOptions> {
        let mut options = TableOptions::default().with_properties(properties)?;
        if !properties.has("bloom_filter_fp_chance") && compaction::is_leveled(&options.compaction)
        {
            options.bloom_filter_fp_chance = 0.1;
        }
        Ok(options)
    }

    /// Applies `properties` on top of these options and validates the result. The options of other
    /// servers must have been [translated](super::NativeProperties).
    pub fn with_properties(mut self, properties: &Properties) -> Result<TableOptions> {
        properties.check_names(&Self::NAMES)?;
        self.set_scalars(properties)?;
        match properties.map("cdc") {
            Ok(Some(map)) => self.set_cdc(map)?,
            _ => set_if_some(&mut self.cdc, properties.boolean("cdc")?),
        }
        self.cdc_ttl = self.cdc_ttl.filter(|ttl| self.cdc && *ttl != TTL_SECONDS_DEFAULT);
        if let Some(map) = properties.map("caching")? {
            self.caching = parse_caching(map)?;
        }
        if let Some(map) = properties.map("compaction")? {
            self.compaction = compaction::normalize(map)?;
        }
        if let Some(map) = properties.map("compression")? {
            let mut map = map.clone();
            // Cassandra 3 and 4 also accept this table option as a compression sub-option.
            if map.len() > 1
                && let Some(text) = map.remove("crc_check_chance")
            {
                self.crc_check_chance = text.parse().map_err(|_| {
                    invalid_option(format!("Invalid value {text} for crc_check_chance"))
                })?;
            }
            self.compression = compression::normalize(&map)?;
        }
        if let Some(map) = properties.map("extensions")? {
            let blobs =
                map.iter().map(|(name, text)| Ok((name.clone(), parse_extension(name, text)?)));
            self.extensions = blobs.collect::<Result<_>>()?;
        }
        if let Some(text) = properties.text("speculative_retry")? {
            self.speculative_retry = speculative::normalize(text)?;
        }
        if let Some(text) = properties.text("additional_write_policy")? {
            self.additional_write_policy = speculative::normalize(text)?;
        }
        if let Some(text) = properties.text("read_repair")? {
            self.read_repair = parse_read_repair(text)?;
        }
        if let Some(map) = properties.map("tombstone_gc")? {
            self.set_tombstone_gc(map)?;
        }
        if let Some(map) = properties.map("per_partition_rate_limit")? {
            self.per_partition_rate_limit = parse_rate_limit(map)?;
        }
        if let Some(text) = properties.text("transactional_mode")? {
            self.transactional_mode = parse_transactional_mode(text)?;
        }
        if let Some(text) = properties.text("memtable")? {
            if !MEMTABLES.contains(&text) {
                return Err(invalid_option(format!(
                    "Memtable configuration '{text}' is not supported by Helenus"
                )));
            }
            self.memtable = text.to_owned();
        }
        self.validate()?;
        Ok(self)
    }

    /// Applies ScyllaDB's form of the option: `{'enabled': true, 'ttl': SECONDS}`.
    fn set_cdc(&mut self, map: &BTreeMap<String, String>) -> Result<()> {
        let mut options = Properties::default();
        let mut image = None;
        for (name, value) in map {
            match (name.as_str(), value.to_lowercase().as_str()) {
                ("enabled" | "ttl", _) => options.add(name, Property::Text(value.clone()))?,
                ("preimage" | "postimage", "false" | "off" | "0") | ("delta", "full") => {}
                ("preimage" | "postimage", "true" | "on" | "1" | "full") => image = Some(name),
                _ => {
                    return Err(invalid_option(format!(
                        "The cdc option '{name}': '{value}' is not supported by Helenus; use \
                         'enabled' and 'ttl'"
                    )));
                }
            }
        }
        if let Some(name) = image
            && options.boolean("enabled")? != Some(false)
        {
            return Err(invalid_option(format!(
                "The cdc option '{name}' is not supported by Helenus; remove it, and publish \
                 whole rows with `helenus cdc kafka --mode rows`"
            )));
        }
        let missing = || invalid_option("Missing sub-option 'enabled' for the 'cdc' option");
        (self.cdc, self.cdc_ttl) =
            (options.boolean("enabled")?.ok_or_else(missing)?, options.int("ttl")?);
        match self.cdc_ttl {
            Some(ttl) if !(1..=MAX_TTL_SECONDS).contains(&ttl) => Err(invalid_option(format!(
                "The cdc ttl must be between 1 and {MAX_TTL_SECONDS} seconds (got {ttl})"
            ))),
            _ => Ok(()),
        }
    }

    fn set_tombstone_gc(&mut self, map: &BTreeMap<String, String>) -> Result<()> {
        let mut delay = 0;
        for (name, value) in map {
            match (name.as_str(), TombstoneGc::from_name(value), value.parse::<i32>()) {
                ("mode", Some(mode), _) => self.tombstone_gc = mode,
                (PROPAGATION_DELAY, _, Ok(seconds @ 0..)) => delay = seconds,
                _ => {
                    return Err(invalid_option(format!(
                        "Invalid tombstone_gc sub-option '{name}': '{value}'. 'mode' takes \
                         'repair', 'timeout', 'immediate' or 'disabled', and \
                         '{PROPAGATION_DELAY}' takes a non-negative integer"
                    )));
                }
            }
        }
        // In this mode, the delay is the time for which ScyllaDB protects against late writes.
        if self.tombstone_gc == TombstoneGc::Repair && (0..delay).contains(&self.gc_grace_seconds) {
            self.gc_grace_seconds = delay;
        }
        Ok(())
    }

    fn set_scalars(&mut self, properties: &Properties) -> Result<()> {
        set_if_some(&mut self.allow_auto_snapshot, properties.boolean("allow_auto_snapshot")?);
        if let Some(is_allowed) = properties.boolean("allow_future_timestamps")? {
            self.allow_future_timestamps = is_allowed.then_some(true);
        }
        set_if_some(&mut self.bloom_filter_fp_chance, properties.double("bloom_filter_fp_chance")?);
        set_if_some(&mut self.comment, properties.text("comment")?.map(str::to_owned));
        set_if_some(&mut self.crc_check_chance, properties.double("crc_check_chance")?);
        set_if_some(&mut self.default_time_to_live, properties.int("default_time_to_live")?);
        set_if_some(&mut self.gc_grace_seconds, properties.int("gc_grace_seconds")?);
        set_if_some(&mut self.incremental_backups, properties.boolean("incremental_backups")?);
        set_if_some(&mut self.max_index_interval, properties.int("max_index_interval")?);
        let period = properties.int("memtable_flush_period_in_ms")?;
        set_if_some(&mut self.memtable_flush_period_in_ms, period);
        set_if_some(&mut self.min_index_interval, properties.int("min_index_interval")?);
        Ok(())
    }

    fn validate(&self) -> Result<()> {
        // Hints would outlive the tombstones, although the compaction option promises otherwise.
        if self.tombstone_gc == TombstoneGc::Immediate && self.purge_requires_repair() {
            return Err(invalid_option(
                "tombstone_gc mode 'immediate' contradicts only_purge_repaired_tombstones; remove \
                 one of them",
            ));
        }
        let fp_chance = self.bloom_filter_fp_chance;
        if !(fp_chance > BLOOM_FP_CHANCE_MIN && fp_chance <= 1.0) {
            return Err(invalid_option(format!(
                "bloom_filter_fp_chance must be larger than 6.71E-5 and less than or equal to 1.0 \
                 (got {fp_chance:?})"
            )));
        }
        check_probability("crc_check_chance", self.crc_check_chance)?;
        check_at_least("default_time_to_live", self.default_time_to_live, 0)?;
        if self.default_time_to_live > MAX_TTL_SECONDS {
            return Err(invalid_option(format!(
                "default_time_to_live must be less than or equal to {MAX_TTL_SECONDS} (got {})",
                self.default_time_to_live
            )));
        }
        check_at_least("gc_grace_seconds", self.gc_grace_seconds, 0)?;
        check_at_least("min_index_interval", self.min_index_interval, 1)?;
        if self.max_index_interval < self.min_index_interval {
            return Err(invalid_option(format!(
                "max_index_interval must be greater than or equal to min_index_interval ({}) \
                 (got {})",
                self.min_index_interval, self.max_index_interval
            )));
        }
        check_at_least("memtable_flush_period_in_ms", self.memtable_flush_period_in_ms, 0)
    }

    /// Returns warnings for the options in `properties` that have no effect and differ from their
    /// defaults, or are unsafe. `self` must be the result of applying `properties`.
    pub fn warnings(&self, changed: &Properties) -> Vec<String> {
        let default = TableOptions::default();
        let mut names: Vec<String> = Vec::new();
        for (name, is_default) in self.ignored_options(&default) {
            if changed.has(name) && !is_default {
                names.push(name.to_owned());
            }
        }
        let mut warnings = Vec::new();
        if changed.has("tombstone_gc") && self.tombstone_gc == TombstoneGc::Immediate {
            warnings.push(
                "With tombstone_gc mode 'immediate', a deleted row returns if a replica has missed \
                 the delete. Use mode 'repair' unless the table's data only expires"
                    .to_owned(),
            );
        }
        for (option, current, default, is_ignored, warning) in [
            (
                "compaction",
                &self.compaction,
                &default.compaction,
                compaction::is_ignored as fn(&str) -> bool,
                None,
            ),
            (
                "compression",
                &self.compression,
                &default.compression,
                compression::is_ignored,
                compression::chunk_length_warning(&self.compression),
            ),
        ] {
            // A malformed option has already been rejected.
            let Ok(Some(map)) = changed.map(option) else { continue };
            let changed_names = map.keys().filter(|name| current.get(*name) != default.get(*name));
            let ignored_names = changed_names.filter(|name| is_ignored(name));
            names.extend(ignored_names.map(|name| format!("{option}.{name}")));
            warnings.extend(warning);
        }
        if !names.is_empty() {
            warnings.push(format!(
                "These table options are kept but have no effect in this version of Helenus: {}",
                names.join(", ")
            ));
        }
        warnings
    }

    /// Returns the options that have no effect, and whether each equals its value in `defaults`.
    fn ignored_options(&self, defaults: &TableOptions) -> [(&'static str, bool); 9] {
        let same_write_policy = self.additional_write_policy == defaults.additional_write_policy;
        let same_period = self.memtable_flush_period_in_ms == defaults.memtable_flush_period_in_ms;
        [
            ("additional_write_policy", same_write_policy),
            ("caching", self.caching == defaults.caching),
            ("crc_check_chance", self.crc_check_chance == defaults.crc_check_chance),
            ("extensions", self.extensions == defaults.extensions),
            ("incremental_backups", self.incremental_backups == defaults.incremental_backups),
            ("max_index_interval", self.max_index_interval == defaults.max_index_interval),
            ("memtable", self.memtable == defaults.memtable),
            ("memtable_flush_period_in_ms", same_period),
            ("min_index_interval", self.min_index_interval == defaults.min_index_interval),
        ]
    }
}

fn set_if_some<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

/// Parses an extension value: `0x` followed by hexadecimal digits.
fn parse_extension(name: &str, text: &str) -> Result<Vec<u8>> {
    text.strip_prefix("0x").and_then(parse_hex).ok_or_else(|| {
        invalid_option(format!("Invalid value '{text}' for extension '{name}': must be a blob"))
    })
}

pub(super) fn check_probability(name: &str, value: f64) -> Result<()> {
    if !(0.0..=1.0).contains(&value) {
        return Err(invalid_option(format!(
            "{name} must be larger than or equal to 0 and smaller than or equal to 1.0 \
             (got {value:?})"
        )));
    }
    Ok(())
}

pub(super) fn check_at_least(name: &str, value: i32, min: i32) -> Result<()> {
    if value < min {
        return Err(invalid_option(format!(
            "{name} must be greater than or equal to {min} (got {value})"
        )));
    }
    Ok(())
}

fn parse_rate_limit(map: &BTreeMap<String, String>) -> Result<Option<PartitionRateLimit>> {
    let mut limit = PartitionRateLimit::default();
    for (name, value) in map {
        match (name.as_str(), value.parse()) {
            ("max_reads_per_second", Ok(max)) => limit.max_reads_per_second = Some(max),
            ("max_writes_per_second", Ok(max)) => limit.max_writes_per_second = Some(max),
            _ => {
                return Err(invalid_option(format!(
                    "Invalid per_partition_rate_limit sub-option '{name}': '{value}'. \
                     'max_reads_per_second' and 'max_writes_per_second' take a non-negative integer"
                )));
            }
        }
    }
    Ok((!map.is_empty()).then_some(limit))
}

fn parse_transactional_mode(text: &str) -> Result<Option<TransactionalMode>> {
    match TransactionalMode::from_name(text) {
        Some(TransactionalMode::Off) => Ok(None),
        Some(mode) => Ok(Some(mode)),
        None => Err(invalid_option(format!(
            "Invalid value '{text}' for option 'transactional_mode': must be 'off', \
             'mixed_reads' or 'full'"
        ))),
    }
}

fn parse_caching(map: &BTreeMap<String, String>) -> Result<Caching> {
    let unknown: Vec<&str> = map
        .keys()
        .map(String::as_str)
        .filter(|name| !["keys", "rows_per_partition"].contains(name))
        .collect();
    if !unknown.is_empty() {
        return Err(invalid_option(format!(
            "Invalid caching sub-options [{}]: only 'keys' and 'rows_per_partition' are allowed",
            unknown.join(", ")
        )));
    }
    let keys = match map.get("keys") {
        None => false,
        Some(text) if text.eq_ignore_ascii_case("ALL") => true,
        Some(text) if text.eq_ignore_ascii_case("NONE") => false,
        Some(text) => {
            return Err(invalid_option(format!(
                "Invalid value '{text}' for caching sub-option 'keys': only 'ALL' and 'NONE' are \
                 allowed"
            )));
        }
    };
    let rows = match map.get("rows_per_partition") {
        None => RowsCached::None,
        Some(text) if text.eq_ignore_ascii_case("ALL") => RowsCached::All,
        Some(text) if text.eq_ignore_ascii_case("NONE") => RowsCached::None,
        Some(text) => match text.parse::<u32>() {
            Ok(0) => RowsCached::None,
            Ok(count) => RowsCached::Count(count),
            Err(_) => {
                return Err(invalid_option(format!(
                    "Invalid value '{text}' for caching sub-option 'rows_per_partition': only \
                     'ALL', 'NONE', and integer values are allowed"
                )));
            }
        },
    };
    Ok(Caching { keys, rows })
}

/// Looks up `class` among the `known` classes of `package`. The error is its qualified name.
pub(super) fn find_class<T: Copy>(
    class: &str,
    package: &str,
    known: &[(&'static str, T)],
) -> std::result::Result<(&'static str, T), String> {
    let simple_name = class.strip_prefix(package).unwrap_or(class);
    let found = known.iter().copied().find(|(name, _)| *name == simple_name);
    let prefix = if class.contains('.') { "" } else { package };
    found.ok_or_else(|| format!("{prefix}{class}"))
}

fn parse_read_repair(text: &str) -> Result<ReadRepair> {
    match text.to_uppercase().as_str() {
        "BLOCKING" => Ok(ReadRepair::Blocking),
        "NONE" => Ok(ReadRepair::None),
        _ => Err(invalid_option(format!(
            "Invalid value {text} for option 'read_repair': must be BLOCKING or NONE"
        ))),
    }
}
