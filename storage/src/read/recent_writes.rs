//! The data that a read saw with recent timestamps, tombstones included.
//!
//! A conditional update must supersede the data that it read. Live rows do not show whether it
//! does, because a tombstone can shadow it too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::error::Result;
use crate::model::{Deletion, Entry, PartitionHeader, RowRef, TableUpdateRef};

/// Maximum number of rows and range tombstone markers that are kept.
const ITEMS_MAX: usize = 4096;
/// Stands for the absence of a timestamp. No data has it.
const NO_TIMESTAMP: i64 = i64::MIN;

/// The data with a timestamp of at least `since` that a forward read of one partition saw.
///
/// A read fills it if its sink returns it from [`Sink::recent_writes`](super::Sink::recent_writes).
/// It is nearly always empty.
#[derive(Debug)]
pub struct RecentWrites {
    since: i64,
    partition_deletion: Deletion,
    static_row: Option<Vec<u8>>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The range deletion from each position onwards.
    markers: BTreeMap<Vec<u8>, Deletion>,
    /// The newest timestamp of the items beyond [`ITEMS_MAX`], which conflict with every update.
    overflow: i64,
}

impl RecentWrites {
    /// Creates an empty record for data with a timestamp of at least `since`, in microseconds.
    pub fn since(since: i64) -> RecentWrites {
        RecentWrites {
            since,
            partition_deletion: Deletion::NONE,
            static_row: None,
            rows: BTreeMap::new(),
            markers: BTreeMap::new(),
            overflow: NO_TIMESTAMP,
        }
    }

    /// Returns whether the read saw no recent data.
    pub fn is_empty(&self) -> bool {
        self.partition_deletion.is_none()
            && self.static_row.is_none()
            && self.rows.is_empty()
            && self.markers.is_empty()
    }

    pub(crate) fn add_header(&mut self, header: &PartitionHeader) -> Result<()> {
        if header.deletion.timestamp >= self.since {
            self.partition_deletion = header.deletion;
        }
        if let Some(row) = &header.static_row
            && newest_timestamp(RowRef::parse(row)?)? >= self.since
        {
            self.static_row = Some(row.to_vec());
        }
        Ok(())
    }

    pub(crate) fn add_row(&mut self, position: &[u8], row: RowRef<'_>) -> Result<()> {
        let timestamp = newest_timestamp(row)?;
        if timestamp < self.since {
            return Ok(());
        }
        if self.is_full() {
            self.overflow = self.overflow.max(timestamp);
        } else {
            self.rows.insert(position.to_vec(), row.bytes().to_vec());
        }
        Ok(())
    }

    pub(crate) fn add_marker(&mut self, position: &[u8], open_deletion: Deletion) {
        let previous = self.markers.last_key_value();
        let ends_recent = previous.is_some_and(|(_, deletion)| deletion.timestamp >= self.since);
        if open_deletion.timestamp < self.since && !ends_recent {
            return;
        }
        if self.is_full() {
            self.overflow = self.overflow.max(open_deletion.timestamp);
        } else {
            self.markers.insert(position.to_vec(), open_deletion);
        }
    }

    fn is_full(&self) -> bool {
        self.rows.len() + self.markers.len() >= ITEMS_MAX
    }

    /// Returns the newest timestamp of the recent data that `update` overwrites, deletes or is
    /// shadowed by. With a higher timestamp, all of `update` takes effect.
    ///
    /// Two tombstones do not conflict, because the result is the same whichever of them wins.
    ///
    /// # Errors
    ///
    /// Fails if a row is malformed.
    pub fn newest_conflict(&self, update: &TableUpdateRef<'_>) -> Result<Option<i64>> {
        let mut newest = self.overflow;
        if let Some(written) = update.static_row() {
            let stored = self.static_row.as_deref();
            let conflict = row_conflict(RowRef::parse(written)?, stored, self.partition_deletion)?;
            newest = newest.max(conflict);
        }
        for row in update.rows() {
            let (position, written) = row?;
            let stored = self.rows.get(position).map(Vec::as_slice);
            newest = newest.max(row_conflict(written, stored, self.covering_deletion(position))?);
        }
        if !update.partition_deletion().is_none() {
            for stored in self.rows.values().chain(&self.static_row) {
                newest = newest.max(newest_live_timestamp(RowRef::parse(stored)?)?);
            }
        }
        let mut ranges = update.range_tombstones().collect::<Result<Vec<_>>>()?;
        ranges.sort_by_key(|(start, ..)| *start);
        // Many ranges may cover the same rows.
        let mut visited_to: &[u8] = &[];
        for (start, end, _) in ranges {
            let start = start.max(visited_to);
            visited_to = visited_to.max(end);
            let from_start = self.rows.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
            for (_, stored) in from_start.take_while(|(position, _)| position.as_slice() < end) {
                newest = newest.max(newest_live_timestamp(RowRef::parse(stored)?)?);
            }
        }
        Ok((newest >= self.since).then_some(newest))
    }

