//! Starts and ends timed faults while simulated time advances.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Duration;

use helenus_platform::disk::PowerLossOptions;
use helenus_platform::net::Latency;

use super::workload::client_ip;
use super::{Fault, FaultKind, Simulation, scale_down};
use crate::harness::Machine;
use crate::workload::locked;

/// Maximum time that a power loss waits for its triggering sync.
const POWER_LOSS_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a kill waits for a half-applied write.
const KILL_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the nodes to accept a step of all clocks: 3 s, and a round of comparisons.
const CLOCK_CORRECTION_TIME: Duration = Duration::from_secs(5);

/// The start or end of a fault.
#[derive(Clone, Debug)]
enum Action {
    Begin(FaultKind),
    End(FaultKind),
}

/// A power loss waiting for its triggering sync.
struct PendingPowerLoss {
    node: usize,
    options: PowerLossOptions,
    deadline: Duration,
}

/// A kill waiting for a half-applied write.
struct PendingKill {
    node: usize,
    deadline: Duration,
}

/// The faults that have yet to start or end.
#[derive(Default)]
pub(super) struct FaultSchedule {
    /// Ordered by time.
    actions: VecDeque<(Duration, Action)>,
    pending_losses: Vec<PendingPowerLoss>,
    pending_kills: Vec<PendingKill>,
}

impl Simulation {
    /// Schedules a fault whose start time is relative to now.
    pub(super) fn schedule_fault(&self, fault: &Fault) {
        let start = self.now() + fault.start_time;
        let actions = &mut self.schedule.borrow_mut().actions;
        for (time, action) in [
            (start, Action::Begin(fault.kind.clone())),
            (start + fault.duration, Action::End(fault.kind.clone())),
        ] {
            actions.insert(actions.partition_point(|(other, _)| *other <= time), (time, action));
        }
    }

    pub(super) fn apply_due_faults(&self) {
        let schedule = &mut *self.schedule.borrow_mut();
        while schedule.actions.front().is_some_and(|(time, _)| *time <= self.now())
            && let Some((_, action)) = schedule.actions.pop_front()
        {
            self.apply_action(&action, schedule);
        }
        self.cluster.machines.iter().for_each(Machine::restart_if_stopped);
        let is_due = |power_loss: &mut PendingPowerLoss| {
            self.now() >= power_loss.deadline || self.cluster.disk(power_loss.node).is_powered_off()
        };
        for power_loss in schedule.pending_losses.extract_if(.., is_due) {
            self.trigger_power_loss(&power_loss);
        }
        let is_due = |kill: &mut PendingKill| {
            self.now() >= kill.deadline || self.has_half_applied_write(kill.node)
        };
        for PendingKill { node, deadline } in schedule.pending_kills.extract_if(.., is_due) {
            self.count("kills during a write", u64::from(self.now() < deadline));
            self.cluster.log.append(&format!("--- node {node} is killed"));
            self.cluster.machines[node].kill();
        }
    }

    fn trigger_power_loss(&self, power_loss: &PendingPowerLoss) {
        let Some(machine) = self.cluster.machines.get(power_loss.node) else { return };
        self.cluster.log.append(&format!("--- node {} loses power", power_loss.node));
        machine.lose_power(power_loss.options);
    }

