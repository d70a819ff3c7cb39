//! Collects read results in a comparable form.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use helenus_storage::model::{
    Cell, CellKind, Entry, Liveness, PartitionKey, PositionRange, RowRef, Slice,
};
use helenus_storage::read::{Cursor, Flow, ReadCommand, ReadStatus, Sink};
use helenus_storage::{Budget, Engine, Result};

/// A live cell: column, path, timestamp, value, TTL, expiry.
pub(crate) type ResultCell = (u32, Option<Vec<u8>>, i64, Bytes, u32, i64);

/// A byte value with a compact `Debug` output.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bytes(pub(crate) Vec<u8>);

impl std::fmt::Debug for Bytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.as_slice() {
            [first, .., last] if first == last => write!(f, "{} x {first}", self.0.len()),
            other => write!(f, "{other:?}"),
        }
    }
}

/// A live row: its liveness (timestamp, TTL, expiry) and cells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResultRow {
    pub(crate) liveness: Option<(i64, u32, i64)>,
    pub(crate) cells: Vec<ResultCell>,
}

/// A partition as returned by a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResultPartition {
    pub(crate) key: PartitionKey,
    pub(crate) static_row: Option<ResultRow>,
    pub(crate) rows: Vec<(Vec<u8>, ResultRow)>,
}

impl ResultRow {
    pub(crate) fn from_row(row: RowRef<'_>) -> ResultRow {
        let liveness_fields = |l: Liveness| (l.timestamp, l.ttl, l.expiry);
        let cells = row.entries().map(|entry| match entry.unwrap() {
            Entry::Cell(cell) => result_cell(&cell),
            Entry::ColumnDeletion(..) => panic!("a read returned a column deletion"),
        });
        ResultRow { liveness: row.liveness().map(liveness_fields), cells: cells.collect() }
    }
}

fn result_cell(cell: &Cell<'_>) -> ResultCell {
    let (ttl, expiry) = match cell.kind {
        CellKind::Live | CellKind::Counter => (0, i64::MAX),
        CellKind::Expiring { ttl, expiry } => (ttl, expiry),
        dead_kind => panic!("a read returned {dead_kind:?}"),
    };
    let path = cell.path.map(<[u8]>::to_vec);
    (cell.column.0, path, cell.timestamp, Bytes(cell.value.to_vec()), ttl, expiry)
}

/// A sink that collects results and stops at the end of a page. Rows and static-only partitions
/// count toward the page size.
#[derive(Debug)]
pub(crate) struct Collector {
    pub(crate) partitions: Vec<ResultPartition>,
    is_open: bool,
    /// Rows left in the current page.
    page_remaining: usize,
}

/// The default collector has no page limit.
impl Default for Collector {
    fn default() -> Collector {
        Collector { partitions: Vec::new(), is_open: false, page_remaining: usize::MAX }
    }
}

impl Collector {
    /// Starts a new page of `rows` rows.
    pub(crate) fn begin_page(&mut self, rows: usize) {
        self.page_remaining = rows;
        self.is_open = false;
    }

    /// Returns where the last page ended: the partition, its last row if the partition is
    /// unfinished, and its row count.
    pub(crate) fn page_end(&self) -> (PartitionKey, Option<Vec<u8>>, u32) {
        let last = self.partitions.last().unwrap();
        let row = last.rows.last().filter(|_| self.is_open);
        (last.key.clone(), row.map(|(position, _)| position.clone()), last.rows.len() as u32)
    }

    fn count_row(&mut self) -> Flow {
        self.page_remaining = self.page_remaining.saturating_sub(1);
        if self.page_remaining == 0 { Flow::Stop } else { Flow::Continue }
    }
}

impl Sink for Collector {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        assert!(!self.is_open, "partition started before the previous one ended");
        self.is_open = true;
        let static_row = static_row.map(ResultRow::from_row);
        if let Some(last) = self.partitions.last()
            && last.key == *key
        {
            assert_eq!(last.static_row, static_row, "static row differs between pages");
            return Flow::Continue;
        }
        self.partitions.push(ResultPartition { key: key.clone(), static_row, rows: Vec::new() });
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        assert!(self.is_open, "row outside a partition");
        let partition = self.partitions.last_mut().unwrap();
        partition.rows.push((position.to_vec(), ResultRow::from_row(row)));
        self.count_row()
    }

    fn end_partition(&mut self) -> Flow {
        assert!(std::mem::take(&mut self.is_open), "partition ended without being started");
        if self.partitions.last().unwrap().rows.is_empty() {
            self.count_row()
        } else {
            Flow::Continue
        }
    }
}

/// Controls how a read is split into pages and steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Paging {
    /// Rows per page; `usize::MAX` disables paging.
    pub(crate) page_size: usize,
    /// Budget units per call.
    pub(crate) budget_units: u64,
    /// Whether to resume each page with a new cursor. Pages then also end at the first yield.
    pub(crate) fresh_cursors: bool,
}

impl Paging {
    pub(crate) const NONE: Paging =
        Paging { page_size: usize::MAX, budget_units: u64::MAX, fresh_cursors: false };
}

/// Runs a read to completion and returns all its pages.
pub(crate) fn read(
    engine: &Engine,
    command: &ReadCommand,
    paging: Paging,
) -> Result<Vec<ResultPartition>> {
    let mut collector = Collector::default();
    let mut cursor = Cursor::new(command);
    collector.begin_page(paging.page_size);
    loop {
        let mut budget = Budget::new(paging.budget_units);
        match engine.read(command, &mut cursor, &mut collector, &mut budget)? {
            ReadStatus::Done => return Ok(collector.partitions),
            ReadStatus::NeedsBlocks(blocks) => {
                assert!(!blocks.is_empty());
                engine.fetch(blocks, &mut cursor)?;
            }
            ReadStatus::Yield if paging.fresh_cursors => cursor.pause(),
            ReadStatus::Yield => {}
            ReadStatus::TombstoneLimit => panic!("no limit was set"),
            ReadStatus::Stopped => {
                if let Some(paused_at) = cursor.paused_at() {
                    let position = paused_at.last_position(command.reversed);
                    cursor = Cursor::resume(paused_at.key, position)
                        .with_rows_emitted(paused_at.partition_rows);
                } else if paging.fresh_cursors {
                    cursor = resume_cursor(&collector);
                }
                collector.begin_page(paging.page_size);
            }
        }
    }
}

/// Returns a new cursor positioned after the collected results.
fn resume_cursor(collector: &Collector) -> Cursor {
    let (key, position, rows) = collector.page_end();
    let rows_returned = if position.is_some() { rows } else { 0 };
    Cursor::resume(key, position.map(Slice::from)).with_rows_emitted(rows_returned)
}

/// Returns the range that contains only the row at `position`.
pub(crate) fn single_row_range(position: &[u8]) -> PositionRange {
    let mut end = position.to_vec();
    end.push(0);
    PositionRange { start: Slice::copy(position), end: Slice::from(end) }
}
