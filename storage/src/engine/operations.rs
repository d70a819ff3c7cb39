//! Per-table operation counts and latencies.
//!
//! Every operation is counted. Timing an operation takes two clock reads, about a tenth of the cost
//! of a small write, so only one in [`SAMPLE_INTERVAL`] is timed.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::counter::Counter;
use helenus_platform::histogram::{DecayedSnapshot, DecayingHistogram};

use super::Table;
use crate::read::Partitions;
use crate::replica::ScanCounts;

/// Number of initial operations that are all timed before sampling starts.
const ALWAYS_TIMED_OPERATIONS: u64 = 64;
const SAMPLE_INTERVAL: u32 = 32;
/// A read of this many rows or tombstones is recorded even if it is not sampled, so that the maximum
/// shows a rare large read.
const LARGE_READ: u64 = 64;

/// The operations on one table since the engine was opened.
#[derive(Default)]
pub(super) struct TableOperations {
    /// Point reads.
    pub(super) reads: OperationStats,
    /// Range scans.
    pub(super) scans: OperationStats,
    pub(super) writes: OperationStats,
    /// The rows of each write beyond its first, so that an ordinary write updates one counter.
    pub(super) extra_rows_written: AtomicU64,
    pub(super) range_deletions: AtomicU64,
    /// SSTables accessed per single-partition read.
    sstables_per_read: LazyHistogram,
    /// The live rows and the tombstones that each read or scan has visited.
    rows_per_read: LazyHistogram,
    tombstones_per_read: LazyHistogram,
}

/// Allocated on first use, since most tables in a large schema are idle.
#[derive(Default)]
struct LazyHistogram(OnceLock<Box<DecayingHistogram>>);

impl LazyHistogram {
    fn get(&self, created_at: Duration) -> &DecayingHistogram {
        self.0.get_or_init(|| Box::new(DecayingHistogram::new(created_at)))
    }

    fn snapshot(&self, now: Duration) -> DecayedSnapshot {
        self.0.get().map(|histogram| histogram.snapshot(now)).unwrap_or_default()
    }
}

/// Stats for one kind of operation on one table.
#[derive(Default)]
pub(crate) struct OperationStats {
    pub(super) count: Counter,
    /// Nanoseconds.
    latency: LazyHistogram,
}

/// An operation being timed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatencySample {
    started_at: Duration,
    /// Number of operations that this sample represents.
    weight: u32,
}

/// Metrics state carried across the steps of a read.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadTracker {
    pub(crate) is_counted: bool,
    sample: Option<LatencySample>,
}

impl ReadTracker {
    /// Ends a read after its last step. Returns its state if [`Table::record_read`] must follow.
    #[inline]
    pub(crate) fn end(&mut self, scanned: ScanCounts) -> Option<ReadTracker> {
        let tracker = std::mem::take(self);
        (tracker.sample.is_some() || is_large(scanned)).then_some(tracker)
    }
}

#[inline]
fn is_large(scanned: ScanCounts) -> bool {
    const { assert!(LARGE_READ.is_power_of_two()) };
    (scanned.rows | scanned.tombstones) >= LARGE_READ
}

impl OperationStats {
    /// Starts timing the next operation if it is selected for sampling.
    #[inline]
    pub(crate) fn start_sample(&self, clock: &dyn Clock) -> Option<LatencySample> {
        let count = self.count.local();
        let weight = match count {
            ..ALWAYS_TIMED_OPERATIONS => 1,
            _ if count.is_multiple_of(u64::from(SAMPLE_INTERVAL)) => SAMPLE_INTERVAL,
            _ => return None,
        };
        Some(LatencySample { started_at: clock.monotonic(), weight })
    }

    pub(crate) fn finish_sample(&self, sample: LatencySample, now: Duration) {
        let latency = now.saturating_sub(sample.started_at);
        self.latency.get(sample.started_at).record_duration(latency, sample.weight, now);
    }
}

impl Table {
    fn read_stats_for(&self, partitions: &Partitions) -> &OperationStats {
        match partitions {
            Partitions::Single(_) | Partitions::Many(_) => &self.operations.reads,
            Partitions::Range { .. } => &self.operations.scans,
        }
    }

    /// Counts the read on its first step. Called before every step.
    #[inline]
    pub(crate) fn begin_read(
        &self,
        tracker: &mut ReadTracker,
        partitions: &Partitions,
        clock: &dyn Clock,
    ) {
        if tracker.is_counted {
            return;
        }
        let reads = self.read_stats_for(partitions);
        *tracker = ReadTracker { is_counted: true, sample: reads.start_sample(clock) };
        reads.count.increment();
    }

    /// Records the size of a sampled or large read, and the latency of a sampled one.
    #[cold]
    pub(crate) fn record_read(
        &self,
        tracker: ReadTracker,
        scanned: ScanCounts,
        partitions: &Partitions,
        sstables: usize,
        clock: &dyn Clock,
    ) {
        let now = clock.monotonic();
        let weight = match tracker.sample {
            _ if is_large(scanned) => 1,
            Some(sample) => sample.weight,
            None => return,
        };
        let operations = &self.operations;
        operations.rows_per_read.get(now).record(scanned.rows, weight, now);
        operations.tombstones_per_read.get(now).record(scanned.tombstones, weight, now);
        let Some(sample) = tracker.sample else { return };
        self.read_stats_for(partitions).finish_sample(sample, now);
        if matches!(partitions, Partitions::Single(_)) {
            let histogram = operations.sstables_per_read.get(sample.started_at);
            histogram.record(sstables as u64, sample.weight, now);
        }
    }
}

/// Recent latencies of a table's operations, in nanoseconds.
///
/// Measured inside the engine, so they exclude request handling and the wait for durability.
#[derive(Clone, Debug, Default)]
pub struct TableLatencies {
    /// Point reads, including disk waits.
    pub read: DecayedSnapshot,
    /// Range scans.
    pub scan: DecayedSnapshot,
    /// Writes.
    pub write: DecayedSnapshot,
    /// SSTables accessed per single-partition read.
    pub sstables_per_read: DecayedSnapshot,
    /// Live rows visited per read or scan.
    pub rows_per_read: DecayedSnapshot,
    /// Tombstones visited per read or scan.
    pub tombstones_per_read: DecayedSnapshot,
}

impl TableOperations {
    pub(super) fn latencies(&self, now: Duration) -> TableLatencies {
        TableLatencies {
            read: self.reads.latency.snapshot(now),
            scan: self.scans.latency.snapshot(now),
            write: self.writes.latency.snapshot(now),
            sstables_per_read: self.sstables_per_read.snapshot(now),
            rows_per_read: self.rows_per_read.snapshot(now),
            tombstones_per_read: self.tombstones_per_read.snapshot(now),
        }
    }
}
