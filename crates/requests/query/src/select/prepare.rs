//! Validates and plans `SELECT`. The order of the checks and their messages match Cassandra.

use std::sync::Arc;

use cql_lite::ast::{self, Direction, Selection};
use cql_lite::types::CqlType;
use cql_lite::wire::ColumnSpec;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, KeyspaceKind, Table, TableSource};

use super::SelectPlan;
use super::aggregate::{Aggregates, Grouping};
use super::columns::NeededColumns;
use super::elements::element_selectors;
use super::scan::ScanLimit;
use super::selector::{Selector, SelectorCompiler, has_alias, resolve_alias};
use super::sort::{SortColumn, SortKey};
use crate::names::column_spec;
use crate::restriction::{
    ColumnRef, IndexUsage, RankedOrdering, Restrictions, RestrictionsBuilder, find_column,
    has_index_limits, without_excluded_indexes,
};
use crate::row::RowProjection;
use crate::term::{Receiver, Term, TermCompiler};

/// A selection whose planning has this cost, in nanoseconds, takes about as long to evaluate as a
/// row takes to read. That is 32 columns or two function calls.
const PLANNING_COST_PER_WEIGHT: usize = 12_000;
/// Formatting a column as JSON counts like a function call.
const JSON_COLUMN_COST: usize = 4_000;

/// Plans a `SELECT`. `text` is the full statement text.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &ast::Select,
    text: &Arc<str>,
) -> Result<SelectPlan> {
    let initial_cost = compiler.meter.cost();
    let (outputs, names) = compile_selection(compiler, table, statement)?;
    let json_cost = if statement.json { JSON_COLUMN_COST * outputs.len() } else { 0 };
    let selection_cost = compiler.meter.cost() - initial_cost + json_cost;
    // Relations and the elements of GROUP BY and ORDER BY are matched by linear searches.
    let clauses = statement.relations.len() + statement.group_by.len() + statement.order_by.len();
    compiler.meter.charge(2 * clauses * (clauses + outputs.len()))?;
    let only_static = selects_only_static(&outputs);
    let restrictions = compile_restrictions(compiler, table, statement, only_static)?;
    if statement.distinct {
        check_distinct(table, statement, &outputs, &restrictions)?;
    }
    let mut selectors = SelectorCompiler::new(compiler, table, statement.allow_filtering);
    let mut aggregates = Aggregates::compile(&mut selectors, statement, &outputs, &restrictions)?;
    let grouping = aggregates.as_ref().map(|aggregates| aggregates.grouping);
    if statement.per_partition_limit.is_some() && grouping == Some(Grouping::Single) {
        return Err(Error::invalid("PER PARTITION LIMIT is not allowed with aggregate queries."));
    }
    let selection = (outputs.as_slice(), names.as_slice());
    let (reversed, sort) =
        plan_ordering(&mut selectors, statement, selection, &restrictions, &mut aggregates)?;
    if restrictions.index_usage == IndexUsage::Partial && !statement.allow_filtering {
        return Err(Error::filtering_required());
    }
    let limit = limit_term(compiler, statement.limit.as_ref(), "[limit]")?;
    let per_partition_limit =
        limit_term(compiler, statement.per_partition_limit.as_ref(), "[per_partition_limit]")?;
    let is_scan = table.source == TableSource::Stored && !restrictions.partition.selects_keys();
    let scan_limit = compile_scan_limit(compiler, statement, aggregates.as_ref(), is_scan)?;
    if let Some(timeout) = &statement.timeout {
        compiler.compile_timeout(timeout)?;
    }
    let mut needed_columns = NeededColumns::of(&outputs);
    let mut compared_columns: Vec<_> = restrictions.filtered_columns().collect();
    for sort in sort.iter().flatten() {
        if let SortKey::Column(column) = sort.key {
            compared_columns.push(column);
        }
    }
    for column in &compared_columns {
        needed_columns.add(*column);
    }
    // Aggregates bind their own terms.
    let element_selectors = if aggregates.is_none() {
        element_selectors(&outputs, compared_columns)
    } else {
        Vec::new()
    };
    let inputs = aggregates.iter().flat_map(Aggregates::inputs);
    for input in inputs.chain(aggregates.iter().flat_map(Aggregates::having_selectors)) {
        needed_columns.add_selector(input);
    }
    if aggregates.is_some() && !needed_columns.scored_columns.is_empty() {
        return Err(Error::invalid(
            "The score of BM25 cannot be combined with aggregates, GROUP BY or an ORDER BY that \
             sorts the table; use ORDER BY BM25(…), or only the restriction BM25(…) > 0",
        ));
    }
    let plain_columns = outputs
        .iter()
        .map(|output| match output {
            Selector::Column { column, .. } => Some(*column),
            _ => None,
        })
        .collect();
    Ok(SelectPlan {
        stats: Default::default(),
        keyspace: Default::default(),
        columns: result_columns(table, statement.json, &outputs, &names),
        projection: RowProjection::new(
            table,
            &needed_columns.columns,
            &needed_columns.metadata_columns,
        ),
        scored_columns: needed_columns.scored_columns,
        element_selectors,
        plain_columns,
        row_weight: 1 + (selection_cost / PLANNING_COST_PER_WEIGHT) as u64,
        json_keys: statement.json.then(|| names.iter().map(|name| json_name(name)).collect()),
        text: Arc::clone(text),
        table: Arc::clone(table),
        allow_filtering: statement.allow_filtering,
        selectors: outputs,
        aggregates: aggregates.map(Arc::new),
        scan_limit,
        bypass_cache: statement.bypass_cache,
        adjusts_consistency: restrictions.ranking.is_some()
            || table.is_transactional()
            || table.is_view(),
        restrictions,
        distinct: statement.distinct,
        limit,
        per_partition_limit,
        reversed,
        sort,
    })
}

