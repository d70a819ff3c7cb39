//! Replacement of dead members, fencing, and changed or reused addresses.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cql_lite::wire::{Consistency, Event, StatusChangeKind, TopologyChangeKind};
use helenus_admin::{Decommission, Problems, RemoveNode, RestoreOptions};
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::MemberState;
use helenus_cluster::operation_plan::abort_member_operation;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_node::config::Config;
use helenus_platform::disk::Disk;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

pub(super) const ROWS: usize = 30;
const SPARE_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 9, 1));
/// Several times `cluster.replace_delay`.
const LONG_WAIT: Duration = Duration::from_secs(40);

/// Starts a cluster with `ROWS` rows in `k.t`.
pub(super) fn populated_cluster(seed: u64, nodes: usize, factor: usize) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes).start_all();
    populate(&cluster, factor);
    cluster
}

pub(super) fn populate(cluster: &SimCluster, factor: usize) {
    cluster.create_keyspace("k", factor);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    for row in 0..ROWS {
        let insert = format!("INSERT INTO k.t (a) VALUES ({row})");
        cluster.execute(0, &insert, Consistency::All).unwrap();
    }
}

pub(super) fn host(cluster: &SimCluster, node: usize) -> HostId {
    cluster.node(node).identity().host_id
}

/// Waits until each of `nodes` records exactly these nodes as members, all of them normal voters at
/// their current addresses.
#[track_caller]
pub(super) fn await_members(cluster: &SimCluster, nodes: &[usize]) {
    cluster.await_serving(nodes.iter().copied());
    cluster.run_until(&format!("the members are {nodes:?}"), || {
        nodes.iter().all(|observer| {
            let observer = cluster.node(*observer);
            let state = observer.metadata().state();
            let is_member = |node: &usize| {
                let host = host(cluster, *node);
                state.members.get(&host).is_some_and(|member| {
                    (member.state, member.voter) == (MemberState::Normal, true)
                        && member.internode_address.ip() == cluster.ip(*node)
                        && observer.managed().membership.liveness.is_up(&host)
                })
            };
            state.members.active().count() == nodes.len()
                && state.transition.is_none()
                && nodes.iter().all(is_member)
        })
    });
}

#[track_caller]
pub(super) fn assert_has_all_rows(cluster: &SimCluster, node: usize) {
    assert_eq!(cluster.count_rows(node, "SELECT a FROM k.t", Consistency::NodeLocal), ROWS);
}

/// Returns the member that `node` replaced.
fn replaced_by(cluster: &SimCluster, node: usize) -> Option<HostId> {
    cluster.node(node).metadata().state().members.get(&host(cluster, node)).unwrap().replaces
}

/// Slows `node` down, and runs until node 0 records a member in `state`.
pub(super) fn run_until_member_is(cluster: &SimCluster, node: usize, state: MemberState) -> HostId {
    let set_delay = |delay| {
        let latency = Latency { min: delay, max: delay, ..Latency::default() };
        let peers = cluster.nodes().filter(|peer| *peer != node);
        peers.for_each(|peer| cluster.set_latency(node, peer, latency));
    };
    set_delay(Duration::from_millis(60));
    let find = || {
        let members = cluster.node(0).metadata().state().members.clone();
        members.active().find(|member| member.state == state).map(|member| member.host_id)
    };
    cluster.run_until(&format!("a member is {state}"), || find().is_some());
    set_delay(Duration::from_millis(1));
    find().unwrap()
}

fn files(disk: &dyn Disk, dir: &Path) -> Vec<(PathBuf, u64)> {
    let entries = disk.list(dir).unwrap().into_iter().flat_map(|entry| {
        if entry.is_dir {
            files(disk, &dir.join(entry.name))
        } else {
            vec![(dir.join(entry.name), entry.len)]
        }
    });
    entries.collect()
}

/// Node 0 is the founder, the first seed and the first leader. No wipe waits for the failure
/// detector, nor for anything but the previous replacement to serve clients.
fn each_node_is_replaced_in_turn(seeds: Range<u64>) {
    for seed in seeds.map(|seed| 100 + seed) {
        let cluster = populated_cluster(seed, 3, 3);
        for node in [0, 1, 2, 0] {
            let old = cluster.node(node).identity();
            cluster.start_empty(node);
            cluster.await_serving([node]);
            let new = cluster.node(node).identity();
            assert_eq!((new.cluster_id, &new.tokens), (old.cluster_id, &old.tokens));
            assert_eq!(replaced_by(&cluster, node), Some(old.host_id));
            assert_has_all_rows(&cluster, node);
        }
        await_members(&cluster, &[0, 1, 2]);
        cluster.kill(1);
        cluster.execute(0, "INSERT INTO k.t (a) VALUES (0)", Consistency::Quorum).unwrap();
        cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY)");
    }
}
crate::seeded_tests!(each_node_is_replaced_in_turn, 1..3);

