//! Encodes a modification plan and its bound values as storage mutations.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::cost;
use cql_lite::types::key::clustering::{original_key, row as row_position};
use cql_lite::wire::BatchKind;
use helenus_coordinator::{ReadSelection, TimestampGenerator};
use helenus_platform::codec::Reader;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_schema::{MAX_TTL_SECONDS, Table};
use helenus_storage::model::{
    Deletion, KeyspaceId, Liveness, MutationBuilder, MutationRef, PartitionKey, PositionRange,
    RowBuilder,
};

use super::batch::check_size;
use super::cells::apply;
use super::compact;
use super::counters::CounterDeltas;
use super::limits::{
    RepeatedBytes, check_clustering_size, check_indexed_values, check_mutation_size,
};
use super::plan::{ModifyKind, ModifyPlan, Target};
use super::read::{ReadSet, RowScope};
use crate::guardrails::value::ValueGuard;
use crate::restriction::{decorate_key, partition_keys, row_keys, slices};
use crate::row::key_columns;
use crate::services::Services;
use crate::term::{Environment, Term, TermValue};

/// State shared by all statements of a request while their mutations are built.
pub(crate) struct WriteContext<'a> {
    /// Bound values and the request time.
    pub(crate) environment: &'a Environment<'a>,
    /// The default write timestamp, in microseconds.
    pub(crate) timestamp: i64,
    /// Whether the request has conditions, in which case `timestamp` also overrides `USING
    /// TIMESTAMP`.
    pub(crate) is_conditional: bool,
    /// Numbers the list operations of a request that uses Paxos.
    pub(crate) list_operations: Option<&'a std::cell::Cell<u32>>,
    /// The local deletion time and the base for TTL expiry, in seconds since the Unix epoch.
    pub(crate) now_seconds: i64,
    /// Source of the unique timestamps that order new list elements.
    pub(crate) timestamps: &'a TimestampGenerator,
    /// Maximum combined size of the request's mutations.
    pub(crate) bytes_max: usize,
    /// Checks each written value against the guardrails.
    pub(crate) guard: &'a ValueGuard<'a>,
}

impl<'a> WriteContext<'a> {
    /// Creates the context of an unconditional write.
    pub(super) fn new(
        services: &'a Services,
        environment: &'a Environment<'a>,
        guard: &'a ValueGuard<'a>,
        timestamp: i64,
        now_seconds: i64,
    ) -> WriteContext<'a> {
        WriteContext {
            environment,
            timestamp,
            is_conditional: false,
            list_operations: None,
            now_seconds,
            timestamps: &services.timestamps,
            bytes_max: services.coordinator.write_bytes_max(),
            guard,
        }
    }
}

/// The cost of adding a row or partition to a mutation, in nanoseconds.
pub(super) const ROW_COST: usize = 500;
/// The cost of applying one operation to a row, apart from its value, in nanoseconds.
pub(super) const OPERATION_COST: usize = 50;
/// The memory of a partition's mutation before any row is added.
pub(super) const PARTITION_BYTES: usize = 512;

/// Above this many partitions, lookups use a map instead of a linear search.
const LINEAR_SEARCH_MAX: usize = 16;

/// Mutations under construction, one per keyspace and partition.
#[derive(Debug, Default)]
pub(crate) struct MutationSet {
    mutations: Vec<(KeyspaceId, PartitionKey, MutationBuilder)>,
    /// Indexes into `mutations`, populated once there are more than [`LINEAR_SEARCH_MAX`].
    indexes: BTreeMap<(KeyspaceId, PartitionKey), usize>,
    /// Size of the rows added so far. Slightly less than their encoded size.
    pub(super) bytes: usize,
    pub(super) repeated: RepeatedBytes,
    /// Counter deltas, which [`MutationSet::write_counters`] adds to the mutations.
    pub(super) counters: CounterDeltas,
}

