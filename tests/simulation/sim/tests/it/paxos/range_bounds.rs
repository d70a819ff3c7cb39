//! Paxos repair while some ranges lack their quorum.

use std::time::Duration;

use cql_lite::wire::Consistency::{All, NodeLocal, One, Quorum, Serial};
use helenus_admin::{Decommission, Repair, ResumeOperation};
use helenus_cluster::range_ballots::RangeBallots;
use helenus_cluster::state::ClusterState;
use helenus_platform::clock::Clock;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::murmur3;
use helenus_storage::model::{KeyspaceId, Token};

use super::Message::{Commit, PaxosRepair, Prepare};
use super::Script;
use crate::node::flush;

fn token(key: u32) -> Token {
    Token(murmur3::token(&key.to_be_bytes()))
}

impl Script {
    fn keyspace_id(&self) -> KeyspaceId {
        self.cluster.node(0).metadata().schema().keyspace("sim").unwrap().id
    }

    pub(super) fn recorded_bounds(&self) -> RangeBallots {
        self.cluster.node(0).metadata().state().paxos_bounds(self.keyspace_id())
    }

    /// Returns keys of `sim` whose replicas include the nodes `on`, and none of `off`.
    fn keys_placed(&self, on: &[usize], off: &[usize]) -> Vec<u32> {
        let is_placed = |key: &u32| {
            let is_replica = |node: &usize| self.is_replica(*node, "sim", &key.to_be_bytes());
            on.iter().all(is_replica) && !off.iter().any(is_replica)
        };
        (0..200).filter(is_placed).collect()
    }

    fn insert_if_absent(&self, node: usize, key: u32) {
        let cql = format!("INSERT INTO sim.t (k) VALUES ({key}) IF NOT EXISTS");
        self.cluster.execute(node, &cql, Quorum).unwrap();
    }

    /// Returns what the Paxos repairs of `nodes` are waiting for.
    pub(super) fn paxos_waits(&self, nodes: &[usize]) -> Vec<String> {
        let tasks = nodes.iter().flat_map(|node| self.cluster.node(*node).task_registry().list());
        let running = tasks.filter(|task| task.kind == "Paxos repair" && !task.state.is_finished());
        running.filter_map(|task| task.waiting).collect()
    }

    /// Leaves a decision in `primary` on node 0, and crashes node 2 before it has committed its lock
    /// in `secondary`. Each table has one replica. Returns the keys of the two rows.
    fn crash_with_open_decision(&self, primary: &str, secondary: &str) -> [u32; 2] {
        let [decided, locked] = [0, 2].map(|node| self.key_on("sim", node));
        let transaction = format!(
            "BEGIN TRANSACTION INSERT INTO {primary} (k) VALUES ({decided}); \
             INSERT INTO {secondary} (k) VALUES ({locked}); COMMIT TRANSACTION"
        );
        self.drop_messages(&[(Commit, &[2])]);
        self.cluster.execute(0, &transaction, Quorum).unwrap_err();
        self.cluster.crash(2);
        self.drop_messages(&[]);
        [decided, locked]
    }

    /// Forces the topology operations that still wait after half a minute.
    pub(super) fn force_operations(&self) {
        self.sleep(Duration::from_secs(30));
        let state = self.cluster.node(0).metadata().state();
        for operation in state.operations.active() {
            let resume = ResumeOperation { id: operation.id.0, force: true };
            self.cluster.admin_detached(0, resume).unwrap();
        }
    }

    fn force_second_replica(&self, keyspace: &str) {
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 2}";
        self.cluster.ddl(&format!("ALTER KEYSPACE {keyspace} WITH replication = {replication}"));
        self.force_operations();
    }
}

