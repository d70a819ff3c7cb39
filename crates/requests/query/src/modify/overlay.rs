//! Combines the statements of a transaction that write the same partition.
//!
//! They share one timestamp, so storage would let a deletion win against a later statement, and the
//! greater of two values against the later one. An [`Overlay`] removes what a later statement
//! replaces, and moves all deletions one microsecond back, where they only cover stored data.

use std::collections::BTreeMap;
use std::ops::Bound;

use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::Result;
use helenus_storage::model::mutation::TableUpdateBuilder;
use helenus_storage::model::{
    Cell, CellKind, ColumnId, Deletion, Entry, Liveness, PositionRange, RowBuilder, RowRef, Slice,
    TableUpdateRef,
};

/// The memory of a decoded row or cell, apart from its key and value.
const ENTRY_BYTES: usize = 256;

/// The net effect of a sequence of statements on one partition of a table.
pub(super) struct Overlay {
    /// The timestamp of the statements, in microseconds.
    timestamp: i64,
    /// Deletes the stored data, but nothing that the statements write.
    deletion: Deletion,
    is_partition_deleted: bool,
    deleted_ranges: Vec<PositionRange>,
    static_row: Option<RowOverlay>,
    /// The rows, by position.
    rows: BTreeMap<Vec<u8>, RowOverlay>,
}

#[derive(Default)]
struct RowOverlay {
    original_key: Option<Vec<u8>>,
    liveness: Option<Liveness>,
    is_deleted: bool,
    columns: BTreeMap<ColumnId, ColumnOverlay>,
}

#[derive(Default)]
struct ColumnOverlay {
    /// Whether the stored cells of a multi-cell column are deleted.
    is_deleted: bool,
    /// The cells and tombstones, by path.
    cells: BTreeMap<Option<Vec<u8>>, WrittenCell>,
}

struct WrittenCell {
    kind: CellKind,
    original_path: Option<Vec<u8>>,
    value: Vec<u8>,
}

impl Overlay {
    /// Creates the overlay of statements that write at `timestamp`, in microseconds.
    pub(super) fn new(timestamp: i64, now_seconds: i64) -> Overlay {
        Overlay {
            timestamp,
            deletion: Deletion::new(timestamp.saturating_sub(1), now_seconds),
            is_partition_deleted: false,
            deleted_ranges: Vec::new(),
            static_row: None,
            rows: BTreeMap::new(),
        }
    }

    /// Adds the update of the next statement.
    pub(super) fn add(&mut self, update: &TableUpdateRef<'_>, meter: &Meter) -> Result<()> {
        if !update.partition_deletion().is_none() {
            self.is_partition_deleted = true;
            self.deleted_ranges.clear();
            self.static_row = None;
            self.rows.clear();
        }
        for range in update.range_tombstones() {
            let (start, end, _) = range.map_err(storage_error)?;
            let bounds = (Bound::Included(start), Bound::Excluded(end));
            let covered = self.rows.range::<[u8], _>(bounds);
            let positions: Vec<Vec<u8>> = covered.map(|(position, _)| position.clone()).collect();
            for position in positions {
                self.rows.remove(&position);
            }
            self.deleted_ranges.push(PositionRange::new(Slice::copy(start), Slice::copy(end)));
        }
        if let Some(row) = update.static_row() {
            let row = RowRef::parse(row).map_err(storage_error)?;
            self.static_row.get_or_insert_default().add(row, meter)?;
        }
        for row in update.rows() {
            let (position, row) = row.map_err(storage_error)?;
            self.rows.entry(position.to_vec()).or_default().add(row, meter)?;
        }
        Ok(())
    }