impl MutationSet {
    /// Returns the mutation for a partition, creating it if necessary.
    pub(crate) fn partition(
        &mut self,
        keyspace: KeyspaceId,
        key: &PartitionKey,
    ) -> &mut MutationBuilder {
        let existing = if self.mutations.len() <= LINEAR_SEARCH_MAX {
            self.mutations.iter().position(|(ks, k, _)| *ks == keyspace && k == key)
        } else {
            self.find_indexed(keyspace, key)
        };
        let index = existing.unwrap_or_else(|| {
            let builder = MutationBuilder::new(keyspace, key.as_ref());
            self.mutations.push((keyspace, key.clone(), builder));
            self.mutations.len() - 1
        });
        #[expect(clippy::indexing_slicing, reason = "found or pushed just above")]
        &mut self.mutations[index].2
    }

    /// Like [`Self::partition`], but hashes `key` only if it differs from the newest partition's.
    pub(super) fn partition_of(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> &mut MutationBuilder {
        let newest = self.mutations.len().wrapping_sub(1);
        if self.mutations.get(newest).is_some_and(|(ks, k, _)| *ks == keyspace && *k.key == *key) {
            #[expect(clippy::indexing_slicing, reason = "found just above")]
            return &mut self.mutations[newest].2;
        }
        self.partition(keyspace, &decorate_key(key))
    }

    /// Adds new mutations to the map, then looks up a partition in it.
    fn find_indexed(&mut self, keyspace: KeyspaceId, key: &PartitionKey) -> Option<usize> {
        let unindexed = self.mutations.iter().enumerate().skip(self.indexes.len());
        self.indexes.extend(unindexed.map(|(index, (ks, key, _))| ((*ks, key.clone()), index)));
        self.indexes.get(&(keyspace, key.clone())).copied()
    }

    /// Encodes the mutations and checks their size.
    pub(super) fn finish_and_check_size<'t>(
        self,
        services: &Services,
        batch: Option<BatchKind>,
        tables: &dyn Fn() -> Vec<&'t Table>,
        warn: &mut dyn FnMut(String),
    ) -> Result<Vec<Vec<u8>>> {
        let partitions = self.mutations.len();
        let encoded = self.finish()?;
        if let Some(kind) = batch {
            check_size(services, kind, &encoded, partitions, &tables(), warn)?;
        }
        let bytes: usize = encoded.iter().map(Vec::len).sum();
        let max = services.coordinator.write_bytes_max();
        if bytes > max {
            return Err(oversized_error(&encoded, bytes, max, &tables()));
        }
        Ok(encoded)
    }

    /// Encodes the mutations, omitting empty ones.
    pub(crate) fn finish(self) -> Result<Vec<Vec<u8>>> {
        debug_assert_eq!(self.counters.bytes, 0, "counter deltas were not written");
        let non_empty = self.mutations.into_iter().filter(|(_, _, builder)| !builder.is_empty());
        non_empty.map(|(_, _, builder)| builder.finish().map_err(storage_error)).collect()
    }
}

/// Returns the error for mutations whose combined size is too large, naming the largest.
fn oversized_error(encoded: &[Vec<u8>], bytes: usize, max: usize, tables: &[&Table]) -> Error {
    let largest = encoded.iter().max_by_key(|mutation| mutation.len());
    let largest = largest.and_then(|mutation| MutationRef::parse(mutation).ok());
    let id = largest.and_then(|mutation| mutation.tables().find_map(|t| Some(t.ok()?.table())));
    let table = tables.iter().find(|table| Some(table.id) == id);
    let error = largest.zip(table).and_then(|(mutation, table)| {
        check_mutation_size(table, mutation.key().key, bytes, max).err()
    });
    error.unwrap_or_else(|| {
        Error::invalid(format!("mutation of {bytes} bytes exceeds the maximum of {max} bytes"))
    })
}

/// The timestamp, TTL and current time of one statement.
#[derive(Debug, Clone, Copy)]
pub(super) struct CellTimes {
    pub(super) timestamp: i64,
    pub(super) ttl: u32,
    pub(super) now_seconds: i64,
}

impl CellTimes {
    pub(super) fn expiry(&self) -> i64 {
        self.now_seconds.saturating_add(i64::from(self.ttl))
    }

    pub(super) fn deletion(&self) -> Deletion {
        Deletion::new(self.timestamp, self.now_seconds)
    }

    /// Returns a deletion of older data that does not shadow data written with this timestamp.
    pub(super) fn overwrite_deletion(&self) -> Deletion {
        Deletion::new(self.timestamp.saturating_sub(1), self.now_seconds)
    }
}

