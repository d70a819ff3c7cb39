//! The request of a transaction, and the choice of the way in which it runs.

use std::sync::Arc;

use cql_lite::wire::{Consistency, ErrorKind};
use futures_util::future::Either;
use helenus_coordinator::{ReadSelection, Update, UpdateOutcome, UpdateParams};
use helenus_platform::runtime::BoxFuture;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;

use super::{Failure, Transaction, TransactionResult, no_partition};
use crate::Paxos;
use crate::any_update::AnyUpdate;
use crate::group::Reply;
use crate::proposer::{Proposer, TransactionKind};
use crate::sole_replica::SoleReplicaUpdate;

/// The kind of statement that a transaction executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionAccess {
    /// A transaction whose update never returns a mutation. All its tables must be enabled.
    ReadOnly,
    /// Any other `BEGIN TRANSACTION`. All its tables must be enabled.
    ReadWrite,
    /// An ordinary write of several partitions, at least one of them in a transactional table.
    Batch,
    /// A conditional update of one partition of any table, at this serial level. Only
    /// [`Paxos::cas`] starts one.
    Conditional(Consistency),
}

impl TransactionAccess {
    #[inline]
    pub(crate) fn is_conditional(self) -> bool {
        matches!(self, TransactionAccess::Conditional(_))
    }

    #[inline]
    pub(crate) fn serial_consistency(self) -> Consistency {
        match self {
            TransactionAccess::Conditional(consistency) => consistency,
            _ => Consistency::Serial,
        }
    }

    /// Returns whether all tables of the statement must have transactions enabled.
    #[inline]
    pub(crate) fn needs_enabled_tables(self) -> bool {
        matches!(self, TransactionAccess::ReadOnly | TransactionAccess::ReadWrite)
    }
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

impl Paxos {
    /// Reads and writes any partitions as one strictly serializable transaction, at SERIAL.
    ///
    /// # Errors
    ///
    /// Returns InvalidRequest, before anything is locked, for more than
    /// [`TRANSACTION_PARTITIONS_MAX`](crate::message::TRANSACTION_PARTITIONS_MAX)
    /// partitions, for mutations that together exceed
    /// `Coordinator::write_bytes_max`, for rows that together exceed the memory of a request, for
    /// writes to keyspaces with different replication, and for a table whose transactions are not
    /// enabled.
    /// After a write timeout, a write failure or `CAS_WRITE_UNKNOWN`, the whole transaction may still
    /// take effect. After any other error, nothing was written.
    pub async fn transact<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        request: TransactionRequest<U>,
    ) -> Result<UpdateOutcome<U>> {
        Ok(AnyUpdate::downcast(self.transact_any(context, AnyUpdate::erase(request)).await?))
    }

    /// Boxed, so that the rounds are compiled once, and in this crate.
    fn transact_any<'a>(
        self: &'a Arc<Self>,
        context: &'a RequestContext,
        request: TransactionRequest<AnyUpdate>,
    ) -> BoxFuture<'a, Result<UpdateOutcome<AnyUpdate>>> {
        Box::pin(async move {
            let access = request.access;
            let started_at = self.clock.monotonic();
            let result = if self.should_group(context, &request) {
                Box::pin(self.transact_in_group(context, request)).await
            } else {
                self.transact_alone(context, request).await
            };

            let metrics = &self.metrics.transactions;
            let is_read_only = access == TransactionAccess::ReadOnly;
            let latency = if is_read_only { &metrics.read_latency } else { &metrics.write_latency };
            latency.record(self.clock.monotonic().saturating_sub(started_at));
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
        })
    }

    async fn transact_in_group(
        self: &Arc<Self>,
        context: &RequestContext,
        request: TransactionRequest<AnyUpdate>,
    ) -> TransactionResult<UpdateOutcome<AnyUpdate>> {
        let first = request.selection.first().ok_or_else(no_partition)?;
        let kind = TransactionKind::Write;
        let proposer = Proposer::new(self, context, first, Consistency::Serial, kind);
        match self.run_in_group(&proposer, request).await {
            Reply::Completed(update, completion) => Ok(completion.into_outcome(update)?),
            Reply::Failed(failure) => Err(failure),
            Reply::RunAlone(request, _) => self.transact_alone(&proposer.context, request).await,
        }
    }

    async fn transact_alone(
        self: &Arc<Self>,
        context: &RequestContext,
        mut request: TransactionRequest<AnyUpdate>,
    ) -> TransactionResult<UpdateOutcome<AnyUpdate>> {
        let mut transaction = Transaction::start(self, context, &mut request).await?;
        let members = &transaction.members;
        if members.iter().all(|member| self.is_only_voter(member.partition())) {
            let partitions = members.iter().map(|member| member.partition().clone()).collect();
            let proposer = transaction.first();
            let context = &proposer.context;
            let update = Box::new(SoleReplicaUpdate::new(self, context, request, partitions));
            match Box::pin(update.complete(self, context, Some(proposer), &mut ())).await? {
                Either::Left(outcome) => {
                    return Ok(UpdateOutcome { write: Ok(outcome.write?), ..outcome });
                }
                Either::Right(unwritten) => request = unwritten,
            }
        }
        let completion = Box::pin(transaction.run(&mut request)).await?;
        Ok(completion.into_outcome(request.update)?)
    }
}
