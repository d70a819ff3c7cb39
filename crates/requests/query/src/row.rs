//! Decodes a read's current row into the column values that a statement needs.
//!
//! Single-cell values are borrowed from storage. Multi-cell, static and clustering values are
//! assembled in buffers that are reused across rows, and charged to the request if the row is large.

use std::ops::{Deref, DerefMut};

use cql_lite::types::cost;
use cql_lite::types::key::clustering::{ClusteringReader, KeyColumn};
use cql_lite::types::key::path;
use cql_lite::types::serialization::put_length_prefixed;
use cql_lite::types::{CqlType, partition_key};
use helenus_platform::codec::Put;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_storage::model::{
    Cell, CellKind, ColumnId, ColumnSet, Entry, LARGE_ROW_BYTES, PartitionKey, RowRef, counter,
};

use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

use super::restriction::ColumnRef;

/// Returns the clustering columns of `table`, as the encoding of positions describes them.
pub(crate) fn key_columns(table: &Table) -> Vec<KeyColumn<'_>> {
    let columns = table.clustering.iter();
    columns.map(|column| KeyColumn { ty: &column.ty, descending: column.descending }).collect()
}

/// A static or regular column that a statement needs.
#[derive(Debug, Clone)]
struct ColumnSlot {
    id: ColumnId,
    ty: CqlType,
    /// Whether the statement selects the column's timestamps or TTLs.
    needs_cell_metadata: bool,
}

/// The columns that a statement needs, in storage order.
#[derive(Debug, Clone, Default)]
pub(crate) struct RowProjection {
    partition_key_len: usize,
    clustering: Vec<(CqlType, bool)>,
    statics: Vec<ColumnSlot>,
    regulars: Vec<ColumnSlot>,
    /// Maps a column's index in the table to its slot, or to `usize::MAX` if it is not needed.
    static_slots: Vec<usize>,
    regular_slots: Vec<usize>,
    /// The columns to request from storage.
    pub(crate) column_set: ColumnSet,
}

impl RowProjection {
    /// Creates the projection for `columns`. `metadata_columns` lists those whose timestamps or
    /// TTLs are selected.
    pub(crate) fn new(
        table: &Table,
        columns: &[ColumnRef],
        metadata_columns: &[ColumnRef],
    ) -> RowProjection {
        let sorted = |columns: &[ColumnRef]| {
            let mut sorted = columns.to_vec();
            sorted.sort();
            sorted
        };
        let columns = sorted(columns);
        let metadata_columns = sorted(metadata_columns);
        let build_slots = |kind: ColumnKind, list: &[Column]| {
            let is_needed =
                |index: usize| columns.binary_search(&ColumnRef { kind, index }).is_ok();
            let mut selected: Vec<(usize, &Column)> =
                list.iter().enumerate().filter(|(index, _)| is_needed(*index)).collect();
            selected.sort_by_key(|(_, column)| column.id);
            let mut slots = vec![usize::MAX; list.len()];
            for (slot, (index, _)) in selected.iter().enumerate() {
                slots[*index] = slot;
            }
            let slot = |(index, column): &(usize, &Column)| ColumnSlot {
                id: column.id,
                ty: column.ty.clone(),
                needs_cell_metadata: metadata_columns
                    .binary_search(&ColumnRef { kind, index: *index })
                    .is_ok(),
            };
            (selected.iter().map(slot).collect::<Vec<ColumnSlot>>(), slots)
        };
        let (statics, static_slots) = build_slots(ColumnKind::Static, &table.statics);
        let (regulars, regular_slots) = build_slots(ColumnKind::Regular, &table.regulars);
        let clustering = table.clustering.iter().map(|c| (c.ty.clone(), c.descending)).collect();
        let column_set = ColumnSet::new(statics.iter().chain(&regulars).map(|slot| slot.id));
        RowProjection {
            column_set,
            partition_key_len: table.partition_key.len(),
            clustering,
            statics,
            regulars,
            static_slots,
            regular_slots,
        }
    }

    fn slot(&self, column: ColumnRef) -> usize {
        let slots = match column.kind {
            ColumnKind::Static => &self.static_slots,
            _ => &self.regular_slots,
        };
        slots.get(column.index).copied().unwrap_or(usize::MAX)
    }
}

