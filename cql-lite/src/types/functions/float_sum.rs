//! Floating-point sums: Cassandra's sequential one, and one that can be computed in parts.

use helenus_platform::codec::{CodecError, Put, Reader};
use num_bigint::{BigInt, Sign};

/// A compensated (Kahan) sum, as in Cassandra.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KahanSum {
    sum: f64,
    compensation: f64,
    /// The uncompensated sum, used when compensation turns an infinity into NaN.
    naive_sum: f64,
    /// The sum divided by [`OVERFLOW_SCALE`], for the mean of values whose sum overflows.
    scaled_sum: f64,
}

const OVERFLOW_SCALE: f64 = (1_u128 << 64) as f64;

impl KahanSum {
    pub(super) fn add(&mut self, value: f64) {
        self.naive_sum += value;
        self.scaled_sum += value / OVERFLOW_SCALE;
        let corrected = value - self.compensation;
        let sum = self.sum + corrected;
        self.compensation = (sum - self.sum) - corrected;
        self.sum = sum;
    }

    pub(super) fn total(self) -> f64 {
        let sum = self.sum + self.compensation;
        if sum.is_nan() && self.naive_sum.is_infinite() { self.naive_sum } else { sum }
    }

    pub(super) fn mean(self, count: f64) -> f64 {
        let total = self.total();
        if total.is_finite() { total / count } else { self.scaled_sum / count * OVERFLOW_SCALE }
    }
}

/// The number of values up to which a [`MergeableSum`] equals a [`KahanSum`].
const SEQUENTIAL_VALUES_MAX: usize = 100;
/// Every finite double is an integer multiple of `2^UNIT_EXPONENT`.
const UNIT_EXPONENT: i32 = -1074;
/// The 64-bit digits that the multiples span.
const DIGITS: usize = 33;
/// Bound on a decoded digit. It leaves room for further additions.
const DIGIT_MAX: u128 = 1 << 120;

/// A sum whose result does not depend on how its input is split into consecutive parts.
///
/// A few values are retained and summed as Cassandra does. More are summed exactly and rounded once.
#[derive(Clone, Debug)]
pub(super) enum MergeableSum {
    Values(Vec<f64>),
    Exact(Box<ExactSum>),
}

/// A fixed-point accumulator that covers the whole range of doubles (a Kulisch accumulator).
#[derive(Clone, Debug)]
pub(super) struct ExactSum {
    /// Little-endian digits in base 2^64. Carries stay in their upper halves.
    digits: [i128; DIGITS],
    /// The sum of the infinities and NaNs.
    non_finite: f64,
}

impl ExactSum {
    fn new() -> Box<ExactSum> {
        Box::new(ExactSum { digits: [0; DIGITS], non_finite: 0.0 })
    }

    #[inline]
    fn add(&mut self, value: f64) {
        if !value.is_finite() {
            self.non_finite += value;
            return;
        }
        let exponent = (value.to_bits() >> 52) & 0x7ff;
        let fraction = value.to_bits() << 12 >> 12;
        let (mantissa, shift) = match exponent {
            0 => (fraction, 0),
            _ => (fraction | (1 << 52), exponent as usize - 1),
        };
        let magnitude = i128::from(mantissa) << (shift % 64);
        let signed = if value < 0.0 { -magnitude } else { magnitude };
        if let Some([low, high]) = self.digits.get_mut(shift / 64..shift / 64 + 2) {
            *low += i128::from(signed as u64);
            *high += signed >> 64;
        }
    }

