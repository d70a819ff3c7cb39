//! Parsing and formatting of timestamps, dates and times.
//!
//! A timestamp is either a number of milliseconds, or a date with an optional time and zone. The
//! time follows a `T` or a space, and has hours, minutes, and optional seconds and fraction. The
//! zone is `Z`, `+hh`, `+hhmm`, `+hh:mm` or, after a space, an IANA name or abbreviation. It
//! defaults to UTC.
//!
//! jiff handles offsets and zones. It cannot parse the date and time fields, because Cassandra
//! accepts nine-digit years, February 30, `24:00` and any number of leading zeros.

use std::sync::LazyLock;

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;

use crate::types::calendar::{
    CYCLE_DAYS, CivilDate, DAY_MILLIS, DAY_NANOS, date_from_days, days_from_date, days_in_month,
};
use crate::types::error::{Result, ValueError};

/// Regions whose abbreviations are accepted as zone names.
///
/// Abbreviations are not unique in the IANA database (`CST` is also China and Cuba), so one region
/// has to be chosen. As in Java, an abbreviation selects the rules of the region and not an
/// offset: `EST` in July is daylight saving time.
const ABBREVIATED_REGIONS: &str = "Africa/Johannesburg Africa/Lagos Africa/Maputo Africa/Nairobi \
    America/Chicago America/Denver America/Halifax America/Juneau America/Los_Angeles \
    America/New_York America/St_Johns Asia/Hong_Kong Asia/Jakarta Asia/Jayapura Asia/Karachi \
    Asia/Makassar Asia/Seoul Asia/Tokyo Atlantic/Canary Australia/Perth Australia/Sydney \
    Europe/Bucharest Europe/Moscow Europe/Paris Pacific/Auckland Pacific/Guam Pacific/Honolulu \
    Pacific/Pago_Pago";

/// The abbreviations that those regions used in January and July 2020.
static ABBREVIATIONS: LazyLock<Vec<(String, TimeZone)>> = LazyLock::new(|| {
    let seasons = [Timestamp::constant(1_577_836_800, 0), Timestamp::constant(1_593_561_600, 0)];
    let zones = ABBREVIATED_REGIONS.split(' ').filter_map(|name| TimeZone::get(name).ok());
    let abbreviate = |zone: TimeZone| {
        seasons
            .map(|instant| (zone.to_offset_info(instant).abbreviation().to_owned(), zone.clone()))
    };
    zones.flat_map(abbreviate).collect()
});

const OFFSET_SECONDS_MAX: i32 = 18 * 3_600;

/// Parses a timestamp to milliseconds since the Unix epoch.
pub fn parse_timestamp(text: &str) -> Result<i64> {
    if is_integer(text) {
        return text.parse().map_err(|_| {
            ValueError::invalid(format!("Unable to make long (for date) from: '{text}'"))
        });
    }
    parse_date_time(text)
        .ok_or_else(|| ValueError::invalid(format!("Unable to parse a date/time from '{text}'")))
}

/// Returns whether Cassandra 5.0 also accepts `text`, which Helenus accepts as a timestamp.
pub fn is_cassandra_timestamp(text: &str) -> bool {
    if text.is_empty() || text.eq_ignore_ascii_case("now") || is_integer(text) {
        return true;
    }
    let mut fields = FieldCursor(text.trim_start_matches(['+', '-']));
    for separator in ["", "-", "-"] {
        fields.consume(separator);
        fields.number(9);
    }
    let (date, mut zone) = text.split_at(text.len() - fields.0.len());
    let time = zone.strip_prefix(['T', ' ']).filter(|time| starts_with_digit(time));
    let is_valid_date = match time {
        Some(time) => {
            zone = time.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, ':' | '.'));
            !date.starts_with('+')
        }
        // Any day of a month is allowed, as in February 30.
        None => date.rsplit_once('-').is_some_and(|(month, day)| {
            day.len() == 2 && parse_day(&format!("{month}-01")).is_some()
        }),
    };
    is_valid_date && is_cassandra_zone(zone, time.is_some())
}

fn is_cassandra_zone(zone: &str, follows_time: bool) -> bool {
    let Some(name) = zone.strip_prefix(' ') else {
        return !follows_time || (zone != "z" && zone.len() <= "+hh:mm".len());
    };
    let offset = ["GMT", "UTC", "UT"].iter().find_map(|prefix| name.strip_prefix(prefix));
    if let Some(offset) = offset.filter(|offset| fixed_zone(offset).is_some()) {
        return offset.is_empty() || offset.contains(':');
    }
    name == "Z"
        || name.starts_with(['+', '-'])
        || ABBREVIATIONS.iter().any(|(abbreviation, _)| abbreviation == name)
        || (!(name.starts_with("Etc/") && name.ends_with(|c: char| c.is_ascii_digit()))
            && TimeZone::get(name).is_ok_and(|zone| zone.iana_name() == Some(name)))
}

fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// A cursor over the unparsed remainder of a date or time string.
struct FieldCursor<'a>(&'a str);

impl FieldCursor<'_> {
    /// Parses a number of 1 to `digits_max` digits.
    fn number(&mut self, digits_max: usize) -> Option<i64> {
        let length = self.0.bytes().take_while(u8::is_ascii_digit).count();
        if length == 0 || length > digits_max {
            return None;
        }
        let (digits, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        digits.parse().ok()
    }

    /// Consumes `prefix` if it is present.
    fn consume(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.0.strip_prefix(prefix) else { return false };
        self.0 = rest;
        true
    }

    /// Parses a number below `limit`, with or without leading zeros.
    fn number_below(&mut self, limit: i64) -> Option<i64> {
        self.number(9).filter(|number| *number < limit)
    }

    /// Parses a fraction of a second with 1 to 9 digits, as nanoseconds.
    fn fraction(&mut self) -> Option<i64> {
        let len_before = self.0.len();
        let digits = self.number(9)?;
        Some(digits * 10_i64.pow(9 - (len_before - self.0.len()) as u32))
    }

    /// Parses `h:m[:s[.f]]` to milliseconds since midnight, up to and including `24:00`.
    fn time_of_day(&mut self) -> Option<i64> {
        let mut millis = self.number_below(25)? * 3_600_000;
        millis += self.consume(":").then(|| self.number_below(60))?? * 60_000;
        if self.consume(":") {
            millis += self.number_below(60)? * 1_000;
            if self.consume(".") && starts_with_digit(self.0) {
                millis += self.fraction()? / 1_000_000;
            }
        }
        (millis <= DAY_MILLIS).then_some(millis)
    }
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

fn parse_date_time(text: &str) -> Option<i64> {
    let mut fields = FieldCursor(text);
    let negative = !fields.consume("+") && fields.consume("-");
    // A shorter year, as in `01-02-03`, is ambiguous.
    fields.0.find('-').filter(|digits| *digits >= 4)?;
    let year = fields.number(9).map(|year| if negative { -year } else { year })?;
    let month = fields.consume("-").then(|| fields.number_below(13))?? as u32;
    let day = fields.consume("-").then(|| fields.number_below(32))?? as u32;
    // Cassandra reads February 30 as the last day of February.
    let date = CivilDate::new(year, month, day.min(days_in_month(year, month)))?;
    let has_space_separator = fields.0.strip_prefix(' ').is_some_and(starts_with_digit);
    let has_time = fields.consume(if has_space_separator { " " } else { "T" });
    let millis = if has_time { fields.time_of_day()? } else { 0 };
    let local = i128::from(date.to_days()) * i128::from(DAY_MILLIS) + i128::from(millis);
    local_to_utc(local, &parse_zone(fields.0)?)
}

/// Converts local milliseconds since the epoch. A time that a transition skips or repeats takes
/// the offset in effect before the transition.
fn local_to_utc(local: i128, zone: &TimeZone) -> Option<i64> {
    // jiff supports four-digit years only. The calendar repeats every 400 years, and so do zone
    // rules far from the present.
    let cycle = i128::from(CYCLE_DAYS * DAY_MILLIS);
    let cycles = local / cycle;
    let shift = (cycles - cycles.clamp(-2, 2)) * cycle;
    let shifted = Timestamp::from_millisecond(i64::try_from(local - shift).ok()?).ok()?;
    let civil = TimeZone::UTC.to_datetime(shifted);
    let utc = zone.to_timestamp(civil).ok()?.as_millisecond();
    i64::try_from(i128::from(utc) + shift).ok()
}

/// Parses the text that follows the date and time.
fn parse_zone(text: &str) -> Option<TimeZone> {
    let Some(name) = text.strip_prefix(' ') else { return fixed_zone(text) };
    let offset = ["GMT", "UTC", "UT"].iter().find_map(|prefix| name.strip_prefix(prefix));
    fixed_zone(offset.unwrap_or(name)).filter(|_| !name.is_empty()).or_else(|| match ABBREVIATIONS
        .iter()
        .find(|(abbreviation, _)| abbreviation.eq_ignore_ascii_case(name))
    {
        Some((_, zone)) => Some(zone.clone()),
        None => TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()),
    })
}

/// Parses an empty string, `Z`, `+hh`, `+hhmm`, `+hh:mm` or `+hh:mm:ss`.
fn fixed_zone(text: &str) -> Option<TimeZone> {
    let format = match text {
        "" | "Z" | "z" => return Some(TimeZone::UTC),
        _ if text.len() == "+hhmm".len() => "%z",
        _ => "%:::z",
    };
    let offset = strtime::parse(format, text).ok()?.offset()?;
    (offset.seconds().abs() <= OFFSET_SECONDS_MAX).then(|| TimeZone::fixed(offset))
}

