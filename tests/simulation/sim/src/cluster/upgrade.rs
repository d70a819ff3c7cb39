//! Mixed feature levels: upgrades, rollbacks and finalization amid the other faults.
//!
//! Until the operator finalizes, no node may store or send anything of the new level. Afterwards, no
//! older binary may serve.

use std::cell::Cell;
use std::time::Duration;

use helenus_admin::FinalizeUpgrade;
use helenus_cluster::health::Condition;
use helenus_cluster::members::FEATURE_LEVEL;
use helenus_node::Node;
use helenus_platform::random::{Random, SeededRandom};

use super::faults::random_millis;
use super::workload::records::new_backup;
use super::{Fault, FaultKind, RANGE_MOVEMENT_TIMEOUT, Simulation};
use crate::harness::Machine;

/// The level of the older binary.
pub(super) const OLD_LEVEL: u32 = FEATURE_LEVEL - 1;
/// The descriptions of the backup steps that the newest level introduces.
const NEW_STEPS: [&str; 2] = ["taking snapshots", "ending the log tails"];
/// Part of the reason with which an older binary stops or refuses to start.
const REFUSAL: &str = "but this binary supports only level";

/// The operator's part in an upgrade so far.
#[derive(Default)]
pub(super) struct UpgradeState {
    is_finalization_requested: Cell<bool>,
}

/// Generates a rolling upgrade. Rollbacks, attempts to finalize and backups, which use the new
/// level, fall at random times, so some precede it and some race with each other.
pub(super) fn plan(seed: u64, machines: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let pick = || random.below(machines as u64) as usize;
    let mut faults = Vec::new();
    let mut add = |start_time, kind| {
        faults.push(Fault { start_time, duration: Duration::ZERO, kind });
    };
    for node in 0..machines {
        add(random_millis(&random, 0, millis / 6), FaultKind::InstallBinary(node, FEATURE_LEVEL));
    }
    for _ in 0..2 {
        let node = pick();
        let start_time = random_millis(&random, millis / 4, millis);
        add(start_time, FaultKind::FinalizeUpgrade(pick()));
        // This races with the survey and the commit.
        add(start_time + random_millis(&random, 0, 8), FaultKind::InstallBinary(node, OLD_LEVEL));
        let end_time = start_time + random_millis(&random, 500, 3_000);
        add(end_time, FaultKind::InstallBinary(node, FEATURE_LEVEL));
    }
    for _ in 0..4 {
        add(random_millis(&random, millis / 4, millis), FaultKind::FinalizeUpgrade(pick()));
        add(random_millis(&random, 0, millis), FaultKind::Backup(pick()));
    }
    faults
}

/// Describes something of the newest level that the node has stored or sent.
fn new_level_usage(node: &Node) -> Option<String> {
    let tasks = node.task_registry().list();
    let step = tasks.iter().find(|task| NEW_STEPS.contains(&task.description.as_str()))?;
    Some(format!("has run the step '{}'", step.description))
}

impl Simulation {
    /// Replaces the binary. A node that is not serving uses it from its next start.
    pub(super) fn install_binary(&self, machine: &Machine, level: u32) {
        if machine.binary_level.replace(level) == level {
            return;
        }
        if level == OLD_LEVEL && machine.node().is_some() {
            self.count("rollbacks", 1);
        }
        machine.restart_cleanly();
    }

    pub(super) fn request_finalization(&self, machine: &Machine) {
        let Some(node) = machine.node() else { return };
        self.upgrade.is_finalization_requested.set(true);
        let task = async move {
            let result = helenus_admin::execute(&node, FinalizeUpgrade).await;
            tracing::info!(?result, "finalizeupgrade returned");
        };
        machine.group.runtime().spawn("operator", Box::pin(task));
    }

    /// Upgrades the nodes that have stopped because their binary is too old.
    pub(super) fn upgrade_refused_nodes(&self) -> Result<(), String> {
        for machine in &self.cluster.machines {
            let Some(reason) = machine.failure().filter(|reason| reason.contains(REFUSAL)) else {
                continue;
            };
            if !self.upgrade.is_finalization_requested.get() {
                return Err(format!("node {} cannot roll back: {reason}", machine.number));
            }
            self.count("older binaries refused", 1);
            machine.binary_level.set(FEATURE_LEVEL);
            machine.restart();
        }
        Ok(())
    }

    /// Checks what each node has stored and sent against the level that it has applied.
    pub(super) fn check_feature_levels(&self) -> Result<(), String> {
        if !self.options.upgrades {
            return Ok(());
        }
        for (number, node) in self.serving_nodes() {
            let level = node.metadata().state().feature_level;
            if level > node.config().supported_level {
                return Err(format!("node {number} serves at a level that it does not support"));
            }
            if level > OLD_LEVEL && !self.upgrade.is_finalization_requested.get() {
                return Err(format!("node {number} is at level {level} without a finalization"));
            }
            if node.managed().store.health.conditions().contains(Condition::ClientsRefused) {
                return Err(format!("node {number} refuses clients, but has not been weakened"));
            }
            // The identity is stored first, and makes an older binary refuse the directory.
            if node.identity().required_level.level <= OLD_LEVEL
                && let Some(usage) = new_level_usage(&node)
            {
                return Err(format!("before the finalization, node {number} {usage}"));
            }
        }
        Ok(())
    }

    /// Once the faults have ended, upgrades the remaining nodes, finalizes, and uses the new level.
    pub(super) fn complete_upgrade(&self) -> Result<(), String> {
        if !self.options.upgrades {
            return Ok(());
        }
        if self.serving_nodes().any(|(_, node)| node.metadata().state().feature_level > OLD_LEVEL) {
            self.count("finalizations during faults", 1);
        }
        for machine in &self.cluster.machines {
            machine.binary_level.set(FEATURE_LEVEL);
            if machine.node().is_none_or(|node| node.config().supported_level < FEATURE_LEVEL) {
                machine.restart();
            }
        }
        self.await_all_serving(RANGE_MOVEMENT_TIMEOUT)?;
        self.upgrade.is_finalization_requested.set(true);
        let staying = self.members_where(|machine| !machine.should_leave());
        let number = *staying.first().ok_or("no member remains")?;
        let node = self.cluster.node(number);
        self.retry_until_ok("finalizing the upgrade", || {
            let node = node.clone();
            async move {
                let finalized = helenus_admin::execute(&node, FinalizeUpgrade).await;
                finalized.map(drop).map_err(|error| error.to_string())
            }
        })?;
        self.retry_until_ok("a backup at the new level", || {
            self.cluster.admin_request(number, new_backup().into())
        })?;
        if self.serving_nodes().any(|(_, node)| new_level_usage(&node).is_some()) {
            self.count("new level used", 1);
        }
        Ok(())
    }
}
