//! `CREATE TABLE … LIKE`: a new, empty table with the definition of another.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::ast::{AnnotationKind, CopiedPart, CreateTableLike};
use cql_lite::types::{CqlType, UdtType, cost};
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{Index, IndexClass, Keyspace, KeyspaceKind, Table};

use super::index::{check_index_name, default_name};
use super::table_alter::set_options;
use super::table_create::{check_name, plan_for_existing};
use super::{
    DdlContext, DdlPlan, TYPE_COMPONENT_COST, existing_keyspace, native_table_properties,
    properties, resolve_keyspace,
};
use crate::guardrails::definition::DefinitionGuard;
use crate::names::table_name;
use crate::type_name::map_user_types;

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateTableLike) -> Result<DdlPlan> {
    let (keyspace_name, name) = context.resolve_target(&statement.table)?;
    let source = find_source(context, statement)?;
    let mut guard = DefinitionGuard::new(context.limits);
    let native = native_table_properties(properties(&statement.properties)?, &mut guard)?;
    let mut table = empty_copy(source, context, keyspace_name, name);
    set_options(&mut table, &native.properties)?;
    let keyspace = existing_keyspace(context.schema, keyspace_name)?;
    if keyspace.tables.contains_key(name) {
        return plan_for_existing(keyspace_name, name, statement.if_not_exists);
    }
    check_name(keyspace_name, name)?;

    let Table { partition_key, clustering, statics, regulars, .. } = &mut table;
    for column in [partition_key, clustering, statics, regulars].into_iter().flatten() {
        context.meter.charge(TYPE_COMPONENT_COST * cost::component_count(&column.ty))?;
        column.ty = type_in_keyspace(&column.ty, keyspace)?;
        guard.check_vectors(&format!("Column {}", column.name), &column.ty)?;
    }
    if table.compact.is_some() {
        guard.check_compact_table()?;
    }
    guard.check_columns(name, table.visible_columns().count())?;
    guard.check_new_table(context.schema, name)?;
    guard.check_options(&table.options)?;
    let mut warnings = guard.into_warnings();
    warnings.extend(table.options.warnings(&native.properties));

    if statement.parts.contains(&CopiedPart::Indexes) {
        copy_indexes(source, &mut table, keyspace, &mut warnings)?;
    }
    if statement.parts.contains(&CopiedPart::Comments) {
        copy_column_annotations(source, &mut table, AnnotationKind::Comment);
    }
    if statement.parts.contains(&CopiedPart::SecurityLabels) {
        let kind = AnnotationKind::SecurityLabel;
        table.annotate(None, kind, source.annotation(None, kind).map(str::to_owned));
        copy_column_annotations(source, &mut table, kind);
    }
    let plan = DdlPlan::put_table(table, SchemaChangeKind::Created);
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

fn find_source<'s>(context: &DdlContext<'s>, statement: &CreateTableLike) -> Result<&'s Table> {
    let keyspace_name = resolve_keyspace(&statement.source, context.keyspace)?;
    let name = statement.source.name.as_str();
    let keyspace = existing_keyspace(context.schema, keyspace_name)?;
    let Some(source) = keyspace.tables.get(name) else {
        return Err(Error::invalid(format!("Source Table '{keyspace_name}.{name}' doesn't exist")));
    };
    let kind = if source.is_view() {
        "a materialized view"
    } else if source.is_derived() {
        "a table of change data capture"
    } else if keyspace.kind != KeyspaceKind::User {
        "a system table"
    } else {
        return Ok(source);
    };
    Err(Error::invalid(format!("Cannot use CREATE TABLE LIKE on {kind} '{}'.", table_name(source))))
}

/// Returns the definition of `source` without its history and its optional parts.
fn empty_copy(source: &Table, context: &DdlContext<'_>, keyspace: &str, name: &str) -> Table {
    let mut table = Table {
        id: context.schema.next_table_id(),
        uuid: context.uuid,
        keyspace: keyspace.to_owned(),
        name: name.to_owned(),
        indexes: Vec::new(),
        dropped: BTreeMap::new(),
        annotations: None,
        ..source.clone()
    };
    table.options.cdc_role = None;
    table.options.expired_until_micros = None;
    table.options.previous_grace = None;
    table
}

/// Replaces the user-defined types in `ty` with the equal ones of `keyspace`.
fn type_in_keyspace(ty: &CqlType, keyspace: &Keyspace) -> Result<CqlType> {
    map_user_types(ty, &|udt| equal_user_type(udt, keyspace).map(CqlType::Udt))
}

fn equal_user_type(source: &Arc<UdtType>, keyspace: &Keyspace) -> Result<Arc<UdtType>> {
    if source.keyspace == keyspace.name {
        return Ok(Arc::clone(source));
    }
    let Some(target) = keyspace.types.get(&source.name) else {
        return Err(Error::invalid(format!(
            "UDT {} does not exist in target keyspace '{}'; create it there first",
            source.name, keyspace.name
        )));
    };
    let mut fields = Vec::new();
    for (name, ty) in &source.fields {
        fields.push((name.clone(), type_in_keyspace(ty, keyspace)?));
    }
    if fields != target.fields {
        return Err(Error::invalid(format!(
            "Target keyspace '{}' has same UDT name '{}' as source keyspace '{}' but with \
             different structure.",
            keyspace.name, source.name, source.keyspace
        )));
    }
    Ok(Arc::clone(target))
}

/// Copies the indexes under new names. A generated name is generated again, and any other gets a
/// number if it is taken.
fn copy_indexes(
    source: &Table,
    table: &mut Table,
    keyspace: &Keyspace,
    warnings: &mut Vec<String>,
) -> Result<()> {
    for index in &source.indexes {
        if index.class == IndexClass::Sasi {
            warnings.push(format!("The SASI index {} was not copied", index.name));
            continue;
        }
        let column = source.column_by_id(index.column);
        let base = match column {
            Some(column) if index.name.starts_with(&default_name(source, column)) => {
                default_name(table, column)
            }
            _ => index.name.clone(),
        };
        let name = keyspace.available_index_name(table, &base);
        check_index_name(&name)?;
        table.insert_index(Index { name, ..index.clone() });
    }
    Ok(())
}

fn copy_column_annotations(source: &Table, table: &mut Table, kind: AnnotationKind) {
    for column in source.columns() {
        let text = source.annotation(Some(column), kind).map(str::to_owned);
        table.annotate(Some(column), kind, text);
    }
}
