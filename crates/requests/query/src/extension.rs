//! ScyllaDB's `USING TIMEOUT` and rate limits, which other statements must not pay for.
//!
//! The timeout of a service level acts as the default for `USING TIMEOUT`.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::ast;
use cql_lite::types::CqlType;
use cql_lite::types::duration::Duration as CqlDuration;
use cql_lite::wire::{BatchKind, Consistency, ResponseWriter, WriteType};
use helenus_coordinator::config::TIMEOUT_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_storage::Budget;

use crate::authorize::authorize_statement;
use crate::bindings::Bindings;
use crate::deferred::{Execution, TimedRequest, no_responses};
use crate::execution::execute_plan;
use crate::modify::ModifyPlan;
use crate::prepared::{Extension, Plan, Prepared};
use crate::rate_limit;
use crate::request::Request;
use crate::services::Services;
use crate::term::{Environment, Receiver, Term, TermCompiler};

// The sources of a timeout, as errors name them.
const STATEMENT_TIMEOUT: &str = "its USING TIMEOUT";
const LEVEL_TIMEOUT: &str = "the timeout of its service level";

impl TermCompiler<'_> {
    /// Compiles and records the value of `USING TIMEOUT`.
    pub(crate) fn compile_timeout(&mut self, term: &ast::Term) -> Result<()> {
        self.timeout = Some(self.compile(term, &Receiver::new("[timeout]", CqlType::Duration))?);
        Ok(())
    }
}

impl Extension {
    /// Executes `prepared`, whose extension this is.
    #[cold]
    pub(crate) fn execute(
        &self,
        request: &Request<'_>,
        prepared: &Arc<Prepared>,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let Request { services, options, .. } = *request;
        if let Some(warning) = self.warning {
            writer.warn(warning.to_owned());
        }
        if rate_limit::applies_to(&prepared.plan) {
            // A client without the permission must not use up the limit of others.
            authorize_statement(request, &prepared.plan)?;
            request.meter.charge(prepared.execution_cost)?;
            let bindings = Bindings::new(&options.values, prepared)?;
            rate_limit::admit(request, &prepared.plan, &bindings)?;
        }
        let Some(term) = &self.timeout else {
            return execute_in_level(request, prepared, budget, writer);
        };
        // A long write delays the node's maintenance, so its permission is checked first.
        authorize_statement(request, &prepared.plan)?;
        let bindings = Bindings::new(&options.values, prepared)?;
        let mut timeout = evaluate_timeout(term, &request.environment(&bindings))?;

        let timeout_max = timeout_max(services, &prepared.plan);
        if timeout > timeout_max {
            timeout = timeout_max;
            writer.warn(format!(
                "USING TIMEOUT was lowered to {} ms, the maximum for this statement",
                timeout.as_millis()
            ));
        }
        execute_within(request, prepared, timeout, STATEMENT_TIMEOUT, budget, writer)
    }
}

/// Executes a statement within the timeout of the client's service level, if that applies.
#[cold]
pub(crate) fn execute_in_level(
    request: &Request<'_>,
    prepared: &Arc<Prepared>,
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    // However short the timeout, drivers must be able to connect, and operators to change it.
    let is_exempt = prepared.is_introspection()
        || matches!(prepared.plan, Plan::Truncate(_) | Plan::Ddl(_) | Plan::Role(_));
    match request.context.timeout {
        None => execute_plan(request, prepared, budget, writer),
        Some(_) if is_exempt => {
            let context = RequestContext { timeout: None, ..request.context.clone() };
            execute_plan(&Request { context: &context, ..*request }, prepared, budget, writer)
        }
        Some(timeout) => {
            let timeout = timeout.min(timeout_max(request.services, &prepared.plan));
            execute_within(request, prepared, timeout, LEVEL_TIMEOUT, budget, writer)
        }
    }
}

