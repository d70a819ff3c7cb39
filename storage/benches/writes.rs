//! Write path benchmark: CPU time per write, including the flush and compaction it causes, and
//! group commit efficiency with several threads.
//!
//! ```text
//! cargo bench -p helenus-storage --bench writes                  all parts
//! cargo bench -p helenus-storage --bench writes -- --only cpu    one part: `cpu` or `synced`
//! ```
//!
//! To compare two versions, keep both binaries and run them alternately. The `cpu` part is
//! single-threaded, so `valgrind --tool=callgrind` gives reproducible instruction counts. `cargo
//! test --benches` is a smoke test with a few thousand rows.
#![expect(clippy::unwrap_used, reason = "a failed write ends the run")]
#![expect(clippy::disallowed_methods, reason = "reads CPU usage from /proc")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::disk::RealDisk;
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::block_on;
use helenus_platform::signal::Signal;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, KeyspaceId, Liveness, MutationBuilder, PartitionKeyRef, RowBuilder,
    TableId, position,
};
use helenus_storage::options::{StrategyOptions, UnifiedOptions};
use helenus_storage::sstable::murmur3_token;
use helenus_storage::{
    Budget, CompactionOptions, Durability, Engine, JobKind, JobStep, Options, TableOptions,
    WriteOutcome,
};

/// The same allocator as the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TABLE: TableId = TableId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const ROWS: u64 = 100_000;
const ROWS_SMOKE: u64 = 2_000;
/// Synced writes per thread.
const SYNCED: u64 = 3_000;
const SYNCED_SMOKE: u64 = 20;
const VALUE_BYTES: usize = 200;
/// Work budget per job step; the same as in the node.
const STEP_UNITS: u64 = 1_000;
const TIMESTAMP: i64 = 1_700_000_000_000_000;

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let full = arguments.iter().any(|argument| argument == "--bench");
    let number = |name: &str, default| {
        let at = arguments.iter().position(|argument| argument == name);
        at.map_or(default, |at| arguments[at + 1].parse().unwrap())
    };
    let only = arguments.iter().position(|argument| argument == "--only");
    let only = only.map(|at| arguments[at + 1].as_str());
    let dir = std::env::temp_dir().join(format!("helenus-writes-{}", std::process::id()));
    if only != Some("synced") {
        cpu_per_write(&dir, number("--rows", if full { ROWS } else { ROWS_SMOKE }));
    }
    if only != Some("cpu") {
        for threads in [1, 2, 16] {
            synced(&dir, threads, number("--synced", if full { SYNCED } else { SYNCED_SMOKE }));
        }
    }
}

fn open(dir: &Path, durability: Durability, clock: &Arc<RealClock>) -> Engine {
    std::fs::create_dir_all(dir).unwrap();
    // Large limits, so that only explicit flushes happen.
    let options = Options {
        durability,
        memtable_bytes_max: 1 << 30,
        memtable_total_bytes_max: 4 << 30,
        ..Options::new(dir)
    };
    // Size the levels as for a node with 32 MiB memtables.
    let unified = UnifiedOptions { flush_bytes: Some(8 << 20), ..UnifiedOptions::default() };
    let strategy = StrategyOptions::Unified(unified);
    let compaction = CompactionOptions { strategy, ..CompactionOptions::default() };
    let tables = [(TABLE, KEYSPACE, TableOptions { compaction, ..TableOptions::default() })];
    let (disk, random) = (Arc::new(RealDisk::new()), Arc::new(SeededRandom::new(1)));
    Engine::open(options, disk, clock.clone(), random, &tables).unwrap()
}

