//! The CPU time that work really uses before it yields, whatever was estimated for it.
//!
//! A *stretch* is one poll of a task on an executor thread, or one job of a pool. Loops over values
//! that a client controls pass *checkpoints*, which read the thread's clock now and then:
//!
//! - A [`Meter`](crate::meter::Meter) is a checkpoint that can restart or stop its request.
//! - [`checkpoint`] is for work that must not fail, such as applying a logged write.
//!
//! A stretch that goes on for long *leaves* its executor or pool: it keeps its thread, and another
//! thread takes over the work that waits behind it. Together, the stretches that have left use at
//! most as many cores as there are.
//!
//! Only the threads of the real runtime are measured, so a simulation stays deterministic.

#![expect(clippy::disallowed_methods, reason = "only real threads are measured")]

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use crate::clock::{Clock, RealClock};
use crate::runtime::real::hand_over_executor;

/// The CPU time after which a poll leaves its executor.
const POLL_TIME_MAX: Duration = Duration::from_millis(5);
/// The CPU time after which a job may leave its pool.
const JOB_TIME_MAX: Duration = Duration::from_millis(25);
/// The CPU clock takes a system call, so it is read at most once in this time.
const READING_INTERVAL: Duration = Duration::from_micros(250);
/// Checkpoints that are further apart than this show that a loop lacks one.
const GAP_MAX: Duration = Duration::from_millis(50);
/// The input between two looks at the clock by [`checkpoint`], and the least that one call counts.
const INTERVAL_BYTES: usize = 8 << 10;
const CALL_BYTES: usize = 32;
/// The charges that a stretch collects before it adds them to the total, which all threads share.
const UNPUBLISHED_NANOS_MAX: u64 = 500_000;
/// The most stretches that may have left at once. Jobs may be half of them.
pub(crate) const LEFT_MAX: usize = 64;

pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
static CLOCK: LazyLock<RealClock> = LazyLock::new(RealClock::new);
static NEXT_ID: AtomicU64 = AtomicU64::new(0);
static LEFT: AtomicUsize = AtomicUsize::new(0);
static LEFT_TOTAL: AtomicU64 = AtomicU64::new(0);
static LATE_CHECKPOINTS: AtomicU64 = AtomicU64::new(0);
static CHARGED_NANOS: AtomicU64 = AtomicU64::new(0);

/// Lets another worker of a pool take the place of the calling one.
pub(crate) type LeavePool = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Poll,
    Job,
}

/// What is known of a stretch from its first checkpoint on.
#[derive(Clone, Copy)]
struct Progress {
    id: u64,
    read_at: Instant,
    /// The thread's CPU time at `read_at`. Most stretches end before it is first read.
    thread_time: Option<Duration>,
    /// The CPU time since it was first read.
    used: Duration,
    /// The value of `used` from which a poll hands over its executor.
    leave_at: Duration,
    has_left: bool,
    charged_nanos: u64,
}

thread_local! {
    static IS_REAL_WORKER: Cell<bool> = const { Cell::new(false) };
    static KIND: Cell<Option<Kind>> = const { Cell::new(None) };
    static PROGRESS: Cell<Option<Progress>> = const { Cell::new(None) };
    /// See [`is_slow`].
    static IS_SLOW: Cell<bool> = const { Cell::new(false) };
    static INPUT_BYTES: Cell<usize> = const { Cell::new(0) };
    static LEAVE_POOL: RefCell<Option<LeavePool>> = const { RefCell::new(None) };
}

/// Totals of this process, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct StretchStats {
    /// Stretches that have left their executor or pool.
    pub left: u64,
    /// Checkpoints that came more than 50 ms of CPU time after the previous one.
    pub late_checkpoints: u64,
    /// The estimates charged to meters, without the last 0.1 ms of each.
    pub charged: Duration,
}

/// Returns the totals of this process.
pub fn stats() -> StretchStats {
    StretchStats {
        left: LEFT_TOTAL.load(Relaxed),
        late_checkpoints: LATE_CHECKPOINTS.load(Relaxed),
        charged: Duration::from_nanos(CHARGED_NANOS.load(Relaxed)),
    }
}

/// Precedes a step of work on `bytes` of input. If the thread's executor has waited for long, hands
/// it to another thread. It may sleep for a while, but never fails.
#[inline]
pub fn checkpoint(bytes: usize) {
    let total = INPUT_BYTES.get().saturating_add(bytes.max(CALL_BYTES));
    if total < INTERVAL_BYTES {
        return INPUT_BYTES.set(total);
    }
    INPUT_BYTES.set(0);
    if measure(0).is_some() {
        // Without a spare thread, the work goes on where it is.
        let _ = leave_executor_if_due(false);
        IS_SLOW.set(true);
    }
}

