//! The counts of requests per partition, for `per_partition_rate_limit`.
//!
//! Each coordinator counts its own requests, second by second, in a fixed number of slots. A request
//! for another partition of the same slot lowers the count, and takes the slot once that is zero. A
//! hot partition thus keeps its slot, and no partition is rejected for the requests of another.

use std::sync::{Arc, OnceLock};

use helenus_request::workload::PartitionAccess;
use helenus_storage::model::{TableId, Token};
use helenus_telemetry::{Counter, Registry};
use parking_lot::Mutex;

const SLOT_BITS: u32 = 14;

/// 2^64 divided by the golden ratio, for multiplicative hashing.
const HASH_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The requests that are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RateKey {
    pub(crate) table: TableId,
    pub(crate) token: Token,
    pub(crate) access: PartitionAccess,
    /// A request that restarts on the pool for expensive ones may have been counted before, so its
    /// second attempt must not add to the same count.
    pub(crate) is_expensive: bool,
}

#[derive(Debug, Default)]
struct Slot {
    second: u64,
    owner: Option<RateKey>,
    count: u32,
}

/// Counts the requests for the partitions of tables that have a rate limit.
#[derive(Debug)]
pub struct PartitionRates {
    /// Allocated by the first such request.
    slots: OnceLock<Box<[Mutex<Slot>]>>,
    pub(crate) rejections: Arc<Counter>,
}

impl PartitionRates {
    /// Registers the metric of rejections.
    pub fn new(registry: &Registry) -> PartitionRates {
        let rejections = registry.counter(
            "helenus_partition_rate_limited_total",
            "Requests that this coordinator rejected because of `per_partition_rate_limit`.",
            Vec::new(),
        );
        PartitionRates { slots: OnceLock::new(), rejections }
    }

    /// Records a request, and returns a lower bound of the partition's requests in this second.
    pub(crate) fn count(&self, second: u64, key: RateKey) -> u32 {
        let slots =
            self.slots.get_or_init(|| (0..1 << SLOT_BITS).map(|_| Mutex::default()).collect());
        // With the second in the hash, two hot partitions do not share a slot for long.
        let mut hash = key.token.0.cast_unsigned();
        for part in [second, u64::from(key.table.0), key.access as u64, key.is_expensive.into()] {
            hash = (hash.rotate_left(32) ^ part).wrapping_mul(HASH_MULTIPLIER);
        }
        #[expect(clippy::indexing_slicing, reason = "the index has SLOT_BITS bits")]
        let mut slot = slots[(hash >> (u64::BITS - SLOT_BITS)) as usize].lock();
        let owner = Some(key);
        if slot.second != second || slot.count == 0 {
            *slot = Slot { second, owner, count: 0 };
        }
        if slot.owner != owner {
            slot.count -= 1;
            return 1;
        }
        slot.count = slot.count.saturating_add(1);
        slot.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_partition_is_counted_among_many_others_until_the_second_ends() {
        let rates = PartitionRates::new(&Registry::default());
        let key = RateKey {
            table: TableId(1),
            token: Token(0),
            access: PartitionAccess::Read,
            is_expensive: false,
        };
        let count = |second, token| rates.count(second, RateKey { token: Token(token), ..key });
        for token in 1..=100_000 {
            assert_eq!(count(7, token), 1);
            if token % 100 == 0 {
                count(7, 0);
            }
        }
        assert!((980..=1001).contains(&count(7, 0)));
        assert_eq!(count(8, 0), 1);
    }
}
