//! Range movement tests: writes acknowledged by the old replicas are readable from the new ones.

use cql_lite::wire::{Consistency, ErrorKind, ResultBody, WriteType};

use helenus_platform::runtime::Runtime;

use super::replication::{insert_mutation, two_dc_cluster};
use super::*;
use crate::tests::run_at;
use helenus_common::context::RequestContext;
use helenus_coordinator::WriteOptions;

/// Starts three nodes that all replicate one table.
fn setup(seed: u64) -> TestCluster {
    let cluster = TestCluster::three_nodes(seed);
    run_at(&cluster.node(0), &keyspace_ddl("CREATE", 3), Consistency::One).unwrap();
    let table = "CREATE TABLE k.t (a int PRIMARY KEY) WITH gc_grace_seconds = 1";
    run_at(&cluster.node(0), table, Consistency::One).unwrap();
    cluster
}

fn keyspace_ddl(verb: &str, replicas: usize) -> String {
    let class = "'class': 'SimpleStrategy'";
    format!("{verb} KEYSPACE k WITH replication = {{{class}, 'replication_factor': {replicas}}}")
}

impl TestCluster {
    fn set_replication_factor(&self, replicas: usize) {
        run_at(&self.node(0), &keyspace_ddl("ALTER", replicas), Consistency::One).unwrap();
        self.run_until("replication change completes", |cluster| {
            let state = cluster.node(0).metadata().state();
            state.previous_replication.is_empty() && state.transition.is_none()
        });
    }

    fn insert(&self, rows: std::ops::Range<u32>) {
        for row in rows {
            let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
            run_at(&self.node(0), &cql, Consistency::Quorum).unwrap();
        }
    }

    fn count_rows(&self, index: usize, consistency: Consistency) -> usize {
        match run_at(&self.node(index), "SELECT a FROM k.t", consistency).unwrap() {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }
}

/// The one remaining replica may be the one that missed a write.
#[test]
fn lowering_replication_factor_keeps_quorum_writes() {
    check_lowering_replication(41, &[1]);
    check_lowering_replication(43, &[2, 1]);
}

fn check_lowering_replication(seed: u64, steps: &[usize]) {
    let mut cluster = setup(seed);
    cluster.insert(0..20);
    cluster.crash(2);
    cluster.insert(20..60);
    // Let the hints expire: their TTL is gc_grace_seconds.
    cluster.runtime.run_for(Duration::from_secs(10));
    cluster.start_node(2, &[0, 1]);
    cluster.run_until("node restarts", |cluster| {
        cluster.has_started(2) && cluster.pairs_seen_down().is_empty()
    });
    assert!(cluster.count_rows(2, Consistency::One) <= 20);
    for replicas in steps {
        cluster.set_replication_factor(*replicas);
        assert_eq!([0, 1, 2].map(|index| cluster.count_rows(index, Consistency::Quorum)), [60; 3]);
    }
}

/// Rows deleted and purged while a node was not a replica must not be resurrected from its stale
/// data.
#[test]
fn regained_range_does_not_resurrect_rows() {
    let cluster = setup(42);
    cluster.insert(0..60);
    cluster.set_replication_factor(1);
    for row in 0..40 {
        let cql = format!("DELETE FROM k.t WHERE a = {row}");
        run_at(&cluster.node(0), &cql, Consistency::All).unwrap();
    }
    // Pass gc_grace_seconds so that compaction purges the tombstones.
    cluster.runtime.run_for(Duration::from_secs(30));
    for index in 0..3 {
        let node = cluster.node(index);
        let engine = node.engine().clone();
        let table = node.metadata().schema().table("k", "t").unwrap().id;
        let written = engine.flush(Some(table)).unwrap();
        cluster.run_until("flushed", |_| engine.is_flushed(Some(table), written));
        engine.compact(table).unwrap();
        cluster.run_until("compacted", |_| !engine.is_compacting(table));
    }
    cluster.insert(60..70);
    cluster.set_replication_factor(3);
    assert_eq!([0, 1, 2].map(|index| cluster.count_rows(index, Consistency::All)), [30; 3]);
    assert_eq!([0, 1, 2].map(|index| cluster.count_rows(index, Consistency::One)), [30; 3]);
}

/// After the replication factor drops from 3 to 1, a condition's read is only valid on the
/// remaining replica.
#[test]
fn conditional_write_is_rejected_on_former_replica() {
    let cluster = setup(44);
    cluster.set_replication_factor(1);
    // Let every node apply the change.
    cluster.runtime.run_for(Duration::from_secs(5));
    let write = |index: usize| {
        let node = cluster.node(index);
        let (mutation, decided_at) = (insert_mutation(&node, 1), node.metadata().epoch());
        let (consistency, kind) = (Consistency::One, WriteType::Cas);
        let options = WriteOptions { consistency, kind, created_micros: None, deferred: false };
        let context = RequestContext::new(0);
        node.services().coordinator.write(&context, &[&mutation], decided_at, options)
    };
    let errors = (0..3).filter_map(|index| write(index).err());
    let errors: Vec<String> = errors.map(|error| error.message).collect();
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors.iter().all(|message| message.contains("has moved")), "{errors:?}");
}

