//! Scheduled repair: periodic, and prompt after a replica has missed writes.
//!
//! The first available natural replica of a range coordinates its repair, so nodes need no leases.
//! If none is available, the first whose only fault is a full disk does.
//! Each node runs one throttled session at a time. Due times derive from the replicated repair
//! history, so a restart or a ring change repeats at most the part that was being compared.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_cluster::replica_repairs::ReplicaRepairs;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;
use helenus_platform::io_budget::Work;
use helenus_platform::signal::wait_for;
use helenus_schema::Table;

use super::error::{RepairError, Result};
use super::job::{RepairJob, RepairKind, jobs, replicated_ranges};
use super::session::RepairSession;
use super::{RepairScope, RepairService, RepairSummary};

const PLAN_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A plan visits every table, so this bounds its share of the CPU while the metadata keeps changing.
const PLAN_INTERVAL_PER_TABLE: Duration = Duration::from_millis(5);
/// Delay between finding due work and starting it. Several nodes usually report missed writes at
/// once, and a replica that has just come up is still starting.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Plans are recomputed at least this often, in case the wall clock or table sizes have changed.
const PLAN_INTERVAL_MAX: Duration = Duration::from_secs(600);
const PERIOD_MIN: Duration = Duration::from_secs(5);
/// The minimum period of a table with `gc_grace_seconds = 0`, which sets no achievable deadline.
const PERIOD_WITHOUT_GRACE: Duration = Duration::from_secs(60);
/// The number of repairs per `gc_grace_seconds`, which leaves time to recover from failures.
const REPAIRS_PER_GRACE_PERIOD: u32 = 3;
/// A table is idle for this multiple of the time that it takes to repair.
const IDLE_FACTOR: u32 = 3;
/// The bytes per second from which the time to repair a table is estimated, without a cap.
const ASSUMED_THROUGHPUT: u64 = Work::OverdueRepair.rate_min().unwrap();
/// Short, because the delay restarts with the node.
const FIRST_REPAIR_DELAY: Duration = Duration::from_secs(600);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
const BLOCKED_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// A session starts no job after this time, so that urgent work waits for no long session.
const SESSION_TIME: Duration = Duration::from_secs(60);

pub(super) fn departed_members(state: &ClusterState) -> Vec<HostId> {
    let departed = state.members.all().filter(|member| member.state == MemberState::Left);
    departed.map(|member| member.host_id).collect()
}

/// What this process knows about a job beyond the repair history. It prevents a repair loop when a
/// replica is down or its clock is behind. Times are monotonic.
struct JobHistory {
    not_before: Duration,
    backoff: Backoff,
    /// The start of the last run that included every replica.
    completed_run: Option<Duration>,
    /// The participants of the last successful run, and the reports of missed writes that it
    /// covered.
    synchronized: Option<(BTreeSet<HostId>, Arc<ReplicaRepairs>)>,
}

impl Default for JobHistory {
    fn default() -> JobHistory {
        JobHistory {
            not_before: Duration::ZERO,
            backoff: Backoff::new(PERIOD_MIN, RETRY_DELAY_MAX),
            completed_run: None,
            synchronized: None,
        }
    }
}

#[derive(Default)]
struct Plan {
    /// The jobs of the next session, most urgent first. Empty if none is due.
    jobs: Vec<RepairJob>,
    next_due_in: Option<Duration>,
}

/// A period in which due repairs cannot run.
struct Blockage {
    /// Shows the reason. An operator may dismiss it until the next warning.
    task: Option<Task>,
    /// Monotonic.
    next_warning: Duration,
}

pub(super) struct Scheduler<'a> {
    service: &'a Arc<RepairService>,
    /// A job whose tables, ranges or replicas change starts afresh.
    history: BTreeMap<RepairJob, JobHistory>,
    blockage: Option<Blockage>,
    /// Those of the last plan.
    inputs: PlanInputs,
}

