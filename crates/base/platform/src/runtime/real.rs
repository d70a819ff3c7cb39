//! The production runtime: tasks on tokio and workers on dedicated threads. A worker runs its
//! future on a small parking executor. Its sleeps are timed parks, so they have the scheduler's
//! precision rather than tokio's millisecond granularity.

#![expect(clippy::disallowed_methods, reason = "this module implements the Runtime trait")]

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

use super::on_demand::OnDemandWorker;
use super::timers::TimerQueue;
use super::wakers::Parker;
use super::{BoxFuture, Runtime};
use crate::fork_join::{ForkJoin, SteppedJob, ThreadExecutor};
use crate::stretch::{self, Stretch};
use crate::stripe::Striped;

/// Threads for [`block_in_place`] and name resolution, in addition to one per executor thread. They
/// are few and short-lived because the allocator keeps several MiB of freed memory for each.
const EXTRA_BLOCKING_THREADS: usize = 4;
const BLOCKING_THREAD_IDLE_TIME: Duration = Duration::from_millis(500);
/// With a second one, a slow admin command or console page does not delay heartbeats.
const URGENT_THREADS: usize = 2;
/// Waking this many tasks costs no more than spawning one to do it.
const DIRECT_WAKEUPS_MAX: usize = 3;
/// The longest wait for a thread to take over an executor, and the time that it is then given.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(20);
const HANDOVER_TIME: Duration = Duration::from_micros(100);

/// A [`Runtime`] backed by tokio.
pub struct TokioRuntime {
    handle: Handle,
    /// `None` if the tokio runtime belongs to the application.
    owned_runtime: Option<tokio::runtime::Runtime>,
    /// Runs urgent tasks, if they have threads of their own.
    urgent_runtime: Option<tokio::runtime::Runtime>,
    workers: Arc<WorkerSet>,
    has_threads_on_demand: bool,
}

impl std::fmt::Debug for TokioRuntime {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("TokioRuntime")
            .field("owned", &self.owned_runtime.is_some())
            .finish()
    }
}

impl TokioRuntime {
    /// Starts a tokio runtime with `threads` executor threads.
    pub fn new(threads: usize) -> io::Result<Self> {
        let runtime = start_executor("helenus", threads, false)?;
        let mut this = TokioRuntime::from_handle(runtime.handle().clone());
        this.owned_runtime = Some(runtime);
        Ok(this)
    }

    /// Gives [urgent tasks](Runtime::spawn_urgent) threads and a poller of their own.
    pub fn with_urgent_threads(mut self) -> io::Result<Self> {
        self.urgent_runtime = Some(start_executor("helenus-urgent", URGENT_THREADS, true)?);
        Ok(self)
    }

    /// Wraps the application's existing tokio runtime.
    pub fn from_handle(handle: Handle) -> Self {
        TokioRuntime {
            handle,
            owned_runtime: None,
            urgent_runtime: None,
            workers: Arc::default(),
            has_threads_on_demand: false,
        }
    }

    /// Returns a runtime that shares this tokio runtime but tracks its own workers, which have
    /// threads only while they are busy. It must not outlive `self`.
    #[must_use]
    pub fn child(&self) -> Self {
        let mut child = Self::from_handle(self.handle.clone());
        child.has_threads_on_demand = true;
        child
    }

    /// Wraps `future` so that it enters this runtime's context on every poll and can use tokio's
    /// timers and sockets from any executor.
    pub fn with_context<F: Future>(&self, future: F) -> impl Future<Output = F::Output> {
        let handle = self.handle.clone();
        let mut future = Box::pin(future);
        std::future::poll_fn(move |context| {
            let _context = handle.enter();
            future.as_mut().poll(context)
        })
    }

