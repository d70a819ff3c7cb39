//! Transactions on keyspaces with one replica, and on keyspaces whose replication differs.

use std::time::Duration;

use cql_lite::wire::Consistency::{NodeLocal, One, Quorum, Serial};
use cql_lite::wire::{ErrorKind, QueryOptions};
use helenus_coordinator::config::Timeouts;
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::SimCluster;

use super::Script;
use crate::node::{compact, flush};

const DELAY: Duration = Duration::from_millis(100);
const ONE_REPLICA: &str = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
const TRANSACTIONAL: &str = "transactional_mode = 'mixed_reads' AND gc_grace_seconds = 0";

impl Script {
    /// Returns a key whose only replica in `keyspace` is `node`.
    pub(super) fn key_on(&self, keyspace: &str, node: usize) -> u32 {
        (0..100).find(|key: &u32| self.is_replica(node, keyspace, &key.to_be_bytes())).unwrap()
    }

    fn has_local_row(&self, node: usize, table: &str, key: u32) -> bool {
        self.cluster.count_rows(node, &format!("SELECT k FROM {table} WHERE k = {key}"), NodeLocal)
            > 0
    }

    fn spawn_statement(&self, node: usize, cql: String) {
        let mut client = self.cluster.connect(node);
        let options = QueryOptions { consistency: Quorum, ..QueryOptions::default() };
        self.cluster.spawn(async move { drop(client.execute(&cql, options).await) });
    }

    /// Lets the grace period of 0 pass, and returns the tombstones of `table` that a compaction of
    /// node 0 keeps.
    pub(super) fn kept_tombstones(&self, table: &str) -> u64 {
        self.sleep(Duration::from_secs(2));
        flush(&self.cluster, 0);
        compact(&self.cluster, 0);
        self.cluster
            .node(0)
            .engine()
            .statistics()
            .table_stats(self.table_id(table))
            .unwrap()
            .tombstones
    }
}

/// Node 1 dies with a decision whose secondary node 0 has applied. Node 0 deletes that row and
/// compacts. Returns whether the row is back after the recovery.
fn delete_secondary_on_its_only_replica(restarts: bool) -> bool {
    let script = Script::start(2, 1, |config| config.timeouts = Timeouts::default());
    let cluster = &script.cluster;
    for table in ["a", "b"] {
        cluster.ddl(&format!("CREATE TABLE sim.{table} (k int PRIMARY KEY) WITH {TRANSACTIONAL}"));
    }
    cluster.ddl("CREATE TABLE sim.plain (k int PRIMARY KEY) WITH gc_grace_seconds = 0");
    let [secondary, primary] = [0, 1].map(|node| script.key_on("sim", node));
    script.set_delay(0, 1, DELAY);
    let transaction = format!(
        "BEGIN TRANSACTION INSERT INTO sim.a (k) VALUES ({primary}); \
         INSERT INTO sim.b (k) VALUES ({secondary}); COMMIT TRANSACTION"
    );
    script.spawn_statement(1, transaction);
    let deadline = cluster.now() + DELAY * 10;
    while !script.has_local_row(0, "sim.b", secondary) {
        assert!(cluster.now() < deadline, "the secondary is not committed");
        script.sleep(DELAY / 10);
    }
    assert!(!script.has_local_row(1, "sim.a", primary));
    cluster.crash(1);

    for table in ["b", "plain"] {
        cluster.execute(0, &format!("DELETE FROM sim.{table} WHERE k = {secondary}"), One).unwrap();
    }
    if restarts {
        cluster.restart(0);
    } else {
        assert_eq!(script.kept_tombstones("sim.plain"), 0, "a table without Paxos does not wait");
    }
    script.kept_tombstones("sim.b");

    cluster.start(1);
    cluster.await_all_up();
    assert_eq!(
        cluster.count_rows(1, &format!("SELECT k FROM sim.a WHERE k = {primary}"), Serial),
        1
    );
    script.await_purge(&[0, 1]);
    assert_eq!(script.kept_tombstones("sim.b"), 0);
    script.has_local_row(0, "sim.b", secondary)
}

