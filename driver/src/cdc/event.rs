//! The events of a change stream.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, ErrorKind, Result};
use crate::schema::Column;
use crate::{ColumnSpec, ColumnType, DeserializeValue, Uuid};

/// A change of a table, or a signal about the whole table.
#[derive(Clone, Debug)]
pub enum Event {
    /// A write or deletion.
    Change(Box<Change>),
    /// The table was truncated: discard all changes of generations below this one.
    Truncate {
        /// The new generation.
        generation: i64,
    },
    /// The table was dropped or its CDC was disabled, and unread changes are gone. The stream waits
    /// for a new log of the same name, and reads it from the beginning.
    Dropped,
    /// The table received data that the log does not describe, as in a restore. To keep a copy
    /// complete, call [`ChangeStream::rewind`](super::ChangeStream::rewind) and scan the table.
    Resync,
}

/// The place of an event in a log. Its text form is `STREAM:OFFSET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The `cdc$stream_id`.
    pub stream: Uuid,
    /// The `cdc$offset` of the event's first row.
    pub offset: i64,
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.stream, self.offset)
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid =
            || Error::new(ErrorKind::Invalid, "expected a stream id, a colon and an offset");
        let (stream, offset) = text.split_once(':').ok_or_else(invalid)?;
        let stream = stream.parse().map_err(|_| invalid())?;
        let offset = offset.parse().map_err(|_| invalid())?;
        Ok(Location { stream, offset })
    }
}

/// A write or deletion with a single timestamp and TTL. One statement may produce several.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Change {
    /// Identifies the change. A duplicate has the same id.
    pub id: Uuid,
    /// Where the change was read. A duplicate has another location.
    pub location: Location,
    /// Increases with every `TRUNCATE`.
    pub generation: i64,
    /// Whether an [`Event::Truncate`] that was already delivered has removed this change.
    pub is_truncated: bool,
    /// The write timestamp of every cell and deletion, in microseconds.
    pub timestamp: i64,
    /// The TTL of the written cells, in seconds.
    pub ttl: Option<i64>,
    /// The Unix time in seconds at which the written cells expire.
    pub expiration: Option<i64>,
    /// The position among the changes that one write made to the partition, from 0.
    pub batch_seq_no: i32,
    /// Whether this is the last of those changes.
    pub is_end_of_batch: bool,
    /// The kind of write or deletion.
    pub operation: Operation,
    /// The partition key columns.
    pub partition_key: Vec<Value>,
    /// The clustering columns. Empty for static columns, and for range and partition deletions.
    pub clustering: Vec<Value>,
    /// The columns that an insert or update touched.
    pub cells: Vec<Cell>,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug)]
pub enum Operation {
    /// Writes cells, and makes the row exist even without them.
    Insert,
    /// Writes or deletes cells.
    Update,
    /// Deletes a row.
    DeleteRow,
    /// Deletes the rows between two bounds, which are in clustering order.
    DeleteRange {
        /// The first bound.
        start: Bound,
        /// The last bound.
        end: Bound,
    },
    /// Deletes a partition, including its static columns.
    DeletePartition,
}

/// One end of a range of rows.
#[derive(Clone, Debug)]
pub struct Bound {
    /// A prefix of the clustering columns. Empty if the range is unbounded at this end.
    pub prefix: Vec<Value>,
    /// Whether rows with this prefix are in the range.
    pub is_inclusive: bool,
}

/// The change of one column.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Cell {
    /// The column of the base table.
    pub column: Arc<Column>,
    /// Whether the column is a non-frozen collection or UDT.
    pub is_multi_cell: bool,
    /// The written value. For a multi-cell column, only the written elements or fields.
    ///
    /// A non-frozen list is a map from element id (`timeuuid`, in list order) to value. A counter
    /// is a map from shard id to `(clock, value)`: keep the highest clock per shard, and sum.
    pub value: Option<Value>,
    /// Whether the column was deleted. For a multi-cell column, this covers the elements with
    /// timestamps *below* that of the change.
    pub is_deleted: bool,
    /// The set of removed set elements, map keys, list element ids or UDT field indexes.
    pub deleted_elements: Option<Value>,
}

/// A serialized value. It keeps the page that it was read from, of about 1 MiB, in memory.
#[derive(Clone, Debug)]
pub struct Value {
    pub(super) spec: Arc<ColumnSpec>,
    pub(super) bytes: Option<Bytes>,
}

impl Value {
    /// Returns the name of the value's column in the log.
    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.name()
    }

    /// Returns the type.
    #[must_use]
    pub fn column_type(&self) -> &ColumnType {
        self.spec.column_type()
    }

    /// Returns the native protocol encoding, or `None` for a key that is masked as null.
    #[must_use]
    pub fn as_bytes(&self) -> Option<&[u8]> {
        self.bytes.as_deref()
    }

    /// Deserializes the value. [`CqlValue`](crate::value::CqlValue) accepts every type.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the value is not a `T`.
    pub fn get<'a, T: DeserializeValue<'a>>(&'a self) -> Result<T> {
        let ty = self.column_type();
        let value = T::check_type(ty).and_then(|()| T::deserialize_value(ty, self.as_bytes()));
        value.map_err(|error| Error::mismatch(error.reading::<T>(&self.spec)))
    }
}
