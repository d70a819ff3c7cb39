//! Output of `helenus info`.

use std::fmt::Display;
use std::io;

use super::Out;
use super::layout::format_size;
use helenus_node::admin::{CorruptSsTable, NodeInfo};

pub(in crate::admin) fn info(out: Out<'_>, info: NodeInfo, all_tokens: bool) -> io::Result<()> {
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