#[test]
fn replacement_waits_for_same_rack() {
    let mut cluster = populated_cluster(104, 3, 3);
    cluster.machines[2].config.rack = "elsewhere".to_owned();
    cluster.start_empty(2);
    cluster.await_log(2, "is in data center datacenter1, rack rack1");
    cluster.run_for(LONG_WAIT);
    assert_eq!(cluster.node(0).metadata().state().members.all().count(), 3);
    cluster.machines[2].config.rack = "rack1".to_owned();
    cluster.restart(2);
    await_members(&cluster, &[0, 1, 2]);
}

#[test]
fn replacement_waits_for_live_quorum() {
    let cluster = populated_cluster(105, 5, 3);
    cluster.kill(3);
    cluster.start_empty(4);
    cluster.await_log(4, "lack a live quorum");
    cluster.run_for(LONG_WAIT);
    assert_eq!(cluster.node(0).metadata().state().members.all().count(), 5);
    cluster.start(3);
    await_members(&cluster, &[0, 1, 2, 3, 4]);
    assert!(replaced_by(&cluster, 4).is_some());
}

#[test]
fn only_replica_is_not_replaced_until_it_is_removed() {
    let cluster = populated_cluster(106, 3, 1);
    let old = host(&cluster, 2);
    cluster.start_empty(2);
    cluster.await_log(2, &format!("helenus removenode --force {old}"));
    cluster.run_for(LONG_WAIT);
    cluster.admin(0, RemoveNode { target: old.to_string(), force: true }).unwrap();
    await_members(&cluster, &[0, 1, 2]);
    assert_eq!(replaced_by(&cluster, 2), None);
}

#[test]
fn replace_address_replaces_from_any_address_and_is_ignored_afterwards() {
    for by_host_id in [false, true] {
        let mut cluster = populated_cluster(107, 3, 3);
        let old = host(&cluster, 2);
        let new = cluster.add_machine(0);
        let name = if by_host_id { old.to_string() } else { cluster.ip(2).to_string() };
        cluster.machines[new].config.set("cluster.replace_address", &name).unwrap();
        cluster.destroy(2);
        cluster.start(new);
        await_members(&cluster, &[0, 1, new]);
        assert_eq!(replaced_by(&cluster, new), Some(old));
        cluster.restart(new);
        assert_has_all_rows(&cluster, new);
    }
}

/// Node 0, the only seed, has convicted node 2, but node 1 still reaches it.
#[test]
fn replacing_live_or_unknown_node_is_rejected() {
    let mut cluster = populated_cluster(108, 3, 3);
    let (live, new) = (host(&cluster, 2), cluster.add_machine(0));
    cluster.partition(&[2]);
    cluster.run_until("node 2 is convicted", || {
        !cluster.node(0).managed().membership.liveness.is_up(&live)
    });
    cluster.heal();
    cluster.partition_one_way(0, 2);
    cluster.partition_one_way(2, 0);
    for (name, reason) in [(cluster.ip(2), "is alive"), (SPARE_IP, "no member")] {
        cluster.machines[new].config.cluster.replace_address = Some(name.to_string());
        cluster.start_with_seeds(new, &[0]);
        let message = cluster.await_failure(new);
        assert!(message.contains(reason), "{message}");
    }
    assert_eq!(cluster.node(0).metadata().state().members.all().count(), 3);
}

#[test]
fn wiped_replacement_is_superseded() {
    for state in [MemberState::Registered, MemberState::Joining] {
        let cluster = populated_cluster(109, 3, 3);
        let old = host(&cluster, 2);
        cluster.start_empty(2);
        let first_attempt = run_until_member_is(&cluster, 2, state);
        cluster.start_empty(2);
        await_members(&cluster, &[0, 1, 2]);
        assert_ne!(host(&cluster, 2), first_attempt);
        assert_eq!(replaced_by(&cluster, 2), Some(old));
        assert_has_all_rows(&cluster, 2);
    }
}

