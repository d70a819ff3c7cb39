//! Row filters, which are applied to every row that a query reads.

use std::cmp::Ordering;
use std::sync::Arc;

use cql_lite::types::order::compare;
use cql_lite::types::{CqlType, frames};

use crate::term::{Bound, Environment, Term};
use helenus_common::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

use super::slices::{ClusteringPart, alternatives};
use super::{ColumnRef, InTerms};

/// A compiled filter whose values are not yet bound.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    /// The filtered column.
    pub(crate) column: ColumnRef,
    name: String,
    ty: CqlType,
    test: FilterPredicate,
}

/// A filter's predicate on its column.
#[derive(Debug, Clone)]
pub(crate) enum FilterPredicate {
    /// `= term`
    Equal(Term),
    /// `IN …`
    In(InTerms),
    /// `> term`, or `>=` if true.
    Above(Term, bool),
    /// `< term`, or `<=` if true.
    Below(Term, bool),
    /// `CONTAINS term`
    Contains(Term),
    /// `CONTAINS KEY term`
    ContainsKey(Term),
    /// `column[key] = value`
    Entry(Term, Term),
    /// One column of a multi-column `=` or `IN`, with all columns of that restriction.
    Component(Arc<(ClusteringPart, Vec<Column>)>),
}

impl Filter {
    pub(super) fn new(table: &Table, column: ColumnRef, test: FilterPredicate) -> Filter {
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
        Filter { column, name, ty, test }
    }

    pub(super) fn is_equality(&self) -> bool {
        match &self.test {
            FilterPredicate::Equal(_) => true,
            FilterPredicate::Component(restriction) => restriction.0.is_equal(),
            _ => false,
        }
    }

    /// Evaluates the filter's terms with the request's bound values.
    pub(crate) fn bind(&self, environment: &Environment<'_>) -> Result<RowFilter> {
        let value = |term: &Term| -> Result<Vec<u8>> {
            match term.evaluate(environment)? {
                Bound::Bytes(bytes) => Ok(bytes.into_owned()),
                Bound::Null => {
                    Err(Error::invalid(format!("Unsupported null value for column {}", self.name)))
                }
                Bound::Unset => {
                    Err(Error::invalid(format!("Unsupported unset value for column {}", self.name)))
                }
            }
        };
        let test = match &self.test {
            FilterPredicate::Equal(term) => BoundPredicate::Equal(value(term)?),
            FilterPredicate::In(values) => {
                let values = values.evaluate(environment, &self.name)?;
                BoundPredicate::In(values.into_iter().flatten().collect())
            }
            FilterPredicate::Component(restriction) => {
                let (part, columns) = &**restriction;
                let tuples = alternatives(part, columns, environment)?.into_iter();
                let offset = self.column.index - part.first;
                BoundPredicate::In(
                    tuples.filter_map(|tuple| tuple.into_iter().nth(offset)).collect(),
                )
            }
            FilterPredicate::Above(term, inclusive) => {
                BoundPredicate::Above(value(term)?, *inclusive)
            }
            FilterPredicate::Below(term, inclusive) => {
                BoundPredicate::Below(value(term)?, *inclusive)
            }
            FilterPredicate::Contains(term) => BoundPredicate::Contains(value(term)?),
            FilterPredicate::ContainsKey(term) => BoundPredicate::ContainsKey(value(term)?),
            FilterPredicate::Entry(key, entry) => BoundPredicate::Entry(value(key)?, value(entry)?),
        };
        Ok(RowFilter { column: self.column, ty: self.ty.unfrozen().clone(), test })
    }
}

/// A filter with bound values.
#[derive(Debug, Clone)]
pub(crate) struct RowFilter {
    /// The filtered column.
    pub(crate) column: ColumnRef,
    ty: CqlType,
    test: BoundPredicate,
}

#[derive(Debug, Clone)]
enum BoundPredicate {
    Equal(Vec<u8>),
    In(Vec<Vec<u8>>),
    Above(Vec<u8>, bool),
    Below(Vec<u8>, bool),
    Contains(Vec<u8>),
    ContainsKey(Vec<u8>),
    Entry(Vec<u8>, Vec<u8>),
}

impl RowFilter {
    /// Returns whether `value` satisfies the filter. Null never does.
    pub(crate) fn matches(&self, value: Option<&[u8]>) -> Result<bool> {
        let Some(value) = value else { return Ok(false) };
        let order = |other: &[u8]| compare(&self.ty, value, other);
        Ok(match &self.test {
            BoundPredicate::Equal(other) => order(other).is_eq(),
            BoundPredicate::In(others) => others.iter().any(|other| order(other).is_eq()),
            BoundPredicate::Above(other, inclusive) => match order(other) {
                Ordering::Greater => true,
                Ordering::Equal => *inclusive,
                Ordering::Less => false,
            },
            BoundPredicate::Below(other, inclusive) => match order(other) {
                Ordering::Less => true,
                Ordering::Equal => *inclusive,
                Ordering::Greater => false,
            },
            BoundPredicate::Contains(element) => self.contains(value, element)?,
            BoundPredicate::ContainsKey(key) => self.entry(value, key)?.is_some(),
            BoundPredicate::Entry(key, expected) => match (&self.ty, self.entry(value, key)?) {
                (CqlType::Map(_, ty), Some(matched)) => compare(ty, matched, expected).is_eq(),
                _ => false,
            },
        })
    }

    fn contains(&self, value: &[u8], expected: &[u8]) -> Result<bool> {
        match &self.ty {
            CqlType::Map(_, ty) => {
                let entries = frames::map_entries(value)?;
                Ok(entries.iter().any(|(_, value)| compare(ty, value, expected).is_eq()))
            }
            CqlType::List(ty) | CqlType::Set(ty) => {
                for element in frames::list_elements(value)? {
                    if compare(ty, element?, expected).is_eq() {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            _ => Ok(false),
        }
    }

    fn entry<'v>(&self, value: &'v [u8], expected: &[u8]) -> Result<Option<&'v [u8]>> {
        let CqlType::Map(ty, _) = &self.ty else { return Ok(None) };
        let entries = frames::map_entries(value)?.into_iter();
        let mut matched = entries.filter(|(key, _)| compare(ty, key, expected).is_eq());
        Ok(matched.next().map(|(_, value)| value))
    }
}
