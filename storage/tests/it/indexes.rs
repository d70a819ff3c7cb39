//! Index behavior at sizes that the model test does not reach: many key blocks and segments,
//! bitmaps, corrupt files and vector search.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::PathBuf;

use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::index::{IndexKind, IndexOptions, Similarity};
use helenus_storage::model::{
    Cell, ColumnId, Deletion, MutationBuilder, PartitionBound, PartitionKey, PositionRange,
    RowBuilder, Slice, Token, position,
};
use helenus_storage::read::{Cursor, IndexLookup, RankBy, Ranking, ReadStatus};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead};
use helenus_storage::{Budget, ErrorKind, JobKind, Options, Partitions, ReadCommand, TableOptions};

use crate::collect::{Collector, Paging, ResultPartition, read};
use crate::filter::{Target, TestFilter};
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::legacy;
use crate::ops::WIDE;

const ROWS: u32 = 3000;
const ROWS_PER_PARTITION: u32 = 3;
const NUMBER: Target = Target::Column(3);
const GROUP: Target = Target::Column(4);
const VECTOR: Target = Target::Column(6);
const SLOW_PAGING: Paging = Paging { page_size: 7, budget_units: 20, fresh_cursors: true };

fn open(indexes: Vec<IndexOptions>) -> TestDb {
    let mut db = new_db(indexes);
    db.open().unwrap();
    db
}

/// Opens an engine whose files release 0.9.0 has written.
fn open_recorded(indexes: Vec<IndexOptions>, recording: &[u8]) -> TestDb {
    let mut db = new_db(indexes);
    legacy::install(&mut db, recording);
    db.open().unwrap();
    db
}

fn new_db(indexes: Vec<IndexOptions>) -> TestDb {
    let options = Options {
        segment_bytes: 1 << 20,
        log_bytes_max: 8 << 20,
        memtable_bytes_max: 8 << 20,
        memtable_total_bytes_max: 32 << 20,
        index_segment_bytes: 32 << 10,
        block_cache_bytes: 0,
        ..small_options()
    };
    let db = TestDb::new(1, options, &[(WIDE, TableOptions { indexes, ..Default::default() })]);
    db.disk.set_cache_miss_probability(0.5);
    db
}

/// Sets one column of a row, or deletes the row.
fn write(db: &TestDb, row: u32, timestamp: i64, cell: Option<(Target, &[u8])>) {
    let partition = row / ROWS_PER_PARTITION;
    let token = Token(i64::from(partition).wrapping_mul(0x2545_f491_4f6c_dd1d));
    let key = PartitionKey { token, key: Slice::copy(&partition.to_be_bytes()) };
    let mut builder = RowBuilder::new();
    match cell {
        Some((target, value)) => {
            builder.cell(Cell::live(ColumnId(target.id().0 as u32), timestamp, value))
        }
        None => builder.deletion(Deletion::new(timestamp, db.now())),
    };
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    let clustering = [0x30, (row % ROWS_PER_PARTITION) as u8, 0];
    mutation.table(WIDE).row(&position::row(&clustering), &builder.finish().unwrap());
    db.write(&[&mutation.finish().unwrap()]).unwrap();
}

/// Writes each column of every row to a different SSTable.
fn load(db: &TestDb) {
    (0..ROWS).for_each(|row| write(db, row, 1, Some((NUMBER, &row.to_be_bytes()))));
    db.flush().unwrap();
    (0..ROWS).for_each(|row| write(db, row, 1, Some((GROUP, &(row % 10).to_be_bytes()))));
    db.flush().unwrap();
}

fn between(filter: TestFilter, target: Target, first: u32, last: u32) -> TestFilter {
    let (first, last) = (first.to_be_bytes().to_vec(), Some(last.to_be_bytes().to_vec()));
    filter.and(target, IndexLookup::range(target.id(), first, last))
}

fn query(db: &TestDb, filter: &TestFilter) -> Vec<ResultPartition> {
    read(db.engine(), &filtered_scan(db, filter), SLOW_PAGING).unwrap()
}

