//! The backslash commands that users of psql know. Most abbreviate a statement or shell command.

use cql_lite::ast::Statement;
use cql_lite::types::names::maybe_quote;
use helenus_schema::system::is_system_keyspace;

use super::command::Expand;
use super::error::{ShellError, UsageError};
use super::print::table::Page;
use super::schema::Keyspace;
use super::session::{Session, Settings};

/// The commands, which are case-sensitive.
pub(super) const COMMANDS: [&str; 17] = [
    r"\?", r"\c", r"\d", r"\d+", r"\dT", r"\di", r"\dm", r"\dn", r"\dt", r"\du", r"\dv", r"\h",
    r"\i", r"\l", r"\q", r"\timing", r"\x",
];

/// The meaning of a backslash command.
pub(super) enum Expansion {
    /// A statement or shell command.
    Statement(String),
    /// A list of objects, and the keyspace if the command names one.
    List(ObjectKind, Option<String>),
}

/// The schema objects that a command can list.
#[derive(Clone, Copy)]
pub(super) enum ObjectKind {
    Table,
    View,
    Index,
    Type,
}

impl ObjectKind {
    fn heading(self) -> &'static str {
        match self {
            ObjectKind::Table => "table",
            ObjectKind::View => "view",
            ObjectKind::Index => "index",
            ObjectKind::Type => "type",
        }
    }

    fn names(self, keyspace: &Keyspace) -> Vec<&String> {
        match self {
            ObjectKind::Table => {
                keyspace.tables.keys().filter(|name| !keyspace.views.contains(*name)).collect()
            }
            ObjectKind::View => keyspace.views.iter().collect(),
            ObjectKind::Index => keyspace.indexes.iter().collect(),
            ObjectKind::Type => keyspace.types.iter().collect(),
        }
    }
}

/// Translates `text`, or returns `None` if it does not start with a backslash.
pub(super) fn expand(text: &str, settings: &Settings) -> Result<Option<Expansion>, UsageError> {
    if !text.starts_with('\\') {
        return Ok(None);
    }
    let (command, argument) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let argument = argument.trim();
    let usage =
        || UsageError::Syntax { command: command.to_owned(), syntax: r"\? shows its arguments" };
    let list = |kind| match cql_lite::parse(&format!("USE {argument}")) {
        _ if argument.is_empty() => Ok(Some(Expansion::List(kind, None))),
        Ok(Statement::Use(name)) => Ok(Some(Expansion::List(kind, Some(name.as_str().to_owned())))),
        _ => Err(usage()),
    };
    let opposite = |is_on| if is_on { "OFF" } else { "ON" };
    let statement = match (command, argument) {
        (r"\d" | r"\d+", "") | (r"\dt", _) => return list(ObjectKind::Table),
        (r"\dv" | r"\dm", _) => return list(ObjectKind::View),
        (r"\di", _) => return list(ObjectKind::Index),
        (r"\dT", _) => return list(ObjectKind::Type),
        (r"\d", name) => format!("DESCRIBE {name}"),
        (r"\d+", name) => format!("DESCRIBE {name} WITH INTERNALS"),
        (r"\l" | r"\dn", "") => "DESCRIBE KEYSPACES".to_owned(),
        (r"\du", "") => "LIST ROLES".to_owned(),
        (r"\c", "") => "SHOW HOST".to_owned(),
        (r"\c", keyspace) => format!("USE {keyspace}"),
        (r"\i", file) => format!("SOURCE {file}"),
        (r"\x", "") if settings.expand == Expand::On => "EXPAND AUTO".to_owned(),
        (r"\x", "") => "EXPAND ON".to_owned(),
        (r"\x", mode) => format!("EXPAND {mode}"),
        (r"\timing", "") => format!("TIMING {}", opposite(settings.timing)),
        (r"\timing", mode) => format!("TIMING {mode}"),
        (r"\h", topic) => format!("HELP {topic}"),
        (r"\?", "") => "HELP BACKSLASH".to_owned(),
        (r"\q", "") => "EXIT".to_owned(),
        _ if COMMANDS.contains(&command) => return Err(usage()),
        _ => return Err(UsageError::UnknownBackslashCommand(command.to_owned())),
    };
    Ok(Some(Expansion::Statement(statement)))
}

/// Prints the objects of `keyspace`, or else of the current keyspace, or else of all user keyspaces.
pub(super) fn list(
    session: &mut Session,
    kind: ObjectKind,
    keyspace: Option<String>,
) -> Result<(), ShellError> {
    // Another client may have changed the schema since it was cached.
    session.invalidate_schema();
    let schema = session.schema()?;
    let selected = keyspace.or_else(|| session.keyspace.clone());
    if let Some(name) = &selected
        && !schema.keyspaces.contains_key(name)
    {
        return Err(UsageError::UnknownKeyspace(name.clone()).into());
    }
    let mut page =
        Page { names: vec!["keyspace".to_owned(), kind.heading().to_owned()], rows: Vec::new() };
    for (name, keyspace) in &schema.keyspaces {
        let is_listed =
            selected.as_ref().map_or(!is_system_keyspace(name), |selected| selected == name);
        if is_listed {
            for object in kind.names(keyspace) {
                page.rows.push(vec![maybe_quote(name), maybe_quote(object)]);
            }
        }
    }
    session.sink.write_result(&format!("\n{}\n({} rows)\n", page.table(true), page.rows.len()))
}
