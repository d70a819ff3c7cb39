//! Partition size histograms.
//!
//! ```text
//! section `sizes` := counts by partition bytes, measured as for the largest partition in `stats`
//!                    counts by partition cells, including static rows and tombstones
//! counts          := varint number of bins
//!                    per bin, ascending: varint bucket, as a delta from the previous bin
//!                                        varint count
//! ```
//!
//! Buckets 0 to 7 each hold one value. From 8 on there are four buckets per power of two, so bucket
//! 8 + 4n + q ends below (5 + q) * 2^(n + 1). The section is optional: an SSTable without it is
//! valid.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::histogram::{BUCKETS, BucketCounts, bucket_index};

/// Histograms of partition sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionSizes {
    /// Partitions by size in bytes, counting rows and their positions.
    pub bytes: BucketCounts,
    /// Partitions by cell count.
    pub cells: BucketCounts,
}

impl PartitionSizes {
    /// Records a partition.
    pub(crate) fn add(&mut self, bytes: u64, cells: u64) {
        self.bytes.add(bucket_index(bytes), 1);
        self.cells.add(bucket_index(cells), 1);
    }

    /// Adds the counts of `other`.
    pub(crate) fn merge(&mut self, other: &PartitionSizes) {
        other.bytes.bins().for_each(|(bucket, count)| _ = self.bytes.add(bucket, count));
        other.cells.bins().for_each(|(bucket, count)| _ = self.cells.add(bucket, count));
    }

    /// Returns the approximate heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let buckets = |counts: &BucketCounts| counts.bins().last().map_or(0, |(last, _)| last + 1);
        (buckets(&self.bytes) + buckets(&self.cells)) * size_of::<u64>()
    }

    /// Appends the section.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for counts in [&self.bytes, &self.cells] {
            out.put_varint(counts.bins().count() as u64);
            let mut previous_bucket = 0;
            for (bucket, count) in counts.bins() {
                out.put_varint((bucket - previous_bucket) as u64);
                out.put_varint(count);
                previous_bucket = bucket;
            }
        }
    }

    /// Reads the section.
    pub(crate) fn decode(section: &[u8]) -> Result<PartitionSizes, CodecError> {
        let mut reader = Reader::new(section);
        let bytes = read_counts(&mut reader)?;
        let cells = read_counts(&mut reader)?;
        let sizes = PartitionSizes { bytes, cells };
        reader.is_empty().ok_or(reader.error("trailing bytes after the size histograms"))?;
        Ok(sizes)
    }
}

fn read_counts(reader: &mut Reader<'_>) -> Result<BucketCounts, CodecError> {
    let bins = reader.varint()?;
    let mut counts = BucketCounts::default();
    let mut bucket = 0_u64;
    for _ in 0..bins {
        bucket = bucket.saturating_add(reader.varint()?);
        let count = reader.varint()?;
        if bucket >= BUCKETS as u64 || !counts.add(bucket as usize, count) {
            return Err(reader.error("invalid size histogram bucket"));
        }
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_invalid_input() {
        let mut sizes = PartitionSizes::default();
        assert_eq!(PartitionSizes::decode(&[0, 0]).unwrap(), sizes);
        for n in 0..500 {
            sizes.add(n * n * n * 1000, n);
        }
        let mut section = Vec::new();
        sizes.encode(&mut section);
        assert!(section.len() < 300, "{} bytes", section.len());
        assert_eq!(PartitionSizes::decode(&section).unwrap(), sizes);
        for len in 0..section.len() {
            assert!(PartitionSizes::decode(&section[..len]).is_err(), "{len} bytes");
        }
        assert!(PartitionSizes::decode(&[1, 144, 1, 1, 0]).is_err());
        let mut merged = sizes.clone();
        merged.merge(&sizes);
        assert_eq!((merged.bytes.count(), merged.cells.count()), (1000, 1000));
        assert_eq!(merged.cells.quantile(0.5), sizes.cells.quantile(0.5));
    }
}
