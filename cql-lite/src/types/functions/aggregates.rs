//! Aggregate functions: `count`, `min`, `max`, `sum` and `avg`.
//!
//! `sum` and `avg` return their argument's type, so an integer sum wraps on overflow and an integer
//! average is truncated. With no values, `count`, `sum` and `avg` return zero, and `min` and `max`
//! return null. Nulls are skipped.

use num_bigint::BigInt;

use super::arithmetic::{Operator, apply_to_decimals, divide_with_scale};
use super::number::Number;
use crate::types::decimal::Decimal;
use crate::types::error::Result;
use crate::types::order::compare;
use crate::types::{CqlType, fixed};

/// The kind of aggregate function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregation {
    /// The number of rows or non-null values.
    Count,
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The sum.
    Sum,
    /// The mean.
    Avg,
}

impl Aggregation {
    /// Looks up an aggregation by function name.
    pub fn from_name(name: &str) -> Option<Aggregation> {
        Some(match name {
            "count" => Aggregation::Count,
            "min" => Aggregation::Min,
            "max" => Aggregation::Max,
            "sum" => Aggregation::Sum,
            "avg" => Aggregation::Avg,
            _ => return None,
        })
    }
}

/// An aggregate function with resolved argument and return types.
#[derive(Clone, Debug)]
pub struct AggregateFunction {
    /// The kind of aggregate.
    pub aggregation: Aggregation,
    /// The argument type, or `None` for `count(*)`.
    pub argument: Option<CqlType>,
    /// The return type.
    pub returns: CqlType,
}

impl AggregateFunction {
    /// Resolves `aggregation` for an argument type. Returns `None` if there is no such overload:
    /// `sum` and `avg` need a numeric argument, and only `count` works without one.
    pub fn new(aggregation: Aggregation, argument: Option<&CqlType>) -> Option<AggregateFunction> {
        let returns = match (aggregation, argument) {
            (Aggregation::Count, _) => CqlType::Bigint,
            (Aggregation::Min | Aggregation::Max, Some(ty)) => ty.clone(),
            (Aggregation::Sum | Aggregation::Avg, Some(ty)) if ty.is_numeric() => ty.clone(),
            _ => return None,
        };
        Some(AggregateFunction { aggregation, argument: argument.cloned(), returns })
    }

    /// Creates an empty accumulator.
    pub fn accumulator(&self) -> Accumulator {
        let state = match (self.aggregation, &self.argument) {
            (Aggregation::Min, Some(_)) => State::Min(None),
            (Aggregation::Max, Some(_)) => State::Max(None),
            (Aggregation::Sum | Aggregation::Avg, Some(ty)) => self.initial_sum_state(ty),
            _ => State::Count,
        };
        Accumulator { function: self.clone(), count: 0, state }
    }

    fn initial_sum_state(&self, ty: &CqlType) -> State {
        match ty {
            CqlType::Float | CqlType::Double => State::Float(KahanSum::default()),
            CqlType::Varint => State::Varint(BigInt::ZERO),
            CqlType::Decimal => State::Decimal(Decimal::zero()),
            _ => State::Integer(0),
        }
    }
}

/// The running state of an aggregate function.
#[derive(Clone, Debug)]
pub struct Accumulator {
    function: AggregateFunction,
    count: i64,
    state: State,
}

#[derive(Clone, Debug)]
enum State {
    Count,
    Min(Option<Vec<u8>>),
    Max(Option<Vec<u8>>),
    /// The sum of integers of at most 64 bits. Overflow would take more than 2^63 values.
    Integer(i128),
    Varint(BigInt),
    /// The sum, or the running mean for `avg`.
    Decimal(Decimal),
    Float(KahanSum),
}

/// A compensated (Kahan) sum, as in Cassandra.
#[derive(Clone, Copy, Debug, Default)]
struct KahanSum {
    sum: f64,
    compensation: f64,
    /// The uncompensated sum, used when compensation turns an infinity into NaN.
    naive_sum: f64,
    /// The sum divided by [`OVERFLOW_SCALE`], for the mean of values whose sum overflows.
    scaled_sum: f64,
}

