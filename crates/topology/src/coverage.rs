//! Safety checks for range movements: that new replicas hold all acknowledged writes, and that
//! former replicas no longer serve reads.

use std::collections::BTreeSet;

use helenus_gossip::HostId;
use helenus_storage::model::{KeyspaceId, Token, TokenRanges};

use helenus_cluster::checkpoint::{CheckpointKey, split_tokens};
use helenus_cluster::placement::{
    NodeIndex, Placement, ReplicaNode, Replicas, ReplicationFactors, SharedPlacements,
};
use helenus_cluster::quorums::{quorum, stale_replicas};
use helenus_cluster::state::ClusterState;

/// Returns whether every replica in `after` is either an up-to-date replica in `before` or has
/// finished streaming the range. A receiver that may have streamed from the giver alone must displace
/// that replica and no other.
///
/// The suspended members in `skipped` are exempt. But a replica gives up a range only if every
/// quorum of the new replicas includes one that has the data.
pub(crate) fn new_replicas_have_data(
    before: &ClusterState,
    after: &ClusterState,
    skipped: &BTreeSet<HostId>,
) -> bool {
    let local_host = HostId::NIL;
    after.user_keyspaces().all(|keyspace| {
        let Some(old_keyspace) = before.schema.keyspace(&keyspace.name) else { return true };
        let old = Placement::new(before, old_keyspace, &local_host);
        let new = Placement::new(after, keyspace, &local_host);
        old.end_tokens().chain(new.end_tokens()).all(|token| {
            let replicas = old.replicas(token);
            let old_nodes = old.resolve_nodes(&replicas.natural);
            let new_nodes = new.resolve_nodes(&new.replicas(token).natural);
            let remains = |index: &NodeIndex| {
                let host = old.node(*index).map(|node| node.host_id);
                new_nodes.iter().any(|node| Some(node.host_id) == host)
            };
            if let Some(handoff) = replicas.handoff.filter(|handoff| remains(&handoff.receiver))
                && replicas.natural.iter().any(|index| remains(index) == (*index == handoff.giver))
            {
                return false;
            }
            let stale = stale_replicas((&old.factors, &old_nodes), (&new.factors, &new_nodes));
            let streaming_targets: Vec<NodeIndex> = replicas.streaming_targets().collect();
            let streaming_targets = old.resolve_nodes(&streaming_targets);
            let mut skipped_nodes = old.resolve_nodes(&replicas.suspended);
            skipped_nodes.retain(|node| skipped.contains(&node.host_id));
            let lacks_data = |node: &&&ReplicaNode| {
                skipped_nodes.iter().any(|other| other.host_id == node.host_id)
                    || before
                        .skipped_since(node.host_id, 0)
                        .any(|ranges| ranges.keyspace == keyspace.id)
            };
            let mut givers = replicas
                .natural
                .iter()
                .filter(|index| !remains(index))
                .filter_map(|index| old.node(*index));
            if givers.any(|giver| !before.members.is_being_removed(&giver.host_id))
                && new_nodes.iter().filter(lacks_data).count() >= quorum(new_nodes.len())
            {
                return false;
            }
            new_nodes.iter().all(|replica| {
                let is_replica = |node: &&ReplicaNode| node.host_id == replica.host_id;
                old_nodes.iter().any(is_replica) && !stale.iter().any(is_replica)
                    || streaming_targets.iter().any(is_replica)
                        && before.has_finished_streaming(&replica.host_id)
                    || skipped_nodes.iter().any(is_replica)
            })
        })
    })
}

/// Returns, per keyspace, the inclusive token ranges that this node gains in `after` and received
/// no writes for in `before`.
///
/// Any local data in those ranges dates from an earlier ownership, and tombstones that shadow it
/// may have been purged elsewhere. If `before` is `None` or epochs were skipped, all pending ranges
/// without a checkpoint are returned, because the node may have lost them in between.
pub fn regained_ranges(
    before: Option<&ClusterState>,
    after: &ClusterState,
    local_host: &HostId,
) -> Vec<(KeyspaceId, TokenRanges)> {
    if before.is_some_and(|before| before.ring_epoch == after.ring_epoch) {
        // Streaming does not restart, so data received so far must be kept.
        return Vec::new();
    }
    let before = before.filter(|before| after.epoch <= before.epoch + 1);
    let mut old_placements = before.map(|before| SharedPlacements::new(before, *local_host));
    let mut new_placements = SharedPlacements::new(after, *local_host);
    let ranges = after.user_keyspaces().filter_map(|keyspace| {
        let old_keyspace = before.and_then(|before| before.schema.keyspace(&keyspace.name));
        let old = old_keyspace.and_then(|keyspace| Some(old_placements.as_mut()?.get(keyspace)));
        let new = new_placements.get(keyspace);
        let old_index = old.as_deref().and_then(Placement::local_index);
        let new_index = new.local_index()?;
        let key = CheckpointKey { keyspace: keyspace.id, host: *local_host, rebuild: None };
        let is_new = |token: i64| {
            let old = old.as_ref().map(|old| old.replicas(token));
            let new = new.replicas(token);
            let mut write_targets =
                old.into_iter().flat_map(|old| old.natural.iter().chain(&old.pending));
            new.pending.contains(&new_index)
                && !new.former.contains(&new_index)
                // Without a replica to stream from, the local data may be the only copy.
                && !new.natural.is_empty()
                && !after.checkpoints.contains(&key, Token(token))
                && !write_targets.any(|number| Some(*number) == old_index)
        };
        let old_end_tokens = old.iter().flat_map(|old| old.end_tokens());
        let ends = old_end_tokens.chain(new.end_tokens()).chain(after.checkpoints.end_tokens(&key));
        let tokens: TokenRanges = split_tokens(ends).filter(|(_, last)| is_new(last.0)).collect();
        (!tokens.is_empty()).then_some((keyspace.id, tokens))
    });
    ranges.collect()
}