    /// Runs `future` to completion on the calling thread, within tokio's context.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.handle.block_on(future)
    }

    /// Joins all workers. Signal them to stop first.
    pub fn join_workers(&self) {
        self.workers.finished.wait_while(&mut self.workers.count.lock(), |count| *count > 0);
        loop {
            let worker = self.workers.threads.lock().pop();
            let Some(worker) = worker else { return };
            // The panic hook has already reported any panic.
            let _ = worker.join();
        }
    }

    /// Returns whether the calling thread is a worker, which must not join itself.
    #[must_use]
    pub fn is_worker(&self) -> bool {
        let current = thread::current().id();
        self.workers.threads.lock().iter().any(|worker| worker.thread().id() == current)
    }
}

fn start_executor(
    name: &str,
    threads: usize,
    is_urgent: bool,
) -> io::Result<tokio::runtime::Runtime> {
    let blocking_threads = threads.max(*stretch::CORES) + EXTRA_BLOCKING_THREADS;
    let timers = Striped::<Arc<TimerQueue>>::default();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.max(1))
        .max_blocking_threads(blocking_threads + stretch::LEFT_MAX)
        .thread_keep_alive(BLOCKING_THREAD_IDLE_TIME)
        .thread_name(name)
        .on_thread_start(move || {
            IS_EXECUTOR_THREAD.set(true);
            IS_URGENT_THREAD.set(is_urgent);
            EXECUTOR_TIMERS.set(Some(timers.local().clone()));
        })
        .enable_all()
        .build()
}

/// Makes each poll of a task a [`Stretch`].
struct MeasuredTask(BoxFuture<'static, ()>);

impl Future for MeasuredTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        #[cfg(feature = "simulation")]
        stall_if_injected();
        // An application's runtime may not support a handover.
        let _stretch = IS_EXECUTOR_THREAD.get().then(Stretch::poll);
        self.0.as_mut().poll(context)
    }
}

/// Holds every thread that serves requests for as long as the file `$INJECT_STALL_FILE` exists.
#[cfg(feature = "simulation")]
fn stall_if_injected() {
    static FILE: std::sync::LazyLock<Option<std::path::PathBuf>> =
        std::sync::LazyLock::new(|| std::env::var_os("INJECT_STALL_FILE").map(Into::into));
    while FILE.as_ref().is_some_and(|file| !is_urgent_thread() && file.exists()) {
        thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether the calling thread runs only urgent tasks.
#[inline]
pub(crate) fn is_urgent_thread() -> bool {
    IS_URGENT_THREAD.get()
}

/// The executor of a server's request threads.
#[derive(Debug)]
pub(crate) struct RequestExecutor(Handle);

impl RequestExecutor {
    /// Returns whether the calling thread serves requests.
    #[inline]
    pub(crate) fn is_current() -> bool {
        IS_EXECUTOR_THREAD.get() && !is_urgent_thread()
    }

    /// Requires [`RequestExecutor::is_current`].
    pub(crate) fn current() -> RequestExecutor {
        RequestExecutor(Handle::current())
    }

    /// Wakes tasks of this executor.
    ///
    /// A wake-up from another thread takes the lock of the executor's global queue twice, so such a
    /// thread leaves many tasks to a single one.
    pub(crate) fn wake_all(&self, wakers: Vec<Waker>) {
        /// An executor that has stopped drops a task without running it.
        struct WakeOnDrop(Vec<Waker>);
        impl Drop for WakeOnDrop {
            fn drop(&mut self) {
                for waker in self.0.drain(..) {
                    waker.wake();
                }
            }
        }

        let wakers = WakeOnDrop(wakers);
        if wakers.0.len() > DIRECT_WAKEUPS_MAX && !RequestExecutor::is_current() {
            drop(self.0.spawn(async move { drop(wakers) }));
        }
    }
}

impl Drop for TokioRuntime {
    fn drop(&mut self) {
        // Do not block: the last reference may be dropped inside one of this runtime's tasks.
        for runtime in [self.owned_runtime.take(), self.urgent_runtime.take()].into_iter().flatten()
        {
            runtime.shutdown_background();
        }
    }
}

impl ForkJoin for TokioRuntime {
    fn parallelism(&self) -> usize {
        ThreadExecutor.parallelism()
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        ThreadExecutor.fork_join(name, jobs);
    }
}

impl Runtime for TokioRuntime {
    fn spawn(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        drop(self.handle.spawn(MeasuredTask(future)));
    }

    fn spawn_urgent(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        let handle = self.urgent_runtime.as_ref().map_or(&self.handle, |runtime| runtime.handle());
        drop(handle.spawn(MeasuredTask(future)));
    }

    fn spawn_urgent_isolated(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_urgent(name, future);
    }

    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.start_worker(name, future, Priority::Normal);
    }

    fn spawn_background(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.start_worker(name, future, Priority::Background);
    }

    fn yield_to_io(&self, context: &mut Context<'_>) {
        // A task that wakes itself stays runnable, and tokio then polls for I/O only once in 61
        // turns. The first poll of `yield_now` defers the wake-up until after that poll.
        let _ = pin!(tokio::task::yield_now()).poll(context);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if IS_EXECUTOR_THREAD.get()
            && !duration.is_zero()
            && let Some(sleep) =
                EXECUTOR_TIMERS.with_borrow(|timers| Some(timers.as_ref()?.sleep(duration)))
        {
            return Box::pin(sleep);
        }
        Box::pin(Sleep {
            id: NEXT_SLEEP_ID.fetch_add(1, Ordering::Relaxed),
            deadline: Instant::now() + duration,
            handle: self.handle.clone(),
            timer: None,
        })
    }
}

/// Runs `work` on the calling thread. If that is an executor thread, first moves its other tasks to
/// another one, which takes tens of microseconds. If no thread is spare, they wait for `work`.
///
/// This is for a rare, long computation in the middle of a task that cannot move to a worker.
#[cold]
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    static IN_PROGRESS: AtomicUsize = AtomicUsize::new(0);
    struct Count;
    impl Drop for Count {
        fn drop(&mut self) {
            IN_PROGRESS.fetch_sub(1, Ordering::Relaxed);
        }
    }

    // An application's runtime may not support this.
    if !IS_EXECUTOR_THREAD.get() {
        return work();
    }
    let others = IN_PROGRESS.fetch_add(1, Ordering::Relaxed);
    let _count = Count;
    if others >= *stretch::CORES + EXTRA_BLOCKING_THREADS {
        return work();
    }
    tokio::task::block_in_place(work)
}

