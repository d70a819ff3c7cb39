//! Snapshots of memtable partitions and their iterators.

use std::iter::Peekable;

use crate::error::Result;
use crate::memtable::row::RowEntry;
use crate::memtable::slot::{PackedPartition, StoredPartition};
use crate::model::tree::TreeIter;
use crate::model::{
    Deletion, LogPosition, Markers, PartitionHeader, PartitionKey, PartitionKeyRef, PositionRange,
    Token, Unfiltered, UnfilteredRef,
};

/// A snapshot of a memtable partition, unaffected by later writes.
#[derive(Clone, Debug)]
pub struct MemPartition {
    token: Token,
    pub(super) slot: StoredPartition,
}

impl MemPartition {
    pub(super) fn new(token: Token, slot: StoredPartition) -> MemPartition {
        MemPartition { token, slot }
    }

    /// Returns the partition key.
    pub fn key(&self) -> PartitionKey {
        let key = match &self.slot {
            StoredPartition::Packed(packed) => packed.key_slice(),
            StoredPartition::Wide(wide) => wide.key.clone(),
        };
        PartitionKey { token: self.token, key }
    }

    #[inline]
    pub(crate) fn key_ref(&self) -> PartitionKeyRef<'_> {
        PartitionKeyRef { token: self.token, key: self.slot.key() }
    }

    /// Returns the partition deletion, unless there is a static row.
    pub(crate) fn deletion_without_static_row(&self) -> Option<Deletion> {
        let StoredPartition::Wide(wide) = &self.slot else { return Some(Deletion::NONE) };
        wide.static_row.is_none().then_some(wide.deletion)
    }

    /// Returns the key, position and row if the partition is packed.
    pub(crate) fn single_row(&self) -> Option<(PartitionKeyRef<'_>, &[u8], &[u8])> {
        let StoredPartition::Packed(packed) = &self.slot else { return None };
        let key = PartitionKeyRef { token: self.token, key: packed.key() };
        Some((key, packed.position(), packed.row()))
    }

    /// Returns the size of the versions that [`MemPartition::header`] merges.
    #[inline]
    pub(crate) fn static_row_bytes(&self) -> usize {
        let StoredPartition::Wide(wide) = &self.slot else { return 0 };
        wide.static_row.as_ref().map_or(0, RowEntry::version_bytes)
    }

    /// Returns the key, partition deletion and static row.
    pub fn header(&self) -> Result<PartitionHeader> {
        let (deletion, static_row) = match &self.slot {
            StoredPartition::Packed(_) => (Deletion::NONE, None),
            StoredPartition::Wide(wide) => {
                let row =
                    wide.static_row.as_ref().map(|entry| entry.row(|_| Ok(()))).transpose()?;
                (wide.deletion, row)
            }
        };
        Ok(PartitionHeader { key: self.key(), deletion, static_row })
    }

    /// Returns the log position of the newest write.
    pub fn newest_log_position(&self) -> LogPosition {
        match &self.slot {
            StoredPartition::Packed(packed) => packed.newest_log_position(),
            StoredPartition::Wide(wide) => wide.newest_log_position,
        }
    }

    /// Returns whether `deletion` is known to shadow every row and range tombstone.
    pub(crate) fn is_shadowed_by(&self, deletion: Deletion) -> bool {
        let StoredPartition::Wide(wide) = &self.slot else { return false };
        wide.rows_shadowed_above.max(wide.range_timestamp_max) < deletion.timestamp
    }

    /// Iterates over the rows and range tombstone markers in `range`, in either direction. See
    /// [`Unfiltered`] for how range tombstones are clipped.
    pub fn iter(&self, range: &PositionRange, reversed: bool) -> MemIter {
        MemIter(match &self.slot {
            StoredPartition::Packed(packed) => {
                Inner::Packed(range.contains(packed.position()).then(|| packed.clone()))
            }
            StoredPartition::Wide(wide) => {
                let rows = wide.rows.range(range.start.clone(), range.end.clone(), reversed);
                let markers = wide.range_tombstones.markers(range, reversed);
                let iter = WideIter {
                    reversed,
                    rows,
                    is_row_consumed: false,
                    markers: markers.peekable(),
                    open_deletion: Deletion::NONE,
                };
                Inner::Wide(Box::new(iter))
            }
        })
    }
}

/// Iterates over a partition's snapshot; see [`MemPartition::iter`].
#[derive(Debug)]
pub struct MemIter(Inner);

#[derive(Debug)]
enum Inner {
    Packed(Option<PackedPartition>),
    Wide(Box<WideIter>),
}

