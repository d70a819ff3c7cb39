//! Output of `tablestats`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use helenus_node::admin::TableStatsReport;
use serde::Serialize;

use super::node::describe_corrupt_sstable;
use super::{Out, SizeFormat, json};

const SEPARATOR: &str = "----------------";

/// A keyspace's totals and tables, named as in nodetool's JSON.
#[derive(Default, Serialize)]
struct KeyspaceStats<'a> {
    read_count: u64,
    read_latency_ms: Option<f64>,
    write_count: u64,
    write_latency_ms: Option<f64>,
    pending_flushes: u64,
    tables: BTreeMap<&'a str, &'a TableStatsReport>,
}

fn group_by_keyspace(tables: &[TableStatsReport]) -> BTreeMap<&str, KeyspaceStats<'_>> {
    let mut keyspaces = BTreeMap::<_, KeyspaceStats<'_>>::new();
    for stats in tables {
        let keyspace = keyspaces.entry(stats.keyspace.as_str()).or_default();
        keyspace.read_count += stats.local_read_count;
        keyspace.write_count += stats.local_write_count;
        keyspace.pending_flushes += stats.pending_flushes;
        keyspace.tables.insert(&stats.table, stats);
    }
    for keyspace in keyspaces.values_mut() {
        let tables = || keyspace.tables.values();
        keyspace.read_latency_ms =
            weighted_mean(tables().map(|t| (t.local_read_count, t.local_read_latency_ms)));
        keyspace.write_latency_ms =
            weighted_mean(tables().map(|t| (t.local_write_count, t.local_write_latency_ms)));
    }
    keyspaces
}

pub(in crate::admin) fn tablestats(
    out: Out<'_>,
    tables: &[TableStatsReport],
    sizes: SizeFormat,
) -> io::Result<()> {
    writeln!(out, "Total number of tables: {}\n{SEPARATOR}", tables.len())?;
    for (name, keyspace) in group_by_keyspace(tables) {
        writeln!(out, "Keyspace: {name}\n\tRead Count: {}", keyspace.read_count)?;
        writeln!(out, "\tRead Latency: {}", format_latency(keyspace.read_latency_ms))?;
        writeln!(out, "\tWrite Count: {}", keyspace.write_count)?;
        writeln!(out, "\tWrite Latency: {}", format_latency(keyspace.write_latency_ms))?;
        writeln!(out, "\tPending Flushes: {}", keyspace.pending_flushes)?;
        for (name, stats) in keyspace.tables {
            write_table(out, "\t\t", name, stats, sizes)?;
        }
        writeln!(out, "{SEPARATOR}")?;
    }
    Ok(())
}

/// Lists `tables` in the given order, without keyspace totals.
pub(in crate::admin) fn tablestats_sorted(
    out: Out<'_>,
    tables: &[TableStatsReport],
    sizes: SizeFormat,
) -> io::Result<()> {
    writeln!(out, "Total number of tables: {}\n{SEPARATOR}", tables.len())?;
    for stats in tables {
        write_table(out, "\t", &format!("{}.{}", stats.keyspace, stats.table), stats, sizes)?;
    }
    writeln!(out, "{SEPARATOR}")
}

pub(in crate::admin) fn tablestats_json(
    out: Out<'_>,
    tables: &[TableStatsReport],
) -> io::Result<()> {
    let mut report = serde_json::to_value(group_by_keyspace(tables))?;
    report["total_number_of_tables"] = tables.len().into();
    json(out, &report)
}

fn write_table(
    out: Out<'_>,
    indent: &str,
    name: &str,
    stats: &TableStatsReport,
    sizes: SizeFormat,
) -> io::Result<()> {
    let mut line = |name: &str, value: &dyn Display| writeln!(out, "{indent}{name}: {value}");
    line("Table", &name)?;
    line("SSTable count", &stats.sstable_count)?;
    line("Space used (live)", &sizes.number(stats.space_used_live))?;
    line("Space used by indexes", &sizes.number(stats.space_used_by_indexes))?;
    line("Space used by snapshots (total)", &sizes.number(stats.space_used_by_snapshots_total))?;
    line("Number of partitions (estimate)", &stats.number_of_partitions_estimate)?;
    line("Number of rows (estimate)", &stats.number_of_rows_estimate)?;
    line("Number of tombstones (estimate)", &stats.number_of_tombstones_estimate)?;
    line("Memtable data size", &sizes.number(stats.memtable_data_size))?;
    line("Memtable count", &stats.memtable_count)?;
    line("Local read count", &stats.local_read_count)?;
    line("Local read latency", &format_latency(stats.local_read_latency_ms))?;
    line("Local write count", &stats.local_write_count)?;
    line("Local write latency", &format_latency(stats.local_write_latency_ms))?;
    line("Pending flushes", &stats.pending_flushes)?;
    line("Pending compactions", &stats.pending_compactions)?;
    let ratio = format!("{:.5}", stats.droppable_tombstone_ratio);
    line("Droppable tombstone ratio", &ratio)?;
    line(
        "Bloom filter off heap memory used",
        &sizes.number(stats.bloom_filter_off_heap_memory_used),
    )?;
    line(
        "Index summary off heap memory used",
        &sizes.number(stats.index_summary_off_heap_memory_used),
    )?;
    line("Compacted partition minimum bytes", &stats.compacted_partition_minimum_bytes)?;
    line("Compacted partition maximum bytes", &stats.compacted_partition_maximum_bytes)?;
    line("Compacted partition mean bytes", &stats.compacted_partition_mean_bytes)?;
    line("Tombstones awaiting repair (estimate)", &stats.tombstones_awaiting_repair)?;
    for (first, last) in &stats.incomplete_ranges {
        line("Incomplete token range", &format!("{first} to {last}"))?;
    }
    for file in &stats.corrupt_sstables {
        line("Corrupt SSTable", &describe_corrupt_sstable(file))?;
    }
    writeln!(out)
}

/// Returns the mean latency across tables, weighted by operation count.
fn weighted_mean(tables: impl Iterator<Item = (u64, Option<f64>)>) -> Option<f64> {
    let samples = tables.filter_map(|(count, latency)| Some((count as f64, latency?)));
    let (total_count, sum) =
        samples.fold((0.0, 0.0), |(total_count, sum), (n, ms)| (total_count + n, sum + n * ms));
    (total_count > 0.0).then(|| sum / total_count)
}

/// Formats a latency. An unknown value prints as `NaN ms`, as in nodetool.
fn format_latency(latency: Option<f64>) -> String {
    latency.map_or_else(|| "NaN ms".to_owned(), |latency| format!("{latency:.3} ms"))
}
