//! Row selection and results for read-before-write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::task::Poll;

use helenus_platform::memory::MemoryPermit;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_storage::model::counter::{self, CounterId, Shard};
use helenus_storage::model::{
    ColumnId, ColumnSet, Deletion, DroppedColumns, Entry, KeyspaceId, LARGE_ROW_BYTES, LogPosition,
    MutationRef, PartitionKey, PositionRange, RangeTombstones, ReadTime, RowRef, Slice, TableId,
    TableUpdateRef, live_row, merge_rows, position,
};
use helenus_storage::replica::emit_plain_page;
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, RecentWrites, Sink};

use helenus_request::error::Result;

use crate::locks::LockKey;
use crate::read::Read;
use crate::requests::Coordinator;

/// The memory of a collected row, apart from its position and its encoding.
const ROW_OVERHEAD_BYTES: usize = 96;

/// Identifies a partition of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The table's keyspace.
    pub keyspace: KeyspaceId,
    /// The table.
    pub table: TableId,
    /// The partition key.
    pub key: PartitionKey,
}

impl Partition {
    /// Returns the partition that `mutation` writes.
    ///
    /// # Errors
    ///
    /// Fails unless the mutation is well formed and updates exactly one table.
    pub fn written_by(mutation: &[u8]) -> helenus_storage::Result<Partition> {
        let mutation = MutationRef::parse(mutation)?;
        let invalid = || helenus_storage::Error::invalid("the mutation is not for one table");
        let mut updates = mutation.tables();
        let table = updates.next().ok_or_else(invalid)??.table();
        for update in updates {
            if update?.table() != table {
                return Err(invalid());
            }
        }
        Ok(Partition { keyspace: mutation.keyspace(), table, key: mutation.key().to_key() })
    }

    /// Returns the key of the partition's local locks, queue and lease.
    #[inline]
    pub fn lock_key(&self) -> LockKey {
        (self.table, self.key.token)
    }
}

/// The partitions and rows that an update reads.
#[derive(Debug, Default)]
pub struct ReadSelection {
    partitions: BTreeMap<(TableId, PartitionKey), (KeyspaceId, RowSelection)>,
    queries: Vec<PartitionRead>,
}

/// One read of a transaction.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct PartitionRead {
    pub partition: Partition,
    pub command: ReadCommand,
    /// Its index in [`SelectedRows::query`], or `None` for the rows of a [`RowSelection`].
    pub query: Option<usize>,
    /// The size of rows above which the result is [truncated](PartitionRows::is_truncated).
    pub bytes_max: Option<usize>,
}

impl ReadSelection {
    /// Selects a partition's static row and returns the selection of its other rows.
    pub fn partition(
        &mut self,
        keyspace: KeyspaceId,
        table: TableId,
        key: PartitionKey,
    ) -> &mut RowSelection {
        &mut self.partitions.entry((table, key)).or_insert((keyspace, RowSelection::default())).1
    }

    /// Adds any read of one partition to a transaction (`Paxos::transact`), and returns its
    /// index in [`SelectedRows::query`]. The result is not filtered, and has all columns.
    ///
    /// It takes a round trip of its own, unless it is the partition's only read. Only a command
    /// for [`Partitions::Single`] has a result.
    pub fn add_query(&mut self, keyspace: KeyspaceId, mut command: ReadCommand) -> usize {
        command.columns = ColumnSet::All;
        let Partitions::Single(key) = &command.partitions else {
            debug_assert!(false, "a query reads one partition");
            return usize::MAX;
        };
        self.add_bounded_query(keyspace, key.clone(), &command, None);
        self.queries.len() - 1
    }

    /// Adds the part of `command` that reads the partition `key`.
    pub fn add_bounded_query(
        &mut self,
        keyspace: KeyspaceId,
        key: PartitionKey,
        command: &ReadCommand,
        bytes_max: Option<usize>,
    ) {
        let mut command = command.for_partitions(Partitions::Single(key.clone()));
        // The pages of a Paxos round are reconciled as they are.
        command.selection = helenus_storage::RowSelection::All;
        let partition = Partition { keyspace, table: command.table, key };
        let query = Some(self.queries.len());
        self.queries.push(PartitionRead { partition, command, query, bytes_max });
    }