/// The SplitMix64 finalizer.
fn mix(number: u64) -> u64 {
    let mixed = (number ^ number >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ mixed >> 31
}

/// Returns a mutation that writes or deletes the only row of a partition.
fn mutation(key: u64, time: i64, is_deletion: bool) -> Vec<u8> {
    let timestamp = TIMESTAMP + time;
    let mut row = RowBuilder::new();
    if is_deletion {
        row.deletion(Deletion::new(timestamp, timestamp / 1_000_000));
    } else {
        let mut value = [0; VALUE_BYTES];
        // The value is 50% compressible.
        for (index, part) in value[..VALUE_BYTES / 2].chunks_mut(8).enumerate() {
            let random = mix(key.wrapping_add(time as u64) << 8 | index as u64).to_be_bytes();
            part.copy_from_slice(&random[..part.len()]);
        }
        row.liveness(Liveness::new(timestamp));
        row.cell(Cell::live(ColumnId(1), timestamp, &value));
    }
    let key = [mix(key).to_be_bytes(), key.to_be_bytes()].concat();
    let key = PartitionKeyRef { token: murmur3_token(&key), key: &key };
    let mut mutation = MutationBuilder::new(KEYSPACE, key);
    mutation.table(TABLE).row(&[position::ROW], &row.finish().unwrap());
    mutation.finish().unwrap()
}

/// Measures single-threaded CPU time per write in the write, flush and compaction phases.
fn cpu_per_write(dir: &Path, rows: u64) {
    let engine = open(dir, Durability::PERIODIC, &Arc::new(RealClock::new()));
    println!("CPU ns per write         write   flush   compaction");
    let random_key = |number| mix(number) % rows;
    let mut time = 0;
    let mut measure = |name: &str, rows: u64, flushes: bool, row: &dyn Fn(u64) -> (u64, bool)| {
        let make_mutation = |number| {
            let (key, is_deletion) = row(number);
            mutation(key, time + number as i64, is_deletion)
        };
        let mutations: Vec<Vec<u8>> = (0..rows).map(make_mutation).collect();
        time += rows as i64;
        let writing = cpu_nanos(|| mutations.iter().for_each(|mutation| write(&engine, mutation)));
        let (mut flushing, mut compacting) = (0, 0);
        if flushes {
            flushing = cpu_nanos(|| {
                engine.flush(None).unwrap();
                run(&engine, JobKind::Flush);
            });
            compacting = cpu_nanos(|| run(&engine, JobKind::Compaction));
        }
        let per_row = |nanos: u64| nanos / rows;
        let (writing, flushing, compacting) =
            (per_row(writing), per_row(flushing), per_row(compacting));
        println!("{name:<22} {writing:>7} {flushing:>7} {compacting:>7}");
    };
    measure("new partitions", rows, false, &|number| (number, false));
    measure("memtable overwrites", rows, true, &|number| (random_key(number), false));
    measure("SSTable overwrites", rows, true, &|number| (random_key(rows + number), false));
    measure("deletes", rows / 2, true, &|number| (number, true));
    measure("new partitions, flush", rows, true, &|number| (rows + number, false));
    let stats = engine.table_stats(TABLE).unwrap();
    assert!(stats.sstables > 0 && stats.partitions >= 2 * rows - rows / 2);
    engine.close().unwrap();
    std::fs::remove_dir_all(dir).unwrap();
}

fn write(engine: &Engine, mutation: &[u8]) {
    loop {
        match engine.write_deferred(&[mutation]).unwrap() {
            WriteOutcome::Done { position, .. } => {
                engine.submit_deferred_writes(position);
                if engine.acknowledged_position() >= position {
                    return;
                }
            }
            WriteOutcome::Full => {}
        }
        // The log needs a new segment, or did when this record was appended.
        run(engine, JobKind::LogSync);
    }
}

fn run(engine: &Engine, kind: JobKind) {
    while let Some(mut job) = engine.next_job(kind) {
        while job.step(&mut Budget::new(STEP_UNITS)).unwrap() == JobStep::Again {}
        if kind == JobKind::LogSync {
            return;
        }
    }
}

/// Returns this thread's user and system CPU time for `work`, in nanoseconds.
fn cpu_nanos(work: impl FnOnce()) -> u64 {
    let before = thread_nanos();
    work();
    thread_nanos() - before
}

fn thread_nanos() -> u64 {
    // The kernel updates the counter when the thread is descheduled.
    thread::sleep(Duration::from_micros(1));
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}

/// Returns this thread's voluntary context switches.
fn thread_waits() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    line.unwrap().trim().parse().unwrap()
}

