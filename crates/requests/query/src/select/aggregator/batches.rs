//! Aggregates a batch of rows by columns.
//!
//! The first row of each group is added on its own, and so are all rows if an input is not
//! [vectorized](super::vectors::is_vectorized).

use std::collections::HashMap;
use std::sync::Arc;

use helenus_replica::storage_error;
use helenus_request::error::Result;
use helenus_storage::Flow;
use helenus_storage::read::{BatchOptions, RowBatch, RowFilter};

use super::vectors::{BatchEvaluator, Values};
use super::{ACCUMULATION_COST, AggregateQuery, Aggregator};
use crate::select::aggregate::Grouping;

/// The most short keys whose groups a read remembers.
const SHORT_KEYS_MAX: usize = 4096;

/// Hash groups by [`Inputs::short_key`].
pub(super) type ShortKeys = HashMap<u128, u32, foldhash::fast::RandomState>;

/// The group key and the arguments of a query, in the selected rows of a batch.
struct Inputs<'a> {
    key: Vec<Values<'a>>,
    /// `None` for an aggregate without an argument.
    arguments: Vec<Option<Values<'a>>>,
}

impl Inputs<'_> {
    /// Returns a number that stands for the key of a row in every batch, if that is short enough.
    #[inline]
    fn short_key(&self, row: u32) -> Option<u128> {
        let mut key = 0u128;
        let mut key_bits = 0;
        for values in &self.key {
            let value = values.short_value(row)?;
            let bits = value.bit_width();
            key = key << (bits + 6) | u128::from(value << 6 | u64::from(bits));
            key_bits += bits + 6;
        }
        (key_bits <= u128::BITS).then_some(key)
    }

    /// Returns the number of leading `rows` whose keys have the same bytes as that of the first.
    #[inline]
    fn run_len(&self, rows: &[u32]) -> usize {
        let first = rows[0];
        let differs = match self.short_key(first) {
            key @ Some(_) => rows[1..].iter().position(|row| self.short_key(*row) != key),
            None => (rows[1..].iter()).position(|row| {
                self.key.iter().any(|values| values.get(*row) != values.get(first))
            }),
        };
        differs.map_or(rows.len(), |index| index + 1)
    }
}

impl AggregateQuery {
    pub(super) fn batch_options(&self, warn_tombstones: u64) -> BatchOptions {
        let aggregates = &self.aggregates;
        // Storage tests a whole batch without yielding.
        let filter = if self.filter_cost.suits_replicas() { self.filter.clone() } else { None };
        BatchOptions {
            filter: filter.map(|filter| filter as Arc<dyn RowFilter>),
            takes_whole_partitions: !aggregates.filters_partitions,
            reads_to_end: true,
            // No other grouping stops within a batch.
            tombstone_threshold: (aggregates.grouping == Grouping::PrimaryKey)
                .then_some(warn_tombstones),
        }
    }

    /// Returns whether the selected rows of `batch` need no further test.
    fn has_filtered(&self, batch: &RowBatch<'_>) -> bool {
        let Some(filter) = &self.filter else { return true };
        batch.is_filtered() && self.filter_cost.suits_replicas() && !filter.needs_static_matches()
    }
}

impl Aggregator {
    pub(super) fn process_batch(&mut self, batch: &RowBatch<'_>) -> Result<Flow> {
        self.needs_static_row = false;
        if batch.has_whole_partitions() {
            self.resumed_partition = None;
            self.static_row.clear();
        }
        let rows_read = self.rows_read + batch.row_count() as u64;
        let flow = self.add_selected(batch)?;
        if flow != Flow::Continue {
            return Ok(flow);
        }
        self.rows_read = rows_read;
        self.enter_partition_of(batch, batch.last_row())?;
        if self.rows_read < self.rows_max {
            return Ok(Flow::Continue);
        }
        if batch.has_whole_partitions() {
            return Ok(self.pause(None));
        }
        let position = batch.position(batch.last_row()).map_err(storage_error)?;
        Ok(self.pause(Some(position)))
    }

