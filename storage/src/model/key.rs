//! Partition keys and the bounds between them.
//!
//! Partitions sort by token, then by the key bytes as sent by the client.

use std::cmp::Ordering;

use minicbor::{Decode, Encode};

use crate::model::{Slice, Token};

/// Maximum partition key length, as in Cassandra.
pub const MAX_KEY_BYTES: usize = 65_535;

/// A partition key with its token.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PartitionKey {
    /// The key's position on the ring.
    #[n(0)]
    pub token: Token,
    /// The key as the client sent it.
    #[cbor(n(1), decode_with = "super::encoding::bounded_slice::<MAX_KEY_BYTES>")]
    pub key: Slice,
}

impl PartitionKey {
    /// Borrows the key.
    #[inline]
    pub fn as_ref(&self) -> PartitionKeyRef<'_> {
        PartitionKeyRef { token: self.token, key: &self.key }
    }
}

impl Clone for PartitionKey {
    #[inline]
    fn clone(&self) -> PartitionKey {
        PartitionKey { token: self.token, key: self.key.clone() }
    }

    /// Cheaper than `clone` when both keys share a block.
    #[inline]
    fn clone_from(&mut self, other: &PartitionKey) {
        self.token = other.token;
        self.key.clone_from(&other.key);
    }
}

/// A borrowed [`PartitionKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionKeyRef<'a> {
    /// The key's position on the ring.
    pub token: Token,
    /// The key as the client sent it.
    pub key: &'a [u8],
}

impl PartitionKeyRef<'_> {
    /// Copies into an owned key.
    pub fn to_key(&self) -> PartitionKey {
        PartitionKey { token: self.token, key: Slice::copy(self.key) }
    }
}

/// Identifies a partition in statistics, in bounded space.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionLabel {
    /// The key's position on the ring.
    pub token: Token,
    /// The key, unless it is empty or longer than 256 bytes.
    pub key: Option<Box<[u8]>>,
}

impl PartitionLabel {
    /// Copies `key`, or only its token if it is long.
    pub fn new(PartitionKeyRef { token, key }: PartitionKeyRef<'_>) -> PartitionLabel {
        PartitionLabel { token, key: (1..=256).contains(&key.len()).then(|| key.into()) }
    }
}

/// A position between partitions. It always sorts before or after a key, never equal to it.
///
/// A range contains the partitions between its bounds. A start of `AtKey(k)` includes `k` and a
/// start of `AfterKey(k)` excludes it, while an end of `AfterKey(k)` includes it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum PartitionBound {
    /// Before every partition.
    #[n(0)]
    Min,
    /// Before every partition of this token.
    #[n(1)]
    Before(#[n(0)] Token),
    /// Immediately before this partition.
    #[n(2)]
    AtKey(#[n(0)] PartitionKey),
    /// Immediately after this partition.
    #[n(3)]
    AfterKey(#[n(0)] PartitionKey),
    /// After every partition of this token.
    #[n(4)]
    After(#[n(0)] Token),
    /// After every partition.
    #[n(5)]
    Max,
}

impl PartitionBound {
    /// Returns `Less` if the bound is before the partition and `Greater` otherwise; never `Equal`.
    #[inline(always)]
    pub fn cmp_key(&self, key: PartitionKeyRef<'_>) -> Ordering {
        let before_if = |before: bool| if before { Ordering::Less } else { Ordering::Greater };
        match self {
            PartitionBound::Min => Ordering::Less,
            PartitionBound::Before(token) => before_if(*token <= key.token),
            PartitionBound::AtKey(bound_key) => before_if(bound_key.as_ref() <= key),
            PartitionBound::AfterKey(bound_key) => before_if(bound_key.as_ref() < key),
            PartitionBound::After(token) => before_if(*token < key.token),
            PartitionBound::Max => Ordering::Greater,
        }
    }

    /// Returns whether the bound is before the partition.
    pub fn is_before(&self, key: PartitionKeyRef<'_>) -> bool {
        self.cmp_key(key) == Ordering::Less
    }

    /// Returns the lowest token that a partition after this bound can have, or `None` if there is
    /// none.
    pub fn first_token(&self) -> Option<Token> {
        match self {
            PartitionBound::Min => Some(Token(i64::MIN)),
            PartitionBound::Before(token) => Some(*token),
            PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => Some(key.token),
            PartitionBound::After(token) => token.0.checked_add(1).map(Token),
            PartitionBound::Max => None,
        }
    }

    /// Returns the sort key: (`Min`, other or `Max`; token; before, within or after the token; key;
    /// before or after the key).
    fn rank(&self) -> (u8, i64, u8, &[u8], u8) {
        match self {
            PartitionBound::Min => (0, 0, 0, &[], 0),
            PartitionBound::Before(token) => (1, token.0, 0, &[], 0),
            PartitionBound::AtKey(key) => (1, key.token.0, 1, &key.key, 0),
            PartitionBound::AfterKey(key) => (1, key.token.0, 1, &key.key, 1),
            PartitionBound::After(token) => (1, token.0, 2, &[], 0),
            PartitionBound::Max => (2, 0, 0, &[], 0),
        }
    }
}

impl PartialOrd for PartitionBound {
    fn partial_cmp(&self, other: &PartitionBound) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PartitionBound {
    fn cmp(&self, other: &PartitionBound) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(token: i64, bytes: &[u8]) -> PartitionKey {
        PartitionKey { token: Token(token), key: Slice::copy(bytes) }
    }

    #[test]
    fn bound_order_is_consistent_with_key_order() {
        let keys = [key(-5, b"z"), key(3, b"a"), key(3, b"b"), key(4, b"")];
        let mut bounds = vec![PartitionBound::Min];
        for key in &keys {
            bounds.push(PartitionBound::Before(key.token));
            bounds.push(PartitionBound::AtKey(key.clone()));
            bounds.push(PartitionBound::AfterKey(key.clone()));
            bounds.push(PartitionBound::After(key.token));
        }
        bounds.push(PartitionBound::Max);
        bounds.sort();
        for pair in bounds.windows(2) {
            // If the lower bound is after a key, so is the higher one.
            for key in &keys {
                let [low, high] = pair else { panic!("windows of two") };
                assert!(low.is_before(key.as_ref()) || !high.is_before(key.as_ref()));
            }
        }
        assert!(PartitionBound::AtKey(keys[1].clone()).is_before(keys[1].as_ref()));
        assert!(!PartitionBound::AfterKey(keys[1].clone()).is_before(keys[1].as_ref()));
        assert!(PartitionBound::AfterKey(keys[1].clone()).is_before(keys[2].as_ref()));
        assert!(!PartitionBound::After(Token(3)).is_before(keys[2].as_ref()));
        assert!(PartitionBound::After(Token(3)).is_before(keys[3].as_ref()));
    }

    #[test]
    fn no_token_follows_the_maximum() {
        assert_eq!(PartitionBound::After(Token(i64::MAX)).first_token(), None);
        assert_eq!(PartitionBound::After(Token(7)).first_token(), Some(Token(8)));
    }
}
