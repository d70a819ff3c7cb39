//! The time at which each token range of each table was last repaired.
//!
//! Topology changes leave the history valid. A recorded repair proves that all replicas of the time
//! held the range's older tombstones, and every later replica streams from one of them. A range
//! that had a single replica has no record, so it stops purging as soon as a second replica is
//! pending.
//!
//! Tables that are repaired together share one record per range, and ranges share their sets of
//! tables. Memory and snapshots therefore grow with ranges plus tables, not with their product.
//! Adjacent records with equal values merge, so a range that is recorded in parts with one time
//! ends up with one record.

mod range_records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_schema::{Schema, Table};
use helenus_storage::model::{KeyspaceId, RepairTimes, TableId, Token, TokenRanges};

use self::range_records::RangeRecords;
use crate::change::{Change, FullRepair};
use crate::placement::Placement;
use crate::state::ClusterState;
use crate::table_set::TableSet;

/// Returns the tokens of a keyspace in which a repair that was planned in `old` may still be
/// recorded in `new`: those that have had the same replicas throughout.
///
/// If the ring has changed, a range with a pending replica in either state is left out. That replica
/// may have streamed from one that the repair had not reached yet.
pub fn unmoved_ranges(
    old: &ClusterState,
    new: &ClusterState,
    keyspace: KeyspaceId,
    local_host: &HostId,
) -> TokenRanges {
    if old.ring_epoch == new.ring_epoch {
        return TokenRanges::new(&[TokenRanges::WHOLE_RING]);
    }
    // After two ownership changes, a replica may have lost a range and regained it.
    if new.previous_ownership_epoch > old.epoch {
        return TokenRanges::default();
    }
    let new_ranges = settled_ranges(new, keyspace, local_host);
    let mut unmoved = Vec::new();
    for (replicas, old_tokens) in settled_ranges(old, keyspace, local_host) {
        let Some(new_tokens) = new_ranges.get(&replicas) else { continue };
        let common = TokenRanges::new(&old_tokens).intersection(&TokenRanges::new(new_tokens));
        unmoved.extend_from_slice(&common);
    }
    TokenRanges::new(&unmoved)
}

/// Returns the ranges that no replica has yet to stream, by their natural replicas.
fn settled_ranges(
    state: &ClusterState,
    keyspace: KeyspaceId,
    local_host: &HostId,
) -> BTreeMap<BTreeSet<HostId>, Vec<(Token, Token)>> {
    let mut ranges: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let Some(keyspace) = state.schema.keyspace_by_id(keyspace) else { return ranges };
    let placement = Placement::new(state, keyspace, local_host);
    for range in placement.ranges() {
        let replicas = &range.replicas;
        if replicas.streaming_targets().next().is_none() && replicas.suspended.is_empty() {
            let nodes = replicas.natural.iter().filter_map(|index| placement.node(*index));
            let hosts: BTreeSet<HostId> = nodes.map(|node| node.host_id).collect();
            ranges.entry(hosts).or_default().extend(range.tokens());
        }
    }
    ranges
}

/// The recorded repairs of all tables. Times are in seconds since the Unix epoch, and token ranges
/// are inclusive.
#[derive(Clone, Debug, Default)]
pub struct RepairHistory {
    /// Includes every table that has a record, and no dropped table.
    tables: TableSet,
    times: RangeRecords<i64>,
    full_repairs: RangeRecords<FullRepair>,
}

impl RepairHistory {
    /// Returns the time of the oldest repair in the range, or `None` if part of it was never
    /// repaired.
    pub fn repaired_at(&self, table: TableId, first: Token, last: Token) -> Option<i64> {
        let oldest = self.times.values(table, (first, last)).map(|(.., time)| time).min()?;
        oldest.filter(|time| *time != RepairTimes::NEVER)
    }

    /// Divides a range wherever the table's records may change, and returns each piece with its
    /// last full repair.
    pub fn pieces(
        &self,
        table: TableId,
        tokens: (Token, Token),
    ) -> impl Iterator<Item = (Token, Token, Option<FullRepair>)> {
        let pieces = self.times.values(table, tokens);
        pieces.flat_map(move |(first, last, _)| self.full_repairs.values(table, (first, last)))
    }

    /// Divides `tables` into non-empty groups that have the same times throughout `tokens`.
    pub fn group(&self, tables: &TableSet, tokens: &[(Token, Token)]) -> Vec<TableSet> {
        self.times.group(tables, tokens)
    }

    /// Returns the [groups](Self::group) of `tables` with their times. `tokens` must be ascending
    /// and disjoint, and all other tokens are marked as needing no repair.
    pub fn times(
        &self,
        tables: &TableSet,
        tokens: &[(Token, Token)],
    ) -> Vec<(TableSet, RepairTimes)> {
        let with_times = |group: TableSet| {
            let table = group.first()?;
            let parts = tokens.iter().flat_map(|range| self.times.values(table, *range));
            let parts =
                parts.map(|(first, last, time)| (first, last, time.unwrap_or(RepairTimes::NEVER)));
            Some((group, RepairTimes::from_ranges(parts)))
        };
        self.group(tables, tokens).into_iter().filter_map(with_times).collect()
    }

