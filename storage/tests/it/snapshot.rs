//! Snapshots capture exactly the writes before one point in time, despite concurrent activity, and
//! can be restored.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use helenus_platform::disk::{Disk, PowerLossOptions};
use helenus_storage::model::{
    Cell, ColumnId, LogPosition, MutationBuilder, PartitionBound, RowBuilder, TableId, TableSpan,
    Token,
};
use helenus_storage::{
    JobKind, Options, Partitions, ReadCommand, Result, SnapshotFile, TableOptions,
};

use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, key, small_options};

const TABLE_A: TableId = TableId(1);
const TABLE_B: TableId = TableId(2);
const IDLE_TABLE: TableId = TableId(3);
const ALL_TABLES: [TableId; 3] = [TABLE_A, TABLE_B, IDLE_TABLE];

fn open_db(seed: u64) -> TestDb {
    let mut db = TestDb::new(
        seed,
        small_options(),
        &ALL_TABLES.map(|table| (table, TableOptions::default())),
    );
    db.open().unwrap();
    db
}

fn row(table: TableId, n: u8) -> Vec<u8> {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), i64::from(n), &[n]));
    let mut mutation = MutationBuilder::new(KEYSPACE, key(n % 7).as_ref());
    mutation.table(table).row(&[0x30, n, 0x80], &row.finish().unwrap());
    mutation.finish().unwrap()
}

/// Writes row `n` to tables A and B in one record.
fn put(db: &TestDb, n: u8) -> LogPosition {
    db.write(&[&row(TABLE_A, n), &row(TABLE_B, n)]).unwrap()
}

fn rows(db: &TestDb, table: TableId) -> BTreeSet<u8> {
    let (start, end) = (PartitionBound::Min, PartitionBound::Max);
    let command = ReadCommand::new(table, Partitions::Range { start, end }, db.now());
    let partitions = read(db.engine(), &command, Paging::NONE).unwrap();
    partitions.iter().flat_map(|p| p.rows.iter().map(|(position, _)| position[1])).collect()
}

fn targets(db: &TestDb, name: &str) -> Vec<(TableId, PathBuf)> {
    let dirs = ALL_TABLES
        .map(|table| (table, Path::new("/snapshots").join(name).join(table.0.to_string())));
    dirs.iter().for_each(|(_, dir)| db.disk.create_dir_all(dir).unwrap());
    dirs.iter().for_each(|(_, dir)| {
        dir.ancestors().skip(1).for_each(|ancestor| db.disk.sync_dir(ancestor).unwrap());
    });
    dirs.to_vec()
}

/// Restores a snapshot into a new engine.
fn restore_db(db: &TestDb, files: &[SnapshotFile]) -> Result<TestDb> {
    let options = Options { dir: "/back/engine".into(), ..small_options() };
    let tables = ALL_TABLES.map(|table| (table, TableOptions::default()));
    let mut restored = TestDb::with_disk(db.disk.clone(), 99, options, &tables);
    restored.open()?;
    import_snapshot(&restored, files)?;
    Ok(restored)
}

/// Imports each file into its table. The rows may only use column 1.
pub(crate) fn import_snapshot(db: &TestDb, files: &[SnapshotFile]) -> Result<()> {
    let spans = [TableSpan::tokens(Token(i64::MIN), Token(i64::MAX))];
    let columns = [(ColumnId(1), ColumnId(1))].into();
    files.iter().try_for_each(|file| {
        let mut ingest = db.engine().begin_ingest(file.table)?;
        ingest.import(&file.path, &spans, &columns, &Default::default())?;
        ingest.commit(0).map(drop)
    })
}

#[test]
fn snapshot_contains_only_earlier_writes() {
    let db = open_db(1);
    for n in 0..20 {
        put(&db, n);
    }
    db.engine().flush(Some(TABLE_A)).unwrap();
    db.run_jobs(JobKind::Flush).unwrap();
    for n in 20..40 {
        put(&db, n);
    }
    let snapshot = db.engine().begin_snapshot(&targets(&db, "s")).unwrap();
    assert!(snapshot.poll().is_none(), "its memtables are not flushed yet");
    // Written, flushed and compacted while the snapshot still waits for its older memtables.
    for n in 40..60 {
        assert!(put(&db, n) > snapshot.position());
    }
    db.engine().flush(None).unwrap();
    db.run_jobs(JobKind::Flush).unwrap();
    let files = snapshot.poll().unwrap().unwrap();
    db.engine().compactions().compact(TABLE_A).unwrap();
    db.run_jobs(JobKind::Compaction).unwrap();
    db.engine().truncate(TABLE_B, 1).unwrap();

    db.disk.crash_process();
    db.disk.power_loss(PowerLossOptions::default());
    let mut restored = restore_db(&db, &files).unwrap();
    for table in [TABLE_A, TABLE_B] {
        assert_eq!(rows(&restored, table), (0..40).collect(), "{table:?}");
    }
    assert_eq!(rows(&restored, IDLE_TABLE), BTreeSet::new());
    // The restored engine is independent of the original's log positions.
    put(&restored, 77);
    restored.crash_and_reopen();
    assert!(rows(&restored, TABLE_A).contains(&77));
    restored.engine().flush(None).unwrap();
    restored.run_jobs(JobKind::Flush).unwrap();
    restored.crash_and_reopen();
    assert_eq!(rows(&restored, TABLE_B).len(), 41);
}

