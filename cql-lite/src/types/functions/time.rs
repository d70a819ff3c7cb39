//! Time functions: the current time, and conversions between timestamps, dates and timeuuids.
//!
//! A version 1 UUID holds a 60-bit count of 100 ns intervals since 1582-10-15.

use super::{Environment, ScalarFunction};
use crate::types::calendar::{DAY_MILLIS, date_from_millis, days_from_date};
use crate::types::error::{Result, ValueError};
use crate::types::{CqlType, fixed, order};

/// Units of 100 ns from 1582-10-15 to 1970-01-01.
const EPOCH_TICKS: i64 = 0x01b2_1dd2_1381_4000;
const TICKS_PER_MILLI: i64 = 10_000;
const TICKS_MAX: i64 = 0x0fff_ffff_ffff_ffff;
/// The RFC 4122 variant bits, which precede the clock sequence.
const VARIANT: u8 = 0x80;

/// Returns the overloads of `name`.
pub(super) fn overloads(name: &str) -> Vec<ScalarFunction> {
    use CqlType::{Bigint, Date, Timestamp, Timeuuid};
    let conversions = |from: &[CqlType], to: CqlType| {
        from.iter().map(|from| conversion(name, from, &to)).collect()
    };
    let impure = |returns, body: fn(&dyn Environment) -> Option<Vec<u8>>| {
        vec![ScalarFunction::impure(name, returns, body)]
    };
    match name {
        "now" | "current_timeuuid" | "currenttimeuuid" => {
            impure(Timeuuid, |environment| Some(environment.timeuuid().to_vec()))
        }
        "uuid" => impure(CqlType::Uuid, |environment| Some(environment.random_uuid().to_vec())),
        "current_timestamp" | "currenttimestamp" => {
            impure(Timestamp, |environment| Some(fixed::from_i64(now_millis(environment))))
        }
        "current_date" | "currentdate" => impure(Date, |environment| {
            date_from_millis(now_millis(environment)).map(fixed::from_u32)
        }),
        "current_time" | "currenttime" => impure(CqlType::Time, |environment| {
            let micros = environment.now_micros().rem_euclid(DAY_MILLIS * 1_000);
            Some(fixed::from_i64(micros * 1_000))
        }),
        "min_timeuuid" | "mintimeuuid" => vec![timeuuid_bound(name, min_timeuuid)],
        "max_timeuuid" | "maxtimeuuid" => vec![timeuuid_bound(name, max_timeuuid)],
        "to_date" | "todate" => conversions(&[Timeuuid, Timestamp], Date),
        "to_timestamp" | "totimestamp" => conversions(&[Timeuuid, Date], Timestamp),
        "to_unix_timestamp" | "tounixtimestamp" => {
            conversions(&[Timeuuid, Timestamp, Date], Bigint)
        }
        // Removed in Cassandra 5.0, but still sent by applications written for 3.x and 4.x.
        "dateof" => conversions(&[Timeuuid], Timestamp),
        "unixtimestampof" => conversions(&[Timeuuid], Bigint),
        _ => Vec::new(),
    }
}

fn now_millis(environment: &dyn Environment) -> i64 {
    environment.now_micros().div_euclid(1_000)
}

pub(super) fn conversion(name: &str, from: &CqlType, to: &CqlType) -> ScalarFunction {
    let source = from.clone();
    let target = to.clone();
    ScalarFunction::unary(name, from.clone(), to.clone(), move |bytes| {
        convert(&source, &target, bytes)
    })
}

fn timeuuid_bound(name: &str, build_uuid: fn(i64) -> [u8; 16]) -> ScalarFunction {
    ScalarFunction::unary(name, CqlType::Timestamp, CqlType::Timeuuid, move |bytes| {
        Ok(fixed::to_i64(bytes).map(|millis| build_uuid(millis).to_vec()))
    })
}

/// Converts a timestamp, date or timeuuid to a timestamp, a date or a bigint of milliseconds.
fn convert(from: &CqlType, to: &CqlType, bytes: &[u8]) -> Result<Option<Vec<u8>>> {
    let convert = |millis| match to {
        CqlType::Date => date_from_millis(millis).map(fixed::from_u32).ok_or_else(|| {
            ValueError::execution(format!("timestamp {millis} is out of range for a date"))
        }),
        _ => Ok(fixed::from_i64(millis)),
    };
    to_millis(from, bytes).map(convert).transpose()
}

/// Converts a serialized timestamp, date or timeuuid to milliseconds since the Unix epoch.
pub(super) fn to_millis(ty: &CqlType, bytes: &[u8]) -> Option<i64> {
    match ty {
        CqlType::Timeuuid => fixed::to_uuid(bytes).map(|uuid| timeuuid_millis(&uuid)),
        CqlType::Date => fixed::to_u32(bytes).map(|date| days_from_date(date) * DAY_MILLIS),
        _ => fixed::to_i64(bytes),
    }
}

/// Returns the time of a version 1 UUID, in milliseconds since the Unix epoch.
pub fn timeuuid_millis(uuid: &[u8; 16]) -> i64 {
    (order::uuid_time(uuid) as i64 - EPOCH_TICKS).div_euclid(TICKS_PER_MILLI)
}

/// Builds a version 1 UUID from `ticks` (100 ns units since 1970-01-01) and its low 8 bytes. The
/// variant replaces the first two bits of `clock_and_node`.
pub fn timeuuid_at(ticks: i64, clock_and_node: [u8; 8]) -> [u8; 16] {
    let [first, i, j, k, l, m, n, o] = clock_and_node;
    build_timeuuid(ticks, [VARIANT | first & 0x3f, i, j, k, l, m, n, o])
}

/// Returns the smallest timeuuid of a millisecond, in Cassandra's order.
pub fn min_timeuuid(millis: i64) -> [u8; 16] {
    build_timeuuid(millis.saturating_mul(TICKS_PER_MILLI), [0x80; 8])
}

/// Returns the largest timeuuid of a millisecond, in Cassandra's order.
pub fn max_timeuuid(millis: i64) -> [u8; 16] {
    let last = millis.saturating_add(1).saturating_mul(TICKS_PER_MILLI).saturating_sub(1);
    build_timeuuid(last, [0x7f; 8])
}

fn build_timeuuid(ticks: i64, low: [u8; 8]) -> [u8; 16] {
    // Saturates, so that `max_timeuuid('9999-12-31')` is an upper bound for every timeuuid.
    let bits = ticks.saturating_add(EPOCH_TICKS).clamp(0, TICKS_MAX);
    let [a, b, c, d, e, f, g, h] = bits.to_be_bytes();
    let [i, j, k, l, m, n, o, p] = low;
    [e, f, g, h, c, d, 0x10 | a, b, i, j, k, l, m, n, o, p]
}
