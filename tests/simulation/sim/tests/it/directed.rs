//! Directed cluster scenarios. Each must pass as is, and must fail with the expected violation on
//! the same seeds once a bug is injected.
//!
//! A scenario holds the vulnerable window open for many requests, so detection does not depend
//! on a particular schedule.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::cluster::{
    Fault, FaultKind, GC_GRACE, Incident, IncidentKind, InjectedBug, Options, Report, Workload,
    run_plan,
};

use crate::cluster::assert_passes;
use crate::{env_number, search_seeds, seeded_tests, selected_seeds};

// Fragments of the expected violation messages.
const LOST_WRITE: &str = "hold the write acknowledged at QUORUM";
const STALE_READ: &str = "at QUORUM: key";
const LOST_HINT: &str = "hints did not converge";
const RESURRECTED_ROW: &str = "resurrected row";
const SKIPPED_WRITE: &str = "a recorded repair skipped";
const INCOMPLETE_REPLICA: &str = "was on all replicas, but now";

struct Scenario {
    seeds: Range<u64>,
    options: Options,
    plan: Vec<Fault>,
}

impl Scenario {
    fn new(seeds: Range<u64>, nodes: usize, replication_factor: usize) -> Self {
        let options = Options {
            nodes,
            replication_factor,
            clients: 6,
            workloads: Workload::UniqueKeys.into(),
            duration: Duration::from_secs(2),
            repair_scheduler: false,
            ..Options::new(0)
        };
        Scenario { seeds, options, plan: Vec::new() }
    }

    fn with_fault(mut self, start_millis: u64, duration_millis: u64, kind: FaultKind) -> Self {
        self.options.topology_changes |=
            matches!(kind, FaultKind::Join(_) | FaultKind::Decommission(_));
        self.options.replication_changes |= matches!(kind, FaultKind::SetReplicationFactor(_));
        let [at, duration] = [start_millis, duration_millis].map(Duration::from_millis);
        assert!(at + duration < self.options.duration, "{kind:?} outlasts the scenario");
        self.plan.push(Fault { start_time: at, duration, kind });
        self
    }

    /// Adds an incident that starts after `start`, and after the previous one.
    fn with_incident(
        mut self,
        start: Duration,
        kind: IncidentKind,
        target: usize,
        downtime: Duration,
    ) -> Self {
        self.options.incidents += 1;
        let kind = FaultKind::Incident(Incident { kind, target, disruptions: Vec::new() });
        self.plan.push(Fault { start_time: start, duration: downtime, kind });
        self
    }

    fn options(&self, seed: u64) -> Options {
        Options { seed, network_topology_strategy: seed.is_multiple_of(2), ..self.options }
    }

    fn assert_passes(&self) -> BTreeMap<String, u64> {
        assert_passes(self.seeds.clone().map(|seed| (self.options(seed), self.plan.clone())))
    }

    fn assert_detects(&self, fault: InjectedFault, violation: &str) {
        self.assert_detection_rate(&format!("{fault:?}"), violation, |options| {
            fault.scope(|| run_plan(&options, &self.plan))
        });
    }

    /// Requires detection on one of two seeds. With `SIM_SEEDS`, requires it on 90% of those, rounded
    /// down, and on at least one.
    fn assert_detection_rate(&self, fault: &str, violation: &str, run: impl Fn(Options) -> Report) {
        if self.seeds != selected_seeds() {
            // CI's further seeds only check that the scenario passes.
            return;
        }
        let detect = |seed| {
            let violations = run(self.options(seed)).violations;
            println!("{fault} on seed {seed}: {violations:#?}");
            violations.into_iter().find(|message| message.contains(violation))
        };
        let first = self.seeds.start;
        let Some(count) = env_number("SIM_SEEDS") else {
            // Incidents make a run several times longer, so they get no second seed.
            let second = (self.options.incidents == 0).then_some(first + 1);
            return assert!(search_seeds(first, second, detect).is_some(), "{fault} not detected");
        };
        let detected = self.seeds.clone().filter_map(detect).count() as u64;
        println!("{fault}: detected on {detected} of {count} seeds");
        assert!(detected >= (count * 9 / 10).max(1), "{fault} not detected often enough");
    }
}

/// Two of three disks stall, so no write can become durable on a quorum. All nodes then lose
/// power, which discards the unsynced writes and the hints that could restore them.
fn acknowledged_writes_survive_power_loss(seeds: Range<u64>) {
    let stall = |node| FaultKind::SlowDisk(node, Duration::from_secs(3_600));
    let mut scenario =
        Scenario::new(seeds, 3, 3).with_fault(500, 500, stall(1)).with_fault(500, 500, stall(2));
    for node in 0..3 {
        let power_loss = FaultKind::PowerLoss { node, syncs: 1, torn: false, reorder: false };
        scenario = scenario.with_fault(1_000, 0, power_loss);
    }
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::RemoteAckBeforeCommitLog, LOST_WRITE);
    scenario.assert_detects(InjectedFault::LocalAckBeforeCommitLog, LOST_WRITE);
}
seeded_tests!(acknowledged_writes_survive_power_loss, 1..2);

/// Throttled streaming keeps replicas pending for seconds. With a replication factor of 1, no
/// second response can supply the rows that they lack.
fn check_pending_replicas(seeds: Range<u64>, change: FaultKind, stream_bytes_per_second: u64) {
    let mut scenario = Scenario::new(seeds, 2, 1).with_fault(200, 0, change);
    scenario.options.stream_bytes_per_second = stream_bytes_per_second;
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::PartitionReadFromPendingReplica, STALE_READ);
    scenario.assert_detects(InjectedFault::RangeReadFromPendingReplica, STALE_READ);
}

