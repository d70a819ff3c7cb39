//! Views are built and swept while replicas are absent, and are filled again when they return.

use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::Consistency::{self, All, LocalQuorum, One, Quorum};
use helenus_admin::{RemoveNode, SweepView, ViewName};
use helenus_cluster::view_build::{ScanKind, ViewBuild};
use helenus_coordinator::views::ScanReplicas;
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::{failure, mutation_message, tables_of};
use helenus_sim::SimCluster;

use super::replacement::await_members;

const ROWS: usize = 200;
const CREATE_TABLE: &str = "CREATE TABLE k.t (a int PRIMARY KEY, s text)";
const CREATE_VIEW: &str = "CREATE MATERIALIZED VIEW k.v AS SELECT * FROM k.t \
                           WHERE s IS NOT NULL AND a IS NOT NULL PRIMARY KEY (s, a)";

/// Starts a cluster with an empty `k.t`. It has no hints and no repair, which would hide a missing
/// refill.
fn start(nodes: usize, factor: usize) -> SimCluster {
    let cluster = SimCluster::new(crate::selected_seeds().start, nodes)
        .configure(|_, config| config.repair.enabled = false)
        .start_all();
    await_members(&cluster, &Vec::from_iter(cluster.nodes()));
    for node in cluster.nodes() {
        cluster.node(node).managed().hints().unwrap().set_enabled(false);
    }
    cluster.create_keyspace("k", factor);
    cluster.ddl(CREATE_TABLE);
    cluster
}

fn write(cluster: &SimCluster, node: usize, rows: Range<usize>, value: &str, level: Consistency) {
    for chunk in Vec::from_iter(rows.map(|row| row.to_string())).chunks(50) {
        let update = format!("UPDATE k.t SET s = '{value}' WHERE a IN ({})", chunk.join(", "));
        cluster.execute(node, &update, level).unwrap();
    }
}

fn count(cluster: &SimCluster, from: &str, level: Consistency) -> usize {
    cluster.count_rows(0, &format!("SELECT a FROM {from}"), level)
}

fn build(cluster: &SimCluster) -> ViewBuild {
    let state = cluster.node(0).metadata().state();
    state.view_build(state.schema.table("k", "v").unwrap().id).clone()
}

#[track_caller]
fn create_view(cluster: &SimCluster) {
    cluster.ddl(CREATE_VIEW);
    cluster.run_until("the view is built", || build(cluster).is_built());
}

#[track_caller]
fn await_refill(cluster: &SimCluster) {
    cluster.run_until("the view is filled again", || build(cluster).awaiting_refill().is_empty());
}

/// Returns the number of stale pointers that a sweep of the whole view deletes.
fn sweep(cluster: &SimCluster) -> u64 {
    let name = ViewName { keyspace: "k".into(), view: "v".into() };
    cluster.admin(0, SweepView { name }).unwrap()["discarded"].as_u64().unwrap()
}

