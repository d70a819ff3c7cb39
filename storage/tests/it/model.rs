//! The reference model: a deliberately simple, independent implementation of reconciliation over
//! maps.
//!
//! It keeps every winning cell and every deletion forever and computes visibility on each read, so
//! it shares no logic with the engine.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use helenus_storage::model::counter::{CounterId, Shard};
use helenus_storage::model::{PartitionKey, RowKeyRef};

use crate::collect::{Bytes, ResultCell, ResultPartition, ResultRow};
use crate::ops::{CellOp, Update, Value};

/// Timestamp that represents no deletion.
const NO_DELETION: i64 = i64::MIN;

/// A written cell. The derived ordering is the reconciliation order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ModelCell {
    timestamp: i64,
    /// 0 live, 1 expiring, 2 tombstone.
    kind: u8,
    /// Expiry, or local deletion time of a tombstone.
    expiry_or_deletion_time: i64,
    ttl: Reverse<u32>,
    value: Bytes,
}

#[derive(Clone, Debug)]
struct Row {
    deletion: i64,
    /// Timestamp, expiring, expiry, TTL.
    liveness: Option<(i64, bool, i64, Reverse<u32>)>,
    cells: BTreeMap<(u32, Option<Vec<u8>>), ModelCell>,
    column_deletions: BTreeMap<u32, i64>,
    /// Clock and count, by column and host.
    shards: BTreeMap<(u32, u8), (i64, i64)>,
    deleted_counters: BTreeSet<u32>,
}

impl Default for Row {
    fn default() -> Row {
        Row {
            deletion: NO_DELETION,
            liveness: None,
            cells: BTreeMap::new(),
            column_deletions: BTreeMap::new(),
            shards: BTreeMap::new(),
            deleted_counters: BTreeSet::new(),
        }
    }
}

#[derive(Clone, Debug)]
struct Partition {
    deletion: i64,
    static_row: Row,
    rows: BTreeMap<Vec<u8>, Row>,
    /// Start, end (excluded), timestamp.
    ranges: Vec<(Vec<u8>, Vec<u8>, i64)>,
}

/// The model of one table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    partitions: BTreeMap<PartitionKey, Partition>,
}

/// Parameters of a read of one partition.
pub(crate) struct ModelQuery<'a> {
    pub(crate) slices: &'a [(Vec<u8>, Vec<u8>)],
    pub(crate) reversed: bool,
    pub(crate) columns: Option<&'a [u32]>,
    pub(crate) limit: u32,
    pub(crate) distinct: bool,
    pub(crate) now: i64,
}

/// Returns the position of the row with this clustering prefix.
pub(crate) fn position(prefix: &[u8]) -> Vec<u8> {
    [prefix, &[0x80]].concat()
}

/// Returns the bound before or after a prefix.
pub(crate) fn bound((prefix, after): &(Vec<u8>, bool)) -> Vec<u8> {
    [prefix.as_slice(), &[if *after { 0xFF } else { 0x00 }]].concat()
}

/// Returns the counter id of host `n`.
pub(crate) fn counter_id(n: u8) -> CounterId {
    CounterId { host: [n; 16], generation: 1 }
}

impl Model {
    pub(crate) fn clear(&mut self) {
        self.partitions.clear();
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.partitions.keys()
    }

    /// Iterates over the keys of all rows that were ever written, in ascending order.
    pub(crate) fn row_keys(&self) -> impl Iterator<Item = RowKeyRef<'_>> {
        self.partitions.iter().flat_map(|(key, partition)| {
            partition.rows.keys().map(|position| RowKeyRef { partition: key.as_ref(), position })
        })
    }

    /// Applies one update at `timestamp` (microseconds) and `now` (seconds).
    pub(crate) fn write(&mut self, key: &PartitionKey, update: &Update, timestamp: i64, now: i64) {
        let partition = self.partitions.entry(key.clone()).or_insert_with(|| Partition {
            deletion: NO_DELETION,
            static_row: Row::default(),
            rows: BTreeMap::new(),
            ranges: Vec::new(),
        });
        let Partition { deletion, static_row, rows, ranges } = partition;
        match update {
            Update::Static(cells) => static_row.set(cells, timestamp, now),
            Update::Row(prefix, liveness, cells) => {
                let row = rows.entry(position(prefix)).or_default();
                if let Some(ttl) = liveness {
                    let expiry = if *ttl == 0 { i64::MAX } else { now + i64::from(*ttl) };
                    let new = (timestamp, *ttl != 0, expiry, Reverse(*ttl));
                    row.liveness = row.liveness.max(Some(new));
                }
                row.set(cells, timestamp, now);
            }
            Update::Overwrite(prefix, cells) => {
                let row = rows.entry(position(prefix)).or_default();
                for cell in cells {
                    row.delete_column(cell.column, timestamp - 1);
                }
                row.set(cells, timestamp, now);
            }
            Update::RowDeletion(prefix) => {
                let row = rows.entry(position(prefix)).or_default();
                row.deletion = row.deletion.max(timestamp);
            }
            Update::Range(start, end) => {
                let (start, end) = (bound(start), bound(end));
                if start < end {
                    ranges.push((start, end, timestamp));
                }
            }
            Update::PartitionDeletion => {
                *deletion = timestamp.max(*deletion);
                ranges.retain(|(_, _, timestamp)| *timestamp > *deletion);
            }
            Update::Increment(..) => unreachable!("counter updates go through `increment`"),
            Update::CounterDeletion(prefix) => {
                let row = rows.entry(position(prefix)).or_default();
                row.deleted_counters.insert(crate::ops::COUNTER_COLUMN);
            }
        }
    }

    /// Returns whether the counter was deleted. Incrementing a deleted counter has undefined
    /// results.
    pub(crate) fn is_counter_deleted(&self, key: &PartitionKey, prefix: &[u8]) -> bool {
        let row = self.partitions.get(key).and_then(|p| p.rows.get(&position(prefix)));
        row.is_some_and(|row| !row.deleted_counters.is_empty())
    }

    /// Adds `delta` to the counter shard of `host` and returns the updated shard.
    pub(crate) fn increment(
        &mut self,
        key: &PartitionKey,
        prefix: &[u8],
        host: u8,
        delta: i64,
        timestamp: i64,
    ) -> Shard {
        self.write(key, &Update::Row(prefix.to_vec(), None, Vec::new()), timestamp, 0);
        let column = crate::ops::COUNTER_COLUMN;
        let partition = self.partitions.get_mut(key).unwrap();
        let row = partition.rows.get_mut(&position(prefix)).unwrap();
        let shard = row.shards.entry((column, host)).or_insert((timestamp - 1, 0));
        *shard = (timestamp.max(shard.0 + 1), shard.1 + delta);
        Shard::new(counter_id(host), shard.0, shard.1)
    }

    /// Returns the visible contents of one partition.
    pub(crate) fn read(
        &self,
        key: &PartitionKey,
        query: &ModelQuery<'_>,
    ) -> Option<ResultPartition> {
        let partition = self.partitions.get(key)?;
        let static_row = partition.static_row.visible(partition.deletion, query);
        let mut rows = Vec::new();
        for (position, row) in &partition.rows {
            let is_selected =
                query.slices.iter().any(|(start, end)| start <= position && position < end);
            if is_selected
                && let Some(row) = row.visible(partition.covering_deletion(position), query)
            {
                rows.push((position.clone(), row));
            }
        }
        if query.reversed {
            rows.reverse();
        }
        rows.truncate(query.limit as usize);
        if static_row.is_none() && rows.is_empty() {
            return None;
        }
        if query.distinct {
            rows.clear();
        }
        Some(ResultPartition { key: key.clone(), static_row, rows })
    }
}

