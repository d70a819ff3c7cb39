//! The rounds of a request on one partition: runs them, completes those of earlier proposers and
//! prepares the next attempt after contention.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType, failure_reason};
use helenus_cluster::placement::{NodeIndex, NodeIndexes};
use helenus_cluster::state::ClusterState;
use helenus_coordinator::read::{
    PLAIN_PAGE_BYTES_MAX, QuorumPages, Read, ReadParams, ReadReplica, ReadTask, SMALL_BUDGET_UNITS,
    Turn,
};
use helenus_coordinator::{
    CATCH_UP_TIMEOUT, Partition, PartitionGuard, PartitionRows, SelectedRows, Update, WriteMode,
    WriteOptions,
};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::WriteSpace;
use helenus_replica::failure::{ReplicaFailure, describe_failures};
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{ColumnSet, KeyspaceId, LogPosition, Slice};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Budget, Downtime, ReadCommand, ReadStatus};

use crate::Paxos;
use crate::electorate::{Electorate, RECENT_BALLOT_MICROS, Reports, RoundError, write_quorum};
use crate::message::{HISTORY_LEN_MAX, History, Phase, Priority, Proposal, Report, Role};
use crate::recovery::Lock;
use crate::store::Scope;

/// Maximum number of a transaction's partitions whose rounds run at a time.
pub(super) const CONCURRENT_ROUNDS_MAX: usize = 64;

/// A proposer waits for one round and then for two: a lock's owner needs two more to commit it.
const LOCK_WAITS_MAX: u32 = 2;
/// The first backoff lasts up to this many rounds, enough for the winner to complete. The limit
/// doubles with each further one.
const BACKOFF_ROUNDS_MIN: u32 = 8;
/// Few enough that a [`History`] still covers the values that are chosen meanwhile.
const BACKOFF_ROUNDS_MAX: u32 = HISTORY_LEN_MAX as u32 / 2;
const ROUND_TIME_MIN: Duration = Duration::from_micros(250);
/// One retry obtains the reservation, and the next one uses it.
const IMMEDIATE_RETRIES_MAX: u32 = 2;
/// A reservation covers a rejected prepare, a prepare and a proposal.
const RESERVATION_ROUNDS: u32 = 4;
const RESERVATION_MIN: Duration = Duration::from_millis(10);
/// The longest backoff is this fraction of the request's timeout.
const BACKOFFS_PER_TIMEOUT: u32 = 8;
/// Maximum distance by which a ballot is put ahead of the clock to outrun concurrent plain writes.
const BALLOT_LEAD_MAX_MICROS: i64 = 10_000;

/// The outcome of a probe or prepare. Every chosen value is durably applied on a quorum.
pub(super) struct Prepared {
    pub(super) electorate: Electorate,
    /// The promised ballot, unless this was a probe.
    pub(super) ballot: Option<Ballot>,
    /// The chosen values.
    pub(super) history: History,
    /// The ballot of the latest proposal if it is chosen. No older value can be chosen after it.
    pub(super) decided: Ballot,
    /// No chosen value has a higher timestamp.
    pub(super) timestamp_max: i64,
    /// Whether no other round may still succeed (CASSANDRA-12126).
    pub(super) is_quiescent: bool,
    /// Whether the read is linearizable as it is: the partition is quiescent, and the replicas
    /// agree, so their pages mix no different states.
    pub(super) is_conclusive: bool,
    /// The first pages of the read, and the replicas that returned them.
    pages: Vec<Slice>,
    responders: NodeIndexes,
    has_equal_pages: bool,
}

impl Prepared {
    /// Returns the proposal that uses the promise to write nothing, or `None` after a probe.
    fn empty_proposal(&self) -> Option<Phase> {
        let origin = self.ballot?;
        let proposal = Proposal {
            origin,
            write_epoch: self.electorate.state.epoch,
            history: self.history.clone(),
            mutation: Bytes::new(),
            role: Role::Single,
        };
        Some(Phase::Propose(origin, proposal))
    }
}

/// The reason that an attempt did not complete.
pub(super) enum Interruption {
    Round(RoundError),
    /// The attempt completed an earlier proposal, or a probe was inconclusive.
    Restart,
    /// Data with this timestamp would shadow the value.
    Shadowed(i64),
    /// An acceptor reported this bound of a Paxos repair, which was not known before the round.
    Repaired(Ballot),
    /// The partition's latest proposal is a lock whose outcome is not known.
    Locked(Box<Lock>),
    /// Replicas have rejected the commit of an earlier value.
    RecoveryRejected(Error),
    Failed(Error),
}

impl From<RoundError> for Interruption {
    fn from(error: RoundError) -> Interruption {
        Interruption::Round(error)
    }
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Interruption {
        Interruption::Failed(error)
    }
}

pub(super) type Attempt<T> = std::result::Result<T, Interruption>;

/// What a [`Proposer`] runs its rounds for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionKind {
    Write,
    Read,
    /// A Paxos repair.
    Repair,
    /// The Paxos repair that ends an ownership transition. No read uses the previous replicas any more.
    TransitionRepair,
}

impl TransactionKind {
    fn is_repair(self) -> bool {
        matches!(self, TransactionKind::Repair | TransactionKind::TransitionRepair)
    }
}

/// What a [`Proposer`] has spent on retries.
#[derive(Default)]
struct Retries {
    contentions: u16,
    /// How often it has waited for a lock to be committed.
    lock_waits: u32,
    backoffs: u32,
    /// Retries since the last backoff.
    immediate_retries: u32,
    /// The time spent waiting for the clock to pass data that would shadow the value.
    conflict_wait: Duration,
}

