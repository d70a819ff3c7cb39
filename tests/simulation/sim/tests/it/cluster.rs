//! Cluster scenarios with random fault plans. `docs/testing.md` explains how to select and replay
//! seeds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::failure;
use helenus_sim::cluster::{
    Fault, FaultKind, FaultSet, Options, Progress, Report, Workload, run, run_plan,
};

use crate::{env_number, search_seeds, seeded_tests, selected_seeds};

/// Fault phase duration for tests in which the particular faults do not matter.
const SHORT_DURATION: Duration = Duration::from_secs(4);
/// Number of history lines printed on failure.
const HISTORY_LINES: usize = 40;

fn run_seeds(seeds: Range<u64>, configure: impl Fn(Options) -> Options) -> BTreeMap<String, u64> {
    assert_passes(seeds.map(|seed| {
        let options = configure(Options::new(seed));
        let plan = options.plan();
        (options, plan)
    }))
}

/// Asserts that no run violates an invariant, and that the runs together are not vacuous. Returns
/// the sum of their events.
pub(crate) fn assert_passes(
    runs: impl Iterator<Item = (Options, Vec<Fault>)>,
) -> BTreeMap<String, u64> {
    let mut events = BTreeMap::new();
    let lines = if env_number("SIM_SEED").is_some() { usize::MAX } else { HISTORY_LINES };
    let (mut failed, mut progress) = (Vec::new(), Progress::default());
    for (options, plan) in runs {
        let report = run_plan(&options, &plan);
        println!("seed {}: {}", options.seed, report.coverage_summary());
        for (event, count) in &report.events {
            *events.entry(event.clone()).or_default() += count;
        }
        progress.reads += report.progress_during_faults.reads;
        progress.writes += report.progress_during_faults.writes;
        let checks_hints = options.workloads.contains(Workload::Rows)
            || options.workloads.contains(Workload::UniqueKeys);
        if !report.violations.is_empty() {
            let start = report.history.len().saturating_sub(lines);
            report.history[start..].iter().for_each(|line| println!("{line}"));
            println!("seed {} FAILED: {:.2000}", options.seed, report.violations.join("\n"));
            failed.push((options, report.violations));
        } else if options.mix.is_none() && checks_hints {
            let checked = report.hint_coverage.map_or(0, |hints| hints.checked);
            assert!(checked > 0, "the hint convergence check covered no write: {options:?}");
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(progress.is_sufficient(), "no progress during faults on any seed: {progress:?}");
    events
}

/// Runs a simulation twice, asserts that the runs are identical, and returns the report.
fn run_twice(options: &Options) -> Report {
    let (first, second) = (run(options), run(options));
    for (left, right) in first.history.iter().zip(&second.history) {
        assert_eq!(left, right);
    }
    assert_eq!(first, second);
    assert!(first.violations.is_empty(), "{:#?}", first.violations);
    first
}

#[test]
fn same_seed_gives_same_run() {
    let options_for = |seed| Options { nodes: 3, duration: SHORT_DURATION, ..Options::new(seed) };
    assert_ne!(run_twice(&options_for(1)).trace_hash, run(&options_for(2)).trace_hash);
    // Include replication factor changes.
    let report = run_twice(&Options {
        replication_changes: true,
        duration: SHORT_DURATION / 2,
        ..options_for(0)
    });
    assert!(
        report.history.iter().any(|line| line.contains("operator ->")),
        "the operator task never ran"
    );
}

fn cluster_heals_after_permanent_losses(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| Options::self_healing(options.seed));
    println!("{events:#?}");
    // A single seed need not contain everything.
    if seed_count >= 3 {
        for event in [
            "nodes destroyed",
            "replace completed",
            "bytes streamed",
            "bytes repaired",
            "partitions purged",
            "crashes in Phase(Streaming)",
        ] {
            assert!(events.get(event).is_some_and(|count| *count > 0), "no {event} on any seed");
        }
    }
}
seeded_tests!(cluster_heals_after_permanent_losses, 0..3);

fn replacement_by_name_fences_the_former_owner(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| Options::names(options.seed));
    println!("{events:#?}");
    assert_eq!(events["former owners fenced"], 2 * seed_count);
    // A single seed need not contain everything.
    if seed_count >= 4 {
        for event in [
            "bytes streamed",
            "returns before the replacement",
            "returns during the replacement",
            "returns after the replacement",
        ] {
            assert!(events.get(event).is_some_and(|count| *count > 0), "no {event} on any seed");
        }
    }
}
seeded_tests!(replacement_by_name_fences_the_former_owner, 0..4);

fn invariants_hold_under_random_faults(seeds: Range<u64>) {
    run_seeds(seeds, |options| options);
}
seeded_tests!(invariants_hold_under_random_faults, 1..4);

#[test]
fn single_node_invariants_hold_over_network() {
    run_seeds(selected_seeds(), |options| Options { nodes: 1, ..options });
}

fn schema_history_is_identical_on_all_nodes(seeds: Range<u64>) {
    run_seeds(seeds, |options| Options { workloads: Workload::Schema.into(), ..options });
}
seeded_tests!(schema_history_is_identical_on_all_nodes, 1..2);

