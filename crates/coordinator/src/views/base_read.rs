//! Fetches the base rows of a batch of pointers, and keeps those that match.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use cql_lite::wire::{Consistency, ErrorKind};
use helenus_platform::memory::MemoryPermit;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{ColumnId, ColumnSet, Entry, PartitionKey, RowBuilder, RowRef};
use helenus_storage::read::{RowKey, RowList};
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, RowSelection, Sink};

use super::pointer_read::Pointer;
use super::reader::ViewReader;
use crate::read::{Read, ReadParams};
use crate::selection::row_range;

/// Rows up to this size in total need no reservation. Larger ones are reserved in such steps.
const RESERVATION_STEP_BYTES: usize = 64 << 10;
/// The size of the rows at which a read overflows if it finds a further one.
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The work of requesting and matching one base row, in the units of a [`Budget`].
const POINTER_WORK_UNITS: u64 = 4;

/// A pointer with the view's encoded row, or `None` if the pointer is stale.
pub(super) type ResolvedPointer = (Pointer, Option<Vec<u8>>);

/// The sink of a read of the base rows of some pointers. The rows arrive in the base table's order,
/// so they are buffered.
pub(super) struct BaseRows {
    reader: Arc<ViewReader>,
    consistency: Consistency,
    /// The rows received in the current turn.
    rows_read: u64,
    /// The pointers, in their original order.
    pub(super) pointers: Vec<ResolvedPointer>,
    /// Whether the read has stopped at its size limit, so that pointers without a row may match.
    pub(super) has_overflowed: bool,
    /// The number of pointers that have a row.
    pub(super) matches: usize,
    /// The size of the rows.
    pub(super) bytes: usize,
    /// Covers the rows.
    pub(super) memory: Vec<MemoryPermit>,
    reserved_bytes: usize,
    may_overflow: bool,
    /// Indexes into `pointers`, ordered by base key. Several pointers may have the same.
    order: Vec<usize>,
    /// The part of `order` that belongs to the current base partition.
    partition: Range<usize>,
    failure: Option<Error>,
}

/// Returns `columns` with the column that decides whether a base row matches a pointer.
fn with_key_column(reader: &ViewReader, columns: &ColumnSet) -> ColumnSet {
    match (columns, reader.mapping.key_column()) {
        (ColumnSet::Some(ids), Some(key)) => ColumnSet::new(ids.iter().copied().chain([key.id])),
        _ => columns.clone(),
    }
}

impl BaseRows {
    /// Plans the read of the base rows of `pointers`, for the command of the `view`. See
    /// [`ReadParams::deferred`].
    pub(super) fn plan(
        reader: &Arc<ViewReader>,
        pointers: impl Iterator<Item = Pointer>,
        view: &ReadCommand,
        deferred: bool,
    ) -> Result<(Read, BaseRows)> {
        let pointers: Vec<ResolvedPointer> = pointers.map(|pointer| (pointer, None)).collect();
        let mut order: Vec<usize> = (0..pointers.len()).collect();
        order.sort_unstable_by_key(|index| &pointers[*index].0.base);
        let mut keys: Vec<RowKey> =
            order.iter().map(|index| pointers[*index].0.base.clone()).collect();
        keys.dedup();

        // As on a table, a range read at a serial level is an ordinary quorum read.
        let consistency = match view.partitions {
            Partitions::Range { .. } => reader.plain_consistency(),
            _ => reader.consistency,
        };
        let mut command = base_command(reader, keys, view.now)?;
        command.columns = with_key_column(reader, &view.columns);
        command.bypass_cache = view.bypass_cache;
        let params = ReadParams { deferred, ..read_params(reader, consistency, pointers.len()) };
        let read = reader.read(command, params)?;
        let rows = BaseRows {
            reader: Arc::clone(reader),
            consistency,
            rows_read: 0,
            pointers,
            has_overflowed: false,
            matches: 0,
            bytes: 0,
            memory: Vec::new(),
            reserved_bytes: RESERVATION_STEP_BYTES,
            // The rows from which a sweep decides hold only a value that is in their pointer's key.
            may_overflow: reader.sweep_replicas.is_none() || matches!(view.columns, ColumnSet::All),
            order,
            partition: 0..0,
            failure: None,
        };
        Ok((read, rows))
    }

    /// Like [`Read::try_read`].
    pub(super) fn try_read(
        &mut self,
        read: &mut Read,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let reader = Arc::clone(&self.reader);
        let params = read_params(&reader, self.consistency, self.pointers.len());
        let has_rows = self.matches > 0;
        let status = reader.try_read(read, params, has_rows, self, budget)?;
        budget.spend(std::mem::take(&mut self.rows_read) * POINTER_WORK_UNITS);
        self.failure.take().map_or(Ok(status), Err)
    }

