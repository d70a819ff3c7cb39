//! Commands that change the topology and control streaming.

use std::io;

use clap::Subcommand;
use helenus_admin::{
    AbortOperation, Cleanup, CleanupReport, Decommission, ForceRemovals, GetStreamThroughput,
    MetadataRecovery, OperationStatus, Operations, Rebuild, RecoverMetadata, RemoveNode,
    ResumeOperation, SetStreamThroughput, SetWeight, StreamThroughput,
};

use super::Topic;
use super::args::{NodeArgs, TableArgs};
use super::layout::{Out, format_remaining, format_size, header_row, write_columns};

pub(crate) const TOPIC: Topic = Topic {
    has_command: OperationsCommand::has_subcommand,
    nodetool_commands: &[
        ("decommission", &[]),
        ("removenode", &[]),
        ("rebuild", &["-ts", "--tokens", "-s", "--sources", "--exclude-local-dc"]),
        ("cleanup", &[]),
        ("getstreamthroughput", &["-d", "--precise-mbit"]),
        ("setstreamthroughput", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum OperationsCommand {
    /// Stream this node's data to other nodes and remove it from the cluster
    #[command(
        after_help = "The node serves requests until its ranges have been streamed, and then exits. It \
            can rejoin only with a new data directory.\n\nExamples:\n  helenus \
            decommission\n  helenus decommission --force"
    )]
    Decommission {
        #[command(flatten)]
        node: NodeArgs,
        /// Decommission even if a keyspace would fall below its replication factor
        #[arg(short, long)]
        force: bool,
    },
    /// Remove a dead node; other nodes take over its ranges
    #[command(
        after_help = "Rejected if the node holds the only replica of a range, or if too few other \
        replicas are up, unless it is forced. `removenode status` shows the removals in progress, \
        and `removenode force` forces them.\n\nExamples:\n  helenus removenode 10.0.0.4\n  \
        helenus removenode --force 10.0.0.4\n  helenus removenode status"
    )]
    Removenode {
        #[command(flatten)]
        node: NodeArgs,
        /// Address or host id of the node to remove, `status` or `force`
        #[arg(value_name = "ID")]
        target: String,
        /// Remove the node even if acknowledged writes may be lost
        #[arg(short, long)]
        force: bool,
    },
    /// Fetch the data that this node lacks from the other replicas of its ranges
    #[command(
        after_help = "Not needed after adding a data center to a keyspace: ALTER KEYSPACE streams the \
        data.\n\nExamples:\n  helenus rebuild\n  helenus rebuild --keyspace shop datacenter1"
    )]
    Rebuild {
        #[command(flatten)]
        node: NodeArgs,
        /// Data center to fetch from [default: all]
        source_dc: Option<String>,
        /// Keyspace to rebuild (also -ks) [default: all]
        #[arg(long)]
        keyspace: Option<String>,
    },
    /// Change this node's share of the data while it serves requests
    #[command(
        after_help = "The node gains or gives up tokens, a few at a time, until it has WEIGHT times \
        its cluster.num_tokens. That survives restarts. It is rejected if a node lacks the disk \
        space for what it would receive. `helenus status KEYSPACE` shows the tokens and \
        shares.\n\nExamples:\n  helenus setweight 2\n  helenus setweight 0.75"
    )]
    Setweight {
        #[command(flatten)]
        node: NodeArgs,
        /// The new weight; a node joins with 1
        #[arg(value_parser = parse_weight, allow_negative_numbers = true)]
        weight: f64,
    },
    /// Remove the data that this node no longer replicates
    #[command(
        after_help = "Runs automatically after each topology change. The command waits until that has \
        finished and reports the space freed meanwhile.\n\nExamples:\n  helenus cleanup\n  helenus \
        cleanup shop orders"
    )]
    Cleanup {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: the compaction threads do the work
        #[arg(short, long, value_name = "COUNT")]
        jobs: Option<u16>,
    },
    /// List, resume or abort topology operations
    #[command(
        after_help = "Bootstrap, decommission, removenode, replace, rebuild, setweight and \
        replication changes are recorded in the metadata log. Any node lists them, with what \
        each is waiting for.\n\nExamples:\n  helenus operations\n  helenus operations resume 7 \
        --force\n  helenus operations abort 7",
        mut_args = |argument| argument.global(true)
    )]
    Operations {
        #[command(flatten)]
        node: NodeArgs,
        #[command(subcommand)]
        action: Option<OperationAction>,
    },
    /// Show the inbound streaming rate limit
    #[command(
        after_help = "Examples:\n  helenus getstreamthroughput\n  helenus getstreamthroughput -m"
    )]
    Getstreamthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Show the limit in MiB/s instead of Mb/s
        #[arg(short, long)]
        mib: bool,
    },
    /// Set the inbound streaming rate limit until the next reload or restart
    #[command(
        after_help = "As in nodetool, the limit is in megabits per second unless -m is given. \
                            It replaces the adaptive rate of all streams that this node receives. \
                            To persist it, configure cluster.stream_throughput.\n\n\
                            Examples:\n  helenus setstreamthroughput -m 64\n  \
                            helenus setstreamthroughput 0"
    )]
    Setstreamthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Limit in Mb/s; 0 adapts the rate to the latency of requests
        limit: u32,
        /// Read the limit as MiB/s
        #[arg(short, long)]
        mib: bool,
    },
    /// Restore schema and topology changes after losing a majority of the metadata voters
    #[command(
        after_help = "Run it on any surviving node, with all other survivors up. The survivor with the \
        newest metadata becomes the only voter. The lost nodes are fenced permanently, and changes \
        that only they knew are lost. Replace or remove them afterwards. Without arguments, it \
        lists the unreachable nodes.\n\nExamples:\n  helenus recovermetadata\n  helenus \
        recovermetadata 10.0.0.2 10.0.0.3"
    )]
    Recovermetadata {
        #[command(flatten)]
        node: NodeArgs,
        /// Addresses or host ids of all permanently lost nodes
        #[arg(value_name = "ID")]
        lost: Vec<String>,
    },
}

