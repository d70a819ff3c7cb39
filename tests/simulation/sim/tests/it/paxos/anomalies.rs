//! Anomalies that were found in the lightweight transactions of other databases.
//!
//! Sources: Jepsen's reports on Cassandra 2.0.0 (<https://aphyr.com/posts/294-jepsen-cassandra>)
//! and Scylla 4.2-rc3 (<https://jepsen.io/analyses/scylla-4.2-rc3>), and the issues that each test
//! names. Those that involve membership changes are in `range_movement.rs`, and the blocked
//! partition of CASSANDRA-6029 is in `performance.rs`.

use std::time::Duration;

use cql_lite::types::serialization::list_elements;
use cql_lite::wire::{Consistency, ErrorKind, QueryOptions, WriteType};
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::cluster::transaction::{Cell, Change, Condition, Outcome, Transaction};

use super::Message::{Commit, PaxosRepair, Prepare, Propose};
use super::{KEY, MINUTE_MICROS, Script, assert_detects, insert, is_applied, swap};

/// Jepsen on Cassandra, CASSANDRA-6012: acknowledged writes were lost because a later proposer did
/// not replay the round in progress.
#[test]
fn chosen_value_is_completed_by_next_proposer() {
    assert_detects(InjectedFault::IgnoreInProgressProposal, || {
        let script = Script::new();
        script.drop_messages(&[(Propose, &[2]), (Commit, &[1, 2])]);
        assert_eq!(script.execute(0, KEY, &insert(1), Consistency::One), Ok(Outcome::Applied));
        script.exclude(0);
        script.write(2, &insert(2)).unwrap();
        script
    });
}

/// A value that only a minority accepts, even when it is replayed, may still be superseded.
#[test]
fn replayed_value_is_not_returned_before_it_is_chosen() {
    let script = Script::new();
    script.propose_to_minority(&insert(1));
    script.drop_messages(&[(Prepare, &[2]), (Propose, &[1, 2])]);
    script.read(0).unwrap_err();
    script.exclude(0);
    assert_eq!(script.write(1, &insert(2)), Ok(Outcome::Applied));
    script.exclude(1);
    assert_eq!(script.read(0), Ok(Some(2)));
    script.assert_linearizable();
}

/// Jepsen on Cassandra, CASSANDRA-6013: a preempted proposer retried, found its own value, which a
/// competitor had completed, and reported that its condition was not met.
#[test]
fn write_completed_by_competitor_is_reported_as_applied() {
    let delay = Duration::from_millis(40);
    let script = Script::start(3, 3, |config| config.timeouts.write = Duration::from_secs(2));
    script.set_delay(0, 1, delay);
    script.set_delay(1, 2, delay);
    script.exclude(2);
    let write = script.spawn_write(0, &insert(1), Consistency::Quorum);
    // Only node 0 has accepted, and the proposal is on its way to node 1.
    script.sleep(delay * 5 / 4);
    script.drop_messages(&[]);
    assert_eq!(script.write(2, &swap(Cell::A(0), Some(1), 2)), Ok(Outcome::Applied));
    assert!(write.get().is_none());
    script.cluster.run_until("the write completes", || write.get().is_some());
    let rows = write.get().unwrap().as_ref().unwrap();
    assert_eq!(rows.iter().next().unwrap(), [Some(&[1][..])]);
    assert_eq!(script.read(0), Ok(Some(2)));
    script.assert_linearizable();
}

/// CASSANDRA-12126, scylladb#6299: a read or a failed condition missed a value that a minority had
/// accepted, and the next read completed it. The checker would allow that for a write that timed
/// out, so this test asserts the values.
#[test]
fn value_that_a_quorum_missed_never_appears() {
    for observer in [Transaction::Read, swap(Cell::A(0), Some(1), 2)] {
        let script = Script::new();
        script.propose_to_minority(&insert(1));
        script.exclude(0);
        let level =
            if observer == Transaction::Read { Consistency::Serial } else { Consistency::One };
        let outcome = script.execute(1, KEY, &observer, level).unwrap();
        assert!(
            matches!(&outcome, Outcome::Observed(cells) if cells[0].1.is_none()),
            "{outcome:?}"
        );
        for excluded in [1, 2] {
            script.exclude(excluded);
            assert_eq!(script.read(0), Ok(None), "after {observer:?}");
        }
        script.assert_linearizable();
    }
}

/// The converse of CASSANDRA-12126: once a read has returned such a value, every quorum does.
#[test]
fn value_that_a_read_returned_never_disappears() {
    let script = Script::new();
    script.propose_to_minority(&insert(1));
    script.exclude(2);
    assert_eq!(script.read(1), Ok(Some(1)));
    script.exclude(0);
    assert_eq!(script.read(2), Ok(Some(1)));
    script.assert_linearizable();
}