fn row_numbers(partitions: Vec<ResultPartition>) -> Vec<u32> {
    let mut rows = Vec::new();
    for ResultPartition { key, rows: partition_rows, .. } in partitions {
        let first = u32::from_be_bytes(key.key[..].try_into().unwrap()) * ROWS_PER_PARTITION;
        rows.extend(partition_rows.iter().map(|(position, _)| first + u32::from(position[1])));
    }
    rows.sort_unstable();
    rows
}

/// Returns a filter on both columns, and the rows that match it.
fn intersection() -> (TestFilter, Vec<u32>) {
    let filter = between(between(TestFilter::default(), NUMBER, 500, 1499), GROUP, 7, 7);
    (filter, (507..1500).step_by(10).collect())
}

/// Asserts that a search finds the [`intersection`], and hardly any other candidate.
fn assert_intersection(db: &TestDb) {
    let (filter, expected) = intersection();
    assert_eq!(row_numbers(filter.apply(query(db, &filter))), expected);
    let candidates =
        row_numbers(read(db.engine(), &filtered_scan(db, &filter), Paging::NONE).unwrap());
    // The range may guess once for every 32 of its 1,000 terms.
    assert!(candidates.len() <= expected.len() + 1000 / 32, "{candidates:?}");
}

fn index_files(db: &TestDb) -> Vec<(PathBuf, u64)> {
    db.files().into_iter().filter(|(path, _)| path.parent().unwrap().ends_with("index")).collect()
}

#[test]
fn search_reads_only_rows_in_the_intersection() {
    // It holds the rows of `load`.
    let db = open_recorded(vec![NUMBER.index(), GROUP.index()], legacy::TERMS);
    let (filter, expected) = intersection();
    assert_eq!(row_numbers(filter.apply(query(&db, &filter))), expected);
    let scanned = db.engine().metrics().index_sstables_scanned.get();
    assert!(scanned > 0, "the recorded index files have an outdated layout");
    db.run_jobs(JobKind::IndexBuild).unwrap();
    assert_intersection(&db);
    db.compact().unwrap();
    assert_intersection(&db);
    let sstables = db.engine().index_status(WIDE, NUMBER.id()).unwrap().sstables;
    assert_eq!(index_files(&db).len(), sstables);
    assert_eq!(db.engine().metrics().index_sstables_scanned.get(), scanned);
}

/// Returns a table of `rows` rows in one index segment or memtable, in which each group has 20.
fn load_groups(rows: u32, is_flushed: bool) -> TestDb {
    let mut db = new_db(vec![NUMBER.index(), GROUP.index()]);
    db.options.index_segment_bytes = 8 << 20;
    db.options.memtable_bytes_max = 24 << 20;
    db.options.memtable_total_bytes_max = 96 << 20;
    db.options.sstable_bytes_target = 8 << 20;
    db.options.sstable_bytes_min = 8 << 20;
    db.open().unwrap();
    for row in 0..rows {
        write(&db, row, 1, Some((NUMBER, &row.to_be_bytes())));
        write(&db, row, 1, Some((GROUP, &(row % (rows / 20)).to_be_bytes())));
    }
    if is_flushed {
        db.flush().unwrap();
    }
    db
}

fn filtered_scan(db: &TestDb, filter: &TestFilter) -> ReadCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    filter.restrict(ReadCommand::new(WIDE, all, db.now()))
}

/// Returns the work of reading the first `limit` candidates.
fn work_of(db: &TestDb, filter: &TestFilter, limit: usize) -> u64 {
    const UNITS: u64 = u32::MAX as u64;
    let command = filtered_scan(db, filter);
    let mut cursor = Cursor::new(&command);
    let mut collector = Collector::default();
    collector.begin_page(limit);
    let mut budget = Budget::new(UNITS);
    while let ReadStatus::NeedsBlocks(blocks) =
        db.engine().read(&command, &mut cursor, &mut collector, &mut budget).unwrap()
    {
        db.engine().fetch(blocks, &mut cursor).unwrap();
    }
    assert!(!filter.apply(collector.partitions).is_empty());
    UNITS - budget.units
}

