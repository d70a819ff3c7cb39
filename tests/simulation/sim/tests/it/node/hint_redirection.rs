//! Hints whose token range is moving, or has moved. Each is the only copy of its write, as after a
//! write at ANY.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{AbortOperation, Decommission};
use helenus_gossip::HostId;
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::disk::Disk;
use helenus_platform::net::Latency;
use helenus_replica::failure;
use helenus_sim::SimCluster;

use super::replication::{has_hints, rows_on, store_hint, store_hint_of_epoch, write};
use super::streaming::local_rows;
use super::{decommission, two_dc_cluster};

#[test]
fn hints_for_former_replica_are_redirected() {
    let cluster = SimCluster::new(37, 3).start_all();
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    let target = cluster.node(1).identity().host_id;
    let store_hints = |rows: std::ops::Range<i32>| {
        rows.for_each(|row| assert!(store_hint(&cluster, target, row)))
    };
    // All hints target one node, which replicates only a third of the rows.
    store_hints(0..20);
    cluster.run_until("hints reach the current replicas", || rows_on(&cluster, 2) == 20);
    decommission(&cluster, 1, false).unwrap();
    store_hints(20..40);
    cluster.run_until("hints for the departed node are redirected", || rows_on(&cluster, 2) == 40);
    cluster.run_until("no hints remain", || !has_hints(&cluster, 0));
}

/// Delivers 200 hints to a leaving node that has streamed some ranges, and returns the number of
/// rows before and after it leaves. The hints' writes have seen `epochs_ahead` more than their holder.
fn rows_around_a_handover(epochs_ahead: u64) -> (usize, usize) {
    let cluster = SimCluster::new(38, 4).start_all();
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    write(&cluster, 0..100, Consistency::One);
    let giver = cluster.node(1).identity().host_id;
    // One receiver delays the change of ownership, and the others finish.
    let is_first = Cell::new(true);
    let _interceptor = Interceptor::install(move |message| {
        (message.verb == Verb::StreamRange && is_first.take()).then_some(VerbFault::Hang)
    });
    cluster.admin_detached(1, Decommission { force: false }).unwrap();
    cluster.run_for(Duration::from_secs(2));

    // As after writes at ANY, the hints are the only copies.
    let epoch = cluster.node(0).metadata().epoch() + epochs_ahead;
    (100..300).for_each(|row| assert!(store_hint_of_epoch(&cluster, giver, row, epoch)));
    cluster.run_until("the hints are delivered", || !has_hints(&cluster, 0));
    let state = cluster.node(0).metadata().state();
    assert!(state.ring != state.pending_ring, "the ranges have moved too early");
    let rows_before = rows_on(&cluster, 2);
    cluster.run_for(Duration::from_secs(120));
    assert!(cluster.node(0).metadata().state().members.has_left(&giver));
    (rows_before, rows_on(&cluster, 2))
}

#[test]
fn hint_that_arrives_after_its_range_was_streamed_reaches_the_new_replica() {
    assert_eq!(rows_around_a_handover(0), (300, 300));
}

#[test]
fn hint_from_a_later_epoch_reaches_the_new_replica() {
    // Such a hint is not redirected, so only those for the target's own rows take effect.
    let (before, after) = rows_around_a_handover(1);
    assert!(before > 120 && after == before, "{before} rows, then {after}");
}

const HOLDER: usize = 0;
const GIVER: usize = 1;
const RECEIVER: usize = 2;
const REJECT: VerbFault = VerbFault::Fail(failure::OVERLOADED);

fn host(cluster: &SimCluster, node: usize) -> HostId {
    cluster.node(node).identity().host_id
}

/// Returns a cluster with one copy of 100 rows, of which [`HOLDER`] is never a replica.
fn cluster_with_rows() -> SimCluster {
    let cluster = two_dc_cluster(39, 1, [0, 1]);
    write(&cluster, 0..100, Consistency::One);
    cluster
}

/// Stalls all streams, and applies `fault` to the hints that reach one of `nodes`.
fn intercept(cluster: &SimCluster, fault: VerbFault, nodes: &[usize]) -> Interceptor {
    let current_node = cluster.current_node();
    let nodes = nodes.to_vec();
    Interceptor::install(move |message| {
        if message.verb == Verb::StreamRange {
            return Some(VerbFault::Hang);
        }
        (message.verb == Verb::HintedMutation && nodes.contains(&current_node()?)).then_some(fault)
    })
}

fn begin_movement(cluster: &SimCluster) {
    cluster.admin_detached(GIVER, Decommission { force: false }).unwrap();
    cluster.run_for(Duration::from_secs(2));
}

fn abort_movement(cluster: &SimCluster) {
    let state = cluster.node(RECEIVER).metadata().state();
    assert!(state.ring != state.pending_ring, "the ranges have moved too early");
    let id = state.operations.active().map(|operation| operation.id.0).max().unwrap();
    cluster.admin(RECEIVER, AbortOperation { id }).unwrap();
    cluster.run_until("the giver stays", || cluster.normal_member_count(RECEIVER) == 4);
}

