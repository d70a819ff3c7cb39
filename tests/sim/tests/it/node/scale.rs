//! A cluster of `SIM_NODES` nodes with `SIM_TABLES` tables. `cargo xtask extended scale` runs it at
//! full size.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{DisableHandoff, Repair};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_schema::Table;
use helenus_sim::SimCluster;
use helenus_storage::model::Token;

use super::replacement::host;
use crate::env_number;

const KEYSPACES: usize = 4;
const TABLES_PER_ENTRY: usize = 100;
const ROWS_PER_NODE: usize = 5;
/// Simulated time allowed for each join or replacement.
const TIMEOUT: Duration = Duration::from_secs(600);

fn table_name(number: usize) -> String {
    format!("k{}.t{number}", number % KEYSPACES)
}

#[expect(clippy::print_stdout, reason = "shows the progress of a long run")]
fn report(cluster: &SimCluster, step: &str) {
    let state = cluster.node(0).metadata().state();
    let bytes = state.encode().len();
    println!(
        "{step}: {:.1?} simulated, epoch {}, {bytes} bytes of metadata",
        cluster.now(),
        state.epoch
    );
}

/// Waits until the first `count` nodes serve clients, and no topology operation is in progress.
fn await_stable(cluster: &SimCluster, count: usize) {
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
    while !(0..count).all(is_stable) {
        assert!(cluster.now() < deadline, "timed out waiting for {count} members");
        cluster.run_for(Duration::from_millis(100));
    }
}

fn start_cluster(nodes: usize) -> SimCluster {
    let cluster = SimCluster::new(1, nodes).configure(|_, config| {
        config.cluster.seeds.truncate(1);
        config.cluster.metadata.log_size = 4 << 10;
        config.cluster.metadata.chunk_size = 8 << 10;
        config.cluster.tokens.num_tokens = env_number("SIM_TOKENS").unwrap_or(16) as usize;
        config.repair.enabled = false;
    });
    let mut count = 0;
    while count < nodes {
        let next_count = (2 * count).clamp(1, nodes);
        for node in count..next_count {
            cluster.start(node);
        }
        count = next_count;
        await_stable(&cluster, count);
        report(&cluster, &format!("started {count} nodes"));
    }
    cluster.await_all_up();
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

fn local_rows(cluster: &SimCluster, node: usize, tables: &[String]) -> usize {
    let count =
        |table| cluster.count_rows(node, &format!("SELECT a FROM {table}"), Consistency::NodeLocal);
    tables.iter().map(count).sum()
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
    cluster.await_all_up();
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
    await_stable(&cluster, nodes);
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