/// Returns whether the rows are read in reverse, and the columns that the coordinator sorts them by.
/// An order that needs neither, but a search for the top rows, becomes the `aggregates` of the query.
fn plan_ordering(
    selectors: &mut SelectorCompiler<'_, '_>,
    statement: &ast::Select,
    (outputs, names): (&[Selector], &[String]),
    restrictions: &Restrictions,
    aggregates: &mut Option<Aggregates>,
) -> Result<(bool, Option<Vec<SortColumn>>)> {
    let grouping = aggregates.as_ref().map(|aggregates| aggregates.grouping);
    let can_sort_groups = statement.allow_filtering
        && grouping.is_some()
        && !statement.order_by.is_empty()
        && restrictions.ranking.is_none();
    let can_sort_rows = statement.allow_filtering
        && grouping.is_none()
        && !statement.distinct
        && statement.per_partition_limit.is_none();
    let has_groups_within_partitions = aggregates.as_ref().is_some_and(|a| !a.key.is_empty());
    Ok(match compile_ordering(selectors.table, statement, restrictions) {
        Err(_) if can_sort_rows => {
            let top = Aggregates::top_rows(selectors, statement, outputs, restrictions)?;
            *aggregates = Some(top);
            (false, None)
        }
        ordering if !can_sort_groups => ordering?,
        Ok(ordering) if grouping != Some(Grouping::Hash) => ordering,
        _ if statement.per_partition_limit.is_some() && has_groups_within_partitions => {
            return Err(Error::invalid(
                "PER PARTITION LIMIT cannot be combined with an ORDER BY that sorts groups; select \
                 one partition and use LIMIT, or remove PER PARTITION LIMIT",
            ));
        }
        _ => (false, Some(compile_group_ordering(statement, outputs, names)?)),
    })
}

/// Compiles the `WHERE` clause, a ranked ordering and the index hints.
fn compile_restrictions(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    statement: &ast::Select,
    only_static: bool,
) -> Result<Restrictions> {
    for names in [&statement.included_indexes, &statement.excluded_indexes].into_iter().flatten() {
        // Hints are matched by linear searches, and the table may be copied.
        let searched = table.indexes.len() + statement.relations.len();
        compiler.meter.charge(20 * names.len() * searched + 100 * table.column_count())?;
    }
    let table = without_excluded_indexes(table, statement)?;
    let mut builder = RestrictionsBuilder::new(&table, None, statement.allow_filtering);
    for relation in &statement.relations {
        builder.add(compiler, relation)?;
    }
    builder.ranking = RankedOrdering::compile(compiler, &table, &statement.order_by)?;
    let keyspace = compiler.schema.keyspace(&table.keyspace);
    let implicit_filtering =
        keyspace.is_some_and(|keyspace| keyspace.kind == KeyspaceKind::Virtual);
    builder.dialect = compiler.dialect;
    let mut restrictions = builder.finish(only_static, implicit_filtering)?;
    restrictions.include_indexes(statement.included_indexes.as_deref().unwrap_or_default())?;
    Ok(restrictions)
}

/// Quotes names that contain upper-case letters inside the JSON key, as Cassandra does.
fn json_name(name: &str) -> String {
    if name.chars().any(char::is_uppercase) { format!("\"{name}\"") } else { name.to_owned() }
}