/// A [`Target`] evaluated with the request's bound values.
enum BoundTarget {
    /// The clustering values of each row.
    Rows(Vec<Vec<Vec<u8>>>),
    Ranges(Vec<PositionRange>),
    Partition,
    Static,
}

impl BoundTarget {
    /// Returns the number of rows or ranges in each partition.
    fn len(&self) -> usize {
        match self {
            BoundTarget::Rows(rows) => rows.len(),
            BoundTarget::Ranges(ranges) => ranges.len(),
            BoundTarget::Partition | BoundTarget::Static => 1,
        }
    }
}

impl ModifyPlan {
    /// Returns the partition keys that the statement selects.
    pub(crate) fn partition_keys(
        &self,
        environment: &Environment<'_>,
    ) -> Result<Vec<PartitionKey>> {
        match environment.partition_key {
            Some(key) => Ok(vec![key.clone()]),
            None => partition_keys(&self.table, &self.partition, environment),
        }
    }

    /// Adds the statement's updates of the partitions `keys` to `mutations`. `reads` holds its
    /// read-before-write results.
    pub(super) fn write(
        &self,
        keyspace: KeyspaceId,
        keys: &[PartitionKey],
        context: &WriteContext<'_>,
        reads: &mut ReadSet<'_>,
        mutations: &mut MutationSet,
    ) -> Result<()> {
        let environment = context.environment;
        let clustering = &self.table.clustering;
        let target = match &self.target {
            Target::Rows(restrictions) => {
                BoundTarget::Rows(row_keys(restrictions, clustering, environment)?)
            }
            Target::Range(restrictions) => {
                BoundTarget::Ranges(slices(restrictions, clustering, environment)?)
            }
            Target::Partition => BoundTarget::Partition,
            Target::Static => BoundTarget::Static,
        };
        // An empty IN writes nothing, not even static columns, but its timestamp must be valid.
        if target.len() == 0 {
            return self.write_timestamp(context).map(drop);
        }
        let times = self.cell_times(context)?;
        let row_cost = ROW_COST + OPERATION_COST * (self.regulars.len() + self.statics.len());
        environment.meter.charge(keys.len() * target.len() * row_cost)?;
        for key in keys {
            if let Some(constraints) = &self.constraints {
                constraints.check_partition_key(&self.table, &key.key, environment.meter)?;
            }
            let events =
                target.len() * if matches!(target, BoundTarget::Ranges(_)) { 2 } else { 1 };
            mutations.repeated.add_events(&self.table, &key.key, events, context.bytes_max)?;
            let previous_bytes = mutations.bytes;
            self.write_partition((keyspace, key), &target, times, context, reads, mutations)?;
            // The size of the rows is limited, so it need not be known beforehand.
            environment.meter.charge(2 * (mutations.bytes - previous_bytes))?;
            environment.meter.allocate(PARTITION_BYTES + 2 * key.key.len())?;
        }
        Ok(())
    }

    /// Selects the rows that the statement must read before it writes.
    pub(crate) fn select_reads(
        &self,
        keyspace: KeyspaceId,
        environment: &Environment<'_>,
        reads_written_rows: bool,
        selection: &mut ReadSelection,
    ) -> Result<()> {
        let reads_rows = self.regulars.iter().any(|operation| operation.action.requires_read());
        for key in self.partition_keys(environment)? {
            let rows = selection.partition(keyspace, self.table.id, key);
            if reads_rows || reads_written_rows {
                for position in self.positions(environment)? {
                    rows.select_row(&position);
                }
            }
            // With only static conditions, the first row distinguishes an existing partition from a
            // missing one.
            if self.conditions.is_conditional() && !self.has_row_conditions() {
                rows.select_first_row();
            }
        }
        Ok(())
    }

    /// Returns the clustering positions of the selected rows.
    pub(crate) fn positions(&self, environment: &Environment<'_>) -> Result<Vec<Vec<u8>>> {
        let restrictions = match &self.target {
            Target::Rows(restrictions) => restrictions.as_slice(),
            Target::Partition if !self.table.is_clustered() => &[],
            _ => return Ok(Vec::new()),
        };
        let rows = row_keys(restrictions, &self.table.clustering, environment)?;
        rows.iter().map(|values| Ok(clustering_position(&self.table, values)?.0)).collect()
    }

