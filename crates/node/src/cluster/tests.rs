//! Startup and membership tests with complete nodes in a seeded simulation.

mod counter_recovery;
mod ddl;
mod full_disk;
mod range_movement;
mod replication;
mod slow_disk;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, Event, ResultBody, StatusChangeKind, TopologyChangeKind};
use helenus_common::HostId;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{FaultyDisk, PowerCutOptions};
use helenus_platform::net::{Latency, SimNetwork};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{SimGroup, SimRuntime};
use parking_lot::Mutex;

use crate::tests::run_at;
use crate::{Node, Platform};
use helenus_cluster::change::Change;
use helenus_cluster::members::MemberState;
use helenus_common::config::Config;
use helenus_schema::{KeyspaceDefinition, KeyspaceKind, KeyspaceOptions};

/// The result of a node's startup, once it has finished.
type StartResult = Arc<Mutex<Option<Result<Node, String>>>>;

struct Machine {
    group: SimGroup,
    disk: FaultyDisk,
    ip: IpAddr,
    data_center: &'static str,
    start_result: StartResult,
}

struct TestCluster {
    clock: Arc<ManualClock>,
    random: SeededRandom,
    runtime: SimRuntime,
    network: SimNetwork,
    machines: Vec<Machine>,
    /// Additional configuration for every node.
    settings: &'static [(&'static str, &'static str)],
}

impl TestCluster {
    fn new(seed: u64, machines: u8) -> TestCluster {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let random = SeededRandom::new(seed);
        let runtime = SimRuntime::new(random.next_u64(), clock.clone());
        let network = SimNetwork::new(random.next_u64(), Arc::new(runtime.clone()), clock.clone());
        let machine = |index: u8| Machine {
            group: runtime.group(&format!("node{index}")),
            disk: FaultyDisk::new(random.next_u64()),
            ip: IpAddr::from([10, 0, 0, index + 1]),
            data_center: "datacenter1",
            start_result: StartResult::default(),
        };
        let machines = (0..machines).map(machine).collect();
        TestCluster { clock, random, runtime, network, machines, settings: &[] }
    }

    /// Starts a three-node cluster and waits until all nodes are normal.
    fn three_nodes(seed: u64) -> TestCluster {
        TestCluster::three_nodes_with(seed, &[])
    }

    fn three_nodes_with(
        seed: u64,
        settings: &'static [(&'static str, &'static str)],
    ) -> TestCluster {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.settings = settings;
        (0..3).for_each(|index| cluster.start_node(index, &[0, 1, 2]));
        cluster.run_until("all start", |cluster| (0..3).all(|index| cluster.has_started(index)));
        cluster.run_until("all normal", |cluster| {
            (0..3).all(|index| cluster.normal_count(index) == 3)
        });
        crate::tests::use_runtime(&cluster.runtime);
        cluster
    }

    fn config(&self, index: usize, seeds: &[usize]) -> Config {
        let ip = |index: &usize| self.machines[*index].ip.to_string();
        let mut config = Config {
            data_dir: "/data".into(),
            listen_address: self.machines[index].ip,
            seeds: seeds.iter().map(ip).collect(),
            data_center: self.machines[index].data_center.to_owned(),
            segment_bytes: 1 << 16,
            auto_snapshot: false,
            metrics_port: 0,
            ..Config::default()
        };
        self.settings.iter().for_each(|(key, value)| config.set(key, value).unwrap());
        config
    }

    /// Starts a node in the background with the given seeds.
    fn start_node(&mut self, index: usize, seeds: &[usize]) {
        let config = self.config(index, seeds);
        let machine = &mut self.machines[index];
        machine.start_result = StartResult::default();
        let runtime = machine.group.runtime();
        let platform = Platform {
            disk: Arc::new(machine.disk.for_process()),
            clock: machine.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            runtime: runtime.clone(),
        };
        let start = Node::start(platform, Arc::new(self.network.host(machine.ip)), config);
        let start_result = machine.start_result.clone();
        let task = async move {
            let node = start.await.map_err(|error| error.to_string());
            *start_result.lock() = Some(node);
        };
        runtime.spawn("start", Box::pin(task));
    }

    fn crash(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        self.network.kill(machine.ip);
        machine.group.kill();
        machine.disk.power_cut(PowerCutOptions::default());
        machine.start_result = StartResult::default();
    }

