//! Finds the unknown name that an error reports, and the known name that was probably meant.

use std::collections::BTreeSet;

use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{ErrorBody, ErrorKind};
use helenus_schema::{Schema, TableOptions};

use crate::builtins::{FUNCTIONS, TYPES};
use crate::span::Span;
use crate::spelling::{CANDIDATES_MAX, correct};

/// The names of some schema objects.
pub type Names<'a> = Box<dyn Iterator<Item = &'a str> + 'a>;

/// The names in a schema: a node's own, or a client's copy of `system_schema`.
pub trait Catalog {
    /// Returns whether the keyspace exists.
    fn has_keyspace(&self, keyspace: &str) -> bool;
    /// Returns whether `name` is a materialized view.
    fn is_view(&self, keyspace: &str, name: &str) -> bool;
    /// Lists the keyspaces.
    fn keyspace_names(&self) -> Names<'_>;
    /// Lists the tables and views of a keyspace.
    fn table_names(&self, keyspace: &str) -> Names<'_>;
    /// Lists the user-defined types of a keyspace.
    fn type_names(&self, keyspace: &str) -> Names<'_>;
    /// Lists the columns of a table, if it exists.
    fn column_names(&self, keyspace: &str, table: &str) -> Option<Names<'_>>;
}

impl Catalog for Schema {
    fn has_keyspace(&self, keyspace: &str) -> bool {
        self.keyspace(keyspace).is_some()
    }

    fn is_view(&self, keyspace: &str, name: &str) -> bool {
        self.table(keyspace, name).is_some_and(|table| table.is_view())
    }

    fn keyspace_names(&self) -> Names<'_> {
        Box::new(self.keyspaces().keys().map(String::as_str))
    }

    fn table_names(&self, keyspace: &str) -> Names<'_> {
        let keyspace = self.keyspace(keyspace).into_iter();
        Box::new(keyspace.flat_map(|keyspace| keyspace.tables.keys()).map(String::as_str))
    }

    fn type_names(&self, keyspace: &str) -> Names<'_> {
        let keyspace = self.keyspace(keyspace).into_iter();
        Box::new(keyspace.flat_map(|keyspace| keyspace.types.keys()).map(String::as_str))
    }

    fn column_names(&self, keyspace: &str, table: &str) -> Option<Names<'_>> {
        let table = self.table(keyspace, table)?;
        let columns = table.columns().filter(move |column| !table.is_hidden(column));
        Some(Box::new(columns.map(|column| column.name.as_str())))
    }
}

/// The subject of an error message: an unknown name, or a constant of the wrong type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameKind {
    Column,
    Table,
    Keyspace,
    Type,
    Function,
    Option,
    Constant,
}

/// The keywords that DESCRIBE accepts in place of a name.
const DESCRIBE_KEYWORDS: [&str; 7] =
    ["AGGREGATES", "CLUSTER", "FUNCTIONS", "KEYSPACES", "SCHEMA", "TABLES", "TYPES"];

/// Server messages that mention a name, as `(prefix, suffix, kind)`.
const MESSAGE_PATTERNS: [(&str, &str, NameKind); 20] = [
    ("Undefined column name ", " in table", NameKind::Column),
    ("Undefined column name ", "", NameKind::Column),
    ("Unknown column '", "'", NameKind::Column),
    ("Column with name '", "'", NameKind::Column),
    ("Unknown identifier ", "", NameKind::Column),
    ("table ", " does not exist", NameKind::Table),
    ("unconfigured table ", "", NameKind::Table),
    ("Table '", "' doesn't exist", NameKind::Table),
    ("Table '", "' not found", NameKind::Table),
    ("Base table '", "' doesn't exist", NameKind::Table),
    ("'", "' not found in keyspace ", NameKind::Table),
    ("keyspace ", " does not exist", NameKind::Keyspace),
    ("Keyspace '", "' do", NameKind::Keyspace),
    ("Keyspace ", " does not exist", NameKind::Keyspace),
    ("'", "' not found in keyspaces", NameKind::Keyspace),
    ("Unknown type ", "", NameKind::Type),
    ("Type '", "' doesn't exist", NameKind::Type),
    ("Unknown function '", "'", NameKind::Function),
    ("Unknown property '", "'", NameKind::Option),
    ("constant (", ") for", NameKind::Constant),
];

