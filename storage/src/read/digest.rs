//! The digest of a scan, by which replicas find out whether one of them may aggregate for all.
//!
//! It is the sum of a hash for each [row](crate::model::row_digest), partition deletion and change of
//! the open range deletion, so it depends neither on the files nor on the batches. It covers every row,
//! whether or not that matches a filter, since another replica's cells could make it match.

use super::filter::RowKey;
use super::tombstones::Marker;
use crate::error::Result;
use crate::model::{Deletion, PartitionHeader, ReadScope, ReadTime, RowHasher, RowRef, row_digest};

/// The digest of the items that a read has consumed.
#[derive(Default)]
pub(crate) struct ScanDigest {
    pub(crate) sum: u64,
    /// The first item that the read must not consume.
    pub(crate) end: Option<RowKey>,
    /// The open range deletion, if it is neither shadowed nor past its grace period.
    open_deletion: Deletion,
    scratch: Vec<u8>,
    /// Under an injected fault, only the rows that match it count.
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) injected_filter: Option<std::sync::Arc<dyn super::RowFilter>>,
}

/// Returns the hash of a partition deletion.
pub(super) fn header_digest(key: &[u8], deletion: Deletion, time: ReadTime) -> u64 {
    let mut hasher = RowHasher::new(RowHasher::hash_key(key), &[]);
    if time.counts(deletion, Deletion::NONE) {
        hasher.add_deletion(None, deletion);
    }
    hasher.finish()
}

impl ScanDigest {
    /// Passes on the injected fault of the read.
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) fn inject(
        &mut self,
        fault: Option<crate::options::InjectedFault>,
        command: &super::ReadCommand,
    ) {
        if let (
            Some(crate::options::InjectedFault::DigestOnlyMatches),
            super::RowSelection::Filter(filter),
        ) = (fault, &command.selection)
        {
            self.injected_filter = Some(filter.clone());
        }
    }

    /// Returns whether an item lies at or after the end.
    pub(super) fn is_beyond(&self, header: &PartitionHeader, position: &[u8]) -> bool {
        self.end
            .as_ref()
            .is_some_and(|end| *position >= *end.position && header.key == end.partition)
    }

    pub(super) fn add(&mut self, digest: u64) {
        self.sum = self.sum.wrapping_add(digest);
    }

    pub(super) fn add_header(
        &mut self,
        header: &PartitionHeader,
        scope: ReadScope<'_>,
    ) -> Result<()> {
        let PartitionHeader { key, deletion, static_row } = header;
        self.open_deletion = Deletion::NONE;
        self.add(header_digest(&key.key, *deletion, scope.time));
        let Some(row) = static_row else { return Ok(()) };
        self.add_row(&key.key, &[], RowRef::parse(row)?, *deletion, scope)
    }

    pub(super) fn add_row(
        &mut self,
        key: &[u8],
        position: &[u8],
        row: RowRef<'_>,
        covering: Deletion,
        scope: ReadScope<'_>,
    ) -> Result<()> {
        let digest = row_digest(key, position, row, covering, scope, &mut self.scratch)?;
        self.add(digest);
        Ok(())
    }

    pub(super) fn add_marker(
        &mut self,
        header: &PartitionHeader,
        marker: Marker<'_>,
        time: ReadTime,
    ) {
        let Marker { position, opened, .. } = marker;
        let opened = if time.counts(opened, header.deletion) { opened } else { Deletion::NONE };
        if std::mem::replace(&mut self.open_deletion, opened) != opened {
            // A row can have the same position.
            let mut hasher = RowHasher::new(!RowHasher::hash_key(&header.key.key), position);
            hasher.add_deletion(None, opened);
            self.add(hasher.finish());
        }
    }
}
