//! The backup and restore commands.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;

use clap::Args;
use helenus_auth::audit::Category;
use helenus_backup::config::{BackupUrl, Provider};
use helenus_backup::{
    BackupError, BackupSummary, KeyspaceSelection, ListedBackup, ListedRemoval, PruneSummary,
    RemovalList, RepositoryStatus, RestoreOptions, RestoreSummary, UndropOptions, UndropSummary,
    list_names, restorable_windows, table_windows,
};
use helenus_node::managed::ManagedServices;
use helenus_platform::clock::{Clock, RealClock};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Columns, Out, counted, format_size};
use crate::command::{Command, Invoke, Reply};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};

/// An operation on a backup repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupAction {
    /// Backs up the cluster.
    Create,
    /// Backs up some keyspaces.
    Select(KeyspaceSelection),
    /// Lists the backups.
    List,
    /// Checks every file of a backup.
    Verify {
        /// The backup's name. Defaults to the latest.
        name: Option<String>,
    },
    /// Deletes old backups.
    Prune {
        /// Number of this cluster's backups to keep. Defaults to `backup.keep`.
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
    /// A bucket's URL or an absolute path. Empty selects the node's `backup.url`.
    pub url: String,
    /// The operation.
    pub action: BackupAction,
}

impl Command for Backup {
    const NAME: &str = "backup";
    const ACCESS: Access = Access::Superuser;
    type Output = BackupOutput;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let url = if self.url.is_empty() { configured_url(node)? } else { self.url.clone() };
        let action = self.action.clone();
        // Checked before the URL is logged.
        BackupUrl::parse(&url).map_err(BackupError::InvalidUrl)?;
        let kind = match action {
            BackupAction::Create | BackupAction::Select(_) => "backup",
            BackupAction::List => "backup list",
            BackupAction::Verify { .. } => "backup verify",
            BackupAction::Prune { .. } => "backup prune",
        };
        spawn_task(node, kind, url.clone(), |node, task| async move {
            let backups = &node.backups;
            Ok(match action {
                BackupAction::Create => {
                    BackupOutput::Created(backups.backup(&url, None, &task).await?)
                }
                BackupAction::Select(selection) => {
                    BackupOutput::Created(backups.backup(&url, Some(selection), &task).await?)
                }
                BackupAction::List => BackupOutput::Listed(backups.list(&url, &task).await?),
                BackupAction::Verify { name } => {
                    BackupOutput::Verified(backups.verify(&url, name, &task).await?)
                }
                BackupAction::Prune { keep } => {
                    let keep = keep.map_or(node.config.backup.keep, NonZeroUsize::get);
                    BackupOutput::Pruned(backups.prune(&url, keep, &task).await?)
                }
            })
        })
    }

    fn print(&self, out: Out<'_>, output: Self::Output) -> io::Result<()> {
        match output {
            BackupOutput::Created(summary) => {
                let url = if self.url.is_empty() { "the repository" } else { self.url.as_str() };
                write_backup(out, summary, url)
            }
            BackupOutput::Listed(backups) => write_backup_list(out, backups),
            BackupOutput::Verified(backup) => {
                writeln!(out, "Backup {} is intact: {}", backup.name, contents(&backup))?;
                write_absent_tables(out, &backup)
            }
            BackupOutput::Pruned(summary) => write_backup_prune(out, summary),
        }
    }
}

/// Back up the whole cluster to a directory or a bucket, or list, verify and prune backups
#[derive(Debug, Args)]
#[command(after_help = BACKUP_HELP)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<RepositoryCommand>,
    /// Repository: s3://, gs:// or az:// URL, or shared directory [default: the node's backup.url]
    url: Option<String>,
    /// Back up only these keyspaces, separated by commas
    #[arg(long, value_name = "KEYSPACE", value_delimiter = ',')]
    only: Vec<String>,
    /// Back up all keyspaces but these, separated by commas
    #[arg(long, value_name = "KEYSPACE", value_delimiter = ',', conflicts_with = "only")]
    omit: Vec<String>,
}

