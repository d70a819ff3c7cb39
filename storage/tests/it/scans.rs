//! Scans over more partitions and sources than the model test uses. Most partitions are in one
//! source, some in several, and a memtable holds more than one scan batch.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{Cell, ColumnId, PartitionBound, RowBuilder, RowRef, position};
use helenus_storage::{
    Budget, CompactionOptions, Cursor, Flow, Partitions, ReadCommand, ReadStatus, TableOptions,
};

use crate::behaviors::{TABLE, mutation};
use crate::harness::{TestDb, key, small_options};
use crate::model_test::{MetricTotals, ModelHarness, env_or};
use crate::ops::{Keys, Op, ReadOp, read, write};

const KEYS: u64 = 240;

/// Generates a range read with random bounds and paging.
fn scan(random: &SeededRandom) -> ReadOp {
    let bound = || random.next_bool(0.3).then(|| (random.below(KEYS) as u8, random.next_bool(0.5)));
    ReadOp { keys: Keys::Range(bound(), bound()), ..read(random, KEYS) }
}

fn check(seed: u64) -> MetricTotals {
    let random = SeededRandom::new(seed);
    let mut harness = ModelHarness::with_compaction(seed, None, CompactionOptions::default());
    // Varies the overlap between SSTables from almost none to almost complete.
    let writes = [20, 80, 300][random.below(3) as usize];
    for _ in 0..1 + random.below(7) {
        (0..writes).for_each(|_| harness.run(&Op::Write(vec![write(&random, KEYS)])));
        harness.run(&Op::Read(scan(&random)));
        harness.run(&Op::Flush);
    }
    (0..writes).for_each(|_| harness.run(&Op::Write(vec![write(&random, KEYS)])));
    for _ in 0..40 {
        harness.run(&Op::Read(scan(&random)));
        // The memtable changes between scans.
        harness.run(&Op::Write(vec![write(&random, KEYS)]));
    }
    harness.finish()
}

#[test]
fn scans_over_many_sources_match_model() {
    let mut waits = 0;
    for seed in 0..env_or("HELENUS_SCAN_RUNS", 40) {
        waits += check(seed)["reads_waited"];
    }
    assert!(waits > 0, "no scan had to wait for a block");
}

#[test]
fn scans_do_not_evict_the_blocks_of_point_reads() {
    check_hot_set_survives_scans(12, 16);
    // A split block takes two entries of the cache.
    check_hot_set_survives_scans(1, 8);
}

fn check_hot_set_survives_scans(columns: u32, hot_keys: u8) {
    let mut db = TestDb::new(1, small_options(), &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    // One block per partition, and several times the cache in total.
    for n in 0..KEYS as u8 {
        let mut row = RowBuilder::new();
        for column in 1..=columns {
            row.cell(Cell::live(ColumnId(column), 1, &vec![n; 600 / columns as usize]));
        }
        let row = row.finish().unwrap();
        let write = mutation(n, |mutation| {
            mutation.table(TABLE).row(&position::row(&[]), &row);
        });
        db.write(&[&write]).unwrap();
    }
    db.flush().unwrap();
    db.compact().unwrap();
    db.disk.set_cache_miss_probability(0.5);
    let engine = db.engine();
    // Returns the number of fetches on behalf of a scan.
    let read = |partitions| {
        let command = ReadCommand::new(TABLE, partitions, db.now());
        let (mut cursor, mut scan_fetches) = (Cursor::new(&command), 0);
        let sink = &mut |_: &[u8], _: RowRef<'_>| Flow::Continue;
        loop {
            match engine.read(&command, &mut cursor, sink, &mut Budget::new(1)).unwrap() {
                ReadStatus::NeedsBlocks(blocks) => {
                    scan_fetches += u64::from(blocks.is_for_scan());
                    engine.fetch(blocks, &mut cursor).unwrap();
                }
                ReadStatus::Yield => {}
                _ => return scan_fetches,
            }
        }
    };
    let read_hot_set =
        || (0..hot_keys).for_each(|n| assert_eq!(read(Partitions::Single(key(n))), 0));

    read_hot_set();
    let scan = || read(Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max });
    assert!((0..10).map(|_| scan()).sum::<u64>() > 0);
    let cache = engine.block_cache();
    assert!(cache.used_bytes() < cache.capacity_bytes() * 9 / 10, "the scans filled {cache:?}");
    let (_, misses) = cache.hits_and_misses();
    read_hot_set();
    assert_eq!(cache.hits_and_misses().1, misses);
}
