//! Arithmetic operators: `+ - * / %` on numbers, `+ -` of a duration on timestamps and dates, `+`
//! on text, and unary minus.
//!
//! Two integers yield the wider of their types, and overflow wraps as in Java. If either operand is
//! floating-point, the result is `float` when both are at most 4 bytes wide, `double` up to 8
//! bytes, and `decimal` otherwise.

use std::sync::OnceLock;

use num_bigint::{BigInt, Sign};

use super::number::Number;
use super::{NUMERIC, ScalarFunction, shortcut};
use crate::ast::ArithmeticOperator;
use crate::types::calendar::{DAY_MILLIS, date_from_millis, days_from_date};
use crate::types::decimal::{Decimal, NUMBER_DIGITS_MAX, divide_half_up};
use crate::types::duration::Duration;
use crate::types::error::{Result, ValueError};
use crate::types::{CqlType, fixed};

/// Maximum precision of a decimal result, in digits.
const PRECISION_MAX: usize = 10_000;
/// Minimum precision and minimum scale of a decimal quotient.
pub(super) const QUOTIENT_DIGITS: i64 = 32;
/// Maximum scale of a decimal quotient.
const SCALE_MAX: i64 = 1_000;

/// The name of the function that implements unary minus.
pub const NEGATE: &str = "_negate";

impl ArithmeticOperator {
    /// Returns the operator whose [function](Self::function_name) is called `name`.
    pub fn from_function_name(name: &str) -> Option<ArithmeticOperator> {
        use ArithmeticOperator::*;
        [Add, Subtract, Multiply, Divide, Modulo].into_iter().find(|op| op.function_name() == name)
    }

    pub(super) fn overloads(self) -> &'static [ScalarFunction] {
        use CqlType::{Ascii, Date, Duration, Text, Timestamp};
        static OVERLOADS: [OnceLock<Vec<ScalarFunction>>; 5] = [const { OnceLock::new() }; 5];
        OVERLOADS[self as usize].get_or_init(|| {
            let types = || NUMERIC.into_iter().chain([Ascii, Text, Timestamp, Date, Duration]);
            let with_left = |left| types().filter_map(move |right| operation(self, &left, &right));
            types().flat_map(with_left).collect()
        })
    }

    /// Returns the name of the function that implements the operator.
    pub fn function_name(self) -> &'static str {
        match self {
            ArithmeticOperator::Add => "_add",
            ArithmeticOperator::Subtract => "_substract",
            ArithmeticOperator::Multiply => "_multiply",
            ArithmeticOperator::Divide => "_divide",
            ArithmeticOperator::Modulo => "_modulo",
        }
    }
}

/// Returns the function for `left operator right`, or `None` if the types are not supported.
pub fn operation(
    operator: ArithmeticOperator,
    left: &CqlType,
    right: &CqlType,
) -> Option<ScalarFunction> {
    if left.is_numeric() && right.is_numeric() {
        return Some(numeric_operation(operator, left, right));
    }
    let is_text = |ty: &CqlType| matches!(ty, CqlType::Ascii | CqlType::Text);
    if operator == ArithmeticOperator::Add && is_text(left) && is_text(right) {
        return Some(concatenation(left, right));
    }
    let is_temporal = matches!(left, CqlType::Timestamp | CqlType::Date);
    let is_additive = matches!(operator, ArithmeticOperator::Add | ArithmeticOperator::Subtract);
    (is_temporal && is_additive && *right == CqlType::Duration)
        .then(|| temporal_operation(operator, left))
}

fn concatenation(left: &CqlType, right: &CqlType) -> ScalarFunction {
    let returns = if left == right { left.clone() } else { CqlType::Text };
    let arguments = vec![left.clone(), right.clone()];
    ScalarFunction::new(ArithmeticOperator::Add.function_name(), arguments, returns, |values| {
        let [Some(left), Some(right)] = values else { return Ok(None) };
        Ok(Some([*left, *right].concat()))
    })
}