fn compile_selection(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    statement: &ast::Select,
) -> Result<(Vec<Selector>, Vec<String>)> {
    let list = match &statement.selection {
        Selection::All => {
            for column in table.columns() {
                compiler.charge_node(&column.name, &column.ty)?;
            }
            let (outputs, names) = ColumnRef::all(table)
                .filter(|(_, definition)| !table.is_hidden(definition))
                .map(|(column, Column { name, ty, .. })| {
                    (Selector::Column { column, ty: ty.clone() }, name.clone())
                })
                .unzip();
            return Ok((outputs, names));
        }
        Selection::List(list) => list,
    };
    let mut selectors = SelectorCompiler::new(compiler, table, statement.allow_filtering);
    let mut outputs = Vec::with_capacity(list.len());
    let mut names = Vec::with_capacity(list.len());
    for selected in list {
        let output = selectors.compile(&selected.selector, None)?;
        names.push(match &selected.alias {
            Some(alias) => alias.name.clone(),
            None => selectors.column_name(&selected.selector).to_string(),
        });
        outputs.push(output);
    }
    Ok((outputs, names))
}

fn result_columns(
    table: &Table,
    json: bool,
    outputs: &[Selector],
    names: &[String],
) -> Vec<ColumnSpec> {
    if json {
        return vec![column_spec(table, "[json]", CqlType::Text)];
    }
    outputs.iter().zip(names).map(|(output, name)| column_spec(table, name, output.ty())).collect()
}

fn selects_only_static(outputs: &[Selector]) -> bool {
    let columns = NeededColumns::of(outputs).columns;
    let selects = |kind| columns.iter().any(|column| column.kind == kind);
    selects(ColumnKind::Static) && !selects(ColumnKind::Clustering) && !selects(ColumnKind::Regular)
}

fn check_distinct(
    table: &Table,
    statement: &ast::Select,
    outputs: &[Selector],
    restrictions: &Restrictions,
) -> Result<()> {
    if restrictions.restricts_clustering || restrictions.restricts_regular {
        return Err(Error::invalid(
            "SELECT DISTINCT with WHERE clause only supports restriction by partition key and/or \
             static columns.",
        ));
    }
    let needed_columns = NeededColumns::of(outputs);
    let name = |column: &ColumnRef| column.definition(table).map_or("", |column| &column.name);
    let is_disallowed =
        |column: &&ColumnRef| matches!(column.kind, ColumnKind::Clustering | ColumnKind::Regular);
    if let Some(column) = needed_columns.columns.iter().find(is_disallowed) {
        return Err(Error::invalid(format!(
            "SELECT DISTINCT queries must only request partition key columns and/or static columns \
             (not {})",
            name(column)
        )));
    }
    // Each row represents a partition, so a range query must select the whole partition key.
    for (index, column) in table.partition_key.iter().enumerate() {
        let column_ref = ColumnRef { kind: ColumnKind::PartitionKey, index };
        if !restrictions.partition.selects_keys() && !needed_columns.columns.contains(&column_ref) {
            return Err(Error::invalid(format!(
                "SELECT DISTINCT queries must request all the partition key columns (missing {})",
                column.name
            )));
        }
    }
    if statement.per_partition_limit.is_some() {
        return Err(Error::invalid(
            "PER PARTITION LIMIT is not allowed with SELECT DISTINCT queries",
        ));
    }
    Ok(())
}

fn compile_scan_limit(
    compiler: &mut TermCompiler<'_>,
    statement: &ast::Select,
    aggregates: Option<&Aggregates>,
    is_scan: bool,
) -> Result<Option<ScanLimit<Term, Term>>> {
    let Some(limit) = &statement.scan_limit else { return Ok(None) };
    let requirement = match aggregates.map(|aggregates| aggregates.grouping) {
        None | Some(Grouping::Top) => "require aggregates or GROUP BY",
        Some(_) if !is_scan => "sample partitions, so they require a token range of a stored table",
        Some(_) => {
            let mut compile = |name, ty| compiler.compile(limit.term(), &Receiver::new(name, ty));
            return Ok(Some(match limit {
                ast::ScanLimit::Sample(_) => {
                    ScanLimit::Sample(compile("[sample]", CqlType::Double)?)
                }
                ast::ScanLimit::Time(_) => {
                    ScanLimit::Time(compile("[time_limit]", CqlType::Duration)?)
                }
            }));
        }
    };
    Err(Error::invalid(format!("USING SAMPLE and USING TIME LIMIT {requirement}")))
}

