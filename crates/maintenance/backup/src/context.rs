//! The node's services that backup and restore use, with cancellation and temporary directories.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_auth::config::Authenticator;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_consensus::PaxosRepair;
use helenus_jobs::task::{Task, TaskRegistry};
use helenus_platform::BoxError;
use helenus_platform::disk::Disk;
use helenus_platform::io_budget::Work;
use helenus_platform::random::Random;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::ClusterContext;
use helenus_storage::Engine;

use crate::config::{BackupConfig, BackupUrl};
use crate::error::{BackupError, Result};
use crate::upload_memory::UploadMemory;

/// Time for a cancelled operation to clean up before it is dropped.
const CANCELLATION_GRACE: Duration = Duration::from_secs(5);
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's services that backup and restore use. It extends the [`ClusterContext`].
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct BackupContext {
    pub cluster: ClusterContext,
    pub config: BackupConfig,
    /// This node's `auth.authenticator`.
    pub authenticator: Authenticator,
    /// Returns the longest timeout that a write in flight may have.
    pub write_timeout: Box<dyn Fn() -> Duration + Send + Sync>,
    /// The largest difference between the clocks of two nodes.
    pub clock_skew_max: Duration,
    /// The memory for the data that is in flight to a repository, and again for that from it.
    pub transfer_bytes: u64,
    pub upload_memory: Arc<UploadMemory>,
    pub data_dir: PathBuf,
    pub disk: Arc<dyn Disk>,
    pub random: Arc<dyn Random>,
    pub engine: Engine,
    pub metadata: Arc<Metadata>,
    /// `None` on a standalone node, which runs no Paxos rounds.
    pub paxos_repair: Option<Arc<PaxosRepair>>,
    pub task_registry: Arc<TaskRegistry>,
    /// Returns the disk space that this node may fill before it rejects writes.
    pub available_bytes: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Durably switches to a new counter id. Blocks on disk I/O.
    pub renew_counter_id: Box<dyn Fn() -> Result<(), BoxError> + Send + Sync>,
    /// Returns whether a crash, corruption or rollback may have removed acknowledged writes from the
    /// commit log before this run.
    pub may_have_lost_writes: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Deref for BackupContext {
    type Target = ClusterContext;

    fn deref(&self) -> &ClusterContext {
        &self.cluster
    }
}

impl BackupContext {
    /// Runs `work` on a thread that may block, and drops it at shutdown.
    pub(crate) fn spawn_worker(&self, work: BoxFuture<'static, ()>) {
        self.tasks.spawn_worker("helenus-backup", self.tasks.cancel_on_stop(work));
    }

    /// Sleeps, or fails as soon as `task` is cancelled.
    pub(crate) async fn sleep(&self, duration: Duration, task: &Task) -> Result<()> {
        let sleep = self.tasks.runtime().sleep(duration);
        task.unless_cancelled(sleep).await.ok_or(BackupError::Cancelled)
    }

    /// Charges a step to the I/O budget and pauses. Fails as soon as `task` is cancelled.
    pub(crate) async fn pace(
        &self,
        work: Work,
        started_at: Duration,
        bytes: u64,
        task: &Task,
    ) -> Result<()> {
        check_cancelled(task)?;
        let pause = self.engine.io_budget().pace(&**self.tasks.runtime(), work, started_at, bytes);
        task.unless_cancelled(pause).await.ok_or(BackupError::Cancelled)
    }

    /// Awaits `work`, which should clean up and fail when `task` is cancelled. It is dropped if it
    /// takes too long to do so, for example while an object store does not answer.
    pub(crate) fn with_cancellation<'a, T: 'a>(
        &'a self,
        task: &'a Task,
        work: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        let work: BoxFuture<'a, Result<T>> = Box::pin(work);
        Box::pin(async move {
            let grace_elapsed = async {
                task.cancelled().await;
                self.tasks.runtime().sleep(CANCELLATION_GRACE).await;
            };
            match select(work, pin!(grace_elapsed)).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => Err(BackupError::Cancelled),
            }
        })
    }

    /// Creates a directory among the snapshots. It has no manifest, so if the node crashes, the
    /// next start removes it as an incomplete snapshot.
    pub(crate) fn temporary_dir(&self) -> Result<TemporaryDir> {
        let name = format!("snapshots/.backup-{:016x}", self.random.next_u64());
        let dir = TemporaryDir { disk: self.disk.clone(), path: self.data_dir.join(name) };
        self.create_dir(&dir.path)?;
        Ok(dir)
    }

    /// Returns the disk space that a restore may fill. Blocks on disk I/O.
    pub(crate) fn free_bytes(&self) -> u64 {
        (self.available_bytes)().min(self.engine.available_disk_bytes())
    }

    /// Fails if `url` names a directory that does not exist.
    pub(crate) fn require_directory(&self, url: &str) -> Result<()> {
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

/// Returns this node's state once it has applied `epoch`.
pub(crate) async fn catch_up(context: &BackupContext, epoch: u64) -> Result<Arc<ClusterState>> {
    if context.metadata.wait_for_epoch(epoch, CATCH_UP_TIMEOUT).await < epoch {
        let message = format!("the node has not applied metadata epoch {epoch}; check its log");
        return Err(BackupError::Rejected(message));
    }
    Ok(context.metadata.state())
}

/// Returns the members that hold or receive data.
pub(crate) fn participants(state: &ClusterState) -> Vec<Arc<Member>> {
    let members = state.members.active();
    members.filter(|member| member.state != MemberState::Registered).cloned().collect()
}

/// Converts a duration for arithmetic with times in microseconds.
pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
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
