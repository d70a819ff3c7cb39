//! Commands that report on encryption at rest and finish a change of its keys.

use std::sync::Arc;

use helenus_backup::BackupError;
use helenus_backup::config::BackupUrl;
pub use helenus_data_dir::encryption::EncryptionReport;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register, run_blocking};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] = &[
    register::<EncryptionStatus>(),
    register::<EncryptionRewrite>(),
    register::<EncryptionRewrap>(),
];

fn report(node: &ManagedServices) -> Result<EncryptionReport> {
    let report = node.encryption.report();
    report.map_err(|error| AdminError::Invalid(format!("cannot read the data directory: {error}")))
}

fn require_encryption(node: &ManagedServices) -> Result<()> {
    if node.store.metadata.state().encryption.master_key().is_none() {
        let message = "encryption is off: start every node with the same encryption.key_file or \
                       encryption.key_command; `helenus encryption status` lists those without it";
        return Err(AdminError::Invalid(message.to_owned()));
    }
    Ok(())
}

/// Returns the keys in use, and counts the node's unencrypted files.
#[derive(Debug, Serialize, Deserialize)]
pub struct EncryptionStatus;

impl Command for EncryptionStatus {
    const NAME: &str = "encryptionstatus";
    const ACCESS: Access = Access::Read;
    type Output = EncryptionReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let services = node.clone();
        Ok(Reply::Done(run_blocking(node, move |_| report(&services)).await?))
    }
}

/// Starts a task that rewrites the node's SSTables and commit log with the active data key, and
/// reports what remains.
#[derive(Debug, Serialize, Deserialize)]
pub struct EncryptionRewrite;

impl Command for EncryptionRewrite {
    const NAME: &str = "encryptionrewrite";
    const ACCESS: Access = Access::Execute;
    type Output = EncryptionReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_encryption(node)?;
        spawn_task(node, "encryption rewrite", "all tables".to_owned(), |node, task| async move {
            node.encryption.rewrite(&task).await?;
            if task.is_cancelled() {
                return Err(AdminError::TablesSkipped);
            }
            report(&node)
        })
    }
}

/// Starts a task that wraps the data keys in a repository with the cluster's master key.
#[derive(Debug, Serialize, Deserialize)]
pub struct EncryptionRewrap {
    /// `s3://bucket/prefix`, or the absolute path of a repository or a copied snapshot.
    pub url: String,
}

impl Command for EncryptionRewrap {
    const NAME: &str = "encryptionrewrap";
    const ACCESS: Access = Access::Superuser;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_encryption(node)?;
        let url = self.url.clone();
        // Checked before the URL is logged.
        BackupUrl::parse(&url).map_err(BackupError::InvalidUrl)?;
        spawn_task(node, "encryption rewrap", url.clone(), |node, task| async move {
            if node.backups.rewrap(&url, &task).await? {
                return Ok(());
            }
            Err(AdminError::Invalid(format!("{url} holds no data keys of this cluster")))
        })
    }
}
