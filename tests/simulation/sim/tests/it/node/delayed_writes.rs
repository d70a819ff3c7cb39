//! A write that is delayed until the tombstone that shadows it has been purged is rejected.

use std::time::Duration;

use cql_lite::wire::Consistency::{All, NodeLocal, One, Quorum};
use cql_lite::wire::{QueryOptions, WriteType};
use helenus_admin::Repair;
use helenus_coordinator::WriteOptions;
use helenus_coordinator::hints::NewHint;
use helenus_node::config::Config;
use helenus_platform::clock::Clock;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::{ReplicaWrite, WriteOrigin, failure};
use helenus_request::context::RequestContext;
use helenus_sim::SimCluster;
use helenus_storage::RequestTime;
use helenus_storage::model::{Deletion, MutationBuilder, MutationRef, RequestStamp};

use super::insert_mutation;
use super::tombstones::tombstones_after_compaction;

const ROWS: usize = 12;
const SECOND: Duration = Duration::from_secs(1);
const SECOND_MICROS: i64 = 1_000_000;
const PURGE_DELAY: Duration = Duration::from_secs(8);
const PLAIN: &str = "(a int PRIMARY KEY) WITH gc_grace_seconds = 0";

fn start_with(nodes: usize, factor: usize, table: &str, change: fn(&mut Config)) -> SimCluster {
    let cluster = SimCluster::new(63, nodes).configure(|_, config| {
        config.repair.enabled = false;
        config.cluster.hints.window = Duration::ZERO;
        config.compaction.purge_delay = Some(PURGE_DELAY);
        change(config);
    });
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", factor);
    cluster.ddl(&format!("CREATE TABLE k.t {table}"));
    // Let every node become a voter.
    cluster.run_for(10 * SECOND);
    cluster
}

fn start(nodes: usize, factor: usize, table: &str) -> SimCluster {
    start_with(nodes, factor, table, |_| {})
}

fn delete_rows(cluster: &SimCluster, node: usize) {
    for row in 0..ROWS {
        cluster.execute(node, &format!("DELETE FROM k.t WHERE a = {row}"), All).unwrap();
    }
}

/// Repairs through `coordinator`, and compacts until `node` has no tombstones.
fn purge(cluster: &SimCluster, coordinator: usize, node: usize) {
    assert!(tombstones_after_compaction(cluster, node) > 0);
    for _ in 0..8 {
        cluster.run_for(2 * SECOND);
        cluster.admin(coordinator, Repair::default()).unwrap();
        cluster.run_for(PURGE_DELAY + 2 * SECOND);
        if tombstones_after_compaction(cluster, node) == 0 {
            return;
        }
    }
    panic!("node {node} keeps its tombstones");
}

fn rejected_writes(cluster: &SimCluster, node: usize) -> u64 {
    cluster.node(node).engine().metrics().writes_too_old.get()
}

/// Lets the messages from node 0 reach node 2, and returns the rows that it then has.
fn rows_after_healing(cluster: &SimCluster) -> usize {
    cluster.heal();
    cluster.run_for(5 * SECOND);
    cluster.count_rows(2, "SELECT a FROM k.t", NodeLocal)
}

/// Sends `cql` to `node` without waiting for the result.
fn send(cluster: &SimCluster, node: usize, cql: String) {
    let mut client = cluster.connect(node);
    cluster.spawn(async move {
        let options = QueryOptions { consistency: Quorum, ..QueryOptions::default() };
        drop(client.execute(&cql, options).await);
    });
}

/// Writes through node 0, whose messages to node 2 wait in their sockets while the rows are deleted
/// and purged. Returns the rows that come back, and the writes that node 2 rejects.
fn delay_writes(cluster: &SimCluster, write: fn(usize) -> String) -> (usize, u64) {
    // Opens the connections.
    for row in 0..ROWS {
        cluster.execute(0, &write(row), All).unwrap();
    }
    cluster.partition_one_way(0, 2);
    for row in 0..ROWS {
        send(cluster, 0, write(row));
    }
    cluster.run_for(3 * SECOND);
    delete_rows(cluster, 1);
    purge(cluster, 1, 2);
    (rows_after_healing(cluster), rejected_writes(cluster, 2))
}

