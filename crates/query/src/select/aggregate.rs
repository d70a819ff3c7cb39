//! `GROUP BY`: validation, and the key that identifies a group.

use cql_lite::ast;

use crate::restriction::{ColumnRef, Restrictions};
use helenus_common::error::{Error, Result};
use helenus_schema::ColumnKind;

use super::selector::{Selector, SelectorCompiler};

/// Functions that are monotonic in their first argument and therefore keep the rows of a group
/// adjacent (CASSANDRA-11871). Names are listed without underscores so that they also match the
/// camel-case aliases.
const MONOTONIC_FUNCTIONS: [&str; 4] =
    ["system.floor", "system.todate", "system.totimestamp", "system.tounixtimestamp"];

/// The grouping of an aggregate query.
#[derive(Debug, Clone)]
pub(crate) struct Aggregates {
    /// The group key: the partition key, then clustering columns, of which the last may be the
    /// argument of a monotonic function. `None` if all rows form one group.
    pub(crate) group_by: Option<Vec<Selector>>,
}

/// Compiles the `GROUP BY` clause into a group key.
///
/// The clause must list a prefix of the primary key that includes the partition key. It may omit
/// columns that are restricted by an equality.
pub(super) fn group_key(
    compiler: &mut SelectorCompiler<'_, '_>,
    statement: &ast::Select,
    restrictions: &Restrictions,
) -> Result<Option<Vec<Selector>>> {
    if statement.group_by.is_empty() {
        return Ok(None);
    }
    let table = compiler.table;
    let mut primary_key = [&table.partition_key, &table.clustering]
        .into_iter()
        .flat_map(|columns| columns.iter().enumerate())
        .map(|(index, column)| (ColumnRef { kind: column.kind, index }, &column.ty));
    let mut key = Vec::new();
    for syntax in &statement.group_by {
        if let Some(Selector::Call(_)) = key.last() {
            return Err(Error::invalid(
                "Functions are only supported on the last element of the GROUP BY clause",
            ));
        }
        let selector = compiler.compile(syntax, None)?;
        let grouped_column_ref = grouped_column(&selector, syntax)?;
        loop {
            match primary_key.next() {
                Some((column, _)) if column == grouped_column_ref => break,
                Some((column, ty)) if restrictions.has_equality(column) => {
                    key.push(Selector::Column { column, ty: ty.clone() });
                }
                _ => {
                    return Err(Error::invalid(
                        "Group by currently only support groups of columns following their \
                         declared order in the PRIMARY KEY",
                    ));
                }
            }
        }
        key.push(selector);
    }
    if key.len() < table.partition_key.len() {
        return Err(Error::invalid(
            "Group by is not supported on only a part of the partition key",
        ));
    }
    if statement.distinct && key.len() > table.partition_key.len() {
        return Err(Error::invalid(
            "Grouping on clustering columns is not allowed for SELECT DISTINCT queries",
        ));
    }
    Ok(Some(key))
}

/// Returns the primary key column that an element of the clause depends on.
fn grouped_column(selector: &Selector, syntax: &ast::Selector) -> Result<ColumnRef> {
    let message = match (selector, monotonic_argument(selector)) {
        (_, None) => "Only monotonic functions are supported in the GROUP BY clause",
        (_, Some(column)) if column.kind == ColumnKind::Clustering => return Ok(column),
        (Selector::Call(_), _) => "Group by functions are only supported on clustering columns",
        (_, Some(column)) if column.kind.is_key() => return Ok(column),
        _ => "Group by is currently only supported on the columns of the PRIMARY KEY",
    };
    Err(Error::invalid(format!("{message}, got {syntax}")))
}

/// Returns the only column that `selector` reads, if it is monotonic in that column.
fn monotonic_argument(selector: &Selector) -> Option<ColumnRef> {
    match selector {
        Selector::Column { column, .. } => Some(*column),
        Selector::Call(call) => {
            let (first, rest) = call.arguments.split_first()?;
            let is_monotonic =
                MONOTONIC_FUNCTIONS.contains(&&*call.function.name().replace('_', ""));
            monotonic_argument(first).filter(|_| is_monotonic && rest.iter().all(is_constant))
        }
        _ => None,
    }
}

/// Functions without arguments, such as `now()`, are not constant.
fn is_constant(selector: &Selector) -> bool {
    match selector {
        Selector::Term { .. } => true,
        Selector::Call(call) => {
            !call.arguments.is_empty() && call.arguments.iter().all(is_constant)
        }
        _ => false,
    }
}