impl OperationsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Decommission { node, force } => node.execute(Decommission { force }),
            Self::Removenode { node, target, force } => removenode(&node, target, force),
            Self::Rebuild { node, source_dc, keyspace } => {
                node.execute(Rebuild { source_data_center: source_dc, keyspace })
            }
            Self::Setweight { node, weight } => node
                .execute_and_print(SetWeight { weight }, |out, tokens| {
                    writeln!(out, "Tokens of this node: {tokens}")
                }),
            Self::Cleanup { node, tables, .. } => {
                node.execute_and_print(Cleanup(tables.into()), write_cleanup)
            }
            Self::Operations { node, action } => operations(&node, action),
            Self::Getstreamthroughput { node, mib } => node
                .execute_and_print(GetStreamThroughput, |out, limit| {
                    write_getstreamthroughput(out, limit, mib)
                }),
            Self::Setstreamthroughput { node, limit, mib } => {
                let bytes_per_second = u64::from(limit) * stream_rate_unit(mib).0;
                node.execute(SetStreamThroughput { bytes_per_second })
            }
            Self::Recovermetadata { node, lost } => {
                node.execute_and_print(RecoverMetadata { lost }, write_recovermetadata)
            }
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum OperationAction {
    /// Retry an operation at once and follow it until it finishes
    Resume {
        /// Operation id, as shown by `helenus operations`
        id: u64,
        /// Proceed without the replicas that are down, and lose the writes that only they hold
        #[arg(short, long)]
        force: bool,
    },
    /// Abort an operation; the steps that have changed ownership remain
    Abort {
        /// Operation id, as shown by `helenus operations`
        id: u64,
    },
}

fn parse_weight(text: &str) -> Result<f64, &'static str> {
    let weight = text.parse::<f64>().ok().filter(|weight| weight.is_finite());
    weight.ok_or("expected a number, such as 0.5 or 2")
}

fn operations(node: &NodeArgs, action: Option<OperationAction>) -> Result<(), String> {
    match action {
        None => node.execute_and_print(Operations, write_operations),
        Some(OperationAction::Resume { id, force }) => node.execute(ResumeOperation { id, force }),
        Some(OperationAction::Abort { id }) => node.execute(AbortOperation { id }),
    }
}

