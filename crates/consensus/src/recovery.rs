//! Recovery of transactions: any proposer that meets a lock or a decision can finish the
//! transaction, or make sure that it never takes effect. docs/decisions/0019-transactions.md gives
//! the argument.

use std::sync::Arc;

use futures_util::future::try_join_all;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{Partition, PartitionGuard};
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::storage_error;
use helenus_request::error::Result;

use crate::electorate::RoundError;
use crate::message::{Phase, Proposal, Role};
use crate::proposer::{Attempt, Interruption, Proposer, ROUND_TIME_MIN};
use crate::transaction::CONCURRENT_ROUNDS_MAX;

/// A proposer waits for one round and then for two: a lock's owner needs two more to commit it.
const LOCK_WAITS_MAX: u32 = 2;

/// Identifies a transaction that has proposed locks.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) ballot: Ballot,
    pub(super) primary: Partition,
    /// A metadata epoch at which the transaction's tables existed.
    pub(super) epoch: u64,
}

impl Proposer {
    /// Checks that `proposal`, a lock whose commit no responder has, will never take effect.
    pub(super) fn check_lock_is_dead(&self, proposal: &Proposal) -> Attempt<()> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::LockPresumedDead.is_active() {
            return Ok(());
        }
        if let Role::Lock { primary } = &proposal.role
            && proposal.origin > self.resolved_locks
        {
            let primary = primary.clone();
            let lock = Lock { ballot: proposal.origin, primary, epoch: proposal.write_epoch };
            return Err(Interruption::Locked(Box::new(lock)));
        }
        Ok(())
    }

    /// Gives the owner of `lock` time to commit it or, after a few such waits, resolves it. Only a
    /// round that starts afterwards can tell whether the lock is dead.
    pub(super) async fn pass_lock(&mut self, lock: &Lock) -> Result<()> {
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

    /// Commits the whole transaction of `lock`, or makes sure that its decision is never chosen.
    /// Returns whether it took effect, or `None` if its primary no longer tells.
    ///
    /// The primary may itself be locked, by a transaction with a higher ballot, which is then
    /// resolved first. The ballots increase, so the chain has no cycle.
    pub(super) fn resolve<'a>(&'a self, lock: &'a Lock) -> BoxFuture<'a, Result<Option<bool>>> {
        Box::pin(async move {
            let mut chain = vec![(lock.clone(), self.resolver(lock))];
            let mut outcome = None;
            while let Some((lock, resolver)) = chain.last_mut() {
                match resolver.try_resolve(lock).await {
                    Ok(result) => {
                        outcome = result;
                        let ballot = lock.ballot;
                        chain.pop();
                        if let Some((_, blocked)) = chain.last_mut() {
                            blocked.resolved_locks = ballot;
                        }
                    }
                    Err(Interruption::Locked(next)) => {
                        let resolver = self.resolver(&next);
                        chain.push((*next, resolver));
                    }
                    Err(interruption) => resolver.recover(interruption).await?,
                }
            }
            Ok(outcome)
        })
    }

    fn resolver(&self, lock: &Lock) -> Proposer {
        let mut resolver = self.for_partition(lock.primary.clone());
        resolver.has_new_value = false;
        resolver.highest = lock.ballot;
        // The lock's owner got past every earlier lock on the primary.
        resolver.resolved_locks = lock.ballot;
        // The holder of the turn may be waiting for this request.
        resolver.turn = Some(PartitionGuard::default());
        resolver
    }

    async fn try_resolve(&mut self, lock: &Lock) -> Attempt<Option<bool>> {
        self.context
            .trace_event(|| format!("Resolving the transaction of ballot {}", lock.ballot.0));
        // A table is dropped only once its decisions are committed.
        if self.state_since(lock.epoch)?.schema.table_by_id(self.partition.table).is_none() {
            return Ok(None);
        }
        let prepared = self.prepare(None, false).await?;
        let outcome = prepared.history.contains(lock.ballot);
        // A promise is not enough: a later proposer could still find the decision on a minority.
        let is_final = prepared.is_quiescent || outcome == Some(true);
        self.conclude(&prepared.electorate, prepared.ballot, prepared.history, is_final).await?;
        Ok(outcome)
    }

    /// Returns a cluster state of at least `epoch`, so that a table which it lacks was dropped.
    fn state_since(&self, epoch: u64) -> Attempt<Arc<ClusterState>> {
        let state = self.paxos.coordinator.metadata.state();
        if state.epoch < epoch {
            return Err(RoundError::StaleMetadata(state.epoch).into());
        }
        Ok(state)
    }

    /// Makes the secondaries of a chosen `decision` durable on a quorum.
    pub(super) async fn recover_secondaries(&self, decision: &Proposal) -> Attempt<()> {
        let Role::Decision { secondaries } = &decision.role else { return Ok(()) };
        self.context
            .trace_event(|| format!("Committing the transaction of ballot {}", decision.origin.0));
        for chunk in secondaries.chunks(CONCURRENT_ROUNDS_MAX) {
            let commits = chunk.iter().map(|mutation| self.recover_secondary(decision, mutation));
            try_join_all(commits).await?;
        }
        self.paxos.metrics.transactions.recoveries.increment();
        Ok(())
    }

    async fn recover_secondary(&self, decision: &Proposal, mutation: &[u8]) -> Attempt<()> {
        let partition = Partition::written_by(mutation).map_err(storage_error)?;
        let state = self.state_since(decision.write_epoch)?;
        let is_dropped = state.schema.table_by_id(partition.table).is_none();
        if is_dropped || state.truncated_at(partition.table) > decision.write_epoch {
            return Ok(());
        }
        // Each keyspace has its own repairs. One that has passed the lock has committed it, and its
        // replicas may since have purged the tombstones that shadow the mutation.
        if Ballot(state.paxos_repaired(partition.keyspace)) >= decision.origin {
            return Ok(());
        }
        let proposer = self.for_partition(partition);
        let quorum = proposer.run_round(&proposer.electorate()?, Phase::Probe(None)).await?;
        if quorum.reports.iter().any(|(_, report)| report.repaired >= decision.origin) {
            return Ok(());
        }
        proposer.commit_earlier(decision.origin, decision, mutation).await
    }
}
