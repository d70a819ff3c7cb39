//! Quorum intersection: which replicas are certain to hold an acknowledged write.

use std::collections::BTreeSet;

use crate::replica_node::{ReplicaNode, ReplicationFactors};

/// Returns the size of a majority of `factor` replicas.
#[inline]
pub fn quorum(factor: usize) -> usize {
    factor / 2 + 1
}

/// A quorum size and the replicas it is drawn from.
type Quorum<'a> = (usize, Vec<&'a ReplicaNode>);

/// Returns the global quorum and the quorum of `data_center`.
fn quorums<'a>(
    (factors, replicas): (&ReplicationFactors, &[&'a ReplicaNode]),
    data_center: &str,
) -> (Quorum<'a>, Option<Quorum<'a>>) {
    let global = (quorum(factors.total()), replicas.to_vec());
    let local = match factors {
        ReplicationFactors::Global(_) => Some(global.clone()),
        ReplicationFactors::PerDataCenter(factors) => {
            let factor = factors.get(data_center).copied().filter(|factor| *factor > 0);
            let local = replicas.iter().copied().filter(|node| node.data_center == data_center);
            factor.map(|factor| (quorum(factor), local.collect()))
        }
    };
    (global, local)
}

/// Returns the replicas that survive a topology or replication change but must first stream from
/// their peers.
///
/// After the change, every write acknowledged by a quorum must again be on a quorum, both globally
/// and in each data center. New replicas have all data by the time they join.
pub fn stale_replicas<'a>(
    before: (&ReplicationFactors, &[&ReplicaNode]),
    after: (&ReplicationFactors, &[&'a ReplicaNode]),
) -> Vec<&'a ReplicaNode> {
    let contains = |nodes: &[&ReplicaNode], node: &ReplicaNode| {
        nodes.iter().any(|candidate| candidate.host_id == node.host_id)
    };
    // In the worst case, every removed replica was among those that have the write.
    let preserves_quorum = |(write_quorum, write_nodes): &Quorum<'_>,
                            (read_quorum, read_nodes): &Quorum<'_>| {
        let added = read_nodes.iter().filter(|node| !contains(before.1, node)).count();
        let removed = write_nodes.iter().filter(|node| !contains(read_nodes, node)).count();
        write_quorum + added >= read_quorum + removed
    };
    let all = before.1.iter().chain(after.1);
    let data_centers: BTreeSet<&str> = all.map(|node| node.data_center.as_str()).collect();
    let needs_catch_up = |data_center: &&str| {
        let (all, local) = quorums(before, data_center);
        let (all_after, local_after) = quorums(after, data_center);
        let preserves_local_quorum = match (&local, &local_after) {
            (Some(local), Some(local_after)) => preserves_quorum(local, local_after),
            // The local quorum is unusable before or after the change, so there is nothing to
            // preserve.
            _ => true,
        };
        !preserves_quorum(&all, &all_after) || !preserves_local_quorum
    };
    let data_centers: BTreeSet<&str> = data_centers.into_iter().filter(needs_catch_up).collect();
    let is_stale = |node: &&&ReplicaNode| {
        let is_affected = match after.0 {
            // Any replica may be queried from any data center.
            ReplicationFactors::Global(_) => !data_centers.is_empty(),
            ReplicationFactors::PerDataCenter(_) => {
                data_centers.contains(node.data_center.as_str())
            }
        };
        is_affected && contains(before.1, node)
    };
    after.1.iter().filter(is_stale).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{altered_state, network_topology_strategy, simple_strategy};
    use crate::placement::Placement;
    use cql_lite::wire::Consistency;
    use helenus_gossip::HostId;

    type Replication = std::collections::BTreeMap<String, String>;

    fn altered_placement(
        data_centers: &[&str],
        before: &Replication,
        after: &Replication,
    ) -> Placement {
        let state = altered_state(data_centers, before, after);
        Placement::new(&state, state.schema.keyspace("ks").unwrap(), &HostId([1; 16]))
    }

    /// Returns whether any remaining replica must stream first.
    fn needs_catch_up(data_centers: &[&str], before: &Replication, after: &Replication) -> bool {
        let placement = altered_placement(data_centers, before, after);
        placement.ranges().iter().any(|range| !range.replicas.catching_up.is_empty())
    }

    #[test]
    fn remaining_replicas_stream_if_quorums_may_not_intersect() {
        let single_dc = ["a"; 5];
        for (before, after, expected) in
            [(3, 2, true), (3, 1, true), (2, 1, false), (5, 4, true), (4, 3, false), (1, 3, false)]
        {
            let actual =
                needs_catch_up(&single_dc, &simple_strategy(before), &simple_strategy(after));
            assert_eq!(actual, expected, "{before} to {after}");
        }
        let both_dcs = network_topology_strategy(&[("a", 3), ("b", 3)]);
        let data_centers = ["a", "a", "a", "b", "b", "b"];
        assert!(needs_catch_up(&data_centers, &both_dcs, &network_topology_strategy(&[("a", 3)])));
        assert!(needs_catch_up(
            &data_centers,
            &both_dcs,
            &network_topology_strategy(&[("a", 1), ("b", 3)])
        ));
        // Replicas in the other data center are unaffected.
        let reduced_placement = altered_placement(
            &data_centers,
            &both_dcs,
            &network_topology_strategy(&[("a", 3), ("b", 2)]),
        );
        let catching_up = reduced_placement
            .ranges()
            .into_iter()
            .flat_map(|range| range.replicas.catching_up.clone());
        assert_eq!(catching_up.collect::<BTreeSet<_>>(), BTreeSet::from([3, 4, 5]));
        assert!(!needs_catch_up(&data_centers, &network_topology_strategy(&[("a", 3)]), &both_dcs));
        assert!(!needs_catch_up(
            &single_dc,
            &simple_strategy(3),
            &network_topology_strategy(&[("a", 3)])
        ));
    }

    #[test]
    fn writes_reach_quorum_of_pending_replication() {
        let block_for = |before, after, consistency| {
            let placement =
                altered_placement(&["a"; 5], &simple_strategy(before), &simple_strategy(after));
            let replicas = placement.replicas(7);
            placement.block_for_write(consistency, replicas, &replicas.natural).total()
        };
        assert_eq!(block_for(3, 1, Consistency::Quorum), 3);
        assert_eq!(block_for(5, 3, Consistency::Quorum), 4);
        assert_eq!(block_for(3, 3, Consistency::Quorum), 2);
        assert_eq!(block_for(3, 1, Consistency::One), 1);
        // Capped at the replica count when the new replication factor cannot reach a quorum.
        let placement = altered_placement(&["a"; 2], &simple_strategy(2), &simple_strategy(5));
        let replicas = placement.replicas(7);
        let block_for = placement.block_for_write(Consistency::Quorum, replicas, &replicas.natural);
        assert_eq!(block_for.total(), 2);
        // Same nodes, one of which is alone in its data center.
        let after = network_topology_strategy(&[("a", 2), ("b", 1)]);
        let placement = altered_placement(&["b", "a", "a"], &simple_strategy(3), &after);
        let replicas = placement.replicas(7);
        let block_for =
            placement.block_for_write(Consistency::LocalQuorum, replicas, &replicas.natural);
        assert!(
            !placement.is_satisfied(&block_for, &[1, 2])
                && placement.is_satisfied(&block_for, &[0, 1, 2])
        );
        // An outgoing replica that is down is not contacted, so it cannot stand in for a remaining
        // one.
        let placement = altered_placement(&["a"; 5], &simple_strategy(3), &simple_strategy(1));
        let replicas = placement.replicas(7);
        let live_replicas = [&replicas.catching_up[..], &replicas.outgoing[..1]].concat();
        assert_eq!(
            placement.block_for_write(Consistency::Quorum, replicas, &live_replicas).total(),
            2
        );
    }
}
