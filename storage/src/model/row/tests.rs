//! Tests of the row format: round trips, canonical form and corrupt input.

use super::*;
use crate::model::counter::{CounterId, Shard};
use crate::model::{ColumnSet, DroppedColumns, ReadScope, ReadTime, canonical_row};

const NOW: i64 = 1_700_000_000;
const T: i64 = NOW * 1_000_000;

fn column(id: u32) -> ColumnId {
    ColumnId(id)
}

/// Returns a row with every kind of entry.
fn sample_row() -> Vec<u8> {
    let mut shards = Vec::new();
    let id = CounterId { host: [7; 16], generation: 1 };
    Shard::incremented(None, id, -5, T + 3).encode(&mut shards);
    let mut row = RowBuilder::new();
    row.liveness(Liveness::expiring(T, 60, NOW + 60)).deletion(Deletion::new(T - 9, NOW));
    row.original_key(b"1.00");
    row.cell(Cell::live(column(1), T, b"value")).cell(Cell::live(column(2), T - 8, b""));
    row.column_deletion(column(3), Deletion::new(T - 1, NOW));
    row.cell(Cell::expiring(column(3), T, 5, NOW + 5, b"x").with_path(b"a"));
    row.cell(Cell::tombstone(column(3), T, NOW).with_path(b"b").with_original_path(b"B"));
    row.cell(Cell {
        kind: CellKind::Expired { ttl: 1, expiry: 2 },
        ..Cell::live(column(4), T, b"")
    });
    row.cell(Cell::counter(column(300), T + 3, &shards));
    row.cell(Cell::counter_tombstone(column(70_000), T, NOW));
    row.finish().unwrap()
}

#[test]
fn row_round_trips() {
    let bytes = sample_row();
    let row = RowRef::parse(&bytes).unwrap();
    row.validate().unwrap();
    assert_eq!(row.liveness(), Some(Liveness { timestamp: T, ttl: 60, expiry: NOW + 60 }));
    assert_eq!(row.deletion(), Deletion::new(T - 9, NOW));
    assert_eq!(row.original_key(), Some(&b"1.00"[..]));
    let entries: Vec<_> = row.entries().map(Result::unwrap).collect();
    assert_eq!(entries.len(), 8);
    assert_eq!(entries[0], Entry::Cell(Cell::live(column(1), T, b"value")));
    assert_eq!(entries[1], Entry::Cell(Cell::live(column(2), T - 8, b"")));
    assert_eq!(entries[2], Entry::ColumnDeletion(column(3), Deletion::new(T - 1, NOW)));
    let expiring = Cell::expiring(column(3), T, 5, NOW + 5, b"x").with_path(b"a");
    assert_eq!(entries[3], Entry::Cell(expiring));
    let with_original_path =
        Cell::tombstone(column(3), T, NOW).with_path(b"b").with_original_path(b"B");
    assert_eq!(entries[4], Entry::Cell(with_original_path));
    assert_eq!(entries[7], Entry::Cell(Cell::counter_tombstone(column(70_000), T, NOW)));
}

#[test]
fn extreme_timestamps_round_trip() {
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(i64::MAX));
    row.cell(Cell::live(column(u32::MAX), i64::MIN, b"v"));
    let bytes = row.finish().unwrap();
    let row = RowRef::parse(&bytes).unwrap();
    row.validate().unwrap();
    assert_eq!(row.entries().next().unwrap().unwrap().timestamp(), i64::MIN);
}

#[test]
fn encoding_is_independent_of_insertion_order() {
    let mut sorted = RowBuilder::new();
    sorted.liveness(Liveness::new(T)).deletion(Deletion::new(T - 2, NOW)).original_key(b"s");
    sorted.column_deletion(column(1), Deletion::new(T - 1, NOW));
    sorted.cell(Cell::live(column(1), T, b"1").with_path(b"a"));
    sorted.cell(Cell::live(column(1), T, b"2").with_path(b"b"));
    sorted.cell(Cell::live(column(2), T, b"3"));
    let mut unsorted = RowBuilder::new();
    unsorted.cell(Cell::live(column(2), T, b"2")).cell(Cell::live(column(2), T, b"3"));
    unsorted.cell(Cell::live(column(1), T, b"2").with_path(b"b"));
    unsorted.cell(Cell::live(column(1), T - 1, b"hidden").with_path(b"c"));
    unsorted.cell(Cell::live(column(1), T, b"1").with_path(b"a"));
    unsorted.column_deletion(column(1), Deletion::new(T - 1, NOW));
    unsorted.cell(Cell::live(column(3), T - 2, b"hidden"));
    unsorted
        .original_key(b"s")
        .deletion(Deletion::new(T - 2, NOW))
        .deletion(Deletion::new(T - 3, NOW));
    unsorted.liveness(Liveness::new(T)).liveness(Liveness::new(T - 1));
    assert_eq!(sorted.finish().unwrap(), unsorted.finish().unwrap());
}

#[test]
fn data_shadowed_by_row_deletion_is_omitted() {
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(T)).deletion(Deletion::new(T, NOW));
    row.cell(Cell::live(column(1), T, b"v"));
    let bytes = row.finish().unwrap();
    let row = RowRef::parse(&bytes).unwrap();
    row.validate().unwrap();
    assert_eq!((row.liveness(), row.entries().count()), (None, 0));
}