#[test]
fn wide_range_costs_what_it_returns() {
    for is_flushed in [true, false] {
        let db = load_groups(20_000, is_flushed);
        // Reading a term takes one unit of work, and this range has 10,000.
        let half = between(TestFilter::default(), NUMBER, 10_000, 20_000);
        let half_of_group = between(half.clone(), GROUP, 7, 7);
        // The first query of a memtable builds its indexes.
        work_of(&db, &half_of_group, usize::MAX);
        for (filter, limit, work_max) in [(&half, 10, 600), (&half_of_group, usize::MAX, 1_200)] {
            let work = work_of(&db, filter, limit);
            assert!(work < work_max, "{work} units for {filter:?}, flushed: {is_flushed}");
        }
    }
}

#[test]
fn guesses_leave_a_page_enough_work_to_find_rare_matches() {
    let db = load_groups(6_000, true);
    // A large row takes more of the page's work.
    for row in 0..6_000 {
        write(&db, row, 1, Some((Target::Column(5), &[0; 2_000])));
    }
    // Every term must be read, and one matches.
    let infix = 5_000_u32.to_be_bytes().to_vec();
    let lookup = IndexLookup { infix, ..IndexLookup::range(NUMBER.id(), Vec::new(), None) };
    let command = filtered_scan(&db, &TestFilter::default().and(NUMBER, lookup));
    let mut read =
        ReplicaRead::new(ReplicaCommand { work_max: 500, ..ReplicaCommand::new(command) });
    while let ReadStatus::NeedsBlocks(blocks) =
        db.engine().read_replica(&mut read, &mut Budget::new(u64::MAX)).unwrap()
    {
        db.engine().fetch_replica(blocks, &mut read).unwrap();
    }
    assert!(read.page().is_some());
    assert_eq!(read.stopped_at(), None);
}

#[test]
fn range_tombstone_is_not_counted_per_candidate() {
    let db = open(vec![NUMBER.index()]);
    (0..ROWS_PER_PARTITION).for_each(|row| write(&db, row, 1, Some((NUMBER, &[0; 4]))));
    let key = PartitionKey { token: Token(0), key: Slice::copy(&[0; 4]) };
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    mutation.table(WIDE).range_tombstone(&PositionRange::full(), Deletion::new(2, db.now()));
    db.write(&[&mutation.finish().unwrap()]).unwrap();
    let command =
        ReadCommand { tombstones_max: 2, ..ReadCommand::new(WIDE, Partitions::Single(key), 0) };
    let command = between(TestFilter::default(), NUMBER, 0, 0).restrict(command);
    assert_eq!(read(db.engine(), &command, Paging::NONE).unwrap(), []);
}

#[test]
fn range_within_a_partition_uses_the_index_only_if_partitions_are_large() {
    for (value_bytes, searches) in [(4, 0), (400 << 10, 1)] {
        let db = open(vec![NUMBER.index()]);
        for row in 0..ROWS_PER_PARTITION {
            write(&db, row, 1, Some((NUMBER, &row.to_be_bytes())));
            write(&db, row, 1, Some((GROUP, &vec![0; value_bytes])));
        }
        db.flush().unwrap();
        let key = PartitionKey { token: Token(0), key: Slice::copy(&[0; 4]) };
        let filter = between(TestFilter::default(), NUMBER, 1, 2);
        let command = filter.restrict(ReadCommand::new(WIDE, Partitions::Single(key), 0));
        let found = read(db.engine(), &command, Paging::NONE).unwrap();
        assert_eq!(row_numbers(filter.apply(found)), [1, 2]);
        assert_eq!(db.engine().metrics().index_searches.get(), searches);
    }
}

