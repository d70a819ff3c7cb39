//! Background tasks: commit log sync, flush, compaction, verification and timestamp ceiling
//! renewal.

use std::future::poll_fn;
use std::iter::repeat_n;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_platform::signal::Signal;
use helenus_storage::{Budget, ErrorKind, JobKind, JobStep};

use super::Node;
use super::compaction_boost::CompactionPriorityBoost;
use super::failure_policy::needs_disk_watcher;
use helenus_common::config::DurabilityMode;

/// Work budget for one job step. Takes under a millisecond (`storage/tests/it/compaction_load.rs`).
const STEP_UNITS: u64 = 1_000;
/// Delay after a failed job, to avoid a busy loop on a full disk.
const FAILED_JOB_BACKOFF: Duration = Duration::from_millis(500);
/// Interval at which a persistent failure is logged again.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Time the disk must have had free space before recovery is logged.
const DISK_RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// Tombstones become purgeable as time passes, so compaction is checked at least this often.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Used to size the compaction pool when `compaction.threads` is 0.
const CORES_PER_COMPACTOR: usize = 4;
const COMPACTORS_MAX: usize = 8;
/// Distance of the timestamp ceiling from the latest timestamp, and the margin at which it is
/// renewed.
const CEILING_AHEAD_MICROS: i64 = 5_000_000;
const CEILING_RENEW_MARGIN_MICROS: i64 = 2_500_000;
const CEILING_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the timestamp ceiling to record at startup.
///
/// It exceeds the previous run's ceiling by only one second, so that a crash loop does not push
/// timestamps far into the future.
pub(super) fn initial_ceiling(floor: i64, now: i64) -> i64 {
    now.saturating_add(CEILING_AHEAD_MICROS).max(floor.saturating_add(1_000_000))
}

/// Tracks running background tasks so that shutdown can wait for them.
#[derive(Default)]
pub(super) struct TaskTracker {
    running: AtomicUsize,
    finished: Signal,
}

impl TaskTracker {
    pub(super) async fn wait_idle(&self) {
        loop {
            let epoch = self.finished.epoch();
            if self.running.load(Ordering::SeqCst) == 0 {
                return;
            }
            self.finished.wait_past(epoch).await;
        }
    }
}

/// Counts a task as running until dropped, including on panic.
struct TaskGuard(Node);

impl TaskGuard {
    fn new(node: &Node) -> Self {
        node.shared.background.running.fetch_add(1, Ordering::SeqCst);
        Self(node.clone())
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        let count = &self.0.shared.background;
        count.running.fetch_sub(1, Ordering::SeqCst);
        count.finished.notify_all();
    }
}

impl Node {
    /// Returns the number of compaction threads.
    pub(super) fn compactors(&self) -> usize {
        match self.shared.config.compaction_threads {
            0 => {
                let cores = self.shared.platform.runtime.parallelism();
                cores.div_ceil(CORES_PER_COMPACTOR).clamp(1, COMPACTORS_MAX)
            }
            threads => threads,
        }
    }

    /// Spawns the background tasks. Called once after opening.
    pub(super) fn start_background(&self) {
        let runtime = self.shared.platform.runtime.as_ref();
        let kinds = [(JobKind::LogSync, "helenus-log"), (JobKind::Flush, "helenus-flush")];
        self.engine().set_compaction_rate(self.shared.config.compaction_bytes_per_second);
        let compactors = self.compactors();
        let compaction = repeat_n((JobKind::Compaction, "helenus-compact"), compactors);
        // A periodic sync can be slow, so a second log task allocates the next segment meanwhile
        // and writes the records that connections do not write themselves.
        let verification = [(JobKind::Verification, "helenus-verify")];
        for _ in 0..compactors {
            let running = TaskGuard::new(self);
            let work = async move { running.0.catch_up_with_compactions().await };
            runtime.spawn_worker("helenus-compact-boost", Box::pin(work));
        }
        let is_periodic = self.shared.config.durability == DurabilityMode::Periodic;
        let second_log_task = is_periodic.then_some((JobKind::LogSync, "helenus-log-2"));
        for (kind, name) in
            kinds.into_iter().chain(compaction).chain(verification).chain(second_log_task)
        {
            let running = TaskGuard::new(self);
            let work: BoxFuture<'static, ()> =
                Box::pin(async move { running.0.run_jobs(kind).await });
            match kind {
                JobKind::LogSync => runtime.spawn_worker(name, work),
                JobKind::Flush | JobKind::Compaction | JobKind::Verification => {
                    runtime.spawn_background(name, work);
                }
            }
        }
        if needs_disk_watcher(&self.shared.config) {
            self.spawn_tracked("disk-watch", Node::watch_disk);
        }
        let running = TaskGuard::new(self);
        runtime.spawn_worker(
            "helenus-clock",
            Box::pin(async move { running.0.renew_timestamp_ceiling().await }),
        );
    }

