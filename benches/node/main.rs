//! End-to-end benchmark of one node: server CPU per request, throughput, latency, memory and
//! startup time.
//!
//! ```text
//! cargo xtask bench node                               everything, full size
//! cargo xtask bench node --rows 1000000 --only group   fewer rows, one scenario
//! cargo xtask bench node --binary OLD                  benchmark another binary
//! cargo xtask bench node --steady 1 --only group       steady INSERT load for profiling
//! ```
//!
//! The scenarios are `periodic`, `group`, `start` and `durable`. `durable` compares the two commit
//! log modes and runs whenever both were measured.
//!
//! The node is the `dist` binary in a separate process. Its CPU time comes from the operating
//! system, and each measurement waits for the flushes and compactions it caused, so they are
//! included. `cargo test --benches` runs a smoke test.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(
    clippy::disallowed_methods,
    reason = "the load generator runs outside the platform traits"
)]

mod cpu;
mod load;
mod process;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use cql_lite::wire::Prepared;
use helenus_client::raw::execute_v4;

use cpu::print_cost;
use load::{run_paced, run_pipelined};
use process::Node;

pub(crate) const CONNECTIONS: u64 = 8;
const ROW_COLUMNS: usize = 5;
const COLUMN_BYTES: usize = 34;
const KEY_BYTES: usize = 10;
/// Target interval between one connection's bursts in the latency test.
const BURST_INTERVAL: Duration = Duration::from_micros(500);
/// Duration of the latency test.
const LATENCY_SECONDS: u64 = 20;

struct Settings {
    rows: u64,
    only: Option<String>,
    binary: PathBuf,
    is_full_run: bool,
    /// Run only INSERTs, with this many in flight per connection.
    steady: Option<u64>,
}

fn settings() -> Settings {
    let arguments: Vec<String> = std::env::args().collect();
    let flag_value = |name: &str| {
        let index = arguments.iter().position(|argument| argument == name)?;
        arguments.get(index + 1).cloned()
    };
    let is_full_run = arguments.iter().any(|argument| argument == "--bench");
    let rows = flag_value("--rows")
        .map_or(if is_full_run { 5_000_000 } else { 2_000 }, |n| n.parse().unwrap());
    let steady = flag_value("--steady").map(|n| n.parse().unwrap());
    let binary = flag_value("--binary").map_or(env!("CARGO_BIN_EXE_helenus").into(), PathBuf::from);
    let rows = rows / CONNECTIONS * CONNECTIONS;
    Settings { rows, only: flag_value("--only"), binary, is_full_run, steady }
}

/// Returns a 10-byte key, hashed so that consecutive numbers are in random order.
fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(&number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    key
}

const INSERT: &str = "INSERT INTO bench.t (k, a, b, c, d, e) VALUES (?, ?, ?, ?, ?, ?)";
const SELECT: &str = "SELECT a, b, c, d, e FROM bench.t WHERE k = ?";

fn insert(statement: &Prepared, number: u64, stream: i16, out: &mut BytesMut) {
    let key = key(number);
    let values: [[u8; COLUMN_BYTES]; ROW_COLUMNS] = std::array::from_fn(|column| {
        // Half random and half constant, so that it compresses like text.
        let mut value = [b'x'; COLUMN_BYTES];
        let mut state = number * 5 + column as u64 + 1;
        for byte in &mut value[..COLUMN_BYTES / 2] {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *byte = (state >> 33) as u8;
        }
        value
    });
    let [a, b, c, d, e] = &values;
    execute_v4(stream, statement, &[&key, a, b, c, d, e], out);
}

fn create_table(node: &Node) {
    let mut client = node.client();
    client.run(
        "CREATE KEYSPACE bench WITH replication = {'class': 'SimpleStrategy', \
         'replication_factor': 1}",
    );
    client.run("CREATE TABLE bench.t (k blob PRIMARY KEY, a blob, b blob, c blob, d blob, e blob)");
}

/// Result of a load run.
struct Cost {
    /// Node CPU time until it became idle.
    cpu: Duration,
    /// Requests per second.
    rate: f64,
}

/// Runs `count` requests across all connections, then waits for the node to become idle.
fn run_load(
    node: &Node,
    count: u64,
    in_flight: u64,
    query: &str,
    request: impl Fn(&Prepared, u64, &mut BytesMut) + Sync,
) -> Cost {
    node.wait_until_idle();
    let cpu = node.cpu_time();
    let start_time = Instant::now();
    std::thread::scope(|scope| {
        for connection in 0..CONNECTIONS {
            let request = &request;
            scope.spawn(move || {
                let mut client = node.client();
                let statement = client.prepare(query);
                let per_connection = count / CONNECTIONS;
                run_pipelined(&mut client, per_connection, in_flight, |i, out| {
                    request(&statement, connection * per_connection + i, out);
                });
            });
        }
    });
    let rate = count as f64 / start_time.elapsed().as_secs_f64();
    node.wait_until_idle();
    Cost { cpu: node.cpu_time() - cpu, rate }
}

