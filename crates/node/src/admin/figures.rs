//! Figures of a node, named as nodetool names them.

use std::sync::Arc;

use cql_lite::types::text::print_uuid;
use helenus_platform::recent::Figures;
use helenus_storage::model::LogPosition;
use serde::{Deserialize, Serialize};

use crate::Node;
use crate::cluster::own_state;
use helenus_cluster::members::MemberState;
use helenus_common::RELEASE_VERSION;
use helenus_common::error::Result;
use helenus_schema::Table;

/// A node (`nodetool info`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "they are named as nodetool names them")]
pub struct NodeInfo {
    pub id: String,
    pub version: String,
    pub release_version: String,
    pub cluster_name: String,
    pub cluster_id: String,
    /// Where other nodes reach it.
    pub address: String,
    /// Where clients reach it.
    pub native_address: String,
    /// Where it is in its life: joining, normal, leaving or left; drained, when it is.
    pub state: String,
    /// Whether it talks with others.
    pub gossip_active: bool,
    pub native_transport_active: bool,
    /// Bytes of its SSTables.
    pub load: u64,
    /// This life of it, as gossip counts them.
    pub generation_no: u64,
    pub uptime_seconds: u64,
    pub memtable_bytes: u64,
    pub memtable_bytes_max: u64,
    pub block_cache_bytes: u64,
    pub block_cache_bytes_max: u64,
    /// Members that this node sees up, itself included, and all.
    pub members_up: usize,
    pub members: usize,
    pub metadata_version: u64,
    /// `leader`, `follower` or `candidate` of the group that keeps the metadata.
    pub metadata_role: String,
    pub data_center: String,
    pub rack: String,
    pub tokens: Vec<i64>,
    pub data_dir: String,
    pub commit_log_mode: String,
    pub pending_compactions: u64,
    /// Why the node refuses writes until it is restarted, if it does.
    pub failure: Option<String>,
    /// Why it refuses writes until there is room on its disk, if that is full.
    #[serde(default)]
    pub disk_full: Option<String>,
    /// What is known to be damaged.
    #[serde(default)]
    pub damaged_sstables: Vec<DamagedSsTable>,
}

/// A damaged SSTable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DamagedSsTable {
    /// The keyspace of its table.
    pub keyspace: String,
    /// Its table.
    pub table: String,
    /// The path of its file.
    pub file: String,
    /// Nothing of it can be read; otherwise the rest of it is served.
    pub unreadable: bool,
    /// What is wrong with it.
    pub why: String,
}

/// A table (`nodetool tablestats`). Figures that are counted in every SSTable which has them are
/// estimates until the table is compacted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "they are named as nodetool names them")]
pub struct TableFigures {
    pub keyspace: String,
    pub table: String,
    pub sstable_count: u64,
    pub space_used_live: u64,
    pub space_used_by_snapshots_total: u64,
    pub number_of_partitions_estimate: u64,
    pub number_of_rows_estimate: u64,
    pub number_of_tombstones_estimate: u64,
    #[serde(default)]
    pub droppable_tombstone_ratio: f64,
    #[serde(default)]
    pub bloom_filter_off_heap_memory_used: u64,
    #[serde(default)]
    pub index_summary_off_heap_memory_used: u64,
    pub memtable_data_size: u64,
    pub memtable_count: u64,
    pub pending_flushes: u64,
    pub pending_compactions: u64,
    pub local_read_count: u64,
    /// The mean of the last minutes, as the engine sees it; none if there were no reads.
    #[serde(default)]
    pub local_read_latency_ms: Option<f64>,
    pub local_write_count: u64,
    #[serde(default)]
    pub local_write_latency_ms: Option<f64>,
    /// Of the smallest partition of any SSTable, the largest, and the mean.
    #[serde(default)]
    pub compacted_partition_minimum_bytes: u64,
    #[serde(default)]
    pub compacted_partition_maximum_bytes: u64,
    #[serde(default)]
    pub compacted_partition_mean_bytes: u64,
    #[serde(default)]
    pub damaged_sstables: Vec<DamagedSsTable>,
}

/// The mean of recent latencies, in milliseconds.
fn mean_ms(recent: &Figures) -> Option<f64> {
    (recent.weights.count() > 0).then(|| recent.weights.mean() / 1e6)
}

impl Node {
    fn damaged_sstables(&self) -> Vec<DamagedSsTable> {
        let schema = self.metadata().schema();
        let damages = self.engine().damages().into_iter().map(|damage| {
            let table = schema.table_by_id(damage.table);
            DamagedSsTable {
                keyspace: table.map_or(String::new(), |table| table.keyspace.clone()),
                table: table.map_or(String::new(), |table| table.name.clone()),
                file: damage.path.display().to_string(),
                unreadable: damage.is_unreadable,
                why: damage.why,
            }
        });
        damages.collect()
    }

