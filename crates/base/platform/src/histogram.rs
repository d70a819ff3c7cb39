//! Histograms with logarithmic buckets.
//!
//! [`Histogram`] records values with one atomic addition, without locks.
//! [`DecayingHistogram`] adds decay over time. Both are read through a [`BucketCounts`] snapshot.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::stripe::{STRIPES, stripe};

/// Values below this get one bucket each. Above it, there are four buckets per power of two.
const LINEAR_BUCKETS: u64 = 8;
/// The number of buckets. They cover values up to 2^37, about two minutes in nanoseconds; the last
/// bucket also holds all larger values.
pub const BUCKETS: usize = 8 + 4 * 34;

/// Returns the bucket of `value`. Bucket indexes are stored on disk, so this mapping must never
/// change.
#[inline]
#[must_use]
pub fn bucket_index(value: u64) -> usize {
    if value < LINEAR_BUCKETS {
        return value as usize;
    }
    let power = value.ilog2();
    let quarter = value >> (power - 2) & 3;
    let bucket = LINEAR_BUCKETS as usize + 4 * (power as usize - 3) + quarter as usize;
    bucket.min(BUCKETS - 1)
}

/// Returns the largest value in `bucket`.
#[must_use]
pub fn bucket_upper_bound(bucket: usize) -> u64 {
    let Some(log_bucket) = bucket.checked_sub(LINEAR_BUCKETS as usize) else {
        return bucket as u64;
    };
    let power = log_bucket / 4 + 3;
    let quarter = log_bucket as u64 % 4;
    ((5 + quarter) << (power - 2)) - 1
}

/// Returns the upper bound of the bucket that holds `quantile`, or 0 if all `counts` are 0.
fn quantile_of(mut counts: impl Iterator<Item = u64> + Clone, quantile: f64) -> u64 {
    let count = counts.clone().fold(0, u64::saturating_add);
    let rank = ((count as f64 * quantile).ceil() as u64).max(1);
    let mut total = 0_u64;
    let bucket = counts.position(|count| {
        total = total.saturating_add(count);
        total >= rank
    });
    bucket.map_or(0, bucket_upper_bound)
}

/// The counts of a histogram at one point in time. All statistics are 0 when it is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketCounts {
    /// Counts by bucket, up to the last non-empty one.
    buckets: Vec<u64>,
}

impl BucketCounts {
    /// Adds `count` values to `bucket`. Returns `false`, adding nothing, if the bucket is out of
    /// range.
    pub fn add(&mut self, bucket: usize, count: u64) -> bool {
        if bucket >= BUCKETS {
            return false;
        }
        if self.buckets.len() <= bucket {
            self.buckets.resize(bucket + 1, 0);
        }
        if let Some(total) = self.buckets.get_mut(bucket) {
            *total = total.saturating_add(count);
        }
        true
    }

    /// Iterates over the non-empty buckets and their counts, in ascending order.
    pub fn bins(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        self.buckets.iter().copied().enumerate().filter(|(_, count)| *count > 0)
    }

    /// Returns the number of recorded values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns an upper bound on the given quantile. The exact value is at most 20% lower.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> u64 {
        quantile_of(self.buckets.iter().copied(), quantile)
    }

    /// Returns an upper bound on the maximum, with the precision of [`BucketCounts::quantile`].
    #[must_use]
    pub fn max(&self) -> u64 {
        self.buckets.iter().rposition(|count| *count > 0).map_or(0, bucket_upper_bound)
    }

    /// Returns a lower bound on the minimum. The exact value is at most 25% higher.
    #[must_use]
    pub fn min(&self) -> u64 {
        let first = self.buckets.iter().position(|count| *count > 0);
        first.map_or(0, |bucket| {
            bucket.checked_sub(1).map_or(0, |previous| bucket_upper_bound(previous) + 1)
        })
    }

    /// Returns the mean, accurate to about 10%.
    #[must_use]
    pub fn mean(&self) -> f64 {
        let mut start = 0;
        let mut sum = 0.0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            let end = bucket_upper_bound(bucket);
            sum += *count as f64 * (start as f64 + end as f64) / 2.0;
            start = end + 1;
        }
        sum / self.count().max(1) as f64
    }
}

/// The collisions between threads after which a histogram is striped. Most of a node's histograms
/// are rarely used, and never get there.
const STRIPING_COLLISIONS: u64 = 1024;

type Buckets = [AtomicU64; BUCKETS];

fn empty_buckets() -> Buckets {
    [const { AtomicU64::new(0) }; BUCKETS]
}

