//! The result set of a conditional update: `[applied]`, and the current values if it is false.
//! Clients rely on Cassandra's choice of rows and columns.

use std::collections::BTreeSet;

use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ResponseWriter};
use helenus_platform::random::Random;

use crate::modify::condition::Conditions;
use crate::modify::stored_row::StoredRow;
use crate::restriction::{ColumnRef, find_column};
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::Result;
use helenus_schema::{ColumnKind, Table};

use super::ModifyExecution;

/// A result column with its name and type.
type ResultColumn = (ColumnRef, String, CqlType);

fn spec(table: &Table, name: &str, ty: CqlType) -> ColumnSpec {
    let (keyspace, table) = (table.keyspace.clone(), table.name.clone());
    ColumnSpec { keyspace, table, name: name.to_owned(), ty }
}

impl ModifyExecution {
    pub(super) fn respond_applied(&self, writer: &mut ResponseWriter<'_>) {
        let Some((plan, ..)) = self.statements.first() else { return };
        self.respond_applied_only(&plan.table, true, writer);
    }

    /// Writes a result with only the `[applied]` column.
    fn respond_applied_only(&self, table: &Table, applied: bool, writer: &mut ResponseWriter<'_>) {
        let specs = [spec(table, "[applied]", CqlType::Boolean)];
        writer.begin_rows(&EncodedColumns::new(&specs, self.version), false, None);
        writer.cell(Some(&[u8::from(applied)]));
        writer.end_row();
        writer.finish_rows(None);
    }

    /// Writes `[applied] = false` with the current values.
    pub(super) fn respond_not_applied(
        &self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        let Some((first, ..)) = self.statements.first() else { return Ok(()) };
        let table = &first.table;
        let statics = self.reported_statics(table);
        let regulars = self.statements.iter().any(|(plan, ..)| plan.addresses_rows());
        let rows = self.current_rows(services, table, &statics)?;
        if rows.is_empty() {
            self.respond_applied_only(table, false, writer);
            return Ok(());
        }
        let columns = self.result_columns(table)?;
        let mut specs = vec![spec(table, "[applied]", CqlType::Boolean)];
        specs.extend(columns.iter().map(|(_, name, ty)| spec(table, name, ty.clone())));
        writer.begin_rows(&EncodedColumns::new(&specs, self.version), false, None);
        for row in &rows {
            writer.cell(Some(&[0]));
            for (column, ..) in &columns {
                let reported = match column.kind {
                    ColumnKind::Static => statics.contains(column),
                    ColumnKind::Regular => regulars,
                    ColumnKind::PartitionKey | ColumnKind::Clustering => true,
                };
                writer.cell(row.value(*column).filter(|_| reported));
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
    fn current_rows(
        &self,
        services: &Services,
        table: &Table,
        statics: &[ColumnRef],
    ) -> Result<Vec<StoredRow<'_>>> {
        let random: &dyn Random = &*services.random;
        let (mut key, mut conditional) = (None, BTreeSet::new());
        // All statements are on the same partition.
        for (plan, bindings, _) in &self.statements {
            let bindings = bindings.borrow();
            let environment = Environment::new(&bindings, self.times.now, random);
            key = plan.keys(&environment)?.pop();
            if plan.has_row_conditions() {
                conditional.extend(plan.positions(&environment)?);
            }
        }
        let Some(key) = key else { return Ok(Vec::new()) };
        let Some(stored) = self.reads.partition_rows(table.id, &key) else { return Ok(Vec::new()) };
        let load_row = |position: Option<&[u8]>| StoredRow::new(table, &self.reads, &key, position);
        let rows = stored.rows.keys().map(Vec::as_slice);
        let positions: Vec<&[u8]> = if conditional.is_empty() {
            rows.take(1).collect()
        } else {
            rows.filter(|position| conditional.contains(*position)).collect()
        };
        if !positions.is_empty() {
            return positions.into_iter().map(|position| load_row(Some(position))).collect();
        }
        let partition = load_row(None)?;
        let has_value = statics.iter().any(|column| partition.value(*column).is_some());
        Ok(if has_value { vec![partition] } else { Vec::new() })
    }

    /// The static columns in conditions, or all of them if a conditional statement modifies one.
    fn reported_statics(&self, table: &Table) -> Vec<ColumnRef> {
        if self
            .statements
            .iter()
            .any(|(plan, ..)| plan.is_conditional() && !plan.statics.is_empty())
        {
            let kind = ColumnKind::Static;
            return (0..table.statics.len()).map(|index| ColumnRef { kind, index }).collect();
        }
        let conditions = self.statements.iter().flat_map(|(plan, ..)| plan.conditions.columns());
        let columns = conditions.map(|condition| condition.column);
        columns.filter(|column| column.kind == ColumnKind::Static).collect()
    }

    /// Returns the result columns for a request whose conditions failed.
    fn result_columns(&self, table: &Table) -> Result<Vec<ResultColumn>> {
        let exists = self.statements.iter().any(|(plan, ..)| {
            matches!(plan.conditions, Conditions::Exists | Conditions::NotExists)
        });
        let mut names: Vec<&str> = Vec::new();
        if exists {
            names.extend(table.columns().map(|column| column.name.as_str()));
        } else {
            if self.batch.is_some() {
                let keys = table.partition_key.iter().chain(&table.clustering);
                names.extend(keys.map(|column| column.name.as_str()));
            }
            for (plan, ..) in &self.statements {
                // Within each statement, regular columns precede static ones.
                for (kind, list) in
                    [(ColumnKind::Regular, &table.regulars), (ColumnKind::Static, &table.statics)]
                {
                    let conditions = plan.conditions.columns().iter().map(|c| c.column);
                    for column in conditions.filter(|column| column.kind == kind) {
                        let name = list.get(column.index).map(|column| column.name.as_str());
                        names.extend(name.filter(|name| !names.contains(name)));
                    }
                }
            }
        }
        let columns = names.into_iter().map(|name| {
            let (reference, column) = find_column(table, name)?;
            Ok((reference, column.name.clone(), column.ty.clone()))
        });
        columns.collect()
    }
}
