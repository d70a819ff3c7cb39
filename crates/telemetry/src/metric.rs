//! Counters, gauges and histograms. Recording is lock-free and does not allocate.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    #[inline]
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `count`.
    #[inline]
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A value that can increase and decrease.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Gauge(AtomicI64);

impl Gauge {
    /// Adds `delta`, which may be negative.
    #[inline]
    pub fn add(&self, delta: i64) {
        self.0.fetch_add(delta, Ordering::Relaxed);
    }

    /// Sets the value.
    #[inline]
    pub fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The unit of a histogram's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Recorded in nanoseconds and exported in seconds.
    Seconds,
    /// Exported as recorded, such as bytes or item counts.
    Plain,
}

/// Log2 of the first bucket's upper bound.
const FIRST_POWER: u32 = 10;
/// Number of buckets with a finite bound. Bounds start at 1024 and grow alternately by 3/2 and 4/3,
/// up to 2^35 (34 s or 32 GiB).
const FINITE_BUCKETS: usize = 2 * 25 + 1;

/// A histogram with exponential buckets.
#[derive(Debug)]
pub struct Histogram {
    unit: Unit,
    /// The last bucket counts overflows.
    buckets: [AtomicU64; FINITE_BUCKETS + 1],
    sum: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram.
    pub fn new(unit: Unit) -> Self {
        Histogram {
            unit,
            buckets: std::array::from_fn(|_| AtomicU64::new(0)),
            sum: AtomicU64::new(0),
        }
    }

    /// Records a value in the recording unit.
    #[inline]
    pub fn record(&self, value: u64) {
        if let Some(bucket) = self.buckets.get(bucket_index(value)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration.
    #[inline]
    pub fn record_duration(&self, duration: Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns a copy of the current counts.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let counts = self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        HistogramSnapshot { unit: self.unit, counts, sum: self.sum.load(Ordering::Relaxed) }
    }
}

/// Returns the first bucket whose upper bound is at least `value`.
fn bucket_index(value: u64) -> usize {
    // Upper bounds are inclusive.
    let below = value.saturating_sub(1);
    let power = below.checked_ilog2().unwrap_or(0);
    if power < FIRST_POWER {
        return 0;
    }
    let upper_half = below >> (power - 1) & 1;
    let index = 2 * (power - FIRST_POWER) as usize + upper_half as usize + 1;
    index.min(FINITE_BUCKETS)
}

/// Returns the upper bound of a finite bucket.
fn bucket_bound(bucket: usize) -> u64 {
    let power = FIRST_POWER + (bucket / 2) as u32;
    let base = 1_u64 << power;
    if bucket.is_multiple_of(2) { base } else { base + base / 2 }
}

/// A point-in-time copy of a histogram.
#[derive(Debug, Clone)]
pub struct HistogramSnapshot {
    unit: Unit,
    counts: [u64; FINITE_BUCKETS + 1],
    sum: u64,
}

impl HistogramSnapshot {
    /// Creates a snapshot without any values.
    pub fn empty(unit: Unit) -> HistogramSnapshot {
        HistogramSnapshot { unit, counts: [0; FINITE_BUCKETS + 1], sum: 0 }
    }

    /// Merges `other`, which must have the same unit, into this snapshot.
    pub fn merge(&mut self, other: &HistogramSnapshot) {
        debug_assert_eq!(self.unit, other.unit);
        self.counts
            .iter_mut()
            .zip(&other.counts)
            .for_each(|(count, other_count)| *count += other_count);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Returns a lower bound on the smallest value, which is at most 50% larger, or 0 if there are
    /// no values.
    pub fn min(&self) -> f64 {
        match self.counts.iter().position(|count| *count > 0) {
            None | Some(0) => 0.0,
            Some(bucket) => self.to_export_unit(bucket_bound(bucket - 1)),
        }
    }

    /// Returns the number of recorded values.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of the values in the export unit.
    pub fn sum(&self) -> f64 {
        self.to_export_unit(self.sum)
    }

    /// Returns each bucket's upper bound in the export unit, with its cumulative count.
    pub fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        let mut total = 0;
        self.counts.iter().take(FINITE_BUCKETS).enumerate().map(move |(bucket, count)| {
            total += count;
            (self.to_export_unit(bucket_bound(bucket)), total)
        })
    }

    /// Returns an upper bound on the given quantile. The true value is at most a third lower.
    pub fn quantile(&self, quantile: f64) -> f64 {
        let rank = (self.count() as f64 * quantile).ceil() as u64;
        let bucket = self.cumulative().find(|(_, total)| *total >= rank.max(1));
        bucket.map_or(f64::INFINITY, |(bound, _)| bound)
    }

    fn to_export_unit(&self, value: u64) -> f64 {
        match self.unit {
            Unit::Seconds => value as f64 / 1e9,
            Unit::Plain => value as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_land_in_first_fitting_bucket() {
        for value in [0, 1, 1023, 1024, 1025, 1536, 1537, 2048, 2049, 1 << 35, (1 << 35) + 1] {
            let bucket = bucket_index(value);
            if bucket < FINITE_BUCKETS {
                assert!(value <= bucket_bound(bucket), "{value}");
            } else {
                assert!(value > bucket_bound(FINITE_BUCKETS - 1), "{value}");
            }
            if bucket > 0 {
                assert!(value > bucket_bound(bucket - 1), "{value}");
            }
        }
        assert_eq!(bucket_index(u64::MAX), FINITE_BUCKETS);
        assert_eq!(bucket_bound(FINITE_BUCKETS - 1), 1 << 35);
    }

    #[test]
    fn snapshots_merge() {
        let (first, second) = (Histogram::new(Unit::Seconds), Histogram::new(Unit::Seconds));
        first.record(3000);
        second.record(1 << 20);
        let mut merged = HistogramSnapshot::empty(Unit::Seconds);
        assert_eq!((merged.count(), merged.min()), (0, 0.0));
        merged.merge(&first.snapshot());
        merged.merge(&second.snapshot());
        assert_eq!(
            (merged.count(), merged.quantile(0.5), merged.quantile(1.0)),
            (2, 3.072e-6, 1.048576e-3)
        );
        assert_eq!(merged.min(), 2.048e-6);
    }

    #[test]
    fn quantiles_are_within_bucket_precision() {
        let histogram = Histogram::new(Unit::Seconds);
        for micros in 1..=1000 {
            histogram.record_duration(Duration::from_micros(micros));
        }
        let snapshot = histogram.snapshot();
        assert_eq!(snapshot.count(), 1000);
        assert!((snapshot.sum() - 0.5005).abs() < 1e-9);
        assert_eq!(snapshot.min(), 0.0);
        for quantile in [0.5, 0.9, 0.99] {
            let bound = snapshot.quantile(quantile);
            assert!(bound >= quantile * 1e-3 && bound <= quantile * 1.5e-3, "{quantile}: {bound}");
        }
    }
}