#[test]
fn new_index_is_built_in_the_background_and_dropped_index_is_deleted() {
    let mut db = open(Vec::new());
    load(&db);
    let (filter, expected) = intersection();
    db.tables[0].2.indexes = vec![NUMBER.index(), GROUP.index()];
    db.engine().alter_table(WIDE, db.tables[0].2.clone()).unwrap();
    let mut job = db.engine().next_job(JobKind::IndexBuild).unwrap();
    job.step(&mut Budget::new(500)).unwrap();
    let status = db.engine().index_status(WIDE, NUMBER.id()).unwrap();
    assert!(!status.is_built() && status.data_bytes_indexed > 0, "{status:?}");
    assert_eq!(row_numbers(filter.apply(query(&db, &filter))), expected);

    db.disk.crash_process();
    drop(job);
    db.drop_engine();
    db.open().unwrap();
    assert_eq!(index_files(&db), []);
    db.run_jobs(JobKind::IndexBuild).unwrap();
    db.crash_and_reopen();
    assert!(db.engine().index_status(WIDE, NUMBER.id()).unwrap().is_built());
    assert_eq!(row_numbers(filter.apply(query(&db, &filter))), expected);

    db.engine().alter_table(WIDE, TableOptions::default()).unwrap();
    db.run_jobs(JobKind::IndexBuild).unwrap();
    assert_eq!(index_files(&db), []);
}

#[test]
fn corrupt_index_file_is_bypassed_and_rebuilt() {
    let db = open(vec![NUMBER.index(), GROUP.index()]);
    load(&db);
    for (path, len) in index_files(&db) {
        let zeros = vec![0; len as usize / 2];
        db.disk.open_write(&path).unwrap().write_all_at(len / 4, &zeros).unwrap();
    }
    let (filter, expected) = intersection();
    assert_eq!(row_numbers(filter.apply(query(&db, &filter))), expected);
    assert_eq!(db.engine().integrity().corrupt_sstables(), []);
    while let Err(error) = db.run_jobs(JobKind::IndexBuild) {
        assert_eq!(error.kind(), ErrorKind::Corrupt);
    }
    assert_eq!(db.engine().metrics().index_files_corrupt.get(), 2);
    assert_intersection(&db);
}

#[test]
fn vector_search_returns_nearest_live_matching_rows() {
    const LIMIT: usize = 5;
    let similarity = Similarity::Euclidean;
    let kind = IndexKind::Vectors { dimension: 3, similarity };
    let indexes = vec![IndexOptions { kind, ..VECTOR.index() }, NUMBER.index(), GROUP.index()];
    // It holds the rows of `load` and the vectors of timestamp 2.
    let mut db = open_recorded(indexes, legacy::TERMS_AND_VECTORS);
    db.run_jobs(JobKind::IndexBuild).unwrap();
    let random = SeededRandom::new(1);
    let random_vector = || [(); 3].map(|()| random.below(10_000) as f32 / 10_000.0);
    let mut model: BTreeMap<u32, [f32; 3]> = BTreeMap::new();
    for (timestamp, step) in [(2, 2), (3, 6), (4, 10)] {
        db.flush().unwrap();
        for row in (0..ROWS).step_by(step) {
            let vector = random_vector();
            if timestamp > 2 {
                write(
                    &db,
                    row,
                    timestamp,
                    Some((VECTOR, vector.map(f32::to_be_bytes).as_flattened())),
                );
            }
            model.insert(row, vector);
        }
    }
    for row in (0..ROWS).step_by(14) {
        write(&db, row, 5, None);
        model.remove(&row);
    }
    for round in 0..30 {
        match round {
            10 => db.crash_and_reopen(),
            20 => db.flush().and_then(|()| db.compact()).unwrap(),
            _ => {}
        }
        // No filter, one that is applied to the neighbors, and one whose rows are all scored.
        let last = [ROWS, ROWS / 3, 100][round % 3];
        let mut filter = TestFilter::default();
        if last < ROWS {
            filter = between(filter, NUMBER, 0, last);
        }
        let vector = random_vector().to_vec();
        let mut expected: Vec<u32> = model.range(..=last).map(|(row, _)| *row).collect();
        let score = |row: &u32| similarity.score(&vector, &model[row]);
        expected.sort_by(|a, b| score(b).total_cmp(&score(a)));
        expected.truncate(LIMIT);
        expected.sort_unstable();
        let order = RankBy::Vector(vector);
        filter.ranking =
            Some(Ranking { index: VECTOR.id(), order, limit: LIMIT, tokens: Vec::new() });
        assert_eq!(row_numbers(query(&db, &filter)), expected, "round {round}");
    }
    let metrics = db.engine().metrics();
    assert!(metrics.vector_searches_exhaustive.get() * 2 < metrics.vector_searches.get());
}
