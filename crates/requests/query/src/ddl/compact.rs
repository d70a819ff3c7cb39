//! The DDL rules of tables `WITH COMPACT STORAGE`.

use cql_lite::ast::{CreateTable, Statement, TableOption};
use cql_lite::parser::parse_statements;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table, uncomment_compact_table};

use crate::names::column_names;

pub(super) fn is_requested(statement: &CreateTable) -> bool {
    statement.options.iter().any(|option| matches!(option, TableOption::CompactStorage(_)))
}

/// Checks the declared columns of a new table, and makes it compact.
pub(super) fn apply(table: &mut Table) -> Result<()> {
    if table.columns().any(|column| column.ty.is_multi_cell()) {
        return Err(Error::invalid(
            "Non-frozen collections and UDTs are not supported with COMPACT STORAGE",
        ));
    }
    if !table.statics.is_empty() {
        return Err(Error::invalid("Static columns are not supported in COMPACT STORAGE tables"));
    }
    if table.is_clustered() && table.regulars.len() > 1 {
        return Err(Error::invalid(format!(
            "COMPACT STORAGE with composite PRIMARY KEY allows no more than one column not part of \
             the PRIMARY KEY (got: {})",
            column_names(&table.regulars)
        )));
    }
    if !table.is_clustered() && table.regulars.is_empty() {
        return Err(Error::invalid("No definition found that is not part of the PRIMARY KEY"));
    }
    table.make_compact();
    Ok(())
}

/// `ALTER TABLE … DROP COMPACT STORAGE`. The hidden columns appear, and the data is unchanged.
pub(super) fn drop_compact_storage(table: &mut Table) -> Result<()> {
    if table.compact.take().is_none() {
        return Err(Error::invalid("Cannot DROP COMPACT STORAGE on table without COMPACT STORAGE"));
    }
    Ok(())
}

/// Rejects dropping the only regular column of a compact table.
pub(super) fn check_droppable(table: &Table, column: &Column) -> Result<()> {
    if table.compact.is_some() && column.kind == ColumnKind::Regular {
        return Err(Error::invalid(format!(
            "Cannot drop {}, the value column of a COMPACT STORAGE table; run ALTER TABLE ... DROP \
             COMPACT STORAGE first",
            column.name
        )));
    }
    Ok(())
}

/// Rejects an index on a compact table, unless that has no clustering columns and `column` is not
/// part of its key.
pub(super) fn check_indexable(table: &Table, column: &Column) -> Result<()> {
    let subject = match column.kind {
        _ if table.compact.is_none() => return Ok(()),
        ColumnKind::Static => return Ok(()),
        ColumnKind::Regular => "compact value column of",
        ColumnKind::PartitionKey | ColumnKind::Clustering => "PRIMARY KEY columns in",
    };
    Err(Error::invalid(format!(
        "Secondary indexes are not supported on {subject} COMPACT STORAGE tables"
    )))
}

/// Removes the option `ID = tid:15`, which Cassandra 6 prints for a compact table and is not CQL.
fn without_abbreviated_id(script: String) -> String {
    let Some((before, id)) = script.split_once("COMPACT STORAGE\n    AND ID = tid:") else {
        return script;
    };
    let after = id.trim_start_matches(|character: char| character.is_ascii_hexdigit());
    format!("{before}COMPACT STORAGE{after}")
}

/// Returns the statements that recreate a table, given the output of Cassandra's
/// `DESCRIBE TABLE` or the `schema.cql` of its snapshot.
///
/// Those of a compact table are in a comment, and are not valid if it has no clustering columns:
/// they order its hidden column, and declare its dropped columns as static.
pub fn executable_description(description: &str) -> String {
    let script = uncomment_compact_table(description).map(without_abbreviated_id);
    let script = script.unwrap_or_else(|| description.to_owned());
    // The caller reports a syntax error when it parses the result.
    let Ok(parsed) = parse_statements(&script) else { return script };
    let mut statements: Vec<Statement> = parsed.into_iter().map(|item| item.statement).collect();
    let mut is_changed = false;
    for statement in &mut statements {
        if let Statement::CreateTable(create) = statement
            && is_requested(create)
            && create.primary_keys.iter().all(|key| key.clustering.is_empty())
        {
            create.options.retain(|option| !matches!(option, TableOption::ClusteringOrder { .. }));
            for column in &mut create.columns {
                column.is_static = false;
            }
            is_changed = true;
        }
    }
    if !is_changed {
        return script;
    }
    let texts: Vec<String> = statements.iter().map(|statement| format!("{statement};")).collect();
    texts.join("\n")
}