/// Moves the other tasks of the calling executor thread to another one, for the rest of this poll.
pub(crate) fn hand_over_executor() {
    // Tokio takes the executor back when the closure returns, unless its successor has started. The
    // blocking threads start their work in order, so the successor precedes this marker.
    tokio::task::block_in_place(|| {
        let (marker, has_started) = std::sync::mpsc::channel::<()>();
        drop(tokio::task::spawn_blocking(move || drop(marker)));
        let _ = has_started.recv_timeout(HANDOVER_TIMEOUT);
        thread::sleep(HANDOVER_TIME);
    });
}

/// Lowers the calling thread's priority.
#[cfg(target_os = "linux")]
fn lower_priority(name: &'static str) {
    /// Gives about a quarter of the CPU share of a normal-priority thread on a contended core.
    const BACKGROUND_NICE: i32 = 6;

    if let Err(error) = rustix::process::setpriority_process(None, BACKGROUND_NICE) {
        tracing::debug!(worker = name, %error, "failed to lower thread priority");
    }
}

/// Elsewhere, niceness applies to the whole process.
#[cfg(not(target_os = "linux"))]
fn lower_priority(_name: &'static str) {}

impl TokioRuntime {
    fn start_worker(&self, name: &'static str, future: BoxFuture<'static, ()>, priority: Priority) {
        *self.workers.count.lock() += 1;
        let workers = self.workers.clone();
        let thread =
            Arc::new(WorkerThread { name, priority, handle: self.handle.clone(), workers });
        if self.has_threads_on_demand {
            return OnDemandWorker::spawn(thread, future);
        }
        // On a failure, the future is dropped, so its waiters see their channel or guard close.
        thread.start(|| block_on(future));
    }
}

#[derive(Default)]
struct WorkerSet {
    /// The workers that have not finished, whether or not they have a thread.
    count: Mutex<usize>,
    finished: Condvar,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(PartialEq)]
enum Priority {
    Normal,
    Background,
}

/// Starts the threads of one worker, which counts as running until this is dropped.
pub(super) struct WorkerThread {
    name: &'static str,
    priority: Priority,
    pub(super) handle: Handle,
    workers: Arc<WorkerSet>,
}

impl WorkerThread {
    /// Runs `work` on a new thread. Returns `false` if the system refuses one.
    pub(super) fn start(self: &Arc<Self>, work: impl FnOnce() + Send + 'static) -> bool {
        let this = self.clone();
        // Hold the lock until the thread is listed, so that `is_worker` is accurate from its start.
        let mut threads = self.workers.threads.lock();
        let spawn_result = thread::Builder::new().name(self.name.to_owned()).spawn(move || {
            if this.priority == Priority::Background {
                lower_priority(this.name);
            }
            stretch::measure_jobs();
            let _context = this.handle.enter();
            work();
        });
        match spawn_result {
            Ok(thread) => {
                threads.retain(|thread| !thread.is_finished());
                threads.push(thread);
                true
            }
            Err(error) => {
                tracing::error!(worker = self.name, %error, "failed to spawn thread");
                false
            }
        }
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        *self.workers.count.lock() -= 1;
        self.workers.finished.notify_all();
    }
}

/// A sleep that uses the timer of the executor that polls it: the worker's timer list, or tokio's.
struct Sleep {
    id: u64,
    deadline: Instant,
    handle: Handle,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.deadline {
            return Poll::Ready(());
        }
        let deadline = self.deadline;
        let uses_worker_timer = TIMERS.with_borrow_mut(|timers| {
            let Some(timers) = timers else { return false };
            match timers.iter_mut().find(|timer| timer.id == self.id) {
                Some(timer) => timer.waker.clone_from(context.waker()),
                None => {
                    timers.push(Timer { id: self.id, deadline, waker: context.waker().clone() });
                }
            }
            true
        });
        if uses_worker_timer {
            return Poll::Pending;
        }
        let Sleep { handle, timer, .. } = &mut *self;
        let timer = timer.get_or_insert_with(|| {
            let _context = handle.enter();
            Box::pin(tokio::time::sleep_until(deadline.into()))
        });
        timer.as_mut().poll(context)
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // Fails only during thread exit, when the list is no longer used.
        let _ = TIMERS.try_with(|timers| {
            if let Ok(mut timers) = timers.try_borrow_mut()
                && let Some(timers) = timers.as_mut()
            {
                timers.retain(|timer| timer.id != self.id);
            }
        });
    }
}

