//! Causes incidents, handles them as an operator would, and waits until the cluster has recovered.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_admin::protocol::Request;
use helenus_admin::{
    AbortOperation, Decommission, Rebuild, RemoveNode, Repair, SetWeight, TruncateHints,
};
use helenus_cluster::members::MemberState;
use helenus_cluster::operation::{OperationId, OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::raft::Role as RaftRole;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_node::Node;
use helenus_platform::random::Random;
use helenus_schema::Table;
use helenus_storage::model::TableId;
use serde_json::Value;

use super::incidents::{Disruption, Effect, FormerOwner, Incident, IncidentKind, Role, Trigger};
use super::names::Succession;
use super::workload::PRIVATE_TABLE_PREFIX;
use super::{CHECK_INTERVAL, Fault, FaultKind, Simulation};
use crate::workload::locked;

/// Time allowed for the recovery from one incident, including its disruptions.
const INCIDENT_TIMEOUT: Duration = Duration::from_secs(240);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of an admin command, once it is known.
pub(super) type CommandOutcome = Arc<OnceLock<Result<Value, String>>>;

/// The expected membership and outstanding faults, as tracked by the simulated operator.
#[derive(Default)]
pub(super) struct Inventory {
    /// The machines that must be normal members once the current incident is over.
    members: BTreeSet<usize>,
    /// The machines whose node may stop because it is no longer a member.
    pub(super) evicted: BTreeSet<usize>,
    /// Whether a replica is lost, or the replication factor is too low to lose one.
    pub(super) is_degraded: bool,
    /// The replacement by name whose former owner has yet to be fenced.
    pub(super) succession: Option<Succession>,
    /// The corrupt SSTable that has yet to leave its node's table.
    corrupt_file: Option<(usize, TableId, String)>,
}

impl Inventory {
    pub(super) fn new(nodes: usize) -> Self {
        Inventory { members: (0..nodes).collect(), ..Inventory::default() }
    }
}

/// The recovery from one incident.
struct Recovery {
    kind: IncidentKind,
    /// The machine that joins, leaves or is rebuilt.
    subject: usize,
    /// Older operations belong to earlier incidents.
    last_operation: Option<OperationId>,
    /// The disruptions whose trigger has not been observed.
    untriggered: Vec<Disruption>,
    /// The triggered disruptions, with their time and victim.
    triggered: Vec<(Duration, usize, Disruption)>,
    /// A destroyed machine, and the time at which it starts with an empty disk.
    empty_start: Option<(Duration, usize)>,
    /// The member that `removenode` removes.
    removed: Option<HostId>,
    /// Whether the subject stays away if it leaves the cluster, instead of joining again.
    retires: bool,
    /// The command that starts the operation, until that is no longer necessary.
    command: Option<Request>,
    /// The operation to abort.
    abort: Option<OperationId>,
    /// The outcomes of the last attempts at `command` and at the abort.
    outcomes: [Option<CommandOutcome>; 2],
}

impl Recovery {
    fn operations<'a>(
        &self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = &'a TopologyOperation> {
        let last = self.last_operation;
        state.operations.all().filter(move |operation| Some(operation.id) > last)
    }
}

