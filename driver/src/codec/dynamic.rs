//! Conversions of values and rows whose types are known only at run time.

use super::collections::{put_entries, read_entries, require_length};
use super::wire::{put_element, take_field};
use super::{
    ColumnSpec, ColumnType, ConversionError, DeserializeRow, DeserializeValue, Result, RowReader,
    SerializeValue, Serialized, non_null, serialize_udt,
};
use crate::value::{CqlValue, Row};

impl SerializeValue for CqlValue {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        match self {
            Self::Ascii(value) => value.serialize_value(ty, out),
            Self::BigInt(value) => value.serialize_value(ty, out),
            Self::Blob(value) => value.serialize_value(ty, out),
            Self::Boolean(value) => value.serialize_value(ty, out),
            Self::Counter(value) => value.serialize_value(ty, out),
            Self::Date(value) => value.serialize_value(ty, out),
            Self::Decimal(value) => value.serialize_value(ty, out),
            Self::Double(value) => value.serialize_value(ty, out),
            Self::Duration(value) => value.serialize_value(ty, out),
            Self::Float(value) => value.serialize_value(ty, out),
            Self::Inet(value) => value.serialize_value(ty, out),
            Self::Int(value) => value.serialize_value(ty, out),
            Self::SmallInt(value) => value.serialize_value(ty, out),
            Self::Text(value) => value.serialize_value(ty, out),
            Self::Time(value) => value.serialize_value(ty, out),
            Self::Timestamp(value) => value.serialize_value(ty, out),
            Self::Timeuuid(value) => value.serialize_value(ty, out),
            Self::TinyInt(value) => value.serialize_value(ty, out),
            Self::Uuid(value) => value.serialize_value(ty, out),
            Self::Varint(value) => value.serialize_value(ty, out),
            Self::List(values) | Self::Set(values) | Self::Vector(values) => {
                values.serialize_value(ty, out)
            }
            Self::Map(entries) => {
                put_entries(entries.iter().map(|entry| (&entry.0, &entry.1)), ty, out)
            }
            Self::Tuple(values) => {
                let ColumnType::Tuple(types) = ty else {
                    return Err(ConversionError::wrong_type());
                };
                require_length(types.len(), values.len())?;
                for (value, ty) in values.iter().zip(types) {
                    put_element(value, ty, out)?;
                }
                Ok(Serialized::Value)
            }
            Self::UserDefinedType(fields) => {
                let values = fields.iter().map(|(name, value)| (name.as_str(), value as _));
                serialize_udt(&values.collect::<Vec<_>>(), ty, out)
            }
            Self::Empty => Ok(Serialized::Value),
        }
    }
}

fn read<'a, T: DeserializeValue<'a>>(ty: &'a ColumnType, bytes: &'a [u8]) -> Result<T> {
    T::deserialize_value(ty, Some(bytes))
}

impl DeserializeValue<'_> for CqlValue {
    fn check_type(_: &ColumnType) -> Result<()> {
        Ok(())
    }

    fn deserialize_value(ty: &ColumnType, bytes: Option<&[u8]>) -> Result<Self> {
        let mut bytes = non_null(bytes)?;
        let is_string = matches!(ty, ColumnType::Ascii | ColumnType::Text | ColumnType::Blob);
        if bytes.is_empty() && !is_string {
            return Ok(Self::Empty);
        }
        match ty {
            ColumnType::Ascii => read(ty, bytes).map(Self::Ascii),
            ColumnType::Bigint => read(ty, bytes).map(Self::BigInt),
            ColumnType::Blob => read(ty, bytes).map(Self::Blob),
            ColumnType::Boolean => read(ty, bytes).map(Self::Boolean),
            ColumnType::Counter => read(ty, bytes).map(Self::Counter),
            ColumnType::Date => read(ty, bytes).map(Self::Date),
            ColumnType::Decimal => read(ty, bytes).map(Self::Decimal),
            ColumnType::Double => read(ty, bytes).map(Self::Double),
            ColumnType::Duration => read(ty, bytes).map(Self::Duration),
            ColumnType::Float => read(ty, bytes).map(Self::Float),
            ColumnType::Inet => read(ty, bytes).map(Self::Inet),
            ColumnType::Int => read(ty, bytes).map(Self::Int),
            ColumnType::Smallint => read(ty, bytes).map(Self::SmallInt),
            ColumnType::Text => read(ty, bytes).map(Self::Text),
            ColumnType::Time => read(ty, bytes).map(Self::Time),
            ColumnType::Timestamp => read(ty, bytes).map(Self::Timestamp),
            ColumnType::Timeuuid => read(ty, bytes).map(Self::Timeuuid),
            ColumnType::Tinyint => read(ty, bytes).map(Self::TinyInt),
            ColumnType::Uuid => read(ty, bytes).map(Self::Uuid),
            ColumnType::Varint => read(ty, bytes).map(Self::Varint),
            ColumnType::List(_) => read(ty, bytes).map(Self::List),
            ColumnType::Set(_) => read(ty, bytes).map(Self::Set),
            ColumnType::Vector(..) => read(ty, bytes).map(Self::Vector),
            ColumnType::Map(..) => read_entries(ty, Some(bytes)).map(Self::Map),
            ColumnType::Tuple(types) => {
                let mut values = Vec::new();
                for ty in types {
                    values.push(Option::deserialize_value(ty, take_field(&mut bytes)?)?);
                }
                Ok(Self::Tuple(values))
            }
            ColumnType::Udt(_) => {
                let mut reader = RowReader::udt(ty, Some(bytes))?;
                let mut fields = Vec::new();
                while let Some(field) = reader.peek() {
                    fields.push((field.name.clone(), reader.read()?));
                }
                Ok(Self::UserDefinedType(fields))
            }
        }
    }
}

impl DeserializeRow<'_> for Row {
    fn check_columns(_: &[ColumnSpec]) -> Result<()> {
        Ok(())
    }

    fn deserialize_row(row: &mut RowReader<'_>) -> Result<Self> {
        let mut columns = Vec::new();
        while row.peek().is_some() {
            columns.push(row.read()?);
        }
        Ok(Self { columns })
    }
}
