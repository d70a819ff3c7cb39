//! Keys of the `[guardrails]` section.

use cql_lite::wire::{Consistency, RESPONSE_BYTES_MAX};

use super::guardrails::{Guardrails, OFF, Threshold};
use super::key::{Key, ValueRange};
use super::units;

/// Maximum count threshold, as in Cassandra.
const COUNT_MAX: u64 = i32::MAX as u64;
const SIZE_MAX: u64 = 1 << 40;
/// Maximum duration threshold in microseconds (100 years).
const TIME_MAX: u64 = 36_500 * 86_400 * 1_000_000;

/// The value that disables a threshold.
const DISABLED: &str = "-1";

const COUNT: ValueRange = ValueRange::Number(1, COUNT_MAX);
const SIZE: ValueRange = ValueRange::Size(1, SIZE_MAX);
const TIME: ValueRange = ValueRange::Time(
    std::time::Duration::from_micros(1),
    std::time::Duration::from_micros(TIME_MAX),
);

fn count(text: &str) -> Option<u64> {
    let in_range = |n: &u64| (1..=COUNT_MAX).contains(n);
    if text == DISABLED { Some(OFF) } else { units::parse_number(text).filter(in_range) }
}

fn show_count(value: u64) -> String {
    if value == OFF { DISABLED.to_owned() } else { value.to_string() }
}

fn size(text: &str) -> Option<u64> {
    let in_range = |n: &u64| (1..=SIZE_MAX).contains(n);
    if text == DISABLED { Some(OFF) } else { units::parse_size(text).filter(in_range) }
}

fn show_size(value: u64) -> String {
    if value == OFF { DISABLED.to_owned() } else { units::format_size(value) }
}

fn time(text: &str) -> Option<u64> {
    if text == DISABLED {
        return Some(OFF);
    }
    let micros = units::parse_duration(text)?.as_micros();
    u64::try_from(micros).ok().filter(|n| (1..=TIME_MAX).contains(n))
}

fn show_time(value: u64) -> String {
    if value == OFF {
        return DISABLED.to_owned();
    }
    units::format_duration(std::time::Duration::from_micros(value))
}

/// Splits a comma-separated list. An empty string yields no items.
fn list_items(text: &str) -> impl Iterator<Item = &str> {
    let text = text.trim();
    text.split(',').map(str::trim).filter(move |_| !text.is_empty())
}

fn levels(text: &str) -> Option<Vec<Consistency>> {
    list_items(text).map(|name| Consistency::from_name(&name.to_uppercase())).collect()
}

fn show_levels(levels: &[Consistency]) -> String {
    levels.iter().map(|level| level.name()).collect::<Vec<_>>().join(", ")
}

fn names(text: &str) -> Option<Vec<String>> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    list_items(text).map(|name| is_name(name).then(|| name.to_lowercase())).collect()
}

/// Defines the warn and fail keys of each threshold, and the `PAIRS` table.
macro_rules! thresholds {
    ($($kind:ident $field:ident $warn:literal $fail:literal $past:literal $help:literal;)*) => {
        const THRESHOLDS: &[Key] = &[$(
            thresholds!(@key $kind $warn, $field.warn, concat!($help, " ", $past,
                " this, the client is warned.")),
            thresholds!(@key $kind $fail, $field.fail, concat!($help, " ", $past,
                " this, the request is rejected.")),
        )*];

        /// The name of each warn key, with an accessor for its threshold.
        const PAIRS: &[(&str, fn(&Guardrails) -> Threshold)] =
            &[$(($warn, |guardrails| guardrails.$field),)*];
    };
    (@key count $name:literal, $field:ident.$side:ident, $help:expr) => {
        thresholds!(@any $name, $field.$side, $help, COUNT, count, show_count)
    };
    (@key size $name:literal, $field:ident.$side:ident, $help:expr) => {
        thresholds!(@any $name, $field.$side, $help, SIZE, size, show_size)
    };
    (@key time $name:literal, $field:ident.$side:ident, $help:expr) => {
        thresholds!(@any $name, $field.$side, $help, TIME, time, show_time)
    };
    (@any $name:literal, $field:ident.$side:ident, $help:expr, $range:expr, $parse:ident,
        $show:ident) => {
        Key {
            name: concat!("guardrails.", $name),
            help: $help,
            range: ValueRange::Optional(&$range),
            set: |config, text| {
                config.guardrails.$field.$side = $parse(text)?;
                Some(())
            },
            show: |config| $show(config.guardrails.$field.$side),
        }
    };
}

