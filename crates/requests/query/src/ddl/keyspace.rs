//! CREATE, ALTER and DROP KEYSPACE.

use cql_lite::ast::{self, AlterKeyspace, CreateKeyspace, Property};
use cql_lite::wire::SchemaChangeKind;
use helenus_cluster::ring::StrategyError;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_schema::{
    Change, KeyspaceDefinition, KeyspaceKind, KeyspaceOptions, NativeProperties, Properties, system,
};

use super::{DdlContext, DdlPlan, check_modifiable, properties, replication};
use crate::guardrails::definition::{DefinitionGuard, check_drop_keyspace};

const PROPERTY_NAMES: [&str; 2] = ["durable_writes", "replication"];

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateKeyspace) -> Result<DdlPlan> {
    let name = statement.keyspace.as_str();
    if !system::is_replicated(name) {
        // Unlike other statements, this one needs no permission on the keyspace itself.
        check_modifiable(context.schema, name).map_err(|error| Error::invalid(error.message))?;
    }
    let native = parse_properties(&statement.properties)?;
    let specified_properties = &native.properties;
    if context.schema.keyspace(name).is_some() {
        if statement.if_not_exists {
            return Ok(DdlPlan::no_op());
        }
        let kind = ErrorKind::AlreadyExists { keyspace: name.to_owned(), table: String::new() };
        return Err(Error::new(kind, format!("Cannot add existing keyspace \"{name}\"")));
    }
    let mut guard = DefinitionGuard::new(context.limits);
    guard.check_new_keyspace(context.schema, name)?;
    let replication = match specified_properties.map("replication")? {
        Some(map) => replication::normalize(context, name, map, None, &mut guard)?,
        None => replication::automatic(context, name, &mut guard)?,
    };
    let options = KeyspaceOptions::new(replication, durable_writes(specified_properties, true)?);
    let change = Change::PutKeyspace(KeyspaceDefinition {
        id: context.schema.next_keyspace_id(),
        name: name.to_owned(),
        kind: KeyspaceKind::User,
        options,
    });
    let plan = DdlPlan::keyspace(change, SchemaChangeKind::Created, name);
    Ok(DdlPlan { warnings: guard.into_warnings(), ..plan }.with_foreign_options(native))
}

pub(super) fn alter(context: &DdlContext<'_>, statement: &AlterKeyspace) -> Result<DdlPlan> {
    let name = statement.keyspace.as_str();
    if !system::is_replicated(name) {
        check_modifiable(context.schema, name)?;
    }
    let native = parse_properties(&statement.properties)?;
    let specified_properties = &native.properties;
    let Some(keyspace) = context.schema.keyspace(name) else {
        return handle_missing_keyspace(name, statement.if_exists);
    };
    let mut options = keyspace.options.clone();
    let mut guard = DefinitionGuard::new(context.limits);
    if let Some(map) = specified_properties.map("replication")?.filter(|map| !map.is_empty()) {
        let previous = Some(&keyspace.options.replication);
        options.replication = replication::normalize(context, name, map, previous, &mut guard)?;
    }
    options.durable_writes = durable_writes(specified_properties, options.durable_writes)?;
    let change = Change::PutKeyspace(KeyspaceDefinition {
        id: keyspace.id,
        name: name.to_owned(),
        kind: keyspace.kind,
        options,
    });
    let plan = DdlPlan::keyspace(change, SchemaChangeKind::Updated, name);
    let mut warnings = guard.into_warnings();
    if name == "system_auth" {
        let warning = "The replication of system_auth has no effect: every node stores all roles";
        warnings.push(warning.to_owned());
    }
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

pub(super) fn drop(
    context: &DdlContext<'_>,
    statement: &ast::Drop<ast::Identifier>,
) -> Result<DdlPlan> {
    let name = statement.name.as_str();
    check_modifiable(context.schema, name)?;
    check_drop_keyspace(context.limits)?;
    if context.schema.keyspace(name).is_none() {
        return handle_missing_keyspace(name, statement.if_exists);
    }
    let change = Change::DropKeyspace { name: name.to_owned() };
    Ok(DdlPlan::keyspace(change, SchemaChangeKind::Dropped, name))
}

/// Applies the checks that do not depend on whether the keyspace exists.
fn parse_properties(list: &[Property]) -> Result<NativeProperties> {
    let mut native = NativeProperties::of_keyspace(properties(list)?)?;
    if list.iter().any(|property| matches!(property.value, ast::PropertyValue::RackLists { .. })) {
        native.warnings.push(
            "Using the length of ScyllaDB's rack list as the replication factor: Helenus spreads \
             the replicas over all racks of the data center"
                .to_owned(),
        );
    }
    let specified_properties = &native.properties;
    specified_properties.check_names(&PROPERTY_NAMES)?;
    if specified_properties
        .map("replication")?
        .is_some_and(|map| !map.is_empty() && !map.contains_key("class"))
    {
        return Err(StrategyError::MissingClass.into());
    }
    Ok(native)
}

fn handle_missing_keyspace(name: &str, if_exists: bool) -> Result<DdlPlan> {
    DdlPlan::no_op_if(if_exists, format!("Keyspace '{name}' doesn't exist"))
}

fn durable_writes(specified_properties: &Properties, default: bool) -> Result<bool> {
    Ok(specified_properties.boolean("durable_writes")?.unwrap_or(default))
}
