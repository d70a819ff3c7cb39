//! The [`BackupService`]: the entry point of the backup and restore commands on one node.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_common::config::{BackupUrl, Config};
use helenus_common::task::{Task, TaskRegistry};
use helenus_internode::{Internode, VerbRegistry};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_storage::Engine;
use helenus_storage::model::TableId;
use helenus_telemetry::Registry;

use crate::backup::{self, BackupSummary, UploadThrottle};
use crate::error::{BackupError, Result};
use crate::lease::{Holder, Lease};
use crate::repository::{self, ListedBackup, PruneSummary};
use crate::restore::{self, RestoreOptions, RestoreSummary};
use crate::schedule::{self, ScheduleMetrics};
use crate::source;
use crate::steps::RunningSteps;
use crate::store;

/// Time for a cancelled operation to clean up before it is dropped.
const CANCELLATION_GRACE: Duration = Duration::from_secs(5);

/// What backup and restore need from the node.
pub trait BackupHost: Send + Sync {
    /// Runs `future` on a thread that may block, and drops it at shutdown.
    fn spawn_worker(&self, future: BoxFuture<'static, ()>);

    /// Durably switches to a new counter id. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the identity cannot be written.
    fn renew_counter_id(&self) -> std::result::Result<(), String>;

    /// Durably queues a resync event for the table's change log, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if the node cannot write.
    fn signal_resync(&self, table: TableId) -> BoxFuture<'_, std::result::Result<(), String>>;
}

/// The node's services that backup and restore use.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct BackupContext {
    pub config: Arc<Config>,
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub random: Arc<dyn Random>,
    pub runtime: Arc<dyn Runtime>,
    pub engine: Engine,
    pub metadata: Arc<Metadata>,
    pub locator: Arc<ReplicaLocator>,
    /// `None` on a standalone node.
    pub internode: Option<Arc<Internode>>,
    pub task_registry: Arc<TaskRegistry>,
    pub host: Box<dyn BackupHost>,
}

impl BackupContext {
    /// Sleeps, or fails as soon as `task` is cancelled.
    pub(crate) async fn sleep(&self, duration: Duration, task: &Task) -> Result<()> {
        task.unless_cancelled(self.runtime.sleep(duration)).await.ok_or(BackupError::Cancelled)
    }

    /// Awaits `work`, which should clean up and fail when `task` is cancelled. It is dropped if it
    /// takes too long to do so, for example while retrying a request to S3.
    pub(crate) async fn with_cancellation<T>(
        &self,
        task: &Task,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let grace_elapsed = async {
            task.cancelled().await;
            self.runtime.sleep(CANCELLATION_GRACE).await;
        };
        match select(pin!(work), pin!(grace_elapsed)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(BackupError::Cancelled),
        }
    }

    /// Creates a directory among the snapshots. It has no manifest, so if the node crashes, the next
    /// start removes it as an incomplete snapshot.
    pub(crate) fn temporary_dir(&self) -> Result<TemporaryDir> {
        let name = format!("snapshots/.backup-{:016x}", self.random.next_u64());
        let dir = TemporaryDir { disk: self.disk.clone(), path: self.config.data_dir.join(name) };
        self.create_dir(&dir.path)?;
        Ok(dir)
    }

    /// Fails if `url` names a directory that does not exist.
    fn require_directory(&self, url: &str) -> Result<()> {
        let Ok(BackupUrl::Directory(path)) = BackupUrl::parse(url) else { return Ok(()) };
        match self.disk.exists(Path::new(path)) {
            Ok(true) => Ok(()),
            Ok(false) => Err(BackupError::Rejected(format!("directory {path} does not exist"))),
            Err(error) => Err(BackupError::store("read", path, error)),
        }
    }

    pub(crate) fn create_dir(&self, path: &Path) -> Result<()> {
        let result = self.disk.create_dir_all(path);
        result.map_err(|error| BackupError::store("create", path.display(), error))
    }
}

pub(crate) fn check_cancelled(task: &Task) -> Result<()> {
    if task.is_cancelled() { Err(BackupError::Cancelled) } else { Ok(()) }
}

