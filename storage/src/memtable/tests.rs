//! Memtable tests against a reference model that merges lazily.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::model::position::ROW;
use crate::model::{
    Cell, ColumnId, Deletion, KeyspaceId, Liveness, MutationBuilder, MutationRef, PositionRange,
    RangeTombstones, RowBuilder, RowRef, Unfiltered, merge_rows,
};

const TABLE: TableId = TableId(7);

/// One operation in an update. Keys, positions and timestamps collide on purpose.
#[derive(Clone, Debug)]
enum Operation {
    Row { position: u8, column: u32, timestamp: i64, bytes: usize },
    Element { position: u8, path: u16, timestamp: i64 },
    Static { timestamp: i64 },
    DeleteRow { position: u8, timestamp: i64 },
    DeleteRange { start: u8, end: u8, timestamp: i64 },
    DeletePartition { timestamp: i64 },
}

fn operation() -> impl Strategy<Value = Operation> {
    let (position, timestamp) = (0..12u8, 0..50i64);
    let bytes = prop_oneof![8 => 0..40usize, 1 => 1000..5000usize];
    prop_oneof![
        6 => (position.clone(), 1..4u32, timestamp.clone(), bytes).prop_map(
            |(position, column, timestamp, bytes)| {
                Operation::Row { position, column, timestamp, bytes }
            }
        ),
        3 => (0..2u8, any::<u16>(), timestamp.clone()).prop_map(|(position, path, timestamp)| {
            Operation::Element { position, path, timestamp }
        }),
        1 => timestamp.clone().prop_map(|timestamp| Operation::Static { timestamp }),
        1 => (position.clone(), timestamp.clone())
            .prop_map(|(position, timestamp)| Operation::DeleteRow { position, timestamp }),
        1 => (position, 1..9u8, timestamp.clone()).prop_map(|(start, length, timestamp)| {
            Operation::DeleteRange { start, end: start + length, timestamp }
        }),
        1 => timestamp.prop_map(|timestamp| Operation::DeletePartition { timestamp }),
    ]
}

fn row_position(position: u8) -> Slice {
    Slice::copy(&[0x30, position, ROW])
}

fn key(number: u8) -> PartitionKey {
    // Several keys share a token.
    let token = Token((i64::from(number) / 3 - 1) * (i64::MAX / 2));
    PartitionKey { token, key: Slice::copy(&[b'k', number]) }
}

fn row(build: impl FnOnce(&mut RowBuilder) -> &mut RowBuilder) -> Vec<u8> {
    let mut row = RowBuilder::new();
    build(&mut row);
    row.finish().unwrap()
}

/// A partition with all row versions kept unmerged.
#[derive(Clone, Default)]
struct Model {
    deletion: Deletion,
    newest: LogPosition,
    static_rows: Vec<Vec<u8>>,
    rows: BTreeMap<Slice, Vec<Vec<u8>>>,
    ranges: RangeTombstones,
}

impl Model {
    fn row(&mut self, mutation: &mut MutationBuilder, position: u8, row: Vec<u8>) {
        mutation.table(TABLE).row(&row_position(position), &row);
        self.rows.entry(row_position(position)).or_default().push(row);
    }

