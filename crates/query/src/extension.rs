//! The CQL of Cassandra 6 and ScyllaDB that needs `EXTENDED_CQL_LEVEL`, and `USING TIMEOUT`.
//!
//! The planner records that a statement uses such a feature, and each execution checks the level. A
//! cached plan therefore starts to work as soon as the upgrade is finalized.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::ast;
use cql_lite::types::CqlType;
use cql_lite::types::duration::Duration as CqlDuration;
use cql_lite::wire::{BatchKind, Consistency, ResponseCounts, ResponseWriter, WriteType};
use helenus_cluster::members::EXTENDED_CQL_LEVEL;
use helenus_coordinator::config::TIMEOUT_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_storage::model::LogPosition;
use helenus_storage::{Budget, ReadStatus};

use crate::authorize::authorize_statement;
use crate::bindings::Bindings;
use crate::deferred::{DeferredOutput, Execution};
use crate::execution::execute_plan;
use crate::modify::ModifyPlan;
use crate::prepared::{Plan, Prepared};
use crate::request::Request;
use crate::select::SelectExecution;
use crate::services::Services;
use crate::term::{Environment, Receiver, Term, TermCompiler};

/// How long after its deadline a read is cancelled. One that waits for replicas has failed by then,
/// with an error that counts their responses.
const CANCELLATION_DELAY: Duration = Duration::from_millis(20);

/// What a statement uses of the extended CQL.
#[derive(Debug)]
pub(crate) struct Extension {
    /// The name of one such feature, for the error.
    feature: &'static str,
    timeout: Option<Term>,
}

impl TermCompiler<'_> {
    /// Records that the statement uses `feature`, which completes the sentence "Cannot use …".
    pub(crate) fn use_extension(&self, feature: &'static str) {
        self.extended_feature.set(Some(feature));
    }

    /// Compiles and records the value of `USING TIMEOUT`.
    pub(crate) fn compile_timeout(&mut self, term: &ast::Term) -> Result<()> {
        self.use_extension("USING TIMEOUT");
        self.timeout = Some(self.compile(term, &Receiver::new("[timeout]", CqlType::Duration))?);
        Ok(())
    }

    /// Returns what has been recorded, if anything.
    pub(crate) fn take_extension(&mut self) -> Option<Box<Extension>> {
        let feature = self.extended_feature.take()?;
        Some(Box::new(Extension { feature, timeout: self.timeout.take() }))
    }
}

/// Checks that the cluster may use `feature` of the extended CQL.
pub(crate) fn require_level(services: &Services, feature: &str) -> Result<()> {
    services.coordinator.metadata.borrow_state().require_level(EXTENDED_CQL_LEVEL, feature)
}

pub(crate) fn batch_member_timeout_error() -> Error {
    Error::invalid(
        "A statement in a batch cannot have its own timeout; write BEGIN BATCH USING TIMEOUT",
    )
}

impl Extension {
    /// Checks that the statement may be part of a protocol-level batch.
    #[cold]
    pub(crate) fn check_batch_member(&self, services: &Services) -> Result<()> {
        if self.timeout.is_some() {
            return Err(batch_member_timeout_error());
        }
        require_level(services, self.feature)
    }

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
        require_level(services, self.feature)?;
        let Some(term) = &self.timeout else {
            return execute_plan(request, prepared, budget, writer);
        };
        // A long write delays the node's maintenance, so its permission is checked first.
        authorize_statement(request, &prepared.plan)?;
        let bindings = Bindings::new(&options.values, &prepared.markers)?;
        let mut timeout = evaluate_timeout(term, &request.environment(&bindings))?;

        let timeout_max = timeout_max(services, &prepared.plan);
        if timeout > timeout_max {
            timeout = timeout_max;
            writer.warn(format!(
                "USING TIMEOUT was lowered to {} ms, the maximum for this statement",
                timeout.as_millis()
            ));
        }
        if timeout.is_zero() && !matches!(prepared.plan, Plan::Explain(_)) {
            return Err(zero_timeout_error(&prepared.plan, options.consistency));
        }
        if matches!(prepared.plan, Plan::Modify(_) | Plan::Batch(_)) {
            services.coordinator.record_write_timeout(timeout);
        }

        let mut context =
            request.context.with_deadline(services.coordinator.clock.monotonic() + timeout);
        context.timeout = Some(timeout);
        let timed_request = Request { context: &context, ..*request };
        let mut execution = execute_plan(&timed_request, prepared, budget, writer)?;
        if let Execution::Deferred(deferred) = &mut execution {
            deferred.set_timed(TimedRequest { context, consistency: options.consistency });
        }
        Ok(execution)
    }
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
        Plan::Modify(_) | Plan::Batch(_) => services.coordinator.write_timeout_max(),
        Plan::Explain(explain) => timeout_max(services, &explain.plan),
        _ => TIMEOUT_MAX,
    }
}

/// Returns the response counts of a request that ends without having heard from a replica.
fn no_responses(consistency: Consistency) -> ResponseCounts {
    ResponseCounts { consistency, received: 0, block_for: 1 }
}

fn zero_timeout_error(plan: &Plan, consistency: Consistency) -> Error {
    let counts = no_responses(consistency);
    let write_timeout = |plans: &[Arc<ModifyPlan>], mut write_type: WriteType| {
        if plans.iter().any(|plan| plan.is_conditional()) {
            write_type = WriteType::Cas;
        } else if plans.iter().any(|plan| plan.table.counter) {
            write_type = WriteType::Counter;
        }
        ErrorKind::WriteTimeout { counts, write_type, contentions: None }
    };
    let kind = match plan {
        Plan::Modify(plan) => write_timeout(std::slice::from_ref(plan), WriteType::Simple),
        // `WriteType::Batch` would tell the client that the batchlog has the batch.
        Plan::Batch(batch) if batch.kind == BatchKind::Logged => {
            write_timeout(&batch.statements, WriteType::BatchLog)
        }
        Plan::Batch(batch) => write_timeout(&batch.statements, WriteType::UnloggedBatch),
        Plan::Truncate(_) => ErrorKind::Truncate,
        _ => ErrorKind::ReadTimeout { counts, data_present: false },
    };
    Error::new(kind, "Operation timed out before it started, because its USING TIMEOUT is 0")
}

/// A deferred statement's own deadline.
pub(crate) struct TimedRequest {
    /// Replaces the context of the client's request.
    pub(crate) context: RequestContext,
    consistency: Consistency,
}

impl TimedRequest {
    /// Completes a `SELECT` by the deadline. The read's own checks do not cover a whole aggregate, or
    /// a wait for the local disk.
    pub(crate) async fn complete_select(
        &self,
        select: Box<SelectExecution>,
        status: Poll<ReadStatus>,
        services: &Arc<Services>,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        let remaining =
            self.context.deadline.saturating_sub(services.coordinator.clock.monotonic());
        let completion = select.complete(status, services, &self.context, output);
        let result =
            services.coordinator.runtime.timeout(remaining + CANCELLATION_DELAY, completion).await;
        result.unwrap_or_else(|| {
            let counts = no_responses(self.consistency);
            Err(Error::new(
                ErrorKind::ReadTimeout { counts, data_present: false },
                "Operation timed out - the query did not complete within its USING TIMEOUT",
            ))
        })
    }
}
