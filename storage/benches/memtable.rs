//! Memtable writes and reads, and heap bytes per byte of data.
//!
//! Run with `cargo bench -p helenus-storage --bench memtable`.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::disallowed_methods, reason = "reads memory usage from /proc")]
#![expect(clippy::print_stdout, reason = "prints the memory overhead")]

use std::cell::LazyCell;
use std::hint::black_box;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use helenus_platform::codec::Put;
use helenus_storage::error::Result;
use helenus_storage::memtable::Memtable;
use helenus_storage::model::{
    Cell, ColumnId, KeyspaceId, Liveness, LogPosition, MutationBuilder, MutationRef, PartitionKey,
    PartitionKeyRef, PositionRange, RowBuilder, Slice, TableId, Token, position,
};

/// The same allocator as the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TABLE: TableId = TableId(1);
const SHARDS: usize = 16;
/// Debug builds, such as `cargo test --benches`, only run a smoke test.
const ROWS: u32 = if cfg!(debug_assertions) { 4_000 } else { 1_000_000 };
/// Rows per slice read from a wide partition.
const SLICE_ROWS: u32 = 100;

/// Data layout of a workload.
#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    columns: u32,
    value_bytes: usize,
    /// If greater than one, rows are written in clustering order.
    rows_per_partition: u32,
    /// Design limit on heap bytes per value byte.
    overhead_max: f64,
}

const SHAPES: [Shape; 4] = [
    Shape {
        name: "one row of 200 bytes per partition",
        columns: 1,
        value_bytes: 200,
        rows_per_partition: 1,
        overhead_max: 1.6,
    },
    Shape {
        name: "one row of 5 x 34 bytes per partition",
        columns: 5,
        value_bytes: 34,
        rows_per_partition: 1,
        overhead_max: 2.2,
    },
    Shape {
        name: "1000 rows of 200 bytes per partition",
        columns: 1,
        value_bytes: 200,
        rows_per_partition: 1000,
        overhead_max: 1.6,
    },
    Shape {
        name: "1000 rows of 5 x 34 bytes per partition",
        columns: 5,
        value_bytes: 34,
        rows_per_partition: 1000,
        overhead_max: 2.2,
    },
];

fn benches(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("memtable");
    group.sample_size(10);
    // Reads run first and keep their memtables, so that each allocates fresh memory and its
    // resident size is measurable.
    let memtables = SHAPES.map(|shape| LazyCell::new(move || fill_and_measure_memory(shape)));
    for (shape, memtable) in SHAPES.into_iter().zip(&memtables) {
        group.throughput(Throughput::Elements(shape.partitions().into()));
        group.bench_function(format!("read, {}", shape.name), |bencher| {
            let memtable = &**memtable;
            bencher.iter(|| read_all(memtable, shape));
        });
    }
    drop(memtables);
    group.throughput(Throughput::Elements(ROWS.into()));
    for shape in SHAPES {
        let mutations = LazyCell::new(|| shape.mutations().collect::<Vec<_>>());
        group.bench_function(format!("apply, {}", shape.name), |bencher| {
            let mutations = &*mutations;
            bencher.iter_batched(|| mutations.iter(), fill, BatchSize::PerIteration);
        });
    }
    group.finish();
}

impl Shape {
    fn partitions(self) -> u32 {
        ROWS / self.rows_per_partition
    }

    fn mutations(self) -> impl Iterator<Item = Vec<u8>> {
        (0..ROWS).map(move |row| self.mutation(row).unwrap())
    }

    fn key_name(self, row: u32) -> String {
        format!("k{:09}", row % self.partitions())
    }

    fn position(self, row: u32) -> Vec<u8> {
        let mut position = Vec::new();
        if self.rows_per_partition > 1 {
            position.put_u8(0x30);
            position.put_i64_be(i64::from(row / self.partitions()) ^ i64::MIN);
        }
        position.put_u8(position::ROW);
        position
    }

    fn mutation(self, row: u32) -> Result<Vec<u8>> {
        let timestamp = 1_700_000_000_000_000 + i64::from(row);
        let value: Vec<u8> = (0..self.value_bytes).map(|byte| (byte as u32 ^ row) as u8).collect();
        let mut builder = RowBuilder::new();
        builder.liveness(Liveness::new(timestamp));
        for column in 1..=self.columns {
            builder.cell(Cell::live(ColumnId(column), timestamp, &value));
        }
        let name = self.key_name(row);
        let key = PartitionKeyRef { token: token(&name), key: name.as_bytes() };
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key);
        mutation.table(TABLE).row(&self.position(row), &builder.finish()?);
        mutation.finish()
    }
}

/// Any well-distributed hash works, because the engine accepts arbitrary tokens.
fn token(name: &str) -> Token {
    let hash = name.bytes().fold(0xCBF2_9CE4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3)
    });
    Token(hash.wrapping_mul(0x9E37_79B9_7F4A_7C15) as i64)
}

fn fill(mutations: impl Iterator<Item = impl AsRef<[u8]>>) -> Memtable {
    let memtable = Memtable::new(TABLE, SHARDS);
    for (position, bytes) in (0..).zip(mutations) {
        let mutation = MutationRef::parse(bytes.as_ref()).unwrap();
        for update in mutation.tables() {
            memtable.apply(mutation.key(), &update.unwrap(), LogPosition(position)).unwrap();
        }
    }
    memtable
}

/// Fills a memtable, prints its memory overhead and checks it against the limit.
fn fill_and_measure_memory(shape: Shape) -> Memtable {
    let resident_before = resident_bytes();
    let memtable = fill(shape.mutations());
    let value_bytes_total = f64::from(ROWS * shape.columns) * shape.value_bytes as f64;
    let resident_ratio =
        resident_bytes().saturating_sub(resident_before) as f64 / value_bytes_total;
    let heap_ratio = memtable.bytes() as f64 / value_bytes_total;
    println!("{}: heap {heap_ratio:.2} x, resident {resident_ratio:.2} x", shape.name);
    assert!(
        cfg!(debug_assertions) || heap_ratio <= shape.overhead_max,
        "overhead exceeds the limit"
    );
    memtable
}

/// Reads a row or slice from every partition, in an order unrelated to token order.
fn read_all(memtable: &Memtable, shape: Shape) {
    for number in 0..shape.partitions() {
        let name = shape.key_name(number);
        let key = PartitionKey { token: token(&name), key: Slice::copy(name.as_bytes()) };
        let partition = memtable.partition(&key).unwrap();
        let mut range = PositionRange::full();
        if shape.rows_per_partition > 1 {
            range.start = Slice::from(shape.position(ROWS / 2));
        }
        for item in partition.iter(&range, number % 2 == 1).take(SLICE_ROWS as usize) {
            black_box(item.unwrap());
        }
    }
}

/// Returns the resident set size, or 0 if `/proc` is unavailable.
fn resident_bytes() -> u64 {
    const PAGE_BYTES: u64 = 4096;
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = text.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or_default() * PAGE_BYTES
}

criterion_group!(all, benches);
criterion_main!(all);
