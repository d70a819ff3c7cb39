//! Reads and compactions of rows that are too large to hold one from every SSTable.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{Entry, PartitionBound, PartitionKey, RowRef};
use helenus_storage::{
    Budget, Cursor, ErrorKind, Flow, Options, Partitions, ReadCommand, ReadStatus, TableOptions,
};

use crate::behaviors::{TABLE, delete, put};
use crate::harness::{TestDb, key};

const MIB: usize = 1 << 20;

fn open(seed: u64) -> TestDb {
    let options = Options { block_cache_bytes: 32 << 10, ..Options::new("/data/engine") };
    let mut db = TestDb::new(seed, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    db
}

fn scan_command(db: &TestDb) -> ReadCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    ReadCommand::new(TABLE, all, db.now())
}

/// Returns the size of each row's value.
fn scan(db: &TestDb) -> Vec<usize> {
    let mut sizes = Vec::new();
    let sink = &mut |_: &[u8], row: RowRef<'_>| {
        let Some(Ok(Entry::Cell(cell))) = row.entries().next() else { panic!("no cell") };
        sizes.push(cell.value.len());
        Flow::Continue
    };
    let command = scan_command(db);
    let mut cursor = Cursor::new(&command);
    loop {
        match db.engine().read(&command, &mut cursor, sink, &mut Budget::new(1)).unwrap() {
            ReadStatus::NeedsBlocks(blocks) => db.engine().fetch(blocks, &mut cursor).unwrap(),
            ReadStatus::Yield => {}
            _ => return sizes,
        }
    }
}

#[test]
fn scans_and_compactions_of_many_sstables_match_a_model() {
    for seed in 0..4 {
        let random = SeededRandom::new(seed);
        let db = open(seed);
        let mut model: BTreeMap<(PartitionKey, u32), usize> = BTreeMap::new();
        // The size of a value identifies its write.
        for timestamp in 1..=64 {
            let partition = random.below(12) as u8;
            let row = random.below(3) as u32;
            if random.next_bool(0.2) {
                db.write(&[&delete(partition, row, timestamp, db.now())]).unwrap();
                model.remove(&(key(partition), row));
            } else {
                let bytes = timestamp as usize + [0, MIB, 3 * MIB][random.below(3) as usize];
                db.write(&[&put(partition, row, bytes, timestamp)]).unwrap();
                model.insert((key(partition), row), bytes);
            }
            if timestamp % 4 == 0 {
                db.flush().unwrap();
            }
        }
        let expected: Vec<usize> = model.into_values().collect();
        for probability in [0.0, 0.5, 1.0] {
            db.disk.set_cache_miss_probability(probability);
            assert_eq!(scan(&db), expected, "seed {seed}");
        }
        db.compact().unwrap();
        assert_eq!(scan(&db), expected, "seed {seed}");
    }
}

#[test]
fn suspended_scans_share_a_memory_limit() {
    let db = open(1);
    for partition in 0..12 {
        db.write(&[&put(partition, 0, 12 * MIB, 1)]).unwrap();
        db.write(&[&put(partition + 12, 0, 12 * MIB, 1)]).unwrap();
        db.flush().unwrap();
    }
    let command = scan_command(&db);
    // Each scan pauses at its sixth row, by when it has opened several SSTables.
    let start_scan = || -> helenus_storage::Result<Cursor> {
        let mut cursor = Cursor::new(&command);
        let mut rows = 0;
        while rows < 6 {
            let sink = &mut |_: &[u8], _: RowRef<'_>| {
                rows += 1;
                Flow::Continue
            };
            let status = db.engine().read(&command, &mut cursor, sink, &mut Budget::new(1))?;
            if let ReadStatus::NeedsBlocks(blocks) = status {
                db.engine().fetch(blocks, &mut cursor)?;
            }
        }
        Ok(cursor)
    };
    let mut scans = vec![start_scan().unwrap(), start_scan().unwrap(), start_scan().unwrap()];
    let Err(error) = start_scan() else { panic!("a fourth scan was admitted") };
    assert_eq!(error.kind(), ErrorKind::Overloaded);
    scans.pop();
    assert_eq!(scan(&db).len(), 24);
}

#[test]
fn row_whose_versions_exceed_the_limit_is_readable_after_a_compaction() {
    let db = open(1);
    for timestamp in 1..=11 {
        db.write(&[&put(0, 0, 12 * MIB, timestamp)]).unwrap();
        db.flush().unwrap();
    }
    let command = scan_command(&db);
    let sink = &mut |_: &[u8], _: RowRef<'_>| Flow::Continue;
    let result = db.engine().read_blocking(&command, &mut Cursor::new(&command), sink);
    assert_eq!(result.unwrap_err().kind(), ErrorKind::TooLarge);
    db.compact().unwrap();
    assert_eq!(scan(&db), [12 * MIB]);
}
