//! Node and table statistics, named as in nodetool.

use std::sync::Arc;

use helenus_cluster::members::MemberState;
use helenus_data_dir::store::LocalStore;
use helenus_node::ResourceUsage;
use helenus_node::managed::ManagedServices;
use helenus_platform::histogram::DecayedSnapshot;
use helenus_request::RELEASE_VERSION;
use helenus_schema::Table;
use helenus_storage::model::LogPosition;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register, run_blocking};
use crate::error::Result;
use crate::selection::resolve_names;

pub(super) static COMMANDS: &[Registration] = &[register::<Info>(), register::<TableStats>()];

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
    #[serde(default)]
    pub disk_full: Option<String>,
    /// SSTables known to be corrupt.
    #[serde(default)]
    pub corrupt_sstables: Vec<CorruptSsTable>,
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "fields are named as in nodetool")]
pub struct TableStatsReport {
    pub keyspace: String,
    pub table: String,
    pub sstable_count: u64,
    pub space_used_live: u64,
    /// The part of `space_used_live` that secondary index files occupy.
    #[serde(default)]
    pub space_used_by_indexes: u64,
    pub space_used_by_snapshots_total: u64,
    pub number_of_partitions_estimate: u64,
    pub number_of_rows_estimate: u64,
    pub number_of_tombstones_estimate: u64,
    #[serde(default)]
    pub droppable_tombstone_ratio: f64,
    /// Estimated tombstones that are older than `gc_grace_seconds` but wait for a repair.
    #[serde(default)]
    pub tombstones_awaiting_repair: u64,
    /// Inclusive token ranges that lost data to corruption and are read from other replicas.
    #[serde(default)]
    pub incomplete_ranges: Vec<(i64, i64)>,
    #[serde(default)]
    pub bloom_filter_off_heap_memory_used: u64,
    #[serde(default)]
    pub index_summary_off_heap_memory_used: u64,
    pub memtable_data_size: u64,
    pub memtable_count: u64,
    pub pending_flushes: u64,
    pub pending_compactions: u64,
    pub local_read_count: u64,
    /// Mean local read latency over the last few minutes, or `None` if there were no reads.
    #[serde(default)]
    pub local_read_latency_ms: Option<f64>,
    pub local_write_count: u64,
    #[serde(default)]
    pub local_write_latency_ms: Option<f64>,
    /// Size of the smallest partition in any SSTable.
    #[serde(default)]
    pub compacted_partition_minimum_bytes: u64,
    #[serde(default)]
    pub compacted_partition_maximum_bytes: u64,
    #[serde(default)]
    pub compacted_partition_mean_bytes: u64,
    #[serde(default)]
    pub corrupt_sstables: Vec<CorruptSsTable>,
}

/// Returns the mean of recent latencies in milliseconds.
fn mean_ms(recent: &DecayedSnapshot) -> Option<f64> {
    (recent.weights.count() > 0).then(|| recent.weights.mean() / 1e6)
}

