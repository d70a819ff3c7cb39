//! A repair session: synchronizes the replicas of a list of jobs and records the result.
//!
//! ```text
//! Prepare   each replica marks the start and returns its time
//! compare   the coordinator pulls from the replicas, then they pull from it (comparison.rs)
//! Finish    each replica syncs its commit log and advances its repair sequence number
//! commit    one metadata log entry records all jobs since the previous one
//! ```
//!
//! A job is recorded only if all its replicas took part and none restarted, the ring is unchanged,
//! and its table was neither truncated nor restored meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use helenus_cluster::change::Change;
use helenus_cluster::checkpoint::merge_tokens;
use helenus_cluster::state::ClusterState;
use helenus_common::task::Task;
use helenus_gossip::HostId;
use helenus_storage::model::TableId;
use parking_lot::Mutex;

use super::comparison::{Comparison, Mode};
use super::error::{RepairError, Result};
use super::job::{RepairJob, Tokens, intersection, table_name};
use super::message::{Prepared, Request, Response};
use super::participant::{INCOMPLETE_RANGE, PENDING_CLEANUP};
use super::{RepairService, RepairSummary};

/// Completed jobs are recorded at least this often, so that a failure loses little work.
const COMMIT_INTERVAL: Duration = Duration::from_secs(60);
/// Bounds the size of a log entry.
const COMMIT_RANGES_MAX: usize = 10_000;
const WARNINGS_MAX: usize = 20;

/// A job whose replicas are synchronized, but which is not recorded yet.
struct CompletedJob {
    table: TableId,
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
    /// Responses to `Prepare` for the jobs that will be recorded.
    prepared: BTreeMap<(TableId, HostId), Prepared>,
    completed: Vec<CompletedJob>,
    last_commit: Duration,
    tables: BTreeSet<TableId>,
    summary: Mutex<RepairSummary>,
}

impl<'a> RepairSession<'a> {
    pub(super) fn new(
        service: &'a Arc<RepairService>,
        state: Arc<ClusterState>,
        task: &'a Task,
        jobs: &[RepairJob],
        mode: Mode,
        throughput: Option<u64>,
    ) -> RepairSession<'a> {
        task.set_total(jobs.iter().map(|job| job.tokens.len() as u64).sum(), "ranges");
        let summary = RepairSummary { is_preview: mode == Mode::Preview, ..Default::default() };
        RepairSession {
            service,
            state,
            task,
            mode,
            throughput,
            prepared: BTreeMap::new(),
            completed: Vec::new(),
            last_commit: service.clock().monotonic(),
            tables: BTreeSet::new(),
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
        let name = table_name(&job.table);
        self.task.set_activity(name.clone());
        match self.try_repair(job, participants).await {
            Err(error @ (RepairError::Cancelled | RepairError::Stopping)) => Err(error),
            Err(_) if self.task.is_cancelled() => Err(RepairError::Cancelled),
            Err(_) if self.service.metadata().schema().table_by_id(job.table.id).is_none() => {
                self.warn(format!("{name} was dropped during the repair"));
                Ok(false)
            }
            result => {
                result.map_err(|error| RepairError::InTable { table: name, source: error.into() })
            }
        }
    }

    async fn try_repair(
        &mut self,
        job: &RepairJob,
        participants: &BTreeSet<HostId>,
    ) -> Result<bool> {
        let service = self.service;
        let table = &job.table;
        let will_record = self.mode == Mode::Synchronize && *participants == job.replicas;
        let prepared = self.prepare(table.id, participants, will_record).await?;
        let mut tokens = job.tokens.clone();
        for (host, prepared) in &prepared {
            let count = tokens.len();
            tokens.retain(|range| {
                let mut incomplete = prepared.incomplete_ranges.iter();
                !prepared.has_pending_cleanup
                    && incomplete.all(|lost| intersection(*lost, *range).is_none())
            });
            if tokens.len() < count {
                let reason =
                    if prepared.has_pending_cleanup { PENDING_CLEANUP } else { INCOMPLETE_RANGE };
                let name = table_name(table);
                let peer = service.describe(host);
                self.warn(format!("skipped ranges of {name}: on {peer}, {reason}"));
            }
        }
        for absent in job.replicas.difference(participants) {
            let peer = service.describe(absent);
            self.warn(format!("{peer} did not take part, so its ranges do not count as repaired"));
        }
        let peers = participants.iter().copied().filter(|host| *host != service.host_id());
        let peers: Vec<HostId> = peers.collect();
        if peers.is_empty() {
            tokens.clear();
        }
        let skipped = (job.tokens.len() - tokens.len()) as u64;
        self.summary.lock().ranges_skipped += skipped;
        self.task.advance(skipped);
        if tokens.is_empty() {
            return Ok(false);
        }
        let comparison = Comparison {
            service,
            task: self.task,
            table,
            peers: &peers,
            mode: self.mode,
            will_record,
            options: service.scan_options(table, &tokens),
            ring_epoch: Some(self.state.ring_epoch),
            throughput: self.throughput,
            summary: &self.summary,
        };
        comparison.run(&tokens, |count| self.task.advance(count)).await?;
        self.summary.lock().ranges_compared += tokens.len() as u64;
        self.tables.insert(table.id);
        if will_record {
            let started_at = prepared.iter().map(|(_, prepared)| prepared.started_at).min();
            self.completed.push(CompletedJob {
                table: table.id,
                tokens,
                started_at: started_at.unwrap_or(i64::MIN),
                generations: prepared
                    .iter()
                    .map(|(host, state)| (*host, state.generation))
                    .collect(),
            });
        }
        Ok(skipped == 0)
    }

