//! Cells, row liveness and their reconciliation order.

use std::cmp::{Ordering, Reverse};

use crate::model::ColumnId;

/// The state of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CellKind {
    /// A value without a TTL.
    Live,
    /// A value that expires at `expiry`.
    Expiring {
        /// TTL in seconds. Never zero.
        ttl: u32,
        /// Expiry time in seconds since the Unix epoch.
        expiry: i64,
    },
    /// A deleted cell.
    Tombstone {
        /// Deletion time in seconds since the Unix epoch.
        local_deletion_time: i64,
    },
    /// An expired cell whose value was dropped by compaction. It reconciles like the original
    /// expiring cell, so results do not depend on when compaction ran.
    Expired {
        /// TTL in seconds. Never zero.
        ttl: u32,
        /// Expiry time in seconds since the Unix epoch.
        expiry: i64,
    },
    /// A counter: the value is a list of shards, see [`crate::model::counter`].
    Counter,
    /// A deleted counter. Shadows every shard, regardless of timestamp, until it is purged.
    CounterTombstone {
        /// Deletion time in seconds since the Unix epoch.
        local_deletion_time: i64,
    },
}

/// One cell: a column's value, or one element of a multi-cell column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell<'a> {
    /// The column.
    pub column: ColumnId,
    /// Write time in microseconds. For a counter, that of its newest shard.
    pub timestamp: i64,
    /// Live, expiring, deleted or a counter.
    pub kind: CellKind,
    /// The element of a multi-cell column, in canonical byte-comparable form.
    pub path: Option<&'a [u8]>,
    /// The client's encoding of the path, if it cannot be recovered from `path`.
    pub original_path: Option<&'a [u8]>,
    /// The opaque value. Empty if the cell has none.
    pub value: &'a [u8],
}

impl<'a> Cell<'a> {
    /// Creates a cell without a TTL.
    pub fn live(column: ColumnId, timestamp: i64, value: &'a [u8]) -> Cell<'a> {
        let kind = CellKind::Live;
        Cell { column, timestamp, kind, path: None, original_path: None, value }
    }

    /// Creates a cell that expires at `expiry` (seconds since the Unix epoch). A `ttl` of zero
    /// means no expiry.
    pub fn expiring(
        column: ColumnId,
        timestamp: i64,
        ttl: u32,
        expiry: i64,
        value: &'a [u8],
    ) -> Cell<'a> {
        let kind = if ttl == 0 { CellKind::Live } else { CellKind::Expiring { ttl, expiry } };
        Cell { kind, ..Cell::live(column, timestamp, value) }
    }

