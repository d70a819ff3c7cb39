//! Commands that report on encryption at rest and finish a change of its keys.

use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_backup::BackupError;
use helenus_backup::config::BackupUrl;
pub use helenus_node::data_dir::encryption::EncryptionReport;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::Out;
use crate::command::{Command, Invoke, Reply, run_blocking};
use crate::commands::backups::absolute;
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};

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
        let encryption = node.encryption.clone();
        let report =
            run_blocking(node, move |_| encryption.report().map_err(AdminError::ReadDataDir));
        Ok(Reply::Done(report.await?))
    }
}

/// Show the state of encryption at rest, or finish a change of its keys
#[derive(Debug, Args)]
#[command(after_help = ENCRYPTION_HELP)]
pub(crate) struct EncryptionArgs {
    #[command(subcommand)]
    action: EncryptionCommand,
}

impl Invoke for EncryptionArgs {
    /// Only the actions take the options that select the node.
    fn define(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }

    fn invoke(self, _: &NodeArgs) -> CliResult {
        match self.action {
            EncryptionCommand::Status(node) => {
                node.print(node.request(EncryptionStatus)?, write_report)
            }
            EncryptionCommand::Rewrite(node) => node.execute(EncryptionRewrite),
            EncryptionCommand::Rewrap { node, url } => {
                node.execute(EncryptionRewrap { url: absolute(&node, url)? })
            }
        }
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
            node.encryption.report().map_err(AdminError::ReadDataDir)
        })
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        write_report(out, report)
    }
}

/// Starts a task that wraps the data keys in a repository with the cluster's master key.
#[derive(Debug, Serialize, Deserialize)]
pub struct EncryptionRewrap {
    /// A bucket's URL, or the absolute path of a repository or a copied snapshot.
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

    fn print(&self, out: Out<'_>, (): Self::Output) -> io::Result<()> {
        writeln!(out, "The data keys are wrapped with the current master key")
    }
}

const ENCRYPTION_HELP: &str = "Encryption starts, and a new master key takes effect, once every \
    node has been started with the same encryption.key_file or encryption.key_command. \
    docs/operate/security.md#encryption-at-rest has the steps.\n\nExamples:\n  \
    helenus encryption status\n  helenus \
    encryption rewrite\n  helenus encryption rewrap s3://backups/production";

#[derive(Debug, clap::Subcommand)]
enum EncryptionCommand {
    /// Show the keys in use and this node's unencrypted files
    Status(NodeArgs),
    /// Rewrite this node's SSTables and commit log with the current data key
    Rewrite(NodeArgs),
    /// Wrap the data keys in a backup repository with the current master key
    Rewrap {
        #[command(flatten)]
        node: NodeArgs,
        /// Repository or copied snapshot: an s3://, gs:// or az:// URL, or a directory
        url: String,
    },
}

fn write_report(out: Out<'_>, report: EncryptionReport) -> io::Result<()> {
    match report.master_key.as_ref().zip(report.data_key.as_ref()) {
        Some((master, data)) => {
            writeln!(out, "Encryption is on: master key {master}, data key {data}")?;
        }
        None => writeln!(out, "Encryption is off")?,
    }
    if let Some(configured) = &report.configured_master_key
        && report.configured_master_key != report.master_key
    {
        writeln!(out, "Master key {configured} takes effect once every member has it")?;
        for member in &report.awaited_members {
            writeln!(out, "  waiting for {member}: start it with this key, or remove it")?;
        }
    }
    if report.master_key.is_none() {
        return Ok(());
    }
    writeln!(out, "SSTables without the current data key: {}", report.sstables_to_rewrite)?;
    writeln!(out, "Unencrypted files: {}", report.unencrypted_files.values().sum::<u64>())?;
    for (dir, count) in &report.unencrypted_files {
        let remedy = match dir.as_str() {
            "abandoned" => "delete that directory, which dates from before the node joined again",
            "snapshots" => "remove them with `helenus clearsnapshot`",
            "hints" => "wait for their delivery, or run `helenus truncatehints`",
            "engine/quarantine" => "move them to encrypted storage, since they may hold lost rows",
            "engine/log" => {
                "run `helenus encryption rewrite` while backup.url, if set, is reachable, and \
                 move any corrupt-*.log to encrypted storage"
            }
            _ => "run `helenus encryption rewrite`",
        };
        writeln!(out, "  {count} in {dir}: {remedy}")?;
    }
    Ok(())
}