/// Returns the overloads of unary minus, if `name` is [`NEGATE`].
pub(super) fn negations(name: &str) -> impl Iterator<Item = ScalarFunction> {
    NUMERIC.into_iter().filter(move |_| name == NEGATE).filter_map(|ty| negation(&ty))
}

/// Returns the function for `-value`, or `None` if the type is not numeric.
pub fn negation(ty: &CqlType) -> Option<ScalarFunction> {
    let argument = ty.is_numeric().then(|| ty.clone())?;
    Some(ScalarFunction::unary(NEGATE, ty.clone(), ty.clone(), move |bytes| {
        let negate = |number| match number {
            Number::Integer(value) => Number::Integer(value.wrapping_neg()),
            Number::Float(value) => Number::Float(-value),
            Number::Double(value) => Number::Double(-value),
            Number::Varint(value) => Number::Varint(-value),
            Number::Decimal(Decimal { unscaled, scale }) => {
                Number::Decimal(Decimal { unscaled: -unscaled, scale })
            }
        };
        Number::read(&argument, bytes)?.map(|number| negate(number).write(&argument)).transpose()
    }))
}

/// Returns the result type of a numeric operation.
fn result_type(left: &CqlType, right: &CqlType) -> CqlType {
    use CqlType::*;
    let is_floating = |ty: &CqlType| matches!(ty, Float | Double | Decimal);
    let width = |ty: &CqlType| match ty {
        Tinyint => 1,
        Smallint => 2,
        Int | Float => 4,
        Bigint | Counter | Double => 8,
        _ => usize::MAX,
    };
    match (is_floating(left) || is_floating(right), width(left).max(width(right))) {
        (true, ..=4) => Float,
        (true, 5..=8) => Double,
        (true, _) => Decimal,
        (false, 1) => Tinyint,
        (false, 2) => Smallint,
        (false, 3..=4) => Int,
        (false, 5..=8) => Bigint,
        (false, _) => Varint,
    }
}

fn operation_error(
    operator: ArithmeticOperator,
    left: &CqlType,
    right: &CqlType,
    reason: &str,
) -> ValueError {
    let symbol = operator.symbol();
    ValueError::execution(format!("the operation '{left} {symbol} {right}' failed: {reason}"))
}

fn numeric_operation(
    operator: ArithmeticOperator,
    left: &CqlType,
    right: &CqlType,
) -> ScalarFunction {
    let result = result_type(left, right);
    let left_type = left.clone();
    let right_type = right.clone();
    let returns = result.clone();
    let arguments = vec![left.clone(), right.clone()];
    let shortcut = shortcut::arithmetic(operator, [left, right, &result]);
    ScalarFunction::new(operator.function_name(), arguments, result, move |values| {
        let [Some(left), Some(right)] = values else { return Ok(None) };
        let (Some(a), Some(b)) =
            (Number::read(&left_type, left)?, Number::read(&right_type, right)?)
        else {
            return Ok(None);
        };
        let computed = compute(operator, &returns, &a, &b).and_then(|n| n.write(&returns));
        computed
            .map(Some)
            .map_err(|error| operation_error(operator, &left_type, &right_type, &error.message))
    })
    .with_shortcut(shortcut)
}

fn compute(operator: ArithmeticOperator, ty: &CqlType, a: &Number, b: &Number) -> Result<Number> {
    Ok(match ty {
        CqlType::Float | CqlType::Double => {
            // Convert the operands to float first, as Java does. An int may lose precision here.
            let operand = |number: &Number| match ty {
                CqlType::Float => f64::from(number.to_f32()),
                _ => number.to_f64(),
            };
            // A double has more than twice the precision of a float, so double rounding gives the
            // same result as rounding once.
            Number::Double(apply_to_doubles(operator, operand(a), operand(b)))
        }
        CqlType::Decimal => Number::Decimal(apply_to_decimals(
            operator,
            &decimal_operand(a)?,
            &decimal_operand(b)?,
        )?),
        CqlType::Varint => {
            Number::Varint(apply_to_varints(operator, &a.to_varint()?, &b.to_varint()?)?)
        }
        _ => {
            let result = apply_to_integers(operator, a.to_i64(), b.to_i64());
            Number::Integer(result.ok_or_else(|| ValueError::execution("/ by zero"))?)
        }
    })
}