/// Jepsen on Scylla, scylladb#7116 and #4567: digests ignored the cells after a null, so a stale
/// replica went unnoticed. After the purge, only the data reveals that it is stale.
#[test]
fn stale_cell_after_null_column_is_not_returned() {
    let script = Script::new();
    let cell = Cell::B(0);
    script.execute(0, KEY, &swap(cell, None, 1), Consistency::All).unwrap();
    script.exclude(2);
    assert_eq!(script.write(0, &swap(cell, Some(1), 2)), Ok(Outcome::Applied));
    script.await_purge(&[0, 1, 2]);
    script.drop_messages(&[]);
    script.read(2).unwrap();
    assert_eq!(
        script.write(2, &swap(cell, Some(1), 3)),
        Ok(Outcome::Observed(vec![(cell, Some(2))]))
    );
    script.assert_linearizable();
}

/// Both reports show updates that are lost or reordered by their timestamps. List elements have
/// timestamps of their own, which must follow the order of the transactions too.
#[test]
fn transactions_take_effect_in_order_despite_clock_skew() {
    let script = Script::new();
    script.cluster.ddl("CREATE TABLE sim.lists (k int PRIMARY KEY, unset int, l list<tinyint>)");
    script.step_clock(0, MINUTE_MICROS);
    script.step_clock(2, -MINUTE_MICROS);
    let delete = Transaction::Write(vec![(Change::DeleteRow(0), Condition::Exists(0))]);
    // Lower values lose a timestamp tie.
    let writes = [insert(9), swap(Cell::A(0), Some(9), 8), delete, insert(7)];
    for (index, write) in writes.iter().enumerate() {
        assert_eq!(script.write(index % 3, write), Ok(Outcome::Applied));
        script.read(2).unwrap();
    }
    script.assert_linearizable();

    for step in 0..4 {
        for value in [format!("l + [{}]", 4 + step), format!("[{}] + l", 3 - step)] {
            let cql = format!("UPDATE sim.lists SET l = {value} WHERE k = 0 IF unset = null");
            script.cluster.execute(step % 3, &cql, Consistency::Quorum).unwrap();
        }
    }
    let select = "SELECT l FROM sim.lists WHERE k = 0";
    let rows = script.cluster.execute(2, select, Consistency::Serial).unwrap();
    let list = list_elements(rows.iter().next().unwrap()[0].unwrap()).unwrap();
    assert_eq!(list.map(|element| element.unwrap()[0]).collect::<Vec<_>>(), Vec::from_iter(0..8));
}

/// Jepsen on Scylla, scylladb#7113: the result of a batch lacked some of its rows.
#[test]
fn failed_batch_reports_every_conditional_row() {
    let script = Script::new();
    let inserts = (0..3).map(|row| (Change::Insert(row, row as u64), Condition::NotExists(row)));
    assert_eq!(script.write(0, &Transaction::Write(inserts.collect())), Ok(Outcome::Applied));
    let update =
        |row| (Change::Set(Cell::B(row), Some(9)), Condition::Equals(Cell::A(row), Some(1)));
    let outcome = script.write(1, &Transaction::Write([2, 0, 1].map(update).to_vec()));
    let cells = [2, 0, 1].map(|row| (Cell::A(row), Some(row as u64)));
    assert_eq!(outcome, Ok(Outcome::Observed(cells.to_vec())));
}

/// Jepsen on Scylla, scylladb#7258: writes that failed with Unavailable were visible later.
#[test]
fn unavailable_write_has_no_effect() {
    let script = Script::new();
    for (stopped, commit) in [(2, Consistency::All), (1, Consistency::One)] {
        let host_id = script.cluster.node(stopped).identity().host_id;
        script.cluster.stop(stopped);
        // The announcement of the shutdown may be lost.
        let is_down = || !script.cluster.node(0).managed().membership.liveness.is_up(&host_id);
        script.cluster.run_until("the node is marked down", is_down);
        let error = script.execute(0, KEY, &insert(1), commit).unwrap_err();
        assert!(matches!(error.kind, ErrorKind::Unavailable { .. }), "{error:?}");
    }
    [1, 2].into_iter().for_each(|node| script.cluster.start(node));
    script.cluster.await_all_up();
    assert_eq!(script.read(0), Ok(None));
}

