//! Detection of fully expired SSTables that can be dropped without rewriting.
//!
//! Expired cells act as tombstones and may still shadow older data elsewhere. An SSTable is
//! therefore dropped only if all its data is older than everything in the overlapping SSTables and
//! memtables. SSTables that are dropped together do not block each other.

use crate::model::{SsTableId, Token};
use crate::sstable::SsTable;

/// Token range and minimum timestamp of data that a tombstone could shadow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DataBounds {
    pub(crate) token_min: Token,
    pub(crate) token_max: Token,
    pub(crate) timestamp_min: i64,
}

/// A fully expired SSTable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiredSsTable {
    pub(crate) id: SsTableId,
    pub(crate) bounds: DataBounds,
    pub(crate) timestamp_max: i64,
}

impl DataBounds {
    /// Returns the bounds of `sstable`.
    pub(crate) fn from_sstable(sstable: &SsTable) -> DataBounds {
        let stats = sstable.stats();
        let keys = stats.keys.as_ref();
        DataBounds {
            token_min: keys.map_or(Token(i64::MIN), |(first, _)| first.token),
            token_max: keys.map_or(Token(i64::MIN), |(_, last)| last.token),
            timestamp_min: stats.min_timestamp,
        }
    }

    /// Returns whether the token ranges intersect.
    pub(crate) fn overlaps(&self, other: &DataBounds) -> bool {
        self.token_min <= other.token_max && other.token_min <= self.token_max
    }
}

/// Returns the expired SSTables that can be dropped together without resurrecting data in `others`.
pub(crate) fn droppable_sstables(
    mut expired: Vec<ExpiredSsTable>,
    others: &[DataBounds],
) -> Vec<SsTableId> {
    let mut others = others.to_vec();
    loop {
        let can_drop = |file: &ExpiredSsTable| {
            others.iter().all(|other| {
                !other.overlaps(&file.bounds) || file.timestamp_max < other.timestamp_min
            })
        };
        let (unblocked, blocked): (Vec<ExpiredSsTable>, Vec<ExpiredSsTable>) =
            expired.iter().partition(|file| can_drop(file));
        if blocked.is_empty() {
            return unblocked.iter().map(|file| file.id).collect();
        }
        // A blocked SSTable may hold data that the remaining candidates shadow, so check again.
        others.extend(blocked.iter().map(|file| file.bounds));
        expired = unblocked;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_bounds(from: i64, to: i64, timestamp_min: i64) -> DataBounds {
        DataBounds { token_min: Token(from), token_max: Token(to), timestamp_min }
    }

    fn expired(n: u8, from: i64, to: i64, (first, last): (i64, i64)) -> ExpiredSsTable {
        let bounds = data_bounds(from, to, first);
        ExpiredSsTable { id: SsTableId([n; 16]), bounds, timestamp_max: last }
    }

    fn dropped_ids(expired: &[ExpiredSsTable], others: &[DataBounds]) -> Vec<u8> {
        droppable_sstables(expired.to_vec(), others).iter().map(|id| id.0[0]).collect()
    }

    #[test]
    fn older_overlapping_data_blocks_drop() {
        let file = expired(1, 0, 10, (100, 200));
        assert_eq!(dropped_ids(&[file], &[]), [1]);
        assert_eq!(dropped_ids(&[file], &[data_bounds(5, 20, 201)]), [1]);
        assert_eq!(dropped_ids(&[file], &[data_bounds(5, 20, 200)]), [0; 0]);
        assert_eq!(dropped_ids(&[file], &[data_bounds(11, 20, 0)]), [1]);
    }

    #[test]
    fn sstables_dropped_together_do_not_block_each_other() {
        let old = expired(1, 0, 10, (100, 200));
        let new = expired(2, 0, 10, (150, 300));
        assert_eq!(dropped_ids(&[old, new], &[]), [1, 2]);
        // The newer SSTable is blocked, and in turn blocks the older one if their timestamps
        // overlap.
        assert_eq!(dropped_ids(&[old, new], &[data_bounds(0, 10, 250)]), [0; 0]);
        let newer = expired(2, 0, 10, (201, 300));
        assert_eq!(dropped_ids(&[old, newer], &[data_bounds(0, 10, 250)]), [1]);
    }
}
