//! Reads of deleted data: what counts as a tombstone, and what a read skips.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::ops::Range;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{
    Cell, CellKind, ColumnId, ColumnSet, Deletion, Liveness, PositionRange, RowBuilder, Slice,
};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead, digest};
use helenus_storage::{Budget, Cursor, Options, Partitions, ReadCommand, ReadStatus, TableOptions};

use crate::behaviors::{TABLE, delete, mutation, partition_read_command, position};
use crate::collect::{Collector, Paging, read};
use crate::harness::{TestDb, key, small_options};

const GRACE_SECONDS: i64 = 100;
const DEAD_ROWS: u32 = 5000;

/// Opens an engine that flushes only on request.
fn open() -> TestDb {
    let options = Options {
        segment_bytes: 1 << 20,
        log_bytes_max: 16 << 20,
        memtable_bytes_max: 16 << 20,
        memtable_total_bytes_max: 64 << 20,
        ..small_options()
    };
    let table = TableOptions { gc_grace_seconds: GRACE_SECONDS, ..TableOptions::default() };
    let mut db = TestDb::new(1, options, &[(TABLE, table)]);
    db.open().unwrap();
    db
}

fn insert(db: &TestDb, rows: Range<u32>, timestamp: i64) {
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(timestamp));
    let row = row.finish().unwrap();
    let write = mutation(0, |mutation| {
        for number in rows {
            mutation.table(TABLE).row(&position(number), &row);
        }
    });
    db.write(&[&write]).unwrap();
}

fn range(rows: Range<u32>) -> PositionRange {
    PositionRange::new(Slice::from(position(rows.start)), Slice::from(position(rows.end)))
}

fn delete_range(db: &TestDb, rows: Range<u32>, timestamp: i64) {
    let write = mutation(0, |mutation| {
        mutation.table(TABLE).range_tombstone(&range(rows), Deletion::new(timestamp, db.now()));
    });
    db.write(&[&write]).unwrap();
}

fn delete_partition(db: &TestDb, timestamp: i64) {
    let write = mutation(0, |mutation| {
        mutation.table(TABLE).partition_deletion(Deletion::new(timestamp, db.now()));
    });
    db.write(&[&write]).unwrap();
}

/// Returns the number of live rows and the budget units that reading them took.
fn rows_and_work(db: &TestDb, command: &ReadCommand) -> (usize, u64) {
    let mut cursor = Cursor::new(command);
    let mut collector = Collector::default();
    let mut budget = Budget::new(1 << 40);
    while let ReadStatus::NeedsBlocks(blocks) =
        db.engine().read(command, &mut cursor, &mut collector, &mut budget).unwrap()
    {
        db.engine().fetch(blocks, &mut cursor).unwrap();
    }
    (crate::behaviors::row_count(&collector.partitions), (1 << 40) - budget.units)
}

fn page(db: &TestDb, command: &ReplicaCommand) -> ReplicaRead {
    let mut read = ReplicaRead::new(command.clone());
    loop {
        match db.engine().read_replica(&mut read, &mut Budget::new(20)).unwrap() {
            ReadStatus::Done | ReadStatus::Stopped => return read,
            ReadStatus::NeedsBlocks(blocks) => {
                db.engine().fetch_replica(blocks, &mut read).unwrap()
            }
            ReadStatus::Yield => {}
            ReadStatus::TombstoneLimit => panic!("no limit was set"),
        }
    }
}