impl Invoke for BackupArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        let (url, action) = match self.command {
            None => {
                let action = if !self.only.is_empty() {
                    BackupAction::Select(KeyspaceSelection::Only(self.only))
                } else if !self.omit.is_empty() {
                    BackupAction::Select(KeyspaceSelection::Omit(self.omit))
                } else {
                    BackupAction::Create
                };
                (self.url, action)
            }
            Some(RepositoryCommand::List(repository)) => (repository.url, BackupAction::List),
            Some(RepositoryCommand::Verify { repository, backup }) => {
                (repository.url, BackupAction::Verify { name: backup })
            }
            Some(RepositoryCommand::Prune { repository, keep }) => {
                (repository.url, BackupAction::Prune { keep })
            }
        };
        let url = url.map(|url| absolute(node, url)).transpose()?;
        node.execute(Backup { url: url.unwrap_or_default(), action })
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

/// Starts a task that restores a backup or snapshots. Without URLs, it uses the node's `backup.url`.
impl Command for RestoreOptions {
    const NAME: &str = "restore";
    const ACCESS: Access = Access::Superuser;
    type Output = RestoreSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut options = self.clone();
        if options.urls.is_empty() {
            options.urls.push(configured_url(node)?);
        }
        for url in &options.urls {
            BackupUrl::parse(url).map_err(BackupError::InvalidUrl)?;
        }
        spawn_task(node, "restore", options.urls.join(" "), |node, task| async move {
            Ok(node.backups.restore(&options, &task).await?)
        })
    }

    fn audit_category(&self) -> Category {
        if self.roles { Category::Role } else { Category::Admin }
    }

    fn print(&self, out: Out<'_>, summary: Self::Output) -> io::Result<()> {
        let RestoreSummary { name, created_at, restored_to, tables, roles, bytes, warnings } =
            summary;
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
}

/// Load a backup or snapshots into the running cluster, or return it to a moment
#[derive(Debug, Args)]
#[command(after_help = RESTORE_HELP)]
pub(crate) struct RestoreArgs {
    /// A repository, or one or more snapshot directories [default: the node's backup.url]
    #[arg(value_name = "URL")]
    urls: Vec<String>,
    /// Name of the backup [default: this cluster's latest, or another cluster's newest moment]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Use only the backups of this cluster, whose id ends their names
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    cluster: Option<String>,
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
    /// Replace the rows and definitions of existing tables, after the automatic snapshot that they allow
    #[arg(long, conflicts_with = "force")]
    replace: bool,
    /// Accept that deleted rows return if a table has purged their tombstones
    #[arg(long)]
    allow_resurrection: bool,
    /// Accept the readers of a keyspace or table that the rows do not come from
    #[arg(long)]
    allow_readers: bool,
    /// Accept that this cluster requires no login although the source's did
    #[arg(long)]
    allow_weaker_authentication: bool,
    /// Accept an incomplete backup or too few intact replicas; writes may be missing
    #[arg(long)]
    partial: bool,
    /// Also restore the roles and their permissions; existing roles keep their passwords
    #[arg(long, conflicts_with = "only")]
    roles: bool,
    /// Load the data even if a node seems to lack the disk space
    #[arg(long)]
    skip_space_check: bool,
}

impl Invoke for RestoreArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        let urls = self.urls.into_iter().map(|url| absolute(node, url));
        let options = RestoreOptions {
            urls: urls.collect::<Result<_, _>>()?,
            backup: self.backup,
            cluster: self.cluster,
            only: self.only,
            rename: self.rename,
            replication_factor: self.replication_factor.map(NonZeroUsize::get),
            force: self.force,
            partial: self.partial,
            roles: self.roles,
            at_micros: self.at,
            replace: self.replace,
            allow_resurrection: self.allow_resurrection,
            allow_readers: self.allow_readers,
            allow_weaker_authentication: self.allow_weaker_authentication,
            skip_space_check: self.skip_space_check,
        };
        node.execute(options)
    }
}

