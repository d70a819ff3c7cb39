//! Node and table statistics, named as in nodetool.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_cluster::members::MemberState;
use helenus_internode::RackTraffic;
use helenus_node::data_dir::store::LocalStore;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{ResourceUsage, pending_compactions};
use helenus_platform::histogram::DecayedSnapshot;
use helenus_request::RELEASE_VERSION;
use helenus_schema::Table;
use helenus_storage::model::LogPosition;
use helenus_storage::sstable::ColumnSizes;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::{NodeArgs, only_value};
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Out, SizeFormat, describe_running, format_size, write_json};
use crate::command::{Command, Invoke, Reply, run_blocking};
use crate::commands::scrub::token_pairs;
use crate::error::Result;
use crate::selection::resolve_names;

/// The number of columns that `tablestats` reports for a table.
const LARGEST_COLUMNS: usize = 10;

/// Node information (`nodetool info`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "fields are named as in nodetool")]
pub struct NodeInfo {
    pub id: String,
    pub version: String,
    pub release_version: String,
    pub cluster_name: String,
    pub cluster_id: String,
    /// The internode address.
    pub address: String,
    /// The native protocol address.
    pub native_address: String,
    /// The node state: joining, normal, leaving, left or drained.
    pub state: String,
    /// Whether gossip is running.
    pub gossip_active: bool,
    pub native_transport_active: bool,
    /// Total size of SSTables and index files in bytes.
    pub load: u64,
    /// The gossip generation.
    pub generation_no: u64,
    pub uptime_seconds: u64,
    /// CPU time, memory and free disk space.
    pub resources: ResourceUsage,
    pub memtable_bytes: u64,
    pub memtable_bytes_max: u64,
    pub block_cache_bytes: u64,
    pub block_cache_bytes_max: u64,
    /// Number of live members, including this node.
    pub members_up: usize,
    pub members: usize,
    pub metadata_epoch: u64,
    /// The node's role in the metadata Raft group: `leader`, `follower` or `candidate`.
    pub metadata_role: String,
    pub data_center: String,
    pub rack: String,
    pub tokens: Vec<i64>,
    pub data_dir: String,
    pub commit_log_mode: String,
    pub pending_compactions: u64,
    /// The fatal storage error, if any. Writes are rejected until restart.
    pub failure: Option<String>,
    /// The disk-full error, if any. Writes are rejected until space is freed.
    pub disk_full: Option<String>,
    /// SSTables known to be corrupt.
    #[serde(default)]
    pub corrupt_sstables: Vec<CorruptSsTable>,
    /// The bytes sent to peers since the start.
    #[serde(default)]
    pub traffic: Vec<RackTraffic>,
    /// The value of `cql.dialect`. Older releases have only the default.
    pub dialect: Option<String>,
    /// Whether the node would initialize a cluster if it were erased while its peers are down.
    #[serde(default)]
    pub would_initialize: bool,
    /// How to load the rows that the node has acknowledged in a cluster that it initialized by mistake.
    #[serde(default)]
    pub second_cluster_rows: Vec<String>,
}

/// An SSTable known to be corrupt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CorruptSsTable {
    /// The keyspace name.
    pub keyspace: String,
    /// The table name.
    pub table: String,
    /// The file path.
    pub file: String,
    /// Whether the whole file is unreadable. Otherwise its intact blocks are still served.
    pub unreadable: bool,
    /// A description of the corruption.
    pub reason: String,
}

