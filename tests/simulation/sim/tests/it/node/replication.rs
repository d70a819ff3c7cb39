//! Replication tests: cross-data-center forwarding, hinted handoff, truncation and replica
//! selection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cql_lite::types::serialization::{list_elements, map_entries};
use cql_lite::wire::{Consistency, ErrorKind, QueryOptions};
use helenus_admin::{
    Decommission, DisableHandoff, EnableHandoff, GetMaxHintWindow, ListPendingHints,
    SetMaxHintWindow,
};
use helenus_cluster::raft::Role;
use helenus_coordinator::hints::NewHint;
use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::murmur3;
use helenus_platform::net::Latency;
use helenus_platform::runtime::Runtime;
use helenus_replica::batchlog;
use helenus_sim::SimCluster;

use super::{decommission, insert_mutation, messages_sent, two_dc_cluster};

pub(super) fn write(cluster: &SimCluster, rows: std::ops::Range<u32>, consistency: Consistency) {
    for row in rows {
        let start_time = cluster.now();
        let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
        cluster.execute(0, &cql, consistency).unwrap();
        let elapsed = cluster.now() - start_time;
        assert!(elapsed < Duration::from_secs(1), "row {row}: {elapsed:?}");
    }
}

/// Counts the rows visible on a node at consistency level ONE.
pub(super) fn rows_on(cluster: &SimCluster, index: usize) -> usize {
    cluster.count_rows(index, "SELECT a FROM k.t", Consistency::One)
}

/// Submits a hint for the insertion of `row` to node 0, and returns whether it is retained.
pub(super) fn store_hint(cluster: &SimCluster, target: HostId, row: i32) -> bool {
    store_hint_of_epoch(cluster, target, row, cluster.node(0).metadata().epoch())
}

pub(super) fn store_hint_of_epoch(
    cluster: &SimCluster,
    target: HostId,
    row: i32,
    write_epoch: u64,
) -> bool {
    let (node, created_micros) = (cluster.node(0), cluster.clock.wall_micros());
    let mutation = insert_mutation(&node, row);
    node.managed()
        .hints()
        .unwrap()
        .accept(target, &NewHint { mutation: &mutation, created_micros, write_epoch })
}

pub(super) fn has_hints(cluster: &SimCluster, node: usize) -> bool {
    !cluster.admin(node, ListPendingHints).unwrap().as_array().unwrap().is_empty()
}

#[test]
fn cross_dc_write_is_sent_once_and_reaches_all_replicas() {
    let cluster = two_dc_cluster(21, 1, [1, 3]);
    let before = messages_sent(&cluster);
    write(&cluster, 0..40, Consistency::All);
    assert_eq!(messages_sent(&cluster) - before, 40);
    assert_eq!([0, 1, 2, 3].map(|index| rows_on(&cluster, index)), [40; 4]);
}

#[test]
fn cross_dc_writes_survive_forwarder_failures() {
    let cluster = two_dc_cluster(22, 1, [1, 3]);
    write(&cluster, 0..10, Consistency::EachQuorum);
    // The forwarder is unresponsive but not yet convicted: the other replicas are contacted
    // directly in time.
    cluster.partition(&[1]);
    write(&cluster, 10..30, Consistency::EachQuorum);
    cluster.heal();
    // The forwarder receives writes but cannot reach the other replicas.
    for other in [2, 3] {
        cluster.partition_one_way(1, other);
    }
    write(&cluster, 30..50, Consistency::EachQuorum);
    cluster.heal();
    // The forwarder crashes with writes in flight.
    let (network, ip) = (cluster.network.clone(), cluster.ip(1));
    let sleep = cluster.runtime.sleep(Duration::from_millis(7));
    let crash = async move {
        sleep.await;
        network.kill(ip);
    };
    cluster.spawn(crash);
    write(&cluster, 50..80, Consistency::EachQuorum);
    assert_eq!([0, 2, 3].map(|index| rows_on(&cluster, index)), [80; 3]);
}

#[test]
fn replica_that_misses_forwarded_write_is_hinted() {
    let cluster = two_dc_cluster(23, 1, [1, 3]);
    cluster.partition(&[3]);
    write(&cluster, 0..20, Consistency::Quorum);
    assert_eq!(rows_on(&cluster, 2), 20);
    cluster.heal();
    cluster.run_until("hints are delivered", || rows_on(&cluster, 3) == 20);
}

