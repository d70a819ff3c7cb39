//! Plans aggregates, `GROUP BY`, and the top rows by an order in which they are not stored.

use std::collections::BTreeSet;

use cql_lite::ast;
use cql_lite::types::functions::aggregates::{Accumulator, AggregateFunction};
use cql_lite::types::key::encode_component;
use cql_lite::types::{CqlType, cost};
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnKind, Table};
use helenus_storage::model::ColumnId;

use super::QUERY_LEVEL;
use super::aggregator::is_vectorized;
use super::columns::NeededColumns;
use super::having::Having;
use super::selector::{Selector, SelectorCompiler, resolve_alias};
use crate::restriction::{ColumnRef, Restrictions};

/// Functions that are monotonic in their first argument and therefore keep the rows of a group
/// adjacent (CASSANDRA-11871). Names are listed without underscores so that they also match the
/// camel-case aliases.
const MONOTONIC_FUNCTIONS: [&str; 4] =
    ["system.floor", "system.todate", "system.totimestamp", "system.tounixtimestamp"];

/// Bounds the memory of one group, which no guardrail limits while a step runs.
const SKETCHES_MAX: usize = 256;

/// How rows are assigned to groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grouping {
    /// All rows form one group.
    Single,
    /// By a prefix of the primary key, so that the rows of a group are adjacent.
    PrimaryKey,
    /// By any expressions. No group is complete before the last row.
    Hash,
    /// Each row is a group, whose key is its `ORDER BY` values. Only the lowest keys are kept.
    Top,
}

/// An element of a group key.
#[derive(Debug)]
pub(super) struct KeyPart {
    pub(super) selector: Selector,
    /// An ordered type that has the same serialized values as the selector.
    ty: CqlType,
    descending: bool,
}

impl KeyPart {
    fn new(selector: Selector, descending: bool) -> KeyPart {
        let ty = match selector.ty() {
            CqlType::Counter => CqlType::Bigint,
            ty if ty.any(&|ty| matches!(ty, CqlType::Duration | CqlType::Counter)) => CqlType::Blob,
            ty => ty,
        };
        KeyPart { selector, ty, descending }
    }

    /// Appends `value` to a key whose bytes compare as its values do. Null is the smallest value.
    #[inline]
    pub(super) fn encode(
        &self,
        value: Option<&[u8]>,
        key: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<()> {
        let bytes = value.map_or(0, <[u8]>::len);
        meter.charge(cost::scan(&self.ty, bytes) + cost::key(&self.ty, bytes))?;
        // The key is built here, and copied to its group and the index.
        meter.allocate(4 * (key.len() + bytes))?;
        meter.release(4 * (key.len() + bytes));
        let start = key.len();
        encode_component(&self.ty, value, false, key)?;
        if self.descending {
            for byte in &mut key[start..] {
                *byte = !*byte;
            }
        }
        Ok(())
    }
}

/// An aggregate in the selection or in `HAVING`.
#[derive(Debug)]
pub(super) struct AggregateCall {
    pub(super) function: AggregateFunction,
    pub(super) argument: Option<Selector>,
}

/// The groups and aggregates of a query.
#[derive(Debug)]
pub(super) struct Aggregates {
    pub(super) grouping: Grouping,
    /// The group key. For [`Grouping::PrimaryKey`], it omits the partition key, and its last element
    /// may be a monotonic function.
    pub(super) key: Vec<KeyPart>,
    /// In the order of their indexes.
    pub(super) calls: Vec<AggregateCall>,
    pub(super) having: Option<Having>,
    /// Whether all inputs can be evaluated for a batch of rows at once.
    pub(super) is_vectorized: bool,
    /// Whether the inputs read the partition key or static columns.
    pub(super) reads_partition: bool,
    pub(super) reads_clustering: bool,
    /// Whether the inputs read regular columns.
    pub(super) reads_cells: bool,
    /// Whether a filter tests the partition key or static columns.
    pub(super) filters_partitions: bool,
    /// The columns of a group's first row that the result shows or `HAVING` tests.
    pub(super) first_row_columns: BTreeSet<ColumnId>,
    /// Whether `GROUP BY` names an alias.
    groups_by_alias: bool,
}

impl Aggregates {
    /// Plans the aggregates in `outputs` and the `GROUP BY` and `HAVING` clauses, if there are any.
    pub(super) fn compile(
        compiler: &mut SelectorCompiler<'_, '_>,
        statement: &ast::Select,
        outputs: &[Selector],
        restrictions: &Restrictions,
    ) -> Result<Option<Aggregates>> {
        let (grouping, key) = match primary_key_groups(compiler, statement, restrictions) {
            Ok(None) => (Grouping::Single, Vec::new()),
            // A sample is not read in order.
            Ok(Some(mut key)) if statement.scan_limit.is_none() => {
                (Grouping::PrimaryKey, key.split_off(compiler.table.partition_key.len()))
            }
            Err(error) if !statement.allow_filtering => return Err(error),
            _ => (Grouping::Hash, hash_groups(compiler, statement)?),
        };
        let mut calls = Vec::new();
        for output in outputs {
            collect_calls(output, &mut calls);
        }
        calls.sort_by_key(|(index, _)| *index);
        let mut calls: Vec<AggregateCall> = calls.into_iter().map(|(_, call)| call).collect();
        let table = compiler.table;
        let having = Having::compile(compiler.terms, table, statement, &mut calls)?;
        if calls.is_empty() && grouping == Grouping::Single {
            return Ok(None);
        }
        if calls.iter().filter(|call| call.function.is_approximate()).count() > SKETCHES_MAX {
            return Err(Error::invalid(format!(
                "A query cannot have more than {SKETCHES_MAX} approximate aggregates"
            )));
        }
        let key = key.into_iter().map(|selector| KeyPart::new(selector, false)).collect();
        let mut aggregates =
            Aggregates::new(table, outputs, restrictions, grouping, key, calls, having);
        let is_alias = |syntax| !std::ptr::eq(resolve_alias(table, statement, syntax), syntax);
        aggregates.groups_by_alias = statement.group_by.iter().any(is_alias);
        Ok(Some(aggregates))
    }