/// Table statistics (`nodetool tablestats`).
///
/// Data present in several SSTables is counted once per SSTable, so counts are estimates until the
/// table is compacted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "fields are named as in nodetool")]
pub struct TableStatsReport {
    pub keyspace: String,
    pub table: String,
    pub sstable_count: u64,
    /// The SSTables that `upgradesstables` would rewrite.
    pub old_sstable_count: u64,
    /// The part of `space_used_live` that those SSTables occupy.
    pub space_used_by_old_sstables: u64,
    /// The size of the SSTables divided by that of their uncompressed rows, if there are any.
    pub sstable_compression_ratio: Option<f64>,
    /// The columns that take the most space in column blocks, largest first.
    pub largest_columns: Vec<ColumnSize>,
    /// The rows of the SSTables that are stored by columns.
    pub rows_in_column_blocks: u64,
    /// Those that are stored as rows until a compaction rewrites their flushed or older SSTable.
    pub rows_awaiting_compaction: u64,
    /// Those that stay rows, because they are large or their columns would not be smaller.
    pub rows_unsuited_to_columns: u64,
    pub space_used_live: u64,
    /// The part of `space_used_live` that secondary index files occupy.
    pub space_used_by_indexes: u64,
    pub space_used_by_snapshots_total: u64,
    pub number_of_partitions_estimate: u64,
    pub number_of_rows_estimate: u64,
    pub number_of_tombstones_estimate: u64,
    pub droppable_tombstone_ratio: f64,
    /// Estimated tombstones that are older than `gc_grace_seconds` but wait for a repair.
    pub tombstones_awaiting_repair: u64,
    /// Inclusive token ranges that lost data to corruption and are read from other replicas.
    pub incomplete_ranges: Vec<(i64, i64)>,
    pub bloom_filter_off_heap_memory_used: u64,
    pub index_summary_off_heap_memory_used: u64,
    pub memtable_data_size: u64,
    pub memtable_count: u64,
    pub pending_flushes: u64,
    pub pending_compactions: u64,
    pub local_read_count: u64,
    /// Mean local read latency over the last few minutes, or `None` if there were no reads.
    pub local_read_latency_ms: Option<f64>,
    pub local_write_count: u64,
    pub local_write_latency_ms: Option<f64>,
    /// Size of the smallest partition in any SSTable.
    pub compacted_partition_minimum_bytes: u64,
    pub compacted_partition_maximum_bytes: u64,
    pub compacted_partition_mean_bytes: u64,
    pub corrupt_sstables: Vec<CorruptSsTable>,
}

/// The space that a column takes in a table's column blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnSize {
    /// The column's name, or a description in parentheses, such as `(partition key)`.
    pub name: String,
    /// The size on disk.
    pub bytes: u64,
}

fn largest_columns(table: &Table, sizes: &ColumnSizes) -> Vec<ColumnSize> {
    let mut by_name = BTreeMap::from([
        ("(partition key)", sizes.key_bytes),
        ("(clustering key)", sizes.clustering_bytes),
        ("(write times and TTLs)", sizes.timestamp_bytes),
        ("(other)", sizes.other_bytes),
    ]);
    for (id, bytes) in &sizes.columns {
        let name = table.column_by_id(*id).map_or("(dropped columns)", |column| &column.name);
        *by_name.entry(name).or_default() += bytes;
    }
    let mut columns: Vec<_> = by_name.into_iter().filter(|(_, bytes)| *bytes > 0).collect();
    columns.sort_by_key(|(_, bytes)| Reverse(*bytes));
    columns.truncate(LARGEST_COLUMNS);
    columns.into_iter().map(|(name, bytes)| ColumnSize { name: name.to_owned(), bytes }).collect()
}

/// Returns the mean of recent latencies in milliseconds.
fn mean_ms(recent: &DecayedSnapshot) -> Option<f64> {
    (recent.weights.count() > 0).then(|| recent.weights.mean() / 1e6)
}

fn corrupt_sstables(store: &LocalStore) -> Vec<CorruptSsTable> {
    let corruptions = store.engine.integrity().corrupt_sstables().into_iter().map(|corruption| {
        let (keyspace, table) = corruption.table_name.split_once('.').unwrap_or_default();
        CorruptSsTable {
            keyspace: keyspace.to_owned(),
            table: table.to_owned(),
            file: corruption.path.display().to_string(),
            unreadable: corruption.is_unreadable,
            reason: corruption.cause,
        }
    });
    corruptions.collect()
}

/// Show node information (uptime, load, memory usage, ...)
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus info\n  helenus info --tokens")]
pub struct Info {
    /// List all tokens
    #[arg(short = 'T', long)]
    #[serde(skip)]
    tokens: bool,
}