#[test]
fn decommission_transfers_hints() {
    let mut cluster = two_dc_cluster(24, 3, [2, 1]);
    cluster.crash(3);
    write(&cluster, 0..30, Consistency::LocalQuorum);
    let nodes_with_hints = || [0, 1, 2].map(|node| has_hints(&cluster, node));
    assert_eq!(nodes_with_hints(), [true, false, false]);
    decommission(&cluster, 0, false).unwrap();
    let [first, second, third] = nodes_with_hints();
    assert!(!first && (second || third));
    cluster.crash(0);
    cluster.start_with_seeds(3, &[1, 2]);
    cluster.await_serving([3]);
    cluster.run_until("hints are delivered", || rows_on(&cluster, 3) == 30);
}

#[test]
fn decommission_keeps_hints_that_no_peer_accepts() {
    let cluster = two_dc_cluster(24, 3, [2, 1]);
    cluster.crash(3);
    write(&cluster, 0..5, Consistency::LocalQuorum);
    for node in [1, 2] {
        cluster.admin(node, DisableHandoff).unwrap();
    }
    cluster.admin_detached(0, Decommission { force: false }).unwrap();
    cluster.await_log(0, "no peer accepts this node's hints");
    cluster.admin(1, EnableHandoff).unwrap();
    decommission(&cluster, 0, false).unwrap();
    assert!(has_hints(&cluster, 1));
}

/// The three-hour hint window is not reset when the coordinator restarts.
#[test]
fn hint_window_survives_restart() {
    let mut cluster = two_dc_cluster(32, 3, [2, 1]);
    let remote_host = cluster.node(3).identity().host_id;
    cluster.crash(3);
    cluster.run_for(Duration::from_secs(20));
    assert!(store_hint(&cluster, remote_host, 1));
    // Skip past the window, then run long enough for the downtime to be persisted.
    cluster.clock.advance(Duration::from_secs(4 * 3600));
    cluster.run_for(Duration::from_secs(70));
    cluster.crash(0);
    // The coordinator's own downtime does not count.
    cluster.start_with_seeds(0, &[1, 2]);
    cluster.await_serving([0]);
    assert!(!store_hint(&cluster, remote_host, 2));
    cluster.start_with_seeds(3, &[1, 2]);
    cluster.run_until("hints are delivered", || cluster.is_serving(3) && rows_on(&cluster, 3) == 1);
    assert!(store_hint(&cluster, remote_host, 3));
}

#[test]
fn hints_share_the_free_disk_space_among_dead_targets() {
    let cluster = two_dc_cluster(28, 4, [4, 0]);
    let targets = [2, 3].map(|node| cluster.node(node).identity().host_id);
    cluster.crash(2);
    cluster.crash(3);
    let (node, created_micros) = (cluster.node(0), cluster.clock.wall_micros());
    let hints = node.managed().hints().unwrap();
    let mutation = vec![0; 1 << 20];
    let hint = NewHint { mutation: &mutation, created_micros, write_epoch: 0 };
    // Returns the MiB that `target` can store, on a disk that had 128 MiB free without hints.
    let fill = |target: HostId| {
        for mebibytes in 0..128 {
            let stored_bytes: u64 = hints.backlog().values().map(|backlog| backlog.bytes).sum();
            cluster.disk(0).set_free_bytes((128 << 20) - stored_bytes);
            cluster.run_for(Duration::from_secs(3));
            if !hints.accept(target, &hint) {
                assert!(hints.take_lost_targets().contains(&target));
                return mebibytes;
            }
        }
        panic!("hints have filled the disk");
    };
    let [first, second] = targets.map(fill);
    assert!((12..=32).contains(&first), "{first}");
    assert!((first / 2 - 1..=first / 2 + 1).contains(&second), "{first}, {second}");
    cluster.disk(0).set_free_bytes(1 << 40);
    cluster.run_for(Duration::from_secs(3));
    assert!(hints.accept(targets[0], &hint));
}

