//! Executes statements step by step and writes their responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::wire::{BatchKind, Consistency, QueryOptions, ResponseBody, ResponseWriter, Values};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::LogPosition;
use helenus_storage::{BlockList, Budget};

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ReplicatedWrite;
use helenus_schema::{Schema, Table};
use helenus_telemetry::Trace;

use super::bindings::Bindings;
use super::cas_forwarding::CasRequest;
use super::ddl::{self, DdlContext, DdlPlan};
use super::describe;
use super::execution::{Request, Step, WaitOutcome};
use super::guardrails::definition::check_drop_table;
use super::guardrails::statement::{check_modifications, check_select};
use super::modify::{
    self, ModifyExecution, ModifyPlan, WriteParams, WriteProgress, WriteStatement,
};
use super::prepared::{BatchPlan, Plan, Prepared};
use super::select::SelectExecution;
use super::services::Services;

/// An executing statement or batch.
pub struct Execution {
    state: State,
    /// Set if the client requested tracing.
    trace: Option<Arc<Trace>>,
}

enum State {
    Select(Box<SelectExecution>),
    Modify(Box<ModifyExecution>),
    /// A replicated write. `None` once its future has been returned to the caller.
    Write(Option<ReplicatedWrite>),
    /// The replicated write succeeded or failed.
    Written(Result<Option<LogPosition>>),
    /// A forwarded CAS request. `None` once its future has been returned to the caller.
    Forwarding(Option<BoxFuture<'static, WaitOutcome>>),
    /// The forwarded request completed.
    Forwarded(Result<Box<ResponseBody>>),
    /// A schema change or truncation that awaits the metadata log.
    SchemaChange {
        prepared: Arc<Prepared>,
        keyspace: Option<String>,
        now: i64,
    },
    /// The schema change or truncation succeeded or failed.
    SchemaChanged(Result<Box<DdlPlan>>),
    /// The response is written, and is held until the commit log reaches this position.
    Done(Option<LogPosition>),
}

impl std::fmt::Debug for Execution {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match &self.state {
            State::Select(_) => "Execution(SELECT)",
            State::Modify(_)
            | State::Write(_)
            | State::Written(_)
            | State::Forwarding(_)
            | State::Forwarded(_) => "Execution(modification)",
            State::SchemaChange { .. } | State::SchemaChanged(_) => "Execution(schema)",
            State::Done(_) => "Execution(done)",
        })
    }
}

/// The per-request parameters of an execution.
#[derive(Debug, Clone, Copy)]
pub struct ExecutionParams<'a> {
    /// Bound values, consistency level and paging options.
    pub options: &'a QueryOptions<'a>,
    /// The connection's current keyspace.
    pub keyspace: Option<&'a str>,
    /// The client's cached result metadata id (v5 `EXECUTE` only).
    pub metadata_id: Option<&'a [u8]>,
    /// Set if the client requested tracing.
    pub trace: Option<&'a Arc<Trace>>,
}

/// Batch-level options.
#[derive(Clone, Copy)]
struct BatchOptions {
    kind: BatchKind,
    timestamp: Option<i64>,
}

/// Returns the request time in microseconds, and in the seconds used for expiry.
fn request_time(services: &Services, options: &QueryOptions<'_>) -> (i64, i64) {
    let now = services.clock.wall_micros();
    let now_seconds = match options.now_in_seconds {
        Some(seconds) => i64::from(seconds),
        None => now.div_euclid(1_000_000),
    };
    (now, now_seconds)
}

impl Execution {
    fn new(state: State) -> Execution {
        Execution { state, trace: None }
    }

    /// Starts executing a statement. The execution retains no borrow of the request.
    pub fn begin(
        services: &Services,
        schema: &Schema,
        prepared: &Arc<Prepared>,
        params: ExecutionParams<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let mut execution = Self::begin_untraced(services, schema, prepared, params, writer)?;
        if let Some(trace) = params.trace {
            execution.begin_trace(services, trace);
        }
        Ok(execution)
    }

