//! An exponentially decaying histogram. Recording is one atomic addition, with no locks or
//! allocation.
//!
//! The first access in each new minute halves all counts, so a sample weighs 1 in the current
//! minute, 1/2 in the next, and so on. It disappears after ten minutes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::histogram::{BUCKETS, BucketCounts, bucket_index};

/// The fixed-point weight of a sample in the minute in which it is recorded.
const UNIT_WEIGHT: u64 = 1 << 10;
const SECONDS_PER_MINUTE: u64 = 60;

/// A histogram that weights recent samples most.
#[derive(Debug)]
pub struct DecayingHistogram {
    created_at: Duration,
    /// The minute to which the counts have been decayed.
    minute: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

fn minute_of(now: Duration) -> u64 {
    now.as_secs() / SECONDS_PER_MINUTE
}

impl DecayingHistogram {
    /// Creates an empty histogram. Every `now` passed to it must come from the same monotonic
    /// clock.
    #[must_use]
    pub fn new(now: Duration) -> DecayingHistogram {
        let buckets = std::array::from_fn(|_| AtomicU64::new(0));
        DecayingHistogram { created_at: now, minute: AtomicU64::new(minute_of(now)), buckets }
    }

    /// Records `value`. When sampling, `weight` is the number of values that it represents.
    #[inline]
    pub fn record(&self, value: u64, weight: u32, now: Duration) {
        if minute_of(now) > self.minute.load(Ordering::Relaxed) {
            self.decay(minute_of(now));
        }
        if let Some(bucket) = self.buckets.get(bucket_index(value)) {
            bucket.fetch_add(UNIT_WEIGHT * u64::from(weight), Ordering::Relaxed);
        }
    }

    /// Records a duration in nanoseconds.
    #[inline]
    pub fn record_duration(&self, duration: Duration, weight: u32, now: Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX), weight, now);
    }

    #[cold]
    fn decay(&self, minute: u64) {
        // Only the thread that advances the minute decays the counts.
        let before = self.minute.fetch_max(minute, Ordering::Relaxed);
        let halvings = u32::try_from(minute.saturating_sub(before)).unwrap_or(u32::MAX);
        if halvings == 0 {
            return;
        }
        for bucket in &self.buckets {
            let decayed =
                |count: u64| (count > 0).then(|| count.checked_shr(halvings).unwrap_or(0));
            // `Err` only means that the bucket was empty.
            let _ = bucket.fetch_update(Ordering::Relaxed, Ordering::Relaxed, decayed);
        }
    }

    /// Returns the current distribution and rate.
    #[must_use]
    pub fn snapshot(&self, now: Duration) -> DecayedSnapshot {
        self.decay(minute_of(now));
        let mut weights = BucketCounts::default();
        for (bucket, weight) in self.buckets.iter().enumerate() {
            match weight.load(Ordering::Relaxed) {
                0 => {}
                weight => _ = weights.add(bucket, weight),
            }
        }
        // Avoid extrapolating from less than a second.
        let seconds = self.weighted_seconds(now).max(1.0);
        let per_second = weights.count() as f64 / UNIT_WEIGHT as f64 / seconds;
        DecayedSnapshot { weights, per_second }
    }

    /// Returns the observation time, decayed in the same way as the samples.
    fn weighted_seconds(&self, now: Duration) -> f64 {
        let mut minute = minute_of(now);
        let mut end = now.as_secs_f64();
        let (mut seconds, mut weight) = (0.0, 1.0);
        while weight * UNIT_WEIGHT as f64 >= 1.0 {
            let start = (minute * SECONDS_PER_MINUTE) as f64;
            seconds += weight * (end - start.max(self.created_at.as_secs_f64())).max(0.0);
            (end, weight) = (start, weight / 2.0);
            match minute.checked_sub(1) {
                Some(before) => minute = before,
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
        (1200..1500).for_each(|second| histogram.record(50, 1, seconds(second)));
        let weights = histogram.snapshot(seconds(1500)).weights;
        assert_eq!((weights.quantile(0.5), weights.min()), (55, 5));
        let later = histogram.snapshot(seconds(1500 + 60 * 20));
        assert_eq!((later.weights.max(), later.per_second), (0, 0.0));
    }
}