    /// Adds the operation to the mutation and to the model.
    fn add(&mut self, operation: &Operation, mutation: &mut MutationBuilder) {
        match *operation {
            Operation::Row { position, column, timestamp, bytes } => {
                let value = vec![timestamp as u8; bytes];
                let row = row(|row| {
                    row.liveness(Liveness::new(timestamp));
                    row.cell(Cell::live(ColumnId(column), timestamp, &value))
                });
                self.row(mutation, position, row);
            }
            Operation::Element { position, path, timestamp } => {
                let path = path.to_be_bytes();
                let cell = Cell::live(ColumnId(9), timestamp, b"element").with_path(&path);
                self.row(mutation, position, row(|row| row.cell(cell)));
            }
            Operation::Static { timestamp } => {
                let cell = Cell::live(ColumnId(5), timestamp, b"static");
                let row = row(|row| row.cell(cell));
                mutation.table(TABLE).static_row(&row).unwrap();
                self.static_rows.push(row);
            }
            Operation::DeleteRow { position, timestamp } => {
                let deletion = Deletion::new(timestamp, 1);
                self.row(mutation, position, row(|row| row.deletion(deletion)));
            }
            Operation::DeleteRange { start, end, timestamp } => {
                let range = PositionRange::new(row_position(start), row_position(end));
                let deletion = Deletion::new(timestamp, 1);
                mutation.table(TABLE).range_tombstone(&range, deletion);
                self.ranges.add(&range, deletion);
            }
            Operation::DeletePartition { timestamp } => {
                let deletion = Deletion::new(timestamp, 1);
                mutation.table(TABLE).partition_deletion(deletion);
                self.deletion = self.deletion.newer(deletion);
            }
        }
    }

    fn items(&self, range: &PositionRange, reversed: bool) -> Vec<Unfiltered> {
        let rows = self.rows.iter().filter(|(position, _)| range.contains(position));
        let mut items: Vec<_> = rows
            .map(|(position, rows)| {
                let (position, row) = (position.clone(), merged(rows));
                Unfiltered::Row { position, row }
            })
            .chain(self.ranges.markers(range, false))
            .collect();
        let is_row = |item: &Unfiltered| matches!(item, Unfiltered::Row { .. });
        items.sort_by_key(|item| (item.position().clone(), is_row(item)));
        if reversed {
            items.reverse();
        }
        items
    }
}

fn merged(rows: &[Vec<u8>]) -> Slice {
    // One merge takes quadratic time in the number of rows.
    if rows.len() > 1000 {
        let parts: Vec<_> = rows.chunks(100).map(|part| merged(part).to_vec()).collect();
        return merged(&parts);
    }
    let rows: Vec<_> = rows.iter().map(|row| RowRef::parse(row).unwrap()).collect();
    let mut out = Vec::new();
    assert!(merge_rows(&rows, Deletion::NONE, &mut out).unwrap());
    Slice::from(out)
}

fn check(partition: &MemPartition, model: &Model, range: &PositionRange) {
    let header = partition.header().unwrap();
    assert_eq!((header.deletion, partition.newest_log_position()), (model.deletion, model.newest));
    let static_row = (!model.static_rows.is_empty()).then(|| merged(&model.static_rows));
    assert_eq!(header.static_row, static_row);
    for range in [range, &PositionRange::full()] {
        for reversed in [false, true] {
            let items = partition.iter(range, reversed).collect::<Result<Vec<_>>>().unwrap();
            assert_eq!(items, model.items(range, reversed), "{range:?} reversed: {reversed}");
        }
    }
}

fn apply(memtable: &Memtable, mutation: MutationBuilder, position: u64) {
    let bytes = mutation.finish().unwrap();
    let mutation = MutationRef::parse(&bytes).unwrap();
    for update in mutation.tables() {
        memtable.apply(mutation.key(), &update.unwrap(), LogPosition(position)).unwrap();
    }
}

fn scan(memtable: &Memtable) -> Vec<(PartitionKey, MemPartition)> {
    let mut bound = PartitionBound::Min;
    std::iter::from_fn(|| {
        let scanned = memtable.next_partition(&bound)?;
        bound = PartitionBound::AfterKey(scanned.0.clone());
        Some(scanned)
    })
    .collect()
}