#[test]
fn hint_batches_grow_until_they_saturate_a_distant_link() {
    let cluster = two_dc_cluster(29, 4, [4, 0]);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY, v text)");
    cluster.crash(3);
    cluster.run_for(Duration::from_secs(10));
    for row in 0..250 {
        let cql = format!("INSERT INTO k.u (a, v) VALUES ({row}, '{row:032000}')");
        cluster.execute(0, &cql, Consistency::One).unwrap();
    }
    let delay = Duration::from_millis(40);
    let latency = helenus_platform::net::Latency { min: delay, max: delay, ..Default::default() };
    cluster.set_latency(0, 3, latency);
    cluster.run_for(Duration::from_secs(10));
    let node = cluster.node(0);
    let hints = node.managed().hints().unwrap();
    cluster.start(3);
    let mut in_flight_max = 0;
    cluster.run_until("hints are delivered", || {
        in_flight_max = in_flight_max.max(hints.in_flight());
        hints.stats().delivered.load(Ordering::Relaxed) >= 250
    });
    // The first batch has 5 hints. The link is saturated long before a batch has the maximum of 66.
    assert!((9..=40).contains(&in_flight_max), "{in_flight_max}");
}

#[test]
fn hint_window_can_be_changed() {
    let cluster = two_dc_cluster(33, 3, [2, 1]);
    let remote_host = cluster.node(3).identity().host_id;
    assert_eq!(cluster.admin(0, GetMaxHintWindow).unwrap(), 3 * 3600 * 1000);
    cluster.crash(3);
    cluster.run_for(Duration::from_secs(60));
    for (millis, is_stored) in [(10_000, false), (120_000, true), (0, false)] {
        cluster.admin(0, SetMaxHintWindow { millis }).unwrap();
        assert_eq!(store_hint(&cluster, remote_host, 1), is_stored, "{millis} ms");
    }
}

/// An in-flight write may still produce a hint, which must also be transferred.
#[test]
fn decommission_rejects_new_writes_and_drains_in_flight_ones() {
    let cluster = two_dc_cluster(30, 3, [2, 1]);
    let node = cluster.node(0);
    let earlier_write = node.services().coordinator.begin_write();
    let request = cluster.admin_request(0, Decommission { force: false }.into());
    cluster.spawn(async move { request.await.unwrap() });
    let rejection = |cluster: &SimCluster| {
        let result = cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::One);
        result.err().filter(|error| error.kind == ErrorKind::Bootstrapping)
    };
    cluster.run_until("node rejects writes", || rejection(&cluster).is_some());
    let message = rejection(&cluster).unwrap().message;
    assert!(message.contains("leaving the cluster"), "{message}");

    // An earlier write may take this long to time out and then store a hint.
    cluster.run_for(node.config().timeouts.counter_write);
    assert!(!node.metadata().has_left(), "decommission must wait for in-flight writes");
    store_hint(&cluster, cluster.node(3).identity().host_id, 2);
    assert!(has_hints(&cluster, 0));
    drop(earlier_write);
    cluster.run_until("node has left", || node.metadata().has_left());
    assert!(!has_hints(&cluster, 0));
    assert_eq!(rows_on(&cluster, 3), 2);
}

/// A hint stored during decommission may miss the hint transfer.
#[test]
fn hint_stored_during_decommission_is_not_counted() {
    let cluster = SimCluster::new(31, 3).start_all();
    let node = cluster.node(0);
    let hints = node.managed().hints().unwrap();
    let decommission_during_write = || {
        decommission(&cluster, 0, false).unwrap();
        true
    };
    let target = cluster.node(1).identity().host_id;
    assert!(hints.accept_with(target, || true));
    assert!(!hints.accept_with(target, decommission_during_write));
}

