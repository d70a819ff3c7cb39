//! Rows on whole clusters: writes to another data centre travel once, and reach everybody there
//! whatever becomes of the node that passes them on; hints outlive the node that has made them.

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

/// Some nodes here and the others of four in another data centre, with a table that has so many
/// replicas in each.
pub(super) fn far_cluster(seed: u64, near: usize, replicas: [usize; 2]) -> Lab {
    let mut lab = Lab::new(seed, 4);
    lab.machines[near..].iter_mut().for_each(|machine| machine.data_center = "far");
    (0..4).for_each(|at| lab.begin(at, &[0, 1, 2, 3]));
    lab.run_until("all start", |lab| (0..4).all(|at| lab.has_started(at)));
    lab.run_until("all normal", |lab| (0..4).all(|at| lab.normal(at) == 4));
    use_runtime(&lab.runtime);
    let far = match replicas[1] {
        0 => String::new(),
        far => format!(", 'far': {far}"),
    };
    let all =
        format!("{{'class': 'NetworkTopologyStrategy', 'datacenter1': {}{far}}}", replicas[0]);
    let node = lab.node(0);
    run_at(&node, &format!("CREATE KEYSPACE k WITH replication = {all}"), Consistency::One)
        .unwrap();
    run_at(&node, "CREATE TABLE k.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    lab.runtime.run_for(Duration::from_secs(5));
    lab
}

/// The mutation that inserts a row into `k.t`, as a coordinator has it.
pub(super) fn inserted(node: &Node, row: i32) -> Vec<u8> {
    let (schema, key) = (node.metadata().schema(), row.to_be_bytes());
    let key = PartitionKeyRef { token: Token(murmur3::token(&key)), key: &key };
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(1));
    let mut mutation = MutationBuilder::new(schema.keyspace("k").unwrap().id, key);
    let table = schema.table("k", "t").unwrap().id;
    mutation.table(table).row(&[ROW], &row.finish().unwrap());
    mutation.finish().unwrap()
}

impl Lab {
    fn write(&self, rows: std::ops::Range<u32>, level: Consistency) {
        for row in rows {
            let began = self.clock.monotonic();
            let text = format!("INSERT INTO k.t (a) VALUES ({row})");
            run_at(&self.node(0), &text, level).unwrap();
            let took = self.clock.monotonic() - began;
            assert!(took < Duration::from_secs(1), "row {row}: {took:?}");
        }
    }

