//! Vector indexes: their results, memory, reads and corruption.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::PathBuf;

use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::index::{IndexKind, IndexOptions, Similarity};
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionBound, PartitionKey, RowBuilder, Token, position,
};
use helenus_storage::read::{Cursor, IndexLookup, RankBy, Ranking, ReadStatus};
use helenus_storage::{Budget, ErrorKind, JobKind, Options, Partitions, ReadCommand, TableOptions};

use crate::collect::{Collector, Paging, read};
use crate::filter::{Target, TestFilter};
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::legacy;
use crate::ops::WIDE;

const ROWS: u32 = 2400;
const LIMIT: usize = 10;
const NUMBER: Target = Target::Column(3);
const VECTOR: Target = Target::Column(6);
const SMALL_STEPS: Paging = Paging { budget_units: 20, ..Paging::NONE };

/// A table in one SSTable, whose row `n` has the token `n` and the number `n % 100`.
struct Fixture {
    db: TestDb,
    similarity: Similarity,
    vectors: Vec<Option<Vec<f32>>>,
}

#[derive(Clone, Copy, Debug)]
enum Scope {
    All,
    /// The rows with tokens in this inclusive range.
    Tokens(u32, u32),
    /// The rows with a number up to this one.
    Numbers(u32),
}

/// Returns a vector near one of 20 centers.
fn vector(seed: u32, dimension: usize) -> Vec<f32> {
    let random = SeededRandom::new(1000 + u64::from(seed));
    let uniform = |random: &SeededRandom| random.below(1 << 20) as f32 / (1 << 19) as f32 - 1.0;
    let center = SeededRandom::new(random.below(20));
    (0..dimension).map(|_| uniform(&center) + 0.5 * uniform(&random)).collect()
}

fn vectors(rows: u32, dimension: usize) -> Vec<Option<Vec<f32>>> {
    (0..rows).map(|row| Some(vector(row, dimension))).collect()
}

impl Fixture {
    fn unopened(vectors: Vec<Option<Vec<f32>>>, similarity: Similarity) -> Fixture {
        let options = Options {
            segment_bytes: 1 << 20,
            log_bytes_max: 64 << 20,
            memtable_bytes_max: 64 << 20,
            memtable_total_bytes_max: 256 << 20,
            sstable_bytes_target: 1 << 30,
            sstable_bytes_min: 1 << 30,
            block_cache_bytes: 0,
            ..small_options()
        };
        let dimension = vectors.iter().flatten().next().unwrap().len();
        let kind = IndexKind::Vectors { dimension, similarity };
        let indexes = vec![IndexOptions { kind, ..VECTOR.index() }, NUMBER.index()];
        let table = TableOptions { indexes, ..TableOptions::default() };
        let db = TestDb::new(1, options, &[(WIDE, table)]);
        db.disk.set_cache_miss_probability(1.0);
        Fixture { db, similarity, vectors }
    }

    fn new(vectors: Vec<Option<Vec<f32>>>, similarity: Similarity) -> Fixture {
        Fixture::with_keys(vectors, similarity, 4)
    }

    /// Creates the table with partition keys of `size` bytes.
    fn with_keys(vectors: Vec<Option<Vec<f32>>>, similarity: Similarity, size: usize) -> Fixture {
        let Fixture { mut db, vectors, .. } = Fixture::unopened(vectors, similarity);
        db.open().unwrap();
        for (row, vector) in (0_u32..).zip(&vectors) {
            let number = (row % 100).to_be_bytes();
            let bytes: Vec<u8> = vector.iter().flatten().flat_map(|x| x.to_be_bytes()).collect();
            let mut builder = RowBuilder::new();
            builder.cell(Cell::live(ColumnId(NUMBER.id().0 as u32), 1, &number));
            if vector.is_some() {
                builder.cell(Cell::live(ColumnId(VECTOR.id().0 as u32), 1, &bytes));
            }
            let token = Token(row.into());
            let key = PartitionKey { token, key: row.to_be_bytes().repeat(size / 4).into() };
            let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
            mutation.table(WIDE).row(&position::row(&[0x30, 0, 0]), &builder.finish().unwrap());
            db.write(&[&mutation.finish().unwrap()]).unwrap();
        }
        db.flush().unwrap();
        Fixture { db, similarity, vectors }
    }

