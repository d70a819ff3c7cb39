//! SSTables that are cut at ring boundaries, exported whole and unlinked by cleanup.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::disk::{Disk, PowerLossOptions};
use helenus_platform::murmur3;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::ExportMode::{RangeMovement, Repair};
use helenus_storage::compaction::RingBoundaries;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, MutationBuilder, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::options::{StrategyOptions, TimeWindowOptions};
use helenus_storage::sstable::{BlockCache, SsTable};
use helenus_storage::{
    CompactionOptions, Compression, ErrorKind, ExportMode, ExportedFile, IngestOutcome, JobKind,
    Options, Result, ScanOptions, TableOptions, TableSpan,
};

use crate::behaviors::{TABLE, position};
use crate::filter::Target;
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::ingest::{content, scan};

/// The ring's tokens do not lie on its grid of 16 shards.
const TOKENS: [Token; 3] = [Token(i64::MIN / 3), Token(i64::MAX / 7), Token(i64::MAX / 5 * 4)];
/// From a ring token to the end of a shard.
const MOVED: (Token, Token) = (Token(TOKENS[0].0 + 1), Token((5 << 60) - 1));
const DAY_MICROS: i64 = 86_400_000_000;

fn open(seed: u64, table: TableOptions, cut_bytes_min: u64) -> TestDb {
    let options = Options {
        cut_bytes_min,
        segment_bytes: 128 << 10,
        log_bytes_max: 8 << 20,
        memtable_bytes_max: 128 << 10,
        sstable_bytes_target: 1 << 30,
        sstable_bytes_min: 256 << 10,
        block_bytes: 4096,
        ..small_options()
    };
    let table = TableOptions { compression: Compression::None, gc_grace_seconds: 0, ..table };
    let mut db = TestDb::new(seed, options, &[(TABLE, table)]);
    db.ring = Some(RingBoundaries::new(TOKENS, 16));
    db.open().unwrap();
    db
}

fn mutation(partition: u32, row: u32, cells: RowBuilder) -> Vec<u8> {
    let key = partition.to_be_bytes();
    let key = PartitionKey { token: Token(murmur3::token(&key)), key: Slice::copy(&key) };
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    mutation.table(TABLE).row(&position(row), &cells.finish().unwrap());
    mutation.finish().unwrap()
}

fn put(db: &TestDb, partition: u32, row: u32, timestamp: i64) {
    let mut cells = RowBuilder::new();
    cells.cell(Cell::live(ColumnId(3), timestamp, &[partition as u8; 500]));
    db.write(&[&mutation(partition, row, cells)]).unwrap();
}

fn flush_rows(db: &TestDb, partitions: impl IntoIterator<Item = u32>, timestamp: i64) {
    for partition in partitions {
        put(db, partition, 0, timestamp);
    }
    db.flush().unwrap();
}

fn compacted(table: TableOptions) -> TestDb {
    let db = open(100, table, 512);
    flush_rows(&db, 0..150, 1);
    db.compact().unwrap();
    db
}

fn indexed() -> TableOptions {
    TableOptions { indexes: vec![Target::Column(3).index()], ..TableOptions::default() }
}

fn sstables(db: &TestDb) -> Vec<Arc<SsTable>> {
    let dir = db.options.dir.join(format!("tables/{:08x}", TABLE.0));
    let open =
        |(name, _): (String, u64)| SsTable::open(&db.disk, &dir.join(name), &BlockCache::new(0));
    db.engine().statistics().table_files(TABLE).into_iter().map(open).map(Result::unwrap).collect()
}

fn moved() -> [TableSpan; 1] {
    [TableSpan::tokens(MOVED.0, MOVED.1)]
}

/// Copies [`MOVED`], and returns the kinds of the non-empty files of each export. `intercept` may
/// alter a file.
fn transfer(
    source: &TestDb,
    target: &TestDb,
    mode: ExportMode,
    bytes_target: u64,
    intercept: impl Fn(ExportedFile, &mut Vec<u8>),
) -> Result<Vec<Vec<ExportedFile>>> {
    let mut spans = moved().to_vec();
    let mut exports = Vec::new();
    loop {
        let mut ingest = target.engine().begin_ingest(TABLE)?;
        let salt = ingest.begin_file()?;
        let mut export = source.engine().export(TABLE, &spans, mode, salt, bytes_target)?;
        let mut kinds = Vec::new();
        let mut bytes = Vec::new();
        while !export.is_finished() {
            let (chunk, file_end) = export.next_chunk(1000)?;
            bytes.extend_from_slice(chunk);
            let Some(kind) = file_end else { continue };
            intercept(kind, &mut bytes);
            kinds.extend((!bytes.is_empty()).then_some(kind));
            ingest.begin_file()?;
            ingest.write(&std::mem::take(&mut bytes))?;
            match kind {
                ExportedFile::Encoded => ingest.finish_file(&spans)?,
                ExportedFile::Whole => ingest.finish_whole_file(&spans)?,
                ExportedFile::Index => drop(ingest.finish_index_file()),
            }
        }
        assert_eq!(ingest.commit(0)?, IngestOutcome::Committed);
        exports.push(kinds);
        let Some(bound) = export.resume_from() else { return Ok(exports) };
        assert!(*bound > spans[0].start);
        spans = TableSpan::after(&spans, bound);
    }
}

