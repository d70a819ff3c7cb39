//! The `duration` type. Months, days and nanoseconds are stored separately because months and days
//! vary in length.
//!
//! Serialized form: three signed [vints](super::serialization) for months, days and nanoseconds, which
//! must not have different signs.

use std::fmt;

use helenus_platform::codec::Reader;

use super::calendar::{CivilDate, DAY_MILLIS};
use super::error::{Result, ValueError};
use super::serialization::vint;

const MICRO: i64 = 1_000;
const MILLI: i64 = 1_000 * MICRO;
const SECOND: i64 = 1_000 * MILLI;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

/// A duration. Its components never have different signs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Duration {
    /// Months; a year is 12 months.
    pub months: i32,
    /// Days; a week is 7 days.
    pub days: i32,
    /// Nanoseconds, including hours and all smaller units.
    pub nanoseconds: i64,
}

impl Duration {
    /// Deserializes a duration with the same validation as Cassandra.
    pub fn from_bytes(bytes: &[u8]) -> Result<Duration> {
        if bytes.len() < 3 {
            let length = bytes.len();
            let message = format!("Expected at least 3 bytes for a duration ({length})");
            return Err(ValueError::invalid(message));
        }
        let mut reader = Reader::new(bytes);
        let mut next = || {
            vint::read_signed(&mut reader)
                .map_err(|_| ValueError::invalid("Not enough bytes to read a duration"))
        };
        let months = next()?;
        let days = next()?;
        let nanoseconds = next()?;
        if !reader.is_empty() {
            return Err(ValueError::invalid("Unexpected extraneous bytes after duration value"));
        }
        let to_i32 = |value: i64, unit: &str| {
            i32::try_from(value).map_err(|_| {
                let message =
                    format!("The duration {unit} must be a 32 bits integer but was: {value}");
                ValueError::invalid(message)
            })
        };
        let months = to_i32(months, "months")?;
        let days = to_i32(days, "days")?;
        Duration::new(months, days, nanoseconds)
    }

    /// Creates a duration. Fails if the components have different signs.
    pub fn new(months: i32, days: i32, nanoseconds: i64) -> Result<Duration> {
        let positive = months >= 0 && days >= 0 && nanoseconds >= 0;
        let negative = months <= 0 && days <= 0 && nanoseconds <= 0;
        if positive || negative {
            return Ok(Duration { months, days, nanoseconds });
        }
        Err(ValueError::invalid(format!(
            "The duration months, days and nanoseconds must be all of the same sign \
             ({months}, {days}, {nanoseconds})"
        )))
    }

    /// Serializes the duration.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(3);
        vint::write_signed(&mut out, i64::from(self.months));
        vint::write_signed(&mut out, i64::from(self.days));
        vint::write_signed(&mut out, self.nanoseconds);
        out
    }

    /// Adds this duration to the timestamp `millis`, or subtracts it if `subtract` is set.
    /// Fractions of a millisecond are truncated. Returns `None` on overflow.
    pub fn shift(self, millis: i64, subtract: bool) -> Option<i64> {
        let sign = if subtract { -1 } else { 1 };
        let mut shifted = millis;
        if self.months != 0 {
            let day = millis.div_euclid(DAY_MILLIS);
            let time = millis.rem_euclid(DAY_MILLIS);
            let date = CivilDate::from_days(day).add_months(i64::from(self.months) * sign);
            shifted = date.to_days().checked_mul(DAY_MILLIS)?.checked_add(time)?;
        }
        shifted = shifted.checked_add(i64::from(self.days) * DAY_MILLIS * sign)?;
        shifted.checked_add(self.nanoseconds / MILLI * sign)
    }

    /// Returns whether the duration has no component smaller than a day.
    pub fn has_day_precision(self) -> bool {
        self.nanoseconds == 0
    }

    /// Returns whether the duration has no component smaller than a millisecond.
    pub fn has_millisecond_precision(self) -> bool {
        self.nanoseconds % MILLI == 0
    }

    /// Parses `1y2mo3w4d5h6m7s8ms9us10ns`, `P1Y2M3DT4H5M6S`, `P7W` or `P0001-02-03T04:05:06`, with
    /// an optional leading minus.
    pub fn parse(text: &str) -> Result<Duration> {
        let (sign, source) = text.strip_prefix('-').map_or((1, text), |source| (-1, source));
        let mut builder = DurationBuilder::default();
        let parsed = match source.strip_prefix('P') {
            None => builder.parse_standard(source)?,
            Some(iso) if iso.ends_with('W') => builder.parse_iso_weeks(iso)?,
            Some(iso) if iso.contains('-') => builder.parse_iso_alternative(iso)?,
            Some(iso) => builder.parse_iso_designators(iso)?,
        };
        if parsed.is_none() {
            let message = format!("Unable to convert '{source}' to a duration");
            return Err(ValueError::invalid(message));
        }
        Ok(Duration {
            months: builder.months as i32 * sign,
            days: builder.days as i32 * sign,
            nanoseconds: builder.nanoseconds * i64::from(sign),
        })
    }
}