/// When the second snapshot starts, table A's active memtable is empty and its previous memtable is
/// still flushing. The third snapshot then switches to a new memtable after further writes.
#[test]
fn overlapping_snapshots_are_independent() {
    let db = open_db(5);
    let begin = |name| db.engine().begin_snapshot(&targets(&db, name)).unwrap();
    put(&db, 1);
    let first = begin("first");
    db.write(&[&row(TABLE_B, 2)]).unwrap();
    let second = begin("second");
    put(&db, 3);
    let third = begin("third");
    put(&db, 4);
    db.run_jobs(JobKind::Flush).unwrap();
    for (snapshot, expected_a, expected_b) in
        [(first, &[1][..], &[1][..]), (second, &[1], &[1, 2]), (third, &[1, 3], &[1, 2, 3])]
    {
        let files = snapshot.poll().unwrap().unwrap();
        let restored =
            restore_db(&TestDb::with_disk(db.disk.deep_copy(7), 7, small_options(), &[]), &files)
                .unwrap();
        assert_eq!(rows(&restored, TABLE_A), expected_a.iter().copied().collect());
        assert_eq!(rows(&restored, TABLE_B), expected_b.iter().copied().collect());
    }
}

#[test]
fn concurrent_truncate_fails_snapshot() {
    let db = open_db(2);
    put(&db, 1);
    let snapshot = db.engine().begin_snapshot(&targets(&db, "s")).unwrap();
    let signal = db.engine().work_signal(JobKind::Flush);
    let version = signal.version();
    db.engine().truncate(TABLE_A, 1).unwrap();
    assert_ne!(signal.version(), version, "waiters on the snapshot must be woken");
    db.run_jobs(JobKind::Flush).unwrap();
    let error = snapshot.poll().unwrap().unwrap_err();
    assert!(error.to_string().contains("truncated or dropped during"), "{error}");
    let unknown = [(TableId(77), PathBuf::from("/snapshots/s"))];
    assert!(db.engine().begin_snapshot(&unknown).is_err());
}

#[test]
fn restore_rejects_corrupt_file() {
    let db = open_db(3);
    for n in 0..30 {
        put(&db, n);
    }
    let snapshot = db.engine().begin_snapshot(&targets(&db, "s")).unwrap();
    db.run_jobs(JobKind::Flush).unwrap();
    let files = snapshot.poll().unwrap().unwrap();
    let file = db.disk.open_write(&files[0].path).unwrap();
    let offset = files[0].bytes / 2;
    let mut byte = [0];
    file.read_exact_at(offset, &mut byte).unwrap();
    file.write_all_at(offset, &[byte[0] ^ 1]).unwrap();
    let error = restore_db(&db, &files).err().unwrap().to_string();
    assert!(error.contains(files[0].path.file_name().unwrap().to_str().unwrap()), "{error}");
}

#[test]
fn drained_engine_rejects_writes_but_flushes_and_reads() {
    let db = open_db(4);
    put(&db, 1);
    db.engine().drain();
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), 9, &[9]));
    let mut mutation = MutationBuilder::new(KEYSPACE, key(1).as_ref());
    mutation.table(TABLE_A).row(&[0x30, 9, 0x80], &row.finish().unwrap());
    let error = db.engine().write(&[&mutation.finish().unwrap()]).unwrap_err();
    assert!(error.to_string().contains("drained"), "{error}");
    assert!(!db.engine().is_flushed(None, LogPosition(u64::MAX)));
    db.engine().flush(None).unwrap();
    db.run_jobs(JobKind::Flush).unwrap();
    assert!(db.engine().is_flushed(None, LogPosition(u64::MAX)));
    assert_eq!(rows(&db, TABLE_A), BTreeSet::from([1]));
}
