//! Finds the parts of a schema that Cassandra cannot hold, by creating it in a temporary keyspace.
//!
//! There is no list of Helenus's extensions here. The target decides, so a new extension needs no
//! code, and a feature that the target has turned off is found too.

use cql_lite::ast::{CreateTable, Statement, TableOption};
use cql_lite::parser::parse_statements;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::ErrorKind;
use helenus_client::terminal::errln;

use super::catalog::Object;
use super::error::Unsupported;
use super::session::Session;
use super::{MigrateError, Result};

/// The factor that guardrails are least likely to reject. A smaller cluster only warns about it.
const REPLICATION: &str = "{'class': 'NetworkTopologyStrategy', 'replication_factor': 3}";

/// Returns `objects` without whatever the target rejects, and names that in `unsupported`.
///
/// `existing` are the objects in the target. If it has all of `objects`, no statement is run.
pub(super) async fn rehearse(
    target: &Session,
    keyspace: &str,
    objects: Vec<Object>,
    existing: &[Object],
    unsupported: &mut Vec<String>,
) -> Result<Vec<Object>> {
    if is_present(&objects, existing) {
        return Ok(objects);
    }
    let scratch = format!("helenus_check_{}", target.wall_micros().await?);
    errln!("Trying the schema of {keyspace} in the temporary keyspace {scratch}.");
    let create = format!("CREATE KEYSPACE {scratch} WITH replication = {REPLICATION}");
    target.query(&create).await.map_err(|cause| MigrateError::Create {
        object: format!("the temporary keyspace {scratch}"),
        cause: Box::new(cause),
    })?;
    let mut rehearsal = Rehearsal { target, keyspace, scratch: &scratch, unsupported };
    let accepted = rehearsal.try_objects(&objects, existing).await;
    let dropped = target.query(&format!("DROP KEYSPACE {scratch}")).await;
    dropped.map_err(|cause| MigrateError::DropScratch { scratch, cause: Box::new(cause) })?;
    accepted
}

/// Returns whether the target has `objects`, apart from their replication and grace period.
fn is_present(objects: &[Object], existing: &[Object]) -> bool {
    fn definition(object: &Object) -> impl Iterator<Item = &str> {
        let may_differ = |line: &str| {
            line.starts_with("CREATE KEYSPACE ") || line.starts_with("    AND gc_grace_seconds = ")
        };
        object.statement.lines().filter(move |line| !may_differ(line))
    }
    objects.iter().all(|object| existing.iter().any(|copy| definition(copy).eq(definition(object))))
}

struct Rehearsal<'a> {
    target: &'a Session,
    keyspace: &'a str,
    scratch: &'a str,
    unsupported: &'a mut Vec<String>,
}

impl Rehearsal<'_> {
    async fn try_objects(
        &mut self,
        objects: &[Object],
        existing: &[Object],
    ) -> Result<Vec<Object>> {
        let mut accepted = Vec::new();
        for group in objects.chunk_by(|_, next| next.follows_table()) {
            if group[0].kind == "table" && is_present(group, existing) {
                accepted.extend_from_slice(group);
                continue;
            }
            for object in group {
                match self.try_object(object).await? {
                    Some(statement) => accepted.push(Object { statement, ..object.clone() }),
                    None if object.kind == "table" => break,
                    None => {}
                }
            }
        }
        Ok(accepted)
    }

    /// Returns the part of the object's script that the target accepts, if that creates the object.
    async fn try_object(&mut self, object: &Object) -> Result<Option<String>> {
        let label = object.label(self.keyspace);
        let mut script = Vec::new();
        for parsed in parse_statements(&object.statement).map_err(Unsupported::from)? {
            let text = parsed.text.trim_end_matches(';');
            let rejection = match parsed.statement {
                // The planner checks the replication.
                Statement::CreateKeyspace(_) => None,
                _ => self.rejection(text).await?,
            };
            let Some(reason) = rejection else {
                script.push(format!("{text};"));
                continue;
            };
            if !script.is_empty() {
                // This is a comment or a security label.
                let subject = text.split_once(" IS '").map_or(text, |(subject, _)| subject);
                self.unsupported.push(format!("{subject}: {reason}"));
            } else if let Statement::CreateTable(table) = parsed.statement {
                let Some(table) = self.try_table_parts(*table, &label).await? else {
                    return Ok(None);
                };
                script.push(format!("{table};"));
            } else {
                self.unsupported.push(format!("{label}: {reason}"));
                return Ok(None);
            }
        }
        Ok(Some(script.join("\n")))
    }

    /// Creates a table without its constraints and options, and adds them one by one. Returns the
    /// table with those that the target accepts.
    ///
    /// Masks are never left out, because that would reveal their columns.
    async fn try_table_parts(
        &mut self,
        mut table: CreateTable,
        label: &str,
    ) -> Result<Option<CreateTable>> {
        let mut bare = table.clone();
        let is_property = |option: &mut TableOption| matches!(option, TableOption::Property(_));
        let mut properties: Vec<_> = bare.options.extract_if(.., is_property).collect();
        for column in &mut bare.columns {
            column.constraints.clear();
        }
        if let Some(reason) = self.rejection(&bare.to_string()).await? {
            self.unsupported.push(format!("{label}: {reason}"));
            return Ok(None);
        }
        let alter = format!("ALTER TABLE {}", table.table);
        for column in table.columns.iter_mut().filter(|column| !column.constraints.is_empty()) {
            let conjuncts: Vec<_> = column.constraints.iter().map(ToString::to_string).collect();
            let clause = format!("{} CHECK {}", column.name, conjuncts.join(" AND "));
            if let Some(reason) = self.rejection(&format!("{alter} ALTER {clause}")).await? {
                self.unsupported
                    .push(format!("constraint on {} in {label}: {reason}", column.name));
                column.constraints.clear();
            }
        }
        // An option may be valid only beside a later one, so each rejected one is tried again.
        let mut accepted = String::new();
        for is_last_attempt in [false, true] {
            for option in std::mem::take(&mut properties) {
                let statement = format!("{alter} WITH {option}{accepted}");
                let Some(reason) = self.rejection(&statement).await? else {
                    accepted = format!(" AND {option}{accepted}");
                    continue;
                };
                if is_last_attempt && let TableOption::Property(property) = &option {
                    self.unsupported.push(format!("option {} of {label}: {reason}", property.name));
                }
                properties.push(option);
            }
        }
        table.options.retain(|option| !properties.contains(option));
        Ok(Some(table))
    }

    /// Runs a statement in the temporary keyspace. Returns the target's reason if it is rejected.
    async fn rejection(&self, statement: &str) -> Result<Option<String>> {
        let Rehearsal { scratch, .. } = self;
        let keyspace = maybe_quote(self.keyspace);
        // `DESCRIBE` qualifies every name. Changing a string literal too does no harm.
        let renamed = statement
            .replace(&format!(" {keyspace}."), &format!(" {scratch}."))
            .replace(&format!(" KEYSPACE {keyspace} "), &format!(" KEYSPACE {scratch} "));
        assert_ne!(renamed, statement, "a rehearsal must not change the real keyspace");
        let Err(error) = self.target.query(&renamed).await else { return Ok(None) };
        match error.rejection() {
            Some(ErrorKind::Syntax | ErrorKind::Invalid | ErrorKind::Config) => {
                Ok(Some(error.to_string().replace(scratch, self.keyspace).replace('\n', " ")))
            }
            _ => Err(MigrateError::Create { object: renamed, cause: Box::new(error) }),
        }
    }
}
