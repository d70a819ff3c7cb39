//! Strictly serializable transactions: a two-phase commit whose locks and decision are ordinary
//! Paxos values. docs/decisions/0019-transactions.md gives the argument, and tests/model checks it.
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
//! tries two probes, which write nothing. The only replica of all partitions needs no rounds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use futures_util::future::join_all;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::read::{QuorumPages, Read};
use helenus_coordinator::{
    Coordinator, LockKey, Partition, PartitionRead, PartitionRows, ReadSelection, SelectedRows,
    Update, UpdateOutcome, UpdateParams, WriteGuard, WriteOptions, WriteStart,
};
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{ColumnSet, KeyspaceId, LogPosition, MutationRef};
use helenus_storage::replica::ReplicaCommand;
use parking_lot::Mutex;

use crate::Paxos;
use crate::electorate::{Electorate, RoundError};
use crate::group::ConditionalUpdate;
use crate::message::{History, Proposal, Role, TRANSACTION_PARTITIONS_MAX, check_mutation};
use crate::proposer::{
    Attempt, Interruption, PROPOSAL_OVERHEAD_BYTES, Prepared, Proposer, TransactionKind,
};
use crate::recovery::Lock;

/// Maximum number of a transaction's partitions whose rounds run at a time.
pub(super) const CONCURRENT_ROUNDS_MAX: usize = 64;
/// A lease covers the wait for the other partitions' leases, and five rounds.
const LEASE_ROUNDS: u32 = 24;
/// The partitions share one page for their first reads, but each gets at least this much.
const FIRST_PAGE_BYTES_MIN: usize = 4 << 10;
/// Upper bound for the encoded length of each mutation in a decision.
const LENGTH_BYTES: usize = 5;

/// The kind of statement that a transaction executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionAccess {
    /// A transaction whose update never returns a mutation. All its tables must be enabled.
    ReadOnly,
    /// Any other `BEGIN TRANSACTION`. All its tables must be enabled.
    ReadWrite,
    /// An ordinary write of several partitions, at least one of them in a transactional table.
    Batch,
}

/// The input of [`Paxos::transact`].
pub struct TransactionRequest<U> {
    /// Derives the mutations from the rows. It may see rows that then fail validation.
    pub update: U,
    /// The reads. It must name every partition that `update` may write.
    pub selection: ReadSelection,
    /// `consistency` applies to the commits, after [`transaction_commit_level`].
    pub params: UpdateParams,
    /// The kind of statement.
    pub access: TransactionAccess,
}

/// Returns the level at which the writes to a transactional table are committed: QUORUM, unless
/// `requested` is higher.
pub fn transaction_commit_level(requested: Consistency) -> Consistency {
    match requested {
        Consistency::All | Consistency::EachQuorum => requested,
        _ => Consistency::Quorum,
    }
}

/// One partition of a transaction.
struct Participant {
    proposer: Proposer,
    /// At least one. The first is part of the prepare.
    reads: Vec<PartitionRead>,
    /// Whether the update depends on the rows. If not, they only show what would shadow it.
    keeps_rows: bool,
    #[cfg(feature = "fault-injection")]
    is_skipped: bool,
}

/// What an attempt holds on one partition once it has been prepared and read.
struct Promise {
    electorate: Electorate,
    history: History,
    /// The highest ballot that the acceptors reported.
    highest: i64,
    is_quiescent: bool,
    /// Whether the partition's reads are linearizable without another round.
    is_conclusive: bool,
}

/// The interruptions of one step, each with the index of its participant.
type Interruptions = Vec<(usize, Interruption)>;
type Step<T> = std::result::Result<T, Interruptions>;

/// The mutation of each participant, empty if it is only read.
type Writes = Vec<Bytes>;

/// A transaction that has taken effect, or has nothing to write.
pub(super) struct Completion<U: Update> {
    rows: SelectedRows,
    pub(super) output: U::Output,
    pub(super) write: WriteStart,
}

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

/// The part of a transaction that its concurrent rounds share.
struct Participants {
    paxos: Arc<Paxos>,
    /// At least one, in the order of their locks.
    members: Vec<Participant>,
    selection: ReadSelection,
    params: UpdateParams,
    access: TransactionAccess,
    /// Whether a decision has been proposed and not been found dead.
    may_be_applied: bool,
    guard: WriteGuard,
}

