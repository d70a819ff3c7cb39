//! Lists a cluster's keyspaces and their objects, and sets apart those that the server maintains.
//!
//! Nothing depends on `release_version`, which is 3.0.8 in every release of ScyllaDB. Only
//! [`SYSTEM_KEYSPACES`] and the views behind indexes are left out without a message.

use std::collections::BTreeSet;

use cql_lite::ast::Statement;
use cql_lite::parser::parse_statements;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::ErrorKind;
use helenus_query::ddl;

use super::session::Session;
use super::{MigrateError, Result};

pub(super) const VIEW_KIND: &str = "materialized_view";
const SYSTEM_KEYSPACES: [&str; 7] = [
    "system",
    "system_accord",
    "system_auth",
    "system_cluster_metadata",
    "system_distributed",
    "system_schema",
    "system_traces",
];
/// Cassandra lets a user create keyspaces with these names.
pub(super) const SCYLLA_KEYSPACES: [&str; 3] =
    ["system_auth_v2", "system_distributed_everywhere", "system_replicated_keys"];

/// A row of `DESCRIBE KEYSPACE`.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) statement: String,
}

impl Object {
    /// Returns the name in messages.
    pub(super) fn label(&self, keyspace: &str) -> String {
        match self.kind.as_str() {
            "keyspace" => format!("keyspace {keyspace}"),
            kind => format!("{} {keyspace}.{}", kind.replace('_', " "), self.name),
        }
    }

    /// Returns whether the object belongs to the table that precedes it.
    pub(super) fn follows_table(&self) -> bool {
        self.kind == "index" || self.kind == VIEW_KIND
    }

    /// Returns `None` if the row creates nothing: ScyllaDB describes its internal tables in a
    /// comment, or with an `ALTER TABLE`.
    fn from_row([_, mut kind, name, mut statement]: [String; 4]) -> Option<Object> {
        let unquoted = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let mut name = unquoted.unwrap_or(&name).to_owned();
        if kind == "view" {
            kind = VIEW_KIND.to_owned();
        }
        if kind == "table" {
            statement = ddl::executable_description(&statement);
        }
        // The planner reports syntax errors.
        if let Ok(script) = parse_statements(&statement) {
            match &script.first()?.statement {
                Statement::AlterTable(_) => return None,
                // The row may have the name of the index's view.
                Statement::CreateIndex(index) => {
                    name = index.name.as_ref().map_or(name, |declared| declared.name.clone());
                }
                _ => {}
            }
        }
        Some(Object { kind, name, statement })
    }
}

/// Returns the objects of `keyspace` in dependency order.
pub(super) async fn describe(session: &Session, keyspace: &str) -> Result<Vec<Object>> {
    match session.query_text(&format!("DESCRIBE KEYSPACE {}", maybe_quote(keyspace))).await {
        Ok(rows) => Ok(rows.into_iter().filter_map(Object::from_row).collect()),
        Err(error) if error.rejection() == Some(&ErrorKind::Syntax) => {
            Err(MigrateError::NoDescribe(Box::new(error)))
        }
        Err(error) => Err(error),
    }
}

pub(super) async fn user_keyspaces(session: &Session) -> Result<BTreeSet<String>> {
    let rows = session.query_text::<1>("SELECT keyspace_name FROM system_schema.keyspaces").await?;
    Ok(rows.into_iter().flatten().filter(|name| !SYSTEM_KEYSPACES.contains(&&**name)).collect())
}

/// The contents of one keyspace of the source.
pub(super) struct Catalog {
    /// The user's objects, in dependency order.
    pub(super) objects: Vec<Object>,
    /// The names of ScyllaDB's own tables, and what they hold.
    pub(super) internal: Vec<(String, &'static str)>,
    /// The other tables and views that exist, but that `DESCRIBE` does not create.
    pub(super) undescribed: Vec<String>,
    /// The table and the name of each trigger.
    pub(super) triggers: Vec<[String; 2]>,
}

impl Catalog {
    /// Reads `keyspace`. ScyllaDB's audit log counts as the user's if `names` selects it.
    pub(super) async fn load(source: &Session, keyspace: &str, names: &[String]) -> Result<Self> {
        let mut objects = describe(source, keyspace).await?;
        let literal = keyspace.replace('\'', "''");
        let select = |columns: &str, table: &str| {
            format!("SELECT {columns} FROM system_schema.{table} WHERE keyspace_name = '{literal}'")
        };
        let mut internal = Vec::new();
        let mut undescribed = Vec::new();
        for [name] in source.query_text(&select("table_name", "tables")).await? {
            let is_table = |object: &Object| object.kind == "table" && object.name == name;
            let statement = objects.iter().find(|o| is_table(o)).map(|o| o.statement.as_str());
            let is_audit_log = keyspace == "audit"
                && name == "audit_log"
                && statement.is_some_and(|text| text.contains("((date, node), event_time)"));
            let is_cdc_log = name.ends_with("_scylla_cdc_log")
                && statement.is_none_or(|text| text.contains("\"cdc$stream_id\""));
            let contents = if is_cdc_log {
                "ScyllaDB's CDC log; let its consumers catch up before the cutover"
            } else if name.ends_with("$paxos") {
                "ScyllaDB's Paxos state"
            } else if is_audit_log && names.is_empty() {
                "ScyllaDB's audit log; name it to copy it"
            } else {
                if statement.is_none() {
                    undescribed.push(name);
                }
                continue;
            };
            objects.retain(|object| !is_table(object));
            internal.push((name, contents));
        }
        let has = |kind: &str, name: &str| objects.iter().any(|o| o.kind == kind && o.name == name);
        for [name] in source.query_text(&select("view_name", "views")).await? {
            let backs_index = name.strip_suffix("_index").is_some_and(|index| has("index", index));
            if !has(VIEW_KIND, &name) && !backs_index {
                undescribed.push(name);
            }
        }
        let query = select("table_name, trigger_name", "triggers");
        let triggers = match source.query_text(&query).await {
            // A server without triggers need not have their table.
            Err(error) if error.rejection() == Some(&ErrorKind::Invalid) => Vec::new(),
            result => result?,
        };
        Ok(Catalog { objects, internal, undescribed, triggers })
    }

    /// Returns whether the keyspace holds nothing but internal tables.
    pub(super) fn is_internal(&self) -> bool {
        !self.internal.is_empty()
            && self.undescribed.is_empty()
            && self.objects.iter().all(|object| object.kind == "keyspace")
    }

    /// Returns whether `keyspace` stores a table of ScyllaDB's DynamoDB API.
    pub(super) fn is_alternator(&self, keyspace: &str) -> bool {
        keyspace.starts_with("alternator_")
            && self.objects.iter().any(|object| object.statement.contains("\":attrs\""))
    }
}