impl Simulation {
    /// Causes an incident and returns when the cluster has recovered.
    pub(super) fn run_incident(
        &mut self,
        incident: &Incident,
        downtime: Duration,
    ) -> Result<(), String> {
        use IncidentKind as K;
        let members: Vec<usize> = self.inventory.members.iter().copied().collect();
        let node = members[incident.target % members.len()];
        let spare = self.cluster.nodes().find(|node| !members.contains(node));
        let factor = self.initial_replication_factor();
        let kind = match incident.kind {
            K::RemoveNode | K::Decommission if members.len() <= factor => K::Bootstrap,
            K::Bootstrap | K::ReplaceAtNewAddress if spare.is_none() => K::RemoveNode,
            K::ReplicationFactor(factor) => K::ReplicationFactor(factor.min(members.len())),
            kind => kind,
        };
        self.cluster.log.append(&format!("--- incident: {kind:?}, node {node} of {members:?}"));
        self.check_quorum_durability()?;
        let mut recovery = self.new_recovery(kind, node, &incident.disruptions)?;
        let (host, spare) = (self.host_id(node)?, spare.unwrap_or(node));
        match kind {
            K::Outage => return self.run_outage(&mut recovery, downtime),
            K::Corruption => self.corrupt(node)?,
            K::Replace => {
                self.destroy(node)?;
                recovery.empty_start = Some((self.now() + downtime, node));
            }
            K::ReplaceAtNewAddress | K::RemoveNode => {
                return self.run_eviction(recovery, host, spare, downtime);
            }
            K::ReplaceByName(former_owner) => {
                return self.run_succession(recovery, former_owner, spare, downtime);
            }
            K::Bootstrap => {
                self.inventory.members.insert(spare);
                (recovery.subject, recovery.empty_start) = (spare, Some((self.now(), spare)));
            }
            K::Decommission => {
                self.inventory.evicted.insert(node);
                recovery.command = Some(Decommission { force: false }.into());
            }
            K::Rebuild => {
                recovery.command = Some(Rebuild { source_data_center: None, keyspace: None }.into())
            }
            K::SetWeight(quarters) => recovery.command = Some(set_weight(quarters)),
            K::Repair => recovery.command = Some(Repair::default().into()),
            K::ReplicationFactor(temporary) => {
                // Unreachable replicas may take writes below QUORUM with them.
                self.begin_loss(&members)?;
                self.inventory.is_degraded = true;
                self.request_replication_factor(temporary);
                self.await_recovery_from(&mut recovery)?;
                self.run_for(downtime)?;
                recovery = self.new_recovery(kind, node, &incident.disruptions)?;
                recovery.untriggered.retain(|disruption| disruption.effect != Effect::Abort);
                self.request_replication_factor(factor);
            }
        }
        self.await_recovery_from(&mut recovery)?;
        self.end_loss();
        Ok(())
    }

    fn new_recovery(
        &self,
        kind: IncidentKind,
        subject: usize,
        disruptions: &[Disruption],
    ) -> Result<Recovery, String> {
        let state = self.newest_state()?;
        Ok(Recovery {
            kind,
            subject,
            last_operation: state.operations.all().next_back().map(|operation| operation.id),
            untriggered: disruptions.to_vec(),
            triggered: Vec::new(),
            empty_start: None,
            removed: None,
            retires: kind == IncidentKind::Decommission,
            command: None,
            abort: None,
            outcomes: [None, None],
        })
    }

    /// Kills a node. It stays down until it is powered on, even if an overlapping fault ends.
    pub(super) fn keep_down(&self, node: usize) {
        self.cluster.kill(node);
        self.cluster.machines[node].set_absent();
    }

    fn run_outage(&mut self, recovery: &mut Recovery, downtime: Duration) -> Result<(), String> {
        let node = recovery.subject;
        recovery.untriggered.retain(|fault| {
            matches!(fault.effect, Effect::Kill | Effect::PowerLoss(_) | Effect::Restart)
        });
        self.keep_down(node);
        let end = self.now() + downtime;
        while self.now() < end {
            self.disrupt(recovery)?;
            self.run_for(CHECK_INTERVAL)?;
        }
        for (peer, _) in self.serving_nodes() {
            self.send_command(peer, TruncateHints::default().into());
        }
        self.run_for(RETRY_INTERVAL)?;
        self.cluster.machines[node].power_on();
        self.count("outages", 1);
        Ok(())
    }

    /// Destroys the subject, and removes it or replaces it with `spare`. Then checks that its data
    /// directory can no longer join.
    fn run_eviction(
        &mut self,
        mut recovery: Recovery,
        host: HostId,
        spare: usize,
        downtime: Duration,
    ) -> Result<(), String> {
        let node = recovery.subject;
        let image = self.cluster.save_disk(node);
        self.destroy(node)?;
        self.inventory.members.remove(&node);
        self.inventory.evicted.insert(node);
        self.run_for(downtime)?;
        if recovery.kind == IncidentKind::RemoveNode {
            let command = RemoveNode { target: host.to_string(), force: false }.into();
            (recovery.removed, recovery.command) = (Some(host), Some(command));
        } else {
            let (rack, address) =
                (self.cluster.machines[node].config.rack.clone(), self.cluster.ip(node));
            let config = &mut self.cluster.machines[spare].config;
            config.rack = rack;
            config.cluster.replace_address = Some(address.to_string());
            self.inventory.members.insert(spare);
            (recovery.subject, recovery.empty_start) = (spare, Some((self.now(), spare)));
        }
        self.await_recovery_from(&mut recovery)?;

        self.cluster.log.append(&format!("--- node {node} returns with its data"));
        self.inventory.evicted.insert(node);
        self.cluster.restore_disk(node, &image);
        self.cluster.start(node);
        let deadline = self.now() + INCIDENT_TIMEOUT;
        while !self.has_stopped(node) {
            if self.now() > deadline {
                return Err(format!("node {node} was not fenced"));
            }
            self.run_for(CHECK_INTERVAL)?;
        }
        self.count("nodes fenced", 1);
        self.retire(node);
        self.end_loss();
        Ok(())
    }

