//! ALTER TABLE.

use std::collections::BTreeSet;

use cql_lite::ast::{AlterTable, ColumnDefinition, Identifier, TableAlteration};
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, DroppedColumn, Properties, Schema, Table};

use super::compact;
use super::constraint::{add_declared_constraints, set_constraints};
use super::derived::{DirectChange, check_not_derived};
use super::dropped_type::{can_readd, without_user_types};
use super::index::check_not_indexed;
use super::mask::set_mask;
use super::table_create::check_non_frozen_udt;
use super::view::check_altered_base;
use super::{DdlContext, DdlPlan, native_table_properties, properties};
use crate::guardrails::definition::DefinitionGuard;
use crate::names::table_name;
use crate::restriction::find_column;

/// The cost of moving a column when another is inserted or removed before it, in nanoseconds.
const SHIFT_COST: usize = 4;

/// Apart from its class, a keyspace's replication has one option, or one per data center.
fn spans_data_centers(schema: &Schema, keyspace: &str) -> bool {
    schema.keyspace(keyspace).is_some_and(|keyspace| keyspace.options.replication.len() > 2)
}

pub(super) fn alter(context: &DdlContext<'_>, statement: &AlterTable) -> Result<DdlPlan> {
    let (keyspace, name) = context.resolve_target(&statement.table)?;
    let Some(old_table) = context.schema.table(keyspace, name) else {
        let message = format!("Table '{keyspace}.{name}' doesn't exist");
        return DdlPlan::no_op_if(statement.if_exists, message);
    };
    check_not_derived(old_table, DirectChange::Alter)?;
    let mut table = Table::clone(old_table);
    let mut guard = DefinitionGuard::new(context.limits);
    let mut plan = DdlPlan::no_op();
    if changes_columns(&statement.alteration) {
        guard.check_alter_columns()?;
    }
    match &statement.alteration {
        TableAlteration::ColumnType { .. } => {
            return Err(Error::invalid("Altering column types is no longer supported"));
        }
        TableAlteration::Mask { if_exists, column, mask } => {
            if !if_exists || table.column(column.as_str()).is_some() {
                set_mask(context, &mut table, column.as_str(), mask.as_ref())?;
            }
        }
        TableAlteration::Check { if_exists, column, constraints } => {
            if !if_exists || table.column(column.as_str()).is_some() {
                set_constraints(&mut table, column.as_str(), constraints, context.meter)?;
            }
        }
        TableAlteration::Add { if_not_exists, columns } => {
            for column in columns {
                context.meter.charge(SHIFT_COST * table.column_count())?;
                add_column(context, &mut table, column, *if_not_exists, &mut guard)?;
            }
            guard.check_columns(name, table.columns().count())?;
        }
        TableAlteration::Drop { if_exists, columns, timestamp } => {
            let dropped_at = timestamp.unwrap_or(context.now);
            let mut seen = BTreeSet::new();
            for column in columns.iter().filter(|column| seen.insert(column.as_str())) {
                context.meter.charge(SHIFT_COST * table.column_count())?;
                drop_column(&mut table, column, *if_exists, dropped_at)?;
            }
        }
        TableAlteration::Rename { if_exists, renames } => {
            for (from, to) in renames {
                rename_column(&mut table, from, to, *if_exists)?;
            }
        }
        TableAlteration::DropCompactStorage => compact::drop_compact_storage(&mut table)?,
        TableAlteration::Properties(list) => {
            let native = native_table_properties(properties(list)?, &mut guard)?;
            let specified_properties = &native.properties;
            set_options(&mut table, specified_properties)?;
            table.options.preserve_expiry(&old_table.options, context.now);
            if ["compaction", "compression", "default_time_to_live"]
                .iter()
                .any(|p| specified_properties.has(p))
            {
                guard.check_options(&table.options)?;
            }
            plan.warnings = table.options.warnings(specified_properties);
            if specified_properties.has("transactional_mode") && table.is_transactional() {
                plan.enables_transactions = Some(table.id);
            }
            if old_table.is_transactional()
                && !table.is_transactional()
                && spans_data_centers(context.schema, keyspace)
            {
                plan.warnings.push(format!(
                    "LOCAL_SERIAL still means SERIAL on {keyspace}.{name}, because a local quorum \
                     may lack earlier updates. To use local quorums, copy the rows to a new table"
                ));
            }
            plan = plan.with_foreign_options(native);
        }
    }
    check_altered_base(context.schema, old_table, &table)?;
    plan.warnings.splice(0..0, guard.into_warnings());
    // Repeating the option creates the log of a table on which an older version has set it.
    let lacks_change_log = table.options.cdc && !table.has_change_log();
    if table == **old_table && !lacks_change_log {
        return Ok(plan);
    }
    let DdlPlan { changes, event, .. } = DdlPlan::put_table(table, SchemaChangeKind::Updated);
    Ok(DdlPlan { changes, event, ..plan })
}

