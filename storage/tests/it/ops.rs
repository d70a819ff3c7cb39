//! Operations of the model test. Each is self-contained, so any subsequence is valid, which allows
//! shrinking.

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::TableId;

use crate::collect::Bytes;

/// A table with clustering, static, expiring and multi-cell columns.
pub(crate) const WIDE: TableId = TableId(1);
/// A table of counters.
pub(crate) const COUNTERS: TableId = TableId(2);

pub(crate) const STATIC_COLUMNS: [u32; 2] = [1, 2];
pub(crate) const COLUMNS: [u32; 3] = [3, 4, 6];
/// A multi-cell column.
pub(crate) const COLLECTION: u32 = 5;
pub(crate) const COUNTER_COLUMN: u32 = 7;

/// A clustering prefix of up to two components; two identify a row.
pub(crate) type Prefix = Vec<u8>;

/// The value written to a cell.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Live(Bytes),
    /// TTL in seconds.
    Expiring(Bytes, u32),
    Tombstone,
}

/// A write to a column or collection element.
#[derive(Clone, Debug)]
pub(crate) struct CellOp {
    pub(crate) column: u32,
    pub(crate) path: Option<Vec<u8>>,
    pub(crate) value: Value,
}

/// One update within a mutation.
#[derive(Clone, Debug)]
pub(crate) enum Update {
    Static(Vec<CellOp>),
    /// Clustering prefix, liveness TTL for an insert (0 for no TTL), and cells.
    Row(Prefix, Option<u32>, Vec<CellOp>),
    /// Overwrites the collection: a column deletion just older than the new cells.
    Overwrite(Prefix, Vec<CellOp>),
    RowDeletion(Prefix),
    /// A range tombstone. Each bound is a prefix and whether the bound is after it.
    Range((Prefix, bool), (Prefix, bool)),
    PartitionDeletion,
    /// Adds a delta to one host's counter shard.
    Increment(Prefix, u8, i64),
    CounterDeletion(Prefix),
}

/// Writes to one partition of one table.
#[derive(Clone, Debug)]
pub(crate) struct WriteOp {
    pub(crate) table: TableId,
    pub(crate) key: u8,
    /// Offset from the wall clock, in microseconds.
    pub(crate) timestamp_offset: i64,
    pub(crate) updates: Vec<Update>,
}

/// The partitions to read.
#[derive(Clone, Debug)]
pub(crate) enum Keys {
    One(u8),
    Many(Vec<u8>),
    /// Start and end keys, each with an inclusive flag.
    Range(Option<(u8, bool)>, Option<(u8, bool)>),
}

/// Parameters of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadOp {
    pub(crate) table: TableId,
    pub(crate) keys: Keys,
    /// Slice bounds: a prefix and whether the bound is after it.
    pub(crate) slices: Option<Vec<(Prefix, bool)>>,
    pub(crate) reversed: bool,
    pub(crate) columns: Option<Vec<u32>>,
    pub(crate) limit: u32,
    pub(crate) distinct: bool,
    pub(crate) page_size: usize,
    pub(crate) budget_units: u64,
    pub(crate) fresh_cursors: bool,
}

/// One step of the test.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    /// Writes one atomic record.
    Write(Vec<WriteOp>),
    Read(ReadOp),
    /// Runs this many steps of a new or in-flight flush.
    FlushSteps(u32),
    /// Runs this many steps of a new or in-flight compaction.
    CompactionSteps(u32),
    Flush,
    Compact,
    Reopen,
    Crash,
    /// Ignored in periodic mode, where it may lose acknowledged writes.
    PowerLoss {
        torn: bool,
        reorder: bool,
    },
    Truncate(TableId),
    /// Advances the monotonic and wall clocks.
    AdvanceClock(u32),
    /// Moves only the wall clock.
    ClockJump(i32),
}

