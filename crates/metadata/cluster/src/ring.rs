//! The consistent-hash ring: token ownership and replica placement.
//!
//! Each member has a set of tokens. A token range runs from the previous token (exclusive) to a
//! member's token (inclusive); the range of the smallest token wraps around. That member is the
//! range's primary owner. A replication [`Strategy`] selects the replicas, and a [`ReplicaMap`]
//! caches them for every range.
//!
//! A ring is immutable and is replaced on each membership change, so a request sees a consistent
//! topology.

mod allocation;
mod replica_map;
mod strategy;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use helenus_gossip::HostId;
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

pub(crate) use allocation::evenly_spaced_tokens;
pub use allocation::{TokenRequest, allocate_tokens};
pub use replica_map::ReplicaMap;
pub use strategy::{STRATEGY_PACKAGE, Strategy, StrategyError, parse_replication_factor};

/// Maximum number of members in a ring.
pub const MEMBERS_MAX: usize = 10_000;
/// Sanity limit for decoding, far above any real token count of a member.
pub(crate) const TOKENS_MAX: usize = 4096;
/// Maximum length of a data center or rack name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// Size of the token space: the width of a range that covers the whole ring.
const TOKEN_SPACE: u128 = 1 << 64;

/// A member's index in a ring. Valid only for that ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberIndex(u16);

impl MemberIndex {
    fn get(self) -> usize {
        usize::from(self.0)
    }
}

/// A node's location and tokens.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Member {
    /// The node's host id.
    #[n(0)]
    pub host_id: HostId,
    /// The node's data center.
    #[cbor(n(1), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub data_center: String,
    /// The node's rack.
    #[cbor(n(2), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub rack: String,
    /// The node's tokens.
    #[cbor(n(3), decode_with = "encoding::bounded::<TOKENS_MAX, _>")]
    pub tokens: Vec<i64>,
}

/// The reason a set of members does not form a valid ring.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// Two members claim one token.
    #[error("token {0} has two owners")]
    DuplicateToken(i64),
    /// A host id appears twice.
    #[error("duplicate host id in the ring")]
    DuplicateMember,
    /// The ring has more than [`MEMBERS_MAX`] members.
    #[error("a ring of {0} nodes exceeds the limit of {MEMBERS_MAX}")]
    TooManyMembers(usize),
}

/// A token range and its primary owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRange {
    /// The exclusive start.
    pub start: i64,
    /// The inclusive end. At or below `start` if the range wraps around.
    pub end: i64,
    /// The member that holds the token `end`.
    pub owner: MemberIndex,
}

impl TokenRange {
    /// Returns the number of tokens in the range, from 1 to 2^64.
    pub fn width(&self) -> u128 {
        // Wrapping arithmetic handles ranges that wrap around.
        match self.end.wrapping_sub(self.start).cast_unsigned() {
            0 => TOKEN_SPACE,
            width => u128::from(width),
        }
    }
}

/// The members and their token ranges; see the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ring {
    /// Sorted by host id, so that indexes agree on all nodes.
    members: Vec<Member>,
    /// All tokens, ascending.
    tokens: Vec<i64>,
    /// The owner of each token.
    owners: Vec<MemberIndex>,
}

impl Ring {
    /// Builds a ring from `members`.
    ///
    /// # Errors
    ///
    /// Fails on a duplicate token, a duplicate host id or too many members.
    pub fn new(mut members: Vec<Member>) -> Result<Ring, RingError> {
        let count = members.len();
        if count > MEMBERS_MAX {
            return Err(RingError::TooManyMembers(count));
        }
        members.sort_by_key(|member| member.host_id);
        if members.windows(2).any(|pair| matches!(pair, [a, b] if a.host_id == b.host_id)) {
            return Err(RingError::DuplicateMember);
        }
        let mut token_owners: Vec<(i64, MemberIndex)> = Vec::new();
        for (index, member) in (0..).map(MemberIndex).zip(&members) {
            token_owners.extend(member.tokens.iter().map(|token| (*token, index)));
        }
        token_owners.sort_unstable();
        if let Some([(token, _), _]) = token_owners.array_windows().find(|[a, b]| a.0 == b.0) {
            return Err(RingError::DuplicateToken(*token));
        }
        let (tokens, owners) = token_owners.into_iter().unzip();
        Ok(Ring { members, tokens, owners })
    }

    /// Returns the members, sorted by host id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns whether both rings assign the same tokens to the same hosts.
    pub fn has_same_owners(&self, other: &Ring) -> bool {
        let hosts = self.members.iter().map(|member| member.host_id);
        let other_hosts = other.members.iter().map(|member| member.host_id);
        std::ptr::eq(self, other)
            || self.tokens == other.tokens && self.owners == other.owners && hosts.eq(other_hosts)
    }

    /// Returns the member at `index`.
    pub fn member(&self, index: MemberIndex) -> Option<&Member> {
        self.members.get(index.get())
    }

    /// Returns the index of the member with the given host id.
    pub fn index_of(&self, host_id: &HostId) -> Option<MemberIndex> {
        let position = self.members.binary_search_by_key(host_id, |member| member.host_id).ok()?;
        u16::try_from(position).ok().map(MemberIndex)
    }

    /// Returns the number of members in each data center.
    pub fn data_centers(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for member in &self.members {
            *counts.entry(member.data_center.as_str()).or_default() += 1;
        }
        counts
    }

    /// Iterates over the ranges in order of end token. Empty if the ring has no tokens.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = TokenRange> + '_ {
        let ends = self.tokens.iter().zip(&self.owners);
        ends.enumerate().map(|(position, (end, owner))| {
            let previous_position = position.checked_sub(1).unwrap_or(self.tokens.len() - 1);
            let start = self.tokens.get(previous_position).copied().unwrap_or(*end);
            TokenRange { start, end: *end, owner: *owner }
        })
    }

    /// Returns the position in [`Ring::ranges`] of the range that contains `token`.
    fn range_index(&self, token: i64) -> usize {
        match self.tokens.partition_point(|end| *end < token) {
            past_end if past_end == self.tokens.len() => 0,
            position => position,
        }
    }

    /// Returns the number of equal shards on whose last tokens new tokens are placed: a power of
    /// two, with at least four shards per token. Compaction cuts SSTables on the same grid.
    pub fn grid_shards(&self) -> u32 {
        (4 * self.tokens.len() as u32).next_power_of_two()
    }
}
