//! Client request handling: the fast path on the connection's task, and deferred requests.

mod advice;
mod audited;
mod deferred;
mod dialect;
mod normalize;
mod rejections;
mod running;
mod slow_query;
mod statement_stats;
mod statements;
mod traced;

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use advice::UnresolvedStatement;
use async_lock::Semaphore;
use audited::{AUDITED_CHANGES_MAX, StatementAudit, UncancellableChange};
use cql_lite::types::text::hex;
use cql_lite::wire::{
    Batch, ErrorBody, ErrorKind, Execute, Prepare, Query, QueryOptions, ResponseWriter,
    StatementSource, Values,
};
use helenus_auth::config::Authenticator;
use helenus_cluster::metadata::Metadata;
use helenus_config::Live;
use helenus_coordinator::read::SMALL_BUDGET_UNITS;
use helenus_platform::cpu_shares::CpuShares;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_platform::pool::ClientId;
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_platform::signal::Signal;
use helenus_platform::stretch;
use helenus_platform::stripe::{LocalArc, StripedArc};
use helenus_query::{
    Authorizer, Deferred, Execution, Prepared, Request, Services, prepare as prepare_statement,
};
use helenus_replica::{Workers, WriteWaitQueue};
use helenus_request::context::RequestContext;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_request::identity::Identity;
use helenus_request::service_level::EffectiveLevel;
use helenus_request::workload::{RequestTables, StatementStatsTable, TableLatencies};
use helenus_schema::Schema;
use helenus_storage::model::LogPosition;
use helenus_storage::{Budget, Engine};
use helenus_telemetry::{LogRateLimiter, OperationType, Span, Tracer};
use helenus_transport::{
    Client, ConnectionContext, Handler, HandlerOutcome, Position, ResponseReservation,
    overloaded_error,
};
use statements::CachedStatement;
use traced::ClientRequest;

use crate::remote_admin::{AdminHandler, REMOTE_STATEMENT};
use crate::serving::ServingStatus;
use crate::serving::clock::SETTLE_TIME;

pub use deferred::PendingResponse;
pub use rejections::RejectionCounts;
pub use running::{RequestTicket, RunningRequest, RunningRequests};
pub use statement_stats::table_names;
pub use statements::StatementCache;

/// Worker queue length at which connections apply backpressure. A longer queue only adds latency
/// and holds more partial results in memory.
const WORKER_BACKLOG_MAX: usize = 256;
/// Page size from which a read is expected to exceed one turn's work budget, unless its rows are
/// tiny.
const LONG_PAGE_ROWS: i32 = 1_000;
/// A deferred request whose plan and values take at most this much needs no reservation for them.
const UNRESERVED_BYTES: usize = 16 << 10;
/// Copying or freeing a plan of this size takes milliseconds.
const LARGE_PLAN_BYTES: usize = 8 << 20;
/// The cost of looking up a statement of a batch, in nanoseconds.
const LOOKUP_COST: usize = 200;

/// Executes the CQL requests of a node's clients. Clones share the same state.
#[derive(Clone)]
pub struct RequestHandler {
    shared: LocalArc<Shared>,
    /// Provides each deferred request with a handler, in which this is `None`.
    striped: Option<Arc<StripedArc<Shared>>>,
}

struct Shared {
    services: StripedArc<Services>,
    workers: Arc<Workers>,
    status: ServingStatus,
    state: RequestState,
    /// Unset in an embedded database.
    admin: OnceLock<Box<dyn AdminHandler>>,
    tasks: Supervisor,
    audited_changes: Arc<Semaphore>,
    dialect: Dialect,
    /// Zero disables the slow query log.
    slow_query_threshold: Live<Duration>,
    slow_query_log_limiter: LogRateLimiter,
    failure_log_limiter: LogRateLimiter,
}

