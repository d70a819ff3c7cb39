//! Executes one page of a planned `SELECT`, in as many steps as necessary.

use std::sync::Arc;

use cql_lite::types::functions::aggregates::Aggregate;
use cql_lite::wire::{Consistency, EncodedColumns, ResponseWriter};
use helenus_platform::codec::Reader;
use helenus_storage::model::{
    ColumnSet, KeyspaceId, LogPosition, PartitionBound, PartitionKey, PositionRange, Slice, Token,
};
use helenus_storage::replica::PagingPosition;
use helenus_storage::{
    BlockList, Budget, Cursor, Partitions, ReadCommand, ReadStatus, ReadTracker, SourceDecision,
};

use crate::execution::{Request, Step, WaitOutcome};
use crate::guardrails::read::{
    result_size_warning, result_too_large, tombstone_warning, too_many_tombstones,
};
use crate::guardrails::statement::{check_combinations, check_page_size, check_partitions};
use crate::restriction::{
    PartitionRestriction, decorate_key, partition_keys, retain_within, slices, token_range,
};
use crate::row::PooledRow;
use crate::services::Services;
use crate::source::{RemoteRows, Source, SourceRead, VirtualRow, VirtualTableRead};
use crate::term::{Bound, Environment, Term};
use helenus_common::config::Guardrails as GuardrailConfig;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ReadParams;
use helenus_coordinator::read::ReadReady;
use helenus_schema::{Schema, TableSource};
use helenus_telemetry::Trace;

use super::SelectPlan;
use super::evaluate::BoundTerms;
use super::paging::PagingState;
use super::selector::Selector;
use super::sink::{Limits, RowSink, SelectProgress, write_cells};
use super::sort::Sorter;

/// Aggregates are computed in one request, but their tombstones are counted per internal page. This
/// is the size of that page unless the client sets one.
const AGGREGATE_PAGE_ROWS: u64 = 10_000;

/// An executing `SELECT`.
pub(crate) struct SelectExecution {
    plan: Arc<SelectPlan>,
    command: ReadCommand,
    source: Source,
    /// Awaited before the first read of a virtual table.
    remote_rows: Option<RemoteRows>,
    pub(super) progress: SelectProgress,
    /// The query's fingerprint, for paging states.
    fingerprint: u64,
    /// The keyspace of the table.
    keyspace: Option<KeyspaceId>,
    /// The `LIMIT` of a sorted query, which is applied after all rows are read.
    sort_limit: u64,
    consistency: Consistency,
    /// The value of `rows_read` when the tombstone count was last reset.
    tombstone_page_start: u64,
    /// The page size, in rows.
    page: u64,
    /// The highest tombstone count of any page.
    tombstones: u64,
    now: i64,
    now_seconds: i64,
    finished: bool,
}

