//! Converts the values of Parquet's leaf columns to CQL values.

use std::net::Ipv6Addr;

use cql_lite::types::calendar::{DATE_EPOCH, DAY_NANOS};
use cql_lite::types::decimal::Decimal;
use cql_lite::types::duration::Duration;
use cql_lite::types::{CqlType, text, validate};
use helenus_platform::codec::Reader;
use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as Physical};
use parquet::data_type::ByteArray;
use parquet::schema::types::Type;

use super::{FileError, Result};

const MILLI_NANOS: i64 = 1_000_000;
const MICRO_NANOS: i64 = 1_000;
/// Maximum size of a DECIMAL. Formatting a longer one takes quadratic time.
const DECIMAL_BYTES_MAX: usize = 8 << 10;

/// A value of a physical type.
pub(super) enum Scalar {
    Boolean(bool),
    Integer(i64),
    Float(f32),
    Double(f64),
    Bytes(ByteArray),
}

/// The meaning of a leaf column, from its physical, logical and converted types.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A column without a type, in which every value is null.
    Null,
    Boolean,
    Signed,
    Unsigned {
        bits: u32,
    },
    Floating,
    Decimal {
        scale: i32,
    },
    Date,
    Time {
        unit_nanos: i64,
    },
    Timestamp {
        unit_nanos: i64,
    },
    Interval,
    Text,
    Uuid,
    Binary,
    HalfFloat,
}

impl Kind {
    /// Returns the kind of a primitive field.
    pub(super) fn of(field: &Type) -> Kind {
        let nanos = |unit: &TimeUnit| match unit {
            TimeUnit::MILLIS => MILLI_NANOS,
            TimeUnit::MICROS => MICRO_NANOS,
            TimeUnit::NANOS => 1,
        };
        let info = field.get_basic_info();
        match info.logical_type_ref() {
            Some(LogicalType::Unknown) => return Kind::Null,
            Some(LogicalType::Uuid) => return Kind::Uuid,
            Some(LogicalType::Float16) => return Kind::HalfFloat,
            Some(LogicalType::Time(time)) => return Kind::Time { unit_nanos: nanos(&time.unit) },
            Some(LogicalType::Timestamp(timestamp)) => {
                return Kind::Timestamp { unit_nanos: nanos(&timestamp.unit) };
            }
            // The crate derives the converted type from the other logical types.
            _ => {}
        }
        match info.converted_type() {
            ConvertedType::UTF8 | ConvertedType::ENUM | ConvertedType::JSON => Kind::Text,
            ConvertedType::DECIMAL => Kind::Decimal { scale: field.get_scale() },
            ConvertedType::DATE => Kind::Date,
            ConvertedType::TIME_MILLIS => Kind::Time { unit_nanos: MILLI_NANOS },
            ConvertedType::TIME_MICROS => Kind::Time { unit_nanos: MICRO_NANOS },
            ConvertedType::TIMESTAMP_MILLIS => Kind::Timestamp { unit_nanos: MILLI_NANOS },
            ConvertedType::TIMESTAMP_MICROS => Kind::Timestamp { unit_nanos: MICRO_NANOS },
            ConvertedType::UINT_32 => Kind::Unsigned { bits: 32 },
            ConvertedType::UINT_64 => Kind::Unsigned { bits: 64 },
            ConvertedType::INTERVAL => Kind::Interval,
            _ => match field.get_physical_type() {
                Physical::BOOLEAN => Kind::Boolean,
                Physical::INT32 | Physical::INT64 => Kind::Signed,
                // Spark's timestamps, which the reader converts to milliseconds.
                Physical::INT96 => Kind::Timestamp { unit_nanos: MILLI_NANOS },
                Physical::FLOAT | Physical::DOUBLE => Kind::Floating,
                Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY => Kind::Binary,
            },
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Null => "null",
            Kind::Boolean => "boolean",
            Kind::Signed | Kind::Unsigned { .. } => "integer",
            Kind::Floating => "floating point",
            Kind::Decimal { .. } => "decimal",
            Kind::Date => "date",
            Kind::Time { .. } => "time",
            Kind::Timestamp { .. } => "timestamp",
            Kind::Interval => "interval",
            Kind::Text => "string",
            Kind::Uuid => "uuid",
            Kind::Binary => "binary",
            Kind::HalfFloat => "float16",
        }
    }

    /// Returns whether a column of this kind can be imported as `ty`.
    pub(super) fn converts_to(self, ty: &CqlType) -> bool {
        let is_uuid = matches!(ty, CqlType::Uuid | CqlType::Timeuuid);
        let is_temporal =
            matches!(ty, CqlType::Date | CqlType::Time | CqlType::Timestamp | CqlType::Duration);
        match self {
            Kind::Null => true,
            Kind::Boolean => *ty == CqlType::Boolean,
            Kind::Signed | Kind::Unsigned { .. } | Kind::Floating | Kind::Decimal { .. } => {
                ty.is_numeric() || ty.is_counter()
            }
            Kind::Date => *ty == CqlType::Date,
            Kind::Time { .. } => *ty == CqlType::Time,
            Kind::Timestamp { .. } => *ty == CqlType::Timestamp,
            Kind::Interval => *ty == CqlType::Duration,
            Kind::Text => {
                let is_exported_as_text =
                    matches!(ty, CqlType::Inet | CqlType::Decimal | CqlType::Varint);
                ty.is_empty_meaningful() || is_exported_as_text || is_uuid || is_temporal
            }
            Kind::Uuid => is_uuid,
            Kind::Binary => ty.is_empty_meaningful() || is_uuid,
            Kind::HalfFloat => false,
        }
    }

