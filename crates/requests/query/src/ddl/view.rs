//! CREATE, ALTER and DROP MATERIALIZED VIEW. Checks run in Cassandra's order, so that the same error
//! wins.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::ast::{AlterView, BindMarkers, CreateView, Drop, QualifiedName, Selection, Selector};
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::SchemaChangeKind;
use helenus_platform::random::SeededRandom;
use helenus_request::error::{Error, Result};
use helenus_schema::{
    Change, Column, ColumnKind, Keyspace, KeyspaceKind, NativeProperties, Schema, Table,
    TableOptions, View,
};

use super::table_create::{
    check_key_type, check_name, plan_for_existing, specified_order, specified_properties,
    table_uuid,
};
use super::{
    DdlContext, DdlPlan, check_modifiable, existing_keyspace, properties, resolve_keyspace,
};
use crate::bindings::Bindings;
use crate::guardrails::definition::DefinitionGuard;
use crate::names::column_names;
use crate::restriction::{find_column, view_restrictions};
use crate::term::Environment;

/// Maximum size of a view's `WHERE` clause, and of its values. Every write evaluates it.
const WHERE_BYTES_MAX: usize = 32 << 10;

const GC_GRACE_REASON: &str = "since this value is used to TTL undelivered updates. Setting \
    gc_grace_seconds too low might cause undelivered updates to expire before being replayed.";

