//! `helenus import`.

use std::io;
use std::num::NonZeroUsize;

use clap::Args;
use helenus_admin::Import;
use helenus_import::{ImportOptions, ImportSummary};

use super::args::NodeArgs;
use super::backup::counted;
use super::layout::{Out, format_size};

pub(super) const HELP: &str = "The directories must be on the node that runs the command. Pass \
    the snapshots of all Cassandra nodes at once; their copies are merged. Missing tables are \
    created from schema.cql. Every file is verified before anything changes, and every node must \
    be up. Repeat an interrupted command to resume it.\n\nExamples:\n  helenus import /mnt/node1 \
    /mnt/node2 /mnt/node3 --snapshot export --replication-factor 3\n  helenus import ./orders \
    --as shop.old_orders";

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Cassandra's snapshot, table, keyspace or data directories
    #[arg(required = true, value_name = "DIRECTORY")]
    directories: Vec<String>,
    /// Read this snapshot of each table instead of its live SSTables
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
}

pub(super) fn run(args: ImportArgs) -> Result<(), String> {
    let directories = args.directories.iter().map(|dir| absolute(&args.node, dir));
    let options = ImportOptions {
        directories: directories.collect::<Result<_, _>>()?,
        snapshot: args.snapshot,
        rename: args.rename,
        replication_factor: args.replication_factor,
        allow_resurrection: args.allow_resurrection,
    };
    args.node.execute_and_print(Import(options), write_import)
}

/// Resolves a relative path, since the node has another working directory.
fn absolute(node: &NodeArgs, dir: &str) -> Result<String, String> {
    if node.host.is_some() && !dir.starts_with('/') {
        return Err(format!("'{dir}' is relative; with --host, use an absolute path on the node"));
    }
    let path =
        std::path::absolute(dir).map_err(|error| format!("invalid path '{dir}': {error}"))?;
    Ok(path.display().to_string())
}

fn write_import(out: Out<'_>, summary: ImportSummary) -> io::Result<()> {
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
