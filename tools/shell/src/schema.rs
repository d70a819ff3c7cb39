//! A client-side schema cache for completion, header colors and suggestions.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::{CqlType, Value, decode};
use cql_lite::wire::Rows;
use helenus_advice::{Catalog, Names};
use helenus_schema::ColumnKind;

use super::error::ShellError;
use super::session::Session;

/// Column metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Column {
    /// The column name.
    pub(super) name: String,
    /// The column's role.
    pub(super) kind: ColumnKind,
    /// The position within the partition key or clustering columns.
    pub(super) position: i32,
    /// The CQL type, as stored in `system_schema`.
    pub(super) ty: String,
}

/// The tables, types and indexes of a keyspace.
#[derive(Debug, Clone, Default)]
pub(super) struct Keyspace {
    /// Tables and views with their columns: primary key first, then the rest by name.
    pub(super) tables: BTreeMap<String, Vec<Column>>,
    /// The names of the materialized views.
    pub(super) views: BTreeSet<String>,
    /// The names of the compact tables with clustering columns, whose rows may have only a prefix
    /// of the clustering values.
    pub(super) dense_tables: BTreeSet<String>,
    /// The names of the user-defined types.
    pub(super) types: BTreeSet<String>,
    /// The names of the secondary indexes.
    pub(super) indexes: Vec<String>,
}

impl Keyspace {
    /// Removes the hidden columns of a compact table.
    fn apply_table_flags(&mut self, table: &str, flags: &[Value]) {
        let has_flag = |name: &str| flags.contains(&Value::Text(name.to_owned()));
        let Some(columns) = self.tables.get_mut(table) else { return };
        if has_flag("dense") {
            columns.retain(|column| column.kind != ColumnKind::Regular || column.ty != "empty");
            self.dense_tables.insert(table.to_owned());
        } else if !has_flag("compound") {
            // Without clustering columns, the declared regular columns are stored as static ones.
            columns.retain(|c| matches!(c.kind, ColumnKind::PartitionKey | ColumnKind::Static));
            for column in columns.iter_mut().filter(|column| column.kind == ColumnKind::Static) {
                column.kind = ColumnKind::Regular;
            }
        }
    }
}

/// The schema of all keyspaces.
#[derive(Debug, Clone, Default)]
pub(super) struct Schema {
    /// Keyspaces by name.
    pub(super) keyspaces: BTreeMap<String, Keyspace>,
    /// The roles that the session may list. Loaded only in an interactive session.
    pub(super) roles: Vec<String>,
}

impl Schema {
    /// Loads the schema from the node's system tables.
    pub(super) fn load(session: &mut Session) -> Result<Self, ShellError> {
        let mut schema = Schema::default();
        for [name] in query_text_rows(session, "SELECT keyspace_name FROM system_schema.keyspaces")?
        {
            schema.keyspaces.insert(name, Keyspace::default());
        }
        let select = "SELECT keyspace_name, table_name, column_name, kind, position, type FROM";
        for table in ["system_schema.columns", "system_virtual_schema.columns"] {
            for row in query_text_rows(session, &format!("{select} {table}"))? {
                schema.add_column(row);
            }
        }
        let select = "SELECT keyspace_name, type_name FROM system_schema.types";
        for [keyspace, name] in query_text_rows(session, select)? {
            schema.keyspaces.entry(keyspace).or_default().types.insert(name);
        }
        let select = "SELECT keyspace_name, index_name FROM system_schema.indexes";
        for [keyspace, name] in query_text_rows(session, select)? {
            schema.keyspaces.entry(keyspace).or_default().indexes.push(name);
        }
        let select = "SELECT keyspace_name, view_name FROM system_schema.views";
        for [keyspace, name] in query_text_rows(session, select)? {
            schema.keyspaces.entry(keyspace).or_default().views.insert(name);
        }
        let select = "SELECT keyspace_name, table_name, flags FROM system_schema.tables";
        for row in session.query_all(select)? {
            if let [Some(Value::Text(keyspace)), Some(Value::Text(name)), Some(Value::Set(flags))] =
                row.as_slice()
                && let Some(keyspace) = schema.keyspaces.get_mut(keyspace)
            {
                keyspace.apply_table_flags(name, flags);
            }
        }
        for keyspace in schema.keyspaces.values_mut() {
            for columns in keyspace.tables.values_mut() {
                columns.sort_by(|a, b| {
                    (a.kind, a.position, &a.name).cmp(&(b.kind, b.position, &b.name))
                });
            }
        }
        if session.settings.interactive && session.connect_options.username.is_some() {
            // Completion works without role names, so a node may reject the statement.
            let rows = session.query_all("LIST ROLES").unwrap_or_default();
            let name = |row: &Vec<Option<Value>>| value_as_text(row.first()?.as_ref()?);
            schema.roles = rows.iter().filter_map(name).collect();
        }
        Ok(schema)
    }

