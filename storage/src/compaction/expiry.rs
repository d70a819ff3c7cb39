//! Selection of expired SSTables, to drop them or to rewrite them without their expired data.
//!
//! Expired cells act as tombstones and may still shadow older data elsewhere. A fully expired
//! SSTable is therefore dropped only if all its data is older than everything in the overlapping
//! memtables and SSTables that hold live data. Uncovering an expired cell resurrects nothing.
//!
//! Any other SSTable is rewritten once much of it has expired. That compaction looks up what each
//! tombstone shadows (see `shadowed`), so its output is only the data that has not expired and the
//! tombstones that hide a live value. It also takes in the remains of earlier rewrites, so that
//! they do not accumulate.

use std::collections::BTreeMap;

use crate::model::{SsTableId, Token};
use crate::sstable::SsTable;

/// Expired fraction from which an SSTable is rewritten. At most two bytes are then written for each
/// one that is freed.
const EXPIRED_RATIO_MIN: f64 = 1.0 / 3.0;
/// Rewriting this much costs no more than keeping another file.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;
/// Maximum number of inputs of a rewrite.
const INPUTS_MAX: usize = 32;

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

/// How much of an SSTable has expired.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Expiry {
    pub(super) id: SsTableId,
    pub(super) file_bytes: u64,
    pub(super) timestamp_max: i64,
    /// Estimated fraction that is old enough to be purged, from 0 to 1.
    pub(super) purgeable_ratio: f64,
}

impl Expiry {
    pub(super) fn expired_bytes(&self) -> u64 {
        (self.file_bytes as f64 * self.purgeable_ratio) as u64
    }

    pub(super) fn remaining_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.expired_bytes())
    }

    /// Returns whether to rewrite the file now, rather than wait `remaining_seconds` for the rest
    /// of it to expire. Keeping a whole file for `patience_seconds` is worth saving a rewrite.
    pub(super) fn is_worth_rewriting(&self, remaining_seconds: i64, patience_seconds: f64) -> bool {
        let waiting_cost = self.purgeable_ratio * remaining_seconds as f64;
        self.purgeable_ratio >= EXPIRED_RATIO_MIN
            && (remaining_seconds <= 0 || waiting_cost > patience_seconds)
    }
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

    /// Returns the inclusive token range.
    pub(crate) fn tokens(&self) -> (Token, Token) {
        (self.token_min, self.token_max)
    }
}

/// Returns whether anything in `sstable` is neither deleted nor expired before `now`.
pub(super) fn has_live_data(sstable: &SsTable, now: i64) -> bool {
    sstable.stats().max_local_deletion_time >= now
}

/// Returns the highest timestamp that a tombstone in `sstable` can shadow.
pub(super) fn shadowed_timestamp_max(sstable: &SsTable) -> i64 {
    let stats = sstable.stats();
    if stats.may_have_counter_tombstones() { i64::MAX } else { stats.max_timestamp }
}

/// Returns the expired SSTables that can be dropped without resurrecting data in `live`.
pub(super) fn droppable_sstables(
    expired: &[ExpiredSsTable],
    live: &[DataBounds],
) -> Vec<SsTableId> {
    let mut expired = expired.to_vec();
    expired.sort_by_key(|file| file.timestamp_max);
    let mut live = live.to_vec();
    live.sort_by_key(|bounds| bounds.timestamp_min);
    let mut live = live.into_iter().peekable();
    // The first and last tokens of disjoint ranges, in which live data is no newer than `file`.
    let mut blocked = BTreeMap::new();
    let mut droppable = Vec::new();
    for file in expired {
        while let Some(older) = live.next_if(|other| other.timestamp_min <= file.timestamp_max) {
            let mut range = older.tokens();
            while let Some((first, last)) = last_overlapping(&blocked, range) {
                blocked.remove(&first);
                range = (range.0.min(first), range.1.max(last));
            }
            blocked.insert(range.0, range.1);
        }
        if last_overlapping(&blocked, file.bounds.tokens()).is_none() {
            droppable.push(file.id);
        }
    }
    droppable
}

fn last_overlapping(
    disjoint: &BTreeMap<Token, Token>,
    (first, last): (Token, Token),
) -> Option<(Token, Token)> {
    let (start, end) = disjoint.range(..=last).next_back()?;
    (*end >= first).then_some((*start, *end))
}

