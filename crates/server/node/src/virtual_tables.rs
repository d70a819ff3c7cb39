//! Virtual tables: system tables computed from the node's live state.
//!
//! A row holds its values in column order: partition key, clustering key, then the remaining
//! columns by name.

#[cfg(feature = "server")]
mod activities;
mod annotations;
mod clients;
mod estimates;
mod gossip;
mod hints;
mod indexes;
mod internode;
mod peers;
mod snapshots;
mod stats;
mod traces;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::ast::AnnotationKind;
use cql_lite::types::{CqlType, order};
use helenus_cluster::gossip_service::GossipReader;
use helenus_cluster::identity::IdentityFile;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_config::Settings;
use helenus_coordinator::Coordinator;
use helenus_coordinator::read::pool_error;
use helenus_frontend::handler::RequestState;
use helenus_frontend::remote_traces;
use helenus_internode::Direction;
use helenus_jobs::task::{TaskRegistry, TaskStatus};
use helenus_platform::clock::Clock;
use helenus_query::system_auth;
use helenus_query::virtual_table::{DeferredRows, VirtualRow, VirtualTableProvider};
use helenus_replica::{LocalReplica, Workers};
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_request::{CQL_VERSION, NATIVE_PROTOCOL_VERSION, PARTITIONER, RELEASE_VERSION};
use helenus_schema::system::values::{Cell, bigint, inet, int, map, text, texts, uuid};
use helenus_schema::{Schema, Table};
use helenus_storage::model::PartitionKey;
use helenus_telemetry::OperationType;
use helenus_transport::Clients;

use crate::config::Config;
use crate::data_dir::snapshots::Snapshots;
use crate::membership::Addresses;

/// The live state from which virtual tables are computed.
pub(crate) struct NodeVirtualTables {
    pub config: Arc<Config>,
    pub settings: Arc<Settings<Config>>,
    pub identity: Arc<IdentityFile>,
    /// The advertised addresses.
    pub addresses: Addresses,
    pub coordinator: Arc<Coordinator>,
    pub replica: LocalReplica,
    pub metadata: Arc<Metadata>,
    pub locator: Arc<ReplicaLocator>,
    pub clock: Arc<dyn Clock>,
    pub workers: Arc<Workers>,
    pub requests: RequestState,
    pub clients: Arc<Clients>,
    pub gossip: Option<GossipReader>,
    pub task_registry: Arc<TaskRegistry>,
    pub snapshots: Arc<Snapshots>,
    #[cfg(feature = "server")]
    pub repair: Option<Arc<helenus_repair::RepairService>>,
    #[cfg(feature = "server")]
    pub streams: Option<Arc<helenus_repair::streaming::StreamService>>,
}

impl VirtualTableProvider for NodeVirtualTables {
    fn rows(
        &self,
        schema: &Schema,
        table: &Table,
        keys: Option<&[PartitionKey]>,
    ) -> Result<Vec<VirtualRow>> {
        let key_bytes: Option<Vec<&[u8]>> = keys.map(|keys| keys.iter().map(|k| &*k.key).collect());
        let key_filter = key_bytes.as_deref();
        Ok(match (table.keyspace.as_str(), table.name.as_str()) {
            ("system", "local") => vec![self.local_row(schema)],
            ("system", "peers") => self.peers(schema),
            ("system", "peers_v2") => self.peers_v2(schema),
            ("system", "IndexInfo") => self.index_info(schema),
            ("system", "built_views") => views::built_views(&self.metadata.state()),
            ("system", "view_builds_in_progress") => {
                views::builds_in_progress(&self.metadata.state())
            }
            ("system_distributed", "view_build_status") => {
                views::build_status(&self.metadata.state())
            }
            ("system", "size_estimates") => self.size_estimates(schema, &[None], key_filter),
            ("system", "table_estimates") => {
                // With several data centers, Cassandra's local primary ranges are wider than these.
                self.size_estimates(schema, &[Some("primary"), Some("local_primary")], key_filter)
            }
            ("system_auth", name) => {
                system_auth::rows(&self.metadata.roles(), name, self.config.auth.authenticator)
            }
            ("system_traces", "sessions") => self.trace_sessions(keys),
            ("system_traces", "events") => self.trace_events(keys),
            ("system_views", _) => self.system_view_rows(schema, table),
            ("system", "prepared_statements") => self.prepared_statements(),
            ("system", "compaction_history") => self.compaction_history(schema),
            _ => Vec::new(),
        })
    }

