//! Transactions across range movements. Jepsen observed split brain in Scylla after membership
//! changes (scylladb#7243), where Paxos state does not follow its range (scylladb#5251).

use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use helenus_admin::{Decommission, RemoveNode};
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::cluster::transaction::{Outcome, Transaction};

use super::Message::{Commit, Prepare, Propose, Transfer};
use super::{MINUTE_MICROS, Script, assert_detects, insert, is_applied};

const KEYS: u64 = 48;

/// Moves ranges whose latest values are chosen but not committed on a quorum, and that node 2 has
/// never seen. Then reads them from quorums that include node 2.
fn move_uncommitted_values(nodes: usize, move_ranges: impl Fn(&mut Script)) -> Script {
    let mut script = Script::start(nodes, 3, |_| {});
    // Ballots from the future are too recent for a periodic repair.
    script.step_clock(0, 10 * MINUTE_MICROS);
    script.drop_messages(&[(Prepare, &[2]), (Propose, &[2]), (Commit, &[1, 2, 3])]);
    for key in 0..KEYS {
        // Unless node 0 is a replica, a hint acknowledges the commit.
        assert_eq!(script.execute(0, key, &insert(1), Consistency::Any), Ok(Outcome::Applied));
    }
    script.step_clock(0, -10 * MINUTE_MICROS);
    script.drop_messages(&[]);
    move_ranges(&mut script);
    script.await_stable_ring();
    for key in 0..KEYS {
        // A read completes what it finds, so each key tests only one quorum.
        script.drop_messages(&[(Prepare, &[key as usize % 2])]);
        if script.execute(2, key, &Transaction::Read, Consistency::Serial).is_err() {
            script.drop_messages(&[]);
            script.execute(2, key, &Transaction::Read, Consistency::Serial).unwrap();
        }
    }
    script
}

fn check_movement(nodes: usize, move_ranges: impl Fn(&mut Script)) {
    assert_detects(InjectedFault::SkipPaxosRepairOnRangeMovement, || {
        move_uncommitted_values(nodes, &move_ranges)
    });
}

fn destroy_for_removal(script: &Script, node: usize) -> RemoveNode {
    let host = script.cluster.node(node).identity().host_id;
    script.cluster.destroy(node);
    script.cluster.run_until("the node is down", || {
        !script.cluster.node(2).managed().membership.liveness.is_up(&host)
    });
    RemoveNode { target: host.to_string(), force: false }
}

#[test]
fn chosen_values_survive_bootstrap() {
    check_movement(3, |script| {
        let node = script.cluster.add_machine(0);
        script.cluster.start(node);
        script.cluster.await_all_up();
    });
}

#[test]
fn chosen_values_survive_replacement() {
    check_movement(3, |script| {
        script.cluster.start_empty(0);
        script.cluster.await_all_up();
    });
}

#[test]
fn chosen_values_survive_decommission() {
    check_movement(4, |script| {
        script.cluster.admin(3, Decommission { force: false }).unwrap();
    });
}

#[test]
fn chosen_values_survive_removal() {
    check_movement(4, |script| {
        script.cluster.admin(2, destroy_for_removal(script, 0)).unwrap();
    });
}

#[test]
fn chosen_values_survive_replication_change() {
    check_movement(4, |script| {
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
        script.cluster.ddl(&format!("ALTER KEYSPACE sim WITH replication = {replication}"));
    });
}

/// Jepsen on Scylla, scylladb#7359: `removenode` streamed from a stale replica alone when the other
/// survivor was unreachable, and transactions then started from an empty history.
#[test]
fn removal_waits_for_the_only_current_replica() {
    let script = Script::start(4, 3, |_| {});
    script.exclude(2);
    for key in 0..KEYS {
        assert_eq!(script.execute(0, key, &insert(1), Consistency::Quorum), Ok(Outcome::Applied));
    }
    script.await_purge(&[0, 1, 2, 3]);
    let command = destroy_for_removal(&script, 3);
    script.drop_messages(&[Prepare, Propose, Commit, Transfer].map(|message| (message, &[1][..])));
    script.cluster.admin_detached(2, command).unwrap();
    let insert_again = |key| script.execute(2, key, &insert(2), Consistency::Quorum);
    script.sleep(Duration::from_secs(10));
    (0..KEYS).for_each(|key| drop(insert_again(key)));
    assert!(script.cluster.node(2).metadata().state().operations.active().next().is_some());
    script.drop_messages(&[]);
    script.await_stable_ring();
    script.exclude(1);
    (0..KEYS).for_each(|key| drop(insert_again(key).unwrap()));
    script.assert_linearizable();
}

fn alter_replication(script: &Script, options: &str) {
    script.cluster.ddl(&format!("ALTER KEYSPACE sim WITH replication = {{{options}}}"));
    script.await_stable_ring();
}

/// The data center that remains has missed the commits, so it depends on the Paxos repair.
#[test]
fn local_serial_values_survive_removal_of_their_data_center() {
    let script = Script::start_with(4, 2, |node, config| {
        config.data_center = if node < 2 { "dc1" } else { "dc2" }.to_owned();
    });
    alter_replication(&script, "'class': 'NetworkTopologyStrategy', 'dc1': 2, 'dc2': 2");
    script.drop_messages(&[(Commit, &[0, 1])]);
    for key in 0..KEYS {
        let (mut client, cql) = (script.cluster.connect(2), insert(1).cql(key));
        let options = QueryOptions {
            consistency: Consistency::LocalQuorum,
            serial_consistency: Some(Consistency::LocalSerial),
            ..QueryOptions::default()
        };
        let rows = script.cluster.block_on(async move { client.execute(&cql, options).await });
        assert!(is_applied(&rows.unwrap().unwrap()));
    }
    script.drop_messages(&[]);
    alter_replication(&script, "'class': 'NetworkTopologyStrategy', 'dc1': 2, 'dc2': 0");
    let rows = script.cluster.count_rows(0, "SELECT a FROM sim.registers", Consistency::Quorum);
    assert_eq!(rows, KEYS as usize);
}

/// Lowers the replication factor from 3 to 2 with recent transactions. The node that is down loses
/// all its ranges: one that kept some would have to stream them first.
#[test]
fn replication_decrease_completes_with_a_former_replica_down() {
    let script = Script::start_with(3, 3, |node, config| {
        config.data_center = if node < 2 { "dc1" } else { "dc2" }.to_owned();
    });
    script.drop_messages(&[(Prepare, &[1]), (Propose, &[1]), (Commit, &[1, 2])]);
    for key in 0..KEYS {
        assert_eq!(script.execute(0, key, &insert(1), Consistency::One), Ok(Outcome::Applied));
    }
    script.cluster.stop(2);
    script.drop_messages(&[]);
    alter_replication(&script, "'class': 'NetworkTopologyStrategy', 'dc1': 2");
    for key in 0..KEYS {
        script.execute(1, key, &Transaction::Read, Consistency::Serial).unwrap();
    }
    script.assert_linearizable();
}
