//! Property tests of row reconciliation against a naive reference implementation.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::model::counter::{CounterId, Shard};
use crate::model::{ColumnSet, DroppedColumns, RowBuilder};

/// Range of read and deletion times. Timestamps and times collide on purpose.
const TIMES: std::ops::Range<i64> = 0..8;

const MULTI_CELL: ColumnId = ColumnId(3);
const COUNTER: ColumnId = ColumnId(4);

/// One `RowBuilder` call, owned so that proptest can shrink it.
#[derive(Clone, Debug)]
enum RowOp {
    Liveness(Liveness),
    Deletion(Deletion),
    OriginalKey(u8),
    Cell { column: u32, timestamp: i64, kind: CellKind, value: u8, original_path: Option<u8> },
    ColumnDeletion(Deletion),
    Shard(Shard),
    CounterTombstone(Deletion),
}

fn deletion() -> impl Strategy<Value = Deletion> {
    (TIMES, TIMES)
        .prop_map(|(timestamp, local_deletion_time)| Deletion::new(timestamp, local_deletion_time))
}

fn covering() -> impl Strategy<Value = Deletion> {
    prop_oneof![3 => Just(Deletion::NONE), 1 => deletion()]
}

fn kind() -> impl Strategy<Value = CellKind> {
    prop_oneof![
        Just(CellKind::Live),
        (1..4u32, TIMES).prop_map(|(ttl, expiry)| CellKind::Expiring { ttl, expiry }),
        TIMES.prop_map(|local_deletion_time| CellKind::Tombstone { local_deletion_time }),
    ]
}

fn row_op() -> impl Strategy<Value = RowOp> {
    let liveness = (TIMES, 0..3u32, TIMES).prop_map(|(t, ttl, e)| Liveness::expiring(t, ttl, e));
    let cell = (1..4u32, TIMES, kind(), 0..3u8, proptest::option::of(0..2u8)).prop_map(
        |(column, timestamp, kind, value, original_path)| RowOp::Cell {
            column,
            timestamp,
            kind,
            value,
            original_path,
        },
    );
    prop_oneof![
        2 => liveness.prop_map(RowOp::Liveness),
        1 => deletion().prop_map(RowOp::Deletion),
        1 => (0..3u8).prop_map(RowOp::OriginalKey),
        8 => cell,
        2 => deletion().prop_map(RowOp::ColumnDeletion),
    ]
}

/// Generates operations for a counter row: nothing expires, and each host's count grows with its
/// clock.
fn counter_op() -> impl Strategy<Value = RowOp> {
    let shard = (0..3u8, TIMES).prop_map(|(host, clock)| {
        let id = CounterId { host: [host; 16], generation: 1 };
        RowOp::Shard(Shard::new(id, clock, clock * 10 + i64::from(host)))
    });
    prop_oneof![
        6 => shard,
        1 => deletion().prop_map(RowOp::Deletion),
        1 => deletion().prop_map(RowOp::CounterTombstone),
    ]
}

fn build(ops: &[RowOp]) -> Vec<u8> {
    let mut row = RowBuilder::new();
    for row_op in ops {
        match row_op {
            RowOp::Liveness(liveness) => row.liveness(*liveness),
            RowOp::Deletion(deletion) => row.deletion(*deletion),
            RowOp::OriginalKey(original) => row.original_key(&[*original]),
            RowOp::ColumnDeletion(deletion) => row.column_deletion(MULTI_CELL, *deletion),
            RowOp::Cell { column, timestamp, kind, value, original_path } => {
                let value = [*value];
                let original = original_path.map(|original| [original]);
                let live = Cell::live(ColumnId(*column), *timestamp, &value);
                let mut cell = Cell { kind: *kind, ..live };
                if ColumnId(*column) == MULTI_CELL {
                    cell.path = Some(&value);
                    cell.original_path = original.as_ref().map(|original| &original[..]);
                }
                if cell.is_tombstone() {
                    cell.value = &[];
                }
                row.cell(cell)
            }
            RowOp::Shard(shard) => {
                let mut shards = Vec::new();
                shard.encode(&mut shards);
                row.cell(Cell::counter(COUNTER, shard.clock, &shards))
            }
            RowOp::CounterTombstone(deletion) => {
                let Deletion { timestamp, local_deletion_time } = *deletion;
                row.cell(Cell::counter_tombstone(COUNTER, timestamp, local_deletion_time))
            }
        };
    }
    let bytes = row.finish().unwrap();
    RowRef::parse(&bytes).unwrap().validate().unwrap();
    bytes
}

