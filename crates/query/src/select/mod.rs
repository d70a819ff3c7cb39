//! SELECT: from the statement to a plan, from the plan to rows.
//!
//! `prepare` checks the statement and plans it, `selector` compiles what is selected, `evaluate`
//! computes it for a row (`cell_info` when and for how long it was written), `aggregate` over many
//! rows. `execute` runs a plan, page by page, with `sink` taking the rows that a read finds and
//! `paging` remembering where a page ended.

mod aggregate;
mod cell_info;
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

use std::sync::Arc;

use cql_lite::wire::ColumnSpec;

use super::restriction::{ColumnRef, PartitionRestriction, Restrictions};
use super::row::RowShape;
use super::term::Term;
use aggregate::Aggregates;
use helenus_schema::Table;
use selector::Selector;
use sort::SortColumn;

pub(crate) use execute::SelectExecution;
pub(crate) use prepare::prepare;

/// A planned SELECT.
#[derive(Debug)]
pub(crate) struct SelectPlan {
    /// The statement.
    text: Arc<str>,
    /// The table.
    pub(crate) table: Arc<Table>,
    /// What the result's columns are called, and their types.
    pub(crate) columns: Vec<ColumnSpec>,
    /// The columns that the read needs.
    shape: RowShape,
    /// What is computed of every row, or of every group of rows.
    outputs: Vec<Selector>,
    /// If all outputs are plain columns: which.
    plain: Option<Vec<ColumnRef>>,
    /// Present if there are aggregates or groups.
    aggregates: Option<Aggregates>,
    restrictions: Restrictions,
    distinct: bool,
    /// ALLOW FILTERING stands there, needed or not.
    pub(crate) allow_filtering: bool,
    /// `SELECT JSON`: the names of the outputs.
    json: Option<Vec<String>>,
    limit: Option<Term>,
    per_partition_limit: Option<Term>,
    /// Rows of a partition come in reverse.
    reversed: bool,
    /// Rows of several partitions are sorted by these.
    sort: Option<Vec<SortColumn>>,
}

impl SelectPlan {
    /// Whether there is a GROUP BY.
    pub(crate) fn has_groups(&self) -> bool {
        self.aggregates.as_ref().is_some_and(|aggregates| aggregates.group_by.is_some())
    }

    /// The group key; empty without `GROUP BY`.
    fn group_key(&self) -> &[Selector] {
        let group_by = self.aggregates.as_ref().and_then(|all| all.group_by.as_deref());
        group_by.unwrap_or_default()
    }

    /// Whether all partitions are named, and not a range of them.
    pub(crate) fn names_partitions(&self) -> bool {
        matches!(self.restrictions.partition, PartitionRestriction::Keys(_))
    }
}
