//! Owned, decoded values, for literals, functions and text.

use std::net::IpAddr;

use num_bigint::BigInt;

use super::decimal::Decimal;
use super::duration::Duration;
use super::error::{Result, ValueError};
use super::{CqlType, fixed, normalize, serialization, validate};

/// A decoded value. Null columns, tuple components and UDT fields are represented by `Option`.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A zero-length value of a type for which that is not an ordinary value.
    Empty,
    /// A null collection element. Query results can contain one; [`decode`] rejects it.
    Null,
    /// `ascii`.
    Ascii(String),
    /// `text`.
    Text(String),
    /// `blob`, or a custom type known only by its class name.
    Blob(Vec<u8>),
    /// `boolean`.
    Boolean(bool),
    /// `tinyint`.
    Tinyint(i8),
    /// `smallint`.
    Smallint(i16),
    /// `int`.
    Int(i32),
    /// `bigint`.
    Bigint(i64),
    /// `counter`.
    Counter(i64),
    /// `varint`.
    Varint(BigInt),
    /// `decimal`.
    Decimal(Decimal),
    /// `float`.
    Float(f32),
    /// `double`.
    Double(f64),
    /// `date`: days, with 1970-01-01 at 2^31.
    Date(u32),
    /// `time`: nanoseconds since midnight.
    Time(i64),
    /// `timestamp`: milliseconds since the epoch.
    Timestamp(i64),
    /// `timeuuid`.
    Timeuuid([u8; 16]),
    /// `uuid`.
    Uuid([u8; 16]),
    /// `inet`.
    Inet(IpAddr),
    /// `duration`.
    Duration(Duration),
    /// `list`.
    List(Vec<Value>),
    /// `set`, sorted by element.
    Set(Vec<Value>),
    /// `map`, sorted by key.
    Map(Vec<(Value, Value)>),
    /// `tuple`, with one entry per component of the type.
    Tuple(Vec<Option<Value>>),
    /// A user-defined type, with one entry per field of the type.
    Udt(Vec<Option<Value>>),
    /// `vector`.
    Vector(Vec<Value>),
}

/// Validates and decodes a serialized value of type `ty`.
pub fn decode(ty: &CqlType, bytes: &[u8]) -> Result<Value> {
    validate::validate(ty, bytes)?;
    decode_result(ty, bytes)
}

/// Decodes a value of a query result, in which collection elements may be null.
pub(super) fn decode_result(ty: &CqlType, bytes: &[u8]) -> Result<Value> {
    let nullable = |ty: &CqlType, bytes: Option<&[u8]>| {
        bytes.map_or(Ok(Value::Null), |bytes| decode_result(ty, bytes))
    };
    let decode_elements = |element: &CqlType, elements: serialization::Elements<'_>| {
        elements
            .collect_nullable()?
            .into_iter()
            .map(|bytes| nullable(element, bytes))
            .collect::<Result<Vec<_>>>()
    };
    Ok(match ty {
        CqlType::List(element) => {
            Value::List(decode_elements(element, serialization::list_elements(bytes)?)?)
        }
        CqlType::Set(element) => {
            Value::Set(decode_elements(element, serialization::set_elements(bytes)?)?)
        }
        CqlType::Map(key, value) => {
            let elements = serialization::map_elements(bytes)?.collect_nullable()?;
            let entries = elements.as_chunks().0.iter();
            let decoded = entries.map(|&[k, v]| Ok((nullable(key, k)?, nullable(value, v)?)));
            Value::Map(decoded.collect::<Result<_>>()?)
        }
        CqlType::Tuple(_) => Value::Tuple(decode_components(ty, bytes)?),
        CqlType::Udt(_) => Value::Udt(decode_components(ty, bytes)?),
        CqlType::Vector(element, dimension) => {
            let elements = serialization::vector_elements(bytes, element, *dimension)?.into_iter();
            let decoded = elements.map(|bytes| decode_result(element, bytes));
            Value::Vector(decoded.collect::<Result<_>>()?)
        }
        CqlType::Frozen(inner) => decode_result(inner, bytes)?,
        // A hexadecimal constant can store any bytes, as in Cassandra.
        CqlType::Legacy(_) => Value::Blob(bytes.to_vec()),
        scalar => {
            validate::validate(scalar, bytes)?;
            decode_scalar(scalar, bytes)
                .ok_or_else(|| ValueError::invalid(format!("invalid value for type {scalar}")))?
        }
    })
}

fn decode_components(ty: &CqlType, bytes: &[u8]) -> Result<Vec<Option<Value>>> {
    let decode = |(ty, bytes): (_, Option<&[u8]>)| bytes.map(|b| decode_result(ty, b)).transpose();
    serialization::typed_components(ty, bytes)?.map(decode).collect()
}

