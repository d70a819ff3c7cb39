//! Nodes that restart from an old copy of their data directory.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, NodeLocal, One, Quorum};
use helenus_admin::Scrub;
use helenus_cluster::health::Condition;
use helenus_node::config::DurabilityMode;
use helenus_platform::disk::Disk;
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::SimCluster;

const SELECT: &str = "SELECT a FROM k.t";

fn start(cluster: SimCluster, replication_factor: usize) -> SimCluster {
    let cluster = cluster.configure(|_, config| config.repair.enabled = false).start_all();
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    cluster
}

fn insert(cluster: &SimCluster, node: usize, rows: Range<usize>) {
    for row in rows {
        cluster.execute(node, &format!("INSERT INTO k.t (a) VALUES ({row})"), All).unwrap();
    }
}

fn is_stale(cluster: &SimCluster, node: usize) -> bool {
    cluster.node(node).managed().store.health.conditions().contains(Condition::StaleData)
}

#[track_caller]
fn await_recovery(cluster: &SimCluster, node: usize) {
    cluster.run_until("the node has recovered", || !is_stale(cluster, node));
}

/// Rolls node 2 back to just before `rows` writes, and returns how many of them it reads at once.
fn rows_after_rollback(cluster: &SimCluster, coordinator: usize, rows: usize) -> usize {
    let image = cluster.save_disk(2);
    insert(cluster, coordinator, 0..rows);
    cluster.restore_disk(2, &image);
    cluster.restart(2);
    cluster.count_rows(2, SELECT, One)
}

#[test]
fn rolled_back_node_repairs_before_it_serves_reads() {
    let cluster = start(SimCluster::new(160, 3), 3);
    for (coordinator, rows) in [(0, 1), (2, 100)] {
        assert_eq!(rows_after_rollback(&cluster, coordinator, rows), rows);
        await_recovery(&cluster, 2);
        assert_eq!(cluster.count_rows(2, SELECT, NodeLocal), rows);
    }
    cluster.restart(2);
    assert!(!cluster.node(2).engine().integrity().may_be_incomplete());
}

#[test]
fn skipped_rollback_check_is_detected() {
    let cluster = start(SimCluster::new(160, 3), 3);
    assert_eq!(InjectedFault::SkipRollbackCheck.scope(|| rows_after_rollback(&cluster, 0, 1)), 0);
}

#[test]
fn rollback_is_detected_late_by_restarted_peers_and_covers_later_schema_changes() {
    let cluster = start(SimCluster::new(161, 3), 3);
    insert(&cluster, 0, 0..5);
    let image = cluster.save_disk(2);
    cluster.ddl("TRUNCATE k.t");
    cluster.ddl("CREATE TABLE k.later (a int PRIMARY KEY)");
    cluster.execute(0, "INSERT INTO k.later (a) VALUES (1)", All).unwrap();
    insert(&cluster, 0, 5..7);
    cluster.run_for(Duration::from_secs(2));
    cluster.crash(0);
    cluster.crash(1);
    cluster.restore_disk(2, &image);
    cluster.restart(2);
    cluster.restart(2);
    cluster.restart(0);
    assert!(is_stale(&cluster, 2));

    // The node remembers without a peer.
    cluster.crash(0);
    cluster.restart(2);
    let error = cluster.execute(2, SELECT, One).unwrap_err();
    assert!(error.message.contains("old copy"), "{error:?}");

    cluster.start(0);
    cluster.start(1);
    await_recovery(&cluster, 2);
    assert_eq!(cluster.count_rows(2, SELECT, NodeLocal), 2);
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.later", NodeLocal), 1);
}