#[test]
fn only_replica_keeps_tombstones_until_transactions_are_recovered() {
    for restarts in [false, true] {
        assert!(!delete_secondary_on_its_only_replica(restarts), "restarts: {restarts}");
    }
    let fault = InjectedFault::SoleReplicaIgnoresPaxosBound;
    assert!(fault.scope(|| delete_secondary_on_its_only_replica(false)));
}

#[test]
fn single_node_does_not_keep_tombstones_for_conditional_updates() {
    let script = Script::start(1, 1, |_| {});
    script.cluster.ddl("CREATE TABLE sim.t (k int PRIMARY KEY) WITH gc_grace_seconds = 0");
    for cql in ["INSERT INTO sim.t (k) VALUES (0) IF NOT EXISTS", "DELETE FROM sim.t WHERE k = 0"] {
        script.cluster.execute(0, cql, One).unwrap();
    }
    assert_eq!(script.kept_tombstones("sim.t"), 0);
}

/// Starts three nodes with `sim.t` on all of them, and `weak.t` on one.
fn start_with_weak_keyspace() -> Script {
    let script = Script::start(3, 3, |config| config.timeouts = Timeouts::default());
    script.cluster.create_keyspace("weak", 1);
    for table in ["sim.t", "sim.unrelated", "weak.t"] {
        let create =
            format!("CREATE TABLE {table} (k int PRIMARY KEY, v int) WITH {TRANSACTIONAL}");
        script.cluster.ddl(&create);
    }
    script
}

fn batch(key: u32) -> String {
    format!(
        "BEGIN BATCH INSERT INTO sim.t (k) VALUES (0); INSERT INTO weak.t (k) VALUES ({key}); \
         APPLY BATCH"
    )
}

/// The only replica of `weak.t` dies during a batch. Returns the errors of a read of the batch's
/// other row, and of an unrelated `DROP`.
fn lose_the_weak_replica() -> Vec<String> {
    let script = start_with_weak_keyspace();
    let cluster = &script.cluster;
    let key = script.key_on("weak", 2);
    script.drop_messages(&[(super::Message::Commit, &[2])]);
    script.spawn_statement(0, batch(key));
    script.sleep(DELAY);
    let host = cluster.node(2).identity().host_id;
    cluster.crash(2);
    cluster.run_until("the node is down", || {
        [0, 1].iter().all(|node| !cluster.node(*node).managed().membership.liveness.is_up(&host))
    });
    let read = cluster.execute(1, "SELECT k FROM sim.t WHERE k = 0", Serial);
    let drop = cluster.execute(1, "DROP TABLE sim.unrelated", One);
    [read, drop].into_iter().filter_map(|result| Some(result.err()?.message)).collect()
}

#[test]
fn lost_replica_of_one_keyspace_blocks_no_other() {
    assert_eq!(lose_the_weak_replica(), [""; 0]);
    let errors = InjectedFault::LockAcrossReplicationFactors.scope(lose_the_weak_replica);
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors[0].contains("keyspace weak has too few live replicas"), "{errors:?}");
}

#[test]
fn transaction_writes_only_keyspaces_with_the_same_replication() {
    let script = start_with_weak_keyspace();
    let cluster = &script.cluster;
    let error = cluster.execute(0, &batch(0), Quorum).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.message.contains("sim and weak differ in their replication"), "{error:?}");
    assert!(!script.has_row(1, "sim.t", Serial) && !script.has_row(1, "weak.t", Serial));

    let reads_weak = "BEGIN TRANSACTION LET a = (SELECT * FROM weak.t WHERE k = 0); \
        IF a IS NULL THEN INSERT INTO sim.t (k) VALUES (1); INSERT INTO sim.t (k) VALUES (2); \
        END IF COMMIT TRANSACTION";
    cluster.execute(0, reads_weak, Quorum).unwrap();
    assert_eq!(cluster.count_rows(0, "SELECT k FROM sim.t", Quorum), 2);

    // With one data center, the strategies do not differ.
    cluster.ddl(
        "ALTER KEYSPACE weak WITH replication = \
         {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}",
    );
    script.await_stable_ring();
    cluster.execute(0, &batch(0), Quorum).unwrap();
    assert!(script.has_row(1, "sim.t", Serial) && script.has_row(1, "weak.t", Serial));
}

