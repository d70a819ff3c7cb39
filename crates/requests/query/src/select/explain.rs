//! `EXPLAIN SELECT`: describes a bound read and its route.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::types::names::maybe_quote;
use cql_lite::wire::ResponseWriter;
use helenus_cluster::placement::Placement;
use helenus_consensus::remove_filter_for_paxos;
use helenus_coordinator::Partition;
use helenus_coordinator::read::ReadReplica;
use helenus_request::error::Result;
use helenus_schema::{Column, ColumnKind, TableSource, ViewMapping};
use helenus_storage::index::Similarity;
use helenus_storage::model::{PartitionBound, PositionRange};
use helenus_storage::{Partitions, RowSelection};

use super::SelectPlan;
use super::aggregate::Grouping;
use super::execute::{
    BoundSelect, aggregates_in_parts, evaluate_scan_limit, limit_value, read_params,
};
use super::scan::ScanLimit;
use super::selector::Selector;
use crate::bindings::Bindings;
use crate::explain::{
    Explanation, LISTED_MAX, ROUTING_COST, count, describe_key, describe_slice, node_name,
    placement,
};
use crate::guardrails::statement::check_select;
use crate::masks::ColumnMasks;
use crate::names::table_name;
use crate::request::{Request, check_read_consistency};
use crate::restriction::{Filter, RankedBy, find_column};
use crate::term::Environment;

const ON_POINTERS: &str = "on the view's keys, before any base row is read";

/// A `SELECT` that is being explained.
struct SelectExplainer<'a> {
    request: &'a Request<'a>,
    plan: &'a SelectPlan,
    bound: BoundSelect,
    /// The filters that an index serves, with its name.
    indexed: Vec<(&'a Filter, &'a str)>,
    unindexed: Vec<&'a Filter>,
}

/// Adds the rows that explain `plan` to `out`. `writer` receives only warnings.
pub(crate) fn explain(
    request: &Request<'_>,
    plan: &SelectPlan,
    bindings: &Bindings<'_>,
    masks: Option<Arc<ColumnMasks>>,
    writer: &mut ResponseWriter<'_>,
    out: &mut Explanation,
) -> Result<()> {
    let consistency = request.options.consistency;
    check_read_consistency(consistency)?;
    let limits = &request.services.guardrails.limits;
    if let Err(error) = check_select(limits, plan, consistency, writer) {
        out.push("rejected", error.message);
    }
    let environment = request.environment(bindings);
    let masked = masks.as_ref().map_or_default(|masks| masked_names(plan, masks));
    let mut bound = BoundSelect::new(request, plan, &environment, masks, writer)?;
    if !plan.table.is_view() {
        remove_filter_for_paxos(&mut bound.command, bound.consistency);
    }
    // Slices do not affect the route, and each subread would copy them.
    let slices = std::mem::take(&mut bound.command.slices);
    // The replicas of a view hold no cells to filter.
    let is_pushed_down =
        matches!(bound.command.selection, RowSelection::Filter(_)) && !plan.table.is_view();
    let mut indexed = Vec::new();
    let mut unindexed = Vec::new();
    for filter in &plan.restrictions.filters {
        match filter.searched_index(&environment, plan.restrictions.dialect)? {
            // A reversed read searches no index.
            Some(index) if is_pushed_down && !plan.reversed => indexed.push((filter, index)),
            _ => unindexed.push(filter),
        }
    }
    let explainer = SelectExplainer { request, plan, bound, indexed, unindexed };

    out.push("statement", format!("SELECT from {}", table_name(&plan.table)));
    out.push("access", explainer.access());
    // The shell's `COPY TO` looks for this property.
    if !masked.is_empty() {
        out.push("masked", masked.join(", "));
    }
    if explainer.reads_nothing() {
        return Ok(());
    }
    let is_stored = plan.table.source == TableSource::Stored;
    if is_stored {
        let placement = placement(request, &plan.table)?;
        explainer.push_partitions(&placement, out)?;
        explainer.push_route(&placement, out)?;
    }
    explainer.push_slices(&slices, out)?;
    if is_stored {
        explainer.push_columns(out);
    }
    explainer.push_base(out);
    if is_stored && plan.bypass_cache {
        out.push("cache", "bypassed: the read adds no blocks to the block cache");
    }
    explainer.push_filters(is_pushed_down, out);
    explainer.push_result(&environment, out)?;
    if is_stored {
        explainer.push_advice(out);
    }
    Ok(())
}

