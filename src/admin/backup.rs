//! `helenus backup`, `helenus restore` and `helenus undrop`.

mod undrop;

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;

use clap::{Args, Subcommand};
use helenus_admin::{Backup, BackupAction, BackupOutput, Restore, RestoreOptions};
use helenus_backup::{
    BackupSummary, ListedBackup, PruneSummary, RestoreSummary, restorable_windows,
};
use helenus_platform::clock::{Clock, RealClock};

use super::args::NodeArgs;
use super::layout::{Out, format_size, header_row, write_columns};
use super::{Topic, import};

pub(crate) const TOPIC: Topic =
    Topic { has_command: BackupCommand::has_subcommand, nodetool_commands: &[] };

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the whole cluster to a directory or S3, or list, verify and prune backups
    #[command(after_help = BACKUP_HELP)]
    Backup(Box<BackupArgs>),
    /// Load a backup or snapshots into the running cluster, or return it to a moment
    #[command(after_help = RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Undo a DROP or TRUNCATE from the automatic snapshots
    #[command(after_help = undrop::HELP)]
    Undrop(Box<undrop::UndropArgs>),
    /// Load the SSTables of Cassandra 3.11 to 5.0 into the running cluster
    #[command(after_help = import::HELP)]
    Import(Box<import::ImportArgs>),
}

impl BackupCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Backup(args) => backup(*args),
            Self::Restore(args) => restore(*args),
            Self::Undrop(args) => undrop::run(*args),
            Self::Import(args) => import::run(*args),
        }
    }
}

const BACKUP_HELP: &str = "URL is s3://BUCKET/PREFIX, or a directory that every node \
    can write at the same path. Each node uploads the SSTables that the repository lacks, using \
    its own AWS_* environment variables. The backup contains every write that was acknowledged at \
    QUORUM or LOCAL_QUORUM before it began; it fails if too many nodes are down to guarantee that.\
    \n\nExamples:\n  helenus backup s3://backups/production\n  helenus backup list /mnt/backups\n  \
    helenus backup verify /mnt/backups\n  helenus backup prune /mnt/backups --keep 7";

const RESTORE_HELP: &str = "Every needed file is verified before anything changes. \
    Missing keyspaces, types and tables are created, and every node must be up. Instead of a \
    backup URL, pass the snapshot directories of enough nodes to cover the ring.\n\nExamples:\n  \
    helenus restore s3://backups/production\n  helenus restore /mnt/backups --at -10m --only \
    shop.orders --replace\n  helenus restore /mnt/backups --only shop.orders \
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
    /// List the backups in a repository, oldest first, and the restorable window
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
    /// Restore to this moment with the commit log archive: 2026-12-29T10:15:00Z, or -10m for ten minutes ago
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_moment)]
    at: Option<i64>,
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
    /// Replace the rows and definitions of existing tables, after the usual automatic snapshot
    #[arg(long, conflicts_with = "force")]
    replace: bool,
    /// Accept that deleted rows return if a table has purged their tombstones
    #[arg(long)]
    allow_resurrection: bool,
    /// Accept too few intact replicas, such as one node's snapshot; writes may be missing
    #[arg(long)]
    partial: bool,
    /// Also restore the roles and their permissions; existing roles keep their passwords
    #[arg(long, conflicts_with = "only")]
    roles: bool,
}

/// Parses a time in RFC 3339 format, or a negative duration, as microseconds since the Unix epoch.
fn parse_moment(text: &str) -> Result<i64, String> {
    let expected = "expected a time with its offset, such as 2026-12-29T10:15:00Z, or a negative \
                    duration, such as -10m or -1h30m";
    let Some(duration) = text.strip_prefix('-') else {
        let time: jiff::Timestamp = text.parse().map_err(|_| expected)?;
        return Ok(time.as_microsecond());
    };
    let age = humantime::parse_duration(duration).map_err(|_| expected)?;
    let age_micros = i64::try_from(age.as_micros()).map_err(|_| expected)?;
    Ok(RealClock::new().wall_micros() - age_micros)
}