/// A directory that is removed when dropped.
pub(crate) struct TemporaryDir {
    disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = self.disk.remove_dir_all(&self.path) {
            tracing::warn!(dir = %self.path.display(), %error, "cannot remove temporary snapshot");
        }
    }
}

/// Coordinates backups and restores, and runs this node's steps of those that any node coordinates.
///
/// All futures may block on disk I/O, so they must run on a worker thread.
pub struct BackupService {
    pub(crate) context: BackupContext,
    pub(crate) steps: RunningSteps,
    pub(crate) throttle: UploadThrottle,
    pub(crate) metrics: ScheduleMetrics,
}

impl BackupService {
    /// Creates the service and registers its metrics.
    pub fn new(context: BackupContext, registry: &Registry) -> Arc<BackupService> {
        let steps = RunningSteps::default();
        let throttle = UploadThrottle::default();
        Arc::new(BackupService {
            context,
            steps,
            throttle,
            metrics: ScheduleMetrics::new(registry),
        })
    }

    /// Starts taking scheduled backups, if they are configured.
    pub fn start(self: &Arc<Self>) {
        if !self.context.config.backup_url.is_empty() {
            self.context.host.spawn_worker(Box::pin(schedule::run(self.clone())));
        }
    }

    /// Registers the handler for steps that other nodes request.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        crate::steps::register_verbs(self, verbs);
    }

    /// Backs up the whole cluster to the repository at `url`.
    ///
    /// # Errors
    ///
    /// Fails, without creating a backup, unless the nodes that upload their data intersect every
    /// write quorum.
    pub async fn backup(self: &Arc<Self>, url: &str, task: &Task) -> Result<BackupSummary> {
        self.context.with_cancellation(task, Box::pin(backup::coordinate(self, url, task))).await
    }

    /// Loads a backup or a set of snapshots into this cluster.
    ///
    /// # Errors
    ///
    /// After [`BackupError::Interrupted`] the tables may hold part of the data. After any other
    /// error, no data has been loaded unless the task was cancelled.
    pub async fn restore(
        self: &Arc<Self>,
        options: &RestoreOptions,
        task: &Task,
    ) -> Result<RestoreSummary> {
        let restore = Box::pin(restore::coordinate(self, options, task));
        self.context.with_cancellation(task, restore).await
    }

    /// Lists the backups at `url`, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreachable, or is a directory that does not exist.
    pub async fn list(&self, url: &str, task: &Task) -> Result<Vec<ListedBackup>> {
        self.context.require_directory(url)?;
        let store = store::open(&self.context, url)?;
        self.context.with_cancellation(task, repository::list(&*store)).await
    }

    /// Reads and checks every file of the backup `name`, or of the latest one.
    ///
    /// # Errors
    ///
    /// Fails with the first file that is missing or corrupt.
    pub async fn verify(
        self: &Arc<Self>,
        url: &str,
        name: Option<String>,
        task: &Task,
    ) -> Result<ListedBackup> {
        let verify = Box::pin(source::verify_backup(self, url, name, task));
        self.context.with_cancellation(task, verify).await
    }

    /// Deletes all but the newest `keep` backups of each cluster, and the files that are then unused.
    ///
    /// # Errors
    ///
    /// Fails, before deleting anything, if the manifest of a retained backup is unreadable.
    pub async fn prune(&self, url: &str, keep: usize, task: &Task) -> Result<PruneSummary> {
        self.context.require_directory(url)?;
        self.prune_cluster(url, keep, None, task).await
    }

    pub(crate) async fn prune_cluster(
        &self,
        url: &str,
        keep: usize,
        cluster: Option<&str>,
        task: &Task,
    ) -> Result<PruneSummary> {
        let context = &self.context;
        let prune = async {
            let store = store::open(context, url)?;
            let clock = context.clock.clone();
            let id = context.random.next_u64();
            let mut lease = Lease::create(&*store, clock, id, Holder::Prune).await?;
            let result = repository::prune(&*store, &mut lease, keep, cluster, task).await;
            lease.release().await;
            result
        };
        context.with_cancellation(task, Box::pin(prune)).await
    }
}
