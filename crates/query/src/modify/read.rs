//! What modifications read before they write: the rows that conditions, counters and places in
//! lists are about.

use std::collections::BTreeMap;

use cql_lite::wire::Consistency;
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{
    Cell, ColumnId, Entry, KeyspaceId, LogPosition, PartitionKey, RowBuilder, RowRef, TableId,
};
use helenus_storage::{Begun, BlockList, Budget, Cursor, Partitions, Read, ReadCommand};

use crate::services::Services;
use crate::source::{Source, SourceRead};
use helenus_common::error::{Error, Result};
use helenus_coordinator::read::Arrived;
use helenus_coordinator::{PartitionRows, ReadRequested, WantedRows};

/// Each operation that reads a column merges the row's stored and pending cells again. This bounds
/// the resulting quadratic work of a request, beyond one pass over the rows that it read.
const MERGED_BYTES_MAX: usize = 32 << 20;

/// All rows that a request reads before it writes.
#[derive(Default)]
pub(crate) struct Reads {
    wanted: BTreeMap<(TableId, PartitionKey), WantedRows>,
    found: BTreeMap<(TableId, PartitionKey), PartitionRows>,
    /// The level at which replicas are read; none to read this node alone.
    level: Option<Consistency>,
    /// The read under way.
    current: Option<(ReadCommand, Source, PartitionRows)>,
    newest: LogPosition,
    read_bytes: usize,
    merged_bytes: usize,
}

/// How reading ended.
pub(crate) enum ReadOn {
    Complete,
    Yield,
    NeedsBlocks(BlockList),
    TombstoneLimit,
    /// For other nodes.
    Wait(BoxFuture<'static, Arrived>),
}

impl std::fmt::Debug for ReadOn {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReadOn")
    }
}

impl Reads {
    /// Has the replicas read at this level, as a SELECT would, and not this node alone.
    pub(crate) fn ask_replicas(&mut self, level: Consistency) {
        self.level = Some(level);
    }

    fn want(&mut self, table: TableId, key: &PartitionKey) -> &mut WantedRows {
        self.wanted.entry((table, key.clone())).or_default()
    }

    /// Asks for the static row of a partition, and for its first row.
    pub(crate) fn want_partition(&mut self, table: TableId, key: &PartitionKey, first_row: bool) {
        let wanted = self.want(table, key);
        if first_row {
            wanted.first_row();
        }
    }

    /// Asks for a row.
    pub(crate) fn want_row(&mut self, table: TableId, key: &PartitionKey, position: &[u8]) {
        self.want(table, key).row(position);
    }

    /// The partitions that are read.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.wanted.keys().map(|(table, key)| (table.0, &*key.key))
    }

    /// The tables and partitions that are to be read.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (TableId, &PartitionKey)> {
        self.wanted.keys().map(|(table, key)| (*table, key))
    }

    /// The newest log position that was looked at.
    pub(crate) fn newest(&self) -> LogPosition {
        self.newest
    }

    /// Reads on, without waiting.
    pub(crate) fn step(
        &mut self,
        services: &Services,
        now_seconds: i64,
        budget: &mut Budget,
    ) -> Result<ReadOn> {
        loop {
            if self.current.is_none() {
                let Some(((table, key), wanted)) = self.wanted.pop_first() else {
                    return Ok(ReadOn::Complete);
                };
                let most = services.guardrails.limits.tombstone.fail();
                let command = wanted.command(table, key, now_seconds, most);
                let source = match self.level {
                    Some(level) => open(services, &command, level)?,
                    None => Source::Stored(Cursor::new(&command)),
                };
                self.current = Some((command, source, PartitionRows::default()));
            }
            let Some((command, source, found)) = &mut self.current else { continue };
            let level = self.level.unwrap_or(Consistency::One);
            let read = match source.read(&services.engine, command, found, budget, level)? {
                SourceRead::Ended(read) => read,
                SourceRead::Wait(arrived) => return Ok(ReadOn::Wait(arrived)),
            };
            match read {
                Read::Yield => return Ok(ReadOn::Yield),
                Read::NeedsBlocks(blocks) => return Ok(ReadOn::NeedsBlocks(blocks)),
                Read::TombstoneLimit => return Ok(ReadOn::TombstoneLimit),
                Read::Done | Read::Stopped => {}
            }
            if let Some((command, source, found)) = self.current.take() {
                self.newest = self.newest.max(source.newest().unwrap_or(LogPosition::START));
                self.read_bytes +=
                    found.rows.values().chain(&found.static_row).map(Vec::len).sum::<usize>();
                if let Partitions::One(key) = command.partitions {
                    self.found.insert((command.table, key), found);
                }
            }
        }
    }

    /// Fetches blocks for the read under way. Waits for the disk.
    pub(crate) fn fetch(&mut self, services: &Services, blocks: BlockList) -> Result<()> {
        match &mut self.current {
            Some((_, source, _)) => source.fetch(&services.engine, blocks),
            None => Ok(()),
        }
    }

    /// Takes what other nodes have answered.
    pub(crate) fn waited(&mut self, arrived: Arrived) {
        if let Some((_, source, _)) = &mut self.current {
            source.waited(arrived);
        }
    }

    /// What was found in a partition.
    pub(crate) fn found(&self, table: TableId, key: &PartitionKey) -> Option<&PartitionRows> {
        self.found.get(&(table, key.clone()))
    }

    /// The bytes of a row, or of the static row without a position, if it was found.
    fn row(&self, scope: &Scope<'_>) -> Option<&[u8]> {
        self.found(scope.table, scope.key)?.row(scope.position)
    }

    /// Returns the paths and values of a column's live cells, in order, as the operations in
    /// `pending` leave them. The cell of a single-cell column has an empty path.
    pub(crate) fn cells(
        &mut self,
        scope: &Scope<'_>,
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

/// Begins to read a partition at a level, where it is.
fn open(services: &Services, command: &ReadCommand, level: Consistency) -> Result<Source> {
    let schema = services.metadata.schema();
    let table = schema.table_by_id(command.table);
    let found = table.and_then(|table| Some((table, schema.keyspace(&table.keyspace)?)));
    let (table, keyspace) = found.ok_or_else(|| Error::invalid("the table does not exist"))?;
    let requested = ReadRequested {
        keyspace: keyspace.id,
        consistency: level,
        speculative_retry: &table.options.speculative_retry,
        from: None,
        by_page: false,
        begun: Begun::default(),
        rows: u64::MAX,
        deferred: false,
    };
    Ok(match services.coordinator.read(command, requested)? {
        Some(read) => Source::Replicas(read),
        None => Source::Stored(Cursor::new(command)),
    })
}

/// The row that an operation is on; without a position, the static row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) table: TableId,
    pub(crate) key: &'a PartitionKey,
    pub(crate) position: Option<&'a [u8]>,
    /// The original clustering values, if the position does not determine them.
    pub(crate) spelling: Option<&'a [u8]>,
}
