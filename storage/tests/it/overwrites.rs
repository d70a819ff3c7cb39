//! Single-row reads skip SSTables whose version of the row is overwritten, with unchanged results.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{
    Cell, CellKind, ColumnId, Deletion, Liveness, PartitionBound, PositionRange, RowBuilder,
    position,
};
use helenus_storage::{Partitions, ReadCommand, TableOptions};

use crate::behaviors::{TABLE, mutation};
use crate::collect::{Paging, read};
use crate::harness::{TestDb, key, small_options};

/// Returns a row that is usually a complete INSERT, and otherwise something that an SSTable's column
/// mask must rule out.
fn random_row(random: &SeededRandom, timestamp: i64, now: i64) -> Vec<u8> {
    let is_rare = || random.next_u64().is_multiple_of(12);
    let (mut row, value) = (RowBuilder::new(), timestamp.to_be_bytes());
    if is_rare() {
        row.deletion(Deletion::new(timestamp - 1, now));
    }
    if !is_rare() {
        row.liveness(Liveness::new(timestamp));
    }
    for column in [1, 2, 62].map(ColumnId) {
        // Cells of one row can have different timestamps.
        let cell = Cell::live(column, timestamp - if is_rare() { 25 } else { 0 }, &value);
        if is_rare() {
            let kind = CellKind::Tombstone { local_deletion_time: now };
            row.cell(Cell { kind, value: &[], ..cell });
        } else if !is_rare() {
            row.cell(cell);
        }
    }
    if is_rare() {
        row.cell(Cell::live(ColumnId(63), timestamp, &value));
    }
    if is_rare() {
        row.cell(Cell { path: Some(&value), ..Cell::live(ColumnId(5), timestamp, &value) });
    }
    row.finish().unwrap()
}

#[test]
fn lookups_skip_overwritten_sstables_and_match_scans() {
    let one_column: [&[u8]; 2] = [&[0x30, 1], &[0x30, 2]];
    let two_columns: [&[u8]; 2] = [&[0x30, 1, 0x30, 1], &[0x30, 1, 0x30, 2]];
    for keys in [&[&[][..]][..], &one_column, &two_columns] {
        let mut skipped = 0;
        for seed in 0..150 {
            let (random, mut options) = (SeededRandom::new(seed), small_options());
            options.block_cache_bytes *= seed as usize % 2;
            let mut db = TestDb::new(seed, options, &[(TABLE, TableOptions::default())]);
            db.open().unwrap();
            for generation in 0..4 {
                db.flush().unwrap();
                for clustering in keys.iter().filter(|_| !random.next_u64().is_multiple_of(4)) {
                    // Timestamps usually ascend, but can tie or go back.
                    let timestamp = 100 + 10 * (generation + random.next_u64() as i64 % 2);
                    let row = random_row(&random, timestamp, db.now());
                    let write = mutation(0, |mutation| {
                        mutation.table(TABLE).row(&position::row(clustering), &row);
                    });
                    db.write(&[&write]).unwrap();
                }
            }
            let prefixes =
                keys.iter().flat_map(|key| (0..=key.len()).step_by(2).map(|n| &key[..n]));
            for prefix in prefixes {
                let read = |partitions| {
                    let mut command = ReadCommand::new(TABLE, partitions, db.now());
                    command.slices = vec![PositionRange::for_prefix(prefix)];
                    read(db.engine(), &command, Paging::NONE).unwrap()
                };
                let scan =
                    Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
                assert_eq!(read(Partitions::Single(key(0))), read(scan), "seed {seed}, {prefix:?}");
            }
            skipped += db.engine().metrics().skipped_by_timestamp.get();
        }
        assert!(skipped > 20, "only {skipped} SSTables were skipped for {keys:?}");
    }
}