#[track_caller]
fn assert_copied(source: &TestDb, target: &TestDb) {
    assert!(content(target) == scan(source, TABLE, &moved(), ScanOptions::KEEP_ALL, 100));
}

#[test]
fn grid_is_coarsened_to_keep_the_minimum_size() {
    // A major compaction of 80 KB accepts a quarter of the minimum. The narrowest piece is empty.
    for (cut_bytes_min, files) in [(16 << 10, 16 + 2), (64 << 10, 4 + 3), (128 << 10, 1)] {
        let db = open(1, TableOptions::default(), cut_bytes_min);
        flush_rows(&db, 0..150, 1);
        db.compact().unwrap();
        assert_eq!(sstables(&db).len(), files, "{cut_bytes_min}");
    }
}

#[test]
fn ranges_of_other_nodes_do_not_count_toward_the_minimum_size() {
    let db = open(1, TableOptions::default(), 16 << 10);
    let tokens = (-128..128).map(|n| Token((n << 56) + ((1 << 56) - 1)));
    db.engine().compactions().set_ring_boundaries(Some(RingBoundaries::new(tokens, 1024)));
    let is_owned = |n: &u32| [-100, 3, 90].contains(&(murmur3::token(&n.to_be_bytes()) >> 56));
    flush_rows(&db, (0..).filter(is_owned).take(150), 1);
    db.compact().unwrap();
    assert_eq!(sstables(&db).len(), 3 * 4);
}

#[test]
fn files_move_whole_with_their_indexes_and_are_unlinked() {
    let source = compacted(indexed());
    let mut target = open(1, indexed(), 512);
    target.clock.advance(Duration::from_secs(100));
    let exports = transfer(&source, &target, RangeMovement, 10_000, |_, _| {}).unwrap();
    let files = sstables(&target);
    assert!(exports.len() > 2);
    assert_eq!(exports.concat(), [ExportedFile::Whole, ExportedFile::Index].repeat(files.len()));
    for file in &files {
        file.verify().unwrap();
        assert_eq!(i64::from(file.header().written_at), target.now());
        assert!(file.header().log_intervals.iter().all(|(start, end)| start == end));
    }
    target.crash_and_reopen();
    assert_copied(&source, &target);
    assert!(target.engine().index_status(TABLE, Target::Column(3).id()).unwrap().is_built());
    assert!(target.engine().next_job(JobKind::Compaction).is_none());

    let expected = content(&source);
    let before = source.engine().statistics().table_files(TABLE);
    source.engine().cleanup(TABLE, &[MOVED]).unwrap();
    let bytes_read = source.engine().metrics().compaction_bytes_read.get();
    source.run_jobs(JobKind::Compaction).unwrap();
    assert!(!source.engine().has_pending_cleanup(TABLE).unwrap());
    assert_eq!(source.engine().metrics().compaction_bytes_read.get(), bytes_read);
    assert_eq!(sstables(&source).len(), before.len() - files.len());
    // The same files may return, even twice.
    for _ in 0..2 {
        transfer(&target, &source, RangeMovement, u64::MAX, |_, _| {}).unwrap();
    }
    assert!(content(&source) == expected);
}

#[test]
fn export_is_unaffected_by_flushes_and_purges() {
    for bytes_target in [1, 20_000, u64::MAX] {
        let source = compacted(TableOptions::default());
        for partition in 0..60 {
            if partition == 30 {
                flush_rows(&source, 200..230, 1);
            }
            let mut cells = RowBuilder::new();
            cells.deletion(Deletion::new(2, source.now()));
            source.write(&[&mutation(partition, 0, cells)]).unwrap();
            put(&source, partition, 1, 3);
        }
        let purge = |db: &TestDb| {
            db.clock.advance(Duration::from_secs(10));
            db.flush().unwrap();
            db.compact().unwrap();
        };
        let target = open(1, TableOptions::default(), 512);
        let exports =
            transfer(&source, &target, RangeMovement, bytes_target, |_, _| purge(&source)).unwrap();
        assert!(exports.concat().contains(&ExportedFile::Whole));
        target.clock.advance(Duration::from_secs(source.now().abs_diff(target.now())));
        purge(&target);
        assert_copied(&source, &target);
    }
}