/// Changes whenever a plan may change for a reason other than time.
type PlanInputs = (u64, bool, Vec<(bool, bool)>);

/// Each step runs at most one session, and blocks on disk I/O.
impl Job for Scheduler<'_> {
    type Error = RepairError;
    const KIND: &'static str = "scheduled repair";

    async fn step(&mut self, _: &Task) -> Result<Next> {
        let service = self.service;
        self.inputs = self.inputs();
        let plan = self.plan(&service.metadata().state());
        if plan.jobs.is_empty() {
            let wait = plan.next_due_in.unwrap_or(PLAN_INTERVAL_MAX).min(PLAN_INTERVAL_MAX);
            let table_count = service.metadata().schema().user_table_count() as u32;
            let pause = wait.min(PLAN_INTERVAL_PER_TABLE * table_count).max(PLAN_INTERVAL_MIN);
            service.cluster.tasks.sleep(pause).await?;
            return Ok(Next::After(wait.saturating_sub(pause)));
        }
        service.cluster.tasks.sleep(SETTLE_DELAY).await?;
        let state = service.metadata().state();
        let jobs = self.plan(&state).jobs;
        if !jobs.is_empty() {
            self.run_session(&state, &jobs).await;
        }
        Ok(Next::Step)
    }

    async fn changed(&self) {
        let service = self.service;
        let signals = [
            service.metadata().signal(),
            service.cluster.liveness_signal(),
            &service.unresponsive.changed,
        ];
        let changed = wait_for(signals, || (self.inputs() != self.inputs).then_some(()));
        match self.blockage.as_ref().and_then(|blockage| blockage.task.as_ref()) {
            Some(task) => task.unless_cancelled(changed).await.unwrap_or(()),
            None => changed.await,
        }
    }
}

