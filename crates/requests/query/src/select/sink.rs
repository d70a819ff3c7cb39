//! Writes the response: the filtered rows of a read, or the groups of an aggregate query.

use std::borrow::Cow;
use std::sync::Arc;

use cql_lite::types::functions::aggregates::Accumulator;
use cql_lite::types::text::json::JsonWriter;
use cql_lite::wire::{RESPONSE_BYTES_MAX, ResponseWriter};
use helenus_filter::{BoundFilter, StaticMatches};
use helenus_platform::meter::Meter;
use helenus_platform::random::Random;
use helenus_replica::storage_error;
use helenus_request::error::Result;
use helenus_storage::index::{IndexedRow, Similarity};
use helenus_storage::model::{PartitionKey, RowRef, Slice};
use helenus_storage::{Flow, Sink};

use super::SelectPlan;
use super::aggregate::Grouping;
use super::evaluate::{BoundTerms, Evaluator};
use super::filter_cost::{FilterCost, metered_error};
use super::groups::{AggregateGroup, FirstRow};
use super::having::BoundHaving;
use super::sort::{SortColumn, SortKey, Sorter};
use crate::masks::ColumnMasks;
use crate::restriction::{decorate_key, vector_components};
use crate::row::{CurrentRow, PooledRow};

/// The limits of an executing `SELECT`. `u64::MAX` means unlimited.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SelectLimits {
    /// The remaining `LIMIT`, in rows or groups.
    pub(super) rows: u64,
    /// Maximum rows or groups per partition.
    pub(super) per_partition: u64,
    /// Maximum rows or groups in this page.
    pub(super) page_rows: u64,
    /// The response size beyond which no further row is written. An unpaged response may not exceed
    /// it.
    pub(super) response_bytes: u64,
    /// The response size at which a page ends.
    pub(super) page_bytes: usize,
}

impl SelectLimits {
    /// Returns whether an unpaged response has exceeded its size limit. A page always holds at
    /// least one row, however large.
    pub(super) fn are_exceeded(&self, writer: &ResponseWriter<'_>) -> bool {
        self.page_rows == u64::MAX && writer.body_bytes() as u64 > self.response_bytes
    }
}

/// The bound operand of an ordering by score.
pub(super) enum BoundRanking {
    Vector(Vec<f32>, Similarity),
    /// The index in [`BoundTerms::searches`], and the `LIMIT`.
    Text {
        search: usize,
        limit: usize,
    },
}

/// The state of an executing `SELECT` that persists while its read waits or yields.
#[derive(Default)]
pub(super) struct SelectProgress {
    pub(super) current: PooledRow,
    /// The request time, in microseconds since the Unix epoch.
    pub(super) now: i64,
    pub(super) now_seconds: i64,
    /// The post-filter. A read may return rows that do not match.
    pub(super) filter: Option<Arc<BoundFilter>>,
    pub(super) filter_cost: FilterCost,
    /// Whether some partition has reached the `PER PARTITION LIMIT`.
    pub(super) has_reached_limit: bool,
    /// Whether the current partition satisfies the filter.
    pub(super) partition_matches: bool,
    pub(super) static_matches: StaticMatches,
    pub(super) having: Option<Box<BoundHaving>>,
    /// Whether a group has been completed, even one that `HAVING` discarded.
    pub(super) has_group: bool,
    pub(super) ranking: Option<Box<BoundRanking>>,
    /// Applied to the selected values. Filters, groups and ordering use the clear values.
    pub(super) masks: Option<Arc<ColumnMasks>>,
    pub(super) terms: BoundTerms,
    pub(super) limits: SelectLimits,
    pub(super) sorter: Sorter,
    /// Rows or groups emitted on this page so far.
    pub(super) rows_emitted: u64,
    /// Rows emitted from the current partition so far, including earlier pages.
    pub(super) partition_rows: u64,
    /// Whether the current partition has produced a row.
    pub(super) partition_has_rows: bool,
    /// The current partition.
    pub(super) key: Option<PartitionKey>,
    /// The last row or partition emitted. The next page resumes after it.
    pub(super) last_emitted: Option<(PartitionKey, Option<Slice>)>,
    /// The rows emitted so far from the partition of `last_emitted`, including earlier pages.
    pub(super) last_partition_rows: u64,
    /// Whether a short page has read rows of that partition, even if it has emitted none.
    pub(super) last_partition_has_rows: bool,
    /// Whether a row was left for the next page.
    pub(super) is_page_full: bool,
    /// Rows read, including those that were not emitted.
    pub(super) rows_read: u64,
    /// The size limit that the response exceeds, in bytes.
    pub(super) exceeded_bytes_max: Option<u64>,
    pub(super) failure: Option<helenus_request::error::Error>,
}

