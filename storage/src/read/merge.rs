//! Merges one partition's contents from several sources into a canonical sequence.
//!
//! Sources yield rows and range tombstone markers in ascending or descending position order. The
//! merge yields each row once, with its newest covering deletion, and a marker wherever the newest
//! open range deletion changes. Range tombstones shadowed by the partition deletion are omitted.
//! Filtering shadowed cells is left to the consumer, which visits them anyway.
//!
//! `sorted_sources` holds the sources that have a head, sorted with the next one last. A source
//! that advanced is reinserted from that end, which takes one comparison as long as its head still
//! sorts first. That is the common case for the runs of an LSM tree.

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
    NeedsBlocks,
}

/// Merges several sources within one partition and slice.
#[derive(Default)]
pub(crate) struct RowMerger {
    reversed: bool,
    partition_deletion: Deletion,
    /// Newest open range deletion after the last marker, unless shadowed by the partition deletion.
    open_deletion: Deletion,
    /// The value of `open_deletion` before the last marker.
    previous_open_deletion: Deletion,
    /// Indexes of the sources being merged.
    participants: Vec<usize>,
    /// Sources whose head must be loaded.
    unfilled: Vec<usize>,
    sorted_sources: Vec<usize>,
    /// The other sources whose head is a version of the current row.
    duplicate_sources: Vec<usize>,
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
        self.open_deletion = Deletion::NONE;
        self.sorted_sources.clear();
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
        self.partition_deletion.newer(self.open_deletion)
    }

    /// Returns the range deletions below and above the current marker.
    pub(crate) fn marker(&self) -> (Deletion, Deletion) {
        if self.reversed {
            (self.open_deletion, self.previous_open_deletion)
        } else {
            (self.previous_open_deletion, self.open_deletion)
        }
    }

    /// Advances to the next row or marker.
    pub(crate) fn step(
        &mut self,
        sources: &mut [Source],
        access: &mut SourceAccess<'_>,
    ) -> Result<MergeStep> {
        loop {
            if !self.fill(sources, access)? {
                return Ok(MergeStep::NeedsBlocks);
            }
            let Some(first_source) = self.sorted_sources.pop() else {
                return Ok(MergeStep::End);
            };
            let Some(head) = sources[first_source].head.take() else { continue };
            self.unfilled.push(first_source);
            match head {
                Unfiltered::Marker { position, before, after } => {
                    if self.merge_markers(sources, first_source, position, before, after) {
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
                FillStatus::NeedsBlocks => index += 1,
                FillStatus::End => {
                    self.unfilled.swap_remove(index);
                }
                FillStatus::Loaded => {
                    self.unfilled.swap_remove(index);
                    self.insert(sources, source);
                }
            }
        }
        Ok(self.unfilled.is_empty())
    }

    fn insert(&mut self, sources: &[Source], source: usize) {
        let mut index = self.sorted_sources.len();
        while index > 0 && self.is_later(sources, source, self.sorted_sources[index - 1]) {
            index -= 1;
        }
        self.sorted_sources.insert(index, source);
    }

    /// Returns whether the head of `a` comes after the head of `b`.
    fn is_later(&self, sources: &[Source], a: usize, b: usize) -> bool {
        let (Some(a), Some(b)) = (&sources[a].head, &sources[b].head) else { return false };
        let is_marker = |unfiltered: &Unfiltered| matches!(unfiltered, Unfiltered::Marker { .. });
        // A row at a marker's position is covered by the marker's `after` deletion, so the marker
        // comes first going forwards and last in reverse.
        let (position_order, kind_order) = if self.reversed {
            (b.position().cmp(a.position()), is_marker(a).cmp(&is_marker(b)))
        } else {
            (a.position().cmp(b.position()), is_marker(b).cmp(&is_marker(a)))
        };
        position_order.then(kind_order) == Ordering::Greater
    }

    /// Consumes all markers at `position` and returns whether the newest range deletion changed.
    fn merge_markers(
        &mut self,
        sources: &mut [Source],
        first_source: usize,
        position: Slice,
        before: Deletion,
        after: Deletion,
    ) -> bool {
        sources[first_source].open_deletion = if self.reversed { before } else { after };
        while let Some(&next) = self.sorted_sources.last() {
            let Some(Unfiltered::Marker { position: next_position, before, after }) =
                &sources[next].head
            else {
                break;
            };
            if *next_position != position {
                break;
            }
            sources[next].open_deletion = if self.reversed { *before } else { *after };
            sources[next].head = None;
            self.sorted_sources.pop();
            self.unfilled.push(next);
        }
        self.previous_open_deletion = self.open_deletion;
        let open_deletions = self.participants.iter().map(|&source| sources[source].open_deletion);
        let newest = open_deletions.fold(Deletion::NONE, Deletion::newer);
        self.open_deletion =
            if self.partition_deletion.deletes(newest.timestamp) { Deletion::NONE } else { newest };
        self.position = position;
        self.open_deletion != self.previous_open_deletion
    }

    /// Consumes and merges all versions of the row at `position`. Returns whether anything remains.
    fn merge_row_versions(
        &mut self,
        sources: &mut [Source],
        position: Slice,
        row: Slice,
    ) -> Result<bool> {
        self.duplicate_sources.clear();
        while let Some(&next) = self.sorted_sources.last() {
            match &sources[next].head {
                Some(Unfiltered::Row { position: next_position, .. })
                    if *next_position == position => {}
                _ => break,
            }
            self.sorted_sources.pop();
            self.duplicate_sources.push(next);
        }
        self.is_merged = !self.duplicate_sources.is_empty();
        let mut is_non_empty = true;
        if self.is_merged {
            let covering = self.covering();
            self.merged.clear();
            let other_versions =
                self.duplicate_sources.iter().filter_map(|&source| match &sources[source].head {
                    Some(Unfiltered::Row { row, .. }) => Some(row),
                    _ => None,
                });
            is_non_empty = merge_versions(&row, other_versions, covering, &mut self.merged)?;
        }
        for &source in &self.duplicate_sources {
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
    mut other_versions: impl Iterator<Item = &'a Slice>,
    covering: Deletion,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let row = RowRef::parse(row)?;
    let (Some(second), third) = (other_versions.next(), other_versions.next()) else {
        return merge_rows(&[row], covering, out);
    };
    let second = RowRef::parse(second)?;
    let Some(third) = third else { return merge_rows(&[row, second], covering, out) };
    let mut rows = vec![row, second, RowRef::parse(third)?];
    for row in other_versions {
        rows.push(RowRef::parse(row)?);
    }
    merge_rows(&rows, covering, out)
}