    fn covering_deletion(&self, position: &[u8]) -> Deletion {
        let mut markers =
            self.markers.range::<[u8], _>((Bound::Unbounded, Bound::Included(position)));
        let range_deletion = markers.next_back().map_or(Deletion::NONE, |(_, deletion)| *deletion);
        range_deletion.newer(self.partition_deletion)
    }
}

/// Returns the newest timestamp in `stored` and `covering` that competes with a part of `written`.
fn row_conflict(written: RowRef<'_>, stored: Option<&[u8]>, covering: Deletion) -> Result<i64> {
    let mut live_cells = BTreeSet::new();
    let mut live_columns = BTreeSet::new();
    let mut deleted_cells = BTreeSet::new();
    let mut deleted_columns = BTreeSet::new();
    for entry in written.entries() {
        match entry? {
            Entry::Cell(cell) if cell.is_tombstone() => {
                deleted_cells.insert((cell.column, cell.path));
            }
            Entry::Cell(cell) => {
                live_cells.insert((cell.column, cell.path));
                live_columns.insert(cell.column);
            }
            Entry::ColumnDeletion(column, _) => {
                deleted_columns.insert(column);
            }
        }
    }
    let writes_live_data = written.liveness().is_some() || !live_cells.is_empty();
    let mut newest = if writes_live_data { covering.timestamp } else { NO_TIMESTAMP };
    let Some(stored) = stored else { return Ok(newest) };
    let stored = RowRef::parse(stored)?;
    if writes_live_data {
        newest = newest.max(stored.deletion().timestamp);
    }
    if written.liveness().is_some() {
        newest = newest.max(liveness_timestamp(stored));
    }
    if !written.deletion().is_none() {
        newest = newest.max(newest_live_timestamp(stored)?);
    }
    for entry in stored.entries() {
        let entry = entry?;
        let conflicts = match entry {
            Entry::Cell(cell) => {
                let id = (cell.column, cell.path);
                let is_deleted =
                    deleted_cells.contains(&id) || deleted_columns.contains(&cell.column);
                live_cells.contains(&id) || is_deleted && !cell.is_tombstone()
            }
            Entry::ColumnDeletion(column, _) => live_columns.contains(&column),
        };
        if conflicts {
            newest = newest.max(entry.timestamp());
        }
    }
    Ok(newest)
}

fn liveness_timestamp(row: RowRef<'_>) -> i64 {
    row.liveness().map_or(NO_TIMESTAMP, |liveness| liveness.timestamp)
}

/// Returns the highest timestamp in `row`, tombstones included.
pub(crate) fn newest_timestamp(row: RowRef<'_>) -> Result<i64> {
    let mut newest = liveness_timestamp(row).max(row.deletion().timestamp);
    for entry in row.entries() {
        newest = newest.max(entry?.timestamp());
    }
    Ok(newest)
}

/// Like [`newest_timestamp`], but ignores tombstones.
fn newest_live_timestamp(row: RowRef<'_>) -> Result<i64> {
    let mut newest = liveness_timestamp(row);
    for entry in row.entries() {
        if let Entry::Cell(cell) = entry?
            && !cell.is_tombstone()
        {
            newest = newest.max(cell.timestamp);
        }
    }
    Ok(newest)
}
