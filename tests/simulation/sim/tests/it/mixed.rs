//! The mixed scenario, and the proof that its random seeds find bugs without being directed.

use std::ops::Range;
use std::time::Duration;

use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::cluster::{
    Fault, FaultKind, Mix, Options, TombstoneMode, TransactionalMode, Workload, run,
};

use crate::cluster::assert_passes;
use crate::{env_number, search_seeds, seeded_tests};

fn mixed_features_and_faults_violate_no_invariant(seeds: Range<u64>) {
    let runs = seeds.map(Options::mixed).map(|options| {
        let plan = options.plan();
        (options, plan)
    });
    println!("{:#?}", assert_passes(runs));
}
// Seed 0 takes five times as long.
seeded_tests!(mixed_features_and_faults_violate_no_invariant, first = 4, 0..12);

#[test]
fn busy_seeds_pace_background_work() {
    let busy = (0..).filter(|seed| Options::mixed(*seed).mix.unwrap().busy);
    let events = ["nodes that paced compaction", "nodes that paced repair"];
    assert_seen_together(&events, 6, busy.take(20));
}

#[test]
fn embedded_database_grows_under_mixed_faults() {
    let is_suitable = |options: &Options| {
        let Mix { starts_small, single_copy, faults, .. } = options.mix.unwrap();
        (starts_small && single_copy)
            && (options.nodes == 1 && options.topology_changes && !faults.scale_down)
            && !(faults.long_delay || faults.merging_restore)
    };
    let options = (0..).map(Options::mixed).find(is_suitable).unwrap();
    assert_eq!(run(&options).violations, [""; 0], "seed {}", options.seed);
}

#[test]
fn mixed_seeds_change_service_levels() {
    let is_suitable = |options: &Options| {
        let Mix { service_levels, faults, .. } = options.mix.unwrap();
        service_levels && options.nodes == 3 && !(faults.long_delay || faults.merging_restore)
    };
    let options = (0..).map(Options::mixed).find(is_suitable).unwrap();
    let report = run(&options);
    assert_eq!(report.violations, [""; 0], "seed {}", options.seed);
    assert!(report.events["nodes that enforced a service level"] > 0);
}

#[test]
fn mixed_seeds_replace_nodes_by_name() {
    let is_suitable = |options: &Options| {
        let faults = options.mix.unwrap().faults;
        options.named_nodes && !(faults.long_delay || faults.merging_restore)
    };
    let options = (0..).map(Options::mixed).find(is_suitable).unwrap();
    let report = run(&options);
    assert_eq!(report.violations, [""; 0], "seed {}", options.seed);
    assert_eq!(report.events["former owners fenced"], 1);
}

#[test]
fn mixed_seeds_restore_their_backups() {
    let has_backups = |seed: &u64| {
        let options = Options::mixed(*seed);
        let faults = options.mix.unwrap().faults;
        faults.backups && !faults.long_delay && options.nodes == 3
    };
    let mut seeds = (0..).filter(has_backups).take(20);
    assert_seen_together(&["backups restored"], seeds.next().unwrap(), seeds);
}

#[test]
fn mixed_seeds_scan_and_skip_column_blocks() {
    assert_seen_together(&["column blocks scanned", "column blocks skipped"], 6, 0..20);
}

/// Expects all `events` in the recorded seed, or else in one of the `others`.
fn assert_seen_together(events: &[&str], recorded_seed: u64, others: impl Iterator<Item = u64>) {
    let has_events = |seed| {
        let report = run(&Options::mixed(seed));
        assert_eq!(report.violations, [""; 0], "seed {seed}");
        events.iter().all(|event| report.events.get(*event) > Some(&0)).then_some(())
    };
    assert!(search_seeds(recorded_seed, others, has_events).is_some(), "no seed had {events:?}");
}

/// Runs the first short seed with only records that `is_suitable`, and expects all `events` in it.
fn assert_covered(events: &[&str], is_suitable: impl Fn(&Options, &Mix) -> bool) {
    let options = (0..).map(Options::mixed).find(|options| {
        let mix = options.mix.unwrap();
        options.workloads == Workload::Records.into()
            && mix.faults.dead_node.is_none()
            && !(mix.faults.clock_jump || mix.faults.long_delay || mix.faults.merging_restore)
            && is_suitable(options, &mix)
    });
    let options = options.unwrap();
    let report = run(&options);
    assert_eq!(report.violations, [""; 0], "seed {}", options.seed);
    for event in events {
        assert!(report.events.get(*event) > Some(&0), "seed {}: no {event}", options.seed);
    }
}

