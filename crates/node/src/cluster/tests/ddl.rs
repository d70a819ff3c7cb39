//! Schema changes that affect every replica and must survive a restart.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;
use helenus_cluster::state::ClusterState;

fn run(lab: &Lab, statement: &str) {
    run_at(&lab.node(0), statement, Consistency::All).unwrap();
}

#[track_caller]
fn assert_row_count(lab: &Lab, expected: usize) {
    for node in 0..3 {
        for level in [Consistency::One, Consistency::All] {
            let result = run_at(&lab.node(node), "SELECT k FROM k.t", level).unwrap();
            let ResultBody::Rows(rows) = result else { panic!("{result:?}") };
            assert_eq!(rows.len(), expected, "node {node} at {level:?}");
        }
    }
}

#[test]
fn dropped_cells_stay_hidden_on_every_replica_after_a_restart() {
    let mut lab = Lab::of_three(7);
    run(
        &lab,
        "CREATE KEYSPACE k WITH replication = \
         {'class': 'SimpleStrategy', 'replication_factor': 3}",
    );
    run(&lab, "CREATE TABLE k.t (k int PRIMARY KEY, v int)");
    run(&lab, "UPDATE k.t SET v = 1 WHERE k = 1");
    run(&lab, "UPDATE k.t USING TIMESTAMP 9000000000000000 SET v = 2 WHERE k = 2");
    for (statement, rows) in [("ALTER TABLE k.t DROP v", 0), ("ALTER TABLE k.t ADD v int", 1)] {
        run(&lab, statement);
        assert_row_count(&lab, rows);
        lab.crash(2);
        lab.runtime.run_for(Duration::from_secs(10));
        lab.begin(2, &[0, 1]);
        lab.run_until("node 2 is up", |lab| lab.has_started(2) && lab.unheard().is_empty());
        assert_row_count(&lab, rows);
    }
}

#[test]
fn system_keyspace_replication_is_persisted_without_a_range_movement() {
    let lab = Lab::of_three(7);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 5}";
    for name in ["system_auth", "system_distributed", "system_traces"] {
        let before = lab.node(0).metadata().state();
        run(&lab, &format!("ALTER KEYSPACE {name} WITH replication = {replication}"));
        let state = lab.node(1).metadata().state();
        assert_eq!(state.ring_version, before.ring_version);
        assert_ne!(state.schema.schema_version, before.schema.schema_version);
        let restored = ClusterState::decode(&state.encode(), state.version).unwrap();
        let keyspace = restored.schema.keyspace(name).unwrap();
        assert_eq!(keyspace.options.replication["replication_factor"], "5");
        assert_eq!(Some(keyspace), state.schema.keyspace(name));
    }
}