/// Converts an operand of decimal arithmetic. Cassandra goes through a double, which determines
/// the scale of the result (`3` becomes `3.0`). An integer that a double would round stays exact.
fn decimal_operand(number: &Number) -> Result<Decimal> {
    let through_double = || Number::Double(number.to_f64()).to_decimal();
    match number {
        Number::Float(_) => through_double(),
        Number::Integer(value) if value.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS => {
            through_double()
        }
        _ => number.to_decimal(),
    }
}

#[inline]
pub(super) fn apply_to_doubles(operator: ArithmeticOperator, a: f64, b: f64) -> f64 {
    match operator {
        ArithmeticOperator::Add => a + b,
        ArithmeticOperator::Subtract => a - b,
        ArithmeticOperator::Multiply => a * b,
        ArithmeticOperator::Divide => a / b,
        ArithmeticOperator::Modulo => a % b,
    }
}

/// Returns `None` for a division by zero.
#[inline]
pub(super) fn apply_to_integers(operator: ArithmeticOperator, a: i64, b: i64) -> Option<i64> {
    Some(match operator {
        ArithmeticOperator::Divide | ArithmeticOperator::Modulo if b == 0 => return None,
        ArithmeticOperator::Add => a.wrapping_add(b),
        ArithmeticOperator::Subtract => a.wrapping_sub(b),
        ArithmeticOperator::Multiply => a.wrapping_mul(b),
        ArithmeticOperator::Divide => a.wrapping_div(b),
        ArithmeticOperator::Modulo => a.wrapping_rem(b),
    })
}

fn apply_to_varints(operator: ArithmeticOperator, a: &BigInt, b: &BigInt) -> Result<BigInt> {
    let is_division = matches!(operator, ArithmeticOperator::Divide | ArithmeticOperator::Modulo);
    if is_division && b.sign() == Sign::NoSign {
        return Err(ValueError::execution("BigInteger divide by zero"));
    }
    Ok(match operator {
        ArithmeticOperator::Add => a + b,
        ArithmeticOperator::Subtract => a - b,
        ArithmeticOperator::Multiply => a * b,
        ArithmeticOperator::Divide => a / b,
        ArithmeticOperator::Modulo => a % b,
    })
}

/// Applies an operator to decimals, with Cassandra's rounding.
fn apply_to_decimals(operator: ArithmeticOperator, a: &Decimal, b: &Decimal) -> Result<Decimal> {
    match operator {
        ArithmeticOperator::Add => sum(a, b),
        ArithmeticOperator::Subtract => sum(a, &Decimal { unscaled: -&b.unscaled, scale: b.scale }),
        ArithmeticOperator::Multiply => {
            let scale = a.scale.checked_add(b.scale).ok_or_else(too_many_digits)?;
            let unscaled = &a.unscaled * &b.unscaled;
            Ok(Decimal { unscaled, scale }.rounded(PRECISION_MAX))
        }
        ArithmeticOperator::Divide => quotient(a, b),
        ArithmeticOperator::Modulo => {
            if b.is_zero() {
                return Err(ValueError::execution("Division by zero"));
            }
            let scale = a.scale.max(b.scale);
            let (dividend, divisor) = align_scales(a, b, scale)?;
            // The scale is that of `a - quotient * b`, with no trailing zeros in the quotient.
            let quotient = Decimal::from(&dividend / &divisor).strip_trailing_zeros();
            if quotient.is_zero() {
                return Ok(a.clone());
            }
            let remainder = Decimal { unscaled: dividend % divisor, scale };
            let scale = a.scale.max(b.scale.saturating_add(quotient.scale));
            remainder.with_scale(scale).ok_or_else(too_many_digits)
        }
    }
}

pub(super) fn too_many_digits() -> ValueError {
    ValueError::execution("the result has too many digits")
}

