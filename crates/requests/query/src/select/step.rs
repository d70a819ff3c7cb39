//! A step of a range scan: a bounded read that yields partial groups, on this node or for a peer.
//!
//! A step changes no state and its request holds all of its inputs, so any node can run or repeat
//! it. `docs/format/internode.md` specifies the messages.

use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_coordinator::read::{Read, ReadParams, ResumePoint, Turn, is_finished};
use helenus_filter::{BoundFilter, decode_filter};
use helenus_internode::{Encoded, Failure, VerbRegistry};
use helenus_platform::codec::Reader;
use helenus_platform::encoding;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_platform::pool::ClientId;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{KeyspaceId, LogPosition};
use helenus_storage::read::RowFilter;
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{ReadCommand, ReadStatus, RowSelection};
use helenus_telemetry::{Counter, Registry};

use crate::masks::ColumnMasks;
use crate::prepared::{Plan, Prepared, prepare};
use crate::services::Services;

use super::aggregate::Aggregates;
use super::aggregator::{AggregateQuery, Aggregator, Checkpoint};
use super::evaluate::BoundTerms;
use super::filter_cost::FilterCost;
use super::groups::{Groups, malformed};
use super::read_stats::{InternalPages, ReadStats};
use super::step_message::{AggregateRequest, AggregateResponse};

/// The failure code of a step that the receiver could not complete.
const STEP_FAILED: u16 = Failure::FIRST_VERB_CODE + 2;
/// The time after its first row at which a step pauses. It bounds the work that is lost to a
/// failure, or done after a cancellation.
pub(super) const STEP_DURATION: Duration = Duration::from_millis(250);
/// The size of its groups at which a step pauses.
const STEP_BYTES: usize = 4 << 20;

/// The least [`AggregateStep::digest_rows`]. Scanning that many costs a few times their round trip.
pub(super) const DIGEST_ROWS_MIN: u64 = 8192;

/// Groups up to this size need no reservation.
const UNRESERVED_BYTES: usize = 16 << 10;

/// Metrics of aggregates over token ranges.
#[derive(Debug)]
pub struct AggregateMetrics {
    /// Steps that this node has completed, for any coordinator.
    pub steps: Arc<Counter>,
    /// Rows that those steps have read.
    pub rows: Arc<Counter>,
    /// Steps that this coordinator has requested again.
    pub retries: Arc<Counter>,
    /// Payload bytes of this coordinator's requests and their responses.
    pub bytes_exchanged: Arc<Counter>,
}

impl AggregateMetrics {
    /// Registers the metrics.
    pub fn new(registry: &Registry) -> AggregateMetrics {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        AggregateMetrics {
            steps: counter(
                "helenus_aggregate_steps_total",
                "Partial aggregates that this node computed, for any coordinator.",
            ),
            rows: counter(
                "helenus_aggregate_rows_total",
                "Rows that this node read for partial aggregates.",
            ),
            retries: counter(
                "helenus_aggregate_retries_total",
                "Partial aggregates requested again because a node failed or was slow.",
            ),
            bytes_exchanged: counter(
                "helenus_aggregate_exchanged_bytes_total",
                "Bytes of this coordinator's partial aggregate requests and their responses.",
            ),
        }
    }
}

/// A bounded part of an aggregate over a token range, which one node executes.
#[derive(Clone)]
pub(super) struct AggregateStep {
    pub(super) query: Arc<AggregateQuery>,
    pub(super) keyspace: KeyspaceId,
    pub(super) command: ReadCommand,
    pub(super) consistency: Consistency,
    /// The size of an internal page, in rows.
    pub(super) page_rows: u64,
    /// The number of rows after which the step pauses.
    pub(super) rows_max: u64,
    /// The number of primary key groups after which the step ends, or of top rows that it keeps.
    pub(super) groups_max: u64,
    /// The number of rows for which the step tries to compare digests instead of reconciling replicas.
    pub(super) digest_rows: Option<u64>,
    pub(super) resume: Option<Checkpoint>,
}

/// The result of a step.
pub(super) struct Partial {
    pub(super) groups: Groups,
    /// `None` if the step reached the end of its range or [`AggregateStep::groups_max`].
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) stats: ReadStats,
    /// Whether the digests of the replicas matched, if the step compared them.
    pub(super) is_confirmed: Option<bool>,
    /// Covers the groups of a step that ran on this node.
    pub(super) _memory: Option<MemoryPermit>,
}

/// A finished read of a step.
struct Aggregated {
    read: Read,
    partial: Partial,
    /// Whether the read has reached the end of its range.
    is_complete: bool,
    /// The units that it would have spent without a filter.
    work: u64,
}

