//! Looks up the data that a tombstone would shadow outside its compaction.
//!
//! A [`PurgePolicy`] knows only the lowest timestamp of each file that may hold a partition. One
//! old or late row in such a file keeps every later tombstone of the partition. Reading that file
//! shows which of those tombstones hide a live value.

use std::collections::BTreeMap;

use super::expiry::has_live_data;
use super::purge::{OverlapFilters, PurgePolicy};
use super::rewrite::block_missing;
use crate::engine::Table;
use crate::error::Result;
use crate::model::{
    CellKind, ColumnId, Entry, PartitionKey, PositionRange, RowRef, Slice, SsTableId, UnfilteredRef,
};
use crate::read::{BlockList, Budget, MergeSource, SourceAccess, SourceItem};
use crate::sstable::BlockAccess;

/// Reads a table's memtables and other SSTables beside one step of a compaction.
pub(crate) struct ShadowedData<'a> {
    table: &'a Table,
    /// Sorted.
    inputs: &'a [SsTableId],
    /// The highest timestamp that the inputs can shadow.
    timestamp_max: i64,
    blocks: &'a dyn BlockAccess,
    filters: &'a OverlapFilters,
    /// Whether the writes that were admitted before this step have become visible.
    has_applied_writes: bool,
    partition: Option<PartitionKey>,
    /// The sources that hold `partition`.
    sources: Vec<OlderSource>,
    /// Whether `partition` may have data that cannot be read.
    is_unknown: bool,
    /// Cursors of earlier partitions, whose blocks may hold the next one.
    idle: BTreeMap<SsTableId, MergeSource>,
}

struct OlderSource {
    source: MergeSource,
    timestamp_min: i64,
    /// There is no row between the last one looked up and this position.
    next_position: Slice,
}

/// The deleted and expired parts of a row.
struct RowTombstones {
    timestamp_max: i64,
    has_row_deletion: bool,
    has_liveness: bool,
    /// Ascending.
    columns: Vec<ColumnId>,
}

impl<'a> ShadowedData<'a> {
    /// Creates the lookups of a step that has already raised the table's purge horizon.
    pub(super) fn new(
        table: &'a Table,
        inputs: &'a [SsTableId],
        timestamp_max: i64,
        blocks: &'a dyn BlockAccess,
        filters: &'a OverlapFilters,
    ) -> ShadowedData<'a> {
        ShadowedData {
            table,
            inputs,
            timestamp_max,
            blocks,
            filters,
            has_applied_writes: false,
            partition: None,
            sources: Vec::new(),
            is_unknown: false,
            idle: BTreeMap::new(),
        }
    }

    /// Returns the policy for partition and range deletions, which ignores the sources that turn
    /// out not to hold the partition.
    pub(super) fn policy_for_partition(
        &mut self,
        policy: PurgePolicy,
        key: &PartitionKey,
        budget: &mut Budget,
    ) -> Result<PurgePolicy> {
        if policy.min_overlap_timestamp.is_none() {
            return Ok(policy);
        }
        self.seek(key, policy.now, budget)?;
        if self.is_unknown {
            return Ok(policy);
        }
        let min_overlap_timestamp = self.sources.iter().map(|older| older.timestamp_min).min();
        Ok(PurgePolicy { min_overlap_timestamp, ..policy })
    }

    /// Returns the policy for one row, which considers only the live values that it may shadow.
    /// The static row has no `position`. Call this in the order of the rows.
    pub(super) fn policy_for_row(
        &mut self,
        policy: PurgePolicy,
        key: &PartitionKey,
        position: Option<&[u8]>,
        row: RowRef<'_>,
        budget: &mut Budget,
    ) -> Result<PurgePolicy> {
        let Some(overlap_min) = policy.min_overlap_timestamp else { return Ok(policy) };
        let tombstones = RowTombstones::new(row, policy.now)?;
        let Some(tombstones) = tombstones.filter(|row| row.timestamp_max >= overlap_min) else {
            return Ok(policy);
        };
        self.seek(key, policy.now, budget)?;
        if self.is_unknown {
            return Ok(policy);
        }
        let mut access = SourceAccess { blocks: self.blocks, missing: &mut BlockList::default() };
        let mut min_overlap_timestamp = None;
        for older in &mut self.sources {
            if older.timestamp_min > tombstones.timestamp_max {
                continue;
            }
            let oldest_value = |row: &[u8]| tombstones.oldest_value(row, policy.now);
            let timestamp = match position {
                Some(position) => older.with_row(position, &mut access, budget, oldest_value)?,
                None => older.static_row().map(oldest_value).transpose()?.flatten(),
            };
            min_overlap_timestamp = min_overlap_timestamp.into_iter().chain(timestamp).min();
        }
        Ok(PurgePolicy { min_overlap_timestamp, ..policy })
    }

    /// Opens the partition in every source that may hold live data which the inputs shadow.
    fn seek(&mut self, key: &PartitionKey, now: i64, budget: &mut Budget) -> Result<()> {
        self.has_applied_writes =
            self.has_applied_writes || self.table.has_applied_admitted_writes();
        if !self.has_applied_writes {
            self.is_unknown = true;
            return Ok(());
        }
        if self.partition.as_ref() == Some(key) {
            return Ok(());
        }
        self.partition = Some(key.clone());
        for OlderSource { source, .. } in self.sources.drain(..) {
            if let Some(id) = source.sstable().map(|file| file.id()) {
                self.idle.insert(id, source);
            }
        }
        self.is_unknown = !self.table.ingests.is_empty();
        let view = self.table.view.load_full();
        self.is_unknown |= view.unreadable.iter().any(|file| file.may_contain(key.token));
        let mut candidates = Vec::new();
        for memtable in view.memtables() {
            if let Some(partition) = memtable.partition(key) {
                let source =
                    MergeSource::from_memtable_partition(memtable.clone().into(), partition);
                candidates.push((source, memtable.min_timestamp()));
            }
        }
        for file in view.sstables.near(key.token) {
            let timestamp_min = file.stats().min_timestamp;
            if timestamp_min > self.timestamp_max
                || self.inputs.binary_search(&file.id()).is_ok()
                || !has_live_data(file, now)
                || !self.filters.may_contain(self.table, file, self.blocks, key)
            {
                continue;
            }
            self.is_unknown |= self.table.corruption.contains(file.id());
            let source = self.idle.remove(&file.id());
            candidates
                .push((source.unwrap_or_else(|| MergeSource::from_sstable(file)), timestamp_min));
        }
        if self.is_unknown {
            return Ok(());
        }
        let mut access = SourceAccess { blocks: self.blocks, missing: &mut BlockList::default() };
        for (mut source, timestamp_min) in candidates {
            budget.spend_row(0);
            source.seek(key, None, &mut access)?;
            if !access.missing.is_empty() {
                return Err(block_missing());
            }
            if source.partition.is_some() {
                let next_position = PositionRange::full().start;
                self.sources.push(OlderSource { source, timestamp_min, next_position });
            }
        }
        Ok(())
    }
}

