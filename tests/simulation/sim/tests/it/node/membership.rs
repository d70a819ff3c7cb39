//! Cluster formation, joins, restarts and removal of nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::{Consistency, Event, StatusChangeKind, TopologyChangeKind};
use helenus_admin::{Ready, RemoveNode};
use helenus_cluster::members::MemberState;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

/// Starts node 0 without seeds, so that it initializes a cluster, and leaves the others stopped.
fn initialized_cluster(seed: u64, machines: usize) -> SimCluster {
    let mut cluster = SimCluster::new(seed, machines);
    cluster.start_with_seeds(0, &[]);
    cluster.await_serving([0]);
    cluster
}

#[test]
fn any_start_order_forms_one_cluster() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (seed, order) in (1..).zip(orders) {
        for delay in [Duration::ZERO, Duration::from_millis(700), Duration::from_secs(4)] {
            let cluster = SimCluster::new(seed, 3);
            for index in order {
                cluster.start(index);
                cluster.run_for(delay);
            }
            let start_time = cluster.now();
            cluster.await_serving(0..3);
            let elapsed = cluster.now() - start_time;
            assert!(elapsed < Duration::from_secs(8), "{order:?}, {delay:?}: {elapsed:?}");
            let cluster_id = cluster.node(0).identity().cluster_id;
            assert!(
                (1..3).all(|index| cluster.node(index).identity().cluster_id == cluster_id),
                "{order:?}"
            );
            cluster.run_until("all normal", || {
                (0..3).all(|index| cluster.normal_member_count(index) == 3)
            });
        }
    }
}

/// If they did not, clients would get spurious UNAVAILABLE errors, and schema changes would not
/// wait for live nodes.
fn serving_nodes_see_each_other_up(seeds: Range<u64>) {
    for seed in seeds.map(|seed| 20 + seed) {
        let cluster = SimCluster::new(seed, 3);
        (0..3).for_each(|index| cluster.start(index));
        cluster.await_serving(0..3);
        cluster.run_for(Duration::from_millis(10));
        assert_eq!(cluster.pairs_seen_down(), [], "seed {seed}, simultaneous start");
        let crashed = (seed % 3) as usize;
        let (host_id, others) =
            (cluster.node(crashed).identity().host_id, [(crashed + 1) % 3, (crashed + 2) % 3]);
        cluster.crash(crashed);
        cluster.run_until("node is marked down", || {
            others
                .iter()
                .all(|other| !cluster.node(*other).managed().membership.liveness.is_up(&host_id))
        });
        cluster.start(crashed);
        cluster.await_serving([crashed]);
        cluster.run_for(Duration::from_millis(10));
        assert_eq!(cluster.pairs_seen_down(), [], "seed {seed}, node {crashed} restarted");
    }
}
crate::seeded_tests!(serving_nodes_see_each_other_up, 1..20);

/// Writes wait for pending replicas, so one that is seen as down would fail them.
fn node_is_seen_up_before_it_becomes_pending(seeds: Range<u64>) {
    for seed in seeds.map(|seed| 50 + seed) {
        let mut cluster = initialized_cluster(seed, 3);
        let seed_node = cluster.node(0);
        (1..3).for_each(|index| cluster.start_with_seeds(index, &[0]));
        let mut has_joined = false;
        while cluster.normal_member_count(0) < 3 {
            cluster.run_for(Duration::from_micros(20));
            let state = seed_node.metadata().state();
            for member in state.members.active().filter(|m| m.state == MemberState::Joining) {
                has_joined = true;
                let address = member.internode_address;
                assert!(
                    seed_node.managed().membership.liveness.is_up(&member.host_id),
                    "seed {seed}: {address}"
                );
            }
        }
        assert!(has_joined);
    }
}
crate::seeded_tests!(node_is_seen_up_before_it_becomes_pending, 1..10);

/// Replica placement depends on the data center.
#[test]
fn restart_in_different_data_center_is_rejected() {
    let mut cluster = SimCluster::new(62, 3).start_all();
    cluster.stop(1);
    cluster.machines[1].config.data_center = "elsewhere".to_owned();
    cluster.start_with_seeds(1, &[0, 1, 2]);
    let message = cluster.await_failure(1);
    assert!(
        message.contains("data center datacenter1") && message.contains("elsewhere"),
        "{message}"
    );
    cluster.machines[1].config.data_center = "datacenter1".to_owned();
    cluster.start(1);
    cluster.await_serving([1]);
}