/// The state that requests update, and that virtual tables and metrics report.
#[derive(Clone)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct RequestState {
    pub statements: Arc<StatementCache>,
    pub running: Arc<RunningRequests>,
    pub rejections: Arc<RejectionCounts>,
    pub write_queue: WriteWaitQueue,
    pub tracer: Arc<Tracer>,
    pub statement_stats: Arc<StatementStatsTable>,
    pub latencies: Arc<TableLatencies>,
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
    ) -> HandlerOutcome {
        if query.text == REMOTE_STATEMENT
            && let Some(admin) = self.shared.admin.get()
        {
            let started = admin.start(context, &query.options.values, out);
            return started.unwrap_or_else(|error| self.reject(out, error));
        }
        self.start_trace(context, ClientRequest::Query(query), out);
        let keyspace = query.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let trace = context.observation.span.as_ref();
        let meter = context.meter();
        match self.plan(context.client, &schema, keyspace, query.text, trace, &meter) {
            Ok(prepared) => {
                let params =
                    StatementParams { options: &query.options, keyspace, metadata_id: None };
                self.start_statement(context, &LocalArc::new(prepared), params, &meter, out)
            }
            Err(error) => self.reject_or_restart(context, out, error),
        }
    }

    fn prepare(
        &self,
        context: &mut ConnectionContext<'_>,
        prepare: &Prepare<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        self.start_trace(context, ClientRequest::Prepare(prepare), out);
        let trace = context.observation.span.as_ref();
        let keyspace = prepare.keyspace.or(context.client.keyspace.as_deref());
        // Preparing needs no permission, but it reveals the schema, so it needs a valid login.
        let meter = context.meter();
        let cached = self.check_login(context.client).and_then(|()| {
            self.prepare_and_cache(context.client, keyspace, prepare.text, trace, &meter)
        });
        match cached {
            Ok(cached) => {
                out.prepared(&cached.prepare_response(context.client));
                HandlerOutcome::RESPONDED
            }
            Err(error) => self.reject_or_restart(context, out, error),
        }
    }

    fn execute(
        &self,
        context: &mut ConnectionContext<'_>,
        execute: &Execute<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let mut options = execute.options;
        let meter = context.meter();
        let prepared = match self.lookup_statement(
            context.client,
            execute.id,
            options.skip_metadata,
            &meter,
        ) {
            Ok(prepared) => prepared,
            Err(error) => return reject_lookup(context, out, error),
        };
        self.start_trace(context, ClientRequest::Execute(execute, &prepared), out);
        if prepared.has_changeable_columns && execute.result_metadata_id.is_none() {
            // Before v5, the request does not identify the result metadata that the client cached.
            options.skip_metadata = false;
        }
        let params = StatementParams {
            options: &options,
            keyspace: prepared.keyspace.as_deref(),
            metadata_id: execute.result_metadata_id,
        };
        self.start_statement(context, &prepared, params, &meter, out)
    }

    fn batch(
        &self,
        context: &mut ConnectionContext<'_>,
        batch: &Batch<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let keyspace = batch.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let mut statements = Vec::with_capacity(batch.statements.len());
        let meter = context.meter();
        if let Err(limit) = meter.charge(LOOKUP_COST * batch.statements.len()) {
            return reject_lookup(context, out, limit.into());
        }
        let mut previous_id = None;
        for statement in batch.statements.iter() {
            let id = match statement.source {
                StatementSource::Prepared(id) => Some(id),
                StatementSource::Text(_) => None,
            };
            let is_repeated = std::mem::replace(&mut previous_id, id) == id;
            let prepared = match statement.source {
                StatementSource::Prepared(_)
                    if is_repeated && let Some((previous, _)) = statements.last() =>
                {
                    Ok(LocalArc::clone(previous))
                }
                StatementSource::Prepared(id) => {
                    self.lookup_statement(context.client, id, false, &meter)
                }
                StatementSource::Text(text) => self
                    .plan(context.client, &schema, keyspace, text, None, &meter)
                    .map(LocalArc::new),
            };
            match prepared {
                Ok(prepared) => statements.push((prepared, statement.values)),
                Err(error) => return reject_lookup(context, out, error),
            }
        }
        if !self.shared.status.is_serving() {
            return self.reject(out, self.shared.status.not_serving_error());
        }
        context.operation_type = OperationType::Write;
        context.tables = RequestTables::from_ids(
            statements.iter().filter_map(|(statement, _)| statement.table()),
        );
        context.observation.statement = self.batch_stats(batch.kind, &statements, &context.tables);
        self.start_trace(context, ClientRequest::Batch(batch, &statements), out);
        if let Some((first, _)) = statements.first() {
            self.trace_statement(context, first, &batch.options);
        }
        let summary = statements.first().map(|(prepared, values)| RequestSummary {
            prepared,
            rest_of_batch: statements.get(1..).unwrap_or_default(),
            values,
            is_long: false,
        });
        let identity = &context.client.identity;
        self.run(context, summary, &meter, out, |context, budget, out| {
            let services = self.services();
            let schema = &*schema;
            let options = &batch.options;
            let request = Request {
                services,
                schema,
                context,
                meter: &meter,
                identity,
                options,
                keyspace,
                metadata_id: None,
            };
            helenus_query::execute_batch(&request, batch.kind, &statements, budget, out)
        })
    }

    fn is_read(&self, client: &Client, request: &cql_lite::wire::Request<'_>) -> bool {
        match request {
            cql_lite::wire::Request::Query(query) => {
                let keyword = query.text.trim_start().get(.."SELECT".len());
                keyword.is_some_and(|keyword| keyword.eq_ignore_ascii_case("SELECT"))
            }
            cql_lite::wire::Request::Execute(execute) => {
                let statements = &self.shared.state.statements;
                let key = execute.id.first_chunk();
                let cached = key.and_then(|key| statements.get(key, &client.identity));
                cached.is_some_and(|cached| is_select(&cached.prepared))
            }
            _ => false,
        }
    }

    fn commutative_timestamp(
        &self,
        client: &Client,
        request: &cql_lite::wire::Request<'_>,
    ) -> Option<i64> {
        let cql_lite::wire::Request::Execute(execute) = request else { return None };
        let cached =
            self.shared.state.statements.get(execute.id.first_chunk()?, &client.identity)?;
        if !cached.prepared.is_commutative_write() {
            return None;
        }
        execute.options.timestamp.or_else(|| {
            let now_micros = self.shared.status.clock.checked_micros()?;
            Some(self.services().timestamps.next_from(now_micros))
        })
    }

    fn admission_delay(&self) -> Option<BoxFuture<'static, ()>> {
        let status = &self.shared.status;
        if !status.clock.is_suspect() || !status.waits_for_clock() {
            return None;
        }
        let clock = status.clock.clone();
        let runtime = self.shared.tasks.runtime().clone();
        Some(Box::pin(async move {
            runtime.timeout(2 * SETTLE_TIME, clock.wait_until_trusted()).await;
        }))
    }

    fn cpu_shares(&self) -> Option<Arc<CpuShares>> {
        let has_logins = self.services().auth.authenticator != Authenticator::None;
        has_logins.then(|| self.workers().cpu_shares().clone())
    }

    fn service_level(&self, identity: &Identity) -> Option<EffectiveLevel> {
        let Identity::Role { id, .. } = identity else { return None };
        let roles = self.metadata().roles();
        Some(roles.level_sources(roles.by_id(*id)?)?.effective())
    }

    fn run_expensive(&self, client: ClientId, job: Box<dyn FnOnce() + Send>) {
        let workers = self.shared.workers.clone();
        let submit = move || {
            if let Err(error) = workers.expensive().submit(client, job) {
                tracing::debug!(?client, %error, "cannot queue an expensive request");
            }
        };
        let Some(delay) = self.admission_delay() else { return submit() };
        // A connection has one such job at a time, which bounds these tasks.
        let delayed = Box::pin(async move {
            delay.await;
            submit();
        });
        let tasks = &self.shared.tasks;
        tasks.spawn("delayed request", tasks.cancel_on_stop(delayed));
    }

    fn cancel_remote_work(&self, client: ClientId) {
        self.services().coordinator.report_client_left(client);
    }

    fn watermark(&self) -> Position {
        self.engine().commit_log().acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.engine().commit_log().submit_deferred_writes(LogPosition(position));
    }

    fn end_turn(&self) {
        self.services().coordinator.end_turn();
    }

    fn watermark_signal(&self) -> &Signal {
        self.engine().commit_log().watermark_signal()
    }

    fn is_backlogged(&self, client: ClientId) -> bool {
        self.workers().is_backlogged(client, WORKER_BACKLOG_MAX)
            || self.shared.state.write_queue.is_congested()
    }

    fn failure(&self) -> Option<ErrorBody> {
        let error = self.engine().failure()?;
        Some(ErrorBody::server(format!("the node rejects writes until it is restarted: {error}")))
    }
}

