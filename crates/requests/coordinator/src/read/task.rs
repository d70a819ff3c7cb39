//! Completes reads that left the fast path.
//!
//! Storage never blocks: it returns `Yield` when the work budget is exhausted and `NeedsBlocks`
//! when data is not in memory. [`Coordinator::complete_read`] handles both by moving the work to a
//! worker pool, and also awaits replica responses.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::ErrorKind;
use helenus_internode::Target;
use helenus_platform::cpu::yield_cpu;
use helenus_platform::meter::{LimitExceeded, WorkClass};
use helenus_platform::pool::{ClientId, PoolError};
use helenus_replica::{ClientLeft, Workers};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::{Budget, ReadStatus};

use super::source::Read;
use crate::requests::Coordinator;

/// Work budget of a small request, tens of microseconds.
pub const SMALL_BUDGET_UNITS: u64 = 256;

/// Returns whether a read with this status has ended.
pub fn is_finished(status: &Poll<ReadStatus>) -> bool {
    matches!(
        status,
        Poll::Ready(ReadStatus::Done | ReadStatus::Stopped | ReadStatus::TombstoneLimit)
    )
}

/// A request that has started inline, with its current read and the consumer of the rows. `M` is
/// its [`RequestMonitor`]. Code that is `async` from its start uses [`Read::run`] instead.
pub trait ReadTask<M>: Send + 'static {
    /// Returns the read in progress, if any.
    fn read(&mut self) -> Option<&mut Read>;

    /// Reads and consumes rows without blocking. May be called on any thread.
    ///
    /// # Errors
    ///
    /// An error ends the task.
    fn advance(&mut self, monitor: &mut M, turn: Turn<'_>) -> Result<Poll<ReadStatus>>;

    /// Returns whether the next [`Self::advance`] may compute for long without yielding, so that it
    /// must run on the workers for expensive requests.
    fn is_expensive(&self) -> bool {
        false
    }

    /// Returns whether the read may evaluate a filter, for which its meter must be
    /// [entered](helenus_platform::meter::Meter::enter).
    fn may_filter(&self) -> bool {
        false
    }

    /// Called after each round of work, on the thread that ran it.
    ///
    /// # Errors
    ///
    /// An error ends the task.
    fn end_round(&mut self, _monitor: &mut M) -> Result<()> {
        Ok(())
    }
}

/// The caller's accounting for a deferred request. It moves to worker threads with the request.
pub trait RequestMonitor: Send + 'static {
    /// Moves the monitor out, leaving a placeholder. The placeholder remains if the pool rejects
    /// the work or the worker panics.
    fn take(&mut self) -> Self;

    /// Called before the request is queued for a worker, with the monotonic time.
    ///
    /// # Errors
    ///
    /// An error rejects the request.
    fn on_queued(&mut self, _now: Duration) -> Result<()> {
        Ok(())
    }

    /// Called when a worker picks up the request, with the monotonic time.
    fn on_running(&mut self, _now: Duration) {}
}

impl RequestMonitor for () {
    fn take(&mut self) {}
}

/// What one turn of a [`ReadTask`] works with. The context has the class of the current thread.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Turn<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    pub context: &'a RequestContext,
    pub budget: &'a mut Budget,
}

impl Turn<'_> {
    /// Returns the current monotonic time.
    #[inline]
    pub fn now(&self) -> Duration {
        self.coordinator.clock.monotonic()
    }
}

