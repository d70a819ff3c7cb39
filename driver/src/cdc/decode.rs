//! Decodes the rows of a log table.

use std::sync::Arc;

use bytes::Bytes;

use super::event::{Bound, Cell, Change, Event, Location, Operation, Value};
use crate::codec::RowReader;
use crate::error::{Error, ErrorKind, Result};
use crate::rows::Rows;
use crate::schema::{Column, ColumnKind};
use crate::value::CqlValue;
use crate::{ColumnSpec, DeserializeValue, Uuid};

const UPDATE: i8 = 1;
const INSERT: i8 = 2;
const DELETE_ROW: i8 = 3;
const DELETE_PARTITION: i8 = 4;
const START_INCLUSIVE: i8 = 5;
const START_EXCLUSIVE: i8 = 6;
const END_INCLUSIVE: i8 = 7;
const END_EXCLUSIVE: i8 = 8;
const TRUNCATE: i8 = 16;
const RESYNC: i8 = 17;
/// An error message shows this many characters of each key column.
const KEY_CHARS_MAX: usize = 200;

pub(super) fn is_range_end(operation: i8) -> bool {
    matches!(operation, END_INCLUSIVE | END_EXCLUSIVE)
}

/// An event and its place in the log.
pub(super) struct Entry {
    pub(super) stream: Uuid,
    /// The offset after the event's last row.
    pub(super) next_offset: i64,
    pub(super) generation: i64,
    pub(super) timestamp: i64,
    pub(super) content: Content,
}

pub(super) enum Content {
    Event(Event),
    /// The entry only skips expired rows.
    Expired,
    /// The rows from `offset` on are not a known event.
    Undecodable {
        offset: i64,
        reason: String,
    },
}

/// The cells of one row, in the order of [`Layout::specs`].
type Row = Vec<Option<Bytes>>;

struct CellLayout {
    column: Arc<Column>,
    value: usize,
    deleted: usize,
    deleted_elements: Option<usize>,
}

/// The positions of the columns in a result of `SELECT *` from a log.
pub(super) struct Layout {
    specs: Vec<Arc<ColumnSpec>>,
    offset: usize,
    id: usize,
    operation: usize,
    timestamp: usize,
    ttl: usize,
    expiration: usize,
    generation: usize,
    batch_seq_no: usize,
    end_of_batch: usize,
    partition_key: Vec<usize>,
    clustering: Vec<usize>,
    cells: Vec<CellLayout>,
}

/// The rows of one stream.
pub(super) struct LogRows {
    pub(super) layout: Arc<Layout>,
    /// The offset of the first row.
    pub(super) first_offset: i64,
    pub(super) rows: Vec<Row>,
}

impl Layout {
    /// Matches a result with the base table's `columns`. Returns `None` if they are from different
    /// versions of the schema.
    pub(super) fn new(specs: &[ColumnSpec], columns: Vec<Column>) -> Option<Self> {
        let find = |name: &str| specs.iter().position(|spec| spec.name() == name);
        let mut layout = Layout {
            specs: specs.iter().map(|spec| Arc::new(spec.clone())).collect(),
            offset: find("cdc$offset")?,
            id: find("cdc$id")?,
            operation: find("cdc$operation")?,
            timestamp: find("cdc$timestamp")?,
            ttl: find("cdc$ttl")?,
            expiration: find("cdc$expiration")?,
            generation: find("cdc$generation")?,
            batch_seq_no: find("cdc$batch_seq_no")?,
            end_of_batch: find("cdc$end_of_batch")?,
            partition_key: Vec::new(),
            clustering: Vec::new(),
            cells: Vec::new(),
        };
        if specs.iter().filter(|spec| !spec.name().starts_with("cdc$")).count() != columns.len() {
            return None;
        }
        for column in columns {
            let value = find(&column.name)?;
            match column.kind {
                ColumnKind::PartitionKey => layout.partition_key.push(value),
                ColumnKind::Clustering => layout.clustering.push(value),
                ColumnKind::Static | ColumnKind::Regular => layout.cells.push(CellLayout {
                    value,
                    deleted: find(&format!("cdc$deleted_{}", column.name))?,
                    deleted_elements: find(&format!("cdc$deleted_elements_{}", column.name)),
                    column: Arc::new(column),
                }),
            }
        }
        Some(layout)
    }

    pub(super) fn matches(&self, specs: &[ColumnSpec]) -> bool {
        self.specs.iter().map(|spec| &**spec).eq(specs)
    }

    fn value(&self, row: &Row, index: usize) -> Value {
        Value { spec: self.specs[index].clone(), bytes: row[index].clone() }
    }

    fn get<T: for<'a> DeserializeValue<'a>>(&self, row: &Row, index: usize) -> Result<T> {
        self.value(row, index).get()
    }

    fn clustering(&self, row: &Row) -> Vec<Value> {
        let length = self.clustering.iter().rposition(|&index| row[index].is_some());
        let prefix = &self.clustering[..length.map_or(0, |last| last + 1)];
        prefix.iter().map(|&index| self.value(row, index)).collect()
    }

    fn cells(&self, row: &Row) -> Vec<Cell> {
        let non_null = |index: usize| row[index].is_some().then(|| self.value(row, index));
        let cells = self.cells.iter().filter_map(|cell| {
            let value = non_null(cell.value);
            let deleted_elements = cell.deleted_elements.and_then(non_null);
            let is_deleted = row[cell.deleted].as_deref() == Some(&[1]);
            (value.is_some() || is_deleted || deleted_elements.is_some()).then(|| Cell {
                column: cell.column.clone(),
                is_multi_cell: cell.deleted_elements.is_some(),
                value,
                is_deleted,
                deleted_elements,
            })
        });
        cells.collect()
    }