/// Runs the rounds of one request on one partition.
pub(crate) struct Proposer {
    pub(super) paxos: Arc<Paxos>,
    /// The request, with the deadline for its Paxos rounds.
    pub(super) context: RequestContext,
    pub(super) partition: Partition,
    /// SERIAL or LOCAL_SERIAL.
    consistency: Consistency,
    kind: TransactionKind,
    started_at: Duration,
    /// Whether its rounds may propose a new value, which must not use a disk's reserve.
    has_new_value: bool,
    /// The space for all other rounds, and for the commits of earlier values.
    recovery_space: WriteSpace,
    /// Whether the partition is one of several that the request involves.
    is_one_of_several: bool,
    /// The highest ballot that was used or observed.
    highest: Ballot,
    /// The highest bound of a Paxos repair that an acceptor has reported.
    repaired: Ballot,
    /// The locks up to this ballot are dead, unless an acceptor has their commit.
    pub(super) resolved_locks: Ballot,
    /// The number of timestamps that the value takes below its ballot.
    pub(super) extra_timestamps: i64,
    retries: Retries,
}

impl Proposer {
    pub(crate) fn new(
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        partition: Partition,
        mut consistency: Consistency,
        kind: TransactionKind,
    ) -> Proposer {
        if !kind.is_repair() {
            consistency = paxos.effective_consistency(&partition, consistency);
        }
        let timeouts = paxos.coordinator.timeouts();
        let started_at = paxos.clock.monotonic();
        let timeout = if kind == TransactionKind::Write { timeouts.write } else { timeouts.read };
        Proposer {
            paxos: paxos.clone(),
            context: context.with_deadline(started_at + context.timeout_or(timeout)),
            partition,
            consistency,
            kind,
            started_at,
            has_new_value: kind == TransactionKind::Write,
            recovery_space: WriteSpace::Free,
            is_one_of_several: false,
            highest: Ballot::NONE,
            repaired: Ballot::NONE,
            resolved_locks: Ballot::NONE,
            extra_timestamps: 0,
            retries: Retries::default(),
        }
    }

    /// Returns a proposer for another partition of the same request, at SERIAL.
    pub(super) fn for_partition(&self, partition: Partition) -> Proposer {
        let Proposer { paxos, context, kind, started_at, .. } = self;
        let proposer = Proposer::new(paxos, context, partition, Consistency::Serial, *kind);
        Proposer {
            context: context.clone(),
            started_at: *started_at,
            recovery_space: self.recovery_space,
            is_one_of_several: true,
            ..proposer
        }
    }

    /// Returns a proposer for the primary of `lock`. It must not wait for its turn, whose holder
    /// may be waiting for this request.
    pub(super) fn resolver(&self, lock: &Lock) -> Proposer {
        let mut resolver = self.for_partition(lock.primary.clone());
        resolver.has_new_value = false;
        resolver.highest = lock.ballot;
        // The lock's owner got past every earlier lock on the primary.
        resolver.resolved_locks = lock.ballot;
        resolver
    }

    /// Makes its ballots leave room for all timestamps of `update`.
    pub(super) fn reserve_timestamps(&mut self, update: &impl Update) {
        self.extra_timestamps = update.timestamp_count() - 1;
        debug_assert!(
            self.extra_timestamps >= 0,
            "a value has at least the timestamp of its ballot"
        );
    }

    /// Records the ballot that a transaction has chosen for all its partitions.
    #[inline]
    pub(super) fn adopt_ballot(&mut self, ballot: Ballot) {
        debug_assert!(ballot >= self.highest, "a proposer's ballots never decrease");
        self.highest = ballot;
    }

    /// Records that the locks up to `ballot` are dead, unless an acceptor has their commit.
    #[inline]
    pub(super) fn record_resolved_lock(&mut self, ballot: Ballot) {
        debug_assert!(ballot >= self.resolved_locks, "a dead lock stays dead");
        self.resolved_locks = ballot;
    }

    /// Linearizes a read, and returns its first pages.
    pub(crate) async fn read(mut self, mut command: Option<ReplicaCommand>) -> Result<QuorumPages> {
        let mut turn = None;
        let result = loop {
            let interruption = match self.try_read(&mut command, turn.is_some()).await {
                Ok(pages) => break Ok(pages),
                Err(interruption) => interruption,
            };
            // A probe preempts nobody, but a prepare must wait for this node's other requests.
            let needs_prepare =
                matches!(interruption, Interruption::Locked(_) | Interruption::Restart);
            if needs_prepare && turn.is_none() {
                match Box::pin(self.wait_for_turn()).await {
                    Ok(guard) => turn = Some(guard),
                    Err(error) => break Err(error),
                }
            }
            if let Err(error) = Box::pin(self.recover(interruption)).await {
                break Err(error);
            }
        };
        if !self.kind.is_repair() {
            self.record(result.as_ref().err());
        }
        result
    }

    async fn try_read(
        &mut self,
        command: &mut Option<ReplicaCommand>,
        has_turn: bool,
    ) -> Attempt<QuorumPages> {
        if !has_turn {
            let mut probed = self.prepare_with(None, command.clone()).await?;
            if !probed.is_conclusive {
                return Err(Interruption::Restart);
            }
            return Ok(self.take_pages(&mut probed));
        }
        // Read repair needs the values of all columns.
        for command in command.iter_mut() {
            command.read.columns = ColumnSet::All;
        }
        let mut prepared = Box::pin(self.prepare(command.clone())).await?;
        // Pages that differ may merge into fewer rows than requested. The rest would be read after
        // the proposal, which does not validate it.
        if let Some(command) = command.as_mut()
            && !prepared.has_equal_pages
            && command.rows_max != u64::MAX
        {
            command.rows_max = u64::MAX;
            return Err(Interruption::Restart);
        }
        let pages = self.take_pages(&mut prepared);
        Box::pin(self.conclude(&prepared, prepared.is_conclusive)).await?;
        Ok(pages)
    }

