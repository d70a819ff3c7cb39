//! Topology operations: every kind, with aborts, crashes, forced completion and cleanup.

mod steps;
mod unavailable;

use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{
    AbortOperation, Cleanup, CleanupReport, Decommission, DisableHandoff, OperationStatus,
    Operations, Quarantine, Rebuild, RemoveNode, ResumeOperation,
};
use helenus_cluster::operation::OperationPhase;
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::SimCluster;

use super::flush;

const ROWS: u32 = 120;
const SECOND: Duration = Duration::from_secs(1);

/// Starts `nodes` nodes, creates `k.t` and waits until all are metadata voters.
fn setup(seed: u64, nodes: usize, replication_factor: usize) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes);
    let cluster = cluster.configure(|_, config| {
        // Scheduled repair would hide data that an operation failed to stream.
        config.cluster.range_movement.bootstrap_timeout = 30 * SECOND;
        config.repair.enabled = false;
    });
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", replication_factor);
    create_table(&cluster);
    cluster
}

fn create_table(cluster: &SimCluster) {
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, b text)");
    cluster.run_until("voters are promoted", || {
        let voters = cluster.node(0).metadata().state().members.raft_config().voters;
        voters.len() == cluster.nodes().len().min(5)
    });
    await_idle(cluster);
    cluster.await_all_up();
}

fn insert(cluster: &SimCluster, rows: Range<u32>, consistency: Consistency) {
    for row in rows {
        let cql = format!("INSERT INTO k.t (a, b) VALUES ({row}, '{row:0>200}')");
        cluster.execute(0, &cql, consistency).unwrap();
    }
}

fn rows(cluster: &SimCluster, node: usize, consistency: Consistency) -> u32 {
    u32::try_from(cluster.count_rows(node, "SELECT a FROM k.t", consistency)).unwrap()
}

/// Checks that each of `nodes` returns all rows of the ranges that it replicates on its own.
#[track_caller]
fn assert_complete(cluster: &SimCluster, nodes: &[usize], expected: u32) {
    for node in nodes {
        assert_eq!(rows(cluster, *node, Consistency::One), expected, "node {node}");
    }
}

fn operations(cluster: &SimCluster) -> Vec<OperationStatus> {
    serde_json::from_value(cluster.admin(0, Operations::default()).unwrap()).unwrap()
}

/// Waits until the latest operation of `kind` satisfies `condition`, and returns it.
#[track_caller]
fn await_operation(
    cluster: &SimCluster,
    kind: &str,
    condition: impl Fn(&OperationStatus) -> bool,
) -> OperationStatus {
    for _ in 0..600 {
        let latest = operations(cluster).into_iter().rfind(|status| status.kind == kind);
        if let Some(status) = latest.filter(&condition) {
            return status;
        }
        cluster.run_for(SECOND / 5);
    }
    panic!("{kind} did not reach the expected state: {:#?}", operations(cluster));
}

#[track_caller]
fn await_waiting(cluster: &SimCluster, kind: &str, reason: &str) -> OperationStatus {
    await_operation(cluster, kind, |op| op.waiting.as_ref().is_some_and(|w| w.contains(reason)))
}

/// Runs the cluster in small steps until node 0 sees an operation in `phase`, and returns its id.
#[track_caller]
fn await_phase(cluster: &SimCluster, phase: OperationPhase) -> u64 {
    let node = cluster.node(0);
    for _ in 0..600_000 {
        if let Some(op) = node.metadata().state().operations.active().find(|op| op.phase == phase) {
            return op.id.0;
        }
        cluster.run_for(Duration::from_micros(100));
    }
    panic!("no operation reached the {phase} phase: {:#?}", operations(cluster));
}

#[track_caller]
fn await_idle(cluster: &SimCluster) {
    for _ in 0..600 {
        let state = cluster.node(0).metadata().state();
        if state.operations.active().next().is_none() && state.transition.is_none() {
            return cluster.run_for(SECOND);
        }
        cluster.run_for(SECOND / 5);
    }
    panic!("operations did not finish: {:#?}", operations(cluster));
}

/// Crashes `nodes` and waits until every other node has marked them down.
fn crash(cluster: &SimCluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.crash(*node));
    cluster.run_for(15 * SECOND);
}

fn removal(cluster: &SimCluster, node: usize, force: bool) -> RemoveNode {
    RemoveNode { target: cluster.ip(node).to_string(), force }
}

