//! Parallel replay: the rows and the first reported corruption do not depend on scheduling, and a
//! crash during a replay flush loses nothing.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::{Disk, PowerLossOptions};
use helenus_platform::fork_join::{ForkJoin, SequentialExecutor, ThreadExecutor};
use helenus_storage::model::{Deletion, PartitionBound};
use helenus_storage::{ErrorKind, JobKind, Options, Partitions, ReadCommand, TableOptions};

use crate::behaviors::{TABLE, delete, mutation, put};
use crate::collect::{Paging, ResultPartition, read};
use crate::harness::{InterleavedExecutor, TestDb, small_options};

/// Builds a closed or killed data directory with many unflushed log segments.
fn unflushed_db(rows: u32, is_closed: bool) -> TestDb {
    let options = Options {
        segment_bytes: 40 << 10,
        memtable_bytes_max: 64 << 20,
        memtable_total_bytes_max: 64 << 20,
        log_bytes_max: 1 << 30,
        ..small_options()
    };
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    for n in 0..rows {
        let key = (n % 7) as u8;
        let timestamp = i64::from(n * 7919 % rows);
        db.write(&[&match n % 11 {
            10 => delete(key, n / 3, timestamp, db.now()),
            9 if n % 3 == 0 => mutation(key, |mutation| {
                let deletion = Deletion::new(timestamp / 4, db.now());
                mutation.table(TABLE).partition_deletion(deletion);
            }),
            _ => put(key, n / 2, 100, timestamp),
        }])
        .unwrap();
    }
    if is_closed {
        db.close().unwrap();
    } else {
        db.disk.crash_process();
        db.drop_engine();
    }
    db
}

fn clone_db(source: &TestDb, seed: u64, fork_join: Arc<dyn ForkJoin>) -> TestDb {
    let options = Options { executor: fork_join, ..source.options.clone() };
    TestDb::with_disk(
        source.disk.deep_copy(seed),
        seed,
        options,
        &[(TABLE, TableOptions::default())],
    )
}

fn read_all(db: &TestDb) -> Vec<ResultPartition> {
    let (start, end) = (PartitionBound::Min, PartitionBound::Max);
    let command = ReadCommand::new(TABLE, Partitions::Range { start, end }, db.now());
    read(db.engine(), &command, Paging::NONE).unwrap()
}

fn schedulers() -> Vec<Arc<dyn ForkJoin>> {
    let shuffled =
        (0..12).map(|seed| Arc::new(InterleavedExecutor::new(seed, 2 + seed as usize % 5)) as _);
    let real_schedulers: [Arc<dyn ForkJoin>; 2] =
        [Arc::new(SequentialExecutor), Arc::new(ThreadExecutor)];
    real_schedulers.into_iter().chain(shuffled).collect()
}

/// Returns the segment files, oldest first.
fn segments(db: &TestDb) -> Vec<PathBuf> {
    let files = db.files().into_iter().map(|(path, _)| path);
    files.filter(|path| path.to_string_lossy().contains("segment-")).collect()
}

/// Returns the offset of a cell value after `from` in a segment, recognized as 50 equal nonzero
/// bytes.
fn find_cell_value_offset(db: &TestDb, path: &Path, from: usize) -> u64 {
    let file = db.disk.open(path).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(0, &mut bytes).unwrap();
    let is_value = |run: &[u8]| run[0] != 0 && run.iter().all(|byte| *byte == run[0]);
    let offset = bytes[from..].windows(50).position(is_value).unwrap();
    (from + offset + 25) as u64
}

#[test]
fn replay_result_is_independent_of_order() {
    let source_db = unflushed_db(4000, false);
    let mut reference_db = clone_db(&source_db, 0, Arc::new(SequentialExecutor));
    reference_db.open().unwrap();
    let expected = read_all(&reference_db);
    assert!(expected.iter().map(|partition| partition.rows.len()).sum::<usize>() > 300);
    for memory_limit in [64 << 20, 40 << 10] {
        for (seed, fork_join) in schedulers().into_iter().enumerate() {
            let mut db = clone_db(&source_db, seed as u64, fork_join.clone());
            db.options.memtable_total_bytes_max = memory_limit;
            db.open().unwrap();
            assert_eq!(read_all(&db), expected, "{fork_join:?}, {memory_limit} bytes");
            let flushes = db.engine().metrics().flushes.get();
            assert_eq!(
                flushes > 2,
                memory_limit < 1 << 20,
                "{flushes} flushes with {memory_limit} bytes"
            );
            assert_eq!(db.engine().metrics().replayed_records.get(), 4000);
            db.crash_and_reopen();
            assert_eq!(
                read_all(&db),
                expected,
                "{fork_join:?}, {memory_limit} bytes, opened again"
            );
        }
    }
}