/// Returns the process's write system calls. Each group commit makes one write and one sync.
fn write_calls() -> u64 {
    let text = std::fs::read_to_string("/proc/self/io").unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("syscw:"));
    line.unwrap().trim().parse().unwrap()
}

/// Measures `threads` writers that each wait for durability before their next write.
fn synced(dir: &Path, threads: u64, writes: u64) {
    let clock = Arc::new(RealClock::new());
    let (engine, clock) = (&open(dir, Durability::GROUP, &clock), &*clock);
    let (start, calls_before) = (clock.monotonic(), write_calls());
    let (writer_usage, worker_usage) = thread::scope(|scope| {
        let worker = scope.spawn(move || {
            sync_log(engine, clock);
            (thread_nanos(), thread_waits())
        });
        let writer = |thread: u64| {
            scope.spawn(move || {
                for number in 0..writes {
                    write_and_wait(engine, &mutation(thread << 32 | number, 0, false));
                }
                (thread_nanos(), thread_waits())
            })
        };
        let writers: Vec<_> = (0..threads).map(writer).collect();
        let usages: Vec<(u64, u64)> =
            writers.into_iter().map(|item| item.join().unwrap()).collect();
        engine.close().unwrap();
        engine.work_signal(JobKind::LogSync).notify_all();
        let sum = |(nanos, waits): (u64, u64), item: (u64, u64)| (nanos + item.0, waits + item.1);
        (usages.into_iter().fold((0, 0), sum), worker.join().unwrap())
    });
    let total_writes = (threads * writes) as f64;
    let rate = total_writes / (clock.monotonic() - start).as_secs_f64();
    let micros = |nanos: u64| nanos as f64 / 1e3 / total_writes;
    println!(
        "{threads:>2} threads, synced: {rate:.0} /s; CPU per write {:.1} µs in the writer \
         and {:.1} in the worker; context switches {:.2} and {:.2}; {:.1} writes per \
         sync",
        micros(writer_usage.0),
        micros(worker_usage.0),
        writer_usage.1 as f64 / total_writes,
        worker_usage.1 as f64 / total_writes,
        total_writes / (write_calls() - calls_before) as f64,
    );
    std::fs::remove_dir_all(dir).unwrap();
}

fn write_and_wait(engine: &Engine, mutation: &[u8]) {
    let position = loop {
        match engine.write(&[mutation]).unwrap() {
            WriteOutcome::Done { position, .. } => break position,
            WriteOutcome::Full => thread::yield_now(),
        }
    };
    let signal = engine.watermark_signal();
    loop {
        let epoch = signal.epoch();
        if engine.acknowledged_position() >= position {
            return;
        }
        assert!(engine.failure().is_none());
        block_on(signal.wait_past(epoch));
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs the commit log job until the engine is closed, as the node does.
fn sync_log(engine: &Engine, clock: &RealClock) {
    let signal: &Signal = engine.work_signal(JobKind::LogSync);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        let epoch = signal.epoch();
        let Some(mut job) = engine.next_job(JobKind::LogSync) else { return };
        let timeout = match job.step(&mut Budget::new(STEP_UNITS)).unwrap() {
            JobStep::Again => continue,
            JobStep::WaitUntil(at) => at.saturating_sub(clock.monotonic()),
            JobStep::Done => Duration::from_secs(1),
        };
        let notified = pin!(signal.wait_past(epoch));
        if notified.poll(&mut Context::from_waker(&waker)).is_pending() {
            thread::park_timeout(timeout);
        }
    }
}