#[test]
fn time_windows_survive_cutting_streaming_repair_and_cleanup() {
    let strategy = StrategyOptions::TimeWindow(TimeWindowOptions::default());
    let compaction = CompactionOptions { strategy, ..CompactionOptions::default() };
    let table = TableOptions { compaction, ..TableOptions::default() };
    let source = open(1, table.clone(), 512);
    // Day 0 is merged and cut, days 1 and 2 straddle the range, and day 3 is in memory.
    for (n, day) in (0..).zip([0, 0, 1, 2]) {
        flush_rows(&source, 50 * n..50 * (n + 1), day * DAY_MICROS);
    }
    for partition in 0..20 {
        put(&source, partition, 1, 3 * DAY_MICROS);
    }
    source.run_jobs(JobKind::Compaction).unwrap();
    assert_eq!(source.engine().metrics().compactions.get(), 1);
    let repaired = open(3, table.clone(), 512);
    transfer(&source, &repaired, Repair, u64::MAX, |_, _| {}).unwrap();
    assert_copied(&source, &repaired);
    let target = open(2, table, 512);
    let kinds = transfer(&source, &target, RangeMovement, u64::MAX, |_, _| {}).unwrap().concat();
    assert_eq!(kinds.iter().filter(|kind| **kind == ExportedFile::Encoded).count(), 3);
    assert_copied(&source, &target);
    assert!(target.engine().next_job(JobKind::Compaction).is_none());
    source.engine().cleanup(TABLE, &[MOVED]).unwrap();
    source.flush().unwrap();
    source.run_jobs(JobKind::Compaction).unwrap();
    for db in [source, target, repaired] {
        let days = |file: Arc<SsTable>| {
            (file.stats().min_timestamp / DAY_MICROS, file.stats().max_timestamp / DAY_MICROS)
        };
        let days: BTreeSet<_> = sstables(&db).into_iter().map(days).collect();
        assert_eq!(days, BTreeSet::from([(0, 0), (1, 1), (2, 2), (3, 3)]));
    }
}

#[test]
fn repair_splits_a_partition_that_spans_time_windows() {
    let strategy = StrategyOptions::TimeWindow(TimeWindowOptions::default());
    let compaction = CompactionOptions { strategy, ..CompactionOptions::default() };
    let table = TableOptions { compaction, ..TableOptions::default() };
    let is_moved = |partition: &u32| {
        (MOVED.0..=MOVED.1).contains(&Token(murmur3::token(&partition.to_be_bytes())))
    };
    let partition = (0..).find(is_moved).unwrap();
    let source = open(1, table.clone(), 512);
    for day in 0..3 {
        for row in 0..60 {
            put(&source, partition, 3 * row + day, i64::from(day) * DAY_MICROS);
        }
        source.flush().unwrap();
    }
    let target = open(2, table, 512);
    let exports = transfer(&source, &target, Repair, 16 << 10, |_, bytes| {
        assert!(bytes.len() < 16 << 10, "a file has {} bytes", bytes.len());
    });
    assert!(exports.unwrap().len() >= 4);
    assert_copied(&source, &target);
    for file in sstables(&target) {
        assert_eq!(file.stats().min_timestamp, file.stats().max_timestamp);
    }
}

#[test]
fn corrupt_sstable_is_rejected_and_corrupt_index_is_rebuilt() {
    let source = compacted(indexed());
    let target = open(1, indexed(), 512);
    let flip = |corrupted, permille: usize| {
        transfer(&source, &target, RangeMovement, u64::MAX, |kind, bytes| {
            if kind == corrupted {
                let offset = (bytes.len() - 1) * permille / 1000;
                bytes[offset] ^= 1;
            }
        })
    };
    for permille in (0..=1000).step_by(4) {
        assert_eq!(flip(ExportedFile::Whole, permille).unwrap_err().kind(), ErrorKind::Corrupt);
    }
    assert!(!target.files().iter().any(|(path, _)| path.to_string_lossy().contains(".sst")));
    flip(ExportedFile::Index, 200).unwrap();
    let status = || target.engine().index_status(TABLE, Target::Column(3).id()).unwrap();
    assert_eq!(status().sstables_indexed, 0);
    target.run_jobs(JobKind::IndexBuild).unwrap();
    assert!(status().is_built());
    assert_copied(&source, &target);
}

