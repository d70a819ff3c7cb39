//! A full disk on one of three nodes is invisible to clients, whichever node coordinates.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::Ready;
use helenus_sim::SimCluster;

const QUORUM: Consistency = Consistency::Quorum;
const FULL_DISK_NODE: usize = 1;

fn setup(seed: u64) -> SimCluster {
    let cluster = SimCluster::new(seed, 3).start_all();
    for cql in [
        "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}",
        "CREATE TABLE k.t (a int PRIMARY KEY, v text)",
        "CREATE TABLE k.n (a int PRIMARY KEY, v counter)",
    ] {
        cluster.ddl(cql);
    }
    cluster.run_for(Duration::from_secs(5));
    cluster
}

/// Executes a statement that must succeed within a second, and returns the number of rows.
fn execute_fast(cluster: &SimCluster, index: usize, cql: &str, consistency: Consistency) -> usize {
    let (rows, elapsed) = cluster.timed(|| cluster.count_rows(index, cql, consistency));
    assert!(elapsed < Duration::from_secs(1), "via node {index}: {cql:.60}: {elapsed:?}");
    rows
}

/// Writes large rows to fill commit log segments and memtables, rotating the coordinator.
fn write_large(cluster: &SimCluster, rows: std::ops::Range<usize>) {
    let value = "f".repeat(4000);
    for row in rows {
        let cql = format!("INSERT INTO k.t (a, v) VALUES ({row}, '{value}')");
        execute_fast(cluster, row % 3, &cql, QUORUM);
    }
}

#[test]
fn full_disk_is_invisible_to_clients_and_node_catches_up() {
    let cluster = setup(31);
    write_large(&cluster, 0..30);
    cluster.disk(FULL_DISK_NODE).set_full(true);
    write_large(&cluster, 30..300);
    let message = cluster.admin(FULL_DISK_NODE, Ready).unwrap_err();
    assert!(message.contains("the disk is full"), "{message}");
    let local_rows = execute_fast(&cluster, FULL_DISK_NODE, "SELECT a FROM k.t", Consistency::One);
    assert!(local_rows < 250, "{local_rows} rows: the disk was not full");
    for index in 0..3 {
        for row in (index..300).step_by(7) {
            assert_eq!(
                execute_fast(
                    &cluster,
                    index,
                    &format!("SELECT v FROM k.t WHERE a = {row}"),
                    QUORUM
                ),
                1
            );
        }
        assert_eq!(execute_fast(&cluster, index, "SELECT a FROM k.t", QUORUM), 300 + 2 * index);
        let batch = format!(
            "BEGIN BATCH INSERT INTO k.t (a) VALUES ({}); INSERT INTO k.t (a) VALUES ({}); APPLY BATCH",
            300 + 2 * index,
            301 + 2 * index
        );
        execute_fast(&cluster, index, &batch, QUORUM);
        execute_fast(&cluster, index, "UPDATE k.n SET v = v + 1 WHERE a = 1", QUORUM);
    }
    // Writes still succeed a minute later.
    cluster.run_for(Duration::from_secs(60));
    write_large(&cluster, 306..330);

    cluster.disk(FULL_DISK_NODE).set_full(false);
    cluster.run_until("node accepts writes", || {
        cluster.node(FULL_DISK_NODE).engine().disk_full().is_none()
    });
    cluster.run_until("hints are delivered", || {
        execute_fast(&cluster, FULL_DISK_NODE, "SELECT a FROM k.t", Consistency::One) == 330
    });
    let counter_query = "SELECT a FROM k.n WHERE a = 1 AND v = 3 ALLOW FILTERING";
    cluster.run_until("counter hints are delivered", || {
        execute_fast(&cluster, FULL_DISK_NODE, counter_query, Consistency::One) == 1
    });
    write_large(&cluster, 330..360);
    assert_eq!(execute_fast(&cluster, FULL_DISK_NODE, "SELECT a FROM k.t", Consistency::All), 360);
}

#[test]
fn schema_changes_apply_after_disk_space_is_freed() {
    let cluster = setup(32);
    write_large(&cluster, 0..30);
    cluster.disk(FULL_DISK_NODE).set_full(true);
    write_large(&cluster, 30..100);
    cluster.execute(0, "CREATE TABLE k.later (a int PRIMARY KEY)", QUORUM).unwrap();
    super::commit_truncation(&cluster, 0);
    for row in 0..20 {
        let index = [0, 2][row % 2];
        execute_fast(&cluster, index, &format!("INSERT INTO k.later (a) VALUES ({row})"), QUORUM);
        execute_fast(&cluster, index, &format!("INSERT INTO k.t (a) VALUES ({row})"), QUORUM);
    }
    // The node has not applied the truncation, so any writes that it coordinated would be lost.
    let accepts_statements =
        |node| cluster.execute(node, "SELECT key FROM system.local", Consistency::One).is_ok();
    assert_eq!([0, 1, 2].map(accepts_statements), [true, false, true]);
    cluster.run_for(Duration::from_secs(30));
    let epoch = |cluster: &SimCluster, index| cluster.node(index).metadata().state().epoch;
    assert!(epoch(&cluster, FULL_DISK_NODE) < epoch(&cluster, 0));

    cluster.disk(FULL_DISK_NODE).set_full(false);
    cluster.run_until("node catches up", || epoch(&cluster, FULL_DISK_NODE) == epoch(&cluster, 0));
    for table in ["later", "t"] {
        let cql = format!("SELECT a FROM k.{table}");
        cluster.run_until(table, || {
            execute_fast(&cluster, FULL_DISK_NODE, &cql, Consistency::One) == 20
        });
    }
    assert!(
        cluster.node(FULL_DISK_NODE).engine().failure().is_none()
            && accepts_statements(FULL_DISK_NODE)
    );
    cluster.execute(FULL_DISK_NODE, "CREATE TABLE k.last (a int PRIMARY KEY)", QUORUM).unwrap();
}
