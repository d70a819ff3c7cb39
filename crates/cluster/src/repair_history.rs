//! The time at which each token range of each table was last repaired.
//!
//! Topology changes leave the history valid. A recorded repair proves that all replicas of the time
//! held the range's older tombstones, and every later replica streams from one of them. A range
//! that had a single replica has no record, so it stops purging as soon as a second replica is
//! pending.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_schema::{Schema, Table};
use helenus_storage::model::{RepairTimes, TableId, Token};

use super::change::Change;

/// The recorded repairs of all tables. Times are in seconds since the Unix epoch, and token ranges
/// are inclusive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairHistory {
    tables: BTreeMap<TableId, Arc<RepairTimes>>,
}

impl RepairHistory {
    /// Returns the time of the oldest repair in the range, or `None` if part of it was never
    /// repaired.
    pub fn repaired_at(&self, table: TableId, first: Token, last: Token) -> Option<i64> {
        Some(self.times(table)?.oldest(first, last)).filter(|time| *time != RepairTimes::NEVER)
    }

    /// Returns the repair times of a table, or `None` if it has no recorded repair.
    pub fn times(&self, table: TableId) -> Option<&Arc<RepairTimes>> {
        self.tables.get(&table)
    }

    /// Returns the deletion time below which some replica may have purged tombstones in the range.
    ///
    /// Replicas legitimately differ in such tombstones, so a comparison should ignore them. One
    /// that is still needed shows up as a difference in the data that it shadows, and must then
    /// be transferred.
    pub fn purge_horizon(&self, table: &Table, first: Token, last: Token, now: i64) -> i64 {
        let past_grace = now.saturating_sub(i64::from(table.options.gc_grace_seconds));
        if !table.options.purge_requires_repair() {
            return past_grace;
        }
        let times = self.times(table.id);
        past_grace.min(times.map_or(RepairTimes::NEVER, |times| times.newest(first, last)))
    }

    pub(super) fn record(&mut self, tables: &[TableId], tokens: &[(Token, Token)], time: i64) {
        for table in tables {
            let times = Arc::make_mut(self.tables.entry(*table).or_default());
            for (first, last) in tokens.iter() {
                times.raise(*first, *last, time);
            }
        }
    }

    pub(super) fn reset(&mut self, table: TableId) {
        self.tables.remove(&table);
    }

    /// Removes the tables that are not in `schema`.
    pub(super) fn prune(self: &mut Arc<Self>, schema: &Schema) {
        let exists = |table: &TableId| schema.table_by_id(*table).is_some();
        if !self.tables.keys().all(exists) {
            Arc::make_mut(self).tables.retain(|table, _| exists(table));
        }
    }

    /// Returns the changes that rebuild the history from empty.
    pub(super) fn as_changes(&self) -> impl Iterator<Item = Change> + '_ {
        self.tables.iter().flat_map(|(table, times)| {
            let repaired = times.iter().filter(|(.., time)| *time != RepairTimes::NEVER);
            repaired.map(|(first, last, repaired_at)| Change::Repaired {
                tables: vec![*table],
                tokens: vec![(first, last)],
                repaired_at,
            })
        })
    }
}
