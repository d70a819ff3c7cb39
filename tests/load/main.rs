//! Load on one node: many connections, clients that misbehave, more than it can do.
//!
//! ```text
//! cargo test --test load                                       small, on the debug build
//! cargo build --release --bin helenus
//! cargo test --release --test load -- --full                   full size, on the release build
//! cargo test --release --test load -- --full --only scan --binary PATH
//! ```
//!
//! Scenarios are `idle`, `active`, `unread`, `storm`, `overload`, `scan` and `crowded`. Each prints
//! its figures and PASS or FAIL; the small size judges only what does not depend on the machine's speed.
//! The node is a process of its own. Generator and node share the machine, so times are for
//! comparing within a run.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]
#![expect(clippy::print_stdout, reason = "it prints its figures")]
#![expect(clippy::disallowed_methods, reason = "the load comes from outside the node's seams")]

mod client;
mod node;
mod press;

use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use client::{Client, Probe, STARTUP, STARTUP_THROWS, execute, paging_state, query, startup};
use node::Node;
use press::{Tally, Work, press};

const MIB: f64 = 1024.0 * 1024.0;
const INSERT: &str = "INSERT INTO load.t (k, v) VALUES (?, ?)";
const SELECT: &str = "SELECT v FROM load.t WHERE k = ?";
const VALUE_BYTES: usize = 200;
/// `limits.bytes_in_flight`, unless it is set.
const IN_FLIGHT_MIB: f64 = 512.0;
/// Caches that a scan fills, and what memory for writes has left behind.
const SCAN_MIB: f64 = 288.0;
/// What a node may take beside `limits.bytes_in_flight`.
const SPARE_MIB: f64 = 64.0;
/// How often the probe asks on each of its connections.
const PROBE_EVERY: Duration = Duration::from_millis(2);

struct Settings {
    full: bool,
    only: Option<String>,
    binary: PathBuf,
}

impl Settings {
    fn size(&self, full: u64, small: u64) -> u64 {
        if self.full { full } else { small }
    }
}

/// Prints a scenario's line and keeps what failed.
struct Report {
    settings: Settings,
    failed: Vec<String>,
}

impl Report {
    /// `judged`: what must hold, with its name.
    fn line(&mut self, name: &str, figures: &str, judged: &[(&str, bool)]) {
        let wrong: Vec<&str> = judged.iter().filter(|(_, holds)| !holds).map(|(n, _)| *n).collect();
        let verdict =
            if wrong.is_empty() { "PASS".into() } else { format!("FAIL ({})", wrong.join(", ")) };
        println!("{name:<9} {verdict}: {figures}");
        if !wrong.is_empty() {
            self.failed.push(name.to_owned());
        }
    }

    /// Whether times are judged: only a release build on a machine that is not busy with others.
    fn judges_times(&self) -> bool {
        self.settings.full
    }
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("?").to_owned()
}

/// A node with a table of so many rows.
fn node_with_rows(settings: &Settings, rows: u64) -> Node {
    let node = Node::start(&settings.binary, &["commit_log.mode=periodic"]);
    let mut client = Client::open(node.address);
    client.run(
        "CREATE KEYSPACE load WITH replication = {'class': 'SimpleStrategy', \
         'replication_factor': 1}",
    );
    client.run("CREATE TABLE load.t (k bigint PRIMARY KEY, v blob)");
    let id = client.prepare(INSERT);
    let value = [b'x'; VALUE_BYTES];
    for first in (0..rows).step_by(500) {
        let keys = first..rows.min(first + 500);
        let bytes: Vec<u8> =
            keys.clone().flat_map(|key| execute(&id, 1, &[&key.to_be_bytes(), &value])).collect();
        client.stream.write_all(&bytes).unwrap();
        keys.for_each(|_| drop(client.ask(&[]).unwrap()));
    }
    node
}

fn work(node: &Node, keys: u64, slots: usize, seconds: f64) -> Work {
    let id = Arc::new(Client::open(node.address).prepare(SELECT));
    let duration = Duration::from_secs_f64(seconds);
    Work { startup: STARTUP, id, keys, slots, rate: None, duration }
}

