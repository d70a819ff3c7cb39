//! Workload measurements: throughput, CPU time, latency, bytes written, disk usage and memory.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::Result;

/// Metric names, in output order.
pub const METRIC_NAMES: [&str; 8] =
    ["ops/s", "µs CPU/op", "p50 µs", "p99 µs", "p99.9 µs", "MB written", "MB on disk", "MB peak"];

/// Results of one workload. A value of 0 means not measured.
#[derive(Clone, Debug)]
pub struct Measurement {
    pub workload: String,
    pub values: [f64; METRIC_NAMES.len()],
}

impl Measurement {
    /// Serializes the measurement for the parent process.
    pub fn to_line(&self) -> String {
        let values = self.values.map(|value| value.to_string());
        format!("{}\t{}", self.workload, values.join("\t"))
    }

    pub fn parse(line: &str) -> Result<Measurement> {
        let mut fields = line.split('\t');
        let workload = fields.next().unwrap_or_default().to_owned();
        let values: Vec<f64> = fields.map(str::parse).collect::<std::result::Result<_, _>>()?;
        let values = values.try_into().map_err(|_| format!("malformed measurement: {line}"))?;
        Ok(Measurement { workload, values })
    }
}

/// Returns the median of each metric over all rounds.
pub fn medians(rounds: &[Vec<Measurement>]) -> Vec<Measurement> {
    let workload_medians = |(index, first): (usize, &Measurement)| {
        let median = |metric: usize| {
            let mut all: Vec<f64> = rounds.iter().map(|all| all[index].values[metric]).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        Measurement { workload: first.workload.clone(), values: std::array::from_fn(median) }
    };
    rounds[0].iter().enumerate().map(workload_medians).collect()
}

/// Returns the CPU time used by all threads of this process.
fn process_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Reads a numeric field from a file under `/proc/self`.
fn read_proc_value(file: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/self/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_whitespace().next());
    Ok(number.ok_or_else(|| format!("no {name} in /proc/self/{file}"))?.parse()?)
}

/// Returns the size of an engine's files in MB, excluding logs, whose preallocation varies by
/// engine.
pub fn disk_mb(dir: &Path) -> Result<f64> {
    let mut bytes = 0.0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_log = Path::new(&name).extension().is_some_and(|e| e == "log" || e == "jnl");
        if entry.file_type()?.is_dir() {
            bytes += disk_mb(&entry.path())?;
        } else if !is_log {
            bytes += entry.metadata()?.len() as f64 / 1e6;
        }
    }
    Ok(bytes)
}

/// Measures one workload.
pub struct Meter {
    started_at: Instant,
    cpu_at_start: Duration,
    bytes_written_at_start: f64,
}

impl Meter {
    pub fn start() -> Result<Meter> {
        // Reset the peak resident set size.
        fs::write("/proc/self/clear_refs", "5")?;
        let bytes_written_at_start = read_proc_value("io", "wchar:")?;
        Ok(Meter {
            started_at: Instant::now(),
            cpu_at_start: process_cpu_time(),
            bytes_written_at_start,
        })
    }

    /// Calls `work` for each number in `0..ops` across `threads` threads. Returns the elapsed time
    /// and the sorted latencies in nanoseconds.
    pub fn run(
        threads: u64,
        ops: u64,
        work: impl Fn(u64) -> Result<()> + Sync,
    ) -> Result<(Duration, Vec<u32>)> {
        let start_time = Instant::now();
        let run_thread = |thread: u64| -> Result<Vec<u32>> {
            let mut nanos = Vec::with_capacity((ops / threads) as usize + 1);
            let mut previous_time = Instant::now();
            for number in (thread..ops).step_by(threads as usize) {
                work(number)?;
                let now = Instant::now();
                nanos.push((now - previous_time).as_nanos().min(u128::from(u32::MAX)) as u32);
                previous_time = now;
            }
            Ok(nanos)
        };
        let mut nanos = std::thread::scope(|scope| {
            let spawn_thread = |thread| scope.spawn(move || run_thread(thread));
            let handles: Vec<_> = (0..threads).map(spawn_thread).collect();
            let mut latencies = Vec::new();
            for thread in handles {
                latencies.extend(thread.join().map_err(|_| "a thread panicked")??);
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(latencies)
        })?;
        let elapsed = start_time.elapsed();
        nanos.sort_unstable();
        Ok((elapsed, nanos))
    }

    /// Finishes measuring `ops` operations whose foreground work took `elapsed`.
    pub fn stop(
        self,
        workload: &str,
        ops: u64,
        (elapsed, nanos): (Duration, Vec<u32>),
        dir: &Path,
    ) -> Result<Measurement> {
        let cpu = (process_cpu_time() - self.cpu_at_start).as_secs_f64() * 1e6 / ops as f64;
        let quantile = |per_mille: usize| {
            let index = nanos.len() * per_mille / 1000;
            nanos.get(index).map_or(0.0, |nanos| f64::from(*nanos) / 1e3)
        };
        let values = [
            ops as f64 / elapsed.as_secs_f64(),
            cpu,
            quantile(500),
            quantile(990),
            quantile(999),
            (read_proc_value("io", "wchar:")? - self.bytes_written_at_start) / 1e6,
            disk_mb(dir)?,
            read_proc_value("status", "VmHWM:")? / 1e3,
        ];
        eprintln!("  {workload}: {:.0} /s in {:.1?}", values[0], self.started_at.elapsed());
        Ok(Measurement { workload: workload.to_owned(), values })
    }
}
