//! Integers, floating-point numbers and decimals.

use std::borrow::Cow;
use std::str::FromStr;

use cql_lite::types::decimal::Decimal;
use cql_lite::types::{CqlType, text};

use super::{Converter, Problem};

/// From this many digits, spreadsheets save an integer with an exponent, and drop its last digits.
const ROUNDED_DIGITS_MIN: i64 = 12;
const MINUS_SIGN: char = '\u{2212}';

pub(super) fn parse(
    converter: &Converter<'_>,
    ty: &CqlType,
    field: &str,
    out: &mut Vec<u8>,
) -> Result<(), Problem> {
    let style = &converter.syntax.style;
    let has_separators = style.thousands_separator.is_some() || style.decimal_separator != '.';
    let mut plain = Cow::Borrowed(field);
    if let Some(magnitude) = field.strip_prefix(MINUS_SIGN) {
        plain = Cow::Owned(format!("-{magnitude}"));
    }
    if has_separators && !converter.is_json {
        let removed = remove_separators(&plain, style.thousands_separator, style.decimal_separator);
        plain = Cow::Owned(removed?);
    }
    // The point of `1.000` may separate thousands, unless the options or the format say otherwise.
    let is_point_known = has_separators || converter.is_json || converter.program.is_some();
    match ty {
        _ if converter.has_decimal_commas && !has_separators && is_grouped(&plain, '.') => {
            return Err(Problem::Separators);
        }
        CqlType::Float => out.extend(float::<f32>(&plain)?.to_be_bytes()),
        CqlType::Double => out.extend(float::<f64>(&plain)?.to_be_bytes()),
        CqlType::Decimal => out.extend(decimal(&plain)?.to_bytes()),
        CqlType::Int if let Ok(value) = plain.parse::<i32>() => out.extend(value.to_be_bytes()),
        CqlType::Bigint if let Ok(value) = plain.parse::<i64>() => out.extend(value.to_be_bytes()),
        _ if is_integer(&plain) => out.extend(integer(ty, &plain)?),
        _ if !is_point_known && is_grouped(&plain, '.') => return Err(Problem::Separators),
        _ => out.extend(integer(ty, &whole_number(&plain)?)?),
    }
    Ok(())
}

/// Returns whether `text` is a number whose comma cannot set off thousands.
pub(in crate::copy) fn has_decimal_comma(text: &str) -> bool {
    let Some((whole, fraction)) = text.split_once(',') else { return false };
    (is_integer(whole) || is_grouped(whole, '.')) && is_digits(fraction) && !is_grouped(text, ',')
}

fn without_sign(text: &str) -> &str {
    text.strip_prefix(['+', '-']).unwrap_or(text)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_integer(text: &str) -> bool {
    is_digits(without_sign(text))
}

/// Returns whether `text` is an integer whose thousands are set off by `separator`. The middle groups
/// may have two digits, as in India.
fn is_grouped(text: &str, separator: char) -> bool {
    let Some((first, rest)) = without_sign(text).split_once(separator) else { return false };
    let mut groups = rest.rsplit(separator);
    is_digits(first)
        && first.len() <= 3
        && !first.starts_with('0')
        && groups.next().is_some_and(|last| last.len() == 3 && is_digits(last))
        && groups.all(|group| (2..=3).contains(&group.len()) && is_digits(group))
}

/// Rewrites a number with the given separators in the plain form.
fn remove_separators(text: &str, thousands: Option<char>, point: char) -> Result<String, Problem> {
    // Programs differ in the kind of space that they put between groups.
    let text = match thousands.filter(|separator| separator.is_whitespace()) {
        Some(space) => Cow::Owned(text.replace(char::is_whitespace, &space.to_string())),
        None => Cow::Borrowed(text),
    };
    let (whole, rest) = text.split_at(text.find([point, 'e', 'E']).unwrap_or(text.len()));
    let mut plain = match thousands.filter(|separator| whole.contains(*separator)) {
        Some(separator) if is_grouped(whole, separator) => whole.replace(separator, ""),
        Some(_) => return Err(Problem::Separators),
        None if is_grouped(whole, '.') => return Err(Problem::Separators),
        None => whole.to_owned(),
    };
    plain.push_str(&rest.replacen(point, ".", 1));
    Ok(plain)
}

/// Chooses the advice for a text that is not a plain number.
fn diagnose(text: &str) -> Problem {
    let is_separator = |character: char| ".,'’".contains(character) || character.is_whitespace();
    if without_sign(text).split(is_separator).all(is_digits) {
        Problem::Separators
    } else {
        Problem::NotANumber
    }
}

fn float<T: FromStr + Into<f64> + Copy>(text: &str) -> Result<T, Problem> {
    let value: T = text.parse().map_err(|_| diagnose(text))?;
    let has_overflowed = value.into().is_infinite() && text.contains(|c: char| c.is_ascii_digit());
    if has_overflowed { Err(Problem::OutOfRange) } else { Ok(value) }
}

fn decimal(text: &str) -> Result<Decimal, Problem> {
    Decimal::parse(text).ok_or_else(|| diagnose(text))
}

fn integer(ty: &CqlType, digits: &str) -> Result<Vec<u8>, Problem> {
    text::parse(ty, digits).map_err(|_| Problem::OutOfRange)
}

/// Returns the digits of a number such as `3.0` or `1.2e3`.
fn whole_number(text: &str) -> Result<String, Problem> {
    let number = decimal(text)?;
    let digits = number.precision() as i64 - i64::from(number.scale);
    if number.scale < 0 && digits >= ROUNDED_DIGITS_MIN && !number.is_zero() {
        return Err(Problem::Rounded);
    }
    if number.strip_trailing_zeros().scale > 0 && !number.is_zero() {
        return Err(Problem::Fraction);
    }
    Ok(number.to_integer().ok_or(Problem::OutOfRange)?.to_string())
}