#[test]
fn wiped_joining_node_joins_again() {
    let mut cluster = populated_cluster(110, 3, 3);
    let new = cluster.add_machine(0);
    cluster.start(new);
    run_until_member_is(&cluster, new, MemberState::Joining);
    cluster.start_empty(new);
    await_members(&cluster, &[0, 1, 2, new]);
    assert_eq!(replaced_by(&cluster, new), None);
}

#[test]
fn wiped_leaving_node_leaves_no_stuck_operation() {
    let cluster = populated_cluster(111, 4, 3);
    cluster.spawn(cluster.admin_request(3, Decommission { force: false }.into()));
    run_until_member_is(&cluster, 3, MemberState::Leaving);
    cluster.start_empty(3);
    await_members(&cluster, &[0, 1, 2, 3]);
    assert_eq!(cluster.count_rows(3, "SELECT a FROM k.t", Consistency::One), ROWS);
}

#[test]
fn replaced_node_is_fenced_at_startup_and_keeps_its_files() {
    for is_in_progress in [true, false] {
        let mut cluster = populated_cluster(112, 3, 3);
        let (image, returned) = (cluster.save_disk(2), cluster.add_machine(0));
        cluster.start_empty(2);
        if is_in_progress {
            run_until_member_is(&cluster, 2, MemberState::Registered);
            cluster.kill(2);
        } else {
            await_members(&cluster, &[0, 1, 2]);
            cluster.kill(2);
        }
        // First at another address, then at its own.
        for node in [returned, 2] {
            cluster.restore_disk(node, &image);
            let engine_files = || files(cluster.disk(node), "/data/engine".as_ref());
            let before = engine_files();
            cluster.start(node);
            let message = cluster.await_failure(node);
            assert!(message.contains("replaced by the node at 10.0.0.3"), "{message}");
            // The node remembers, even if it reaches no peer.
            cluster.partition(&[node]);
            cluster.start(node);
            assert_eq!(cluster.await_failure(node), message);
            cluster.heal();
            assert_eq!(engine_files(), before);
        }
    }
}

#[test]
fn aborting_replacement_lifts_fence() {
    let mut cluster = populated_cluster(120, 3, 3);
    let new = cluster.add_machine(0);
    cluster.machines[new].config.cluster.replace_address = Some(cluster.ip(2).to_string());
    cluster.kill(2);
    cluster.start(new);
    let replacement = run_until_member_is(&cluster, new, MemberState::Registered);
    cluster.destroy(new);
    cluster.run_for(Duration::from_secs(1));
    cluster.start(2);
    assert!(cluster.await_failure(2).contains("is being replaced"));
    let node = cluster.node(0);
    cluster.block_on(async move {
        let abort = |state: &ClusterState| Ok(abort_member_operation(state, &replacement));
        node.metadata().change::<MetadataError>(abort).await.unwrap();
    });
    cluster.start(2);
    await_members(&cluster, &[0, 1, 2]);
    // A new member replays the entries in which node 2 was fenced.
    cluster.machines[new].config.cluster.replace_address = None;
    cluster.start_empty(new);
    await_members(&cluster, &[0, 1, 2, new]);
}

#[test]
fn partitioned_node_stops_when_it_learns_of_its_replacement() {
    let mut cluster = populated_cluster(113, 3, 3);
    let new = cluster.add_machine(0);
    cluster.machines[new].config.cluster.replace_address = Some(cluster.ip(2).to_string());
    cluster.partition(&[2]);
    cluster.start(new);
    await_members(&cluster, &[0, 1, new]);
    // Its hints for this write must not reach the cluster.
    cluster.execute(2, "INSERT INTO k.t (a) VALUES (-1)", Consistency::One).unwrap();
    cluster.heal();
    let message = cluster.await_failure(2);
    assert!(message.contains("Fenced") && message.contains("was replaced"), "{message}");
    [0, 1, new].into_iter().for_each(|node| assert_has_all_rows(&cluster, node));
}

