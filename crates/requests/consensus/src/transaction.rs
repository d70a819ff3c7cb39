//! Strictly serializable transactions: a two-phase commit whose locks and decision are ordinary
//! Paxos values. docs/decisions/0019-transactions.md gives the argument, and tests/simulation/model checks it.
//!
//! ```text
//!               only read          secondary          primary
//! 1  read       prepare + read     prepare + read     prepare + read     one ballot for all
//! 2  lock       empty proposal     propose a lock
//! 3  decide                                           propose all writes the commit point
//! 4  commit                        commit
//! 5                                                   commit
//! ```
//!
//! A transaction takes its place in the serial order at the end of step 1. A read-only one first
//! tries two probes, which write nothing. The only replica of all partitions
//! [needs no rounds](crate::sole_replica).
//!
//! A conditional update is a transaction with one partition, which leaves steps 1, 3 and 5. It
//! differs in how it learns the outcome of an interrupted proposal, and keeps Cassandra's errors.

mod entry;
#[cfg(feature = "fault-injection")]
mod faults;
mod participant;
mod two_phase;

use std::sync::Arc;

use cql_lite::wire::Consistency;
use futures_util::future::join_all;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{
    LockKey, Partition, PartitionGuard, PartitionRows, ReadSelection, SelectedRows, Update,
    UpdateOutcome, WriteGuard, WriteStart,
};
use helenus_platform::invariant;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::LogPosition;
use parking_lot::Mutex;

pub use self::entry::{TransactionAccess, TransactionRequest, transaction_commit_level};
use self::participant::Participant;
use self::two_phase::decision_role;
use crate::Paxos;
use crate::checks::{Writes, check_tables, find_conflict, records};
use crate::electorate::RoundError;
use crate::message::{Proposal, TRANSACTION_PARTITIONS_MAX};
use crate::proposer::{
    Attempt, CONCURRENT_ROUNDS_MAX, Interruption, Prepared, Proposer, TransactionKind,
};

/// A lease covers the wait for the other partitions' leases, and five rounds.
const LEASE_ROUNDS: u32 = 24;
/// A lease covers a conditional update that must first complete its predecessor.
const CONDITIONAL_LEASE_ROUNDS: u32 = 8;
/// The partitions share one page for their first reads, but each gets at least this much.
const FIRST_PAGE_BYTES_MIN: usize = 4 << 10;

/// The interruptions of one step, each with the index of its participant.
type Interruptions = Vec<(usize, Interruption)>;

type Step<T> = std::result::Result<T, Interruptions>;

/// The result of an update that has been chosen, or has nothing to write.
pub(super) struct Completion<O> {
    /// The rows that it was evaluated against.
    pub(super) rows: SelectedRows,
    pub(super) output: O,
    pub(super) is_applied: bool,
    /// The commit log position that the response must wait for. Only a conditional update reports
    /// a failed commit here: it is known to be applied.
    pub(super) commit: Result<LogPosition>,
}

impl<O> Completion<O> {
    /// Creates the result of an evaluation, before its commit.
    #[inline]
    pub(super) fn new(rows: SelectedRows, output: O, is_applied: bool) -> Completion<O> {
        Completion { commit: Ok(rows.newest_position()), rows, output, is_applied }
    }

    #[inline]
    pub(super) fn into_outcome<U: Update<Output = O>>(self, update: U) -> Result<UpdateOutcome<U>> {
        let Completion { rows, output, commit, .. } = self;
        Ok(UpdateOutcome { update, rows, output, write: Ok(WriteStart::Local(commit?)) })
    }
}

/// The interrupted proposals of a conditional update, each with its result if it is chosen.
type Candidates<O> = Vec<(Proposal, Completion<O>)>;

/// The error that ends a transaction.
#[derive(Clone)]
pub(super) struct Failure {
    pub(super) error: Error,
    pub(super) may_be_applied: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { error, may_be_applied: false }
    }
}

pub(super) type TransactionResult<T> = std::result::Result<T, Failure>;