/// Returns whether enough previous replicas have observed the ownership change that no read planned
/// on the old ring can succeed.
///
/// This requires a majority of each range's replicas (also in each affected data center, if
/// replication is per data center) and all live former replicas. An unreachable former replica keeps
/// serving its own reads at ONE until it reconnects to a peer.
///
/// Half of an even number of replicas suffices if the others are down, since it intersects every
/// quorum.
///
/// A member that is down while an operation is forced is presumed to serve no reads. A removed member
/// cannot acknowledge but may be running, so it must not form a quorum with others that have not.
pub(crate) fn is_transition_complete(
    state: &ClusterState,
    has_acknowledged: impl Fn(&HostId) -> bool,
    is_up: impl Fn(&HostId) -> bool,
) -> bool {
    let Some(before) = state.before_transition() else { return true };
    let is_forced = state.operations.active().any(|operation| operation.is_forced);
    let may_serve_old_ring = |host: &HostId| !has_acknowledged(host) && (is_up(host) || !is_forced);
    let intersects_quorums = |nodes: &[&ReplicaNode], factor: usize| {
        let confirmed = nodes.iter().filter(|node| has_acknowledged(&node.host_id)).count();
        confirmed + quorum(factor) > factor
            && nodes.iter().all(|node| has_acknowledged(&node.host_id) || !is_up(&node.host_id))
    };
    let has_acknowledged = |host: &HostId| {
        has_acknowledged(host)
            || state.members.has_left(host)
            || !is_up(host) && (is_forced || state.members.is_being_removed(host))
    };
    if before.ring.members().iter().all(|member| has_acknowledged(&member.host_id)) {
        return true;
    }
    let local_host = HostId::NIL;
    // A keyspace without tables is never read.
    state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty()).all(|keyspace| {
        let old = Placement::new(&before, keyspace, &local_host);
        let new = Placement::new(state, keyspace, &local_host);
        let nodes = |numbers: &[NodeIndex]| old.resolve_nodes(numbers);
        let enough_acknowledged = |nodes: &[&ReplicaNode], factor: usize| {
            let acknowledged = nodes.iter().filter(|node| has_acknowledged(&node.host_id));
            let acknowledged = acknowledged.count();
            let unaware = nodes.iter().filter(|node| may_serve_old_ring(&node.host_id)).count();
            acknowledged == nodes.len()
                || acknowledged > nodes.len() / 2 && unaware <= nodes.len() / 2
                || intersects_quorums(nodes, factor)
        };
        old.end_tokens().chain(new.end_tokens()).all(|token| {
            let old_replicas = old.replicas(token);
            let new_replicas = new.replicas(token);
            let replica_set = |replicas: &Replicas| replicas.natural.iter().copied().collect();
            let old_set: BTreeSet<NodeIndex> = replica_set(old_replicas);
            let new_set: BTreeSet<NodeIndex> = replica_set(new_replicas);
            if old_set == new_set {
                return true;
            }
            let old_nodes = nodes(&old_replicas.natural);
            let changed_replicas: Vec<NodeIndex> =
                old_set.symmetric_difference(&new_set).copied().collect();
            let changed_replicas = nodes(&changed_replicas);
            let mut data_centers = match &old.factors {
                ReplicationFactors::Global(_) => Vec::new(),
                ReplicationFactors::PerDataCenter(factors) => Vec::from_iter(factors),
            };
            data_centers
                .retain(|(name, _)| changed_replicas.iter().any(|n| n.data_center == **name));
            let in_data_center = |data_center: &str| -> Vec<&ReplicaNode> {
                old_nodes.iter().copied().filter(|node| node.data_center == data_center).collect()
            };
            enough_acknowledged(&old_nodes, old.factors.total())
                && data_centers
                    .into_iter()
                    .all(|(name, factor)| enough_acknowledged(&in_data_center(name), *factor))
                && nodes(&new_replicas.former)
                    .iter()
                    .all(|node| has_acknowledged(&node.host_id) || !is_up(&node.host_id))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_cluster::change::Change;
    use helenus_cluster::change::ProposalId;
    use helenus_cluster::checkpoint::StreamingCheckpoint;
    use helenus_cluster::fixtures::{member, network_topology_strategy, simple_strategy, state};
    use helenus_cluster::members::{Member, MemberState};

    #[test]
    fn regained_range_is_reported_once() {
        let member = |number, state| Change::PutMember(member(number, "a", state));
        let apply = |state: &ClusterState, change| {
            state.with_changes(state.epoch + 1, ProposalId([2; 16]), &[change])
        };
        let members = (1..=3)
            .map(|number| helenus_cluster::fixtures::member(number, "a", MemberState::Normal));
        let before = state(&simple_strategy(1), members.collect());
        let after = apply(&before, member(2, MemberState::Leaving)).unwrap();
        let regained_count: usize = [1, 2, 3]
            .map(|local_host| {
                regained_ranges(Some(&before), &after, &HostId([local_host; 16])).len()
            })
            .iter()
            .sum();
        assert!(
            regained_count > 0
                && regained_ranges(Some(&before), &after, &HostId([2; 16])).is_empty()
        );
        let next_state = apply(&after, Change::FeatureLevel(7, None)).unwrap();
        assert!((1..=3).all(|local_host| {
            regained_ranges(Some(&after), &next_state, &HostId([local_host; 16])).is_empty()
        }));
        // After skipping epochs through a snapshot, the node keeps the data it has streamed.
        let after_snapshot = after
            .with_changes(after.epoch + 9, ProposalId([2; 16]), &[Change::FeatureLevel(7, None)])
            .unwrap();
        assert!((1..=3).all(|local_host| {
            regained_ranges(Some(&after), &after_snapshot, &HostId([local_host; 16])).is_empty()
        }));
        // Regained ranges previously belonged to the leaving node.
        let tokens = |local_host: u8| {
            let ranges = regained_ranges(Some(&before), &after, &HostId([local_host; 16]));
            ranges.into_iter().flat_map(|(_, tokens)| tokens.to_vec()).collect::<Vec<_>>()
        };
        let old = Placement::new(&before, before.schema.keyspace("ks").unwrap(), &HostId([1; 16]));
        for local_host in [1, 3] {
            for (first, last) in tokens(local_host) {
                for token in [first.0, last.0] {
                    assert_eq!(
                        old.replicas(token).natural,
                        [1],
                        "node {local_host}, token {token}"
                    );
                }
            }
        }
    }

    #[test]
    fn range_without_replicas_keeps_its_data_when_regained() {
        let members = (1..=2).map(|number| member(number, "a", MemberState::Normal));
        let before = state(&network_topology_strategy(&[("b", 1)]), members.collect());
        let keyspace = before.schema.keyspace("ks").unwrap();
        let replication = network_topology_strategy(&[("a", 2)]);
        let altered = helenus_schema::Change::PutKeyspace(helenus_schema::KeyspaceDefinition {
            id: keyspace.id,
            name: keyspace.name.clone(),
            kind: keyspace.kind,
            options: helenus_schema::KeyspaceOptions::new(replication, true),
        });
        let after = before.with_changes(2, ProposalId([2; 16]), &[altered.into()]).unwrap();
        assert_eq!(after.ring_epoch, 2);
        assert!(regained_ranges(Some(&before), &after, &HostId([1; 16])).is_empty());
    }

    #[test]
    fn checkpoint_lasts_while_the_replicas_of_its_range_are_unchanged() {
        use MemberState::{Joining, Left, Normal};
        let member =
            |number, state, token| Member { tokens: vec![token], ..member(number, "a", state) };
        let apply = |state: &ClusterState, change| {
            state.with_changes(state.epoch + 1, ProposalId([2; 16]), &[change]).unwrap()
        };
        let members = vec![member(1, Normal, 0), member(2, Normal, 100), member(3, Joining, 50)];
        let joining = state(&simple_strategy(1), members);
        let host = HostId([3; 16]);
        let keyspace = joining.schema.keyspace("ks").unwrap().id;
        let key = CheckpointKey { keyspace, host, rebuild: None };
        // The ranges that a restart after an unapplied ring change removes.
        let removed = |state: &ClusterState| -> Vec<(i64, i64)> {
            let state = ClusterState::decode(&state.encode(), state.epoch).unwrap();
            let tokens =
                regained_ranges(None, &state, &host).into_iter().flat_map(|(_, t)| t.to_vec());
            tokens.map(|(first, last)| (first.0, last.0)).collect()
        };
        assert_eq!(removed(&joining), [(1, 50)]);
        let checkpoint = StreamingCheckpoint { key, tokens: vec![(Token(1), Token(40))] };
        let streamed = apply(&joining, Change::RangesStreamed(checkpoint));
        assert_eq!(removed(&streamed), [(41, 50)]);
        // Another node takes part of the range and is aborted. Writes to that part were missed.
        let overlapping = apply(&streamed, Change::PutMember(member(4, Joining, 10)));
        assert_eq!(removed(&overlapping), [(41, 50)]);
        let aborted = apply(&overlapping, Change::PutMember(member(4, Left, 10)));
        assert_eq!(removed(&aborted), [(1, 10), (41, 50)]);
    }
}
