//! Executes one page of a planned `SELECT`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Poll;

use cql_lite::types::functions::aggregates::Accumulator;
use cql_lite::wire::{Consistency, ResponseWriter};
use helenus_platform::codec::Reader;
use helenus_storage::model::{ColumnSet, LogPosition, PartitionBound, PositionRange, Slice, Token};
use helenus_storage::read::NearestNeighbors;
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus, RowSelection};

use crate::authorize::RowVisibility;
use crate::bindings::Bindings;
use crate::deferred::{DeferredOutput, Execution, RemainingWork};
use crate::guardrails::read::{result_size_warning, result_too_large, tombstone_warning};
use crate::guardrails::statement::{check_combinations, check_page_size, check_partitions};
use crate::masks::ColumnMasks;
use crate::request::Request;
use crate::restriction::{
    Filter, PartitionRestriction, decorate_key, partition_keys, retain_within, slices, token_range,
};
use crate::row::PooledRow;
use crate::services::Services;
use crate::source::{RemoteRows, VirtualTableRead};
use crate::term::{Environment, Term, TermValue};
use helenus_common::config::Guardrails as GuardrailConfig;
use helenus_common::context::RequestContext;
use helenus_common::error::{Error, Result};
use helenus_coordinator::Coordinator;
use helenus_coordinator::read::{Read, ReadParams, ReadTask, ResumePoint, is_finished};
use helenus_schema::{BoundFilter, TableSource};
use helenus_telemetry::{PartitionAccess, RowCounts};

use super::SelectPlan;
use super::evaluate::BoundTerms;
use super::paging::PagingState;
use super::selector::Selector;
use super::sink::{RowSink, SelectLimits, SelectProgress, write_cells};
use super::sort::Sorter;

/// Aggregates are computed in one request, but their tombstones are counted per internal page. This
/// is the size of that page unless the client sets one.
const AGGREGATE_PAGE_ROWS: u64 = 10_000;
/// Maximum `LIMIT` of an `ANN OF` query, as in Cassandra.
const TOP_K_MAX: u64 = 1000;

enum RowSource {
    Stored(Read),
    /// A virtual table, with the rows that other nodes have yet to contribute.
    Virtual(VirtualTableRead, Option<RemoteRows>),
}

/// An executing `SELECT`.
pub(crate) struct SelectExecution {
    plan: Arc<SelectPlan>,
    source: RowSource,
    progress: SelectProgress,
    consistency: Consistency,
    /// The value of `rows_read` when the tombstone count was last reset.
    tombstone_page_start: u64,
    /// The page size, in rows.
    page_size: u64,
    /// The highest tombstone count of any page.
    max_page_tombstones: u64,
    /// The tombstones of the internal pages before the current one.
    earlier_tombstones: u64,
    /// The rows of the result, once it is complete.
    rows_returned: u64,
    now: i64,
    now_seconds: i64,
}

