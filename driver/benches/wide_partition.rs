//! Reads a million-row partition in both directions in slices of 100 rows. The last slice must be
//! as fast as the first, and memory usage must not grow with the partition size.
//!
//! ```text
//! cargo bench -p helenus-driver --bench wide_partition                    1,000,000 rows
//! cargo bench -p helenus-driver --bench wide_partition -- --rows 5000000  a larger run
//! ```
//!
//! `cargo test --benches` runs a small smoke test. The benchmark fails if either bound is exceeded.
#![expect(clippy::unwrap_used, reason = "benchmarks report failure by panicking")]
#![expect(clippy::print_stdout, reason = "benchmarks print their results")]
#![expect(
    clippy::disallowed_methods,
    reason = "measures the node from outside the platform traits"
)]

use std::time::{Duration, Instant};

use helenus_driver::blocking::Session;
use helenus_driver::{Config, DurabilityMode, ErrorKind, Prepared};

const SLICE_ROWS: i32 = 100;
/// Maximum resident memory while reading, in MiB.
const RESIDENT_MIB_MAX: u64 = 200;

fn resident_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

/// Reads the partition slice by slice and returns the latency of each slice.
fn scan(session: &Session, select: &Prepared, rows: i64, backwards: bool) -> Vec<Duration> {
    let mut latencies = Vec::new();
    let mut rows_read = 0;
    let mut cursor = if backwards { i64::MAX } else { -1 };
    loop {
        let start = Instant::now();
        let page = session.execute(select, (cursor, SLICE_ROWS)).unwrap();
        latencies.push(start.elapsed());
        for row in page.iter::<(i64, &str)>().unwrap() {
            let (number, text) = row.unwrap();
            cursor = number;
            assert_eq!(cursor, if backwards { rows - 1 - rows_read } else { rows_read });
            assert_eq!(text, value(cursor));
            rows_read += 1;
        }
        if page.len() < usize::try_from(SLICE_ROWS).unwrap() {
            assert_eq!(rows_read, rows);
            return latencies;
        }
    }
}

fn value(number: i64) -> String {
    format!("value {number} of a wide partition, long enough to be a row of text")
}

fn median(latencies: &[Duration]) -> Duration {
    let mut sorted = latencies.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}

fn report(name: &str, latencies: &[Duration], is_full_run: bool) {
    // The last slice is short or empty. Comparing the first and last tenth is robust against noise.
    let tenth = (latencies.len() / 10).max(1);
    let (first, last) =
        (median(&latencies[..tenth]), median(&latencies[latencies.len() - tenth..]));
    let ratio = last.as_secs_f64() / first.as_secs_f64();
    println!(
        "{name}: {} slices, first {first:?}, last {last:?}, ratio {ratio:.2}",
        latencies.len()
    );
    assert!(!is_full_run || ratio < 2.0, "the last slices are slower than the first");
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let is_full_run = arguments.iter().any(|argument| argument == "--bench");
    let flag_index = arguments.iter().position(|argument| argument == "--rows");
    let rows: i64 = match flag_index.and_then(|index| arguments.get(index + 1)) {
        Some(rows) => rows.parse().unwrap(),
        None if is_full_run => 1_000_000,
        None => 3_000,
    };
    let dir = std::env::temp_dir().join(format!("helenus-wide-{}", std::process::id()));
    let mut config = Config::default();
    config.commit_log.sync = DurabilityMode::Periodic;
    config.memtable.flush_size.bytes = 32 << 20;
    config.memtable.heap_space.bytes = 64 << 20;
    config.cache.file_cache_size.bytes = 16 << 20;
    let session = Session::build(|builder| builder.config(config).open(&dir)).unwrap();
    let keyspace = "CREATE KEYSPACE w WITH replication = {'class': 'SimpleStrategy', \
                    'replication_factor': 1}";
    session.query(keyspace, ()).unwrap();
    session.query("CREATE TABLE w.t (p int, c bigint, v text, PRIMARY KEY (p, c))", ()).unwrap();
    let insert = session.prepare("INSERT INTO w.t (p, c, v) VALUES (1, ?, ?)").unwrap();
    for number in 0..rows {
        loop {
            match session.execute(&insert, (number, value(number))) {
                Ok(_) => break,
                // Backpressure from flushing: wait and retry, as a client would.
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(error) => unreachable!("{error}"),
            }
        }
    }
    println!("{rows} rows written, {} MiB resident", resident_mib());
    let forwards = "SELECT c, v FROM w.t WHERE p = 1 AND c > ? LIMIT ?";
    let backwards = "SELECT c, v FROM w.t WHERE p = 1 AND c < ? ORDER BY c DESC LIMIT ?";
    for round in ["after writing", "second pass"] {
        for (name, statement, reversed) in
            [("forwards", forwards, false), ("backwards", backwards, true)]
        {
            let select = session.prepare(statement).unwrap();
            let latencies = scan(&session, &select, rows, reversed);
            report(&format!("{name}, {round}"), &latencies, is_full_run);
        }
        println!("{} MiB resident", resident_mib());
        assert!(resident_mib() < RESIDENT_MIB_MAX, "memory usage grows with the partition size");
    }
    session.close().unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
}
