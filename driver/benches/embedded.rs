//! INSERT and SELECT on an embedded node, including value binding and result decoding.
//!
//! Rows match the node benchmark: a 10-byte key and 5 columns of 34 bytes. Flushes and compactions
//! run in the background.
//!
//! Run with `cargo bench -p helenus-driver --bench embedded`.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use helenus_driver::{Config, DurabilityMode, Prepared, Session};
use helenus_platform::runtime::block_on;

/// Debug builds, such as `cargo test --benches`, only run a smoke test.
const ROWS: u64 = if cfg!(debug_assertions) { 1_000 } else { 500_000 };
/// The number of rows that are read, small enough to fit in the memtable or the block cache.
const HOT_ROWS: u64 = ROWS / 25;
/// Inserts per iteration.
const INSERTS: u64 = 256;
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

async fn insert(session: &Session, statement: &Prepared, number: u64) {
    let key = key(number);
    let [a, b, c, d, e] = &values(number);
    session.execute(statement, (key, a, b, c, d, e)).await.unwrap();
}

/// Inserts rows `from..to` on this thread with `in_flight` concurrent requests.
async fn insert_all(session: &Session, statement: &Prepared, from: u64, to: u64, in_flight: usize) {
    let mut next = from;
    let mut pending_inserts: Vec<Pin<Box<dyn Future<Output = ()> + '_>>> = Vec::new();
    poll_fn(|context| {
        loop {
            pending_inserts.retain_mut(|insert| insert.as_mut().poll(context).is_pending());
            if next == to || pending_inserts.len() == in_flight {
                break;
            }
            while next < to && pending_inserts.len() < in_flight {
                pending_inserts.push(Box::pin(insert(session, statement, next)));
                next += 1;
            }
        }
        if pending_inserts.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

fn select(session: &Session, statement: &Prepared, number: u64) {
    let key = key(number);
    let rows = block_on(session.execute(statement, (key,))).unwrap();
    assert_eq!(rows.len(), 1);
}

fn run(criterion: &mut Criterion, mode: DurabilityMode) {
    let dir = std::env::temp_dir().join(format!("helenus-embedded-{}", std::process::id()));
    let mut config = Config::default();
    config.commit_log.sync = mode;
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

    let mut rows_written = 0;
    let mut insert_rows = |rows: u64, in_flight: usize| {
        block_on(insert_all(&session, &insert, rows_written, rows_written + rows, in_flight));
        rows_written += rows;
    };
    let mut group = criterion.benchmark_group(format!("embedded, {mode:?}"));
    // The hot rows are written first, so the second batch pushes them out of the memtable.
    for (source, rows) in [("memtable", HOT_ROWS), ("SSTable, cached", ROWS)] {
        insert_rows(rows, 32);
        let mut numbers = (0..HOT_ROWS).cycle();
        group.throughput(Throughput::Elements(1));
        group.bench_function(format!("SELECT, {source}"), |bencher| {
            bencher.iter(|| select(&session, &by_key, numbers.next().unwrap()));
        });
    }
    group.throughput(Throughput::Elements(INSERTS)).sample_size(20);
    for in_flight in [32, 1] {
        group.bench_function(format!("INSERT, {in_flight} in flight"), |bencher| {
            bencher.iter(|| insert_rows(INSERTS, in_flight));
        });
    }
    group.finish();
    block_on(session.close()).unwrap();
    std::fs::remove_dir_all(dir).unwrap();
}

fn benches(criterion: &mut Criterion) {
    run(criterion, DurabilityMode::Periodic);
    run(criterion, DurabilityMode::Group);
}

criterion_group!(all, benches);
criterion_main!(all);
