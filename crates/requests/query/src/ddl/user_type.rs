//! CREATE, ALTER and DROP TYPE.
//!
//! Definitions embed the types they use, so altering a type also rewrites every type and table that
//! uses it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use cql_lite::ast::{AlterType, CreateType, Drop, Identifier, TypeAlteration, TypeName};
use cql_lite::types::names::maybe_quote;
use cql_lite::types::{CqlType, UdtType};
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{Change, Column, Keyspace, Schema, Table};

use super::annotation::remove_type_annotations;
use super::{DdlContext, DdlPlan, existing_keyspace};
use crate::guardrails::definition::DefinitionGuard;
use crate::names::table_name;
use crate::type_name::{self, map_user_types};

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateType) -> Result<DdlPlan> {
    let (keyspace, name) = context.resolve_target(&statement.name)?;
    if existing_keyspace(context.schema, keyspace)?.types.contains_key(name) {
        let message = format!("A user type with name '{name}' already exists");
        return DdlPlan::no_op_if(statement.if_not_exists, message);
    }
    let mut seen = BTreeSet::new();
    for (field, _) in &statement.fields {
        if !seen.insert(field.as_str()) {
            return Err(Error::invalid(format!(
                "Duplicate field name '{}' in type '{name}'",
                field.as_str()
            )));
        }
    }
    for (_, ty) in &statement.fields {
        check_field_type(ty)?;
    }
    let field = |(field, ty): &(Identifier, TypeName)| -> Result<(String, CqlType)> {
        Ok((field.name.clone(), context.resolve_type(keyspace, ty)?))
    };
    let fields: Vec<(String, CqlType)> =
        statement.fields.iter().map(field).collect::<Result<_>>()?;
    let mut guard = DefinitionGuard::new(context.limits);
    guard.check_fields(name, fields.len())?;
    for (field, ty) in &fields {
        guard.check_vectors(&format!("Field {field}"), ty)?;
    }
    let udt = UdtType { keyspace: keyspace.to_owned(), name: name.to_owned(), fields };
    let change = Change::PutType(Arc::new(udt));
    check_sizes(std::slice::from_ref(&change))?;
    let mut plan = DdlPlan::user_type(change, SchemaChangeKind::Created, keyspace, name);
    // The restore of one table may have left the texts of a type that it did not need.
    plan.changes
        .extend(remove_type_annotations(existing_keyspace(context.schema, keyspace)?, name));
    Ok(DdlPlan { warnings: guard.into_warnings(), ..plan })
}

fn check_field_type(ty: &TypeName) -> Result<()> {
    if type_name::is_counter(ty) {
        return Err(Error::invalid("A user type cannot contain counters"));
    }
    if type_name::is_non_frozen_udt(ty) {
        return Err(Error::invalid("A user type cannot contain non-frozen UDTs"));
    }
    Ok(())
}

pub(super) fn alter(context: &DdlContext<'_>, statement: &AlterType) -> Result<DdlPlan> {
    let (keyspace_name, name) = context.resolve_target(&statement.name)?;
    let existing = context
        .schema
        .keyspace(keyspace_name)
        .and_then(|keyspace| keyspace.types.get(name).map(|udt| (keyspace, udt)));
    let Some((keyspace, old_type)) = existing else {
        let message = format!("Type {keyspace_name}.{name} doesn't exist");
        return DdlPlan::no_op_if(statement.if_exists, message);
    };
    let new = match &statement.alteration {
        TypeAlteration::FieldType { .. } => {
            return Err(Error::invalid("Altering field types is no longer supported"));
        }
        TypeAlteration::Add { if_not_exists, field, type_name } => {
            with_field(context.schema, keyspace, old_type, field, type_name, *if_not_exists)?
        }
        TypeAlteration::Rename { if_exists, renames } => {
            with_renamed_fields(old_type, renames, *if_exists)?
        }
    };
    if new == **old_type {
        return Ok(DdlPlan::no_op());
    }
    if matches!(statement.alteration, TypeAlteration::Rename { .. }) {
        super::view::check_renamable_fields(keyspace, name)?;
    }
    let mut guard = DefinitionGuard::new(context.limits);
    if let Some((field, ty)) = new.fields.get(old_type.fields.len()) {
        guard.check_fields(name, new.fields.len())?;
        guard.check_vectors(&format!("Field {field}"), ty)?;
    }
    let new = Arc::new(new);
    let type_change = Change::PutType(Arc::clone(&new));
    let mut plan = DdlPlan::user_type(type_change, SchemaChangeKind::Updated, keyspace_name, name);
    plan.changes.extend(dependent_changes(keyspace, &new));
    check_sizes(&plan.changes)?;
    plan.warnings = guard.into_warnings();
    Ok(plan)
}