fn insert(row: usize) -> String {
    format!("INSERT INTO k.t (a) VALUES ({row})")
}

/// Checks that no row returns in `scenario`, but that some do if replicas accept delayed writes.
#[track_caller]
fn assert_rejected(scenario: impl Fn() -> (usize, u64)) {
    let (rows, rejected) = scenario();
    assert!(rows == 0 && rejected > 0, "{rows} rows are back, {rejected} writes were rejected");
    let (rows, _) = InjectedFault::AcceptDelayedWrite.scope(&scenario);
    assert!(rows > 0, "the injected fault has no effect");
}

#[test]
fn delayed_insert_does_not_undo_a_purged_delete() {
    assert_rejected(|| delay_writes(&start(3, 3, PLAIN), insert));
}

#[test]
fn delayed_insert_is_rejected_by_a_sole_replica() {
    assert_rejected(|| delay_writes(&start(3, 1, PLAIN), insert));
}

#[test]
fn delayed_commit_does_not_undo_a_purged_delete() {
    assert_rejected(|| {
        let cluster = start(3, 3, &format!("{PLAIN} AND transactional_mode = 'full'"));
        delay_writes(&cluster, insert)
    });
}

/// The link is slow instead of blocked. A blocked one delivers the end of the connection together
/// with the updates, and the leader may then cancel them before it examines them.
#[test]
fn delayed_counter_update_is_rejected_by_its_leader() {
    let increment = |row| format!("UPDATE k.t SET c = c + 1 WHERE a = {row}");
    assert_rejected(|| {
        let cluster = start(3, 1, "(a int PRIMARY KEY, c counter) WITH gc_grace_seconds = 0");
        for row in 0..ROWS {
            cluster.execute(0, &increment(row), All).unwrap();
        }
        let delay = 50 * SECOND;
        cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
        for row in 0..ROWS {
            send(&cluster, 0, increment(row));
        }
        cluster.run_for(3 * SECOND);
        delete_rows(&cluster, 1);
        purge(&cluster, 1, 2);
        cluster.set_latency(0, 2, Latency::default());
        cluster.run_for(delay);
        (rows_after_healing(&cluster), rejected_writes(&cluster, 2))
    });
}

#[test]
fn delayed_hint_does_not_undo_a_purged_delete() {
    assert_rejected(|| {
        let table = "(a int PRIMARY KEY) WITH gc_grace_seconds = 20";
        let cluster = start_with(3, 3, table, |config| config.cluster.hints.window = 60 * SECOND);
        cluster.stop(2);
        for row in 0..ROWS {
            cluster.execute(0, &insert(row), Quorum).unwrap();
        }
        cluster.start(2);
        let hints = cluster.node(0).managed().hints().unwrap().clone();
        let is_connected = || cluster.count_rows(2, "SELECT a FROM k.t", NodeLocal) > 0;
        cluster.await_serving([2]);
        cluster.run_until("the first hints arrive", is_connected);
        cluster.await_all_up();
        cluster.run_for(SECOND);
        // This hint uses the open connection.
        cluster.partition_one_way(0, 2);
        let node = cluster.node(0);
        let created_micros = cluster.clock.wall_micros();
        let write_epoch = node.metadata().epoch();
        let stamp = RequestStamp { micros: created_micros, epoch: write_epoch };
        let mutation = &stamp.add_to(&insert_mutation(&node, 0));
        let hint = NewHint { mutation, created_micros, write_epoch };
        assert!(hints.accept(cluster.node(2).identity().host_id, &hint));
        cluster.run_for(2 * SECOND);
        delete_rows(&cluster, 1);
        purge(&cluster, 1, 2);
        let rows = rows_after_healing(&cluster);
        cluster.run_until("no hints remain", || hints.backlog().is_empty());
        (rows, rejected_writes(&cluster, 2))
    });
}

