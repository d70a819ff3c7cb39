//! The work that nobody waits for by name: syncing the log, flushing, compacting, and keeping the
//! promise about timestamps.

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
use super::faults::is_watched;
use super::passed_jobs::PassedJobs;
use helenus_common::config::DurabilityMode;

/// Work of one step of a job: less than a millisecond (`storage/tests/it/compaction_load.rs`).
const STEP_UNITS: u64 = 1_000;
/// Rest after a job has failed, so that a full disk is not tried a thousand times a second.
const FAILED_JOB_PAUSE: Duration = Duration::from_millis(500);
/// A failure that goes on is logged again after this long.
const REPEAT_COMPLAINT: Duration = Duration::from_secs(60);
/// There must have been room on the disk for so long before it is said that it is not full any more.
const ROOM_FOR: Duration = Duration::from_secs(5);
/// What may be purged changes with time alone, so compaction is asked for at least this often.
const COMPACTION_CHECK: Duration = Duration::from_secs(30);
/// Cores for each thread that compacts, and most of these, unless the configuration says.
const CORES_PER_COMPACTOR: usize = 4;
const COMPACTORS_MAX: usize = 8;
/// How far the promise about timestamps reaches ahead, and when it is renewed.
const CEILING_AHEAD_MICROS: i64 = 5_000_000;
const CEILING_LEFT_MICROS_MIN: i64 = 2_500_000;
const CEILING_CHECK: Duration = Duration::from_millis(500);

/// The promise that a node opens with: ahead of the clock, and of what an earlier run may have
/// given out by a second only, so that a node which is killed again and again does not run away.
pub(super) fn first_ceiling(floor: i64, now: i64) -> i64 {
    now.saturating_add(CEILING_AHEAD_MICROS).max(floor.saturating_add(1_000_000))
}

/// Counts tasks, so that closing can wait for their end.
#[derive(Default)]
pub(super) struct Count {
    running: AtomicUsize,
    ended: Signal,
}

impl Count {
    pub(super) async fn all_ended(&self) {
        loop {
            let epoch = self.ended.epoch();
            if self.running.load(Ordering::SeqCst) == 0 {
                return;
            }
            self.ended.wait_past(epoch).await;
        }
    }
}

/// Counts one task as long as it lives, also when it panics.
struct Running(Node);

impl Running {
    fn new(node: &Node) -> Self {
        node.shared.background.running.fetch_add(1, Ordering::SeqCst);
        Self(node.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let count = &self.0.shared.background;
        count.running.fetch_sub(1, Ordering::SeqCst);
        count.ended.notify_all();
    }
}

impl Node {
    /// Threads that compact.
    pub(super) fn compactors(&self) -> usize {
        match self.shared.config.compaction_threads {
            0 => {
                let cores = self.shared.world.runtime.width();
                cores.div_ceil(CORES_PER_COMPACTOR).clamp(1, COMPACTORS_MAX)
            }
            threads => threads,
        }
    }

    /// Starts the background work; once, after opening.
    pub(super) fn start_background(&self) {
        let runtime = self.shared.world.runtime.as_ref();
        let kinds = [(JobKind::LogSync, "helenus-log"), (JobKind::Flush, "helenus-flush")];
        self.engine().set_compaction_rate(self.shared.config.compaction_bytes_per_second);
        let compactors = self.compactors();
        let compaction = repeat_n((JobKind::Compaction, "helenus-compact"), compactors);
        // A sync of all that was written in a period can take long; somebody must make the next
        // segment meanwhile, and write what is not written by connections themselves.
        let others = [(JobKind::Verification, "helenus-verify")];
        for _ in 0..compactors {
            let running = Running::new(self);
            let work = async move { running.0.catch_up_with_compactions().await };
            runtime.spawn_worker("helenus-compact-more", Box::pin(work));
        }
        let is_periodic = self.shared.config.durability == DurabilityMode::Periodic;
        let second = is_periodic.then_some((JobKind::LogSync, "helenus-log-2"));
        for (kind, name) in kinds.into_iter().chain(compaction).chain(others).chain(second) {
            let running = Running::new(self);
            let work: BoxFuture<'static, ()> =
                Box::pin(async move { running.0.run_jobs(kind).await });
            match kind {
                JobKind::LogSync => runtime.spawn_worker(name, work),
                JobKind::Flush | JobKind::Compaction | JobKind::Verification => {
                    runtime.spawn_background(name, work);
                }
            }
        }
        if is_watched(&self.shared.config) {
            self.spawn_counted("disk-watch", Node::watch_disk);
        }
        let running = Running::new(self);
        runtime.spawn_worker(
            "helenus-clock",
            Box::pin(async move { running.0.keep_timestamp_promise().await }),
        );
    }