#[test]
fn quorum_reads_prefer_fast_replicas() {
    let cluster = two_dc_cluster(25, 4, [4, 0]);
    write(&cluster, 0..20, Consistency::All);
    let read = |row: u32| {
        let start_time = cluster.now();
        let cql = format!("SELECT a FROM k.t WHERE a = {}", row % 20);
        cluster.execute(0, &cql, Consistency::Quorum).unwrap();
        cluster.now() - start_time
    };
    let (min, max) = (Duration::from_millis(40), Duration::from_millis(50));
    let slow_latency = Latency { min, max, ..Latency::default() };
    for slow_node in 1..4 {
        cluster.set_latency(0, slow_node, slow_latency);
        for row in 0..30 {
            read(row);
        }
        let longest = (0..40).map(read).max().unwrap();
        assert!(longest < min, "{longest:?} with a slow link to node {slow_node}");
        cluster.set_latency(0, slow_node, Latency::default());
    }
}

/// Writes twenty rows to three nodes, then truncates the table while one node is partitioned from
/// the metadata leader. Returns the cluster, the lagging node and the other follower.
fn cluster_with_missed_truncation(seed: u64) -> (SimCluster, usize, usize) {
    let cluster = SimCluster::new(seed, 3).start_all();
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    write(&cluster, 0..20, Consistency::All);
    let leader = (0..3)
        .find(|index| cluster.node(*index).metadata().raft_status().role == Role::Leader)
        .unwrap();
    let (lagging, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let _no_relay = super::sick_member::drop_metadata_requests(&cluster, lagging);
    // The lagging node misses the truncation but can still reach the other follower.
    cluster.partition_one_way(leader, lagging);
    super::commit_truncation(&cluster, leader);
    (cluster, lagging, follower)
}

/// The coordinator still has the rows, and learns from replica responses that its metadata is
/// stale.
#[test]
fn quorum_read_waits_for_missed_truncation() {
    let (cluster, lagging, _) = cluster_with_missed_truncation(28);
    let (network, sleep) =
        (cluster.network.clone(), cluster.runtime.sleep(Duration::from_millis(500)));
    let heal = async move {
        sleep.await;
        network.heal_all();
    };
    cluster.spawn(heal);
    let result = cluster.execute(lagging, "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    assert_eq!(result.len(), 0);
}

/// Writes acknowledged by a lagging coordinator must survive once it applies the truncation.
#[test]
fn writes_via_lagging_coordinator_survive_truncation() {
    let (cluster, lagging, follower) = cluster_with_missed_truncation(26);
    let write = |row: u32| {
        let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
        cluster.execute(lagging, &cql, Consistency::Quorum).is_ok()
    };
    let written = (100..110).filter(|row| write(*row)).count();
    cluster.heal();
    cluster.run_for(Duration::from_secs(20));
    let written = written + (110..120).filter(|row| write(*row)).count();
    assert!(written >= 10);
    let result = cluster.execute(follower, "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    assert!(result.len() >= written && result.len() <= 20, "{} of {written}", result.len());
}

/// Dropping one table must not discard a mutation's updates to another.
#[test]
fn hint_survives_drop_of_one_of_its_tables() {
    let cluster = two_dc_cluster(27, 4, [4, 0]);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY)");
    cluster.crash(3);
    cluster.run_for(Duration::from_secs(10));
    for row in 0..10 {
        let insert = |table| format!("INSERT INTO k.{table} (a) VALUES ({row})");
        let cql = format!("BEGIN UNLOGGED BATCH {}; {}; APPLY BATCH", insert("t"), insert("u"));
        cluster.execute(0, &cql, Consistency::Quorum).unwrap();
    }
    cluster.ddl("DROP TABLE k.u");
    cluster.start(3);
    cluster.await_serving([3]);
    cluster.run_until("hints are delivered", || rows_on(&cluster, 3) == 10);
}

/// A replica that applied a DROP first still applies the mutation's updates to other tables.
#[test]
fn mutation_applies_despite_one_dropped_table() {
    let cluster = two_dc_cluster(28, 4, [4, 0]);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY)");
    let dropped_table = cluster.node(0).metadata().schema().table("k", "u").unwrap().id;
    cluster.node(3).engine().drop_table(dropped_table).unwrap();
    let cql = "BEGIN UNLOGGED BATCH INSERT INTO k.t (a) VALUES (1); \
                INSERT INTO k.u (a) VALUES (1); APPLY BATCH";
    cluster.execute(0, cql, Consistency::All).unwrap();
    assert_eq!(rows_on(&cluster, 3), 1);
}

#[test]
fn single_node_data_center_uses_local_batchlog() {
    let cluster = two_dc_cluster(29, 1, [1, 3]);
    let cql =
        "BEGIN BATCH INSERT INTO k.t (a) VALUES (1); INSERT INTO k.t (a) VALUES (2); APPLY BATCH";
    cluster.execute(0, cql, Consistency::LocalOne).unwrap();
    assert_eq!(rows_on(&cluster, 0), 2);
}

#[test]
fn batches_that_cannot_be_replayed_do_not_block_the_others() {
    let cluster = SimCluster::new(29, 2).start_all();
    cluster.create_keyspace("k", 2);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    let node = cluster.node(0);
    let mutation = insert_mutation(&node, 1);
    let mut ids: Vec<_> = (0..300_u128).map(u128::to_be_bytes).collect();
    ids.sort_by_key(|id| murmur3::token(id));
    for id in &ids {
        // All but the last in the batchlog wait for metadata that never arrives.
        let epoch = if Some(id) == ids.last() { node.metadata().epoch() } else { u64::MAX };
        let entry = batchlog::encode(cluster.clock.wall_micros(), epoch, &[&mutation]);
        batchlog::store(&node.services().replica, &[id, entry.as_slice()].concat()).unwrap();
    }
    cluster.run_until("the last batch is replayed", || rows_on(&cluster, 1) == 1);
}

#[test]
fn batch_of_too_many_partitions_writes_nothing() {
    let cluster = SimCluster::new(1, 2)
        .configure(|_, config| {
            config.set("guardrails.batch_size_fail_threshold", "64MiB").unwrap();
            config.set("commit_log.segment_size", "16MiB").unwrap();
        })
        .start_all();
    cluster.create_keyspace("k", 2);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    let keys: Vec<String> = (0..65_535).map(|key| key.to_string()).collect();
    let update = format!("UPDATE k.t SET v = 1 WHERE a IN ({})", keys.join(","));
    let cql =
        format!("BEGIN UNLOGGED BATCH {update}; INSERT INTO k.t (a) VALUES (-1); APPLY BATCH");
    let error = cluster.execute(0, &cql, Consistency::One).unwrap_err();
    assert!(error.message.contains("writes 65536 partitions"), "{error:?}");
    assert_eq!(rows_on(&cluster, 0), 0);
}

/// As on a single node, the tombstone count is reset for each page of an aggregate.
#[test]
fn replicated_aggregate_counts_tombstones_per_page() {
    let cluster = SimCluster::new(45, 3)
        .configure(|_, config| config.set("guardrails.tombstone_failure_threshold", "40").unwrap())
        .start_all();
    cluster.create_keyspace("k", 3);
    let table = "CREATE TABLE k.t (a int, b int, v int, w int, PRIMARY KEY (a, b))";
    cluster.ddl(table);
    for row in 0..100 {
        let cql = format!("INSERT INTO k.t (a, b, v, w) VALUES (1, {row}, null, null)");
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
    let count = |page_size| {
        let consistency = Consistency::Quorum;
        let page_size = Some(page_size);
        let options = QueryOptions { consistency, page_size, ..QueryOptions::default() };
        cluster.execute_with(0, "SELECT count(*) FROM k.t WHERE a = 1", options)
    };
    let rows = count(10).unwrap();
    assert_eq!(rows.iter().next().unwrap()[0], Some(&100_i64.to_be_bytes()[..]));
    assert!(count(5000).is_err());
}

#[test]
fn describe_cluster_lists_all_ranges_and_replicas() {
    let cluster = two_dc_cluster(1, 2, [2, 1]);
    let describe = |index| {
        let options = QueryOptions { keyspace: Some("k"), ..QueryOptions::default() };
        let rows = cluster.execute_with(index, "DESCRIBE CLUSTER", options).unwrap();
        rows.iter().next().unwrap()[3].unwrap().to_vec()
    };
    let ownership = describe(0);
    let ranges = map_entries(&ownership).unwrap();
    assert_eq!(ranges.len(), cluster.node(0).metadata().state().ring.ranges().len());
    assert!(ranges.iter().all(|(_, replicas)| list_elements(replicas).unwrap().count() == 3));
    assert_eq!(describe(3), ownership);
}
