//! Cassandra's rules for the `WHERE` clauses that indexes serve without `ALLOW FILTERING`, and for
//! index hints.

use std::borrow::Cow;
use std::sync::Arc;

use cql_lite::ast::{QualifiedName, Select};

use helenus_filter::ColumnReader;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, Index, IndexClass, IndexOperator, Table};
use helenus_storage::index::IndexId;

use super::Restrictions;

/// An index with what a search of it needs.
#[derive(Debug, Clone)]
pub(crate) struct SearchIndex {
    pub(super) definition: Index,
    pub(crate) id: IndexId,
    pub(crate) reader: Arc<ColumnReader>,
}

impl SearchIndex {
    pub(super) fn new(table: &Table, index: &Index) -> Option<SearchIndex> {
        let id = index.engine_options(table)?.id;
        Some(SearchIndex { definition: index.clone(), id, reader: index.reader(table)?.into() })
    }
}

/// The relations on one column.
pub(super) struct RestrictedColumn<'t> {
    pub(super) column: &'t Column,
    /// One for each relation, or `None` for a relation that no index supports. Two bounds count as
    /// one relation.
    pub(super) operators: Vec<Option<IndexOperator>>,
}

impl RestrictedColumn<'_> {
    fn is_supported_by(&self, index: &Index) -> bool {
        self.operators.iter().flatten().any(|operator| index.supports(self.column, *operator))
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

/// Returns whether a query is rejected if Cassandra's indexes cannot serve it. Otherwise an index
/// never rejects what `ALLOW FILTERING` accepts without it.
pub(crate) fn has_index_limits(allow_filtering: bool, dialect: Dialect) -> bool {
    !allow_filtering || dialect == Dialect::Cassandra5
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
    columns.iter().all(|column| {
        // A text index serves no other relation on its column.
        let is_mixed = |operator: &Option<IndexOperator>| {
            column.operators.contains(&Some(IndexOperator::Text))
                && !attached
                    .clone()
                    .any(|index| operator.is_some_and(|op| index.supports(column.column, op)))
        };
        attached.clone().any(|index| column.is_supported_by(index))
            && !column.operators.iter().any(is_mixed)
    })
}

/// Validates the index hints of `statement`, and returns `table` without the excluded indexes.
pub(crate) fn without_excluded_indexes<'t>(
    table: &'t Table,
    statement: &Select,
) -> Result<Cow<'t, Table>> {
    let included = statement.included_indexes.as_deref().unwrap_or_default();
    let excluded = statement.excluded_indexes.as_deref().unwrap_or_default();
    for name in included.iter().chain(excluded) {
        if name.keyspace.as_ref().is_some_and(|keyspace| keyspace.as_str() != table.keyspace) {
            return Err(Error::invalid(format!(
                "Index {name} is not in the same keyspace as the queried table."
            )));
        }
        if !table.indexes.iter().any(|index| index.name == name.name.as_str()) {
            return Err(Error::invalid(format!(
                "Table {} doesn't have an index named {name}",
                table.name
            )));
        }
    }
    if excluded.is_empty() {
        return Ok(Cow::Borrowed(table));
    }
    let mut table = table.clone();
    table.indexes.retain(|index| excluded.iter().all(|name| name.name.as_str() != index.name));
    Ok(Cow::Owned(table))
}

impl Restrictions {
    /// Makes the filters prefer the indexes in `names`, each of which must serve a restriction.
    pub(crate) fn include_indexes(&mut self, names: &[QualifiedName]) -> Result<()> {
        for name in names {
            let name = name.name.as_str();
            let mut is_used = self.ranking.as_ref().is_some_and(|by| by.index_name == name);
            for filter in &mut self.filters {
                is_used |= filter.prefer_index(name);
            }
            if !is_used {
                return Err(Error::invalid(format!(
                    "The included index {name} is also excluded, or serves no restriction of this query"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the error for `expr(name, …)`, which none of the index classes supports.
pub(super) fn custom_expression_error(table: &Table, name: &QualifiedName) -> Error {
    let index = name.name.as_str();
    let table_name = table.qualified_name();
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