fn alter(cluster: &SimCluster, replication: &str) {
    cluster.ddl(&format!("ALTER KEYSPACE k WITH replication = {{{replication}}}"));
}

fn member_count(cluster: &SimCluster) -> usize {
    cluster.node(0).metadata().state().members.active().count()
}

/// Inserts `rows` at QUORUM while `node` is down, and loses its hints.
fn insert_without(cluster: &SimCluster, node: usize, rows: Range<u32>) {
    cluster.admin(0, DisableHandoff).unwrap();
    crash(cluster, &[node]);
    insert(cluster, rows, Consistency::Quorum);
    cluster.start(node);
    cluster.await_serving([node]);
    cluster.await_all_up();
}

fn sstable_bytes(cluster: &SimCluster, node: usize) -> u64 {
    let node = cluster.node(node);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    node.engine().statistics().table_stats(table).unwrap().sstable_bytes
}

/// Removes one of four nodes after each of two others has missed writes, and returns the rows that
/// the least complete remaining replica holds.
fn remove_with_stale_replicas() -> u32 {
    let cluster = setup(301, 4, 3);
    insert_without(&cluster, 1, 0..ROWS / 2);
    insert_without(&cluster, 2, ROWS / 2..ROWS);
    crash(&cluster, &[3]);
    cluster.admin(1, removal(&cluster, 3, false)).unwrap();
    await_idle(&cluster);
    assert_eq!(member_count(&cluster), 3);
    // Node 0 has missed no write, so it lacks only what it failed to stream.
    rows(&cluster, 0, Consistency::One)
}

#[test]
fn removal_repairs_against_all_live_replicas() {
    assert_eq!(remove_with_stale_replicas(), ROWS);
    assert!(InjectedFault::ReplaceFromSingleReplica.scope(remove_with_stale_replicas) < ROWS);
    assert!(InjectedFault::SkipStreamRange.scope(remove_with_stale_replicas) < ROWS);
}

#[test]
fn removal_that_would_lose_data_must_be_forced() {
    let cluster = setup(302, 3, 3);
    cluster.create_keyspace("single", 1);
    cluster.ddl("CREATE TABLE single.t (a int PRIMARY KEY)");
    insert(&cluster, 0..ROWS, Consistency::All);
    assert!(cluster.admin(0, removal(&cluster, 2, true)).unwrap_err().contains("is up"));
    crash(&cluster, &[2]);
    let error = cluster.admin(0, removal(&cluster, 2, false)).unwrap_err();
    assert!(error.contains("only replica of some ranges (keyspaces: single)"), "{error}");
    cluster.admin(0, removal(&cluster, 2, true)).unwrap();
    assert_complete(&cluster, &[0, 1], ROWS);
    assert_eq!(cluster.count_rows(0, "SELECT a FROM single.t", Consistency::One), 0);
}

#[test]
fn forced_removal_completes_while_a_receiver_is_down() {
    let cluster = setup(303, 5, 3);
    insert(&cluster, 0..ROWS, Consistency::All);
    crash(&cluster, &[3, 4]);
    let error = cluster.admin(0, removal(&cluster, 4, false)).unwrap_err();
    assert!(error.contains("too few other replicas") && error.contains("keyspaces: k"), "{error}");
    cluster.admin(0, removal(&cluster, 4, true)).unwrap();
    let has_skipped_ranges = || !cluster.node(0).metadata().state().skipped_ranges.is_empty();
    assert!(has_skipped_ranges());
    cluster.start(3);
    cluster.await_serving([3]);
    cluster.run_until("the skipped ranges are repaired", || !has_skipped_ranges());
    assert_complete(&cluster, &[0, 1, 2, 3], ROWS);
}

#[test]
fn dead_nodes_are_removed_concurrently() {
    let cluster = setup(304, 5, 5);
    insert(&cluster, 0..ROWS, Consistency::Quorum);
    crash(&cluster, &[3, 4]);
    cluster.admin_detached(0, removal(&cluster, 3, false)).unwrap();
    await_waiting(&cluster, "removenode", "helenus removenode");
    insert(&cluster, ROWS..ROWS + 10, Consistency::Quorum);
    cluster.admin(1, removal(&cluster, 4, false)).unwrap();
    await_idle(&cluster);
    assert_eq!(member_count(&cluster), 3);
    assert_complete(&cluster, &[0, 1, 2], ROWS + 10);
}