impl RequestHandler {
    /// Creates the handler. A `slow_query_threshold` of zero disables the slow query log.
    pub fn new(
        services: Arc<Services>,
        status: ServingStatus,
        state: RequestState,
        tasks: Supervisor,
        dialect: Dialect,
        slow_query_threshold: Live<Duration>,
    ) -> RequestHandler {
        let shared = Shared {
            workers: services.workers.clone(),
            services: services.into(),
            status,
            state,
            admin: OnceLock::new(),
            tasks,
            audited_changes: Arc::new(Semaphore::new(AUDITED_CHANGES_MAX)),
            dialect,
            slow_query_threshold,
            slow_query_log_limiter: LogRateLimiter::default(),
            failure_log_limiter: LogRateLimiter::default(),
        };
        let striped = StripedArc::new(shared);
        RequestHandler { shared: striped.local().clone(), striped: Some(Arc::new(striped)) }
    }

    /// Like `clone`, but touches no reference count that all threads share.
    fn clone_locally(&self) -> RequestHandler {
        let shared = self.striped.as_ref().map_or(&self.shared, |striped| striped.local());
        RequestHandler { shared: shared.clone(), striped: None }
    }

    /// Makes `admin` serve the admin requests of clients. Call it once.
    pub fn set_admin_handler(&self, admin: Box<dyn AdminHandler>) {
        let is_first = self.shared.admin.set(admin).is_ok();
        debug_assert!(is_first, "the node already has an admin handler");
    }

