//! Comparison of serialized values, as used by `ORDER BY`, `<`, `min` and sorted collections.
//!
//! This reimplements Cassandra's comparators, and the [key encoding](super::key) is tested against
//! it. Nulls sort first, then empty (zero-byte) values. Comparison never fails: invalid values
//! compare as raw bytes.

use std::cmp::Ordering;

use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_platform::stretch;

use super::decimal::{Decimal, ShortDecimal};
use super::key::encode_component;
use super::{CqlType, cost, fixed, serialization};

/// Compares two serialized values of type `ty`.
pub fn compare(ty: &CqlType, a: &[u8], b: &[u8]) -> Ordering {
    let ty = ty.unfrozen();
    if a.is_empty() || b.is_empty() {
        return a.len().cmp(&b.len());
    }
    compare_non_empty(ty, a, b).unwrap_or_else(|| a.cmp(b))
}

/// Like [`compare`], for a loop whose length a client controls.
///
/// # Errors
///
/// Fails if the comparison would exceed a limit of `meter`.
#[inline]
pub fn try_compare(
    ty: &CqlType,
    a: &[u8],
    b: &[u8],
    meter: &Meter,
) -> Result<Ordering, LimitExceeded> {
    meter.charge(cost::comparison(ty, a, b))?;
    Ok(compare(ty, a, b))
}

/// Like [`equal`] and [`try_compare`].
///
/// # Errors
///
/// Fails if the comparison would exceed a limit of `meter`.
#[inline]
pub fn try_equal(ty: &CqlType, a: &[u8], b: &[u8], meter: &Meter) -> Result<bool, LimitExceeded> {
    meter.charge(cost::comparison(ty, a, b))?;
    Ok(equal(ty, a, b))
}

/// Returns the indexes of `values` in ascending order of the values, grouped by equality. Each group
/// is ascending.
///
/// The standard sort cannot be interrupted, and may compare one long value with all others.
///
/// # Errors
///
/// Fails if the comparisons exceed a limit of `meter`.
pub fn sorted_groups(
    ty: &CqlType,
    values: &[&[u8]],
    meter: &Meter,
) -> Result<SortedGroups, LimitExceeded> {
    let order = |a: usize, b: usize| try_compare(ty, values[a], values[b], meter);
    let mut indexes: Vec<usize> = (0..values.len()).collect();
    let mut merged = Vec::new();
    let mut width = 1;
    while width < values.len() {
        for pair in indexes.chunks(2 * width) {
            let (mut left, mut right) = pair.split_at(width.min(pair.len()));
            let is_sorted = right.is_empty() || order(left[width - 1], right[0])?.is_le();
            while !is_sorted && let ([a, ..], [b, ..]) = (left, right) {
                let smaller = if order(*a, *b)?.is_le() { &mut left } else { &mut right };
                merged.push(smaller[0]);
                *smaller = &smaller[1..];
            }
            merged.extend_from_slice(left);
            merged.extend_from_slice(right);
        }
        std::mem::swap(&mut indexes, &mut merged);
        merged.clear();
        width *= 2;
    }
    let mut ends = merged;
    for end in 1..=indexes.len() {
        if end == indexes.len() || order(indexes[end - 1], indexes[end])?.is_ne() {
            ends.push(end);
        }
    }
    Ok(SortedGroups { indexes, ends })
}

/// The result of [`sorted_groups`].
#[derive(Debug)]
pub struct SortedGroups {
    indexes: Vec<usize>,
    ends: Vec<usize>,
}

impl SortedGroups {
    /// Iterates over the groups, none of which is empty.
    pub fn iter(&self) -> impl Iterator<Item = &[usize]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.indexes[*start..*end])
    }
}

/// Returns an integer that compares as a serialized decimal does, if that is short.
#[inline]
pub fn decimal_ordinal(bytes: &[u8]) -> Option<i128> {
    ShortDecimal::from_bytes(bytes).map(|value| value.at_scale(ShortDecimal::SCALE_MAX))
}

/// Returns an integer that compares as a `double` does, unless that is a NaN.
#[inline]
pub fn double_ordinal(value: f64) -> Option<i128> {
    let bits = value.to_bits() as i64;
    (!value.is_nan()).then_some(i128::from(bits ^ (bits >> 63 & i64::MAX)))
}

/// Compares nullable values. Null sorts first.
pub fn compare_nullable(ty: &CqlType, a: Option<&[u8]>, b: Option<&[u8]>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => compare(ty, a, b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    }
}

/// Returns whether two serialized values are equal in CQL: 1.0 equals 1.00.
pub fn equal(ty: &CqlType, a: &[u8], b: &[u8]) -> bool {
    a == b || compare(ty, a, b) == Ordering::Equal
}

