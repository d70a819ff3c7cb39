//! The `hostile` and `growing` scenarios: eight connections send expensive statements while
//! another client reads.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{Query, QueryOptions, Request};
use helenus_client::raw::encode_v4;
use parking_lot::Mutex;

use crate::hostile_statements::{HostileStatements, Mix, TABLES, list};
use crate::node::{MemoryCgroup, Node};
use crate::probe::{Probe, open};
use crate::{MIB, Report};

const CONNECTIONS: u64 = 8;
const MEMORY_LIMIT_BYTES: u64 = 1 << 30;
const PARTITION_ROWS: u64 = 2_000;
const POINT_READ: &str = "SELECT * FROM load.rows WHERE p = ? AND c = 7";
const RANGE_READ: &str = "SELECT * FROM load.rows WHERE token(p) >= token(?) LIMIT 2000";
/// A connection that sends more than this without reading could deadlock with the node.
const PIPELINE_BYTES_MAX: usize = 64 << 10;

/// The state that the hostile connections share.
#[derive(Default)]
struct Attack {
    is_over: AtomicBool,
    sockets: Mutex<BTreeMap<u64, Arc<TcpStream>>>,
    /// The number of responses by kind of statement and outcome.
    outcomes: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
}

impl Attack {
    fn run_connection(&self, address: SocketAddr, connection: u64, statements: &HostileStatements) {
        loop {
            let socket = open(address).socket();
            let mut sockets = self.sockets.lock();
            if self.is_over.load(Ordering::SeqCst) {
                return;
            }
            sockets.insert(connection, socket.clone());
            drop(sockets);
            // An error is a disconnect, by either side.
            while self.send_burst(&socket, statements).is_ok() {}
        }
    }

    fn send_burst(&self, mut socket: &TcpStream, statements: &HostileStatements) -> io::Result<()> {
        let (kind, text) = statements.generate();
        let page_size = [None, Some(5_000)][statements.below(2) as usize];
        let options = QueryOptions { page_size, ..QueryOptions::default() };
        let copies = [1, 1, 8, 64][statements.below(4) as usize];
        let copies = (PIPELINE_BYTES_MAX / text.len()).clamp(1, copies);
        let mut frames = BytesMut::new();
        for stream in 0..copies {
            encode_v4(stream as i16, &Request::Query(Query { text: &text, options }), &mut frames);
        }
        socket.write_all(&frames)?;
        // Like a driver, give up on a slow statement.
        socket.set_read_timeout(Some(Duration::from_millis(100 + statements.below(5_000))))?;
        for _ in 0..copies {
            let result = read_outcome(socket);
            let outcome = result.as_ref().copied().unwrap_or("abandoned");
            *self.outcomes.lock().entry((kind, outcome)).or_default() += 1;
            result?;
        }
        Ok(())
    }