fn rows() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let plain = vec(vec(row_op(), 0..8), 1..6);
    let counters = vec(vec(counter_op(), 0..5), 1..6);
    prop_oneof![3 => plain, 1 => counters]
        .prop_map(|rows| rows.iter().map(|ops| build(ops)).collect())
}

/// Merges the rows, returning an empty row if nothing remains.
fn merged(rows: &[Vec<u8>], covering: Deletion) -> Vec<u8> {
    let rows: Vec<_> = rows.iter().map(|row| RowRef::parse(row).unwrap()).collect();
    let mut out = Vec::new();
    if !merge_rows(&rows, covering, &mut out).unwrap() {
        assert!(out.is_empty());
        return build(&[]);
    }
    RowRef::parse(&out).unwrap().validate().unwrap();
    out
}

fn live(row: &[u8], covering: Deletion, now: i64) -> (LiveRowStats, Vec<u8>) {
    let mut out = Vec::new();
    let row = RowRef::parse(row).unwrap();
    let stats = live_row(
        row,
        covering,
        ReadTime::at(now),
        &ColumnSet::All,
        &DroppedColumns::NONE,
        &mut out,
    )
    .unwrap();
    (LiveRowStats { tombstones: 0, ..stats }, out)
}

fn purged(row: &[u8], now: i64, purge: bool) -> Vec<u8> {
    let mut out = Vec::new();
    let row = RowRef::parse(row).unwrap();
    if !purge_row(row, Deletion::NONE, now, &|_, _| purge, &DroppedColumns::NONE, &mut out).unwrap()
    {
        return build(&[]);
    }
    RowRef::parse(&out).unwrap().validate().unwrap();
    out
}

