//! Prepares the next attempt after an interruption: waits for a turn, backs off, or passes a timestamp.

use std::time::Duration;

use cql_lite::wire::{ErrorKind, failure_reason};
use helenus_coordinator::{CATCH_UP_TIMEOUT, PartitionGuard};
use helenus_replica::paxos_table::Ballot;
use helenus_request::error::{Error, Result};

use super::{Interruption, Proposer, ROUND_TIME_MIN};
use crate::Paxos;
use crate::electorate::RoundError;
use crate::message::HISTORY_LEN_MAX;
use crate::recovery::Lock;

/// The first backoff lasts up to this many rounds, enough for the winner to complete. The limit
/// doubles with each further one.
const BACKOFF_ROUNDS_MIN: u32 = 8;
/// Few enough that a [`History`](crate::message::History) still covers the values that are chosen meanwhile.
const BACKOFF_ROUNDS_MAX: u32 = HISTORY_LEN_MAX as u32 / 2;
/// One retry obtains the reservation, and the next one uses it.
const IMMEDIATE_RETRIES_MAX: u32 = 2;
/// The longest backoff is this fraction of the request's timeout.
const BACKOFFS_PER_TIMEOUT: u32 = 8;
/// Maximum distance by which a ballot is put ahead of the clock to outrun concurrent plain writes.
const BALLOT_LEAD_MAX_MICROS: i64 = 10_000;

impl Proposer {
    /// Returns whether other coordinators had recently used the partition when the request started.
    #[inline]
    pub(crate) fn is_contended(&self) -> bool {
        self.paxos.leases.is_contended(self.partition.lock_key(), self.started_at)
    }

    /// Waits for the transactions that this node started earlier on the partition.
    pub(crate) async fn wait_for_turn(&self) -> Result<PartitionGuard> {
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
    pub(crate) async fn recover(&mut self, interruption: Interruption) -> Result<()> {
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

    /// Like [`Self::recover`], for the proposers of one transaction. Each interruption has the
    /// index of its proposer. It waits only once, and resolves each other transaction only once.
    pub(crate) async fn recover_all(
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

    pub(crate) fn record_preemption(&mut self, preempted_by: Ballot) {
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
}
