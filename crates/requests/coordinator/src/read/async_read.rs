//! Runs a read that is written as `async` code.
//!
//! A read computes only during a *turn*: a call to [`Read::try_read`], for which its caller has
//! chosen the thread and the work budget, and lends it a sink. The future awaits those through its
//! [`Caller`]. Whatever else it awaits must go through [`Caller::wait`], which ends the turn.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use helenus_platform::runtime::BoxFuture;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{LogPosition, PartitionKey, Slice, Token};
use helenus_storage::replica::ScanCounts;
use helenus_storage::{BlockList, Budget, ReadStatus, Sink};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::Read;
use crate::requests::Coordinator;

/// What a read and its caller tell each other. See the methods of [`Read`] with the same names.
#[derive(Default)]
pub(crate) struct ReadProgress {
    pub(crate) tombstones: u64,
    pub(crate) replica_page_tombstones: u64,
    pub(crate) scanned: ScanCounts,
    pub(crate) newest_position: LogPosition,
    pub(crate) token: Option<Token>,
    pub(crate) paused_at: Option<(PartitionKey, Option<Slice>)>,
    pub(crate) is_local: bool,
    pub(crate) has_continued: bool,
    pub(crate) score_bound: Option<f32>,
    /// Set by [`Read::pause`].
    pub(crate) should_pause: bool,
    /// Set by [`Read::begin_page`].
    pub(crate) is_new_page: bool,
    /// [`ReadParams::deferred`](super::ReadParams::deferred), until the first turn ends.
    pub(crate) deferred: bool,
}

impl ReadProgress {
    /// Makes the client's response wait for the commit log up to `position`.
    pub(crate) fn observe(&mut self, position: LogPosition) {
        self.newest_position = self.newest_position.max(position);
    }

    pub(crate) fn raise_score_bound(&mut self, bound: f32) {
        self.score_bound = Some(self.score_bound.map_or(bound, |other| other.max(bound)));
    }
}

type SinkWork = Box<dyn FnOnce(&mut dyn Sink, &mut Budget) + Send>;

/// The reason for which the future has suspended itself.
enum Suspension {
    NeedsSink(SinkWork),
    EndsTurn(Poll<ReadStatus>),
    NeedsTurn,
}

/// Holds the progress and the budget while the future is suspended.
struct Mailbox {
    progress: ReadProgress,
    budget: Budget,
    suspension: Option<Suspension>,
    /// Present while the caller allows disk I/O.
    blocks: Option<BlockList>,
}

/// The future's handle to the caller of its read. Dropping it publishes the final progress.
pub(crate) struct Caller {
    pub(crate) progress: ReadProgress,
    /// The rest of the current turn's budget.
    pub(crate) budget: Budget,
    mailbox: Arc<Mutex<Mailbox>>,
}

impl Default for Caller {
    fn default() -> Caller {
        let progress = ReadProgress::default();
        let mailbox = Mailbox { progress, budget: Budget::new(0), suspension: None, blocks: None };
        let mailbox = Arc::new(Mutex::new(mailbox));
        Caller { progress: ReadProgress::default(), budget: Budget::new(0), mailbox }
    }
}

impl Caller {
    /// Runs `work` with the sink and the budget of the current turn.
    pub(crate) async fn with_sink<R: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut dyn Sink, &mut Budget) -> R + Send + 'static,
    ) -> R {
        let output = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&output);
        let work: SinkWork = Box::new(move |sink, budget| *slot.lock() = Some(work(sink, budget)));
        self.suspend(Suspension::NeedsSink(work)).await;
        poll_fn(|_| output.lock().take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Ends the turn with [`ReadStatus::Yield`], and returns in the next one.
    pub(crate) async fn yield_turn(&mut self) {
        self.suspend(Suspension::EndsTurn(Poll::Ready(ReadStatus::Yield))).await;
    }

    /// Ends the turn, awaits `event` on the caller's task, and returns in the next turn.
    pub(crate) async fn wait(&mut self, event: impl Future<Output = ()>) {
        self.exchange(Some(Suspension::EndsTurn(Poll::Pending)));
        next_poll().await;
        event.await;
        self.mailbox.lock().suspension = Some(Suspension::NeedsTurn);
        next_poll().await;
        self.exchange(None);
    }

    /// Ends the turn as the unfinished inner `read` has, and returns once that can continue.
    pub(crate) async fn wait_for_read(
        &mut self,
        coordinator: &Coordinator,
        read: &mut Read,
        status: Poll<ReadStatus>,
    ) {
        self.progress.is_local = read.is_local();
        if status.is_pending() {
            return self.wait(read.readable()).await;
        }
        self.suspend(Suspension::EndsTurn(status)).await;
        let blocks = self.mailbox.lock().blocks.take();
        if let Some(blocks) = blocks {
            read.fetch(coordinator, blocks);
            self.suspend(Suspension::NeedsTurn).await;
        }
    }

    async fn suspend(&mut self, suspension: Suspension) {
        self.exchange(Some(suspension));
        next_poll().await;
        self.exchange(None);
    }

    /// Passes the progress and the budget to the mailbox, or takes them back.
    fn exchange(&mut self, suspension: Option<Suspension>) {
        let mailbox = &mut *self.mailbox.lock();
        std::mem::swap(&mut self.progress, &mut mailbox.progress);
        std::mem::swap(&mut self.budget, &mut mailbox.budget);
        mailbox.suspension = suspension;
    }
}