    #[inline]
    fn write_timestamp(&self, context: &WriteContext<'_>) -> Result<i64> {
        Ok(match self.timestamp.as_ref().filter(|_| !context.is_conditional) {
            None => context.timestamp,
            Some(term) => timestamp_value(term, context.environment)?.unwrap_or(context.timestamp),
        })
    }

    pub(super) fn cell_times(&self, context: &WriteContext<'_>) -> Result<CellTimes> {
        let timestamp = self.write_timestamp(context)?;
        let default_ttl = self.table.options.default_time_to_live;
        let ttl = match &self.ttl {
            None => default_ttl,
            Some(term) => ttl_value(term, default_ttl, context.environment)?,
        };
        let ttl = u32::try_from(ttl).unwrap_or_default();
        Ok(CellTimes { timestamp, ttl, now_seconds: context.now_seconds })
    }

    fn write_partition(
        &self,
        (keyspace, key): (KeyspaceId, &PartitionKey),
        target: &BoundTarget,
        times: CellTimes,
        context: &WriteContext<'_>,
        reads: &mut ReadSet<'_>,
        mutations: &mut MutationSet,
    ) -> Result<()> {
        let scope =
            RowScope { keyspace, table: self.table.id, key, position: None, original_key: None };
        // A conditional batch may delete a partition or a range and write new rows into it. Row and
        // cell deletions still win against writes of the same batch, as in Cassandra.
        let range_deletion =
            if context.is_conditional { times.overwrite_deletion() } else { times.deletion() };
        let check_size =
            |bytes| check_mutation_size(&self.table, &key.key, bytes, context.bytes_max);
        let mut bytes = mutations.bytes;
        let mut repeated = mutations.repeated;
        let mut counters = std::mem::take(&mut mutations.counters);
        let table = mutations.partition(keyspace, key).table(self.table.id);
        if !self.statics.is_empty() {
            let mut row = RowBuilder::new();
            for operation in &self.statics {
                apply(&mut row, operation, times, context, &scope, reads, &mut counters)?;
            }
            if !row.is_empty() {
                let row = row.finish().map_err(storage_error)?;
                bytes += row.len();
                check_size(bytes)?;
                self.check_row(key, &[], &row, context, &mut repeated)?;
                table.static_row(&row).map_err(storage_error)?;
            }
        }
        match target {
            BoundTarget::Static => {}
            BoundTarget::Partition => {
                table.partition_deletion(range_deletion);
            }
            BoundTarget::Ranges(ranges) => {
                for range in ranges {
                    bytes += range.start.len() + range.end.len();
                    check_size(bytes)?;
                    table.range_tombstone(range, range_deletion);
                }
            }
            BoundTarget::Rows(rows) => {
                let is_single_row = rows.len() == 1;
                let mut written_positions = BTreeSet::new();
                for values in rows {
                    self.check_clustering(values, context)?;
                    let (position, original_key) = clustering_position(&self.table, values)?;
                    // Skip duplicate rows, so that a counter is not incremented twice.
                    if !is_single_row && !written_positions.insert(position.clone()) {
                        continue;
                    }
                    let mut row = RowBuilder::new();
                    let scope = RowScope {
                        position: Some(&position),
                        original_key: original_key.as_deref(),
                        ..scope
                    };
                    // The original key must be added before the cells. A row with only an original
                    // key counts as empty.
                    if let Some(original_key) = scope.original_key {
                        row.original_key(original_key);
                    }
                    self.begin_row(&mut row, times);
                    for operation in &self.regulars {
                        apply(&mut row, operation, times, context, &scope, reads, &mut counters)?;
                    }
                    if row.is_empty() {
                        check_size(counters.bytes)?;
                        continue;
                    }
                    let row = row.finish().map_err(storage_error)?;
                    bytes += position.len() + row.len();
                    if !is_single_row {
                        context.environment.meter.allocate(position.len() + row.len())?;
                    }
                    check_size(bytes)?;
                    self.check_row(key, &position, &row, context, &mut repeated)?;
                    table.row(&position, &row);
                }
            }
        }
        (mutations.bytes, mutations.counters, mutations.repeated) = (bytes, counters, repeated);
        check_size(mutations.counters.bytes)
    }