#[test]
fn decommission_names_the_dead_node_and_completes_once_it_is_removed() {
    let cluster = setup(305, 5, 3);
    insert(&cluster, 0..ROWS, Consistency::Quorum);
    crash(&cluster, &[4]);
    cluster.admin_detached(3, Decommission { force: false }).unwrap();
    let id = await_waiting(&cluster, "decommission", &format!("{}:7000 is down", cluster.ip(4))).id;
    cluster.admin(2, AbortOperation { id }).unwrap();
    assert_eq!(cluster.normal_member_count(0), 5);
    cluster.admin_detached(3, Decommission { force: false }).unwrap();
    cluster.admin(0, removal(&cluster, 4, false)).unwrap();
    await_idle(&cluster);
    assert_eq!(member_count(&cluster), 3);
    assert_complete(&cluster, &[0, 1, 2], ROWS);
    let error = cluster.admin(0, AbortOperation { id: id + 1 }).unwrap_err();
    assert!(error.contains("already completed"), "{error}");
}

#[test]
fn node_that_dies_while_leaving_can_be_removed() {
    for phase in [OperationPhase::Streaming, OperationPhase::Transition] {
        let cluster = setup(306, 4, 3);
        insert(&cluster, 0..ROWS, Consistency::Quorum);
        let _request =
            cluster.spawn(cluster.admin_request(3, Decommission { force: false }.into()));
        let id = await_phase(&cluster, phase);
        crash(&cluster, &[3]);
        if phase == OperationPhase::Transition {
            let error = cluster.admin(0, AbortOperation { id }).unwrap_err();
            assert!(error.contains("ownership has changed"), "{error}");
        }
        cluster.admin(0, removal(&cluster, 3, false)).unwrap();
        await_idle(&cluster);
        assert_eq!(member_count(&cluster), 3);
        assert_complete(&cluster, &[0, 1, 2], ROWS);
    }
}

#[test]
fn aborted_removal_lets_the_node_return() {
    let cluster = setup(307, 5, 5);
    insert(&cluster, 0..ROWS, Consistency::All);
    crash(&cluster, &[3, 4]);
    cluster.admin_detached(0, removal(&cluster, 3, false)).unwrap();
    let id = await_waiting(&cluster, "removenode", "is down").id;
    cluster.admin(0, AbortOperation { id }).unwrap();
    cluster.run_for(SECOND);
    [3, 4].into_iter().for_each(|node| cluster.start(node));
    cluster.await_serving([3, 4]);
    cluster.await_all_up();
    assert_eq!(rows(&cluster, 3, Consistency::All), ROWS);
}

/// Crashes the new node, a source or all nodes in each phase of a bootstrap.
#[test]
fn bootstrap_survives_a_crash_in_each_phase() {
    use OperationPhase::{Registered, Streaming, Transition};
    for (seed, phase) in (310..).zip([Registered, Streaming, Transition]) {
        for victims in [&[3][..], &[1], &[0, 1, 2, 3]] {
            let mut cluster = setup(seed, 3, 3);
            insert(&cluster, 0..ROWS / 2, Consistency::All);
            let joiner = cluster.add_machine(0);
            cluster.start(joiner);
            await_phase(&cluster, phase);
            victims.iter().for_each(|node| cluster.crash(*node));
            victims.iter().for_each(|node| cluster.start(*node));
            cluster.await_serving(0..4);
            await_idle(&cluster);
            cluster.await_all_up();
            assert_complete(&cluster, &[0, 1, 2, 3], ROWS / 2);
        }
    }
}

#[test]
fn dead_joining_node_is_aborted_after_the_timeout() {
    for phase in [OperationPhase::Registered, OperationPhase::Streaming] {
        let mut cluster = setup(315, 3, 3);
        insert(&cluster, 0..10, Consistency::All);
        let joiner = cluster.add_machine(0);
        cluster.start(joiner);
        await_phase(&cluster, phase);
        crash(&cluster, &[joiner]);
        await_waiting(&cluster, "bootstrap", "bootstrap_timeout");
        await_operation(&cluster, "bootstrap", |status| status.phase == "aborted");
        insert(&cluster, 10..20, Consistency::All);
        if phase == OperationPhase::Streaming {
            cluster.start(joiner);
            let message = cluster.await_failure(joiner);
            assert!(message.contains(" aside"), "{message}");
        }
    }
}