    /// Creates a cell tombstone.
    pub fn tombstone(column: ColumnId, timestamp: i64, local_deletion_time: i64) -> Cell<'a> {
        let kind = CellKind::Tombstone { local_deletion_time };
        Cell { kind, ..Cell::live(column, timestamp, &[]) }
    }

    /// Creates a counter cell from encoded shards. `timestamp` is the newest shard's write time.
    pub fn counter(column: ColumnId, timestamp: i64, shards: &'a [u8]) -> Cell<'a> {
        Cell { kind: CellKind::Counter, ..Cell::live(column, timestamp, shards) }
    }

    /// Creates a counter tombstone.
    pub fn counter_tombstone(column: ColumnId, timestamp: i64, deleted_at: i64) -> Cell<'a> {
        let kind = CellKind::CounterTombstone { local_deletion_time: deleted_at };
        Cell { kind, ..Cell::live(column, timestamp, &[]) }
    }

    /// Sets the cell path, making this an element of a multi-cell column.
    #[must_use]
    pub fn with_path(self, path: &'a [u8]) -> Cell<'a> {
        Cell { path: Some(path), ..self }
    }

    /// Sets the client's original encoding of the path.
    #[must_use]
    pub fn with_original_path(self, original_path: &'a [u8]) -> Cell<'a> {
        Cell { original_path: Some(original_path), ..self }
    }

    /// Returns the TTL in seconds, or 0 if there is none.
    pub fn ttl(&self) -> u32 {
        match self.kind {
            CellKind::Expiring { ttl, .. } | CellKind::Expired { ttl, .. } => ttl,
            _ => 0,
        }
    }

    /// Returns the expiry time in seconds since the Unix epoch, or `i64::MAX` if there is no TTL.
    pub fn expiry(&self) -> i64 {
        match self.kind {
            CellKind::Expiring { expiry, .. } | CellKind::Expired { expiry, .. } => expiry,
            _ => i64::MAX,
        }
    }

    /// Returns whether the cell has a value at `now` (seconds since the Unix epoch).
    #[inline]
    pub fn is_live(&self, now: i64) -> bool {
        match self.kind {
            CellKind::Live | CellKind::Counter => true,
            CellKind::Expiring { expiry, .. } => now < expiry,
            _ => false,
        }
    }

    /// Returns whether the cell is deleted, or expired with its value dropped.
    pub fn is_tombstone(&self) -> bool {
        use CellKind::{CounterTombstone, Expired, Tombstone};
        matches!(self.kind, Tombstone { .. } | Expired { .. } | CounterTombstone { .. })
    }

    /// Returns whether the cell belongs to a counter column.
    pub fn is_counter(&self) -> bool {
        matches!(self.kind, CellKind::Counter | CellKind::CounterTombstone { .. })
    }

    /// Returns the start of the cell's gc grace period in seconds since the Unix epoch: its
    /// deletion time, or its write time if it has a TTL. Returns `None` for a cell that never
    /// expires.
    pub fn local_deletion_time(&self) -> Option<i64> {
        match self.kind {
            CellKind::Live | CellKind::Counter => None,
            CellKind::Expiring { ttl, expiry } | CellKind::Expired { ttl, expiry } => {
                Some(expiry.saturating_sub(i64::from(ttl)))
            }
            CellKind::Tombstone { local_deletion_time }
            | CellKind::CounterTombstone { local_deletion_time } => Some(local_deletion_time),
        }
    }

    /// Returns `Greater` if this cell supersedes `other`, a cell with the same column and path.
    ///
    /// Compares, in order: higher timestamp; tombstone over expiring over live; later expiry or
    /// deletion time; shorter TTL; a value over one that was dropped on expiry, perhaps by a clock
    /// that was ahead; larger value as unsigned bytes; larger original path. The order
    /// is total, so the result does not depend on argument order. Two counter cells do not compete:
    /// [`crate::model::merge`] merges their shards.
    #[inline]
    pub fn reconcile(&self, other: &Cell<'_>) -> Ordering {
        self.is_counter_tombstone()
            .cmp(&other.is_counter_tombstone())
            .then_with(|| self.timestamp.cmp(&other.timestamp))
            .then_with(|| self.precedence().cmp(&other.precedence()))
            .then_with(|| self.value.cmp(other.value))
            .then_with(|| self.original_path.cmp(&other.original_path))
    }

    #[inline]
    pub(crate) fn is_counter_tombstone(&self) -> bool {
        matches!(self.kind, CellKind::CounterTombstone { .. })
    }

    /// Returns the kind's rank, expiry or deletion time, TTL, and whether it has kept an
    /// expiring value.
    fn precedence(&self) -> (u8, i64, Reverse<u32>, bool) {
        match self.kind {
            CellKind::Live | CellKind::Counter => (0, 0, Reverse(0), false),
            CellKind::Expiring { ttl, expiry } => (1, expiry, Reverse(ttl), true),
            CellKind::Expired { ttl, expiry } => (1, expiry, Reverse(ttl), false),
            CellKind::Tombstone { local_deletion_time }
            | CellKind::CounterTombstone { local_deletion_time } => {
                (2, local_deletion_time, Reverse(0), false)
            }
        }
    }
}

/// Primary key liveness, set by an insert. The row exists while it is live, even if all cells are
/// null.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Liveness {
    /// Write time in microseconds.
    pub timestamp: i64,
    /// TTL in seconds, or 0 if there is none.
    pub ttl: u32,
    /// Expiry time in seconds since the Unix epoch, or `i64::MAX` if there is no TTL.
    pub expiry: i64,
}

impl Liveness {
    /// Creates a liveness without a TTL.
    pub fn new(timestamp: i64) -> Liveness {
        Liveness { timestamp, ttl: 0, expiry: i64::MAX }
    }

