//! Turns the panic of one task into the failure of all.
//!
//! A node without its commit log, flush or repair task would look healthy while it stalls or falls
//! behind, and the panic may have left shared state half updated. It therefore stops as if it had
//! crashed, which recovery already handles.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};

use super::{BoxFuture, Runtime};
use crate::fork_join::{ForkJoin, SteppedJob};
use crate::signal::Signal;

/// A [`Runtime`] that cancels all of its tasks once one has panicked. Clones share their tasks.
///
/// A task is cancelled at its next `await`. Those of [`Runtime::spawn_isolated`] are exempt.
#[derive(Clone)]
pub struct Supervisor {
    runtime: Arc<dyn Runtime>,
    state: Arc<FailureState>,
}

#[derive(Default)]
struct FailureState {
    first_panic: OnceLock<TaskPanic>,
    /// Notified after `first_panic` is set, and never before.
    failed: Signal,
}

/// The panic that stopped a [`Supervisor`].
#[derive(Debug, Clone)]
pub struct TaskPanic {
    task: &'static str,
    message: String,
}

impl std::fmt::Display for TaskPanic {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "background task '{}' panicked: {}", self.task, self.message)
    }
}

impl std::error::Error for TaskPanic {}

impl Supervisor {
    /// Creates a supervisor whose tasks run on `runtime`.
    pub fn new(runtime: Arc<dyn Runtime>) -> Supervisor {
        Supervisor { runtime, state: Arc::default() }
    }

    /// Returns the first panic, if there was one.
    #[inline]
    pub fn failure(&self) -> Option<&TaskPanic> {
        self.state.first_panic.get()
    }

    /// Waits until a task has panicked.
    pub async fn failed(&self) -> TaskPanic {
        loop {
            if let Some(panic) = self.failure() {
                return panic.clone();
            }
            self.state.failed.changed_since(0).await;
        }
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
        #[cfg(feature = "simulation")]
        let task = with_injected_panic(name, task);
        let state = self.state.clone();
        Box::pin(async move {
            let task = AssertUnwindSafe(task).catch_unwind();
            let outcome = select(state.failed.changed_since(0), task).await;
            if let Either::Right((Err(payload), _)) = outcome {
                let panic = TaskPanic { task: name, message: panic_message(&*payload) };
                state.first_panic.get_or_init(|| panic);
                state.failed.notify_all();
            }
        })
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

impl ForkJoin for Supervisor {
    fn parallelism(&self) -> usize {
        self.runtime.parallelism()
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        self.runtime.fork_join(name, jobs);
    }
}

impl Runtime for Supervisor {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.runtime.spawn(name, self.supervise(name, future));
    }

    fn spawn_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.runtime.spawn_isolated(name, future);
    }

    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.runtime.spawn_worker(name, self.supervise(name, future));
    }

    fn spawn_background(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.runtime.spawn_background(name, self.supervise(name, future));
    }

    fn yield_to_io(&self, context: &mut Context<'_>) {
        self.runtime.yield_to_io(context);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.runtime.sleep(duration)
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
        supervisor.spawn_worker("idle", Box::pin(pending()));

        let (sender, mut ended) = bounded::<()>(1);
        let connection = async move {
            let _sender = sender;
            panic!("bad request");
        };
        supervisor.spawn_isolated("connection", Box::pin(connection));
        assert_eq!(block_on(ended.recv()), None);

        supervisor.spawn("flush", Box::pin(async { panic!("bad state") }));
        let panic = block_on(supervisor.run(pending::<()>())).unwrap_err();
        assert_eq!(panic.to_string(), "background task 'flush' panicked: bad state");
        runtime.join_workers();
    }
}