fn probe(node: &Node, keys: u64, seconds: f64) -> Probe {
    Probe::run(node.address, SELECT, keys, PROBE_EVERY, seconds)
}

/// Probes while something else goes on, and lets that end.
fn probe_beside(node: &Node, keys: u64, seconds: f64, other: impl Fn(&AtomicBool) + Sync) -> Probe {
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| other(&ended));
        // Whatever it is needs a moment to begin.
        std::thread::sleep(Duration::from_millis(300));
        let probe = probe(node, keys, seconds);
        ended.store(true, Ordering::SeqCst);
        probe
    })
}

/// Connections that say nothing cost little, and a client beside them is served as ever.
fn idle(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let count = report.settings.size(10_000, 300);
    let seconds = report.settings.size(5, 1) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let before = probe(&node, 1_000, seconds);
    let (memory, _) = node.memory();
    let select = query("SELECT key FROM system.local", 1, 100, None);
    let streams: Vec<_> = runtime.block_on(async {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut streams = Vec::new();
        for _ in 0..count {
            let mut stream = press::open(node.address, STARTUP).await.unwrap();
            stream.write_all(&select).await.unwrap();
            assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
            streams.push(stream);
        }
        streams
    });
    let (fresh, _) = node.memory();
    std::thread::sleep(Duration::from_secs(3));
    let (rested, _) = node.memory();
    let beside = probe(&node, 1_000, seconds);
    let each = |now: u64| now.saturating_sub(memory) / count;
    let figures = format!(
        "{count} connections; {} bytes each after one query, {} at rest; point reads p99 {:.2} ms \
         before, {:.2} ms beside them",
        each(fresh),
        each(rested),
        before.at(0.99),
        beside.at(0.99),
    );
    let holds = [
        ("all are served", before.errors + beside.errors == 0),
        ("at most 16 KiB each", each(rested) <= 16 << 10),
        ("p99 at most doubled", !report.judges_times() || beside.at(0.99) <= 2.0 * before.at(0.99)),
    ];
    report.line("idle", &figures, &holds);
    drop(streams);
}