/// Models containers, which get a new address on every start.
#[test]
fn cluster_recovers_when_all_addresses_change() {
    let mut cluster = SimCluster::new(63, 3).start_all();
    let hosts = [0, 1, 2].map(|index| cluster.node(index).identity().host_id);
    (0..3).for_each(|index| cluster.crash(index));
    for (machine, last) in cluster.machines.iter_mut().zip(1..) {
        machine.config.listen.address = IpAddr::from([10, 0, 1, last]);
    }
    (0..3).for_each(|index| cluster.start_with_seeds(index, &[0, 1, 2]));
    cluster.await_serving(0..3);
    cluster.run_until("addresses converge", || {
        (0..3).all(|index| {
            let state = cluster.node(index).metadata().state();
            let ip = |node: usize| state.members.get(&hosts[node]).unwrap().internode_address.ip();
            (0..3).all(|node| ip(node) == cluster.ip(node))
        })
    });
}

/// A dead joining node would block writes and other joins.
#[test]
fn dead_joining_node_can_be_removed() {
    let mut cluster = initialized_cluster(61, 3);
    let seed_node = cluster.node(0);
    // Delay messages so that the node crashes before it learns that it may start streaming.
    let delay = Duration::from_millis(30);
    let latency = Latency { min: delay, max: delay, ..Latency::default() };
    cluster.network.set_link_latency(cluster.ip(0), cluster.ip(1), latency);
    cluster.start_with_seeds(1, &[0]);
    let in_state = |state| {
        let members = seed_node.metadata().state();
        let matching = members.members.active().find(|member| member.state == state);
        matching.map(|member| member.host_id)
    };
    let remove = |cluster: &SimCluster, node: usize| {
        cluster.admin(0, RemoveNode { target: cluster.ip(node).to_string(), force: false })
    };
    while in_state(MemberState::Joining).is_none() {
        cluster.run_for(Duration::from_millis(1));
    }
    cluster.crash(1);
    assert!(remove(&cluster, 1).unwrap_err().contains("is up"), "the node is not convicted yet");
    let dead_host = in_state(MemberState::Joining).unwrap();
    cluster.run_until("node is marked down", || {
        !seed_node.managed().membership.liveness.is_up(&dead_host)
    });
    remove(&cluster, 1).unwrap();
    assert_eq!(in_state(MemberState::Joining), None);
    cluster.start_with_seeds(2, &[0]);
    cluster.await_serving([2]);
}

#[test]
fn wiped_seed_rejoins_with_new_host_id() {
    let mut cluster = SimCluster::new(7, 3);
    (0..3).for_each(|index| cluster.start(index));
    cluster.await_serving(0..3);
    cluster.run_until("all are voters", || {
        cluster.node(2).metadata().state().members.raft_config().voters.len() == 3
    });
    let (old_host_id, cluster_id) =
        (cluster.node(0).identity().host_id, cluster.node(0).identity().cluster_id);
    cluster.wipe(0);
    cluster.start(0);
    cluster.await_serving([0]);
    let identity = cluster.node(0).identity();
    assert_eq!(identity.cluster_id, cluster_id);
    assert_ne!(identity.host_id, old_host_id);
    cluster.crash(0);
    cluster.start(0);
    cluster.await_serving([0]);
    assert_eq!(cluster.node(0).identity().host_id, identity.host_id);
    assert!(cluster.node(0).identity().gossip_generation > identity.gossip_generation);
}

#[test]
fn wiped_seed_does_not_initialize_second_cluster() {
    for initial_nodes in [&[0, 1, 2][..], &[0, 1]] {
        let mut cluster = SimCluster::new(17, 3).start_all();
        cluster.run_until("all are voters", || {
            cluster.node(2).metadata().state().members.raft_config().voters.len() == 3
        });
        let cluster_id = cluster.node(0).identity().cluster_id;
        (0..3).for_each(|index| cluster.crash(index));
        // Wipe the seed with the lowest address, which would initialize a cluster if there were
        // none.
        cluster.wipe(0);
        initial_nodes.iter().for_each(|index| cluster.start(*index));
        if initial_nodes.len() < 3 {
            // Only one of three voters is up, so the join cannot commit yet.
            cluster.run_for(Duration::from_secs(10));
            assert!(!cluster.is_serving(0));
            cluster.start(2);
        }
        cluster.await_serving(0..3);
        assert!((0..3).all(|index| cluster.node(index).identity().cluster_id == cluster_id));
    }
}

