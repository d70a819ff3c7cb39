//! `helenus bench --sweep`: runs a workload on temporary nodes with more and more threads.
#![expect(clippy::disallowed_methods, reason = "manages real processes and files")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_client::terminal::Host;
use helenus_client::{ConnectOptions, Connection};
use helenus_config::units::{GIB, MIB};
use helenus_platform::clock::RealClock;
use helenus_platform::memory_limit::memory_limit;
use helenus_platform::net::TokioNetwork;
use helenus_platform::process::{cpu_millis_of, cpu_model, kernel_release};
use helenus_platform::runtime::{Runtime, TokioRuntime, reload_signal, shutdown_signal};
use helenus_platform::signal::Signal;
use serde::Serialize;

use super::report::Summary;
use super::{BenchError, BenchOptions, bench};
use crate::reserved_ports::ReservedPorts;

const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize)]
struct Report {
    version: &'static str,
    /// The processor, cores, memory and operating system.
    machine: String,
    /// Where the nodes kept their data.
    directory: PathBuf,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
struct Step {
    /// The node's request threads.
    threads: u16,
    /// The throughput per thread, relative to that of the first step.
    efficiency: f64,
    /// The node's CPU time per request. Only Linux reports it.
    cpu_us: Option<f64>,
    /// Likewise, for the load generator.
    client_cpu_us: Option<f64>,
    #[serde(flatten)]
    summary: Summary,
}

/// Returns the powers of two up to two thirds of the `cores`, which leaves the rest to the client.
/// There are always two steps to compare.
fn default_threads(cores: u16) -> Vec<u16> {
    let most = (cores - cores / 3).max(2);
    let powers = (0..u16::BITS).map(|exponent| 1 << exponent);
    powers.take_while(|threads| *threads < most).chain([most]).collect()
}

/// Runs the workload once for each of `threads`, or for counts that suit this machine. If a step
/// fails, it still reports the earlier ones.
pub(super) fn run(options: &BenchOptions, threads: &[u16]) -> Result<(), BenchError> {
    let cores =
        std::thread::available_parallelism().map_or(1, |cores| cores.get().min(4096) as u16);
    let threads = if threads.is_empty() { default_threads(cores) } else { threads.to_vec() };
    let hangup = reload_signal().map_err(BenchError::Signals)?;
    let mut steps: Vec<Step> = Vec::new();
    let result = threads.into_iter().try_for_each(|threads| {
        eprintln!("starting a node with worker_threads={threads}");
        if threads >= cores {
            eprintln!("warning: with {cores} cores, the client will slow this node down");
        }
        let mut step = run_step(options, threads, &hangup)?;
        let per_thread = |step: &Step| step.summary.per_second / f64::from(step.threads);
        step.efficiency = per_thread(&step) / per_thread(steps.first().unwrap_or(&step));
        steps.push(step);
        Ok(())
    });
    if steps.is_empty() {
        return result;
    }
    let memory =
        memory_limit().map(|bytes| format!("{:.1} GiB", (bytes / MIB * MIB) as f64 / GIB as f64));
    let system = format!("{} {}", std::env::consts::OS, std::env::consts::ARCH);
    let parts =
        [cpu_model(), Some(format!("{cores} cores")), memory, Some(system), kernel_release()];
    let report = Report {
        version: env!("CARGO_PKG_VERSION"),
        machine: Vec::from_iter(parts.into_iter().flatten()).join(", "),
        directory: std::env::temp_dir(),
        steps,
    };
    result.and(print(&mut io::stdout().lock(), &report, options).map_err(BenchError::Output))
}

fn run_step(options: &BenchOptions, threads: u16, hangup: &Signal) -> Result<Step, BenchError> {
    let mut options = options.clone();
    options.connections = options.connections.saturating_mul(threads);
    let client_threads = options.threads.max(threads.div_ceil(2));
    let runtime = Arc::new(TokioRuntime::new(client_threads.into()).map_err(BenchError::Threads)?);
    runtime.block_on(async {
        let stop = pin!(shutdown_signal().map_err(BenchError::Signals)?);
        let hangup = pin!(hangup.changed_since(0));
        let mut node = TemporaryNode::start(threads).map_err(BenchError::TemporaryNode)?;
        let step = pin!(measure(&options, &mut node, threads, runtime.clone()));
        // A signal may have stopped the node too, so it takes precedence over the errors.
        match select(select(stop, hangup), step).await {
            Either::Left(_) => Err(BenchError::Interrupted),
            Either::Right((step, _)) => step,
        }
    })
}

async fn measure(
    options: &BenchOptions,
    node: &mut TemporaryNode,
    threads: u16,
    runtime: Arc<dyn Runtime>,
) -> Result<Step, BenchError> {
    let pid = node.wait_until_ready(&*runtime).await?;
    let host = Host { name: node.address.ip().to_string(), port: node.address.port() };
    let endpoint = options.connection.endpoint(&host)?;
    let cpu_millis = || [pid, std::process::id()].map(cpu_millis_of);
    let mut before = [None; 2];
    let clock = Arc::new(RealClock::new());
    let summary = bench(options, &endpoint, runtime, clock, || before = cpu_millis()).await?;
    let after = cpu_millis();
    summary.check()?;
    let [cpu_us, client_cpu_us] = [0, 1].map(|index| {
        Some((after[index]? - before[index]?) as f64 * 1000.0 / summary.requests.max(1) as f64)
    });
    Ok(Step { threads, efficiency: 1.0, cpu_us, client_cpu_us, summary })
}

/// Prints JSON, or else Markdown.
fn print(out: &mut dyn Write, report: &Report, options: &BenchOptions) -> io::Result<()> {
    if options.json {
        serde_json::to_writer_pretty(&mut *out, report)?;
        return writeln!(out);
    }
    let arguments = Vec::from_iter(std::env::args_os().skip(1)).join(" ".as_ref());
    writeln!(out, "Helenus {}: `helenus {}`\n", report.version, arguments.display())?;
    writeln!(out, "- Machine: {}", report.machine)?;
    writeln!(out, "- Data in {}, with the default settings", report.directory.display())?;
    writeln!(out, "- The client shares the machine\n")?;
    writeln!(
        out,
        "| Threads | Connections | Requests/s | Efficiency | CPU µs/request | Client µs/request | p99 ms |"
    )?;
    writeln!(out, "|{}", " ---: |".repeat(7))?;
    for Step { threads, efficiency, cpu_us, client_cpu_us, summary } in &report.steps {
        let [cpu, client_cpu] = [cpu_us, client_cpu_us]
            .map(|micros| micros.map_or("n/a".to_owned(), |micros| format!("{micros:.1}")));
        let p99_us = summary.reads.iter().chain(&summary.writes).map(|stats| stats.p99_us);
        writeln!(
            out,
            "| {threads:>7} | {:>11} | {:>10.0} | {:>9.0}% | {cpu:>14} | {client_cpu:>17} | {:>6.2} |",
            summary.connections,
            summary.per_second,
            efficiency * 100.0,
            p99_us.fold(0.0, f64::max) / 1000.0,
        )?;
    }
    Ok(())
}

/// Kills its process and deletes its files when dropped.
struct TemporaryNode {
    dir: PathBuf,
    address: SocketAddr,
    _port: ReservedPorts<1>,
    process: Option<Child>,
}

impl TemporaryNode {
    fn start(threads: u16) -> io::Result<TemporaryNode> {
        let port = ReservedPorts::new()?;
        let [address] = port.addresses;
        let name = format!("helenus-bench-{}-{}", std::process::id(), address.port());
        let dir = std::env::temp_dir().join(name);
        let created = DirBuilder::new().mode(0o700).create(&dir);
        created.map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
        let mut node = TemporaryNode { dir, address, _port: port, process: None };
        let mut command = crate::demo::helenus_in_foreground().map_err(io::Error::other)?;
        command.args(["serve", "--data-dir"]).arg(node.dir.join("data"));
        command.args(["--set=http.port=0", "--set=listen.storage_port=0"]);
        command.arg(format!("--set=listen.native_transport_port={}", address.port()));
        command.arg(format!("--set=worker_threads={threads}"));
        let log = File::create(node.dir.join("log"))?;
        node.process =
            Some(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?);
        Ok(node)
    }

    /// Returns the id of the process.
    async fn wait_until_ready(&mut self, runtime: &dyn Runtime) -> Result<u32, BenchError> {
        while let Some(process) = &mut self.process
            && matches!(process.try_wait(), Ok(None))
        {
            if Connection::open(&TokioNetwork, self.address, &ConnectOptions::default())
                .await
                .is_ok()
            {
                return Ok(process.id());
            }
            runtime.sleep(READY_POLL_INTERVAL).await;
        }
        let log = fs::read_to_string(self.dir.join("log")).map_err(BenchError::TemporaryNode)?;
        Err(BenchError::TemporaryNode(io::Error::other(format!("it has stopped:\n{log}"))))
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // Fails only if the process has already been reaped.
            drop(process.kill().and_then(|()| process.wait()));
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("helenus: cannot delete {}: {error}", self.dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_sweep_leaves_cores_to_the_client() {
        assert_eq!(default_threads(1), [1, 2]);
        assert_eq!(default_threads(12), [1, 2, 4, 8]);
        assert_eq!(default_threads(64), [1, 2, 4, 8, 16, 32, 43]);
    }
}
