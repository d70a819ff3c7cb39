//! A read opens an SSTable only when it reaches the file's rows, with unchanged results.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{
    Cell, ColumnId, ColumnSet, Deletion, PartitionBound, PositionRange, RowBuilder, Slice,
};
use helenus_storage::options::InjectedFault;
use helenus_storage::read::{Cursor, ReadStatus};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead, digest};
use helenus_storage::{BlockLayout, Budget, Options, Partitions, ReadCommand, TableOptions};

use crate::behaviors::{TABLE, delete, mutation, partition_read_command, position, put};
use crate::collect::{Collector, Paging, read};
use crate::harness::{TestDb, key, small_options};
use crate::model_test::panic_message;

const WINDOW_ROWS: u32 = 30;
const KEYS: u8 = 4;

/// Opens an engine that flushes only when it is told to, and must fetch every block that it reads.
fn open(seed: u64) -> TestDb {
    open_with(seed, Options { block_cache_bytes: 0, ..small_options() })
}

fn open_with(seed: u64, options: Options) -> TestDb {
    let options = Options {
        segment_bytes: 1 << 20,
        log_bytes_max: 8 << 20,
        memtable_bytes_max: 8 << 20,
        memtable_total_bytes_max: 32 << 20,
        ..options
    };
    let mut db = TestDb::new(seed, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    db.disk.set_cache_miss_probability(1.0);
    db
}

fn delete_partition(key_number: u8, timestamp: i64, now: i64) -> Vec<u8> {
    mutation(key_number, |mutation| {
        mutation.table(TABLE).partition_deletion(Deletion::new(timestamp, now));
    })
}

fn put_static(key_number: u8, timestamp: i64, bytes: usize) -> Vec<u8> {
    mutation(key_number, |mutation| {
        let mut static_row = RowBuilder::new();
        static_row.cell(Cell::live(ColumnId(2), timestamp, &vec![timestamp as u8; bytes]));
        mutation.table(TABLE).static_row(&static_row.finish().unwrap()).unwrap();
    })
}

/// Returns a time series of partition 0 with one file for each window. `extra` may add a mutation.
fn time_series(windows: u32, extra: impl Fn(u32, i64) -> Option<Vec<u8>>) -> TestDb {
    let db = open(1);
    for window in 0..windows {
        for row in window * WINDOW_ROWS..(window + 1) * WINDOW_ROWS {
            db.write(&[&put(0, row, 8, i64::from(row))]).unwrap();
        }
        // The file keeps its clustering range even if a deletion covers those rows.
        db.write(&[&put(4, window * WINDOW_ROWS, 8, 0)]).unwrap();
        if let Some(mutation) = extra(window, db.now()) {
            db.write(&[&mutation]).unwrap();
        }
        db.flush().unwrap();
    }
    db
}

/// Reads up to 20 rows after the row `after`. Returns their positions and the blocks fetched.
fn read_page(db: &TestDb, reversed: bool, after: Option<u32>) -> (Vec<Vec<u8>>, u64) {
    let command = ReadCommand { reversed, ..partition_read_command(db, 0) };
    let mut cursor = match after {
        None => Cursor::new(&command),
        Some(row) => Cursor::resume(key(0), Some(position(row).into())),
    };
    let mut collector = Collector::default();
    collector.begin_page(20);
    let engine = db.engine();
    let fetched_before = engine.metrics().blocks_fetched.get();
    while let ReadStatus::NeedsBlocks(blocks) =
        engine.read(&command, &mut cursor, &mut collector, &mut Budget::new(u64::MAX)).unwrap()
    {
        engine.fetch(blocks, &mut cursor).unwrap();
    }
    let rows = collector.partitions.into_iter().flat_map(|partition| partition.rows);
    let positions = rows.map(|(position, _)| position).collect();
    (positions, engine.metrics().blocks_fetched.get() - fetched_before)
}

fn positions(rows: impl Iterator<Item = u32>) -> Vec<Vec<u8>> {
    rows.map(position).collect()
}

#[test]
fn page_of_many_windows_reads_the_blocks_of_one() {
    let one = time_series(1, |_, _| None);
    let many = time_series(90, |_, _| None);
    let (middle, end) = (45 * WINDOW_ROWS, 90 * WINDOW_ROWS);
    let blocks = |reversed, after| read_page(&one, reversed, after).1;
    assert_eq!(read_page(&many, false, None), (positions(0..20), blocks(false, None)));
    assert_eq!(
        read_page(&many, true, None),
        (positions((end - 20..end).rev()), blocks(true, None))
    );
    assert_eq!(
        read_page(&many, false, Some(middle + 4)),
        (positions(middle + 5..middle + 25), blocks(false, Some(4)))
    );
    assert_eq!(
        read_page(&many, true, Some(middle + 25)),
        (positions((middle + 5..middle + 25).rev()), blocks(true, Some(25)))
    );
}

#[test]
fn deletion_of_another_partition_opens_only_its_own_window() {
    let (_, blocks_of_one) = read_page(&time_series(1, |_, _| None), true, None);
    let db = time_series(90, |window, now| (window == 3).then(|| delete_partition(2, 1, now)));
    let end = 90 * WINDOW_ROWS;
    let (rows, blocks) = read_page(&db, true, None);
    assert_eq!(rows, positions((end - 20..end).rev()));
    assert!(blocks <= 2 * blocks_of_one + 1, "{blocks} blocks, against {blocks_of_one}");
}

#[test]
fn deletions_and_static_rows_of_other_partitions_open_no_window() {
    let mut db = time_series(90, |window, now| {
        Some(if window % 2 == 0 { delete_partition(2, 1, now) } else { put_static(2, 1, 8) })
    });
    db.close().unwrap();
    db.options.block_cache_bytes = 1 << 20;
    db.open().unwrap();
    // This loads the filters.
    read_page(&db, true, Some(10));
    let skipped_before = db.engine().metrics().skipped_by_position.get();
    read_page(&db, true, Some(10));
    assert_eq!(db.engine().metrics().skipped_by_position.get() - skipped_before, 89);
    let end = 90 * WINDOW_ROWS;
    let (_, blocks_of_one) = read_page(&time_series(1, |_, _| None), true, None);
    let (rows, blocks) = read_page(&db, true, None);
    assert_eq!(rows, positions((end - 20..end).rev()));
    assert!(blocks <= blocks_of_one, "{blocks} blocks, against {blocks_of_one}");
}

#[test]
fn deletion_in_an_old_window_covers_the_latest_rows() {
    let end = 20 * WINDOW_ROWS;
    let timestamp = i64::from(end - 6);
    let delete_range = |now| {
        mutation(0, |mutation| {
            mutation
                .table(TABLE)
                .range_tombstone(&PositionRange::full(), Deletion::new(timestamp, now));
        })
    };
    let delete_all = |now| delete_partition(0, timestamp, now);
    for deletion in [&delete_range as &dyn Fn(i64) -> Vec<u8>, &delete_all] {
        let db = time_series(20, |window, now| (window == 3).then(|| deletion(now)));
        assert_eq!(read_page(&db, true, None).0, positions((end - 5..end).rev()));
        assert_eq!(read_page(&db, false, None).0, positions(end - 5..end));
    }
}

/// Returns the bound before or after a row.
fn random_bound(random: &SeededRandom, row: u32) -> Slice {
    let mut bound = position(row);
    bound.pop();
    bound.push(if random.next_bool(0.5) { 0x00 } else { 0xff });
    bound.into()
}

/// Returns a write to the rows from `first` on. Few are of the kinds that keep a file from waiting.
fn random_write(random: &SeededRandom, first: u32, rows: u32, now: i64) -> Vec<u8> {
    let key_number = random.below(u64::from(KEYS)) as u8;
    let row = || first + random.below(u64::from(rows)) as u32;
    let timestamp = 1 + random.below(40) as i64;
    match random.below(100) {
        0 => delete_partition(key_number, timestamp / 2, now),
        1 => put_static(key_number, timestamp, random_len(random)),
        2..15 => mutation(key_number, |mutation| {
            let start = row();
            let end = row().max(start + 1);
            let range = PositionRange::new(random_bound(random, start), random_bound(random, end));
            mutation.table(TABLE).range_tombstone(&range, Deletion::new(timestamp, now));
        }),
        15..25 => delete(key_number, row(), timestamp, now),
        25..50 => mutation(key_number, |mutation| {
            let mut update = RowBuilder::new();
            for column in (3..13).filter(|_| random.next_bool(0.3)).chain([13]) {
                let value = vec![random.below(3) as u8; random_len(random)];
                let ttl = random.below(2) as u32 * 100;
                let expiry = now + random.below(4) as i64 - 1;
                let cell = Cell::expiring(ColumnId(column), timestamp, ttl, expiry, &value);
                update.cell(if column == 12 { cell.with_path(b"element") } else { cell });
            }
            mutation.table(TABLE).row(&position(row()), &update.finish().unwrap());
        }),
        _ => put(key_number, row(), random_len(random), timestamp),
    }
}

/// Some values are large enough to be stored apart, or to be left out of a merge.
fn random_len(random: &SeededRandom) -> usize {
    random.below([20, 20, 20, 100, 100, 3000][random.below(6) as usize]) as usize
}

fn random_command(random: &SeededRandom, rows: u32, now: i64) -> ReadCommand {
    let first = random.below(u64::from(KEYS)) as u8;
    let partitions = match random.below(6) {
        0 | 1 => Partitions::Many((first..KEYS).map(key).collect()),
        2 => Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max },
        _ => Partitions::Single(key(first)),
    };
    let mut command = ReadCommand::new(TABLE, partitions, now);
    command.reversed = random.next_bool(0.5);
    if random.next_bool(0.6) {
        command.columns = ColumnSet::new((1..14).filter(|_| random.next_bool(0.3)).map(ColumnId));
    }
    let bound = |_| random_bound(random, random.below(u64::from(rows)) as u32);
    let mut bounds: Vec<Slice> = (0..2 * random.below(4)).map(bound).collect();
    bounds.sort_unstable();
    bounds.dedup();
    if bounds.len() >= 2 {
        let slice = |[start, end]: &[Slice; 2]| PositionRange::new(start.clone(), end.clone());
        command.slices = bounds.as_chunks().0.iter().map(slice).collect();
    }
    command
}

