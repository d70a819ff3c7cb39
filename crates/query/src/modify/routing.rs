//! Routes conditional and counter writes to the node that must execute them.

use cql_lite::wire::{BatchKind, ResponseWriter};
use helenus_storage::model::{KeyspaceId, PartitionKey, Token};

use crate::guardrails::value::ValueGuard;
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::{Error, Result};
use helenus_coordinator::unassigned_counter_id;
use helenus_schema::Schema;

use super::read::ReadSet;
use super::run::{
    WriteParams, WriteProgress, WriteStatement, complete_blind_write, finish, keyspace_id, tables,
    write_context,
};
use super::write::MutationSet;

/// Returns the partition of a CAS request if the request must be forwarded to another node.
pub(super) fn cas_forwarding_target(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    now: i64,
    reads: &ReadSet,
) -> Result<Option<(KeyspaceId, Token)>> {
    for (id, key) in reads.pending() {
        let Some(table) = schema.table_by_id(id) else { continue };
        let keyspace = keyspace_id(schema, table)?;
        if !services.coordinator.is_sole_replica(keyspace)? {
            check_deterministic_keys(services, statements, now, key)?;
        }
        if !services.coordinator.executes_cas_locally(keyspace, &table.keyspace, key.token)? {
            return Ok(Some((keyspace, key.token)));
        }
    }
    Ok(None)
}

/// Rejects nondeterministic partition keys such as `uuid()`. Each evaluation yields a different
/// key, which usually belongs to a different node.
fn check_deterministic_keys(
    services: &Services,
    statements: &[WriteStatement<'_>],
    now: i64,
    key: &PartitionKey,
) -> Result<()> {
    for statement in statements {
        let environment = Environment::new(&statement.bindings, now, &*services.random);
        if statement.plan.keys(&environment)?.iter().any(|other| other != key) {
            return Err(Error::unsupported(
                "In a multi-node cluster, a conditional update whose partition key is computed by \
                 a nondeterministic function such as uuid() or now()",
            ));
        }
    }
    Ok(())
}

/// Returns whether the request updates a counter that this node does not replicate.
pub(super) fn needs_remote_counter_leader(
    services: &Services,
    schema: &Schema,
    reads: &ReadSet,
) -> Result<bool> {
    for (id, key) in reads.pending() {
        let Some(table) = schema.table_by_id(id).filter(|table| table.counter) else { continue };
        let keyspace = keyspace_id(schema, table)?;
        if !services.coordinator.is_counter_leader(keyspace, key.token)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Forwards counter updates to a leader among their replicas. The mutations carry deltas rather
/// than totals.
pub(super) fn forward_to_counter_leader(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    batch: Option<BatchKind>,
    times: WriteParams,
    writer: &mut ResponseWriter<'_>,
) -> Result<WriteProgress> {
    let guard = ValueGuard::new(&services.guardrails);
    let mut mutations = MutationSet::default();
    for statement in statements {
        let environment = Environment::new(&statement.bindings, times.now, &*services.random);
        let keyspace = keyspace_id(schema, &statement.plan.table)?;
        let context = write_context(&environment, times, services, &guard);
        statement.plan.write(keyspace, &context, &mut ReadSet::default(), &mut mutations)?;
    }
    mutations.write_counters(&ReadSet::default(), unassigned_counter_id(), times.timestamp)?;
    let encoded = finish(services, mutations, batch, writer, &|| tables(statements))?;
    guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
    if encoded.is_empty() {
        return Ok(complete_blind_write(None, writer));
    }
    Ok(WriteProgress::Replicating(
        services.coordinator.forward_to_counter_leaders(encoded, times.consistency)?,
    ))
}
