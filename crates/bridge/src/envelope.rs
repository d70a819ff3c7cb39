//! The JSON form of events, modelled on Debezium's Cassandra connector and specified in
//! docs/cdc.md. Values are formatted as by `SELECT JSON`, except that NaN and infinities are strings.

use std::sync::Arc;

use cql_lite::types::text::json::{quote, to_json_with_nan};
use cql_lite::types::{CqlType, UdtType};
use helenus_driver::cdc::{Bound, Cell, Change, Location, Operation, Value};
use helenus_driver::{CollectionType, ColumnType, NativeType};
use helenus_platform::clock::{Clock, RealClock};

use super::{Result, TableName};

/// A formatted event.
pub(super) struct Message {
    /// The partition key as a JSON object, or `None` for a signal.
    pub(super) key: Option<String>,
    pub(super) value: String,
    /// `None` for a signal or a snapshot row.
    pub(super) location: Option<Location>,
}

/// Column names with their values in JSON.
pub(super) type Fields<'a> = [(&'a str, String)];

/// Formats the events of one table.
pub(super) struct Envelope {
    /// The constant members of `source`.
    source: String,
    clock: RealClock,
}

fn object(members: impl Iterator<Item = String>) -> String {
    format!("{{{}}}", members.collect::<Vec<_>>().join(","))
}

pub(super) fn plain_object(fields: &Fields<'_>) -> String {
    object(fields.iter().map(|(name, json)| format!("{}:{json}", quote(name))))
}

