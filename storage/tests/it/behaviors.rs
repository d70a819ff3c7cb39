//! Minimal tests of individual engine behaviors.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use helenus_storage::model::{
    Cell, ColumnId, Deletion, Liveness, LogPosition, MutationBuilder, PositionRange, RowBuilder,
    Slice, TableId,
};
use helenus_storage::read::{Cursor, ReadStatus};
use helenus_storage::{
    Budget, CompactionOptions, ErrorKind, JobKind, Options, Partitions, ReadCommand, TableOptions,
    WriteOutcome,
};

use crate::collect::{Collector, Paging, ResultPartition, read};
use crate::harness::{KEYSPACE, TestDb, key, small_options};

pub(crate) const TABLE: TableId = TableId(1);

fn open_db(options: Options, table: TableOptions) -> TestDb {
    let mut db = TestDb::new(1, options, &[(TABLE, table)]);
    db.open().unwrap();
    db
}

pub(crate) fn position(n: u32) -> Vec<u8> {
    let [_, high, middle, low] = n.to_be_bytes();
    vec![0x30, high, middle, low, 0x80]
}

pub(crate) fn mutation(key_number: u8, fill: impl FnOnce(&mut MutationBuilder)) -> Vec<u8> {
    let key = key(key_number);
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    fill(&mut mutation);
    mutation.finish().unwrap()
}

pub(crate) fn put(key_number: u8, n: u32, bytes: usize, timestamp: i64) -> Vec<u8> {
    let value = vec![n as u8; bytes];
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(timestamp));
    row.cell(Cell::live(ColumnId(1), timestamp, &value));
    let row = row.finish().unwrap();
    mutation(key_number, |mutation| {
        mutation.table(TABLE).row(&position(n), &row);
    })
}

pub(crate) fn delete(key_number: u8, n: u32, timestamp: i64, now: i64) -> Vec<u8> {
    let mut row = RowBuilder::new();
    row.deletion(Deletion::new(timestamp, now));
    let row = row.finish().unwrap();
    mutation(key_number, |mutation| {
        mutation.table(TABLE).row(&position(n), &row);
    })
}

pub(crate) fn partition_read_command(db: &TestDb, key_number: u8) -> ReadCommand {
    ReadCommand::new(TABLE, Partitions::Single(key(key_number)), db.now())
}

pub(crate) fn row_count(partitions: &[ResultPartition]) -> usize {
    partitions.iter().map(|partition| partition.rows.len()).sum()
}

#[test]
fn read_stops_at_tombstone_limit() {
    let db = open_db(small_options(), TableOptions::default());
    for n in 0..50 {
        db.write(&[&delete(0, n, 10, db.now())]).unwrap();
    }
    for flushed in [false, true] {
        if flushed {
            db.flush().unwrap();
            db.write(&[&put(0, 60, 5, 10)]).unwrap();
        }
        for (max, exceeds_limit) in [(100, false), (50, false), (49, true), (10, true)] {
            let command = ReadCommand { tombstones_max: max, ..partition_read_command(&db, 0) };
            let mut cursor = Cursor::new(&command);
            let mut sink = Collector::default();
            let result = db.engine().read_blocking(&command, &mut cursor, &mut sink).unwrap();
            assert_eq!(matches!(result, ReadStatus::TombstoneLimit), exceeds_limit, "limit {max}");
            assert_eq!(cursor.tombstones(), 50.min(max + 1));
        }
    }
}

