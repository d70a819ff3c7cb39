//! Durations: CQL's, the intervals of SQL databases and the timedeltas of Python.

use cql_lite::types::calendar::DAY_NANOS;
use cql_lite::types::duration::Duration;
use jiff::Span;

use super::time::is_number;
use super::{Converter, Problem};

pub(super) fn parse(converter: &Converter<'_>, text: &str) -> Result<Duration, Problem> {
    if is_number(text) {
        let nanos = converter.time_unit().ok_or(Problem::BareDuration)?.nanos(text)?;
        return build(0, nanos / i128::from(DAY_NANOS), nanos % i128::from(DAY_NANOS));
    }
    if let Ok(duration) = Duration::parse(text) {
        return Ok(duration);
    }
    let (mut months, mut days, mut nanos) = (0, 0, 0);
    for part in signed_parts(text) {
        let span: Span = part.parse().map_err(|_| Problem::DurationForm)?;
        months += 12 * i128::from(span.get_years()) + i128::from(span.get_months());
        days += 7 * i128::from(span.get_weeks()) + i128::from(span.get_days());
        let minutes = 60 * i128::from(span.get_hours()) + i128::from(span.get_minutes());
        let millis = 1_000 * (60 * minutes + i128::from(span.get_seconds()));
        let micros = 1_000 * (millis + i128::from(span.get_milliseconds()));
        nanos += 1_000 * (micros + i128::from(span.get_microseconds()));
        nanos += i128::from(span.get_nanoseconds());
    }
    // Python writes minus one second as minus one day, plus the rest of that day.
    if days.signum() * nanos.signum() < 0 {
        let total = days * i128::from(DAY_NANOS) + nanos;
        (days, nanos) = (total / i128::from(DAY_NANOS), total % i128::from(DAY_NANOS));
    }
    build(months, days, nanos)
}

fn build(months: i128, days: i128, nanos: i128) -> Result<Duration, Problem> {
    let (Ok(months), Ok(days), Ok(nanos)) = (months.try_into(), days.try_into(), nanos.try_into())
    else {
        return Err(Problem::OutOfRange);
    };
    Duration::new(months, days, nanos).map_err(|_| Problem::MixedSigns)
}

/// Splits an interval into the parts that can have their own sign, because a [`Span`] has only one.
fn signed_parts(text: &str) -> Vec<String> {
    if let Some((days, time)) = text.strip_prefix("P-").and_then(|rest| rest.split_once('T')) {
        return vec![format!("-P{days}"), format!("PT{time}")];
    }
    let mut parts: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        let word = word.trim_end_matches(',');
        match parts.last_mut() {
            Some(number) if matches!(word, "mon" | "mons") => number.push_str(" months"),
            Some(number) if word.starts_with(char::is_alphabetic) && word != "ago" => {
                number.push(' ');
                number.push_str(word);
            }
            _ => parts.push(word.to_owned()),
        }
    }
    parts
}