#[test]
fn reads_skip_deleted_rows_in_every_layout() {
    // Each bit of `flushes` flushes after one of the four steps.
    for flushes in 0..16 {
        for is_partition_deletion in [false, true] {
            let db = open();
            let end_step = |step: u32| {
                if flushes & (1 << step) != 0 {
                    db.flush().unwrap();
                }
            };
            insert(&db, 5..5 + DEAD_ROWS, 1);
            end_step(0);
            insert(&db, 5..5 + DEAD_ROWS, 2);
            end_step(1);
            if is_partition_deletion {
                delete_partition(&db, 3);
            } else {
                delete_range(&db, 5..5 + DEAD_ROWS, 3);
            }
            end_step(2);
            insert(&db, 0..5, 4);
            insert(&db, 5 + DEAD_ROWS..10 + DEAD_ROWS, 4);
            end_step(3);
            for reversed in [false, true] {
                let command = ReadCommand { reversed, ..partition_read_command(&db, 0) };
                let (rows, work) = rows_and_work(&db, &command);
                let layout = format!("{flushes:04b}, {is_partition_deletion}, {reversed}");
                assert_eq!(rows, 10, "{layout}");
                assert!(work < 100, "{layout}: {work} units");
            }
        }
    }
}

#[test]
fn reads_skip_range_tombstones_under_a_newer_one() {
    let db = open();
    for number in 0..300 {
        delete_range(&db, 2 * number..2 * number + 1, 1);
    }
    db.flush().unwrap();
    delete_range(&db, 0..600, 2);
    let (rows, work) = rows_and_work(&db, &partition_read_command(&db, 0));
    assert_eq!(rows, 0);
    assert!(work < 100, "{work} units");
}

/// Skipping changes neither the rows nor the page. The compacted replica has nothing to skip.
#[test]
fn skipping_preserves_rows_and_pages() {
    const ROWS: u32 = 200;
    for seed in 0..60 {
        let random = SeededRandom::new(seed);
        let random_rows = || {
            let start = random.below(ROWS.into()) as u32;
            start..ROWS.min(start + 1 + random.below(120) as u32)
        };
        let layered = open();
        let compacted = open();
        // The newest timestamp of each row, and whether it is a deletion, which wins a tie.
        let mut model = BTreeMap::new();
        for step in 0..16 {
            let timestamp = 2 * step + random.below(6) as i64;
            let kind = random.below(20);
            let rows = if kind == 0 { 0..ROWS } else { random_rows() };
            for db in [&layered, &compacted] {
                match kind {
                    0 => delete_partition(db, timestamp),
                    1..10 => delete_range(db, rows.clone(), timestamp),
                    _ => insert(db, rows.clone(), timestamp),
                }
            }
            for number in rows {
                let newest = model.entry(number).or_insert((i64::MIN, true));
                *newest = (timestamp, kind < 10).max(*newest);
            }
            if random.next_bool(0.4) {
                layered.flush().unwrap();
            }
            compacted.flush().unwrap();
            compacted.compact().unwrap();

            let selected = if random.next_bool(0.5) { 0..ROWS } else { random_rows() };
            let mut command = partition_read_command(&layered, 0);
            command.slices = vec![range(selected.clone())];
            command.reversed = random.next_bool(0.5);
            let live = model.range(selected).filter(|(_, (_, is_deleted))| !is_deleted);
            let mut expected: Vec<_> = live.map(|(number, _)| position(*number)).collect();
            if command.reversed {
                expected.reverse();
            }
            let paging = Paging { page_size: 50, budget_units: 7, fresh_cursors: true };
            let partitions = read(layered.engine(), &command, paging).unwrap();
            let rows = partitions.into_iter().flat_map(|partition| partition.rows);
            let actual: Vec<_> = rows.map(|(position, _)| position).collect();
            assert_eq!(actual, expected, "seed {seed}, step {step}");
            let command = ReplicaCommand::new(command);
            let pages = [&layered, &compacted].map(|db| page(db, &command).into_page());
            assert_eq!(pages[0], pages[1], "seed {seed}, step {step}");
        }
    }
}