    async fn prepare(
        &mut self,
        table: TableId,
        hosts: &BTreeSet<HostId>,
        will_record: bool,
    ) -> Result<Vec<(HostId, Prepared)>> {
        let service = self.service;
        let cache = &self.prepared;
        let prepare = |host: HostId| async move {
            if let Some(prepared) = cache.get(&(table, host)) {
                return Ok((host, prepared.clone()));
            }
            match service.call(&host, Request::Prepare { table, will_record }).await?.0 {
                Response::Prepared(prepared) => Ok((host, prepared)),
                _ => Err(RepairError::UnexpectedResponse(service.describe(&host))),
            }
        };
        let requests = try_join_all(hosts.iter().copied().map(prepare));
        let prepared = service.unless_cancelled(self.task, requests).await?;
        if will_record {
            self.prepared
                .extend(prepared.iter().map(|(host, state)| ((table, *host), state.clone())));
        }
        Ok(prepared)
    }

    fn warn(&self, warning: String) {
        let warnings = &mut self.summary.lock().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn is_commit_due(&self) -> bool {
        self.service.clock().monotonic() >= self.last_commit + COMMIT_INTERVAL
            || self.completed.iter().map(|job| job.tokens.len()).sum::<usize>() >= COMMIT_RANGES_MAX
    }

    /// Records the completed jobs. If a replica fails, the jobs of the others are still recorded.
    pub(super) async fn commit(&mut self) -> Result<()> {
        let service = self.service;
        let mut jobs = std::mem::take(&mut self.completed);
        self.prepared.clear();
        self.last_commit = service.clock().monotonic();
        if jobs.is_empty() {
            return Ok(());
        }
        self.task.set_activity("recording the repair");
        let (sequences, failure) = self.finish_replicas(&mut jobs).await?;
        let mut recorded_ranges = 0;
        let plan = |current: &ClusterState| {
            if current.ring_epoch != self.state.ring_epoch {
                return Err(RepairError::RingChanged);
            }
            let is_valid = |job: &&CompletedJob| {
                current.repair_reset_epoch <= self.state.epoch
                    && current.truncated_at(job.table) <= self.state.epoch
            };
            let valid_jobs: Vec<&CompletedJob> = jobs.iter().filter(is_valid).collect();
            recorded_ranges = valid_jobs.iter().map(|job| job.tokens.len()).sum();
            Ok(history_changes(&valid_jobs, &sequences))
        };
        service.supervisor.unless_stopped(service.metadata().change(plan)).await??;
        self.summary.lock().ranges_recorded += recorded_ranges as u64;
        if recorded_ranges < jobs.iter().map(|job| job.tokens.len()).sum() {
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
        let responses = service.supervisor.unless_stopped(requests).await?;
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

/// Returns the changes that record `jobs`, with one [`Change::Repaired`] per set of ranges.
fn history_changes(jobs: &[&CompletedJob], sequences: &BTreeMap<HostId, u64>) -> Vec<Change> {
    let mut groups: BTreeMap<Vec<Tokens>, (Vec<TableId>, i64)> = BTreeMap::new();
    for job in jobs {
        let group =
            groups.entry(merge_tokens(job.tokens.clone())).or_insert((Vec::new(), i64::MAX));
        group.0.push(job.table);
        group.1 = group.1.min(job.started_at);
    }
    if groups.is_empty() {
        return Vec::new();
    }
    let repairs = groups.into_iter().map(|(tokens, (tables, repaired_at))| Change::Repaired {
        tables,
        tokens,
        repaired_at,
    });
    let sequences = sequences.iter();
    repairs
        .chain(sequences.map(|(&host, &sequence)| Change::RepairSequence { host, sequence }))
        .collect()
}
