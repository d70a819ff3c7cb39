//! Removes from the result of an admin command what a remote client may not see.

use helenus_auth::config::Authenticator;
use helenus_common::error::Error;
use helenus_common::identity::Identity;
use helenus_query::{Authorizer, Services, owns_trace};
use serde_json::Value;

use super::error::Result;
use super::protocol::Command;
use super::remote::is_backup_task;
use super::service::to_json;
use super::statements::parse_trace_id;
use super::{PartitionName, StatementReport, TopPartitions, TraceReport};

impl Command {
    /// Returns whether the result is merged from all nodes and subject to table permissions.
    pub(super) fn is_filtered_by_table(&self) -> bool {
        matches!(
            self,
            Command::StatementStats { .. }
                | Command::TraceStatement { .. }
                | Command::Trace { .. }
                | Command::TopPartitions(_)
        )
    }

    /// Returns whether the command reads a trace that `identity` started.
    pub(super) fn reads_own_trace(&self, identity: &Identity) -> bool {
        let Command::Trace { id } = self else { return false };
        parse_trace_id(id).is_ok_and(|id| owns_trace(identity, &id))
    }
}

/// Returns the part of `result` that `identity` may see.
///
/// Statistics and traces require `SELECT` on their table, and masked partition keys also `UNMASK`.
pub(super) fn visible_result(
    services: &Services,
    identity: &Identity,
    command: &Command,
    mut result: Value,
) -> Result<Value> {
    let lists_tasks = matches!(command, Command::ListTasks | Command::AllNodes { .. });
    if !lists_tasks && !command.is_filtered_by_table() {
        // The command may have changed the caller's own role.
        return Ok(result);
    }
    let state = services.metadata.state();
    let authorizer = Authorizer::new(services, &state.roles, identity)?;
    let table = |keyspace: &str, name: &str| state.schema.table(keyspace, name).map(|t| &**t);
    match command {
        _ if authorizer.is_superuser() => Ok(result),
        Command::ListTasks => {
            if let Value::Array(tasks) = &mut result {
                tasks.retain(|task| !task["kind"].as_str().is_some_and(is_backup_task));
            }
            Ok(result)
        }
        Command::AllNodes { inner } => {
            let nodes = result.as_array_mut().into_iter().flatten();
            for part in nodes.filter_map(|node| node.get_mut("result")) {
                *part = visible_result(services, identity, inner, part.take())?;
            }
            Ok(result)
        }
        _ if services.auth.authenticator == Authenticator::None => Ok(result),
        Command::StatementStats { .. } => {
            let mut report: StatementReport = serde_json::from_value(result)?;
            report.statements.retain(|s| authorizer.may_select(table(&s.keyspace, &s.table)));
            to_json(report)
        }
        Command::Trace { id } if !command.reads_own_trace(identity) => {
            let report: TraceReport = serde_json::from_value(result)?;
            let attribute = |name: &str| report.root()?.attributes.get(name);
            let names = attribute("db.namespace").zip(attribute("db.collection.name"));
            if authorizer.may_select(names.and_then(|(keyspace, name)| table(keyspace, name))) {
                to_json(report)
            } else {
                Err(Error::unauthorized(format!(
                    "User {} has no SELECT permission on the table of trace {id}",
                    identity.name()
                ))
                .into())
            }
        }
        Command::TopPartitions(_) => {
            let mut report: TopPartitions = serde_json::from_value(result)?;
            let restrict = |name: &mut PartitionName| {
                let table = table(&name.keyspace, &name.table);
                name.key
                    .take_if(|_| table.is_none_or(|table| authorizer.masks_partition_key(table)));
                authorizer.may_select(table)
            };
            report.reads.retain_mut(|partition| restrict(&mut partition.name));
            report.writes.retain_mut(|partition| restrict(&mut partition.name));
            report.large.retain_mut(|partition| restrict(&mut partition.name));
            to_json(report)
        }
        _ => Ok(result),
    }
}