    /// Plans an `ORDER BY` clause of arbitrary expressions and aliases.
    pub(super) fn top_rows(
        compiler: &mut SelectorCompiler<'_, '_>,
        statement: &ast::Select,
        outputs: &[Selector],
        restrictions: &Restrictions,
    ) -> Result<Aggregates> {
        let mut key = Vec::new();
        for ordering in &statement.order_by {
            let selector = compile_key_part(compiler, statement, &ordering.selector, "order")?;
            if selector.ty().any(&|ty| *ty == CqlType::Duration) {
                return Err(Error::invalid(format!(
                    "Cannot order by {}, because durations have no order",
                    ordering.selector
                )));
            }
            key.push(KeyPart::new(selector, ordering.direction == ast::Direction::Descending));
        }
        let table = compiler.table;
        Ok(Aggregates::new(table, outputs, restrictions, Grouping::Top, key, Vec::new(), None))
    }

    fn new(
        table: &Table,
        outputs: &[Selector],
        restrictions: &Restrictions,
        grouping: Grouping,
        key: Vec<KeyPart>,
        calls: Vec<AggregateCall>,
        having: Option<Having>,
    ) -> Aggregates {
        let mut shown = NeededColumns::outside_aggregates();
        for output in outputs.iter().chain(having.iter().flat_map(Having::selectors)) {
            shown.add_selector(output);
        }
        for ordering in restrictions.ranking.iter() {
            shown.add(ordering.column);
        }
        let shown = shown.columns.iter().filter_map(|column| column.definition(table));
        let mut needed = NeededColumns::default();
        let arguments = calls.iter().filter_map(|call| call.argument.as_ref());
        let mut inputs = key.iter().map(|part| &part.selector).chain(arguments);
        for input in inputs.clone() {
            needed.add_selector(input);
        }
        let reads = |kind| needed.columns.iter().any(|column| column.kind == kind);
        let mut filtered = restrictions.filtered_columns().map(|column| column.kind);
        Aggregates {
            grouping,
            is_vectorized: inputs.all(|input| is_vectorized(input, table)),
            key,
            calls,
            having,
            groups_by_alias: false,
            first_row_columns: shown.map(|column| column.id).collect(),
            reads_partition: reads(ColumnKind::PartitionKey) || reads(ColumnKind::Static),
            reads_clustering: reads(ColumnKind::Clustering),
            reads_cells: reads(ColumnKind::Regular),
            filters_partitions: filtered
                .any(|kind| matches!(kind, ColumnKind::PartitionKey | ColumnKind::Static)),
        }
    }