/// Parses a `date` from a calendar day or from its raw integer encoding.
pub fn parse_date(text: &str) -> Result<u32> {
    if is_integer(text) {
        return text.parse().map_err(|_| {
            let message = format!("Unable to make unsigned int (for date) from: '{text}'");
            ValueError::invalid(message)
        });
    }
    let coercion_error =
        || ValueError::invalid(format!("Unable to coerce '{text}' to a formatted date (long)"));
    let days = parse_day(text).ok_or_else(coercion_error)?;
    date_from_days(days).ok_or_else(|| {
        let (relation, bound) = if days < 0 {
            ("less than min", "-5877641-06-23T00:00Z")
        } else {
            ("greater than max", "+5881580-07-11T00:00Z")
        };
        ValueError::invalid(format!("Input date {text} is {relation} supported date {bound}"))
    })
}

/// Parses `yyyy-mm-dd`. Years with more than four digits require a sign.
fn parse_day(text: &str) -> Option<i64> {
    let mut fields = FieldCursor(text);
    let negative = fields.consume("-");
    let signed = negative || fields.consume("+");
    let digits = fields.0.bytes().take_while(u8::is_ascii_digit).count();
    let is_valid_year_width =
        if negative { digits >= 4 } else { (digits > 4) == signed && digits >= 4 };
    let year = fields.number(9).filter(|_| is_valid_year_width)?;
    let mut two_digits = || {
        let is_valid_width =
            fields.consume("-") && fields.0.bytes().take_while(u8::is_ascii_digit).count() == 2;
        fields.number(2).filter(|_| is_valid_width).and_then(|number| u32::try_from(number).ok())
    };
    let month = two_digits()?;
    let day = two_digits()?;
    let date = CivilDate::new(if negative { -year } else { year }, month, day)?;
    fields.0.is_empty().then(|| date.to_days())
}

/// Parses `hh:mm:ss[.fffffffff]`, or a raw integer, to nanoseconds since midnight.
pub fn parse_time(text: &str) -> Result<i64> {
    let (nanos, error_message) = if is_integer(text) {
        let in_day = |nanos: &i64| (0..DAY_NANOS).contains(nanos);
        let message = format!("Unable to make long (for time) from: '{text}'");
        (text.parse().ok().filter(in_day), message)
    } else {
        let message = format!("(TimeType) Unable to coerce '{text}' to a formatted time (long)");
        (parse_time_of_day(text.trim()), message)
    };
    nanos.ok_or_else(|| ValueError::invalid(error_message))
}

fn parse_time_of_day(text: &str) -> Option<i64> {
    let mut fields = FieldCursor(text);
    let hours = fields.number_below(24)?;
    let minutes = fields.consume(":").then(|| fields.number_below(60))??;
    let seconds = fields.consume(":").then(|| fields.number_below(60))??;
    let mut nanos = ((hours * 60 + minutes) * 60 + seconds) * 1_000_000_000;
    if fields.consume(".") {
        nanos += fields.fraction()?;
    }
    fields.0.is_empty().then_some(nanos)
}

/// Formats a timestamp for literals and casts: `2024-02-29T12:30:00.000Z`.
pub fn print_timestamp_iso(millis: i64) -> String {
    print_timestamp(millis, 'T')
}

/// Formats a timestamp for JSON: `2024-02-29 12:30:00.000Z`.
pub fn print_timestamp_json(millis: i64) -> String {
    print_timestamp(millis, ' ')
}

fn print_timestamp(millis: i64, separator: char) -> String {
    let date = CivilDate::from_days(millis.div_euclid(DAY_MILLIS));
    let time = millis.rem_euclid(DAY_MILLIS);
    let hours = time / 3_600_000;
    let minutes = time / 60_000 % 60;
    let seconds = time / 1_000 % 60;
    let millis = time % 1_000;
    let day = print_civil(date);
    format!("{day}{separator}{hours:02}:{minutes:02}:{seconds:02}.{millis:03}Z")
}

/// Formats a date as `2024-02-29`. Years with more than four digits have a sign.
pub fn print_date(date: u32) -> String {
    print_civil(CivilDate::from_days(days_from_date(date)))
}

fn print_civil(date: CivilDate) -> String {
    let sign = match date.year {
        ..0 => "-",
        0..10_000 => "",
        _ => "+",
    };
    format!("{sign}{:04}-{:02}-{:02}", date.year.unsigned_abs(), date.month, date.day)
}

