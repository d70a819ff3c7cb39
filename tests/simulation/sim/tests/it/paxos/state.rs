//! The life cycle of Paxos state: durability, corruption, purging and truncation.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::Repair;
use helenus_consensus::Ballot;
use helenus_consensus::message::{Phase, Request, Response, Vote};
use helenus_coordinator::Partition;
use helenus_internode::Target;
use helenus_node::config::DurabilityMode;
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::{WriteSpace, paxos_table};
use helenus_sim::cluster::transaction::{Cell, Outcome, Transaction};
use helenus_storage::model::{PartitionKey, Slice, Token};

use super::Message::{Commit, PaxosRepair, Prepare, Propose};
use super::{KEY, MINUTE_MICROS, Message, Script, assert_detects, insert, swap};
use crate::node::clocks::step_all;
use crate::node::{compact, flush};

impl Script {
    /// Returns the number of partitions for which a node stores Paxos state.
    pub(super) fn stored_partitions(&self, node: usize) -> usize {
        let (node, mut count) = (self.cluster.node(node), 0);
        let visit = |_: &_, _, _| {
            count += 1;
            true
        };
        node.services().paxos.store.scan(None, visit).unwrap();
        count
    }

    #[track_caller]
    pub(super) fn await_purge(&self, nodes: &[usize]) {
        self.cluster.run_until("the Paxos state is purged", || {
            nodes.iter().all(|node| self.stored_partitions(*node) == 0)
        });
    }

    /// Restarts a node without its Paxos state, by truncating the SSTable that holds it.
    fn corrupt_state(&self, node: usize) {
        let cluster = &self.cluster;
        let table = paxos_table::TABLE;
        let position = cluster.node(node).engine().flush(Some(table)).unwrap();
        cluster.run_until("the Paxos table is flushed", || {
            cluster.node(node).engine().is_flushed(Some(table), position)
        });
        let (file, _) = cluster.node(node).engine().statistics().table_files(table).pop().unwrap();
        cluster.stop(node);
        let path = format!("/data/engine/tables/{:08x}/{file}", table.0);
        cluster.disk(node).open_write(path.as_ref()).unwrap().set_len(32).unwrap();
        cluster.start(node);
        cluster.await_all_up();
        cluster.run_until("the SSTable is quarantined", || {
            cluster.node(node).engine().metrics().sstables_quarantined.get() == 1
        });
        assert_eq!(self.stored_partitions(node), 0);
    }

    fn has_incomplete_state(&self, node: usize) -> bool {
        let node = self.cluster.node(node);
        let keyspace = node.metadata().schema().keyspace("sim").unwrap().id;
        node.services().paxos.store.bounds(&node.metadata().state(), keyspace).is_incomplete()
    }

    #[track_caller]
    fn await_complete_state(&self, node: usize) {
        let is_complete = || !self.has_incomplete_state(node);
        self.cluster.run_until("a Paxos repair covers the lost state", is_complete);
    }
}

fn periodic_commit_log() -> Script {
    Script::start(3, 3, |config| config.commit_log.sync = DurabilityMode::Periodic)
}

/// If node 1 forgets its promise, a lower ballot succeeds, and the value that node 2 accepted with
/// the higher one is then completed as well.
#[test]
fn promise_survives_power_loss() {
    assert_detects(InjectedFault::PromiseNotPersisted, || {
        let script = periodic_commit_log();
        script.drop_messages(&[(Prepare, &[0]), (Propose, &[0, 1])]);
        script.step_clock(2, MINUTE_MICROS);
        script.spawn_write(2, &insert(1), Consistency::Quorum);
        script.sleep(Duration::from_millis(30));
        script.step_clock(2, -MINUTE_MICROS);
        script.cluster.restart(1);
        script.cluster.await_all_up();
        script.exclude(2);
        assert_eq!(script.write(0, &insert(2)), Ok(Outcome::Applied));
        script.exclude(0);
        script.read(2).unwrap();
        script
    });
}

/// The coordinator may be the only replica, which then needs no votes.
#[test]
fn sole_replica_acknowledges_only_durable_transactions() {
    let script = Script::start(2, 1, |config| config.commit_log.sync = DurabilityMode::Periodic);
    for key in 0..8 {
        assert_eq!(script.execute(0, key, &insert(1), Consistency::One), Ok(Outcome::Applied));
    }
    script.cluster.restart(0);
    script.cluster.await_all_up();
    for key in 0..8 {
        script.execute(0, key, &Transaction::Read, Consistency::Serial).unwrap();
    }
    script.assert_linearizable();
}