/// The tombstone is long past its grace period, but only node 1 has it when node 0 reads the row.
#[test]
fn delayed_read_repair_does_not_undo_an_old_delete() {
    assert_rejected(|| {
        let cluster = start(3, 3, "(a int PRIMARY KEY) WITH gc_grace_seconds = 1000");
        let row = insert_mutation(&cluster.node(0), 0);
        let parsed = MutationRef::parse(&row).unwrap();
        let table = parsed.tables().next().unwrap().unwrap().table();
        let deleted_at = cluster.clock.wall_micros() / SECOND_MICROS - 2000;
        let mut deletion = MutationBuilder::new(parsed.keyspace(), parsed.key());
        deletion.table(table).partition_deletion(Deletion::new(2, deleted_at));
        for (node, mutation) in [(0, row.clone()), (1, deletion.finish().unwrap())] {
            cluster
                .node(node)
                .services()
                .replica
                .apply(&ReplicaWrite::local(&[&mutation]))
                .unwrap();
        }
        cluster.stop(1);
        cluster.run_for(3 * SECOND);
        let delay = Duration::from_millis(300);
        cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
        send(&cluster, 0, "SELECT a FROM k.t WHERE a = 0".to_owned());
        // After the rounds for the digest and the data.
        cluster.run_for(delay * 7 / 2);
        cluster.partition_one_way(0, 2);
        cluster.restart(1);
        cluster.run_for(3 * SECOND);
        assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", NodeLocal), 0);
        cluster.admin(1, Repair::default()).unwrap();
        purge(&cluster, 1, 2);
        (rows_after_healing(&cluster), rejected_writes(&cluster, 2))
    });
}

/// Returns the rows that come back after inserts have waited in the sockets of a paused coordinator.
fn rows_after_pause() -> usize {
    let cluster = start(3, 1, PLAIN);
    let inserts: Vec<_> = (0..ROWS).map(|row| (cluster.connect(0), insert(row))).collect();
    cluster.machines[0].group.pause();
    let timestamp = Some(cluster.clock.wall_micros());
    for (mut client, cql) in inserts {
        cluster.spawn(async move {
            let options = QueryOptions { consistency: One, timestamp, ..QueryOptions::default() };
            drop(client.execute(&cql, options).await);
        });
    }
    for row in 0..ROWS {
        // Fails for the rows of node 0.
        drop(cluster.execute(1, &format!("DELETE FROM k.t WHERE a = {row}"), One));
    }
    assert!(tombstones_after_compaction(&cluster, 2) > 0);
    cluster.run_for(2 * PURGE_DELAY);
    assert_eq!(tombstones_after_compaction(&cluster, 2), 0);
    cluster.machines[0].group.resume();
    cluster.run_for(5 * SECOND);
    let rows = cluster.count_rows(2, "SELECT a FROM k.t", NodeLocal);
    cluster.await_all_up();
    cluster.execute(0, &insert(ROWS), One).unwrap();
    rows
}

/// Old requests can arrive at any time: a client that reads slowly holds them back, and TCP
/// retransmits those that a suspended machine has not received.
#[test]
fn connection_that_predates_a_pause_executes_no_later_write() {
    for reads in [0, 60] {
        let cluster = start(3, 3, PLAIN);
        let mut client = cluster.connect(0);
        cluster.machines[0].group.pause();
        cluster.run_for(PURGE_DELAY);
        cluster.machines[0].group.resume();
        let runtime = cluster.machines[1].group.runtime();
        let outcome = cluster.block_on(async move {
            for _ in 0..reads {
                drop(client.execute("SELECT a FROM k.t", QueryOptions::default()).await);
                runtime.sleep(SECOND / 2).await;
            }
            runtime.sleep(130 * SECOND).await;
            client.execute(&insert(0), QueryOptions::default()).await.map(drop)
        });
        assert!(outcome.is_err(), "the connection is still open after {reads} reads");
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", All), 0);
        cluster.execute(0, &insert(0), One).unwrap();
    }
}

