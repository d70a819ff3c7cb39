//! Leaving, removal and eviction, and protection against resurrecting departed nodes.

use std::time::Duration;

use helenus_gossip::{Config, Error, Event, Generation, StateKey, Status};

use crate::cluster::{GENERATION, TestCluster, address, host, local, shadow_node};

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a cluster in which node 3 is dead and has been removed by node 0.
fn cluster_with_removal() -> TestCluster {
    let mut cluster = TestCluster::converged(5);
    assert_eq!(cluster.node(0).remove(host(3)), Err(Error::NodeIsUp { host: host(3) }));
    cluster.nodes[3] = None;
    cluster.rounds(30);
    cluster.node(0).remove(host(3)).unwrap();
    cluster
}

fn status(cluster: &mut TestCluster, subject: usize, observer: usize) -> Option<Status> {
    cluster.node(observer).view().get(host(subject)).and_then(|node| node.status)
}

#[test]
fn concurrent_removals_converge() {
    let mut cluster = cluster_with_removal();
    // A second operator removes the same node elsewhere.
    cluster.node(4).remove(host(3)).unwrap();
    cluster.rounds(10);
    for node in [0, 1, 2, 4] {
        assert_eq!(status(&mut cluster, 3, node), Some(Status::Removed));
        let removals = cluster.events.iter().filter(|e| **e == (node, Event::Removed(host(3))));
        assert_eq!(removals.count(), 1);
        assert_eq!(cluster.live_count(node), 4);
    }
    let unknown = host(77);
    assert_eq!(cluster.node(0).remove(unknown), Err(Error::UnknownNode { host: unknown }));
}

#[test]
fn stale_state_does_not_resurrect_removed_node() {
    let mut cluster = cluster_with_removal();
    // Node 4 is partitioned during the removal and keeps the old state.
    cluster.rounds_where(20, |from, to| from != 4 && to != 4);
    assert_eq!(status(&mut cluster, 3, 4), Some(Status::Normal));
    cluster.rounds(20);
    for node in [0, 1, 2, 4] {
        assert_eq!(status(&mut cluster, 3, node), Some(Status::Removed), "node {node}");
    }
}

#[test]
fn returning_removed_node_is_notified_and_stops() {
    let mut cluster = cluster_with_removal();
    cluster.rounds(10);
    cluster.restart(3, GENERATION + 1000);
    cluster.rounds(10);
    assert!(cluster.events.contains(&(3, Event::LocalNodeRemoved)));
    assert_eq!(status(&mut cluster, 3, 1), Some(Status::Removed));
    cluster.events.clear();
    cluster.now += HOUR;
    let now = cluster.now;
    cluster.node(3).tick(now);
    assert!(cluster.node(3).take_outputs().is_empty());
}

#[test]
fn evicted_node_is_quarantined() {
    let mut cluster = cluster_with_removal();
    cluster.rounds_where(20, |from, to| from != 4 && to != 4);
    // Three days pass. Node 4 is still partitioned and has the old state.
    cluster.now += 72 * HOUR;
    cluster.rounds_where(21, |from, to| from != 4 && to != 4);
    for node in [0, 1, 2] {
        assert!(cluster.node(node).digest(host(3)).is_none());
        assert_eq!(cluster.node(node).table_and_quarantine_sizes(), (4, 1));
        assert!(cluster.events.contains(&(node, Event::Evicted(host(3)))));
    }
    cluster.rounds(20);
    for node in [0, 1, 2] {
        assert!(
            cluster.node(node).digest(host(3)).is_none(),
            "node {node} accepted stale state from node 4"
        );
    }
    // After the quarantine expires the stale state is accepted, so the caller must quarantine it
    // again based on the metadata log.
    cluster.now += 73 * HOUR;
    cluster.rounds(20);
    assert_eq!(cluster.node(0).table_and_quarantine_sizes().1, 0);
    assert!(cluster.node(0).digest(host(3)).is_some());
    cluster.node(0).quarantine(host(3), Generation::REMOVED, HOUR);
    assert!(cluster.node(0).digest(host(3)).is_none());
    cluster.rounds(20);
    assert!(cluster.node(0).digest(host(3)).is_none());
}

#[test]
fn stalled_joiner_is_evicted_and_can_retry() {
    let mut cluster = TestCluster::converged(3);
    let join = |cluster: &mut TestCluster, generation| {
        let mut node =
            shadow_node(&cluster.config, local(3, generation), &[address(0)], cluster.now);
        node.announce(crate::cluster::CLUSTER, Generation(generation)).unwrap();
        cluster.nodes.truncate(3);
        cluster.nodes.push(Some(node));
        cluster.rounds(10);
    };
    join(&mut cluster, GENERATION);
    assert_eq!(status(&mut cluster, 3, 1), Some(Status::Joining));
    let stalled_joiner = cluster.nodes[3].take();
    cluster.rounds(4000);
    assert_eq!(cluster.node(1).table_and_quarantine_sizes(), (3, 1));
    cluster.nodes[3] = stalled_joiner;
    cluster.rounds(5);
    assert_eq!(
        cluster.node(1).table_and_quarantine_sizes(),
        (3, 1),
        "the evicted generation must be rejected"
    );
    assert!(cluster.node(1).digest(host(3)).is_none());
    join(&mut cluster, GENERATION + 5000);
    assert!(cluster.node(1).is_up(host(3)));
}

#[test]
fn left_node_is_evicted_after_retention() {
    let mut config = Config::new("test");
    config.tombstone_retention = Duration::from_secs(60);
    let mut cluster = TestCluster::new(3, config);
    cluster.rounds(20);
    for status in [Status::Leaving, Status::Left] {
        cluster.node(2).set_local_state(StateKey::STATUS, status.to_value()).unwrap();
    }
    cluster.rounds(10);
    cluster.nodes[2] = None;
    assert_eq!(status(&mut cluster, 2, 1), Some(Status::Left));
    cluster.rounds(150);
    assert_eq!(cluster.node(1).table_and_quarantine_sizes(), (2, 1));
}

#[test]
fn shutdown_marks_node_down_despite_stale_heartbeats() {
    let mut cluster = TestCluster::converged(4);
    let now = cluster.now;
    cluster.node(3).stop(now).unwrap();
    // Node 0 misses the shutdown message and keeps relaying old heartbeats.
    let shutdowns = cluster.node(3).take_outputs();
    assert_eq!(shutdowns.len(), 3);
    for (to, message) in shutdowns {
        let to = (0..3).find(|node| address(*node) == to).unwrap();
        if to != 0 {
            cluster.deliver(3, to, &message);
        }
    }
    cluster.nodes[3] = None;
    for node in [1, 2] {
        assert_eq!(cluster.live_count(node), 3, "node {node}");
        assert!(cluster.events.contains(&(node, Event::Down(host(3)))));
    }
    cluster.rounds(6);
    for node in 0..3 {
        assert_eq!(cluster.live_count(node), 3, "node {node}");
        assert!(!cluster.events.contains(&(node, Event::Up(host(3)))));
    }
    cluster.restart(3, GENERATION + 10);
    cluster.rounds(10);
    for node in 0..4 {
        assert_eq!(cluster.live_count(node), 4, "node {node}");
    }
}
