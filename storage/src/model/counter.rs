//! Counter cells. The value is a list of shards, one for each replica that has led increments.
//!
//! ```text
//! value = shards, ascending by id, each 36 bytes:
//!   16  host id
//!   u32 big-endian   generation of that host's counter id
//!   i64 little-endian  clock: microseconds; grows with every increment of this shard
//!   i64 little-endian  count: the sum of all increments of this shard
//! ```
//!
//! A shard's clock only increases, so the version with the higher clock includes the other, and
//! merging keeps the newer version of each shard. The clock is a timestamp in microseconds, so a
//! row, range or partition deletion shadows exactly the shards at or below its timestamp, in any
//! merge order. The cell's timestamp is its newest clock. As in Cassandra, deleting the counter
//! column itself shadows every shard, so the counter cannot be reused until the tombstone is
//! purged.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use helenus_platform::codec::{Put, Reader};

use crate::error::{Error, Result};

/// Bytes of one encoded shard.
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

/// One replica's contribution to a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The shard's owner.
    pub id: CounterId,
    /// Logical clock in microseconds. A higher clock includes all increments of a lower one.
    pub clock: i64,
    /// The sum of its increments.
    pub count: i64,
}

impl Shard {
    /// Returns the shard that results from adding `delta` at `timestamp` (microseconds) to
    /// `previous`, the leader's last version. Sums wrap at 64 bits, as in Cassandra.
    pub fn incremented(
        previous: Option<Shard>,
        id: CounterId,
        delta: i64,
        timestamp: i64,
    ) -> Shard {
        match previous {
            None => Shard { id, clock: timestamp, count: delta },
            Some(previous) => Shard {
                id,
                clock: timestamp.max(previous.clock.saturating_add(1)),
                count: previous.count.wrapping_add(delta),
            },
        }
    }

    /// Appends the shard to an encoded list.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.id.host);
        out.put_u32_be(self.id.generation);
        out.put_i64_le(self.clock);
        out.put_i64_le(self.count);
    }

    fn decode(bytes: &[u8]) -> Result<Shard> {
        let mut reader = Reader::new(bytes);
        let mut host = [0; 16];
        host.copy_from_slice(reader.bytes(16)?);
        let generation = reader.u32_be()?;
        let clock = reader.i64_le()?;
        let count = reader.i64_le()?;
        Ok(Shard { id: CounterId { host, generation }, clock, count })
    }

    /// Returns the newer of two versions of the same shard.
    fn newer(self, other: Shard) -> Shard {
        debug_assert_eq!(self.id, other.id);
        if (self.clock, self.count) >= (other.clock, other.count) { self } else { other }
    }
}

/// Validates the length and order of a counter value, and iterates over its shards.
pub fn shards(value: &[u8]) -> Result<Shards<'_>> {
    let mut iter = Shards { chunks: value.chunks_exact(SHARD_BYTES) };
    let unchecked_shards = iter.clone();
    let mut previous = None;
    for shard in unchecked_shards {
        if previous.is_some_and(|previous| previous >= shard.id) {
            return Err(Error::corrupt("counter shards are out of order"));
        }
        previous = Some(shard.id);
    }
    if !iter.chunks.by_ref().remainder().is_empty() {
        return Err(Error::corrupt("truncated counter shard"));
    }
    Ok(iter)
}

/// Iterates over the shards of a counter's value; see [`shards`].
#[derive(Clone, Debug)]
pub struct Shards<'a> {
    chunks: std::slice::ChunksExact<'a, u8>,
}

impl Iterator for Shards<'_> {
    type Item = Shard;

    fn next(&mut self) -> Option<Shard> {
        // Cannot fail: any byte string of shard length decodes.
        self.chunks.next().and_then(|chunk| Shard::decode(chunk).ok())
    }
}

/// Returns the counter's total: the sum of its shards, wrapping at 64 bits.
pub fn total(value: &[u8]) -> Result<i64> {
    Ok(shards(value)?.fold(0, |sum, shard| i64::wrapping_add(sum, shard.count)))
}

/// Returns the shard owned by `id`, if any.
pub fn find(value: &[u8], id: CounterId) -> Result<Option<Shard>> {
    Ok(shards(value)?.find(|shard| shard.id == id))
}

/// Returns the newest shard clock, which is the cell's timestamp, or `None` if there are no shards.
pub fn newest_clock(value: &[u8]) -> Result<Option<i64>> {
    Ok(clocks(value)?.map(|(_, newest)| newest))
}

/// Returns the oldest and newest shard clocks, or `None` if there are no shards.
pub(crate) fn clocks(value: &[u8]) -> Result<Option<(i64, i64)>> {
    let clocks = shards(value)?.map(|shard| (shard.clock, shard.clock));
    Ok(clocks.reduce(|(oldest, newest), (clock, _)| (oldest.min(clock), newest.max(clock))))
}

/// Appends the union of two counter values to `out`, keeping the newer version of each shard.
pub fn merge(left: &[u8], right: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let mut left_shards = shards(left)?;
    let mut right_shards = shards(right)?;
    let mut left = left_shards.next();
    let mut right = right_shards.next();
    loop {
        let order = match (&left, &right) {
            (None, None) => return Ok(()),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => left.id.cmp(&right.id),
        };
        let from_left = if order.is_le() { left.take() } else { None };
        let from_right = if order.is_ge() { right.take() } else { None };
        match (from_left, from_right) {
            (Some(shard), Some(right_shard)) => shard.newer(right_shard).encode(out),
            (Some(shard), None) | (None, Some(shard)) => shard.encode(out),
            (None, None) => {}
        }
        if order.is_le() {
            left = left_shards.next();
        }
        if order.is_ge() {
            right = right_shards.next();
        }
    }
}

/// Appends the shards with a clock above `timestamp` to `out`.
pub fn retain_newer(value: &[u8], timestamp: i64, out: &mut Vec<u8>) -> Result<()> {
    for shard in shards(value)?.filter(|shard| shard.clock > timestamp) {
        shard.encode(out);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(host: u8, clock: i64, count: i64) -> Shard {
        Shard { id: CounterId { host: [host; 16], generation: 1 }, clock, count }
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
        assert_eq!(newest_clock(&out).unwrap(), Some(10));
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
    fn invalid_length_or_order_is_rejected() {
        let two_shards = value(&[shard(1, 10, 5), shard(2, 7, 1)]);
        assert!(total(&two_shards[..SHARD_BYTES + 1]).is_err());
        assert!(total(&value(&[shard(2, 1, 1), shard(1, 1, 1)])).is_err());
        assert!(total(&value(&[shard(2, 1, 1), shard(2, 1, 1)])).is_err());
        assert_eq!(total(&[]).unwrap(), 0);
    }
}