/// A pending sleep within [`block_on`].
pub(super) struct Timer {
    id: u64,
    pub(super) deadline: Instant,
    waker: Waker,
}

static NEXT_SLEEP_ID: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread belongs to a tokio runtime that [`TokioRuntime::new`] started.
    static IS_EXECUTOR_THREAD: Cell<bool> = const { Cell::new(false) };
    static IS_URGENT_THREAD: Cell<bool> = const { Cell::new(false) };
    static EXECUTOR_TIMERS: RefCell<Option<Arc<TimerQueue>>> = const { RefCell::new(None) };
    /// The pending sleeps of this thread's [`block_on`]; `None` outside of it.
    static TIMERS: RefCell<Option<Vec<Timer>>> = const { RefCell::new(None) };
    /// Reused across [`block_on`] calls. A late wake-up from an earlier call causes only a spurious
    /// poll.
    static PARKER: Cell<Option<Arc<Parker>>> = const { Cell::new(None) };
}

/// Runs a future on this thread, parking it while the future waits.
pub fn block_on<F: Future>(future: F) -> F::Output {
    // Inside a tokio task, the future would use up that task's budget, and then wait forever for
    // the task to yield.
    let future = pin!(future);
    let future = tokio::task::unconstrained(future);
    let output = block_on_until_idle(future, &mut Vec::new(), None);
    output.unwrap_or_else(|| unreachable!("there is no idle time"))
}