impl AggregateStep {
    fn read_params(&self) -> ReadParams<'_> {
        ReadParams {
            consistency: self.consistency,
            speculative_retry: &self.query.plan.table.options.speculative_retry,
            read_repair: self.query.plan.table.options.read_repair.at(self.consistency),
            resume_point: self.resume.as_ref().map(|resume| ResumePoint {
                key: &resume.key,
                position: resume.position.as_ref(),
                rows_returned: 0,
            }),
            rows_hint: self.page_rows,
            yield_per_page: true,
            deferred: false,
        }
    }

    /// Runs the step on this node. Also returns the commit log position that the result depends on.
    pub(super) async fn run(
        mut self,
        services: &Services,
        context: &RequestContext,
        is_replica: bool,
    ) -> Result<(Partial, LogPosition)> {
        let coordinator = &services.coordinator;
        let mut command = self.command.clone();
        // A step can pause only at a row that reaches its sink. Unfiltered pages cost little here,
        // since the other replicas send only digests.
        // A view can pause anywhere, and needs the filter for its pointers.
        let is_view = self.query.plan.table.is_view();
        if is_replica
            && !is_view
            && self.query.filter.as_ref().is_some_and(|f| f.lookups().is_empty())
        {
            command.selection = RowSelection::All;
        }
        let mut is_confirmed = None;
        if let Some(digest_rows) = self.digest_rows
            && !is_view
            && self.reads_every_row(&command)
            && let Some((read, check)) =
                coordinator.read_with_digest(context, self.keyspace, &command, self.read_params())
        {
            let rows_max = self.rows_max.min(digest_rows);
            let step = AggregateStep { rows_max, ..self.clone() };
            // Even an error may be due to a row that another replica overwrites.
            if let Ok(Aggregated { read, partial, is_complete, work }) =
                step.aggregate(services, context, read, false).await
                && check.confirm(coordinator, context, &read, is_complete, work).await
            {
                let partial = Partial { is_confirmed: Some(true), ..partial };
                return Ok((partial, read.newest_position()));
            }
            is_confirmed = Some(false);
            // After the smallest piece, the replicas are likely to differ further on too.
            if digest_rows > DIGEST_ROWS_MIN {
                self.rows_max = rows_max;
            }
        }
        let params = self.read_params();
        let read = self.query.plan.open_read(services, context, self.keyspace, command, params)?;
        let Aggregated { read, partial, .. } =
            self.aggregate(services, context, read, true).await?;
        Ok((Partial { is_confirmed, ..partial }, read.newest_position()))
    }

    /// Returns whether neither storage nor the aggregator skips rows, which a digest must cover.
    fn reads_every_row(&self, command: &ReadCommand) -> bool {
        let AggregateQuery { plan, aggregates, .. } = &*self.query;
        matches!(command.selection, RowSelection::All)
            && !self.consistency.is_serial()
            && !aggregates.filters_partitions
            && !plan.distinct
            && plan.per_partition_limit.is_none()
    }

    async fn aggregate(
        self,
        services: &Services,
        context: &RequestContext,
        read: Read,
        may_fail_over: bool,
    ) -> Result<Aggregated> {
        let coordinator = &services.coordinator;
        let is_view = self.query.plan.table.is_view();
        let warn_tombstones = services.guardrails.limits.tombstone.warn();
        let mut aggregator =
            Aggregator::new(Arc::clone(&self.query), self.resume.clone(), warn_tombstones);
        aggregator.rows_max = self.rows_max;
        aggregator.bytes_max = STEP_BYTES;
        aggregator.groups_remaining = self.groups_max;
        aggregator.top_limit.rows = self.groups_max;
        let pages = InternalPages::new(self.page_rows);
        // The permit covers the groups.
        let sink = (aggregator, pages, services.memory.empty_permit(), (false, 0u64));
        let weight = self.query.plan.row_weight + self.query.filter_cost.weight;
        let tombstones_max = services.guardrails.limits.tombstone.fail();
        let mut pause_at = None;
        let status = Poll::Ready(ReadStatus::Yield);
        let read = read.run(coordinator, context, status, sink, move |read, sink, turn| {
            let Turn { coordinator, context, .. } = turn;
            let (aggregator, pages, memory, (is_complete, work)) = sink;
            let units = turn.budget.units;
            aggregator.meter = context.meter();
            let mut status = turn
                .budget
                .with_weight(weight, |budget| read.try_read(coordinator, aggregator, budget));
            if status.is_err()
                && may_fail_over
                && coordinator.fail_over(context, read, self.read_params())?
            {
                status = turn
                    .budget
                    .with_weight(weight, |budget| read.try_read(coordinator, aggregator, budget));
            }
            *work = work.saturating_add(units - turn.budget.units);
            *is_complete = matches!(status, Ok(Poll::Ready(ReadStatus::Done)));
            if status.as_ref().is_ok_and(is_finished) {
                aggregator.groups.keep_top(aggregator.top_limit);
            }
            aggregator.meter = Meter::default();
            let group_bytes = aggregator.groups.bytes();
            if group_bytes > UNRESERVED_BYTES && !memory.try_grow(group_bytes) {
                // The coordinator merges the partial groups, and fails the query if they do not fit.
                memory.force_grow(group_bytes);
                aggregator.rows_max = 0;
            }
            let status = aggregator.failure.take().map_or(status, Err)?;
            let Aggregator { rows_read, has_reached_limit, .. } = *aggregator;
            let plan = &self.query.plan;
            if pages.end_turn(plan, read, &status, rows_read, has_reached_limit, tombstones_max) {
                return Err(coordinator.too_many_tombstones(self.consistency));
            }
            if aggregator.key.is_some() || is_view {
                let now = turn.now();
                if now >= *pause_at.get_or_insert(now + STEP_DURATION) {
                    if is_view {
                        // Stopping at the next row would discard the rest of its batch.
                        read.pause();
                    } else {
                        aggregator.rows_max = 0;
                    }
                }
            }
            Ok(status)
        });
        let (read, (mut aggregator, pages, memory, (is_complete, work))) = read.await?;
        if is_view && let Some((key, position)) = read.paused_at() {
            aggregator.pause_at(key, position.as_deref());
        }
        let stats = pages.stats(&read, aggregator.rows_read);
        services.aggregate_metrics.steps.increment();
        services.aggregate_metrics.rows.add(stats.rows);
        if let Some(span) = &context.trace {
            read.trace_blocks(span);
        }
        context.trace_event(|| {
            format!("Aggregated {} rows into {} groups", stats.rows, aggregator.groups.len())
        });
        let Aggregator { groups, checkpoint, .. } = aggregator;
        let partial =
            Partial { groups, checkpoint, stats, is_confirmed: None, _memory: Some(memory) };
        // Without the filter, each rejected row would have cost a whole unit.
        let work = work.saturating_add(stats.rows).saturating_add(stats.tombstones);
        Ok(Aggregated { read, partial, is_complete, work })
    }

    /// Encodes the request. The statement must have the same plan at `schema_epoch`.
    pub(super) fn encode(
        &self,
        schema_epoch: u64,
        client: ClientId,
    ) -> Encoded<AggregateRequest<'static>> {
        let AggregateQuery { plan, terms, masks, now, per_partition, .. } = &*self.query;
        let mut command = Vec::new();
        ReplicaCommand::new(self.command.clone()).encode(&mut command);
        let request = AggregateRequest {
            client: client.0,
            schema_epoch,
            keyspace: &plan.table.keyspace,
            statement: &plan.text,
            consistency: self.consistency.code(),
            is_masked: masks.is_some(),
            now_micros: *now,
            page_rows: self.page_rows,
            rows_max: self.rows_max,
            groups_max: self.groups_max,
            per_partition: *per_partition,
            terms: terms.values.iter().map(|value| value.as_deref().map(Into::into)).collect(),
            resume: self.resume.as_ref().map(Into::into),
            command: &command,
            digest_rows: self.digest_rows,
        };
        Encoded::from_bytes(encoding::encode(&request))
    }

    /// Decodes a request and plans its statement, waiting up to `timeout` for its schema.
    async fn decode(
        services: &Services,
        payload: &[u8],
        timeout: Duration,
    ) -> Result<(AggregateStep, ClientId)> {
        let request: AggregateRequest<'_> = encoding::decode(payload).map_err(malformed)?;
        let AggregateRequest { schema_epoch, keyspace, statement, .. } = request;
        services.replica.catch_up(schema_epoch, timeout).await?;
        let schema = services.metadata.schema();
        if schema.epoch != schema_epoch {
            return Err(Error::server("the schema has changed"));
        }
        let meter = Meter::new(WorkClass::Inline, None);
        let Plan::Select(plan) =
            prepare(&schema, Some(keyspace), statement, Dialect::Helenus, None, &meter)?.plan
        else {
            return Err(not_an_aggregate());
        };
        let aggregates = plan.aggregates.clone().ok_or_else(not_an_aggregate)?;
        // A coordinator of the previous release then computes the step itself.
        if !plan.can_delegate(services.metadata.borrow_state().feature_level) {
            return Err(Error::server("the coordinator may have another plan"));
        }
        let keyspace = schema.keyspace(keyspace).ok_or_else(not_an_aggregate)?.id;
        let consistency = Consistency::decode(request.consistency)?;
        let masks = request.is_masked.then(|| ColumnMasks::new(&plan.table, false).map(Arc::new));
        let values = request.terms.iter().map(|term| term.map(|value| value.to_vec())).collect();
        let command =
            ReplicaCommand::decode(request.command, decode_filter).map_err(storage_error)?.read;
        let filter = match &command.selection {
            RowSelection::Filter(filter) => {
                Some(Arc::new(BoundFilter::from_row_filter(&**filter).map_err(storage_error)?))
            }
            RowSelection::All | RowSelection::Listed(_) => None,
        };
        let query = Arc::new(AggregateQuery {
            plan: Arc::clone(&plan),
            aggregates,
            filter_cost: filter.as_deref().map(FilterCost::new).unwrap_or_default(),
            filter,
            terms: BoundTerms { values, searches: Vec::new() },
            masks: masks.transpose()?,
            now: request.now_micros,
            now_seconds: command.now,
            random: Arc::clone(&services.random),
            per_partition: request.per_partition,
        });
        let step = AggregateStep {
            query,
            keyspace,
            command,
            consistency,
            page_rows: request.page_rows,
            rows_max: request.rows_max,
            groups_max: request.groups_max,
            digest_rows: request.digest_rows,
            resume: request.resume.map(Into::into),
        };
        Ok((step, ClientId(request.client)))
    }
}