    /// As [`Node::spawn_counted`], on a thread that may wait for the disk.
    pub(super) fn spawn_counted_worker(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        let running = Running::new(self);
        let counted = async move {
            work.await;
            drop(running);
        };
        self.shared.world.runtime.spawn_worker(name, Box::pin(counted));
    }

    /// Starts a task that closing waits for; it must end soon after the node begins to stop.
    pub(super) fn spawn_counted<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        task: impl FnOnce(Node) -> F,
    ) {
        let running = Running::new(self);
        let task = task(self.clone());
        let counted = async move {
            task.await;
            drop(running);
        };
        self.shared.world.runtime.spawn(name, Box::pin(counted));
    }

    /// Compacts as long as compactions fall behind, with the priority of the threads that serve
    /// requests: a node that is given more writes than it can keep up with becomes slower then, and
    /// not fuller and fuller.
    async fn catch_up_with_compactions(&self) {
        let (engine, runtime) = (self.engine(), self.shared.world.runtime.as_ref());
        let signal = engine.work_signal(JobKind::Compaction);
        let (mut complaint, passed_jobs) = ((None, Duration::ZERO), &self.shared.passed_jobs);
        loop {
            let epoch = signal.epoch();
            if self.is_stopping() {
                return;
            }
            let passed = passed_jobs.take();
            let is_behind = passed.is_none() && engine.are_compactions_behind();
            let due = if is_behind { engine.next_job(JobKind::Compaction) } else { passed };
            if let Some(job) = due {
                self.run_job(JobKind::Compaction, job, &mut complaint, None).await;
                continue;
            }
            if is_behind {
                passed_jobs.ask();
            }
            wait(runtime, COMPACTION_CHECK, signal, epoch).await;
        }
    }

    async fn run_jobs(&self, kind: JobKind) {
        let engine = self.engine();
        let runtime = self.shared.world.runtime.as_ref();
        let signal = engine.work_signal(kind);
        let mut complaint = (None, Duration::ZERO);
        loop {
            let mut epoch = signal.epoch();
            if self.is_stopping() {
                return;
            }
            if let Some(job) = engine.next_job(kind) {
                let pass_on = (kind == JobKind::Compaction).then_some(&self.shared.passed_jobs);
                epoch = self.run_job(kind, job, &mut complaint, pass_on).await;
                // The log's job is always there; when it ends there is nothing to sync.
                if kind != JobKind::LogSync || self.is_stopping() {
                    continue;
                }
                // The job may have ended because the node stops, which is not signalled twice.
                if self.is_stopping() {
                    return;
                }
            }
            match kind {
                JobKind::Compaction => wait(runtime, COMPACTION_CHECK, signal, epoch).await,
                _ => signal.wait_past(epoch).await,
            }
        }
    }

