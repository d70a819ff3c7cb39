//! A repair session: synchronizes the replicas of a list of jobs and records the result.
//!
//! ```text
//! Prepare   each replica marks the start, and returns its time and the tables that have changed
//! compare   the coordinator pulls from the replicas, then they pull from it (comparison.rs)
//! Finish    each replica syncs its commit log and advances its repair sequence number
//! commit    one metadata log entry records all jobs since the previous one
//! ```
//!
//! A job is recorded only if all its replicas took part and none restarted, the ring is unchanged,
//! and no table was restored meanwhile. Tables that were truncated are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use helenus_cluster::change::Change;
use helenus_cluster::repair_history::FullRepair;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_schema::Table;
use helenus_storage::UnrepairedData;
use helenus_storage::model::TokenRanges;
use parking_lot::Mutex;

use super::comparison::{Comparison, Mode};
use super::error::{RepairError, Result};
use super::job::{RepairJob, RepairKind, Tokens};
use super::message::{Prepare, Prepared, Request, Response};
use super::participant::{INCOMPLETE_RANGE, PENDING_CLEANUP};
use super::{RepairService, RepairSummary};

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
    /// Each replica's generation when the job started.
    generations: Vec<(HostId, u64)>,
}

pub(super) struct RepairSession<'a> {
    service: &'a Arc<RepairService>,
    /// The state from which the jobs were planned.
    state: Arc<ClusterState>,
    task: &'a Task,
    mode: Mode,
    throughput: Option<u64>,
    /// An incremental session still repairs in full where that is required.
    kind: RepairKind,
    completed: Vec<CompletedJob>,
    tables: TableSet,
    summary: Mutex<RepairSummary>,
}

