//! Merges one partition's contents from several sources into a canonical sequence.
//!
//! Sources yield rows and range tombstone markers in ascending or descending position order. The
//! merge yields each row once, with its newest covering deletion, and a marker wherever the newest
//! open range deletion changes. Range tombstones shadowed by the partition deletion are omitted.
//! Filtering shadowed cells is left to the consumer, which visits them anyway.
//!
//! `sorted_sources` holds the sources that have a head, sorted with the next one last. A source
//! that advanced is reinserted from that end, which takes one comparison as long as its head still
//! sorts first. That is the common case for the runs of an LSM tree. Heads stay in their sources,
//! which advance only at the next step, so the current item is borrowed rather than copied.
//!
//! A read may *park* the sources that are entirely older than the open deletion. They leave the
//! merge, and seek to the position at which a marker ends that deletion.

use std::cmp::Ordering;
use std::sync::Arc;

use helenus_platform::runtime::block_in_place;
use smallvec::SmallVec;

use super::batch::{BatchLimit, ColumnScan, RowBatch};
use super::batch_merge::{BatchMerge, BatchRows, PartitionScope, RowLane};
use super::source::{MergeSource, SeekStatus, SourceAccess, SourceCursor, SourceItem};
use crate::error::Result;
use crate::model::row::SMALL_ROW_BYTES;
use crate::model::{
    Deletion, LARGE_ROW_BYTES, PartitionKey, PositionRange, RowRef, Slice, Unfiltered,
    UnfilteredRef, memory, merge_rows,
};

/// The rows that [`RowMerger::merge_batch`] may consume.
#[derive(Clone, Copy)]
pub(super) struct BatchRequest<'a> {
    pub(super) scan: &'a Arc<ColumnScan>,
    pub(super) key: &'a PartitionKey,
    pub(super) slice: &'a PositionRange,
    /// The first position that the batch must leave.
    pub(super) end: Option<&'a [u8]>,
    pub(super) limit: BatchLimit,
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
    /// A source whose head is the current item, or a version of it.
    current: usize,
    /// The merged row, if more than one source contained it.
    merged: Vec<u8>,
    is_merged: bool,
    /// See [`RowMerger::yield_shadowed_items`].
    yields_shadowed_items: bool,
    parked_sources: Vec<usize>,
    /// The slice that parked sources return to.
    parked_slice: Option<PositionRange>,
}

impl RowMerger {
    /// Sets the partition deletion for subsequent slices.
    pub(crate) fn set_partition_deletion(&mut self, deletion: Deletion) {
        self.partition_deletion = deletion;
    }

    /// Makes the merge yield the items that it would drop, so that the caller can bound its work:
    /// one version of an entirely shadowed row, and markers between equal deletions.
    pub(super) fn yield_shadowed_items(&mut self) {
        self.yields_shadowed_items = true;
    }

    /// Parks the sources that the open deletion shadows entirely, and lets the others skip what
    /// their own deletions shadow. The current item must have been consumed.
    pub(super) fn skip_shadowed(&mut self, sources: &mut [MergeSource], slice: &PositionRange) {
        let covering = self.covering();
        for &index in &self.participants {
            let source = &mut sources[index];
            if self.parked_sources.contains(&index) {
                continue;
            }
            if !source.is_shadowed_by(covering) {
                source.cursor.skip_shadowed(slice);
                continue;
            }
            source.open_deletion = Deletion::NONE;
            self.sorted_sources.retain(|other| *other != index);
            self.unfilled.retain(|other| *other != index);
            self.parked_sources.push(index);
            self.parked_slice = Some(slice.clone());
        }
    }

    /// Starts a slice over `participants`, which must already be positioned on it.
    pub(crate) fn begin(&mut self, participants: &[usize], reversed: bool) {
        self.reversed = reversed;
        self.open_deletion = Deletion::NONE;
        self.sorted_sources.clear();
        self.parked_sources.clear();
        self.participants.clear();
        self.participants.extend_from_slice(participants);
        self.unfilled.clone_from(&self.participants);
    }

    /// Adds a source that is positioned on the slice, and has nothing up to the last item.
    pub(super) fn add_participant(&mut self, source: usize) {
        self.participants.push(source);
        self.unfilled.push(source);
    }