    fn start_statement(
        &self,
        context: &mut ConnectionContext<'_>,
        prepared: &LocalArc<Prepared>,
        params: StatementParams<'_>,
        meter: &Meter,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        if !self.shared.status.is_serving() {
            return self.reject(out, self.shared.status.not_serving_error());
        }
        context.operation_type = prepared.operation_type();
        context.tables = prepared.tables();
        let StatementParams { options, keyspace, metadata_id } = params;
        context.observation.statement =
            self.statement_stats(prepared).map(|stats| stats.local().clone());
        self.trace_statement(context, prepared, options);
        let is_long = options.paging_state.is_some() && options.page_size >= Some(LONG_PAGE_ROWS);
        let summary =
            RequestSummary { prepared, rest_of_batch: &[], values: &options.values, is_long };
        let identity = &context.client.identity;
        self.run(context, Some(summary), meter, out, |context, budget, out| {
            let services = self.services();
            let state = self.metadata().borrow_state();
            let schema = &*state.schema;
            let request = Request {
                services,
                schema,
                context,
                meter,
                identity,
                options,
                keyspace,
                metadata_id,
            };
            helenus_query::execute(&request, prepared, budget, out)
        })
    }

    /// Runs `execute` inline, and defers the request if it cannot complete. `summary` identifies a
    /// deferred request in the slow query log and the running requests table.
    fn run<F>(
        &self,
        connection: &mut ConnectionContext<'_>,
        summary: Option<RequestSummary<'_>>,
        meter: &Meter,
        out: &mut ResponseWriter<'_>,
        execute: F,
    ) -> HandlerOutcome
    where
        F: FnOnce(&RequestContext, &mut Budget, &mut ResponseWriter<'_>) -> Result<Execution>,
    {
        let now_micros = match self.shared.status.clock.checked_reading() {
            Some((_, now))
                if self.shared.status.may_have_been_held_up(connection.client, now)
                    && summary.is_none_or(|summary| may_write(summary.prepared)) =>
            {
                return self.reject(out, ServingStatus::held_up_error());
            }
            Some((now_micros, _)) => now_micros,
            // Drivers, operators and health checks must still be able to connect.
            None if summary.is_some_and(|summary| summary.prepared.is_introspection()) => {
                self.services().clock.wall_micros()
            }
            None => return self.delay_or_reject_for_clock(connection, out),
        };
        let context = RequestContext {
            driver_timeout: connection.client.driver_timeout,
            origin: Some(connection.client.address),
            client: connection.client.id,
            timeout: connection.client.timeout,
            trace: connection.observation.span.clone(),
            class: connection.class,
            account: connection.memory.map(|memory| memory.client().clone()),
            ..RequestContext::new(now_micros)
        };
        // If the previous request was rejected for lack of memory, any large one will be too. Limit
        // the budget so that such a request fails before doing much work. The small budget still
        // suffices for any response that would be admitted.
        let is_starved = connection.memory.is_some_and(|memory| memory.is_starved());
        // While the compute pool has a queue, send scans there instead of delaying cheap requests
        // on this thread. Requests that are known to be long are sent there too.
        let use_small_budget = is_starved
            || summary.is_some_and(|summary| summary.is_long)
            || self.workers().compute().pending() > 0;
        let units_max = if use_small_budget { SMALL_BUDGET_UNITS } else { u64::MAX };
        let units = connection.budget.units.min(units_max);
        let mut budget = Budget::new(units.max(1));
        let execution = execute(&context, &mut budget, out);
        connection.budget.spend(1 + units.saturating_sub(budget.units));
        if let Err(error) = &execution
            && (error.needs_restart()
                || connection.class == WorkClass::Inline && error.needs_replan())
        {
            connection.needs_restart = true;
            return HandlerOutcome::RESPONDED;
        }
        let audit = self.audit(connection.client, summary.as_ref(), &execution);
        match execution {
            Ok(Execution::Complete { hold_until: hold }) => {
                if let Some(audit) = audit {
                    audit.finish(None, false);
                }
                HandlerOutcome::Responded { hold_until: hold.map(|position| position.0) }
            }
            Ok(Execution::Deferred(deferred)) if is_starved && deferred.has_exhausted_budget() => {
                if let Some(memory) = connection.memory {
                    memory.record_rejection();
                }
                reject_overloaded(audit, out)
            }
            Ok(Execution::Deferred(deferred)) => {
                connection.may_restart = deferred.may_restart();
                let mut memory = None;
                if meter.allocated() > UNRESERVED_BYTES {
                    memory = meter.retain();
                }
                let request = DeferredRequest { context, deferred, audit, memory };
                self.defer(connection, summary, request, out)
            }
            Err(mut error) => {
                if let Some(span) = &context.trace {
                    span.private_event(|| format!("Rejected: {error}"));
                }
                if let Some(audit) = audit {
                    audit.finish(Some(&error), false);
                }
                // In a batch, it is not known which statement failed.
                if let Some(RequestSummary { prepared, rest_of_batch: [], .. }) = summary {
                    let keyspace = prepared.keyspace.as_deref();
                    error = self.advise(error, connection.client, keyspace, &prepared.text);
                }
                self.reject(out, error)
            }
        }
    }

    /// Detaches the response and returns the future that completes it.
    fn defer(
        &self,
        connection: &ConnectionContext<'_>,
        summary: Option<RequestSummary<'_>>,
        request: DeferredRequest,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let DeferredRequest { context, deferred, audit, memory } = request;
        let mut reservation = connection.memory.map(|memory| memory.reserve());
        let try_reserve = |reservation: &mut ResponseReservation| {
            reservation.try_grow(out.body_bytes())
                && reservation.try_resize_working(deferred.buffered_bytes())
        };
        if !reservation.as_mut().is_none_or(try_reserve) {
            // Only read results can be too large, so no write has been applied.
            return reject_overloaded(audit, out);
        }
        let is_audited_change = audit.as_ref().is_some_and(|audit| audit.may_change_metadata());
        let mut permit = None;
        if is_audited_change {
            permit = self.shared.audited_changes.try_acquire_arc();
            if permit.is_none() {
                return reject_overloaded(audit, out);
            }
        }
        let now = self.services().clock.monotonic();
        let timer =
            summary.and_then(|summary| self.start_slow_query_timer(connection, &summary, now));
        let mut pending = PendingResponse::new(out.detach());
        pending.reservation = reservation;
        if connection.operation_type == OperationType::Other
            && let Some(summary) = summary
        {
            let client = connection.client.clone();
            let prepared = summary.prepared.clone();
            pending.unresolved = Some(Box::new(UnresolvedStatement { client, prepared }));
        }
        pending.ticket = summary.map(|RequestSummary { prepared, rest_of_batch, .. }| {
            let origin = (connection.client.address, connection.stream);
            self.shared.state.running.register(origin, prepared.clone(), rest_of_batch.len(), now)
        });
        let handler = self.clone_locally();
        let is_large = memory.as_ref().is_some_and(|memory| memory.bytes() >= LARGE_PLAN_BYTES);
        let mut future: BoxFuture<'static, _> = Box::pin(async move {
            // `pending` is borrowed, because passing it by value would store it twice in this future.
            let services = handler.shared.services.local();
            let result = deferred.complete(services, &context, &mut pending).await;
            drop(memory);
            let response = handler.finish_deferred(result, pending, audit);
            if let Some(timer) = &timer {
                handler.log_if_slow(timer);
            }
            response
        });
        if is_large {
            future = Box::pin(LargeRequest(future));
        }
        HandlerOutcome::Pending(match permit {
            None => future,
            Some(permit) => Box::pin(UncancellableChange {
                remainder: Some((future, permit)),
                tasks: self.shared.tasks.clone(),
            }),
        })
    }

    /// Returns the statement with this id, replanned if the schema has changed.
    ///
    /// Fails with UNPREPARED if it is not cached or the client must refresh its metadata.
    fn lookup_statement(
        &self,
        client: &Client,
        id: &[u8],
        skip_metadata: bool,
        meter: &Meter,
    ) -> Result<LocalArc<Prepared>> {
        let (key, digest) = id.split_first_chunk().ok_or_else(|| unprepared(id))?;
        let cached = self.shared.state.statements.get(key, &client.identity);
        let mut cached = cached.ok_or_else(|| unprepared(id))?;
        let prepared = &cached.prepared;
        if !prepared.is_current(&self.metadata().borrow_state().schema) {
            let keyspace = prepared.keyspace.as_deref();
            cached = self.prepare_and_cache(client, keyspace, &prepared.text, None, meter)?;
        }
        if cached.is_stale_for(client, digest, skip_metadata) {
            return Err(unprepared(id));
        }
        Ok(cached.prepared)
    }

    fn check_login(&self, client: &Client) -> Result<()> {
        Authorizer::new(self.services(), &self.metadata().roles(), &client.identity).map(drop)
    }

    /// Plans a statement. Its errors reveal the schema, so only a valid login receives them.
    fn plan(
        &self,
        client: &Client,
        schema: &Schema,
        keyspace: Option<&str>,
        text: &str,
        trace: Option<&Span>,
        meter: &Meter,
    ) -> Result<Prepared> {
        prepare_statement(schema, keyspace, text, self.dialect(client, text), trace, meter)
            .map_err(|error| self.shared.status.explain_planning_error(error))
            .map_err(|error| self.check_login(client).err().unwrap_or(error))
            .map_err(|error| self.advise(error, client, keyspace, text))
    }

    /// Returns the dialect in which `text` is planned for `client`.
    #[inline]
    fn dialect(&self, client: &Client, text: &str) -> Dialect {
        match self.shared.dialect {
            Dialect::Cassandra5 => dialect::cassandra_unless_explained(client, text),
            dialect => dialect,
        }
    }

    fn prepare_and_cache(
        &self,
        client: &Client,
        keyspace: Option<&str>,
        text: &str,
        trace: Option<&Span>,
        meter: &Meter,
    ) -> Result<CachedStatement> {
        let schema = self.metadata().schema();
        let prepared = self.plan(client, &schema, keyspace, text, trace, meter)?;
        self.shared.state.statements.put(prepared, &client.identity, schema.epoch)
    }

    #[cold]
    fn delay_or_reject_for_clock(
        &self,
        connection: &mut ConnectionContext<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let status = &self.shared.status;
        if connection.class == WorkClass::Inline && status.waits_for_clock() {
            // The restart waits for the clock, and keeps the order of the connection's writes.
            connection.needs_restart = true;
            return HandlerOutcome::RESPONDED;
        }
        self.reject(out, status.suspect_clock_error())
    }

    fn reject_or_restart(
        &self,
        context: &mut ConnectionContext<'_>,
        out: &mut ResponseWriter<'_>,
        error: Error,
    ) -> HandlerOutcome {
        if error.needs_restart() {
            context.needs_restart = true;
            return HandlerOutcome::RESPONDED;
        }
        self.reject(out, error)
    }

    fn reject(&self, out: &mut ResponseWriter<'_>, error: Error) -> HandlerOutcome {
        self.shared.state.rejections.record(&error);
        out.error(&ErrorBody::from(error));
        HandlerOutcome::RESPONDED
    }

    /// Returns the services that statements execute against.
    pub fn services(&self) -> &Arc<Services> {
        &self.shared.services
    }

    fn engine(&self) -> &Engine {
        self.shared.services.replica.engine()
    }

    fn metadata(&self) -> &Metadata {
        &self.shared.services.metadata
    }

    fn workers(&self) -> &Workers {
        &self.shared.workers
    }
}