    /// Replaces the subject by name, and waits until it has returned and has been fenced.
    fn run_succession(
        &mut self,
        mut recovery: Recovery,
        former_owner: FormerOwner,
        spare: usize,
        downtime: Duration,
    ) -> Result<(), String> {
        let (node, start_time) = (recovery.subject, self.now() + downtime);
        let (host, previous) = (self.host_id(node)?, self.newest_state()?);
        let successor = self.begin_succession(node, spare, former_owner, start_time)?;
        self.inventory.members.remove(&node);
        self.inventory.members.insert(successor);
        (recovery.subject, recovery.empty_start) = (successor, Some((start_time, successor)));
        // A spare machine may have a member's name from an earlier incident.
        recovery.untriggered.retain(|disruption| disruption.effect != Effect::Join);
        self.await_recovery_from(&mut recovery)?;

        let (new_host, state) = (self.host_id(successor)?, self.newest_state()?);
        let expected = previous.members.get(&host).map(|member| (&member.name, &member.rack));
        let actual = state.members.get(&new_host).map(|member| (&member.name, &member.rack));
        if actual != expected {
            return Err(format!("node {successor} is {actual:?} instead of {expected:?}"));
        }
        let deadline = self.now() + INCIDENT_TIMEOUT;
        while self.inventory.succession.is_some() {
            if self.now() > deadline {
                return Err(format!("the former owner {host} was not fenced"));
            }
            self.advance_succession(true)?;
            self.run_for(CHECK_INTERVAL)?;
        }
        self.end_loss();
        Ok(())
    }

    /// Returns whether an evicted node has stopped.
    pub(super) fn has_stopped(&self, node: usize) -> bool {
        let machine = &self.cluster.machines[node];
        machine.has_left() || machine.failure().is_some()
    }

    /// Takes a machine that is no longer a member out of service. Its address may be reused.
    pub(super) fn retire(&mut self, node: usize) {
        self.cluster.destroy(node);
        self.inventory.members.remove(&node);
        self.inventory.evicted.remove(&node);
    }

    fn destroy(&mut self, node: usize) -> Result<(), String> {
        self.begin_loss(&[node])?;
        self.cluster.log.append(&format!("--- node {node} is destroyed"));
        self.inventory.is_degraded = true;
        self.cluster.destroy(node);
        self.count("nodes destroyed", 1);
        Ok(())
    }

    fn end_loss(&mut self) {
        self.inventory.is_degraded = false;
        locked(&self.oracle).end_loss();
    }

    /// Flips a bit in one of the node's SSTables, if it is serving and has any.
    fn corrupt(&mut self, number: usize) -> Result<(), String> {
        let Some(node) = self.cluster.machines[number].node() else { return Ok(()) };
        let mut files = Vec::new();
        for table in shared_tables(&node) {
            files.extend(
                node.engine().statistics().table_files(table).into_iter().map(|file| (table, file)),
            );
        }
        if files.is_empty() {
            return Ok(());
        }
        let random = &self.cluster.random;
        let (table, (name, bytes)) = files.swap_remove(random.below(files.len() as u64) as usize);
        let path = PathBuf::from(format!("/data/engine/tables/{:08x}/{name}", table.0));
        let bit = random.below(8 * bytes);
        self.begin_loss(&[number])?;
        self.cluster.log.append(&format!("--- node {number}: bit {bit} of {path:?} flips"));
        self.cluster.disk(number).flip_bit(&path, bit).map_err(|error| error.to_string())?;
        self.inventory.is_degraded = true;
        self.inventory.corrupt_file = Some((number, table, name));
        self.count("SSTables corrupted", 1);
        Ok(())
    }