    /// Returns all reads, grouped by partition in the order of the partitions' locks. The rows of a
    /// [`RowSelection`] precede the queries of their partition.
    pub fn reads(&self, now_seconds: i64, tombstones_max: u64) -> Vec<Vec<PartitionRead>> {
        let mut reads = BTreeMap::<_, Vec<PartitionRead>>::new();
        for ((table, key), (keyspace, rows)) in &self.partitions {
            let partition = Partition { keyspace: *keyspace, table: *table, key: key.clone() };
            let command = rows.command(*table, key.clone(), now_seconds, tombstones_max);
            let read = PartitionRead { partition, command, query: None, bytes_max: None };
            reads.insert((*table, key), vec![read]);
        }
        for read in &self.queries {
            let id = (read.partition.table, &read.partition.key);
            reads.entry(id).or_default().push(read.clone());
        }
        reads.into_values().collect()
    }

    /// Returns the selected partitions.
    pub fn partitions(&self) -> impl Iterator<Item = (KeyspaceId, &PartitionKey)> {
        self.partitions.iter().map(|((_, key), (keyspace, _))| (*keyspace, key))
    }

    /// Returns the selected partitions with their tables.
    pub fn table_partitions(&self) -> impl Iterator<Item = (TableId, &PartitionKey)> {
        self.partitions.keys().map(|(table, key)| (*table, key))
    }

    /// Returns the first selected partition.
    #[inline]
    pub fn first(&self) -> Option<Partition> {
        let ((table, key), (keyspace, _)) = self.partitions.first_key_value()?;
        Some(Partition { keyspace: *keyspace, table: *table, key: key.clone() })
    }

    /// Returns whether this reads whichever row comes first, instead of rows that it names.
    #[inline]
    pub fn reads_first_row(&self) -> bool {
        self.partitions
            .values()
            .any(|(_, selection)| selection.first_row && selection.rows.is_empty())
    }

    /// Returns whether it has [queries](Self::add_query).
    #[inline]
    pub fn has_queries(&self) -> bool {
        !self.queries.is_empty()
    }

    /// Also selects the rows that `other` names.
    pub fn include(&mut self, other: &ReadSelection) {
        for ((table, key), (keyspace, selection)) in &other.partitions {
            let rows = &mut self.partition(*keyspace, *table, key.clone()).rows;
            rows.extend(selection.rows.iter().cloned());
        }
    }

    /// Returns the keys of the partitions' locks, sorted.
    #[inline]
    pub fn lock_keys(&self) -> impl Iterator<Item = LockKey> {
        self.partitions.keys().map(|(table, key)| (*table, key.token))
    }

    /// Removes the first partition and returns the command that reads it.
    pub(crate) fn pop(
        &mut self,
        now_seconds: i64,
        tombstones_max: u64,
    ) -> Option<(KeyspaceId, ReadCommand)> {
        let ((table, key), (keyspace, rows)) = self.partitions.pop_first()?;
        Some((keyspace, rows.command(table, key, now_seconds, tombstones_max)))
    }

    /// Returns the read of the first partition, which stays selected.
    #[inline]
    pub fn peek(&self, now_seconds: i64, tombstones_max: u64) -> Option<PartitionRead> {
        let ((table, key), (keyspace, rows)) = self.partitions.first_key_value()?;
        let partition = Partition { keyspace: *keyspace, table: *table, key: key.clone() };
        let command = rows.command(*table, key.clone(), now_seconds, tombstones_max);
        Some(PartitionRead { partition, command, query: None, bytes_max: None })
    }