/// Extracts the offending name from an error message, without its keyspace.
pub(crate) fn extract_name(error: &ErrorBody) -> Option<(&str, NameKind)> {
    let message = &error.message;
    for (prefix, suffix, name_kind) in MESSAGE_PATTERNS {
        // Other syntax errors quote the statement, which may contain any text.
        if error.kind == ErrorKind::Syntax && !message.starts_with(prefix) {
            continue;
        }
        let Some(index) = message.find(prefix) else { continue };
        // The prefix must start at a word boundary.
        let preceding = message.get(..index).and_then(|text| text.chars().next_back());
        if preceding.is_some_and(char::is_alphanumeric) {
            continue;
        }
        let rest = message.get(index + prefix.len()..)?;
        let end = if suffix.is_empty() {
            Some(rest.find([' ', ',', ';']).unwrap_or(rest.len()))
        } else {
            rest.find(suffix)
        };
        let Some(name) = end.and_then(|end| rest.get(..end)) else { continue };
        if !name.is_empty() && !name.contains(' ') {
            return Some((name.rsplit('.').next()?.trim_matches('"'), name_kind));
        }
    }
    None
}

/// The part of the schema that a statement refers to.
pub(crate) struct Scope<'a> {
    catalog: &'a dyn Catalog,
    /// Empty if neither the statement nor the session names a keyspace.
    keyspace: String,
    /// The identifiers and keywords of the statement.
    words: BTreeSet<String>,
    is_describe: bool,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(statement: &str, catalog: &'a dyn Catalog, current: Option<&str>) -> Self {
        let mut lexer = Lexer::new(statement);
        let mut words: Vec<String> = Vec::new();
        let mut qualifier = None;
        let mut follows_word = false;
        while let Ok(token) = lexer.next_token() {
            let source = token.source(statement);
            if follows_word && source == "." && qualifier.is_none() {
                qualifier = words.last().filter(|word| catalog.has_keyspace(word)).cloned();
            }
            follows_word = true;
            match token.kind {
                TokenKind::End => break,
                TokenKind::QuotedName => words.push(token.text(statement)),
                TokenKind::Identifier | TokenKind::Keyword(_) => {
                    words.push(source.to_ascii_lowercase())
                }
                _ => follows_word = false,
            }
        }
        Scope {
            catalog,
            keyspace: qualifier.unwrap_or_else(|| current.unwrap_or_default().to_owned()),
            is_describe: words.first().is_some_and(|word| word.starts_with("desc")),
            words: words.into_iter().collect(),
        }
    }

    /// Lists the columns of the tables that the statement mentions.
    pub(crate) fn columns(&self) -> impl Iterator<Item = &str> {
        let tables =
            self.words.iter().filter_map(|word| self.catalog.column_names(&self.keyspace, word));
        tables.flatten().take(CANDIDATES_MAX)
    }

    /// Returns what to write in place of the unknown `name`.
    pub(crate) fn suggest(&self, name: &str, kind: NameKind) -> Option<String> {
        let catalog = self.catalog;
        if self.is_describe {
            if kind == NameKind::Table && catalog.is_view(&self.keyspace, name) {
                return Some("DESCRIBE MATERIALIZED VIEW".to_owned());
            }
            if let Some(word) = correct(&name.to_ascii_uppercase(), DESCRIBE_KEYWORDS.into_iter()) {
                return Some(word.to_owned());
            }
        }
        match kind {
            NameKind::Keyspace => correct(name, catalog.keyspace_names()).map(maybe_quote),
            NameKind::Table => self.suggest_table(name),
            NameKind::Column => correct(name, self.columns()).map(maybe_quote),
            NameKind::Type => {
                let found =
                    correct(name, TYPES.into_iter().chain(catalog.type_names(&self.keyspace)))?;
                Some(if TYPES.contains(&found) { found.to_owned() } else { maybe_quote(found) })
            }
            NameKind::Function => correct(name, FUNCTIONS.into_iter()).map(str::to_owned),
            NameKind::Option => correct(name, TableOptions::NAMES.into_iter()).map(str::to_owned),
            NameKind::Constant => None,
        }
    }

    /// Finds a table with a similar name, or one with the same name in another keyspace.
    fn suggest_table(&self, name: &str) -> Option<String> {
        if let Some(table) = correct(name, self.catalog.table_names(&self.keyspace)) {
            return Some(maybe_quote(table));
        }
        let mut keyspaces = self.catalog.keyspace_names().take(CANDIDATES_MAX);
        let owner = keyspaces.find(|owner| self.catalog.column_names(owner, name).is_some())?;
        Some(format!("{}.{}", maybe_quote(owner), maybe_quote(name)))
    }
}

pub(crate) fn find_name(statement: &str, name: &str) -> Option<Span> {
    let mut lexer = Lexer::new(statement);
    while let Ok(token) = lexer.next_token() {
        let is_match = match token.kind {
            TokenKind::End => return None,
            TokenKind::QuotedName | TokenKind::String => token.text(statement) == name,
            _ => token.source(statement).eq_ignore_ascii_case(name),
        };
        if is_match {
            return Some(Span { start: token.start, end: token.end });
        }
    }
    None
}