/// With one replica, the leader omits the ranges of the dead node. With two, their rounds fail.
fn purge_with_a_node_down(replication_factor: usize) {
    let script = Script::start(3, replication_factor, |_| {});
    let cluster = &script.cluster;
    cluster.ddl("CREATE TABLE sim.t (k int PRIMARY KEY) WITH gc_grace_seconds = 0");
    let free = script.keys_placed(&[0], &[2]);
    let shared = script.keys_placed(&[0, 2], &[]).first().copied();
    let blocked = shared.unwrap_or_else(|| script.key_on("sim", 2));
    script.insert_if_absent(1, free[0]);
    script.insert_if_absent(1, blocked);
    for key in [free[0], blocked] {
        cluster.execute(0, &format!("DELETE FROM sim.t WHERE k = {key}"), All).unwrap();
    }
    cluster.crash(2);

    // The table stays in use, so that its hold must advance instead of ending.
    for _ in 0..25 {
        script.sleep(Duration::from_secs(2));
        script.insert_if_absent(1, free[1]);
    }
    if replication_factor > 1 {
        let tokens = Some((token(free[0]).0 - 1, token(free[0]).0));
        cluster.admin(0, Repair { tokens, ..Repair::default() }).unwrap();
        script.sleep(Duration::from_secs(2));
    }
    let blocked_count = usize::from(shared.is_some());
    assert_eq!(script.kept_tombstones("sim.t"), blocked_count as u64);
    cluster
        .run_until("the other ranges are purged", || script.stored_partitions(0) == blocked_count);
    let bounds = script.recorded_bounds();
    assert!(bounds.at(token(blocked)) < bounds.at(token(free[0])), "{bounds:?}");
    let waits = script.paxos_waits(&[0, 1]);
    let names_remedy = |wait: &String| {
        wait.starts_with(&format!("{}:", cluster.ip(2))) && wait.contains("start or remove")
    };
    assert!(waits.iter().any(names_remedy), "{waits:?}");

    let state = cluster.node(0).metadata().state();
    let snapshot = ClusterState::decode(&state.encode(), state.epoch).unwrap();
    assert_eq!(snapshot.paxos_bounds(script.keyspace_id()), bounds);

    // An acceptor reports what it has purged even if its metadata is older.
    script.sleep(Duration::from_secs(1));
    cluster.restart(0);
    let oldest_state = ClusterState::empty();
    let [purged, kept] = [free[0], blocked].map(|key| {
        let node = cluster.node(0);
        node.services()
            .paxos
            .store
            .bounds_at(&oldest_state, script.keyspace_id(), token(key))
            .repaired
            .0
    });
    assert!(purged >= bounds.at(token(free[0])));
    assert_eq!(kept, bounds.at(token(blocked)));

    cluster.start(2);
    cluster.await_all_up();
    script.await_purge(&[0, 1, 2]);
    cluster.run_until("the keyspace has one bound, and nothing waits", || {
        script.recorded_bounds().is_uniform() && script.paxos_waits(&[0, 1, 2]).is_empty()
    });
    assert_eq!(cluster.count_rows(0, "SELECT k FROM sim.t", All), 1);
}

#[test]
fn dead_sole_replica_holds_back_only_its_own_ranges() {
    purge_with_a_node_down(1);
}

#[test]
fn dead_replica_of_two_holds_back_only_its_own_ranges() {
    purge_with_a_node_down(2);
}

/// A transaction has its decision on node 0, and secondaries on nodes 1 and 2. Node 2 misses its
/// commit, and is down during several repairs. Returns which of the three rows exist in the end.
fn repair_without_a_secondary() -> [bool; 3] {
    let script = Script::start(3, 1, |_| {});
    let cluster = &script.cluster;
    for table in ["a", "b"] {
        let options = "transactional_mode = 'mixed_reads'";
        cluster.ddl(&format!("CREATE TABLE sim.{table} (k int PRIMARY KEY) WITH {options}"));
    }
    let rows =
        [("a", 0), ("b", 1), ("b", 2)].map(|(table, node)| (table, script.key_on("sim", node)));
    let inserts = rows.map(|(table, key)| format!("INSERT INTO sim.{table} (k) VALUES ({key});"));
    let transaction = format!("BEGIN TRANSACTION {} COMMIT TRANSACTION", inserts.join(" "));
    script.drop_messages(&[(Commit, &[2])]);
    cluster.execute(0, &transaction, Quorum).unwrap_err();
    cluster.crash(2);
    script.drop_messages(&[]);

    // The committed secondary need not wait for the decision.
    script.await_purge(&[1]);
    script.sleep(Duration::from_secs(30));

    cluster.start(2);
    cluster.await_all_up();
    script.await_purge(&[0, 1, 2]);
    rows.map(|(table, key)| {
        cluster.count_rows(0, &format!("SELECT k FROM sim.{table} WHERE k = {key}"), Serial) == 1
    })
}