    /// Returns the position of the item at which [`RowMerger::step_before`] has stopped, or `None`
    /// if the sources are exhausted.
    pub(super) fn next_position<'a>(&self, sources: &'a [MergeSource]) -> Option<&'a [u8]> {
        debug_assert!(self.unfilled.is_empty(), "every source has loaded its head");
        Some(sources[*self.sorted_sources.last()?].head()?.position())
    }

    /// Borrows the current row or marker. [`RowMerger::covering`] may still shadow a row.
    #[inline(always)]
    pub(crate) fn item<'a>(&'a self, sources: &'a [MergeSource]) -> Option<UnfilteredRef<'a>> {
        Some(match sources.get(self.current)?.head()? {
            UnfilteredRef::Row { position, .. } if self.is_merged => {
                UnfilteredRef::Row { position, row: &self.merged }
            }
            UnfilteredRef::Marker { position, .. } => {
                let (closed, opened) = (self.previous_open_deletion, self.open_deletion);
                let (before, after) =
                    if self.reversed { (opened, closed) } else { (closed, opened) };
                UnfilteredRef::Marker { position, before, after }
            }
            row => row,
        })
    }

    /// Frees the current row if it is large and was merged. It must not be borrowed again.
    #[inline]
    pub(crate) fn release_item(&mut self) {
        memory::recycle(&mut self.merged);
    }

    /// Returns the newest deletion that covers the current row.
    pub(crate) fn covering(&self) -> Deletion {
        self.partition_deletion.newer(self.open_deletion)
    }

    /// Advances to the next row or marker and borrows it.
    #[inline(always)]
    pub(crate) fn next<'a>(
        &'a mut self,
        sources: &'a mut [MergeSource],
        access: &mut SourceAccess<'_>,
    ) -> Result<SourceItem<'a>> {
        let status = self.step(sources, access)?;
        Ok(self.item_of_step(status, sources))
    }

    /// Borrows the item of a step that has returned `status`.
    #[inline(always)]
    pub(super) fn item_of_step<'a>(
        &'a self,
        status: SeekStatus,
        sources: &'a [MergeSource],
    ) -> SourceItem<'a> {
        match status {
            SeekStatus::Found => self.item(sources).map_or(SourceItem::End, SourceItem::Item),
            SeekStatus::Absent => SourceItem::End,
            SeekStatus::NeedsBlocks => SourceItem::NeedsBlocks,
        }
    }

    /// Consumes the next rows of all sources into `rows`. Returns `false` if there are none, if a marker
    /// comes first, or if blocks are missing. The current item must have been consumed.
    pub(super) fn merge_batch(
        &mut self,
        sources: &mut [MergeSource],
        access: &mut SourceAccess<'_>,
        request: BatchRequest<'_>,
        rows: &mut BatchRows,
    ) -> Result<bool> {
        let BatchRequest { scan, key, slice, end, limit } = request;
        if !self.fill_unless_batched(sources, access)? {
            return Ok(false);
        }
        let unread = self
            .sorted_sources
            .extract_if(.., |index| sources[*index].unread_row(scan, key, slice));
        self.unfilled.extend(unread);
        if !self.fill_unless_batched(sources, access)? {
            return Ok(false);
        }
        // Now `unfilled` has the column cursors. Of the others, only memtables can join them.
        let mut lanes = SmallVec::<RowLane<'_>, 4>::new();
        let mut lane_sources = SmallVec::<usize, 8>::new();
        lane_sources.extend(self.sorted_sources.extract_if(.., |index| {
            let SourceCursor::Memtable(source) = &mut sources[*index].cursor else { return false };
            let head = source.head.take_if(|head| matches!(head, Unfiltered::Row { .. }));
            let Some(rows) = source.rows.take_if(|_| head.is_some()) else { return false };
            lanes.push(RowLane::Memtable { rows, head });
            true
        }));
        let mut merge = BatchMerge::new(scan, access, limit, rows);
        for &index in &self.unfilled {
            let SourceCursor::Columns(cursor) = &sources[index].cursor else {
                unreachable!("every other source has been filled");
            };
            let (entries, continues) = cursor.unread_entries()?;
            let lane = merge.add_lane(index);
            lanes.push(RowLane::Block { lane, block: cursor.block()?, entries, continues });
            lane_sources.push(index);
        }
        let other_head = self.sorted_sources.last().and_then(|next| sources[*next].head());
        let end = other_head.map(UnfilteredRef::position).into_iter().chain(end).min();
        let scope = PartitionScope { key: key.as_ref(), covering: self.covering() };
        merge.add_rows(&mut lanes, scope, end)?;

        let progress = lanes.into_iter().map(|lane| match lane {
            RowLane::Block { entries, .. } => (entries.start, None),
            RowLane::Memtable { rows, head } => (0, Some((rows, head))),
        });
        for (index, progress) in lane_sources.into_iter().zip(progress.collect::<SmallVec<_, 4>>())
        {
            match (&mut sources[index].cursor, progress) {
                (SourceCursor::Columns(cursor), (entry, _)) => cursor.skip_to(entry),
                (SourceCursor::Memtable(source), (_, Some((rows, head)))) => {
                    (source.rows, source.head) = (Some(rows), head);
                    self.insert(sources, index);
                }
                _ => unreachable!("a lane has the kind of its source"),
            }
        }
        Ok(rows.totals.items > 0)
    }

    /// Like [`RowMerger::fill`], but leaves the column cursors that have unread entries without a head.
    fn fill_unless_batched(
        &mut self,
        sources: &mut [MergeSource],
        access: &mut SourceAccess<'_>,
    ) -> Result<bool> {
        let mut has_blocks = true;
        for source in std::mem::take(&mut self.unfilled) {
            match sources[source].fill_unless_batched(access)? {
                Some(SeekStatus::Absent) => {}
                Some(SeekStatus::Found) => self.insert(sources, source),
                status => {
                    has_blocks &= status.is_none();
                    self.unfilled.push(source);
                }
            }
            if sources[source].large_block_bytes() > 0 {
                access.reserve_blocks(sources)?;
            }
        }
        Ok(has_blocks)
    }

    /// Like [`SourceCursor::batch_before`], up to the next item of any other source. The current item
    /// must have been consumed.
    pub(super) fn next_batch<'a>(
        &mut self,
        sources: &'a mut [MergeSource],
        access: &mut SourceAccess<'_>,
        limit: BatchLimit,
    ) -> Result<Option<RowBatch<'a>>> {
        debug_assert!(self.covering().is_none());
        // The largest file is the most likely to have the next rows.
        let has_columns =
            |index: &usize| matches!(sources[*index].cursor, SourceCursor::Columns(_));
        let row_count = |index: &usize| sources[*index].sstable().map(|table| table.stats().rows);
        let source = self.unfilled.iter().copied().filter(has_columns).max_by_key(row_count);
        let Some(source) = source else { return Ok(None) };
        self.unfilled.retain(|other| *other != source);
        let are_others_filled = self.fill(sources, access);
        self.unfilled.push(source);
        if !are_others_filled? {
            return Ok(None);
        }
        let Some(&next) = self.sorted_sources.last() else {
            return sources[source].cursor.batch_before(None, access, limit);
        };
        let Ok([source, next]) = sources.get_disjoint_mut([source, next]) else {
            unreachable!("a source either has a head or is unfilled");
        };
        source.cursor.batch_before(next.head().map(|head| head.position()), access, limit)
    }

    /// Advances to the next row or marker.
    #[inline(always)]
    pub(crate) fn step(
        &mut self,
        sources: &mut [MergeSource],
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        self.step_before(None, sources, access)
    }

    /// Like [`RowMerger::step`], but leaves an item at or after `bound`, in read order, for a later
    /// step, and returns [`SeekStatus::Absent`] instead.
    #[inline(always)]
    pub(super) fn step_before(
        &mut self,
        bound: Option<&[u8]>,
        sources: &mut [MergeSource],
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        if let [source] = *self.unfilled {
            match sources[source].fill(access)? {
                SeekStatus::NeedsBlocks => return Ok(SeekStatus::NeedsBlocks),
                SeekStatus::Found if self.has_next_row(sources, source, bound) => {
                    (self.current, self.is_merged) = (source, false);
                    return Ok(SeekStatus::Found);
                }
                SeekStatus::Found => self.insert(sources, source),
                SeekStatus::Absent => {}
            }
            self.unfilled.clear();
        }
        self.merge_heads(bound, sources, access)
    }

    /// Returns whether the head of `source` is a row that precedes `bound` and all of
    /// `sorted_sources`.
    #[inline(always)]
    fn has_next_row(&self, sources: &[MergeSource], source: usize, bound: Option<&[u8]>) -> bool {
        let Some(UnfilteredRef::Row { position, .. }) = sources[source].head() else {
            return false;
        };
        if bound.is_some_and(|bound| !self.precedes(position, bound)) {
            return false;
        }
        let Some(&next) = self.sorted_sources.last() else { return true };
        sources[next].head().is_some_and(|next| self.precedes(position, next.position()))
    }

    #[inline(always)]
    fn precedes(&self, position: &[u8], other: &[u8]) -> bool {
        let earlier = if self.reversed { Ordering::Greater } else { Ordering::Less };
        position.cmp(other) == earlier
    }

    fn merge_heads(
        &mut self,
        bound: Option<&[u8]>,
        sources: &mut [MergeSource],
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        loop {
            if !self.fill(sources, access)? {
                return Ok(SeekStatus::NeedsBlocks);
            }
            if let Some(bound) = bound
                && self.next_position(sources).is_some_and(|next| !self.precedes(next, bound))
            {
                return Ok(SeekStatus::Absent);
            }
            let Some(first_source) = self.sorted_sources.pop() else {
                return Ok(SeekStatus::Absent);
            };
            let Some(head) = sources[first_source].head() else { continue };
            self.current = first_source;
            // From here on, `unfilled` lists the sources that have a version of the current item.
            self.unfilled.push(first_source);
            while let Some(&next) = self.sorted_sources.last()
                && sources[next].head().is_some_and(|other| self.compare(head, other).is_eq())
            {
                self.sorted_sources.pop();
                self.unfilled.push(next);
            }
            debug_assert!(
                self.unfilled.len() + self.sorted_sources.len() + self.parked_sources.len()
                    <= self.participants.len(),
                "a source is in one list at a time"
            );
            debug_assert!(
                self.sorted_sources
                    .last()
                    .and_then(|&next| sources[next].head())
                    .is_none_or(|next| self.compare(head, next).is_lt()),
                "the merge yields items in read order"
            );
            let is_visible = match head {
                UnfilteredRef::Marker { .. } => {
                    let open_deletion = self.apply_markers(sources);
                    if self.unpark_sources(sources, open_deletion) {
                        continue;
                    }
                    self.previous_open_deletion = self.open_deletion;
                    self.open_deletion = open_deletion;
                    self.open_deletion != self.previous_open_deletion
                }
                UnfilteredRef::Row { .. } => self.merge_row_versions(sources, access)?,
            };
            if is_visible {
                return Ok(SeekStatus::Found);
            }
            if self.yields_shadowed_items {
                self.is_merged = false;
                return Ok(SeekStatus::Found);
            }
        }
    }

    /// Restarts, at the current marker, the parked sources that `open_deletion` does not shadow.
    /// Returns whether there were any. They may have range tombstones open at this position, so the
    /// current markers then return to the merge.
    fn unpark_sources(&mut self, sources: &mut [MergeSource], open_deletion: Deletion) -> bool {
        let covering = self.partition_deletion.newer(open_deletion);
        if self.parked_sources.iter().all(|&index| sources[index].is_shadowed_by(covering)) {
            return false;
        }
        let (Some(marker), Some(slice)) = (sources[self.current].head(), &self.parked_slice) else {
            unreachable!("sources are parked within a slice, and unparked at a marker");
        };
        let mut remainder = slice.clone();
        if self.reversed {
            remainder.end = Slice::copy(marker.position());
        } else {
            remainder.start = Slice::copy(marker.position());
        }
        if remainder.is_empty() {
            return false;
        }
        self.sorted_sources.append(&mut self.unfilled);
        for index in std::mem::take(&mut self.parked_sources) {
            if sources[index].is_shadowed_by(covering) {
                self.parked_sources.push(index);
            } else {
                sources[index].start_slice(&remainder, self.reversed);
                self.unfilled.push(index);
            }
        }
        true
    }

    /// Loads a head for every source that is not exhausted. Returns `false` if blocks are missing.
    fn fill(&mut self, sources: &mut [MergeSource], access: &mut SourceAccess<'_>) -> Result<bool> {
        let mut index = 0;
        while index < self.unfilled.len() {
            let source = self.unfilled[index];
            match sources[source].fill(access)? {
                SeekStatus::NeedsBlocks => index += 1,
                SeekStatus::Absent => {
                    self.unfilled.swap_remove(index);
                }
                SeekStatus::Found => {
                    self.unfilled.swap_remove(index);
                    self.insert(sources, source);
                    if sources[source].large_block_bytes() > 0 {
                        access.reserve_blocks(sources)?;
                    }
                }
            }
        }
        Ok(self.unfilled.is_empty())
    }

    fn insert(&mut self, sources: &[MergeSource], source: usize) {
        let Some(head) = sources[source].head() else { return };
        debug_assert!(!self.sorted_sources.contains(&source), "a source has one head");
        debug_assert!(!self.parked_sources.contains(&source), "a parked source is not read");
        let is_earlier = |other: &&usize| {
            sources[**other].head().is_some_and(|other| self.compare(other, head).is_lt())
        };
        let earlier_count = self.sorted_sources.iter().rev().take_while(is_earlier).count();
        self.sorted_sources.insert(self.sorted_sources.len() - earlier_count, source);
    }

    /// Compares two heads in read order.
    #[inline]
    fn compare(&self, a: UnfilteredRef<'_>, b: UnfilteredRef<'_>) -> Ordering {
        let is_row = |item| matches!(item, UnfilteredRef::Row { .. });
        // A row at a marker's position is covered by the marker's `after` deletion, so the marker
        // comes first going forwards and last in reverse.
        let order = a.position().cmp(b.position()).then(is_row(a).cmp(&is_row(b)));
        if self.reversed { order.reverse() } else { order }
    }

    /// Applies the markers at the current position. Returns the range deletion that follows them.
    fn apply_markers(&self, sources: &mut [MergeSource]) -> Deletion {
        for &source in &self.unfilled {
            debug_assert!(
                matches!(sources[source].head(), Some(UnfilteredRef::Marker { .. })),
                "a row is never consumed together with markers"
            );
            if let Some(UnfilteredRef::Marker { before, after, .. }) = sources[source].head() {
                sources[source].open_deletion = if self.reversed { before } else { after };
            }
        }
        let open_deletions = self.participants.iter().map(|&source| sources[source].open_deletion);
        let newest = open_deletions.fold(Deletion::NONE, Deletion::newer);
        if self.partition_deletion.deletes(newest.timestamp) { Deletion::NONE } else { newest }
    }

    /// Merges the versions of the current row. Returns whether anything remains.
    fn merge_row_versions(
        &mut self,
        sources: &[MergeSource],
        access: &SourceAccess<'_>,
    ) -> Result<bool> {
        self.is_merged = self.unfilled.len() > 1;
        if !self.is_merged {
            return Ok(true);
        }
        let mut versions = SmallVec::<RowRef<'_>, 2>::new();
        let mut bytes = 0;
        for &source in &self.unfilled {
            if let Some(UnfilteredRef::Row { row, .. }) = sources[source].head() {
                versions.push(RowRef::parse(row)?);
                bytes += row.len();
            }
        }
        debug_assert_eq!(
            versions.len(),
            self.unfilled.len(),
            "a marker is never merged into a row"
        );
        self.release_item();
        let covering = self.covering();
        if bytes >= SMALL_ROW_BYTES {
            return merge_selected(&versions, covering, access, &mut self.merged);
        }
        merge_rows(&versions, covering, &mut self.merged)
    }
}

/// Like [`merge_rows`], but leaves out large values that the read does not select, and reserves memory.
#[inline(never)]
pub(super) fn merge_selected(
    versions: &[RowRef<'_>],
    covering: Deletion,
    access: &SourceAccess<'_>,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let mut copies = SmallVec::<Vec<u8>, 2>::new();
    let mut selected = SmallVec::<RowRef<'_>, 2>::new();
    let mut reductions = SmallVec::<_, 2>::new();
    for version in versions {
        match version.without_unselected(access.blocks.columns())? {
            Some(reduced) => reductions.push(reduced),
            None => selected.push(*version),
        }
    }
    let whole_bytes: usize = selected.iter().map(|version| version.bytes().len()).sum();
    let bytes = whole_bytes + reductions.iter().map(|row| row.len()).sum::<usize>();
    access.reserve_if_large(bytes)?;
    for reduced in &reductions {
        let mut copy = Vec::with_capacity(reduced.len());
        reduced.write(&mut copy);
        copies.push(copy);
    }
    for copy in &copies {
        selected.push(RowRef::parse(copy)?);
    }
    if bytes >= LARGE_ROW_BYTES {
        return block_in_place(|| merge_rows(&selected, covering, out));
    }
    merge_rows(&selected, covering, out)
}
