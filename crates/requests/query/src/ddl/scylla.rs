//! ScyllaDB's forms of `CREATE INDEX`, and the statements that alter its internal tables.

use std::collections::BTreeMap;

use cql_lite::ast::{CreateIndex, Statement, TableAlteration};
use cql_lite::types::names::maybe_quote;
use helenus_request::error::{Error, Result};
use helenus_schema::{Index, NativeProperties, Table, TableOptions};

use super::{DdlContext, DdlPlan, properties, resolve_keyspace};
use crate::names::table_name;

/// The options of `vector_index` that only trade recall for speed and memory.
const VECTOR_TUNING_OPTIONS: [&str; 6] = [
    "construction_beam_width",
    "maximum_node_connections",
    "oversampling",
    "quantization",
    "rescoring",
    "search_beam_width",
];

/// Checks that a local index names the partition key of `table`.
pub(super) fn check_local_index(table: &Table, statement: &CreateIndex) -> Result<()> {
    let key = table.partition_key.iter().map(|column| column.name.as_str());
    let named = statement.partition_key.iter().map(|name| name.as_str());
    if named.eq(key.clone()) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "A local index on {} must begin with its whole partition key, in order: ({})",
        table_name(table),
        key.map(maybe_quote).collect::<Vec<_>>().join(", ")
    )))
}

pub(super) fn is_vector_index(statement: &CreateIndex) -> bool {
    statement.class.as_ref().is_some_and(|class| class.eq_ignore_ascii_case("vector_index"))
}

/// Turns the options of a `vector_index` into those of a storage-attached index.
pub(super) fn translate_vector_index(
    options: &mut BTreeMap<String, String>,
    native: &mut NativeProperties,
) {
    options.insert(Index::CLASS_OPTION.to_owned(), "sai".to_owned());
    native.is_foreign = true;
    native.warnings.push("Using 'sai' in place of ScyllaDB's 'vector_index'".to_owned());
    for name in VECTOR_TUNING_OPTIONS {
        if options.remove(name).is_some() {
            let reason = "the parameters of a vector index are fixed";
            native.warnings.push(format!("Ignoring ScyllaDB's option {name}: {reason}"));
        }
    }
}

/// Plans a statement that sets the options of a table that only ScyllaDB would have created: the
/// change log of a table, or the view that stores an index. Returns `None` for any other.
pub(super) fn alter_internal_table(
    context: &DdlContext<'_>,
    statement: &Statement,
) -> Result<Option<DdlPlan>> {
    let (name, list) = match statement {
        Statement::AlterTable(alter)
            if let TableAlteration::Properties(list) = &alter.alteration =>
        {
            (&alter.table, list)
        }
        Statement::AlterView(alter) => (&alter.view, &alter.properties),
        _ => return Ok(None),
    };
    let keyspace = context.schema.keyspace(resolve_keyspace(name, context.keyspace)?);
    let name = name.name.as_str();
    let Some(keyspace) = keyspace.filter(|keyspace| !keyspace.tables.contains_key(name)) else {
        return Ok(None);
    };
    if name.strip_suffix("_index").is_some_and(|index| keyspace.index(index).is_some()) {
        let native = NativeProperties::of_index(properties(list)?)?;
        native.properties.check_names(&[])?;
        return Ok(Some(DdlPlan::no_op().with_foreign_options(native)));
    }
    // The table need not have `cdc`: ScyllaDB also creates a log for a vector index.
    let base = name.strip_suffix("_scylla_cdc_log");
    let Some(base) = base.filter(|base| keyspace.tables.contains_key(*base)) else {
        return Ok(None);
    };
    let mut native = NativeProperties::of_table(properties(list)?)?;
    TableOptions::new(&native.properties)?;
    native.warnings = vec![format!(
        "Ignoring the options of ScyllaDB's table {name}: the cdc option of {base} configures its \
         change log"
    )];
    Ok(Some(DdlPlan::no_op().with_foreign_options(native)))
}