    fn run_until(&self, description: &str, condition: impl Fn(&TestCluster) -> bool) {
        let deadline = self.clock.monotonic() + Duration::from_secs(60);
        while !condition(self) {
            let states: Vec<_> =
                (0..self.machines.len()).map(|index| self.outcome(index)).collect();
            assert!(
                self.clock.monotonic() < deadline,
                "timed out waiting for: {description}; startup results: {states:?}"
            );
            self.runtime.run_for(Duration::from_millis(20));
        }
    }

    fn outcome(&self, index: usize) -> Option<Result<Node, String>> {
        self.machines[index].start_result.lock().clone()
    }

    fn has_started(&self, index: usize) -> bool {
        match self.outcome(index) {
            Some(Err(message)) => panic!("node {index}: {message}"),
            Some(Ok(_)) => true,
            None => false,
        }
    }

    fn node(&self, index: usize) -> Node {
        self.outcome(index).expect("startup finished").expect("startup succeeded")
    }

    /// Starts a node that must fail to start, and returns the error message.
    fn expect_start_error(&mut self, index: usize, seeds: &[usize]) -> String {
        self.start_node(index, seeds);
        self.run_until("startup fails", |cluster| cluster.outcome(index).is_some());
        self.outcome(index).unwrap().expect_err("startup must fail")
    }

    /// Runs a future to completion.
    fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(5_000_000, work).unwrap()
    }

    /// Returns the `(observer, peer)` pairs in which the observer does not see the peer as up.
    fn pairs_seen_down(&self) -> Vec<(usize, usize)> {
        let all = 0..self.machines.len();
        let pairs = all.clone().flat_map(|index| all.clone().map(move |other| (index, other)));
        let is_up = |(index, other): &(usize, usize)| {
            self.node(*index).liveness().is_up(&self.node(*other).identity().host_id)
        };
        pairs.filter(|pair| !is_up(pair)).collect()
    }

    fn normal_count(&self, index: usize) -> usize {
        let state = self.node(index).metadata().state();
        state.members.active().filter(|member| member.state == MemberState::Normal).count()
    }
}

#[test]
fn any_start_order_forms_one_cluster() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (seed, order) in (1..).zip(orders) {
        for delay in [Duration::ZERO, Duration::from_millis(700), Duration::from_secs(4)] {
            let mut cluster = TestCluster::new(seed, 3);
            for index in order {
                cluster.start_node(index, &[0, 1, 2]);
                cluster.runtime.run_for(delay);
            }
            let start_time = cluster.clock.monotonic();
            cluster
                .run_until("all start", |cluster| (0..3).all(|index| cluster.has_started(index)));
            let elapsed = cluster.clock.monotonic() - start_time;
            assert!(elapsed < Duration::from_secs(8), "{order:?}, {delay:?}: {elapsed:?}");
            let cluster_id = cluster.node(0).identity().cluster_id;
            assert!(
                (1..3).all(|index| cluster.node(index).identity().cluster_id == cluster_id),
                "{order:?}"
            );
            cluster.run_until("all normal", |cluster| {
                (0..3).all(|index| cluster.normal_count(index) == 3)
            });
        }
    }
}

/// Otherwise clients get spurious UNAVAILABLE errors, and schema changes do not wait for live
/// nodes.
#[test]
fn serving_nodes_see_each_other_up() {
    for seed in 20..40 {
        let mut cluster = TestCluster::new(seed, 3);
        (0..3).for_each(|index| cluster.start_node(index, &[0, 1, 2]));
        cluster.run_until("all start", |cluster| (0..3).all(|index| cluster.has_started(index)));
        cluster.runtime.run_for(Duration::from_millis(10));
        assert_eq!(cluster.pairs_seen_down(), [], "seed {seed}, simultaneous start");
        let crashed = (seed % 3) as usize;
        let (host_id, others) =
            (cluster.node(crashed).identity().host_id, [(crashed + 1) % 3, (crashed + 2) % 3]);
        cluster.crash(crashed);
        cluster.run_until("node is marked down", |cluster| {
            others.iter().all(|other| !cluster.node(*other).liveness().is_up(&host_id))
        });
        cluster.start_node(crashed, &[0, 1, 2]);
        cluster.run_until("node restarts", |cluster| cluster.has_started(crashed));
        cluster.runtime.run_for(Duration::from_millis(10));
        assert_eq!(cluster.pairs_seen_down(), [], "seed {seed}, node {crashed} restarted");
    }
}

