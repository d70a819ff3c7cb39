//! The JSON form of events, modelled on Debezium's Cassandra connector and specified in
//! docs/reference/details-build.md. Values are formatted as by `SELECT JSON`, except that NaN and
//! infinities are strings.

use std::io;
use std::sync::Arc;

use cql_lite::types::text::json::to_json_with_nan;
use cql_lite::types::{CqlType, UdtType};
use helenus_driver::ColumnType;
use helenus_driver::cdc::{Bound, Cell, Change, Location, Operation, Value};
use helenus_platform::clock::{Clock, RealClock};
use serde::{Serialize, Serializer};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};
use serde_json::value::RawValue;

use super::error::EventError;
use super::{BridgeError, TableName};

type Result<T, E = EventError> = std::result::Result<T, E>;

/// A formatted event.
pub(super) struct Message {
    /// The partition key as a JSON object, or `None` for a signal.
    pub(super) key: Option<String>,
    pub(super) value: String,
    /// `None` for a signal or a snapshot row.
    pub(super) location: Option<Location>,
}

/// A column's name and its value.
pub(super) type Field<'a> = (&'a str, Box<RawValue>);

/// The members of all events. Throughout this file, the order of fields is that of the output.
#[derive(Serialize)]
struct Event<'a> {
    op: &'static str,
    ts_ms: i64,
    source: EventSource<'a>,
    #[serde(flatten)]
    body: Body<'a>,
}

#[derive(Serialize)]
struct EventSource<'a> {
    connector: &'static str,
    keyspace: &'a str,
    table: &'a str,
    #[serde(flatten)]
    origin: Origin,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Origin {
    Signal {
        generation: Option<i64>,
    },
    Change {
        snapshot: bool,
        id: String,
        generation: i64,
        truncated: bool,
        #[serde(flatten)]
        times: Times,
        batch_seq_no: i32,
        end_of_batch: bool,
    },
    Snapshot {
        snapshot: bool,
        generation: i64,
        #[serde(flatten)]
        times: Times,
    },
}

#[derive(Serialize)]
struct Times {
    ts_ms: Option<i64>,
    ts_us: Option<i64>,
    ttl: Option<i64>,
    expiration: Option<i64>,
}

impl Times {
    fn new(ts_us: Option<i64>, ttl: Option<i64>, expiration: Option<i64>) -> Self {
        Times { ts_ms: ts_us.map(|micros| micros.div_euclid(1000)), ts_us, ttl, expiration }
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Body<'a> {
    Signal {
        signal: &'a str,
    },
    Row {
        #[serde(skip_serializing_if = "Option::is_none")]
        scope: Option<&'static str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        range: Option<Range<'a>>,
        #[serde(serialize_with = "as_object")]
        after: Vec<(&'a str, CellState)>,
    },
}

#[derive(Serialize)]
struct Range<'a> {
    start: Option<RangeBound<'a>>,
    end: Option<RangeBound<'a>>,
}

#[derive(Serialize)]
struct RangeBound<'a> {
    #[serde(serialize_with = "as_object")]
    clustering: Vec<Field<'a>>,
    inclusive: bool,
}

#[derive(Serialize)]
struct CellState {
    value: Option<Box<RawValue>>,
    deletion_ts: Option<i64>,
    set: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted_elements: Option<Box<RawValue>>,
}