/// Starts node 2 as its own seed, and writes a row.
fn cluster_of_the_highest_seed(seed: u64) -> SimCluster {
    let mut cluster = SimCluster::new(seed, 3);
    cluster.start_with_seeds(2, &[2]);
    cluster.await_serving([2]);
    for cql in [
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
        "CREATE TABLE k.t (a int PRIMARY KEY)",
        "INSERT INTO k.t (a) VALUES (1)",
    ] {
        cluster.execute(2, cql, Consistency::One).unwrap();
    }
    cluster
}

fn cluster_count(cluster: &SimCluster) -> usize {
    cluster.await_serving(cluster.nodes());
    let ids = cluster.nodes().map(|node| cluster.node(node).identity().cluster_id);
    ids.collect::<BTreeSet<_>>().len()
}

/// Starts two empty seeds while the third, which has the data, is paused.
fn start_beside_paused_seed() -> SimCluster {
    let cluster = cluster_of_the_highest_seed(64);
    cluster.machines[2].group.pause();
    cluster.start(0);
    cluster.start(1);
    cluster.run_for(Duration::from_secs(20));
    cluster.machines[2].group.resume();
    cluster
}

#[test]
fn empty_seeds_wait_for_a_silent_seed() {
    let paused = start_beside_paused_seed();
    assert_eq!(cluster_count(&paused), 1);
    for node in [0, 1] {
        paused.await_log(node, "no response from seed 10.0.0.3:7000, which");
        assert_eq!(paused.count_rows(node, "SELECT a FROM k.t", Consistency::One), 1);
    }
    drop(paused);

    let stopped = cluster_of_the_highest_seed(65);
    stopped.crash(2);
    stopped.start(0);
    stopped.start(1);
    stopped.run_for(Duration::from_secs(20));
    // The node listens long before it has opened its data.
    stopped.machines[2].group.set_worker_delay(Duration::from_millis(500));
    stopped.start(2);
    stopped.run_for(Duration::from_secs(5));
    stopped.machines[2].group.set_worker_delay(Duration::ZERO);
    assert_eq!(cluster_count(&stopped), 1);
}

#[test]
fn initialization_with_a_silent_seed_is_detected() {
    let count = || cluster_count(&start_beside_paused_seed());
    assert_eq!(InjectedFault::InitializeWithSilentSeed.scope(count), 2);
}