/// The location of a column value, as offset and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ValueLocation {
    Absent,
    /// In the encoded row.
    Row(u32, u32),
    /// In the buffer of assembled values.
    Assembled(u32, u32),
}

/// The write timestamp and expiry of a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CellMetadata {
    /// The write timestamp, in microseconds.
    pub(crate) timestamp: i64,
    /// The expiry in seconds since the Unix epoch, or `i64::MAX` if the cell has no TTL.
    pub(crate) expiry: i64,
}

impl CellMetadata {
    /// Placeholder for a UDT field that has no cell.
    pub(crate) const NONE: CellMetadata = CellMetadata { timestamp: i64::MIN, expiry: i64::MAX };
}

/// The column values of one row or static row.
#[derive(Debug, Clone, Default)]
struct DecodedCells {
    locations: Vec<ValueLocation>,
    assembled: Vec<u8>,
    /// For each slot that needs them, one entry per cell or UDT field.
    cell_metadata: Vec<Vec<CellMetadata>>,
}

/// The decoded row at a read's current position.
#[derive(Debug, Clone, Default)]
pub(crate) struct CurrentRow {
    key: Vec<u8>,
    key_components: Vec<(u32, u32)>,
    clustering: Vec<Option<(u32, u32)>>,
    clustering_bytes: Vec<u8>,
    statics: DecodedCells,
    regulars: DecodedCells,
}

/// The lengths of a map entry's key and value, and the map's element count.
const ELEMENT_OVERHEAD_BYTES: usize = 12;

/// Buffers larger than this are not reused by the next statement.
const POOLED_BYTES_MAX: usize = 16 << 10;

thread_local! {
    /// The buffers of the last statement that finished on this thread.
    static POOLED_ROW: std::cell::Cell<Option<Box<CurrentRow>>> =
        const { std::cell::Cell::new(None) };
}

/// A [`CurrentRow`] whose buffers return to a thread-local pool on drop. Most statements read one
/// row, so allocating would cost as much as decoding. It is boxed because its owner moves often,
/// and `None` only while it is dropped.
pub(crate) struct PooledRow(Option<Box<CurrentRow>>);

impl Default for PooledRow {
    /// Returns an empty row, reusing this thread's pooled buffers.
    fn default() -> PooledRow {
        // The thread-local is unavailable during thread teardown.
        let pooled = POOLED_ROW.try_with(std::cell::Cell::take).ok().flatten();
        PooledRow(Some(pooled.unwrap_or_default()))
    }
}

impl Deref for PooledRow {
    type Target = CurrentRow;

    fn deref(&self) -> &CurrentRow {
        self.0.as_deref().unwrap_or_else(|| unreachable!("the row is not being dropped"))
    }
}

impl DerefMut for PooledRow {
    fn deref_mut(&mut self) -> &mut CurrentRow {
        self.0.as_deref_mut().unwrap_or_else(|| unreachable!("the row is not being dropped"))
    }
}

impl Drop for PooledRow {
    fn drop(&mut self) {
        if let Some(mut row) = self.0.take()
            && row.capacity() <= POOLED_BYTES_MAX
        {
            row.reset();
            // The thread-local is unavailable during thread teardown.
            let _ = POOLED_ROW.try_with(|pooled| pooled.set(Some(row)));
        }
    }
}

fn span(start: usize, length: usize) -> (u32, u32) {
    // Rows and keys are far below 4 GiB: a mutation's size is bounded.
    (start as u32, length as u32)
}

fn slice(bytes: &[u8], (start, length): (u32, u32)) -> &[u8] {
    let start = start as usize;
    bytes.get(start..start + length as usize).unwrap_or_default()
}

impl CurrentRow {
    /// Clears the row but retains its buffers.
    fn reset(&mut self) {
        self.key.clear();
        self.key_components.clear();
        self.clustering.clear();
        self.clustering_bytes.clear();
        self.statics.clear(0);
        self.regulars.clear(0);
    }

    /// Returns the approximate size of the buffers, in bytes.
    fn capacity(&self) -> usize {
        let spans = self.key_components.capacity() + self.clustering.capacity();
        let bytes = self.key.capacity() + self.clustering_bytes.capacity();
        bytes + spans * 8 + self.statics.capacity() + self.regulars.capacity()
    }