    /// Returns the read of all that the `mutation` of a conditional update overwrites or deletes, or
    /// `None` if this selection includes that. Collect it with [`PartitionRows::for_overwritten`].
    ///
    /// # Errors
    ///
    /// Fails if the mutation is malformed.
    pub fn overwritten(&self, mutation: &[u8], now_seconds: i64) -> Result<Option<ReadCommand>> {
        let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
        // A Paxos value writes one table, with an update for each member of a group.
        let Some(update) = mutation.tables().next() else { return Ok(None) };
        let update = update.map_err(storage_error)?;
        let id = (update.table(), mutation.key().to_key());
        if let Some((_, rows)) = self.partitions.get(&id)
            && mutation.tables().all(|update| update.is_ok_and(|update| rows.includes(&update)))
        {
            return Ok(None);
        }
        let (table, key) = id;
        let slices = written_slices(&mutation).map_err(storage_error)?;
        Ok(Some(ReadCommand::of_slices(table, Partitions::Single(key), slices, now_seconds)))
    }
}

/// Returns the disjoint, ascending slices that `mutation` writes or deletes.
fn written_slices(mutation: &MutationRef<'_>) -> helenus_storage::Result<Vec<PositionRange>> {
    let mut ranges = Vec::new();
    for update in mutation.tables() {
        let update = update?;
        if !update.partition_deletion().is_none() {
            return Ok(vec![PositionRange::full()]);
        }
        for row in update.rows() {
            ranges.push(row_range(row?.0));
        }
        for range in update.range_tombstones() {
            let (start, end, _) = range?;
            ranges.push(PositionRange::new(Slice::copy(start), Slice::copy(end)));
        }
    }
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let mut slices: Vec<PositionRange> = Vec::new();
    for range in ranges {
        match slices.last_mut() {
            Some(last) if range.end <= last.end => {}
            Some(last) if range.start <= last.end => last.end = range.end,
            _ => slices.push(range),
        }
    }
    Ok(slices)
}

/// The rows read for a [`ReadSelection`].
#[derive(Debug, Default)]
pub struct SelectedRows {
    partitions: BTreeMap<(TableId, PartitionKey), PartitionRows>,
    queries: BTreeMap<usize, PartitionRows>,
    bytes: usize,
    newest_position: LogPosition,
    memory: Vec<MemoryPermit>,
    /// The tombstones that a transaction's reads have scanned together.
    pub tombstones: u64,
    /// The most tombstones that one of those reads has scanned.
    pub tombstones_per_read_max: u64,
}

impl SelectedRows {
    /// Adds the rows of a partition, whose read has observed the commit log up to `position`.
    pub fn insert(
        &mut self,
        table: TableId,
        key: PartitionKey,
        rows: PartitionRows,
        position: LogPosition,
    ) {
        self.bytes += rows.bytes();
        self.newest_position = self.newest_position.max(position);
        let id = (table, key);
        if rows.is_overwritten_data
            && let Some(selected) = self.partitions.get_mut(&id)
        {
            selected.recent_writes = rows.recent_writes;
        } else {
            self.partitions.insert(id, rows);
        }
    }

    /// Adds the `rows` of a finished `read` of one partition, as the result of `query` if there is
    /// one.
    pub fn insert_read(&mut self, read: Read, rows: PartitionRows, query: Option<usize>) {
        let position = read.newest_position();
        self.tombstones += read.scanned().tombstones;
        self.tombstones_per_read_max = self.tombstones_per_read_max.max(read.tombstones());
        let command = read.into_command();
        match (query, command.partitions) {
            (Some(index), _) => self.insert_query(index, rows, position),
            (None, Partitions::Single(key)) => self.insert(command.table, key, rows, position),
            (None, _) => debug_assert!(false, "an update reads single partitions"),
        }
    }

    fn insert_query(&mut self, index: usize, rows: PartitionRows, position: LogPosition) {
        self.bytes += rows.bytes();
        self.newest_position = self.newest_position.max(position);
        self.queries.insert(index, rows);
    }

