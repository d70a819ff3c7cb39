//! Validates and plans `INSERT`.

use std::sync::Arc;

use cql_lite::ast::{self, Identifier, Insert, InsertSource, JsonDefault, JsonValue};
use cql_lite::types::{CqlType, cost};
use helenus_platform::collections::SortedSet;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, CompactLayout, Table};

use super::compact;
use super::condition::{self, Conditions};
use super::operation::{Action, Operation};
use super::plan::{ModifyKind, ModifyPlan, Target, compile_attributes};
use crate::restriction::{ClusteringRestriction, ColumnRef, KeyComponentRestriction, find_column};
use crate::term::{JsonColumn, JsonSource, Receiver, Term, TermCompiler};

/// The terms that an `INSERT` assigns, grouped by column kind.
struct Assignments {
    key: Vec<Option<KeyComponentRestriction>>,
    clustering: Vec<Option<ClusteringRestriction>>,
    regulars: Vec<Operation>,
    statics: Vec<Operation>,
}

impl Assignments {
    fn new(table: &Table) -> Assignments {
        Assignments {
            key: vec![None; table.partition_key.len()],
            clustering: vec![None; table.clustering.len()],
            regulars: Vec::new(),
            statics: Vec::new(),
        }
    }

    fn add(&mut self, column_ref: ColumnRef, column: &Column, term: Term) {
        let operation = |term| Operation { column: column.clone(), action: Action::Set(term) };
        match column_ref.kind {
            ColumnKind::PartitionKey => {
                if let Some(slot) = self.key.get_mut(column_ref.index) {
                    *slot = Some(KeyComponentRestriction::Equal(term));
                }
            }
            ColumnKind::Clustering => {
                if let Some(slot) = self.clustering.get_mut(column_ref.index) {
                    *slot = Some(ClusteringRestriction::equal(column_ref.index, term));
                }
            }
            ColumnKind::Static => self.statics.push(operation(term)),
            ColumnKind::Regular => self.regulars.push(operation(term)),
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
        let mut names = SortedSet::new();
        for (name, value) in columns.iter().zip(values) {
            if !names.insert(name.as_str()) {
                return Err(Error::invalid(format!(
                    "The column names contains duplicates: {}",
                    name.as_str()
                )));
            }
            let (column_ref, column) = find_column(table, name.as_str())?;
            let receiver = Receiver::new(column.name.clone(), column.ty.clone());
            let term = compiler.compile(value, &receiver)?;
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
        value: &JsonValue,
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
            JsonValue::Literal(literal) => {
                compiler.compile(&ast::Term::Literal(literal.clone()), &receiver)?
            }
            JsonValue::Marker(marker) => compiler.compile_marker(marker, &receiver),
        };
        let mut columns = SortedSet::new();
        let mut type_components = 0;
        for column in table.visible_columns() {
            compiler.charge_node(&column.name, &column.ty)?;
            columns.insert(column.name.clone());
            type_components = type_components.max(cost::component_count(&column.ty));
        }
        let source =
            Arc::new(JsonSource { term, columns, type_components, dialect: compiler.dialect });
        let column_groups =
            [&table.partition_key, &table.clustering, &table.statics, &table.regulars];
        for (index, column) in column_groups.into_iter().flat_map(|list| list.iter().enumerate()) {
            if table.is_hidden(column) {
                continue;
            }
            let term = Term::Json(Arc::new(JsonColumn {
                source: Arc::clone(&source),
                name: column.name.clone(),
                ty: column.ty.clone(),
                default_unset: default == JsonDefault::Unset,
            }));
            self.add(ColumnRef { kind: column.kind, index }, column, term);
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
    let mut assignments = Assignments::new(table);
    match &statement.source {
        InsertSource::Values { columns, values } => {
            assignments.add_values(compiler, table, columns, values)?;
        }
        InsertSource::Json { value, default } => {
            assignments.add_json(compiler, table, value, *default)?;
        }
    }
    if statement.if_not_exists {
        condition::check_table(table, &statement.attributes)?;
    }
    let (timestamp, ttl) = compile_attributes(compiler, &statement.attributes)?;
    let Assignments { key, clustering, mut regulars, statics } = assignments;
    let missing_columns: Vec<&str> = table
        .partition_key
        .iter()
        .zip(&key)
        .filter(|(_, part)| part.is_none())
        .map(|(column, _)| column.name.as_str())
        .collect();
    if !missing_columns.is_empty() {
        return Err(Error::invalid(format!(
            "Some partition key parts are missing: {}",
            missing_columns.join(", ")
        )));
    }
    let missing_columns: Vec<&str> = table
        .clustering
        .iter()
        .zip(&clustering)
        .filter(|(_, part)| part.is_none())
        .map(|(column, _)| column.name.as_str())
        .collect();
    // Static columns alone may be inserted without a row.
    let only_static = regulars.is_empty()
        && !statics.is_empty()
        && missing_columns.len() == table.clustering.len();
    if !missing_columns.is_empty() && !only_static && !compact::is_dense_row(table, &clustering)? {
        return Err(Error::invalid(format!(
            "Some clustering keys are missing: {}",
            missing_columns.join(", ")
        )));
    }
    let target = if only_static && !table.clustering.is_empty() {
        Target::Static
    } else {
        Target::Rows(clustering.into_iter().flatten().collect())
    };
    if regulars.is_empty() {
        regulars.extend(compact::implicit_value(table)?);
    }
    Ok(ModifyPlan {
        term_size: compiler.size,
        dialect: compiler.dialect,
        is_simple: false,
        table: Arc::clone(table),
        kind: ModifyKind::Insert,
        timestamp,
        ttl,
        partition: key.into_iter().flatten().collect(),
        target,
        regulars,
        statics,
        conditions: if statement.if_not_exists { Conditions::NotExists } else { Conditions::None },
        constraints: None,
    })
}
