//! Storage maintenance: commit log sync, flush, compaction, index builds, verification and
//! timestamp ceiling renewal.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use helenus_platform::cpu::yield_cpu;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::{Signal, any_notified};
use helenus_storage::model::{TableId, Token};
use helenus_storage::{Budget, CorruptSsTable, Engine, ErrorKind, JobKind, JobStep};

use crate::config::{Config, DurabilityMode};
use crate::data_dir::compaction_boost::CompactionPriorityBoost;
use crate::data_dir::reserve;
use crate::data_dir::store::LocalStore;

/// Work budget for one job step. Takes under a millisecond (`storage/tests/it/compaction_load.rs`).
const STEP_UNITS: u64 = 1_000;
/// Delay after a failed job, to avoid a busy loop on a full disk.
const FAILED_JOB_BACKOFF: Duration = Duration::from_millis(500);
/// Interval at which a persistent failure is logged again.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Tombstones become purgeable as time passes, so compaction is checked at least this often.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which a caller that waits for a job checks whether the commit log has failed.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CEILING_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Each run adds a segment. Flushing after every one would create as many tiny SSTables.
const SMALL_LOG_SEGMENTS: u64 = 16;
const SMALL_LOG_BYTES: u64 = 256 << 10;

/// The reason an operation that waits for background jobs did not complete.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MaintenanceError {
    #[error("the node is stopping")]
    Stopping,
    #[error("flush failed and will be retried; see the node's log")]
    FlushFailed,
    #[error("compaction failed; see the node's log")]
    CompactionFailed,
    #[error(
        "skipped corrupt or missing SSTables; those with other replicas are recovered \
         automatically; restore the rest from a backup or run `helenus scrub`, and then repeat the \
         command:\n{}",
        .0.join("\n")
    )]
    SsTablesSkipped(Vec<String>),
    #[error("the compaction was stopped")]
    CompactionStopped,
    #[error("an index build failed and will be retried; see the node's log")]
    IndexBuildFailed,
    #[error("a corrupt SSTable cannot be indexed; `helenus tablestats` names it")]
    IndexBuildBlocked,
    #[error(transparent)]
    EngineFailed(Arc<helenus_storage::Error>),
    #[error(transparent)]
    Engine(#[from] helenus_storage::Error),
}

type Result<T> = std::result::Result<T, MaintenanceError>;

/// Runs the storage engine's background jobs, and lets callers request jobs and wait for them.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct StorageMaintenance {
    tasks: Supervisor,
    /// Number of compaction threads.
    pub compactors: usize,
    flush_writers: usize,
    pub boost: CompactionPriorityBoost,
    /// Notified when a worker other than the commit log's finishes a job or finds none to run.
    progress: Signal,
    /// Keeps the data directory locked while any worker runs.
    store: Arc<LocalStore>,
}

impl StorageMaintenance {
    /// Creates the service. No task runs until [`StorageMaintenance::start`].
    pub fn new(store: Arc<LocalStore>, config: &Config, tasks: Supervisor) -> Arc<Self> {
        let compactors = config.compactors(&**tasks.runtime());
        let flush_writers = config.flush_writers(&**tasks.runtime());
        let (boost, progress) = Default::default();
        Arc::new(StorageMaintenance { tasks, compactors, flush_writers, boost, progress, store })
    }

    /// Spawns the workers. Called once.
    pub fn start(self: &Arc<Self>, durability: DurabilityMode) {
        for _ in 0..self.compactors {
            let this = self.clone();
            let work = async move { this.run_boosted_compactions().await };
            self.tasks.spawn_worker("helenus-compact-boost", work);
        }
        let worker = |kind| {
            let this = self.clone();
            async move { this.run_jobs(kind).await }
        };
        self.tasks.spawn_worker("helenus-log", worker(JobKind::LogSync));
        for _ in 0..self.flush_writers {
            self.tasks.spawn_background("helenus-flush", worker(JobKind::Flush));
        }
        for _ in 0..self.compactors {
            self.tasks.spawn_background("helenus-compact", worker(JobKind::Compaction));
            self.tasks.spawn_background("helenus-index", worker(JobKind::IndexBuild));
        }
        self.tasks.spawn_background("helenus-verify", worker(JobKind::Verification));
        if durability == DurabilityMode::Periodic {
            // A periodic sync can be slow, so a second log task allocates the next segment meanwhile
            // and writes the records that connections do not write themselves.
            self.tasks.spawn_worker("helenus-log-2", worker(JobKind::LogSync));
        }
        let this = self.clone();
        self.tasks
            .spawn_worker("helenus-clock", async move { this.renew_timestamp_ceiling().await });
    }

