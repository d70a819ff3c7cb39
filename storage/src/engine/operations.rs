//! Per-table operation counts and latencies.
//!
//! Every operation is counted. Timing an operation takes two clock reads, about a tenth of the cost
//! of a small write, so only one in [`SAMPLE_INTERVAL`] is timed.

use std::sync::OnceLock;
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

/// Stats for one kind of operation on one table.
#[derive(Default)]
pub(crate) struct OperationStats {
    count: Counter,
    /// Nanoseconds. Allocated on first use, since most tables in a large schema are idle.
    latency: OnceLock<Box<DecayingHistogram>>,
    /// SSTables accessed per read.
    sstables: OnceLock<Box<DecayingHistogram>>,
}

/// The live rows and the tombstones that each of a table's reads and scans has visited.
pub(crate) struct ReadSizes {
    rows: DecayingHistogram,
    tombstones: DecayingHistogram,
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
    is_counted: bool,
    sample: Option<LatencySample>,
}

impl ReadTracker {
    pub(crate) fn is_counted(&self) -> bool {
        self.is_counted
    }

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

    #[inline]
    pub(crate) fn increment(&self) {
        self.count.increment();
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.get()
    }

    pub(crate) fn finish_sample(&self, sample: LatencySample, now: Duration) {
        let histogram =
            self.latency.get_or_init(|| Box::new(DecayingHistogram::new(sample.started_at)));
        let latency = now.saturating_sub(sample.started_at);
        histogram.record_duration(latency, sample.weight, now);
    }

    fn record_sstables_read(&self, sstables: usize, sample: LatencySample, now: Duration) {
        let histogram =
            self.sstables.get_or_init(|| Box::new(DecayingHistogram::new(sample.started_at)));
        histogram.record(sstables as u64, sample.weight, now);
    }
}

impl Table {
    fn read_stats_for(&self, partitions: &Partitions) -> &OperationStats {
        match partitions {
            Partitions::Single(_) | Partitions::Many(_) => &self.reads,
            Partitions::Range { .. } => &self.scans,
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
        reads.increment();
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
        let sizes = self.read_sizes.get_or_init(|| {
            let histogram = || DecayingHistogram::new(now);
            Box::new(ReadSizes { rows: histogram(), tombstones: histogram() })
        });
        sizes.rows.record(scanned.rows, weight, now);
        sizes.tombstones.record(scanned.tombstones, weight, now);
        let Some(sample) = tracker.sample else { return };
        let reads = self.read_stats_for(partitions);
        reads.finish_sample(sample, now);
        if matches!(partitions, Partitions::Single(_)) {
            reads.record_sstables_read(sstables, sample, now);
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

impl TableLatencies {
    pub(super) fn for_table(table: &Table, now: Duration) -> TableLatencies {
        let summarize = |histogram: &OnceLock<Box<DecayingHistogram>>| {
            histogram.get().map(|histogram| histogram.snapshot(now)).unwrap_or_default()
        };
        let (rows_per_read, tombstones_per_read) = match table.read_sizes.get() {
            Some(sizes) => (sizes.rows.snapshot(now), sizes.tombstones.snapshot(now)),
            None => Default::default(),
        };
        TableLatencies {
            read: summarize(&table.reads.latency),
            scan: summarize(&table.scans.latency),
            write: summarize(&table.writes.latency),
            sstables_per_read: summarize(&table.reads.sstables),
            rows_per_read,
            tombstones_per_read,
        }
    }
}