impl SelectProgress {
    /// Records that the response exceeds the size failure threshold, unless it has already failed.
    fn exceed_threshold(&mut self) {
        self.exceeded_bytes_max.get_or_insert(self.limits.response_bytes);
    }

    pub(super) fn stop_on_error(&mut self, result: Result<Flow>) -> Flow {
        result.unwrap_or_else(|error| {
            self.failure = Some(error);
            Flow::Stop
        })
    }

    /// Tests the partition `key` and its static row, and sets `partition_matches`.
    #[inline]
    pub(super) fn filter_partition(
        &mut self,
        key: &PartitionKey,
        static_row: Option<RowRef<'_>>,
        meter: &Meter,
    ) -> Result<()> {
        if let Some(filter) = &self.filter {
            let partition = IndexedRow { key: &key.key, position: &[], row: static_row };
            let result = filter.accepts_partition(partition, &mut self.static_matches, meter);
            self.partition_matches = result.map_err(|error| metered_error(error, meter))?;
        }
        Ok(())
    }

    /// Returns whether a row of the current partition satisfies the filter.
    #[inline]
    pub(super) fn accepts(&self, position: &[u8], row: RowRef<'_>, meter: &Meter) -> Result<bool> {
        let (Some(filter), Some(key)) = (&self.filter, &self.key) else { return Ok(true) };
        let row = IndexedRow { key: &key.key, position, row: Some(row) };
        let result = filter.accepts_row(row, &self.static_matches, meter);
        result.map_err(|error| metered_error(error, meter))
    }
}

/// Writes the rows of a read to the response.
pub(super) struct RowSink<'a, 'w> {
    pub(super) plan: &'a SelectPlan,
    pub(super) progress: &'a mut SelectProgress,
    pub(super) writer: &'a mut ResponseWriter<'w>,
    random: &'a dyn Random,
    meter: &'a Meter,
    /// The size up to which the response may grow before more is charged to `meter`.
    charged_bytes: usize,
}

/// A response is charged for in steps of this size.
const RESPONSE_STEP_BYTES: usize = 16 << 10;

impl Sink for RowSink<'_, '_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        let result = self.enter_partition(key, static_row);
        self.progress.stop_on_error(result)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let result = self.process_row(position, row);
        self.progress.stop_on_error(result)
    }

    fn end_partition(&mut self) -> Flow {
        let result = self.leave_partition();
        self.progress.stop_on_error(result)
    }
}

impl<'a, 'w> RowSink<'a, 'w> {
    #[inline]
    pub(super) fn new(
        plan: &'a SelectPlan,
        progress: &'a mut SelectProgress,
        writer: &'a mut ResponseWriter<'w>,
        random: &'a dyn Random,
        meter: &'a Meter,
    ) -> Self {
        let charged_bytes = writer.body_bytes() + RESPONSE_STEP_BYTES;
        RowSink { plan, progress, writer, random, meter, charged_bytes }
    }

    fn enter_partition(
        &mut self,
        key: &PartitionKey,
        static_row: Option<RowRef<'_>>,
    ) -> Result<Flow> {
        let progress = &mut *self.progress;
        progress.current.enter_partition(&self.plan.projection, key, static_row, self.meter)?;
        let is_resumed = progress.last_emitted.as_ref().is_some_and(|(last, _)| last == key);
        if !is_resumed {
            progress.partition_rows = 0;
        }
        progress.key = Some(key.clone());
        progress.rows_read += u64::from(static_row.is_some());
        // A short page can end in a partition that has returned nothing yet.
        progress.partition_has_rows =
            progress.partition_rows > 0 || (is_resumed && progress.last_partition_has_rows);
        progress.filter_partition(key, static_row, self.meter)?;
        if !progress.partition_matches {
            return Ok(Flow::NextPartition);
        }
        if !self.plan.distinct {
            return Ok(Flow::Continue);
        }
        progress.partition_has_rows = true;
        self.try_emit(None, &[])
    }

    fn process_row(&mut self, position: &[u8], row: RowRef<'_>) -> Result<Flow> {
        self.progress.partition_has_rows = true;
        self.progress.rows_read += 1;
        if !self.progress.accepts(position, row, self.meter)? {
            return Ok(Flow::Continue);
        }
        self.progress.current.load_row(&self.plan.projection, position, row, self.meter)?;
        self.try_emit(Some(position), row.bytes())
    }