impl SelectExecution {
    /// Builds the read command and starts the response.
    pub(crate) fn begin(
        plan: &Arc<SelectPlan>,
        services: &Services,
        schema: &Schema,
        request: &Request<'_>,
        encoded: &EncodedColumns,
        fingerprint: u64,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<SelectExecution> {
        let environment = request.environment(services);
        let mut limits = limits(plan, services, request, &environment)?;
        let sort_limit = limits.rows;
        if plan.sort.is_some() {
            limits.rows = u64::MAX;
        }
        let state = match request.options.paging_state {
            Some(bytes) => Some(PagingState::decode(bytes, plan.table.id, fingerprint)?),
            None => None,
        };
        let guardrails = &services.guardrails.limits;
        let page = request.options.page_size.filter(|size| *size > 0).map(i32::unsigned_abs);
        if plan.table.source == TableSource::Stored
            && let Some(page) = page
            && (plan.aggregates.is_some() || sort_limit > u64::from(page))
        {
            let warning = check_page_size(guardrails, &plan.table, u64::from(page))?;
            warning.into_iter().for_each(|warning| writer.warn(warning));
        }
        let command =
            command(plan, request.now_seconds, guardrails.tombstone.fail(), &environment)?;
        check_in(plan, guardrails, &command, writer)?;
        let mut execution = SelectExecution {
            plan: Arc::clone(plan),
            source: Source::Stored(Cursor::new(&command)),
            remote_rows: None,
            command,
            progress: progress(plan, limits, &environment)?,
            fingerprint,
            keyspace: schema.keyspace(&plan.table.keyspace).map(|keyspace| keyspace.id),
            sort_limit,
            consistency: request.options.consistency,
            tombstone_page_start: 0,
            page: page.map_or(AGGREGATE_PAGE_ROWS, u64::from),
            tombstones: 0,
            now: request.now,
            now_seconds: request.now_seconds,
            finished: false,
        };
        if let Some(state) = state {
            execution.resume(state);
        }
        match plan.table.source {
            TableSource::Virtual => execution.open_virtual_table(services, schema)?,
            TableSource::Stored => execution.open_replicas(services)?,
        }
        execution.warn(writer);
        let changed = request.new_metadata_id();
        writer.begin_rows(encoded, request.options.skip_metadata, changed);
        Ok(execution)
    }

    fn warn(&self, writer: &mut ResponseWriter<'_>) {
        if self.plan.aggregates.is_none() {
            return;
        }
        match &self.plan.restrictions.partition {
            PartitionRestriction::None => {
                writer.warn("Aggregation query used without partition key");
            }
            partition if partition.has_in() => {
                writer.warn("Aggregation query used on multiple partition keys (IN restriction)");
            }
            _ => {}
        }
    }

    /// Resumes from the end of the previous page.
    fn resume(&mut self, state: PagingState) {
        let key = decorate_key(&state.key);
        let position = state.position.as_deref().map(Slice::copy);
        let limit = &mut self.progress.limits.rows;
        *limit = (*limit).min(state.remaining_limit.unwrap_or(u64::MAX));
        self.progress.in_partition = u64::from(state.rows_returned);
        self.progress.last_in_partition = u64::from(state.rows_returned);
        let cursor = Cursor::resume(key.clone(), position.clone());
        self.source = Source::Stored(cursor.with_rows_emitted(state.rows_returned));
        self.progress.last = Some((key, position));
    }

    /// Switches to a replicated read if the consistency level or data placement requires one.
    fn open_replicas(&mut self, services: &Services) -> Result<()> {
        let Some(request) = self.read_request(true) else { return Ok(()) };
        if let Some(read) = services.coordinator.read(&self.command, request)? {
            self.source = Source::Replicas(read);
        }
        Ok(())
    }

    /// Returns the replica read request for a page that has not emitted any rows yet.
    fn read_request(&self, deferred: bool) -> Option<ReadParams<'_>> {
        let (limits, by_page) = (&self.progress.limits, self.plan.aggregates.is_some());
        let (reversed, rows_returned) = (self.command.reversed, self.progress.last_in_partition);
        let resume_position = |(key, position): &(PartitionKey, Option<Slice>)| {
            let rows_returned = u32::try_from(rows_returned).unwrap_or(u32::MAX);
            PagingPosition::after_row(key.clone(), position.as_ref(), reversed, rows_returned)
        };
        Some(ReadParams {
            keyspace: self.keyspace?,
            consistency: self.consistency,
            speculative_retry: &self.plan.table.options.speculative_retry,
            from: self.progress.last.as_ref().map(resume_position),
            // One extra row reveals whether another page exists. No page follows `LIMIT`.
            rows: if by_page { self.page } else { limits.page.saturating_add(1).min(limits.rows) },
            by_page,
            accounting: ReadTracker::default(),
            deferred,
        })
    }

    /// Switches a local read that failed or needs disk I/O to a replicated read, so that other
    /// replicas can serve it. Returns whether it switched.
    fn fall_back_to_replicas(&mut self, services: &Services) -> Result<bool> {
        let Source::Stored(cursor) = &self.source else { return Ok(false) };
        let begun = cursor.tracker();
        if self.progress.key.is_some() || self.progress.rows_read > 0 {
            return Ok(false);
        }
        let Some(request) = self.read_request(false) else { return Ok(false) };
        let request = ReadParams { accounting: begun, ..request };
        let read = services.coordinator.read_from_disk(&self.command, request)?;
        let switched = read.is_some();
        if let Some(read) = read {
            self.source = Source::Replicas(read);
        }
        Ok(switched)
    }

    fn open_virtual_table(&mut self, services: &Services, schema: &Schema) -> Result<()> {
        let keys = match &self.command.partitions {
            Partitions::One(key) => Some(std::slice::from_ref(key)),
            Partitions::Many(keys) => Some(keys.as_slice()),
            Partitions::Range { .. } => None,
        };
        let rows = services.virtual_tables.rows(schema, &self.plan.table, keys)?;
        self.remote_rows = keys.and_then(|keys| {
            services.virtual_tables.remote_rows(&services.coordinator, &self.plan.table, keys)
        });
        let after = self.progress.last.clone();
        self.source = Source::Virtual(VirtualTableRead::new(&self.plan.table, rows, after)?);
        Ok(())
    }

