//! A histogram with logarithmic buckets.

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
    let Some(above) = bucket.checked_sub(LINEAR_BUCKETS as usize) else { return bucket as u64 };
    let (power, quarter) = (above / 4 + 3, above as u64 % 4);
    ((5 + quarter) << (power - 2)) - 1
}

/// A histogram of `u64` values. All statistics are 0 when it is empty.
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
        let rank = ((self.count() as f64 * quantile).ceil() as u64).max(1);
        let mut total = 0_u64;
        let bucket = self.buckets.iter().position(|count| {
            total = total.saturating_add(*count);
            total >= rank
        });
        bucket.map_or(0, bucket_upper_bound)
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
            bucket.checked_sub(1).map_or(0, |before| bucket_upper_bound(before) + 1)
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

#[cfg(test)]
mod tests {
    use super::*;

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
        (1..=1000).for_each(|n| assert!(counts.add(bucket_index(n * 1000), 1)));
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
}