/// The cause of scylladb#7258: a replica is found to be down between the proposal and the commit.
#[test]
fn commit_without_enough_replicas_is_a_timeout() {
    let (delay, timeout) = (Duration::from_millis(500), Duration::from_secs(60));
    let script = Script::start(3, 3, |config| config.timeouts.write = timeout);
    script.set_delay(0, 1, delay);
    script.drop_messages(&[(Propose, &[2])]);
    let write = script.spawn_write(0, &insert(1), Consistency::All);
    script.sleep(Duration::from_millis(10));
    script.set_delay(1, 0, delay * 4);
    script.cluster.stop(2);
    script.cluster.run_until("the write completes", || write.get().is_some());
    let error = write.get().unwrap().as_ref().unwrap_err();
    let is_commit_timeout =
        matches!(error.kind, ErrorKind::WriteTimeout { write_type: WriteType::Simple, .. });
    assert!(is_commit_timeout, "{error:?}");
    assert!(script.cluster.now() < timeout, "the commit was sent while node 2 was up");
}

/// Like scylladb#7258, but the quorum is lost while the proposal is in flight.
#[test]
fn proposal_without_quorum_has_unknown_outcome() {
    let script = Script::start(3, 3, |config| config.timeouts.write = Duration::from_secs(30));
    script.drop_messages(&[(Propose, &[1, 2])]);
    let write = script.spawn_write(0, &insert(1), Consistency::One);
    script.sleep(Duration::from_millis(10));
    [1, 2].into_iter().for_each(|node| script.cluster.stop(node));
    script.cluster.run_until("the write completes", || write.get().is_some());
    let error = write.get().unwrap().as_ref().unwrap_err();
    let is_open =
        matches!(error.kind, ErrorKind::WriteTimeout { .. } | ErrorKind::CasWriteUnknown { .. });
    assert!(is_open, "{error:?}");
}

/// A probe reads node 1 before a write and node 0 after its commit. Node 0 then reports a minority
/// proposal and a higher commit, which is no evidence that the proposal was chosen.
#[test]
fn probe_does_not_commit_superseded_proposal() {
    let script = Script::start(3, 3, |config| config.timeouts.read = Duration::from_secs(5));
    script.propose_to_minority(&insert(1));
    script.set_delay(1, 0, Duration::from_millis(200));
    let no_repair = (PaxosRepair, &[0, 1, 2][..]);
    script.drop_messages(&[(Prepare, &[0, 2]), (Propose, &[0]), no_repair]);
    let (mut client, cql) = (script.cluster.connect(1), Transaction::Read.cql(KEY));
    let options = QueryOptions { consistency: Consistency::Serial, ..QueryOptions::default() };
    let read = script.cluster.spawn(async move { client.execute(&cql, options).await.unwrap() });
    script.sleep(Duration::from_millis(20));
    assert_eq!(script.write(2, &swap(Cell::B(1), None, 2)), Ok(Outcome::Applied));
    script.drop_messages(&[(Prepare, &[2]), no_repair]);
    assert!(read.get().is_none());
    script.cluster.run_until("the read completes", || read.get().is_some());
    read.get().unwrap().as_ref().unwrap();
    assert_eq!(script.read(1), Ok(None));
    script.assert_linearizable();
}

/// Node 2 reads itself before node 0 commits a chosen value, and node 1, which misses that commit,
/// afterwards. If node 0 proposed without preparing again, it would replace the value in the Paxos
/// state of node 1, and node 2 would find no trace of it.
#[test]
fn proposer_prepares_again_after_committing_its_predecessor() {
    let delay = Duration::from_millis(100);
    let script = Script::start(3, 3, |config| config.timeouts.write = Duration::from_secs(10));
    script.drop_messages(&[(Prepare, &[2]), (Propose, &[2]), (Commit, &[1, 2])]);
    assert_eq!(script.execute(0, KEY, &insert(1), Consistency::One), Ok(Outcome::Applied));
    script.drop_messages(&[(Prepare, &[0, 2]), (Propose, &[2]), (Commit, &[1])]);
    script.set_delay(2, 1, delay);
    script.step_clock(2, MINUTE_MICROS);
    let higher = script.spawn_write(2, &insert(2), Consistency::Quorum);
    script.sleep(delay / 10);
    let lower = script.spawn_write(0, &insert(3), Consistency::Quorum);
    script.sleep(delay * 3 / 2);
    script.drop_messages(&[]);
    for write in [higher, lower] {
        script.cluster.run_until("the write completes", || write.get().is_some());
        assert!(!is_applied(write.get().unwrap().as_ref().unwrap()));
    }
    assert_eq!(script.read(0), Ok(Some(1)));
    script.assert_linearizable();
}
