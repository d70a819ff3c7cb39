//! The steps that follow the reads: validating, locking, deciding and committing.

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use futures_util::future::join_all;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{UpdateParams, indeterminate_error};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::invariant;
use helenus_replica::WriteSpace;
use helenus_request::error::{Error, Result};
use helenus_storage::model::LogPosition;

use super::entry::{TransactionAccess, transaction_commit_level};
use super::{Step, Transaction, failed, history_too_short, run_step};
use crate::checks::Writes;
use crate::message::{Proposal, Role};
use crate::proposer::{CONCURRENT_ROUNDS_MAX, Interruption, Prepared};
use crate::recovery::Lock;

impl Transaction {
    /// Returns the participant that gets the decision, or `None` if nothing is written.
    pub(super) fn choose_primary(
        &self,
        state: &ClusterState,
        writes: &Writes,
    ) -> Result<Option<usize>> {
        let written = (0..writes.len()).filter(|index| !writes[*index].is_empty());
        if written.clone().count() <= 1 {
            return Ok(written.min());
        }
        // Other tables can be dropped without committing their decisions first.
        for index in written {
            let table = state.transaction_state(self.members[index].partition().table);
            if table
                .zip(self.guard.as_ref())
                .is_some_and(|(table, guard)| guard.may_decide_in(table))
            {
                return Ok(Some(index));
            }
        }
        // Drivers retry this error on the next node.
        let message = "a table of the batch is being dropped or has just had its \
                       transactional_mode turned off, and nothing was written: retry";
        Err(Error::new(ErrorKind::Bootstrapping, message))
    }

    /// Ends an attempt that writes nothing. Its reads are valid if no partition has been preempted.
    pub(super) async fn validate(&self, promises: &[Prepared]) -> Step<()> {
        if let [only] = promises {
            let result = self.first().conclude(only, only.is_conclusive).await;
            return result.map_err(|interruption| vec![(0, interruption)]);
        }
        let mut rounds = Vec::with_capacity(promises.len());
        for (member, promise) in self.members.iter().zip(promises) {
            rounds.push(member.proposer.conclude(promise, false));
        }
        run_step(rounds).await?;
        Ok(())
    }

    /// Runs step 2: locks the secondaries of `decision`, and validates the other reads.
    pub(super) async fn lock(
        &mut self,
        promises: &[Prepared],
        writes: &Writes,
        decision: &Proposal,
        primary: usize,
    ) -> Step<()> {
        debug_assert!(!decision.mutation.is_empty(), "the primary is a written partition");
        debug_assert_ne!(self.access, TransactionAccess::ReadOnly, "a read locks nothing");
        debug_assert!(
            promises
                .iter()
                .all(|promise| promise.ballot.is_none_or(|ballot| ballot == decision.origin)),
            "all partitions have promised the same ballot"
        );
        let Proposal { origin, write_epoch, .. } = *decision;
        // There is a next attempt only if these locks are dead.
        for member in &mut self.members {
            member.proposer.record_resolved_lock(origin);
        }
        let primary_partition = self.members[primary].partition();
        let mut rounds = Vec::with_capacity(promises.len());
        for (index, (member, promise)) in self.members.iter().zip(promises).enumerate() {
            rounds.push(async move {
                if index == primary {
                    return Ok(());
                }
                if writes[index].is_empty() {
                    return member.proposer.conclude(promise, false).await;
                }
                let lock = Proposal {
                    origin,
                    write_epoch,
                    history: promise.history.clone(),
                    mutation: writes[index].clone(),
                    role: Role::Lock { primary: primary_partition.clone() },
                };
                member.proposer.propose(&promise.electorate, origin, lock).await
            });
        }
        run_step(rounds).await?;
        Ok(())
    }

