//! Evaluates the inputs of an aggregate query for all selected rows of a batch.

use std::borrow::Cow;

use cql_lite::types::{CqlType, cost, partition_key};
use helenus_filter::clustering_values;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnKind, Table};
use helenus_storage::model::ColumnVector;
use helenus_storage::read::RowBatch;

use crate::function::{Call, Function};
use crate::restriction::ColumnRef;
use crate::select::evaluate::Evaluator;
use crate::select::selector::Selector;

/// The most that the computed values of one batch may take.
const COMPUTED_BYTES_MAX: usize = 4 << 20;
/// The most arguments of a function with a shortcut.
const SHORTCUT_ARGUMENTS_MAX: usize = 3;
/// The cost of a shortcut, or of taking a value from a key, in nanoseconds.
const VALUE_COST: usize = 30;

/// The values of an expression in the selected rows of a batch.
pub(super) struct Values<'a> {
    vector: Cow<'a, ColumnVector>,
    /// Maps a row to its index in `vector`: all ones, or zero if all rows share one value.
    row_mask: usize,
}

impl<'a> Values<'a> {
    fn per_row(vector: Cow<'a, ColumnVector>) -> Values<'a> {
        Values { vector, row_mask: usize::MAX }
    }

    fn constant(value: Option<&[u8]>) -> Values<'a> {
        let mut vector = ColumnVector::default();
        vector.push(value);
        Values { vector: Cow::Owned(vector), row_mask: 0 }
    }

    /// Returns a function that maps a row to its value. It is faster in a loop than [`Values::get`].
    #[inline]
    pub(super) fn getter<'b>(&'b self) -> impl Fn(u32) -> Option<&'b [u8]> + Copy {
        let (vector, row_mask): (&ColumnVector, _) = (&self.vector, self.row_mask);
        move |row| vector.get(row as usize & row_mask)
    }

    #[inline]
    pub(super) fn get(&self, row: u32) -> Option<&[u8]> {
        self.getter()(row)
    }

    /// See [`ColumnVector::short_value`].
    #[inline]
    pub(super) fn short_value(&self, row: u32) -> Option<u64> {
        self.vector.short_value(row as usize & self.row_mask)
    }

    /// Returns the length of the value that all rows share, which storage has not charged for each.
    pub(super) fn shared_len(&self) -> usize {
        if self.row_mask == 0 { self.vector.stored_bytes() } else { 0 }
    }
}

/// Returns whether a [`BatchEvaluator`] can evaluate `selector`.
pub(in crate::select) fn is_vectorized(selector: &Selector, table: &Table) -> bool {
    match selector {
        Selector::Column { column, ty } => match column.kind {
            ColumnKind::Regular => !ty.is_multi_cell() && !ty.is_counter(),
            ColumnKind::Clustering => {
                let mut prefix = table.clustering.iter().take(column.index + 1);
                prefix.all(|column| cost::has_plain_order(&column.ty))
            }
            ColumnKind::PartitionKey | ColumnKind::Static => true,
        },
        Selector::Term { .. } => true,
        Selector::Call(call) => {
            !matches!(&call.function, Function::Scalar(function) if !function.pure)
                && call.arguments.iter().all(|argument| is_vectorized(argument, table))
        }
        _ => false,
    }
}

/// The counterpart of an [`Evaluator`] for a batch.
pub(super) struct BatchEvaluator<'a, 'e> {
    pub(super) batch: &'a RowBatch<'a>,
    pub(super) table: &'e Table,
    /// Has the terms, and the current partition.
    pub(super) context: Evaluator<'e>,
    pub(super) next_term: usize,
    pub(super) computed_bytes: usize,
}

