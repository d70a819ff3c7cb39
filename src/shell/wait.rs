//! Timeout and Ctrl-C combinators for futures.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use helenus_platform::runtime::{Interrupts, Runtime};

/// The outcome of [`interruptible`].
#[derive(Debug)]
pub(super) enum WaitOutcome<T> {
    /// The future completed.
    Done(T),
    /// The timeout elapsed.
    TimedOut,
    /// The user pressed Ctrl-C.
    Interrupted,
}

/// Awaits `future`. Returns `None` if `timeout` elapses first.
pub(super) async fn with_timeout<F: Future>(
    runtime: &dyn Runtime,
    timeout: Duration,
    future: F,
) -> Option<F::Output> {
    let (mut future, mut timer) = (pin!(future), runtime.sleep(timeout));
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| None),
    })
    .await
}

/// Awaits `future` until it completes, `timeout` elapses or the user presses Ctrl-C.
pub(super) async fn interruptible<F: Future>(
    runtime: &dyn Runtime,
    interrupts: &mut Interrupts,
    timeout: Duration,
    future: F,
) -> WaitOutcome<F::Output> {
    let (mut future, mut timer) = (pin!(future), runtime.sleep(timeout));
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(WaitOutcome::Done(output));
        }
        if interrupts.poll_next(context).is_ready() {
            return Poll::Ready(WaitOutcome::Interrupted);
        }
        timer.as_mut().poll(context).map(|()| WaitOutcome::TimedOut)
    })
    .await
}