/// Compiles an `ORDER BY` clause whose elements are columns of the result.
fn compile_group_ordering(
    statement: &ast::Select,
    outputs: &[Selector],
    names: &[String],
) -> Result<Vec<SortColumn>> {
    let list = match &statement.selection {
        Selection::List(list) => list.as_slice(),
        Selection::All => &[],
    };
    let compile = |ordering: &ast::Ordering| {
        let syntax = &ordering.selector;
        let text = ordering.selector.to_string();
        let by_name = match syntax {
            ast::Selector::Column(name) => (list.iter().position(|item| has_alias(item, name)))
                .or_else(|| names.iter().position(|other| other == name.as_str())),
            _ => None,
        };
        let index =
            by_name.or_else(|| list.iter().position(|item| item.selector.to_string() == text));
        let Some((index, output)) = index.and_then(|index| Some((index, outputs.get(index)?)))
        else {
            return Err(Error::invalid(format!(
                "Cannot order groups by {text}, which is not selected; add it to the selection"
            )));
        };
        let descending = ordering.direction == Direction::Descending;
        Ok(SortColumn { key: SortKey::Output(index), ty: output.ty(), descending })
    };
    statement.order_by.iter().map(compile).collect()
}

fn compile_ordering(
    table: &Table,
    statement: &ast::Select,
    restrictions: &Restrictions,
) -> Result<(bool, Option<Vec<SortColumn>>)> {
    if statement.order_by.is_empty() {
        return Ok((false, None));
    }
    if let Some(ordering) = &restrictions.ranking {
        let key = SortKey::Column(ordering.column);
        return Ok((false, Some(vec![SortColumn { key, ty: CqlType::Float, descending: true }])));
    }
    if restrictions.index_usage != IndexUsage::None
        && has_index_limits(statement.allow_filtering, restrictions.dialect)
    {
        return Err(Error::invalid(
            "ORDER BY with 2ndary indexes is not supported, except for ANN queries.",
        ));
    }
    if !restrictions.partition.selects_keys() {
        return Err(Error::invalid(
            "ORDER BY is only supported when the partition key is restricted by an EQ or an IN.",
        ));
    }
    let mut reversed = None;
    let mut sort = Vec::new();
    let mut next_column = 0;
    let selectors: Vec<&ast::Selector> = (statement.order_by.iter())
        .map(|ordering| resolve_alias(table, statement, &ordering.selector))
        .collect();
    for (ordering, selector) in statement.order_by.iter().zip(&selectors) {
        let ast::Selector::Column(name) = selector else {
            return Err(Error::invalid(format!(
                "ORDER BY {} requires ALLOW FILTERING, and cannot be combined with DISTINCT or \
                 PER PARTITION LIMIT",
                ordering.selector
            )));
        };
        let (column, definition) = find_column(table, name.as_str())?;
        if column.kind != ColumnKind::Clustering {
            return Err(Error::invalid(format!(
                "Order by is currently only supported on the clustered columns of the PRIMARY KEY, \
                 got {}",
                definition.name
            )));
        }
        if sort.iter().any(
            |earlier: &SortColumn| matches!(earlier.key, SortKey::Column(other) if other == column),
        ) {
            continue;
        }
        while next_column < column.index
            && restrictions.has_equality(ColumnRef { index: next_column, ..column })
        {
            next_column += 1;
        }
        if column.index != next_column {
            return Err(Error::invalid(
                "Order by currently only supports the ordering of columns following their declared \
                 order in the PRIMARY KEY",
            ));
        }
        next_column += 1;
        // As in Cassandra, a repeated column keeps its first place and takes its last direction.
        let last = statement.order_by.iter().zip(&selectors).rfind(|(_, other)| *other == selector);
        let descending = last.map_or(ordering, |(last, _)| last).direction == Direction::Descending;
        let is_reversed = descending != definition.descending;
        if reversed.is_some_and(|reversed| reversed != is_reversed) {
            return Err(Error::invalid("Unsupported order by relation"));
        }
        reversed = Some(is_reversed);
        sort.push(SortColumn {
            key: SortKey::Column(column),
            ty: definition.ty.clone(),
            descending,
        });
    }
    let sort = restrictions.partition.has_in().then_some(sort);
    Ok((reversed.unwrap_or_default(), sort))
}

fn limit_term(
    compiler: &mut TermCompiler<'_>,
    term: Option<&ast::Term>,
    name: &str,
) -> Result<Option<Term>> {
    let receiver = Receiver::new(name, CqlType::Int);
    term.map(|term| compiler.compile(term, &receiver)).transpose()
}
