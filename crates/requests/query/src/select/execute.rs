//! Executes one page of a planned `SELECT`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::types::duration::Duration as CqlDuration;
use cql_lite::wire::{Consistency, ResponseWriter};
use helenus_coordinator::read::{Read, ReadParams, ReadTask, ResumePoint, Turn, is_finished};
use helenus_filter::BoundFilter;
use helenus_platform::codec::Reader;
use helenus_platform::meter::Meter;
use helenus_platform::stripe::{LocalArc, StripedArc};
use helenus_request::context::RequestContext;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_request::guardrails::GuardrailConfig;
use helenus_request::workload::{PartitionAccess, RowCounts};
use helenus_schema::TableSource;
use helenus_storage::model::{
    KeyspaceId, LARGE_ROW_BYTES, LogPosition, PartitionBound, PartitionKey, PositionRange, Slice,
    Token,
};
use helenus_storage::read::RowFilter;
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus, RowSelection, Sink};

use super::aggregate::Grouping;
use super::aggregator::{AggregateQuery, Aggregator, Checkpoint};
use super::deadline::{Deadline, local_timeout};
use super::elements::element_ranges;
use super::evaluate::BoundTerms;
use super::filter_cost::FilterCost;
use super::groups::{TopLimit, groups_too_large};
use super::paging::PagingState;
use super::read_stats::{AGGREGATE_PAGE_ROWS, InternalPages, ReadStats};
use super::scan::{RangeScan, ScanLimit};
use super::search_rounds::SearchRound;
use super::sink::{BoundRanking, RowSink, SelectLimits, SelectProgress};
use super::sort::Sorter;
use super::statistics;
use super::step::AggregateStep;
use super::{QUERY_LEVEL, SelectPlan};
use crate::authorize::RowVisibility;
use crate::bindings::Bindings;
use crate::deferred::{Execution, RemainingWork};
use crate::dialect::{cassandra, scylla};
use crate::guardrails::read::{result_size_warning, result_too_large, tombstone_warning};
use crate::guardrails::statement::{check_combinations, check_page_size, check_partitions};
use crate::masks::ColumnMasks;
use crate::output::DeferredOutput;
use crate::prepared::{Prepared, begin_rows};
use crate::request::Request;
use crate::restriction::{
    Filter, IndexUsage, PartitionRestriction, RankedBy, RankedOrdering, decorate_key,
    read_partition_keys, retain_within, slices, token_range, vector_components,
};
use crate::services::Services;
use crate::source::{VirtualTableRead, virtual_rows};
use crate::term::{Environment, Term, TermValue};
use crate::virtual_table::DeferredRows;

/// Maximum `LIMIT` of an `ANN OF` or `BM25` query, as in Cassandra and ScyllaDB.
const TOP_K_MAX: u64 = 1000;

/// Writing more buffered groups or rows than this takes longer than ordinary reads should wait.
const EXPENSIVE_BUFFER_BYTES: usize = 2 << 20;

#[expect(clippy::large_enum_variant, reason = "a read that completes inline is not boxed")]
enum RowSource {
    Stored(Read),
    /// A virtual table, with the rows that other nodes have yet to contribute.
    Virtual(VirtualTableRead, Option<DeferredRows>),
    /// The groups of a token range, which replicas compute in parallel.
    Scan(Box<RangeScan>),
    /// A read that waits for the statistics of its text searches.
    Unopened(KeyspaceId, Box<ReadCommand>),
}

/// A `SELECT` whose restrictions and limits have been evaluated.
pub(super) struct BoundSelect {
    pub(super) command: ReadCommand,
    pub(super) progress: SelectProgress,
    pub(super) consistency: Consistency,
    /// The page size, in rows.
    pub(super) page_size: u64,
}

impl BoundSelect {
    /// Evaluates and validates `plan` without reading. `writer` receives only warnings.
    // `EXPLAIN` is a second caller. Unless this function and its steps are inlined, every read copies
    // their large results.
    #[inline(always)]
    pub(super) fn new(
        request: &Request<'_>,
        plan: &SelectPlan,
        environment: &Environment<'_>,
        masks: Option<Arc<ColumnMasks>>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<BoundSelect> {
        let Request { services, options, .. } = *request;
        let mut limits = evaluate_limits(plan, request, environment)?;
        let is_top_k = plan.restrictions.ranking.is_some();
        let consistency = if !plan.adjusts_consistency {
            options.consistency
        } else if is_top_k {
            check_top_k(plan, request, &limits, writer)?
        } else {
            plan.transactional_consistency(request)
        };
        // The `LIMIT` of a sorted query applies after all rows are read.
        let sort_limit = limits.rows;
        if plan.sort.is_some() {
            limits.rows = u64::MAX;
        }
        // If the result is a single page, a paging state can only come from another query.
        let state = match options.paging_state.filter(|_| !plan.is_single_page()) {
            Some(bytes) => {
                masks.as_ref().map_or(Ok(()), |masks| masks.check_paging(&plan.table))?;
                Some(PagingState::decode(bytes, plan.table.id)?)
            }
            None => None,
        };
        let guardrails = &services.guardrails.limits;
        let page_size =
            options.page_size.filter(|size| *size > 0 && !is_top_k).map(i32::unsigned_abs);
        let is_paged =
            plan.aggregates.is_some() || page_size.is_some_and(|size| sort_limit > u64::from(size));
        if plan.table.source == TableSource::Stored
            && let Some(page_size) = page_size
            && is_paged
        {
            let warning = check_page_size(guardrails, &plan.table, u64::from(page_size))?;
            if let Some(warning) = warning {
                writer.warn(warning);
            }
        }
        let page_size = page_size.map_or(AGGREGATE_PAGE_ROWS, u64::from);
        let now_seconds = request.now_seconds();
        let tombstones_max =
            if plan.reads_past_limit() { u64::MAX } else { guardrails.tombstone.fail() };
        let mut command = read_command(plan, now_seconds, tombstones_max, environment)?;
        check_in_guardrails(plan, guardrails, &command, writer)?;
        // Cassandra accepts a paged query, because its pager reads one partition at a time.
        if consistency.is_serial()
            && !is_paged
            && command.partitions.keys().len() > 1
            && !plan.table.is_transactional()
        {
            return Err(Error::invalid(
                "SERIAL/LOCAL_SERIAL consistency may only be requested for one partition at a time",
            ));
        }
        let mut progress = new_progress(plan, limits, sort_limit, masks, now_seconds, environment)?;
        if plan.table.source == TableSource::Stored {
            if plan.filters_static_rows() {
                command.selection = plan.partition_selection(environment)?;
            } else {
                push_down_filter(&mut command, &mut progress);
            }
            // A mask is a function of the whole collection.
            if !plan.element_selectors.is_empty() && progress.masks.is_none() {
                let selectors = &plan.element_selectors;
                let ranges =
                    element_ranges(selectors, &plan.table, &progress.terms, environment.meter)?;
                command.columns.restrict_elements(ranges);
            }
        }
        if let Some(state) = state {
            resume(&mut progress, &mut command.partitions, state);
        }
        Ok(BoundSelect { command, progress, consistency, page_size })
    }
}

impl SelectPlan {
    #[inline]
    fn keyspace_id(&self, request: &Request<'_>) -> Result<KeyspaceId> {
        if let Some(keyspace) = self.keyspace.get() {
            return Ok(*keyspace);
        }
        let keyspace = request.keyspace_id(&self.table)?;
        Ok(*self.keyspace.get_or_init(|| keyspace))
    }

