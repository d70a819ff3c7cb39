//! Source selection: which replicas a receiver streams a range from.
//!
//! If one replica gives up the range to the receiver, the receiver streams from that replica alone.
//! It then holds whatever the giver held, so every quorum keeps its size. Otherwise a single source
//! may lack an acknowledged write. The receiver then streams from one replica and repairs against
//! the other live ones, which together must intersect every write quorum. That is also the fallback
//! if the giver has lost part of the range, is being rebuilt, or is down in a forced operation.

use std::collections::BTreeSet;

use helenus_cluster::operation::{OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::placement::{NodeIndex, Placement, ReplicaNode, Replicas, ReplicationFactors};
use helenus_cluster::quorums::quorum;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_schema::Keyspace;

use crate::error::{Result, TopologyError};

/// The replicas from which a receiver obtains a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sources {
    /// The replicas of which any one can stream the whole range, if the receiver lacks it.
    pub(crate) stream_candidates: Vec<HostId>,
    /// The replicas whose data the receiver must end up with.
    pub(crate) required: Vec<HostId>,
    /// Whether the receiver accepts sources that have lost part of the range.
    pub(crate) is_forced: bool,
}

/// The replicas of one token range of a keyspace.
#[derive(Clone, Copy)]
pub(crate) struct RangeReplicas<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) placement: &'a Placement,
    pub(crate) replicas: &'a Replicas,
}

impl<'a> RangeReplicas<'a> {
    fn includes(&self, nodes: &[NodeIndex], host: &HostId) -> bool {
        nodes.iter().filter_map(|index| self.placement.node(*index)).any(|n| n.host_id == *host)
    }