    fn command(&self, query: &[f32], scope: Scope) -> ReadCommand {
        let mut filter = TestFilter::default();
        let mut partitions =
            Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        match scope {
            Scope::All => {}
            Scope::Tokens(first, last) => {
                let start = PartitionBound::Before(Token(first.into()));
                let end = PartitionBound::After(Token(last.into()));
                partitions = Partitions::Range { start, end };
            }
            Scope::Numbers(last) => {
                let last = Some(last.to_be_bytes().to_vec());
                let lookup = IndexLookup::range(NUMBER.id(), vec![0; 4], last);
                filter = filter.and(NUMBER, lookup);
            }
        }
        let vector = query.to_vec();
        let order = RankBy::Vector(vector);
        filter.ranking =
            Some(Ranking { index: VECTOR.id(), order, limit: LIMIT, tokens: Vec::new() });
        filter.restrict(ReadCommand::new(WIDE, partitions, self.db.now()))
    }

    /// Returns the nearest rows according to the index, ascending.
    fn search(&self, query: &[f32], scope: Scope, paging: Paging) -> Vec<u32> {
        let found = read(self.db.engine(), &self.command(query, scope), paging).unwrap();
        found.iter().map(|partition| partition.key.token.0 as u32).collect()
    }

    /// Returns how many of `found` are among the nearest rows.
    fn count_correct(&self, query: &[f32], scope: Scope, found: &[u32]) -> usize {
        let is_in_scope = |row: &u32| match scope {
            Scope::All => true,
            Scope::Tokens(first, last) => (first..=last).contains(row),
            Scope::Numbers(last) => row % 100 <= last,
        };
        let score =
            |row: u32| Some(self.similarity.score(query, self.vectors[row as usize].as_deref()?));
        assert!(found.len() == LIMIT && found.iter().all(is_in_scope), "{scope:?} {found:?}");
        let rows = (0..self.vectors.len() as u32).filter(is_in_scope);
        let mut scores: Vec<f32> = rows.filter_map(score).collect();
        scores.sort_by(|a, b| b.total_cmp(a));
        found.iter().filter(|row| score(**row).unwrap() >= scores[LIMIT - 1]).count()
    }

    fn heap_bytes(&self) -> u64 {
        self.db.engine().index_status(WIDE, VECTOR.id()).unwrap().heap_bytes
    }

    fn index_file(&self) -> (PathBuf, u64) {
        let mut files = self.db.files();
        files.retain(|(path, _)| path.parent().unwrap().ends_with("index"));
        assert_eq!(files.len(), 1);
        files.remove(0)
    }
}

#[test]
fn recorded_table_is_searched_before_and_after_its_index_is_rebuilt() {
    // Vectors of 40 dimensions are quantized.
    for (recording, dimension, similarity) in [
        (legacy::COSINE_40, 40, Similarity::Cosine),
        (legacy::DOT_PRODUCT_8, 8, Similarity::DotProduct),
    ] {
        let mut fixture = Fixture::unopened(vectors(ROWS, dimension), similarity);
        legacy::install(&mut fixture.db, recording);
        fixture.db.open().unwrap();
        let scopes = [
            Scope::All,
            Scope::Tokens(300, ROWS),
            Scope::Tokens(700, 900),
            Scope::Numbers(5),
            Scope::Numbers(60),
        ];
        let queries: Vec<_> =
            (ROWS..ROWS + 20).map(|seed| vector(seed, dimension)).zip(scopes.repeat(4)).collect();
        let search_all = |fixture: &Fixture, paging| -> Vec<Vec<u32>> {
            queries.iter().map(|(query, scope)| fixture.search(query, *scope, paging)).collect()
        };
        let count_correct = |found: &[Vec<u32>]| -> usize {
            let results = queries.iter().zip(found);
            results.map(|((query, scope), rows)| fixture.count_correct(query, *scope, rows)).sum()
        };
        let engine = fixture.db.engine();
        assert_eq!(count_correct(&search_all(&fixture, Paging::NONE)), LIMIT * queries.len());
        assert_eq!(engine.metrics().vector_searches_exhaustive.get(), queries.len() as u64);

        fixture.db.run_jobs(JobKind::IndexBuild).unwrap();
        assert!(fixture.heap_bytes() < 2000, "{}", fixture.heap_bytes());
        let found = search_all(&fixture, Paging::NONE);
        assert!(count_correct(&found) * 100 >= 97 * LIMIT * queries.len());
        fixture.db.disk.set_cache_miss_probability(0.5);
        assert_eq!(search_all(&fixture, SMALL_STEPS), found);
        assert_eq!(engine.metrics().vector_searches_exhaustive.get(), queries.len() as u64);
        assert_eq!(engine.metrics().index_files_corrupt.get(), 0);
        engine.integrity().verify(WIDE).unwrap();
        fixture.db.run_jobs(JobKind::Verification).unwrap();
        assert_eq!(engine.integrity().corrupt_index_files(WIDE), Vec::<String>::new());
    }
}