impl SelectExecution {
    /// Evaluates the plan's restrictions and opens the read. `writer` receives only warnings.
    pub(crate) fn new(
        request: &Request<'_>,
        plan: &Arc<SelectPlan>,
        bindings: &Bindings<'_>,
        masks: Option<Arc<ColumnMasks>>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<SelectExecution> {
        let Request { services, context, options, .. } = *request;
        let environment = request.environment(bindings);
        let mut limits = evaluate_limits(plan, services, request, &environment)?;
        let is_top_k = plan.restrictions.nearest.is_some();
        let consistency = match is_top_k {
            true => check_top_k(plan, request, &limits, writer)?,
            false => options.consistency,
        };
        // The `LIMIT` of a sorted query applies after all rows are read.
        let sort_limit = limits.rows;
        if plan.sort.is_some() {
            limits.rows = u64::MAX;
        }
        // A sorted result is a single page, so a paging state can only come from another query.
        let state = match options.paging_state.filter(|_| plan.sort.is_none()) {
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
            warning.into_iter().for_each(|warning| writer.warn(warning));
        }
        let page_size = page_size.map_or(AGGREGATE_PAGE_ROWS, u64::from);
        let now_seconds = request.now_seconds();
        let mut command =
            read_command(plan, now_seconds, guardrails.tombstone.fail(), &environment)?;
        check_in_guardrails(plan, guardrails, &command, writer)?;
        // Cassandra accepts a paged query, because its pager reads one partition at a time.
        if consistency.is_serial()
            && !is_paged
            && matches!(&command.partitions, Partitions::Many(keys) if keys.len() > 1)
        {
            return Err(Error::invalid(
                "SERIAL/LOCAL_SERIAL consistency may only be requested for one partition at a time",
            ));
        }
        let mut progress = new_progress(plan, limits, sort_limit, masks, &environment)?;
        if let (Some(filter), TableSource::Stored) = (&progress.filter, plan.table.source) {
            command.selection = RowSelection::Filter(filter.clone());
            #[cfg(feature = "fault-injection")]
            if helenus_common::fault_injection::InjectedFault::SkipPostFilter.is_active() {
                progress.filter = None;
            }
        }
        if let Some(state) = state {
            resume(&mut progress, &mut command.partitions, state);
        }
        context.trace_event(|| describe_read(plan, &command));
        let source = match plan.table.source {
            TableSource::Virtual => open_virtual_table(request, plan, command, &progress)?,
            TableSource::Stored => {
                for key in command.partitions.keys() {
                    if services.partitions.should_sample() {
                        services.partitions.record(
                            PartitionAccess::Read,
                            command.table,
                            key.as_ref(),
                        );
                    }
                }
                let keyspace = request.keyspace_id(&plan.table)?;
                let params = read_params(plan, &progress, consistency, page_size);
                RowSource::Stored(services.coordinator.read(context, keyspace, command, params)?)
            }
        };
        warn_about_aggregation(plan, writer);
        Ok(SelectExecution {
            plan: Arc::clone(plan),
            source,
            progress,
            consistency,
            tombstone_page_start: 0,
            page_size,
            max_page_tombstones: 0,
            earlier_tombstones: 0,
            rows_returned: 0,
            now: context.timestamp_micros,
            now_seconds,
        })
    }

    /// Writes as much of the page as `budget` allows without waiting.
    pub(crate) fn start(
        mut self,
        services: &Services,
        context: &RequestContext,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let status = match self.source {
            RowSource::Virtual(_, Some(_)) => Poll::Pending,
            _ => self.write_rows(services, context, budget, writer)?,
        };
        Ok(match is_finished(&status) {
            true => Execution::Complete { hold_until: self.newest_position() },
            false => Execution::deferred(RemainingWork::Select(Box::new(self), status)),
        })
    }

    /// Writes the rest of a page after [`Self::start`] deferred it with `status`.
    pub(crate) async fn complete(
        mut self: Box<Self>,
        status: Poll<ReadStatus>,
        services: &Arc<Services>,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        if let RowSource::Virtual(read, remote_rows) = &mut self.source
            && let Some(remote_rows) = remote_rows.take()
        {
            let rows = remote_rows.await?;
            read.extend(&self.plan.table, rows)?;
        }
        let task = SelectTask { select: self, services: Arc::clone(services) };
        let task = services.coordinator.complete_read(context, task, status, output).await?;
        Ok(task.select.newest_position())
    }

    /// Returns the memory held by rows buffered for sorting.
    pub(crate) fn sort_buffer_bytes(&self) -> usize {
        self.progress.sorter.bytes()
    }

    /// Writes rows until the read must wait or the page is complete.
    fn write_rows(
        &mut self,
        services: &Services,
        context: &RequestContext,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Poll<ReadStatus>> {
        let coordinator = &services.coordinator;
        let mut sink = RowSink {
            plan: &self.plan,
            progress: &mut self.progress,
            writer,
            now: self.now,
            now_seconds: self.now_seconds,
            random: &*services.random,
        };
        let status = match &mut self.source {
            RowSource::Virtual(read, _) => Poll::Ready(read.read(&mut sink)?),
            RowSource::Stored(read) => {
                let mut status = read.try_read(coordinator, &mut sink, budget);
                // If the disk is merely slow, range reads switch replicas between pages, and other
                // reads only before their first row.
                let is_blocked = matches!(status, Ok(Poll::Ready(ReadStatus::NeedsBlocks(_))))
                    && sink.progress.key.is_none()
                    && !read.is_range_read();
                if is_blocked || status.is_err() {
                    let params =
                        read_params(&self.plan, sink.progress, self.consistency, self.page_size);
                    if coordinator.fail_over(context, read, params)? {
                        status = read.try_read(coordinator, &mut sink, budget);
                    }
                }
                status?
            }
        };
        if let Some(error) = self.progress.failure.take() {
            return Err(error);
        }
        if self.progress.is_too_large {
            return Err(self.result_too_large_error(services));
        }
        if let Poll::Ready(ReadStatus::TombstoneLimit) = status {
            return Err(coordinator.too_many_tombstones(self.consistency));
        }
        self.count_tombstones();
        if is_finished(&status) {
            self.finish(services, writer)?;
            if let Some(span) = &context.trace {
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

    fn row_counts(&self) -> RowCounts {
        let read = self.stored_read();
        let replicas = read.map(Read::scanned_by_replicas).unwrap_or_default();
        let local_tombstones = self.earlier_tombstones + read.map_or(0, Read::tombstones);
        RowCounts {
            read: self.progress.rows_read.max(replicas.rows),
            returned: self.rows_returned,
            tombstones: local_tombstones.max(replicas.tombstones),
        }
    }

    fn stored_read(&self) -> Option<&Read> {
        match &self.source {
            RowSource::Stored(read) => Some(read),
            RowSource::Virtual(..) => None,
        }
    }

    fn newest_position(&self) -> Option<LogPosition> {
        self.stored_read().map(Read::newest_position)
    }

    /// Returns the token of the current partition, for warnings and errors.
    fn token(&self) -> Option<Token> {
        if self.progress.masks.as_ref().is_some_and(|masks| masks.hides_tokens()) {
            return None;
        }
        self.stored_read()?.partition().map(|key| key.token)
    }

    /// Tracks the highest per-page tombstone count, and starts each internal page of an aggregate
    /// query.
    fn count_tombstones(&mut self) {
        let RowSource::Stored(read) = &mut self.source else { return };
        self.max_page_tombstones = self.max_page_tombstones.max(read.tombstones());
        let rows_read = self.progress.rows_read;
        if self.plan.aggregates.is_some() && rows_read - self.tombstone_page_start >= self.page_size
        {
            self.tombstone_page_start = rows_read;
            self.earlier_tombstones += read.tombstones();
            read.begin_page();
        }
    }

    fn result_too_large_error(&self, services: &Services) -> Error {
        result_too_large(services, self.consistency, &self.plan.table, self.token())
    }

    fn finish(&mut self, services: &Services, writer: &mut ResponseWriter<'_>) -> Result<()> {
        if let Some(aggregates) = &self.plan.aggregates {
            // Without `GROUP BY` there is always exactly one group, even if it is empty.
            let has_open_group = self.progress.group_key.is_some();
            let needs_single_group =
                aggregates.group_by.is_none() && self.progress.rows_emitted == 0;
            let under_limit = self.progress.rows_emitted < self.progress.limits.rows;
            if (has_open_group || needs_single_group) && under_limit {
                let mut sink = RowSink {
                    plan: &self.plan,
                    progress: &mut self.progress,
                    writer,
                    now: self.now,
                    now_seconds: self.now_seconds,
                    random: &*services.random,
                };
                sink.end_group()?;
                if self.progress.is_too_large {
                    return Err(self.result_too_large_error(services));
                }
            }
        }
        let mut rows = self.progress.rows_emitted;
        if self.plan.sort.is_some() {
            rows = 0;
            let sorter = std::mem::take(&mut self.progress.sorter);
            for cells in sorter.finish(&self.plan) {
                write_cells(&self.plan, writer, &cells)?;
                rows += 1;
                if self.progress.limits.are_exceeded(writer) {
                    return Err(self.result_too_large_error(services));
                }
            }
        }
        let guardrails = &services.guardrails.limits;
        if self.max_page_tombstones > guardrails.tombstone.warn() {
            let (rows, text) = (self.progress.rows_read, &self.plan.text);
            writer.warn(tombstone_warning(rows, self.max_page_tombstones, text, self.token()));
        }
        let warn_threshold = guardrails.coordinator_read_size.warn();
        if writer.body_bytes() as u64 > warn_threshold {
            writer.warn(result_size_warning(&self.plan.table, warn_threshold, self.token()));
        }
        let state = self.paging_state();
        if let (Some(_), Some(masks)) = (&state, &self.progress.masks) {
            masks.check_paging(&self.plan.table)?;
        }
        writer.finish_rows(state.as_deref());
        self.rows_returned = rows;
        Ok(())
    }

    fn paging_state(&self) -> Option<Vec<u8>> {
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
            position: position.as_ref().map(|position| position.to_vec()),
            remaining_limit,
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
    services: Arc<Services>,
}

impl<O: DeferredOutput> ReadTask<O> for SelectTask {
    fn read(&mut self) -> Option<&mut Read> {
        match &mut self.select.source {
            RowSource::Stored(read) => Some(read),
            RowSource::Virtual(..) => None,
        }
    }

    fn advance(
        &mut self,
        _: &Arc<Coordinator>,
        context: &RequestContext,
        output: &mut O,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let response = output.response();
        let status = response.with_writer(|writer| {
            self.select.write_rows(&self.services, context, budget, writer)
        })?;
        if is_finished(&status) {
            // Shrinking copies the buffer. A large response completes on a worker thread, so the
            // copy does not block the connection task.
            response.shrink();
        }
        Ok(status)
    }

    fn end_round(&mut self, output: &mut O) -> Result<()> {
        output.reserve(self.select.sort_buffer_bytes())
    }
}

/// Positions `progress` at the end of the previous page.
fn resume(progress: &mut SelectProgress, partitions: &mut Partitions, state: PagingState) {
    progress.limits.rows = progress.limits.rows.min(state.remaining_limit.unwrap_or(u64::MAX));
    // The state may come from another query, but a read must resume within its own partitions.
    let key = match partitions {
        // As in Cassandra, a single-partition query uses only the clustering position.
        Partitions::Single(key) => key.clone(),
        _ => decorate_key(&state.key),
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
    progress.last_emitted = Some((key, state.position.as_deref().map(Slice::copy)));
}

/// Returns the read parameters for a page that has not emitted any rows yet.
fn read_params<'a>(
    plan: &'a SelectPlan,
    progress: &'a SelectProgress,
    consistency: Consistency,
    page_size: u64,
) -> ReadParams<'a> {
    let (limits, by_page) = (&progress.limits, plan.aggregates.is_some());
    ReadParams {
        consistency,
        speculative_retry: &plan.table.options.speculative_retry,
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
    let Services { virtual_tables, coordinator, .. } = &**request.services;
    let keys = match &command.partitions {
        Partitions::Single(key) => Some(std::slice::from_ref(key)),
        Partitions::Many(keys) => Some(keys.as_slice()),
        Partitions::Range { .. } => None,
    };
    let visibility = RowVisibility::new(request, &plan.table)?;
    let keys: Option<Vec<_>> = keys.map(|keys| {
        keys.iter().filter(|key| visibility.includes_partition(&key.key)).cloned().collect()
    });
    let keys = keys.as_deref();
    let mut rows = virtual_tables.rows(request.schema, &plan.table, keys)?;
    rows.retain(|row| visibility.includes_row(row));
    super::client_addresses::translate(request, &plan.table, &mut rows);
    let remote = keys.and_then(|keys| virtual_tables.remote_rows(coordinator, &plan.table, keys));
    let read = VirtualTableRead::new(&plan.table, command, rows, progress.last_emitted.clone())?;
    Ok(RowSource::Virtual(read, remote))
}

/// Returns the trace event for the start of a read.
fn describe_read(plan: &SelectPlan, command: &ReadCommand) -> String {
    let name = format!("{}.{}", plan.table.keyspace, plan.table.name);
    let restrictions = &plan.restrictions;
    let indexes: BTreeSet<&str> = (restrictions.filters.iter().filter_map(Filter::index_name))
        .chain(restrictions.nearest.iter().map(|ordering| ordering.index_name.as_str()))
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
    if plan.aggregates.is_none() {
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
fn limit_value(term: Option<&Term>, name: &str, environment: &Environment<'_>) -> Result<u64> {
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

fn evaluate_limits(
    plan: &SelectPlan,
    services: &Services,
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
    if plan.sort.is_some() {
        if page_size < rows && plan.restrictions.nearest.is_none() {
            return Err(Error::invalid(
                "Cannot page queries with both ORDER BY and a IN restriction on the partition \
                 key; you must either remove the ORDER BY or the IN and sort client side, or \
                 disable paging for this query",
            ));
        }
        page_size = u64::MAX;
    }
    // A single group needs no paging.
    if plan.aggregates.as_ref().is_some_and(|aggregates| aggregates.group_by.is_none()) {
        page_size = u64::MAX;
    }
    let bytes = services.guardrails.limits.coordinator_read_size.fail();
    Ok(SelectLimits {
        rows,
        per_partition,
        page_rows: page_size,
        response_bytes: bytes,
        page_bytes: services.page_bytes_max,
    })
}

/// Validates an `ANN OF` query and returns the consistency level at which it reads.
fn check_top_k(
    plan: &SelectPlan,
    request: &Request<'_>,
    limits: &SelectLimits,
    writer: &mut ResponseWriter<'_>,
) -> Result<Consistency> {
    let (requested, limit) = (request.options.consistency, limits.rows);
    if plan.aggregates.is_some() {
        return Err(Error::invalid("Top-K queries can not be run with aggregation"));
    }
    if requested.is_serial() {
        return Err(Error::invalid(format!(
            "Top-K queries can only be run with consistency level ONE/LOCAL_ONE. Consistency level \
             {requested} was used."
        )));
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
        return Err(Error::invalid(format!(
            "Use of ANN OF in an ORDER BY clause requires a LIMIT that is not greater than \
             {TOP_K_MAX}. LIMIT was {limit}"
        )));
    }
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
    if let Some(size) = request.options.page_size.filter(|size| (1..limit as i32).contains(size)) {
        writer.warn(format!(
            "Top-K queries do not support paging and the page size is set to {size}, which is less \
             than LIMIT {limit}. The page size has been set to {limit} to match the LIMIT."
        ));
    }
    Ok(consistency)
}

fn new_progress(
    plan: &SelectPlan,
    limits: SelectLimits,
    sort_limit: u64,
    masks: Option<Arc<ColumnMasks>>,
    environment: &Environment<'_>,
) -> Result<SelectProgress> {
    let (mut filter, mut query_vector) = (None, Vec::new());
    let (filters, ordering) = (&plan.restrictions.filters, &plan.restrictions.nearest);
    if !filters.is_empty() || ordering.is_some() {
        let mut predicates = Vec::new();
        for filter in filters {
            predicates.append(&mut filter.bind(environment)?);
        }
        let mut nearest = None;
        if let Some(ordering) = ordering {
            query_vector = ordering.bind(environment)?;
            let (vector, limit) = (query_vector.clone(), sort_limit as usize);
            nearest = ordering.index.map(|index| NearestNeighbors { index, vector, limit });
        }
        filter = Some(Arc::new(BoundFilter::new(predicates, nearest)));
    }
    Ok(SelectProgress {
        current: PooledRow::take(),
        filter,
        partition_matches: true,
        query_vector,
        masks,
        terms: BoundTerms::new(&plan.selectors, environment)?,
        group_terms: BoundTerms::new(plan.group_key(), environment)?,
        limits,
        accumulators: plan.new_accumulators(),
        sorter: Sorter::new(sort_limit),
        rows_emitted: 0,
        rows_read: 0,
        partition_rows: 0,
        partition_has_rows: false,
        key: None,
        last_emitted: None,
        last_partition_rows: 0,
        first_of_group: None,
        group_key: None,
        is_page_full: false,
        is_too_large: false,
        failure: None,
    })
}

fn collect_aggregates(selector: &Selector, aggregates: &mut Vec<(usize, Accumulator)>) {
    match selector {
        Selector::Aggregate { function, index, .. } => {
            aggregates.push((*index, function.accumulator()))
        }
        Selector::Call(call) => {
            call.arguments.iter().for_each(|part| collect_aggregates(part, aggregates));
        }
        Selector::Composite { components: parts, .. } => {
            parts.iter().for_each(|part| collect_aggregates(part, aggregates));
        }
        Selector::Field { base, .. }
        | Selector::Element { base, .. }
        | Selector::Slice { base, .. } => collect_aggregates(base, aggregates),
        Selector::Column { .. } | Selector::Term { .. } | Selector::CellMetadata { .. } => {}
    }
}

/// Applies the guardrails on `IN` restrictions.
fn check_in_guardrails(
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
        let count = match &command.partitions {
            Partitions::Many(keys) => keys.len() as u64,
            Partitions::Single(_) | Partitions::Range { .. } => 1,
        };
        warnings.push(check_combinations(guardrails, "partition key", count)?);
        warnings.push(check_partitions(guardrails, &plan.table, count)?);
    }
    let mut clustering = plan.restrictions.clustering.iter();
    if clustering.any(|restriction| !restriction.is_equal() && !restriction.is_slice()) {
        let count = command.slices.len() as u64;
        warnings.push(check_combinations(guardrails, "clustering key", count)?);
    }
    warnings.into_iter().flatten().for_each(|warning| writer.warn(warning));
    Ok(())
}

/// Builds the storage read command.
fn read_command(
    plan: &SelectPlan,
    now_seconds: i64,
    tombstones_max: u64,
    environment: &Environment<'_>,
) -> Result<ReadCommand> {
    let restrictions = &plan.restrictions;
    let mut partitions = match &restrictions.partition {
        PartitionRestriction::Keys(components) => {
            let mut keys = partition_keys(&plan.table, components, environment)?;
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
    } else {
        slices(&restrictions.clustering, &plan.table.clustering, environment)?
    };
    // Unsatisfiable restrictions select nothing, not even static rows.
    if slices.is_empty() {
        partitions = Partitions::Many(Vec::new());
    }
    let can_push_down = plan.restrictions.filters.is_empty() && plan.aggregates.is_none();
    let per_partition = match (can_push_down, &plan.per_partition_limit) {
        (true, Some(term)) => limit_value(Some(term), "PER PARTITION LIMIT", environment)?,
        _ => u64::MAX,
    };
    Ok(ReadCommand {
        table: plan.table.id,
        partitions,
        slices,
        reversed: plan.reversed,
        columns: plan.column_set(),
        now: now_seconds,
        rows_per_partition_max: u32::try_from(per_partition).unwrap_or(u32::MAX),
        distinct: plan.distinct,
        tombstones_max,
        selection: RowSelection::All,
    })
}

impl SelectPlan {
    /// Returns an empty accumulator for each aggregate.
    pub(super) fn new_accumulators(&self) -> Vec<Accumulator> {
        let mut aggregates = Vec::new();
        self.selectors.iter().for_each(|output| collect_aggregates(output, &mut aggregates));
        aggregates.sort_by_key(|(index, _)| *index);
        aggregates.into_iter().map(|(_, aggregate)| aggregate).collect()
    }

    fn column_set(&self) -> ColumnSet {
        self.projection.column_set()
    }
}
