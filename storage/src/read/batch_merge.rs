//! Merges the current blocks of a scan's sources into one batch, by their keys alone.
//!
//! A row that only one column block has stays there, and the batch refers to it. The block's mask says
//! whether it is live, and its timestamps whether a deletion of its range or partition affects it. Only
//! the other rows are examined one by one: those with several versions, those of memtables and row
//! blocks, and those that a deletion shadows in part. Their live cells are copied to *loose* columns.
//!
//! A batch ends where any source needs its next block. It also ends before what only the merge of
//! single rows handles: a range tombstone marker, a static row, a large row or an original key.

use std::ops::Range;

use smallvec::SmallVec;

use super::batch::{BatchLimit, ColumnScan, ColumnValues, RowCounts};
use super::digest::header_digest;
use super::loose_rows::LooseRows;
use super::scan_block::{Coverage, ScanBlock};
use super::source::{MemtableSource, SourceAccess};
use crate::error::Result;
use crate::memtable::{MemIter, MemPartition};
use crate::model::row::SMALL_ROW_BYTES;
use crate::model::{
    Deletion, PartitionKey, PartitionKeyRef, PositionRange, RowRef, Token, Unfiltered,
    live_row_ref, merge_rows, row_digest, sort_prefix,
};
use crate::sstable::EntryClass;

/// A batch copies no larger row, and ends once it has examined this much.
const LOOSE_BYTES_MAX: usize = 64 * SMALL_ROW_BYTES;

/// The place of a row: an entry of a lane's block or, in lane 0, a loose row.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    pub(super) lane: u32,
    pub(super) row: u32,
}

/// What a merge has consumed.
#[derive(Clone, Copy, Default)]
pub(super) struct MergeTotals {
    /// Rows, whether live or not, and partitions without any.
    pub(super) items: usize,
    pub(super) partitions: usize,
    pub(super) tombstones: u32,
    /// The rows under a deletion that are not live.
    pub(super) covered_rows: u32,
    /// The size of the rows that were examined one by one.
    pub(super) loose_bytes: usize,
    pub(super) counts: RowCounts,
    pub(super) digest: u64,
}

/// The rows of the latest batch, and buffers for the next.
#[derive(Default)]
pub(super) struct BatchRows {
    /// The live rows, in order.
    pub(super) slots: Vec<Slot>,
    pub(super) loose: LooseRows,
    /// The index among the scan's sources of each lane. Lane 0 stands for the loose rows.
    pub(super) sources: Vec<usize>,
    pub(super) totals: MergeTotals,
    /// Where the merge of a partition's rows, or of whole partitions, has ended.
    pub(super) last_position: Vec<u8>,
    pub(super) last_key: Option<PartitionKey>,
    versions: Vec<u8>,
    merged: Vec<u8>,
    scratch: Vec<u8>,
}

/// The unread rows of one source within a partition.
pub(super) enum RowLane<'a> {
    /// `continues` is set if further rows may lie in the next block.
    Block {
        lane: u32,
        block: &'a ScanBlock,
        entries: Range<usize>,
        continues: bool,
    },
    Memtable {
        rows: MemIter,
        head: Option<Unfiltered>,
    },
}

impl RowLane<'_> {
    /// Returns the [`sort_prefix`] of the next position, or `None` at the end.
    #[inline(always)]
    fn prefix(&self) -> Result<Option<u128>> {
        Ok(match self {
            RowLane::Block { entries, .. } if entries.start == entries.end => None,
            RowLane::Block { block, entries, .. } => {
                Some(block.locate(block.columns.positions())?.sort_prefix(entries.start))
            }
            RowLane::Memtable { head, .. } => {
                head.as_ref().map(|head| sort_prefix(head.position()))
            }
        })
    }

    fn position(&self) -> Result<&[u8]> {
        match self {
            RowLane::Block { block, entries, .. } => block.position(entries.start),
            RowLane::Memtable { head, .. } => Ok(head.as_ref().map_or(&[], |head| head.position())),
        }
    }

    fn is_at_end(&self) -> bool {
        match self {
            RowLane::Block { entries, .. } => entries.is_empty(),
            RowLane::Memtable { head, .. } => head.is_none(),
        }
    }
}

