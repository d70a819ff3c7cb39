//! DDL planning: a pure function from a statement and a [`DdlContext`], which has the schema, to
//! schema changes.
//!
//! The caller proposes the changes to the metadata log. If another entry commits first, it plans
//! again against the newer schema.

mod annotation;
mod compact;
mod constraint;
mod derived;
mod dropped_type;
mod index;
mod index_options;
mod keyspace;
mod mask;
mod replication;
mod scylla;
mod table_alter;
mod table_copy;
mod table_create;
mod table_drop;
mod unsupported;
mod user_type;
mod view;

pub use compact::executable_description;
pub(crate) use derived::{DirectChange, check_not_derived};
pub use dropped_type::without_user_types;
pub(crate) use index::{has_known_index_class, suggest_index};
pub(crate) use index_options::check_text_column;
pub(crate) use view::check_no_markers;

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::ast::{self, QualifiedName, Statement};
use cql_lite::types::{CqlType, cost};
use cql_lite::wire::{SchemaChange, SchemaChangeKind, SchemaTarget};
use helenus_request::guardrails::GuardrailConfig;

use helenus_platform::meter::Meter;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{
    Change, Keyspace, KeyspaceKind, NativeProperties, Properties, Property, Schema, Table,
};

use crate::guardrails::definition::DefinitionGuard;
use crate::term::TermCompiler;

/// Cassandra's limit.
const KEYSPACE_NAME_CHARS_MAX: usize = 48;

/// The cost of checking one component of a type, in nanoseconds.
const TYPE_COMPONENT_COST: usize = 100;

/// The inputs to DDL planning other than the statement.
#[derive(Debug, Clone)]
pub struct DdlContext<'a> {
    /// The schema that the statement changes.
    pub schema: &'a Schema,
    /// The session's keyspace, for unqualified names.
    pub keyspace: Option<&'a str>,
    /// A write timestamp greater than any this node has assigned, in microseconds since the Unix
    /// epoch.
    pub now: i64,
    /// The id for a newly created table. Must be fresh for every plan.
    pub uuid: [u8; 16],
    /// The node count of each data center.
    pub datacenters: &'a BTreeMap<String, usize>,
    /// Whether one node [stands in](helenus_cluster::single_copy) for any data centers and replicas,
    /// and no peer is joining it.
    pub is_single_copy: bool,
    /// Guardrails on schema size and permitted changes.
    pub limits: &'a GuardrailConfig,
    /// The rules for the terms and patterns of the statement.
    pub dialect: Dialect,
    /// Bounds the planning.
    pub meter: &'a Meter,
}

impl DdlContext<'_> {
    /// Returns the keyspace and the name of an object that the statement creates or changes.
    fn resolve_target<'n>(&'n self, name: &'n QualifiedName) -> Result<(&'n str, &'n str)> {
        let keyspace = resolve_keyspace(name, self.keyspace)?;
        check_modifiable(self.schema, keyspace)?;
        Ok((keyspace, name.name.as_str()))
    }

    /// Returns a compiler for terms on `table`.
    fn compiler<'t>(&'t self, table: &'t Table) -> TermCompiler<'t> {
        TermCompiler::new(self.schema, &table.keyspace, &table.name, self.dialect, self.meter)
    }

    /// Resolves a type name. A short name can denote a type with thousands of components, which
    /// later checks traverse several times.
    fn resolve_type(&self, keyspace: &str, name: &ast::TypeName) -> Result<CqlType> {
        let ty = crate::type_name::resolve(self.schema, keyspace, name)?;
        self.meter.charge(TYPE_COMPONENT_COST * cost::component_count(&ty))?;
        Ok(ty)
    }
}

/// The result of planning a DDL statement.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DdlPlan {
    /// The changes in application order; empty for a no-op (`IF NOT EXISTS`).
    pub changes: Vec<Change>,
    /// The SCHEMA_CHANGE result and event to send once the changes are applied. `None` for a no-op,
    /// which returns VOID.
    pub event: Option<SchemaChange>,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Whether the statement has an option of Cassandra 6 or ScyllaDB.
    pub has_foreign_option: bool,
    /// Whether the statement is only valid in a cluster that encrypts its data.
    pub requires_encryption: bool,
    /// An existing table whose `transactional_mode` the statement sets to one that is not off.
    pub enables_transactions: Option<helenus_storage::model::TableId>,
}

impl DdlPlan {
    fn keyspace(change: Change, kind: SchemaChangeKind, keyspace: &str) -> DdlPlan {
        let event = SchemaChange::keyspace(kind, keyspace);
        DdlPlan { changes: vec![change], event: Some(event), ..DdlPlan::default() }
    }

    fn table(change: Change, kind: SchemaChangeKind, keyspace: &str, name: &str) -> DdlPlan {
        let event = SchemaChange::object(kind, SchemaTarget::Table, keyspace, name);
        DdlPlan { changes: vec![change], event: Some(event), ..DdlPlan::default() }
    }

    /// Creates or replaces `table`.
    fn put_table(table: Table, kind: SchemaChangeKind) -> DdlPlan {
        let table = Arc::new(table);
        DdlPlan::table(Change::PutTable(Arc::clone(&table)), kind, &table.keyspace, &table.name)
    }

