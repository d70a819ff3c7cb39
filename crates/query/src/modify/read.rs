//! Read-before-write: fetches the rows needed by conditions, counters and list operations.

use std::collections::BTreeMap;

use cql_lite::wire::Consistency;
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{
    Cell, ColumnId, Entry, KeyspaceId, LogPosition, PartitionKey, RowBuilder, RowRef, TableId,
};
use helenus_storage::{
    BlockList, Budget, Cursor, Partitions, ReadCommand, ReadStatus, ReadTracker,
};

use crate::services::Services;
use crate::source::{Source, SourceRead};
use helenus_common::error::{Error, Result};
use helenus_coordinator::read::ReadReady;
use helenus_coordinator::{PartitionRows, ReadParams, RowSelection};

/// Each operation that reads a column re-merges the row's stored and pending cells. This bounds the
/// resulting quadratic work per request, beyond one pass over the rows read.
const MERGED_BYTES_MAX: usize = 32 << 20;

/// The rows that a request reads before it writes.
#[derive(Default)]
pub(crate) struct ReadSet {
    pending: BTreeMap<(TableId, PartitionKey), RowSelection>,
    results: BTreeMap<(TableId, PartitionKey), PartitionRows>,
    /// The consistency level for replica reads, or `None` to read only locally.
    consistency: Option<Consistency>,
    /// The read in progress.
    current: Option<(ReadCommand, Source, PartitionRows)>,
    newest_position: LogPosition,
    read_bytes: usize,
    merged_bytes: usize,
}

/// The outcome of one read step.
pub(crate) enum ReadProgress {
    Complete,
    Yield,
    NeedsBlocks(BlockList),
    TombstoneLimit,
    /// Waiting for replica responses.
    Wait(BoxFuture<'static, ReadReady>),
}

impl std::fmt::Debug for ReadProgress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReadProgress")
    }
}

impl ReadSet {
    /// Reads from replicas at `consistency`, like a `SELECT`, instead of only locally.
    pub(crate) fn read_from_replicas(&mut self, consistency: Consistency) {
        self.consistency = Some(consistency);
    }

    fn selection_mut(&mut self, table: TableId, key: &PartitionKey) -> &mut RowSelection {
        self.pending.entry((table, key.clone())).or_default()
    }

    /// Requests a partition's static row and, optionally, its first row.
    pub(crate) fn request_partition(
        &mut self,
        table: TableId,
        key: &PartitionKey,
        first_row: bool,
    ) {
        let selection = self.selection_mut(table, key);
        if first_row {
            selection.first_row();
        }
    }

    /// Requests a row.
    pub(crate) fn request_row(&mut self, table: TableId, key: &PartitionKey, position: &[u8]) {
        self.selection_mut(table, key).row(position);
    }