/// Rejects bind markers in `CREATE MATERIALIZED VIEW`, which Cassandra does when it prepares it.
pub(crate) fn check_no_markers(markers: &BindMarkers) -> Result<()> {
    if markers.count == 0 {
        return Ok(());
    }
    Err(Error::invalid("Bind variables are not allowed in CREATE MATERIALIZED VIEW statements"))
}

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateView) -> Result<DdlPlan> {
    let keyspace = resolve_keyspace(&statement.view, context.keyspace)?;
    let name = statement.view.name.as_str();
    if resolve_keyspace(&statement.base_table, Some(keyspace))? != keyspace {
        return Err(Error::invalid(
            "Cannot create a materialized view on a table in a different keyspace",
        ));
    }
    let order = specified_order(&statement.options, "view", name)?;
    check_modifiable(context.schema, keyspace)?;
    let definition = existing_keyspace(context.schema, keyspace)?;
    let base = base_table(definition, statement.base_table.name.as_str())?;
    if let Some(existing) = definition.tables.get(name) {
        if !existing.is_view() {
            return Err(Error::invalid(format!(
                "Cannot create materialized view '{name}' - a table with the same name already \
                 exists"
            )));
        }
        return plan_for_existing(keyspace, name, statement.if_not_exists);
    }
    if base.counter {
        return Err(Error::invalid("Materialized views are not supported on counter tables"));
    }
    let mut guard = DefinitionGuard::new(context.limits);
    let mut specified = specified_properties(&statement.options)?;
    guard.check_properties(&mut specified)?;
    let native = NativeProperties::of_view(specified)?;
    let specified = &native.properties;
    guard.check_new_view(base, context.schema.views_of(base.id).len(), name)?;
    if base.options.gc_grace_seconds == 0 {
        return Err(Error::invalid(format!(
            "Cannot create materialized view '{name}' for base table '{}' with gc_grace_seconds of \
             0, {GC_GRACE_REASON}",
            base.name
        )));
    }

    let selected = selected_columns(base, statement)?;
    let key = primary_key(base, statement)?;
    let is_clustering = |name| statement.primary_key.clustering.iter().any(|c| c.as_str() == name);
    if let Some((column, _)) = order.iter().find(|(column, _)| !is_clustering(*column)) {
        return Err(Error::invalid(format!(
            "CLUSTERING ORDER BY names '{column}', which is not a clustering column of \
             materialized view '{name}'"
        )));
    }
    check_covers_base_key(base, &key, name)?;
    let (view, warning) = view_definition(context, base, &key, statement)?;
    let options = TableOptions::new(specified)?;
    check_options(&options)?;
    let mut warnings = guard.into_warnings();
    warnings.extend(options.warnings(specified));
    warnings.extend(warning);

    let uuid = table_uuid(specified, context)?;
    let mut table = Table::new(context.schema.next_table_id(), uuid, keyspace, name, options);
    table.view = Some(view);
    add_columns(&mut table, statement, &selected, &key, &order);
    check_name(keyspace, name)?;
    let plan = DdlPlan::put_table(table, SchemaChangeKind::Created);
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

pub(super) fn alter(context: &DdlContext<'_>, statement: &AlterView) -> Result<DdlPlan> {
    let Some(old) = find_view(context, &statement.view, statement.if_exists)? else {
        return Ok(DdlPlan::no_op());
    };
    let mut guard = DefinitionGuard::new(context.limits);
    let mut specified = properties(&statement.properties)?;
    guard.check_properties(&mut specified)?;
    let native = NativeProperties::of_view(specified)?;
    let specified = &native.properties;
    if specified.has("id") {
        return Err(Error::config("Cannot alter table id."));
    }
    let mut view = Table::clone(old);
    view.options = view.options.with_properties(specified)?;
    if view.options.gc_grace_seconds == 0 {
        return Err(Error::invalid(format!(
            "Cannot alter gc_grace_seconds of a materialized view to 0, {GC_GRACE_REASON}"
        )));
    }
    check_options(&view.options)?;
    view.options.preserve_expiry(&old.options, context.now);
    let mut warnings = guard.into_warnings();
    warnings.extend(view.options.warnings(specified));
    let plan = if view == **old {
        DdlPlan::no_op()
    } else {
        DdlPlan::put_table(view, SchemaChangeKind::Updated)
    };
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

pub(super) fn drop(context: &DdlContext<'_>, statement: &Drop) -> Result<DdlPlan> {
    let Some(view) = find_view(context, &statement.name, statement.if_exists)? else {
        return Ok(DdlPlan::no_op());
    };
    let change =
        Change::DropTable { keyspace: view.keyspace.clone(), name: view.name.clone(), id: view.id };
    Ok(DdlPlan::table(change, SchemaChangeKind::Dropped, &view.keyspace, &view.name))
}

/// Rejects the changes that Cassandra does not allow on a table with views.
pub(super) fn check_altered_base(schema: &Schema, old: &Table, new: &Table) -> Result<()> {
    if schema.views_of(old.id).is_empty() {
        return Ok(());
    }
    let mut non_key_columns = old.statics.iter().chain(&old.regulars);
    if let Some(dropped) = non_key_columns.find(|column| new.column(&column.name).is_none()) {
        return Err(Error::invalid(format!(
            "Cannot drop column {} on base table {} with materialized views",
            dropped.name, old.name
        )));
    }
    if new.options.gc_grace_seconds == 0 {
        return Err(Error::invalid(format!(
            "Cannot alter gc_grace_seconds of the base table of a materialized view to 0, \
             {GC_GRACE_REASON}"
        )));
    }
    Ok(())
}

/// Rejects renaming the fields of a type whose literals may occur in a view's `WHERE` clause.
pub(super) fn check_renamable_fields(keyspace: &Keyspace, type_name: &str) -> Result<()> {
    for table in keyspace.tables.values() {
        let restrictions = table.view.iter().flat_map(|view| &view.restrictions);
        let ids = restrictions.flat_map(|restriction| &restriction.columns);
        let base = table.view.as_ref().and_then(|view| keyspace.tables.get(&view.base));
        let mut columns = ids.filter_map(|id| base?.column_by_id(*id));
        if let Some(column) = columns.find(|c| c.ty.references_udt(&keyspace.name, type_name)) {
            return Err(Error::invalid(format!(
                "Cannot rename the fields of type {0}.{type_name}: materialized view {0}.{1} \
                 compares column {2} with a value of that type. Drop the view first",
                keyspace.name, table.name, column.name
            )));
        }
    }
    Ok(())
}

/// Returns `None` if the view does not exist and `if_exists` is set.
fn find_view<'s>(
    context: &DdlContext<'s>,
    name: &QualifiedName,
    if_exists: bool,
) -> Result<Option<&'s Arc<Table>>> {
    let keyspace = resolve_keyspace(name, context.keyspace)?;
    if context.schema.keyspace(keyspace).is_some_and(|keyspace| keyspace.kind != KeyspaceKind::User)
    {
        return Err(Error::invalid(format!("System keyspace '{keyspace}' is not user-modifiable")));
    }
    check_modifiable(context.schema, keyspace)?;
    let name = name.name.as_str();
    let view = context.schema.table(keyspace, name).filter(|table| table.is_view());
    if view.is_none() && !if_exists {
        return Err(Error::invalid(format!("Materialized view '{keyspace}.{name}' doesn't exist")));
    }
    Ok(view)
}