/// Generates rows whose cells are mostly live, with column deltas and lengths of one or two bytes.
fn mostly_live_row() -> impl Strategy<Value = Vec<u8>> {
    let kind = prop_oneof![9 => Just(CellKind::Live), 1 => kind()];
    let cells = proptest::collection::btree_map(0..12u32, (0..2i64, kind, 0..160usize), 0..8);
    (any::<bool>(), cells).prop_map(|(has_liveness, cells)| {
        let mut row = RowBuilder::new();
        if has_liveness {
            row.liveness(Liveness::new(0));
        }
        for (index, (timestamp, kind, length)) in cells {
            let value = vec![index as u8; length];
            let cell = Cell { kind, ..Cell::live(ColumnId(index * 50), timestamp, &value) };
            row.cell(if cell.is_tombstone() { Cell { value: &[], ..cell } } else { cell });
        }
        row.finish().unwrap()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn projection_in_place_matches_encoding_again(
        row in mostly_live_row(),
        selected in vec(0..12u32, 0..24),
        now in TIMES,
    ) {
        let row = RowRef::parse(&row).unwrap();
        let columns = ColumnSet::new(selected.iter().map(|index| ColumnId(index * 50)));
        let (dropped, mut encoded, mut scratch) = (DroppedColumns::NONE, Vec::new(), vec![1]);
        let time = ReadTime::at(now);
        let expected =
            live_row(row, Deletion::NONE, time, &columns, &dropped, &mut encoded).unwrap();
        let scope = ReadScope { time, columns: &columns, dropped_columns: &dropped };
        let (stats, projected) = live_row_ref(row, Deletion::NONE, scope, &mut scratch).unwrap();
        prop_assert_eq!((stats, projected.is_some()), (expected, expected.exists));
        if let Some(projected) = projected {
            let expected = RowRef::parse(&encoded).unwrap();
            for row in [projected, RowRef::parse(projected.bytes()).unwrap()] {
                prop_assert_eq!(row.liveness(), expected.liveness());
                let entries = row.entries().map(Result::unwrap);
                prop_assert!(entries.eq(expected.entries().map(Result::unwrap)));
            }
        }
    }

    #[test]
    fn superseding_version_equals_full_merge(
        pair in prop_oneof![
            3 => vec(vec(row_op(), 0..5), 2..3), 1 => vec(vec(counter_op(), 0..3), 2..3)
        ]
    ) {
        let pair: Vec<_> = pair.iter().map(|ops| build(ops)).collect();
        let rows: Vec<_> = pair.iter().map(|row| RowRef::parse(row).unwrap()).collect();
        let mut full_merge = Vec::new();
        let is_non_empty = merge_into(&rows, Deletion::NONE, &mut full_merge).unwrap();
        for (new, old) in [(0, 1), (1, 0)] {
            if supersedes(&rows[new], &rows[old]).unwrap() {
                prop_assert!(is_non_empty);
                prop_assert_eq!(&pair[new], &full_merge);
            }
        }
    }
}

#[test]
fn overwrites_and_deletions_supersede_older_versions() {
    let cell = |timestamp| RowOp::Cell {
        column: 1,
        timestamp,
        kind: CellKind::Live,
        value: 0,
        original_path: None,
    };
    let put = |timestamp| build(&[RowOp::Liveness(Liveness::new(timestamp)), cell(timestamp)]);
    let delete = |timestamp| build(&[RowOp::Deletion(Deletion::new(timestamp, 1))]);
    let check_supersedes = |new: &[u8], old: &[u8]| {
        supersedes(&RowRef::parse(new).unwrap(), &RowRef::parse(old).unwrap()).unwrap()
    };
    assert!(check_supersedes(&put(2), &put(1)) && check_supersedes(&put(2), &build(&[cell(1)])));
    assert!(check_supersedes(&delete(2), &put(1)) && check_supersedes(&delete(2), &delete(1)));
    assert!(!check_supersedes(&put(1), &put(2)) && !check_supersedes(&delete(1), &put(2)));
    assert!(
        !check_supersedes(&put(2), &delete(1)) && !check_supersedes(&build(&[cell(2)]), &put(1))
    );
}

type CellKey = (u32, Option<Vec<u8>>);
type VisibleRow = (Option<Liveness>, BTreeMap<CellKey, (i64, u32, Vec<u8>)>);

/// Computes the visible row from all versions, cell by cell.
fn reference(rows: &[Vec<u8>], covering: Deletion, now: i64) -> VisibleRow {
    let rows: Vec<_> = rows.iter().map(|row| RowRef::parse(row).unwrap()).collect();
    let entries: Vec<_> = rows.iter().flat_map(RowRef::entries).map(Result::unwrap).collect();
    let row_deletion = rows.iter().map(RowRef::deletion).fold(covering, Deletion::newer);
    let mut cells_by_key: BTreeMap<CellKey, Vec<Cell<'_>>> = BTreeMap::new();
    for entry in &entries {
        if let Entry::Cell(cell) = entry {
            let cell_key = (cell.column.0, cell.path.map(<[u8]>::to_vec));
            cells_by_key.entry(cell_key).or_default().push(*cell);
        }
    }
    let mut visible = BTreeMap::new();
    for (cell_key, cells) in cells_by_key {
        let mut shadowing = row_deletion;
        for entry in &entries {
            if let Entry::ColumnDeletion(ColumnId(column), deletion) = entry
                && *column == cell_key.0
            {
                shadowing = shadowing.newer(*deletion);
            }
        }
        if cells[0].is_counter() {
            if cells.iter().all(|cell| !cell.is_tombstone()) {
                let mut shards: BTreeMap<CounterId, Shard> = BTreeMap::new();
                for shard in cells.iter().flat_map(|cell| counter::shards(cell.value).unwrap()) {
                    let current = shards.entry(shard.id).or_insert(shard);
                    if current.clock < shard.clock {
                        *current = shard;
                    }
                }
                shards.retain(|_, shard| !shadowing.deletes(shard.clock));
                let mut value = Vec::new();
                shards.values().for_each(|shard| shard.encode(&mut value));
                if let Some(clock) = shards.values().map(|shard| shard.clock).max() {
                    visible.insert(cell_key, (clock, 0, value));
                }
            }
            continue;
        }
        let winner = cells.iter().max_by(|first, second| first.reconcile(second)).unwrap();
        if winner.is_live(now) && !shadowing.deletes(winner.timestamp) {
            visible.insert(cell_key, (winner.timestamp, winner.ttl(), winner.value.to_vec()));
        }
    }
    let liveness = rows.iter().filter_map(RowRef::liveness).max_by(Liveness::reconcile);
    let is_live =
        |current: &Liveness| current.is_live(now) && !row_deletion.deletes(current.timestamp);
    (liveness.filter(is_live), visible)
}

fn visible_row(row: &[u8], covering: Deletion, now: i64) -> VisibleRow {
    let (stats, out) = live(row, covering, now);
    if !stats.exists {
        assert!(out.is_empty());
        return (None, BTreeMap::new());
    }
    let row = RowRef::parse(&out).unwrap();
    row.validate().unwrap();
    let cells = row.entries().map(|entry| match entry.unwrap() {
        Entry::Cell(cell) => {
            let cell_key = (cell.column.0, cell.path.map(<[u8]>::to_vec));
            (cell_key, (cell.timestamp, cell.ttl(), cell.value.to_vec()))
        }
        Entry::ColumnDeletion(..) => panic!("live rows contain no deletions"),
    });
    (row.liveness(), cells.collect())
}

proptest! {
    // PROPTEST_CASES can raise the case count.
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(1000)))]

    #[test]
    fn merge_is_commutative_associative_and_idempotent(
        rows in rows(), split_index in 0..6usize, earlier_deletion in covering(),
        covering in covering()
    ) {
        let merged_row = merged(&rows, covering);
        let mut reversed = rows.clone();
        reversed.reverse();
        prop_assert_eq!(&merged(&reversed, covering), &merged_row);
        let (left, right) = rows.split_at(split_index.min(rows.len()));
        let (left, right) = (merged(left, Deletion::NONE), merged(right, covering));
        prop_assert_eq!(&merged(&[left.clone(), right.clone()], covering), &merged_row);
        let earlier_deletion =
            if earlier_deletion <= covering { earlier_deletion } else { Deletion::NONE };
        let left = merged(&[left], earlier_deletion);
        prop_assert_eq!(&merged(&[left, right], covering), &merged_row);
        prop_assert_eq!(&merged(&[merged_row.clone(), merged_row.clone()], covering), &merged_row);
        prop_assert_eq!(&merged(&[merged_row.clone(), rows[0].clone()], covering), &merged_row);
    }

    #[test]
    fn visible_row_matches_reference(
        rows in rows(), covering in covering(), now in TIMES
    ) {
        let expected = reference(&rows, covering, now);
        let visible = visible_row(&merged(&rows, covering), Deletion::NONE, now);
        prop_assert_eq!(visible, expected.clone());
        prop_assert_eq!(visible_row(&merged(&rows, Deletion::NONE), covering, now), expected);
    }

    #[test]
    fn compaction_timing_does_not_affect_reads(
        rows in rows(), split_index in 0..6usize, compacted_at in TIMES, delay in 0..2i64
    ) {
        let now = compacted_at + delay;
        let (left, right) = rows.split_at(split_index.min(rows.len()));
        let (left, right) = (merged(left, Deletion::NONE), merged(right, Deletion::NONE));
        let expected = live(&merged(&rows, Deletion::NONE), Deletion::NONE, now);
        let left = purged(&left, compacted_at, false);
        let merged_row = merged(&[left, right], Deletion::NONE);
        prop_assert_eq!(&live(&merged_row, Deletion::NONE, now), &expected);
        let purged_row = purged(&merged_row, compacted_at, true);
        prop_assert_eq!(&live(&purged_row, Deletion::NONE, now), &expected);
    }

    #[test]
    fn full_purge_leaves_only_live_data(rows in rows(), now in TIMES) {
        let merged_row = merged(&rows, Deletion::NONE);
        let remaining = purged(&merged_row, now, true);
        let (stats, out) = live(&merged_row, Deletion::NONE, now);
        prop_assert_eq!(remaining, if stats.exists { out } else { build(&[]) });
    }
}