    /// Returns the table id and key of each partition that has not been read yet.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.pending.keys().map(|(table, key)| (table.0, &*key.key))
    }

    /// Returns the partitions that have not been read yet.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (TableId, &PartitionKey)> {
        self.pending.keys().map(|(table, key)| (*table, key))
    }

    /// Returns the newest commit log position that the reads observed.
    pub(crate) fn newest_position(&self) -> LogPosition {
        self.newest_position
    }

    /// Advances the reads without blocking.
    pub(crate) fn step(
        &mut self,
        services: &Services,
        now_seconds: i64,
        budget: &mut Budget,
    ) -> Result<ReadProgress> {
        loop {
            if self.current.is_none() {
                let Some(((table, key), selection)) = self.pending.pop_first() else {
                    return Ok(ReadProgress::Complete);
                };
                let max_tombstones = services.guardrails.limits.tombstone.fail();
                let command = selection.command(table, key, now_seconds, max_tombstones);
                let source = match self.consistency {
                    Some(consistency) => open(services, &command, consistency)?,
                    None => Source::Stored(Cursor::new(&command)),
                };
                self.current = Some((command, source, PartitionRows::default()));
            }
            let Some((command, source, rows)) = &mut self.current else { continue };
            let consistency = self.consistency.unwrap_or(Consistency::One);
            let read = match source.read(&services.engine, command, rows, budget, consistency)? {
                SourceRead::Ended(read) => read,
                SourceRead::Wait(responses) => return Ok(ReadProgress::Wait(responses)),
            };
            match read {
                ReadStatus::Yield => return Ok(ReadProgress::Yield),
                ReadStatus::NeedsBlocks(blocks) => return Ok(ReadProgress::NeedsBlocks(blocks)),
                ReadStatus::TombstoneLimit => return Ok(ReadProgress::TombstoneLimit),
                ReadStatus::Done | ReadStatus::Stopped => {}
            }
            if let Some((command, source, rows)) = self.current.take() {
                self.newest_position = self
                    .newest_position
                    .max(source.newest_position().unwrap_or(LogPosition::START));
                self.read_bytes +=
                    rows.rows.values().chain(&rows.static_row).map(Vec::len).sum::<usize>();
                if let Partitions::One(key) = command.partitions {
                    self.results.insert((command.table, key), rows);
                }
            }
        }
    }

    /// Fetches blocks for the current read. Blocks on disk I/O.
    pub(crate) fn fetch(&mut self, services: &Services, blocks: BlockList) -> Result<()> {
        match &mut self.current {
            Some((_, source, _)) => source.fetch(&services.engine, blocks),
            None => Ok(()),
        }
    }

    /// Passes replica responses to the current read.
    pub(crate) fn on_responses(&mut self, responses: ReadReady) {
        if let Some((_, source, _)) = &mut self.current {
            source.on_responses(responses);
        }
    }

    /// Returns the rows read from a partition.
    pub(crate) fn partition_rows(
        &self,
        table: TableId,
        key: &PartitionKey,
    ) -> Option<&PartitionRows> {
        self.results.get(&(table, key.clone()))
    }

    /// Returns the encoded row, or the static row if `scope` has no position.
    fn row(&self, scope: &RowScope<'_>) -> Option<&[u8]> {
        self.partition_rows(scope.table, scope.key)?.row(scope.position)
    }

    /// Returns the paths and values of a column's live cells, in order, after applying the
    /// operations in `pending`. The cell of a single-cell column has an empty path.
    pub(crate) fn cells(
        &mut self,
        scope: &RowScope<'_>,
        column: ColumnId,
        pending: &RowBuilder,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.merged_bytes += pending.bytes() + self.row(scope).map_or(0, <[u8]>::len);
        if self.merged_bytes > self.read_bytes + MERGED_BYTES_MAX {
            return Err(Error::invalid(
                "Too many read-before-write operations on a large row; split them across \
                 several statements",
            ));
        }
        let mut merged = pending.clone();
        if let Some(stored) = self.row(scope) {
            for cell in live_cells(stored, column)? {
                merged.cell(cell);
            }
        }
        let merged = merged.finish()?;
        let cells = live_cells(&merged, column)?.into_iter();
        Ok(cells
            .map(|cell| (cell.path.unwrap_or_default().to_vec(), cell.value.to_vec()))
            .collect())
    }
}

fn live_cells(row: &[u8], column: ColumnId) -> Result<Vec<Cell<'_>>> {
    let mut cells = Vec::new();
    for entry in RowRef::parse(row)?.entries() {
        match entry? {
            Entry::Cell(cell) if cell.column == column && !cell.is_tombstone() => cells.push(cell),
            _ => {}
        }
    }
    Ok(cells)
}

/// Starts a partition read at `consistency`, either locally or on the replicas.
fn open(services: &Services, command: &ReadCommand, consistency: Consistency) -> Result<Source> {
    let schema = services.metadata.schema();
    let table = schema.table_by_id(command.table);
    let entry = table.and_then(|table| Some((table, schema.keyspace(&table.keyspace)?)));
    let (table, keyspace) = entry.ok_or_else(|| Error::invalid("the table does not exist"))?;
    let request = ReadParams {
        keyspace: keyspace.id,
        consistency,
        speculative_retry: &table.options.speculative_retry,
        from: None,
        by_page: false,
        accounting: ReadTracker::default(),
        rows: u64::MAX,
        deferred: false,
    };
    Ok(match services.coordinator.read(command, request)? {
        Some(read) => Source::Replicas(read),
        None => Source::Stored(Cursor::new(command)),
    })
}

/// Identifies the row that an operation applies to. No position means the static row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowScope<'a> {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) table: TableId,
    pub(crate) key: &'a PartitionKey,
    pub(crate) position: Option<&'a [u8]>,
    /// The original clustering values, if the position does not determine them.
    pub(crate) original_key: Option<&'a [u8]>,
}