    /// Returns whether each row that is read becomes a row of the result. Only then can replicas
    /// count toward `PER PARTITION LIMIT`.
    fn returns_every_row(&self) -> bool {
        !self.restrictions.has_filters() && self.aggregates.is_none()
    }

    /// Returns whether replicas may read past the `PER PARTITION LIMIT`. They would count tombstones
    /// that the query does not concern, so [`InternalPages::end_turn`] applies the threshold instead.
    pub(super) fn reads_past_limit(&self) -> bool {
        self.per_partition_limit.is_some() && !self.returns_every_row()
    }

    /// Plans the read of a stored table or materialized view.
    #[inline(always)]
    pub(super) fn open_read(
        &self,
        services: &Services,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: ReadParams<'_>,
    ) -> Result<Read> {
        let Services { coordinator, paxos, .. } = services;
        if self.table.is_view() {
            return coordinator.read_view(context, keyspace, command, params, paxos);
        }
        if params.consistency.is_serial() {
            return paxos.read(context, keyspace, command, params);
        }
        coordinator.read(context, keyspace, command, params)
    }
}

/// An executing `SELECT`.
pub(crate) struct SelectExecution {
    plan: LocalArc<SelectPlan>,
    source: RowSource,
    progress: SelectProgress,
    /// Receives the rows of an aggregate query that uses a single read.
    aggregator: Option<Box<Aggregator>>,
    consistency: Consistency,
    /// The page size, in rows.
    page_size: u64,
    pages: InternalPages,
    search_round: SearchRound,
    /// Set once the read is deferred. An aggregate has none: only its internal pages time out.
    deadline: Option<Deadline>,
    /// The rows of the result, once it is complete.
    rows_returned: u64,
}

impl SelectExecution {
    /// Evaluates the plan's restrictions, opens the read, and writes as much of the page as `budget`
    /// allows without waiting.
    // This is one function because an execution is large, and passing it on would copy it.
    pub(crate) fn start(
        request: &Request<'_>,
        prepared: &Prepared,
        plan: &StripedArc<SelectPlan>,
        bindings: &Bindings<'_>,
        masks: Option<Arc<ColumnMasks>>,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let Request { services, context, meter, .. } = *request;
        let environment = request.environment(bindings);
        let BoundSelect { mut command, mut progress, consistency, page_size } =
            BoundSelect::new(request, plan, &environment, masks, writer)?;
        let guardrails = &services.guardrails.limits;
        context.trace_event(|| describe_read(plan, &command));
        if let (RowSelection::Filter(_), Some(account)) = (&command.selection, &context.account) {
            account.record_sent_filter();
        }
        let mut aggregation = bind_aggregates(request, plan, &mut progress, &environment)?;
        let groups_max = match progress.having {
            // Any number of groups may be needed to fill the page, so the row sink ends the read.
            Some(_) => u64::MAX,
            None => progress.limits.rows.min(progress.limits.page_rows),
        };
        let scan = aggregation.take_if(|_| aggregates_in_parts(plan, &command));
        let source = match (plan.table.source, scan) {
            (TableSource::Virtual, _) => open_virtual_table(request, plan, command, &progress)?,
            (TableSource::Stored, Some((query, resume))) => {
                let template = AggregateStep {
                    query,
                    keyspace: request.keyspace_id(&plan.table)?,
                    command,
                    consistency,
                    page_rows: page_size,
                    rows_max: page_size,
                    groups_max,
                    digest_rows: None,
                    resume,
                };
                let limit = evaluate_scan_limit(plan, &environment)?;
                RowSource::Scan(Box::new(RangeScan::new(services, context, template, limit)?))
            }
            (TableSource::Stored, None) => {
                sample_partitions(services, &command);
                let keyspace = plan.keyspace_id(request)?;
                if progress.terms.searches.is_empty()
                    || try_weigh(services, keyspace, &mut command, &mut progress)?
                {
                    let params = read_params(plan, &progress, consistency, page_size);
                    RowSource::Stored(plan.open_read(services, context, keyspace, command, params)?)
                } else {
                    RowSource::Unopened(keyspace, Box::new(command))
                }
            }
        };
        warn_about_aggregation(plan, writer);
        let may_hand_over = aggregation.is_some() && may_hand_over(plan, &source, consistency);
        let pages = InternalPages::new(if aggregation.is_some() { page_size } else { u64::MAX });
        let mut select = SelectExecution {
            plan: plan.local().clone(),
            source,
            progress,
            aggregator: aggregation.map(|(query, resume)| {
                let mut aggregator =
                    Box::new(Aggregator::new(query, resume, guardrails.tombstone.warn()));
                aggregator.groups_remaining = groups_max;
                aggregator.top_limit =
                    TopLimit { rows: groups_max, bytes: guardrails.aggregate_size };
                if plan.grouping() != Some(Grouping::Top) {
                    aggregator.bytes_max = guardrails.aggregate_size as usize;
                }
                if may_hand_over {
                    // The tombstones of a page count only if the sink does not stop in it.
                    aggregator.rows_max = page_size + 1;
                }
                aggregator
            }),
            consistency,
            page_size,
            pages,
            search_round: SearchRound::First,
            deadline: None,
            rows_returned: 0,
        };
        begin_rows(request, prepared, writer);
        let mark = meter.allocated();
        let status = match select.source {
            RowSource::Virtual(_, Some(_)) | RowSource::Scan(_) | RowSource::Unopened(..) => {
                Poll::Pending
            }
            _ if !select.may_filter() => {
                select.write_rows(services, context, meter, budget, writer)?
            }
            _ => context
                .meter()
                .enter(|| select.write_rows(services, context, meter, budget, writer))??,
        };
        // The caller reserves the response and the buffered rows.
        meter.release_to(mark);
        if is_finished(&status) {
            return Ok(Execution::Complete { hold_until: select.newest_position() });
        }
        if let RowSource::Stored(read) = &select.source
            && select.aggregator.is_none()
        {
            let deadline = Deadline::start(services, context, read, select.can_page());
            select.deadline = Some(deadline);
        }
        Ok(Execution::deferred(RemainingWork::Select(Box::new(select), status)))
    }

