//! Starts statements on the fast path.

use std::sync::Arc;

use cql_lite::wire::{BatchKind, Consistency, QueryOptions, ResponseWriter, Values};
use helenus_platform::stripe::LocalArc;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;
use helenus_storage::Budget;

use crate::authorize::{authorize_batch, authorize_statement};
use crate::bindings::Bindings;
use crate::deferred::{Execution, RemainingWork};
use crate::describe;
use crate::explain;
use crate::extension::{execute_in_level, start_batch_in_level};
use crate::guardrails::statement::{check_maximum_timestamp, check_modifications, check_select};
use crate::masks::ColumnMasks;
use crate::modify::{self, ModifyPlan, WriteRequest, WriteStatement};
use crate::prepared::{Plan, Prepared, batch_member_timeout_error, begin_rows};
use crate::rate_limit;
use crate::request::{Request, check_read_consistency};
use crate::roles::RoleStatement;
use crate::schema_change::SchemaChange;
use crate::select::SelectExecution;
use crate::transaction;

/// Executes a statement as far as `budget` allows without waiting.
///
/// # Errors
///
/// The caller must replace the response body with the returned error.
#[inline]
pub fn execute(
    request: &Request<'_>,
    prepared: &Arc<Prepared>,
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    match &prepared.extension {
        None if request.context.timeout.is_none() => {
            execute_plan(request, prepared, budget, writer)
        }
        None => execute_in_level(request, prepared, budget, writer),
        Some(extension) => extension.execute(request, prepared, budget, writer),
    }
}

/// Like [`execute`], but ignores the statement's extension.
pub(crate) fn execute_plan(
    request: &Request<'_>,
    prepared: &Arc<Prepared>,
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    let Request { services, schema, options, .. } = *request;
    request.meter.charge(prepared.execution_cost)?;
    let bindings = Bindings::new(&options.values, prepared)?;
    let masks = authorize_statement(request, &prepared.plan)?;
    match &prepared.plan {
        Plan::Select(plan) => {
            check_read_consistency(options.consistency)?;
            let guardrails = &services.guardrails;
            if guardrails.checks_reads {
                check_select(&guardrails.limits, plan, options.consistency, writer)?;
            }
            SelectExecution::start(request, prepared, plan, &bindings, masks, budget, writer)
        }
        Plan::Modify(plan) => {
            let statements = [WriteStatement { plan, bindings }];
            start_write(request, &statements, None, None, masks, budget, writer)
        }
        Plan::Batch(batch) => {
            let to_write_statement = |plan| WriteStatement { plan, bindings: bindings.clone() };
            let statements: Vec<_> = batch.statements.iter().map(to_write_statement).collect();
            let timestamp = match &batch.timestamp {
                Some(term) => modify::timestamp_value(term, &request.environment(&bindings))?,
                None => None,
            };
            start_write(request, &statements, Some(batch.kind), timestamp, masks, budget, writer)
        }
        Plan::Transaction(plan) => transaction::start(request, prepared, plan, &bindings, writer),
        Plan::Explain(plan) => {
            let explanation = explain::explain(request, plan, &bindings, masks, writer)?;
            begin_rows(request, prepared, writer);
            explanation.write_rows(writer);
            Ok(Execution::COMPLETE)
        }
        Plan::Use(name) => {
            if schema.keyspace(name).is_none() {
                return Err(Error::invalid(format!("Keyspace '{name}' does not exist")));
            }
            writer.set_keyspace(name);
            Ok(Execution::COMPLETE)
        }
        Plan::Describe(describe) => {
            describe::execute(request, describe, writer)?;
            Ok(Execution::COMPLETE)
        }
        Plan::Role(_) => Ok(Execution::deferred(RemainingWork::Role(Box::new(RoleStatement {
            prepared: Arc::clone(prepared),
            identity: request.identity.clone(),
            keyspace: request.keyspace.map(str::to_owned),
        })))),
        Plan::Truncate(_) | Plan::Ddl(_) => {
            request.context.trace_event(|| "Planning schema change".to_owned());
            Ok(Execution::deferred(RemainingWork::SchemaChange(Box::new(SchemaChange {
                prepared: Arc::clone(prepared),
                identity: request.identity.clone(),
                keyspace: request.keyspace.map(str::to_owned),
                account: request.context.account.clone(),
                now: services.timestamps.next(),
                timeout: request.context.timeout,
            }))))
        }
    }
}