    fn stop(&self) {
        let sockets = self.sockets.lock();
        self.is_over.store(true, Ordering::SeqCst);
        for socket in sockets.values() {
            // The node may have closed it already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// Reads a protocol v4 response without decoding it, and returns its kind.
fn read_outcome(mut socket: &TcpStream) -> io::Result<&'static str> {
    const ERROR_OPCODE: u8 = 0;
    let mut start = [0; 13];
    socket.read_exact(&mut start)?;
    let body_bytes = u32::from_be_bytes([start[5], start[6], start[7], start[8]]);
    io::copy(&mut socket.take(u64::from(body_bytes) - 4), &mut io::sink())?;
    if start[4] != ERROR_OPCODE {
        return Ok("result");
    }
    Ok(match u16::from_be_bytes([start[11], start[12]]) {
        0x0000 if start[1] == 0 => "server error",
        0x1001 => "overloaded",
        0x1100 | 0x1200 => "timeout",
        0x2000 => "syntax error",
        _ => "rejected",
    })
}

fn load_data(address: SocketAddr, partitions: u64, value_bytes: u64) {
    let mut client = open(address);
    client.run(
        "CREATE KEYSPACE load WITH replication = {'class': 'SimpleStrategy', \
         'replication_factor': 1}",
    );
    for table in TABLES {
        client.run(table);
    }
    let rows = list(PARTITION_ROWS, |row| row.to_string());
    for partition in 0..partitions {
        client.run(&format!(
            "UPDATE load.rows SET v = 1, t = 'a few words', d = 1.5 \
             WHERE p = {partition} AND c IN ({rows})"
        ));
    }
    let blob = "ab".repeat(value_bytes as usize);
    let map = list(value_bytes / 200, |key| format!("{key}: {key}"));
    client.run(&format!("INSERT INTO load.big (k, v, m) VALUES (1, 0x{blob}, {{{map}}})"));
    let decimals = list(100, |index| format!("1e{}", 90 * index));
    let varint = "9".repeat(19_000);
    client.run(&format!("INSERT INTO load.numbers (k, n, l) VALUES (1, {varint}, [{decimals}])"));
}

/// Returns the CPU time of the node's request threads and of all its threads over the next second.
fn cpu_use(node: &Node) -> (Duration, Duration) {
    let request_time = node.request_cpu_time();
    let total_time = node.cpu_time();
    std::thread::sleep(Duration::from_secs(1));
    (node.request_cpu_time().saturating_sub(request_time), node.cpu_time() - total_time)
}

pub(crate) fn hostile_statements(report: &mut Report, _: &tokio::runtime::Runtime) {
    run_attack(report, "hostile", Mix::Even);
}

pub(crate) fn growing_rows(report: &mut Report, _: &tokio::runtime::Runtime) {
    run_attack(report, "growing", Mix::LargeRows);
}

fn run_attack(report: &mut Report, name: &str, mix: Mix) {
    let settings = &report.settings;
    let partitions = settings.size(1_000, 5);
    let scale_down = settings.size(1, 16);
    let seconds = settings.seconds.unwrap_or(settings.size(600, 5) as f64);
    let cgroup = settings.is_full_size.then(|| MemoryCgroup::new(MEMORY_LIMIT_BYTES));
    let node = Node::start_in(cgroup.as_ref(), &settings.binary, &[]);
    let address = node.address;
    load_data(address, partitions, 4_000_000 / scale_down);
    let attack = &Attack::default();
    let probe = |select, interval| Probe::run(address, select, partitions, interval, seconds);
    let (points, ranges) = std::thread::scope(|scope| {
        for connection in 0..CONNECTIONS {
            let statements = HostileStatements::new(mix, connection, scale_down);
            scope.spawn(move || attack.run_connection(address, connection, &statements));
        }
        let points = scope.spawn(|| probe(POINT_READ, Duration::from_millis(20)));
        let ranges = scope.spawn(|| probe(RANGE_READ, Duration::from_millis(200)));
        let probes = (points.join(), ranges.join());
        attack.stop();
        (probes.0.unwrap(), probes.1.unwrap())
    });
    // A debug build on a busy machine takes longer to reach its next check.
    let mut waited_seconds = 1;
    std::thread::sleep(Duration::from_secs(1));
    let is_idle = |time: Duration| time <= Duration::from_millis(30);
    let (mut request_cpu, mut total_cpu) = cpu_use(&node);
    while !is_idle(request_cpu) && waited_seconds < 30 {
        waited_seconds += 1;
        (request_cpu, total_cpu) = cpu_use(&node);
    }
    open(address).assert_alive();
    let (_, peak_bytes) = node.memory();
    let outcomes = attack.outcomes.lock();
    for ((kind, outcome), count) in outcomes.iter() {
        println!("  {kind}: {count} {outcome}");
    }
    let has_outcome = |name| outcomes.keys().any(|(_, outcome)| *outcome == name);
    let summary = format!(
        "{seconds} s; point reads p50 {:.1} ms, p99 {:.1} ms, max {:.0} ms; range reads p50 {:.1} \
         ms, p99 {:.1} ms, max {:.0} ms; {} failed; peak {:.0} MiB; from {waited_seconds} s after \
         the disconnect, request threads use {request_cpu:?} per second and all threads \
         {total_cpu:?}",
        points.quantile_ms(0.5),
        points.quantile_ms(0.99),
        points.quantile_ms(1.0),
        ranges.quantile_ms(0.5),
        ranges.quantile_ms(0.99),
        ranges.quantile_ms(1.0),
        points.errors + ranges.errors,
        peak_bytes as f64 / MIB,
    );
    let p99_ms = points.quantile_ms(0.99).max(ranges.quantile_ms(0.99));
    let checks = [
        ("valid statements", has_outcome("result") && !has_outcome("syntax error")),
        ("no server errors", !has_outcome("server error")),
        ("reads succeed", points.errors + ranges.errors == 0),
        ("memory", peak_bytes < MEMORY_LIMIT_BYTES),
        ("work stops", is_idle(request_cpu)),
        ("work stops within a second", !report.checks_latency() || waited_seconds == 1),
        ("p99", !report.checks_latency() || p99_ms < 100.0),
    ];
    report.record(name, &summary, &checks);
}