    fn deferred_rows(
        &self,
        context: &RequestContext,
        table: &Arc<Table>,
        keys: Option<&[PartitionKey]>,
    ) -> Option<DeferredRows> {
        if table.keyspace == "system_views" {
            let compute = self.blocking_rows(table)?;
            let workers = self.workers.clone();
            let client = context.client;
            return Some(Box::pin(async move {
                workers.disk().run_for(client, compute).await.map_err(pool_error)?
            }));
        }
        let NodeVirtualTables { metadata, locator, .. } = self;
        let timeouts = self.coordinator.timeouts();
        let internode = &self.coordinator.peers()?.internode;
        remote_traces::fetch(metadata, internode, locator, timeouts.read, table, keys?)
    }
}

type BlockingRows = Box<dyn FnOnce() -> Result<Vec<VirtualRow>> + Send>;

impl NodeVirtualTables {
    /// Returns the rows of a table in `system_views` that is computed at once.
    fn system_view_rows(&self, schema: &Schema, table: &Table) -> Vec<VirtualRow> {
        match table.name.as_str() {
            "settings" => self.settings(),
            "clients" => self.clients(),
            "caches" => self.caches(),
            "thread_pools" => self.thread_pools(),
            "sstable_tasks" => self.sstable_tasks(schema),
            "tasks" => self.task_registry.list().iter().map(task_row).collect(),
            "indexes" => self.indexes(schema),
            "sai_column_indexes" => self.sai_column_indexes(schema),
            "disk_usage" => self.sizes(schema, |_, stats| stats.disk_bytes()),
            "max_partition_size" => self.sizes(schema, |_, stats| stats.largest_partition_bytes),
            "local_read_latency" => self.local_latency(schema, OperationType::Read),
            "local_scan_latency" => self.local_latency(schema, OperationType::Range),
            "local_write_latency" => self.local_latency(schema, OperationType::Write),
            "coordinator_read_latency" => self.coordinator_latency(schema, OperationType::Read),
            "coordinator_scan_latency" => self.coordinator_latency(schema, OperationType::Range),
            "coordinator_write_latency" => self.coordinator_latency(schema, OperationType::Write),
            "statement_stats" => self.statement_stats(schema),
            "schema_comments" => annotations::rows(schema, AnnotationKind::Comment),
            "schema_security_labels" => annotations::rows(schema, AnnotationKind::SecurityLabel),
            "queries" => self.queries(),
            "system_properties" => system_properties(),
            "helenus" => self.helenus_rows(),
            "gossip_info" => self.gossip_info(table),
            "max_sstable_size" => self.max_sstable_size(schema),
            "rows_per_read" => self.per_read(schema, |table| table.rows_per_read),
            "tombstones_per_read" => self.per_read(schema, |table| table.tombstones_per_read),
            "cql_metrics" => self.cql_metrics(),
            "internode_inbound" => self.internode(table, Direction::Inbound),
            "internode_outbound" => self.internode(table, Direction::Outbound),
            _ => Vec::new(),
        }
    }

    /// Returns the computation of a table in `system_views` that may wait for the disk or be large.
    fn blocking_rows(&self, table: &Arc<Table>) -> Option<BlockingRows> {
        let metadata = self.metadata.clone();
        let table = table.clone();
        Some(match table.name.as_str() {
            "snapshots" => {
                let snapshots = self.snapshots.clone();
                Box::new(move || snapshots::rows(&table, &snapshots))
            }
            "pending_hints" => {
                let peers = self.coordinator.peers().cloned();
                Box::new(move || Ok(hints::rows(&table, peers.as_ref(), &metadata)))
            }
            #[cfg(feature = "server")]
            "streaming" => {
                let streams = self.streams.clone()?;
                Box::new(move || Ok(activities::streaming(&table, &streams)))
            }
            #[cfg(feature = "server")]
            "repairs" => {
                let repair = self.repair.clone()?;
                Box::new(move || Ok(activities::repairs(&table, &repair, &metadata)))
            }
            #[cfg(feature = "server")]
            "repair_sessions" => {
                let repair = self.repair.clone()?;
                Box::new(move || Ok(activities::repair_sessions(&table, &repair, &metadata)))
            }
            _ => return None,
        })
    }

