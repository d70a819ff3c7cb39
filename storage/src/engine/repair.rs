//! Tracks which of a table's tombstones a repair has covered.
//!
//! A repair covers the tombstones that a replica held when the repair started there. The repair's
//! recorded time never exceeds any replica's start time, so a tombstone with an earlier deletion
//! time is covered unless it is *late*: it arrived after the start, from a hint, the batchlog, a
//! coordinator with a slow clock or a stream.
//!
//! Each arrival is therefore compared with the start of the latest repair on this node. A late one
//! is recorded as a pair of that start and its deletion time, and limits purging in every range
//! until a repair that started later is recorded for it. An ordinary write costs one comparison.
//!
//! The pairs are committed to the manifest with every flush. Replay restores those of unflushed
//! writes. Expiring cells count as tombstones that were created at their write time.
//!
//! A repair allows purging only once it has *settled* for the purge delay. Until then, a read repair
//! may still carry data from a replica that the tombstone had not reached.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::{Engine, PurgeTime, Table};
use crate::error::Result;
use crate::manifest::{Edit, LateTombstones, ManifestState, TableEdit};
use crate::memtable::UpdateSummary;
use crate::model::{KeyspaceId, RepairTimes, TableId, Token};

/// Maximum number of late arrivals tracked separately.
const LATE_ARRIVALS_MAX: usize = 32;
/// The repair start before the table's repair times are known. Every arrival counts as late.
const START_UNKNOWN: i64 = i64::MAX;

/// A table's repair times and late tombstones.
pub(crate) struct RepairTracker {
    /// Upper bound for the time of every repair that has started. Modified under `update_lock`.
    started_at: AtomicI64,
    coverage: ArcSwap<Coverage>,
    /// Set by [`Engine::hold_tombstones`].
    held: ArcSwap<RepairTimes>,
    /// The earliest time in `held`.
    held_from: AtomicI64,
    update_lock: Mutex<()>,
    /// The coverage before each unsettled repair, with the monotonic time at which that settles.
    unsettled: Mutex<VecDeque<(Duration, Arc<Coverage>)>>,
}

#[derive(Clone, Default)]
struct Coverage {
    times: Arc<RepairTimes>,
    /// Both elements of the pairs ascend strictly.
    late: LateTombstones,
}

impl Coverage {
    fn covered_before(&self, first: Token, last: Token) -> i64 {
        match self.times.oldest(first, last) {
            RepairTimes::NOT_REQUIRED => i64::MAX,
            repaired_at => repaired_at.min(self.earliest_late(repaired_at)),
        }
    }

    /// Returns the earliest deletion time that arrived after a repair at `repaired_at` started.
    fn earliest_late(&self, repaired_at: i64) -> i64 {
        let arrival = self.late.arrivals.iter().find(|(start, _)| *start >= repaired_at);
        arrival.map_or(i64::MAX, |(_, deletion_time)| *deletion_time)
    }

    /// Adds an arrival after the latest repair start, `started_at`.
    fn add_late(&mut self, started_at: i64, deletion_time: i64) {
        if self.earliest_late(started_at) <= deletion_time {
            return;
        }
        let arrivals = &mut self.late.arrivals;
        arrivals.retain(|(_, other)| *other < deletion_time);
        arrivals.push((started_at, deletion_time));
        if arrivals.len() > LATE_ARRIVALS_MAX {
            // Merging the closest deletion times delays purging the least.
            let gap = |index: &usize| arrivals[*index].1.abs_diff(arrivals[index - 1].1);
            let index = (1..arrivals.len()).min_by_key(gap).unwrap_or(1);
            arrivals[index - 1].0 = arrivals.remove(index).0;
        }
    }

    /// Raises the latest repair start, and assigns it to the arrivals recorded while it was
    /// unknown.
    fn raise_start(&mut self, started_at: i64) {
        self.late.repair_started_at = self.late.repair_started_at.max(started_at);
        let unassigned = self.late.arrivals.pop_if(|(start, _)| *start == START_UNKNOWN);
        let started_at = self.late.repair_started_at;
        if let Some((_, deletion_time)) = unassigned.filter(|(_, time)| *time < started_at) {
            self.add_late(started_at, deletion_time);
        }
    }
}

impl RepairTracker {
    pub(super) fn new(late: LateTombstones) -> RepairTracker {
        RepairTracker {
            started_at: AtomicI64::new(START_UNKNOWN),
            coverage: ArcSwap::from_pointee(Coverage { times: Arc::default(), late }),
            held: ArcSwap::from_pointee(RepairTimes::uniform(RepairTimes::NOT_REQUIRED)),
            held_from: AtomicI64::new(RepairTimes::NOT_REQUIRED),
            update_lock: Mutex::new(()),
            unsettled: Mutex::default(),
        }
    }

