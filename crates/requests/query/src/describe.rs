//! Server-side DESCRIBE: returns the names, types and CREATE statements of schema objects.

use std::collections::BTreeMap;

use cql_lite::ast::{Describe, DescribeTarget, Identifier, QualifiedName};
use cql_lite::types::CqlType;
use cql_lite::types::serialization::CollectionBuilder;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ResponseWriter};

use helenus_request::error::{Error, Result};
use helenus_schema::describe::{
    Element, describe_keyspace, describe_table, index_element, is_system, keyspace_element,
    table_element, type_element,
};
use helenus_schema::{Keyspace, Schema};

use super::services::Services;
use crate::names::system_column_spec;
use crate::request::Request;

/// The cost of printing a column, in nanoseconds.
const COLUMN_COST: usize = 500;
/// The memory of a printed column and its copy in the response.
const COLUMN_BYTES: usize = 128;
/// The options of a table take as much text as this many columns.
const COLUMNS_PER_TABLE: usize = 32;

/// Charges for a DESCRIBE by the size of the keyspaces that it may print.
fn charge(request: &Request<'_>, describe: &Describe) -> Result<()> {
    let Request { schema, keyspace: current_keyspace, meter, .. } = *request;
    let only_keyspace = match &describe.target {
        DescribeTarget::Cluster | DescribeTarget::Keyspaces => return Ok(()),
        DescribeTarget::Table(name) => {
            name.keyspace.as_ref().map(|name| name.as_str()).or(current_keyspace)
        }
        _ => None,
    };
    for keyspace in schema.keyspaces().values() {
        if only_keyspace.is_some_and(|name| name != keyspace.name) {
            continue;
        }
        let columns = keyspace.column_count() + COLUMNS_PER_TABLE * keyspace.tables.size();
        // Types are ordered by comparing all pairs.
        let type_pairs = keyspace.types.size() * keyspace.types.size();
        meter.anticipate(COLUMN_COST * type_pairs)?;
        meter.charge(COLUMN_COST * columns)?;
        meter.allocate(COLUMN_BYTES * columns)?;
    }
    Ok(())
}

/// Writes the result of a DESCRIBE.
pub(super) fn execute(
    request: &Request<'_>,
    describe: &Describe,
    writer: &mut ResponseWriter<'_>,
) -> Result<()> {
    charge(request, describe)?;
    if describe.target == DescribeTarget::Cluster {
        return describe_cluster(request, writer);
    }
    let (elements, is_listing) = describe_elements(request, describe)?;
    let mut names = vec!["keyspace_name", "type", "name"];
    if !is_listing {
        names.push("create_statement");
    }
    let specs: Vec<ColumnSpec> =
        names.iter().map(|name| column_spec(name, CqlType::Text)).collect();
    writer.begin_rows(&EncodedColumns::new(&specs, writer.version()), false, None);
    for element in elements {
        writer.cell(Some(element.keyspace.as_bytes()));
        writer.cell(Some(element.kind.as_bytes()));
        writer.cell(Some(element.name.as_bytes()));
        if !is_listing {
            writer.cell(element.statement.as_deref().map(str::as_bytes));
        }
        writer.end_row();
    }
    writer.finish_rows(None);
    Ok(())
}

fn column_spec(name: &str, ty: CqlType) -> ColumnSpec {
    system_column_spec("describe", name, ty)
}

fn find_keyspace<'s>(schema: &'s Schema, name: &str) -> Result<&'s Keyspace> {
    match schema.keyspace(name) {
        Some(keyspace) => Ok(keyspace),
        None => Err(Error::invalid(format!("'{name}' not found in keyspaces"))),
    }
}

/// Finds the keyspace `name`, or else the current one.
fn resolve_keyspace<'s>(request: &Request<'s>, name: Option<&Identifier>) -> Result<&'s Keyspace> {
    match name.map(Identifier::as_str).or(request.keyspace) {
        Some(keyspace) => find_keyspace(request.schema, keyspace),
        None => Err(Error::invalid("No keyspace specified and no current keyspace")),
    }
}

