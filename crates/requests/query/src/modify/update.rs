//! Validates and plans `UPDATE`.

use std::sync::Arc;

use cql_lite::ast::Update;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnKind, Table};

use super::condition;
use super::operation::{Operation, compile_assignment};
use super::plan::{ModifyKind, ModifyPlan, Target, check_counter_attributes, compile_attributes};
use crate::restriction::{PartitionRestriction, RestrictionsBuilder, StatementKind, find_column};
use crate::term::TermCompiler;

/// Plans an `UPDATE`.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &Update,
) -> Result<ModifyPlan> {
    check_counter_attributes(table, &statement.attributes)?;
    let (timestamp, ttl) = compile_attributes(compiler, &statement.attributes)?;
    let mut regulars = Vec::new();
    let mut statics = Vec::new();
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
        let operation = Operation { column: column.clone(), action };
        match column_ref.kind {
            ColumnKind::Static => statics.push(operation),
            _ => regulars.push(operation),
        }
    }
    let clause = statement.condition.as_ref();
    let conditions = condition::compile(compiler, table, clause, &statement.attributes)?;
    let mut builder = RestrictionsBuilder::new(table, StatementKind::Update, false);
    for relation in &statement.relations {
        builder.add(compiler, relation)?;
    }
    let only_static =
        regulars.is_empty() && !statics.is_empty() && !conditions.has_regular_columns();
    let restrictions = builder.finish(only_static, false)?;
    let PartitionRestriction::Keys(partition) = restrictions.partition else {
        return Err(Error::server("UPDATE has no partition key restriction"));
    };
    let target = if only_static && restrictions.clustering.is_empty() && table.is_clustered() {
        Target::Static
    } else {
        Target::Rows(restrictions.clustering)
    };
    Ok(ModifyPlan {
        term_size: compiler.size,
        dialect: compiler.dialect,
        is_simple: false,
        table: Arc::clone(table),
        kind: ModifyKind::Update,
        timestamp,
        ttl,
        partition,
        target,
        regulars,
        statics,
        conditions,
        constraints: None,
    })
}