    /// Writes the view pointers of a value that is to be committed at `consistency`.
    pub(super) async fn write_pointers(
        &self,
        records: &[&[u8]],
        consistency: Consistency,
    ) -> Result<()> {
        let options = WriteOptions {
            pointer_quorum: Some(write_quorum(self.consistency)),
            ..WriteOptions::new(consistency, WriteType::Cas, 1)
        };
        self.paxos.coordinator.write_pointers(&self.context, records, options).await
    }

    /// Makes a `mutation` of an earlier proposer's value durable on a quorum.
    pub(super) async fn commit_earlier(
        &self,
        ballot: Ballot,
        proposal: &Proposal,
        mutation: &[u8],
    ) -> Attempt<()> {
        let quorum = write_quorum(self.consistency);
        let commit = self.commit(self.recovery_space, ballot, proposal, mutation, quorum);
        let position = commit.await.map_err(|error| match *error.kind {
            ErrorKind::WriteFailure { .. } | ErrorKind::Server => {
                Interruption::RecoveryRejected(error)
            }
            _ => Interruption::Failed(error),
        })?;
        self.paxos.replica.wait_until_durable(position).await.map_err(Error::from)?;
        Ok(())
    }

    /// Commits a `mutation` of `proposal`, and returns a future for its acknowledgement.
    /// It is sent at once, unless a view has been fenced since the value was first proposed.
    pub(super) fn commit(
        &self,
        space: WriteSpace,
        ballot: Ballot,
        proposal: &Proposal,
        mutation: &[u8],
        consistency: Consistency,
    ) -> impl Future<Output = Result<LogPosition>> + use<> {
        debug_assert!(!mutation.is_empty(), "an empty proposal is never committed");
        self.context.trace_event(|| format!("Paxos commit of ballot {}", ballot.0));
        let options = WriteOptions {
            // Every commit of a value has the same time, which follows that of the values it read.
            mode: WriteMode::Commit { ballot, request_micros: proposal.origin.0 },
            skips_previous_replicas: self.kind == TransactionKind::TransitionRepair,
            pointer_epoch: proposal.write_epoch,
            space,
            pointer_quorum: Some(write_quorum(self.consistency)),
            ..WriteOptions::new(consistency, WriteType::Simple, 1)
        };
        // The commit has a timeout of its own. That of a read may be too long for a write.
        let timeout = self.context.timeout.filter(|_| self.kind == TransactionKind::Write);
        let context = RequestContext { deadline: Duration::MAX, timeout, ..self.context.clone() };
        let start =
            self.paxos.coordinator.write(&context, &[mutation], proposal.write_epoch, options);
        async move { Ok(start?.outcome().await?.unwrap_or_default()) }
    }

    /// Runs a prepare round with a new ballot, and completes the latest proposal that it finds.
    pub(super) fn prepare(
        &mut self,
        command: Option<ReplicaCommand>,
    ) -> impl Future<Output = Attempt<Prepared>> {
        self.highest = self.next_ballot();
        self.prepare_with(Some(self.highest), command)
    }

    /// Returns the lowest ballot that the next prepare may use.
    pub(super) fn next_ballot(&self) -> Ballot {
        let recorded = self.recorded_bound(&self.paxos.metadata.borrow_state());
        let highest = self.highest.max(self.repaired).max(recorded);
        let mut now = Ballot(self.paxos.clock.wall_micros());
        if self.kind.is_repair() {
            now = self.repair_time(now, highest);
        }
        Ballot(now.max(highest.next()).0.saturating_add(self.extra_timestamps))
    }

    /// Returns the bound of the partition's last Paxos repair in `state`.
    #[inline]
    pub(super) fn recorded_bound(&self, state: &ClusterState) -> Ballot {
        Ballot(state.paxos_repaired_at(self.partition.keyspace, self.partition.key.token))
    }

    /// Returns the time from which a repair takes its ballot.
    ///
    /// Ballots never decrease, so a repair must not be the first to use a clock that has jumped ahead.
    /// If others already use it, the repair has to as well, or they would always preempt it.
    #[cold]
    fn repair_time(&self, wall: Ballot, highest: Ballot) -> Ballot {
        if wall.0.saturating_sub(highest.0) <= RECENT_BALLOT_MICROS {
            return wall;
        }
        Ballot(self.paxos.replica.engine().purge_clock().guarded_micros(Downtime::Doubted))
    }

