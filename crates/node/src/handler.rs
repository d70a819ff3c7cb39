//! Client request handling: the fast path on the connection's task, and deferred requests.

mod forwarded_cas;
mod rejections;
mod running;
mod slow_query;
mod statements;
mod traced;

use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::text::hex;
use cql_lite::wire::{
    Batch, DetachedResponse, ErrorBody, ErrorKind, Execute, Prepare, Query, ResponseWriter,
    StatementSource, Values,
};
use helenus_platform::cpu::yield_cpu;
use helenus_platform::pool::PoolError;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::model::LogPosition;
use helenus_storage::{Budget, Engine};

use helenus_cluster::metadata::Metadata;
use helenus_common::error::{Error, Result};
use helenus_query::{
    Execution, ExecutionParams, Prepared, Services, Step, prepare as prepare_statement,
};
use helenus_replica::Workers;
use helenus_telemetry::{LogRateLimiter, OperationType, RequestTables, Trace, Traces};
use helenus_transport::{
    Client, ConnectionContext, DeferredResponse, Handled, Handler, Position, ResponseReservation,
    overloaded,
};

use crate::serving::ServingStatus;
use running::RequestTicket;
use slow_query::SlowQueryTimer;
use statements::CachedStatement;

pub(crate) use rejections::RejectionCounts;
pub(crate) use running::{RunningRequest, RunningRequests};
pub(crate) use statements::StatementCache;

/// Work budget of a small request, tens of microseconds. Enough for any response that is still
/// allowed when memory is exhausted.
const SMALL_UNITS: u64 = 256;
/// Worker queue length at which connections apply backpressure. A longer queue only adds latency
/// and holds more partial results in memory.
const WORKER_BACKLOG_MAX: usize = 256;
/// Page size from which a read is expected to exceed one turn's work budget, unless its rows are
/// tiny.
const LONG_PAGE_ROWS: i32 = 1_000;

/// Executes the CQL requests of a node's clients. Clones share the same state.
#[derive(Clone)]
pub struct RequestHandler {
    shared: Arc<Shared>,
}

struct Shared {
    services: Services,
    workers: Arc<Workers>,
    runtime: Arc<dyn Runtime>,
    status: ServingStatus,
    state: RequestState,
    /// Zero disables the slow query log.
    slow_query_threshold: Duration,
    slow_query_log_limiter: LogRateLimiter,
    failure_log_limiter: LogRateLimiter,
}

/// The state that requests update, and that virtual tables and metrics report.
#[derive(Clone)]
pub(crate) struct RequestState {
    pub(crate) statements: Arc<StatementCache>,
    pub(crate) running: Arc<RunningRequests>,
    pub(crate) rejections: Arc<RejectionCounts>,
    pub(crate) traces: Arc<Traces>,
}

impl std::fmt::Debug for RequestHandler {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RequestHandler").finish_non_exhaustive()
    }
}