/// An acceptor keeps only its latest proposal, so the previous value must be durable on a quorum
/// first. Here, the quorums for its commit and for the next proposal differ.
#[test]
fn superseded_value_survives_power_loss() {
    let script = periodic_commit_log();
    script.drop_messages(&[(Propose, &[2]), (Commit, &[1, 2])]);
    assert_eq!(script.execute(0, KEY, &insert(1), Consistency::One), Ok(Outcome::Applied));
    script.drop_messages(&[(Prepare, &[2]), (Propose, &[1]), (Commit, &[2])]);
    let second = swap(Cell::B(1), None, 2);
    assert_eq!(script.execute(0, KEY, &second, Consistency::One), Ok(Outcome::Applied));
    script.cluster.nodes().for_each(|node| script.cluster.crash(node));
    script.drop_messages(&[]);
    [1, 2].into_iter().for_each(|node| script.cluster.start(node));
    script.cluster.await_serving([1, 2]);
    script.cluster.run_until("a read succeeds", || script.read(2).is_ok());
    script.assert_linearizable();
}

/// The purge follows a repair that commits the chosen values, so that plain reads see them too.
#[test]
fn state_is_purged_after_repair() {
    const KEYS: u64 = 10;
    for live_nodes in [&[0, 1, 2][..], &[0, 1]] {
        let script = periodic_commit_log();
        if live_nodes.len() < 3 {
            script.cluster.stop(2);
        }
        script.drop_messages(&[(Commit, &[1, 2])]);
        for key in 0..KEYS {
            assert_eq!(script.execute(0, key, &insert(1), Consistency::One), Ok(Outcome::Applied));
        }
        script.drop_messages(&[]);
        assert_eq!(script.stored_partitions(0), KEYS as usize);
        script.await_purge(live_nodes);

        script.cluster.nodes().for_each(|node| script.cluster.crash(node));
        [1, 2].into_iter().for_each(|node| script.cluster.start(node));
        script.cluster.await_serving([1, 2]);
        script.cluster.run_until("a read succeeds", || script.read(2).is_ok());
        let rows = script.cluster.count_rows(2, "SELECT a FROM sim.registers", Consistency::Quorum);
        assert_eq!(rows, KEYS as usize);
        for key in 0..KEYS {
            script.execute(2, key, &Transaction::Read, Consistency::Serial).unwrap();
        }
        script.assert_linearizable();
    }
}

/// Node 0 returns with the only trace of a proposal. The state that superseded it is gone.
#[test]
fn minority_proposal_is_not_resurrected_after_purge() {
    let script = Script::new();
    script.propose_to_minority(&insert(1));
    script.cluster.crash(0);
    assert_eq!(script.read(1), Ok(None));
    script.await_purge(&[1, 2]);
    script.cluster.start(0);
    script.cluster.await_all_up();
    for (node, excluded) in [(0, 1), (1, 2)] {
        script.exclude(excluded);
        assert_eq!(script.read(node), Ok(None));
    }
    assert_eq!(script.write(0, &insert(2)), Ok(Outcome::Applied));
    script.assert_linearizable();
}

/// The proposal's timestamp lies after the truncation, so only its Paxos state can discard it.
#[test]
fn truncate_discards_unfinished_proposals() {
    for drops in [(Propose, &[1, 2][..]), (Commit, &[1, 2])] {
        let script = Script::new();
        script.drop_messages(&[drops]);
        script.step_clock(0, MINUTE_MICROS);
        script.write(0, &insert(1)).unwrap_err();
        script.step_clock(0, -MINUTE_MICROS);
        script.exclude(2);
        script.cluster.execute(1, "TRUNCATE sim.registers", Consistency::All).unwrap();
        assert_eq!(script.read(0), Ok(None), "{drops:?}");
        assert_eq!(script.write(1, &insert(2)), Ok(Outcome::Applied));
        script.drop_messages(&[]);
        script.await_purge(&[0, 1, 2]);
        assert_eq!(script.read(2), Ok(Some(2)));
    }
}

/// Nodes 0 and 1 choose a value, and node 1 loses it. Nodes 1 and 2 must not form a quorum until a
/// Paxos repair has committed the value.
#[test]
fn chosen_value_survives_corrupt_paxos_sstable() {
    let script = Script::new();
    let no_repair = (PaxosRepair, &[0, 1, 2][..]);
    script.drop_messages(&[(Prepare, &[2]), (Propose, &[2]), (Commit, &[1, 2]), no_repair]);
    assert_eq!(script.execute(0, KEY, &insert(1), Consistency::One), Ok(Outcome::Applied));
    script.drop_messages(&[(Prepare, &[0]), (Propose, &[0]), no_repair]);

    script.corrupt_state(1);
    script.read(2).unwrap_err();
    script.write(1, &insert(2)).unwrap_err();

    script.drop_messages(&[]);
    script.await_complete_state(1);
    script.exclude(0);
    assert_eq!(script.read(2), Ok(Some(1)));
    assert_eq!(script.write(1, &swap(Cell::A(0), Some(1), 3)), Ok(Outcome::Applied));
    script.assert_linearizable();
}

