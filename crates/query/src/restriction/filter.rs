//! Row filters, which are applied to every row that a query reads.

use std::cmp::Ordering;
use std::sync::Arc;

use cql_lite::types::order::compare;
use cql_lite::types::{CqlType, serialization};

use crate::term::{Environment, Term, TermValue};
use helenus_common::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

use super::slices::{ClusteringRestriction, matching_tuples};
use super::{ColumnRef, InTerms};

/// A compiled filter whose values are not yet bound.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    /// The filtered column.
    pub(crate) column: ColumnRef,
    name: String,
    ty: CqlType,
    predicate: FilterPredicate,
}

/// A filter's predicate on its column.
#[derive(Debug, Clone)]
pub(crate) enum FilterPredicate {
    /// `= term`
    Equal(Term),
    /// `IN …`
    In(InTerms),
    /// `> term`, or `>= term` if the flag is set.
    GreaterThan(Term, bool),
    /// `< term`, or `<= term` if the flag is set.
    LessThan(Term, bool),
    /// `CONTAINS term`
    Contains(Term),
    /// `CONTAINS KEY term`
    ContainsKey(Term),
    /// `column[key] = value`
    Entry(Term, Term),
    /// One column of a multi-column `=` or `IN`, with all columns of that restriction.
    Component(Arc<(ClusteringRestriction, Vec<Column>)>),
}

impl Filter {
    pub(super) fn new(table: &Table, column: ColumnRef, predicate: FilterPredicate) -> Filter {
        let list = match column.kind {
            ColumnKind::PartitionKey => &table.partition_key,
            ColumnKind::Clustering => &table.clustering,
            ColumnKind::Static => &table.statics,
            ColumnKind::Regular => &table.regulars,
        };
        let (name, ty) = match list.get(column.index) {
            Some(column) => (column.name.clone(), column.ty.clone()),
            None => (String::new(), CqlType::Empty),
        };
        Filter { column, name, ty, predicate }
    }

    pub(super) fn is_equality(&self) -> bool {
        match &self.predicate {
            FilterPredicate::Equal(_) => true,
            FilterPredicate::Component(restriction) => restriction.0.is_equal(),
            _ => false,
        }
    }

    /// Evaluates the filter's terms with the request's bound values.
    pub(crate) fn bind(&self, environment: &Environment<'_>) -> Result<RowFilter> {
        let evaluate = |term: &Term| -> Result<Vec<u8>> {
            match term.evaluate(environment)? {
                TermValue::Bytes(bytes) => Ok(bytes.into_owned()),
                TermValue::Null => {
                    Err(Error::invalid(format!("Unsupported null value for column {}", self.name)))
                }
                TermValue::Unset => {
                    Err(Error::invalid(format!("Unsupported unset value for column {}", self.name)))
                }
            }
        };
        let predicate = match &self.predicate {
            FilterPredicate::Equal(term) => BoundPredicate::Equal(evaluate(term)?),
            FilterPredicate::In(values) => {
                let values = values.evaluate(environment, &self.name)?;
                BoundPredicate::In(values.into_iter().flatten().collect())
            }
            FilterPredicate::Component(restriction) => {
                let (part, columns) = &**restriction;
                let tuples = matching_tuples(part, columns, environment)?.into_iter();
                let offset = self.column.index - part.first_column;
                BoundPredicate::In(
                    tuples.filter_map(|tuple| tuple.into_iter().nth(offset)).collect(),
                )
            }
            FilterPredicate::GreaterThan(term, inclusive) => {
                BoundPredicate::GreaterThan(evaluate(term)?, *inclusive)
            }
            FilterPredicate::LessThan(term, inclusive) => {
                BoundPredicate::LessThan(evaluate(term)?, *inclusive)
            }
            FilterPredicate::Contains(term) => BoundPredicate::Contains(evaluate(term)?),
            FilterPredicate::ContainsKey(term) => BoundPredicate::ContainsKey(evaluate(term)?),
            FilterPredicate::Entry(key, entry) => {
                BoundPredicate::Entry(evaluate(key)?, evaluate(entry)?)
            }
        };
        Ok(RowFilter { column: self.column, ty: self.ty.unfrozen().clone(), predicate })
    }
}

/// A filter with bound values.
#[derive(Debug, Clone)]
pub(crate) struct RowFilter {
    /// The filtered column.
    pub(crate) column: ColumnRef,
    ty: CqlType,
    predicate: BoundPredicate,
}

#[derive(Debug, Clone)]
enum BoundPredicate {
    Equal(Vec<u8>),
    In(Vec<Vec<u8>>),
    GreaterThan(Vec<u8>, bool),
    LessThan(Vec<u8>, bool),
    Contains(Vec<u8>),
    ContainsKey(Vec<u8>),
    Entry(Vec<u8>, Vec<u8>),
}

impl RowFilter {
    /// Returns whether `value` satisfies the filter. Null never does.
    pub(crate) fn matches(&self, value: Option<&[u8]>) -> Result<bool> {
        let Some(value) = value else { return Ok(false) };
        let compare_to = |operand: &[u8]| compare(&self.ty, value, operand);
        Ok(match &self.predicate {
            BoundPredicate::Equal(operand) => compare_to(operand).is_eq(),
            BoundPredicate::In(operands) => {
                operands.iter().any(|operand| compare_to(operand).is_eq())
            }
            BoundPredicate::GreaterThan(operand, inclusive) => match compare_to(operand) {
                Ordering::Greater => true,
                Ordering::Equal => *inclusive,
                Ordering::Less => false,
            },
            BoundPredicate::LessThan(operand, inclusive) => match compare_to(operand) {
                Ordering::Less => true,
                Ordering::Equal => *inclusive,
                Ordering::Greater => false,
            },
            BoundPredicate::Contains(element) => self.contains(value, element)?,
            BoundPredicate::ContainsKey(key) => self.map_value(value, key)?.is_some(),
            BoundPredicate::Entry(key, expected) => match (&self.ty, self.map_value(value, key)?) {
                (CqlType::Map(_, ty), Some(matched)) => compare(ty, matched, expected).is_eq(),
                _ => false,
            },
        })
    }

    fn contains(&self, value: &[u8], expected: &[u8]) -> Result<bool> {
        match &self.ty {
            CqlType::Map(_, ty) => {
                let entries = serialization::map_entries(value)?;
                Ok(entries.iter().any(|(_, value)| compare(ty, value, expected).is_eq()))
            }
            CqlType::List(ty) | CqlType::Set(ty) => {
                for element in serialization::list_elements(value)? {
                    if compare(ty, element?, expected).is_eq() {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            _ => Ok(false),
        }
    }

    fn map_value<'v>(&self, value: &'v [u8], expected: &[u8]) -> Result<Option<&'v [u8]>> {
        let CqlType::Map(ty, _) = &self.ty else { return Ok(None) };
        let entries = serialization::map_entries(value)?.into_iter();
        let mut matched = entries.filter(|(key, _)| compare(ty, key, expected).is_eq());
        Ok(matched.next().map(|(_, value)| value))
    }
}