    /// Runs a job to its end, or until it is passed on; answers the epoch of the work signal before its
    /// last step.
    async fn run_job(
        &self,
        kind: JobKind,
        mut job: helenus_storage::Job,
        (said, said_at): &mut (Option<String>, Duration),
        pass_on: Option<&PassedJobs>,
    ) -> u64 {
        let runtime = self.shared.world.runtime.as_ref();
        let signal = self.engine().work_signal(kind);
        loop {
            let epoch = signal.epoch();
            if self.is_stopping() {
                return epoch;
            }
            match job.step(&mut Budget::new(STEP_UNITS)) {
                Ok(JobStep::Again) => {
                    if let Some(passed_jobs) = pass_on {
                        let Some(kept) = passed_jobs.pass(job) else {
                            signal.notify_all();
                            return epoch;
                        };
                        job = kept;
                    }
                    yield_now().await;
                }
                Ok(JobStep::Done) => {
                    self.log_done(kind);
                    return epoch;
                }
                Ok(JobStep::WaitUntil(at)) => {
                    let pause = at.saturating_sub(self.shared.world.clock.monotonic());
                    wait(runtime, pause, signal, epoch).await;
                }
                Err(error) => {
                    // Each try names another new file.
                    let text = match error.kind() {
                        ErrorKind::DiskFull => "no room".to_owned(),
                        _ => error.to_string(),
                    };
                    let is_new = said.as_ref() != Some(&text);
                    let now = self.shared.world.clock.monotonic();
                    // One line when it begins, and then now and again: it is tried every second.
                    if is_new || now >= *said_at + REPEAT_COMPLAINT {
                        (*said, *said_at) = (Some(text), now);
                        complain(kind, &error);
                    }
                    let stopped = &self.shared.stopped;
                    wait(runtime, FAILED_JOB_PAUSE, stopped, stopped.epoch()).await;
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
                bytes_so_far = metrics.flush_bytes.get(),
                "flushed a memtable"
            ),
            JobKind::Compaction => tracing::debug!(
                compactions = metrics.compactions.get(),
                bytes_read_so_far = metrics.compaction_bytes_read.get(),
                bytes_written_so_far = metrics.compaction_bytes_written.get(),
                "compacted SSTables"
            ),
        }
    }

    async fn keep_timestamp_promise(&self) {
        let runtime = self.shared.world.runtime.as_ref();
        let (mut is_broken, mut room) = (false, Room::default());
        loop {
            let epoch = self.shared.stopped.epoch();
            if self.is_stopping() {
                return;
            }
            room.look(self);
            let last = self.timestamps().last();
            let left = self.shared.identity.get().timestamp_ceiling.saturating_sub(last);
            if left < CEILING_LEFT_MICROS_MIN {
                let raised = self.raise_timestamp_ceiling(last + CEILING_AHEAD_MICROS);
                if let Err(error) = &raised
                    && !is_broken
                {
                    tracing::warn!(%error, "cannot record which timestamps may have been given out");
                }
                is_broken = raised.is_err();
            }
            wait(runtime, CEILING_CHECK, &self.shared.stopped, epoch).await;
        }
    }
}

/// Tells the log when the disk gets full and when there is room again: once each.
#[derive(Default)]
struct Room {
    is_full: bool,
    /// Since when there is room again.
    since: Option<Duration>,
}

impl Room {
    fn look(&mut self, node: &Node) {
        let now = node.world().clock.monotonic();
        match node.engine().disk_full() {
            Some(error) if !self.is_full => {
                tracing::error!(
                    %error,
                    "the disk is full: this node refuses writes until there is room, and other \
                     replicas keep hints for it; free space, for instance with `helenus clearsnapshot`"
                );
                (self.is_full, self.since) = (true, None);
            }
            Some(_) => self.since = None,
            None if self.is_full && now >= *self.since.get_or_insert(now) + ROOM_FOR => {
                tracing::info!("there is room on the disk again, and this node takes writes");
                self.is_full = false;
            }
            None => {}
        }
    }
}

fn complain(kind: JobKind, error: &helenus_storage::Error) {
    match error.kind() {
        // `Room` tells of it.
        ErrorKind::DiskFull if kind == JobKind::Flush => {}
        ErrorKind::DiskFull => {
            tracing::warn!(?kind, %error, "background work finds no room on the disk and waits for it");
        }
        ErrorKind::Corrupt => tracing::error!(?kind, %error, "a damaged file was found"),
        _ => tracing::error!(?kind, %error, "background work failed and will be tried again"),
    }
}

/// Waits until `pause` is over or `signal` has moved past `epoch`.
pub(super) async fn wait(runtime: &dyn Runtime, pause: Duration, signal: &Signal, epoch: u64) {
    let mut sleep = runtime.sleep(pause);
    let mut moved = pin!(signal.wait_past(epoch));
    poll_fn(|context| {
        if moved.as_mut().poll(context).is_ready() || sleep.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        Poll::Pending
    })
    .await;
}

/// Lets others run; on a thread of its own that is nobody, in a simulation it is everybody.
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