/// A histogram that can be updated concurrently.
///
/// Like a [`Counter`](crate::counter::Counter), it allocates stripes (18 KiB) once threads collide.
#[derive(Debug)]
pub struct Histogram {
    base: Buckets,
    collisions: AtomicU64,
    stripes: OnceLock<Box<[Buckets; STRIPES]>>,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { base: empty_buckets(), collisions: AtomicU64::new(0), stripes: OnceLock::new() }
    }
}

impl Histogram {
    /// Records `count` occurrences of `value`.
    #[inline]
    pub fn record(&self, value: u64, count: u64) {
        let index = bucket_index(value);
        if let Some(stripes) = self.stripes.get() {
            stripes[stripe()][index].fetch_add(count, Ordering::Relaxed);
            return;
        }
        let expected = self.base[index].load(Ordering::Relaxed);
        if self.base[index].fetch_add(count, Ordering::Relaxed) != expected {
            self.record_collision();
        }
    }

    #[cold]
    fn record_collision(&self) {
        if self.collisions.fetch_add(1, Ordering::Relaxed) + 1 >= STRIPING_COLLISIONS {
            self.stripes.get_or_init(|| Box::new(std::array::from_fn(|_| empty_buckets())));
        }
    }

    /// Iterates over the base and the stripes, whose buckets add up to the counts.
    fn parts(&self) -> impl Iterator<Item = &Buckets> {
        let stripes = self.stripes.get().map_or(&[][..], |stripes| &stripes[..]);
        std::iter::once(&self.base).chain(stripes)
    }

    /// Halves every count `times` times, rounding down.
    pub fn halve(&self, times: u32) {
        let halve = |count: u64| (count > 0).then(|| count.checked_shr(times).unwrap_or(0));
        for bucket in self.parts().flatten() {
            // `Err` only means that the bucket was empty.
            let _ = bucket.try_update(Ordering::Relaxed, Ordering::Relaxed, halve);
        }
    }

    /// Iterates over the counts of all buckets, in ascending order.
    pub fn counts(&self) -> impl Iterator<Item = u64> + Clone + '_ {
        let mut counts = [0; BUCKETS];
        for buckets in self.parts() {
            for (count, bucket) in counts.iter_mut().zip(buckets) {
                *count += bucket.load(Ordering::Relaxed);
            }
        }
        counts.into_iter()
    }

    /// Like [`BucketCounts::quantile`], without allocating a snapshot.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> u64 {
        quantile_of(self.counts(), quantile)
    }

    /// Returns a copy of the current counts.
    #[must_use]
    pub fn snapshot(&self) -> BucketCounts {
        let mut buckets: Vec<u64> = self.counts().collect();
        buckets.truncate(buckets.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1));
        BucketCounts { buckets }
    }
}

/// The fixed-point weight of a sample in the minute in which it is recorded.
const UNIT_WEIGHT: u64 = 1 << 10;
const SECONDS_PER_MINUTE: u64 = 60;

/// A histogram that weights recent samples most.
///
/// The first access in each new minute halves all counts, so a sample weighs 1 in the current
/// minute, 1/2 in the next, and so on. It disappears after ten minutes.
#[derive(Debug)]
pub struct DecayingHistogram {
    created_at: Duration,
    /// The minute to which the counts have been decayed.
    minute: AtomicU64,
    weights: Histogram,
}

fn minute_index(now: Duration) -> u64 {
    now.as_secs() / SECONDS_PER_MINUTE
}

impl DecayingHistogram {
    /// Creates an empty histogram. Every `now` passed to it must come from the same monotonic
    /// clock.
    #[must_use]
    pub fn new(now: Duration) -> DecayingHistogram {
        let weights = Histogram::default();
        DecayingHistogram { created_at: now, minute: AtomicU64::new(minute_index(now)), weights }
    }

    /// Records `value`. When sampling, `weight` is the number of values that it represents.
    #[inline]
    pub fn record(&self, value: u64, weight: u32, now: Duration) {
        if minute_index(now) > self.minute.load(Ordering::Relaxed) {
            self.decay(minute_index(now));
        }
        self.weights.record(value, UNIT_WEIGHT * u64::from(weight));
    }

