//! Counter cells. The value is a list of shards, one for each replica that has led increments.
//!
//! ```text
//! value = shards, ascending by id:
//!   16  host id
//!   u32 big-endian   generation of that host's counter id
//!   i64 little-endian  clock: microseconds; grows with every increment of this shard
//!   i64 little-endian  count: the sum of all increments of this shard
//!   i64 little-endian  write time in microseconds, only if the generation is ffffffff
//! ```
//!
//! A shard's clock only increases, so the version with the higher clock includes the other, and
//! merging keeps the newer version of each shard. The clock is also the shard's write time, so a
//! row, range or partition deletion shadows exactly the shards at or below its timestamp, in any
//! merge order. The cell's timestamp is its newest write time. As in Cassandra, deleting the counter
//! column itself shadows every shard, so the counter cannot be reused until the tombstone is
//! purged.
//!
//! Cassandra takes the clock from the leader and the write time from the client, so the two need
//! not have the same order. A shard imported from Cassandra therefore stores both.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{Put, Reader};

use crate::error::{Error, Result};

/// Bytes of one encoded shard that does not store a write time.
pub const SHARD_BYTES: usize = 36;

/// The owner of a shard: a host and the generation of its counter id. A host starts a new
/// generation after any shutdown that may have lost increments it had already applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CounterId {
    /// The host id, which the leader varies with each truncation of the table.
    pub host: [u8; 16],
    /// The generation of the host's counter id.
    pub generation: u32,
}

impl CounterId {
    /// The generation of shards imported from Cassandra, which store their write time.
    pub const IMPORTED_GENERATION: u32 = u32::MAX;

    fn is_imported(self) -> bool {
        self.generation == CounterId::IMPORTED_GENERATION
    }
}

/// One replica's contribution to a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The shard's owner.
    pub id: CounterId,
    /// Logical clock in microseconds. A higher clock includes all increments of a lower one.
    pub clock: i64,
    /// The sum of its increments.
    pub count: i64,
    /// Write time in microseconds, which deletions are compared with. It equals `clock` unless the
    /// generation is [`CounterId::IMPORTED_GENERATION`].
    pub timestamp: i64,
}

impl Shard {
    /// Creates a shard whose write time is its clock.
    pub fn new(id: CounterId, clock: i64, count: i64) -> Shard {
        Shard { id, clock, count, timestamp: clock }
    }

    /// Returns the shard that results from adding `delta` at `timestamp` (microseconds) to
    /// `previous`, the leader's last version. Sums wrap at 64 bits, as in Cassandra.
    pub fn incremented(
        previous: Option<Shard>,
        id: CounterId,
        delta: i64,
        timestamp: i64,
    ) -> Shard {
        match previous {
            None => Shard::new(id, timestamp, delta),
            Some(previous) => {
                debug_assert_eq!(previous.id, id, "a leader increments only its own shard");
                let clock = timestamp.max(previous.clock.saturating_add(1));
                Shard::new(id, clock, previous.count.wrapping_add(delta))
            }
        }
    }

