//! `helenus repair`.

use std::io;

use clap::{Args, Subcommand};
use helenus_admin::{Repair, RepairSummary, TableSelection};

use super::Topic;
use super::args::{NodeArgs, TableArgs};
use super::layout::{Out, format_size};

pub(crate) const TOPIC: Topic = Topic {
    has_command: RepairCommand::has_subcommand,
    nodetool_commands: &[(
        "repair",
        &["-pl", "--pull", "-tr", "--trace", "-vd", "--validate", "--paxos-only"],
    )],
};

#[derive(Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Compare this node's ranges with their other replicas and transfer what differs
    #[command(
        after_help = "Nodes repair automatically unless repair.enabled is false. To repair a whole cluster \
        now, run `helenus repair -pr` on every node. A range counts as repaired, which allows \
        its tombstones to be purged, only if all its replicas took part.\n\nExamples:\n  helenus \
        repair\n  helenus repair -pr shop orders\n  helenus repair --preview shop\n  helenus \
        repair -st 0 -et 4611686018427387904 shop"
    )]
    Repair {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
}

impl RepairCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Repair { node, args } => node.execute_and_print(Repair::from(args), write_repair),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    tables: TableArgs,
    /// Repair only the ranges for which this node is the primary replica (also -pr)
    #[arg(long)]
    partitioner_range: bool,
    /// Report the differences without transferring data (also -prv)
    #[arg(long)]
    preview: bool,
    /// Token after which the range to repair starts (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    start_token: Option<i64>,
    /// Last token of the range to repair (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    end_token: Option<i64>,
    /// Involve only the replicas in these data centers (also -dc)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    in_dc: Vec<String>,
    /// Involve only the replicas in this node's data center (also -local)
    #[arg(long, conflicts_with = "in_dc")]
    in_local_dc: bool,
    /// Involve only the replicas with these addresses or host ids (also -hosts)
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    in_hosts: Vec<String>,
    /// Synchronize the live replicas even if others are down (also -force)
    #[arg(long)]
    force: bool,
    /// Compare all data, not only what has arrived since the last repair (also -full)
    #[arg(long)]
    full: bool,
    /// Has no effect: replicas are compared concurrently (also -seq, -dcpar)
    #[arg(long, alias = "dc-parallel")]
    sequential: bool,
    /// Has no effect: tables are repaired one at a time
    #[arg(short, long, value_name = "N")]
    job_threads: Option<u8>,
}

/// Accepts `KEYSPACE.TABLE...` as well as `KEYSPACE TABLE...`.
fn split_qualified_names(args: TableArgs) -> TableSelection {
    let Some((keyspace, first)) = args.keyspace.as_deref().and_then(|name| name.split_once('.'))
    else {
        return args.into();
    };
    let prefix = format!("{keyspace}.");
    let mut tables = vec![first.to_owned()];
    for name in &args.tables {
        tables.push(name.strip_prefix(prefix.as_str()).unwrap_or(name.as_str()).to_owned());
    }
    TableSelection { keyspace: Some(keyspace.to_owned()), tables }
}

impl From<RepairArgs> for Repair {
    fn from(args: RepairArgs) -> Self {
        let TableSelection { keyspace, tables } = split_qualified_names(args.tables);
        let start = args.start_token;
        let end = args.end_token;
        Repair {
            keyspace,
            tables,
            primary_only: args.partitioner_range,
            tokens: start.or(end).map(|_| (start.unwrap_or(i64::MIN), end.unwrap_or(i64::MAX))),
            data_centers: args.in_dc,
            local_data_center: args.in_local_dc,
            hosts: args.in_hosts,
            force: args.force,
            full: args.full,
            preview: args.preview,
        }
    }
}

fn write_repair(out: Out<'_>, summary: RepairSummary) -> io::Result<()> {
    let RepairSummary { tables, ranges_compared, ranges_skipped, spans_differing, .. } = summary;
    if ranges_compared + ranges_skipped == 0 && summary.warnings.is_empty() {
        return writeln!(out, "Nothing to repair: no selected range has more than one replica");
    }
    let [compared, differing, transferred, digests] = [
        summary.bytes_compared,
        summary.bytes_differing,
        summary.bytes_transferred,
        summary.digest_bytes,
    ]
    .map(format_size);
    writeln!(out, "{} complete", if summary.is_preview { "Repair preview" } else { "Repair" })?;
    writeln!(out, "Mode            : {}", summary.mode())?;
    writeln!(out, "Tables          : {tables}")?;
    writeln!(out, "Ranges compared : {ranges_compared} ({compared})")?;
    writeln!(out, "Read            : {} on this node", format_size(summary.bytes_read))?;
    if ranges_skipped > 0 {
        writeln!(out, "Ranges skipped  : {ranges_skipped}")?;
    }
    match spans_differing {
        0 => writeln!(out, "Differences     : none")?,
        count => writeln!(out, "Differences     : {count} ({differing})")?,
    }
    if !summary.is_preview {
        writeln!(out, "Transferred     : {transferred} of data, {digests} of hashes")?;
        writeln!(out, "Ranges repaired : {}", summary.ranges_recorded)?;
    }
    summary.warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
}