fn nodes_join_and_leave_under_load(seeds: Range<u64>) {
    run_seeds(seeds, |options| Options { topology_changes: true, ..options });
}
seeded_tests!(nodes_join_and_leave_under_load, 1..2);

fn transactions_are_linearizable(seeds: Range<u64>) {
    let events = run_seeds(seeds, |options| {
        let options = Options::paxos(options.seed);
        Options { duration: 2 * SHORT_DURATION, incidents: options.incidents.min(1), ..options }
    });
    println!("{events:#?}");
    for event in ["transactions applied", "conditions not met", "serial reads", "unknown outcomes"]
    {
        assert!(events.contains_key(event), "no {event} on any seed");
    }
}
seeded_tests!(transactions_are_linearizable, 1..2);

fn multi_partition_transactions_are_strictly_serializable(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| Options::multi_partition(options.seed));
    println!("{events:#?}");
    // A single seed need not contain everything.
    if seed_count >= 3 {
        for event in [
            "transactions applied",
            "read-only transactions",
            "conditions not met",
            "transfers",
            "audits",
            "batches",
            "ordinary reads",
            "ordinary writes",
            "unknown outcomes",
            "bytes streamed",
        ] {
            assert!(events.get(event).is_some_and(|count| *count > 0), "no {event} on any seed");
        }
    }
}
seeded_tests!(multi_partition_transactions_are_strictly_serializable, first = 1, 0..3);

/// Returns the violations of a run in which transactions race, because leases are refused, and in
/// which many are left unfinished, because half of the early commits fail.
fn run_racing_transactions(seed: u64) -> Vec<String> {
    let commits = Cell::new(0);
    let _interceptor = Interceptor::install(move |message| {
        let fails = match message.verb {
            Verb::PaxosLease => true,
            Verb::Mutation => {
                commits.set(commits.get() + 1);
                commits.get() < 300 && commits.get() % 24 >= 12
            }
            _ => false,
        };
        fails.then_some(VerbFault::Fail(failure::OVERLOADED))
    });
    let options = Options {
        nodes: 5,
        clients: 8,
        latency_max: Duration::from_millis(10),
        duration: Duration::from_secs(1),
        workloads: Workload::MultiPartition.into(),
        repair_scheduler: false,
        ..Options::new(seed)
    };
    run_plan(&options, &[]).violations
}

#[test]
fn racing_transactions_are_strictly_serializable() {
    for seed in selected_seeds() {
        assert_eq!(run_racing_transactions(seed), Vec::<String>::new(), "seed {seed}");
    }
}

/// Asserts that `fault` causes one of `anomalies` on the recorded seed, or on another.
fn assert_transaction_anomaly(fault: InjectedFault, recorded_seed: u64, anomalies: &[&str]) {
    let detect = |seed| {
        let violations = fault.scope(|| run_racing_transactions(seed));
        let is_expected = |message: &String| anomalies.iter().any(|name| message.contains(name));
        let violation = violations.into_iter().find(is_expected)?;
        Some(format!("{fault:?} on seed {seed}: {violation}"))
    };
    let Some(detection) = search_seeds(recorded_seed, 0..15, detect) else {
        panic!("{fault:?} was not detected")
    };
    println!("{detection}");
}

#[test]
fn unvalidated_read_set_is_detected_as_write_skew() {
    assert_transaction_anomaly(InjectedFault::TransactionSkipsReadSet, 3, &["write skew"]);
}

/// The symptoms of a write that reaches one of its partitions late or never.
const TORN_TRANSACTION: &[&str] = &[
    "partial transaction",
    "lost append",
    "incompatible orders",
    "dependency cycle",
    "wrong balance",
];

#[test]
fn primary_committed_first_is_detected() {
    assert_transaction_anomaly(InjectedFault::PrimaryCommittedFirst, 0, TORN_TRANSACTION);
}

#[test]
fn lock_presumed_dead_is_detected() {
    assert_transaction_anomaly(InjectedFault::LockPresumedDead, 0, TORN_TRANSACTION);
}

fn short_index_run(seed: u64) -> Options {
    let options = Options::indexes(seed);
    Options { duration: SHORT_DURATION, incidents: options.incidents.min(1), ..options }
}

fn filtered_queries_match_the_model(seeds: Range<u64>) {
    let events = run_seeds(seeds, |options| short_index_run(options.seed));
    println!("{events:#?}");
    assert!(events["index files built"] > 0, "no SSTable was indexed on any seed");
}
seeded_tests!(filtered_queries_match_the_model, 1..2);

#[test]
fn skipped_post_filter_is_detected() {
    let options = Options { topology_changes: false, ..short_index_run(0) };
    let violations = InjectedFault::SkipPostFilter.scope(|| run_plan(&options, &[])).violations;
    assert!(violations.iter().any(|message| message.contains("wrong result")), "{violations:?}");
}