fn await_delivery(cluster: &SimCluster) {
    cluster.run_until("the hints are delivered", || !has_hints(cluster, HOLDER));
}

#[test]
fn hint_for_a_node_that_regains_its_range_survives_an_abort() {
    for rejecting in [&[][..], &[GIVER], &[GIVER, RECEIVER]] {
        let cluster = cluster_with_rows();
        let old_epoch = cluster.node(HOLDER).metadata().epoch();
        let faults = intercept(&cluster, REJECT, rejecting);
        begin_movement(&cluster);
        for row in 100..300 {
            assert!(store_hint_of_epoch(&cluster, host(&cluster, RECEIVER), row, old_epoch));
        }
        let holder = cluster.node(HOLDER);
        let stored = || holder.managed().hints().unwrap().stats().accepted.load(Ordering::Relaxed);
        cluster.run_for(Duration::from_secs(40));
        let stored_before = stored();
        cluster.run_for(Duration::from_secs(40));
        assert_eq!(stored(), stored_before, "{rejecting:?}: the copies keep multiplying");
        drop(faults);
        let _faults = intercept(&cluster, REJECT, &[]);
        await_delivery(&cluster);
        abort_movement(&cluster);
        assert_eq!(rows_on(&cluster, RECEIVER), 300, "{rejecting:?}");
    }
}

#[test]
fn permanently_rejected_hint_is_not_copied_forever() {
    for code in [failure::SEALED, failure::DELAYED, failure::MALFORMED, failure::UNKNOWN_TABLE] {
        let cluster = cluster_with_rows();
        let old_epoch = cluster.node(HOLDER).metadata().epoch();
        let _faults = intercept(&cluster, VerbFault::Fail(code), &[GIVER, RECEIVER]);
        begin_movement(&cluster);
        for row in 100..150 {
            assert!(store_hint_of_epoch(&cluster, host(&cluster, GIVER), row, old_epoch));
        }
        cluster.run_for(Duration::from_secs(5));
        assert!(!has_hints(&cluster, HOLDER), "{code}");
    }
}

#[test]
fn node_with_a_full_disk_delivers_the_hints_of_a_moving_range() {
    let cluster = cluster_with_rows();
    let old_epoch = cluster.node(HOLDER).metadata().epoch();
    let faults = intercept(&cluster, REJECT, &[RECEIVER]);
    begin_movement(&cluster);
    cluster.partition(&[HOLDER]);
    cluster.run_for(Duration::from_secs(15));
    for row in 100..300 {
        let target = host(&cluster, if row < 200 { GIVER } else { RECEIVER });
        assert!(store_hint_of_epoch(&cluster, target, row, old_epoch));
    }
    cluster.run_for(Duration::from_secs(2));
    cluster.disk(HOLDER).set_full(true);
    cluster.heal();

    // The receiver's copies can be neither delivered nor stored, so the originals must stay.
    cluster.run_for(Duration::from_secs(30));
    let backlog = || cluster.node(HOLDER).managed().hints().unwrap().backlog();
    assert!(backlog().contains_key(&host(&cluster, GIVER)));
    assert!(backlog()[&host(&cluster, RECEIVER)].pending < 200, "{:?}", backlog());
    drop(faults);
    let _faults = intercept(&cluster, REJECT, &[]);
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(rows_on(&cluster, RECEIVER), 300);
}

/// Returns a cluster whose [`HOLDER`] is cut off, with hints for [`GIVER`] up to `rows`. Some belong
/// to [`RECEIVER`], which is stopped.
fn cluster_with_hints_to_copy(rows: usize) -> SimCluster {
    let cluster = cluster_with_rows();
    cluster.stop(RECEIVER);
    cluster.partition(&[HOLDER]);
    cluster.run_for(Duration::from_secs(15));
    for row in 100..rows {
        assert!(store_hint(&cluster, host(&cluster, GIVER), row as i32));
    }
    cluster.run_for(Duration::from_secs(2));
    cluster
}

/// Frees the disk of [`HOLDER`], and starts [`RECEIVER`]. The holder's restart discards the copies
/// that were only buffered.
fn recover_and_deliver(cluster: &SimCluster) {
    cluster.crash(HOLDER);
    cluster.disk(HOLDER).set_full(false);
    cluster.start(HOLDER);
    cluster.start(RECEIVER);
    cluster.await_all_up();
    await_delivery(cluster);
}

#[test]
fn hint_that_cannot_be_copied_is_kept_and_does_not_block_later_ones() {
    // Several batches.
    const ROWS: usize = 6_000;
    let cluster = cluster_with_hints_to_copy(ROWS);
    cluster.disk(HOLDER).set_full(true);
    cluster.heal();
    cluster.run_for(Duration::from_secs(30));
    let delivered_rows = local_rows(&cluster, GIVER);

    recover_and_deliver(&cluster);
    assert_eq!(rows_on(&cluster, RECEIVER), ROWS);
    assert_eq!(delivered_rows, local_rows(&cluster, GIVER));
}