#[test]
fn later_expiry_wins_before_and_after_compaction() {
    let [short, long] = [(3, b"short"), (9, b"long!")].map(|(expiry, value)| {
        let mut row = RowBuilder::new();
        row.cell(Cell::expiring(ColumnId(1), 1, 2, expiry, value));
        row.finish().unwrap()
    });
    let expected = merged(&[short.clone(), long.clone()], Deletion::NONE);
    assert_eq!(expected, long);
    let compacted = purged(&short, 5, false);
    assert!(compacted.len() < short.len(), "compaction kept the value of an expired cell");
    assert_eq!(merged(&[compacted, long], Deletion::NONE), expected);
}

#[test]
fn single_version_is_shared_not_copied() {
    let row = Slice::from(build(&[RowOp::Liveness(Liveness::new(1))]));
    let merged = merge_slices(std::slice::from_ref(&row), Deletion::NONE, &mut Vec::new());
    let merged = merged.unwrap().unwrap();
    assert_eq!(merged.as_bytes().as_ptr(), row.as_bytes().as_ptr());
    let empty = Slice::from(build(&[]));
    assert_eq!(merge_slices(&[empty], Deletion::NONE, &mut Vec::new()).unwrap(), None);
}

#[test]
fn out_of_order_entries_are_rejected() {
    let [low, high] = [1, 2].map(|id| {
        let mut row = RowBuilder::new();
        row.cell(Cell::live(ColumnId(id), 1, b"v"));
        row.finish().unwrap()
    });
    // Concatenate both entries with the higher column first, using a wrapping column delta.
    let mut malformed = high.clone();
    malformed.extend_from_slice(&[0xFF, 0xFF, 0xFF, 0xFF, 0x0F]);
    malformed.extend_from_slice(&low[10..]);
    let rows = [RowRef::parse(&malformed).unwrap(), RowRef::parse(&low).unwrap()];
    let mut out = b"kept".to_vec();
    assert!(merge_rows(&rows, Deletion::NONE, &mut out).is_err());
    assert_eq!(out, b"kept");
}

#[test]
fn unselected_live_column_keeps_row_alive() {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), 1, b"v")).cell(Cell::tombstone(ColumnId(2), 1, 1));
    let bytes = row.finish().unwrap();
    let row = RowRef::parse(&bytes).unwrap();
    let mut out = Vec::new();
    let columns = ColumnSet::new([ColumnId(2)]);
    let stats =
        live_row(row, Deletion::NONE, ReadTime::at(5), &columns, &DroppedColumns::NONE, &mut out)
            .unwrap();
    assert_eq!(stats, LiveRowStats { exists: true, cells: 0, tombstones: 1 });
    assert_eq!(RowRef::parse(&out).unwrap().entries().count(), 0);
}
