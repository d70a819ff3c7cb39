//! Partitions that get other owners: what was acknowledged by the old ones is read from the new ones.

use cql_lite::wire::{Consistency, ErrorKind, ResultBody, WriteType};

use helenus_platform::runtime::Runtime;

use super::rows::{far_cluster, inserted};
use super::*;
use crate::tests::run_at;
use helenus_coordinator::WriteOptions;

/// Three nodes and a table that all of them have.
fn cluster(seed: u64) -> Lab {
    let lab = Lab::of_three(seed);
    run_at(&lab.node(0), &keyspace("CREATE", 3), Consistency::One).unwrap();
    let table = "CREATE TABLE k.t (a int PRIMARY KEY) WITH gc_grace_seconds = 1";
    run_at(&lab.node(0), table, Consistency::One).unwrap();
    lab
}

fn keyspace(verb: &str, replicas: usize) -> String {
    let class = "'class': 'SimpleStrategy'";
    format!("{verb} KEYSPACE k WITH replication = {{{class}, 'replication_factor': {replicas}}}")
}

impl Lab {
    fn replicate(&self, replicas: usize) {
        run_at(&self.node(0), &keyspace("ALTER", replicas), Consistency::One).unwrap();
        self.run_until("the replication has changed", |lab| {
            let state = lab.node(0).metadata().state();
            state.moving.is_empty() && state.handover.is_none()
        });
    }

    fn insert(&self, rows: std::ops::Range<u32>) {
        for row in rows {
            let text = format!("INSERT INTO k.t (a) VALUES ({row})");
            run_at(&self.node(0), &text, Consistency::Quorum).unwrap();
        }
    }