    fn add_selected(&mut self, batch: &RowBatch<'_>) -> Result<Flow> {
        if batch.selected().is_empty() {
            return Ok(Flow::Continue);
        }
        let Some(inputs) = self.evaluate_inputs(batch) else {
            return self.add_rows(batch, batch.selected());
        };
        match self.query.aggregates.grouping {
            Grouping::Single if self.groups.len() == 1 => {
                self.add_columns(0, batch, batch.selected(), &inputs)?;
            }
            Grouping::Single | Grouping::PrimaryKey => return self.add_adjacent(batch, &inputs),
            Grouping::Hash => self.add_hashed(batch, &inputs)?,
            Grouping::Top => self.add_top(batch, &inputs)?,
        }
        Ok(Flow::Continue)
    }

    /// Returns `None` if the rows must be added one by one. That also decides whether an error
    /// concerns the query, since a limit may end the read before the row that causes it.
    fn evaluate_inputs<'a>(&self, batch: &'a RowBatch<'a>) -> Option<Inputs<'a>> {
        let query = &*self.query;
        if !query.aggregates.is_vectorized || query.masks.is_some() || !query.has_filtered(batch) {
            return None;
        }
        let mut evaluator = BatchEvaluator {
            batch,
            table: &query.plan.table,
            context: query.evaluator(&self.current, &[], &self.meter),
            next_term: 0,
            computed_bytes: 0,
        };
        let key = query.aggregates.key.iter().map(|part| evaluator.evaluate(&part.selector));
        let key: Vec<_> = key.collect::<Result<_>>().ok()?;
        let shared_len: usize = key.iter().map(Values::shared_len).sum();
        let row_cost = ACCUMULATION_COST * key.len() + shared_len / 8;
        self.meter.charge(row_cost * batch.selected().len()).ok()?;
        let arguments = query.aggregates.calls.iter().map(|call| {
            call.argument.as_ref().map(|argument| evaluator.evaluate(argument)).transpose()
        });
        Some(Inputs { key, arguments: arguments.collect::<Result<_>>().ok()? })
    }

    fn enter_partition_of(&mut self, batch: &RowBatch<'_>, row: usize) -> Result<()> {
        if !batch.has_whole_partitions() {
            return Ok(());
        }
        let key = batch.key(row).map_err(storage_error)?;
        if self.key.as_ref().is_some_and(|current| current.as_ref() == key) {
            return Ok(());
        }
        let key = self.key.insert(key.to_key());
        self.partition_groups = 0;
        if self.query.aggregates.reads_partition {
            self.current.enter_partition(&self.query.plan.projection, key, None, &self.meter)?;
        }
        Ok(())
    }

    /// Filters and adds `rows` one by one.
    fn add_rows(&mut self, batch: &RowBatch<'_>, rows: &[u32]) -> Result<Flow> {
        let mut scratch = Default::default();
        for row in rows.iter().map(|row| *row as usize) {
            self.enter_partition_of(batch, row)?;
            let position = batch.position(row).map_err(storage_error)?;
            let live_row = batch.live_row(row, &mut scratch).map_err(storage_error)?;
            let flow = self.process_row(position, live_row)?;
            if flow != Flow::Continue {
                return Ok(flow);
            }
        }
        Ok(Flow::Continue)
    }

    /// Adds `rows` to the group at `index`, one aggregate at a time.
    fn add_columns(
        &mut self,
        index: usize,
        batch: &RowBatch<'_>,
        rows: &[u32],
        inputs: &Inputs<'_>,
    ) -> Result<()> {
        let Some(last) = rows.last() else { return Ok(()) };
        self.meter.charge(ACCUMULATION_COST * rows.len() * inputs.arguments.len())?;
        let grouping = self.query.aggregates.grouping;
        self.groups.update(index, |group| {
            if grouping == Grouping::PrimaryKey {
                let position = batch.position(*last as usize).map_err(storage_error)?;
                position.clone_into(&mut group.last_position);
            }
            for (accumulator, argument) in group.accumulators.iter_mut().zip(&inputs.arguments) {
                let Some(values) = argument else {
                    accumulator.add_rows(rows.len());
                    continue;
                };
                self.meter.charge(values.shared_len() * rows.len())?;
                accumulator
                    .add_values(rows.iter().copied().filter_map(values.getter()), &self.meter)?;
            }
            Ok(())
        })?;
        self.limit_bytes();
        Ok(())
    }