impl Partial {
    fn encode(&self) -> Result<Encoded<AggregateResponse<'static>>> {
        let mut groups = Vec::new();
        self.groups.encode(&mut groups)?;
        let Partial { stats, is_confirmed, .. } = *self;
        let checkpoint = self.checkpoint.as_ref().map(Into::into);
        let response = AggregateResponse { stats, checkpoint, groups: &groups, is_confirmed };
        Ok(Encoded::from_bytes(encoding::encode(&response)))
    }

    pub(super) fn decode(aggregates: &Aggregates, payload: &[u8]) -> Result<Partial> {
        let AggregateResponse { stats, checkpoint, groups, is_confirmed } =
            encoding::decode(payload).map_err(malformed)?;
        let checkpoint = checkpoint.map(Into::into);
        let reader = &mut Reader::new(groups);
        let groups = Groups::decode(aggregates, reader)?;
        if !reader.is_empty() {
            return Err(malformed(reader.error("the end of a partial aggregate")));
        }
        Ok(Partial { groups, checkpoint, stats, is_confirmed, _memory: None })
    }
}

/// Decodes an [`AggregateResponse`] and its groups as the coordinator of `statement` would, for
/// fuzzing.
///
/// # Errors
///
/// Fails if the payload is malformed or the statement is not an aggregate query.
pub fn validate_partial_aggregate(statement: &Prepared, payload: &[u8]) -> Result<()> {
    let Plan::Select(plan) = &statement.plan else { return Err(not_an_aggregate()) };
    let aggregates = plan.aggregates.as_ref().ok_or_else(not_an_aggregate)?;
    Partial::decode(aggregates, payload)?;
    Ok(())
}

