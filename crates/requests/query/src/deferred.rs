//! Statements that leave the fast path, and the `async` code that completes them.

use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, ResponseCounts};
use helenus_consensus::PendingCas;
use helenus_coordinator::{CounterUpdate, PendingUpdate, ReplicatedWrite, WriteStart};
use helenus_platform::stripe::LocalArc;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_storage::ReadStatus;
use helenus_storage::model::LogPosition;

use crate::modify::{Modification, TransactionalBatch};
use crate::output::DeferredOutput;
use crate::roles::RoleStatement;
use crate::schema_change::SchemaChange;
use crate::select::SelectExecution;
use crate::services::Services;
use crate::transaction::PendingTransaction;

/// How long after its deadline a read is cancelled. One that waits for replicas has failed by then,
/// with an error that counts their responses.
const CANCELLATION_DELAY: Duration = Duration::from_millis(20);

/// A statement that has been started.
#[derive(Debug)]
#[must_use]
pub enum Execution {
    /// The response has been written.
    Complete {
        /// The commit log position that must be acknowledged before the response is sent. `None`
        /// sends it immediately.
        hold_until: Option<LogPosition>,
    },
    /// The statement must wait. Detach the response and call [`Deferred::complete`].
    Deferred(Deferred),
}

impl Execution {
    pub(crate) const COMPLETE: Execution = Execution::Complete { hold_until: None };

    pub(crate) fn deferred(work: RemainingWork) -> Execution {
        Execution::Deferred(Deferred(work, None))
    }

    /// Completes or defers a write whose success response is already written. `read_position` is
    /// the newest commit log position that its read-before-write observed.
    pub(crate) fn from_write(write: WriteStart, read_position: Option<LogPosition>) -> Execution {
        match write {
            WriteStart::Local(position) => Execution::Complete { hold_until: Some(position) },
            WriteStart::Pending(write) => {
                Execution::deferred(RemainingWork::Write(write, read_position))
            }
        }
    }
}

/// The remainder of a statement that could not complete inline. It borrows nothing from the
/// request.
pub struct Deferred(RemainingWork, Option<Box<TimedRequest>>);

pub(crate) enum RemainingWork {
    Select(Box<SelectExecution>, Poll<ReadStatus>),
    Write(ReplicatedWrite, Option<LogPosition>),
    Update(Box<PendingUpdate<Modification>>),
    Cas(Box<PendingCas<Modification>>),
    TransactionalBatch(Box<TransactionalBatch>),
    Transaction(Box<PendingTransaction>),
    CounterUpdate(Box<PendingUpdate<CounterUpdate>>),
    SchemaChange(Box<SchemaChange>),
    Role(Box<RoleStatement>),
}

impl std::fmt::Debug for Deferred {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Deferred").finish_non_exhaustive()
    }
}

impl Deferred {
    /// Makes the rest of the statement run under its own timeout.
    pub(crate) fn set_timed(&mut self, request: TimedRequest) {
        self.1 = Some(Box::new(request));
    }

    /// Returns whether the statement was deferred because it exhausted its work budget. Such a
    /// statement has not written any data.
    pub fn has_exhausted_budget(&self) -> bool {
        match &self.0 {
            RemainingWork::Select(_, status) => matches!(status, Poll::Ready(ReadStatus::Yield)),
            RemainingWork::Update(update) => update.has_exhausted_budget(),
            RemainingWork::Cas(update) => update.has_exhausted_budget(),
            RemainingWork::CounterUpdate(update) => update.has_exhausted_budget(),
            _ => false,
        }
    }

    /// Returns whether the statement may fail with an error that
    /// [needs a restart](helenus_request::error::Error::needs_restart).
    pub fn may_restart(&self) -> bool {
        matches!(self.0, RemainingWork::Select(..))
    }

    /// Returns the memory that the statement holds, excluding its response.
    pub fn buffered_bytes(&self) -> usize {
        match &self.0 {
            RemainingWork::Select(select, _) => select.buffered_bytes(),
            _ => 0,
        }
    }

    /// Runs the statement to completion and returns the commit log position, if any, that must be
    /// acknowledged before the response is sent.
    ///
    /// Dropping the future cancels the statement, except for mutations that were already submitted.
    ///
    /// # Errors
    ///
    /// Returns the statement's error. The caller must replace the response body with it.
    pub async fn complete(
        self,
        services: &LocalArc<Services>,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        let (coordinator, paxos) = (&services.coordinator, &services.paxos);
        let timed = self.1.as_deref();
        let context = timed.map_or(context, |timed| &timed.context);
        // The rarer statements are boxed to keep this future small for reads and blind writes.
        let (write, read_position) = match self.0 {
            RemainingWork::Select(select, status) => {
                if let Some(timed) = timed {
                    return Box::pin(timed.complete_select(select, status, services, output)).await;
                }
                return select.complete(status, services, context, output).await;
            }
            RemainingWork::Write(write, read_position) => {
                (WriteStart::Pending(write), read_position)
            }
            RemainingWork::Update(update) => {
                let outcome = Box::pin(update.complete(coordinator, context, output)).await?;
                output.response().with_writer(|out| Modification::respond(outcome, context, out))?
            }
            RemainingWork::Cas(update) => {
                let outcome = Box::pin(update.complete(paxos, context, output)).await?;
                output.response().with_writer(|out| Modification::respond(outcome, context, out))?
            }
            RemainingWork::TransactionalBatch(batch) => {
                let outcome = Box::pin(batch.complete(coordinator, paxos, context)).await?;
                output.response().with_writer(|out| Modification::respond(outcome, context, out))?
            }
            RemainingWork::Transaction(transaction) => {
                Box::pin(transaction.complete(paxos, context, output)).await?
            }
            RemainingWork::CounterUpdate(update) => {
                (Box::pin(update.complete(coordinator, context, output)).await?.write?, None)
            }
            RemainingWork::Role(statement) => {
                Box::pin(statement.execute(services, output)).await?;
                return Ok(None);
            }
            RemainingWork::SchemaChange(change) => {
                if change.commit(services, output.response()).await? {
                    output.on_metadata_change();
                }
                return Ok(None);
            }
        };
        Ok(write.outcome().await?.or(read_position))
    }
}

/// Returns the response counts of a request that ends without having heard from a replica.
pub(crate) fn no_responses(consistency: Consistency) -> ResponseCounts {
    ResponseCounts { consistency, received: 0, block_for: 1 }
}

/// A deferred statement's own deadline.
pub(crate) struct TimedRequest {
    /// Replaces the context of the client's request.
    pub(crate) context: RequestContext,
    pub(crate) consistency: Consistency,
    pub(crate) source: &'static str,
}

impl TimedRequest {
    /// Completes a `SELECT` by the deadline. The read's own checks do not cover a whole aggregate, or
    /// a wait for the local disk.
    pub(crate) async fn complete_select(
        &self,
        select: Box<SelectExecution>,
        status: Poll<ReadStatus>,
        services: &LocalArc<Services>,
        output: &mut impl DeferredOutput,
    ) -> Result<Option<LogPosition>> {
        let remaining = self.context.deadline.saturating_sub(services.clock.monotonic());
        let completion = select.complete(status, services, &self.context, output);
        let result = services.runtime.timeout(remaining + CANCELLATION_DELAY, completion).await;
        result.unwrap_or_else(|| {
            let counts = no_responses(self.consistency);
            Err(Error::new(
                ErrorKind::ReadTimeout { counts, data_present: false },
                format!("Operation timed out - the query did not complete within {}", self.source),
            ))
        })
    }
}