#[test]
fn insert_that_waited_for_a_paused_coordinator_does_not_undo_a_purged_delete() {
    assert_eq!(rows_after_pause(), 0);
    assert!(InjectedFault::AcceptDelayedWrite.scope(rows_after_pause) > 0);
}

#[test]
fn insert_from_clocks_that_were_ahead_does_not_undo_a_purged_delete() {
    assert_rejected(|| {
        let cluster = start(3, 1, PLAIN);
        let step_all = |seconds: i64| {
            for machine in &cluster.machines {
                machine.group.step_wall_clock(seconds * SECOND_MICROS);
            }
            cluster.run_for(15 * SECOND);
        };
        let old_insert = |row| format!("{} USING TIMESTAMP 1", insert(row));
        step_all(48 * 3600);
        for row in 0..ROWS {
            cluster.execute(0, &old_insert(row), All).unwrap();
        }
        cluster.partition_one_way(0, 2);
        for row in 0..ROWS {
            send(&cluster, 0, old_insert(row));
        }
        cluster.run_for(SECOND);
        step_all(-48 * 3600);
        delete_rows(&cluster, 1);
        purge(&cluster, 1, 2);
        (rows_after_healing(&cluster), rejected_writes(&cluster, 2))
    });
}

#[test]
fn sole_replica_that_missed_a_longer_grace_remembers_its_purge_after_a_restart() {
    let cluster = start(3, 1, PLAIN);
    cluster.partition(&[0]);
    cluster.run_for(10 * SECOND);
    cluster.execute(1, "ALTER TABLE k.t WITH gc_grace_seconds = 3600", One).unwrap();
    cluster.run_for(PURGE_DELAY);
    let received_micros = cluster.clock.wall_micros();
    cluster.run_for(SECOND);
    for row in 0..ROWS {
        // Fails for the rows of other nodes.
        drop(cluster.execute(0, &format!("DELETE FROM k.t WHERE a = {row}"), One));
    }
    assert!(tombstones_after_compaction(&cluster, 0) > 0);
    cluster.run_for(2 * PURGE_DELAY);
    assert_eq!(tombstones_after_compaction(&cluster, 0), 0);
    cluster.heal();
    let epoch = cluster.node(1).metadata().epoch();
    cluster.run_until("node 0 catches up", || cluster.node(0).metadata().epoch() >= epoch);
    cluster.restart(0);
    cluster.await_all_up();
    let node = cluster.node(0);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    assert!(node.engine().is_delayed(table, RequestTime::Written(received_micros)));
}

/// Has node 0 coordinate an insert that it received at `received_micros`.
fn resume_insert(cluster: &SimCluster, received_micros: i64) -> Result<(), String> {
    let node = cluster.node(0);
    let mutation = insert_mutation(&node, 0);
    cluster.block_on(async move {
        let options = WriteOptions::new(One, WriteType::Simple, 1);
        let context = RequestContext::new(received_micros);
        let epoch = node.metadata().epoch();
        let write = node.services().coordinator.write(&context, &[&mutation], epoch, options);
        let outcome = write.map_err(|error| error.message.clone())?.outcome().await;
        outcome.map(drop).map_err(|error| error.message.clone())
    })
}

#[test]
fn request_that_waited_on_its_coordinator_is_rejected_after_a_longer_grace_and_a_restart() {
    for nodes in [1, 3] {
        let cluster = start(nodes, nodes, PLAIN);
        let received_micros = cluster.clock.wall_micros();
        cluster.run_for(5 * SECOND);
        delete_rows(&cluster, 0);
        cluster.run_for(PURGE_DELAY);
        cluster.admin(0, Repair::default()).unwrap();
        cluster.run_for(PURGE_DELAY + 2 * SECOND);
        assert_eq!(tombstones_after_compaction(&cluster, 0), 0);
        cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 3600");
        for _ in 0..2 {
            let error = resume_insert(&cluster, received_micros).unwrap_err();
            assert!(error.contains("k.t") && error.contains("send it again"), "{error}");
            cluster.restart(0);
            cluster.await_all_up();
        }
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", NodeLocal), 0);
        // The same mutation, with its old timestamp, is accepted as a new request.
        resume_insert(&cluster, cluster.clock.wall_micros()).unwrap();
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", NodeLocal), 1);
    }
}

