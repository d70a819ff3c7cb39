//! Decides which member an empty node succeeds, and whether it may.
//!
//! The *predecessor* is the member that `cluster.replace_address` identifies, or else the one with
//! the node's name. An address decides only if neither the node nor the member has a name, because
//! addresses are reused where names are needed.
//!
//! If the predecessor owns ranges, the node takes over its tokens. If it was an unfinished
//! replacement, the node takes its place. Otherwise it is removed, and the node joins with new tokens.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_gossip::HostId;

use crate::change::Change;
use crate::error::MembershipError;
use crate::members::{Member, MemberState};
use crate::operation_plan::transition_member;
use crate::scale_down::ReplicaHosts;
use crate::state::ClusterState;
use crate::transport::JoinRequest;

/// Returns the member that the sender of `request` would succeed, if any.
pub(super) fn find_predecessor<'a>(
    state: &'a ClusterState,
    request: &JoinRequest,
) -> Result<Option<&'a Arc<Member>>, MembershipError> {
    let members = &state.members;
    if members.get(&request.member.host_id).is_some() {
        return Ok(None);
    }
    let address = request.member.internode_address;
    let namesake = request.member.name.as_ref().and_then(|name| members.named(name));
    if request.replaces_by_name() {
        return match namesake {
            Some(member) if members.replacement_of(&member.host_id).is_some() => {
                Err(MembershipError::BeingRemoved(member.host_id))
            }
            namesake => Ok(namesake),
        };
    }
    let mut matches: Vec<&Arc<Member>> = match &request.replace_address {
        Some(name) => (members.active().filter(|member| member.is_identified_by(name)))
            .map(|member| members.replacement_of(&member.host_id).unwrap_or(member))
            .collect(),
        None => (members.active().filter(|member| member.internode_address == address))
            .filter(|member| member.name.is_none())
            .filter(|member| members.replacement_of(&member.host_id).is_none())
            .collect(),
    };
    matches.sort_by_key(|member| member.host_id);
    matches.dedup_by_key(|member| member.host_id);
    match (matches.as_slice(), &request.replace_address) {
        ([], None) => Ok(None),
        ([], Some(name)) => Err(MembershipError::NothingToReplace(name.clone())),
        ([member], _) => match namesake {
            Some(other)
                if other.host_id != member.host_id && member.replaces != Some(other.host_id) =>
            {
                Err(MembershipError::NameInUse {
                    name: other.label(),
                    address: other.internode_address,
                })
            }
            _ => Ok(Some(*member)),
        },
        ([first, second, ..], _) => {
            Err(MembershipError::AmbiguousPredecessor(first.host_id, second.host_id))
        }
    }
}

/// Plans the succession of the dead `predecessor`, given the members that are `live`. The changes
/// register `candidate` only if it takes over tokens.
///
/// They take the vote from the predecessor, which cannot raise the quorum. The candidate is a
/// learner until it is normal.
pub(super) fn plan(
    state: &ClusterState,
    predecessor: &Member,
    candidate: &Member,
    live: &BTreeSet<HostId>,
) -> Result<Vec<Change>, MembershipError> {
    let mut changes = Vec::new();
    let owner = match predecessor.state {
        MemberState::Normal | MemberState::Leaving => predecessor,
        MemberState::Removing => return Err(MembershipError::BeingRemoved(predecessor.host_id)),
        _ => {
            let removed = transition_member(state, predecessor, MemberState::Left)?;
            changes.push(Change::PutMember(removed));
            let replaced = predecessor.replaces.and_then(|host| state.members.get(&host));
            match replaced.filter(|replaced| replaced.state == MemberState::Normal) {
                Some(replaced) => &**replaced,
                None => return Ok(changes),
            }
        }
    };
    check_location(owner, candidate)?;
    check_live_replicas(state, owner, live)?;
    // This also aborts a decommission. The replacement takes over any remaining steps.
    let demoted = Member {
        state: MemberState::Normal,
        voter: false,
        token_steps: Vec::new(),
        ..owner.clone()
    };
    let replacement = Member {
        tokens: owner.tokens.clone(),
        state: MemberState::Registered,
        voter: false,
        replaces: Some(owner.host_id),
        token_steps: predecessor.token_steps.clone(),
        ..candidate.clone()
    };
    changes.extend([demoted, replacement].map(Change::PutMember));
    Ok(changes)
}

/// Checks that `candidate` would replicate the same ranges as `owner`.
pub(super) fn check_location(owner: &Member, candidate: &Member) -> Result<(), MembershipError> {
    if (&owner.data_center, &owner.rack) == (&candidate.data_center, &candidate.rack) {
        return Ok(());
    }
    let data_center = owner.data_center.clone();
    let rack = owner.rack.clone();
    Err(MembershipError::LocationMismatch { host: owner.host_id, data_center, rack })
}

/// Checks that every range of `owner` has a live quorum, both overall and in its data center.
///
/// Of two replicas, one suffices, because a quorum write reached both.
fn check_live_replicas(
    state: &ClusterState,
    owner: &Member,
    live: &BTreeSet<HostId>,
) -> Result<(), MembershipError> {
    let has_quorum = |replicas: &[HostId]| {
        let required = (replicas.len() / 2 + 1).min(replicas.len().saturating_sub(1));
        replicas.iter().filter(|host| live.contains(host)).count() >= required
    };
    let mut keyspaces = Vec::new();
    let mut down = BTreeSet::new();
    for keyspace in state.user_keyspaces() {
        let mut is_affected = false;
        for ReplicaHosts { all, local } in state.replica_sets(keyspace, owner) {
            if !(all.len() > 1 && has_quorum(&all) && has_quorum(&local)) {
                is_affected = true;
                down.extend(all.into_iter().filter(|host| !live.contains(host)));
            }
        }
        if is_affected {
            keyspaces.push(keyspace.name.as_str());
        }
    }
    if keyspaces.is_empty() {
        return Ok(());
    }
    let down = down.iter().filter_map(|host| state.members.get(host));
    let down: Vec<String> = down.map(|member| member.label()).collect();
    let keyspaces = keyspaces.join(", ");
    let down = down.join(", ");
    Err(MembershipError::NoLiveQuorum { host: owner.host_id, keyspaces, down })
}