fn pointers_read(cluster: &SimCluster) -> usize {
    let text = cluster.node(0).metrics_registry().render();
    let name = "helenus_view_pointers_read_total";
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

/// Waits until the task of a build on one of `nodes`, and a client's error, both give `reason`.
#[track_caller]
fn await_reason(cluster: &SimCluster, nodes: Range<usize>, reason: &str) {
    cluster.run_until(&format!("a build waits for {reason}"), || {
        let mut tasks = nodes.clone().flat_map(|node| cluster.node(node).task_registry().list());
        tasks.any(|task| task.kind == "view build" && task.waiting.as_deref() == Some(reason))
    });
    // Each node has its own failure detector.
    cluster.run_until("a read gives the same reason", || {
        let error = cluster.execute(0, "SELECT a FROM k.v WHERE s = 'old'", One).unwrap_err();
        error.message.contains(&format!("It is waiting for {reason}."))
    });
}

#[test]
fn view_is_built_and_its_queue_stays_fast_while_a_node_is_down() {
    const OLD_ROWS: usize = 2000;
    const JOBS_PER_ROUND: usize = 200;
    const ROUNDS: usize = 12;
    let cluster = start(5, 3);
    write(&cluster, 0, 0..OLD_ROWS, "done", Quorum);
    // It is the first replica of a fifth of the ring, and its peers have yet to notice its death.
    cluster.kill(4);
    create_view(&cluster);
    assert_eq!(count(&cluster, "k.v", Quorum), OLD_ROWS);
    assert!(!build(&cluster).omitted().is_empty());

    let mut rows = OLD_ROWS;
    for _ in 0..ROUNDS {
        write(&cluster, 0, rows..rows + JOBS_PER_ROUND + 10, "pending", Quorum);
        write(&cluster, 1, rows..rows + JOBS_PER_ROUND, "done", Quorum);
        rows += JOBS_PER_ROUND;
        let before = pointers_read(&cluster);
        assert_eq!(count(&cluster, "k.v WHERE s = 'pending' LIMIT 10", Quorum), 10);
        let read = pointers_read(&cluster) - before;
        assert!(read <= 3 * JOBS_PER_ROUND, "{read} pointers after {} jobs", rows - OLD_ROWS);
        cluster.run_for(Duration::from_secs(8));
    }
    sweep(&cluster);
    assert_eq!(sweep(&cluster), 0);

    cluster.start(4);
    cluster.await_all_up();
    await_refill(&cluster);
    assert_eq!(count(&cluster, "k.t", All), rows + 10);
    assert_eq!(count(&cluster, "k.v WHERE s = 'done'", All), rows);
    assert_eq!(count(&cluster, "k.v WHERE s = 'pending'", All), 10);
}

/// Returns the tombstones that remain on a replica which has not coordinated the polls.
fn run_fast_queue() -> u64 {
    const JOBS_PER_POLL: usize = 250;
    let cluster = start(3, 3);
    create_view(&cluster);
    cluster.stop(2);
    // About a thousand jobs pass per second.
    for first in (0..6000).step_by(JOBS_PER_POLL) {
        write(&cluster, 0, first..first + JOBS_PER_POLL + 10, "pending", Quorum);
        write(&cluster, 1, first..first + JOBS_PER_POLL, "done", Quorum);
        let before = pointers_read(&cluster);
        assert_eq!(count(&cluster, "k.v WHERE s = 'pending' LIMIT 10", Quorum), 10);
        let read = pointers_read(&cluster) - before;
        assert!(read <= 2000, "{read} pointers after {first} jobs");
        cluster.run_for(Duration::from_millis(200));
    }
    super::flush(&cluster, 1);
    let node = cluster.node(1);
    let view = node.metadata().schema().table("k", "v").unwrap().id;
    node.engine().statistics().table_stats(view).unwrap().tombstones
}

#[test]
fn fast_queue_is_swept_more_often_and_compacted() {
    let tombstones = run_fast_queue();
    assert!(tombstones < 3000, "{tombstones}");
    let _interceptor = Interceptor::install(|message| {
        (message.verb == Verb::PointersSwept).then_some(VerbFault::Fail(failure::OVERLOADED))
    });
    let tombstones = run_fast_queue();
    assert!(tombstones > 4000, "{tombstones} without the messages");
}

#[test]
fn sweep_omits_only_the_ranges_that_lose_a_pointer() {
    let cluster = start(5, 3);
    write(&cluster, 0, 0..ROWS, "old", Quorum);
    create_view(&cluster);
    cluster.stop(4);
    let mut sizes = Vec::new();
    for rows in [0..4, 4..ROWS] {
        write(&cluster, 0, rows, "new", Quorum);
        sweep(&cluster);
        sizes.push(build(&cluster).omitted().iter().count());
    }
    assert!(sizes[0] <= 4 && sizes[1] > 4, "{sizes:?}");
}

#[test]
fn replica_that_stalls_briefly_is_not_omitted() {
    let cluster = start(3, 3);
    create_view(&cluster);
    let keyspace = cluster.node(0).metadata().schema().keyspace("k").unwrap().id;
    let is_omitted = || {
        let node = cluster.node(0);
        let coordinator = &node.managed().query.coordinator;
        let replicas = ScanReplicas::new(coordinator, &node.metadata().state(), keyspace);
        !replicas.unwrap().omitted().is_empty()
    };
    cluster.network.partition(&[cluster.ip(0)], &[cluster.ip(2)]);
    cluster.run_until("a probe fails", || {
        write(&cluster, 0, 0..1, "new", Quorum);
        cluster.run_for(Duration::from_millis(100));
        cluster.logged_by(0).iter().any(|line| line.contains("health probe failed"))
    });
    assert!(!is_omitted());
    cluster.run_until("the replica is omitted", is_omitted);
}

#[test]
fn sweep_of_a_queue_does_not_read_its_backlog() {
    const BACKLOG: usize = 3000;
    for (order, near, far) in [("ASC", 0, BACKLOG - 70), ("DESC", BACKLOG - 70, 0)] {
        let cluster = start(1, 1);
        write(&cluster, 0, 0..BACKLOG, "pending", One);
        create_view(&cluster);
        sweep(&cluster);
        for first in [near, far] {
            write(&cluster, 0, first..first + 70, "done", One);
        }
        count(&cluster, &format!("k.v WHERE s = 'pending' ORDER BY a {order} LIMIT 1"), One);
        cluster.run_for(Duration::from_secs(15));
        let left = sweep(&cluster);
        assert!((70..80).contains(&left), "{left} stale pointers were left by a read in {order}");
    }
}

/// Both ends of the link still count as up, because gossip takes other paths.
#[test]
fn view_is_built_and_swept_across_a_cut_link() {
    let cluster = start(4, 3);
    write(&cluster, 0, 0..ROWS, "old", Quorum);
    cluster.network.partition(&[cluster.ip(1)], &[cluster.ip(2)]);
    create_view(&cluster);
    assert_eq!(count(&cluster, "k.v", Quorum), ROWS);
    write(&cluster, 0, 0..ROWS, "new", Quorum);
    assert!(sweep(&cluster) >= ROWS as u64);
    assert_eq!(cluster.pairs_seen_down(), []);

    cluster.heal();
    await_refill(&cluster);
    assert_eq!(count(&cluster, "k.v WHERE s = 'new'", All), ROWS);
}

#[test]
fn build_that_needs_a_cut_link_names_the_peer_once() {
    let cluster = start(3, 2);
    cluster.network.partition(&[cluster.ip(0)], &[cluster.ip(2)]);
    cluster.ddl(CREATE_VIEW);
    let peer = cluster.ip(2);
    let reason = format!("replicas that do not respond: {peer}; check their links and their load");
    await_reason(&cluster, 0..1, &reason);
    cluster.run_for(Duration::from_secs(60));
    let mut warnings = cluster.logged_by(0);
    warnings.retain(|line| line.contains("WARN: view"));
    assert!(warnings.len() <= 2, "{warnings:#?}");

    cluster.heal();
    cluster.run_until("the view is built", || build(&cluster).is_built());
}

/// Node 2 has not seen the view's creation, and accepts rows without pointers.
fn build_without_a_replica() -> SimCluster {
    let cluster = start(3, 3);
    cluster.partition(&[2]);
    create_view(&cluster);
    write(&cluster, 2, 0..ROWS, "new", One);
    // Its messages to its peers expire.
    cluster.run_for(Duration::from_secs(30));
    cluster.heal();
    cluster
}

/// The pointers reach all replicas, but their rows only node 2, which the sweep then omits.
fn sweep_without_a_replica() -> SimCluster {
    let cluster = start(3, 3);
    create_view(&cluster);
    let base = cluster.node(0).metadata().schema().table("k", "t").unwrap().id;
    let interceptor = Interceptor::install(move |message| {
        if message.verb != Verb::Mutation {
            return None;
        }
        let mutations = [mutation_message::decode(&message.payload).unwrap().mutation];
        let is_base_row = tables_of(&mutations).any(|table| table == base);
        is_base_row.then_some(VerbFault::Fail(failure::OVERLOADED))
    });
    write(&cluster, 2, 0..ROWS, "new", One);
    cluster.run_for(Duration::from_secs(1));
    cluster.stop(2);
    drop(interceptor);
    // Without the hints of the deletions, node 2 could bring the pointers back.
    for node in [0, 1] {
        cluster.node(node).managed().hints().unwrap().set_enabled(true);
    }
    assert_eq!(sweep(&cluster), ROWS as u64);
    // The omission must outlive the nodes that recorded it.
    for node in [0, 1] {
        cluster.stop(node);
    }
    for node in cluster.nodes() {
        cluster.start(node);
    }
    cluster
}

#[test]
fn view_is_filled_again_when_an_absent_replica_returns() {
    for scenario in [build_without_a_replica, sweep_without_a_replica] {
        let run = || {
            let cluster = scenario();
            cluster.await_all_up();
            cluster.run_for(Duration::from_secs(10));
            assert_eq!(count(&cluster, "k.t", All), ROWS);
            count(&cluster, "k.v", All)
        };
        assert_eq!(run(), ROWS);
        assert!(InjectedFault::SkipViewRefill.scope(run) < ROWS);
    }
}

#[test]
fn refill_follows_the_removal_of_the_absent_replica() {
    let cluster = start(4, 3);
    write(&cluster, 0, 0..ROWS, "old", Quorum);
    cluster.destroy(3);
    create_view(&cluster);
    cluster.run_for(Duration::from_secs(30));
    assert!(!build(&cluster).omitted().is_empty());
    cluster.admin(0, RemoveNode { target: cluster.ip(3).to_string(), force: false }).unwrap();
    await_members(&cluster, &[0, 1, 2]);
    await_refill(&cluster);
    assert_eq!(count(&cluster, "k.v", All), ROWS);
}

#[test]
fn build_without_a_quorum_finishes_other_ranges_and_names_the_node() {
    for factor in [1, 2] {
        let cluster = start(4, factor);
        cluster.kill(3);
        cluster.ddl(CREATE_VIEW);
        let node = cluster.ip(3);
        let reason = format!("replicas that are down: {node}; start, replace or remove them");
        await_reason(&cluster, 0..3, &reason);
        cluster.run_for(Duration::from_secs(15));
        let stalled = build(&cluster);
        assert!(!stalled.is_built() && stalled.progress() > 0.2, "{stalled:?}");
        assert!(stalled.omitted().is_empty());
        cluster.await_log(0, "WARN: view scan failed, retrying");

        cluster.start(3);
        cluster.run_until("the view is built", || build(&cluster).is_built());
    }
}

#[test]
fn build_needs_a_quorum_in_each_data_center() {
    let cluster = SimCluster::new(crate::selected_seeds().start, 6).configure(|node, config| {
        config.repair.enabled = false;
        if node >= 3 {
            config.data_center = "far".to_owned();
        }
    });
    let cluster = cluster.start_all();
    cluster.run_for(Duration::from_secs(20));
    let replication = "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3, 'far': 3}";
    cluster.ddl(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
    cluster.ddl(CREATE_TABLE);
    // Only nodes 4 and 5 get the rows, so the other four are a global quorum without them.
    for node in [4, 5] {
        cluster.node(node).managed().hints().unwrap().set_enabled(false);
    }
    cluster.partition(&[4, 5]);
    cluster.run_for(Duration::from_secs(30));
    write(&cluster, 4, 0..ROWS, "old", LocalQuorum);
    cluster.stop(4);
    cluster.stop(5);
    cluster.heal();
    cluster.ddl(CREATE_VIEW);
    let nodes = format!("{}, {}", cluster.ip(4), cluster.ip(5));
    let reason = format!("replicas that are down: {nodes}; start, replace or remove them");
    await_reason(&cluster, 0..4, &reason);

    cluster.start(4);
    cluster.run_until("the view is built", || build(&cluster).is_built());
    cluster.await_serving([4]);
    cluster.run_for(Duration::from_secs(1));
    for node in [0, 3] {
        assert_eq!(cluster.count_rows(node, "SELECT a FROM k.v", LocalQuorum), ROWS);
    }
}

#[test]
fn view_is_built_and_swept_while_ranges_move() {
    let mut cluster = start(4, 3);
    write(&cluster, 0, 0..ROWS, "old", Quorum);
    let interceptor = Interceptor::install(|message| {
        (message.verb == Verb::StreamRange).then_some(VerbFault::Hang)
    });
    let joiner = cluster.add_machine(0);
    cluster.start(joiner);
    let is_moving = || {
        let state = cluster.node(0).metadata().state();
        state.ring != state.pending_ring
    };
    cluster.run_until("ranges move", is_moving);
    create_view(&cluster);
    assert_eq!(count(&cluster, "k.v", Quorum), ROWS);
    write(&cluster, 0, 0..ROWS, "new", Quorum);
    assert_eq!(sweep(&cluster), ROWS as u64);
    assert!(is_moving() && !build(&cluster).omitted().is_empty());

    drop(interceptor);
    await_members(&cluster, &[0, 1, 2, 3, joiner]);
    await_refill(&cluster);
    assert_eq!(count(&cluster, "k.v WHERE s = 'new'", All), ROWS);
}

#[test]
fn range_without_a_quorum_does_not_postpone_the_next_sweep() {
    let cluster = start(5, 2);
    create_view(&cluster);
    cluster.stop(4);
    let sweep_epoch = || build(&cluster).scan(ScanKind::Sweep).map(|sweep| sweep.start_epoch);
    for round in 0..3 {
        let previous = sweep_epoch();
        for row in 0..800 {
            let update = format!("UPDATE k.t SET s = '{round}-{row}' WHERE a = {row}");
            // It fails in the ranges of the stopped node.
            drop(cluster.execute(0, &update, Quorum));
        }
        cluster.run_until("another sweep starts", || sweep_epoch() != previous);
        cluster.run_for(Duration::from_secs(10));
        assert!(build(&cluster).running(ScanKind::Sweep).is_some());
    }
}