    /// See [`ReadTask::may_filter`]. An aggregator holds its query's filter itself.
    fn may_filter(&self) -> bool {
        self.progress.filter.is_some() || self.aggregator.is_some() || self.plan.table.is_view()
    }

    /// Returns whether the response may have a paging state.
    fn can_page(&self) -> bool {
        let masks = self.progress.masks.as_ref();
        self.progress.limits.page_rows != u64::MAX
            && masks.is_none_or(|masks| masks.check_paging(&self.plan.table).is_ok())
    }

    /// Writes the rest of a page after [`Self::start`] deferred it with `status`.
    pub(crate) async fn complete(
        mut self: Box<Self>,
        mut status: Poll<ReadStatus>,
        services: &LocalArc<Services>,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        if let RowSource::Virtual(read, deferred_rows) = &mut self.source
            && let Some(deferred_rows) = deferred_rows.take()
        {
            let rows = deferred_rows.await?;
            read.extend(&self.plan.table, rows)?;
        }
        if let RowSource::Unopened(..) = self.source {
            Box::pin(self.open_weighed(services, context, output)).await?;
            status = Poll::Ready(ReadStatus::Yield);
        }
        let mut task = SelectTask { select: self, services: services.clone() };
        if !matches!(task.select.source, RowSource::Scan(_)) {
            task = services.coordinator.complete_read(context, task, status, output).await?;
        }
        if let RowSource::Scan(_) = task.select.source {
            return Box::pin(task.complete_scan(context, output)).await;
        }
        Ok(task.select.newest_position())
    }

    /// Gathers the statistics of the text searches, and opens the read.
    async fn open_weighed(
        &mut self,
        services: &Services,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<()> {
        let RowSource::Unopened(keyspace, command) = &self.source else { return Ok(()) };
        let mut command = ReadCommand::clone(command);
        let searches = &mut self.progress.terms.searches;
        if !statistics::weigh(services, context, (*keyspace, command.table), searches).await? {
            let warning =
                "No node has counted the terms of BM25 in time, so they all weigh the same";
            output.response().with_writer(|writer| writer.warn(warning));
        }
        rank_by_text(&mut command, &mut self.progress);
        let params = read_params(&self.plan, &self.progress, self.consistency, self.page_size);
        let read = self.plan.open_read(services, context, *keyspace, command, params)?;
        self.deadline = Some(Deadline::start(services, context, &read, self.can_page()));
        self.source = RowSource::Stored(read);
        Ok(())
    }

    /// Returns the memory held by groups and by rows buffered for sorting.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let group_bytes = match (&self.source, &self.aggregator) {
            (RowSource::Scan(scan), _) => scan.bytes(),
            (_, aggregator) => aggregator.as_ref().map_or(0, |a| a.groups.bytes()),
        };
        let value_bytes = self.progress.current.value_bytes();
        // An ordinary page must not fail for a few values while others exhaust the memory.
        let large_value_bytes = if value_bytes >= LARGE_ROW_BYTES { value_bytes } else { 0 };
        self.progress.sorter.bytes() + group_bytes + large_value_bytes
    }

