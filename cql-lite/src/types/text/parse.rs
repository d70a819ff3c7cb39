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
    let parse_error = |prefix: &str| ValueError::invalid(format!("{prefix} from '{text}'"));
    match ty {
        CqlType::Text => Ok(text.as_bytes().to_vec()),
        CqlType::Ascii => {
            super::super::validate(ty, text.as_bytes())?;
            Ok(text.as_bytes().to_vec())
        }
        CqlType::Boolean => {
            parse_boolean(text).ok_or_else(|| parse_error("Unable to make boolean"))
        }
        CqlType::Tinyint => match text.parse::<i8>() {
            Ok(value) => Ok(vec![value as u8]),
            Err(_) => Err(parse_error("Unable to make byte")),
        },
        CqlType::Smallint => {
            text.parse().map(fixed::from_i16).map_err(|_| parse_error("Unable to make short"))
        }
        CqlType::Int => {
            text.parse().map(fixed::from_i32).map_err(|_| parse_error("Unable to make int"))
        }
        CqlType::Bigint | CqlType::Counter => {
            text.parse().map(fixed::from_i64).map_err(|_| parse_error("Unable to make long"))
        }
        CqlType::Varint => parse_varint(text).ok_or_else(|| parse_error("unable to make int")),
        CqlType::Decimal => match Decimal::parse(text) {
            Some(decimal) => Ok(decimal.to_bytes()),
            None => Err(parse_error("unable to make BigDecimal")),
        },
        CqlType::Float => match java_number(text).and_then(|text| text.parse().ok()) {
            Some(value) => Ok(fixed::from_f32(value)),
            None => Err(parse_error("Unable to make float")),
        },
        CqlType::Double => match java_number(text).and_then(|text| text.parse().ok()) {
            Some(value) => Ok(fixed::from_f64(value)),
            None => Err(parse_error("Unable to make double")),
        },
        _ => parse_other(ty, text),
    }
}

fn parse_other(ty: &CqlType, text: &str) -> Result<Vec<u8>> {
    match ty {
        CqlType::Date => datetime::parse_date(text).map(fixed::from_u32),
        CqlType::Time => datetime::parse_time(text).map(fixed::from_i64),
        CqlType::Timestamp => datetime::parse_timestamp(text).map(fixed::from_i64),
        CqlType::Duration => Duration::parse(text).map(Duration::to_bytes),
        CqlType::Inet => match parse_inet(text) {
            Some(address) => Ok(from_inet(address)),
            None => {
                let message = format!("Unable to make inet address from '{text}'");
                Err(ValueError::invalid(message))
            }
        },
        CqlType::Uuid => match parse_uuid(text) {
            Some(uuid) => Ok(uuid.to_vec()),
            None => Err(ValueError::invalid(format!("Unable to make UUID from '{text}'"))),
        },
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

/// Converts Java floating-point syntax to the equivalent Rust syntax.
fn java_number(text: &str) -> Option<&str> {
    let trimmed = text.trim();
    let unsigned = trimmed.strip_prefix(['+', '-']).unwrap_or(trimmed);
    match unsigned {
        "NaN" => Some("NaN"),
        "Infinity" => Some(trimmed),
        _ => {
            let is_number_char = |byte: u8| byte.is_ascii_digit() || b".eE+-".contains(&byte);
            unsigned.bytes().all(is_number_char).then_some(trimmed)
        }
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
    match address {
        IpAddr::V6(v6) => Some(v6.to_ipv4_mapped().map_or(address, IpAddr::V4)),
        v4 => Some(v4),
    }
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
