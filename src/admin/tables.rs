//! Table statistics and latency histograms.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use clap::{Args, Subcommand};
use helenus_admin::{
    ProxyHistograms, ProxyHistogramsReport, TableHistograms, TableHistogramsReport, TableStats,
    TableStatsReport,
};
use serde::Serialize;

use super::Topic;
use super::args::NodeArgs;
use super::info::describe_corrupt_sstable;
use super::layout::{Out, PERCENTILE_ROWS, SizeFormat, write_json};
use super::nodetool::{only_value, unsupported};

pub(crate) const TOPIC: Topic = Topic {
    has_command: TablesCommand::has_subcommand,
    nodetool_commands: &[
        ("tablestats", &["-l", "--sstable-location-check"]),
        ("tablehistograms", &[]),
        ("proxyhistograms", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum TablesCommand {
    /// Show table statistics
    #[command(after_help = "Examples:\n  helenus tablestats shop\n  \
                            helenus tablestats shop.orders --json")]
    Tablestats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: TableStatsArgs,
    },
    /// Show latency and partition size histograms for tables
    #[command(
        after_help = "Latencies are local to the storage engine. The SSTables column counts the files consulted per \
            single-partition read. Both cover the last few minutes. A partition is counted \
            once for each SSTable that contains it.\n\nExamples:\n  helenus tablehistograms \
            shop orders\n  helenus tablehistograms shop.orders"
    )]
    Tablehistograms {
        #[command(flatten)]
        node: NodeArgs,
        /// A keyspace and a table, or KEYSPACE.TABLE [default: all]
        #[arg(num_args = 0..=2, value_name = "KEYSPACE TABLE")]
        name: Vec<String>,
    },
    /// Show latency histograms of coordinated client requests
    #[command(
        after_help = "Latency is measured from receipt of a request until its response is ready, over \
            the last few minutes. CAS latencies cover all Paxos transactions since startup.\n\n\
            Examples:\n  helenus proxyhistograms"
    )]
    Proxyhistograms(NodeArgs),
}

impl TablesCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Tablestats { node, args } => tablestats(&node, args),
            Self::Tablehistograms { node, name } => {
                let names = if name.len() == 2 { vec![name.join(".")] } else { name };
                node.execute_and_print(TableHistograms { names }, write_tablehistograms)
            }
            Self::Proxyhistograms(node) => {
                node.execute_and_print(ProxyHistograms, write_proxyhistograms)
            }
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct TableStatsArgs {
    /// Keyspaces, or tables as KEYSPACE.TABLE [default: all]
    names: Vec<String>,
    /// Show all tables except the named ones
    #[arg(short)]
    ignore: bool,
    #[command(flatten)]
    sizes: SizeFormat,
    /// Print nodetool's JSON layout
    #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
    format: Option<String>,
    /// Sort in descending order by a statistic, such as space_used_live or read_latency
    #[arg(short, long, value_name = "KEY", value_parser = parse_sort_key)]
    sort: Option<SortKey>,
    /// Show only the first K tables of the sort order
    #[arg(short, long, value_name = "K", requires = "sort")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    top: Option<u16>,
}

/// Extracts the statistic by which `tablestats` sorts. Ties are sorted by name.
type SortKey = fn(&TableStatsReport) -> f64;

fn parse_sort_key(key: &str) -> Result<SortKey, String> {
    Ok(match key {
        "bloom_filter_off_heap_memory_used" => |t| t.bloom_filter_off_heap_memory_used as f64,
        "compacted_partition_maximum_bytes" => |t| t.compacted_partition_maximum_bytes as f64,
        "compacted_partition_mean_bytes" => |t| t.compacted_partition_mean_bytes as f64,
        "compacted_partition_minimum_bytes" => |t| t.compacted_partition_minimum_bytes as f64,
        "full_name" => |_| 0.0,
        "index_summary_off_heap_memory_used" => |t| t.index_summary_off_heap_memory_used as f64,
        "local_read_count" | "reads" => |t| t.local_read_count as f64,
        "local_read_latency_ms" | "read_latency" => |t| t.local_read_latency_ms.unwrap_or(0.0),
        "local_write_count" | "writes" => |t| t.local_write_count as f64,
        "local_write_latency_ms" | "write_latency" => |t| t.local_write_latency_ms.unwrap_or(0.0),
        "memtable_data_size" => |t| t.memtable_data_size as f64,
        "number_of_partitions_estimate" => |t| t.number_of_partitions_estimate as f64,
        "pending_flushes" => |t| t.pending_flushes as f64,
        "space_used_by_snapshots_total" => |t| t.space_used_by_snapshots_total as f64,
        "space_used_live" => |t| t.space_used_live as f64,
        "sstable_count" => |t| t.sstable_count as f64,
        _ => return Err(unsupported(&format!("sorting by {key}"))),
    })
}

