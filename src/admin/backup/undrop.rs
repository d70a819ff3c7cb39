//! `helenus undrop`.

use std::io;

use clap::Args;
use helenus_admin::{ListRemovals, Undrop, UndropOptions};
use helenus_backup::{ListedRemoval, RemovalList, UndropSummary};

use super::counted;
use crate::admin::args::NodeArgs;
use crate::admin::layout::{Out, format_size, header_row, write_columns};

pub(super) const HELP: &str = "Restores the snapshots that the nodes took before the latest DROP \
    or TRUNCATE of the table, or before the latest DROP of the keyspace. Run it on any node, with \
    every node up. Rows written since a TRUNCATE are kept. The snapshots remain until `helenus \
    clearsnapshot`.\n\nExamples:\n  helenus undrop shop.orders\n  helenus undrop shop\n  \
    helenus undrop shop.orders --as shop.old_orders\n  helenus undrop --list";

#[derive(Debug, Args)]
pub(crate) struct UndropArgs {
    #[command(flatten)]
    node: NodeArgs,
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
    /// Discard the rows written since, after the usual automatic snapshot
    #[arg(long, conflicts_with = "force")]
    replace: bool,
    /// Accept that deleted rows return if a table has purged their tombstones
    #[arg(long, conflicts_with = "list")]
    allow_resurrection: bool,
    /// Accept the snapshots of too few replicas; writes may be missing
    #[arg(long)]
    partial: bool,
}

pub(super) fn run(args: UndropArgs) -> Result<(), String> {
    let UndropArgs { node, name, list, snapshot, rename, force, replace, partial, .. } = args;
    if list {
        return node.execute_and_print(ListRemovals { name }, write_list);
    }
    let name = name.unwrap_or_default();
    let allow_resurrection = args.allow_resurrection;
    let options =
        UndropOptions { name, snapshot, rename, force, replace, partial, allow_resurrection };
    node.execute_and_print(Undrop(options), write_summary)
}

fn write_list(out: Out<'_>, list: RemovalList) -> io::Result<()> {
    let mut rows = vec![header_row(["Time", "Statement", "Name", "Nodes", "Size", "Snapshot"])];
    for removal in &list.removals {
        rows.push(vec![
            removal.removed_at.clone(),
            removal.kind.statement().to_owned(),
            removal.name.clone(),
            removal.nodes.to_string(),
            format_size(removal.bytes),
            removal.snapshot.clone(),
        ]);
    }
    if list.removals.is_empty() {
        writeln!(out, "There are no automatic snapshots of a DROP or TRUNCATE")?;
    } else {
        write_columns(out, &rows)?;
    }
    list.skipped_nodes.iter().try_for_each(|node| writeln!(out, "Warning: skipped {node}"))
}

fn write_summary(out: Out<'_>, summary: UndropSummary) -> io::Result<()> {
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