/// Like [`execute`], for a protocol-level batch, in which each statement has its own values.
///
/// # Errors
///
/// The caller must replace the response body with the returned error.
pub fn execute_batch(
    request: &Request<'_>,
    kind: BatchKind,
    statements: &[(LocalArc<Prepared>, Values<'_>)],
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    let mut write_statements = Vec::with_capacity(statements.len());
    let mut has_extension = false;
    for (prepared, values) in statements {
        let Plan::Modify(plan) = &prepared.plan else {
            return Err(Error::invalid(
                "Invalid statement in batch: only UPDATE, INSERT and DELETE statements are allowed.",
            ));
        };
        if let Some(extension) = &prepared.extension {
            if extension.timeout.is_some() {
                return Err(batch_member_timeout_error());
            }
            has_extension = true;
        }
        request.meter.charge(prepared.execution_cost)?;
        request.meter.allocate(size_of::<WriteStatement<'_>>())?;
        write_statements.push(WriteStatement { plan, bindings: Bindings::new(values, prepared)? });
    }
    let plans: Vec<&ModifyPlan> =
        write_statements.iter().map(|statement| &**statement.plan).collect();
    let masks = authorize_batch(request, &plans)?;
    modify::check_batch(kind, &plans, false)?;
    if has_extension {
        let writes = write_statements.iter().map(|write| (write.plan, &write.bindings));
        rate_limit::admit_writes(request, writes)?;
    }
    let start = |request: &Request<'_>| {
        start_write(request, &write_statements, Some(kind), None, masks, budget, writer)
    };
    match request.context.timeout {
        Some(timeout) => start_batch_in_level(request, timeout, kind, &plans, start),
        None => start(request),
    }
}

fn start_write(
    request: &Request<'_>,
    statements: &[WriteStatement<'_>],
    batch: Option<BatchKind>,
    batch_timestamp: Option<i64>,
    masks: Option<Arc<ColumnMasks>>,
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    let Request { services, context, .. } = *request;
    let timestamp = check_write(request, statements, batch_timestamp, writer)?;
    let timestamp =
        timestamp.unwrap_or_else(|| services.timestamps.next_from(context.timestamp_micros));
    WriteRequest { request, statements, batch, timestamp, masks }.start(budget, writer)
}

/// Checks the consistency level and the guardrails of a write. `timestamp` is that of its batch.
/// Returns the default timestamp that the client has chosen, in microseconds.
#[inline]
pub(crate) fn check_write(
    request: &Request<'_>,
    statements: &[WriteStatement<'_>],
    timestamp: Option<i64>,
    writer: &mut ResponseWriter<'_>,
) -> Result<Option<i64>> {
    let Request { services, options, .. } = *request;
    check_write_consistency(request, statements)?;
    if timestamp.is_some() {
        modify::check_batch_timestamp(statements)?;
    }
    if services.guardrails.checks_writes {
        check_modifications(request, statements, timestamp, writer)?;
    }
    let timestamp = timestamp.or(options.timestamp);
    if let Some(warning) = check_maximum_timestamp(request, statements, timestamp)? {
        writer.warn(warning);
    }
    Ok(timestamp)
}

fn check_write_consistency(request: &Request<'_>, statements: &[WriteStatement<'_>]) -> Result<()> {
    if let Some(statement) = statements.iter().find(|s| s.plan.is_conditional()) {
        return check_conditional_consistency(request, &statement.plan.table);
    }
    let consistency = request.options.consistency;
    let counter_table = statements.iter().map(|s| &s.plan.table).find(|table| table.counter);
    match counter_table {
        Some(table) if consistency == Consistency::Any => Err(Error::invalid(format!(
            "Consistency level ANY is not yet supported for counter table {}",
            table.name
        ))),
        Some(_) if consistency.is_serial() => {
            Err(Error::invalid("Counter operations are inherently non-serializable"))
        }
        None if consistency.is_serial() => {
            Err(Error::invalid("You must use conditional updates for serializable writes"))
        }
        _ => Ok(()),
    }
}

fn check_conditional_consistency(request: &Request<'_>, table: &Table) -> Result<()> {
    let QueryOptions { consistency, serial_consistency, .. } = *request.options;
    if serial_consistency.is_some_and(|consistency| !consistency.is_serial()) {
        return Err(Error::invalid(
            "Invalid consistency for conditional update. Must be one of SERIAL or LOCAL_SERIAL",
        ));
    }
    if consistency.is_serial() && !table.is_transactional() {
        return Err(Error::invalid(format!(
            "{consistency} is not supported as conditional update commit consistency. Use ANY if \
             you mean \"make sure it is accepted but I don't care how many replicas commit it for \
             non-SERIAL reads\""
        )));
    }
    if consistency == Consistency::EachQuorum
        && let Some(keyspace) = request.schema.keyspace(&table.keyspace)
        && let Some(class) = keyspace.options.replication.get("class")
        && !class.ends_with("NetworkTopologyStrategy")
    {
        return Err(Error::invalid(format!(
            "consistency level EACH_QUORUM not compatible with replication strategy ({class})"
        )));
    }
    Ok(())
}