fn pick<T: Clone>(random: &SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

fn random_byte_below(random: &SeededRandom, n: u64) -> u8 {
    random.below(n) as u8
}

/// Encodes the first or second clustering component. The encodings are self-terminating, with
/// descriptor bytes on either side of 0x80.
fn component(first: bool, n: u8) -> Vec<u8> {
    if first { vec![0x30, n, 0] } else { vec![0xCF, n] }
}

fn row_prefix(random: &SeededRandom) -> Prefix {
    let mut prefix = component(true, random_byte_below(random, 5));
    prefix.extend(component(false, random_byte_below(random, 8)));
    prefix
}

fn any_prefix(random: &SeededRandom) -> Prefix {
    match random.below(5) {
        0 => Vec::new(),
        1 | 2 => component(true, random_byte_below(random, 5)),
        _ => row_prefix(random),
    }
}

fn value(random: &SeededRandom) -> Value {
    let len = if random.next_bool(0.05) { random.below(700) } else { random.below(12) };
    let byte = random_byte_below(random, 256);
    let bytes = Bytes(vec![byte; len as usize]);
    match random.below(10) {
        0 | 1 => Value::Tombstone,
        2..=4 => Value::Expiring(bytes, 1 + random.below(120) as u32),
        _ => Value::Live(bytes),
    }
}

fn cells(random: &SeededRandom, columns: &[u32]) -> Vec<CellOp> {
    let count = random.below(4);
    let cell = |_| CellOp { column: pick(random, columns), path: None, value: value(random) };
    (0..count).map(cell).collect()
}

fn elements(random: &SeededRandom) -> Vec<CellOp> {
    let count = random.below(4);
    let element = |_| CellOp {
        column: COLLECTION,
        path: Some(vec![0x30, random_byte_below(random, 4)]),
        value: value(random),
    };
    (0..count).map(element).collect()
}

fn random_update(random: &SeededRandom) -> Update {
    match random.below(100) {
        0..=9 => Update::Static(cells(random, &STATIC_COLUMNS)),
        10..=59 => {
            let liveness = random.next_bool(0.6).then(|| match random.below(4) {
                0 => 1 + random.below(120) as u32,
                _ => 0,
            });
            let mut row_cells = cells(random, &COLUMNS);
            row_cells.extend(elements(random));
            Update::Row(row_prefix(random), liveness, row_cells)
        }
        60..=69 => Update::Overwrite(row_prefix(random), elements(random)),
        70..=79 => Update::RowDeletion(row_prefix(random)),
        80..=96 => {
            let bound = || (any_prefix(random), random.next_bool(0.5));
            Update::Range(bound(), bound())
        }
        _ => Update::PartitionDeletion,
    }
}

fn counter_update(random: &SeededRandom) -> Update {
    match random.below(20) {
        0 => Update::RowDeletion(row_prefix(random)),
        1 => Update::Range((any_prefix(random), false), (any_prefix(random), true)),
        2 if random.next_bool(0.2) => Update::CounterDeletion(row_prefix(random)),
        3 if random.next_bool(0.2) => Update::PartitionDeletion,
        _ => {
            let delta = random.below(100) as i64 - 50;
            Update::Increment(row_prefix(random), random_byte_below(random, 3), delta)
        }
    }
}

/// Generates a write to one of `keys` partitions.
pub(crate) fn write(random: &SeededRandom, keys: u64) -> WriteOp {
    let table = if random.next_bool(0.15) { COUNTERS } else { WIDE };
    let count = 1 + random.below(if random.next_bool(0.05) { 40 } else { 3 });
    let updates = (0..count)
        .map(|_| if table == COUNTERS { counter_update(random) } else { random_update(random) });
    let max_offset_micros = if random.next_bool(0.3) { 3 } else { 20_000_000 };
    WriteOp {
        table,
        key: random_byte_below(random, keys),
        timestamp_offset: random.below(2 * max_offset_micros) as i64 - max_offset_micros as i64,
        updates: updates.collect(),
    }
}

/// Generates a read over some of `keys` partitions.
pub(crate) fn read(random: &SeededRandom, keys: u64) -> ReadOp {
    let key = || random_byte_below(random, keys);
    let table = if random.next_bool(0.15) { COUNTERS } else { WIDE };
    let slices = random.next_bool(0.7).then(|| {
        let count = 2 * (1 + random.below(3));
        (0..count).map(|_| (any_prefix(random), random.next_bool(0.5))).collect()
    });
    let mut columns = [&STATIC_COLUMNS[..], &COLUMNS[..], &[COLLECTION, COUNTER_COLUMN]].concat();
    columns.retain(|_| random.next_bool(0.5));
    ReadOp {
        table,
        keys: match random.below(10) {
            0..=4 => Keys::One(key()),
            5 | 6 => Keys::Many((0..3).map(|_| key()).collect()),
            _ => {
                let bound = || random.next_bool(0.5).then(|| (key(), random.next_bool(0.5)));
                Keys::Range(bound(), bound())
            }
        },
        slices,
        reversed: random.next_bool(0.4),
        columns: random.next_bool(0.3).then_some(columns),
        limit: if random.next_bool(0.2) { 1 + random.below(5) as u32 } else { u32::MAX },
        distinct: random.next_bool(0.08),
        page_size: if random.next_bool(0.5) { usize::MAX } else { 1 + random.below(6) as usize },
        budget_units: if random.next_bool(0.5) { u64::MAX } else { 1 + random.below(30) },
        fresh_cursors: random.next_bool(0.7),
    }
}

/// Generates `count` random operations.
pub(crate) fn generate(random: &SeededRandom, count: usize) -> Vec<Op> {
    let keys = 1 + random.below(12);
    let random_op = |_| match random.below(1000) {
        0..=549 => {
            let writes = if random.next_bool(0.1) { 2 + random.below(3) } else { 1 };
            Op::Write((0..writes).map(|_| write(random, keys)).collect())
        }
        550..=849 => Op::Read(read(random, keys)),
        850..=889 => Op::FlushSteps(1 + random.below(8) as u32),
        890..=929 => Op::CompactionSteps(1 + random.below(20) as u32),
        930..=944 => Op::Flush,
        945..=950 => Op::Compact,
        951..=956 => Op::Reopen,
        957..=962 => Op::Crash,
        963..=968 => Op::PowerLoss { torn: random.next_bool(0.5), reorder: random.next_bool(0.5) },
        969 => Op::Truncate(pick(random, &[WIDE, COUNTERS])),
        970..=992 => {
            Op::AdvanceClock(random.below(if random.next_bool(0.2) { 300 } else { 15 }) as u32)
        }
        _ => {
            Op::ClockJump(random.below(if random.next_bool(0.3) { 500 } else { 100 }) as i32 - 100)
        }
    };
    (0..count).map(random_op).collect()
}
