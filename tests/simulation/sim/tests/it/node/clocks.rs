//! Wrong clocks: jumps, offsets, and the remedies of docs/operate/maintenance.md.

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, QueryOptions};
use helenus_admin::Repair;
use helenus_cluster::health::Condition;
use helenus_platform::clock::Clock;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::random::Random;
use helenus_replica::{ReplicaWrite, batchlog};
use helenus_sim::SimCluster;
use helenus_storage::model::Token;

use super::streaming::local_rows;
use super::{compact, flush, insert_mutation};

const SECOND: Duration = Duration::from_secs(1);
const SECOND_MICROS: i64 = 1_000_000;
const HOUR_MICROS: i64 = 3600 * SECOND_MICROS;
const YEAR_MICROS: i64 = 365 * 24 * HOUR_MICROS;

fn start(nodes: usize) -> SimCluster {
    let cluster = SimCluster::new(crate::selected_seeds().start, nodes);
    let cluster = cluster.configure(|_, config| config.repair.enabled = false).start_all();
    cluster.await_all_up();
    create_schema(&cluster);
    cluster
}

fn create_schema(cluster: &SimCluster) {
    cluster.create_keyspace("k", cluster.machines.len());
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
}

fn step(cluster: &SimCluster, node: usize, micros: i64) {
    cluster.machines[node].group.step_wall_clock(micros);
}

pub(crate) fn step_all(cluster: &SimCluster, micros: i64) {
    for node in cluster.nodes() {
        step(cluster, node, micros);
    }
}

fn is_suspect(cluster: &SimCluster, node: usize) -> bool {
    cluster.node(node).managed().store.health.conditions().contains(Condition::SuspectClock)
}

#[track_caller]
pub(super) fn await_trusted(cluster: &SimCluster) {
    cluster.run_for(SECOND);
    cluster.run_until("no clock is suspect", || !cluster.nodes().any(|n| is_suspect(cluster, n)));
}

#[track_caller]
fn run(cluster: &SimCluster, node: usize, cql: &str) {
    cluster.execute(node, cql, Consistency::All).unwrap();
}

#[track_caller]
fn assert_rejects(cluster: &SimCluster, node: usize, offset_micros: i64) {
    let direction = if offset_micros > 0 { "s ahead of" } else { "s behind" };
    for cql in ["INSERT INTO k.t (a) VALUES (0)", "SELECT a FROM k.t"] {
        let error = cluster.execute(node, cql, Consistency::One).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Bootstrapping);
        assert!(error.message.contains(direction), "{}", error.message);
    }
}

/// Returns by how much the plain and conditional writes of all nodes miss the true time plus
/// `offset_micros` at most.
#[track_caller]
fn timestamp_error(cluster: &SimCluster, offset_micros: i64) -> i64 {
    let mut error_max = 0;
    for node in cluster.nodes() {
        for condition in ["", "IF NOT EXISTS"] {
            let key = cluster.random.below(1 << 30);
            run(cluster, node, &format!("INSERT INTO k.t (a, v) VALUES ({key}, 1) {condition}"));
            let select = format!("SELECT WRITETIME(v) FROM k.t WHERE a = {key}");
            let rows = cluster.execute(node, &select, Consistency::All).unwrap();
            let bytes = rows.iter().next().unwrap()[0].unwrap().try_into().unwrap();
            let error = i64::from_be_bytes(bytes) - cluster.clock.wall_micros() - offset_micros;
            error_max = error_max.max(error.abs());
        }
    }
    error_max
}

/// Sets one clock a year ahead for two seconds, then restarts that node and adds another. Returns
/// the lasting effects.
fn damage_of_excursion() -> Vec<&'static str> {
    let mut cluster = start(3);
    step(&cluster, 1, YEAR_MICROS);
    for cql in ["INSERT INTO k.t (a) VALUES (1)", "INSERT INTO k.t (a) VALUES (2) IF NOT EXISTS"] {
        if cluster.execute(1, cql, Consistency::Quorum).is_err() {
            run(&cluster, 0, cql);
        }
    }
    cluster.run_for(2 * SECOND);
    step(&cluster, 1, -YEAR_MICROS);
    cluster.restart(1);
    let new_node = cluster.add_machine(0);
    cluster.start(new_node);
    cluster.await_all_up();
    cluster.run_until("the join ends", || cluster.node(0).metadata().state().transition.is_none());

    let mut damage = Vec::new();
    run(&cluster, 0, "DELETE FROM k.t WHERE a IN (1, 2)");
    if cluster.count_rows(0, "SELECT a FROM k.t", Consistency::All) > 0 {
        damage.push("rows cannot be deleted");
    }
    if timestamp_error(&cluster, 0) > SECOND_MICROS {
        damage.push("new timestamps are wrong");
    }
    damage
}

