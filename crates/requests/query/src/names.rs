//! The names of schema objects, as messages print them.

use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::ColumnSpec;
use helenus_schema::{Column, Table};

/// Returns the qualified name of `table`, quoted as necessary.
pub(crate) fn table_name(table: &Table) -> String {
    format!("{}.{}", maybe_quote(&table.keyspace), maybe_quote(&table.name))
}

/// Returns the unquoted names of `columns`, separated by commas.
pub(crate) fn column_names<'c>(columns: impl IntoIterator<Item = &'c Column>) -> String {
    let names: Vec<&str> = columns.into_iter().map(|column| column.name.as_str()).collect();
    names.join(", ")
}

/// Returns the metadata of a result column of `table`.
pub(crate) fn column_spec(table: &Table, name: &str, ty: CqlType) -> ColumnSpec {
    let keyspace = table.keyspace.clone();
    let table = table.name.clone();
    ColumnSpec { keyspace, table, name: name.to_owned(), ty }
}

/// Returns the metadata of a column of a result that comes from no table, but from `statement`.
pub(crate) fn system_column_spec(statement: &str, name: &str, ty: CqlType) -> ColumnSpec {
    let keyspace = "system".to_owned();
    ColumnSpec { keyspace, table: statement.to_owned(), name: name.to_owned(), ty }
}

/// Describes the values of a type that contains durations. Those of `duration` itself are `plain`.
pub(crate) fn duration_subject(ty: &CqlType, plain: &'static str) -> &'static str {
    match ty.unfrozen() {
        CqlType::Duration => plain,
        CqlType::Tuple(_) => "tuples containing durations",
        CqlType::Udt(_) => "UDTs containing durations",
        _ => "collections containing durations",
    }
}