/// Returns a table with two open SSTables, after writing one's file in `subdirectory` over the other's.
fn with_overwritten_file(subdirectory: &str) -> TestDb {
    let db = open(100, indexed(), 512);
    let token = |partition: &u32| Token(murmur3::token(&partition.to_be_bytes()));
    let partition = (0..).find(|partition| (MOVED.0..MOVED.1).contains(&token(partition))).unwrap();
    for row in 1..=2 {
        put(&db, partition, row, 1);
        db.flush().unwrap();
    }
    db.run_jobs(JobKind::IndexBuild).unwrap();
    transfer(&db, &open(2, indexed(), 512), RangeMovement, u64::MAX, |_, _| {}).unwrap();

    let dir = db.options.dir.join(format!("tables/{:08x}", TABLE.0)).join(subdirectory);
    let files = db.engine().statistics().table_files(TABLE);
    let bytes = db.disk.read_file(&dir.join(&files[0].0), u64::MAX).unwrap();
    let overwritten = db.disk.open_write(&dir.join(&files[1].0)).unwrap();
    assert_eq!(overwritten.len().unwrap(), bytes.len() as u64);
    overwritten.write_all_at(0, &bytes).unwrap();
    db
}

#[test]
fn overwritten_sstable_is_not_exported() {
    let source = with_overwritten_file("");
    let target = open(1, indexed(), 512);
    let error = transfer(&source, &target, RangeMovement, u64::MAX, |_, _| {}).unwrap_err();
    assert!(error.to_string().contains("replaced by another"), "{error}");
    assert_eq!(source.engine().integrity().corrupt_sstables().len(), 1);
    assert!(sstables(&target).is_empty());
}

#[test]
fn overwritten_index_file_is_not_exported() {
    let source = with_overwritten_file("index");
    let target = open(1, indexed(), 512);
    transfer(&source, &target, RangeMovement, u64::MAX, |_, _| {}).unwrap();
    let status = || target.engine().index_status(TABLE, Target::Column(3).id()).unwrap();
    assert_eq!(status().sstables_indexed, 1);
    target.run_jobs(JobKind::IndexBuild).unwrap();
    assert!(status().is_built());
    assert_copied(&source, &target);
}

#[test]
fn crash_keeps_all_files_of_an_export_or_none() {
    let source = compacted(indexed());
    for n in 1.. {
        let mut target = open(n, indexed(), 512);
        target.disk.crash_at_io_op(target.disk.io_ops() + n);
        let result = transfer(&source, &target, RangeMovement, u64::MAX, |_, _| {});
        target.disk.power_loss(PowerLossOptions::ALL[(n % 4) as usize]);
        target.drop_engine();
        target.open().unwrap();
        let count = sstables(&target).len();
        let mut files = target.files();
        files.retain(|(path, _)| path.to_string_lossy().contains(".sst"));
        assert_eq!(files.len(), 2 * count, "crash at {n}");
        if count > 0 || result.is_ok() {
            assert_copied(&source, &target);
        }
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn cutting_barely_raises_write_amplification() {
    // Inserts, overwrites and wide partitions, tiered and leveled.
    for (partitions, rows, scaling) in
        [(1 << 30, 1, 2), (2000, 1, 2), (100, 1 << 20, 2), (1 << 30, 1, -8), (300, 1 << 20, 2)]
    {
        let [cut, uncut] = [32 << 10, u64::MAX].map(|cut_bytes_min| {
            let compaction = CompactionOptions::with_scaling_parameter(scaling);
            let db = open(1, TableOptions { compaction, ..TableOptions::default() }, cut_bytes_min);
            let random = SeededRandom::new(1);
            for flush in 0..70 {
                for _ in 0..90 {
                    put(&db, random.below(partitions) as u32, random.below(rows) as u32, flush);
                }
                db.flush().unwrap();
                db.run_jobs(JobKind::Compaction).unwrap();
            }
            let metrics = db.engine().metrics();
            let written = metrics.flush_bytes.get() + metrics.compaction_bytes_written.get();
            (written, db.engine().statistics().table_stats(TABLE).unwrap())
        });
        let ratio = cut.0 as f64 / uncut.0 as f64;
        println!("{partitions} partitions, W = {scaling}: {ratio:.3} times the bytes written");
        assert!(ratio <= 1.05);
        assert_eq!(cut.1.sstables > uncut.1.sstables, partitions > 100);
    }
}