    /// Like [`Node::spawn_tracked`], but on a thread that may block on disk I/O.
    pub(super) fn spawn_tracked_worker(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        let running = TaskGuard::new(self);
        let tracked = async move {
            work.await;
            drop(running);
        };
        self.shared.platform.runtime.spawn_worker(name, Box::pin(tracked));
    }

    /// Spawns a task that `close` waits for. The task must exit promptly once the node is stopping.
    pub(super) fn spawn_tracked<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        task: impl FnOnce(Node) -> F,
    ) {
        let running = TaskGuard::new(self);
        let task = task(self.clone());
        let tracked = async move {
            task.await;
            drop(running);
        };
        self.shared.platform.runtime.spawn(name, Box::pin(tracked));
    }

    /// Runs compactions at request thread priority while compaction is behind, so that an
    /// overloaded node slows down instead of filling its disk.
    async fn catch_up_with_compactions(&self) {
        let (engine, runtime) = (self.engine(), self.shared.platform.runtime.as_ref());
        let signal = engine.work_signal(JobKind::Compaction);
        let (mut last_error, boost) = ((None, Duration::ZERO), &self.shared.compaction_boost);
        loop {
            let epoch = signal.epoch();
            if self.is_stopping() {
                return;
            }
            let boosted = boost.take();
            let is_behind = boosted.is_none() && engine.has_compaction_backlog();
            let due = if is_behind { engine.next_job(JobKind::Compaction) } else { boosted };
            if let Some(job) = due {
                self.run_job(JobKind::Compaction, job, &mut last_error, None).await;
                continue;
            }
            if is_behind {
                boost.request_job();
            }
            wait(runtime, COMPACTION_CHECK_INTERVAL, signal, epoch).await;
        }
    }

    async fn run_jobs(&self, kind: JobKind) {
        let engine = self.engine();
        let runtime = self.shared.platform.runtime.as_ref();
        let signal = engine.work_signal(kind);
        let mut last_error = (None, Duration::ZERO);
        loop {
            let mut epoch = signal.epoch();
            if self.is_stopping() {
                return;
            }
            if let Some(job) = engine.next_job(kind) {
                let boost_queue =
                    (kind == JobKind::Compaction).then_some(&self.shared.compaction_boost);
                epoch = self.run_job(kind, job, &mut last_error, boost_queue).await;
                // The log sync job is always available. When it finishes, there is nothing left to
                // sync.
                if kind != JobKind::LogSync || self.is_stopping() {
                    continue;
                }
                // The job may have finished because of shutdown, which is signaled only once.
                if self.is_stopping() {
                    return;
                }
            }
            match kind {
                JobKind::Compaction => {
                    wait(runtime, COMPACTION_CHECK_INTERVAL, signal, epoch).await
                }
                _ => signal.wait_past(epoch).await,
            }
        }
    }

    /// Runs a job until it finishes or is handed to a boosted thread. Returns the work signal's
    /// epoch from before the last step.
    async fn run_job(
        &self,
        kind: JobKind,
        mut job: helenus_storage::Job,
        (last_message, logged_at): &mut (Option<String>, Duration),
        boost_queue: Option<&CompactionPriorityBoost>,
    ) -> u64 {
        let runtime = self.shared.platform.runtime.as_ref();
        let signal = self.engine().work_signal(kind);
        loop {
            let epoch = signal.epoch();
            if self.is_stopping() {
                return epoch;
            }
            match job.step(&mut Budget::new(STEP_UNITS)) {
                Ok(JobStep::Again) => {
                    if let Some(boost) = boost_queue {
                        let Some(retained) = boost.offer(job) else {
                            signal.notify_all();
                            return epoch;
                        };
                        job = retained;
                    }
                    yield_now().await;
                }
                Ok(JobStep::Done) => {
                    self.log_done(kind);
                    return epoch;
                }
                Ok(JobStep::WaitUntil(at)) => {
                    let delay = at.saturating_sub(self.shared.platform.clock.monotonic());
                    wait(runtime, delay, signal, epoch).await;
                }
                Err(error) => {
                    // Normalize disk-full errors, since each attempt names a different file.
                    let text = match error.kind() {
                        ErrorKind::DiskFull => "disk full".to_owned(),
                        _ => error.to_string(),
                    };
                    let is_new = last_message.as_ref() != Some(&text);
                    let now = self.shared.platform.clock.monotonic();
                    // Jobs are retried frequently, so log only the first failure and periodic
                    // reminders.
                    if is_new || now >= *logged_at + ERROR_LOG_INTERVAL {
                        (*last_message, *logged_at) = (Some(text), now);
                        log_job_error(kind, &error);
                    }
                    let stopped = &self.shared.stopped;
                    wait(runtime, FAILED_JOB_BACKOFF, stopped, stopped.epoch()).await;
                    return epoch;
                }
            }
        }
    }

    fn log_done(&self, kind: JobKind) {
        let metrics = self.engine().metrics();
        match kind {
            JobKind::LogSync | JobKind::Verification => {}
            JobKind::Flush => tracing::debug!(
                flushes = metrics.flushes.get(),
                total_bytes = metrics.flush_bytes.get(),
                "flushed a memtable"
            ),
            JobKind::Compaction => tracing::debug!(
                compactions = metrics.compactions.get(),
                total_bytes_read = metrics.compaction_bytes_read.get(),
                total_bytes_written = metrics.compaction_bytes_written.get(),
                "compacted SSTables"
            ),
        }
    }

    async fn renew_timestamp_ceiling(&self) {
        let runtime = self.shared.platform.runtime.as_ref();
        let (mut is_failing, mut disk_monitor) = (false, DiskFullMonitor::default());
        loop {
            let epoch = self.shared.stopped.epoch();
            if self.is_stopping() {
                return;
            }
            disk_monitor.poll(self);
            let last = self.timestamps().last();
            let margin = self.shared.identity.get().timestamp_ceiling.saturating_sub(last);
            if margin < CEILING_RENEW_MARGIN_MICROS {
                let raised = self.raise_timestamp_ceiling(last + CEILING_AHEAD_MICROS);
                if let Err(error) = &raised
                    && !is_failing
                {
                    tracing::warn!(%error, "failed to persist the timestamp ceiling");
                }
                is_failing = raised.is_err();
            }
            wait(runtime, CEILING_CHECK_INTERVAL, &self.shared.stopped, epoch).await;
        }
    }
}