impl OlderSource {
    fn static_row(&self) -> Option<&[u8]> {
        self.source.partition.as_ref()?.static_row.as_deref()
    }

    /// Returns the result of `inspect` for the row at `position`, or `None` if there is no row.
    fn with_row(
        &mut self,
        position: &[u8],
        access: &mut SourceAccess<'_>,
        budget: &mut Budget,
        inspect: impl FnOnce(&[u8]) -> Result<Option<i64>>,
    ) -> Result<Option<i64>> {
        if position < &*self.next_position {
            return Ok(None);
        }
        budget.spend_row(0);
        let end = PositionRange::full().end;
        self.source.start_slice(&PositionRange::new(Slice::copy(position), end.clone()), false);
        loop {
            let item = match self.source.next(access)? {
                SourceItem::Item(item) | SourceItem::Last(item) => item,
                SourceItem::NeedsBlocks => return Err(block_missing()),
                SourceItem::End => {
                    self.next_position = end;
                    return Ok(None);
                }
            };
            if item.position() > position {
                self.next_position = Slice::copy(item.position());
                return Ok(None);
            }
            if let UnfilteredRef::Row { row, .. } = item {
                return inspect(row);
            }
        }
    }
}

impl RowTombstones {
    /// Returns `None` if all of `row` is live at `now`.
    fn new(row: RowRef<'_>, now: i64) -> Result<Option<RowTombstones>> {
        let has_row_deletion = !row.deletion().is_none();
        let liveness = row.liveness().filter(|liveness| !liveness.is_live(now));
        let mut timestamp_max = liveness.map(|liveness| liveness.timestamp);
        if has_row_deletion {
            timestamp_max = timestamp_max.max(Some(row.deletion().timestamp));
        }
        let mut columns = Vec::new();
        for entry in row.entries() {
            let entry = entry?;
            let timestamp = match &entry {
                Entry::Cell(cell) if cell.is_live(now) => continue,
                // A counter tombstone shadows shards of any timestamp.
                Entry::Cell(cell) if matches!(cell.kind, CellKind::CounterTombstone { .. }) => {
                    i64::MAX
                }
                _ => entry.timestamp(),
            };
            timestamp_max = timestamp_max.max(Some(timestamp));
            if columns.last() != Some(&entry.column()) {
                columns.push(entry.column());
            }
        }
        Ok(timestamp_max.map(|timestamp_max| RowTombstones {
            timestamp_max,
            has_row_deletion,
            has_liveness: liveness.is_some(),
            columns,
        }))
    }

    /// Returns the lowest timestamp among the live parts of another version of the row that these
    /// tombstones apply to.
    fn oldest_value(&self, other: &[u8], now: i64) -> Result<Option<i64>> {
        let other = RowRef::parse(other)?;
        let covers_liveness = self.has_row_deletion || self.has_liveness;
        let liveness = other.liveness().filter(|liveness| covers_liveness && liveness.is_live(now));
        let mut oldest = liveness.map(|liveness| liveness.timestamp);
        for entry in other.entries() {
            if let Entry::Cell(cell) = entry?
                && cell.is_live(now)
                && (self.has_row_deletion || self.columns.binary_search(&cell.column).is_ok())
            {
                // A counter's timestamp is that of its newest shard.
                let timestamp =
                    if cell.kind == CellKind::Counter { i64::MIN } else { cell.timestamp };
                oldest = Some(oldest.map_or(timestamp, |oldest| oldest.min(timestamp)));
            }
        }
        Ok(oldest)
    }
}