    fn leave_partition(&mut self) -> Result<Flow> {
        let SelectProgress { filter, key, static_matches, .. } = &*self.progress;
        let is_static_only = !self.progress.partition_has_rows && self.progress.partition_matches;
        if is_static_only
            && self.plan.accepts_static_row(
                filter.as_deref(),
                key.as_ref(),
                static_matches,
                self.meter,
            )?
        {
            self.progress.current.clear_row(&self.plan.projection);
            return self.try_emit(None, &[]);
        }
        Ok(Flow::Continue)
    }

    /// Emits a live row of a matching partition if no limit has been reached.
    fn try_emit(&mut self, position: Option<&[u8]>, row: &[u8]) -> Result<Flow> {
        if !self.progress.partition_matches {
            return Ok(Flow::Continue);
        }
        if let Some(flow) = self.check_limits() {
            return Ok(flow);
        }
        if !self.emit(row)? {
            return Ok(Flow::Stop);
        }
        if self.progress.limits.are_exceeded(self.writer) {
            self.progress.exceed_threshold();
            return Ok(Flow::Stop);
        }
        self.record_emitted(position);
        Ok(self.flow_after_emit())
    }

    /// Returns how to proceed if a limit prevents emitting another row or group.
    fn check_limits(&mut self) -> Option<Flow> {
        let progress = &mut *self.progress;
        if progress.rows_emitted >= progress.limits.rows {
            return Some(Flow::Stop);
        }
        if progress.partition_rows >= progress.limits.per_partition {
            return Some(Flow::NextPartition);
        }
        let page_is_full = || self.writer.body_bytes() >= progress.limits.page_bytes;
        let is_paged = progress.limits.page_rows != u64::MAX;
        if progress.rows_emitted >= progress.limits.page_rows
            || (is_paged && progress.rows_emitted > 0 && page_is_full())
        {
            progress.is_page_full = true;
            return Some(Flow::Stop);
        }
        if self.writer.body_bytes() as u64 > progress.limits.response_bytes {
            progress.exceed_threshold();
            return Some(Flow::Stop);
        }
        None
    }

    /// Counts this row and records it as the position after which the next page resumes.
    fn record_emitted(&mut self, position: Option<&[u8]>) {
        let progress = &mut *self.progress;
        progress.rows_emitted += 1;
        progress.partition_rows += 1;
        if progress.limits.page_rows == u64::MAX {
            return;
        }
        progress.last_partition_rows = progress.partition_rows;
        let Some(key) = &progress.key else { return };
        match (&mut progress.last_emitted, position) {
            (Some((last_key, Some(last_position))), Some(position)) => {
                last_key.clone_from(key);
                last_position.assign(position);
            }
            (last, _) => *last = Some((key.clone(), position.map(Slice::copy))),
        }
    }

    /// Ends the read or the partition as soon as its limit is reached.
    fn flow_after_emit(&mut self) -> Flow {
        let progress = &mut *self.progress;
        if progress.rows_emitted >= progress.limits.rows.min(progress.limits.page_rows) {
            return Flow::Stop;
        }
        if progress.partition_rows >= progress.limits.per_partition {
            progress.has_reached_limit = true;
            return Flow::NextPartition;
        }
        Flow::Continue
    }

    /// Emits complete groups until a limit is reached. Returns whether the page can take more.
    pub(super) fn emit_groups(
        &mut self,
        groups: Vec<AggregateGroup>,
        fraction: f64,
    ) -> Result<bool> {
        for mut group in groups {
            if self.check_limits().is_some() {
                return Ok(false);
            }
            let first = FirstRow::decode(&group.first_row)?;
            let key = decorate_key(first.partition_key);
            let projection = &self.plan.projection;
            let parse = |row| RowRef::parse(row).map_err(storage_error);
            let static_row = Some(first.static_row).filter(|row| !row.is_empty());
            let static_row = static_row.map(parse).transpose()?;
            let current = &mut self.progress.current;
            current.enter_partition(projection, &key, static_row, self.meter)?;
            if !first.position.is_empty() {
                current.load_row(projection, first.position, parse(first.row)?, self.meter)?;
            }
            self.emit_group(Some(first.row), &mut group.accumulators, fraction)?;
            if self.progress.exceeded_bytes_max.is_some() {
                return Ok(false);
            }
            if self.progress.limits.page_rows != u64::MAX {
                let position = Some(group.last_position.as_slice()).filter(|p| !p.is_empty());
                self.progress.last_emitted = Some((key, position.map(Slice::copy)));
                self.progress.last_partition_rows = group.ordinal;
            }
        }
        Ok(self.flow_after_emit() != Flow::Stop)
    }

