//! Decides when a range movement can complete.
//!
//! Every resulting replica must already be a replica or have finished streaming. Concurrent
//! movements stream for the ring that results from all of them. Completing one alone may yield a
//! different ring, with replicas that have no data; such movements complete together or in another
//! order. Nothing completes during an ownership transition.

use std::sync::Arc;

use crate::coverage::new_replicas_have_data;
use crate::error::Result;
use helenus_cluster::change::Change;
use helenus_cluster::change::ProposalId;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::transition_member;
use helenus_cluster::state::ClusterState;
use helenus_common::HostId;

/// Returns the changes that complete this node's movement or, on the metadata leader, a replication
/// change. Empty while streaming is outstanding.
pub(crate) fn completion_changes(
    state: &ClusterState,
    local_host: &HostId,
    is_leader: bool,
) -> Result<Vec<Change>> {
    if state.transition.is_some() {
        return Ok(Vec::new());
    }
    let has_left_ring = |member: &&Arc<Member>| member.state == MemberState::LeftRing;
    let local_member = state.members.get(local_host);
    if let Some(departing_member) = local_member.filter(has_left_ring) {
        // The node owns no ranges, and no peer still treats it as a replica.
        let left_member = transition_member(state, departing_member, MemberState::Left);
        return Ok(left_member.ok().map(Change::PutMember).into_iter().collect());
    }
    let local_change = local_member.and_then(|member| member_completion(state, member));
    let keyspace_completions = || {
        state
            .previous_replication
            .keys()
            .map(|keyspace| Change::ReplicationChangeComplete { keyspace: *keyspace })
    };
    let mut candidates: Vec<Change> = local_change.into_iter().collect();
    if is_leader {
        candidates.extend(keyspace_completions());
    }
    if candidates.is_empty() {
        return Ok(candidates);
    }
    for change in candidates {
        let single_change = vec![change];
        if can_complete(state, &single_change)? {
            return Ok(single_change);
        }
    }
    let members = state.members.active().filter_map(|member| member_completion(state, member));
    let all_changes: Vec<Change> = members.chain(keyspace_completions()).collect();
    Ok(if can_complete(state, &all_changes)? { all_changes } else { Vec::new() })
}

/// Returns the change that completes a member's movement, or `None` if it has none or may not leave
/// yet.
fn member_completion(state: &ClusterState, member: &Member) -> Option<Change> {
    let next_state = match member.state {
        MemberState::Joining => MemberState::Normal,
        // Leaving earlier would lose its batchlog and hints.
        MemberState::Leaving if state.has_finished_streaming(&member.host_id) => {
            MemberState::LeftRing
        }
        _ => return None,
    };
    transition_member(state, member, next_state).ok().map(Change::PutMember)
}