impl<S, F> ReadTask<()> for Box<(Read, S, F)>
where
    S: Send + 'static,
    F: FnMut(&mut Read, &mut S, Turn<'_>) -> Result<Poll<ReadStatus>>,
    F: Send + 'static,
{
    fn read(&mut self) -> Option<&mut Read> {
        Some(&mut self.0)
    }

    fn advance(&mut self, (): &mut (), turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        let (read, sink, run_turn) = &mut **self;
        run_turn(read, sink, turn)
    }

    fn may_filter(&self) -> bool {
        true
    }
}

impl Read {
    /// Runs the read to its end, and returns it with its `sink`.
    ///
    /// Each call of `turn` must make one of [`Self::try_read`], and may run on any thread. The first
    /// runs inline if `status` is `Pending`, and on a worker if it is [`ReadStatus::Yield`].
    ///
    /// # Errors
    ///
    /// Like [`Coordinator::complete_read`].
    pub fn run<S, F>(
        self,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        status: Poll<ReadStatus>,
        sink: S,
        turn: F,
    ) -> impl Future<Output = Result<(Read, S)>> + Send
    where
        S: Send + 'static,
        F: FnMut(&mut Read, &mut S, Turn<'_>) -> Result<Poll<ReadStatus>>,
        F: Send + 'static,
    {
        let task = Box::new((self, sink, turn));
        async move {
            let (read, sink, _) =
                *coordinator.complete_read(context, task, status, &mut ()).await?;
            Ok((read, sink))
        }
    }
}

impl Coordinator {
    /// Runs `task` to completion, given the `status` of its last advance. Use `Pending` for a task
    /// that has not advanced yet.
    ///
    /// If the future is dropped, a round that is already queued for a worker still runs, unless the
    /// client has disconnected.
    ///
    /// # Errors
    ///
    /// Propagates errors from `task` and `monitor`. Returns Overloaded if a pool's queue is full.
    pub async fn complete_read<M: RequestMonitor, T: ReadTask<M>>(
        self: &Arc<Self>,
        context: &RequestContext,
        mut task: T,
        mut status: Poll<ReadStatus>,
        monitor: &mut M,
    ) -> Result<T> {
        while !is_finished(&status) {
            match status {
                Poll::Pending => {
                    if let Some(read) = task.read() {
                        read.readable().await;
                    }
                    if context.is_expensive() || task.is_expensive() {
                        status = Poll::Ready(ReadStatus::Yield);
                        continue;
                    }
                    // Usually little work remains, so try to finish without a worker thread.
                    let mut budget = Budget::new(SMALL_BUDGET_UNITS);
                    status = self.advance(&mut task, context, monitor, &mut budget)?;
                    task.end_round(monitor)?;
                }
                Poll::Ready(reason) => {
                    monitor.on_queued(self.clock.monotonic())?;
                    let is_expensive = context.is_expensive() || task.is_expensive();
                    let pool = if is_expensive && matches!(reason, ReadStatus::Yield) {
                        self.workers.expensive()
                    } else {
                        self.workers.for_read(&reason)
                    };
                    let coordinator = self.clone();
                    let context = context.clone();
                    let mut worker_monitor = monitor.take();
                    // Boxed to keep this future small for reads that only wait for replicas.
                    let round = Box::pin(pool.run_for(context.client, move || {
                        let result =
                            coordinator.run_round(context, &mut task, reason, &mut worker_monitor);
                        (task, worker_monitor, result)
                    }));
                    let result;
                    (task, *monitor, result) = round.await.map_err(pool_error)?;
                    status = result?;
                }
            }
        }
        Ok(task)
    }

    /// Asks the other nodes to stop evaluating the filters of a client that has left.
    pub fn report_client_left(&self, client: ClientId) {
        let Some(peers) = self.peers() else { return };
        let state = self.metadata.state();
        let host_id = self.metadata.host_id();
        for member in state.members.active().filter(|member| member.host_id != host_id) {
            let target =
                Target { host_id: Some(member.host_id), address: member.internode_address };
            // It fails below its feature level too. The reads then run until their deadline.
            drop(peers.internode.send(&target, ClientLeft { client: client.0 }));
        }
    }

    #[inline]
    fn advance<M>(
        self: &Arc<Self>,
        task: &mut impl ReadTask<M>,
        context: &RequestContext,
        monitor: &mut M,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let turn = Turn { coordinator: self, context, budget };
        if !task.may_filter() {
            return task.advance(monitor, turn);
        }
        context.meter().enter(|| task.advance(monitor, turn))?
    }

    /// Runs one round of work on a pool thread, which may block on disk I/O.
    fn run_round<M: RequestMonitor>(
        self: &Arc<Self>,
        mut context: RequestContext,
        task: &mut impl ReadTask<M>,
        reason: ReadStatus,
        monitor: &mut M,
    ) -> Result<Poll<ReadStatus>> {
        if context.account.as_ref().is_some_and(|account| account.is_closed()) {
            return Err(LimitExceeded::Cancelled.into());
        }
        monitor.on_running(self.clock.monotonic());
        if let Some(span) = &context.trace {
            helenus_replica::trace_resume(span, &reason);
        }
        // One row of an expensive request may take as long as any slice may.
        let units_max = if context.is_expensive() { 1 } else { u64::MAX };
        let is_expensive = context.is_expensive() || task.is_expensive();
        let round_time = Workers::round_time(&reason);
        if let (ReadStatus::NeedsBlocks(blocks), Some(read)) = (reason, task.read()) {
            let _span = context.span("storage.fetch_blocks");
            read.fetch(self, blocks);
            if is_expensive {
                return Ok(Poll::Ready(ReadStatus::Yield));
            }
        } else {
            // A frequently woken worker tends to preempt the thread that woke it, which has other
            // connections to serve.
            yield_cpu();
        }
        if is_expensive {
            context.class = WorkClass::Expensive;
        } else if context.class == WorkClass::Inline {
            context.class = WorkClass::Worker;
        }
        let run_slice = |units: u64| {
            let mut budget = Budget::new(units.min(units_max));
            let status = self.advance(task, &context, monitor, &mut budget);
            (status, task.is_expensive() && !is_expensive)
        };
        let (status, _) =
            Workers::run_in_slices(&*self.clock, round_time, run_slice, |(status, must_move)| {
                matches!(status, Ok(Poll::Ready(ReadStatus::Yield))) && !must_move
            });
        let status = status?;
        task.end_round(monitor)?;
        Ok(status)
    }
}

/// Converts the failure of a worker pool to the client's error.
pub fn pool_error(error: PoolError) -> Error {
    match error {
        PoolError::Full => Error::overloaded(error.to_string()),
        PoolError::Closed => Error::new(ErrorKind::Bootstrapping, error.to_string()),
        PoolError::Panicked => Error::server("internal error; see the node's log"),
    }
}