#[derive(Serialize)]
struct Key<'a>(#[serde(serialize_with = "as_object")] &'a [Field<'a>]);

fn as_object<S: Serializer, T: Serialize>(
    members: &[(&str, T)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(members.iter().map(|(name, value)| (name, value)))
}

/// Escapes control characters in upper case, as `SELECT JSON` does. The spelling matters because
/// the bytes of a key select its Kafka partition.
struct CqlEscapes;

impl Formatter for CqlEscapes {
    fn write_char_escape<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        escape: CharEscape,
    ) -> io::Result<()> {
        match escape {
            CharEscape::AsciiControl(byte) => write!(writer, "\\u{byte:04X}"),
            escape => CompactFormatter.write_char_escape(writer, escape),
        }
    }
}

fn serialize(value: &impl Serialize) -> serde_json::Result<String> {
    let mut serializer = serde_json::Serializer::with_formatter(Vec::new(), CqlEscapes);
    value.serialize(&mut serializer)?;
    String::from_utf8(serializer.into_inner()).map_err(serde::ser::Error::custom)
}

/// Formats a key or a row as a JSON object.
pub(super) fn format_object(fields: &[Field<'_>]) -> serde_json::Result<String> {
    serialize(&Key(fields))
}

/// Formats the events of one table.
pub(super) struct Envelope {
    name: TableName,
    clock: RealClock,
}

impl Envelope {
    pub(super) fn new(name: &TableName) -> Self {
        Self { name: name.clone(), clock: RealClock::new() }
    }

    fn format(
        &self,
        op: &'static str,
        origin: Origin,
        body: Body<'_>,
    ) -> serde_json::Result<String> {
        let TableName { keyspace, table } = &self.name;
        let source = EventSource { connector: "helenus", keyspace, table, origin };
        serialize(&Event { op, ts_ms: self.clock.wall_micros() / 1000, source, body })
    }

    pub(super) fn signal(
        &self,
        signal: &str,
        generation: Option<i64>,
    ) -> Result<Message, BridgeError> {
        let op = if signal == "truncate" { "t" } else { "m" };
        let value = self.format(op, Origin::Signal { generation }, Body::Signal { signal });
        Ok(Message { key: None, value: value.map_err(BridgeError::FormatSignal)?, location: None })
    }

    pub(super) fn change(&self, change: &Change) -> Result<Message> {
        let (op, scope) = match &change.operation {
            Operation::Insert => ("i", None),
            Operation::Update => ("u", None),
            Operation::DeleteRow => ("d", Some("row")),
            Operation::DeletePartition => ("d", Some("partition")),
            Operation::DeleteRange { .. } => ("d", Some("range")),
        };
        let mut range = None;
        if let Operation::DeleteRange { start, end } = &change.operation {
            range = Some(Range { start: bound(start)?, end: bound(end)? });
        }
        let partition_key = fields(&change.partition_key)?;
        let key = format_object(&partition_key)?;
        let clustering = fields(&change.clustering)?;
        let mut after: Vec<_> = partition_key.into_iter().chain(clustering).map(written).collect();
        for cell in &change.cells {
            after.push((&cell.column.name, cell_state(cell, change.timestamp)?));
        }
        let origin = Origin::Change {
            snapshot: false,
            id: change.id.to_string(),
            generation: change.generation,
            truncated: change.is_truncated,
            times: Times::new(Some(change.timestamp), change.ttl, change.expiration),
            batch_seq_no: change.batch_seq_no,
            end_of_batch: change.is_end_of_batch,
        };
        let value = self.format(op, origin, Body::Row { scope, range, after })?;
        Ok(Message { key: Some(key), value, location: Some(change.location) })
    }

    /// Formats the `cells` of a snapshot's row that have the given timestamp and remaining TTL.
    pub(super) fn snapshot_row(
        &self,
        [key, clustering, cells]: [&[Field<'_>]; 3],
        generation: i64,
        timestamp: Option<i64>,
        ttl: Option<i64>,
    ) -> Result<Message> {
        let expiration = ttl.map(|ttl| self.clock.wall_micros() / 1_000_000 + ttl);
        let times = Times::new(timestamp, ttl, expiration);
        let origin = Origin::Snapshot { snapshot: true, generation, times };
        let after = key.iter().chain(clustering).chain(cells).cloned().map(written).collect();
        let value = self.format("r", origin, Body::Row { scope: None, range: None, after })?;
        Ok(Message { key: Some(format_object(key)?), value, location: None })
    }
}

/// Returns the partition key of `change` as a JSON object, unless it cannot be formatted.
pub(super) fn partition_key(change: &Change) -> Option<String> {
    format_object(&fields(&change.partition_key).ok()?).ok()
}

/// Returns a member of `after` that is not a deletion.
fn written((name, value): Field<'_>) -> (&str, CellState) {
    (name, CellState { value: Some(value), deletion_ts: None, set: true, deleted_elements: None })
}

fn cell_state(cell: &Cell, timestamp: i64) -> Result<CellState> {
    // The log moves the deletion of a collection one microsecond forward.
    let deleted_up_to = timestamp.saturating_sub(cell.is_multi_cell.into());
    Ok(CellState {
        value: cell.value.as_ref().map(json).transpose()?,
        deletion_ts: cell.is_deleted.then_some(deleted_up_to),
        set: true,
        deleted_elements: cell.deleted_elements.as_ref().map(json).transpose()?,
    })
}

fn bound(bound: &Bound) -> Result<Option<RangeBound<'_>>> {
    if bound.prefix.is_empty() {
        return Ok(None);
    }
    Ok(Some(RangeBound { clustering: fields(&bound.prefix)?, inclusive: bound.is_inclusive }))
}

fn fields(values: &[Value]) -> Result<Vec<Field<'_>>> {
    values.iter().map(|value| Ok((value.name(), json(value)?))).collect()
}

fn json(value: &Value) -> Result<Box<RawValue>> {
    to_json(value.name(), &cql_type(value.column_type()), value.as_bytes())
}

pub(super) fn to_json(column: &str, ty: &CqlType, value: Option<&[u8]>) -> Result<Box<RawValue>> {
    let text = to_json_with_nan(ty, value)
        .map_err(|cause| EventError::Format { column: column.to_owned(), cause })?;
    Ok(RawValue::from_string(text)?)
}

fn cql_type(ty: &ColumnType) -> CqlType {
    let boxed = |ty: &ColumnType| Box::new(cql_type(ty));
    match ty {
        ColumnType::Ascii => CqlType::Ascii,
        ColumnType::Bigint => CqlType::Bigint,
        ColumnType::Blob => CqlType::Blob,
        ColumnType::Boolean => CqlType::Boolean,
        ColumnType::Counter => CqlType::Counter,
        ColumnType::Date => CqlType::Date,
        ColumnType::Decimal => CqlType::Decimal,
        ColumnType::Double => CqlType::Double,
        ColumnType::Duration => CqlType::Duration,
        ColumnType::Float => CqlType::Float,
        ColumnType::Inet => CqlType::Inet,
        ColumnType::Int => CqlType::Int,
        ColumnType::Smallint => CqlType::Smallint,
        ColumnType::Text => CqlType::Text,
        ColumnType::Time => CqlType::Time,
        ColumnType::Timestamp => CqlType::Timestamp,
        ColumnType::Timeuuid => CqlType::Timeuuid,
        ColumnType::Tinyint => CqlType::Tinyint,
        ColumnType::Uuid => CqlType::Uuid,
        ColumnType::Varint => CqlType::Varint,
        ColumnType::List(element) => CqlType::List(boxed(element)),
        ColumnType::Set(element) => CqlType::Set(boxed(element)),
        ColumnType::Map(key, value) => CqlType::Map(boxed(key), boxed(value)),
        ColumnType::Tuple(types) => CqlType::Tuple(types.iter().map(cql_type).collect()),
        ColumnType::Vector(element, dimensions) => CqlType::Vector(boxed(element), *dimensions),
        ColumnType::Udt(udt) => {
            let fields = udt.fields.iter();
            let fields =
                fields.map(|field| (field.name().to_owned(), cql_type(field.column_type())));
            CqlType::Udt(Arc::new(UdtType {
                keyspace: udt.keyspace.clone(),
                name: udt.name.clone(),
                fields: fields.collect(),
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_keep_their_order_and_spelling() {
        let envelope = Envelope::new(&"ks.t".parse().unwrap());
        let key = [("k\x1f", to_json("k", &CqlType::Text, Some(b"\x1f")).unwrap())];
        let cells = [("a", RawValue::from_string("[1.0E10, 2]".to_owned()).unwrap())];
        let row = envelope.snapshot_row([&key, &[], &cells], 7, Some(-1), None).unwrap();
        assert_eq!(row.key.unwrap(), r#"{"k\u001F":"\u001F"}"#);
        let rest = row.value.strip_prefix(r#"{"op":"r","ts_ms":"#).unwrap();
        let expected = concat!(
            r#","source":{"connector":"helenus","keyspace":"ks","table":"t","snapshot":true,"#,
            r#""generation":7,"ts_ms":-1,"ts_us":-1,"ttl":null,"expiration":null},"#,
            r#""after":{"k\u001F":{"value":"\u001F","deletion_ts":null,"set":true},"#,
            r#""a":{"value":[1.0E10, 2],"deletion_ts":null,"set":true}}}"#,
        );
        assert_eq!(rest.trim_start_matches(char::is_numeric), expected);

        let signal = envelope.signal("drop", None).unwrap().value;
        assert!(signal.ends_with(r#""t","generation":null},"signal":"drop"}"#), "{signal}");
    }
}
