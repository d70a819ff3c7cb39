//! Validates and plans `INSERT`.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::ast::{self, Identifier, Insert, InsertSource, JsonDefault};
use cql_lite::types::{CqlType, cost};
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, CompactLayout, Table};

use super::compact;
use super::condition::{self, Conditions};
use super::operation::Action;
use super::plan::{ModifyKind, ModifyPlan, Target, compile_attributes};
use crate::restriction::{
    ClusteringRestriction, ColumnRef, KeyComponentRestriction, find_column,
    missing_clustering_error, missing_partition_key_error,
};
use crate::term::{JsonColumn, JsonSource, Receiver, Term, TermCompiler};

/// The terms that an `INSERT` assigns to the primary key, and the plan with its other operations.
struct Assignments {
    key: Vec<Option<KeyComponentRestriction>>,
    clustering: Vec<Option<ClusteringRestriction>>,
    plan: ModifyPlan,
}

impl Assignments {
    fn add(&mut self, ColumnRef { kind, index }: ColumnRef, column: &Column, term: Term) {
        match kind {
            ColumnKind::PartitionKey => {
                self.key[index] = Some(KeyComponentRestriction::Equal(term))
            }
            ColumnKind::Clustering => {
                self.clustering[index] = Some(ClusteringRestriction::equal(index, term))
            }
            ColumnKind::Static | ColumnKind::Regular => self.plan.push(column, Action::Set(term)),
        }
    }

    fn add_values(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        table: &Table,
        columns: &[Identifier],
        values: &[ast::Term],
    ) -> Result<()> {
        if columns.is_empty() {
            return Err(Error::invalid("No columns provided to INSERT"));
        }
        if columns.len() != values.len() {
            return Err(Error::invalid("Unmatched column names/values"));
        }
        let mut names = BTreeSet::new();
        for (name, value) in columns.iter().zip(values) {
            if !names.insert(name.as_str()) {
                return Err(Error::invalid(format!(
                    "The column names contains duplicates: {}",
                    name.as_str()
                )));
            }
            let (column_ref, column) = find_column(table, name.as_str())?;
            let term = compiler.compile(value, &Receiver::column(column))?;
            compiler.markers.record_column_value(column, &term);
            self.add(column_ref, column, term);
        }
        Ok(())
    }

    /// Assigns every column from the corresponding key of the JSON object.
    fn add_json(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        table: &Table,
        value: &ast::Term,
        default: JsonDefault,
    ) -> Result<()> {
        if table.compact == Some(CompactLayout::Static) {
            return Err(Error::invalid(
                "INSERT JSON is not supported on a COMPACT STORAGE table without clustering \
                 columns; list the columns and use fromJson()",
            ));
        }
        let receiver = Receiver::new("[json]", CqlType::Text);
        let term = match value {
            ast::Term::Marker(marker) => compiler.compile_marker(marker, &receiver),
            literal => compiler.compile(literal, &receiver)?,
        };
        let mut columns = BTreeSet::new();
        let mut type_components = 0;
        for column in table.visible_columns() {
            compiler.charge_node(&column.name, &column.ty)?;
            columns.insert(column.name.clone());
            type_components = type_components.max(cost::component_count(&column.ty));
        }
        let source =
            Arc::new(JsonSource { term, columns, type_components, dialect: compiler.dialect });
        for (column_ref, column) in ColumnRef::all(table).filter(|(_, c)| !table.is_hidden(c)) {
            let term = Term::Json(Arc::new(JsonColumn {
                source: Arc::clone(&source),
                name: column.name.clone(),
                ty: column.ty.clone(),
                default_unset: default == JsonDefault::Unset,
            }));
            self.add(column_ref, column, term);
        }
        Ok(())
    }
}

/// Plans an `INSERT`.
pub(crate) fn prepare(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &Insert,
) -> Result<ModifyPlan> {
    if table.counter {
        return Err(Error::invalid(
            "INSERT statements are not allowed on counter tables, use UPDATE instead",
        ));
    }
    let mut assignments = Assignments {
        key: vec![None; table.partition_key.len()],
        clustering: vec![None; table.clustering.len()],
        plan: ModifyPlan::new(compiler, table, ModifyKind::Insert),
    };
    match &statement.source {
        InsertSource::Values { columns, values } => {
            assignments.add_values(compiler, table, columns, values)?;
        }
        InsertSource::Json { value, default } => {
            assignments.add_json(compiler, table, value, *default)?;
        }
    }
    let Assignments { key, clustering, mut plan } = assignments;
    if statement.if_not_exists {
        condition::check_table(table, &statement.attributes)?;
        plan.conditions = Conditions::NotExists;
    }
    (plan.timestamp, plan.ttl) = compile_attributes(compiler, &statement.attributes)?;
    let missing = unassigned(&table.partition_key, &key);
    if !missing.is_empty() {
        return Err(missing_partition_key_error(missing));
    }
    plan.partition = key.into_iter().flatten().collect();
    let missing = unassigned(&table.clustering, &clustering);
    // Static columns alone may be inserted without a row.
    let only_static = plan.regulars.is_empty()
        && !plan.statics.is_empty()
        && missing.len() == table.clustering.len();
    if !missing.is_empty() && !only_static && !compact::is_dense_row(table, &clustering)? {
        return Err(missing_clustering_error(missing));
    }
    if !only_static || table.clustering.is_empty() {
        plan.target = Target::Rows(clustering.into_iter().flatten().collect());
    }
    if plan.regulars.is_empty() {
        plan.regulars.extend(compact::implicit_value(table)?);
    }
    Ok(plan)
}

fn unassigned<'t, T>(columns: &'t [Column], values: &[Option<T>]) -> Vec<&'t Column> {
    let missing = columns.iter().zip(values).filter(|(_, value)| value.is_none());
    missing.map(|(column, _)| column).collect()
}