#[test]
fn read_reports_newest_log_position_it_observed() {
    let db = open_db(small_options(), TableOptions::default());
    let put_position = db.write(&[&put(0, 1, 5, 10)]).unwrap();
    let write_unsynced = |mutation: &[u8]| match db.engine().write(&[mutation]).unwrap() {
        WriteOutcome::Done { position, .. } => position,
        WriteOutcome::Full => LogPosition::START,
    };
    let newest_observed_position = |key_number| {
        let command = partition_read_command(&db, key_number);
        let mut cursor = Cursor::new(&command);
        let mut sink = Collector::default();
        let result = db.engine().read(&command, &mut cursor, &mut sink, &mut Budget::new(1 << 20));
        assert!(matches!(result.unwrap(), ReadStatus::Done));
        cursor.newest_log_position()
    };
    assert_eq!(newest_observed_position(0), put_position);
    let deletion_position = write_unsynced(&delete(0, 1, 20, db.now()));
    assert!(deletion_position > db.engine().commit_log().acknowledged_position());
    // The row is absent only because of a deletion that is not yet durable.
    assert_eq!(newest_observed_position(0), deletion_position);
    assert_eq!(newest_observed_position(1), LogPosition::START);
    db.sync_until(Some(deletion_position)).unwrap();
    db.flush().unwrap();
    assert_eq!(newest_observed_position(0), LogPosition::START);
}

#[test]
fn wide_partition_slice_fetches_few_blocks() {
    const ROWS: u32 = 30_000;
    let options = Options { block_bytes: 2048, block_cache_bytes: 0, ..small_options() };
    let db = open_db(options, TableOptions::default());
    for n in 0..ROWS {
        db.write(&[&put(0, n, 20, 10)]).unwrap();
    }
    db.run_jobs(JobKind::Flush).unwrap();
    db.flush().unwrap();
    db.compact().unwrap();
    db.disk.set_cache_miss_probability(1.0);
    for start in [0, ROWS / 2, ROWS - 100] {
        for reversed in [false, true] {
            let range = PositionRange {
                start: Slice::from(position(start)),
                end: Slice::from(position(start + 100)),
            };
            let command =
                ReadCommand { slices: vec![range], reversed, ..partition_read_command(&db, 0) };
            let fetched_before = db.engine().metrics().blocks_fetched.get();
            let partitions = read(db.engine(), &command, Paging::NONE).unwrap();
            assert_eq!(row_count(&partitions), 100);
            let fetched = db.engine().metrics().blocks_fetched.get() - fetched_before;
            assert!(fetched <= 12, "{fetched} blocks for 100 rows from {start}");
        }
    }
}

#[test]
fn full_memtables_block_writes_until_flush() {
    let options = Options { memtable_bytes_max: 1 << 30, ..small_options() };
    let db = open_db(options, TableOptions::default());
    let mut n = 0;
    loop {
        n += 1;
        match db.engine().write(&[&put((n % 50) as u8, n, 500, 10)]).unwrap() {
            WriteOutcome::Done { position } => db.sync_until(Some(position)).unwrap(),
            WriteOutcome::Full => break,
        }
    }
    assert_eq!(db.engine().metrics().write_stalls.get(), 1);
    db.run_jobs(JobKind::Flush).unwrap();
    assert!(db.engine().metrics().memtable_bytes_now.get() < 100_000);
    db.write(&[&put(0, n, 500, 10)]).unwrap();
}

#[test]
fn log_size_limit_triggers_flush_and_recycling() {
    let options = Options { memtable_bytes_max: 1 << 30, ..small_options() };
    let log_bytes_max = options.log_bytes_max;
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.tables.push((TableId(2), KEYSPACE, TableOptions::default()));
    db.open().unwrap();
    // A table that is written once and then pins the oldest segment.
    let mut idle_table_mutation = MutationBuilder::new(KEYSPACE, key(0).as_ref());
    idle_table_mutation.table(TableId(2)).partition_deletion(Deletion::new(1, 1));
    db.write(&[&idle_table_mutation.finish().unwrap()]).unwrap();
    for n in 0..2000u32 {
        // Overwrites grow the log but not the memtable.
        db.write(&[&put(0, n % 10, 400, i64::from(n))]).unwrap();
        db.run_jobs(JobKind::Flush).unwrap();
    }
    let log_bytes: u64 = db
        .files()
        .iter()
        .filter(|(path, _)| path.to_string_lossy().contains("segment"))
        .map(|(_, len)| len)
        .sum();
    assert!(log_bytes <= log_bytes_max + 3 * db.options.segment_bytes, "{log_bytes} bytes of log");
    assert!(db.engine().metrics().flushes.get() >= 2);
}

