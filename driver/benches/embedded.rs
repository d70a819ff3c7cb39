//! Measures the CPU cost of INSERT and SELECT on an embedded node, including value binding and
//! result decoding.
//!
//! ```text
//! cargo bench -p helenus-driver --bench embedded                    500,000 rows
//! cargo bench -p helenus-driver --bench embedded -- --rows 2000000  a larger run
//! ```
//!
//! Rows match the node benchmark: a 10-byte key and 5 columns of 34 bytes. Flush and compaction
//! costs are included. `cargo test --benches` runs a small smoke test.
#![expect(clippy::unwrap_used, reason = "benchmarks report failure by panicking")]
#![expect(clippy::print_stdout, reason = "benchmarks print their results")]
#![expect(
    clippy::disallowed_methods,
    reason = "measures the node from outside the platform traits"
)]

#[path = "../../benches/common/cpu.rs"]
mod cpu;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use cpu::{print_cost, process_cpu_time};
use helenus_driver::{Config, DurabilityMode, Prepared, Session};
use helenus_platform::runtime::block_on;

const COLUMNS: usize = 5;
const COLUMN_BYTES: usize = 34;

/// Returns a 10-byte key, hashed from `number` so that keys are not sequential.
fn key(number: u64) -> Vec<u8> {
    let mut key = vec![0; 10];
    key[..8].copy_from_slice(&number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    key
}

fn values(number: u64) -> [Vec<u8>; COLUMNS] {
    std::array::from_fn(|column| {
        // Half random and half constant, which compresses about as well as text.
        let mut value = vec![b'x'; COLUMN_BYTES];
        let mut state = number * 5 + column as u64 + 1;
        for byte in &mut value[..COLUMN_BYTES / 2] {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *byte = (state >> 33) as u8;
        }
        value
    })
}

/// Waits until background work has finished.
fn wait_until_idle() {
    let (mut last, mut rounds) = (process_cpu_time(std::process::id()), 0);
    while rounds < 4 {
        std::thread::sleep(Duration::from_millis(100));
        let now = process_cpu_time(std::process::id());
        rounds = if now - last <= Duration::from_millis(10) { rounds + 1 } else { 0 };
        last = now;
    }
}

fn measure(name: &str, count: u64, work: impl FnOnce()) {
    wait_until_idle();
    let (cpu, start) = (process_cpu_time(std::process::id()), Instant::now());
    work();
    let rate = count as f64 / start.elapsed().as_secs_f64();
    wait_until_idle();
    print_cost(name, count, process_cpu_time(std::process::id()) - cpu, rate);
}

async fn insert(session: &Session, statement: &Prepared, number: u64) {
    let key = key(number);
    let [a, b, c, d, e] = &values(number);
    session.execute(statement, (key, a, b, c, d, e)).await.unwrap();
}

/// Inserts rows `from..to` on this thread with `in_flight` concurrent requests.
async fn insert_all(session: &Session, statement: &Prepared, from: u64, to: u64, in_flight: usize) {
    let mut next = from;
    let mut running: Vec<Pin<Box<dyn Future<Output = ()> + '_>>> = Vec::new();
    poll_fn(|context| {
        loop {
            running.retain_mut(|insert| insert.as_mut().poll(context).is_pending());
            if next == to || running.len() == in_flight {
                break;
            }
            while next < to && running.len() < in_flight {
                running.push(Box::pin(insert(session, statement, next)));
                next += 1;
            }
        }
        if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

fn select(session: &Session, statement: &Prepared, number: u64) {
    let key = key(number);
    let rows = block_on(session.execute(statement, (key,))).unwrap();
    assert_eq!(rows.len(), 1);
}

fn run(name: &str, mode: DurabilityMode, rows: u64) {
    let dir = std::env::temp_dir().join(format!("helenus-embedded-{}", std::process::id()));
    let config = Config { durability: mode, ..Config::default() };
    let session = block_on(Session::builder().config(config).open(&dir)).unwrap();
    let keyspace = "CREATE KEYSPACE bench WITH replication = {'class': 'SimpleStrategy', \
                    'replication_factor': 1}";
    block_on(session.query(keyspace, ())).unwrap();
    let table = "CREATE TABLE bench.t (k blob PRIMARY KEY, a blob, b blob, c blob, d blob, e blob)";
    block_on(session.query(table, ())).unwrap();
    let insert = "INSERT INTO bench.t (k, a, b, c, d, e) VALUES (?, ?, ?, ?, ?, ?)";
    let insert = block_on(session.prepare(insert)).unwrap();
    let by_key = "SELECT a, b, c, d, e FROM bench.t WHERE k = ?";
    let by_key = block_on(session.prepare(by_key)).unwrap();

    // Few enough rows to stay in the memtable.
    let memtable_rows = rows.min(50_000);
    block_on(insert_all(&session, &insert, 0, memtable_rows, 32));
    let reads = memtable_rows * 4;
    measure(&format!("embedded, {name}: SELECT, memtable"), reads, || {
        (0..reads).for_each(|number| select(&session, &by_key, number % memtable_rows));
    });
    measure(&format!("embedded, {name}: INSERT, 32 in flight"), rows, || {
        block_on(insert_all(&session, &insert, memtable_rows, memtable_rows + rows, 32));
    });
    let serial_inserts = (rows / 10).min(if name == "periodic" { rows } else { 5_000 });
    measure(&format!("embedded, {name}: INSERT, one at a time"), serial_inserts, || {
        let first = memtable_rows + rows;
        block_on(insert_all(&session, &insert, first, first + serial_inserts, 1));
    });
    // The oldest rows have been flushed if the total exceeded the memtable size.
    let hot = memtable_rows.min(20_000);
    (0..hot).for_each(|number| select(&session, &by_key, number));
    measure(&format!("embedded, {name}: SELECT, SSTable, cached"), reads, || {
        (0..reads).for_each(|number| select(&session, &by_key, number % hot));
    });
    block_on(session.close()).unwrap();
    std::fs::remove_dir_all(dir).unwrap();
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let full = arguments.iter().any(|argument| argument == "--bench");
    let flag_index = arguments.iter().position(|argument| argument == "--rows");
    let rows =
        flag_index.and_then(|index| arguments.get(index + 1)).map(|rows| rows.parse().unwrap());
    let rows = rows.unwrap_or(if full { 500_000 } else { 1_000 });
    println!("single run, {rows} rows");
    run("periodic", DurabilityMode::Periodic, rows);
    run("group", DurabilityMode::Group, rows);
}
