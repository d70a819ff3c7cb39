//! Clustering positions of any length are either flushable or rejected before they reach the commit
//! log.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::codec::Put;
use helenus_storage::model::mutation::VERSION;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, MutationBuilder, PositionRange, RowBuilder, Slice, position,
};
use helenus_storage::{ErrorKind, Options, TableOptions};

use crate::behaviors::{TABLE, partition_read_command, row_count};
use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, key, small_options};

const POSITION_BYTES_MAX: usize = 1 << 20;

/// Returns a row position of the given length.
fn row_position_of_len(bytes: usize) -> Vec<u8> {
    position::row(&vec![0x30; bytes - 1]).to_vec()
}

fn row() -> Vec<u8> {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), 10, b"value"));
    row.finish().unwrap()
}

fn build_mutation(fill: impl FnOnce(&mut MutationBuilder)) -> helenus_storage::Result<Vec<u8>> {
    let key = key(0);
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    fill(&mut mutation);
    mutation.finish()
}

/// Encodes a row or range tombstone mutation without validation, as a faulty peer might.
fn encode_unchecked(row_position: Option<&[u8]>, range: Option<(&[u8], &[u8])>) -> Vec<u8> {
    let mut update = vec![0];
    update.put_varint(u64::from(row_position.is_some()));
    if let Some(position) = row_position {
        update.put_bytes_varint(position);
        update.put_bytes_varint(&row());
    }
    update.put_varint(u64::from(range.is_some()));
    if let Some((start, end)) = range {
        update.put_bytes_varint(start);
        update.put_bytes_varint(end);
        update.put_zigzag(5);
        update.put_varint(5);
    }
    let (key, mut out) = (key(0), vec![VERSION]);
    out.put_varint(u64::from(KEYSPACE.0));
    out.put_i64_be(key.token.0);
    out.put_bytes_varint(&key.key);
    out.put_varint(u64::from(TABLE.0));
    out.put_bytes_varint(&update);
    out
}

#[test]
fn oversized_position_is_rejected_before_logging() {
    let options = Options {
        segment_bytes: 16 << 20,
        memtable_bytes_max: 64 << 20,
        memtable_total_bytes_max: 64 << 20,
        ..small_options()
    };
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    let longest = row_position_of_len(POSITION_BYTES_MAX);
    // A read repair produces this bound for a range that ends just after the row.
    let after_row = [longest.as_slice(), &[0]].concat();
    let range = |start: &[u8], end: &[u8]| PositionRange::new(Slice::copy(start), Slice::copy(end));
    let accepted = build_mutation(|mutation| {
        let table = mutation.table(TABLE);
        table
            .row(&longest, &row())
            .range_tombstone(&range(&longest, &after_row), Deletion::new(5, 5));
    });
    db.write(&[&accepted.unwrap()]).unwrap();

    let too_long = row_position_of_len(POSITION_BYTES_MAX + 100);
    let (min_bound, max_bound) = ([0x00], [0xFF]);
    let oversized = too_long.as_slice();
    for (row_position, bounds) in [
        (Some(oversized), None),
        (None, Some((&min_bound[..], oversized))),
        (None, Some((oversized, &max_bound))),
    ] {
        let builder_result = build_mutation(|mutation| {
            let table = mutation.table(TABLE);
            if let Some(position) = row_position {
                table.row(position, &row());
            }
            if let Some((start, end)) = bounds {
                table.range_tombstone(&range(start, end), Deletion::new(5, 5));
            }
        });
        let write_result = db.engine().write(&[&encode_unchecked(row_position, bounds)]).map(drop);
        for error in [builder_result.unwrap_err(), write_result.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::TooLarge);
            assert!(error.to_string().contains("1048676 bytes exceeds the maximum"), "{error}");
        }
    }
    // The unchecked encoding is valid apart from the length.
    db.write(&[&encode_unchecked(Some(&row_position_of_len(5)), Some((&min_bound, &[0x10])))])
        .unwrap();
    db.crash_and_reopen();
    db.flush().unwrap();
    db.compact().unwrap();
    assert_eq!(
        row_count(&read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap()),
        2
    );
}
