//! Output sharding: chooses the shard count and maps tokens to shards.
//!
//! Shards are equal token ranges. The count is the base count times a power of two, so coarser
//! boundaries are also boundaries of every finer split. Adjacent levels therefore share boundaries,
//! which keeps each compaction small regardless of table size. For the same reason, data too sparse
//! for the base count uses a divisor of it.

use crate::model::Token;

/// Maximum number of doublings of the base count.
const SHIFT_MAX: u32 = 20;

/// Sharding parameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sharding {
    pub(super) target_bytes: u64,
    pub(super) min_bytes: u64,
    pub(super) base_shards: u32,
    pub(super) growth: f64,
}

impl Sharding {
    /// Returns the shard count for data of the given density.
    pub(super) fn shard_count(&self, density: f64) -> u32 {
        let base_shards = self.base_shards.max(1);
        let min_size_files = density / self.min_bytes as f64;
        if self.min_bytes > 0 && min_size_files < f64::from(base_shards) {
            return prev_power_of_two(min_size_files).min(base_shards.isolate_lowest_one());
        }
        // Round the exponent, so that files are between 1/√2 and √2 of the target size. `growth` is
        // the fraction of each doubling that goes into file size instead of shard count.
        let doublings =
            (density / (self.target_bytes.max(1) as f64 * f64::from(base_shards))).log2();
        let shift = (doublings * (1.0 - self.growth) + 0.5).clamp(0.0, f64::from(SHIFT_MAX));
        let shards = u64::from(base_shards) << shift as u32;
        shards.min(u64::from(crate::sstable::SHARDS_MAX)) as u32
    }
}

pub(super) fn prev_power_of_two(n: f64) -> u32 {
    let n = n as u32;
    if n < 2 { 1 } else { 1 << n.ilog2() }
}

/// Returns the index of the shard that contains `token`, out of `shards` equal shards.
pub(crate) fn shard_for_token(token: Token, shards: u32) -> u32 {
    let offset = (token.0 as u64) ^ (1 << 63);
    ((u128::from(offset) * u128::from(shards)) >> 64) as u32
}

/// Returns the highest token in the shard that contains `token`.
pub(super) fn last_token_of_shard(token: Token, shards: u32) -> Token {
    let next_shard = u128::from(shard_for_token(token, shards)) + 1;
    let offset = (next_shard << 64).div_ceil(u128::from(shards)) - 1;
    let last = Token((offset as u64 ^ (1 << 63)) as i64);
    debug_assert_eq!(
        shard_for_token(last, shards),
        shard_for_token(token, shards),
        "a shard holds its last token"
    );
    debug_assert!(
        last.0 == i64::MAX
            || shard_for_token(Token(last.0 + 1), shards) > shard_for_token(last, shards),
        "the next token starts the next shard"
    );
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: f64 = 1_048_576.0;

    #[test]
    fn shards_are_equal_and_ascending() {
        let shard = |token| shard_for_token(Token(token), 4);
        assert_eq!([i64::MIN, -1, 0, i64::MAX].map(shard), [0, 1, 2, 3]);
        assert_eq!(shard(-(1 << 62) - 1), 0);
        assert_eq!(shard(-(1 << 62)), 1);
        assert_eq!(shard_for_token(Token(i64::MAX), 1), 0);
        assert_eq!(
            [i64::MIN, 0, i64::MAX].map(|token| shard_for_token(Token(token), 3)),
            [0, 1, 2]
        );
    }

    #[test]
    fn last_token_precedes_the_next_shard() {
        for shards in [2, 3, 7, 256] {
            let last = last_token_of_shard(Token(i64::MIN), shards);
            assert_eq!(shard_for_token(last, shards), 0);
            assert_eq!(shard_for_token(Token(last.0 + 1), shards), 1);
            assert_eq!(last_token_of_shard(Token(i64::MAX - 1), shards), Token(i64::MAX));
        }
    }

    /// Uses the example from Cassandra's documentation: 4 base shards, 1 GiB target, 100 MiB
    /// minimum.
    #[test]
    fn shard_counts_match_cassandra_ucs() {
        let sharding = Sharding {
            target_bytes: 1 << 30,
            min_bytes: 100 << 20,
            base_shards: 4,
            growth: 1.0 / 3.0,
        };
        for (mib, shards) in [(50.0, 1), (199.0, 1), (200.0, 2), (399.0, 2), (400.0, 4)] {
            assert_eq!(sharding.shard_count(mib * MIB), shards, "{mib} MiB");
        }
        assert_eq!(sharding.shard_count(4096.0 * MIB), 4);
        // 1 TiB is 256 times the base capacity; a third of the doublings go into file size.
        assert_eq!(sharding.shard_count(1024.0 * 1024.0 * MIB), 128);
        let no_growth = Sharding { growth: 0.0, ..sharding };
        assert_eq!(no_growth.shard_count(1024.0 * 1024.0 * MIB), 1024);
        let full_growth = Sharding { growth: 1.0, ..sharding };
        assert_eq!(full_growth.shard_count(1024.0 * 1024.0 * MIB), 4);
        let three_base_shards = Sharding { base_shards: 3, ..no_growth };
        assert_eq!(three_base_shards.shard_count(250.0 * MIB), 1);
        assert_eq!(three_base_shards.shard_count(6.0 * 1024.0 * MIB), 6);
        assert_eq!(no_growth.shard_count(f64::MAX), 4 << SHIFT_MAX);
        assert_eq!(Sharding { min_bytes: 0, ..sharding }.shard_count(0.0), 4);
    }
}
