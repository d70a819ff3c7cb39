//! Validates and plans `DELETE`.

use std::sync::Arc;

use cql_lite::ast::Delete;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;

use super::compact;
use super::condition;
use super::constraints::check_deletable;
use super::operation::compile_deletion;
use super::plan::{ModifyKind, ModifyPlan, Target, check_counter_attributes, compile_attributes};
use crate::restriction::{find_column, missing_clustering_error};
use crate::term::TermCompiler;

/// Plans a `DELETE`.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &Delete,
) -> Result<ModifyPlan> {
    let mut plan = ModifyPlan::new(compiler, table, ModifyKind::Delete);
    for target in &statement.targets {
        let (column_ref, column) = find_column(table, target.column.as_str())?;
        // Primary key columns cannot be deleted individually.
        if column_ref.kind.is_key() {
            return Err(Error::invalid(format!(
                "Invalid identifier {} for deletion (should not be a PRIMARY KEY part)",
                column.name
            )));
        }
        check_deletable(table, column)?;
        let action = compile_deletion(compiler, column, target)?;
        plan.push(column, action);
    }
    check_counter_attributes(table, &statement.attributes)?;
    (plan.timestamp, _) = compile_attributes(compiler, &statement.attributes)?;
    let clause = statement.condition.as_ref();
    plan.conditions = condition::compile(compiler, table, clause, &statement.attributes)?;
    // A `DELETE` without a column list removes rows, whichever columns its conditions name.
    let deletes_regular = !plan.regulars.is_empty() || plan.statics.is_empty();
    let only_static = !deletes_regular && !plan.conditions.has_regular_columns();
    let clustering_restrictions = plan.restrict(compiler, &statement.relations, only_static)?;
    let restricted_columns = clustering_restrictions.last().map_or(0, |part| part.end());
    let is_range = clustering_restrictions.iter().any(|part| part.is_slice());
    let selects_single_rows = restricted_columns == table.clustering.len() && !is_range;
    plan.target = if !table.is_clustered() && statement.targets.is_empty() {
        Target::Partition
    } else if selects_single_rows {
        if statement.targets.is_empty() {
            plan.regulars.extend(compact::row_deletion(table));
        }
        Target::Rows(clustering_restrictions)
    } else if plan.is_conditional() && !only_static {
        let purpose = if deletes_regular {
            "delete non static columns"
        } else {
            "use IF condition on non static columns"
        };
        return Err(Error::invalid(format!(
            "DELETE statements must restrict all PRIMARY KEY columns with equality relations in \
             order to {purpose}"
        )));
    } else if !plan.regulars.is_empty() {
        return Err(incomplete_clustering_error(table, restricted_columns, is_range));
    } else if only_static {
        Target::Static
    } else if clustering_restrictions.is_empty() {
        Target::Partition
    } else {
        Target::Range(clustering_restrictions)
    };
    Ok(plan)
}

/// Returns the error for a column deletion that does not specify the full clustering key.
fn incomplete_clustering_error(table: &Table, restricted_columns: usize, is_range: bool) -> Error {
    if is_range || table.compact.is_some() {
        return Error::invalid("Range deletions are not supported for specific columns");
    }
    missing_clustering_error(table.clustering.iter().skip(restricted_columns))
}