impl AsMut<Caller> for Caller {
    fn as_mut(&mut self) -> &mut Caller {
        self
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.exchange(None);
    }
}

/// Returns when it is polled again. It needs no waker, because [`AsyncRead`] sees the suspension.
async fn next_poll() {
    let mut is_polled = false;
    poll_fn(
        |_| if std::mem::replace(&mut is_polled, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

/// The future of a read, with the interface of a [`Read`]. Dropping it cancels the read.
pub(crate) struct AsyncRead {
    future: BoxFuture<'static, Result<ReadStatus>>,
    mailbox: Arc<Mutex<Mailbox>>,
    /// Whether the future is in [`Caller::wait`], and its event has not occurred.
    is_waiting: bool,
    is_finished: bool,
}

impl AsyncRead {
    /// Creates a read that calls `run` in its first turn. Until then, it reports the progress that
    /// the caller in `state` has now.
    pub(crate) fn new<S: AsMut<Caller> + Send + 'static, F>(
        mut state: S,
        run: impl FnOnce(S) -> F + Send + 'static,
    ) -> AsyncRead
    where
        F: Future<Output = Result<ReadStatus>> + Send + 'static,
    {
        state.as_mut().exchange(None);
        let mailbox = Arc::clone(&state.as_mut().mailbox);
        let future = Box::pin(async move {
            state.as_mut().exchange(None);
            run(state).await
        });
        AsyncRead { future, mailbox, is_waiting: false, is_finished: false }
    }

    pub(super) fn progress(&self) -> MappedMutexGuard<'_, ReadProgress> {
        MutexGuard::map(self.mailbox.lock(), |mailbox| &mut mailbox.progress)
    }

    /// Gives the future a turn.
    #[inline(never)]
    pub(super) fn try_read(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        if self.is_finished {
            return Err(Error::server("a read was continued after its end"));
        }
        while !self.is_waiting {
            std::mem::swap(budget, &mut self.mailbox.lock().budget);
            let poll = self.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let mut mailbox = self.mailbox.lock();
            std::mem::swap(budget, &mut mailbox.budget);
            if let Poll::Ready(result) = poll {
                self.is_finished = true;
                return result.map(Poll::Ready);
            }
            match mailbox.suspension.take() {
                Some(Suspension::NeedsSink(work)) => {
                    drop(mailbox);
                    work(sink, budget);
                }
                Some(Suspension::EndsTurn(status)) => {
                    mailbox.progress.deferred = false;
                    self.is_waiting = status.is_pending();
                    return Ok(status);
                }
                Some(Suspension::NeedsTurn) | None => {
                    return Err(Error::server("a read has waited during its turn"));
                }
            }
        }
        Ok(Poll::Pending)
    }

    /// Waits until the future needs its next turn. Cancel safe.
    pub(super) async fn readable(&mut self) {
        poll_fn(|context| {
            if self.is_waiting {
                self.poll_between_turns(context);
            }
            if self.is_waiting { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Lets the future load the blocks that its turn has ended with. Blocks on disk I/O.
    pub(super) fn fetch(&mut self, blocks: BlockList) {
        self.mailbox.lock().blocks = Some(blocks);
        self.poll_between_turns(&mut Context::from_waker(Waker::noop()));
    }

    fn poll_between_turns(&mut self, context: &mut Context<'_>) {
        let poll = self.future.as_mut().poll(context);
        debug_assert!(poll.is_pending(), "a read ends during a turn");
        self.is_waiting = self.mailbox.lock().suspension.take().is_none();
    }
}