    fn user_type(change: Change, kind: SchemaChangeKind, keyspace: &str, name: &str) -> DdlPlan {
        let event = SchemaChange::object(kind, SchemaTarget::Type, keyspace, name);
        DdlPlan { changes: vec![change], event: Some(event), ..DdlPlan::default() }
    }

    fn no_op() -> DdlPlan {
        DdlPlan::default()
    }

    /// Returns a no-op for a statement with `IF [NOT] EXISTS`, and otherwise fails with `message`.
    fn no_op_if(is_conditional: bool, message: String) -> Result<DdlPlan> {
        if is_conditional { Ok(DdlPlan::no_op()) } else { Err(Error::invalid(message)) }
    }

    /// Adds the warnings and the requirement of the options of other servers.
    fn with_foreign_options(mut self, native: NativeProperties) -> DdlPlan {
        self.warnings.splice(0..0, native.warnings);
        self.has_foreign_option |= native.is_foreign;
        self.requires_encryption |= native.requires_encryption;
        self
    }
}

/// Plans a DDL statement.
pub fn plan(context: &DdlContext<'_>, statement: &Statement) -> Result<DdlPlan> {
    if let Some(plan) = scylla::alter_internal_table(context, statement)? {
        return Ok(plan);
    }
    match statement {
        Statement::CreateKeyspace(create) => keyspace::create(context, create),
        Statement::AlterKeyspace(alter) => keyspace::alter(context, alter),
        Statement::DropKeyspace(drop) => keyspace::drop(context, drop),
        Statement::CreateTable(create) => table_create::create(context, create),
        Statement::CreateTableLike(create) => table_copy::create(context, create),
        Statement::Annotate(annotate) => annotation::annotate(context, annotate),
        Statement::AlterTable(alter) => table_alter::alter(context, alter),
        Statement::DropTable(drop) => table_drop::drop(context, drop),
        Statement::CreateType(create) => user_type::create(context, create),
        Statement::AlterType(alter) => user_type::alter(context, alter),
        Statement::DropType(drop) => user_type::drop(context, drop),
        Statement::CreateIndex(create) => index::create(context, create),
        Statement::DropIndex(drop) => index::drop(context, drop),
        Statement::CreateView(create) => view::create(context, create),
        Statement::AlterView(alter) => view::alter(context, alter),
        Statement::DropView(drop) => view::drop(context, drop),
        other => unsupported::plan(context, other),
    }
}

/// Returns the keyspace of `name`, defaulting to the session's.
pub(crate) fn resolve_keyspace<'a>(
    name: &'a QualifiedName,
    current_keyspace: Option<&'a str>,
) -> Result<&'a str> {
    match (&name.keyspace, current_keyspace) {
        (Some(keyspace), _) => Ok(keyspace.as_str()),
        (None, Some(keyspace)) => Ok(keyspace),
        (None, None) => Err(Error::invalid(
            "No keyspace has been specified. USE a keyspace, or explicitly specify \
             keyspace.tablename",
        )),
    }
}

/// Rejects changes to system and virtual keyspaces, and invalid keyspace names.
fn check_modifiable(schema: &Schema, name: &str) -> Result<()> {
    match schema.keyspace(name).map(|keyspace| keyspace.kind) {
        Some(KeyspaceKind::System | KeyspaceKind::Virtual) => {
            Err(Error::unauthorized(format!("{name} keyspace is not user-modifiable.")))
        }
        _ if !is_valid_name(name, KEYSPACE_NAME_CHARS_MAX) => Err(Error::invalid(format!(
            "Keyspace name must not be empty, more than {KEYSPACE_NAME_CHARS_MAX} characters \
             long, or contain non-alphanumeric-underscore characters (got '{name}')"
        ))),
        _ => Ok(()),
    }
}

fn is_valid_name(name: &str, chars_max: usize) -> bool {
    (1..=chars_max).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn existing_keyspace<'a>(schema: &'a Schema, name: &str) -> Result<&'a Keyspace> {
    schema
        .keyspace(name)
        .map(|keyspace| &**keyspace)
        .ok_or_else(|| Error::invalid(format!("Keyspace '{name}' doesn't exist")))
}

/// Collects a statement's properties by name.
pub(crate) fn properties<'a>(
    list: impl IntoIterator<Item = &'a ast::Property>,
) -> Result<Properties> {
    let mut properties = Properties::default();
    for property in list {
        let value = match &property.value {
            ast::PropertyValue::Literal(literal) => Property::Text(literal.text.clone()),
            ast::PropertyValue::Keyword(keyword) => Property::Text(keyword.name.clone()),
            ast::PropertyValue::Map(map) => Property::Map(text_map(map)),
            ast::PropertyValue::RackLists { constants, racks } => {
                let mut map = text_map(constants);
                for (datacenter, racks) in racks {
                    map.insert(datacenter.text.clone(), racks.len().to_string());
                }
                Property::Map(map)
            }
        };
        properties.add(property.name.as_str(), value)?;
    }
    Ok(properties)
}

fn text_map(map: &ast::MapLiteral<ast::Literal>) -> BTreeMap<String, String> {
    map.entries.iter().map(|(key, value)| (key.text.clone(), value.text.clone())).collect()
}

/// Applies the guardrail on the properties of a table, and translates those of other servers.
fn native_table_properties(
    mut properties: Properties,
    guard: &mut DefinitionGuard<'_>,
) -> Result<NativeProperties> {
    guard.check_properties(&mut properties)?;
    Ok(NativeProperties::of_table(properties)?)
}
