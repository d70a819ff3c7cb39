//! Single-node load tests: many connections, misbehaving clients and overload.
//!
//! ```text
//! cargo test --test load                                       small, on the debug build
//! cargo build --release --bin helenus
//! cargo test --release --test load -- --full                   full size, on the release build
//! cargo test --release --test load -- --full --only scan --binary PATH
//! ```
//!
//! Scenarios are `idle`, `active`, `unread`, `storm`, `overload`, `scan`, `crowded`, `hostile` and
//! `growing`. `--seconds` sets the duration of the last two. Each prints its stats and PASS or FAIL.
//! The small size checks only properties that are independent of machine speed. The node runs as a
//! separate process on the same machine as the generator, so timings are comparable only within a run.
#![expect(clippy::disallowed_methods, reason = "the load generator bypasses the platform traits")]

mod generator;
mod hostile;
mod hostile_statements;
mod node;
mod probe;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use cql_lite::wire::{Query, QueryOptions, Request};
use helenus_client::raw::{encode_v4, execute_v4};
use parking_lot::Mutex;

use generator::{LoadStats, Workload, generate_load};
use node::Node;
use probe::{Probe, open};

const MIB: f64 = 1024.0 * 1024.0;
const INSERT: &str = "INSERT INTO load.t (k, v) VALUES (?, ?)";
const SELECT: &str = "SELECT v FROM load.t WHERE k = ?";
const VALUE_BYTES: usize = 200;
/// The upper bound of the default `limits.bytes_in_flight`.
const IN_FLIGHT_MIB: f64 = 512.0;
/// Allowance for caches filled by a scan and for residual memtable memory.
const SCAN_MIB: f64 = 288.0;
/// Allowance for memory use beyond `limits.bytes_in_flight`.
const OVERHEAD_MIB: f64 = 64.0;
/// Interval between probe requests on each connection.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Clone)]
struct Settings {
    is_full_size: bool,
    only_scenario: Option<String>,
    binary: PathBuf,
    seconds: Option<f64>,
}

impl Settings {
    fn size(&self, full: u64, small: u64) -> u64 {
        if self.is_full_size { full } else { small }
    }
}

/// Prints scenario results and collects failures.
struct Report {
    settings: Settings,
    failed_scenarios: Vec<String>,
}

impl Report {
    /// Prints one scenario's result. `checks` are named conditions that must hold.
    fn record(&mut self, name: &str, summary: &str, checks: &[(&str, bool)]) {
        let failures: Vec<&str> =
            checks.iter().filter(|(_, passed)| !passed).map(|(n, _)| *n).collect();
        let verdict = if failures.is_empty() {
            "PASS".into()
        } else {
            format!("FAIL ({})", failures.join(", "))
        };
        println!("{name:<9} {verdict}: {summary}");
        if !failures.is_empty() {
            self.failed_scenarios.push(name.to_owned());
        }
    }

    /// Returns whether latency is checked, which requires a release build on an otherwise idle
    /// machine.
    fn checks_latency(&self) -> bool {
        self.settings.is_full_size
    }
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("?").to_owned()
}

/// Starts a node with a table of `rows` rows.
fn node_with_rows(settings: &Settings, rows: u64) -> Node {
    let node = Node::start(&settings.binary, &["commit_log.sync=periodic"]);
    let mut client = open(node.address);
    client.run(
        "CREATE KEYSPACE load WITH replication = {'class': 'SimpleStrategy', \
         'replication_factor': 1}",
    );
    client.run("CREATE TABLE load.t (k bigint PRIMARY KEY, v blob)");
    let insert = client.prepare(INSERT);
    let value = [b'x'; VALUE_BYTES];
    for first in (0..rows).step_by(500) {
        let keys = first..rows.min(first + 500);
        let mut bytes = BytesMut::new();
        keys.clone()
            .for_each(|key| execute_v4(1, &insert, &[&key.to_be_bytes(), &value], &mut bytes));
        client.send_raw(&bytes);
        let mut in_flight = keys.count();
        while in_flight > 0 {
            client.receive_results(|_| in_flight -= 1);
        }
    }
    node
}

fn scan_request(page_size: i32, paging_state: Option<&[u8]>) -> Request<'_> {
    let options = QueryOptions { page_size: Some(page_size), paging_state, ..Default::default() };
    Request::Query(Query { text: "SELECT * FROM load.t", options })
}

fn encode(request: &Request<'_>) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_v4(1, request, &mut bytes);
    bytes
}

