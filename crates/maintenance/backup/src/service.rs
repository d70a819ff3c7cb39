//! The [`BackupService`]: the entry point of the backup and restore commands on one node.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::future_timestamps;
use helenus_internode::VerbRegistry;
use helenus_jobs::task::Task;
use helenus_platform::runtime::BoxFuture;
use helenus_telemetry::{Counter, Registry};
use parking_lot::Mutex;

use crate::archive::Archiver;
use crate::backup::{self, BackupSummary, KeyspaceSelection, Purpose, upload};
use crate::context::{BackupContext, micros};
use crate::error::{BackupError, Result};
use crate::member_source;
use crate::member_store;
use crate::message::{BackupStep, SnapshotPart, StepOutput, UploadStep};
use crate::repository::{self, ListedBackup, PruneSummary};
use crate::restore::{self, RestoreSummary};
use crate::restore_plan::RestoreOptions;
use crate::schedule::Schedule;
use crate::snapshot;
use crate::space;
use crate::status::{RepositoryStatus, StatusCache};
use crate::steps::{StepExecutor, StepRunner};
use crate::store;
use crate::undrop::{self, RemovalList, UndropOptions, UndropSummary};
use crate::verify;

/// Time that a stop or a rewrite allows for archiving the rest of the commit log.
const ARCHIVE_NOW_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest write timeout that a stop waits out, well within the default `shutdown_timeout`.
const STOP_DELAY_MAX: Duration = Duration::from_secs(10);
/// Time that a restore allows for archiving the latest writes.
const REQUESTED_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Coordinates backups and restores, and runs this node's steps of those that any node coordinates.
///
/// All futures may block on disk I/O, so they must run on a worker thread.
pub struct BackupService {
    runner: Arc<StepRunner>,
    schedule: Schedule,
    status: Arc<Mutex<StatusCache>>,
    partial_requests: Arc<Counter>,
}

impl BackupService {
    /// Creates the service and registers its metrics.
    pub fn new(context: BackupContext, registry: &Registry) -> Arc<BackupService> {
        let archiver = Archiver::new(&context, registry);
        let executor: StepExecutor = |runner, step, task| Box::pin(execute(runner, step, task));
        let runner = Arc::new(StepRunner::new(context, archiver, executor));
        let schedule = Schedule::new(runner.clone(), registry);
        let partial_requests = registry.counter(
            "helenus_backup_partial_requests_total",
            "Backups that were requested on this node and are incomplete.",
            Vec::new(),
        );
        let status = Arc::default();
        Arc::new(BackupService { runner, schedule, status, partial_requests })
    }

    /// Returns the node's services, with which an import prepares a snapshot to restore.
    pub fn context(&self) -> &BackupContext {
        &self.runner.context
    }

    /// Starts the background tasks, including scheduled backups and the archiving of the commit log
    /// if they are configured.
    pub fn start(&self) {
        let config = &self.runner.context.config;
        let tasks = &self.runner.context.tasks;
        let runner = self.runner.clone();
        let record_ends = Box::pin(async move { runner.loads.record_ends(&runner.context).await });
        tasks.spawn("bulk loads", tasks.cancel_on_stop(record_ends));
        let runner = self.runner.clone();
        let expire = Box::pin(async move { runner.downloads.expire(&runner.context).await });
        tasks.spawn("restore downloads", tasks.cancel_on_stop(expire));
        if !config.url.is_empty() {
            self.runner.context.spawn_worker(Box::pin(self.schedule.clone().run()));
        }
        if config.is_archiving() {
            let runner = self.runner.clone();
            let archive = Box::pin(async move { runner.archiver.run(&runner.context).await });
            tasks.spawn_worker("helenus-archive", tasks.cancel_on_stop(archive));
            let runner = self.runner.clone();
            let watch = Box::pin(async move { runner.archiver.watch_clock(&runner.context).await });
            tasks.spawn_worker("helenus-clock", watch);
        }
    }

