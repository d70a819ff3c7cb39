//! Reads the `schema.cql` of a snapshot with the node's DDL planner.
//!
//! The script creates the types, the table with all the columns that it has had, and its indexes.
//! It then drops columns with their original timestamps, and adds some of them again.
//! ScyllaDB omits the types, and gives each index a directory and a script of its own.

use std::collections::BTreeMap;

use cql_lite::ast::{QualifiedName, Statement, TableAlteration, TableOption};
use cql_lite::parser::parse_statements;
use helenus_platform::meter::Meter;
use helenus_query::ddl::{self, DdlContext, DdlPlan};
use helenus_request::guardrails::GuardrailConfig;
use helenus_schema::{Change, KeyspaceDefinition, KeyspaceKind, KeyspaceOptions, Schema, Table};

/// The statements of a `schema.cql`.
pub(crate) struct Script {
    pub(crate) keyspace: String,
    /// The table or view, or the table of the index.
    pub(crate) table: String,
    pub(crate) kind: ScriptKind,
    statements: Vec<Statement>,
}

/// What a script creates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScriptKind {
    Table,
    View,
    Index,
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

/// Returns the plan of `statement`, whose unqualified names belong to `keyspace`, and the schema
/// after it.
pub(crate) fn plan_and_apply(
    schema: &Schema,
    keyspace: &str,
    statement: &Statement,
) -> Result<(DdlPlan, Schema), String> {
    let context = DdlContext {
        schema,
        keyspace: Some(keyspace),
        now: 0,
        uuid: [0; 16],
        datacenters: &BTreeMap::new(),
        is_single_copy: false,
        limits: &GuardrailConfig::default(),
        dialect: Default::default(),
        meter: &Meter::unlimited(),
    };
    let plan = ddl::plan(&context, statement).map_err(|error| error.message)?;
    if plan.requires_encryption {
        return Err("an import cannot check that the cluster encrypts its files, which \
                    scylla_encryption_options asks for"
            .to_owned());
    }
    let next = schema.apply_all(&plan.changes, schema.epoch + 1);
    Ok((plan, next.map_err(|error| error.to_string())?))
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
        // The parser's message quotes the text, which may be a hard link to a secret.
        let statements = parse_statements(&text).map_err(|error| {
            format!("it has a syntax error at line {}, column {}", error.line, error.column + 1)
        })?;
        let mut statements: Vec<_> =
            statements.into_iter().map(|parsed| parsed.statement).collect();
        let created = statements.iter().find_map(|statement| match statement {
            Statement::CreateTable(create) => Some((&create.table, ScriptKind::Table)),
            Statement::CreateView(create) => Some((&create.view, ScriptKind::View)),
            Statement::CreateIndex(create) => Some((&create.table, ScriptKind::Index)),
            _ => None,
        });
        let Some((QualifiedName { keyspace: Some(keyspace), name }, kind)) = created else {
            return Err("it has no CREATE TABLE statement with a keyspace".to_owned());
        };
        let keyspace = keyspace.name.clone();
        let table = name.name.clone();
        // The output of `DESCRIBE TABLE` may replace the file. It includes the views. A script for
        // ScyllaDB's tools may create the keyspace, whose replication the import does not use.
        statements.retain(|statement| {
            !matches!(statement, Statement::CreateView(_) | Statement::CreateKeyspace(_))
        });
        declare_added_columns(&mut statements);
        Ok(Script { keyspace, table, kind, statements })
    }

    /// Appends the statement of an index's script, unless it has an index of that name.
    pub(crate) fn add_index(&mut self, index: Script) {
        for statement in index.statements {
            let Some(name) = created_index(&statement) else { continue };
            if !self.statements.iter().any(|other| created_index(other) == Some(name)) {
                self.statements.push(statement);
            }
        }
    }

    /// Returns whether the script has the table's id, and so also has its dropped columns.
    pub(crate) fn has_internals(&self) -> bool {
        self.has_option("id")
    }

    /// Returns whether the source printed the script. Unlike a person, it lists every option.
    pub(crate) fn is_generated(&self) -> bool {
        let options = ["bloom_filter_fp_chance", "caching", "speculative_retry"];
        options.into_iter().all(|name| self.has_option(name))
    }

    fn has_option(&self, name: &str) -> bool {
        let has_name = |option: &TableOption| match option {
            TableOption::Property(property) => property.name.as_str() == name,
            _ => false,
        };
        self.statements.iter().any(|statement| match statement {
            Statement::CreateTable(create) => create.options.iter().any(has_name),
            _ => false,
        })
    }

    /// Omits the options and indexes, which do not affect how the SSTables are read.
    pub(crate) fn columns_only(mut self) -> Script {
        self.statements.retain(|statement| match statement {
            Statement::CreateIndex(_) => false,
            // ScyllaDB describes the options of a table's CDC log in this way.
            Statement::AlterTable(alter) => alter.table.name.as_str() == self.table,
            _ => true,
        });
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
            match plan_and_apply(&schema, keyspace, statement) {
                Ok((plan, next)) => {
                    // Every table of Cassandra 3 has obsolete options, which deserve no warning.
                    if plan.has_foreign_option {
                        for warning in plan.warnings {
                            warnings.push(format!("{keyspace}.{table}: {warning}"));
                        }
                    }
                    schema = next;
                }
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

/// Declares each column that is dropped and added again with its final type and kind. ScyllaDB lets
/// the type change, and does not record that a dropped column was static.
fn declare_added_columns(statements: &mut [Statement]) {
    let mut added = BTreeMap::new();
    for statement in statements.iter() {
        if let Statement::AlterTable(alter) = statement
            && let TableAlteration::Add { columns, .. } = &alter.alteration
        {
            added.extend(columns.iter().map(|column| (column.name.name.clone(), column.clone())));
        }
    }
    for statement in statements {
        let Statement::CreateTable(create) = statement else { continue };
        for column in &mut create.columns {
            if let Some(last) = added.remove(&column.name.name) {
                column.type_name = last.type_name;
                column.is_static = last.is_static;
            }
        }
    }
}

/// Returns the name of the index that `statement` creates, which is empty if it gives none.
fn created_index(statement: &Statement) -> Option<&str> {
    let Statement::CreateIndex(create) = statement else { return None };
    Some(create.name.as_ref().map_or("", |name| name.as_str()))
}

fn created_type(statement: &Statement) -> Option<&str> {
    let Statement::CreateType(create) = statement else { return None };
    Some(create.name.name.as_str())
}