/// Node 4 is removed while it runs, and is then partitioned together with another replica.
#[test]
fn removal_waits_until_the_removed_node_can_form_no_quorum() {
    let cluster = populated_cluster(121, 5, 3);
    let removed = host(&cluster, 4);
    cluster.partition(&[4]);
    cluster.run_for(Duration::from_secs(20));
    let remove = RemoveNode { target: removed.to_string(), force: false };
    let delay = Duration::from_millis(100);
    cluster.set_latency(0, 3, Latency { min: delay, max: delay, ..Latency::default() });
    cluster.admin_detached(0, remove).unwrap();
    let is_in_transition = || cluster.node(0).metadata().state().transition.is_some();
    cluster.run_until("ownership changes", is_in_transition);
    cluster.partition(&[3, 4]);
    cluster.run_for(Duration::from_secs(20));
    // Until the transition ends, writes intersect every quorum of the previous replicas.
    assert!(is_in_transition());
    cluster.heal();
    await_members(&cluster, &[0, 1, 2, 3]);
}

#[test]
fn drivers_see_old_node_removed_before_replacement_is_added() {
    let cluster = populated_cluster(114, 3, 3);
    cluster.run_for(Duration::from_secs(3));
    let mut events = cluster.node(0).events().subscribe();
    cluster.start_empty(2);
    cluster.run_until("node 2 serves", || {
        assert_eq!(cluster.count_rows(0, "SELECT peer FROM system.peers", Consistency::One), 2);
        cluster.is_serving(2)
    });
    cluster.run_for(Duration::from_secs(5));
    let received = std::iter::from_fn(|| events.try_next().unwrap());
    let address = SocketAddr::new(cluster.ip(2), 9042);
    assert_eq!(
        received.map(|event| Event::clone(&event)).collect::<Vec<_>>(),
        [
            Event::Status(StatusChangeKind::Down, address),
            Event::Topology(TopologyChangeKind::RemovedNode, address),
            Event::Topology(TopologyChangeKind::NewNode, address),
            Event::Status(StatusChangeKind::Up, address),
        ]
    );
}

#[test]
fn members_swap_addresses() {
    let mut cluster = populated_cluster(115, 3, 3);
    let (hosts, ips) = ([0, 1].map(|node| host(&cluster, node)), [cluster.ip(0), cluster.ip(1)]);
    cluster.crash(0);
    cluster.crash(1);
    cluster.machines[0].config.listen.address = ips[1];
    cluster.machines[1].config.listen.address = ips[0];
    cluster.start(0);
    cluster.start(1);
    await_members(&cluster, &[0, 1, 2]);
    assert_eq!([0, 1].map(|node| host(&cluster, node)), hosts);
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", Consistency::All), ROWS);
    assert_eq!(cluster.count_rows(2, "SELECT peer FROM system.peers", Consistency::One), 2);
}

#[test]
fn empty_node_at_former_address_does_not_replace_moved_member() {
    for downtime in [Duration::ZERO, Duration::from_secs(7)] {
        let mut cluster = populated_cluster(116, 3, 3);
        let (moved, new) = (host(&cluster, 2), cluster.add_machine(0));
        cluster.crash(2);
        cluster.machines[new].config.listen.address = cluster.ip(2);
        cluster.machines[2].config.listen.address = SPARE_IP;
        cluster.start(new);
        cluster.run_for(downtime);
        cluster.start(2);
        await_members(&cluster, &[0, 1, 2, new]);
        assert_eq!((host(&cluster, 2), replaced_by(&cluster, new)), (moved, None));
    }
}

/// Starts three nodes whose only seed is node 0, and wipes that node while it is partitioned.
fn cluster_with_wiped_only_seed(seed: u64) -> SimCluster {
    let cluster = SimCluster::new(seed, 3).configure(|_, config| config.cluster.seeds.truncate(1));
    let cluster = cluster.start_all();
    populate(&cluster, 3);
    cluster.partition(&[0]);
    cluster.start_empty(0);
    cluster.await_serving([0]);
    assert_ne!(cluster.node(0).identity().cluster_id, cluster.node(1).identity().cluster_id);
    cluster
}

#[test]
fn unused_second_cluster_is_abandoned_despite_power_loss() {
    for power_loss_at in [None].into_iter().chain((1..60).step_by(7).map(Some)) {
        let cluster = cluster_with_wiped_only_seed(117);
        let second_cluster = cluster.node(0).identity().cluster_id;
        cluster.heal();
        assert!(cluster.await_failure(0).contains("Rejoin"));
        if let Some(io_ops) = power_loss_at {
            cluster.disk(0).crash_at_io_op(cluster.disk(0).io_ops() + io_ops);
            cluster.start(0);
            cluster.run_until("power loss", || cluster.disk(0).is_powered_off());
            cluster.crash(0);
        }
        cluster.start(0);
        await_members(&cluster, &[0, 1, 2]);
        assert_has_all_rows(&cluster, 0);
        let abandoned = format!("/data/abandoned/{second_cluster}/IDENTITY");
        assert!(cluster.disk(0).exists(abandoned.as_ref()).unwrap());
        cluster.restart(0);
    }
}

