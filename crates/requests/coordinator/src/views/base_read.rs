//! Fetches the base rows of a batch of pointers, and keeps those that match.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use cql_lite::types::key::needs_original_key;
use cql_lite::wire::{Consistency, ErrorKind};
use helenus_filter::StaticMatches;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::index::IndexedRow;
use helenus_storage::model::{
    ColumnSet, Entry, PartitionKey, RowBuilder, RowKeyRef, RowRef, Slice,
};
use helenus_storage::read::{LookupKeys, LookupStatus, RowKey, RowList, RowLookup};
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, RowSelection, Sink};

use super::pointer_list::{ListedPointer, PointerList};
use super::reader::ViewReader;
use crate::read::{Read, ReadParams};
use crate::selection::{cell_value, row_range};

/// Rows up to this size in total need no reservation.
const UNRESERVED_BYTES: usize = 64 << 10;
/// The size of the rows at which a read overflows if it finds a further one.
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The work of requesting and matching one base row, in the units of a [`Budget`].
const POINTER_WORK_UNITS: u64 = 4;

/// What a pointer's base row has shown.
#[derive(Clone)]
pub(super) enum Resolution {
    /// The row does not exist, or has another key in the view.
    Stale,
    /// The pointer is current, but the view's filter rejects the row.
    Filtered,
    /// The view's row is in this part of [`ResolvedRows::bytes`].
    Row(Range<u32>),
}

/// The outcome for consecutive pointers of a list.
#[derive(Default)]
pub(super) struct ResolvedRows {
    /// The index of the first pointer.
    pub(super) start: usize,
    pub(super) resolutions: Vec<Resolution>,
    pub(super) bytes: Vec<u8>,
    /// The number of pointers that have a row.
    pub(super) matches: usize,
    pub(super) filtered: usize,
    /// Whether the read has stopped at its size limit, so that seemingly stale pointers may match.
    pub(super) has_overflowed: bool,
    /// Covers `bytes`.
    memory: Vec<MemoryPermit>,
}

impl ResolvedRows {
    /// Returns the index after the last pointer.
    pub(super) fn end(&self) -> usize {
        self.start + self.resolutions.len()
    }

    pub(super) fn row(&self, resolution: &Resolution) -> Option<&[u8]> {
        let Resolution::Row(range) = resolution else { return None };
        Some(&self.bytes[range.start as usize..range.end as usize])
    }

    #[inline(always)]
    fn push(&mut self, reader: &ViewReader, row: &[u8]) -> Result<Resolution> {
        let start = self.bytes.len();
        let end = start + row.len();
        if end > self.bytes.capacity() {
            self.grow(reader, row.len())?;
        }
        self.bytes.extend_from_slice(row);
        self.matches += 1;
        Ok(Resolution::Row(start as u32..end as u32))
    }

    #[cold]
    fn grow(&mut self, reader: &ViewReader, row_bytes: usize) -> Result<()> {
        let len = self.bytes.len();
        let capacity = self.bytes.capacity();
        let expected = (row_bytes * self.resolutions.len()).min(UNRESERVED_BYTES);
        let grown = (2 * capacity).clamp(expected, BUFFER_BYTES_MAX).max(len + row_bytes);
        let missing = grown.saturating_sub(capacity.max(UNRESERVED_BYTES));
        if missing > 0 {
            self.memory.extend(reserve(reader, missing)?);
        }
        self.bytes.reserve_exact(grown - len);
        Ok(())
    }
}

/// Reserves `bytes` of the request's memory.
pub(super) fn reserve(reader: &ViewReader, bytes: usize) -> Result<Option<MemoryPermit>> {
    // The read's budget covers the time for copying.
    let meter = Meter::new(WorkClass::Exempt, reader.request.account.clone());
    meter.allocate(bytes)?;
    Ok(meter.retain())
}

/// Some pointers of a list, ordered by base key. Several may have the same.
struct SortedPointers {
    list: Arc<PointerList>,
    /// The index of each.
    order: Vec<u32>,
}

