//! Aggregate functions: `count`, `min`, `max`, `sum`, `avg` and the approximate ones.
//!
//! `sum` and `avg` add exactly, and round once to their argument's type. A sum that does not fit it is
//! an error, and an integer average is truncated. With no values, `count`, `sum` and `avg` return
//! zero, and `min` and `max` return null. Nulls are skipped.
//!
//! An aggregate over consecutive parts of its input can be computed by merging the [`Accumulator`]s
//! of the parts.

use std::hash::{Hash, Hasher};

use datasketches::ddsketch::{DatadogDeserializer, DdSketch, StoreKind};
use datasketches::hll::{HllSketch, HllType, HllUnion};
use helenus_platform::codec::{Put, Reader};
use helenus_platform::meter::Meter;
use num_bigint::BigInt;

use super::decimal_sum;
use super::float_sum::FloatSum;
use super::number::Number;
use crate::types::decimal::{Decimal, NUMBER_DIGITS_MAX, ShortDecimal};
use crate::types::error::{Result, ValueError};
use crate::types::order::compare;
use crate::types::{CqlType, cost, fixed};

/// The base-2 logarithm of the number of HyperLogLog registers. The standard error is 0.81%.
const HLL_PRECISION: u8 = 14;

/// The kind of aggregate function.
#[derive(Clone, Copy, Debug, PartialEq)]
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
    /// The value at a rank from 0 to 1, within 1% (DDSketch). Infinities and NaNs are skipped.
    ApproxPercentile(f64),
    /// An estimate of the number of distinct serialized values (HyperLogLog).
    ApproxCountDistinct,
    /// The value given to [`Accumulator::set_scanned_fraction`].
    ScannedFraction,
}

impl Aggregation {
    /// Looks up one of Cassandra's aggregations by function name.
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
    /// sums, means and percentiles need a numeric argument, and only `count` and
    /// `scanned_fraction` work without one.
    pub fn new(aggregation: Aggregation, argument: Option<&CqlType>) -> Option<AggregateFunction> {
        let returns = match (aggregation, argument) {
            (Aggregation::Count, _) => CqlType::Bigint,
            (Aggregation::Min | Aggregation::Max, Some(ty)) => ty.clone(),
            (Aggregation::Sum | Aggregation::Avg, Some(ty)) if ty.is_numeric() => ty.clone(),
            (Aggregation::ApproxPercentile(_), Some(ty)) if ty.is_numeric() => CqlType::Double,
            (Aggregation::ApproxCountDistinct, Some(_)) => CqlType::Bigint,
            (Aggregation::ScannedFraction, None) => CqlType::Double,
            _ => return None,
        };
        Some(AggregateFunction { aggregation, argument: argument.cloned(), returns })
    }

    /// Returns whether the state is a sketch, which can take tens of KiB.
    pub fn is_approximate(&self) -> bool {
        use Aggregation::{ApproxCountDistinct, ApproxPercentile};
        matches!(self.aggregation, ApproxPercentile(_) | ApproxCountDistinct)
    }

    /// Decodes the output of [`Accumulator::encode`].
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is not a state of this function.
    pub fn decode_accumulator(&self, bytes: &[u8]) -> Result<Accumulator> {
        let mut accumulator = self.accumulator();
        accumulator.decode(bytes).ok_or_else(invalid_state)?;
        Ok(accumulator)
    }

    /// Creates an empty accumulator.
    pub fn accumulator(&self) -> Accumulator {
        let state = match (self.aggregation, &self.argument) {
            (Aggregation::Min, Some(_)) => State::Min(None),
            (Aggregation::Max, Some(_)) => State::Max(None),
            (Aggregation::Sum | Aggregation::Avg, Some(ty)) => self.initial_sum_state(ty),
            (Aggregation::ApproxPercentile(rank), _) => State::Percentile(rank, Box::default()),
            (Aggregation::ApproxCountDistinct, _) => State::Distinct(None),
            (Aggregation::ScannedFraction, _) => State::ScannedFraction(1.0),
            _ => State::Count,
        };
        Accumulator { function: self.clone(), count: 0, state }
    }

