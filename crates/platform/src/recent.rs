//! How large numbers were of late: counts by size that fade. Recording is an atomic addition,
//! without a lock and without an allocation, however long the numbers keep coming.
//!
//! Whoever records first in a new minute halves all counts, so what was recorded in this minute
//! weighs 1, in the last one a half, in the one before a quarter. After ten minutes it is gone.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::counts::{BUCKETS, Counts, bucket_of};

/// What a number counts in the minute in which it is recorded.
const ONE: u64 = 1 << 10;
const MINUTE_SECONDS: u64 = 60;

/// Counts numbers by their size, the newest most.
#[derive(Debug)]
pub struct Recent {
    /// When it was made, on the clock that all numbers are recorded by.
    since: Duration,
    /// The minute that the counts are of.
    minute: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

fn minute_of(now: Duration) -> u64 {
    now.as_secs() / MINUTE_SECONDS
}

impl Recent {
    /// Counts nothing yet. `now`, here and below, is of one monotonic clock.
    #[must_use]
    pub fn new(now: Duration) -> Recent {
        let buckets = std::array::from_fn(|_| AtomicU64::new(0));
        Recent { since: now, minute: AtomicU64::new(minute_of(now)), buckets }
    }

    /// Counts a number, which stands for `weight` of them if only some are recorded.
    #[inline]
    pub fn record(&self, number: u64, weight: u32, now: Duration) {
        if minute_of(now) > self.minute.load(Ordering::Relaxed) {
            self.fade(minute_of(now));
        }
        if let Some(bucket) = self.buckets.get(bucket_of(number)) {
            bucket.fetch_add(ONE * u64::from(weight), Ordering::Relaxed);
        }
    }

    /// Counts a duration in nanoseconds.
    #[inline]
    pub fn record_duration(&self, duration: Duration, weight: u32, now: Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX), weight, now);
    }

    #[cold]
    fn fade(&self, minute: u64) {
        // Who puts the new minute in the place of the old one halves; nobody else does.
        let before = self.minute.fetch_max(minute, Ordering::Relaxed);
        let halvings = u32::try_from(minute.saturating_sub(before)).unwrap_or(u32::MAX);
        if halvings == 0 {
            return;
        }
        for bucket in &self.buckets {
            let faded = |count: u64| (count > 0).then(|| count.checked_shr(halvings).unwrap_or(0));
            // Refused where there is nothing to halve.
            let _ = bucket.fetch_update(Ordering::Relaxed, Ordering::Relaxed, faded);
        }
    }

    /// What the numbers are like now.
    #[must_use]
    pub fn figures(&self, now: Duration) -> Figures {
        self.fade(minute_of(now));
        let mut weights = Counts::default();
        for (bucket, weight) in self.buckets.iter().enumerate() {
            match weight.load(Ordering::Relaxed) {
                0 => {}
                weight => _ = weights.add(bucket, weight),
            }
        }
        // Of a second that has hardly begun nothing can be said.
        let seconds = self.weighted_seconds(now).max(1.0);
        let per_second = weights.count() as f64 / ONE as f64 / seconds;
        Figures { weights, per_second }
    }

    /// The time over which numbers were counted, each second weighing what a number does that was
    /// recorded in it.
    fn weighted_seconds(&self, now: Duration) -> f64 {
        let mut minute = minute_of(now);
        let mut end = now.as_secs_f64();
        let (mut seconds, mut weight) = (0.0, 1.0);
        while weight * ONE as f64 >= 1.0 {
            let start = (minute * MINUTE_SECONDS) as f64;
            seconds += weight * (end - start.max(self.since.as_secs_f64())).max(0.0);
            (end, weight) = (start, weight / 2.0);
            match minute.checked_sub(1) {
                Some(before) => minute = before,
                None => break,
            }
        }
        seconds
    }
}

/// What recent numbers are like.
#[derive(Debug, Clone, Default)]
pub struct Figures {
    /// How much the numbers of each size weigh: for their quantiles and their mean.
    pub weights: Counts,
    /// How many come in a second.
    pub per_second: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_rate_is_steady_and_what_is_old_fades() {
        let recent = Recent::new(seconds(30));
        for second in 30..1200 {
            // One of eight that are measured stands for all of them.
            recent.record(5, 8, seconds(second));
            let rate = recent.figures(seconds(second + 1)).per_second;
            assert!((rate - 8.0).abs() < 0.3, "after {second} s: {rate}");
        }
        // A minute later everything is slower, and after some more only that counts.
        (1200..1500).for_each(|second| recent.record(50, 1, seconds(second)));
        let weights = recent.figures(seconds(1500)).weights;
        assert_eq!((weights.quantile(0.5), weights.least()), (55, 5));
        let later = recent.figures(seconds(1500 + 60 * 20));
        assert_eq!((later.weights.largest(), later.per_second), (0, 0.0));
    }
}
