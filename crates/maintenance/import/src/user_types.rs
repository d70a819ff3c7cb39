//! Collects the user-defined types of a Cassandra keyspace.
//!
//! A `schema.cql` omits the types that its table uses only inside collections, and ScyllaDB's
//! omits all. They come from another table's script, else from the target keyspace, else from the
//! headers of the SSTables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::ast::Statement;
use cql_lite::types::names::{maybe_quote, maybe_quote_type};
use cql_lite::types::{CqlType, UdtType};
use helenus_schema::Schema;

use crate::definition::{self, Script};

#[derive(Default)]
pub(crate) struct UserTypes {
    /// The statements of the scripts, by type name.
    scripted: BTreeMap<String, Statement>,
    /// The version with the most fields of each type in a header.
    stored: BTreeMap<String, Arc<UdtType>>,
    /// The types of which another header has as many fields under other names. Headers do not
    /// record which of them is newer.
    renamed: BTreeSet<String>,
}

impl UserTypes {
    pub(crate) fn add_script(&mut self, script: &Script) {
        for (name, statement) in script.types() {
            self.scripted.entry(name.to_owned()).or_insert_with(|| statement.clone());
        }
    }

    /// Adds the user-defined types within a type that is in an SSTable's header.
    pub(crate) fn add_stored(&mut self, ty: &CqlType) {
        if let CqlType::Udt(udt) = ty {
            let known = self.stored.get(&udt.name);
            if known.is_none_or(|known| known.fields.len() < udt.fields.len()) {
                self.stored.insert(udt.name.clone(), with_frozen_fields(udt));
                self.renamed.remove(&udt.name);
            } else if known.is_some_and(|known| has_renamed_field(known, udt)) {
                self.renamed.insert(udt.name.clone());
            }
        }
        for child in ty.children() {
            self.add_stored(child);
        }
    }

    /// Returns a schema in which `keyspace` has these types and the `existing` ones, and the names
    /// of those that only a header defines.
    pub(crate) fn into_schema(
        mut self,
        keyspace: &str,
        existing: &[Arc<UdtType>],
    ) -> Result<(Schema, Vec<String>), String> {
        let mut statements = self.scripted;
        self.stored.retain(|name, _| {
            !statements.contains_key(name) && !existing.iter().any(|udt| udt.name == *name)
        });
        if let Some(name) = self.stored.keys().find(|name| self.renamed.contains(*name)) {
            return Err(format!(
                "type {keyspace}.{name} is in no schema.cql, and the SSTables disagree on the \
                 names of its fields: create the keyspace and the type first, as the source's \
                 DESCRIBE shows them"
            ));
        }
        for udt in existing.iter().chain(self.stored.values()) {
            if let Some(statement) = create_statement(udt) {
                statements.entry(udt.name.clone()).or_insert(statement);
            }
        }
        // Each round creates the types whose dependencies exist. A type that remains is reported by
        // the script that needs it.
        let mut schema = definition::empty_keyspace(keyspace)?;
        loop {
            let count = statements.len();
            for (name, statement) in std::mem::take(&mut statements) {
                match definition::plan_and_apply(&schema, keyspace, &statement) {
                    Ok((_, next)) => schema = next,
                    Err(_) => {
                        statements.insert(name, statement);
                    }
                }
            }
            if statements.len() == count {
                return Ok((schema, self.stored.into_keys().collect()));
            }
        }
    }
}

fn has_renamed_field(known: &UdtType, other: &UdtType) -> bool {
    let known_names = known.fields.iter().map(|(name, _)| name);
    let other_names = other.fields.iter().map(|(name, _)| name);
    known.fields.len() == other.fields.len() && known_names.ne(other_names)
}

/// A header does not mark the frozen fields of a frozen type. Freezing all of them is always valid.
fn with_frozen_fields(udt: &UdtType) -> Arc<UdtType> {
    let fields = udt.fields.iter().map(|(name, ty)| (name.clone(), ty.clone().frozen()));
    Arc::new(UdtType { fields: fields.collect(), ..udt.clone() })
}

/// Returns a statement that refers to other types by name, or `None` if a name is invalid.
fn create_statement(udt: &UdtType) -> Option<Statement> {
    let fields = udt.fields.iter().map(|(name, ty)| format!("{} {ty}", maybe_quote(name)));
    let fields = fields.collect::<Vec<_>>().join(", ");
    let text = format!("CREATE TYPE {} ({fields})", maybe_quote_type(&udt.name));
    cql_lite::parser::parse(&text).ok()
}
