//! Async helpers: timeouts, joining futures and mutual exclusion.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_platform::signal::Signal;

/// Returns the output of `future`, or `None` if `timeout` elapses first.
pub async fn with_timeout<T>(
    runtime: &Arc<dyn Runtime>,
    timeout: Option<Duration>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    let mut sleep = timeout.map(|timeout| runtime.sleep(timeout));
    poll_fn(|context| {
        if let Poll::Ready(value) = future.as_mut().poll(context) {
            return Poll::Ready(Some(value));
        }
        match &mut sleep {
            Some(sleep) => sleep.as_mut().poll(context).map(|()| None),
            None => Poll::Pending,
        }
    })
    .await
}

/// Runs `futures` concurrently and returns their outputs in order.
pub(super) async fn join_all<T: Unpin>(mut futures: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    let mut results: Vec<Option<T>> = futures.iter().map(|_| None).collect();
    poll_fn(|context| {
        for (future, slot) in futures.iter_mut().zip(&mut results) {
            if slot.is_none()
                && let Poll::Ready(value) = future.as_mut().poll(context)
            {
                *slot = Some(value);
            }
        }
        if results.iter().all(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    results.into_iter().flatten().collect()
}

/// An async mutex that guards no data.
#[derive(Default)]
pub(super) struct AsyncLock {
    locked: AtomicBool,
    released: Signal,
}

/// Releases the lock when dropped.
pub(super) struct AsyncLockGuard<'a>(&'a AsyncLock);

impl AsyncLock {
    pub(super) async fn lock(&self) -> AsyncLockGuard<'_> {
        loop {
            let epoch = self.released.epoch();
            if !self.locked.swap(true, Ordering::SeqCst) {
                return AsyncLockGuard(self);
            }
            self.released.wait_past(epoch).await;
        }
    }
}

impl Drop for AsyncLockGuard<'_> {
    fn drop(&mut self) {
        self.0.locked.store(false, Ordering::SeqCst);
        self.0.released.notify_all();
    }
}