    /// Starts a node on an empty disk, with the current members as seeds.
    fn start_empty(&mut self, node: usize) {
        let seeds = self.inventory.members.iter().map(|seed| self.cluster.ip(*seed).to_string());
        self.cluster.machines[node].config.cluster.seeds = seeds.collect();
        if self.host_id(node).is_ok() {
            // The node succeeds the member at its address, whose own predecessor may be gone.
            self.cluster.machines[node].config.cluster.replace_address = None;
        }
        self.cluster.log.append(&format!("--- node {node} starts with an empty disk"));
        self.cluster.start_empty(node);
    }

    fn await_recovery_from(&mut self, recovery: &mut Recovery) -> Result<(), String> {
        let deadline = self.now() + INCIDENT_TIMEOUT;
        let mut next_action = self.now();
        loop {
            self.advance_succession(false)?;
            self.disrupt(recovery)?;
            if let Some((_, node)) = recovery.empty_start.take_if(|(time, _)| *time <= self.now()) {
                self.start_empty(node);
            }
            if self.now() >= next_action {
                next_action = self.now() + RETRY_INTERVAL;
                self.operate(recovery)?;
                match self.unfinished_work(recovery)? {
                    None => break,
                    Some(work) if self.now() > deadline => {
                        return Err(format!("no recovery from {:?}: {work}", recovery.kind));
                    }
                    Some(_) => {}
                }
            }
            self.run_for(CHECK_INTERVAL)?;
        }
        for operation in recovery.operations(&*self.newest_state()?) {
            self.count(&format!("{} {}", operation.kind.name(), operation.phase), 1);
        }
        self.inventory.evicted.clear();
        self.cluster
            .machines
            .iter_mut()
            .for_each(|machine| machine.config.cluster.replace_address = None);
        self.cluster.log.append("--- recovered");
        self.check_quorum_durability()
    }

    /// Issues the commands that are due, and removes the machines that have left.
    fn operate(&mut self, recovery: &mut Recovery) -> Result<(), String> {
        let (state, subject) = (self.newest_state()?, recovery.subject);
        let is_removal = recovery.kind == IncidentKind::RemoveNode;
        let is_active =
            |id| state.operations.get(id).is_some_and(|o| o.phase < OperationPhase::Transition);
        recovery.abort.take_if(|id| !is_active(*id));
        let [outcome, _] = &recovery.outcomes;
        let has_succeeded = matches!(outcome.as_deref().and_then(OnceLock::get), Some(Ok(_)));
        let has_left = recovery.removed.is_some_and(|host| state.members.has_left(&host));
        let has_started = recovery.operations(&state).next().is_some();
        let is_done = if is_removal { has_left } else { has_started || has_succeeded };
        if is_done {
            recovery.command = None;
        }
        let abort = recovery.abort.map(|id| AbortOperation { id: id.0 }.into());
        let commands = [recovery.command.clone(), abort];
        for (index, (command, outcome)) in
            commands.into_iter().zip(&mut recovery.outcomes).enumerate()
        {
            let node = if index == 0 && !is_removal { subject } else { self.random_member() };
            if let Some(command) = command.filter(|_| !is_in_flight(outcome.as_ref())) {
                *outcome = self.send_command(node, command);
            }
        }
        for node in self.inventory.evicted.clone() {
            if self.has_stopped(node) {
                if node == subject && recovery.retires {
                    self.retire(node)
                } else {
                    self.start_empty(node)
                }
            }
        }
        // A node that has left the cluster keeps its files as they are.
        if recovery.command.is_none() && state.operations.active().next().is_none() {
            let members = &self.inventory.members;
            self.inventory.corrupt_file.take_if(|(number, ..)| !members.contains(number));
        }
        if let Some((number, table, name)) = &self.inventory.corrupt_file
            && let Some(node) = self.cluster.machines[*number].node()
        {
            if node.engine().statistics().table_files(*table).iter().all(|(file, _)| file != name) {
                self.inventory.corrupt_file = None;
            } else if self.cluster.random.next_bool(0.1) {
                // Reads and compactions may never touch the corrupt part.
                drop(node.engine().integrity().verify(*table));
            }
        }
        Ok(())
    }

