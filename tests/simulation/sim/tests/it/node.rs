//! Scripted scenarios on complete nodes, driven through CQL and the admin API.

mod absent_member;
mod aggregates;
mod backup;
mod cdc;
pub(crate) mod clocks;
mod corruption;
mod counter_recovery;
mod ddl;
mod delayed_writes;
mod descriptors;
mod empty_key;
mod encryption;
mod full_disk;
mod hint_redirection;
mod member_snapshots;
mod membership;
mod metadata_recovery;
mod names;
mod operations;
mod racks;
mod range_movement;
mod read_repair;
mod repair;
mod replacement;
mod replication;
mod roles;
mod rollback;
mod scale;
mod sick_member;
mod sick_participant;
mod sick_replica;
mod single_copy;
mod slow_disk;
mod streaming;
mod tokens;
mod tombstones;
mod transaction_mode;
mod truncate;
mod undrop;
mod upgrade;
mod view_cost;
mod view_outages;
mod view_upkeep;
mod view_writes;
mod virtual_tables;
mod whole_files;

use std::path::PathBuf;
use std::time::Duration;

use helenus_admin::{Compact, Decommission, Flush, NetStats, NetStatsReport, TableSelection};
use helenus_cluster::error::MetadataError;
use helenus_node::Node;
use helenus_platform::murmur3;
use helenus_sim::SimCluster;
use helenus_storage::model::position::ROW;
use helenus_storage::model::{Liveness, MutationBuilder, PartitionKeyRef, RowBuilder, Token};

/// Starts four nodes, the first `local_nodes` in `datacenter1` and the rest in `far`, and creates a
/// table with the given replication factor in each.
fn two_dc_cluster(seed: u64, local_nodes: usize, replicas: [usize; 2]) -> SimCluster {
    let cluster = SimCluster::new(seed, 4).configure(|node, config| {
        if node >= local_nodes {
            config.data_center = "far".to_owned();
        }
    });
    let cluster = cluster.start_all();
    let remote_factor = match replicas[1] {
        0 => String::new(),
        remote_factor => format!(", 'far': {remote_factor}"),
    };
    let replication = format!(
        "{{'class': 'NetworkTopologyStrategy', 'datacenter1': {}{remote_factor}}}",
        replicas[0]
    );
    cluster.ddl(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    cluster.run_for(Duration::from_secs(5));
    cluster
}

/// Returns the serialized mutation that inserts `row` into `k.t`.
pub(crate) fn insert_mutation(node: &Node, row: i32) -> Vec<u8> {
    let (schema, key) = (node.metadata().schema(), row.to_be_bytes());
    let key = PartitionKeyRef { token: Token(murmur3::token(&key)), key: &key };
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(1));
    let mut mutation = MutationBuilder::new(schema.keyspace("k").unwrap().id, key);
    let table = schema.table("k", "t").unwrap().id;
    mutation.table(table).row(&[ROW], &row.finish().unwrap());
    mutation.finish().unwrap()
}

/// Commits a truncation of `k.t`, as a TRUNCATE does that loses a node after it has started.
pub(crate) fn commit_truncation(cluster: &SimCluster, node: usize) {
    let node = cluster.node(node);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    cluster.block_on(async move {
        let changes = vec![helenus_schema::Change::Truncate { table }.into()];
        node.metadata().change::<MetadataError>(|_| Ok(changes.clone())).await.unwrap();
    });
}

pub(crate) fn net_stats(cluster: &SimCluster, node: usize) -> NetStatsReport {
    serde_json::from_value(cluster.admin(node, NetStats::default()).unwrap()).unwrap()
}

/// Returns the number of requests that node 0 has sent on the normal channel.
pub(crate) fn messages_sent(cluster: &SimCluster) -> u64 {
    let channels = net_stats(cluster, 0).channels;
    channels.iter().find(|stats| stats.channel.name() == "normal").unwrap().completed
}

pub(crate) fn flush(cluster: &SimCluster, node: usize) {
    cluster.admin(node, Flush { tables: TableSelection::default() }).unwrap();
}

pub(crate) fn compact(cluster: &SimCluster, node: usize) {
    cluster.admin(node, Compact::default()).unwrap();
}

fn decommission(cluster: &SimCluster, node: usize, force: bool) -> Result<(), String> {
    cluster.admin(node, Decommission { force }).map(drop)
}

/// Returns the path and size of one of a node's SSTables of a table in keyspace `k`.
pub(crate) fn sstable(cluster: &SimCluster, node: usize, table: &str) -> (PathBuf, u64) {
    let node = cluster.node(node);
    let table = node.metadata().schema().table("k", table).unwrap().id;
    let (file, bytes) = node.engine().statistics().table_files(table).pop().unwrap();
    (format!("/data/engine/tables/{:08x}/{file}", table.0).into(), bytes)
}