impl Handler for RequestHandler {
    fn query(
        &self,
        context: &mut ConnectionContext<'_>,
        query: &Query<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let trace = context.tracing.then(|| self.trace_query(context, out, query));
        let keyspace = query.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let handled = match prepare_statement(&schema, keyspace, query.text, trace.as_deref()) {
            Ok(prepared) => {
                let trace = trace.as_ref();
                let params =
                    ExecutionParams { options: &query.options, keyspace, metadata_id: None, trace };
                self.start_statement(context, &Arc::new(prepared), params, out)
            }
            Err(error) => self.reject(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn prepare(
        &self,
        context: &mut ConnectionContext<'_>,
        prepare: &Prepare<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let trace = context.tracing.then(|| self.trace_prepare(context, out, prepare));
        let keyspace = prepare.keyspace.or(context.client.keyspace.as_deref());
        let handled = match self.prepare_and_cache(keyspace, prepare.text, trace.as_deref()) {
            Ok(cached) => {
                out.prepared(&cached.prepare_response(context.client));
                Handled::RESPONDED
            }
            Err(error) => self.reject(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn execute(
        &self,
        context: &mut ConnectionContext<'_>,
        execute: &Execute<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let mut options = execute.options;
        let prepared =
            match self.lookup_statement(context.client, execute.id, options.skip_metadata) {
                Ok(prepared) => prepared,
                Err(error) => {
                    out.error(&error);
                    return Handled::RESPONDED;
                }
            };
        let trace = context.tracing.then(|| self.trace_execute(context, out, execute, &prepared));
        let keyspace = prepared.keyspace.clone();
        if prepared.has_changeable_columns && execute.result_metadata_id.is_none() {
            // Before v5, the request does not identify the result metadata that the client cached.
            options.skip_metadata = false;
        }
        let params = ExecutionParams {
            options: &options,
            keyspace: keyspace.as_deref(),
            metadata_id: execute.result_metadata_id,
            trace: trace.as_ref(),
        };
        let handled = self.start_statement(context, &prepared, params, out);
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn batch(
        &self,
        context: &mut ConnectionContext<'_>,
        batch: &Batch<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let keyspace = batch.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let mut statements = Vec::with_capacity(batch.statements.len());
        for statement in batch.statements.iter() {
            let prepared = match statement.source {
                StatementSource::Prepared(id) => self.lookup_statement(context.client, id, false),
                StatementSource::Text(text) => prepare_statement(&schema, keyspace, text, None)
                    .map(Arc::new)
                    .map_err(ErrorBody::from),
            };
            match prepared {
                Ok(prepared) => statements.push((prepared, statement.values)),
                Err(error) => {
                    out.error(&error);
                    return Handled::RESPONDED;
                }
            }
        }
        if !self.shared.status.is_serving() {
            return self.reject(out, self.shared.status.not_serving_error());
        }
        context.work = OperationType::Write;
        context.tables = RequestTables::from_ids(
            statements.iter().filter_map(|(statement, _)| statement.table()),
        );
        let trace = context.tracing.then(|| self.trace_batch(context, out, batch, &statements));
        let services = self.services();
        let params = ExecutionParams {
            options: &batch.options,
            keyspace,
            metadata_id: None,
            trace: trace.as_ref(),
        };
        let started =
            Execution::begin_batch(services, &schema, batch.kind, &statements, params, out);
        let handled = match started {
            Ok(execution) => {
                let summary = statements.first().map(|(prepared, values)| RequestSummary {
                    prepared,
                    extra_statements: statements.len() - 1,
                    values,
                    is_long: false,
                });
                self.run(context, execution, out, summary)
            }
            Err(error) => self.reject(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn watermark(&self) -> Position {
        self.engine().acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.engine().submit_deferred_writes(LogPosition(position));
    }

    fn end_turn(&self) {
        self.services().coordinator.end_turn();
    }

    fn watermark_signal(&self) -> &Signal {
        self.engine().watermark_signal()
    }

    fn is_backlogged(&self) -> bool {
        self.workers().is_backlogged(WORKER_BACKLOG_MAX)
            || self.services().coordinator.needs_backpressure()
    }

    fn failure(&self) -> Option<ErrorBody> {
        let error = self.engine().failure()?;
        Some(ErrorBody::server(format!("the node rejects writes until it is restarted: {error}")))
    }
}

impl RequestHandler {
    pub(crate) fn new(
        services: Services,
        workers: Arc<Workers>,
        runtime: Arc<dyn Runtime>,
        status: ServingStatus,
        state: RequestState,
        slow_query_threshold: Duration,
    ) -> RequestHandler {
        let shared = Shared {
            services,
            workers,
            runtime,
            status,
            state,
            slow_query_threshold,
            slow_query_log_limiter: LogRateLimiter::default(),
            failure_log_limiter: LogRateLimiter::default(),
        };
        RequestHandler { shared: Arc::new(shared) }
    }

    #[cfg(test)]
    pub(crate) fn is_serving(&self) -> bool {
        self.shared.status.is_serving()
    }

    fn start_statement(
        &self,
        context: &mut ConnectionContext<'_>,
        prepared: &Arc<Prepared>,
        params: ExecutionParams<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        if !self.shared.status.is_serving() {
            return self.reject(out, self.shared.status.not_serving_error());
        }
        context.work = prepared.work();
        context.tables = prepared.tables();
        let services = self.services();
        let schema = self.metadata().schema();
        match Execution::begin(services, &schema, prepared, params, out) {
            Ok(execution) => {
                let options = params.options;
                let is_long =
                    options.paging_state.is_some() && options.page_size >= Some(LONG_PAGE_ROWS);
                let summary = RequestSummary {
                    prepared,
                    extra_statements: 0,
                    values: &options.values,
                    is_long,
                };
                self.run(context, execution, out, Some(summary))
            }
            Err(error) => {
                if let Some(trace) = params.trace {
                    trace.event(format!("Rejected: {error}"));
                }
                self.reject(out, error)
            }
        }
    }

    /// Runs `execution` inline until it completes or must be deferred. `summary` identifies a
    /// deferred request in the slow query log and the running requests table.
    fn run(
        &self,
        context: &mut ConnectionContext<'_>,
        mut execution: Execution,
        out: &mut ResponseWriter<'_>,
        summary: Option<RequestSummary<'_>>,
    ) -> Handled {
        let services = self.services();
        // If the previous request was rejected for lack of memory, any large one will be too. Limit
        // the budget so that it fails before doing much work.
        let is_starved = context.memory.is_some_and(|memory| memory.is_starved());
        // While the compute pool has a queue, send scans there instead of delaying cheap requests
        // on this thread. The same goes for requests that are known to be long.
        let use_small_budget = is_starved
            || summary.is_some_and(|summary| summary.is_long)
            || self.workers().compute().pending() > 0;
        let units = context.budget.units.min(if use_small_budget { SMALL_UNITS } else { u64::MAX });
        let mut budget = Budget::new(units.max(1));
        let step = execution.step(services, out, &mut budget);
        context.budget.spend(1 + units.saturating_sub(budget.units));
        match step {
            Ok(Step::Yield) if is_starved => {
                context.memory.inspect(|memory| memory.record_rejection());
                out.error(&overloaded());
                Handled::RESPONDED
            }
            Ok(Step::Done { hold }) => {
                Handled::Responded { hold_until: hold.map(|position| position.0) }
            }
            Ok(step) => {
                let mut reserved = context.memory.map(|memory| memory.reserve());
                let (written, held_bytes) = (out.body_bytes(), execution.buffered_bytes());
                let try_reserve = |reserved: &mut ResponseReservation| {
                    reserved.try_grow(written) && reserved.try_resize_working(held_bytes)
                };
                if reserved.as_mut().is_some_and(|reserved| !try_reserve(reserved)) {
                    // Only read results can be too large, so no write has been applied.
                    out.error(&overloaded());
                    return Handled::RESPONDED;
                }
                let response = out.detach();
                let now = self.services().clock.monotonic();
                let slow_timer =
                    summary.and_then(|summary| self.start_slow_query_timer(context, &summary, now));
                let ticket =
                    summary.map(|RequestSummary { prepared, extra_statements, .. }| {
                        let from = (context.client.address, context.stream);
                        self.shared.state.running.register(
                            from,
                            prepared.clone(),
                            extra_statements,
                            now,
                        )
                    });
                let handler = self.clone();
                let deferred = DeferredRequest { handler, execution, response, reserved, ticket };
                Handled::Pending(Box::pin(deferred.resume_timed(step, slow_timer)))
            }
            Err(error) => {
                execution.trace_event(|| format!("Rejected: {error}"));
                self.reject(out, error)
            }
        }
    }

    /// Runs an execution that does not belong to a client connection to completion.
    async fn run_detached(
        &self,
        execution: Execution,
        response: DetachedResponse,
    ) -> DeferredResponse {
        let handler = self.clone();
        let mut deferred =
            DeferredRequest { handler, execution, response, reserved: None, ticket: None };
        match deferred.step(SMALL_UNITS) {
            Ok(step) => deferred.resume(step).await,
            Err(error) => deferred.reject(error),
        }
    }

    /// Returns the statement with this id, replanned if the schema has changed.
    ///
    /// Fails with UNPREPARED if it is not cached or the client must refresh its metadata.
    fn lookup_statement(
        &self,
        client: &Client,
        id: &[u8],
        skip_metadata: bool,
    ) -> std::result::Result<Arc<Prepared>, ErrorBody> {
        let (key, digest) = id.split_first_chunk().ok_or_else(|| unprepared(id))?;
        let mut cached = self.shared.state.statements.get(key).ok_or_else(|| unprepared(id))?;
        let prepared = &cached.prepared;
        if !prepared.is_current(&self.metadata().schema()) {
            cached = self.prepare_and_cache(prepared.keyspace.as_deref(), &prepared.text, None)?;
        }
        if cached.is_stale_for(client, digest, skip_metadata) {
            return Err(unprepared(id));
        }
        Ok(cached.prepared)
    }

    fn prepare_and_cache(
        &self,
        keyspace: Option<&str>,
        text: &str,
        trace: Option<&Trace>,
    ) -> Result<CachedStatement> {
        let schema = self.metadata().schema();
        let prepared = prepare_statement(&schema, keyspace, text, trace)?;
        Ok(self.shared.state.statements.put(prepared, schema.version))
    }

    fn reject(&self, out: &mut ResponseWriter<'_>, error: Error) -> Handled {
        self.shared.state.rejections.record(&error);
        out.error(&ErrorBody::from(error));
        Handled::RESPONDED
    }

    pub(crate) fn services(&self) -> &Services {
        &self.shared.services
    }

    fn engine(&self) -> &Engine {
        &self.shared.services.engine
    }

    fn metadata(&self) -> &Metadata {
        &self.shared.services.metadata
    }

    fn workers(&self) -> &Workers {
        &self.shared.workers
    }
}

/// Identifies a request for diagnostics.
#[derive(Clone, Copy)]
struct RequestSummary<'a> {
    prepared: &'a Arc<Prepared>,
    /// Number of further statements in the same batch.
    extra_statements: usize,
    values: &'a Values<'a>,
    /// Whether this continues a paged read with a large page size.
    is_long: bool,
}

/// A request that could not complete on its connection's task.
struct DeferredRequest {
    handler: RequestHandler,
    execution: Execution,
    response: DetachedResponse,
    /// Memory reserved for the response.
    reserved: Option<ResponseReservation>,
    /// The entry in the list of running requests.
    ticket: Option<RequestTicket>,
}

impl DeferredRequest {
    async fn resume_timed(
        self,
        first_step: Step,
        resume_timed: Option<SlowQueryTimer>,
    ) -> DeferredResponse {
        let Some(resume_timed) = resume_timed else { return self.resume(first_step).await };
        let handler = self.handler.clone();
        let completed = self.resume(first_step).await;
        handler.log_if_slow(&resume_timed);
        completed
    }

    async fn resume(mut self, first_step: Step) -> DeferredResponse {
        let mut step = first_step;
        loop {
            step = match step {
                Step::Done { hold } => {
                    let completed =
                        DeferredResponse::new(self.response, hold.map(|position| position.0));
                    return DeferredResponse { reservation: self.reserved, ..completed };
                }
                Step::Wait(pending) => {
                    let outcome = pending.await;
                    self.execution.outcome(outcome);
                    // Usually little work remains, so try to finish without a worker thread.
                    match self.step(SMALL_UNITS) {
                        Err(error) => return self.reject(error),
                        Ok(_) if !self.has_memory() => {
                            return error_response(self.response, &overloaded());
                        }
                        Ok(step) => step,
                    }
                }
                pending => {
                    if self.reserved.as_ref().is_some_and(ResponseReservation::cannot_be_satisfied)
                    {
                        return error_response(self.response, &overloaded());
                    }
                    let stream = self.response.stream();
                    let version = self.response.with(|out| out.version());
                    self.update_ticket(RequestTicket::mark_queued);
                    let handler = self.handler.clone();
                    let pool = match pending {
                        Step::NeedsBlocks(_) => handler.workers().disk(),
                        _ => handler.workers().compute(),
                    };
                    let result = pool.run(move || self.work(pending)).await;
                    match result {
                        Ok((deferred, Ok(step))) => {
                            self = deferred;
                            if !self.has_memory() {
                                let response = DetachedResponse::new(version, stream);
                                return error_response(response, &overloaded());
                            }
                            step
                        }
                        Ok((deferred, Err(error))) => {
                            self = deferred;
                            return self.reject(error);
                        }
                        Err(error) => {
                            let response = DetachedResponse::new(version, stream);
                            return error_response(response, &pool_error(error));
                        }
                    }
                }
            };
        }
    }

    /// Runs one round of work on a pool thread, which may block on disk I/O.
    fn work(mut self, step: Step) -> (Self, Result<Step>) {
        self.update_ticket(RequestTicket::mark_running);
        let result = self.try_work(step);
        if let Ok(Step::Done { .. }) = result {
            // Shrink here to keep the cost off the connection's thread.
            self.response.shrink();
        }
        (self, result)
    }

    /// Updates this request's entry in the list of running requests.
    fn update_ticket(&self, update: impl FnOnce(&RequestTicket, Duration)) {
        if let Some(ticket) = &self.ticket {
            update(ticket, self.handler.services().clock.monotonic());
        }
    }

    fn try_work(&mut self, step: Step) -> Result<Step> {
        let handler = self.handler.clone();
        let services = handler.services();
        match step {
            Step::NeedsBlocks(blocks) => {
                self.execution.trace_event(|| format!("Reading {} blocks from disk", blocks.len()));
                self.execution.fetch(services, blocks)?;
            }
            Step::Yield => {
                self.execution.trace_event(|| {
                    "Work budget exhausted; continuing on a worker thread".to_owned()
                });
                // A frequently woken worker tends to preempt the thread that woke it, which has
                // other connections to serve.
                yield_cpu();
            }
            Step::Wait(_) | Step::Done { .. } => {}
        }
        Workers::run_in_slices(|units| self.step(units), |step| matches!(step, Ok(Step::Yield)))
    }

    fn step(&mut self, units: u64) -> Result<Step> {
        let handler = self.handler.clone();
        let services = handler.services();
        let mut budget = Budget::new(units);
        let execution = &mut self.execution;
        let step = self.response.with(|out| execution.step(services, out, &mut budget))?;
        Ok(step)
    }

    /// Extends the reservation to cover the response so far. Only read results can exceed it.
    fn has_memory(&mut self) -> bool {
        let Some(reserved) = &mut self.reserved else { return true };
        // Release the sort buffer's memory first, since its rows have moved to the response.
        reserved.try_resize_working(self.execution.buffered_bytes())
            && reserved.try_grow(self.response.buffer_bytes())
    }

    fn reject(self, error: Error) -> DeferredResponse {
        self.handler.log_failure(&error);
        self.handler.shared.state.rejections.record(&error);
        error_response(self.response, &ErrorBody::from(error))
    }
}

fn error_response(mut response: DetachedResponse, error: &ErrorBody) -> DeferredResponse {
    response.with(|out| out.error(error));
    DeferredResponse::new(response, None)
}

fn unprepared(id: &[u8]) -> ErrorBody {
    let message = format!(
        "Prepared query with ID {} not found (it was not prepared on this host, was evicted from \
         the cache, or must be prepared again to refresh its metadata)",
        hex(id)
    );
    ErrorBody::new(ErrorKind::Unprepared { id: id.to_vec() }, message)
}

fn pool_error(error: PoolError) -> ErrorBody {
    match error {
        PoolError::Full => ErrorBody::new(ErrorKind::Overloaded, error.to_string()),
        PoolError::Closed => ErrorBody::new(ErrorKind::Bootstrapping, error.to_string()),
        PoolError::Panicked => ErrorBody::server("internal error; see the node's log"),
    }
}