#[test]
fn decision_outlives_the_repairs_that_cannot_commit_a_secondary() {
    assert_eq!(repair_without_a_secondary(), [true; 3]);
    let rows = InjectedFault::PaxosBoundPassesOpenDecision.scope(repair_without_a_secondary);
    assert_eq!(rows, [false, true, false]);
}

#[test]
fn open_decision_does_not_hold_back_the_repair_of_other_ranges_with_its_replicas() {
    let script = Script::start(3, 2, |_| {});
    let cluster = &script.cluster;
    for table in ["a", "b"] {
        let options = "transactional_mode = 'mixed_reads'";
        cluster.ddl(&format!("CREATE TABLE sim.{table} (k int PRIMARY KEY) WITH {options}"));
    }
    let keys = script.keys_placed(&[0, 1], &[2]);
    let locked = script.keys_placed(&[0, 2], &[])[0];
    let transaction = format!(
        "BEGIN TRANSACTION INSERT INTO sim.a (k) VALUES ({}); \
         INSERT INTO sim.b (k) VALUES ({locked}); COMMIT TRANSACTION",
        keys[0]
    );
    script.drop_messages(&[(Commit, &[2])]);
    cluster.execute(0, &transaction, Quorum).unwrap_err();
    cluster.crash(2);
    script.drop_messages(&[]);
    let crashed_at = cluster.clock.wall_micros() / 1_000_000;
    script.sleep(Duration::from_secs(60));

    cluster.admin(0, Repair::default()).unwrap_err();
    let state = cluster.node(0).metadata().state();
    let bounds = script.recorded_bounds();
    let (held, free): (Vec<u32>, Vec<u32>) =
        keys.iter().partition(|key| bounds.at(token(**key)) < bounds.highest());
    assert!(held.contains(&keys[0]) && !free.is_empty(), "{bounds:?}");
    let repaired_at = |key: &u32| {
        state.repairs.repaired_at(script.table_id("sim.a"), token(*key), token(*key)).unwrap()
    };
    assert!(repaired_at(&keys[0]) <= crashed_at);
    assert!(free.iter().all(|key| repaired_at(key) > crashed_at));
}

