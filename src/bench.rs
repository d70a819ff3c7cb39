//! `helenus bench`: a load generator that reports throughput and latency.
//!
//! With `--rate` the load is open-loop: latency is measured from each request's scheduled time
//! rather than its send time, which corrects for coordinated omission. Without it the load is
//! closed-loop: each connection keeps a fixed number of requests in flight.

mod driver;
mod report;
mod sweep;
#[cfg(test)]
mod tests;
mod workload;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use clap::{Args, ValueEnum};
use cql_lite::wire::{Consistency, ProtocolVersion, QueryOptions};
use helenus_client::terminal::{ConnectionArgs, ConnectionArgsError, Host, parse_consistency};
use helenus_client::{ClientError, ConnectOptions, Endpoint, Pool, PoolError, PoolOptions};
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::runtime::{Runtime, TokioRuntime};
use parking_lot::Mutex;

use driver::Client;
use helenus_config::parse_duration;
use report::{Recorder, Summary};
use workload::Workload;

/// Time allowed for outstanding requests after a phase ends. Any that remain count as failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for each connection attempt and schema statement.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// A failure of `helenus bench`.
#[derive(Debug, thiserror::Error)]
pub(super) enum BenchError {
    #[error(transparent)]
    Options(#[from] ConnectionArgsError),
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error(transparent)]
    Setup(#[from] PoolError),
    #[error(transparent)]
    Connection(#[from] ClientError),
    #[error("a connection task exited unexpectedly")]
    TaskExited,
    #[error("{count} requests failed; first error: {first}")]
    FailedRequests { count: u64, first: String },
    #[error("cannot run the temporary node (TMPDIR chooses its directory): {0}")]
    TemporaryNode(io::Error),
    #[error("failed to install signal handlers: {0}")]
    Signals(io::Error),
    #[error("interrupted")]
    Interrupted,
    #[error("failed to write output: {0}")]
    Output(io::Error),
}

/// The type of workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum WorkloadKind {
    /// Insert rows with sequential keys
    Write,
    /// Read rows by random key
    Read,
    /// Read and insert rows by random key
    Mixed,
    /// Append points to many series, and read the latest 100 points of a series
    Timeseries,
}

/// Options for `helenus bench`.
#[derive(Clone, Debug, Args)]
pub(super) struct BenchOptions {
    /// Workload to run
    kind: WorkloadKind,
    /// Address of the node
    #[arg(default_value = "127.0.0.1:9042", value_name = "HOST[:PORT]")]
    node: Host,
    /// Duration of the run
    #[arg(long, default_value = "10s", value_parser = parse_positive_duration)]
    duration: Duration,
    /// Stop after N requests, or when the duration elapses
    #[arg(long, value_name = "N")]
    requests: Option<u64>,
    /// Target requests per second across all connections [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Number of connections
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    connections: u16,
    /// Maximum in-flight requests per connection
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(i16).range(1..))]
    in_flight: i16,
    /// Number of distinct rows (read, mixed) or series (timeseries)
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    rows: u64,
    /// Number of non-key columns per row
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=1000))]
    columns: u16,
    /// Size of each column value in bytes
    #[arg(long, default_value_t = 34, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    column_bytes: u32,
    /// Percentage of requests that are reads [default: 50 for mixed, 5 for timeseries]
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
    read_percent: Option<u8>,
    /// Keyspace to use; created if it does not exist
    #[arg(long, default_value = "helenus_bench")]
    keyspace: String,
    /// Consistency level: ONE, QUORUM, LOCAL_QUORUM, ALL, ...
    #[arg(long, default_value = "ONE", value_parser = parse_consistency)]
    consistency: Consistency,
    /// Native protocol version: 3, 4 or 5
    #[arg(long, default_value = "5", value_parser = parse_protocol_version)]
    protocol: ProtocolVersion,
    /// Enable LZ4 compression
    #[arg(long)]
    lz4: bool,
    /// Do not populate the table before a read or mixed workload
    #[arg(long)]
    no_populate: bool,
    /// Number of client threads
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run on temporary nodes with these numbers of threads, and --connections for each thread
    /// [default: 1, 2, 4 and so on, up to two thirds of the cores]
    #[arg(long, value_name = "N,...", num_args = 0..=1, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1024))]
    #[arg(conflicts_with_all = ["node", "no_populate", "rate", "ConnectionArgs"])]
    sweep: Option<Vec<u16>>,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_positive_duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = parse_duration(text).filter(|duration| *duration > Duration::ZERO);
    parsed.ok_or("expected a duration with a unit: 500ms, 10s, 5m, 1h")
}