fn decode_scalar(ty: &CqlType, bytes: &[u8]) -> Option<Value> {
    if bytes.is_empty() && !ty.is_empty_meaningful() {
        return Some(Value::Empty);
    }
    let text = || String::from_utf8(bytes.to_vec()).ok();
    Some(match ty {
        CqlType::Ascii => Value::Ascii(text()?),
        CqlType::Text => Value::Text(text()?),
        CqlType::Boolean => Value::Boolean(fixed::to_u8(bytes)? != 0),
        CqlType::Tinyint => Value::Tinyint(fixed::to_u8(bytes)? as i8),
        CqlType::Smallint => Value::Smallint(fixed::to_i16(bytes)?),
        CqlType::Int => Value::Int(fixed::to_i32(bytes)?),
        CqlType::Bigint => Value::Bigint(fixed::to_i64(bytes)?),
        CqlType::Counter => Value::Counter(fixed::to_i64(bytes)?),
        CqlType::Varint => Value::Varint(BigInt::from_signed_bytes_be(bytes)),
        CqlType::Decimal => Value::Decimal(Decimal::from_bytes(bytes)?),
        CqlType::Float => Value::Float(fixed::to_f32(bytes)?),
        CqlType::Double => Value::Double(fixed::to_f64(bytes)?),
        CqlType::Date => Value::Date(fixed::to_u32(bytes)?),
        CqlType::Time => Value::Time(fixed::to_i64(bytes)?),
        CqlType::Timestamp => Value::Timestamp(fixed::to_i64(bytes)?),
        CqlType::Timeuuid => Value::Timeuuid(fixed::to_uuid(bytes)?),
        CqlType::Uuid => Value::Uuid(fixed::to_uuid(bytes)?),
        CqlType::Inet => Value::Inet(to_inet(bytes)?),
        CqlType::Duration => Value::Duration(Duration::from_bytes(bytes).ok()?),
        _ => Value::Blob(bytes.to_vec()),
    })
}

/// Decodes a 4- or 16-byte address. An IPv4-mapped address remains IPv6.
pub(crate) fn to_inet(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(v4));
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

/// Serializes `value` as type `ty`. Sets and maps are sorted and deduplicated.
pub fn encode(value: &Value, ty: &CqlType) -> Result<Vec<u8>> {
    let ty = ty.unfrozen();
    match (value, ty) {
        (Value::List(elements), CqlType::List(element)) => encode_elements(elements, element),
        (Value::Set(elements), CqlType::Set(element)) => {
            let bytes = encode_elements(elements, element)?;
            Ok(normalize::normalize(ty, &bytes)?.into_owned())
        }
        (Value::Map(entries), CqlType::Map(key, value)) => {
            let mut builder = serialization::CollectionBuilder::new();
            for (k, v) in entries {
                builder.entry(&encode(k, key)?, &encode(v, value)?);
            }
            Ok(normalize::normalize(ty, &builder.finish())?.into_owned())
        }
        (Value::Tuple(values), CqlType::Tuple(types)) if values.len() == types.len() => {
            encode_components(values, ty)
        }
        (Value::Udt(values), CqlType::Udt(udt)) if values.len() == udt.fields.len() => {
            encode_components(values, ty)
        }
        (Value::Vector(elements), CqlType::Vector(element, dimension))
            if elements.len() == *dimension =>
        {
            let mut out = Vec::new();
            for value in elements {
                serialization::put_vector_element(&mut out, element, &encode(value, element)?);
            }
            Ok(out)
        }
        (Value::Empty, _) if ty.allows_empty() => Ok(Vec::new()),
        _ => {
            let bytes = encode_scalar(value, ty)
                .ok_or_else(|| ValueError::invalid(format!("value does not match type {ty}")))?;
            validate::validate(ty, &bytes)?;
            Ok(bytes)
        }
    }
}

fn encode_elements(elements: &[Value], ty: &CqlType) -> Result<Vec<u8>> {
    let mut builder = serialization::CollectionBuilder::new();
    for element in elements {
        builder.element(&encode(element, ty)?);
    }
    Ok(builder.finish())
}

fn encode_components(values: &[Option<Value>], ty: &CqlType) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    for (value, ty) in values.iter().zip(ty.component_types()) {
        let bytes = value.as_ref().map(|value| encode(value, ty)).transpose()?;
        serialization::put_length_prefixed(&mut out, bytes.as_deref());
    }
    Ok(out)
}

fn encode_scalar(value: &Value, ty: &CqlType) -> Option<Vec<u8>> {
    Some(match (value, ty) {
        (Value::Ascii(text), CqlType::Ascii | CqlType::Text) => text.clone().into_bytes(),
        (Value::Text(text), CqlType::Ascii | CqlType::Text) => text.clone().into_bytes(),
        (
            Value::Blob(bytes),
            CqlType::Blob | CqlType::Custom(_) | CqlType::Legacy(_) | CqlType::Empty,
        ) => bytes.clone(),
        (Value::Boolean(value), CqlType::Boolean) => vec![u8::from(*value)],
        (Value::Tinyint(value), CqlType::Tinyint) => vec![*value as u8],
        (Value::Smallint(value), CqlType::Smallint) => fixed::from_i16(*value),
        (Value::Int(value), CqlType::Int) => fixed::from_i32(*value),
        (Value::Bigint(value) | Value::Counter(value), CqlType::Bigint | CqlType::Counter) => {
            fixed::from_i64(*value)
        }
        (Value::Varint(value), CqlType::Varint) => value.to_signed_bytes_be(),
        (Value::Decimal(value), CqlType::Decimal) => value.to_bytes(),
        (Value::Float(value), CqlType::Float) => fixed::from_f32(*value),
        (Value::Double(value), CqlType::Double) => fixed::from_f64(*value),
        (Value::Date(value), CqlType::Date) => fixed::from_u32(*value),
        (Value::Time(value), CqlType::Time) => fixed::from_i64(*value),
        (Value::Timestamp(value), CqlType::Timestamp) => fixed::from_i64(*value),
        (Value::Timeuuid(value), CqlType::Timeuuid | CqlType::Uuid) => value.to_vec(),
        (Value::Uuid(value), CqlType::Uuid | CqlType::Timeuuid) => value.to_vec(),
        (Value::Inet(value), CqlType::Inet) => from_inet(*value),
        (Value::Duration(value), CqlType::Duration) => value.to_bytes(),
        _ => return None,
    })
}

/// Encodes an address as 4 or 16 bytes.
pub fn from_inet(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}
