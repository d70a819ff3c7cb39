//! Read path overhead, in CPU nanoseconds per row: scans of single-row partitions, point reads, and
//! reads of absent keys. All data is in memory.
//!
//! ```text
//! cargo bench -p helenus-storage --bench reads                          100,000 rows, 15 rounds
//! cargo bench -p helenus-storage --bench reads -- --only scan --rounds 5
//! ```
//!
//! Prints the median and range of the rounds. To compare two versions of the engine, keep both
//! binaries and run them alternately. To count instructions instead of time:
//! `valgrind --tool=callgrind --toggle-collect='*timed_read*' BINARY --bench --rounds 1`.
//!
//! `cargo test --benches` is a smoke test with a few hundred rows.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "reads CPU usage from /proc")]

use std::sync::Arc;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::disk::MemoryDisk;
use helenus_platform::random::SeededRandom;
use helenus_storage::model::{
    Cell, ColumnId, Entry, KeyspaceId, Liveness, MutationBuilder, PartitionBound, PartitionKey,
    RowBuilder, RowRef, Slice, TableId, position,
};
use helenus_storage::sstable::murmur3_token;
use helenus_storage::{
    Budget, CompactionOptions, Cursor, Engine, Flow, JobKind, JobStep, Options, Partitions,
    ReadCommand, ReadStatus, Sink, TableOptions, WriteOutcome,
};

/// The same allocator as the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TABLE: TableId = TableId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const ROW_BYTES: usize = 200;
/// Rows per wide partition.
const WIDE_ROWS: u64 = 1_000;
/// Number of SSTables in the multi-SSTable cases.
const FILES: u64 = 4;
const NOW: i64 = 1_700_000_000;

/// Storage location of the rows.
#[derive(Clone, Copy, PartialEq)]
enum Layout {
    Memtable,
    OneFile,
    /// Partitions are spread over several SSTables; every tenth is in two of them.
    Files,
}

/// The type of read.
#[derive(Clone, Copy)]
enum Workload {
    Scan,
    Gets,
    Absent,
}

struct Case {
    name: &'static str,
    layout: Layout,
    columns: u32,
    rows_per_partition: u64,
    workload: Workload,
}

const fn case(name: &'static str, layout: Layout, workload: Workload) -> Case {
    Case { name, layout, columns: 1, rows_per_partition: 1, workload }
}

const CASES: [Case; 10] = [
    case("scan, memtable", Layout::Memtable, Workload::Scan),
    case("scan, one SSTable", Layout::OneFile, Workload::Scan),
    case("scan, several SSTables", Layout::Files, Workload::Scan),
    Case {
        rows_per_partition: WIDE_ROWS,
        ..case("scan, wide partitions", Layout::OneFile, Workload::Scan)
    },
    case("get, memtable", Layout::Memtable, Workload::Gets),
    case("get, one SSTable", Layout::OneFile, Workload::Gets),
    case("get, several SSTables", Layout::Files, Workload::Gets),
    Case { columns: 5, ..case("get, five columns", Layout::OneFile, Workload::Gets) },
    case("get, absent, one SSTable", Layout::OneFile, Workload::Absent),
    case("get, absent, several SSTables", Layout::Files, Workload::Absent),
];

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let full = arguments.iter().any(|argument| argument == "--bench");
    let flag_value = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1)
    };
    let number = |name: &str| flag_value(name).map(|number| number.parse::<u64>().unwrap());
    let rows = number("--rows").unwrap_or(if full { 100_000 } else { 300 });
    let rounds = number("--rounds").unwrap_or(if full { 15 } else { 1 });
    let only = flag_value("--only").map_or("", String::as_str);
    for case in CASES.iter().filter(|case| case.name.contains(only)) {
        let rows = rows.next_multiple_of(case.rows_per_partition);
        let bench = Bench { engine: open(), clock: RealClock::new(), case, rows };
        bench.fill();
        // Warm the block cache.
        bench.scan();
        let mut nanos: Vec<f64> = (0..rounds).map(|_| bench.round() as f64 / rows as f64).collect();
        nanos.sort_by(f64::total_cmp);
        let (min, median, max) = (nanos[0], nanos[nanos.len() / 2], nanos[nanos.len() - 1]);
        println!("{}: {median:.0} ns ({min:.0} to {max:.0})", case.name);
        bench.engine.close().unwrap();
    }
}

fn open() -> Engine {
    let options = Options {
        memtable_bytes_max: 1 << 30,
        memtable_total_bytes_max: 4 << 30,
        block_cache_bytes: 1 << 30,
        ..Options::new("/bench")
    };
    let compaction = CompactionOptions { enabled: false, ..CompactionOptions::default() };
    let tables = [(TABLE, KEYSPACE, TableOptions { compaction, ..TableOptions::default() })];
    let (clock, random) = (Arc::new(RealClock::new()), Arc::new(SeededRandom::new(1)));
    Engine::open(options, Arc::new(MemoryDisk::new()), clock, random, &tables).unwrap()
}