#[test]
fn seed_timeout_gives_up_on_a_silent_seed() {
    let cluster = SimCluster::new(66, 3)
        .configure(|_, config| config.cluster.seed_timeout = Duration::from_secs(5));
    cluster.start(1);
    cluster.await_serving([1]);
    cluster.start(0);
    cluster.start(2);
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn empty_seed_with_another_list_is_no_evidence() {
    let mut cluster = cluster_of_the_highest_seed(67);
    cluster.machines[2].group.pause();
    cluster.start_with_seeds(1, &[2]);
    cluster.start_with_seeds(0, &[0, 1]);
    cluster.run_for(Duration::from_secs(10));
    cluster.machines[2].group.resume();
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn seed_waits_for_a_seed_that_does_not_list_it() {
    let mut cluster = SimCluster::new(69, 3);
    cluster.start_with_seeds(0, &[0, 1]);
    cluster.start_with_seeds(1, &[2]);
    cluster.start_with_seeds(2, &[1]);
    cluster.await_log(1, "initialized a new cluster");
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn empty_seed_does_not_deny_a_cluster_while_its_own_seed_is_silent() {
    let mut cluster = cluster_of_the_highest_seed(70);
    cluster.machines[2].group.pause();
    cluster.start_with_seeds(0, &[0, 1]);
    cluster.start_with_seeds(1, &[0, 1, 2]);
    cluster.run_for(Duration::from_secs(10));
    assert!(!cluster.is_serving(0), "node 0 has initialized a second cluster");
    cluster.await_log(1, "no response from seed 10.0.0.3:7000, which");
    cluster.machines[2].group.resume();
    assert_eq!(cluster_count(&cluster), 1);
    assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", Consistency::One), 1);
}

#[test]
fn empty_seed_that_has_seen_a_cluster_does_not_deny_it() {
    let mut cluster = cluster_of_the_highest_seed(68);
    // Node 2 responds, but cannot register a member.
    cluster.machines[2].group.stall_workers(true);
    cluster.start(1);
    cluster.run_for(Duration::from_secs(3));
    cluster.start_with_seeds(0, &[0, 1]);
    cluster.run_for(Duration::from_secs(20));
    cluster.machines[2].group.stall_workers(false);
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn empty_node_waits_for_a_silent_member_at_the_end_of_a_chain_of_seed_lists() {
    let mut cluster = SimCluster::new(71, 4);
    cluster.start_with_seeds(1, &[1]);
    cluster.await_serving([1]);
    cluster.machines[1].group.pause();
    // The chain is 0, 3, 2, 1.
    cluster.start_with_seeds(0, &[0, 3]);
    cluster.start_with_seeds(3, &[0, 2, 3]);
    cluster.start_with_seeds(2, &[1, 2, 3]);
    cluster.run_for(Duration::from_secs(10));
    assert!(!cluster.is_serving(0), "node 0 has initialized a second cluster");
    cluster.await_log(0, "from seed 10.0.0.2:7000, which");
    cluster.machines[1].group.resume();
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn nodes_that_share_only_a_seed_form_one_cluster() {
    let mut cluster = SimCluster::new(72, 3);
    cluster.start_with_seeds(0, &[0, 2]);
    cluster.start_with_seeds(1, &[1, 2]);
    cluster.start_with_seeds(2, &[0, 1, 2]);
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn cycle_of_seed_lists_forms_one_cluster() {
    let mut cluster = SimCluster::new(73, 3);
    for node in 0..3 {
        cluster.start_with_seeds(node, &[(node + 1) % 3]);
    }
    assert_eq!(cluster_count(&cluster), 1);
}

#[test]
fn peers_table_shows_schema_disagreement() {
    let cluster = SimCluster::new(18, 3).start_all();
    let schema_version_count = |cluster: &SimCluster| {
        let cql = "SELECT schema_version FROM system.peers_v2";
        let rows = cluster.execute(0, cql, Consistency::One).unwrap();
        rows.iter().map(|row| row[0].unwrap().to_vec()).collect::<BTreeSet<_>>().len()
    };
    cluster.crash(2);
    cluster.run_for(Duration::from_secs(10));
    cluster.create_keyspace("k", 1);
    assert_eq!(schema_version_count(&cluster), 1, "gossip may still predate the change");
    cluster.run_for(Duration::from_secs(11));
    assert_eq!(schema_version_count(&cluster), 2);
}

#[test]
fn seeds_from_another_cluster_are_rejected() {
    let mut cluster = SimCluster::new(8, 3);
    cluster.start_with_seeds(0, &[0]);
    cluster.start_with_seeds(1, &[]);
    cluster.run_until("both clusters are initialized", || {
        cluster.is_serving(0) && cluster.is_serving(1)
    });
    cluster.start_with_seeds(2, &[0, 1]);
    let message = cluster.await_failure(2);
    assert!(message.contains("belong to different clusters"), "{message}");
    cluster.crash(1);
    cluster.start_with_seeds(1, &[0]);
    let message = cluster.await_failure(1);
    assert!(message.contains("fix the seed list. Keep this directory"), "{message}");
    cluster.crash(1);
    cluster.start_with_seeds(1, &[]);
    cluster.await_serving([1]);
}

#[test]
fn clone_of_live_node_is_rejected_and_original_is_unaffected() {
    let mut cluster = SimCluster::new(11, 3);
    cluster.start_with_seeds(0, &[0, 1]);
    cluster.start_with_seeds(1, &[0, 1]);
    cluster.run_until("both start", || cluster.is_serving(0) && cluster.is_serving(1));
    cluster.run_for(Duration::from_secs(2));
    cluster.machines[2].disk = cluster.disk(1).deep_copy(5);
    cluster.start_with_seeds(2, &[0, 1]);
    let message = cluster.await_failure(2);
    assert!(message.contains("a data directory was copied"), "{message}");
    let original = cluster.node(1).identity().host_id;
    assert!(cluster.node(0).managed().membership.liveness.is_up(&original));
    cluster.admin(1, Ready).unwrap();
    // The original can still restart at its own address.
    cluster.crash(1);
    cluster.start_with_seeds(1, &[0, 1]);
    cluster.await_serving([1]);
}

#[test]
fn interrupted_join_resumes_without_duplicate_member() {
    let mut cluster = initialized_cluster(9, 2);
    cluster.start_with_seeds(1, &[0]);
    cluster.await_serving([1]);
    let io_ops = cluster.disk(1).io_ops();
    for io_op in (1..io_ops).step_by(4) {
        let mut cluster = initialized_cluster(9, 2);
        cluster.disk(1).crash_at_io_op(io_op);
        cluster.start_with_seeds(1, &[0]);
        cluster.run_until("power loss", || {
            cluster.disk(1).is_powered_off() || cluster.machines[1].node().is_some()
        });
        cluster.crash(1);
        cluster.start_with_seeds(1, &[0]);
        cluster.run_until(&format!("node joins after power loss at I/O operation {io_op}"), || {
            cluster.is_serving(1)
        });
        cluster.run_until("normal", || cluster.normal_member_count(0) == 2);
        let members = cluster.node(0).metadata().state().members.all().count();
        assert_eq!(members, 2, "power loss at I/O operation {io_op}");
    }
}

#[test]
fn drivers_receive_events_for_changes_on_other_nodes() {
    let mut cluster = initialized_cluster(10, 2);
    let mut events = cluster.node(0).events().subscribe();
    cluster.start_with_seeds(1, &[0]);
    cluster.await_serving([1]);
    let address = SocketAddr::new(cluster.ip(1), 9042);
    cluster.run_for(Duration::from_secs(2));
    let cql =
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
    cluster.execute(1, cql, Consistency::One).unwrap();
    assert!(cluster.node(0).metadata().schema().keyspace("k").is_some());
    cluster.stop(1);
    // The shutdown is announced, so the event arrives without waiting for the failure detector.
    cluster.run_for(Duration::from_millis(100));
    let mut received = Vec::new();
    while let Some(event) = events.try_next().unwrap() {
        received.push(Event::clone(&event));
    }
    let schema_events = received.iter().filter(|event| matches!(event, Event::Schema(_))).count();
    received.retain(|event| !matches!(event, Event::Schema(_)));
    assert_eq!(schema_events, 1);
    assert_eq!(
        received,
        [
            Event::Topology(TopologyChangeKind::NewNode, address),
            Event::Status(StatusChangeKind::Up, address),
            Event::Status(StatusChangeKind::Down, address),
        ]
    );
}

const VIRTUAL_IP: [u8; 4] = [10, 0, 9, 9];

#[test]
fn seed_name_of_all_nodes_forms_one_cluster() {
    for (seed, has_virtual_address) in [(70, false), (71, true)] {
        let cluster = SimCluster::new(seed, 2)
            .configure(|_, config| config.cluster.seeds = vec!["db".into()]);
        cluster.network.allow_nonlocal_bind();
        let mut addresses = vec![cluster.ip(0), cluster.ip(1)];
        if has_virtual_address {
            addresses.push(VIRTUAL_IP.into());
            cluster.network.set_virtual_address(VIRTUAL_IP.into(), cluster.ip(1));
        }
        cluster.network.set_name("db", &addresses);
        cluster.start(0);
        cluster.await_log(0, "no response from seed 10.0.0.2:7000");
        cluster.start(1);
        cluster.await_serving(0..2);
        assert_eq!(cluster.node(0).identity().cluster_id, cluster.node(1).identity().cluster_id);
    }
}

#[test]
fn seed_at_a_moving_virtual_address_forms_no_cluster() {
    let address = IpAddr::from(VIRTUAL_IP);
    let cluster = SimCluster::new(72, 2)
        .configure(|_, config| config.cluster.seeds = vec![address.to_string()]);
    for node in 0..2 {
        cluster.network.set_virtual_address(address, cluster.ip(node));
        cluster.start(node);
        cluster.await_log(node, "seed 10.0.9.9:7000 leads to this node");
    }
    cluster.run_for(Duration::from_secs(10));
    assert!(!cluster.is_serving(0) && !cluster.is_serving(1));
}

#[test]
fn only_the_node_that_answers_at_an_advertised_address_initializes() {
    let address = IpAddr::from(VIRTUAL_IP);
    let mut cluster = SimCluster::new(73, 2).configure(|_, config| {
        config.cluster.seeds = vec![address.to_string()];
        config.cluster.broadcast_address = Some(address.to_string());
    });
    cluster.network.set_virtual_address(address, cluster.ip(0));
    cluster.start(1);
    cluster.await_log(1, "no interface has that address");
    cluster.start(0);
    cluster.await_serving([0]);
    cluster.run_for(Duration::from_secs(10));
    assert!(!cluster.is_serving(1));

    cluster.kill(1);
    cluster.machines[1].config.cluster.broadcast_address = None;
    cluster.restart(1);
    assert_eq!(cluster.node(0).identity().cluster_id, cluster.node(1).identity().cluster_id);
}
