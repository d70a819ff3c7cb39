//! Tombstones wait for repair when a range has several replicas.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::Repair;
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::SimCluster;

use super::{compact, flush};

const ROWS: usize = 20;

fn setup(replicas: usize, options: &str) -> SimCluster {
    let cluster = SimCluster::new(71, 3).start_all();
    cluster.create_keyspace("k", replicas);
    cluster
        .ddl(&format!("CREATE TABLE k.t (a int PRIMARY KEY) WITH gc_grace_seconds = 1{options}"));
    for_each_row(&cluster, Consistency::All, |row| format!("INSERT INTO k.t (a) VALUES ({row})"));
    cluster.run_for(Duration::from_secs(10));
    cluster
}

fn for_each_row(cluster: &SimCluster, consistency: Consistency, cql: impl Fn(usize) -> String) {
    for row in 0..ROWS {
        cluster.execute(0, &cql(row), consistency).unwrap();
    }
}

/// Deletes all rows and waits until the grace period and the hints have expired.
fn delete_rows(cluster: &SimCluster) {
    for_each_row(cluster, Consistency::Quorum, |row| format!("DELETE FROM k.t WHERE a = {row}"));
    cluster.run_for(Duration::from_secs(10));
}

pub(super) fn tombstones_after_compaction(cluster: &SimCluster, node: usize) -> u64 {
    flush(cluster, node);
    compact(cluster, node);
    let node = cluster.node(node);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    node.engine().statistics().table_stats(table).unwrap().tombstones
}

/// Returns the rows that reappear after node 2 has missed their deletion.
fn resurrected_rows(cluster: &SimCluster) -> usize {
    cluster.crash(2);
    delete_rows(cluster);
    cluster.stop(1);
    cluster.start(1);
    cluster.await_serving([1]);
    for node in 0..2 {
        tombstones_after_compaction(cluster, node);
    }
    cluster.start(2);
    cluster.await_all_up();
    cluster.count_rows(0, "SELECT a FROM k.t", Consistency::All)
}

#[test]
fn missed_deletes_survive_the_grace_period_and_are_purged_after_repair() {
    let cluster = setup(3, "");
    assert_eq!(resurrected_rows(&cluster), 0);
    for _ in 0..2 {
        // The second repair covers the tombstones that read repair delivered during the first.
        cluster.run_for(Duration::from_secs(2));
        cluster.admin(0, Repair::default()).unwrap();
    }
    cluster.run_for(Duration::from_secs(2));
    assert_eq!([0, 1, 2].map(|node| tombstones_after_compaction(&cluster, node)), [0; 3]);
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", Consistency::All), 0);
}

#[test]
fn timeout_mode_purges_without_repair() {
    assert_eq!(resurrected_rows(&setup(3, " AND tombstone_gc = {'mode': 'timeout'}")), ROWS);
}

#[test]
fn disabled_mode_keeps_tombstones_and_immediate_mode_purges_them() {
    for replicas in [1, 3] {
        let cluster = setup(replicas, " AND tombstone_gc = {'mode': 'disabled'}");
        let tombstones =
            || (0..3).map(|node| tombstones_after_compaction(&cluster, node)).sum::<u64>();
        delete_rows(&cluster);
        cluster.admin(0, Repair::default()).unwrap();
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(tombstones(), (replicas * ROWS) as u64);
        cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 864000");
        cluster.ddl("ALTER TABLE k.t WITH tombstone_gc = {'mode': 'immediate'}");
        delete_rows(&cluster);
        assert_eq!(tombstones(), 0);
    }
}

#[test]
fn purging_before_repair_resurrects_rows() {
    assert_eq!(InjectedFault::PurgeBeforeRepair.scope(|| resurrected_rows(&setup(3, ""))), ROWS);
}

#[test]
fn single_replica_purges_by_timeout() {
    let cluster = setup(1, "");
    delete_rows(&cluster);
    assert_eq!([0, 1, 2].map(|node| tombstones_after_compaction(&cluster, node)), [0; 3]);
}

#[test]
fn hint_resurrects_nothing_on_a_node_that_missed_a_longer_grace_period() {
    let cluster = SimCluster::new(72, 4).configure(|_, config| config.repair.enabled = false);
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY) WITH gc_grace_seconds = 40");
    cluster.run_for(Duration::from_secs(10));
    // Node 3 keeps hints for node 2 while the rows are deleted and repaired.
    cluster.stop(2);
    for row in 0..ROWS {
        let insert = format!("INSERT INTO k.t (a) VALUES ({row})");
        cluster.execute(3, &insert, Consistency::Quorum).unwrap();
    }
    cluster.stop(3);
    cluster.restart(2);
    cluster.run_for(Duration::from_secs(3));
    delete_rows(&cluster);
    cluster.admin(2, Repair { force: true, ..Repair::default() }).unwrap();

    cluster.partition(&[2]);
    cluster.restart(3);
    cluster.run_for(Duration::from_secs(10));
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 3600");
    let before = tombstones_after_compaction(&cluster, 2);
    cluster.run_for(Duration::from_secs(25));
    assert!(tombstones_after_compaction(&cluster, 2) < before);

    cluster.heal();
    cluster.run_until("no hints remain", || {
        cluster.node(3).managed().hints().unwrap().backlog().is_empty()
    });
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", Consistency::NodeLocal), 0);
}
