//! The COPY command: exports a table or a query to a file, or imports files into a table.
//!
//! ```text
//! TO     token ranges -> parallel connections that read and format pages -> one writer
//! FROM   a source splits a file into records and converts their values -> a window groups the rows
//!        by partition -> a sender batches them to their replicas, while the next window fills
//! ```
//!
//! All queues between the stages are bounded.

mod command;
pub(super) mod csv;
pub(super) mod defaults;
pub(super) mod error;
mod export;
pub(super) mod format;
mod format_rows;
mod import;
mod masks;
mod notes;
pub(super) mod options;
mod output;
#[cfg(feature = "parquet")]
mod parquet;
mod query;
mod record;
mod row_error;
mod source;
mod times;
mod value;

use std::io::Read;

use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{Prepare, Prepared, Request, Response, ResultBody};
use helenus_advice::Catalog;
use helenus_client::terminal::errln;
use helenus_schema::ColumnKind;

use super::error::ShellError;
use super::ini::IniFile;
use super::schema::Column;
use super::session::Session;
use super::user_file::expand_home;
pub(super) use command::reads_stdin;
use command::{CopyCommand, CopySubject};
use error::{CopyUsageError, Suggestion};
use options::CopyOptions;

/// The table that a COPY operates on.
#[derive(Debug)]
struct CopyTable {
    keyspace: String,
    name: String,
    /// All columns, primary key first.
    columns: Vec<Column>,
    /// Whether a row may have only a prefix of the clustering values, as in a compact table.
    is_dense: bool,
}

/// Runs a COPY command. `stdin` has the rows of `FROM STDIN`.
pub(super) fn run(
    session: &mut Session,
    text: &str,
    stdin: &mut dyn Read,
) -> Result<(), ShellError> {
    let command = command::parse(text).map_err(CopyUsageError::Syntax)?;
    let path = command.file.as_deref().map(expand_home);
    let (keyspace, name) = match &command.subject {
        CopySubject::Query(select) => {
            let options = resolve_options(session, &command, None)?;
            return query::run(session, select, path.as_deref(), &options);
        }
        CopySubject::Table { keyspace, name } => (keyspace.clone(), name.clone()),
    };
    let keyspace =
        keyspace.or_else(|| session.keyspace.clone()).ok_or(CopyUsageError::NoKeyspace)?;
    let options = resolve_options(session, &command, Some(&format!("{keyspace}.{name}")))?;
    let table = CopyTable::resolve(session, keyspace, name)?;
    if !command.is_export {
        return import::run(session, &command, &table, options, stdin);
    }
    let mut names: Vec<&str> = command.columns.iter().map(|column| column.name.as_str()).collect();
    for name in &names {
        table.require(name)?;
    }
    if names.is_empty() {
        names.extend(table.columns.iter().map(|column| column.name.as_str()));
    }
    for name in options.skip_columns.iter().filter(|name| !name.is_empty()) {
        if table.column(name).is_none() {
            errln!("Warning: SKIPCOLS names {name}, which is not a column of the table");
        }
    }
    export::run(session, &table, names, path.as_deref(), &options)
}

/// Returns the options of a command on a `keyspace.table`, and prints their warnings.
fn resolve_options(
    session: &Session,
    command: &CopyCommand,
    table: Option<&str>,
) -> Result<CopyOptions, ShellError> {
    let settings = &session.settings;
    let mut defaults = settings.copy_defaults.clone();
    let config_file = command.options.iter().rfind(|(name, _)| name == "CONFIGFILE");
    match (config_file, &settings.cqlshrc) {
        (Some((_, name)), _) => defaults.add_file(&IniFile::read(expand_home(name))?),
        (None, Some(cqlshrc)) => defaults.add_file(cqlshrc),
        (None, None) => {}
    }
    let options = CopyOptions::new(command, &defaults, table)?;
    for warning in &options.warnings {
        errln!("Warning: {warning}");
    }
    Ok(options)
}

impl CopyTable {
    fn resolve(session: &mut Session, keyspace: String, name: String) -> Result<Self, ShellError> {
        session.invalidate_schema();
        let schema = session.schema()?;
        let metadata = schema.keyspaces.get(&keyspace);
        let Some(columns) = metadata.and_then(|metadata| metadata.tables.get(&name)).cloned()
        else {
            let suggestion = Suggestion::new(&name, schema.table_names(&keyspace));
            return Err(CopyUsageError::UnknownTable { keyspace, table: name, suggestion }.into());
        };
        let is_dense = metadata.is_some_and(|metadata| metadata.dense_tables.contains(&name));
        Ok(CopyTable { keyspace, name, columns, is_dense })
    }

    /// Returns the index of a column that the command names.
    fn require(&self, name: &str) -> Result<usize, CopyUsageError> {
        self.columns.iter().position(|column| column.name == name).ok_or_else(|| {
            let names = self.columns.iter().map(|column| column.name.as_str());
            let suggestion = Suggestion::new(name, names);
            let table = self.qualified_name();
            CopyUsageError::UnknownColumn { table, column: name.to_owned(), suggestion }
        })
    }

    fn is_counter(&self) -> bool {
        self.columns.iter().any(|column| column.ty == "counter")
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
