//! Where a write that reads first is done.

use cql_lite::wire::{BatchKind, ResponseWriter};
use helenus_storage::model::{KeyspaceId, PartitionKey, Token};

use crate::guardrails::value::ValueGuard;
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::{Error, Result};
use helenus_coordinator::of_nobody;
use helenus_schema::Schema;

use super::read::Reads;
use super::run::{Begun, WriteStatement, WriteTimes, begun, context, finish, keyspace_of, tables};
use super::write::MutationSet;

/// The one partition that conditions are about, if another node decides them.
pub(super) fn decided_elsewhere(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    now: i64,
    reads: &Reads,
) -> Result<Option<(KeyspaceId, Token)>> {
    for (id, key) in reads.wanted() {
        let Some(table) = schema.table_by_id(id) else { continue };
        let keyspace = keyspace_of(schema, table)?;
        if !services.coordinator.has_all(keyspace)? {
            check_keys(services, statements, now, key)?;
        }
        if !services.coordinator.decides(keyspace, &table.keyspace, key.token)? {
            return Ok(Some((keyspace, key.token)));
        }
    }
    Ok(None)
}

/// Refuses `uuid()` and its like in the key: each time that it is looked at it is another one, which mostly
/// is on another node.
fn check_keys(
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

/// Whether counters are updated of which this node has no replica.
pub(super) fn is_led_elsewhere(
    services: &Services,
    schema: &Schema,
    reads: &Reads,
) -> Result<bool> {
    for (id, key) in reads.wanted() {
        let Some(table) = schema.table_by_id(id).filter(|table| table.counter) else { continue };
        let keyspace = keyspace_of(schema, table)?;
        if !services.coordinator.leads(keyspace, key.token)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Has counters updated by replicas of them: what is to be added is passed on, not what is there.
pub(super) fn count_elsewhere(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    batch: Option<BatchKind>,
    times: WriteTimes,
    writer: &mut ResponseWriter<'_>,
) -> Result<Begun> {
    let guard = ValueGuard::new(&services.guardrails);
    let mut mutations = MutationSet::default();
    for statement in statements {
        let environment = Environment::new(&statement.bindings, times.now, &*services.random);
        let keyspace = keyspace_of(schema, &statement.plan.table)?;
        let context = context(&environment, times, services, &guard);
        statement.plan.write(keyspace, &context, &mut Reads::default(), &mut mutations)?;
    }
    mutations.write_counters(&Reads::default(), of_nobody(), times.timestamp)?;
    let encoded = finish(services, mutations, batch, writer, &|| tables(statements))?;
    guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
    if encoded.is_empty() {
        return Ok(begun(None, writer));
    }
    Ok(Begun::Asked(services.coordinator.count(encoded, times.consistency)?))
}
