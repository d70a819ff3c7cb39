//! The timers of the request threads.
//!
//! Requests set timers that rarely fire, and tokio keeps all of its own under one lock. Here each
//! stripe of threads has a queue, and one task with one of tokio's timers for its earliest deadline.

#![expect(clippy::disallowed_methods, reason = "this module implements the Runtime trait")]

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// The timers of one stripe.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct TimerQueue {
    has_task: OnceLock<()>,
    timers: Mutex<Timers>,
}

#[derive(Default)]
struct Timers {
    /// By deadline and id.
    wakers: BTreeMap<(Instant, u64), Waker>,
    last_id: u64,
    /// The task and its executor, from its first poll until the executor stops.
    task: Option<(Waker, Handle)>,
    /// Wakes the task no later than the first of `wakers` is due. Cancellation leaves it set.
    alarm: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Timers {
    fn set_alarm(&mut self, deadline: Instant) {
        let Some((task, executor)) = &self.task else { return };
        let _context = executor.enter();
        let alarm = self.alarm.insert(Box::pin(tokio::time::sleep_until(deadline.into())));
        if alarm.as_mut().poll(&mut Context::from_waker(task)).is_ready() {
            task.wake_by_ref();
        }
    }
}

impl TimerQueue {
    /// Returns a future that completes after `duration`. Call it on the queue's executor.
    pub(super) fn sleep(self: &Arc<Self>, duration: Duration) -> QueuedSleep {
        self.has_task.get_or_init(|| drop(tokio::spawn(TimerTask(self.clone()))));
        // A deadline that cannot be represented never arrives.
        QueuedSleep {
            queue: self.clone(),
            deadline: Instant::now().checked_add(duration),
            id: None,
        }
    }
}

/// Wakes the timers of a queue when they are due. It never completes.
struct TimerTask(Arc<TimerQueue>);

impl Drop for TimerTask {
    fn drop(&mut self) {
        // The executor owns the queue, so these would keep both alive.
        let mut timers = self.0.timers.lock();
        timers.task = None;
        timers.alarm = None;
    }
}

impl Future for TimerTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut timers = self.0.timers.lock();
        let now = Instant::now();
        let mut due = Vec::new();
        while let Some(entry) = timers.wakers.first_entry().filter(|entry| entry.key().0 <= now) {
            due.push(entry.remove());
        }
        timers.task.get_or_insert_with(|| (context.waker().clone(), Handle::current()));
        timers.alarm = None;
        if let Some(((deadline, _), _)) = timers.wakers.first_key_value() {
            let deadline = *deadline;
            timers.set_alarm(deadline);
        }
        drop(timers);
        for waker in due {
            waker.wake();
        }
        Poll::Pending
    }
}

/// The future returned by [`TimerQueue::sleep`].
pub(super) struct QueuedSleep {
    queue: Arc<TimerQueue>,
    deadline: Option<Instant>,
    /// Set once it has been queued.
    id: Option<u64>,
}

impl Future for QueuedSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let QueuedSleep { queue, deadline: Some(deadline), id } = &mut *self else {
            return Poll::Pending;
        };
        let mut timers = queue.timers.lock();
        if let Some(id) = id {
            let Some(waker) = timers.wakers.get_mut(&(*deadline, *id)) else {
                return Poll::Ready(());
            };
            if !waker.will_wake(context.waker()) {
                // Dropping a waker may drop a task, and with it another timer of this queue.
                let replaced = std::mem::replace(waker, context.waker().clone());
                drop(timers);
                drop(replaced);
            }
            return Poll::Pending;
        }
        timers.last_id += 1;
        let key = (*deadline, *id.insert(timers.last_id));
        timers.wakers.insert(key, context.waker().clone());
        if timers.alarm.as_ref().is_none_or(|alarm| *deadline < alarm.deadline().into_std()) {
            timers.set_alarm(*deadline);
        }
        Poll::Pending
    }
}

impl Drop for QueuedSleep {
    fn drop(&mut self) {
        if let Some(key) = self.deadline.zip(self.id) {
            // The waker is dropped after the lock.
            let _waker = self.queue.timers.lock().wakers.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::runtime::TokioRuntime;

    #[test]
    fn timers_fire_in_time_whatever_was_set_before() {
        TokioRuntime::new(2).unwrap().block_on(async {
            let queue = Arc::new(TimerQueue::default());
            let mut distant = queue.sleep(Duration::from_secs(3600));
            let mut endless = queue.sleep(Duration::MAX);
            for millis in [20, 1, 5, 1] {
                assert!((&mut distant).now_or_never().is_none());
                assert!((&mut endless).now_or_never().is_none());
                let duration = Duration::from_millis(millis);
                assert!(queue.sleep(duration / 2).now_or_never().is_none());
                let started_at = Instant::now();
                queue.sleep(duration).await;
                assert!(started_at.elapsed() >= duration);
            }
            drop(distant);
            assert!(queue.timers.lock().wakers.is_empty());
        });
    }
}
