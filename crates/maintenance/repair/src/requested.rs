//! A repair that an operator or another service has requested.
//!
//! When the ring changes or a replica fails, the repair plans the unfinished ranges again. When it
//! is run again after a failure, the repair history makes the finished ranges incremental. A full
//! repair ignores that history, so it keeps a checkpoint of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next, Retry};
use helenus_storage::model::TokenRanges;

use super::error::{RepairError, Result};
use super::job::{self, RepairJob, RepairKind, ReplicatedRange, clip, intersection};
use super::message::ITEMS_MAX;
use super::session::RepairSession;
use super::state_file::FullRepairCheckpoint;
use super::table_ranges::TableRanges;
use super::{RepairScope, RepairService};

/// After this long without progress, a full repair counts as abandoned.
const CHECKPOINT_AGE_MAX_SECONDS: u64 = 24 * 3600;

pub(super) struct RequestedRepair<'a> {
    service: &'a Arc<RepairService>,
    scope: &'a RepairScope,
    tables: TableSet,
    pub(super) session: RepairSession<'a>,
    remaining: VecDeque<(RepairJob, RepairKind)>,
    /// The replicas of the current plan.
    replicas: BTreeSet<HostId>,
    /// The replicas that were unavailable after a failure. They get no time to recover from a pause.
    suspects: BTreeSet<HostId>,
    /// The replicas for which jobs of the current plan were left out, with their faults.
    blockers: BTreeMap<HostId, &'static str>,
    /// Names the tables of the first such job.
    blocked_tables: Option<String>,
}

impl Job for RequestedRepair<'_> {
    type Error = RepairError;
    const KIND: &'static str = "repair";

    async fn step(&mut self, _: &Task) -> Result<Next> {
        let result = match self.remaining.pop_front() {
            Some((job, kind)) => self.repair(&job, kind).await,
            None => Ok(()),
        };
        // A cancellation after the last job must not fail a complete repair.
        if result.is_ok() && !self.remaining.is_empty() && !self.session.is_outdated() {
            return Ok(Next::Step);
        }
        let committed = self.session.commit().await;
        match result.and(committed) {
            Ok(()) if !self.session.is_outdated() => return self.conclude().await,
            Ok(()) | Err(RepairError::RingChanged) => self.session.warn_of_ring_change(),
            Err(error) => {
                if !error.is_retryable() || !self.find_new_suspects() {
                    return Err(error);
                }
            }
        }
        self.plan();
        Ok(Next::Step)
    }

    fn on_failure(&mut self, _: &RepairError) -> Retry {
        Retry::Never
    }

    async fn checkpoint(&mut self, _: &Task) -> Result<()> {
        self.session.commit().await
    }
}

