//! Safety checks for range movements: that new replicas hold all acknowledged writes, and that
//! former replicas no longer serve reads.

use std::collections::BTreeSet;

use helenus_gossip::HostId;

use helenus_cluster::placement::{NodeIndex, Placement, ReplicaNode, Replicas, ReplicationFactors};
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
    debug_assert!(before.transition.is_none(), "ownership does not change during a transition");
    after.user_keyspaces().all(|keyspace| {
        let Some(old_keyspace) = before.schema.keyspace(&keyspace.name) else { return true };
        let old = Placement::new(before, old_keyspace, &HostId::NIL);
        let new = Placement::new(after, keyspace, &HostId::NIL);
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
            let giver_indexes = replicas.natural.iter().filter(|index| !remains(index));
            let mut givers = giver_indexes.filter_map(|index| old.node(*index));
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
    // A keyspace without tables is never read.
    state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty()).all(|keyspace| {
        let old = Placement::new(&before, keyspace, &HostId::NIL);
        let new = Placement::new(state, keyspace, &HostId::NIL);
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
            debug_assert!(
                new_replicas.former.iter().all(|node| old_set.contains(node)),
                "both placements number the previous replicas alike"
            );
            if old_set == new_set {
                return true;
            }
            let old_nodes = nodes(&old_replicas.natural);
            let changed_replicas: Vec<NodeIndex> =
                old_set.symmetric_difference(&new_set).copied().collect();
            let changed_replicas = nodes(&changed_replicas);
            let is_data_center_covered = |(name, factor): (&String, &usize)| {
                let mut local = old_nodes.clone();
                local.retain(|node| node.data_center == *name);
                !changed_replicas.iter().any(|node| node.data_center == *name)
                    || enough_acknowledged(&local, *factor)
            };
            let is_settled =
                |node: &ReplicaNode| has_acknowledged(&node.host_id) || !is_up(&node.host_id);
            enough_acknowledged(&old_nodes, old.factors.total())
                && match &old.factors {
                    ReplicationFactors::Global(_) => true,
                    ReplicationFactors::PerDataCenter(factors) => {
                        factors.iter().all(is_data_center_covered)
                    }
                }
                && nodes(&new_replicas.former).into_iter().all(is_settled)
        })
    })
}