impl SortedPointers {
    fn new(list: &Arc<PointerList>, indexes: Range<usize>) -> SortedPointers {
        // Integers sort fastest. Each has the upper half of a base token, and then an index.
        let pack = |index: usize| (list.pointers[index].base_token.0 >> 32 << 32) | index as i64;
        let mut packed: Vec<i64> = indexes.map(pack).collect();
        packed.sort_unstable();
        for ties in packed.chunk_by_mut(|a, b| a >> 32 == b >> 32) {
            ties.sort_by_key(|entry| list.base_key(&list.pointers[*entry as u32 as usize]));
        }
        let order = packed.iter().map(|entry| *entry as u32).collect();
        SortedPointers { list: Arc::clone(list), order }
    }

    fn base_key(&self, index: u32) -> RowKeyRef<'_> {
        self.list.base_key(&self.list.pointers[index as usize])
    }

    /// Returns the part of `ranks` whose keys `compare` as equal.
    fn equal_range(
        &self,
        ranks: &Range<usize>,
        compare: impl Fn(RowKeyRef<'_>) -> Ordering,
    ) -> Range<usize> {
        let compare = |index: u32| compare(self.base_key(index));
        let order = &self.order[ranks.clone()];
        let start = order.partition_point(|index| compare(*index).is_lt());
        let equal = order[start..].iter().take_while(|index| compare(**index).is_eq());
        ranks.start + start..ranks.start + start + equal.count()
    }
}

impl LookupKeys for SortedPointers {
    fn key(&self, rank: usize) -> Option<RowKeyRef<'_>> {
        Some(self.base_key(*self.order.get(rank)?))
    }
}

/// Decides what base rows mean for their pointers.
struct RowMatcher {
    reader: Arc<ViewReader>,
    resolved: ResolvedRows,
    may_overflow: bool,
    /// Whether the view's filter accepts the static row of the current base partition.
    is_partition_accepted: bool,
    static_matches: StaticMatches,
    failure: Option<Error>,
}

impl RowMatcher {
    /// Receives the live base row of the pointer at `rank`.
    fn add(&mut self, sorted: &SortedPointers, rank: usize, row: RowRef<'_>) -> Flow {
        if self.resolved.bytes.len() >= BUFFER_BYTES_MAX && self.may_overflow {
            self.resolved.has_overflowed = true;
            return Flow::Stop;
        }
        let index = sorted.order[rank] as usize;
        match self.resolve(&sorted.list, &sorted.list.pointers[index], row) {
            Ok(resolution) => self.resolved.resolutions[index - self.resolved.start] = resolution,
            Err(error) => return self.fail(error),
        }
        Flow::Continue
    }

    fn resolve(
        &mut self,
        list: &PointerList,
        pointer: &ListedPointer,
        row: RowRef<'_>,
    ) -> Result<Resolution> {
        let mapping = &self.reader.mapping;
        let RowKeyRef { partition, position } = list.base_key(pointer);
        let mut is_canonical = pointer.is_canonical && row.original_key().is_none();
        let mut key_value = None;
        // The rest of the pointer's key has selected the row, and so matches it.
        if let Some(column) = mapping.key_column() {
            key_value = cell_value(row, column.id)?;
            let Some(value) = key_value else { return Ok(Resolution::Stale) };
            if value != list.key_value(pointer) {
                is_canonical = false;
                if !needs_original_key(&column.ty, value) || !self.has_key(list, pointer, value)? {
                    return Ok(Resolution::Stale);
                }
            }
        }
        if let Some(filter) = self.reader.view_filter() {
            let row = IndexedRow { key: partition.key, position, row: Some(row) };
            let accepts =
                |meter: &Meter| filter.predicates.accepts_row(row, &self.static_matches, meter);
            if !self.is_partition_accepted
                || !Meter::with_entered(Meter::unlimited, accepts).map_err(storage_error)?
            {
                self.resolved.filtered += 1;
                return Ok(Resolution::Filtered);
            }
        }
        if is_canonical {
            return self.resolved.push(&self.reader, row.bytes());
        }
        let original_key =
            mapping.original_key(partition.key, position, row.original_key(), key_value)?;
        self.resolved.push(&self.reader, &with_original_key(row, original_key.as_deref())?)
    }