#[derive(Debug)]
struct WideIter {
    reversed: bool,
    rows: TreeIter<RowEntry>,
    /// Whether the next item of `rows` has been returned. Advancing is deferred, so that the row
    /// can be borrowed.
    is_row_consumed: bool,
    markers: Peekable<Markers>,
    /// The range deletion that the last marker opened.
    open_deletion: Deletion,
}

impl MemIter {
    /// Seeks to the next marker if the open range tombstone shadows all rows before it. The
    /// iterator must belong to `partition`, and end where `range` does.
    pub(crate) fn skip_shadowed(&mut self, partition: &MemPartition, range: &PositionRange) {
        let (Inner::Wide(iter), StoredPartition::Wide(wide)) = (&mut self.0, &partition.slot)
        else {
            return;
        };
        if wide.survivors_shadowed_above >= iter.open_deletion.timestamp {
            return;
        }
        let Some(marker) = iter.markers.peek() else { return };
        let position = marker.position().clone();
        iter.rows = if iter.reversed {
            wide.rows.range(range.start.clone(), position, true)
        } else {
            wide.rows.range(position, range.end.clone(), false)
        };
        iter.is_row_consumed = false;
    }

    /// Borrows the next item, with a flag that is set if it is known to be the last. An item that
    /// cannot be borrowed from the memtable comes from [`MemIter::next_owned`], and is stored in
    /// `slot`.
    #[inline]
    pub(crate) fn next_ref<'a>(
        &'a mut self,
        slot: &'a mut Option<Unfiltered>,
        reserve: impl FnOnce(usize) -> Result<()>,
    ) -> Result<Option<(UnfilteredRef<'a>, bool)>> {
        let is_borrowed = match &mut self.0 {
            Inner::Wide(iter) => iter.borrow_next_row(),
            Inner::Packed(_) => false,
        };
        if !is_borrowed {
            *slot = self.next_owned(reserve).transpose()?;
        }
        Ok(match &self.0 {
            Inner::Wide(iter) if is_borrowed => {
                iter.rows.peek().and_then(RowEntry::as_single_version).map(|row| (row, false))
            }
            inner => slot.as_ref().map(|item| (item.as_ref(), matches!(inner, Inner::Packed(_)))),
        })
    }

    /// Returns the next item. Before merging the versions of a large row, passes their size to
    /// `reserve`.
    pub(crate) fn next_owned(
        &mut self,
        reserve: impl FnOnce(usize) -> Result<()>,
    ) -> Option<Result<Unfiltered>> {
        match &mut self.0 {
            Inner::Packed(packed) => {
                let (position, row) = packed.take()?.into_slices();
                Some(Ok(Unfiltered::Row { position, row }))
            }
            Inner::Wide(iter) => iter.next(reserve),
        }
    }
}

impl Iterator for MemIter {
    type Item = Result<Unfiltered>;

    fn next(&mut self) -> Option<Result<Unfiltered>> {
        self.next_owned(|_| Ok(()))
    }
}

impl WideIter {
    /// Moves past the previous item, and returns whether the next one is a marker.
    #[inline]
    fn is_marker_next(&mut self) -> bool {
        if std::mem::take(&mut self.is_row_consumed) {
            self.rows.advance();
        }
        match (self.markers.peek(), self.rows.peek()) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(marker), Some(row)) => {
                let row = row.position();
                let marker = marker.position().as_bytes();
                if self.reversed { marker > row } else { marker <= row }
            }
        }
    }

    /// Consumes the next item if it is a row that needs no merging, and leaves it in `rows`.
    #[inline]
    fn borrow_next_row(&mut self) -> bool {
        self.is_row_consumed = !self.is_marker_next()
            && self.rows.peek().and_then(RowEntry::as_single_version).is_some();
        self.is_row_consumed
    }

    fn next(&mut self, reserve: impl FnOnce(usize) -> Result<()>) -> Option<Result<Unfiltered>> {
        if self.is_marker_next() {
            let marker = self.markers.next()?;
            if let Unfiltered::Marker { before, after, .. } = marker {
                debug_assert_eq!(
                    self.open_deletion,
                    if self.reversed { after } else { before },
                    "a marker closes the open range tombstone"
                );
                self.open_deletion = if self.reversed { before } else { after };
            }
            return Some(Ok(marker));
        }
        let entry = self.rows.peek()?;
        let item =
            entry.row(reserve).map(|row| Unfiltered::Row { position: entry.position_slice(), row });
        self.is_row_consumed = true;
        Some(item)
    }
}