    /// Gives a live base row to the pointer that it matches, if there is one.
    fn add_row(&mut self, position: &[u8], row: RowRef<'_>) -> Result<Flow> {
        let mapping = &self.reader.mapping;
        let pointer = |index: &usize| &self.pointers[*index].0;
        let in_partition = &self.order[self.partition.clone()];
        let start = in_partition
            .partition_point(|index| pointer(index).base.position.as_bytes() < position);
        let candidates = &in_partition[start..];
        let end =
            candidates.partition_point(|index| pointer(index).base.position.as_bytes() == position);
        let candidates = &candidates[..end];
        let Some(base) = candidates.first().map(|index| &pointer(index).base) else {
            debug_assert!(false, "only the rows of pointers are read");
            return Ok(Flow::Continue);
        };

        let key_value = match mapping.key_column() {
            Some(column) => cell_value(row, column.id)?,
            None => None,
        };
        let key = match mapping.view_key(&base.partition.key, position, key_value) {
            Ok(Some(key)) => key,
            Ok(None) => return Ok(Flow::Continue),
            // A row that predates the view, or was ingested, can have a key that is too long.
            Err(error) if matches!(*error.kind, ErrorKind::Invalid) => return Ok(Flow::Continue),
            Err(error) => return Err(error),
        };
        let is_match = |index: &usize| {
            let pointer = pointer(index);
            pointer.partition.key.as_bytes() == key.partition
                && pointer.position.as_bytes() == key.clustering
        };
        let Some(index) = candidates.iter().copied().find(is_match) else {
            return Ok(Flow::Continue);
        };

        if self.bytes >= BUFFER_BYTES_MAX && self.may_overflow {
            self.has_overflowed = true;
            return Ok(Flow::Stop);
        }
        let original_key =
            mapping.original_key(&base.partition.key, position, row.original_key(), key_value)?;
        self.reserve(row.bytes().len())?;
        self.pointers[index].1 = Some(with_original_key(row, original_key.as_deref())?);
        self.matches += 1;
        Ok(Flow::Continue)
    }

    /// Accounts for a row that is about to be copied.
    fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes <= self.reserved_bytes {
            return Ok(());
        }
        let missing = (self.bytes - self.reserved_bytes).next_multiple_of(RESERVATION_STEP_BYTES);
        // The read's budget covers the time for copying.
        let meter = Meter::new(WorkClass::Exempt, self.reader.request.account.clone());
        meter.allocate(missing)?;
        self.memory.extend(meter.retain());
        self.reserved_bytes += missing;
        Ok(())
    }
}

fn read_params(reader: &ViewReader, consistency: Consistency, pointers: usize) -> ReadParams<'_> {
    ReadParams {
        speculative_retry: &reader.mapping.base.options.speculative_retry,
        read_repair: reader.base_read_repair(),
        // After a page that is exactly full, only another request shows that no row follows.
        rows_hint: pointers as u64 + 1,
        ..ReadParams::new(consistency)
    }
}

/// Returns the read of exactly `rows`, which must be ascending and distinct.
fn base_command(reader: &ViewReader, rows: Vec<RowKey>, now: i64) -> Result<ReadCommand> {
    let table = reader.mapping.base.id;
    let mut keys: Vec<PartitionKey> = rows.iter().map(|row| row.partition.clone()).collect();
    keys.dedup();
    if let [key] = keys.as_slice() {
        let mut command = ReadCommand::new(table, Partitions::Single(key.clone()), now);
        command.slices = rows.iter().map(|row| row_range(&row.position)).collect();
        return Ok(command);
    }
    let coordinator = &reader.coordinator;
    let state = coordinator.metadata.borrow_state();
    let placement = coordinator.locator.placement(&state, reader.keyspace)?;
    if !placement.is_local_only() {
        // Adjacent keys with the same replicas share their requests.
        keys.sort_by_cached_key(|key| {
            let mut nodes = placement.replicas(key.token.0).natural.clone();
            nodes.sort_unstable();
            nodes
        });
    }
    let mut command = ReadCommand::new(table, Partitions::Many(keys), now);
    command.selection = RowSelection::Listed(Arc::new(RowList { rows, end: None }));
    Ok(command)
}

impl Sink for BaseRows {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        let BaseRows { pointers, order, partition, .. } = self;
        let start = order.partition_point(|index| pointers[*index].0.base.partition < *key);
        let end = order.partition_point(|index| pointers[*index].0.base.partition <= *key);
        *partition = start..end;
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.rows_read += 1;
        match self.add_row(position, row) {
            Ok(flow) => flow,
            Err(error) => {
                self.failure = Some(error);
                Flow::Stop
            }
        }
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Returns the value of a single-cell column in a row of live cells.
fn cell_value(row: RowRef<'_>, column: ColumnId) -> Result<Option<&[u8]>> {
    for entry in row.entries() {
        if let Entry::Cell(cell) = entry.map_err(storage_error)?
            && cell.column == column
        {
            return Ok(Some(cell.value));
        }
    }
    Ok(None)
}

/// Copies a row of live cells, and replaces the client's encoding of its clustering values.
fn with_original_key(row: RowRef<'_>, original_key: Option<&[u8]>) -> Result<Vec<u8>> {
    if row.original_key() == original_key {
        return Ok(row.bytes().to_vec());
    }
    let mut builder = RowBuilder::with_capacity(row.bytes().len());
    if let Some(liveness) = row.liveness() {
        builder.liveness(liveness);
    }
    if let Some(original_key) = original_key {
        builder.original_key(original_key);
    }
    for entry in row.entries() {
        if let Entry::Cell(cell) = entry.map_err(storage_error)? {
            builder.cell(cell);
        }
    }
    builder.finish().map_err(storage_error)
}