    fn begin_untraced(
        services: &Services,
        schema: &Schema,
        prepared: &Arc<Prepared>,
        params: ExecutionParams<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let (now, now_seconds) = request_time(services, params.options);
        let bindings = Bindings::new(&params.options.values, &prepared.markers)?;
        match &prepared.plan {
            Plan::Select(plan) => {
                check_read(params.options.consistency)?;
                let guardrails = &services.guardrails;
                if guardrails.checks_reads {
                    check_select(&guardrails.limits, plan, params.options.consistency, writer)?;
                }
                let metadata_is_current =
                    params.metadata_id.is_none_or(|id| id == prepared.metadata_id);
                let request = Request {
                    bindings,
                    options: params.options,
                    version: writer.version(),
                    now,
                    now_seconds,
                    changed_metadata: (!metadata_is_current).then_some(prepared.metadata_id),
                };
                let encoded = prepared.encoded_columns(request.version);
                let select = SelectExecution::begin(
                    plan,
                    services,
                    schema,
                    &request,
                    encoded,
                    prepared.fingerprint,
                    writer,
                )?;
                Ok(Execution::new(State::Select(Box::new(select))))
            }
            Plan::Modify(plan) => {
                let statement = WriteStatement { plan: Arc::clone(plan), bindings };
                let statements = std::slice::from_ref(&statement);
                let cas_request = CasRequest::Statement(prepared);
                Self::write(services, schema, statements, (None, cas_request), params, writer)
            }
            Plan::Batch(batch) => {
                let statement = |plan: &Arc<ModifyPlan>| WriteStatement {
                    plan: Arc::clone(plan),
                    bindings: bindings.clone(),
                };
                let statements: Vec<WriteStatement<'_>> =
                    batch.statements.iter().map(statement).collect();
                let timestamp = batch.timestamp(&bindings, services, now)?;
                let batch_options = Some(BatchOptions { kind: batch.kind, timestamp });
                let cas_request = CasRequest::Statement(prepared);
                Self::write(
                    services,
                    schema,
                    &statements,
                    (batch_options, cas_request),
                    params,
                    writer,
                )
            }
            Plan::Use(name) => {
                if schema.keyspace(name).is_none() {
                    return Err(Error::invalid(format!("Keyspace '{name}' does not exist")));
                }
                writer.set_keyspace(name);
                Ok(Execution::new(State::Done(None)))
            }
            Plan::Describe(describe) => {
                describe::execute(services, schema, params.keyspace, describe, writer)?;
                Ok(Execution::new(State::Done(None)))
            }
            Plan::Truncate(_) | Plan::Ddl(_) => Ok(Execution::new(State::SchemaChange {
                prepared: Arc::clone(prepared),
                keyspace: params.keyspace.map(str::to_owned),
                now: services.timestamps.next(),
            })),
        }
    }