    /// Records the arrival of data whose earliest deletion time is `deletion_time`.
    ///
    /// A writer calls this after it has updated the memtable, so that a concurrent repair either
    /// scans the write or makes it late, and before it lets a flush proceed.
    #[inline]
    pub(crate) fn record_arrival(&self, deletion_time: i64) {
        if deletion_time < self.started_at.load(Ordering::SeqCst) {
            self.record_late(deletion_time);
        }
    }

    #[cold]
    fn record_late(&self, deletion_time: i64) {
        let started_at = || self.started_at.load(Ordering::SeqCst);
        if self.coverage.load().earliest_late(started_at()) > deletion_time {
            let _guard = self.update_lock.lock();
            let mut coverage = Coverage::clone(&self.coverage.load());
            coverage.add_late(started_at(), deletion_time);
            self.coverage.store(Arc::new(coverage));
        }
    }

    /// Returns the deletion time below which all tombstones in the inclusive range are covered.
    pub(crate) fn covered_before(&self, first: Token, last: Token) -> i64 {
        self.coverage.load().covered_before(first, last)
    }

    /// Keeps the current coverage as a limit on purging for `settle_time` from `now`.
    fn start_settling(&self, now: Duration, settle_time: Duration) {
        // Rounding lets the repairs of one second share an entry.
        let settles_at = Duration::from_secs((now + settle_time).as_secs() + 1);
        let mut unsettled = self.unsettled.lock();
        unsettled.retain(|(until, _)| *until > now);
        if !settle_time.is_zero() && unsettled.back().is_none_or(|(until, _)| *until < settles_at) {
            unsettled.push_back((settles_at, self.coverage.load_full()));
        }
    }

    /// Returns an upper bound for the start of every known repair.
    pub(crate) fn latest_start(&self) -> i64 {
        self.coverage.load().late.repair_started_at
    }

    pub(crate) fn times(&self) -> Arc<RepairTimes> {
        self.coverage.load().times.clone()
    }

    /// Divides the replicated tokens of an inclusive range into parts that each have one repair time
    /// and one hold.
    ///
    /// Tokens that need no repair belong to other nodes, or have only this replica. The engine cannot
    /// tell which, and includes them only if the range has no others.
    pub(crate) fn purge_ranges(&self, first: Token, last: Token) -> Vec<(Token, Token)> {
        let times = self.times();
        let held = self.held.load();
        let is_only_replica = times.oldest(first, last) == RepairTimes::NOT_REQUIRED;
        let mut ranges = Vec::new();
        for (first, last, time) in times.within(first, last) {
            if is_only_replica || time != RepairTimes::NOT_REQUIRED {
                ranges.extend(held.within(first, last).map(|(first, last, _)| (first, last)));
            }
        }
        ranges
    }

    /// Applies `change`, which must call [`Coverage::raise_start`].
    fn update(&self, change: impl FnOnce(&mut Coverage)) {
        let _guard = self.update_lock.lock();
        let mut coverage = Coverage::clone(&self.coverage.load());
        change(&mut coverage);
        self.started_at.store(coverage.late.repair_started_at, Ordering::SeqCst);
        self.coverage.store(Arc::new(coverage));
    }
}

impl Table {
    /// Returns the deletion time below which the range's tombstones need no further repair.
    pub(crate) fn repaired_before(&self, first: Token, last: Token) -> i64 {
        if !self.options.load().compaction.only_purge_repaired {
            return i64::MAX;
        }
        let covered_before = self.repairs.covered_before(first, last);
        if covered_before <= self.repairs.held_from.load(Ordering::SeqCst) {
            return covered_before;
        }
        covered_before.min(self.repairs.held.load().oldest(first, last))
    }

    /// Like [`Self::repaired_before`], but counts only the repairs that have settled by `time`.
    pub(crate) fn settled_before(&self, first: Token, last: Token, time: &PurgeTime) -> i64 {
        let repaired_before = self.repaired_before(first, last);
        if repaired_before == i64::MAX || !time.delay.is_awaited {
            return repaired_before;
        }
        let unsettled = self.repairs.unsettled.lock();
        match unsettled.iter().find(|(until, _)| *until > time.monotonic) {
            Some((_, earlier)) => repaired_before.min(earlier.covered_before(first, last)),
            None => repaired_before,
        }
    }

    /// Records the arrival of a write; see [`RepairTracker::record_arrival`].
    #[inline]
    pub(super) fn record_write(&self, token: Token, summary: &UpdateSummary<'_>) {
        // In this order, a repair that starts in between either compares a tombstone with an old
        // timestamp or makes it late.
        self.late_writes.record((token, token), summary.timestamps.min);
        self.repairs.record_arrival(summary.timestamps.deletion_time_min);
    }

    /// Returns the edits that persist the late tombstones and writes, unless `state` already has
    /// them. Commit them under the view lock.
    pub(crate) fn late_arrival_edits(&self, state: &ManifestState) -> Vec<Edit> {
        let mut edits = Vec::new();
        let Some(stored) = state.tables.get(&self.id) else { return edits };
        let late = self.repairs.coverage.load().late.clone();
        if stored.late_tombstones != late {
            edits.push(Edit::Table(self.id, TableEdit::LateTombstones(late)));
        }
        let late = self.late_writes.records();
        if stored.late_writes != late {
            edits.push(Edit::Table(self.id, TableEdit::LateWrites(late)));
        }
        edits
    }
}