impl<'a> RepairSession<'a> {
    pub(super) fn new(
        service: &'a Arc<RepairService>,
        state: Arc<ClusterState>,
        task: &'a Task,
        jobs: &[RepairJob],
        mode: Mode,
        kind: RepairKind,
        throughput: Option<u64>,
    ) -> RepairSession<'a> {
        task.set_total(
            jobs.iter().map(|job| range_count(&job.tables, &job.tokens)).sum(),
            "ranges",
        );
        let summary = RepairSummary { is_preview: mode == Mode::Preview, ..Default::default() };
        RepairSession {
            service,
            state,
            task,
            mode,
            throughput,
            kind,
            completed: Vec::new(),
            tables: TableSet::default(),
            summary: Mutex::new(summary),
        }
    }

    /// Repairs a job among `participants`, which include this node. Returns `false` if it skipped
    /// any range.
    pub(super) async fn repair(
        &mut self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
    ) -> Result<bool> {
        let service = self.service;
        let state = self.state.clone();
        self.task.set_activity(job.describe(&state));
        for absent in job.replicas.difference(participants) {
            let peer = service.describe(absent);
            self.warn(format!("{peer} did not take part, so its ranges do not count as repaired"));
        }
        if participants.len() < 2 {
            self.skip(range_count(&job.tables, &job.tokens));
            return Ok(false);
        }
        let request = self.prepare_request(job, participants);
        let replicas = self.prepare(&request, participants).await;
        let replicas = replicas.map_err(|error| self.in_table(job.describe(&state), error))?;
        let reported: TableSet =
            replicas.iter().flat_map(|(_, replica)| replica.tables.keys().copied()).collect();
        let unchanged = job.tables.difference(&reported);
        self.task.advance(range_count(&unchanged, &job.tokens));
        let mut repaired = BTreeMap::from([(job.tokens.clone(), unchanged)]);
        let mut failure = None;
        for id in job.tables.intersection(&reported).iter() {
            let Some(table) = state.schema.table_by_id(id) else { continue };
            match self.repair_table(table, &request, &replicas).await {
                Ok(tokens) => repaired.entry(tokens).or_default().insert(id),
                Err(_) if service.metadata().schema().table_by_id(id).is_none() => {
                    self.warn(format!("{} was dropped during the repair", table.qualified_name()));
                }
                Err(error) => {
                    // A fault of one table must not block the tables after it.
                    let error = self.in_table(table.qualified_name(), error);
                    let can_continue = error.is_retryable()
                        && participants.iter().all(|host| service.can_take_part(host));
                    failure.get_or_insert(error);
                    if !can_continue {
                        break;
                    }
                }
            }
        }
        let is_complete = repaired.get(&job.tokens) == Some(&job.tables);
        for (tokens, tables) in repaired {
            self.complete(tables, tokens, &request, &replicas);
        }
        failure.map_or(Ok(is_complete), Err)
    }

    fn prepare_request(&self, job: &RepairJob, participants: &BTreeSet<HostId>) -> Prepare {
        let has_all_replicas = *participants == job.replicas;
        // An absent replica may be the only one that knows of a late write.
        let full_tables = if has_all_replicas && self.kind == RepairKind::Incremental {
            job.tables_needing_full_repair(self.service, &self.state)
        } else {
            job.tables.clone()
        };
        Prepare {
            tables: job.tables.clone(),
            full_tables,
            tokens: job.tokens.clone(),
            will_record: has_all_replicas && self.mode == Mode::Synchronize,
        }
    }

    async fn prepare(
        &self,
        request: &Prepare,
        hosts: &BTreeSet<HostId>,
    ) -> Result<Vec<(HostId, Prepared)>> {
        let service = self.service;
        let prepare = |host: HostId| async move {
            match service.call(&host, Request::Prepare(request.clone())).await?.0 {
                Response::Prepared(prepared) => Ok((host, prepared)),
                _ => Err(RepairError::UnexpectedResponse(service.describe(&host))),
            }
        };
        service.unless_cancelled(self.task, try_join_all(hosts.iter().copied().map(prepare))).await
    }

    /// Compares the unrepaired data of one table. Returns the ranges that it did not skip.
    async fn repair_table(
        &self,
        table: &Table,
        request: &Prepare,
        replicas: &[(HostId, Prepared)],
    ) -> Result<Vec<Tokens>> {
        let service = self.service;
        let mut tokens = request.tokens.clone();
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
        self.skip((request.tokens.len() - tokens.len()) as u64);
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
            will_record: request.will_record,
            options: service.scan_options(table, &tokens),
            ring_epoch: Some(self.state.ring_epoch),
            throughput: self.throughput,
            summary: &self.summary,
        };
        comparison.run_unrepaired(&tokens, &unrepaired, |count| self.task.advance(count)).await?;
        Ok(tokens)
    }

    /// Counts ranges whose replicas are synchronized, and queues them for the next commit.
    fn complete(
        &mut self,
        tables: TableSet,
        tokens: Vec<Tokens>,
        request: &Prepare,
        replicas: &[(HostId, Prepared)],
    ) {
        if tables.is_empty() || tokens.is_empty() {
            return;
        }
        let full_tables = tables.intersection(&request.full_tables);
        let summary = self.summary.get_mut();
        summary.ranges_compared += range_count(&tables, &tokens);
        summary.ranges_full += range_count(&full_tables, &tokens);
        self.tables.insert_all(&tables);
        if request.will_record {
            let started_at = replicas.iter().map(|(_, replica)| replica.started_at).min();
            let generations = replicas.iter().map(|(host, replica)| (*host, replica.generation));
            self.completed.push(CompletedJob {
                tables,
                full_tables,
                tokens,
                started_at: started_at.unwrap_or(i64::MIN),
                generations: generations.collect(),
            });
        }
    }

    fn skip(&self, ranges: u64) {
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

    /// Returns whether to commit now, `elapsed` after the last commit or the start.
    pub(super) fn is_commit_due(&self, elapsed: Duration) -> bool {
        elapsed >= COMMIT_INTERVAL
            || self.completed.iter().map(|job| job.tokens.len()).sum::<usize>() >= COMMIT_RANGES_MAX
    }

    /// Records the completed jobs. If a replica fails, the jobs of the others are still recorded.
    pub(super) async fn commit(&mut self) -> Result<()> {
        let service = self.service;
        let mut jobs = std::mem::take(&mut self.completed);
        if jobs.is_empty() {
            return Ok(());
        }
        self.task.set_activity("recording the repair");
        let (sequences, failure) = self.finish_replicas(&mut jobs).await?;
        let total_ranges = |jobs: &[CompletedJob]| -> u64 {
            jobs.iter().map(|job| range_count(&job.tables, &job.tokens)).sum()
        };
        let mut recorded_ranges = 0;
        let plan = |current: &ClusterState| {
            if current.ring_epoch != self.state.ring_epoch {
                return Err(RepairError::RingChanged);
            }
            let truncations = current.truncations().filter(|(_, epoch)| *epoch > self.state.epoch);
            let truncated: TableSet = truncations.map(|(table, _)| table).collect();
            let mut valid_jobs = jobs.clone();
            for job in &mut valid_jobs {
                job.tables = job.tables.difference(&truncated);
                job.full_tables = job.full_tables.difference(&truncated);
            }
            valid_jobs.retain(|job| {
                !job.tables.is_empty() && current.repair_reset_epoch <= self.state.epoch
            });
            recorded_ranges = total_ranges(&valid_jobs);
            Ok(history_changes(&valid_jobs, &sequences))
        };
        service.cluster.tasks.unless_stopped(service.metadata().change(plan)).await??;
        self.summary.lock().ranges_recorded += recorded_ranges;
        if recorded_ranges < total_ranges(&jobs) {
            self.warn("a table was truncated or restored, so some ranges were not recorded".into());
        }
        failure.map_or(Ok(()), Err)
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
            Err(RepairError::Cancelled | RepairError::Stopping) => {}
            Err(error) => {
                metrics.sessions_failed.add(1);
                tracing::warn!(%error, "repair session failed");
            }
        }
        outcome.map(|()| summary)
    }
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
    }
    let mut times: BTreeMap<TableSet, Vec<_>> = BTreeMap::new();
    let mut full_repairs: BTreeMap<TableSet, Vec<_>> = BTreeMap::new();
    for (tokens, job) in groups {
        let ranges = tokens.iter().map(|&(first, last)| (first, last, job.started_at));
        times.entry(job.tables).or_default().extend(ranges);
        if !job.full_tables.is_empty() {
            let replicas = job.generations.iter().map(|(host, _)| *host).collect();
            let repair = FullRepair::new(job.started_at, &replicas);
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
