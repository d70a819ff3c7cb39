//! Virtual tables, which are computed from live state.
//!
//! Virtual table rows are converted to the storage format, so statements on them are planned and
//! executed like any other.

use std::collections::BTreeMap;

use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::key::clustering::{
    ClusteringReader, KeyColumn, original_key, row as row_position,
};
use cql_lite::types::key::path;
use cql_lite::types::{CqlType, partition_key, serialization};
use helenus_coordinator::PartitionRows;
use helenus_replica::storage_error;
use helenus_schema::system::rows::SchemaSelection;
use helenus_storage::model::{
    Cell, ColumnId, Liveness, PartitionBound, PartitionKey, PositionRange, RowBuilder, Slice,
};
use helenus_storage::{Flow, Partitions, ReadCommand, ReadStatus, Sink};

use helenus_request::error::{Error, Result};
use helenus_schema::{Column, Table};

use super::request::Request;
use super::restriction::decorate_key;
use crate::collection::entries;
use crate::row::key_columns;
use crate::virtual_table::VirtualRow;

/// The cost of computing and sorting the row that describes a column, in nanoseconds.
const SCHEMA_ROW_COST: usize = 1_000;
/// The memory of that row.
const SCHEMA_ROW_BYTES: usize = 384;
/// The row of a table is as large as those of this many columns.
const SCHEMA_ROWS_PER_TABLE: usize = 8;
/// The cost of looking up a table or type by name, in nanoseconds.
const SCHEMA_LOOKUP_COST: usize = 50;

/// Computes the rows of a virtual table in the partitions `keys`, or in all. The result may include
/// rows of other partitions, and rows outside `slices`.
pub(crate) fn virtual_rows(
    request: &Request<'_>,
    table: &Table,
    keys: Option<&[PartitionKey]>,
    slices: &[PositionRange],
) -> Result<Vec<VirtualRow>> {
    let keyspaces: Option<Vec<_>> =
        keys.map(|keys| keys.iter().map(|key| key.key.to_vec()).collect());
    let names = first_clustering_values(table, slices);
    let selection =
        SchemaSelection::new(request.schema, table, keyspaces.as_deref(), names.as_deref());
    let Some(selection) = selection else {
        return request.services.virtual_tables.rows(request.schema, table, keys);
    };
    let lookups = selection.keyspaces.len() * names.as_ref().map_or(0, Vec::len);
    request.meter.charge(SCHEMA_LOOKUP_COST * lookups)?;
    let tables = selection.tables();
    let rows = match table.name.as_str() {
        "columns" => tables.map(|table| table.column_count()).sum(),
        "dropped_columns" => tables.map(|table| table.dropped.len()).sum(),
        "column_masks" => tables.map(|table| table.masks.len()).sum(),
        "indexes" => tables.map(|table| table.indexes.len()).sum(),
        "types" => selection.types().map(|udt| udt.fields.len()).sum(),
        "tables" | "views" => SCHEMA_ROWS_PER_TABLE * tables.count(),
        _ => selection.keyspaces.len(),
    };
    request.meter.charge(SCHEMA_ROW_COST * rows)?;
    request.meter.allocate(SCHEMA_ROW_BYTES * rows)?;
    let state = request.services.metadata.state();
    Ok(selection.rows(state.single_copy_data_center()))
}

/// Returns the values that `slices` allow in the first clustering column, or `None` if a slice
/// allows more than one.
fn first_clustering_values(table: &Table, slices: &[PositionRange]) -> Option<Vec<Vec<u8>>> {
    let column = table.clustering.first()?;
    let column = KeyColumn { ty: &column.ty, descending: column.descending };
    let first_value = |position: &[u8]| {
        let mut reader = ClusteringReader::new(position, None).ok()?;
        let mut value = Vec::new();
        let is_present = !reader.at_end() && reader.next(column, &mut value).ok()?;
        is_present.then_some(value)
    };
    let mut values = Vec::new();
    for slice in slices {
        let value = first_value(&slice.start)?;
        if value != first_value(&slice.end)? {
            return None;
        }
        values.push(value);
    }
    values.dedup();
    Some(values)
}

/// A virtual table's rows in storage order and format, with the resume position.
#[derive(Debug)]
pub(crate) struct VirtualTableRead {
    command: ReadCommand,
    partitions: BTreeMap<PartitionKey, PartitionRows>,
    /// Resume after this partition or, if there is a position, after that row.
    resume_after: Option<(PartitionKey, Option<Slice>)>,
}

impl VirtualTableRead {
    /// Sorts a virtual table's rows. `resume_after` is the end of the previous page.
    pub(crate) fn new(
        table: &Table,
        command: ReadCommand,
        rows: Vec<VirtualRow>,
        resume_after: Option<(PartitionKey, Option<Slice>)>,
    ) -> Result<VirtualTableRead> {
        let mut read = VirtualTableRead { command, partitions: BTreeMap::new(), resume_after };
        read.extend(table, rows)?;
        Ok(read)
    }

    /// Adds rows. Must be called before the first read.
    pub(crate) fn extend(&mut self, table: &Table, rows: Vec<VirtualRow>) -> Result<()> {
        for values in rows {
            let (key, position, static_row, row) = to_storage(table, &values)?;
            let partition = self.partitions.entry(key).or_default();
            if static_row.is_some() {
                partition.static_row = static_row;
            }
            partition.rows.insert(position, row);
        }
        Ok(())
    }