#[test]
fn excursion_leaves_no_damage() {
    assert_eq!(damage_of_excursion(), [""; 0]);
}

#[test]
fn skipped_clock_check_is_detected() {
    assert_eq!(InjectedFault::SkipClockCheck.scope(damage_of_excursion).len(), 2);
}

#[test]
fn suspect_node_remains_a_replica() {
    let cluster = start(3);
    cluster.create_keyspace("sole", 1);
    cluster.ddl("CREATE TABLE sole.c (a int PRIMARY KEY, n counter)");
    run(&cluster, 0, "INSERT INTO k.t (a) VALUES (100) USING TTL 600");
    // One of them is the metadata leader.
    for (node, offset) in [YEAR_MICROS, -YEAR_MICROS, 6 * SECOND_MICROS].into_iter().enumerate() {
        let other = (node + 1) % 3;
        step(&cluster, node, offset);
        assert_rejects(&cluster, node, offset);
        cluster.run_for(12 * SECOND);
        assert_rejects(&cluster, node, offset);
        assert!(cluster.nodes().all(|n| is_suspect(&cluster, n) == (n == node)));
        run(&cluster, other, &format!("CREATE TABLE k.t{node} (a int PRIMARY KEY)"));
        for key in 0..8 {
            run(&cluster, other, &format!("UPDATE sole.c SET n = n + 1 WHERE a = {key}"));
            run(&cluster, other, &format!("UPDATE k.t SET v = {node} WHERE a = {key} IF v != 9"));
        }
        flush(&cluster, node);
        compact(&cluster, node);
        step(&cluster, node, -offset);
        let select = "SELECT a FROM k.t WHERE a = 100";
        assert_eq!(cluster.count_rows(node, select, Consistency::All), 1);
        await_trusted(&cluster);
    }
    assert!(timestamp_error(&cluster, 0) < SECOND_MICROS);
}

#[test]
fn suspect_node_purges_nothing() {
    let cluster = start(3);
    cluster.create_keyspace("sole", 1);
    cluster.ddl("CREATE TABLE sole.t (a int PRIMARY KEY) WITH gc_grace_seconds = 2");
    for key in 0..30 {
        run(&cluster, 0, &format!("DELETE FROM sole.t WHERE a = {key}"));
    }
    let tombstones_after_compaction = || {
        flush(&cluster, 1);
        compact(&cluster, 1);
        let table = cluster.node(1).metadata().schema().table("sole", "t").unwrap().id;
        cluster.node(1).engine().statistics().table_stats(table).unwrap().tombstones
    };
    step(&cluster, 1, 60 * SECOND_MICROS);
    cluster.run_for(5 * SECOND);
    assert!(tombstones_after_compaction() > 0);
    step(&cluster, 1, -60 * SECOND_MICROS);
    await_trusted(&cluster);
    assert_eq!(tombstones_after_compaction(), 0);
}

#[test]
fn drifting_clock_is_outvoted() {
    let cluster = start(3);
    cluster.machines[2].group.set_drift(-400_000);
    cluster.run_until("the clock is suspect", || is_suspect(&cluster, 2));
    assert_rejects(&cluster, 2, -1);
    cluster.machines[2].group.reset_clock();
    await_trusted(&cluster);
    assert!(timestamp_error(&cluster, 0) < SECOND_MICROS);
}

#[test]
fn node_that_starts_with_a_wrong_clock_is_suspect() {
    let mut cluster = start(3);
    let mut cases = vec![(1, 2 * YEAR_MICROS), (2, -HOUR_MICROS)];
    for offset in [2 * YEAR_MICROS, -2 * YEAR_MICROS] {
        let node = cluster.add_machine(0);
        cases.push((node, offset));
    }
    for (node, offset) in cases {
        cluster.crash(node);
        step(&cluster, node, offset);
        cluster.start_with_seeds(node, &[0]);
        cluster.await_serving([node]);
        assert_rejects(&cluster, node, offset);
        let now = cluster.clock.wall_micros();
        assert!((cluster.node(node).platform().clock.wall_micros() - now).abs() < SECOND_MICROS);
        let generation = cluster.node(node).identity().gossip_generation as i64;
        assert!(generation <= now / SECOND_MICROS + 1);
        step(&cluster, node, -offset);
    }
    cluster.await_all_up();
    assert!(timestamp_error(&cluster, 0) < SECOND_MICROS);
}