    /// Adds the rows in `other`. With a `query`, they are those of one partition, and its result.
    pub fn merge(&mut self, other: SelectedRows, query: Option<usize>) {
        if query.is_none() && self.partitions.is_empty() && self.queries.is_empty() {
            *self = other;
            return;
        }
        self.memory.extend(other.memory);
        self.tombstones += other.tombstones;
        self.tombstones_per_read_max =
            self.tombstones_per_read_max.max(other.tombstones_per_read_max);
        for ((table, key), rows) in other.partitions {
            match query {
                Some(index) => self.insert_query(index, rows, other.newest_position),
                None => self.insert(table, key, rows, other.newest_position),
            }
        }
        for (index, rows) in other.queries {
            self.insert_query(index, rows, other.newest_position);
        }
    }

    /// Returns the result of the query with this index from [`ReadSelection::add_query`].
    pub fn query(&self, index: usize) -> Option<&PartitionRows> {
        self.queries.get(&index)
    }

    /// Removes the result of a query. Its memory stays reserved.
    pub(crate) fn take_query(&mut self, index: usize) -> Option<PartitionRows> {
        self.queries.remove(&index)
    }

    /// Copies the rows that `selection` names, with their static rows, or else all.
    pub fn copy(&self, selection: Option<&ReadSelection>) -> SelectedRows {
        let mut result = SelectedRows::default();
        for (id, partition) in &self.partitions {
            if selection.is_some_and(|selection| !selection.partitions.contains_key(id)) {
                continue;
            }
            let static_row = partition.static_row.clone();
            let mut copy = PartitionRows { static_row, ..PartitionRows::default() };
            if let Some((_, selection)) =
                selection.and_then(|selection| selection.partitions.get(id))
            {
                for position in &selection.rows {
                    if let Some(row) = partition.rows.get(position) {
                        copy.rows.insert(position.clone(), row.clone());
                    }
                }
            } else {
                copy.rows.clone_from(&partition.rows);
            }
            result.insert(id.0, id.1.clone(), copy, self.newest_position);
        }
        result
    }

    /// Changes the selected rows to what a read would return after `mutation`, provided that no
    /// stored data shadows it.
    pub fn apply(
        &mut self,
        mutation: &MutationRef<'_>,
        now_seconds: i64,
    ) -> helenus_storage::Result<()> {
        for update in mutation.tables() {
            let update = update?;
            let id = (update.table(), mutation.key().to_key());
            self.partitions.entry(id).or_default().apply(&update, now_seconds)?;
        }
        Ok(())
    }

    /// Keeps the memory that `meter` reserved for reading these rows until they are dropped.
    #[inline]
    pub fn retain_memory(&mut self, meter: &Meter) {
        if self.bytes >= LARGE_ROW_BYTES {
            self.memory.extend(meter.retain());
        }
        meter.release_to(0);
    }

    /// Moves the memory of these rows to `meter`, which limits several reads together.
    ///
    /// # Errors
    ///
    /// Fails if `meter` cannot reserve it.
    pub fn move_memory_to(&mut self, meter: &Meter) -> Result<()> {
        self.memory.clear();
        Ok(meter.allocate(self.bytes)?)
    }

    /// Returns the rows of a partition, or `None` if it was not selected.
    pub fn partition(&self, table: TableId, key: &PartitionKey) -> Option<&PartitionRows> {
        self.partitions.get(&(table, key.clone()))
    }

    /// Returns the newest timestamp of the data that a conditional update read and that would
    /// shadow a part of `mutation`, whose timestamp is `timestamp`.
    ///
    /// # Errors
    ///
    /// Fails if a row or the mutation is malformed.
    pub fn shadowing_timestamp(&self, mutation: &[u8], timestamp: i64) -> Result<Option<i64>> {
        let has_no_recent_writes =
            |rows: &PartitionRows| rows.recent_writes.as_ref().is_none_or(RecentWrites::is_empty);
        if self.partitions.values().all(has_no_recent_writes) {
            return Ok(None);
        }
        let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
        let key = mutation.key().to_key();
        let mut newest = None;
        for update in mutation.tables() {
            let update = update.map_err(storage_error)?;
            let rows = self.partition(update.table(), &key);
            if let Some(writes) = rows.and_then(|rows| rows.recent_writes.as_ref()) {
                newest = newest.max(writes.newest_conflict(&update).map_err(storage_error)?);
            }
        }
        Ok(newest.filter(|newest| *newest >= timestamp))
    }

