//! Guardrails on schema changes: size limits and disabled operations.

use cql_lite::types::CqlType;
use helenus_request::guardrails::GuardrailConfig;

use helenus_request::error::Result;
use helenus_schema::{Properties, Schema, Table, TableOptions};

use super::{Guardrail, Violation};

const KEYSPACES: Guardrail = Guardrail::new("keyspaces");
const TABLES: Guardrail = Guardrail::new("tables");
const COLUMNS: Guardrail = Guardrail::new("columns_per_table");
const VIEWS: Guardrail = Guardrail::new("materialized_views_per_table");
const FIELDS: Guardrail = Guardrail::new("fields_per_udt");
const DIMENSIONS: Guardrail = Guardrail::new("vector_dimensions");
const REPLICAS_MIN: Guardrail = Guardrail::new("minimum_replication_factor");
const REPLICAS_MAX: Guardrail = Guardrail::new("maximum_replication_factor");
const PROPERTIES: Guardrail = Guardrail::new("table_properties");
const SIMPLE_STRATEGY: Guardrail = Guardrail::new("simplestrategy");
const COMPACT_TABLES: Guardrail = Guardrail::new("compact_tables");
const ALTER_TABLE: Guardrail = Guardrail::new("alter_table");
const DROP_TABLE: Guardrail = Guardrail::new("drop_truncate_table_enabled");
const DROP_KEYSPACE: Guardrail = Guardrail::new("drop_keyspace_enabled");
const UNCOMPRESSED: Guardrail = Guardrail::new("uncompressed_tables_enabled");
const ZERO_TTL: Guardrail = Guardrail::with_reason(
    "zero_ttl_on_twcs",
    "It is suspicious to use default_time_to_live set to 0 with such compaction strategy. Please \
     keep in mind that data will not start to automatically expire after they are older than a \
     respective compaction window unit of a certain size. Please set TTL for your INSERT or \
     UPDATE statements if you expect data to be expired as table settings will not do it. ",
);

/// Checks one schema change and collects its warnings.
#[derive(Debug)]
pub(crate) struct DefinitionGuard<'a> {
    limits: &'a GuardrailConfig,
    warnings: Vec<String>,
}

