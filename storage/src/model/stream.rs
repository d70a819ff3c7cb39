//! The items that memtables, SSTables and merges yield within a partition.

use crate::model::{Deletion, PartitionKey, Slice};

/// A row or range tombstone marker, yielded in ascending or descending position order.
///
/// Sources do not apply their own deletions, so a row may be covered by the enclosing range
/// tombstone. Markers never overlap. A source clips range tombstones to the requested range: one
/// that is open where iteration starts produces a marker there (`range.start` forwards, `range.end`
/// in reverse), and one that is open where iteration ends is closed by a final marker.
///
/// In both directions, `before` applies just below the position and `after` from the position
/// onwards. A row at a marker's position is thus covered by `after`, so the marker precedes the row
/// going forwards and follows it in reverse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unfiltered {
    /// A row.
    Row {
        /// The clustering position.
        position: Slice,
        /// The encoded row; see [`crate::model::RowRef`].
        row: Slice,
    },
    /// A range tombstone marker: the open range deletion changes at this position.
    Marker {
        /// The clustering position.
        position: Slice,
        /// The deletion below the position, or `Deletion::NONE`.
        before: Deletion,
        /// The deletion from the position onwards, or `Deletion::NONE`.
        after: Deletion,
    },
}

impl Unfiltered {
    /// Returns the clustering position.
    pub fn position(&self) -> &Slice {
        match self {
            Unfiltered::Row { position, .. } | Unfiltered::Marker { position, .. } => position,
        }
    }

    #[inline]
    pub(crate) fn as_ref(&self) -> UnfilteredRef<'_> {
        match self {
            Unfiltered::Row { position, row } => UnfilteredRef::Row { position, row },
            Unfiltered::Marker { position, before, after } => {
                UnfilteredRef::Marker { position, before: *before, after: *after }
            }
        }
    }
}

/// An [`Unfiltered`] borrowed from its source.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UnfilteredRef<'a> {
    Row { position: &'a [u8], row: &'a [u8] },
    Marker { position: &'a [u8], before: Deletion, after: Deletion },
}

impl<'a> UnfilteredRef<'a> {
    #[inline]
    pub(crate) fn position(self) -> &'a [u8] {
        match self {
            UnfilteredRef::Row { position, .. } | UnfilteredRef::Marker { position, .. } => {
                position
            }
        }
    }
}

/// The partition-level data that precedes the rows.
#[derive(Debug, PartialEq, Eq)]
pub struct PartitionHeader {
    /// The partition key.
    pub key: PartitionKey,
    /// The partition deletion, or `Deletion::NONE`.
    pub deletion: Deletion,
    /// The static row, if any. It may be shadowed by `deletion`.
    pub static_row: Option<Slice>,
}

impl Clone for PartitionHeader {
    #[inline]
    fn clone(&self) -> PartitionHeader {
        let PartitionHeader { key, deletion, static_row } = self;
        PartitionHeader { key: key.clone(), deletion: *deletion, static_row: static_row.clone() }
    }

    /// Cheaper than `clone` when both headers share a block.
    #[inline]
    fn clone_from(&mut self, other: &PartitionHeader) {
        self.key.clone_from(&other.key);
        self.deletion = other.deletion;
        self.static_row.clone_from(&other.static_row);
    }
}