#[test]
fn crash_during_replay_flush_loses_nothing() {
    let source_db = unflushed_db(2000, false);
    let mut reference_db = clone_db(&source_db, 0, Arc::new(SequentialExecutor));
    reference_db.open().unwrap();
    let expected = read_all(&reference_db);
    let open = |n: u64, crash_at: Option<u64>| {
        let mut db = clone_db(&source_db, n, Arc::new(InterleavedExecutor::new(n, 3)));
        db.options.memtable_total_bytes_max = 40 << 10;
        if let Some(crash_at) = crash_at {
            db.disk.crash_at_io_op(crash_at);
        }
        let open_result = db.open();
        (db, open_result)
    };
    let (uninterrupted, open_result) = open(0, None);
    open_result.unwrap();
    assert!(uninterrupted.engine().metrics().flushes.get() > 2);
    let calls = uninterrupted.disk.io_ops();
    let mut interrupted = 0;
    for n in (1..calls).step_by(5) {
        let (mut db, open_result) = open(n, Some(n));
        interrupted += u64::from(open_result.is_err());
        if n % 2 == 0 {
            db.disk
                .power_loss(PowerLossOptions::ALL[(n / 2) as usize % PowerLossOptions::ALL.len()]);
        } else {
            db.disk.crash_process();
        }
        db.drop_engine();
        db.open().unwrap();
        assert_eq!(read_all(&db), expected, "crash at I/O operation {n} of {calls}");
    }
    assert!(interrupted > 50, "only {interrupted} starts were interrupted");
}

#[test]
fn first_corruption_is_reported_in_any_order() {
    let source_db = unflushed_db(4000, true);
    let files = segments(&source_db);
    assert!(files.len() > 12);
    // Corrupt the middle of records, which only replay itself reads.
    let corrupted = [5, 6, 9, 11].map(|index: usize| files[index].clone());
    // The first corruption is late in its segment, and the second is early in its own.
    for (path, from) in corrupted.iter().zip([35_000, 100, 20_000, 300]) {
        source_db
            .disk
            .flip_bit(path, 8 * find_cell_value_offset(&source_db, path, from) + 3)
            .unwrap();
    }
    let mut errors = Vec::new();
    for (seed, fork_join) in schedulers().into_iter().enumerate() {
        let mut db = clone_db(&source_db, seed as u64, fork_join);
        errors.push(db.open().unwrap_err().to_string());
    }
    let name = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().into_owned();
    assert!(errors[0].contains(&name(&corrupted[0])), "{}", errors[0]);
    assert!(errors.iter().all(|text| *text == errors[0]), "{errors:#?}");
    // With skipping enabled, the engine reports the corruption and serves the remaining data.
    for (seed, fork_join) in schedulers().into_iter().enumerate() {
        let mut db = clone_db(&source_db, seed as u64, fork_join);
        db.options.skip_corrupt_log = true;
        db.open().unwrap();
        let skipped: Vec<String> =
            db.engine().integrity().log_corruption().iter().map(ToString::to_string).collect();
        assert_eq!(skipped.len(), corrupted.len(), "{skipped:#?}");
        for (text, path) in skipped.iter().zip(&corrupted) {
            assert!(text.contains(&name(path)), "{text}");
        }
        let replayed = db.engine().metrics().replayed_records.get();
        assert!((3000..4000).contains(&replayed), "{replayed} records");
    }
}

#[test]
fn skipped_corruption_is_not_reported_again() {
    let source_db = unflushed_db(4000, true);
    let path = segments(&source_db)[9].clone();
    source_db.disk.flip_bit(&path, 8 * find_cell_value_offset(&source_db, &path, 1500)).unwrap();
    let mut db = clone_db(&source_db, 1, Arc::new(ThreadExecutor));
    db.options.skip_corrupt_log = true;
    db.open().unwrap();
    let rows_before = read_all(&db);
    db.flush().unwrap();
    db.options.skip_corrupt_log = false;
    db.crash_and_reopen();
    assert_eq!(read_all(&db), rows_before);
    assert!(db.engine().integrity().log_corruption().is_empty());
    let is_quarantined = |(path, _): &(PathBuf, u64)| path.to_string_lossy().contains("corrupt-");
    assert!(db.files().iter().any(is_quarantined), "the corrupt segment was not quarantined");
}

#[test]
fn missing_segment_of_killed_log_is_reported() {
    let source_db = unflushed_db(4000, false);
    let files = segments(&source_db);
    // The last segment is preallocated and still empty.
    for path in &files[..files.len() - 1] {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let mut db = clone_db(&source_db, 1, Arc::new(SequentialExecutor));
        db.disk.remove(path).unwrap();
        let error = db.open().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(error.to_string().contains(&name), "{name}: {error}");
        db.options.skip_corrupt_log = true;
        db.open().unwrap();
        let skipped = db.engine().integrity().log_corruption();
        assert!(skipped.len() == 1 && skipped[0].to_string().contains(&name), "{skipped:?}");
        // A skipped segment is not reported again.
        db.options.skip_corrupt_log = false;
        db.crash_and_reopen();
        let replayed = db.engine().metrics().replayed_records.get();
        assert!((3000..4000).contains(&replayed), "{replayed} records");
    }
}

#[test]
fn recycled_segments_are_not_reported_missing() {
    let mut db = unflushed_db(4000, false);
    db.options.log_bytes_max = 100 << 10;
    db.open().unwrap();
    for n in 0..4000 {
        // Periodic flushes release some segments, while unflushed data pins others.
        db.write(&[&put((n % 7) as u8, n, 100, 1 << 40)]).unwrap();
        if n % 500 == 0 {
            db.run_jobs(JobKind::Flush).unwrap();
        }
        if n % 700 == 0 {
            db.crash_and_reopen();
        }
    }
    assert!(segments(&db).len() < 12, "nothing was recycled");
}
