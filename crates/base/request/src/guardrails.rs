//! The `[guardrails]` configuration section: limits at which a statement or schema change is warned
//! about or rejected. Names, defaults and semantics follow `cassandra.yaml`.

mod threshold;

use cql_lite::wire::{Consistency, RESPONSE_BYTES_MAX};
use helenus_config::config_section;
use helenus_config::format::{Custom, Number, OrDisabled, Size, Switch};
use helenus_config::key;
use helenus_config::units::{KIB, MIB, TIB};

pub use threshold::Threshold;
use threshold::{Microseconds, OFF, ThresholdKeys, maximum, minimum};

/// The maximum is Cassandra's.
const COUNT: Number = Number(1, i32::MAX as u64);
const SIZE: Size = Size(1, TIB);
const HOUR_MICROS: u64 = 3600 * 1_000_000;
const PERCENTAGE: OrDisabled<Number> = OrDisabled(Number(1, 100));

config_section! {
    /// Guardrail settings. Sizes are in bytes, and timestamp offsets in microseconds.
    #[derive(PartialEq)]
    pub struct GuardrailConfig {
        // Cassandra fails above 100,000. Here tombstones cost time but no memory.
        /// Number of tombstones scanned for one page of a SELECT.
        tombstone: Threshold = Threshold::new(1000, OFF) => maximum(
            "guardrails.tombstone_warn_threshold",
            "guardrails.tombstone_failure_threshold",
            COUNT,
        ),
        /// Size of a multi-partition batch.
        batch_size: Threshold = Threshold::new(5 * KIB, 50 * KIB) => maximum(
            "guardrails.batch_size_warn_threshold",
            "guardrails.batch_size_fail_threshold",
            SIZE,
        ),
        /// Page size requested by a client, in rows.
        page_size: Threshold = Threshold::OFF => maximum(
            "guardrails.page_size_warn_threshold",
            "guardrails.page_size_fail_threshold",
            COUNT,
        ),
        /// Number of partition keys in the IN restriction of a SELECT.
        partition_keys_in_select: Threshold = Threshold::OFF => maximum(
            "guardrails.partition_keys_in_select_warn_threshold",
            "guardrails.partition_keys_in_select_fail_threshold",
            COUNT,
        ),
        /// Size of the cartesian product of the IN restrictions of a SELECT.
        in_select_cartesian_product: Threshold = Threshold::OFF => maximum(
            "guardrails.in_select_cartesian_product_warn_threshold",
            "guardrails.in_select_cartesian_product_fail_threshold",
            COUNT,
        ),
        /// Size of a written column value or collection element.
        column_value_size: Threshold = Threshold::OFF => maximum(
            "guardrails.column_value_size_warn_threshold",
            "guardrails.column_value_size_fail_threshold",
            SIZE,
        ),
        /// Total size of the elements that one statement writes to a collection.
        collection_size: Threshold = Threshold::OFF => maximum(
            "guardrails.collection_size_warn_threshold",
            "guardrails.collection_size_fail_threshold",
            SIZE,
        ),
        /// Number of elements that one statement writes to a collection.
        items_per_collection: Threshold = Threshold::OFF => maximum(
            "guardrails.items_per_collection_warn_threshold",
            "guardrails.items_per_collection_fail_threshold",
            COUNT,
        ),
        /// Size of a text value written to an SAI index.
        sai_string_term_size: Threshold = Threshold::OFF => maximum(
            "guardrails.sai_string_term_size_warn_threshold",
            "guardrails.sai_string_term_size_fail_threshold",
            SIZE,
        ),
        /// Size of a frozen value written to an SAI index.
        sai_frozen_term_size: Threshold = Threshold::OFF => maximum(
            "guardrails.sai_frozen_term_size_warn_threshold",
            "guardrails.sai_frozen_term_size_fail_threshold",
            SIZE,
        ),
        /// Size of a vector written to an SAI index.
        sai_vector_term_size: Threshold = Threshold::OFF => maximum(
            "guardrails.sai_vector_term_size_warn_threshold",
            "guardrails.sai_vector_term_size_fail_threshold",
            SIZE,
        ),
        /// Offset of a client's timestamp into the future.
        maximum_timestamp: Threshold = Threshold::new(HOUR_MICROS, OFF) => maximum(
            "guardrails.maximum_timestamp_warn_threshold",
            "guardrails.maximum_timestamp_fail_threshold",
            Microseconds,
        ),
        /// Offset of USING TIMESTAMP into the past.
        minimum_timestamp: Threshold = Threshold::OFF => maximum(
            "guardrails.minimum_timestamp_warn_threshold",
            "guardrails.minimum_timestamp_fail_threshold",
            Microseconds,
        ),
        /// Number of user keyspaces.
        keyspaces: Threshold = Threshold::OFF => maximum(
            "guardrails.keyspaces_warn_threshold",
            "guardrails.keyspaces_fail_threshold",
            COUNT,
        ),
        /// Number of user tables.
        tables: Threshold = Threshold::OFF => maximum(
            "guardrails.tables_warn_threshold",
            "guardrails.tables_fail_threshold",
            COUNT,
        ),
        /// Number of columns in a table.
        columns_per_table: Threshold = Threshold::OFF => maximum(
            "guardrails.columns_per_table_warn_threshold",
            "guardrails.columns_per_table_fail_threshold",
            COUNT,
        ),
        /// Number of materialized views of a table.
        materialized_views_per_table: Threshold = Threshold::OFF => maximum(
            "guardrails.materialized_views_per_table_warn_threshold",
            "guardrails.materialized_views_per_table_fail_threshold",
            COUNT,
        ),
        /// Number of fields in a user-defined type.
        fields_per_udt: Threshold = Threshold::OFF => maximum(
            "guardrails.fields_per_udt_warn_threshold",
            "guardrails.fields_per_udt_fail_threshold",
            COUNT,
        ),
        /// Number of dimensions in a vector.
        vector_dimensions: Threshold = Threshold::OFF => maximum(
            "guardrails.vector_dimensions_warn_threshold",
            "guardrails.vector_dimensions_fail_threshold",
            COUNT,
        ),
        /// Replication factor of a keyspace in one data center.
        minimum_replication_factor: Threshold = Threshold::OFF => minimum(
            "guardrails.minimum_replication_factor_warn_threshold",
            "guardrails.minimum_replication_factor_fail_threshold",
            COUNT,
        ),
        /// Replication factor of a keyspace in one data center.
        maximum_replication_factor: Threshold = Threshold::OFF => maximum(
            "guardrails.maximum_replication_factor_warn_threshold",
            "guardrails.maximum_replication_factor_fail_threshold",
            COUNT,
        ),
        // Disabled in Cassandra. Without a limit, one unpaged SELECT could exhaust memory.
        /// Size of the rows in one response.
        coordinator_read_size: Threshold = Threshold::new(OFF, 64 * MIB) => ThresholdKeys {
            warn_name: "guardrails.coordinator_read_size_warn_threshold",
            warn_format: OrDisabled(SIZE),
            fail_name: "guardrails.coordinator_read_size_fail_threshold",
            fail_format: Size(KIB, RESPONSE_BYTES_MAX as u64),
            failure: "the request fails and should use paging; a single-row page may exceed it. \
                Cannot be disabled, because responses are buffered in memory and clients accept at \
                most 256 MiB.",
            is_minimum: false,
        },
        /// Number of groups of a GROUP BY that does not follow the primary key. Above this, the
        /// query fails. Cannot be disabled, because the groups are held in memory.
        aggregate_groups: u64 = 100_000 => key("guardrails.aggregate_groups_fail_threshold", COUNT),
        /// Memory of the groups that one query holds. Above this, the query fails. Cannot be
        /// disabled.
        aggregate_size: u64 = 64 * MIB => key("guardrails.aggregate_size_fail_threshold", SIZE),
        /// Number of partitions in an unlogged batch. Above this, the client is warned.
        unlogged_batch_across_partitions: u64 = 10
            => key("guardrails.unlogged_batch_across_partitions_warn_threshold", OrDisabled(COUNT)),
        /// Whether USING TIMESTAMP is allowed.
        user_timestamps_enabled: bool = true => key("guardrails.user_timestamps_enabled", Switch),
        /// Whether ALLOW FILTERING is allowed.
        allow_filtering_enabled: bool = true => key("guardrails.allow_filtering_enabled", Switch),
        /// Whether GROUP BY is allowed.
        group_by_enabled: bool = true => key("guardrails.group_by_enabled", Switch),
        /// Whether list operations that read before writing are allowed: setting or removing an
        /// element by index, and removing by value.
        read_before_write_list_operations_enabled: bool = true
            => key("guardrails.read_before_write_list_operations_enabled", Switch),
        /// Whether DROP TABLE and TRUNCATE are allowed.
        drop_truncate_table_enabled: bool = true
            => key("guardrails.drop_truncate_table_enabled", Switch),
        /// Whether DROP KEYSPACE is allowed.
        drop_keyspace_enabled: bool = true => key("guardrails.drop_keyspace_enabled", Switch),
        /// Whether ALTER TABLE may add, drop and rename columns.
        alter_table_enabled: bool = true => key("guardrails.alter_table_enabled", Switch),
        /// Whether tables may be created WITH COMPACT STORAGE.
        compact_tables_enabled: bool = true => key("guardrails.compact_tables_enabled", Switch),
        /// Whether tables may disable compression.
        uncompressed_tables_enabled: bool = true
            => key("guardrails.uncompressed_tables_enabled", Switch),
        /// Whether keyspaces may use SimpleStrategy.
        simplestrategy_enabled: bool = true => key("guardrails.simplestrategy_enabled", Switch),
        /// Whether to warn when a TimeWindowCompactionStrategy table has a default_time_to_live of
        /// 0.
        zero_ttl_on_twcs_warned: bool = true => key("guardrails.zero_ttl_on_twcs_warned", Switch),
        /// Whether a TimeWindowCompactionStrategy table may have a default_time_to_live of 0.
        zero_ttl_on_twcs_enabled: bool = true => key("guardrails.zero_ttl_on_twcs_enabled", Switch),
        /// Properties that cause a client warning in CREATE TABLE and ALTER TABLE.
        table_properties_warned: Vec<String> = Vec::new()
            => key("guardrails.table_properties_warned", PROPERTIES),
        /// Properties that are ignored, with a warning, in CREATE TABLE and ALTER TABLE.
        table_properties_ignored: Vec<String> = Vec::new()
            => key("guardrails.table_properties_ignored", PROPERTIES),
        /// Properties that are rejected in CREATE TABLE and ALTER TABLE.
        table_properties_disallowed: Vec<String> = Vec::new()
            => key("guardrails.table_properties_disallowed", PROPERTIES),
        /// Read consistency levels that cause a client warning.
        read_consistency_levels_warned: Vec<Consistency> = Vec::new()
            => key("guardrails.read_consistency_levels_warned", LEVELS),
        /// Read consistency levels that are rejected.
        read_consistency_levels_disallowed: Vec<Consistency> = Vec::new()
            => key("guardrails.read_consistency_levels_disallowed", LEVELS),
        /// Write consistency levels, including serial ones, that cause a client warning. The serial
        /// consistency level defaults to SERIAL.
        write_consistency_levels_warned: Vec<Consistency> = Vec::new()
            => key("guardrails.write_consistency_levels_warned", LEVELS),
        /// Write consistency levels, including serial ones, that are rejected. The serial
        /// consistency level defaults to SERIAL.
        write_consistency_levels_disallowed: Vec<Consistency> = Vec::new()
            => key("guardrails.write_consistency_levels_disallowed", LEVELS),
        // Cassandra does not warn by default.
        /// Size of this node's SSTables and memtables, as a percentage of that size plus the free
        /// space. Above this, the node reports that its disk is low on space.
        data_disk_usage_percentage_warn: u64 = 90
            => key("guardrails.data_disk_usage_percentage_warn_threshold", PERCENTAGE),
        /// The same percentage, above which the node rejects writes as if its disk were full.
        data_disk_usage_percentage_fail: u64 = OFF
            => key("guardrails.data_disk_usage_percentage_fail_threshold", PERCENTAGE),
        /// Upper limit on the space to which the disk usage percentages refer.
        data_disk_usage_max_disk_size: u64 = OFF
            => key("guardrails.data_disk_usage_max_disk_size", OrDisabled(Size(1, 1024 * TIB))),
    }
}

