//! ScyllaDB's result of a conditional write: the previous row of each statement, whether or not
//! the write was applied. Its columns depend only on the statements.

use std::borrow::Cow;
use std::collections::BTreeSet;

use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ResponseWriter};
use helenus_coordinator::SelectedRows;
use helenus_platform::meter::Meter;
use helenus_request::error::Result;
use helenus_schema::Table;

use super::condition::Conditions;
use super::plan::ModifyPlan;
use super::stored_row::StoredRow;
use super::update_function::{Modification, STORED_COLUMN_COST};
use crate::names::column_spec;
use crate::restriction::ColumnRef;

/// The memory of one value of the result, apart from its bytes.
const VALUE_BYTES: usize = 32;

/// The result of a conditional request. It is complete before the write has any effect, so that
/// exceeding a limit cannot fail a write that was applied.
pub(crate) struct PreviousRows {
    specs: Vec<ColumnSpec>,
    /// The values after `[applied]`, for each statement.
    rows: Vec<Vec<Option<Vec<u8>>>>,
}

pub(super) fn tests_existence(plan: &ModifyPlan) -> bool {
    matches!(plan.conditions, Conditions::Exists | Conditions::NotExists)
}

/// Returns the columns after `[applied]`, in the order of `SELECT *`.
fn result_columns(table: &Table, plans: &[&ModifyPlan], is_batch: bool) -> Vec<ColumnRef> {
    let has_all = plans.iter().any(|plan| tests_existence(plan));
    let conditions = plans.iter().flat_map(|plan| plan.conditions.columns());
    let tested: BTreeSet<ColumnRef> = conditions.map(|condition| condition.column).collect();
    let mut columns = Vec::new();
    for (column, definition) in ColumnRef::all(table) {
        let is_wanted = has_all || is_batch && column.kind.is_key() || tested.contains(&column);
        if is_wanted && !table.is_hidden(definition) {
            columns.push(column);
        }
    }
    columns
}

/// Returns the result columns of `plans`, or `None` if they have no condition.
pub(crate) fn previous_row_specs(plans: &[&ModifyPlan], is_batch: bool) -> Option<Vec<ColumnSpec>> {
    let table = &plans.iter().find(|plan| plan.is_conditional())?.table;
    let mut specs = vec![column_spec(table, "[applied]", CqlType::Boolean)];
    for column in result_columns(table, plans, is_batch) {
        let definition = column.definition(table)?;
        specs.push(column_spec(table, &definition.name, definition.ty.clone()));
    }
    Some(specs)
}

impl Modification {
    /// Returns the rows that the statements found, or `None` if they have no condition.
    pub(super) fn previous_rows(
        &self,
        stored: &SelectedRows,
        meter: &Meter,
    ) -> Result<Option<Box<PreviousRows>>> {
        let plans: Vec<&ModifyPlan> = self.statements.iter().map(|(plan, ..)| &**plan).collect();
        let specs = previous_row_specs(&plans, self.batch.is_some());
        let (Some(specs), Some(key)) = (specs, &self.conditional_key) else { return Ok(None) };
        let table = &plans[0].table;
        let columns = result_columns(table, &plans, self.batch.is_some());
        let partition = stored.partition(table.id, key);
        // A partition of a table with static columns has a static row, even if that has no values.
        let has_static_row = !table.statics.is_empty()
            && partition.is_some_and(|rows| rows.static_row.is_some() || !rows.rows.is_empty());
        let mut rows = Vec::with_capacity(plans.len());
        for (plan, bindings, _) in &self.statements {
            meter.charge(STORED_COLUMN_COST * table.column_count())?;
            meter.allocate(VALUE_BYTES * columns.len())?;
            let bindings = bindings.borrow();
            let position = plan.positions(&self.environment(&bindings, meter))?.pop();
            let position = position.as_deref();
            let has_row = position.is_some() && partition.and_then(|p| p.row(position)).is_some();
            let shows_static_row = has_static_row && (position.is_none() || !tests_existence(plan));
            if !has_row && !shows_static_row {
                rows.push(vec![None; columns.len()]);
                continue;
            }
            let row = StoredRow::new(table, &columns, stored, key, position, meter)?;
            let mut values = Vec::with_capacity(columns.len());
            for column in &columns {
                let value = row.value(*column);
                // The copy here, and the response's buffer, which doubles when it is full.
                meter.allocate(3 * value.map_or(0, <[u8]>::len))?;
                let shown = match &self.masks {
                    Some(masks) => masks.apply(*column, value, &*self.services.random, meter)?,
                    None => value.map(Cow::Borrowed),
                };
                values.push(shown.map(Cow::into_owned));
            }
            rows.push(values);
        }
        Ok(Some(Box::new(PreviousRows { specs, rows })))
    }
}

impl PreviousRows {
    pub(super) fn respond(&self, is_applied: bool, writer: &mut ResponseWriter<'_>) {
        writer.begin_rows(&EncodedColumns::new(&self.specs, writer.version()), false, None);
        for row in &self.rows {
            writer.cell(Some(&[u8::from(is_applied)]));
            for value in row {
                writer.cell(value.as_deref());
            }
            writer.end_row();
        }
        writer.finish_rows(None);
    }
}