thresholds! {
    count tombstone "tombstone_warn_threshold" "tombstone_failure_threshold" "Above"
        "Number of tombstones scanned for one page of a SELECT.";
    size batch_size "batch_size_warn_threshold" "batch_size_fail_threshold" "Above"
        "Size of a multi-partition batch.";
    count page_size "page_size_warn_threshold" "page_size_fail_threshold" "Above"
        "Page size requested by a client, in rows.";
    count partition_keys_in_select "partition_keys_in_select_warn_threshold"
        "partition_keys_in_select_fail_threshold" "Above"
        "Number of partition keys in the IN restriction of a SELECT.";
    count in_select_cartesian_product "in_select_cartesian_product_warn_threshold"
        "in_select_cartesian_product_fail_threshold" "Above"
        "Size of the cartesian product of the IN restrictions of a SELECT.";
    size column_value_size "column_value_size_warn_threshold" "column_value_size_fail_threshold"
        "Above" "Size of a written column value or collection element.";
    size collection_size "collection_size_warn_threshold" "collection_size_fail_threshold" "Above"
        "Total size of the elements that one statement writes to a collection.";
    count items_per_collection "items_per_collection_warn_threshold"
        "items_per_collection_fail_threshold" "Above"
        "Number of elements that one statement writes to a collection.";
    size sai_string_term_size "sai_string_term_size_warn_threshold"
        "sai_string_term_size_fail_threshold" "Above"
        "Size of a text value written to an SAI index.";
    size sai_frozen_term_size "sai_frozen_term_size_warn_threshold"
        "sai_frozen_term_size_fail_threshold" "Above"
        "Size of a frozen value written to an SAI index.";
    size sai_vector_term_size "sai_vector_term_size_warn_threshold"
        "sai_vector_term_size_fail_threshold" "Above"
        "Size of a vector written to an SAI index.";
    time maximum_timestamp "maximum_timestamp_warn_threshold" "maximum_timestamp_fail_threshold"
        "Above" "Offset of USING TIMESTAMP into the future.";
    time minimum_timestamp "minimum_timestamp_warn_threshold" "minimum_timestamp_fail_threshold"
        "Above" "Offset of USING TIMESTAMP into the past.";
    count keyspaces "keyspaces_warn_threshold" "keyspaces_fail_threshold" "Above"
        "Number of user keyspaces.";
    count tables "tables_warn_threshold" "tables_fail_threshold" "Above" "Number of user tables.";
    count columns_per_table "columns_per_table_warn_threshold" "columns_per_table_fail_threshold"
        "Above" "Number of columns in a table.";
    count fields_per_udt "fields_per_udt_warn_threshold" "fields_per_udt_fail_threshold" "Above"
        "Number of fields in a user-defined type.";
    count vector_dimensions "vector_dimensions_warn_threshold" "vector_dimensions_fail_threshold"
        "Above" "Number of dimensions in a vector.";
    count minimum_replication_factor "minimum_replication_factor_warn_threshold"
        "minimum_replication_factor_fail_threshold" "Below"
        "Replication factor of a keyspace in one data center.";
    count maximum_replication_factor "maximum_replication_factor_warn_threshold"
        "maximum_replication_factor_fail_threshold" "Above"
        "Replication factor of a keyspace in one data center.";
}

macro_rules! switches {
    ($($field:ident $help:literal;)*) => {
        &[$(Key {
            name: concat!("guardrails.", stringify!($field)),
            help: $help,
            range: ValueRange::Switch,
            set: |config, text| {
                config.guardrails.$field = text.parse().ok()?;
                Some(())
            },
            show: |config| config.guardrails.$field.to_string(),
        },)*]
    };
}

