//! A repair session: synchronizes the replicas of a list of jobs and records the result.
//!
//! ```text
//! Prepare   each replica marks the start, and returns its time and the tables that have changed
//! compare   the coordinator pulls from the replicas, then they pull from it (comparison.rs)
//! Finish    each replica syncs its commit log and advances its repair sequence number
//! commit    one metadata log entry records all jobs since the previous one
//! ```
//!
//! A job is recorded only if all its replicas took part and none restarted, and no table was
//! restored meanwhile. Tables that were truncated and ranges that have moved are left out.
//!
//! A large job is compared in parts, with commits between them. All parts are recorded with the
//! time of the job's first `Prepare`, so their records merge into one. An earlier time is always
//! safe, because it promises less.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use helenus_cluster::change::{Change, FullRepair};
use helenus_cluster::repair_history::unmoved_ranges;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::activity::{ActivityGuard, ActivityState};
use helenus_jobs::task::Task;
use helenus_schema::Table;
use helenus_storage::UnrepairedData;
use helenus_storage::model::{KeyspaceId, TokenRanges};
use parking_lot::Mutex;

use super::comparison::{Comparison, Mode};
use super::error::{RepairError, Result};
use super::job::{RepairJob, RepairKind, Tokens, divide};
use super::message::{Prepare, Prepared, Request, Response};
use super::participant::{INCOMPLETE_RANGE, PENDING_CLEANUP};
use super::report::{KeyspaceRepair, RepairJobReport, RepairReport};
use super::table_ranges::TableRanges;
use super::{RepairScope, RepairService, RepairSummary};

/// Completed jobs are recorded at least this often, so that a failure loses little work.
const COMMIT_INTERVAL: Duration = Duration::from_secs(60);
/// Bounds the size of a log entry.
const COMMIT_RANGES_MAX: usize = 10_000;
const WARNINGS_MAX: usize = 20;

/// A job whose replicas are synchronized, but which is not recorded yet.
#[derive(Clone)]
struct CompletedJob {
    tables: TableSet,
    /// Those of `tables` that were repaired in full.
    full_tables: TableSet,
    tokens: Vec<Tokens>,
    started_at: i64,
    /// The time to record for the full repair, which is at most `started_at`.
    fully_repaired_at: i64,
    /// The kind that was requested.
    kind: RepairKind,
    /// Each replica's generation when the job started.
    generations: Vec<(HostId, u64)>,
}

/// A job, or a section of one, for which all participants have answered `Prepare`.
struct PreparedJob {
    request: Prepare,
    replicas: Vec<(HostId, Prepared)>,
    // As in `CompletedJob`.
    started_at: i64,
    fully_repaired_at: i64,
    kind: RepairKind,
    /// Whether it is compared in parts, which the task's progress does not count.
    has_parts: bool,
}

pub(super) struct RepairSession<'a> {
    service: &'a Arc<RepairService>,
    /// The state from which the jobs were planned.
    state: Arc<ClusterState>,
    task: &'a Task,
    mode: Mode,
    throughput: Option<u64>,
    /// Makes a large job that omits replicas stop once all are available. It compares all data and
    /// records nothing, so it would only delay a repair that does better.
    pub(super) stops_for_returning_replicas: bool,
    completed: Vec<CompletedJob>,
    /// The monotonic time of the last commit or the start, and the `work_bytes` until then.
    last_commit: (Duration, u64),
    /// Whether a commit has failed, or has left out ranges that had moved.
    pub(super) has_lost_jobs: bool,
    /// The ranges that are recorded, or that were compared and cannot be recorded.
    pub(super) finished: TableRanges,
    /// The ranges that a requested full repair has recorded, also in earlier attempts.
    pub(super) full_progress: TableRanges,
    tables: TableSet,
    summary: Mutex<RepairSummary>,
    /// Separates the reports of scheduled repairs from those of requested ones.
    report_kind: &'static str,
    report: ActivityGuard<RepairReport>,
}

