//! The coordinator of a transaction: runs its Paxos rounds, completes those of earlier proposers
//! and retries after contention.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType, failure_reason};
use helenus_cluster::members::DISK_RESERVE_LEVEL;
use helenus_cluster::placement::NodeIndex;
use helenus_cluster::transactions::TransactionPhase;
use helenus_coordinator::read::{
    PLAIN_PAGE_BYTES_MAX, QuorumPages, Read, ReadParams, ReadReplica, ReadTask, SMALL_BUDGET_UNITS,
};
use helenus_coordinator::{
    CATCH_UP_TIMEOUT, Coordinator, LockKey, Partition, PartitionRows, PointerWriter, SelectedRows,
    Update, UpdateParams, WriteOptions, WriteStage, indeterminate_error,
};
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::failure::{ReplicaFailure, describe_failures};
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_replica::{WriteSpace, storage_error};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::ReadRepair;
use helenus_storage::model::{ColumnSet, LogPosition, Slice};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Budget, Downtime, ReadCommand, ReadStatus};

use crate::Paxos;
use crate::electorate::{Electorate, Reports, RoundError, write_quorum};
use crate::group::ConditionalUpdate;
use crate::message::{
    HISTORY_LEN_MAX, History, Phase, Priority, Proposal, Report, Role, check_mutation,
};
use crate::recovery::Lock;
use crate::store::Scope;
use crate::turn::Turn;

/// Upper bound for the bytes that an accepted proposal takes in addition to its mutation and key.
pub(super) const PROPOSAL_OVERHEAD_BYTES: usize = 256 + 10 * HISTORY_LEN_MAX;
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
/// A lease covers a transaction that must first complete its predecessor.
pub(super) const LEASE_ROUNDS: u32 = 8;
/// The longest backoff is this fraction of the request's timeout.
const BACKOFFS_PER_TIMEOUT: u32 = 8;
/// Maximum distance by which a ballot is put ahead of the clock to outrun concurrent plain writes.
const BALLOT_LEAD_MAX_MICROS: i64 = 10_000;
/// A ballot of at most this age was taken from the same time as this node's clock shows.
const RECENT_BALLOT_MICROS: i64 = 10_000_000;

/// The outcome of a probe or prepare. Every chosen value is durably applied on a quorum.
pub(super) struct Prepared {
    pub(super) electorate: Electorate,
    /// The promised ballot, unless this was a probe.
    pub(super) ballot: Option<Ballot>,
    /// The chosen values.
    pub(super) history: History,
    /// The ballot of the latest proposal if it is chosen. No older value can be chosen after it.
    decided: Ballot,
    /// No chosen value has a higher timestamp.
    pub(super) timestamp_max: i64,
    /// Whether no other round may still succeed (CASSANDRA-12126).
    pub(super) is_quiescent: bool,
    /// Whether the read is linearizable as it is: the partition is quiescent, and the replicas
    /// agree, so their pages mix no different states.
    pub(super) is_conclusive: bool,
    pub(super) pages: QuorumPages,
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

/// A value that this transaction proposed, with the result to return if it is chosen.
pub(super) struct Candidate<U: Update> {
    pub(super) proposal: Proposal,
    rows: SelectedRows,
    pub(super) output: U::Output,
}

/// The final result of a conditional update.
pub(super) struct Decision<U: Update> {
    /// The rows that it was evaluated against.
    pub(super) rows: SelectedRows,
    pub(super) output: U::Output,
    pub(super) is_applied: bool,
    /// The commit log position that the response must wait for.
    pub(super) position: LogPosition,
}

/// What a [`Proposer`] runs its rounds for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionKind {
    Write,
    Read,
    /// A Paxos repair.
    Repair,
}

/// Runs one transaction.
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
    resolved_locks: Ballot,
    /// How often it has waited for a lock to be committed.
    lock_waits: u32,
    /// The number of timestamps that the value takes below its ballot.
    extra_timestamps: i64,
    contentions: u16,
    backoffs: u32,
    /// Retries since the last backoff.
    immediate_retries: u32,
    /// The time spent waiting for the clock to pass data that would shadow the value.
    conflict_wait: Duration,
    pub(super) turn: Turn,
}

