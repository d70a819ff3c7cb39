//! Selects the token ranges and voters that a Paxos repair concerns.

use std::collections::BTreeSet;

use helenus_cluster::placement::{NodeIndex, PlacedRange, Placement, Replicas};
use helenus_gossip::HostId;
use helenus_storage::model::{Token, TokenRanges};

/// Returns whether `node` votes for a range. The state of a former replica is irrelevant.
pub(super) fn is_voter(replicas: &Replicas, node: Option<NodeIndex>) -> bool {
    replicas.natural.iter().chain(&replicas.pending).any(|index| Some(*index) == node)
}

pub(super) fn whole_ring() -> TokenRanges {
    TokenRanges::new(&[TokenRanges::WHOLE_RING])
}

pub(super) fn select_ranges(
    placement: &Placement,
    is_selected: impl Fn(&PlacedRange) -> bool,
) -> TokenRanges {
    let ranges = placement.ranges();
    ranges.iter().filter(|range| is_selected(range)).filter_map(PlacedRange::tokens).collect()
}

/// Returns the ranges for which `host` votes.
pub(super) fn voted_ranges(placement: &Placement, host: HostId) -> TokenRanges {
    let index = placement.nodes.iter().position(|node| node.host_id == host);
    let index = index.and_then(|index| NodeIndex::try_from(index).ok());
    select_ranges(placement, |range| is_voter(&range.replicas, index))
}

/// Returns the nodes that can be in a quorum with this one.
pub(super) fn fellow_voters(placement: &Placement) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::new();
    for PlacedRange { replicas, .. } in placement.ranges().iter() {
        if !is_voter(replicas, placement.local_index()) {
            continue;
        }
        let previous = replicas.previous.iter().flatten();
        let voters = replicas.natural.iter().chain(&replicas.pending).chain(previous);
        hosts.extend(voters.filter_map(|index| placement.node(*index)).map(|node| node.host_id));
    }
    hosts
}

/// Returns the ranges whose replicas the ownership transition changes.
pub(super) fn moved_ranges(placement: &Placement) -> TokenRanges {
    select_ranges(placement, |range| range.replicas.previous.is_some())
}

/// Returns whether the replicas of `token` are not changing, and all take part in the repair.
pub(super) fn is_stable(placement: &Placement, token: Token, absent: &BTreeSet<HostId>) -> bool {
    let replicas = placement.replicas(token.0);
    let mut natural = replicas.natural.iter().filter_map(|index| placement.node(*index));
    replicas.pending.is_empty()
        && replicas.previous.is_none()
        && !natural.any(|node| absent.contains(&node.host_id))
}
