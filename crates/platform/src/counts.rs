//! Numbers counted by size, and what such counts say of them.

/// Numbers below this have a bucket each; from here on there are four buckets for each doubling.
const EXACT: u64 = 8;
/// How many buckets there are: up to 2^37, which is two minutes in nanoseconds. The last one also
/// takes what is larger.
pub const BUCKETS: usize = 8 + 4 * 34;

/// The bucket of a number. Files on disk name buckets: this never changes.
#[inline]
#[must_use]
pub fn bucket_of(number: u64) -> usize {
    if number < EXACT {
        return number as usize;
    }
    let power = number.ilog2();
    let quarter = number >> (power - 2) & 3;
    let bucket = EXACT as usize + 4 * (power as usize - 3) + quarter as usize;
    bucket.min(BUCKETS - 1)
}

/// The largest number of a bucket.
#[must_use]
pub fn end_of(bucket: usize) -> u64 {
    let Some(above) = bucket.checked_sub(EXACT as usize) else { return bucket as u64 };
    let (power, quarter) = (above / 4 + 3, above as u64 % 4);
    ((5 + quarter) << (power - 2)) - 1
}

/// How many numbers there are of each size. All figures are 0 if there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// By bucket, up to the last that counts something.
    buckets: Vec<u64>,
}

impl Counts {
    /// Counts numbers of a bucket. False, and nothing is counted, if there is no such bucket.
    pub fn add(&mut self, bucket: usize, count: u64) -> bool {
        if bucket >= BUCKETS {
            return false;
        }
        if self.buckets.len() <= bucket {
            self.buckets.resize(bucket + 1, 0);
        }
        if let Some(all) = self.buckets.get_mut(bucket) {
            *all = all.saturating_add(count);
        }
        true
    }

    /// The buckets that count something, ascending, each with its count.
    pub fn bins(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        self.buckets.iter().copied().enumerate().filter(|(_, count)| *count > 0)
    }

    /// How many numbers there are.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// A number that the given share of them is not above; the real one lies at most a fifth
    /// below.
    #[must_use]
    pub fn quantile(&self, share: f64) -> u64 {
        let wanted = ((self.count() as f64 * share).ceil() as u64).max(1);
        let mut total = 0_u64;
        let reached = self.buckets.iter().position(|count| {
            total = total.saturating_add(*count);
            total >= wanted
        });
        reached.map_or(0, end_of)
    }

    /// A number that none is above, as near as [`Counts::quantile`].
    #[must_use]
    pub fn largest(&self) -> u64 {
        self.buckets.iter().rposition(|count| *count > 0).map_or(0, end_of)
    }

    /// A number that none is below; the real one lies at most a quarter above.
    #[must_use]
    pub fn least(&self) -> u64 {
        let least = self.buckets.iter().position(|count| *count > 0);
        least.map_or(0, |bucket| bucket.checked_sub(1).map_or(0, |before| end_of(before) + 1))
    }

    /// Their mean, to a tenth.
    #[must_use]
    pub fn mean(&self) -> f64 {
        let mut start = 0;
        let mut sum = 0.0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            let end = end_of(bucket);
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
    fn every_number_lies_in_a_bucket_that_ends_at_most_a_quarter_above() {
        let mut numbers: Vec<u64> = (0..5000).collect();
        numbers.extend((12..37).flat_map(|power| [(1 << power) - 1, 1 << power, 7 << (power - 2)]));
        for number in numbers {
            let bucket = bucket_of(number);
            let end = end_of(bucket);
            assert!(end >= number && end <= number + number / 4, "{number} up to {end}");
            assert!(bucket == 0 || end_of(bucket - 1) < number, "{number}");
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
        assert_eq!(end_of(BUCKETS - 1), (1 << 37) - 1);
    }

    #[test]
    fn figures_are_those_of_the_numbers() {
        let mut counts = Counts::default();
        assert_eq!((counts.quantile(0.5), counts.least(), counts.largest()), (0, 0, 0));
        assert_eq!(counts.mean(), 0.0);
        (1..=1000).for_each(|n| assert!(counts.add(bucket_of(n * 1000), 1)));
        assert!(!counts.add(BUCKETS, 1));
        for (share, real) in [(0.5, 500_000), (0.99, 990_000), (1.0, 1_000_000)] {
            let found = counts.quantile(share);
            assert!(found >= real && found <= real + real / 4, "{share}: {found}");
        }
        assert!(counts.least() <= 1000 && counts.least() >= 800, "{}", counts.least());
        assert!(counts.largest() >= 1_000_000 && counts.largest() < 1_250_000);
        assert!((counts.mean() / 500_500.0 - 1.0).abs() < 0.1, "{}", counts.mean());
        assert_eq!(counts.count(), 1000);
    }
}