    /// Returns `value` as a serialized value of `ty`, to which this kind [converts](Self::converts_to).
    pub(super) fn convert(self, value: &Scalar, ty: &CqlType) -> Result<Vec<u8>> {
        let bytes = match (self, value) {
            (Kind::Boolean, Scalar::Boolean(value)) => vec![u8::from(*value)],
            (Kind::Signed, Scalar::Integer(value)) => from_integer(i128::from(*value), ty)?,
            (Kind::Unsigned { bits }, Scalar::Integer(value)) => {
                from_integer(i128::from(*value) & ((1 << bits) - 1), ty)?
            }
            (Kind::Floating, Scalar::Float(value)) if *ty == CqlType::Float => {
                value.to_be_bytes().to_vec()
            }
            (Kind::Floating, Scalar::Float(value)) => from_double(f64::from(*value), ty)?,
            (Kind::Floating, Scalar::Double(value)) => from_double(*value, ty)?,
            (Kind::Decimal { scale }, Scalar::Integer(unscaled)) => {
                from_decimal(&unscaled.to_be_bytes(), scale, ty)?
            }
            (Kind::Decimal { scale }, Scalar::Bytes(unscaled)) => {
                from_decimal(unscaled.data(), scale, ty)?
            }
            (Kind::Date, Scalar::Integer(days)) => {
                (*days as u32).wrapping_add(DATE_EPOCH).to_be_bytes().to_vec()
            }
            (Kind::Time { unit_nanos }, Scalar::Integer(time)) => {
                let nanos = time.saturating_mul(unit_nanos);
                if !(0..DAY_NANOS).contains(&nanos) {
                    return Err(out_of_range(time, ty));
                }
                nanos.to_be_bytes().to_vec()
            }
            (Kind::Timestamp { unit_nanos }, Scalar::Integer(time)) => {
                time.div_euclid(MILLI_NANOS / unit_nanos).to_be_bytes().to_vec()
            }
            (Kind::Interval, Scalar::Bytes(bytes)) => {
                let mut reader = Reader::new(bytes.data());
                let months = reader.u32_le()?.cast_signed();
                let days = reader.u32_le()?.cast_signed();
                Duration::new(months, days, i64::from(reader.u32_le()?) * MILLI_NANOS)?.to_bytes()
            }
            (Kind::Text, Scalar::Bytes(bytes)) if !ty.is_empty_meaningful() => {
                from_text(&String::from_utf8_lossy(bytes.data()), ty)?
            }
            (Kind::Text | Kind::Uuid | Kind::Binary, Scalar::Bytes(bytes)) => bytes.data().to_vec(),
            _ => return Err(FileError::Corrupt("a value does not have the type of its column")),
        };
        validate(ty, &bytes)?;
        Ok(bytes)
    }
}

fn out_of_range(value: &impl ToString, ty: &CqlType) -> FileError {
    FileError::OutOfRange { value: value.to_string(), ty: ty.clone() }
}

fn from_text(text: &str, ty: &CqlType) -> Result<Vec<u8>> {
    // CQL's parser would shorten an IPv4-mapped address to four bytes.
    if *ty == CqlType::Inet
        && let Ok(address) = text.parse::<Ipv6Addr>()
    {
        return Ok(address.octets().to_vec());
    }
    Ok(text::parse(ty, text)?)
}

fn from_integer(value: i128, ty: &CqlType) -> Result<Vec<u8>> {
    let bytes = match ty {
        CqlType::Tinyint => i8::try_from(value).map(|value| value.to_be_bytes().to_vec()),
        CqlType::Smallint => i16::try_from(value).map(|value| value.to_be_bytes().to_vec()),
        CqlType::Int => i32::try_from(value).map(|value| value.to_be_bytes().to_vec()),
        CqlType::Bigint | CqlType::Counter => {
            i64::try_from(value).map(|value| value.to_be_bytes().to_vec())
        }
        _ => return from_text(&value.to_string(), ty),
    };
    bytes.map_err(|_| out_of_range(&value, ty))
}

fn from_double(value: f64, ty: &CqlType) -> Result<Vec<u8>> {
    match ty {
        CqlType::Double => Ok(value.to_be_bytes().to_vec()),
        CqlType::Float if (value as f32).is_finite() == value.is_finite() => {
            Ok((value as f32).to_be_bytes().to_vec())
        }
        CqlType::Float => Err(out_of_range(&format!("{value:e}"), ty)),
        CqlType::Decimal => from_text(&value.to_string(), ty),
        // pandas stores an integer column that has nulls as doubles.
        _ if value.fract() == 0.0 => from_text(&format!("{value:.0}"), ty),
        _ => Err(out_of_range(&value, ty)),
    }
}

/// Converts a decimal whose unscaled value is in big-endian two's complement.
fn from_decimal(unscaled: &[u8], scale: i32, ty: &CqlType) -> Result<Vec<u8>> {
    if unscaled.len() > DECIMAL_BYTES_MAX {
        return Err(FileError::Corrupt("a decimal has too many digits"));
    }
    let serialized = [scale.to_be_bytes().as_slice(), unscaled].concat();
    let Some(decimal) = Decimal::from_bytes(&serialized) else {
        return Err(FileError::Corrupt("a decimal is malformed"));
    };
    match ty {
        CqlType::Decimal => Ok(decimal.to_bytes()),
        CqlType::Float | CqlType::Double => from_double(decimal.to_f64(), ty),
        _ => match decimal.with_scale(0) {
            Some(integer) if integer.compare(&decimal).is_eq() => {
                from_text(&integer.to_string(), ty)
            }
            _ => Err(out_of_range(&decimal, ty)),
        },
    }
}