    /// Archives everything in the commit log. Waits five seconds at most, and not at all if the
    /// repository is unreachable.
    pub async fn archive_now(&self) {
        let StepRunner { context, archiver, .. } = &*self.runner;
        archiver.catch_up(context, context.clock.wall_micros(), ARCHIVE_NOW_TIMEOUT).await;
    }

    /// Archives the rest of the commit log of a node that no longer receives writes.
    ///
    /// The window of several nodes ends a write timeout before their archives do. A member therefore
    /// also archives that much idle time, so that a cluster that stops can restore its last write.
    pub async fn archive_before_stop(&self) {
        let StepRunner { context, archiver, .. } = &*self.runner;
        let delay = (context.write_timeout)().min(STOP_DELAY_MAX);
        let until_micros = context.clock.wall_micros().saturating_add(micros(delay) + 1);
        // This comes first, in case the process is killed while it waits.
        self.archive_now().await;
        if context.metadata.state().members.hosts().count() > 1 {
            archiver.catch_up(context, until_micros, delay + ARCHIVE_NOW_TIMEOUT).await;
        }
    }

    /// Registers the handlers for the steps and snapshot files that other nodes request.
    pub fn register_verbs(&self, verbs: &VerbRegistry) {
        crate::steps::register_verbs(&self.runner, verbs);
        member_store::register_verbs(&self.runner, verbs);
    }

    /// Backs up the cluster, or the keyspaces of `selection`, to the repository at `url`.
    ///
    /// # Errors
    ///
    /// After [`BackupError::PartialBackup`], a backup exists that has everything that could be read.
    /// A table is incomplete unless the nodes that upload it intersect every write quorum.
    pub fn backup<'a>(
        &'a self,
        url: &'a str,
        selection: Option<KeyspaceSelection>,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<BackupSummary>> {
        Box::pin(async move {
            let purpose = selection.map_or(Purpose::Regular, Purpose::Selective);
            let result = backup::run(&self.runner, url, &purpose, task).await;
            if matches!(result, Err(BackupError::PartialBackup { .. })) {
                self.partial_requests.increment();
            }
            result
        })
    }