/// Starts a task that undoes a DROP or TRUNCATE from the automatic snapshots.
impl Command for UndropOptions {
    const NAME: &str = "undrop";
    const ACCESS: Access = Access::Superuser;
    type Output = UndropSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let options = self.clone();
        spawn_task(node, "undrop", options.name.clone(), |node, task| async move {
            Ok(node.backups.undrop(&options, &task).await?)
        })
    }

    fn print(&self, out: Out<'_>, summary: Self::Output) -> io::Result<()> {
        let ListedRemoval { kind, name, removed_at, nodes, .. } = summary.removal;
        let restored = summary.restored;
        let statement = kind.statement();
        let tables = counted(restored.tables.len(), "table");
        let size = format_size(restored.bytes);
        let nodes = counted(nodes, "node");
        writeln!(
            out,
            "Undid the {statement} of {removed_at} for {name}: {tables}, {size} from {nodes}"
        )?;
        restored.tables.iter().try_for_each(|table| writeln!(out, "  {table}"))?;
        restored.warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
    }
}

/// Undo a DROP or TRUNCATE from the automatic snapshots
#[derive(Debug, Args)]
#[command(after_help = UNDROP_HELP)]
pub(crate) struct UndropArgs {
    /// The dropped keyspace, or the dropped or truncated table
    #[arg(value_name = "KEYSPACE[.TABLE]", required_unless_present = "list")]
    name: Option<String>,
    /// List the statements that can be undone, oldest first, and change nothing
    #[arg(long, conflicts_with_all = ["snapshot", "rename", "force", "replace", "partial"])]
    list: bool,
    /// Undo the statement with this snapshot in --list [default: the latest]
    #[arg(long, value_name = "TAG")]
    snapshot: Option<String>,
    /// Restore the keyspace or table under another name
    #[arg(long = "as", value_name = "KEYSPACE[.TABLE]")]
    rename: Option<String>,
    /// Merge into a table that was created again and is not empty; its newer writes remain
    #[arg(short, long)]
    force: bool,
    /// Discard the rows written since, after the automatic snapshot that the table allows
    #[arg(long, conflicts_with = "force")]
    replace: bool,
    /// Accept that deleted rows return if a table has purged their tombstones
    #[arg(long, conflicts_with = "list")]
    allow_resurrection: bool,
    /// Accept the readers of a keyspace or table that the rows do not come from
    #[arg(long, conflicts_with = "list")]
    allow_readers: bool,
    /// Accept the snapshots of too few replicas; writes may be missing
    #[arg(long)]
    partial: bool,
}

impl Invoke for UndropArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        if self.list {
            return node.execute(ListRemovals { name: self.name });
        }
        let options = UndropOptions {
            name: self.name.unwrap_or_default(),
            snapshot: self.snapshot,
            rename: self.rename,
            force: self.force,
            replace: self.replace,
            partial: self.partial,
            allow_resurrection: self.allow_resurrection,
            allow_readers: self.allow_readers,
        };
        node.execute(options)
    }
}

/// Starts a task that lists the statements that `undrop` can undo.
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

    fn print(&self, out: Out<'_>, list: Self::Output) -> io::Result<()> {
        if list.removals.is_empty() {
            writeln!(out, "There are no automatic snapshots of a DROP or TRUNCATE")?;
            writeln!(out, "`helenus listsnapshots` shows those that a node has deferred")?;
        } else {
            let mut columns = Columns::new(&list.removals);
            columns.add("Time", &|removal| removal.removed_at.clone());
            columns.add("Statement", &|removal| removal.kind.statement().to_owned());
            columns.add("Name", &|removal| removal.name.clone());
            columns.add("Nodes", &|removal| removal.nodes.to_string());
            columns.add("Size", &|removal| format_size(removal.bytes));
            columns.add("Snapshot", &|removal| removal.snapshot.clone());
            columns.write(out)?;
        }
        list.skipped_nodes.iter().try_for_each(|node| writeln!(out, "Warning: skipped {node}"))
    }
}