fn changes_columns(alteration: &TableAlteration) -> bool {
    matches!(
        alteration,
        TableAlteration::Add { .. } | TableAlteration::Drop { .. } | TableAlteration::Rename { .. }
    )
}

fn add_column(
    context: &DdlContext<'_>,
    table: &mut Table,
    definition: &ColumnDefinition,
    if_not_exists: bool,
    guard: &mut DefinitionGuard<'_>,
) -> Result<()> {
    let name = definition.name.as_str();
    let ty = context.resolve_type(&table.keyspace, &definition.type_name)?;
    guard.check_vectors(&format!("Column {name}"), &ty)?;
    if table.column(name).is_some() {
        if if_not_exists {
            return Ok(());
        }
        return Err(Error::invalid(format!("Column with name '{name}' already exists")));
    }
    if table.compact.is_some() {
        return Err(Error::invalid("Cannot add new column to a COMPACT STORAGE table"));
    }
    if definition.is_static && !table.is_clustered() {
        return Err(Error::invalid(
            "Static columns are only useful (and thus allowed) if the table has at least one \
             clustering column",
        ));
    }
    check_non_frozen_udt(&ty, &format!(" for column {name}"))?;
    let kind = if definition.is_static { ColumnKind::Static } else { ColumnKind::Regular };
    check_compatible_with_dropped_column(table, name, &ty, kind)?;
    if table.counter != ty.is_counter() {
        let (column_kind, table_kind) =
            if table.counter { ("non counter", "counter") } else { ("counter", "non counter") };
        return Err(Error::config(format!(
            "{}: Cannot have a {column_kind} column (\"{name}\") in a {table_kind} table",
            table.qualified_name()
        )));
    }
    let previous_id = table.dropped.get(name).map(|dropped| dropped.column.id);
    let id = previous_id.unwrap_or_else(|| table.allocate_column_id());
    let name = name.to_owned();
    table.insert_column(Column { id, name, ty, kind, position: 0, descending: false });
    add_declared_constraints(table, definition, context.meter)?;
    set_mask(context, table, definition.name.as_str(), definition.mask.as_ref())
}

/// Rejects a definition that cannot read the cells of a dropped column of the same name.
fn check_compatible_with_dropped_column(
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
    let Some(existing_column) = table.column(name) else {
        if if_exists {
            return Ok(());
        }
        return Err(Error::invalid(format!(
            "Column {name} was not found in table '{}'",
            table_name(table)
        )));
    };
    if existing_column.kind.is_key() {
        return Err(Error::invalid(format!("Cannot drop PRIMARY KEY column {name}")));
    }
    if existing_column.ty.is_udt() && existing_column.ty.is_multi_cell() {
        return Err(Error::invalid(format!(
            "Cannot drop non-frozen column {name} of user type {}",
            existing_column.ty
        )));
    }
    compact::check_droppable(table, existing_column)?;
    check_not_indexed(table, existing_column, "Cannot drop")?;
    if let Some(mut column) = table.remove_column(name) {
        column.ty = without_user_types(&column.ty);
        // Lowering the timestamp would restore cells on replicas that have not compacted yet.
        let previous = table.dropped.get(name);
        let dropped_at = previous.map_or(dropped_at, |drop| drop.dropped_at.max(dropped_at));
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
    let old_name = from.as_str();
    let new_name = to.as_str();
    let column = match find_column(table, old_name) {
        Ok((_, column)) => column,
        Err(_) if if_exists => return Ok(()),
        Err(error) => return Err(error),
    };
    if !column.kind.is_key() {
        return Err(Error::invalid(format!("Cannot rename non PRIMARY KEY column {old_name}")));
    }
    if table.column(new_name).is_some() {
        return Err(Error::invalid(format!(
            "Cannot rename column {old_name} to {new_name} in table '{}'; another column with that name \
             already exists",
            table_name(table)
        )));
    }
    check_not_indexed(table, column, "Can't rename")?;
    let keys = table.partition_key.iter_mut().chain(&mut table.clustering);
    for column in keys.filter(|column| column.name == old_name) {
        column.name = new_name.to_owned();
    }
    Ok(())
}

pub(super) fn set_options(table: &mut Table, specified_properties: &Properties) -> Result<()> {
    if specified_properties.has("id") {
        return Err(Error::config("Cannot alter table id."));
    }
    table.options = table.options.clone().with_properties(specified_properties)?;
    if table.counter && table.options.default_time_to_live > 0 {
        return Err(Error::invalid("Cannot set default_time_to_live on a table with counters"));
    }
    check_transactional_mode(table)
}

pub(super) fn check_transactional_mode(table: &Table) -> Result<()> {
    if table.counter && table.is_transactional() {
        return Err(Error::invalid(format!(
            "Counters are not supported with transactional_mode = '{}' for table {}; use a bigint \
             column, which a transaction can increment",
            table.transactional_mode().name(),
            table_name(table)
        )));
    }
    Ok(())
}
