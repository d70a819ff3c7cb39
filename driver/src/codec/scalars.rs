//! Conversions of CQL's native types.

use std::net::IpAddr;

use bytes::Bytes;
use uuid::Uuid;

use super::wire::{exactly, put_signed_vint, take_i32, take_signed_vint};
use super::{
    ColumnType, ConversionError, DeserializeValue, Result, SerializeValue, Serialized, non_null,
    require_type,
};
use crate::value::{
    Counter, CqlDate, CqlDecimal, CqlDuration, CqlTime, CqlTimestamp, CqlTimeuuid, CqlVarint,
};

macro_rules! serialize {
    ($rust:ty, $($cql:ident)|+, $encode:expr) => {
        impl SerializeValue for $rust {
            #[inline]
            fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
                require_type(matches!(ty, $(ColumnType::$cql)|+))?;
                let encode: fn(&Self, &mut Vec<u8>) = $encode;
                encode(self, out);
                Ok(Serialized::Value)
            }
        }
    };
}

macro_rules! deserialize {
    ($rust:ty $(where $borrow:lifetime)?, $($cql:ident)|+, $decode:expr) => {
        impl<'a $(: $borrow, $borrow)?> DeserializeValue<'a> for $rust {
            #[inline]
            fn check_type(ty: &ColumnType) -> Result<()> {
                require_type(matches!(ty, $(ColumnType::$cql)|+))
            }

            #[inline]
            fn deserialize_value(_: &ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
                let decode: fn(&'a [u8]) -> Result<Self> = $decode;
                decode(non_null(bytes)?)
            }
        }
    };
}

/// Converts a big-endian number, or a newtype around one.
macro_rules! number {
    ($rust:ident, $($cql:ident)|+) => {
        serialize!($rust, $($cql)|+, |value, out| out.extend(value.to_be_bytes()));
        deserialize!($rust, $($cql)|+, |bytes| exactly(bytes).map($rust::from_be_bytes));
    };
    ($rust:ident($inner:ident), $cql:ident) => {
        serialize!($rust, $cql, |value, out| out.extend(value.0.to_be_bytes()));
        deserialize!($rust, $cql, |bytes| exactly(bytes).map($inner::from_be_bytes).map($rust));
    };
}

/// Converts `$rust` by way of `$cql`. Both functions return `None` for a value out of range.
macro_rules! convert_via {
    ($rust:ty, $cql:ty, $to_cql:expr, $from_cql:expr) => {
        impl SerializeValue for $rust {
            fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
                let convert: fn(Self) -> Option<$cql> = $to_cql;
                convert(*self).ok_or_else(ConversionError::out_of_range)?.serialize_value(ty, out)
            }
        }

        impl DeserializeValue<'_> for $rust {
            fn check_type(ty: &ColumnType) -> Result<()> {
                <$cql>::check_type(ty)
            }

            fn deserialize_value(ty: &ColumnType, bytes: Option<&[u8]>) -> Result<Self> {
                let convert: fn($cql) -> Option<Self> = $from_cql;
                let value = <$cql>::deserialize_value(ty, bytes)?;
                convert(value).ok_or_else(ConversionError::out_of_range)
            }
        }
    };
}
pub(super) use convert_via;

number!(i8, Tinyint);
number!(i16, Smallint);
number!(i32, Int);
number!(i64, Bigint | Counter);
number!(f32, Float);
number!(f64, Double);
number!(Counter(i64), Counter);
number!(CqlDate(u32), Date);
number!(CqlTime(i64), Time);
number!(CqlTimestamp(i64), Timestamp);

serialize!(bool, Boolean, |value, out| out.push(u8::from(*value)));
deserialize!(bool, Boolean, |bytes| exactly(bytes).map(|[byte]| byte != 0));

serialize!(str, Ascii | Text, |text, out| out.extend_from_slice(text.as_bytes()));
serialize!(String, Ascii | Text, |text, out| out.extend_from_slice(text.as_bytes()));
deserialize!(&'b str where 'b, Ascii | Text, |bytes| {
    str::from_utf8(bytes).map_err(ConversionError::new)
});