    /// Wakes every worker, so that it notices that the node is stopping. Workers do not wait through
    /// the supervisor, which would take another lock for every commit log sync.
    pub fn wake_workers(&self) {
        for kind in JobKind::ALL {
            self.engine().work_signal(kind).notify_all();
        }
    }

    /// Flushes all previous writes to `table`, or to all tables if `None`.
    pub async fn flush(&self, table: Option<TableId>) -> Result<()> {
        let engine = self.engine();
        let failures_before = engine.metrics().flush_failures.get();
        let Some(position) = ignore_dropped_table(engine.flush(table))? else { return Ok(()) };
        self.wait_until(JobKind::Flush, || match engine.is_flushed(table, position) {
            false
                if engine.failure().is_none()
                    && engine.metrics().flush_failures.get() > failures_before =>
            {
                Err(MaintenanceError::FlushFailed)
            }
            is_flushed => Ok(is_flushed),
        })
        .await
    }

    /// Flushes all tables if the commit log has grown, so that it takes little space and is quick
    /// to replay. On a failure, the data stays in the log. Blocks on disk I/O.
    pub async fn shrink_log(&self) {
        if !self.engine().commit_log().is_larger_than(SMALL_LOG_SEGMENTS, SMALL_LOG_BYTES) {
            return;
        }
        let result = match self.engine().switch_log_segment() {
            Ok(()) => self.flush(None).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = result {
            tracing::warn!(%error, "cannot shrink the commit log");
        }
    }

    /// Runs a major compaction of `table`, optionally limited to a token range, and waits for it.
    pub async fn compact(&self, table: TableId, tokens: Option<(i64, i64)>) -> Result<()> {
        let engine = self.engine();
        self.await_compactions(|| {
            ignore_dropped_table(match tokens {
                None => engine.compactions().compact(table),
                Some((start, end)) => {
                    engine.compactions().compact_tokens(table, Token(start), Token(end))
                }
            })?;
            Ok(vec![table])
        })
        .await
    }

    /// Compacts each SSTable of a table by itself and waits for completion.
    pub async fn compact_separately(&self, table: TableId) -> Result<()> {
        for (file, _) in self.engine().statistics().table_files(table) {
            self.rewrite_sstable(file).await?;
        }
        Ok(())
    }

    /// Compacts one SSTable by itself and waits for completion. Does nothing if the file is gone,
    /// as when another compaction has replaced it.
    pub async fn rewrite_sstable(&self, file: String) -> Result<()> {
        match self.compact_files(&[file]).await {
            Err(MaintenanceError::Engine(error)) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Pauses or resumes the automatic compaction of a table until the node restarts.
    pub fn set_compaction_paused(&self, table: TableId, is_paused: bool) -> Result<()> {
        ignore_dropped_table(self.engine().compactions().set_paused(table, is_paused))?;
        Ok(())
    }

    /// Returns whether a table is compacted automatically, or `None` if it has been dropped.
    pub fn compacts_automatically(&self, table: TableId) -> Result<Option<bool>> {
        ignore_dropped_table(self.engine().compactions().compacts_automatically(table))
    }

    /// Compacts the given SSTables and waits for completion.
    pub async fn compact_files(&self, files: &[String]) -> Result<()> {
        self.await_compactions(|| Ok(self.engine().compactions().compact_files(files)?)).await
    }

    /// Checks that a finished command has skipped no SSTable. Background jobs leave out the corrupt
    /// and missing ones without failing.
    ///
    /// # Errors
    ///
    /// [`MaintenanceError::SsTablesSkipped`], with the files for which `is_requested` holds.
    pub fn check_none_skipped(&self, is_requested: &dyn Fn(&CorruptSsTable) -> bool) -> Result<()> {
        let mut skipped = Vec::new();
        for file in self.engine().integrity().corrupt_sstables().into_iter().filter(is_requested) {
            skipped.push(format!("  {} of {}", file.path.display(), file.table_name));
        }
        if skipped.is_empty() { Ok(()) } else { Err(MaintenanceError::SsTablesSkipped(skipped)) }
    }

    /// Calls `submit` and waits for the compactions of the tables that it returns.
    async fn await_compactions(&self, submit: impl FnOnce() -> Result<Vec<TableId>>) -> Result<()> {
        let engine = self.engine();
        let old_counts = engine.compactions().aborted();
        let tables = submit()?;
        self.wait_until(JobKind::Compaction, || {
            let is_done = !tables.iter().any(|table| engine.compactions().is_compacting(*table));
            let new_counts = engine.compactions().aborted();
            for (old_counts, new_counts) in
                tables.iter().filter_map(|id| old_counts.get(id).zip(new_counts.get(id)))
            {
                if new_counts.failed > old_counts.failed {
                    return Err(MaintenanceError::CompactionFailed);
                }
                if new_counts.stopped > old_counts.stopped {
                    return Err(MaintenanceError::CompactionStopped);
                }
            }
            Ok(is_done)
        })
        .await
    }

    /// Verifies the SSTables of `table` in full. The engine records the corrupt ones.
    pub async fn verify(&self, table: TableId) -> Result<()> {
        ignore_dropped_table(self.engine().integrity().verify(table))?;
        self.wait_until(JobKind::Verification, || {
            Ok(!self.engine().integrity().is_verifying(table))
        })
        .await
    }

    /// Discards the index files of `table`, which starts their rebuild. Blocks on disk I/O.
    pub fn discard_indexes(&self, table: TableId) -> Result<()> {
        ignore_dropped_table(self.engine().rebuild_indexes(table)).map(drop)
    }

    /// Waits until `is_built`, which is polled at least once a second, or until an index build fails.
    pub async fn await_indexes(&self, table: TableId, is_built: impl Fn() -> bool) -> Result<()> {
        let engine = self.engine();
        let failures_before = engine.metrics().index_build_failures.get();
        self.wait_until(JobKind::IndexBuild, || match is_built() {
            false
                if engine.integrity().corrupt_sstables().iter().any(|file| file.table == table) =>
            {
                Err(MaintenanceError::IndexBuildBlocked)
            }
            false if engine.metrics().index_build_failures.get() > failures_before => {
                Err(MaintenanceError::IndexBuildFailed)
            }
            is_built => Ok(is_built),
        })
        .await?;
        self.check_none_skipped(&|file| file.table == table && file.is_unreadable)
    }

    /// Waits until jobs of `kind` have made `is_done` true.
    async fn wait_until(&self, kind: JobKind, is_done: impl Fn() -> Result<bool>) -> Result<()> {
        let work_signal = self.engine().work_signal(kind);
        loop {
            let progress = any_notified([&self.progress, work_signal]);
            if is_done()? {
                return Ok(());
            }
            self.check_running()?;
            // The next iteration reports a stop, unless the jobs are done.
            let _ = self.tasks.wait(progress, Some(FAILURE_CHECK_INTERVAL)).await;
        }
    }

    /// Fails if background jobs can no longer complete.
    pub fn check_running(&self) -> Result<()> {
        if self.tasks.is_stopping() {
            return Err(MaintenanceError::Stopping);
        }
        self.engine().failure().map_or(Ok(()), |error| Err(MaintenanceError::EngineFailed(error)))
    }

    fn engine(&self) -> &Engine {
        &self.store.engine
    }

    /// Runs compactions at request thread priority while compaction is behind, so that an
    /// overloaded node slows down instead of filling its disk.
    async fn run_boosted_compactions(&self) {
        let engine = self.engine();
        let runtime = self.tasks.runtime();
        let signal = engine.work_signal(JobKind::Compaction);
        let mut last_error = (None, Duration::ZERO);
        let boost = &self.boost;
        loop {
            let epoch = signal.version();
            if self.tasks.is_stopping() {
                return;
            }
            let boosted_job = boost.take_job();
            let is_behind = boosted_job.is_none() && engine.compactions().has_backlog();
            let next_job =
                if is_behind { engine.next_job(JobKind::Compaction) } else { boosted_job };
            if let Some(job) = next_job {
                self.run_job(JobKind::Compaction, job, &mut last_error, None).await;
                self.progress.notify_all();
                continue;
            }
            if is_behind {
                boost.request_job();
            }
            runtime.timeout(COMPACTION_CHECK_INTERVAL, signal.changed_since(epoch)).await;
        }
    }

    async fn run_jobs(&self, kind: JobKind) {
        let engine = self.engine();
        let runtime = self.tasks.runtime();
        let signal = engine.work_signal(kind);
        let mut last_error = (None, Duration::ZERO);
        loop {
            let mut epoch = signal.version();
            if self.tasks.is_stopping() {
                return;
            }
            let job = engine.next_job(kind);
            let has_job = job.is_some();
            if let Some(job) = job {
                let boost_queue = (kind == JobKind::Compaction).then_some(&self.boost);
                epoch = self.run_job(kind, job, &mut last_error, boost_queue).await;
            }
            if kind != JobKind::LogSync {
                self.progress.notify_all();
            }
            // The log sync job is always available. When it finishes, there is nothing left to sync.
            // A job may also have ended because of shutdown, which is signaled only once.
            if (has_job && kind != JobKind::LogSync) || self.tasks.is_stopping() {
                continue;
            }
            if matches!(kind, JobKind::Compaction | JobKind::IndexBuild) {
                runtime.timeout(COMPACTION_CHECK_INTERVAL, signal.changed_since(epoch)).await;
            } else {
                signal.changed_since(epoch).await;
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
        let runtime = self.tasks.runtime();
        let signal = self.engine().work_signal(kind);
        loop {
            let epoch = signal.version();
            if self.tasks.is_stopping() {
                return epoch;
            }
            let mut step = || job.step(&mut Budget::new(STEP_UNITS));
            let result = if kind == JobKind::Flush { reserve::for_flush(step) } else { step() };
            match result {
                Ok(JobStep::Again) => {
                    // A low priority alone lets a woken request thread wait for the rest of this
                    // thread's time slice, which takes several milliseconds.
                    if kind == JobKind::Flush || boost_queue.is_some() {
                        yield_cpu();
                    }
                    if let Some(boost) = boost_queue {
                        let Some(returned_job) = boost.offer(job) else {
                            signal.notify_all();
                            return epoch;
                        };
                        job = returned_job;
                    }
                    yield_now().await;
                }
                Ok(JobStep::Done) => {
                    self.log_job_completion(kind);
                    return epoch;
                }
                Ok(JobStep::WaitUntil(deadline)) => {
                    let delay = deadline.saturating_sub(self.store.clock.monotonic());
                    runtime.timeout(delay, signal.changed_since(epoch)).await;
                }
                Err(error) => {
                    // Normalize shortages, since each attempt names a different file.
                    let text = match error.kind() {
                        ErrorKind::DiskFull => "disk full".to_owned(),
                        ErrorKind::TooManyOpenFiles => "too many open files".to_owned(),
                        _ => error.to_string(),
                    };
                    let is_new = last_message.as_ref() != Some(&text);
                    let now = self.store.clock.monotonic();
                    // Jobs are retried frequently, so log only the first failure and periodic
                    // reminders.
                    if is_new || now >= *logged_at + ERROR_LOG_INTERVAL {
                        (*last_message, *logged_at) = (Some(text), now);
                        log_job_error(kind, &error);
                    }
                    self.progress.notify_all();
                    // The caller checks for a stop.
                    let _ = self.tasks.sleep(FAILED_JOB_BACKOFF).await;
                    return epoch;
                }
            }
        }
    }

    fn log_job_completion(&self, kind: JobKind) {
        let metrics = self.engine().metrics();
        match kind {
            JobKind::LogSync | JobKind::Verification => {}
            JobKind::IndexBuild => tracing::info!(
                files_built = metrics.index_files_built.get(),
                "updated the index file of an SSTable"
            ),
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

    /// Logs the corrupt SSTables that are not among `logged`, and returns all of them. The read or
    /// stream that detected the corruption only returns an error.
    fn log_corruption(&self, logged: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let files = self.engine().integrity().corrupt_sstables();
        for file in files.iter().filter(|file| !logged.contains(&file.path)) {
            tracing::error!(table = %file.table_name, error = file.cause, "table has a corrupt SSTable");
        }
        files.into_iter().map(|file| file.path).collect()
    }

    async fn renew_timestamp_ceiling(&self) {
        let mut corrupt_files = BTreeSet::new();
        let mut is_failing = false;
        while !self.tasks.is_stopping() {
            // These two have no timers of their own, so that they do not wake an idle node.
            self.engine().io_budget().sample();
            corrupt_files = self.log_corruption(&corrupt_files);
            let position = self.engine().commit_log().acknowledged_position();
            let result = self.store.renew_timestamp_ceiling();
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(%error, "failed to persist the timestamp ceiling");
            }
            is_failing = result.is_err();
            let wait_result = if is_failing {
                self.tasks.sleep(CEILING_CHECK_INTERVAL).await
            } else {
                self.store.await_next_check(&self.tasks, CEILING_CHECK_INTERVAL, position).await
            };
            if wait_result.is_err() {
                return;
            }
        }
    }
}

fn log_job_error(kind: JobKind, error: &helenus_storage::Error) {
    match error.kind() {
        // The disk monitor reports this.
        ErrorKind::DiskFull if kind == JobKind::Flush => {}
        ErrorKind::DiskFull => {
            tracing::warn!(?kind, %error, "background job is waiting for disk space");
        }
        ErrorKind::TooManyOpenFiles => {
            tracing::warn!(?kind, %error, "background job is waiting for file descriptors");
        }
        ErrorKind::Corrupt => tracing::error!(?kind, %error, "corrupt file detected"),
        _ => tracing::error!(?kind, %error, "background job failed, retrying"),
    }
}

/// Maps the engine's "no such table" to `None`: the table was dropped after the caller resolved
/// its name, which leaves nothing to do.
fn ignore_dropped_table<T>(result: helenus_storage::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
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