/// The unread partitions of one source that a batch may include.
pub(super) struct PartitionLane<'a> {
    pub(super) lane: u32,
    pub(super) input: PartitionInput<'a>,
    pub(super) partitions: Range<usize>,
    /// Whether the partition after these is known to lie beyond the batch.
    pub(super) is_bounded: bool,
}

#[derive(Clone, Copy)]
pub(super) enum PartitionInput<'a> {
    Block(&'a ScanBlock),
    /// Partition 0 is the current one.
    Memtable(&'a MemtableSource),
}

impl<'a> PartitionInput<'a> {
    pub(super) fn key(self, partition: usize) -> Result<PartitionKeyRef<'a>> {
        match self {
            PartitionInput::Block(block) => block.partition_key(partition),
            PartitionInput::Memtable(source) => Ok(source.upcoming(partition).key_ref()),
        }
    }

    #[inline(always)]
    fn token(self, partition: usize) -> Result<Token> {
        match self {
            PartitionInput::Block(block) => Ok(block.tokens()?[partition]),
            PartitionInput::Memtable(source) => Ok(source.upcoming(partition).key_ref().token),
        }
    }

    #[inline(always)]
    fn key_bytes(self, partition: usize) -> Result<&'a [u8]> {
        match self {
            PartitionInput::Block(block) => block.locate(block.columns.key_bytes(partition)),
            PartitionInput::Memtable(source) => Ok(source.upcoming(partition).key_ref().key),
        }
    }
}

/// The partition whose rows are merged.
#[derive(Clone, Copy)]
pub(super) struct PartitionScope<'a> {
    pub(super) key: PartitionKeyRef<'a>,
    /// The newest deletion that covers the rows.
    pub(super) covering: Deletion,
}

/// Returns the index of the lowest of `heads`, and the lowest of the others.
#[inline(always)]
fn two_lowest<T: Ord + Copy>(heads: &[T], highest: T) -> (usize, T) {
    let (mut first, mut lowest, mut second) = (0, heads[0], highest);
    for (index, head) in heads.iter().enumerate().skip(1) {
        second = second.min(lowest.max(*head));
        first = std::hint::select_unpredictable(*head < lowest, index, first);
        lowest = lowest.min(*head);
    }
    (first, second)
}

/// One merge. Its methods return `false` if the batch must end before what they were to add.
pub(super) struct BatchMerge<'a> {
    scan: &'a ColumnScan,
    access: &'a SourceAccess<'a>,
    limit: BatchLimit,
    rows: &'a mut BatchRows,
}

