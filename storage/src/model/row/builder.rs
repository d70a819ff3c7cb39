//! A builder for canonical rows.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;
use std::ops::Range;

use helenus_platform::codec::Put;

use super::encode::put_cell;
use crate::error::Result;
use crate::model::cell::{Cell, Liveness};
use crate::model::merge::Reconciler;
use crate::model::row::{Entry, RowRef, RowWriter};
use crate::model::{ColumnId, Deletion};

/// Initial buffer capacity, enough for most rows.
const ROW_BYTES_TYPICAL: usize = 256;

/// Builds a canonical row from a liveness, deletion, original key and cells.
///
/// It is fastest to set the header (liveness, deletion, original key) first and then add entries in
/// sorted order, so that each is encoded once. Unsorted, duplicate or shadowed entries cost a
/// second pass that reconciles them.
#[derive(Clone, Debug, Default)]
pub struct RowBuilder {
    row: Vec<u8>,
    liveness: Option<Liveness>,
    deletion: Deletion,
    original_key: Option<Vec<u8>>,
    /// Base timestamp. Set once the header is written to `row`.
    base: Option<i64>,
    last_entry: LastEntry,
    /// Set when `row` is not canonical, so that `finish` needs a second pass.
    needs_sort: bool,
}

/// The sort key of the last encoded entry.
#[derive(Clone, Debug, Default)]
struct LastEntry {
    column: u32,
    is_cell: bool,
    /// Byte range of its path within the row.
    path: Option<Range<usize>>,
    /// The newest deletion of its column.
    deletion: Deletion,
}

impl RowBuilder {
    /// Creates an empty builder.
    pub fn new() -> RowBuilder {
        RowBuilder::with_capacity(ROW_BYTES_TYPICAL)
    }

    /// Creates an empty builder for a row of about `bytes` bytes.
    #[inline]
    pub fn with_capacity(bytes: usize) -> RowBuilder {
        RowBuilder { row: Vec::with_capacity(bytes), ..RowBuilder::default() }
    }

    /// Returns the canonical row that consists of one live `cell`.
    pub fn single_cell(cell: Cell<'_>) -> Vec<u8> {
        let mut row = Vec::with_capacity(cell.value.len() + 32);
        RowWriter::new(&mut row, None, Deletion::NONE, None).push(&Entry::Cell(cell));
        row
    }

    /// Sets the primary key liveness, unless the current one supersedes it.
    pub fn liveness(&mut self, liveness: Liveness) -> &mut RowBuilder {
        let is_superseded = |current: Liveness| current.reconcile(&liveness) == Ordering::Less;
        if self.liveness.is_none_or(is_superseded) {
            self.liveness = Some(liveness);
            self.header_changed();
        }
        self
    }

    /// Sets the row deletion. The newest wins.
    pub fn deletion(&mut self, deletion: Deletion) -> &mut RowBuilder {
        if self.deletion < deletion {
            self.deletion = deletion;
            self.header_changed();
        }
        self
    }

    /// Sets the client's encoding of the clustering values. The largest wins.
    pub fn original_key(&mut self, original_key: &[u8]) -> &mut RowBuilder {
        if self.original_key.as_deref() < Some(original_key) {
            self.original_key = Some(original_key.to_owned());
            self.header_changed();
        }
        self
    }

    /// Adds a cell.
    #[inline]
    pub fn cell(&mut self, cell: Cell<'_>) -> &mut RowBuilder {
        let is_next_single_cell = cell.column.0 > self.last_entry.column
            && cell.path.is_none()
            && self.deletion.is_none();
        let Some(base) = self.base.filter(|_| is_next_single_cell) else {
            return self.push(&Entry::Cell(cell));
        };
        // The cell is in order, and nothing can shadow it.
        self.row.put_varint(u64::from(cell.column.0 - self.last_entry.column));
        put_cell(&mut self.row, base, &cell);
        self.last_entry = LastEntry { column: cell.column.0, is_cell: true, ..Default::default() };
        self
    }

    /// Adds the deletion of a whole multi-cell column.
    pub fn column_deletion(&mut self, column: ColumnId, deletion: Deletion) -> &mut RowBuilder {
        self.push(&Entry::ColumnDeletion(column, deletion))
    }

    /// Returns the encoded size so far, before canonicalization.
    pub fn bytes(&self) -> usize {
        self.row.len()
    }

    /// Returns whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.liveness.is_none() && self.deletion.is_none() && self.base.is_none()
    }

    /// Returns the canonical row. Fails only on malformed counter shards.
    pub fn finish(mut self) -> Result<Vec<u8>> {
        let is_shadowed = |current: Liveness| self.deletion.deletes(current.timestamp);
        if self.needs_sort || self.liveness.is_some_and(is_shadowed) {
            return self.sort_and_finish();
        }
        if self.base.is_none() {
            self.writer().finish_allow_empty();
        }
        Ok(self.row)
    }

    /// Returns the canonical row after sorting and reconciling all entries. This is the slow path
    /// of [`RowBuilder::finish`].
    pub fn sort_and_finish(mut self) -> Result<Vec<u8>> {
        let mut entries = Vec::new();
        if self.base.is_some() {
            for entry in RowRef::parse(&self.row)?.entries() {
                entries.push(entry?);
            }
        }
        entries.sort_by(Entry::cmp_sort_key);
        let liveness = self.liveness.filter(|current| !self.deletion.deletes(current.timestamp));
        let mut row = Vec::with_capacity(self.row.len() + 16);
        let original_key = self.original_key.take();
        let writer = RowWriter::new(&mut row, liveness, self.deletion, original_key.as_deref());
        let mut reconciler = Reconciler::new(writer, self.deletion);
        for entry in entries {
            reconciler.push(entry)?;
        }
        reconciler.finish()?.finish_allow_empty();
        Ok(row)
    }

    /// Forces a second pass if the header was already written.
    fn header_changed(&mut self) {
        self.needs_sort |= self.base.is_some();
    }

    fn writer(&mut self) -> RowWriter<'_, '_> {
        let original_key = self.original_key.as_deref();
        RowWriter::new(&mut self.row, self.liveness, self.deletion, original_key)
    }

    fn push(&mut self, entry: &Entry<'_>) -> &mut RowBuilder {
        self.needs_sort |= self.base.is_some() && !self.is_in_order(entry);
        let column = entry.column().0;
        if self.last_entry.column != column {
            self.last_entry.deletion = Deletion::NONE;
        }
        let active_deletion = self.deletion.newer(self.last_entry.deletion);
        self.needs_sort |= active_deletion.deletes(entry.timestamp());
        let base = self.base;
        let previous_column = self.last_entry.column;
        let mut writer = self.writer();
        if let Some(base) = base {
            writer.resume(base, previous_column);
        }
        let (base, path) = writer.push(entry);
        self.base = Some(base);
        self.last_entry.column = column;
        self.last_entry.path = path;
        self.last_entry.is_cell = matches!(entry, Entry::Cell(_));
        if let Entry::ColumnDeletion(_, deletion) = entry {
            self.last_entry.deletion = self.last_entry.deletion.newer(*deletion);
        }
        self
    }

    /// Returns whether the entry sorts after the last one.
    fn is_in_order(&self, entry: &Entry<'_>) -> bool {
        let path = self.last_entry.path.clone().and_then(|range| self.row.get(range));
        let last_sort_key = (self.last_entry.column, self.last_entry.is_cell, path);
        match entry {
            Entry::Cell(cell) => last_sort_key < (cell.column.0, true, cell.path),
            Entry::ColumnDeletion(column, _) => last_sort_key < (column.0, false, None),
        }
    }
}