/// Like [`execute_in_level`], for the protocol-level batch that `start` executes.
#[cold]
pub(crate) fn start_batch_in_level(
    request: &Request<'_>,
    timeout: Duration,
    kind: BatchKind,
    plans: &[&ModifyPlan],
    start: impl FnOnce(&Request<'_>) -> Result<Execution>,
) -> Result<Execution> {
    if timeout.is_zero() {
        let kind = write_timeout(plans, Some(kind), request.options.consistency);
        return Err(zero_timeout_error(kind, LEVEL_TIMEOUT));
    }
    let coordinator = &request.services.coordinator;
    let timeout = timeout.min(coordinator.write_timeout_max());
    coordinator.record_write_timeout(timeout);
    start_within(request, timeout, LEVEL_TIMEOUT, start)
}

fn execute_within(
    request: &Request<'_>,
    prepared: &Arc<Prepared>,
    timeout: Duration,
    source: &'static str,
    budget: &mut Budget,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    if timeout.is_zero() && !matches!(prepared.plan, Plan::Explain(_)) {
        let kind = timeout_kind(&prepared.plan, request.options.consistency);
        return Err(zero_timeout_error(kind, source));
    }
    if matches!(prepared.plan, Plan::Modify(_) | Plan::Batch(_) | Plan::Transaction(_)) {
        request.services.coordinator.record_write_timeout(timeout);
    }
    start_within(request, timeout, source, |request| {
        execute_plan(request, prepared, budget, writer)
    })
}

fn start_within(
    request: &Request<'_>,
    timeout: Duration,
    source: &'static str,
    start: impl FnOnce(&Request<'_>) -> Result<Execution>,
) -> Result<Execution> {
    let now = request.services.clock.monotonic();
    let mut context = request.context.with_deadline(now + timeout);
    context.timeout = Some(timeout);
    let mut execution = start(&Request { context: &context, ..*request })?;
    if let Execution::Deferred(deferred) = &mut execution {
        let consistency = request.options.consistency;
        deferred.set_timed(TimedRequest { context, consistency, source });
    }
    Ok(execution)
}

/// Evaluates `USING TIMEOUT`, by ScyllaDB's rules.
fn evaluate_timeout(term: &Term, environment: &Environment<'_>) -> Result<Duration> {
    let value = term.evaluate(environment)?;
    let Some(bytes) = value.bytes() else {
        return Err(Error::invalid("TIMEOUT must not be null or unset"));
    };
    match CqlDuration::from_bytes(bytes) {
        Ok(CqlDuration { months: 0, days: 0, nanoseconds: nanos @ 0.. })
            if nanos % 1_000_000 == 0 =>
        {
            Ok(Duration::from_nanos(nanos.unsigned_abs()))
        }
        _ => Err(Error::invalid(
            "TIMEOUT must be a non-negative, whole number of milliseconds, without months or days",
        )),
    }
}

fn timeout_max(services: &Services, plan: &Plan) -> Duration {
    match plan {
        Plan::Modify(_) | Plan::Batch(_) | Plan::Transaction(_) => {
            services.coordinator.write_timeout_max()
        }
        Plan::Explain(explain) => timeout_max(services, &explain.plan),
        _ => TIMEOUT_MAX,
    }
}

fn write_timeout(
    plans: &[impl Borrow<ModifyPlan>],
    batch: Option<BatchKind>,
    consistency: Consistency,
) -> ErrorKind {
    let plans = || plans.iter().map(Borrow::<ModifyPlan>::borrow);
    let write_type = match batch {
        _ if plans().any(ModifyPlan::is_conditional) => WriteType::Cas,
        _ if plans().any(|plan| plan.table.counter) => WriteType::Counter,
        None => WriteType::Simple,
        // `WriteType::Batch` would tell the client that the batchlog has the batch.
        Some(BatchKind::Logged) => WriteType::BatchLog,
        Some(_) => WriteType::UnloggedBatch,
    };
    ErrorKind::WriteTimeout { counts: no_responses(consistency), write_type, contentions: None }
}

fn timeout_kind(plan: &Plan, consistency: Consistency) -> ErrorKind {
    let counts = no_responses(consistency);
    match plan {
        Plan::Modify(plan) => write_timeout(std::slice::from_ref(plan), None, consistency),
        Plan::Batch(batch) => write_timeout(&batch.statements, Some(batch.kind), consistency),
        Plan::Transaction(plan) if !plan.is_read_only() => {
            ErrorKind::WriteTimeout { counts, write_type: WriteType::Cas, contentions: None }
        }
        Plan::Truncate(_) => ErrorKind::Truncate,
        _ => ErrorKind::ReadTimeout { counts, data_present: false },
    }
}

fn zero_timeout_error(kind: ErrorKind, source: &str) -> Error {
    Error::new(kind, format!("Operation timed out before it started, because {source} is 0"))
}
