//! The sink of an aggregate query: filters rows and adds them to their groups.
//!
//! It decodes only the columns that group keys and aggregates read, and allocates only for a new
//! group or to evaluate a function.

mod batches;
mod vectors;

use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::functions::aggregates::Accumulator;
use helenus_filter::{BoundFilter, StaticMatches};
use helenus_platform::codec::Put;
use helenus_platform::meter::Meter;
use helenus_platform::random::Random;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::index::IndexedRow;
use helenus_storage::model::{Entry, LARGE_ROW_BYTES, PartitionKey, RowBuilder, RowRef, Slice};
use helenus_storage::read::{BatchOptions, RowBatch};
use helenus_storage::{Flow, Sink};

use crate::masks::ColumnMasks;
use crate::row::{CurrentRow, PooledRow};

use super::SelectPlan;
use super::aggregate::{Aggregates, Grouping};
use super::evaluate::{BoundTerms, Evaluator};
use super::filter_cost::{FilterCost, metered_error};
use super::groups::{AggregateGroup, FirstRow, Groups, TopLimit};
use super::selector::Selector;

pub(super) use vectors::is_vectorized;

/// Column values up to this size bypass the evaluator.
const SMALL_VALUE_BYTES: usize = 64;
/// The cost of adding a small value to an aggregate, in nanoseconds.
const ACCUMULATION_COST: usize = 10;
/// The cost of sorting and dropping one of the top rows, in nanoseconds.
const SORTED_ROW_COST: usize = 100;

/// An aggregate query with its bound values. It is the same on all nodes that take part.
pub(super) struct AggregateQuery {
    pub(super) plan: Arc<SelectPlan>,
    pub(super) aggregates: Arc<Aggregates>,
    pub(super) filter: Option<Arc<BoundFilter>>,
    pub(super) filter_cost: FilterCost,
    /// The terms of [`Aggregates::inputs`].
    pub(super) terms: BoundTerms,
    /// Applied to the arguments of aggregates. Group keys use the clear values.
    pub(super) masks: Option<Arc<ColumnMasks>>,
    /// The coordinator's request time, in microseconds since the Unix epoch.
    pub(super) now: i64,
    pub(super) now_seconds: i64,
    pub(super) random: Arc<dyn Random>,
    /// Maximum groups per partition.
    pub(super) per_partition: u64,
}

impl AggregateQuery {
    #[inline]
    fn evaluator<'a>(
        &'a self,
        current: &'a CurrentRow,
        row: &'a [u8],
        meter: &'a Meter,
    ) -> Evaluator<'a> {
        Evaluator {
            projection: &self.plan.projection,
            current,
            row,
            terms: &self.terms,
            masks: self.masks.as_deref(),
            now_seconds: self.now_seconds,
            now: self.now,
            random: &*self.random,
            aggregates: &[],
            meter,
        }
    }

    /// Adds a row to `accumulators`. `next_term` is the index of the first argument's first term.
    #[inline]
    fn accumulate(
        &self,
        accumulators: &mut [Accumulator],
        current: &CurrentRow,
        row: &[u8],
        mut next_term: usize,
        meter: &Meter,
    ) -> Result<()> {
        meter.charge(ACCUMULATION_COST * accumulators.len())?;
        let mark = meter.allocated();
        let mut evaluator = None;
        for (call, accumulator) in self.aggregates.calls.iter().zip(accumulators) {
            let Some(argument) = &call.argument else {
                accumulator.add(None)?;
                continue;
            };
            let is_decimal = matches!(call.function.returns, CqlType::Decimal);
            if let (Selector::Column { column, .. }, None, false) =
                (argument, &self.masks, is_decimal)
            {
                let value = current.value(&self.plan.projection, row, *column);
                if value.is_none_or(|value| value.len() <= SMALL_VALUE_BYTES) {
                    accumulator.add(value)?;
                    continue;
                }
            }
            let evaluator = evaluator.get_or_insert_with(|| self.evaluator(current, row, meter));
            let value = evaluator.evaluate(argument, &mut next_term)?;
            let bytes = value.as_deref().unwrap_or_default();
            // `min` and `max` keep a copy.
            meter.allocate(bytes.len())?;
            meter.charge(bytes.len() + accumulator.cost(bytes))?;
            accumulator.add(value.as_deref())?;
        }
        meter.release_to(mark);
        Ok(())
    }
}

/// The position after which an aggregation resumes.
#[derive(Debug, Clone)]
pub(super) struct Checkpoint {
    pub(super) key: PartitionKey,
    /// The last row consumed, or `None` if that is the whole partition.
    pub(super) position: Option<Slice>,
    /// The primary key groups that have begun in this partition.
    pub(super) partition_groups: u64,
    /// The key of the primary key group that following rows may continue; otherwise empty.
    pub(super) open_group: Vec<u8>,
}

