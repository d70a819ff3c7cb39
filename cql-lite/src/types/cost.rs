//! Estimates of the CPU time that operations on values take, in nanoseconds, for a [`Meter`].

use helenus_platform::codec::Reader;
use helenus_platform::meter::{LimitExceeded, Meter};

use super::decimal::{INTEGER_BYTES_MAX, NUMBER_DIGITS_MAX};
use super::text::json::VALUES_MAX;
use super::{CqlType, serialization};

/// The memory of one parsed JSON value, excluding its text.
const JSON_VALUE_BYTES: usize = 96;

/// Returns the number of types that `ty` consists of, which is 1 for a native type.
#[inline]
pub fn component_count(ty: &CqlType) -> usize {
    if ty.is_nested() { nested_component_count(ty) } else { 1 }
}

fn nested_component_count(ty: &CqlType) -> usize {
    match ty {
        CqlType::List(inner)
        | CqlType::Set(inner)
        | CqlType::Vector(inner, _)
        | CqlType::Frozen(inner) => 1 + component_count(inner),
        CqlType::Map(key, value) => 1 + component_count(key) + component_count(value),
        // Parsing the class names in a dynamic composite is as slow as this many components.
        CqlType::Legacy(_) => 16,
        _ => 1 + ty.component_types().map(component_count).sum::<usize>(),
    }
}

/// Returns the cost of validating or searching a value of `bytes` bytes.
#[inline]
pub fn scan(ty: &CqlType, bytes: usize) -> usize {
    let components = component_count(ty);
    if components == 1 {
        return bytes;
    }
    // Every tuple or UDT expands to all of its fields, even if it is four bytes long.
    components + bytes.saturating_mul(8 + components / 8)
}

/// The cost of comparing two short values of a type that needs no decoding.
pub const COMPARISON: usize = 10;

/// Returns the cost of comparing two values of type `ty`.
#[inline]
pub fn comparison(ty: &CqlType, a: &[u8], b: &[u8]) -> usize {
    if has_plain_order(ty) {
        return COMPARISON + a.len().min(b.len()) / 16;
    }
    decoded_comparison(ty, a.len() + b.len())
}

/// Returns whether comparing values of `ty` takes no longer than comparing their bytes.
#[inline]
pub fn has_plain_order(ty: &CqlType) -> bool {
    !ty.is_nested() && !matches!(ty, CqlType::Decimal | CqlType::Varint)
}

fn decoded_comparison(ty: &CqlType, bytes: usize) -> usize {
    let mut cost = 8 * COMPARISON + scan(ty, bytes);
    if has_decimal(ty) {
        // Decimals of different scales are aligned by a power of ten as long as the longer one.
        cost += bytes.saturating_mul(bytes.min(INTEGER_BYTES_MAX)) / 512;
    }
    cost
}

fn has_decimal(ty: &CqlType) -> bool {
    ty.any(&|ty| matches!(ty, CqlType::Decimal | CqlType::Legacy(_)))
}

/// Returns the cost of converting a value of `bytes` bytes to or from its key encoding, beyond that
/// of copying it.
#[inline]
pub fn key(ty: &CqlType, bytes: usize) -> usize {
    if has_plain_order(ty) {
        return 0;
    }
    let mut cost = scan(ty, bytes);
    if has_decimal(ty) {
        cost += arithmetic(bytes * 5 / 2) / 4 * bytes.div_ceil(INTEGER_BYTES_MAX + 4);
    }
    cost
}

/// Returns the cost of formatting or dividing a number of `digits` digits, which is quadratic.
pub fn arithmetic(digits: usize) -> usize {
    let digits = digits.min(NUMBER_DIGITS_MAX);
    300 + digits * digits / 64
}

/// Returns the number of digits that arithmetic on a `varint` or `decimal` may involve.
pub fn digits(ty: &CqlType, value: &[u8]) -> usize {
    let digits = value.len() * 5 / 2;
    if *ty != CqlType::Decimal {
        return digits;
    }
    let scale = Reader::new(value).i32_be().unwrap_or(0);
    digits + scale.unsigned_abs() as usize
}

/// Returns the cost of passing `value` to `function`.
pub(super) fn argument(function: &str, ty: &CqlType, value: &[u8]) -> usize {
    let is_sum = matches!(function, "collection_sum" | "collection_avg");
    match ty.unfrozen() {
        CqlType::Varint | CqlType::Decimal => arithmetic(digits(ty, value)),
        CqlType::List(element) | CqlType::Set(element)
            if is_sum && **element == CqlType::Decimal =>
        {
            // A running sum is as long as its longest element.
            let elements = serialization::nullable_list_elements(value).unwrap_or_default();
            let longest = elements.iter().flatten().map(|value| digits(element, value)).max();
            elements.len() * arithmetic(longest.unwrap_or(0))
        }
        _ => 2 * scan(ty, value.len()),
    }
}

/// Charges for parsing `text` as JSON and encoding it as types of at most `components` components.
///
/// # Errors
///
/// Fails if that exceeds a limit of `meter`.
pub fn charge_json(meter: &Meter, text: &[u8], components: usize) -> Result<(), LimitExceeded> {
    meter.charge(16 * text.len())?;
    let separators = text.iter().filter(|byte| matches!(byte, b',' | b':' | b'[' | b'{')).count();
    meter.allocate(2 * text.len() + separators.min(VALUES_MAX) * JSON_VALUE_BYTES)?;
    // An empty object encodes a null for every field.
    let objects = text.iter().filter(|byte| matches!(byte, b'[' | b'{')).count();
    meter.allocate(objects.saturating_mul(4 * components))
}