    /// Returns the size of the buffers for assembled values, in bytes.
    pub(crate) fn value_bytes(&self) -> usize {
        self.statics.assembled.capacity() + self.regulars.assembled.capacity()
    }

    /// Moves to a new partition.
    pub(crate) fn enter_partition(
        &mut self,
        projection: &RowProjection,
        key: &PartitionKey,
        static_row: Option<RowRef<'_>>,
        meter: &Meter,
    ) -> Result<()> {
        self.key.clear();
        self.key.extend_from_slice(&key.key);
        self.key_components.clear();
        if projection.partition_key_len == 1 {
            self.key_components.push(span(0, self.key.len()));
        } else {
            let components = partition_key::split(&self.key, projection.partition_key_len)
                .map_err(|error| Error::server(error.to_string()))?;
            let base = self.key.as_ptr() as usize;
            let component_span =
                |component: &&[u8]| span(component.as_ptr() as usize - base, component.len());
            self.key_components.extend(components.iter().map(component_span));
        }
        self.statics.clear(projection.statics.len());
        if let Some(row) = static_row {
            if row.bytes().len() >= LARGE_ROW_BYTES {
                self.statics.reserve(&projection.statics, row, |_| true, meter)?;
            }
            self.statics.decode(&projection.statics, row, meter)?;
            // The static row does not outlive the sink's callback.
            self.statics.copy_borrowed_values(row);
        }
        self.clear_row(projection);
        Ok(())
    }

    /// Sets the clustering and regular columns to null.
    pub(crate) fn clear_row(&mut self, projection: &RowProjection) {
        self.clustering.clear();
        self.clustering.resize(projection.clustering.len(), None);
        self.clustering_bytes.clear();
        self.regulars.clear(projection.regulars.len());
    }

    /// Decodes the next row of the partition.
    pub(crate) fn load_row(
        &mut self,
        projection: &RowProjection,
        position: &[u8],
        row: RowRef<'_>,
        meter: &Meter,
    ) -> Result<()> {
        self.clustering.clear();
        self.clustering_bytes.clear();
        if !projection.clustering.is_empty() {
            let mut reader = ClusteringReader::new(position, row.original_key())?;
            for (ty, descending) in &projection.clustering {
                if !cost::has_plain_order(ty) {
                    meter.charge(cost::key(ty, position.len()) / 2)?;
                }
                let start = self.clustering_bytes.len();
                let column = KeyColumn { ty, descending: *descending };
                let is_present = reader.next(column, &mut self.clustering_bytes)?;
                let length = self.clustering_bytes.len() - start;
                self.clustering.push(is_present.then(|| span(start, length)));
            }
        }
        self.load_cells(projection, row, meter)
    }

    /// Like [`Self::load_row`], but leaves the clustering columns unchanged.
    #[inline]
    pub(crate) fn load_cells(
        &mut self,
        projection: &RowProjection,
        row: RowRef<'_>,
        meter: &Meter,
    ) -> Result<()> {
        self.regulars.clear(projection.regulars.len());
        if row.bytes().len() >= LARGE_ROW_BYTES {
            self.regulars.reserve(&projection.regulars, row, CqlType::is_multi_cell, meter)?;
        }
        self.regulars.decode(&projection.regulars, row, meter)
    }

    /// Returns a column's value. `row` must be the encoded row that was last loaded.
    #[inline]
    pub(crate) fn value<'a>(
        &'a self,
        projection: &RowProjection,
        row: &'a [u8],
        column: ColumnRef,
    ) -> Option<&'a [u8]> {
        match column.kind {
            ColumnKind::PartitionKey => {
                self.key_components.get(column.index).map(|location| slice(&self.key, *location))
            }
            ColumnKind::Clustering => {
                let location = self.clustering.get(column.index).copied().flatten();
                location.map(|location| slice(&self.clustering_bytes, location))
            }
            ColumnKind::Static => self.statics.value(&[], projection.slot(column)),
            ColumnKind::Regular => self.regulars.value(row, projection.slot(column)),
        }
    }

    /// Returns the timestamps and expiries of a column's cells.
    pub(crate) fn cell_metadata(
        &self,
        projection: &RowProjection,
        column: ColumnRef,
    ) -> &[CellMetadata] {
        let cells = match column.kind {
            ColumnKind::Static => &self.statics,
            _ => &self.regulars,
        };
        cells.cell_metadata.get(projection.slot(column)).map_or(&[], Vec::as_slice)
    }
}

