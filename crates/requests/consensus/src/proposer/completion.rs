//! Completes the rounds that earlier proposers have left unfinished.

use std::sync::Arc;

use cql_lite::wire::{Consistency, ErrorKind};
use helenus_cluster::placement::NodeIndex;
use helenus_coordinator::Partition;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::paxos_table::Ballot;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};

use super::{Attempt, Interruption, Proposer, ROUND_TIME_MIN, TransactionKind};
use crate::Paxos;
use crate::electorate::{Electorate, Reports, write_quorum};
use crate::message::{History, Proposal, Report, Role};
use crate::recovery::Lock;
use crate::store::Scope;

/// A proposer waits for one round and then for two: a lock's owner needs two more to commit it.
const LOCK_WAITS_MAX: u32 = 2;

impl Proposer {
    /// Makes a `mutation` of an earlier proposer's value durable on a quorum.
    pub(crate) async fn commit_earlier(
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

    /// Makes the latest proposal in `reports` durable on a quorum. Returns its ballot if it is known
    /// to be chosen, and the chosen values.
    pub(super) async fn complete_latest(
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

    /// Gives the owner of `lock` time to commit it or, after a few such waits, resolves it. Only a
    /// round that starts afterwards can tell whether the lock is dead.
    pub(super) async fn pass_lock(&mut self, lock: &Lock) -> Result<()> {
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
