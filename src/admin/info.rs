//! `info`, `statusbinary` and `statusgossip`.

use std::fmt::Display;
use std::io;

use clap::Subcommand;
use helenus_admin::{CorruptSsTable, Info, NodeInfo};

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, format_size};

pub(crate) const TOPIC: Topic = Topic {
    has_command: InfoCommand::has_subcommand,
    nodetool_commands: &[
        ("info", &["-O", "--out-of-range-ops"]),
        ("statusbinary", &[]),
        ("statusgossip", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum InfoCommand {
    /// Show node information (uptime, load, memory usage, ...)
    #[command(after_help = "Examples:\n  helenus info\n  helenus info --tokens")]
    Info {
        #[command(flatten)]
        node: NodeArgs,
        /// List all tokens
        #[arg(short = 'T', long)]
        tokens: bool,
    },
    /// Show whether the node accepts client connections
    Statusbinary(NodeArgs),
    /// Show whether gossip is running
    Statusgossip(NodeArgs),
}

impl InfoCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Info { node, tokens } => {
                node.execute_and_print(Info, |out, info| write_info(out, info, tokens))
            }
            Self::Statusbinary(node) => print_running(&node, |info| info.native_transport_active),
            Self::Statusgossip(node) => print_running(&node, |info| info.gossip_active),
        }
    }
}

fn print_running(node: &NodeArgs, is_running: fn(&NodeInfo) -> bool) -> Result<(), String> {
    node.print(is_running(&node.request(Info)?), |out, is_running| {
        writeln!(out, "{}", if is_running { "running" } else { "not running" })
    })
}

fn write_info(out: Out<'_>, info: NodeInfo, all_tokens: bool) -> io::Result<()> {
    let mut line = |name: &str, value: &dyn Display| writeln!(out, "{name:<23}: {value}");
    line("ID", &info.id)?;
    line("Gossip active", &info.gossip_active)?;
    line("Native Transport active", &info.native_transport_active)?;
    line("Load", &format_size(info.load))?;
    line("Generation No", &info.generation_no)?;
    line("Uptime (seconds)", &info.uptime_seconds)?;
    line("Data Center", &info.data_center)?;
    line("Rack", &info.rack)?;
    line("Cluster", &format_args!("{} ({})", info.cluster_name, info.cluster_id))?;
    line("Version", &format_args!("{} (Cassandra {})", info.version, info.release_version))?;
    line("Address", &info.address)?;
    line("State", &info.state)?;
    line("Native Address", &info.native_address)?;
    line("Members up", &format_args!("{} of {}", info.members_up, info.members))?;
    let metadata = format_args!("version {}, {}", info.metadata_epoch, info.metadata_role);
    line("Metadata", &metadata)?;
    let memory = format_args!(
        "{} / {}",
        format_size(info.memtable_bytes),
        format_size(info.memtable_bytes_max)
    );
    line("Memtables", &memory)?;
    let cache = format_args!(
        "{} / {}",
        format_size(info.block_cache_bytes),
        format_size(info.block_cache_bytes_max)
    );
    line("Block Cache", &cache)?;
    line("Commit Log", &info.commit_log_mode)?;
    line("Pending Compactions", &info.pending_compactions)?;
    line("Data Directory", &info.data_dir)?;
    if let Some(failure) = &info.failure {
        line("Write rejection reason", failure)?;
    }
    if let Some(reason) = &info.disk_full {
        line("Disk full", reason)?;
    }
    for file in &info.corrupt_sstables {
        line("Corrupt SSTable", &describe_corrupt_sstable(file))?;
    }
    if all_tokens || info.tokens.len() == 1 {
        return info.tokens.iter().try_for_each(|token| line("Token", token));
    }
    let count = info.tokens.len();
    line("Token", &format_args!("(invoke with -T/--tokens to see all {count} tokens)"))
}

pub(super) fn describe_corrupt_sstable(file: &CorruptSsTable) -> String {
    let CorruptSsTable { keyspace, table, file, unreadable, reason } = file;
    let extent = if *unreadable { "unreadable" } else { "partially readable" };
    format!("{file} of {keyspace}.{table} ({extent}): {reason}")
}