    /// Describes what remains to be done until the members are as expected and have all their data.
    fn unfinished_work(&self, recovery: &Recovery) -> Result<Option<String>, String> {
        let is_busy = recovery.command.is_some()
            || recovery.outcomes.iter().any(|outcome| is_in_flight(outcome.as_ref()))
            || !recovery.triggered.is_empty()
            || !self.is_replication_queue_idle();
        let state = self.newest_state()?;
        if is_busy || state.operations.active().next().is_some() {
            let operations: Vec<_> = state.operations.active().collect();
            let tasks = self.serving_nodes().map(|(number, node)| {
                let tasks = node.task_registry().list().into_iter();
                (number, tasks.filter(|task| !task.state.is_finished()).collect::<Vec<_>>())
            });
            let (command, tasks) = (&recovery.command, tasks.collect::<Vec<_>>());
            return Ok(Some(format!("{command:?}, {operations:?} with tasks {tasks:?}")));
        }
        if let Some(file) = &self.inventory.corrupt_file {
            return Ok(Some(format!("the corrupt SSTable {file:?} is still in use")));
        }
        Ok(self.check_membership().err())
    }

    /// Checks that exactly the expected machines are members, and that all of them agree.
    fn check_membership(&self) -> Result<(), String> {
        let newest = self.newest_state()?;
        let mut expected = BTreeSet::new();
        for number in &self.inventory.members {
            let node = self.cluster.machines[*number].node();
            let node = node.ok_or_else(|| format!("node {number} is not serving"))?;
            let state = node.metadata().state();
            if state.members != newest.members || state.transition.is_some() {
                return Err(format!("node {number} has not applied the last topology change"));
            }
            let is_complete =
                |table: &TableId| node.engine().integrity().incomplete_ranges(*table).is_empty();
            if !node.engine().tables().iter().all(is_complete) {
                return Err(format!("node {number} has incomplete ranges"));
            }
            expected.insert((node.identity().host_id, MemberState::Normal));
        }
        let actual = newest.members.active().map(|member| (member.host_id, member.state));
        match actual.collect::<BTreeSet<_>>() {
            actual if actual == expected => Ok(()),
            actual => Err(format!("the members are {actual:?} instead of {expected:?}")),
        }
    }

    /// Arms the disruptions whose trigger is observed, and applies those that are due.
    fn disrupt(&mut self, recovery: &mut Recovery) -> Result<(), String> {
        for disruption in std::mem::take(&mut recovery.untriggered) {
            match self.observe_trigger(recovery, &disruption)? {
                Some(victim) => {
                    recovery.triggered.push((self.now() + disruption.delay, victim, disruption));
                }
                None => recovery.untriggered.push(disruption),
            }
        }
        let now = self.now();
        let due: Vec<_> = recovery.triggered.extract_if(.., |(time, ..)| *time <= now).collect();
        due.into_iter().try_for_each(|(_, victim, fault)| self.apply(recovery, victim, fault))
    }

    /// Returns the victim of `disruption` if its trigger holds now.
    fn observe_trigger(
        &self,
        recovery: &Recovery,
        disruption: &Disruption,
    ) -> Result<Option<usize>, String> {
        let find_node = |predicate: fn(&Node) -> bool| {
            self.serving_nodes().find(|(_, node)| predicate(node)).map(|(number, _)| number)
        };
        let subject = match disruption.trigger {
            Trigger::Repair => find_node(|node| {
                let tasks = node.task_registry().list();
                let mut running = tasks.iter().filter(|task| !task.state.is_finished());
                running.any(|task| is_repair(&task.kind) && task.description != "blocked ranges")
            }),
            Trigger::Phase(phase) => {
                let state = self.newest_state()?;
                let is_in_phase = recovery.operations(&state).any(|other| other.phase == phase);
                is_in_phase.then_some(recovery.subject)
            }
        };
        Ok(subject.and_then(|subject| match disruption.victim {
            Role::Subject => Some(subject),
            Role::Leader => {
                find_node(|node| node.metadata().raft_status().role == RaftRole::Leader)
            }
            Role::Peer(index) => {
                let peers = self.inventory.members.iter().filter(|node| **node != subject);
                peers.cycle().nth(index).copied()
            }
        }))
    }

