//! Commands that take, list and delete snapshots.

use std::io;

use clap::{Args, Subcommand};
use helenus_admin::{ClearSnapshot, ListSnapshots, ListedSnapshot, Snapshot};

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, format_size, header_row, write_columns};
use super::nodetool::unsupported;

pub(crate) const TOPIC: Topic = Topic {
    has_command: SnapshotsCommand::has_subcommand,
    nodetool_commands: &[
        ("snapshot", &["-sf", "--skip-flush", "--ttl"]),
        ("listsnapshots", &[]),
        ("clearsnapshot", &["--older-than", "--older-than-timestamp"]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotsCommand {
    /// Take a snapshot of keyspaces or tables using hard links
    #[command(
        after_help = "The snapshot is point-in-time consistent across its tables. It is stored in \
        DATA_DIR/snapshots/TAG; use `helenus restore` to restore it.\n\nExamples:\n  helenus \
        snapshot -t before-upgrade\n  helenus snapshot -t orders -kt shop.orders,shop.customers"
    )]
    Snapshot {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: SnapshotArgs,
    },
    /// List snapshots and their disk usage
    #[command(after_help = "True size is the space that clearing the snapshot would free.\n\n\
                            Examples:\n  helenus listsnapshots")]
    Listsnapshots {
        #[command(flatten)]
        node: NodeArgs,
        /// Has no effect: snapshots have no TTL (also -nt)
        #[arg(long)]
        no_ttl: bool,
        /// Has no effect: there are no ephemeral snapshots
        #[arg(short, long)]
        ephemeral: bool,
    },
    /// Remove one snapshot or all snapshots
    #[command(after_help = "Examples:\n  helenus clearsnapshot -t before-upgrade\n  \
                            helenus clearsnapshot --all")]
    Clearsnapshot {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the snapshot to remove
        #[arg(short, long, value_name = "TAG", required_unless_present = "all")]
        tag: Option<String>,
        /// Remove all snapshots
        #[arg(long, conflicts_with = "tag")]
        all: bool,
        #[arg(hide = true)]
        keyspaces: Vec<String>,
    },
}

impl SnapshotsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Snapshot { node, args } => snapshot(&node, args),
            Self::Listsnapshots { node, .. } => {
                node.execute_and_print(ListSnapshots, write_listsnapshots)
            }
            Self::Clearsnapshot { keyspaces, .. } if !keyspaces.is_empty() => {
                Err(unsupported("clearing part of a snapshot"))
            }
            Self::Clearsnapshot { node, tag, .. } => {
                let command = ClearSnapshot { tag: tag.clone() };
                node.execute_and_print(command, |out, _| write_clearsnapshot(out, tag.as_deref()))
            }
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// Snapshot name [default: the current time in milliseconds]
    #[arg(short, long, value_name = "TAG")]
    tag: Option<String>,
    /// Table to snapshot; requires exactly one keyspace (also -cf)
    #[arg(long, visible_alias = "column-family", conflicts_with = "kt_list")]
    table: Option<String>,
    /// Comma-separated tables to snapshot (also -kt, -kc)
    #[arg(long, alias = "kc.list", value_name = "KEYSPACE.TABLE", value_delimiter = ',')]
    kt_list: Vec<String>,
    /// Keyspaces [default: all]
    #[arg(conflicts_with = "kt_list")]
    keyspaces: Vec<String>,
}

fn snapshot(node: &NodeArgs, args: SnapshotArgs) -> Result<(), String> {
    let requested = [args.keyspaces, args.kt_list].concat();
    let names = match (args.table, requested.as_slice()) {
        (None, _) => requested.clone(),
        (Some(table), [keyspace]) => vec![format!("{keyspace}.{table}")],
        (Some(_), _) => return Err("--table requires exactly one keyspace".to_owned()),
    };
    let command = Snapshot { tag: args.tag, names };
    node.execute_and_print(command, |out, tag: String| write_snapshot(out, &requested, &tag))
}

fn write_snapshot(out: Out<'_>, names: &[String], tag: &str) -> io::Result<()> {
    let names = if names.is_empty() { "all keyspaces".to_owned() } else { names.join(", ") };
    writeln!(
        out,
        "Requested creating snapshot(s) for [{names}] with snapshot name [{tag}] and options \
         {{skipFlush=false}}\nSnapshot directory: {tag}"
    )
}

fn write_listsnapshots(out: Out<'_>, snapshots: Vec<ListedSnapshot>) -> io::Result<()> {
    writeln!(out, "Snapshot Details: ")?;
    if snapshots.is_empty() {
        return writeln!(out, "There are no snapshots");
    }
    let header = [
        "Snapshot name",
        "Keyspace name",
        "Column family name",
        "True size",
        "Size on disk",
        "Creation time",
        "Expiration time",
    ];
    let mut rows = vec![header_row(header)];
    for snapshot in &snapshots {
        rows.push(vec![
            snapshot.snapshot_name.clone(),
            snapshot.keyspace_name.clone(),
            snapshot.column_family_name.clone(),
            format_size(snapshot.true_size),
            format_size(snapshot.size_on_disk),
            snapshot.creation_time.clone(),
        ]);
    }
    write_columns(out, &rows)?;
    let total: u64 = snapshots.iter().map(|snapshot| snapshot.true_size).sum();
    writeln!(out, "\nTotal TrueDiskSpaceUsed: {}\n", format_size(total))
}

fn write_clearsnapshot(out: Out<'_>, tag: Option<&str>) -> io::Result<()> {
    let snapshots =
        tag.map_or("[all snapshots]".to_owned(), |tag| format!("snapshot name [{tag}]"));
    writeln!(out, "Requested clearing snapshot(s) for [all keyspaces] with {snapshots}")
}
