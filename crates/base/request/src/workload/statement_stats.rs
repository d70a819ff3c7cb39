//! Cumulative statistics per normalized statement, like PostgreSQL's `pg_stat_statements`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use helenus_platform::counter::Counter;
use helenus_telemetry::LatencyHistogram;
use parking_lot::{Mutex, RwLock};

use crate::workload::RequestTables;

/// Number of entries that survive an eviction, besides those that prepared statements hold.
const RETAINED_ENTRIES: usize = 900;
/// Number of insertions between evictions.
const EVICTION_INTERVAL: usize = 100;
/// The factor by which an entry's past usage decays with each eviction.
const USAGE_DECAY: f64 = 0.9;

/// The totals of one statement on this coordinator. Recording is lock-free.
#[derive(Debug, Default)]
pub struct StatementStats {
    /// Identifies the statement on all nodes.
    pub id: u64,
    /// The statement without literals.
    pub text: String,
    /// The tables that the statement accesses.
    pub tables: RequestTables,
    /// The latency of all calls. Each page of a result is one call.
    pub latency: LatencyHistogram,
    errors: AtomicU64,
    rows_read: Counter,
    rows_returned: Counter,
    tombstones: Counter,
    is_trace_requested: AtomicBool,
    latest_trace: Mutex<Option<[u8; 16]>>,
}

/// The work of one or more reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// Live rows read, including those that a filter or an aggregate consumed.
    pub read: u64,
    /// Rows in the result.
    pub returned: u64,
    /// Tombstones scanned.
    pub tombstones: u64,
}

impl StatementStats {
    /// Adds the work of a read.
    #[inline]
    pub fn record_rows(&self, RowCounts { read, returned, tombstones }: RowCounts) {
        self.rows_read.add(read);
        self.rows_returned.add(returned);
        self.tombstones.add(tombstones);
    }

    /// Returns the work of all reads.
    pub fn rows(&self) -> RowCounts {
        RowCounts {
            read: self.rows_read.get(),
            returned: self.rows_returned.get(),
            tombstones: self.tombstones.get(),
        }
    }

    pub(crate) fn record_error(&self) {
        self.errors.fetch_add(1, Relaxed);
    }

    /// Returns the number of calls that failed.
    pub fn errors(&self) -> u64 {
        self.errors.load(Relaxed)
    }

    /// Requests a trace of the next call.
    pub fn request_trace(&self) {
        self.is_trace_requested.store(true, Relaxed);
    }

    /// Returns `true` once after [`StatementStats::request_trace`].
    #[inline]
    pub fn take_trace_request(&self) -> bool {
        self.is_trace_requested.load(Relaxed) && self.is_trace_requested.swap(false, Relaxed)
    }

    pub(crate) fn set_latest_trace(&self, session_id: [u8; 16]) {
        *self.latest_trace.lock() = Some(session_id);
    }

    /// Returns the session id of the statement's latest complete, retained trace.
    pub fn latest_trace(&self) -> Option<[u8; 16]> {
        *self.latest_trace.lock()
    }
}

/// The statistics of a node's statements.
///
/// Holds up to 1000 entries, and in addition those that are referenced elsewhere, which the prepared
/// statement cache bounds. The entries with the lowest decayed total time are evicted first.
#[derive(Debug, Default)]
pub struct StatementStatsTable(RwLock<Entries>);

#[derive(Debug, Default)]
struct Entries {
    by_id: BTreeMap<u64, Entry>,
    insertions: usize,
}

#[derive(Debug)]
struct Entry {
    stats: Arc<StatementStats>,
    /// Decayed execution time, in seconds.
    usage: f64,
    /// Total execution time at the last eviction, in seconds.
    counted_seconds: f64,
}

impl StatementStatsTable {
    /// Returns the entry with this id.
    pub fn get(&self, id: u64) -> Option<Arc<StatementStats>> {
        self.0.read().by_id.get(&id).map(|entry| entry.stats.clone())
    }

    /// Returns the entry with this id. `describe` returns the text and tables of a new one.
    pub fn get_or_insert(
        &self,
        id: u64,
        describe: impl FnOnce() -> (String, RequestTables),
    ) -> Arc<StatementStats> {
        if let Some(stats) = self.get(id) {
            return stats;
        }
        let (text, tables) = describe();
        let stats = Arc::new(StatementStats { id, text, tables, ..StatementStats::default() });
        let mut entries = self.0.write();
        entries.insertions += 1;
        if entries.insertions.is_multiple_of(EVICTION_INTERVAL) {
            entries.evict();
        }
        let entry = Entry { stats, usage: 0.0, counted_seconds: 0.0 };
        entries.by_id.entry(id).or_insert(entry).stats.clone()
    }

    /// Returns the statements that have been called, in no particular order.
    pub fn all(&self) -> Vec<Arc<StatementStats>> {
        let mut all: Vec<_> = self.0.read().by_id.values().map(|e| e.stats.clone()).collect();
        all.retain(|stats| stats.latency.count() > 0);
        all
    }
}

impl Entries {
    fn evict(&mut self) {
        let mut candidates = Vec::new();
        for (id, entry) in &mut self.by_id {
            let seconds = entry.stats.latency.sum().as_secs_f64();
            entry.usage = entry.usage * USAGE_DECAY + seconds - entry.counted_seconds;
            entry.counted_seconds = seconds;
            if Arc::strong_count(&entry.stats) == 1 {
                candidates.push((entry.usage, *id));
            }
        }
        candidates.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
        for (_, id) in candidates.iter().skip(RETAINED_ENTRIES) {
            self.by_id.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn eviction_bounds_the_table_and_keeps_busy_and_referenced_statements() {
        let table = StatementStatsTable::default();
        let call = |id| {
            let stats = table.get_or_insert(id, Default::default);
            stats.latency.record(Duration::from_millis(1));
            stats
        };
        let prepared = call(0);
        for id in 2..20_000 {
            call(id);
            // A statement that starts late must displace older ones.
            if id >= 10_000 && id % 10 == 0 {
                call(1);
            }
        }
        assert!(table.all().len() <= RETAINED_ENTRIES + EVICTION_INTERVAL + 1);
        assert!(Arc::ptr_eq(&table.get(0).unwrap(), &prepared));
        assert_eq!(table.get(1).unwrap().latency.count(), 1000);
    }
}