serialize!([u8], Blob, |bytes, out| out.extend_from_slice(bytes));
serialize!(Vec<u8>, Blob, |bytes, out| out.extend_from_slice(bytes));
serialize!(Bytes, Blob, |bytes, out| out.extend_from_slice(bytes));
deserialize!(&'b [u8] where 'b, Blob, Ok);

impl<const N: usize> SerializeValue for [u8; N] {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        self.as_slice().serialize_value(ty, out)
    }
}

serialize!(Uuid, Uuid | Timeuuid, |uuid, out| out.extend(uuid.as_bytes()));
deserialize!(Uuid, Uuid | Timeuuid, |bytes| exactly(bytes).map(Uuid::from_bytes));
serialize!(CqlTimeuuid, Timeuuid, |uuid, out| out.extend(uuid.0.as_bytes()));
deserialize!(CqlTimeuuid, Timeuuid, |bytes| exactly(bytes).map(Uuid::from_bytes).map(CqlTimeuuid));

serialize!(IpAddr, Inet, |address, out| match address {
    IpAddr::V4(address) => out.extend(address.octets()),
    IpAddr::V6(address) => out.extend(address.octets()),
});
deserialize!(IpAddr, Inet, |bytes| match bytes.len() {
    4 => exactly::<4>(bytes).map(IpAddr::from),
    _ => exactly::<16>(bytes).map(IpAddr::from),
});

serialize!(CqlDuration, Duration, |duration, out| {
    put_signed_vint(duration.months.into(), out);
    put_signed_vint(duration.days.into(), out);
    put_signed_vint(duration.nanoseconds, out);
});
deserialize!(CqlDuration, Duration, |mut bytes| {
    let months = take_signed_vint(&mut bytes)?;
    let days = take_signed_vint(&mut bytes)?;
    let nanoseconds = take_signed_vint(&mut bytes)?;
    Ok(CqlDuration { months, days, nanoseconds })
});

fn decode_varint(bytes: &[u8]) -> Result<CqlVarint> {
    if bytes.is_empty() {
        return Err(ConversionError::malformed());
    }
    Ok(CqlVarint::from_signed_bytes_be(bytes.to_vec()))
}

serialize!(CqlVarint, Varint, |number, out| out.extend(number.as_signed_bytes_be_slice()));
deserialize!(CqlVarint, Varint, decode_varint);
convert_via!(i128, CqlVarint, |number| Some(number.into()), |varint| varint.to_i128());

serialize!(CqlDecimal, Decimal, |decimal, out| {
    out.extend(decimal.scale.to_be_bytes());
    out.extend(decimal.unscaled.as_signed_bytes_be_slice());
});
deserialize!(CqlDecimal, Decimal, |mut bytes| {
    let scale = take_i32(&mut bytes)?;
    Ok(CqlDecimal { unscaled: decode_varint(bytes)?, scale })
});

#[cfg(feature = "rust_decimal")]
convert_via!(
    rust_decimal::Decimal,
    CqlDecimal,
    |decimal| {
        let scale = decimal.scale().try_into().ok()?;
        Some(CqlDecimal { unscaled: decimal.mantissa().into(), scale })
    },
    |decimal| {
        let mut digits = decimal.unscaled.to_i128()?;
        let mut scale = decimal.scale.unsigned_abs();
        if digits == 0 && scale > Self::MAX_SCALE {
            return Some(Self::ZERO);
        }
        if decimal.scale < 0 {
            digits = digits.checked_mul(10_i128.checked_pow(scale)?)?;
            scale = 0;
        }
        // A quotient has many trailing zeros. Drop as few as necessary, and never round.
        while Self::try_from_i128_with_scale(digits, scale).is_err() && digits % 10 == 0 {
            digits /= 10;
            scale = scale.checked_sub(1)?;
        }
        Self::try_from_i128_with_scale(digits, scale).ok()
    }
);
