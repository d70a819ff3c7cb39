//! Evaluates predicates on the columns of many rows at once, and on the bounds of their blocks.
//!
//! Only predicates on the whole value of a single-cell regular column or a clustering column can be. Any
//! other is taken to hold, and is left to the test of each row.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::borrow::Cow;
use std::convert::Infallible;
use std::ops::{Bound, RangeInclusive};

use cql_lite::ast::BooleanExpression::{self, And, Leaf, Or};
use cql_lite::types::key::clustering::{ClusteringReader, KeyColumn};
use cql_lite::types::order::{compare, decimal_ordinal, double_ordinal};
use cql_lite::types::{CqlType, cost, integer_len, to_integer};
use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_storage::Result;
use helenus_storage::model::{ColumnVector, ValueOrder};
use helenus_storage::read::ColumnValues;

use crate::condition::Condition;
use crate::metering::limit_error;
use crate::predicate::Predicate;
use crate::reader::ColumnPart;
use crate::reader::{ColumnLocation, malformed};

/// Returns the order in which values of `ty` that have `len` bytes compare, if it is a simple one.
fn value_order(ty: &CqlType, len: usize) -> Option<ValueOrder> {
    match (ty, len) {
        (CqlType::Float, 4) | (CqlType::Double, 8) => Some(ValueOrder::Float),
        (CqlType::Ascii | CqlType::Text | CqlType::Blob | CqlType::Date | CqlType::Time, _) => {
            Some(ValueOrder::Unsigned)
        }
        _ => (integer_len(ty) == Some(len)).then_some(ValueOrder::Signed),
    }
}

/// Like `Vec::retain`, but without a branch, which the values of a column would make unpredictable.
#[inline(always)]
fn retain(rows: &mut Vec<u32>, mut is_kept: impl FnMut(usize) -> bool) {
    let mut kept = 0;
    let slots = std::cell::Cell::from_mut(rows.as_mut_slice()).as_slice_of_cells();
    for row in slots.iter().map(std::cell::Cell::get) {
        if let Some(slot) = slots.get(kept) {
            slot.set(row);
        }
        kept += usize::from(is_kept(row as usize));
    }
    rows.truncate(kept);
}

/// Decodes the last of `columns`, which are the first clustering columns with their descending
/// flags, in the ascending `rows` of a batch. Other rows are null.
///
/// # Errors
///
/// Fails if a position is malformed.
pub fn clustering_values(
    columns: &[(CqlType, bool)],
    batch: &dyn ColumnValues,
    rows: &[u32],
) -> Result<ColumnVector> {
    debug_assert!(columns.iter().all(|(ty, _)| cost::has_plain_order(ty)), "decoding is cheap");
    let mut values = ColumnVector::with_capacity(rows.len(), 8 * rows.len());
    let mut value = Vec::new();
    for row in rows.iter().map(|row| *row as usize) {
        let mut key = ClusteringReader::new(batch.position(row)?, None).map_err(malformed)?;
        let mut is_present = false;
        for (ty, descending) in columns {
            value.clear();
            let column = KeyColumn { ty, descending: *descending };
            is_present = key.next(column, &mut value).map_err(malformed)?;
        }
        if is_present {
            values.push_at(row, &value);
        }
    }
    Ok(values)
}

impl Condition {
    /// Returns the ordinals of the matching values, if they are a range.
    fn ordinal_range(
        &self,
        ordinal: impl Fn(&[u8]) -> Option<i128>,
    ) -> Option<RangeInclusive<i128>> {
        let inclusive = |bound: &Bound<Vec<u8>>, step, extreme| match bound {
            Bound::Included(bytes) => ordinal(bytes),
            Bound::Excluded(bytes) => ordinal(bytes)?.checked_add(step),
            Bound::Unbounded => Some(extreme),
        };
        match self {
            Condition::Range(lower, upper) => {
                Some(inclusive(lower, 1, i128::MIN)?..=inclusive(upper, -1, i128::MAX)?)
            }
            Condition::In(operands) if operands.len() == 1 => {
                ordinal(operands.first()?).map(|value| value..=value)
            }
            _ => None,
        }
    }

    /// Returns whether neither null nor any value from `min` to `max` matches.
    fn excludes(&self, ty: &CqlType, min: &[u8], max: &[u8]) -> bool {
        let is_beyond = |value, bound: &Bound<Vec<u8>>, side: std::cmp::Ordering| match bound {
            Bound::Included(bound) => compare(ty, value, bound) == side,
            Bound::Excluded(bound) => compare(ty, value, bound) != side.reverse(),
            Bound::Unbounded => false,
        };
        match self {
            Condition::In(operands) => operands.iter().all(|operand| {
                compare(ty, operand, min).is_lt() || compare(ty, operand, max).is_gt()
            }),
            Condition::Range(lower, upper) => {
                is_beyond(max, lower, std::cmp::Ordering::Less)
                    || is_beyond(min, upper, std::cmp::Ordering::Greater)
            }
            _ => false,
        }
    }
}

impl Predicate {
    fn tests_stored_value(&self) -> bool {
        let reader = &*self.reader;
        reader.part == ColumnPart::Whole
            && reader.analyzer.is_identity()
            && !reader.ty.is_multi_cell()
            && !reader.ty.is_counter()
    }

    /// See [`RowFilter::excludes`](helenus_storage::read::RowFilter::excludes).
    pub(crate) fn excludes(&self, columns: &dyn ColumnValues) -> Result<bool> {
        let (ColumnLocation::Regular(column), true) =
            (&self.reader.location, self.tests_stored_value())
        else {
            return Ok(false);
        };
        let Some(bounds) = columns.bounds(*column)? else { return Ok(false) };
        let ty = self.reader.value_type();
        let ordered = value_order(ty, bounds.value_len()).and_then(|order| bounds.in_order(order));
        Ok(ordered.is_some_and(|(min, max)| self.condition.excludes(ty, min, max)))
    }

