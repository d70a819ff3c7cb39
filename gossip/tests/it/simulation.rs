//! Checks the convergence and detection budgets in a small simulated cluster. For a large one, run
//! `cargo run --release -p helenus-gossip --example simulate`.

#[path = "../../examples/simulate/scenario.rs"]
mod scenario;
#[path = "../../examples/simulate/world.rs"]
mod world;

use helenus_gossip::Config;

use scenario::{Outcome, Plan, Scenario, quantile, run};

fn plan(scenario: Scenario, seed: u64) -> Plan {
    Plan {
        scenario,
        nodes: 60,
        seconds: 240,
        loss: 0.05,
        seed,
        config: Config::new("simulated"),
        serialize: true,
    }
}

/// Asserts that changes reach all nodes within 10 rounds, crashes are detected by all within 10 s,
/// and there are no false convictions.
fn assert_budgets(outcome: &Outcome, crash_count: usize) {
    let stats = &outcome.stats;
    assert_eq!(
        (stats.false_convictions, stats.convictions_after_local_pause),
        (0, 0),
        "{outcome:?}"
    );
    assert!(stats.rounds_to_propagate.len() >= 10, "{outcome:?}");
    assert!(quantile(&stats.rounds_to_propagate, 1.0) <= 10.0, "{outcome:?}");
    assert!(stats.seconds_to_convict.len() >= crash_count, "{outcome:?}");
    if crash_count > 0 {
        assert!(quantile(&stats.seconds_to_convict, 1.0) <= 10.0, "{outcome:?}");
    }
}

#[test]
fn runs_are_deterministic() {
    let short_plan = |seed| Plan { nodes: 20, seconds: 60, ..plan(Scenario::Loss, seed) };
    let first = run(&short_plan(1));
    assert_eq!(run(&short_plan(1)), first);
    assert_ne!(run(&short_plan(2)).stats.trace, first.stats.trace);
    let in_memory = run(&Plan { serialize: false, ..short_plan(1) });
    assert_eq!(in_memory, first, "serialization must not affect the outcome");
}

#[test]
fn budgets_hold_under_loss() {
    assert_budgets(&run(&plan(Scenario::Loss, 1)), 3);
}

#[test]
fn long_delays_cause_no_false_convictions() {
    let outcome = run(&plan(Scenario::Delay, 2));
    assert_eq!(outcome.stats.false_convictions, 0, "{outcome:?}");
    assert!(quantile(&outcome.stats.rounds_to_propagate, 1.0) <= 12.0, "{outcome:?}");
}

#[test]
fn budgets_hold_under_asymmetric_partitions() {
    assert_budgets(&run(&plan(Scenario::Asymmetric, 3)), 3);
}

#[test]
fn flapping_nodes_do_not_affect_others() {
    let outcome = run(&plan(Scenario::Flapping, 4));
    assert_eq!(outcome.stats.false_convictions, 0, "{outcome:?}");
    assert!(quantile(&outcome.stats.rounds_to_propagate, 1.0) <= 10.0, "{outcome:?}");
    assert!(outcome.stats.convictions > 0, "{outcome:?}");
}

#[test]
fn paused_node_convicts_no_peers() {
    assert_budgets(&run(&plan(Scenario::Pauses, 5)), 0);
}

#[test]
fn split_halves_convict_each_other_and_recover() {
    let outcome = run(&Plan { seconds: 60, ..plan(Scenario::Split, 6) });
    assert_eq!(outcome.stats.false_convictions, 60 * 60 / 2, "{outcome:?}");
    assert!(quantile(&outcome.seconds_to_recover, 1.0) <= 20.0, "{outcome:?}");
}

#[test]
fn cluster_recovers_from_mass_restart() {
    let outcome = run(&Plan { seconds: 60, ..plan(Scenario::Restart, 7) });
    assert_eq!(outcome.stats.false_convictions, 0, "{outcome:?}");
    assert!(quantile(&outcome.seconds_to_recover, 1.0) <= 45.0, "{outcome:?}");
}

/// Validates the harness: it must detect a phi threshold that is too low or too high.
#[test]
fn bad_thresholds_are_detected() {
    let mut aggressive = plan(Scenario::Loss, 8);
    aggressive.config.phi_threshold = 0.8;
    assert!(run(&aggressive).stats.false_convictions > 0);
    let mut slow = plan(Scenario::Loss, 8);
    slow.config.phi_threshold = 8.0;
    assert!(quantile(&run(&slow).stats.seconds_to_convict, 1.0) > 10.0);
}
