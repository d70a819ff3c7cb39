//! The properties of a table that only `DESCRIBE` reports.

use cql_lite::ast::{ColumnConstraint, ColumnDefinition, Statement};
use cql_lite::wire::ErrorKind;

use crate::copy::CopyTable;
use crate::copy::error::CopyError;
use crate::error::ShellError;
use crate::schema::value_as_text;
use crate::session::Session;

#[derive(Default)]
pub(super) struct Definition {
    /// The columns that every imported row must have a value for.
    pub(super) not_null: Vec<String>,
    /// Whether the nodes choose the write times.
    pub(super) is_transactional: bool,
}

pub(super) fn describe(session: &mut Session, table: &CopyTable) -> Result<Definition, ShellError> {
    let name = table.qualified_name();
    let rows = match session.query_all(&format!("DESCRIBE TABLE {name}")) {
        // A server without `DESCRIBE` has no constraints, and neither has a view.
        Err(ShellError::Server(error))
            if matches!(error.kind, ErrorKind::Syntax | ErrorKind::Invalid) =>
        {
            return Ok(Definition::default());
        }
        result => result?,
    };
    // Further rows describe the table's indexes and views.
    let description = rows.first().and_then(|row| value_as_text(row.last()?.as_ref()?));
    let parse = |text: String| {
        let mut modes = text.split("transactional_mode = ").skip(1);
        let is_transactional = modes.any(|mode| !mode.starts_with("'off'"));
        Some(Definition { not_null: parse_not_null_columns(&text)?, is_transactional })
    };
    description.and_then(parse).ok_or_else(|| CopyError::UnknownConstraints(name).into())
}

/// Returns `None` if `description` has constraints, but is not a definition that can be parsed.
fn parse_not_null_columns(description: &str) -> Option<Vec<String>> {
    // Other servers may describe a table in syntax of their own.
    if !description.contains("NOT NULL") {
        return Some(Vec::new());
    }
    // Cassandra puts the definition of a compact table in a comment.
    let definition = &description[description.find("CREATE TABLE")?..];
    let Ok(Statement::CreateTable(create)) = cql_lite::parse(definition.trim_end_matches("*/"))
    else {
        return None;
    };
    let is_not_null = |column: &&ColumnDefinition| {
        column.not_null || column.constraints.contains(&ColumnConstraint::NotNull)
    };
    let columns = create.columns.iter().filter(is_not_null);
    Some(columns.map(|column| column.name.as_str().to_owned()).collect())
}