/// Only nodes 0 and 2 stored a row and a metadata entry, so nodes 1 and 2 must form no quorum.
#[test]
fn rolled_back_node_forms_no_quorum_with_a_lagging_one() {
    let cluster = start(SimCluster::new(162, 3), 3);
    let image = cluster.save_disk(2);
    insert(&cluster, 1, 0..1);
    cluster.stop(1);
    cluster.ddl("CREATE TABLE k.later (a int PRIMARY KEY)");
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1) IF NOT EXISTS", Quorum).unwrap();
    cluster.crash(0);
    cluster.restore_disk(2, &image);
    cluster.start(1);
    cluster.restart(2);
    cluster.await_serving([1]);
    assert_eq!(cluster.node(1).metadata().raft_status().leader, None);
    cluster.execute(1, SELECT, Quorum).unwrap_err();
    let node = cluster.node(2);
    let state = node.metadata().state();
    let keyspace = state.schema.keyspace("k").unwrap().id;
    assert!(node.services().paxos.store.bounds(&state, keyspace).is_incomplete());

    cluster.start(0);
    await_recovery(&cluster, 2);
    assert_eq!(cluster.count_rows(2, SELECT, NodeLocal), 2);
    assert!(node.metadata().schema().table("k", "later").is_some());
}

#[test]
fn power_loss_is_not_a_rollback() {
    for mode in [DurabilityMode::Group, DurabilityMode::Batch, DurabilityMode::Periodic] {
        let cluster = SimCluster::new(163, 2).configure(|_, config| config.commit_log.sync = mode);
        let cluster = start(cluster, 2);
        for crashed in [1..2, 0..2] {
            insert(&cluster, 0, 0..10);
            for node in crashed {
                cluster.crash(node);
                cluster.start(node);
            }
            cluster.await_all_up();
            assert!(
                cluster.nodes().all(|node| !cluster
                    .node(node)
                    .engine()
                    .integrity()
                    .may_be_incomplete())
            );
        }
    }
}

#[test]
fn cluster_recovers_from_images_of_different_times() {
    let cluster = start(SimCluster::new(164, 3), 3);
    let mut images = Vec::new();
    for node in cluster.nodes() {
        insert(&cluster, node, node..node + 1);
        cluster.run_for(Duration::from_secs(2));
        images.push(cluster.save_disk(node));
    }
    for (node, image) in images.iter().enumerate() {
        cluster.restore_disk(node, image);
        cluster.start(node);
    }
    cluster.await_all_up();
    for node in cluster.nodes() {
        await_recovery(&cluster, node);
        assert_eq!(cluster.count_rows(node, SELECT, NodeLocal), 3);
    }
}

#[test]
fn only_replica_serves_once_the_operator_accepts_the_loss() {
    let cluster = start(SimCluster::new(165, 2), 1);
    insert(&cluster, 0, 0..10);
    let image = cluster.save_disk(1);
    insert(&cluster, 0, 0..10);
    cluster.restore_disk(1, &image);
    cluster.restart(1);
    cluster.await_log(1, "helenus scrub");
    cluster.execute(0, SELECT, One).unwrap_err();
    cluster.admin(1, Scrub::default()).unwrap();
    await_recovery(&cluster, 1);
    assert_eq!(cluster.count_rows(0, SELECT, One), 10);
}

fn copy(from: &dyn Disk, to: &dyn Disk, dir: &Path) {
    to.create_dir_all(dir).unwrap();
    for entry in from.list(dir).unwrap() {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            copy(from, to, &path);
            continue;
        }
        let mut bytes = vec![0; entry.len as usize];
        from.open(&path).unwrap().read_exact_at(0, &mut bytes).unwrap();
        to.create(&path).unwrap().write_all_at(0, &bytes).unwrap();
    }
}

#[test]
fn partly_restored_directory_is_rejected() {
    let mut cluster = start(SimCluster::new(166, 2), 2);
    let old = cluster.disk(1).deep_copy(1);
    insert(&cluster, 0, 0..10);
    cluster.stop(1);
    let engine = Path::new("/data/engine");
    cluster.disk(1).heal();
    cluster.disk(1).remove_dir_all(engine).unwrap();
    copy(&old, cluster.disk(1), engine);
    for _ in 0..2 {
        cluster.start(1);
        let reason = cluster.await_failure(1);
        assert!(reason.contains("older than the rest"), "{reason}");
    }
    cluster.machines[1].config.repair.allow_stale_directory = true;
    cluster.start(1);
    cluster.await_all_up();
    assert_eq!(cluster.count_rows(1, SELECT, All), 10);
}