    /// Changes `cells`, the live stored cells of a column, to those after the statements so far.
    /// `position` is `None` for the static row. Returns the number of bytes that it examined.
    pub(super) fn apply<'a>(
        &'a self,
        position: Option<&[u8]>,
        id: ColumnId,
        cells: &mut Vec<Cell<'a>>,
    ) -> usize {
        let mut examined_bytes = 0;
        let mut is_deleted = self.is_partition_deleted;
        let mut row = self.static_row.as_ref();
        if let Some(position) = position {
            row = self.rows.get(position);
            for range in &self.deleted_ranges {
                examined_bytes += range.start.len() + range.end.len();
                is_deleted |= (&*range.start..&*range.end).contains(&position);
            }
        }
        let column = row.and_then(|row| row.columns.get(&id));
        is_deleted |= row.is_some_and(|row| row.is_deleted);
        if is_deleted || column.is_some_and(|column| column.is_deleted) {
            cells.clear();
        }
        let Some(column) = column else { return examined_bytes };
        cells.retain(|cell| !column.cells.contains_key(&cell.path.map(<[u8]>::to_vec)));
        // The operations of the current statement must win against these cells.
        for cell in column.cells(id, self.deletion.timestamp) {
            examined_bytes += ENTRY_BYTES + cell.value.len();
            if !cell.is_tombstone() {
                cells.push(cell);
            }
        }
        examined_bytes
    }

    /// Adds the net effect to `update`.
    pub(super) fn write_to(&self, update: &mut TableUpdateBuilder) -> Result<()> {
        if self.is_partition_deleted {
            update.partition_deletion(self.deletion);
        }
        for range in &self.deleted_ranges {
            update.range_tombstone(range, self.deletion);
        }
        if let Some(row) = &self.static_row {
            update.static_row(&self.encode(row)?).map_err(storage_error)?;
        }
        for (position, row) in &self.rows {
            update.row(position, &self.encode(row)?);
        }
        Ok(())
    }

    fn encode(&self, row: &RowOverlay) -> Result<Vec<u8>> {
        let mut builder = RowBuilder::new();
        if let Some(original_key) = &row.original_key {
            builder.original_key(original_key);
        }
        if let Some(liveness) = row.liveness {
            builder.liveness(liveness);
        }
        if row.is_deleted {
            builder.deletion(self.deletion);
        }
        for (id, column) in &row.columns {
            if column.is_deleted && !row.is_deleted {
                builder.column_deletion(*id, self.deletion);
            }
            for cell in column.cells(*id, self.timestamp) {
                builder.cell(cell);
            }
        }
        builder.finish().map_err(storage_error)
    }
}

impl RowOverlay {
    /// Adds what the next statement writes. In `row`, a column's deletion precedes its cells.
    fn add(&mut self, row: RowRef<'_>, meter: &Meter) -> Result<()> {
        meter.allocate(ENTRY_BYTES)?;
        if !row.deletion().is_none() {
            *self = RowOverlay { is_deleted: true, ..RowOverlay::default() };
        }
        self.original_key = row.original_key().map(<[u8]>::to_vec);
        self.liveness = row.liveness().or(self.liveness);
        for entry in row.entries() {
            meter.allocate(ENTRY_BYTES)?;
            let entry = entry.map_err(storage_error)?;
            let column = self.columns.entry(entry.column()).or_default();
            let Entry::Cell(cell) = entry else {
                column.is_deleted = true;
                column.cells.clear();
                continue;
            };
            let written = WrittenCell {
                kind: cell.kind,
                original_path: cell.original_path.map(<[u8]>::to_vec),
                value: cell.value.to_vec(),
            };
            column.cells.insert(cell.path.map(<[u8]>::to_vec), written);
        }
        Ok(())
    }
}

impl ColumnOverlay {
    fn cells(&self, column: ColumnId, timestamp: i64) -> impl Iterator<Item = Cell<'_>> {
        self.cells.iter().map(move |(path, cell)| Cell {
            column,
            timestamp,
            kind: cell.kind,
            path: path.as_deref(),
            original_path: cell.original_path.as_deref(),
            value: &cell.value,
        })
    }
}
