//! Spawning and cooperative shutdown of a node's background tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_platform::signal::Signal;

/// Spawns the tasks that shutdown waits for. Clones share the same state.
///
/// A task must exit promptly once [`TaskTracker::is_stopping`] returns `true`.
#[derive(Clone)]
pub struct TaskTracker {
    runtime: Arc<dyn Runtime>,
    state: Arc<TrackerState>,
}

#[derive(Default)]
struct TrackerState {
    /// Notified when shutdown starts, and never before.
    stopped: Signal,
    running_count: AtomicUsize,
    finished: Signal,
}

/// Counts a task as running until dropped, including on panic.
struct TaskGuard(Arc<TrackerState>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.running_count.fetch_sub(1, Ordering::SeqCst);
        self.0.finished.notify_all();
    }
}

impl TaskTracker {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> TaskTracker {
        TaskTracker { runtime, state: Arc::default() }
    }

    /// Returns the runtime that the tasks run on.
    pub fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    /// Spawns a task that must not block.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn(name, self.track(task));
    }

    /// Spawns a task on a thread of its own, which may block on disk I/O.
    pub fn spawn_worker(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn_worker(name, self.track(task));
    }

    /// Like [`TaskTracker::spawn_worker`], but at low priority.
    pub(crate) fn spawn_background(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn_background(name, self.track(task));
    }

    fn track(&self, task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
        self.state.running_count.fetch_add(1, Ordering::SeqCst);
        let guard = TaskGuard(self.state.clone());
        Box::pin(async move {
            task.await;
            drop(guard);
        })
    }

    /// Signals all tasks to exit.
    pub(crate) fn stop(&self) {
        self.state.stopped.notify_all();
    }

    /// Returns whether shutdown has started.
    pub fn is_stopping(&self) -> bool {
        self.state.stopped.version() > 0
    }

    /// Waits until shutdown starts.
    pub async fn stopped(&self) {
        self.state.stopped.changed_since(0).await;
    }

    /// Waits until every task has exited.
    pub(crate) async fn wait_idle(&self) {
        loop {
            let epoch = self.state.finished.version();
            if self.state.running_count.load(Ordering::SeqCst) == 0 {
                return;
            }
            self.state.finished.changed_since(epoch).await;
        }
    }

    /// Waits until `delay` elapses or shutdown starts.
    pub(crate) async fn sleep(&self, delay: Duration) {
        self.wait(delay, []).await;
    }

    /// Waits until a signal advances past its epoch or shutdown starts. Returns `false` if
    /// `timeout` elapses first.
    pub async fn wait<const N: usize>(
        &self,
        timeout: Duration,
        signals: [(&Signal, u64); N],
    ) -> bool {
        let mut stopped = self.state.stopped.changed_since(0);
        let mut signaled = wait_any(signals);
        let stopped_or_signaled = poll_fn(|context| match Pin::new(&mut stopped).poll(context) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => Pin::new(&mut signaled).poll(context),
        });
        self.runtime.timeout(timeout, stopped_or_signaled).await.is_some()
    }
}

/// Waits until any of the signals advances past its epoch.
pub(crate) fn wait_any<const N: usize>(
    signals: [(&Signal, u64); N],
) -> impl Future<Output = ()> + Unpin + Send {
    let mut waits = signals.map(|(signal, epoch)| signal.changed_since(epoch));
    poll_fn(move |context| {
        let is_signaled = waits.iter_mut().any(|wait| Pin::new(wait).poll(context).is_ready());
        if is_signaled { Poll::Ready(()) } else { Poll::Pending }
    })
}
