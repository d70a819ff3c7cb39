//! Fault scenarios for the gossip simulation, and their results.

use helenus_gossip::Config;

use super::world::{Action, Network, SECOND, SimStats, Simulation};

/// The faults injected once the cluster is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scenario {
    /// Messages are lost, and nodes periodically crash and restart 30 s later.
    Loss,
    /// Like `Loss`, with delays of 1 to 200 ms, and up to 2 s for 1% of messages.
    Delay,
    /// Like `Loss`, and for half of the time one fifth of the nodes cannot send to another fifth.
    Asymmetric,
    /// One node in twenty repeatedly crashes after 10 to 40 s and restarts after 2 to 20 s.
    Flapping,
    /// Every 20 s, one node pauses for 1 to 15 s.
    Pauses,
    /// Every five minutes, the cluster is partitioned in half for 60 s.
    Split,
    /// Every 10 minutes, all nodes crash at once and restart within 30 s.
    Restart,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) scenario: Scenario,
    pub(crate) nodes: usize,
    /// Simulated duration after the cluster is up.
    pub(crate) seconds: u64,
    pub(crate) loss: f64,
    pub(crate) seed: u64,
    pub(crate) config: Config,
    pub(crate) serialize: bool,
}

/// The results of one run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) stats: SimStats,
    /// Seconds from the first start until all nodes saw each other as up.
    pub(crate) seconds_to_start: f64,
    /// Seconds until all were up again after each mass restart or healed partition.
    pub(crate) seconds_to_recover: Vec<f64>,
    /// Bytes sent per node per second.
    pub(crate) bytes_per_second: f64,
    /// The longest heartbeat gap, in seconds, of a node that stayed up.
    pub(crate) silence_max: f64,
    /// Total rounds across all nodes.
    pub(crate) rounds: u64,
}

/// Maximum time for all nodes to see each other as up.
const START_SECONDS_MAX: u64 = 600;

fn all_up(sim: &Simulation) -> bool {
    let nodes = sim.nodes() as i64;
    sim.stats.up_pairs == nodes * (nodes - 1)
}

/// Runs the simulation described by `plan`.
pub(crate) fn run(plan: &Plan) -> Outcome {
    let has_long_delays = plan.scenario == Scenario::Delay;
    let network = Network {
        loss: plan.loss,
        delay: if has_long_delays { (1_000, 200_000) } else { (200, 5_000) },
        latency_spikes: if has_long_delays { (0.01, 2 * SECOND) } else { (0.0, 0) },
    };
    let mut sim = Simulation::new(plan.nodes, plan.config.clone(), network, plan.seed);
    sim.serialize = plan.serialize;
    for node in 0..plan.nodes {
        let at = sim.below(5 * SECOND);
        sim.schedule_action(at, Action::Start(node));
    }
    sim.run_until(START_SECONDS_MAX * SECOND, all_up);
    let seconds_to_start = sim.now as f64 / SECOND as f64;
    // Warm up the failure detectors' arrival windows.
    sim.run_until(sim.now + 60 * SECOND, |_| false);
    let SimStats { trace, up_pairs, .. } = sim.stats;
    sim.stats = SimStats { trace, up_pairs, ..SimStats::default() };
    let rounds_before: u64 = sim.counters().iter().map(|counters| counters.rounds).sum();
    let start = sim.now;
    let end = start + plan.seconds * SECOND;
    let seconds_to_recover = match plan.scenario {
        Scenario::Split => run_partitions(&mut sim, end),
        Scenario::Restart => run_mass_restarts(&mut sim, end),
        scenario => {
            schedule_faults(&mut sim, scenario, start, end);
            sim.run_until(end, |_| false);
            Vec::new()
        }
    };
    let counters = sim.counters();
    let silence = counters.iter().map(|counters| counters.silence_micros_max).max();
    let rounds: u64 = counters.iter().map(|counters| counters.rounds).sum();
    let elapsed = (sim.now - start) as f64 / SECOND as f64;
    Outcome {
        bytes_per_second: sim.stats.bytes as f64 / elapsed / plan.nodes as f64,
        silence_max: silence.unwrap_or(0) as f64 / SECOND as f64,
        rounds: rounds.saturating_sub(rounds_before),
        stats: sim.stats,
        seconds_to_start,
        seconds_to_recover,
    }
}