#[test]
fn long_downtime_needs_the_confirmation_of_a_peer() {
    let cluster = start(3);
    for node in cluster.nodes() {
        cluster.run_until("the time is recorded", || {
            cluster.node(node).identity().timestamp_ceiling > 0
        });
    }
    for node in cluster.nodes() {
        cluster.crash(node);
    }
    step_all(&cluster, YEAR_MICROS);
    cluster.restart(0);
    assert_rejects(&cluster, 0, YEAR_MICROS);
    // Compose files start each node once the previous one passes such checks.
    run(&cluster, 0, "DESCRIBE KEYSPACES");
    assert_eq!(cluster.count_rows(0, "SELECT key FROM system.local", Consistency::One), 1);
    assert!(cluster.node(0).managed().check_readiness().unwrap().contains("warning"));
    cluster.restart(1);
    cluster.run_until("both are trusted", || !is_suspect(&cluster, 0) && !is_suspect(&cluster, 1));
}

#[test]
fn step_of_all_clocks_is_accepted_unless_it_is_brief() {
    for nodes in [1, 2, 3] {
        let cluster = start(nodes);
        step_all(&cluster, YEAR_MICROS);
        let mut client = cluster.connect(0);
        let insert = cluster.spawn(async move {
            client.execute("INSERT INTO k.t (a) VALUES (1)", Default::default()).await.unwrap()
        });
        cluster.run_for(2 * SECOND);
        step_all(&cluster, -YEAR_MICROS);
        cluster.run_until("the insert completes", || insert.get().is_some());
        assert_eq!(insert.get().unwrap().is_ok(), nodes < 3);
        assert!(timestamp_error(&cluster, 0) < SECOND_MICROS);

        // A suspended machine resumes. In a small cluster, no statement fails.
        step_all(&cluster, 8 * HOUR_MICROS);
        if nodes == 3 {
            await_trusted(&cluster);
        }
        assert!(timestamp_error(&cluster, 8 * HOUR_MICROS) < SECOND_MICROS);
    }
}

#[test]
fn offset_between_two_nodes_only_warns() {
    let cluster = start(2);
    step(&cluster, 1, HOUR_MICROS);
    cluster.await_log(0, "clock skew detected");
    await_trusted(&cluster);
    for node in cluster.nodes() {
        run(&cluster, node, "INSERT INTO k.t (a) VALUES (1)");
    }
}

#[test]
fn guardrail_covers_the_timestamp_of_a_driver() {
    let cluster = SimCluster::new(1, 1).configure(|_, config| {
        config.set("guardrails.maximum_timestamp_fail_threshold", "1d").unwrap();
    });
    let cluster = cluster.start_all();
    create_schema(&cluster);
    let timestamp = Some(cluster.clock.wall_micros() + YEAR_MICROS);
    let options = QueryOptions { timestamp, ..QueryOptions::default() };
    let error = cluster.execute_with(0, "INSERT INTO k.t (a) VALUES (1)", options).unwrap_err();
    assert!(error.message.contains("three days in the future"), "{}", error.message);
    cluster.ddl("ALTER TABLE k.t WITH allow_future_timestamps = true");
    let error = cluster.execute_with(0, "INSERT INTO k.t (a) VALUES (1)", options).unwrap_err();
    assert!(error.message.contains("maximum_timestamp"), "{}", error.message);
    cluster.execute_with(0, "INSERT INTO k.t (a) VALUES (1) USING TIMESTAMP 1", options).unwrap();
}

/// Follows "Recover from timestamps in the future", after all clocks were wrong for some time.
#[test]
fn guide_recovers_from_timestamps_in_the_future() {
    for nodes in [1, 3] {
        let mut cluster = start(nodes);
        step_all(&cluster, YEAR_MICROS);
        await_trusted(&cluster);
        run(&cluster, 0, "INSERT INTO k.t (a, v) VALUES (1, 1)");
        run(&cluster, 0, "INSERT INTO k.t (a, v) VALUES (2, 2) IF NOT EXISTS");
        cluster.run_until("the Paxos bound is in the future", || {
            let state = cluster.node(0).metadata().state();
            state.paxos_repaired(state.schema.keyspace("k").unwrap().id) > 0
        });

        step_all(&cluster, -YEAR_MICROS);
        await_trusted(&cluster);
        cluster.await_log(0, "timestamps in the future");
        if nodes < 3 {
            cluster.machines[0].config.clock.reset_timestamps = true;
            cluster.restart(0);
        }
        cluster.run_for(SECOND);
        let ceiling = cluster.node(0).identity().timestamp_ceiling;
        assert!(ceiling < cluster.clock.wall_micros() + 2 * SECOND_MICROS);

        let rows = cluster.execute(0, "SELECT JSON * FROM k.t", Consistency::All).unwrap();
        assert!(timestamp_error(&cluster, 0) > YEAR_MICROS / 2);
        cluster.ddl("DROP KEYSPACE k");
        create_schema(&cluster);
        for row in rows.iter() {
            let json = String::from_utf8_lossy(row[0].unwrap());
            run(&cluster, 0, &format!("INSERT INTO k.t JSON '{json}'"));
        }
        run(&cluster, 0, "DELETE FROM k.t WHERE a = 2");
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", Consistency::All), 1);
        assert!(timestamp_error(&cluster, 0) < SECOND_MICROS);
    }
}