fn read_workload(node: &Node, keys: u64, slots: usize, seconds: f64) -> Workload {
    let statement = Arc::new(open(node.address).prepare(SELECT));
    let duration = Duration::from_secs_f64(seconds);
    Workload {
        throw_on_overload: false,
        statement,
        key_count: keys,
        max_in_flight: slots,
        rate: None,
        duration,
    }
}

fn probe(node: &Node, keys: u64, seconds: f64) -> Probe {
    Probe::run(node.address, SELECT, keys, PROBE_INTERVAL, seconds)
}

/// Probes while `background` runs, then signals it to stop.
fn probe_during(
    node: &Node,
    keys: u64,
    seconds: f64,
    background: impl Fn(&AtomicBool) + Sync,
) -> Probe {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| background(&stop));
        // Let the background load ramp up.
        std::thread::sleep(Duration::from_millis(300));
        let probe = probe(node, keys, seconds);
        stop.store(true, Ordering::SeqCst);
        probe
    })
}

/// Idle connections use little memory and do not slow down an active client.
fn idle_connections(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let count = report.settings.size(10_000, 300);
    let seconds = report.settings.size(5, 1) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let baseline = probe(&node, 1_000, seconds);
    let (initial_memory, _) = node.memory();
    let streams: Vec<_> = runtime.block_on(async {
        let mut streams = Vec::new();
        for _ in 0..count {
            let mut connection = generator::open(node.address, false).await;
            connection
                .query("SELECT key FROM system.local", QueryOptions::default())
                .await
                .unwrap();
            streams.push(connection);
        }
        streams
    });
    let (active_memory, _) = node.memory();
    std::thread::sleep(Duration::from_secs(3));
    let (idle_memory, _) = node.memory();
    let concurrent = probe(&node, 1_000, seconds);
    let per_connection =
        |current_memory: u64| current_memory.saturating_sub(initial_memory) / count;
    let summary = format!(
        "{count} connections; {} bytes each after one query, {} when idle; point reads \
         p99 {:.2} ms before, {:.2} ms with the connections open",
        per_connection(active_memory),
        per_connection(idle_memory),
        baseline.quantile_ms(0.99),
        concurrent.quantile_ms(0.99),
    );
    let checks = [
        ("no errors", baseline.errors + concurrent.errors == 0),
        ("at most 16 KiB each", per_connection(idle_memory) <= 16 << 10),
        (
            "p99 at most doubled",
            !report.checks_latency()
                || concurrent.quantile_ms(0.99) <= 2.0 * baseline.quantile_ms(0.99),
        ),
    ];
    report.record("idle", &summary, &checks);
    drop(streams);
}

/// Many connections with one request in flight each get similar throughput.
fn active_connections(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let count = report.settings.size(1_000, 100);
    let seconds = report.settings.size(10, 2) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let (initial_memory, _) = node.memory();
    let (successes, stats) =
        generate_load(runtime, node.address, count, &read_workload(&node, 1_000, 1, seconds));
    let (_, peak) = node.memory();
    let total = stats.succeeded.load(Ordering::Relaxed);
    let mean = total as f64 / count as f64;
    let minimum = successes.iter().min().copied().unwrap_or(0) as f64;
    let failures = stats.errors.load(Ordering::Relaxed) + stats.late.load(Ordering::Relaxed);
    let summary = format!(
        "{count} connections, one request in flight each: {:.0} /s, mean {:.2} ms; \
         slowest connection at {:.0} % of the mean; peak memory +{:.1} MiB",
        total as f64 / seconds,
        stats.total_latency_nanos.load(Ordering::Relaxed) as f64 / total.max(1) as f64 / 1e6,
        minimum / mean * 100.0,
        (peak.saturating_sub(initial_memory)) as f64 / MIB,
    );
    let checks = [
        ("no errors", failures == 0),
        ("no connection starves", minimum >= mean / 4.0),
        ("memory is bounded", peak.saturating_sub(initial_memory) as f64 / MIB <= OVERHEAD_MIB),
    ];
    report.record("active", &summary, &checks);
}

/// Probes two nodes concurrently, so that other load on the machine affects both alike.
fn probe_with_control(node: &Node, control: &Node, keys: u64, seconds: f64) -> (Probe, Probe) {
    std::thread::scope(|scope| {
        let baseline = scope.spawn(|| probe(control, keys, seconds));
        (probe(node, keys, seconds), baseline.join().unwrap())
    })
}