/// Hands the thread's executor to another thread now, because long work without checkpoints follows.
#[cold]
pub fn leave() {
    if measure(0).is_some() {
        // Without a spare thread, the work goes on where it is.
        let _ = leave_executor_if_due(true);
    }
}

/// Returns whether the steps of this stretch may be slow, so that a meter must check the next one.
#[inline]
pub(crate) fn is_slow() -> bool {
    IS_SLOW.get()
}

/// Returns whether the current stretch has left its executor or pool. A task that has more work should
/// yield then, so that it sees what has happened meanwhile.
#[inline]
pub fn has_left() -> bool {
    PROGRESS.get().is_some_and(|progress| progress.has_left)
}

/// Returns the real time since an arbitrary origin, in milliseconds.
pub(crate) fn now_millis() -> u64 {
    CLOCK.monotonic().as_millis() as u64
}

/// Measures the current stretch until it is dropped.
pub(crate) struct Stretch(());

impl Stretch {
    /// Begins a poll on an executor thread.
    #[inline]
    pub(crate) fn poll() -> Stretch {
        KIND.set(Some(Kind::Poll));
        Stretch(())
    }

    /// Runs the job of a pool, and returns whether it has called `leave`.
    pub(crate) fn run_job(leave: &LeavePool, job: impl FnOnce()) -> bool {
        if !IS_REAL_WORKER.get() {
            job();
            return false;
        }
        KIND.set(Some(Kind::Job));
        let _stretch = Stretch(());
        LEAVE_POOL.set(Some(leave.clone()));
        job();
        LEAVE_POOL.take().is_none()
    }
}

impl Drop for Stretch {
    #[inline]
    fn drop(&mut self) {
        if PROGRESS.get().is_some() {
            finish();
        }
        KIND.set(None);
    }
}

#[cold]
fn finish() {
    let Some(mut progress) = PROGRESS.take() else { return };
    IS_SLOW.set(false);
    if progress.thread_time.is_some() {
        progress.read_clock();
    }
    CHARGED_NANOS.fetch_add(progress.charged_nanos, Relaxed);
    if progress.has_left {
        LEFT.fetch_sub(1, Relaxed);
    }
}

/// Makes the jobs that the calling thread runs count as stretches.
pub(crate) fn measure_jobs() {
    IS_REAL_WORKER.set(true);
}

impl Progress {
    /// Returns the CPU time since the previous reading, or zero if that is too recent.
    fn read_clock(&mut self) -> Duration {
        let elapsed = self.read_at.elapsed();
        if elapsed < READING_INTERVAL {
            return Duration::ZERO;
        }
        self.read_at += elapsed;
        let now = CLOCK.thread_time();
        let Some(previous) = self.thread_time.replace(now) else {
            // The thread may also have waited, but leaving too early does no harm.
            self.leave_at = self.leave_at.saturating_sub(elapsed);
            return Duration::ZERO;
        };
        let gap = now.saturating_sub(previous);
        if gap > GAP_MAX {
            LATE_CHECKPOINTS.fetch_add(1, Relaxed);
        }
        self.used += gap;
        gap
    }

    fn try_leave(&mut self, left_max: usize) -> bool {
        let increment = |count| (count < left_max).then_some(count + 1);
        if !self.has_left && LEFT.try_update(Relaxed, Relaxed, increment).is_ok() {
            self.has_left = true;
            LEFT_TOTAL.fetch_add(1, Relaxed);
        }
        self.has_left
    }
}

/// A point in the CPU time of a stretch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) stretch: u64,
    pub(crate) used: Duration,
}

/// Reads the clock for a checkpoint that has charged `charged_nanos`. Returns `None` outside of a
/// stretch.
#[cold]
pub(crate) fn measure(charged_nanos: u64) -> Option<Reading> {
    KIND.get()?;
    let mut progress = PROGRESS.get().unwrap_or_else(|| Progress {
        id: NEXT_ID.fetch_add(1, Relaxed),
        read_at: Instant::now(),
        thread_time: None,
        used: Duration::ZERO,
        leave_at: POLL_TIME_MAX,
        has_left: false,
        charged_nanos: 0,
    });
    progress.charged_nanos = progress.charged_nanos.saturating_add(charged_nanos);
    if progress.charged_nanos >= UNPUBLISHED_NANOS_MAX {
        CHARGED_NANOS.fetch_add(std::mem::take(&mut progress.charged_nanos), Relaxed);
    }
    let gap = progress.read_clock();
    PROGRESS.set(Some(progress));
    IS_SLOW.set(gap > 2 * READING_INTERVAL);
    if progress.has_left && !gap.is_zero() {
        // Unlike a semaphore, this cannot deadlock with the locks that the work holds.
        let surplus = LEFT.load(Relaxed).saturating_sub(*CORES);
        std::thread::sleep(gap.min(JOB_TIME_MAX) * surplus as u32 / *CORES as u32);
    }
    Some(Reading { stretch: progress.id, used: progress.used })
}