/// Rejects changes that make any type too large, including dependent types.
fn check_sizes(changes: &[Change]) -> Result<()> {
    changes.iter().try_for_each(|change| match change {
        Change::PutType(udt) => type_name::check_size(&CqlType::Udt(Arc::clone(udt))),
        Change::PutTable(table) => {
            table.columns().try_for_each(|column| type_name::check_size(&column.ty))
        }
        _ => Ok(()),
    })
}

/// Formats `keyspace.type` as in Cassandra's messages.
fn full_name(udt: &UdtType) -> String {
    format!("{}.{}", maybe_quote(&udt.keyspace), maybe_quote(&udt.name))
}

fn with_field(
    schema: &Schema,
    keyspace: &Keyspace,
    old: &UdtType,
    field: &Identifier,
    ty: &TypeName,
    if_not_exists: bool,
) -> Result<UdtType> {
    check_field_type(ty)?;
    let mut new = old.clone();
    let field = field.as_str();
    let type_display = full_name(old);
    if old.field(field).is_some() {
        if if_not_exists {
            return Ok(new);
        }
        return Err(Error::invalid(format!(
            "Cannot add field {field} to type {type_display}: a field with name {field} already \
             exists"
        )));
    }
    let field_type = type_name::resolve(schema, &keyspace.name, ty)?;
    if field_type.references_udt(&old.keyspace, &old.name) {
        return Err(Error::invalid(format!(
            "Cannot add new field {field} of type {ty} to user type {type_display} as it would \
             create a circular reference"
        )));
    }
    let reject_if_used_in = |key: &str, columns: fn(&Table) -> &[Column]| {
        let uses_type = |column: &Column| column.ty.references_udt(&old.keyspace, &old.name);
        let dependent_tables: Vec<String> = keyspace
            .tables
            .values()
            .filter(|table| columns(table).iter().any(uses_type))
            .map(|table| table_name(table))
            .collect();
        if dependent_tables.is_empty() {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "Cannot add new field {field} of type {ty} to user type {type_display} as the type is \
             being used in {key} by the following tables: {}",
            dependent_tables.join(", ")
        )))
    };
    reject_if_used_in("partition key", |table| &table.partition_key)?;
    if field_type.contains_duration() {
        // CREATE TABLE rejects such a key, so the DESCRIBE output could not be replayed.
        reject_if_used_in("clustering key", |table| &table.clustering)?;
    }
    new.fields.push((field.to_owned(), field_type));
    Ok(new)
}

fn with_renamed_fields(
    old: &UdtType,
    renames: &[(Identifier, Identifier)],
    if_exists: bool,
) -> Result<UdtType> {
    let mut new = old.clone();
    for (from, to) in renames {
        let index = old.fields.iter().position(|(name, _)| name == from.as_str());
        match index.and_then(|index| new.fields.get_mut(index)) {
            Some(field) => field.0 = to.name.clone(),
            None if if_exists => {}
            // The typo matches Cassandra's message.
            None => {
                return Err(Error::invalid(format!(
                    "Unkown field {} in user type {}",
                    from.as_str(),
                    full_name(old)
                )));
            }
        }
    }
    let mut seen = BTreeSet::new();
    for (name, _) in &new.fields {
        if !seen.insert(name) {
            // Cassandra's message also prints the keyspace instead of the type.
            return Err(Error::invalid(format!(
                "Duplicate field name {name} in type {}",
                old.keyspace
            )));
        }
    }
    Ok(new)
}