/// A deferred request with a large plan, which no other connection waits for.
struct LargeRequest(BoxFuture<'static, helenus_transport::DeferredResponse>);

impl Future for LargeRequest {
    type Output = helenus_transport::DeferredResponse;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        stretch::leave();
        self.0.as_mut().poll(context)
    }
}

impl Drop for LargeRequest {
    fn drop(&mut self) {
        stretch::leave();
    }
}

/// A request that could not complete inline.
struct DeferredRequest {
    context: RequestContext,
    deferred: Deferred,
    audit: Option<Box<StatementAudit>>,
    /// Covers the plan and the evaluated terms.
    memory: Option<MemoryPermit>,
}

/// The client's parameters for one statement. See [`Request`].
#[derive(Clone, Copy)]
struct StatementParams<'a> {
    options: &'a QueryOptions<'a>,
    keyspace: Option<&'a str>,
    metadata_id: Option<&'a [u8]>,
}

/// Identifies a request for diagnostics.
#[derive(Clone, Copy)]
struct RequestSummary<'a> {
    prepared: &'a LocalArc<Prepared>,
    /// The further statements in the same batch.
    rest_of_batch: &'a [(LocalArc<Prepared>, Values<'a>)],
    values: &'a Values<'a>,
    /// Whether this continues a paged read with a large page size.
    is_long: bool,
}