#[test]
fn used_second_cluster_stops_and_keeps_its_rows() {
    let mut cluster = cluster_with_wiped_only_seed(118);
    populate(&cluster, 1);
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (-1)", Consistency::One).unwrap();
    let second_cluster = cluster.node(0).identity().cluster_id;
    let snapshot = format!("/data/snapshots/second-cluster-{second_cluster}");
    cluster.heal();
    assert!(cluster.await_failure(0).contains("Rejoin"));
    let before = files(cluster.disk(0), "/data/engine".as_ref());
    cluster.partition(&[0]);
    for _ in 0..2 {
        cluster.start(0);
        let message = cluster.await_failure(0);
        assert!(message.contains("keeps its files") && message.contains("To rejoin"), "{message}");
        assert!(message.contains(&format!("restore {snapshot} --only k --as")), "{message}");
    }
    assert_eq!(files(cluster.disk(0), "/data/engine".as_ref()), before);

    cluster.heal();
    cluster.start_with_seeds(0, &[1, 2]);
    await_members(&cluster, &[0, 1, 2]);
    assert_has_all_rows(&cluster, 0);
    let problems = cluster.admin(1, Problems { timeout_millis: None }).unwrap();
    assert!(problems.to_string().contains(&snapshot), "{problems}");
    let options = RestoreOptions {
        urls: vec![snapshot],
        only: Some("k".into()),
        rename: Some("rescued".into()),
        ..RestoreOptions::default()
    };
    cluster.admin(0, options).unwrap();
    assert_eq!(cluster.count_rows(1, "SELECT a FROM rescued.t", Consistency::All), ROWS + 1);
}

/// Each kind of seed list lets the node initialize a cluster, unless its peers reach it in time.
fn wiped_seed_is_reached_by_its_running_peers(seeds: Range<u64>) {
    for seed in seeds {
        let mut cluster = SimCluster::new(seed, 3 + (seed % 2) as usize);
        cluster = cluster.configure(|node, config| {
            let delay = Config::default().cluster.initialization_delay;
            config.cluster.initialization_delay = delay;
            match seed % 3 {
                0 => config.cluster.seeds.truncate(usize::from(node > 0)),
                1 => config.cluster.seeds.truncate(1),
                _ => {
                    config.cluster.seeds.truncate(1);
                    config.cluster.seed_timeout = Duration::from_secs(5);
                }
            }
        });
        let cluster = cluster.start_all();
        populate(&cluster, 3);
        let cluster_id = cluster.node(0).identity().cluster_id;
        cluster.crash(0);
        cluster.run_for(Duration::from_millis([0, 700, 5_000, 61_300][(seed % 4) as usize]));
        cluster.start_empty(0);
        cluster.await_serving([0]);
        assert_eq!(cluster.node(0).identity().cluster_id, cluster_id, "seed {seed}");
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", Consistency::All), ROWS);
    }
}
crate::seeded_tests!(wiped_seed_is_reached_by_its_running_peers, 1..13);

/// The nodes of another cluster keep contacting the address of their dead member.
#[test]
fn unrelated_cluster_cannot_stop_node_at_reused_address() {
    for is_single_node in [false, true] {
        let mut cluster = SimCluster::new(119, 3).start_all();
        let peer = cluster.add_machine(0);
        cluster.wipe(2);
        cluster.partition(&[2, peer]);
        if is_single_node {
            cluster.machines[2].config.cluster_name = "other".to_owned();
        }
        cluster.start_with_seeds(2, &[2]);
        if !is_single_node {
            cluster.start_with_seeds(peer, &[2]);
            await_members(&cluster, &[2, peer]);
        }
        cluster.heal();
        cluster.await_log(2, "rejected inbound connection: peer belongs to cluster");
        cluster.run_for(LONG_WAIT);
        assert!([0, 1, 2].into_iter().all(|node| cluster.is_serving(node)));
    }
}