impl Command for Info {
    const NAME: &str = "info";
    const ACCESS: Access = Access::Read;
    type Output = NodeInfo;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let ManagedServices { config, store, membership, .. } = &**node;
        let is_listening = node.readiness.is_listening() && !node.readiness.is_transport_disabled();
        let identity = store.identity.get();
        let engine = &store.engine;
        let state = store.metadata.state();
        let raft_status = store.metadata.raft_status();
        let active_members = || state.members.active();
        Ok(Reply::Done(NodeInfo {
            id: identity.host_id.to_string(),
            version: env!("CARGO_PKG_VERSION").to_string(),
            release_version: RELEASE_VERSION.to_string(),
            cluster_name: config.cluster_name.clone(),
            cluster_id: identity.cluster_id.to_string(),
            address: membership.addresses.internode.to_string(),
            native_address: membership.addresses.clients.to_string(),
            state: if engine.is_drained() {
                "drained".to_owned()
            } else {
                membership.local_state().unwrap_or(MemberState::Registered).to_string()
            },
            gossip_active: membership.gossip().is_some(),
            native_transport_active: is_listening && !engine.is_drained(),
            load: store.load_bytes(),
            generation_no: identity.gossip_generation,
            uptime_seconds: store.uptime().as_secs(),
            resources: ResourceUsage::read(node),
            memtable_bytes: engine.metrics().memtable_bytes_now.get(),
            memtable_bytes_max: config.memtable.heap_space.bytes as u64,
            block_cache_bytes: engine.block_cache().used_bytes(),
            block_cache_bytes_max: engine.block_cache().capacity_bytes(),
            members_up: active_members()
                .filter(|member| membership.liveness.is_up(&member.host_id))
                .count(),
            members: active_members().count(),
            metadata_epoch: state.epoch,
            metadata_role: format!("{:?}", raft_status.role).to_lowercase(),
            data_center: config.data_center.clone(),
            rack: store.metadata.local_rack().unwrap_or_else(|| config.rack.clone()),
            tokens: state
                .members
                .get(&identity.host_id)
                .map_or(identity.tokens, |member| member.tokens.clone()),
            data_dir: config.data_dir.display().to_string(),
            commit_log_mode: config.commit_log.sync.to_string(),
            dialect: Some(config.cql.dialect.name().to_owned()),
            would_initialize: node.membership.would_initialize(),
            second_cluster_rows: store.snapshots.second_cluster_rows.lock().clone(),
            pending_compactions: pending_compactions(engine),
            failure: engine.failure().map(|error| error.to_string()),
            disk_full: engine.disk_full().map(|error| error.to_string()),
            corrupt_sstables: corrupt_sstables(store),
            traffic: membership
                .internode()
                .map_or_else(Vec::new, |peers| peers.metrics().traffic()),
        }))
    }

    fn print(&self, out: Out<'_>, info: Self::Output) -> io::Result<()> {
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
        let usage = |used, limit| format!("{} / {}", format_size(used), format_size(limit));
        line("Memtables", &usage(info.memtable_bytes, info.memtable_bytes_max))?;
        line("Block Cache", &usage(info.block_cache_bytes, info.block_cache_bytes_max))?;
        if let Some(memory) = info.resources.memory {
            line("Cached Filters", &format_size(memory.filter_bytes))?;
            line("Cached Indexes", &format_size(memory.index_bytes))?;
            line("Memory Limit", &format_size(memory.limit_bytes))?;
        }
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
        if self.tokens || info.tokens.len() == 1 {
            return info.tokens.iter().try_for_each(|token| line("Token", token));
        }
        let count = info.tokens.len();
        line("Token", &format_args!("(invoke with -T/--tokens to see all {count} tokens)"))
    }
}

/// Show whether the node accepts client connections
#[derive(Debug, Args)]
pub(crate) struct StatusBinaryArgs;

impl Invoke for StatusBinaryArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        print_running(node, |info| info.native_transport_active)
    }
}

/// Show whether gossip is running
#[derive(Debug, Args)]
pub(crate) struct StatusGossipArgs;

impl Invoke for StatusGossipArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        print_running(node, |info| info.gossip_active)
    }
}

/// Show table statistics
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus tablestats shop\n  \
                        helenus tablestats shop.orders --json")]
pub struct TableStats {
    /// Keyspaces, or tables as KEYSPACE.TABLE [default: all]
    pub names: Vec<String>,
    /// Show all tables except the named ones
    #[arg(short)]
    #[serde(skip)]
    ignore: bool,
    #[command(flatten)]
    #[serde(skip)]
    sizes: SizeFormat,
    /// Print nodetool's JSON layout
    #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
    #[serde(skip)]
    format: Option<String>,
    /// Sort in descending order by a statistic, such as space_used_live or read_latency
    #[arg(short, long, value_name = "KEY", value_parser = parse_sort_key)]
    #[serde(skip)]
    sort: Option<SortKey>,
    /// Show only the first K tables of the sort order
    #[arg(short, long, value_name = "K", requires = "sort")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    #[serde(skip)]
    top: Option<u16>,
}

