//! Owns background tasks: spawns them by name, stops them, waits for their exit, and turns the panic
//! of one into the failure of all.
//!
//! A node without its commit log, flush or repair task would look healthy while it stalls or falls
//! behind, and the panic may have left shared state half updated. It therefore stops as if it had
//! crashed, which recovery already handles.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};

use super::{BoxFuture, Runtime};
use crate::fork_join::{ForkJoin, SteppedJob};
use crate::signal::{Signal, wait_for};
use crate::stop::StopFlag;

/// A set of tasks that stop together. Clones share their tasks.
///
/// Stopping is cooperative, so that a task can finish a write first. A task must exit promptly after
/// [`Supervisor::stop`], which is easiest if it waits only through its supervisor.
#[derive(Clone)]
pub struct Supervisor {
    runtime: Arc<dyn Runtime>,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    catches_panics: bool,
    first_panic: OnceLock<TaskPanic>,
    /// Notified after `first_panic` is set, and never before.
    failed: Signal,
    stop: StopFlag,
    running_count: AtomicUsize,
    /// Notified when `running_count` drops to zero.
    idle: Signal,
}

/// A wait was interrupted by [`Supervisor::stop`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped;

/// The panic that stopped a [`Supervisor`].
#[derive(Debug, Clone, thiserror::Error)]
#[error("background task '{task}' panicked: {message}")]
pub struct TaskPanic {
    task: &'static str,
    message: String,
}

impl Supervisor {
    /// Creates a root supervisor. Once one of its tasks has panicked, it cancels the others at their
    /// next `await`, except for isolated ones.
    pub fn new(runtime: Arc<dyn Runtime>) -> Supervisor {
        let state = State { catches_panics: true, ..State::default() };
        Supervisor { runtime, state: Arc::new(state) }
    }

    /// Creates a supervisor for a service that stops at its own point in the shutdown order.
    ///
    /// It passes panics on to `runtime`, which is a root's [`Supervisor::supervised_runtime`] in
    /// production, and fails the test in a simulation.
    pub fn nested(runtime: Arc<dyn Runtime>) -> Supervisor {
        Supervisor { runtime, state: Arc::default() }
    }

    /// Returns the underlying runtime, for timers and tasks that must outlast [`Supervisor::stop`].
    pub fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    /// Returns a runtime whose tasks, except for isolated ones, belong to this supervisor.
    pub fn supervised_runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(SupervisedRuntime(self.clone()))
    }

    /// Spawns a task whose polls are short and never block.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(name, self.supervise(name, Box::pin(task)));
    }

    /// Spawns a task that serves one connection or request. Its panic ends only that task.
    pub fn spawn_isolated(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn_isolated(name, self.track(Box::pin(task)));
    }

    /// Like [`Supervisor::spawn`], for a task that must not wait behind client requests.
    pub fn spawn_urgent(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn_urgent(name, self.supervise(name, task));
    }

    /// Like [`Supervisor::spawn_isolated`], for a task that must not wait behind client requests.
    pub fn spawn_urgent_isolated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn_urgent_isolated(name, self.track(task));
    }

    /// Spawns a task on a dedicated thread, where it may block on disk I/O.
    pub fn spawn_worker(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn_worker(name, self.supervise(name, Box::pin(task)));
    }

    /// Like [`Supervisor::spawn_worker`], but at a lower thread priority.
    pub fn spawn_background(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.runtime.spawn_background(name, self.supervise(name, Box::pin(task)));
    }

    /// Asks all tasks to exit.
    pub fn stop(&self) {
        self.state.stop.trigger();
    }

    /// Returns whether [`Supervisor::stop`] has been called.
    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.state.stop.is_triggered()
    }

    /// Returns the flag that [`Supervisor::stop`] sets, for futures that are polled by hand.
    #[inline]
    pub fn stop_flag(&self) -> &StopFlag {
        &self.state.stop
    }

    /// Waits until every task has exited and dropped what it owns.
    pub async fn join(&self) {
        let state = &self.state;
        state.idle.wait_until(|| state.running_count.load(Ordering::SeqCst) == 0).await;
    }

    /// Awaits `future`.
    ///
    /// # Errors
    ///
    /// Fails once the supervisor is stopping, and drops `future` without polling it again.
    pub async fn unless_stopped<F: Future>(&self, future: F) -> Result<F::Output, Stopped> {
        match select(self.state.stop.triggered(), pin!(future)).await {
            Either::Left(_) => Err(Stopped),
            Either::Right((output, _)) => Ok(output),
        }
    }

    /// Wraps a task that needs no cleanup, so that it is dropped once the supervisor is stopping.
    pub fn cancel_on_stop(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let state = self.state.clone();
        Box::pin(async move {
            select(state.stop.triggered(), task).await;
        })
    }

    /// Waits for `duration`.
    ///
    /// # Errors
    ///
    /// Fails as soon as the supervisor is stopping.
    pub async fn sleep(&self, duration: Duration) -> Result<(), Stopped> {
        self.unless_stopped(self.runtime.sleep(duration)).await
    }

    /// Waits until `event` occurs or `timeout` elapses.
    ///
    /// # Errors
    ///
    /// Fails as soon as the supervisor is stopping.
    pub async fn wait(&self, event: impl Future, timeout: Option<Duration>) -> Result<(), Stopped> {
        let timer = match timeout {
            Some(timeout) => self.runtime.sleep(timeout),
            None => Box::pin(std::future::pending()),
        };
        self.unless_stopped(select(pin!(event), timer)).await?;
        Ok(())
    }

    /// Returns the first panic, if there was one. Only a root supervisor records it.
    #[inline]
    pub fn failure(&self) -> Option<&TaskPanic> {
        self.state.first_panic.get()
    }

    /// Waits until a task has panicked.
    pub async fn failed(&self) -> TaskPanic {
        wait_for([&self.state.failed], || self.failure().cloned()).await
    }

    /// Runs a future that depends on the supervised tasks.
    ///
    /// # Errors
    ///
    /// Fails, and drops `future`, if a task panics before it completes.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, TaskPanic> {
        match select(pin!(self.failed()), pin!(future)).await {
            Either::Left((panic, _)) => Err(panic),
            Either::Right((output, _)) => Ok(output),
        }
    }

    fn supervise(
        &self,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        if !self.state.catches_panics {
            return self.track(task);
        }
        #[cfg(feature = "simulation")]
        let task = with_injected_panic(name, task);
        let state = self.state.clone();
        self.track(Box::pin(async move {
            // The task is dropped only after its panic is recorded. Otherwise a nested supervisor's
            // `join` could return first, and the node would record a clean shutdown.
            let mut task = AssertUnwindSafe(task).catch_unwind();
            let outcome = select(state.failed.changed_since(0), &mut task).await;
            if let Either::Right((Err(payload), _)) = outcome {
                let panic = TaskPanic { task: name, message: panic_message(&*payload) };
                state.first_panic.get_or_init(|| panic);
                state.failed.notify_all();
            }
        }))
    }

    fn track(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        self.state.running_count.fetch_add(1, Ordering::SeqCst);
        Box::pin(TrackedTask { task, _guard: RunningGuard(self.state.clone()) })
    }
}