/// An open decision holds one range of node 0. One SSTable spans that range and the others, with
/// two live rows and the rows that `remove` has deleted or let expire.
fn purge_around_a_held_range(compaction_option: &str, remove: impl Fn(u32) -> String) {
    let script = Script::start(3, 1, |_| {});
    let cluster = &script.cluster;
    for table in ["a", "b"] {
        cluster.ddl(&format!(
            "CREATE TABLE sim.{table} (k int PRIMARY KEY) WITH gc_grace_seconds = 0 \
             AND transactional_mode = 'mixed_reads' \
             AND compaction = {{'class': 'UnifiedCompactionStrategy', {compaction_option}}}"
        ));
    }
    let mut keys = script.keys_placed(&[0], &[]);
    let [decided, _] = script.crash_with_open_decision("sim.a", "sim.b");
    keys.retain(|key| *key != decided);
    keys.sort_by_key(|key| token(*key));
    let [first, removed @ .., last] = &keys[..] else { panic!("{keys:?}") };
    for key in [first, last] {
        cluster.execute(0, &format!("INSERT INTO sim.a (k) VALUES ({key})"), One).unwrap();
    }
    for key in removed {
        cluster.execute(0, &remove(*key), One).unwrap();
    }
    flush(cluster, 0);

    // Tombstones and expired rows cause a compaction only after an hour.
    script.sleep(Duration::from_secs(68 * 60));
    let bounds = script.recorded_bounds();
    let held = removed.iter().filter(|key| bounds.at(token(**key)) == bounds.lowest()).count();
    assert!((1..removed.len() / 2).contains(&held), "{held} of {}", removed.len());
    let stats =
        || cluster.node(0).engine().statistics().table_stats(script.table_id("sim.a")).unwrap();
    assert_eq!(stats().partitions, 2 + held as u64);

    let files = || cluster.node(0).engine().statistics().table_files(script.table_id("sim.a"));
    let purged_files = files();
    script.sleep(Duration::from_secs(180));
    assert_eq!(files(), purged_files, "another rewrite would free nothing");

    cluster.start(2);
    cluster.await_all_up();
    script.sleep(Duration::from_secs(240));
    assert_eq!(stats().partitions, 2);
    assert_eq!(cluster.count_rows(0, "SELECT k FROM sim.a", One), 3);
}

#[test]
fn tombstones_are_purged_around_a_held_range_and_then_in_it() {
    purge_around_a_held_range("'tombstone_compaction_interval': 1", |key| {
        format!("DELETE FROM sim.a WHERE k = {key}")
    });
}

/// The rows expire so soon after the hold begins that waiting for it seems cheaper than a rewrite.
#[test]
fn expired_rows_are_purged_around_a_held_range_and_then_in_it() {
    purge_around_a_held_range("'expired_sstable_check_frequency_seconds': 120", |key| {
        format!("INSERT INTO sim.a (k) VALUES ({key}) USING TTL 1")
    });
}

#[test]
fn forced_operation_abandons_a_decision_in_a_keyspace_that_does_not_move() {
    let script = Script::start(3, 1, |_| {});
    let cluster = &script.cluster;
    cluster.create_keyspace("widened", 1);
    for table in ["sim.t", "widened.t"] {
        let options = "transactional_mode = 'mixed_reads'";
        cluster.ddl(&format!("CREATE TABLE {table} (k int PRIMARY KEY) WITH {options}"));
    }
    // A hint of the secondary's commit could apply that half of the abandoned transaction once node 2
    // returns, as docs/build/transactions.md allows after `--force`. This test is about the other half.
    for node in cluster.nodes() {
        cluster.node(node).managed().hints().unwrap().set_enabled(false);
    }
    let [decided, locked] = script.crash_with_open_decision("sim.t", "widened.t");
    // A later ballot on a live node makes the bound of `widened` pass the lock.
    let insert = format!("INSERT INTO widened.t (k) VALUES ({decided}) IF NOT EXISTS");
    cluster.execute(1, &insert, Quorum).unwrap();
    script.force_second_replica("widened");
    script.await_stable_ring();

    cluster.start(2);
    cluster.await_all_up();
    script.await_purge(&[0, 1, 2]);
    script.sleep(Duration::from_secs(30));
    let rows = [("sim.t", decided), ("widened.t", locked)].map(|(table, key)| {
        cluster.count_rows(0, &format!("SELECT k FROM {table} WHERE k = {key}"), Serial)
    });
    assert_eq!(rows, [0, 0]);
}