    /// Like [`Self::prepare`], with the given ballot. Without one, it probes.
    pub(super) async fn prepare_with(
        &self,
        ballot: Option<Ballot>,
        command: Option<ReplicaCommand>,
    ) -> Attempt<Prepared> {
        debug_assert!(
            ballot.is_none_or(|ballot| ballot == self.highest),
            "a proposer prepares the highest ballot that it knows"
        );
        let electorate = self.electorate()?;
        let repaired = self.recorded_bound(&electorate.state).max(self.repaired);
        let phase = match ballot {
            None => Phase::Probe(command),
            Some(ballot) => Phase::Prepare(ballot, command),
        };
        let quorum = self.run_round(&electorate, phase).await?;
        let reports = || quorum.reports.iter().map(|(_, report)| report);
        let bounds = || reports().map(|report| report.repaired);
        #[cfg(feature = "fault-injection")]
        let repaired = if InjectedFault::KeepRoundAfterNewBound.is_active() {
            bounds().fold(repaired, Ballot::max)
        } else {
            repaired
        };
        // A Paxos repair that ended during the round may cover a value that the pages lack.
        if let Some(bound) = bounds().max().filter(|bound| *bound > repaired) {
            return Err(Interruption::Repaired(bound));
        }
        let lowest_bound = bounds().min().unwrap_or_default();
        #[cfg(feature = "fault-injection")]
        let lowest_bound =
            if InjectedFault::TrustPartlyKnownBound.is_active() { repaired } else { lowest_bound };
        let highest = reports().map(|report| report.state.highest()).max();
        let (decided, history) =
            self.complete_latest(&electorate, ballot, repaired, &quorum).await?;
        let (responders, pages) = self.select_pages(&electorate, quorum);
        let has_equal_pages = pages.windows(2).all(|pair| pair[0] == pair[1]);
        let is_agreed = has_equal_pages && pages.iter().all(|page| page.len() < PAGE_BYTES_MAX);
        // A bound supersedes a round only once a quorum knows it. Until then, a proposer that does
        // not know it either could complete that round.
        let superseded = decided.max(lowest_bound);
        let is_quiescent = highest <= Some(superseded);
        let is_conclusive = is_agreed && is_quiescent;
        let timestamp_max = highest.unwrap_or_default().max(repaired).0;
        debug_assert!(decided.0 <= timestamp_max, "the bound covers the latest chosen value");
        Ok(Prepared {
            electorate,
            ballot,
            history,
            decided,
            timestamp_max,
            is_quiescent,
            is_conclusive,
            pages,
            responders,
            has_equal_pages,
        })
    }

    /// Makes the latest proposal in `reports` durable on a quorum. Returns its ballot if it is known
    /// to be chosen, and the chosen values.
    async fn complete_latest(
        &self,
        electorate: &Electorate,
        promised: Option<Ballot>,
        repaired: Ballot,
        Reports { reports, incomplete }: &Reports,
    ) -> Attempt<(Ballot, History)> {
        let accepted = reports.iter().filter_map(|(_, report)| report.state.accepted.as_ref());
        // An older proposal was either committed by the Paxos repair, or must never be.
        let latest =
            accepted.filter(|(ballot, _)| *ballot > repaired).max_by_key(|(ballot, _)| *ballot);
        let Some((ballot, proposal)) = latest else {
            return Ok((Ballot::NONE, History::starting_after(repaired)));
        };
        let select = |predicate: &dyn Fn(&Report) -> bool| -> Vec<NodeIndex> {
            reports
                .iter()
                .filter(|(_, report)| predicate(report))
                .map(|(index, _)| *index)
                .collect()
        };
        let witnesses = select(&|report| report.state.committed == *ballot);
        let mut acceptors = select(&|report| report.state.accepted_ballot() == *ballot);
        acceptors.retain(|index| !incomplete.contains(index));
        // A probe may see the commit of a later proposal without seeing that proposal.
        let is_superseded = reports.iter().any(|(_, report)| report.state.committed > *ballot);
        let is_chosen =
            !is_superseded && (!witnesses.is_empty() || electorate.is_quorum(&acceptors));
        let decided = if is_chosen { *ballot } else { Ballot::NONE };
        let mut history = proposal.history.clone();
        if proposal.mutation.is_empty() {
            return Ok((decided, history));
        }
        let is_truncated =
            electorate.state.truncated_at(self.partition.table) > proposal.write_epoch;
        // The commit of a decision follows those of its secondaries.
        let has_open_secondaries =
            matches!(proposal.role, Role::Decision { .. }) && witnesses.is_empty();
        if is_truncated && !has_open_secondaries {
            return Ok((decided, History::starting_after(proposal.origin)));
        }
        let is_lock = matches!(proposal.role, Role::Lock { .. });
        if is_lock && witnesses.is_empty() {
            self.check_lock_is_dead(proposal)?;
            return Ok((Ballot::NONE, history));
        }
        #[cfg(feature = "fault-injection")]
        if InjectedFault::IgnoreInProgressProposal.is_active() && witnesses.is_empty() {
            return Ok((decided, history));
        }
        let ballot = match (is_chosen, promised) {
            (true, _) => *ballot,
            (false, None) => return Err(Interruption::Restart),
            // A lock is never proposed again. This one has a commit, so it was chosen.
            (false, Some(_)) if is_lock => *ballot,
            (false, Some(promised)) => {
                Box::pin(self.propose(electorate, promised, proposal.clone())).await?;
                promised
            }
        };
        if has_open_secondaries {
            Box::pin(self.recover_secondaries(proposal)).await?;
        }
        if is_truncated && is_chosen {
            return Ok((decided, History::starting_after(proposal.origin)));
        }
        if is_truncated {
            return Err(Interruption::Restart);
        }
        // A pending replica may have streamed the partition before its source applied the commit.
        let was_applied = is_chosen && electorate.is_write_quorum(&witnesses);
        if !was_applied || !electorate.replicas.pending.is_empty() {
            self.paxos.metrics.unfinished_commits.increment();
            Box::pin(self.commit_earlier(ballot, proposal, &proposal.mutation)).await?;
        }
        // A quorum must have applied the value *before* it promised this ballot. Otherwise a higher
        // ballot may already have read the data without it, and would not notice behind this round's
        // proposal.
        if !was_applied {
            return Err(Interruption::Restart);
        }
        history.push(proposal.origin);
        Ok((decided, history))
    }