const BACKUP_HELP: &str = "URL is s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
    az://CONTAINER/PREFIX, or a directory that every node \
    can write at the same path. Each node uploads the SSTables that the repository lacks, using \
    its own AWS_*, GOOGLE_* or AZURE_* environment variables. The backup contains every write that \
    was acknowledged at QUORUM or LOCAL_QUORUM before it began, and each transaction and logged \
    batch wholly or not at all. If nodes are down or files are corrupt, so that this cannot be \
    guaranteed, it saves all that it can read, names the rest and fails.\
    \n\nExamples:\n  helenus backup\n  \
    helenus backup s3://backups/production\n  helenus backup /mnt/backups --omit \
    scratch,cache\n  helenus backup list /mnt/backups\n  \
    helenus backup verify /mnt/backups\n  helenus backup prune /mnt/backups --keep 7";

const RESTORE_HELP: &str = "Without --backup and --at, this restores the cluster's own latest backup \
    or, from another cluster, the newest moment that the repository has. An interrupted restore \
    continues where it stopped when you repeat it. The needed files and the free disk space are \
    checked before anything changes. Missing keyspaces, types and tables are created, and all \
    replicas must be up. Instead of a backup URL, pass the snapshot directories of enough nodes to \
    cover the ring.\
    \n\nExamples:\n  \
    helenus restore s3://backups/production\n  helenus restore /mnt/backups --at -10m --only \
    shop.orders --replace\n  helenus restore /mnt/backups --only shop.orders \
    --as shop.old_orders\n  helenus restore ./helenus-data/snapshots/before-upgrade";

#[derive(Debug, clap::Subcommand)]
enum RepositoryCommand {
    /// List the backups in a repository, oldest first, and the restorable windows
    List(RepositoryArgs),
    /// Read every file of a backup and check its checksum
    Verify {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Name of the backup [default: the latest]
        #[arg(long, value_name = "NAME")]
        backup: Option<String>,
    },
    /// Delete this cluster's old backups, and the files that no backup needs
    Prune {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Number of this cluster's backups to keep [default: the node's backup.keep]
        #[arg(long, value_name = "COUNT")]
        keep: Option<NonZeroUsize>,
    },
}

#[derive(Debug, Args)]
struct RepositoryArgs {
    // Declares the options. `invoke` receives their values.
    #[command(flatten)]
    node: NodeArgs,
    /// Repository: an s3://, gs:// or az:// URL, or a directory [default: the node's backup.url]
    url: Option<String>,
}

fn configured_url(node: &ManagedServices) -> Result<String> {
    let url = &node.config.backup.url;
    if url.is_empty() { Err(AdminError::NoBackupUrl) } else { Ok(url.clone()) }
}

/// Parses a time in RFC 3339 format, or a negative duration, as microseconds since the Unix epoch.
fn parse_moment(text: &str) -> Result<i64, &'static str> {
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
pub(super) fn absolute(node: &NodeArgs, url: String) -> CliResult<String> {
    if Provider::of(&url).is_some() || url.starts_with("file://") {
        return Ok(url);
    }
    if !["/", "./", "../"].into_iter().any(|prefix| url.starts_with(prefix)) {
        // The URL is not quoted, since it might contain credentials.
        let message = "invalid backup URL: expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
                       az://CONTAINER/PREFIX, file:///PATH, an absolute path, or a relative path \
                       that starts with ./ or ../";
        return Err(CliError::usage(message));
    }
    absolute_path(node, &url, "the nodes")
}

/// Resolves a relative path, which `owner` cannot do unless it is on this host.
pub(super) fn absolute_path(node: &NodeArgs, path: &str, owner: &str) -> CliResult<String> {
    if node.host.is_some() && !path.starts_with('/') {
        let message = format!("'{path}' is relative; with --host, use an absolute path on {owner}");
        return Err(CliError::Usage(message));
    }
    let invalid = |error| CliError::InvalidPath(path.to_owned(), error);
    Ok(std::path::absolute(path).map_err(invalid)?.display().to_string())
}