fn corrupt_sstables(store: &LocalStore) -> Vec<CorruptSsTable> {
    let corruptions = store.engine.corrupt_sstables().into_iter().map(|corruption| {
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

/// Returns [`crate::NodeInfo`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Info;

impl Command for Info {
    const NAME: &str = "info";
    const ACCESS: Access = Access::Read;
    type Output = NodeInfo;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(info(node)))
    }
}

fn info(node: &ManagedServices) -> NodeInfo {
    let config = &node.config;
    let store = &node.store;
    let membership = &node.membership;
    let is_listening = node.readiness.is_listening() && !node.readiness.is_transport_disabled();
    let identity = store.identity.get();
    let engine = &store.engine;
    let stats = engine.tables().into_iter().filter_map(|table| engine.table_stats(table));
    let uptime = store.clock.monotonic().saturating_sub(store.opened_at);
    let state = store.metadata.state();
    let raft_status = store.metadata.raft_status();
    let active_members = || state.members.active();
    NodeInfo {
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
        uptime_seconds: uptime.as_secs(),
        resources: ResourceUsage::read(node),
        memtable_bytes: engine.metrics().memtable_bytes_now.get(),
        memtable_bytes_max: config.memtable.heap_space.bytes as u64,
        block_cache_bytes: engine.block_cache().used_bytes(),
        block_cache_bytes_max: config.cache.file_cache_size.bytes as u64,
        members_up: active_members()
            .filter(|member| membership.liveness.is_up(&member.host_id))
            .count(),
        members: active_members().count(),
        metadata_epoch: state.epoch,
        metadata_role: format!("{:?}", raft_status.role).to_lowercase(),
        data_center: config.data_center.clone(),
        rack: config.rack.clone(),
        tokens: state
            .members
            .get(&identity.host_id)
            .map_or(identity.tokens, |member| member.tokens.clone()),
        data_dir: config.data_dir.display().to_string(),
        commit_log_mode: config.commit_log.sync.to_string(),
        pending_compactions: stats.map(|stats| stats.compactions_pending).sum(),
        failure: engine.failure().map(|error| error.to_string()),
        disk_full: engine.disk_full().map(|error| error.to_string()),
        corrupt_sstables: corrupt_sstables(store),
    }
}

/// Returns a [`TableStatsReport`] for each table.
#[derive(Debug, Serialize, Deserialize)]
pub struct TableStats {
    /// Keyspace or `keyspace.table` names. Empty selects all.
    pub names: Vec<String>,
}

impl Command for TableStats {
    const NAME: &str = "tablestats";
    const ACCESS: Access = Access::Read;
    type Output = Vec<TableStatsReport>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_names(&node.store.metadata.schema(), &self.names)?;
        Ok(Reply::Done(run_blocking(node, move |store| table_stats(store, &tables)).await?))
    }
}

/// Returns the statistics of `tables`. Blocks on disk I/O to read the snapshot manifests.
fn table_stats(store: &LocalStore, tables: &[Arc<Table>]) -> Result<Vec<TableStatsReport>> {
    let engine = &store.engine;
    let snapshots = store.snapshots.list()?;
    let corrupt_files = corrupt_sstables(store);
    let reports = tables.iter().filter_map(|table| {
        let stats = engine.table_stats(table.id)?;
        let table_snapshots = snapshots.iter().filter(|snapshot| {
            snapshot.keyspace_name == table.keyspace && snapshot.column_family_name == table.name
        });
        let latencies = engine.table_latencies(table.id)?;
        let sizes = engine.partition_sizes(table.id)?.bytes;
        let is_flushed = engine.is_flushed(Some(table.id), LogPosition(u64::MAX));
        Some(TableStatsReport {
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            sstable_count: stats.sstables,
            space_used_live: stats.disk_bytes(),
            space_used_by_indexes: stats.index_file_bytes,
            space_used_by_snapshots_total: table_snapshots.map(|snapshot| snapshot.true_size).sum(),
            number_of_partitions_estimate: stats.partitions,
            number_of_rows_estimate: stats.rows,
            number_of_tombstones_estimate: stats.tombstones,
            droppable_tombstone_ratio: stats.droppable_ratio,
            tombstones_awaiting_repair: stats.tombstones_awaiting_repair,
            incomplete_ranges: super::scrub::token_pairs(&engine.incomplete_ranges(table.id)),
            bloom_filter_off_heap_memory_used: stats.filter_bytes,
            index_summary_off_heap_memory_used: stats.index_bytes,
            memtable_data_size: if is_flushed { 0 } else { stats.memtable_bytes },
            memtable_count: stats.memtables,
            pending_flushes: stats.memtables.saturating_sub(1),
            pending_compactions: stats.compactions_pending,
            local_read_count: stats.reads,
            local_read_latency_ms: mean_ms(&latencies.read),
            local_write_count: stats.writes,
            local_write_latency_ms: mean_ms(&latencies.write),
            compacted_partition_minimum_bytes: sizes.min(),
            compacted_partition_maximum_bytes: stats.largest_partition_bytes,
            compacted_partition_mean_bytes: (sizes.mean() as u64)
                .min(stats.largest_partition_bytes),
            corrupt_sstables: {
                let is_in_table = |file: &&CorruptSsTable| {
                    file.keyspace == table.keyspace && file.table == table.name
                };
                corrupt_files.iter().filter(is_in_table).cloned().collect()
            },
        })
    });
    Ok(reports.collect())
}
