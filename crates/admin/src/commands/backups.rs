//! The backup and restore commands.

use std::num::NonZeroUsize;
use std::sync::Arc;

use helenus_auth::audit::Category;
use helenus_backup::config::BackupUrl;
use helenus_backup::{
    BackupError, BackupSummary, ListedBackup, PruneSummary, RemovalList, RepositoryStatus,
    RestoreOptions, RestoreSummary, UndropOptions, UndropSummary,
};
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::tasks::spawn_task;
use crate::error::Result;

pub(super) static COMMANDS: &[Registration] = &[
    register::<Backup>(),
    register::<BackupStatus>(),
    register::<Restore>(),
    register::<Undrop>(),
    register::<ListRemovals>(),
];

/// An operation on a backup repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupAction {
    /// Backs up the cluster.
    Create,
    /// Lists the backups.
    List,
    /// Checks every file of a backup.
    Verify {
        /// The backup's name. Defaults to the latest.
        name: Option<String>,
    },
    /// Deletes old backups.
    Prune {
        /// Number of backups to keep of each cluster. Defaults to `backup.keep`.
        keep: Option<NonZeroUsize>,
    },
}

/// The result of each [`BackupAction`].
// The first variant that matches is decoded, and `Created` has all the fields of `Verified`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum BackupOutput {
    /// The backups in the repository, oldest first.
    Listed(Vec<ListedBackup>),
    /// The new backup.
    Created(BackupSummary),
    /// The intact backup.
    Verified(ListedBackup),
    /// What was deleted.
    Pruned(PruneSummary),
}

/// Starts a task that operates on a backup repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct Backup {
    /// `s3://bucket/prefix` or an absolute path.
    pub url: String,
    /// The operation.
    pub action: BackupAction,
}

impl Command for Backup {
    const NAME: &str = "backup";
    const ACCESS: Access = Access::Superuser;
    type Output = BackupOutput;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let url = self.url.clone();
        let action = self.action.clone();
        // Checked before the URL is logged.
        BackupUrl::parse(&url).map_err(BackupError::InvalidUrl)?;
        let kind = match action {
            BackupAction::Create => "backup",
            BackupAction::List => "backup list",
            BackupAction::Verify { .. } => "backup verify",
            BackupAction::Prune { .. } => "backup prune",
        };
        let backups = node.backups.clone();
        let default_keep = node.config.backup.keep;
        spawn_task(node, kind, url.clone(), |_, task| async move {
            Ok(match action {
                BackupAction::Create => BackupOutput::Created(backups.backup(&url, &task).await?),
                BackupAction::List => BackupOutput::Listed(backups.list(&url, &task).await?),
                BackupAction::Verify { name } => {
                    BackupOutput::Verified(backups.verify(&url, name, &task).await?)
                }
                BackupAction::Prune { keep } => {
                    let keep = keep.map_or(default_keep, NonZeroUsize::get);
                    BackupOutput::Pruned(backups.prune(&url, keep, &task).await?)
                }
            })
        })
    }
}

/// Returns the last backup and the restorable windows at `backup.url`, from a cache.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupStatus;

impl Command for BackupStatus {
    const NAME: &str = "backupstatus";
    const ACCESS: Access = Access::Read;
    const IS_POLLED: bool = true;
    type Output = RepositoryStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.backups.status()))
    }
}

/// Starts a task that restores a backup or snapshots.
#[derive(Debug, Serialize, Deserialize)]
pub struct Restore(pub RestoreOptions);

impl Command for Restore {
    const NAME: &str = "restore";
    const ACCESS: Access = Access::Superuser;
    type Output = RestoreSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let options = self.0.clone();
        for url in &options.urls {
            BackupUrl::parse(url).map_err(BackupError::InvalidUrl)?;
        }
        spawn_task(node, "restore", options.urls.join(" "), |node, task| async move {
            Ok(node.backups.restore(&options, &task).await?)
        })
    }

    fn audit_category(&self) -> Category {
        if self.0.roles { Category::Role } else { Category::Admin }
    }
}

/// Starts a task that undoes a DROP or TRUNCATE from the automatic snapshots.
#[derive(Debug, Serialize, Deserialize)]
pub struct Undrop(pub UndropOptions);

impl Command for Undrop {
    const NAME: &str = "undrop";
    const ACCESS: Access = Access::Superuser;
    type Output = UndropSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let options = self.0.clone();
        spawn_task(node, "undrop", options.name.clone(), |node, task| async move {
            Ok(node.backups.undrop(&options, &task).await?)
        })
    }
}

/// Starts a task that lists the statements that [`Undrop`] can undo.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListRemovals {
    /// A keyspace or `keyspace.table`. Defaults to all.
    pub name: Option<String>,
}

impl Command for ListRemovals {
    const NAME: &str = "listremovals";
    const ACCESS: Access = Access::Superuser;
    type Output = RemovalList;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let name = self.name.clone();
        spawn_task(node, "undrop list", name.clone().unwrap_or_default(), |node, task| async move {
            Ok(node.backups.list_removals(name.as_deref(), &task).await?)
        })
    }
}
