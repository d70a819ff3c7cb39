//! Validates and plans `SELECT`. The order of the checks and their messages match Cassandra.

use std::sync::Arc;

use cql_lite::ast::{self, Direction, Selection};
use cql_lite::types::CqlType;
use cql_lite::wire::ColumnSpec;

use crate::restriction::{
    ALLOW_FILTERING, ColumnRef, IndexUsage, Restrictions, RestrictionsBuilder, StatementKind,
    find_column,
};
use crate::row::RowProjection;
use crate::term::{Receiver, Term, TermCompiler};
use helenus_common::error::{Error, Result};
use helenus_schema::{ColumnKind, KeyspaceKind, Table};

use super::SelectPlan;
use super::aggregate::{Aggregates, group_key};
use super::columns::NeededColumns;
use super::selector::{Selector, SelectorCompiler};
use super::sort::SortColumn;

/// Plans a `SELECT`. `text` is the full statement text.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &ast::Select,
    text: &Arc<str>,
) -> Result<SelectPlan> {
    let (outputs, names, aggregate_count) = compile_selection(compiler, table, statement)?;
    let only_static = selects_only_static(table, &outputs);
    let mut builder =
        RestrictionsBuilder::new(table, StatementKind::Select, statement.allow_filtering);
    for relation in &statement.relations {
        builder.add(compiler, relation)?;
    }
    builder.add_orderings(compiler, &statement.order_by)?;
    let implicit_filtering = compiler
        .schema
        .keyspace(&table.keyspace)
        .is_some_and(|keyspace| keyspace.kind == KeyspaceKind::Virtual);
    let restrictions = builder.finish(only_static, implicit_filtering)?;
    if statement.distinct {
        check_distinct(table, statement, &outputs, &restrictions)?;
    }
    let mut selectors = SelectorCompiler::new(compiler, table);
    let group_by = group_key(&mut selectors, statement, &restrictions)?;
    let aggregates = (aggregate_count > 0 || group_by.is_some()).then_some(Aggregates { group_by });
    check_limits(statement, aggregates.as_ref())?;
    let (reversed, sort) = compile_ordering(table, statement, &restrictions)?;
    if restrictions.index_usage == IndexUsage::Partial && !statement.allow_filtering {
        return Err(Error::invalid(ALLOW_FILTERING));
    }
    let limit = limit_term(compiler, statement.limit.as_ref(), "[limit]")?;
    let per_partition_limit =
        limit_term(compiler, statement.per_partition_limit.as_ref(), "[per_partition_limit]")?;
    let mut needed_columns = NeededColumns::default();
    outputs.iter().for_each(|output| needed_columns.add_selector(output));
    restrictions.filters.iter().for_each(|filter| needed_columns.add(filter.column));
    sort.iter().flatten().for_each(|column| needed_columns.add(column.column));
    let group_by = aggregates.as_ref().and_then(|aggregates| aggregates.group_by.as_ref());
    group_by.into_iter().flatten().for_each(|selector| needed_columns.add_selector(selector));
    let plain_columns = outputs
        .iter()
        .map(|output| match output {
            Selector::Column { column, .. } => Some(*column),
            _ => None,
        })
        .collect();
    Ok(SelectPlan {
        stats: Default::default(),
        columns: result_columns(table, statement.json, &outputs, &names),
        projection: RowProjection::new(
            table,
            &needed_columns.columns,
            &needed_columns.metadata_columns,
        ),
        plain_columns,
        json_keys: statement.json.then(|| names.iter().map(|name| json_name(name)).collect()),
        text: Arc::clone(text),
        table: Arc::clone(table),
        allow_filtering: statement.allow_filtering,
        selectors: outputs,
        aggregates,
        restrictions,
        distinct: statement.distinct,
        limit,
        per_partition_limit,
        reversed,
        sort,
    })
}

/// Quotes names that contain upper-case letters inside the JSON key, as Cassandra does.
fn json_name(name: &str) -> String {
    if name.chars().any(char::is_uppercase) { format!("\"{name}\"") } else { name.to_owned() }
}

fn compile_selection(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    statement: &ast::Select,
) -> Result<(Vec<Selector>, Vec<String>, usize)> {
    let list = match &statement.selection {
        Selection::All => {
            let lists = [&table.partition_key, &table.clustering, &table.statics, &table.regulars];
            let columns = lists.into_iter().flat_map(|list| list.iter().enumerate());
            let (outputs, names) = columns
                .map(|(index, column)| {
                    let column_ref = ColumnRef { kind: column.kind, index };
                    let output = Selector::Column { column: column_ref, ty: column.ty.clone() };
                    (output, column.name.clone())
                })
                .unzip();
            return Ok((outputs, names, 0));
        }
        Selection::List(list) => list,
    };
    let mut selectors = SelectorCompiler::new(compiler, table);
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
    let aggregates = selectors.aggregate_count;
    Ok((outputs, names, aggregates))
}

fn result_columns(
    table: &Table,
    json: bool,
    outputs: &[Selector],
    names: &[String],
) -> Vec<ColumnSpec> {
    let spec = |name: &str, ty: CqlType| ColumnSpec {
        keyspace: table.keyspace.clone(),
        table: table.name.clone(),
        name: name.to_owned(),
        ty,
    };
    if json {
        return vec![spec("[json]", CqlType::Text)];
    }
    outputs.iter().zip(names).map(|(output, name)| spec(name, output.ty())).collect()
}

fn selects_only_static(table: &Table, outputs: &[Selector]) -> bool {
    let mut needed_columns = NeededColumns::default();
    outputs.iter().for_each(|output| needed_columns.add_selector(output));
    !table.statics.is_empty()
        && needed_columns.columns.iter().any(|column| column.kind == ColumnKind::Static)
        && needed_columns
            .columns
            .iter()
            .all(|column| matches!(column.kind, ColumnKind::Static | ColumnKind::PartitionKey))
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
    let mut needed_columns = NeededColumns::default();
    outputs.iter().for_each(|output| needed_columns.add_selector(output));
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

fn check_limits(statement: &ast::Select, aggregates: Option<&Aggregates>) -> Result<()> {
    let single_group = aggregates.is_some_and(|aggregates| aggregates.group_by.is_none());
    if statement.per_partition_limit.is_some() && single_group {
        return Err(Error::invalid("PER PARTITION LIMIT is not allowed with aggregate queries."));
    }
    Ok(())
}

fn compile_ordering(
    table: &Table,
    statement: &ast::Select,
    restrictions: &Restrictions,
) -> Result<(bool, Option<Vec<SortColumn>>)> {
    if statement.order_by.is_empty() {
        return Ok((false, None));
    }
    if let Some(ordering) = &restrictions.nearest {
        let score = SortColumn { column: ordering.column, ty: CqlType::Float, descending: true };
        return Ok((false, Some(vec![score])));
    }
    if restrictions.index_usage != IndexUsage::None {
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
    for ordering in &statement.order_by {
        let (column, definition) = find_column(table, ordering.column.as_str())?;
        if column.kind != ColumnKind::Clustering {
            return Err(Error::invalid(format!(
                "Order by is currently only supported on the clustered columns of the PRIMARY KEY, \
                 got {}",
                definition.name
            )));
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
        let descending = ordering.direction == Direction::Descending;
        let is_reversed = descending != definition.descending;
        if reversed.is_some_and(|reversed| reversed != is_reversed) {
            return Err(Error::invalid("Unsupported order by relation"));
        }
        reversed = Some(is_reversed);
        sort.push(SortColumn { column, ty: definition.ty.clone(), descending });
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
