//! The restrictions of a materialized view that have `OR`, or test columns outside its primary key.
//!
//! Only reads may apply them. A write to such a column cannot derive the row's pointer, so the
//! pointer must exist, and survive every sweep, while the row does not match.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use cql_lite::ast::BooleanExpression;
use cql_lite::types::CqlType;
use cql_lite::types::key::path;
use helenus_filter::{BoundFilter, Condition, LikeKind, Predicate};
use helenus_storage::model::ColumnId;

use crate::{Column, ColumnKind, IndexTarget, Table, ViewOperator, ViewRestriction};

/// The test that a base row must pass when it is read through a view.
#[derive(Debug)]
pub struct ViewFilter {
    /// The predicates, on rows of the base table.
    pub predicates: BoundFilter,
    /// The columns that they read.
    pub columns: Vec<ColumnId>,
    /// Whether one of those is static, or part of the partition key.
    pub tests_partitions: bool,
}

impl ViewFilter {
    /// Returns `None` if a restriction does not fit `base`.
    pub(crate) fn new(
        base: &Table,
        conditions: &[BooleanExpression<&ViewRestriction>],
    ) -> Option<ViewFilter> {
        let mut columns = Vec::new();
        let mut tests_partitions = false;
        let mut compile = |restriction: &&ViewRestriction| {
            let [id] = restriction.columns[..] else { return Err(()) };
            let column = base.column_by_id(id).ok_or(())?;
            let target = match restriction.operator {
                ViewOperator::Contains => IndexTarget::Values,
                ViewOperator::ContainsKey => IndexTarget::Keys,
                ViewOperator::Entry => IndexTarget::Entries,
                _ => IndexTarget::Simple,
            };
            let reader = Arc::new(base.column_reader(column, target));
            columns.push(id);
            tests_partitions |=
                matches!(column.kind, ColumnKind::Static | ColumnKind::PartitionKey);
            Ok(Predicate::analyze(&reader, None, condition(restriction, column).ok_or(())?))
        };
        let mut plain = Vec::new();
        let mut disjunctions = Vec::new();
        for condition in conditions {
            match condition.try_flat_map(&mut compile).ok()? {
                BooleanExpression::Leaf(predicate) => plain.push(predicate),
                expression => disjunctions.push(expression),
            }
        }
        let mut predicates = BoundFilter::new(plain);
        for expression in disjunctions {
            predicates.add_disjunction(expression);
        }
        Some(ViewFilter { predicates, columns, tests_partitions })
    }
}

fn condition(restriction: &ViewRestriction, column: &Column) -> Option<Condition> {
    use ViewOperator as Operator;
    let values: Vec<Vec<u8>> =
        restriction.operands.iter().flatten().map(|value| value.to_vec()).collect();
    let last = values.last().cloned();
    Some(match (restriction.operator, restriction.is_negated, last) {
        (Operator::Or | Operator::And, ..) => return None,
        (Operator::IsNull, false, _) => Condition::IsNull,
        (Operator::IsNull, true, _) => Condition::IsNotNull,
        (Operator::Equal, true, _) => Condition::NotIn(values),
        // A comparison with null has no operand, and holds for no row.
        (Operator::Equal | Operator::Contains | Operator::ContainsKey, false, _) | (_, _, None) => {
            Condition::In(values)
        }
        (Operator::Contains | Operator::ContainsKey, true, Some(v)) => Condition::NotContains(v),
        (Operator::Less, _, Some(v)) => Condition::Range(Unbounded, Excluded(v)),
        (Operator::LessOrEqual, _, Some(v)) => Condition::Range(Unbounded, Included(v)),
        (Operator::Greater, _, Some(v)) => Condition::Range(Excluded(v), Unbounded),
        (Operator::GreaterOrEqual, _, Some(v)) => Condition::Range(Included(v), Unbounded),
        (Operator::StartsWith, _, Some(v)) => Condition::Like(LikeKind::Prefix, v),
        (Operator::EndsWith, _, Some(v)) => Condition::Like(LikeKind::Suffix, v),
        (Operator::HasSubstring, _, Some(v)) => Condition::Like(LikeKind::Contains, v),
        (Operator::Wildcards, _, Some(v)) => Condition::Like(LikeKind::Wildcards, v),
        (Operator::Entry, is_negated, Some(v)) => {
            let CqlType::Map(key_type, _) = column.ty.unfrozen() else { return None };
            let path = path::element(key_type, values.first()?).ok()?;
            if is_negated { Condition::UnequalEntry(path, v) } else { Condition::Entry(path, v) }
        }
    })
}
