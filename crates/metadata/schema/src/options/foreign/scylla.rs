//! The options of ScyllaDB that Helenus does not store. docs/migrate/scylladb.md lists their effects.

use super::{NativeProperties, SCYLLA};
use crate::error::{Result, SchemaError, invalid_option};
use crate::options::parse::{PROPAGATION_DELAY, check_at_least};
use crate::options::{MAX_TTL_SECONDS, TableOptions};
use crate::properties::{Properties, Property};

const TABLETS_REASON: &str = "Helenus distributes every table by token ranges";
const CACHE_REASON: &str = "all tables share one block cache, which BYPASS CACHE avoids";

/// The strategies that size-tiered compaction replaces, with the sub-options that it lacks.
const STRATEGIES: [(&str, &[&str]); 3] = [
    ("IncrementalCompactionStrategy", &["space_amplification_goal", "sstable_size_in_mb"]),
    ("InMemoryCompactionStrategy", &[]),
    (
        "DateTieredCompactionStrategy",
        &[
            "base_time_seconds",
            "max_sstable_age_days",
            "max_window_size_seconds",
            "timestamp_resolution",
        ],
    ),
];

fn unsupported(option: &str, remedy: &str) -> SchemaError {
    invalid_option(format!("{SCYLLA} option {option} is not supported by Helenus; {remedy}"))
}

impl NativeProperties {
    /// Translates the properties of a materialized view.
    ///
    /// # Errors
    ///
    /// Fails if another server's option is invalid or unsupported.
    pub fn of_view(mut properties: Properties) -> Result<NativeProperties> {
        let tombstone_gc = properties.take("tombstone_gc");
        let mut native = NativeProperties::of_table(properties)?;
        if !tombstone_gc.is_empty() {
            TableOptions::new(&tombstone_gc)?;
            native.warn_ignored("tombstone_gc", "the base table decides which rows are deleted");
        }
        native.properties.boolean("synchronous_updates")?;
        native.ignore_because(
            "synchronous_updates",
            "every write updates its views before it is acknowledged",
        );
        Ok(native)
    }

    /// Validates and removes the properties of an index, other than `options`. In ScyllaDB, they
    /// belong to the view that stores the index.
    ///
    /// # Errors
    ///
    /// Fails if an option is unknown, invalid or unsupported.
    pub fn of_index(mut properties: Properties) -> Result<NativeProperties> {
        let mut native = NativeProperties::new(properties.take("options"));
        if properties.is_empty() {
            return Ok(native);
        }
        let names = properties.names().collect::<Vec<_>>().join(", ");
        let view = NativeProperties::of_view(properties)?;
        let options = TableOptions::new(&view.properties)?;
        for (name, is_set) in [
            ("allow_future_timestamps", options.allows_future_timestamps()),
            ("cdc", options.cdc),
            ("default_time_to_live", options.default_time_to_live != 0),
            ("per_partition_rate_limit", options.per_partition_rate_limit.is_some()),
            ("transactional_mode", options.transactional_mode.is_some()),
        ] {
            if is_set {
                return Err(invalid_option(format!(
                    "Cannot set {name} on an index; set it on the table instead"
                )));
            }
        }
        native.requires_encryption = view.requires_encryption;
        native.warn_ignored(&names, "an index is stored and updated together with its table");
        Ok(native)
    }

    pub(super) fn translate_scylla_keyspace(&mut self) -> Result<()> {
        self.ignore_tablets_and_repair()?;
        self.remove_suboption(SCYLLA, "replication", "initial_tablets");
        if let Some(mode) = self.properties.text("consistency")?
            && !mode.eq_ignore_ascii_case("eventual")
        {
            let remedy = "remove it, and create the tables with transactional_mode = 'full'";
            return Err(unsupported(&format!("consistency = '{mode}'"), remedy));
        }
        self.ignore_because("consistency", "each request chooses its consistency level");
        let storage = self.properties.map("storage")?.and_then(|map| map.get("type"));
        if let Some(kind) = storage.filter(|kind| !kind.eq_ignore_ascii_case("local")) {
            let remedy = "remove it to use the nodes' disks, and set backup.url for a remote copy";
            return Err(unsupported(&format!("storage of type '{kind}'"), remedy));
        }
        self.ignore_because("storage", "every keyspace is stored on the nodes' disks");
        Ok(())
    }

    pub(super) fn translate_scylla_table(&mut self) -> Result<()> {
        self.ignore_tablets_and_repair()?;
        if let Some(seconds) = self.properties.int("paxos_grace_seconds")? {
            check_at_least("paxos_grace_seconds", seconds, 0)?;
        }
        self.ignore_because("paxos_grace_seconds", "Paxos state is kept until it is repaired");
        self.ignore_because("storage_engine", "Helenus has one storage engine");
        for name in ["index_interval", "populate_io_cache_on_flush", "replicate_on_write"] {
            self.ignore_because(name, "it is obsolete");
        }
        let guardrails = "large_data_guardrails_enabled";
        if self.properties.boolean(guardrails)? == Some(true) {
            return Err(unsupported(guardrails, "remove it, and configure the nodes' guardrails"));
        }
        self.ignore_because(guardrails, "the nodes' guardrails apply to every table");
        if self.suboption("scylla_tags", "system:ttl_attribute").is_some() {
            let remedy = "remove it, and write the rows with USING TTL";
            return Err(unsupported("scylla_tags with a per-row TTL column", remedy));
        }
        self.ignore_because("scylla_tags", "tags only describe the table");
        if self.suboption("tombstone_gc", PROPAGATION_DELAY).is_some() {
            self.is_foreign = true;
            self.warnings.push(format!(
                "{SCYLLA} option {PROPAGATION_DELAY} is not stored: in mode 'repair', it raises \
                 gc_grace_seconds if that is lower"
            ));
        }
        self.translate_caching()?;
        self.translate_cdc();
        self.translate_compaction();
        self.translate_encryption()?;
        self.translate_speculative_retry()
    }