impl Command for TableStats {
    const NAME: &str = "tablestats";
    const ACCESS: Access = Access::Read;
    type Output = Vec<TableStatsReport>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_names(&node.store.metadata.schema(), &self.names)?;
        Ok(Reply::Done(run_blocking(node, move |store| table_stats(store, &tables)).await?))
    }

    fn print(&self, out: Out<'_>, tables: Self::Output) -> io::Result<()> {
        if self.format.is_some() {
            let mut report = serde_json::to_value(group_by_keyspace(&tables))?;
            report["total_number_of_tables"] = tables.len().into();
            return write_json(out, &report);
        }
        writeln!(out, "Total number of tables: {}\n{SEPARATOR}", tables.len())?;
        if self.sort.is_some() {
            // The tables are listed in their order, without keyspace totals.
            for stats in &tables {
                let name = format!("{}.{}", stats.keyspace, stats.table);
                write_table(out, "\t", &name, stats, self.sizes)?;
            }
            return writeln!(out, "{SEPARATOR}");
        }
        for (name, keyspace) in group_by_keyspace(&tables) {
            writeln!(out, "Keyspace: {name}\n\tRead Count: {}", keyspace.read_count)?;
            writeln!(out, "\tRead Latency: {}", format_latency(keyspace.read_latency_ms))?;
            writeln!(out, "\tWrite Count: {}", keyspace.write_count)?;
            writeln!(out, "\tWrite Latency: {}", format_latency(keyspace.write_latency_ms))?;
            writeln!(out, "\tPending Flushes: {}", keyspace.pending_flushes)?;
            for (name, stats) in keyspace.tables {
                write_table(out, "\t\t", name, stats, self.sizes)?;
            }
            writeln!(out, "{SEPARATOR}")?;
        }
        Ok(())
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let names = self.names.clone();
        let (names, ignored) = if self.ignore { (vec![], names) } else { (names, vec![]) };
        let mut tables = node.request(TableStats { names, ..TableStats::default() })?;
        let full_name = |stats: &TableStatsReport| format!("{}.{}", stats.keyspace, stats.table);
        tables.retain(|stats| {
            !ignored.contains(&stats.keyspace) && !ignored.contains(&full_name(stats))
        });
        if let Some(key) = self.sort {
            // Descending, as in nodetool.
            tables.sort_by(|a, b| {
                key(b).total_cmp(&key(a)).then_with(|| full_name(b).cmp(&full_name(a)))
            });
            tables.truncate(self.top.map_or(usize::MAX, usize::from));
        }
        node.print(tables, |out, tables| self.print(out, tables))
    }
}

