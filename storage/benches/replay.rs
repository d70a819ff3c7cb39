//! Commit log replay of single-row writes: on one thread, on all cores, and with a memory limit
//! that forces flushes. The log is in the page cache, so the device is not measured. The design
//! target is 200 MB/s on all cores.
//!
//! Run with `cargo bench -p helenus-storage --bench replay`.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::disallowed_methods, reason = "uses a real directory")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use helenus_platform::clock::RealClock;
use helenus_platform::codec::Put;
use helenus_platform::disk::RealDisk;
use helenus_platform::fork_join::{ForkJoin, SequentialExecutor, ThreadExecutor};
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
/// Debug builds, such as `cargo test --benches`, only run a smoke test.
const ROWS: u32 = if cfg!(debug_assertions) { 4_000 } else { 1_000_000 };
const AMPLE_MEMORY: usize = 4 << 30;

struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn benches(criterion: &mut Criterion) {
    let dir = TempDir(std::env::temp_dir().join(format!("helenus-replay-{}", std::process::id())));
    let log_bytes = fill(&dir.0);
    let serial: Arc<dyn ForkJoin> = Arc::new(SequentialExecutor);
    let threads: Arc<dyn ForkJoin> = Arc::new(ThreadExecutor);
    let mut group = criterion.benchmark_group("replay");
    group.throughput(Throughput::BytesDecimal(log_bytes)).sample_size(10);
    for (name, fork_join, memory_limit) in [
        ("one thread", &serial, AMPLE_MEMORY),
        ("all cores", &threads, AMPLE_MEMORY),
        ("all cores, flushing", &threads, log_bytes as usize * 5 / 8),
    ] {
        // Flushing leaves SSTables and a shorter log behind.
        let setup = || (memory_limit < AMPLE_MEMORY).then(|| fill(&dir.0));
        let replay = |_| {
            let engine = open(&dir.0, memory_limit, fork_join);
            assert_eq!(engine.metrics().replayed_records.get(), u64::from(ROWS));
            engine
        };
        group.bench_function(name, |bencher| {
            bencher.iter_batched(setup, replay, BatchSize::PerIteration);
        });
    }
    group.finish();
}

fn options(dir: &Path, memory_limit: usize, fork_join: &Arc<dyn ForkJoin>) -> Options {
    Options {
        executor: fork_join.clone(),
        durability: Durability::PERIODIC,
        memtable_bytes_max: usize::MAX,
        memtable_total_bytes_max: memory_limit,
        log_bytes_max: u64::MAX,
        ..Options::new(dir.join("engine"))
    }
}

fn open(dir: &Path, memory_limit: usize, fork_join: &Arc<dyn ForkJoin>) -> Engine {
    let disk = Arc::new(RealDisk);
    let clock = Arc::new(RealClock::new());
    let random = Arc::new(SeededRandom::new(1));
    let tables = [(TABLE, KEYSPACE, TableOptions::default())];
    Engine::open(options(dir, memory_limit, fork_join), disk, clock, random, &tables).unwrap()
}

/// Writes the rows and leaves the directory as a killed process would. Returns the log size.
fn fill(dir: &Path) -> u64 {
    drop(std::fs::remove_dir_all(dir));
    std::fs::create_dir_all(dir).unwrap();
    let fork_join: Arc<dyn ForkJoin> = Arc::new(SequentialExecutor);
    let engine = open(dir, AMPLE_MEMORY, &fork_join);
    let mut last_position = None;
    for row in 0..ROWS {
        let mutation = mutation(row);
        loop {
            match engine.write(&[&mutation]).unwrap() {
                WriteOutcome::Done { position, .. } => {
                    last_position = Some(position);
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
    last_position.unwrap().0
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

criterion_group!(all, benches);
criterion_main!(all);
