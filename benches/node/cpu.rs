//! Process CPU accounting shared by the benchmarks.

use std::time::Duration;

/// Returns the user and system CPU time of a process, from `/proc` (10 ms ticks).
pub(crate) fn process_cpu_time(process: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

/// Prints the CPU time per request and the rate of a run of `count` requests.
pub(crate) fn print_cost(name: &str, count: u64, cpu: Duration, rate: f64) {
    let micros = cpu.as_secs_f64() * 1e6 / count as f64;
    println!("{name:<48} {micros:7.2} µs CPU/request  ({rate:.0} /s)");
}