/// Returns the described elements, and whether the result is a name-only listing.
fn describe_elements(request: &Request<'_>, describe: &Describe) -> Result<(Vec<Element>, bool)> {
    let Request { schema, keyspace: current_keyspace, .. } = *request;
    let mut out = Vec::new();
    let with_internals = describe.with_internals;
    let keyspaces_in_scope = || -> Result<Vec<&Keyspace>> {
        match current_keyspace {
            Some(name) => Ok(vec![find_keyspace(schema, name)?]),
            None => Ok(schema.keyspaces().values().map(AsRef::as_ref).collect()),
        }
    };
    let keyspace_of = |name: &QualifiedName| resolve_keyspace(request, name.keyspace.as_ref());
    match &describe.target {
        DescribeTarget::Keyspaces => {
            out.extend(schema.keyspaces().values().map(|ks| keyspace_element(ks, false)));
            return Ok((out, true));
        }
        DescribeTarget::Tables => {
            for keyspace in keyspaces_in_scope()? {
                let tables = keyspace.tables.values().filter(|table| !table.is_view());
                out.extend(tables.map(|table| table_element(table, None)));
            }
            return Ok((out, true));
        }
        DescribeTarget::Types => {
            for keyspace in keyspaces_in_scope()? {
                out.extend(keyspace.types.values().map(|udt| type_element(keyspace, udt, false)));
            }
            return Ok((out, true));
        }
        DescribeTarget::Functions | DescribeTarget::Aggregates => {
            keyspaces_in_scope()?;
            return Ok((out, true));
        }
        DescribeTarget::Schema { full } => {
            for keyspace in schema.keyspaces().values() {
                if *full || !is_system(keyspace) {
                    describe_keyspace(schema, keyspace, with_internals, &mut out);
                }
            }
        }
        DescribeTarget::Keyspace { only, name } => {
            let keyspace = resolve_keyspace(request, name.as_ref())?;
            if *only {
                out.push(keyspace_element(keyspace, true));
            } else {
                describe_keyspace(schema, keyspace, with_internals, &mut out);
            }
        }
        DescribeTarget::Table(name) => {
            let keyspace = keyspace_of(name)?;
            let name = name.name.as_str();
            let table = keyspace.tables.get(name).filter(|table| !table.is_view());
            let table = table.ok_or_else(|| {
                Error::invalid(format!("Table '{name}' not found in keyspace '{}'", keyspace.name))
            })?;
            describe_table(schema, table, with_internals, &mut out);
        }
        DescribeTarget::View(name) => {
            let keyspace = keyspace_of(name)?;
            let view = keyspace.tables.get(name.name.as_str()).filter(|table| table.is_view());
            let view = view.ok_or_else(|| not_found("Materialized view", name, keyspace))?;
            describe_table(schema, view, with_internals, &mut out);
        }
        DescribeTarget::Index(name) => {
            let keyspace = keyspace_of(name)?;
            let missing = || not_found("Table for existing index", name, keyspace);
            let (table, index) = keyspace.index(name.name.as_str()).ok_or_else(missing)?;
            out.push(index_element(table, index));
        }
        DescribeTarget::Type(name) => {
            let keyspace = keyspace_of(name)?;
            let udt = keyspace.types.get(name.name.as_str());
            let udt = udt.ok_or_else(|| not_found("User defined type", name, keyspace))?;
            out.push(type_element(keyspace, udt, true));
        }
        DescribeTarget::Any(name) => {
            describe_by_name(schema, current_keyspace, name, with_internals, &mut out)?
        }
        // Helenus does not support these kinds of objects.
        DescribeTarget::Function(name) => {
            return Err(not_found("User defined function", name, keyspace_of(name)?));
        }
        DescribeTarget::Aggregate(name) => {
            return Err(not_found("User defined aggregate", name, keyspace_of(name)?));
        }
        _ => return Err(Error::invalid("unsupported DESCRIBE target")),
    }
    Ok((out, false))
}

