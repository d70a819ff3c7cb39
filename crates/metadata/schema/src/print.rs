//! Formats schema definitions as CQL, matching the output of Cassandra's `DESCRIBE`.

use std::collections::BTreeMap;

use cql_lite::types::UdtType;
use cql_lite::types::names::{maybe_quote, maybe_quote_type};
use cql_lite::types::text::{hex, java_double, print_uuid};

use super::{
    Column, ColumnKind, DroppedColumn, Keyspace, KeyspaceKind, Table, TableOptions, TableSource,
    View,
};

const LOCATOR_PACKAGE: &str = "org.apache.cassandra.locator.";

/// Quotes `text` as a string literal.
pub fn string_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Formats `map` as a CQL map literal.
pub fn map_literal(map: &BTreeMap<String, String>) -> String {
    let entries: Vec<String> = map
        .iter()
        .map(|(name, value)| format!("{}: {}", string_literal(name), string_literal(value)))
        .collect();
    format!("{{{}}}", entries.join(", "))
}

impl Keyspace {
    /// Returns the `CREATE KEYSPACE` statement, and those for its comment and security label.
    pub fn create_statement(&self) -> String {
        let name = maybe_quote(&self.name);
        if self.kind == KeyspaceKind::Virtual {
            return format!(
                "/*\nWarning: Keyspace {name} is a virtual keyspace and cannot be recreated with \
                 CQL.\nStructure, for reference:\nVIRTUAL KEYSPACE {name};\n*/"
            );
        }
        let mut options = self.options.replication.clone();
        let class = options.remove("class").unwrap_or_default();
        let class = class.strip_prefix(LOCATOR_PACKAGE).unwrap_or(&class);
        let mut replication = format!("{{'class': {}", string_literal(class));
        for (name, value) in &options {
            replication += &format!(", {}: {}", string_literal(name), string_literal(value));
        }
        let mut script = vec![format!(
            "CREATE KEYSPACE {name} WITH replication = {replication}}}  AND durable_writes = {};",
            self.options.durable_writes
        )];
        script.extend(self.annotation_statements());
        script.join("\n")
    }

    /// Returns the `CREATE TYPE` statement of one of the keyspace's types, and those for its
    /// comments and security labels.
    pub fn create_type_statement(&self, udt: &UdtType) -> String {
        let mut script = vec![create_type(udt)];
        script.extend(self.type_annotation_statements(udt));
        script.join("\n")
    }
}

fn create_type(udt: &UdtType) -> String {
    let fields: Vec<String> =
        udt.fields.iter().map(|(name, ty)| format!("    {} {ty}", maybe_quote(name))).collect();
    format!(
        "CREATE TYPE {}.{} (\n{}\n);",
        maybe_quote(&udt.keyspace),
        maybe_quote_type(&udt.name),
        fields.join(",\n")
    )
}

pub(crate) fn column_names<'a>(columns: impl IntoIterator<Item = &'a Column>) -> String {
    let names: Vec<String> = columns.into_iter().map(|column| maybe_quote(&column.name)).collect();
    names.join(", ")
}

impl Table {
    fn column_definition(&self, column: &Column) -> String {
        // A dropped column shares its id with a column that was added again.
        let is_current = || self.column_by_id(column.id).is_some_and(|c| std::ptr::eq(c, column));
        let is_static = column.kind == ColumnKind::Static && self.compact.is_none();
        let suffix = if is_static { " static" } else { "" };
        let mask = self.masks.get(&column.id).filter(|_| is_current());
        let mask = mask.map(|mask| format!(" MASKED WITH {}", mask.to_cql(&column.ty)));
        let mask = mask.unwrap_or_default();
        let check = self.check_clause(column).filter(|_| is_current());
        let check = check.map(|clause| format!(" {clause}")).unwrap_or_default();
        format!("{} {}{suffix}{mask}{check}", maybe_quote(&column.name), column.ty)
    }

    /// Returns the `CREATE TABLE` or `CREATE MATERIALIZED VIEW` statement. With `with_internals`,
    /// includes the table id and statements that replay its column drops.
    pub fn create_statement(&self, with_internals: bool) -> String {
        let name = format!("{}.{}", maybe_quote(&self.keyspace), maybe_quote(&self.name));
        if let Some(view) = &self.view {
            return self.create_view_statement(&name, view, with_internals);
        }
        // A key column may have been renamed to a dropped name, which cannot be declared twice.
        let is_listed = |dropped: &&DroppedColumn| {
            with_internals && self.column(&dropped.column.name).is_none_or(|c| !c.kind.is_key())
        };
        let dropped: Vec<&DroppedColumn> = self.dropped.values().filter(is_listed).collect();
        let structure = format!("{name} (\n{}) WITH ", self.format_columns(&dropped));
        if self.source == TableSource::Virtual {
            let comment = string_literal(&self.options.comment);
            return format!(
                "/*\nWarning: Table {name} is a virtual table and cannot be recreated with CQL.\n\
                 Structure, for reference:\nVIRTUAL TABLE {structure}comment = {comment};\n*/"
            );
        }
        let clauses = self.format_clauses(with_internals);
        let mut script = vec![format!("CREATE TABLE {structure}{};", clauses.join("\n    AND "))];
        for DroppedColumn { column, dropped_at } in dropped {
            let quoted = maybe_quote(&column.name);
            script.push(format!("ALTER TABLE {name} DROP {quoted} USING TIMESTAMP {dropped_at};"));
            if let Some(readded) = self.column_by_id(column.id) {
                script.push(format!("ALTER TABLE {name} ADD {};", self.column_definition(readded)));
            }
        }
        script.extend(self.annotation_statements());
        script.join("\n")
    }