#[test]
fn bootstrap_resumes_from_its_checkpoints() {
    let mut cluster = setup(316, 3, 3);
    insert(&cluster, 0..4 * ROWS, Consistency::All);
    let joiner = cluster.add_machine(0);
    cluster.machines[joiner].config.cluster.stream.throughput = 8 << 10;
    cluster.start(joiner);
    let before = await_operation(&cluster, "bootstrap", |status| status.ranges_completed > 0);
    cluster.crash(joiner);
    let down = await_waiting(&cluster, "bootstrap", "is down");
    assert!(
        (before.ranges_completed..down.ranges_total).contains(&down.ranges_completed),
        "{down:?}"
    );
    cluster.start(joiner);
    let streaming = await_operation(&cluster, "bootstrap", |status| status.bytes > 0);
    assert!(streaming.ranges_completed >= down.ranges_completed, "{streaming:?}");
    cluster.await_serving([joiner]);
    await_idle(&cluster);
    assert_complete(&cluster, &[joiner], 4 * ROWS);
}

#[test]
fn bootstrap_waits_for_the_only_holder_of_a_write() {
    let mut cluster = setup(319, 3, 3);
    cluster.admin(0, DisableHandoff).unwrap();
    crash(&cluster, &[1, 2]);
    insert(&cluster, 0..ROWS, Consistency::One);
    cluster.run_for(15 * SECOND);
    cluster.crash(0);
    [1, 2].into_iter().for_each(|node| cluster.start(node));
    cluster.await_serving([1, 2]);
    let joiner = cluster.add_machine(0);
    cluster.start(joiner);
    cluster.run_for(120 * SECOND);

    cluster.start(0);
    cluster.await_serving([0, joiner]);
    await_idle(&cluster);
    cluster.await_all_up();
    cluster.admin(0, Cleanup::default()).unwrap();
    assert_eq!(rows(&cluster, 0, Consistency::All), ROWS);
}

#[test]
fn previous_replicas_clean_up_even_after_missing_the_change() {
    let mut cluster = setup(317, 3, 3);
    insert(&cluster, 0..ROWS, Consistency::All);
    (0..3).for_each(|node| flush(&cluster, node));
    let before = sstable_bytes(&cluster, 0);
    // Node 2 is down, so the ranges that it gives up come from the other two.
    crash(&cluster, &[2]);
    let joiner = cluster.add_machine(0);
    cluster.start(joiner);
    let id = await_waiting(&cluster, "bootstrap", "gives up a range and is down").id;
    cluster.admin(0, ResumeOperation { id, force: true }).unwrap();
    cluster.await_serving([joiner]);
    await_idle(&cluster);
    let report = cluster.admin(0, Cleanup::default()).unwrap();
    let report: CleanupReport = serde_json::from_value(report).unwrap();
    assert!(report.bytes_freed > 0 && report.bytes_freed == before - sstable_bytes(&cluster, 0));
    cluster.start(2);
    cluster.await_serving([2]);
    cluster.run_until("cleanup", || (1..3).all(|node| sstable_bytes(&cluster, node) < before));
    assert_complete(&cluster, &[0, 1, 2, 3], ROWS);
}

#[test]
fn aborted_replication_change_restores_the_options_and_cleans_up() {
    let cluster = setup(318, 4, 3);
    insert(&cluster, 0..ROWS, Consistency::All);
    (0..4).for_each(|node| flush(&cluster, node));
    let (options, before) = (
        cluster.node(0).metadata().schema().keyspace("k").unwrap().options.clone(),
        sstable_bytes(&cluster, 0),
    );
    crash(&cluster, &[3]);
    alter(&cluster, "'class': 'SimpleStrategy', 'replication_factor': 4");
    let id = await_waiting(&cluster, "replication change", "is down").id;
    cluster.run_until("node 0 streams", || sstable_bytes(&cluster, 0) > before);
    cluster.admin(1, AbortOperation { id }).unwrap();
    assert_eq!(cluster.node(0).metadata().schema().keyspace("k").unwrap().options, options);
    await_operation(&cluster, "replication change", |status| status.phase == "aborted");
    cluster.run_until("cleanup", || sstable_bytes(&cluster, 0) <= before);
    assert_eq!(rows(&cluster, 0, Consistency::Quorum), ROWS);
}