fn not_found(kind: &str, name: &QualifiedName, keyspace: &Keyspace) -> Error {
    Error::invalid(format!("{kind} '{}' not found in '{}'", name.name.as_str(), keyspace.name))
}

/// Handles `DESCRIBE name`, where the name may be a keyspace, a table, a view or an index.
fn describe_by_name(
    schema: &Schema,
    current_keyspace: Option<&str>,
    name: &QualifiedName,
    with_internals: bool,
    out: &mut Vec<Element>,
) -> Result<()> {
    let object_name = name.name.as_str();
    let keyspace = match &name.keyspace {
        Some(keyspace) => keyspace.as_str(),
        None => {
            if let Some(keyspace) = schema.keyspace(object_name) {
                describe_keyspace(schema, keyspace, with_internals, out);
                return Ok(());
            }
            current_keyspace.unwrap_or(object_name)
        }
    };
    let keyspace = find_keyspace(schema, keyspace)?;
    if let Some(table) = keyspace.tables.get(object_name) {
        describe_table(schema, table, with_internals, out);
        return Ok(());
    }
    let (table, index) = keyspace.index(object_name).ok_or_else(|| {
        Error::invalid(format!("'{object_name}' not found in keyspace '{}'", keyspace.name))
    })?;
    out.push(index_element(table, index));
    Ok(())
}

/// Handles `DESCRIBE CLUSTER`, using `system.local` and the ring.
fn describe_cluster(request: &Request<'_>, writer: &mut ResponseWriter<'_>) -> Result<()> {
    let Request { services, schema, keyspace: current_keyspace, .. } = *request;
    let table = schema
        .table("system", "local")
        .ok_or_else(|| Error::server("table system.local is missing"))?;
    let rows = services.virtual_tables.rows(schema, table, None)?;
    let local_row = rows.first();
    let value = |name: &str| -> Option<&[u8]> {
        let index = table.columns().position(|column| column.name == name)?;
        local_row?.get(index)?.as_deref()
    };
    let text = |name: &str| String::from_utf8_lossy(value(name).unwrap_or_default()).into_owned();
    let partitioner = text("partitioner");
    let short_name = partitioner.strip_prefix("org.apache.cassandra.dht.").unwrap_or(&partitioner);
    let mut specs = vec![
        column_spec("cluster", CqlType::Text),
        column_spec("partitioner", CqlType::Text),
        column_spec("snitch", CqlType::Text),
    ];
    let user_keyspace =
        current_keyspace.and_then(|name| schema.keyspace(name)).filter(|ks| !is_system(ks));
    if user_keyspace.is_some() {
        let nodes = Box::new(CqlType::List(Box::new(CqlType::Text)));
        specs.push(column_spec("range_ownership", CqlType::Map(Box::new(CqlType::Text), nodes)));
    }
    writer.begin_rows(&EncodedColumns::new(&specs, writer.version()), false, None);
    writer.cell(Some(text("cluster_name").as_bytes()));
    writer.cell(Some(short_name.as_bytes()));
    writer.cell(Some(b"SimpleSnitch"));
    if let Some(keyspace) = user_keyspace {
        writer.cell(Some(&range_ownership(services, keyspace)?));
    }
    writer.end_row();
    writer.finish_rows(None);
    Ok(())
}

/// Returns a serialized map from each range's end token to its replicas' addresses.
fn range_ownership(services: &Services, keyspace: &Keyspace) -> Result<Vec<u8>> {
    let state = services.metadata.state();
    let placement = services.locator.placement(&state, keyspace.id)?;
    // The keys are text, so they sort lexicographically.
    let end_tokens: BTreeMap<String, i64> =
        state.ring.ranges().map(|range| (range.end.to_string(), range.end)).collect();
    let mut ranges = CollectionBuilder::new();
    for (key, end) in end_tokens {
        let mut addresses = CollectionBuilder::new();
        for node in
            placement.replicas(end).natural.iter().filter_map(|index| placement.node(*index))
        {
            addresses.element(node.target.address.ip().to_string().as_bytes());
        }
        ranges.entry(key.as_bytes(), &addresses.finish());
    }
    Ok(ranges.finish())
}
