//! Hint convergence check: every acknowledged write reaches every replica without read repair.
//!
//! Hinted handoff does not guarantee this for all writes. Each (written row, final replica) pair is
//! either checked or counted as exempt in [`HintCoverage`]. Repair has no exemptions; see
//! `replicas.rs`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::Simulation;
use super::oracle::{Timestamp, Write};
use crate::workload::locked;

/// Covers a timed-out delivery (10 s), the longest retry backoff (10 s) and a margin.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Coverage of the hint convergence check, counted in (acknowledged row write, replica) pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintCoverage {
    /// The replica was required to hold the write or a newer one.
    pub checked: u64,
    /// The coordinator crashed or its disk failed, possibly before it persisted the hint.
    pub unchecked_coordinator_failed: u64,
    /// The write was acknowledged below QUORUM and the replica acquired the range during the run.
    /// Streaming reads from a quorum, which may lack the write.
    pub unchecked_new_replica: u64,
}

#[derive(Debug)]
pub(crate) struct AcknowledgedWrite {
    pub(crate) write: Write,
    pub(crate) coordinator: usize,
    pub(crate) in_flight: Range<Duration>,
    pub(crate) reached_quorum: bool,
}

/// The minimum timestamp required, by node and key.
type RequiredWrites = BTreeMap<usize, BTreeMap<u64, Timestamp>>;

impl Simulation {
    pub(super) fn await_hint_convergence(&self) -> Result<(), String> {
        let deadline = self.now() + CONVERGENCE_TIMEOUT;
        loop {
            // A node that has joined may still be taking over ranges.
            let (mut missing, coverage) = self.required_writes()?;
            self.hint_coverage.set(Some(coverage));
            let replicas = self.read_replicas()?;
            for (node, required) in &mut missing {
                let oracle = locked(&self.oracle);
                required.retain(|key, timestamp| {
                    let replica = replicas.of(*key).find(|replica| replica.node == *node);
                    !replica
                        .is_some_and(|data| oracle.is_at_least(*key, &data.value(*key), *timestamp))
                });
            }
            missing.retain(|_, required| !required.is_empty());
            if missing.is_empty() {
                return Ok(());
            }
            if self.now() > deadline {
                return Err(format!(
                    "hints did not converge; missing timestamps by node and key: {missing:?}"
                ));
            }
            self.run_for(POLL_INTERVAL)?;
        }
    }

    fn required_writes(&self) -> Result<(RequiredWrites, HintCoverage), String> {
        let (mut required, mut coverage) = (RequiredWrites::new(), HintCoverage::default());
        let history = self.ownership_history()?;
        let current = self.current_ownership()?;
        for acknowledged in &locked(&self.oracle).acknowledged_writes {
            let AcknowledgedWrite { write, coordinator, in_flight, reached_quorum } = acknowledged;
            let coordinator =
                self.cluster.machines.get(*coordinator).ok_or("unknown coordinator")?;
            for (key, _) in &write.keys {
                for host in current.replicas(*key) {
                    let is_new = || history.iter().any(|past| !past.replicas(*key).contains(&host));
                    if coordinator.may_have_lost_hints(in_flight) {
                        coverage.unchecked_coordinator_failed += 1;
                    } else if !reached_quorum && is_new() {
                        coverage.unchecked_new_replica += 1;
                    } else {
                        coverage.checked += 1;
                        let keys = required.entry(self.node_number(host)?).or_default();
                        let timestamp = keys.entry(*key).or_default();
                        *timestamp = write.timestamp.max(*timestamp);
                    }
                }
            }
        }
        Ok((required, coverage))
    }
}