/// The rounds of a transaction or conditional update on all its partitions.
pub(super) struct Transaction {
    /// At least one, in the order of their locks.
    members: Vec<Participant>,
    access: TransactionAccess,
    /// Whether a decision has been proposed and not been found dead.
    may_be_applied: bool,
    /// Whether it has asked for a lease in vain.
    has_missed_lease: bool,
    /// That of a conditional update is held by its caller.
    guard: Option<WriteGuard>,
}

/// Runs the futures of one step, and returns their results if all succeed.
async fn run_step<T>(rounds: Vec<impl Future<Output = Attempt<T>>>) -> Step<Vec<T>> {
    let mut results = Vec::with_capacity(rounds.len());
    let mut interruptions = Vec::new();
    let mut rounds = rounds.into_iter();
    while rounds.len() > 0 && interruptions.is_empty() {
        let chunk: Vec<_> = rounds.by_ref().take(CONCURRENT_ROUNDS_MAX).collect();
        let start = results.len();
        for (offset, result) in join_all(chunk).await.into_iter().enumerate() {
            match result {
                Ok(result) => results.push(result),
                Err(interruption) => interruptions.push((start + offset, interruption)),
            }
        }
    }
    if interruptions.is_empty() { Ok(results) } else { Err(interruptions) }
}

fn failed(error: Error) -> Interruptions {
    vec![(0, Interruption::Failed(error))]
}

pub(super) fn no_partition() -> Error {
    Error::server("the update selects no partition")
}

fn history_too_short() -> Interruptions {
    failed(Error::server("later transactions have replaced the Paxos state"))
}

impl Transaction {
    /// Creates a conditional update. The caller waits for its turn and lease before it runs it.
    #[inline]
    pub(super) fn conditional(
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        partition: Partition,
        access: TransactionAccess,
    ) -> Transaction {
        let kind = TransactionKind::Write;
        let proposer = Proposer::new(paxos, context, partition, access.serial_consistency(), kind);
        let members = vec![Participant::new(proposer, Vec::new(), true)];
        Transaction { members, access, may_be_applied: false, has_missed_lease: false, guard: None }
    }

    /// Creates any other transaction, and adjusts the parameters of its `request`.
    pub(super) async fn start<U: Update>(
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        request: &mut TransactionRequest<U>,
    ) -> Result<Transaction> {
        let TransactionRequest { update, selection, params, access } = request;
        let access = *access;
        debug_assert!(!access.is_conditional());
        let reads = selection.reads(params.now_seconds, params.tombstones_max);
        if reads.len() > TRANSACTION_PARTITIONS_MAX {
            return Err(Error::invalid(format!(
                "The transaction uses {} partitions, the maximum is {TRANSACTION_PARTITIONS_MAX}: \
                 split it. A batch that writes a transactional table is a transaction",
                reads.len()
            )));
        }
        let Some(first) = reads.first().and_then(|reads| reads.first()) else {
            return Err(Error::invalid("The transaction reads and writes no partition"));
        };
        let mut kind = TransactionKind::Read;
        if access != TransactionAccess::ReadOnly {
            paxos.coordinator.check_open()?;
            kind = TransactionKind::Write;
        }
        params.consistency = transaction_commit_level(params.consistency);
        // Only on other tables can a client's next write carry a timestamp of its own.
        if access != TransactionAccess::Batch {
            params.client_timestamp = None;
        }
        let partition = first.partition.clone();
        let template = Proposer::new(paxos, context, partition, Consistency::Serial, kind);
        let mut members = Vec::with_capacity(reads.len());
        for reads in reads {
            let mut proposer = template.for_partition(reads[0].partition.clone());
            proposer.reserve_timestamps(update);
            members.push(Participant::new(proposer, reads, update.reads_rows()));
        }
        debug_assert!(
            members.is_sorted_by_key(|member| member.partition().lock_key()),
            "leases are requested in one order, which avoids deadlock"
        );
        let guard = Some(paxos.coordinator.begin_write());
        let transaction =
            Transaction { members, access, may_be_applied: false, has_missed_lease: false, guard };
        transaction.wait_until_enabled().await;
        Ok(transaction)
    }

