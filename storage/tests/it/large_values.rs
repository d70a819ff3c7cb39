//! A read does not pay for the large values that it does not select.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{Cell, ColumnId, ColumnSet, Liveness, RowBuilder};
use helenus_storage::read::{Cursor, ReadStatus};
use helenus_storage::sstable::BLOCK_BYTES;
use helenus_storage::{Budget, Options, ReadCommand, TableOptions};

use crate::behaviors::{TABLE, mutation, partition_read_command, position};
use crate::collect::{Collector, Paging, read};
use crate::harness::TestDb;

const NAME: ColumnId = ColumnId(1);
const THUMBNAIL: ColumnId = ColumnId(2);
const IMAGE: ColumnId = ColumnId(3);
const THUMBNAIL_BYTES: u64 = 20 << 10;
const IMAGE_BYTES: u64 = 1 << 20;

fn open() -> TestDb {
    let options = Options { block_bytes: BLOCK_BYTES, ..Options::new("/data/engine") };
    let options = Options { segment_bytes: 4 << 20, log_starts_small: true, ..options };
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    db
}

fn insert(db: &TestDb, timestamp: i64) {
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(timestamp));
    for (column, bytes) in [(NAME, 10), (THUMBNAIL, THUMBNAIL_BYTES), (IMAGE, IMAGE_BYTES)] {
        let mut value = vec![0; bytes as usize];
        SeededRandom::new(timestamp as u64).fill(&mut value);
        row.cell(Cell::live(column, timestamp, &value));
    }
    let row = row.finish().unwrap();
    db.write(&[&mutation(0, |mutation| _ = mutation.table(TABLE).row(&position(0), &row))])
        .unwrap();
}

fn select(db: &TestDb, column: ColumnId) -> ReadCommand {
    ReadCommand { columns: ColumnSet::new([column]), ..partition_read_command(db, 0) }
}

/// Returns the bytes that a read of `column` adds to the block cache.
fn loaded_bytes(db: &TestDb, column: ColumnId) -> u64 {
    let before = db.engine().block_cache().used_bytes();
    read(db.engine(), &select(db, column), Paging::NONE).unwrap();
    db.engine().block_cache().used_bytes() - before
}

#[test]
fn read_loads_only_the_values_that_it_selects() {
    let db = open();
    insert(&db, 1);
    let expected = read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap();
    db.flush().unwrap();
    assert!(loaded_bytes(&db, NAME) < THUMBNAIL_BYTES / 4);
    assert!((THUMBNAIL_BYTES..2 * THUMBNAIL_BYTES).contains(&loaded_bytes(&db, THUMBNAIL)));
    assert!((IMAGE_BYTES..IMAGE_BYTES + THUMBNAIL_BYTES).contains(&loaded_bytes(&db, IMAGE)));
    assert!(read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap() == expected);
}

#[test]
fn unselected_values_are_not_charged_in_any_source() {
    let fits_small_budget = |db: &TestDb| {
        let command = select(db, NAME);
        read(db.engine(), &command, Paging::NONE).unwrap();
        let mut collector = Collector::default();
        collector.begin_page(10);
        let mut budget = Budget::new(16);
        let status =
            db.engine().read(&command, &mut Cursor::new(&command), &mut collector, &mut budget);
        matches!(status.unwrap(), ReadStatus::Done) && !budget.is_exhausted()
    };
    let db = open();
    insert(&db, 2);
    assert!(fits_small_budget(&db));
    db.flush().unwrap();
    assert!(fits_small_budget(&db));
    insert(&db, 1);
    assert!(fits_small_budget(&db));
    db.flush().unwrap();
    db.compact().unwrap();
    assert_eq!(db.engine().sstables_to_upgrade(TABLE).len(), 0);
}