    /// Returns the encoded size of all rows.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the newest commit log position that the reads observed.
    pub fn newest_position(&self) -> LogPosition {
        self.newest_position
    }
}

/// The rows to read from one partition, in addition to its static row.
#[derive(Debug, Default)]
pub struct RowSelection {
    /// Clustering positions.
    rows: BTreeSet<Vec<u8>>,
    /// Whether to read the partition's first row.
    first_row: bool,
}

impl RowSelection {
    /// Selects the row at `position`.
    pub fn select_row(&mut self, position: &[u8]) {
        self.rows.insert(position.to_vec());
    }

    /// Selects the first row. Ignored if specific rows are selected.
    pub fn select_first_row(&mut self) {
        self.first_row = true;
    }

    fn includes(&self, update: &TableUpdateRef<'_>) -> bool {
        // Without clustering columns, this row is the whole partition.
        if self.rows.contains([position::ROW].as_slice()) {
            return true;
        }
        update.partition_deletion().is_none()
            && update.range_tombstones().next().is_none()
            && update.rows().all(|row| row.is_ok_and(|(position, _)| self.rows.contains(position)))
    }

    /// Builds the read command, which scans at most `tombstones_max` tombstones.
    fn command(
        &self,
        table: TableId,
        key: PartitionKey,
        now_seconds: i64,
        tombstones_max: u64,
    ) -> ReadCommand {
        let slices = self.rows.iter().map(|row| row_range(row)).collect();
        let mut command =
            ReadCommand::of_slices(table, Partitions::Single(key), slices, now_seconds);
        command.tombstones_max = tombstones_max;
        if self.rows.is_empty() && self.first_row {
            // The row only shows that the partition exists. Deleted cells of the rows before it do
            // not concern the statement.
            command.tombstones_max = u64::MAX;
            command.slices.push(PositionRange::full());
            command.rows_per_partition_max = 1;
        }
        command
    }
}

/// Returns the range containing only the row at `position`.
pub(crate) fn row_range(position: &[u8]) -> PositionRange {
    let components = position.split_last().map_or(&[][..], |(_, components)| components);
    PositionRange::for_prefix(components)
}

/// The rows read from one partition.
#[derive(Debug, Default)]
pub struct PartitionRows {
    /// The static row.
    pub static_row: Option<Vec<u8>>,
    /// Rows by clustering position.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// For a conditional update, the data that may shadow its write.
    recent_writes: Option<RecentWrites>,
    /// Whether only `recent_writes` is collected.
    is_overwritten_data: bool,
    /// Whether the read returned the partition. With `distinct`, it then has no rows.
    pub(crate) exists: bool,
    /// The bytes of rows that may still be collected, if that is limited.
    bytes_remaining: Option<usize>,
    /// Whether rows are missing because of that limit.
    pub is_truncated: bool,
}

impl PartitionRead {
    /// Returns the collector of its rows, for a write whose timestamp will be at least `earliest`.
    /// Without `keeps_rows`, it only finds the data that would shadow that write.
    #[inline]
    pub fn collector(&self, earliest: i64, keeps_rows: bool) -> PartitionRows {
        if self.query.is_some() {
            return PartitionRows { bytes_remaining: self.bytes_max, ..PartitionRows::default() };
        }
        if keeps_rows {
            return PartitionRows::for_conditional_update(earliest);
        }
        PartitionRows::for_overwritten(earliest)
    }
}

/// Returns the memory that a collected row takes, in bytes.
fn row_memory(position: &[u8], row: &[u8]) -> usize {
    ROW_OVERHEAD_BYTES + position.len() + row.len()
}

impl PartitionRows {
    fn bytes(&self) -> usize {
        let rows = self.rows.iter().map(|(position, row)| row_memory(position, row));
        rows.sum::<usize>() + self.static_row.as_ref().map_or(0, Vec::len)
    }