/// As many stretches as may have left already.
pub(crate) struct NoSpareThread;

/// Hands the executor of a measured poll to another thread, if the poll has been long or
/// `will_be_long`.
pub(crate) fn leave_executor_if_due(will_be_long: bool) -> Result<(), NoSpareThread> {
    let (Some(Kind::Poll), Some(mut progress)) = (KIND.get(), PROGRESS.get()) else {
        return Ok(());
    };
    let is_due = progress.used >= progress.leave_at || will_be_long && !progress.has_left;
    if !is_due {
        return Ok(());
    }
    if !progress.try_leave(LEFT_MAX) {
        return Err(NoSpareThread);
    }
    // A handover can lose a race and come undone, so it is repeated at growing intervals.
    progress.leave_at = 2 * progress.used + POLL_TIME_MAX;
    PROGRESS.set(Some(progress));
    hand_over_executor();
    Ok(())
}

/// Lets the pool of a measured job start another worker, if the job has been long.
pub(crate) fn leave_pool_if_due() {
    let (Some(Kind::Job), Some(mut progress)) = (KIND.get(), PROGRESS.get()) else { return };
    if progress.used < JOB_TIME_MAX || progress.has_left || !progress.try_leave(LEFT_MAX / 2) {
        return;
    }
    PROGRESS.set(Some(progress));
    if let Some(leave) = LEAVE_POOL.take() {
        leave();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::mpsc;

    use super::*;
    use crate::meter::{LimitExceeded, Meter, WorkClass};
    use crate::pool::{BlockingPool, ClientId};
    use crate::runtime::{Runtime, TokioRuntime};

    const PATIENCE: Duration = Duration::from_secs(60);

    /// Returns work that passes `checkpoint` until the second piece of work has run, and then reports.
    fn long_and_short_work(
        checkpoint: fn(),
    ) -> (impl FnOnce() + Send, impl FnOnce() + Send, mpsc::Receiver<()>) {
        let is_done = Arc::new(AtomicBool::new(false));
        let was_done = is_done.clone();
        let (sender, receiver) = mpsc::channel();
        let long = move || {
            sender.send(()).unwrap();
            while !was_done.load(Relaxed) {
                checkpoint();
            }
            sender.send(()).unwrap();
        };
        (long, move || is_done.store(true, Relaxed), receiver)
    }

    #[test]
    fn long_poll_leaves_the_only_executor_thread() {
        let runtime = TokioRuntime::new(1).unwrap();
        let (long, short, reports) = long_and_short_work(|| checkpoint(0));
        runtime.spawn("long", Box::pin(async move { long() }));
        reports.recv_timeout(PATIENCE).unwrap();
        runtime.spawn("short", Box::pin(async move { short() }));
        reports.recv_timeout(PATIENCE).unwrap();
    }

    #[test]
    fn long_job_leaves_the_only_worker_of_its_pool() {
        let runtime = Arc::new(TokioRuntime::new(1).unwrap());
        let pool = BlockingPool::new(runtime, Arc::new(RealClock::new()), "test", 1, 8);
        let (long, short, reports) =
            long_and_short_work(|| Meter::default().charge(1_000_000).unwrap());
        pool.submit(ClientId(1), long).unwrap();
        reports.recv_timeout(PATIENCE).unwrap();
        pool.submit(ClientId(2), short).unwrap();
        reports.recv_timeout(PATIENCE).unwrap();
    }

    #[test]
    fn request_that_is_charged_nothing_still_exceeds_its_allowance() {
        let runtime = TokioRuntime::new(1).unwrap();
        let (sender, receiver) = mpsc::channel();
        let request = async move {
            let meter = Meter::new(WorkClass::Inline, None);
            while meter.charge(0).is_ok() {}
            sender.send(meter.check()).unwrap();
        };
        runtime.spawn("request", Box::pin(request));
        assert_eq!(receiver.recv_timeout(PATIENCE), Ok(Err(LimitExceeded::Allowance)));
    }

    #[test]
    fn other_threads_are_not_measured() {
        assert!(measure(0).is_none());
    }
}