    /// Reads until the budget is exhausted, blocks must be fetched, or the page is complete.
    pub(crate) fn step(
        &mut self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
        budget: &mut Budget,
        trace: Option<&Trace>,
    ) -> Result<Step> {
        if let Some(rows) = self.remote_rows.take() {
            return Ok(Step::Wait(Box::pin(async { WaitOutcome::RemoteRows(rows.await) })));
        }
        let read = if self.finished {
            SourceRead::Ended(ReadStatus::Done)
        } else {
            let mut sink = RowSink {
                plan: &self.plan,
                progress: &mut self.progress,
                writer,
                now: self.now,
                now_seconds: self.now_seconds,
                random: &*services.random,
            };
            let engine = &services.engine;
            let read = self.source.read(engine, &self.command, &mut sink, budget, self.consistency);
            let is_blocked =
                matches!(read, Err(_) | Ok(SourceRead::Ended(ReadStatus::NeedsBlocks(_))));
            if is_blocked && self.fall_back_to_replicas(services)? {
                return self.step(services, writer, budget, trace);
            }
            read?
        };
        if let Some(error) = self.progress.failure.take() {
            return Err(error);
        }
        if self.progress.is_too_large {
            return Err(self.too_large(services));
        }
        self.count_tombstones();
        let read = match read {
            SourceRead::Ended(read) => read,
            SourceRead::Wait(responses) => {
                return Ok(Step::Wait(Box::pin(async { WaitOutcome::Arrived(responses.await) })));
            }
        };
        match read {
            ReadStatus::Yield => Ok(Step::Yield),
            ReadStatus::NeedsBlocks(blocks) => Ok(Step::NeedsBlocks(blocks)),
            ReadStatus::TombstoneLimit => Err(too_many_tombstones(services, self.consistency)),
            ReadStatus::Done | ReadStatus::Stopped => {
                self.finished = true;
                self.finish(services, writer)?;
                if let Some(trace) = trace {
                    self.trace_end(trace);
                }
                Ok(Step::Done { hold: self.newest_position() })
            }
        }
    }

    /// Traces the sources that the read will access.
    pub(crate) fn trace_sources(&self, services: &Services, trace: &Trace) {
        let table = &self.plan.table;
        let name = format!("{}.{}", table.keyspace, table.name);
        if table.source == TableSource::Virtual {
            return trace.event(format!("Computing {name} from live state"));
        }
        trace.event(match &self.command.partitions {
            Partitions::One(_) => format!("Executing single-partition query on {name}"),
            Partitions::Many(keys) => {
                format!("Executing query of {} partitions on {name}", keys.len())
            }
            Partitions::Range { .. } => {
                format!("Executing seq scan across a token range of {name}")
            }
        });
        let Ok(survey) = services.engine.explain_read(&self.command) else { return };
        for (sstable, decision) in &survey.sstables {
            match decision {
                SourceDecision::Read => {}
                SourceDecision::SkippedByKey => {
                    trace.event(format!("Key range allows skipping sstable {sstable}"));
                }
                SourceDecision::SkippedByFilter => {
                    trace.event(format!("Bloom filter allows skipping sstable {sstable}"));
                }
                SourceDecision::SkippedByPosition => {
                    trace.event(format!("Clustering range allows skipping sstable {sstable}"));
                }
            }
        }
        let read = survey.sstables.iter().filter(|(_, decision)| *decision == SourceDecision::Read);
        let read: Vec<&str> = read.map(|(name, _)| name.as_str()).collect();
        trace.event(format!(
            "Merging data from {} memtables and {} sstables {}",
            survey.memtables,
            read.len(),
            read.join(", ")
        ));
    }

    fn trace_end(&self, trace: &Trace) {
        let tombstones = self.source.tombstones();
        let rows = self.progress.emitted;
        trace.event(format!("Returning {rows} rows, having read {tombstones} tombstone cells"));
    }

    /// Fetches blocks. Blocks on disk I/O.
    pub(crate) fn fetch(&mut self, services: &Services, blocks: BlockList) -> Result<()> {
        self.source.fetch(&services.engine, blocks)
    }

    /// Passes replica responses to the read.
    pub(crate) fn on_responses(&mut self, responses: ReadReady) {
        self.source.on_responses(responses);
    }

