//! Writes issued before a truncation do not reappear after it.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use helenus_platform::clock::RealClock;
use helenus_platform::disk::FaultyDisk;
use helenus_platform::random::SeededRandom;
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, MutationRef, PartitionBound, RowBuilder, TableId,
};
use helenus_storage::{Engine, Partitions, ReadCommand, RequestTime, TableOptions, WriteOutcome};

use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, key, small_options};

const TABLE_A: TableId = TableId(1);
const TABLE_B: TableId = TableId(2);

/// Returns a mutation that writes a row with the value `as_of` to each of `tables`.
fn mutation(tables: &[TableId], number: u8, as_of: u64) -> Vec<u8> {
    let key = key(number);
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    for table in tables {
        let mut row = RowBuilder::new();
        row.cell(Cell::live(ColumnId(1), 1000, &as_of.to_be_bytes()));
        mutation.table(*table).row(&[0x80], &row.finish().unwrap());
    }
    mutation.finish().unwrap()
}

fn write(db: &TestDb, mutations: &[&[u8]], as_of: u64) {
    match db.engine().write_as_of(mutations, as_of, RequestTime::EXEMPT, false).unwrap() {
        WriteOutcome::Done { position, .. } => db.sync_until(Some(position)).unwrap(),
        WriteOutcome::Full => panic!("unexpected WriteOutcome::Full"),
    }
}

/// Returns each row's key number and `as_of` value.
fn rows(engine: &Engine, table: TableId) -> BTreeSet<(u8, u64)> {
    let all_partitions = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let partitions =
        read(engine, &ReadCommand::new(table, all_partitions, 1), Paging::NONE).unwrap();
    let decode = |value: &[u8]| u64::from_be_bytes(value.try_into().unwrap());
    partitions.iter().map(|p| (p.key.key[1], decode(&p.rows[0].1.cells[0].3.0))).collect()
}

#[test]
fn writes_older_than_truncation_are_skipped_per_table() {
    let tables = [TABLE_A, TABLE_B].map(|table| (table, TableOptions::default()));
    let mut db = TestDb::new(5, small_options(), &tables);
    db.open().unwrap();
    write(&db, &[&mutation(&[TABLE_A, TABLE_B], 1, 6)], 6);
    db.engine().truncate(TABLE_A, 7).unwrap();
    for as_of in [6, 7] {
        let (two_table_mutation, one_table_mutation) =
            (mutation(&[TABLE_A, TABLE_B], 2, as_of), mutation(&[TABLE_A], 3, as_of));
        write(&db, &[&two_table_mutation, &one_table_mutation], as_of);
    }
    write(&db, &[&mutation(&[TABLE_A], 4, 6)], 6);
    let (expected_a, expected_b) =
        (BTreeSet::from([(2, 7), (3, 7)]), BTreeSet::from([(1, 6), (2, 7)]));
    assert_eq!(
        (rows(db.engine(), TABLE_A), rows(db.engine(), TABLE_B)),
        (expected_a.clone(), expected_b.clone())
    );

    db.crash_and_reopen();
    assert_eq!(
        (rows(db.engine(), TABLE_A), rows(db.engine(), TABLE_B)),
        (expected_a.clone(), expected_b.clone())
    );
    // Record the truncation again after the restart. An older value has no effect.
    db.engine().restore_truncation_time(TABLE_A, 7).unwrap();
    db.engine().restore_truncation_time(TABLE_A, 3).unwrap();
    write(&db, &[&mutation(&[TABLE_A], 9, 6)], 6);
    assert_eq!(rows(db.engine(), TABLE_A), expected_a);
}

#[test]
fn mutation_without_removes_tables() {
    let two_table_mutation = mutation(&[TABLE_A, TABLE_B], 1, 5);
    let two_table_mutation = MutationRef::parse(&two_table_mutation).unwrap();
    assert_eq!(
        two_table_mutation.without_tables(|table| table == TABLE_B).unwrap(),
        Some(mutation(&[TABLE_A], 1, 5))
    );
    assert_eq!(
        two_table_mutation.without_tables(|_| false).unwrap(),
        Some(mutation(&[TABLE_A, TABLE_B], 1, 5))
    );
    assert_eq!(two_table_mutation.without_tables(|_| true).unwrap(), None);
}

#[test]
fn writes_racing_with_truncation_do_not_reappear() {
    const WRITERS: u8 = 3;
    const TRUNCATIONS: u64 = 60;
    let disk = Arc::new(FaultyDisk::new(3));
    let (clock, random) = (Arc::new(RealClock::new()), Arc::new(SeededRandom::new(3)));
    let table = (TABLE_A, KEYSPACE, TableOptions::default());
    let engine = Engine::open(small_options(), disk, clock, random, &[table]).unwrap();
    let now = Arc::new(AtomicU64::new(1));
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| {
            let (engine, now) = (engine.clone(), now.clone());
            #[expect(clippy::disallowed_methods, reason = "the test needs real threads")]
            thread::spawn(move || {
                let mut write_count = 0_u64;
                loop {
                    let as_of = now.load(Ordering::SeqCst);
                    if as_of > TRUNCATIONS {
                        return write_count;
                    }
                    thread::yield_now();
                    let bytes = mutation(&[TABLE_A], number, as_of);
                    if let WriteOutcome::Done { .. } =
                        engine.write_as_of(&[&bytes], as_of, RequestTime::EXEMPT, false).unwrap()
                    {
                        write_count += 1;
                    }
                }
            })
        })
        .collect();
    for truncated_at in 2..=TRUNCATIONS + 1 {
        thread::yield_now();
        // Writers that loaded `now` before this point use an `as_of` below `truncated_at`.
        engine.truncate(TABLE_A, truncated_at).unwrap();
        let stale_rows: Vec<_> =
            rows(&engine, TABLE_A).into_iter().filter(|(_, as_of)| *as_of < truncated_at).collect();
        assert!(stale_rows.is_empty(), "after the truncation at {truncated_at}: {stale_rows:?}");
        now.store(truncated_at, Ordering::SeqCst);
    }
    let write_count: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
    assert!(write_count > 0);
    assert!(rows(&engine, TABLE_A).is_empty(), "every write predates the last truncation");
}