/// Returns the keys in the order that batched scans and flushes visit them.
fn scan_batched(memtable: &Memtable) -> Vec<PartitionKey> {
    let mut keys = Vec::new();
    let mut batch = Vec::new();
    loop {
        let bound = keys.last().cloned().map_or(PartitionBound::Min, PartitionBound::AfterKey);
        memtable.next_partitions(&bound, &mut batch, keys.len() % 5 + 1);
        assert!(batch.len() <= keys.len() % 5 + 1);
        if batch.is_empty() {
            return keys;
        }
        keys.extend(std::iter::from_fn(|| batch.pop()).map(|partition| partition.key()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn matches_reference_model(
        updates in vec((0..9u8, vec(operation(), 1..4)), 1..120),
        shards in 1..9usize, start in 0..12u8, end in 0..12u8
    ) {
        let memtable = Memtable::new(TABLE, shards);
        let mut models: BTreeMap<PartitionKey, Model> = BTreeMap::new();
        let range = PositionRange::new(row_position(start), row_position(end));
        let mut snapshot = None;
        for (index, (number, operations)) in updates.iter().enumerate() {
            let key = key(*number);
            let mut mutation = MutationBuilder::new(KeyspaceId(1), key.as_ref());
            mutation.table(TABLE);
            let mut model = models.get(&key).cloned().unwrap_or_default();
            operations.iter().for_each(|operation| model.add(operation, &mut mutation));
            model.newest = LogPosition(index as u64 + 1);
            models.insert(key.clone(), model.clone());
            apply(&memtable, mutation, index as u64 + 1);
            if index == updates.len() / 2 {
                snapshot = memtable.partition(&key).map(|partition| (partition, model));
            }
        }
        if let Some((partition, model)) = &snapshot {
            check(partition, model, &range);
        }
        let scanned = scan(&memtable);
        let keys: Vec<_> = scanned.iter().map(|(key, _)| key.clone()).collect();
        prop_assert_eq!(&keys, &models.keys().cloned().collect::<Vec<_>>());
        prop_assert_eq!(keys, scan_batched(&memtable));
        prop_assert_eq!(memtable.partitions(), models.len());
        for (key, partition) in &scanned {
            check(partition, &models[key], &range);
            check(&memtable.partition(key).unwrap(), &models[key], &range);
        }
    }
}

#[test]
fn batched_scan_returns_all_partitions_in_order() {
    let memtable = Memtable::new(TABLE, 2);
    let count = 320;
    for number in 0..count {
        // Spread the keys over both shards, out of order.
        let token = Token((number * 7 % count - count / 2) << 48);
        let key = PartitionKey { token, key: Slice::copy(&number.to_string().into_bytes()) };
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key.as_ref());
        mutation.table(TABLE).partition_deletion(Deletion::new(1, 1));
        apply(&memtable, mutation, number as u64 + 1);
    }
    let keys = scan_batched(&memtable);
    assert_eq!(keys.len() as i64, count);
    assert!(keys.is_sorted());
}

#[test]
fn growing_collection_is_not_copied_on_every_write() {
    let memtable = Memtable::new(TABLE, 1);
    let key = key(1);
    let mut model = Model::default();
    for path in 0..20_000u16 {
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key.as_ref());
        let operation =
            Operation::Element { position: 0, path: path.wrapping_mul(40_503), timestamp: 1 };
        model.add(&operation, &mut mutation);
        apply(&memtable, mutation, 1);
    }
    model.newest = LogPosition(1);
    let partition = memtable.partition(&key).unwrap();
    let StoredPartition::Wide(wide) = &partition.slot else { panic!("expected a wide partition") };
    let row = wide.rows.get(&row_position(0)).unwrap();
    assert!((2..12).contains(&row.versions()), "{} versions", row.versions());
    check(&partition, &model, &PositionRange::full());
}

#[test]
fn updates_are_atomic_for_readers() {
    let memtable = Memtable::new(TABLE, 4);
    let key = key(2);
    let write = |number: i64| {
        let value = number.to_be_bytes();
        let row = row(|row| row.cell(Cell::live(ColumnId(1), number, &value)));
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key.as_ref());
        let update = mutation.table(TABLE);
        for position in 0..40 {
            update.row(&row_position(position), &row);
        }
        apply(&memtable, mutation, number as u64);
    };
    write(0);
    let all_rows = || {
        let partition = memtable.partition(&key).unwrap();
        let rows: Vec<_> = partition
            .iter(&PositionRange::full(), false)
            .map(|item| match item.unwrap() {
                Unfiltered::Row { row, .. } => row,
                marker => panic!("unexpected range tombstone marker: {marker:?}"),
            })
            .collect();
        assert_eq!(rows.len(), 40);
        assert!(rows.iter().all(|row| *row == rows[0]), "observed a partial update");
        partition.newest_log_position()
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (1..2000).for_each(write));
        while all_rows() < LogPosition(1999) {}
    });
}

