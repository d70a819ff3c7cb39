//! Merges one partition's contents from several sources into a canonical sequence.
//!
//! Sources yield rows and range tombstone markers in ascending or descending position order. The
//! merge yields each row once, with its newest covering deletion, and a marker wherever the newest
//! open range deletion changes. Range tombstones shadowed by the partition deletion are omitted.
//! Filtering shadowed cells is left to the consumer, which visits them anyway.
//!
//! `order` holds the sources that have a head, sorted with the next one last. A source that
//! advanced is reinserted from that end, which takes one comparison while it stays in the lead.
//! That is the common case for the runs of an LSM tree.

use std::cmp::Ordering;

use super::source::{FillStatus, Source, SourceAccess};
use crate::error::Result;
use crate::model::{Deletion, RowRef, Slice, Unfiltered, merge_rows};

/// The result of a merge step. Use the merge's accessors to read a `Row` or `Marker`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeStep {
    Row,
    Marker,
    /// The range is exhausted.
    End,
    /// Blocks are missing and were added to the access's block list.
    Missing,
}

/// Merges several sources within one partition and slice.
#[derive(Default)]
pub(crate) struct RowMerger {
    reversed: bool,
    partition_deletion: Deletion,
    /// Newest open range deletion after the last marker, unless shadowed by the partition deletion.
    open: Deletion,
    /// The value of `open` before the last marker.
    before: Deletion,
    /// Indexes of the sources being merged.
    participants: Vec<usize>,
    /// Sources whose head must be loaded.
    unfilled: Vec<usize>,
    order: Vec<usize>,
    /// Sources whose head is the current row.
    group: Vec<usize>,
    position: Slice,
    row: Slice,
    /// The merged row, if more than one source contained it.
    merged: Vec<u8>,
    is_merged: bool,
}

impl RowMerger {
    /// Sets the partition deletion for subsequent slices.
    pub(crate) fn set_partition_deletion(&mut self, deletion: Deletion) {
        self.partition_deletion = deletion;
    }

    /// Starts a slice over `participants`, which must already be positioned on it.
    pub(crate) fn begin(&mut self, participants: &[usize], reversed: bool) {
        self.reversed = reversed;
        self.open = Deletion::NONE;
        self.order.clear();
        self.participants.clear();
        self.participants.extend_from_slice(participants);
        self.unfilled.clone_from(&self.participants);
    }

    /// Returns the position of the current row or marker.
    pub(crate) fn position(&self) -> &Slice {
        &self.position
    }

    /// Returns the current row, which [`RowMerger::covering`] may still shadow.
    pub(crate) fn row(&self) -> &[u8] {
        if self.is_merged { &self.merged } else { &self.row }
    }

    /// Returns the current row, without copying if it has a single source.
    pub(crate) fn shared_row(&self) -> Slice {
        if self.is_merged { Slice::copy(&self.merged) } else { self.row.clone() }
    }

    /// Returns the newest deletion that covers the current row.
    pub(crate) fn covering(&self) -> Deletion {
        self.partition_deletion.newer(self.open)
    }

    /// Returns the range deletions below and above the current marker.
    pub(crate) fn marker(&self) -> (Deletion, Deletion) {
        if self.reversed { (self.open, self.before) } else { (self.before, self.open) }
    }

    /// Advances to the next row or marker.
    pub(crate) fn step(
        &mut self,
        sources: &mut [Source],
        access: &mut SourceAccess<'_>,
    ) -> Result<MergeStep> {
        loop {
            if !self.fill(sources, access)? {
                return Ok(MergeStep::Missing);
            }
            let Some(first) = self.order.pop() else {
                return Ok(MergeStep::End);
            };
            let Some(head) = sources[first].head.take() else { continue };
            self.unfilled.push(first);
            match head {
                Unfiltered::Marker { position, before, after } => {
                    if self.merge_markers(sources, first, position, before, after) {
                        return Ok(MergeStep::Marker);
                    }
                }
                Unfiltered::Row { position, row } => {
                    if self.merge_row_versions(sources, position, row)? {
                        return Ok(MergeStep::Row);
                    }
                }
            }
        }
    }