    /// Writes rows until the read must wait or the page is complete.
    fn write_rows(
        &mut self,
        services: &Services,
        context: &RequestContext,
        meter: &Meter,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Poll<ReadStatus>> {
        if let Some(aggregator) = &mut self.aggregator {
            aggregator.meter = context.meter();
        }
        let weight = self.plan.row_weight + self.progress.filter_cost.weight;
        let status = budget.with_weight(weight, |budget| {
            self.write_slice(services, context, meter, budget, writer)
        });
        if let Some(aggregator) = &mut self.aggregator {
            aggregator.meter = Meter::default();
        }
        status
    }

    fn write_slice(
        &mut self,
        services: &Services,
        context: &RequestContext,
        meter: &Meter,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Poll<ReadStatus>> {
        let coordinator = &services.coordinator;
        let random = &*services.random;
        let mut rows = RowSink::new(&self.plan, &mut self.progress, writer, random, meter);
        let aggregator = &mut self.aggregator;
        let status = match &mut self.source {
            RowSource::Virtual(read, _) => Poll::Ready(read.read(sink(&mut rows, aggregator))?),
            RowSource::Stored(read) => {
                if let Some(deadline) = self.deadline {
                    deadline.pause_if_due(&*services.clock, read);
                }
                let mut status = read.try_read(coordinator, sink(&mut rows, aggregator), budget);
                // If the disk is merely slow, range reads switch replicas between pages, and other
                // reads only before their first row.
                let is_blocked = matches!(status, Ok(Poll::Ready(ReadStatus::NeedsBlocks(_))))
                    && aggregator.as_ref().map_or(&rows.progress.key, |a| &a.key).is_none()
                    && !read.is_range_read();
                if is_blocked || status.is_err() {
                    let params =
                        read_params(&self.plan, rows.progress, self.consistency, self.page_size);
                    if coordinator.fail_over(context, read, params)? {
                        status = read.try_read(coordinator, sink(&mut rows, aggregator), budget);
                    }
                }
                match (status, self.deadline) {
                    (Err(error), Some(deadline)) => return Err(deadline.explain(read, error)),
                    (Ok(status), Some(deadline))
                        if !is_finished(&status)
                            && deadline.has_expired(&*services.clock, read) =>
                    {
                        return Err(local_timeout(self.consistency));
                    }
                    (status, _) => status?,
                }
            }
            RowSource::Unopened(..) => unreachable!("a read is opened before it is resumed"),
            RowSource::Scan(scan) => {
                scan.merge(services)?;
                let groups = scan.groups.take_complete(scan.is_finished);
                scan.is_finished |= !rows.emit_groups(groups, scan.scanned_fraction())?;
                if scan.is_finished { Poll::Ready(ReadStatus::Done) } else { Poll::Pending }
            }
        };
        let mut is_paused = false;
        if let Some(aggregator) = aggregator {
            is_paused = emit_aggregated(services, aggregator, &status, &mut rows)?;
        }
        if let Some(error) = self.progress.failure.take() {
            return Err(error);
        }
        self.check_result_size(services)?;
        if let RowSource::Stored(read) = &mut self.source {
            let aggregator = self.aggregator.as_ref();
            let rows_read = self.progress.rows_read;
            let is_limited =
                aggregator.map_or(self.progress.has_reached_limit, |a| a.has_reached_limit);
            let tombstones_max = services.guardrails.limits.tombstone.fail();
            if self.pages.end_turn(&self.plan, read, &status, rows_read, is_limited, tombstones_max)
            {
                return Err(coordinator.too_many_tombstones(self.consistency));
            }
        }
        if self.progress.ranking.is_some() && self.begin_search_round(services, context, &status)? {
            return Ok(Poll::Ready(ReadStatus::Yield));
        }
        if is_paused && is_finished(&status) {
            return self.hand_over(services, context);
        }
        if is_finished(&status) {
            self.finish(services, meter, writer)?;
            if let Some(span) = &context.trace {
                if let RowSource::Stored(read) = &self.source {
                    read.trace_blocks(span);
                }
                let RowCounts { read, returned, tombstones } = self.row_counts();
                span.event(format!(
                    "Returning {returned} rows, having read {tombstones} tombstone cells"
                ));
                span.set("db.response.returned_rows", returned);
                span.set("helenus.rows_read", read);
                span.set("helenus.tombstones", tombstones);
            }
        }
        Ok(status)
    }

    /// Replaces the read of a ranked search if it needs another round. Returns whether it does.
    #[cold]
    fn begin_search_round(
        &mut self,
        services: &Services,
        context: &RequestContext,
        status: &Poll<ReadStatus>,
    ) -> Result<bool> {
        let (RowSource::Stored(read), Some(filter)) = (&self.source, &self.progress.filter) else {
            return Ok(false);
        };
        let Some(round) = self.search_round.next(read, status, &self.progress) else {
            return Ok(false);
        };
        if let Some(deadline) = self.deadline {
            deadline.check_search(&*services.clock, self.consistency)?;
        }
        context.trace_event(|| "Too few rows are certain to be the best: reading more".to_owned());
        let (keyspace, command) = read.request();
        let selection = round.selection(filter);
        // A search skips any number of tombstones, in whichever round.
        let command = ReadCommand { selection, tombstones_max: u64::MAX, ..command.clone() };
        let params = ReadParams {
            rows_hint: round.rows_hint(),
            deferred: false,
            ..read_params(&self.plan, &self.progress, self.consistency, self.page_size)
        };
        let read = self.plan.open_read(services, context, keyspace, command, params)?;
        self.source = RowSource::Stored(read);
        self.search_round = round;
        self.progress.sorter.clear();
        self.progress.rows_emitted = 0;
        self.progress.key = None;
        Ok(true)
    }

    /// Continues the paused aggregate of one partition as a scan of just that partition.
    #[cold]
    fn hand_over(
        &mut self,
        services: &Services,
        context: &RequestContext,
    ) -> Result<Poll<ReadStatus>> {
        let stats = self.read_stats();
        let (RowSource::Stored(read), Some(aggregator)) = (&self.source, self.aggregator.take())
        else {
            unreachable!("only the aggregator of a stored table pauses");
        };
        let Aggregator { query, groups, checkpoint, groups_remaining, .. } = *aggregator;
        let (keyspace, command) = read.request();
        let Partitions::Single(key) = &command.partitions else {
            unreachable!("only the read of one partition is handed over");
        };
        let start = PartitionBound::AtKey(key.clone());
        let end = PartitionBound::AfterKey(key.clone());
        let template = AggregateStep {
            query,
            keyspace,
            command: command.for_partitions(Partitions::Range { start, end }),
            consistency: self.consistency,
            page_rows: self.page_size,
            rows_max: self.page_size,
            groups_max: groups_remaining,
            digest_rows: None,
            resume: checkpoint,
        };
        let mut scan = RangeScan::new(services, context, template, None)?;
        scan.groups = groups;
        scan.stats = stats;
        scan.hold_until = read.newest_position();
        self.source = RowSource::Scan(Box::new(scan));
        Ok(Poll::Pending)
    }

    fn read_stats(&self) -> ReadStats {
        let rows = self.progress.rows_read;
        match &self.source {
            RowSource::Stored(read) => self.pages.stats(read, rows),
            RowSource::Virtual(..) | RowSource::Unopened(..) => {
                ReadStats { rows, ..ReadStats::default() }
            }
            RowSource::Scan(scan) => scan.stats,
        }
    }

    fn row_counts(&self) -> RowCounts {
        let ReadStats { rows, tombstones, .. } = self.read_stats();
        RowCounts { read: rows, returned: self.rows_returned, tombstones }
    }

    fn newest_position(&self) -> Option<LogPosition> {
        match &self.source {
            RowSource::Stored(read) => Some(read.newest_position()),
            RowSource::Virtual(..) | RowSource::Unopened(..) => None,
            RowSource::Scan(scan) => Some(scan.hold_until),
        }
    }

    /// Returns the token of the current partition, for warnings and errors.
    fn token(&self) -> Option<Token> {
        if self.progress.masks.as_ref().is_some_and(|masks| masks.hides_tokens()) {
            return None;
        }
        self.read_stats().token
    }

    fn check_result_size(&self, services: &Services) -> Result<()> {
        let Some(bytes_max) = self.progress.exceeded_bytes_max else { return Ok(()) };
        Err(result_too_large(services, self.consistency, &self.plan.table, bytes_max, self.token()))
    }

    fn finish(
        &mut self,
        services: &Services,
        meter: &Meter,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        let mut fraction = 1.0;
        let mut rows_read = self.progress.rows_read;
        if let RowSource::Scan(scan) = &self.source {
            (fraction, rows_read) = (scan.scanned_fraction(), scan.stats.rows);
        }
        if fraction < 1.0 {
            writer.warn(format!(
                "The result covers a random {:.1}% of the token range; divide counts and sums by \
                 scanned_fraction() to estimate their totals",
                fraction * 100.0
            ));
        }
        let random = &*services.random;
        let mut sink = RowSink::new(&self.plan, &mut self.progress, writer, random, meter);
        let rows = sink.finish(fraction)?;
        self.check_result_size(services)?;
        let guardrails = &services.guardrails.limits;
        let tombstones = self.read_stats().max_page_tombstones;
        if tombstones > guardrails.tombstone.warn() {
            writer.warn(tombstone_warning(rows_read, tombstones, &self.plan.text, self.token()));
        }
        let warn_threshold = guardrails.coordinator_read_size.warn();
        if writer.body_bytes() as u64 > warn_threshold {
            writer.warn(result_size_warning(&self.plan.table, warn_threshold, self.token()));
        }
        self.end_short_page();
        let state = self.paging_state(services);
        if let (Some(_), Some(masks)) = (&state, &self.progress.masks) {
            masks.check_paging(&self.plan.table)?;
        }
        writer.finish_rows(state.as_deref());
        self.rows_returned = rows;
        Ok(())
    }

    /// Makes the next page resume where the read has paused, if it has.
    fn end_short_page(&mut self) {
        let RowSource::Stored(read) = &self.source else { return };
        let Some((key, position)) = read.paused_at() else { return };
        let progress = &mut self.progress;
        if progress.last_emitted.as_ref().is_none_or(|(last, _)| *last != key) {
            progress.last_partition_rows = 0;
            progress.last_partition_has_rows = false;
        }
        progress.last_partition_has_rows |=
            progress.partition_has_rows && progress.key.as_ref() == Some(&key);
        progress.last_emitted = Some((key, position));
        progress.is_page_full = true;
    }

    fn paging_state(&self, services: &Services) -> Option<Vec<u8>> {
        let progress = &self.progress;
        let row_limit = progress.limits.rows;
        // As in Cassandra, a full page has a paging state even if no row follows.
        let is_full = progress.is_page_full || progress.rows_emitted >= progress.limits.page_rows;
        if !is_full || progress.rows_emitted >= row_limit {
            return None;
        }
        let (key, position) = progress.last_emitted.as_ref()?;
        let remaining_limit =
            (row_limit != u64::MAX).then(|| row_limit.saturating_sub(progress.rows_emitted));
        let state = PagingState {
            table: self.plan.table.id,
            key: key.key.to_vec(),
            token: Some(key.token).filter(|token| *token != decorate_key(&key.key).token),
            position: position.as_ref().map(|position| position.to_vec()),
            remaining_limit,
            has_discarded_rows: progress.last_partition_has_rows
                && self.plan.filters_static_rows()
                && services.metadata.borrow_state().feature_level >= QUERY_LEVEL,
            rows_returned: u32::try_from(progress.last_partition_rows).unwrap_or(u32::MAX),
        };
        Some(state.encode())
    }
}

impl Drop for SelectExecution {
    /// Records the work, including that of a read that failed or was cancelled.
    fn drop(&mut self) {
        if let Some(stats) = self.plan.stats.get() {
            stats.record_rows(self.row_counts());
        }
    }
}

/// A deferred `SELECT`, which can move to a worker thread.
struct SelectTask {
    select: Box<SelectExecution>,
    services: LocalArc<Services>,
}

impl SelectTask {
    /// Merges the steps of a scan as they complete, until the page is complete.
    async fn complete_scan(
        mut self,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        let services = self.services.clone();
        loop {
            let has_sorted_rows = self.select.progress.sorter.bytes() > 0;
            let scan = match &mut self.select.source {
                RowSource::Scan(scan) if !scan.is_finished => scan,
                _ => return Ok(self.select.newest_position()),
            };
            scan.wait(&services, context).await;
            let status = if scan.needs_worker() || has_sorted_rows {
                Poll::Ready(ReadStatus::Yield)
            } else {
                Poll::Pending
            };
            self = services.coordinator.complete_read(context, self, status, output).await?;
        }
    }
}

impl<O: DeferredOutput> ReadTask<O> for SelectTask {
    fn read(&mut self) -> Option<&mut Read> {
        match &mut self.select.source {
            RowSource::Stored(read) => Some(read),
            RowSource::Virtual(..) | RowSource::Scan(_) | RowSource::Unopened(..) => None,
        }
    }

    fn advance(&mut self, output: &mut O, turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        let Turn { context, budget, .. } = turn;
        let response = output.response();
        let status = response.with_writer(|writer| {
            // The response's buffer may have doubled.
            let held_bytes = self.select.buffered_bytes() + 2 * writer.body_bytes();
            let meter = context.meter().holding(held_bytes);
            self.select.write_rows(&self.services, context, &meter, budget, writer)
        })?;
        if is_finished(&status) {
            // Shrinking copies the buffer. A large response completes on a worker thread, so the
            // copy does not block the connection task.
            response.shrink();
        }
        Ok(match self.select.source {
            // `complete_scan` waits for the next step.
            RowSource::Scan(_) => Poll::Ready(ReadStatus::Stopped),
            _ => status,
        })
    }

    fn is_expensive(&self) -> bool {
        self.select.buffered_bytes() > EXPENSIVE_BUFFER_BYTES
    }

    fn may_filter(&self) -> bool {
        self.select.may_filter()
    }

    fn end_round(&mut self, output: &mut O) -> Result<()> {
        output.reserve(self.select.buffered_bytes())
    }
}

/// Lets the replicas skip rows that do not match the filter.
fn push_down_filter(command: &mut ReadCommand, progress: &mut SelectProgress) {
    let Some(filter) = &progress.filter else { return };
    let uses_index = !filter.lookups().is_empty() || filter.ranking().is_some();
    if uses_index || progress.filter_cost.suits_replicas() {
        command.selection = RowSelection::Filter(filter.clone());
    }
    #[cfg(feature = "fault-injection")]
    if helenus_platform::fault_injection::InjectedFault::SkipPostFilter.is_active() {
        progress.filter = None;
    }
}

/// Weighs the text searches if that needs no waiting. Returns whether it has.
#[cold]
fn try_weigh(
    services: &Services,
    keyspace: KeyspaceId,
    command: &mut ReadCommand,
    progress: &mut SelectProgress,
) -> Result<bool> {
    let searches = &mut progress.terms.searches;
    let is_weighed = statistics::try_weigh(services, (keyspace, command.table), searches)?;
    if is_weighed {
        rank_by_text(command, progress);
    }
    Ok(is_weighed)
}

/// Passes the weighed ordering by `BM25` to the replicas, if the query has one.
fn rank_by_text(command: &mut ReadCommand, progress: &mut SelectProgress) {
    let Some(&BoundRanking::Text { search, limit }) = progress.ranking.as_deref() else { return };
    if progress.filter.as_ref().is_some_and(|filter| filter.needs_static_matches()) {
        return;
    }
    let search = &progress.terms.searches[search];
    // The command may share the filter.
    command.selection = RowSelection::All;
    let filter = progress.filter.get_or_insert_with(|| Arc::new(BoundFilter::new(Vec::new())));
    Arc::make_mut(filter).rank_by_text(search.index, search.scorer.clone(), limit);
    push_down_filter(command, progress);
}

/// Returns the sink of a read.
fn sink<'a>(
    rows: &'a mut RowSink<'_, '_>,
    aggregator: &'a mut Option<Box<Aggregator>>,
) -> &'a mut dyn Sink {
    match aggregator {
        Some(aggregator) => &mut **aggregator,
        None => rows,
    }
}