/// Returns `due` and the older files to merge with it, for an output of at most `available_bytes`.
///
/// A file joins only if it is no larger than the other inputs together, so that tombstones which
/// must stay are rewritten a logarithmic number of times. The inputs must also remain mostly
/// expired, so that large windows of live data stay apart.
pub(super) fn rewrite_inputs(
    due: &Expiry,
    files: &[Expiry],
    available_bytes: u64,
) -> Vec<SsTableId> {
    let is_older = |file: &&Expiry| file.id != due.id && file.timestamp_max <= due.timestamp_max;
    let mut older: Vec<&Expiry> = files.iter().filter(is_older).collect();
    older.sort_by_key(|file| (file.file_bytes, file.id));
    let mut inputs = vec![due.id];
    let mut input_bytes = due.file_bytes;
    let mut expired_bytes = due.expired_bytes();
    let mut output_bytes_max = due.remaining_bytes();
    for file in older {
        let merged_bytes = input_bytes + file.file_bytes;
        let is_mostly_expired = 2 * (expired_bytes + file.expired_bytes()) >= merged_bytes;
        let is_cheap = output_bytes_max + file.file_bytes <= NEGLIGIBLE_BYTES
            || file.file_bytes <= input_bytes && is_mostly_expired;
        let fits = output_bytes_max + file.file_bytes <= available_bytes;
        if is_cheap && fits && inputs.len() < INPUTS_MAX {
            inputs.push(file.id);
            input_bytes = merged_bytes;
            expired_bytes += file.expired_bytes();
            output_bytes_max += file.file_bytes;
        }
    }
    debug_assert!(
        inputs.len() == 1 || output_bytes_max <= available_bytes,
        "a file joins a rewrite only if the output still fits"
    );
    inputs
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
        droppable_sstables(expired, others).iter().map(|id| id.0[0]).collect()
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
    fn blocked_sstable_does_not_block_others() {
        let old = expired(1, 0, 10, (100, 200));
        let new = expired(2, 0, 10, (150, 300));
        assert_eq!(dropped_ids(&[old, new], &[]), [1, 2]);
        assert_eq!(dropped_ids(&[old, new], &[data_bounds(0, 10, 250)]), [1]);
    }

    #[test]
    fn nested_live_ranges_block_drop() {
        let live = [(10, 12, 1), (20, 22, 2), (5, 30, 3), (7, 8, 4)];
        let live = live.map(|(from, to, timestamp)| data_bounds(from, to, timestamp));
        let files = [(1, 25, 2), (2, 25, 9), (3, 31, 9), (4, 21, 2)];
        let files = files.map(|(n, token, timestamp)| expired(n, token, token, (0, timestamp)));
        assert_eq!(dropped_ids(&files, &live), [1, 3]);
    }

    fn file(n: u8, mib: u64, purgeable_ratio: f64) -> Expiry {
        let id = SsTableId([n; 16]);
        Expiry { id, file_bytes: mib << 20, timestamp_max: n.into(), purgeable_ratio }
    }

    #[test]
    fn rewrite_waits_for_a_file_that_is_about_to_expire() {
        assert!(!file(1, 1, 0.3).is_worth_rewriting(0, 1800.0));
        assert!(file(1, 1, 0.5).is_worth_rewriting(0, 1800.0));
        assert!(!file(1, 1, 0.5).is_worth_rewriting(1800, 1800.0));
        assert!(file(1, 1, 0.5).is_worth_rewriting(7200, 1800.0));
    }

    #[test]
    fn rewrite_takes_in_older_files_while_it_frees_more_than_it_writes() {
        let due = file(8, 100, 1.0);
        let inputs = |others: &[Expiry], available_bytes| -> Vec<u8> {
            rewrite_inputs(&due, others, available_bytes).iter().map(|id| id.0[0]).collect()
        };
        let live = [file(1, 1, 0.0), file(2, 60, 0.0), file(3, 70, 0.0), file(9, 1, 0.0)];
        assert_eq!(inputs(&live, u64::MAX), [8, 1, 2]);
        assert_eq!(inputs(&live, 50 << 20), [8, 1]);
        // Tombstones that have had to stay pay for a merge with the data that they may shadow.
        let blocked = [file(1, 250, 0.0), file(2, 80, 1.0), file(3, 150, 1.0), file(4, 900, 1.0)];
        assert_eq!(inputs(&blocked, u64::MAX), [8, 2, 3, 1]);
    }
}