    /// Counts `bytes` toward the limit, if there is one, and returns whether they fit.
    fn admit(&mut self, bytes: usize) -> bool {
        if let Some(remaining) = &mut self.bytes_remaining {
            self.is_truncated |= bytes > *remaining;
            *remaining = remaining.saturating_sub(bytes);
        }
        !self.is_truncated
    }

    /// Passes the rows that `command` selects to `sink`, in its order and up to its limit per
    /// partition. They keep all their columns. Returns [`Flow::Stop`] if the sink did.
    ///
    /// # Errors
    ///
    /// Fails if a row is corrupt.
    pub fn emit(
        &self,
        key: &PartitionKey,
        command: &ReadCommand,
        sink: &mut dyn Sink,
    ) -> Result<Flow> {
        let mut rows = Vec::new();
        for slice in command.slices.iter().filter(|slice| !slice.is_empty()) {
            let bounds = (Bound::Included(&*slice.start), Bound::Excluded(&*slice.end));
            rows.extend(self.rows.range::<[u8], _>(bounds));
        }
        if command.reversed {
            rows.reverse();
        }
        rows.truncate(command.rows_per_partition_max as usize);
        let is_distinct_partition = command.distinct && self.exists;
        if rows.is_empty() && self.static_row.is_none() && !is_distinct_partition {
            return Ok(Flow::Continue);
        }
        if command.distinct {
            rows.clear();
        }
        let static_row = self.static_row.as_deref().map(RowRef::parse).transpose();
        let mut flow = sink.partition(key, static_row.map_err(storage_error)?);
        for (position, row) in rows {
            if flow != Flow::Continue {
                break;
            }
            flow = sink.row(position, RowRef::parse(row).map_err(storage_error)?);
        }
        if flow == Flow::Stop || sink.end_partition() == Flow::Stop {
            return Ok(Flow::Stop);
        }
        Ok(Flow::Continue)
    }

    /// Creates the rows of a conditional update whose timestamp will be at least `earliest`.
    #[inline]
    pub fn for_conditional_update(earliest: i64) -> PartitionRows {
        let recent_writes = Some(RecentWrites::since(earliest));
        PartitionRows { recent_writes, ..PartitionRows::default() }
    }

    /// Like [`Self::for_conditional_update`], but keeps no rows, because a deleted range may be large.
    #[inline]
    pub fn for_overwritten(earliest: i64) -> PartitionRows {
        PartitionRows { is_overwritten_data: true, ..Self::for_conditional_update(earliest) }
    }

    /// Advances `read` without blocking, and adds its rows.
    ///
    /// # Errors
    ///
    /// Fails if the read does, or if `meter` cannot reserve memory for a row.
    #[inline]
    pub fn collect(
        &mut self,
        coordinator: &Arc<Coordinator>,
        read: &mut Read,
        meter: &Meter,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let mut collector = RowCollector { partition: self, meter };
        let status = read.try_read(coordinator, &mut collector, budget)?;
        meter.check()?;
        Ok(status)
    }

    /// Like [`Self::collect`], for a page on which several replicas agree. Returns `false`, with nothing
    /// collected, if the page needs a full read.
    pub fn collect_page(
        &mut self,
        page: &[u8],
        command: &ReadCommand,
        meter: &Meter,
    ) -> Result<bool> {
        let mut collector = RowCollector { partition: self, meter };
        let status = emit_plain_page(page, command, &mut collector).map_err(storage_error)?;
        meter.check()?;
        Ok(status.is_some())
    }

    fn apply(
        &mut self,
        update: &TableUpdateRef<'_>,
        now_seconds: i64,
    ) -> helenus_storage::Result<()> {
        let partition_deletion = update.partition_deletion();
        let versions = self.static_row.as_deref().into_iter().chain(update.static_row());
        self.static_row = merge_live(versions, partition_deletion, now_seconds)?;

        // A batch can write a row several times, and its tombstones apply to all those versions.
        let mut written = BTreeMap::<Vec<u8>, Vec<&[u8]>>::new();
        for row in update.rows() {
            let (position, row) = row?;
            written.entry(position.to_vec()).or_default().push(row.bytes());
        }
        let mut ranges = RangeTombstones::new();
        for range in update.range_tombstones() {
            let (start, end, deletion) = range?;
            ranges.add(&PositionRange::new(Slice::copy(start), Slice::copy(end)), deletion);
        }
        if !partition_deletion.is_none() || !ranges.is_empty() {
            for position in self.rows.keys() {
                written.entry(position.clone()).or_default();
            }
        }
        for (position, versions) in written {
            let covering = partition_deletion.newer(ranges.covering(&position));
            let stored = self.rows.remove(&position);
            let versions = stored.as_deref().into_iter().chain(versions);
            if let Some(row) = merge_live(versions, covering, now_seconds)? {
                self.rows.insert(position, row);
            }
        }
        Ok(())
    }