    /// Returns the proposer of the first partition, which also builds the request's errors.
    #[inline]
    pub(super) fn first(&self) -> &Proposer {
        &self.members[0].proposer
    }

    #[inline]
    fn paxos(&self) -> &Paxos {
        &self.first().paxos
    }

    /// Gives a conditional update its place at the head of this node's queue.
    #[inline]
    pub(super) fn start_turn(&mut self, turn: PartitionGuard) {
        debug_assert!(self.members[0].turn.is_none(), "a conditional update queues once");
        self.members[0].turn = Some(turn);
    }

    /// Makes a conditional update run for a group, with the request that stands for its members.
    pub(super) fn adopt_request(&mut self, context: RequestContext) {
        debug_assert!(self.access.is_conditional(), "a transaction has its request from the start");
        self.guard = Some(self.paxos().coordinator.begin_write());
        self.members[0].proposer.context = context;
    }

    /// Repeats attempts until the result of `request` is committed, or has nothing to write.
    ///
    /// # Errors
    ///
    /// Once a value has been proposed, every error is one that leaves the outcome open.
    pub(super) async fn run<U: Update>(
        &mut self,
        request: &mut TransactionRequest<U>,
    ) -> TransactionResult<Completion<U::Output>> {
        if self.access.is_conditional() {
            self.plan_conditional(request)?;
        } else if self.access == TransactionAccess::ReadOnly
            && let Some(rows) = Box::pin(self.read_without_promises()).await
        {
            let (_, output) = request.update.apply(&rows, request.params.timestamp)?;
            return Ok(Completion::new(rows, output, false));
        } else {
            Box::pin(self.wait_for_turns()).await?;
        }
        let mut candidates = Vec::new();
        loop {
            let interruptions = match self.attempt(request, &mut candidates).await {
                Ok(completion) => return Ok(completion),
                Err(interruptions) => interruptions,
            };
            let Err(error) = Box::pin(self.recover(interruptions)).await else { continue };
            if !self.may_be_applied && candidates.is_empty() {
                return Err(error.into());
            }
            return Err(Failure {
                error: self.first().unknown_outcome(error),
                may_be_applied: true,
            });
        }
    }

    /// Sets the read of a conditional update. That of a group is not known before its turn.
    fn plan_conditional<U: Update>(&mut self, request: &TransactionRequest<U>) -> Result<()> {
        self.paxos().coordinator.check_open()?;
        let read =
            request.selection.peek(request.params.now_seconds, request.params.tombstones_max);
        let only = &mut self.members[0];
        only.reads = vec![read.ok_or_else(no_partition)?];
        only.proposer.reserve_timestamps(&request.update);
        Ok(())
    }

    /// Gives a table whose mode has just been turned on half of the timeout to become enabled.
    async fn wait_until_enabled(&self) {
        let Paxos { metadata, clock, .. } = self.paxos();
        let deadline = clock.monotonic() + self.first().time_remaining() / 2;
        loop {
            let state = metadata.state();
            let is_enabling = |member: &Participant| {
                let id = member.partition().table;
                let table = state.schema.table_by_id(id);
                !state.are_transactions_enabled(id)
                    && table.is_some_and(|table| table.is_transactional())
            };
            if !self.access.needs_enabled_tables() || !self.members.iter().any(is_enabling) {
                return;
            }
            let timeout = deadline.saturating_sub(clock.monotonic());
            if metadata.wait_for_epoch(state.epoch + 1, timeout).await <= state.epoch {
                return;
            }
        }
    }

