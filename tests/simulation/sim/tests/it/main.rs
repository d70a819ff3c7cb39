//! Simulation tests. This file contains the single-node ones: determinism, durability guarantees
//! and detection of injected bugs.

mod archive;
mod availability;
mod blocking_io;
mod cluster;
mod course;
mod directed;
mod long_run;
mod metadata;
mod mixed;
mod node;
mod paxos;
mod reads;
mod seeds;
mod whole_backups;

use std::ops::Range;

use helenus_node::config::DurabilityMode;
use helenus_sim::{InjectedBug, Options, run};

use crate::seeds::{env_number, search_seeds, seeded_tests, selected_seeds};

const MODES: [DurabilityMode; 3] =
    [DurabilityMode::Group, DurabilityMode::Periodic, DurabilityMode::Batch];

#[test]
fn same_seed_gives_same_run() {
    let first = run(Options::new(1));
    assert_eq!(first, run(Options::new(1)));
    assert_ne!(first.trace_hash, run(Options::new(2)).trace_hash);
}

fn invariants_hold_in_every_durability_mode(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let mut checks = 0;
    for seed in seeds {
        for durability in MODES {
            let options = Options { durability, ..Options::new(seed) };
            let report = run(options);
            assert_eq!(report.violations, [], "{options:?}");
            checks += report.checks;
        }
    }
    let minimum = 333 * seed_count;
    assert!(checks > minimum, "too little work to be meaningful: {checks} checks");
}
seeded_tests!(invariants_hold_in_every_durability_mode, 1..2);

#[test]
fn early_acknowledgement_is_detected() {
    let injected_bug = Some(InjectedBug::AckBeforeWatermark);
    let detect = |seed| run(Options { injected_bug, ..Options::new(seed) }).violations.pop();
    let detected = search_seeds(3, 0..15, detect);
    assert!(detected.is_some(), "early acknowledgements were not detected");
}