/// Emits the groups that `aggregator` has completed, now that its read has returned `status`.
/// Returns whether it has paused although the page needs more rows.
fn emit_aggregated(
    services: &Services,
    aggregator: &mut Aggregator,
    status: &Poll<ReadStatus>,
    rows: &mut RowSink<'_, '_>,
) -> Result<bool> {
    let table = &rows.plan.table;
    let limits = &services.guardrails.limits;
    rows.progress.rows_read = aggregator.rows_read;
    aggregator.failure.take().map_or(Ok(()), Err)?;
    aggregator.groups.check_limits(table, limits)?;
    let is_paused = aggregator.checkpoint.is_some();
    let is_final = is_finished(status) && !is_paused;
    if is_final {
        aggregator.groups.finish_top(table, aggregator.top_limit)?;
    }
    let is_too_large = aggregator.rows_max == 0;
    let groups = aggregator.groups.take_complete(is_final);
    if !rows.emit_groups(groups, 1.0)? || rows.progress.is_page_full {
        // Only its sink may stop a read, which then waits for its read repairs.
        aggregator.rows_max = 0;
        return Ok(false);
    }
    if is_paused && is_too_large {
        return Err(groups_too_large(table, limits));
    }
    Ok(is_paused)
}

/// Returns whether an aggregate that begins with `source` may continue as a scan after its first
/// internal page, so that replicas need not send the other rows.
fn may_hand_over(plan: &SelectPlan, source: &RowSource, consistency: Consistency) -> bool {
    let RowSource::Stored(read) = source else { return false };
    matches!(read.request().1.partitions, Partitions::Single(_))
        && !read.is_local()
        && !consistency.is_serial()
        && !plan.table.is_view()
        && !plan.reversed
        && plan.per_partition_limit.is_none()
        && plan.restrictions.index_usage == IndexUsage::None
}

