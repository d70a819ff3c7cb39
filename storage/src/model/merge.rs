//! Row reconciliation: merges versions of a row identically on every replica.
//!
//! Cells with the same column and path are ordered by [`Cell::reconcile`]. A deletion of a
//! multi-cell column, of the row, or of an enclosing range or partition (`covering`) shadows
//! everything at or below its timestamp. The winning liveness and the newest row deletion are kept.
//! The original key comes from the version with the newest timestamp, and the larger one wins a
//! tie. Counters merge their shards; see [`counter`].
//!
//! Merging is therefore associative, commutative and idempotent, and its output is canonical. The
//! result of a read at a given `now` does not depend on the merge order.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use crate::error::{Error, Result};
use crate::model::cell::{Cell, CellKind, Liveness};
use crate::model::row::{Entries, Entry, RowRef, RowWriter};
use crate::model::{ColumnId, Deletion, Slice, counter};

#[cfg(test)]
mod element_tests;
mod elements;
mod filter;
#[cfg(test)]
mod tests;
mod tombstones;

pub(crate) use filter::{
    CanonicalRowStats, ReadScope, canonical_row, is_permanently_live, live_row_ref,
};
pub use filter::{LiveRowStats, live_row, purge_row};
pub use tombstones::ReadTime;

/// Number of versions that can be merged without allocating.
const INLINE_ROWS: usize = 4;

