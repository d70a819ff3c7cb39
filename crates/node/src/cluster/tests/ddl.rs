//! Schema changes that affect every replica and must survive a restart.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;
use helenus_cluster::state::ClusterState;

fn run(cluster: &TestCluster, statement: &str) {
    run_at(&cluster.node(0), statement, Consistency::All).unwrap();
}

#[track_caller]
fn assert_row_count(cluster: &TestCluster, expected: usize) {
    for node in 0..3 {
        for consistency in [Consistency::One, Consistency::All] {
            let result = run_at(&cluster.node(node), "SELECT k FROM k.t", consistency).unwrap();
            let ResultBody::Rows(rows) = result else { panic!("{result:?}") };
            assert_eq!(rows.len(), expected, "node {node} at {consistency:?}");
        }
    }
}

#[test]
fn dropped_cells_stay_hidden_on_every_replica_after_a_restart() {
    let mut cluster = TestCluster::three_nodes(7);
    run(
        &cluster,
        "CREATE KEYSPACE k WITH replication = \
         {'class': 'SimpleStrategy', 'replication_factor': 3}",
    );
    run(&cluster, "CREATE TABLE k.t (k int PRIMARY KEY, v int)");
    run(&cluster, "UPDATE k.t SET v = 1 WHERE k = 1");
    run(&cluster, "UPDATE k.t USING TIMESTAMP 9000000000000000 SET v = 2 WHERE k = 2");
    for (statement, rows) in [("ALTER TABLE k.t DROP v", 0), ("ALTER TABLE k.t ADD v int", 1)] {
        run(&cluster, statement);
        assert_row_count(&cluster, rows);
        cluster.crash(2);
        cluster.runtime.run_for(Duration::from_secs(10));
        cluster.start_node(2, &[0, 1]);
        cluster.run_until("node 2 is up", |cluster| {
            cluster.has_started(2) && cluster.pairs_seen_down().is_empty()
        });
        assert_row_count(&cluster, rows);
    }
}

#[test]
fn system_keyspace_replication_is_persisted_without_a_range_movement() {
    let cluster = TestCluster::three_nodes(7);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 5}";
    for name in ["system_auth", "system_distributed", "system_traces"] {
        let before = cluster.node(0).metadata().state();
        run(&cluster, &format!("ALTER KEYSPACE {name} WITH replication = {replication}"));
        let state = cluster.node(1).metadata().state();
        assert_eq!(state.ring_epoch, before.ring_epoch);
        assert_ne!(state.schema.schema_version, before.schema.schema_version);
        let restored = ClusterState::decode(&state.encode(), state.epoch).unwrap();
        let keyspace = restored.schema.keyspace(name).unwrap();
        assert_eq!(keyspace.options.replication["replication_factor"], "5");
        assert_eq!(Some(keyspace), state.schema.keyspace(name));
    }
}