    /// Writes the rows that depend on all of the input, and returns the number of rows in the page.
    #[inline]
    pub(super) fn finish(&mut self, fraction: f64) -> Result<u64> {
        // Without `GROUP BY` there is always exactly one group, even if it is empty.
        if let Some(aggregates) = &self.plan.aggregates
            && aggregates.grouping == Grouping::Single
            && !self.progress.has_group
        {
            self.emit_group(None, &mut aggregates.new_accumulators(), fraction)?;
        }
        if self.plan.sort.is_none() {
            return Ok(self.progress.rows_emitted);
        }
        let sorter = std::mem::take(&mut self.progress.sorter);
        self.meter.charge(sorter.bytes())?;
        let mut rows = 0;
        for cells in sorter.finish(self.plan) {
            self.write_cells(&cells)?;
            rows += 1;
            if self.progress.limits.are_exceeded(self.writer) {
                self.progress.exceed_threshold();
            }
            if self.progress.exceeded_bytes_max.is_some() {
                break;
            }
        }
        Ok(rows)
    }

    /// Emits a group whose first row has been loaded, or a group without rows, unless `HAVING`
    /// discards it.
    fn emit_group(
        &mut self,
        first_row: Option<&[u8]>,
        accumulators: &mut [Accumulator],
        fraction: f64,
    ) -> Result<()> {
        for accumulator in accumulators.iter_mut() {
            accumulator.set_scanned_fraction(fraction);
        }
        self.progress.has_group = true;
        // An empty group has no values to mask.
        let masks = self.progress.masks.as_deref().filter(|_| first_row.is_some());
        let row = first_row.unwrap_or_default();
        let evaluator = Evaluator { masks, ..self.evaluator(row, accumulators) };
        if let Some(having) = &self.progress.having
            && !having.matches(&evaluator)?
        {
            return Ok(());
        }
        let outputs = evaluate_outputs(self.plan, &evaluator)?;
        let keys = sort_keys(self.plan, &self.progress.current, row, &outputs.cells);
        self.write_or_buffer(keys, outputs)?;
        if self.progress.limits.are_exceeded(self.writer) {
            self.progress.exceed_threshold();
        }
        self.progress.rows_emitted += 1;
        Ok(())
    }

    fn evaluator<'e>(&'e self, row: &'e [u8], aggregates: &'e [Accumulator]) -> Evaluator<'e> {
        Evaluator {
            projection: &self.plan.projection,
            current: &self.progress.current,
            row,
            terms: &self.progress.terms,
            masks: self.progress.masks.as_deref(),
            now_seconds: self.progress.now_seconds,
            now: self.progress.now,
            random: self.random,
            aggregates,
            meter: self.meter,
        }
    }

    /// Emits the current row. Returns `false` if it cannot fit in any response, which happens when
    /// a statement selects the same large values repeatedly.
    fn emit(&mut self, row: &[u8]) -> Result<bool> {
        if let (Some(columns), None, None, None) =
            (&self.plan.plain_columns, &self.plan.json_keys, &self.plan.sort, &self.progress.masks)
        {
            for column in columns {
                let value = self.progress.current.value(&self.plan.projection, row, *column);
                let end = self.writer.body_bytes() + value.map_or(0, <[u8]>::len);
                if end >= self.charged_bytes
                    && !charge_response(self.meter, &mut self.charged_bytes, end)?
                {
                    self.progress.exceeded_bytes_max = Some(RESPONSE_BYTES_MAX as u64);
                    return Ok(false);
                }
                self.writer.cell(value);
            }
            self.writer.end_row();
            return Ok(true);
        }
        let current = &self.progress.current;
        let keys =
            match self.plan.restrictions.ranking.as_ref().zip(self.progress.ranking.as_deref()) {
                None => sort_keys(self.plan, current, row, &[]),
                Some((ordering, query)) => {
                    let value = current.value(&self.plan.projection, row, ordering.column);
                    // A row without a score is not part of the result.
                    let Some(score) = self.score(query, value.unwrap_or_default())? else {
                        return Ok(true);
                    };
                    Some(vec![Some(score.to_be_bytes().to_vec())])
                }
            };
        let outputs = evaluate_outputs(self.plan, &self.evaluator(row, &[]))?;
        self.write_or_buffer(keys, outputs)?;
        Ok(self.progress.exceeded_bytes_max.is_none())
    }

    fn score(&self, query: &BoundRanking, value: &[u8]) -> Result<Option<f32>> {
        Ok(match query {
            BoundRanking::Vector(query, similarity) => {
                let vector: Vec<f32> = vector_components(value).collect();
                (vector.len() == query.len()).then(|| similarity.score(query, &vector))
            }
            BoundRanking::Text { search, .. } => {
                let scorer = &self.progress.terms.searches[*search].scorer;
                Some(scorer.score(value, self.meter)?).filter(|score| *score > 0.0)
            }
        })
    }

    /// Writes a row, or buffers it if the result is sorted.
    fn write_or_buffer(&mut self, keys: Option<RowValues>, outputs: Outputs) -> Result<()> {
        if let Some(keys) = keys {
            return self.progress.sorter.push(self.plan, keys, outputs.cells);
        }
        self.write_cells(&outputs.cells)?;
        self.meter.release(outputs.allocated_bytes);
        Ok(())
    }

    /// Writes a result row, as JSON for `SELECT JSON`. Sets `exceeded_bytes_max` instead if the row
    /// cannot fit in any response.
    fn write_cells(&mut self, cells: &[Option<Vec<u8>>]) -> Result<()> {
        let Some(names) = &self.plan.json_keys else { return self.write_row(cells) };
        let mark = self.meter.allocated();
        let result = json_row(self.plan, names, cells, self.meter);
        self.meter.check()?;
        let json_bytes = self.meter.allocated() - mark;
        self.write_row(&[Some(result?.into_bytes())])?;
        self.meter.release(json_bytes);
        Ok(())
    }

    fn write_row(&mut self, cells: &[Option<Vec<u8>>]) -> Result<()> {
        let row_bytes: usize = cells.iter().map(|cell| 4 + cell.as_ref().map_or(0, Vec::len)).sum();
        let end = self.writer.body_bytes() + row_bytes;
        if end >= self.charged_bytes && !charge_response(self.meter, &mut self.charged_bytes, end)?
        {
            self.progress.exceeded_bytes_max = Some(RESPONSE_BYTES_MAX as u64);
            return Ok(());
        }
        for cell in cells {
            self.writer.cell(cell.as_deref());
        }
        self.writer.end_row();
        Ok(())
    }
}

