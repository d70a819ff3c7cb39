//! ALTER TABLE.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::ast::{AlterTable, ColumnDefinition, Identifier, TableAlteration};
use cql_lite::types::names::maybe_quote;

use cql_lite::wire::SchemaChangeKind;

use crate::guardrails::definition::DefinitionGuard;
use crate::type_name;
use helenus_common::error::{Error, Result};
use helenus_schema::{Change, Column, ColumnKind, DroppedColumn, Properties, Schema, Table};

use super::dropped_type::{can_readd, without_user_types};
use super::table_create::{check_bare_udt, check_mask};
use super::{DdlContext, DdlPlan, check_modifiable, properties, resolve_keyspace, unsupported};

pub(super) fn alter(
    schema: &Schema,
    context: &DdlContext<'_>,
    statement: &AlterTable,
) -> Result<DdlPlan> {
    let keyspace = resolve_keyspace(&statement.table, context.keyspace)?;
    let name = statement.table.name.as_str();
    check_modifiable(schema, keyspace)?;
    let Some(old) = schema.table(keyspace, name) else {
        if statement.if_exists {
            return Ok(DdlPlan::no_op());
        }
        return Err(Error::invalid(format!("Table '{keyspace}.{name}' doesn't exist")));
    };
    let mut table = Table::clone(old);
    let mut guard = DefinitionGuard::new(context.limits);
    let mut warnings = Vec::new();
    if changes_columns(&statement.alteration) {
        guard.check_alter_columns()?;
    }
    match &statement.alteration {
        TableAlteration::ColumnType { .. } => {
            return Err(Error::invalid("Altering column types is no longer supported"));
        }
        TableAlteration::Mask { if_exists, column, mask } => {
            check_masked_column(&table, column, *if_exists, mask.is_some())?;
        }
        TableAlteration::Add { if_not_exists, columns } => {
            for column in columns {
                add_column(schema, &mut table, column, *if_not_exists, &mut guard)?;
            }
            guard.check_columns(name, table.columns().count())?;
        }
        TableAlteration::Drop { if_exists, columns, timestamp } => {
            let dropped_at = timestamp.unwrap_or(context.now);
            let mut seen = BTreeSet::new();
            for column in columns.iter().filter(|column| seen.insert(column.as_str())) {
                drop_column(&mut table, column, *if_exists, dropped_at)?;
            }
        }
        TableAlteration::Rename { if_exists, renames } => {
            for (from, to) in renames {
                rename_column(&mut table, from, to, *if_exists)?;
            }
        }
        TableAlteration::DropCompactStorage => {
            return Err(Error::unsupported("COMPACT STORAGE"));
        }
        TableAlteration::Properties(list) => {
            let mut specified = properties(list)?;
            guard.check_properties(&mut specified)?;
            set_options(&mut table, &specified)?;
            if ["compaction", "compression", "default_time_to_live"]
                .iter()
                .any(|p| specified.has(p))
            {
                guard.check_options(&table.options)?;
            }
            warnings = table.options.warnings(&specified);
        }
    }
    warnings.splice(0..0, guard.into_warnings());
    if table == **old {
        return Ok(DdlPlan { warnings, ..DdlPlan::no_op() });
    }
    let change = Change::PutTable(Arc::new(table));
    let plan = DdlPlan::table(change, SchemaChangeKind::Updated, keyspace, name);
    Ok(DdlPlan { warnings, ..plan })
}

fn changes_columns(alteration: &TableAlteration) -> bool {
    matches!(
        alteration,
        TableAlteration::Add { .. } | TableAlteration::Drop { .. } | TableAlteration::Rename { .. }
    )
}

/// Formats `keyspace.table` as in Cassandra's messages.
fn full_name(table: &Table) -> String {
    format!("{}.{}", maybe_quote(&table.keyspace), maybe_quote(&table.name))
}

fn check_masked_column(
    table: &Table,
    column: &Identifier,
    if_exists: bool,
    adds_mask: bool,
) -> Result<()> {
    if adds_mask {
        return Err(unsupported::masking());
    }
    if table.column(column.as_str()).is_none() && !if_exists {
        return Err(Error::invalid(format!(
            "Column with name '{}' doesn't exist on table '{}'",
            column.as_str(),
            table.name
        )));
    }
    Ok(())
}

