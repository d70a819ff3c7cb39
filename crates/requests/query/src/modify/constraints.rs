//! Enforces column constraints on the keys and cells that a statement writes.
//!
//! They are checked while the mutations are built, so a violation rejects the whole request before
//! anything is written.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::partition_key;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnConstraint, Table};
use helenus_storage::model::{ColumnId, Entry, LARGE_ROW_BYTES, RowRef};

use super::operation::{Action, Operation};
use super::plan::{ModifyKind, ModifyPlan};
use crate::constraint::ColumnCheck;
use crate::restriction::ColumnRef;
use crate::term::TermCompiler;

/// The cost of looking up the constraints of a column, in nanoseconds.
const COLUMN_COST: usize = 30;

/// The constraints of a table's key and of the columns that a statement assigns.
#[derive(Debug)]
pub(crate) struct WriteConstraints {
    checks: BTreeMap<ColumnId, ColumnCheck>,
    /// The constrained columns whose new value derives from the stored one.
    derived_columns: Vec<ColumnRef>,
}

fn is_not_null(table: &Table, column: &Column) -> bool {
    table.column_constraints(column.id).contains(&ColumnConstraint::NotNull)
}

/// Rejects the deletion of a `NOT NULL` column.
pub(super) fn check_deletable(table: &Table, column: &Column) -> Result<()> {
    if is_not_null(table, column) {
        return Err(Error::invalid(format!("Column '{}' can not be set to null.", column.name)));
    }
    Ok(())
}

impl ModifyPlan {
    /// Sorts the operations of a new plan, and derives its constraints and whether it is simple.
    pub(crate) fn complete(mut self, compiler: &TermCompiler<'_>) -> Result<ModifyPlan> {
        self.term_size = compiler.size;
        self.regulars.sort_by_key(|operation| operation.column.id);
        self.statics.sort_by_key(|operation| operation.column.id);
        if self.table.constraints.is_some() {
            self.constraints = Some(Box::new(WriteConstraints::new(&self, compiler.meter)?));
        }
        self.is_simple = self.qualifies_as_simple();
        Ok(self)
    }
}

impl WriteConstraints {
    #[cold]
    fn new(plan: &ModifyPlan, meter: &Meter) -> Result<WriteConstraints> {
        let table = &*plan.table;
        meter.charge(COLUMN_COST * table.column_count())?;
        let is_deletion = plan.kind == ModifyKind::Delete;
        let assignments: Vec<&Operation> =
            plan.regulars.iter().chain(&plan.statics).filter(|_| !is_deletion).collect();
        let assigned: BTreeSet<ColumnId> =
            assignments.iter().map(|operation| operation.column.id).collect();

        let mut checks = BTreeMap::new();
        for column in table.columns() {
            let constraints = table.column_constraints(column.id);
            if constraints.is_empty() {
                continue;
            }
            if column.kind.is_key() || assigned.contains(&column.id) {
                checks.insert(column.id, ColumnCheck::new(column, constraints, meter)?);
            } else if !is_deletion && is_not_null(table, column) {
                return Err(Error::invalid(format!(
                    "Column '{}' has to be specified as part of this query.",
                    column.name
                )));
            }
        }

        let mut derived_columns = Vec::new();
        for Operation { column, action } in assignments {
            if matches!(action, Action::Arithmetic(..))
                && checks.contains_key(&column.id)
                && let Some((index, _)) = table.find_column(&column.name)
            {
                derived_columns.push(ColumnRef { kind: column.kind, index });
            }
        }
        Ok(WriteConstraints { checks, derived_columns })
    }

    /// Returns the columns about whose stored value a violation reveals something.
    pub(crate) fn probed_columns(&self) -> &[ColumnRef] {
        &self.derived_columns
    }

    /// Returns the highest cost of the checks if the statement's values have `bytes` bytes, in
    /// nanoseconds. A larger stored row is not evaluated on the connection's thread.
    pub(super) fn cost_max(&self, bytes: usize) -> usize {
        let stored_bytes = if self.derived_columns.is_empty() { 0 } else { LARGE_ROW_BYTES };
        let costs =
            self.checks.values().map(|check| check.cost_max(bytes.saturating_add(stored_bytes)));
        costs.fold(0, usize::saturating_add)
    }

    fn check(&self, column: ColumnId, value: Option<&[u8]>, meter: &Meter) -> Result<()> {
        self.checks.get(&column).map_or(Ok(()), |check| check.check(value, meter))
    }

    /// Checks the components of a serialized partition key.
    #[cold]
    pub(super) fn check_partition_key(
        &self,
        table: &Table,
        key: &[u8],
        meter: &Meter,
    ) -> Result<()> {
        let components = partition_key::split(key, table.partition_key.len());
        let components = components.map_err(|error| Error::invalid(error.to_string()))?;
        self.check_key(&table.partition_key, &components, meter)
    }

    /// Checks the values of key columns. In a compact table, the clustering values may be a prefix.
    #[cold]
    pub(super) fn check_key(
        &self,
        columns: &[Column],
        values: &[impl AsRef<[u8]>],
        meter: &Meter,
    ) -> Result<()> {
        for (column, value) in columns.iter().zip(values) {
            self.check(column.id, Some(value.as_ref()), meter)?;
        }
        Ok(())
    }

    /// Checks the cells of an encoded row. A tombstone is an assignment of null.
    #[cold]
    pub(super) fn check_cells(&self, row: &[u8], meter: &Meter) -> Result<()> {
        for entry in RowRef::parse(row).map_err(storage_error)?.entries() {
            if let Entry::Cell(cell) = entry.map_err(storage_error)? {
                self.check(cell.column, (!cell.is_tombstone()).then_some(cell.value), meter)?;
            }
        }
        Ok(())
    }
}