fn insert_rows(node: &Node, first_row: u64, count: u64, in_flight: u64) -> Cost {
    run_load(node, count, in_flight, INSERT, |statement, n, out| {
        insert(statement, first_row + n, 1, out)
    })
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Returns the quantile `fraction` of sorted durations.
fn quantile(sorted: &[Duration], fraction: f64) -> Duration {
    sorted[((sorted.len() - 1) as f64 * fraction) as usize]
}

/// Counts the files in the data directory, excluding commit log segments.
fn count_data_files(node: &Node) -> usize {
    fn count(dir: &std::path::Path) -> usize {
        let entries = std::fs::read_dir(dir).unwrap().filter_map(Result::ok);
        entries
            .map(|entry| match entry.file_type() {
                Ok(kind) if kind.is_dir() => count(&entry.path()),
                _ => usize::from(!entry.file_name().to_string_lossy().ends_with(".log")),
            })
            .sum()
    }
    count(&node.dir)
}

/// Measures INSERT latency at a fixed request rate.
fn measure_latency(node: &Node, mode: &str, first_row: u64, rate: f64, seconds: u64) {
    let sync_latencies = process::measure_fdatasync_latencies(2_000);
    node.wait_until_idle();
    // Send small bursts, staggered across connections.
    let burst = (rate / CONNECTIONS as f64 * BURST_INTERVAL.as_secs_f64()).ceil() as u64;
    let interval = Duration::from_secs_f64(burst as f64 * CONNECTIONS as f64 / rate);
    let count = (seconds as f64 / interval.as_secs_f64()).ceil() as u64 * burst;
    let files = count_data_files(node);
    let mut latencies: Vec<Duration> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONNECTIONS)
            .map(|connection| {
                scope.spawn(move || {
                    let mut client = node.client();
                    let statement = client.prepare(INSERT);
                    std::thread::sleep(interval.mul_f64(connection as f64 / CONNECTIONS as f64));
                    run_paced(client, count, burst, interval, |i, stream, out| {
                        insert(&statement, first_row + connection * count + i, stream, out);
                    })
                })
            })
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    latencies.sort_unstable();
    let quantile_ms = |fraction| micros(quantile(&latencies, fraction)) / 1e3;
    println!(
        "{mode}: INSERT at {rate:.0} /s, half of the maximum: p50 {:.2} p99 {:.2} p99.9 \
         {:.2} ms; raw fdatasync: p50 {:.2} p99 {:.2} p99.9 {:.2} ms; data files {files} \
         -> {}",
        quantile_ms(0.5),
        quantile_ms(0.99),
        quantile_ms(0.999),
        micros(quantile(&sync_latencies, 0.5)) / 1e3,
        micros(quantile(&sync_latencies, 0.99)) / 1e3,
        micros(quantile(&sync_latencies, 0.999)) / 1e3,
        count_data_files(node),
    );
}

/// Measures the latency of one write at a time, compared with a raw `fdatasync`.
fn measure_serial_latency(node: &Node, mode: &str, first_row: u64, count: u64) {
    let sync_latencies = process::measure_fdatasync_latencies(count.min(5_000) as usize);
    let mut client = node.client();
    let statement = client.prepare(INSERT);
    let mut latencies = Vec::new();
    for number in first_row..first_row + count {
        let start_time = Instant::now();
        run_pipelined(&mut client, 1, 1, |_, out| insert(&statement, number, 1, out));
        latencies.push(start_time.elapsed());
    }
    latencies.sort_unstable();
    println!(
        "{mode}: serial INSERT: median {:.0} µs; raw fdatasync: median {:.0} µs",
        micros(quantile(&latencies, 0.5)),
        micros(quantile(&sync_latencies, 0.5)),
    );
}

