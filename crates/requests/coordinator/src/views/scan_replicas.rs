//! Chooses the replicas that the scans of a view use, range by range.
//!
//! A scan reads every healthy replica of a range. They must include a quorum in each data center,
//! which intersects every quorum of a client, and they must remain one if the range moves. The
//! argument is in docs/decisions/0018-materialized-views.md.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::wire::Consistency;
use helenus_cluster::placement::{
    NodeIndex, NodeIndexes, PlacedRange, Placement, Replicas, ReplicationFactors,
};
use helenus_cluster::quorums::quorum;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::ScanKind;
use helenus_platform::stripe::LocalArc;
use helenus_request::error::Result;
use helenus_storage::model::{KeyspaceId, TokenRanges};

use crate::requests::Coordinator;

/// The replicas of a keyspace that a scan can use, as one node sees them at one moment.
#[derive(Debug)]
pub struct ScanReplicas {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    pub(crate) placement: LocalArc<Placement>,
    /// The epoch that a replica must apply before it answers. It includes the fences of all views.
    pub(crate) epoch: u64,
    is_replication_changing: bool,
    down: NodeIndexes,
    /// The nodes that seem healthy in gossip, but fail this node's probes, as behind a cut link.
    unresponsive: NodeIndexes,
    /// The nodes that are up, but report that reads or writes are likely to fail.
    sick: NodeIndexes,
    /// The tokens that lack a lasting quorum.
    blocked: TokenRanges,
    /// The tokens with a replica that is not read. They include `blocked`.
    incomplete: TokenRanges,
}

impl ScanReplicas {
    /// Chooses the replicas of `keyspace` in `state`.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    pub fn new(
        coordinator: &Coordinator,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<ScanReplicas> {
        let locator = &coordinator.locator;
        let reads = coordinator.peers().map(|peers| &peers.reads);
        let placement = locator.placement(state, keyspace)?;
        let mut down = NodeIndexes::new();
        let mut unresponsive = NodeIndexes::new();
        let mut sick = NodeIndexes::new();
        for (index, node) in (0..).zip(placement.nodes.iter()) {
            let conditions = locator.conditions(&node.host_id);
            if !locator.is_member_up(&node.host_id) {
                down.push(index);
            } else if conditions.impairs_reads() || conditions.impairs_writes() {
                sick.push(index);
            } else if reads.is_some_and(|reads| reads.is_unresponsive(&node.host_id)) {
                unresponsive.push(index);
            }
        }
        let transition = state.transition.as_ref();
        let is_replication_changing = state.previous_replication.contains_key(&keyspace)
            || transition.is_some_and(|ongoing| ongoing.replications.contains_key(&keyspace));
        let mut replicas = ScanReplicas {
            keyspace,
            placement,
            epoch: state.required_epoch(),
            is_replication_changing,
            down,
            unresponsive,
            sick,
            blocked: TokenRanges::default(),
            incomplete: TokenRanges::default(),
        };
        replicas.blocked = replicas.tokens_where(|range| replicas.is_blocked(range));
        replicas.incomplete = replicas.tokens_where(|range| !replicas.is_complete(range));
        Ok(replicas)
    }

    /// Returns the tokens that a scan of `kind` must leave for later.
    pub fn unavailable(&self, kind: ScanKind) -> &TokenRanges {
        match kind {
            ScanKind::Fill | ScanKind::Sweep => &self.blocked,
            ScanKind::Refill => &self.incomplete,
        }
    }

    /// Returns the tokens that a fill or sweep reads without some of their replicas.
    pub fn omitted(&self) -> TokenRanges {
        self.incomplete.difference(&self.blocked)
    }

    /// Returns the tokens that this node scans: those of which it is the first healthy replica.
    /// Every node waits for a range whose replicas are all down, so that its tasks name them.
    pub fn assigned(&self) -> TokenRanges {
        let local = self.placement.local_index();
        self.tokens_where(|range| {
            let readers = self.readers(range);
            // A sick replica leaves the range to the others, although one of them may need it.
            match readers.iter().min_by_key(|index| self.sick.contains(index)) {
                Some(first) => Some(*first) == local,
                None => !range.natural.is_empty(),
            }
        })
    }