/// The node's old shards are cleaned up locally, but peers or late hints may still carry them.
#[test]
fn regained_range_renews_counter_id() {
    let cluster = setup(45);
    let table = "CREATE TABLE k.n (a int PRIMARY KEY, n counter)";
    run_at(&cluster.node(0), table, Consistency::One).unwrap();
    cluster.set_replication_factor(1);
    let generations = || [0, 1, 2].map(|index| cluster.node(index).identity().counter_generation);
    let before = generations();
    cluster.set_replication_factor(3);
    let after = generations();
    assert!(after.iter().zip(&before).all(|(after, before)| after > before), "{after:?}");
}

/// Either node could be decommissioned on its own.
#[test]
fn concurrent_decommissions_preserve_replication_factor() {
    let cluster = two_dc_cluster(46, 4, [3, 0]);
    let results: Arc<Mutex<Vec<Option<String>>>> = Arc::default();
    for index in [1, 2] {
        let (node, results) = (cluster.node(index), results.clone());
        let decommission = async move {
            let failure = node.decommission(false).await.err().map(|error| error.message);
            results.lock().push(failure);
        };
        cluster.runtime.spawn("decommission", Box::pin(decommission));
    }
    cluster.run_until("both decommissions finish", |_| results.lock().len() == 2);
    let results = results.lock();
    let failure: Vec<&String> = results.iter().flatten().collect();
    assert!(failure.len() == 1 && failure[0].contains("nodes would remain"), "{failure:?}");
}

/// It would stay in the leaving state forever.
#[test]
fn last_node_cannot_be_decommissioned() {
    let mut cluster = TestCluster::new(54, 2);
    cluster.start_node(0, &[]);
    cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
    let decommission = |cluster: &TestCluster, index: usize| {
        let node = cluster.node(index);
        cluster.run(async move { node.decommission(true).await.map_err(|error| error.message) })
    };
    assert!(decommission(&cluster, 0).unwrap_err().contains("the last normal node"));
    cluster.start_node(1, &[0]);
    cluster.run_until("another node joins", |cluster| {
        cluster.has_started(1) && cluster.normal_count(0) == 2
    });
    decommission(&cluster, 0).unwrap();
    assert!(decommission(&cluster, 1).unwrap_err().contains("the last normal node"));
    assert_eq!(cluster.normal_count(1), 1);
}

/// With two replicas, a quorum write reached both, so the surviving one is a complete source.
#[test]
fn wiped_seed_bootstraps_from_surviving_replica() {
    let mut cluster = setup(55);
    cluster.set_replication_factor(2);
    cluster.insert(0..50);
    cluster.crash(2);
    cluster.machines[2].disk = FaultyDisk::new(56);
    cluster.start_node(2, &[0, 1, 2]);
    cluster
        .run_until("node joins", |cluster| cluster.has_started(2) && cluster.normal_count(0) == 4);
    cluster.run_until("ownership transition completes", |cluster| {
        cluster.node(0).metadata().state().transition.is_none()
    });
    let count = run_at(&cluster.node(2), "SELECT a FROM k.t", Consistency::One).unwrap();
    let ResultBody::Rows(rows) = count else { panic!("{count:?}") };
    assert_eq!(rows.iter().count(), 50);
}

#[test]
fn consistency_all_is_unavailable_when_factor_exceeds_nodes() {
    let cluster = setup(57);
    let keyspace = "CREATE KEYSPACE five WITH replication = {'class': 'SimpleStrategy', \
                    'replication_factor': 5}";
    run_at(&cluster.node(0), keyspace, Consistency::One).unwrap();
    run_at(&cluster.node(0), "CREATE TABLE five.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    let write =
        |consistency| run_at(&cluster.node(1), "INSERT INTO five.t (a) VALUES (1)", consistency);
    write(Consistency::Quorum).unwrap();
    let consistency = Consistency::All;
    let unavailable = ErrorKind::Unavailable { consistency, required: 5, alive: 3 };
    assert_eq!(*write(consistency).unwrap_err().kind, unavailable);
}

/// Drivers expect one node per address.
#[test]
fn wiped_seed_is_listed_once_in_peers() {
    // Host ids are random, so try several seeds to have the new id sort both before and after the
    // old one.
    (47..53).for_each(check_wiped_seed_peers);
}

fn check_wiped_seed_peers(seed: u64) {
    let mut cluster = TestCluster::three_nodes(seed);
    cluster.crash(2);
    cluster.machines[2].disk = FaultyDisk::new(seed);
    cluster.start_node(2, &[0, 1, 2]);
    cluster
        .run_until("node joins", |cluster| cluster.has_started(2) && cluster.normal_count(0) == 4);
    cluster.run_until("all see each other up", |cluster| cluster.pairs_seen_down().is_empty());
    let host = |index: usize| cluster.node(index).identity().host_id.0.to_vec();
    for index in 0..3 {
        let cql = "SELECT host_id FROM system.peers_v2";
        let result = run_at(&cluster.node(index), cql, Consistency::One).unwrap();
        let ResultBody::Rows(rows) = result else { panic!("{result:?}") };
        let mut peers: Vec<Vec<u8>> = rows.iter().map(|row| row[0].unwrap().to_vec()).collect();
        let mut others: Vec<Vec<u8>> = (0..3).filter(|other| *other != index).map(host).collect();
        peers.sort();
        others.sort();
        assert_eq!(peers, others, "seed {seed}, via node {index}");
    }
}
