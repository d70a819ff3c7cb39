//! Floating-point formatting like C's `%g`, with cqlsh's choice of precision.

use std::fmt::{Display, LowerExp};

/// A `double` has at most 17 significant decimal digits.
const DIGITS_MAX: usize = 17;
/// A longer number is written with an exponent.
const PLAIN_LENGTH_MAX: usize = 20;

/// Formats `value` as cqlsh does: with `precision` fractional digits for moderate magnitudes, and
/// otherwise in scientific notation with `precision` significant digits.
pub(super) fn print_float(value: f64, precision: usize) -> String {
    if !value.is_finite() {
        return non_finite_name(value).to_owned();
    }
    if value == 0.0 {
        return if value.is_sign_negative() { "-0" } else { "0" }.to_owned();
    }
    let magnitude = value.abs().log10().trunc();
    let fixed_notation =
        value.abs() > f64::EPSILON && magnitude >= -4.0 && magnitude < precision as f64;
    let digits =
        if fixed_notation { (precision as f64 + magnitude + 1.0) as usize } else { precision };
    format_general(value, digits.clamp(1, DIGITS_MAX))
}

/// Returns the shortest text that round-trips as a `float` or `double`.
pub(super) fn shortest<T: zmij::Float + Display + LowerExp + Into<f64> + Copy>(value: T) -> String {
    let mut text = String::new();
    push_shortest(&mut text, value);
    text
}

/// Appends [`shortest`].
pub(super) fn push_shortest<T>(out: &mut String, value: T)
where
    T: zmij::Float + Display + LowerExp + Into<f64> + Copy,
{
    if !value.into().is_finite() {
        return out.push_str(non_finite_name(value.into()));
    }
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(value);
    if !text.contains('e') && text.len() <= PLAIN_LENGTH_MAX {
        return out.push_str(text.strip_suffix(".0").unwrap_or(text));
    }
    let plain = value.to_string();
    out.push_str(&if plain.len() <= PLAIN_LENGTH_MAX { plain } else { format!("{value:e}") });
}

fn non_finite_name(value: f64) -> &'static str {
    match value {
        value if value.is_nan() => "NaN",
        value if value > 0.0 => "Infinity",
        _ => "-Infinity",
    }
}

/// Equivalent to C's `%.{digits}g`.
fn format_general(value: f64, digits: usize) -> String {
    let scientific = format!("{value:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if exponent < -4 || exponent >= i32::try_from(digits).unwrap_or(i32::MAX) {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trim_trailing_zeros(mantissa), exponent.abs());
    }
    let fraction_digits = usize::try_from(digits as i64 - 1 - i64::from(exponent)).unwrap_or(0);
    trim_trailing_zeros(&format!("{value:.fraction_digits$}")).to_owned()
}

fn trim_trailing_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_match_cqlsh() {
        let cases = [
            (1.5, 5, "1.5"),
            (2.14159265, 5, "2.14159"),
            (f64::from(123.456_f32), 5, "123.456"),
            (f64::from(0.1_f32), 5, "0.1"),
            (1e10, 5, "1e+10"),
            (123456.789, 12, "123456.789"),
            (1e-7, 12, "1e-07"),
            (-2.0, 12, "-2"),
            (0.0, 5, "0"),
            (f64::NAN, 5, "NaN"),
            (f64::NEG_INFINITY, 5, "-Infinity"),
            (100000.0, 12, "100000"),
        ];
        for (value, precision, expected) in cases {
            assert_eq!(print_float(value, precision), expected, "{value} with {precision}");
        }
    }

    #[test]
    fn shortest_form_round_trips() {
        for value in [0.1, 1e300, -5e-324, 123456789.123456, f64::MAX] {
            assert_eq!(shortest(value).parse::<f64>(), Ok(value));
        }
        assert_eq!(shortest(0.1_f32), "0.1");
        assert_eq!(shortest(f64::MAX), "1.7976931348623157e308");
    }
}