impl<'a> BatchMerge<'a> {
    pub(super) fn new(
        scan: &'a ColumnScan,
        access: &'a SourceAccess<'a>,
        limit: BatchLimit,
        rows: &'a mut BatchRows,
    ) -> BatchMerge<'a> {
        rows.slots.clear();
        rows.loose.clear();
        rows.sources.clear();
        rows.sources.push(usize::MAX);
        rows.totals = MergeTotals::default();
        BatchMerge { scan, access, limit, rows }
    }

    /// Returns the number by which the batch refers to a source.
    pub(super) fn add_lane(&mut self, source: usize) -> u32 {
        self.rows.sources.push(source);
        self.rows.sources.len() as u32 - 1
    }

    /// Adds whole partitions, with their rows in `slice`, and advances `lanes` past them.
    pub(super) fn add_partitions(
        &mut self,
        lanes: &mut [PartitionLane<'_>],
        slice: Option<&PositionRange>,
    ) -> Result<()> {
        let mut open: SmallVec<_, 8> =
            lanes.iter_mut().filter(|lane| !lane.partitions.is_empty()).collect();
        let mut tokens = SmallVec::<Token, 8>::new();
        for lane in &open {
            // A single lane needs no tokens.
            tokens.push(if open.len() > 1 {
                lane.input.token(lane.partitions.start)?
            } else {
                Token(0)
            });
        }
        let mut last = None;
        'merge: while !open.is_empty() {
            let (first, second) = two_lowest(&tokens, Token(i64::MAX));
            if let (PartitionInput::Block(block), None, 2..) =
                (open[first].input, slice, open.len())
            {
                let lane = &mut *open[first];
                if self.add_plain_partitions(lane, block, &mut tokens[first], second)? {
                    last = Some((lane.input, lane.partitions.start - 1));
                    continue;
                }
            }
            let mut group = SmallVec::<usize, 4>::from([first]);
            if open.len() > 1 && tokens[first] == second {
                let key = |index: usize| open[index].input.key_bytes(open[index].partitions.start);
                group = break_tie(&tokens, second, key)?;
            }
            let PartitionLane { lane, input, ref partitions, .. } = *open[group[0]];
            let mut count = 0;
            if let (PartitionInput::Block(block), [_], None) = (input, group.as_slice(), slice) {
                let mut run = partitions.clone();
                if open.len() > 1 {
                    let later = block.tokens()?[run.start + 1..run.end].iter();
                    run.end = run.start + 1 + later.take_while(|token| **token < second).count();
                }
                count = self.add_block_partitions(lane, block, run)?;
            } else if self.add_partition(group.iter().map(|index| &*open[*index]), slice)? {
                count = 1;
            }
            if count == 0 {
                break;
            }
            last = Some((input, partitions.start + count - 1));
            self.rows.totals.partitions += count;
            for &index in &group {
                open[index].partitions.start += count;
            }
            for &index in group.iter().rev() {
                let lane = &open[index];
                if !lane.partitions.is_empty() {
                    if open.len() > 1 {
                        tokens[index] = lane.input.token(lane.partitions.start)?;
                    }
                } else if lane.is_bounded {
                    open.remove(index);
                    tokens.remove(index);
                } else {
                    break 'merge;
                }
            }
        }
        let last_key = last.map(|(input, partition)| input.key(partition)).transpose()?;
        self.rows.last_key = last_key.map(|key| key.to_key());
        Ok(())
    }

    /// Takes the usual step among interleaved files: adds the partitions below `end` while they have
    /// only live rows and do not end their lane. Updates `token`, which is that of the next one.
    #[inline(always)]
    fn add_plain_partitions(
        &mut self,
        PartitionLane { lane, partitions, .. }: &mut PartitionLane<'_>,
        block: &ScanBlock,
        token: &mut Token,
        end: Token,
    ) -> Result<bool> {
        if block.columns.has_headers() {
            return Ok(false);
        }
        let tokens = block.tokens()?;
        let start = partitions.start;
        let first_entry = block.columns.entries(start).start;
        let entries_end = first_entry + self.limit.rows.saturating_sub(self.rows.totals.items);
        let mut next_entry = first_entry;
        while *token < end && partitions.len() > 1 {
            let entries = block.columns.entries(partitions.start);
            let is_live = |entry| block.class(entry).tombstones() == Some(0);
            if entries.end > entries_end || !(block.is_all_live || entries.clone().all(is_live)) {
                break;
            }
            next_entry = entries.end;
            partitions.start += 1;
            *token = tokens[partitions.start];
        }
        self.rows.totals.partitions += partitions.start - start;
        self.add_live_entries(*lane, block, first_entry..next_entry)?;
        Ok(partitions.start > start)
    }

    /// Adds leading `partitions` that only `block` has, and returns how many.
    #[inline(always)]
    fn add_block_partitions(
        &mut self,
        lane: u32,
        block: &ScanBlock,
        partitions: Range<usize>,
    ) -> Result<usize> {
        let columns = &block.columns;
        let end = partitions.end - usize::from(block.continues(partitions.end - 1));
        if block.is_all_live && !columns.has_headers() && partitions.start < end {
            let entries = columns.entries(partitions.start).start..columns.entries(end - 1).end;
            if self.rows.totals.items + entries.len() <= self.limit.rows && !entries.is_empty() {
                self.add_live_entries(lane, block, entries)?;
                return Ok(end - partitions.start);
            }
        }
        for partition in partitions.start..end {
            let mut entries = columns.entries(partition);
            // A single row of this kind needs neither its key nor a way back.
            if !columns.has_headers()
                && entries.len() == 1
                && block.class(entries.start).tombstones() == Some(0)
                && self.rows.totals.items < self.limit.rows
            {
                self.add_live_entries(lane, block, entries)?;
                continue;
            }
            let (covering, static_row) = block.locate(columns.header(partition))?;
            let scope = PartitionScope { key: block.partition_key(partition)?, covering };
            let before = (self.rows.slots.len(), self.rows.totals);
            let is_added =
                static_row.is_none() && self.add_entries(lane, block, &mut entries, scope)?;
            if !self.end_partition(is_added, scope, before) {
                return Ok(partition - partitions.start);
            }
        }
        Ok(end - partitions.start)
    }

    /// Adds the next partition of `lanes`, which all have the same.
    #[inline(never)]
    fn add_partition<'b>(
        &mut self,
        lanes: impl Iterator<Item = &'b PartitionLane<'b>>,
        slice: Option<&PositionRange>,
    ) -> Result<bool> {
        let mut row_lanes = SmallVec::<RowLane<'_>, 4>::new();
        let mut scope = None;
        for &PartitionLane { lane, input, ref partitions, .. } in lanes {
            let opened = match input {
                PartitionInput::Block(block) => open_block(lane, block, partitions.start, slice)?,
                PartitionInput::Memtable(source) => {
                    self.open_memtable(source.upcoming(partitions.start), slice)?
                }
            };
            let Some((deletion, row_lane)) = opened else { return Ok(false) };
            row_lanes.push(row_lane);
            if scope.is_none() {
                let token = input.token(partitions.start)?;
                let key = PartitionKeyRef { token, key: input.key_bytes(partitions.start)? };
                scope = Some(PartitionScope { key, covering: deletion });
            }
            if let Some(scope) = &mut scope {
                scope.covering = scope.covering.newer(deletion);
            }
        }
        let Some(scope) = scope else { unreachable!("a partition has a source") };
        let before = (self.rows.slots.len(), self.rows.totals);
        let is_added = self.add_rows(&mut row_lanes, scope, None)?;
        Ok(self.end_partition(is_added, scope, before))
    }

    /// Counts a partition that `is_added` whole. Otherwise returns to the state `before` it.
    #[inline(always)]
    fn end_partition(
        &mut self,
        is_added: bool,
        scope: PartitionScope<'_>,
        (slot_count, before): (usize, MergeTotals),
    ) -> bool {
        let totals = &mut self.rows.totals;
        totals.items = totals.items.max(before.items + 1);
        if !is_added || totals.items > self.limit.rows {
            self.rows.slots.truncate(slot_count);
            *totals = before;
            return false;
        }
        if self.scan.has_digest && !scope.covering.is_none() {
            let digest = header_digest(scope.key.key, scope.covering, self.scan.time);
            totals.digest = totals.digest.wrapping_add(digest);
        }
        true
    }

    fn open_memtable(
        &self,
        partition: &MemPartition,
        slice: Option<&PositionRange>,
    ) -> Result<Option<(Deletion, RowLane<'static>)>> {
        let Some(deletion) = partition.deletion_without_static_row() else { return Ok(None) };
        let mut rows = partition.iter(slice.unwrap_or(&self.scan.full_slice), false);
        let head = self.next_in_memtable(&mut rows)?;
        Ok(Some((deletion, RowLane::Memtable { rows, head })))
    }

    #[inline]
    fn next_in_memtable(&self, rows: &mut MemIter) -> Result<Option<Unfiltered>> {
        rows.next_owned(|bytes| self.access.blocks.reserve(bytes)).transpose()
    }

    /// Adds the rows of one partition that precede the position `end`, and advances `lanes` past them.
    /// Returns whether that has left none.
    pub(super) fn add_rows(
        &mut self,
        lanes: &mut [RowLane<'_>],
        scope: PartitionScope<'_>,
        end: Option<&[u8]>,
    ) -> Result<bool> {
        let mut open: SmallVec<_, 8> = lanes.iter_mut().filter(|lane| !lane.is_at_end()).collect();
        let mut prefixes = SmallVec::<u128, 8>::new();
        for lane in &open {
            // A single lane needs no positions.
            prefixes.push(if open.len() > 1 { lane.prefix()?.unwrap_or(0) } else { 0 });
        }
        let is_unbounded = end.is_none() && scope.covering.is_none();
        let mut last_entry = None;
        let mut is_complete = true;
        while is_complete && !open.is_empty() {
            let (first, second) = two_lowest(&prefixes, u128::MAX);
            // The usual step among interleaved files: a few live rows that do not end their lane.
            if let RowLane::Block { lane, block, entries, .. } = &mut *open[first]
                && is_unbounded
                && second < u128::MAX
            {
                let positions = block.locate(block.columns.positions())?;
                let start = entries.start;
                let end = (entries.end - 1)
                    .min(start + self.limit.rows.saturating_sub(self.rows.totals.items));
                while entries.start < end
                    && prefixes[first] < second
                    && block.class(entries.start).tombstones() == Some(0)
                {
                    entries.start += 1;
                    prefixes[first] = positions.sort_prefix(entries.start);
                }
                if entries.start > start {
                    self.add_live_entries(*lane, block, start..entries.start)?;
                    last_entry = Some((*block, entries.start - 1));
                    continue;
                }
            }
            let mut group = SmallVec::<usize, 4>::from([first]);
            if open.len() > 1 && prefixes[first] == second {
                group = break_tie(&prefixes, second, |index| open[index].position())?;
            }
            let is_alone = open.len() == 1;
            if let (RowLane::Block { lane, block, entries, .. }, [_]) =
                (&mut *open[group[0]], &*group)
            {
                let mut run = entries.clone();
                if !is_alone {
                    let positions = block.locate(block.columns.positions())?;
                    let later = run.start + 1..run.end;
                    run.end = run.start
                        + 1
                        + later.take_while(|row| positions.sort_prefix(*row) < second).count();
                }
                let run_end = run.end;
                if let Some(end) = end {
                    run.end = block.lower_bound(run.clone(), end)?;
                }
                is_complete =
                    self.add_entries(*lane, block, &mut run, scope)? && run.end == run_end;
                if run.start > entries.start {
                    entries.start = run.start;
                    last_entry = Some((*block, run.start - 1));
                }
            } else {
                let position = open[group[0]].position()?;
                let versions = group.iter().map(|index| &*open[*index]);
                if end.is_some_and(|end| position >= end)
                    || !self.add_versions(versions, position, scope)?
                {
                    is_complete = false;
                    break;
                }
                position.clone_into(&mut self.rows.last_position);
                last_entry = None;
                for &index in &group {
                    match &mut *open[index] {
                        RowLane::Block { entries, .. } => entries.start += 1,
                        RowLane::Memtable { rows, head } => *head = self.next_in_memtable(rows)?,
                    }
                }
            }
            for &index in group.iter().rev() {
                if open[index].is_at_end() {
                    is_complete &=
                        !matches!(open.remove(index), RowLane::Block { continues: true, .. });
                    prefixes.remove(index);
                } else if !is_alone {
                    prefixes[index] = open[index].prefix()?.unwrap_or(0);
                }
            }
        }
        if let Some((block, entry)) = last_entry {
            block.position(entry)?.clone_into(&mut self.rows.last_position);
        }
        Ok(is_complete)
    }

    #[inline(always)]
    fn add_live_entries(
        &mut self,
        lane: u32,
        block: &ScanBlock,
        entries: Range<usize>,
    ) -> Result<()> {
        let totals = &mut self.rows.totals;
        totals.items += entries.len();
        totals.counts.by_columns += entries.len() as u64;
        if self.scan.has_digest {
            let digests = block.digests()?[entries.clone()].iter();
            totals.digest = digests.fold(totals.digest, |sum, digest| sum.wrapping_add(*digest));
        }
        self.rows.slots.extend(entries.map(|row| Slot { lane, row: row as u32 }));
        Ok(())
    }

    /// Adds `entries` that no other source has, and removes from that range those that it has added.
    #[inline(always)]
    fn add_entries(
        &mut self,
        lane: u32,
        block: &ScanBlock,
        entries: &mut Range<usize>,
        scope: PartitionScope<'_>,
    ) -> Result<bool> {
        let end =
            entries.end.min(entries.start + self.limit.rows.saturating_sub(self.rows.totals.items));
        if block.is_all_live && scope.covering.is_none() {
            self.add_live_entries(lane, block, entries.start..end)?;
            entries.start = end;
        }
        while entries.start < end && self.add_entry(lane, block, entries.start, scope)? {
            entries.start += 1;
        }
        Ok(entries.start == entries.end)
    }

    #[inline(always)]
    fn add_entry(
        &mut self,
        lane: u32,
        block: &ScanBlock,
        entry: usize,
        scope: PartitionScope<'_>,
    ) -> Result<bool> {
        let mut class = block.class(entry);
        if !scope.covering.is_none() && class != EntryClass::Irregular {
            match block.coverage(entry, scope.covering)? {
                Coverage::Nothing => {}
                Coverage::Part => class = EntryClass::Irregular,
                Coverage::Everything => {
                    let totals = &mut self.rows.totals;
                    totals.items += 1;
                    totals.covered_rows += 1;
                    totals.counts.by_columns += 1;
                    return Ok(true);
                }
            }
        }
        let (tombstones, is_live) = match class {
            EntryClass::Plain => (0, true),
            EntryClass::Live { tombstones } => (tombstones, true),
            EntryClass::Dead { tombstones } => (tombstones, false),
            EntryClass::Irregular => {
                let version =
                    RowLane::Block { lane, block, entries: entry..entry + 1, continues: false };
                return self.add_versions([&version].into_iter(), block.position(entry)?, scope);
            }
        };
        if !self.count_tombstones(tombstones) {
            return Ok(false);
        }
        self.add_live_entries(lane, block, entry..entry + 1)?;
        if !is_live {
            self.rows.slots.pop();
        }
        Ok(true)
    }

    #[inline(always)]
    fn count_tombstones(&mut self, count: u32) -> bool {
        let total = self.rows.totals.tombstones.saturating_add(count);
        let fits = u64::from(total) <= self.limit.tombstones;
        if fits {
            self.rows.totals.tombstones = total;
        }
        fits
    }

    /// Reconciles the next rows of `lanes`, which all have `position`, and adds the result.
    #[inline(never)]
    fn add_versions<'b>(
        &mut self,
        lanes: impl Iterator<Item = &'b RowLane<'b>> + Clone,
        position: &[u8],
        scope: PartitionScope<'_>,
    ) -> Result<bool> {
        let mut assembled = std::mem::take(&mut self.rows.versions);
        let mut merged = std::mem::take(&mut self.rows.merged);
        assembled.clear();
        let mut ends = SmallVec::<usize, 4>::new();
        let mut is_stored_as_row = true;
        for lane in lanes.clone() {
            match lane {
                RowLane::Block { block, entries, .. } => {
                    if block.locate(block.columns.marker(entries.start))?.is_some() {
                        return Ok(false);
                    }
                    if !block.columns.is_whole(entries.start) {
                        block.locate(block.columns.write_row(entries.start, &mut assembled))?;
                    }
                    is_stored_as_row = block.columns.row_block_bytes() == 0;
                }
                RowLane::Memtable { head: Some(Unfiltered::Row { .. }), .. } => {}
                RowLane::Memtable { .. } => return Ok(false),
            }
            ends.push(assembled.len());
        }
        let mut versions = SmallVec::<RowRef<'_>, 4>::new();
        let mut start = 0;
        for (lane, end) in lanes.zip(ends) {
            versions.push(RowRef::parse(match lane {
                RowLane::Memtable { head: Some(Unfiltered::Row { row, .. }), .. } => row,
                RowLane::Block { block, entries, .. } if start == end => {
                    block.locate(block.columns.whole_entry(entries.start))?
                }
                _ => &assembled[start..end],
            })?);
            start = end;
        }
        let totals = &self.rows.totals;
        let bytes: usize = versions.iter().map(|row| row.bytes().len()).sum();
        if totals.items >= self.limit.rows
            || totals.loose_bytes + bytes > LOOSE_BYTES_MAX
            || versions.iter().any(|row| row.original_key().is_some())
        {
            return Ok(false);
        }
        merged.clear();
        let row = match *versions {
            [only] => Some(only),
            _ if merge_rows(&versions, scope.covering, &mut merged)? => {
                Some(RowRef::parse(&merged)?)
            }
            _ => None,
        };
        let slot_count = self.rows.slots.len();
        if !row.map_or(Ok(true), |row| self.add_loose_row(row, position, scope))? {
            return Ok(false);
        }
        let totals = &mut self.rows.totals;
        totals.items += 1;
        totals.loose_bytes += bytes;
        totals.covered_rows +=
            u32::from(!scope.covering.is_none() && self.rows.slots.len() == slot_count);
        match versions.len() {
            1 if is_stored_as_row => totals.counts.stored_as_rows += 1,
            1 => totals.counts.irregular += 1,
            _ => totals.counts.merged += 1,
        }
        drop(versions);
        self.rows.versions = assembled;
        self.rows.merged = merged;
        Ok(true)
    }

    #[inline(always)]
    fn add_loose_row(
        &mut self,
        row: RowRef<'_>,
        position: &[u8],
        PartitionScope { key, covering }: PartitionScope<'_>,
    ) -> Result<bool> {
        let scope = self.scan.scope();
        let BatchRows { slots, loose, totals, scratch, .. } = &mut *self.rows;
        let (stats, live_row) = live_row_ref(row, covering, scope, scratch)?;
        let tombstones = totals.tombstones.saturating_add(stats.tombstones);
        if u64::from(tombstones) > self.limit.tombstones {
            return Ok(false);
        }
        totals.tombstones = tombstones;
        if let Some(live_row) = live_row {
            slots.push(Slot { lane: 0, row: loose.push(key, position, live_row)? });
        }
        if self.scan.has_digest {
            let digest = row_digest(key.key, position, row, covering, scope, scratch)?;
            totals.digest = totals.digest.wrapping_add(digest);
        }
        Ok(true)
    }
}