    fn suboption(&self, option: &str, name: &str) -> Option<&str> {
        self.properties.map(option).ok()??.get(name).map(String::as_str)
    }

    fn warn_ignored(&mut self, name: &str, reason: &str) {
        self.is_foreign = true;
        self.warnings.push(format!("Ignoring {SCYLLA} option {name}: {reason}"));
    }

    /// Removes an option with a warning, if it is present.
    fn ignore_because(&mut self, name: &str, reason: &str) {
        if self.properties.has(name) {
            self.properties.remove(name);
            self.warn_ignored(name, reason);
        }
    }

    fn warn_replaced(&mut self, name: &str, foreign: &str, native: &str) {
        self.is_foreign = true;
        self.warnings.push(format!("Using {name} = '{native}' in place of {SCYLLA} '{foreign}'"));
    }

    fn ignore_tablets_and_repair(&mut self) -> Result<()> {
        self.properties.map("tablets")?;
        self.ignore_because("tablets", TABLETS_REASON);
        self.properties.boolean("auto_repair_enabled")?;
        self.properties.int("auto_repair_threshold_in_seconds")?;
        for name in ["auto_repair_enabled", "auto_repair_threshold_in_seconds"] {
            self.ignore_because(name, "Helenus repairs every table on its own schedule");
        }
        Ok(())
    }

    fn translate_caching(&mut self) -> Result<()> {
        self.properties.boolean("in_memory")?;
        self.ignore_because("in_memory", "the block cache keeps frequently read data in memory");
        // ScyllaDB still accepts the JSON text of Cassandra 2.1.
        if matches!(self.properties.text("caching"), Ok(Some(text)) if text.starts_with('{')) {
            self.ignore_because("caching", CACHE_REASON);
        }
        if let Some(map) = self.properties.map_mut("caching")
            && map.remove("enabled").is_some()
        {
            if map.is_empty() {
                self.properties.remove("caching");
            }
            self.warn_ignored("caching.enabled", CACHE_REASON);
        }
        Ok(())
    }

    /// Replaces values by those that record more: full deltas include the keys, and a `ttl` of 0
    /// means forever.
    fn translate_cdc(&mut self) {
        self.remove_suboption(SCYLLA, "cdc", "tablet_merge_blocked");
        let longest_ttl = MAX_TTL_SECONDS.to_string();
        for (name, foreign, native) in
            [("delta", "keys", "full"), ("ttl", "0", longest_ttl.as_str())]
        {
            let value = self.properties.map_mut("cdc").and_then(|map| map.get_mut(name));
            if let Some(value) = value.filter(|value| value.eq_ignore_ascii_case(foreign)) {
                native.clone_into(value);
                self.warn_replaced(&format!("cdc.{name}"), foreign, native);
            }
        }
    }

    fn translate_compaction(&mut self) {
        let native = "SizeTieredCompactionStrategy";
        for (foreign, suboptions) in STRATEGIES {
            if self.replace_class("compaction", "class", (SCYLLA, foreign, native)) {
                for name in suboptions {
                    self.remove_suboption(SCYLLA, "compaction", name);
                }
            }
        }
        if self.replace_class("compaction", "class", (SCYLLA, "NullCompactionStrategy", native))
            && let Some(map) = self.properties.map_mut("compaction")
        {
            map.insert("enabled".to_owned(), "false".to_owned());
        }
        for name in ["cold_reads_to_omit", "enable_optimized_twcs_queries", "min_sstable_age"] {
            self.remove_suboption(SCYLLA, "compaction", name);
        }
    }

    fn translate_encryption(&mut self) -> Result<()> {
        let name = "scylla_encryption_options";
        let Some(map) = self.properties.map(name)? else { return Ok(()) };
        self.requires_encryption =
            map.get("key_provider").is_none_or(|provider| !provider.eq_ignore_ascii_case("none"));
        self.ignore_because(name, "a cluster with a master key encrypts all tables with that key");
        Ok(())
    }

    /// Replaces the two percentiles that Cassandra excludes.
    fn translate_speculative_retry(&mut self) -> Result<()> {
        let name = "speculative_retry";
        let Ok(Some(text)) = self.properties.text(name) else { return Ok(()) };
        let foreign = text.to_uppercase();
        let native = match foreign.as_str() {
            "0.0PERCENTILE" => "ALWAYS",
            "100.0PERCENTILE" => "NEVER",
            _ => return Ok(()),
        };
        self.warn_replaced(name, &foreign, native);
        self.properties.remove(name);
        self.properties.add(name, Property::Text(native.to_owned()))
    }
}