/// Charges for growing a response to `end` bytes, and raises `charged_bytes` above that. Returns
/// `false` if no client accepts such a response.
#[cold]
fn charge_response(meter: &Meter, charged_bytes: &mut usize, end: usize) -> Result<bool> {
    if end > RESPONSE_BYTES_MAX {
        return Ok(false);
    }
    let target = end + RESPONSE_STEP_BYTES;
    // The buffer doubles when it is full.
    meter.allocate(2 * (target - *charged_bytes))?;
    *charged_bytes = target;
    Ok(true)
}

/// Returns a row's sort key, or `None` if the result is not sorted.
fn sort_keys(
    plan: &SelectPlan,
    current: &CurrentRow,
    row: &[u8],
    outputs: &[Option<Vec<u8>>],
) -> Option<RowValues> {
    let key = |sort: &SortColumn| match sort.key {
        SortKey::Column(column) => current.value(&plan.projection, row, column).map(<[u8]>::to_vec),
        SortKey::Output(index) => outputs.get(index).cloned().flatten(),
    };
    plan.sort.as_ref().map(|columns| columns.iter().map(key).collect())
}

/// The values of one row's outputs.
type RowValues = Vec<Option<Vec<u8>>>;

/// The evaluated selectors of one row.
struct Outputs {
    cells: RowValues,
    /// The memory of `cells` in the meter.
    allocated_bytes: usize,
}

fn evaluate_outputs(plan: &SelectPlan, evaluator: &Evaluator<'_>) -> Result<Outputs> {
    let meter = evaluator.meter;
    let mark = meter.allocated();
    let mut cells = Vec::with_capacity(plan.selectors.len());
    let mut next_term = 0;
    for selector in &plan.selectors {
        let value = evaluator.evaluate(selector, &mut next_term)?;
        if let Some(Cow::Borrowed(bytes)) = value {
            meter.allocate(bytes.len())?;
        }
        cells.push(value.map(Cow::into_owned));
    }
    Ok(Outputs { cells, allocated_bytes: meter.allocated() - mark })
}

/// Formats a result row as the object of `SELECT JSON`.
fn json_row(
    plan: &SelectPlan,
    names: &[String],
    cells: &[Option<Vec<u8>>],
    meter: &Meter,
) -> Result<String> {
    let mut json = JsonWriter::new(meter);
    json.raw("{")?;
    let outputs = names.iter().zip(&plan.selectors).zip(cells);
    for (index, ((name, output), cell)) in outputs.enumerate() {
        if index > 0 {
            json.raw(", ")?;
        }
        json.string(name)?;
        json.raw(": ")?;
        json.value(&output.ty(), cell.as_deref())?;
    }
    json.raw("}")?;
    Ok(json.finish())
}