/// The duration component that a unit contributes to, with the unit's multiplier.
#[derive(Clone, Copy, PartialEq)]
enum Component {
    Months(i64),
    Days(i64),
    Nanoseconds(i64),
}

/// The units in their required order: symbol, name and value.
const UNITS: [(&str, &str, Component); 10] = [
    ("y", "years", Component::Months(12)),
    ("mo", "months", Component::Months(1)),
    ("w", "weeks", Component::Days(7)),
    ("d", "days", Component::Days(1)),
    ("h", "hours", Component::Nanoseconds(HOUR)),
    ("m", "minutes", Component::Nanoseconds(MINUTE)),
    ("s", "seconds", Component::Nanoseconds(SECOND)),
    ("ms", "milliseconds", Component::Nanoseconds(MILLI)),
    ("us", "microseconds", Component::Nanoseconds(MICRO)),
    ("ns", "nanoseconds", Component::Nanoseconds(1)),
];

/// Accumulates the non-negative components of a duration during parsing.
#[derive(Default)]
struct DurationBuilder {
    months: i64,
    days: i64,
    nanoseconds: i64,
    /// One past the index in [`UNITS`] of the last unit parsed.
    next_unit: usize,
}

impl DurationBuilder {
    fn add(&mut self, number: i64, unit: usize) -> Result<()> {
        let Some(&(_, name, component)) = UNITS.get(unit) else { return Ok(()) };
        if unit + 1 == self.next_unit {
            let message = format!("Invalid duration. The {name} are specified multiple times");
            return Err(ValueError::invalid(message));
        }
        if unit < self.next_unit {
            let previous = UNITS.get(self.next_unit - 1).map_or("", |unit| unit.1);
            let message = format!("Invalid duration. The {previous} should be after {name}");
            return Err(ValueError::invalid(message));
        }
        self.next_unit = unit + 1;
        let (total, size, max, component_name) = match component {
            Component::Months(size) => (&mut self.months, size, i64::from(i32::MAX), "months"),
            Component::Days(size) => (&mut self.days, size, i64::from(i32::MAX), "days"),
            Component::Nanoseconds(size) => (&mut self.nanoseconds, size, i64::MAX, "nanoseconds"),
        };
        if number > (max - *total) / size {
            return Err(ValueError::invalid(format!(
                "Invalid duration. The total number of {component_name} must be less or equal to {}",
                i32::MAX
            )));
        }
        *total += number * size;
        Ok(())
    }

    /// Parses a sequence of numbers with unit suffixes.
    fn parse_standard(&mut self, source: &str) -> Result<Option<()>> {
        let mut rest = source;
        while !rest.is_empty() {
            let Some((number, suffix)) = split_number(rest) else { return Ok(None) };
            let length = suffix.find(|c: char| c.is_ascii_digit()).unwrap_or(suffix.len());
            let (symbol, next) = suffix.split_at(length);
            let symbol = symbol.to_lowercase().replace('µ', "u");
            let Some(unit) = UNITS.iter().position(|unit| unit.0 == symbol) else {
                return Ok(None);
            };
            self.add(number, unit)?;
            rest = next;
        }
        Ok((!source.is_empty()).then_some(()))
    }

    /// Parses `7W`, after the `P`.
    fn parse_iso_weeks(&mut self, iso: &str) -> Result<Option<()>> {
        match split_number(iso) {
            Some((weeks, "W")) => self.add(weeks, 2).map(Some),
            _ => Ok(None),
        }
    }

