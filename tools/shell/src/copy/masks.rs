//! Keeps an export from passing off the substitutes of masked columns as data.

use cql_lite::wire::ErrorKind;

use super::error::CopyUsageError;
use crate::error::ShellError;
use crate::schema::value_as_text;
use crate::session::Session;

/// Fails if the session's role gets substitutes from `select`, which reads `keyspace`.
pub(super) fn refuse_substitutes(
    session: &mut Session,
    keyspace: &str,
    select: &str,
    selected: &[(&str, &str)],
) -> Result<(), ShellError> {
    let masks = "SELECT table_name, column_name FROM system_schema.column_masks";
    let masks = query_pairs(session, &format!("{masks} WHERE keyspace_name = '{keyspace}'"))?;
    // A server without that table has no masks.
    let Some(masks) = masks.filter(|masks| !masks.is_empty()) else { return Ok(()) };
    let masked = match query_pairs(session, &format!("EXPLAIN {select}"))? {
        Some(plan) => {
            plan.into_iter().find(|(property, _)| property == "masked").map(|(_, names)| names)
        }
        // Cassandra cannot say whether its masks apply to the role.
        None if session.connect_options.username.is_some() => {
            let is_selected =
                |(table, column): &&(String, String)| selected.contains(&(table, column));
            let names = masks.iter().filter(is_selected).map(|(_, column)| column.as_str());
            Some(Vec::from_iter(names).join(", ")).filter(|names| !names.is_empty())
        }
        None => None,
    };
    masked.map_or(Ok(()), |names| Err(CopyUsageError::Masked(names).into()))
}

/// Returns the rows of two text columns, or `None` if the server does not know the statement.
fn query_pairs(
    session: &mut Session,
    text: &str,
) -> Result<Option<Vec<(String, String)>>, ShellError> {
    let rows = match session.query_all(text) {
        Err(ShellError::Server(error))
            if matches!(error.kind, ErrorKind::Syntax | ErrorKind::Invalid) =>
        {
            return Ok(None);
        }
        result => result?,
    };
    let pair = |row: &Vec<_>| match row.as_slice() {
        [Some(first), Some(second)] => value_as_text(first).zip(value_as_text(second)),
        _ => None,
    };
    Ok(Some(rows.iter().filter_map(pair).collect()))
}
