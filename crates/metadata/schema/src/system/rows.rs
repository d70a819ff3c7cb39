//! Rows of `system_schema` and `system_virtual_schema`, computed from a schema snapshot.
//!
//! A row holds its values in `Table::columns` order.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::text::{cast_text, hex};
use cql_lite::types::{CqlType, UdtType, serialization};
use rpds::RedBlackTreeMapSync;

use super::super::{Column, IndexClass, Keyspace, KeyspaceKind, Schema, Table, TableOptions};
use super::values::{Cell, bigint, boolean, double, int, list, map, text, texts, uuid};

/// The definitions that a read of a schema table covers.
#[derive(Debug)]
pub struct SchemaSelection<'a> {
    schema: &'a Schema,
    table: &'a Table,
    /// The selected keyspaces.
    pub keyspaces: Vec<&'a Keyspace>,
    names: Option<&'a [Vec<u8>]>,
}

impl<'a> SchemaSelection<'a> {
    /// Selects rows of `table`, or returns `None` if it is not derived from the schema.
    ///
    /// `keyspaces` restricts the partition key. `names` restricts the first clustering column, which
    /// names a table or type. `None` selects all.
    pub fn new(
        schema: &'a Schema,
        table: &'a Table,
        keyspaces: Option<&[Vec<u8>]>,
        names: Option<&'a [Vec<u8>]>,
    ) -> Option<SchemaSelection<'a>> {
        let is_virtual = match table.keyspace.as_str() {
            "system_schema" => false,
            "system_virtual_schema" => true,
            _ => return None,
        };
        let mut keyspaces = select(schema.keyspaces(), keyspaces);
        keyspaces.retain(|keyspace| (keyspace.kind == KeyspaceKind::Virtual) == is_virtual);
        Some(SchemaSelection { schema, table, keyspaces, names })
    }

    /// Iterates over the selected tables and views.
    pub fn tables(&self) -> impl Iterator<Item = &'a Table> {
        self.keyspaces.iter().flat_map(|keyspace| select(&keyspace.tables, self.names))
    }

    /// Iterates over the selected types.
    pub fn types(&self) -> impl Iterator<Item = &'a UdtType> {
        self.keyspaces.iter().flat_map(|keyspace| select(&keyspace.types, self.names))
    }

    /// Computes the selected rows. `single_copy_data_center` is the data center of a node that stores
    /// every keyspace, whatever its replication.
    #[must_use]
    pub fn rows(&self, single_copy_data_center: Option<&str>) -> Vec<Vec<Cell>> {
        let keyspaces = self.keyspaces.iter().copied();
        match (self.table.keyspace.as_str(), self.table.name.as_str()) {
            ("system_schema", "keyspaces") => {
                keyspaces.map(|keyspace| keyspace_row(keyspace, single_copy_data_center)).collect()
            }
            ("system_schema", "tables") => {
                self.tables().filter(|table| !table.is_view()).map(table_row).collect()
            }
            (_, "views") => self.tables().filter_map(|view| view_row(self.schema, view)).collect(),
            (_, "keyspaces") => keyspaces.map(|keyspace| vec![text(&keyspace.name)]).collect(),
            (_, "tables") => self.tables().map(virtual_table_row).collect(),
            (_, "columns") => self.tables().flat_map(column_rows).collect(),
            (_, "column_masks") => self.tables().flat_map(mask_rows).collect(),
            (_, "dropped_columns") => self.tables().flat_map(dropped_column_rows).collect(),
            (_, "indexes") => self.tables().flat_map(index_rows).collect(),
            (_, "types") => self.types().map(type_row).collect(),
            _ => Vec::new(),
        }
    }
}

fn select<'a, T>(
    all: &'a RedBlackTreeMapSync<String, Arc<T>>,
    names: Option<&[Vec<u8>]>,
) -> Vec<&'a T> {
    let Some(names) = names else { return all.values().map(Arc::as_ref).collect() };
    let names = names.iter().filter_map(|name| std::str::from_utf8(name).ok());
    names.filter_map(|name| all.get(name)).map(Arc::as_ref).collect()
}

fn virtual_table_row(table: &Table) -> Vec<Cell> {
    vec![text(&table.keyspace), text(&table.name), text(&table.options.comment)]
}

fn keyspace_row(keyspace: &Keyspace, single_copy_data_center: Option<&str>) -> Vec<Cell> {
    let options = &keyspace.options;
    let mut replication = options.replication.clone();
    // Drivers compute the replicas from this row, and gocql 1.7 panics if it finds none.
    if let Some(data_center) = single_copy_data_center
        && replication.get("class").is_some_and(|class| class.ends_with("NetworkTopologyStrategy"))
    {
        replication.entry(data_center.to_owned()).or_insert_with(|| "1".to_owned());
    }
    vec![text(&keyspace.name), boolean(options.durable_writes), map(&replication)]
}

/// Returns the two key columns, then the other columns sorted by name.
fn table_row(table: &Table) -> Vec<Cell> {
    let mut cells: BTreeMap<&str, Cell> = option_cells(&table.options);
    cells.insert("flags", texts(table.flags()));
    cells.insert("id", uuid(table.uuid));
    row_of(table, cells.into_values())
}

