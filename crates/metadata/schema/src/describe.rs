//! The objects of a schema in the order of `DESCRIBE`, in which they can be created again.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::types::UdtType;
use cql_lite::types::names::{maybe_quote, maybe_quote_type};

use crate::{Index, Keyspace, KeyspaceKind, Schema, Table};

/// Returns whether `keyspace` is built in, including virtual keyspaces.
pub fn is_system(keyspace: &Keyspace) -> bool {
    keyspace.kind != KeyspaceKind::User
}

/// One row of a `DESCRIBE` result.
#[derive(Debug)]
pub struct Element {
    /// Quoted if necessary, like the name.
    pub keyspace: String,
    /// The value of the column `type`, such as `table`.
    pub kind: &'static str,
    /// The object's name.
    pub name: String,
    /// The `CREATE` statement, or `None` in a list of names.
    pub statement: Option<String>,
}

/// Returns the element of a keyspace.
pub fn keyspace_element(keyspace: &Keyspace, with_statement: bool) -> Element {
    let name = maybe_quote(&keyspace.name);
    let statement = with_statement.then(|| keyspace.create_statement());
    Element { keyspace: name.clone(), kind: "keyspace", name, statement }
}

/// Returns the element of a table or a view.
pub fn table_element(table: &Table, statement: Option<String>) -> Element {
    let keyspace = maybe_quote(&table.keyspace);
    let name = maybe_quote(&table.name);
    let kind = if table.is_view() { "materialized_view" } else { "table" };
    Element { keyspace, kind, name, statement }
}

/// Returns the element of an index of `table`.
pub fn index_element(table: &Table, index: &Index) -> Element {
    let keyspace = maybe_quote(&table.keyspace);
    let name = maybe_quote(&index.name);
    Element { keyspace, kind: "index", name, statement: Some(index.create_statement(table)) }
}

/// Returns the element of a user-defined type.
pub fn type_element(keyspace: &Keyspace, udt: &UdtType, with_statement: bool) -> Element {
    let statement = with_statement.then(|| keyspace.create_type_statement(udt));
    let keyspace = maybe_quote(&udt.keyspace);
    let name = maybe_quote_type(&udt.name);
    Element { keyspace, kind: "type", name, statement }
}

/// Returns the keyspace's types with dependencies before their users.
fn types_in_dependency_order(keyspace: &Keyspace) -> Vec<&Arc<UdtType>> {
    let mut remaining: Vec<&Arc<UdtType>> = keyspace.types.values().collect();
    let mut emitted: BTreeSet<&str> = BTreeSet::new();
    let mut ordered = Vec::with_capacity(remaining.len());
    while !remaining.is_empty() {
        let has_dependencies_emitted = |udt: &&Arc<UdtType>| {
            keyspace.types.values().all(|dependency| {
                emitted.contains(dependency.name.as_str())
                    || !udt
                        .fields
                        .iter()
                        .any(|(_, ty)| ty.references_udt(&dependency.keyspace, &dependency.name))
            })
        };
        // Type references cannot be cyclic, so a type is always found. The first one is only a
        // fallback.
        let index = remaining.iter().position(has_dependencies_emitted).unwrap_or(0);
        let udt = remaining.remove(index);
        emitted.insert(&udt.name);
        ordered.push(udt);
    }
    ordered
}

/// Appends a table, its indexes and its views.
pub fn describe_table(
    schema: &Schema,
    table: &Table,
    with_internals: bool,
    out: &mut Vec<Element>,
) {
    out.push(table_element(table, Some(table.create_statement(with_internals))));
    let mut indexes: Vec<&Index> = table.indexes.iter().collect();
    // Cassandra's order ignores case.
    indexes.sort_by_key(|index| index.name.to_ascii_lowercase());
    out.extend(indexes.into_iter().map(|index| index_element(table, index)));
    let mut views: Vec<_> = schema.views_of(table.id).iter().map(|mapping| &mapping.view).collect();
    views.sort_by_key(|view| view.name.to_ascii_lowercase());
    for view in views {
        out.push(table_element(view, Some(view.create_statement(with_internals))));
    }
}

/// Appends a keyspace and all of its types, tables, indexes and views.
pub fn describe_keyspace(
    schema: &Schema,
    keyspace: &Keyspace,
    with_internals: bool,
    out: &mut Vec<Element>,
) {
    out.push(keyspace_element(keyspace, true));
    for udt in types_in_dependency_order(keyspace) {
        out.push(type_element(keyspace, udt, true));
    }
    // The `cdc` option of their base table recreates the CDC tables, and views follow their base.
    for table in keyspace.tables.values().filter(|table| !table.is_derived()) {
        describe_table(schema, table, with_internals, out);
    }
}

/// Returns a CQL script that recreates all user keyspaces, including table ids.
pub fn script(schema: &Schema) -> String {
    let mut elements = Vec::new();
    for keyspace in schema.keyspaces().values().filter(|keyspace| !is_system(keyspace)) {
        describe_keyspace(schema, keyspace, true, &mut elements);
    }
    elements.into_iter().filter_map(|element| Some(element.statement? + "\n\n")).collect()
}