    /// Returns the pages that count toward the read, and the replicas that they came from.
    fn select_pages(
        &self,
        electorate: &Electorate,
        Reports { mut reports, incomplete }: Reports,
    ) -> (NodeIndexes, Vec<Slice>) {
        reports.retain(|(index, _)| electorate.serves_reads(*index));
        // A replica that has lost Paxos state may also have lost data.
        if incomplete.is_empty() {
            reports.truncate(electorate.placement.block_for(self.consistency).total());
        }
        let mut responders = NodeIndexes::new();
        let mut pages = Vec::with_capacity(reports.len());
        for (index, report) in reports {
            responders.push(index);
            pages.push(report.page);
        }
        debug_assert!(
            electorate
                .placement
                .is_satisfied(&electorate.placement.block_for(self.consistency), &responders),
            "the votes of a round include a read quorum of natural replicas"
        );
        (responders, pages)
    }

    /// Takes the pages of a round, to start a read of the replicas with them.
    fn take_pages(&self, prepared: &mut Prepared) -> QuorumPages {
        let Prepared { electorate, responders, pages, .. } = prepared;
        debug_assert_eq!(pages.len(), responders.len(), "each page is attributed to its replica");
        let placement = &electorate.placement;
        let mut indexes = std::mem::take(responders);
        for index in self.paxos.locator.alive(placement, &electorate.replicas.natural) {
            if !indexes.contains(&index) && electorate.serves_reads(index) {
                indexes.push(index);
            }
        }
        let replicas =
            placement.resolve_nodes(&indexes).into_iter().map(ReadReplica::from).collect();
        let pages = std::mem::take(pages);
        QuorumPages { placement_epoch: electorate.state.required_epoch(), replicas, pages }
    }

    /// Collects the rows of the read whose first pages a round has returned.
    pub(super) async fn read_rows(
        &self,
        command: &ReadCommand,
        prepared: &mut Prepared,
        mut partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let Partition { keyspace, table, key } = &self.partition;
        let meter = Meter::new(WorkClass::Exempt, self.context.account.clone());
        if let [page, _, ..] = prepared.pages.as_slice()
            && page.len() <= PLAIN_PAGE_BYTES_MAX
            && prepared.has_equal_pages
            && partition.collect_page(page, command, &meter)?
        {
            prepared.pages.clear();
            // Acceptors report only durable data.
            let mut rows = SelectedRows::default();
            rows.insert(*table, key.clone(), partition, LogPosition::START);
            rows.retain_memory(&meter);
            return Ok(rows);
        }
        let read = self.paxos.coordinator.read_replicas(
            &self.context,
            *keyspace,
            command.clone(),
            ReadParams::new(self.consistency),
            Some(self.take_pages(prepared)),
        )?;
        Box::pin(self.collect(read, partition)).await
    }

    /// Collects the rows of an ordinary quorum read. Only a later round can validate them.
    pub(super) async fn read_quorum(
        &self,
        command: ReadCommand,
        partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let params = ReadParams::new(write_quorum(self.consistency));
        let read =
            self.paxos.coordinator.read(&self.context, self.partition.keyspace, command, params)?;
        self.collect(read, partition).await
    }

    /// Runs a `read` of this partition to its end.
    async fn collect(&self, read: Read, partition: PartitionRows) -> Result<SelectedRows> {
        let Proposer { paxos, context, .. } = self;
        let coordinator = &paxos.coordinator;
        let meter = Meter::new(WorkClass::Exempt, context.account.clone());
        let mut task = Box::new(RowsRead { read, partition, meter });
        let mut budget = Budget::new(SMALL_BUDGET_UNITS);
        let status = task.advance(&mut (), Turn { coordinator, context, budget: &mut budget })?;
        let task = coordinator.complete_read(context, task, status, &mut ()).await?;
        let RowsRead { read, partition, meter } = *task;
        let mut rows = SelectedRows::default();
        let Partition { table, key, .. } = &self.partition;
        rows.insert(*table, key.clone(), partition, read.newest_position());
        rows.tombstones = read.scanned().tombstones;
        rows.tombstones_per_read_max = read.tombstones();
        rows.retain_memory(&meter);
        Ok(rows)
    }

    pub(super) async fn propose(
        &self,
        electorate: &Electorate,
        ballot: Ballot,
        proposal: Proposal,
    ) -> Attempt<()> {
        debug_assert!(
            !matches!(proposal.role, Role::Lock { .. }) || ballot == proposal.origin,
            "a lock is never proposed again"
        );
        self.run_round(electorate, Phase::Propose(ballot, proposal)).await.map(drop)
    }

    /// Ends a prepared round that writes nothing. Unless `is_conclusive`, a quorum must accept an
    /// empty proposal.
    pub(super) async fn conclude(&self, prepared: &Prepared, is_conclusive: bool) -> Attempt<()> {
        if is_conclusive {
            self.release(prepared);
        } else if let Some(phase) = prepared.empty_proposal() {
            self.run_round(&prepared.electorate, phase).await?;
        }
        Ok(())
    }

    /// Sends an empty proposal without waiting. Otherwise the next transaction would find an open
    /// promise, and need a second round trip to supersede it.
    pub(super) fn release(&self, prepared: &Prepared) {
        let Some(phase) = prepared.empty_proposal() else { return };
        self.context.trace_event(|| "Releasing the Paxos promise without waiting".to_owned());
        let request = prepared.electorate.request(&self.partition, phase, self.vote_space());
        prepared.electorate.notify(&self.paxos, &self.context, &request);
    }