fn base_table<'s>(keyspace: &'s Keyspace, name: &str) -> Result<&'s Table> {
    let Some(base) = keyspace.tables.get(name) else {
        return Err(Error::invalid(format!("Base table '{name}' doesn't exist")));
    };
    if base.is_derived() {
        return Err(Error::invalid(format!(
            "Cannot create a materialized view on '{name}', which is itself derived from {}",
            base.base_name().unwrap_or("other tables")
        )));
    }
    Ok(base)
}

/// Returns the distinct selected columns.
fn selected_columns<'t>(base: &'t Table, statement: &CreateView) -> Result<Vec<&'t Column>> {
    let mut columns: Vec<&Column> = Vec::new();
    match &statement.selection {
        Selection::All => columns.extend(base.columns()),
        Selection::List(selectors) => {
            for selected in selectors {
                if let Some(alias) = &selected.alias {
                    return Err(Error::invalid(format!(
                        "Cannot use aliases when defining a materialized view (got {alias})"
                    )));
                }
                let Selector::Column(name) = &selected.selector else {
                    return Err(Error::invalid(format!(
                        "Can only select columns by name when defining a materialized view (got {})",
                        selected.selector
                    )));
                };
                columns.push(find_column(base, name.as_str())?.1);
            }
        }
    }
    if let Some(column) = columns.iter().find(|column| column.kind == ColumnKind::Static) {
        return Err(Error::invalid(format!(
            "Cannot include static column '{}' in materialized view '{}'",
            column.name,
            statement.view.name.as_str()
        )));
    }
    columns.sort_by_key(|column| column.id);
    columns.dedup_by_key(|column| column.id);
    Ok(columns)
}

/// Returns the base table's columns in the view's primary key. As in ScyllaDB, they need not be
/// selected.
fn primary_key<'t>(base: &'t Table, statement: &CreateView) -> Result<Vec<&'t Column>> {
    let view = statement.view.name.as_str();
    let mut key: Vec<&Column> = Vec::new();
    let mut ids = BTreeSet::new();
    for name in statement.primary_key.partition.iter().chain(&statement.primary_key.clustering) {
        let name = name.as_str();
        let Some(column) = base.column(name) else {
            return Err(Error::invalid(format!(
                "Unknown column '{name}' referenced in PRIMARY KEY for materialized view '{view}'"
            )));
        };
        if column.kind == ColumnKind::Static {
            return Err(Error::invalid(format!(
                "Cannot include static column '{name}' in materialized view '{view}'"
            )));
        }
        if !ids.insert(column.id) {
            return Err(Error::invalid(format!(
                "Duplicate column '{name}' in PRIMARY KEY clause for materialized view '{view}'"
            )));
        }
        check_key_type(name, &column.ty)?;
        key.push(column);
    }
    Ok(key)
}