impl<'a> Scheduler<'a> {
    pub(super) fn new(service: &'a Arc<RepairService>) -> Scheduler<'a> {
        let (history, blockage, inputs) = Default::default();
        Scheduler { service, history, blockage, inputs }
    }

    fn now(&self) -> Duration {
        self.service.clock().monotonic()
    }

    fn inputs(&self) -> PlanInputs {
        let service = self.service;
        let state = self.service.metadata().state();
        let hosts = state.members.hosts();
        let liveness =
            hosts.map(|host| (service.is_available(&host), service.can_take_part(&host)));
        (state.epoch, service.metadata().raft_status().leader.is_some(), liveness.collect())
    }

    fn plan(&mut self, state: &Arc<ClusterState>) -> Plan {
        let service = self.service;
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::JobsWaitForAllNodes.is_active()
            && !state.members.hosts().all(|host| service.can_take_part(&host))
        {
            return Plan::default();
        }
        let jobs = self.coordinated_jobs(state);
        let current: BTreeSet<&RepairJob> = jobs.iter().map(|(job, _)| job).collect();
        self.history.retain(|job, _| current.contains(job));
        let departed = departed_members(state);
        let mut candidates = Vec::new();
        let mut blockers = BTreeMap::new();
        for (job, period) in jobs {
            let live = self.available_replicas(&job);
            let down: Vec<HostId> =
                job.replicas.iter().copied().filter(|host| !service.can_take_part(host)).collect();
            let mut due_in = self.periodic_wait(state, &job, period);
            if due_in <= 0.0 {
                blockers.extend(down.iter().map(|host| (*host, job.describe(state))));
            }
            if live.len() > 1 && self.has_missed_writes(state, &job, &live, &departed) {
                due_in = f64::NEG_INFINITY;
            } else if !down.is_empty() && due_in <= 0.0 {
                continue;
            }
            let not_before = self.history.get(&job).map(|job| job.not_before);
            let backoff = not_before.unwrap_or_default().saturating_sub(self.now());
            // Jobs that are due soon join a session, which keeps log entries few.
            let can_join = down.is_empty() && due_in <= period.as_secs_f64() / 4.0;
            let is_new = job.repaired_at(state).is_none();
            let can_join = can_join && !is_new && backoff.is_zero();
            if !backoff.is_zero() {
                due_in = due_in.max(backoff.as_secs_f64());
            }
            candidates.push((due_in, can_join, job));
        }
        candidates.sort_by(|first, second| first.0.total_cmp(&second.0));
        let can_record = service.metadata().raft_status().leader.is_some();
        let is_due = candidates.first().is_some_and(|(due_in, ..)| *due_in <= 0.0);
        self.report_blockage(&blockers, is_due && !can_record);
        let Some((earliest, ..)) = candidates.first() else { return Plan::default() };
        if *earliest > 0.0 || !can_record || service.engine().is_drained() {
            let next_due_in = (*earliest > 0.0).then(|| Duration::try_from_secs_f64(*earliest));
            return Plan { jobs: Vec::new(), next_due_in: next_due_in.and_then(|wait| wait.ok()) };
        }
        candidates.retain(|(due_in, can_join, _)| *due_in <= 0.0 || *can_join);
        Plan { jobs: candidates.into_iter().map(|(.., job)| job).collect(), next_due_in: None }
    }

    /// Returns the jobs that this node coordinates, with their periods. The tables of a
    /// job have the same period and repair times, so they are due together.
    fn coordinated_jobs(&self, state: &Arc<ClusterState>) -> Vec<(RepairJob, Duration)> {
        let service = self.service;
        let local_host = service.host_id();
        let mut coordinated = Vec::new();
        for keyspace in state.user_keyspaces() {
            let mut ranges = replicated_ranges(service, state, keyspace);
            // Repairing a pending replica would duplicate its streams.
            ranges.retain(|range| {
                range.pending.is_empty()
                    && range.natural.contains(&local_host)
                    && self.coordinator_among(&range.natural) == Some(local_host)
            });
            if ranges.is_empty() {
                continue;
            }
            let mut by_period: BTreeMap<Duration, TableSet> = BTreeMap::new();
            for table in keyspace.stored_tables() {
                by_period.entry(self.period(table)).or_default().insert(table.id);
            }
            for (period, tables) in by_period {
                for job in jobs(service, &tables, &ranges) {
                    let parts = job.split_by_history(state);
                    coordinated.extend(parts.into_iter().map(|job| (job, period)));
                }
            }
        }
        coordinated
    }

    fn coordinator_among(&self, replicas: &[HostId]) -> Option<HostId> {
        let available = replicas.iter().find(|host| self.service.is_available(host));
        available.or_else(|| replicas.iter().find(|host| self.service.can_take_part(host))).copied()
    }

    fn available_replicas(&self, job: &RepairJob) -> BTreeSet<HostId> {
        job.replicas.iter().copied().filter(|host| self.service.is_available(host)).collect()
    }

    /// Returns the time between repairs of a table.
    fn period(&self, table: &Table) -> Duration {
        let config = &self.service.context.config;
        let rate = if config.throughput == 0 { ASSUMED_THROUGHPUT } else { config.throughput };
        let scan_seconds = self.service.table_bytes(table.id) / rate;
        let grace = u64::try_from(i64::from(table.options.gc_grace_seconds)).unwrap_or(0);
        period(config.interval, Duration::from_secs(grace), Duration::from_secs(scan_seconds))
    }

    /// Returns the seconds until the job's periodic repair, which are negative if it is overdue.
    fn periodic_wait(&self, state: &ClusterState, job: &RepairJob, period: Duration) -> f64 {
        let service = self.service;
        // Each node shortens its periods by a different amount, so that their sessions drift apart.
        let spread = 1.0 - f64::from(service.host_id().0[0]) / 1024.0;
        // After the clocks were set back, the last repair may be dated in the future.
        let age_of = |time: i64| match service.now_seconds().saturating_sub(time) {
            ..0 => f64::INFINITY,
            age => age as f64,
        };
        let Some(repaired_at) = job.repaired_at(state) else {
            let delay = period.min(FIRST_REPAIR_DELAY).as_secs_f64() * spread;
            return delay - age_of(service.first_seen(job.oldest_table()).at);
        };
        let last_run = self.history.get(job).and_then(|job| job.completed_run);
        let run_age = last_run.map(|start| self.now().saturating_sub(start).as_secs_f64());
        period.as_secs_f64() * spread - age_of(repaired_at).min(run_age.unwrap_or(f64::INFINITY))
    }

    /// Returns whether one of the `live` replicas may have missed writes since the last repair.
    fn has_missed_writes(
        &self,
        state: &ClusterState,
        job: &RepairJob,
        live: &BTreeSet<HostId>,
        departed: &[HostId],
    ) -> bool {
        let first_seen = self.service.first_seen(job.oldest_table());
        let complete_until = match job.repaired_at(state) {
            // A repair that is dated in the future has not covered the writes until then.
            Some(time) => (time <= self.service.now_seconds()).then_some(time),
            None => first_seen.is_new.then_some(first_seen.at),
        };
        let last_run = self.history.get(job).and_then(|job| job.synchronized.as_ref());
        let covered = last_run.filter(|(participants, _)| live.is_subset(participants));
        live.iter().chain(departed).any(|host| {
            let needed_at = state.replica_repairs.needed_at(host);
            needed_at.is_some()
                && needed_at >= complete_until
                && covered.is_none_or(|(_, reports)| reports.needed_at(host) < needed_at)
        })
    }

    /// Shows and logs what due repairs wait for. `blockers` has a table for each down replica.
    fn report_blockage(&mut self, blockers: &BTreeMap<HostId, String>, lacks_leader: bool) {
        let service = self.service;
        let now = self.now();
        let mut reasons = Vec::new();
        for host in blockers.keys() {
            let peer = service.describe(host);
            let fault = service.unavailability(host).unwrap_or("was unavailable");
            reasons.push(format!("replica {peer} {fault}: restart, replace or remove it"));
        }
        if lacks_leader {
            reasons.push("the metadata log has no leader: start a majority of its voters".into());
        }
        if reasons.is_empty() {
            let Some(blockage) = self.blockage.take() else { return };
            tracing::info!("scheduled repair is no longer blocked");
            if let Some(task) = blockage.task {
                task.finish(Ok(serde_json::json!(RepairSummary::default())));
            }
            return;
        }
        let blockage = self.blockage.get_or_insert(Blockage { task: None, next_warning: now });
        if now >= blockage.next_warning {
            blockage.next_warning = now + BLOCKED_WARNING_INTERVAL;
            let start =
                || service.context.task_registry.start(Self::KIND, "blocked ranges".to_owned());
            blockage.task.get_or_insert_with(start);
            if blockers.is_empty() {
                tracing::info!("scheduled repair waits for a leader of the metadata log");
            }
            for (host, table) in blockers {
                tracing::warn!(
                    peer = service.describe(host),
                    reason = service.unavailability(host),
                    table,
                    "a down replica blocks repair, and therefore tombstone purging: restart, \
                     replace or remove it"
                );
            }
        }
        if let Some(task) = blockage.task.take_if(|task| task.is_cancelled()) {
            task.finish(Err(RepairError::Cancelled.to_string()));
        }
        if let Some(task) = &blockage.task {
            task.set_waiting(Some(reasons.join("; ")));
        }
    }

    /// Runs jobs for about [`SESSION_TIME`], and always finishes the one that it has begun.
    async fn run_session(&mut self, state: &Arc<ClusterState>, jobs: &[RepairJob]) {
        let service = self.service;
        let tables: TableSet = jobs.iter().flat_map(|job| job.tables.iter()).collect();
        let noun = if tables.len() == 1 { "table" } else { "tables" };
        let task =
            service.context.task_registry.start(Self::KIND, format!("{} {noun}", tables.len()));
        let throughput = Some(service.context.config.throughput).filter(|rate| *rate > 0);
        let scope = RepairScope::default();
        let mut session =
            RepairSession::new(service, state.clone(), &task, Self::KIND, scope, throughput);
        session.set_plan(state.clone(), jobs);
        session.stops_for_returning_replicas = true;
        let started_at = self.now();
        let mut runs = Vec::new();
        let mut failure = None;
        for job in jobs {
            let start = self.now();
            let available = self.available_replicas(job);
            let can_record = job.replicas.iter().all(|host| service.can_take_part(host));
            let mut live = if can_record { job.replicas.clone() } else { available.clone() };
            if !live.contains(&service.host_id()) {
                break;
            }
            let mut result = session.repair(job, &live, RepairKind::Incremental).await;
            // A full replica must not keep the others from exchanging missed writes.
            if result.is_err()
                && !session.is_outdated()
                && available != live
                && available.len() > 1
                && available.contains(&service.host_id())
                && self.has_missed_writes(state, job, &available, &departed_members(state))
            {
                failure = failure.or(result.err());
                live = available;
                result = session.repair(job, &live, RepairKind::Incremental).await;
            }
            // That is no failure: the next plan continues where this one has stopped.
            if matches!(result, Err(RepairError::RingChanged)) {
                session.warn_of_ring_change();
                break;
            }
            let is_success = matches!(result, Ok(true));
            runs.push((job, live, start..self.now(), is_success));
            failure = failure.or(result.err());
            let is_over = self.now() - started_at >= SESSION_TIME;
            if is_over || task.is_cancelled() || session.is_outdated() {
                break;
            }
        }
        let committed = session.commit().await;
        for (job, live, times, is_success) in runs {
            let now = self.now();
            let history = self.history.entry(job.clone()).or_default();
            if is_success && !session.has_lost_jobs {
                history.backoff.reset();
                // On a busy cluster, a job takes days and consists mostly of pauses already.
                let idle_max = service.context.config.interval.max(RETRY_DELAY_MAX);
                history.not_before = now + ((times.end - times.start) * IDLE_FACTOR).min(idle_max);
                if live == job.replicas {
                    history.completed_run = Some(times.start);
                }
                history.synchronized = Some((live, state.replica_repairs.clone()));
            } else {
                history.not_before = now + history.backoff.next_delay();
            }
        }
        if task.is_cancelled() {
            // Leave the operator time to act on whatever made them cancel.
            let not_before = self.now() + RETRY_DELAY_MAX;
            for job in jobs.iter() {
                self.history.entry(job.clone()).or_default().not_before = not_before
            }
        }
        let result = session.finish(failure.map_or(committed, Err));
        let summary = result.map_err(|error| error.to_string());
        task.finish(summary.map(|summary| serde_json::json!(summary)));
    }
}

/// Returns the time between repairs of a table that takes `scan_time` to read at the throttled
/// rate.
fn period(interval: Duration, gc_grace: Duration, scan_time: Duration) -> Duration {
    let floor = if gc_grace.is_zero() { PERIOD_WITHOUT_GRACE } else { PERIOD_MIN };
    let floor = floor.max(scan_time.saturating_mul(IDLE_FACTOR + 1));
    (gc_grace / REPAIRS_PER_GRACE_PERIOD).max(floor).min(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_fits_the_grace_period_above_a_floor() {
        let seconds = Duration::from_secs;
        let period = |grace, scan| period(seconds(86_400), seconds(grace), seconds(scan)).as_secs();
        assert_eq!(period(864_000, 0), 86_400);
        assert_eq!(period(3600, 0), 1200);
        assert_eq!(period(3600, 1000), 4000);
        assert_eq!([period(2, 0), period(0, 0)], [5, 60]);
        assert_eq!(period(0, 100_000), 86_400);
    }
}
