//! Timestamps, dates and times of day.
//!
//! CQL's own parser is too lenient for files: it takes any integer, and reads February 30 as the end
//! of that month.

use std::ops::Range;

use cql_lite::types::calendar::{CivilDate, DAY_MILLIS, DAY_NANOS, date_from_days};
use cql_lite::types::text::parse_timestamp;
use jiff::fmt::strtime::BrokenDownTime;

use super::{Converter, Problem, Program};
use crate::print::datetime;

const MILLI_NANOS: i64 = 1_000_000;
const SECOND_NANOS: i64 = 1_000_000_000;
const HOUR_NANOS: i64 = 3_600 * SECOND_NANOS;
/// From 1973 to 2286. As seconds these would be after the year 5000, and as microseconds in 1970.
const PLAUSIBLE_MILLIS: Range<u64> = 100_000_000_000..10_000_000_000_000;
/// The serial number that spreadsheets give to 1970-01-01.
const SPREADSHEET_EPOCH_DAYS: i128 = 25_569;
const NAMED_MONTH_FORMATS: [&str; 7] =
    ["%d %b %Y", "%d %B %Y", "%d-%b-%Y", "%b %d, %Y", "%B %d, %Y", "%b %d %Y", "%B %d %Y"];
/// CQL takes these for regions, so it would read `EST` in July as `EDT`.
const ZONE_OFFSETS: [(&str, &str); 9] = [
    ("CDT", "-05"),
    ("CEST", "+02"),
    ("CET", "+01"),
    ("EDT", "-04"),
    ("EST", "-05"),
    ("MDT", "-06"),
    ("MST", "-07"),
    ("PDT", "-07"),
    ("PST", "-08"),
];
/// Each of these names zones in several countries.
const AMBIGUOUS_ZONES: [&str; 4] = ["AST", "BST", "CST", "IST"];
const UTC_SPELLINGS: [&str; 6] = ["", "+0000", "Z", "+00", "+00:00", " UTC"];

/// The unit of a bare number in a column of a date, a time or a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::copy) enum TimeUnit {
    Days,
    Seconds,
    Milliseconds,
    Microseconds,
    Nanoseconds,
    /// Days, which spreadsheets count from 1899-12-30.
    Spreadsheet,
}

impl TimeUnit {
    /// Returns the length of `number` units in nanoseconds.
    pub(super) fn nanos(self, number: &str) -> Result<i128, Problem> {
        let unit = match self {
            TimeUnit::Days | TimeUnit::Spreadsheet => DAY_NANOS,
            TimeUnit::Seconds => SECOND_NANOS,
            TimeUnit::Milliseconds => MILLI_NANOS,
            TimeUnit::Microseconds => 1_000,
            TimeUnit::Nanoseconds => 1,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = &fraction[..fraction.len().min(15)];
        let scaled: i128 = format!("{whole}{fraction}").parse().map_err(|_| Problem::OutOfRange)?;
        let product = scaled.checked_mul(unit.into()).ok_or(Problem::OutOfRange)?;
        let nanos = product / 10_i128.pow(fraction.len() as u32);
        if self != TimeUnit::Spreadsheet {
            return Ok(nanos);
        }
        // A spreadsheet's fraction of a day is only close to the time that it stands for.
        let milli = i128::from(MILLI_NANOS);
        Ok(nanos.saturating_add(milli / 2).div_euclid(milli) * milli)
    }

    /// Returns the milliseconds since 1970 of the moment that `number` stands for.
    fn epoch_millis(self, number: &str) -> Result<i64, Problem> {
        let mut millis = self.nanos(number)?.div_euclid(MILLI_NANOS.into());
        if self == TimeUnit::Spreadsheet {
            millis -= SPREADSHEET_EPOCH_DAYS * i128::from(DAY_MILLIS);
        }
        i64::try_from(millis).map_err(|_| Problem::OutOfRange)
    }
}

impl Converter<'_> {
    pub(super) fn time_unit(&self) -> Option<TimeUnit> {
        let is_pandas_json = self.is_json && self.program == Some(Program::Pandas);
        self.syntax.time_unit.or(is_pandas_json.then_some(TimeUnit::Milliseconds))
    }

    fn timestamp_format(&self) -> Option<&str> {
        let format = self.syntax.style.timestamp_format.as_str();
        (format != datetime::TABLE_FORMAT).then_some(format)
    }
}

/// Returns whether `text` consists of digits, with an optional minus and fraction.
pub(super) fn is_number(text: &str) -> bool {
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    magnitude.splitn(2, '.').all(is_digits)
}

/// Parses `text` with a format that the user has specified.
fn parse_with(format: &str, text: &str) -> Option<i64> {
    let millis = datetime::parse(format, text)?;
    // Without separators, a missing digit would shift all later fields.
    let has_full_width = |millis_only| {
        let mut printed = String::new();
        datetime::print(&mut printed, format, millis, millis_only);
        printed.len() == text.len()
    };
    // `%Y` also takes a year of two digits, as one of the first century.
    let year = CivilDate::from_days(millis.div_euclid(DAY_MILLIS)).year;
    if (0..1_000).contains(&year) && !text.contains(&format!("{year:04}")) {
        return None;
    }
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    (!is_digits || has_full_width(true) || has_full_width(false)).then_some(millis)
}