    pub(super) async fn run_round(
        &self,
        electorate: &Electorate,
        phase: Phase,
    ) -> Attempt<Reports> {
        self.context.trace_event(|| match &phase {
            Phase::Probe(_) => "Paxos probe: reading state and data from a quorum".to_owned(),
            Phase::Prepare(ballot, _) => format!("Paxos prepare with ballot {}", ballot.0),
            Phase::Propose(ballot, _) => format!("Paxos propose with ballot {}", ballot.0),
        });
        let paxos = &*self.paxos;
        let mut request = electorate.request(&self.partition, phase, self.vote_space());
        request.priority = (self.retries.contentions > 0).then(|| Priority {
            age: paxos.clock.monotonic().saturating_sub(self.started_at),
            duration: (paxos.round_time() * RESERVATION_ROUNDS).max(RESERVATION_MIN),
        });
        Ok(electorate.run_round(paxos, &self.context, &request, self.kind.is_repair()).await?)
    }

    pub(super) fn electorate(&self) -> Result<Electorate> {
        let ends_transition = self.kind == TransactionKind::TransitionRepair;
        let electorate =
            Electorate::new(&self.paxos, &self.partition, self.consistency, ends_transition);
        electorate.map_err(|error| {
            let state = self.paxos.metadata.state();
            // The error of a lightweight transaction on its own partition stays Cassandra's.
            if !self.is_one_of_several && state.transaction_state(self.partition.table).is_none() {
                return error;
            }
            name_keyspace(&state, self.partition.keyspace, error)
        })
    }

    fn vote_space(&self) -> WriteSpace {
        if self.has_new_value { WriteSpace::Free } else { self.recovery_space }
    }

    /// Lets the next attempt use the replicas' disk reserves. Returns `false` if the last one did.
    ///
    /// The reserves are the second choice, because a full replica would otherwise keep receiving the
    /// new values that the others choose.
    fn fall_back_on_reserve(&mut self) -> bool {
        std::mem::replace(&mut self.recovery_space, WriteSpace::Reserve) == WriteSpace::Free
    }

    fn is_write(&self) -> bool {
        self.kind == TransactionKind::Write
    }

    pub(super) fn time_remaining(&self) -> Duration {
        self.context.deadline.saturating_sub(self.paxos.clock.monotonic())
    }

    /// Returns whether other coordinators had recently used the partition when the request started.
    #[inline]
    pub(super) fn is_contended(&self) -> bool {
        self.paxos.leases.is_contended(self.partition.lock_key(), self.started_at)
    }

    /// Waits for the transactions that this node started earlier on the partition.
    pub(super) async fn wait_for_turn(&self) -> Result<PartitionGuard> {
        let Paxos { queue, runtime, .. } = &*self.paxos;
        let key = [self.partition.lock_key()];
        if let Some(guard) = queue.try_lock(key) {
            return Ok(guard);
        }
        self.context.trace_event(|| "Waiting for earlier transactions on the partition".to_owned());
        let turn = runtime.timeout(self.time_remaining(), queue.lock(&key)).await;
        turn.ok_or_else(|| self.contention_timeout())
    }

    /// Prepares the next attempt, or returns the error that ends the transaction.
    pub(super) async fn recover(&mut self, interruption: Interruption) -> Result<()> {
        match interruption {
            Interruption::Locked(lock) => self.pass_lock(&lock).await?,
            Interruption::Failed(error) => return Err(self.own_error(error)),
            Interruption::RecoveryRejected(error) => {
                if !self.fall_back_on_reserve() {
                    return Err(self.own_error(error));
                }
            }
            Interruption::Round(RoundError::NoQuorum(counts, failures)) => {
                let may_be_full =
                    failures.iter().any(|(_, reason)| *reason == failure_reason::UNKNOWN);
                if self.has_new_value || !may_be_full || !self.fall_back_on_reserve() {
                    return Err(self.no_quorum(counts, &failures));
                }
            }
            Interruption::Round(RoundError::StaleMetadata(epoch)) => {
                let timeout = self.time_remaining().min(CATCH_UP_TIMEOUT);
                self.paxos.metadata.wait_for_epoch(epoch + 1, timeout).await;
            }
            Interruption::Round(RoundError::Preempted(ballot)) => self.back_off(ballot).await,
            Interruption::Restart => {}
            Interruption::Repaired(bound) => {
                debug_assert!(bound > self.repaired, "a round is repeated only for a new bound");
                self.repaired = bound;
            }
            Interruption::Shadowed(timestamp) => self.pass_timestamp(timestamp).await?,
        }
        if self.time_remaining().is_zero() { Err(self.contention_timeout()) } else { Ok(()) }
    }

    /// Gives the owner of `lock` time to commit it or, after a few such waits, resolves it. Only a
    /// round that starts afterwards can tell whether the lock is dead.
    async fn pass_lock(&mut self, lock: &Lock) -> Result<()> {
        debug_assert!(lock.ballot > self.resolved_locks, "a dead lock blocks nobody");
        self.record_preemption(lock.ballot);
        let paxos = self.paxos.clone();
        let metrics = &paxos.metrics.transactions;
        if self.retries.lock_waits < LOCK_WAITS_MAX {
            self.context
                .trace_event(|| format!("Waiting for the lock of ballot {}", lock.ballot.0));
            metrics.lock_waits.increment();
            let delay = paxos.round_time().max(ROUND_TIME_MIN) * (1 << self.retries.lock_waits);
            self.retries.lock_waits += 1;
            paxos.runtime.sleep(delay.min(self.time_remaining())).await;
            return Ok(());
        }
        self.resolve(lock).await?;
        metrics.locks_resolved.increment();
        self.resolved_locks = lock.ballot;
        Ok(())
    }

