//! Guardrail settings: limits at which a statement or schema change is warned about or rejected.
//!
//! Names, defaults and semantics follow `cassandra.yaml`. The query layer enforces them, using
//! Cassandra's messages.

use cql_lite::wire::Consistency;

/// Sentinel for a disabled threshold.
pub(super) const OFF: u64 = u64::MAX;

/// A warn threshold and a fail threshold, either of which may be disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Threshold {
    pub(super) warn: u64,
    pub(super) fail: u64,
}

impl Threshold {
    /// Both thresholds disabled.
    pub const OFF: Threshold = Threshold::new(OFF, OFF);

    /// Creates a threshold that warns above `warn` and fails above `fail`. `u64::MAX` disables
    /// either.
    #[must_use]
    pub const fn new(warn: u64, fail: u64) -> Threshold {
        Threshold { warn, fail }
    }

    /// Returns the fail threshold, or `u64::MAX` if it is disabled.
    #[must_use]
    pub const fn fail(self) -> u64 {
        self.fail
    }

    /// Returns the warn threshold, or `u64::MAX` if it is disabled.
    #[must_use]
    pub const fn warn(self) -> u64 {
        self.warn
    }

    /// Returns whether either threshold is enabled.
    #[must_use]
    pub const fn is_enabled(self) -> bool {
        self.warn != OFF || self.fail != OFF
    }

    /// Returns whether `value` exceeds either threshold.
    #[inline]
    #[must_use]
    pub const fn is_exceeded_by(self, value: u64) -> bool {
        value > self.warn || value > self.fail
    }
}

/// Guardrail settings. Each field is named after its configuration keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented by its entry in the key table")]
pub struct Guardrails {
    // Reads.
    pub tombstone: Threshold,
    pub coordinator_read_size: Threshold,
    pub aggregate_groups: u64,
    /// Bytes.
    pub aggregate_size: u64,
    pub page_size: Threshold,
    pub partition_keys_in_select: Threshold,
    pub in_select_cartesian_product: Threshold,
    // Writes.
    pub batch_size: Threshold,
    pub unlogged_batch_across_partitions: Threshold,
    pub column_value_size: Threshold,
    pub collection_size: Threshold,
    pub items_per_collection: Threshold,
    pub sai_string_term_size: Threshold,
    pub sai_frozen_term_size: Threshold,
    pub sai_vector_term_size: Threshold,
    /// Microseconds after the request time.
    pub maximum_timestamp: Threshold,
    /// Microseconds before the request time.
    pub minimum_timestamp: Threshold,
    // Schema.
    pub keyspaces: Threshold,
    pub tables: Threshold,
    pub columns_per_table: Threshold,
    pub fields_per_udt: Threshold,
    pub vector_dimensions: Threshold,
    /// A lower bound: triggers on values below the threshold.
    pub minimum_replication_factor: Threshold,
    pub maximum_replication_factor: Threshold,
    // Feature flags.
    pub user_timestamps_enabled: bool,
    pub allow_filtering_enabled: bool,
    pub group_by_enabled: bool,
    pub read_before_write_list_operations_enabled: bool,
    pub drop_truncate_table_enabled: bool,
    pub drop_keyspace_enabled: bool,
    pub alter_table_enabled: bool,
    pub uncompressed_tables_enabled: bool,
    pub simplestrategy_enabled: bool,
    pub zero_ttl_on_twcs_warned: bool,
    pub zero_ttl_on_twcs_enabled: bool,
    pub table_properties_warned: Vec<String>,
    pub table_properties_ignored: Vec<String>,
    pub table_properties_disallowed: Vec<String>,
    pub read_consistency_levels_warned: Vec<Consistency>,
    pub read_consistency_levels_disallowed: Vec<Consistency>,
    pub write_consistency_levels_warned: Vec<Consistency>,
    pub write_consistency_levels_disallowed: Vec<Consistency>,
}

impl Default for Guardrails {
    fn default() -> Self {
        Guardrails {
            // Cassandra fails above 100,000. Here tombstones cost time but no memory.
            tombstone: Threshold::new(1000, OFF),
            // Disabled in Cassandra. Without a limit, one unpaged SELECT could exhaust memory.
            coordinator_read_size: Threshold::new(OFF, 64 << 20),
            aggregate_groups: 100_000,
            aggregate_size: 64 << 20,
            page_size: Threshold::OFF,
            partition_keys_in_select: Threshold::OFF,
            in_select_cartesian_product: Threshold::OFF,
            batch_size: Threshold::new(5 << 10, 50 << 10),
            unlogged_batch_across_partitions: Threshold::new(10, OFF),
            column_value_size: Threshold::OFF,
            collection_size: Threshold::OFF,
            items_per_collection: Threshold::OFF,
            sai_string_term_size: Threshold::OFF,
            sai_frozen_term_size: Threshold::OFF,
            sai_vector_term_size: Threshold::OFF,
            maximum_timestamp: Threshold::OFF,
            minimum_timestamp: Threshold::OFF,
            keyspaces: Threshold::OFF,
            tables: Threshold::OFF,
            columns_per_table: Threshold::OFF,
            fields_per_udt: Threshold::OFF,
            vector_dimensions: Threshold::OFF,
            minimum_replication_factor: Threshold::OFF,
            maximum_replication_factor: Threshold::OFF,
            user_timestamps_enabled: true,
            allow_filtering_enabled: true,
            group_by_enabled: true,
            read_before_write_list_operations_enabled: true,
            drop_truncate_table_enabled: true,
            drop_keyspace_enabled: true,
            alter_table_enabled: true,
            uncompressed_tables_enabled: true,
            simplestrategy_enabled: true,
            zero_ttl_on_twcs_warned: true,
            zero_ttl_on_twcs_enabled: true,
            table_properties_warned: Vec::new(),
            table_properties_ignored: Vec::new(),
            table_properties_disallowed: Vec::new(),
            read_consistency_levels_warned: Vec::new(),
            read_consistency_levels_disallowed: Vec::new(),
            write_consistency_levels_warned: Vec::new(),
            write_consistency_levels_disallowed: Vec::new(),
        }
    }
}

impl Guardrails {
    /// Returns whether any guardrail applies to individual cell values.
    #[must_use]
    pub fn checks_values(&self) -> bool {
        self.column_value_size.is_enabled()
            || self.collection_size.is_enabled()
            || self.items_per_collection.is_enabled()
            || self.sai_string_term_size.is_enabled()
            || self.sai_frozen_term_size.is_enabled()
            || self.sai_vector_term_size.is_enabled()
    }

    /// Returns whether a SELECT must be checked before execution.
    #[must_use]
    pub fn checks_reads(&self) -> bool {
        !self.allow_filtering_enabled
            || !self.group_by_enabled
            || !self.read_consistency_levels_warned.is_empty()
            || !self.read_consistency_levels_disallowed.is_empty()
    }

    /// Returns whether a modification must be checked before execution.
    #[must_use]
    pub fn checks_writes(&self) -> bool {
        !self.user_timestamps_enabled
            || !self.read_before_write_list_operations_enabled
            || self.maximum_timestamp.is_enabled()
            || self.minimum_timestamp.is_enabled()
            || !self.write_consistency_levels_warned.is_empty()
            || !self.write_consistency_levels_disallowed.is_empty()
    }
}