    /// Returns the expressions that are evaluated for each row: the key, then the arguments.
    pub(super) fn inputs(&self) -> impl Iterator<Item = &Selector> {
        let arguments = self.calls.iter().filter_map(|call| call.argument.as_ref());
        self.key.iter().map(|part| &part.selector).chain(arguments)
    }

    /// Returns the expressions that `HAVING` evaluates for each group.
    pub(super) fn having_selectors(&self) -> impl Iterator<Item = &Selector> {
        self.having.iter().flat_map(Having::selectors)
    }

    /// Returns whether all nodes are sure to compute the same partial groups at `feature_level`.
    pub(super) fn suits_peers(&self, feature_level: u32) -> bool {
        // Release 0.11 wraps around, and puts the groups of an alias in a hash table.
        let suits_0_11 = !self.inputs().any(Selector::has_checked_call)
            && !(self.groups_by_alias && self.grouping == Grouping::PrimaryKey);
        suits_0_11 || feature_level >= QUERY_LEVEL
    }

    /// Returns an empty accumulator for each aggregate.
    pub(super) fn new_accumulators(&self) -> Vec<Accumulator> {
        self.calls.iter().map(|call| call.function.accumulator()).collect()
    }
}

fn collect_calls(selector: &Selector, calls: &mut Vec<(usize, AggregateCall)>) {
    if let Selector::Aggregate { function, argument, index } = selector {
        let function = (**function).clone();
        let argument = argument.as_deref().cloned();
        return calls.push((*index, AggregateCall { function, argument }));
    }
    for operand in selector.operands() {
        collect_calls(operand, calls);
    }
}

/// Compiles a `GROUP BY` clause of arbitrary expressions and aliases.
fn hash_groups(
    compiler: &mut SelectorCompiler<'_, '_>,
    statement: &ast::Select,
) -> Result<Vec<Selector>> {
    if statement.distinct || statement.per_partition_limit.is_some() {
        return Err(Error::invalid(
            "DISTINCT and PER PARTITION LIMIT require a GROUP BY that follows the PRIMARY KEY, and \
             cannot be combined with USING",
        ));
    }
    let parts = statement.group_by.iter();
    parts.map(|syntax| compile_key_part(compiler, statement, syntax, "group")).collect()
}

/// Compiles an expression or alias to `verb` the rows by.
fn compile_key_part(
    compiler: &mut SelectorCompiler<'_, '_>,
    statement: &ast::Select,
    syntax: &ast::Selector,
    verb: &str,
) -> Result<Selector> {
    let syntax = resolve_alias(compiler.table, statement, syntax);
    let previous_count = compiler.aggregate_count;
    let selector = compiler.compile(syntax, None)?;
    if compiler.aggregate_count != previous_count {
        return Err(Error::invalid(format!("Cannot {verb} by the aggregate {syntax}")));
    }
    // In SQL, a number is the position of a result column.
    if is_constant(&selector) {
        return Err(Error::invalid(format!(
            "Cannot {verb} by the constant {syntax}; name a column or an alias"
        )));
    }
    Ok(selector)
}

/// Compiles the `GROUP BY` clause into a group key, by Cassandra's rules.
///
/// The clause must list a prefix of the primary key that includes the partition key. It may omit
/// columns that are restricted by an equality.
fn primary_key_groups(
    compiler: &mut SelectorCompiler<'_, '_>,
    statement: &ast::Select,
    restrictions: &Restrictions,
) -> Result<Option<Vec<Selector>>> {
    if statement.group_by.is_empty() {
        return Ok(None);
    }
    let table = compiler.table;
    let mut primary_key = ColumnRef::all(table).take_while(|(column, _)| column.kind.is_key());
    let mut key = Vec::new();
    for syntax in &statement.group_by {
        if let Some(Selector::Call(_)) = key.last() {
            return Err(Error::invalid(
                "Functions are only supported on the last element of the GROUP BY clause",
            ));
        }
        let syntax = resolve_alias(table, statement, syntax);
        let selector = compiler.compile(syntax, None)?;
        let grouped_column_ref = grouped_column(&selector, syntax)?;
        loop {
            match primary_key.next() {
                Some((column, _)) if column == grouped_column_ref => break,
                Some((column, definition)) if restrictions.has_equality(column) => {
                    key.push(Selector::Column { column, ty: definition.ty.clone() });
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
