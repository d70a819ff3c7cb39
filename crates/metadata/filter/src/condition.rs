//! Tests on one value.

use std::ops::Bound;
use std::sync::Arc;

use cql_lite::types::order::{compare, equal};
use cql_lite::types::{CqlType, cost};
use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_storage::Result;

use crate::like::{LikeKind, matches_wildcards};
use crate::text::TextQuery;

/// The cost of analyzing a text of a few sentences, in nanoseconds.
const TYPICAL_TEXT_COST: usize = 2_000;

/// A test on one wire-encoded value.
#[derive(Debug, Clone, PartialEq)]
pub enum Condition {
    /// Equals one of these values.
    In(Vec<Vec<u8>>),
    /// Lies between a lower and an upper bound.
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
    /// Is the map entry with this cell path and value.
    Entry(Vec<u8>, Vec<u8>),
    /// Matches this pattern, which is given without its wildcards.
    Like(LikeKind, Vec<u8>),
    /// Equals none of these values.
    NotIn(Vec<Vec<u8>>),
    /// Is the map entry with this cell path, and has another value.
    UnequalEntry(Vec<u8>, Vec<u8>),
    /// Differs from this value. Unlike the other conditions, it must hold for every element.
    NotContains(Vec<u8>),
    /// There is no value.
    IsNull,
    /// There is a value, even an empty one.
    IsNotNull,
    /// Is a text that matches this query, given the analyzer of its index.
    Text(Arc<TextQuery>),
}

impl Condition {
    /// Tests a whole value of type `ty`, which is `None` for null.
    ///
    /// # Errors
    ///
    /// Fails if the comparisons exceed a limit of `meter`.
    pub fn matches_value(
        &self,
        ty: &CqlType,
        value: Option<&[u8]>,
        meter: &Meter,
    ) -> Result<bool, LimitExceeded> {
        match value {
            Some(value) => self.matches(ty, &[], value, |cost| meter.charge(cost)),
            None => Ok(matches!(self, Condition::IsNull)),
        }
    }

    /// Returns the cost of testing a value that is as long as the operands, in nanoseconds.
    pub(crate) fn typical_cost(&self, ty: &CqlType) -> usize {
        let cost = |operand: &Vec<u8>| cost::comparison(ty, operand, operand);
        match self {
            Condition::In(operands) | Condition::NotIn(operands) => operands.iter().map(cost).sum(),
            Condition::Range(Bound::Included(operand) | Bound::Excluded(operand), _)
            | Condition::Range(_, Bound::Included(operand) | Bound::Excluded(operand))
            | Condition::Entry(_, operand)
            | Condition::UnequalEntry(_, operand)
            | Condition::NotContains(operand) => cost(operand),
            Condition::Text(_) => TYPICAL_TEXT_COST,
            _ => cost::COMPARISON,
        }
    }

    /// Returns the number of comparisons that testing one value can take; at least one.
    pub fn comparisons(&self) -> usize {
        match self {
            Condition::In(operands) | Condition::NotIn(operands) => operands.len().max(1),
            _ => 1,
        }
    }

    /// Tests a value, and passes the cost of each comparison to `charge` first.
    #[inline]
    pub(crate) fn matches<E>(
        &self,
        ty: &CqlType,
        cell_path: &[u8],
        value: &[u8],
        charge: impl Fn(usize) -> Result<(), E>,
    ) -> Result<bool, E> {
        let equals = |operand: &[u8]| {
            charge(cost::comparison(ty, value, operand)).map(|()| equal(ty, value, operand))
        };
        let satisfies = |bound: &Bound<Vec<u8>>, side: std::cmp::Ordering| {
            let (Bound::Included(operand) | Bound::Excluded(operand)) = bound else {
                return Ok(true);
            };
            charge(cost::comparison(ty, value, operand))?;
            let order = compare(ty, value, operand);
            Ok(order == side || order.is_eq() && matches!(bound, Bound::Included(_)))
        };
        let has_path = |path: &[u8]| charge(cost::COMPARISON).map(|()| cell_path == path);
        Ok(match self {
            Condition::In(operands) | Condition::NotIn(operands) => {
                let is_negated = matches!(self, Condition::NotIn(_));
                for operand in operands {
                    if equals(operand)? {
                        return Ok(!is_negated);
                    }
                }
                is_negated
            }
            Condition::Range(lower, upper) => {
                satisfies(lower, std::cmp::Ordering::Greater)?
                    && satisfies(upper, std::cmp::Ordering::Less)?
            }
            Condition::Entry(path, operand) => has_path(path)? && equals(operand)?,
            Condition::Like(kind, pattern) => {
                let searched = if *kind == LikeKind::Contains { value.len() } else { 0 };
                charge(cost::COMPARISON + (searched + pattern.len()) / 4)?;
                match kind {
                    LikeKind::Matches => value == pattern,
                    LikeKind::Prefix => value.starts_with(pattern),
                    LikeKind::Suffix => value.ends_with(pattern),
                    LikeKind::Contains => memchr::memmem::find(value, pattern).is_some(),
                    LikeKind::Wildcards => matches_wildcards(pattern, value, &charge)?,
                }
            }
            Condition::UnequalEntry(path, operand) => has_path(path)? && !equals(operand)?,
            Condition::NotContains(operand) => !equals(operand)?,
            Condition::IsNull => false,
            Condition::IsNotNull => true,
            Condition::Text(_) => unreachable!("only a predicate has the analyzer"),
        })
    }
}