/// Returns the statistics of `tables`. Blocks on disk I/O to read the snapshot manifests.
fn table_stats(store: &LocalStore, tables: &[Arc<Table>]) -> Result<Vec<TableStatsReport>> {
    let engine = &store.engine;
    let snapshots = store.snapshots.list()?;
    let corrupt_files = corrupt_sstables(store);
    let reports = tables.iter().filter_map(|table| {
        let stats = engine.statistics().table_stats(table.id)?;
        let table_snapshots = snapshots.iter().filter(|snapshot| {
            snapshot.keyspace_name == table.keyspace && snapshot.column_family_name == table.name
        });
        let latencies = engine.statistics().table_latencies(table.id)?;
        let sizes = engine.statistics().partition_sizes(table.id)?.bytes;
        let compression = engine.compression_stats(table.id)?;
        let is_flushed = engine.is_flushed(Some(table.id), LogPosition(u64::MAX));
        let is_in_table =
            |file: &&CorruptSsTable| file.keyspace == table.keyspace && file.table == table.name;
        Some(TableStatsReport {
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            sstable_count: stats.sstables,
            old_sstable_count: compression.sstables_to_upgrade,
            space_used_by_old_sstables: compression.bytes_to_upgrade,
            sstable_compression_ratio: (compression.uncompressed_bytes > 0)
                .then(|| compression.file_bytes as f64 / compression.uncompressed_bytes as f64),
            largest_columns: largest_columns(table, &compression.columns),
            rows_in_column_blocks: compression.columns.rows,
            rows_awaiting_compaction: compression.unconverted_rows,
            rows_unsuited_to_columns: (compression.rows - compression.unconverted_rows)
                .saturating_sub(compression.columns.rows),
            space_used_live: stats.disk_bytes(),
            space_used_by_indexes: stats.index_file_bytes,
            space_used_by_snapshots_total: table_snapshots.map(|snapshot| snapshot.true_size).sum(),
            number_of_partitions_estimate: stats.partitions,
            number_of_rows_estimate: stats.rows,
            number_of_tombstones_estimate: stats.tombstones,
            droppable_tombstone_ratio: stats.droppable_ratio,
            tombstones_awaiting_repair: stats.tombstones_awaiting_repair,
            incomplete_ranges: token_pairs(&engine.integrity().incomplete_ranges(table.id)),
            bloom_filter_off_heap_memory_used: stats.filter_bytes,
            index_summary_off_heap_memory_used: stats.index_bytes,
            memtable_data_size: if is_flushed { 0 } else { stats.memtable_bytes },
            memtable_count: stats.memtables,
            pending_flushes: stats.pending_flushes(),
            pending_compactions: stats.compactions_pending,
            local_read_count: stats.reads,
            local_read_latency_ms: mean_ms(&latencies.read),
            local_write_count: stats.writes,
            local_write_latency_ms: mean_ms(&latencies.write),
            compacted_partition_minimum_bytes: sizes.min(),
            compacted_partition_maximum_bytes: stats.largest_partition_bytes,
            compacted_partition_mean_bytes: (sizes.mean() as u64)
                .min(stats.largest_partition_bytes),
            corrupt_sstables: corrupt_files.iter().filter(is_in_table).cloned().collect(),
        })
    });
    Ok(reports.collect())
}

fn print_running(node: &NodeArgs, is_running: fn(&NodeInfo) -> bool) -> CliResult {
    node.print(is_running(&node.request(Info::default())?), |out, is_running| {
        writeln!(out, "{}", describe_running(is_running))
    })
}

fn describe_corrupt_sstable(file: &CorruptSsTable) -> String {
    let CorruptSsTable { keyspace, table, file, unreadable, reason } = file;
    let extent = if *unreadable { "unreadable" } else { "partially readable" };
    format!("{file} of {keyspace}.{table} ({extent}): {reason}")
}

/// Extracts the statistic by which `tablestats` sorts. Ties are sorted by name.
type SortKey = fn(&TableStatsReport) -> f64;

fn parse_sort_key(key: &str) -> CliResult<SortKey> {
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
        "sstable_compression_ratio" => |t| t.sstable_compression_ratio.unwrap_or(0.0),
        "sstable_count" => |t| t.sstable_count as f64,
        _ => return Err(CliError::Unsupported(format!("sorting by {key}"))),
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
    line("Old SSTable count", &stats.old_sstable_count)?;
    line("Space used (live)", &sizes.number(stats.space_used_live))?;
    line("Space used by old SSTables", &sizes.number(stats.space_used_by_old_sstables))?;
    line("Space used by indexes", &sizes.number(stats.space_used_by_indexes))?;
    line("Space used by snapshots (total)", &sizes.number(stats.space_used_by_snapshots_total))?;
    // As in nodetool, a table without SSTables has a ratio of -1.
    let ratio = format!("{:.5}", stats.sstable_compression_ratio.unwrap_or(-1.0));
    line("SSTable Compression Ratio", &ratio)?;
    let layouts = [
        ("Rows stored by columns", stats.rows_in_column_blocks),
        ("Rows stored as rows until compacted", stats.rows_awaiting_compaction),
        ("Rows stored as rows (large or incompressible)", stats.rows_unsuited_to_columns),
    ];
    let rows: u64 = layouts.iter().map(|(_, rows)| rows).sum();
    for (name, count) in layouts.into_iter().filter(|_| rows > 0) {
        line(name, &format!("{:.1}%", 100.0 * count as f64 / rows as f64))?;
    }
    for column in &stats.largest_columns {
        line(&format!("Space used by column {}", column.name), &sizes.number(column.bytes))?;
    }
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