/// Starts three nodes in `datacenter1` and two in `far`, which all replicate `k.t`.
fn two_data_centers(seed: u64, replication: &str) -> SimCluster {
    let cluster = SimCluster::new(seed, 5).configure(|node, config| {
        config.repair.enabled = false;
        if node >= 3 {
            config.data_center = "far".to_owned();
        }
    });
    let cluster = cluster.start_all();
    cluster.ddl(&format!(
        "CREATE KEYSPACE k WITH replication = {{'class': 'NetworkTopologyStrategy', {replication}}}"
    ));
    create_table(&cluster);
    cluster
}

#[test]
fn lost_data_center_can_be_removed() {
    let cluster = two_data_centers(319, "'datacenter1': 2, 'far': 2");
    insert(&cluster, 0..ROWS, Consistency::LocalQuorum);
    crash(&cluster, &[3, 4]);
    alter(&cluster, "'class': 'NetworkTopologyStrategy', 'datacenter1': 2, 'far': 0");
    let status = await_waiting(&cluster, "replication change", "--force");
    assert!(status.waiting.unwrap().contains(&format!("resume {} --force", status.id)));
    insert(&cluster, ROWS..ROWS + 10, Consistency::LocalQuorum);
    cluster.admin(0, ResumeOperation { id: status.id, force: true }).unwrap();
    for node in [3, 4] {
        cluster.admin(0, removal(&cluster, node, false)).unwrap();
    }
    assert_eq!(member_count(&cluster), 3);
    assert_eq!(rows(&cluster, 1, Consistency::All), ROWS + 10);
}

#[test]
fn rebuild_fetches_missing_rows_from_the_source_data_center() {
    let cluster = two_data_centers(320, "'datacenter1': 3, 'far': 2");
    insert_without(&cluster, 4, 0..ROWS);
    assert_eq!(rows(&cluster, 4, Consistency::LocalOne), 0);
    let rebuild = |name: &str| Rebuild {
        source_data_center: Some(name.to_owned()),
        keyspace: Some("k".to_owned()),
    };
    assert!(cluster.admin(4, rebuild("nowhere")).unwrap_err().contains("data center nowhere"));
    crash(&cluster, &[3]);
    cluster.admin_detached(4, rebuild("far")).unwrap();
    let id = await_waiting(&cluster, "rebuild", "too few replicas").id;
    cluster.admin(0, AbortOperation { id }).unwrap();
    // The rebuild continues after a restart.
    cluster.admin_detached(4, rebuild("datacenter1")).unwrap();
    cluster.restart(4);
    await_operation(&cluster, "rebuild", |status| status.phase == "completed");
    assert_eq!(rows(&cluster, 4, Consistency::LocalOne), ROWS);
}

