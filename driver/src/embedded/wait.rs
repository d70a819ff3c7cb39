//! Futures for commit log acknowledgement and request timeouts.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use helenus_platform::runtime::Runtime;
use helenus_platform::signal::WaiterSlot;
use helenus_transport::{Handler, Position};

use super::convert::server_error;
use crate::error::{Error, Result};

/// Waits until the commit log reaches `position`, so that a write can be acknowledged. Unregisters
/// its waker when dropped.
pub(super) struct CommitLogWait<'a> {
    handler: &'a dyn Handler,
    position: Position,
    slot: WaiterSlot,
    stage: Stage,
}

/// The progress of a [`CommitLogWait`].
#[derive(PartialEq)]
enum Stage {
    /// Yields once before writing the log, so that concurrent requests join the same group commit.
    Batching,
    Yielded,
    WriteRequested,
}

impl<'a> CommitLogWait<'a> {
    pub(super) fn new(handler: &'a dyn Handler, position: Position) -> Self {
        Self { handler, position, slot: WaiterSlot::default(), stage: Stage::Batching }
    }
}

impl Future for CommitLogWait<'_> {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if this.stage == Stage::Batching && this.handler.watermark() < this.position {
            this.stage = Stage::Yielded;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if this.stage != Stage::WriteRequested {
            this.stage = Stage::WriteRequested;
            this.handler.write_out(this.position);
        }
        this.handler.watermark_signal().register(&mut this.slot, context.waker());
        if this.handler.watermark() >= this.position {
            return Poll::Ready(Ok(()));
        }
        match this.handler.failure() {
            Some(error) => Poll::Ready(Err(server_error(error))),
            None => Poll::Pending,
        }
    }
}

impl Drop for CommitLogWait<'_> {
    fn drop(&mut self) {
        if self.stage != Stage::WriteRequested {
            // The write was applied even though its caller stopped waiting, and no other task will
            // request that it be written to the log.
            self.handler.write_out(self.position);
        }
        self.handler.watermark_signal().unregister(&mut self.slot);
    }
}

/// Awaits `future` with an optional timeout. The timer is created only if the future is pending.
pub(super) async fn with_timeout<F: Future>(
    timer: Option<&dyn Runtime>,
    timeout: Option<Duration>,
    future: F,
) -> Result<F::Output> {
    let mut future = pin!(future);
    let mut sleep = None;
    std::future::poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        let (Some(timer), Some(timeout)) = (timer, timeout) else { return Poll::Pending };
        let sleep = sleep.get_or_insert_with(|| timer.sleep(timeout));
        sleep.as_mut().poll(context).map(|()| Err(Error::timeout(timeout)))
    })
    .await
}