/// Consumes the rows of one read.
pub(super) struct Aggregator {
    pub(super) query: Arc<AggregateQuery>,
    /// Replaced before each call that passes rows to this sink.
    pub(super) meter: Meter,
    pub(super) groups: Groups,
    /// Rows read, including those that the filter rejected.
    pub(super) rows_read: u64,
    /// The read pauses after the first row, batch or partition at which `rows_read` has reached this.
    pub(super) rows_max: u64,
    /// The size of the groups at which the read pauses. It does not apply without `GROUP BY`.
    pub(super) bytes_max: usize,
    /// The primary key groups that may still begin. The read ends at the first row of another.
    pub(super) groups_remaining: u64,
    /// The top rows that the query can return.
    pub(super) top_limit: TopLimit,
    /// The key from which a row cannot be among them, once that is known.
    cutoff: Option<Vec<u8>>,
    /// Whether the rest of some partition was skipped because of `PER PARTITION LIMIT`.
    pub(super) has_reached_limit: bool,
    /// Set if the read has paused rather than ended.
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) failure: Option<Error>,
    /// The current partition.
    pub(super) key: Option<PartitionKey>,
    static_row: Vec<u8>,
    static_matches: StaticMatches,
    current: PooledRow,
    /// Whether the current partition matches and has had no row, so that its static row may yield one.
    needs_static_row: bool,
    partition_groups: u64,
    resumed_partition: Option<PartitionKey>,
    resumed_group: Vec<u8>,
    group_key: Vec<u8>,
    batch_options: BatchOptions,
    /// Hash groups keep their indexes until the read has ended.
    short_keys: batches::ShortKeys,
}

impl Aggregator {
    /// Creates the sink of a read that starts after `resume`. It has no limits. The query warns
    /// above `warn_tombstones`.
    pub(super) fn new(
        query: Arc<AggregateQuery>,
        resume: Option<Checkpoint>,
        warn_tombstones: u64,
    ) -> Aggregator {
        let (resumed_partition, partition_groups, resumed_group) = match resume {
            Some(resume) => (Some(resume.key), resume.partition_groups, resume.open_group),
            None => Default::default(),
        };
        Aggregator {
            groups: Groups::new(query.aggregates.grouping),
            batch_options: query.batch_options(warn_tombstones),
            short_keys: Default::default(),
            query,
            meter: Meter::default(),
            rows_read: 0,
            rows_max: u64::MAX,
            bytes_max: usize::MAX,
            groups_remaining: u64::MAX,
            top_limit: TopLimit { rows: u64::MAX, bytes: u64::MAX },
            cutoff: None,
            has_reached_limit: false,
            checkpoint: None,
            failure: None,
            key: None,
            static_row: Vec::new(),
            static_matches: StaticMatches::default(),
            current: PooledRow::default(),
            needs_static_row: false,
            partition_groups,
            resumed_partition,
            resumed_group,
            group_key: Vec::new(),
        }
    }

    #[inline]
    fn stop_on_error(&mut self, result: Result<Flow>) -> Flow {
        result.unwrap_or_else(|error| {
            self.failure = Some(error);
            Flow::Stop
        })
    }

    /// Pauses after `position` if the read would otherwise continue beyond its limits.
    #[inline]
    fn pause_if_due(&mut self, flow: Flow, position: Option<&[u8]>) -> Flow {
        if self.rows_read < self.rows_max || flow != Flow::Continue {
            return flow;
        }
        self.pause(position)
    }

    /// Records that the read has paused by itself, at a place that need not have a row.
    pub(super) fn pause_at(&mut self, key: PartitionKey, position: Option<&[u8]>) {
        if self.key.as_ref().or(self.resumed_partition.as_ref()) != Some(&key) {
            self.partition_groups = 0;
        }
        self.key = Some(key);
        self.pause(position);
    }

    #[cold]
    fn pause(&mut self, position: Option<&[u8]>) -> Flow {
        let open_group = match (self.query.aggregates.grouping, self.groups.last()) {
            (Grouping::PrimaryKey, Some(group)) => group.key.clone(),
            _ => std::mem::take(&mut self.resumed_group),
        };
        self.checkpoint = self.key.as_ref().map(|key| Checkpoint {
            // The key would otherwise keep its whole block in memory.
            key: key.as_ref().to_key(),
            position: position.map(Slice::copy),
            partition_groups: self.partition_groups,
            open_group,
        });
        Flow::Stop
    }