    /// Rows that a node has itself.
    fn rows_on(&self, at: usize) -> usize {
        match run_at(&self.node(at), "SELECT a FROM k.t", Consistency::One).unwrap() {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }

    /// Messages of clients' requests that node 0 has sent to the others.
    pub(super) fn sent(&self) -> u64 {
        let connections = self.node(0).internode().unwrap().connections();
        let is_it = |view: &&helenus_internode::ConnectionView| {
            (view.direction, view.channel) == (Direction::Outbound, Channel::Normal)
        };
        connections.iter().filter(is_it).map(|view| view.sent).sum()
    }
}

#[test]
fn a_write_travels_once_to_another_data_centre_and_is_acknowledged_by_all_there() {
    let lab = far_cluster(21, 1, [1, 3]);
    let before = lab.sent();
    lab.write(0..40, Consistency::All);
    assert_eq!(lab.sent() - before, 40);
    assert_eq!([0, 1, 2, 3].map(|at| lab.rows_on(at)), [40; 4]);
}

#[test]
fn whoever_passes_writes_on_may_be_silent_cut_off_or_dead() {
    let lab = far_cluster(22, 1, [1, 3]);
    lab.write(0..10, Consistency::EachQuorum);
    // Silent, and nobody knows yet: those behind it are asked directly in good time.
    lab.network.isolate(lab.machines[1].ip);
    lab.write(10..30, Consistency::EachQuorum);
    lab.network.heal_all();
    // It hears of writes and cannot pass them on.
    for other in [2, 3] {
        lab.network.cut(lab.machines[1].ip, lab.machines[other].ip);
    }
    lab.write(30..50, Consistency::EachQuorum);
    lab.network.heal_all();
    // It dies while writes are on their way over it.
    let (network, ip) = (lab.network.clone(), lab.machines[1].ip);
    let sleep = lab.runtime.sleep(Duration::from_millis(7));
    let dies = async move {
        sleep.await;
        network.kill(ip);
    };
    lab.runtime.spawn("dies", Box::pin(dies));
    lab.write(50..80, Consistency::EachQuorum);
    assert_eq!([0, 2, 3].map(|at| lab.rows_on(at)), [80; 3]);
}

#[test]
fn who_has_missed_a_write_that_was_passed_on_gets_a_hint() {
    let lab = far_cluster(23, 1, [1, 3]);
    lab.network.isolate(lab.machines[3].ip);
    lab.write(0..20, Consistency::Quorum);
    assert_eq!(lab.rows_on(2), 20);
    lab.network.heal_all();
    lab.run_until("hints are delivered", |lab| lab.rows_on(3) == 20);
}

#[test]
fn who_leaves_has_others_keep_the_hints_that_it_has() {
    let mut lab = far_cluster(24, 3, [2, 1]);
    lab.crash(3);
    lab.write(0..30, Consistency::LocalQuorum);
    let who_has = |lab: &Lab| [0, 1, 2].map(|at| !lab.node(at).hints().unwrap().kept().is_empty());
    assert_eq!(who_has(&lab), [true, false, false]);
    let node = lab.node(0);
    lab.run(async move { node.decommission(false).await.unwrap() });
    let [own, one, other] = who_has(&lab);
    assert!(!own && (one || other));
    lab.crash(0);
    lab.begin(3, &[1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(3));
    lab.run_until("hints are delivered", |lab| lab.rows_on(3) == 30);
}

/// The window of three hours does not begin anew.
#[test]
fn a_restart_forgets_not_how_long_others_have_been_away() {
    let mut lab = far_cluster(32, 3, [2, 1]);
    let far = lab.node(3).identity().host_id;
    let takes = |lab: &Lab, row: i32| {
        let (node, created_micros) = (lab.node(0), lab.clock.wall_micros());
        let (mutation, decided_at) = (inserted(&node, row), node.metadata().version());
        let hint = NewHint { mutation: &mutation, created_micros, decided_at };
        node.hints().unwrap().take(far, &hint)
    };
    lab.crash(3);
    lab.runtime.run_for(Duration::from_secs(20));
    assert!(takes(&lab, 1));
    // All of it while nothing happens, and then long enough for it to be noted.
    lab.clock.advance(Duration::from_secs(4 * 3600));
    lab.runtime.run_for(Duration::from_secs(70));
    lab.crash(0);
    // The time in which it does not run itself does not count.
    lab.begin(0, &[1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(0));
    assert!(!takes(&lab, 2));
    lab.begin(3, &[1, 2]);
    lab.run_until("hints are delivered", |lab| lab.has_started(3) && lab.rows_on(3) == 1);
    assert!(takes(&lab, 3));
}

/// What is under way may end with a hint, which is to go to others, too.
#[test]
fn who_leaves_refuses_writes_and_waits_for_those_under_way() {
    let lab = far_cluster(30, 3, [2, 1]);
    let node = lab.node(0);
    let leaving = node.clone();
    let leaves = async move { leaving.decommission(false).await.unwrap() };
    lab.runtime.spawn("leaves", Box::pin(leaves));
    let refused = |lab: &Lab| {
        let done = run_at(&lab.node(0), "INSERT INTO k.t (a) VALUES (1)", Consistency::One);
        done.err().filter(|error| *error.kind == ErrorKind::Bootstrapping)
    };
    lab.run_until("it refuses writes", |lab| refused(lab).is_some());
    let why = refused(&lab).unwrap().message;
    assert!(why.contains("leaves the cluster"), "{why}");

    // What was begun before may take so long, and then leaves a hint.
    lab.runtime.run_for(node.config().timeouts.counter_write);
    assert!(!node.metadata().has_left(), "it has not waited");
    let (far, mutation) = (lab.node(3).identity().host_id, inserted(&node, 2));
    let (created_micros, decided_at) = (lab.clock.wall_micros(), node.metadata().version());
    let hints = node.hints().unwrap();
    hints.take(far, &NewHint { mutation: &mutation, created_micros, decided_at });
    assert!(hints.kept().contains_key(&far));
    lab.run_until("it has left", |_| node.metadata().has_left());
    assert!(hints.kept().is_empty());
    assert_eq!(lab.rows_on(3), 2);
}

/// It may be too late to hand it over.
#[test]
fn a_hint_does_not_count_if_its_node_closes_while_it_is_taken() {
    let lab = Lab::of_three(31);
    let node = lab.node(0);
    let hints = node.hints().unwrap();
    let take_and_leave = || {
        let node = node.clone();
        lab.run(async move { node.decommission(false).await.unwrap() });
        true
    };
    assert!(hints.take_by(|| true));
    assert!(!hints.take_by(take_and_leave));
}

#[test]
fn a_quorum_is_asked_of_the_faster_replicas() {
    let lab = far_cluster(25, 4, [4, 0]);
    lab.write(0..20, Consistency::All);
    let read = |row: u32| {
        let began = lab.clock.monotonic();
        let text = format!("SELECT a FROM k.t WHERE a = {}", row % 20);
        run_at(&lab.node(0), &text, Consistency::Quorum).unwrap();
        lab.clock.monotonic() - began
    };
    let (min, max) = (Duration::from_millis(40), Duration::from_millis(50));
    let slow = Delays { min, max, ..Delays::default() };
    for far in 1..4 {
        let (here, there) = (lab.machines[0].ip, lab.machines[far].ip);
        for (from, to) in [(here, there), (there, here)] {
            lab.network.set_delays_between(from, to, slow);
        }
        for row in 0..30 {
            read(row);
        }
        let longest = (0..40).map(read).max().unwrap();
        assert!(longest < min, "{longest:?} with a slow way to node {far}");
        for (from, to) in [(here, there), (there, here)] {
            lab.network.set_delays_between(from, to, Delays::default());
        }
    }
}

/// Twenty rows on three nodes, and a TRUNCATE of which one of them has not heard: that one, and another.
fn truncated(seed: u64) -> (Lab, usize, usize) {
    let lab = Lab::of_three(seed);
    let all = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {all}");
    run_at(&lab.node(0), &schema, Consistency::One).unwrap();
    run_at(&lab.node(0), "CREATE TABLE k.t (a int PRIMARY KEY)", Consistency::One).unwrap();
    lab.write(0..20, Consistency::All);
    let leader =
        (0..3).find(|at| lab.node(*at).metadata().standing().role == Role::Leader).unwrap();
    let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // Nobody tells it of the truncation; of the rows it hears.
    lab.network.cut(lab.machines[leader].ip, lab.machines[behind].ip);
    run_at(&lab.node(leader), "TRUNCATE k.t", Consistency::One).unwrap();
    (lab, behind, other)
}

/// It has the rows itself, and learns from the replicas that it asks that it has missed something.
#[test]
fn a_quorum_waits_for_a_truncation_that_the_coordinator_has_not_heard_of() {
    let (lab, behind, _) = truncated(28);
    let (network, sleep) = (lab.network.clone(), lab.runtime.sleep(Duration::from_millis(500)));
    let heals = async move {
        sleep.await;
        network.heal_all();
    };
    lab.runtime.spawn("heals", Box::pin(heals));
    let found = run_at(&lab.node(behind), "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    let ResultBody::Rows(found) = found else { panic!("{found:?}") };
    assert_eq!(found.len(), 0);
}

/// What such a node acknowledges must be there once it has heard.
#[test]
fn what_is_written_after_a_truncation_that_the_coordinator_has_not_heard_of_stays() {
    let (lab, behind, other) = truncated(26);
    let write = |row: u32| {
        let text = format!("INSERT INTO k.t (a) VALUES ({row})");
        run_at(&lab.node(behind), &text, Consistency::Quorum).is_ok()
    };
    let written = (100..110).filter(|row| write(*row)).count();
    lab.network.heal_all();
    lab.runtime.run_for(Duration::from_secs(20));
    let written = written + (110..120).filter(|row| write(*row)).count();
    assert!(written >= 10);
    let found = run_at(&lab.node(other), "SELECT a FROM k.t", Consistency::Quorum).unwrap();
    let ResultBody::Rows(found) = found else { panic!("{found:?}") };
    assert!(found.len() >= written && found.len() <= 20, "{} of {written}", found.len());
}

/// What a mutation says of one table does not go with another one that it is about, too.
#[test]
fn a_hint_outlives_one_of_its_tables() {
    let mut lab = far_cluster(27, 4, [4, 0]);
    run_at(&lab.node(0), "CREATE TABLE k.u (a int PRIMARY KEY)", Consistency::One).unwrap();
    lab.crash(3);
    lab.runtime.run_for(Duration::from_secs(10));
    for row in 0..10 {
        let insert = |table| format!("INSERT INTO k.{table} (a) VALUES ({row})");
        let text = format!("BEGIN UNLOGGED BATCH {}; {}; APPLY BATCH", insert("t"), insert("u"));
        run_at(&lab.node(0), &text, Consistency::Quorum).unwrap();
    }
    run_at(&lab.node(0), "DROP TABLE k.u", Consistency::One).unwrap();
    lab.begin(3, &[0, 1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(3));
    lab.run_until("hints are delivered", |lab| lab.rows_on(3) == 10);
}

/// Who has heard of a DROP first still takes what it is sent of other tables.
#[test]
fn a_dropped_table_does_not_take_a_row_of_another_with_it() {
    let lab = far_cluster(28, 4, [4, 0]);
    run_at(&lab.node(0), "CREATE TABLE k.u (a int PRIMARY KEY)", Consistency::One).unwrap();
    let dropped = lab.node(0).metadata().schema().table("k", "u").unwrap().id;
    lab.node(3).engine().drop_table(dropped).unwrap();
    let text = "BEGIN UNLOGGED BATCH INSERT INTO k.t (a) VALUES (1); \
                INSERT INTO k.u (a) VALUES (1); APPLY BATCH";
    run_at(&lab.node(0), text, Consistency::All).unwrap();
    assert_eq!(lab.rows_on(3), 1);
}

#[test]
fn the_only_node_of_a_data_centre_keeps_its_logged_batches_itself() {
    let lab = far_cluster(29, 1, [1, 3]);
    let text =
        "BEGIN BATCH INSERT INTO k.t (a) VALUES (1); INSERT INTO k.t (a) VALUES (2); APPLY BATCH";
    run_at(&lab.node(0), text, Consistency::LocalOne).unwrap();
    assert_eq!(lab.rows_on(0), 2);
}

/// As on one node alone: what one page of an aggregate has stepped over does not count for the next.
#[test]
fn an_aggregate_over_replicas_counts_tombstones_page_by_page() {
    let settings = &[("guardrails.tombstone_failure_threshold", "40")];
    let lab = Lab::of_three_with(45, settings);
    let all = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {all}");
    run_at(&lab.node(0), &schema, Consistency::One).unwrap();
    let table = "CREATE TABLE k.t (a int, b int, v int, w int, PRIMARY KEY (a, b))";
    run_at(&lab.node(0), table, Consistency::One).unwrap();
    for row in 0..100 {
        let text = format!("INSERT INTO k.t (a, b, v, w) VALUES (1, {row}, null, null)");
        run_at(&lab.node(0), &text, Consistency::All).unwrap();
    }
    let count = |page_size| {
        let consistency = Consistency::Quorum;
        let page_size = Some(page_size);
        let options = QueryOptions { consistency, page_size, ..QueryOptions::default() };
        run_with(&lab.node(0), "SELECT count(*) FROM k.t WHERE a = 1", options)
    };
    let ResultBody::Rows(rows) = count(10).unwrap() else { panic!("no rows") };
    assert_eq!(rows.iter().next().unwrap()[0], Some(&100_i64.to_be_bytes()[..]));
    assert!(count(5000).is_err());
}

#[test]
fn what_is_for_a_node_that_has_not_the_partition_any_more_goes_to_who_has_it() {
    let lab = Lab::of_three(37);
    let one = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    let create = |text: &str| run_at(&lab.node(0), text, Consistency::One).unwrap();
    create(&format!("CREATE KEYSPACE k WITH replication = {one}"));
    create("CREATE TABLE k.t (a int PRIMARY KEY)");
    let (target, node) = (lab.node(1).identity().host_id, lab.node(0));
    let take = |rows: std::ops::Range<i32>| {
        for row in rows {
            let (created_micros, decided_at) = (lab.clock.wall_micros(), node.metadata().version());
            let mutation = inserted(&node, row);
            let hint = NewHint { mutation: &mutation, created_micros, decided_at };
            assert!(node.hints().unwrap().take(target, &hint));
        }
    };
    // All for one node, which has a third of them.
    take(0..20);
    lab.run_until("all are where they belong", |lab| lab.rows_on(2) == 20);
    let leaving = lab.node(1);
    lab.run(async move { leaving.decommission(false).await.unwrap() });
    take(20..40);
    lab.run_until("it is not needed for that", |lab| lab.rows_on(2) == 40);
    lab.run_until("nothing is kept", |_| node.hints().unwrap().kept().is_empty());
}

#[test]
fn every_node_describes_the_whole_ring_with_all_replicas() {
    let lab = far_cluster(1, 2, [2, 1]);
    let described = |at| {
        let options = QueryOptions { keyspace: Some("k"), ..QueryOptions::default() };
        match run_with(&lab.node(at), "DESCRIBE CLUSTER", options).unwrap() {
            ResultBody::Rows(rows) => rows.iter().next().unwrap()[3].unwrap().to_vec(),
            other => panic!("{other:?}"),
        }
    };
    let ownership = described(0);
    let ranges = map_entries(&ownership).unwrap();
    assert_eq!(ranges.len(), lab.node(0).metadata().state().ring.ranges().len());
    assert!(ranges.iter().all(|(_, replicas)| list_elements(replicas).unwrap().count() == 3));
    assert_eq!(described(3), ownership);
}
