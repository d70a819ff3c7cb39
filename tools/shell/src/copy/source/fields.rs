//! The names that a file may give its values.

use std::collections::HashMap;

use cql_lite::types::CqlType;

use crate::copy::error::{CopyUsageError, Suggestion};
use crate::copy::value::excerpt;

/// A column of the table, an input of an expression, or the write time or TTL of a column.
pub(in crate::copy) struct Field {
    pub(in crate::copy) name: String,
    pub(in crate::copy) ty: CqlType,
}

/// What a name, or a position in a record, stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::copy) enum Meaning {
    /// An index into [`Fields::all`].
    Field(usize),
    Skipped,
}

/// The fields of one import.
#[derive(Default)]
pub(in crate::copy) struct Fields {
    pub(in crate::copy) table: String,
    pub(in crate::copy) all: Vec<Field>,
    /// The meaning of each position in a file without a header.
    pub(in crate::copy) positional: Vec<Meaning>,
    /// Whether the command has listed the columns.
    pub(in crate::copy) is_listed: bool,
    /// The fields that every header has: the listed ones, or else those of the primary key.
    pub(in crate::copy) required: Vec<usize>,
    /// The fields of the primary key.
    pub(in crate::copy) keys: Vec<usize>,
    /// The fields from this index on hold write times and TTLs.
    pub(in crate::copy) first_time_field: usize,
    exact: HashMap<String, Meaning>,
    /// `None` if the folded form belongs to several names.
    folded: HashMap<String, Option<Meaning>>,
}

/// Removes what differs between `First Name`, `firstName` and `first_name`.
pub(in crate::copy) fn fold(name: &str) -> String {
    let is_separator = |character: char| character.is_whitespace() || "_-\"".contains(character);
    name.to_lowercase().replace(is_separator, "")
}

impl Fields {
    pub(in crate::copy) fn new(table: String, is_listed: bool) -> Fields {
        Fields { table, is_listed, ..Fields::default() }
    }

    /// Adds a field, and returns its index.
    pub(in crate::copy) fn add(&mut self, name: &str, ty: CqlType) -> usize {
        self.all.push(Field { name: name.to_owned(), ty });
        self.define(name, Meaning::Field(self.all.len() - 1));
        self.all.len() - 1
    }

    /// Gives `name` a meaning, unless it has one.
    pub(in crate::copy) fn define(&mut self, name: &str, meaning: Meaning) {
        if self.exact.contains_key(name) {
            return;
        }
        self.exact.insert(name.to_owned(), meaning);
        let folded = self.folded.entry(fold(name)).or_insert(Some(meaning));
        folded.take_if(|other| *other != meaning);
    }

    /// Returns the index of the field with exactly this name.
    pub(in crate::copy) fn index_of(&self, name: &str) -> Option<usize> {
        match self.exact.get(name)? {
            Meaning::Field(index) => Some(*index),
            Meaning::Skipped => None,
        }
    }

    /// Looks up a name from a file, whatever its letter case and separators.
    pub(in crate::copy) fn resolve(&self, name: &str) -> Option<Meaning> {
        let exact = [name, name.trim(), name.trim().trim_matches('"')];
        let exact = exact.into_iter().find_map(|name| self.exact.get(name).copied());
        exact.or_else(|| *self.folded.get(&fold(name))?)
    }

    /// Returns the error for a name that [`Self::resolve`] does not know.
    pub(in crate::copy) fn unknown(&self, name: &str) -> CopyUsageError {
        let column = excerpt(name);
        let suggestion = Suggestion::new(&column, self.all.iter().map(|field| field.name.as_str()));
        CopyUsageError::UnknownField { table: self.table.clone(), column, suggestion }
    }
}