    #[inline]
    fn enter_partition(
        &mut self,
        key: &PartitionKey,
        static_row: Option<RowRef<'_>>,
    ) -> Result<Flow> {
        let is_resumed = self.resumed_partition.take().is_some_and(|resumed| resumed == *key);
        if !is_resumed {
            self.partition_groups = 0;
        }
        match &mut self.key {
            Some(current) => current.clone_from(key),
            None => self.key = Some(key.clone()),
        }
        self.rows_read += u64::from(static_row.is_some());
        self.needs_static_row = false;
        let AggregateQuery { plan, aggregates, filter, .. } = &*self.query;
        if let Some(filter) = filter.as_ref().filter(|_| aggregates.filters_partitions) {
            let partition = IndexedRow { key: &key.key, position: &[], row: static_row };
            if !filter
                .accepts_partition(partition, &mut self.static_matches, &self.meter)
                .map_err(|error| metered_error(error, &self.meter))?
            {
                return Ok(Flow::NextPartition);
            }
        }
        self.static_row.clear();
        if let Some(row) = static_row {
            if row.bytes().len() >= LARGE_ROW_BYTES {
                self.static_row = self.shown_cells(row.bytes())?;
            } else {
                self.static_row.extend_from_slice(row.bytes());
            }
        }
        if aggregates.reads_partition {
            self.current.enter_partition(&plan.projection, key, static_row, &self.meter)?;
        }
        if plan.distinct {
            self.rows_read += u64::from(static_row.is_none());
            return self.add_static_row();
        }
        self.needs_static_row = !is_resumed;
        Ok(Flow::Continue)
    }

    #[inline]
    fn process_row(&mut self, position: &[u8], row: RowRef<'_>) -> Result<Flow> {
        self.needs_static_row = false;
        self.rows_read += 1;
        let AggregateQuery { plan, aggregates, filter, .. } = &*self.query;
        if let (Some(filter), Some(key)) = (filter, &self.key) {
            let candidate = IndexedRow { key: &key.key, position, row: Some(row) };
            if !filter
                .accepts_row(candidate, &self.static_matches, &self.meter)
                .map_err(|error| metered_error(error, &self.meter))?
            {
                return Ok(Flow::Continue);
            }
        }
        if aggregates.reads_clustering {
            self.current.load_row(&plan.projection, position, row, &self.meter)?;
        } else if aggregates.reads_cells {
            self.current.load_cells(&plan.projection, row, &self.meter)?;
        }
        self.add(position, row.bytes())
    }

    /// Adds a row whose clustering and regular columns are null.
    fn add_static_row(&mut self) -> Result<Flow> {
        self.current.clear_row(&self.query.plan.projection);
        self.add(&[], &[])
    }

    /// Ends a partition that has only a static row.
    fn leave_static_partition(&mut self) -> Result<Flow> {
        let AggregateQuery { plan, filter, .. } = &*self.query;
        let key = self.key.as_ref();
        if !plan.accepts_static_row(filter.as_deref(), key, &self.static_matches, &self.meter)? {
            return Ok(Flow::Continue);
        }
        self.add_static_row()
    }

    #[inline]
    fn add(&mut self, position: &[u8], row: &[u8]) -> Result<Flow> {
        if self.query.aggregates.grouping == Grouping::Single
            && let Some(group) = self.groups.only_mut()
        {
            self.query.accumulate(&mut group.accumulators, &self.current, row, 0, &self.meter)?;
            return Ok(Flow::Continue);
        }
        self.add_by_key(position, row)
    }

    fn add_by_key(&mut self, position: &[u8], row: &[u8]) -> Result<Flow> {
        let next_term = self.evaluate_group_key(row)?;
        let grouping = self.query.aggregates.grouping;
        let index = match self.groups.find(&self.group_key) {
            _ if grouping == Grouping::Top => return self.add_top_row(position, row),
            Some(index) => index,
            None => {
                if grouping == Grouping::PrimaryKey && self.group_key != self.resumed_group {
                    if self.groups_remaining == 0 {
                        return Ok(Flow::Stop);
                    }
                    if self.partition_groups >= self.query.per_partition {
                        self.has_reached_limit = true;
                        return Ok(Flow::NextPartition);
                    }
                    self.groups_remaining -= 1;
                    self.partition_groups += 1;
                }
                self.begin_group(position, row)?
            }
        };
        let Aggregator { query, current, meter, .. } = self;
        self.groups.update(index, |group| {
            if grouping == Grouping::PrimaryKey {
                position.clone_into(&mut group.last_position);
            }
            query.accumulate(&mut group.accumulators, current, row, next_term, meter)
        })?;
        self.limit_bytes();
        Ok(Flow::Continue)
    }