#[test]
fn full_disk_rejects_writes_serves_reads_and_recovers() {
    let mut db = open_db(small_options(), TableOptions::default());
    for n in 0..200 {
        db.write(&[&put(0, n, 100, 10)]).unwrap();
    }
    db.disk.set_full(true);
    let mut error = None;
    for n in 200..2000 {
        match db.engine().write(&[&put(0, n, 100, 10)]) {
            Ok(WriteOutcome::Done { position, .. }) => {
                if db.sync_until(Some(position)).is_err() {
                    break;
                }
            }
            Ok(WriteOutcome::Full) => break,
            Err(rejection) => {
                error = Some(rejection);
                break;
            }
        }
        // A failed flush is retried later and must not affect existing data.
        let _ = db.run_jobs(JobKind::Flush);
    }
    if let Some(error) = error {
        assert_eq!(error.kind(), ErrorKind::DiskFull, "{error}");
    }
    let partitions = read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap();
    let count = row_count(&partitions);
    assert!(count >= 200);
    db.disk.set_full(false);
    db.clock.advance(Duration::from_secs(5));
    if db.engine().failure().is_some() {
        db.drop_engine();
        db.open().unwrap();
    }
    db.sync_until(None).unwrap();
    db.write(&[&put(0, 5000, 100, 10)]).unwrap();
    db.flush().unwrap();
    assert!(
        row_count(&read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap()) > 200
    );
}

/// The error lets a coordinator continue with other replicas, and retry this one once it has space.
#[test]
fn full_memtables_on_full_disk_report_disk_full() {
    let options = Options { segment_bytes: 4 << 20, log_bytes_max: 64 << 20, ..small_options() };
    let db = open_db(options, TableOptions::default());
    db.write(&[&put(0, 0, 100, 10)]).unwrap();
    db.disk.set_full(true);
    let rejection = (1..20_000).find_map(|n| match db.engine().write(&[&put(0, n, 100, 10)]) {
        Ok(WriteOutcome::Done { .. }) => None,
        Ok(WriteOutcome::Full) => {
            // The cause is unknown until the first flush fails.
            let _ = db.run_jobs(JobKind::Flush);
            None
        }
        Err(error) => Some(error),
    });
    assert_eq!(rejection.expect("memory is bounded").kind(), ErrorKind::DiskFull);
    assert!(db.engine().disk_full().is_some());
    db.disk.set_full(false);
    db.clock.advance(Duration::from_secs(5));
    db.flush().unwrap();
    assert!(db.engine().disk_full().is_none());
    db.write(&[&put(0, 1, 100, 11)]).unwrap();
}

#[test]
fn failed_flush_deletes_its_output_and_tells_a_snapshot_why() {
    let db = open_db(small_options(), TableOptions::default());
    for n in 0..200 {
        db.write(&[&put(0, n, 100, 10)]).unwrap();
    }
    let file_count = db.files().len();
    let snapshot = db.engine().begin_snapshot(&[(TABLE, "/snapshot".into())]).unwrap();
    // There is room for the file, but not for its contents.
    db.disk.fill_except(200);
    let mut job = db.engine().next_job(JobKind::Flush).unwrap();
    let error = (0..1000).find_map(|_| job.step(&mut Budget::new(200)).err()).unwrap();
    assert_eq!(db.files().len(), file_count);
    let failure = snapshot.poll().unwrap().unwrap_err();
    assert_eq!(failure.kind(), ErrorKind::DiskFull);
    assert!(failure.to_string().contains(&error.to_string()), "{failure}");

    // The failure says nothing about the rows that follow a truncation.
    db.disk.set_full(false);
    db.engine().truncate(TABLE, 0).unwrap();
    db.write(&[&put(0, 0, 100, 10)]).unwrap();
    let snapshot = db.engine().begin_snapshot(&[(TABLE, "/snapshot".into())]).unwrap();
    assert!(snapshot.poll().is_none());
}

