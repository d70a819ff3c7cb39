//! Index names, and the form of a definition in `system_schema.indexes` and in CQL.

use std::collections::BTreeMap;

use cql_lite::types::names::maybe_quote;

use super::{Index, IndexClass, IndexTarget};
use crate::print::{column_names, map_literal, string_literal};
use crate::{Column, Keyspace, Table};

impl IndexTarget {
    /// Returns the CQL function that selects the target; empty for [`IndexTarget::Simple`].
    pub fn function(self) -> &'static str {
        match self {
            IndexTarget::Simple => "",
            IndexTarget::Full => "full",
            IndexTarget::Values => "values",
            IndexTarget::Keys => "keys",
            IndexTarget::Entries => "entries",
        }
    }

    /// Formats this target of `column` as in `CREATE INDEX`.
    pub fn format(self, column: &Column) -> String {
        let name = maybe_quote(&column.name);
        if self == IndexTarget::Simple { name } else { format!("{}({name})", self.function()) }
    }
}

impl Index {
    /// The option that holds the class of a custom index, as written.
    pub const CLASS_OPTION: &str = "class_name";
    /// The option that holds the target in `system_schema.indexes`.
    pub const TARGET_OPTION: &str = "target";
    /// The option that marks a plain index as declared in ScyllaDB's form `((partition key), c)`.
    /// It works like any other, and shares its data with another index on the same column.
    pub const LOCAL_OPTION: &str = "local";

    /// The class of ScyllaDB's text index, and the option that names its analyzer.
    pub const FULLTEXT_CLASS: &str = "fulltext_index";
    /// See [`Index::FULLTEXT_CLASS`].
    pub const ANALYZER_OPTION: &str = "analyzer";
    /// Astra's option that makes a storage-attached index a text index.
    pub const INDEX_ANALYZER_OPTION: &str = "index_analyzer";
    /// The option that folds the terms of a storage-attached or text index to ASCII.
    pub const ASCII_OPTION: &str = "ascii";

    /// Returns the `CREATE INDEX` statement. `table` is the indexed table.
    pub fn create_statement(&self, table: &Table) -> String {
        let keyspace = maybe_quote(&table.keyspace);
        let table_name = maybe_quote(&table.name);
        let name = maybe_quote(&self.name);
        let mut target = self.format_target(table);
        if self.class == IndexClass::Legacy && self.options.contains_key(Index::LOCAL_OPTION) {
            target = format!("({}), {target}", column_names(&table.partition_key));
        }
        let definition = format!("INDEX {name} ON {keyspace}.{table_name} ({target})");
        let mut options = self.options.clone();
        let Some(class) = options.remove(Index::CLASS_OPTION) else {
            return format!("CREATE {definition};");
        };
        let custom = format!("CREATE CUSTOM {definition} USING {}", string_literal(&class));
        if options.is_empty() {
            format!("{custom};")
        } else {
            format!("{custom} WITH OPTIONS = {};", map_literal(&options))
        }
    }

    /// Returns the value of `system_schema.indexes.options`.
    pub(crate) fn schema_options(&self, table: &Table) -> BTreeMap<String, String> {
        let mut options = self.options.clone();
        options.insert(Index::TARGET_OPTION.to_owned(), self.format_target(table));
        options
    }

    fn format_target(&self, table: &Table) -> String {
        table.column_by_id(self.column).map(|column| self.target.format(column)).unwrap_or_default()
    }
}

impl Table {
    /// Inserts an index, keeping the indexes sorted by name.
    pub fn insert_index(&mut self, index: Index) {
        let position = self.indexes.partition_point(|other| other.name < index.name);
        self.indexes.insert(position, index);
    }
}

impl Keyspace {
    /// Looks up an index and its table by the index name.
    pub fn index(&self, name: &str) -> Option<(&Table, &Index)> {
        self.tables.values().find_map(|table| {
            Some((&**table, table.indexes.iter().find(|index| index.name == name)?))
        })
    }

    /// Returns the first of `base`, `base_1`, `base_2`, … that names no index of this keyspace or
    /// of `table`, which need not be in the keyspace yet.
    pub fn available_index_name(&self, table: &Table, base: &str) -> String {
        let mut name = base.to_owned();
        let mut suffix = 0;
        while self.index(&name).is_some() || table.indexes.iter().any(|index| index.name == name) {
            suffix += 1;
            name = format!("{base}_{suffix}");
        }
        name
    }
}
