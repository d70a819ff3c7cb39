//! The SSTable statistics section.
//!
//! ```text
//! section `stats` := u64 LE each: partitions, rows, static rows, cells, partition deletions,
//!                      range markers, row deletions, column deletions, cell tombstones,
//!                      expiring cells, counter cells, uncompressed bytes
//!                    i64 LE each: min timestamp, max timestamp,
//!                      min local deletion time, max local deletion time
//!                    varint bytes of the largest row, varint bytes of the largest partition
//!                    u8 1 if there is a partition:
//!                      first key: token (8 bytes, biased big-endian), varint length, key
//!                      last key: likewise
//!                    u8 1 if there is a row or a marker:
//!                      varint length, lowest position; varint length, highest position
//!                    histogram of drop times (see `histogram`)
//!                    sketch of the distinct rows (see `sketch`)
//! ```
//!
//! Local deletion times cover tombstones and expiry, in seconds. Data without a TTL counts as
//! `i64::MAX`, so an SSTable whose maximum has passed contains no live data.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::composite::{put_token, read_token};
use super::histogram::TombstoneHistogram;
use super::sketch::{PackedSketch, RowSketch};
use crate::model::{MAX_KEY_BYTES, PartitionKey, Slice, Token};

/// Summary statistics of an SSTable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SsTableStats {
    /// Number of partitions, which is also the number of distinct keys.
    pub partitions: u64,
    /// Clustered rows, including deleted rows.
    pub rows: u64,
    /// Partitions with a static row.
    pub static_rows: u64,
    /// Cells in clustered and static rows, including tombstones.
    pub cells: u64,
    /// Partitions with a partition deletion.
    pub partition_deletions: u64,
    /// Range tombstone markers.
    pub markers: u64,
    /// Rows with a row deletion.
    pub row_deletions: u64,
    /// Deletions of whole multi-cell columns.
    pub column_deletions: u64,
    /// Cell tombstones.
    pub cell_tombstones: u64,
    /// Cells and rows with a TTL.
    pub expiring: u64,
    /// Counter cells.
    pub counters: u64,
    /// Uncompressed size of the data blocks.
    pub uncompressed_bytes: u64,
    /// Minimum write timestamp in microseconds; `i64::MAX` if the SSTable is empty.
    pub min_timestamp: i64,
    /// Maximum write timestamp in microseconds; `i64::MIN` if the SSTable is empty.
    pub max_timestamp: i64,
    /// Earliest deletion or expiry, seconds; `i64::MAX` if there is none.
    pub min_local_deletion_time: i64,
    /// Latest deletion or expiry, seconds; `i64::MAX` if any live data has no TTL.
    pub max_local_deletion_time: i64,
    /// Size of the largest row, which may be a static row.
    pub largest_row_bytes: u64,
    /// Size of the largest partition, counting rows and their positions.
    pub largest_partition_bytes: u64,
    /// First and last partition key.
    pub keys: Option<(PartitionKey, PartitionKey)>,
    /// Lowest and highest position of a row or marker in any partition.
    pub positions: Option<(Slice, Slice)>,
    /// Drop times of tombstones and expiring cells, excluding the grace period.
    pub drop_times: TombstoneHistogram,
    /// Sketch of the distinct rows, including static rows. Used to estimate duplication across
    /// SSTables.
    pub row_sketch: Arc<PackedSketch>,
}

impl SsTableStats {
    /// Returns the total number of partition, range, row, column and cell tombstones.
    pub fn tombstones(&self) -> u64 {
        [self.markers, self.row_deletions, self.column_deletions, self.cell_tombstones]
            .iter()
            .fold(self.partition_deletions, |sum, count| sum.saturating_add(*count))
    }

    /// Returns whether `token` lies between those of the first and the last key.
    #[inline]
    pub(crate) fn spans_token(&self, token: Token) -> bool {
        self.keys.as_ref().is_some_and(|(first, last)| first.token <= token && token <= last.token)
    }

    /// Returns whether any partition has a deletion or a static row.
    #[inline]
    pub(crate) fn has_partition_headers(&self) -> bool {
        self.partition_deletions > 0 || self.static_rows > 0
    }

    /// Returns whether the SSTable may contain counter tombstones. These shadow every increment
    /// regardless of its timestamp, so timestamps cannot be used to rule out shadowing.
    pub(crate) fn may_have_counter_tombstones(&self) -> bool {
        self.cell_tombstones > 0 && self.cells == self.counters + self.cell_tombstones
    }

    fn count_fields_mut(&mut self) -> [&mut u64; 12] {
        [
            &mut self.partitions,
            &mut self.rows,
            &mut self.static_rows,
            &mut self.cells,
            &mut self.partition_deletions,
            &mut self.markers,
            &mut self.row_deletions,
            &mut self.column_deletions,
            &mut self.cell_tombstones,
            &mut self.expiring,
            &mut self.counters,
            &mut self.uncompressed_bytes,
        ]
    }

    fn time_fields_mut(&mut self) -> [&mut i64; 4] {
        [
            &mut self.min_timestamp,
            &mut self.max_timestamp,
            &mut self.min_local_deletion_time,
            &mut self.max_local_deletion_time,
        ]
    }

