//! Formats and parses timestamps with `strftime` patterns. All times are UTC.

use cql_lite::types::text::print_timestamp_iso;
use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::strtime::BrokenDownTime;
use jiff::fmt::temporal::DateTimePrinter;
use jiff::tz::Offset;

/// cqlsh's default timestamp format.
pub(crate) const TABLE_FORMAT: &str = "%Y-%m-%d %H:%M:%S.%f%z";

/// Civil time is used throughout because jiff's `Timestamp` ends before 9999-12-31.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The conversion specifiers that [`print()`] supports.
const CONVERSIONS: &str = "YmdHMSfzZyjbBaAIpeTFs%";

#[derive(Debug, thiserror::Error)]
#[error("unsupported time conversion %{0}; supported conversions are {CONVERSIONS}")]
pub struct UnsupportedConversion(char);

/// Rejects a format that contains an unsupported conversion specifier.
pub(crate) fn validate_format(format: &str) -> Result<(), UnsupportedConversion> {
    let mut characters = format.chars();
    while let Some(character) = characters.next() {
        if character == '%' {
            let conversion = characters.next().unwrap_or(' ');
            if !CONVERSIONS.contains(conversion) {
                return Err(UnsupportedConversion(conversion));
            }
        }
    }
    Ok(())
}

/// Appends `millis` since the epoch, formatted with `format`. `%f` prints six digits, or three if
/// `is_file`. Outside the years 1 to 9999, a file gets ISO 8601, and otherwise raw milliseconds.
pub(crate) fn print(out: &mut String, format: &str, millis: i64, is_file: bool) {
    let start = out.len();
    if try_print(out, format, millis, is_file).is_none() {
        out.truncate(start);
        out.push_str(&if is_file { print_timestamp_iso(millis) } else { millis.to_string() });
    }
}

fn try_print(out: &mut String, format: &str, millis: i64, is_file: bool) -> Option<()> {
    let time = EPOCH.checked_add(SignedDuration::from_millis(millis)).ok();
    let time = time.filter(|time| time.year() >= 1)?;
    if format == TABLE_FORMAT {
        // This is several times faster than interpreting the pattern.
        let printer =
            DateTimePrinter::new().separator(b' ').precision(Some(if is_file { 3 } else { 6 }));
        printer.print_datetime(&time, &mut *out).ok()?;
        out.push_str("+0000");
        return Some(());
    }
    let mut time = BrokenDownTime::from(time);
    time.set_offset(Some(Offset::UTC));
    time.format(substitute(format, [('f', if is_file { "%3f" } else { "%6f" }), ('Z', "UTC")]), out)
        .ok()
}

/// Replaces the conversions that jiff interprets differently from Python.
fn substitute(format: &str, replacements: [(char, &str); 2]) -> String {
    let replace = |part: &str| {
        let apply = |part: String, (from, to): &(char, &str)| part.replace(&format!("%{from}"), to);
        replacements.iter().fold(part.to_owned(), apply)
    };
    format.split("%%").map(replace).collect::<Vec<_>>().join("%%")
}

/// Parses `text` with `format`; the inverse of [`print()`]. Returns `None` if it does not match.
pub(crate) fn parse(format: &str, text: &str) -> Option<i64> {
    // Python accepts several spellings for `%z` and `%Z`, but jiff accepts only one per conversion,
    // so try each.
    let with_zone = |zone| ["%z", "%:::z", "Z"].map(|offset| [('z', offset), ('Z', zone)]);
    let mut spellings = ["UTC", "GMT", "Z"].into_iter().flat_map(with_zone);
    let mut time = BrokenDownTime::parse(format, text).ok().or_else(|| {
        spellings.find_map(|zones| BrokenDownTime::parse(substitute(format, zones), text).ok())
    })?;
    if let Some(timestamp) = time.timestamp() {
        let millis = time.subsec_nanosecond().unwrap_or(0) / 1_000_000;
        // The timestamp includes the fraction only if the format has no `%S`.
        let seconds = i64::try_from(timestamp.as_nanosecond().div_euclid(1_000_000_000)).ok()?;
        return Some(seconds * 1_000 + i64::from(millis));
    }
    if time.day_of_year().is_none() {
        time.set_month(time.month().or(Some(1))).ok()?;
        time.set_day(time.day().or(Some(1))).ok()?;
    }
    let local = time.to_datetime().ok()?.duration_since(EPOCH).as_nanos().div_euclid(1_000_000);
    let offset = time.offset().map_or(0, Offset::seconds);
    Some(i64::try_from(local).ok()? - i64::from(offset) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_to_string(format: &str, millis: i64, millis_only: bool) -> String {
        let mut out = String::new();
        print(&mut out, format, millis, millis_only);
        out
    }

    #[test]
    fn timestamps_match_cqlsh() {
        let millis = 1_709_209_800_123;
        assert_eq!(
            format_to_string(TABLE_FORMAT, millis, false),
            "2024-02-29 12:30:00.123000+0000"
        );
        assert_eq!(format_to_string(TABLE_FORMAT, millis, true), "2024-02-29 12:30:00.123+0000");
        assert_eq!(
            format_to_string("%d/%m/%y %I:%M %p %b %a %j", millis, true),
            "29/02/24 12:30 PM Feb Thu 060"
        );
        assert_eq!(format_to_string("%y %Z %%f", -631_152_000_000, true), "50 UTC %f");
        assert_eq!(format_to_string(TABLE_FORMAT, -1, true), "1969-12-31 23:59:59.999+0000");
        assert_eq!(format_to_string(TABLE_FORMAT, i64::MAX, false), i64::MAX.to_string());
    }

    #[test]
    fn timestamps_round_trip() {
        let formats = [
            TABLE_FORMAT,
            "%Y-%m-%dT%H:%M:%S.%f%z",
            "%d %B %Y %I:%M:%S %p %f",
            "%s.%f",
            "%s %T.%f",
            "%F %T,%f",
        ];
        for format in formats {
            for millis in [-1_500, 0, 1_709_209_800_123, 1_709_251_199_999] {
                let text = format_to_string(format, millis, true);
                assert_eq!(parse(format, &text), Some(millis), "{text} in {format}");
            }
        }
        assert_eq!(parse("%Y-%m-%d %H:%M%z", "2024-02-29 12:30+01:30"), Some(1_709_204_400_000));
        let last = "9999-12-31 23:59:59.999+0000";
        assert_eq!(parse(TABLE_FORMAT, last), Some(253_402_300_799_999));
        assert_eq!(format_to_string(TABLE_FORMAT, 253_402_300_799_999, true), last);
        assert_eq!(parse("%Y %Z", "1970 GMT"), Some(0));
        assert_eq!(parse("%Y-%m-%d", "2024-02-30"), None);
        assert_eq!(parse("%Y-%m-%d", "2024-02-29 "), None);
        assert!(validate_format("%Y %Q").is_err());
    }
}
