//! Parses values of native types from the text of constants and JSON strings.

use std::net::{IpAddr, Ipv4Addr};

use crate::types::decimal::{Decimal, parse_digits};
use crate::types::duration::Duration;
use crate::types::error::{Result, ValueError};
use crate::types::value::from_inet;
use crate::types::{CqlType, fixed};

use super::{datetime, parse_hex};

/// Parses `text` to a serialized value of type `ty`. Nested types are not supported.
pub fn parse(ty: &CqlType, text: &str) -> Result<Vec<u8>> {
    let accepts_empty = ty.allows_empty() || matches!(ty, CqlType::Duration | CqlType::Counter);
    if text.is_empty() && accepts_empty && !matches!(ty, CqlType::Boolean) {
        return Ok(Vec::new());
    }
    let (bytes, problem) = match ty {
        CqlType::Text => return Ok(text.as_bytes().to_vec()),
        CqlType::Ascii => {
            super::super::validate(ty, text.as_bytes())?;
            return Ok(text.as_bytes().to_vec());
        }
        CqlType::Boolean => (parse_boolean(text), "Unable to make boolean"),
        CqlType::Tinyint => (text.parse().ok().map(|n: i8| vec![n as u8]), "Unable to make byte"),
        CqlType::Smallint => (text.parse().ok().map(fixed::from_i16), "Unable to make short"),
        CqlType::Int => (text.parse().ok().map(fixed::from_i32), "Unable to make int"),
        CqlType::Bigint | CqlType::Counter => {
            (text.parse().ok().map(fixed::from_i64), "Unable to make long")
        }
        CqlType::Varint => (parse_varint(text), "unable to make int"),
        CqlType::Decimal => {
            (Decimal::parse(text).as_ref().map(Decimal::to_bytes), "unable to make BigDecimal")
        }
        CqlType::Float => (parse_float(text).map(fixed::from_f32), "Unable to make float"),
        CqlType::Double => (parse_float(text).map(fixed::from_f64), "Unable to make double"),
        CqlType::Inet => (parse_inet(text).map(from_inet), "Unable to make inet address"),
        CqlType::Uuid => (parse_uuid(text).map(Vec::from), "Unable to make UUID"),
        _ => return parse_other(ty, text),
    };
    bytes.ok_or_else(|| ValueError::invalid(format!("{problem} from '{text}'")))
}

fn parse_other(ty: &CqlType, text: &str) -> Result<Vec<u8>> {
    match ty {
        CqlType::Date => datetime::parse_date(text).map(fixed::from_u32),
        CqlType::Time => datetime::parse_time(text).map(fixed::from_i64),
        CqlType::Timestamp => datetime::parse_timestamp(text).map(fixed::from_i64),
        CqlType::Duration => Duration::parse(text).map(Duration::to_bytes),
        CqlType::Timeuuid => {
            let unknown = || format!("Unknown timeuuid representation: {text}");
            let uuid = parse_uuid(text).ok_or_else(|| ValueError::invalid(unknown()))?;
            if uuid[6] >> 4 != 1 {
                return Err(ValueError::invalid("TimeUUID supports only version 1 UUIDs"));
            }
            Ok(uuid.to_vec())
        }
        CqlType::Frozen(inner) => parse(inner, text),
        CqlType::Legacy(legacy) => legacy.parse(text),
        _ => parse_hex(text)
            .ok_or_else(|| ValueError::invalid(format!("cannot parse '{text}' as hex bytes"))),
    }
}

fn parse_boolean(text: &str) -> Option<Vec<u8>> {
    if text.is_empty() || text.eq_ignore_ascii_case("false") {
        return Some(vec![0]);
    }
    text.eq_ignore_ascii_case("true").then(|| vec![1])
}

fn parse_varint(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let magnitude = parse_digits(digits)?;
    let value = if text.starts_with('-') { -magnitude } else { magnitude };
    Some(value.to_signed_bytes_be())
}

/// Parses Java floating-point syntax by way of the equivalent Rust syntax.
fn parse_float<T: std::str::FromStr>(text: &str) -> Option<T> {
    let trimmed = text.trim();
    let unsigned = trimmed.strip_prefix(['+', '-']).unwrap_or(trimmed);
    let is_number_char = |byte: u8| byte.is_ascii_digit() || b".eE+-".contains(&byte);
    match unsigned {
        "NaN" => unsigned.parse().ok(),
        _ if unsigned == "Infinity" || unsigned.bytes().all(is_number_char) => trimmed.parse().ok(),
        _ => None,
    }
}

/// Parses an address without DNS resolution. As in Java, an IPv4-mapped IPv6 address becomes an
/// IPv4 address.
fn parse_inet(text: &str) -> Option<IpAddr> {
    if !text.contains(':') {
        return parse_ipv4(text).map(IpAddr::V4);
    }
    let bracketed = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let address: IpAddr = bracketed.unwrap_or(text).parse().ok()?;
    Some(address.to_canonical())
}

/// Parses one to four decimal numbers, the last of which fills the remaining bytes: `127.1`.
fn parse_ipv4(text: &str) -> Option<Ipv4Addr> {
    if text.len() > "255.255.255.255".len() || text.contains('+') {
        return None;
    }
    let mut numbers = text.split('.');
    let mut octets = numbers.next_back()?.parse::<u32>().ok()?.to_be_bytes();
    for (index, number) in numbers.enumerate() {
        *octets[..3].get_mut(index).filter(|octet| **octet == 0)? = number.parse().ok()?;
    }
    Some(octets.into())
}

/// Parses a hyphenated UUID.
pub fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let mut groups = text.split('-');
    let mut digits = String::with_capacity(32);
    for length in [8, 4, 4, 4, 12] {
        digits.push_str(groups.next().filter(|group| group.len() == length)?);
    }
    if groups.next().is_some() {
        return None;
    }
    parse_hex(&digits)?.try_into().ok()
}
