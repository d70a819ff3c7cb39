//! Property tests of the shortcuts for collections against processing one cell at a time.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::model::{ColumnDrop, ColumnSet, DroppedColumns, ElementRange, RowBuilder};

const TIMES: std::ops::Range<i64> = 0..8;
const KEYS: std::ops::Range<u16> = 0..400;
const COLUMNS: [ColumnId; 4] = [ColumnId(0), ColumnId(2), ColumnId(3), ColumnId(300)];
/// The column of [`COLUMNS`] that has a single cell.
const SINGLE_CELL: ColumnId = ColumnId(2);

/// Keys of two and three bytes, among which one is the lowest path above another.
fn path(key: u16) -> Vec<u8> {
    let mut path = (key / 2).to_be_bytes().to_vec();
    path.resize(2 + usize::from(key % 2), 0);
    path
}

/// Spreads timestamps so that their deltas take from one to ten bytes.
fn timestamp() -> impl Strategy<Value = i64> {
    prop_oneof![20 => TIMES, 5 => TIMES.prop_map(|time| time << 30), 1 => Just(i64::MAX)]
}

fn deletion() -> impl Strategy<Value = Deletion> {
    let deletion = (TIMES, TIMES).prop_map(|(timestamp, time)| Deletion::new(timestamp, time));
    prop_oneof![4 => Just(Deletion::NONE), 1 => deletion]
}

fn column() -> impl Strategy<Value = ColumnId> {
    proptest::sample::select(&COLUMNS[..])
}

fn kind() -> impl Strategy<Value = CellKind> {
    prop_oneof![
        6 => Just(CellKind::Live),
        2 => (1..4u32, TIMES).prop_map(|(ttl, expiry)| CellKind::Expiring { ttl, expiry }),
        1 => (1..4u32, TIMES).prop_map(|(ttl, expiry)| CellKind::Expired { ttl, expiry }),
        1 => TIMES.prop_map(|local_deletion_time| CellKind::Tombstone { local_deletion_time }),
        1 => Just(CellKind::CounterTombstone { local_deletion_time: 3 }),
    ]
}

/// Generates a row from writes that each set evenly spaced keys of a column.
fn row() -> impl Strategy<Value = Vec<u8>> {
    let keys = (KEYS, prop_oneof![1..3usize, 1..120usize], 1..4usize);
    let value = (prop_oneof![9 => 0..3usize, 1 => Just(200)], proptest::bool::weighted(0.2));
    let writes = vec((column(), keys, timestamp(), kind(), value), 0..6);
    (option::of(TIMES), deletion(), (column(), deletion()), writes).prop_map(
        |(liveness, deletion, (deleted_column, column_deletion), writes)| {
            let mut row = RowBuilder::new();
            if let Some(timestamp) = liveness {
                row.liveness(Liveness::new(timestamp));
            }
            row.deletion(deletion);
            if !column_deletion.is_none() {
                row.column_deletion(deleted_column, column_deletion);
            }
            for (column, (first, count, step), timestamp, kind, (length, has_original)) in writes {
                for key in (first..).step_by(step).take(count) {
                    let (path, value) = (path(key), vec![key as u8; length]);
                    let mut cell = Cell { kind, ..Cell::live(column, timestamp, &value) };
                    if column != SINGLE_CELL {
                        cell.path = Some(&path);
                        cell.original_path = has_original.then_some(b"original");
                    }
                    row.cell(if cell.is_tombstone() { Cell { value: &[], ..cell } } else { cell });
                }
            }
            row.finish().unwrap()
        },
    )
}

fn ranges() -> impl Strategy<Value = Vec<ElementRange>> {
    let single = KEYS.prop_map(|key| (Some(key), Some(key)));
    let bounds = prop_oneof![single, (option::weighted(0.8, KEYS), option::weighted(0.8, KEYS))];
    let range = (column(), bounds).prop_map(|(column, (first, last))| ElementRange {
        column,
        first: first.map(path).unwrap_or_default(),
        last: last.map(path),
    });
    vec(range, 0..8)
}

fn dropped_columns() -> impl Strategy<Value = DroppedColumns> {
    let drop = (column(), TIMES, any::<bool>())
        .prop_map(|(column, timestamp, is_readded)| ColumnDrop { column, timestamp, is_readded });
    option::weighted(0.2, drop).prop_map(DroppedColumns::new)
}

fn entries(row: RowRef<'_>) -> Vec<Entry<'_>> {
    row.entries().map(Result::unwrap).collect()
}

/// Returns the entries that no deletion or drop hides.
fn visible<'a>(row: RowRef<'a>, covering: Deletion, dropped: &DroppedColumns) -> Vec<Entry<'a>> {
    let mut filter = ShadowFilter::new(covering.newer(row.deletion()));
    let mut entries = entries(row);
    entries.retain(|entry| filter.apply(*entry, &mut Vec::new()).unwrap().is_some());
    entries.retain(|entry| !dropped.hides(entry));
    entries
}

