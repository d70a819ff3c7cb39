//! Schema metadata, read from `system_schema`.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::session::Session;

/// A snapshot of keyspaces, tables, views, columns and types.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    /// The keyspaces by name, including system keyspaces.
    pub keyspaces: BTreeMap<String, Keyspace>,
}

/// A keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keyspace {
    /// The keyspace name.
    pub name: String,
    /// The replication options, including `class`.
    pub replication: BTreeMap<String, String>,
    /// Whether writes go through the commit log.
    pub durable_writes: bool,
    /// The tables by name.
    pub tables: BTreeMap<String, Table>,
    /// The materialized views by name.
    pub views: BTreeMap<String, Table>,
    /// The user-defined types by name, each with its field names and types in order.
    pub types: BTreeMap<String, Vec<(String, String)>>,
}

/// A table or materialized view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Table {
    /// The keyspace name.
    pub keyspace: String,
    /// The table name.
    pub name: String,
    /// The name of the base table, if this is a materialized view.
    pub base_table: Option<String>,
    /// The table's `comment` option.
    pub comment: String,
    /// The columns: partition key, clustering columns, then the rest by name.
    pub columns: Vec<Column>,
}

/// A column.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Column {
    /// The column name.
    pub name: String,
    /// The column's role in the table.
    pub kind: ColumnKind,
    /// The CQL type, for example `list<text>`.
    pub cql_type: String,
    /// Whether this is a clustering column in descending order.
    pub descending: bool,
}

/// The role of a column in its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ColumnKind {
    /// A partition key column.
    PartitionKey,
    /// A clustering column.
    Clustering,
    /// A static column, shared by all rows of a partition.
    Static,
    /// A regular column.
    Regular,
}