fn change_log_is_complete(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| {
        let options = Options::changes(options.seed);
        Options { duration: 2 * SHORT_DURATION, incidents: options.incidents.min(1), ..options }
    });
    println!("{events:#?}");
    assert!(events["changes acknowledged"] > 0);
    // A single seed may have one replica, which forms no groups.
    assert!(seed_count < 2 || events["changes grouped"] > 0);
    assert!(events["changes with several ids"] * 100 < events["changes received"]);
}
seeded_tests!(change_log_is_complete, 0..2);

#[test]
fn skipped_change_event_is_detected() {
    let options =
        Options { topology_changes: false, duration: SHORT_DURATION / 2, ..Options::changes(0) };
    let violations = InjectedFault::SkipChangeEvent.scope(|| run_plan(&options, &[])).violations;
    assert!(violations.iter().any(|message| message.contains("log lacks")), "{violations:?}");
}

fn views_match_their_base_table(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| Options::views(options.seed));
    println!("{events:#?}");
    // A single seed need not contain everything.
    if seed_count >= 4 {
        for event in [
            "view rows required",
            "conditional writes",
            "failed writes",
            "pointers swept",
            "views replaced",
            "nodes destroyed",
            "bytes streamed",
        ] {
            assert!(events.get(event).is_some_and(|count| *count > 0), "no {event} on any seed");
        }
    }
}
seeded_tests!(views_match_their_base_table, 0..4);

#[test]
fn sweep_that_applies_the_filter_of_a_view_is_detected() {
    let detect = |seed| {
        let options = Options {
            nodes: 3,
            duration: Duration::from_secs(6),
            workloads: Workload::Views.into(),
            ..Options::new(seed)
        };
        let report = InjectedFault::SweepFilteredRows.scope(|| run_plan(&options, &[]));
        report.violations.into_iter().find(|message| message.contains("missing view row"))
    };
    assert!(search_seeds(1, 0..10, detect).is_some());
}

/// Coordinators are killed in turn. Slow links keep many of their writes between the two steps.
#[test]
fn base_row_before_its_pointer_is_detected() {
    let kill = |index: u32| Fault {
        start_time: Duration::from_millis(300 + 600 * u64::from(index)),
        duration: Duration::from_millis(50),
        kind: FaultKind::Kill(index as usize % 3),
    };
    let plan: Vec<Fault> = (0..9).map(kill).collect();
    let detect = |seed| {
        let options = Options {
            nodes: 3,
            clients: 10,
            latency_max: Duration::from_millis(40),
            duration: Duration::from_secs(6),
            workloads: Workload::Views.into(),
            ..Options::new(seed)
        };
        let report = InjectedFault::BaseRowBeforePointer.scope(|| run_plan(&options, &plan));
        report.violations.into_iter().find(|message| message.contains("missing view row"))
    };
    // About one seed in five shows it, since a refill may supply the pointer first.
    assert!(search_seeds(1, 0..40, detect).is_some());
}

fn upgrades_roll_back_until_they_are_finalized(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let events = run_seeds(seeds, |options| Options {
        upgrades: true,
        topology_changes: options.seed.is_multiple_of(2),
        // A finalization needs a moment at which every member responds.
        fault_set: if options.seed.is_multiple_of(4) {
            options.fault_set
        } else {
            FaultSet::ShortDelays
        },
        ..options
    });
    println!("{events:#?}");
    // A single seed need not contain everything.
    if seed_count >= 4 {
        for event in
            ["rollbacks", "finalizations during faults", "older binaries refused", "new level used"]
        {
            assert!(events.contains_key(event), "no {event} on any seed");
        }
    }
}
seeded_tests!(upgrades_roll_back_until_they_are_finalized, 0..4);

#[test]
fn use_of_an_unfinalized_level_is_detected() {
    let options =
        Options { upgrades: true, nodes: 3, duration: SHORT_DURATION / 2, ..Options::new(0) };
    let kind = FaultKind::Backup(0);
    let plan = [Fault { start_time: Duration::ZERO, duration: Duration::ZERO, kind }];
    let report = InjectedFault::UseLevelBeforeFinalization.scope(|| run_plan(&options, &plan));
    let is_detected = |message: &String| message.contains("before the finalization");
    assert!(report.violations.iter().any(is_detected), "{:?}", report.violations);
}

fn replication_changes_under_load(seeds: Range<u64>) {
    // A single node cannot change its replication factor.
    run_seeds(seeds, |options| Options {
        replication_changes: true,
        nodes: options.nodes.max(2),
        ..options
    });
}
seeded_tests!(replication_changes_under_load, 1..2);

fn cross_dc_forwarding_loses_no_writes(seeds: Range<u64>) {
    run_seeds(seeds, |options| Options { multi_dc: true, ..options });
}
seeded_tests!(cross_dc_forwarding_loses_no_writes, 1..2);

fn disk_faults_lose_no_writes(seeds: Range<u64>) {
    run_seeds(seeds, |options| Options { disk_faults: true, ..options });
}
seeded_tests!(disk_faults_lose_no_writes, 1..2);

fn disk_faults_during_topology_changes(seeds: Range<u64>) {
    run_seeds(seeds, |options| Options { disk_faults: true, topology_changes: true, ..options });
}
seeded_tests!(disk_faults_during_topology_changes, 1..2);