fn parse_protocol_version(text: &str) -> Result<ProtocolVersion, &'static str> {
    let protocol_version = text.parse().ok().and_then(ProtocolVersion::from_number);
    protocol_version.ok_or("expected 3, 4 or 5")
}

/// State shared by all connections during one benchmark phase.
struct Phase {
    clock: Arc<dyn Clock>,
    runtime: Arc<dyn Runtime>,
    workload: Workload,
    consistency: Consistency,
    in_flight: i16,
    connections: u64,
    /// Time between scheduled requests on one connection, or `None` for closed-loop load.
    interval: Option<Duration>,
    start: Duration,
    /// No requests are scheduled at or after this time.
    end: Duration,
    requests_max: u64,
    issued: AtomicU64,
    /// One recorder per connection.
    recorders: Vec<Mutex<Recorder>>,
}

/// Runs the benchmark, printing progress to standard error and the summary to standard output.
///
/// # Errors
///
/// Fails if setup fails or any request fails.
pub(super) fn run(options: &BenchOptions) -> Result<(), BenchError> {
    if let Some(threads) = &options.sweep {
        return sweep::run(options, threads);
    }
    let endpoint = options.connection.endpoint(&options.node)?;
    let runtime = TokioRuntime::new(options.threads.into());
    let runtime = Arc::new(runtime.map_err(BenchError::Threads)?);
    let clock: Arc<dyn Clock> = Arc::new(RealClock::new());
    let task_runtime: Arc<dyn Runtime> = runtime.clone();
    let summary = runtime.block_on(bench(options, &endpoint, task_runtime, clock, || ()))?;
    report::print(&summary, options.json).map_err(BenchError::Output)?;
    summary.check()
}

impl Summary {
    /// Fails if any request has.
    fn check(&self) -> Result<(), BenchError> {
        if self.errors == 0 {
            return Ok(());
        }
        let first = self.first_error.clone().unwrap_or_default();
        Err(BenchError::FailedRequests { count: self.errors, first })
    }
}

/// Connects, creates the schema, populates it if the workload needs rows, calls `on_start` and runs
/// the load.
async fn bench(
    options: &BenchOptions,
    endpoint: &Endpoint,
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    on_start: impl FnOnce(),
) -> Result<Summary, BenchError> {
    let workload = Workload::new(options);
    let mut connections = connect(options, endpoint, &workload, runtime.clone()).await?;
    let new_phase = |workload: Workload, requests_max, duration, rate: Option<u32>| {
        let start = clock.monotonic();
        let interval = rate
            .map(|rate| Duration::from_secs_f64(f64::from(options.connections) / f64::from(rate)));
        Arc::new(Phase {
            clock: clock.clone(),
            runtime: runtime.clone(),
            workload,
            consistency: options.consistency,
            in_flight: options.in_flight,
            connections: options.connections.into(),
            interval,
            start,
            end: start.saturating_add(duration),
            requests_max,
            issued: AtomicU64::new(0),
            recorders: (0..options.connections).map(|_| Mutex::default()).collect(),
        })
    };
    if workload.reads_rows() && !options.no_populate {
        let populate_phase = new_phase(workload.for_populate(), options.rows, Duration::MAX, None);
        eprintln!("populating {} rows", options.rows);
        connections = populate_phase.run(connections, |_| ()).await?;
    }
    on_start();
    let phase =
        new_phase(workload, options.requests.unwrap_or(u64::MAX), options.duration, options.rate);
    phase.run(connections, |line| eprintln!("{line}")).await?;
    Ok(phase.summary(options))
}

/// Opens the connections, creates the schema and prepares the workload's statements.
async fn connect(
    options: &BenchOptions,
    endpoint: &Endpoint,
    workload: &Workload,
    runtime: Arc<dyn Runtime>,
) -> Result<Vec<Client>, BenchError> {
    let version = Some(options.protocol);
    let credentials = options.connection.credentials()?;
    let handshake = ConnectOptions { version, compression: options.lz4, ..credentials };
    let pool_options = PoolOptions {
        handshake,
        version_min: None,
        connect_timeout: SETUP_TIMEOUT,
        request_timeout: SETUP_TIMEOUT,
    };
    let pool = Pool::new(runtime, vec![endpoint.clone().into_contact_point()], pool_options);
    for statement in workload.schema() {
        pool.query(&statement, QueryOptions::default()).await?;
    }
    let failed = |cause| PoolError::Request(Arc::new(endpoint.clone()), Box::new(cause));
    let mut clients = Vec::new();
    for _ in 0..options.connections {
        let mut connection = pool.connect().await?;
        let mut prepared = Vec::new();
        for statement in workload.statements() {
            prepared.push(connection.prepare(&statement).await.map_err(failed)?);
        }
        clients.push(Client { connection, prepared });
    }
    Ok(clients)
}
