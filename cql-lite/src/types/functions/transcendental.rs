//! `exp`, `log` and `log10` of decimals, computed as power series in fixed-point arithmetic.
//!
//! A result has as many significant digits as the argument, and at least 32.

use num_bigint::{BigInt, Sign};

use super::arithmetic::too_many_digits;
use crate::types::decimal::{Decimal, power_of_ten};
use crate::types::error::{Result, ValueError};

const PRECISION_MIN: usize = 32;
/// Bounds the CPU time, which grows with the cube of the precision.
const PRECISION_MAX: usize = 100;
/// Extra digits that absorb the truncation error of a series, even after it is multiplied by a
/// ten-digit exponent.
const GUARD_DIGITS: usize = 24;

/// Fixed-point arithmetic on integers scaled by `one`, which is `10^scale`.
struct FixedPoint {
    precision: usize,
    scale: i32,
    one: BigInt,
    ln2: BigInt,
    ln10: BigInt,
}

impl FixedPoint {
    fn for_argument(argument: &Decimal) -> Result<FixedPoint> {
        let precision = argument.precision().max(PRECISION_MIN);
        if precision > PRECISION_MAX {
            let message = format!("the argument has more than {PRECISION_MAX} digits");
            return Err(ValueError::execution(message));
        }
        // The logarithm of a number close to 1 has up to `precision` leading zeros.
        let scale = 2 * precision + GUARD_DIGITS;
        let one = power_of_ten(scale);
        let ln2 = ln_ratio(&2.into(), &1.into(), &one);
        let ln10 = &ln2 * 3 + ln_ratio(&10.into(), &8.into(), &one);
        Ok(FixedPoint { precision, scale: scale as i32, one, ln2, ln10 })
    }

    fn ln(&self, argument: &Decimal) -> Result<BigInt> {
        if argument.unscaled.sign() != Sign::Plus {
            return Err(ValueError::execution("the logarithm requires a positive argument"));
        }
        let exponent = argument.unscaled.bits() - 1;
        let mantissa = ln_ratio(&argument.unscaled, &(BigInt::from(1) << exponent), &self.one);
        Ok(mantissa + &self.ln2 * exponent - &self.ln10 * argument.scale)
    }

    fn round(&self, unscaled: BigInt) -> Decimal {
        Decimal { unscaled, scale: self.scale }.rounded(self.precision)
    }
}

/// Returns `ln(a / b) * one` for `b <= a <= 2b`, as `2 * atanh((a - b) / (a + b))`.
fn ln_ratio(a: &BigInt, b: &BigInt, one: &BigInt) -> BigInt {
    let numerator = a - b;
    let denominator = a + b;
    let mut power = one * &numerator / &denominator;
    let numerator = numerator.pow(2);
    let denominator = denominator.pow(2);
    let mut sum = BigInt::ZERO;
    let mut divisor = 1_u32;
    while power != BigInt::ZERO {
        sum += &power / divisor;
        power = power * &numerator / &denominator;
        divisor += 2;
    }
    sum * 2
}

/// Returns `n` if the argument is `10^n`.
fn exact_log10(argument: &Decimal) -> Option<i64> {
    let stripped = argument.strip_trailing_zeros();
    (stripped.unscaled == BigInt::from(1)).then(|| -i64::from(stripped.scale))
}

pub(super) fn ln(argument: &Decimal) -> Result<Decimal> {
    if exact_log10(argument) == Some(0) {
        return Ok(Decimal::zero());
    }
    let fixed = FixedPoint::for_argument(argument)?;
    Ok(fixed.round(fixed.ln(argument)?))
}

pub(super) fn log10(argument: &Decimal) -> Result<Decimal> {
    if let Some(exponent) = exact_log10(argument) {
        return Ok(BigInt::from(exponent).into());
    }
    let fixed = FixedPoint::for_argument(argument)?;
    Ok(fixed.round(fixed.ln(argument)? * &fixed.one / &fixed.ln10))
}

pub(super) fn exp(argument: &Decimal) -> Result<Decimal> {
    if argument.is_zero() {
        return Ok(BigInt::from(1).into());
    }
    let fixed = FixedPoint::for_argument(argument)?;
    let x = argument.with_scale(fixed.scale).ok_or_else(too_many_digits)?.unscaled;
    // e^x = 10^tens * e^rest
    let tens = &x / &fixed.ln10;
    let rest = &x % &fixed.ln10;
    let mut sum = BigInt::ZERO;
    let mut term = fixed.one.clone();
    let mut index = 1_u32;
    while term != BigInt::ZERO {
        sum += &term;
        term = term * &rest / &fixed.one / index;
        index += 1;
    }
    let Decimal { unscaled, scale } = fixed.round(sum);
    let scale = i32::try_from(BigInt::from(scale) - tens).map_err(|_| too_many_digits())?;
    Ok(Decimal { unscaled, scale })
}
