//! The command that imports Cassandra's SSTables.

use std::io;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use helenus_import::{ImportOptions, ImportSummary};
use helenus_node::managed::ManagedServices;

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Out, counted, format_size};
use crate::command::{Command, Invoke, Reply};
use crate::commands::backups::absolute_path;
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};

/// Starts a task that loads Cassandra's SSTables from directories on this node.
impl Command for ImportOptions {
    const NAME: &str = "import";
    const ACCESS: Access = Access::Superuser;
    type Output = ImportSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let options = self.clone();
        let directories = &options.directories;
        if directories.is_empty() || !directories.iter().all(|dir| Path::new(dir).is_absolute()) {
            let message = "an import needs the absolute paths of directories on the node";
            return Err(AdminError::Invalid(message.to_owned()));
        }
        spawn_task(node, Self::NAME, directories.join(" "), |node, task| async move {
            // Imports share a snapshot directory, so only the oldest may run.
            let mut tasks = node.store.task_registry.list();
            tasks.retain(|other| other.kind == Self::NAME && !other.state.is_finished());
            if let Some(older) = tasks.iter().find(|other| other.id < task.id()) {
                return Err(AdminError::ImportRunning(older.id));
            }
            Ok(helenus_import::run(&node.backups, &options, &task).await?)
        })
    }

    fn print(&self, out: Out<'_>, summary: Self::Output) -> io::Result<()> {
        let ImportSummary { tables, sstables, resumed_sstables, bytes, warnings } = summary;
        let sstables = counted(sstables, "SSTable");
        let size = format_size(bytes);
        writeln!(out, "Imported {sstables} of {size} into {}", counted(tables.len(), "table"))?;
        for table in &tables {
            writeln!(out, "  {table}")?;
        }
        if resumed_sstables > 0 {
            writeln!(out, "Reused the conversion of {}", counted(resumed_sstables, "SSTable"))?;
        }
        warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
    }
}

/// Load the SSTables of Cassandra 3.11 to 6.0 or ScyllaDB into the cluster
#[derive(Debug, Args)]
#[command(after_help = IMPORT_HELP)]
pub(crate) struct ImportArgs {
    /// The source's snapshot, table, keyspace or data directories, or ScyllaDB Manager's
    #[arg(required = true, value_name = "DIRECTORY")]
    directories: Vec<String>,
    /// Read this snapshot of each table instead of its live SSTables, or this backup of Manager
    #[arg(long, value_name = "TAG")]
    snapshot: Option<String>,
    /// Load into this keyspace or table instead of the original one
    #[arg(long = "as", value_name = "KEYSPACE[.TABLE]")]
    rename: Option<String>,
    /// Create missing keyspaces with this many replicas in each data center
    #[arg(long, value_name = "COUNT")]
    replication_factor: Option<NonZeroUsize>,
    /// Accept that deleted rows return if a table has purged their tombstones
    #[arg(long)]
    allow_resurrection: bool,
    /// Accept the readers of the target keyspaces and tables
    #[arg(long)]
    allow_readers: bool,
    /// Confirm that no column was dropped and added again, if ScyllaDB's files do not say
    #[arg(long)]
    no_readded_columns: bool,
}

impl Invoke for ImportArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        let directories = self.directories.iter().map(|dir| absolute_path(node, dir, "the node"));
        let options = ImportOptions {
            directories: directories.collect::<Result<_, _>>()?,
            snapshot: self.snapshot,
            rename: self.rename,
            replication_factor: self.replication_factor,
            allow_resurrection: self.allow_resurrection,
            allow_readers: self.allow_readers,
            no_readded_columns: self.no_readded_columns,
        };
        node.execute(options)
    }
}

const IMPORT_HELP: &str = "The directories must be on the node that runs the command. Pass \
    the snapshots of all source nodes at once; their copies are merged. Missing tables are \
    created from schema.cql. Every file is verified before anything changes, and all replicas must \
    be up. Repeat an interrupted command to resume it.\n\nExamples:\n  helenus import /mnt/node1 \
    /mnt/node2 /mnt/node3 --snapshot export --replication-factor 3\n  helenus import ./orders \
    --as shop.old_orders";
