//! Converts the consistency levels, types and rows of the `scylla` crate to and from the driver's.

use std::sync::Arc;

use scylla::deserialize::row::ColumnIterator;
use scylla::frame::response::result::{
    CollectionType, ColumnSpec as DriverColumn, ColumnType as DriverType, NativeType,
};
use scylla::frame::types::{Consistency as DriverConsistency, SerialConsistency as DriverSerial};
use scylla::response::query_result::QueryResult;

use crate::codec::wire::{NULL_LENGTH, checked_length};
use crate::error::{Error, ErrorKind, Result};
use crate::rows::PageBody;
use crate::{ColumnSpec, ColumnType, Consistency, SerialConsistency, UserDefinedType};

pub(super) fn consistency(level: Consistency) -> DriverConsistency {
    match level {
        Consistency::Any => DriverConsistency::Any,
        Consistency::One => DriverConsistency::One,
        Consistency::Two => DriverConsistency::Two,
        Consistency::Three => DriverConsistency::Three,
        Consistency::Quorum => DriverConsistency::Quorum,
        Consistency::All => DriverConsistency::All,
        Consistency::LocalQuorum => DriverConsistency::LocalQuorum,
        Consistency::EachQuorum => DriverConsistency::EachQuorum,
        Consistency::Serial => DriverConsistency::Serial,
        Consistency::LocalSerial => DriverConsistency::LocalSerial,
        Consistency::LocalOne => DriverConsistency::LocalOne,
    }
}

pub(super) fn serial_consistency(level: SerialConsistency) -> DriverSerial {
    match level {
        SerialConsistency::Serial => DriverSerial::Serial,
        SerialConsistency::LocalSerial => DriverSerial::LocalSerial,
    }
}

fn malformed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::with_source(ErrorKind::Failed, format!("malformed rows from the node: {error}"), error)
}

/// Copies the cells, because the `scylla` crate does not expose its buffer.
pub(super) fn rows(result: QueryResult) -> Result<PageBody> {
    let rows = result.into_rows_result().map_err(malformed)?;
    let mut cells = Vec::with_capacity(rows.rows_bytes_size());
    for row in rows.rows::<ColumnIterator<'_, '_>>().map_err(malformed)? {
        for cell in row.map_err(malformed)? {
            let Some(value) = cell.map_err(malformed)?.slice else {
                cells.extend(NULL_LENGTH.to_be_bytes());
                continue;
            };
            let value = value.as_slice();
            cells.extend(checked_length(value.len()).map_err(malformed)?.to_be_bytes());
            cells.extend_from_slice(value);
        }
    }
    let columns = columns(rows.column_specs().as_slice())?.into();
    Ok(PageBody { columns, count: rows.rows_num(), cells: cells.into() })
}

pub(super) fn columns(specs: &[DriverColumn<'_>]) -> Result<Vec<ColumnSpec>> {
    specs.iter().map(|spec| column(spec.name(), spec.typ())).collect()
}

fn column(name: &str, ty: &DriverType<'_>) -> Result<ColumnSpec> {
    Ok(ColumnSpec { name: name.to_owned(), ty: column_type(ty)? })
}

fn column_type(ty: &DriverType<'_>) -> Result<ColumnType> {
    let boxed = |ty: &DriverType<'_>| column_type(ty).map(Box::new);
    Ok(match ty {
        DriverType::Native(NativeType::Ascii) => ColumnType::Ascii,
        DriverType::Native(NativeType::BigInt) => ColumnType::Bigint,
        DriverType::Native(NativeType::Blob) => ColumnType::Blob,
        DriverType::Native(NativeType::Boolean) => ColumnType::Boolean,
        DriverType::Native(NativeType::Counter) => ColumnType::Counter,
        DriverType::Native(NativeType::Date) => ColumnType::Date,
        DriverType::Native(NativeType::Decimal) => ColumnType::Decimal,
        DriverType::Native(NativeType::Double) => ColumnType::Double,
        DriverType::Native(NativeType::Duration) => ColumnType::Duration,
        DriverType::Native(NativeType::Float) => ColumnType::Float,
        DriverType::Native(NativeType::Inet) => ColumnType::Inet,
        DriverType::Native(NativeType::Int) => ColumnType::Int,
        DriverType::Native(NativeType::SmallInt) => ColumnType::Smallint,
        DriverType::Native(NativeType::Text) => ColumnType::Text,
        DriverType::Native(NativeType::Time) => ColumnType::Time,
        DriverType::Native(NativeType::Timestamp) => ColumnType::Timestamp,
        DriverType::Native(NativeType::Timeuuid) => ColumnType::Timeuuid,
        DriverType::Native(NativeType::TinyInt) => ColumnType::Tinyint,
        DriverType::Native(NativeType::Uuid) => ColumnType::Uuid,
        DriverType::Native(NativeType::Varint) => ColumnType::Varint,
        DriverType::Collection { typ: CollectionType::List(element), .. } => {
            ColumnType::List(boxed(element)?)
        }
        DriverType::Collection { typ: CollectionType::Set(element), .. } => {
            ColumnType::Set(boxed(element)?)
        }
        DriverType::Collection { typ: CollectionType::Map(key, value), .. } => {
            ColumnType::Map(boxed(key)?, boxed(value)?)
        }
        DriverType::Tuple(types) => {
            ColumnType::Tuple(types.iter().map(column_type).collect::<Result<_>>()?)
        }
        DriverType::Vector { typ, dimensions } => {
            ColumnType::Vector(boxed(typ)?, (*dimensions).into())
        }
        DriverType::UserDefinedType { definition, .. } => {
            let fields = definition.field_types.iter().map(|(name, ty)| column(name, ty));
            ColumnType::Udt(Arc::new(UserDefinedType {
                keyspace: definition.keyspace.to_string(),
                name: definition.name.to_string(),
                fields: fields.collect::<Result<_>>()?,
            }))
        }
        _ => return Err(Error::new(ErrorKind::Failed, format!("unsupported column type {ty:?}"))),
    })
}