/// Returns this thread's CPU time, falling back to elapsed time if `/proc` is unavailable.
fn thread_cpu_nanos(clock: &RealClock) -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let busy = text.split(' ').next().and_then(|nanos| nanos.parse().ok());
    busy.unwrap_or_else(|| clock.monotonic().as_nanos() as u64)
}

/// Only even numbers are written; odd numbers give absent keys.
fn key(number: u64) -> PartitionKey {
    let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let bytes = [mixed.to_be_bytes(), number.to_be_bytes()].concat();
    PartitionKey { token: murmur3_token(&bytes), key: Slice::from(bytes) }
}

struct Bench<'a> {
    engine: Engine,
    clock: RealClock,
    case: &'a Case,
    rows: u64,
}

impl Bench<'_> {
    fn fill(&self) {
        let files = if self.case.layout == Layout::Files { FILES } else { 1 };
        for file in 0..files {
            for number in 0..self.rows {
                let partition = number / self.case.rows_per_partition;
                let is_duplicated =
                    partition.is_multiple_of(10) && partition % files == (file + 1) % files;
                if partition % files == file || is_duplicated {
                    self.write(number, file);
                }
            }
            if self.case.layout != Layout::Memtable {
                self.engine.flush(None).unwrap();
                self.run(JobKind::Flush);
            }
        }
        let sstables = self.engine.table_stats(TABLE).unwrap().sstables;
        assert_eq!(sstables, if self.case.layout == Layout::Memtable { 0 } else { files });
    }

    fn write(&self, number: u64, file: u64) {
        let timestamp = NOW * 1_000_000 + (file * self.rows + number) as i64;
        let mut builder = RowBuilder::new();
        builder.liveness(Liveness::new(timestamp));
        let value = vec![number as u8; ROW_BYTES / self.case.columns as usize];
        for column in 1..=self.case.columns {
            builder.cell(Cell::live(ColumnId(column), timestamp, &value));
        }
        let row_position = match self.case.rows_per_partition {
            1 => position::row(&[]),
            _ => position::row(&[&[0x30], number.to_be_bytes().as_slice()].concat()),
        };
        let key = key(2 * (number / self.case.rows_per_partition));
        let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
        mutation.table(TABLE).row(&row_position, &builder.finish().unwrap());
        let written = self.engine.write(&[&mutation.finish().unwrap()]).unwrap();
        assert!(matches!(written, WriteOutcome::Done { .. }));
        if number.is_multiple_of(1000) {
            self.run(JobKind::LogSync);
        }
    }

    fn run(&self, kind: JobKind) {
        while let Some(mut job) = self.engine.next_job(kind) {
            while job.step(&mut Budget::new(100_000)).unwrap() == JobStep::Again {}
            if kind == JobKind::LogSync {
                return;
            }
        }
    }

    /// Runs one round of the workload and returns its CPU time.
    fn round(&self) -> u64 {
        let start = thread_cpu_nanos(&self.clock);
        match self.case.workload {
            Workload::Scan => self.scan(),
            Workload::Gets => self.gets(0, 1),
            Workload::Absent => self.gets(1, 0),
        }
        thread_cpu_nanos(&self.clock) - start
    }

    fn scan(&self) {
        let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let command = ReadCommand::new(TABLE, all, NOW);
        let counts = self.timed_read(&command);
        assert_eq!(counts.rows, self.rows);
        assert_eq!(counts.bytes, self.rows * ROW_BYTES as u64);
    }

    /// Runs one point read per row, in scrambled order.
    fn gets(&self, parity: u64, expected: u64) {
        for number in 0..self.rows {
            let number = number * 7_919 % self.rows;
            let partitions = Partitions::One(key(2 * number + parity));
            let counts = self.timed_read(&ReadCommand::new(TABLE, partitions, NOW));
            assert_eq!(counts.rows, expected);
        }
    }

    #[inline(never)]
    fn timed_read(&self, command: &ReadCommand) -> CountingSink {
        let mut counts = CountingSink::default();
        let read = self.engine.read_blocking(command, &mut Cursor::new(command), &mut counts);
        assert!(matches!(read.unwrap(), ReadStatus::Done));
        counts
    }
}

/// Counts rows and the bytes of their values.
#[derive(Default)]
struct CountingSink {
    rows: u64,
    bytes: u64,
}

impl Sink for CountingSink {
    fn partition(&mut self, _: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        Flow::Continue
    }

    fn row(&mut self, _: &[u8], row: RowRef<'_>) -> Flow {
        self.rows += 1;
        for entry in row.entries() {
            if let Ok(Entry::Cell(cell)) = entry {
                self.bytes += cell.value.len() as u64;
            }
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}