    /// Adds virtual table rows from other nodes. An error fails the next step.
    pub(crate) fn add_remote_rows(&mut self, rows: Result<Vec<VirtualRow>>) {
        if let Source::Virtual(read) = &mut self.source {
            self.progress.failure = rows.and_then(|rows| read.extend(&self.plan.table, rows)).err();
        }
    }

    fn newest_position(&self) -> Option<LogPosition> {
        self.source.newest_position()
    }

    /// Tracks the highest per-page tombstone count, and starts each internal page of an aggregate
    /// query.
    fn count_tombstones(&mut self) {
        self.tombstones = self.tombstones.max(self.source.tombstones());
        let read = self.progress.rows_read;
        if self.plan.aggregates.is_some() && read - self.tombstone_page_start >= self.page {
            self.tombstone_page_start = read;
            self.source.begin_page();
        }
    }

    /// Returns the token of the current partition.
    fn token(&self) -> Option<Token> {
        self.source.token()
    }

    fn too_large(&self, services: &Services) -> Error {
        result_too_large(services, self.consistency, &self.plan.table, self.token())
    }

    fn finish(&mut self, services: &Services, writer: &mut ResponseWriter<'_>) -> Result<()> {
        if let Some(aggregates) = &self.plan.aggregates {
            // Without `GROUP BY` there is always exactly one group, even if it is empty.
            let has_open_group = self.progress.group.is_some();
            let only_group = aggregates.group_by.is_none() && self.progress.emitted == 0;
            let under_limit = self.progress.emitted < self.progress.limits.rows;
            if (has_open_group || only_group) && under_limit {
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
                    return Err(self.too_large(services));
                }
            }
        }
        if let Some(sort) = &self.plan.sort {
            let sorter = std::mem::take(&mut self.progress.sorter);
            let limit = usize::try_from(self.sort_limit).unwrap_or(usize::MAX);
            for cells in sorter.finish(sort, self.plan.reversed).into_iter().take(limit) {
                write_cells(&self.plan, writer, &cells)?;
                if self.progress.limits.are_exceeded(writer) {
                    return Err(self.too_large(services));
                }
            }
        }
        let guardrails = &services.guardrails.limits;
        if self.tombstones > guardrails.tombstone.warn() {
            let (rows, text) = (self.progress.rows_read, &self.plan.text);
            writer.warn(tombstone_warning(rows, self.tombstones, text, self.token()));
        }
        let warn = guardrails.coordinator_read_size.warn();
        if writer.body_bytes() as u64 > warn {
            writer.warn(result_size_warning(&self.plan.table, warn, self.token()));
        }
        let state = self.paging_state();
        writer.finish_rows(state.as_deref());
        Ok(())
    }

    fn paging_state(&self) -> Option<Vec<u8>> {
        let progress = &self.progress;
        if !progress.has_more || progress.limit_reached {
            return None;
        }
        let (key, position) = progress.last.as_ref()?;
        let remaining = progress.limits.rows;
        let limit_left =
            (remaining != u64::MAX).then(|| remaining.saturating_sub(progress.emitted));
        let state = PagingState {
            table: self.plan.table.id,
            fingerprint: self.fingerprint,
            key: key.key.to_vec(),
            position: position.as_ref().map(|position| position.to_vec()),
            remaining_limit: limit_left,
            rows_returned: u32::try_from(progress.last_in_partition).unwrap_or(u32::MAX),
        };
        Some(state.encode())
    }
}

/// Evaluates a `LIMIT` or `PER PARTITION LIMIT`.
fn limit_value(term: Option<&Term>, name: &str, environment: &Environment<'_>) -> Result<u64> {
    let Some(term) = term else { return Ok(u64::MAX) };
    match term.evaluate(environment)? {
        Bound::Unset => Ok(u64::MAX),
        Bound::Null => Err(Error::invalid("Invalid null value of limit")),
        Bound::Bytes(bytes) => match Reader::new(&bytes).i32_be() {
            Ok(limit) if limit > 0 => Ok(u64::from(limit.unsigned_abs())),
            Ok(_) => Err(Error::invalid(format!("{name} must be strictly positive"))),
            Err(_) => Err(Error::invalid("Invalid limit value")),
        },
    }
}

