//! Schema changes that affect every replica and must survive a restart.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_cluster::state::ClusterState;
use helenus_sim::SimCluster;

fn run(cluster: &SimCluster, statement: &str) {
    cluster.execute(0, statement, Consistency::All).unwrap();
}

#[track_caller]
fn assert_row_count(cluster: &SimCluster, expected: usize) {
    for node in 0..3 {
        for consistency in [Consistency::One, Consistency::All] {
            let rows = cluster.count_rows(node, "SELECT k FROM k.t", consistency);
            assert_eq!(rows, expected, "node {node} at {consistency:?}");
        }
    }
}

#[test]
fn dropped_cells_stay_hidden_on_every_replica_after_a_restart() {
    let cluster = SimCluster::new(7, 3).start_all();
    cluster.create_keyspace("k", 3);
    run(&cluster, "CREATE TABLE k.t (k int PRIMARY KEY, v int)");
    run(&cluster, "UPDATE k.t SET v = 1 WHERE k = 1");
    run(&cluster, "ALTER TABLE k.t WITH allow_future_timestamps = true");
    run(&cluster, "UPDATE k.t USING TIMESTAMP 9000000000000000 SET v = 2 WHERE k = 2");
    for (statement, rows) in [("ALTER TABLE k.t DROP v", 0), ("ALTER TABLE k.t ADD v int", 1)] {
        run(&cluster, statement);
        assert_row_count(&cluster, rows);
        cluster.crash(2);
        cluster.run_for(Duration::from_secs(10));
        cluster.start(2);
        cluster.await_all_up();
        assert_row_count(&cluster, rows);
    }
}

#[test]
fn system_keyspace_replication_is_persisted_without_a_range_movement() {
    let cluster = SimCluster::new(7, 3).start_all();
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
