//! What a read costs beyond the rows themselves: scans over partitions of one row, gets, gets of
//! keys that are not there. Everything is in memory; nanoseconds of CPU a row or a get.
//!
//! ```text
//! cargo bench -p helenus-storage --bench reads                          100,000 rows, 15 rounds
//! cargo bench -p helenus-storage --bench reads -- --only scan --rounds 5
//! ```
//!
//! Prints the median and range of the rounds. To compare two versions of the engine, keep both
//! binaries and run them alternately. To count instructions instead of time:
//! `valgrind --tool=callgrind --toggle-collect='*measured*' BINARY --bench --rounds 1`.
//!
//! `cargo test --benches` takes a few hundred rows, to see that all of them are found.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
#![expect(clippy::disallowed_methods, reason = "reads its own time from /proc")]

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
    Budget, CompactionOptions, Cursor, Engine, Flow, JobKind, JobStep, Options, Partitions, Read,
    ReadCommand, Sink, TableOptions, Write,
};

/// The allocator of the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TABLE: TableId = TableId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const ROW_BYTES: usize = 200;
/// Rows of a partition that has many.
const MANY: u64 = 1_000;
/// Files of which each has a part of the partitions.
const FILES: u64 = 4;
const NOW: i64 = 1_700_000_000;

/// Where the rows are.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Memtable,
    OneFile,
    /// Each partition in one of several files, and every tenth in two.
    Files,
}

/// What is read.
#[derive(Clone, Copy)]
enum Work {
    Scan,
    Gets,
    Absent,
}

struct Case {
    name: &'static str,
    place: Place,
    columns: u32,
    rows_per_partition: u64,
    work: Work,
}

const fn case(name: &'static str, place: Place, work: Work) -> Case {
    Case { name, place, columns: 1, rows_per_partition: 1, work }
}

const CASES: [Case; 10] = [
    case("scan, memtable", Place::Memtable, Work::Scan),
    case("scan, one SSTable", Place::OneFile, Work::Scan),
    case("scan, several SSTables", Place::Files, Work::Scan),
    Case { rows_per_partition: MANY, ..case("scan, wide partitions", Place::OneFile, Work::Scan) },
    case("get, memtable", Place::Memtable, Work::Gets),
    case("get, one SSTable", Place::OneFile, Work::Gets),
    case("get, several SSTables", Place::Files, Work::Gets),
    Case { columns: 5, ..case("get, five columns", Place::OneFile, Work::Gets) },
    case("get, absent, one SSTable", Place::OneFile, Work::Absent),
    case("get, absent, several SSTables", Place::Files, Work::Absent),
];

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let full = arguments.iter().any(|argument| argument == "--bench");
    let after = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1)
    };
    let number = |name: &str| after(name).map(|number| number.parse::<u64>().unwrap());
    let rows = number("--rows").unwrap_or(if full { 100_000 } else { 300 });
    let rounds = number("--rounds").unwrap_or(if full { 15 } else { 1 });
    let only = after("--only").map_or("", String::as_str);
    for case in CASES.iter().filter(|case| case.name.contains(only)) {
        let rows = rows.next_multiple_of(case.rows_per_partition);
        let bench = Bench { engine: open(), clock: RealClock::new(), case, rows };
        bench.fill();
        // So that everything is in the cache.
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

/// Time that this thread has run, not counting when others had its core; where the system does
/// not say, plain time.
fn busy_nanos(clock: &RealClock) -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let busy = text.split(' ').next().and_then(|nanos| nanos.parse().ok());
    busy.unwrap_or_else(|| clock.monotonic().as_nanos() as u64)
}

/// Odd numbers are of keys that nobody writes.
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
        let files = if self.case.place == Place::Files { FILES } else { 1 };
        for file in 0..files {
            for number in 0..self.rows {
                let partition = number / self.case.rows_per_partition;
                let in_two =
                    partition.is_multiple_of(10) && partition % files == (file + 1) % files;
                if partition % files == file || in_two {
                    self.write(number, file);
                }
            }
            if self.case.place != Place::Memtable {
                self.engine.flush(None).unwrap();
                self.run(JobKind::Flush);
            }
        }
        let sstables = self.engine.table_stats(TABLE).unwrap().sstables;
        assert_eq!(sstables, if self.case.place == Place::Memtable { 0 } else { files });
    }

    fn write(&self, number: u64, file: u64) {
        let timestamp = NOW * 1_000_000 + (file * self.rows + number) as i64;
        let mut built = RowBuilder::new();
        built.liveness(Liveness::new(timestamp));
        let value = vec![number as u8; ROW_BYTES / self.case.columns as usize];
        for column in 1..=self.case.columns {
            built.cell(Cell::live(ColumnId(column), timestamp, &value));
        }
        let place = match self.case.rows_per_partition {
            1 => position::row(&[]),
            _ => position::row(&[&[0x30], number.to_be_bytes().as_slice()].concat()),
        };
        let key = key(2 * (number / self.case.rows_per_partition));
        let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
        mutation.table(TABLE).row(&place, &built.finish().unwrap());
        let written = self.engine.write(&[&mutation.finish().unwrap()]).unwrap();
        assert!(matches!(written, Write::Done { .. }));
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

    /// CPU that reading as many rows as there are has taken.
    fn round(&self) -> u64 {
        let begun = busy_nanos(&self.clock);
        match self.case.work {
            Work::Scan => self.scan(),
            Work::Gets => self.gets(0, 1),
            Work::Absent => self.gets(1, 0),
        }
        busy_nanos(&self.clock) - begun
    }

    fn scan(&self) {
        let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let command = ReadCommand::new(TABLE, all, NOW);
        let found = self.measured(&command);
        assert_eq!(found.rows, self.rows);
        assert_eq!(found.bytes, self.rows * ROW_BYTES as u64);
    }

    /// One row after the other, in an order that is not theirs.
    fn gets(&self, parity: u64, expected: u64) {
        for number in 0..self.rows {
            let number = number * 7_919 % self.rows;
            let one = Partitions::One(key(2 * number + parity));
            let found = self.measured(&ReadCommand::new(TABLE, one, NOW));
            assert_eq!(found.rows, expected);
        }
    }

    #[inline(never)]
    fn measured(&self, command: &ReadCommand) -> Found {
        let mut found = Found::default();
        let read = self.engine.read_blocking(command, &mut Cursor::new(command), &mut found);
        assert!(matches!(read.unwrap(), Read::Done));
        found
    }
}

/// Counts rows and the bytes of their values.
#[derive(Default)]
struct Found {
    rows: u64,
    bytes: u64,
}

impl Sink for Found {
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