    fn create_view_statement(&self, name: &str, view: &View, with_internals: bool) -> String {
        let selection =
            if view.includes_all_columns { "*".to_owned() } else { column_names(self.columns()) };
        let mut clauses = self.format_clauses(with_internals);
        clauses.retain(|clause| !clause.starts_with("default_time_to_live"));
        format!(
            "CREATE MATERIALIZED VIEW {name} AS\n    SELECT {selection}\n    FROM {}.{}\n    \
             WHERE {}\n    {}\n WITH {};",
            maybe_quote(&self.keyspace),
            maybe_quote(&view.base),
            view.where_clause,
            self.format_primary_key(),
            clauses.join("\n    AND ")
        )
    }

    /// Formats the conjuncts of the `WITH` clause.
    fn format_clauses(&self, with_internals: bool) -> Vec<String> {
        let mut clauses = Vec::new();
        if self.compact.is_some() {
            clauses.push("COMPACT STORAGE".to_owned());
        }
        if with_internals {
            clauses.push(format!("ID = {}", print_uuid(&self.uuid)));
        }
        if self.has_declared_clustering() {
            let order = |column: &Column| {
                let direction = if column.descending { "DESC" } else { "ASC" };
                format!("{} {direction}", maybe_quote(&column.name))
            };
            let order: Vec<String> = self.clustering.iter().map(order).collect();
            clauses.push(format!("CLUSTERING ORDER BY ({})", order.join(", ")));
        }
        clauses.extend(self.options.format_options());
        clauses
    }

    fn format_primary_key(&self) -> String {
        let partition = match self.partition_key.as_slice() {
            [column] => maybe_quote(&column.name),
            components => format!("({})", column_names(components)),
        };
        if !self.has_declared_clustering() {
            return format!("PRIMARY KEY ({partition})");
        }
        format!("PRIMARY KEY ({partition}, {})", column_names(&self.clustering))
    }

    /// Formats one line per column. A single-column primary key is declared inline.
    fn format_columns(&self, dropped: &[&DroppedColumn]) -> String {
        let has_inline_key = self.partition_key.len() == 1 && self.clustering.is_empty();
        // Multi-cell columns come last.
        let mut non_key_columns: Vec<&Column> = self.statics.iter().chain(&self.regulars).collect();
        non_key_columns.sort_by_key(|column| {
            (column.kind != ColumnKind::Static, column.ty.is_multi_cell(), &column.name)
        });
        non_key_columns
            .retain(|column| dropped.iter().all(|dropped| dropped.column.id != column.id));
        non_key_columns.extend(dropped.iter().map(|dropped| &dropped.column));
        let keys = self.partition_key.iter().chain(&self.clustering);
        let mut lines: Vec<String> = keys
            .chain(non_key_columns)
            .filter(|column| !self.is_hidden(column))
            .map(|column| {
                let suffix =
                    if has_inline_key && column.kind.is_key() { " PRIMARY KEY" } else { "" };
                format!("    {}{suffix}", self.column_definition(column))
            })
            .collect();
        if !has_inline_key {
            lines.push(format!("    {}", self.format_primary_key()));
        }
        lines.join(",\n") + "\n"
    }
}

impl TableOptions {
    /// Formats every option as `name = value`, in Cassandra's order.
    pub fn format_options(&self) -> Vec<String> {
        let extensions: Vec<String> = self
            .extensions
            .iter()
            .map(|(name, value)| format!("{}: 0x{}", string_literal(name), hex(value)))
            .collect();
        let mut options = vec![
            format!("additional_write_policy = {}", string_literal(&self.additional_write_policy)),
            format!("allow_auto_snapshot = {}", self.allow_auto_snapshot),
            format!("bloom_filter_fp_chance = {}", java_double(self.bloom_filter_fp_chance)),
            format!("caching = {}", map_literal(&self.caching.as_map())),
            match self.cdc_ttl {
                Some(ttl) => format!("cdc = {{'enabled': true, 'ttl': {ttl}}}"),
                None => format!("cdc = {}", self.cdc),
            },
            format!("comment = {}", string_literal(&self.comment)),
            format!("compaction = {}", map_literal(&self.compaction)),
            format!("compression = {}", map_literal(&self.compression)),
            format!("memtable = {}", string_literal(&self.memtable)),
            format!("crc_check_chance = {}", java_double(self.crc_check_chance)),
            format!("default_time_to_live = {}", self.default_time_to_live),
            format!("extensions = {{{}}}", extensions.join(", ")),
            format!("gc_grace_seconds = {}", self.gc_grace_seconds),
            format!("incremental_backups = {}", self.incremental_backups),
            format!("max_index_interval = {}", self.max_index_interval),
            format!("memtable_flush_period_in_ms = {}", self.memtable_flush_period_in_ms),
            format!("min_index_interval = {}", self.min_index_interval),
            format!("read_repair = {}", string_literal(self.read_repair.name())),
        ];
        // Cassandra 5 lacks this option, so the default is omitted.
        if let Some(mode) = self.transactional_mode {
            options.push(format!("transactional_mode = '{}'", mode.name()));
        }
        options.push(format!("speculative_retry = {}", string_literal(&self.speculative_retry)));
        // Cassandra lacks these options, so their defaults are omitted.
        if self.allows_future_timestamps() {
            options.push("allow_future_timestamps = true".to_owned());
        }
        if let Some(limit) = self.per_partition_rate_limit {
            options.push(format!("per_partition_rate_limit = {}", map_literal(&limit.as_map())));
        }
        if self.tombstone_gc != crate::TombstoneGc::Repair {
            options.push(format!("tombstone_gc = {{'mode': '{}'}}", self.tombstone_gc.name()));
        }
        options
    }
}
