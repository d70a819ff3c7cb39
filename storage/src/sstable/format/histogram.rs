//! Bounded-size histogram of tombstone drop times.
//!
//! Drop times are rounded *up* to a multiple of the bin width, so an estimate never reports a
//! tombstone as droppable too early. The width starts at one minute and doubles whenever there
//! would be more than [`BINS_MAX`] bins. The result does not depend on insertion order.
//!
//! ```text
//! histogram := u8 log2 of the bin width in minutes
//!              varint number of bins
//!              per bin, ascending: varint drop time / width, as a delta from the previous bin,
//!                                  varint count
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;

use helenus_platform::codec::{CodecError, Put, Reader};

/// Maximum number of bins.
pub(crate) const BINS_MAX: usize = 100;
/// Initial bin width.
const MIN_BIN_SECONDS: u64 = 60;
/// At this exponent one bin covers every timestamp.
const EXPONENT_MAX: u8 = 58;

fn bin_width(exponent: u8) -> u64 {
    MIN_BIN_SECONDS << exponent.min(EXPONENT_MAX)
}

/// Collects a [`TombstoneHistogram`].
#[derive(Debug, Default)]
pub(crate) struct HistogramBuilder {
    exponent: u8,
    /// Counts by drop time, in bin widths rounded up.
    bins: BTreeMap<u64, u64>,
}

impl HistogramBuilder {
    /// Records `count` tombstones with the given deletion or expiry time, in seconds.
    pub(crate) fn add(&mut self, local_deletion_time: i64, count: u64) {
        let seconds = u64::try_from(local_deletion_time).unwrap_or(0);
        *self.bins.entry(seconds.div_ceil(bin_width(self.exponent))).or_default() += count;
        while self.bins.len() > BINS_MAX && self.exponent < EXPONENT_MAX {
            self.coarsen();
        }
    }

    fn coarsen(&mut self) {
        self.exponent += 1;
        for (bin, count) in std::mem::take(&mut self.bins) {
            *self.bins.entry(bin.div_ceil(2)).or_default() += count;
        }
    }

    pub(crate) fn finish(&self) -> TombstoneHistogram {
        let mut encoded = Vec::new();
        let mut previous_bin = 0;
        for (bin, count) in &self.bins {
            encoded.put_varint(bin - previous_bin);
            encoded.put_varint(*count);
            previous_bin = *bin;
        }
        let bin_count = self.bins.len() as u64;
        TombstoneHistogram { exponent: self.exponent, bin_count, encoded_bins: encoded.into() }
    }
}

/// Histogram of tombstone counts by local deletion time.
///
/// Every SSTable keeps one in memory, so the bins stay encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TombstoneHistogram {
    exponent: u8,
    bin_count: u64,
    encoded_bins: Box<[u8]>,
}

impl TombstoneHistogram {
    /// Returns each bin's upper bound in bin widths and its count, in ascending order.
    fn decoded_bins(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let mut reader = Reader::new(&self.encoded_bins);
        let mut bin = 0_u64;
        (0..self.bin_count).map_while(move |_| {
            bin = bin.saturating_add(reader.varint().ok()?);
            Some((bin, reader.varint().ok()?))
        })
    }

    /// Estimates the number of tombstones created before `seconds`. Never overestimates.
    pub fn count_before(&self, seconds: i64) -> u64 {
        // A bin holds deletion times up to its upper bound, so it is counted only if that bound is
        // before `seconds`.
        let limit = u64::try_from(seconds).unwrap_or(0).div_ceil(bin_width(self.exponent));
        let earlier_bins = self.decoded_bins().take_while(|(bin, _)| *bin < limit);
        earlier_bins.fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// Returns the total count.
    pub fn total(&self) -> u64 {
        self.decoded_bins().fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// Returns each bin's upper bound in seconds and its count, in ascending order.
    pub fn bins(&self) -> impl Iterator<Item = (i64, u64)> + '_ {
        let bin_width = bin_width(self.exponent);
        self.decoded_bins().map(move |(bin, count)| {
            (i64::try_from(bin.saturating_mul(bin_width)).unwrap_or(i64::MAX), count)
        })
    }

    /// Appends the histogram.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.exponent);
        out.put_varint(self.bin_count);
        out.put_bytes(&self.encoded_bins);
    }

    /// Reads a histogram.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<TombstoneHistogram, CodecError> {
        let exponent = reader.u8()?;
        let bin_count = reader.varint()?;
        if exponent > EXPONENT_MAX || bin_count > BINS_MAX as u64 {
            return Err(reader.error("histogram bin width or bin count out of range"));
        }
        let mut encoded = Vec::new();
        let mut bin = 0u64;
        for _ in 0..bin_count {
            let delta = reader.varint()?;
            bin = bin.checked_add(delta).ok_or(reader.error("histogram bin overflows"))?;
            encoded.put_varint(delta);
            encoded.put_varint(reader.varint()?);
        }
        Ok(TombstoneHistogram { exponent, bin_count, encoded_bins: encoded.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_is_bounded_conservative_and_order_independent() {
        let mut histogram = HistogramBuilder::default();
        let times: Vec<i64> = (0..5000i64).map(|n| 1_700_000_000 + n * n % 1_000_003).collect();
        for time in &times {
            histogram.add(*time, 1);
        }
        let histogram = histogram.finish();
        assert!(histogram.bins().count() <= BINS_MAX);
        assert_eq!(histogram.total(), 5000);
        for cutoff in (1_700_000_000..1_701_100_000).step_by(9_999) {
            let exact = times.iter().filter(|time| **time < cutoff).count() as u64;
            let bin_width = bin_width(histogram.exponent) as i64;
            let lower_bound =
                times.iter().filter(|time| **time < cutoff - 2 * bin_width).count() as u64;
            let estimate = histogram.count_before(cutoff);
            assert!(
                lower_bound <= estimate && estimate <= exact,
                "{lower_bound} {estimate} {exact}"
            );
        }
        let mut reversed = HistogramBuilder::default();
        for time in times.iter().rev() {
            reversed.add(*time, 1);
        }
        assert_eq!(histogram, reversed.finish());
    }

    #[test]
    fn extreme_values_round_trip() {
        let mut histogram = HistogramBuilder::default();
        histogram.add(i64::MAX, 2);
        histogram.add(-5, 3);
        for n in 0..1000 {
            histogram.add(n << 50, 1);
        }
        let histogram = histogram.finish();
        assert_eq!(histogram.total(), 1005);
        let mut out = Vec::new();
        histogram.encode(&mut out);
        assert_eq!(TombstoneHistogram::decode(&mut Reader::new(&out)).unwrap(), histogram);
        for len in 0..out.len() {
            assert!(TombstoneHistogram::decode(&mut Reader::new(&out[..len])).is_err());
        }
        assert_eq!(TombstoneHistogram::default().count_before(i64::MAX), 0);
    }
}