    /// Passes the selected rows to `sink` in one call.
    pub(crate) fn read(&mut self, sink: &mut dyn Sink) -> Result<ReadStatus> {
        self.remove_returned_rows();
        let command = &self.command;
        let selected: Vec<&PartitionKey> = match &command.partitions {
            Partitions::Single(key) => vec![key],
            Partitions::Many(keys) => keys.iter().collect(),
            Partitions::Range { start, end } => {
                let is_in_range = |key: &&PartitionKey| {
                    start.is_before(key.as_ref()) && !PartitionBound::is_before(end, key.as_ref())
                };
                // The last partition of the previous page may be gone.
                let is_unread = |key: &&PartitionKey| {
                    self.resume_after.as_ref().is_none_or(|(last, _)| *key >= last)
                };
                self.partitions.keys().filter(is_in_range).filter(is_unread).collect()
            }
        };
        let resume_key = self.resume_after.as_ref();
        let start_index = resume_key
            .and_then(|(key, _)| selected.iter().position(|selected_key| *selected_key == key));
        for key in selected.into_iter().skip(start_index.unwrap_or(0)) {
            let Some(partition) = self.partitions.get(key) else { continue };
            if partition.emit(key, command, sink)? == Flow::Stop {
                return Ok(ReadStatus::Stopped);
            }
        }
        Ok(ReadStatus::Done)
    }

    /// Reduces the partition in which the previous page ended to its remaining rows.
    fn remove_returned_rows(&mut self) {
        let Some((key, last)) = &self.resume_after else { return };
        let Some(partition) = self.partitions.get_mut(key) else { return };
        let ReadCommand { slices, reversed, .. } = &self.command;
        partition.rows.retain(|position, _| {
            let position = position.as_slice();
            let follows = |last: &[u8]| if *reversed { position < last } else { position > last };
            last.as_deref().is_some_and(follows) && slices.iter().any(|s| s.contains(position))
        });
        if partition.rows.is_empty() {
            partition.static_row = None;
        }
    }
}

type StorageRow = (PartitionKey, Vec<u8>, Option<Vec<u8>>, Vec<u8>);

/// Converts column values to a partition key, position, static row and row.
fn to_storage(table: &Table, values: &[Option<Vec<u8>>]) -> Result<StorageRow> {
    let mut values = values.iter().map(Option::as_deref);
    let mut take_values = |columns: &[Column]| -> Vec<Option<&[u8]>> {
        columns.iter().map(|_| values.next().flatten()).collect()
    };
    let key: Vec<&[u8]> =
        take_values(&table.partition_key).into_iter().map(Option::unwrap_or_default).collect();
    let clustering = take_values(&table.clustering);
    let statics = take_values(&table.statics);
    let regulars = take_values(&table.regulars);
    let key = partition_key::compose(&key).map_err(|error| Error::server(error.to_string()))?;
    let columns = key_columns(table);
    let position = row_position(&columns, &clustering)?;
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(0));
    if let Some(original_key) = original_key(&columns, &clustering) {
        row.original_key(&original_key);
    }
    put_cells(&mut row, &table.regulars, &regulars)?;
    let mut static_row = None;
    if statics.iter().any(Option::is_some) {
        let mut row = RowBuilder::new();
        put_cells(&mut row, &table.statics, &statics)?;
        static_row = Some(row.sort_and_finish().map_err(storage_error)?);
    }
    Ok((decorate_key(&key), position, static_row, row.sort_and_finish().map_err(storage_error)?))
}

fn put_cells(row: &mut RowBuilder, columns: &[Column], values: &[Option<&[u8]>]) -> Result<()> {
    for (column, value) in columns.iter().zip(values) {
        let Some(value) = value else { continue };
        if column.ty.is_multi_cell() {
            put_elements(row, column.id, &column.ty, value)?;
        } else {
            row.cell(Cell::live(column.id, 0, value));
        }
    }
    Ok(())
}

fn put_elements(row: &mut RowBuilder, id: ColumnId, ty: &CqlType, value: &[u8]) -> Result<()> {
    let cell = |value| Cell::live(id, 0, value);
    match ty {
        CqlType::Set(key_type) | CqlType::Map(key_type, _) => {
            for entry in entries(ty, value)? {
                let (key, value) = entry?;
                row.cell(cell(value.unwrap_or_default()).with_path(&path::element(key_type, key)?));
            }
        }
        CqlType::List(_) => {
            for (index, bytes) in serialization::list_elements(value)?.enumerate() {
                let uuid = timeuuid_at(index as i64, [0; 8]);
                row.cell(cell(bytes?).with_path(&path::list(&uuid)?));
            }
        }
        CqlType::Udt(udt) => {
            for (index, field) in serialization::udt_fields(value, udt)?.into_iter().enumerate() {
                let index = u16::try_from(index).unwrap_or(u16::MAX);
                if let Some(bytes) = field {
                    row.cell(cell(bytes).with_path(&path::field(index)));
                }
            }
        }
        _ => {}
    }
    Ok(())
}