impl DecodedCells {
    fn capacity(&self) -> usize {
        let metadata = self.cell_metadata.iter();
        let metadata_bytes: usize = metadata.map(|cells| 24 + cells.capacity() * 16).sum();
        self.locations.capacity() * 12 + self.assembled.capacity() + metadata_bytes
    }

    fn clear(&mut self, slots: usize) {
        self.locations.clear();
        self.locations.resize(slots, ValueLocation::Absent);
        self.assembled.clear();
        self.cell_metadata.iter_mut().for_each(Vec::clear);
    }

    #[inline]
    fn value<'a>(&'a self, row: &'a [u8], slot: usize) -> Option<&'a [u8]> {
        match self.locations.get(slot)? {
            ValueLocation::Absent => None,
            ValueLocation::Row(start, length) => Some(slice(row, (*start, *length))),
            ValueLocation::Assembled(start, length) => {
                Some(slice(&self.assembled, (*start, *length)))
            }
        }
    }

    /// Charges `meter` for the values of a large row whose type `is_copied`, and makes room for them.
    #[cold]
    fn reserve(
        &mut self,
        slots: &[ColumnSlot],
        row: RowRef<'_>,
        is_copied: fn(&CqlType) -> bool,
        meter: &Meter,
    ) -> Result<()> {
        let mut bytes = 0;
        for entry in row.entries() {
            let Entry::Cell(cell) = entry.map_err(storage_error)? else { continue };
            let index = slots.binary_search_by_key(&cell.column, |slot| slot.id);
            let Some(slot) = index.ok().and_then(|index| slots.get(index)) else { continue };
            if is_copied(&slot.ty) {
                bytes += ELEMENT_OVERHEAD_BYTES + cell.value.len();
                bytes += cell.original_path.or(cell.path).map_or(0, <[u8]>::len);
            }
        }
        if bytes > self.assembled.capacity() {
            meter.allocate(bytes - self.assembled.capacity())?;
            self.assembled = Vec::with_capacity(bytes);
        }
        Ok(())
    }

    fn copy_borrowed_values(&mut self, row: RowRef<'_>) {
        for location in &mut self.locations {
            if let ValueLocation::Row(start, length) = *location {
                *location = ValueLocation::Assembled(self.assembled.len() as u32, length);
                self.assembled.put_bytes(slice(row.bytes(), (start, length)));
            }
        }
    }

    /// Decodes a row. Cells and slots are both sorted by column id.
    fn decode(&mut self, slots: &[ColumnSlot], row: RowRef<'_>, meter: &Meter) -> Result<()> {
        let base = row.bytes().as_ptr() as usize;
        let mut index = 0;
        // The value being assembled for the slot at `index`.
        let mut collection: Option<CollectionAssembler> = None;
        for entry in row.entries() {
            let Entry::Cell(cell) = entry.map_err(storage_error)? else { continue };
            while let Some(slot) = slots.get(index).filter(|slot| slot.id < cell.column) {
                self.end_collection(index, slot, &mut collection);
                index += 1;
            }
            let Some(slot) = slots.get(index) else { break };
            if cell.column != slot.id || cell.is_tombstone() {
                continue;
            }
            if slot.needs_cell_metadata {
                if let (CqlType::Udt(_), Some(path)) = (&slot.ty, cell.path) {
                    self.pad_metadata(index, usize::from(path::decode_field(path)?));
                }
                let metadata = CellMetadata { timestamp: cell.timestamp, expiry: cell.expiry() };
                self.metadata_mut(index).push(metadata);
            }
            if slot.ty.is_multi_cell() {
                if let (CqlType::Set(key) | CqlType::Map(key, _), Some(path)) =
                    (&slot.ty, cell.path)
                    && !cost::has_plain_order(key)
                {
                    meter.charge(cost::key(key, path.len()) / 2)?;
                }
                let assembler = collection.get_or_insert_with(|| {
                    CollectionAssembler::begin(&mut self.assembled, &slot.ty)
                });
                assembler.push(&mut self.assembled, &slot.ty, &cell)?;
            } else if cell.kind == CellKind::Counter {
                let start = self.assembled.len();
                self.assembled.put_i64_be(counter::total(cell.value).map_err(storage_error)?);
                self.set_location(index, ValueLocation::Assembled(start as u32, 8));
            } else {
                let start = cell.value.as_ptr() as usize - base;
                let (start, length) = span(start, cell.value.len());
                self.set_location(index, ValueLocation::Row(start, length));
            }
        }
        if let Some(slot) = slots.get(index) {
            self.end_collection(index, slot, &mut collection);
        }
        Ok(())
    }