    /// Starts executing a protocol-level batch, in which each statement has its own values.
    pub fn begin_batch(
        services: &Services,
        schema: &Schema,
        kind: BatchKind,
        statements: &[(Arc<Prepared>, Values<'_>)],
        params: ExecutionParams<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let mut planned = Vec::with_capacity(statements.len());
        for (prepared, values) in statements {
            let Plan::Modify(plan) = &prepared.plan else {
                return Err(Error::invalid(
                    "Invalid statement in batch: only UPDATE, INSERT and DELETE statements are \
                     allowed.",
                ));
            };
            let bindings = Bindings::new(values, &prepared.markers)?;
            planned.push(WriteStatement { plan: Arc::clone(plan), bindings });
        }
        let plans: Vec<&ModifyPlan> = planned.iter().map(|s| &*s.plan).collect();
        modify::check_batch(kind, &plans, false)?;
        let batch_options = Some(BatchOptions { kind, timestamp: None });
        let cas_request = (batch_options, CasRequest::Batch(kind, statements));
        let mut execution = Self::write(services, schema, &planned, cas_request, params, writer)?;
        if let Some(trace) = params.trace {
            execution.begin_trace(services, trace);
        }
        Ok(execution)
    }

    /// Traces the start of the execution and stores the trace for later steps.
    #[cold]
    fn begin_trace(&mut self, services: &Services, trace: &Arc<Trace>) {
        match &self.state {
            State::Select(select) => select.trace_sources(services, trace),
            State::Modify(_) => trace.event("Acquiring partition locks for read-before-write"),
            State::SchemaChange { .. } => trace.event("Planning schema change"),
            State::Write(_) => trace.event("Sending mutations to replicas"),
            State::Forwarding(_) => {
                trace.event("Forwarding conditional update to the partition's replica")
            }
            State::Written(_) | State::Forwarded(_) | State::SchemaChanged(_) | State::Done(_) => {}
        }
        self.trace = Some(Arc::clone(trace));
    }

    fn write(
        services: &Services,
        schema: &Schema,
        statements: &[WriteStatement<'_>],
        (batch_options, cas_request): (Option<BatchOptions>, CasRequest<'_>),
        params: ExecutionParams<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let options = params.options;
        check_write(statements, options)?;
        let (now, now_seconds) = request_time(services, options);
        if services.guardrails.checks_writes {
            let batch = batch_options.and_then(|batch| batch.timestamp);
            check_modifications(services, statements, batch, options, now, writer)?;
        }
        let timestamp = match batch_options.and_then(|batch| batch.timestamp).or(options.timestamp)
        {
            Some(timestamp) => timestamp,
            None => services.timestamps.next(),
        };
        let consistency = options.consistency;
        let times = WriteParams { timestamp, now, now_seconds, consistency };
        let batch = batch_options.map(|batch| batch.kind);
        let trace = params.trace.map(|trace| &**trace);
        let start = modify::begin(services, schema, statements, batch, times, trace, writer)?;
        Ok(Execution::new(match start {
            WriteProgress::Done(position) => State::Done(position),
            WriteProgress::Replicating(write) => State::Write(Some(write)),
            WriteProgress::NeedsRead(execution) => State::Modify(execution),
            WriteProgress::Forward(keyspace, token) => {
                let target = (keyspace, token);
                let version = writer.version();
                State::Forwarding(Some(cas_request.forward(services, target, options, version)?))
            }
        }))
    }

    /// Records a trace event if tracing is enabled.
    pub fn trace_event(&self, activity: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            trace.event(activity());
        }
    }

    /// Returns the memory that the execution holds, excluding its response buffer.
    pub fn buffered_bytes(&self) -> usize {
        match &self.state {
            State::Select(select) => select.sorted_bytes(),
            _ => 0,
        }
    }

    /// Advances the execution without blocking.
    pub fn step(
        &mut self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
        budget: &mut Budget,
    ) -> Result<Step> {
        let trace = self.trace.as_deref();
        match &mut self.state {
            State::Select(select) => select.step(services, writer, budget, trace),
            State::Modify(modify) => modify.step(services, writer, budget, trace),
            State::SchemaChange { prepared, keyspace, now } => {
                let change =
                    start_schema_change(services, prepared.clone(), keyspace.take(), *now)?;
                Ok(Step::Wait(change))
            }
            State::SchemaChanged(_) => self.finish_change(writer),
            State::Write(write) => match write.take() {
                Some(write) => Ok(Step::Wait(await_replicas(write))),
                None => Err(Error::server("write stepped while awaiting replica responses")),
            },
            State::Written(_) => {
                let State::Written(result) = std::mem::replace(&mut self.state, State::Done(None))
                else {
                    return Ok(Step::Yield);
                };
                let hold = result?;
                writer.void();
                Ok(Step::Done { hold })
            }
            State::Forwarding(response) => match response.take() {
                Some(response) => Ok(Step::Wait(response)),
                None => Err(Error::server("request stepped while awaiting a forwarded response")),
            },
            State::Forwarded(_) => {
                let State::Forwarded(response) =
                    std::mem::replace(&mut self.state, State::Done(None))
                else {
                    return Ok(Step::Yield);
                };
                writer.forward(*response?);
                Ok(Step::Done { hold: None })
            }
            State::Done(position) => Ok(Step::Done { hold: *position }),
        }
    }

    /// Fetches blocks for a read. Blocks on disk I/O.
    pub fn fetch(&mut self, services: &Services, blocks: BlockList) -> Result<()> {
        match &mut self.state {
            State::Select(select) => select.fetch(services, blocks),
            State::Modify(modify) => modify.fetch(services, blocks),
            State::Write(_)
            | State::Written(_)
            | State::Forwarding(_)
            | State::Forwarded(_)
            | State::SchemaChange { .. }
            | State::SchemaChanged(_)
            | State::Done(_) => Ok(()),
        }
    }

    /// Delivers the output of the future from the last [`Step::Wait`].
    pub fn outcome(&mut self, outcome: WaitOutcome) {
        match (outcome, &mut self.state) {
            (WaitOutcome::Locked(guard), State::Modify(modify)) => modify.on_locked(guard),
            (WaitOutcome::SchemaChanged(result), State::SchemaChange { .. }) => {
                self.state = State::SchemaChanged(result)
            }
            (WaitOutcome::Arrived(responses), State::Select(select)) => {
                select.on_responses(responses)
            }
            (WaitOutcome::RemoteRows(rows), State::Select(select)) => select.add_remote_rows(rows),
            (WaitOutcome::Arrived(responses), State::Modify(modify)) => {
                modify.on_read_responses(responses)
            }
            (WaitOutcome::Written(result), State::Modify(modify)) => modify.on_written(result),
            (WaitOutcome::Written(result), State::Write(_)) => self.state = State::Written(result),
            (WaitOutcome::Forwarded(result), State::Forwarding(_)) => {
                self.state = State::Forwarded(result)
            }
            // The current state does not expect this outcome.
            (
                WaitOutcome::Locked(_)
                | WaitOutcome::SchemaChanged(_)
                | WaitOutcome::Written(_)
                | WaitOutcome::Arrived(_)
                | WaitOutcome::RemoteRows(_)
                | WaitOutcome::Forwarded(_),
                _,
            ) => {}
        }
    }

    /// Writes the response to a completed schema change or truncation.
    fn finish_change(&mut self, writer: &mut ResponseWriter<'_>) -> Result<Step> {
        let State::SchemaChanged(result) = std::mem::replace(&mut self.state, State::Done(None))
        else {
            return Ok(Step::Yield);
        };
        let plan = result?;
        match &plan.event {
            Some(change) => writer.schema_change(change),
            None => writer.void(),
        }
        plan.warnings.iter().for_each(|warning| writer.warn(warning.clone()));
        Ok(Step::Done { hold: None })
    }
}

/// Returns a future that waits for a write's replicas.
pub(super) fn await_replicas(write: ReplicatedWrite) -> BoxFuture<'static, WaitOutcome> {
    Box::pin(async move { WaitOutcome::Written(write.outcome().await) })
}

/// Starts a schema change or truncation.
fn start_schema_change(
    services: &Services,
    prepared: Arc<Prepared>,
    keyspace: Option<String>,
    now: i64,
) -> Result<BoxFuture<'static, WaitOutcome>> {
    if matches!(prepared.plan, Plan::Truncate(_)) {
        check_drop_table(&services.guardrails.limits)?;
    }
    let metadata = Arc::clone(&services.metadata);
    let limits = services.guardrails.limits.clone();
    let uuid = services.random.uuid_v4();
    let coordinator = services.coordinator.clone();
    Ok(Box::pin(async move {
        let mut planned = DdlPlan::default();
        let plan = |state: &ClusterState| {
            planned = match &prepared.plan {
                Plan::Truncate(table) => truncate(state, table)?,
                Plan::Ddl(statement) => {
                    let ring = &state.ring;
                    let owned = |(name, nodes): (&str, usize)| (name.to_owned(), nodes);
                    let datacenters: BTreeMap<String, usize> =
                        ring.data_centers().into_iter().map(owned).collect();
                    let context = DdlContext {
                        keyspace: keyspace.as_deref(),
                        now,
                        uuid,
                        datacenters: &datacenters,
                        limits: &limits,
                    };
                    ddl::plan(&state.schema, &context, statement)?
                }
                _ => DdlPlan::default(),
            };
            Ok(planned.changes.iter().cloned().map(Change::from).collect())
        };
        let changed = match prepared.plan {
            Plan::Truncate(ref table) => coordinator.truncate(table, plan).await,
            _ => metadata.change(plan).await,
        };
        WaitOutcome::SchemaChanged(changed.map(|changed| {
            planned.warnings.extend(changed.lagging.iter().map(|host| {
                format!(
                    "The schema change is committed, but host {host} has not acknowledged it yet"
                )
            }));
            Box::new(planned)
        }))
    }))
}

fn truncate(state: &ClusterState, table: &Table) -> Result<DdlPlan> {
    // The table may have been dropped while the statement was queued.
    if state.schema.table_by_id(table.id).is_none() {
        return Err(Error::invalid(format!("table {} does not exist", table.name)));
    }
    let changes = vec![helenus_schema::Change::Truncate { table: table.id }];
    Ok(DdlPlan { changes, ..DdlPlan::default() })
}

impl BatchPlan {
    /// Evaluates the batch's `USING TIMESTAMP`.
    fn timestamp(
        &self,
        bindings: &Bindings<'_>,
        services: &Services,
        now: i64,
    ) -> Result<Option<i64>> {
        let environment = super::term::Environment::new(bindings, now, &*services.random);
        self.timestamp.as_ref().map_or(Ok(None), |term| modify::timestamp_value(term, &environment))
    }
}

fn check_read(consistency: Consistency) -> Result<()> {
    if consistency == Consistency::Any {
        return Err(Error::invalid("ANY ConsistencyLevel is only supported for writes"));
    }
    Ok(())
}

fn check_write(statements: &[WriteStatement<'_>], options: &QueryOptions<'_>) -> Result<()> {
    if options.consistency.is_serial() {
        return Err(Error::invalid("You must use conditional updates for serializable writes"));
    }
    let counter = statements.iter().map(|s| &s.plan.table).find(|table| table.counter);
    if let Some(table) = counter
        && options.consistency == Consistency::Any
    {
        return Err(Error::invalid(format!(
            "Consistency level ANY is not yet supported for counter table {}",
            table.name
        )));
    }
    let conditional = statements.iter().any(|s| s.plan.is_conditional());
    if conditional && options.serial_consistency.is_some_and(|consistency| !consistency.is_serial())
    {
        return Err(Error::invalid(
            "Invalid consistency for conditional update. Must be one of SERIAL or LOCAL_SERIAL",
        ));
    }
    Ok(())
}