#[test]
fn read_repair_during_a_jump_drops_no_values() {
    let cluster = SimCluster::new(5, 3).configure(|_, config| {
        config.repair.enabled = false;
        config.cluster.hints.window = Duration::ZERO;
    });
    let cluster = cluster.start_all();
    create_schema(&cluster);
    cluster.stop(2);
    let insert = "INSERT INTO k.t (a, v) VALUES (1, 1) USING TTL 86400";
    cluster.execute(0, insert, Consistency::Quorum).unwrap();
    cluster.start(2);
    cluster.await_all_up();
    let select = "SELECT v FROM k.t WHERE a = 1 AND v = 1 ALLOW FILTERING";
    step_all(&cluster, 48 * HOUR_MICROS);
    await_trusted(&cluster);
    assert_eq!(cluster.count_rows(0, "SELECT v FROM k.t WHERE a = 1", Consistency::All), 0);
    step_all(&cluster, -48 * HOUR_MICROS);
    await_trusted(&cluster);
    assert_eq!(cluster.count_rows(0, select, Consistency::All), 1);
}

/// Writes rows that expire in a day, and makes all clocks jump past that while `disrupt` runs
/// and every node compacts.
fn assert_row_outlives_jump(cluster: &SimCluster, disrupt: impl Fn()) {
    let step_machines = |micros| {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(micros);
        }
        cluster.run_for(15 * SECOND);
    };
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int) WITH gc_grace_seconds = 0");
    for row in 0..20 {
        run(cluster, 0, &format!("INSERT INTO k.t (a, v) VALUES ({row}, 1) USING TTL 86400"));
    }
    step_machines(48 * HOUR_MICROS);
    disrupt();
    cluster.run_for(15 * SECOND);
    for node in cluster.nodes() {
        flush(cluster, node);
        compact(cluster, node);
    }
    step_machines(-48 * HOUR_MICROS);
    await_trusted(cluster);
    assert_eq!(cluster.count_rows(0, "SELECT v FROM k.t", Consistency::All), 20);
}

#[test]
fn rows_outlive_several_restarts_during_a_jump() {
    let cluster = SimCluster::new(5, 2).start_all();
    assert_row_outlives_jump(&cluster, || {
        for _ in 0..3 {
            cluster.restart(1);
            cluster.await_all_up();
            await_trusted(&cluster);
            flush(&cluster, 1);
        }
    });
}

#[test]
fn rows_outlive_a_join_during_a_jump() {
    let cluster = SimCluster::new(5, 2).configure(|_, config| config.cluster.seeds.truncate(1));
    cluster.start(0);
    cluster.await_serving([0]);
    assert_row_outlives_jump(&cluster, || {
        cluster.start(1);
        cluster.await_serving([1]);
        cluster.run_until("node 1 has joined", || cluster.normal_member_count(0) == 2);
    });
}

#[test]
fn ballots_from_a_jump_do_not_block_later_conditional_updates() {
    let cluster = start(3);
    step_all(&cluster, 48 * HOUR_MICROS);
    await_trusted(&cluster);
    run(&cluster, 0, "INSERT INTO k.t (a, v) VALUES (1, 1) IF NOT EXISTS");
    step_all(&cluster, -48 * HOUR_MICROS);
    await_trusted(&cluster);
    cluster.run_for(70 * SECOND);
    for node in cluster.nodes() {
        flush(&cluster, node);
        compact(&cluster, node);
    }
    run(&cluster, 0, "UPDATE k.t SET v = 2 WHERE a = 1 IF v = 1");
}