    /// Returns the sum times `2^scale`, rounded to the nearest double.
    fn scaled(&self, scale: i32) -> f64 {
        if !self.non_finite.is_finite() {
            return if self.non_finite.is_nan() { f64::NAN } else { self.non_finite };
        }
        let sum = self.digits.iter().rev().fold(BigInt::ZERO, |sum, digit| (sum << 64) + digit);
        let dropped_bits = sum.bits().saturating_sub(64);
        let leading = (sum.magnitude() >> dropped_bits).iter_u64_digits().next().unwrap_or(0);
        // A sticky bit makes the conversion round as if it saw the dropped bits.
        let is_inexact = sum.trailing_zeros().is_some_and(|zeros| zeros < dropped_bits);
        let exponent = dropped_bits as i32 + UNIT_EXPONENT + scale;
        // Each half of the exponent is within the normal range.
        let power = |exponent: i32| f64::from_bits(((exponent + 1023) as u64) << 52);
        let magnitude = (leading | u64::from(is_inexact)) as f64
            * power(exponent / 2)
            * power(exponent - exponent / 2);
        if sum.sign() == Sign::Minus { -magnitude } else { magnitude }
    }
}

impl MergeableSum {
    #[inline]
    pub(super) fn add(&mut self, value: f64) {
        match self {
            MergeableSum::Exact(sum) => sum.add(value),
            MergeableSum::Values(values) if values.len() < SEQUENTIAL_VALUES_MAX => {
                values.push(value);
            }
            MergeableSum::Values(values) => {
                let mut sum = ExactSum::new();
                for value in values.iter().chain([&value]) {
                    sum.add(*value);
                }
                *self = MergeableSum::Exact(sum);
            }
        }
    }

    /// Adds the values of `later`, which follow those of `self`.
    pub(super) fn merge(&mut self, later: MergeableSum) {
        match (&mut *self, later) {
            (_, MergeableSum::Values(values)) => values.into_iter().for_each(|v| self.add(v)),
            (MergeableSum::Values(values), MergeableSum::Exact(mut sum)) => {
                for value in values.iter() {
                    sum.add(*value);
                }
                *self = MergeableSum::Exact(sum);
            }
            (MergeableSum::Exact(sum), MergeableSum::Exact(later)) => {
                sum.non_finite += later.non_finite;
                for (digit, later) in sum.digits.iter_mut().zip(later.digits) {
                    *digit = digit.wrapping_add(later);
                }
            }
        }
    }

    /// Returns the sum or, given the number of values, their mean.
    pub(super) fn result(&self, count: Option<f64>) -> f64 {
        match self {
            MergeableSum::Values(values) => {
                let mut sum = KahanSum::default();
                for value in values.iter() {
                    sum.add(*value);
                }
                count.map_or(sum.total(), |count| sum.mean(count))
            }
            MergeableSum::Exact(sum) => match (sum.scaled(0), count) {
                (total, None) => total,
                (total, Some(count)) if total.is_finite() => total / count,
                (_, Some(count)) => sum.scaled(-64) / count * OVERFLOW_SCALE,
            },
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            MergeableSum::Values(values) => values.capacity() * size_of::<f64>(),
            MergeableSum::Exact(_) => size_of::<ExactSum>(),
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            MergeableSum::Values(values) => {
                out.put_u8(0);
                for value in values.iter() {
                    out.put_f64_be(*value);
                }
            }
            MergeableSum::Exact(sum) => {
                out.put_u8(1);
                out.put_f64_be(sum.non_finite);
                for (index, digit) in sum.digits.iter().enumerate().filter(|(_, d)| **d != 0) {
                    out.put_u8(index as u8);
                    out.put_bytes(&digit.to_be_bytes());
                }
            }
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<MergeableSum, CodecError> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? == 0 {
            let mut sum = MergeableSum::Values(Vec::new());
            while !reader.is_empty() {
                sum.add(reader.f64_be()?);
            }
            return Ok(sum);
        }
        let mut sum = ExactSum::new();
        sum.non_finite = reader.f64_be()?;
        while !reader.is_empty() {
            let index = reader.u8()?;
            let value = i128::from_be_bytes(reader.array()?);
            match sum.digits.get_mut(usize::from(index)) {
                Some(digit) if value.unsigned_abs() < DIGIT_MAX => *digit = value,
                _ => return Err(reader.error("a digit of a sum")),
            }
        }
        Ok(MergeableSum::Exact(sum))
    }
}