#[test]
fn duplicates_and_rows_without_a_score_or_vector_are_handled() {
    let mut vectors = vectors(ROWS, 4);
    for (row, vector) in vectors.iter_mut().enumerate() {
        match row % 20 {
            0..4 => *vector = Some(vec![1.0; 4]),
            4 => *vector = Some(vec![0.0; 4]),
            5 => *vector = None,
            _ => {}
        }
    }
    let fixture = Fixture::new(vectors, Similarity::Cosine);
    for query in [vec![1.0; 4], vector(ROWS, 4)] {
        for scope in
            [Scope::All, Scope::Tokens(300, ROWS), Scope::Tokens(20, 30), Scope::Numbers(5)]
        {
            let found = fixture.search(&query, scope, SMALL_STEPS);
            assert_eq!(fixture.count_correct(&query, scope, &found), LIMIT, "{scope:?}");
        }
    }
}

#[test]
fn opening_reads_little_of_the_index_and_a_repeated_search_nothing() {
    let point = |seed| [vector(seed, 2), vec![0.0; 30]].concat();
    let mut costs = Vec::new();
    for rows in [100, ROWS] {
        let points = (0..rows).map(|row| Some(point(row))).collect();
        let mut fixture = Fixture::new(points, Similarity::Euclidean);
        fixture.db.options.block_cache_bytes = 8 << 20;
        fixture.db.close().unwrap();
        let io_ops = fixture.db.disk.io_ops();
        fixture.db.open().unwrap();
        costs.push((fixture.db.disk.io_ops() - io_ops, fixture.heap_bytes()));
        if rows < ROWS {
            continue;
        }
        let engine = fixture.db.engine();
        let query = point(ROWS);
        fixture.search(&query, Scope::All, Paging::NONE);
        let fetched = engine.metrics().blocks_fetched.get();
        fixture.search(&query, Scope::All, Paging::NONE);
        assert_eq!(engine.metrics().blocks_fetched.get(), fetched);
    }
    assert!(costs[1].0 <= costs[0].0 + 2 && costs[1].1 <= costs[0].1 + 100, "{costs:?}");
}

#[test]
fn inverted_file_built_in_little_memory_serves_every_filter_without_a_scan() {
    for (dimension, similarity) in [(40, Similarity::Cosine), (8, Similarity::DotProduct)] {
        let mut fixture = Fixture::new(vectors(2 * ROWS, dimension), similarity);
        // The terms need several segments, and the vectors a temporary file and several passes.
        fixture.db.options.index_segment_bytes = 64 << 10;
        fixture.db.crash_and_reopen();
        fixture.db.engine().rebuild_indexes(WIDE).unwrap();
        fixture.db.run_jobs(JobKind::IndexBuild).unwrap();
        fixture.index_file();
        assert!(
            !fixture.db.files().iter().any(|(path, _)| path.to_str().unwrap().contains("spill"))
        );
        let numbers = [0, 1, 5, 20, 60, 99].map(Scope::Numbers);
        let scopes = [&numbers[..], &[Scope::All, Scope::Tokens(700, 3000)]].concat();
        let mut correct = 0;
        for (seed, scope) in (2 * ROWS..).zip(scopes.repeat(3)) {
            let query = vector(seed, dimension);
            let found = fixture.search(&query, scope, SMALL_STEPS);
            correct += fixture.count_correct(&query, scope, &found);
        }
        assert!(correct * 100 >= 97 * LIMIT * 3 * scopes.len(), "{correct}");
        assert_eq!(fixture.db.engine().metrics().vector_searches_exhaustive.get(), 0);
    }
}

/// Returns a table with an inverted file, in an engine whose searches may hold `bytes`.
fn with_search_memory(bytes: usize) -> Fixture {
    let mut fixture = Fixture::new(vectors(ROWS, 8), Similarity::Cosine);
    fixture.db.options.search_memory_bytes_min = bytes;
    fixture.db.crash_and_reopen();
    fixture
}