#[test]
fn paxos_repair_during_a_jump_leaves_no_ballot_in_the_future() {
    let cluster = start(3);
    // The promise of node 0 stays open until a repair runs a round.
    cluster.partition(&[0]);
    let insert = "INSERT INTO k.t (a, v) VALUES (1, 1) IF NOT EXISTS";
    cluster.execute(0, insert, Consistency::Quorum).unwrap_err();
    cluster.heal();
    step_all(&cluster, 48 * HOUR_MICROS);
    cluster.run_for(40 * SECOND);
    step_all(&cluster, -48 * HOUR_MICROS);
    await_trusted(&cluster);
    cluster.run_for(20 * SECOND);
    let error = timestamp_error(&cluster, 0);
    assert!(error < SECOND_MICROS, "{error}");
}

fn repaired_at(cluster: &SimCluster) -> Option<i64> {
    let state = cluster.node(0).metadata().state();
    let table = state.schema.table("k", "t").unwrap().id;
    state.repairs.repaired_at(table, Token(i64::MIN), Token(i64::MAX))
}

#[test]
fn table_that_is_created_during_a_jump_gets_its_first_repair() {
    let cluster = SimCluster::new(5, 3).configure(|_, config| config.repair.enabled = true);
    let cluster = cluster.start_all();
    cluster.await_all_up();
    cluster.create_keyspace("k", 3);
    step_all(&cluster, 48 * HOUR_MICROS);
    await_trusted(&cluster);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY) WITH gc_grace_seconds = 90");
    cluster.run_for(2 * SECOND);
    step_all(&cluster, -48 * HOUR_MICROS);
    await_trusted(&cluster);
    assert_eq!(repaired_at(&cluster), None);
    cluster.run_until("the table is repaired", || repaired_at(&cluster).is_some());
}

/// Returns a cluster whose table was last repaired while the clocks were ahead.
fn repaired_in_the_future(interval: Duration) -> SimCluster {
    let cluster = SimCluster::new(5, 3).configure(move |_, config| {
        config.repair.enabled = true;
        config.repair.interval = interval;
    });
    let cluster = cluster.start_all();
    cluster.await_all_up();
    create_schema(&cluster);
    step_all(&cluster, HOUR_MICROS / 2);
    await_trusted(&cluster);
    cluster.run_for(70 * SECOND);
    cluster.admin(0, Repair::default()).unwrap();
    step_all(&cluster, -HOUR_MICROS / 2);
    await_trusted(&cluster);
    assert!(repaired_at(&cluster) > Some(cluster.clock.wall_micros() / SECOND_MICROS + 1000));
    cluster
}

#[test]
fn periodic_repair_continues_after_one_that_is_dated_in_the_future() {
    let cluster = repaired_in_the_future(60 * SECOND);
    let node = cluster.node(0);
    let mutation = insert_mutation(&node, 1);
    node.services().replica.apply(&ReplicaWrite::local(&[&mutation])).unwrap();
    assert_eq!(local_rows(&cluster, 2), 0);
    cluster.run_until("the row is repaired", || local_rows(&cluster, 2) == 1);
}

#[test]
fn lost_hint_is_repaired_after_a_repair_that_is_dated_in_the_future() {
    let cluster = repaired_in_the_future(86_400 * SECOND);
    cluster.node(0).managed().hints().unwrap().set_enabled(false);
    cluster.partition(&[2]);
    cluster.run_for(20 * SECOND);
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::Quorum).unwrap();
    cluster.heal();
    cluster.run_until("the row is repaired", || local_rows(&cluster, 2) == 1);
}

#[test]
fn abandoned_batch_that_is_dated_in_the_future_is_replayed() {
    let cluster = start(3);
    let node = cluster.node(0);
    let created_micros = cluster.clock.wall_micros() + 48 * HOUR_MICROS;
    let mutation = insert_mutation(&node, 1);
    let mut payload = vec![7; 16];
    payload.extend(batchlog::encode(created_micros, node.metadata().epoch(), &[&mutation]));
    batchlog::store(&node.services().replica, &payload).unwrap();
    cluster.run_until("the batch is replayed", || local_rows(&cluster, 2) == 1);
}

#[test]
fn hints_survive_a_jump() {
    let cluster = start(3);
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 3600");
    cluster.stop(2);
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::Quorum).unwrap();
    cluster.partition_one_way(0, 2);
    cluster.start(2);
    cluster.await_serving([2]);
    step_all(&cluster, 48 * HOUR_MICROS);
    await_trusted(&cluster);
    cluster.run_for(15 * SECOND);
    cluster.heal();
    cluster.run_until("no hints remain", || {
        cluster.node(0).managed().hints().unwrap().backlog().is_empty()
    });
    step_all(&cluster, -48 * HOUR_MICROS);
    await_trusted(&cluster);
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", Consistency::NodeLocal), 1);
}