/// Many connections with one request in flight each get about the same.
fn active(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let count = report.settings.size(1_000, 100);
    let seconds = report.settings.size(10, 2) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let (memory, _) = node.memory();
    let (goods, tally) = press(runtime, node.address, count, &work(&node, 1_000, 1, seconds));
    let (_, peak) = node.memory();
    let all = tally.good.load(Ordering::Relaxed);
    let mean = all as f64 / count as f64;
    let least = goods.iter().min().copied().unwrap_or(0) as f64;
    let wrong = tally.errors.load(Ordering::Relaxed) + tally.late.load(Ordering::Relaxed);
    let figures = format!(
        "{count} connections, one request in flight each: {:.0} /s, mean {:.2} ms; the least of a \
         connection is {:.0} % of the mean; {:.1} MiB more at the peak",
        all as f64 / seconds,
        tally.nanos.load(Ordering::Relaxed) as f64 / all.max(1) as f64 / 1e6,
        least / mean * 100.0,
        (peak.saturating_sub(memory)) as f64 / MIB,
    );
    let holds = [
        ("no errors", wrong == 0),
        ("nobody starves", least >= mean / 4.0),
        ("memory is bounded", peak.saturating_sub(memory) as f64 / MIB <= SPARE_MIB),
    ];
    report.line("active", &figures, &holds);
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
fn unread(report: &mut Report, _: &tokio::runtime::Runtime) {
    /// Latency relative to the control node.
    const SLOWDOWN_MAX: f64 = 3.0;
    /// p99 relative to the idle node while the scans still compete for CPU.
    const ONSET_SLOWDOWN_MAX: f64 = 200.0;
    /// Rounds allowed for backpressure to take effect. A stall persists through all of them.
    const ROUNDS_MAX: usize = 30;

    let count = report.settings.size(1_000, 40);
    let seconds = report.settings.size(10, 1) as f64;
    let rows = report.settings.size(20_000, 6_000);
    let [node, control] = [(); 2].map(|()| node_with_rows(&report.settings, rows));
    let before = probe(&node, rows, seconds);
    let (memory, _) = node.memory();
    // Each client requests 100 pages of up to 1 MiB at a time.
    let scan = query("SELECT * FROM load.t", 1, 1_000_000, None).repeat(100);
    let streams: Vec<_> = (0..count).map(|_| Client::open(node.address).stream).collect();
    streams.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let onset = probe_beside(&node, rows, seconds, |ended| {
        let mut offsets = vec![0; streams.len()];
        while !ended.load(Ordering::SeqCst) {
            for (mut stream, offset) in streams.iter().zip(&mut offsets) {
                *offset = (*offset + stream.write(&scan[*offset..]).unwrap_or(0)) % scan.len();
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    // Tail latency on a shared CI machine measures its scheduler.
    let quantile = if report.judges_times() { 0.99 } else { 0.5 };
    let (mut errors, mut slowdowns) = (before.errors + onset.errors, Vec::new());
    let recovered = (0..ROUNDS_MAX).any(|_| {
        let (loaded, baseline) = probe_with_control(&node, &control, rows, 1.0);
        let slowdown = loaded.at(quantile) / baseline.at(quantile);
        errors += loaded.errors + baseline.errors;
        slowdowns.push(slowdown);
        slowdown <= SLOWDOWN_MAX
    });
    let connected = connection_count(&node) - 1;
    let more = node.memory().1.saturating_sub(memory) as f64 / MIB;
    let summary = format!(
        "{count} clients that never read, {connected} still connected; {more:.0} MiB more at the \
         peak; point reads p99 {:.2} ms before, {:.2} ms at the onset; then p{:.0} relative to \
         the control node, by round: {slowdowns:.1?}",
        before.at(0.99),
        onset.at(0.99),
        quantile * 100.0,
    );
    let onset_is_bounded = onset.at(0.99) <= ONSET_SLOWDOWN_MAX * before.at(0.99);
    let holds = [
        ("no errors", errors == 0),
        ("memory is bounded", more <= IN_FLIGHT_MIB + SPARE_MIB),
        ("onset latency is bounded", !report.judges_times() || onset_is_bounded),
        ("latency recovers while the clients are connected", recovered && connected > count / 2),
    ];
    report.line("unread", &summary, &holds);
}

/// Returns the number of client connections, including the one used for this query.
fn connection_count(node: &Node) -> u64 {
    let body = Client::open(node.address).run("SELECT count(*) FROM system_views.clients");
    u64::from_be_bytes(*body.last_chunk().unwrap())
}

/// Connections that come and go as fast as they can: others are served, new ones get in.
fn storm(report: &mut Report, _: &tokio::runtime::Runtime) {
    let seconds = report.settings.size(10, 2) as f64;
    let node = node_with_rows(&report.settings, 1_000);
    let before = probe(&node, 1_000, seconds);
    let (memory, _) = node.memory();
    let (opened, slowest) = (AtomicU64::new(0), AtomicU64::new(0));
    let beside = probe_beside(&node, 1_000, seconds, |ended| {
        while !ended.load(Ordering::SeqCst) {
            let round = opened.fetch_add(1, Ordering::Relaxed);
            let Ok(mut stream) = TcpStream::connect(node.address) else { continue };
            // Some leave at once, some in the middle of a word, some after it. All by a reset,
            // so that ports do not run out.
            rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
            let words = startup(STARTUP);
            drop(stream.write(&words[..round as usize % (words.len() + 1)]));
            if round % 1_000 == 0 {
                let began = Instant::now();
                drop(Client::open(node.address));
                slowest.fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
            }
        }
    });
    std::thread::sleep(Duration::from_secs(1));
    let left = connection_count(&node);
    let (_, peak) = node.memory();
    let slowest = slowest.load(Ordering::Relaxed) as f64 / 1e3;
    let figures = format!(
        "{:.0} connections/s opened and dropped; point reads p99 {:.2} ms before, {:.2} ms beside \
         it; a new client is served after {slowest:.1} ms at most; {:.1} MiB more at the peak; \
         {left} connections left",
        opened.load(Ordering::Relaxed) as f64 / seconds,
        before.at(0.99),
        beside.at(0.99),
        peak.saturating_sub(memory) as f64 / MIB,
    );
    let holds = [
        ("others are served", before.errors + beside.errors == 0),
        ("p99 at most 50 ms", !report.judges_times() || beside.at(0.99) <= 50.0),
        ("new clients get in", slowest < 1_000.0),
        ("nothing is left behind", left == 1),
        ("memory is bounded", peak.saturating_sub(memory) as f64 / MIB <= SPARE_MIB),
    ];
    report.line("storm", &figures, &holds);
}

/// Ten times as many requests as the node can answer: it goes on answering about as many.
fn overload(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let seconds = report.settings.size(10, 2) as f64;
    let connections = report.settings.size(64, 8);
    let node = node_with_rows(&report.settings, 1_000);
    let work = work(&node, 1_000, 16, seconds);
    let good = |tally: &Tally| tally.good.load(Ordering::Relaxed) as f64 / seconds;
    let (_, tally) = press(runtime, node.address, connections, &work);
    let most = good(&tally);
    let (memory, _) = node.memory();
    for (name, startup) in [("waiting", STARTUP), ("throwing", STARTUP_THROWS)] {
        let rate = Some(10.0 * most / connections as f64);
        let over = Work { startup, slots: 1024, rate, ..work.clone() };
        let (_, tally) = press(runtime, node.address, connections, &over);
        let share = good(&tally) / most * 100.0;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64 / seconds;
        let more = node.memory().1.saturating_sub(memory) as f64 / MIB;
        let figures = format!(
            "{name} clients: {most:.0} /s at most; offered ten times that, up to 1024 in flight \
             on each of {connections} connections, {:.0} /s good within 2 s ({share:.0} %), mean \
             {:.0} ms; {:.0} /s late, {:.0} /s errors, {:.0} /s turned away by the clients; {:.0} \
             MiB more at the peak",
            good(&tally),
            tally.nanos.load(Ordering::Relaxed) as f64
                / tally.good.load(Ordering::Relaxed).max(1) as f64
                / 1e6,
            count(&tally.late),
            count(&tally.errors),
            count(&tally.turned_away),
            more,
        );
        let enough = share >= 80.0 || (!report.judges_times() && share >= 30.0);
        let bounded = ("memory is bounded", more <= IN_FLIGHT_MIB + SPARE_MIB);
        report.line("overload", &figures, &[("goodput at least 80 %", enough), bounded]);
    }
}

/// Reads the whole table page by page, again and again, and counts its bytes.
fn scan_until(node: &Node, ended: &AtomicBool, scanned: &AtomicU64) {
    let mut client = Client::open(node.address);
    let mut state: Option<Vec<u8>> = None;
    while !ended.load(Ordering::SeqCst) {
        let page = client.ask(&query("SELECT * FROM load.t", 1, 5000, state.as_deref())).unwrap();
        scanned.fetch_add(page.len() as u64, Ordering::Relaxed);
        state = paging_state(&page);
    }
}

/// A scan makes way for point reads, but goes on when these would take all that the node has.
fn crowded(report: &mut Report, runtime: &tokio::runtime::Runtime) {
    let rows = report.settings.size(200_000, 5_000);
    let seconds = report.settings.size(5, 1) as f64;
    let node = node_with_rows(&report.settings, rows);
    let rate_while = |meanwhile: &mut dyn FnMut()| {
        let (ended, scanned, began) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
        std::thread::scope(|scope| {
            scope.spawn(|| scan_until(&node, &ended, &scanned));
            meanwhile();
            ended.store(true, Ordering::SeqCst);
        });
        scanned.into_inner() as f64 / 1e6 / began.elapsed().as_secs_f64()
    };
    let alone = rate_while(&mut || std::thread::sleep(Duration::from_secs_f64(seconds)));
    let mut reads = 0;
    let beside = rate_while(&mut || {
        let (_, tally) = press(runtime, node.address, 64, &work(&node, rows, 16, seconds));
        reads = tally.good.load(Ordering::Relaxed);
    });
    let figures = format!(
        "a scan reads {alone:.0} MB/s alone, {beside:.1} MB/s beside {:.0} point reads a second",
        reads as f64 / seconds,
    );
    let goes_on = !report.judges_times() || beside >= alone / 25.0;
    report.line("crowded", &figures, &[("others are served", reads > 0), ("it goes on", goes_on)]);
}

/// One client scans beside point reads.
fn scan(report: &mut Report, _: &tokio::runtime::Runtime) {
    let rows = report.settings.size(1_000_000, 5_000);
    let seconds = report.settings.size(5, 1) as f64;
    let rounds = report.settings.size(4, 1);
    let node = node_with_rows(&report.settings, rows);
    // Writing all the rows has taken more.
    node.forget_peak();
    let (memory, _) = node.memory();
    let scanned = AtomicU64::new(0);
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    let (mut errors, mut filled) = (0, None);
    for _ in 0..rounds {
        let one = probe(&node, rows, seconds);
        alone.extend(one.times);
        let other = probe_beside(&node, rows, seconds, |ended| scan_until(&node, ended, &scanned));
        beside.extend(other.times);
        errors += one.errors + other.errors;
        // After the first round all caches are full.
        filled.get_or_insert_with(|| node.memory().1);
    }
    let sorted = |mut times: Vec<Duration>| {
        times.sort_unstable();
        Probe { times, errors: 0 }
    };
    let (alone, beside) = (sorted(alone), sorted(beside));
    let peak = node.memory().1;
    let more = peak.saturating_sub(memory) as f64 / MIB;
    let later = peak.saturating_sub(filled.unwrap_or(peak)) as f64 / MIB;
    let figures = format!(
        "point reads p50 {:.2} p99 {:.2} ms alone, p50 {:.2} p99 {:.2} ms beside a scan of {rows} \
         rows at {:.0} MB/s; {more:.0} MiB more at the peak, \
         {later:.0} of them after the first round",
        alone.at(0.5),
        alone.at(0.99),
        beside.at(0.5),
        beside.at(0.99),
        scanned.load(Ordering::Relaxed) as f64 / 1e6 / (seconds * rounds as f64),
    );
    let holds = [
        ("all are served", errors == 0),
        ("p99 at most doubled", !report.judges_times() || beside.at(0.99) <= 2.0 * alone.at(0.99)),
        ("memory is bounded", more <= SCAN_MIB && later <= SPARE_MIB / 2.0),
    ];
    report.line("scan", &figures, &holds);
}

type Scenario = fn(&mut Report, &tokio::runtime::Runtime);

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let after = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1).cloned()
    };
    let settings = Settings {
        full: arguments.iter().any(|argument| argument == "--full"),
        only: after("--only"),
        binary: after("--binary").map_or(env!("CARGO_BIN_EXE_helenus").into(), PathBuf::from),
    };
    // Each connection is a file of this process, too.
    helenus_platform::open_files::raise_open_files_max();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let scenarios: [(&str, Scenario); 7] = [
        ("idle", idle),
        ("active", active),
        ("unread", unread),
        ("storm", storm),
        ("overload", overload),
        ("scan", scan),
        ("crowded", crowded),
    ];
    println!("load average {}", load_average());
    let mut report = Report { settings, failed: Vec::new() };
    for (name, scenario) in scenarios {
        if report.settings.only.as_deref().is_none_or(|only| only == name) {
            scenario(&mut report, &runtime);
        }
    }
    println!("load average {}", load_average());
    if !report.failed.is_empty() {
        panic!("failed: {}", report.failed.join(", "));
    }
}