#[test]
fn suspended_searches_share_a_memory_limit() {
    const LIMIT_BYTES: usize = 16 << 10;
    let fixture = with_search_memory(LIMIT_BYTES);
    let engine = fixture.db.engine();
    let query = vector(ROWS, 8);
    let command = fixture.command(&query, Scope::Numbers(60));
    let suspend = || -> helenus_storage::Result<Cursor> {
        let mut cursor = Cursor::new(&command);
        for _ in 0..10 {
            let sink = &mut Collector::default();
            match engine.read(&command, &mut cursor, sink, &mut Budget::new(1))? {
                ReadStatus::NeedsBlocks(blocks) => engine.fetch(blocks, &mut cursor)?,
                status => assert!(matches!(status, ReadStatus::Yield)),
            }
        }
        Ok(cursor)
    };
    // Each holds more than one bit per row.
    let attempts: Vec<_> = (0..LIMIT_BYTES * 8 / ROWS as usize).map(|_| suspend()).collect();
    assert!(attempts[0].is_ok() && attempts[1].is_ok());
    let error = attempts.last().unwrap().as_ref().err();
    assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::Overloaded));

    drop(attempts);
    let found = fixture.search(&query, Scope::Numbers(60), SMALL_STEPS);
    assert!(fixture.count_correct(&query, Scope::Numbers(60), &found) >= LIMIT - 1);
    assert_eq!(engine.metrics().vector_searches_exhaustive.get(), 0);
}

#[test]
fn search_that_exceeds_the_memory_limit_alone_scores_all_rows() {
    let fixture = with_search_memory(ROWS as usize / 8);
    let query = vector(ROWS, 8);
    let found = fixture.search(&query, Scope::Numbers(60), SMALL_STEPS);
    assert_eq!(fixture.count_correct(&query, Scope::Numbers(60), &found), LIMIT);
    assert_eq!(fixture.db.engine().metrics().vector_searches_exhaustive.get(), 1);
}

#[test]
fn long_keys_count_towards_the_memory_limit() {
    for (key_bytes, scans) in [(4, 0), (4 << 10, 1)] {
        let mut fixture = Fixture::with_keys(vectors(100, 8), Similarity::Cosine, key_bytes);
        fixture.db.options.search_memory_bytes_min = 32 << 10;
        fixture.db.crash_and_reopen();
        let query = vector(ROWS, 8);
        let found = fixture.search(&query, Scope::All, SMALL_STEPS);
        assert_eq!(fixture.count_correct(&query, Scope::All, &found), LIMIT);
        assert_eq!(fixture.db.engine().metrics().vector_searches_exhaustive.get(), scans);
    }
}

#[test]
fn equal_scores_are_resolved_in_key_order() {
    let fixture = Fixture::new(vec![Some(vector(0, 8)); 40], Similarity::Cosine);
    for paging in [Paging::NONE, SMALL_STEPS] {
        let found = fixture.search(&vector(1, 8), Scope::Tokens(5, 40), paging);
        assert_eq!(found, Vec::from_iter(5..15));
    }
}

#[test]
fn corrupt_page_loses_no_neighbor_and_is_rebuilt() {
    let fixture = Fixture::new(vectors(ROWS, 4), Similarity::Euclidean);
    let query = vector(ROWS, 4);
    for (failures, scope) in (1..).zip([Scope::All, Scope::Tokens(700, 900), Scope::Numbers(60)]) {
        // Key blocks and terms precede the pages. The root and the catalog follow them.
        let (path, len) = fixture.index_file();
        let zeros = vec![0; len as usize / 2];
        fixture.db.disk.open_write(&path).unwrap().write_all_at(len / 4, &zeros).unwrap();
        let found = fixture.search(&query, scope, SMALL_STEPS);
        assert_eq!(fixture.count_correct(&query, scope, &found), LIMIT, "{scope:?}");
        while let Err(error) = fixture.db.run_jobs(JobKind::IndexBuild) {
            assert_eq!(error.kind(), ErrorKind::Corrupt);
        }
        let engine = fixture.db.engine();
        assert_eq!(engine.metrics().index_files_corrupt.get(), failures);
        assert!(engine.index_status(WIDE, VECTOR.id()).unwrap().is_built());
        assert_eq!(engine.integrity().corrupt_sstables(), []);
    }
}
