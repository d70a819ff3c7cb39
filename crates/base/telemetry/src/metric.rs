//! Counters, gauges and histograms. Recording is lock-free.

use std::time::Duration;

pub use helenus_platform::counter::Counter;
use helenus_platform::histogram::{BucketCounts, Histogram};

/// A value that can increase and decrease.
#[derive(Debug, Default)]
pub struct Gauge(Counter);

impl Gauge {
    /// Adds `delta`, which may be negative.
    #[inline]
    pub fn add(&self, delta: i64) {
        self.0.add(delta.cast_unsigned());
    }

    /// Sets the value of a gauge that is never added to.
    #[inline]
    pub fn set(&self, value: i64) {
        self.0.set(value.cast_unsigned());
    }

    /// Returns the current value. It may omit concurrent additions.
    pub fn get(&self) -> i64 {
        self.0.get().cast_signed()
    }
}

/// The distribution and sum of durations since startup.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    nanos: Histogram,
    sum_nanos: Counter,
}

impl LatencyHistogram {
    /// Records a duration.
    #[inline]
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.record(nanos, 1);
        self.sum_nanos.add(nanos);
    }

    /// Returns the number of recorded durations.
    pub fn count(&self) -> u64 {
        self.nanos.counts().sum()
    }

    /// Returns the sum of the recorded durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos.get())
    }

    /// Returns the current distribution, in nanoseconds.
    pub fn snapshot(&self) -> BucketCounts {
        self.nanos.snapshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_bucket_precision() {
        let histogram = LatencyHistogram::default();
        for micros in 1..=1000 {
            histogram.record(Duration::from_micros(micros));
        }
        assert_eq!((histogram.count(), histogram.sum()), (1000, Duration::from_micros(500_500)));
        for quantile in [0.5, 0.9, 0.99] {
            let millis = histogram.snapshot().quantile(quantile) as f64 / 1e6;
            assert!(millis >= quantile && millis <= quantile * 1.25, "{quantile}: {millis}");
        }
    }
}