    /// Loads a head for every source that is not exhausted. Returns `false` if blocks are missing.
    fn fill(&mut self, sources: &mut [Source], access: &mut SourceAccess<'_>) -> Result<bool> {
        let mut index = 0;
        while index < self.unfilled.len() {
            let source = self.unfilled[index];
            match sources[source].fill(access)? {
                FillStatus::Missing => index += 1,
                FillStatus::End => {
                    self.unfilled.swap_remove(index);
                }
                FillStatus::Head => {
                    self.unfilled.swap_remove(index);
                    self.insert(sources, source);
                }
            }
        }
        Ok(self.unfilled.is_empty())
    }

    fn insert(&mut self, sources: &[Source], source: usize) {
        let mut at = self.order.len();
        while at > 0 && self.is_later(sources, source, self.order[at - 1]) {
            at -= 1;
        }
        self.order.insert(at, source);
    }

    /// Returns whether the head of `a` comes after the head of `b`.
    fn is_later(&self, sources: &[Source], a: usize, b: usize) -> bool {
        let (Some(a), Some(b)) = (&sources[a].head, &sources[b].head) else { return false };
        let is_marker = |unfiltered: &Unfiltered| matches!(unfiltered, Unfiltered::Marker { .. });
        // A row at a marker's position is covered by the marker's `after` deletion, so the marker
        // comes first going forwards and last in reverse.
        let (positions, markers_first) = if self.reversed {
            (b.position().cmp(a.position()), is_marker(a).cmp(&is_marker(b)))
        } else {
            (a.position().cmp(b.position()), is_marker(b).cmp(&is_marker(a)))
        };
        positions.then(markers_first) == Ordering::Greater
    }

    /// Consumes all markers at `position` and returns whether the newest range deletion changed.
    fn merge_markers(
        &mut self,
        sources: &mut [Source],
        first: usize,
        position: Slice,
        before: Deletion,
        after: Deletion,
    ) -> bool {
        sources[first].open = if self.reversed { before } else { after };
        while let Some(&next) = self.order.last() {
            let Some(Unfiltered::Marker { position: other, before, after }) = &sources[next].head
            else {
                break;
            };
            if *other != position {
                break;
            }
            sources[next].open = if self.reversed { *before } else { *after };
            sources[next].head = None;
            self.order.pop();
            self.unfilled.push(next);
        }
        self.before = self.open;
        let opens = self.participants.iter().map(|&source| sources[source].open);
        let newest = opens.fold(Deletion::NONE, Deletion::newer);
        self.open =
            if self.partition_deletion.deletes(newest.timestamp) { Deletion::NONE } else { newest };
        self.position = position;
        self.open != self.before
    }

    /// Consumes and merges all versions of the row at `position`. Returns whether anything remains.
    fn merge_row_versions(
        &mut self,
        sources: &mut [Source],
        position: Slice,
        row: Slice,
    ) -> Result<bool> {
        self.group.clear();
        while let Some(&next) = self.order.last() {
            match &sources[next].head {
                Some(Unfiltered::Row { position: other, .. }) if *other == position => {}
                _ => break,
            }
            self.order.pop();
            self.group.push(next);
        }
        self.is_merged = !self.group.is_empty();
        let mut is_non_empty = true;
        if self.is_merged {
            let covering = self.covering();
            self.merged.clear();
            let others = self.group.iter().filter_map(|&source| match &sources[source].head {
                Some(Unfiltered::Row { row, .. }) => Some(row),
                _ => None,
            });
            is_non_empty = merge_versions(&row, others, covering, &mut self.merged)?;
        }
        for &source in &self.group {
            sources[source].head = None;
            self.unfilled.push(source);
        }
        self.position = position;
        self.row = row;
        Ok(is_non_empty)
    }
}

/// Merges a row with its other versions. The common case of two does not allocate.
fn merge_versions<'a>(
    row: &'a Slice,
    mut others: impl Iterator<Item = &'a Slice>,
    covering: Deletion,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let row = RowRef::parse(row)?;
    let (Some(other), third) = (others.next(), others.next()) else {
        return merge_rows(&[row], covering, out);
    };
    let other = RowRef::parse(other)?;
    let Some(third) = third else { return merge_rows(&[row, other], covering, out) };
    let mut rows = vec![row, other, RowRef::parse(third)?];
    for row in others {
        rows.push(RowRef::parse(row)?);
    }
    merge_rows(&rows, covering, out)
}