#[test]
fn pages_of_omitted_tombstones_end_at_the_same_row_in_any_layout() {
    let replicas = [open(), open()];
    for number in 0..300 {
        for db in &replicas {
            db.write(&[&delete(0, number, 1, 0)]).unwrap();
        }
        if number % 70 == 0 {
            replicas[1].write(&[&delete(0, 299, 1, 0)]).unwrap();
            replicas[1].flush().unwrap();
        }
    }
    let read = partition_read_command(&replicas[0], 0);
    let mut command = ReplicaCommand { work_max: 80, ..ReplicaCommand::new(read) };
    let mut pages = 0;
    loop {
        let first = page(&replicas[0], &command);
        assert_eq!(first.page().map(digest), page(&replicas[1], &command).page().map(digest));
        pages += 1;
        let Some(position) = first.stopped_at() else { break };
        command.resume_from = Some(position.clone());
    }
    assert_eq!(pages, 4);
}

/// Returns the count of a local read, which must equal that of a replica's page.
fn tombstones(db: &TestDb, command: &ReadCommand) -> u64 {
    let mut cursor = Cursor::new(command);
    let status = db.engine().read_blocking(command, &mut cursor, &mut Collector::default());
    assert!(matches!(status, Ok(ReadStatus::Done)));
    let page = page(db, &ReplicaCommand::new(command.clone()));
    assert_eq!(page.tombstones(), cursor.threshold_tombstones());
    cursor.threshold_tombstones()
}

/// The expected counts are those in the traces of Cassandra 5.0.
#[test]
fn tombstones_are_counted_as_in_cassandra() {
    let db = open();
    let now = db.now();
    let null = |column, timestamp| Cell {
        kind: CellKind::Tombstone { local_deletion_time: now },
        ..Cell::live(ColumnId(column), timestamp, &[])
    };
    let write_row = |key_number, fill: &dyn Fn(&mut RowBuilder)| {
        let mut row = RowBuilder::new();
        fill(&mut row);
        let row = row.finish().unwrap();
        let write = mutation(key_number, |mutation| {
            mutation.table(TABLE).row(&position(0), &row);
        });
        db.write(&[&write]).unwrap();
    };
    let count = |key_number| tombstones(&db, &partition_read_command(&db, key_number));

    delete_partition(&db, 5);
    delete_range(&db, 0..10, 4);
    assert_eq!(count(0), 0, "a partition deletion, and what it shadows");
    delete_range(&db, 20..30, 6);
    assert_eq!(count(0), 2, "the bounds of a range deletion");
    write_row(1, &|row| {
        row.liveness(Liveness::new(5));
        row.column_deletion(ColumnId(1), Deletion::new(4, now));
    });
    assert_eq!(count(1), 0, "a null collection in a live row");
    write_row(2, &|row| {
        row.column_deletion(ColumnId(1), Deletion::new(4, now));
        row.column_deletion(ColumnId(2), Deletion::new(4, now));
    });
    assert_eq!(count(2), 1, "a row with only null collections");
    write_row(3, &|row| {
        row.liveness(Liveness::new(5));
        row.cell(null(1, 4));
        row.cell(null(2, 5));
    });
    assert_eq!(count(3), 2, "null cells");
    let unselected = ReadCommand { columns: ColumnSet::new([]), ..partition_read_command(&db, 3) };
    assert_eq!(tombstones(&db, &unselected), 1, "unselected cells, unless older than the row");
    let listed = ReadCommand::new(TABLE, Partitions::Many((0..4).map(key).collect()), now);
    assert_eq!(tombstones(&db, &listed), 2, "listed partitions count separately");

    let count_at = |key_number, now| {
        tombstones(&db, &ReadCommand { now, ..partition_read_command(&db, key_number) })
    };
    assert_eq!(count_at(3, now + GRACE_SECONDS), 2, "at the end of the grace period");
    assert_eq!(count_at(3, now + GRACE_SECONDS + 1), 0, "past the grace period");
    let later = db.now() + GRACE_SECONDS + 1;
    assert_eq!([count_at(0, later), count_at(2, later)], [0, 0], "past the grace period");
}