#[test]
fn old_commit_is_applied_until_a_paxos_repair_covers_its_ballot() {
    let cluster = start(3, 3, PLAIN);
    let micros = cluster.clock.wall_micros();
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1) IF NOT EXISTS", All).unwrap();
    cluster.run_for(30 * SECOND);
    cluster.admin(0, Repair::default()).unwrap();
    let node = cluster.node(0);
    let state = node.metadata().state();
    let repaired = state.paxos_repaired(state.schema.keyspace("k").unwrap().id);
    assert!(repaired > micros);
    let mutation = RequestStamp { micros, epoch: state.epoch }.add_to(&insert_mutation(&node, 0));
    let commit = |ballot| {
        let replica = &node.services().replica;
        let result = replica.apply(&ReplicaWrite {
            origin: WriteOrigin::Peer,
            write_epoch: state.epoch,
            placement_epoch: state.epoch,
            paxos_ballot: Some(ballot),
            deferred: true,
            ..ReplicaWrite::local(&[&mutation])
        });
        result.map(|position| replica.submit(position)).map_err(|error| error.code())
    };
    assert_eq!(commit(Ballot(repaired)), Err(failure::DELAYED));
    assert_eq!(commit(Ballot(repaired + 1)), Ok(()));
}

/// Returns how long after their deletion and repair node 0 purges tombstones without a grace period.
fn time_to_purge(nodes: usize, factor: usize) -> Duration {
    let cluster = start_with(nodes, factor, PLAIN, |config| config.compaction.purge_delay = None);
    delete_rows(&cluster, 0);
    cluster.run_for(2 * SECOND);
    cluster.admin(0, Repair::default()).unwrap();
    let wait = || {
        while tombstones_after_compaction(&cluster, 0) > 0 {
            cluster.run_for(5 * SECOND);
        }
    };
    cluster.timed(wait).1
}

#[test]
fn tombstones_without_grace_wait_a_minute_in_a_cluster_and_not_at_all_on_one_node() {
    assert!(time_to_purge(1, 1) < SECOND);
    for factor in [1, 2] {
        let time = time_to_purge(2, factor);
        assert!((55 * SECOND..70 * SECOND).contains(&time), "{time:?} with factor {factor}");
    }
}

/// Writes through every node, right after compactions have raised the horizons.
fn assert_writable(cluster: &SimCluster) {
    for node in cluster.nodes() {
        tombstones_after_compaction(cluster, node);
    }
    for node in cluster.nodes() {
        cluster.execute(node, &insert(ROWS), All).unwrap();
        cluster.execute(node, "INSERT INTO k.t (a) VALUES (0) USING TIMESTAMP 1", All).unwrap();
    }
}

#[test]
fn clock_skew_and_jumps_reject_no_writes() {
    let cluster = start_with(2, 2, PLAIN, |config| config.compaction.purge_delay = None);
    delete_rows(&cluster, 0);
    // Two nodes cannot outvote a clock, so these offsets last.
    for seconds in [4, 1800, -3600, 1796] {
        cluster.machines[1].group.step_wall_clock(seconds * SECOND_MICROS);
        cluster.run_for(15 * SECOND);
        assert_writable(&cluster);
        cluster.run_for(60 * SECOND);
        assert_writable(&cluster);
    }
    for seconds in [1800, -1800] {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(seconds * SECOND_MICROS);
        }
        cluster.run_for(5 * SECOND);
        assert_writable(&cluster);
        cluster.run_for(65 * SECOND);
        assert_writable(&cluster);
    }
}
