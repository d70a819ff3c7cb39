//! How the engine writes and consults Bloom filters that are not in memory.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use helenus_storage::model::{
    Cell, ColumnId, Deletion, MutationBuilder, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::sstable::inspect::{InspectOptions, inspect};
use helenus_storage::sstable::{BlockCache, SsTable};
use helenus_storage::{
    CompactionOptions, ErrorKind, JobKind, Options, Partitions, ReadCommand, Result, TableOptions,
};

use crate::behaviors::TABLE;
use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::legacy;

/// Enough for three filter pages.
const KEYS: i64 = 2500;

/// Opens an engine on a disk where every non-blocking read misses. Without
/// `has_filter_pages`, it starts with a file of release 0.9.0 that has the even tokens below `2 * KEYS`.
fn open_db(has_filter_pages: bool) -> TestDb {
    let options = Options {
        expiry_margin_seconds: 0,
        segment_bytes: 1 << 20,
        log_bytes_max: 16 << 20,
        memtable_bytes_max: 16 << 20,
        memtable_total_bytes_max: 64 << 20,
        block_cache_bytes: 1 << 20,
        sstable_bytes_target: 64 << 20,
        sstable_bytes_min: 64 << 20,
        ..small_options()
    };
    let table = TableOptions {
        gc_grace_seconds: 0,
        bloom_fp_chance: 0.0001,
        compaction: CompactionOptions { enabled: false, ..CompactionOptions::default() },
        ..TableOptions::default()
    };
    let mut db = TestDb::new(1, options, &[(TABLE, table)]);
    if !has_filter_pages {
        legacy::install(&mut db, legacy::WHOLE_FILTER);
    }
    db.open().unwrap();
    db.disk.set_cache_miss_probability(1.0);
    db
}

fn key(token: i64) -> PartitionKey {
    PartitionKey { token: Token(token), key: Slice::copy(b"key") }
}

fn sstable_paths(db: &TestDb) -> Vec<PathBuf> {
    let paths = db.files().into_iter().map(|(path, _)| path);
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).collect()
}

/// Writes or deletes a row at every `step`th token, and returns the file that they are flushed to.
fn flush(db: &TestDb, tokens: Range<i64>, step: usize, is_deletion: bool) -> PathBuf {
    let mut row = RowBuilder::new();
    if is_deletion {
        row.deletion(Deletion::new(db.wall_micros(), db.now()));
    } else {
        row.cell(Cell::live(ColumnId(1), db.wall_micros(), b"value"));
    }
    let row = row.finish().unwrap();
    let mutation = |token| {
        let mut mutation = MutationBuilder::new(KEYSPACE, key(token).as_ref());
        mutation.table(TABLE).row(&[0x80], &row);
        mutation.finish().unwrap()
    };
    let mutations: Vec<_> = tokens.step_by(step).map(mutation).collect();
    for batch in mutations.chunks(100) {
        db.write(&batch.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap();
    }
    let before = sstable_paths(db);
    db.flush().unwrap();
    db.clock.advance(Duration::from_secs(10));
    sstable_paths(db).into_iter().find(|path| !before.contains(path)).unwrap()
}

fn compact_alone(db: &TestDb, path: &std::path::Path) {
    let name = path.file_name().unwrap().to_str().unwrap();
    db.engine().compactions().compact_files(&[name.to_owned()]).unwrap();
    db.run_jobs(JobKind::Compaction).unwrap();
}

fn exists(db: &TestDb, token: i64) -> Result<bool> {
    let command = ReadCommand::new(TABLE, Partitions::Single(key(token)), db.now());
    Ok(read(db.engine(), &command, Paging::NONE)?.iter().any(|found| !found.rows.is_empty()))
}

#[test]
fn compaction_replaces_a_whole_filter_with_pages() {
    let db = open_db(false);
    let formats = || -> Vec<bool> {
        let open = |path: &PathBuf| SsTable::open(&db.disk, path, &BlockCache::new(0)).unwrap();
        sstable_paths(&db).iter().map(|path| open(path).has_filter_pages()).collect()
    };
    assert_eq!(formats(), [false]);
    assert_eq!(db.engine().sstables_to_upgrade(TABLE).len(), 1);
    assert!(exists(&db, 10).unwrap() && !exists(&db, 11).unwrap());
    flush(&db, 0..10, 1, false);
    assert!(formats().contains(&true));
    db.compact().unwrap();
    assert_eq!(formats(), [true]);
    assert_eq!(db.engine().sstables_to_upgrade(TABLE).len(), 0);
}

#[test]
fn read_fetches_only_filter_pages_of_files_without_its_key() {
    let db = open_db(true);
    for first in 0..3 {
        flush(&db, first..3 * KEYS, 3, false);
    }
    // A key of the oldest file, so that its row cannot hide the other files.
    assert!(exists(&db, 3000).unwrap());
    let metrics = db.engine().metrics();
    // Three summaries and filter pages, one index block and one data block.
    assert_eq!((metrics.blocks_fetched.get(), metrics.skipped_by_filter.get()), (8, 2));
    assert!(exists(&db, 3000).unwrap());
    assert_eq!((metrics.blocks_fetched.get(), metrics.skipped_by_filter.get()), (8, 4));
    let stats = db.engine().statistics().table_stats(TABLE).unwrap();
    let usage = db.engine().block_cache().usage();
    assert_eq!((stats.filter_bytes, stats.index_bytes), (usage.filter_bytes, usage.index_bytes));
    assert!((12_000..14_000).contains(&usage.filter_bytes), "{usage:?}");
}

#[test]
fn purge_reads_cold_filters_once_and_does_not_cache_them() {
    for has_filter_pages in [false, true] {
        let db = open_db(has_filter_pages);
        if has_filter_pages {
            flush(&db, 0..2 * KEYS, 2, false);
        }
        let deletions = flush(&db, 0..2 * KEYS, 5, true);
        let operations = db.disk.io_ops();
        compact_alone(&db, &deletions);
        let operations = db.disk.io_ops() - operations;
        assert!(operations < 200, "{operations} disk operations for 1,000 tombstones");
        assert_eq!(db.engine().block_cache().used_bytes(), 0);
        // Only the tombstones at even tokens shadow anything, which takes filter pages to tell.
        let tombstones = db.engine().statistics().table_stats(TABLE).unwrap().tombstones;
        let expected = if has_filter_pages { 500..503 } else { 1000..1001 };
        assert!(expected.contains(&tombstones), "{tombstones}");
        assert!(!exists(&db, 10).unwrap());
    }
}

#[test]
fn corrupt_filter_page_keeps_tombstones_and_fails_reads() {
    let db = open_db(true);
    let rows = flush(&db, 0..200, 2, false);
    let deletions = flush(&db, 0..100, 5, true);
    inspect(&db.disk, &rows, InspectOptions { blocks: true, rows: false }, &mut |line| {
        if let ["filter", "page", .., offset] = line.split_whitespace().collect::<Vec<_>>()[..] {
            db.disk.flip_bit(&rows, (offset.parse::<u64>().unwrap() + 20) * 8).unwrap();
        }
    })
    .unwrap_err();
    compact_alone(&db, &deletions);
    assert_eq!(db.engine().statistics().table_stats(TABLE).unwrap().tombstones, 20);
    assert_eq!(db.engine().integrity().corrupt_sstables()[0].path, rows);
    assert_eq!(exists(&db, 2).unwrap_err().kind(), ErrorKind::Corrupt);
}