    /// Returns the encoded row at `position`, or the static row for `None`.
    pub fn row(&self, position: Option<&[u8]>) -> Option<&[u8]> {
        match position {
            Some(position) => self.rows.get(position).map(Vec::as_slice),
            None => self.static_row.as_deref(),
        }
    }

    /// Returns shard `id` of a counter cell, if it exists.
    ///
    /// # Errors
    ///
    /// Fails if the row is corrupt.
    pub(crate) fn shard(
        &self,
        position: Option<&[u8]>,
        column: ColumnId,
        id: CounterId,
    ) -> Result<Option<Shard>> {
        let Some(row) = self.row(position) else { return Ok(None) };
        let row = RowRef::parse(row).map_err(storage_error)?;
        let Some(shards) = cell_value(row, column)? else { return Ok(None) };
        counter::find(shards, id).map_err(storage_error)
    }
}

/// Returns the value of a single-cell column in a row of live cells.
pub(crate) fn cell_value(row: RowRef<'_>, column: ColumnId) -> Result<Option<&[u8]>> {
    for entry in row.entries() {
        if let Entry::Cell(cell) = entry.map_err(storage_error)?
            && cell.column == column
        {
            return Ok(Some(cell.value));
        }
    }
    Ok(None)
}

/// Returns the live part of the merged `versions` of a row, or `None` if it has none.
fn merge_live<'a>(
    versions: impl Iterator<Item = &'a [u8]>,
    covering: Deletion,
    now: i64,
) -> helenus_storage::Result<Option<Vec<u8>>> {
    let versions = versions.map(RowRef::parse).collect::<helenus_storage::Result<Vec<_>>>()?;
    let mut merged = Vec::new();
    if versions.is_empty() || !merge_rows(&versions, covering, &mut merged)? {
        return Ok(None);
    }
    let time = ReadTime { now, counted_from: i64::MAX };
    let mut live = Vec::new();
    let merged = RowRef::parse(&merged)?;
    live_row(merged, covering, time, &ColumnSet::All, &DroppedColumns::NONE, &mut live)?;
    Ok((!live.is_empty()).then_some(live))
}

/// Copies the rows of a read. Stops it if `meter` cannot reserve their memory.
struct RowCollector<'a> {
    partition: &'a mut PartitionRows,
    meter: &'a Meter,
}

impl Sink for RowCollector<'_> {
    fn partition(&mut self, _: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        if self.partition.is_overwritten_data {
            return Flow::Continue;
        }
        self.partition.exists = true;
        let static_row = static_row.map(|row| row.bytes());
        let bytes = static_row.map_or(0, <[u8]>::len);
        if !self.partition.admit(bytes) || self.meter.allocate(bytes).is_err() {
            return Flow::Stop;
        }
        self.partition.static_row = static_row.map(<[u8]>::to_vec);
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        if self.partition.is_overwritten_data {
            return Flow::Continue;
        }
        if !self.partition.admit(position.len() + row.bytes().len()) {
            return Flow::Stop;
        }
        if self.meter.allocate(row_memory(position, row.bytes())).is_err() {
            return Flow::Stop;
        }
        self.partition.rows.insert(position.to_vec(), row.bytes().to_vec());
        Flow::Continue
    }

    fn recent_writes(&mut self) -> Option<&mut RecentWrites> {
        self.partition.recent_writes.as_mut()
    }
}