const SWITCHES: &[Key] = switches! {
    user_timestamps_enabled "Whether USING TIMESTAMP is allowed.";
    allow_filtering_enabled "Whether ALLOW FILTERING is allowed.";
    group_by_enabled "Whether GROUP BY is allowed.";
    read_before_write_list_operations_enabled
        "Whether list operations that read before writing are allowed: setting or \
         removing an element by index, and removing by value.";
    drop_truncate_table_enabled "Whether DROP TABLE and TRUNCATE are allowed.";
    drop_keyspace_enabled "Whether DROP KEYSPACE is allowed.";
    alter_table_enabled "Whether ALTER TABLE may add, drop and rename columns.";
    uncompressed_tables_enabled "Whether tables may disable compression.";
    simplestrategy_enabled "Whether keyspaces may use SimpleStrategy.";
    zero_ttl_on_twcs_warned
        "Whether to warn when a TimeWindowCompactionStrategy table has a \
         default_time_to_live of 0.";
    zero_ttl_on_twcs_enabled
        "Whether a TimeWindowCompactionStrategy table may have a default_time_to_live of 0.";
};

macro_rules! lists {
    ($($field:ident $what:literal $parse:ident $show:expr, $help:literal;)*) => {
        &[$(Key {
            name: concat!("guardrails.", stringify!($field)),
            help: $help,
            range: ValueRange::List($what),
            set: |config, text| {
                config.guardrails.$field = $parse(text)?;
                Some(())
            },
            show: |config| $show(&config.guardrails.$field),
        },)*]
    };
}

fn joined(names: &[String]) -> String {
    names.join(", ")
}

const LISTS: &[Key] = lists! {
    table_properties_warned "table properties" names joined,
        "Properties that cause a client warning in CREATE TABLE and ALTER TABLE.";
    table_properties_ignored "table properties" names joined,
        "Properties that are ignored, with a warning, in CREATE TABLE and ALTER TABLE.";
    table_properties_disallowed "table properties" names joined,
        "Properties that are rejected in CREATE TABLE and ALTER TABLE.";
    read_consistency_levels_warned "consistency levels" levels show_levels,
        "Read consistency levels that cause a client warning.";
    read_consistency_levels_disallowed "consistency levels" levels show_levels,
        "Read consistency levels that are rejected.";
    write_consistency_levels_warned "consistency levels" levels show_levels,
        "Write consistency levels, including serial ones, that cause a client warning. \
         The serial consistency level defaults to SERIAL.";
    write_consistency_levels_disallowed "consistency levels" levels show_levels,
        "Write consistency levels, including serial ones, that are rejected. The serial \
         consistency level defaults to SERIAL.";
};

const SPECIAL_THRESHOLDS: &[Key] = &[
    thresholds!(
        @any "coordinator_read_size_warn_threshold", coordinator_read_size.warn,
        "Size of the rows in one response. Above this, the client is warned.", SIZE, size, show_size
    ),
    Key {
        name: "guardrails.coordinator_read_size_fail_threshold",
        help: "Size of the rows in one response. Above this, the request fails and should use \
            paging; a single-row page may exceed it. Cannot be disabled, because responses \
            are buffered in memory and clients accept at most 256 MiB.",
        range: ValueRange::Size(1 << 10, RESPONSE_BYTES_MAX as u64),
        set: |config, text| {
            let in_range = |n: &u64| (1 << 10..=RESPONSE_BYTES_MAX as u64).contains(n);
            let bytes = units::parse_size(text).filter(in_range)?;
            config.guardrails.coordinator_read_size.fail = bytes;
            Some(())
        },
        show: |config| units::format_size(config.guardrails.coordinator_read_size.fail),
    },
    Key {
        name: "guardrails.aggregate_groups_fail_threshold",
        help: "Number of groups of a GROUP BY that does not follow the primary key. Above this, \
            the query fails. Cannot be disabled, because the groups are held in memory.",
        range: COUNT,
        set: |config, text| {
            config.guardrails.aggregate_groups = count(text).filter(|groups| *groups != OFF)?;
            Some(())
        },
        show: |config| show_count(config.guardrails.aggregate_groups),
    },
    Key {
        name: "guardrails.aggregate_size_fail_threshold",
        help: "Memory of the groups that one query holds. Above this, the query fails. Cannot be \
            disabled.",
        range: SIZE,
        set: |config, text| {
            config.guardrails.aggregate_size = size(text).filter(|bytes| *bytes != OFF)?;
            Some(())
        },
        show: |config| show_size(config.guardrails.aggregate_size),
    },
    thresholds!(
        @any "unlogged_batch_across_partitions_warn_threshold",
        unlogged_batch_across_partitions.warn,
        "Number of partitions in an unlogged batch. Above this, the client is warned.", COUNT, count,
        show_count
    ),
];

