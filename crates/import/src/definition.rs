//! Reads the `schema.cql` of a Cassandra snapshot with the node's DDL planner.
//!
//! The script creates the types, the table with all the columns that it has had, and its indexes.
//! It then drops columns with their original timestamps, and adds some of them again.

use std::collections::BTreeMap;

use cql_lite::ast::{QualifiedName, Statement, TableOption};
use cql_lite::parser::parse_statements;
use helenus_platform::meter::Meter;
use helenus_query::config::GuardrailConfig;
use helenus_query::ddl::{self, DdlContext};
use helenus_schema::{Change, KeyspaceDefinition, KeyspaceKind, KeyspaceOptions, Schema, Table};

/// The statements of a `schema.cql`.
pub(crate) struct Script {
    pub(crate) keyspace: String,
    pub(crate) table: String,
    pub(crate) is_view: bool,
    statements: Vec<Statement>,
}

/// Returns the table that the text of a `schema.cql` defines, without its options and indexes.
///
/// # Errors
///
/// Fails with the reason if the script is invalid or uses an unsupported feature.
pub fn parse_table(text: &str) -> Result<Table, String> {
    let script = Script::parse(text)?.columns_only();
    script.table(&empty_keyspace(&script.keyspace)?, &mut Vec::new())
}

/// Returns a schema with nothing but the keyspace `name`.
pub(crate) fn empty_keyspace(name: &str) -> Result<Schema, String> {
    let empty = Schema::new();
    let keyspace = Change::PutKeyspace(KeyspaceDefinition {
        id: empty.next_keyspace_id(),
        name: name.to_owned(),
        kind: KeyspaceKind::User,
        options: placeholder_options(),
    });
    empty.apply(&keyspace).map_err(|error| error.to_string())
}

/// Returns the schema after `statement`, whose unqualified names belong to `keyspace`.
pub(crate) fn apply(
    schema: &Schema,
    keyspace: &str,
    statement: &Statement,
) -> Result<Schema, String> {
    let context = DdlContext {
        keyspace: Some(keyspace),
        now: 0,
        uuid: [0; 16],
        datacenters: &BTreeMap::new(),
        is_single_copy: false,
        limits: &GuardrailConfig::default(),
        meter: &Meter::unlimited(),
    };
    let plan = ddl::plan(schema, &context, statement).map_err(|error| error.message)?;
    schema.apply_all(&plan.changes, schema.epoch + 1).map_err(|error| error.to_string())
}

/// Returns the options of a keyspace that only holds definitions and is never created.
pub(crate) fn placeholder_options() -> KeyspaceOptions {
    let options =
        [("class", "org.apache.cassandra.locator.SimpleStrategy"), ("replication_factor", "1")];
    let replication = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    KeyspaceOptions::new(replication, true)
}

impl Script {
    pub(crate) fn parse(text: &str) -> Result<Script, String> {
        let text = ddl::executable_description(text);
        let statements = parse_statements(&text).map_err(|error| error.to_string())?;
        let statements: Vec<_> = statements.into_iter().map(|parsed| parsed.statement).collect();
        let created = statements.iter().find_map(|statement| match statement {
            Statement::CreateTable(create) => Some((&create.table, false)),
            Statement::CreateView(create) => Some((&create.view, true)),
            _ => None,
        });
        let Some((QualifiedName { keyspace: Some(keyspace), name }, is_view)) = created else {
            return Err("it has no CREATE TABLE statement with a keyspace".to_owned());
        };
        let keyspace = keyspace.name.clone();
        let table = name.name.clone();
        Ok(Script { keyspace, table, is_view, statements })
    }

    /// Omits the options and indexes, which do not affect how the SSTables are read.
    pub(crate) fn columns_only(mut self) -> Script {
        self.statements.retain(|statement| !matches!(statement, Statement::CreateIndex(_)));
        for statement in &mut self.statements {
            if let Statement::CreateTable(create) = statement {
                create.options.retain(|option| !matches!(option, TableOption::Property(_)));
            }
        }
        self
    }

    /// Returns the statements that create types, with the names of the types.
    pub(crate) fn types(&self) -> impl Iterator<Item = (&str, &Statement)> {
        self.statements.iter().filter_map(|statement| Some((created_type(statement)?, statement)))
    }

    /// Runs the script in `base`, which has its keyspace and may have its types. Unsupported indexes
    /// are skipped with a warning.
    pub(crate) fn table(&self, base: &Schema, warnings: &mut Vec<String>) -> Result<Table, String> {
        let Script { keyspace, table, .. } = self;
        let mut schema = base.clone();
        for statement in &self.statements {
            if created_type(statement)
                .is_some_and(|name| schema.user_type(keyspace, name).is_some())
            {
                continue;
            }
            match apply(&schema, keyspace, statement) {
                Ok(next) => schema = next,
                Err(reason) if matches!(statement, Statement::CreateIndex(_)) => {
                    warnings.push(format!("skipped an index of {keyspace}.{table}: {reason}"));
                }
                Err(reason) => return Err(reason),
            }
        }
        let table = schema.table(keyspace, table).ok_or("it drops its table")?;
        Ok(Table::clone(table))
    }
}

fn created_type(statement: &Statement) -> Option<&str> {
    match statement {
        Statement::CreateType(create) => Some(create.name.name.as_str()),
        _ => None,
    }
}
