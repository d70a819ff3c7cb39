//! Validates and plans `UPDATE`.

use std::sync::Arc;

use cql_lite::ast::Update;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;

use super::condition;
use super::operation::compile_assignment;
use super::plan::{ModifyKind, ModifyPlan, Target, check_counter_attributes, compile_attributes};
use crate::restriction::find_column;
use crate::term::TermCompiler;

/// Plans an `UPDATE`.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &Update,
) -> Result<ModifyPlan> {
    check_counter_attributes(table, &statement.attributes)?;
    let mut plan = ModifyPlan::new(compiler, table, ModifyKind::Update);
    (plan.timestamp, plan.ttl) = compile_attributes(compiler, &statement.attributes)?;
    for assignment in &statement.assignments {
        let (column_ref, column) = find_column(table, assignment.column.as_str())?;
        if column_ref.kind.is_key() {
            return Err(Error::invalid(format!(
                "PRIMARY KEY part {} found in SET part",
                column.name
            )));
        }
        let is_serial = statement.condition.is_some() || compiler.variables.is_some();
        let action = compile_assignment(compiler, table, column, &assignment.operation, is_serial)?;
        plan.push(column, action);
    }
    let clause = statement.condition.as_ref();
    plan.conditions = condition::compile(compiler, table, clause, &statement.attributes)?;
    let only_static = plan.regulars.is_empty()
        && !plan.statics.is_empty()
        && !plan.conditions.has_regular_columns();
    let clustering = plan.restrict(compiler, &statement.relations, only_static)?;
    if !(only_static && clustering.is_empty() && table.is_clustered()) {
        plan.target = Target::Rows(clustering);
    }
    Ok(plan)
}