    pub(crate) fn load(&self) -> u64 {
        let engine = self.engine();
        let stats = engine.tables().into_iter().filter_map(|table| engine.table_stats(table));
        stats.map(|stats| stats.sstable_bytes).sum()
    }

    pub(super) fn info(&self) -> NodeInfo {
        let (identity, config, engine) = (self.identity(), self.config(), self.engine());
        let stats = engine.tables().into_iter().filter_map(|table| engine.table_stats(table));
        let uptime = self.world().clock.monotonic().saturating_sub(self.shared.opened_at);
        let (state, standing) = (self.metadata().state(), self.metadata().standing());
        let present = || state.members.present();
        let mode = config.settings().find(|(name, _)| *name == "commit_log.mode");
        NodeInfo {
            id: print_uuid(&identity.host_id),
            version: env!("CARGO_PKG_VERSION").to_string(),
            release_version: RELEASE_VERSION.to_string(),
            cluster_name: config.cluster_name.clone(),
            cluster_id: print_uuid(&identity.cluster_id),
            address: self.shared.own.internode.to_string(),
            native_address: self.shared.own.clients.to_string(),
            state: match engine.is_drained() {
                true => "drained".to_owned(),
                false => own_state(self).unwrap_or(MemberState::Arriving).to_string(),
            },
            gossip_active: self.gossip().is_some(),
            native_transport_active: !engine.is_drained(),
            load: self.load(),
            generation_no: identity.gossip_generation,
            uptime_seconds: uptime.as_secs(),
            memtable_bytes: engine.metrics().memtable_bytes_now.get(),
            memtable_bytes_max: config.memtable_total_bytes as u64,
            block_cache_bytes: engine.block_cache().held_bytes(),
            block_cache_bytes_max: config.block_cache_bytes as u64,
            members_up: present().filter(|one| self.liveness().is_up(&one.host_id)).count(),
            members: present().count(),
            metadata_version: state.version,
            metadata_role: format!("{:?}", standing.role).to_lowercase(),
            data_center: config.data_center.clone(),
            rack: config.rack.clone(),
            tokens: identity.tokens,
            data_dir: self.shared.dir.display().to_string(),
            commit_log_mode: mode.map_or(String::new(), |(_, mode)| mode),
            pending_compactions: stats.map(|stats| stats.compactions_pending).sum(),
            failure: engine.failure().map(|error| error.to_string()),
            disk_full: engine.disk_full().map(|error| error.to_string()),
            damaged_sstables: self.damaged_sstables(),
        }
    }

    /// Waits for the disk: it reads the snapshots' manifests.
    pub(super) fn table_figures(&self, tables: &[Arc<Table>]) -> Result<Vec<TableFigures>> {
        let engine = self.engine();
        let snapshots = self.shared.snapshots.list()?;
        let damaged = self.damaged_sstables();
        let figures = tables.iter().filter_map(|table| {
            let stats = engine.table_stats(table.id)?;
            let of_table = snapshots.iter().filter(|snapshot| {
                snapshot.keyspace_name == table.keyspace
                    && snapshot.column_family_name == table.name
            });
            let latencies = engine.table_latencies(table.id)?;
            let sizes = engine.partition_sizes(table.id)?.bytes;
            let is_flushed = engine.is_flushed(Some(table.id), LogPosition(u64::MAX));
            Some(TableFigures {
                keyspace: table.keyspace.clone(),
                table: table.name.clone(),
                sstable_count: stats.sstables,
                space_used_live: stats.sstable_bytes,
                space_used_by_snapshots_total: of_table.map(|snapshot| snapshot.true_size).sum(),
                number_of_partitions_estimate: stats.partitions,
                number_of_rows_estimate: stats.rows,
                number_of_tombstones_estimate: stats.tombstones,
                droppable_tombstone_ratio: stats.droppable_share,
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
                compacted_partition_minimum_bytes: sizes.least(),
                compacted_partition_maximum_bytes: stats.largest_partition_bytes,
                compacted_partition_mean_bytes: sizes.mean() as u64,
                damaged_sstables: {
                    let is_here = |file: &&DamagedSsTable| {
                        file.keyspace == table.keyspace && file.table == table.name
                    };
                    damaged.iter().filter(is_here).cloned().collect()
                },
            })
        });
        Ok(figures.collect())
    }
}
