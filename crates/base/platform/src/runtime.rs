//! The [`Runtime`] trait. Short asynchronous tasks share executor threads, and workers that may
//! block on disk get dedicated threads. The simulated runtime runs both on one thread with a
//! seeded, deterministic scheduler.

#[cfg(unix)]
mod interrupts;
mod on_demand;
pub mod real;
#[cfg(unix)]
mod reload;
#[cfg(unix)]
mod shutdown;
#[cfg(feature = "simulation")]
pub mod simulated;
mod supervisor;
mod timers;
mod wakers;

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::Context;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::fork_join::ForkJoin;

#[cfg(unix)]
pub use interrupts::Interrupts;
pub(crate) use real::RequestExecutor;
pub use real::{TokioRuntime, block_in_place, block_on};
#[cfg(unix)]
pub use reload::reload_signal;
#[cfg(unix)]
pub use shutdown::{request_shutdown, set_shutdown_timeout, shutdown_signal};
#[cfg(feature = "simulation")]
pub use simulated::{SimGroup, SimRuntime, Stalled};
pub use supervisor::{Stopped, Supervisor, TaskPanic};

/// The default time from a shutdown request to the forced exit. It is below the 30 seconds after
/// which Kubernetes sends SIGKILL by default.
pub const SHUTDOWN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(25);

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Spawns tasks and provides timers and fork-join parallelism.
pub trait Runtime: ForkJoin {
    /// Spawns a task whose polls are short and never block.
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>);

    /// Like [`Runtime::spawn`], for a task that serves one connection or request. Its panic ends only
    /// that task, even under a [`Supervisor`], so that no input can stop a node.
    fn spawn_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn(name, future);
    }

    /// Like [`Runtime::spawn`], for a task that must not wait behind client requests: heartbeats,
    /// probes and an operator's commands. The listeners and streams that it polls do not wait either.
    fn spawn_urgent(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn(name, future);
    }

    /// Combines [`Runtime::spawn_urgent`] and [`Runtime::spawn_isolated`].
    fn spawn_urgent_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_isolated(name, future);
    }

    /// Spawns a task on a dedicated thread, where it may block on disk I/O.
    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>);

    /// Like [`Runtime::spawn_worker`], but at a lower thread priority where the system supports it.
    fn spawn_background(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_worker(name, future);
    }

    /// Schedules the current task to run again after the tasks whose sockets have become ready.
    fn yield_to_io(&self, context: &mut Context<'_>) {
        context.waker().wake_by_ref();
    }

    /// Returns a future that completes `duration` after this call. It works in both tasks and
    /// workers of this runtime.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

impl dyn Runtime {
    /// Returns the output of `future`, or `None` if `duration` elapses first.
    ///
    /// The timer starts at the first poll. If both are ready, the output wins.
    pub async fn timeout<F: Future>(&self, duration: Duration, future: F) -> Option<F::Output> {
        match select(pin!(future), self.sleep(duration)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
