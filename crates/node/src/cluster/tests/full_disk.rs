//! A full disk on one of three nodes is invisible to clients, whichever node coordinates.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;

const QUORUM: Consistency = Consistency::Quorum;
const FULL: usize = 1;

fn setup(seed: u64) -> TestCluster {
    let cluster = TestCluster::three_nodes(seed);
    for cql in [
        "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}",
        "CREATE TABLE k.t (a int PRIMARY KEY, v text)",
        "CREATE TABLE k.n (a int PRIMARY KEY, v counter)",
    ] {
        run_at(&cluster.node(0), cql, Consistency::One).unwrap();
    }
    cluster.runtime.run_for(Duration::from_secs(5));
    cluster
}

impl TestCluster {
    /// Executes a statement that must succeed within a second.
    fn execute(&self, index: usize, cql: &str, consistency: Consistency) -> ResultBody {
        let start_time = self.clock.monotonic();
        let result = run_at(&self.node(index), cql, consistency);
        let elapsed = self.clock.monotonic() - start_time;
        let prefix = &cql[..cql.len().min(60)];
        let result = result
            .unwrap_or_else(|error| panic!("via node {index}: {prefix}: {error}, {elapsed:?}"));
        assert!(elapsed < Duration::from_secs(1), "via node {index}: {prefix}: {elapsed:?}");
        result
    }

    fn count(&self, index: usize, cql: &str, consistency: Consistency) -> usize {
        match self.execute(index, cql, consistency) {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }

    /// Writes large rows to fill commit log segments and memtables, rotating the coordinator.
    fn write_large(&self, rows: std::ops::Range<usize>) {
        let value = "f".repeat(4000);
        for row in rows {
            let cql = format!("INSERT INTO k.t (a, v) VALUES ({row}, '{value}')");
            self.execute(row % 3, &cql, QUORUM);
        }
    }
}

#[test]
fn full_disk_is_invisible_to_clients_and_node_catches_up() {
    let cluster = setup(31);
    cluster.write_large(0..30);
    cluster.machines[FULL].disk.set_full(true);
    cluster.write_large(30..300);
    let message = cluster.node(FULL).readiness().unwrap_err();
    assert!(message.contains("the disk is full"), "{message}");
    let before = cluster.count(FULL, "SELECT a FROM k.t", Consistency::One);
    assert!(before < 250, "{before} rows: the disk was not full");
    for index in 0..3 {
        for row in (index..300).step_by(7) {
            assert_eq!(
                cluster.count(index, &format!("SELECT v FROM k.t WHERE a = {row}"), QUORUM),
                1
            );
        }
        assert_eq!(cluster.count(index, "SELECT a FROM k.t", QUORUM), 300 + 2 * index);
        let batch = format!(
            "BEGIN BATCH INSERT INTO k.t (a) VALUES ({}); INSERT INTO k.t (a) VALUES ({}); APPLY BATCH",
            300 + 2 * index,
            301 + 2 * index
        );
        cluster.execute(index, &batch, QUORUM);
        cluster.execute(index, "UPDATE k.n SET v = v + 1 WHERE a = 1", QUORUM);
    }
    // Writes still succeed a minute later.
    cluster.runtime.run_for(Duration::from_secs(60));
    cluster.write_large(306..330);

    cluster.machines[FULL].disk.set_full(false);
    cluster.run_until("node accepts writes", |cluster| {
        cluster.node(FULL).engine().disk_full().is_none()
    });
    cluster.run_until("hints are delivered", |cluster| {
        cluster.count(FULL, "SELECT a FROM k.t", Consistency::One) == 330
    });
    let counter_query = "SELECT a FROM k.n WHERE a = 1 AND v = 3 ALLOW FILTERING";
    cluster.run_until("counter hints are delivered", |cluster| {
        cluster.count(FULL, counter_query, Consistency::One) == 1
    });
    cluster.write_large(330..360);
    assert_eq!(cluster.count(FULL, "SELECT a FROM k.t", Consistency::All), 360);
}

#[test]
fn schema_changes_apply_after_disk_space_is_freed() {
    let cluster = setup(32);
    cluster.write_large(0..30);
    cluster.machines[FULL].disk.set_full(true);
    cluster.write_large(30..100);
    run_at(&cluster.node(0), "CREATE TABLE k.later (a int PRIMARY KEY)", QUORUM).unwrap();
    run_at(&cluster.node(0), "TRUNCATE k.t", QUORUM).unwrap();
    for row in 0..20 {
        let index = [0, 2][row % 2];
        cluster.execute(index, &format!("INSERT INTO k.later (a) VALUES ({row})"), QUORUM);
        cluster.execute(index, &format!("INSERT INTO k.t (a) VALUES ({row})"), QUORUM);
    }
    // The node has not applied the truncation, so writes that it coordinated would be lost.
    assert_eq!(
        [0, 1, 2].map(|index| cluster.node(index).request_handler().is_serving()),
        [true, false, true]
    );
    cluster.runtime.run_for(Duration::from_secs(30));
    let version = |cluster: &TestCluster, index| cluster.node(index).metadata().state().epoch;
    assert!(version(&cluster, FULL) < version(&cluster, 0));

    cluster.machines[FULL].disk.set_full(false);
    cluster.run_until("node catches up", |cluster| version(cluster, FULL) == version(cluster, 0));
    for table in ["later", "t"] {
        let cql = format!("SELECT a FROM k.{table}");
        cluster.run_until(table, |cluster| cluster.count(FULL, &cql, Consistency::One) == 20);
    }
    assert!(
        cluster.node(FULL).engine().failure().is_none()
            && cluster.node(FULL).request_handler().is_serving()
    );
    run_at(&cluster.node(FULL), "CREATE TABLE k.last (a int PRIMARY KEY)", QUORUM).unwrap();
}
