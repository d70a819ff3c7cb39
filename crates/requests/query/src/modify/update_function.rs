//! Conditional and other read-before-write requests, as functions from stored rows to mutations.
//!
//! A conditional update responds with the `[applied]` column and, if it was not applied, with the
//! current values. Clients rely on Cassandra's choice of rows and columns.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::wire::{BatchKind, EncodedColumns, ResponseWriter};
use helenus_coordinator::{SelectedRows, Update, UpdateOutcome, WriteStart};
use helenus_platform::meter::{ClientAccount, Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::dialect::Dialect;
use helenus_request::error::Result;
use helenus_schema::{Column, ColumnKind, Table};
use helenus_storage::model::{KeyspaceId, LogPosition, PartitionKey};

use super::batch::{RowConditions, warn_if_zero_gc_grace};
use super::condition::Conditions;
use super::plan::{ModifyPlan, Target};
use super::previous_rows::{PreviousRows, tests_existence};
use super::read::ReadSet;
use super::stored_row::StoredRow;
use super::write::{MutationSet, WriteContext};
use crate::bindings::{Bindings, OwnedBindings};
use crate::guardrails::value::ValueGuard;
use crate::masks::ColumnMasks;
use crate::names::column_spec;
use crate::restriction::{ColumnRef, slices};
use crate::services::Services;
use crate::term::Environment;

/// The cost of decoding one column of a stored row, in nanoseconds.
pub(super) const STORED_COLUMN_COST: usize = 50;

/// The statements of a read-before-write request.
pub(crate) struct Modification {
    pub(super) services: Arc<Services>,
    pub(super) statements: Vec<(Arc<ModifyPlan>, OwnedBindings, KeyspaceId)>,
    pub(super) batch: Option<BatchKind>,
    pub(super) masks: Option<Arc<ColumnMasks>>,
    pub(super) account: Option<Arc<ClientAccount>>,
    /// The partition of a conditional request, or `None` if it has no conditions.
    pub(super) conditional_key: Option<PartitionKey>,
    /// The partition keys of each statement, if the request uses Paxos without having conditions.
    /// Otherwise empty.
    pub(super) written_keys: Vec<Vec<PartitionKey>>,
    /// The request time, in microseconds.
    pub(super) now: i64,
    pub(super) now_seconds: i64,
}

/// The result of evaluating a [`Modification`]. Only ScyllaDB's dialect has `previous` rows.
pub(crate) struct Evaluation {
    is_applied: bool,
    warnings: Vec<String>,
    previous: Option<Box<PreviousRows>>,
}

impl Update for Modification {
    type Output = Evaluation;

    fn reads_rows(&self) -> bool {
        self.statements.iter().any(|(plan, ..)| plan.requires_read())
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Evaluation)> {
        let meter = &self.meter().holding(rows.bytes());
        let mut previous = None;
        if self.statements.iter().any(|(plan, ..)| plan.dialect == Dialect::ScyllaDb) {
            previous = self.previous_rows(rows, meter)?;
        }
        if self.conditional_key.is_some() && !self.conditions_satisfied(rows, meter)? {
            let evaluation = Evaluation { is_applied: false, warnings: Vec::new(), previous };
            return Ok((Vec::new(), evaluation));
        }
        let (mutations, warnings) = self.build_mutations(ReadSet::new(rows), timestamp, meter)?;
        Ok((mutations, Evaluation { is_applied: true, warnings, previous }))
    }
}

impl Modification {
    /// Evaluates the conditions, and the new values as if the conditions held, without stored rows.
    /// Returns the warnings.
    pub(super) fn validate(&self, timestamp: i64, meter: &Meter) -> Result<Vec<String>> {
        if self.conditional_key.is_some() {
            self.conditions_satisfied(&SelectedRows::default(), meter)?;
        }
        let (_, warnings) = self.build_mutations(ReadSet::skipped(), timestamp, meter)?;
        Ok(warnings)
    }

    /// Returns the encoded mutations and the warnings.
    fn build_mutations(
        &self,
        mut reads: ReadSet<'_>,
        timestamp: i64,
        meter: &Meter,
    ) -> Result<(Vec<Vec<u8>>, Vec<String>)> {
        let services = &*self.services;
        let is_conditional = self.conditional_key.is_some();
        let is_serial = is_conditional || !self.written_keys.is_empty();
        let guard = ValueGuard::new(&services.guardrails);
        let mut mutations = MutationSet::default();
        let list_operations = Cell::new(0);
        let list_operations = is_serial.then_some(&list_operations);
        for (index, (plan, bindings, keyspace)) in self.statements.iter().enumerate() {
            let bindings = bindings.borrow();
            let environment = self.environment(&bindings, meter);
            let context =
                WriteContext::new(services, &environment, &guard, timestamp, self.now_seconds);
            let context = WriteContext { is_conditional, list_operations, ..context };
            // Evaluated again, a key such as `uuid()` would not be the one that was selected.
            let keys = match self.written_keys.get(index) {
                Some(keys) => keys,
                None => &plan.partition_keys(&environment)?,
            };
            plan.write(*keyspace, keys, &context, &mut reads, &mut mutations)?;
        }
        let tables = || self.statements.iter().map(|(plan, ..)| &*plan.table).collect();
        let mut warnings = Vec::new();
        let mut warn = |warning| warnings.push(warning);
        let encoded = mutations.finish_and_check_size(services, self.batch, &tables, &mut warn)?;
        if !is_serial {
            warn_if_zero_gc_grace(self.batch, &tables, &mut warn);
        }
        warnings.extend(guard.into_warnings());
        Ok((encoded, warnings))
    }
}

impl Modification {
    /// Writes the response to send if the write succeeds. Returns the write and the newest commit
    /// log position that was read.
    pub(crate) fn respond(
        updated: UpdateOutcome<Modification>,
        context: &RequestContext,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<(WriteStart, Option<LogPosition>)> {
        let UpdateOutcome { update, rows, output, write } = updated;
        let Evaluation { is_applied, warnings, previous } = output;
        for warning in warnings {
            writer.warn(warning);
        }
        if !is_applied {
            context.trace_event(|| "CAS precondition does not match current values".to_owned());
        }
        match (previous, update.statements.first()) {
            (Some(previous), _) => previous.respond(is_applied, writer),
            (None, _) if !is_applied => update.respond_not_applied(&rows, writer)?,
            (None, Some((plan, ..))) if update.conditional_key.is_some() => {
                Self::respond_applied_only(&plan.table, true, writer);
            }
            (None, _) => writer.void(),
        }
        Ok((write?, Some(rows.newest_position())))
    }

    /// Returns a meter without an allowance, since the update may already have had an effect. Long
    /// work leaves the thread instead.
    fn meter(&self) -> Meter {
        Meter::new(WorkClass::Exempt, self.account.clone())
    }

    pub(super) fn environment<'a>(
        &'a self,
        bindings: &'a Bindings<'a>,
        meter: &'a Meter,
    ) -> Environment<'a> {
        let mut environment = Environment::new(bindings, self.now, &*self.services.random, meter);
        environment.partition_key = self.conditional_key.as_ref();
        environment
    }

    fn conditions_satisfied(&self, rows: &SelectedRows, meter: &Meter) -> Result<bool> {
        let mut row_conditions = RowConditions::default();
        let mut all_satisfied = true;
        for (plan, bindings, _) in &self.statements {
            let bindings = bindings.borrow();
            let environment = self.environment(&bindings, meter);
            let Some(key) = plan.partition_keys(&environment)?.pop() else { continue };
            let position = plan.positions(&environment)?.pop();
            row_conditions.add(position.as_deref(), &plan.conditions)?;
            if let Target::Range(restrictions) = &plan.target {
                // Invalid bounds are an error even if the batch is not applied.
                slices(restrictions, &plan.table.clustering, &environment)?;
            }
            meter.charge(STORED_COLUMN_COST * plan.table.column_count())?;
            let mark = meter.allocated();
            let columns: Vec<ColumnRef> =
                plan.conditions.columns().iter().map(|condition| condition.column).collect();
            let row =
                StoredRow::new(&plan.table, &columns, rows, &key, position.as_deref(), meter)?;
            let satisfied = match &plan.conditions {
                Conditions::None => true,
                Conditions::Exists => row.exists,
                Conditions::NotExists => !row.exists,
                Conditions::Columns(conditions) => {
                    let mut satisfied = true;
                    for condition in conditions {
                        let value = row.value(condition.column);
                        meter.charge(4 * value.map_or(0, <[u8]>::len))?;
                        satisfied &= condition.is_satisfied_by(value, &environment)?;
                    }
                    satisfied
                }
            };
            all_satisfied &= satisfied;
            meter.release_to(mark);
        }
        Ok(all_satisfied)
    }

    /// Writes a result with only the `[applied]` column.
    fn respond_applied_only(table: &Table, applied: bool, writer: &mut ResponseWriter<'_>) {
        let specs = [column_spec(table, "[applied]", CqlType::Boolean)];
        writer.begin_rows(&EncodedColumns::new(&specs, writer.version()), false, None);
        writer.cell(Some(&[u8::from(applied)]));
        writer.end_row();
        writer.finish_rows(None);
    }

    /// Writes `[applied] = false` with the current values.
    fn respond_not_applied(
        &self,
        stored_rows: &SelectedRows,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        let Some((first_plan, ..)) = self.statements.first() else {
            debug_assert!(false, "a conditional update has a statement");
            return Ok(());
        };
        let table = &first_plan.table;
        let static_columns = self.reported_statics(table);
        let reports_regular_columns = self.statements.iter().any(|(plan, ..)| plan.targets_rows());
        let meter = &self.meter().holding(stored_rows.bytes());
        let rows = self.current_rows(stored_rows, table, &static_columns, meter)?;
        if rows.is_empty() {
            Self::respond_applied_only(table, false, writer);
            return Ok(());
        }
        let columns = self.result_columns(table);
        let mut specs = vec![column_spec(table, "[applied]", CqlType::Boolean)];
        specs.extend(columns.iter().map(|(_, c)| column_spec(table, &c.name, c.ty.clone())));
        writer.begin_rows(&EncodedColumns::new(&specs, writer.version()), false, None);
        for row in &rows {
            writer.cell(Some(&[0]));
            for (column, ..) in &columns {
                let is_reported = match column.kind {
                    ColumnKind::Static => static_columns.contains(column),
                    ColumnKind::Regular => reports_regular_columns,
                    ColumnKind::PartitionKey | ColumnKind::Clustering => true,
                };
                let value = row.value(*column).filter(|_| is_reported);
                // The buffer doubles when it is full.
                meter.allocate(2 * value.map_or(0, <[u8]>::len))?;
                match self.masks.as_ref().filter(|_| is_reported) {
                    Some(masks) => writer.cell(
                        masks.apply(*column, value, &*self.services.random, meter)?.as_deref(),
                    ),
                    None => writer.cell(value),
                }
            }
            writer.end_row();
        }
        writer.finish_rows(None);
        Ok(())
    }

    /// Returns the existing rows that the conditions refer to.
    ///
    /// If all conditions are on static columns, the partition's first row represents it. If there
    /// is no row, returns the static row, provided that one of `statics` has a value.
    fn current_rows<'r>(
        &self,
        rows: &'r SelectedRows,
        table: &Table,
        statics: &[ColumnRef],
        meter: &Meter,
    ) -> Result<Vec<StoredRow<'r>>> {
        let mut key = None;
        let mut condition_positions = BTreeSet::new();
        // All statements are on the same partition.
        for (plan, bindings, _) in &self.statements {
            let bindings = bindings.borrow();
            let environment = self.environment(&bindings, meter);
            key = plan.partition_keys(&environment)?.pop();
            if plan.has_row_conditions() {
                condition_positions.extend(plan.positions(&environment)?);
            }
        }
        let Some(key) = key else { return Ok(Vec::new()) };
        let Some(stored_partition) = rows.partition(table.id, &key) else { return Ok(Vec::new()) };
        let mut columns: Vec<ColumnRef> =
            self.result_columns(table).into_iter().map(|(column, ..)| column).collect();
        let load_row = |columns: &[ColumnRef], position| {
            StoredRow::new(table, columns, rows, &key, position, meter)
        };
        let rows = stored_partition.rows.keys().map(Vec::as_slice);
        let positions: Vec<&[u8]> = if condition_positions.is_empty() {
            rows.take(1).collect()
        } else {
            rows.filter(|position| condition_positions.contains(*position)).collect()
        };
        if !positions.is_empty() {
            return positions
                .into_iter()
                .map(|position| load_row(&columns, Some(position)))
                .collect();
        }
        columns.extend(statics);
        let static_row = load_row(&columns, None)?;
        let has_value = statics.iter().any(|column| static_row.value(*column).is_some());
        Ok(if has_value { vec![static_row] } else { Vec::new() })
    }

    /// Returns the static columns that appear in conditions, or all static columns if a conditional
    /// statement modifies one.
    fn reported_statics(&self, table: &Table) -> Vec<ColumnRef> {
        let mut plans = self.statements.iter().map(|(plan, ..)| plan);
        if plans.any(|plan| plan.is_conditional() && !plan.statics.is_empty()) {
            let kind = ColumnKind::Static;
            return (0..table.statics.len()).map(|index| ColumnRef { kind, index }).collect();
        }
        let conditions = self.statements.iter().flat_map(|(plan, ..)| plan.conditions.columns());
        let columns = conditions.map(|condition| condition.column);
        columns.filter(|column| column.kind == ColumnKind::Static).collect()
    }

    /// Returns the result columns for a request whose conditions failed.
    fn result_columns<'t>(&self, table: &'t Table) -> Vec<(ColumnRef, &'t Column)> {
        let all = ColumnRef::all(table);
        if self.statements.iter().any(|(plan, ..)| tests_existence(plan)) {
            return all.filter(|(_, column)| !table.is_hidden(column)).collect();
        }
        let mut columns = Vec::new();
        if self.batch.is_some() {
            // As in Cassandra, the key of a batch includes the hidden column of a compact table.
            columns.extend(all.take_while(|(column, _)| column.kind.is_key()));
        }
        for (plan, ..) in &self.statements {
            // Within each statement, regular columns precede static ones.
            for kind in [ColumnKind::Regular, ColumnKind::Static] {
                for column in plan.conditions.columns().iter().map(|condition| condition.column) {
                    if column.kind == kind && columns.iter().all(|(other, _)| *other != column) {
                        columns.extend(column.definition(table).map(|found| (column, found)));
                    }
                }
            }
        }
        columns
    }
}