/// Resolves a relative path, since the node has another working directory.
///
/// A bare relative path is rejected, because it may be a mistyped URL or subcommand.
pub(super) fn absolute(node: &NodeArgs, url: String) -> Result<String, String> {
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

fn backup(args: BackupArgs) -> Result<(), String> {
    let (repository, action) = match args.command {
        None => {
            let url = args.url.unwrap_or_default();
            (RepositoryArgs { node: args.node, url }, BackupAction::Create)
        }
        Some(RepositoryCommand::List(repository)) => (repository, BackupAction::List),
        Some(RepositoryCommand::Verify { repository, backup }) => {
            (repository, BackupAction::Verify { name: backup })
        }
        Some(RepositoryCommand::Prune { repository, keep }) => {
            (repository, BackupAction::Prune { keep })
        }
    };
    let node = repository.node;
    let url = absolute(&node, repository.url)?;
    node.execute_and_print(Backup { url: url.clone(), action }, |out, output| match output {
        BackupOutput::Created(summary) => write_backup(out, summary, &url),
        BackupOutput::Listed(backups) => write_backup_list(out, backups),
        BackupOutput::Verified(backup) => write_backup_verify(out, backup),
        BackupOutput::Pruned(summary) => write_backup_prune(out, summary),
    })
}

fn restore(args: RestoreArgs) -> Result<(), String> {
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
        at_micros: args.at,
        replace: args.replace,
        allow_resurrection: args.allow_resurrection,
    };
    args.node.execute_and_print(Restore(options), write_restore)
}

pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn contents(backup: &ListedBackup) -> String {
    let ListedBackup { tables, nodes, files, bytes, .. } = backup;
    let tables = counted(*tables, "table");
    let nodes = counted(*nodes, "node");
    format!("{tables} from {nodes}, {} in {}", format_size(*bytes), counted(*files, "SSTable"))
}

fn write_backup(out: Out<'_>, summary: BackupSummary, url: &str) -> io::Result<()> {
    writeln!(out, "Created backup {}: {}", summary.backup.name, contents(&summary.backup))?;
    writeln!(out, "Uploaded {} to {url}", format_size(summary.uploaded_bytes))?;
    for error in &summary.corrupt_files {
        writeln!(out, "Warning: used other replicas for a corrupt SSTable on {error}")?;
    }
    summary.skipped_nodes.iter().try_for_each(|node| writeln!(out, "Warning: skipped {node}"))
}

fn write_backup_list(out: Out<'_>, backups: Vec<ListedBackup>) -> io::Result<()> {
    if backups.is_empty() {
        return writeln!(out, "There are no backups");
    }
    let mut rows =
        vec![header_row(["Name", "Creation time", "Nodes", "Tables", "SSTables", "Size"])];
    for backup in backups.iter().filter(|backup| backup.error.is_none()) {
        let mut row = vec![backup.name.clone(), backup.created_at.clone()];
        row.extend([backup.nodes, backup.tables, backup.files].map(|count| count.to_string()));
        row.push(format_size(backup.bytes));
        rows.push(row);
    }
    write_columns(out, &rows)?;
    let mut clusters = BTreeMap::<&str, Vec<ListedBackup>>::new();
    for backup in &backups {
        let cluster = backup.name.rsplit('-').next().unwrap_or_default();
        clusters.entry(cluster).or_default().push(backup.clone());
    }
    for (cluster, backups) in &clusters {
        let scope =
            if clusters.len() > 1 { format!(" for cluster {cluster}") } else { String::new() };
        for (from, until) in restorable_windows(backups) {
            writeln!(out, "Restorable with --at{scope}: {from} to {until}")?;
        }
    }
    let mut errors = backups.iter().filter_map(|backup| backup.error.as_ref());
    errors.try_for_each(|error| writeln!(out, "Warning: {error}"))
}

fn write_backup_verify(out: Out<'_>, backup: ListedBackup) -> io::Result<()> {
    writeln!(out, "Backup {} is intact: {}", backup.name, contents(&backup))
}

fn write_backup_prune(out: Out<'_>, summary: PruneSummary) -> io::Result<()> {
    summary.deleted_backups.iter().try_for_each(|name| writeln!(out, "Deleted backup {name}"))?;
    if summary.files_deferred {
        return writeln!(out, "Kept all SSTables, because a backup is running; prune again later");
    }
    let files = counted(summary.deleted_files, "SSTable");
    let size = format_size(summary.deleted_bytes);
    writeln!(out, "Deleted {size} in {files}")?;
    if summary.deleted_archive_bytes > 0 {
        let size = format_size(summary.deleted_archive_bytes);
        writeln!(out, "Deleted {size} of the commit log archive")?;
    }
    Ok(())
}

fn write_restore(out: Out<'_>, summary: RestoreSummary) -> io::Result<()> {
    let RestoreSummary { name, created_at, restored_to, tables, roles, bytes, warnings } = summary;
    let count = counted(tables.len(), "table");
    let size = format_size(bytes);
    match restored_to {
        Some(time) => writeln!(out, "Restored to {time} from backup {name}: {count}, {size}")?,
        None => writeln!(out, "Restored {name} of {created_at}: {count}, {size}")?,
    }
    tables.iter().try_for_each(|table| writeln!(out, "  {table}"))?;
    if roles > 0 {
        writeln!(out, "Restored {}", counted(roles, "role"))?;
    }
    warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
}
