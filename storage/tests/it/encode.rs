//! Translates model test operations into mutations and read commands, and computes expected
//! results.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_storage::model::{
    Cell, ColumnId, ColumnSet, Deletion, Liveness, MutationBuilder, PartitionBound, PartitionKey,
    PositionRange, RowBuilder, Slice,
};
use helenus_storage::{Partitions, ReadCommand};

use crate::collect::ResultPartition;
use crate::harness::{KEYSPACE, key};
use crate::model::{Model, ModelQuery, bound, counter_id, position};
use crate::ops::{COUNTER_COLUMN, CellOp, Keys, ReadOp, Update, Value, WriteOp};

/// Applies a write to the model and returns the encoded mutation. `wall_micros` is the wall clock
/// time, and `now` is the same time in seconds.
pub(crate) fn encode(model: &mut Model, write: &WriteOp, wall_micros: i64, now: i64) -> Vec<u8> {
    let key = key(write.key);
    let timestamp = wall_micros + write.timestamp_offset;
    let mut builder = MutationBuilder::new(KEYSPACE, key.as_ref());
    let table = builder.table(write.table);
    for update in &write.updates {
        if let Update::Increment(prefix, host, delta) = update {
            if model.is_counter_deleted(&key, prefix) {
                continue;
            }
            let shard = model.increment(&key, prefix, *host, *delta, timestamp);
            let mut value = Vec::new();
            shard.encode(&mut value);
            assert_eq!(shard.id, counter_id(*host));
            let mut row = RowBuilder::new();
            row.cell(Cell::counter(ColumnId(COUNTER_COLUMN), shard.clock, &value));
            table.row(&position(prefix), &row.finish().unwrap());
            continue;
        }
        model.write(&key, update, timestamp, now);
        let deletion = Deletion::new(timestamp, now);
        match update {
            Update::Static(cells) => {
                let row = build_row(None, None, cells, timestamp, now);
                table.static_row(&row).unwrap();
            }
            Update::Row(prefix, ttl, cells) => {
                let liveness =
                    ttl.map(|ttl| Liveness::expiring(timestamp, ttl, now + i64::from(ttl)));
                let row = build_row(liveness, None, cells, timestamp, now);
                table.row(&position(prefix), &row);
            }
            Update::Overwrite(prefix, cells) => {
                let column_deletion = Some(Deletion::new(timestamp - 1, now));
                let row = build_row(None, column_deletion, cells, timestamp, now);
                table.row(&position(prefix), &row);
            }
            Update::RowDeletion(prefix) => {
                let mut row = RowBuilder::new();
                row.deletion(deletion);
                table.row(&position(prefix), &row.finish().unwrap());
            }
            Update::Range(start, end) => {
                let range = PositionRange {
                    start: Slice::from(bound(start)),
                    end: Slice::from(bound(end)),
                };
                if !range.is_empty() {
                    table.range_tombstone(&range, deletion);
                }
            }
            Update::PartitionDeletion => {
                table.partition_deletion(deletion);
            }
            Update::CounterDeletion(prefix) => {
                let mut row = RowBuilder::new();
                row.cell(Cell::counter_tombstone(ColumnId(COUNTER_COLUMN), timestamp, now));
                table.row(&position(prefix), &row.finish().unwrap());
            }
            Update::Increment(..) => {}
        }
    }
    builder.finish().unwrap()
}

fn build_row(
    liveness: Option<Liveness>,
    column_deletion: Option<Deletion>,
    cells: &[CellOp],
    timestamp: i64,
    now: i64,
) -> Vec<u8> {
    let mut row = RowBuilder::new();
    if let Some(liveness) = liveness {
        row.liveness(liveness);
    }
    for CellOp { column, path, value } in cells {
        let column = ColumnId(*column);
        if let Some(deletion) = column_deletion {
            row.column_deletion(column, deletion);
        }
        let cell = match value {
            Value::Live(value) => Cell::live(column, timestamp, &value.0),
            Value::Expiring(value, ttl) => {
                Cell::expiring(column, timestamp, *ttl, now + i64::from(*ttl), &value.0)
            }
            Value::Tombstone => Cell::tombstone(column, timestamp, now),
        };
        row.cell(match path {
            Some(path) => cell.with_path(path),
            None => cell,
        });
    }
    row.sort_and_finish().unwrap()
}

/// Returns the read command for `op`.
pub(crate) fn read_command(op: &ReadOp, model: &Model, now: i64) -> ReadCommand {
    let range = |(start, end): &(Vec<u8>, Vec<u8>)| PositionRange {
        start: Slice::copy(start),
        end: Slice::copy(end),
    };
    let columns = op.columns.as_ref().map_or(ColumnSet::All, |columns| {
        ColumnSet::new(columns.iter().map(|column| ColumnId(*column)))
    });
    ReadCommand {
        slices: resolve_slices(op).iter().map(range).collect(),
        reversed: op.reversed,
        columns,
        rows_per_partition_max: op.limit,
        distinct: op.distinct,
        ..ReadCommand::new(op.table, resolve_partitions(op, model).0, now)
    }
}

/// Returns the result that the model predicts for `op`.
pub(crate) fn expected(op: &ReadOp, model: &Model, now: i64) -> Vec<ResultPartition> {
    let slices = resolve_slices(op);
    let query = ModelQuery {
        slices: &slices,
        reversed: op.reversed,
        columns: op.columns.as_deref(),
        limit: op.limit,
        distinct: op.distinct,
        now,
    };
    let (_, keys) = resolve_partitions(op, model);
    keys.iter().filter_map(|key| model.read(key, &query)).collect()
}

fn resolve_partitions(op: &ReadOp, model: &Model) -> (Partitions, Vec<PartitionKey>) {
    match &op.keys {
        Keys::One(n) => (Partitions::Single(key(*n)), vec![key(*n)]),
        Keys::Many(numbers) => {
            let mut keys = Vec::new();
            for n in numbers {
                if !keys.contains(&key(*n)) {
                    keys.push(key(*n));
                }
            }
            (Partitions::Many(keys.clone()), keys)
        }
        Keys::Range(from, to) => {
            let start = match from {
                None => PartitionBound::Min,
                Some((n, true)) => PartitionBound::AtKey(key(*n)),
                Some((n, false)) => PartitionBound::AfterKey(key(*n)),
            };
            let end = match to {
                None => PartitionBound::Max,
                Some((n, true)) => PartitionBound::After(key(*n).token),
                Some((n, false)) => PartitionBound::AtKey(key(*n)),
            };
            let keys = model.keys();
            let keys_in_range =
                keys.filter(|key| start.is_before(key.as_ref()) && !end.is_before(key.as_ref()));
            let keys = keys_in_range.cloned().collect();
            (Partitions::Range { start, end }, keys)
        }
    }
}

/// Pairs the operation's bounds into ascending, disjoint slices.
fn resolve_slices(op: &ReadOp) -> Vec<(Vec<u8>, Vec<u8>)> {
    let Some(bounds) = &op.slices else { return vec![(vec![0x00], vec![0xFF])] };
    let mut bounds: Vec<Vec<u8>> = bounds.iter().map(bound).collect();
    bounds.sort();
    bounds.dedup();
    bounds.as_chunks().0.iter().map(|[start, end]| (start.clone(), end.clone())).collect()
}
