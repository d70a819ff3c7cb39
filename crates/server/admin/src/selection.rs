//! Resolves the keyspace and table names in commands.

use std::sync::Arc;

use clap::Args;
use helenus_schema::{Keyspace, Schema, Table, TableSource};
use serde::{Deserialize, Serialize};

use crate::error::{AdminError, Result};

/// A selection of tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
pub struct TableSelection {
    /// Keyspace [default: all]
    pub keyspace: Option<String>,
    /// Tables in the keyspace [default: all]
    pub tables: Vec<String>,
}

impl std::fmt::Display for TableSelection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(keyspace) = &self.keyspace else { return formatter.write_str("all keyspaces") };
        let names: Vec<_> = self.tables.iter().map(|table| format!("{keyspace}.{table}")).collect();
        let names = names.join(", ");
        formatter.write_str(if names.is_empty() { keyspace } else { &names })
    }
}

fn is_stored_table(table: &&Arc<Table>) -> bool {
    table.source == TableSource::Stored
}

pub(crate) fn resolve_keyspace<'a>(schema: &'a Schema, name: &str) -> Result<&'a Arc<Keyspace>> {
    schema.keyspace(name).ok_or_else(|| AdminError::UnknownKeyspace(name.to_owned()))
}

fn keyspace_tables(schema: &Schema, name: &str) -> Result<Vec<Arc<Table>>> {
    Ok(resolve_keyspace(schema, name)?.tables.values().filter(is_stored_table).cloned().collect())
}

pub(crate) fn resolve_table(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    resolve_keyspace(schema, keyspace)?;
    let table = schema.table(keyspace, name).filter(is_stored_table).cloned();
    table.ok_or_else(|| AdminError::UnknownTable {
        keyspace: keyspace.to_owned(),
        table: name.to_owned(),
    })
}

/// Resolves keyspace and `keyspace.table` names to stored tables. An empty list selects all.
pub(crate) fn resolve_names(schema: &Schema, names: &[String]) -> Result<Vec<Arc<Table>>> {
    if names.is_empty() {
        return Ok(schema.tables().values().filter(is_stored_table).cloned().collect());
    }
    let mut tables = Vec::new();
    for name in names {
        match name.split_once('.') {
            Some((keyspace, table)) => tables.push(resolve_table(schema, keyspace, table)?),
            None => tables.extend(keyspace_tables(schema, name)?),
        }
    }
    tables.sort_by_key(|table| table.id);
    tables.dedup_by_key(|table| table.id);
    Ok(tables)
}

pub(crate) fn resolve_selection(
    schema: &Schema,
    selection: &TableSelection,
) -> Result<Vec<Arc<Table>>> {
    match &selection.keyspace {
        None => resolve_names(schema, &[]),
        Some(keyspace) if selection.tables.is_empty() => keyspace_tables(schema, keyspace),
        Some(keyspace) => {
            selection.tables.iter().map(|table| resolve_table(schema, keyspace, table)).collect()
        }
    }
}