impl Engine {
    /// Sets the time of each range's last repair, for all of `tables`.
    ///
    /// A table with [`only_purge_repaired`](crate::CompactionOptions::only_purge_repaired) purges
    /// nothing until this is called. The times are not persisted.
    pub fn set_repair_times(
        &self,
        tables: impl IntoIterator<Item = TableId>,
        times: RepairTimes,
    ) -> Result<()> {
        let repairs = times.iter().map(|(.., time)| time);
        let newest = repairs.filter(|time| *time != RepairTimes::NOT_REQUIRED).max();
        let newest = newest.unwrap_or(RepairTimes::NEVER);
        let oldest = times.oldest(Token(i64::MIN), Token(i64::MAX));
        let times = Arc::new(times);
        let time = self.inner.purge_clock.now();
        for table in tables {
            let table = self.inner.tables.get(table)?;
            // Other replicas may purge tombstones that the repair found no need to send here.
            self.inner.raise_purge_horizon(&table, &time);
            table.repairs.start_settling(time.monotonic, time.delay.awaited());
            table.repairs.update(|coverage| {
                coverage.raise_start(newest);
                coverage.late.arrivals.retain(|(start, _)| *start >= oldest);
                coverage.times = times.clone();
            });
            table.late_writes.raise_start(newest);
            table.late_writes.prune(&times);
            table.recent_inputs.prune(oldest);
            table.compactions().last_expired_check = None;
            if !table.view.load().sstables().is_empty() {
                self.inner.compactions.schedule(&table);
            }
        }
        Ok(())
    }

    /// Keeps the table's tombstones whose deletion time is at least that of their token in `times`,
    /// because data that they shadow may be written again. [`RepairTimes::NOT_REQUIRED`] keeps none.
    /// Replaces the previous hold, and ignores a dropped table. Calls must not overlap.
    ///
    /// It applies like a repair time, but also to ranges that need no repair, and is not persisted.
    pub fn hold_tombstones(&self, table: TableId, times: RepairTimes) {
        if let Ok(table) = self.inner.tables.get(table) {
            let earliest = times.oldest(Token(i64::MIN), Token(i64::MAX));
            table.repairs.held.store(Arc::new(times));
            table.repairs.held_from.store(earliest, Ordering::SeqCst);
        }
    }

    /// Returns the open tables, each with its keyspace.
    pub fn table_keyspaces(&self) -> Vec<(TableId, KeyspaceId)> {
        self.inner.tables.load().values().map(|table| (table.id, table.keyspace)).collect()
    }

    /// Marks the start of a repair of `tables` on this replica, and returns its trusted time in
    /// seconds since the Unix epoch. Ignores dropped tables. All earlier writes are durable on
    /// return. Blocks on at most one sync each of the commit log and the manifest.
    ///
    /// The repair must scan afterwards, and must not be recorded with a later time.
    pub fn prepare_repair(&self, tables: impl IntoIterator<Item = TableId>) -> Result<i64> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.keep_open()?;
        let registry = inner.tables.load_full();
        let now = inner.purge_clock.now().seconds;
        let mut edits = Vec::new();
        for table in tables.into_iter().filter_map(|id| registry.get(&id)) {
            table.repairs.update(|coverage| coverage.raise_start(now));
            table.late_writes.raise_start(now);
            // Waits for an ingest that was recorded before the start but is not yet visible.
            drop(table.lock_view());
            let seconds = table.repairs.latest_start();
            let state = inner.manifest.state();
            let stored = state.tables.get(&table.id);
            if stored.is_some_and(|stored| stored.late_tombstones.repair_started_at < seconds) {
                edits.push(Edit::Table(table.id, TableEdit::RepairStarted(seconds)));
            }
        }
        inner.log.sync()?;
        if !edits.is_empty() {
            inner.commit(edits)?;
        }
        Ok(now)
    }

    /// Returns an upper bound for the time of every repair of the table that has started on this
    /// replica, in seconds since the Unix epoch.
    pub fn latest_repair_start(&self, table: TableId) -> Result<i64> {
        Ok(self.inner.tables.get(table)?.repairs.latest_start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_arrivals_are_bounded_and_conservative() {
        let mut coverage = Coverage::default();
        coverage.add_late(0, i64::MIN);
        for start in 1..1000 {
            coverage.add_late(start * 10, start * 10 - 1);
        }
        assert_eq!(coverage.late.arrivals.len(), LATE_ARRIVALS_MAX);
        assert_eq!(coverage.earliest_late(0), i64::MIN);
        for start in 1..1000 {
            let exact = start * 10 - 1;
            let bound = coverage.earliest_late(start * 10);
            assert!(exact - 1000 < bound && bound <= exact, "{bound} for {exact}");
        }
    }
}