    #[inline]
    fn end_collection(
        &mut self,
        index: usize,
        slot: &ColumnSlot,
        collection: &mut Option<CollectionAssembler>,
    ) {
        if let Some(collection) = collection.take() {
            if let (true, CqlType::Udt(udt)) = (slot.needs_cell_metadata, &slot.ty) {
                self.pad_metadata(index, udt.fields.len());
            }
            let (start, length) = collection.end(&mut self.assembled, &slot.ty);
            self.set_location(index, ValueLocation::Assembled(start, length));
        }
    }

    fn set_location(&mut self, slot: usize, location: ValueLocation) {
        if let Some(target) = self.locations.get_mut(slot) {
            *target = location;
        }
    }

    /// Pads a slot to `count` entries with placeholders for missing UDT fields.
    fn pad_metadata(&mut self, slot: usize, count: usize) {
        let metadata = self.metadata_mut(slot);
        metadata.resize(count.max(metadata.len()), CellMetadata::NONE);
    }

    fn metadata_mut(&mut self, slot: usize) -> &mut Vec<CellMetadata> {
        if self.cell_metadata.len() <= slot {
            self.cell_metadata.resize_with(slot + 1, Vec::new);
        }
        #[expect(clippy::indexing_slicing, reason = "resized just above")]
        &mut self.cell_metadata[slot]
    }
}

/// Assembles a multi-cell value at the end of a buffer.
struct CollectionAssembler {
    start: usize,
    count: u32,
    /// The index of the next UDT field.
    next_field: u16,
}

impl CollectionAssembler {
    fn begin(out: &mut Vec<u8>, ty: &CqlType) -> CollectionAssembler {
        let start = out.len();
        if !matches!(ty, CqlType::Udt(_)) {
            out.put_i32_be(0);
        }
        CollectionAssembler { start, count: 0, next_field: 0 }
    }

    fn push(&mut self, out: &mut Vec<u8>, ty: &CqlType, cell: &Cell<'_>) -> Result<()> {
        let Some(path) = cell.path else {
            return Err(Error::server("collection cell has no path"));
        };
        self.count += 1;
        match ty {
            CqlType::List(_) => put_length_prefixed(out, Some(cell.value)),
            CqlType::Set(element) => put_element(out, element, path, cell.original_path)?,
            CqlType::Map(key, _) => {
                put_element(out, key, path, cell.original_path)?;
                put_length_prefixed(out, Some(cell.value));
            }
            CqlType::Udt(_) => {
                let field = path::decode_field(path)?;
                while self.next_field < field {
                    out.put_i32_be(-1);
                    self.next_field += 1;
                }
                put_length_prefixed(out, Some(cell.value));
                self.next_field = field.saturating_add(1);
            }
            _ => {}
        }
        Ok(())
    }

    fn end(self, out: &mut Vec<u8>, ty: &CqlType) -> (u32, u32) {
        if let CqlType::Udt(udt) = ty {
            for _ in usize::from(self.next_field)..udt.fields.len() {
                out.put_i32_be(-1);
            }
        } else {
            patch_count(out, self.start, self.count);
        }
        span(self.start, out.len() - self.start)
    }
}

fn put_element(
    out: &mut Vec<u8>,
    ty: &CqlType,
    path: &[u8],
    original_key: Option<&[u8]>,
) -> Result<()> {
    let start = out.len();
    out.put_i32_be(0);
    path::decode_element(ty, path, original_key, out)?;
    let length = out.len() - start - 4;
    patch_count(out, start, length as u32);
    Ok(())
}

fn patch_count(out: &mut [u8], offset: usize, count: u32) {
    if let Some(target) = out.get_mut(offset..offset + 4) {
        target.copy_from_slice(&count.to_be_bytes());
    }
}
