//! `SELECT`: compiles statements to plans and executes them.
//!
//! `prepare` validates and plans the statement, and `selector` compiles its selection. `evaluate`
//! computes selectors for a row, and `cell_info` computes write times and TTLs. `execute` runs a
//! plan one page at a time, with `sink` writing the rows and `paging` encoding the resume position.
//! `elements` narrows the read to the selected elements of collections. `static_rows` filters the
//! partitions that have only a static row.
//!
//! `aggregate` plans aggregates and `GROUP BY`, and the `aggregator` collects the rows of a read in
//! `groups`. Over a token range, a `scan` runs many such reads as `step`s on the replicas.
//! `having` filters the complete groups. `statistics` weighs the terms of a text search,
//! and `search_rounds` repeats a ranked search whose replicas leave its best rows uncertain.

mod aggregate;
mod aggregator;
mod cell_info;
mod client_addresses;
mod columns;
mod deadline;
mod elements;
mod evaluate;
mod execute;
mod explain;
mod filter_cost;
mod groups;
mod having;
mod in_transaction;
mod literal;
mod name;
mod paging;
mod prepare;
mod read_stats;
mod scan;
mod search_rounds;
mod selector;
mod sink;
mod sort;
mod static_rows;
mod statistics;
mod step;
mod step_message;
mod transactional;

use std::sync::{Arc, OnceLock};

use aggregate::{Aggregates, Grouping};
use columns::NeededColumns;
use cql_lite::wire::ColumnSpec;
use elements::ElementSelector;
use having::Having;
use helenus_request::error::Result;
use helenus_request::workload::StatementStats;
use helenus_schema::{ColumnKind, Table};
use helenus_storage::model::{KeyspaceId, PartitionKey};
use scan::ScanLimit;
use selector::Selector;
use sort::{SortColumn, SortKey};

use super::restriction::{ColumnRef, PartitionRestriction, Restrictions, read_partition_keys};
use super::row::RowProjection;
use super::term::{Environment, Term};

pub(crate) use evaluate::{collection_element, list_index, udt_field};
pub(crate) use execute::SelectExecution;
pub(crate) use explain::explain;
pub(crate) use filter_cost::metered_error;
pub(crate) use in_transaction::{TransactionRead, VariableRow};
pub(crate) use prepare::prepare;
pub use statistics::TextStatisticsRequest;
pub use step::{AggregateMetrics, register_verbs, validate_partial_aggregate};
pub use step_message::{AggregateRequest, AggregateResponse};

/// The feature level from which partial aggregates check for overflow and resolve aliases, and a
/// paging state records that a partition has rows.
const QUERY_LEVEL: u32 = 5;

/// A planned SELECT.
#[derive(Debug)]
pub(crate) struct SelectPlan {
    /// The CQL text.
    text: Arc<str>,
    /// The statistics that executions add their row counts to.
    pub(crate) stats: OnceLock<Arc<StatementStats>>,
    /// The table.
    pub(crate) table: Arc<Table>,
    /// The id of a stored table's keyspace, once an execution has looked it up.
    keyspace: OnceLock<KeyspaceId>,
    /// The names and types of the result columns.
    pub(crate) columns: Vec<ColumnSpec>,
    /// The columns that the read needs.
    projection: RowProjection,
    /// The selectors evaluated for each row or group.
    selectors: Vec<Selector>,
    /// The selectors on collections of which the query needs no other elements.
    element_selectors: Vec<ElementSelector>,
    /// The selected columns, if every selector is a plain column.
    plain_columns: Option<Vec<ColumnRef>>,
    /// The work units to charge for each unit that the read spends, so that a wide selection yields
    /// after fewer rows.
    row_weight: u64,
    /// Present if there are aggregates, groups or top rows.
    aggregates: Option<Arc<Aggregates>>,
    scan_limit: Option<ScanLimit<Term, Term>>,
    bypass_cache: bool,
    /// Whether the query may read at another consistency level than the requested one.
    adjusts_consistency: bool,
    /// The columns whose BM25 scores are selected.
    scored_columns: Vec<ColumnRef>,
    pub(crate) restrictions: Restrictions,
    distinct: bool,
    /// Whether the statement has `ALLOW FILTERING`, even if it needs no filtering.
    pub(crate) allow_filtering: bool,
    /// The JSON keys, for `SELECT JSON`.
    json_keys: Option<Vec<String>>,
    limit: Option<Term>,
    per_partition_limit: Option<Term>,
    /// Whether rows are read in reverse clustering order.
    reversed: bool,
    /// The columns by which rows from several partitions are sorted. With `ANN OF` or `BM25`, the
    /// sort key is the score of the column.
    sort: Option<Vec<SortColumn>>,
}

