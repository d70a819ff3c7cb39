//! An ordered map keyed by token, built from shallow B-trees.
//!
//! Tokens are hashes, so their high bits distribute entries evenly. The map uses those bits to
//! select a B-tree, and adds trees as it grows. A memtable is far larger than the CPU caches, so
//! every tree level saved avoids a cache miss. If tokens are not uniformly distributed, the map
//! degrades to a single tree.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::model::Token;

/// Average entries per tree at which the map grows.
const TREE_ENTRIES_MAX: usize = 64;
/// Index bits added each time the map grows.
const BITS_STEP: u32 = 2;
/// Maximum index bits, which limits the last redistribution to a few thousand entries.
const BITS_MAX: u32 = 8;

/// An ordered map for the tokens of one shard.
#[derive(Debug)]
pub(super) struct TokenMap<V> {
    /// The shard's index, selected by the top `shard_bits` bits of a token.
    shard: u64,
    shard_bits: u32,
    /// Number of token bits, after the shard bits, that select the tree.
    tree_bits: u32,
    /// Number of entries. A vacant entry is counted as soon as `entry` returns it.
    len: usize,
    /// `2^tree_bits` trees in token order.
    trees: Vec<BTreeMap<Token, V>>,
}

impl<V> TokenMap<V> {
    /// Creates an empty map for the tokens whose top `shard_bits` bits, counted from the minimum
    /// token, equal `shard`.
    pub(super) fn new(shard: u64, shard_bits: u32) -> TokenMap<V> {
        TokenMap { shard, shard_bits, tree_bits: 0, len: 0, trees: vec![BTreeMap::new()] }
    }

    pub(super) fn get(&self, token: Token) -> Option<&V> {
        // Reads check the memtable first and usually find it empty, so avoid touching a tree.
        if self.len == 0 {
            return None;
        }
        self.trees.get(self.index(token))?.get(&token)
    }

    pub(super) fn entry(&mut self, token: Token) -> Entry<'_, Token, V> {
        if self.len >= TREE_ENTRIES_MAX << self.tree_bits && self.tree_bits < BITS_MAX {
            self.grow();
        }
        let index = self.index(token);
        let entry = self.trees[index].entry(token);
        self.len += usize::from(matches!(entry, Entry::Vacant(_)));
        entry
    }

    /// Iterates in order from `token`, which may lie outside the shard.
    pub(super) fn iter_from(&self, token: Token) -> impl Iterator<Item = (Token, &V)> + Clone {
        let trees = self.trees.iter().skip(self.index(token));
        trees.flat_map(move |tree| tree.range(token..)).map(|(token, value)| (*token, value))
    }

    /// Returns the values in token order.
    pub(super) fn into_values(self) -> impl Iterator<Item = V> {
        self.trees.into_iter().flat_map(BTreeMap::into_values)
    }

    /// Counts the entries up to `token`, which may lie outside the shard.
    pub(super) fn count_until(&self, token: Token) -> usize {
        let trees = self.trees.iter().take(self.index(token) + 1);
        trees.map(|tree| tree.range(..=token).count()).sum()
    }

    /// Returns the index of a token's tree, clamped for tokens outside the shard.
    fn index(&self, token: Token) -> usize {
        let high_bits = |value: u64, bits| value.checked_shr(u64::BITS - bits).unwrap_or(0);
        // Flip the sign bit, so that negative tokens sort first.
        let unsigned = token.0 as u64 ^ 1 << 63;
        match high_bits(unsigned, self.shard_bits).cmp(&self.shard) {
            Ordering::Less => 0,
            Ordering::Equal => high_bits(unsigned << self.shard_bits, self.tree_bits) as usize,
            Ordering::Greater => self.trees.len() - 1,
        }
    }

    #[cold]
    fn grow(&mut self) {
        self.tree_bits += BITS_STEP;
        let trees = (0..1 << self.tree_bits).map(|_| BTreeMap::new()).collect();
        for (token, value) in std::mem::replace(&mut self.trees, trees).into_iter().flatten() {
            let index = self.index(token);
            self.trees[index].insert(token, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    /// Fills the map and a reference `BTreeMap` with tokens derived by `token`, comparing them
    /// along the way.
    fn fill(shard: u64, shard_bits: u32, token: impl Fn(u64) -> i64) -> TokenMap<u64> {
        let random = SeededRandom::new(1);
        let mut map = TokenMap::new(shard, shard_bits);
        let mut reference = BTreeMap::new();
        for number in 0..30_000 {
            let key = Token(token(random.next_u64()));
            *map.entry(key).or_default() = number;
            reference.insert(key, number);
            if number % 997 != 0 {
                continue;
            }
            // Include tokens from other shards.
            for start in [token(random.next_u64()), random.next_u64() as i64].map(Token) {
                let actual: Vec<_> = map.iter_from(start).take(300).collect();
                let expected = reference.range(start..).take(300);
                assert_eq!(actual, expected.map(|(key, value)| (*key, value)).collect::<Vec<_>>());
                assert_eq!(map.count_until(start), reference.range(..=start).count());
                assert_eq!(map.get(start), reference.get(&start));
            }
        }
        assert_eq!(map.len, reference.len());
        assert!(reference.iter().all(|(key, value)| map.get(*key) == Some(value)));
        assert!(map.iter_from(Token(i64::MIN)).map(|(key, _)| key).eq(reference.into_keys()));
        map
    }

    #[test]
    fn stays_ordered_as_it_grows() {
        assert_eq!(fill(0, 0, |random| random as i64).trees.len(), 1 << BITS_MAX);
        let middle_shard = fill(11, 4, |random| (random >> 4 | 3 << 60) as i64);
        assert!(middle_shard.trees.iter().all(|tree| tree.len() < 4 * TREE_ENTRIES_MAX));
        let first_shard = fill(0, 10, |random| (random >> 10) as i64 | i64::MIN);
        assert_eq!(first_shard.trees.len(), 1 << BITS_MAX);
    }

    #[test]
    fn clustered_tokens_share_one_tree() {
        let map = fill(8, 4, |random| (random % 20_000) as i64);
        assert_eq!(map.trees.iter().filter(|tree| !tree.is_empty()).count(), 1);
    }
}
