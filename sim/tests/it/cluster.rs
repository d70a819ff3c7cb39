//! Cluster scenarios with random fault plans. `docs/testing.md` explains how to select and replay
//! seeds.
#![expect(clippy::print_stdout, reason = "a failure is told with its history")]

use std::time::Duration;

use helenus_sim::cluster::{Fault, Options, Progress, Report, Work, run, run_plan};

use crate::{env_number, seeds};

/// How long faults are made where it does not matter which.
const SHORT: Duration = Duration::from_secs(4);
/// Lines of the history that a failure prints.
const LINES: usize = 40;

fn try_seeds(default_count: u64, with: impl Fn(Options) -> Options) {
    assert_passes(seeds(default_count).map(|seed| {
        let options = with(Options::new(seed));
        let plan = options.plan();
        (options, plan)
    }));
}

/// Asserts that no run violates an invariant, and that the runs together are not vacuous.
pub(crate) fn assert_passes(runs: impl Iterator<Item = (Options, Vec<Fault>)>) {
    let lines = if env_number("SIM_SEED").is_some() { usize::MAX } else { LINES };
    let (mut failed, mut progress) = (Vec::new(), Progress::default());
    for (options, plan) in runs {
        let report = run_plan(&options, &plan);
        println!("seed {}: {}", options.seed, report.coverage_summary());
        progress.reads += report.progress_during_faults.reads;
        progress.writes += report.progress_during_faults.writes;
        if !report.violations.is_empty() {
            let start = report.history.len().saturating_sub(lines);
            report.history[start..].iter().for_each(|line| println!("{line}"));
            failed.push((options, report.violations));
        } else if !matches!(options.work, Work::Schema | Work::Claims) {
            let checked = report.hint_coverage.map_or(0, |hints| hints.checked);
            assert!(checked > 0, "the hint convergence check covered no write: {options:?}");
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(progress.is_sufficient(), "no progress during faults on any seed: {progress:?}");
}

/// What comes of it twice.
fn run_twice(options: &Options) -> Report {
    let (first, second) = (run(options), run(options));
    for (one, other) in first.history.iter().zip(&second.history) {
        assert_eq!(one, other);
    }
    assert_eq!(first, second);
    assert!(first.violations.is_empty(), "{:#?}", first.violations);
    first
}

#[test]
fn the_same_seed_is_the_same_run() {
    let of = |seed| Options { nodes: 3, duration: SHORT, ..Options::new(seed) };
    assert_ne!(run_twice(&of(1)).trace_hash, run(&of(2)).trace_hash);
    // An operator takes replicas away and gives them back.
    let report = run_twice(&Options { replication: true, duration: SHORT / 2, ..of(0) });
    assert!(report.history.iter().any(|line| line.contains("operator ->")), "no operator");
}

#[test]
fn promises_are_kept_whatever_goes_wrong() {
    try_seeds(4, |options| options);
}

#[test]
fn one_node_keeps_its_promises_to_clients_on_a_network() {
    try_seeds(1, |options| Options { nodes: 1, ..options });
}

#[test]
fn changes_of_the_schema_are_one_history_on_all_nodes() {
    try_seeds(3, |options| Options { work: Work::Schema, ..options });
}

#[test]
fn nodes_join_and_leave_while_clients_are_at_work() {
    try_seeds(3, |options| Options { moves: true, ..options });
}

#[test]
fn one_node_decides_who_gets_a_key() {
    try_seeds(3, |options| Options { work: Work::Claims, ..options });
    try_seeds(3, |options| Options { work: Work::Claims, moves: true, ..options });
}

#[test]
fn replicas_change_while_clients_are_at_work() {
    // One node has no choice.
    try_seeds(3, |options| Options { replication: true, nodes: options.nodes.max(2), ..options });
}

#[test]
fn writes_are_passed_on_in_another_data_centre_and_nothing_is_lost() {
    try_seeds(3, |options| Options { far: true, ..options });
}

#[test]
fn disks_fail_and_nothing_is_lost() {
    try_seeds(3, |options| Options { disks: true, ..options });
}

#[test]
fn disks_fail_while_nodes_join_and_leave() {
    try_seeds(3, |options| Options { disks: true, moves: true, ..options });
}