    fn local_row(&self, schema: &Schema) -> Vec<Cell> {
        let config = &self.config;
        let identity = self.identity.get();
        let state = self.metadata.state();
        let member = state.members.get(&identity.host_id);
        let clients = self.addresses.clients;
        let internode = self.addresses.internode;
        vec![
            text("local"),
            text("COMPLETED"),
            inet(internode.ip()),
            int(i32::from(internode.port())),
            text(&config.cluster_name),
            text(CQL_VERSION),
            text(&config.data_center),
            saturating_int(identity.gossip_generation),
            uuid(identity.host_id.0),
            inet(internode.ip()),
            int(i32::from(internode.port())),
            text(NATIVE_PROTOCOL_VERSION),
            text(PARTITIONER),
            text(member.map_or(&config.rack, |member| &member.rack)),
            text(RELEASE_VERSION),
            inet(clients.ip()),
            int(i32::from(clients.port())),
            uuid(schema.schema_version),
            token_set(member.map_or(&identity.tokens, |member| member.target_tokens())),
            truncations(&state),
        ]
    }

    /// Returns every configuration key. Guardrails and timeouts use Cassandra's unprefixed names.
    fn settings(&self) -> Vec<Vec<Cell>> {
        let display_name = |name: &'static str| {
            let unprefixed = name.strip_prefix("guardrails.").or(name.strip_prefix("timeouts."));
            unprefixed.unwrap_or(name)
        };
        let values = self.settings.values().into_iter();
        values.map(|(name, value)| vec![text(display_name(name)), text(value)]).collect()
    }

    /// Returns Helenus-specific state that has no Cassandra table.
    fn helenus_rows(&self) -> Vec<Vec<Cell>> {
        let state = self.metadata.state();
        let leader = self.metadata.raft_status().leader;
        let voters = state.members.raft_config().voters.len();
        let rows = [
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("feature_level", state.feature_level.to_string()),
            ("metadata_epoch", state.epoch.to_string()),
            ("metadata_leader", leader.map(|host| host.to_string()).unwrap_or_default()),
            ("metadata_voters", voters.to_string()),
            ("ranges_moving", state.transition.is_some().to_string()),
        ];
        rows.into_iter().map(|(name, value)| vec![text(name), text(value)]).collect()
    }
}

/// Builds a row from values by column name. The other columns are null.
fn named_row<'a>(table: &Table, cells: impl IntoIterator<Item = (&'a str, Cell)>) -> VirtualRow {
    let mut cells = BTreeMap::from_iter(cells);
    let row = table.columns().map(|column| cells.remove(column.name.as_str()).flatten()).collect();
    debug_assert!(
        cells.is_empty(),
        "{} has no columns {:?}",
        table.name,
        Vec::from_iter(cells.keys())
    );
    row
}

fn timestamp(micros: i64) -> Cell {
    bigint(micros.div_euclid(1000))
}

fn task_row(task: &TaskStatus) -> Vec<Cell> {
    vec![
        number(task.id.0),
        task.activity.as_ref().and_then(text),
        number(task.bytes),
        number(task.completed),
        text(&task.description),
        number(task.elapsed_millis),
        task.error.as_ref().and_then(text),
        text(&task.kind),
        bigint(task.started_at_micros / 1000),
        text(task.state.to_string()),
        task.total.and_then(number),
        task.total.and(text(&task.unit)),
        task.waiting.as_ref().and_then(text),
    ]
}

/// Encodes tokens as the `set<text>` that drivers expect.
fn token_set(tokens: &[i64]) -> Cell {
    let mut tokens: Vec<String> = tokens.iter().map(ToString::to_string).collect();
    // A set<text> is sorted lexicographically, not numerically.
    tokens.sort();
    texts(tokens)
}

/// Returns the build's target architecture and operating system.
fn system_properties() -> Vec<Vec<Cell>> {
    let properties = [("os.arch", std::env::consts::ARCH), ("os.name", std::env::consts::OS)];
    properties.map(|(name, value)| vec![text(name), text(value)]).into()
}

/// Encodes a `bigint`, which saturates.
fn number(value: u64) -> Cell {
    bigint(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Some of Cassandra's columns are `int`, so larger values saturate.
fn saturating_int(value: u64) -> Cell {
    int(i32::try_from(value).unwrap_or(i32::MAX))
}

/// Returns `system.local.truncated_at`. Cassandra's values are a commit log segment (8 bytes), an
/// offset (4) and a time (8). The epoch stands for the segment, and the rest is 0.
fn truncations(state: &ClusterState) -> Cell {
    let entry = |(table, epoch): (_, u64)| {
        Some((state.schema.table_by_id(table)?.uuid, [&epoch.to_be_bytes()[..], &[0; 12]].concat()))
    };
    let mut entries: Vec<_> = state.truncations().filter_map(entry).collect();
    entries.sort_by(|a, b| order::compare(&CqlType::Uuid, &a.0, &b.0));
    if entries.is_empty() { None } else { map(entries) }
}
