//! Output of `helenus info`.

use std::fmt::Display;
use std::io;

use serde_json::Value;

use super::layout::size;
use super::{Out, parse};
use helenus_node::admin::{CorruptSsTable, NodeInfo};

pub(in crate::admin) fn info(out: Out<'_>, value: Value) -> io::Result<()> {
    show_info(out, &parse(value)?, false)
}

pub(in crate::admin) fn info_with_tokens(out: Out<'_>, value: Value) -> io::Result<()> {
    show_info(out, &parse(value)?, true)
}

fn show_info(out: Out<'_>, info: &NodeInfo, all_tokens: bool) -> io::Result<()> {
    let mut line = |name: &str, value: &dyn Display| writeln!(out, "{name:<23}: {value}");
    line("ID", &info.id)?;
    line("Cluster", &format_args!("{} ({})", info.cluster_name, info.cluster_id))?;
    line("Version", &format_args!("{} (Cassandra {})", info.version, info.release_version))?;
    line("Address", &info.address)?;
    line("State", &info.state)?;
    line("Gossip active", &info.gossip_active)?;
    let native = format_args!("{} ({})", info.native_transport_active, info.native_address);
    line("Native Transport active", &native)?;
    line("Members up", &format_args!("{} of {}", info.members_up, info.members))?;
    let metadata = format_args!("version {}, {}", info.metadata_epoch, info.metadata_role);
    line("Metadata", &metadata)?;
    line("Load", &size(info.load))?;
    line("Generation No", &info.generation_no)?;
    line("Uptime (seconds)", &info.uptime_seconds)?;
    let memory = format_args!("{} / {}", size(info.memtable_bytes), size(info.memtable_bytes_max));
    line("Memtables", &memory)?;
    let cache =
        format_args!("{} / {}", size(info.block_cache_bytes), size(info.block_cache_bytes_max));
    line("Block Cache", &cache)?;
    line("Commit Log", &info.commit_log_mode)?;
    line("Pending Compactions", &info.pending_compactions)?;
    line("Data Directory", &info.data_dir)?;
    line("Data Center", &info.data_center)?;
    line("Rack", &info.rack)?;
    if let Some(failure) = &info.failure {
        line("Write rejection reason", failure)?;
    }
    if let Some(reason) = &info.disk_full {
        line("Disk full", reason)?;
    }
    for file in &info.corrupt_sstables {
        line("Corrupt SSTable", &describe_corrupt_sstable(file))?;
    }
    if all_tokens {
        return info.tokens.iter().try_for_each(|token| line("Token", token));
    }
    let count = info.tokens.len();
    line("Token", &format_args!("(invoke with -T/--tokens to see all {count} tokens)"))
}

pub(super) fn describe_corrupt_sstable(file: &CorruptSsTable) -> String {
    let CorruptSsTable { keyspace, table, file, unreadable, reason: why } = file;
    let extent = if *unreadable { "unreadable" } else { "partially readable" };
    format!("{file} of {keyspace}.{table} ({extent}): {why}")
}