    /// Finds out whether a decision whose proposal was interrupted takes effect. If it does, the
    /// transaction is committed on return.
    pub(super) async fn settle(
        &mut self,
        decision: &Proposal,
        primary: usize,
        params: UpdateParams,
        interruption: Interruption,
    ) -> Step<LogPosition> {
        debug_assert!(self.may_be_applied, "an error here must leave the outcome open");
        let proposer = &mut self.members[primary].proposer;
        if !matches!(interruption, Interruption::Restart) {
            proposer.recover(interruption).await.map_err(failed)?;
        }
        let ballot = decision.origin;
        let lock =
            Lock { ballot, primary: proposer.partition.clone(), epoch: decision.write_epoch };
        match proposer.resolve(&lock).await.map_err(failed)? {
            Some(false) => {
                self.may_be_applied = false;
                Err(vec![(primary, Interruption::Restart)])
            }
            Some(true) if params.consistency == Consistency::Quorum => {
                proposer.paxos.wait_for_response_time(ballot.0, params.client_timestamp).await;
                Ok(LogPosition::START)
            }
            Some(true) => {
                // It has been recovered at QUORUM, and must reach the requested level.
                let mut mutations = vec![&decision.mutation];
                if let Role::Decision { secondaries } = &decision.role {
                    mutations.extend(secondaries);
                }
                self.commit_all(decision, &mutations, params.consistency).await.map_err(failed)
            }
            None => Err(history_too_short()),
        }
    }

    async fn commit_all(
        &self,
        decision: &Proposal,
        mutations: &[&Bytes],
        consistency: Consistency,
    ) -> Result<LogPosition> {
        let ballot = decision.origin;
        let mut newest = LogPosition::START;
        for chunk in mutations.chunks(CONCURRENT_ROUNDS_MAX) {
            let mut commits = Vec::with_capacity(chunk.len());
            for mutation in chunk {
                commits.push(self.first().commit(
                    WriteSpace::Free,
                    ballot,
                    decision,
                    mutation,
                    consistency,
                ));
            }
            for position in join_all(commits).await {
                newest = newest.max(position?);
            }
        }
        Ok(newest)
    }

    /// Runs steps 4 and 5, and returns the commit log position that the response must wait for.
    /// The primary comes last: once it is committed, a successor may replace the only record of
    /// the outcome.
    pub(super) async fn commit(
        &mut self,
        decision: &Proposal,
        primary: usize,
        params: UpdateParams,
    ) -> Result<LogPosition> {
        let consistency = params.consistency;
        if self.access.is_conditional() {
            debug_assert_eq!(
                decision.role,
                Role::Single,
                "a conditional update has no secondaries"
            );
        } else {
            invariant!(self.may_be_applied, "a transaction commits only after its decision");
            debug_assert_eq!(
                consistency,
                transaction_commit_level(consistency),
                "a transaction commits on at least a quorum"
            );
        }
        #[cfg(feature = "fault-injection")]
        if InjectedFault::PrimaryCommittedFirst.is_active() && !self.access.is_conditional() {
            Box::pin(self.commit_all(decision, &[&decision.mutation], consistency)).await?;
        }
        if let Role::Decision { secondaries } = &decision.role {
            let secondaries: Vec<&Bytes> = secondaries.iter().collect();
            let position = Box::pin(self.commit_all(decision, &secondaries, consistency)).await?;
            self.paxos().replica.wait_until_durable(position).await?;
        }
        for (index, member) in self.members.iter_mut().enumerate() {
            if index != primary {
                member.end_turn();
            }
        }
        let Proposal { origin, mutation, .. } = decision;
        let member = &mut self.members[primary];
        let commit =
            member.proposer.commit(WriteSpace::Free, *origin, decision, mutation, consistency);
        // The next prepare follows the commit on every connection.
        member.end_turn();
        let paxos = &member.proposer.paxos;
        let position = commit.await.map_err(|error| match *error.kind {
            ErrorKind::WriteTimeout { .. } | ErrorKind::WriteFailure { .. } => error,
            _ => {
                let counts = paxos.coordinator.initial_response_counts(&[mutation], consistency);
                indeterminate_error(&error.message, WriteType::Simple, counts)
            }
        })?;
        paxos.wait_for_response_time(origin.0, params.client_timestamp).await;
        Ok(position)
    }
}

/// Returns the role of the primary's value. Without secondaries, it is an ordinary one.
#[inline]
pub(super) fn decision_role(writes: &Writes, primary: usize) -> Role {
    let mut secondaries = Vec::new();
    for (index, mutation) in writes.iter().enumerate() {
        if index != primary && !mutation.is_empty() {
            secondaries.push(mutation.clone());
        }
    }
    if secondaries.is_empty() { Role::Single } else { Role::Decision { secondaries } }
}