    /// Returns the members that stream this range on behalf of `operation`, also suspended ones.
    pub(crate) fn receivers(&self, operation: &TopologyOperation) -> Vec<&'a ReplicaNode> {
        let replicas = self.replicas;
        let mut targets: Vec<NodeIndex> = replicas.streaming_targets().collect();
        targets.extend(&replicas.suspended);
        let is_affected = match &operation.kind {
            OperationKind::Rebuild { host, keyspace, .. } => {
                let mut nodes = self.placement.resolve_nodes(&replicas.natural);
                let is_selected = keyspace.is_none_or(|keyspace| keyspace == self.keyspace.id);
                nodes.retain(|node| is_selected && node.host_id == *host);
                return nodes;
            }
            OperationKind::ReplicationChange { keyspace } => *keyspace == self.keyspace.id,
            OperationKind::Bootstrap { host }
            | OperationKind::Replace { host, .. }
            | OperationKind::SetWeight { host } => {
                self.includes(&targets, host) || self.includes(&replicas.displaced, host)
            }
            OperationKind::Decommission { host } | OperationKind::RemoveNode { host } => {
                self.includes(&replicas.natural, host)
            }
        };
        if is_affected { self.placement.resolve_nodes(&targets) } else { Vec::new() }
    }

    /// Iterates over the operations that move this range.
    fn movements(&self) -> impl Iterator<Item = &'a TopologyOperation> + '_ {
        self.state.operations.active().filter(|operation| {
            operation.phase == OperationPhase::Streaming
                && !operation.kind.is_rebuild()
                && !self.receivers(operation).is_empty()
        })
    }

    /// Fails while a replica that gives up the range is down, but expected to return.
    ///
    /// It may be the only holder of writes that were acknowledged below a quorum, which its cleanup
    /// would remove.
    pub(crate) fn check_givers(&self, is_up: &impl Fn(&HostId) -> bool) -> Result<()> {
        let givers = self.placement.resolve_nodes(&self.replicas.displaced);
        let absent = givers.into_iter().find(|node| {
            !is_up(&node.host_id)
                && !self.state.members.is_being_removed(&node.host_id)
                // A replication change repairs against the reachable replicas only.
                && !self.state.previous_replication.contains_key(&self.keyspace.id)
                && !self.movements().any(|operation| operation.is_forced)
        });
        let Some(absent) = absent else { return Ok(()) };
        let operation = self.movements().next().map(|operation| operation.id);
        Err(TopologyError::GiverDown { address: absent.target.address, operation })
    }

    /// Selects the sources of `receiver` in a range movement or, if given, in `rebuild`.
    ///
    /// Replicas in `incomplete` have lost part of the range, so they count as down unless the
    /// operation is forced.
    ///
    /// # Errors
    ///
    /// Fails if the live replicas may lack acknowledged writes and the operation is not forced.
    pub(crate) fn select_sources(
        &self,
        receiver: &ReplicaNode,
        rebuild: Option<&TopologyOperation>,
        is_up: &impl Fn(&HostId) -> bool,
        incomplete: &BTreeSet<HostId>,
    ) -> Result<Sources> {
        let is_complete = |host: &HostId| is_up(host) && !incomplete.contains(host);
        let mut peers = self.placement.resolve_nodes(&self.replicas.natural);
        let has_range = self.includes(&self.replicas.natural, &receiver.host_id);
        peers.retain(|node| node.host_id != receiver.host_id);
        let giver = self.replicas.handoff.and_then(|handoff| self.placement.node(handoff.giver));
        // A member that is being removed may have been down for arbitrarily long.
        let is_current =
            |host: &HostId| is_complete(host) && !self.state.members.is_being_removed(host);
        // A member that is being rebuilt may lack writes that it has acknowledged.
        let is_rebuilding = |host: &HostId| {
            self.state.operations.active().any(|operation| {
                operation.kind.is_rebuild()
                    && self.receivers(operation).iter().any(|node| node.host_id == *host)
            })
        };
        let coverage = match (rebuild.map(|operation| &operation.kind), giver) {
            (Some(OperationKind::Rebuild { source_data_center, .. }), _) => {
                let source = source_data_center.as_ref();
                peers.retain(|node| source.is_none_or(|name| node.data_center == *name));
                let alive = peers.iter().filter(|node| is_complete(&node.host_id)).count();
                if peers.is_empty() || alive > peers.len() / 2 {
                    Ok(())
                } else {
                    Err(peers.clone())
                }
            }
            (_, Some(giver)) if is_current(&giver.host_id) && !is_rebuilding(&giver.host_id) => {
                debug_assert!(!has_range, "the receiver of a handoff is a new replica");
                let stream_candidates = vec![giver.host_id];
                let required = vec![giver.host_id];
                return Ok(Sources { stream_candidates, required, is_forced: false });
            }
            _ => self.check_coverage(&receiver.data_center, &is_complete),
        };
        let operations: Vec<&TopologyOperation> = match rebuild {
            Some(rebuild) => vec![rebuild],
            None => self.movements().collect(),
        };
        let is_forced = operations.iter().any(|operation| operation.is_forced);
        match coverage {
            Ok(()) => peers.retain(|node| is_complete(&node.host_id)),
            Err(_) if is_forced => peers.retain(|node| is_up(&node.host_id)),
            Err(mut replicas) => {
                let total = replicas.len();
                replicas.retain(|node| !is_complete(&node.host_id));
                return Err(TopologyError::TooFewSources {
                    keyspace: self.keyspace.name.clone(),
                    total,
                    unavailable: replicas.iter().map(|node| node.target.address).collect(),
                    operation: operations.first().map(|operation| operation.id),
                });
            }
        }
        let required = peers.iter().map(|node| node.host_id).collect();
        debug_assert!(
            is_forced || peers.iter().all(|node| !incomplete.contains(&node.host_id)),
            "only a forced operation relies on an incomplete source"
        );
        peers.retain(|node| !has_range && is_current(&node.host_id));
        if peers.iter().any(|node| node.data_center == receiver.data_center) {
            peers.retain(|node| node.data_center == receiver.data_center);
        }
        let stream_candidates = peers.iter().map(|node| node.host_id).collect();
        Ok(Sources { stream_candidates, required, is_forced })
    }

    /// Checks that the live replicas hold every write that a quorum acknowledged, or else returns the
    /// group of replicas of which too few are up.
    ///
    /// Enough replicas must be up cluster-wide. With per-data-center replication, enough must also be
    /// up in the receiver's data center and in each one that loses a replica.
    ///
    /// A majority always suffices. If the other replicas are being removed, so does any set that
    /// intersects every quorum (half of an even number), and any set within a data center: data held
    /// only by the removed nodes is already lost.
    pub(crate) fn check_coverage(
        &self,
        data_center: &str,
        is_up: &impl Fn(&HostId) -> bool,
    ) -> Result<(), Vec<&'a ReplicaNode>> {
        let check = |nodes: Vec<&'a ReplicaNode>, is_data_center: bool| {
            let down = || nodes.iter().map(|node| &node.host_id).filter(|host| !is_up(host));
            let alive = nodes.len() - down().count();
            let total = nodes.len();
            let is_covered = total == 0
                || alive > total / 2
                || (is_data_center || alive + quorum(total) > total)
                    && down().all(|host| self.state.members.is_being_removed(host));
            if is_covered { Ok(()) } else { Err(nodes) }
        };
        let nodes = self.placement.resolve_nodes(&self.replicas.natural);
        check(nodes.clone(), false)?;
        if let ReplicationFactors::Global(_) = self.placement.factors {
            return Ok(());
        }
        let displaced = self.placement.resolve_nodes(&self.replicas.displaced);
        let mut data_centers = BTreeSet::from([data_center]);
        data_centers.extend(displaced.iter().map(|node| node.data_center.as_str()));
        data_centers.into_iter().try_for_each(|name| {
            check(nodes.iter().copied().filter(|node| node.data_center == name).collect(), true)
        })
    }
}

