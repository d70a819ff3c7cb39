//! The schema statements and options of Cassandra 5.0.

use std::collections::BTreeSet;

use cql_lite::ast::{
    self, ColumnDefinition, ColumnMask, Predicate, Property, PropertyValue, Relation,
    RelationTarget, Selection, Selector, TableAlteration, TableOption, TypeAlteration,
};
use helenus_cluster::ring::STRATEGY_PACKAGE;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_schema::TableOptions;

use super::{Checker, unparsed, unparsed_if, unsupported, with_hint};
use crate::ddl;
use crate::prepared::has_udt;

const KEYSPACE_OPTIONS: &str = "durable_writes replication";
const REPLICATION_CLASSES: &str = "LocalStrategy NetworkTopologyStrategy SimpleStrategy";
const TABLE_OPTIONS: &str = "additional_write_policy allow_auto_snapshot auto_repair \
    bloom_filter_fp_chance caching cdc comment compaction compression crc_check_chance \
    default_time_to_live extensions gc_grace_seconds id incremental_backups max_index_interval \
    memtable memtable_flush_period_in_ms min_index_interval read_repair speculative_retry";
const COMPRESSION_OPTIONS: &str = "chunk_length_in_kb class compression_level enabled \
    lz4_compressor_type lz4_high_compressor_level min_compress_ratio";
/// In lower case.
const SAI_CLASSES: &str =
    "org.apache.cassandra.index.sai.storageattachedindex sai storageattachedindex";
const OTHER_INDEX_CLASSES: &str = "legacy_local_table org.apache.cassandra.index.sasi.sasiindex";
const SAI_OPTIONS: &str = "ascii case_sensitive class_name construction_beam_width \
    maximum_node_connections normalize optimize_for similarity_function target";

fn is_in(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Returns the entries of the map called `name`.
fn entries<'p>(properties: &[&'p Property], name: &str) -> Vec<(&'p str, &'p str)> {
    let mut entries = Vec::new();
    for property in properties.iter().filter(|property| property.name.as_str() == name) {
        if let PropertyValue::Map(map) = &property.value {
            entries.extend(map.entries.iter().map(|(key, value)| (&*key.text, &*value.text)));
        }
    }
    entries
}

/// Returns the properties among `options`.
fn properties_of(options: &[TableOption]) -> Vec<&Property> {
    let properties = options.iter().filter_map(|option| match option {
        TableOption::Property(property) => Some(property),
        TableOption::CompactStorage(_) | TableOption::ClusteringOrder { .. } => None,
    });
    properties.collect()
}