fn align_scales(a: &Decimal, b: &Decimal, scale: i32) -> Result<(BigInt, BigInt)> {
    let at_scale = |number: &Decimal| number.with_scale(scale).ok_or_else(too_many_digits);
    Ok((at_scale(a)?.unscaled, at_scale(b)?.unscaled))
}

fn sum(a: &Decimal, b: &Decimal) -> Result<Decimal> {
    let scale = a.scale.max(b.scale);
    let (left, right) = align_scales(a, b, scale)?;
    Ok(Decimal { unscaled: left + right, scale }.rounded(PRECISION_MAX))
}

fn quotient(a: &Decimal, b: &Decimal) -> Result<Decimal> {
    if b.is_zero() {
        let reason = if a.is_zero() { "Division undefined" } else { "Division by zero" };
        return Err(ValueError::execution(reason));
    }
    let integer_digits = |n: &Decimal| n.precision() as i64 - i64::from(n.scale);
    let first_digit_position = integer_digits(a) - integer_digits(b);
    let scale = (QUOTIENT_DIGITS - first_digit_position)
        .max(i64::from(a.scale))
        .max(i64::from(b.scale))
        .clamp(QUOTIENT_DIGITS, SCALE_MAX);
    let scale = i32::try_from(scale).map_err(|_| too_many_digits())?;
    Ok(divide_with_scale(a, b, scale)?.strip_trailing_zeros())
}

/// Returns `a / b` at `scale`, rounding half away from zero.
pub(super) fn divide_with_scale(a: &Decimal, b: &Decimal, scale: i32) -> Result<Decimal> {
    // unscaled = a.unscaled × 10^(scale + b.scale - a.scale) / b.unscaled
    let shift = i64::from(scale) + i64::from(b.scale) - i64::from(a.scale);
    let exponent = usize::try_from(shift.unsigned_abs())
        .ok()
        .filter(|exponent| *exponent <= NUMBER_DIGITS_MAX);
    let factor = super::super::decimal::power_of_ten(exponent.ok_or_else(too_many_digits)?);
    let (dividend, divisor) = if shift >= 0 {
        (&a.unscaled * factor, b.unscaled.clone())
    } else {
        (a.unscaled.clone(), &b.unscaled * factor)
    };
    Ok(Decimal { unscaled: divide_half_up(&dividend, &divisor), scale })
}

/// Returns the function that adds a duration to, or subtracts it from, a timestamp or date.
fn temporal_operation(operator: ArithmeticOperator, ty: &CqlType) -> ScalarFunction {
    let temporal = ty.clone();
    let subtract = operator == ArithmeticOperator::Subtract;
    let arguments = vec![ty.clone(), CqlType::Duration];
    ScalarFunction::new(operator.function_name(), arguments, ty.clone(), move |values| {
        let [Some(left), Some(right)] = values else { return Ok(None) };
        if left.is_empty() || right.is_empty() {
            return Ok(None);
        }
        let duration = Duration::from_bytes(right)?;
        apply_duration(&temporal, left, duration, subtract)
            .map(Some)
            .map_err(|reason| operation_error(operator, &temporal, &CqlType::Duration, &reason))
    })
}

fn apply_duration(
    ty: &CqlType,
    bytes: &[u8],
    duration: Duration,
    subtract: bool,
) -> std::result::Result<Vec<u8>, String> {
    let out_of_range = || "the result is out of range".to_owned();
    if let Some(date) = fixed::to_u32(bytes) {
        if !duration.has_day_precision() {
            return Err(format!("The duration must have a day precision. Was: {duration}"));
        }
        let millis = days_from_date(date) * DAY_MILLIS;
        let result = duration.shift(millis, subtract).and_then(date_from_millis);
        return result.map(fixed::from_u32).ok_or_else(out_of_range);
    }
    if !duration.has_millisecond_precision() {
        return Err(format!("The duration must have a millisecond precision. Was: {duration}"));
    }
    let millis = fixed::to_i64(bytes).ok_or_else(|| format!("invalid {ty} value"))?;
    duration.shift(millis, subtract).map(fixed::from_i64).ok_or_else(out_of_range)
}