#[test]
fn tables_may_be_created_truncated_and_dropped_during_a_bootstrap() {
    let mut cluster = setup(321, 3, 3);
    cluster.ddl("CREATE TABLE k.dropped (a int PRIMARY KEY)");
    insert(&cluster, 0..4 * ROWS, Consistency::All);
    let joiner = cluster.add_machine(0);
    cluster.machines[joiner].config.cluster.stream.throughput = 8 << 10;
    cluster.start(joiner);
    await_operation(&cluster, "bootstrap", |status| status.ranges_completed > 0);
    cluster.ddl("TRUNCATE k.t");
    cluster.ddl("DROP TABLE k.dropped");
    cluster.ddl("CREATE TABLE k.created (a int PRIMARY KEY)");
    insert(&cluster, 0..10, Consistency::All);
    for row in 0..20 {
        let cql = format!("INSERT INTO k.created (a) VALUES ({row})");
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
    cluster.await_serving([joiner]);
    await_idle(&cluster);
    assert_complete(&cluster, &[joiner], 10);
    assert_eq!(cluster.count_rows(joiner, "SELECT a FROM k.created", Consistency::One), 20);
}

#[test]
fn forced_bootstrap_falls_back_from_an_incomplete_giver() {
    let mut cluster = setup(322, 3, 3);
    insert(&cluster, 0..4 * ROWS, Consistency::All);
    flush(&cluster, 0);
    // Without node 2, node 0 cannot recover from the corruption.
    crash(&cluster, &[2]);
    let (path, bytes) = super::sstable(&cluster, 0, "t");
    cluster.disk(0).flip_bit(&path, bytes).unwrap();
    let files = vec![path.file_name().unwrap().to_string_lossy().into_owned()];
    cluster.admin(0, Quarantine { files }).unwrap();
    let joiner = cluster.add_machine(0);
    cluster.start(joiner);
    let id = await_waiting(&cluster, "bootstrap", "too few replicas").id;
    cluster.admin(1, ResumeOperation { id, force: true }).unwrap();
    cluster.await_serving([joiner]);
    assert_complete(&cluster, &[joiner], 4 * ROWS);
}

/// Starts an empty node at the address of `node`, and waits until it has streamed some ranges.
fn start_slow_replacement(cluster: &mut SimCluster, node: usize) -> u64 {
    cluster.machines[node].config.cluster.stream.throughput = 4 << 10;
    let earlier = operations(cluster).len();
    cluster.start_empty(node);
    let is_streaming = |op: &OperationStatus| op.id > earlier as u64 && op.ranges_total > 0;
    await_operation(cluster, "replace", is_streaming).id
}

#[test]
fn failed_replacement_keeps_quorum_available_and_can_be_replaced() {
    let mut cluster = setup(330, 3, 3);
    insert(&cluster, 0..4 * ROWS, Consistency::All);
    crash(&cluster, &[2]);
    let first = start_slow_replacement(&mut cluster, 2);
    insert(&cluster, 1000..1010, Consistency::Quorum);
    crash(&cluster, &[2]);
    await_waiting(&cluster, "replace", "is down");
    insert(&cluster, 1010..1020, Consistency::Quorum);
    insert(&cluster, 1020..1030, Consistency::One);
    let second = start_slow_replacement(&mut cluster, 2);
    assert!(operations(&cluster).iter().any(|op| op.id == first && op.phase == "aborted"));
    cluster.admin(1, AbortOperation { id: second }).unwrap();
    assert!(cluster.await_failure(2).contains(" aside"));
    insert(&cluster, 1030..1040, Consistency::Quorum);
    cluster.machines[2].config.cluster.stream.throughput = 0;
    cluster.start_empty(2);
    cluster.await_serving([2]);
    await_idle(&cluster);
    assert_eq!(member_count(&cluster), 3);
    assert_complete(&cluster, &[0, 1, 2], 4 * ROWS + 40);
}

#[test]
fn replacement_survives_a_crash_in_each_phase() {
    use OperationPhase::{Registered, Streaming, Transition};
    for (seed, phase) in (331..).zip([Registered, Streaming, Transition]) {
        for victims in [&[2][..], &[0, 1, 2]] {
            let cluster = setup(seed, 3, 3);
            insert_without(&cluster, 1, 0..ROWS / 2);
            crash(&cluster, &[2]);
            cluster.start_empty(2);
            await_phase(&cluster, phase);
            victims.iter().for_each(|node| cluster.crash(*node));
            victims.iter().for_each(|node| cluster.start(*node));
            cluster.await_serving(0..3);
            await_idle(&cluster);
            assert_eq!(member_count(&cluster), 3);
            assert_complete(&cluster, &[2], ROWS / 2);
        }
    }
}

#[test]
fn dead_nodes_are_replaced_concurrently() {
    let cluster = setup(335, 5, 5);
    insert(&cluster, 0..ROWS, Consistency::Quorum);
    crash(&cluster, &[3, 4]);
    [3, 4].into_iter().for_each(|node| cluster.start_empty(node));
    cluster.await_serving([3, 4]);
    await_idle(&cluster);
    assert_eq!(member_count(&cluster), 5);
    assert_complete(&cluster, &[3, 4], ROWS);
}

#[test]
fn replacement_that_loses_its_quorum_waits_until_forced() {
    let mut cluster = setup(336, 5, 3);
    insert(&cluster, 0..4 * ROWS, Consistency::All);
    crash(&cluster, &[4]);
    let id = start_slow_replacement(&mut cluster, 4);
    crash(&cluster, &[3]);
    await_waiting(&cluster, "replace", &format!("resume {id} --force"));
    cluster.admin(0, ResumeOperation { id, force: true }).unwrap();
    cluster.await_serving([4]);
    assert_complete(&cluster, &[4], 4 * ROWS);
}