    /// Waits for this node's earlier transactions on any of the partitions, and for the leases.
    async fn wait_for_turns(&mut self) -> Result<()> {
        debug_assert!(
            self.members.iter().all(|member| member.turn.is_none()),
            "a transaction that holds a turn would wait for itself"
        );
        let first = self.first();
        let Paxos { coordinator, runtime, queue, .. } = &*first.paxos;
        if coordinator.peers().is_none() {
            // No Paxos repair would purge the promises of an attempt that cannot succeed.
            for member in &self.members {
                member.proposer.electorate()?;
            }
        }
        let keys: Vec<LockKey> =
            self.members.iter().map(|member| member.partition().lock_key()).collect();
        let turns = runtime.timeout(first.time_remaining(), queue.lock(&keys)).await;
        let mut turns = turns.ok_or_else(|| first.contention_timeout())?;
        for (member, key) in self.members.iter_mut().zip(keys) {
            member.turn = Some(turns.split_off(key));
        }
        self.wait_for_leases().await;
        Ok(())
    }

    /// Waits for the other coordinators of the contended partitions. The order avoids deadlock.
    pub(super) async fn wait_for_leases(&mut self) {
        for member in &mut self.members {
            member.lease = None;
        }
        let is_conditional = self.access.is_conditional();
        let rounds = if is_conditional { CONDITIONAL_LEASE_ROUNDS } else { LEASE_ROUNDS };
        let mut previous = None;
        for Participant { proposer, lease, .. } in &mut self.members {
            // An arbiter that is down must not delay every partition in every attempt.
            if self.has_missed_lease {
                return;
            }
            let Proposer { paxos, context, partition, .. } = &*proposer;
            let key = Some(partition.lock_key());
            if key != previous && proposer.is_contended() {
                *lease = Box::pin(paxos.acquire_lease(context, partition, rounds)).await;
                self.has_missed_lease = lease.is_none();
            }
            previous = key;
        }
    }

    /// Runs step 1. Prepares the ballot for each participant's index, or probes without one.
    async fn read(
        &self,
        state: &ClusterState,
        ballot: impl Fn(usize) -> Option<Ballot>,
        undecided: &[Ballot],
    ) -> Step<(Vec<Prepared>, SelectedRows)> {
        if !self.access.is_conditional() {
            check_tables(state, &self.members, self.access).map_err(failed)?;
        }
        let bytes_max = (PAGE_BYTES_MAX / self.members.len()).max(FIRST_PAGE_BYTES_MIN);
        let meter = Mutex::new(Meter::new(WorkClass::Exempt, self.first().context.account.clone()));
        let mut promises = Vec::with_capacity(self.members.len());
        let mut rows = SelectedRows::default();
        if let [only] = self.members.as_slice() {
            let result = only.read(ballot(0), undecided, bytes_max, &meter).await;
            let promise;
            (promise, rows) = result.map_err(|interruption| vec![(0, interruption)])?;
            promises.push(promise);
        } else {
            let mut rounds = Vec::with_capacity(self.members.len());
            for (index, member) in self.members.iter().enumerate() {
                rounds.push(member.read(ballot(index), undecided, bytes_max, &meter));
            }
            for (promise, result) in run_step(rounds).await? {
                promises.push(promise);
                rows.merge(result, None);
            }
        }
        debug_assert_eq!(promises.len(), self.members.len(), "every partition has answered");
        for (member, promise) in self.members.iter().zip(&promises) {
            check_fence(state, member, promise)?;
        }
        rows.retain_memory(&meter.lock());
        Ok((promises, rows))
    }

    /// Reads all partitions between two probes, and returns their rows if no ballot was used on any
    /// of them meanwhile. Whatever goes wrong here recurs in a full attempt, which reports it.
    async fn read_without_promises(&self) -> Option<SelectedRows> {
        let state = self.paxos().metadata.state();
        let (before, rows) = self.read(&state, |_| None, &[]).await.ok()?;
        if let [only] = before.as_slice()
            && only.is_conclusive
        {
            return Some(rows);
        }
        for promise in &before {
            // A sole replica writes without ballots.
            if !promise.is_quiescent || promise.electorate.placement.has_or_had_one_replica() {
                return None;
            }
        }
        let mut probes = Vec::with_capacity(before.len());
        for member in &self.members {
            probes.push(member.proposer.prepare_with(None, None));
        }
        let after = run_step(probes).await.ok()?;
        for ((member, before), after) in self.members.iter().zip(&before).zip(&after) {
            check_fence(&state, member, after).ok()?;
            let has_moved = after.electorate.state.ring_epoch != state.ring_epoch;
            if has_moved || after.timestamp_max > before.timestamp_max {
                return None;
            }
        }
        Some(rows)
    }