impl Paxos {
    /// Reads and writes any partitions as one strictly serializable transaction, at SERIAL.
    ///
    /// # Errors
    ///
    /// Returns InvalidRequest, before anything is locked, for more than
    /// [`TRANSACTION_PARTITIONS_MAX`] partitions, for mutations that together exceed
    /// [`Coordinator::write_bytes_max`], for rows that together exceed the memory of a request, for
    /// writes to keyspaces with different replication, and for a table whose transactions are not
    /// enabled.
    /// After a write timeout, a write failure or `CAS_WRITE_UNKNOWN`, the whole transaction may still
    /// take effect. After any other error, nothing was written.
    pub async fn transact<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        request: TransactionRequest<U>,
    ) -> Result<UpdateOutcome<U>> {
        let TransactionRequest { update, selection, params, access } = request;
        let started_at = self.coordinator.clock.monotonic();
        let request = ConditionalUpdate { update, selection, params };
        let result =
            if access == TransactionAccess::ReadWrite && self.should_group(context, &request) {
                Box::pin(self.run_in_group(context, request)).await
            } else {
                self.run_alone(context, request, access).await
            };

        let metrics = &self.metrics.transactions;
        let is_read_only = access == TransactionAccess::ReadOnly;
        let latency = if is_read_only { &metrics.read_latency } else { &metrics.write_latency };
        latency.record(self.coordinator.clock.monotonic().saturating_sub(started_at));
        let Failure { error, may_be_applied } = match result {
            Ok(outcome) => return Ok(outcome),
            Err(failure) => failure,
        };
        if may_be_applied {
            metrics.unknown_outcomes.increment();
        } else if !matches!(*error.kind, ErrorKind::Invalid) {
            metrics.failures.increment();
        }
        Err(error)
    }

    pub(super) async fn run_alone<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        request: ConditionalUpdate<U>,
        access: TransactionAccess,
    ) -> TransactionResult<UpdateOutcome<U>> {
        let ConditionalUpdate { mut update, selection, params } = request;
        let Completion { rows, output, write } =
            self.run_transaction(context, &mut update, selection, params, access).await?;
        Ok(UpdateOutcome { update, rows, output, write: Ok(write) })
    }

    pub(super) async fn run_transaction<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        update: &mut U,
        selection: ReadSelection,
        params: UpdateParams,
        access: TransactionAccess,
    ) -> TransactionResult<Completion<U>> {
        let keeps_rows = update.reads_rows();
        let mut participants =
            Participants::new(self, context, selection, params, access, keeps_rows)?;
        for member in &mut participants.members {
            member.proposer.reserve_timestamps(update);
        }
        match Box::pin(participants.run(update)).await {
            Ok(completion) => Ok(completion),
            Err(error) if participants.may_be_applied => {
                let error = participants.first().unknown_outcome(error);
                Err(Failure { error, may_be_applied: true })
            }
            Err(error) => Err(error.into()),
        }
    }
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

impl Participant {
    fn partition(&self) -> &Partition {
        &self.proposer.partition
    }

    /// Fails if the time is up before the read with this index. A transaction may repeat an
    /// expensive read thousands of times, while other requests wait for the partition.
    fn check_deadline(&self, index: usize) -> Result<()> {
        if index > 0 && self.proposer.time_remaining().is_zero() {
            return Err(self.proposer.reads_timeout());
        }
        Ok(())
    }

    /// Prepares `ballot`, or probes without one, and runs the reads. `meter` is shared by those of
    /// all partitions.
    async fn read(
        &self,
        ballot: Option<Ballot>,
        page_bytes_max: usize,
        meter: &Mutex<Meter>,
    ) -> Attempt<(Promise, Vec<SelectedRows>)> {
        let mut command = ReplicaCommand::new(self.reads[0].command.clone());
        command.bytes_max = page_bytes_max;
        // Read repair needs the values of all columns.
        command.read.columns = ColumnSet::All;
        let (promise, pages) = self.prepare(ballot, Some(command)).await?;
        let earliest =
            ballot.map_or(i64::MAX, |ballot| ballot.0 - self.proposer.extra_timestamps());
        let mut pages = Some(pages);
        let mut results = Vec::with_capacity(self.reads.len());
        for (index, read) in self.reads.iter().enumerate() {
            self.check_deadline(index)?;
            let command = read.command.clone();
            let collector = read.collector(earliest, self.keeps_rows);
            let mut result = match pages.take() {
                Some(pages) => self.proposer.read_rows(command, pages, collector).await?,
                None => Box::pin(self.proposer.read_quorum(command, collector)).await?,
            };
            result.move_memory_to(&meter.lock())?;
            results.push(result);
        }
        Ok((promise, results))
    }