/// Clients request pages and never read them. Memory stays bounded, and once backpressure has
/// suspended them, point reads are about as fast as on an idle control node.
fn unread_responses(report: &mut Report, _: &tokio::runtime::Runtime) {
    /// Maximum latency relative to the control node.
    const SLOWDOWN_MAX: f64 = 3.0;
    /// Maximum p99 relative to the idle node while the scans still compete for CPU.
    const ONSET_SLOWDOWN_MAX: f64 = 200.0;
    /// Rounds allowed for backpressure to take effect. A stall persists through all of them.
    const ROUNDS_MAX: usize = 30;

    let count = report.settings.size(1_000, 40);
    let seconds = report.settings.size(10, 1) as f64;
    let rows = report.settings.size(20_000, 6_000);
    let [node, control] = [(); 2].map(|()| node_with_rows(&report.settings, rows));
    let initial = probe(&node, rows, seconds);
    let (initial_memory, _) = node.memory();
    // Each client requests 100 pages of up to 1 MiB at a time.
    let scan = encode(&scan_request(1_000_000, None)).repeat(100);
    let streams: Vec<_> = (0..count).map(|_| open(node.address).socket()).collect();
    streams.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let request_pages = |stop: &AtomicBool| {
        let mut offsets = vec![0; streams.len()];
        while !stop.load(Ordering::SeqCst) {
            for (stream, offset) in streams.iter().zip(&mut offsets) {
                *offset =
                    (*offset + stream.as_ref().write(&scan[*offset..]).unwrap_or(0)) % scan.len();
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let (onset, control_onset) = std::thread::scope(|scope| {
        let baseline = scope.spawn(|| probe_during(&control, rows, seconds, |_| {}));
        (probe_during(&node, rows, seconds, request_pages), baseline.join().unwrap())
    });
    // Tail latency on a shared CI machine measures its scheduler.
    let quantile = if report.checks_latency() { 0.99 } else { 0.5 };
    let (mut errors, mut slowdowns) = (initial.errors + onset.errors, Vec::new());
    let recovered = (0..ROUNDS_MAX).any(|_| {
        let (under_load, baseline) = probe_with_control(&node, &control, rows, 1.0);
        let slowdown = under_load.quantile_ms(quantile) / baseline.quantile_ms(quantile);
        errors += under_load.errors + baseline.errors;
        slowdowns.push(slowdown);
        slowdown <= SLOWDOWN_MAX
    });
    let connected = connection_count(&node) - 1;
    let growth_mib = node.memory().1.saturating_sub(initial_memory) as f64 / MIB;
    let summary = format!(
        "{count} clients that never read, {connected} still connected; {growth_mib:.0} MiB more at the \
         peak; point reads p99 {:.2} ms before, {:.2} ms at the onset ({:.2} ms on the control \
         node); then p{:.0} relative to that node, by round: {slowdowns:.1?}",
        initial.quantile_ms(0.99),
        onset.quantile_ms(0.99),
        control_onset.quantile_ms(0.99),
        quantile * 100.0,
    );
    // A pause of the whole machine delays the control node too.
    let onset_delay_ms = onset.quantile_ms(0.99) - control_onset.quantile_ms(0.99);
    let onset_is_bounded = onset_delay_ms <= ONSET_SLOWDOWN_MAX * initial.quantile_ms(0.99);
    let checks = [
        ("no errors", errors == 0),
        ("memory is bounded", growth_mib <= IN_FLIGHT_MIB + OVERHEAD_MIB),
        ("onset latency is bounded", !report.checks_latency() || onset_is_bounded),
        ("latency recovers while the clients are connected", recovered && connected > count / 2),
    ];
    report.record("unread", &summary, &checks);
}

/// Returns the number of client connections, including the one used for this query.
fn connection_count(node: &Node) -> u64 {
    let rows = open(node.address).rows("SELECT count(*) FROM system_views.clients");
    u64::from_be_bytes(rows.iter().next().unwrap()[0].unwrap().try_into().unwrap())
}

/// Rapid connection churn: existing clients are served and new ones are admitted.
fn connection_storm(report: &mut Report, _: &tokio::runtime::Runtime) {
    let seconds = report.settings.size(10, 2) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let baseline = probe(&node, 1_000, seconds);
    let (initial_memory, _) = node.memory();
    let (opened, slowest) = (AtomicU64::new(0), AtomicU64::new(0));
    let concurrent = probe_during(&node, 1_000, seconds, |stop| {
        while !stop.load(Ordering::SeqCst) {
            let round = opened.fetch_add(1, Ordering::Relaxed);
            let Ok(mut stream) = TcpStream::connect(node.address) else { continue };
            // Disconnect before, during or after STARTUP. Always reset, so that ports are not
            // exhausted.
            rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
            let startup_frame = encode(&Request::Startup(vec![("CQL_VERSION", "3.0.0")]));
            drop(stream.write(&startup_frame[..round as usize % (startup_frame.len() + 1)]));
            if round % 1_000 == 0 {
                let start = Instant::now();
                drop(open(node.address));
                slowest.fetch_max(start.elapsed().as_micros() as u64, Ordering::Relaxed);
            }
        }
    });
    std::thread::sleep(Duration::from_secs(1));
    let remaining = connection_count(&node);
    let (_, peak) = node.memory();
    let slowest = slowest.load(Ordering::Relaxed) as f64 / 1e3;
    let summary = format!(
        "{:.0} connections/s opened and dropped; point reads p99 {:.2} ms before, {:.2} \
         ms during the storm; slowest new connection {slowest:.1} ms; peak memory +{:.1} \
         MiB; {remaining} connections remaining",
        opened.load(Ordering::Relaxed) as f64 / seconds,
        baseline.quantile_ms(0.99),
        concurrent.quantile_ms(0.99),
        peak.saturating_sub(initial_memory) as f64 / MIB,
    );
    let checks = [
        ("no errors", baseline.errors + concurrent.errors == 0),
        ("p99 at most 50 ms", !report.checks_latency() || concurrent.quantile_ms(0.99) <= 50.0),
        ("new clients are admitted within 1 s", !report.checks_latency() || slowest < 1_000.0),
        ("no connections leak", remaining == 1),
        ("memory is bounded", peak.saturating_sub(initial_memory) as f64 / MIB <= OVERHEAD_MIB),
    ];
    report.record("storm", &summary, &checks);
}

/// Goodput stays near its maximum when the offered load is ten times the node's capacity.
fn overload(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let seconds = report.settings.size(10, 2) as f64;
    let connections = report.settings.size(64, 8);
    let node = node_with_rows(&report.settings, 1_000);
    let read_workload = read_workload(&node, 1_000, 16, seconds);
    let goodput = |stats: &LoadStats| stats.succeeded.load(Ordering::Relaxed) as f64 / seconds;
    let (_, stats) = generate_load(runtime, node.address, connections, &read_workload);
    let max_throughput = goodput(&stats);
    let (initial_memory, _) = node.memory();
    for (name, throw_on_overload) in [("waiting", false), ("throwing", true)] {
        let rate = Some(10.0 * max_throughput / connections as f64);
        let overloaded =
            Workload { throw_on_overload, max_in_flight: 1024, rate, ..read_workload.clone() };
        let (_, stats) = generate_load(runtime, node.address, connections, &overloaded);
        let percent = goodput(&stats) / max_throughput * 100.0;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64 / seconds;
        let growth_mib = node.memory().1.saturating_sub(initial_memory) as f64 / MIB;
        let summary = format!(
            "{name} clients: capacity {max_throughput:.0} /s; at 10x load with up to 1024 in flight \
             on each of {connections} connections, goodput {:.0} /s within 2 s \
             ({percent:.0} %), mean {:.0} ms; {:.0} /s late, {:.0} /s errors, {:.0} /s shed \
             by the clients; peak memory +{:.0} MiB",
            goodput(&stats),
            stats.total_latency_nanos.load(Ordering::Relaxed) as f64
                / stats.succeeded.load(Ordering::Relaxed).max(1) as f64
                / 1e6,
            count(&stats.late),
            count(&stats.errors),
            count(&stats.shed),
            growth_mib,
        );
        let has_enough_goodput = percent >= 80.0 || (!report.checks_latency() && percent >= 30.0);
        let memory_check = ("memory is bounded", growth_mib <= IN_FLIGHT_MIB + OVERHEAD_MIB);
        report.record(
            "overload",
            &summary,
            &[("goodput at least 80 %", has_enough_goodput), memory_check],
        );
    }
}

/// Scans the table page by page in a loop, counting the bytes read.
fn scan_until(node: &Node, stop: &AtomicBool, scanned: &AtomicU64) {
    let socket = open(node.address).socket();
    let mut state = None;
    while !stop.load(Ordering::SeqCst) {
        socket.as_ref().write_all(&encode(&scan_request(5000, state.as_deref()))).unwrap();
        state = skip_page(&socket, scanned);
    }
}

/// Reads a page of protocol v4, and returns only its paging state. Decoding the rows would hold a
/// core for longer than the node does, and so delay the probes.
fn skip_page(mut socket: &TcpStream, scanned: &AtomicU64) -> Option<Vec<u8>> {
    const RESULT_OPCODE: u8 = 8;
    const HAS_MORE_PAGES: u32 = 2;
    let mut header = [0; 9];
    socket.read_exact(&mut header).unwrap();
    let [_, flags, _, _, opcode, length @ ..] = header;
    assert_eq!((flags, opcode), (0, RESULT_OPCODE));
    let mut body = socket.take(u32::from_be_bytes(length).into());
    let mut read_int = || {
        let mut bytes = [0; 4];
        body.read_exact(&mut bytes).unwrap();
        u32::from_be_bytes(bytes)
    };
    let [_kind, rows_flags, _columns] = [(); 3].map(|()| read_int());
    let mut state = (rows_flags & HAS_MORE_PAGES != 0).then(|| vec![0; read_int() as usize]);
    body.read_exact(state.as_deref_mut().unwrap_or_default()).unwrap();
    scanned.fetch_add(body.limit(), Ordering::Relaxed);
    let mut chunk = vec![0; 64 << 10];
    while body.limit() > 0 {
        assert_ne!(body.read(&mut chunk).unwrap(), 0, "the node closed the connection");
    }
    state
}

/// Waits for the flushes and compactions that follow a load.
fn await_idle(node: &Node) {
    let mut client = open(node.address);
    let is_idle = (0..120).any(|_| {
        let cpu_before = node.cpu_time();
        std::thread::sleep(Duration::from_secs(1));
        node.cpu_time() - cpu_before <= Duration::from_millis(50)
            && client.rows("SELECT * FROM system_views.sstable_tasks").iter().next().is_none()
    });
    assert!(is_idle, "the node is still busy two minutes after the load");
}

/// A scan yields to point reads, but still makes progress when they saturate the node.
fn scan_under_saturation(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let rows = report.settings.size(200_000, 5_000);
    let seconds = report.settings.size(5, 1) as f64;
    let node = node_with_rows(&report.settings, rows);
    let scan_rate_during = |foreground: &mut dyn FnMut()| {
        let (stop, scanned, start) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
        std::thread::scope(|scope| {
            scope.spawn(|| scan_until(&node, &stop, &scanned));
            foreground();
            stop.store(true, Ordering::SeqCst);
        });
        scanned.into_inner() as f64 / 1e6 / start.elapsed().as_secs_f64()
    };
    let baseline = scan_rate_during(&mut || std::thread::sleep(Duration::from_secs_f64(seconds)));
    let mut reads = 0;
    let concurrent = scan_rate_during(&mut || {
        let (_, stats) =
            generate_load(runtime, node.address, 64, &read_workload(&node, rows, 16, seconds));
        reads = stats.succeeded.load(Ordering::Relaxed);
    });
    let summary = format!(
        "scan throughput {baseline:.0} MB/s alone, {concurrent:.1} MB/s with {:.0} point reads/s",
        reads as f64 / seconds,
    );
    let makes_progress = !report.checks_latency() || concurrent >= baseline / 25.0;
    report.record(
        "crowded",
        &summary,
        &[("point reads succeed", reads > 0), ("scan makes progress", makes_progress)],
    );
}

/// One client scans while others perform point reads.
fn reads_during_scan(report: &mut Report, _: &tokio::runtime::Runtime) {
    let rows = report.settings.size(1_000_000, 5_000);
    let seconds = report.settings.size(5, 1) as f64;
    let rounds = report.settings.size(4, 1);
    let node = node_with_rows(&report.settings, rows);
    // Exclude the peak caused by loading the rows.
    await_idle(&node);
    node.reset_peak();
    let (initial_memory, _) = node.memory();
    let scanned = AtomicU64::new(0);
    let (mut baseline, mut concurrent) = (Vec::new(), Vec::new());
    let (mut errors, mut warm_peak) = (0, None);
    for _ in 0..rounds {
        let idle_probe = probe(&node, rows, seconds);
        baseline.extend(idle_probe.latencies);
        let loaded_probe =
            probe_during(&node, rows, seconds, |stop| scan_until(&node, stop, &scanned));
        concurrent.extend(loaded_probe.latencies);
        errors += idle_probe.errors + loaded_probe.errors;
        // After the first round all caches are full.
        warm_peak.get_or_insert_with(|| node.memory().1);
    }
    let sorted = |mut times: Vec<Duration>| {
        times.sort_unstable();
        Probe { latencies: times, errors: 0 }
    };
    let (baseline, concurrent) = (sorted(baseline), sorted(concurrent));
    let peak = node.memory().1;
    let growth_mib = peak.saturating_sub(initial_memory) as f64 / MIB;
    let late_growth_mib = peak.saturating_sub(warm_peak.unwrap_or(peak)) as f64 / MIB;
    let summary = format!(
        "point reads p50 {:.2} p99 {:.2} ms alone, p50 {:.2} p99 {:.2} ms during a scan \
         of {rows} rows at {:.0} MB/s; peak memory +{growth_mib:.0} MiB, \
         {late_growth_mib:.0} MiB of it after the first round",
        baseline.quantile_ms(0.5),
        baseline.quantile_ms(0.99),
        concurrent.quantile_ms(0.5),
        concurrent.quantile_ms(0.99),
        scanned.load(Ordering::Relaxed) as f64 / 1e6 / (seconds * rounds as f64),
    );
    let checks = [
        ("no errors", errors == 0),
        (
            "p99 at most doubled",
            !report.checks_latency()
                || concurrent.quantile_ms(0.99) <= 2.0 * baseline.quantile_ms(0.99),
        ),
        ("memory is bounded", growth_mib <= SCAN_MIB && late_growth_mib <= OVERHEAD_MIB / 2.0),
    ];
    report.record("scan", &summary, &checks);
}

type Scenario = fn(&mut Report, &tokio::runtime::Runtime);

const SCENARIOS: [(&str, Scenario); 9] = [
    ("idle", idle_connections),
    ("active", active_connections),
    ("unread", unread_responses),
    ("storm", connection_storm),
    ("overload", overload),
    ("scan", reads_during_scan),
    ("crowded", scan_under_saturation),
    ("hostile", hostile::hostile_statements),
    ("growing", hostile::growing_rows),
];
/// Each has its own node, and none of their checks depends on the speed of the machine.
const SMALL_SCENARIOS_AT_ONCE: usize = 3;

fn main() {
    if !cfg!(target_os = "linux") {
        println!("skipped: the load tests measure the node through the /proc of Linux");
        return;
    }
    let arguments: Vec<String> = std::env::args().collect();
    let flag_value = |name: &str| {
        let index = arguments.iter().position(|argument| argument == name)?;
        arguments.get(index + 1).cloned()
    };
    let settings = Settings {
        is_full_size: arguments.iter().any(|argument| argument == "--full"),
        only_scenario: flag_value("--only"),
        seconds: flag_value("--seconds").map(|seconds| seconds.parse().unwrap()),
        binary: flag_value("--binary").map_or(env!("CARGO_BIN_EXE_helenus").into(), PathBuf::from),
    };
    // Each connection also uses a file descriptor in this process.
    helenus_platform::open_files::raise_open_file_limit();
    println!("load average {}", load_average());
    let mut scenarios = SCENARIOS.to_vec();
    if let Some(only) = &settings.only_scenario {
        scenarios.retain(|(name, _)| name == only);
    }
    let scenarios = Mutex::new(scenarios.into_iter());
    let lanes = if settings.is_full_size { 1 } else { SMALL_SCENARIOS_AT_ONCE };
    let failed: Vec<String> = std::thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| run_scenarios(&scenarios, settings.clone()));
        let lanes: Vec<_> = (0..lanes).map(spawn).collect();
        lanes.into_iter().flat_map(|lane| lane.join().unwrap()).collect()
    });
    println!("load average {}", load_average());
    assert!(failed.is_empty(), "failed: {}", failed.join(", "));
}

/// Runs scenarios until none is left, and returns the names of those that failed.
fn run_scenarios(
    scenarios: &Mutex<std::vec::IntoIter<(&str, Scenario)>>,
    settings: Settings,
) -> Vec<String> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut report = Report { settings, failed_scenarios: Vec::new() };
    loop {
        let Some((_, scenario)) = scenarios.lock().next() else { return report.failed_scenarios };
        scenario(&mut report, &runtime);
    }
}
