//! The backup and restore commands, and the node services that they use.

use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::select;
use helenus_backup::config::BackupUrl;
use helenus_backup::{BackupError, BackupHost, RestoreOptions};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::outbox::QueueId;
use helenus_replica::{LocalReplica, ReplicaError};
use helenus_storage::model::TableId;
use serde_json::{Value, to_value};

use super::AdminService;
use super::error::Result;
use super::protocol::BackupAction;
use crate::store::LocalStore;
use crate::tasks::TaskTracker;

pub(crate) struct NodeBackupHost {
    pub(crate) store: Arc<LocalStore>,
    pub(crate) replica: LocalReplica,
    pub(crate) tasks: TaskTracker,
}

impl BackupHost for NodeBackupHost {
    fn spawn_worker(&self, future: BoxFuture<'static, ()>) {
        let tasks = self.tasks.clone();
        self.tasks.spawn_worker("helenus-backup", async move {
            // Shutdown is polled first, so that no step starts on a closed node.
            select(pin!(tasks.stopped()), future).await;
        });
    }

    fn renew_counter_id(&self) -> Result<(), String> {
        self.store.renew_counter_id().map_err(|error| error.to_string())
    }

    fn signal_resync(&self, table: TableId) -> BoxFuture<'_, Result<(), String>> {
        let signal = async move {
            loop {
                let space_freed = self.replica.space_freed();
                match self.store.outbox.append_resync(QueueId::changes(table)) {
                    Err(ReplicaError::MemtablesFull) => space_freed.await,
                    Ok(Some(position)) => return self.replica.wait_until_durable(position).await,
                    result => return result.map(drop),
                }
            }
        };
        Box::pin(async { signal.await.map_err(|e| format!("signalling CDC consumers: {e}")) })
    }
}

impl AdminService {
    pub(super) fn start_backup(&self, url: String, action: BackupAction) -> Result<Value> {
        // Checked before the URL is logged.
        BackupUrl::parse(&url).map_err(BackupError::InvalidUrl)?;
        let kind = match action {
            BackupAction::Create => "backup",
            BackupAction::List => "backup list",
            BackupAction::Verify { .. } => "backup verify",
            BackupAction::Prune { .. } => "backup prune",
        };
        let backups = self.backups.clone();
        let default_keep = self.config.backup.keep;
        self.spawn_task(kind, url.clone(), |task| async move {
            Ok(match action {
                BackupAction::Create => to_value(backups.backup(&url, &task).await?),
                BackupAction::List => to_value(backups.list(&url, &task).await?),
                BackupAction::Verify { name } => to_value(backups.verify(&url, name, &task).await?),
                BackupAction::Prune { keep } => {
                    let keep = keep.map_or(default_keep, NonZeroUsize::get);
                    to_value(backups.prune(&url, keep, &task).await?)
                }
            }?)
        })
    }

    pub(super) fn start_restore(&self, options: RestoreOptions) -> Result<Value> {
        for url in &options.urls {
            BackupUrl::parse(url).map_err(BackupError::InvalidUrl)?;
        }
        let backups = self.backups.clone();
        self.spawn_task("restore", options.urls.join(" "), |task| async move {
            Ok(to_value(backups.restore(&options, &task).await?)?)
        })
    }
}