    async fn prepare(
        &self,
        ballot: Option<Ballot>,
        command: Option<ReplicaCommand>,
    ) -> Attempt<(Promise, QuorumPages)> {
        let Prepared {
            electorate, history, timestamp_max, is_quiescent, is_conclusive, pages, ..
        } = self.proposer.prepare_with(ballot, command).await?;
        let is_conclusive = is_conclusive && self.reads.len() == 1;
        let highest = timestamp_max;
        Ok((Promise { electorate, history, highest, is_quiescent, is_conclusive }, pages))
    }
}

impl Participants {
    fn new(
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        selection: ReadSelection,
        mut params: UpdateParams,
        access: TransactionAccess,
        keeps_rows: bool,
    ) -> Result<Participants> {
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
            let proposer = template.for_partition(reads[0].partition.clone());
            members.push(Participant {
                proposer,
                reads,
                keeps_rows,
                #[cfg(feature = "fault-injection")]
                is_skipped: false,
            });
        }
        Ok(Participants {
            paxos: paxos.clone(),
            members,
            selection,
            params,
            access,
            may_be_applied: false,
            guard: paxos.coordinator.in_flight_writes.enter(),
        })
    }

    fn first(&self) -> &Proposer {
        &self.members[0].proposer
    }

    /// Returns the meter that limits the rows of one attempt.
    fn new_meter(&self) -> Meter {
        Meter::new(WorkClass::Exempt, self.first().context.account.clone())
    }

    async fn run<U: Update>(&mut self, update: &mut U) -> Result<Completion<U>> {
        self.wait_until_enabled().await;
        let paxos = self.paxos.clone();
        let coordinator = &paxos.coordinator;
        if self.first().extra_timestamps() == 0
            && self.members.iter().all(|member| paxos.is_only_voter(member.partition()))
            && let Some(completion) = Box::pin(self.run_locally(update)).await?
        {
            return Ok(completion);
        }
        if self.access == TransactionAccess::ReadOnly
            && let Some(rows) = Box::pin(self.read_without_promises()).await
        {
            let (_, output) = update.apply(&rows, self.params.timestamp)?;
            let write = WriteStart::Local(rows.newest_position());
            return Ok(Completion { rows, output, write });
        }
        if coordinator.peers().is_none() {
            // No Paxos repair would purge the promises of an attempt that cannot succeed.
            for member in &self.members {
                member.proposer.electorate()?;
            }
        }
        self.wait_for_turns().await?;
        loop {
            self.wait_for_leases().await;
            match self.attempt(update).await {
                Ok(completion) => return Ok(completion),
                Err(interruptions) => Box::pin(self.recover(interruptions)).await?,
            }
            paxos.metrics.transactions.retries.increment();
        }
    }

    /// Gives a table whose mode has just been turned on half of the timeout to become enabled.
    async fn wait_until_enabled(&self) {
        let Coordinator { metadata, clock, .. } = &*self.paxos.coordinator;
        let deadline = clock.monotonic() + self.first().time_remaining() / 2;
        loop {
            let state = metadata.state();
            let is_enabling = |member: &Participant| {
                let id = member.partition().table;
                let table = state.schema.table_by_id(id);
                !state.are_transactions_enabled(id)
                    && table.is_some_and(|table| table.is_transactional())
            };
            if self.access == TransactionAccess::Batch || !self.members.iter().any(is_enabling) {
                return;
            }
            let timeout = deadline.saturating_sub(clock.monotonic());
            if metadata.wait_for_epoch(state.epoch + 1, timeout).await <= state.epoch {
                return;
            }
        }
    }

    /// Checks that the statement may run on its tables.
    fn check_tables(&self, state: &ClusterState) -> Result<()> {
        for member in &self.members {
            let Some(table) = state.schema.table_by_id(member.partition().table) else {
                return Err(Error::invalid("the table no longer exists"));
            };
            if self.access == TransactionAccess::Batch || state.are_transactions_enabled(table.id) {
                continue;
            }
            let name = format!("{}.{}", table.keyspace, table.name);
            if state.is_closed_for_drop(table.id) {
                return Err(Error::invalid(format!("The table {name} is being dropped")));
            }
            return Err(Error::invalid(if let Some(status) = state.describe_enabling(table.id) {
                format!(
                    "{status}. Retry later, and see \"Turn the mode on or off\" in \
                     docs/transactions.md"
                )
            } else {
                format!(
                    "Transactions are disabled on {name}. Enable them with ALTER TABLE {name} \
                     WITH transactional_mode = 'full'"
                )
            }));
        }
        Ok(())
    }

    fn lock_keys(&self) -> Vec<LockKey> {
        self.members.iter().map(|member| member.partition().lock_key()).collect()
    }

    /// Waits for this node's earlier transactions on any of the partitions.
    async fn wait_for_turns(&mut self) -> Result<()> {
        let paxos = &*self.paxos;
        let runtime = &paxos.coordinator.runtime;
        let keys = self.lock_keys();
        let turns = runtime.timeout(self.first().time_remaining(), paxos.queue.lock(&keys)).await;
        let mut turns = turns.ok_or_else(|| self.first().contention_timeout())?;
        for (member, key) in self.members.iter_mut().zip(keys) {
            member.proposer.turn.start(turns.split_off(key));
        }
        Ok(())
    }

    /// Waits for the other coordinators of the contended partitions. The order avoids deadlock.
    async fn wait_for_leases(&mut self) {
        for member in &mut self.members {
            member.proposer.turn.return_lease();
        }
        // An arbiter that is down must not delay every partition in every attempt.
        if self.members.iter().any(|member| member.proposer.turn.has_missed_lease()) {
            return;
        }
        let mut previous = None;
        for Participant { proposer, .. } in &mut self.members {
            let key = Some(proposer.partition.lock_key());
            if key != previous {
                proposer.wait_for_lease(LEASE_ROUNDS).await;
            }
            if proposer.turn.has_missed_lease() {
                return;
            }
            previous = key;
        }
    }

    /// Prepares `ballot` on all partitions, or probes them, and reads them.
    async fn read(
        &self,
        state: &ClusterState,
        ballot: Option<Ballot>,
    ) -> Step<(Vec<Promise>, SelectedRows)> {
        self.check_tables(state).map_err(failed)?;
        let page_bytes_max = (PAGE_BYTES_MAX / self.members.len()).max(FIRST_PAGE_BYTES_MIN);
        let meter = Mutex::new(self.new_meter());
        let mut rounds = Vec::with_capacity(self.members.len());
        for member in &self.members {
            #[cfg(feature = "fault-injection")]
            let ballot = ballot.filter(|_| !member.is_skipped);
            rounds.push(member.read(ballot, page_bytes_max, &meter));
        }
        let mut promises = Vec::with_capacity(rounds.len());
        let mut rows = SelectedRows::default();
        for (member, (promise, results)) in self.members.iter().zip(run_step(rounds).await?) {
            check_fence(state, member, &promise)?;
            for (read, result) in member.reads.iter().zip(results) {
                rows.merge(result, read.query);
            }
            promises.push(promise);
        }
        rows.retain_memory(&meter.lock());
        Ok((promises, rows))
    }

    /// Evaluates the update once more, to learn which partitions the injected fault neglects.
    #[cfg(feature = "fault-injection")]
    async fn skip_read_set<U: Update>(&mut self, update: &mut U) -> Step<()> {
        for member in &mut self.members {
            member.proposer.turn.end();
            member.proposer.turn.start_borrowed();
        }
        let state = self.paxos.coordinator.metadata.state();
        let (_, rows) = self.read(&state, None).await?;
        let (mutations, _) = update.apply(&rows, self.params.timestamp).map_err(failed)?;
        let writes = self.assign_writes(&state, &mutations).map_err(failed)?;
        let has_writes = !mutations.is_empty();
        for (member, mutation) in self.members.iter_mut().zip(writes) {
            member.is_skipped = has_writes && mutation.is_empty();
        }
        Ok(())
    }

    /// Reads all partitions between two probes, and returns their rows if no ballot was used on any
    /// of them meanwhile. Whatever goes wrong here recurs in a full attempt, which reports it.
    async fn read_without_promises(&self) -> Option<SelectedRows> {
        let state = self.paxos.coordinator.metadata.state();
        let (before, rows) = self.read(&state, None).await.ok()?;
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
        let probes = self.members.iter().map(|member| member.prepare(None, None)).collect();
        let after = run_step(probes).await.ok()?;
        for ((member, before), (after, _)) in self.members.iter().zip(&before).zip(&after) {
            check_fence(&state, member, after).ok()?;
            let has_moved = after.electorate.state.ring_epoch != state.ring_epoch;
            if has_moved || after.highest > before.highest {
                return None;
            }
        }
        Some(rows)
    }

    /// Runs the transaction with a new ballot.
    async fn attempt<U: Update>(&mut self, update: &mut U) -> Step<Completion<U>> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::TransactionSkipsReadSet.is_active() {
            Box::pin(self.skip_read_set(update)).await?;
        }
        let state = self.paxos.coordinator.metadata.state();
        let ballots = self.members.iter().map(|member| member.proposer.next_ballot());
        let ballot = ballots.max().unwrap_or_default();
        for member in &mut self.members {
            member.proposer.adopt_ballot(ballot);
        }
        let (promises, mut rows) = self.read(&state, Some(ballot)).await?;
        let timestamp = ballot.0 - self.first().extra_timestamps();
        if timestamp < ballot.0 && promises.iter().any(|promise| promise.highest >= timestamp) {
            // The promises cover only the last timestamp. The next ballot leaves room for all.
            return Err(vec![(0, Interruption::Restart)]);
        }
        let evaluation = update.apply(&rows, timestamp);
        let evaluation = evaluation.and_then(|(mutations, output)| {
            let writes = self.assign_writes(&state, &mutations)?;
            Ok((self.choose_primary(&state, &writes)?, writes, output))
        });
        let (primary, writes, output) = match evaluation {
            Ok((Some(primary), writes, output)) => (primary, writes, output),
            Ok((None, _, output)) => {
                self.validate(&promises, ballot).await?;
                let write = WriteStart::Local(rows.newest_position());
                return Ok(Completion { rows, output, write });
            }
            Err(error) => {
                // The rows may be inconsistent, and have caused the error.
                self.validate(&promises, ballot).await?;
                return Err(failed(error));
            }
        };
        let shadowed = self.find_shadowed(&writes, timestamp, &mut rows, Some(&promises)).await;
        if let Some((index, timestamp)) = shadowed.map_err(failed)? {
            // The data may be that of a later transaction, which then preempts the validation.
            Box::pin(self.validate(&promises, ballot)).await?;
            return Err(vec![(index, Interruption::Shadowed(timestamp))]);
        }
        let records = records(&writes);
        if state.has_view_fence_after(0, &records) {
            let pointers = self.first().write_pointers(&records, self.params.consistency);
            Box::pin(pointers).await.map_err(failed)?;
        }
        let proposals = self.proposals(&state, &promises, ballot, primary, &writes);
        let position = self.decide_and_commit(&promises, &proposals, primary).await?;
        Ok(Completion { rows, output, write: WriteStart::Local(position) })
    }

    /// Splits `mutations` by table, and rejects them if they could not be committed.
    fn assign_writes(&self, state: &Arc<ClusterState>, mutations: &[Vec<u8>]) -> Result<Writes> {
        let mut writes = vec![Bytes::new(); self.members.len()];
        let mut overhead = PROPOSAL_OVERHEAD_BYTES;
        for mutation in mutations {
            let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
            let key = mutation.key().to_key();
            for update in mutation.tables() {
                let table = update.map_err(storage_error)?.table();
                let index = self.members.binary_search_by(|member| {
                    (member.partition().table, &member.partition().key).cmp(&(table, &key))
                });
                let Some(index) = index.ok().filter(|index| writes[*index].is_empty()) else {
                    return Err(Error::server("a transaction writes an undeclared partition"));
                };
                let part = mutation.without_tables(|other| other != table);
                writes[index] = part.map_err(storage_error)?.unwrap_or_default().into();
                check_mutation(&writes[index], self.members[index].partition())
                    .map_err(storage_error)?;
                overhead += LENGTH_BYTES + key.key.len();
            }
        }
        let records = records(&writes);
        let bytes: usize = records.iter().map(|record| record.len()).sum();
        let bytes_max = self.paxos.coordinator.write_bytes_max().saturating_sub(overhead);
        if bytes > bytes_max {
            return Err(Error::invalid(format!(
                "The transaction writes {bytes} bytes, the maximum is {bytes_max}: split it. The \
                 limit is half of commit_log.segment_size"
            )));
        }
        self.paxos.coordinator.check_capture_size(state, &records, overhead)?;
        let mut keyspaces = Vec::new();
        for (member, mutation) in self.members.iter().zip(&writes) {
            if mutation.is_empty() {
                continue;
            }
            let Participant { proposer, .. } = member;
            let replicas =
                self.paxos.coordinator.check_replicas(state, &[mutation], self.params.consistency);
            replicas.map_err(|error| proposer.name_keyspace(error))?;
            if !keyspaces.contains(&proposer.partition.keyspace) {
                keyspaces.push(proposer.partition.keyspace);
            }
        }
        self.check_replication(state, &keyspaces)?;
        Ok(writes)
    }

    /// Rejects writes to keyspaces that can lose their quorums independently. An unfinished
    /// transaction blocks all its written partitions until each has a quorum, so the least
    /// replicated keyspace would make the others unavailable.
    fn check_replication(&self, state: &Arc<ClusterState>, keyspaces: &[KeyspaceId]) -> Result<()> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::LockAcrossReplicationFactors.is_active() {
            return Ok(());
        }
        let locator = &self.paxos.coordinator.locator;
        let describe = |id: KeyspaceId| {
            let keyspace = state.schema.keyspace_by_id(id);
            keyspace.map_or("", |keyspace| keyspace.name.as_str())
        };
        for (index, first) in keyspaces.iter().enumerate() {
            for second in &keyspaces[index + 1..] {
                let placement = locator.placement(state, *first)?;
                if placement.is_replicated_like(&*locator.placement(state, *second)?) {
                    continue;
                }
                return Err(Error::invalid(format!(
                    "The keyspaces {} and {} differ in their replication, so one transaction \
                     cannot write both, and nothing was written. Give them the same replication \
                     with ALTER KEYSPACE, or write them in separate statements. A batch that \
                     writes a transactional table is a transaction",
                    describe(*first),
                    describe(*second)
                )));
            }
        }
        Ok(())
    }

    /// Returns the participant that gets the decision, or `None` if nothing is written.
    fn choose_primary(&self, state: &ClusterState, writes: &Writes) -> Result<Option<usize>> {
        let written: Vec<usize> = (0..writes.len()).filter(|i| !writes[*i].is_empty()).collect();
        if written.len() <= 1 {
            return Ok(written.first().copied());
        }
        // Other tables can be dropped without committing their decisions first.
        for index in written {
            let table = state.transaction_state(self.members[index].partition().table);
            if table.is_some_and(|table| self.guard.may_decide_in(table)) {
                return Ok(Some(index));
            }
        }
        // Drivers retry this error on the next node.
        let message = "a table of the batch is being dropped or has just had its \
                       transactional_mode turned off, and nothing was written: retry";
        Err(Error::new(ErrorKind::Bootstrapping, message))
    }

    /// Returns a participant with data that would shadow its write, and that data's timestamp.
    /// Without `promises`, it reads only this node.
    async fn find_shadowed(
        &self,
        writes: &Writes,
        timestamp: i64,
        rows: &mut SelectedRows,
        promises: Option<&[Promise]>,
    ) -> Result<Option<(usize, i64)>> {
        let mut reads = Vec::new();
        for (index, (member, mutation)) in self.members.iter().zip(writes).enumerate() {
            if let Some(promises) = promises
                && promises[index].electorate.has_only_paxos_values(member.partition().table)
            {
                continue;
            }
            if !mutation.is_empty()
                && let Some(command) =
                    self.selection.overwritten(mutation, self.params.now_seconds)?
            {
                reads.push(Box::pin(async move {
                    let collector = PartitionRows::for_overwritten(timestamp);
                    if promises.is_none() {
                        let read = Read::local(member.partition().keyspace, command);
                        return member.proposer.collect(read, collector).await;
                    }
                    member.proposer.read_quorum(command, collector).await
                }));
            }
        }
        for chunk in reads.chunks_mut(CONCURRENT_ROUNDS_MAX) {
            for result in join_all(chunk).await {
                rows.merge(result?, None);
            }
        }
        for (index, mutation) in writes.iter().enumerate() {
            if !mutation.is_empty()
                && let Some(conflict) = rows.shadowing_timestamp(mutation, timestamp)?
            {
                return Ok(Some((index, conflict)));
            }
        }
        Ok(None)
    }

    /// Ends an attempt that writes nothing. Its reads are valid if no partition has been preempted.
    async fn validate(&self, promises: &[Promise], ballot: Ballot) -> Step<()> {
        let mut rounds = Vec::with_capacity(promises.len());
        for (member, promise) in self.members.iter().zip(promises) {
            let is_conclusive = promise.is_conclusive && promises.len() == 1;
            let Promise { electorate, history, .. } = promise;
            let history = history.clone();
            rounds.push(member.proposer.conclude(electorate, Some(ballot), history, is_conclusive));
        }
        run_step(rounds).await?;
        Ok(())
    }

    /// Returns the value of each participant: the decision, a lock, or an empty proposal.
    fn proposals(
        &self,
        state: &ClusterState,
        promises: &[Promise],
        ballot: Ballot,
        primary: usize,
        writes: &Writes,
    ) -> Vec<Proposal> {
        let mut proposals = Vec::with_capacity(writes.len());
        let mut secondaries = Vec::new();
        for (index, (promise, mutation)) in promises.iter().zip(writes).enumerate() {
            let mut role = Role::Single;
            if index != primary && !mutation.is_empty() {
                role = Role::Lock { primary: self.members[primary].partition().clone() };
                secondaries.push(mutation.clone());
            }
            proposals.push(Proposal {
                origin: ballot,
                write_epoch: state.epoch,
                history: promise.history.clone(),
                mutation: mutation.clone(),
                role,
            });
        }
        if !secondaries.is_empty() {
            proposals[primary].role = Role::Decision { secondaries };
        }
        proposals
    }

    /// Runs steps 2 to 5. Returns the commit log position that the response must wait for.
    async fn decide_and_commit(
        &mut self,
        promises: &[Promise],
        proposals: &[Proposal],
        primary: usize,
    ) -> Step<LogPosition> {
        let decision = &proposals[primary];
        let ballot = decision.origin;
        // There is a next attempt only if these locks are dead.
        for member in &mut self.members {
            member.proposer.record_resolved_lock(ballot);
        }
        let members = &self.members;
        let propose = |index: usize| {
            let electorate = &promises[index].electorate;
            members[index].proposer.propose(electorate, ballot, proposals[index].clone())
        };
        let mut locks = Vec::with_capacity(members.len());
        for index in 0..members.len() {
            locks.push(async move {
                #[cfg(feature = "fault-injection")]
                if members[index].is_skipped && proposals[index].mutation.is_empty() {
                    return Ok(());
                }
                if index == primary {
                    return Ok(());
                }
                propose(index).await
            });
        }
        run_step(locks).await?;

        self.may_be_applied = true;
        if let Err(interruption) = propose(primary).await {
            return Box::pin(self.settle(decision, primary, interruption)).await;
        }
        self.commit(proposals, primary).await.map_err(failed)
    }

    /// Finds out whether a decision whose proposal was interrupted takes effect. If it does, the
    /// transaction is committed on return.
    async fn settle(
        &mut self,
        decision: &Proposal,
        primary: usize,
        interruption: Interruption,
    ) -> Step<LogPosition> {
        let proposer = &mut self.members[primary].proposer;
        match interruption {
            // Learn the outcome without a backoff, while the history still covers it.
            Interruption::Round(RoundError::Preempted(ballot)) => {
                proposer.record_preemption(ballot)
            }
            interruption => proposer.recover(interruption).await.map_err(failed)?,
        }
        let ballot = decision.origin;
        let lock =
            Lock { ballot, primary: proposer.partition.clone(), epoch: decision.write_epoch };
        match proposer.resolve(&lock).await.map_err(failed)? {
            Some(false) => {
                self.may_be_applied = false;
                Err(vec![(primary, Interruption::Restart)])
            }
            Some(true) if self.params.consistency == Consistency::Quorum => {
                let client_timestamp = self.params.client_timestamp;
                self.paxos.wait_for_response_time(ballot.0, client_timestamp).await;
                Ok(LogPosition::START)
            }
            Some(true) => self.commit_again(decision).await.map_err(failed),
            None => Err(failed(Error::server("later transactions have replaced the Paxos state"))),
        }
    }

    /// Brings a transaction that has been recovered at QUORUM to the requested level.
    async fn commit_again(&self, decision: &Proposal) -> Result<LogPosition> {
        let mut mutations = vec![&decision.mutation];
        if let Role::Decision { secondaries } = &decision.role {
            mutations.extend(secondaries);
        }
        self.commit_all(decision, &mutations).await
    }

    async fn commit_all(&self, decision: &Proposal, mutations: &[&Bytes]) -> Result<LogPosition> {
        let mut newest = LogPosition::START;
        for chunk in mutations.chunks(CONCURRENT_ROUNDS_MAX) {
            let mut commits = Vec::with_capacity(chunk.len());
            for mutation in chunk {
                let consistency = self.params.consistency;
                commits.push(self.first().commit(decision.origin, decision, mutation, consistency));
            }
            for position in join_all(commits).await {
                newest = newest.max(position?);
            }
        }
        Ok(newest)
    }

    /// Commits a chosen decision. The primary comes last: once it is committed, a successor may
    /// replace the only record of the outcome.
    async fn commit(&mut self, proposals: &[Proposal], primary: usize) -> Result<LogPosition> {
        let decision = &proposals[primary];
        #[cfg(feature = "fault-injection")]
        if InjectedFault::PrimaryCommittedFirst.is_active() {
            self.commit_all(decision, &[&decision.mutation]).await?;
        }
        if let Role::Decision { secondaries } = &decision.role {
            let secondaries: Vec<&Bytes> = secondaries.iter().collect();
            let position = self.commit_all(decision, &secondaries).await?;
            self.paxos.coordinator.replica.wait_until_durable(position).await?;
        }
        for (index, member) in self.members.iter_mut().enumerate() {
            if index != primary {
                member.proposer.turn.end();
            }
        }
        self.members[primary].proposer.finish(decision.origin, decision, self.params).await
    }

    /// Prepares the next attempt, or returns the error that ends the transaction.
    async fn recover(&mut self, interruptions: Interruptions) -> Result<()> {
        let mut proposers: Vec<_> =
            self.members.iter_mut().map(|member| &mut member.proposer).collect();
        Proposer::recover_all(&mut proposers, interruptions).await
    }

    /// Runs the transaction under this node's partition locks, and writes it as one commit log
    /// record. Returns `None` if a partition needs Paxos.
    async fn run_locally<U: Update>(&mut self, update: &mut U) -> Result<Option<Completion<U>>> {
        let paxos = self.paxos.clone();
        let coordinator = &paxos.coordinator;
        let context = self.first().context.clone();
        let partitions: Vec<Partition> =
            self.members.iter().map(|member| member.partition().clone()).collect();
        let keys = self.lock_keys();
        let mut earliest = paxos.earliest_timestamp(self.params.client_timestamp);
        let mut conflict_wait = Duration::ZERO;
        loop {
            context.trace_event(|| "Acquiring partition locks for the transaction".to_owned());
            let timeout = self.first().time_remaining();
            let locks = coordinator.runtime.timeout(timeout, coordinator.locks.lock(&keys)).await;
            let locks = locks.ok_or_else(|| self.first().contention_timeout())?;
            if !partitions.iter().all(|partition| paxos.can_skip_paxos(partition)) {
                return Ok(None);
            }
            let state = coordinator.metadata.state();
            self.check_tables(&state)?;
            let mut rows = self.read_locally(earliest).await?;
            // Plain writes take no locks, and resume as soon as the mode is off.
            self.check_tables(&coordinator.metadata.state())?;
            let mut timestamp = earliest;
            if self.access != TransactionAccess::ReadOnly {
                timestamp = paxos.sole_replica_timestamp(&partitions, earliest)?;
            }
            let (mutations, output) = update.apply(&rows, timestamp)?;
            let writes = self.assign_writes(&state, &mutations)?;
            let records = records(&writes);
            if records.is_empty() {
                let write = WriteStart::Local(rows.newest_position());
                return Ok(Some(Completion { rows, output, write }));
            }
            let shadowed = self.find_shadowed(&writes, timestamp, &mut rows, None).await?;
            let Some((index, conflict)) = shadowed else {
                let options =
                    WriteOptions::new(self.params.consistency, WriteType::Cas, records.len());
                let write = coordinator.write_locked(
                    &context,
                    &records,
                    state.epoch,
                    options,
                    Some(locks),
                )?;
                let write = paxos.delay_response(write, timestamp, self.params.client_timestamp);
                return Ok(Some(Completion { rows, output, write }));
            };
            drop(locks);
            let table = partitions[index].table;
            let delay = paxos.conflict_delay(&context, table, conflict, conflict_wait)?;
            coordinator.runtime.sleep(delay).await;
            conflict_wait += delay;
            earliest = conflict.saturating_add(1).min(coordinator.clock.wall_micros());
        }
    }

    async fn read_locally(&self, earliest: i64) -> Result<SelectedRows> {
        let mut rows = SelectedRows::default();
        let meter = self.new_meter();
        for member in &self.members {
            for (index, read) in member.reads.iter().enumerate() {
                member.check_deadline(index)?;
                let local = Read::local(read.partition.keyspace, read.command.clone());
                let collector = read.collector(earliest, member.keeps_rows);
                let mut result = member.proposer.collect(local, collector).await?;
                result.move_memory_to(&meter)?;
                rows.merge(result, read.query);
            }
        }
        rows.retain_memory(&meter);
        Ok(rows)
    }
}

/// Checks that the table was neither truncated nor changed its mode between the start of an
/// attempt, at `state`, and the planning of its rounds. Acceptors check the rest.
fn check_fence(state: &ClusterState, member: &Participant, promise: &Promise) -> Step<()> {
    let table = member.partition().table;
    let planned = &promise.electorate.state;
    if planned.transaction_fence(table).max(planned.truncated_at(table)) > state.epoch {
        return Err(vec![(0, Interruption::Restart)]);
    }
    Ok(())
}

fn records(writes: &Writes) -> Vec<&[u8]> {
    writes.iter().filter(|mutation| !mutation.is_empty()).map(|mutation| &**mutation).collect()
}