fn compare_non_empty(ty: &CqlType, a: &[u8], b: &[u8]) -> Option<Ordering> {
    if !cost::has_plain_order(ty) {
        stretch::checkpoint(a.len() + b.len());
    }
    Some(match ty {
        CqlType::Boolean => (*a.first()? != 0).cmp(&(*b.first()? != 0)),
        CqlType::Tinyint => (fixed::to_u8(a)? as i8).cmp(&(fixed::to_u8(b)? as i8)),
        CqlType::Smallint => fixed::to_i16(a)?.cmp(&fixed::to_i16(b)?),
        CqlType::Int => fixed::to_i32(a)?.cmp(&fixed::to_i32(b)?),
        CqlType::Bigint | CqlType::Counter | CqlType::Timestamp => {
            fixed::to_i64(a)?.cmp(&fixed::to_i64(b)?)
        }
        CqlType::Float => java_order(f64::from(fixed::to_f32(a)?), f64::from(fixed::to_f32(b)?)),
        CqlType::Double => java_order(fixed::to_f64(a)?, fixed::to_f64(b)?),
        CqlType::Varint => compare_varints(a, b)?,
        CqlType::Decimal => match (decimal_ordinal(a), decimal_ordinal(b)) {
            (Some(a), Some(b)) => a.cmp(&b),
            _ => Decimal::from_bytes(a)?.compare(&Decimal::from_bytes(b)?),
        },
        CqlType::Uuid => compare_uuid(&fixed::to_uuid(a)?, &fixed::to_uuid(b)?),
        CqlType::Timeuuid => compare_timeuuid(&fixed::to_uuid(a)?, &fixed::to_uuid(b)?),
        CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) => {
            let (types, a) = serialization::typed_elements(ty, a).ok()?;
            let (_, b) = serialization::typed_elements(ty, b).ok()?;
            compare_elements(&types, a, b)
        }
        CqlType::Tuple(_) | CqlType::Udt(_) => {
            let a = serialization::typed_components(ty, a).ok()?;
            let b = serialization::typed_components(ty, b).ok()?;
            let mut orderings = a.zip(b).map(|((ty, a), (_, b))| compare_nullable(ty, a, b));
            orderings.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        }
        CqlType::Vector(element, dimension) => {
            let a = serialization::vector_elements(a, element, *dimension).ok()?;
            let b = serialization::vector_elements(b, element, *dimension).ok()?;
            let mut orderings = a.into_iter().zip(b).map(|(a, b)| compare(element, a, b));
            orderings.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        }
        CqlType::Legacy(_) => compare_keys(ty, a, b),
        // Cassandra also compares ascii, text, blob, inet, date and time as bytes. Durations have
        // no order, but their bytes still determine equality.
        _ => a.cmp(b),
    })
}

/// Returns the shortest encoding of a `varint`.
pub(super) fn strip_sign_extension(mut bytes: &[u8]) -> &[u8] {
    while let [first, second, ..] = bytes
        && (*first == 0 && second >> 7 == 0 || *first == 0xff && second >> 7 == 1)
    {
        bytes = &bytes[1..];
    }
    bytes
}

/// Within one sign, a longer encoding is further from zero, and equal lengths compare as bytes.
fn compare_varints(a: &[u8], b: &[u8]) -> Option<Ordering> {
    let sort_key = |bytes| {
        let shortest = strip_sign_extension(bytes);
        let length = shortest.len() as isize;
        Some((if shortest.first()? >> 7 == 1 { -length } else { length }, shortest))
    };
    Some(sort_key(a)?.cmp(&sort_key(b)?))
}

/// Compares by the key encoding. Values that have none sort after all others, by their bytes.
#[cold]
fn compare_keys(ty: &CqlType, a: &[u8], b: &[u8]) -> Ordering {
    let sort_key = |bytes: &[u8]| {
        let mut key = Vec::new();
        match encode_component(ty, Some(bytes), false, &mut key) {
            Ok(()) => (false, key),
            Err(_) => (true, bytes.to_vec()),
        }
    };
    sort_key(a).cmp(&sort_key(b))
}

/// Java's `Double.compareTo`: -0.0 sorts before 0.0, and NaN sorts last and equals itself.
fn java_order(a: f64, b: f64) -> Ordering {
    match (a.is_nan(), b.is_nan()) {
        (false, false) => a.total_cmp(&b),
        (a_nan, b_nan) => a_nan.cmp(&b_nan),
    }
}

/// Compares element by element. On a tie, the shorter collection sorts first.
fn compare_elements(
    types: &[&CqlType],
    a: serialization::Elements<'_>,
    b: serialization::Elements<'_>,
) -> Ordering {
    let length_order = a.remaining().cmp(&b.remaining());
    let pairs = a.map_while(Result::ok).zip(b.map_while(Result::ok));
    let mut orderings = types.iter().cycle().zip(pairs).map(|(ty, (a, b))| compare(ty, a, b));
    orderings.find(|order| order.is_ne()).unwrap_or(length_order)
}

/// Compares by version, then by time (version 1) or the first half (other versions), then by the
/// second half.
fn compare_uuid(a: &[u8; 16], b: &[u8; 16]) -> Ordering {
    let version = |uuid: &[u8; 16]| uuid[6] >> 4;
    let version_order = version(a).cmp(&version(b));
    if version_order.is_ne() || version(a) != 1 {
        return version_order.then_with(|| a.cmp(b));
    }
    uuid_time(a).cmp(&uuid_time(b)).then_with(|| a[8..].cmp(&b[8..]))
}

/// Compares by time, then by the second half as signed bytes, as legacy Cassandra versions did.
fn compare_timeuuid(a: &[u8; 16], b: &[u8; 16]) -> Ordering {
    let signed = |uuid: &[u8; 16]| uuid.map(|byte| byte as i8);
    uuid_time(a).cmp(&uuid_time(b)).then_with(|| signed(a)[8..].cmp(&signed(b)[8..]))
}

/// Returns the 60-bit time of a version 1 UUID, in 100 ns units since 1582-10-15. From most to
/// least significant, it consists of bytes 6–7 without the version, 4–5 and 0–3.
pub(super) fn uuid_time(uuid: &[u8; 16]) -> u64 {
    let order = [6usize, 7, 4, 5, 0, 1, 2, 3];
    let bits = order.iter().fold(0u64, |bits, index| bits << 8 | u64::from(uuid[*index]));
    bits & 0x0fff_ffff_ffff_ffff
}