fn pending_replica_serves_no_reads_during_bootstrap(seeds: Range<u64>) {
    check_pending_replicas(seeds, FaultKind::Join(2), 1_000);
}
seeded_tests!(pending_replica_serves_no_reads_during_bootstrap, 1..2);

fn pending_replica_serves_no_reads_during_replication_increase(seeds: Range<u64>) {
    check_pending_replicas(seeds, FaultKind::SetReplicationFactor(2), 2_000);
}
seeded_tests!(pending_replica_serves_no_reads_during_replication_increase, 1..2);

/// The node fails after it has received part of its ranges, and returns under load.
#[test]
fn suspended_receiver_loses_no_writes() {
    for (change, receiver, kill_millis, workload) in [
        (FaultKind::Join(3), 3, 2_000, Workload::UniqueKeys),
        (FaultKind::SetReplicationFactor(3), 2, 1_200, Workload::Transactions),
    ] {
        let mut scenario = Scenario::new(selected_seeds(), 3, 2);
        scenario.options.workloads = workload.into();
        scenario.options.clients = 2;
        scenario.options.duration = Duration::from_secs(10);
        scenario.options.stream_bytes_per_second = 2_000;
        let scenario = scenario.with_fault(1_000, 0, change);
        let scenario = scenario.with_fault(kill_millis, 4_000, FaultKind::Kill(receiver));
        assert!(scenario.assert_passes().contains_key("receivers suspended"));
    }
}

fn workload_makes_progress(seeds: Range<u64>) {
    let scenario = Scenario::new(seeds, 2, 2);
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::RejectReads, "no progress");
    scenario.assert_detects(InjectedFault::RejectWrites, "no progress");
}
seeded_tests!(workload_makes_progress, 1..2);

fn check_hints(scenario: &Scenario) {
    scenario.assert_passes();
    scenario.assert_detection_rate("LostHints", LOST_HINT, |options| {
        run_plan(&Options { injected_bug: Some(InjectedBug::LostHints), ..options }, &scenario.plan)
    });
}

fn hints_converge_after_disk_failure(seeds: Range<u64>) {
    check_hints(&Scenario::new(seeds, 4, 3).with_fault(200, 800, FaultKind::BrokenDisk(1)));
}
seeded_tests!(hints_converge_after_disk_failure, 1..2);

fn hints_converge_across_decommission(seeds: Range<u64>) {
    check_hints(&Scenario::new(seeds, 4, 3).with_fault(200, 800, FaultKind::Kill(1)).with_fault(
        800,
        0,
        FaultKind::Decommission(3),
    ));
}
seeded_tests!(hints_converge_across_decommission, 1..2);

fn hints_converge_across_replication_increase(seeds: Range<u64>) {
    let scenario = Scenario::new(seeds, 4, 3).with_fault(200, 800, FaultKind::Kill(1));
    check_hints(&scenario.with_fault(800, 0, FaultKind::SetReplicationFactor(4)));
}
seeded_tests!(hints_converge_across_replication_increase, 1..2);

/// A node misses deletions for longer than `gc_grace_seconds`, while the others compact.
#[test]
fn tombstones_wait_for_repair() {
    let (start, downtime) = (Duration::from_secs(3), GC_GRACE * 2);
    let mut scenario = Scenario::new(selected_seeds(), 3, 3).with_incident(
        start,
        IncidentKind::Outage,
        0,
        downtime,
    );
    scenario.options.workloads = Workload::Deletions.into();
    scenario.options.repair_scheduler = true;
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::PurgeBeforeRepair, RESURRECTED_ROW);
}

/// After the first, full repair, a node misses writes with old timestamps and their hints.
#[test]
fn incremental_repair_delivers_late_writes() {
    let start = Duration::from_secs(9);
    let mut scenario = Scenario::new(selected_seeds(), 3, 3).with_incident(
        start,
        IncidentKind::Outage,
        0,
        Duration::from_secs(6),
    );
    scenario.options.workloads = Workload::Deletions.into();
    scenario.options.clients = 3;
    scenario.options.repair_scheduler = true;
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::RepairSkipsLateWrite, SKIPPED_WRITE);
}

#[test]
fn bootstrap_streams_every_range() {
    let start = Duration::from_secs(8);
    let scenario = Scenario::new(selected_seeds(), 3, 3).with_incident(
        start,
        IncidentKind::Bootstrap,
        0,
        Duration::ZERO,
    );
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::SkipStreamRange, INCOMPLETE_REPLICA);
}

/// Two nodes miss writes in turn and lose their hints. Once the third is destroyed, each is the
/// only copy of some QUORUM writes, so no single source suffices.
#[test]
fn replacement_merges_all_surviving_replicas() {
    let seconds = Duration::from_secs;
    let mut scenario = Scenario::new(selected_seeds(), 3, 3)
        .with_incident(seconds(1), IncidentKind::Outage, 0, seconds(3))
        .with_incident(seconds(8), IncidentKind::Outage, 1, seconds(3))
        .with_incident(seconds(14), IncidentKind::Replace, 2, Duration::ZERO);
    scenario.options.workloads = Workload::Deletions.into();
    scenario.assert_passes();
    scenario.assert_detects(InjectedFault::ReplaceFromSingleReplica, LOST_WRITE);
}