#[test]
fn malformed_update_changes_nothing() {
    let memtable = Memtable::new(TABLE, 1);
    let key = key(0);
    let valid_row = row(|row| row.liveness(Liveness::new(1)));
    let mut truncated_row = row(|row| row.cell(Cell::live(ColumnId(1), 1, b"value")));
    truncated_row.truncate(truncated_row.len() - 1);
    for (position, row) in
        [(row_position(2), &truncated_row), (Slice::copy(&[0x30, 2, 0xFF]), &valid_row)]
    {
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key.as_ref());
        mutation.table(TABLE).row(&row_position(1), &valid_row).row(&position, row);
        let bytes = mutation.finish().unwrap();
        let mutation = MutationRef::parse(&bytes).unwrap();
        let update = mutation.tables().next().unwrap().unwrap();
        assert!(memtable.apply(mutation.key(), &update, LogPosition(1)).is_err());
        assert!(memtable.is_empty() && memtable.bytes() == 0);
        assert!(memtable.partition(&key).is_none());
    }
}

#[test]
fn shard_order_matches_token_order() {
    let memtable = Memtable::new(TABLE, 6);
    assert_eq!(memtable.shards.len(), 8);
    let index = |token| memtable.shard_index(Token(token));
    assert_eq!((index(i64::MIN), index(-1), index(0), index(i64::MAX)), (0, 3, 4, 7));
    let single = Memtable::new(TABLE, 1);
    assert_eq!(single.shard_index(Token(i64::MAX)), 0);
    assert_eq!((single.min_timestamp(), single.max_timestamp()), (i64::MAX, i64::MIN));
}

/// Returns heap bytes per value byte for `partitions` x `rows` rows with `columns` values of
/// `bytes` each.
fn overhead(partitions: u32, rows: u32, columns: u32, bytes: usize) -> f64 {
    let memtable = Memtable::new(TABLE, 16);
    let value = vec![b'v'; bytes];
    for number in 0..partitions * rows {
        let partition = number % partitions;
        let name = format!("key{partition:07}");
        // A hash good enough to spread tokens.
        let token = Token((u64::from(partition) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) as i64);
        let mut position = vec![0x30, 0x80];
        position.extend_from_slice(&(number / partitions).to_be_bytes());
        position.push(ROW);
        let row = row(|row| {
            row.liveness(Liveness::new(1_700_000_000_000_000));
            for column in 1..=columns {
                row.cell(Cell::live(ColumnId(column), 1_700_000_000_000_000, &value));
            }
            row
        });
        let key = PartitionKeyRef { token, key: name.as_bytes() };
        let mut mutation = MutationBuilder::new(KeyspaceId(1), key);
        let clustering_position = if rows == 1 { &[ROW][..] } else { &position };
        mutation.table(TABLE).row(clustering_position, &row);
        apply(&memtable, mutation, u64::from(number));
    }
    let raw_bytes = f64::from(partitions * rows * columns) * bytes as f64;
    memtable.bytes() as f64 / raw_bytes
}

#[test]
fn memory_overhead_is_bounded() {
    let cases = [(20_000, 1, 1, 200, 1.6), (20_000, 1, 5, 34, 2.2)];
    let wide = [(20, 1000, 1, 200, 1.6), (20, 1000, 5, 34, 2.2)];
    for (partitions, rows, columns, bytes, ratio_max) in cases.into_iter().chain(wide) {
        let ratio = overhead(partitions, rows, columns, bytes);
        let description = format!("{partitions} x {rows} rows of {columns} x {bytes} bytes");
        println!("{description}: {ratio:.2} times the raw bytes");
        assert!(ratio > 1.0 && ratio <= ratio_max, "{description}: {ratio:.2} times the raw bytes");
    }
}