/// A node's guardrail configuration, with precomputed flags for skipping disabled checks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Guardrails {
    /// The configured thresholds and feature switches.
    pub limits: GuardrailConfig,
    /// Whether any `SELECT` guardrail is enabled.
    pub checks_reads: bool,
    /// Whether a modification must be checked for more than a timestamp in the future.
    pub checks_writes: bool,
    /// Whether any value guardrail is enabled.
    pub checks_values: bool,
}

impl Guardrails {
    /// Creates the guardrails for a configuration.
    #[must_use]
    pub fn new(limits: GuardrailConfig) -> Guardrails {
        let checks_reads = !limits.allow_filtering_enabled
            || !limits.group_by_enabled
            || !limits.read_consistency_levels_warned.is_empty()
            || !limits.read_consistency_levels_disallowed.is_empty();
        let checks_writes = !limits.user_timestamps_enabled
            || !limits.read_before_write_list_operations_enabled
            || limits.minimum_timestamp.is_enabled()
            || !limits.write_consistency_levels_warned.is_empty()
            || !limits.write_consistency_levels_disallowed.is_empty();
        let checks_values = limits.column_value_size.is_enabled()
            || limits.collection_size.is_enabled()
            || limits.items_per_collection.is_enabled()
            || limits.sai_string_term_size.is_enabled()
            || limits.sai_frozen_term_size.is_enabled()
            || limits.sai_vector_term_size.is_enabled();
        Guardrails { limits, checks_reads, checks_writes, checks_values }
    }
}

const LEVELS: Custom<Vec<Consistency>> = Custom {
    valid_values: "a comma-separated list of consistency levels, or empty",
    parse: |text| split(text).map(|name| Consistency::from_name(&name.to_uppercase())).collect(),
    show: |levels| levels.iter().map(|level| level.name()).collect::<Vec<_>>().join(", "),
};

const PROPERTIES: Custom<Vec<String>> = Custom {
    valid_values: "a comma-separated list of table properties, or empty",
    parse: parse_names,
    show: |names| names.join(", "),
};

fn parse_names(text: &str) -> Option<Vec<String>> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    split(text).map(|name| is_name(name).then(|| name.to_lowercase())).collect()
}

/// Splits a comma-separated list, keeping empty items. An empty string yields no items.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let text = text.trim();
    text.split(',').map(str::trim).filter(move |_| !text.is_empty())
}