    fn initial_sum_state(&self, ty: &CqlType) -> State {
        match ty {
            CqlType::Float | CqlType::Double => State::Float(FloatSum::Values(Vec::new())),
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
    Decimal(Decimal),
    Float(FloatSum),
    Percentile(f64, Box<DdSketch>),
    /// `None` before the first value.
    Distinct(Option<DistinctSketch>),
    ScannedFraction(f64),
}

#[derive(Clone)]
struct DistinctSketch(Box<HllUnion>);

impl std::fmt::Debug for DistinctSketch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("DistinctSketch")
    }
}

impl DistinctSketch {
    fn get_or_create(sketch: &mut Option<DistinctSketch>) -> Result<&mut HllUnion> {
        match sketch {
            Some(sketch) => Ok(&mut sketch.0),
            None => {
                let union = HllUnion::new(HLL_PRECISION).map_err(|_| invalid_state())?;
                Ok(&mut sketch.insert(DistinctSketch(Box::new(union))).0)
            }
        }
    }
}

/// Hashes as its bytes alone. The length prefix of a slice depends on the platform.
struct RawBytes<'a>(&'a [u8]);

impl Hash for RawBytes<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write(self.0);
    }
}

fn invalid_state() -> ValueError {
    ValueError::corrupt("invalid state of a partial aggregate")
}

/// Decodes a float or double.
#[inline]
fn read_float(bytes: &[u8]) -> Option<f64> {
    match bytes.len() {
        8 => bytes.try_into().ok().map(f64::from_be_bytes),
        _ => bytes.try_into().ok().map(f32::from_be_bytes).map(f64::from),
    }
}

impl Accumulator {
    /// Accumulates one value, or one row for `count(*)`.
    #[inline]
    pub fn add(&mut self, value: Option<&[u8]>) -> Result<()> {
        let Some(bytes) = value else {
            self.count += i64::from(self.function.argument.is_none());
            return Ok(());
        };
        // Sums skip empty values.
        let is_counted = match &mut self.state {
            State::Count => true,
            State::Integer(sum) => {
                fixed::to_integer(bytes).map(|n| *sum += i128::from(n)).is_some()
            }
            State::Float(sum) => read_float(bytes).map(|n| sum.add(n)).is_some(),
            _ => return self.add_other(bytes),
        };
        self.count += i64::from(is_counted);
        Ok(())
    }

    /// Accumulates `count` rows for a function without an argument.
    #[inline]
    pub fn add_rows(&mut self, count: usize) {
        debug_assert!(self.function.argument.is_none());
        self.count += count as i64;
    }

    /// Returns the cost of adding `value`, in nanoseconds, if that can exceed the cost of copying it.
    #[inline]
    pub fn cost(&self, value: &[u8]) -> usize {
        match (&self.state, &self.function.argument) {
            (State::Min(Some(extreme)) | State::Max(Some(extreme)), Some(ty)) => {
                cost::comparison(ty, value, extreme)
            }
            (State::Count | State::Distinct(_), _) => 0,
            (_, Some(ty @ (CqlType::Decimal | CqlType::Varint))) => {
                cost::arithmetic(self.sum_digits() + cost::digits(ty, value))
            }
            _ => 0,
        }
    }

    fn sum_digits(&self) -> usize {
        match self.state {
            State::Decimal(_) => (self.bytes() - size_of::<Accumulator>()) * 5 / 2,
            _ => 0,
        }
    }

