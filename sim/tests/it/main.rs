//! Simulations of one node: the same seed is the same run, promises are kept, planted faults are
//! noticed.

mod cluster;
mod directed;

use helenus_common::config::DurabilityMode;
use helenus_sim::{Options, Plant, run};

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
fn the_same_seed_is_the_same_run() {
    let first = run(Options::new(1));
    assert_eq!(first, run(Options::new(1)));
    assert_ne!(first.trace_hash, run(Options::new(2)).trace_hash);
}

#[test]
fn promises_are_kept_in_every_mode() {
    let mut promises = 0;
    for seed in seeds(6) {
        for durability in MODES {
            let options = Options { durability, ..Options::new(seed) };
            let report = run(options);
            assert_eq!(report.violations, [], "{options:?}");
            promises += report.promises;
        }
    }
    let minimum = 333 * seeds(6).count() as u64;
    assert!(promises > minimum, "the clients did next to nothing: {promises} promises");
}

#[test]
fn an_answer_before_the_watermark_is_noticed() {
    let plant = Some(Plant::AnswerBeforeWatermark);
    let noticed =
        (0..15).find(|seed| !run(Options { plant, ..Options::new(*seed) }).violations.is_empty());
    assert!(noticed.is_some(), "answers were given too early and nobody noticed");
}