#[test]
fn mixed_seeds_limit_rates_and_purge_at_once_or_never() {
    let events = [
        "requests over a rate limit",
        "nodes that enforced a rate limit",
        "records expired",
        "tombstones kept",
    ];
    assert_covered(&events, |options, mix| {
        let [first, second] = mix.record_tables;
        (options.nodes, options.replication_factor) == (3, 3)
            && (first.rate_limit && first.view)
            && (first.tombstone_mode == TombstoneMode::Disabled && first.gc_grace.is_some())
            && (second.tombstone_mode == TombstoneMode::Immediate && second.gc_grace.is_none())
    });
}

#[test]
fn mixed_seeds_scale_down_and_read_virtual_tables() {
    assert_covered(&["nodes scaled down", "streams and repairs monitored"], |options, mix| {
        options.nodes == 4 && mix.faults.scale_down && mix.monitoring
    });
}

/// Turns off ScyllaDB's table options, monitoring, scale-downs and backups, which would change the
/// schedule of a run that finds a known bug.
fn with_pinned_schedule(mut options: Options) -> Options {
    let mix = options.mix.as_mut().unwrap();
    mix.monitoring = false;
    mix.faults.scale_down = false;
    mix.faults.backups = false;
    for table in &mut mix.record_tables {
        table.rate_limit = false;
        table.tombstone_mode = TombstoneMode::Repair;
    }
    options
}

/// Like [`with_pinned_schedule`], and turns off the features of an embedded database and service
/// levels too.
fn without_embedded_features(options: Options) -> Options {
    let mix = options.mix.map(|mix| Mix {
        starts_small: false,
        single_copy: false,
        service_levels: false,
        ..mix
    });
    with_pinned_schedule(Options { mix, ..options })
}

/// Returns a run in which a node stays down, and every kind of job has work that does not need it.
fn run_with_a_dead_node() -> Options {
    let is_suitable = |options: &Options| {
        let Mix { archive, faults, .. } = options.mix.unwrap();
        faults.dead_node.is_some()
            && (options.nodes, options.replication_factor) == (4, 3)
            && options.workloads == Workload::Records.into()
            && (archive && options.repair_scheduler)
            && !(options.topology_changes || options.replication_changes || options.multi_dc)
            && !(faults.clock_jump || faults.long_delay || faults.merging_restore)
    };
    without_embedded_features((0..).map(Options::mixed).find(is_suitable).unwrap())
}

#[test]
fn jobs_finish_while_a_node_stays_down() {
    let report = run(&run_with_a_dead_node());
    assert_eq!(report.violations, [""; 0]);
    let events = report.events;
    for jobs in [
        "repairs",
        "Paxos repairs",
        "tombstones purged",
        "view builds",
        "view sweeps",
        "backups",
        "restorable windows",
    ] {
        assert!(events.get(&format!("{jobs} without a node")) > Some(&0), "{jobs}: {events:?}");
    }
}

#[test]
fn jobs_that_wait_for_a_dead_node_are_detected() {
    let report = InjectedFault::JobsWaitForAllNodes.scope(|| run(&run_with_a_dead_node()));
    let violations = report.violations.concat();
    for job in ["Repair of", "PaxosRepair(", "TombstonePurge of", "Fill) of", "Sweep) of"] {
        assert!(violations.contains(job), "{job}: {violations}");
    }
}

/// Seeds that once failed.
mod more_seeds {
    use super::*;

    #[test]
    #[ignore = "run `cargo xtask ci seeds`"]
    fn clients_wait_for_a_data_center_that_stays_down() {
        let options = without_embedded_features(Options::mixed(1_798_776_289));
        assert!(options.multi_dc && options.mix.unwrap().faults.dead_node == Some(0));
        assert_eq!(run(&options).violations, [""; 0]);
    }

    /// Each node starts alone, and so with the rare clock and disk checks of an embedded database.
    #[test]
    #[ignore = "run `cargo xtask ci seeds`"]
    fn node_that_gains_peers_does_not_take_its_idle_time_for_a_pause_or_a_stall() {
        for options in [1_798_860_009, 1_798_860_091].map(Options::mixed) {
            assert!(options.mix.unwrap().starts_small);
            assert_eq!(run(&options).violations, [""; 0], "seed {}", options.seed);
        }
    }
}

fn same_mixed_seed_gives_same_run(seeds: Range<u64>) {
    for options in seeds.map(Options::mixed) {
        assert_eq!(run(&options), run(&options));
    }
}
seeded_tests!(same_mixed_seed_gives_same_run, first = 6, 1..2);