#[test]
fn forced_operation_waits_for_a_failed_round_in_a_range_that_does_not_move() {
    let script = Script::new();
    let cluster = &script.cluster;
    cluster.create_keyspace("widened", 1);
    for table in ["sim.t", "widened.t"] {
        cluster.ddl(&format!("CREATE TABLE {table} (k int PRIMARY KEY)"));
    }
    cluster.stop(2);
    script.drop_messages(&[(Commit, &[1])]);
    cluster.execute(0, "INSERT INTO sim.t (k) VALUES (0) IF NOT EXISTS", Quorum).unwrap_err();
    script.drop_messages(&[(Prepare, &[0, 1])]);
    script.force_second_replica("widened");
    script.sleep(Duration::from_secs(60));
    assert!(cluster.node(0).metadata().state().transition.is_some());

    script.drop_messages(&[]);
    script.await_stable_ring();
    assert_eq!(cluster.count_rows(1, "SELECT k FROM sim.t", NodeLocal), 1);
}

#[test]
fn range_moves_while_another_has_no_replica() {
    let script = Script::start(5, 1, |config| config.cluster.tokens.num_tokens = 1);
    let cluster = &script.cluster;
    cluster.ddl("CREATE TABLE sim.t (k int PRIMARY KEY)");
    let mut ring: Vec<usize> = cluster.nodes().collect();
    ring.sort_by_key(|node| {
        let state = cluster.node(*node).metadata().state();
        state.members.get(&cluster.node(*node).identity().host_id).unwrap().tokens[0]
    });
    let [leaving, receiver, dead, ..] = ring[..] else { panic!("{ring:?}") };
    let key = script.keys_placed(&[leaving], &[])[0];
    let host = cluster.node(dead).identity().host_id;
    cluster.crash(dead);
    let is_down = |node: &usize| {
        *node == dead || !cluster.node(*node).managed().membership.liveness.is_up(&host)
    };
    cluster.run_until("the node is down", || ring.iter().all(is_down));
    script.insert_if_absent(receiver, key);

    cluster.admin(leaving, Decommission { force: false }).unwrap();
    cluster.run_until("the transition has ended", || {
        cluster.node(receiver).metadata().state().transition.is_none()
    });
    assert_eq!(
        cluster.count_rows(receiver, &format!("SELECT k FROM sim.t WHERE k = {key}"), One),
        1
    );
}

/// The backlog takes several pages, and slow links make those outlast a checkpoint.
#[test]
fn long_repair_records_the_tokens_that_it_has_finished() {
    const KEYS: u32 = 2600;
    let script = Script::start(3, 3, |config| {
        config.timeouts.write = Duration::from_secs(15);
        config.timeouts.read = Duration::from_secs(15);
    });
    let cluster = &script.cluster;
    cluster.ddl("CREATE TABLE sim.t (k int PRIMARY KEY)");
    cluster.stop(2);
    script.drop_messages(&[(Commit, &[1]), (PaxosRepair, &[0, 1])]);
    for key in 0..KEYS {
        let cql = format!("INSERT INTO sim.t (k) VALUES ({key}) IF NOT EXISTS");
        cluster.execute(0, &cql, One).unwrap();
        if key % 200 == 199 {
            // The dropped commits would fill the connection's limit of requests.
            cluster.restart(1);
            script.sleep(Duration::from_secs(3));
        }
    }
    script.sleep(Duration::from_secs(35));
    script.set_delay(0, 1, Duration::from_millis(300));
    script.set_delay(1, 0, Duration::from_millis(300));
    script.drop_messages(&[]);

    cluster.run_until("a bound is recorded", || script.recorded_bounds().highest() > 0);
    let unfinished = script.recorded_bounds().below(1);
    assert!(unfinished.contains(Token(i64::MAX)), "{unfinished:?}");
    for key in (0..KEYS).filter(|key| !unfinished.contains(token(*key))) {
        let select = format!("SELECT k FROM sim.t WHERE k = {key}");
        assert_eq!(cluster.count_rows(1, &select, NodeLocal), 1, "{key}");
    }
    script.set_delay(0, 1, Duration::from_millis(1));
    script.set_delay(1, 0, Duration::from_millis(1));
    cluster.run_until("all tokens are repaired", || script.recorded_bounds().lowest() > 0);
    assert_eq!(cluster.count_rows(1, "SELECT k FROM sim.t", NodeLocal), KEYS as usize);
}