    /// Returns the tables whose [times](Self::times) in `tokens` differ from those in `old`.
    pub fn changed_since(&self, old: &RepairHistory, tokens: &[(Token, Token)]) -> TableSet {
        let mut tokens = tokens.to_vec();
        tokens.retain(|range| !self.times.agrees_with(&old.times, *range));
        let mut changed = TableSet::default();
        for (group, times) in self.times(&self.tables, &tokens) {
            for (tables, old_times) in old.times(&group, &tokens) {
                if times != old_times {
                    changed.insert_all(&tables);
                }
            }
        }
        // These tables were dropped, or their history was reset.
        changed.insert_all(&old.tables.difference(&self.tables));
        changed
    }

    /// Returns those of `tables` for which part of `tokens` has no full repair that `is_valid`.
    pub fn without_full_repair(
        &self,
        tables: &TableSet,
        tokens: &[(Token, Token)],
        is_valid: impl Fn(FullRepair) -> bool,
    ) -> TableSet {
        let is_repaired = |table| {
            let mut parts = tokens.iter().flat_map(|range| self.full_repairs.values(table, *range));
            parts.all(|(.., repair)| repair.is_some_and(&is_valid))
        };
        let mut unrepaired = TableSet::default();
        for group in self.full_repairs.group(tables, tokens) {
            if !group.first().is_some_and(is_repaired) {
                unrepaired.insert_all(&group);
            }
        }
        unrepaired
    }

    /// Returns the deletion time below which some replica may have purged tombstones in the range.
    ///
    /// Replicas legitimately differ in such tombstones, so a comparison should ignore them. One
    /// that is still needed shows up as a difference in the data that it shadows, and must then
    /// be transferred.
    pub fn purge_horizon(&self, table: &Table, first: Token, last: Token, now: i64) -> i64 {
        let past_grace = now.saturating_sub(table.purge_delay_seconds());
        if !table.purge_requires_repair() {
            return past_grace;
        }
        let newest = self.times.values(table.id, (first, last)).filter_map(|(.., time)| time).max();
        past_grace.min(newest.unwrap_or(RepairTimes::NEVER))
    }

    /// Applies a change that records repairs, and ignores any other.
    pub(super) fn record(&mut self, change: &Change, schema: &Schema) {
        match change {
            Change::Repaired { tables, tokens, repaired_at } => {
                let tables = tables.iter().copied().collect();
                let ranges = tokens.iter().map(|&(first, last)| (first, last, *repaired_at));
                self.record(&Change::RangesRepaired { tables, ranges: ranges.collect() }, schema);
            }
            Change::RangesRepaired { tables, ranges } => {
                let tables = self.add_tables(tables, schema);
                for &(first, last, time) in ranges {
                    self.times.set(&tables, (first, last, time), |current| current > time);
                }
            }
            Change::RangesFullyRepaired { tables, ranges } => {
                let tables = self.add_tables(tables, schema);
                for range in ranges {
                    self.full_repairs.set(&tables, *range, |_| false);
                }
            }
            _ => {}
        }
    }

    /// Adds and returns those of `tables` that exist.
    fn add_tables(&mut self, tables: &TableSet, schema: &Schema) -> TableSet {
        for table in tables.difference(&self.tables).iter() {
            if schema.table_by_id(table).is_some() {
                self.tables.insert(table);
            }
        }
        tables.intersection(&self.tables)
    }

    pub(super) fn remove(&mut self, tables: &TableSet) {
        self.tables = self.tables.difference(tables);
        self.times.remove(tables);
        self.full_repairs.remove(tables);
    }

    /// Removes the tables that were dropped between `old_schema` and `schema`.
    pub(super) fn prune(self: &mut Arc<Self>, old_schema: &Schema, schema: &Schema) {
        let changes = schema.changed_tables(old_schema);
        let dropped = changes.iter().filter(|entry| entry.new.is_none());
        let dropped: TableSet = dropped.map(|entry| *entry.key).collect();
        let dropped = dropped.intersection(&self.tables);
        if !dropped.is_empty() {
            Arc::make_mut(self).remove(&dropped);
        }
    }

    /// Returns the changes that rebuild the history from empty.
    pub(super) fn as_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (tables, ranges) in self.times.by_tables() {
            changes.push(Change::RangesRepaired { tables: tables.clone(), ranges });
        }
        for (tables, ranges) in self.full_repairs.by_tables() {
            changes.push(Change::RangesFullyRepaired { tables: tables.clone(), ranges });
        }
        changes
    }
}
