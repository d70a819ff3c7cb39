//! Reads and compactions of rows that are too large to hold one from every SSTable.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{
    Cell, ColumnId, Entry, PartitionBound, PartitionKey, RowBuilder, RowRef,
};
use helenus_storage::{
    Budget, Cursor, ErrorKind, Flow, JobKind, JobStep, Options, Partitions, ReadCommand,
    ReadStatus, TableOptions,
};

use crate::behaviors::{TABLE, delete, mutation, position, put};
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
fn compressed_large_block_is_reserved_before_it_is_decompressed() {
    let db = open(1);
    add_column(&db, 1, 15 * MIB, false);
    add_small_rows(&db);
    db.flush().unwrap();
    db.disk.set_cache_miss_probability(0.0);
    let command = scan_command(&db);
    let _first = suspend_after_first_row(&db, &command).unwrap();
    let _second = suspend_after_first_row(&db, &command).unwrap();
    let mut cursor = Cursor::new(&command);
    let sink = &mut |_: &[u8], _: RowRef<'_>| Flow::Continue;
    let status = db.engine().read(&command, &mut cursor, sink, &mut Budget::new(200)).unwrap();
    let ReadStatus::NeedsBlocks(blocks) = status else { panic!("the block was read inline") };
    let error = db.engine().fetch(blocks, &mut cursor).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded);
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

/// Adds a column of `bytes` to the first row of partition 0, or to its static row.
fn add_column(db: &TestDb, column: u32, bytes: usize, is_static: bool) {
    let value = vec![7; bytes];
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(column), 1, &value));
    let row = row.finish().unwrap();
    let write = mutation(0, |mutation| {
        if is_static {
            mutation.table(TABLE).static_row(&row).unwrap();
        } else {
            mutation.table(TABLE).row(&position(0), &row);
        }
    });
    db.write(&[&write]).unwrap();
}

/// Reads the first row of a scan, and returns its cursor, which still holds its memory.
fn suspend_after_first_row(db: &TestDb, command: &ReadCommand) -> Result<Cursor, ErrorKind> {
    let mut cursor = Cursor::new(command);
    let mut has_row = false;
    while !has_row {
        let sink = &mut |_: &[u8], _: RowRef<'_>| {
            has_row = true;
            Flow::Continue
        };
        let status = db.engine().read(command, &mut cursor, sink, &mut Budget::new(1));
        if let ReadStatus::NeedsBlocks(blocks) = status.map_err(|error| error.kind())? {
            db.engine().fetch(blocks, &mut cursor).map_err(|error| error.kind())?;
        }
    }
    Ok(cursor)
}

fn add_small_rows(db: &TestDb) {
    for row in 1..4 {
        db.write(&[&put(0, row, 1, 1)]).unwrap();
    }
}

#[test]
fn reads_of_a_large_static_row_in_a_memtable_share_the_limit() {
    let db = open(1);
    add_column(&db, 1, 15 * MIB, true);
    add_column(&db, 2, 7 * MIB, true);
    add_small_rows(&db);
    let command = scan_command(&db);
    let first = suspend_after_first_row(&db, &command).unwrap();
    assert_eq!(suspend_after_first_row(&db, &command).err(), Some(ErrorKind::Overloaded));
    drop(first);
    assert!(suspend_after_first_row(&db, &command).is_ok());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the compaction blocks a real thread")]
fn compaction_of_a_large_row_waits_for_its_reader() {
    let db = open(1);
    for column in 0..4 {
        add_column(&db, column, 12 * MIB, false);
        db.flush().unwrap();
    }
    add_small_rows(&db);
    let command = scan_command(&db);
    let reader = suspend_after_first_row(&db, &command).unwrap();
    db.engine().compactions().compact(TABLE).unwrap();
    let mut job = db.engine().next_job(JobKind::Compaction).unwrap();
    std::thread::scope(|scope| {
        let compaction =
            scope.spawn(move || while job.step(&mut Budget::new(200)).unwrap() != JobStep::Done {});
        std::thread::sleep(std::time::Duration::from_secs(2));
        assert!(!compaction.is_finished());
        drop(reader);
    });
    assert_eq!(scan(&db), [12 * MIB, 1, 1, 1]);
}

#[test]
fn row_above_the_limit_is_removed_in_stages_after_a_deletion() {
    let db = open(1);
    for column in 0..24 {
        add_column(&db, column, 12 * MIB, false);
        db.flush().unwrap();
    }
    add_small_rows(&db);
    db.write(&[&delete(0, 0, 2, db.now())]).unwrap();
    db.flush().unwrap();
    let command = scan_command(&db);
    assert_eq!(suspend_after_first_row(&db, &command).err(), Some(ErrorKind::TooLarge));
    db.engine().compactions().compact(TABLE).unwrap();
    let mut input_counts = Vec::new();
    while let Some(mut job) = db.engine().next_job(JobKind::Compaction) {
        input_counts.push(db.engine().compactions().running()[0].sstables);
        while job.step(&mut Budget::new(200)).unwrap() != JobStep::Done {}
    }
    // Each stage takes the deletion and the ten versions that fit in 128 MiB.
    assert_eq!(input_counts, [11, 11, 5]);
    assert_eq!(scan(&db), [1, 1, 1]);
}

#[test]
fn automatic_compaction_limits_the_versions_that_it_holds() {
    let db = open(1);
    for timestamp in 1..=8 {
        db.write(&[&put(0, 0, 12 * MIB, timestamp)]).unwrap();
        db.flush().unwrap();
    }
    let _job = db.engine().next_job(JobKind::Compaction).unwrap();
    assert_eq!(db.engine().compactions().running()[0].sstables, 5);
}
