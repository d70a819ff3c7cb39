//! Simulation tests. This file contains the single-node ones: determinism, durability guarantees
//! and detection of injected bugs.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod archive;
mod availability;
mod blocking_io;
mod cluster;
mod directed;
mod long_run;
mod metadata;
mod mixed;
mod node;
mod paxos;
mod reads;

use helenus_node::config::DurabilityMode;
use helenus_sim::{InjectedBug, Options, run};

const MODES: [DurabilityMode; 3] =
    [DurabilityMode::Group, DurabilityMode::Periodic, DurabilityMode::Batch];

#[expect(clippy::expect_used, reason = "a mistyped seed must fail the test")]
fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect(name))
}

/// Returns `SIM_SEEDS` seeds starting at `SIM_FIRST`, or only `SIM_SEED`.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    if let Some(seed) = env_number("SIM_SEED") {
        return seed..seed + 1;
    }
    let first = env_number("SIM_FIRST").unwrap_or(0);
    first..first + env_number("SIM_SEEDS").unwrap_or(default_count)
}

#[test]
fn same_seed_gives_same_run() {
    let first = run(Options::new(1));
    assert_eq!(first, run(Options::new(1)));
    assert_ne!(first.trace_hash, run(Options::new(2)).trace_hash);
}

#[test]
fn invariants_hold_in_every_durability_mode() {
    let mut checks = 0;
    for seed in seeds(2) {
        for durability in MODES {
            let options = Options { durability, ..Options::new(seed) };
            let report = run(options);
            assert_eq!(report.violations, [], "{options:?}");
            checks += report.checks;
        }
    }
    let minimum = 333 * seeds(2).count() as u64;
    assert!(checks > minimum, "too little work to be meaningful: {checks} checks");
}

#[test]
fn early_acknowledgement_is_detected() {
    let injected_bug = Some(InjectedBug::AckBeforeWatermark);
    let detected = (0..15)
        .find(|seed| !run(Options { injected_bug, ..Options::new(*seed) }).violations.is_empty());
    assert!(detected.is_some(), "early acknowledgements were not detected");
}