/// Checks that a view row identifies one base row, and that a mutation determines its key.
fn check_covers_base_key(base: &Table, key: &[&Column], view: &str) -> Result<()> {
    let ids: BTreeSet<_> = key.iter().map(|column| column.id).collect();
    let missing = base.primary_key().filter(|column| !ids.contains(&column.id));
    let missing: Vec<_> = missing.collect();
    if !missing.is_empty() {
        return Err(Error::invalid(format!(
            "Cannot create materialized view '{view}' without primary key columns {} from base \
             table '{}'",
            column_names(missing),
            base.name
        )));
    }
    let regulars: Vec<_> = key.iter().copied().filter(|column| !column.kind.is_key()).collect();
    if regulars.len() > 1 {
        return Err(Error::invalid(format!(
            "Cannot include more than one non-primary key column in materialized view primary key \
             (got {})",
            column_names(regulars)
        )));
    }
    Ok(())
}

/// Returns the definition, and a warning if a part of it has no effect.
fn view_definition(
    context: &DdlContext<'_>,
    base: &Table,
    key: &[&Column],
    statement: &CreateView,
) -> Result<(View, Option<String>)> {
    let too_large = || {
        Error::invalid(format!(
            "The WHERE clause of materialized view '{}' exceeds {WHERE_BYTES_MAX} bytes",
            statement.view.name.as_str()
        ))
    };
    let mut where_clause = View::format_relations(statement.relations.clone(), |_| None);
    if where_clause.len() > WHERE_BYTES_MAX {
        return Err(too_large());
    }
    let mut compiler = context.compiler(base);
    // Planning is a pure function of the context.
    let random = &SeededRandom::new(u128::from_le_bytes(context.uuid) as u64);
    let bindings = Bindings::EMPTY;
    let environment = Environment::new(&bindings, context.now, random, context.meter);
    let clause = view_restrictions(&mut compiler, &environment, base, key, &statement.relations)?;
    if let Some(column) = &clause.implied_not_null {
        let separator = if where_clause.is_empty() { "" } else { " AND " };
        where_clause = format!("{where_clause}{separator}{} IS NOT NULL", maybe_quote(column));
    }
    let restrictions = clause.restrictions;
    let values = restrictions.iter().flat_map(|restriction| &restriction.operands).flatten();
    if values.map(|value| value.len()).sum::<usize>().max(where_clause.len()) > WHERE_BYTES_MAX {
        return Err(too_large());
    }
    let view = View {
        base: base.name.clone(),
        includes_all_columns: statement.selection == Selection::All,
        where_clause,
        restrictions,
    };
    Ok((view, clause.warning))
}

fn check_options(options: &TableOptions) -> Result<()> {
    if options.default_time_to_live != 0 {
        return Err(Error::invalid(
            "Cannot set default_time_to_live for a materialized view. Data in a materialized view \
             always expire at the same time than the corresponding data in the parent table.",
        ));
    }
    if options.transactional_mode.is_some() {
        return Err(Error::invalid(
            "Cannot set transactional_mode on a materialized view, which stores no values; set it \
             on the base table instead",
        ));
    }
    if options.cdc {
        return Err(Error::invalid(
            "Cannot enable cdc on a materialized view, which stores no values; enable it on the \
             base table instead",
        ));
    }
    Ok(())
}

/// Adds the selected columns with the base table's ids. [`Schema::with_derived_changes`] adds their
/// masks.
fn add_columns(
    view: &mut Table,
    statement: &CreateView,
    selected: &[&Column],
    key: &[&Column],
    order: &[(&str, bool)],
) {
    let partition_key_len = statement.primary_key.partition.len();
    for (index, column) in key.iter().enumerate() {
        let (kind, position) = match index.checked_sub(partition_key_len) {
            None => (ColumnKind::PartitionKey, index),
            Some(position) => (ColumnKind::Clustering, position),
        };
        // Without an explicit order, a column keeps that of the base, even in the partition key.
        let mut descending = column.descending;
        if kind == ColumnKind::Clustering && !order.is_empty() {
            // As in ScyllaDB, the columns that a partial order leaves out are ascending.
            descending = order.contains(&(column.name.as_str(), true));
        }
        view.insert_column(Column { kind, position, descending, ..Column::clone(column) });
    }
    for column in selected {
        if view.column(&column.name).is_none() {
            view.insert_column(Column::clone(column));
        }
    }
}