/// All guardrail keys.
pub(super) const ALL: &[&[Key]] = &[THRESHOLDS, SPECIAL_THRESHOLDS, SWITCHES, LISTS];

/// Rejects warn thresholds that can never trigger because the fail threshold is reached first.
pub(super) fn validate(guardrails: &Guardrails) -> Result<(), String> {
    let size = [("coordinator_read_size_warn_threshold", guardrails.coordinator_read_size)];
    let pairs = PAIRS.iter().map(|(name, threshold)| (*name, threshold(guardrails))).chain(size);
    for (name, Threshold { warn, fail }) in pairs {
        let is_minimum = name.starts_with("minimum_replication");
        let (is_inverted, relation) =
            if is_minimum { (warn < fail, "greater") } else { (warn > fail, "lower") };
        if warn != OFF && fail != OFF && is_inverted {
            return Err(format!(
                "guardrails: The warn threshold {warn} for {name} should be {relation} than the \
                 fail threshold {fail}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    #[test]
    fn thresholds_parse_units_and_can_be_disabled() {
        let mut config = Config::default();
        config.set("guardrails.tables_fail_threshold", "12").unwrap();
        config.set("guardrails.batch_size_warn_threshold", "-1").unwrap();
        config.set("guardrails.maximum_timestamp_warn_threshold", "1d").unwrap();
        assert!(
            config.guardrails.tables.is_exceeded_by(13)
                && !config.guardrails.tables.is_exceeded_by(12)
        );
        assert_eq!(config.guardrails.batch_size.warn(), u64::MAX);
        assert_eq!(config.guardrails.maximum_timestamp.warn(), 86_400_000_000);
        let value_of = |name| config.settings().find(|(key, _)| *key == name).unwrap().1;
        assert_eq!(value_of("guardrails.batch_size_warn_threshold"), "-1");
        assert_eq!(value_of("guardrails.batch_size_fail_threshold"), "50KiB");
        assert_eq!(value_of("guardrails.maximum_timestamp_warn_threshold"), "1d");
        let error = config.set("guardrails.tables_fail_threshold", "0").unwrap_err();
        assert!(error.ends_with("'0' is not an integer from 1 to 2147483647, or -1 to disable"));
        assert!(config.set("guardrails.coordinator_read_size_fail_threshold", "-1").is_err());
    }

    #[test]
    fn lists_are_comma_separated() {
        let mut config = Config::default();
        config.set("guardrails.read_consistency_levels_disallowed", "all, LOCAL_ONE").unwrap();
        let levels = &config.guardrails.read_consistency_levels_disallowed;
        assert_eq!(levels, &[Consistency::All, Consistency::LocalOne]);
        config.set("guardrails.table_properties_ignored", "comment").unwrap();
        assert_eq!(config.guardrails.table_properties_ignored, ["comment"]);
        config.set("guardrails.table_properties_ignored", " ").unwrap();
        assert!(config.guardrails.table_properties_ignored.is_empty());
        for invalid in ["all,,one", "most", "all,"] {
            assert!(config.set("guardrails.read_consistency_levels_warned", invalid).is_err());
        }
    }

    #[test]
    fn warn_threshold_beyond_fail_threshold_is_rejected() {
        let mut config = Config::default();
        config.set("guardrails.tables_warn_threshold", "50").unwrap();
        config.validate().unwrap();
        config.set("guardrails.tables_fail_threshold", "30").unwrap();
        let message = "The warn threshold 50 for tables_warn_threshold should be lower than the \
                        fail threshold 30";
        assert!(config.validate().unwrap_err().ends_with(message));
        let mut config = Config::default();
        config.set("guardrails.minimum_replication_factor_warn_threshold", "2").unwrap();
        config.set("guardrails.minimum_replication_factor_fail_threshold", "3").unwrap();
        assert!(config.validate().unwrap_err().contains("should be greater than"));
    }
}