impl SelectPlan {
    /// Whether there is a GROUP BY.
    pub(crate) fn has_groups(&self) -> bool {
        matches!(self.grouping(), Some(Grouping::PrimaryKey | Grouping::Hash))
    }

    fn grouping(&self) -> Option<Grouping> {
        self.aggregates.as_ref().map(|aggregates| aggregates.grouping)
    }

    /// Returns whether one node may compute partial groups for another at `feature_level`.
    fn can_delegate(&self, feature_level: u32) -> bool {
        // A step sends only the filter of its read, which must then be the query's whole filter.
        !self.filters_static_rows()
            && self.aggregates.as_ref().is_some_and(|plan| plan.suits_peers(feature_level))
    }

    fn having(&self) -> Option<&Having> {
        self.aggregates.as_ref()?.having.as_ref()
    }

    /// Returns whether `ORDER BY` refers to result columns.
    fn sorts_groups(&self) -> bool {
        self.sort.iter().flatten().any(|column| matches!(column.key, SortKey::Output(_)))
    }

    /// Returns whether the query groups or sorts by something other than the primary key.
    pub(crate) fn is_analytical(&self) -> bool {
        matches!(self.grouping(), Some(Grouping::Hash | Grouping::Top)) || self.sorts_groups()
    }

    /// Returns whether the coordinator sorts the rows.
    pub(crate) fn is_sorted(&self) -> bool {
        self.sort.is_some()
    }

    /// Returns whether the result is one page of any size, because its first row depends on all of
    /// the input.
    fn is_single_page(&self) -> bool {
        self.sort.is_some() || self.grouping().is_some_and(|g| g != Grouping::PrimaryKey)
    }

    /// Returns the columns whose clear values the statement compares with its own operands: those
    /// in restrictions, in `ANN OF`, in `BM25` and in a function of `GROUP BY`. Hash groups and top rows are
    /// sorted by their keys, so those count too.
    pub(crate) fn probed_columns(&self) -> Vec<ColumnRef> {
        let Restrictions { partition, key_token_bounds, clustering, ranking, .. } =
            &self.restrictions;
        let mut probed = NeededColumns::default();
        if !matches!(partition, PartitionRestriction::None) || key_token_bounds.is_some() {
            let kind = ColumnKind::PartitionKey;
            for index in 0..self.table.partition_key.len() {
                probed.add(ColumnRef { kind, index });
            }
        }
        for index in clustering.iter().flat_map(|part| part.first_column..part.end()) {
            probed.add(ColumnRef { kind: ColumnKind::Clustering, index });
        }
        for column in
            self.restrictions.filtered_columns().chain(self.scored_columns.iter().copied())
        {
            probed.add(column);
        }
        for ordering in ranking.iter() {
            probed.add(ordering.column);
        }
        let is_sorted_by_key = matches!(self.grouping(), Some(Grouping::Hash | Grouping::Top));
        for part in self.aggregates.iter().flat_map(|aggregates| &aggregates.key) {
            if is_sorted_by_key || matches!(part.selector, Selector::Call(_)) {
                probed.add_selector(&part.selector);
            }
        }
        probed.columns
    }

    /// Returns whether the query selects partitions by key rather than by token range.
    pub(crate) fn selects_keys(&self) -> bool {
        matches!(self.restrictions.partition, PartitionRestriction::Keys(_))
    }

    /// Returns the partitions that the query names, which are none for a token range.
    pub(crate) fn listed_partitions(
        &self,
        environment: &Environment<'_>,
    ) -> Result<Vec<PartitionKey>> {
        match &self.restrictions.partition {
            PartitionRestriction::Keys(parts) => {
                read_partition_keys(&self.table, parts, self.restrictions.dialect, environment)
            }
            PartitionRestriction::None | PartitionRestriction::Token(_) => Ok(Vec::new()),
        }
    }
}