/// Returns the deletion and the rows of a partition, if a batch can take it whole.
fn open_block<'a>(
    lane: u32,
    block: &'a ScanBlock,
    partition: usize,
    slice: Option<&PositionRange>,
) -> Result<Option<(Deletion, RowLane<'a>)>> {
    let (deletion, static_row) = block.locate(block.columns.header(partition))?;
    if static_row.is_some() || block.continues(partition) {
        return Ok(None);
    }
    let mut entries = block.columns.entries(partition);
    if let Some(slice) = slice {
        entries.start = block.lower_bound(entries.clone(), &slice.start)?;
        entries.end = block.lower_bound(entries.clone(), &slice.end)?;
        if !block.locate(block.columns.open_deletion(partition, entries.start))?.is_none() {
            return Ok(None);
        }
    }
    Ok(Some((deletion, RowLane::Block { lane, block, entries, continues: false })))
}

/// Returns, in ascending order, the lanes whose next item is the first. Several have the lowest of
/// `heads`, which is `tie`, so their `key` decides.
fn break_tie<'a, T: PartialEq>(
    heads: &[T],
    tie: T,
    key: impl Fn(usize) -> Result<&'a [u8]>,
) -> Result<SmallVec<usize, 4>> {
    let mut group = SmallVec::new();
    let mut lowest = None;
    for index in (0..heads.len()).filter(|index| heads[*index] == tie) {
        let key = key(index)?;
        if lowest.is_none_or(|lowest| key < lowest) {
            lowest = Some(key);
            group.clear();
        } else if lowest != Some(key) {
            continue;
        }
        group.push(index);
    }
    Ok(group)
}