fn add_column(
    schema: &Schema,
    table: &mut Table,
    definition: &ColumnDefinition,
    if_not_exists: bool,
    guard: &mut DefinitionGuard<'_>,
) -> Result<()> {
    check_mask(definition)?;
    let name = definition.name.as_str();
    let ty = type_name::resolve(schema, &table.keyspace, &definition.type_name)?;
    guard.check_vectors(&format!("Column {name}"), &ty)?;
    if table.column(name).is_some() {
        if if_not_exists {
            return Ok(());
        }
        return Err(Error::invalid(format!("Column with name '{name}' already exists")));
    }
    if definition.is_static && !table.is_clustered() {
        return Err(Error::invalid(
            "Static columns are only useful (and thus allowed) if the table has at least one \
             clustering column",
        ));
    }
    check_bare_udt(&ty, &format!(" for column {name}"))?;
    let kind = if definition.is_static { ColumnKind::Static } else { ColumnKind::Regular };
    check_dropped(table, name, &ty, kind)?;
    if table.counter != ty.is_counter() && table.counter {
        return Err(Error::config(format!(
            "{}.{}: Cannot have a non counter column (\"{name}\") in a counter table",
            table.keyspace, table.name
        )));
    }
    if table.counter != ty.is_counter() {
        return Err(Error::config(format!(
            "{}.{}: Cannot have a counter column (\"{name}\") in a non counter table",
            table.keyspace, table.name
        )));
    }
    let former_id = table.dropped.get(name).map(|dropped| dropped.column.id);
    let id = former_id.unwrap_or_else(|| table.allocate_column_id());
    let name = name.to_owned();
    table.insert_column(Column { id, name, ty, kind, position: 0, descending: false });
    Ok(())
}

/// Rejects a definition that cannot read the cells of a dropped column of the same name.
fn check_dropped(
    table: &Table,
    name: &str,
    ty: &cql_lite::types::CqlType,
    kind: ColumnKind,
) -> Result<()> {
    let Some(dropped) = table.dropped.get(name).map(|dropped| &dropped.column) else {
        return Ok(());
    };
    if !can_readd(ty, &dropped.ty) {
        return Err(Error::invalid(format!(
            "Cannot add a column '{name}' of type {ty}, incompatible with previously dropped \
             column '{name}' of type {}",
            dropped.ty
        )));
    }
    if dropped.kind != kind {
        return Err(Error::invalid(format!(
            "Cannot re-add previously dropped column '{name}' of kind {}, incompatible with \
             previous kind {}",
            kind.name().to_uppercase(),
            dropped.kind.name().to_uppercase()
        )));
    }
    if table.counter {
        return Err(Error::invalid(format!(
            "Cannot re-add previously dropped counter column {name}"
        )));
    }
    Ok(())
}

fn drop_column(
    table: &mut Table,
    column: &Identifier,
    if_exists: bool,
    dropped_at: i64,
) -> Result<()> {
    let name = column.as_str();
    let Some(current) = table.column(name) else {
        if if_exists {
            return Ok(());
        }
        return Err(Error::invalid(format!(
            "Column {name} was not found in table '{}'",
            full_name(table)
        )));
    };
    if current.kind.is_key() {
        return Err(Error::invalid(format!("Cannot drop PRIMARY KEY column {name}")));
    }
    if current.ty.is_udt() && current.ty.is_multi_cell() {
        return Err(Error::invalid(format!(
            "Cannot drop non-frozen column {name} of user type {}",
            current.ty
        )));
    }
    if let Some(mut column) = table.remove_column(name) {
        column.ty = without_user_types(&column.ty);
        // Lowering the timestamp would restore cells on replicas that have not compacted yet.
        let dropped_at = table
            .dropped
            .get(name)
            .map_or(dropped_at, |earlier| earlier.dropped_at.max(dropped_at));
        table.dropped.insert(name.to_owned(), DroppedColumn { column, dropped_at });
    }
    Ok(())
}

fn rename_column(
    table: &mut Table,
    from: &Identifier,
    to: &Identifier,
    if_exists: bool,
) -> Result<()> {
    let (old, new) = (from.as_str(), to.as_str());
    let Some(column) = table.column(old) else {
        if if_exists {
            return Ok(());
        }
        return Err(Error::invalid(format!(
            "Undefined column name {} in table {}",
            maybe_quote(old),
            full_name(table)
        )));
    };
    if !column.kind.is_key() {
        return Err(Error::invalid(format!("Cannot rename non PRIMARY KEY column {old}")));
    }
    if table.column(new).is_some() {
        return Err(Error::invalid(format!(
            "Cannot rename column {old} to {new} in table '{}'; another column with that name \
             already exists",
            full_name(table)
        )));
    }
    let keys = table.partition_key.iter_mut().chain(&mut table.clustering);
    for column in keys.filter(|column| column.name == old) {
        column.name = new.to_owned();
    }
    Ok(())
}

fn set_options(table: &mut Table, specified: &Properties) -> Result<()> {
    if specified.has("id") {
        return Err(Error::config("Cannot alter table id."));
    }
    table.options = table.options.clone().with(specified)?;
    if table.counter && table.options.default_time_to_live > 0 {
        return Err(Error::invalid("Cannot set default_time_to_live on a table with counters"));
    }
    Ok(())
}