    /// Returns what a scan of `kind` needs before it can read all of `tokens`, with the remedy. The
    /// text completes "waiting for …".
    pub fn obstacle(&self, kind: ScanKind, tokens: &TokenRanges) -> Option<String> {
        let unavailable = self.unavailable(kind).intersection(tokens);
        if unavailable.is_empty() {
            return None;
        }
        let mut needed = BTreeSet::<NodeIndex>::new();
        for range in self.placement.ranges() {
            let replicas = &range.replicas;
            if replicas.natural.is_empty() {
                return Some(
                    "replicas, of which the keyspace has none; see `ALTER KEYSPACE`".into(),
                );
            }
            let would_suffice = match kind {
                ScanKind::Fill | ScanKind::Sweep => self.has_quorum(replicas, &replicas.natural),
                ScanKind::Refill => !self.is_moving(replicas),
            };
            if would_suffice && range.tokens().is_some_and(|range| unavailable.overlaps(range)) {
                needed.extend(&replicas.natural);
            }
        }
        let addresses_of_needed = |nodes: &[NodeIndex]| {
            let nodes = nodes.iter().filter(|index| needed.contains(*index));
            let nodes = nodes.filter_map(|index| self.placement.node(*index));
            let addresses = BTreeSet::from_iter(nodes.map(|node| node.target.address.ip()));
            Vec::from_iter(addresses.iter().map(ToString::to_string)).join(", ")
        };
        let down = addresses_of_needed(&self.down);
        if !down.is_empty() {
            return Some(format!("replicas that are down: {down}; start, replace or remove them"));
        }
        let unresponsive = addresses_of_needed(&self.unresponsive);
        if !unresponsive.is_empty() {
            return Some(format!(
                "replicas that do not respond: {unresponsive}; check their links and their load"
            ));
        }
        let sick = addresses_of_needed(&self.sick);
        if !sick.is_empty() {
            return Some(format!("replicas that report a fault: {sick}; see `helenus status`"));
        }
        Some("a range movement; see `helenus operations`".to_owned())
    }

    /// Returns the level of a scan's reads, for which `ALL` means the chosen replicas.
    pub fn read_consistency(&self) -> Consistency {
        // A single node has no peers, with which to run a replicated read or write.
        if self.has_one_replica() { Consistency::One } else { Consistency::All }
    }

    /// Returns the level of a scan's writes, which must be capped to the replicas that exist.
    pub fn write_consistency(&self) -> Consistency {
        let absent = self.down.len() + self.unresponsive.len() + self.sick.len();
        if self.has_one_replica() || absent == 0 {
            return self.read_consistency();
        }
        Consistency::EachQuorum
    }

    /// Returns the replicas to read, primary first. Sick ones are left out if the others suffice.
    pub(crate) fn readers(&self, replicas: &Replicas) -> NodeIndexes {
        let mut live = NodeIndexes::from(&replicas.natural[..]);
        live.retain(|index| !self.down.contains(index) && !self.unresponsive.contains(index));
        let mut healthy = live.clone();
        healthy.retain(|index| !self.sick.contains(index));
        if healthy.len() < live.len() && self.has_quorum(replicas, &healthy) {
            healthy
        } else {
            live
        }
    }

    /// Every token has the same number of replicas.
    fn has_one_replica(&self) -> bool {
        self.placement.replicas(0).natural.len() == 1
    }

    fn tokens_where(&self, is_selected: impl Fn(&Replicas) -> bool) -> TokenRanges {
        let ranges = self.placement.ranges();
        let selected = ranges.iter().filter(|range| is_selected(&range.replicas));
        selected.filter_map(PlacedRange::tokens).collect()
    }

    fn is_moving(&self, replicas: &Replicas) -> bool {
        self.is_replication_changing
            || replicas.previous.is_some()
            || !replicas.pending.is_empty()
            || !replicas.displaced.is_empty()
            || !replicas.suspended.is_empty()
    }

    /// Returns whether a scan reads every node that may hold a row of the range.
    fn is_complete(&self, replicas: &Replicas) -> bool {
        !self.is_moving(replicas)
            && !replicas.natural.is_empty()
            && self.readers(replicas).len() == replicas.natural.len()
    }

    fn is_blocked(&self, replicas: &Replicas) -> bool {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::JobsWaitForAllNodes.is_active()
            && !self.down.is_empty()
        {
            return true;
        }
        !self.is_complete(replicas) && !self.has_quorum(replicas, &self.readers(replicas))
    }

    /// Returns whether `nodes` include a quorum of each data center, before and after any movement
    /// of the range. If a data center has too few nodes for a quorum, it takes all of them.
    fn has_quorum(&self, replicas: &Replicas, nodes: &[NodeIndex]) -> bool {
        if self.is_replication_changing || nodes.is_empty() {
            return false;
        }
        let mut lasting = NodeIndexes::from(nodes);
        lasting.retain(|index| !replicas.displaced.contains(index));
        if let Some(previous) = &replicas.previous {
            lasting.retain(|index| previous.contains(index));
        }
        let is_quorum = |data_center: Option<&String>, factor: usize| {
            let count = |indexes: &[NodeIndex]| {
                let nodes = indexes.iter().filter_map(|index| self.placement.node(*index));
                nodes
                    .filter(|node| data_center.is_none_or(|name| node.data_center == *name))
                    .count()
            };
            let existing = count(&replicas.natural) + count(&replicas.pending);
            count(&lasting) >= quorum(factor).min(existing)
        };
        match &self.placement.factors {
            ReplicationFactors::Global(factor) => is_quorum(None, *factor),
            ReplicationFactors::PerDataCenter(factors) => {
                factors.iter().all(|(name, factor)| is_quorum(Some(name), *factor))
            }
        }
    }
}
