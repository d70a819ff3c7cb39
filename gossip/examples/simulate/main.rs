//! Simulates gossip in a whole cluster and prints the results:
//!
//! ```text
//! cargo run --release -p helenus-gossip --example simulate -- [NAME=VALUE]... [SCENARIO]...
//! ```
//!
//! Scenarios: loss, delay, asymmetric, flapping, pauses, split and restart; the default is all.
//! Settings: `nodes`, `seconds`, `seed`, `loss`, and the gossip parameters `interval` (ms),
//! `fan_out` and `threshold`. The last three accept lists such as `500,1000`, and every combination
//! is run. The same arguments produce the same table and trace hash, except for `µs per round`: the
//! real time for one round of one node, including simulator overhead.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this program prints a report")]
#![expect(clippy::expect_used, reason = "a violated invariant aborts the simulation")]

mod scenario;
mod world;

use std::process::ExitCode;
use std::time::Duration;

use helenus_gossip::Config;
use helenus_platform::clock::{Clock, RealClock};

use scenario::{Outcome, Plan, Scenario, quantile};

const SCENARIOS: [(&str, Scenario); 7] = [
    ("loss", Scenario::Loss),
    ("delay", Scenario::Delay),
    ("asymmetric", Scenario::Asymmetric),
    ("flapping", Scenario::Flapping),
    ("pauses", Scenario::Pauses),
    ("split", Scenario::Split),
    ("restart", Scenario::Restart),
];

struct Arguments {
    nodes: usize,
    seconds: u64,
    seed: u64,
    loss: f64,
    intervals: Vec<u64>,
    fan_outs: Vec<usize>,
    thresholds: Vec<f64>,
    scenarios: Vec<(&'static str, Scenario)>,
}

fn parse<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

fn parse_list<T: std::str::FromStr>(text: &str) -> Result<Vec<T>, String> {
    text.split(',').map(parse).collect()
}

fn parse_arguments() -> Result<Arguments, String> {
    let defaults = Config::new("simulated");
    let mut args = Arguments {
        nodes: 1000,
        seconds: 3600,
        seed: 1,
        loss: 0.05,
        intervals: vec![defaults.interval.as_millis() as u64],
        fan_outs: vec![defaults.fan_out],
        thresholds: vec![defaults.phi_threshold],
        scenarios: Vec::new(),
    };
    for argument in std::env::args().skip(1) {
        match argument.split_once('=') {
            Some(("nodes", value)) => args.nodes = parse(value)?,
            Some(("seconds", value)) => args.seconds = parse(value)?,
            Some(("seed", value)) => args.seed = parse(value)?,
            Some(("loss", value)) => args.loss = parse(value)?,
            Some(("interval", value)) => args.intervals = parse_list(value)?,
            Some(("fan_out", value)) => args.fan_outs = parse_list(value)?,
            Some(("threshold", value)) => args.thresholds = parse_list(value)?,
            _ => match SCENARIOS.iter().find(|(name, _)| *name == argument) {
                Some(scenario) => args.scenarios.push(*scenario),
                None => return Err(format!("{argument}: no such scenario or setting")),
            },
        }
    }
    if args.nodes < 10 {
        return Err("there must be at least 10 nodes".to_owned());
    }
    if args.scenarios.is_empty() {
        args.scenarios = SCENARIOS.to_vec();
    }
    Ok(args)
}

fn main() -> ExitCode {
    let args = match parse_arguments() {
        Ok(args) => args,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    println!(
        "{} nodes, {} s simulated, {} % loss, seed {}",
        args.nodes,
        args.seconds,
        args.loss * 100.0,
        args.seed
    );
    println!(
        "| scenario | interval, fan-out, threshold | rounds to propagate: median, p99, \
         max | s to convict: median, max | false convictions | s to all up: start, \
         recovery | longest silence, s | kB/s sent | largest message | µs per round | \
         trace |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|");
    for &interval in &args.intervals {
        for &fan_out in &args.fan_outs {
            for &phi_threshold in &args.thresholds {
                for &(name, scenario) in &args.scenarios {
                    let config = Config {
                        interval: Duration::from_millis(interval),
                        fan_out,
                        phi_threshold,
                        ..Config::new("simulated")
                    };
                    let Arguments { nodes, seconds, loss, seed, .. } = args;
                    let serialize = false;
                    print_row(
                        name,
                        &Plan { scenario, nodes, seconds, loss, seed, config, serialize },
                    );
                }
            }
        }
    }
    ExitCode::SUCCESS
}

fn print_row(name: &str, plan: &Plan) {
    let clock = RealClock::new();
    let outcome = scenario::run(plan);
    let micros = clock.monotonic().as_micros() as f64 / outcome.rounds.max(1) as f64;
    let Outcome { stats, seconds_to_recover, .. } = &outcome;
    let recovery = seconds_to_recover.iter().copied().fold(f64::NAN, f64::max);
    println!(
        "| {} | {} ms, {}, {} | {} | {} | {}{} | {:.1}{} | {:.1} | {:.1} | {} | {:.0} | {:016x} |",
        name,
        plan.config.interval.as_millis(),
        plan.config.fan_out,
        plan.config.phi_threshold,
        format_quantiles(&stats.rounds_to_propagate, &[0.5, 0.99, 1.0]),
        format_quantiles(&stats.seconds_to_convict, &[0.5, 1.0]),
        stats.false_convictions,
        match stats.convictions_after_local_pause {
            0 => String::new(),
            count => format!(" and {count} after a local pause"),
        },
        outcome.seconds_to_start,
        if recovery.is_nan() { String::new() } else { format!(", {recovery:.1}") },
        outcome.silence_max,
        outcome.bytes_per_second / 1000.0,
        stats.message_bytes_max,
        micros,
        stats.trace,
    );
}

fn format_quantiles(values: &[f64], quantiles: &[f64]) -> String {
    if values.is_empty() {
        return "-".to_owned();
    }
    let formatted: Vec<String> =
        quantiles.iter().map(|q| format!("{:.1}", quantile(values, *q))).collect();
    formatted.join(", ")
}
