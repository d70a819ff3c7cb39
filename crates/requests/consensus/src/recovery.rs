//! Recovery of transactions: any proposer that meets a lock or a decision can finish the
//! transaction, or make sure that it never takes effect. docs/decisions/0019-transactions.md gives
//! the argument.

use std::sync::Arc;

use futures_util::future::try_join_all;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::Partition;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::storage_error;
use helenus_request::error::Result;

use crate::electorate::RoundError;
use crate::message::{Phase, Proposal, Role};
use crate::proposer::{Attempt, CONCURRENT_ROUNDS_MAX, Interruption, Proposer};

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
                            blocked.record_resolved_lock(ballot);
                        }
                    }
                    Err(Interruption::Locked(next)) => {
                        debug_assert!(next.ballot > lock.ballot, "a chain of locks has no cycle");
                        let resolver = self.resolver(&next);
                        chain.push((*next, resolver));
                    }
                    Err(interruption) => resolver.recover(interruption).await?,
                }
            }
            Ok(outcome)
        })
    }

    async fn try_resolve(&mut self, lock: &Lock) -> Attempt<Option<bool>> {
        debug_assert_eq!(self.partition, lock.primary, "the primary decides a transaction");
        self.context
            .trace_event(|| format!("Resolving the transaction of ballot {}", lock.ballot.0));
        // A table is dropped only once its decisions are committed.
        if self.state_since(lock.epoch)?.schema.table_by_id(self.partition.table).is_none() {
            return Ok(None);
        }
        let prepared = self.prepare(None).await?;
        debug_assert!(
            prepared.ballot >= Some(lock.ballot),
            "the promise preempts the lock's owner"
        );
        let outcome = prepared.history.contains(lock.ballot);
        // A promise is not enough: a later proposer could still find the decision on a minority.
        let is_final = prepared.is_quiescent || outcome == Some(true);
        self.conclude(&prepared, is_final).await?;
        Ok(outcome)
    }

    /// Returns a cluster state of at least `epoch`, so that a table which it lacks was dropped.
    fn state_since(&self, epoch: u64) -> Attempt<Arc<ClusterState>> {
        let state = self.paxos.metadata.state();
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
        let proposer = self.for_partition(partition);
        // Each range has its own repairs. One that has passed the lock has committed it, and its
        // replicas may since have purged the tombstones that shadow the mutation.
        if proposer.recorded_bound(&state) >= decision.origin {
            return Ok(());
        }
        let quorum = proposer.run_round(&proposer.electorate()?, Phase::Probe(None)).await?;
        if quorum.reports.iter().any(|(_, report)| report.repaired >= decision.origin) {
            return Ok(());
        }
        proposer.commit_earlier(decision.origin, decision, mutation).await
    }
}
