//! `format_bytes` and `format_time`: `f(value [, [source unit,] target unit])`.

use super::number::Number;
use super::{Argument, ScalarFunction};
use crate::types::CqlType;
use crate::types::error::{Result, ValueError};

/// The types of the value, in order of preference.
const VALUE_TYPES: [CqlType; 7] = {
    use CqlType::*;
    [Int, Tinyint, Smallint, Bigint, Varint, Ascii, Text]
};

/// A unit's symbol, and its size in the smallest unit.
type Unit = (&'static str, i64);

const BYTE: Unit = ("B", 1);
const BYTE_UNITS: [Unit; 4] = [BYTE, ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

const MILLISECOND: Unit = ("ms", 1_000_000);
const TIME_UNITS: [Unit; 7] = [
    ("ns", 1),
    ("us", 1_000),
    MILLISECOND,
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
];

/// Returns the overload of the function `name` that accepts `arguments`. It applies `format` to its
/// value and units.
pub(super) fn resolve(
    name: &str,
    format: fn(i64, &[&[u8]]) -> Result<String>,
    arguments: &[Argument],
) -> Result<ScalarFunction> {
    let Some((value, units)) = arguments.split_first().filter(|(_, units)| units.len() <= 2) else {
        return Err(ValueError::invalid(format!(
            "Invalid number of arguments for function system.{name}: expected a value and at most \
             two units"
        )));
    };
    let type_error = |expected: &str, argument: &Argument| {
        ValueError::invalid(format!(
            "Function system.{name} requires an argument of type {expected}, but found argument {}",
            argument.text
        ))
    };
    let actual = value.inferred_type().unwrap_or(CqlType::Int);
    let exact = VALUE_TYPES.into_iter().find(|ty| *ty == actual);
    let value_type = exact
        .or_else(|| VALUE_TYPES.into_iter().find(|ty| ty.is_value_compatible_with(&actual)))
        .ok_or_else(|| type_error("[int|tinyint|smallint|bigint|varint|ascii|text]", value))?;
    let mut parameters = vec![value_type.clone()];
    for unit in units {
        if !unit.is_assignable_to(&CqlType::Ascii) {
            return Err(type_error("ascii", unit));
        }
        parameters.push(CqlType::Ascii);
    }
    let function_name = name.to_owned();
    Ok(ScalarFunction::new(name, parameters, CqlType::Text, move |values| {
        let [Some(value), units @ ..] = values else { return Ok(None) };
        let Some(value) = read_value(&value_type, value)? else { return Ok(None) };
        let Some(units) = units.iter().copied().collect::<Option<Vec<_>>>() else {
            return Err(ValueError::invalid(format!(
                "The units of {function_name} must not be null"
            )));
        };
        Ok(Some(format(value, &units)?.into_bytes()))
    }))
}

/// Reads the value to format. An empty number is null.
fn read_value(ty: &CqlType, bytes: &[u8]) -> Result<Option<i64>> {
    let value = if matches!(ty, CqlType::Ascii | CqlType::Text) {
        String::from_utf8_lossy(bytes).parse::<i64>().ok()
    } else {
        let Some(number) = Number::read(ty, bytes)? else { return Ok(None) };
        i64::try_from(number.to_varint()?).ok()
    };
    match value {
        Some(value) if value >= 0 => Ok(Some(value)),
        _ => Err(ValueError::invalid("The value to format must be a non-negative bigint")),
    }
}

pub(super) fn format_bytes(value: i64, units: &[&[u8]]) -> Result<String> {
    let find = |symbol: &[u8]| find_unit(&BYTE_UNITS, "data storage", symbol);
    let (source, target) = match units {
        [source, target] => (find(source)?, find(target)?),
        [target] => (BYTE, find(target)?),
        _ => (BYTE, BYTE_UNITS.into_iter().rfind(|unit| value > unit.1).unwrap_or(BYTE)),
    };
    let converted = if source.1 >= target.1 {
        value.saturating_mul(source.1 / target.1) as f64
    } else {
        value as f64 / (target.1 / source.1) as f64
    };
    Ok(format!("{} {}", two_decimals(converted), target.0))
}

pub(super) fn format_time(value: i64, units: &[&[u8]]) -> Result<String> {
    let find = |symbol: &[u8]| find_unit(&TIME_UNITS, "time", symbol);
    let (source, symbol) = match units {
        [source, target] => (find(source)?, target),
        [target] => (MILLISECOND, target),
        _ => {
            let millis = |unit: &Unit| unit.1 / MILLISECOND.1;
            let fitting = TIME_UNITS.into_iter().rfind(|unit| value.max(1) >= millis(unit));
            let target = fitting.unwrap_or(MILLISECOND);
            let converted = value as f64 / millis(&target) as f64;
            return Ok(format!("{} {}", two_decimals(converted), target.0));
        }
    };
    let converted = value as f64 * (source.1 as f64 / find(symbol)?.1 as f64);
    // Cassandra repeats the caller's spelling of a time unit.
    Ok(format!("{} {}", two_decimals(converted), String::from_utf8_lossy(symbol)))
}

fn find_unit(units: &[Unit], kind: &str, symbol: &[u8]) -> Result<Unit> {
    let found = units.iter().find(|unit| unit.0.as_bytes().eq_ignore_ascii_case(symbol));
    found.copied().ok_or_else(|| {
        let symbols: Vec<_> = units.iter().map(|unit| unit.0).collect();
        ValueError::invalid(format!(
            "Unsupported {kind} unit: {:.20}. Supported units are: {}",
            String::from_utf8_lossy(symbol),
            symbols.join(", ")
        ))
    })
}

/// Formats a non-negative number with at most two decimals, rounding halves up.
fn two_decimals(value: f64) -> String {
    let shortest = value.to_string();
    if shortest.split_once('.').is_none_or(|(_, decimals)| decimals.len() <= 2) {
        return shortest;
    }
    // Rust rounds halves to even. Only a multiple of one eighth can be exactly halfway.
    let is_halfway = (value * 8.0).fract() == 0.0;
    let value = if is_halfway { value.next_up() } else { value };
    let rounded = format!("{value:.2}");
    rounded.trim_end_matches('0').trim_end_matches('.').to_owned()
}