fn limits(
    plan: &SelectPlan,
    services: &Services,
    request: &Request<'_>,
    environment: &Environment<'_>,
) -> Result<Limits> {
    let rows = limit_value(plan.limit.as_ref(), "LIMIT", environment)?;
    let per_partition =
        limit_value(plan.per_partition_limit.as_ref(), "PER PARTITION LIMIT", environment)?;
    let mut page = match request.options.page_size {
        Some(size) if size > 0 => u64::from(size.unsigned_abs()),
        _ => u64::MAX,
    };
    if plan.sort.is_some() {
        if page != u64::MAX && page < rows {
            return Err(Error::invalid(
                "Cannot page queries with both ORDER BY and a IN restriction on the partition \
                 key; you must either remove the ORDER BY or the IN and sort client side, or \
                 disable paging for this query",
            ));
        }
        page = u64::MAX;
    }
    // A single group needs no paging.
    if plan.aggregates.as_ref().is_some_and(|aggregates| aggregates.group_by.is_none()) {
        page = u64::MAX;
    }
    let bytes = services.guardrails.limits.coordinator_read_size.fail();
    Ok(Limits { rows, per_partition, page, bytes, page_bytes: services.page_bytes_max })
}

fn progress(
    plan: &SelectPlan,
    limits: Limits,
    environment: &Environment<'_>,
) -> Result<SelectProgress> {
    let filters = plan.restrictions.filters.iter().map(|filter| filter.bind(environment));
    Ok(SelectProgress {
        current: PooledRow::take(),
        filters: filters.collect::<Result<_>>()?,
        terms: BoundTerms::new(&plan.outputs, environment)?,
        group_terms: BoundTerms::new(plan.group_key(), environment)?,
        limits,
        accumulators: plan.start_aggregates(),
        sorter: Sorter::default(),
        emitted: 0,
        rows_read: 0,
        in_partition: 0,
        partition_has_rows: false,
        key: None,
        last: None,
        last_in_partition: 0,
        first_of_group: None,
        group: None,
        has_more: false,
        limit_reached: false,
        is_too_large: false,
        failure: None,
    })
}

fn collect_aggregates(selector: &Selector, aggregates: &mut Vec<(usize, Aggregate)>) {
    match selector {
        Selector::Aggregate { function, index, .. } => aggregates.push((*index, function.start())),
        Selector::Call(call) => {
            call.arguments.iter().for_each(|part| collect_aggregates(part, aggregates));
        }
        Selector::Composite { parts, .. } => {
            parts.iter().for_each(|part| collect_aggregates(part, aggregates));
        }
        Selector::Field { base, .. }
        | Selector::Element { base, .. }
        | Selector::Slice { base, .. } => collect_aggregates(base, aggregates),
        Selector::Column { .. } | Selector::Term { .. } | Selector::Info { .. } => {}
    }
}

/// Applies the guardrails on `IN` restrictions.
fn check_in(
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
            Partitions::One(_) | Partitions::Range { .. } => 1,
        };
        warnings.push(check_combinations(guardrails, "partition key", count)?);
        warnings.push(check_partitions(guardrails, &plan.table, count)?);
    }
    let mut clustering = plan.restrictions.clustering.iter();
    if clustering.any(|part| !part.is_equal() && !part.is_slice()) {
        let count = command.slices.len() as u64;
        warnings.push(check_combinations(guardrails, "clustering key", count)?);
    }
    warnings.into_iter().flatten().for_each(|warning| writer.warn(warning));
    Ok(())
}

/// Builds the storage read command.
fn command(
    plan: &SelectPlan,
    now_seconds: i64,
    tombstones_max: u64,
    environment: &Environment<'_>,
) -> Result<ReadCommand> {
    let restrictions = &plan.restrictions;
    let mut partitions = match &restrictions.partition {
        PartitionRestriction::Keys(parts) => {
            let mut keys = partition_keys(&plan.table, parts, environment)?;
            if let Some(bounds) = &restrictions.key_token_bounds {
                retain_within(&mut keys, bounds, environment)?;
            }
            match keys.len() {
                1 => Partitions::One(keys.swap_remove(0)),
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
    })
}

impl SelectPlan {
    /// Returns an empty accumulator for each aggregate.
    pub(super) fn start_aggregates(&self) -> Vec<Aggregate> {
        let mut aggregates = Vec::new();
        self.outputs.iter().for_each(|output| collect_aggregates(output, &mut aggregates));
        aggregates.sort_by_key(|(index, _)| *index);
        aggregates.into_iter().map(|(_, aggregate)| aggregate).collect()
    }

    fn column_set(&self) -> ColumnSet {
        self.shape.column_set()
    }
}