fn contents(backup: &ListedBackup) -> String {
    let ListedBackup { tables, nodes, files, bytes, .. } = backup;
    let tables = counted(*tables, "table");
    let nodes = counted(*nodes, "node");
    format!("{tables} from {nodes}, {} in {}", format_size(*bytes), counted(*files, "SSTable"))
}

/// Says what a backup does not contain.
fn write_absent_tables(out: Out<'_>, backup: &ListedBackup) -> io::Result<()> {
    let ListedBackup { name, shortfalls, omitted_tables, .. } = backup;
    if !omitted_tables.is_empty() {
        writeln!(out, "Backup {name} omits {}", list_names(omitted_tables))?;
    }
    shortfalls
        .iter()
        .try_for_each(|line| writeln!(out, "Warning: backup {name} is incomplete: {line}"))
}

fn write_backup(out: Out<'_>, summary: BackupSummary, url: &str) -> io::Result<()> {
    writeln!(out, "Created backup {}: {}", summary.backup.name, contents(&summary.backup))?;
    writeln!(out, "Uploaded {} to {url}", format_size(summary.uploaded_bytes))?;
    write_absent_tables(out, &summary.backup)?;
    for error in &summary.corrupt_files {
        writeln!(out, "Warning: used other replicas for a corrupt SSTable on {error}")?;
    }
    if summary.lacks_log_tails {
        writeln!(
            out,
            "Warning: until you run `helenus finalizeupgrade`, a backup may contain only part of a \
             transaction or batch"
        )?;
    }
    summary.skipped_nodes.iter().try_for_each(|node| writeln!(out, "Warning: skipped {node}"))
}

fn write_backup_list(out: Out<'_>, backups: Vec<ListedBackup>) -> io::Result<()> {
    if backups.is_empty() {
        return writeln!(out, "There are no backups");
    }
    let readable: Vec<_> = backups.iter().filter(|backup| backup.error.is_none()).collect();
    let mut columns = Columns::new(&readable);
    columns.add("Name", &|backup| backup.name.clone());
    columns.add("Creation time", &|backup| backup.created_at.clone());
    columns.add("Nodes", &|backup| backup.nodes.to_string());
    columns.add("Tables", &|backup| backup.tables.to_string());
    columns.add("SSTables", &|backup| backup.files.to_string());
    columns.add("Size", &|backup| format_size(backup.bytes));
    columns.write(out)?;
    backups.iter().try_for_each(|backup| write_absent_tables(out, backup))?;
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
        for window in table_windows(backups) {
            let tables = list_names(&window.tables);
            let from = window.from;
            let until = window.until;
            writeln!(out, "Restorable with --at and --only{scope}: {from} to {until}: {tables}")?;
        }
    }
    let mut errors = backups.iter().filter_map(|backup| backup.error.as_ref());
    errors.try_for_each(|error| writeln!(out, "Warning: {error}"))
}

fn write_backup_prune(out: Out<'_>, summary: PruneSummary) -> io::Result<()> {
    summary.deleted_backups.iter().try_for_each(|name| writeln!(out, "Deleted backup {name}"))?;
    if summary.foreign_backups > 0 {
        writeln!(out, "Kept {} of other clusters", counted(summary.foreign_backups, "backup"))?;
    }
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

const UNDROP_HELP: &str = "Restores the snapshots that the nodes took before the latest DROP \
    or TRUNCATE of the table, or before the latest DROP of the keyspace. Run it on any node, with \
    all replicas up. Rows written since a TRUNCATE are kept. The snapshots remain until `helenus \
    clearsnapshot`.\n\nExamples:\n  helenus undrop shop.orders\n  helenus undrop shop\n  \
    helenus undrop shop.orders --as shop.old_orders\n  helenus undrop --list";