/// Merges versions of one row under the range or partition deletion `covering`, and appends the
/// result to `out`. Returns `false`, appending nothing, if the result is empty.
///
/// A single row without a covering deletion is copied unchanged.
pub fn merge_rows(rows: &[RowRef<'_>], covering: Deletion, out: &mut Vec<u8>) -> Result<bool> {
    if let [row] = rows
        && covering.is_none()
    {
        if !row.is_empty() {
            out.extend_from_slice(row.bytes());
        }
        return Ok(!row.is_empty());
    }
    if let [first, second] = rows
        && covering.is_none()
    {
        let (newer_row, older_row) = if first.base_timestamp() < second.base_timestamp() {
            (second, first)
        } else {
            (first, second)
        };
        if supersedes(newer_row, older_row)? {
            out.extend_from_slice(newer_row.bytes());
            return Ok(true);
        }
    }
    let start = out.len();
    let result = merge_into(rows, covering, out);
    debug_assert!(
        !matches!(result, Ok(true))
            || RowRef::parse(out.get(start..).unwrap_or_default()).is_ok_and(|row| !row.is_empty()),
        "a merge that reports data has written a row"
    );
    if !matches!(result, Ok(true)) {
        out.truncate(start);
    }
    result
}

/// Like [`merge_rows`] for slices. A single version without a covering deletion is shared instead
/// of copied.
pub fn merge_slices(
    rows: &[Slice],
    covering: Deletion,
    scratch: &mut Vec<u8>,
) -> Result<Option<Slice>> {
    if let [row] = rows
        && covering.is_none()
    {
        let is_empty = RowRef::parse(row)?.is_empty();
        return Ok((!is_empty).then(|| row.clone()));
    }
    let parsed = rows.iter().map(|row| RowRef::parse(row)).collect::<Result<Vec<_>>>()?;
    scratch.clear();
    let is_non_empty = merge_rows(&parsed, covering, scratch)?;
    Ok(is_non_empty.then(|| Slice::copy(scratch)))
}

/// Returns whether `new` deletes or overwrites everything in `old`, so that their merge equals
/// `new`. This holds for most overwrites and deletions. May return false negatives.
fn supersedes(new: &RowRef<'_>, old: &RowRef<'_>) -> Result<bool> {
    let deletion = new.deletion();
    let survives = |current: Liveness| {
        !deletion.deletes(current.timestamp)
            && new.liveness().is_none_or(|new| new.reconcile(&current) == Ordering::Less)
    };
    if new.is_empty()
        || old.deletion() > deletion
        || old.original_key() != new.original_key()
        || old.liveness().is_some_and(survives)
    {
        return Ok(false);
    }
    let mut entries = new.entries();
    for old in old.entries() {
        // Column deletions shadow other entries, and counters have their own merge rules.
        let Entry::Cell(old) = old? else { return Ok(false) };
        if old.is_counter() {
            return Ok(false);
        }
        // Merging a large collection is faster than searching it.
        if old.path.is_some() && new.bytes().len() >= elements::BYTES_MIN {
            return Ok(false);
        }
        if deletion.deletes(old.timestamp) {
            continue;
        }
        let is_before = |entry: &Result<Entry<'_>>| {
            let old = Entry::Cell(old);
            entry.as_ref().is_ok_and(|entry| entry.cmp_sort_key(&old) == Ordering::Less)
        };
        match entries.find(|entry| !is_before(entry)).transpose()? {
            Some(Entry::Cell(new))
                if Entry::Cell(new).cmp_sort_key(&Entry::Cell(old)) == Ordering::Equal
                    && !new.is_counter()
                    && new.reconcile(&old) != Ordering::Less => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

fn merge_into(rows: &[RowRef<'_>], covering: Deletion, out: &mut Vec<u8>) -> Result<bool> {
    let newest_deletion = rows.iter().map(RowRef::deletion).max().unwrap_or_default();
    let deletion = if newest_deletion <= covering { Deletion::NONE } else { newest_deletion };
    let active_deletion = covering.newer(newest_deletion);
    let liveness = rows
        .iter()
        .filter_map(RowRef::liveness)
        .filter(|liveness| !active_deletion.deletes(liveness.timestamp))
        .max_by(Liveness::reconcile);
    let original_key = newest_original_key(rows, covering)?;
    // Growing would copy a large row. The margin is for timestamps that take more bytes when merged.
    let input_bytes: usize = rows.iter().map(|row| row.bytes().len()).sum();
    out.reserve(input_bytes + input_bytes / 8);
    let writer = RowWriter::new(out, liveness, deletion, original_key);
    let reconciler = Reconciler::new(writer, active_deletion);

    let mut inline = [const { RowCursor::EMPTY }; INLINE_ROWS];
    let mut spilled = Vec::new();
    let sources = match inline.get_mut(..rows.len()) {
        Some(sources) => sources,
        None => {
            spilled.resize_with(rows.len(), || RowCursor::EMPTY);
            spilled.as_mut_slice()
        }
    };
    debug_assert_eq!(sources.len(), rows.len(), "every version takes part in the merge");
    for (source, row) in sources.iter_mut().zip(rows) {
        source.remaining_entries = Some(row.entries());
        source.advance()?;
    }
    Ok(merge_sources(sources, reconciler)?.finish())
}

fn merge_sources<'o, 'a>(
    sources: &mut [RowCursor<'a>],
    mut reconciler: Reconciler<'o, 'a>,
) -> Result<RowWriter<'o, 'a>> {
    // Set after `merge_elements`, since the entry at which it stops must take the general path.
    let mut has_merged_elements = false;
    loop {
        let mut smallest: Option<&mut RowCursor<'a>> = None;
        for source in sources.iter_mut() {
            let Some(entry) = &source.current else { continue };
            let smallest_entry = smallest.as_ref().and_then(|smallest| smallest.current.as_ref());
            if smallest_entry.is_none_or(|smallest| entry.cmp_sort_key(smallest).is_lt()) {
                smallest = Some(source);
            }
        }
        let Some(source) = smallest else { return reconciler.finish() };
        let Some(entry) = source.current else { unreachable!("exhausted versions are skipped") };
        if let Entry::Cell(Cell { column, path: Some(path), .. }) = entry
            && !std::mem::take(&mut has_merged_elements)
            && source.from_current.len() >= elements::BYTES_MIN
        {
            elements::merge_elements(sources, column, path, &mut reconciler)?;
            has_merged_elements = true;
            continue;
        }
        source.advance()?;
        reconciler.push(entry)?;
    }
}

/// Returns the original key of the newest version, preferring the larger one on a tie.
///
/// Returns `None` if `covering` shadows even the newest version. Such a row contains only
/// tombstones, if anything, so the version that its key came from cannot be determined.
fn newest_original_key<'a>(rows: &[RowRef<'a>], covering: Deletion) -> Result<Option<&'a [u8]>> {
    if rows.iter().all(|row| row.original_key().is_none()) {
        return Ok(None);
    }
    let mut newest = (None, None);
    for row in rows {
        let mut timestamp = row.liveness().map(|liveness| liveness.timestamp);
        if !row.deletion().is_none() {
            timestamp = timestamp.max(Some(row.deletion().timestamp));
        }
        for entry in row.entries() {
            timestamp = timestamp.max(Some(entry?.timestamp()));
        }
        newest = newest.max((timestamp, row.original_key()));
    }
    Ok(newest.1.filter(|_| newest.0.is_some_and(|newest| !covering.deletes(newest))))
}

/// A cursor over the entries of one row version.
struct RowCursor<'a> {
    current: Option<Entry<'a>>,
    /// The encoded entries from `current` on.
    from_current: &'a [u8],
    remaining_entries: Option<Entries<'a>>,
}

impl RowCursor<'_> {
    const EMPTY: Self = RowCursor { current: None, from_current: &[], remaining_entries: None };

    #[inline]
    fn advance(&mut self) -> Result<()> {
        let Some(entries) = &mut self.remaining_entries else { return Ok(()) };
        self.from_current = entries.rest();
        let next = entries.next().transpose()?;
        if let (Some(previous), Some(next)) = (&self.current, &next)
            && previous.cmp_sort_key(next) != Ordering::Less
        {
            return Err(Error::corrupt("row entries are out of order"));
        }
        self.current = next;
        Ok(())
    }
}