    /// Like [`Self::recover`], for the proposers of one transaction. Each interruption has the
    /// index of its proposer. It waits only once, and resolves each other transaction only once.
    pub(super) async fn recover_all(
        proposers: &mut [&mut Proposer],
        mut interruptions: Vec<(usize, Interruption)>,
    ) -> Result<()> {
        debug_assert!(!interruptions.is_empty(), "an attempt fails for a reason");
        interruptions
            .sort_by_key(|(_, interruption)| !matches!(interruption, Interruption::Failed(_)));
        let mut resolved: Vec<Lock> = Vec::new();
        let mut has_waited = false;
        let mut lock_waits = proposers[0].retries.lock_waits;
        for (index, interruption) in interruptions {
            let proposer = &mut *proposers[index];
            proposer.retries.lock_waits = lock_waits;
            match interruption {
                Interruption::Locked(lock) if resolved.contains(&lock) => {
                    proposer.resolved_locks = lock.ballot;
                }
                Interruption::Locked(lock) if has_waited => proposer.record_preemption(lock.ballot),
                Interruption::Round(RoundError::Preempted(ballot)) if has_waited => {
                    proposer.record_preemption(ballot);
                }
                Interruption::Locked(lock) => {
                    proposer.recover(Interruption::Locked(lock.clone())).await?;
                    has_waited = proposer.resolved_locks < lock.ballot;
                    if !has_waited {
                        resolved.push(*lock);
                    }
                }
                interruption => {
                    has_waited |= matches!(interruption, Interruption::Round(_));
                    proposer.recover(interruption).await?;
                }
            }
            lock_waits = proposer.retries.lock_waits;
        }
        // The oldest transaction must win on all its partitions at once.
        let contentions = proposers.iter().map(|proposer| proposer.retries.contentions).max();
        for proposer in proposers {
            proposer.retries.contentions = contentions.unwrap_or_default();
            proposer.retries.lock_waits = lock_waits;
        }
        Ok(())
    }

    /// Converts the error of a step, such as the commit of an earlier value, to that of the request.
    fn own_error(&self, error: Error) -> Error {
        match *error.kind {
            ErrorKind::WriteTimeout { counts, .. }
            | ErrorKind::WriteFailure { counts, .. }
            | ErrorKind::ReadTimeout { counts, .. } => self.timeout(counts, error.message),
            _ => error,
        }
    }

    /// Makes the next ballot exceed `timestamp`, once the clock has.
    async fn pass_timestamp(&mut self, timestamp: i64) -> Result<()> {
        self.context.trace_event(|| format!("Data with timestamp {timestamp} shadows the update"));
        let Paxos { clock, runtime, .. } = &*self.paxos;
        let delay = self.paxos.conflict_delay(
            &self.context,
            self.partition.table,
            timestamp,
            self.retries.conflict_wait,
        )?;
        self.retries.conflict_wait += delay;
        if !delay.is_zero() {
            runtime.sleep(delay.min(self.time_remaining())).await;
        }
        // A stream of plain writes would overtake the next ballot by as much as this one.
        let overtaken_by = timestamp.saturating_sub(self.highest.0 - self.extra_timestamps);
        let lead = overtaken_by.saturating_mul(2).min(BALLOT_LEAD_MAX_MICROS);
        let ballot = timestamp.max(clock.wall_micros().saturating_add(lead));
        self.highest = self.highest.max(Ballot(ballot));
        Ok(())
    }

    pub(super) fn record_preemption(&mut self, preempted_by: Ballot) {
        self.context.trace_event(|| format!("Preempted by Paxos ballot {}", preempted_by.0));
        self.paxos.metrics.contentions.increment();
        let now = self.paxos.clock.monotonic();
        self.paxos.leases.record_contention(self.partition.lock_key(), now);
        self.retries.contentions = self.retries.contentions.saturating_add(1);
        self.highest = self.highest.max(preempted_by);
    }

    async fn back_off(&mut self, preempted_by: Ballot) {
        self.record_preemption(preempted_by);
        let paxos = &*self.paxos;
        let Paxos { clock, random, runtime, .. } = &*self.paxos;
        // A ballot from the future indicates clock skew rather than a concurrent round. After a
        // backoff it would be outdated, and a node with a slow clock would never win.
        if preempted_by.0 >= clock.wall_micros()
            && self.retries.immediate_retries < IMMEDIATE_RETRIES_MAX
        {
            self.retries.immediate_retries += 1;
            return;
        }
        self.retries.immediate_retries = 0;
        let rounds = (BACKOFF_ROUNDS_MIN << self.retries.backoffs.min(8)).min(BACKOFF_ROUNDS_MAX);
        self.retries.backoffs += 1;
        let timeout = self.context.deadline.saturating_sub(self.started_at);
        let limit =
            (paxos.round_time().max(ROUND_TIME_MIN) * rounds).min(timeout / BACKOFFS_PER_TIMEOUT);
        let delay = Duration::from_micros(random.below(limit.as_micros() as u64 + 1));
        runtime.sleep(delay.min(self.time_remaining())).await;
    }

    fn timeout(&self, counts: ResponseCounts, message: String) -> Error {
        let counts = ResponseCounts { consistency: self.consistency, ..counts };
        let write_type = WriteType::Cas;
        let contentions = Some(self.retries.contentions);
        if self.is_write() {
            Error::new(ErrorKind::WriteTimeout { counts, write_type, contentions }, message)
        } else {
            Error::new(ErrorKind::ReadTimeout { counts, data_present: false }, message)
        }
    }

    fn no_responses(&self) -> ResponseCounts {
        let electorate = self.electorate();
        let unknown = ResponseCounts { consistency: self.consistency, received: 0, block_for: 1 };
        electorate.map_or(unknown, |electorate| electorate.counts(&[]))
    }