    #[inline]
    fn check_clustering(&self, values: &[Vec<u8>], context: &WriteContext<'_>) -> Result<()> {
        for (column, value) in self.table.clustering.iter().zip(values) {
            context.environment.meter.charge(cost::key(&column.ty, value.len()))?;
        }
        if self.table.compact.is_some() {
            compact::check_clustering(&self.table, values)?;
        }
        if let Some(constraints) = &self.constraints {
            constraints.check_key(&self.table.clustering, values, context.environment.meter)?;
        }
        Ok(())
    }

    /// Checks an encoded row against the constraints and indexes. `position` is empty for a static
    /// row.
    #[inline]
    fn check_row(
        &self,
        key: &PartitionKey,
        position: &[u8],
        row: &[u8],
        context: &WriteContext<'_>,
        repeated: &mut RepeatedBytes,
    ) -> Result<()> {
        repeated.add_terms(&self.table, (&key.key, position), row, context)?;
        if let Some(constraints) = &self.constraints {
            constraints.check_cells(row, context.environment.meter)?;
        }
        check_indexed_values(&self.table, &key.key, position, row, context.guard)
    }

    /// Adds the liveness or the deletion of the row as a whole.
    fn begin_row(&self, row: &mut RowBuilder, times: CellTimes) {
        match self.kind {
            ModifyKind::Insert if self.table.compact.is_none() => {
                row.liveness(Liveness::expiring(times.timestamp, times.ttl, times.expiry()));
            }
            ModifyKind::Delete if self.regulars.is_empty() && self.statics.is_empty() => {
                row.deletion(times.deletion());
            }
            ModifyKind::Insert | ModifyKind::Update | ModifyKind::Delete => {}
        }
    }
}

/// Returns a row's clustering position, and its original key if that is not canonical.
pub(super) fn clustering_position(
    table: &Table,
    values: &[Vec<u8>],
) -> Result<(Vec<u8>, Option<Vec<u8>>)> {
    check_clustering_size(values.iter().map(Vec::len))?;
    let columns = key_columns(table);
    // In a compact table, the values may be a prefix, and the other columns are then null.
    let value = |index: usize| values.get(index).map(Vec::as_slice);
    let values: Vec<Option<&[u8]>> = (0..columns.len()).map(value).collect();
    Ok((row_position(&columns, &values)?, original_key(&columns, &values)))
}

/// Evaluates `USING TIMESTAMP`. Returns `None` if the value is unset.
pub(crate) fn timestamp_value(term: &Term, environment: &Environment<'_>) -> Result<Option<i64>> {
    match term.evaluate(environment)? {
        TermValue::Unset => Ok(None),
        TermValue::Null => Err(Error::invalid("Invalid null value of timestamp")),
        TermValue::Bytes(bytes) => match Reader::new(&bytes).i64_be() {
            Ok(i64::MIN) => Err(Error::invalid(format!(
                "Out of bound timestamp, must be in [{}, {}]",
                i64::MIN + 1,
                i64::MAX
            ))),
            Err(_) => Err(Error::invalid("Invalid timestamp value")),
            Ok(timestamp) => Ok(Some(timestamp)),
        },
    }
}

fn ttl_value(term: &Term, default_ttl: i32, environment: &Environment<'_>) -> Result<i32> {
    let ttl = match term.evaluate(environment)? {
        TermValue::Unset => return Ok(default_ttl),
        TermValue::Null => return Ok(0),
        TermValue::Bytes(bytes) if bytes.is_empty() => return Ok(0),
        TermValue::Bytes(bytes) => {
            Reader::new(&bytes).i32_be().map_err(|_| Error::invalid("Invalid ttl value"))?
        }
    };
    if ttl < 0 {
        return Err(Error::invalid(format!("A TTL must be greater or equal to 0, but was {ttl}")));
    }
    if ttl > MAX_TTL_SECONDS {
        return Err(Error::invalid(format!(
            "ttl is too large. requested ({ttl}) maximum ({MAX_TTL_SECONDS})"
        )));
    }
    Ok(ttl)
}