    /// Appends the section.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut copy = self.clone();
        for count in copy.count_fields_mut().iter() {
            out.put_u64_le(**count);
        }
        for time in copy.time_fields_mut().iter() {
            out.put_i64_le(**time);
        }
        out.put_varint(self.largest_row_bytes);
        out.put_varint(self.largest_partition_bytes);
        out.put_u8(u8::from(self.keys.is_some()));
        if let Some((first, last)) = &self.keys {
            for key in [first, last] {
                put_token(out, key.token);
                out.put_bytes_varint(&key.key);
            }
        }
        out.put_u8(u8::from(self.positions.is_some()));
        if let Some((lowest, highest)) = &self.positions {
            out.put_bytes_varint(lowest);
            out.put_bytes_varint(highest);
        }
        self.drop_times.encode(out);
        self.row_sketch.unpack().encode(out);
    }

    /// Reads the section.
    pub(crate) fn decode(section: &[u8]) -> Result<SsTableStats, CodecError> {
        let mut reader = Reader::new(section);
        let mut stats = SsTableStats::default();
        for count in stats.count_fields_mut() {
            *count = reader.u64_le()?;
        }
        for time in stats.time_fields_mut() {
            *time = reader.i64_le()?;
        }
        stats.largest_row_bytes = reader.varint()?;
        stats.largest_partition_bytes = reader.varint()?;
        stats.read_bounds(&mut reader)?;
        stats.drop_times = TombstoneHistogram::decode(&mut reader)?;
        stats.row_sketch = Arc::new(RowSketch::decode(&mut reader)?.pack());
        reader.is_empty().ok_or(reader.error("trailing bytes after the statistics"))?;
        Ok(stats)
    }

    /// Reads the keys and positions into one allocation, since they stay in memory.
    fn read_bounds(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        let mut tokens = None;
        let mut bounds: [&[u8]; 4] = [&[]; 4];
        let [first, last, lowest, highest] = &mut bounds;
        if read_presence_flag(reader)? {
            let first_token = read_token(reader)?;
            *first = reader.bytes_varint(MAX_KEY_BYTES)?;
            tokens = Some((first_token, read_token(reader)?));
            *last = reader.bytes_varint(MAX_KEY_BYTES)?;
        }
        let has_positions = read_presence_flag(reader)?;
        if has_positions {
            *lowest = reader.bytes_varint(usize::MAX)?;
            *highest = reader.bytes_varint(usize::MAX)?;
        }
        let shared = Slice::from(bounds.concat());
        let mut end = 0;
        let [first, last, lowest, highest] = bounds.map(|bound| {
            end += bound.len();
            shared.subslice(end - bound.len()..end)
        });
        self.keys = tokens.map(|(first_token, last_token)| {
            let first = PartitionKey { token: first_token, key: first };
            (first, PartitionKey { token: last_token, key: last })
        });
        self.positions = has_positions.then_some((lowest, highest));
        Ok(())
    }
}

fn read_presence_flag(reader: &mut Reader<'_>) -> Result<bool, CodecError> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(reader.error("invalid presence flag in the statistics")),
    }
}

/// Statistics of an empty SSTable.
impl Default for SsTableStats {
    fn default() -> SsTableStats {
        SsTableStats {
            partitions: 0,
            rows: 0,
            static_rows: 0,
            cells: 0,
            partition_deletions: 0,
            markers: 0,
            row_deletions: 0,
            column_deletions: 0,
            cell_tombstones: 0,
            expiring: 0,
            counters: 0,
            uncompressed_bytes: 0,
            min_timestamp: i64::MAX,
            max_timestamp: i64::MIN,
            min_local_deletion_time: i64::MAX,
            max_local_deletion_time: i64::MIN,
            largest_row_bytes: 0,
            largest_partition_bytes: 0,
            keys: None,
            positions: None,
            drop_times: TombstoneHistogram::default(),
            row_sketch: Arc::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::histogram::HistogramBuilder;
    use super::*;
    use crate::model::Token;

    #[test]
    fn stats_round_trip() {
        let mut stats = SsTableStats::default();
        for (number, count) in stats.count_fields_mut().into_iter().enumerate() {
            *count = 1000 + number as u64;
        }
        for (number, time) in stats.time_fields_mut().into_iter().enumerate() {
            *time = -5 + number as i64;
        }
        let key =
            |token, bytes: &[u8]| PartitionKey { token: Token(token), key: Slice::copy(bytes) };
        stats.keys = Some((key(-9, b"a"), key(9, b"")));
        stats.positions = Some((Slice::copy(&[0x10, 0x80]), Slice::copy(&[0xFF])));
        let mut drop_times = HistogramBuilder::default();
        drop_times.add(1_700_000_000, 12);
        stats.drop_times = drop_times.finish();
        for stats in [stats, SsTableStats::default()] {
            let mut out = Vec::new();
            stats.encode(&mut out);
            assert_eq!(SsTableStats::decode(&out), Ok(stats));
            for len in 0..out.len() {
                assert!(SsTableStats::decode(&out[..len]).is_err());
            }
        }
    }
}