struct TrackedTask {
    task: BoxFuture<'static, ()>,
    /// Declared last, so that the task counts as running until it has been dropped.
    _guard: RunningGuard,
}

impl Future for TrackedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.task.as_mut().poll(context)
    }
}

struct RunningGuard(Arc<State>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        if self.0.running_count.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.idle.notify_all();
        }
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(message) = payload.downcast_ref::<String>() {
        return message.clone();
    }
    payload.downcast_ref::<&str>().copied().unwrap_or("no message").to_owned()
}

/// Makes `task` panic once the file `$INJECT_PANIC_FILE` exists, if the file has the task's name.
#[cfg(feature = "simulation")]
fn with_injected_panic(name: &str, mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    let trigger =
        std::path::PathBuf::from(std::env::var_os("INJECT_PANIC_FILE").unwrap_or_default());
    if !trigger.ends_with(name) {
        return task;
    }
    Box::pin(std::future::poll_fn(move |context| {
        assert!(!trigger.exists(), "injected panic");
        task.as_mut().poll(context)
    }))
}

impl std::fmt::Debug for Supervisor {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Supervisor").field("failure", &self.failure()).finish()
    }
}

#[derive(Debug)]
struct SupervisedRuntime(Supervisor);

impl ForkJoin for SupervisedRuntime {
    fn parallelism(&self) -> usize {
        self.0.runtime.parallelism()
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        self.0.runtime.fork_join(name, jobs);
    }
}

impl Runtime for SupervisedRuntime {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn(name, self.0.supervise(name, future));
    }

    fn spawn_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn_isolated(name, future);
    }

    fn spawn_urgent(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn_urgent(name, self.0.supervise(name, future));
    }

    fn spawn_urgent_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn_urgent_isolated(name, future);
    }

    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn_worker(name, self.0.supervise(name, future));
    }

    fn spawn_background(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.runtime.spawn_background(name, self.0.supervise(name, future));
    }

    fn yield_to_io(&self, context: &mut Context<'_>) {
        self.0.runtime.yield_to_io(context);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.runtime.sleep(duration)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::channel::bounded;
    use crate::runtime::{TokioRuntime, block_on};

    #[test]
    fn only_a_supervised_panic_cancels_the_other_tasks() {
        let runtime = Arc::new(TokioRuntime::new(1).unwrap());
        let supervisor = Supervisor::new(runtime.clone());
        supervisor.spawn_worker("idle", pending());
        let service = Supervisor::nested(supervisor.supervised_runtime());

        let (sender, mut ended) = bounded::<()>(1);
        let connection = async move {
            let _sender = sender;
            panic!("bad request");
        };
        service.spawn_isolated("connection", connection);
        assert_eq!(block_on(ended.recv()), None);

        service.spawn("flush", async { panic!("bad state") });
        block_on(service.join());
        assert!(supervisor.failure().is_some());
        let panic = block_on(supervisor.run(pending::<()>())).unwrap_err();
        assert_eq!(panic.to_string(), "background task 'flush' panicked: bad state");
        runtime.join_workers();
    }

    #[test]
    fn join_waits_for_the_cleanup_of_its_own_tasks() {
        let root = Supervisor::new(Arc::new(TokioRuntime::new(1).unwrap()));
        root.spawn("unrelated", pending());
        let service = Supervisor::nested(root.supervised_runtime());
        service.spawn("cancelled", service.cancel_on_stop(Box::pin(pending())));
        let outcome = Arc::new(OnceLock::new());
        let task_outcome = outcome.clone();
        let tasks = service.clone();
        service.spawn_worker("cooperative", async move {
            let slept = tasks.sleep(Duration::from_secs(3600)).await;
            tasks.runtime().sleep(Duration::from_millis(10)).await;
            task_outcome.set(slept).unwrap();
        });

        service.stop();
        block_on(service.join());
        assert_eq!(outcome.get(), Some(&Err(Stopped)));
        assert_eq!(block_on(service.unless_stopped(async {})), Err(Stopped));
        assert!(!root.is_stopping());
    }
}