const OVERFLOW_SCALE: f64 = (1_u128 << 64) as f64;

impl KahanSum {
    fn add(&mut self, value: f64) {
        self.naive_sum += value;
        self.scaled_sum += value / OVERFLOW_SCALE;
        let corrected = value - self.compensation;
        let sum = self.sum + corrected;
        self.compensation = (sum - self.sum) - corrected;
        self.sum = sum;
    }

    fn total(self) -> f64 {
        let sum = self.sum + self.compensation;
        if sum.is_nan() && self.naive_sum.is_infinite() { self.naive_sum } else { sum }
    }

    fn mean(self, count: f64) -> f64 {
        let total = self.total();
        if total.is_finite() { total / count } else { self.scaled_sum / count * OVERFLOW_SCALE }
    }
}

impl Accumulator {
    /// Accumulates one value, or one row for `count(*)`.
    pub fn add(&mut self, value: Option<&[u8]>) -> Result<()> {
        let Some(ty) = self.function.argument.as_ref() else {
            self.count += 1;
            return Ok(());
        };
        let Some(bytes) = value else { return Ok(()) };
        let number = match self.state {
            State::Count => {
                self.count += 1;
                return Ok(());
            }
            State::Min(ref mut min) => {
                if min.as_ref().is_none_or(|min| compare(ty, bytes, min).is_lt()) {
                    *min = Some(bytes.to_vec());
                }
                return Ok(());
            }
            State::Max(ref mut max) => {
                if max.as_ref().is_none_or(|max_bytes| compare(ty, bytes, max_bytes).is_gt()) {
                    *max = Some(bytes.to_vec());
                }
                return Ok(());
            }
            _ => Number::read(ty, bytes)?,
        };
        match number {
            Some(number) => self.add_number(&number),
            // Empty values are skipped.
            None => Ok(()),
        }
    }

    fn add_number(&mut self, number: &Number) -> Result<()> {
        self.count += 1;
        match &mut self.state {
            State::Integer(sum) => *sum += i128::from(number.to_i64()),
            State::Varint(sum) => *sum += number.to_varint(),
            State::Float(sum) => sum.add(number.to_f64()),
            State::Decimal(sum) if self.function.aggregation == Aggregation::Sum => {
                *sum = apply_to_decimals(Operator::Add, sum, &number.to_decimal()?)?;
            }
            State::Decimal(mean) => {
                let delta = apply_to_decimals(Operator::Subtract, &number.to_decimal()?, mean)?;
                let count = Decimal::from(BigInt::from(self.count));
                let step = divide_with_scale(&delta, &count, delta.scale, true)?;
                *mean = apply_to_decimals(Operator::Add, mean, &step)?;
            }
            State::Count | State::Min(_) | State::Max(_) => {}
        }
        Ok(())
    }

    /// Returns the aggregate of all values accumulated so far.
    pub fn result(&self) -> Result<Option<Vec<u8>>> {
        let is_avg = self.function.aggregation == Aggregation::Avg;
        let divisor = if is_avg { self.count.max(1) } else { 1 };
        let number = match &self.state {
            State::Count => return Ok(Some(fixed::from_i64(self.count))),
            State::Min(bytes) | State::Max(bytes) => return Ok(bytes.clone()),
            // A mean always fits the result type; a sum wraps.
            State::Integer(sum) => Number::Integer((sum / i128::from(divisor)) as i64),
            State::Varint(sum) => Number::Varint(sum / divisor),
            State::Float(sum) if is_avg => Number::Double(sum.mean(divisor as f64)),
            State::Float(sum) => Number::Double(sum.total()),
            State::Decimal(value) => Number::Decimal(value.clone()),
        };
        number.write(&self.function.returns).map(Some)
    }
}
