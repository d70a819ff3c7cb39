//! CREATE TABLE.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::ast::{CreateTable, Direction, Identifier, TableOption};
use cql_lite::types::CqlType;
use cql_lite::types::text::parse_hex;
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_schema::{Column, ColumnKind, Properties, Table, TableOptions};

use super::compact;
use super::constraint::add_declared_constraints;
use super::mask::set_mask;
use super::table_alter::check_transactional_mode;
use super::{
    DdlContext, DdlPlan, check_modifiable, existing_keyspace, is_valid_name,
    native_table_properties, properties, resolve_keyspace,
};
use crate::guardrails::definition::DefinitionGuard;
use crate::type_name::is_reversed;

/// Cassandra's limit, chosen so that `<name>-<uuid>`, the table's directory name in a snapshot,
/// fits in 255 bytes.
const NAME_CHARS_MAX: usize = 222;

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateTable) -> Result<DdlPlan> {
    let keyspace = resolve_keyspace(&statement.table, context.keyspace)?;
    let name = statement.table.name.as_str();
    let key = PrimaryKeyNames::from_statement(statement, name)?;
    check_modifiable(context.schema, keyspace)?;
    let tables = &existing_keyspace(context.schema, keyspace)?.tables;
    if tables.contains_key(name) {
        return plan_for_existing(keyspace, name, statement.if_not_exists);
    }
    let mut guard = DefinitionGuard::new(context.limits);
    if compact::is_requested(statement) {
        guard.check_compact_table()?;
    }
    let native = native_table_properties(specified_properties(&statement.options)?, &mut guard)?;
    guard.check_columns(name, statement.columns.len())?;
    guard.check_new_table(context.schema, name)?;
    let options = TableOptions::new(&native.properties)?;
    guard.check_options(&options)?;
    let types = column_types(context, keyspace, statement, name)?;
    for column in &statement.columns {
        let column = column.name.as_str();
        guard.check_vectors(&format!("Column {column}"), &types[column])?;
    }
    check_primary_key(&key, &types, statement, name)?;
    let descending = clustering_order(statement, key.clustering, name)?;
    let is_counter_table = check_static_and_counter_columns(statement, &key, &types, &options)?;
    let uuid = table_uuid(&native.properties, context)?;
    let mut table = Table::new(context.schema.next_table_id(), uuid, keyspace, name, options);
    table.counter = is_counter_table;
    check_transactional_mode(&table)?;
    let mut warnings = guard.into_warnings();
    warnings.extend(table.options.warnings(&native.properties));
    add_columns(&mut table, statement, &key, types, &descending);
    if compact::is_requested(statement) {
        compact::apply(&mut table)?;
    }
    for column in statement.columns.iter().filter(|column| column.mask.is_some()) {
        set_mask(context, &mut table, column.name.as_str(), column.mask.as_ref())?;
    }
    for column in &statement.columns {
        add_declared_constraints(&mut table, column, context.meter)?;
    }
    check_name(keyspace, name)?;
    let plan = DdlPlan::put_table(table, SchemaChangeKind::Created);
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

/// Plans the creation of a table whose name is taken.
pub(super) fn plan_for_existing(
    keyspace: &str,
    name: &str,
    if_not_exists: bool,
) -> Result<DdlPlan> {
    if if_not_exists {
        return Ok(DdlPlan::no_op());
    }
    let kind = ErrorKind::AlreadyExists { keyspace: keyspace.to_owned(), table: name.to_owned() };
    let message =
        format!("Cannot add already existing table \"{name}\" to keyspace \"{keyspace}\"");
    Err(Error::new(kind, message))
}

/// The primary key column names, whether declared inline or in a PRIMARY KEY clause.
struct PrimaryKeyNames<'a> {
    partition: &'a [Identifier],
    clustering: &'a [Identifier],
    names: BTreeSet<&'a str>,
}

impl<'a> PrimaryKeyNames<'a> {
    fn new(partition: &'a [Identifier], clustering: &'a [Identifier]) -> PrimaryKeyNames<'a> {
        let names = partition.iter().chain(clustering).map(Identifier::as_str).collect();
        PrimaryKeyNames { partition, clustering, names }
    }

    fn from_statement(statement: &'a CreateTable, name: &str) -> Result<PrimaryKeyNames<'a>> {
        let mut keys: Vec<PrimaryKeyNames<'a>> = Vec::new();
        for column in statement.columns.iter().filter(|column| column.primary_key) {
            keys.push(PrimaryKeyNames::new(std::slice::from_ref(&column.name), &[]));
        }
        for key in &statement.primary_keys {
            keys.push(PrimaryKeyNames::new(&key.partition, &key.clustering));
        }
        if keys.len() > 1 {
            return Err(Error::invalid(format!(
                "Multiple PRIMARY KEY specified for table '{name}' (exactly one required)"
            )));
        }
        // The typo matches Cassandra's message.
        keys.pop().ok_or_else(|| {
            Error::invalid(format!(
                "No PRIMARY KEY specifed for table '{name}' (exactly one required)"
            ))
        })
    }
}