impl Proposer {
    pub(crate) fn new(
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        partition: Partition,
        mut consistency: Consistency,
        kind: TransactionKind,
    ) -> Proposer {
        let coordinator = &paxos.coordinator;
        // Local quorums do not intersect those of a transaction.
        if consistency == Consistency::LocalSerial
            && let Some(table) = coordinator.metadata.state().transaction_state(partition.table)
            && table.phase != TransactionPhase::Off
            && kind != TransactionKind::Repair
        {
            consistency = Consistency::Serial;
        }
        let timeouts = &coordinator.timeouts;
        let started_at = coordinator.clock.monotonic();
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
            lock_waits: 0,
            extra_timestamps: 0,
            contentions: 0,
            backoffs: 0,
            immediate_retries: 0,
            conflict_wait: Duration::ZERO,
            turn: Turn::default(),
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

    /// Returns a proposer for the primary of `lock`.
    pub(super) fn resolver(&self, lock: &Lock) -> Proposer {
        let mut resolver = self.for_partition(lock.primary.clone());
        resolver.has_new_value = false;
        resolver.highest = lock.ballot;
        // The lock's owner got past every earlier lock on the primary.
        resolver.resolved_locks = lock.ballot;
        // The holder of the turn may be waiting for this request.
        resolver.turn.start_borrowed();
        resolver
    }

    /// Makes its ballots leave room for all timestamps of `update`.
    pub(super) fn reserve_timestamps(&mut self, update: &impl Update) {
        self.extra_timestamps = update.timestamp_count() - 1;
    }

    #[inline]
    pub(super) fn extra_timestamps(&self) -> i64 {
        self.extra_timestamps
    }

    /// Records the ballot that a transaction has chosen for all its partitions.
    #[inline]
    pub(super) fn adopt_ballot(&mut self, ballot: Ballot) {
        self.highest = ballot;
    }

    pub(super) fn resolved_locks(&self) -> Ballot {
        self.resolved_locks
    }

    /// Records that the locks up to `ballot` are dead, unless an acceptor has their commit.
    #[inline]
    pub(super) fn record_resolved_lock(&mut self, ballot: Ballot) {
        self.resolved_locks = ballot;
    }

    /// Linearizes a read, and returns its first pages.
    pub(crate) async fn read(mut self, mut command: Option<ReplicaCommand>) -> Result<QuorumPages> {
        let result = loop {
            match self.try_read(&mut command).await {
                Ok(pages) => break Ok(pages),
                Err(interruption) => {
                    if let Err(error) = Box::pin(self.recover(interruption)).await {
                        break Err(error);
                    }
                }
            }
        };
        if self.kind != TransactionKind::Repair {
            self.record(result.as_ref().err());
        }
        result
    }

    async fn try_read(&mut self, command: &mut Option<ReplicaCommand>) -> Attempt<QuorumPages> {
        if !self.turn.has_started() {
            let probed = self.prepare(command.clone(), true).await?;
            return if probed.is_conclusive {
                Ok(probed.pages)
            } else {
                Err(Interruption::Restart)
            };
        }
        // Read repair needs the values of all columns.
        for command in command.iter_mut() {
            command.read.columns = ColumnSet::All;
        }
        let prepared = Box::pin(self.prepare(command.clone(), false)).await?;
        // Pages that differ may merge into fewer rows than requested. The rest would be read after
        // the proposal, which does not validate it.
        if let Some(command) = command.as_mut().filter(|_| !prepared.pages.are_equal())
            && std::mem::replace(&mut command.rows_max, u64::MAX) != u64::MAX
        {
            return Err(Interruption::Restart);
        }
        Box::pin(self.conclude(
            &prepared.electorate,
            prepared.ballot,
            prepared.history,
            prepared.is_conclusive,
        ))
        .await?;
        Ok(prepared.pages)
    }

    /// Makes the result of `request` the partition's next value. The caller must have the turn.
    ///
    /// # Errors
    ///
    /// Once a value has been proposed, every error is one that leaves the outcome open.
    pub(super) async fn write<U: Update>(
        &mut self,
        request: &mut ConditionalUpdate<U>,
    ) -> Result<Decision<U>> {
        let (ballot, Candidate { proposal, rows, output }) = self.choose(request).await?;
        let position = self.finish(ballot, &proposal, request.params).await?;
        Ok(Decision { rows, output, is_applied: !proposal.mutation.is_empty(), position })
    }

    /// Like [`Self::write`], but leaves the commit to [`Self::finish`].
    pub(super) async fn choose<U: Update>(
        &mut self,
        request: &mut ConditionalUpdate<U>,
    ) -> Result<(Ballot, Candidate<U>)> {
        self.paxos.coordinator.check_open()?;
        self.reserve_timestamps(&request.update);
        let mut candidates = Vec::new();
        loop {
            let interruption = match self.try_write(request, &mut candidates).await {
                Ok(chosen) => return Ok(chosen),
                Err(interruption) => interruption,
            };
            match Box::pin(self.recover(interruption)).await {
                Ok(()) => {}
                Err(error) if candidates.is_empty() => return Err(error),
                Err(error) => return Err(self.unknown_outcome(error)),
            }
        }
    }

    /// Returns the chosen value and its ballot. The value is empty if the condition failed.
    /// `candidates` collects the proposals that may have been accepted.
    async fn try_write<U: Update>(
        &mut self,
        ConditionalUpdate { update, selection, params }: &mut ConditionalUpdate<U>,
        candidates: &mut Vec<Candidate<U>>,
    ) -> Attempt<(Ballot, Candidate<U>)> {
        let Some((_, command)) = selection.peek(params.now_seconds, params.tombstones_max) else {
            return Err(Error::server("a conditional update selects no partition").into());
        };
        let replica_command =
            ReplicaCommand { bytes_max: PAGE_BYTES_MAX, ..ReplicaCommand::new(command.clone()) };
        let Prepared {
            electorate,
            ballot,
            history,
            decided,
            timestamp_max,
            is_conclusive,
            pages,
            ..
        } = self.prepare(Some(replica_command), false).await?;
        let outcome = |candidate: &Candidate<U>| history.contains(candidate.proposal.origin);
        if let Some(index) = candidates.iter().position(|c| outcome(c) == Some(true)) {
            self.context.trace_event(|| "Another coordinator completed the proposal".to_owned());
            self.release(&electorate, ballot, history);
            let candidate = candidates.swap_remove(index);
            return Ok((candidate.proposal.origin, candidate));
        }
        if candidates.iter().any(|candidate| outcome(candidate).is_none()) {
            return Err(Error::server("later transactions have replaced the Paxos state").into());
        }
        // No candidate has been chosen, and the next proposal supersedes the remaining ones.
        candidates.retain(|candidate| candidate.proposal.origin > decided);
        let origin = ballot.unwrap_or_default();
        let first_timestamp = origin.0 - self.extra_timestamps;
        if self.extra_timestamps > 0 && first_timestamp <= timestamp_max {
            // The promise covers only the last timestamp. The next ballot leaves room for all.
            return Err(Interruption::Restart);
        }
        let partition = PartitionRows::for_conditional_update(first_timestamp);
        let mut rows = self.read_rows(command, pages, partition).await?;
        let (mut mutations, output) = update.apply(&rows, first_timestamp)?;
        let mutation = Bytes::from(mutations.pop().unwrap_or_default());
        if mutation.is_empty() {
            let proposal = self.proposal(&electorate, origin, History::default(), mutation);
            self.conclude(&electorate, ballot, history, is_conclusive).await?;
            return Ok((origin, Candidate { proposal, rows, output }));
        }
        self.check_committable(&electorate, &mutation, mutations.is_empty(), params.consistency)?;
        if !electorate.has_only_paxos_values(self.partition.table)
            && let Some(overwritten) = selection.overwritten(&mutation, params.now_seconds)?
        {
            // Unless the ballot is preempted, only plain writes can be newer.
            let partition = PartitionRows::for_overwritten(first_timestamp);
            rows.merge(Box::pin(self.read_quorum(overwritten, partition)).await?, None);
        }
        if let Some(timestamp) = rows.shadowing_timestamp(&mutation, first_timestamp)? {
            // The data may be that of a later transaction. That one preempts the empty proposal,
            // and is then passed without waiting for its clock.
            Box::pin(self.conclude(&electorate, ballot, history, false)).await?;
            return Err(Interruption::Shadowed(timestamp));
        }
        if electorate.state.has_view_fence_after(0, &[&mutation]) {
            // Once the value is proposed, any node may commit it.
            Box::pin(self.write_pointers(&[&mutation], params.consistency)).await?;
        }
        let proposal = self.proposal(&electorate, origin, history, mutation);
        let candidate = Candidate { proposal: proposal.clone(), rows, output };
        match self.propose(&electorate, origin, proposal).await {
            Ok(()) => Ok((origin, candidate)),
            Err(interruption) => {
                candidates.push(candidate);
                // Learn the outcome without a backoff, while the history still covers it.
                if let Interruption::Round(RoundError::Preempted(ballot)) = interruption {
                    self.record_preemption(ballot);
                    return Err(Interruption::Restart);
                }
                Err(interruption)
            }
        }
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
        let writer = PointerWriter { coordinator: &self.paxos.coordinator, context: &self.context };
        writer.write_pointers(records, WriteStage::New, options).await?;
        Ok(())
    }

    /// Rejects a value that could not be committed, while that is still a definite outcome.
    fn check_committable(
        &self,
        electorate: &Electorate,
        mutation: &[u8],
        is_only_mutation: bool,
        consistency: Consistency,
    ) -> Result<()> {
        if !is_only_mutation {
            return Err(Error::invalid("Batch with conditions cannot span multiple partitions"));
        }
        check_mutation(mutation, &self.partition).map_err(storage_error)?;
        let overhead = PROPOSAL_OVERHEAD_BYTES + self.partition.key.key.len();
        let bytes = mutation.len();
        let bytes_max = self.paxos.coordinator.write_bytes_max().saturating_sub(overhead);
        if bytes > bytes_max {
            return Err(Error::invalid(format!(
                "Mutation of {bytes} bytes is too large for the maximum size of {bytes_max} bytes"
            )));
        }
        self.paxos.coordinator.check_capture_size(&electorate.state, &[mutation], overhead)?;
        self.paxos.coordinator.check_replicas(&electorate.state, &[mutation], consistency).map(drop)
    }

    /// Commits the chosen value, and returns the commit log position that the response must wait
    /// for.
    pub(super) async fn finish(
        &mut self,
        ballot: Ballot,
        proposal: &Proposal,
        params: UpdateParams,
    ) -> Result<LogPosition> {
        if proposal.mutation.is_empty() {
            return Ok(LogPosition::START);
        }
        let commit = self.commit(ballot, proposal, &proposal.mutation, params.consistency);
        // The next prepare follows the commit on every connection.
        self.turn.end();
        let position = commit.await.map_err(|error| match *error.kind {
            ErrorKind::WriteTimeout { .. } | ErrorKind::WriteFailure { .. } => error,
            _ => {
                let records = [&*proposal.mutation];
                let counts =
                    self.paxos.coordinator.initial_response_counts(&records, params.consistency);
                indeterminate_error(&error.message, WriteType::Simple, counts)
            }
        })?;
        self.paxos.wait_for_response_time(proposal.origin.0, params.client_timestamp).await;
        Ok(position)
    }

    /// Makes a `mutation` of an earlier proposer's value durable on a quorum.
    pub(super) async fn commit_earlier(
        &self,
        ballot: Ballot,
        proposal: &Proposal,
        mutation: &[u8],
    ) -> Attempt<()> {
        let quorum = write_quorum(self.consistency);
        let commit = self.commit_in(self.recovery_space, ballot, proposal, mutation, quorum);
        let position = commit.await.map_err(|error| match *error.kind {
            ErrorKind::WriteFailure { .. } | ErrorKind::Server => {
                Interruption::RecoveryRejected(error)
            }
            _ => Interruption::Failed(error),
        })?;
        self.paxos.coordinator.replica.wait_until_durable(position).await.map_err(Error::from)?;
        Ok(())
    }

    /// Commits a `mutation` of `proposal`, and returns a future for its acknowledgement.
    /// It is sent at once, unless a view has been fenced since the value was first proposed.
    pub(super) fn commit(
        &self,
        ballot: Ballot,
        proposal: &Proposal,
        mutation: &[u8],
        consistency: Consistency,
    ) -> impl Future<Output = Result<LogPosition>> + use<> {
        self.commit_in(WriteSpace::Free, ballot, proposal, mutation, consistency)
    }

    fn commit_in(
        &self,
        space: WriteSpace,
        ballot: Ballot,
        proposal: &Proposal,
        mutation: &[u8],
        consistency: Consistency,
    ) -> impl Future<Output = Result<LogPosition>> + use<> {
        self.context.trace_event(|| format!("Paxos commit of ballot {}", ballot.0));
        let options = WriteOptions::new(consistency, WriteType::Simple, 1);
        let options = WriteOptions {
            paxos_ballot: Some(ballot),
            // Every commit of a value has the same time, which follows that of the values it read.
            request_micros: Some(proposal.origin.0),
            skips_previous_replicas: self.kind == TransactionKind::Repair,
            pointer_epoch: proposal.write_epoch,
            space,
            pointer_quorum: Some(write_quorum(self.consistency)),
            ..options
        };
        // The commit has a timeout of its own. That of a read may be too long for a write.
        let timeout = self.context.timeout.filter(|_| self.kind == TransactionKind::Write);
        let context = RequestContext { deadline: Duration::MAX, timeout, ..self.context.clone() };
        let start =
            self.paxos.coordinator.write(&context, &[mutation], proposal.write_epoch, options);
        async move { Ok(start?.outcome().await?.unwrap_or_default()) }
    }

    /// Runs a prepare round, or a probe, and completes the latest proposal that it finds.
    pub(super) fn prepare(
        &mut self,
        command: Option<ReplicaCommand>,
        is_probe: bool,
    ) -> impl Future<Output = Attempt<Prepared>> {
        let mut ballot = None;
        if !is_probe {
            self.highest = self.next_ballot();
            ballot = Some(self.highest);
        }
        self.prepare_with(ballot, command)
    }

    /// Returns the lowest ballot that the next prepare may use.
    pub(super) fn next_ballot(&self) -> Ballot {
        let repaired =
            self.paxos.coordinator.metadata.state().paxos_repaired(self.partition.keyspace);
        let highest = self.highest.max(self.repaired).max(Ballot(repaired));
        let mut now = Ballot(self.paxos.coordinator.clock.wall_micros());
        if self.kind == TransactionKind::Repair {
            now = self.repair_time(now, highest);
        }
        Ballot(now.max(highest.next()).0.saturating_add(self.extra_timestamps))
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
        Ballot(self.paxos.coordinator.replica.engine().guarded_micros(Downtime::Doubted))
    }

    /// Like [`Self::prepare`], with the given ballot. Without one, it probes.
    pub(super) async fn prepare_with(
        &self,
        ballot: Option<Ballot>,
        command: Option<ReplicaCommand>,
    ) -> Attempt<Prepared> {
        let electorate = self.electorate()?;
        let recorded = Ballot(electorate.state.paxos_repaired(self.partition.keyspace));
        let repaired = recorded.max(self.repaired);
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
        let pages = self.quorum_pages(&electorate, quorum);
        let is_agreed =
            pages.are_equal() && pages.pages.iter().all(|page| page.len() < PAGE_BYTES_MAX);
        // A bound supersedes a round only once a quorum knows it. Until then, a proposer that does
        // not know it either could complete that round.
        let superseded = decided.max(lowest_bound);
        let is_quiescent = highest <= Some(superseded);
        let is_conclusive = is_agreed && is_quiescent;
        let timestamp_max = highest.unwrap_or_default().max(repaired).0;
        Ok(Prepared {
            electorate,
            ballot,
            history,
            decided,
            timestamp_max,
            is_quiescent,
            is_conclusive,
            pages,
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

    fn quorum_pages(
        &self,
        electorate: &Electorate,
        Reports { mut reports, incomplete }: Reports,
    ) -> QuorumPages {
        let placement = &electorate.placement;
        reports.retain(|(index, _)| electorate.serves_reads(*index));
        // A replica that has lost Paxos state may also have lost data.
        if incomplete.is_empty() {
            reports.truncate(placement.block_for(self.consistency).total());
        }
        let (mut indexes, pages): (Vec<NodeIndex>, Vec<Slice>) =
            reports.into_iter().map(|(index, report)| (index, report.page)).unzip();
        for index in self.paxos.coordinator.locator.alive(placement, &electorate.replicas.natural) {
            if !indexes.contains(&index) && electorate.serves_reads(index) {
                indexes.push(index);
            }
        }
        let replicas =
            placement.resolve_nodes(&indexes).into_iter().map(ReadReplica::from).collect();
        QuorumPages { placement_epoch: electorate.state.required_epoch(), replicas, pages }
    }

    /// Collects the rows of the read whose first `pages` a round has returned.
    pub(super) async fn read_rows(
        &self,
        command: ReadCommand,
        pages: QuorumPages,
        mut partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let params = read_params(self.consistency);
        let Partition { keyspace, table, key } = &self.partition;
        let meter = Meter::new(WorkClass::Exempt, self.context.account.clone());
        if let [page, _, ..] = pages.pages.as_slice()
            && page.len() <= PLAIN_PAGE_BYTES_MAX
            && pages.are_equal()
            && partition.collect_page(page, &command, &meter)?
        {
            // Acceptors report only durable data.
            let mut rows = SelectedRows::default();
            rows.insert(*table, key.clone(), partition, LogPosition::START);
            rows.retain_memory(&meter);
            return Ok(rows);
        }
        let read = self.paxos.coordinator.read_replicas(
            &self.context,
            *keyspace,
            command,
            params,
            Some(pages),
        )?;
        Box::pin(self.collect(read, partition)).await
    }

    /// Collects the rows of an ordinary quorum read. Only a later round can validate them.
    pub(super) async fn read_quorum(
        &self,
        command: ReadCommand,
        partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let params = read_params(write_quorum(self.consistency));
        let read =
            self.paxos.coordinator.read(&self.context, self.partition.keyspace, command, params)?;
        self.collect(read, partition).await
    }

    /// Runs a `read` of this partition to its end.
    pub(super) async fn collect(
        &self,
        read: Read,
        partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let Proposer { paxos, context, .. } = self;
        let coordinator = &paxos.coordinator;
        let meter = Meter::new(WorkClass::Exempt, context.account.clone());
        let mut task = Box::new(RowsRead { read, partition, meter });
        let status =
            task.advance(coordinator, context, &mut (), &mut Budget::new(SMALL_BUDGET_UNITS))?;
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

    fn proposal(
        &self,
        electorate: &Electorate,
        origin: Ballot,
        history: History,
        mutation: Bytes,
    ) -> Proposal {
        let write_epoch = electorate.state.epoch;
        Proposal { origin, write_epoch, history, mutation, role: Role::Single }
    }

    pub(super) async fn propose(
        &self,
        electorate: &Electorate,
        ballot: Ballot,
        proposal: Proposal,
    ) -> Attempt<()> {
        self.run_round(electorate, Phase::Propose(ballot, proposal)).await.map(drop)
    }

    /// Ends a prepared round that writes nothing.
    pub(super) async fn conclude(
        &self,
        electorate: &Electorate,
        ballot: Option<Ballot>,
        history: History,
        is_conclusive: bool,
    ) -> Attempt<()> {
        let (Some(ballot), false) = (ballot, is_conclusive) else {
            self.release(electorate, ballot, history);
            return Ok(());
        };
        let proposal = self.proposal(electorate, ballot, history, Bytes::new());
        self.propose(electorate, ballot, proposal).await
    }

    /// Sends an empty proposal without waiting. Otherwise the next transaction would find an open
    /// promise, and need a second round trip to supersede it.
    fn release(&self, electorate: &Electorate, ballot: Option<Ballot>, history: History) {
        let Some(ballot) = ballot else { return };
        self.context.trace_event(|| "Releasing the Paxos promise without waiting".to_owned());
        let proposal = self.proposal(electorate, ballot, history, Bytes::new());
        let phase = Phase::Propose(ballot, proposal);
        let request = electorate.request(&self.partition, phase, self.vote_space());
        electorate.notify(&self.paxos, &self.context, &request);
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
        let coordinator = &paxos.coordinator;
        let mut request = electorate.request(&self.partition, phase, self.vote_space());
        let start = coordinator.clock.monotonic();
        request.priority = (self.contentions > 0).then(|| Priority {
            age: start.saturating_sub(self.started_at),
            duration: (paxos.round_time() * RESERVATION_ROUNDS).max(RESERVATION_MIN),
        });
        let reports = electorate.run_round(paxos, &self.context, &request).await?;
        if !matches!(request.phase, Phase::Probe(_)) {
            paxos.record_round(coordinator.clock.monotonic().saturating_sub(start));
        }
        Ok(reports)
    }

    pub(super) fn electorate(&self) -> Result<Electorate> {
        let is_repair = self.kind == TransactionKind::Repair;
        let electorate =
            Electorate::new(&self.paxos.coordinator, &self.partition, self.consistency, is_repair);
        electorate.map_err(|error| self.name_keyspace(error))
    }

    /// Adds the keyspace to an Unavailable error. That of a lightweight transaction on its own
    /// partition stays Cassandra's.
    #[cold]
    pub(super) fn name_keyspace(&self, mut error: Error) -> Error {
        let state = self.paxos.coordinator.metadata.state();
        if matches!(*error.kind, ErrorKind::Unavailable { .. })
            && (self.is_one_of_several || state.transaction_state(self.partition.table).is_some())
            && let Some(keyspace) = state.schema.keyspace_by_id(self.partition.keyspace)
        {
            error.message = format!(
                "{}: keyspace {} has too few live replicas; see `helenus status`",
                error.message, keyspace.name
            );
        }
        error
    }

    fn vote_space(&self) -> WriteSpace {
        if self.has_new_value { WriteSpace::Free } else { self.recovery_space }
    }

    /// Lets the next attempt use the replicas' disk reserves. Returns `false` if it cannot, or if the
    /// last one did.
    ///
    /// The reserves are the second choice, because a full replica would otherwise keep receiving the
    /// new values that the others choose.
    fn fall_back_on_reserve(&mut self) -> bool {
        let is_supported =
            self.paxos.coordinator.metadata.state().feature_level >= DISK_RESERVE_LEVEL;
        is_supported
            && std::mem::replace(&mut self.recovery_space, WriteSpace::Reserve) == WriteSpace::Free
    }

    fn is_write(&self) -> bool {
        self.kind == TransactionKind::Write
    }

    pub(super) fn time_remaining(&self) -> Duration {
        self.context.deadline.saturating_sub(self.paxos.coordinator.clock.monotonic())
    }

    fn lock_key(&self) -> LockKey {
        self.partition.lock_key()
    }

    /// Waits for this node's earlier transactions and, under contention, for other coordinators.
    pub(super) async fn wait_for_write_turn(&mut self) -> Result<()> {
        self.wait_for_turn().await?;
        self.wait_for_lease(LEASE_ROUNDS).await;
        Ok(())
    }

    /// Waits for a lease of `rounds` if other coordinators have recently used the partition.
    pub(super) async fn wait_for_lease(&mut self, rounds: u32) {
        let Proposer { paxos, context, partition, .. } = self;
        if paxos.leases.is_contended(partition.lock_key(), self.started_at) {
            let lease = Box::pin(paxos.acquire_lease(context, partition, rounds)).await;
            self.turn.set_lease(lease);
        }
    }

    /// Waits for the transactions that this node started earlier on the partition.
    pub(super) async fn wait_for_turn(&mut self) -> Result<()> {
        let paxos = &*self.paxos;
        let runtime = &paxos.coordinator.runtime;
        let key = [self.lock_key()];
        if !self.turn.has_started()
            && let Some(guard) = paxos.queue.try_lock(key)
        {
            self.turn.start(guard);
        }
        if !self.turn.has_started() {
            self.context
                .trace_event(|| "Waiting for earlier transactions on the partition".to_owned());
            let turn =
                Box::pin(runtime.timeout(self.time_remaining(), paxos.queue.lock(&key))).await;
            let guard = turn.ok_or_else(|| self.contention_timeout())?;
            self.turn.start(guard);
        }
        Ok(())
    }

    /// Prepares the next attempt, or returns the error that ends the transaction.
    pub(super) async fn recover(&mut self, interruption: Interruption) -> Result<()> {
        match interruption {
            Interruption::Locked(lock) => {
                self.wait_for_turn().await?;
                self.pass_lock(&lock).await?;
            }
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
                self.paxos.coordinator.metadata.wait_for_epoch(epoch + 1, timeout).await;
            }
            Interruption::Round(RoundError::Preempted(ballot)) => self.back_off(ballot).await,
            Interruption::Restart => self.wait_for_turn().await?,
            Interruption::Repaired(bound) => self.repaired = bound,
            Interruption::Shadowed(timestamp) => self.pass_timestamp(timestamp).await?,
        }
        if self.time_remaining().is_zero() { Err(self.contention_timeout()) } else { Ok(()) }
    }

    /// Gives the owner of `lock` time to commit it or, after a few such waits, resolves it. Only a
    /// round that starts afterwards can tell whether the lock is dead.
    async fn pass_lock(&mut self, lock: &Lock) -> Result<()> {
        self.record_preemption(lock.ballot);
        let paxos = self.paxos.clone();
        let metrics = &paxos.metrics.transactions;
        if self.lock_waits < LOCK_WAITS_MAX {
            self.context
                .trace_event(|| format!("Waiting for the lock of ballot {}", lock.ballot.0));
            metrics.lock_waits.increment();
            let delay = paxos.round_time().max(ROUND_TIME_MIN) * (1 << self.lock_waits);
            self.lock_waits += 1;
            paxos.coordinator.runtime.sleep(delay.min(self.time_remaining())).await;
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
        interruptions
            .sort_by_key(|(_, interruption)| !matches!(interruption, Interruption::Failed(_)));
        let mut resolved: Vec<Lock> = Vec::new();
        let mut has_waited = false;
        let mut lock_waits = proposers[0].lock_waits;
        for (index, interruption) in interruptions {
            let proposer = &mut *proposers[index];
            proposer.lock_waits = lock_waits;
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
            lock_waits = proposer.lock_waits;
        }
        // The oldest transaction must win on all its partitions at once.
        let contentions = proposers.iter().map(|proposer| proposer.contentions).max();
        for proposer in proposers {
            proposer.contentions = contentions.unwrap_or_default();
            proposer.lock_waits = lock_waits;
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
        let Coordinator { clock, runtime, .. } = &*self.paxos.coordinator;
        let delay = self.paxos.conflict_delay(
            &self.context,
            self.partition.table,
            timestamp,
            self.conflict_wait,
        )?;
        self.conflict_wait += delay;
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
        let now = self.paxos.coordinator.clock.monotonic();
        self.paxos.leases.record_contention(self.lock_key(), now);
        self.contentions = self.contentions.saturating_add(1);
        self.highest = self.highest.max(preempted_by);
    }

    async fn back_off(&mut self, preempted_by: Ballot) {
        self.record_preemption(preempted_by);
        let paxos = &*self.paxos;
        let Coordinator { clock, random, runtime, .. } = &*self.paxos.coordinator;
        // A ballot from the future indicates clock skew rather than a concurrent round. After a
        // backoff it would be outdated, and a node with a slow clock would never win.
        if preempted_by.0 >= clock.wall_micros() && self.immediate_retries < IMMEDIATE_RETRIES_MAX {
            self.immediate_retries += 1;
            return;
        }
        self.immediate_retries = 0;
        let rounds = (BACKOFF_ROUNDS_MIN << self.backoffs.min(8)).min(BACKOFF_ROUNDS_MAX);
        self.backoffs += 1;
        let timeout = self.context.deadline.saturating_sub(self.started_at);
        let limit =
            (paxos.round_time().max(ROUND_TIME_MIN) * rounds).min(timeout / BACKOFFS_PER_TIMEOUT);
        let delay = Duration::from_micros(random.below(limit.as_micros() as u64 + 1));
        runtime.sleep(delay.min(self.time_remaining())).await;
    }

    fn timeout(&self, counts: ResponseCounts, message: String) -> Error {
        let counts = ResponseCounts { consistency: self.consistency, ..counts };
        let write_type = WriteType::Cas;
        let contentions = Some(self.contentions);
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
        let message =
            format!("CAS operation timed out - encountered contentions: {}", self.contentions);
        self.timeout(self.no_responses(), message)
    }

    /// Returns the error for a request whose group has not finished within the request's timeout.
    pub(super) fn group_timeout(&self) -> Error {
        let message = "CAS operation timed out while it shared the rounds of other requests for the \
                       partition, and may have been applied";
        self.timeout(self.no_responses(), message.to_owned())
    }

    /// Returns the error for a transaction that ran out of time between its reads.
    pub(super) fn reads_timeout(&self) -> Error {
        let message = "The transaction timed out while reading, and wrote nothing: use fewer or \
                       smaller queries";
        self.timeout(self.no_responses(), message.to_owned())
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
    pub(super) fn record_write(&self, result: std::result::Result<bool, &Error>) {
        if matches!(result, Ok(false)) {
            self.paxos.metrics.conditions_not_met.increment();
        }
        self.record(result.err());
    }

    fn record(&self, error: Option<&Error>) {
        let metrics = &self.paxos.metrics;
        let latency = if self.is_write() { &metrics.write_latency } else { &metrics.read_latency };
        latency.record(self.paxos.coordinator.clock.monotonic().saturating_sub(self.started_at));
        match error.map(|error| &*error.kind) {
            Some(ErrorKind::Unavailable { .. }) => metrics.unavailables.increment(),
            Some(ErrorKind::WriteTimeout { .. } | ErrorKind::ReadTimeout { .. }) => {
                metrics.timeouts.increment();
            }
            _ => {}
        }
    }
}

fn read_params(consistency: Consistency) -> ReadParams<'static> {
    ReadParams {
        consistency,
        speculative_retry: "99p",
        read_repair: ReadRepair::Blocking,
        resume_point: None,
        rows_hint: u64::MAX,
        yield_per_page: false,
        deferred: false,
    }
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

    fn advance(
        &mut self,
        coordinator: &Arc<Coordinator>,
        _: &RequestContext,
        (): &mut (),
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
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
    pub async fn resolve(
        self: &Arc<Self>,
        partition: Partition,
        scope: Scope,
        bound: Ballot,
    ) -> Result<()> {
        let placement = self
            .coordinator
            .locator
            .placement(&self.coordinator.metadata.state(), partition.keyspace)?;
        let consistency = match scope {
            // A quorum of that data center has voted too.
            Scope::Remote => return Ok(()),
            Scope::Local if placement.local_factor(&placement.factors) != Some(0) => {
                Consistency::LocalSerial
            }
            Scope::Local | Scope::Global => Consistency::Serial,
        };
        let context = RequestContext::new(self.coordinator.clock.wall_micros());
        let kind = TransactionKind::Repair;
        let proposer = Proposer::new(self, &context, partition, consistency, kind);
        Proposer { highest: bound, ..proposer }.read(None).await.map(drop)
    }
}