/// Returns whether the query is an aggregate whose token range is read as a [`RangeScan`].
pub(super) fn aggregates_in_parts(plan: &SelectPlan, command: &ReadCommand) -> bool {
    plan.table.source == TableSource::Stored
        && matches!(command.partitions, Partitions::Range { .. })
        && plan.aggregates.is_some()
}

/// Binds an aggregate query, and returns it with the end of the previous page.
fn bind_aggregates(
    request: &Request<'_>,
    plan: &Arc<SelectPlan>,
    progress: &mut SelectProgress,
    environment: &Environment<'_>,
) -> Result<Option<(Arc<AggregateQuery>, Option<Checkpoint>)>> {
    let Some(aggregates) = &plan.aggregates else { return Ok(None) };
    if let Some(having) = &aggregates.having {
        progress.having = Some(Box::new(having.bind(environment)?));
    }
    let query = AggregateQuery {
        plan: Arc::clone(plan),
        aggregates: Arc::clone(aggregates),
        filter: progress.filter.take(),
        filter_cost: progress.filter_cost,
        terms: BoundTerms::new(aggregates.inputs(), environment)?,
        masks: progress.masks.clone(),
        now: environment.now,
        now_seconds: progress.now_seconds,
        random: Arc::clone(&request.services.random),
        // The aggregator applies this limit instead of the row sink.
        per_partition: std::mem::replace(&mut progress.limits.per_partition, u64::MAX),
    };
    let resume = progress.last_emitted.clone().map(|(key, position)| Checkpoint {
        key,
        position,
        partition_groups: progress.last_partition_rows,
        open_group: Vec::new(),
    });
    Ok(Some((Arc::new(query), resume)))
}

/// Evaluates the `USING` clause. As for `LIMIT`, an unset value means no limit.
pub(super) fn evaluate_scan_limit(
    plan: &SelectPlan,
    environment: &Environment<'_>,
) -> Result<Option<ScanLimit>> {
    let Some(limit @ (ScanLimit::Sample(term) | ScanLimit::Time(term))) = &plan.scan_limit else {
        return Ok(None);
    };
    let value = term.evaluate(environment)?;
    if value == TermValue::Unset {
        return Ok(None);
    }
    let bytes = value.bytes().unwrap_or_default();
    Ok(Some(match limit {
        ScanLimit::Sample(_) => match Reader::new(bytes).f64_be() {
            Ok(fraction) if fraction > 0.0 && fraction <= 1.0 => ScanLimit::Sample(fraction),
            _ => return Err(Error::invalid("SAMPLE must be greater than 0 and at most 1")),
        },
        ScanLimit::Time(_) => match CqlDuration::from_bytes(bytes) {
            Ok(CqlDuration { months: 0, days: 0, nanoseconds: nanos @ 1.. }) => {
                ScanLimit::Time(Duration::from_nanos(nanos.unsigned_abs()))
            }
            _ => return Err(Error::invalid("TIME LIMIT must be positive, without months or days")),
        },
    }))
}

/// Passes a sample of the read's keys to the detector of hot partitions.
pub(super) fn sample_partitions(services: &Services, command: &ReadCommand) {
    for key in command.partitions.keys() {
        if services.partitions.should_sample() {
            services.partitions.record(PartitionAccess::Read, command.table, key.as_ref());
        }
    }
}

/// Positions `progress` at the end of the previous page.
fn resume(progress: &mut SelectProgress, partitions: &mut Partitions, state: PagingState) {
    progress.limits.rows = progress.limits.rows.min(state.remaining_limit.unwrap_or(u64::MAX));
    // The state may come from another query, but a read must resume within its own partitions.
    let key = match partitions {
        // As in Cassandra, a single-partition query uses only the clustering position.
        Partitions::Single(key) => key.clone(),
        _ => {
            let key = decorate_key(&state.key);
            PartitionKey { token: state.token.unwrap_or(key.token), ..key }
        }
    };
    match partitions {
        _ if partitions.contains(&key) => {}
        Partitions::Range { start, .. } if !start.is_before(key.as_ref()) => return,
        _ => {
            *partitions = Partitions::Many(Vec::new());
            return;
        }
    }
    progress.partition_rows = u64::from(state.rows_returned);
    progress.last_partition_rows = u64::from(state.rows_returned);
    progress.last_partition_has_rows = state.has_discarded_rows;
    // The rest of a partition that has reached its limit is not read.
    let position =
        state.position.filter(|_| progress.partition_rows < progress.limits.per_partition);
    progress.last_emitted = Some((key, position.as_deref().map(Slice::copy)));
}

/// Returns the read parameters for a page that has not emitted any rows yet.
pub(super) fn read_params<'a>(
    plan: &'a SelectPlan,
    progress: &'a SelectProgress,
    consistency: Consistency,
    page_size: u64,
) -> ReadParams<'a> {
    let limits = &progress.limits;
    let by_page = plan.aggregates.is_some();
    ReadParams {
        consistency,
        speculative_retry: &plan.table.options.speculative_retry,
        read_repair: plan.table.options.read_repair.at(consistency),
        resume_point: progress.last_emitted.as_ref().map(|(key, position)| ResumePoint {
            key,
            position: position.as_ref(),
            rows_returned: u32::try_from(progress.last_partition_rows).unwrap_or(u32::MAX),
        }),
        rows_hint: if by_page { page_size } else { limits.page_rows.min(limits.rows) },
        yield_per_page: by_page,
        deferred: true,
    }
}

