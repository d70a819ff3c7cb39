//! Suspension: takes a failed receiver out of its range movements without aborting them.
//!
//! A suspended member keeps the ranges that it owns, but is not a pending replica: it receives no
//! writes for its future ranges, and neither writes nor Paxos rounds wait for it. Both suspension
//! and admission advance the ring epoch. An admitted member is therefore in the same position as at
//! the start of a movement: it has no checkpoints, it discards what it holds of the ranges, and its
//! sources reject the writes that were planned without it.
//!
//! Discarding loses nothing, because a pending replica's acknowledgement never stands in for that
//! of a natural one.

use std::collections::BTreeSet;

use helenus_gossip::HostId;

use crate::change::Change;
use crate::members::MemberState;
use crate::placement::Placement;
use crate::state::ClusterState;

/// Returns the members that have ranges to stream, and those that gain tokens or are suspended.
pub fn receivers(state: &ClusterState) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::clone(&state.suspended);
    if !state.has_range_movements() {
        return hosts;
    }
    for member in state.members.active() {
        if member.state == MemberState::Joining || member.is_moving() && member.is_growing() {
            hosts.insert(member.host_id);
        }
    }
    for keyspace in state.schema.keyspaces().values() {
        let placement = Placement::new(state, keyspace, &HostId::NIL);
        let targets =
            placement.end_tokens().flat_map(|token| placement.replicas(token).streaming_targets());
        hosts.extend(targets.filter_map(|index| placement.node(index)).map(|node| node.host_id));
    }
    hosts
}

/// Returns the changes that suspend the members that become receivers in `after`.
///
/// The leader admits them once they have applied the entry, so one that has already failed never
/// counts, even if nobody has noticed yet. A joining member is exempt: it proposes its own entry.
pub(crate) fn suspend_new_receivers(before: &ClusterState, after: &ClusterState) -> Vec<Change> {
    if before.ring_epoch == after.ring_epoch {
        return Vec::new();
    }
    let mut hosts = &receivers(after) - &receivers(before);
    hosts.retain(|host| {
        after.members.get(host).is_some_and(|member| member.state != MemberState::Joining)
    });
    hosts.into_iter().map(|host| Change::SuspendReceiver { host }).collect()
}
