//! The result set of a conditional update: `[applied]`, and the current values if it is false.
//! Clients rely on Cassandra's choice of rows and columns.

use std::collections::BTreeSet;

use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ResponseWriter};
use helenus_platform::random::Random;

use crate::modify::condition::Conditions;
use crate::modify::view::View;
use crate::restriction::{ColumnRef, find_column};
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::Result;
use helenus_schema::{ColumnKind, Table};

use super::ModifyExecution;

/// A column of the answer, with its name and type.
type Shown = (ColumnRef, String, CqlType);

fn spec(table: &Table, name: &str, ty: CqlType) -> ColumnSpec {
    let (keyspace, table) = (table.keyspace.clone(), table.name.clone());
    ColumnSpec { keyspace, table, name: name.to_owned(), ty }
}

impl ModifyExecution {
    pub(super) fn answer_applied(&self, writer: &mut ResponseWriter<'_>) {
        let Some((plan, ..)) = self.statements.first() else { return };
        self.answer_alone(&plan.table, true, writer);
    }

    /// `[applied]` and nothing else.
    fn answer_alone(&self, table: &Table, applied: bool, writer: &mut ResponseWriter<'_>) {
        let specs = [spec(table, "[applied]", CqlType::Boolean)];
        writer.begin_rows(&EncodedColumns::new(&specs, self.version), false, None);
        writer.cell(Some(&[u8::from(applied)]));
        writer.end_row();
        writer.finish_rows(None);
    }

    /// `[applied]: false` with what was found instead.
    pub(super) fn answer_not_applied(
        &self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        let Some((first, ..)) = self.statements.first() else { return Ok(()) };
        let table = &first.table;
        let statics = self.reported_statics(table);
        let regulars = self.statements.iter().any(|(plan, ..)| plan.addresses_rows());
        let views = self.current_rows(services, table, &statics)?;
        if views.is_empty() {
            self.answer_alone(table, false, writer);
            return Ok(());
        }
        let columns = self.shown_columns(table)?;
        let mut specs = vec![spec(table, "[applied]", CqlType::Boolean)];
        specs.extend(columns.iter().map(|(_, name, ty)| spec(table, name, ty.clone())));
        writer.begin_rows(&EncodedColumns::new(&specs, self.version), false, None);
        for view in &views {
            writer.cell(Some(&[0]));
            for (column, ..) in &columns {
                let reported = match column.kind {
                    ColumnKind::Static => statics.contains(column),
                    ColumnKind::Regular => regulars,
                    ColumnKind::PartitionKey | ColumnKind::Clustering => true,
                };
                writer.cell(view.value(*column).filter(|_| reported));
            }
            writer.end_row();
        }
        writer.finish_rows(None);
        Ok(())
    }

    /// The rows that conditions are about, as far as they exist. If all conditions are about static
    /// columns, the partition's first row stands for it. Without any row there are still the static
    /// columns, if those that matter have a value.
    fn current_rows(
        &self,
        services: &Services,
        table: &Table,
        statics: &[ColumnRef],
    ) -> Result<Vec<View<'_>>> {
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
        let Some(found) = self.reads.found(table.id, &key) else { return Ok(Vec::new()) };
        let view = |position: Option<&[u8]>| View::new(table, &self.reads, &key, position);
        let rows = found.rows.keys().map(Vec::as_slice);
        let shown: Vec<&[u8]> = if conditional.is_empty() {
            rows.take(1).collect()
        } else {
            rows.filter(|position| conditional.contains(*position)).collect()
        };
        if !shown.is_empty() {
            return shown.into_iter().map(|position| view(Some(position))).collect();
        }
        let partition = view(None)?;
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

    /// The columns that an answer shows when conditions do not hold.
    fn shown_columns(&self, table: &Table) -> Result<Vec<Shown>> {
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
                // Of each statement, regular columns come before static ones.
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
        let found = names.into_iter().map(|name| {
            let (reference, column) = find_column(table, name)?;
            Ok((reference, column.name.clone(), column.ty.clone()))
        });
        found.collect()
    }
}