    fn add_top_row(&mut self, position: &[u8], row: &[u8]) -> Result<Flow> {
        if !self.is_above_cutoff() {
            return Ok(Flow::Continue);
        }
        self.begin_group(position, row)?;
        if self.groups.far_exceed(self.top_limit) {
            self.meter.charge(SORTED_ROW_COST * self.groups.len())?;
            self.cutoff = self.groups.keep_top(self.top_limit).map(<[u8]>::to_vec);
        }
        self.limit_bytes();
        Ok(Flow::Continue)
    }

    /// Makes the read pause at its next opportunity if the groups exceed `bytes_max`.
    #[inline]
    fn limit_bytes(&mut self) {
        if self.query.aggregates.grouping != Grouping::Single
            && self.groups.bytes() > self.bytes_max
        {
            self.rows_max = 0;
        }
    }

    /// Returns whether a row with `group_key` may be among the top rows. Earlier rows win ties.
    #[inline]
    fn is_above_cutoff(&self) -> bool {
        self.cutoff.as_ref().is_none_or(|cutoff| self.group_key < *cutoff)
    }

    /// Sets `group_key` and returns the number of terms that it used.
    ///
    /// Partition keys compare by bytes. Other values compare by value, because 1.0 and 1.00 are
    /// equal and their rows interleave.
    fn evaluate_group_key(&mut self, row: &[u8]) -> Result<usize> {
        let aggregates = &self.query.aggregates;
        self.group_key.clear();
        if let (Grouping::PrimaryKey, Some(key)) = (aggregates.grouping, &self.key) {
            self.group_key.put_bytes_varint(&key.key);
        }
        let evaluator =
            Evaluator { masks: None, ..self.query.evaluator(&self.current, row, &self.meter) };
        let mark = self.meter.allocated();
        let mut next_term = 0;
        for part in &aggregates.key {
            let value = evaluator.evaluate(&part.selector, &mut next_term)?;
            part.encode(value.as_deref(), &mut self.group_key, &self.meter)?;
        }
        self.meter.release_to(mark);
        Ok(next_term)
    }

    fn begin_group(&mut self, position: &[u8], row: &[u8]) -> Result<usize> {
        let partition_key = self.key.as_ref().map_or(&[][..], |key| &key.key);
        let static_row = &self.shown_cells(&self.static_row)?;
        let row = &self.shown_cells(row)?;
        let first_row = FirstRow { partition_key, static_row, position, row };
        Ok(self.groups.push(AggregateGroup {
            key: self.group_key.clone(),
            first_row: first_row.encode(),
            last_position: Vec::new(),
            ordinal: self.partition_groups,
            accumulators: self.query.aggregates.new_accumulators(),
        }))
    }

    /// Returns `row` without the cells that only filters and aggregates read, which a group would
    /// otherwise retain and send to the coordinator. An absent row stays empty.
    fn shown_cells(&self, row: &[u8]) -> Result<Vec<u8>> {
        if row.is_empty() {
            return Ok(Vec::new());
        }
        let is_large = row.len() >= LARGE_ROW_BYTES;
        let row = RowRef::parse(row).map_err(storage_error)?;
        let mut shown = RowBuilder::new();
        let mark = self.meter.allocated();
        if let Some(original_key) = row.original_key() {
            shown.original_key(original_key);
        }
        for entry in row.entries() {
            if let Entry::Cell(cell) = entry.map_err(storage_error)?
                && self.query.aggregates.first_row_columns.contains(&cell.column)
            {
                if is_large {
                    // The cell is buffered, encoded, and copied to its group.
                    self.meter
                        .allocate(3 * (cell.value.len() + cell.path.map_or(0, <[u8]>::len)))?;
                }
                shown.cell(cell);
            }
        }
        self.meter.release_to(mark);
        shown.finish().map_err(storage_error)
    }
}

impl Sink for Aggregator {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        let result = self.enter_partition(key, static_row);
        self.stop_on_error(result)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let result = self.process_row(position, row);
        let flow = self.stop_on_error(result);
        self.pause_if_due(flow, Some(position))
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        // The tombstones of a batch count even if they lie beyond the limit.
        let is_limited = self.query.plan.distinct || self.query.plan.reads_past_limit();
        // A partition whose blocks the filter skips would seem to have only a static row.
        let needs_all_rows = self.query.plan.filters_static_rows();
        if is_limited || needs_all_rows { None } else { Some(&self.batch_options) }
    }

    fn batch(&mut self, batch: &RowBatch<'_>) -> Flow {
        let result = self.process_batch(batch);
        self.stop_on_error(result)
    }

    fn end_partition(&mut self) -> Flow {
        if std::mem::take(&mut self.needs_static_row) {
            let result = self.leave_static_partition();
            if self.stop_on_error(result) == Flow::Stop {
                return Flow::Stop;
            }
        }
        self.pause_if_due(Flow::Continue, None)
    }
}
