//! The rules by which reads count tombstones, which are those of Cassandra 5.0.

use crate::model::cell::{Cell, CellKind, Liveness};
use crate::model::{ColumnSet, Deletion};

/// The times at which a read evaluates expiry and grace periods, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct ReadTime {
    /// Cells that expire at or before this time are dead.
    pub now: i64,
    /// Older tombstones are past `gc_grace_seconds`, and do not count even if they wait for repair.
    pub counted_from: i64,
}

impl ReadTime {
    /// Returns the time of a read for which every tombstone is within its grace period.
    pub fn at(now: i64) -> ReadTime {
        ReadTime { now, counted_from: i64::MIN }
    }

    /// Returns whether `deletion` is within its grace period and not shadowed by `covering`.
    #[inline]
    pub(crate) fn counts(self, deletion: Deletion, covering: Deletion) -> bool {
        !deletion.is_none()
            && deletion.local_deletion_time >= self.counted_from
            && !covering.deletes(deletion.timestamp)
    }
}

/// Counts the tombstones of one row.
///
/// Each dead cell counts. A dead row without such cells counts once, however it was deleted. The
/// deletion that precedes the assignment of a collection therefore never counts in a live row.
pub(super) struct RowTombstones {
    time: ReadTime,
    /// Tombstones that this deletion shadows do not count.
    covering: Deletion,
    /// The timestamp of the row's liveness, if it has any.
    inserted_at: Option<i64>,
    cells: u32,
    /// Whether anything in the row is dead and within its grace period.
    has_deletion: bool,
}

impl RowTombstones {
    /// Starts with the row's deletion, and its liveness unless that is shadowed.
    #[inline]
    pub(super) fn new(
        time: ReadTime,
        deletion: Deletion,
        mut covering: Deletion,
        liveness: Option<Liveness>,
    ) -> RowTombstones {
        let is_expired = liveness.is_some_and(|liveness| {
            !liveness.is_live(time.now) && liveness.written_at() >= time.counted_from
        });
        // The range deletion of a conditional batch precedes its other tombstones by a microsecond.
        // Cassandra gives them all one timestamp, so that the range deletion shadows the others.
        if !covering.is_none() {
            covering.timestamp = covering.timestamp.saturating_add(1);
        }
        RowTombstones {
            time,
            covering,
            inserted_at: liveness.map(|liveness| liveness.timestamp),
            cells: 0,
            has_deletion: is_expired || time.counts(deletion, covering),
        }
    }

    #[inline]
    pub(super) fn add_dead_cell(&mut self, cell: &Cell<'_>, columns: &ColumnSet) {
        debug_assert!(!cell.is_live(self.time.now), "a live cell does not count as a tombstone");
        if cell.local_deletion_time().is_none_or(|time| time < self.time.counted_from) {
            return;
        }
        if matches!(cell.kind, CellKind::Tombstone { .. }) && self.covering.deletes(cell.timestamp)
        {
            return;
        }
        self.has_deletion = true;
        // Cassandra does not read unselected cells that predate the row's insertion, nor, in most
        // queries, unselected static cells.
        let follows_insertion = self.inserted_at.is_some_and(|time| cell.timestamp >= time);
        self.cells += u32::from(follows_insertion || columns.contains(cell.column));
    }

    #[inline]
    pub(super) fn add_column_deletion(&mut self, deletion: Deletion) {
        self.has_deletion |= self.time.counts(deletion, Deletion::NONE);
    }

    #[inline]
    pub(super) fn total(&self, row_exists: bool) -> u32 {
        self.cells.max(u32::from(self.has_deletion && !row_exists))
    }
}