    /// Loads a backup or a set of snapshots into this cluster.
    ///
    /// # Errors
    ///
    /// After [`BackupError::Interrupted`] the tables may hold part of the data, and after
    /// [`BackupError::PartialRestore`] some tables are missing. After any other error, no data has
    /// been loaded unless the task was cancelled.
    pub fn restore<'a>(
        &'a self,
        options: &'a RestoreOptions,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<RestoreSummary>> {
        self.context().with_cancellation(task, restore::coordinate(&self.runner, options, task))
    }

    /// Like [`BackupService::restore`], but reads `snapshots` from the members that hold them.
    ///
    /// `options.urls` and `options.backup` are ignored. The first snapshot that has a keyspace
    /// defines its tables. Each member verifies its own files before anything changes.
    ///
    /// # Errors
    ///
    /// As for [`BackupService::restore`].
    pub fn restore_from_members<'a>(
        &'a self,
        snapshots: &'a [SnapshotPart],
        options: &'a RestoreOptions,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<RestoreSummary>> {
        self.context().with_cancellation(task, async move {
            let source = member_source::open(self.context(), snapshots).await?;
            restore::restore_source(&self.runner, &source, options, task).await
        })
    }

    /// Undoes a DROP or TRUNCATE from the members' automatic snapshots.
    ///
    /// # Errors
    ///
    /// Fails if too few live members have a snapshot, and as [`BackupService::restore`] does.
    pub fn undrop<'a>(
        &'a self,
        options: &'a UndropOptions,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<UndropSummary>> {
        self.context().with_cancellation(task, undrop::run(&self.runner, options, task))
    }

    /// Lists the statements that [`BackupService::undrop`] can undo, optionally only those in the
    /// keyspace or on the `keyspace.table` `name`.
    ///
    /// # Errors
    ///
    /// Fails if this node cannot catch up with the schema of the others.
    pub fn list_removals<'a>(
        &'a self,
        name: Option<&'a str>,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<RemovalList>> {
        self.context().with_cancellation(task, undrop::list(self.context(), name))
    }

    /// Returns the last known state of the repository at `backup.url`, without blocking. A call
    /// starts a refresh in the background, at most every ten seconds.
    pub fn status(&self) -> RepositoryStatus {
        StatusCache::get(&self.status, &self.runner)
    }

    /// Lists the backups at `url`, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreachable, or is a directory that does not exist.
    pub fn list<'a>(
        &'a self,
        url: &'a str,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<Vec<ListedBackup>>> {
        Box::pin(async move {
            self.runner.context.require_directory(url)?;
            let store = store::open(&self.runner.context, url, task)?;
            self.runner.context.with_cancellation(task, repository::list(&*store)).await
        })
    }

    /// Reads and checks every file of the backup `name`, or of the latest one.
    ///
    /// # Errors
    ///
    /// Fails with the first file that is missing or corrupt, or with what the backup lacks.
    pub fn verify<'a>(
        &'a self,
        url: &'a str,
        name: Option<String>,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<ListedBackup>> {
        self.context().with_cancellation(task, verify::verify_backup(&self.runner, url, name, task))
    }

    /// Wraps this cluster's data keys at `url` with its current master key. Returns `false` if there
    /// are none.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreachable.
    pub fn rewrap<'a>(&'a self, url: &'a str, task: &'a Task) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let context = &self.runner.context;
            let store = store::open(context, url, task)?;
            context.with_cancellation(task, crate::keys::rewrap(&*context.disk, &*store)).await
        })
    }

    /// Deletes all but this cluster's newest `keep` backups of each table, and the files that are
    /// then unused.
    ///
    /// # Errors
    ///
    /// Fails, before deleting anything, if the manifest of a retained backup is unreadable.
    pub fn prune<'a>(
        &'a self,
        url: &'a str,
        keep: usize,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<PruneSummary>> {
        Box::pin(async move {
            self.runner.context.require_directory(url)?;
            let idle = || std::future::ready(Ok(()));
            repository::prune_cluster(&self.runner.context, url, keep, idle, task).await
        })
    }
}

/// Performs this node's part of a step.
async fn execute(runner: &StepRunner, step: BackupStep, task: &Task) -> Result<StepOutput> {
    let StepRunner { context, archiver, snapshots, downloads, .. } = runner;
    match step {
        BackupStep::Flush { url, lease } => {
            snapshot::flush(context, &url, &lease, task).await?;
            Ok(StepOutput::Flushed)
        }
        BackupStep::Snapshot(step) => snapshots.take_new(context, &step, task).await,
        BackupStep::EndWrites(id) => snapshots.end_writes(context, id),
        BackupStep::Upload { url, epoch, absent, held } => {
            let step = UploadStep { url, epoch, absent: absent.unwrap_or_default(), held };
            upload::upload(context, snapshots, step, task).await
        }
        BackupStep::ReleaseSnapshot(id) => {
            snapshots.release(id);
            Ok(StepOutput::Done)
        }
        BackupStep::Measure(step) => space::measure(context, downloads, &step, task).await,
        BackupStep::Verify(step) => verify::verify(context, downloads, &step, task).await,
        BackupStep::FinishRestore(key) => {
            downloads.finish(key).await?;
            Ok(StepOutput::Done)
        }
        BackupStep::Archive(until_micros) => {
            archiver.catch_up(context, until_micros, REQUESTED_ARCHIVE_TIMEOUT).await;
            Ok(StepOutput::Archived)
        }
        BackupStep::Load(step) => {
            let bytes = restore::load::run(runner, &step, task).await?;
            let state = context.metadata.state();
            let future_tables = (state.feature_level >= future_timestamps::LEVEL).then(|| {
                let now = context.clock.wall_micros();
                let tables = future_timestamps::find(&state, &context.engine, now);
                tables.into_iter().map(|table| table.0).collect()
            });
            Ok(StepOutput::Loaded { bytes, future_tables })
        }
    }
}