impl Checker<'_> {
    fn misconfigured(&mut self, feature: &str) {
        self.reject(unsupported(ErrorKind::Config, feature));
    }

    /// Checks that `properties` have constant values and, if the statement has an effect, one of
    /// the `known` names.
    fn property_names(&mut self, properties: &[&Property], known: Option<&str>) -> Result<()> {
        for Property { name, value } in properties {
            match value {
                PropertyValue::Literal(_) | PropertyValue::Keyword(_) | PropertyValue::Map(_) => {}
                PropertyValue::RackLists { .. } => unparsed("lists of racks")?,
            }
            let name = name.as_str();
            if known.is_some_and(|known| !is_in(known, name)) {
                self.reject(with_hint(Error::syntax(format!("Unknown property '{name}'"))));
            }
        }
        Ok(())
    }

    pub(super) fn create_keyspace(&mut self, create: &ast::CreateKeyspace) -> Result<()> {
        let ast::CreateKeyspace { if_not_exists: _, keyspace, properties } = create;
        unparsed_if(properties.is_empty(), "CREATE KEYSPACE without WITH replication")?;
        self.keyspace_options(properties, self.schema.keyspace(keyspace.as_str()).is_none())?;
        self.invalid_if(
            properties.iter().all(|property| property.name.as_str() != "replication"),
            "CREATE KEYSPACE without the option replication",
        );
        Ok(())
    }

    pub(super) fn alter_keyspace(&mut self, alter: &ast::AlterKeyspace) -> Result<()> {
        let ast::AlterKeyspace { if_exists: _, keyspace, properties } = alter;
        self.keyspace_options(properties, self.schema.keyspace(keyspace.as_str()).is_some())
    }

    fn keyspace_options(&mut self, properties: &[Property], has_effect: bool) -> Result<()> {
        let properties: Vec<&Property> = properties.iter().collect();
        self.property_names(&properties, Some(KEYSPACE_OPTIONS))?;
        for (key, value) in entries(&properties, "replication") {
            let class = value.strip_prefix(STRATEGY_PACKAGE).unwrap_or(value);
            if has_effect && key == "class" && !is_in(REPLICATION_CLASSES, class) {
                self.misconfigured(&format!("the replication class {class}"));
            }
        }
        Ok(())
    }

    fn table_options(&mut self, properties: &[&Property], has_effect: bool) -> Result<()> {
        self.property_names(properties, has_effect.then_some(TABLE_OPTIONS))?;
        if !entries(properties, "cdc").is_empty() {
            self.reject(unsupported(ErrorKind::Syntax, "a map for cdc; write cdc = true"));
        }
        for (key, value) in entries(properties, "compression") {
            if !is_in(COMPRESSION_OPTIONS, key) {
                self.misconfigured(&format!("the compression option {key}"));
            } else if key == "chunk_length_in_kb" && value.parse::<i32>().is_err() {
                self.misconfigured("a chunk_length_in_kb that is not a plain number");
            }
        }
        // Untranslated, the classes and sub-options of other servers fail as they do in Cassandra.
        let is_map = |name: &str| is_in("caching compaction compression", name);
        let maps = properties.iter().copied().filter(|property| is_map(property.name.as_str()));
        let mut maps: Vec<Property> = maps.cloned().collect();
        for Property { name, value } in maps.iter_mut().filter(|_| !has_effect) {
            // Only a strategy that is put to use validates its sub-options.
            if let ("compaction", PropertyValue::Map(map)) = (name.as_str(), value) {
                map.entries.retain(|(key, _)| &*key.text == "class");
            }
        }
        if let Err(error) = TableOptions::new(&ddl::properties(&maps)?) {
            self.reject(with_hint(error.into()));
        }
        Ok(())
    }

    pub(super) fn create_table(&mut self, create: &ast::CreateTable) -> Result<()> {
        let ast::CreateTable { if_not_exists: _, table, columns, primary_keys: _, options } =
            create;
        self.enter_table(table);
        // Planning looks at the columns only if the table is new.
        let names: BTreeSet<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        let has_duplicate = names.len() < columns.len();
        self.invalid_if(has_duplicate && self.table.is_some(), "two columns of the same name");
        self.table_options(&properties_of(options), self.table.is_none())?;
        columns.iter().try_for_each(|column| self.column_definition(column))
    }

    fn column_definition(&mut self, column: &ColumnDefinition) -> Result<()> {
        let ColumnDefinition {
            name: _,
            type_name,
            is_static: _,
            not_null,
            mask,
            constraints,
            primary_key: _,
        } = column;
        unparsed_if(*not_null || !constraints.is_empty(), "NOT NULL and CHECK")?;
        self.type_name(type_name);
        self.mask(mask.as_ref())
    }

    fn mask(&mut self, mask: Option<&ColumnMask>) -> Result<()> {
        let Some(ColumnMask { function, arguments, position: _ }) = mask else { return Ok(()) };
        if let Some(function) = function {
            self.function(function);
        }
        self.terms(arguments)
    }

    pub(super) fn alter_table(&mut self, alter: &ast::AlterTable) -> Result<()> {
        let ast::AlterTable { if_exists, table, alteration } = alter;
        self.enter_table(table);
        match alteration {
            TableAlteration::ColumnType { .. }
            | TableAlteration::Drop { if_exists: _, columns: _, timestamp: _ }
            | TableAlteration::DropCompactStorage => {}
            TableAlteration::Check { .. } => unparsed("CHECK")?,
            TableAlteration::Mask { if_exists: _, column: _, mask } => self.mask(mask.as_ref())?,
            TableAlteration::Add { if_not_exists: _, columns } => {
                for column in columns {
                    self.column_definition(column)?;
                    let name = column.name.as_str();
                    let was_dropped = self.column(&column.name)?.is_none()
                        && self.table.is_some_and(|table| table.dropped.contains_key(name));
                    let ty = self.resolve_type(&column.type_name);
                    self.invalid_if(
                        was_dropped && ty.as_ref().is_some_and(has_udt),
                        "adding a dropped column again with a user-defined type",
                    );
                }
            }
            TableAlteration::Rename { if_exists, renames } => {
                for (from, to) in renames.iter().filter(|_| *if_exists || renames.len() > 1) {
                    let is_possible = self.column(from)?.is_some() && self.column(to)?.is_none();
                    self.invalid_if(
                        self.table.is_some() && !is_possible,
                        "renaming a missing column, or to a name that the table has",
                    );
                }
            }
            TableAlteration::Properties(properties) => {
                self.altered_options(table, properties, *if_exists)?;
            }
        }
        Ok(())
    }

    fn altered_options(
        &mut self,
        table: &ast::QualifiedName,
        properties: &[Property],
        if_exists: bool,
    ) -> Result<()> {
        let properties: Vec<&Property> = properties.iter().collect();
        if self.table.is_some() {
            return self.table_options(&properties, true);
        }
        // Planning would accept the names of ScyllaDB's internal tables.
        if !if_exists {
            self.reject(Error::invalid(format!("Table '{table}' doesn't exist")));
        }
        self.property_names(&properties, None)
    }

    pub(super) fn create_type(&mut self, create: &ast::CreateType) -> Result<()> {
        let ast::CreateType { if_not_exists: _, name: _, fields } = create;
        for (_, type_name) in fields {
            self.type_name(type_name);
        }
        Ok(())
    }

    pub(super) fn alter_type(&mut self, alter: &ast::AlterType) -> Result<()> {
        let ast::AlterType { if_exists: _, name: _, alteration } = alter;
        match alteration {
            TypeAlteration::FieldType { .. } | TypeAlteration::Rename { .. } => {}
            TypeAlteration::Add { if_not_exists: _, field: _, type_name } => {
                self.type_name(type_name);
            }
        }
        Ok(())
    }

    pub(super) fn create_index(&mut self, create: &ast::CreateIndex) -> Result<()> {
        let ast::CreateIndex {
            custom: _,
            if_not_exists: _,
            name: _,
            table: _,
            partition_key,
            targets: _,
            class,
            properties,
        } = create;
        unparsed_if(!partition_key.is_empty(), "local indexes")?;
        let properties: Vec<&Property> = properties.iter().collect();
        self.property_names(&properties, Some("options"))?;
        // Planning rejects an unknown class, after the errors that Cassandra reports first.
        let Some(class) = class.as_ref().filter(|_| ddl::has_known_index_class(create)) else {
            return Ok(());
        };
        let lower_case = class.to_ascii_lowercase();
        if is_in(SAI_CLASSES, &lower_case) {
            for (key, _) in entries(&properties, "options") {
                if !is_in(SAI_OPTIONS, key) {
                    self.misconfigured(&format!("the index option {key}"));
                }
            }
        } else if !is_in(OTHER_INDEX_CLASSES, &lower_case) {
            self.misconfigured(&format!("the index class {class}"));
        }
        Ok(())
    }

    pub(super) fn create_view(&mut self, create: &ast::CreateView) -> Result<()> {
        let ast::CreateView {
            if_not_exists: _,
            view,
            selection,
            base_table,
            relations,
            primary_key,
            options,
        } = create;
        self.enter_table(view);
        let is_new = self.table.is_none();
        let keyspace = base_table.keyspace.as_ref().or(view.keyspace.as_ref()).cloned();
        self.enter_table(&ast::QualifiedName { keyspace, name: base_table.name.clone() });
        self.relations(relations)?;
        if !is_new {
            return self.table_options(&properties_of(options), false);
        }

        let mut restricted = BTreeSet::new();
        for relation in relations {
            let Relation::Predicate { target, predicate } = relation else { continue };
            let names = match target {
                RelationTarget::Column(column) | RelationTarget::Element { column, .. } => {
                    std::slice::from_ref(column)
                }
                RelationTarget::Tuple { columns, .. } | RelationTarget::Token { columns, .. } => {
                    columns
                }
            };
            for name in names {
                restricted.insert(name.as_str());
                let is_cell = self.column(name)?.is_some_and(|column| !column.kind.is_key());
                self.invalid_if(
                    is_cell && *predicate != Predicate::IsNotNull,
                    "a view that filters by a column outside the primary key of its table",
                );
            }
        }
        let mut selected = BTreeSet::new();
        if let Selection::List(list) = selection {
            for item in list {
                if let Selector::Column(name) = &item.selector {
                    selected.insert(name.as_str());
                }
            }
        }
        for name in primary_key.partition.iter().chain(&primary_key.clustering) {
            let name = name.as_str();
            let is_selected = *selection == Selection::All || selected.contains(name);
            self.invalid_if(
                !is_selected || !restricted.contains(name),
                "a view that does not select and restrict every column of its primary key",
            );
        }
        for option in options {
            if let TableOption::ClusteringOrder { columns, .. } = option {
                let ordered = columns.iter().map(|(name, _)| name.as_str());
                self.invalid_if(
                    !ordered.eq(primary_key.clustering.iter().map(ast::Identifier::as_str)),
                    "a CLUSTERING ORDER BY that does not list all clustering columns in order",
                );
            }
        }
        self.table_options(&properties_of(options), self.table.is_some())
    }

    pub(super) fn alter_view(&mut self, alter: &ast::AlterView) -> Result<()> {
        let ast::AlterView { if_exists, view, properties } = alter;
        self.enter_table(view);
        self.altered_options(view, properties, *if_exists)
    }
}
