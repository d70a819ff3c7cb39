//! DROP TABLE.

use cql_lite::ast::Drop;
use cql_lite::wire::SchemaChangeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::Change;

use super::derived::{DirectChange, check_not_derived};
use super::{DdlContext, DdlPlan};
use crate::guardrails::definition::check_drop_table;

pub(super) fn drop(context: &DdlContext<'_>, statement: &Drop) -> Result<DdlPlan> {
    let (keyspace, name) = context.resolve_target(&statement.name)?;
    check_drop_table(context.limits)?;
    let Some(table) = context.schema.table(keyspace, name) else {
        let message = format!("Table '{keyspace}.{name}' doesn't exist");
        return DdlPlan::no_op_if(statement.if_exists, message);
    };
    // The consumers table may be dropped once its keyspace has no change log.
    let is_unused = table.base_name().is_none()
        && !context.schema.captured_tables().any(|captured| captured.keyspace == keyspace);
    if !is_unused {
        check_not_derived(table, DirectChange::Drop)?;
    }
    let views = context.schema.views_of(table.id);
    if !views.is_empty() {
        let names: Vec<&str> = views.iter().map(|mapping| mapping.view.name.as_str()).collect();
        return Err(Error::invalid(format!(
            "Cannot drop a table when materialized views still depend on it ({})",
            names.join(", ")
        )));
    }
    let change =
        Change::DropTable { keyspace: keyspace.to_owned(), name: name.to_owned(), id: table.id };
    Ok(DdlPlan::table(change, SchemaChangeKind::Dropped, keyspace, name))
}