impl<'a> RepairSession<'a> {
    pub(super) fn new(
        service: &'a Arc<RepairService>,
        state: Arc<ClusterState>,
        task: &'a Task,
        report_kind: &'static str,
        scope: RepairScope,
        throughput: Option<u64>,
    ) -> RepairSession<'a> {
        let mode = if scope.is_preview { Mode::Preview } else { Mode::Synchronize };
        let report = RepairReport::new(task.id(), &state.schema, scope);
        let summary = RepairSummary { is_preview: mode == Mode::Preview, ..Default::default() };
        RepairSession {
            service,
            state,
            task,
            mode,
            throughput,
            stops_for_returning_replicas: false,
            completed: Vec::new(),
            last_commit: (service.clock().monotonic(), 0),
            has_lost_jobs: false,
            finished: TableRanges::default(),
            full_progress: TableRanges::default(),
            tables: TableSet::default(),
            summary: Mutex::new(summary),
            report_kind,
            report: service.reports.start(report_kind, report),
        }
    }

    /// Announces the jobs that follow, which were planned from `state`.
    pub(super) fn set_plan<'j>(
        &mut self,
        state: Arc<ClusterState>,
        jobs: impl IntoIterator<Item = &'j RepairJob>,
    ) {
        assert!(self.completed.is_empty(), "completed jobs are valid only for their own plan");
        self.state = state;
        let ranges = jobs.into_iter().map(|job| range_count(&job.tables, &job.tokens));
        self.task.set_completed(0);
        self.task.set_total(ranges.sum(), "ranges");
    }

    /// Includes a job of the current plan in the repair's report.
    pub(super) fn report_job(&self, job: &RepairJob, participants: &BTreeSet<HostId>) {
        self.report.update(|report| report.add_job(&self.state.schema, job, participants));
    }

    fn start_job_report(
        &self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
    ) -> ActivityGuard<RepairJobReport> {
        self.report_job(job, participants);
        let (keyspace_id, mut keyspace) = KeyspaceRepair::of_job(&self.state.schema, job);
        keyspace.tables.clone_from(&job.tables);
        keyspace.participants.clone_from(participants);
        let report = RepairJobReport {
            repair_id: self.report.id,
            repair_started_at_micros: self.report.started_at_micros,
            keyspace_id,
            keyspace,
            ranges: job.tokens.clone(),
        };
        self.service.job_reports.start(self.report_kind, report)
    }

    /// Takes over the ranges that an earlier attempt at a full repair has recorded.
    pub(super) fn resume_full_repair(&mut self, progress: TableRanges) {
        if !progress.is_empty() {
            let warning = "continued an unfinished full repair, and compared only the new data of \
                           the ranges that it had completed";
            self.warn(warning.to_owned());
        }
        self.full_progress = progress;
    }

    /// Returns whether the ring has changed since the jobs were planned.
    pub(super) fn is_outdated(&self) -> bool {
        self.service.metadata().ring_epoch() != self.state.ring_epoch
    }

    /// Repairs a job among `participants`, which include this node, and commits whenever that is
    /// due. An incremental repair is still full where that is required. Returns `false` if it
    /// skipped any range.
    ///
    /// Fails with [`RepairError::RingChanged`] if the session [is outdated](Self::is_outdated).
    pub(super) async fn repair(
        &mut self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
        kind: RepairKind,
    ) -> Result<bool> {
        self.task.set_activity(job.describe(&self.state));
        for absent in job.replicas.difference(participants) {
            let peer = self.service.describe(absent);
            self.warn(format!("{peer} did not take part, so its ranges do not count as repaired"));
        }
        let report = self.start_job_report(job, participants);
        if participants.len() < 2 {
            report.finish(ActivityState::Skipped, Some("no other replica took part"));
            self.skip_job(job);
            return Ok(false);
        }
        // An absent replica may be the only one that knows of a late write.
        let kind = if *participants == job.replicas { kind } else { RepairKind::Full };
        let result = self.repair_job(job, participants, kind).await;
        match &result {
            Ok(true) => report.finish(ActivityState::Succeeded, None),
            Ok(false) => report.finish(ActivityState::Skipped, Some("some ranges were skipped")),
            Err(error) => report.fail(error),
        }
        match result {
            // A ring change also fails streams and the requests to former replicas.
            Err(error) if error.is_retryable() && self.is_outdated() => {
                tracing::debug!(%error, "a ring change has interrupted a repair");
                Err(RepairError::RingChanged)
            }
            result => result,
        }
    }

    async fn repair_job(
        &mut self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
        kind: RepairKind,
    ) -> Result<bool> {
        let Some(width) = self.part_width(job).await? else {
            let prepared = self.prepare(job, participants, kind).await?;
            return self.repair_ranges(&prepared, &job.tokens).await;
        };
        let (sections, fully_repaired_at) = match kind {
            RepairKind::Full => (vec![job.clone()], None),
            RepairKind::Incremental => job.sections(self.service, &self.state),
        };
        let mut started_at = i64::MAX;
        let mut is_complete = true;
        for section in &sections {
            let mut prepared = self.prepare(section, participants, kind).await?;
            // Equal times let the records of the sections merge again.
            started_at = started_at.min(prepared.started_at);
            prepared.started_at = started_at;
            prepared.fully_repaired_at = started_at.min(fully_repaired_at.unwrap_or(i64::MAX));
            prepared.has_parts = true;
            for part in section.tokens.iter().flat_map(|range| divide(*range, width)) {
                if self.stops_for_returning_replicas
                    && *participants != job.replicas
                    && job.replicas.iter().all(|host| self.service.is_available(host))
                {
                    return Ok(false);
                }
                is_complete &= self.repair_ranges(&prepared, &[part]).await?;
            }
        }
        self.task.advance(1);
        Ok(is_complete)
    }

    /// Returns the number of tokens in each part of a job, or `None` if it is too small to divide.
    async fn part_width(&self, job: &RepairJob) -> Result<Option<u64>> {
        let service = self.service;
        let table = job.oldest_table();
        let [(first, last)] = job.tokens[..] else { return Ok(None) };
        if job.tables.len() > 1 || service.table_bytes(table) <= service.context.part_bytes {
            return Ok(None);
        }
        let estimate = service.estimate_bytes(table, (first, last));
        let Some(bytes) = service.unless_cancelled(self.task, estimate).await? else {
            return Ok(None);
        };
        let count = (bytes / service.context.part_bytes as f64).ceil() as u64;
        Ok((count > 1).then(|| last.0.abs_diff(first.0) / count + 1))
    }

    /// Repairs `tokens`, which lie within the prepared job. Returns `false` if it skipped any.
    async fn repair_ranges(&mut self, job: &PreparedJob, tokens: &[Tokens]) -> Result<bool> {
        let service = self.service;
        let state = self.state.clone();
        let PreparedJob { request, replicas, .. } = job;
        let reported: TableSet =
            replicas.iter().flat_map(|(_, replica)| replica.tables.keys().copied()).collect();
        let unchanged = request.tables.difference(&reported);
        self.advance(job, range_count(&unchanged, tokens));
        let mut repaired = BTreeMap::from([(tokens.to_vec(), unchanged)]);
        let mut failure = None;
        for id in request.tables.intersection(&reported).iter() {
            let Some(table) = state.schema.table_by_id(id) else { continue };
            match self.repair_table(table, job, tokens).await {
                Ok(tokens) => repaired.entry(tokens).or_default().insert(id),
                Err(_) if service.metadata().schema().table_by_id(id).is_none() => {
                    self.warn(format!("{} was dropped during the repair", table.qualified_name()));
                }
                Err(error) => {
                    // A fault of one table must not block the tables after it.
                    let error = self.in_table(table.qualified_name(), error);
                    let can_continue = error.is_retryable()
                        && replicas.iter().all(|(host, _)| service.can_take_part(host));
                    failure.get_or_insert(error);
                    if !can_continue {
                        break;
                    }
                }
            }
        }
        let is_complete = repaired.get(tokens) == Some(&request.tables);
        for (tokens, tables) in repaired {
            self.complete(job, tables, tokens);
        }
        if let Some(error) = failure {
            return Err(error);
        }
        if self.is_commit_due() {
            self.commit().await?;
        }
        Ok(is_complete)
    }

    async fn prepare(
        &self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
        kind: RepairKind,
    ) -> Result<PreparedJob> {
        let service = self.service;
        let full_tables = match kind {
            RepairKind::Incremental => job.tables_needing_full_repair(service, &self.state),
            RepairKind::Full => job.tables.clone(),
        };
        let request = Prepare {
            tables: job.tables.clone(),
            full_tables,
            tokens: job.tokens.clone(),
            will_record: *participants == job.replicas && self.mode == Mode::Synchronize,
        };
        let prepare = |host: HostId| {
            let request = Request::Prepare(request.clone());
            async move {
                match service.call(&host, request).await?.0 {
                    Response::Prepared(prepared) => Ok((host, prepared)),
                    _ => Err(RepairError::UnexpectedResponse(service.describe(&host))),
                }
            }
        };
        let responses = try_join_all(participants.iter().copied().map(prepare));
        let replicas = service.unless_cancelled(self.task, responses).await;
        let replicas = replicas.map_err(|error| self.in_table(job.describe(&self.state), error))?;
        let started_at = replicas.iter().map(|(_, replica)| replica.started_at).min();
        let started_at = started_at.unwrap_or(i64::MIN);
        Ok(PreparedJob {
            request,
            replicas,
            started_at,
            fully_repaired_at: started_at,
            kind,
            has_parts: false,
        })
    }

    /// Compares the unrepaired data of one table. Returns the ranges that it did not skip.
    async fn repair_table(
        &self,
        table: &Table,
        job: &PreparedJob,
        all_tokens: &[Tokens],
    ) -> Result<Vec<Tokens>> {
        let service = self.service;
        let PreparedJob { request, replicas, .. } = job;
        let mut tokens = all_tokens.to_vec();
        let mut unrepaired = UnrepairedData::default();
        for (host, replica) in replicas {
            let Some(prepared) = replica.tables.get(&table.id) else { continue };
            if let Some(since) = prepared.unrepaired.since {
                unrepaired.include_since(since);
            }
            unrepaired.late.extend(&prepared.unrepaired.late);
            let count = tokens.len();
            let incomplete = TokenRanges::new(&prepared.incomplete_ranges);
            tokens.retain(|range| !prepared.has_pending_cleanup && !incomplete.overlaps(*range));
            if tokens.len() < count {
                let reason =
                    if prepared.has_pending_cleanup { PENDING_CLEANUP } else { INCOMPLETE_RANGE };
                let name = table.qualified_name();
                let peer = service.describe(host);
                self.warn(format!("skipped ranges of {name}: on {peer}, {reason}"));
            }
        }
        let skipped = (all_tokens.len() - tokens.len()) as u64;
        self.summary.lock().ranges_skipped += skipped;
        self.advance(job, skipped);
        let hosts = replicas.iter().map(|(host, _)| *host);
        let peers: Vec<HostId> = hosts.filter(|host| *host != service.host_id()).collect();
        let is_full = request.full_tables.contains(table.id);
        let comparison = Comparison {
            service,
            task: self.task,
            table,
            peers: &peers,
            mode: self.mode,
            kind: Some(if is_full { RepairKind::Full } else { RepairKind::Incremental }),
            counts_ranges: !job.has_parts,
            will_record: request.will_record,
            options: service.scan_options(table, &tokens),
            ring_epoch: Some(self.state.ring_epoch),
            throughput: self.throughput,
            summary: &self.summary,
        };
        comparison.run_unrepaired(&tokens, &unrepaired).await?;
        Ok(tokens)
    }

    /// Counts ranges whose replicas are synchronized, and queues them for the next commit.
    fn complete(&mut self, job: &PreparedJob, tables: TableSet, tokens: Vec<Tokens>) {
        let PreparedJob { request, replicas, .. } = job;
        if tables.is_empty() || tokens.is_empty() {
            return;
        }
        let full_tables = tables.intersection(&request.full_tables);
        let summary = self.summary.get_mut();
        summary.ranges_compared += range_count(&tables, &tokens);
        summary.ranges_full += range_count(&full_tables, &tokens);
        self.tables.insert_all(&tables);
        if request.will_record {
            let generations = replicas.iter().map(|(host, replica)| (*host, replica.generation));
            self.completed.push(CompletedJob {
                tables,
                full_tables,
                tokens,
                started_at: job.started_at,
                fully_repaired_at: job.fully_repaired_at,
                kind: job.kind,
                generations: generations.collect(),
            });
        } else {
            self.finished.insert(&tables, &tokens);
        }
    }

    fn advance(&self, job: &PreparedJob, ranges: u64) {
        if !job.has_parts {
            self.task.advance(ranges);
        }
    }

    pub(super) fn skip_job(&self, job: &RepairJob) {
        let ranges = range_count(&job.tables, &job.tokens);
        self.summary.lock().ranges_skipped += ranges;
        self.task.advance(ranges);
    }

    fn in_table(&self, table: String, error: RepairError) -> RepairError {
        match error {
            RepairError::Cancelled | RepairError::Stopping => error,
            _ if self.task.is_cancelled() => RepairError::Cancelled,
            _ => RepairError::InTable { table, source: error.into() },
        }
    }

    fn warn(&self, warning: String) {
        let warnings = &mut self.summary.lock().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn warn_of_ring_change(&self) {
        self.warn("the token ring changed, so the unfinished ranges were planned again".to_owned());
    }

    /// Returns the bytes that the session has read on this node or transferred.
    fn work_bytes(&self) -> u64 {
        let summary = self.summary.lock();
        summary.bytes_read + summary.bytes_transferred
    }

    fn is_commit_due(&self) -> bool {
        let (committed_at, committed_bytes) = self.last_commit;
        // Parts are somewhat smaller than their limit.
        self.work_bytes() - committed_bytes >= self.service.context.part_bytes / 2
            || self.service.clock().monotonic() >= committed_at + COMMIT_INTERVAL
            || self.completed.iter().map(|job| job.tokens.len()).sum::<usize>() >= COMMIT_RANGES_MAX
    }

    /// Records the completed jobs. If a replica fails, the jobs of the others are still recorded.
    pub(super) async fn commit(&mut self) -> Result<()> {
        let jobs = std::mem::take(&mut self.completed);
        if jobs.is_empty() {
            return Ok(());
        }
        self.task.set_activity("recording the repair");
        let result = self.record(jobs).await;
        self.has_lost_jobs |= result.is_err();
        self.last_commit = (self.service.clock().monotonic(), self.work_bytes());
        result
    }

    async fn record(&mut self, mut jobs: Vec<CompletedJob>) -> Result<()> {
        let service = self.service;
        let (sequences, failure) = self.finish_replicas(&mut jobs).await?;
        let total_ranges = |jobs: &[CompletedJob]| -> u64 {
            jobs.iter().map(|job| range_count(&job.tables, &job.tokens)).sum()
        };
        let mut recorded = Vec::new();
        let mut is_truncated = false;
        let mut has_moved = false;
        let plan = |current: &ClusterState| {
            let truncations = current.truncations().filter(|(_, epoch)| *epoch > self.state.epoch);
            let truncated: TableSet = truncations.map(|(table, _)| table).collect();
            recorded.clone_from(&jobs);
            for job in &mut recorded {
                job.tables = job.tables.difference(&truncated);
                job.full_tables = job.full_tables.difference(&truncated);
            }
            recorded.retain(|job| {
                !job.tables.is_empty() && current.repair_reset_epoch <= self.state.epoch
            });
            is_truncated = total_ranges(&recorded) < total_ranges(&jobs);
            has_moved = self.remove_moved_ranges(&mut recorded, current);
            Ok::<_, RepairError>(history_changes(&recorded, &sequences))
        };
        service.cluster.tasks.unless_stopped(service.metadata().change(plan)).await??;
        self.summary.get_mut().ranges_recorded += total_ranges(&recorded);
        self.has_lost_jobs |= has_moved;
        if is_truncated {
            self.warn("a table was truncated or restored, so some ranges were not recorded".into());
        }
        for job in &recorded {
            self.finished.insert(&job.tables, &job.tokens);
        }
        recorded.retain(|job| job.kind == RepairKind::Full);
        for job in &recorded {
            self.full_progress.insert(&job.tables, &job.tokens);
        }
        if !recorded.is_empty() {
            service.save_checkpoint(&self.full_progress).await?;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Removes the tokens whose replicas have changed since the plan. Returns whether there were any.
    fn remove_moved_ranges(&self, jobs: &mut Vec<CompletedJob>, current: &ClusterState) -> bool {
        let schema = &self.state.schema;
        let local_host = self.service.host_id();
        let mut unmoved: BTreeMap<KeyspaceId, TokenRanges> = BTreeMap::new();
        let mut has_moved = false;
        for job in jobs.iter_mut() {
            let table = job.tables.first().and_then(|id| schema.table_by_id(id));
            let keyspace = table.and_then(|table| schema.keyspace(&table.keyspace));
            let id = keyspace.unwrap_or_else(|| unreachable!("a job has a table of its plan")).id;
            let find_unmoved = || unmoved_ranges(&self.state, current, id, &local_host);
            let unmoved = unmoved.entry(id).or_insert_with(find_unmoved);
            if !job.tokens.iter().all(|range| unmoved.covers(*range)) {
                job.tokens = unmoved.intersection(&TokenRanges::new(&job.tokens)).to_vec();
                has_moved = true;
            }
        }
        jobs.retain(|job| !job.tokens.is_empty());
        has_moved
    }

    /// Makes the jobs durable on their replicas, and removes the jobs for which that fails. Returns
    /// the new sequence numbers and the first failure.
    async fn finish_replicas(
        &self,
        jobs: &mut Vec<CompletedJob>,
    ) -> Result<(BTreeMap<HostId, u64>, Option<RepairError>)> {
        let service = self.service;
        let replicas: BTreeSet<(HostId, u64)> =
            jobs.iter().flat_map(|job| job.generations.iter().copied()).collect();
        let requests =
            join_all(replicas.iter().map(|(host, _)| service.call(host, Request::Finish)));
        let responses = service.cluster.tasks.unless_stopped(requests).await?;
        let mut sequences = BTreeMap::new();
        let mut failure = None;
        for (replica @ (host, expected), response) in replicas.iter().zip(responses) {
            let error = match response {
                Ok((Response::Finished { generation, sequence }, _)) if generation == *expected => {
                    sequences.insert(*host, sequence);
                    continue;
                }
                Ok((Response::Finished { .. }, _)) => {
                    RepairError::ReplicaRestarted(service.describe(host))
                }
                Ok(_) => RepairError::UnexpectedResponse(service.describe(host)),
                Err(error) => error,
            };
            jobs.retain(|job| !job.generations.contains(replica));
            failure.get_or_insert(error);
        }
        Ok((sequences, failure))
    }

    /// Logs and counts the session's outcome, and returns its summary.
    pub(super) fn finish(self, outcome: Result<()>) -> Result<RepairSummary> {
        let summary =
            RepairSummary { tables: self.tables.len() as u64, ..self.summary.into_inner() };
        let metrics = &self.service.metrics;
        match &outcome {
            Ok(()) => {
                self.report.finish(ActivityState::Succeeded, Some(&success_message(&summary)));
                metrics.sessions_completed.add(1);
                tracing::info!(
                    tables = summary.tables,
                    ranges_recorded = summary.ranges_recorded,
                    mode = summary.mode(),
                    bytes_read = summary.bytes_read,
                    bytes_compared = summary.bytes_compared,
                    bytes_transferred = summary.bytes_transferred,
                    warning = summary.warnings.first(),
                    "repair session complete"
                );
            }
            Err(error @ (RepairError::Cancelled | RepairError::Stopping)) => {
                self.report.fail(error)
            }
            Err(error) => {
                self.report.fail(error);
                metrics.sessions_failed.add(1);
                tracing::warn!(%error, "repair session failed");
            }
        }
        outcome.map(|()| summary)
    }
}

fn success_message(summary: &RepairSummary) -> String {
    let RepairSummary { ranges_compared, ranges_recorded, bytes_differing, .. } = summary;
    let mut message = format!(
        "{ranges_compared} ranges compared, {ranges_recorded} recorded as repaired, \
         {bytes_differing} bytes differed"
    );
    for warning in &summary.warnings {
        message.extend(["; ", warning]);
    }
    message
}

fn range_count(tables: &TableSet, tokens: &[Tokens]) -> u64 {
    (tables.len() * tokens.len()) as u64
}

/// Returns the changes that record `jobs`. Jobs of the same ranges get the same time, so that their
/// tables share a record.
fn history_changes(jobs: &[CompletedJob], sequences: &BTreeMap<HostId, u64>) -> Vec<Change> {
    if jobs.is_empty() {
        return Vec::new();
    }
    let mut groups: BTreeMap<TokenRanges, CompletedJob> = BTreeMap::new();
    for job in jobs {
        let group = groups.entry(TokenRanges::new(&job.tokens)).or_insert_with(|| job.clone());
        group.tables.insert_all(&job.tables);
        group.full_tables.insert_all(&job.full_tables);
        group.started_at = group.started_at.min(job.started_at);
        group.fully_repaired_at = group.fully_repaired_at.min(job.fully_repaired_at);
    }
    let mut times: BTreeMap<TableSet, Vec<_>> = BTreeMap::new();
    let mut full_repairs: BTreeMap<TableSet, Vec<_>> = BTreeMap::new();
    for (tokens, job) in groups {
        let ranges = tokens.iter().map(|&(first, last)| (first, last, job.started_at));
        times.entry(job.tables).or_default().extend(ranges);
        if !job.full_tables.is_empty() {
            let replicas = job.generations.iter().map(|(host, _)| *host).collect();
            let repair = FullRepair::new(job.fully_repaired_at, &replicas);
            let ranges = tokens.iter().map(|&(first, last)| (first, last, repair));
            full_repairs.entry(job.full_tables).or_default().extend(ranges);
        }
    }
    let mut changes = Vec::new();
    for (tables, ranges) in times {
        changes.push(Change::RangesRepaired { tables, ranges });
    }
    for (tables, ranges) in full_repairs {
        changes.push(Change::RangesFullyRepaired { tables, ranges });
    }
    for (&host, &sequence) in sequences {
        changes.push(Change::RepairSequence { host, sequence });
    }
    changes
}
