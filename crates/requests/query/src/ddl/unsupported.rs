//! Statements for features that Helenus lacks; docs/reference/differences.md lists them.
//!
//! Such an object never exists, so `IF EXISTS` statements succeed without effect.

use cql_lite::ast::Statement;

use helenus_request::error::{Error, Result};

use super::{DdlContext, DdlPlan};

pub(super) fn plan(context: &DdlContext<'_>, statement: &Statement) -> Result<DdlPlan> {
    let (if_exists, feature, name) = match statement {
        Statement::CreateFunction(_) => return Err(Error::unsupported("CREATE FUNCTION")),
        Statement::DropFunction(drop) => (drop.if_exists, "DROP FUNCTION", &drop.name),
        Statement::CreateAggregate(_) => return Err(Error::unsupported("CREATE AGGREGATE")),
        Statement::DropAggregate(drop) => (drop.if_exists, "DROP AGGREGATE", &drop.name),
        Statement::CreateTrigger(_) => return Err(Error::unsupported("CREATE TRIGGER")),
        Statement::DropTrigger(drop) => (drop.if_exists, "DROP TRIGGER", &drop.table),
        _ => return Err(Error::server("the statement was wrongly planned as a schema change")),
    };
    context.resolve_target(name)?;
    if if_exists { Ok(DdlPlan::no_op()) } else { Err(Error::unsupported(feature)) }
}