    /// Accumulates non-null values, with the same result as [`Accumulator::add`] for each.
    ///
    /// # Errors
    ///
    /// Also fails if the [cost](Accumulator::cost) of long values exceeds a limit of `meter`.
    #[inline]
    pub fn add_values<'a>(
        &mut self,
        mut values: impl Iterator<Item = &'a [u8]>,
        meter: &Meter,
    ) -> Result<()> {
        let integer_len = self.function.argument.as_ref().and_then(fixed::integer_len);
        match (&mut self.state, integer_len) {
            (State::Count, _) => self.count += values.count() as i64,
            (State::Integer(sum), _) => {
                let integers = values.filter_map(fixed::to_integer);
                let (count, total) =
                    integers.fold((0, 0), |(n, sum), value| (n + 1, sum + i128::from(value)));
                *sum += total;
                self.count += count;
            }
            (State::Float(_), _) => values.try_for_each(|value| self.add(Some(value)))?,
            (State::Min(_) | State::Max(_), Some(len)) => self.add_integer_extreme(values, len)?,
            (State::Decimal(_), _) => self.add_decimals(values, meter)?,
            _ => values.try_for_each(|value| self.add_metered(value, meter))?,
        }
        Ok(())
    }

    fn add_metered(&mut self, value: &[u8], meter: &Meter) -> Result<()> {
        meter.charge(self.cost(value))?;
        self.add(Some(value))
    }

    fn add_decimals<'a>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
        meter: &Meter,
    ) -> Result<()> {
        let mut sums_by_scale = [0i128; ShortDecimal::SCALE_MAX as usize + 1];
        let mut scales = 0u32;
        let mut count = 0;
        for bytes in values {
            let Some(ShortDecimal { unscaled, scale }) = ShortDecimal::from_bytes(bytes) else {
                self.add_metered(bytes, meter)?;
                continue;
            };
            sums_by_scale[usize::from(scale)] += i128::from(unscaled);
            scales |= 1 << scale;
            count += 1;
        }
        self.count += count;
        while scales != 0 {
            let scale = scales.trailing_zeros();
            scales &= scales - 1;
            meter.charge(cost::arithmetic(self.sum_digits()))?;
            let unscaled = sums_by_scale[scale as usize].into();
            if let State::Decimal(sum) = &mut self.state {
                decimal_sum::add(sum, Decimal { unscaled, scale: scale as i32 })?;
            }
        }
        Ok(())
    }

    #[inline]
    fn add_integer_extreme<'a>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
        len: usize,
    ) -> Result<()> {
        let mut min = i64::MAX;
        let mut max = i64::MIN;
        for bytes in values {
            if bytes.len() == len
                && let Some(value) = fixed::to_integer(bytes)
            {
                min = min.min(value);
                max = max.max(value);
            } else {
                self.add_other(bytes)?;
            }
        }
        if min > max {
            return Ok(());
        }
        let extreme = if matches!(self.state, State::Min(_)) { min } else { max };
        self.add_other(extreme.to_be_bytes().split_at(8 - len).1)
    }

    fn add_other(&mut self, bytes: &[u8]) -> Result<()> {
        let Some(ty) = self.function.argument.as_ref() else { return Ok(()) };
        let (extreme, is_min) = match &mut self.state {
            State::Min(min) => (min, true),
            State::Max(max) => (max, false),
            State::Distinct(sketch) => {
                DistinctSketch::get_or_create(sketch)?.update_value(RawBytes(bytes));
                return Ok(());
            }
            _ => return Number::read(ty, bytes)?.map_or(Ok(()), |number| self.add_number(&number)),
        };
        let is_beyond = |extreme: &Vec<u8>| match compare(ty, bytes, extreme) {
            order if is_min => order.is_lt(),
            order => order.is_gt(),
        };
        if extreme.as_ref().is_none_or(is_beyond) {
            bytes.clone_into(extreme.get_or_insert_default());
        }
        Ok(())
    }

    fn add_number(&mut self, number: &Number) -> Result<()> {
        self.count += 1;
        match &mut self.state {
            State::Varint(sum) => *sum += number.to_varint()?,
            State::Percentile(_, sketch) => sketch.update(number.to_f64()),
            State::Decimal(sum) => decimal_sum::add(sum, number.to_decimal()?)?,
            _ => {}
        }
        Ok(())
    }

    /// Sets the result of `scanned_fraction()`, which is 1 by default. Other functions ignore it.
    pub fn set_scanned_fraction(&mut self, fraction: f64) {
        if let State::ScannedFraction(result) = &mut self.state {
            *result = fraction;
        }
    }

    /// Adds the state of the same function over the values that follow those of `self`.
    ///
    /// # Errors
    ///
    /// Fails if the functions differ, or if a sum of decimals becomes too long.
    pub fn merge(&mut self, later: Accumulator) -> Result<()> {
        self.count = self.count.checked_add(later.count).ok_or_else(invalid_state)?;
        match (&mut self.state, later.state) {
            (State::Count, State::Count)
            | (State::ScannedFraction(_), State::ScannedFraction(_))
            | (State::Distinct(_), State::Distinct(None)) => {}
            (State::Min(_), State::Min(value)) | (State::Max(_), State::Max(value)) => {
                self.add(value.as_deref())?;
            }
            (State::Integer(sum), State::Integer(later)) => {
                *sum = sum.checked_add(later).ok_or_else(invalid_state)?;
            }
            (State::Varint(sum), State::Varint(later)) => *sum += later,
            (State::Decimal(sum), State::Decimal(later)) => decimal_sum::add(sum, later)?,
            (State::Float(sum), State::Float(later)) => sum.merge(later),
            (State::Percentile(_, sketch), State::Percentile(_, later)) => {
                sketch.merge(&later).map_err(|_| invalid_state())?;
            }
            (State::Distinct(sketch), State::Distinct(Some(later))) => {
                DistinctSketch::get_or_create(sketch)?.update(&later.0.to_sketch(HllType::Hll8));
            }
            _ => return Err(invalid_state()),
        }
        Ok(())
    }

    /// Appends the state, in the format of `docs/format/internode.md`. It is not self-delimiting.
    ///
    /// # Errors
    ///
    /// Fails if a sketch cannot be serialized.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.put_varint(self.count.unsigned_abs());
        match &self.state {
            State::Count | State::ScannedFraction(_) => {}
            State::Min(None) | State::Max(None) | State::Distinct(None) => {}
            State::Min(Some(value)) | State::Max(Some(value)) => out.put_bytes_varint(value),
            State::Integer(sum) => out.put_bytes(&sum.to_be_bytes()),
            State::Varint(sum) => out.put_bytes(&sum.to_signed_bytes_be()),
            State::Decimal(sum) => out.put_bytes(&sum.to_bytes()),
            State::Float(sum) => sum.encode(out),
            State::Percentile(_, sketch) => {
                out.put_bytes(&sketch.serialize_datadog_binary().map_err(|_| invalid_state())?);
            }
            State::Distinct(Some(sketch)) => out.put_bytes(&sketch.0.serialize(HllType::Hll8)),
        }
        Ok(())
    }

    fn decode(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes);
        self.count = i64::try_from(reader.varint().ok()?).ok()?;
        let bytes = reader.rest();
        match &mut self.state {
            State::Min(_) | State::Max(_) | State::Distinct(_) if bytes.is_empty() => {}
            State::Count | State::ScannedFraction(_) => bytes.is_empty().then_some(())?,
            State::Min(value) | State::Max(value) => {
                *value = Some(reader.bytes_varint(bytes.len()).ok()?.to_vec());
            }
            State::Integer(sum) => *sum = i128::from_be_bytes(bytes.try_into().ok()?),
            State::Varint(sum) => *sum = BigInt::from_signed_bytes_be(bytes),
            State::Decimal(sum) => *sum = Decimal::from_bytes(bytes)?,
            State::Float(sum) => *sum = FloatSum::decode(bytes).ok()?,
            State::Percentile(_, sketch) => {
                // Merging verifies the sketch's accuracy parameters.
                let format = DatadogDeserializer::binary(StoreKind::default());
                let decoded = DdSketch::deserialize_with(bytes, format).ok()?;
                sketch.merge(&decoded).ok()?;
            }
            State::Distinct(sketch) => {
                let decoded = HllSketch::deserialize(bytes).ok()?;
                let parameters = (decoded.lg_config_k(), decoded.target_type());
                (parameters == (HLL_PRECISION, HllType::Hll8)).then_some(())?;
                DistinctSketch::get_or_create(sketch).ok()?.update(&decoded);
            }
        }
        Some(())
    }

    /// Returns the approximate memory of the accumulator, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        size_of::<Accumulator>()
            + match &self.state {
                State::Min(Some(value)) | State::Max(Some(value)) => value.capacity(),
                State::Varint(sum) => sum.bits() as usize / 8,
                // A merge may append as many zeros to another sum as this one has decimal places.
                State::Decimal(sum) => {
                    let places = (sum.scale.unsigned_abs() as usize).min(NUMBER_DIGITS_MAX);
                    sum.unscaled.bits() as usize / 8 + places * 2 / 5
                }
                State::Float(sum) => sum.heap_bytes(),
                State::Percentile(_, sketch) => size_of::<DdSketch>() + sketch.estimated_size(),
                State::Distinct(Some(sketch)) => size_of::<HllUnion>() + sketch.0.estimated_size(),
                _ => 0,
            }
    }

    /// Returns the aggregate of all values accumulated so far.
    ///
    /// # Errors
    ///
    /// Fails if a sum does not fit its type.
    pub fn result(&self) -> Result<Option<Vec<u8>>> {
        let ty = &self.function.returns;
        let is_avg = self.function.aggregation == Aggregation::Avg;
        let divisor = if is_avg { self.count.unsigned_abs().max(1) } else { 1 };
        let number = match &self.state {
            State::Count => return Ok(Some(fixed::from_i64(self.count))),
            State::Min(bytes) | State::Max(bytes) => return Ok(bytes.clone()),
            State::Integer(sum) => {
                let integer = narrow(sum / i128::from(divisor), ty);
                Number::Integer(integer.ok_or_else(|| overflow(ty))?)
            }
            State::Varint(sum) => Number::Varint(sum / divisor),
            State::Decimal(sum) if is_avg => Number::Decimal(decimal_sum::mean(sum, divisor)?),
            State::Decimal(sum) => Number::Decimal(sum.clone()),
            State::Float(sum) => {
                Number::Double(sum.divide(divisor, ty).ok_or_else(|| overflow(ty))?)
            }
            State::Percentile(rank, sketch) => match sketch.quantile(*rank) {
                Ok(Some(value)) => Number::Double(value),
                Ok(None) => return Ok(None),
                Err(error) => return Err(ValueError::invalid(error.to_string())),
            },
            // Unlike the default estimator, this one does not depend on the order of the values.
            State::Distinct(sketch) => Number::Double(
                sketch.as_ref().map_or(0.0, |sketch| sketch.0.composite_estimate().round()),
            ),
            State::ScannedFraction(fraction) => Number::Double(*fraction),
        };
        // Only the limit on the digits of a `varint` or `decimal` can fail this.
        number.write(ty).map(Some).map_err(|_| decimal_sum::too_long())
    }
}

/// Returns `value` if the integer type `ty` can hold it.
fn narrow(value: i128, ty: &CqlType) -> Option<i64> {
    match ty {
        CqlType::Tinyint => i8::try_from(value).ok().map(i64::from),
        CqlType::Smallint => i16::try_from(value).ok().map(i64::from),
        CqlType::Int => i32::try_from(value).ok().map(i64::from),
        _ => i64::try_from(value).ok(),
    }
}

fn overflow(ty: &CqlType) -> ValueError {
    let wider = match ty {
        CqlType::Tinyint | CqlType::Smallint | CqlType::Int => CqlType::Bigint,
        CqlType::Float => CqlType::Double,
        CqlType::Double => CqlType::Decimal,
        _ => CqlType::Varint,
    };
    ValueError::invalid(format!(
        "The sum overflows the type {ty}; cast the values, as in sum(CAST(value AS {wider}))"
    ))
}
