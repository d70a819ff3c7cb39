//! `cluster.num_tokens`, and the ownership that `helenus status` reports.

use std::time::Duration;

use helenus_admin::{NodeStatus, Status};
use helenus_sim::SimCluster;

#[test]
fn status_shows_replicated_ownership_proportional_to_num_tokens() {
    let counts = [20, 16, 16, 16, 12];
    let cluster = SimCluster::new(1, counts.len())
        .configure(|node, config| config.cluster.tokens.num_tokens = counts[node])
        .start_all();
    cluster.create_keyspace("k", 3);
    let status = cluster.admin(0, Status { keyspace: Some("k".into()) }).unwrap();
    let nodes: Vec<NodeStatus> = serde_json::from_value(status).unwrap();
    assert_eq!(nodes.iter().map(|node| node.tokens).collect::<Vec<_>>(), counts);
    for node in &nodes {
        let fair_share = 300.0 * node.tokens as f64 / 80.0;
        assert!((node.owns.unwrap() / fair_share - 1.0).abs() < 0.1, "{nodes:#?}");
    }
}

#[test]
fn num_tokens_cannot_change_by_restart_or_replacement() {
    let mut cluster = SimCluster::new(2, 3).start_all();
    let host_id = cluster.node(2).identity().host_id;
    cluster.stop(2);
    cluster.machines[2].config.cluster.tokens.num_tokens = 8;
    cluster.start(2);
    let error = cluster.await_failure(2);
    assert!(error.contains("cannot change the number of tokens from 16 to 8"), "{error}");

    cluster.start_empty(2);
    cluster.run_for(Duration::from_secs(60));
    assert_eq!(cluster.node(0).metadata().state().members.all().count(), 3);

    cluster.machines[2].config.cluster.tokens.num_tokens = 16;
    cluster.start_empty(2);
    cluster.await_serving([2]);
    assert_ne!(cluster.node(2).identity().host_id, host_id);
}
