//! `SELECT`: compiles statements to plans and executes them.
//!
//! `prepare` validates and plans the statement, and `selector` compiles its selection. `evaluate`
//! computes selectors for a row, `cell_info` computes write times and TTLs, and `aggregate` handles
//! `GROUP BY`. `execute` runs a plan one page at a time, with `sink` consuming the rows and
//! `paging` encoding the resume position.

mod aggregate;
mod cell_info;
mod client_addresses;
mod columns;
mod evaluate;
mod execute;
mod literal;
mod name;
mod paging;
mod prepare;
mod selector;
mod sink;
mod sort;

use std::sync::{Arc, OnceLock};

use cql_lite::wire::ColumnSpec;

use super::restriction::{ColumnRef, PartitionRestriction, Restrictions};
use super::row::RowProjection;
use super::term::Term;
use aggregate::Aggregates;
use columns::NeededColumns;
use helenus_schema::{ColumnKind, Table};
use helenus_telemetry::StatementStats;
use selector::Selector;
use sort::SortColumn;

pub(crate) use execute::SelectExecution;
pub(crate) use prepare::prepare;

/// A planned SELECT.
#[derive(Debug)]
pub(crate) struct SelectPlan {
    /// The CQL text.
    text: Arc<str>,
    /// The statistics that executions add their row counts to.
    pub(crate) stats: OnceLock<Arc<StatementStats>>,
    /// The table.
    pub(crate) table: Arc<Table>,
    /// The names and types of the result columns.
    pub(crate) columns: Vec<ColumnSpec>,
    /// The columns that the read needs.
    projection: RowProjection,
    /// The selectors evaluated for each row or group.
    selectors: Vec<Selector>,
    /// The selected columns, if every selector is a plain column.
    plain_columns: Option<Vec<ColumnRef>>,
    /// Present if there are aggregates or groups.
    aggregates: Option<Aggregates>,
    restrictions: Restrictions,
    distinct: bool,
    /// Whether the statement has `ALLOW FILTERING`, even if it needs no filtering.
    pub(crate) allow_filtering: bool,
    /// The JSON keys, for `SELECT JSON`.
    json_keys: Option<Vec<String>>,
    limit: Option<Term>,
    per_partition_limit: Option<Term>,
    /// Whether rows are read in reverse clustering order.
    reversed: bool,
    /// The columns by which rows from several partitions are sorted. With `ANN OF`, the sort key is
    /// the similarity of the vector column.
    sort: Option<Vec<SortColumn>>,
}

impl SelectPlan {
    /// Whether there is a GROUP BY.
    pub(crate) fn has_groups(&self) -> bool {
        self.aggregates.as_ref().is_some_and(|aggregates| aggregates.group_by.is_some())
    }

    /// The group key; empty without `GROUP BY`.
    fn group_key(&self) -> &[Selector] {
        let group_by =
            self.aggregates.as_ref().and_then(|aggregates| aggregates.group_by.as_deref());
        group_by.unwrap_or_default()
    }

    /// Returns the columns whose clear values the statement compares with its own operands: those
    /// in restrictions, in `ANN OF` and in a function of `GROUP BY`.
    pub(crate) fn probed_columns(&self) -> Vec<ColumnRef> {
        let Restrictions { partition, key_token_bounds, clustering, filters, nearest, .. } =
            &self.restrictions;
        let mut probed = NeededColumns::default();
        if !matches!(partition, PartitionRestriction::None) || key_token_bounds.is_some() {
            let kind = ColumnKind::PartitionKey;
            (0..self.table.partition_key.len())
                .for_each(|index| probed.add(ColumnRef { kind, index }));
        }
        for index in clustering.iter().flat_map(|part| part.first_column..part.end()) {
            probed.add(ColumnRef { kind: ColumnKind::Clustering, index });
        }
        filters.iter().for_each(|filter| probed.add(filter.column));
        nearest.iter().for_each(|ordering| probed.add(ordering.column));
        let calls = self.group_key().iter().filter(|key| matches!(key, Selector::Call(_)));
        calls.for_each(|call| probed.add_selector(call));
        probed.columns
    }

    /// Returns whether the query selects partitions by key rather than by token range.
    pub(crate) fn selects_keys(&self) -> bool {
        matches!(self.restrictions.partition, PartitionRestriction::Keys(_))
    }
}