fn not_an_aggregate() -> Error {
    Error::server("the statement is not an aggregate query")
}

/// Registers the handlers for [`AggregateRequest`] and for the statistics of text indexes.
///
/// As for reads, the coordinator has authorized the statement, and the handler trusts it.
pub fn register_verbs(services: &Arc<Services>, verbs: &VerbRegistry) {
    // The services own internode messaging, which owns the handler.
    let services = Arc::downgrade(services);
    super::statistics::register_verb(services.clone(), verbs);
    verbs.serve(move |request: Encoded<AggregateRequest<'static>>, caller, responder| {
        let mut context = helenus_replica::request_context(caller);
        // A step that exceeds its allowance fails, and its coordinator runs it instead.
        context.class = WorkClass::Inline;
        let services = Weak::clone(&services);
        responder.defer_held(async move {
            match respond(services, &context, &request).await {
                Ok((response, position)) => Ok((response, Some(position.0))),
                Err(Error { message, .. }) => Err(Failure::new(STEP_FAILED, message)),
            }
        })
    });
}

async fn respond(
    services: Weak<Services>,
    context: &RequestContext,
    payload: &[u8],
) -> Result<(Encoded<AggregateResponse<'static>>, LogPosition)> {
    let services = services.upgrade().ok_or_else(|| Error::server("the node is stopping"))?;
    let Services { runtime, workers, .. } = &*services;
    let timeout = context.deadline.saturating_sub(services.clock.monotonic());
    let response = runtime.timeout(timeout, async {
        let (step, client) = AggregateStep::decode(&services, payload, timeout).await?;
        // The sender has chosen the timeout, which may be that of the statement.
        let context = &RequestContext { client, timeout: Some(timeout), ..context.clone() };
        let (partial, position) = step.run(&services, context, true).await?;
        let payload = workers.compute().run_for(client, move || partial.encode()).await;
        Ok((payload.map_err(|error| Error::overloaded(error.to_string()))??, position))
    });
    response.await.unwrap_or_else(|| Err(Error::server("the step has timed out")))
}