/// Formats a member of `after` that is not a deletion.
fn written(name: &str, json: &str) -> String {
    format!(r#"{}:{{"value":{json},"deletion_ts":null,"set":true}}"#, quote(name))
}

fn number(value: Option<i64>) -> String {
    value.map_or("null".to_owned(), |value| value.to_string())
}

fn times(timestamp: Option<i64>, ttl: Option<i64>, expiration: Option<i64>) -> String {
    let millis = timestamp.map(|micros| micros.div_euclid(1000));
    let [millis, micros, ttl, expiration] = [millis, timestamp, ttl, expiration].map(number);
    format!(r#""ts_ms":{millis},"ts_us":{micros},"ttl":{ttl},"expiration":{expiration}"#)
}

impl Envelope {
    pub(super) fn new(name: &TableName) -> Self {
        let keyspace = quote(&name.keyspace);
        let table = quote(&name.table);
        let source = format!(r#""connector":"helenus","keyspace":{keyspace},"table":{table}"#);
        Self { source, clock: RealClock::new() }
    }

    /// `source` and `rest` are JSON members, each with a leading comma.
    fn format(&self, op: &str, source: &str, rest: &str) -> String {
        let now = self.clock.wall_micros() / 1000;
        format!(r#"{{"op":"{op}","ts_ms":{now},"source":{{{}{source}}}{rest}}}"#, self.source)
    }

    pub(super) fn signal(&self, name: &str, generation: Option<i64>) -> Message {
        let op = if name == "truncate" { "t" } else { "m" };
        let source = format!(r#","generation":{}"#, number(generation));
        let value = self.format(op, &source, &format!(r#","signal":"{name}""#));
        Message { key: None, value, location: None }
    }

    pub(super) fn change(&self, change: &Change) -> Result<Message> {
        let scope = |name: &str| format!(r#","scope":"{name}""#);
        let (op, scope) = match &change.operation {
            Operation::Insert => ("i", String::new()),
            Operation::Update => ("u", String::new()),
            Operation::DeleteRow => ("d", scope("row")),
            Operation::DeletePartition => ("d", scope("partition")),
            Operation::DeleteRange { start, end } => {
                let start = bound(start)?;
                let end = bound(end)?;
                ("d", format!(r#"{},"range":{{"start":{start},"end":{end}}}"#, scope("range")))
            }
        };
        let key = fields(&change.partition_key)?;
        let clustering = fields(&change.clustering)?;
        let mut after: Vec<_> =
            key.iter().chain(&clustering).map(|(name, json)| written(name, json)).collect();
        for changed in &change.cells {
            after.push(cell(changed, change.timestamp)?);
        }
        let Change { id, generation, is_truncated, batch_seq_no, is_end_of_batch, .. } = change;
        let times = times(Some(change.timestamp), change.ttl, change.expiration);
        let batch = format!(r#""batch_seq_no":{batch_seq_no},"end_of_batch":{is_end_of_batch}"#);
        let source = format!(
            r#","snapshot":false,"id":"{id}","generation":{generation},"truncated":{is_truncated},{times},{batch}"#
        );
        let rest = format!(r#"{scope},"after":{}"#, object(after.into_iter()));
        let value = self.format(op, &source, &rest);
        Ok(Message { key: Some(plain_object(&key)), value, location: Some(change.location) })
    }

    /// Formats the `cells` of a snapshot's row that have the given timestamp and remaining TTL.
    pub(super) fn snapshot_row(
        &self,
        [key, clustering, cells]: [&Fields<'_>; 3],
        generation: i64,
        timestamp: Option<i64>,
        ttl: Option<i64>,
    ) -> Message {
        let expiration = ttl.map(|ttl| self.clock.wall_micros() / 1_000_000 + ttl);
        let times = times(timestamp, ttl, expiration);
        let source = format!(r#","snapshot":true,"generation":{generation},{times}"#);
        let after =
            key.iter().chain(clustering).chain(cells).map(|(name, json)| written(name, json));
        let rest = format!(r#","after":{}"#, object(after));
        Message {
            key: Some(plain_object(key)),
            value: self.format("r", &source, &rest),
            location: None,
        }
    }
}

/// Returns the partition key of `change` as a JSON object, unless it cannot be formatted.
pub(super) fn partition_key(change: &Change) -> Option<String> {
    fields(&change.partition_key).ok().map(|key| plain_object(&key))
}

fn cell(cell: &Cell, timestamp: i64) -> Result<String> {
    let value = cell.value.as_ref().map_or(Ok("null".to_owned()), json)?;
    // The log moves the deletion of a collection one microsecond forward.
    let deleted_up_to = timestamp.saturating_sub(cell.is_multi_cell.into());
    let deletion = number(cell.is_deleted.then_some(deleted_up_to));
    let elements = match &cell.deleted_elements {
        Some(elements) => format!(r#","deleted_elements":{}"#, json(elements)?),
        None => String::new(),
    };
    let name = quote(&cell.column.name);
    Ok(format!(r#"{name}:{{"value":{value},"deletion_ts":{deletion},"set":true{elements}}}"#))
}

fn bound(Bound { prefix, is_inclusive }: &Bound) -> Result<String> {
    if prefix.is_empty() {
        return Ok("null".to_owned());
    }
    Ok(format!(r#"{{"clustering":{},"inclusive":{is_inclusive}}}"#, plain_object(&fields(prefix)?)))
}

fn fields(values: &[Value]) -> Result<Vec<(&str, String)>> {
    values.iter().map(|value| Ok((value.name(), json(value)?))).collect()
}

fn json(value: &Value) -> Result<String> {
    to_json(value.name(), &cql_type(value.column_type())?, value.as_bytes())
}

pub(super) fn to_json(column: &str, ty: &CqlType, value: Option<&[u8]>) -> Result<String> {
    to_json_with_nan(ty, value)
        .map_err(|error| format!("cannot format a value of {column}: {}", error.message))
}

fn cql_type(ty: &ColumnType<'_>) -> Result<CqlType> {
    let boxed = |ty: &ColumnType<'_>| cql_type(ty).map(Box::new);
    let unsupported = || Err(format!("unsupported column type {ty:?}"));
    Ok(match ty {
        ColumnType::Native(native) => match native {
            NativeType::Ascii => CqlType::Ascii,
            NativeType::BigInt => CqlType::Bigint,
            NativeType::Blob => CqlType::Blob,
            NativeType::Boolean => CqlType::Boolean,
            NativeType::Counter => CqlType::Counter,
            NativeType::Date => CqlType::Date,
            NativeType::Decimal => CqlType::Decimal,
            NativeType::Double => CqlType::Double,
            NativeType::Duration => CqlType::Duration,
            NativeType::Float => CqlType::Float,
            NativeType::Inet => CqlType::Inet,
            NativeType::Int => CqlType::Int,
            NativeType::SmallInt => CqlType::Smallint,
            NativeType::Text => CqlType::Text,
            NativeType::Time => CqlType::Time,
            NativeType::Timestamp => CqlType::Timestamp,
            NativeType::Timeuuid => CqlType::Timeuuid,
            NativeType::TinyInt => CqlType::Tinyint,
            NativeType::Uuid => CqlType::Uuid,
            NativeType::Varint => CqlType::Varint,
            _ => return unsupported(),
        },
        ColumnType::Collection { typ, .. } => match typ {
            CollectionType::List(element) => CqlType::List(boxed(element)?),
            CollectionType::Set(element) => CqlType::Set(boxed(element)?),
            CollectionType::Map(key, value) => CqlType::Map(boxed(key)?, boxed(value)?),
            _ => return unsupported(),
        },
        ColumnType::Tuple(types) => {
            CqlType::Tuple(types.iter().map(cql_type).collect::<Result<_>>()?)
        }
        ColumnType::Vector { typ, dimensions } => {
            CqlType::Vector(boxed(typ)?, (*dimensions).into())
        }
        ColumnType::UserDefinedType { definition, .. } => {
            let fields = definition.field_types.iter();
            let fields = fields.map(|(name, ty)| Ok((name.to_string(), cql_type(ty)?)));
            CqlType::Udt(Arc::new(UdtType {
                keyspace: definition.keyspace.to_string(),
                name: definition.name.to_string(),
                fields: fields.collect::<Result<_>>()?,
            }))
        }
        _ => return unsupported(),
    })
}
