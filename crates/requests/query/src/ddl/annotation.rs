//! `COMMENT ON` and `SECURITY LABEL ON`.

use cql_lite::ast::{Annotate, AnnotationKind, AnnotationTarget, Identifier, QualifiedName};
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{
    Change, Keyspace, KeyspaceDefinition, KeyspaceOptions, Schema, Table, system,
};

use super::derived::{DirectChange, check_not_derived};
use super::{DdlContext, DdlPlan, check_modifiable, existing_keyspace};

/// Cassandra's default limits, in UTF-16 code units.
const COMMENT_LENGTH_MAX: usize = 128;
const SECURITY_LABEL_LENGTH_MAX: usize = 48;

pub(super) fn annotate(context: &DdlContext<'_>, statement: &Annotate) -> Result<DdlPlan> {
    let mut plan = match &statement.target {
        AnnotationTarget::Keyspace(name) => {
            annotate_keyspace(context.schema, statement, name.as_str())?
        }
        AnnotationTarget::Table(name) => annotate_table(context, statement, name, None)?,
        AnnotationTarget::Column(name, column) => {
            annotate_table(context, statement, name, Some(column))?
        }
        AnnotationTarget::Type(name) => annotate_type(context, statement, name, None)?,
        AnnotationTarget::Field(name, field) => {
            annotate_type(context, statement, name, Some(field))?
        }
    };
    // Cassandra 6 describes a table's `comment` option, of any length, with this statement too.
    if !plan.changes.is_empty() {
        check_text(statement)?;
    }
    if let Some(provider) = &statement.provider {
        plan.warnings
            .push(format!("Ignoring the provider {provider}: security labels are only stored"));
    }
    Ok(plan)
}

fn check_text(statement: &Annotate) -> Result<()> {
    let Some(text) = &statement.text else { return Ok(()) };
    let length = text.encode_utf16().count();
    let length_max = match statement.kind {
        AnnotationKind::Comment => COMMENT_LENGTH_MAX,
        AnnotationKind::SecurityLabel => SECURITY_LABEL_LENGTH_MAX,
    };
    if length > length_max {
        return Err(Error::invalid(format!(
            "{} length ({length}) exceeds maximum allowed length ({length_max})",
            noun(statement)
        )));
    }
    Ok(())
}

fn noun(statement: &Annotate) -> String {
    statement.kind.keywords().to_lowercase()
}

/// Returns the new text, or `None` if the statement removes it.
fn new_text(statement: &Annotate) -> Result<Option<String>> {
    if statement.text.as_deref() == Some("") {
        let noun = noun(statement);
        return Err(Error::invalid(format!(
            "Cannot set {noun} to empty string; use NULL to remove it"
        )));
    }
    Ok(statement.text.clone())
}

/// Returns the change that gives `keyspace` these options, unless it has them.
fn options_change(keyspace: &Keyspace, options: KeyspaceOptions) -> Option<Change> {
    if options == keyspace.options {
        return None;
    }
    let (id, name, kind) = (keyspace.id, keyspace.name.clone(), keyspace.kind);
    Some(Change::PutKeyspace(KeyspaceDefinition { id, name, kind, options }))
}

/// Returns the change that removes the texts of the type `name`, if it has any.
pub(super) fn remove_type_annotations(keyspace: &Keyspace, name: &str) -> Option<Change> {
    let mut options = keyspace.options.clone();
    options.take_type_annotations(name)?;
    options_change(keyspace, options)
}

fn annotate_keyspace(schema: &Schema, statement: &Annotate, name: &str) -> Result<DdlPlan> {
    if !system::is_replicated(name) {
        check_modifiable(schema, name)?;
    }
    let keyspace = existing_keyspace(schema, name)?;
    let mut options = keyspace.options.clone();
    options.annotate(statement.kind, new_text(statement)?);
    let Some(change) = options_change(keyspace, options) else { return Ok(DdlPlan::no_op()) };
    Ok(DdlPlan::keyspace(change, SchemaChangeKind::Updated, name))
}

fn annotate_table(
    context: &DdlContext<'_>,
    statement: &Annotate,
    name: &QualifiedName,
    column: Option<&Identifier>,
) -> Result<DdlPlan> {
    let (keyspace, name) = context.resolve_target(name)?;
    let Some(old_table) = existing_keyspace(context.schema, keyspace)?.tables.get(name) else {
        return Err(Error::invalid(format!("Table '{keyspace}.{name}' doesn't exist")));
    };
    if old_table.is_view() {
        return Err(Error::invalid(format!(
            "Cannot set {} on the materialized view '{keyspace}.{name}'; it has only the comment \
             option of ALTER MATERIALIZED VIEW",
            noun(statement)
        )));
    }
    check_not_derived(old_table, DirectChange::Alter)?;
    let find_column = |column: &Identifier| {
        let column = column.as_str();
        let found = old_table.column(column).filter(|column| !old_table.is_hidden(column));
        found.ok_or_else(|| {
            Error::invalid(format!("Column '{column}' doesn't exist in table '{keyspace}.{name}'"))
        })
    };
    let column = column.map(find_column).transpose()?;
    let mut table = Table::clone(old_table);
    table.annotate(column, statement.kind, new_text(statement)?);
    if table == **old_table {
        return Ok(DdlPlan::no_op());
    }
    Ok(DdlPlan::put_table(table, SchemaChangeKind::Updated))
}

fn annotate_type(
    context: &DdlContext<'_>,
    statement: &Annotate,
    name: &QualifiedName,
    field: Option<&Identifier>,
) -> Result<DdlPlan> {
    let (keyspace_name, name) = context.resolve_target(name)?;
    let keyspace = existing_keyspace(context.schema, keyspace_name)?;
    let Some(udt) = keyspace.types.get(name) else {
        return Err(Error::invalid(format!("Type '{keyspace_name}.{name}' doesn't exist")));
    };
    let find_field = |field: &Identifier| {
        let field = field.as_str();
        let index = udt.field(field).and_then(|(index, _)| u32::try_from(index).ok());
        index.ok_or_else(|| {
            Error::invalid(format!(
                "Field '{field}' doesn't exist in type '{keyspace_name}.{name}'"
            ))
        })
    };
    let field = field.map(find_field).transpose()?;
    let mut options = keyspace.options.clone();
    options.annotate_type(name, field, statement.kind, new_text(statement)?);
    let Some(change) = options_change(keyspace, options) else { return Ok(DdlPlan::no_op()) };
    Ok(DdlPlan::user_type(change, SchemaChangeKind::Updated, keyspace_name, name))
}