    /// See [`RowFilter::select`](helenus_storage::read::RowFilter::select).
    pub(crate) fn select(&self, columns: &dyn ColumnValues, rows: &mut Vec<u32>) -> Result<bool> {
        if !self.tests_stored_value() {
            return Ok(false);
        }
        let values = match &self.reader.location {
            ColumnLocation::Regular(_) if rows.is_empty() => return Ok(true),
            ColumnLocation::Regular(column) => Cow::Borrowed(columns.values(*column)?),
            ColumnLocation::Clustering(key)
                if key.iter().all(|(ty, _)| cost::has_plain_order(ty)) =>
            {
                Cow::Owned(clustering_values(key, columns, rows)?)
            }
            _ => return Ok(false),
        };
        Meter::with_entered(Meter::unlimited, |meter| self.select_values(&values, rows, meter))
            .map_err(limit_error)?;
        Ok(true)
    }

    fn select_values(
        &self,
        values: &ColumnVector,
        rows: &mut Vec<u32>,
        meter: &Meter,
    ) -> Result<(), LimitExceeded> {
        let ty = self.reader.value_type();
        let is_selected = match (ty, integer_len(ty)) {
            (_, Some(len)) => self.select_ordinals(values, rows, meter, |bytes| {
                to_integer(bytes).filter(|_| bytes.len() == len).map(i128::from)
            }),
            (CqlType::Date, _) => self.select_ordinals(values, rows, meter, |bytes| {
                Some(u32::from_be_bytes(*bytes.as_array()?).into())
            }),
            (CqlType::Float, _) => self.select_ordinals(values, rows, meter, |bytes| {
                double_ordinal(f32::from_be_bytes(*bytes.as_array()?).into())
            }),
            (CqlType::Double, _) => self.select_ordinals(values, rows, meter, |bytes| {
                double_ordinal(f64::from_be_bytes(*bytes.as_array()?))
            }),
            (CqlType::Decimal, _) => self.select_ordinals(values, rows, meter, decimal_ordinal),
            _ => false,
        };
        if is_selected {
            return meter.check();
        }
        if !cost::has_plain_order(ty) || matches!(self.condition, Condition::Like(..)) {
            retain(rows, |row| {
                self.condition.matches_value(ty, values.get(row), meter) == Ok(true)
            });
            return meter.check();
        }
        // No stored value makes these comparisons slower, and a loop of them is several times as
        // fast as single ones.
        meter.charge(rows.len().saturating_mul(self.condition.typical_cost(ty)) / 4)?;
        if let (CqlType::Ascii | CqlType::Text | CqlType::Blob, Condition::In(operands)) =
            (ty, &self.condition)
        {
            let is_operand = |value: &[u8]| operands.iter().any(|operand| operand == value);
            retain(rows, |row| values.get(row).is_some_and(is_operand));
            return Ok(());
        }
        retain(rows, |row| match values.get(row) {
            Some(value) => {
                self.condition.matches(ty, &[], value, |_| Ok::<_, Infallible>(())) == Ok(true)
            }
            None => self.condition == Condition::IsNull,
        });
        Ok(())
    }

    /// Compares integers instead of values, for those values that `ordinal` maps to one in the same
    /// order. Returns `false`, and selects nothing, unless the condition is a range of such values.
    #[inline]
    fn select_ordinals(
        &self,
        values: &ColumnVector,
        rows: &mut Vec<u32>,
        meter: &Meter,
        ordinal: impl Fn(&[u8]) -> Option<i128>,
    ) -> bool {
        let Some(range) = self.condition.ordinal_range(&ordinal) else { return false };
        let (min, max) = range.into_inner();
        if meter.charge(rows.len() * cost::COMPARISON / 4).is_ok() {
            let ty = self.reader.value_type();
            retain(rows, |row| {
                let Some(value) = values.get(row) else { return false };
                match ordinal(value) {
                    Some(ordinal) => (min <= ordinal) & (ordinal <= max),
                    None => self.condition.matches_value(ty, Some(value), meter) == Ok(true),
                }
            });
        }
        true
    }
}

/// Like [`Predicate::excludes`].
pub(crate) fn excludes(
    expression: &BooleanExpression<Predicate>,
    columns: &dyn ColumnValues,
) -> Result<bool> {
    let mut may_match =
        |predicate: &Predicate| predicate.excludes(columns).map(|is_excluded| !is_excluded);
    Ok(!expression.evaluate(&mut may_match)?)
}

/// Like [`Predicate::select`].
pub(crate) fn select(
    expression: &BooleanExpression<Predicate>,
    columns: &dyn ColumnValues,
    rows: &mut Vec<u32>,
) -> Result<bool> {
    let mut is_exact = true;
    match expression {
        Leaf(predicate) => return predicate.select(columns, rows),
        And(operands) => {
            for operand in operands {
                is_exact &= select(operand, columns, rows)?;
            }
        }
        Or(operands) => {
            let mut rejected = rows.clone();
            for operand in operands {
                let mut accepted = rejected.clone();
                is_exact &= select(operand, columns, &mut accepted)?;
                remove(&mut rejected, &accepted);
            }
            remove(rows, &rejected);
        }
    }
    Ok(is_exact)
}

/// Removes a subsequence from `rows`.
fn remove(rows: &mut Vec<u32>, removed: &[u32]) {
    let mut removed = removed.iter().peekable();
    rows.retain(|row| removed.next_if_eq(&row).is_none());
}