pub(super) fn specified_properties(options: &[TableOption]) -> Result<Properties> {
    properties(options.iter().filter_map(|option| match option {
        TableOption::Property(property) => Some(property),
        _ => None,
    }))
}

pub(super) fn table_uuid(
    table_properties: &Properties,
    context: &DdlContext<'_>,
) -> Result<[u8; 16]> {
    let Some(text) = table_properties.text("id")? else { return Ok(context.uuid) };
    let bytes = parse_hex(&text.replace('-', ""));
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| Error::config("Invalid table id"))
}

fn column_types<'a>(
    context: &DdlContext<'_>,
    keyspace: &str,
    statement: &'a CreateTable,
    table: &str,
) -> Result<BTreeMap<&'a str, CqlType>> {
    let mut seen = BTreeSet::new();
    for column in &statement.columns {
        if !seen.insert(column.name.as_str()) {
            return Err(Error::invalid(format!(
                "Duplicate column '{}' declaration for table '{table}'",
                column.name.as_str()
            )));
        }
    }
    let mut types = BTreeMap::new();
    for column in &statement.columns {
        let ty = context.resolve_type(keyspace, &column.type_name)?;
        types.insert(column.name.as_str(), ty);
    }
    for ty in types.values() {
        check_non_frozen_udt(ty, "")?;
    }
    Ok(types)
}

/// Rejects a non-frozen UDT that contains non-frozen collections.
pub(super) fn check_non_frozen_udt(ty: &CqlType, suffix: &str) -> Result<()> {
    if let CqlType::Udt(udt) = ty
        && udt.fields.iter().any(|(_, field)| field.is_multi_cell())
    {
        return Err(Error::invalid(format!(
            "Non-frozen UDTs with nested non-frozen collections are not supported{suffix}"
        )));
    }
    Ok(())
}

fn static_names(statement: &CreateTable) -> BTreeSet<&str> {
    let statics = statement.columns.iter().filter(|column| column.is_static);
    statics.map(|column| column.name.as_str()).collect()
}

fn check_primary_key(
    key: &PrimaryKeyNames<'_>,
    types: &BTreeMap<&str, CqlType>,
    statement: &CreateTable,
    table: &str,
) -> Result<()> {
    let statics = static_names(statement);
    let mut seen = BTreeSet::new();
    for column in key.partition.iter().chain(key.clustering).map(Identifier::as_str) {
        let Some(ty) = types.get(column) else {
            return Err(Error::invalid(format!(
                "Unknown column '{column}' referenced in PRIMARY KEY for table '{table}'"
            )));
        };
        if !seen.insert(column) {
            return Err(Error::invalid(format!(
                "Duplicate column '{column}' in PRIMARY KEY clause for table '{table}'"
            )));
        }
        check_key_type(column, ty)?;
        if statics.contains(column) {
            return Err(Error::invalid(format!(
                "Static column '{column}' cannot be part of the PRIMARY KEY"
            )));
        }
    }
    Ok(())
}

/// Rejects a type that a primary key column cannot have.
pub(super) fn check_key_type(column: &str, ty: &CqlType) -> Result<()> {
    if ty.is_multi_cell() {
        let kind = if ty.is_collection() { "collection" } else { "user-defined" };
        return Err(Error::invalid(format!(
            "Invalid non-frozen {kind} type {ty} for PRIMARY KEY column '{column}'"
        )));
    }
    if ty.is_counter() {
        return Err(Error::invalid(format!(
            "counter type is not supported for PRIMARY KEY column '{column}'"
        )));
    }
    if ty.contains_duration() {
        return Err(Error::invalid(format!(
            "duration type is not supported for PRIMARY KEY column '{column}'"
        )));
    }
    Ok(())
}

/// Returns the columns of `CLUSTERING ORDER BY`, each with whether it is descending. `kind` and
/// `name` describe the table or view in an error.
pub(super) fn specified_order<'o>(
    options: &'o [TableOption],
    kind: &str,
    name: &str,
) -> Result<Vec<(&'o str, bool)>> {
    let mut order = Vec::new();
    let mut seen = BTreeSet::new();
    for option in options {
        let TableOption::ClusteringOrder { columns, .. } = option else { continue };
        for (column, direction) in columns {
            let column = column.as_str();
            if !seen.insert(column) {
                return Err(Error::invalid(format!(
                    "Duplicate column '{column}' in CLUSTERING ORDER BY clause for {kind} '{name}'"
                )));
            }
            order.push((column, *direction == Direction::Descending));
        }
    }
    Ok(order)
}