    /// Describes the partition key of `row`, for an error message.
    fn describe_key(&self, row: &Row) -> String {
        let describe = |&index: &usize| {
            let value = self.get::<CqlValue>(row, index).map_or("?".to_owned(), |v| v.to_string());
            format!("{} = {value:.KEY_CHARS_MAX$}", self.specs[index].name())
        };
        self.partition_key.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Decodes the event that starts at `row`. A range deletion takes its end from `next_row`.
    fn entry(&self, stream: Uuid, row: &Row, next_row: Option<&Row>) -> Result<Entry> {
        let offset: i64 = self.get(row, self.offset)?;
        let code: i8 = self.get(row, self.operation)?;
        let generation = self.get(row, self.generation)?;
        let timestamp = self.get::<Option<i64>>(row, self.timestamp)?.unwrap_or_default();
        let entry = |rows: i64, event| {
            let content = Content::Event(event);
            Ok(Entry { stream, next_offset: offset + rows, generation, timestamp, content })
        };
        let unexpected = || {
            let message = format!(
                "unexpected cdc$operation {code}; the driver may be older than the cluster"
            );
            Error::new(ErrorKind::Mismatch, message)
        };
        let mut range_end = None;
        let operation = match code {
            TRUNCATE => return entry(1, Event::Truncate { generation }),
            RESYNC => return entry(1, Event::Resync),
            UPDATE => Operation::Update,
            INSERT => Operation::Insert,
            DELETE_ROW => Operation::DeleteRow,
            DELETE_PARTITION => Operation::DeletePartition,
            START_INCLUSIVE | START_EXCLUSIVE => {
                let end = *range_end.insert(next_row.ok_or_else(unexpected)?);
                let end_code = self.get(end, self.operation)?;
                if !is_range_end(end_code) {
                    return Err(unexpected());
                }
                let bound =
                    |row, is_inclusive| Bound { prefix: self.clustering(row), is_inclusive };
                Operation::DeleteRange {
                    start: bound(row, code == START_INCLUSIVE),
                    end: bound(end, end_code == END_INCLUSIVE),
                }
            }
            _ => return Err(unexpected()),
        };
        let change = Change {
            id: self.get(row, self.id)?,
            location: Location { stream, offset },
            generation,
            is_truncated: false,
            timestamp,
            ttl: self.get(row, self.ttl)?,
            expiration: self.get(row, self.expiration)?,
            batch_seq_no: self.get(row, self.batch_seq_no)?,
            is_end_of_batch: range_end.unwrap_or(row)[self.end_of_batch].as_deref() == Some(&[1]),
            operation,
            partition_key: self.partition_key.iter().map(|&index| self.value(row, index)).collect(),
            clustering: if range_end.is_some() { Vec::new() } else { self.clustering(row) },
            cells: self.cells(row),
        };
        entry(1 + i64::from(range_end.is_some()), Event::Change(Box::new(change)))
    }
}

impl LogRows {
    /// Appends the rows of `page` for as long as their offsets are consecutive from `first_offset`.
    /// Returns their number.
    pub(super) fn extend(&mut self, page: &Rows, first_offset: i64) -> Result<usize> {
        let length = self.rows.len();
        let mut offset = first_offset;
        'pages: for body in page.bodies() {
            let mut cells = &body.cells[..];
            for _ in 0..body.count {
                let mut reader = RowReader::new(&body.columns, cells);
                let mut row = Row::with_capacity(body.columns.len());
                while reader.peek().is_some() {
                    let (_, bytes) = reader.read_bytes().map_err(Error::mismatch)?;
                    row.push(bytes.map(|bytes| body.cells.slice_ref(bytes)));
                }
                cells = reader.finish().map_err(Error::mismatch)?;
                if self.layout.get::<i64>(&row, self.layout.offset)? != offset {
                    break 'pages;
                }
                self.rows.push(row);
                offset += 1;
            }
        }
        Ok(self.rows.len() - length)
    }

    /// Returns whether the last row starts a range deletion.
    pub(super) fn lacks_range_end(&self) -> bool {
        let code = self.rows.last().map(|row| self.layout.get(row, self.layout.operation));
        matches!(code, Some(Ok(START_INCLUSIVE | START_EXCLUSIVE)))
    }

    /// Decodes the rows. One that cannot be decoded does not affect the others.
    pub(super) fn entries(&self, stream: Uuid) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(self.rows.len());
        let mut offset = self.first_offset;
        while let Some([row, rest @ ..]) = self.rows.get((offset - self.first_offset) as usize..) {
            let entry = self.layout.entry(stream, row, rest.first()).unwrap_or_else(|error| {
                let key = self.layout.describe_key(row);
                let reason = format!("cannot decode the row with the key {key}: {error}");
                // These sort keys put the entry after those of the other streams.
                Entry {
                    stream,
                    next_offset: offset + 1,
                    generation: i64::MAX,
                    timestamp: i64::MAX,
                    content: Content::Undecodable { offset, reason },
                }
            });
            offset = entry.next_offset;
            entries.push(entry);
        }
        entries
    }
}