fn reject_overloaded(
    audit: Option<Box<StatementAudit>>,
    out: &mut ResponseWriter<'_>,
) -> HandlerOutcome {
    let error = overloaded_error();
    if let Some(audit) = audit {
        audit.finish(Some(&Error::overloaded(&error.message)), false);
    }
    out.error(&error);
    HandlerOutcome::RESPONDED
}

/// Responds to a failure to find or plan a statement, which does not count as a rejection.
fn reject_lookup(
    context: &mut ConnectionContext<'_>,
    out: &mut ResponseWriter<'_>,
    error: Error,
) -> HandlerOutcome {
    context.needs_restart = error.needs_restart();
    out.error(&ErrorBody::from(error));
    HandlerOutcome::RESPONDED
}

fn is_select(prepared: &Prepared) -> bool {
    matches!(prepared.operation_type(), OperationType::Read | OperationType::Range)
}

fn may_write(prepared: &Prepared) -> bool {
    !is_select(prepared) && !prepared.is_introspection()
}

fn unprepared(id: &[u8]) -> Error {
    let message = format!(
        "Prepared query with ID {} not found (it was not prepared on this host, was evicted from \
         the cache, or must be prepared again to refresh its metadata)",
        hex(id)
    );
    Error::new(ErrorKind::Unprepared { id: id.to_vec() }, message)
}