/// Consumes sorted entries, reconciles those with the same column and path, and writes the
/// survivors.
pub(crate) struct Reconciler<'o, 'a> {
    writer: RowWriter<'o, 'a>,
    shadow_filter: ShadowFilter,
    pending: Option<Entry<'a>>,
    /// Merged shards of `pending`, if it is a counter with several versions.
    shards: Vec<u8>,
    has_merged_shards: bool,
    scratch: Vec<u8>,
}

impl<'o, 'a> Reconciler<'o, 'a> {
    /// Creates a reconciler. `active_deletion` is the newest of the row, range and partition
    /// deletions.
    pub(crate) fn new(writer: RowWriter<'o, 'a>, row_deletion: Deletion) -> Reconciler<'o, 'a> {
        Reconciler {
            writer,
            shadow_filter: ShadowFilter::new(row_deletion),
            pending: None,
            shards: Vec::new(),
            has_merged_shards: false,
            scratch: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, entry: Entry<'a>) -> Result<()> {
        let Some(pending) = &mut self.pending else {
            self.pending = Some(entry);
            return Ok(());
        };
        match pending.cmp_sort_key(&entry) {
            Ordering::Equal => {}
            Ordering::Less => {
                self.flush()?;
                self.pending = Some(entry);
                return Ok(());
            }
            Ordering::Greater => {
                return Err(Error::corrupt("row entries are out of order"));
            }
        }
        debug_assert_eq!(
            matches!(pending, Entry::Cell(_)),
            matches!(entry, Entry::Cell(_)),
            "a cell never competes with a column deletion"
        );
        match (pending, entry) {
            (Entry::Cell(current), Entry::Cell(cell)) => match (current.kind, cell.kind) {
                (CellKind::Counter, CellKind::Counter) => self.merge_counter(cell)?,
                // Any tombstone of the cell shadows a counter, regardless of timestamps.
                (CellKind::Counter, _) if cell.is_tombstone() => *current = cell,
                (_, CellKind::Counter) if current.is_tombstone() => {}
                _ if current.reconcile(&cell) == Ordering::Less => *current = cell,
                _ => {}
            },
            (Entry::ColumnDeletion(_, current), Entry::ColumnDeletion(_, other)) => {
                *current = current.newer(other);
            }
            // Entries with equal sort keys have the same variant.
            _ => {}
        }
        Ok(())
    }

    /// Adds a counter's shards to the pending counter.
    fn merge_counter(&mut self, cell: Cell<'a>) -> Result<()> {
        let Some(Entry::Cell(current)) = &mut self.pending else { return Ok(()) };
        debug_assert!(current.is_counter() && cell.is_counter(), "only counters have shards");
        if current.value == cell.value && !self.has_merged_shards {
            return Ok(());
        }
        self.scratch.clear();
        let value = if self.has_merged_shards { &self.shards } else { current.value };
        counter::merge(value, cell.value, &mut self.scratch)?;
        std::mem::swap(&mut self.shards, &mut self.scratch);
        self.has_merged_shards = true;
        current.timestamp = current.timestamp.max(cell.timestamp);
        current.original_path = current.original_path.max(cell.original_path);
        Ok(())
    }

    #[inline]
    fn flush(&mut self) -> Result<()> {
        let Some(entry) = self.pending.take() else { return Ok(()) };
        debug_assert!(
            !self.has_merged_shards || matches!(entry, Entry::Cell(_)),
            "merged shards belong to the pending cell"
        );
        let has_merged_shards = std::mem::take(&mut self.has_merged_shards);
        let entry = match entry {
            Entry::Cell(cell) if has_merged_shards && cell.kind == CellKind::Counter => {
                Entry::Cell(Cell { value: &self.shards, ..cell })
            }
            _ => entry,
        };
        if let Some(surviving) = self.shadow_filter.apply(entry, &mut self.scratch)? {
            self.writer.push(&surviving);
        }
        Ok(())
    }

    /// Writes the last entry and returns the writer.
    pub(crate) fn finish(mut self) -> Result<RowWriter<'o, 'a>> {
        self.flush()?;
        Ok(self.writer)
    }
}

/// Filters a row's entries by the deletions that cover them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShadowFilter {
    /// The newest of the row, range and partition deletions.
    row_deletion: Deletion,
    /// The current column's deletion, if newer than `row_deletion`.
    column_deletion: (ColumnId, Deletion),
}

