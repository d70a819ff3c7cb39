//! A cluster of `SIM_NODES` nodes with `SIM_TABLES` tables. `cargo xtask extended scale` runs it at
//! full size.

use std::path::Path;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{Compact, DisableHandoff, Repair, TableSelection};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::identity::Identity;
use helenus_cluster::members::{Member, Members};
use helenus_cluster::metadata_log::MetadataLog;
use helenus_cluster::raft::{HardState, Snapshot};
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_schema::Table;
use helenus_sim::SimCluster;
use helenus_storage::model::Token;

use super::replacement::host;
use crate::env_number;

const KEYSPACES: usize = 4;
const TABLES_PER_ENTRY: usize = 100;
const VOTERS: usize = 5;
const ROWS_PER_NODE: usize = 5;
/// Simulated time allowed for a start or replacement.
const TIMEOUT: Duration = Duration::from_secs(600);

fn table_name(number: usize) -> String {
    format!("k{}.t{number}", number % KEYSPACES)
}

fn report(cluster: &SimCluster, step: &str) {
    let state = cluster.node(0).metadata().state();
    let bytes = state.encode().len();
    println!(
        "{step}: {:.1?} simulated, epoch {}, {bytes} bytes of metadata",
        cluster.now(),
        state.epoch
    );
}

/// Waits until all nodes see each other up, and no topology operation is in progress.
fn await_stable(cluster: &SimCluster) {
    let count = cluster.nodes().len();
    let is_stable = |node| {
        if !cluster.is_serving(node) {
            return false;
        }
        let state = cluster.node(node).metadata().state();
        state.members.active().count() == count
            && cluster.normal_member_count(node) == count
            && state.operations.active().next().is_none()
            && state.transition.is_none()
    };
    let deadline = cluster.now() + TIMEOUT;
    while !(0..count).all(is_stable) || !cluster.pairs_seen_down().is_empty() {
        assert!(cluster.now() < deadline, "timed out waiting for {count} members");
        cluster.run_for(Duration::from_millis(500));
    }
}

/// Writes the data directories of an established cluster. Simulating the joins would take cubic
/// time, since each member computes the whole ring after each of them.
fn provision(cluster: &mut SimCluster) {
    cluster.start(0);
    cluster.await_serving([0]);
    let state = cluster.node(0).metadata().state();
    let first_identity = cluster.node(0).identity();
    let first_member = state.members.get(&first_identity.host_id).unwrap();
    cluster.wipe(0);

    let mut members = Members::default();
    let mut identities = Vec::new();
    for node in cluster.nodes() {
        let mut identity = Identity::generate(&cluster.random, first_member.tokens.len());
        identity.cluster_id = first_identity.cluster_id;
        identity.metadata_epoch = state.epoch;
        identity.tokens.fill_with(|| cluster.random.next_u64() as i64);
        identity.tokens.sort_unstable();
        let mut member = Member::clone(first_member);
        member.host_id = identity.host_id;
        member.tokens.clone_from(&identity.tokens);
        member.internode_address.set_ip(cluster.ip(node));
        member.cql_address.set_ip(cluster.ip(node));
        member.voter = node < VOTERS;
        members = members.with_member(member);
        identities.push(identity);
    }
    let config = members.raft_config().into();
    let encoded = state.with_members(members).unwrap().encode();
    let snapshot = Snapshot { index: state.epoch, term: 1, config, state: encoded };
    let vote = HardState { term: 1, voted_for: None };
    for (node, identity) in identities.iter().enumerate() {
        let disk = cluster.disk(node);
        let dir = Path::new("/data/metadata");
        disk.create_dir_all(dir).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        MetadataLog::create(disk, dir, identity.cluster_id, Some(&snapshot), &vote, &[]).unwrap();
        identity.store(disk, Path::new("/data")).unwrap();
    }
}

fn start_cluster(nodes: usize) -> SimCluster {
    let mut cluster = SimCluster::new(1, nodes).configure(|_, config| {
        config.cluster.seeds.truncate(1);
        config.cluster.metadata.log_size = 4 << 10;
        config.cluster.metadata.chunk_size = 8 << 10;
        config.cluster.tokens.num_tokens = env_number("SIM_TOKENS").unwrap_or(16) as usize;
        config.repair.enabled = false;
    });
    provision(&mut cluster);
    for node in cluster.nodes() {
        cluster.start(node);
    }
    await_stable(&cluster);
    report(&cluster, "started");
    cluster
}

