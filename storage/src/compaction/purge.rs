//! Tombstone purging rules.
//!
//! A tombstone can be purged once all of the following hold:
//!
//! - It is older than `gc_grace_seconds`. Time comes from the trusted clock (see `engine::clock`);
//!   purging is suspended after a clock jump.
//! - Older writes that are still in transit will be rejected (see `engine::delayed_writes`).
//! - A repair has covered it, if the table requires that (see `engine::repair`).
//! - It cannot shadow live data elsewhere on this node: in a memtable, or in an SSTable outside the
//!   compaction that may contain the partition, including unreadable ones.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::expiry::has_live_data;
use crate::engine::{Table, TableView};
use crate::error::Result;
use crate::model::{Deletion, DroppedColumns, PartitionKey, RowRef, SsTableId, Token, purge_row};
use crate::sstable::{BlockAccess, PinnedMetadata, SsTable};

/// Decides which tombstones of one partition can be purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PurgePolicy {
    /// Cells that expired before this time are tombstones. Seconds since the Unix epoch.
    pub(crate) now: i64,
    /// Tombstones with an earlier local deletion time are past the grace period and repaired.
    pub(crate) gc_before: i64,
    /// Minimum timestamp of the partition's data outside the compaction, or `None` if there is no
    /// such data.
    pub(crate) min_overlap_timestamp: Option<i64>,
}

impl PurgePolicy {
    /// Purges nothing. Shadowed data is still dropped.
    pub(crate) const NEVER_PURGE: PurgePolicy =
        PurgePolicy { now: i64::MIN, gc_before: i64::MIN, min_overlap_timestamp: Some(i64::MIN) };

    /// Returns whether a tombstone can be purged.
    pub(crate) fn can_purge(&self, timestamp: i64, local_deletion_time: i64) -> bool {
        local_deletion_time < self.gc_before
            && self.min_overlap_timestamp.is_none_or(|min_timestamp| timestamp < min_timestamp)
    }

    /// Returns `deletion`, or `Deletion::NONE` if it can be purged.
    pub(crate) fn apply(&self, deletion: Deletion) -> Deletion {
        if self.can_purge(deletion.timestamp, deletion.local_deletion_time) {
            Deletion::NONE
        } else {
            deletion
        }
    }

    /// Writes `row` to `out` without its purgeable and shadowed data. Returns `None` if nothing
    /// remains.
    pub(super) fn apply_to_row<'a>(
        &self,
        row: RowRef<'_>,
        covering: Deletion,
        dropped_columns: &DroppedColumns,
        out: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>> {
        out.clear();
        out.reserve(row.bytes().len());
        let can_purge = |timestamp, time| self.can_purge(timestamp, time);
        let has_data = purge_row(row, covering, self.now, &can_purge, dropped_columns, out)?;
        debug_assert_eq!(has_data, !out.is_empty(), "a purged row leaves no bytes");
        Ok(has_data.then_some(out))
    }
}

/// The Bloom filters that a compaction consults, which belong to the SSTables outside it.
///
/// It keeps the current page of each, so that ascending keys read every page once without adding it
/// to the block cache.
#[derive(Default)]
pub(crate) struct OverlapFilters {
    /// By cache handle: the file's last token, and its filter unless that is unreadable.
    files: RefCell<BTreeMap<u64, (Token, Option<PinnedMetadata>)>>,
}

impl OverlapFilters {
    /// Returns whether `file` may contain `key`. Blocks on disk I/O. An unreadable filter is
    /// reported to `table`, and then matches every key.
    pub(super) fn may_contain(
        &self,
        table: &Table,
        file: &SsTable,
        blocks: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> bool {
        let Some((_, last)) = file.stats().keys.as_ref().filter(|_| file.spans(key)) else {
            return false;
        };
        let mut files = self.files.borrow_mut();
        if !files.contains_key(&file.handle()) {
            files.retain(|_, (last_token, _)| *last_token >= key.token);
        }
        let unloaded = || (last.token, Some(PinnedMetadata::default()));
        let (_, filter) = files.entry(file.handle()).or_insert_with(unloaded);
        let Some(metadata) = filter else { return true };
        match metadata.may_contain(file, blocks, key) {
            Ok(may_contain) => may_contain,
            Err(error) => {
                table.report_error(error);
                *filter = None;
                true
            }
        }
    }
}

/// Returns the minimum timestamp that the partition's live data may have outside the sorted
/// `inputs`. Cells that expired before `now` are not live.
pub(crate) fn min_overlap_timestamp(
    view: &TableView,
    inputs: &[SsTableId],
    key: &PartitionKey,
    now: i64,
    may_contain: impl Fn(&SsTable) -> bool,
) -> Option<i64> {
    let tables = view
        .sstables
        .near(key.token)
        .filter(|table| inputs.binary_search(&table.id()).is_err())
        .filter(|table| has_live_data(table, now) && may_contain(table))
        .map(|table| table.stats().min_timestamp);
    // An unreadable SSTable may contain any timestamp.
    let unreadable = view.unreadable.iter().filter(|file| file.may_contain(key.token));
    let memtables = view
        .memtables()
        .filter(|memtable| memtable.partition(key).is_some())
        .map(|memtable| memtable.min_timestamp());
    tables.chain(memtables).chain(unreadable.map(|_| i64::MIN)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_and_older_data_block_purge() {
        let purge = PurgePolicy { now: 100, gc_before: 50, min_overlap_timestamp: Some(1000) };
        assert!(purge.can_purge(999, 49));
        assert!(!purge.can_purge(1000, 49));
        assert!(!purge.can_purge(999, 50));
        assert!(!purge.can_purge(i64::MAX, 49));
        assert!(PurgePolicy { min_overlap_timestamp: None, ..purge }.can_purge(i64::MAX, 49));
        assert_eq!(purge.apply(Deletion::new(5, 5)), Deletion::NONE);
        assert_eq!(purge.apply(Deletion::NONE), Deletion::NONE);
        assert!(!PurgePolicy::NEVER_PURGE.can_purge(i64::MIN, 0));
    }
}
