//! Who belongs to the simulated cluster: nodes that join and leave while clients are at work.

use std::sync::Arc;

use helenus_cluster::ring::{ReplicaMap, Ring, Strategy};
use helenus_cluster::state::ClusterState;
use helenus_storage::sstable::murmur3_token;

use super::machine::Machine;
use super::workload::partition_key;
use super::{Cluster, MOVES_MAX, STEP};
use crate::workload::locked;

/// Natural replicas of the workload's keyspace at one metadata version.
pub(super) struct Ownership {
    ring: Arc<Ring>,
    map: ReplicaMap,
}

impl Ownership {
    fn new(state: &ClusterState) -> Result<Self, String> {
        let keyspace = state.schema.keyspace("sim").ok_or("keyspace sim does not exist")?;
        // The previous replication settings apply until streaming completes.
        let previous = state.moving.get(&keyspace.id);
        let strategy = Strategy::parse(previous.unwrap_or(&keyspace.options.replication));
        let strategy = strategy.map_err(|error| error.to_string())?;
        let map = ReplicaMap::new(state.ring.clone(), &strategy, None);
        Ok(Ownership { ring: state.ring.clone(), map })
    }

    /// Returns the host ids of the replicas of `key`.
    pub(super) fn replicas(&self, key: u64) -> Vec<[u8; 16]> {
        let token = murmur3_token(&partition_key(key).to_be_bytes());
        let members = self.map.replicas(token.0).iter().filter_map(|at| self.ring.member(*at));
        members.map(|member| member.host_id).collect()
    }
}

impl Cluster {
    /// Returns the initial replication factor.
    pub(super) fn replicas(&self) -> usize {
        self.options.nodes.min(self.options.replication_factor)
    }

    /// Numbers of the nodes that belong to the cluster, or are about to.
    pub(super) fn members(&self) -> Vec<usize> {
        self.members_where(|_| true)
    }

    /// Those of them of which this is true.
    pub(super) fn members_where(&self, is_so: impl Fn(&Machine) -> bool) -> Vec<usize> {
        let members = self.machines.iter().filter(|machine| machine.is_member());
        members.filter(|machine| is_so(machine)).map(|machine| machine.number).collect()
    }

    /// One that does, to be asked what all should know.
    pub(super) fn any_member(&self) -> usize {
        self.members().first().copied().unwrap_or(0)
    }

    /// Has an operator take the node out, if enough others stay for all replicas.
    pub(super) fn let_leave(&self, machine: &Machine) {
        let stays = |other: &&Machine| other.is_member() && !other.is_to_leave();
        let others = self.machines.iter().filter(stays).filter(|m| m.number != machine.number);
        let others: Vec<&Machine> = others.collect();
        if machine.is_member() && self.can_have_all_replicas(&others) {
            machine.leave();
        } else {
            self.log.say(&format!("--- node {} has to stay", machine.number));
        }
    }

    /// Waits until everybody who is to leave has left; then a node that has left is started once
    /// more, and must stay out.
    pub(super) fn await_left(&self) -> Result<(), String> {
        self.await_gone("does not leave")?;
        for machine in self.machines.iter().filter(|machine| machine.has_left()) {
            machine.start_after_leaving();
        }
        self.await_gone("has left, and comes back")
    }

    fn await_gone(&self, otherwise: &str) -> Result<(), String> {
        let end = self.now() + MOVES_MAX;
        loop {
            let stays = |machine: &&Machine| machine.is_to_leave() && !machine.has_left();
            let Some(machine) = self.machines.iter().find(stays) else { return Ok(()) };
            if self.now() > end {
                return Err(format!("node {} {otherwise}: {:?}", machine.number, self.runtime));
            }
            self.run_for(STEP)?;
        }
    }

    pub(super) fn current_ownership(&self) -> Result<Ownership, String> {
        let node = self.machines.get(self.any_member()).and_then(Machine::node);
        Ownership::new(&node.ok_or("a member is down")?.metadata().state())
    }

    /// Returns every ownership observed since the keyspace was created.
    pub(super) fn ownership_history(&self) -> Result<Vec<Ownership>, String> {
        locked(&self.ownerships).values().map(|state| Ownership::new(state)).collect()
    }

    pub(super) fn node_number(&self, host: [u8; 16]) -> Result<usize, String> {
        let is_host =
            |machine: &Machine| machine.node().is_some_and(|node| node.identity().host_id == host);
        let number = self.machines.iter().position(is_host);
        number.ok_or_else(|| format!("ring member {host:02x?} is not running"))
    }
}