fn is_in_ranges(cell: &Cell<'_>, ranges: &[ElementRange]) -> bool {
    let Some(path) = cell.path else { return true };
    let mut ranges = ranges.iter().filter(|range| range.column == cell.column).peekable();
    ranges.peek().is_none()
        || ranges.any(|range| {
            *range.first <= *path && range.last.as_deref().is_none_or(|last| path <= last)
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn selecting_elements_equals_filtering_afterwards(
        row in row(),
        covering in deletion(),
        now in TIMES,
        selected in vec(column(), 0..6),
        ranges in ranges(),
        dropped in dropped_columns(),
    ) {
        let (row, time) = (RowRef::parse(&row).unwrap(), ReadTime::at(now));
        let whole = ColumnSet::new(selected);
        let mut restricted = whole.clone();
        restricted.restrict_elements(ranges.clone());
        let mut live = visible(row, covering, &dropped);
        live.retain(|entry| matches!(entry, Entry::Cell(cell) if cell.is_live(now)));
        let has_liveness = row.liveness().is_some_and(|l| !covering.deletes(l.timestamp));
        let exists = has_liveness || !live.is_empty();
        let tombstones =
            live_row(row, covering, time, &whole, &dropped, &mut Vec::new()).unwrap().tombstones;

        for (columns, ranges) in [(&whole, &[][..]), (&restricted, &ranges[..])] {
            let mut expected = live.clone();
            expected.retain(|entry| {
                matches!(entry, Entry::Cell(cell)
                    if whole.contains(cell.column) && is_in_ranges(cell, ranges))
            });
            let expected_stats = LiveRowStats { exists, cells: expected.len() as u32, tombstones };
            let (mut out, mut scratch) = (Vec::new(), Vec::new());
            let stats = live_row(row, covering, time, columns, &dropped, &mut out).unwrap();
            prop_assert_eq!(stats, expected_stats);
            let scope = ReadScope { time, columns, dropped_columns: &dropped };
            let (stats, borrowed) = live_row_ref(row, covering, scope, &mut scratch).unwrap();
            prop_assert_eq!((stats, borrowed.is_some()), (expected_stats, exists));
            if let Some(borrowed) = borrowed {
                prop_assert_eq!(&entries(borrowed), &expected);
                prop_assert_eq!(&entries(RowRef::parse(&out).unwrap()), &expected);
            }
        }
    }

    #[test]
    fn canonical_rows_have_every_element(
        row in row(),
        covering in deletion(),
        now in TIMES,
        selected in vec(column(), 0..6),
        ranges in ranges(),
        dropped in dropped_columns(),
    ) {
        let (row, time) = (RowRef::parse(&row).unwrap(), ReadTime::at(now));
        let mut columns = ColumnSet::new(selected);
        columns.restrict_elements(ranges);
        let mut expected = visible(row, covering, &dropped);
        for entry in &mut expected {
            let Entry::Cell(cell) = entry else { continue };
            match cell.kind {
                CellKind::Expiring { ttl, expiry } if expiry <= now => {
                    *cell = Cell { kind: CellKind::Expired { ttl, expiry }, value: &[], ..*cell };
                }
                _ if cell.is_live(now) && !columns.contains(cell.column) => {
                    *cell = Cell { value: &[], original_path: None, ..*cell };
                }
                _ => {}
            }
        }
        let mut out = Vec::new();
        let scope = ReadScope { time, columns: &columns, dropped_columns: &dropped };
        let stats = canonical_row(row, covering, scope, i64::MIN, &mut out).unwrap();
        if stats.is_non_empty {
            // A valid row has only one encoding.
            let canonical = RowRef::parse(&out).unwrap();
            canonical.validate().unwrap();
            prop_assert_eq!(entries(canonical), expected);
        } else {
            prop_assert!(expected.is_empty());
        }
    }

    #[test]
    fn merging_elements_equals_reconciling_cells(
        rows in vec(row(), 1..6),
        repeats_first in any::<bool>(),
        covering in deletion(),
    ) {
        let mut rows: Vec<_> = rows.iter().map(|row| RowRef::parse(row).unwrap()).collect();
        if repeats_first {
            rows.push(rows[0]);
        }
        let mut all: Vec<_> = rows.iter().flat_map(|row| entries(*row)).collect();
        all.sort_by(Entry::cmp_sort_key);
        let mut merged = Vec::new();
        let is_non_empty = merge_rows(&rows, covering, &mut merged).unwrap();

        let newest = rows.iter().map(RowRef::deletion).max().unwrap();
        let active = newest.newer(covering);
        let deletion = if newest > covering { newest } else { Deletion::NONE };
        let liveness = rows.iter().filter_map(RowRef::liveness).max_by(Liveness::reconcile);
        let liveness = liveness.filter(|liveness| !active.deletes(liveness.timestamp));
        let mut expected = Vec::new();
        let writer = RowWriter::new(&mut expected, liveness, deletion, None);
        let mut reconciler = Reconciler::new(writer, active);
        for entry in all {
            reconciler.push(entry).unwrap();
        }
        prop_assert_eq!(reconciler.finish().unwrap().finish(), is_non_empty);
        prop_assert_eq!(merged, expected);
    }
}
