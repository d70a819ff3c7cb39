//! Replication tests: cross-data-center forwarding, hinted handoff, truncation and replica
//! selection.

use cql_lite::types::frames::{list_elements, map_entries};
use cql_lite::wire::{Consistency, ErrorKind, QueryOptions, ResultBody};

use helenus_platform::murmur3;
use helenus_platform::runtime::Runtime;
use helenus_storage::model::position::ROW;
use helenus_storage::model::{Liveness, MutationBuilder, PartitionKeyRef, RowBuilder, Token};

use super::*;
use crate::tests::{run_at, run_with, use_runtime};
use helenus_cluster::raft::Role;
use helenus_coordinator::hints::NewHint;
use helenus_internode::{Channel, Direction};

/// Starts four nodes, the first `local_nodes` in `datacenter1` and the rest in `far`, and creates a
/// table with the given replication factor in each.
pub(super) fn two_dc_cluster(seed: u64, local_nodes: usize, replicas: [usize; 2]) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 4);
    cluster.machines[local_nodes..].iter_mut().for_each(|machine| machine.data_center = "far");
    (0..4).for_each(|index| cluster.start_node(index, &[0, 1, 2, 3]));
    cluster.run_until("all start", |cluster| (0..4).all(|index| cluster.has_started(index)));
    cluster.run_until("all normal", |cluster| (0..4).all(|index| cluster.normal_count(index) == 4));
    use_runtime(&cluster.runtime);
    let far = match replicas[1] {
        0 => String::new(),
        far => format!(", 'far': {far}"),
    };
    let replication =
        format!("{{'class': 'NetworkTopologyStrategy', 'datacenter1': {}{far}}}", replicas[0]);
    let node = cluster.node(0);
    run_at(&node, &format!("CREATE KEYSPACE k WITH replication = {replication}"), Consistency::One)
        .unwrap();
    run_at(&node, "CREATE TABLE k.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    cluster.runtime.run_for(Duration::from_secs(5));
    cluster
}

/// Returns the serialized mutation that inserts `row` into `k.t`.
pub(super) fn insert_mutation(node: &Node, row: i32) -> Vec<u8> {
    let (schema, key) = (node.metadata().schema(), row.to_be_bytes());
    let key = PartitionKeyRef { token: Token(murmur3::token(&key)), key: &key };
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(1));
    let mut mutation = MutationBuilder::new(schema.keyspace("k").unwrap().id, key);
    let table = schema.table("k", "t").unwrap().id;
    mutation.table(table).row(&[ROW], &row.finish().unwrap());
    mutation.finish().unwrap()
}

impl TestCluster {
    fn write(&self, rows: std::ops::Range<u32>, consistency: Consistency) {
        for row in rows {
            let start_time = self.clock.monotonic();
            let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
            run_at(&self.node(0), &cql, consistency).unwrap();
            let elapsed = self.clock.monotonic() - start_time;
            assert!(elapsed < Duration::from_secs(1), "row {row}: {elapsed:?}");
        }
    }