/// Returns `None` unless `table` is a view.
fn view_row(schema: &Schema, table: &Table) -> Option<Vec<Cell>> {
    let view = table.view.as_ref()?;
    let mut cells: BTreeMap<&str, Cell> = option_cells(&table.options);
    cells.insert("base_table_id", uuid(schema.base_of(table)?.uuid));
    cells.insert("base_table_name", text(&view.base));
    cells.insert("id", uuid(table.uuid));
    cells.insert("include_all_columns", boolean(view.includes_all_columns));
    cells.insert("where_clause", text(&view.where_clause));
    Some(row_of(table, cells.into_values()))
}

fn option_cells(options: &TableOptions) -> BTreeMap<&'static str, Cell> {
    // Cassandra omits the defaults of options that were added after 4.0.
    let null_if_true = |value: bool| if value { None } else { boolean(false) };
    BTreeMap::from([
        ("additional_write_policy", text(&options.additional_write_policy)),
        ("allow_auto_snapshot", null_if_true(options.allow_auto_snapshot)),
        ("bloom_filter_fp_chance", double(options.bloom_filter_fp_chance)),
        ("caching", map(&options.caching.as_map())),
        ("cdc", boolean(options.cdc)),
        ("comment", text(&options.comment)),
        ("compaction", map(&options.compaction)),
        ("compression", map(&options.compression)),
        ("crc_check_chance", double(options.crc_check_chance)),
        ("dclocal_read_repair_chance", double(0.0)),
        ("default_time_to_live", int(options.default_time_to_live)),
        ("extensions", map(&options.extensions)),
        ("gc_grace_seconds", int(options.gc_grace_seconds)),
        ("incremental_backups", null_if_true(options.incremental_backups)),
        ("max_index_interval", int(options.max_index_interval)),
        ("memtable", Some(&options.memtable).filter(|name| *name != "default").and_then(text)),
        ("memtable_flush_period_in_ms", int(options.memtable_flush_period_in_ms)),
        ("min_index_interval", int(options.min_index_interval)),
        ("read_repair", text(options.read_repair.name())),
        ("read_repair_chance", double(0.0)),
        ("speculative_retry", text(&options.speculative_retry)),
    ])
}

/// Returns the row of a part of `table`: the two key columns that name the table, then `cells`.
fn row_of(table: &Table, cells: impl IntoIterator<Item = Cell>) -> Vec<Cell> {
    [text(&table.keyspace), text(&table.name)].into_iter().chain(cells).collect()
}

fn column_rows(table: &Table) -> impl Iterator<Item = Vec<Cell>> {
    table.columns().map(|column| {
        let cells = [
            text(&column.name),
            text(column.clustering_order()),
            Some(column.name.as_bytes().to_vec()),
            text(column.kind.name()),
            int(column.schema_position()),
            text(column.ty.to_string()),
        ];
        row_of(table, cells)
    })
}

fn mask_rows(table: &Table) -> impl Iterator<Item = Vec<Cell>> {
    table.masked_columns().map(|(column, mask)| {
        let arguments = mask.typed_arguments(&column.ty);
        let values = arguments.iter().map(|(ty, value)| argument_text(ty, (*value)?));
        let cells = [
            text(&column.name),
            list(arguments.iter().map(|(_, value)| boolean(value.is_none()))),
            texts(arguments.iter().map(|(ty, _)| ty.to_string())),
            texts(values.map(Option::unwrap_or_default)),
            text("system"),
            text(&mask.function),
        ];
        row_of(table, cells)
    })
}

/// Formats a mask's argument as Cassandra does. Fields are separated by `:`, and `@` is null.
fn argument_text(ty: &CqlType, value: &[u8]) -> Option<String> {
    let types: Vec<&CqlType> = match ty.unfrozen() {
        CqlType::Tuple(types) => types.iter().collect(),
        CqlType::Udt(udt) => udt.fields.iter().map(|(_, ty)| ty).collect(),
        CqlType::Blob | CqlType::Vector(..) => return Some(hex(value)),
        ty if ty.is_collection() => return Some(hex(value)),
        ty => return cast_text(ty, value).ok(),
    };
    let fields = serialization::tuple_components(value, types.len()).ok()?;
    let format_field = |(ty, field): (&CqlType, Option<&[u8]>)| match field {
        Some(field) => Some(argument_text(ty, field)?.replace(':', "\\:").replace('@', "\\@")),
        None => Some("@".to_owned()),
    };
    let fields: Option<Vec<String>> = types.into_iter().zip(fields).map(format_field).collect();
    Some(fields?.join(":"))
}

fn index_rows(table: &Table) -> impl Iterator<Item = Vec<Cell>> {
    table.indexes.iter().map(|index| {
        let kind = if index.class == IndexClass::Legacy { "COMPOSITES" } else { "CUSTOM" };
        row_of(table, [text(&index.name), text(kind), map(&index.schema_options(table))])
    })
}

fn dropped_column_rows(table: &Table) -> impl Iterator<Item = Vec<Cell>> {
    table.dropped.values().map(|dropped| {
        let Column { name, kind, ty, .. } = &dropped.column;
        let dropped_time = bigint(dropped.dropped_at / 1000);
        row_of(table, [text(name), dropped_time, text(kind.name()), text(ty.to_string())])
    })
}

fn type_row(udt: &UdtType) -> Vec<Cell> {
    let names = texts(udt.fields.iter().map(|(name, _)| name));
    let types = texts(udt.fields.iter().map(|(_, ty)| ty.to_string()));
    vec![text(&udt.keyspace), text(&udt.name), names, types]
}
