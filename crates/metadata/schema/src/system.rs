//! System keyspaces: their definitions, and the rows derived from the schema.

mod definitions;
pub mod rows;
pub mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::CqlType;
use helenus_storage::model::{KeyspaceId, TableId};
use md5::{Digest, Md5};

use super::{
    ColumnKind, Keyspace, KeyspaceKind, KeyspaceOptions, Table, TableOptions, TableSource,
};

/// Returns the system keyspaces. All their tables are virtual.
#[must_use]
pub fn keyspaces() -> Vec<Keyspace> {
    let mut keyspaces: Vec<Keyspace> = Vec::new();
    for (id, (name, is_virtual)) in (1..).zip(definitions::KEYSPACES) {
        let kind = if *is_virtual { KeyspaceKind::Virtual } else { KeyspaceKind::System };
        let options = default_options(name);
        keyspaces.push(Keyspace::new(KeyspaceId(id), (*name).to_string(), kind, options));
    }
    for (id, definition) in (1..).zip(definitions::all()) {
        let table = build_table(TableId(id), &definition);
        if let Some(keyspace) = keyspaces.iter_mut().find(|k| k.name == definition.keyspace) {
            keyspace.tables.insert_mut(table.name.clone(), Arc::new(table));
        }
    }
    keyspaces
}

/// Returns whether `keyspace` is built in.
#[must_use]
pub fn is_system_keyspace(keyspace: &str) -> bool {
    definitions::KEYSPACES.iter().any(|(name, _)| *name == keyspace)
}

/// Returns whether this is a system keyspace that ALTER KEYSPACE accepts, because Cassandra
/// replicates it.
///
/// The replication options are stored and reported, but changing them streams no data, because the
/// keyspace's tables are virtual.
#[must_use]
pub fn is_replicated(keyspace: &str) -> bool {
    default_replication(keyspace).contains_key("replication_factor")
}

pub(super) fn default_options(keyspace: &str) -> KeyspaceOptions {
    KeyspaceOptions::new(default_replication(keyspace), true)
}

fn default_replication(keyspace: &str) -> BTreeMap<String, String> {
    let strategy = |name| ("class".to_string(), format!("org.apache.cassandra.locator.{name}"));
    let factor = |n: &str| ("replication_factor".to_string(), n.to_string());
    match keyspace {
        "system_auth" => [strategy("SimpleStrategy"), factor("1")].into(),
        "system_distributed" => [strategy("SimpleStrategy"), factor("3")].into(),
        "system_traces" => [strategy("SimpleStrategy"), factor("2")].into(),
        _ => [strategy("LocalStrategy")].into(),
    }
}

fn build_table(id: TableId, definition: &definitions::TableDefinition) -> Table {
    let definitions::TableDefinition { keyspace, name, .. } = definition;
    let options = TableOptions { gc_grace_seconds: 0, ..TableOptions::default() };
    let mut table = Table::new(id, table_uuid(keyspace, name), keyspace, name, options);
    table.source = TableSource::Virtual;
    table.next_column_id = 0;
    for (kind, columns) in [
        (ColumnKind::PartitionKey, &definition.partition_key),
        (ColumnKind::Clustering, &definition.clustering),
        (ColumnKind::Regular, &definition.regulars),
    ] {
        for (name, ty) in columns {
            table.add_column(name, parse_type(ty), kind);
        }
    }
    table
}

/// Returns a system table's id: a name-based UUID, as in Cassandra.
fn table_uuid(keyspace: &str, table: &str) -> [u8; 16] {
    let mut digest = Md5::new();
    digest.update(keyspace.as_bytes());
    digest.update(table.as_bytes());
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = digest.finalize().into();
    [a, b, c, d, e, f, (g & 0x0f) | 0x30, h, (i & 0x3f) | 0x80, j, k, l, m, n, o, p]
}

/// Parses a type name. Supports only the types that the definitions use.
fn parse_type(name: &str) -> CqlType {
    let argument_of = |outer: &str| name.strip_prefix(outer)?.strip_suffix('>').map(str::trim);
    if let Some(inner) = argument_of("frozen<") {
        return parse_type(inner).frozen();
    }
    if let Some(inner) = argument_of("set<") {
        return CqlType::Set(Box::new(parse_type(inner))).canonical();
    }
    if let Some(inner) = argument_of("list<") {
        return CqlType::List(Box::new(parse_type(inner).unfrozen().clone())).canonical();
    }
    if let Some((key, value)) = argument_of("map<").and_then(|inner| inner.split_once(',')) {
        return CqlType::Map(Box::new(parse_type(key)), Box::new(parse_type(value)));
    }
    if let Some(inner) = argument_of("tuple<") {
        return CqlType::Tuple(inner.split(',').map(parse_type).collect());
    }
    CqlType::from_native_name(name).unwrap_or(CqlType::Text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_types_round_trip() {
        for table in keyspaces().iter().flat_map(|keyspace| keyspace.tables.values()) {
            for column in table.columns() {
                let declared = definitions::all()
                    .filter(|d| d.keyspace == table.keyspace && d.name == table.name)
                    .flat_map(|d| [d.partition_key, d.clustering, d.regulars].concat())
                    .find(|(name, _)| *name == column.name)
                    .unwrap()
                    .1;
                assert_eq!(column.ty.to_string().replace(' ', ""), declared.replace(' ', ""));
            }
        }
    }

    #[test]
    fn system_table_ids_match_cassandra() {
        // Cassandra's id for system.local.
        let uuid = table_uuid("system", "local");
        assert_eq!(
            uuid::Uuid::from_bytes(uuid).to_string(),
            "7ad54392-bcdd-35a6-8417-4e047860b377"
        );
    }
}