    #[expect(clippy::too_many_lines, reason = "one arm per kind of fault")]
    fn apply_action(&self, action: &Action, schedule: &mut FaultSchedule) {
        let FaultSchedule { pending_losses, pending_kills, .. } = schedule;
        let (kind, is_start) = match action {
            Action::Begin(kind) => (kind, true),
            Action::End(kind) => (kind, false),
        };
        self.cluster
            .log
            .append(&format!("--- {} {kind:?}", if is_start { "begins:" } else { "ends:" }));
        let ip = |node: usize| self.cluster.ip(node);
        let Some(machine) = self.cluster.machines.get(primary_node(kind)) else { return };
        match (kind, is_start) {
            (FaultKind::Kill(_), true) => machine.kill(),
            (FaultKind::KillDuringWrite(node), true) => {
                let deadline = self.now() + KILL_WRITE_TIMEOUT;
                pending_kills.push(PendingKill { node: *node, deadline });
            }
            (FaultKind::LoseHints(node), true) if machine.is_member() => {
                self.cluster.delete_hints(*node);
            }
            (FaultKind::PowerLoss { node, syncs, torn, reorder }, true) => {
                machine.disk.crash_at_sync(machine.disk.syncs() + syncs);
                let options = PowerLossOptions { torn: *torn, reorder: *reorder };
                pending_losses.push(PendingPowerLoss {
                    node: *node,
                    options,
                    deadline: self.now() + POWER_LOSS_SYNC_TIMEOUT,
                });
            }
            (
                FaultKind::Kill(node)
                | FaultKind::KillDuringWrite(node)
                | FaultKind::LoseHints(node)
                | FaultKind::PowerLoss { node, .. },
                false,
            ) => {
                // The power loss may still be waiting for its sync.
                for power_loss in
                    pending_losses.extract_if(.., |power_loss| power_loss.node == *node)
                {
                    self.trigger_power_loss(&power_loss);
                }
                if let FaultKind::KillDuringWrite(_) = kind {
                    pending_kills.retain(|kill| kill.node != *node);
                }
                self.reconnect(*node);
                machine.start();
            }
            (FaultKind::Pause(_), true) => {
                machine.record_stall();
                machine.group.pause();
            }
            (FaultKind::Pause(_), false) => machine.group.resume(),
            (FaultKind::Isolate(node), true) => self.cluster.network.isolate(ip(*node)),
            (FaultKind::Isolate(node), false) => self.reconnect(*node),
            (FaultKind::OneWayPartition(from, to), true) => {
                self.cluster.network.block_link(ip(*from), ip(*to))
            }
            (FaultKind::OneWayPartition(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to))
            }
            (FaultKind::Partition(from, to), true) => {
                self.cluster.network.partition(&[ip(*from)], &[ip(*to)])
            }
            (FaultKind::Partition(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to));
                self.cluster.network.heal(ip(*to), ip(*from));
            }
            (FaultKind::SlowLink(from, to, max_delay), _) => {
                let slow_latency = Latency {
                    max: *max_delay,
                    spike_probability: 0.1,
                    spike_max: *max_delay,
                    ..Latency::default()
                };
                let latency = if is_start { slow_latency } else { self.options.latency() };
                self.cluster.network.set_link_latency(ip(*from), ip(*to), latency);
            }
            (FaultKind::Reorder(_), is_start) => machine.set_reordering(is_start),
            (FaultKind::ResetConnections(first, second), _) => {
                self.cluster.network.reset(ip(*first), ip(*second))
            }
            (FaultKind::ClockSkew(_, micros), true) => machine.group.step_wall_clock(*micros),
            (FaultKind::ClockSkew(_, micros), false) => machine.group.step_wall_clock(-micros),
            (FaultKind::ClockJump(micros), true) => self.begin_clock_jump(*micros),
            (FaultKind::ClockJump(micros), false) => self.end_clock_jump(*micros),
            (FaultKind::ClockDrift(_, rate), true) => machine.group.set_drift(*rate),
            (FaultKind::ClockDrift(..), false) => machine.group.set_drift(0),
            (FaultKind::SlowDisk(_, max_delay), true) => {
                machine.record_stall();
                machine.group.set_worker_delay(*max_delay);
            }
            (FaultKind::SlowDisk(..), false) => machine.group.set_worker_delay(Duration::ZERO),
            (FaultKind::FullDisk(_), true) => machine.fail_disk(|disk| disk.set_full(true)),
            (FaultKind::FullDisk(_), false) => machine.disk.set_full(false),
            (FaultKind::BrokenDisk(_), true) => {
                machine.fail_disk(|disk| disk.fail_after_io_ops(0, ErrorKind::Other));
            }
            (FaultKind::FailingSyncs(_), true) => machine.fail_disk(|disk| disk.fail_sync(true)),
            (FaultKind::BrokenDisk(_) | FaultKind::FailingSyncs(_), false) => machine.restart(),
            // A process that cannot open its files does not start.
            (FaultKind::NoDescriptors(_), true) if machine.node().is_none() => {}
            (FaultKind::NoDescriptors(_), is_start) => {
                machine.record_stall();
                machine.disk.set_descriptors_exhausted(is_start);
            }
            (FaultKind::Backup(node), true) => self.request_backup(*node),
            (FaultKind::MergingRestore(node, table), true) => self.request_merge(*node, *table),
            (FaultKind::Join(_), true) => {
                self.has_joined_during_jump
                    .update(|earlier| earlier || self.are_clocks_ahead.get());
                machine.power_on();
            }
            (FaultKind::Decommission(_), true) => self.request_decommission(machine),
            (FaultKind::ScaleDown(remaining), true) => self.request_scale_down(*remaining),
            (FaultKind::SetReplicationFactor(replicas), true) => {
                self.request_replication_factor(*replicas)
            }
            (FaultKind::InstallBinary(_, level), true) => self.install_binary(machine, *level),
            (FaultKind::FinalizeUpgrade(_), true) => self.request_finalization(machine),
            (
                FaultKind::Join(_)
                | FaultKind::Backup(_)
                | FaultKind::MergingRestore(..)
                | FaultKind::InstallBinary(..)
                | FaultKind::FinalizeUpgrade(_)
                | FaultKind::Decommission(_)
                | FaultKind::ScaleDown(_)
                | FaultKind::SetReplicationFactor(_),
                false,
            )
            | (FaultKind::LoseHints(_) | FaultKind::Incident(_), _) => {}
        }
    }

    fn step_all_clocks(&self, micros: i64) {
        for machine in &self.cluster.machines {
            machine.group.step_wall_clock(micros);
        }
    }

    fn begin_clock_jump(&self, micros: i64) {
        self.have_clocks_jumped.set(true);
        self.are_clocks_ahead.set(true);
        locked(&self.oracle).clients_paused_until = Duration::MAX;
        self.step_all_clocks(micros);
    }

    fn end_clock_jump(&self, micros: i64) {
        self.are_clocks_ahead.set(false);
        self.step_all_clocks(-micros);
        self.resume_clients();
    }

    /// Lets paused clients continue, once the nodes have accepted the corrected time.
    fn resume_clients(&self) {
        let paused_until = &mut locked(&self.oracle).clients_paused_until;
        *paused_until = (self.now() + CLOCK_CORRECTION_TIME).min(*paused_until);
    }

    /// Undoes the isolation of a node from its peers and clients.
    pub(super) fn reconnect(&self, node: usize) {
        let ip = self.cluster.ip(node);
        let clients = self.clients().map(|(workload, number)| client_ip(workload, number));
        let clients = clients.chain([scale_down::COMMAND_IP]);
        let peers = self.cluster.machines.iter().map(Machine::ip).chain(clients);
        for peer in peers.filter(|peer| *peer != ip) {
            self.cluster.network.heal(ip, peer);
            self.cluster.network.heal(peer, ip);
        }
    }

    pub(super) fn reset_latencies(&self) {
        for node in self.cluster.nodes() {
            (0..node).for_each(|peer| self.cluster.set_latency(node, peer, self.options.latency()));
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&self) {
        let FaultSchedule { pending_losses, .. } = self.schedule.take();
        pending_losses.iter().for_each(|power_loss| self.trigger_power_loss(power_loss));
        self.cluster.log.append("--- all faults end");
        self.cluster.network.heal_all();
        self.reset_latencies();
        self.resume_clients();
        for machine in &self.cluster.machines {
            machine.disk.set_descriptors_exhausted(false);
            machine.group.resume();
            machine.group.set_worker_delay(Duration::ZERO);
            machine.group.reset_clock();
            machine.set_reordering(false);
            machine.disk.set_full(false);
            if machine.has_disk_failed() {
                machine.restart();
            }
            machine.start();
        }
    }
}

