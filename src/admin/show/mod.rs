//! Answers as nodetool lays them out.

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
pub(super) use compactions::{compactionstats, stopped};
pub(super) use handoff::{listpendinghints, ready, statushandoff};
use helenus_node::ListedSnapshot;
use helenus_node::admin::TableFigures;
use layout::{size, table};
use node::damaged;
pub(super) use node::{info, info_with_tokens};
pub(super) use traffic::{netstats, proxyhistograms, tablehistograms, tpstats};

type Out<'a> = &'a mut dyn Write;

fn parse<T: DeserializeOwned>(value: Value) -> io::Result<T> {
    serde_json::from_value(value).map_err(io::Error::from)
}

pub(super) fn nothing(_: Out<'_>, _: Value) -> io::Result<()> {
    Ok(())
}

pub(super) fn setaside(out: Out<'_>, value: Value) -> io::Result<()> {
    let kept: Vec<String> = parse(value)?;
    kept.iter().try_for_each(|path| writeln!(out, "Set aside: {path}"))
}

pub(super) fn tablestats(out: Out<'_>, value: Value) -> io::Result<()> {
    let tables: Vec<TableFigures> = parse(value)?;
    writeln!(out, "Total number of tables: {}\n----------------", tables.len())?;
    let mut keyspaces: Vec<&str> = tables.iter().map(|table| table.keyspace.as_str()).collect();
    keyspaces.sort_unstable();
    keyspaces.dedup();
    for keyspace in keyspaces {
        let of = || tables.iter().filter(|table| table.keyspace == keyspace);
        writeln!(out, "Keyspace : {keyspace}")?;
        let reads: u64 = of().map(|table| table.local_read_count).sum();
        let writes: u64 = of().map(|table| table.local_write_count).sum();
        let flushes: u64 = of().map(|table| table.pending_flushes).sum();
        let read = mean(of().map(|one| (one.local_read_count, one.local_read_latency_ms)));
        let write = mean(of().map(|one| (one.local_write_count, one.local_write_latency_ms)));
        writeln!(out, "\tRead Count: {reads}\n\tRead Latency: {}", milliseconds(read))?;
        writeln!(out, "\tWrite Count: {writes}\n\tWrite Latency: {}", milliseconds(write))?;
        writeln!(out, "\tPending Flushes: {flushes}")?;
        for figures in of() {
            let mut line = |name: &str, value: &dyn Display| writeln!(out, "\t\t{name}: {value}");
            line(&format!("Table: {}\n\t\tSSTable count", figures.table), &figures.sstable_count)?;
            line("Space used (live)", &figures.space_used_live)?;
            line("Space used by snapshots (total)", &figures.space_used_by_snapshots_total)?;
            line("Number of partitions (estimate)", &figures.number_of_partitions_estimate)?;
            line("Number of rows (estimate)", &figures.number_of_rows_estimate)?;
            line("Number of tombstones (estimate)", &figures.number_of_tombstones_estimate)?;
            line("Memtable data size", &figures.memtable_data_size)?;
            line("Memtable count", &figures.memtable_count)?;
            line("Local read count", &figures.local_read_count)?;
            line("Local read latency", &milliseconds(figures.local_read_latency_ms))?;
            line("Local write count", &figures.local_write_count)?;
            line("Local write latency", &milliseconds(figures.local_write_latency_ms))?;
            line("Pending flushes", &figures.pending_flushes)?;
            line("Pending compactions", &figures.pending_compactions)?;
            let ratio = format!("{:.5}", figures.droppable_tombstone_ratio);
            line("Droppable tombstone ratio", &ratio)?;
            let filters = figures.bloom_filter_off_heap_memory_used;
            line("Bloom filter off heap memory used", &filters)?;
            let indexes = figures.index_summary_off_heap_memory_used;
            line("Index summary off heap memory used", &indexes)?;
            let [least, largest, mean] = [
                figures.compacted_partition_minimum_bytes,
                figures.compacted_partition_maximum_bytes,
                figures.compacted_partition_mean_bytes,
            ];
            line("Compacted partition minimum bytes", &least)?;
            line("Compacted partition maximum bytes", &largest)?;
            line("Compacted partition mean bytes", &mean)?;
            for file in &figures.damaged_sstables {
                writeln!(out, "\t\tDamaged SSTable: {}", damaged(file))?;
            }
            writeln!(out)?;
        }
        writeln!(out, "----------------")?;
    }
    Ok(())
}

pub(super) fn verified(out: Out<'_>, value: Value) -> io::Result<()> {
    let files: usize = parse(value)?;
    writeln!(out, "Every byte of {files} SSTables is as it was written")
}

/// The mean of tables together, each weighing as many operations as it had.
fn mean(tables: impl Iterator<Item = (u64, Option<f64>)>) -> Option<f64> {
    let known = tables.filter_map(|(count, latency)| Some((count as f64, latency?)));
    let (all, sum) = known.fold((0.0, 0.0), |(all, sum), (n, ms)| (all + n, sum + n * ms));
    (all > 0.0).then(|| sum / all)
}

/// As nodetool writes what nothing is known of, too.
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
    let head = [
        "Snapshot name",
        "Keyspace name",
        "Column family name",
        "True size",
        "Size on disk",
        "Creation time",
    ];
    let mut rows = vec![head.map(str::to_string).to_vec()];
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
