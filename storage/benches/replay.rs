//! Commit log replay benchmark: throughput and CPU time of opening the engine.
//!
//! `cargo bench -p helenus-storage --bench replay` replays a million single-row writes that fit in
//! memory, on one thread and on all cores, then again with a memory limit that forces flushes
//! during replay. `cargo test --benches` is a smoke test with a few thousand rows. The log is in
//! the page cache, so the device is not measured.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(
    clippy::disallowed_methods,
    reason = "uses a real directory and reads CPU usage from /proc"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::codec::Put;
use helenus_platform::disk::RealDisk;
use helenus_platform::fork::{ForkJoin, Sequential, Threads};
use helenus_platform::random::SeededRandom;
use helenus_storage::model::{
    Cell, ColumnId, KeyspaceId, Liveness, MutationBuilder, PartitionKeyRef, RowBuilder, TableId,
    Token, position,
};
use helenus_storage::{
    Budget, Durability, Engine, JobKind, JobStep, Options, TableOptions, WriteOutcome,
};

/// The same allocator as the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TABLE: TableId = TableId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const COLUMNS: u32 = 5;
const VALUE_BYTES: usize = 34;
const ROWS: u32 = 1_000_000;
const ROWS_SMOKE: u32 = 4_000;
/// Runs per case; the median is reported.
const RUNS: usize = 3;
/// Design target for replay throughput.
const MB_PER_SECOND_MIN: f64 = 200.0;

struct Dir(PathBuf);

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn main() {
    let full = std::env::args().any(|argument| argument == "--bench");
    let rows = if full { ROWS } else { ROWS_SMOKE };
    let dir = std::env::temp_dir().join(format!("helenus-replay-{}", std::process::id()));
    let dir = Dir(dir);
    std::fs::create_dir_all(&dir.0).unwrap();
    let ample_memory = if full { 4 << 30 } else { 64 << 20 };
    let log_bytes = fill(&dir.0, rows, ample_memory);
    println!("{rows} rows of {COLUMNS} x {VALUE_BYTES} bytes, {} MB of log", log_bytes / 1_000_000);
    let serial: Arc<dyn ForkJoin> = Arc::new(Sequential);
    let threads: Arc<dyn ForkJoin> = Arc::new(Threads);
    let mut bench = ReplayBench { dir: &dir.0, rows, log_bytes, memory: ample_memory, runs: RUNS };
    bench.print("one thread", &serial);
    let rate = bench.print(&format!("{} threads", threads.parallelism()), &threads);
    if full {
        let verdict = if rate >= MB_PER_SECOND_MIN { "meets" } else { "MISSES" };
        println!("{verdict} {MB_PER_SECOND_MIN} MB/s");
    }
    // Runs last, because it leaves SSTables and a shorter log behind.
    bench.memory = log_bytes as usize * 5 / 8;
    bench.runs = 1;
    bench.print("threads, flushing during replay", &threads);
}

fn options(dir: &Path, memory: usize, fork: &Arc<dyn ForkJoin>) -> Options {
    Options {
        fork: fork.clone(),
        durability: Durability::PERIODIC,
        memtable_bytes_max: usize::MAX,
        memtable_total_bytes_max: memory,
        log_bytes_max: u64::MAX,
        ..Options::new(dir.join("engine"))
    }
}

fn open(dir: &Path, memory: usize, fork: &Arc<dyn ForkJoin>) -> Engine {
    let disk = Arc::new(RealDisk);
    let clock = Arc::new(RealClock::new());
    let random = Arc::new(SeededRandom::new(1));
    let tables = [(TABLE, KEYSPACE, TableOptions::default())];
    Engine::open(options(dir, memory, fork), disk, clock, random, &tables).unwrap()
}

/// Writes the rows and leaves the directory as a killed process would. Returns the log size.
fn fill(dir: &Path, rows: u32, memory: usize) -> u64 {
    let fork: Arc<dyn ForkJoin> = Arc::new(Sequential);
    let engine = open(dir, memory, &fork);
    let mut last = None;
    for row in 0..rows {
        let mutation = mutation(row);
        loop {
            match engine.write(&[&mutation]).unwrap() {
                WriteOutcome::Done { position, .. } => {
                    last = Some(position);
                    break;
                }
                WriteOutcome::Full => sync(&engine),
            }
        }
        if row % 1000 == 0 {
            sync(&engine);
        }
    }
    sync(&engine);
    last.unwrap().0
}

fn sync(engine: &Engine) {
    let mut job = engine.next_job(JobKind::LogSync).unwrap();
    while job.step(&mut Budget::UNLIMITED.clone()).unwrap() == JobStep::Again {}
}

fn mutation(row: u32) -> Vec<u8> {
    let timestamp = 1_700_000_000_000_000 + i64::from(row);
    let mut builder = RowBuilder::new();
    builder.liveness(Liveness::new(timestamp));
    for column in 1..=COLUMNS {
        let value: Vec<u8> = (0..VALUE_BYTES as u32).map(|i| (i ^ row ^ column) as u8).collect();
        builder.cell(Cell::live(ColumnId(column), timestamp, &value));
    }
    let key = format!("k{row:09}");
    // Tokens are unique and as well distributed as Murmur3's.
    let token = Token(i64::from(row).wrapping_mul(0x9e37_79b9_7f4a_7c15_u64 as i64));
    let mut mutation =
        MutationBuilder::new(KEYSPACE, PartitionKeyRef { token, key: key.as_bytes() });
    let mut row_position = Vec::new();
    row_position.put_u8(position::ROW);
    mutation.table(TABLE).row(&row_position, &builder.finish().unwrap());
    mutation.finish().unwrap()
}

/// A data directory that is opened repeatedly.
struct ReplayBench<'a> {
    dir: &'a Path,
    rows: u32,
    log_bytes: u64,
    memory: usize,
    runs: usize,
}

impl ReplayBench<'_> {
    /// Prints the median run and returns its throughput in MB/s.
    fn print(&self, name: &str, fork: &Arc<dyn ForkJoin>) -> f64 {
        let clock = RealClock::new();
        let mut runs = Vec::new();
        for _ in 0..self.runs {
            let (start, cpu) = (clock.monotonic(), cpu_time());
            let engine = open(self.dir, self.memory, fork);
            let (elapsed, cpu) = (clock.monotonic() - start, cpu_time() - cpu);
            assert_eq!(engine.metrics().replayed_records.get(), u64::from(self.rows));
            runs.push((elapsed, cpu, engine.metrics().flushes.get()));
        }
        runs.sort();
        let (elapsed, cpu, flushes) = runs[self.runs / 2];
        let seconds = elapsed.as_secs_f64();
        let rate = self.log_bytes as f64 / 1e6 / seconds;
        println!(
            "{name:<30} {rate:5.0} MB/s  {seconds:.2} s, {:.2} s of CPU, {flushes} flushes",
            cpu.as_secs_f64(),
        );
        rate
    }
}

/// Returns this process's CPU time.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<u64> =
        after_name.split(' ').skip(12).take(2).map(|n| n.parse().unwrap()).collect();
    // Clock ticks are 10 ms.
    Duration::from_millis(fields.iter().sum::<u64>() * 10)
}