/// Like [`block_on`], but returns `None` once the future has not been woken for `idle_time`.
/// `timers` holds its pending sleeps between calls.
#[inline]
pub(super) fn block_on_until_idle<F: Future>(
    future: F,
    timers: &mut Vec<Timer>,
    idle_time: Option<Duration>,
) -> Option<F::Output> {
    let parker = PARKER.take().unwrap_or_else(|| Arc::new(Parker::new()));
    parker.set_woken();
    let waker = Waker::from(parker.clone());
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    let outer_timers = TIMERS.replace(Some(std::mem::take(timers)));
    let mut idle_at = None;
    let output = loop {
        if parker.take_wakeup() {
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                break Some(output);
            }
            idle_at = idle_time.map(|idle_time| Instant::now() + idle_time);
        } else if idle_at.is_some_and(|idle_at| Instant::now() >= idle_at) {
            break None;
        }
        park(&parker, idle_at);
    };
    *timers = TIMERS.replace(outer_timers).unwrap_or_default();
    PARKER.set(Some(parker));
    output
}

/// Parks until woken or until the earliest deadline or `limit`, and wakes the futures that are due.
fn park(parker: &Parker, limit: Option<Instant>) {
    let now = Instant::now();
    let (due_timers, next_deadline) = TIMERS.with_borrow_mut(|timers| {
        let Some(timers) = timers else { return (Vec::new(), None) };
        let due_timers: Vec<_> = timers.extract_if(.., |timer| timer.deadline <= now).collect();
        (due_timers, timers.iter().map(|timer| timer.deadline).chain(limit).min())
    });
    if !due_timers.is_empty() {
        for timer in due_timers {
            timer.waker.wake();
        }
    } else {
        parker.park(next_deadline.map(|deadline| deadline.saturating_duration_since(now)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::bounded;

    #[test]
    fn workers_and_tasks_sleep_and_communicate() {
        let runtime = Arc::new(TokioRuntime::new(1).unwrap());
        let (sender, mut receiver) = bounded(1);
        let worker_sender = sender.clone();
        let inner = runtime.clone();
        let sleeper = async move {
            inner.sleep(Duration::from_micros(300)).await;
            let _ = worker_sender.send("worker").await;
        };
        runtime.spawn_worker("test-worker", Box::pin(sleeper));
        let inner = runtime.clone();
        let sleeper = async move {
            inner.sleep(Duration::from_millis(2)).await;
            let _ = sender.send("task").await;
        };
        runtime.spawn("test-task", Box::pin(sleeper));
        let mut received = vec![block_on(receiver.recv()), block_on(receiver.recv())];
        received.sort();
        assert_eq!(received, [Some("task"), Some("worker")]);
        assert_eq!(block_on(receiver.recv()), None);
        runtime.join_workers();
    }

    #[test]
    fn blocking_tasks_share_a_few_threads() {
        const TASKS: usize = 32;
        let runtime = TokioRuntime::new(1).unwrap();
        let (sender, mut receiver) = bounded(TASKS);
        for _ in 0..TASKS {
            let sender = sender.clone();
            let task = async move {
                block_in_place(|| std::thread::sleep(Duration::from_millis(10)));
                let _ = sender.send(std::thread::current().id()).await;
            };
            runtime.spawn("test-task", Box::pin(task));
        }
        let mut threads = std::collections::HashSet::new();
        for _ in 0..TASKS {
            threads.insert(block_on(receiver.recv()).unwrap());
        }
        // An idle thread may exit and be replaced, hence the margin.
        assert!((2..TASKS / 2).contains(&threads.len()), "{} threads", threads.len());
    }

    #[test]
    fn sleep_never_returns_early() {
        let runtime = TokioRuntime::new(1).unwrap();
        let start = Instant::now();
        block_on(runtime.sleep(Duration::from_millis(3)));
        assert!(start.elapsed() >= Duration::from_millis(3));
        let start = Instant::now();
        runtime.block_on(runtime.sleep(Duration::from_millis(3)));
        assert!(start.elapsed() >= Duration::from_millis(3));
    }
}