    fn rows_read(&self, at: usize, level: Consistency) -> usize {
        match run_at(&self.node(at), "SELECT a FROM k.t", level).unwrap() {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }
}

/// Of three replicas one is to stay, and it may be the one that has missed a write.
#[test]
fn who_stays_as_one_of_fewer_replicas_has_what_a_quorum_had() {
    lowered(41, &[1]);
    lowered(43, &[2, 1]);
}

fn lowered(seed: u64, steps: &[usize]) {
    let mut lab = cluster(seed);
    lab.insert(0..20);
    lab.crash(2);
    lab.insert(20..60);
    // Hints are kept for as long as deletions are.
    lab.runtime.run_for(Duration::from_secs(10));
    lab.begin(2, &[0, 1]);
    lab.run_until("it comes back", |lab| lab.has_started(2) && lab.unheard().is_empty());
    assert!(lab.rows_read(2, Consistency::One) <= 20);
    for replicas in steps {
        lab.replicate(*replicas);
        assert_eq!([0, 1, 2].map(|at| lab.rows_read(at, Consistency::Quorum)), [60; 3]);
    }
}

/// What was deleted while a node had no replica is forgotten by the others: it must not come back with the
/// node's.
#[test]
fn who_gets_a_replica_again_has_none_of_its_old_rows() {
    let lab = cluster(42);
    lab.insert(0..60);
    lab.replicate(1);
    for row in 0..40 {
        let text = format!("DELETE FROM k.t WHERE a = {row}");
        run_at(&lab.node(0), &text, Consistency::All).unwrap();
    }
    // Past gc_grace_seconds, so that a compaction leaves nothing of the deletions.
    lab.runtime.run_for(Duration::from_secs(30));
    for at in 0..3 {
        let node = lab.node(at);
        let engine = node.engine().clone();
        let table = node.metadata().schema().table("k", "t").unwrap().id;
        let written = engine.flush(Some(table)).unwrap();
        lab.run_until("flushed", |_| engine.is_flushed(Some(table), written));
        engine.compact(table).unwrap();
        lab.run_until("compacted", |_| !engine.is_compacting(table));
    }
    lab.insert(60..70);
    lab.replicate(3);
    assert_eq!([0, 1, 2].map(|at| lab.rows_read(at, Consistency::All)), [30; 3]);
    assert_eq!([0, 1, 2].map(|at| lab.rows_read(at, Consistency::One)), [30; 3]);
}

/// All three had it. What a condition has read is still true only on the one that has kept it.
#[test]
fn a_conditional_write_is_refused_where_its_partition_is_no_more() {
    let lab = cluster(44);
    lab.replicate(1);
    // Until all of them know.
    lab.runtime.run_for(Duration::from_secs(5));
    let write = |at: usize| {
        let node = lab.node(at);
        let (mutation, decided_at) = (inserted(&node, 1), node.metadata().version());
        let (consistency, kind) = (Consistency::One, WriteType::Cas);
        let options = WriteOptions { consistency, kind, made_micros: None, deferred: false };
        node.services().coordinator.write(&[&mutation], decided_at, options, None)
    };
    let refused = (0..3).filter_map(|at| write(at).err());
    let refused: Vec<String> = refused.map(|error| error.message).collect();
    assert_eq!(refused.len(), 2, "{refused:?}");
    assert!(refused.iter().all(|why| why.contains("has moved")), "{refused:?}");
}

/// What it has counted is given up here, and others, or a hint that comes late, may still have it.
#[test]
fn who_gets_a_replica_again_counts_in_new_shards() {
    let lab = cluster(45);
    let table = "CREATE TABLE k.n (a int PRIMARY KEY, n counter)";
    run_at(&lab.node(0), table, Consistency::One).unwrap();
    lab.replicate(1);
    let generations = || [0, 1, 2].map(|at| lab.node(at).identity().counter_generation);
    let before = generations();
    lab.replicate(3);
    let after = generations();
    assert!(after.iter().zip(&before).all(|(after, before)| after > before), "{after:?}");
}

/// Each of them alone could be spared.
#[test]
fn of_two_that_leave_at_once_one_stays_if_replicas_would_lack() {
    let lab = far_cluster(46, 4, [3, 0]);
    let ended: Arc<Mutex<Vec<Option<String>>>> = Arc::default();
    for at in [1, 2] {
        let (node, ended) = (lab.node(at), ended.clone());
        let leaves = async move {
            let refused = node.decommission(false).await.err().map(|error| error.message);
            ended.lock().unwrap().push(refused);
        };
        lab.runtime.spawn("leaves", Box::pin(leaves));
    }
    lab.run_until("both have ended", |_| ended.lock().unwrap().len() == 2);
    let ended = ended.lock().unwrap();
    let refused: Vec<&String> = ended.iter().flatten().collect();
    assert!(refused.len() == 1 && refused[0].contains("nodes would be left"), "{refused:?}");
}

/// It would be about to leave for ever.
#[test]
fn the_last_node_does_not_leave() {
    let mut lab = Lab::new(54, 2);
    lab.begin(0, &[]);
    lab.run_until("it founds", |lab| lab.has_started(0));
    let leave = |lab: &Lab, at: usize| {
        let node = lab.node(at);
        lab.run(async move { node.decommission(true).await.map_err(|error| error.message) })
    };
    assert!(leave(&lab, 0).unwrap_err().contains("the last one"));
    lab.begin(1, &[0]);
    lab.run_until("another one joins", |lab| lab.has_started(1) && lab.normal(0) == 2);
    leave(&lab, 0).unwrap();
    assert!(leave(&lab, 1).unwrap_err().contains("the last one"));
    assert_eq!(lab.normal(1), 1);
}

/// What two nodes had of which one is gone, the other one has: a quorum was both of them.
#[test]
fn a_seed_that_has_lost_its_directory_gets_what_one_other_node_has() {
    let mut lab = cluster(55);
    lab.replicate(2);
    lab.insert(0..50);
    lab.crash(2);
    lab.machines[2].disk = FaultyDisk::new(56);
    lab.begin(2, &[0, 1, 2]);
    lab.run_until("it joins", |lab| lab.has_started(2) && lab.normal(0) == 4);
    lab.run_until("everybody knows", |lab| lab.node(0).metadata().state().handover.is_none());
    let count = run_at(&lab.node(2), "SELECT a FROM k.t", Consistency::One).unwrap();
    let ResultBody::Rows(rows) = count else { panic!("{count:?}") };
    assert_eq!(rows.iter().count(), 50);
}

#[test]
fn more_replicas_than_nodes_are_missed_where_all_are_asked() {
    let lab = cluster(57);
    let keyspace = "CREATE KEYSPACE five WITH replication = {'class': 'SimpleStrategy', \
                    'replication_factor': 5}";
    run_at(&lab.node(0), keyspace, Consistency::One).unwrap();
    run_at(&lab.node(0), "CREATE TABLE five.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    let write = |level| run_at(&lab.node(1), "INSERT INTO five.t (a) VALUES (1)", level);
    write(Consistency::Quorum).unwrap();
    let consistency = Consistency::All;
    let unavailable = ErrorKind::Unavailable { consistency, required: 5, alive: 3 };
    assert_eq!(*write(consistency).unwrap_err().kind, unavailable);
}

/// Drivers take one node for each address.
#[test]
fn a_seed_that_has_lost_its_directory_is_one_peer_when_it_is_back() {
    // Host ids are drawn: the new one may come before the old one, or behind it.
    (47..53).for_each(lost_directory);
}

fn lost_directory(seed: u64) {
    let mut lab = Lab::of_three(seed);
    lab.crash(2);
    lab.machines[2].disk = FaultyDisk::new(seed);
    lab.begin(2, &[0, 1, 2]);
    lab.run_until("it joins", |lab| lab.has_started(2) && lab.normal(0) == 4);
    lab.run_until("all know of all", |lab| lab.unheard().is_empty());
    let host = |at: usize| lab.node(at).identity().host_id.to_vec();
    for at in 0..3 {
        let text = "SELECT host_id FROM system.peers_v2";
        let found = run_at(&lab.node(at), text, Consistency::One).unwrap();
        let ResultBody::Rows(rows) = found else { panic!("{found:?}") };
        let mut peers: Vec<Vec<u8>> = rows.iter().map(|row| row[0].unwrap().to_vec()).collect();
        let mut others: Vec<Vec<u8>> = (0..3).filter(|other| *other != at).map(host).collect();
        peers.sort();
        others.sort();
        assert_eq!(peers, others, "seed {seed}, through node {at}");
    }
}
