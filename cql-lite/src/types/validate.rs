//! Validates serialized values, with Cassandra's error messages.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use super::CqlType;
use super::decimal::{NUMBER_DIGITS_MAX, is_within_digit_limit};
use super::duration::Duration;
use super::error::{Result, ValueError};
use super::serialization;

/// Checks that `bytes` is a valid value of type `ty`.
///
/// Zero bytes are Cassandra's "empty" value, which most types allow. Nulls are not passed to this
/// function.
pub fn validate(ty: &CqlType, bytes: &[u8]) -> Result<()> {
    match ty {
        CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) => {
            let (types, elements) = serialization::typed_elements(ty, bytes)?;
            types.iter().cycle().zip(elements).try_for_each(|(ty, bytes)| validate(ty, bytes?))
        }
        CqlType::Tuple(_) | CqlType::Udt(_) => serialization::typed_components(ty, bytes)?
            .try_for_each(|(ty, bytes)| bytes.map_or(Ok(()), |bytes| validate(ty, bytes))),
        CqlType::Vector(element, dimension) => {
            let elements = serialization::vector_elements(bytes, element, *dimension)?;
            elements.into_iter().try_for_each(|bytes| validate(element, bytes))
        }
        CqlType::Frozen(inner) => validate(inner, bytes),
        scalar => validate_scalar(scalar, bytes),
    }
}

fn validate_scalar(ty: &CqlType, bytes: &[u8]) -> Result<()> {
    let length = bytes.len();
    let check_length = |allowed: &[usize], expected: &str| {
        if allowed.contains(&length) {
            return Ok(());
        }
        Err(ValueError::invalid(format!("Expected {expected} ({length})")))
    };
    match ty {
        CqlType::Ascii => validate_ascii(bytes),
        CqlType::Text => match std::str::from_utf8(bytes) {
            Ok(_) => Ok(()),
            Err(_) => Err(ValueError::invalid("String didn't validate.")),
        },
        CqlType::Boolean => check_length(&[0, 1], "1 or 0 byte value"),
        CqlType::Tinyint => check_length(&[1], "1 byte for a tinyint"),
        CqlType::Smallint => check_length(&[2], "2 bytes for a smallint"),
        CqlType::Int => check_length(&[0, 4], "4 or 0 byte int"),
        CqlType::Bigint | CqlType::Counter => check_length(&[0, 8], "8 or 0 byte long"),
        CqlType::Float => check_length(&[0, 4], "4 or 0 byte value for a float"),
        CqlType::Double => check_length(&[0, 8], "8 or 0 byte value for a double"),
        CqlType::Date => check_length(&[4], "4 byte long for date"),
        CqlType::Time => check_length(&[8], "8 byte long for time"),
        CqlType::Timestamp => check_length(&[0, 8], "8 or 0 byte long for date"),
        CqlType::Decimal if (1..4).contains(&length) => {
            Err(ValueError::invalid(format!("Expected 0 or at least 4 bytes ({length})")))
        }
        CqlType::Decimal => validate_digits(ty, bytes.get(4..).unwrap_or_default()),
        CqlType::Varint => validate_digits(ty, bytes),
        CqlType::Duration => Duration::from_bytes(bytes).map(|_| ()),
        CqlType::Inet if ![0, 4, 16].contains(&length) => {
            let hex = super::text::hex(bytes);
            Err(ValueError::invalid(format!("Expected 4 or 16 byte inetaddress; got {hex}")))
        }
        CqlType::Uuid | CqlType::Timeuuid if ![0, 16].contains(&length) => {
            Err(ValueError::invalid(format!("UUID should be 16 or 0 bytes ({length})")))
        }
        CqlType::Timeuuid => validate_timeuuid(bytes),
        CqlType::Legacy(legacy) => legacy.validate(bytes),
        CqlType::Empty if length > 0 => {
            Err(ValueError::invalid("EmptyType only accept empty values"))
        }
        _ => Ok(()),
    }
}

fn validate_digits(ty: &CqlType, integer: &[u8]) -> Result<()> {
    if is_within_digit_limit(integer) {
        return Ok(());
    }
    Err(ValueError::invalid(format!("A {ty} cannot have more than {NUMBER_DIGITS_MAX} digits")))
}

fn validate_ascii(bytes: &[u8]) -> Result<()> {
    match bytes.iter().find(|byte| !byte.is_ascii()) {
        Some(byte) => {
            // Java's bytes are signed.
            let signed = *byte as i8;
            Err(ValueError::invalid(format!("Invalid byte for ascii: {signed}")))
        }
        None => Ok(()),
    }
}

fn validate_timeuuid(bytes: &[u8]) -> Result<()> {
    match bytes.get(6) {
        Some(byte) if byte >> 4 != 1 => {
            let version = byte >> 4;
            Err(ValueError::invalid(format!("Invalid version for TimeUUID type: 0x{version:x}")))
        }
        _ => Ok(()),
    }
}