/// Returns whether the day precedes the month in `format`, if that has both before the year.
fn is_day_first(format: &str) -> Option<bool> {
    let find = |conversions: [&str; 2]| conversions.iter().find_map(|text| format.find(text));
    let (day, month) = (find(["%d", "%-d"])?, find(["%m", "%-m"])?);
    (find(["%Y", "%y"])? > day.max(month)).then_some(day < month)
}

/// Returns the milliseconds since 1970.
pub(super) fn timestamp(converter: &Converter<'_>, text: &str) -> Result<i64, Problem> {
    let format = converter.timestamp_format();
    if let Some(millis) = format.and_then(|format| parse_with(format, text)) {
        return Ok(millis);
    }
    if !is_number(text) {
        let (date, nanos, zone) =
            date_and_time(text, format, "DATETIMEFORMAT", Problem::TimestampForm)?;
        return to_utc(date, nanos, zone);
    }
    if let Some(unit) = converter.time_unit() {
        return unit.epoch_millis(text);
    }
    let millis = plausible_millis(text).filter(|_| format.is_none());
    millis.ok_or(Problem::BareNumber { example: "2026-03-04 10:15:00", option: "DATETIMEFORMAT" })
}

fn plausible_millis(text: &str) -> Option<i64> {
    let millis: i64 = text.strip_suffix(".0").unwrap_or(text).parse().ok()?;
    let is_date_and_minute = text.len() == 12
        && (text.starts_with("19") || text.starts_with("20"))
        && parse_with("%Y%m%d%H%M", text).is_some();
    let is_plausible = PLAUSIBLE_MILLIS.contains(&millis.unsigned_abs()) && !is_date_and_minute;
    (is_plausible || millis == 0).then_some(millis)
}

fn to_utc(date: CivilDate, nanos: i64, zone: &str) -> Result<i64, Problem> {
    let millis = nanos / MILLI_NANOS;
    if UTC_SPELLINGS.contains(&zone) {
        let total = i128::from(date.to_days()) * i128::from(DAY_MILLIS) + i128::from(millis);
        return i64::try_from(total).map_err(|_| Problem::OutOfRange);
    }
    if AMBIGUOUS_ZONES.contains(&zone.trim()) {
        return Err(Problem::Zone);
    }
    let offset = ZONE_OFFSETS.iter().find(|(name, _)| *name == zone.trim());
    let zone = offset.map_or(zone, |(_, offset)| offset);
    let CivilDate { year, month, day } = date;
    let (minutes, seconds) = (millis / 60_000, millis / 1_000 % 60);
    let minute =
        format!("{year:+05}-{month}-{day} {}:{}:{seconds}{zone}", minutes / 60, minutes % 60);
    let start = parse_timestamp(&minute).map_err(|_| Problem::TimestampForm)?;
    start.checked_add(millis % 1_000).ok_or(Problem::OutOfRange)
}

/// Returns a serialized `date`.
pub(super) fn date(converter: &Converter<'_>, text: &str) -> Result<u32, Problem> {
    let whole_days = |millis: i64| match millis.rem_euclid(DAY_MILLIS) {
        0 => Ok(millis / DAY_MILLIS),
        _ => Err(Problem::HasTime),
    };
    let format = converter.syntax.date_format.as_deref().or(converter.timestamp_format());
    let days = if let Some(millis) = format.and_then(|format| parse_with(format, text)) {
        whole_days(millis)?
    } else if is_number(text) {
        let bare = Problem::BareNumber { example: "2026-03-04", option: "DATEFORMAT" };
        whole_days(converter.time_unit().ok_or(bare)?.epoch_millis(text)?)?
    } else {
        let (date, nanos, zone) = date_and_time(text, format, "DATEFORMAT", Problem::DateForm)?;
        if nanos != 0 {
            return Err(Problem::HasTime);
        }
        to_utc(date, 0, zone).map_err(|_| Problem::DateForm)?;
        date.to_days()
    };
    date_from_days(days).ok_or(Problem::OutOfRange)
}

/// Returns the nanoseconds since midnight.
pub(super) fn time(converter: &Converter<'_>, text: &str) -> Result<i64, Problem> {
    let on_first_day = |format: &String| parse_with(&format!("%Y{format}"), &format!("1970{text}"));
    let nanos = if let Some(millis) = converter.syntax.time_format.as_ref().and_then(on_first_day) {
        i128::from(millis) * i128::from(MILLI_NANOS)
    } else if is_number(text) {
        let bare = Problem::BareNumber { example: "10:15:00", option: "TIMEFORMAT" };
        converter.time_unit().ok_or(bare)?.nanos(text)?
    } else {
        let mut cursor = Cursor(text);
        cursor.time_of_day().filter(|_| cursor.0.is_empty()).ok_or(Problem::TimeForm)?.into()
    };
    let nanos = i64::try_from(nanos).ok().filter(|nanos| (0..DAY_NANOS).contains(nanos));
    nanos.ok_or(Problem::OutOfRange)
}