impl ShadowFilter {
    pub(crate) fn new(row_deletion: Deletion) -> ShadowFilter {
        ShadowFilter { row_deletion, column_deletion: (ColumnId(0), Deletion::NONE) }
    }

    /// Returns the newest deletion that covers `column`, which is that of the last entry or later.
    #[inline]
    fn deletion_of(&self, column: ColumnId) -> Deletion {
        match self.column_deletion {
            (deleted, deletion) if deleted == column => deletion.newer(self.row_deletion),
            _ => self.row_deletion,
        }
    }

    /// Returns the part of the entry that is not shadowed. Entries must be passed in order.
    #[inline]
    pub(crate) fn apply<'s>(
        &mut self,
        entry: Entry<'s>,
        scratch: &'s mut Vec<u8>,
    ) -> Result<Option<Entry<'s>>> {
        let cell = match entry {
            Entry::ColumnDeletion(_, deletion) if deletion <= self.row_deletion => return Ok(None),
            Entry::ColumnDeletion(column, deletion) => {
                self.column_deletion = (column, deletion);
                return Ok(Some(entry));
            }
            Entry::Cell(cell) => cell,
        };
        let column_deletion = match self.column_deletion {
            (column, deletion) if column == cell.column => deletion,
            _ => Deletion::NONE,
        };
        let is_shadowed =
            |timestamp| self.row_deletion.deletes(timestamp) || column_deletion.deletes(timestamp);
        match cell.kind {
            CellKind::CounterTombstone { .. } => Ok(Some(entry)),
            CellKind::Counter if is_shadowed(i64::MIN) => {
                scratch.clear();
                let deletion_timestamp = self.row_deletion.newer(column_deletion).timestamp;
                counter::retain_newer(cell.value, deletion_timestamp, scratch)?;
                debug_assert!(
                    counter::timestamps(scratch)
                        .is_ok_and(|times| times.is_none_or(|(oldest, _)| !is_shadowed(oldest))),
                    "no deleted increment survives"
                );
                Ok(counter::newest_timestamp(scratch)?
                    .map(|timestamp| Entry::Cell(Cell { timestamp, value: scratch, ..cell })))
            }
            _ => Ok((!is_shadowed(cell.timestamp)).then_some(entry)),
        }
    }
}