#[test]
fn hint_that_cannot_be_copied_is_kept_if_a_later_file_is_unreadable_for_a_while() {
    let cluster = cluster_with_hints_to_copy(300);
    // After a restart, the holder begins a second file. Its one hint needs no copy.
    cluster.restart(HOLDER);
    let is_on_giver = |row: &i32| {
        let select = format!("SELECT a FROM k.t WHERE a = {row}");
        cluster.count_rows(GIVER, &select, Consistency::NodeLocal) == 1
    };
    assert!(store_hint(&cluster, host(&cluster, GIVER), (0..100).find(is_on_giver).unwrap()));
    cluster.run_for(Duration::from_secs(15));

    let disk = cluster.disk(HOLDER);
    let directory = cluster.machines[HOLDER].config.data_dir.join("hints");
    let mut names = disk.list_names(&directory).unwrap();
    names.retain(|name| name.ends_with(".hints"));
    assert_eq!(names.len(), 2);
    names.sort();
    let second_file = directory.join(&names[1]);
    let hidden_file = directory.with_file_name("hidden");
    for (from, to) in [(&second_file, &hidden_file), (&hidden_file, &second_file)] {
        disk.set_full(false);
        disk.rename(from, to).unwrap();
        disk.set_full(true);
        cluster.heal();
        cluster.run_for(Duration::from_secs(60));
    }
    // Its removal would free space for the copies, but a crash could come before they are written.
    assert!(disk.exists(&directory.join(&names[0])).unwrap(), "the first file was removed");

    recover_and_deliver(&cluster);
    assert_eq!(rows_on(&cluster, RECEIVER), 300);
}

#[test]
fn receiver_that_hangs_does_not_delay_the_hints_of_other_nodes() {
    for is_holder_leaving in [false, true] {
        let cluster = cluster_with_rows();
        let _faults = intercept(&cluster, VerbFault::Hang, &[RECEIVER]);
        let delay = Duration::from_millis(200);
        cluster.set_latency(
            HOLDER,
            GIVER,
            Latency { min: delay, max: delay, ..Latency::default() },
        );
        // These hints are for the wrong node, as if their ranges had moved.
        let giver = host(&cluster, GIVER);
        for row in 100..40_000 {
            assert!(store_hint(&cluster, giver, row));
        }
        if is_holder_leaving {
            cluster.admin_detached(HOLDER, Decommission { force: true }).unwrap();
        }
        // Each batch that waits for the receiver takes 10 s.
        let hints = cluster.node(HOLDER).managed().hints().unwrap().clone();
        let is_drained = || !hints.backlog().contains_key(&giver);
        let ((), elapsed) = cluster.timed(|| cluster.run_until("the hints are gone", is_drained));
        assert!(elapsed < Duration::from_secs(60), "{is_holder_leaving}: {elapsed:?}");
    }
}

#[test]
fn redirected_hint_is_kept_although_its_new_target_has_used_up_its_space() {
    let cluster = cluster_with_rows();
    let receiver = host(&cluster, RECEIVER);
    cluster.stop(RECEIVER);
    cluster.disk(HOLDER).set_free_bytes(0);
    cluster.run_for(Duration::from_secs(10));
    while store_hint(&cluster, receiver, 0) {}
    for row in 100..300 {
        assert!(store_hint(&cluster, host(&cluster, GIVER), row));
    }
    cluster.run_for(Duration::from_secs(10));
    cluster.disk(HOLDER).set_free_bytes(1 << 40);
    cluster.start(RECEIVER);
    cluster.await_serving([RECEIVER]);
    await_delivery(&cluster);
    assert_eq!(rows_on(&cluster, RECEIVER), 300);
}

#[test]
fn hint_for_a_pending_replica_does_not_satisfy_any() {
    let cluster = cluster_with_rows();
    let _faults = intercept(&cluster, REJECT, &[]);
    begin_movement(&cluster);
    // All replicas seem down, but only the giver for longer than the hint window.
    cluster.node(HOLDER).managed().hints().unwrap().set_window(Duration::from_secs(20));
    for node in [GIVER, HOLDER] {
        cluster.partition(&[node]);
        cluster.run_for(Duration::from_secs(20));
    }
    let mut acknowledged = 0;
    for row in 100..200 {
        let cql = format!("INSERT INTO k.t (a) VALUES ({row})");
        acknowledged += usize::from(cluster.execute(HOLDER, &cql, Consistency::Any).is_ok());
    }
    cluster.heal();
    cluster.await_all_up();
    await_delivery(&cluster);
    abort_movement(&cluster);
    assert!(acknowledged > 0);
    assert_eq!(rows_on(&cluster, RECEIVER), 100 + acknowledged);
}