    /// Creates a liveness that expires at `expiry`. A `ttl` of zero means no expiry.
    pub fn expiring(timestamp: i64, ttl: u32, expiry: i64) -> Liveness {
        if ttl == 0 { Liveness::new(timestamp) } else { Liveness { timestamp, ttl, expiry } }
    }

    /// Returns whether it has a TTL.
    pub fn is_expiring(&self) -> bool {
        self.ttl != 0
    }

    /// Returns the start of the grace period of one with a TTL, in seconds since the Unix epoch.
    #[inline]
    pub(crate) fn written_at(&self) -> i64 {
        self.expiry.saturating_sub(i64::from(self.ttl))
    }

    /// Returns whether it is live at `now` (seconds since the Unix epoch).
    pub fn is_live(&self, now: i64) -> bool {
        !self.is_expiring() || now < self.expiry
    }

    /// Returns `Greater` if this liveness supersedes `other`, using the same order as cells.
    pub fn reconcile(&self, other: &Liveness) -> Ordering {
        let rank = |l: &Liveness| (l.timestamp, l.is_expiring(), l.expiry, Reverse(l.ttl));
        rank(self).cmp(&rank(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const C: ColumnId = ColumnId(1);

    fn assert_wins(winner: Cell<'_>, loser: Cell<'_>) {
        assert_eq!(winner.reconcile(&loser), Ordering::Greater, "{winner:?} over {loser:?}");
        assert_eq!(loser.reconcile(&winner), Ordering::Less, "{loser:?} under {winner:?}");
    }

    #[test]
    fn tie_breakers_apply_in_order() {
        assert_wins(Cell::live(C, 2, b"a"), Cell::tombstone(C, 1, 9));
        assert_wins(Cell::tombstone(C, 2, 0), Cell::expiring(C, 2, 5, 900, b"z"));
        assert_wins(Cell::expiring(C, 2, 5, 1, b"a"), Cell::live(C, 2, b"z"));
        assert_wins(Cell::expiring(C, 2, 5, 9, b"a"), Cell::expiring(C, 2, 5, 8, b"z"));
        assert_wins(Cell::expiring(C, 2, 4, 9, b"a"), Cell::expiring(C, 2, 5, 9, b"z"));
        assert_wins(Cell::expiring(C, 2, 5, 9, b"b"), Cell::expiring(C, 2, 5, 9, b"a"));
        assert_wins(Cell::tombstone(C, 2, 9), Cell::tombstone(C, 2, 8));
        assert_wins(Cell::live(C, 2, &[0x80]), Cell::live(C, 2, &[0x7F, 1]));
        let short = Cell::live(C, 2, b"");
        let long = Cell::live(C, 2, b"").with_original_path(b"1");
        assert_wins(long, short);
    }

    #[test]
    fn expired_cell_reconciles_like_expiring_cell() {
        let kind = CellKind::Expired { ttl: 5, expiry: 9 };
        let expired = Cell { kind, ..Cell::live(C, 2, b"") };
        assert_wins(Cell::expiring(C, 2, 5, 9, b""), expired);
        assert_wins(expired, Cell::expiring(C, 2, 5, 8, b"z"));
        assert_wins(Cell::expiring(C, 2, 5, 10, b"z"), expired);
        assert_wins(Cell::tombstone(C, 2, 0), expired);
        assert_wins(expired, Cell::live(C, 2, b"z"));
    }

    #[test]
    fn counter_tombstone_supersedes_newer_shards() {
        assert_wins(Cell::counter_tombstone(C, 1, 1), Cell::counter(C, 9, b"shards"));
        assert_wins(Cell::counter_tombstone(C, 2, 1), Cell::counter_tombstone(C, 1, 1));
    }

    #[test]
    fn expiring_liveness_wins_timestamp_tie() {
        let permanent = Liveness::new(3);
        let expiring = Liveness::expiring(3, 10, 50);
        assert_eq!(expiring.reconcile(&permanent), Ordering::Greater);
        assert_eq!(Liveness::new(4).reconcile(&expiring), Ordering::Greater);
        assert!(expiring.is_live(49) && !expiring.is_live(50) && permanent.is_live(i64::MAX));
    }
}
