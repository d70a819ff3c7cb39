//! The COPY command: exports a table or a query to a file, or imports files into a table.
//!
//! ```text
//! TO     token ranges -> parallel connections that read and format pages -> one writer
//! FROM   one reader splits the file into chunks of whole records -> parallel connections that
//! parse chunks and pipeline prepared INSERTs; failed rows go to an error file
//! ```
//!
//! All queues between the stages are bounded.

mod constraints;
pub(super) mod csv;
pub(super) mod error;
mod export;
pub(super) mod format;
mod gzip;
mod import;
mod ingest;
mod literal;
pub(super) mod options;
mod output;
#[cfg(feature = "parquet")]
mod parquet;
mod pattern;
mod query;
mod record;

use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{Prepare, Prepared, Request, Response, ResultBody};
use helenus_advice::Catalog;
use helenus_client::terminal::errln;
use helenus_schema::ColumnKind;

use super::error::ShellError;
use super::schema::Column;
use super::session::Session;
use error::{CopyUsageError, Suggestion};
use options::{CopyCommand, CopySubject};

/// The table and columns that a COPY operates on.
#[derive(Debug)]
struct CopyTable {
    keyspace: String,
    name: String,
    /// All columns, primary key first.
    columns: Vec<Column>,
    /// Whether a row may have only a prefix of the clustering values, as in a compact table.
    is_dense: bool,
    /// Names of the copied columns, in file order.
    selected: Vec<String>,
}

/// Runs a COPY command.
pub(super) fn run(session: &mut Session, text: &str) -> Result<(), ShellError> {
    let command = options::parse(text)?;
    for warning in &command.warnings {
        errln!("Warning: {warning}");
    }
    let table = match &command.subject {
        CopySubject::Query(select) => return query::run(session, &command, select),
        CopySubject::Table { keyspace, name } => {
            let keyspace = keyspace.clone().or_else(|| session.keyspace.clone());
            let keyspace = keyspace.ok_or(CopyUsageError::NoKeyspace)?;
            CopyTable::resolve(session, &command, keyspace, name.clone())?
        }
    };
    if command.is_export {
        export::run(session, &command, table)
    } else {
        import::run(session, &command, table)
    }
}

impl CopyTable {
    fn resolve(
        session: &mut Session,
        command: &CopyCommand,
        keyspace: String,
        name: String,
    ) -> Result<Self, ShellError> {
        session.invalidate_schema();
        let schema = session.schema()?;
        let metadata = schema.keyspaces.get(&keyspace);
        let Some(columns) = metadata.and_then(|metadata| metadata.tables.get(&name)).cloned()
        else {
            let suggestion = Suggestion::new(&name, schema.table_names(&keyspace));
            return Err(CopyUsageError::UnknownTable { keyspace, table: name, suggestion }.into());
        };
        let is_dense = metadata.is_some_and(|metadata| metadata.dense_tables.contains(&name));
        let mut table = CopyTable { keyspace, name, columns, is_dense, selected: Vec::new() };
        table.selected = if command.columns.is_empty() {
            table.columns.iter().map(|column| column.name.clone()).collect()
        } else {
            command.columns.clone()
        };
        table.validate_columns()?;
        for name in &command.options.skip_columns {
            // A JSON object or Parquet file may have members that the table lacks.
            if !name.is_empty() && table.column(name).is_none() && command.options.is_csv() {
                errln!("Warning: SKIPCOLS names {name}, which is not a column of the table");
            }
        }
        Ok(table)
    }

    /// Rejects selected columns that are not in the table.
    fn validate_columns(&self) -> Result<(), CopyUsageError> {
        for name in &self.selected {
            if self.column(name).is_none() {
                let column_names = self.columns.iter().map(|column| column.name.as_str());
                return Err(CopyUsageError::UnknownColumn {
                    table: self.qualified_name(),
                    column: name.clone(),
                    suggestion: Suggestion::new(name, column_names),
                });
            }
        }
        Ok(())
    }

    fn qualified_name(&self) -> String {
        format!("{}.{}", maybe_quote(&self.keyspace), maybe_quote(&self.name))
    }

    fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the partition key columns as a comma-separated CQL list.
    fn partition_key(&self) -> String {
        let key = self.columns.iter().filter(|column| column.kind == ColumnKind::PartitionKey);
        key.map(|column| maybe_quote(&column.name)).collect::<Vec<_>>().join(", ")
    }
}

/// Prepares a statement, to learn the types of its columns and bind markers.
fn prepare(session: &mut Session, text: &str) -> Result<Prepared, ShellError> {
    match session.call(&Request::Prepare(Prepare { text, keyspace: None }), false)?.response {
        Response::Result(ResultBody::Prepared(prepared)) => Ok(prepared),
        other => Err(ShellError::unexpected(&other)),
    }
}

/// Formats names as a comma-separated list, quoting them where necessary.
fn quoted_list(names: &[String]) -> String {
    names.iter().map(|name| maybe_quote(name)).collect::<Vec<_>>().join(", ")
}