    fn apply(
        &mut self,
        recovery: &mut Recovery,
        victim: usize,
        disruption: Disruption,
    ) -> Result<(), String> {
        let Disruption { trigger, effect, downtime, .. } = disruption;
        self.cluster.log.append(&format!("--- node {victim}: {disruption:?}"));
        let can_lose = !self.inventory.is_degraded && self.cluster.machines[victim].is_member();
        let is_joining = victim == recovery.subject
            && matches!(
                recovery.kind,
                IncidentKind::Replace
                    | IncidentKind::ReplaceAtNewAddress
                    | IncidentKind::ReplaceByName(_)
            )
            && recovery.empty_start.is_none();
        let kind = match effect {
            Effect::Abort => return self.abort_newest_operation(recovery),
            Effect::Join => {
                let Inventory { members, evicted, .. } = &self.inventory;
                let is_spare = |node: &usize| !members.contains(node) && !evicted.contains(node);
                if let Some(node) = self.cluster.nodes().find(is_spare) {
                    self.inventory.members.insert(node);
                    self.start_empty(node);
                }
                return Ok(());
            }
            Effect::SetWeight(quarters) => {
                self.send_command(victim, set_weight(quarters));
                return Ok(());
            }
            Effect::Restart if !self.inventory.evicted.contains(&victim) => {
                self.cluster.machines[victim].restart_cleanly();
                return Ok(());
            }
            Effect::Corrupt if can_lose => return self.corrupt(victim),
            Effect::Destroy if can_lose || is_joining => {
                if victim == recovery.subject && recovery.kind != IncidentKind::RemoveNode {
                    (recovery.retires, recovery.command) = (false, None);
                }
                recovery.empty_start = Some((self.now() + downtime, victim));
                return self.destroy(victim);
            }
            Effect::PowerLoss(syncs) => {
                let (torn, reorder) = (syncs % 2 == 0, syncs % 3 == 0);
                FaultKind::PowerLoss { node: victim, syncs, torn, reorder }
            }
            _ => FaultKind::Kill(victim),
        };
        self.count(&format!("crashes in {trigger:?}"), 1);
        self.schedule_fault(&Fault { start_time: Duration::ZERO, duration: downtime, kind });
        self.apply_due_faults();
        Ok(())
    }

    fn abort_newest_operation(&mut self, recovery: &mut Recovery) -> Result<(), String> {
        let state = self.newest_state()?;
        let Some(operation) = recovery.operations(&state).last() else { return Ok(()) };
        recovery.abort = Some(operation.id);
        let member = operation.kind.host().and_then(|host| state.members.get(&host));
        let ip = member.map(|member| member.internode_address.ip());
        if let Some(node) = self.cluster.nodes().find(|node| Some(self.cluster.ip(*node)) == ip) {
            self.inventory.evicted.insert(node);
            recovery.retires |= node == recovery.subject
                && matches!(operation.kind, OperationKind::Bootstrap { .. });
        }
        Ok(())
    }

    fn random_member(&self) -> usize {
        let index = self.cluster.random.below(self.inventory.members.len() as u64) as usize;
        self.inventory.members.iter().nth(index).copied().unwrap_or(0)
    }

    /// Returns the host id of the member at a machine's address.
    pub(super) fn host_id(&self, node: usize) -> Result<HostId, String> {
        let (state, ip) = (self.newest_state()?, self.cluster.ip(node));
        let member = state.members.active().find(|member| member.internode_address.ip() == ip);
        member.map(|member| member.host_id).ok_or_else(|| format!("node {node} is not a member"))
    }

    /// Runs an admin command in the background, unless the node is down.
    pub(super) fn send_command(&self, node: usize, command: Request) -> Option<CommandOutcome> {
        self.cluster.machines[node].node()?;
        let (log, text) =
            (self.cluster.log.clone(), format!("operator -> node {node}: {command:?}"));
        let request = self.cluster.admin_request(node, command);
        log.append(&text);
        Some(self.cluster.spawn(async move {
            let outcome = request.await;
            log.append(&format!("{text}: {:?}", outcome.as_ref().map(Value::to_string)));
            outcome
        }))
    }
}

fn set_weight(quarters: u8) -> Request {
    SetWeight { weight: f64::from(quarters) / 4.0 }.into()
}

fn is_repair(task_kind: &str) -> bool {
    matches!(task_kind, "repair" | "scheduled repair" | "recover")
}

pub(super) fn is_in_flight(outcome: Option<&CommandOutcome>) -> bool {
    outcome.is_some_and(|outcome| outcome.get().is_none())
}

/// Returns the ids of the tables that exist throughout a run, and of their views.
pub(super) fn shared_tables(node: &Node) -> Vec<TableId> {
    let schema = node.metadata().schema();
    let is_shared = |table: &&Arc<Table>| {
        ["sim", "second"].contains(&table.keyspace.as_str())
            && !table.name.starts_with(PRIVATE_TABLE_PREFIX)
    };
    schema.tables().values().filter(is_shared).map(|table| table.id).collect()
}
