//! Tracks which of a table's data an incremental repair must compare.
//!
//! A repair that is recorded with the time `T` has delivered everything that this replica held at
//! its start. Data that arrived afterwards has a timestamp of at least `T`, unless it is *late*:
//! from a hint, a read repair, a stream or a client that chooses old timestamps.
//!
//! A late arrival is recorded with its tokens, its lowest timestamp and the start of the latest
//! repair, until a repair that started later is recorded for those tokens. When there are too many
//! records, those with the highest timestamps become one for all tokens. Writes with higher ones
//! need no record, so a backfill soon costs one comparison per write, as an ordinary write does.
//!
//! Lost data is recorded like an arrival with the lowest possible timestamp. Records are committed
//! to the manifest with the files that they describe. Replay restores those of unflushed writes.

use std::sync::atomic::{AtomicI64, Ordering};

use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use super::{Engine, Table};
use crate::error::Result;
use crate::manifest::LateWrites;
use crate::model::{RepairTimes, TableId, Token, TokenRanges};
use crate::sstable::SsTable;

/// Maximum number of records per table.
const LATE_WRITES_MAX: usize = 256;

/// Converts a repair time in seconds to a write timestamp.
pub(super) fn to_timestamp(seconds: i64) -> i64 {
    seconds.saturating_mul(1_000_000)
}

/// Returns the highest `since` for which a repair must read `file`.
///
/// A repair covers the files that were written before it, even if their timestamps are in the future.
pub(super) fn recent_until(file: &SsTable) -> i64 {
    let max_timestamp = file.stats().max_timestamp;
    match file.header().written_at {
        0 => max_timestamp,
        seconds => max_timestamp.min(to_timestamp(i64::from(seconds) + 1) - 1),
    }
}

/// The part of a table in which one replica may differ from the others. The default is nothing.
///
/// Timestamps are inclusive lower bounds in microseconds, as in [`ScanOptions::since`].
///
/// [`ScanOptions::since`]: super::ScanOptions::since
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UnrepairedData {
    /// The timestamp from which all tokens must be compared.
    #[n(0)]
    pub since: Option<i64>,
    /// Inclusive token ranges, each with the timestamp from which it must be compared.
    #[n(1)]
    pub late: Vec<(Token, Token, i64)>,
}

impl UnrepairedData {
    /// Adds all data from `timestamp` onwards.
    pub fn include_since(&mut self, timestamp: i64) {
        self.since = Some(self.since.map_or(timestamp, |since| since.min(timestamp)));
    }
}

/// A table's late arrivals.
pub(crate) struct LateWriteTracker {
    /// Writes from this timestamp onwards need no record. Modified under `state`.
    late_before: AtomicI64,
    state: Mutex<TrackerState>,
}

struct TrackerState {
    /// Upper bound for the time of every repair that has started.
    started_at: i64,
    records: LateWrites,
}

impl TrackerState {
    fn late_before(&self) -> i64 {
        let recorded = self.records.get(&(self.started_at, TokenRanges::WHOLE_RING));
        recorded.copied().unwrap_or(i64::MAX).min(to_timestamp(self.started_at))
    }

    fn add(&mut self, started_at: i64, tokens: (Token, Token), timestamp: i64) {
        let lowest = self.records.entry((started_at, tokens)).or_insert(timestamp);
        *lowest = timestamp.min(*lowest);
        if self.records.len() <= LATE_WRITES_MAX {
            return;
        }
        let mut timestamps: Vec<i64> = self.records.values().copied().collect();
        let median = *timestamps.select_nth_unstable(LATE_WRITES_MAX / 2).1;
        let merged = self.records.iter().filter(|(_, timestamp)| **timestamp >= median);
        let latest_start = merged.map(|((start, _), _)| *start).fold(i64::MIN, i64::max);
        self.records.retain(|_, timestamp| *timestamp < median);
        self.add(latest_start, TokenRanges::WHOLE_RING, median);
    }
}

impl LateWriteTracker {
    pub(super) fn new(started_at: i64, records: LateWrites) -> LateWriteTracker {
        let state = TrackerState { started_at, records };
        LateWriteTracker { late_before: state.late_before().into(), state: Mutex::new(state) }
    }

    /// Records the arrival of data in an inclusive range, with `timestamp` as its lowest.
    #[inline]
    pub(super) fn record(&self, tokens: (Token, Token), timestamp: i64) {
        if timestamp < self.late_before.load(Ordering::SeqCst) {
            self.record_late(tokens, timestamp);
        }
    }

    #[cold]
    fn record_late(&self, tokens: (Token, Token), timestamp: i64) {
        self.update(|state| state.add(state.started_at, tokens, timestamp));
    }

    /// Records the arrival of a file. Requires the view lock until the file is visible.
    pub(super) fn record_file(&self, file: &SsTable) {
        if let Some((first, last)) = &file.stats().keys {
            // A file that was written elsewhere before a repair must not count as covered by it.
            let written_at = to_timestamp(file.header().written_at.into());
            self.record((first.token, last.token), file.stats().min_timestamp.min(written_at));
        }
    }

    pub(super) fn raise_start(&self, started_at: i64) {
        self.update(|state| state.started_at = state.started_at.max(started_at));
    }