    /// Returns whether the base row of `pointer` has that pointer if its key column is `value`.
    fn has_key(&self, list: &PointerList, pointer: &ListedPointer, value: &[u8]) -> Result<bool> {
        let base = list.base_key(pointer);
        let key = Meter::with_entered(Meter::unlimited, |meter| {
            let key =
                self.reader.mapping.view_key(base.partition.key, base.position, Some(value), meter);
            meter.check().map(|()| key)
        });
        match key? {
            Ok(Some(key)) => Ok(list.partition(pointer).key.as_bytes() == key.partition
                && list.position(pointer) == key.clustering),
            Ok(None) => Ok(false),
            // A row that predates the view, or was ingested, can have a key that is too long.
            Err(error) if matches!(*error.kind, ErrorKind::Invalid) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn fail(&mut self, error: Error) -> Flow {
        self.failure = Some(error);
        Flow::Stop
    }
}

/// Fetches the base rows of some pointers, by local lookups and as the sink of reads. The rows
/// arrive in the base table's order, so they are buffered.
pub(super) struct BaseRows {
    sorted: SortedPointers,
    matcher: RowMatcher,
    /// The read of the base table, without its keys.
    command: ReadCommand,
    consistency: Consistency,
    /// Its `next` is the rank of the first pointer that is neither resolved nor being read.
    pub(super) lookup: RowLookup,
    /// The cost of a row, relative to one of a view without a filter.
    weight: u64,
    /// The ranks of the pointers of the current read, and of its current partition.
    requested: Range<usize>,
    partition: Range<usize>,
    /// The rows that the current read has returned.
    rows_read: u64,
}

/// Returns `columns` with those that decide whether a base row is in the view.
fn base_columns(reader: &ViewReader, columns: &ColumnSet) -> ColumnSet {
    let ColumnSet::Some(selected, _) = columns else { return ColumnSet::All };
    let key = reader.mapping.key_column().map(|column| column.id);
    let filtered = reader.view_filter().into_iter().flat_map(|filter| &filter.columns);
    ColumnSet::new(selected.iter().chain(filtered).copied().chain(key))
}

impl BaseRows {
    /// Prepares to resolve the pointers of `list` at `indexes`, for the command of the `view`.
    pub(super) fn new(
        reader: &Arc<ViewReader>,
        list: &Arc<PointerList>,
        indexes: Range<usize>,
        view: &ReadCommand,
    ) -> BaseRows {
        // As on a table, a range read at a serial level is an ordinary quorum read.
        let consistency = match view.partitions {
            Partitions::Range { .. } => reader.plain_consistency(),
            _ => reader.consistency,
        };
        let no_keys = Partitions::Many(Vec::new());
        let mut command = ReadCommand::new(reader.mapping.base.id, no_keys, view.now);
        command.columns = base_columns(reader, &view.columns);
        command.bypass_cache = view.bypass_cache;
        let resolutions = vec![Resolution::Stale; indexes.len()];
        let matcher = RowMatcher {
            reader: Arc::clone(reader),
            resolved: ResolvedRows { start: indexes.start, resolutions, ..Default::default() },
            // The rows from which a sweep decides hold only a value that is in their pointer's key.
            may_overflow: reader.sweep_replicas.is_none() || matches!(view.columns, ColumnSet::All),
            is_partition_accepted: true,
            static_matches: StaticMatches::default(),
            failure: None,
        };
        BaseRows {
            sorted: SortedPointers::new(list, indexes),
            matcher,
            command,
            consistency,
            lookup: RowLookup::default(),
            weight: 1 + reader.view_filter().map_or(0, |filter| filter.predicates.weight()),
            requested: 0..0,
            partition: 0..0,
            rows_read: 0,
        }
    }

    /// Returns the number of pointers that are neither resolved nor being read.
    pub(super) fn remaining(&self) -> usize {
        self.sorted.order.len() - self.lookup.next
    }

    /// Returns whether no lookup or further read is needed.
    pub(super) fn is_complete(&self) -> bool {
        self.remaining() == 0 || self.matcher.resolved.has_overflowed
    }

    pub(super) fn into_resolved(self) -> ResolvedRows {
        assert!(self.is_complete(), "a pointer whose row was not read would count as stale");
        self.matcher.resolved
    }

    /// Resolves the next pointers from the local engine. See [`ViewReader::can_look_up`].
    pub(super) fn look_up_rows(&mut self, budget: &mut Budget) -> Result<LookupStatus> {
        let BaseRows { sorted, matcher, command, lookup, weight, .. } = self;
        let sorted = &*sorted;
        let reader = Arc::clone(&matcher.reader);
        let replica = &reader.coordinator.replica;
        let sink = &mut |rank: usize, row: RowRef<'_>| matcher.add(sorted, rank, row);
        let status = budget.with_weight(*weight, |budget| {
            replica.look_up_rows(command, sorted, lookup, sink, budget)
        });
        matcher.failure.take().map_or(Ok(status), Err)
    }

    /// Plans the read for the remaining pointers. See [`ReadParams::deferred`].
    pub(super) fn plan_read(&mut self, deferred: bool) -> Result<Read> {
        let start = self.lookup.next;
        self.lookup.next = self.sorted.order.len();
        self.requested = start..self.lookup.next;
        let mut keys = Vec::with_capacity(self.requested.len());
        for key in self.requested.clone().filter_map(|rank| self.sorted.key(rank)) {
            let position = Slice::copy(key.position);
            keys.push(RowKey { partition: key.partition.to_key(), position });
        }
        keys.dedup();
        let reader = &self.matcher.reader;
        let command = base_command(reader, &self.command, keys)?;
        let params = read_params(reader, self.consistency, self.requested.len());
        reader.read(command, ReadParams { deferred, ..params })
    }

    /// Like [`Read::try_read`].
    pub(super) fn try_read(
        &mut self,
        read: &mut Read,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let reader = Arc::clone(&self.matcher.reader);
        let params = read_params(&reader, self.consistency, self.requested.len());
        let earlier = self.rows_read;
        let status = budget.with_weight(self.weight, |budget| {
            reader.try_read(read, params, earlier > 0, self, budget)
        })?;
        budget.spend((self.rows_read - earlier) * POINTER_WORK_UNITS);
        self.matcher.failure.take().map_or(Ok(status), Err)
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
fn base_command(
    reader: &ViewReader,
    template: &ReadCommand,
    rows: Vec<RowKey>,
) -> Result<ReadCommand> {
    let mut keys: Vec<PartitionKey> = rows.iter().map(|row| row.partition.clone()).collect();
    keys.dedup();
    if let [key] = keys.as_slice() {
        let mut command = template.for_partitions(Partitions::Single(key.clone()));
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
    let mut command = template.for_partitions(Partitions::Many(keys));
    command.selection = RowSelection::Listed(Arc::new(RowList { rows, end: None }));
    Ok(command)
}

impl Sink for BaseRows {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        self.partition =
            self.sorted.equal_range(&self.requested, |base| base.partition.cmp(&key.as_ref()));
        if let Some(filter) = self.matcher.reader.view_filter() {
            let partition = IndexedRow { key: &key.key, position: &[], row: static_row };
            let matches = &mut self.matcher.static_matches;
            let accepts =
                |meter: &Meter| filter.predicates.accepts_partition(partition, matches, meter);
            match Meter::with_entered(Meter::unlimited, accepts) {
                Ok(is_match) => self.matcher.is_partition_accepted = is_match,
                Err(error) => return self.matcher.fail(storage_error(error)),
            }
        }
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.rows_read += 1;
        let ranks = self.sorted.equal_range(&self.partition, |base| base.position.cmp(position));
        debug_assert!(!ranks.is_empty(), "only the rows of pointers are read");
        for rank in ranks {
            if self.matcher.add(&self.sorted, rank, row) == Flow::Stop {
                return Flow::Stop;
            }
        }
        Flow::Continue
    }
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
