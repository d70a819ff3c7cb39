//! What the engine asks the page cache to load and to evict.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::ops::Range;

use helenus_platform::disk::Advice;
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionBound, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::{Compression, Options, Partitions, ReadCommand, TableOptions};

use crate::behaviors::TABLE;
use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, small_options};

/// Each row fills a block.
const ROWS: i64 = 2000;
const ROW_BYTES: u64 = 4 << 10;
const TABLE_BYTES: u64 = ROWS as u64 * ROW_BYTES;
const BLOCK_CACHE_BYTES: usize = 1 << 20;
const SMALL: u64 = 1 << 20;

fn key(token: i64) -> PartitionKey {
    PartitionKey { token: Token(token), key: Slice::copy(b"key") }
}

/// Opens an engine with one SSTable, on a disk where every non-blocking read misses.
fn open(configure: impl FnOnce(&mut Options)) -> TestDb {
    open_with_format(false, configure)
}

/// With `splits_blocks`, each row's value is stored apart from it.
fn open_with_format(splits_blocks: bool, configure: impl FnOnce(&mut Options)) -> TestDb {
    let mut options = Options {
        segment_bytes: 1 << 20,
        log_bytes_max: 64 << 20,
        memtable_bytes_max: 16 << 20,
        memtable_total_bytes_max: 64 << 20,
        block_cache_bytes: BLOCK_CACHE_BYTES,
        block_bytes: ROW_BYTES as usize,
        sstable_bytes_target: 64 << 20,
        sstable_bytes_min: 64 << 20,
        ..small_options()
    };
    configure(&mut options);
    let table = TableOptions { compression: Compression::None, ..TableOptions::default() };
    let mut db = TestDb::new(1, options, &[(TABLE, table)]);
    db.open().unwrap();
    let mut row = RowBuilder::new();
    let columns = if splits_blocks { 1 } else { 8 };
    for column in 1..=columns {
        row.cell(Cell::live(ColumnId(column), 1, &vec![7; ROW_BYTES as usize / columns as usize]));
    }
    let row = row.finish().unwrap();
    for token in 0..ROWS {
        let mut mutation = MutationBuilder::new(KEYSPACE, key(token).as_ref());
        mutation.table(TABLE).row(&[0x80], &row);
        db.write(&[&mutation.finish().unwrap()]).unwrap();
    }
    db.disk.take_advice();
    db.flush().unwrap();
    assert_eq!(db.disk.take_advice(), [Advice::Random]);
    db.disk.set_cache_miss_probability(1.0);
    db
}

/// Reads rows one by one, and returns the number of blocks that were not in the block cache.
fn read_rows(db: &TestDb, tokens: Range<i64>) -> u64 {
    let fetched_before = db.engine().metrics().blocks_fetched.get();
    for token in tokens {
        let command = ReadCommand::new(TABLE, Partitions::Single(key(token)), db.now());
        assert_eq!(read(db.engine(), &command, Paging::NONE).unwrap()[0].rows.len(), 1);
    }
    db.engine().metrics().blocks_fetched.get() - fetched_before
}

/// Returns the ranges that were requested and evicted since the last call.
fn take_ranges(db: &TestDb) -> (Vec<Range<u64>>, Vec<Range<u64>>) {
    let mut loaded = Vec::new();
    let mut evicted = Vec::new();
    for advice in db.disk.take_advice() {
        match advice {
            Advice::Random => {}
            Advice::WillNeed(range) => loaded.push(range),
            Advice::DontNeed(range) => evicted.push(range),
        }
    }
    (loaded, evicted)
}

fn total_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

#[test]
fn nothing_is_evicted_while_the_files_fit() {
    let db = open(|options| options.page_cache_bytes = 4 * TABLE_BYTES);
    read_rows(&db, 0..ROWS);
    assert_eq!(db.disk.take_advice(), [], "point reads do not read ahead either");
    db.compact().unwrap();
    assert_eq!(take_ranges(&db).1, []);
}

#[test]
fn blocks_are_in_one_cache_once_the_files_do_not_fit() {
    let db = open(|options| options.page_cache_bytes = SMALL);
    read_rows(&db, 0..150);
    let (_, evicted) = take_ranges(&db);
    assert!(evicted.len() >= 128, "blocks that fill free space leave the page cache");
    assert_eq!(read_rows(&db, 0..150), 0);

    read_rows(&db, 150..500);
    take_ranges(&db);
    read_rows(&db, 500..ROWS);
    assert!(take_ranges(&db).1.len() <= 128, "blocks that are read once stay there");

    let hot_rows = 1000..1010;
    for _ in 0..300 {
        read_rows(&db, hot_rows.clone());
    }
    assert_eq!(read_rows(&db, hot_rows), 0, "frequently read blocks are promoted");
}

#[test]
fn scans_and_compactions_read_ahead() {
    let db = open(|_| {});
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    read(db.engine(), &ReadCommand::new(TABLE, all, db.now()), Paging::NONE).unwrap();
    let (loaded, _) = take_ranges(&db);
    assert!(total_bytes(&loaded[..1]) <= 32 << 10, "a short scan loads little");
    assert!(total_bytes(&loaded[loaded.len() - 1..]) >= 512 << 10);

    let db = open(|_| {});
    db.compact().unwrap();
    let (loaded, _) = take_ranges(&db);
    assert!(loaded.len() < 64, "{} requests", loaded.len());
    assert!(
        loaded.windows(2).all(|pair| pair[1].start <= pair[0].end),
        "a block is left out: {loaded:?}"
    );
    assert!(loaded.last().unwrap().end >= TABLE_BYTES);
}

#[test]
fn scans_read_large_values_ahead() {
    let db = open_with_format(true, |_| {});
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    read(db.engine(), &ReadCommand::new(TABLE, all, db.now()), Paging::NONE).unwrap();
    let (loaded, _) = take_ranges(&db);
    assert!(loaded.iter().any(|range| range.end - range.start >= 512 << 10));
}

#[test]
fn large_compaction_leaves_neither_input_nor_output_in_the_page_cache() {
    for splits_blocks in [false, true] {
        let db = open_with_format(splits_blocks, |options| options.page_cache_bytes = SMALL);
        db.compact().unwrap();
        let (_, evicted) = take_ranges(&db);
        let (input, output): (Vec<_>, Vec<_>) =
            evicted.into_iter().partition(|range| range.end.is_multiple_of(256 << 10));
        assert!(input.iter().all(|range| range.start >= 3 << 20));
        assert!(input.last().unwrap().end >= TABLE_BYTES - (512 << 10), "{input:?}");
        assert_eq!(output[0].start, SMALL / 8);
        assert!(total_bytes(&output) >= TABLE_BYTES - SMALL / 8);
    }
}

#[test]
fn block_cache_grows_by_its_filters_and_indexes() {
    let db = open(|options| {
        options.block_cache_bytes = 128 << 10;
        options.block_cache_growth_bytes = 1 << 20;
    });
    read_rows(&db, 0..ROWS);
    let cache = db.engine().block_cache();
    let usage = cache.usage();
    let metadata_bytes = usage.filter_bytes + usage.index_bytes;
    assert!(metadata_bytes > 32 << 10, "{usage:?}");
    let growth = cache.capacity_bytes() - (128 << 10);
    assert!(growth.abs_diff(metadata_bytes) <= 8 << 10, "{growth} for {usage:?}");
}