    /// Adds each run of rows with the same key to one group, which its first row begins or finds.
    fn add_adjacent(&mut self, batch: &RowBatch<'_>, inputs: &Inputs<'_>) -> Result<Flow> {
        let splits_partitions =
            batch.has_whole_partitions() && self.query.aggregates.grouping == Grouping::PrimaryKey;
        let mut rest = batch.selected();
        while !rest.is_empty() {
            let mut partition_len = rest.len();
            if splits_partitions {
                let key =
                    |index: usize| batch.key_bytes(rest[index] as usize).map_err(storage_error);
                let first_key = key(0)?;
                partition_len = 1;
                while partition_len < rest.len() && key(partition_len)? == first_key {
                    partition_len += 1;
                }
            }
            let mut rows;
            (rows, rest) = rest.split_at(partition_len);
            while !rows.is_empty() {
                let run;
                (run, rows) = rows.split_at(inputs.run_len(rows));
                let flow = self.add_rows(batch, &run[..1])?;
                if flow != Flow::Continue {
                    return Ok(flow);
                }
                self.add_columns(self.groups.len() - 1, batch, &run[1..], inputs)?;
            }
        }
        Ok(Flow::Continue)
    }

    /// Finds the group of each selected row, and then adds the rows of each group together.
    fn add_hashed(&mut self, batch: &RowBatch<'_>, inputs: &Inputs<'_>) -> Result<()> {
        let selected = batch.selected();
        // The group in the upper half, and the row in the lower.
        let mut grouped = Vec::with_capacity(selected.len());
        let mut last = None;
        let mut index = 0;
        while let Some(row) = selected.get(index) {
            let key = inputs.short_key(*row);
            let known = key.and_then(|key| match last {
                Some((last_key, group)) if last_key == key => Some(group),
                _ => self.short_keys.get(&key).copied(),
            });
            if let (Some(key), Some(group)) = (key, known) {
                grouped.push(u64::from(group) << 32 | u64::from(*row));
                last = Some((key, group));
                index += 1;
                continue;
            }
            let mut run = &selected[index..][..inputs.run_len(&selected[index..])];
            index += run.len();
            self.encode_key(inputs, *row)?;
            let group = self.groups.find(&self.group_key).unwrap_or(self.groups.len());
            if group == self.groups.len() {
                self.add_rows(batch, &[*row])?;
                debug_assert_eq!(self.groups.len(), group + 1, "the row begins its group");
                run = &run[1..];
            }
            if let Some(key) = key
                && self.short_keys.len() < SHORT_KEYS_MAX
            {
                self.short_keys.insert(key, group as u32);
            }
            grouped.extend(run.iter().map(|row| (group as u64) << 32 | u64::from(*row)));
        }
        // The rows of a group keep their order.
        grouped.sort_unstable();
        let rows: Vec<u32> = grouped.iter().map(|entry| *entry as u32).collect();
        let mut rest = rows.as_slice();
        for entries in grouped.chunk_by(|a, b| a >> 32 == b >> 32) {
            let rows;
            (rows, rest) = rest.split_at(entries.len());
            self.add_columns((entries[0] >> 32) as usize, batch, rows, inputs)?;
        }
        Ok(())
    }

    /// Adds the selected rows that sort before the last of the top rows so far.
    fn add_top(&mut self, batch: &RowBatch<'_>, inputs: &Inputs<'_>) -> Result<()> {
        for row in batch.selected() {
            self.encode_key(inputs, *row)?;
            if self.is_above_cutoff() {
                self.add_rows(batch, &[*row])?;
            }
        }
        Ok(())
    }

    /// Sets `group_key` to the key of a row.
    #[inline]
    fn encode_key(&mut self, inputs: &Inputs<'_>, row: u32) -> Result<()> {
        self.group_key.clear();
        for (values, part) in inputs.key.iter().zip(&self.query.aggregates.key) {
            part.encode(values.get(row), &mut self.group_key, &self.meter)?;
        }
        Ok(())
    }
}