    /// Parses `1Y2M3DT4H5M6S`, after the `P`. Every component is optional.
    fn parse_iso_designators(&mut self, iso: &str) -> Result<Option<()>> {
        let (date, time) = iso.split_once('T').unwrap_or((iso, ""));
        let date_units = [('Y', 0), ('M', 1), ('D', 3)];
        let time_units = [('H', 4), ('M', 5), ('S', 6)];
        for (mut rest, units) in [(date, date_units), (time, time_units)] {
            for (designator, unit) in units {
                if let Some((number, suffix)) = split_number(rest)
                    && let Some(suffix) = suffix.strip_prefix(designator)
                {
                    self.add(number, unit)?;
                    rest = suffix;
                }
            }
            if !rest.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// Parses `0001-02-03T04:05:06`, after the `P`.
    fn parse_iso_alternative(&mut self, iso: &str) -> Result<Option<()>> {
        const FIELDS: [(usize, Option<char>, usize); 6] = [
            (4, Some('-'), 0),
            (2, Some('-'), 1),
            (2, Some('T'), 3),
            (2, Some(':'), 4),
            (2, Some(':'), 5),
            (2, None, 6),
        ];
        let mut rest = iso;
        for (width, separator, unit) in FIELDS {
            let Some((digits, suffix)) = rest.split_at_checked(width) else { return Ok(None) };
            let Some((value, "")) = split_number(digits) else { return Ok(None) };
            let suffix = match separator {
                Some(separator) => suffix.strip_prefix(separator),
                None => suffix.is_empty().then_some(suffix),
            };
            let Some(suffix) = suffix else { return Ok(None) };
            self.add(value, unit)?;
            rest = suffix;
        }
        Ok(Some(()))
    }
}

/// Splits `text` into its leading number and the rest.
fn split_number(text: &str) -> Option<(i64, &str)> {
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, rest) = text.split_at_checked(length)?;
    Some((digits.parse().ok()?, rest))
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.months < 0 || self.days < 0 || self.nanoseconds < 0 {
            f.write_str("-")?;
        }
        let mut months = u64::from(self.months.unsigned_abs());
        let mut days = u64::from(self.days.unsigned_abs());
        let mut nanoseconds = self.nanoseconds.unsigned_abs();
        for (symbol, _, component) in UNITS {
            let (remaining, size) = match component {
                // Weeks are parsed but never printed.
                Component::Days(7) => continue,
                Component::Months(size) => (&mut months, size as u64),
                Component::Days(size) => (&mut days, size as u64),
                Component::Nanoseconds(size) => (&mut nanoseconds, size as u64),
            };
            if *remaining >= size {
                write!(f, "{}{symbol}", *remaining / size)?;
                *remaining %= size;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_formats() {
        let cases = [
            ("1y2mo", "1y2mo"),
            ("-1y2mo", "-1y2mo"),
            ("5w3d", "38d"),
            ("12H30m", "12h30m"),
            ("1h1m1s1ms1us1ns", "1h1m1s1ms1us1ns"),
            ("90µs", "90us"),
            ("13mo", "1y1mo"),
            ("61s", "1m1s"),
            ("P1Y2M3DT4H5M6S", "1y2mo3d4h5m6s"),
            ("PT5M", "5m"),
            ("P2W", "14d"),
            ("-P0001-02-03T04:05:06", "-1y2mo3d4h5m6s"),
            ("P", ""),
            ("0s", ""),
        ];
        for (text, printed) in cases {
            assert_eq!(Duration::parse(text).unwrap().to_string(), printed, "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in ["", "-", "1", "y", "1x", "1y1", "P1X", "P1-2-3", "T1H", "1yy"] {
            let source = text.strip_prefix('-').unwrap_or(text);
            let expected = format!("Unable to convert '{source}' to a duration");
            assert_eq!(Duration::parse(text).unwrap_err().message, expected);
        }
        let out_of_order = Duration::parse("1d1y").unwrap_err().message;
        assert_eq!(out_of_order, "Invalid duration. The days should be after years");
        let repeated_unit = Duration::parse("1d2d").unwrap_err().message;
        assert_eq!(repeated_unit, "Invalid duration. The days are specified multiple times");
        assert!(Duration::parse("178956971y").is_err());
        assert!(Duration::parse("9223372036854775808ns").is_err());
    }

    #[test]
    fn bytes_round_trip_and_mixed_signs_are_rejected() {
        let duration = Duration::parse("-1y3d4ns").unwrap();
        assert_eq!(Duration::from_bytes(&duration.to_bytes()), Ok(duration));
        let mixed = Duration { months: 1, days: -1, nanoseconds: 0 }.to_bytes();
        let message = Duration::from_bytes(&mixed).unwrap_err().message;
        assert!(message.ends_with("must be all of the same sign (1, -1, 0)"), "{message}");
        let short = Duration::from_bytes(&[0]).unwrap_err().message;
        assert_eq!(short, "Expected at least 3 bytes for a duration (1)");
    }

    #[test]
    fn shift_follows_the_calendar() {
        let end_of_january = CivilDate { year: 2024, month: 1, day: 31 }.to_days() * DAY_MILLIS + 5;
        let month = Duration::parse("1mo1ms").unwrap();
        let february = CivilDate { year: 2024, month: 2, day: 29 }.to_days() * DAY_MILLIS + 6;
        assert_eq!(month.shift(end_of_january, false), Some(february));
        let day = Duration::parse("1d").unwrap();
        assert_eq!(day.shift(0, true), Some(-DAY_MILLIS));
        assert_eq!(day.shift(i64::MAX, false), None);
    }
}