/// Creates one table, and copies of it in batches.
fn create_tables(cluster: &SimCluster, count: usize) {
    for keyspace in 0..KEYSPACES {
        cluster.create_keyspace(&format!("k{keyspace}"), 3);
    }
    cluster.ddl("CREATE TABLE k0.t0 (a int PRIMARY KEY, b text)");
    let schema = cluster.node(0).metadata().schema();
    let template = schema.table("k0", "t0").unwrap();
    let mut changes = Vec::new();
    for number in 1..count {
        let mut table = Table::clone(template);
        table.id.0 += number as u32;
        table.uuid = (number as u128).to_be_bytes();
        table.keyspace = format!("k{}", number % KEYSPACES);
        table.name = format!("t{number}");
        changes.push(Change::Schema(helenus_schema::Change::PutTable(table.into())));
    }
    for batch in changes.chunks(TABLES_PER_ENTRY) {
        let node = cluster.node(0);
        let batch = batch.to_vec();
        cluster.block_on(async move {
            node.metadata().change::<MetadataError>(|_| Ok(batch.clone())).await.unwrap();
        });
    }
    report(cluster, "created the tables");
}

/// Counts the rows in a node's own files. A query would read other nodes' ranges from them.
fn local_rows(cluster: &SimCluster, node: usize, tables: &[String]) -> usize {
    let mut rows = 0;
    for name in tables {
        let (keyspace, table) = name.split_once('.').unwrap();
        let tables =
            TableSelection { keyspace: Some(keyspace.to_owned()), tables: vec![table.to_owned()] };
        let compact = Compact { tables, ..Compact::default() };
        cluster.admin(node, compact).unwrap();
        let node = cluster.node(node);
        let id = node.metadata().schema().table(keyspace, table).unwrap().id;
        rows += node.engine().statistics().table_stats(id).unwrap().rows as usize;
    }
    rows
}

fn repair_all(cluster: &SimCluster, tables: usize) {
    for node in cluster.nodes() {
        cluster.admin(node, Repair { primary_only: true, ..Repair::default() }).unwrap();
    }
    let state = cluster.node(cluster.nodes().end - 1).metadata().state();
    let is_repaired =
        |table: &&_| state.repairs.repaired_at(**table, Token(i64::MIN), Token(i64::MAX)).is_some();
    assert_eq!(state.schema.tables().keys().filter(is_repaired).count(), tables);
    report(cluster, "repaired");
}

#[test]
fn large_cluster_repairs_runs_ddl_and_replaces_a_node() {
    let nodes = env_number("SIM_NODES").unwrap_or(6) as usize;
    let tables = env_number("SIM_TABLES").unwrap_or(40) as usize;
    let mut cluster = start_cluster(nodes);
    create_tables(&cluster, tables);

    // One node misses its rows, and no hints are stored.
    let victim = nodes - 1;
    let written: Vec<String> = (0..KEYSPACES).map(table_name).collect();
    cluster.admin(0, DisableHandoff).unwrap();
    cluster.stop(victim);
    for table in &written {
        for row in 0..ROWS_PER_NODE * nodes {
            let insert = format!("INSERT INTO {table} (a) VALUES ({row})");
            cluster.execute(0, &insert, Consistency::Quorum).unwrap();
        }
    }
    cluster.restart(victim);
    await_stable(&cluster);
    assert_eq!(local_rows(&cluster, victim, &written), 0);
    report(&cluster, "wrote the rows");
    repair_all(&cluster, tables);
    let copies: usize = cluster.nodes().map(|node| local_rows(&cluster, node, &written)).sum();
    assert_eq!(copies, 3 * KEYSPACES * ROWS_PER_NODE * nodes);
    let victim_rows = local_rows(&cluster, victim, &written);
    assert!(victim_rows > 0);

    cluster.ddl("CREATE TABLE k0.later (a int PRIMARY KEY)");
    cluster.ddl("ALTER TABLE k0.t0 ADD c int");
    cluster.ddl(&format!("DROP TABLE {}", table_name(tables - 1)));

    let old_host = host(&cluster, victim);
    cluster.wipe(victim);
    cluster.start(victim);
    await_stable(&cluster);
    cluster.await_log(victim, "received a metadata snapshot");
    report(&cluster, "replaced a node");
    let state = cluster.node(0).metadata().state();
    assert!(state.members.has_left(&old_host));
    assert_eq!(local_rows(&cluster, victim, &written), victim_rows);
    for node in cluster.nodes() {
        assert_eq!(
            cluster.node(node).metadata().schema().schema_version,
            state.schema.schema_version
        );
    }
}
