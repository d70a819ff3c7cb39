//! Decides when a topology operation can change ownership.
//!
//! Every resulting replica must already be a replica or have finished streaming. Concurrent
//! operations stream for the ring that results from all of them. Completing one alone may yield a
//! different ring, with replicas that have no data; such operations complete together or in another
//! order. Nothing completes during an ownership transition.

use std::collections::BTreeSet;

use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::MemberState;
use helenus_cluster::operation::{OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::operation_plan::transition_member;
use helenus_cluster::ring::{Ring, Strategy};
use helenus_cluster::state::ClusterState;
use helenus_cluster::token_steps;
use helenus_gossip::HostId;

use crate::coverage::new_replicas_have_data;
use crate::error::Result;
use crate::skipped_ranges;

/// Returns the changes that change ownership for one operation, or for all that are ready. Empty
/// while streaming is outstanding.
pub(crate) fn completion_changes(
    state: &ClusterState,
    is_up: &impl Fn(&HostId) -> bool,
) -> Result<Vec<Change>> {
    if state.transition.is_some() {
        return Ok(Vec::new());
    }
    let streaming = state.operations.active().filter(|op| op.phase == OperationPhase::Streaming);
    let ready: Vec<(&TopologyOperation, Vec<Change>)> =
        streaming.filter_map(|op| Some((op, ownership_change(state, op, is_up)?))).collect();
    let mut groups: Vec<_> = ready.chunks(1).collect();
    if ready.len() > 1 {
        // Completing together spares the others from streaming again for a new ring, but it extends
        // the leniency of a forced operation to them.
        let is_forced = ready.iter().any(|(operation, _)| operation.is_forced);
        groups.insert(if is_forced { groups.len() } else { 0 }, &ready);
    }
    for group in groups {
        let mut changes: Vec<Change> =
            group.iter().flat_map(|(_, changes)| changes).cloned().collect();
        let next_state = state.preview(&changes).map_err(MetadataError::State)?;
        let is_forced = group.iter().any(|(operation, _)| operation.is_forced);
        let skipped = if is_forced { down_receivers(state, is_up) } else { BTreeSet::new() };
        if next_state.ring.members().is_empty()
            || !new_replicas_have_data(state, &next_state, &skipped)
        {
            continue;
        }
        debug_assert!(
            next_state.ring_epoch > state.ring_epoch,
            "a completion changes the placement"
        );
        debug_assert!(
            next_state.transition.is_some() || state.ring.members().is_empty(),
            "the previous replicas keep receiving writes after a completion"
        );
        let mut records =
            group.iter().map(|(operation, _)| next_state.operations.get(operation.id));
        debug_assert!(
            records.all(|next| next.is_some_and(|next| next.phase != OperationPhase::Aborted)),
            "an ownership change is not recorded as an abort"
        );
        for host in skipped {
            changes.extend(skipped_ranges::plan(state, &next_state, host));
        }
        return Ok(changes);
    }
    Ok(Vec::new())
}

/// Returns the changes that give an operation's ranges to their new replicas, or `None` if its
/// member is not ready for that.
fn ownership_change(
    state: &ClusterState,
    operation: &TopologyOperation,
    is_up: &impl Fn(&HostId) -> bool,
) -> Option<Vec<Change>> {
    let member = operation.kind.stepping_host().and_then(|host| state.members.get(&host));
    if let Some(member) = member.filter(|member| member.is_moving()) {
        // A member with a full disk can still give up tokens.
        if member.is_growing() && (!is_up(&member.host_id) || is_any_step_streaming(state)) {
            return None;
        }
        return Some(vec![Change::PutMember(token_steps::advance(member)?)]);
    }
    let transition = |host: &HostId, next_state| {
        transition_member(state, state.members.get(host)?, next_state).ok().map(Change::PutMember)
    };
    let join = |host: &HostId| {
        let is_ready = state.has_finished_streaming(host) && is_up(host);
        transition(host, MemberState::Normal).filter(|_| is_ready)
    };
    Some(match &operation.kind {
        OperationKind::Replace { host, replaced } if !state.members.has_left(replaced) => {
            vec![join(host)?, transition(replaced, MemberState::Left)?]
        }
        OperationKind::Bootstrap { host } | OperationKind::Replace { host, .. } => {
            vec![join(host)?]
        }
        // Leaving earlier would lose its batchlog and hints.
        OperationKind::Decommission { host } if state.has_finished_streaming(host) => {
            vec![transition(host, MemberState::LeftRing)?]
        }
        OperationKind::RemoveNode { host } => vec![transition(host, MemberState::Left)?],
        OperationKind::ReplicationChange { keyspace } => {
            if empty_target_data_center(state, operation).is_some() {
                return None;
            }
            vec![Change::ReplicationChangeComplete { keyspace: *keyspace }]
        }
        OperationKind::Decommission { .. }
        | OperationKind::Rebuild { .. }
        | OperationKind::SetWeight { .. } => return None,
    })
}

/// Returns whether a growing member that works has yet to finish streaming its step.
///
/// Growing members advance together, because each ring change restarts the transfers in flight.
fn is_any_step_streaming(state: &ClusterState) -> bool {
    state.members.active().any(|member| {
        member.is_moving()
            && member.is_growing()
            && !state.suspended.contains(&member.host_id)
            && !state.has_finished_streaming(&member.host_id)
    })
}

/// Returns a data center that an unforced replication change assigns replicas to, but that has no
/// nodes or is losing its last one. Completing the change would leave too few replicas, or none.
pub(crate) fn empty_target_data_center(
    state: &ClusterState,
    operation: &TopologyOperation,
) -> Option<String> {
    let OperationKind::ReplicationChange { keyspace: id } = &operation.kind else { return None };
    let keyspace = state.user_keyspaces().find(|keyspace| keyspace.id == *id)?;
    let strategy = Strategy::parse(&keyspace.options.replication);
    let Ok(Strategy::NetworkTopology { factors }) = strategy else { return None };
    let has_nodes =
        |ring: &Ring, name: &str| ring.members().iter().any(|member| member.data_center == name);
    let mut targets = factors.into_iter().filter(|(_, factor)| *factor > 0).map(|(name, _)| name);
    targets
        .find(|name| !(has_nodes(&state.ring, name) && has_nodes(&state.pending_ring, name)))
        .filter(|_| !operation.is_forced)
}

/// Returns the normal members that are suspended and down.
fn down_receivers(state: &ClusterState, is_up: &impl Fn(&HostId) -> bool) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::clone(&state.suspended);
    hosts.retain(|host| {
        state.members.get(host).is_some_and(|member| member.state == MemberState::Normal)
            && !is_up(host)
    });
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_cluster::change::ProposalId;
    use helenus_cluster::fixtures::{
        altered_state, member, network_topology_strategy, simple_strategy, state,
    };
    use helenus_cluster::members::Member;
    use helenus_cluster::operation::OperationId;
    use helenus_cluster::placement::Placement;

    fn apply(state: &ClusterState, changes: &[Change]) -> ClusterState {
        let state = state.with_changes(state.epoch + 1, ProposalId([2; 16]), changes).unwrap();
        let decoded = ClusterState::decode(&state.encode(), state.epoch).unwrap();
        assert_eq!(
            (&decoded.operations, &decoded.transition),
            (&state.operations, &state.transition)
        );
        state
    }

    fn with_streaming_complete(state: &ClusterState, hosts: &[u8]) -> ClusterState {
        let ring_epoch = state.ring_epoch;
        let completion_for =
            |host: &u8| Change::StreamingComplete { host: HostId([*host; 16]), ring_epoch };
        apply(state, &hosts.iter().map(completion_for).collect::<Vec<_>>())
    }

    /// Returns a cluster of three normal members plus `others`.
    fn cluster(others: &[(u8, MemberState)]) -> ClusterState {
        let normal = (1..=3).map(|number| (number, MemberState::Normal));
        let members = normal.chain(others.iter().copied());
        state(
            &simple_strategy(2),
            members.map(|(number, state)| member(number, "a", state)).collect(),
        )
    }

    fn completion(state: &ClusterState) -> Vec<Change> {
        completion_changes(state, &|_| true).unwrap()
    }

    fn states(changes: &[Change]) -> Vec<(u8, MemberState)> {
        let state = |change: &Change| match change {
            Change::PutMember(member) => (member.host_id.0[0], member.state),
            other => panic!("{other:?}"),
        };
        changes.iter().map(state).collect()
    }

    fn phases(state: &ClusterState) -> Vec<OperationPhase> {
        state.operations.all().map(|operation| operation.phase).collect()
    }

    #[test]
    fn joining_node_becomes_normal_after_streaming() {
        let cluster = cluster(&[(4, MemberState::Joining)]);
        assert_eq!(completion(&cluster), []);
        let cluster = with_streaming_complete(&cluster, &[4]);
        assert_eq!(states(&completion(&cluster)), [(4, MemberState::Normal)]);
        assert_eq!(completion_changes(&cluster, &|host| host.0[0] != 4).unwrap(), []);
    }

    #[test]
    fn concurrent_joins_never_create_replica_without_data() {
        let before = cluster(&[(4, MemberState::Joining), (5, MemberState::Joining)]);
        // Completing alone, node 5 would own ranges that only node 4 is streaming.
        assert_eq!(completion(&with_streaming_complete(&before, &[5])), []);
        let changes = completion(&with_streaming_complete(&before, &[4, 5]));
        assert_eq!(states(&changes), [(4, MemberState::Normal), (5, MemberState::Normal)]);
    }

    #[test]
    fn leaving_node_waits_for_joining_successor() {
        let before = cluster(&[(4, MemberState::Joining), (5, MemberState::Leaving)]);
        // Without the joining node, the ranges would move to a node that has not streamed them.
        assert_eq!(completion(&with_streaming_complete(&before, &[1, 2, 3, 5])), []);
        let changes = completion(&with_streaming_complete(&before, &[1, 2, 3, 4, 5]));
        assert_eq!(states(&changes), [(4, MemberState::Normal), (5, MemberState::LeftRing)]);
    }

    /// Node 4 streams from the leaving node. Joining alone, it would displace the other replica,
    /// whose writes it has not received.
    #[test]
    fn receiver_displaces_only_the_replica_that_it_streamed_from() {
        let member =
            |number, state, token| Member { tokens: vec![token], ..member(number, "a", state) };
        let members = vec![
            member(1, MemberState::Leaving, 10),
            member(2, MemberState::Normal, 20),
            member(4, MemberState::Joining, 15),
        ];
        let before = state(&simple_strategy(2), members);
        assert_eq!(completion(&with_streaming_complete(&before, &[2, 4])), []);
        assert_eq!(completion(&with_streaming_complete(&before, &[1, 2, 4])).len(), 2);
    }

    /// Models `decommission --force`.
    #[test]
    fn node_can_leave_below_replication_factor() {
        let member = |number, state| member(number, "a", state);
        let normal = MemberState::Normal;
        let leaving = MemberState::Leaving;
        let members = vec![member(1, normal), member(2, normal), member(3, leaving)];
        let before = state(&simple_strategy(3), members);
        // The remaining nodes have all data only after streaming.
        assert_eq!(completion(&with_streaming_complete(&before, &[3])), []);
        let changes = completion(&with_streaming_complete(&before, &[1, 2, 3]));
        assert_eq!(states(&changes), [(3, MemberState::LeftRing)]);
    }

    #[test]
    fn leaving_node_waits_for_batchlog_and_hint_transfer() {
        let before = cluster(&[(5, MemberState::Leaving)]);
        let before_transfer = with_streaming_complete(&before, &[1, 2, 3]);
        assert_eq!(completion(&before_transfer), []);
        let changes = completion(&with_streaming_complete(&before_transfer, &[5]));
        assert_eq!(states(&changes), [(5, MemberState::LeftRing)]);
    }

    #[test]
    fn replication_change_to_emptied_data_center_requires_force() {
        let [old, new] = ["a", "b"].map(|name| network_topology_strategy(&[(name, 1)]));
        let altered = altered_state(&["a", "b"], &old, &new);
        let left = Member { voter: false, tokens: Vec::new(), ..member(2, "b", MemberState::Left) };
        let emptied = apply(&altered, &[Change::PutMember(left)]);
        let emptied = apply(&emptied, &[Change::TransitionComplete { start_epoch: emptied.epoch }]);
        assert_eq!(completion(&emptied), []);
        let id = emptied.operations.active().next().unwrap().id;
        let force = helenus_cluster::operation_plan::resume(&emptied, id, true).unwrap();
        assert_eq!(completion(&apply(&emptied, &force)).len(), 1);
    }

    #[test]
    fn replacement_takes_over_tokens_in_one_entry() {
        use OperationPhase::{Completed, Registered, Streaming, Transition};
        let replacement = |state| Member {
            tokens: member(3, "a", state).tokens,
            replaces: Some(HostId([3; 16])),
            ..member(4, "a", state)
        };
        let registered =
            apply(&cluster(&[]), &[Change::PutMember(replacement(MemberState::Registered))]);
        assert_eq!(
            (phases(&registered), &registered.ring),
            (vec![Registered], &registered.pending_ring)
        );
        let joining = apply(&registered, &[Change::PutMember(replacement(MemberState::Joining))]);
        assert_eq!((phases(&joining), completion(&joining)), (vec![Streaming], vec![]));
        let streamed = with_streaming_complete(&joining, &[4]);
        let changes = completion(&streamed);
        assert_eq!(states(&changes), [(4, MemberState::Normal), (3, MemberState::Left)]);
        let replaced = apply(&streamed, &changes);
        assert_eq!((phases(&replaced), &replaced.ring), (vec![Transition], &joining.pending_ring));
        let placement =
            Placement::new(&replaced, replaced.schema.keyspace("ks").unwrap(), &HostId::NIL);
        assert!(placement.ranges().iter().all(|range| range.replicas.pending.is_empty()));
        helenus_cluster::operation_plan::abort(&replaced, OperationId(1)).unwrap_err();
        let start_epoch = replaced.epoch;
        assert_eq!(
            phases(&apply(&replaced, &[Change::TransitionComplete { start_epoch }])),
            [Completed]
        );
    }
}
