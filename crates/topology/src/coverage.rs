//! Safety checks for range movements: that new replicas hold all acknowledged writes, and that
//! former replicas no longer serve reads.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_common::HostId;
use helenus_storage::model::{KeyspaceId, Token};

use crate::error::{Result, TopologyError};
use helenus_cluster::state::ClusterState;
use helenus_coordinator::quorums::{quorum, stale_replicas};
use helenus_coordinator::{NodeIndex, Placement, ReplicaNode, Replicas, ReplicationFactors};
use helenus_schema::{Keyspace, KeyspaceKind};

/// The subset of a range's replicas being checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Replicas in all data centers.
    All,
    /// Replicas in one data center, checked after the global check has passed.
    DataCenter,
}

/// Returns whether `available` out of `total` replicas suffice to cover all acknowledged writes.
///
/// A majority always suffices. If the other replicas were permanently replaced, so does any set
/// that intersects every quorum (half of an even number), and any set within a data center: data
/// held only by the replaced nodes is already lost.
fn is_sufficient(
    available: usize,
    total: usize,
    scope: Scope,
    others_replaced: impl FnOnce() -> bool,
) -> bool {
    available > total / 2
        || (scope == Scope::DataCenter || available + quorum(total) > total) && others_replaced()
}

/// Returns whether `node` is down and a live member has taken over its address, as happens when a
/// node loses its data directory and rejoins.
fn is_replaced(
    placement: &Placement,
    node: &ReplicaNode,
    is_up: &impl Fn(&HostId) -> bool,
) -> bool {
    let is_replacement = |other: &ReplicaNode| {
        other.host_id != node.host_id
            && other.target.address == node.target.address
            && is_up(&other.host_id)
    };
    !is_up(&node.host_id) && placement.nodes.iter().any(is_replacement)
}

/// Checks that streaming a range from its live replicas cannot miss acknowledged writes.
///
/// Enough replicas must be up cluster-wide. With per-data-center replication, enough must also be
/// up in the local data center and in each one that loses a replica.
///
/// # Errors
///
/// Fails if too few replicas are up.
pub(crate) fn check_sources(
    placement: &Placement,
    replicas: &Replicas,
    is_up: impl Fn(&HostId) -> bool,
) -> Result<()> {
    let check = |nodes: &[&ReplicaNode], scope, location: &str| {
        let (alive, total) =
            (nodes.iter().filter(|node| is_up(&node.host_id)).count(), nodes.len());
        let others_replaced = || {
            nodes.iter().all(|node| is_up(&node.host_id) || is_replaced(placement, node, &is_up))
        };
        if total == 0 || is_sufficient(alive, total, scope, others_replaced) {
            return Ok(());
        }
        Err(TopologyError::TooFewSources { alive, total, location: location.to_owned() })
    };
    let nodes = placement.resolve_nodes(&replicas.natural);
    check(&nodes, Scope::All, "")?;
    if let ReplicationFactors::Global(_) = placement.factors {
        return Ok(());
    }
    let mut data_centers = BTreeSet::from([placement.local_data_center.as_str()]);
    data_centers.extend(
        placement.resolve_nodes(&replicas.outgoing).iter().map(|node| node.data_center.as_str()),
    );
    data_centers.into_iter().try_for_each(|data_center| {
        let local = nodes.iter().copied().filter(|node| node.data_center == data_center);
        check(
            &local.collect::<Vec<_>>(),
            Scope::DataCenter,
            &format!(" in data center {data_center}"),
        )
    })
}

/// Returns whether every replica in `after` is either an up-to-date replica in `before` or has
/// finished streaming the range.
pub(crate) fn new_replicas_have_data(
    before: &ClusterState,
    after: &ClusterState,
    has_streamed: impl Fn(&HostId) -> bool,
) -> bool {
    let local_host = HostId::NIL;
    after.schema.keyspaces().values().filter(|k| k.kind == KeyspaceKind::User).all(|keyspace| {
        let Some(old_keyspace) = before.schema.keyspace(&keyspace.name) else { return true };
        let (old, new) = (
            Placement::new(before, old_keyspace, &local_host),
            Placement::new(after, keyspace, &local_host),
        );
        old.end_tokens().chain(new.end_tokens()).all(|token| {
            let replicas = old.replicas(token);
            let (old_nodes, new_nodes) = (
                old.resolve_nodes(&replicas.natural),
                new.resolve_nodes(&new.replicas(token).natural),
            );
            let stale = stale_replicas((&old.factors, &old_nodes), (&new.factors, &new_nodes));
            let streaming_targets: Vec<NodeIndex> = replicas.streaming_targets().collect();
            let streaming_targets = old.resolve_nodes(&streaming_targets);
            new_nodes.iter().all(|replica| {
                let is_replica = |node: &&ReplicaNode| node.host_id == replica.host_id;
                old_nodes.iter().any(is_replica) && !stale.iter().any(is_replica)
                    || streaming_targets.iter().any(is_replica) && has_streamed(&replica.host_id)
            })
        })
    })
}

