//! A replica as seen from this node, and the number of replicas that a keyspace requires.

use std::collections::BTreeMap;

use helenus_gossip::HostId;
use helenus_internode::Target;

use crate::ring::{Ring, Strategy};

/// A cluster member as seen by the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaNode {
    /// The member's host id.
    pub host_id: HostId,
    /// Internode endpoint.
    pub target: Target,
    /// Data center name.
    pub data_center: String,
    /// Whether the member is in this node's data center.
    pub is_local_dc: bool,
    /// Whether the member is in this node's rack, and their data center has other racks.
    pub is_near: bool,
    /// Whether the member is this node.
    pub is_self: bool,
}

/// A keyspace's replication factors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicationFactors {
    /// One factor that ignores data centers.
    Global(usize),
    /// A factor for each data center.
    PerDataCenter(BTreeMap<String, usize>),
}

impl ReplicationFactors {
    /// Returns the total number of replicas per partition.
    #[inline]
    pub fn total(&self) -> usize {
        match self {
            ReplicationFactors::Global(factor) => *factor,
            ReplicationFactors::PerDataCenter(factors) => factors.values().sum(),
        }
    }

    pub(super) fn from_strategy(strategy: &Strategy, ring: &Ring) -> ReplicationFactors {
        match strategy {
            Strategy::Local => ReplicationFactors::Global(1),
            Strategy::Everywhere => ReplicationFactors::Global(ring.members().len()),
            Strategy::Simple { factor } => ReplicationFactors::Global(*factor),
            Strategy::NetworkTopology { factors } => {
                ReplicationFactors::PerDataCenter(factors.clone())
            }
        }
    }
}
