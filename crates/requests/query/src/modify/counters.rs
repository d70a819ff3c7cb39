//! Sums the counter deltas of a request, so that each counter is written once.
//!
//! Every write of a shard advances its clock. A second write would be newer than the request's
//! timestamp, and would survive a deletion in the same batch.

use std::collections::BTreeMap;

use helenus_replica::storage_error;
use helenus_storage::model::counter::{SHARD_BYTES, Shard};
use helenus_storage::model::{Cell, ColumnId, KeyspaceId, PartitionKey, RowBuilder, TableId};

use helenus_coordinator::unassigned_counter_id;
use helenus_request::error::Result;

use super::read::RowScope;
use super::write::MutationSet;

/// Identifies a row. The clustering position is `None` for the static row.
type RowId = (KeyspaceId, TableId, PartitionKey, Option<Vec<u8>>);

#[derive(Debug, Default)]
struct RowDeltas {
    original_key: Option<Vec<u8>>,
    columns: BTreeMap<ColumnId, i64>,
}

/// The net change of each counter that a request updates.
#[derive(Debug, Default)]
pub(super) struct CounterDeltas {
    rows: BTreeMap<RowId, RowDeltas>,
    /// Approximate encoded size of the updates, before summing.
    pub(super) bytes: usize,
}

impl CounterDeltas {
    pub(super) fn add(&mut self, scope: &RowScope<'_>, column: ColumnId, delta: i64) {
        let position = scope.position.map(<[u8]>::to_vec);
        self.bytes += SHARD_BYTES + position.as_ref().map_or(0, Vec::len);
        let id = (scope.keyspace, scope.table, scope.key.clone(), position);
        let row = self.rows.entry(id).or_default();
        row.original_key = row.original_key.take().max(scope.original_key.map(<[u8]>::to_vec));
        let sum = row.columns.entry(column).or_default();
        *sum = sum.wrapping_add(delta);
    }
}

impl MutationSet {
    /// Writes the accumulated deltas as unassigned shards, which a counter leader replaces.
    pub(super) fn write_counters(&mut self, timestamp: i64) -> Result<()> {
        let mut value = Vec::new();
        for ((keyspace, table, key, position), deltas) in std::mem::take(&mut self.counters).rows {
            let mut row = RowBuilder::new();
            if let Some(original_key) = &deltas.original_key {
                row.original_key(original_key);
            }
            for (column, delta) in deltas.columns {
                let shard = Shard::new(unassigned_counter_id(), timestamp, delta);
                value.clear();
                shard.encode(&mut value);
                row.cell(Cell::counter(column, shard.clock, &value));
            }
            let update = self.partition(keyspace, &key).table(table);
            let row = row.finish().map_err(storage_error)?;
            if let Some(position) = position {
                update.row(&position, &row);
            } else {
                update.static_row(&row).map_err(storage_error)?;
            }
        }
        Ok(())
    }
}
