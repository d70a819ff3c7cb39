//! `HAVING`: the filter that the coordinator applies to complete groups.
//!
//! Its expressions are evaluated like those of the selection. They see only masked values, and
//! therefore reveal nothing that the client could not select.

use std::sync::Arc;

use cql_lite::ast::{self, BooleanExpression};
use cql_lite::types::{CqlType, cost};
use helenus_filter::Condition;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;

use super::aggregate::AggregateCall;
use super::evaluate::{BoundTerms, Evaluator};
use super::selector::{Selector, SelectorCompiler};
use crate::function::format_argument;
use crate::restriction::{FilterPredicate, scalar_predicates};
use crate::term::{Environment, Receiver, TermCompiler};

/// A compiled `HAVING` clause.
#[derive(Debug)]
pub(super) struct Having(BooleanExpression<Arc<GroupFilter>>);

#[derive(Debug)]
struct GroupFilter {
    selector: Selector,
    /// The text of `selector`.
    name: String,
    ty: CqlType,
    predicate: FilterPredicate,
}

/// A `HAVING` clause with the values of one request.
pub(super) struct BoundHaving(BooleanExpression<BoundGroupFilter>);

struct BoundGroupFilter {
    filter: Arc<GroupFilter>,
    terms: BoundTerms,
    condition: Condition,
}

impl Having {
    /// Compiles the clause, if there is one, and adds the aggregates that it needs to `calls`.
    pub(super) fn compile(
        terms: &mut TermCompiler<'_>,
        table: &Table,
        statement: &ast::Select,
        calls: &mut Vec<AggregateCall>,
    ) -> Result<Option<Having>> {
        let Some(having) = &statement.having else { return Ok(None) };
        // Replicas apply both, before it is known which groups remain.
        if statement.distinct || statement.per_partition_limit.is_some() {
            return Err(Error::invalid(
                "HAVING cannot be combined with DISTINCT or PER PARTITION LIMIT",
            ));
        }
        let mut compiler = SelectorCompiler::new(terms, table, statement.allow_filtering);
        if let ast::Selection::List(list) = &statement.selection {
            compiler.aliased = list;
        }
        let filters = having
            .try_flat_map(&mut |relation| compile_relation(&mut compiler, relation, calls))?;
        if calls.is_empty() && statement.group_by.is_empty() {
            return Err(Error::invalid(
                "HAVING requires aggregates or GROUP BY; filter rows with WHERE",
            ));
        }
        Ok(Some(Having(filters)))
    }

    pub(super) fn selectors(&self) -> impl Iterator<Item = &Selector> {
        self.0.leaves().map(|filter| &filter.selector)
    }

    /// Formats the clause, with `?` in place of its operands.
    pub(super) fn describe(&self) -> String {
        self.0.map(|filter| filter.predicate.describe(&filter.name)).to_string()
    }

    pub(super) fn bind(&self, environment: &Environment<'_>) -> Result<BoundHaving> {
        let mut bind = |filter: &Arc<GroupFilter>| {
            let terms = BoundTerms::new([&filter.selector], environment)?;
            let condition = filter.predicate.bind_scalar(&filter.name, environment)?;
            Ok(vec![BoundGroupFilter { filter: Arc::clone(filter), terms, condition }])
        };
        self.0.try_flat_map(&mut bind).map(BoundHaving)
    }
}

impl BoundHaving {
    /// Tests the group whose first row and aggregates `group` holds.
    pub(super) fn matches(&self, group: &Evaluator<'_>) -> Result<bool> {
        let meter = group.meter;
        self.0.evaluate(&mut |BoundGroupFilter { filter, terms, condition }| {
            let mark = meter.allocated();
            let value = Evaluator { terms, ..*group }.evaluate(&filter.selector, &mut 0)?;
            let is_match = condition.matches_value(&filter.ty, value.as_deref(), meter)?;
            meter.release_to(mark);
            Ok(is_match)
        })
    }
}

/// Compiles one relation. `BETWEEN` yields two filters.
fn compile_relation(
    compiler: &mut SelectorCompiler<'_, '_>,
    relation: &ast::GroupRelation,
    calls: &mut Vec<AggregateCall>,
) -> Result<Vec<Arc<GroupFilter>>> {
    let previous_count = compiler.aggregate_count;
    let mut selector = compiler.compile(&relation.selector, None)?;
    // Aggregates are matched by linear searches.
    let added = compiler.aggregate_count - previous_count;
    compiler.terms.meter.charge(cost::COMPARISON * added * (calls.len() + added))?;
    assign_calls(&mut selector, calls);

    let receiver = Receiver::new(format_argument(&relation.selector), selector.ty());
    let mut filters = Vec::new();
    for predicate in scalar_predicates(compiler.terms, &receiver, &relation.predicate, relation)? {
        let Receiver { name, ty } = receiver.clone();
        if matches!(predicate, FilterPredicate::Range(..)) && ty.contains_duration() {
            return Err(Error::invalid(format!("Durations have no order: {relation}")));
        }
        filters.push(Arc::new(GroupFilter { selector: selector.clone(), name, ty, predicate }));
    }
    Ok(filters)
}

/// Makes each aggregate in `selector` refer to an element of `calls`. One that counts rows or reads
/// a plain column shares the accumulator of an equal call.
fn assign_calls(selector: &mut Selector, calls: &mut Vec<AggregateCall>) {
    let operands = match selector {
        Selector::Aggregate { function, argument, index } => {
            let has_same_argument =
                |call: &AggregateCall| match (&call.argument, argument.as_deref()) {
                    (
                        Some(Selector::Column { column: a, .. }),
                        Some(Selector::Column { column: b, .. }),
                    ) => a == b,
                    (a, b) => a.is_none() && b.is_none(),
                };
            let equal_call = calls.iter().position(|call| {
                has_same_argument(call) && call.function.aggregation == function.aggregation
            });
            *index = equal_call.unwrap_or(calls.len());
            if equal_call.is_none() {
                let function = (**function).clone();
                calls.push(AggregateCall { function, argument: argument.as_deref().cloned() });
            }
            return;
        }
        Selector::Call(call) => call.arguments.as_mut_slice(),
        Selector::Composite { components, .. } => components.as_mut_slice(),
        Selector::Field { base, .. }
        | Selector::Element { base, .. }
        | Selector::Slice { base, .. } => std::slice::from_mut(&mut **base),
        _ => return,
    };
    for operand in operands {
        assign_calls(operand, calls);
    }
}