    /// Runs the transaction with a new ballot.
    async fn attempt<U: Update>(
        &mut self,
        request: &mut TransactionRequest<U>,
        candidates: &mut Candidates<U::Output>,
    ) -> Step<Completion<U::Output>> {
        invariant!(!self.may_be_applied, "a transaction runs again only if its decision is dead");
        #[cfg(feature = "fault-injection")]
        let neglected = Box::pin(self.neglect_read_set(request)).await?;
        let params = request.params;
        let is_conditional = self.access.is_conditional();
        let state = self.paxos().metadata.state();
        let ballot = self.next_ballot();
        let ballot_for = |_| Some(ballot);
        #[cfg(feature = "fault-injection")]
        let ballot_for = |index| if neglected.contains(&index) { None } else { ballot_for(index) };
        let undecided: Vec<Ballot> =
            candidates.iter().map(|(proposal, _)| proposal.origin).collect();
        let (mut promises, mut rows) = self.read(&state, ballot_for, &undecided).await?;
        if !candidates.is_empty()
            && let Some((chosen, completion)) =
                self.members[0].take_chosen(candidates, &promises[0])?
        {
            let commit = Box::pin(self.commit(&chosen, 0, params)).await;
            return Ok(Completion { commit, ..completion });
        }
        if self
            .members
            .iter()
            .zip(&promises)
            .any(|(member, promise)| member.lacks_timestamps(promise))
        {
            // The next ballot leaves room for all.
            return Err(vec![(0, Interruption::Restart)]);
        }

        let timestamp = ballot.0 - self.first().extra_timestamps;
        let (primary, writes, output) = match self.evaluate(&state, request, &rows, timestamp) {
            Ok((Some(primary), writes, output)) => (primary, writes, output),
            Ok((None, _, output)) => {
                self.validate(&promises).await?;
                return Ok(Completion::new(rows, output, false));
            }
            Err(error) if is_conditional => return Err(failed(error)),
            Err(error) => {
                // The rows may be inconsistent, and have caused the error.
                Box::pin(self.validate(&promises)).await?;
                return Err(failed(error));
            }
        };
        let selection = &request.selection;
        let shadowed = self.find_shadowed(
            selection,
            params.now_seconds,
            &promises,
            &writes,
            timestamp,
            &mut rows,
        );
        if let Some((index, timestamp)) = shadowed.await.map_err(failed)? {
            // The data may be that of a later transaction. That one preempts the validation, and is
            // then passed without waiting for its clock.
            promises[0].is_conclusive &= !is_conditional;
            Box::pin(self.validate(&promises)).await?;
            return Err(vec![(index, Interruption::Shadowed(timestamp))]);
        }
        let records = records(&writes);
        if state.has_view_fence_after(0, &records) {
            // Once the value is proposed, any node may commit it.
            let pointers = self.first().write_pointers(&records, params.consistency);
            Box::pin(pointers).await.map_err(failed)?;
        }

        let decision = Proposal {
            origin: ballot,
            write_epoch: state.epoch,
            history: std::mem::take(&mut promises[primary].history),
            mutation: writes[primary].clone(),
            role: decision_role(&writes, primary),
        };
        if !is_conditional {
            Box::pin(self.lock(&promises, &writes, &decision, primary)).await?;
            self.may_be_applied = true;
        }
        let proposer = &mut self.members[primary].proposer;
        let electorate = &promises[primary].electorate;
        let mut completion = Completion::new(rows, output, true);
        let proposed = proposer.propose(electorate, ballot, decision.clone()).await;
        let Err(mut interruption) = proposed else {
            completion.commit = self.commit(&decision, primary, params).await;
            if !is_conditional && let Err(error) = completion.commit {
                return Err(failed(error));
            }
            return Ok(completion);
        };
        // Learn the outcome without a backoff, while the history still covers it.
        if let Interruption::Round(RoundError::Preempted(ballot)) = interruption {
            proposer.record_preemption(ballot);
            interruption = Interruption::Restart;
        }
        if is_conditional {
            // It has no locks that must be known to be dead, so its next prepare is soon enough.
            candidates.push((decision, completion));
            return Err(vec![(primary, interruption)]);
        }
        let position = Box::pin(self.settle(&decision, primary, params, interruption)).await?;
        Ok(Completion { commit: Ok(position), ..completion })
    }