/// Returns, per keyspace, the inclusive token ranges that this node gains in `after` and received
/// no writes for in `before`.
///
/// Any local data in those ranges dates from an earlier ownership, and tombstones that shadow it
/// may have been purged elsewhere. If `before` is `None` or epochs were skipped, all pending ranges
/// are returned, because the node may have lost them in between.
pub fn regained_ranges(
    before: Option<&ClusterState>,
    after: &ClusterState,
    local_host: &HostId,
) -> Vec<(KeyspaceId, Vec<(Token, Token)>)> {
    if before.is_some_and(|before| before.ring_epoch == after.ring_epoch) {
        // Streaming does not restart, so data received so far must be kept.
        return Vec::new();
    }
    let before = before.filter(|before| after.epoch <= before.epoch + 1);
    let keyspaces = after.schema.keyspaces().values().filter(|k| k.kind == KeyspaceKind::User);
    let ranges = keyspaces.filter_map(|keyspace| {
        let old_keyspace =
            before.and_then(|before| Some((before, before.schema.keyspace(&keyspace.name)?)));
        let old = old_keyspace
            .map(|(before, old_keyspace)| Placement::new(before, old_keyspace, local_host));
        let new = Placement::new(after, keyspace, local_host);
        let (old_index, new_index) =
            (old.as_ref().and_then(Placement::local_index), new.local_index()?);
        let is_new = |token: i64| {
            let (old, new) = (old.as_ref().map(|old| old.replicas(token)), new.replicas(token));
            let mut write_targets =
                old.into_iter().flat_map(|old| old.natural.iter().chain(&old.pending));
            new.pending.contains(&new_index)
                && !new.former.contains(&new_index)
                && !write_targets.any(|number| Some(*number) == old_index)
        };
        let old_end_tokens = old.iter().flat_map(Placement::end_tokens);
        let ends: BTreeSet<i64> =
            old_end_tokens.chain(new.end_tokens()).chain([i64::MAX]).collect();
        let mut tokens: Vec<(Token, Token)> = Vec::new();
        let mut start = i64::MIN;
        for end in ends {
            if is_new(end) {
                tokens.push((Token(start), Token(end)));
            }
            start = end.saturating_add(1);
        }
        (!tokens.is_empty()).then_some((keyspace.id, tokens))
    });
    ranges.collect()
}