pub(crate) fn replica_page(
    db: &TestDb,
    command: &ReplicaCommand,
    budget_units: u64,
) -> ReplicaRead {
    let mut read = ReplicaRead::new(command.clone());
    loop {
        match db.engine().read_replica(&mut read, &mut Budget::new(budget_units)).unwrap() {
            ReadStatus::Done | ReadStatus::Stopped => return read,
            ReadStatus::Yield => {}
            ReadStatus::NeedsBlocks(blocks) => {
                db.engine().fetch_replica(blocks, &mut read).unwrap()
            }
            ReadStatus::TombstoneLimit => panic!("no limit was set"),
        }
    }
}

/// The reference has the same writes in one memtable, so nothing can wait there, no value lies apart,
/// and no block is read in excerpts.
fn compare_with_eager_reads(seed: u64, injected_fault: Option<InjectedFault>) {
    let random = SeededRandom::new(seed);
    let layouts = [BlockLayout::Rows, BlockLayout::Columns];
    let options = Options {
        block_layout: layouts[random.below(2) as usize],
        block_bytes: [512, 8 << 10][random.below(2) as usize],
        block_cache_bytes: [0, 0, 20 << 10, 1 << 20][random.below(4) as usize],
        injected_fault,
        ..small_options()
    };
    let (lazy, eager) = (open_with(seed, options), open(seed));
    lazy.disk.set_cache_miss_probability(random.below(3) as f64 / 2.0);
    for _ in 0..2 + random.below(14) {
        lazy.flush().unwrap();
        let first = random.below(50) as u32;
        let rows = 1 + random.below(12) as u32;
        for _ in 0..=random.below(16) {
            let write = random_write(&random, first, rows, lazy.now());
            lazy.write(&[&write]).unwrap();
            eager.write(&[&write]).unwrap();
        }
    }
    for _ in 0..12 {
        let command = random_command(&random, 64, lazy.now());
        let paging = Paging {
            page_size: 1 + random.below(8) as usize,
            budget_units: 1 + random.below(40),
            fresh_cursors: random.next_bool(0.5),
        };
        assert_eq!(
            read(lazy.engine(), &command, paging).unwrap(),
            read(eager.engine(), &command, Paging::NONE).unwrap(),
            "wrong rows for seed {seed}: {command:?}"
        );
        let rows_max = 1 + random.below(8);
        let mut command = ReplicaCommand { rows_max, ..ReplicaCommand::new(command) };
        loop {
            let expected = replica_page(&eager, &command, u64::MAX);
            let actual = replica_page(&lazy, &command, paging.budget_units);
            assert_eq!(actual.page(), expected.page(), "wrong rows for seed {seed}: {command:?}");
            assert_eq!(
                actual.page().map(digest),
                expected.page().map(digest),
                "wrong rows for seed {seed}: {command:?}"
            );
            let Some(position) = expected.stopped_at() else { break };
            command.resume_from = Some(position.clone());
        }
    }
}

#[test]
fn lazy_reads_equal_eager_ones_in_rows_and_digests() {
    for seed in 0..150 {
        compare_with_eager_reads(seed, None);
    }
}

#[test]
fn skipped_file_with_a_covering_deletion_is_detected() {
    let is_detected = (0..150).any(|seed| {
        let run = || compare_with_eager_reads(seed, Some(InjectedFault::PostponeDeletingFile));
        let result = std::panic::catch_unwind(run);
        result.is_err_and(|panic| panic_message(&*panic).contains("wrong rows"))
    });
    assert!(is_detected);
}
