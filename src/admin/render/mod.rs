//! Renders admin responses in nodetool's output format.

mod cluster;
mod compactions;
mod handoff;
mod layout;
mod node;
mod traffic;

use std::fmt::Display;
use std::io::{self, Write};

use serde::de::DeserializeOwned;
use serde_json::Value;

pub(super) use cluster::{describecluster, getendpoints, gossipinfo, ring, status};
pub(super) use compactions::{compactionstats, stop};
pub(super) use handoff::{listpendinghints, ready, statushandoff};
use helenus_node::ListedSnapshot;
use helenus_node::admin::TableStatsReport;
use layout::{size, table};
use node::describe_corrupt_sstable;
pub(super) use node::{info, info_with_tokens};
pub(super) use traffic::{netstats, proxyhistograms, tablehistograms, tpstats};

type Out<'a> = &'a mut dyn Write;

fn parse<T: DeserializeOwned>(value: Value) -> io::Result<T> {
    serde_json::from_value(value).map_err(io::Error::from)
}

pub(super) fn no_output(_: Out<'_>, _: Value) -> io::Result<()> {
    Ok(())
}

pub(super) fn quarantine(out: Out<'_>, value: Value) -> io::Result<()> {
    let paths: Vec<String> = parse(value)?;
    paths.iter().try_for_each(|path| writeln!(out, "Quarantined: {path}"))
}

pub(super) fn tablestats(out: Out<'_>, value: Value) -> io::Result<()> {
    let tables: Vec<TableStatsReport> = parse(value)?;
    writeln!(out, "Total number of tables: {}\n----------------", tables.len())?;
    let mut keyspaces: Vec<&str> = tables.iter().map(|table| table.keyspace.as_str()).collect();
    keyspaces.sort_unstable();
    keyspaces.dedup();
    for keyspace in keyspaces {
        let keyspace_tables = || tables.iter().filter(|table| table.keyspace == keyspace);
        writeln!(out, "Keyspace : {keyspace}")?;
        let reads: u64 = keyspace_tables().map(|table| table.local_read_count).sum();
        let writes: u64 = keyspace_tables().map(|table| table.local_write_count).sum();
        let flushes: u64 = keyspace_tables().map(|table| table.pending_flushes).sum();
        let read = mean(
            keyspace_tables().map(|table| (table.local_read_count, table.local_read_latency_ms)),
        );
        let write = mean(
            keyspace_tables().map(|table| (table.local_write_count, table.local_write_latency_ms)),
        );
        writeln!(out, "\tRead Count: {reads}\n\tRead Latency: {}", milliseconds(read))?;
        writeln!(out, "\tWrite Count: {writes}\n\tWrite Latency: {}", milliseconds(write))?;
        writeln!(out, "\tPending Flushes: {flushes}")?;
        for stats in keyspace_tables() {
            let mut line = |name: &str, value: &dyn Display| writeln!(out, "\t\t{name}: {value}");
            line(&format!("Table: {}\n\t\tSSTable count", stats.table), &stats.sstable_count)?;
            line("Space used (live)", &stats.space_used_live)?;
            line("Space used by snapshots (total)", &stats.space_used_by_snapshots_total)?;
            line("Number of partitions (estimate)", &stats.number_of_partitions_estimate)?;
            line("Number of rows (estimate)", &stats.number_of_rows_estimate)?;
            line("Number of tombstones (estimate)", &stats.number_of_tombstones_estimate)?;
            line("Memtable data size", &stats.memtable_data_size)?;
            line("Memtable count", &stats.memtable_count)?;
            line("Local read count", &stats.local_read_count)?;
            line("Local read latency", &milliseconds(stats.local_read_latency_ms))?;
            line("Local write count", &stats.local_write_count)?;
            line("Local write latency", &milliseconds(stats.local_write_latency_ms))?;
            line("Pending flushes", &stats.pending_flushes)?;
            line("Pending compactions", &stats.pending_compactions)?;
            let ratio = format!("{:.5}", stats.droppable_tombstone_ratio);
            line("Droppable tombstone ratio", &ratio)?;
            let filters = stats.bloom_filter_off_heap_memory_used;
            line("Bloom filter off heap memory used", &filters)?;
            let indexes = stats.index_summary_off_heap_memory_used;
            line("Index summary off heap memory used", &indexes)?;
            let [min_bytes, max_bytes, mean] = [
                stats.compacted_partition_minimum_bytes,
                stats.compacted_partition_maximum_bytes,
                stats.compacted_partition_mean_bytes,
            ];
            line("Compacted partition minimum bytes", &min_bytes)?;
            line("Compacted partition maximum bytes", &max_bytes)?;
            line("Compacted partition mean bytes", &mean)?;
            for file in &stats.corrupt_sstables {
                writeln!(out, "\t\tCorrupt SSTable: {}", describe_corrupt_sstable(file))?;
            }
            writeln!(out)?;
        }
        writeln!(out, "----------------")?;
    }
    Ok(())
}

pub(super) fn verify(out: Out<'_>, value: Value) -> io::Result<()> {
    let files: usize = parse(value)?;
    writeln!(out, "Verified {files} SSTables: no corruption found")
}

/// Returns the mean latency across tables, weighted by operation count.
fn mean(tables: impl Iterator<Item = (u64, Option<f64>)>) -> Option<f64> {
    let samples = tables.filter_map(|(count, latency)| Some((count as f64, latency?)));
    let (total_count, sum) =
        samples.fold((0.0, 0.0), |(total_count, sum), (n, ms)| (total_count + n, sum + n * ms));
    (total_count > 0.0).then(|| sum / total_count)
}

/// Formats a latency. An unknown value prints as `NaN ms`, as in nodetool.
fn milliseconds(latency: Option<f64>) -> String {
    latency.map_or_else(|| "NaN ms".to_owned(), |latency| format!("{latency:.3} ms"))
}

pub(super) fn snapshot(out: Out<'_>, value: Value) -> io::Result<()> {
    let tag: String = parse(value)?;
    writeln!(out, "Snapshot directory: {tag}")
}

pub(super) fn listsnapshots(out: Out<'_>, value: Value) -> io::Result<()> {
    let snapshots: Vec<ListedSnapshot> = parse(value)?;
    if snapshots.is_empty() {
        return writeln!(out, "There are no snapshots");
    }
    writeln!(out, "Snapshot Details:")?;
    let header = [
        "Snapshot name",
        "Keyspace name",
        "Column family name",
        "True size",
        "Size on disk",
        "Creation time",
    ];
    let mut rows = vec![header.map(str::to_string).to_vec()];
    for snapshot in &snapshots {
        rows.push(vec![
            snapshot.snapshot_name.clone(),
            snapshot.keyspace_name.clone(),
            snapshot.column_family_name.clone(),
            size(snapshot.true_size),
            size(snapshot.size_on_disk),
            snapshot.creation_time.clone(),
        ]);
    }
    table(out, &rows)?;
    let total: u64 = snapshots.iter().map(|snapshot| snapshot.true_size).sum();
    writeln!(out, "\nTotal TrueDiskSpaceUsed: {}", size(total))
}

pub(super) fn clearsnapshot(out: Out<'_>, value: Value) -> io::Result<()> {
    let cleared: Vec<String> = parse(value)?;
    match cleared.as_slice() {
        [] => writeln!(out, "There are no snapshots"),
        cleared => writeln!(out, "Cleared: {}", cleared.join(", ")),
    }
}
