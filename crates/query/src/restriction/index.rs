//! Cassandra's rules for the `WHERE` clauses that indexes serve without `ALLOW FILTERING`.

use cql_lite::ast::QualifiedName;

use helenus_common::error::Error;
use helenus_schema::{Column, Index, IndexClass, IndexOperator, Table};

/// The relations on one column.
pub(super) struct RestrictedColumn<'t> {
    pub(super) column: &'t Column,
    /// Empty for `IN`. Only collections have more than one.
    pub(super) operators: Vec<IndexOperator>,
}

impl RestrictedColumn<'_> {
    fn is_supported_by(&self, index: &Index) -> bool {
        self.operators.iter().any(|operator| index.supports(self.column, *operator))
    }

    /// Returns whether an index supports one of the relations.
    pub(super) fn has_supporting_index(&self, table: &Table) -> bool {
        table.indexes.iter().any(|index| self.is_supported_by(index))
    }

    /// Returns whether the column has an index, whatever that supports.
    pub(super) fn is_indexed(&self, table: &Table) -> bool {
        table.indexes.iter().any(|index| index.column == self.column.id)
    }
}

/// Returns whether indexes serve all of `columns` without filtering. SAI indexes can be
/// intersected; an index of another class serves a single relation.
pub(super) fn are_served(table: &Table, columns: &[&RestrictedColumn<'_>]) -> bool {
    if let [column] = columns
        && column.operators.len() == 1
    {
        return column.has_supporting_index(table);
    }
    let attached = table.indexes.iter().filter(|index| index.class == IndexClass::Sai);
    columns.iter().all(|column| attached.clone().any(|index| column.is_supported_by(index)))
}

/// Returns the error for `expr(name, …)`, which none of the index classes supports.
pub(super) fn custom_expression_error(table: &Table, name: &QualifiedName) -> Error {
    let index = name.name.as_str();
    let table_name = format!("{}.{}", table.keyspace, table.name);
    if name.keyspace.as_ref().is_some_and(|keyspace| keyspace.as_str() != table.keyspace) {
        return Error::invalid(format!(
            "Target index {index} cannot be used to query {table_name}"
        ));
    }
    let class = table.indexes.iter().find(|found| found.name == index).map(|found| found.class);
    Error::invalid(match class {
        None => format!("Invalid index expression, index {index} not found for {table_name}"),
        Some(IndexClass::Legacy) => format!(
            "Only CUSTOM indexes may be used in custom index expressions, {index} is not valid"
        ),
        Some(_) => format!("Index {index} does not support custom expressions"),
    })
}
