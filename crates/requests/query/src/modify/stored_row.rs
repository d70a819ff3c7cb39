//! Column access to a row fetched by a read-before-write.

use helenus_coordinator::SelectedRows;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::Result;
use helenus_schema::Table;
use helenus_storage::model::{PartitionKey, RowRef, Slice};

use crate::restriction::ColumnRef;
use crate::row::{CurrentRow, RowProjection};

/// The approximate memory for one decoded column, without its value.
const SLOT_BYTES: usize = 64;

/// A stored row together with its partition's static row, or the static row alone.
pub(super) struct StoredRow<'r> {
    shape: RowProjection,
    current: CurrentRow,
    row: &'r [u8],
    pub(super) exists: bool,
}

impl<'r> StoredRow<'r> {
    /// Decodes the primary key and `columns`. All other columns read as null.
    pub(super) fn new(
        table: &Table,
        columns: &[ColumnRef],
        rows: &'r SelectedRows,
        key: &PartitionKey,
        position: Option<&[u8]>,
        meter: &Meter,
    ) -> Result<StoredRow<'r>> {
        meter.allocate(SLOT_BYTES * columns.len() + size_of::<usize>() * table.column_count())?;
        let shape = RowProjection::new(table, columns, &[]);
        let mark = meter.allocated();
        let mut current = CurrentRow::default();
        let partition = rows.partition(table.id, key);
        let static_row = partition.and_then(|partition| partition.static_row.as_deref());
        let parsed_static_row = static_row.map(RowRef::parse).transpose().map_err(storage_error)?;
        let key = PartitionKey { token: key.token, key: Slice::copy(&key.key) };
        current.enter_partition(&shape, &key, parsed_static_row, meter)?;
        let row = position.and_then(|position| partition?.rows.get(position));
        if let (Some(row), Some(position)) = (row, position) {
            let row = RowRef::parse(row).map_err(storage_error)?;
            current.load_row(&shape, position, row, meter)?;
        }
        // Decoding charges only for large rows, but a batch repeats it for each of its statements.
        meter.allocate(current.value_bytes().saturating_sub(meter.allocated() - mark))?;
        meter.charge((static_row.map_or(0, <[u8]>::len) + row.map_or(0, Vec::len)) / 4)?;
        let exists = match position {
            Some(_) => row.is_some(),
            None => static_row.is_some(),
        };
        Ok(StoredRow { shape, current, row: row.map_or(&[], Vec::as_slice), exists })
    }

    pub(super) fn value(&self, column: ColumnRef) -> Option<&[u8]> {
        self.current.value(&self.shape, self.row, column)
    }
}