    /// Removes the records that a repair has covered.
    pub(super) fn prune(&self, times: &RepairTimes) {
        self.update(|state| {
            state.records.retain(|(start, (first, last)), _| *start >= times.oldest(*first, *last));
        });
    }

    pub(super) fn records(&self) -> LateWrites {
        self.state.lock().records.clone()
    }

    fn update(&self, change: impl FnOnce(&mut TrackerState)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.late_before.store(state.late_before(), Ordering::SeqCst);
    }
}

impl Table {
    /// Makes the next repair compare all data in the inclusive ranges. Commit
    /// [`Table::late_arrival_edits`] afterwards.
    pub(super) fn record_loss(&self, tokens: &[(Token, Token)]) {
        self.recent_inputs.clear();
        for range in tokens {
            self.late_writes.record_late(*range, i64::MIN);
        }
    }

    /// Returns whether data that is not late may have arrived after a repair at `repaired_at`.
    fn has_changed(&self, repaired_at: i64) -> bool {
        let since = to_timestamp(repaired_at);
        let view = self.view.load();
        for handle in view.handles() {
            // A writer updates the memtable before it deregisters.
            if !handle.is_quiescent() {
                return true;
            }
            if !handle.memtable.is_empty() && handle.memtable.max_timestamp() >= since {
                return true;
            }
        }
        view.sstables().iter().any(|file| recent_until(file) >= since)
            || !view.unreadable.is_empty()
    }
}

impl Engine {
    /// Returns the data in the inclusive ranges `tokens` that no recorded repair has covered, or
    /// with `is_full` all data. Does not block.
    ///
    /// A repair that will be recorded must call [`Engine::prepare_repair`] first, and must be full
    /// unless its replicas are those of the previous one.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist.
    pub fn unrepaired_data(
        &self,
        table: TableId,
        tokens: &[(Token, Token)],
        is_full: bool,
    ) -> Result<UnrepairedData> {
        let table = self.inner.tables.get(table)?;
        let times = table.repairs.times();
        let mut unrepaired = UnrepairedData::default();
        let mut repaired_at = if is_full { RepairTimes::NEVER } else { i64::MAX };
        for &(first, last) in tokens {
            repaired_at = repaired_at.min(times.oldest(first, last));
            // No records are kept for such a range.
            if times.newest(first, last) == RepairTimes::NOT_REQUIRED {
                repaired_at = RepairTimes::NEVER;
            }
        }
        if table.has_changed(repaired_at) {
            unrepaired.include_since(to_timestamp(repaired_at));
        }
        if repaired_at == RepairTimes::NEVER {
            return Ok(unrepaired);
        }
        for ((start, range), timestamp) in table.late_writes.records() {
            let is_unrepaired = |(first, last): &(Token, Token)| {
                let first = range.0.max(*first);
                let last = range.1.min(*last);
                first <= last && start >= times.oldest(first, last)
            };
            if timestamp >= to_timestamp(repaired_at) || !tokens.iter().any(is_unrepaired) {
                continue;
            }
            if range == TokenRanges::WHOLE_RING {
                unrepaired.include_since(timestamp);
            } else {
                unrepaired.late.push((range.0, range.1, timestamp));
            }
        }
        Ok(unrepaired)
    }

    /// Durably makes the next repair of every range compare all data, because this replica may
    /// have lost some. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed or the manifest cannot be written.
    pub fn require_full_repair(&self) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        // The directory may lack the start of the latest repair too.
        let now = self.inner.purge_clock.now().seconds;
        for table in self.inner.tables.load_full().values() {
            let _change_guard = table.lock_view();
            if table.is_dropped() {
                continue;
            }
            table.late_writes.update(|state| {
                state.add(state.started_at.max(now), TokenRanges::WHOLE_RING, i64::MIN)
            });
            let edits = table.late_arrival_edits(&self.inner.manifest.state());
            self.inner.commit(edits)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    #[test]
    fn records_are_bounded_and_cover_every_late_write() {
        let random = SeededRandom::new(1);
        let tracker = LateWriteTracker::new(0, LateWrites::new());
        let mut writes = Vec::new();
        for index in 0..3000 {
            let started_at = 10 + index / 500;
            let timestamp = random.below(10_000_000).cast_signed();
            tracker.raise_start(started_at);
            tracker.record((Token(index), Token(index)), timestamp);
            writes.push((started_at, Token(index), timestamp));
        }
        let records = tracker.records();
        assert!(records.len() <= LATE_WRITES_MAX);
        for (started_at, token, timestamp) in writes {
            assert!(records.iter().any(|(&(start, (first, last)), &lowest)| {
                start >= started_at && (first..=last).contains(&token) && lowest <= timestamp
            }));
        }
    }

    #[test]
    fn slow_clock_does_not_widen_the_record_of_an_old_write() {
        let tracker = LateWriteTracker::new(100, LateWrites::new());
        let old = (Token(-1), Token(-1));
        tracker.record(old, 5);
        for token in (0..1000).map(Token) {
            tracker.record((token, token), to_timestamp(99));
        }
        let expected = [((100, old), 5), ((100, TokenRanges::WHOLE_RING), to_timestamp(99))];
        assert_eq!(tracker.records(), LateWrites::from(expected));
    }
}