#[cfg(test)]
mod tests {
    use helenus_cluster::change::{Change, ProposalId};
    use helenus_cluster::fixtures::{member, network_topology_strategy, simple_strategy, state};
    use helenus_cluster::members::MemberState::{self, Joining, Normal, Removing};
    use helenus_cluster::ownership_transition::Replication;

    use super::*;

    fn cluster(replication: &Replication, members: &[(&str, MemberState)]) -> ClusterState {
        let members = (1..).zip(members).map(|(number, (dc, state))| member(number, dc, *state));
        state(replication, members.collect())
    }

    fn map_ranges<T>(state: &ClusterState, map: impl Fn(RangeReplicas<'_>) -> T) -> Vec<T> {
        let keyspace = state.schema.keyspace("ks").unwrap();
        let placement = &Placement::new(state, keyspace, &HostId::NIL);
        let replicas = placement.end_tokens().map(|token| placement.replicas(token));
        replicas
            .map(|replicas| map(RangeReplicas { state, keyspace, placement, replicas }))
            .collect()
    }

    fn is_covered(state: &ClusterState, up: &[u8]) -> bool {
        let is_up = |host: &HostId| up.contains(&host.0[0]);
        !map_ranges(state, |range| range.check_coverage("a", &is_up).is_ok()).contains(&false)
    }

    #[test]
    fn repair_requires_global_and_local_majority() {
        let members = ["a", "a", "a", "b", "b", "b"].map(|name| (name, Normal));
        let state = cluster(&network_topology_strategy(&[("a", 3), ("b", 3)]), &members);
        assert!(is_covered(&state, &[1, 2, 4, 5]) && is_covered(&state, &[1, 2, 3, 4]));
        // A LOCAL_QUORUM write may exist only on the local replicas that are down.
        assert!(!is_covered(&state, &[1, 4, 5, 6]));
        assert!(!is_covered(&state, &[1, 2, 3]));
    }

    #[test]
    fn repair_does_not_wait_for_removed_node() {
        let with_second =
            |factor, state| cluster(&simple_strategy(factor), &[("a", Normal), ("a", state)]);
        assert!(is_covered(&with_second(2, Removing), &[1]));
        assert!(!is_covered(&with_second(2, Normal), &[1]), "the node may return");
        assert!(!is_covered(&with_second(1, Removing), &[1]), "the only replica is lost");
        let one_per_dc = network_topology_strategy(&[("a", 1), ("b", 1)]);
        let state = cluster(&one_per_dc, &[("a", Normal), ("b", Removing), ("b", Normal)]);
        assert!(is_covered(&state, &[1, 3]) && !is_covered(&state, &[3]));
    }

    #[test]
    fn rebuilding_giver_is_not_the_only_source() {
        let members = [Normal, Normal, Normal, Joining].map(|state| ("a", state));
        let mut state = cluster(&simple_strategy(3), &members);
        for host in [1, 2, 3].map(|number| HostId([number; 16])) {
            let kind = OperationKind::Rebuild { host, source_data_center: None, keyspace: None };
            let changes = [Change::PutOperation(state.operations.new_record(kind))];
            state = state.with_changes(state.epoch + 1, ProposalId([2; 16]), &changes).unwrap();
        }
        let source_counts = map_ranges(&state, |range| {
            let receiver = range.placement.node(range.replicas.handoff?.receiver)?;
            let sources = range.select_sources(receiver, None, &|_| true, &BTreeSet::new());
            Some(sources.unwrap().required.len())
        });
        assert_eq!(source_counts.into_iter().flatten().min(), Some(3));
    }

    #[test]
    fn giver_is_the_only_source_unless_it_is_down_or_incomplete() {
        let members = [Normal, Normal, Normal, Joining].map(|state| ("a", state));
        let checked = map_ranges(&cluster(&simple_strategy(3), &members), |range| {
            let handoff = range.replicas.handoff?;
            let [giver, receiver] =
                [handoff.giver, handoff.receiver].map(|index| range.placement.node(index).unwrap());
            let select = |down: &[HostId], incomplete: &[HostId]| {
                let incomplete = incomplete.iter().copied().collect();
                range.select_sources(receiver, None, &|host| !down.contains(host), &incomplete)
            };
            let giver = [giver.host_id];
            assert_eq!(select(&[], &[]).unwrap().required, giver);
            let others = select(&giver, &[]).unwrap();
            assert!(others.required.len() == 2 && !others.required.contains(&giver[0]));
            assert_eq!(select(&[], &giver).unwrap(), others);
            select(&others.required[..1], &giver).unwrap_err();
            Some(())
        });
        assert!(checked.contains(&Some(())));
    }
}
