//! `helenus backup` and `helenus restore`.

use std::num::NonZeroUsize;

use clap::{Args, Subcommand};
use helenus_backup::RestoreOptions;
use helenus_node::admin::protocol::{BackupAction, Command};

use super::command::NodeArgs;
use super::render;

pub(super) const BACKUP_HELP: &str = "URL is s3://BUCKET/PREFIX, or a directory that every node \
    can write at the same path. Each node uploads the SSTables that the repository lacks, using \
    its own AWS_* environment variables. The backup contains every write that was acknowledged at \
    QUORUM or LOCAL_QUORUM before it began; it fails if too many nodes are down to guarantee that.\
    \n\nExamples:\n  helenus backup s3://backups/production\n  helenus backup list /mnt/backups\n  \
    helenus backup verify /mnt/backups\n  helenus backup prune /mnt/backups --keep 7";

pub(super) const RESTORE_HELP: &str = "Every needed file is verified before anything changes. \
    Missing keyspaces, types and tables are created, and every node must be up. Instead of a \
    backup URL, pass the snapshot directories of enough nodes to cover the ring.\n\nExamples:\n  \
    helenus restore s3://backups/production\n  helenus restore /mnt/backups --only shop.orders \
    --as shop.old_orders\n  helenus restore ./helenus-data/snapshots/before-upgrade";

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<RepositoryCommand>,
    #[command(flatten)]
    node: NodeArgs,
    /// Repository: s3://BUCKET/PREFIX or a shared directory
    #[arg(required = true)]
    url: Option<String>,
}

#[derive(Debug, Subcommand)]
enum RepositoryCommand {
    /// List the backups in a repository, oldest first
    List(RepositoryArgs),
    /// Read every file of a backup and check its checksum
    Verify {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Name of the backup [default: the latest]
        #[arg(long, value_name = "NAME")]
        backup: Option<String>,
    },
    /// Delete old backups and the files that no backup needs
    Prune {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Number of backups to keep of each cluster [default: the node's backup.keep]
        #[arg(long, value_name = "COUNT")]
        keep: Option<NonZeroUsize>,
    },
}

#[derive(Debug, Args)]
struct RepositoryArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Repository: s3://BUCKET/PREFIX or a directory
    url: String,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// A repository, or one or more snapshot directories
    #[arg(required = true, value_name = "URL")]
    urls: Vec<String>,
    /// Name of the backup [default: the latest]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Restore only this keyspace or table
    #[arg(long, value_name = "KEYSPACE[.TABLE]")]
    only: Option<String>,
    /// Restore the keyspace or table under another name
    #[arg(long = "as", value_name = "KEYSPACE[.TABLE]", requires = "only")]
    rename: Option<String>,
    /// Create missing keyspaces with this many replicas in each data center
    #[arg(long, value_name = "COUNT")]
    replication_factor: Option<NonZeroUsize>,
    /// Merge into tables that are not empty; newer writes and deletes remain
    #[arg(short, long)]
    force: bool,
    /// Accept too few intact replicas, such as one node's snapshot; writes may be missing
    #[arg(long)]
    partial: bool,
    /// Also restore the roles and their permissions; existing roles keep their passwords
    #[arg(long, conflicts_with = "only")]
    roles: bool,
}

/// Resolves a relative path, since the node has another working directory.
///
/// A bare relative path is rejected, because it may be a mistyped URL or subcommand.
fn absolute(node: &NodeArgs, url: String) -> Result<String, String> {
    if url.starts_with("s3://") || url.starts_with("file://") {
        return Ok(url);
    }
    if !["/", "./", "../"].into_iter().any(|prefix| url.starts_with(prefix)) {
        // The URL is not quoted, since it might contain credentials.
        let message = "invalid backup URL: expected s3://BUCKET/PREFIX, file:///PATH, an absolute \
                       path, or a relative path that starts with ./ or ../";
        return Err(message.to_owned());
    }
    if node.host.is_some() && !url.starts_with('/') {
        return Err(format!("'{url}' is relative; with --host, use an absolute path on the nodes"));
    }
    let path =
        std::path::absolute(&url).map_err(|error| format!("invalid path '{url}': {error}"))?;
    Ok(path.display().to_string())
}

pub(super) fn backup(args: BackupArgs) -> Result<(), String> {
    let command = |node: &NodeArgs, url, action| {
        absolute(node, url).map(|url| Command::Backup { url, action })
    };
    match args.command {
        None => {
            let url = absolute(&args.node, args.url.unwrap_or_default())?;
            let command = Command::Backup { url: url.clone(), action: BackupAction::Create };
            args.node.execute_and_print(command, |out, summary| render::backup(out, summary, &url))
        }
        Some(RepositoryCommand::List(RepositoryArgs { node, url })) => {
            node.execute_and_print(command(&node, url, BackupAction::List)?, render::backup_list)
        }
        Some(RepositoryCommand::Verify { repository, backup }) => {
            let command =
                command(&repository.node, repository.url, BackupAction::Verify { name: backup })?;
            repository.node.execute_and_print(command, render::backup_verify)
        }
        Some(RepositoryCommand::Prune { repository, keep }) => {
            let command = command(&repository.node, repository.url, BackupAction::Prune { keep })?;
            repository.node.execute_and_print(command, render::backup_prune)
        }
    }
}

pub(super) fn restore(args: RestoreArgs) -> Result<(), String> {
    let urls = args.urls.into_iter().map(|url| absolute(&args.node, url));
    let options = RestoreOptions {
        urls: urls.collect::<Result<_, _>>()?,
        backup: args.backup,
        only: args.only,
        rename: args.rename,
        replication_factor: args.replication_factor.map(NonZeroUsize::get),
        force: args.force,
        partial: args.partial,
        roles: args.roles,
    };
    args.node.execute_and_print(Command::Restore(options), render::restore)
}
