//! Converts the node's errors, consistency levels and types to and from the driver's.

use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec as WireColumn, Consistency as WireConsistency, ErrorBody};

use crate::error::Error;
use crate::{ColumnSpec, ColumnType, Consistency, SerialConsistency, UserDefinedType};

/// Converts an error response to the error that a network client would see.
pub(super) fn server_error(error: ErrorBody) -> Error {
    Error::from_server(i32::try_from(error.kind.code()).unwrap_or(0), error.message)
}

pub(super) fn consistency(value: Consistency) -> WireConsistency {
    // Both enums use the protocol's codes.
    WireConsistency::from_code(value as u16).unwrap_or(WireConsistency::LocalQuorum)
}

pub(super) fn serial_consistency(value: SerialConsistency) -> WireConsistency {
    match value {
        SerialConsistency::Serial => WireConsistency::Serial,
        SerialConsistency::LocalSerial => WireConsistency::LocalSerial,
    }
}

pub(super) fn column(column: WireColumn) -> ColumnSpec {
    ColumnSpec { name: column.name, ty: column_type(&column.ty) }
}

fn column_type(ty: &CqlType) -> ColumnType {
    let boxed = |ty: &CqlType| Box::new(column_type(ty));
    match ty {
        CqlType::Ascii => ColumnType::Ascii,
        CqlType::Bigint => ColumnType::Bigint,
        // Custom types and the empty type are exposed as opaque bytes.
        CqlType::Blob | CqlType::Empty | CqlType::Custom(_) | CqlType::Legacy(_) => {
            ColumnType::Blob
        }
        CqlType::Boolean => ColumnType::Boolean,
        CqlType::Counter => ColumnType::Counter,
        CqlType::Date => ColumnType::Date,
        CqlType::Decimal => ColumnType::Decimal,
        CqlType::Double => ColumnType::Double,
        CqlType::Duration => ColumnType::Duration,
        CqlType::Float => ColumnType::Float,
        CqlType::Inet => ColumnType::Inet,
        CqlType::Int => ColumnType::Int,
        CqlType::Smallint => ColumnType::Smallint,
        CqlType::Text => ColumnType::Text,
        CqlType::Time => ColumnType::Time,
        CqlType::Timestamp => ColumnType::Timestamp,
        CqlType::Timeuuid => ColumnType::Timeuuid,
        CqlType::Tinyint => ColumnType::Tinyint,
        CqlType::Uuid => ColumnType::Uuid,
        CqlType::Varint => ColumnType::Varint,
        CqlType::List(element) => ColumnType::List(boxed(element)),
        CqlType::Set(element) => ColumnType::Set(boxed(element)),
        CqlType::Map(key, value) => ColumnType::Map(boxed(key), boxed(value)),
        CqlType::Tuple(elements) => ColumnType::Tuple(elements.iter().map(column_type).collect()),
        CqlType::Udt(udt) => {
            let field = |(name, ty): &(String, CqlType)| ColumnSpec {
                name: name.clone(),
                ty: column_type(ty),
            };
            ColumnType::Udt(Arc::new(UserDefinedType {
                keyspace: udt.keyspace.clone(),
                name: udt.name.clone(),
                fields: udt.fields.iter().map(field).collect(),
            }))
        }
        CqlType::Vector(element, dimensions) => ColumnType::Vector(boxed(element), *dimensions),
        CqlType::Frozen(ty) => column_type(ty),
    }
}