/// Returns the selected columns of which the client gets substitutes.
fn masked_names(plan: &SelectPlan, masks: &ColumnMasks) -> Vec<String> {
    let mut columns = Vec::new();
    let mut pending = Vec::from_iter(&plan.selectors);
    while let Some(selector) = pending.pop() {
        if let Selector::Column { column, .. } = selector {
            columns.push(*column);
        }
        pending.extend(selector.operands());
    }
    masks.names_among(&plan.table, &columns).into_iter().map(maybe_quote).collect()
}

impl SelectExplainer<'_> {
    fn is_range_read(&self) -> bool {
        matches!(self.bound.command.partitions, Partitions::Range { .. })
    }

    fn is_whole_table(&self) -> bool {
        matches!(
            self.bound.command.partitions,
            Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max }
        )
    }

    fn reads_nothing(&self) -> bool {
        !self.is_range_read() && self.bound.command.partitions.keys().is_empty()
    }

    fn access(&self) -> String {
        if self.reads_nothing() {
            return "none: no row can satisfy the restrictions".to_owned();
        }
        if self.plan.table.source == TableSource::Virtual {
            return "virtual table, computed from live state".to_owned();
        }
        let method = match self.plan.restrictions.ranking.as_ref().map(|ordering| &ordering.by) {
            Some(RankedBy::Text(_)) => "text search in",
            Some(RankedBy::Vector(..)) => "vector search in",
            None if !self.indexed.is_empty() => "index search in",
            None if self.is_range_read() => "scan of",
            None => "read of",
        };
        if self.is_whole_table() {
            return format!("{method} the whole table");
        }
        if self.is_range_read() {
            return format!("{method} a token range");
        }
        format!("{method} {}", count(self.bound.command.partitions.keys().len(), "partition"))
    }

    /// Lists the partitions or token ranges with their replicas.
    fn push_partitions(&self, placement: &Placement, out: &mut Explanation) -> Result<()> {
        let partitions = &self.bound.command.partitions;
        let Partitions::Range { start, end } = partitions else {
            for key in partitions.keys().iter().take(LISTED_MAX) {
                out.push("partition", describe_key(&self.plan.table, key)?);
                out.push_replicas(self.request, placement, placement.replicas(key.token.0));
            }
            out.end_list("partition", partitions.keys().len());
            return Ok(());
        };
        let mut total = 0;
        for range in placement.ranges() {
            let (low, high) = range.bounds();
            let low = low.max(start.clone());
            let high = high.min(end.clone());
            if low >= high {
                continue;
            }
            total += 1;
            if total <= LISTED_MAX {
                out.push("token range", describe_range(&low, &high));
                out.push_replicas(self.request, placement, &range.replicas);
            }
        }
        out.end_list("token range", total);
        Ok(())
    }

    /// Adds the consistency level and the nodes that the coordinator would contact.
    fn push_route(&self, placement: &Placement, out: &mut Explanation) -> Result<()> {
        let BoundSelect { command, progress, consistency, page_size } = &self.bound;
        let consistency = *consistency;
        let coordinator = &self.request.services.coordinator;
        let keyspace = self.request.keyspace_id(&self.plan.table)?;
        self.request.meter.charge(ROUTING_COST * command.partitions.keys().len())?;
        out.push_consistency(consistency, &placement.block_for(consistency));
        if consistency.is_serial()
            && !self.plan.table.is_view()
            && let Some(key) = command.partitions.keys().first()
        {
            let partition = Partition { keyspace, table: command.table, key: key.clone() };
            let quorum = self.request.services.paxos.explain(&partition, consistency);
            let Some(quorum) = out.if_available(quorum)? else { return Ok(()) };
            out.push_paxos(quorum);
            if !quorum.is_only_voter {
                return Ok(());
            }
        }
        if aggregates_in_parts(self.plan, command) {
            let ranges = coordinator.read_planner().plan_scan(keyspace, consistency, command);
            let Some(ranges) = out.if_available(ranges)? else { return Ok(()) };
            let replicas = ranges.iter().flat_map(|range| range.replicas.iter());
            let nodes: BTreeSet<_> = replicas.map(|replica| replica.host_id).collect();
            let splits = count(ranges.len(), "split");
            let nodes =
                if nodes.is_empty() { "this node".to_owned() } else { count(nodes.len(), "node") };
            out.push("route", format!("{splits}, aggregated in parallel steps on {nodes}"));
            return Ok(());
        }
        let params = read_params(self.plan, progress, consistency, *page_size);
        let subreads = coordinator.read_planner().explain_read(keyspace, command, &params);
        let Some(subreads) = out.if_available(subreads)? else { return Ok(()) };
        let subreads = subreads.unwrap_or_default();
        let Some(first) = subreads.first() else {
            out.push("route", "this node reads alone");
            return Ok(());
        };
        let replicas = &first.contacts.replicas;
        let (contacted, spares) = replicas.split_at(first.contacts.block_for.min(replicas.len()));
        let mut text = format!("asks {}", node_names(placement, contacted));
        if !spares.is_empty() {
            text = format!("{text}; spare: {}", node_names(placement, spares));
        }
        if subreads.len() > 1 {
            text = format!("{} subreads; the first {text}", subreads.len());
        }
        out.push("route", text);
        Ok(())
    }

    fn push_slices(&self, slices: &[PositionRange], out: &mut Explanation) -> Result<()> {
        let table = &self.plan.table;
        if !table.has_declared_clustering() {
            return Ok(());
        }
        if self.bound.command.distinct {
            out.push("rows", "one for each partition");
            return Ok(());
        }
        for slice in slices.iter().take(LISTED_MAX) {
            out.push("rows", describe_slice(table, slice)?);
        }
        out.end_list("rows", slices.len());
        if self.plan.restrictions.ranking.is_none() {
            let is_reversed = self.bound.command.reversed;
            let mut columns = Vec::new();
            for column in &table.clustering {
                let direction = if column.descending == is_reversed { "ASC" } else { "DESC" };
                columns.push(format!("{} {direction}", maybe_quote(&column.name)));
            }
            let order = if is_reversed { "against clustering order" } else { "clustering order" };
            out.push("order", format!("{} ({order})", columns.join(", ")));
        }
        Ok(())
    }

    /// Lists the static and regular columns whose values a scan reads.
    fn push_columns(&self, out: &mut Explanation) {
        let table = &self.plan.table;
        let is_search = !self.indexed.is_empty() || self.plan.restrictions.ranking.is_some();
        if !self.is_range_read() || is_search || table.is_view() {
            return;
        }
        let columns = table.statics.iter().chain(&table.regulars);
        let read = columns.filter(|column| self.bound.command.columns.contains(column.id));
        let names: Vec<_> = read.map(|column| maybe_quote(&column.name)).collect();
        if names.is_empty() {
            out.push("columns", "only the primary key");
        } else {
            let total = table.statics.len() + table.regulars.len();
            let share = format!("{} of {total} outside the primary key", names.len());
            out.push("columns", format!("{} ({share})", names.join(", ")));
        }
    }

    /// Says where the rows of a materialized view come from.
    fn push_base(&self, out: &mut Explanation) {
        let table = &self.plan.table;
        let Some(view) = &table.view else { return };
        let base = format!("{}.{}", maybe_quote(&table.keyspace), maybe_quote(&view.base));
        let mut text = format!("the view holds only keys; each row is read from {base}");
        if self.bound.consistency.is_serial() && !self.is_range_read() {
            text.push_str(", after completing its transactions");
        }
        out.push("base", text);
        if let Some(mapping) = self.request.schema.view_mapping(table.id) {
            let filtered = mapping.filter().map_or(&[][..], |filter| &filter.columns[..]);
            let is_filtered = |column: &&Column| filtered.contains(&column.id);
            let is_read = |column: &&Column| {
                self.bound.command.columns.contains(column.id)
                    || mapping.key_column() == Some(*column)
                    || is_filtered(column)
            };
            let cells = || mapping.base.statics.iter().chain(&mapping.base.regulars);
            match column_names(cells().filter(is_read)).as_str() {
                "" => out.push("columns", "only whether the base row exists"),
                names => out.push("columns", format!("{names} of the base row")),
            }
            if !filtered.is_empty() {
                let names = column_names(cells().filter(is_filtered));
                out.push("filter", format!("the view's restriction of {names}, on each base row"));
            }
        }
        if let Err(error) = self.request.services.coordinator.check_view_built(table.id) {
            out.push("rejected", error.message);
        }
    }

    fn is_on_pointers(&self, filter: &Filter) -> bool {
        self.plan.table.is_view()
            && filter.column.kind.is_key()
            && matches!(self.bound.command.selection, RowSelection::Filter(_))
    }

    /// Returns whether the query names partitions of a view that has all the columns that it reads.
    fn is_served_by(&self, mapping: &ViewMapping) -> bool {
        let table = &self.plan.table;
        let restrictions = &self.plan.restrictions;
        let reference = |column: &Column| Some(find_column(table, &column.name).ok()?.0);
        let is_listed = |column: &Column| {
            let Some(column) = reference(column) else { return false };
            restrictions.has_equality(column)
                || restrictions.filters.iter().any(|f| f.column == column && f.lists_values())
        };
        let is_missing = |column: &Column| {
            self.bound.command.columns.contains(column.id)
                && mapping.view.column_by_id(column.id).is_none()
        };
        mapping.view.partition_key.iter().all(is_listed)
            && !table.statics.iter().chain(&table.regulars).any(is_missing)
    }

    /// Proposes the views that avoid a scan. Returns whether one is certain to have all rows.
    fn push_view_advice(&self, out: &mut Explanation) -> bool {
        let views = self.request.schema.views_of(self.plan.table.id).iter();
        let mut has_complete_view = false;
        for mapping in views.filter(|mapping| self.is_served_by(mapping)).take(LISTED_MAX) {
            let view = &mapping.view;
            let key = column_names(view.partition_key.iter());
            let mut text = format!("the view {} is partitioned by {key}", table_name(view));
            let omits_nulls = mapping
                .key_column()
                .is_some_and(|column| view.clustering.iter().any(|other| other.id == column.id));
            match &view.view {
                Some(definition) if omits_nulls || !definition.restrictions.is_empty() => {
                    text =
                        format!("{text}, but has only the rows where {}", definition.where_clause);
                }
                _ => {
                    text.push_str("; query it instead");
                    has_complete_view = true;
                }
            }
            out.push("advice", text);
        }
        has_complete_view
    }

    fn push_filters(&self, is_pushed_down: bool, out: &mut Explanation) {
        if let Some(ordering) = &self.plan.restrictions.ranking {
            let score = match ordering.by {
                RankedBy::Vector(_, Similarity::Cosine) => "cosine similarity",
                RankedBy::Vector(_, Similarity::DotProduct) => "dot product similarity",
                RankedBy::Vector(_, Similarity::Euclidean) => "Euclidean similarity",
                RankedBy::Text(_) => "relevance",
            };
            let name = maybe_quote(&ordering.index_name);
            out.push("index", format!("{name} for {}, by {score}", ordering.operator()));
        }
        for (filter, index) in self.indexed.iter().take(LISTED_MAX) {
            out.push("index", format!("{} for {}", maybe_quote(index), filter.describe()));
        }
        out.end_list("index", self.indexed.len());
        let post_filter_place = if aggregates_in_parts(self.plan, &self.bound.command) {
            "in each aggregation step"
        } else {
            "on the coordinator"
        };
        let place = if is_pushed_down { "on the replicas" } else { post_filter_place };
        for filter in self.unindexed.iter().take(LISTED_MAX) {
            let mut place = if self.is_on_pointers(filter) { ON_POINTERS } else { place };
            if self.plan.filters_static_rows() && !filter.is_partition_level() {
                place = post_filter_place;
            }
            out.push("filter", format!("{}, {place}", filter.describe()));
        }
        out.end_list("filter", self.unindexed.len());
        let disjunctions = &self.plan.restrictions.disjunctions;
        for disjunction in disjunctions.iter().take(LISTED_MAX) {
            let reads = |kind| disjunction.leaves().any(|filter| filter.column.kind == kind);
            // Replicas test the static row apart from the other rows.
            let reads_both = reads(ColumnKind::Static)
                && (reads(ColumnKind::Clustering) || reads(ColumnKind::Regular));
            let is_post_filter = reads_both || self.plan.filters_static_rows();
            let mut place = if is_post_filter { post_filter_place } else { place };
            if disjunction.leaves().all(|filter| self.is_on_pointers(filter)) {
                place = ON_POINTERS;
            }
            out.push("filter", format!("{}, {place}", disjunction.map(Filter::describe)));
        }
        out.end_list("filter", disjunctions.len());
    }

    /// Adds the steps between the matching rows and the result.
    fn push_result(&self, environment: &Environment<'_>, out: &mut Explanation) -> Result<()> {
        let plan = self.plan;
        if let Some(grouping) = plan.grouping() {
            let (name, groups) = match grouping {
                Grouping::Single => ("aggregation", "one group"),
                Grouping::PrimaryKey => ("aggregation", "groups of adjacent rows"),
                Grouping::Hash => ("aggregation", "groups in a hash table"),
                Grouping::Top => ("sort", "the top rows in one page"),
            };
            let place = if aggregates_in_parts(plan, &self.bound.command) {
                "merged by the coordinator from partial results"
            } else {
                "computed by the coordinator from the rows"
            };
            out.push(name, format!("{groups}, {place}"));
        }
        if let Some(having) = plan.having() {
            out.push("having", format!("{}, on the coordinator", having.describe()));
        }
        match evaluate_scan_limit(plan, environment)? {
            Some(ScanLimit::Sample(fraction)) => {
                out.push("sample", format!("a random {fraction} of the token range"));
            }
            Some(ScanLimit::Time(time)) => {
                out.push("sample", format!("random parts of the token range, for {time:?}"));
            }
            None => {}
        }
        if plan.sort.is_some() {
            out.push("sort", "in the coordinator's memory; the result is one page");
        }
        let limits = [(&plan.per_partition_limit, "PER PARTITION LIMIT"), (&plan.limit, "LIMIT")];
        for (term, name) in limits {
            let rows = limit_value(term.as_ref(), name, environment)?;
            if rows != u64::MAX {
                out.push("limit", format!("{name} {rows}"));
            }
        }
        Ok(())
    }

    fn push_advice(&self, out: &mut Explanation) {
        let table = &self.plan.table;
        let is_searched = !self.indexed.is_empty() || self.plan.restrictions.ranking.is_some();
        let key: Vec<_> = table.partition_key.iter().map(|part| maybe_quote(&part.name)).collect();
        let key = key.join(" and ");
        if self.is_whole_table() && !is_searched {
            out.push("advice", format!("to avoid the scan, restrict {key} with = or IN"));
        } else if self.is_whole_table() && self.plan.restrictions.ranking.is_none() {
            out.push("advice", format!("to search only one partition, restrict {key} with ="));
        }
        let has_view = self.is_range_read() && !is_searched && self.push_view_advice(out);
        if self.unindexed.is_empty() && self.plan.restrictions.disjunctions.is_empty() {
            return;
        }
        out.push("advice", "the rows that a filter discards are still read, whatever the LIMIT");
        if self.is_range_read() && !table.is_view() && !has_view {
            let suggestions = self.unindexed.iter().take(LISTED_MAX);
            for statement in suggestions.filter_map(|filter| filter.suggest_index(table)) {
                out.push("advice", format!("if few rows match: {statement}"));
            }
        }
    }
}

fn column_names<'c>(columns: impl Iterator<Item = &'c Column>) -> String {
    columns.map(|column| maybe_quote(&column.name)).collect::<Vec<_>>().join(", ")
}

fn node_names(placement: &Placement, replicas: &[ReadReplica]) -> String {
    let names = replicas.iter().map(|replica| node_name(placement, replica.target.address));
    names.collect::<Vec<_>>().join(", ")
}

/// Formats a token range as an interval.
fn describe_range(start: &PartitionBound, end: &PartitionBound) -> String {
    let start = match start {
        PartitionBound::Min => "[min".to_owned(),
        PartitionBound::Max => "(max".to_owned(),
        PartitionBound::Before(token) => format!("[{}", token.0),
        PartitionBound::After(token) => format!("({}", token.0),
        PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => format!("[{}", key.token.0),
    };
    let end = match end {
        PartitionBound::Min => "min)".to_owned(),
        PartitionBound::Max => "max]".to_owned(),
        PartitionBound::Before(token) => format!("{})", token.0),
        PartitionBound::After(token) => format!("{}]", token.0),
        PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => format!("{}]", key.token.0),
    };
    format!("{start}, {end}")
}