fn tablestats(node: &NodeArgs, args: TableStatsArgs) -> Result<(), String> {
    let (names, ignored) = if args.ignore { (vec![], args.names) } else { (args.names, vec![]) };
    let mut tables: Vec<TableStatsReport> = node.request(TableStats { names })?;
    let full_name = |stats: &TableStatsReport| format!("{}.{}", stats.keyspace, stats.table);
    tables
        .retain(|stats| !ignored.contains(&stats.keyspace) && !ignored.contains(&full_name(stats)));
    if let Some(key) = args.sort {
        // Descending, as in nodetool.
        tables.sort_by(|a, b| {
            key(b).total_cmp(&key(a)).then_with(|| full_name(b).cmp(&full_name(a)))
        });
        tables.truncate(args.top.map_or(usize::MAX, usize::from));
    }
    node.print(tables, |out, tables| match (args.format, args.sort) {
        (Some(_), _) => write_tablestats_json(out, &tables),
        (None, Some(_)) => write_tablestats_sorted(out, &tables, args.sizes),
        (None, None) => write_tablestats(out, &tables, args.sizes),
    })
}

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

fn write_tablestats(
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
fn write_tablestats_sorted(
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

fn write_tablestats_json(out: Out<'_>, tables: &[TableStatsReport]) -> io::Result<()> {
    let mut report = serde_json::to_value(group_by_keyspace(tables))?;
    report["total_number_of_tables"] = tables.len().into();
    write_json(out, &report)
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
fn write_tablehistograms(out: Out<'_>, tables: Vec<TableHistogramsReport>) -> io::Result<()> {
    for entry in &tables {
        writeln!(out, "{}/{} histograms", entry.keyspace, entry.table)?;
        let line = |out: Out<'_>, name: &str, cells: [String; 5]| {
            let [read, write, files, size, cells] = cells;
            writeln!(out, "{name:<10}{read:>18}{write:>18}{files:>18}{size:>18}{cells:>18}")
        };
        let titles = ["Read Latency", "Write Latency", "SSTables", "Partition Size", "Cell Count"];
        line(out, "Percentile", titles.map(str::to_owned))?;
        line(out, "", ["(micros)", "(micros)", "", "(bytes)", ""].map(str::to_owned))?;
        for (name, percentile) in PERCENTILE_ROWS {
            let [read, write, files] =
                [&entry.read_latency, &entry.write_latency, &entry.sstables_per_read]
                    .map(|entry| format!("{:.2}", percentile(entry)));
            let [size, cells] = [&entry.partition_size, &entry.cell_count]
                .map(|entry| format!("{:.0}", percentile(entry)));
            line(out, name, [read, write, files, size, cells])?;
        }
        writeln!(out)?;
    }
    Ok(())
}

fn write_proxyhistograms(out: Out<'_>, histograms: ProxyHistogramsReport) -> io::Result<()> {
    writeln!(out, "proxy histograms")?;
    let line = |out: Out<'_>, name: &str, cells: [&str; 6]| {
        writeln!(out, "{name:<10}{}", cells.map(|cell| format!("{cell:>19}")).concat())
    };
    let titles = [
        "Read Latency",
        "Write Latency",
        "Range Latency",
        "CAS Read Latency",
        "CAS Write Latency",
        "View Write Latency",
    ];
    line(out, "Percentile", titles)?;
    line(out, "", ["(micros)"; 6])?;
    for (name, percentile) in PERCENTILE_ROWS {
        let ProxyHistogramsReport { read, write, range, cas_read, cas_write } = &histograms;
        let [read, write, range, cas_read, cas_write] = [read, write, range, cas_read, cas_write]
            .map(|entry| format!("{:.2}", percentile(entry)));
        line(out, name, [&read, &write, &range, &cas_read, &cas_write, "NaN"])?;
    }
    writeln!(out)
}
