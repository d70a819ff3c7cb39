//! Replays one seed of the cluster simulation and prints its faults, history and violations. With
//! `--shrink`, minimizes the fault plan first. With `--seeds N`, runs N consecutive seeds and
//! prints the failures and the total of their events.

use std::collections::BTreeMap;
use std::process::ExitCode;

use helenus_sim::cluster::{
    Fault, InjectedBug, Options, Progress, Report, Workload, run_plan, shrink,
};

const USAGE: &str = "usage: helenus-sim SEED [--seeds N] \
                     [--mixed|--self-healing|--paxos|--indexes|--views|--token-moves|\
                     --transactions|--names] \
                     [--nodes N] [--schema] [--topology] [--replication] [--disks] [--multi-dc] \
                     [--upgrades] [--only-dead-node] [--only-named] [--only-scale-down] \
                     [--inject hints] [--shrink] [--quiet]";

fn main() -> ExitCode {
    match run() {
        Some(true) => ExitCode::SUCCESS,
        Some(false) => ExitCode::FAILURE,
        None => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// The command line, applied to one seed.
struct Arguments {
    options: Options,
    seeds: u64,
    should_shrink: bool,
    quiet: bool,
    /// Whether the seed has not drawn what the command line selects.
    is_skipped: bool,
}

/// Returns whether all invariants held, or `None` if the arguments are invalid.
fn run() -> Option<bool> {
    let first: u64 = std::env::args().nth(1)?.parse().ok()?;
    let seeds = parse_arguments(first)?.seeds;
    let (mut failed, mut events) = (Vec::new(), BTreeMap::<String, u64>::new());
    let mut progress = Progress::default();
    let mut runs = 0;
    for seed in first..first + seeds {
        let Arguments { options, should_shrink, quiet, is_skipped, .. } = parse_arguments(seed)?;
        if is_skipped {
            continue;
        }
        runs += 1;
        let mut plan = options.plan();
        if should_shrink {
            plan = shrink(&options, &plan);
        }
        let report = run_plan(&options, &plan);
        if seeds == 1 || !report.violations.is_empty() {
            print_report(&options, &plan, &report, quiet || seeds > 1);
        }
        failed.extend((!report.violations.is_empty()).then_some(seed));
        progress.reads += report.progress_during_faults.reads;
        progress.writes += report.progress_during_faults.writes;
        for (event, count) in report.events {
            *events.entry(event).or_default() += count;
        }
    }
    if seeds > 1 {
        println!("{events:#?}\n{progress:?} during faults");
        println!("{} of {runs} seeds failed: {failed:?}", failed.len());
    }
    Some(runs > 0 && failed.is_empty() && (seeds == 1 || progress.is_sufficient()))
}

fn parse_arguments(seed: u64) -> Option<Arguments> {
    let mut arguments = std::env::args().skip(2);
    let mut options = Options::new(seed);
    let (mut seeds, mut should_shrink, mut quiet) = (1, false, false);
    let mut needs_dead_node = false;
    let mut needs_names = false;
    let mut needs_scale_down = false;
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seeds" => seeds = arguments.next()?.parse().ok()?,
            "--mixed" => options = Options::mixed(seed),
            "--self-healing" => options = Options::self_healing(seed),
            "--paxos" => options = Options::paxos(seed),
            "--transactions" => options = Options::multi_partition(seed),
            "--indexes" => options = Options::indexes(seed),
            "--views" => options = Options::views(seed),
            "--token-moves" => options = Options::token_moves(seed),
            "--names" => options = Options::names(seed),
            "--nodes" => options.nodes = arguments.next()?.parse().ok()?,
            "--upgrades" => options.upgrades = true,
            "--disks" => options.disk_faults = true,
            "--multi-dc" => options.multi_dc = true,
            "--topology" => options.topology_changes = true,
            "--replication" => options.replication_changes = true,
            "--schema" => options.workloads = Workload::Schema.into(),
            "--inject" => {
                options.injected_bug = match arguments.next()?.as_str() {
                    "hints" => Some(InjectedBug::LostHints),
                    _ => return None,
                }
            }
            "--only-dead-node" => needs_dead_node = true,
            "--only-named" => needs_names = true,
            "--only-scale-down" => needs_scale_down = true,
            "--shrink" => should_shrink = true,
            "--quiet" => quiet = true,
            _ => return None,
        }
    }
    let has_dead_node = options.mix.is_some_and(|mix| mix.faults.dead_node.is_some());
    let has_scale_down = options.mix.is_some_and(|mix| mix.faults.scale_down);
    let is_skipped = (needs_dead_node && !has_dead_node)
        || (needs_names && !options.named_nodes)
        || (needs_scale_down && !has_scale_down);
    Some(Arguments { options, seeds, should_shrink, quiet, is_skipped })
}

fn print_report(options: &Options, plan: &[Fault], report: &Report, quiet: bool) {
    if !quiet {
        report.history.iter().for_each(|line| println!("{line}"));
        println!();
    }
    println!("{options:?}");
    plan.iter().for_each(|fault| println!("{fault}"));
    println!("{} checks, trace {:016x}", report.checks, report.trace_hash);
    println!("{}", report.coverage_summary());
    for violation in &report.violations {
        println!("VIOLATION: {violation}");
    }
}