/// Returns the changes that propagate a type's new definition to everything that uses it.
fn dependent_changes(keyspace: &Keyspace, new: &Arc<UdtType>) -> Vec<Change> {
    let mut changes = Vec::new();
    for udt in keyspace.types.values() {
        if udt.name != new.name && udt_uses(udt, new) {
            changes.push(Change::PutType(replace_in_udt(udt, new)));
        }
    }
    for table in keyspace.tables.values() {
        if !table.columns().any(|column| column.ty.references_udt(&new.keyspace, &new.name)) {
            continue;
        }
        let mut table = Table::clone(table);
        let Table { partition_key, clustering, statics, regulars, .. } = &mut table;
        for column in [partition_key, clustering, statics, regulars].into_iter().flatten() {
            column.ty = replace_udt(&column.ty, new);
        }
        changes.push(Change::PutTable(Arc::new(table)));
    }
    changes
}

fn udt_uses(udt: &UdtType, used: &UdtType) -> bool {
    udt.fields.iter().any(|(_, ty)| ty.references_udt(&used.keyspace, &used.name))
}

fn replace_in_udt(udt: &Arc<UdtType>, new: &Arc<UdtType>) -> Arc<UdtType> {
    if udt.keyspace == new.keyspace && udt.name == new.name {
        return Arc::clone(new);
    }
    if !udt_uses(udt, new) {
        return Arc::clone(udt);
    }
    let fields = udt.fields.iter().map(|(name, ty)| (name.clone(), replace_udt(ty, new))).collect();
    Arc::new(UdtType { keyspace: udt.keyspace.clone(), name: udt.name.clone(), fields })
}

/// Returns `ty` with every occurrence of the user-defined type replaced by `new`.
fn replace_udt(ty: &CqlType, new: &Arc<UdtType>) -> CqlType {
    let Ok(ty) =
        map_user_types::<Infallible>(ty, &|udt| Ok(CqlType::Udt(replace_in_udt(udt, new))));
    ty
}

pub(super) fn drop(context: &DdlContext<'_>, statement: &Drop) -> Result<DdlPlan> {
    let (keyspace_name, name) = context.resolve_target(&statement.name)?;
    let existing = context.schema.keyspace(keyspace_name).filter(|ks| ks.types.contains_key(name));
    let Some(keyspace) = existing else {
        let message = format!("Type '{keyspace_name}.{name}' doesn't exist");
        return DdlPlan::no_op_if(statement.if_exists, message);
    };
    let uses_type = |ty: &CqlType| ty.references_udt(keyspace_name, name);
    let types: Vec<&str> = keyspace
        .types
        .values()
        .filter(|udt| udt.name != name && udt.fields.iter().any(|(_, ty)| uses_type(ty)))
        .map(|udt| udt.name.as_str())
        .collect();
    let tables: Vec<&str> = keyspace
        .tables
        .values()
        .filter(|table| !table.is_view())
        .filter(|table| table.columns().any(|column| uses_type(&column.ty)))
        .map(|table| table.name.as_str())
        .collect();
    for (kind, dependents) in [("user types", types), ("tables", tables)] {
        if !dependents.is_empty() {
            return Err(Error::invalid(format!(
                "Cannot drop user type '{keyspace_name}.{name}' as it is still used by {kind} {}",
                dependents.join(", ")
            )));
        }
    }
    let change = Change::DropType { keyspace: keyspace_name.to_owned(), name: name.to_owned() };
    let mut plan = DdlPlan::user_type(change, SchemaChangeKind::Dropped, keyspace_name, name);
    plan.changes.extend(remove_type_annotations(keyspace, name));
    Ok(plan)
}