/// Grows a cluster whose only voter is node 0, and restores that node's disk from before.
fn check_sole_voter_is_refused(mut cluster: SimCluster) {
    let image = cluster.save_disk(0);
    cluster.heal();
    let peers = [cluster.add_machine(0), cluster.add_machine(0)];
    for peer in peers {
        cluster.start_with_seeds(peer, &[0]);
        cluster.await_serving([peer]);
    }
    cluster.run_for(Duration::from_secs(10));
    // Without other seeds, the node may learn of its peers only once it runs.
    for seeds in [&peers[..], &[0]] {
        cluster.restore_disk(0, &image);
        for _ in 0..2 {
            cluster.start_with_seeds(0, seeds);
            let reason = cluster.await_failure(0);
            assert!(reason.contains("would split it in two"), "{reason}");
            // The next start needs no peer to tell it.
            cluster.partition(&[0]);
        }
        cluster.heal();
    }
    cluster.wipe(0);
    cluster.start_with_seeds(0, &peers);
    cluster.await_serving([0]);
}

#[test]
fn image_of_a_node_without_peers_does_not_split_the_cluster() {
    check_sole_voter_is_refused(start(SimCluster::new(167, 1), 3));
}

#[test]
fn image_from_the_first_join_does_not_split_the_cluster() {
    let mut cluster = start(SimCluster::new(168, 1), 3);
    for row in 0..10 {
        cluster.execute(0, &format!("INSERT INTO k.t (a) VALUES ({row})"), One).unwrap();
    }
    let learner = cluster.add_machine(0);
    cluster.machines[learner].config.cluster.stream.throughput = 256;
    cluster.start_with_seeds(learner, &[0]);
    cluster.await_log(learner, "streaming pending ranges");
    check_sole_voter_is_refused(cluster);
}

#[test]
fn interrupted_start_neither_hides_nor_feigns_a_rollback() {
    let cluster = start(SimCluster::new(169, 3), 3);
    for syncs in 1..16 {
        for is_rolled_back in [false, true] {
            insert(&cluster, 0, 0..1);
            let image = cluster.save_disk(2);
            insert(&cluster, 0, 0..3);
            cluster.crash(2);
            if is_rolled_back {
                cluster.restore_disk(2, &image);
            }
            cluster.partition(&[2]);
            cluster.start(2);
            cluster.disk(2).crash_at_sync(cluster.disk(2).syncs() + syncs);
            cluster.run_for(Duration::from_secs(3));
            cluster.crash(2);
            cluster.heal();
            cluster.restart(2);
            cluster.await_all_up();
            assert_eq!(
                cluster.node(2).engine().integrity().may_be_incomplete(),
                is_rolled_back,
                "{syncs}"
            );
            await_recovery(&cluster, 2);
        }
    }
}

#[test]
fn rolled_back_nodes_do_not_vouch_for_each_other() {
    let mut cluster = start(SimCluster::new(170, 2), 3);
    cluster.run_for(Duration::from_secs(10));
    let images = [0, 1].map(|node| cluster.save_disk(node));
    for _ in 0..3 {
        let node = cluster.add_machine(0);
        cluster.start_with_seeds(node, &[0]);
        cluster.await_serving([node]);
    }
    cluster.run_for(Duration::from_secs(10));
    cluster.stop(2);
    cluster.ddl("CREATE TABLE k.later (a int PRIMARY KEY)");
    for node in cluster.nodes() {
        cluster.crash(node);
    }
    cluster.restart(2);
    for node in [0, 1] {
        cluster.restore_disk(node, &images[node]);
        cluster.start_with_seeds(node, &[0, 1, 2]);
    }
    cluster.run_for(Duration::from_secs(20));
    cluster.start(3);
    cluster.start(4);
    cluster.await_serving(cluster.nodes());
    for node in [0, 1] {
        await_recovery(&cluster, node);
        assert!(cluster.node(node).metadata().schema().table("k", "later").is_some());
    }
}