impl Partition {
    fn covering_deletion(&self, position: &[u8]) -> i64 {
        let covering_ranges = self
            .ranges
            .iter()
            .filter(|(start, end, _)| start.as_slice() <= position && position < end.as_slice());
        covering_ranges.map(|(_, _, timestamp)| *timestamp).fold(self.deletion, i64::max)
    }
}

impl Row {
    fn delete_column(&mut self, column: u32, timestamp: i64) {
        let deletion = self.column_deletions.entry(column).or_insert(NO_DELETION);
        *deletion = timestamp.max(*deletion);
    }

    fn set(&mut self, cells: &[CellOp], timestamp: i64, now: i64) {
        for CellOp { column, path, value } in cells {
            let (kind, end, ttl, value) = match value {
                Value::Live(value) => (0, 0, 0, value.clone()),
                Value::Expiring(value, ttl) => (1, now + i64::from(*ttl), *ttl, value.clone()),
                Value::Tombstone => (2, now, 0, Bytes(Vec::new())),
            };
            let new = ModelCell {
                timestamp,
                kind,
                expiry_or_deletion_time: end,
                ttl: Reverse(ttl),
                value,
            };
            let current = self.cells.entry((*column, path.clone())).or_insert_with(|| new.clone());
            if *current < new {
                *current = new;
            }
        }
    }

    fn visible(&self, covering_deletion: i64, query: &ModelQuery<'_>) -> Option<ResultRow> {
        let now = query.now;
        let deleted_through = covering_deletion.max(self.deletion);
        let liveness = self
            .liveness
            .filter(|(timestamp, expiring, expiry, _)| {
                *timestamp > deleted_through && (!expiring || now < *expiry)
            })
            .map(|(timestamp, _, expiry, Reverse(ttl))| (timestamp, ttl, expiry));
        let mut exists = liveness.is_some();
        let mut visible_cells: Vec<ResultCell> = Vec::new();
        let is_selected = |column: u32| {
            query.columns.is_none_or(|selected_columns| selected_columns.contains(&column))
        };
        for ((column, path), cell) in &self.cells {
            let deletion = self.column_deletions.get(column).copied().unwrap_or(NO_DELETION);
            let is_live = cell.timestamp > deleted_through.max(deletion)
                && (cell.kind == 0 || cell.kind == 1 && now < cell.expiry_or_deletion_time);
            exists |= is_live;
            if is_live && is_selected(*column) {
                let end = if cell.kind == 0 { i64::MAX } else { cell.expiry_or_deletion_time };
                let (value, Reverse(ttl)) = (cell.value.clone(), cell.ttl);
                visible_cells.push((*column, path.clone(), cell.timestamp, value, ttl, end));
            }
        }
        if let Some(counter) = self.counter(crate::ops::COUNTER_COLUMN, deleted_through) {
            exists = true;
            if is_selected(counter.0) {
                visible_cells.push(counter);
            }
        }
        exists.then_some(ResultRow { liveness, cells: visible_cells })
    }

    fn counter(&self, column: u32, deleted_through: i64) -> Option<ResultCell> {
        if self.deleted_counters.contains(&column) {
            return None;
        }
        let mut value = Vec::new();
        let mut newest = NO_DELETION;
        for ((shard_column, host), (clock, count)) in &self.shards {
            if *shard_column == column && *clock > deleted_through {
                newest = newest.max(*clock);
                Shard::new(counter_id(*host), *clock, *count).encode(&mut value);
            }
        }
        (newest > NO_DELETION).then_some((column, None, newest, Bytes(value), 0, i64::MAX))
    }
}