/// Stops node 2 and lowers the replication factor of `sim`, whose transition needs that node.
fn begin_waiting_transition(cluster: &SimCluster) {
    cluster.ddl("CREATE TABLE sim.t (k int PRIMARY KEY)");
    for key in 0..10 {
        let insert = format!("INSERT INTO sim.t (k) VALUES ({key}) IF NOT EXISTS");
        cluster.execute(0, &insert, Quorum).unwrap();
    }
    cluster.stop(2);
    cluster.ddl(&format!("ALTER KEYSPACE sim WITH replication = {ONE_REPLICA}"));
    cluster.run_until("the transition starts", || is_in_transition(cluster));
}

fn is_in_transition(cluster: &SimCluster) -> bool {
    cluster.node(0).metadata().state().transition.is_some()
}

#[test]
fn waiting_transition_holds_back_the_cleanup_of_its_own_ranges_only() {
    let script = Script::start(3, 2, |_| {});
    let cluster = &script.cluster;
    cluster.create_keyspace("other", 3);
    cluster.ddl("CREATE TABLE other.t (k int PRIMARY KEY)");
    for key in 0..10 {
        cluster.execute(0, &format!("INSERT INTO other.t (k) VALUES ({key})"), Quorum).unwrap();
    }
    cluster.ddl(&format!("ALTER KEYSPACE other WITH replication = {ONE_REPLICA}"));
    script.await_stable_ring();
    begin_waiting_transition(cluster);
    // This interrupts the cleanup after the first change.
    cluster.restart(0);
    cluster.await_serving([0]);
    flush(cluster, 0);
    let bytes = |keyspace| {
        let node = cluster.node(0);
        node.engine()
            .statistics()
            .sstable_bytes(node.metadata().schema().table(keyspace, "t").unwrap().id)
    };
    let moved_bytes = bytes("other");
    let moving_bytes = bytes("sim");

    cluster.run_for(Duration::from_secs(30));
    assert!(is_in_transition(cluster));
    assert!(bytes("other") < moved_bytes);
    assert_eq!(bytes("sim"), moving_bytes);
    cluster.start(2);
    cluster.run_until("the other ranges are cleaned up", || bytes("sim") < moving_bytes);
}

#[test]
fn waiting_transition_holds_back_no_other_keyspace() {
    let script = Script::start(3, 2, |_| {});
    let cluster = &script.cluster;
    cluster.create_keyspace("other", 3);
    cluster.ddl("CREATE TABLE other.t (k int PRIMARY KEY) WITH transactional_mode = 'full'");
    begin_waiting_transition(cluster);

    cluster.execute(0, "INSERT INTO other.t (k) VALUES (1)", Quorum).unwrap();
    let node = cluster.node(0);
    let other = node.metadata().schema().keyspace("other").unwrap().id;
    let unrepaired =
        || node.services().paxos.store.bounds(&node.metadata().state(), other).oldest_unrepaired();
    assert!(unrepaired().is_some());
    cluster.run_until("the ballot is repaired", || unrepaired().is_none());
    cluster.execute(0, "INSERT INTO other.t (k) VALUES (2)", Quorum).unwrap();
    cluster.ddl("DROP TABLE other.t");
    assert!(is_in_transition(cluster));

    cluster.start(2);
    cluster.run_until("the transition ends", || !is_in_transition(cluster));
}