fn removenode(node: &NodeArgs, target: String, force: bool) -> Result<(), String> {
    match target.as_str() {
        "status" => {
            let mut removals: Vec<OperationStatus> = node.request(Operations)?;
            removals.retain(|status| {
                status.kind == "removenode" && !matches!(&*status.phase, "completed" | "aborted")
            });
            node.print(removals, write_removal_status)
        }
        "force" => node.execute(ForceRemovals),
        _ => {
            let command = RemoveNode { target: target.clone(), force };
            node.execute_and_print(command, |out, ()| writeln!(out, "Removed node {target}"))
        }
    }
}

fn write_operations(out: Out<'_>, operations: Vec<OperationStatus>) -> io::Result<()> {
    if operations.is_empty() {
        return writeln!(out, "There are no topology operations");
    }
    let mut rows = vec![header_row(["ID", "Kind", "Subject", "Phase", "Progress"])];
    for status in &operations {
        rows.push(vec![
            status.id.to_string(),
            status.kind.clone(),
            status.subject.clone(),
            format!("{}{}", status.phase, if status.forced { " (forced)" } else { "" }),
            format_progress(status),
        ]);
    }
    write_columns(out, &rows)?;
    for status in &operations {
        if let Some(reason) = &status.waiting {
            writeln!(out, "Operation {} is waiting: {reason}", status.id)?;
        }
    }
    Ok(())
}

fn format_progress(status: &OperationStatus) -> String {
    let mut parts = Vec::new();
    if let Some((owned, target)) = status.tokens {
        parts.push(format!("tokens {owned} -> {target}"));
    }
    if status.ranges_total > 0 {
        let scope = if status.tokens.is_some() { " of this step" } else { "" };
        parts.push(format!("{}/{} ranges{scope}", status.ranges_completed, status.ranges_total));
        let received = format_size(status.bytes);
        parts.push(match status.bytes_total {
            Some(total) => format!("{received} of about {}", format_size(total)),
            None => received,
        });
    }
    if let Some(seconds) = status.remaining_seconds {
        parts.push(format!("{} left", format_remaining(seconds as f64)));
    }
    if parts.is_empty() {
        return "-".to_owned();
    }
    parts.join(", ")
}

fn write_removal_status(out: Out<'_>, removals: Vec<OperationStatus>) -> io::Result<()> {
    if removals.is_empty() {
        return writeln!(out, "RemovalStatus: No removals in progress.");
    }
    writeln!(out, "RemovalStatus: Removing {} node(s).", removals.len())?;
    write_operations(out, removals)
}

fn write_cleanup(out: Out<'_>, report: CleanupReport) -> io::Result<()> {
    writeln!(out, "Freed {}", format_size(report.bytes_freed))
}
/// Returns the bytes per second and the name of MiB/s, or else of nodetool's megabits per second.
fn stream_rate_unit(is_mib: bool) -> (u64, &'static str) {
    if is_mib { (1 << 20, "MiB/s") } else { (125_000, "Mb/s") }
}

fn write_getstreamthroughput(
    out: Out<'_>,
    limit: StreamThroughput,
    is_mib: bool,
) -> io::Result<()> {
    let (unit_bytes, unit) = stream_rate_unit(is_mib);
    match limit.bytes_per_second {
        0 => writeln!(out, "Current stream throughput: adaptive"),
        bytes => writeln!(
            out,
            "Current stream throughput: {:.1} {unit}",
            bytes as f64 / unit_bytes as f64
        ),
    }
}

fn write_recovermetadata(out: Out<'_>, recovery: MetadataRecovery) -> io::Result<()> {
    writeln!(out, "The metadata log accepts changes again, as of epoch {}.", recovery.epoch)?;
    for address in recovery.fenced {
        writeln!(out, "Fenced: {address}. Replace it, or run `helenus removenode {address}`.")?;
    }
    let mut lagging = recovery.lagging.iter();
    lagging.try_for_each(|address| writeln!(out, "Not confirmed by {address} yet; check its log."))
}