/// Like the previous test, but the lost ballot is far ahead of the clocks and of the repairs.
#[test]
fn chosen_value_from_the_future_survives_corrupt_paxos_sstable() {
    assert_detects(InjectedFault::LostBallotsFollowClock, || {
        let script = Script::new();
        script.drop_messages(&[(Prepare, &[2]), (Propose, &[2]), (Commit, &[1, 2])]);
        script.step_clock(0, MINUTE_MICROS);
        assert_eq!(script.execute(0, KEY, &insert(1), Consistency::One), Ok(Outcome::Applied));
        script.step_clock(0, -MINUTE_MICROS);
        script.drop_messages(&[]);

        script.corrupt_state(1);
        script.await_complete_state(1);
        script.exclude(0);
        script.read(2).unwrap();
        script
    });
}

#[test]
fn acceptor_that_stays_incomplete_keeps_releasing_tombstones() {
    let script = Script::new();
    script.step_clock(0, 60 * MINUTE_MICROS);
    assert_eq!(script.write(0, &insert(1)), Ok(Outcome::Applied));
    script.step_clock(0, -60 * MINUTE_MICROS);
    script.corrupt_state(1);
    let oldest_after_a_minute = || {
        script.sleep(Duration::from_secs(60));
        let node = script.cluster.node(1);
        let keyspace = node.metadata().schema().keyspace("sim").unwrap().id;
        node.services()
            .paxos
            .store
            .bounds(&node.metadata().state(), keyspace)
            .oldest_unrepaired()
            .unwrap()
    };
    assert!(oldest_after_a_minute() < oldest_after_a_minute());
    assert!(script.has_incomplete_state(1));
}

/// Once a Paxos repair has run under clocks that were ahead, all later ballots are in the future.
#[test]
fn rolled_back_acceptor_is_distrusted_although_the_bound_is_in_the_future() {
    let is_distrusted = || {
        let script = Script::new();
        let cluster = &script.cluster;
        step_all(cluster, 60 * MINUTE_MICROS);
        assert_eq!(script.write(0, &insert(1)), Ok(Outcome::Applied));
        script.await_purge(&[0, 1, 2]);
        step_all(cluster, -60 * MINUTE_MICROS);
        let image = cluster.save_disk(1);

        let no_repair = (PaxosRepair, &[0, 1, 2][..]);
        script.drop_messages(&[(Prepare, &[2]), (Propose, &[2]), no_repair]);
        assert_eq!(script.write(0, &swap(Cell::A(0), Some(1), 2)), Ok(Outcome::Applied));
        cluster.restore_disk(1, &image);
        let mut is_distrusted = true;
        // The second run no longer detects a rollback.
        for _ in 0..2 {
            cluster.restart(1);
            cluster.await_all_up();
            script.sleep(Duration::from_secs(30));
            is_distrusted &= script.has_incomplete_state(1);
        }

        script.drop_messages(&[]);
        script.await_complete_state(1);
        script.exclude(0);
        assert_eq!(script.read(2), Ok(Some(2)));
        is_distrusted
    };
    assert!(is_distrusted());
    assert!(!InjectedFault::LostBallotsFollowClock.scope(is_distrusted));
}

/// A proposal keeps its timestamp when it is completed, so a later tombstone must outlive it.
#[test]
fn unfinished_proposal_does_not_resurrect_deleted_row() {
    let script = Script::new();
    let (cluster, no_repair) = (&script.cluster, (PaxosRepair, &[0, 1, 2][..]));
    cluster.ddl("ALTER TABLE sim.registers WITH gc_grace_seconds = 0");
    let tombstones_after_repair_and_compaction = || {
        script.sleep(Duration::from_secs(2));
        cluster.admin(1, Repair::default()).unwrap();
        script.sleep(Duration::from_secs(2));
        [0, 1, 2].map(|node| {
            flush(cluster, node);
            compact(cluster, node);
            let node = cluster.node(node);
            let table = node.metadata().schema().table("sim", "registers").unwrap().id;
            node.engine().statistics().table_stats(table).unwrap().tombstones
        })
    };
    script.drop_messages(&[(Propose, &[1, 2]), no_repair]);
    script.write(0, &insert(1)).unwrap_err();
    script.drop_messages(&[no_repair]);
    let delete = format!("DELETE FROM sim.registers WHERE p = {KEY} AND c = 0");
    cluster.execute(1, &delete, Consistency::All).unwrap();
    let tombstones = tombstones_after_repair_and_compaction();
    assert_eq!(script.stored_partitions(0), 1);
    assert_eq!(script.read(0), Ok(None));
    assert_eq!(tombstones, [1; 3]);

    script.drop_messages(&[]);
    script.await_purge(&[0, 1, 2]);
    assert_eq!(tombstones_after_repair_and_compaction(), [0; 3]);
    assert_eq!(script.read(0), Ok(None));
}