impl Schema {
    /// Returns the keyspace called `name`.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        self.keyspaces.get(name)
    }

    /// Returns the table called `name` in `keyspace`.
    #[must_use]
    pub fn table(&self, keyspace: &str, name: &str) -> Option<&Table> {
        self.keyspace(keyspace)?.tables.get(name)
    }

    /// Returns the materialized view called `name` in `keyspace`.
    #[must_use]
    pub fn view(&self, keyspace: &str, name: &str) -> Option<&Table> {
        self.keyspace(keyspace)?.views.get(name)
    }

    pub(crate) async fn read(session: &Session) -> Result<Self> {
        let mut schema = Schema::default();
        let select = "SELECT keyspace_name, replication, durable_writes \
                      FROM system_schema.keyspaces";
        let rows = session.query(select, ()).await?;
        for row in rows.iter::<(String, BTreeMap<String, String>, bool)>()? {
            let (name, replication, durable_writes) = row?;
            let keyspace =
                Keyspace { name: name.clone(), replication, durable_writes, ..Keyspace::default() };
            schema.keyspaces.insert(name, keyspace);
        }
        let select = "SELECT keyspace_name, type_name, field_names, field_types \
                      FROM system_schema.types";
        let rows = session.query(select, ()).await?;
        for row in rows.iter::<(String, String, Vec<String>, Vec<String>)>()? {
            let (keyspace, name, names, types) = row?;
            if let Some(keyspace) = schema.keyspaces.get_mut(&keyspace) {
                keyspace.types.insert(name, names.into_iter().zip(types).collect());
            }
        }
        let select = "SELECT keyspace_name, table_name, comment, flags FROM system_schema.tables";
        let mut table_flags = Vec::new();
        let rows = session.query(select, ()).await?;
        for row in rows.iter::<(String, String, Option<String>, Vec<String>)>()? {
            let (keyspace, name, comment, flags) = row?;
            table_flags.push((keyspace.clone(), name.clone(), flags));
            let comment = comment.unwrap_or_default();
            let table = Table { keyspace, name, base_table: None, comment, columns: Vec::new() };
            if let Some(keyspace) = schema.keyspaces.get_mut(&table.keyspace) {
                keyspace.tables.insert(table.name.clone(), table);
            }
        }
        schema.read_views(session).await?;
        schema.read_columns(session).await?;
        for (keyspace, name, flags) in table_flags {
            let keyspace = schema.keyspaces.get_mut(&keyspace);
            if let Some(table) = keyspace.and_then(|keyspace| keyspace.tables.get_mut(&name)) {
                retain_declared_columns(&mut table.columns, &flags);
            }
        }
        Ok(schema)
    }

    async fn read_views(&mut self, session: &Session) -> Result<()> {
        let select =
            "SELECT keyspace_name, view_name, base_table_name, comment FROM system_schema.views";
        let rows = session.query(select, ()).await?;
        for row in rows.iter::<(String, String, Option<String>, Option<String>)>()? {
            let (keyspace, name, base_table, comment) = row?;
            let comment = comment.unwrap_or_default();
            let view = Table { keyspace, name, base_table, comment, columns: Vec::new() };
            if let Some(keyspace) = self.keyspaces.get_mut(&view.keyspace) {
                keyspace.views.insert(view.name.clone(), view);
            }
        }
        Ok(())
    }

    async fn read_columns(&mut self, session: &Session) -> Result<()> {
        let select = "SELECT keyspace_name, table_name, column_name, kind, position, \
                      clustering_order, type FROM system_schema.columns";
        let rows = session.query(select, ()).await?;
        let mut columns = Vec::with_capacity(rows.len());
        for row in rows.iter::<(String, String, String, &str, i32, &str, String)>()? {
            let (keyspace, table, name, kind, position, order, cql_type) = row?;
            columns.push((keyspace, table, position, Column::new(name, kind, order, cql_type)));
        }
        columns.sort_by(|(_, _, a_position, a), (_, _, b_position, b)| {
            let rank = |kind: ColumnKind| kind.min(ColumnKind::Static);
            (rank(a.kind), a_position, &a.name).cmp(&(rank(b.kind), b_position, &b.name))
        });
        for (keyspace, table, _, column) in columns {
            let Some(keyspace) = self.keyspaces.get_mut(&keyspace) else { continue };
            if let Some(table) = keyspace.tables.get_mut(&table).or(keyspace.views.get_mut(&table))
            {
                table.columns.push(column);
            }
        }
        Ok(())
    }
}

/// Removes the hidden columns of a compact table, given its `system_schema.tables.flags`.
pub(crate) fn retain_declared_columns(columns: &mut Vec<Column>, flags: &[String]) {
    let has_flag = |name: &str| flags.iter().any(|flag| flag == name);
    if has_flag("dense") {
        columns.retain(|column| column.kind != ColumnKind::Regular || column.cql_type != "empty");
    } else if !has_flag("compound") {
        // Without clustering columns, the declared regular columns are stored as static ones.
        columns.retain(|c| matches!(c.kind, ColumnKind::PartitionKey | ColumnKind::Static));
        for column in columns.iter_mut().filter(|column| column.kind == ColumnKind::Static) {
            column.kind = ColumnKind::Regular;
        }
    }
}

impl Column {
    /// Converts a row of `system_schema.columns`.
    pub(crate) fn new(name: String, kind: &str, clustering_order: &str, cql_type: String) -> Self {
        let kind = match kind {
            "partition_key" => ColumnKind::PartitionKey,
            "clustering" => ColumnKind::Clustering,
            "static" => ColumnKind::Static,
            _ => ColumnKind::Regular,
        };
        Column { name, kind, cql_type, descending: clustering_order.eq_ignore_ascii_case("desc") }
    }
}

impl Table {
    /// Returns the column called `name`.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the partition key columns in order.
    pub fn partition_key(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.kind == ColumnKind::PartitionKey)
    }

    /// Returns the clustering columns in order.
    pub fn clustering_key(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.kind == ColumnKind::Clustering)
    }
}