/// Returns whether enough previous replicas have observed the ownership change that no read planned
/// on the old ring can succeed.
///
/// This requires enough of each range's replicas (also in each affected data center, if replication
/// is per data center) and all live former replicas. An unreachable former replica keeps serving
/// its own reads at ONE until it reconnects to a peer.
pub(crate) fn is_transition_complete(
    state: &ClusterState,
    has_acknowledged: impl Fn(&HostId) -> bool,
    is_up: impl Fn(&HostId) -> bool,
) -> bool {
    let Some(before) = state.before_transition() else { return true };
    if before.ring.members().iter().all(|member| has_acknowledged(&member.host_id)) {
        return true;
    }
    let local_host = HostId::NIL;
    // A keyspace without tables is never read.
    let is_readable = |k: &&Arc<Keyspace>| k.kind == KeyspaceKind::User && !k.tables.is_empty();
    state.schema.keyspaces().values().filter(is_readable).all(|keyspace| {
        let old = Placement::new(&before, keyspace, &local_host);
        let new = Placement::new(state, keyspace, &local_host);
        let nodes = |numbers: &[NodeIndex]| old.resolve_nodes(numbers);
        let enough_acknowledged = |nodes: &[&ReplicaNode], scope| {
            let unacknowledged = || nodes.iter().filter(|node| !has_acknowledged(&node.host_id));
            let others_replaced = || unacknowledged().all(|node| is_replaced(&new, node, &is_up));
            is_sufficient(
                nodes.len() - unacknowledged().count(),
                nodes.len(),
                scope,
                others_replaced,
            )
        };
        old.end_tokens().chain(new.end_tokens()).all(|token| {
            let (old_replicas, new_replicas) = (old.replicas(token), new.replicas(token));
            let replica_set = |replicas: &Replicas| replicas.natural.iter().copied().collect();
            let (old_set, new_set): (BTreeSet<NodeIndex>, BTreeSet<NodeIndex>) =
                (replica_set(old_replicas), replica_set(new_replicas));
            if old_set == new_set {
                return true;
            }
            let old_nodes = nodes(&old_replicas.natural);
            let changed_replicas: Vec<NodeIndex> =
                old_set.symmetric_difference(&new_set).copied().collect();
            let changed_replicas = nodes(&changed_replicas);
            let has_changed =
                |data_center: &&str| changed_replicas.iter().any(|n| n.data_center == *data_center);
            let data_centers: BTreeSet<&str> = match &old.factors {
                ReplicationFactors::Global(_) => BTreeSet::new(),
                ReplicationFactors::PerDataCenter(_) => {
                    let data_center_names = old_nodes.iter().map(|node| node.data_center.as_str());
                    data_center_names.filter(has_changed).collect()
                }
            };
            let in_data_center = |data_center: &str| -> Vec<&ReplicaNode> {
                old_nodes.iter().copied().filter(|node| node.data_center == data_center).collect()
            };
            enough_acknowledged(&old_nodes, Scope::All)
                && data_centers.into_iter().all(|data_center| {
                    enough_acknowledged(&in_data_center(data_center), Scope::DataCenter)
                })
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
    use helenus_cluster::fixtures::{
        altered_state, member, network_topology_strategy, simple_strategy, state,
    };
    use helenus_cluster::members::MemberState;

    type Replication = std::collections::BTreeMap<String, String>;

    fn altered_placement(
        data_centers: &[&str],
        before: &Replication,
        after: &Replication,
    ) -> Placement {
        let state = altered_state(data_centers, before, after);
        Placement::new(&state, state.schema.keyspace("ks").unwrap(), &HostId([1; 16]))
    }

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
        let next_state = apply(&after, Change::FeatureLevel(7)).unwrap();
        assert!((1..=3).all(|local_host| {
            regained_ranges(Some(&after), &next_state, &HostId([local_host; 16])).is_empty()
        }));
        // After skipping epochs through a snapshot, the node keeps the data it has streamed.
        let after_snapshot = after
            .with_changes(after.epoch + 9, ProposalId([2; 16]), &[Change::FeatureLevel(7)])
            .unwrap();
        assert!((1..=3).all(|local_host| {
            regained_ranges(Some(&after), &after_snapshot, &HostId([local_host; 16])).is_empty()
        }));
        // Regained ranges previously belonged to the leaving node.
        let tokens = |local_host: u8| {
            let ranges = regained_ranges(Some(&before), &after, &HostId([local_host; 16]));
            ranges.into_iter().flat_map(|(_, tokens)| tokens).collect::<Vec<_>>()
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
    fn streaming_requires_global_and_local_majority() {
        let data_centers = ["a", "a", "a", "b", "b", "b"];
        let both_dcs = network_topology_strategy(&[("a", 3), ("b", 3)]);
        let placement = altered_placement(&data_centers, &both_dcs, &both_dcs);
        let replicas = placement.replicas(7);
        let host = |number: &NodeIndex| placement.node(*number).unwrap().host_id;
        let check = |up: &[NodeIndex]| {
            let up: Vec<HostId> = up.iter().map(host).collect();
            check_sources(&placement, replicas, |host| up.contains(host)).is_ok()
        };
        assert!(check(&[0, 1, 2, 3, 4, 5]) && check(&[0, 1, 3, 4]) && check(&[0, 1, 2, 3]));
        // A LOCAL_QUORUM write may exist only on the local replicas that are down.
        assert!(!check(&[0, 3, 4, 5]));
        assert!(!check(&[0, 1, 2]));
    }

    #[test]
    fn streaming_does_not_wait_for_replaced_node() {
        // The last node takes over the second node's address.
        let can_stream = |replication: &Replication, data_centers: &[&str], up: &[u8]| {
            let mut members: Vec<_> = (1..)
                .zip(data_centers)
                .map(|(number, data_center)| member(number, data_center, MemberState::Normal))
                .collect();
            let address = members[1].internode_address;
            members.last_mut().unwrap().internode_address = address;
            members.last_mut().unwrap().state = MemberState::Joining;
            let state = state(replication, members);
            let placement =
                Placement::new(&state, state.schema.keyspace("ks").unwrap(), &HostId([3; 16]));
            let is_up = |host: &HostId| up.contains(&host.0[0]);
            let mut ranges = placement.ranges().into_iter();
            ranges.all(|range| check_sources(&placement, &range.replicas, is_up).is_ok())
        };
        let single_dc = ["a", "a", "a"];
        assert!(can_stream(&simple_strategy(2), &single_dc, &[1, 3]));
        assert!(!can_stream(&simple_strategy(1), &single_dc, &[1, 3]), "the only replica is lost");
        assert!(!can_stream(&simple_strategy(2), &single_dc, &[1]), "the replacement is down too");
        let one_per_dc = network_topology_strategy(&[("a", 1), ("b", 1)]);
        assert!(can_stream(&one_per_dc, &["a", "b", "b"], &[1, 3]));
        assert!(!can_stream(&one_per_dc, &["a", "b", "b"], &[3]));
    }
}