    fn add_column(&mut self, [keyspace, table, name, kind, position, ty]: [String; 6]) {
        let kind = match kind.as_str() {
            "partition_key" => ColumnKind::PartitionKey,
            "clustering" => ColumnKind::Clustering,
            "static" => ColumnKind::Static,
            _ => ColumnKind::Regular,
        };
        let position = position.parse().unwrap_or(-1);
        let keyspace = self.keyspaces.entry(keyspace).or_default();
        keyspace.tables.entry(table).or_default().push(Column { name, kind, position, ty });
    }

    /// Returns a table's columns, or `None` if `keyspace` is `None` or the table is unknown.
    pub(super) fn columns(&self, keyspace: Option<&str>, table: &str) -> Option<&[Column]> {
        self.keyspaces.get(keyspace?)?.tables.get(table).map(Vec::as_slice)
    }
}

impl Catalog for Schema {
    fn has_keyspace(&self, keyspace: &str) -> bool {
        self.keyspaces.contains_key(keyspace)
    }

    fn is_view(&self, keyspace: &str, name: &str) -> bool {
        self.keyspaces.get(keyspace).is_some_and(|keyspace| keyspace.views.contains(name))
    }

    fn keyspace_names(&self) -> Names<'_> {
        Box::new(self.keyspaces.keys().map(String::as_str))
    }

    fn table_names(&self, keyspace: &str) -> Names<'_> {
        let keyspace = self.keyspaces.get(keyspace).into_iter();
        Box::new(keyspace.flat_map(|keyspace| keyspace.tables.keys()).map(String::as_str))
    }

    fn type_names(&self, keyspace: &str) -> Names<'_> {
        let keyspace = self.keyspaces.get(keyspace).into_iter();
        Box::new(keyspace.flat_map(|keyspace| &keyspace.types).map(String::as_str))
    }

    fn column_names(&self, keyspace: &str, table: &str) -> Option<Names<'_>> {
        let columns = self.columns(Some(keyspace), table)?;
        Some(Box::new(columns.iter().map(|column| column.name.as_str())))
    }
}

pub(super) fn value_as_text(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) | Value::Ascii(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string()),
        _ => None,
    }
}

fn query_text_rows<const N: usize>(
    session: &mut Session,
    query: &str,
) -> Result<Vec<[String; N]>, ShellError> {
    let rows = session.query_all(query)?;
    let texts =
        rows.iter().map(|row| row.iter().flatten().filter_map(value_as_text).collect::<Vec<_>>());
    Ok(texts.filter_map(|row| row.try_into().ok()).collect())
}

/// Decodes every value in `rows`.
pub(super) fn decode_rows(rows: &Rows) -> Vec<Vec<Option<Value>>> {
    let columns = rows.metadata.columns.as_deref().unwrap_or_default();
    let value = |ty: &CqlType, bytes: Option<&[u8]>| bytes.and_then(|bytes| decode(ty, bytes).ok());
    rows.iter()
        .map(|row| columns.iter().zip(row).map(|(spec, bytes)| value(&spec.ty, bytes)).collect())
        .collect()
}