/// Runs the recorded seed with a fix removed, and then the others until one reports `violation`.
///
/// To save time, it skips the seeds that have not drawn what the bug `needs`. The rarest bug shows in
/// about one seed in 1,000, and any change of the code can move it to others.
fn assert_found(
    fault: InjectedFault,
    recorded_seed: u64,
    violation: &str,
    needs: impl Fn(&Options, &Mix) -> bool,
) {
    let detect = |seed| {
        let options = with_pinned_schedule(Options::mixed(seed));
        if !needs(&options, &options.mix.unwrap()) {
            return None;
        }
        let violations = fault.scope(|| run(&options)).violations;
        let found = violations.into_iter().find(|other| other.contains(violation))?;
        Some(format!("{fault:?} on seed {seed}: {found}"))
    };
    let found = match env_number("SIM_FIRST") {
        Some(first) => (first..first + 5_000).find_map(detect),
        None => search_seeds(recorded_seed, 0..5_000, detect),
    };
    let Some(found) = found else { panic!("no seed found {fault:?}") };
    println!("{found}");
}

fn has_records_view(options: &Options, mix: &Mix) -> bool {
    options.workloads.contains(Workload::Records)
        && mix.record_tables.iter().any(|table| table.view)
}

/// Returns the kind of the run's long delay, if tombstones of records can be purged during it.
fn delay_with_purge(options: &Options, mix: &Mix) -> Option<FaultKind> {
    let is_short = |grace: Duration| grace <= Duration::from_secs(10);
    let purges = options.workloads.contains(Workload::Records)
        && mix.record_tables.iter().any(|table| table.gc_grace.is_some_and(is_short))
        && !mix.faults.clock_jump;
    let is_long = |fault: &Fault| fault.duration >= Duration::from_secs(30);
    let delay = options.plan().into_iter().find(is_long)?;
    (purges && options.nodes > 1).then_some(delay.kind)
}

#[test]
fn mixed_seeds_find_a_second_cluster() {
    let fault = InjectedFault::InitializeWithSilentSeed;
    assert_found(fault, 19, "second cluster", |_, mix| mix.faults.empty_seeds);
}

#[test]
#[ignore = "takes minutes; run `cargo xtask extended mixed`"]
fn mixed_seeds_find_a_delayed_write() {
    assert_found(InjectedFault::AcceptDelayedWrite, 0, "resurrected row", |options, mix| {
        let delay = delay_with_purge(options, mix);
        matches!(delay, Some(FaultKind::Partition(..) | FaultKind::OneWayPartition(..)))
    });
}

#[test]
#[ignore = "takes minutes; run `cargo xtask extended mixed`"]
fn mixed_seeds_find_a_recovery_after_the_purge() {
    assert_found(
        InjectedFault::SoleReplicaIgnoresPaxosBound,
        2509,
        "resurrected row",
        |options, mix| {
            let factors = [options.replication_factor, options.second_replication_factor];
            let modes = mix.record_tables.map(|table| table.transactional_mode);
            let is_exposed =
                |table: usize| factors[table] == 1 && modes[table] != TransactionalMode::Off;
            let delay = delay_with_purge(options, mix);
            matches!(delay, Some(FaultKind::KillDuringWrite(_))) && (0..2).any(is_exposed)
        },
    );
}

#[test]
#[ignore = "takes minutes; run `cargo xtask extended mixed`"]
fn mixed_seeds_find_a_merge_over_purged_tombstones() {
    let fault = InjectedFault::MergeOverPurgedTombstones;
    assert_found(fault, 37, "resurrected row", |_, mix| mix.faults.merging_restore);
}

#[test]
#[ignore = "takes minutes; run `cargo xtask extended mixed`"]
fn mixed_seeds_find_a_sweep_by_a_wrong_clock() {
    assert_found(InjectedFault::SweepByUnguardedClock, 18, "missing row", |options, mix| {
        mix.faults.clock_jump && has_records_view(options, mix)
    });
}

#[test]
fn mixed_seeds_find_a_range_without_the_empty_key() {
    assert_found(InjectedFault::RangeOmitsEmptyKey, 7, "missing row", has_records_view);
}

#[test]
fn mixed_seeds_find_a_full_cluster_that_cannot_drop() {
    let fault = InjectedFault::FullDiskRejectsPaxosRecovery;
    assert_found(fault, 59, "while all disks are full", |_, mix| mix.faults.full_cluster);
}

#[test]
fn mixed_seeds_find_a_permanent_shortage_of_descriptors() {
    let fault = InjectedFault::DescriptorShortageIsPermanent;
    assert_found(fault, 3, "did not recover", |_, mix| mix.faults.no_descriptors);
}