fn open_virtual_table(
    request: &Request<'_>,
    plan: &SelectPlan,
    command: ReadCommand,
    progress: &SelectProgress,
) -> Result<RowSource> {
    let virtual_tables = &request.services.virtual_tables;
    let is_range_read = matches!(command.partitions, Partitions::Range { .. });
    let keys = (!is_range_read).then(|| command.partitions.keys());
    let visibility = RowVisibility::new(request, &plan.table)?;
    let keys: Option<Vec<_>> = keys.map(|keys| {
        keys.iter().filter(|key| visibility.includes_partition(&key.key)).cloned().collect()
    });
    let keys = keys.as_deref();
    let mut rows = virtual_rows(request, &plan.table, keys, &command.slices)?;
    rows.retain(|row| visibility.includes_row(row));
    super::client_addresses::translate(request, &plan.table, &mut rows);
    let deferred = virtual_tables.deferred_rows(request.context, &plan.table, keys);
    // Each row is compared with each slice.
    request.meter.charge(8 * rows.len() * command.slices.len())?;
    let read = VirtualTableRead::new(&plan.table, command, rows, progress.last_emitted.clone())?;
    Ok(RowSource::Virtual(read, deferred))
}

/// Returns the trace event for the start of a read.
fn describe_read(plan: &SelectPlan, command: &ReadCommand) -> String {
    let name = plan.table.qualified_name();
    let restrictions = &plan.restrictions;
    let indexes: BTreeSet<&str> = (restrictions.filters.iter().filter_map(Filter::index_name))
        .chain(restrictions.ranking.iter().map(|ordering| ordering.index_name.as_str()))
        .collect();
    match &command.partitions {
        _ if plan.table.source == TableSource::Virtual => {
            format!("Computing {name} from live state")
        }
        _ if !indexes.is_empty() => {
            format!("Executing read on {name} using index {}", Vec::from_iter(indexes).join(", "))
        }
        Partitions::Single(_) => format!("Executing single-partition query on {name}"),
        Partitions::Many(keys) => format!("Executing query of {} partitions on {name}", keys.len()),
        Partitions::Range { .. } => format!("Executing seq scan across a token range of {name}"),
    }
}

fn warn_about_aggregation(plan: &SelectPlan, writer: &mut ResponseWriter<'_>) {
    if matches!(plan.grouping(), None | Some(Grouping::Top)) {
        return;
    }
    match &plan.restrictions.partition {
        PartitionRestriction::None => writer.warn("Aggregation query used without partition key"),
        partition if partition.has_in() => {
            writer.warn("Aggregation query used on multiple partition keys (IN restriction)");
        }
        _ => {}
    }
}

/// Evaluates a `LIMIT` or `PER PARTITION LIMIT`.
pub(super) fn limit_value(
    term: Option<&Term>,
    name: &str,
    environment: &Environment<'_>,
) -> Result<u64> {
    let Some(term) = term else { return Ok(u64::MAX) };
    match term.evaluate(environment)? {
        TermValue::Unset => Ok(u64::MAX),
        TermValue::Null => Err(Error::invalid("Invalid null value of limit")),
        TermValue::Bytes(bytes) => match Reader::new(&bytes).i32_be() {
            Ok(limit) if limit > 0 => Ok(u64::from(limit.unsigned_abs())),
            Ok(_) => Err(Error::invalid(format!("{name} must be strictly positive"))),
            Err(_) => Err(Error::invalid("Invalid limit value")),
        },
    }
}

#[inline(always)]
fn evaluate_limits(
    plan: &SelectPlan,
    request: &Request<'_>,
    environment: &Environment<'_>,
) -> Result<SelectLimits> {
    let rows = limit_value(plan.limit.as_ref(), "LIMIT", environment)?;
    let per_partition =
        limit_value(plan.per_partition_limit.as_ref(), "PER PARTITION LIMIT", environment)?;
    let mut page_size = match request.options.page_size {
        Some(size) if size > 0 => u64::from(size.unsigned_abs()),
        _ => u64::MAX,
    };
    let is_top_k = plan.restrictions.ranking.is_some();
    if plan.sort.is_some() && page_size < u64::MAX && !is_top_k && !plan.sorts_groups() {
        let error = || {
            Error::invalid(
                "Cannot page queries with both ORDER BY and a IN restriction on the partition key; you \
             must either remove the ORDER BY or the IN and sort client side, or disable paging for \
             this query",
            )
        };
        if page_size < rows && !plan.allow_filtering {
            return Err(error());
        }
        if plan.restrictions.dialect == Dialect::Cassandra5 {
            return Err(cassandra::with_hint(error()));
        }
    }
    if plan.is_single_page() {
        page_size = u64::MAX;
    }
    Ok(SelectLimits {
        rows,
        per_partition,
        page_rows: page_size,
        response_bytes: request.services.guardrails.limits.coordinator_read_size.fail(),
        page_bytes: request.services.page_bytes_max,
    })
}

/// Validates an `ANN OF` or `BM25` query and returns the consistency level at which it reads.
fn check_top_k(
    plan: &SelectPlan,
    request: &Request<'_>,
    limits: &SelectLimits,
    writer: &mut ResponseWriter<'_>,
) -> Result<Consistency> {
    let requested = request.options.consistency;
    let limit = limits.rows;
    if plan.aggregates.is_some() {
        return Err(Error::invalid("Top-K queries can not be run with aggregation"));
    }
    let is_cassandra = plan.restrictions.dialect == Dialect::Cassandra5;
    if requested.is_serial() {
        return Err(Error::invalid(if is_cassandra {
            format!(
                "Top-K queries can only be run with consistency level ONE/LOCAL_ONE. Consistency \
                 level {requested} was used."
            )
        } else {
            format!("Top-K queries cannot be run with consistency level {requested}; use QUORUM")
        }));
    }
    if limit == u64::MAX {
        return Err(Error::invalid(
            "Top-K queries must have a limit specified and the limit must be less than the query \
             page size",
        ));
    }
    if limits.per_partition != u64::MAX {
        return Err(Error::invalid("Top-K queries do not support per-partition limits"));
    }
    if limit > TOP_K_MAX {
        let operator = plan.restrictions.ranking.as_ref().map_or("", |ranking| ranking.operator());
        return Err(Error::invalid(format!(
            "Use of {operator} in an ORDER BY clause requires a LIMIT that is not greater than \
             {TOP_K_MAX}. LIMIT was {limit}"
        )));
    }
    let consistency = if is_cassandra {
        downgrade_top_k(requested, writer)
    } else {
        let level = plan.transactional_consistency(request);
        if level.is_serial() { Consistency::Quorum } else { level }
    };
    if let Some(size) = request.options.page_size.filter(|size| (1..limit as i32).contains(size)) {
        writer.warn(format!(
            "Top-K queries do not support paging and the page size is set to {size}, which is less \
             than LIMIT {limit}. The page size has been set to {limit} to match the LIMIT."
        ));
    }
    Ok(consistency)
}

