//! Options of other servers: Cassandra 3, Cassandra 6 and ScyllaDB.
//!
//! Their schemas must load unchanged, so these options are validated and then removed or replaced,
//! with a warning. None is stored. One that promises something that Helenus lacks is rejected.

mod scylla;

use super::TransactionalMode;
use super::parse::check_probability;
use crate::error::{Result, invalid_option};
use crate::properties::{Properties, Property};

const CASSANDRA_6: &str = "Cassandra 6's";
const SCYLLA: &str = "ScyllaDB's";

/// The origin, name and replacement of each compressor with a dictionary.
const DICTIONARY_COMPRESSORS: [(&str, &str, &str); 3] = [
    (CASSANDRA_6, "ZstdDictionaryCompressor", "ZstdCompressor"),
    (SCYLLA, "LZ4WithDictsCompressor", "LZ4Compressor"),
    (SCYLLA, "ZstdWithDictsCompressor", "ZstdCompressor"),
];

/// The sub-options of Cassandra 6's `ZstdDictionaryCompressor`.
const TRAINING_OPTIONS: [&str; 3] =
    ["training_max_dictionary_size", "training_max_total_sample_size", "training_min_frequency"];

/// The properties of a statement, without those of other servers.
#[derive(Debug, Default)]
pub struct NativeProperties {
    /// The remaining properties, which have not been validated.
    pub properties: Properties,
    /// One warning for each option that was ignored or replaced. Cassandra 6's `DESCRIBE` prints
    /// its defaults for every keyspace and table, so those have none.
    pub warnings: Vec<String>,
    /// Whether the statement has an option of Cassandra 6 or ScyllaDB.
    pub is_foreign: bool,
    /// Whether the statement asks for encryption at rest, which only a whole cluster can have.
    pub requires_encryption: bool,
}

impl NativeProperties {
    fn new(properties: Properties) -> NativeProperties {
        NativeProperties { properties, ..NativeProperties::default() }
    }

    /// Translates the properties of `CREATE KEYSPACE` or `ALTER KEYSPACE`.
    ///
    /// # Errors
    ///
    /// Fails if another server's option is invalid or unsupported.
    pub fn of_keyspace(properties: Properties) -> Result<NativeProperties> {
        let mut native = NativeProperties::new(properties);
        native.remove_fast_path(&["simple", "up"])?;
        native.translate_scylla_keyspace()?;
        Ok(native)
    }

    /// Translates the properties of `CREATE TABLE` or `ALTER TABLE`.
    ///
    /// # Errors
    ///
    /// Fails if another server's option is invalid or unsupported.
    pub fn of_table(properties: Properties) -> Result<NativeProperties> {
        let mut native = NativeProperties::new(properties);
        // Cassandra 3.
        native.remove_read_repair_chance("dclocal_read_repair_chance")?;
        native.remove_read_repair_chance("read_repair_chance")?;
        // Cassandra 6.
        native.remove_auto_repair()?;
        native.remove_fast_path(&["keyspace", "simple", "up"])?;
        if native.properties.has("transactional_mode") {
            native.is_foreign = true;
        }
        native.remove_migration_from()?;
        native.remove_suboption(CASSANDRA_6, "compaction", "parallelize_output_shards");
        native.translate_scylla_table()?;
        native.replace_dictionary_compressor();
        Ok(native)
    }

    fn remove(&mut self, name: &str) {
        if self.properties.has(name) {
            self.properties.remove(name);
            self.is_foreign = true;
        }
    }

    fn ignore(&mut self, origin: &str, name: &str) {
        self.remove(name);
        self.warnings.push(format!("Ignoring {origin} option {name}"));
    }

    fn remove_read_repair_chance(&mut self, name: &str) -> Result<()> {
        if let Some(chance) = self.properties.double(name)? {
            check_probability(name, chance)?;
            self.properties.remove(name);
            self.warnings.push(format!("Ignoring obsolete table option {name}"));
        }
        Ok(())
    }

    fn remove_auto_repair(&mut self) -> Result<()> {
        let Some(map) = self.properties.map("auto_repair")? else { return Ok(()) };
        for (name, value) in map {
            let is_valid = match name.as_str() {
                "full_enabled" | "incremental_enabled" | "preview_repaired_enabled" => {
                    value.to_lowercase().parse::<bool>().is_ok()
                }
                "priority" => value.parse::<i32>().is_ok(),
                _ => false,
            };
            if !is_valid {
                return Err(invalid_option(format!(
                    "Invalid auto_repair sub-option '{name}': '{value}'. 'priority' takes an \
                     integer; 'full_enabled', 'incremental_enabled' and \
                     'preview_repaired_enabled' take a boolean"
                )));
            }
        }
        self.ignore(CASSANDRA_6, "auto_repair");
        Ok(())
    }

    /// The first of `strategies` is the default.
    fn remove_fast_path(&mut self, strategies: &[&str]) -> Result<()> {
        let is_valid = match self.properties.get("fast_path") {
            None => return Ok(()),
            Some(Property::Text(text)) if text.eq_ignore_ascii_case(strategies[0]) => {
                self.remove("fast_path");
                return Ok(());
            }
            Some(Property::Text(text)) => strategies.contains(&text.to_lowercase().as_str()),
            Some(Property::Map(map)) => map.contains_key("size"),
        };
        if !is_valid {
            return Err(invalid_option(format!(
                "fast_path must be '{}' or a map with a 'size'",
                strategies.join("', '")
            )));
        }
        self.ignore(CASSANDRA_6, "fast_path");
        Ok(())
    }

    /// The cluster tracks a migration itself, so a statement can neither force nor skip one.
    fn remove_migration_from(&mut self) -> Result<()> {
        let name = "transactional_migration_from";
        let Some(value) = self.properties.text(name)? else { return Ok(()) };
        if value.eq_ignore_ascii_case("none") {
            self.remove(name);
            return Ok(());
        }
        if TransactionalMode::from_name(value).is_none() {
            return Err(invalid_option(format!(
                "Invalid value '{value}' for option '{name}': must be 'none', 'off', \
                 'mixed_reads' or 'full'"
            )));
        }
        self.ignore(CASSANDRA_6, name);
        Ok(())
    }

    fn remove_suboption(&mut self, origin: &str, option: &str, name: &str) {
        let Some(map) = self.properties.map_mut(option) else { return };
        if map.remove(name).is_some() {
            self.is_foreign = true;
            self.warnings.push(format!("Ignoring {origin} option {option}.{name}"));
        }
    }

    fn replace_dictionary_compressor(&mut self) {
        for key in ["class", "sstable_compression"] {
            for compressors in DICTIONARY_COMPRESSORS {
                if self.replace_class("compression", key, compressors) {
                    for name in TRAINING_OPTIONS {
                        self.remove_suboption(CASSANDRA_6, "compression", name);
                    }
                }
            }
        }
    }

    /// Replaces the class under `key` if it is `foreign`, in any package. Returns whether it was.
    fn replace_class(
        &mut self,
        option: &str,
        key: &str,
        (origin, foreign, native): (&str, &str, &str),
    ) -> bool {
        let class = self.properties.map_mut(option).and_then(|map| map.get_mut(key));
        let Some(class) = class.filter(|class| class.rsplit('.').next() == Some(foreign)) else {
            return false;
        };
        native.clone_into(class);
        self.is_foreign = true;
        self.warnings.push(format!("Using {native} in place of {origin} {foreign}"));
        true
    }
}