#[test]
fn collection_overwrite_cells_use_base_timestamp() {
    let mut row = RowBuilder::new();
    row.column_deletion(column(1), Deletion::new(T - 1, NOW));
    row.cell(Cell::live(column(1), T, b"v").with_path(b"p"));
    // header 9, deletion 2 + 1 + 5, cell 2 + 2 + 2
    assert_eq!(row.finish().unwrap().len(), 23);
}

#[test]
fn empty_row_is_valid() {
    let bytes = RowBuilder::new().finish().unwrap();
    let row = RowRef::parse(&bytes).unwrap();
    row.validate().unwrap();
    assert!(row.is_empty());
}

#[test]
fn validate_accepts_only_canonical_bytes_after_bit_flips() {
    let bytes = sample_row();
    for offset in 0..bytes.len() {
        for bit in 0..8 {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 1 << bit;
            let Ok(row) = RowRef::parse(&corrupted) else { continue };
            let decoded: Result<Vec<_>> = row.entries().collect();
            if row.validate().is_ok() {
                assert!(decoded.is_ok());
                let mut builder = RowBuilder::new();
                row.liveness().map(|liveness| builder.liveness(liveness));
                builder.deletion(row.deletion());
                row.original_key().map(|original_key| builder.original_key(original_key));
                for entry in decoded.unwrap() {
                    match entry {
                        Entry::Cell(cell) => builder.cell(cell),
                        Entry::ColumnDeletion(id, deletion) => {
                            builder.column_deletion(id, deletion)
                        }
                    };
                }
                assert_eq!(builder.finish().unwrap(), corrupted);
            }
        }
    }
}

#[test]
fn truncated_row_fails_or_has_fewer_entries() {
    let bytes = sample_row();
    for length in 0..bytes.len() {
        if let Ok(row) = RowRef::parse(&bytes[..length]) {
            let entries: Vec<_> = row.entries().collect();
            assert!(entries.len() <= 8);
            assert!(entries.iter().rev().skip(1).all(Result::is_ok));
        }
    }
}

#[test]
fn non_minimal_encoding_is_rejected() {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(column(1), T, b"v"));
    let bytes = row.finish().unwrap();
    let header = &bytes[..9];
    let encodings: [&[u8]; 3] = [&[1, 1, 1, b'v'], &[1, 0, 0, 1, b'v'], &[0x81, 0x00, 1, 1, b'v']];
    for (index, entry) in encodings.into_iter().enumerate() {
        let bytes = [header, entry].concat();
        let row = RowRef::parse(&bytes).unwrap();
        assert_eq!(row.entries().count(), 1);
        assert_eq!(
            row.entries().next().unwrap().unwrap(),
            Entry::Cell(Cell::live(column(1), T, b"v"))
        );
        assert_eq!(row.validate().is_ok(), index == 0);
    }
}

fn uniform_row(ttl: u32, value_len: usize) -> Vec<u8> {
    let mut row = RowBuilder::new();
    for id in [1, 2, 100] {
        row.cell(Cell::expiring(column(id), T, ttl, NOW + 1, &vec![1; value_len]));
    }
    row.finish().unwrap()
}

#[test]
fn uniform_rows_have_the_general_canonical_form() {
    for ttl in [0, 1, 86_400] {
        for value_len in [0, 127, 128, 16_383, 16_384] {
            let bytes = uniform_row(ttl, value_len);
            let row = RowRef::parse(&bytes).unwrap();
            assert_eq!(row.is_uniform(), value_len < 16_384);
            let canonical = |covering, now| {
                let time = ReadTime { now, counted_from: 0 };
                let columns = ColumnSet::new([column(2)]);
                let mut out = Vec::new();
                let dropped_columns = &DroppedColumns::NONE;
                let scope = ReadScope { time, columns: &columns, dropped_columns };
                let stats = canonical_row(row, covering, scope, 0, &mut out);
                (stats.unwrap(), out)
            };
            // This deletion shadows nothing, but rules out the shortcut.
            let old_deletion = Deletion::new(1, NOW);
            for now in [NOW, NOW + 1] {
                assert_eq!(canonical(Deletion::NONE, now), canonical(old_deletion, now));
            }
        }
    }
}

#[test]
fn altered_uniform_row_is_valid_only_if_canonical() {
    for original in [uniform_row(0, 130), uniform_row(300, 2)] {
        for index in 0..original.len() {
            for byte in 0..=u8::MAX {
                let mut bytes = original.clone();
                bytes[index] = byte;
                let Ok(row) = RowRef::parse(&bytes) else { continue };
                if row.validate().is_err() {
                    continue;
                }
                let entries: Vec<Entry<'_>> = row.entries().map(Result::unwrap).collect();
                assert!(entries.is_sorted_by(|a, b| a.cmp_sort_key(b).is_lt()));
                let mut encoded = Vec::new();
                let mut writer =
                    RowWriter::new(&mut encoded, row.liveness, row.deletion, row.original_key);
                for entry in &entries {
                    writer.push(entry);
                }
                writer.finish_allow_empty();
                assert_eq!(encoded, bytes);
            }
        }
    }
}