/// Returns, for each clustering column, whether it is descending.
fn clustering_order(
    statement: &CreateTable,
    clustering: &[Identifier],
    table: &str,
) -> Result<Vec<bool>> {
    let order = specified_order(&statement.options, "table", table)?;
    let clustering_names: BTreeSet<&str> = clustering.iter().map(|name| name.as_str()).collect();
    let names = order.iter().map(|(name, _)| *name);
    let non_clustering: Vec<&str> = names.filter(|name| !clustering_names.contains(name)).collect();
    if !non_clustering.is_empty() {
        return Err(Error::invalid(format!(
            "Only clustering key columns can be defined in CLUSTERING ORDER directive: [{}] are \
             not clustering columns",
            non_clustering.join(", ")
        )));
    }
    for ((order_column, _), column) in order.iter().zip(clustering) {
        let column = column.as_str();
        if *order_column == column {
            continue;
        }
        if order.iter().any(|(name, _)| *name == column) {
            return Err(Error::invalid(format!(
                "The order of columns in the CLUSTERING ORDER directive must match that of the \
                 clustering columns ({column} must appear before {order_column})"
            )));
        }
        return Err(Error::invalid(format!("Missing CLUSTERING ORDER for column {column}")));
    }
    let reversed = statement.columns.iter().filter(|column| is_reversed(&column.type_name));
    let reversed_names: BTreeSet<&str> = reversed.map(|column| column.name.as_str()).collect();
    let is_descending = |(index, name): (usize, &Identifier)| {
        order.get(index).is_some_and(|(_, descending)| *descending)
            || reversed_names.contains(name.as_str())
    };
    Ok(clustering.iter().enumerate().map(is_descending).collect())
}

/// Validates static and counter columns. Returns whether this is a counter table.
fn check_static_and_counter_columns(
    statement: &CreateTable,
    key: &PrimaryKeyNames<'_>,
    types: &BTreeMap<&str, CqlType>,
    options: &TableOptions,
) -> Result<bool> {
    if key.clustering.is_empty() && statement.columns.iter().any(|column| column.is_static) {
        return Err(Error::invalid(
            "Static columns are only useful (and thus allowed) if the table has at least one \
             clustering column",
        ));
    }
    let is_counter_table = types.values().any(CqlType::is_counter);
    if is_counter_table {
        if types.iter().any(|(name, ty)| !key.names.contains(name) && !ty.is_counter()) {
            return Err(Error::invalid(
                "Cannot mix counter and non counter columns in the same table",
            ));
        }
        if options.default_time_to_live > 0 {
            return Err(Error::invalid("Cannot set default_time_to_live on a table with counters"));
        }
    }
    Ok(is_counter_table)
}

fn add_columns(
    table: &mut Table,
    statement: &CreateTable,
    key: &PrimaryKeyNames<'_>,
    types: BTreeMap<&str, CqlType>,
    descending: &[bool],
) {
    let key_columns =
        [(key.partition, ColumnKind::PartitionKey), (key.clustering, ColumnKind::Clustering)];
    for (names, kind) in key_columns {
        for (position, name) in names.iter().enumerate() {
            let Some(ty) = types.get(name.as_str()) else {
                debug_assert!(false, "key columns were checked to be defined");
                continue;
            };
            let descending = kind == ColumnKind::Clustering
                && descending.get(position).copied().unwrap_or_default();
            let id = table.allocate_column_id();
            let name = name.as_str().to_owned();
            table.insert_column(Column { id, name, ty: ty.clone(), kind, position, descending });
        }
    }
    let statics = static_names(statement);
    for (name, ty) in types {
        if key.names.contains(name) {
            continue;
        }
        let kind = if statics.contains(name) { ColumnKind::Static } else { ColumnKind::Regular };
        let id = table.allocate_column_id();
        let name = name.to_owned();
        table.insert_column(Column { id, name, ty, kind, position: 0, descending: false });
    }
}

pub(super) fn check_name(keyspace: &str, name: &str) -> Result<()> {
    if is_valid_name(name, NAME_CHARS_MAX) {
        return Ok(());
    }
    Err(Error::config(format!(
        "{keyspace}.{name}: Table name must not be empty, more than {NAME_CHARS_MAX} characters \
         long, or contain non-alphanumeric-underscore characters (got \"{name}\")"
    )))
}