/// Writes wait for pending replicas, so one that is seen as down would fail them.
#[test]
fn node_is_seen_up_before_it_becomes_pending() {
    for seed in 50..60 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.start_node(0, &[]);
        cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
        let first = cluster.node(0);
        (1..3).for_each(|index| cluster.start_node(index, &[0]));
        let mut has_joined = false;
        while cluster.normal_count(0) < 3 {
            cluster.runtime.run_for(Duration::from_millis(1));
            let state = first.metadata().state();
            for member in state.members.active().filter(|m| m.state == MemberState::Joining) {
                has_joined = true;
                let address = member.internode_address;
                assert!(first.liveness().is_up(&member.host_id), "seed {seed}: {address}");
            }
        }
        assert!(has_joined);
    }
}

/// Replica placement depends on the data center.
#[test]
fn restart_in_different_data_center_is_rejected() {
    let mut cluster = TestCluster::three_nodes(62);
    let node = cluster.node(1);
    cluster.run(async move { node.close().await.unwrap() });
    cluster.crash(1);
    cluster.machines[1].data_center = "elsewhere";
    let message = cluster.expect_start_error(1, &[0, 1, 2]);
    assert!(
        message.contains("data center datacenter1") && message.contains("elsewhere"),
        "{message}"
    );
    cluster.machines[1].data_center = "datacenter1";
    cluster.start_node(1, &[0, 1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(1));
}

/// Models containers, which get a new address on every start.
#[test]
fn cluster_recovers_when_all_addresses_change() {
    let mut cluster = TestCluster::three_nodes(63);
    let hosts = [0, 1, 2].map(|index| cluster.node(index).identity().host_id);
    (0..3).for_each(|index| cluster.crash(index));
    for (machine, last) in cluster.machines.iter_mut().zip(1..) {
        machine.ip = IpAddr::from([10, 0, 1, last]);
    }
    (0..3).for_each(|index| cluster.start_node(index, &[0, 1, 2]));
    cluster.run_until("all restart", |cluster| (0..3).all(|index| cluster.has_started(index)));
    cluster.run_until("addresses converge", |cluster| {
        (0..3).all(|index| {
            let state = cluster.node(index).metadata().state();
            let address = |host: &HostId| state.members.get(host).unwrap().internode_address;
            hosts.iter().zip(&cluster.machines).all(|(host, other)| address(host).ip() == other.ip)
        })
    });
}

/// A dead joining node would block writes and other joins.
#[test]
fn dead_joining_node_can_be_removed() {
    let mut cluster = TestCluster::new(61, 3);
    cluster.start_node(0, &[]);
    cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
    let first = cluster.node(0);
    // Delay messages so that the node crashes before it learns that it may start streaming.
    let delay = Duration::from_millis(30);
    let delays = Latency { min: delay, max: delay, ..Latency::default() };
    cluster.network.set_link_latency(cluster.machines[0].ip, cluster.machines[1].ip, delays);
    cluster.start_node(1, &[0]);
    let in_state = |state| {
        let members = first.metadata().state();
        let matching = members.members.active().find(|member| member.state == state);
        matching.map(|member| member.host_id)
    };
    let remove = |cluster: &TestCluster| {
        let (node, name) = (first.clone(), cluster.machines[1].ip.to_string());
        cluster.run(async move { node.remove_node(&name).await.map_err(|error| error.to_string()) })
    };
    while in_state(MemberState::Joining).is_none() {
        cluster.runtime.run_for(Duration::from_millis(1));
    }
    cluster.crash(1);
    assert!(remove(&cluster).unwrap_err().contains("is up"), "the node is not convicted yet");
    let dead_host = in_state(MemberState::Joining).unwrap();
    cluster.run_until("node is marked down", |_| !first.liveness().is_up(&dead_host));
    remove(&cluster).unwrap();
    assert_eq!(in_state(MemberState::Joining), None);
    cluster.start_node(2, &[0]);
    cluster.run_until("another node joins", |cluster| cluster.has_started(2));
    let other = cluster.node(2).identity().host_id;
    cluster.crash(2);
    cluster.run_until("node is marked down", |_| !first.liveness().is_up(&other));
    let (node, name) = (first.clone(), cluster.machines[2].ip.to_string());
    let result = cluster.run(async move { node.remove_node(&name).await });
    assert!(result.unwrap_err().to_string().contains("owns ranges"));
}

#[test]
fn wiped_seed_joins_as_new_node() {
    let mut cluster = TestCluster::new(7, 3);
    (0..3).for_each(|index| cluster.start_node(index, &[0, 1, 2]));
    cluster.run_until("all start", |cluster| (0..3).all(|index| cluster.has_started(index)));
    cluster.run_until("all are voters", |cluster| {
        cluster.node(2).metadata().state().members.raft_config().voters.len() == 3
    });
    let (before, cluster_id) =
        (cluster.node(0).identity().host_id, cluster.node(0).identity().cluster_id);
    cluster.crash(0);
    cluster.machines[0].disk = FaultyDisk::new(99);
    cluster.start_node(0, &[0, 1, 2]);
    cluster.run_until("node joins", |cluster| cluster.has_started(0));
    let identity = cluster.node(0).identity();
    assert_eq!(identity.cluster_id, cluster_id);
    assert_ne!(identity.host_id, before);
    // It restarts under its new host id, although the previous owner of its address is still a
    // member.
    cluster.crash(0);
    cluster.start_node(0, &[0, 1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(0));
    assert_eq!(cluster.node(0).identity().host_id, identity.host_id);
    assert!(cluster.node(0).identity().gossip_generation > identity.gossip_generation);
}

#[test]
fn wiped_seed_does_not_initialize_second_cluster() {
    for initial_nodes in [&[0, 1, 2][..], &[0, 1]] {
        let mut cluster = TestCluster::three_nodes(17);
        cluster.run_until("all are voters", |cluster| {
            cluster.node(2).metadata().state().members.raft_config().voters.len() == 3
        });
        let cluster_id = cluster.node(0).identity().cluster_id;
        (0..3).for_each(|index| cluster.crash(index));
        // Wipe the seed with the lowest address, which would initialize a cluster if there were
        // none.
        cluster.machines[0].disk = FaultyDisk::new(99);
        initial_nodes.iter().for_each(|index| cluster.start_node(*index, &[0, 1, 2]));
        if initial_nodes.len() < 3 {
            // A majority of seeds but only one of three voters is up, so the join cannot commit
            // yet.
            cluster.runtime.run_for(Duration::from_secs(10));
            assert!(!cluster.has_started(0));
            cluster.start_node(2, &[0, 1, 2]);
        }
        cluster.run_until("all start", |cluster| (0..3).all(|index| cluster.has_started(index)));
        assert!((0..3).all(|index| cluster.node(index).identity().cluster_id == cluster_id));
    }
}

#[test]
fn peers_table_shows_schema_disagreement() {
    let mut cluster = TestCluster::three_nodes(18);
    let versions = |cluster: &TestCluster| {
        let cql = "SELECT schema_version FROM system.peers_v2";
        match run_at(&cluster.node(0), cql, Consistency::One).unwrap() {
            ResultBody::Rows(rows) => {
                let versions = rows.iter().map(|row| row[0].unwrap().to_vec());
                versions.collect::<std::collections::BTreeSet<_>>().len()
            }
            other => panic!("{other:?}"),
        }
    };
    cluster.crash(2);
    cluster.runtime.run_for(Duration::from_secs(10));
    let cql =
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
    run_at(&cluster.node(0), cql, Consistency::One).unwrap();
    assert_eq!(versions(&cluster), 1, "gossip may still predate the change");
    cluster.runtime.run_for(Duration::from_secs(11));
    assert_eq!(versions(&cluster), 2);
}

#[test]
fn seeds_from_another_cluster_are_rejected() {
    let mut cluster = TestCluster::new(8, 3);
    cluster.start_node(0, &[0]);
    cluster.start_node(1, &[]);
    cluster.run_until("both clusters are initialized", |cluster| {
        cluster.has_started(0) && cluster.has_started(1)
    });
    let message = cluster.expect_start_error(2, &[0, 1]);
    assert!(message.contains("belong to different clusters"), "{message}");
    cluster.crash(1);
    let message = cluster.expect_start_error(1, &[0]);
    assert!(message.contains("fix the seed list"), "{message}");
    cluster.crash(1);
    cluster.start_node(1, &[]);
    cluster.run_until("node starts without the foreign seed", |cluster| cluster.has_started(1));
}

#[test]
fn clone_of_live_node_is_rejected_and_original_is_unaffected() {
    let mut cluster = TestCluster::new(11, 3);
    cluster.start_node(0, &[0, 1]);
    cluster.start_node(1, &[0, 1]);
    cluster.run_until("both start", |cluster| cluster.has_started(0) && cluster.has_started(1));
    cluster.runtime.run_for(Duration::from_secs(2));
    cluster.machines[2].disk = cluster.machines[1].disk.fork(5);
    let message = cluster.expect_start_error(2, &[0, 1]);
    assert!(message.contains("a data directory was copied"), "{message}");
    let original = cluster.node(1).identity().host_id;
    assert!(cluster.node(0).liveness().is_up(&original));
    assert!(cluster.node(1).gossip().is_some_and(|gossip| gossip.fatal_error().is_none()));
    // The original can still restart at its own address.
    cluster.crash(1);
    cluster.start_node(1, &[0, 1]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(1));
}

#[test]
fn interrupted_join_resumes_without_duplicate_member() {
    let mut cluster = TestCluster::new(9, 2);
    cluster.start_node(0, &[]);
    cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
    cluster.start_node(1, &[0]);
    cluster.run_until("node joins", |cluster| cluster.has_started(1));
    let calls = cluster.machines[1].disk.calls();
    for call in (1..calls).step_by(4) {
        let mut cluster = TestCluster::new(9, 2);
        cluster.start_node(0, &[]);
        cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
        cluster.machines[1].disk.cut_at_call(call);
        cluster.start_node(1, &[0]);
        cluster.run_until("power cut", |cluster| {
            cluster.machines[1].disk.is_powered_off() || cluster.outcome(1).is_some()
        });
        cluster.crash(1);
        cluster.start_node(1, &[0]);
        cluster.run_until(&format!("node joins after power cut at call {call}"), |cluster| {
            cluster.has_started(1)
        });
        cluster.run_until("normal", |cluster| cluster.normal_count(0) == 2);
        let members = cluster.node(0).metadata().state().members.all().count();
        assert_eq!(members, 2, "cut at call {call}");
    }
}

#[test]
fn drivers_receive_events_for_changes_on_other_nodes() {
    let mut cluster = TestCluster::new(10, 2);
    cluster.start_node(0, &[]);
    cluster.run_until("cluster is initialized", |cluster| cluster.has_started(0));
    let mut events = cluster.node(0).events().subscribe();
    cluster.start_node(1, &[0]);
    cluster.run_until("node joins", |cluster| cluster.has_started(1));
    let address = SocketAddr::new(cluster.machines[1].ip, 9042);
    let (node, host) = (cluster.node(1), cluster.network.host(cluster.machines[1].ip));
    let serving = cluster.run(async move { node.serve(&host, address).await.unwrap() });
    cluster.runtime.run_for(Duration::from_secs(2));

    let change = KeyspaceDefinition {
        id: cluster.node(1).metadata().schema().next_keyspace_id(),
        name: "ks".to_owned(),
        kind: KeyspaceKind::User,
        options: KeyspaceOptions { replication: [].into(), durable_writes: true },
    };
    let node = cluster.node(1);
    cluster.run(async move {
        let change = Change::Schema(helenus_schema::Change::PutKeyspace(change));
        node.metadata().change(|_| Ok(vec![change.clone()])).await.unwrap();
    });
    assert_eq!(cluster.node(0).metadata().schema().keyspaces().len(), 8);
    let node = cluster.node(1);
    cluster.run(async move {
        serving.stop().await;
        node.close().await.unwrap();
    });
    // The shutdown is announced, so the event arrives without waiting for the failure detector.
    cluster.runtime.run_for(Duration::from_millis(100));
    let mut received = Vec::new();
    while let Some(event) = events.try_next().unwrap() {
        received.push(Event::clone(&event));
    }
    let schema = received.iter().filter(|event| matches!(event, Event::Schema(_))).count();
    received.retain(|event| !matches!(event, Event::Schema(_)));
    assert_eq!(schema, 1);
    assert_eq!(
        received,
        [
            Event::Topology(TopologyChangeKind::NewNode, address),
            Event::Status(StatusChangeKind::Up, address),
            Event::Status(StatusChangeKind::Down, address),
        ]
    );
}