impl<'a> RequestedRepair<'a> {
    pub(super) fn new(
        service: &'a Arc<RepairService>,
        scope: &'a RepairScope,
        task: &'a Task,
    ) -> RequestedRepair<'a> {
        let tables: TableSet = scope.tables.iter().map(|table| table.id).collect();
        let state = service.metadata().state();
        let mut session = RepairSession::new(service, state, task, Self::KIND, scope.clone(), None);
        if scope.is_full && !scope.is_preview {
            session.resume_full_repair(service.load_checkpoint(&tables));
        }
        let mut repair = RequestedRepair {
            service,
            scope,
            tables,
            session,
            remaining: VecDeque::new(),
            replicas: BTreeSet::new(),
            suspects: BTreeSet::new(),
            blockers: BTreeMap::new(),
            blocked_tables: None,
        };
        repair.plan();
        repair
    }

    /// Plans the ranges that the session has not finished. It must have nothing to commit.
    fn plan(&mut self) {
        let state = self.service.metadata().state();
        self.remaining = self.unfinished_jobs(&state);
        let jobs = self.remaining.iter().map(|(job, _)| job);
        self.replicas = jobs.clone().flat_map(|job| job.replicas.iter().copied()).collect();
        self.session.set_plan(state, jobs);
        for (job, _) in &self.remaining {
            self.session.report_job(job, &self.participants(job));
        }
        self.blockers.clear();
        self.blocked_tables = None;
    }

    fn unfinished_jobs(&self, state: &Arc<ClusterState>) -> VecDeque<(RepairJob, RepairKind)> {
        let service = self.service;
        let kind = if self.scope.is_full { RepairKind::Full } else { RepairKind::Incremental };
        let all_tokens = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
        let mut jobs = VecDeque::new();
        for keyspace in state.user_keyspaces() {
            let ranges = self.select_ranges(job::replicated_ranges(service, state, keyspace));
            let tables: TableSet = keyspace.stored_tables().map(|table| table.id).collect();
            let tables = tables.intersection(&self.tables);
            for (tables, finished) in self.session.finished.group(&tables) {
                let unfinished = all_tokens.difference(&finished);
                for (tables, compared) in self.session.full_progress.group(&tables) {
                    // What an earlier attempt has compared in full may have changed since.
                    for (tokens, kind) in [
                        (unfinished.difference(&compared), kind),
                        (unfinished.intersection(&compared), RepairKind::Incremental),
                    ] {
                        let new_jobs = job::jobs(service, &tables, &clip(&ranges, &tokens));
                        jobs.extend(new_jobs.into_iter().map(|job| (job, kind)));
                    }
                }
            }
        }
        jobs
    }

    fn select_ranges(&self, ranges: Vec<ReplicatedRange>) -> Vec<ReplicatedRange> {
        let (start, end) = self.scope.token_range.unwrap_or((i64::MAX, i64::MAX));
        let limits = job::unwrap_range(start, end);
        let mut selected = Vec::new();
        for range in ranges {
            let rank = range.natural.iter().position(|host| *host == self.service.host_id());
            if rank.is_some_and(|rank| rank == 0 || !self.scope.primary_only) {
                let parts = limits.iter().filter_map(|limit| intersection(*limit, range.tokens));
                selected.extend(parts.map(|tokens| ReplicatedRange { tokens, ..range.clone() }));
            }
        }
        selected
    }

    /// Runs a job, or leaves it out if a replica that it needs cannot take part.
    async fn repair(&mut self, job: &RepairJob, kind: RepairKind) -> Result<()> {
        let participants = self.participants(job);
        let faults = participants.iter().filter_map(|host| Some((*host, self.fault(host)?)));
        let mut faults: BTreeMap<HostId, &'static str> = faults.collect();
        if faults.is_empty() {
            return self.session.repair(job, &participants, kind).await.map(drop);
        }
        self.blockers.append(&mut faults);
        self.blocked_tables.get_or_insert_with(|| job.describe(&self.service.metadata().state()));
        self.session.skip_job(job);
        Ok(())
    }

    fn participants(&self, job: &RepairJob) -> BTreeSet<HostId> {
        let is_selected = |host: &HostId| {
            self.scope.hosts.as_ref().is_none_or(|hosts| hosts.contains(host))
                && (!self.scope.force || self.service.is_available(host))
        };
        let replicas = job.replicas.iter().copied();
        replicas.filter(|host| *host == self.service.host_id() || is_selected(host)).collect()
    }

    fn fault(&self, host: &HostId) -> Option<&'static str> {
        if self.suspects.contains(host) {
            self.service.unavailability(host)
        } else {
            self.service.lasting_fault(host)
        }
    }

    /// Returns whether a failure may have revealed a peer that the next plan does without.
    fn find_new_suspects(&mut self) -> bool {
        let service = self.service;
        let count = self.suspects.len();
        for host in &self.replicas {
            let is_usable = if self.scope.force {
                service.is_available(host)
            } else {
                service.can_take_part(host)
            };
            if !is_usable && *host != service.host_id() {
                self.suspects.insert(*host);
            }
        }
        self.suspects.len() > count
    }

    /// Ends a repair that has no job left.
    async fn conclude(&mut self) -> Result<Next> {
        let service = self.service;
        if let Some(table) = self.blocked_tables.take() {
            let mut faults = Vec::new();
            for (host, fault) in &self.blockers {
                faults.push(format!("replica {} {fault}", service.describe(host)));
            }
            return Err(RepairError::ReplicaRequired { table, faults: faults.join(", and ") });
        }
        if !self.session.full_progress.is_empty() {
            service.store_checkpoint(None).await?;
        }
        Ok(Next::Done)
    }
}

impl RepairService {
    /// Returns the ranges of `tables` that a recent, unfinished full repair has recorded.
    fn load_checkpoint(&self, tables: &TableSet) -> TableRanges {
        let mut progress = TableRanges::default();
        if let Some(checkpoint) = self.state_file.full_repair()
            && self.now_seconds().abs_diff(checkpoint.saved_at) < CHECKPOINT_AGE_MAX_SECONDS
        {
            for (set, tokens) in &checkpoint.ranges {
                progress.insert(&set.intersection(tables), tokens);
            }
        }
        progress
    }

    /// Replaces the checkpoint with the ranges that a full repair has recorded so far.
    pub(super) async fn save_checkpoint(self: &Arc<Self>, progress: &TableRanges) -> Result<()> {
        let ranges = progress.to_vec();
        // The size of the file is limited, so an earlier checkpoint stays instead of a huge one.
        let range_count: usize = ranges.iter().map(|(_, tokens)| tokens.len()).sum();
        if range_count > ITEMS_MAX {
            return Ok(());
        }
        let checkpoint = FullRepairCheckpoint { saved_at: self.now_seconds(), ranges };
        self.store_checkpoint(Some(checkpoint)).await
    }

    async fn store_checkpoint(
        self: &Arc<Self>,
        checkpoint: Option<FullRepairCheckpoint>,
    ) -> Result<()> {
        let store = move |service: &RepairService| {
            service.state_file.update(|state| state.full_repair = checkpoint).map(drop)
        };
        self.run_blocking(store).await
    }
}
