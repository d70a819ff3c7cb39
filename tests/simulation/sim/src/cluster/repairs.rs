//! The promise of a recorded repair: every replica holds what any replica held at its start.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_platform::murmur3;
use helenus_storage::model::Token;

use super::oracle::Timestamp;
use super::replicas::summarize;
use super::workload::{FIRST_COLD_KEY, partition_key};
use super::{Simulation, Workload};
use crate::workload::locked;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The writes to `sim.cold` that were seen on a replica and that no repair has covered yet.
#[derive(Default)]
pub(super) struct RepairCheck {
    next_check: Duration,
    /// The ownership epoch and the number of data losses for which `writes` is valid.
    period: Option<(u64, u64)>,
    /// For each key and version, the latest repair start of the replica when it was seen there. A
    /// repair with a later time started afterwards, whatever the clocks show.
    writes: BTreeMap<(u64, Timestamp), i64>,
}

impl Simulation {
    /// Checks the cold rows, which get no read repair, against the repair history.
    pub(super) fn check_recorded_repairs(&self) -> Result<(), String> {
        let mut check = self.repair_check.borrow_mut();
        if !self.options.runs(Workload::Deletions) || self.now() < check.next_check {
            return Ok(());
        }
        check.next_check = self.now() + CHECK_INTERVAL;
        let epoch = self.workload_context().stable_ownership_epoch();
        let period = epoch.map(|epoch| (epoch, locked(&self.oracle).loss_count()));
        if check.period != period {
            check.period = period;
            check.writes.clear();
        }
        let states = self.serving_nodes().map(|(_, node)| node.metadata().state());
        let Some(state) = states.max_by_key(|state| state.epoch) else { return Ok(()) };
        let Some(table) = state.schema.table("sim", "cold") else { return Ok(()) };
        if period.is_none() || self.inventory.is_degraded {
            return Ok(());
        }
        let replicas = self.read_replicas()?;
        let oracle = locked(&self.oracle);
        let mut violations = Vec::new();
        for ((key, timestamp), started_at) in std::mem::take(&mut check.writes) {
            let token = Token(murmur3::token(&partition_key(key).to_be_bytes()));
            if state.repairs.repaired_at(table.id, token, token) <= Some(started_at) {
                check.writes.insert((key, timestamp), started_at);
            } else if replicas
                .of(key)
                .all(|data| oracle.is_at_least(key, &data.value(key), timestamp))
            {
                self.count("repaired writes checked", 1);
            } else {
                let found = replicas.describe(key);
                let skipped = format!("a recorded repair skipped key {key} @{timestamp}: {found}");
                let is_deletion = oracle.is_deletion(key, timestamp);
                let prefix = if is_deletion { "resurrected row: " } else { "" };
                violations.push(format!("{prefix}{skipped}"));
            }
        }
        for key in oracle.keys().into_iter().filter(|key| *key >= FIRST_COLD_KEY) {
            let mut latest_starts = Vec::new();
            for data in replicas.of(key) {
                let started_at =
                    self.cluster.node(data.node).engine().latest_repair_start(table.id);
                let started_at = started_at.map_err(|error| error.to_string())?;
                latest_starts.push(started_at);
                if let Some((timestamp, _)) = data.rows.get(&key).filter(|_| data.is_durable) {
                    check.writes.entry((key, *timestamp)).or_insert(started_at);
                }
            }
            // Deletions have no visible version, but any majority includes a replica that has
            // acknowledged the last QUORUM write.
            if 2 * latest_starts.len() > replicas.factor(key)
                && let Some(started_at) = latest_starts.into_iter().max()
            {
                check.writes.entry((key, oracle.floor_at_quorum(key))).or_insert(started_at);
            }
        }
        summarize(&violations)
    }
}
