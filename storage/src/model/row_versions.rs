//! A row's primary key, and the versions that a lookup collects for it.

use smallvec::SmallVec;

use crate::model::{Deletion, PartitionKeyRef, Slice};

/// The borrowed primary key of a clustered row, ordered like a forward scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKeyRef<'a> {
    /// The partition.
    pub partition: PartitionKeyRef<'a>,
    /// The clustering position.
    pub position: &'a [u8],
}

/// What the memtables and SSTables hold for one row.
#[derive(Default)]
pub(crate) struct RowVersions {
    pub(crate) versions: SmallVec<Slice, 2>,
    /// The newest range or partition deletion that covers the row.
    pub(crate) covering: Deletion,
}

impl RowVersions {
    #[inline]
    pub(crate) fn cover(&mut self, deletion: Deletion) {
        self.covering = self.covering.newer(deletion);
    }
}