/// Formats a time as `12:30:00.000000000`.
pub fn print_time(nanos: i64) -> String {
    let seconds = nanos.div_euclid(1_000_000_000);
    let fraction = nanos.rem_euclid(1_000_000_000);
    let hours = seconds / 3_600;
    let minutes = seconds / 60 % 60;
    format!("{hours:02}:{minutes:02}:{:02}.{fraction:09}", seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_timestamp_format() {
        let base = 1_299_038_700_000; // 2011-03-02T04:05:00Z
        let cases = [
            ("1299038700000", base),
            ("-5", -5),
            ("2011-03-02 04:05+0000", base),
            ("2011-03-02 04:05", base),
            ("2011-3-2 4:5", base),
            ("2011-03-02T04:05Z", base),
            ("2011-03-02T04:05:00+00:00", base),
            ("2011-03-02 05:05:00.000+01", base),
            ("2011-03-02 02:35-01:30:05", base + 5_000),
            ("2011-03-02 04:05:07 UTC", base + 7_000),
            ("2011-03-01 20:05 PST", base),
            ("2011-03-02T04:05:00.123", base + 123),
            ("2011-03-02T04:05:00.5", base + 500),
            ("2011-03-02T04:05:00.123999", base + 123),
            ("2011-03-02 05:05 Europe/Paris", base),
            ("2011-03-02", base - 14_700_000),
            ("2011-03-02+0000", base - 14_700_000),
            ("2011-03-02 GMT+01:00", base - 14_700_000 - 3_600_000),
        ];
        for (text, millis) in cases {
            assert_eq!(parse_timestamp(text), Ok(millis), "{text}");
        }
        let invalid = [
            "",
            "yesterday",
            "2011-02-32",
            "2011-13-01",
            "2011-03-02 25:00",
            "2011-03-02T04:05:61",
            "2011-03-02T04:05:00.1234567890",
            "2011-03-02T04",
            "2011-03-02 04:05+25",
            "2011-03-02 04:05+1801",
            "2011-03-02 04:05+0160",
            "2011-03-02 04:05+010000",
            "2011-03-02 04:05+01:0",
            "2011-03-02 04:05+01:",
            "2011-03-02x",
            "2011-03-02T04:05 XYZ",
            "2011-03-02T04:05UTC",
            "99999999999-01-01",
        ];
        for text in invalid {
            let expected = format!("Unable to parse a date/time from '{text}'");
            assert_eq!(parse_timestamp(text).unwrap_err().message, expected);
        }
        let long = parse_timestamp("99999999999999999999").unwrap_err().message;
        assert_eq!(long, "Unable to make long (for date) from: '99999999999999999999'");
    }

    #[test]
    fn parses_and_prints_dates() {
        for (text, date) in [
            ("1970-01-01", 1 << 31),
            ("2147483648", 1 << 31),
            ("1969-12-31", (1 << 31) - 1),
            ("-5877641-06-23", 0),
            ("+5881580-07-11", u32::MAX),
        ] {
            assert_eq!(parse_date(text), Ok(date), "{text}");
        }
        assert_eq!(print_date(0), "-5877641-06-23");
        assert_eq!(print_date(u32::MAX), "+5881580-07-11");
        assert_eq!(print_date(1 << 31), "1970-01-01");
        for text in ["1970-1-1", "70-01-01", "1970-02-30", "19700-01-01", "", "1970-01-01Z"] {
            assert!(parse_date(text).is_err(), "{text}");
        }
        assert!(parse_date("-1").unwrap_err().message.contains("unsigned int (for date)"));
        assert!(parse_date("+5881580-07-12").unwrap_err().message.contains("max supported"));
    }

    #[test]
    fn parses_and_prints_times() {
        assert_eq!(parse_time("08:12:54.123456789"), Ok(29_574_123_456_789));
        assert_eq!(parse_time("08:12:54.1"), Ok(29_574_100_000_000));
        assert_eq!(parse_time("0"), Ok(0));
        assert_eq!(print_time(29_574_100_000_000), "08:12:54.100000000");
        for text in ["24:00:00", "08:60:00", "08:12", "08:12:54.", "86400000000000", "-1", "x"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn prints_iso_and_json_timestamps() {
        assert_eq!(print_timestamp_iso(1_299_038_700_123), "2011-03-02T04:05:00.123Z");
        assert_eq!(print_timestamp_json(-1), "1969-12-31 23:59:59.999Z");
        for millis in [i64::MIN, -1, 253_402_300_800_000, i64::MAX] {
            assert_eq!(parse_timestamp(&print_timestamp_iso(millis)), Ok(millis));
        }
    }

    #[test]
    fn every_abbreviated_region_is_bundled() {
        assert_eq!(ABBREVIATIONS.len(), 2 * ABBREVIATED_REGIONS.split(' ').count());
    }
}