const JUMP_MICROS: i64 = 48 * 60 * MINUTE_MICROS;

/// Leaves a round of node 0 unfinished by dropping `lost`, and sets all clocks ahead. The `restarted`
/// nodes take that for their downtime, and compact. Only then can a Paxos repair run.
fn repair_after_restarts_during_a_jump(lost: Message, restarted: &[usize]) -> Script {
    let script = Script::new();
    let cluster = &script.cluster;
    let no_repair = (PaxosRepair, &[0, 1, 2][..]);
    let delete = format!("DELETE FROM sim.registers WHERE p = {}", KEY + 1);
    cluster.execute(0, &delete, Consistency::All).unwrap();
    // That records the time before the jump.
    for node in cluster.nodes() {
        flush(cluster, node);
    }
    script.drop_messages(&[(lost, &[1, 2]), no_repair]);
    script.write(0, &insert(1)).unwrap_err();
    script.drop_messages(&[no_repair]);
    step_all(cluster, JUMP_MICROS);
    for node in restarted {
        cluster.restart(*node);
        cluster.await_all_up();
        compact(cluster, *node);
    }
    // Every prepare then includes node 0, and finds its value.
    script.drop_messages(&[(Prepare, &[1, 2])]);
    script.sleep(Duration::from_secs(20));
    script.drop_messages(&[]);
    script.sleep(Duration::from_secs(40));
    script
}

#[track_caller]
fn assert_purged_after_correction(script: &Script) {
    step_all(&script.cluster, -JUMP_MICROS);
    script.await_purge(&[0, 1, 2]);
    let state = script.cluster.node(0).metadata().state();
    let bound = state.paxos_repaired(state.schema.keyspace("sim").unwrap().id);
    assert!(bound < script.cluster.clock.wall_micros(), "all later ballots are in the future");
}

#[test]
fn restarts_during_a_jump_date_no_open_promise_in_the_future() {
    assert_purged_after_correction(&repair_after_restarts_during_a_jump(Prepare, &[0, 1, 2]));
}

#[test]
fn restart_of_a_minority_during_a_jump_dates_no_value_in_the_future() {
    for node in [0, 1, 2] {
        let script = repair_after_restarts_during_a_jump(Propose, &[node]);
        assert_purged_after_correction(&script);
        assert_eq!(script.read(1), Ok(Some(1)));
    }
}

/// To the nodes, this is the same as a jump during which they all restart.
#[test]
fn value_is_completed_after_a_long_outage() {
    let script = repair_after_restarts_during_a_jump(Propose, &[0, 1, 2]);
    script.await_purge(&[0, 1, 2]);
    assert_eq!(script.read(1), Ok(Some(1)));
}

/// A ballot names no node, so two proposers can choose the same one. Only this keeps them apart.
#[test]
fn ballot_is_promised_only_once() {
    let script = Script::new();
    let cluster = &script.cluster;
    let state = cluster.node(0).metadata().state();
    let partition = Partition {
        keyspace: state.schema.keyspace("sim").unwrap().id,
        table: state.schema.table("sim", "registers").unwrap().id,
        key: PartitionKey { token: Token(7), key: Slice::copy(b"key") },
    };
    let acceptor = cluster.node(2);
    let address = (cluster.ip(2), acceptor.config().listen.storage_port).into();
    let target = Target { address, host_id: Some(acceptor.identity().host_id) };
    let prepare = |proposer: usize, ballot| {
        let request = Request {
            placement_epoch: state.epoch,
            is_local: false,
            priority: None,
            space: WriteSpace::Free,
            partition: partition.clone(),
            phase: Phase::Prepare(ballot, None),
        };
        let proposer = cluster.node(proposer);
        let internode = proposer.internode().unwrap();
        let deadline = internode.deadline(Duration::from_secs(2));
        let response = cluster.block_on(internode.call(&target, request.encode(), deadline, None));
        Response::decode(&response.unwrap()).unwrap().vote
    };

    let ballot = Ballot(cluster.clock.wall_micros());
    assert!(matches!(prepare(0, ballot), Vote::Report(_)));
    assert_eq!(prepare(1, ballot), Vote::Rejected(ballot));
    assert!(matches!(prepare(1, Ballot(ballot.0 + 1)), Vote::Report(_)));
}
