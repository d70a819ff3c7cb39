//! The count of tombstones that the warning and failure thresholds apply to.

use super::command::{Partitions, ReadCommand};
use super::filter::{RowFilter, RowSelection};
use crate::model::{Deletion, PartitionHeader, ReadTime};

/// The tombstones that a read has scanned.
///
/// As in Cassandra, the thresholds apply to a whole range, but to each listed partition separately.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TombstoneCount {
    pub(crate) total: u64,
    /// The highest count of the range or of any listed partition.
    pub(crate) max: u64,
    current: u64,
}

impl TombstoneCount {
    #[inline(always)]
    pub(crate) fn begin_partition(&mut self, command: &ReadCommand) {
        if matches!(command.partitions, Partitions::Many(_)) {
            self.current = 0;
        }
    }

    /// Starts a new page, to which the thresholds apply separately.
    pub(crate) fn begin_page(&mut self) {
        self.current = 0;
        self.max = 0;
    }

    #[inline]
    pub(crate) fn add(&mut self, tombstones: u32) {
        self.total += u64::from(tombstones);
        self.current += u64::from(tombstones);
        self.max = self.max.max(self.current);
    }
}

/// A range tombstone marker, with the deletions on either side of it in read order.
#[derive(Clone, Copy)]
pub(crate) struct Marker<'a> {
    pub(crate) position: &'a [u8],
    pub(crate) closed: Deletion,
    pub(crate) opened: Deletion,
}

impl Marker<'_> {
    /// Returns whether the marker counts as a tombstone. It does not in a read of candidates, where
    /// one range tombstone yields a pair of markers for every candidate that it covers.
    pub(crate) fn counts(
        &self,
        header: &PartitionHeader,
        command: &ReadCommand,
        time: ReadTime,
    ) -> bool {
        let reads_candidates = match &command.selection {
            RowSelection::All => false,
            RowSelection::Filter(filter) => uses_index(&**filter),
            RowSelection::Listed(_) => true,
        };
        !reads_candidates
            && self.closed != self.opened
            && (time.counts(self.closed, header.deletion)
                || time.counts(self.opened, header.deletion))
    }
}

/// Returns whether a query with this filter is an index query. Only the tombstones of its matching
/// rows count, even if it scans because that is cheaper.
pub(crate) fn uses_index(filter: &dyn RowFilter) -> bool {
    !filter.lookups().is_empty() || filter.ranking().is_some()
}
