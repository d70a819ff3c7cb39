//! The rounds of a request on one partition: runs them, completes those of earlier proposers and
//! prepares the next attempt after contention.

mod completion;
mod contention;
mod errors;
mod reading;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use helenus_cluster::placement::NodeIndexes;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{Partition, Update, WriteMode, WriteOptions};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::WriteSpace;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::Downtime;
use helenus_storage::model::{LogPosition, Slice};
use helenus_storage::replica::ReplicaCommand;

pub(super) use self::errors::name_keyspace;
use crate::Paxos;
use crate::electorate::{Electorate, RECENT_BALLOT_MICROS, Reports, RoundError, write_quorum};
use crate::message::{History, Phase, Priority, Proposal, Role};
use crate::recovery::Lock;

/// Maximum number of a transaction's partitions whose rounds run at a time.
pub(super) const CONCURRENT_ROUNDS_MAX: usize = 64;
const ROUND_TIME_MIN: Duration = Duration::from_micros(250);
/// A reservation covers a rejected prepare, a prepare and a proposal.
const RESERVATION_ROUNDS: u32 = 4;
const RESERVATION_MIN: Duration = Duration::from_millis(10);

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