/// Returns the date, the nanoseconds since midnight, and the rest, which names a zone. The `format`,
/// which `text` does not match, may still say whether the day comes first.
fn date_and_time<'a>(
    text: &'a str,
    format: Option<&str>,
    option: &'static str,
    malformed: Problem,
) -> Result<(CivilDate, i64, &'a str), Problem> {
    let before_christ = text.strip_suffix(" BC");
    let mut cursor = Cursor(before_christ.unwrap_or(text));
    let (year, month, day) = match cursor.numeric_date() {
        Some(NumericDate::YearFirst(year, month, day)) => (year, month, day),
        Some(NumericDate::YearLast(first, second, year)) => match format.and_then(is_day_first) {
            Some(true) if second > 12 => return Err(Problem::OtherOrder(option)),
            Some(false) if first > 12 => return Err(Problem::OtherOrder(option)),
            Some(true) => (year, second, first),
            Some(false) => (year, first, second),
            None if first > 12 || first == second => (year, second, first),
            None if second > 12 => (year, first, second),
            None => return Err(Problem::DayOrMonth(option)),
        },
        None => {
            cursor = Cursor(before_christ.unwrap_or(text));
            cursor.date_with_month_name().ok_or(malformed.clone())?
        }
    };
    let year = if before_christ.is_some() { 1 - year } else { year };
    let date = CivilDate::new(year, month as u32, day as u32).ok_or(Problem::NoSuchDay)?;
    let time = cursor.0.strip_prefix('T').unwrap_or(cursor.0.trim_start_matches([',', ' ']));
    if time.len() == cursor.0.len() || !time.starts_with(|c: char| c.is_ascii_digit()) {
        return Ok((date, 0, cursor.0));
    }
    let mut cursor = Cursor(time);
    let nanos = cursor.time_of_day().ok_or(malformed)?;
    Ok((date, nanos, cursor.0))
}

enum NumericDate {
    YearFirst(i64, i64, i64),
    YearLast(i64, i64, i64),
}

/// The rest of a date or time.
struct Cursor<'a>(&'a str);

impl Cursor<'_> {
    /// Reads a number of up to nine digits, and returns it with its width.
    fn number(&mut self) -> Option<(i64, usize)> {
        let width = self.0.bytes().take_while(u8::is_ascii_digit).count();
        let (digits, rest) = self.0.split_at(width);
        self.0 = rest;
        let value = digits.bytes().take(9).fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
        (1..=9).contains(&width).then_some((value, width))
    }

    fn eat(&mut self, separator: u8) -> bool {
        let is_next = self.0.as_bytes().first() == Some(&separator);
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    fn number_after(&mut self, separator: u8) -> Option<(i64, usize)> {
        if self.eat(separator) { self.number() } else { None }
    }

    fn numeric_date(&mut self) -> Option<NumericDate> {
        let sign = if !self.eat(b'+') && self.eat(b'-') { -1 } else { 1 };
        let (first, first_width) = self.number()?;
        let separator = *self.0.as_bytes().first().filter(|byte| b"-/.".contains(byte))?;
        let (second, _) = self.number_after(separator)?;
        let (third, third_width) = self.number_after(separator)?;
        match (first_width, third_width) {
            (4.., _) => Some(NumericDate::YearFirst(sign * first, second, third)),
            (..=2, 4) if sign > 0 => Some(NumericDate::YearLast(first, second, third)),
            _ => None,
        }
    }

    fn date_with_month_name(&mut self) -> Option<(i64, i64, i64)> {
        let parse = |format: &&str| BrokenDownTime::parse_prefix(format, self.0).ok();
        let (time, length) = NAMED_MONTH_FORMATS.iter().find_map(parse)?;
        self.0 = self.0.get(length..)?;
        // A year of two digits has no century.
        let year = time.year().filter(|year| *year >= 1000)?;
        Some((year.into(), time.month()?.into(), time.day()?.into()))
    }

    /// Reads `h:m[:s[.f]] [AM|PM]` as nanoseconds, up to and including `24:00`.
    fn time_of_day(&mut self) -> Option<i64> {
        let below_60 = |(value, _): (i64, usize)| (value < 60).then_some(value);
        let (mut hours, _) = self.number()?;
        let mut nanos = below_60(self.number_after(b':')?)? * 60 * SECOND_NANOS;
        if self.eat(b':') {
            nanos += below_60(self.number()?)? * SECOND_NANOS;
            if self.eat(b'.') {
                let (fraction, width) = self.number()?;
                nanos += fraction * 10_i64.pow(9 - width as u32);
            }
        }
        if let Some((half, rest)) = self.0.trim_start().split_at_checked(2)
            && let Some(index) = ["AM", "PM"].iter().position(|h| h.eq_ignore_ascii_case(half))
            && !rest.starts_with(char::is_alphabetic)
        {
            hours = Some(hours).filter(|hours| (1..=12).contains(hours))? % 12 + 12 * index as i64;
            self.0 = rest;
        }
        Some(hours.min(25) * HOUR_NANOS + nanos).filter(|nanos| *nanos <= DAY_NANOS)
    }
}
