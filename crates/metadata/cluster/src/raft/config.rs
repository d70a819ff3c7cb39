//! Raft group configuration: voters and learners.

use std::collections::BTreeSet;

use helenus_gossip::HostId;
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

/// Sanity limit for decoding, above the maximum ring size.
const MEMBERS_MAX: usize = 16_384;

/// The membership of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Config {
    /// Members that count toward election and commit quorums.
    #[cbor(n(0), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub voters: BTreeSet<HostId>,
    /// Non-voting members that only replicate the log.
    #[cbor(n(1), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub learners: BTreeSet<HostId>,
}

impl Config {
    /// Returns whether `nodes` includes a majority of the voters.
    pub fn is_majority(&self, nodes: &BTreeSet<HostId>) -> bool {
        2 * self.voters.intersection(nodes).count() > self.voters.len()
    }

    /// Returns the number of voters in a majority.
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the number of voters that are in exactly one of the two configurations.
    pub fn voter_difference(&self, other: &Config) -> usize {
        self.voters.symmetric_difference(&other.voters).count()
    }

    /// Iterates over all members, voters first.
    pub fn members(&self) -> impl Iterator<Item = &HostId> {
        self.voters.iter().chain(&self.learners)
    }
}