    /// Records a duration in nanoseconds.
    #[inline]
    pub fn record_duration(&self, duration: Duration, weight: u32, now: Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX), weight, now);
    }

    #[cold]
    fn decay(&self, minute: u64) {
        // Only the thread that advances the minute decays the counts.
        let previous_minute = self.minute.fetch_max(minute, Ordering::Relaxed);
        let halvings = u32::try_from(minute.saturating_sub(previous_minute)).unwrap_or(u32::MAX);
        if halvings > 0 {
            self.weights.halve(halvings);
        }
    }

    /// Returns the current distribution and rate.
    #[must_use]
    pub fn snapshot(&self, now: Duration) -> DecayedSnapshot {
        self.decay(minute_index(now));
        let weights = self.weights.snapshot();
        // Avoid extrapolating from less than a second.
        let seconds = self.weighted_seconds(now).max(1.0);
        let per_second = weights.count() as f64 / UNIT_WEIGHT as f64 / seconds;
        DecayedSnapshot { weights, per_second }
    }

    /// Returns the observation time, decayed in the same way as the samples.
    fn weighted_seconds(&self, now: Duration) -> f64 {
        let mut minute = minute_index(now);
        let mut end = now.as_secs_f64();
        let mut seconds = 0.0;
        let mut weight = 1.0;
        while weight * UNIT_WEIGHT as f64 >= 1.0 {
            let start = (minute * SECONDS_PER_MINUTE) as f64;
            seconds += weight * (end - start.max(self.created_at.as_secs_f64())).max(0.0);
            (end, weight) = (start, weight / 2.0);
            match minute.checked_sub(1) {
                Some(previous_minute) => minute = previous_minute,
                None => break,
            }
        }
        seconds
    }
}

/// A snapshot of a [`DecayingHistogram`].
#[derive(Debug, Clone, Default)]
pub struct DecayedSnapshot {
    /// The decayed weight of each bucket, for quantiles and the mean.
    pub weights: BucketCounts,
    /// The rate of samples per second.
    pub per_second: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_before_and_after_striping_are_summed_and_halved() {
        let histogram = Histogram::default();
        histogram.record(100, 2);
        for _ in 0..STRIPING_COLLISIONS {
            histogram.record_collision();
        }
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| histogram.record(100, 2));
            }
        });
        assert_eq!(histogram.base[bucket_index(100)].load(Ordering::Relaxed), 2);
        assert_eq!(histogram.snapshot().count(), 10);
        histogram.halve(1);
        assert_eq!(histogram.snapshot().count(), 5);
    }

    #[test]
    fn bucket_upper_bound_is_within_25_percent() {
        let mut values: Vec<u64> = (0..5000).collect();
        values.extend((12..37).flat_map(|power| [(1 << power) - 1, 1 << power, 7 << (power - 2)]));
        for value in values {
            let bucket = bucket_index(value);
            let end = bucket_upper_bound(bucket);
            assert!(end >= value && end <= value + value / 4, "{value} up to {end}");
            assert!(bucket == 0 || bucket_upper_bound(bucket - 1) < value, "{value}");
        }
        assert_eq!(bucket_index(u64::MAX), BUCKETS - 1);
        assert_eq!(bucket_upper_bound(BUCKETS - 1), (1 << 37) - 1);
    }

    #[test]
    fn statistics_approximate_recorded_values() {
        let mut counts = BucketCounts::default();
        assert_eq!((counts.quantile(0.5), counts.min(), counts.max()), (0, 0, 0));
        assert_eq!(counts.mean(), 0.0);
        for n in 1..=1000 {
            assert!(counts.add(bucket_index(n * 1000), 1));
        }
        assert!(!counts.add(BUCKETS, 1));
        for (quantile, exact) in [(0.5, 500_000), (0.99, 990_000), (1.0, 1_000_000)] {
            let estimate = counts.quantile(quantile);
            assert!(estimate >= exact && estimate <= exact + exact / 4, "{quantile}: {estimate}");
        }
        assert!(counts.min() <= 1000 && counts.min() >= 800, "{}", counts.min());
        assert!(counts.max() >= 1_000_000 && counts.max() < 1_250_000);
        assert!((counts.mean() / 500_500.0 - 1.0).abs() < 0.1, "{}", counts.mean());
        assert_eq!(counts.count(), 1000);
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn rate_is_steady_and_old_samples_decay() {
        let histogram = DecayingHistogram::new(seconds(30));
        for second in 30..1200 {
            // One sample represents eight values.
            histogram.record(5, 8, seconds(second));
            let rate = histogram.snapshot(seconds(second + 1)).per_second;
            assert!((rate - 8.0).abs() < 0.3, "after {second} s: {rate}");
        }
        // After a few minutes of larger values, they dominate the distribution.
        for second in 1200..1500 {
            histogram.record(50, 1, seconds(second));
        }
        let weights = histogram.snapshot(seconds(1500)).weights;
        assert_eq!((weights.quantile(0.5), weights.min()), (55, 5));
        let decayed_snapshot = histogram.snapshot(seconds(1500 + 60 * 20));
        assert_eq!((decayed_snapshot.weights.max(), decayed_snapshot.per_second), (0, 0.0));
    }
}