/// Runs all measurements for one commit log mode. Returns the INSERT rate with 32 requests in
/// flight.
fn measure(mode: &'static str, settings: &Settings) -> f64 {
    let (node, _) = Node::start(&settings.binary, mode);
    std::thread::sleep(Duration::from_millis(500));
    println!("{mode}: idle {:.1} MiB resident", node.resident_mib());
    create_table(&node);
    if let Some(in_flight) = settings.steady {
        let cost = insert_rows(&node, 0, settings.rows, in_flight);
        let name = format!("{mode}: INSERT, {in_flight} in flight");
        print_cost(&name, settings.rows, cost.cpu, cost.rate);
        return cost.rate;
    }

    // Few enough rows to stay in the memtable.
    let memtable_rows = settings.rows.min(100_000);
    insert_rows(&node, 0, memtable_rows, 32);
    let select = |statement: &Prepared, number: u64, out: &mut BytesMut| {
        execute_v4(1, statement, &[&key(number)], out);
    };
    let read_count = memtable_rows * 4;
    let cost = run_load(&node, read_count, 32, SELECT, |statement, n, out| {
        select(statement, n % memtable_rows, out)
    });
    print_cost(&format!("{mode}: SELECT, memtable, 32 in flight"), read_count, cost.cpu, cost.rate);
    let cost = run_load(&node, memtable_rows, 1, SELECT, |statement, n, out| {
        select(statement, n % memtable_rows, out)
    });
    print_cost(
        &format!("{mode}: SELECT, memtable, 1 in flight"),
        memtable_rows,
        cost.cpu,
        cost.rate,
    );

    let rows = settings.rows;
    let cost = insert_rows(&node, 0, rows, 32);
    print_cost(&format!("{mode}: INSERT, 32 in flight"), rows, cost.cpu, cost.rate);
    println!("{mode}: {:.1} MiB resident", node.resident_mib());
    let rate = cost.rate;

    // The oldest rows were flushed to SSTables long ago.
    let hot_rows = memtable_rows.min(20_000);
    for round in ["first read", "cached"] {
        let cost = run_load(&node, read_count, 32, SELECT, |statement, n, out| {
            select(statement, n % hot_rows, out)
        });
        print_cost(
            &format!("{mode}: SELECT, SSTable, {round}, 32 in flight"),
            read_count,
            cost.cpu,
            cost.rate,
        );
    }

    // New keys from here on.
    let mut next_row = rows;
    let unpipelined_rows = (rows / 10).max(800) / CONNECTIONS * CONNECTIONS;
    let cost = insert_rows(&node, next_row, unpipelined_rows, 1);
    print_cost(&format!("{mode}: INSERT, 1 in flight"), unpipelined_rows, cost.cpu, cost.rate);
    next_row += unpipelined_rows;
    let count = if settings.is_full_run { 5_000 } else { 50 };
    measure_serial_latency(&node, mode, next_row, count);
    next_row += count;
    let seconds = if settings.is_full_run { LATENCY_SECONDS } else { 1 };
    measure_latency(&node, mode, next_row, rate / 2.0, seconds);
    rate
}

/// Measures the time from exec to the first response, with an empty directory and with a commit log
/// to replay.
fn measure_startup(settings: &Settings) {
    let rounds = if settings.is_full_run { 9 } else { 1 };
    let mut latencies: Vec<Duration> =
        (0..rounds).map(|_| Node::start(&settings.binary, "group").1).collect();
    latencies.sort_unstable();
    let empty_startup_time = quantile(&latencies, 0.5);
    println!(
        "start: empty directory: median {:.1} ms to the first response",
        micros(empty_startup_time) / 1e3
    );

    let (mut node, _) = Node::start(&settings.binary, "periodic");
    create_table(&node);
    let rows = settings.rows.min(200_000);
    insert_rows(&node, 0, rows, 32);
    let mut latencies: Vec<Duration> =
        (0..rounds.min(5)).map(|_| node.kill_and_restart()).collect();
    latencies.sort_unstable();
    let replay_startup_time = quantile(&latencies, 0.5);
    let bytes = rows as f64 * (KEY_BYTES + ROW_COLUMNS * COLUMN_BYTES) as f64;
    let rate = bytes
        / 1e6
        / replay_startup_time.saturating_sub(empty_startup_time).as_secs_f64().max(1e-6);
    println!(
        "start: replay of {rows} rows, {:.0} MB of keys and values: median {:.1} ms to \
         the first response; {rate:.0} MB/s excluding empty startup time",
        bytes / 1e6,
        micros(replay_startup_time) / 1e3,
    );
}

fn main() {
    let settings = settings();
    assert!(settings.binary.exists());
    println!("single run, {} rows", settings.rows);
    let is_selected = |scenario: &str| settings.only.as_deref().is_none_or(|only| only == scenario);
    if is_selected("start") {
        measure_startup(&settings);
    }
    let rates: Vec<f64> = ["periodic", "group"]
        .into_iter()
        .filter(|mode| is_selected(mode) || is_selected("durable"))
        .map(|mode| measure(mode, &settings))
        .collect();
    if let [periodic, group] = rates[..] {
        let percent = group / periodic * 100.0;
        println!(
            "durable writes, 256 in flight: group commit reaches {percent:.0} % of the periodic \
            rate"
        );
    }
}
