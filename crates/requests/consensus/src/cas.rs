//! Conditional updates: transactions with one partition, on any table.

use std::sync::Arc;

use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::Either;
use helenus_coordinator::read::RequestMonitor;
use helenus_coordinator::{
    ReadSelection, Update, UpdateOutcome, UpdateParams, UpdateStart, WriteGuard,
};
use helenus_platform::runtime::BoxFuture;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::Budget;
use smallvec::SmallVec;

use crate::Paxos;
use crate::any_update::AnyUpdate;
use crate::group::Reply;
use crate::proposer::Proposer;
use crate::sole_replica::SoleReplicaUpdate;
use crate::transaction::{
    Completion, Transaction, TransactionAccess, TransactionRequest, TransactionResult, no_partition,
};

/// A conditional update that needs Paxos rounds, its lock, disk I/O or more work budget.
pub struct PendingCas<U: Update> {
    work: Either<Box<SoleReplicaUpdate<U>>, TransactionRequest<U>>,
    _guard: WriteGuard,
}

impl Paxos {
    /// Like [`helenus_coordinator::Coordinator::update`], but linearizable at
    /// `serial_consistency`. `selection` must cover one partition, and `params.consistency`
    /// applies to the commit.
    ///
    /// # Errors
    ///
    /// After Unavailable or InvalidRequest, nothing was written. After a write timeout, a write
    /// failure or `CAS_WRITE_UNKNOWN`, the update may still take effect.
    pub fn cas<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        selection: ReadSelection,
        update: U,
        params: UpdateParams,
        serial_consistency: Consistency,
        budget: &mut Budget,
    ) -> Result<UpdateStart<UpdateOutcome<U>, PendingCas<U>>> {
        let coordinator = &self.coordinator;
        let params = UpdateParams { write_type: WriteType::Cas, ..params };
        let Some(partition) = selection.first() else {
            // There is nothing to order, to lock or to read.
            return match coordinator.update(context, selection, update, params, budget)? {
                UpdateStart::Ready(outcome) => Ok(UpdateStart::Ready(outcome)),
                UpdateStart::Deferred(_) => Err(Error::server("an empty update was deferred")),
            };
        };
        let access = TransactionAccess::Conditional(serial_consistency);
        let request = TransactionRequest { update, selection, params, access };
        let work = if self.is_only_voter(&partition) {
            let partitions = SmallVec::from([partition]);
            let mut update = SoleReplicaUpdate::new(self, context, request, partitions);
            if update.run_inline(self, context, budget)? {
                return update.into_outcome().map(UpdateStart::Ready);
            }
            Either::Left(Box::new(update))
        } else {
            Either::Right(request)
        };
        let guard = coordinator.begin_write();
        Ok(UpdateStart::Deferred(Box::new(PendingCas { work, _guard: guard })))
    }

    /// Runs a conditional update with other replicas. Boxed, so that the rounds are compiled once.
    fn cas_in_rounds<'a>(
        self: &'a Arc<Self>,
        context: &'a RequestContext,
        mut request: TransactionRequest<AnyUpdate>,
    ) -> BoxFuture<'a, Result<UpdateOutcome<AnyUpdate>>> {
        Box::pin(async move {
            let partition = request.selection.first().ok_or_else(no_partition)?;
            let mut transaction =
                Transaction::conditional(self, context, partition, request.access);
            let Some(turn) = self.queue.try_lock([transaction.first().partition.lock_key()]) else {
                return Box::pin(self.cas_after_others(context, transaction, request)).await;
            };
            transaction.start_turn(turn);
            transaction.wait_for_leases().await;
            let result = transaction.run(&mut request).await;
            finish(transaction.first(), request.update, result)
        })
    }

    /// Runs a conditional update whose partition is in use on this node.
    async fn cas_after_others<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        mut transaction: Transaction,
        request: TransactionRequest<U>,
    ) -> Result<UpdateOutcome<U>> {
        let proposer = transaction.first();
        let (mut request, _group_turn) = if self.can_group(context, &request.selection) {
            match self.run_in_group(proposer, request).await {
                Reply::Completed(update, completion) => {
                    return finish(proposer, update, Ok(completion));
                }
                Reply::Failed(failure) => return Err(record_error(proposer, failure.error)),
                Reply::RunAlone(request, turn) => (request, Some(turn)),
            }
        } else {
            // Later updates must not overtake this one.
            self.open_groups.end_admission(proposer.partition.lock_key());
            let turn = proposer.wait_for_turn().await;
            let turn = turn.map_err(|error| record_error(proposer, error))?;
            transaction.start_turn(turn);
            transaction.wait_for_leases().await;
            (request, None)
        };
        let result = Box::pin(transaction.run(&mut request)).await;
        finish(transaction.first(), request.update, result)
    }
}

impl<U: Update> PendingCas<U> {
    /// Returns whether the update was deferred because it exhausted its work budget.
    pub fn has_exhausted_budget(&self) -> bool {
        matches!(&self.work, Either::Left(update) if update.has_exhausted_budget())
    }

    /// Completes the update. Dropping the future releases its lock.
    ///
    /// # Errors
    ///
    /// See [`Paxos::cas`].
    pub async fn complete(
        self: Box<Self>,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        monitor: &mut impl RequestMonitor,
    ) -> Result<UpdateOutcome<U>> {
        let request = match self.work {
            Either::Right(request) => request,
            Either::Left(update) => {
                match Box::pin(update.complete(paxos, context, None, monitor)).await? {
                    Either::Left(outcome) => return Ok(outcome),
                    Either::Right(request) => request,
                }
            }
        };
        Ok(AnyUpdate::downcast(paxos.cas_in_rounds(context, AnyUpdate::erase(request)).await?))
    }
}

/// Counts a conditional update in the metrics, and returns its outcome.
#[inline]
fn finish<U: Update>(
    proposer: &Proposer,
    update: U,
    result: TransactionResult<Completion<U::Output>>,
) -> Result<UpdateOutcome<U>> {
    let completion = result.map_err(|failure| record_error(proposer, failure.error))?;
    proposer.record_write(completion.commit.as_ref().map(|_| completion.is_applied));
    completion.into_outcome(update)
}

#[cold]
fn record_error(proposer: &Proposer, error: Error) -> Error {
    proposer.record_write(Err(&error));
    error
}