fn can_complete(state: &ClusterState, changes: &[Change]) -> Result<bool> {
    let next_state = state
        .with_changes(state.epoch + 1, ProposalId([0; 16]), changes)
        .map_err(MetadataError::State)?;
    Ok(new_replicas_have_data(state, &next_state, |host| state.has_finished_streaming(host)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_cluster::fixtures::{member, simple_strategy, state};

    const LOCAL: u8 = 4;

    fn apply(state: &ClusterState, changes: &[Change]) -> ClusterState {
        state.with_changes(state.epoch + 1, ProposalId([2; 16]), changes).unwrap()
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

    fn states(changes: &[Change]) -> Vec<(u8, MemberState)> {
        let state = |change: &Change| match change {
            Change::PutMember(member) => (member.host_id.0[0], member.state),
            other => panic!("{other:?}"),
        };
        changes.iter().map(state).collect()
    }

    #[test]
    fn joining_node_becomes_normal_after_streaming() {
        let cluster = cluster(&[(LOCAL, MemberState::Joining)]);
        assert_eq!(completion_changes(&cluster, &HostId([LOCAL; 16]), true).unwrap(), []);
        let cluster = with_streaming_complete(&cluster, &[LOCAL]);
        let changes = completion_changes(&cluster, &HostId([LOCAL; 16]), false).unwrap();
        assert_eq!(states(&changes), [(LOCAL, MemberState::Normal)]);
        assert_eq!(completion_changes(&cluster, &HostId([1; 16]), true).unwrap(), []);
    }

    #[test]
    fn concurrent_joins_never_create_replica_without_data() {
        let joining = [(LOCAL, MemberState::Joining), (5, MemberState::Joining)];
        let before = cluster(&joining);
        // Completing alone, node 5 would own ranges that only node 4 is streaming.
        let one_streamed = with_streaming_complete(&before, &[5]);
        assert_eq!(completion_changes(&one_streamed, &HostId([5; 16]), false).unwrap(), []);
        let all_streamed = with_streaming_complete(&before, &[LOCAL, 5]);
        let changes = completion_changes(&all_streamed, &HostId([5; 16]), false).unwrap();
        let expected = [(LOCAL, MemberState::Normal), (5, MemberState::Normal)];
        assert_eq!(states(&changes), expected);
    }

    #[test]
    fn leaving_node_waits_for_joining_successor() {
        let before = cluster(&[(LOCAL, MemberState::Joining), (5, MemberState::Leaving)]);
        // Without the joining node, the ranges would move to a node that has not streamed them.
        let all_streamed = with_streaming_complete(&before, &[1, 2, 3, LOCAL, 5]);
        let after_leave_only = apply(
            &all_streamed,
            &[member_completion(
                &all_streamed,
                all_streamed.members.get(&HostId([5; 16])).unwrap(),
            )
            .unwrap()],
        );
        assert!(!new_replicas_have_data(&all_streamed, &after_leave_only, |_| true));
        let changes = completion_changes(&all_streamed, &HostId([5; 16]), false).unwrap();
        assert_eq!(states(&changes), [(LOCAL, MemberState::Normal), (5, MemberState::LeftRing)]);
    }

    /// Models `decommission --force`.
    #[test]
    fn node_can_leave_below_replication_factor() {
        let member = |number, state| member(number, "a", state);
        let (normal, leaving) = (MemberState::Normal, MemberState::Leaving);
        let members = vec![member(1, normal), member(2, normal), member(3, leaving)];
        let before = state(&simple_strategy(3), members);
        assert_eq!(completion_changes(&before, &HostId([3; 16]), false).unwrap(), []);
        // The remaining nodes have all data only after streaming.
        let streamed = with_streaming_complete(&before, &[1, 2, 3]);
        let changes = completion_changes(&streamed, &HostId([3; 16]), false).unwrap();
        assert_eq!(states(&changes), [(3, MemberState::LeftRing)]);
    }

    #[test]
    fn leaving_node_waits_for_batchlog_and_hint_transfer() {
        let before = cluster(&[(5, MemberState::Leaving)]);
        let before_transfer = with_streaming_complete(&before, &[1, 2, 3]);
        assert_eq!(completion_changes(&before_transfer, &HostId([5; 16]), true).unwrap(), []);
        let transferred = with_streaming_complete(&before_transfer, &[5]);
        let changes = completion_changes(&transferred, &HostId([5; 16]), false).unwrap();
        assert_eq!(states(&changes), [(5, MemberState::LeftRing)]);
        // It leaves only after the ownership transition completes.
        let left_ring = apply(&transferred, &changes);
        let start_epoch = left_ring.epoch;
        assert_eq!(completion_changes(&left_ring, &HostId([5; 16]), true).unwrap(), []);
        let transition_complete = apply(&left_ring, &[Change::TransitionComplete { start_epoch }]);
        let final_changes =
            completion_changes(&transition_complete, &HostId([5; 16]), false).unwrap();
        assert_eq!(states(&final_changes), [(5, MemberState::Left)]);
    }
}