    pub(super) fn contention_timeout(&self) -> Error {
        let message = format!(
            "CAS operation timed out - encountered contentions: {}",
            self.retries.contentions
        );
        self.timeout(self.no_responses(), message)
    }

    /// Returns the error for a request whose group has not finished within the request's timeout.
    pub(super) fn group_timeout(&self) -> Error {
        let message = "CAS operation timed out while it shared the rounds of other requests for the \
                       partition, and may have been applied";
        self.timeout(self.no_responses(), message.to_owned())
    }

    /// Fails if the time is up before another read of the partition. A transaction may repeat an
    /// expensive read thousands of times, while other requests wait for the partition.
    pub(super) fn check_time_to_read(&self) -> Result<()> {
        if !self.time_remaining().is_zero() {
            return Ok(());
        }
        let message = "The transaction timed out while reading, and wrote nothing: use fewer or \
                       smaller queries";
        Err(self.timeout(self.no_responses(), message.to_owned()))
    }

    fn no_quorum(&self, counts: ResponseCounts, failures: &[ReplicaFailure]) -> Error {
        if failures.is_empty() {
            let received = counts.received;
            return self.timeout(
                counts,
                format!("Operation timed out - received only {received} responses."),
            );
        }
        let is_read_failure = !self.is_write()
            || failures
                .iter()
                .any(|(_, reason)| *reason == failure_reason::READ_TOO_MANY_TOMBSTONES);
        let (failures, message) = describe_failures(counts.received as usize, failures);
        let kind = if is_read_failure {
            ErrorKind::ReadFailure { counts, failures, data_present: false }
        } else {
            ErrorKind::WriteFailure { counts, failures, write_type: WriteType::Cas }
        };
        Error::new(kind, message)
    }

    /// Converts an error that follows a proposal into one that leaves the outcome open.
    pub(super) fn unknown_outcome(&self, error: Error) -> Error {
        self.paxos.metrics.unknown_outcomes.add(1 + self.extra_timestamps as u64);
        if matches!(*error.kind, ErrorKind::WriteTimeout { .. }) {
            return error;
        }
        let message = format!(
            "CAS operation result is unknown - the proposal may have been accepted; read at {} to \
             find out: {}",
            self.consistency, error.message
        );
        Error::new(ErrorKind::CasWriteUnknown { counts: self.no_responses() }, message)
    }

    /// Counts a conditional update in the metrics, given whether it was applied.
    #[inline]
    pub(super) fn record_write(&self, result: std::result::Result<bool, &Error>) {
        if matches!(result, Ok(false)) {
            self.paxos.metrics.conditions_not_met.increment();
        }
        self.record(result.err());
    }

    fn record(&self, error: Option<&Error>) {
        let metrics = &self.paxos.metrics;
        let latency = if self.is_write() { &metrics.write_latency } else { &metrics.read_latency };
        latency.record(self.paxos.clock.monotonic().saturating_sub(self.started_at));
        match error.map(|error| &*error.kind) {
            Some(ErrorKind::Unavailable { .. }) => metrics.unavailables.increment(),
            Some(ErrorKind::WriteTimeout { .. } | ErrorKind::ReadTimeout { .. }) => {
                metrics.timeouts.increment();
            }
            _ => {}
        }
    }
}

/// Adds the keyspace to an Unavailable error.
#[cold]
pub(super) fn name_keyspace(state: &ClusterState, keyspace: KeyspaceId, mut error: Error) -> Error {
    if matches!(*error.kind, ErrorKind::Unavailable { .. })
        && let Some(keyspace) = state.schema.keyspace_by_id(keyspace)
    {
        error.message = format!(
            "{}: keyspace {} has too few live replicas; see `helenus status`",
            error.message, keyspace.name
        );
    }
    error
}

/// A read of the rows that a condition depends on.
struct RowsRead {
    read: Read,
    partition: PartitionRows,
    meter: Meter,
}

impl ReadTask<()> for Box<RowsRead> {
    fn read(&mut self) -> Option<&mut Read> {
        Some(&mut self.read)
    }

    fn advance(&mut self, (): &mut (), turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        let Turn { coordinator, budget, .. } = turn;
        match self.partition.collect(coordinator, &mut self.read, &self.meter, budget)? {
            Poll::Ready(ReadStatus::TombstoneLimit) => {
                Err(coordinator.too_many_tombstones(Consistency::Serial))
            }
            status => Ok(status),
        }
    }
}

impl Paxos {
    /// Completes or supersedes the unfinished Paxos rounds of a partition, and makes its latest
    /// value durable on a quorum. Its ballots exceed `bound`, that of the Paxos repair.
    ///
    /// # Errors
    ///
    /// Fails like a serial read.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        partition: Partition,
        scope: Scope,
        bound: Ballot,
        kind: TransactionKind,
    ) -> Result<()> {
        debug_assert!(kind.is_repair(), "a client's rounds must use their effective consistency");
        let placement = self.locator.placement(&self.metadata.state(), partition.keyspace)?;
        let consistency = match scope {
            // A quorum of that data center has voted too.
            Scope::Remote => return Ok(()),
            Scope::Local if placement.local_factor(&placement.factors) != Some(0) => {
                Consistency::LocalSerial
            }
            Scope::Local | Scope::Global => Consistency::Serial,
        };
        let context = RequestContext::new(self.clock.wall_micros());
        let proposer = Proposer::new(self, &context, partition, consistency, kind);
        Proposer { highest: bound, ..proposer }.read(None).await.map(drop)
    }
}