impl<'a> BatchEvaluator<'a, '_> {
    /// Fails if a function does for any row, or if the values take too much memory.
    pub(super) fn evaluate(&mut self, selector: &Selector) -> Result<Values<'a>> {
        let values = match selector {
            Selector::Column { column, .. } => self.column(*column)?,
            Selector::Term { .. } => {
                Values::constant(self.context.next_term_value(&mut self.next_term).as_deref())
            }
            Selector::Call(call) => self.call(call)?,
            _ => unreachable!("the selector is vectorized"),
        };
        if let Cow::Owned(vector) = &values.vector {
            let spans = if values.row_mask == 0 { 0 } else { 8 * self.batch.last_row() };
            self.computed_bytes += vector.stored_bytes() + spans;
            self.context.meter.charge(vector.stored_bytes() / 8)?;
            self.check_size(0)?;
        }
        Ok(values)
    }

    fn check_size(&self, more_bytes: usize) -> Result<()> {
        if self.computed_bytes + more_bytes > COMPUTED_BYTES_MAX {
            return Err(Error::server("the values of a batch are too large"));
        }
        Ok(())
    }

    fn column(&self, column: ColumnRef) -> Result<Values<'a>> {
        let BatchEvaluator { batch, table, context, .. } = self;
        let rows = batch.selected();
        let vector = match column.kind {
            ColumnKind::Regular => {
                let values = batch.values(table.regulars[column.index].id);
                return Ok(Values::per_row(Cow::Borrowed(values.map_err(storage_error)?)));
            }
            ColumnKind::Clustering => {
                context.meter.charge(VALUE_COST * (column.index + 1) * rows.len())?;
                let prefix = table.clustering.iter().take(column.index + 1);
                let prefix: Vec<(CqlType, bool)> =
                    prefix.map(|column| (column.ty.clone(), column.descending)).collect();
                clustering_values(&prefix, batch.columns(), rows).map_err(storage_error)?
            }
            _ if !batch.has_whole_partitions() => {
                let value = context.current.value(context.projection, &[], column);
                return Ok(Values::constant(value));
            }
            ColumnKind::Static => return Ok(Values::constant(None)),
            ColumnKind::PartitionKey => self.key_component(column.index)?,
        };
        Ok(Values::per_row(Cow::Owned(vector)))
    }

    fn key_component(&self, index: usize) -> Result<ColumnVector> {
        let rows = self.batch.selected();
        let columns = self.table.partition_key.len();
        self.context.meter.charge(VALUE_COST * columns * rows.len())?;
        let mut values = ColumnVector::with_capacity(rows.len(), 8 * rows.len());
        for row in rows.iter().map(|row| *row as usize) {
            let mut value = self.batch.key_bytes(row).map_err(storage_error)?;
            if columns > 1 {
                let components = partition_key::split(value, columns);
                value = components.map_err(|error| Error::server(error.to_string()))?[index];
            }
            values.push_at(row, value);
            self.check_size(values.stored_bytes())?;
        }
        Ok(values)
    }

    fn call(&mut self, call: &Call<Selector>) -> Result<Values<'a>> {
        let arguments = call.arguments.iter().map(|argument| self.evaluate(argument));
        let arguments = arguments.collect::<Result<Vec<_>>>()?;
        let Evaluator { now, random, meter, .. } = self.context;
        let call_for = |row| {
            let values: Vec<_> = arguments.iter().map(|values| values.get(row)).collect();
            let mark = meter.allocated();
            let result = call.function.call(&values, now, random, meter);
            meter.release_to(mark);
            result
        };
        if arguments.iter().all(|values| values.row_mask == 0) {
            return Ok(Values::constant(call_for(0)?.as_deref()));
        }
        let rows = self.batch.selected();
        meter.charge(VALUE_COST * rows.len())?;
        let (shortcut, checked) = match &call.function {
            Function::Scalar(function) => (function.shortcut(), None),
            Function::Checked(checked) => (checked.function.shortcut(), Some(checked)),
            Function::Token(_) => (None, None),
        };
        let mut results = ColumnVector::with_capacity(self.batch.last_row() + 1, 16 * rows.len());
        for row in rows {
            let short = shortcut.and_then(|shortcut| {
                let mut values = [&[][..]; SHORTCUT_ARGUMENTS_MAX];
                for (value, argument) in values.iter_mut().zip(&arguments) {
                    *value = argument.get(*row)?;
                }
                let short = shortcut(&values[..arguments.len()])?;
                let result = &short.bytes[..short.len];
                // The full call reports an overflow.
                let overflows = checked
                    .is_some_and(|checked| checked.overflows([values[0], values[1]], result));
                (!overflows).then_some(short)
            });
            if let Some(short) = short {
                results.push_prefix_at(*row as usize, &short.bytes, short.len);
            } else if let Some(result) = call_for(*row)? {
                self.check_size(results.stored_bytes() + result.len())?;
                results.push_at(*row as usize, &result);
            }
        }
        Ok(Values::per_row(Cow::Owned(results)))
    }
}