impl<'a> DefinitionGuard<'a> {
    /// Creates a guard for one statement.
    pub(crate) fn new(limits: &'a GuardrailConfig) -> DefinitionGuard<'a> {
        DefinitionGuard { limits, warnings: Vec::new() }
    }

    /// Returns the collected warnings.
    pub(crate) fn into_warnings(self) -> Vec<String> {
        self.warnings
    }

    /// Adds a warning that does not come from a guardrail.
    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Checks that another keyspace may be created.
    pub(crate) fn check_new_keyspace(&mut self, schema: &Schema, name: &str) -> Result<()> {
        let count = schema.user_keyspace_count() as u64 + 1;
        let limit = self.limits.keyspaces;
        let warning = KEYSPACES.check_max(limit, count, |violation| match violation {
            Violation::Warning(threshold) => format!(
                "Creating keyspace {name}, current number of keyspaces {count} exceeds warning \
                 threshold of {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Cannot have more than {threshold} keyspaces, aborting the creation of keyspace \
                 {name}"
            ),
        })?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Checks that another table may be created.
    pub(crate) fn check_new_table(&mut self, schema: &Schema, name: &str) -> Result<()> {
        let count = schema.user_table_count() as u64 + 1;
        let warning = TABLES.check_max(self.limits.tables, count, |violation| match violation {
            Violation::Warning(threshold) => format!(
                "Creating table {name}, current number of tables {count} exceeds warning \
                 threshold of {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Cannot have more than {threshold} tables, aborting the creation of table {name}"
            ),
        })?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Checks that `base`, which has `existing` views, may get another.
    pub(crate) fn check_new_view(
        &mut self,
        base: &Table,
        existing: usize,
        name: &str,
    ) -> Result<()> {
        let count = existing as u64 + 1;
        let subject = format!("{name} on table {}", base.name);
        let limit = self.limits.materialized_views_per_table;
        let warning = VIEWS.check_max(limit, count, |violation| match violation {
            Violation::Warning(threshold) => format!(
                "Creating materialized view {subject}, current number of views {count} exceeds \
                 warning threshold of {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Tables cannot have more than {threshold} materialized views, aborting the \
                 creation of materialized view {subject}"
            ),
        })?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Checks a table's column count.
    pub(crate) fn check_columns(&mut self, table: &str, count: usize) -> Result<()> {
        let limit = self.limits.columns_per_table;
        let warning = COLUMNS.check_max(limit, count as u64, |violation| match violation {
            Violation::Warning(threshold) => format!(
                "The table {table} has {count} columns, this exceeds the warning threshold of \
                 {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Tables cannot have more than {threshold} columns, but {count} provided for \
                 table {table}"
            ),
        })?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Checks a UDT's field count.
    pub(crate) fn check_fields(&mut self, udt: &str, count: usize) -> Result<()> {
        let limit = self.limits.fields_per_udt;
        let warning = FIELDS.check_max(limit, count as u64, |violation| match violation {
            Violation::Warning(threshold) => format!(
                "The user type {udt} has {count} columns, this exceeds the warning threshold of \
                 {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "User types cannot have more than {threshold} columns, but {count} provided for \
                 user type {udt}."
            ),
        })?;
        self.warnings.extend(warning);
        Ok(())
    }

    /// Checks the dimensions of every vector within `ty`. `subject` names its column or field.
    pub(crate) fn check_vectors(&mut self, subject: &str, ty: &CqlType) -> Result<()> {
        if !self.limits.vector_dimensions.is_enabled() {
            return Ok(());
        }
        if let CqlType::Vector(_, dimensions) = ty {
            let limit = self.limits.vector_dimensions;
            let warning = DIMENSIONS.check_max(limit, *dimensions as u64, |violation| {
                format!(
                    "{subject} has a vector of {dimensions} dimensions, this exceeds the \
                     {violation}."
                )
            })?;
            self.warnings.extend(warning);
        }
        // A UDT's fields were checked when it was created.
        if matches!(ty, CqlType::Udt(_)) {
            return Ok(());
        }
        ty.children().into_iter().try_for_each(|child| self.check_vectors(subject, child))
    }

    /// Checks a keyspace's replication factor.
    pub(crate) fn check_replication_factor(&mut self, keyspace: &str, count: usize) -> Result<()> {
        let subject = format!("The keyspace {keyspace} has a replication factor of {count}");
        let message = |relation| {
            let subject = &subject;
            move |violation: Violation| format!("{subject}, {relation} the {violation}.")
        };
        let min = self.limits.minimum_replication_factor;
        let max = self.limits.maximum_replication_factor;
        self.warnings.extend(REPLICAS_MIN.check_min(min, count as u64, message("below"))?);
        self.warnings.extend(REPLICAS_MAX.check_max(max, count as u64, message("above"))?);
        Ok(())
    }

    /// Checks table properties and removes the ignored ones.
    pub(crate) fn check_properties(&mut self, properties: &mut Properties) -> Result<()> {
        let subject = "Table Properties";
        let as_strs = |list: &'a [String]| list.iter().map(String::as_str).collect::<Vec<&str>>();
        let disallowed = as_strs(&self.limits.table_properties_disallowed);
        let ignored = as_strs(&self.limits.table_properties_ignored);
        let warned = as_strs(&self.limits.table_properties_warned);
        let provided: Vec<&str> = properties.names().collect();
        let warning = PROPERTIES.check_values(&provided, &disallowed, &warned, subject)?;
        if let Some(matches) = super::format_intersection(&provided, &ignored) {
            self.warnings.push(PROPERTIES.format_message(&format!(
                "Ignoring provided values {matches} as they are not supported for {subject} (ignored \
                 values are: {})",
                super::format_list(&ignored)
            )));
        }
        self.warnings.extend(warning);
        for name in ignored.iter() {
            properties.remove(name);
        }
        Ok(())
    }

    /// Checks the options that a table will have after the change.
    pub(crate) fn check_options(&mut self, options: &TableOptions) -> Result<()> {
        let enabled = self.limits.uncompressed_tables_enabled || options.is_compressed();
        UNCOMPRESSED.ensure_enabled(enabled, "Uncompressed table")?;
        if options.default_time_to_live != 0 || !options.uses_twcs() {
            return Ok(());
        }
        let feature = "0 default_time_to_live on a table with TimeWindowCompactionStrategy compaction \
             strategy";
        ZERO_TTL.ensure_enabled(self.limits.zero_ttl_on_twcs_enabled, feature)?;
        if self.limits.zero_ttl_on_twcs_warned {
            self.warnings.push(ZERO_TTL.format_message(&format!("{feature} is not recommended")));
        }
        Ok(())
    }

    /// Checks that `SimpleStrategy` is allowed.
    pub(crate) fn check_simple_strategy(&self) -> Result<()> {
        SIMPLE_STRATEGY.ensure_enabled(self.limits.simplestrategy_enabled, "SimpleStrategy")
    }

    /// Checks that compact tables may be created.
    pub(crate) fn check_compact_table(&self) -> Result<()> {
        let feature = "Creation of new COMPACT STORAGE tables";
        COMPACT_TABLES.ensure_enabled(self.limits.compact_tables_enabled, feature)
    }

    /// Checks that `ALTER TABLE` may change columns.
    pub(crate) fn check_alter_columns(&self) -> Result<()> {
        ALTER_TABLE.ensure_enabled(self.limits.alter_table_enabled, "ALTER TABLE changing columns")
    }
}

/// Checks that `DROP TABLE` and `TRUNCATE` are allowed.
pub(crate) fn check_drop_table(limits: &GuardrailConfig) -> Result<()> {
    let feature = "DROP and TRUNCATE TABLE functionality";
    DROP_TABLE.ensure_enabled(limits.drop_truncate_table_enabled, feature)
}

/// Checks that `DROP KEYSPACE` is allowed.
pub(crate) fn check_drop_keyspace(limits: &GuardrailConfig) -> Result<()> {
    DROP_KEYSPACE.ensure_enabled(limits.drop_keyspace_enabled, "DROP KEYSPACE functionality")
}
