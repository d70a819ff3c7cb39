//! Conversions of the times and durations of the standard library, chrono, time and jiff.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::scalars::convert_via;
use super::{ColumnType, ConversionError, DeserializeValue, Result, SerializeValue, Serialized};
use crate::value::{CqlDate, CqlDuration, CqlTimestamp};

const NANOS_PER_MILLI: i128 = 1_000_000;
const NANOS_PER_DAY: i64 = 86_400_000_000_000;
const UNIX_EPOCH_DATE: i64 = 1 << 31;

impl CqlDate {
    /// Returns the date that is `days` after 1970-01-01, if it is in range.
    #[must_use]
    pub fn from_unix_days(days: i64) -> Option<Self> {
        days.checked_add(UNIX_EPOCH_DATE)?.try_into().ok().map(Self)
    }

    /// Returns the number of days since 1970-01-01.
    #[must_use]
    pub fn unix_days(self) -> i64 {
        i64::from(self.0) - UNIX_EPOCH_DATE
    }
}

/// Rounds down, also before 1970.
fn timestamp(unix_nanos: i128) -> Option<CqlTimestamp> {
    unix_nanos.div_euclid(NANOS_PER_MILLI).try_into().ok().map(CqlTimestamp)
}

/// A `duration` of a fixed length, in which a day has 24 hours.
struct Nanoseconds(i64);

impl Nanoseconds {
    fn new(nanos: impl TryInto<i64>) -> Option<Self> {
        nanos.try_into().ok().map(Self)
    }
}

impl SerializeValue for Nanoseconds {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        CqlDuration { months: 0, days: 0, nanoseconds: self.0 }.serialize_value(ty, out)
    }
}

impl DeserializeValue<'_> for Nanoseconds {
    fn check_type(ty: &ColumnType) -> Result<()> {
        CqlDuration::check_type(ty)
    }

    fn deserialize_value(ty: &ColumnType, bytes: Option<&[u8]>) -> Result<Self> {
        let CqlDuration { months, days, nanoseconds } = CqlDuration::deserialize_value(ty, bytes)?;
        if months != 0 {
            return Err(ConversionError::new("months have no fixed length; use `CqlDuration`"));
        }
        let nanos = i128::from(days) * i128::from(NANOS_PER_DAY) + i128::from(nanoseconds);
        Self::new(nanos).ok_or_else(ConversionError::out_of_range)
    }
}

convert_via!(
    SystemTime,
    CqlTimestamp,
    |time| match time.duration_since(UNIX_EPOCH) {
        Ok(after) => timestamp(after.as_nanos().cast_signed()),
        Err(before) => timestamp(-before.duration().as_nanos().cast_signed()),
    },
    |CqlTimestamp(millis)| {
        let distance = Duration::from_millis(millis.unsigned_abs());
        if millis < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
    }
);
convert_via!(Duration, Nanoseconds, |duration| Nanoseconds::new(duration.as_nanos()), |nanos| {
    nanos.0.try_into().ok().map(Duration::from_nanos)
});

/// Returns `nanos` if it is a time of day. The arithmetic of the three crates would wrap around.
#[cfg(any(feature = "chrono", feature = "time", feature = "jiff"))]
fn within_day(nanos: impl TryInto<i64>) -> Option<i64> {
    nanos.try_into().ok().filter(|nanos| (0..NANOS_PER_DAY).contains(nanos))
}

#[cfg(feature = "chrono")]
mod with_chrono {
    use chrono::{DateTime, NaiveDate, NaiveTime, TimeDelta, Utc};

    use super::*;
    use crate::value::CqlTime;

    const EPOCH: NaiveDate = DateTime::UNIX_EPOCH.naive_utc().date();

    convert_via!(
        DateTime<Utc>,
        CqlTimestamp,
        |time| Some(CqlTimestamp(time.timestamp_millis())),
        |time| DateTime::from_timestamp_millis(time.0)
    );
    convert_via!(
        NaiveDate,
        CqlDate,
        |date| CqlDate::from_unix_days((date - EPOCH).num_days()),
        |date| EPOCH.checked_add_signed(TimeDelta::try_days(date.unix_days())?)
    );
    convert_via!(
        NaiveTime,
        CqlTime,
        |time| within_day((time - NaiveTime::MIN).num_nanoseconds()?).map(CqlTime),
        |time| Some(NaiveTime::MIN + TimeDelta::nanoseconds(within_day(time.0)?))
    );
    convert_via!(
        TimeDelta,
        Nanoseconds,
        |delta| delta.num_nanoseconds().map(Nanoseconds),
        |nanos| { Some(TimeDelta::nanoseconds(nanos.0)) }
    );
}

#[cfg(feature = "time")]
mod with_time {
    use time::{Date, Duration, OffsetDateTime, Time};

    use super::*;
    use crate::value::CqlTime;

    const EPOCH: Date = OffsetDateTime::UNIX_EPOCH.date();

    convert_via!(
        OffsetDateTime,
        CqlTimestamp,
        |time| timestamp(time.unix_timestamp_nanos()),
        |time| Self::from_unix_timestamp_nanos(i128::from(time.0) * NANOS_PER_MILLI).ok()
    );
    convert_via!(
        Date,
        CqlDate,
        |date| CqlDate::from_unix_days((date - EPOCH).whole_days()),
        |date| { EPOCH.checked_add(Duration::days(date.unix_days())) }
    );
    convert_via!(
        Time,
        CqlTime,
        |time| within_day((time - Time::MIDNIGHT).whole_nanoseconds()).map(CqlTime),
        |time| Some(Time::MIDNIGHT + Duration::nanoseconds(within_day(time.0)?))
    );
    convert_via!(
        Duration,
        Nanoseconds,
        |duration| Nanoseconds::new(duration.whole_nanoseconds()),
        |nanos| Some(Duration::nanoseconds(nanos.0))
    );
}

#[cfg(feature = "jiff")]
mod with_jiff {
    use jiff::civil::{Date, Time};
    use jiff::{SignedDuration, Timestamp};

    use super::*;
    use crate::value::CqlTime;

    const EPOCH: Date = jiff::civil::date(1970, 1, 1);

    convert_via!(Timestamp, CqlTimestamp, |time| timestamp(time.as_nanosecond()), |time| {
        Timestamp::from_millisecond(time.0).ok()
    });
    convert_via!(
        Date,
        CqlDate,
        |date| CqlDate::from_unix_days(date.duration_since(EPOCH).as_hours() / 24),
        |date| EPOCH.checked_add(SignedDuration::from_hours(date.unix_days() * 24)).ok()
    );
    convert_via!(
        Time,
        CqlTime,
        |time| within_day(time.duration_since(Time::midnight()).as_nanos()).map(CqlTime),
        |time| Some(Time::midnight() + SignedDuration::from_nanos(within_day(time.0)?))
    );
    convert_via!(
        SignedDuration,
        Nanoseconds,
        |duration| Nanoseconds::new(duration.as_nanos()),
        |nanos| Some(SignedDuration::from_nanos(nanos.0))
    );
}
