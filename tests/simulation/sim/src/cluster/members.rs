//! Cluster membership in the simulation: joins, decommissions and range ownership.

use std::sync::Arc;

use helenus_cluster::ring::{ReplicaMap, Ring, Strategy};
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_node::Node;
use helenus_storage::sstable::murmur3_token;

use super::workload::partition_key;
use super::{CHECK_INTERVAL, RANGE_MOVEMENT_TIMEOUT, Simulation};
use crate::harness::machine::Machine;
use crate::workload::locked;

/// Natural replicas of the workload's keyspace at one metadata epoch.
pub(super) struct Ownership {
    ring: Arc<Ring>,
    map: ReplicaMap,
}

impl Ownership {
    fn new(state: &ClusterState) -> Result<Self, String> {
        let keyspace = state.schema.keyspace("sim").ok_or("keyspace sim does not exist")?;
        // The previous replication settings apply until streaming completes.
        let previous = state.previous_replication.get(&keyspace.id);
        let strategy = Strategy::parse(previous.unwrap_or(&keyspace.options.replication));
        let strategy = strategy.map_err(|error| error.to_string())?;
        let map = ReplicaMap::new(state.ring.clone(), &strategy);
        Ok(Ownership { ring: state.ring.clone(), map })
    }

    /// Returns the host ids of the replicas of `key`.
    pub(super) fn replicas(&self, key: u64) -> Vec<HostId> {
        self.replicas_of_partition(partition_key(key))
    }

    pub(super) fn replicas_of_partition(&self, partition: u64) -> Vec<HostId> {
        let token = murmur3_token(&partition.to_be_bytes());
        let members =
            self.map.replicas(token.0).iter().filter_map(|index| self.ring.member(*index));
        members.map(|member| member.host_id).collect()
    }
}

impl Simulation {
    /// Returns the initial replication factor.
    pub(super) fn initial_replication_factor(&self) -> usize {
        self.options.nodes.min(self.options.replication_factor)
    }

    pub(super) fn second_replication_factor(&self) -> usize {
        self.options.nodes.min(self.options.second_replication_factor)
    }

    /// Returns the nodes that are members or are joining.
    pub(super) fn members(&self) -> Vec<usize> {
        self.members_where(|_| true)
    }

    /// Returns the members that satisfy `predicate`.
    pub(super) fn members_where(&self, predicate: impl Fn(&Machine) -> bool) -> Vec<usize> {
        let members = self.cluster.machines.iter().filter(|machine| machine.is_member());
        members.filter(|machine| predicate(machine)).map(|machine| machine.number).collect()
    }

    pub(super) fn serving_nodes(&self) -> impl Iterator<Item = (usize, Node)> {
        self.cluster.machines.iter().filter_map(|machine| Some((machine.number, machine.node()?)))
    }

    /// Returns an arbitrary member.
    pub(super) fn any_member(&self) -> usize {
        self.members().first().copied().unwrap_or(0)
    }

    /// Decommissions the node if enough others remain for all replicas.
    pub(super) fn request_decommission(&self, machine: &Machine) {
        let is_remaining = |other: &&Machine| other.is_member() && !other.should_leave();
        let others = self
            .cluster
            .machines
            .iter()
            .filter(is_remaining)
            .filter(|m| m.number != machine.number);
        let others: Vec<&Machine> = others.collect();
        if machine.is_member() && self.can_satisfy_replication_factor(&others) {
            machine.decommission();
        } else {
            self.cluster.log.append(&format!(
                "--- node {} is not decommissioned: too few nodes would remain",
                machine.number
            ));
        }
    }

    /// Waits for all decommissions, then restarts the decommissioned nodes to check that they
    /// cannot rejoin.
    pub(super) fn await_left_and_check_no_rejoin(&self) -> Result<(), String> {
        self.await_decommissions("did not finish decommissioning")?;
        for machine in self.cluster.machines.iter().filter(|machine| machine.has_left()) {
            machine.start_after_leaving();
        }
        self.await_decommissions("rejoined after decommission")
    }

    fn await_decommissions(&self, failure: &str) -> Result<(), String> {
        let deadline = self.now() + RANGE_MOVEMENT_TIMEOUT;
        loop {
            let is_decommissioning =
                |machine: &&Machine| machine.should_leave() && !machine.has_left();
            let Some(machine) = self.cluster.machines.iter().find(is_decommissioning) else {
                return Ok(());
            };
            if self.now() > deadline {
                return Err(format!(
                    "node {} {failure}: {:?}",
                    machine.number, self.cluster.runtime
                ));
            }
            self.run_for(CHECK_INTERVAL)?;
        }
    }

    /// Returns the newest ownership that any node has applied.
    pub(super) fn current_ownership(&self) -> Result<Ownership, String> {
        Ownership::new(locked(&self.ownerships).values().next_back().ok_or("no keyspace yet")?)
    }

    /// Returns every ownership observed since the keyspace was created.
    pub(super) fn ownership_history(&self) -> Result<Vec<Ownership>, String> {
        locked(&self.ownerships).values().map(|state| Ownership::new(state)).collect()
    }

    pub(super) fn node_number(&self, host: HostId) -> Result<usize, String> {
        let is_host =
            |machine: &Machine| machine.node().is_some_and(|node| node.identity().host_id == host);
        let number = self.cluster.machines.iter().position(is_host);
        number.ok_or_else(|| format!("ring member {host} is not running"))
    }
}