/// Logs once when the disk fills up and once when it recovers.
#[derive(Default)]
struct DiskFullMonitor {
    is_full: bool,
    /// The time at which free space became available again.
    recovered_at: Option<Duration>,
}

impl DiskFullMonitor {
    fn poll(&mut self, node: &Node) {
        let now = node.platform().clock.monotonic();
        match node.engine().disk_full() {
            Some(error) if !self.is_full => {
                tracing::error!(
                    %error,
                    "the disk is full: rejecting writes, which other replicas will hint; \
                     free space, for example with `helenus clearsnapshot`"
                );
                (self.is_full, self.recovered_at) = (true, None);
            }
            Some(_) => self.recovered_at = None,
            None if self.is_full
                && now >= *self.recovered_at.get_or_insert(now) + DISK_RECOVERY_DELAY =>
            {
                tracing::info!("disk space recovered; accepting writes");
                self.is_full = false;
            }
            None => {}
        }
    }
}

fn log_job_error(kind: JobKind, error: &helenus_storage::Error) {
    match error.kind() {
        // Logged by `DiskFullMonitor`.
        ErrorKind::DiskFull if kind == JobKind::Flush => {}
        ErrorKind::DiskFull => {
            tracing::warn!(?kind, %error, "background job is waiting for disk space");
        }
        ErrorKind::Corrupt => tracing::error!(?kind, %error, "corrupt file detected"),
        _ => tracing::error!(?kind, %error, "background job failed, retrying"),
    }
}

/// Waits until `delay` elapses or `signal` advances past `epoch`.
pub(super) async fn wait(runtime: &dyn Runtime, delay: Duration, signal: &Signal, epoch: u64) {
    let mut sleep = runtime.sleep(delay);
    let mut signaled = pin!(signal.wait_past(epoch));
    poll_fn(|context| {
        if signaled.as_mut().poll(context).is_ready() || sleep.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        Poll::Pending
    })
    .await;
}

/// Yields to the executor. Only matters in simulation, where all tasks share one thread.
async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if yielded {
            return Poll::Ready(());
        }
        yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