    /// Chooses one ballot for all partitions.
    fn next_ballot(&mut self) -> Ballot {
        let ballots = self.members.iter().map(|member| member.proposer.next_ballot());
        let ballot = ballots.max().unwrap_or_default();
        for member in &mut self.members {
            member.proposer.adopt_ballot(ballot);
        }
        ballot
    }

    /// Applies the update to `rows`. Returns the primary, the writes and the update's output.
    fn evaluate<U: Update>(
        &self,
        state: &Arc<ClusterState>,
        request: &TransactionRequest<U>,
        rows: &SelectedRows,
        timestamp: i64,
    ) -> Result<(Option<usize>, Writes, U::Output)> {
        let (mutations, output) = request.update.apply(rows, timestamp)?;
        let Proposer { paxos, partition, .. } = self.first();
        let consistency = request.params.consistency;
        let writes = if self.access.is_conditional() {
            paxos.assign_conditional_write(state, partition, mutations, consistency)?
        } else {
            paxos.assign_writes(state, &self.members, &mutations, consistency)?
        };
        debug_assert_eq!(
            writes.len(),
            self.members.len(),
            "each write is matched with its participant"
        );
        Ok((self.choose_primary(state, &writes)?, writes, output))
    }

    /// Returns a participant with data that would shadow its write, and that data's timestamp.
    /// Unless the ballot is preempted, only plain writes can be newer.
    async fn find_shadowed(
        &self,
        selection: &ReadSelection,
        now_seconds: i64,
        promises: &[Prepared],
        writes: &Writes,
        timestamp: i64,
        rows: &mut SelectedRows,
    ) -> Result<Option<(usize, i64)>> {
        let mut reads = Vec::new();
        for ((member, promise), mutation) in self.members.iter().zip(promises).zip(writes) {
            if !mutation.is_empty()
                && !promise.electorate.has_only_paxos_values(member.partition().table)
                && let Some(command) = selection.overwritten(mutation, now_seconds)?
            {
                let collector = PartitionRows::for_overwritten(timestamp);
                reads.push(Box::pin(member.proposer.read_quorum(command, collector)));
            }
        }
        for chunk in reads.chunks_mut(CONCURRENT_ROUNDS_MAX) {
            for result in join_all(chunk).await {
                rows.merge(result?, None);
            }
        }
        find_conflict(rows, writes, timestamp)
    }

    /// Prepares the next attempt, or returns the error that ends the transaction.
    async fn recover(&mut self, interruptions: Interruptions) -> Result<()> {
        let mut proposers: Vec<_> =
            self.members.iter_mut().map(|member| &mut member.proposer).collect();
        Proposer::recover_all(&mut proposers, interruptions).await?;
        if !self.access.is_conditional() {
            self.first().paxos.metrics.transactions.retries.increment();
            self.wait_for_leases().await;
        }
        Ok(())
    }
}

/// Checks that the table was neither truncated nor changed its mode between the start of an
/// attempt, at `state`, and the planning of its rounds. Acceptors check the rest.
fn check_fence(state: &ClusterState, member: &Participant, promise: &Prepared) -> Step<()> {
    let table = member.partition().table;
    let planned = &promise.electorate.state;
    if planned.transaction_fence(table).max(planned.truncated_at(table)) > state.epoch {
        return Err(vec![(0, Interruption::Restart)]);
    }
    Ok(())
}