/// Schedules all of the scenario's actions.
fn schedule_faults(sim: &mut Simulation, scenario: Scenario, start: u64, end: u64) {
    let nodes = sim.nodes();
    // Faults affect the last tenth of the nodes; the seeds are among the first.
    let faulty_nodes = nodes - nodes.div_ceil(10)..nodes;
    let (flapping_nodes, crashing_nodes) = match scenario {
        Scenario::Flapping => {
            let half = faulty_nodes.start + faulty_nodes.len() / 2;
            (faulty_nodes.start..half, half..nodes)
        }
        _ => (nodes..nodes, faulty_nodes),
    };
    for node in flapping_nodes {
        sim.set_unstable(node);
        let mut at = start + sim.below(20 * SECOND);
        while at < end {
            sim.schedule_action(at, Action::Kill(node));
            at += 2 * SECOND + sim.below(18 * SECOND);
            sim.schedule_action(at, Action::Start(node));
            at += 10 * SECOND + sim.below(30 * SECOND);
        }
    }
    for node in crashing_nodes.clone() {
        sim.set_unstable(node);
    }
    let crashes = scenario != Scenario::Pauses;
    for (minute, at) in (start + 5 * SECOND..end).step_by(60 * SECOND as usize).enumerate() {
        let node = crashing_nodes.start + minute % crashing_nodes.len();
        if crashes {
            sim.schedule_action(at, Action::Kill(node));
            sim.schedule_action(at + 30 * SECOND, Action::Start(node));
        }
        if scenario == Scenario::Asymmetric && minute % 2 == 0 {
            let fifth = nodes / 5;
            sim.schedule_action(at + SECOND, Action::Partition(0..fifth, 2 * fifth..3 * fifth));
            sim.schedule_action(at + 60 * SECOND, Action::Heal);
        }
    }
    for at in (start..end.saturating_sub(15 * SECOND)).step_by(20 * SECOND as usize) {
        let node = sim.below(crashing_nodes.start.min(nodes / 2) as u64) as usize;
        sim.schedule_action(at, Action::Change(node));
        if scenario == Scenario::Pauses {
            let node = crashing_nodes.start + sim.below(crashing_nodes.len() as u64) as usize;
            let micros = SECOND + sim.below(14 * SECOND);
            sim.schedule_action(at + SECOND, Action::Pause(node, micros));
        }
    }
}

fn run_partitions(sim: &mut Simulation, end: u64) -> Vec<f64> {
    let (nodes, mut elapsed) = (sim.nodes(), Vec::new());
    while sim.now < end {
        let half = nodes / 2;
        sim.schedule_action(sim.now, Action::Partition(0..half, half..nodes));
        sim.schedule_action(sim.now, Action::Partition(half..nodes, 0..half));
        sim.run_until(sim.now + 60 * SECOND, |_| false);
        sim.schedule_action(sim.now, Action::Heal);
        elapsed.push(measure_recovery(sim));
        sim.run_until(sim.now + 240 * SECOND, |_| false);
    }
    elapsed
}

fn run_mass_restarts(sim: &mut Simulation, end: u64) -> Vec<f64> {
    let mut elapsed = Vec::new();
    while sim.now < end {
        for node in 0..sim.nodes() {
            sim.schedule_action(sim.now + 1, Action::Kill(node));
            let delay = sim.below(30 * SECOND);
            sim.schedule_action(sim.now + SECOND + delay, Action::Start(node));
        }
        sim.run_until(sim.now + SECOND, |_| false);
        elapsed.push(measure_recovery(sim));
        sim.run_until(sim.now + 540 * SECOND, |_| false);
    }
    elapsed
}

/// Runs until all nodes see each other as up, and returns the elapsed seconds.
fn measure_recovery(sim: &mut Simulation) -> f64 {
    let start = sim.now;
    sim.run_until(start + START_SECONDS_MAX * SECOND, all_up);
    (sim.now - start) as f64 / SECOND as f64
}

/// Returns the `q` quantile of `values`, or infinity if there are none.
pub(crate) fn quantile(values: &[f64], q: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (q * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::INFINITY)
}