/// Returns the first node that a fault affects, or 0 for a cluster-wide one.
fn primary_node(kind: &FaultKind) -> usize {
    match kind {
        FaultKind::Kill(node)
        | FaultKind::KillDuringWrite(node)
        | FaultKind::PowerLoss { node, .. }
        | FaultKind::LoseHints(node)
        | FaultKind::Pause(node)
        | FaultKind::Isolate(node)
        | FaultKind::OneWayPartition(node, _)
        | FaultKind::Partition(node, _)
        | FaultKind::SlowLink(node, ..)
        | FaultKind::Reorder(node)
        | FaultKind::ResetConnections(node, _)
        | FaultKind::ClockSkew(node, _)
        | FaultKind::ClockDrift(node, _)
        | FaultKind::SlowDisk(node, _)
        | FaultKind::FullDisk(node)
        | FaultKind::BrokenDisk(node)
        | FaultKind::FailingSyncs(node)
        | FaultKind::NoDescriptors(node)
        | FaultKind::Backup(node)
        | FaultKind::MergingRestore(node, _)
        | FaultKind::InstallBinary(node, _)
        | FaultKind::FinalizeUpgrade(node)
        | FaultKind::Join(node)
        | FaultKind::Decommission(node) => *node,
        FaultKind::ClockJump(_)
        | FaultKind::ScaleDown(_)
        | FaultKind::SetReplicationFactor(_)
        | FaultKind::Incident(_) => 0,
    }
}