    /// Counts the rows visible on a node at consistency level ONE.
    fn rows_on(&self, index: usize) -> usize {
        match run_at(&self.node(index), "SELECT a FROM k.t", Consistency::One).unwrap() {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the number of messages that node 0 has sent on the normal channel.
    pub(super) fn messages_sent(&self) -> u64 {
        let connections = self.node(0).internode().unwrap().connections();
        let is_outbound_normal = |view: &&helenus_internode::ConnectionInfo| {
            (view.direction, view.channel) == (Direction::Outbound, Channel::Normal)
        };
        connections.iter().filter(is_outbound_normal).map(|view| view.sent).sum()
    }
}

#[test]
fn cross_dc_write_is_sent_once_and_reaches_all_replicas() {
    let cluster = two_dc_cluster(21, 1, [1, 3]);
    let before = cluster.messages_sent();
    cluster.write(0..40, Consistency::All);
    assert_eq!(cluster.messages_sent() - before, 40);
    assert_eq!([0, 1, 2, 3].map(|index| cluster.rows_on(index)), [40; 4]);
}

#[test]
fn cross_dc_writes_survive_forwarder_failures() {
    let cluster = two_dc_cluster(22, 1, [1, 3]);
    cluster.write(0..10, Consistency::EachQuorum);
    // The forwarder is unresponsive but not yet convicted: the other replicas are contacted
    // directly in time.
    cluster.network.isolate(cluster.machines[1].ip);
    cluster.write(10..30, Consistency::EachQuorum);
    cluster.network.heal_all();
    // The forwarder receives writes but cannot reach the other replicas.
    for other in [2, 3] {
        cluster.network.cut(cluster.machines[1].ip, cluster.machines[other].ip);
    }
    cluster.write(30..50, Consistency::EachQuorum);
    cluster.network.heal_all();
    // The forwarder crashes with writes in flight.
    let (network, ip) = (cluster.network.clone(), cluster.machines[1].ip);
    let sleep = cluster.runtime.sleep(Duration::from_millis(7));
    let crash = async move {
        sleep.await;
        network.kill(ip);
    };
    cluster.runtime.spawn("crash", Box::pin(crash));
    cluster.write(50..80, Consistency::EachQuorum);
    assert_eq!([0, 2, 3].map(|index| cluster.rows_on(index)), [80; 3]);
}

#[test]
fn replica_that_misses_forwarded_write_is_hinted() {
    let cluster = two_dc_cluster(23, 1, [1, 3]);
    cluster.network.isolate(cluster.machines[3].ip);
    cluster.write(0..20, Consistency::Quorum);
    assert_eq!(cluster.rows_on(2), 20);
    cluster.network.heal_all();
    cluster.run_until("hints are delivered", |cluster| cluster.rows_on(3) == 20);
}

#[test]
fn decommission_transfers_hints() {
    let mut cluster = two_dc_cluster(24, 3, [2, 1]);
    cluster.crash(3);
    cluster.write(0..30, Consistency::LocalQuorum);
    let has_hints = |cluster: &TestCluster| {
        [0, 1, 2].map(|index| !cluster.node(index).hints().unwrap().backlog().is_empty())
    };
    assert_eq!(has_hints(&cluster), [true, false, false]);
    let node = cluster.node(0);
    cluster.run(async move { node.decommission(false).await.unwrap() });
    let [first, second, third] = has_hints(&cluster);
    assert!(!first && (second || third));
    cluster.crash(0);
    cluster.start_node(3, &[1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(3));
    cluster.run_until("hints are delivered", |cluster| cluster.rows_on(3) == 30);
}

/// The three-hour hint window does not start over.
#[test]
fn hint_window_survives_restart() {
    let mut cluster = two_dc_cluster(32, 3, [2, 1]);
    let far = cluster.node(3).identity().host_id;
    let accepts_hint = |cluster: &TestCluster, row: i32| {
        let (node, created_micros) = (cluster.node(0), cluster.clock.wall_micros());
        let (mutation, decided_at) = (insert_mutation(&node, row), node.metadata().epoch());
        let hint = NewHint { mutation: &mutation, created_micros, write_epoch: decided_at };
        node.hints().unwrap().accept(far, &hint)
    };
    cluster.crash(3);
    cluster.runtime.run_for(Duration::from_secs(20));
    assert!(accepts_hint(&cluster, 1));
    // Skip past the window, then run long enough for the downtime to be persisted.
    cluster.clock.advance(Duration::from_secs(4 * 3600));
    cluster.runtime.run_for(Duration::from_secs(70));
    cluster.crash(0);
    // The coordinator's own downtime does not count.
    cluster.start_node(0, &[1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(0));
    assert!(!accepts_hint(&cluster, 2));
    cluster.start_node(3, &[1, 2]);
    cluster.run_until("hints are delivered", |cluster| {
        cluster.has_started(3) && cluster.rows_on(3) == 1
    });
    assert!(accepts_hint(&cluster, 3));
}

/// An in-flight write may still produce a hint, which must also be transferred.
#[test]
fn decommission_rejects_new_writes_and_drains_in_flight_ones() {
    let cluster = two_dc_cluster(30, 3, [2, 1]);
    let node = cluster.node(0);
    let leaving = node.clone();
    let decommission = async move { leaving.decommission(false).await.unwrap() };
    cluster.runtime.spawn("decommission", Box::pin(decommission));
    let rejection = |cluster: &TestCluster| {
        let result = run_at(&cluster.node(0), "INSERT INTO k.t (a) VALUES (1)", Consistency::One);
        result.err().filter(|error| *error.kind == ErrorKind::Bootstrapping)
    };
    cluster.run_until("node rejects writes", |cluster| rejection(cluster).is_some());
    let message = rejection(&cluster).unwrap().message;
    assert!(message.contains("leaving the cluster"), "{message}");

    // An earlier write may take this long to time out and then store a hint.
    cluster.runtime.run_for(node.config().timeouts.counter_write);
    assert!(!node.metadata().has_left(), "decommission must wait for in-flight writes");
    let (far, mutation) = (cluster.node(3).identity().host_id, insert_mutation(&node, 2));
    let (created_micros, decided_at) = (cluster.clock.wall_micros(), node.metadata().epoch());
    let hints = node.hints().unwrap();
    hints.accept(far, &NewHint { mutation: &mutation, created_micros, write_epoch: decided_at });
    assert!(hints.backlog().contains_key(&far));
    cluster.run_until("node has left", |_| node.metadata().has_left());
    assert!(hints.backlog().is_empty());
    assert_eq!(cluster.rows_on(3), 2);
}

/// Such a hint may miss the hint transfer.
#[test]
fn hint_stored_during_decommission_is_not_counted() {
    let cluster = TestCluster::three_nodes(31);
    let node = cluster.node(0);
    let hints = node.hints().unwrap();
    let decommission_during_write = || {
        let node = node.clone();
        cluster.run(async move { node.decommission(false).await.unwrap() });
        true
    };
    assert!(hints.accept_with(|| true));
    assert!(!hints.accept_with(decommission_during_write));
}

#[test]
fn quorum_reads_prefer_fast_replicas() {
    let cluster = two_dc_cluster(25, 4, [4, 0]);
    cluster.write(0..20, Consistency::All);
    let read = |row: u32| {
        let start_time = cluster.clock.monotonic();
        let cql = format!("SELECT a FROM k.t WHERE a = {}", row % 20);
        run_at(&cluster.node(0), &cql, Consistency::Quorum).unwrap();
        cluster.clock.monotonic() - start_time
    };
    let (min, max) = (Duration::from_millis(40), Duration::from_millis(50));
    let slow = Latency { min, max, ..Latency::default() };
    for far in 1..4 {
        let (local, remote) = (cluster.machines[0].ip, cluster.machines[far].ip);
        for (from, to) in [(local, remote), (remote, local)] {
            cluster.network.set_link_latency(from, to, slow);
        }
        for row in 0..30 {
            read(row);
        }
        let longest = (0..40).map(read).max().unwrap();
        assert!(longest < min, "{longest:?} with a slow link to node {far}");
        for (from, to) in [(local, remote), (remote, local)] {
            cluster.network.set_link_latency(from, to, Latency::default());
        }
    }
}

/// Writes twenty rows to three nodes, then truncates the table while one node is cut off from the
/// metadata leader. Returns the cluster, the lagging node and the other follower.
fn cluster_with_missed_truncation(seed: u64) -> (TestCluster, usize, usize) {
    let cluster = TestCluster::three_nodes(seed);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {replication}");
    run_at(&cluster.node(0), &schema, Consistency::One).unwrap();
    run_at(&cluster.node(0), "CREATE TABLE k.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    cluster.write(0..20, Consistency::All);
    let leader = (0..3)
        .find(|index| cluster.node(*index).metadata().raft_status().role == Role::Leader)
        .unwrap();
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // The lagging node misses the truncation but can still reach the other follower.
    cluster.network.cut(cluster.machines[leader].ip, cluster.machines[lagging].ip);
    run_at(&cluster.node(leader), "TRUNCATE k.t", Consistency::One).unwrap();
    (cluster, lagging, other)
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
    cluster.runtime.spawn("heal", Box::pin(heal));
    let result = run_at(&cluster.node(lagging), "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    let ResultBody::Rows(result) = result else { panic!("{result:?}") };
    assert_eq!(result.len(), 0);
}

/// Writes acknowledged by a lagging coordinator must survive once it applies the truncation.
#[test]
fn writes_via_lagging_coordinator_survive_truncation() {
    let (cluster, lagging, other) = cluster_with_missed_truncation(26);
    let write = |row: u32| {
        let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
        run_at(&cluster.node(lagging), &cql, Consistency::Quorum).is_ok()
    };
    let written = (100..110).filter(|row| write(*row)).count();
    cluster.network.heal_all();
    cluster.runtime.run_for(Duration::from_secs(20));
    let written = written + (110..120).filter(|row| write(*row)).count();
    assert!(written >= 10);
    let result = run_at(&cluster.node(other), "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    let ResultBody::Rows(result) = result else { panic!("{result:?}") };
    assert!(result.len() >= written && result.len() <= 20, "{} of {written}", result.len());
}

/// Dropping one table must not discard a mutation's updates to another.
#[test]
fn hint_survives_drop_of_one_of_its_tables() {
    let mut cluster = two_dc_cluster(27, 4, [4, 0]);
    run_at(&cluster.node(0), "CREATE TABLE k.u (a int PRIMARY KEY)", Consistency::One).unwrap();
    cluster.crash(3);
    cluster.runtime.run_for(Duration::from_secs(10));
    for row in 0..10 {
        let insert = |table| format!("INSERT INTO k.{table} (a) VALUES ({row})");
        let cql = format!("BEGIN UNLOGGED BATCH {}; {}; APPLY BATCH", insert("t"), insert("u"));
        run_at(&cluster.node(0), &cql, Consistency::Quorum).unwrap();
    }
    run_at(&cluster.node(0), "DROP TABLE k.u", Consistency::One).unwrap();
    cluster.start_node(3, &[0, 1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(3));
    cluster.run_until("hints are delivered", |cluster| cluster.rows_on(3) == 10);
}

/// A replica that applied a DROP first still applies the mutation's updates to other tables.
#[test]
fn mutation_applies_despite_one_dropped_table() {
    let cluster = two_dc_cluster(28, 4, [4, 0]);
    run_at(&cluster.node(0), "CREATE TABLE k.u (a int PRIMARY KEY)", Consistency::One).unwrap();
    let dropped = cluster.node(0).metadata().schema().table("k", "u").unwrap().id;
    cluster.node(3).engine().drop_table(dropped).unwrap();
    let cql = "BEGIN UNLOGGED BATCH INSERT INTO k.t (a) VALUES (1); \
                INSERT INTO k.u (a) VALUES (1); APPLY BATCH";
    run_at(&cluster.node(0), cql, Consistency::All).unwrap();
    assert_eq!(cluster.rows_on(3), 1);
}

#[test]
fn single_node_data_center_uses_local_batchlog() {
    let cluster = two_dc_cluster(29, 1, [1, 3]);
    let cql =
        "BEGIN BATCH INSERT INTO k.t (a) VALUES (1); INSERT INTO k.t (a) VALUES (2); APPLY BATCH";
    run_at(&cluster.node(0), cql, Consistency::LocalOne).unwrap();
    assert_eq!(cluster.rows_on(0), 2);
}

/// As on a single node, the tombstone count is reset for each page of an aggregate.
#[test]
fn replicated_aggregate_counts_tombstones_per_page() {
    let settings = &[("guardrails.tombstone_failure_threshold", "40")];
    let cluster = TestCluster::three_nodes_with(45, settings);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {replication}");
    run_at(&cluster.node(0), &schema, Consistency::One).unwrap();
    let table = "CREATE TABLE k.t (a int, b int, v int, w int, PRIMARY KEY (a, b))";
    run_at(&cluster.node(0), table, Consistency::One).unwrap();
    for row in 0..100 {
        let cql = format!("INSERT INTO k.t (a, b, v, w) VALUES (1, {row}, null, null)");
        run_at(&cluster.node(0), &cql, Consistency::All).unwrap();
    }
    let count = |page_size| {
        let consistency = Consistency::Quorum;
        let page_size = Some(page_size);
        let options = QueryOptions { consistency, page_size, ..QueryOptions::default() };
        run_with(&cluster.node(0), "SELECT count(*) FROM k.t WHERE a = 1", options)
    };
    let ResultBody::Rows(rows) = count(10).unwrap() else { panic!("no rows") };
    assert_eq!(rows.iter().next().unwrap()[0], Some(&100_i64.to_be_bytes()[..]));
    assert!(count(5000).is_err());
}

#[test]
fn hints_for_former_replica_are_redirected() {
    let cluster = TestCluster::three_nodes(37);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    let create = |cql: &str| run_at(&cluster.node(0), cql, Consistency::One).unwrap();
    create(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
    create("CREATE TABLE k.t (a int PRIMARY KEY)");
    let (target, node) = (cluster.node(1).identity().host_id, cluster.node(0));
    let store_hints = |rows: std::ops::Range<i32>| {
        for row in rows {
            let (created_micros, decided_at) =
                (cluster.clock.wall_micros(), node.metadata().epoch());
            let mutation = insert_mutation(&node, row);
            let hint = NewHint { mutation: &mutation, created_micros, write_epoch: decided_at };
            assert!(node.hints().unwrap().accept(target, &hint));
        }
    };
    // All hints target one node, which replicates only a third of the rows.
    store_hints(0..20);
    cluster.run_until("hints reach the current replicas", |cluster| cluster.rows_on(2) == 20);
    let leaving = cluster.node(1);
    cluster.run(async move { leaving.decommission(false).await.unwrap() });
    store_hints(20..40);
    cluster.run_until("hints for the departed node are redirected", |cluster| {
        cluster.rows_on(2) == 40
    });
    cluster.run_until("no hints remain", |_| node.hints().unwrap().backlog().is_empty());
}

#[test]
fn describe_cluster_lists_all_ranges_and_replicas() {
    let cluster = two_dc_cluster(1, 2, [2, 1]);
    let describe = |index| {
        let options = QueryOptions { keyspace: Some("k"), ..QueryOptions::default() };
        match run_with(&cluster.node(index), "DESCRIBE CLUSTER", options).unwrap() {
            ResultBody::Rows(rows) => rows.iter().next().unwrap()[3].unwrap().to_vec(),
            other => panic!("{other:?}"),
        }
    };
    let ownership = describe(0);
    let ranges = map_entries(&ownership).unwrap();
    assert_eq!(ranges.len(), cluster.node(0).metadata().state().ring.ranges().len());
    assert!(ranges.iter().all(|(_, replicas)| list_elements(replicas).unwrap().count() == 3));
    assert_eq!(describe(3), ownership);
}