/// Returns the level at which Cassandra runs an `ANN OF` query, which reads only one replica.
fn downgrade_top_k(requested: Consistency, writer: &mut ResponseWriter<'_>) -> Consistency {
    let consistency = match requested {
        // The coordinator rejects `ANY`.
        Consistency::Any => Consistency::Any,
        Consistency::LocalOne | Consistency::LocalQuorum => Consistency::LocalOne,
        _ => Consistency::One,
    };
    if consistency != requested {
        writer.warn(format!(
            "Top-K queries can only be run with consistency level ONE / LOCAL_ONE / NODE_LOCAL. \
             Consistency level {requested} was requested. Downgrading the consistency level to \
             {consistency}."
        ));
    }
    consistency
}

#[inline(always)]
pub(super) fn new_progress(
    plan: &SelectPlan,
    limits: SelectLimits,
    sort_limit: u64,
    masks: Option<Arc<ColumnMasks>>,
    now_seconds: i64,
    environment: &Environment<'_>,
) -> Result<SelectProgress> {
    let mut filter = None;
    let ordering = &plan.restrictions.ranking;
    if plan.restrictions.has_filters() || ordering.is_some() {
        let dialect = plan.restrictions.dialect;
        let mut bind = |filter: &Filter| filter.bind(environment, dialect, plan.allow_filtering);
        let mut predicates = Vec::new();
        for filter in &plan.restrictions.filters {
            predicates.append(&mut bind(filter)?);
        }
        let mut bound = BoundFilter::new(predicates);
        for disjunction in &plan.restrictions.disjunctions {
            bound.add_disjunction(disjunction.try_flat_map(&mut bind)?);
        }
        filter = Some(Arc::new(bound));
    }
    let mut terms = match plan.plain_columns {
        Some(_) => BoundTerms::default(),
        None => BoundTerms::new(&plan.selectors, environment)?,
    };
    let mut ranking = None;
    if let (Some(ordering), Some(filter)) = (ordering, &mut filter) {
        let limit = sort_limit as usize;
        ranking =
            Some(bind_ranking(ordering, limit, Arc::make_mut(filter), &mut terms, environment)?);
    }
    Ok(SelectProgress {
        now: environment.now,
        now_seconds,
        filter_cost: filter.as_deref().map(FilterCost::new).unwrap_or_default(),
        filter,
        partition_matches: true,
        ranking,
        masks,
        terms,
        limits,
        sorter: Sorter::new(sort_limit),
        ..SelectProgress::default()
    })
}

/// Evaluates an ordering by score. One by `BM25` joins the filter once it is weighed.
///
/// Replicas cannot test an `OR` of static and other columns. They would rank rows that do not match,
/// so with such a filter only the coordinator ranks.
fn bind_ranking(
    ordering: &RankedOrdering,
    limit: usize,
    filter: &mut BoundFilter,
    terms: &mut BoundTerms,
    environment: &Environment<'_>,
) -> Result<Box<BoundRanking>> {
    let query = ordering.bind(environment)?;
    Ok(Box::new(match &ordering.by {
        RankedBy::Vector(index, similarity) => {
            let vector: Vec<f32> = vector_components(&query).collect();
            if let Some(index) = index.filter(|_| !filter.needs_static_matches()) {
                filter.rank_by_vector(index, vector.clone(), limit);
            }
            BoundRanking::Vector(vector, *similarity)
        }
        RankedBy::Text(index) => {
            BoundRanking::Text { search: terms.add_search(index, &query, environment)?, limit }
        }
    }))
}

/// Applies the guardrails on `IN` restrictions.
#[inline(always)]
pub(super) fn check_in_guardrails(
    plan: &SelectPlan,
    guardrails: &GuardrailConfig,
    command: &ReadCommand,
    writer: &mut ResponseWriter<'_>,
) -> Result<()> {
    let enabled = guardrails.partition_keys_in_select.is_enabled()
        || guardrails.in_select_cartesian_product.is_enabled();
    if !enabled {
        return Ok(());
    }
    let mut warnings = Vec::new();
    if plan.restrictions.partition.has_in() {
        let count = command.partitions.keys().len() as u64;
        warnings.push(check_combinations(guardrails, "partition key", count)?);
        warnings.push(check_partitions(guardrails, &plan.table, count)?);
    }
    let mut clustering = plan.restrictions.clustering.iter();
    if clustering.any(|restriction| !restriction.is_equal() && !restriction.is_slice()) {
        let count = command.slices.len() as u64;
        warnings.push(check_combinations(guardrails, "clustering key", count)?);
    }
    for warning in warnings.into_iter().flatten() {
        writer.warn(warning);
    }
    Ok(())
}

/// Builds the storage read command.
#[inline(always)]
pub(super) fn read_command(
    plan: &SelectPlan,
    now_seconds: i64,
    tombstones_max: u64,
    environment: &Environment<'_>,
) -> Result<ReadCommand> {
    let restrictions = &plan.restrictions;
    let mut partitions = match &restrictions.partition {
        PartitionRestriction::Keys(components) => {
            let mut keys =
                read_partition_keys(&plan.table, components, restrictions.dialect, environment)?;
            if let Some(bounds) = &restrictions.key_token_bounds {
                retain_within(&mut keys, bounds, environment)?;
            }
            match keys.len() {
                1 => Partitions::Single(keys.swap_remove(0)),
                _ => Partitions::Many(keys),
            }
        }
        PartitionRestriction::Token(bounds) => match token_range(bounds, environment)? {
            Some((start, end)) => Partitions::Range { start, end },
            None => Partitions::Many(Vec::new()),
        },
        PartitionRestriction::None => {
            Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max }
        }
    };
    let slices = if restrictions.clustering.is_empty() {
        vec![PositionRange::full()]
    } else if restrictions.dialect == Dialect::ScyllaDb {
        let clustering = scylla::without_nulls(&restrictions.clustering, environment)?;
        slices(&clustering, &plan.table.clustering, environment)?
    } else {
        slices(&restrictions.clustering, &plan.table.clustering, environment)?
    };
    // Unsatisfiable restrictions select nothing, not even static rows.
    if slices.is_empty() {
        partitions = Partitions::Many(Vec::new());
    }
    let per_partition = match &plan.per_partition_limit {
        Some(term) if plan.returns_every_row() => {
            limit_value(Some(term), "PER PARTITION LIMIT", environment)?
        }
        _ => u64::MAX,
    };
    Ok(ReadCommand {
        table: plan.table.id,
        partitions,
        slices,
        reversed: plan.reversed,
        columns: plan.projection.column_set.clone(),
        now: now_seconds,
        rows_per_partition_max: u32::try_from(per_partition).unwrap_or(u32::MAX),
        distinct: plan.distinct,
        tombstones_max,
        selection: RowSelection::All,
        bypass_cache: plan.bypass_cache,
    })
}