    /// Appends the shard to an encoded list.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.id.host);
        out.put_u32_be(self.id.generation);
        out.put_i64_le(self.clock);
        out.put_i64_le(self.count);
        if self.id.is_imported() {
            out.put_i64_le(self.timestamp);
        } else {
            debug_assert_eq!(self.timestamp, self.clock);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Shard> {
        let id = CounterId { host: reader.array()?, generation: reader.u32_be()? };
        let clock = reader.i64_le()?;
        let count = reader.i64_le()?;
        let timestamp = if id.is_imported() { reader.i64_le()? } else { clock };
        Ok(Shard { id, clock, count, timestamp })
    }

    /// Returns the newer of two versions of the same shard, with the later write time.
    fn newer(self, other: Shard) -> Shard {
        debug_assert_eq!(self.id, other.id);
        let is_newer = (self.clock, self.count) >= (other.clock, other.count);
        let newer = if is_newer { self } else { other };
        Shard { timestamp: self.timestamp.max(other.timestamp), ..newer }
    }
}

/// Validates the length and order of a counter value, and iterates over its shards.
pub fn shards(value: &[u8]) -> Result<impl Iterator<Item = Shard>> {
    let mut reader = Reader::new(value);
    let mut previous = None;
    while !reader.is_empty() {
        let shard = Shard::decode(&mut reader);
        let shard = shard.map_err(|_| Error::corrupt("truncated counter shard"))?;
        if previous.is_some_and(|previous| previous >= shard.id) {
            return Err(Error::corrupt("counter shards are out of order"));
        }
        previous = Some(shard.id);
    }
    let mut reader = Reader::new(value);
    // Cannot fail: the whole value has been decoded.
    let next = move || if reader.is_empty() { None } else { Shard::decode(&mut reader).ok() };
    Ok(std::iter::from_fn(next))
}

/// Returns the counter's total: the sum of its shards, wrapping at 64 bits.
pub fn total(value: &[u8]) -> Result<i64> {
    Ok(shards(value)?.fold(0, |sum, shard| i64::wrapping_add(sum, shard.count)))
}

/// Returns the shard owned by `id`, if any.
pub fn find(value: &[u8], id: CounterId) -> Result<Option<Shard>> {
    Ok(shards(value)?.find(|shard| shard.id == id))
}

/// Returns the newest write time, which is the cell's timestamp, or `None` if there are no shards.
pub fn newest_timestamp(value: &[u8]) -> Result<Option<i64>> {
    Ok(shards(value)?.map(|shard| shard.timestamp).max())
}

/// Returns the oldest and newest write times, or `None` if there are no shards.
pub(crate) fn timestamps(value: &[u8]) -> Result<Option<(i64, i64)>> {
    let ranges = shards(value)?.map(|shard| (shard.timestamp, shard.timestamp));
    Ok(ranges.reduce(|(oldest, newest), (time, _)| (oldest.min(time), newest.max(time))))
}

/// Appends the union of two counter values to `out`, keeping the newer version of each shard.
pub fn merge(left: &[u8], right: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let left = shards(left)?;
    let mut right = shards(right)?.peekable();
    for shard in left {
        while let Some(earlier) = right.next_if(|other| other.id < shard.id) {
            earlier.encode(out);
        }
        match right.next_if(|other| other.id == shard.id) {
            Some(other) => shard.newer(other).encode(out),
            None => shard.encode(out),
        }
    }
    for shard in right {
        shard.encode(out);
    }
    Ok(())
}

/// Appends the shards with a write time above `timestamp` to `out`.
pub fn retain_newer(value: &[u8], timestamp: i64, out: &mut Vec<u8>) -> Result<()> {
    for shard in shards(value)?.filter(|shard| shard.timestamp > timestamp) {
        shard.encode(out);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(host: u8, clock: i64, count: i64) -> Shard {
        Shard::new(CounterId { host: [host; 16], generation: 1 }, clock, count)
    }

    fn value(shards: &[Shard]) -> Vec<u8> {
        let mut out = Vec::new();
        for shard in shards.iter() {
            shard.encode(&mut out);
        }
        out
    }

    #[test]
    fn merge_keeps_newer_version_of_each_shard() {
        let left = value(&[shard(1, 10, 5), shard(2, 7, 1)]);
        let right = value(&[shard(1, 9, 50), shard(2, 8, 2), shard(3, 1, -4)]);
        let mut out = Vec::new();
        let mut reversed = Vec::new();
        merge(&left, &right, &mut out).unwrap();
        merge(&right, &left, &mut reversed).unwrap();
        assert_eq!(out, value(&[shard(1, 10, 5), shard(2, 8, 2), shard(3, 1, -4)]));
        assert_eq!(out, reversed);
        assert_eq!(total(&out).unwrap(), 3);
        assert_eq!(newest_timestamp(&out).unwrap(), Some(10));
    }

    #[test]
    fn increment_advances_clock_at_equal_timestamps() {
        let id = shard(1, 0, 0).id;
        let first = Shard::incremented(None, id, 5, 100);
        let second = Shard::incremented(Some(first), id, -2, 100);
        assert_eq!((second.clock, second.count), (101, 3));
        assert_eq!(find(&value(&[second]), id).unwrap(), Some(second));
    }

    #[test]
    fn deletion_shadows_shards_up_to_its_timestamp() {
        let shards_value = value(&[shard(1, 10, 5), shard(2, 7, 1)]);
        let mut out = Vec::new();
        retain_newer(&shards_value, 7, &mut out).unwrap();
        assert_eq!(out, value(&[shard(1, 10, 5)]));
    }

    #[test]
    fn imported_shard_is_ordered_by_clock_and_shadowed_by_write_time() {
        let id = CounterId { host: [1; 16], generation: CounterId::IMPORTED_GENERATION };
        let older = value(&[Shard { id, clock: 1000, count: 5, timestamp: 20 }]);
        let newer = value(&[Shard { id, clock: 1001, count: 6, timestamp: 10 }, shard(2, 15, 1)]);
        let mut merged = Vec::new();
        let mut reversed = Vec::new();
        merge(&older, &newer, &mut merged).unwrap();
        merge(&newer, &older, &mut reversed).unwrap();
        assert_eq!(merged, reversed);
        assert_eq!(total(&merged).unwrap(), 7);
        assert_eq!(timestamps(&merged).unwrap(), Some((15, 20)));

        for (deleted_at, remaining) in [(14, 7), (15, 6), (20, 0)] {
            let mut out = Vec::new();
            retain_newer(&merged, deleted_at, &mut out).unwrap();
            assert_eq!(total(&out).unwrap(), remaining);
        }
        assert!(total(&older[..SHARD_BYTES]).is_err());
    }

    #[test]
    fn invalid_length_or_order_is_rejected() {
        let two_shards = value(&[shard(1, 10, 5), shard(2, 7, 1)]);
        assert!(total(&two_shards[..SHARD_BYTES + 1]).is_err());
        assert!(total(&value(&[shard(2, 1, 1), shard(1, 1, 1)])).is_err());
        assert!(total(&value(&[shard(2, 1, 1), shard(2, 1, 1)])).is_err());
        assert_eq!(total(&[]).unwrap(), 0);
    }
}