#[test]
fn failed_sync_rejects_writes_and_serves_reads() {
    let db = open_db(small_options(), TableOptions::default());
    db.write(&[&put(0, 1, 5, 10)]).unwrap();
    db.disk.fail_sync(true);
    let _ = db.write(&[&put(0, 2, 5, 10)]).unwrap_err();
    db.disk.fail_sync(false);
    assert!(db.engine().failure().is_some());
    let error = db.engine().write(&[&put(0, 3, 5, 10)]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    let command = ReadCommand { rows_per_partition_max: 1, ..partition_read_command(&db, 0) };
    assert_eq!(row_count(&read(db.engine(), &command, Paging::NONE).unwrap()), 1);
}

/// Writes and deletes rows, moves the wall clock by `clock_jump_seconds` and compacts. If that is
/// 0, time passes normally instead. Returns the number of rows left in SSTables.
fn rows_after_purge(clock_jump_seconds: i64) -> u64 {
    let table = TableOptions { gc_grace_seconds: 100, ..TableOptions::default() };
    let db = open_db(small_options(), table);
    for n in 0..20 {
        db.write(&[&put(0, n, 5, 10)]).unwrap();
        db.write(&[&delete(0, n, 20, db.now())]).unwrap();
    }
    db.flush().unwrap();
    if clock_jump_seconds == 0 {
        db.clock.advance(Duration::from_secs(1_000_000));
    } else {
        db.clock.set_wall_micros(db.wall_micros() + clock_jump_seconds * 1_000_000);
    }
    db.compact().unwrap();
    db.engine().statistics().table_stats(TABLE).unwrap().rows
}

#[test]
fn purge_requires_grace_period_and_ignores_clock_jump() {
    assert_eq!(rows_after_purge(0), 0);
    assert_eq!(rows_after_purge(1_000_000), 20);
    assert_eq!(rows_after_purge(50), 20);
}

#[test]
fn compaction_keeps_up_and_shards_output() {
    let options = Options { sstable_bytes_target: 8 << 10, ..small_options() };
    let compaction = CompactionOptions::with_scaling_parameter(2);
    let db = open_db(options, TableOptions { compaction, ..TableOptions::default() });
    for round in 0..60u32 {
        for n in 0..60u32 {
            db.write(&[&put((n % 60) as u8, round, 40, 10)]).unwrap();
        }
        db.flush().unwrap();
        db.run_jobs(JobKind::Compaction).unwrap();
    }
    let stats = db.engine().statistics().table_stats(TABLE).unwrap();
    assert_eq!(stats.compactions_pending, 0);
    // Every partition was written in each of 60 flushes: uncompacted, each would count 60 times.
    assert!(stats.partitions < 60 * 12, "{stats:?}");
    assert_eq!(stats.rows, 3600);
    db.compact().unwrap();
    let stats = db.engine().statistics().table_stats(TABLE).unwrap();
    assert!(stats.sstables > 1, "the output was not sharded: {stats:?}");
    assert_eq!((stats.partitions, stats.rows), (60, 3600));
}

#[test]
fn unlisted_table_is_kept_until_dropped() {
    let mut db = open_db(small_options(), TableOptions::default());
    db.write(&[&put(0, 1, 5, 10)]).unwrap();
    db.flush().unwrap();
    db.write(&[&put(0, 2, 5, 10)]).unwrap();
    let listed_tables = std::mem::take(&mut db.tables);
    db.crash_and_reopen();
    let error = db.engine().write(&[&put(0, 3, 5, 10)]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    db.tables.clone_from(&listed_tables);
    db.crash_and_reopen();
    assert_eq!(
        row_count(&read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap()),
        2
    );
    db.tables.clear();
    db.options.drop_unlisted_tables = true;
    db.crash_and_reopen();
    assert!(db.files().iter().all(|(path, _)| !path.to_string_lossy().ends_with(".sst")));
    db.drop_engine();
    db.tables = listed_tables;
    let error = db.open().unwrap_err();
    assert!(error.to_string().contains("was already dropped"), "{error}");
}

#[test]
fn oversized_or_malformed_mutation_has_no_effect() {
    let db = open_db(small_options(), TableOptions::default());
    let oversized_mutation = put(0, 1, 20 << 10, 10);
    assert_eq!(db.engine().write(&[&oversized_mutation]).unwrap_err().kind(), ErrorKind::TooLarge);
    let valid_mutation = put(0, 2, 5, 10);
    for len in 0..valid_mutation.len() {
        let _ = db.engine().write(&[&valid_mutation, &valid_mutation[..len]]).unwrap_err();
    }
    let wrong_keyspace =
        MutationBuilder::new(helenus_storage::model::KeyspaceId(9), key(0).as_ref());
    let mut wrong_keyspace = wrong_keyspace;
    wrong_keyspace.table(TABLE).partition_deletion(Deletion::new(1, 1));
    let error = db.engine().write(&[&wrong_keyspace.finish().unwrap()]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(
        row_count(&read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap()),
        0
    );
}

#[test]
fn log_larger_than_memory_flushes_during_replay() {
    let options = Options {
        memtable_bytes_max: 64 << 20,
        memtable_total_bytes_max: 64 << 20,
        log_bytes_max: 1 << 30,
        ..small_options()
    };
    let mut db = open_db(options, TableOptions::default());
    for n in 0..3000 {
        db.write(&[&put((n % 7) as u8, n, 200, 10)]).unwrap();
    }
    db.options.memtable_total_bytes_max = 300 << 10;
    for _ in 0..2 {
        db.crash_and_reopen();
        let memtable_bytes = db.engine().metrics().memtable_bytes_now.get();
        assert!(memtable_bytes < 500_000, "{memtable_bytes} bytes of memtables after replay");
        assert!(db.engine().metrics().flushes.get() > 0 || memtable_bytes < 300_000);
        let row_count: usize = (0..7)
            .map(|n| {
                row_count(
                    &read(db.engine(), &partition_read_command(&db, n), Paging::NONE).unwrap(),
                )
            })
            .sum();
        assert_eq!(row_count, 3000);
    }
}

#[test]
fn unordered_slices_are_rejected() {
    let db = open_db(small_options(), TableOptions::default());
    let slice = |start: u32, end: u32| PositionRange {
        start: Slice::from(position(start)),
        end: Slice::from(position(end)),
    };
    for slices in [vec![slice(3, 4), slice(1, 2)], vec![slice(1, 3), slice(2, 4)]] {
        let command = ReadCommand { slices, ..partition_read_command(&db, 0) };
        let error = read(db.engine(), &command, Paging::NONE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}

#[test]
fn row_of_a_wide_partition_needs_one_data_block() {
    const BLOCK_BYTES: usize = 16 << 10;
    for (has_deletion, reversed) in [(false, false), (false, true), (true, false)] {
        let options = Options {
            block_bytes: BLOCK_BYTES,
            block_cache_bytes: 1 << 20,
            // A column block does not reach `BLOCK_BYTES` in the cache.
            block_layout: helenus_storage::BlockLayout::Rows,
            ..small_options()
        };
        let db = open_db(options, TableOptions::default());
        for n in 0..1000 {
            db.write(&[&put(0, n, 100, 10)]).unwrap();
        }
        if has_deletion {
            let deletion = mutation(0, |mutation| {
                mutation.table(TABLE).partition_deletion(Deletion::new(5, db.now()));
            });
            db.write(&[&deletion]).unwrap();
        }
        db.flush().unwrap();
        db.engine().compactions().compact(TABLE).unwrap();
        db.run_jobs(JobKind::Compaction).unwrap();
        // The deletion must still be found, because it covers this row in the memtable.
        db.write(&[&put(0, 1000, 100, 1)]).unwrap();

        let rows_at = |n| {
            let slices = vec![PositionRange::for_prefix(&position(n)[..4])];
            let command = ReadCommand { slices, reversed, ..partition_read_command(&db, 0) };
            row_count(&read(db.engine(), &command, Paging::NONE).unwrap())
        };
        assert_eq!(rows_at(600), 1);
        let blocks = db.engine().block_cache().usage().data_bytes as usize / BLOCK_BYTES;
        assert_eq!(blocks, 1 + usize::from(has_deletion));
        assert_eq!(rows_at(1000), usize::from(!has_deletion));
    }
}
