//! Whole nodes that start, on a simulated network, from a seed.

mod ddl;
mod full_disk;
mod older_copy;
mod owners;
mod rows;
mod slow_disk;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cql_lite::wire::{Consistency, Event, ResultBody, StatusChangeKind, TopologyChangeKind};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{CutOptions, FaultyDisk};
use helenus_platform::net::{Delays, SimNetwork};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{SimGroup, SimRuntime};

use crate::tests::run_at;
use crate::{Node, World};
use helenus_cluster::change::Change;
use helenus_cluster::members::MemberState;
use helenus_common::config::Config;
use helenus_schema::{KeyspaceDefinition, KeyspaceKind, KeyspaceOptions};

/// How a start has ended.
type Started = Arc<Mutex<Option<Result<Node, String>>>>;

struct Machine {
    group: SimGroup,
    disk: FaultyDisk,
    ip: IpAddr,
    data_center: &'static str,
    started: Started,
}

struct Lab {
    clock: Arc<ManualClock>,
    random: SeededRandom,
    runtime: SimRuntime,
    network: SimNetwork,
    machines: Vec<Machine>,
    /// Of all nodes, beside what a test needs anyway.
    settings: &'static [(&'static str, &'static str)],
}

impl Lab {
    fn new(seed: u64, machines: u8) -> Lab {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let random = SeededRandom::new(seed);
        let runtime = SimRuntime::new(random.next_u64(), clock.clone());
        let network = SimNetwork::new(random.next_u64(), Arc::new(runtime.clone()), clock.clone());
        let machine = |number: u8| Machine {
            group: runtime.group(&format!("node{number}")),
            disk: FaultyDisk::new(random.next_u64()),
            ip: IpAddr::from([10, 0, 0, number + 1]),
            data_center: "datacenter1",
            started: Started::default(),
        };
        let machines = (0..machines).map(machine).collect();
        Lab { clock, random, runtime, network, machines, settings: &[] }
    }

    /// Three nodes that are one cluster and serve.
    fn of_three(seed: u64) -> Lab {
        Lab::of_three_with(seed, &[])
    }

    fn of_three_with(seed: u64, settings: &'static [(&'static str, &'static str)]) -> Lab {
        let mut lab = Lab::new(seed, 3);
        lab.settings = settings;
        (0..3).for_each(|at| lab.begin(at, &[0, 1, 2]));
        lab.run_until("all start", |lab| (0..3).all(|at| lab.has_started(at)));
        lab.run_until("all normal", |lab| (0..3).all(|at| lab.normal(at) == 3));
        crate::tests::use_runtime(&lab.runtime);
        lab
    }

    fn config(&self, at: usize, seeds: &[usize]) -> Config {
        let ip = |at: &usize| self.machines[*at].ip.to_string();
        let mut config = Config {
            data_dir: "/data".into(),
            listen_address: self.machines[at].ip,
            seeds: seeds.iter().map(ip).collect(),
            data_center: self.machines[at].data_center.to_owned(),
            segment_bytes: 1 << 16,
            auto_snapshot: false,
            metrics_port: 0,
            ..Config::default()
        };
        self.settings.iter().for_each(|(key, value)| config.set(key, value).unwrap());
        config
    }

    /// Begins to start a node, which knows these as its seeds.
    fn begin(&mut self, at: usize, seeds: &[usize]) {
        let config = self.config(at, seeds);
        let machine = &mut self.machines[at];
        machine.started = Started::default();
        let runtime = machine.group.runtime();
        let world = World {
            disk: Arc::new(machine.disk.for_process()),
            clock: machine.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            runtime: runtime.clone(),
        };
        let start = Node::start(world, Arc::new(self.network.host(machine.ip)), config);
        let started = machine.started.clone();
        let task = async move {
            let node = start.await.map_err(|error| error.to_string());
            *started.lock().unwrap() = Some(node);
        };
        runtime.spawn("start", Box::pin(task));
    }

    fn crash(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        self.network.kill(machine.ip);
        machine.group.kill();
        machine.disk.power_cut(CutOptions::default());
        machine.started = Started::default();
    }

    fn run_until(&self, what: &str, holds: impl Fn(&Lab) -> bool) {
        let end = self.clock.monotonic() + Duration::from_secs(60);
        while !holds(self) {
            let states: Vec<_> = (0..self.machines.len()).map(|at| self.outcome(at)).collect();
            assert!(self.clock.monotonic() < end, "{what}: it does not come to be: {states:?}");
            self.runtime.run_for(Duration::from_millis(20));
        }
    }

    fn outcome(&self, at: usize) -> Option<Result<Node, String>> {
        self.machines[at].started.lock().unwrap().clone()
    }

    fn has_started(&self, at: usize) -> bool {
        match self.outcome(at) {
            Some(Err(why)) => panic!("node {at}: {why}"),
            Some(Ok(_)) => true,
            None => false,
        }
    }

    fn node(&self, at: usize) -> Node {
        self.outcome(at).expect("it has started").expect("it serves")
    }

    /// Starts a node that must be refused; why.
    fn refused(&mut self, at: usize, seeds: &[usize]) -> String {
        self.begin(at, seeds);
        self.run_until("refused", |lab| lab.outcome(at).is_some());
        self.outcome(at).unwrap().expect_err("it is refused")
    }

    /// Runs something to its end.
    fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(5_000_000, work).unwrap()
    }

    /// Who does not know of whom that it is up.
    fn unheard(&self) -> Vec<(usize, usize)> {
        let all = 0..self.machines.len();
        let pairs = all.clone().flat_map(|at| all.clone().map(move |other| (at, other)));
        let is_up = |(at, other): &(usize, usize)| {
            self.node(*at).liveness().is_up(&self.node(*other).identity().host_id)
        };
        pairs.filter(|pair| !is_up(pair)).collect()
    }

    fn normal(&self, at: usize) -> usize {
        let state = self.node(at).metadata().state();
        state.members.present().filter(|member| member.state == MemberState::Normal).count()
    }
}

#[test]
fn in_all_orders_of_start_three_nodes_found_one_cluster() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (seed, order) in (1..).zip(orders) {
        for pause in [Duration::ZERO, Duration::from_millis(700), Duration::from_secs(4)] {
            let mut lab = Lab::new(seed, 3);
            for at in order {
                lab.begin(at, &[0, 1, 2]);
                lab.runtime.run_for(pause);
            }
            let began = lab.clock.monotonic();
            lab.run_until("all start", |lab| (0..3).all(|at| lab.has_started(at)));
            let took = lab.clock.monotonic() - began;
            assert!(took < Duration::from_secs(8), "{order:?}, {pause:?}: {took:?}");
            let founded = lab.node(0).identity().cluster_id;
            assert!((1..3).all(|at| lab.node(at).identity().cluster_id == founded), "{order:?}");
            lab.run_until("all normal", |lab| (0..3).all(|at| lab.normal(at) == 3));
        }
    }
}

/// Otherwise a client is told that replicas are missing which are there, and a statement that changes
/// the schema does not wait for them.
#[test]
fn who_serves_is_up_for_all_others_that_serve() {
    for seed in 20..40 {
        let mut lab = Lab::new(seed, 3);
        (0..3).for_each(|at| lab.begin(at, &[0, 1, 2]));
        lab.run_until("all start", |lab| (0..3).all(|at| lab.has_started(at)));
        lab.runtime.run_for(Duration::from_millis(10));
        assert_eq!(lab.unheard(), [], "seed {seed}, all at once");
        let away = (seed % 3) as usize;
        let (host_id, others) =
            (lab.node(away).identity().host_id, [(away + 1) % 3, (away + 2) % 3]);
        lab.crash(away);
        lab.run_until("it is missed", |lab| {
            others.iter().all(|other| !lab.node(*other).liveness().is_up(&host_id))
        });
        lab.begin(away, &[0, 1, 2]);
        lab.run_until("it is back", |lab| lab.has_started(away));
        lab.runtime.run_for(Duration::from_millis(10));
        assert_eq!(lab.unheard(), [], "seed {seed}, {away} came back");
    }
}

/// Writes wait for whoever receives ranges: one that they cannot reach yet fails them.
#[test]
fn nobody_is_to_receive_writes_before_the_others_know_that_it_is_up() {
    for seed in 50..60 {
        let mut lab = Lab::new(seed, 3);
        lab.begin(0, &[]);
        lab.run_until("it founds", |lab| lab.has_started(0));
        let first = lab.node(0);
        (1..3).for_each(|at| lab.begin(at, &[0]));
        let mut has_joined = false;
        while lab.normal(0) < 3 {
            lab.runtime.run_for(Duration::from_millis(1));
            let state = first.metadata().state();
            for member in state.members.present().filter(|m| m.state == MemberState::Joining) {
                has_joined = true;
                let address = member.internode_address;
                assert!(first.liveness().is_up(&member.host_id), "seed {seed}: {address}");
            }
        }
        assert!(has_joined);
    }
}

/// Replicas are placed by it.
#[test]
fn a_member_cannot_come_back_in_another_data_centre() {
    let mut lab = Lab::of_three(62);
    let node = lab.node(1);
    lab.run(async move { node.close().await.unwrap() });
    lab.crash(1);
    lab.machines[1].data_center = "elsewhere";
    let why = lab.refused(1, &[0, 1, 2]);
    assert!(why.contains("data centre datacenter1") && why.contains("elsewhere"), "{why}");
    lab.machines[1].data_center = "datacenter1";
    lab.begin(1, &[0, 1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(1));
}

/// As containers do that get their addresses at every start.
#[test]
fn members_that_all_come_back_elsewhere_find_one_another() {
    let mut lab = Lab::of_three(63);
    let hosts = [0, 1, 2].map(|at| lab.node(at).identity().host_id);
    (0..3).for_each(|at| lab.crash(at));
    for (machine, last) in lab.machines.iter_mut().zip(1..) {
        machine.ip = IpAddr::from([10, 0, 1, last]);
    }
    (0..3).for_each(|at| lab.begin(at, &[0, 1, 2]));
    lab.run_until("they come back", |lab| (0..3).all(|at| lab.has_started(at)));
    lab.run_until("all know where all are", |lab| {
        (0..3).all(|at| {
            let state = lab.node(at).metadata().state();
            let address = |host: &[u8; 16]| state.members.get(host).unwrap().internode_address;
            hosts.iter().zip(&lab.machines).all(|(host, other)| address(host).ip() == other.ip)
        })
    });
}

/// Writes would wait for it, and others that join.
#[test]
fn who_is_lost_while_it_joins_can_be_removed() {
    let mut lab = Lab::new(61, 3);
    lab.begin(0, &[]);
    lab.run_until("it founds", |lab| lab.has_started(0));
    let first = lab.node(0);
    // So that it dies before it hears that it may receive data.
    let delay = Duration::from_millis(30);
    let delays = Delays { min: delay, max: delay, ..Delays::default() };
    lab.network.set_delays_between(lab.machines[0].ip, lab.machines[1].ip, delays);
    lab.begin(1, &[0]);
    let in_state = |state| {
        let members = first.metadata().state();
        let found = members.members.present().find(|member| member.state == state);
        found.map(|member| member.host_id)
    };
    let remove = |lab: &Lab| {
        let (node, name) = (first.clone(), lab.machines[1].ip.to_string());
        lab.run(async move { node.remove_node(&name).await.map_err(|error| error.to_string()) })
    };
    while in_state(MemberState::Joining).is_none() {
        lab.runtime.run_for(Duration::from_millis(1));
    }
    lab.crash(1);
    assert!(remove(&lab).unwrap_err().contains("is up"), "nobody knows yet that it is down");
    let lost = in_state(MemberState::Joining).unwrap();
    lab.run_until("it is down", |_| !first.liveness().is_up(&lost));
    remove(&lab).unwrap();
    assert_eq!(in_state(MemberState::Joining), None);
    lab.begin(2, &[0]);
    lab.run_until("another one joins", |lab| lab.has_started(2));
    let other = lab.node(2).identity().host_id;
    lab.crash(2);
    lab.run_until("it is down", |_| !first.liveness().is_up(&other));
    let (node, name) = (first.clone(), lab.machines[2].ip.to_string());
    let refused = lab.run(async move { node.remove_node(&name).await });
    assert!(refused.unwrap_err().to_string().contains("owns ranges"));
}

#[test]
fn a_seed_that_has_lost_its_directory_joins_as_a_new_node() {
    let mut lab = Lab::new(7, 3);
    (0..3).for_each(|at| lab.begin(at, &[0, 1, 2]));
    lab.run_until("all start", |lab| (0..3).all(|at| lab.has_started(at)));
    lab.run_until("all vote", |lab| {
        lab.node(2).metadata().state().members.config().voters.len() == 3
    });
    let (before, founded) = (lab.node(0).identity().host_id, lab.node(0).identity().cluster_id);
    lab.crash(0);
    lab.machines[0].disk = FaultyDisk::new(99);
    lab.begin(0, &[0, 1, 2]);
    lab.run_until("it joins", |lab| lab.has_started(0));
    let identity = lab.node(0).identity();
    assert_eq!(identity.cluster_id, founded);
    assert_ne!(identity.host_id, before);
    // And again, as who it is now, although who had its address is still a member.
    lab.crash(0);
    lab.begin(0, &[0, 1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(0));
    assert_eq!(lab.node(0).identity().host_id, identity.host_id);
    assert!(lab.node(0).identity().gossip_generation > identity.gossip_generation);
}

#[test]
fn a_seed_that_has_lost_its_directory_founds_nothing_when_all_start_together() {
    for begun in [&[0, 1, 2][..], &[0, 1]] {
        let mut lab = Lab::of_three(17);
        lab.run_until("all vote", |lab| {
            lab.node(2).metadata().state().members.config().voters.len() == 3
        });
        let founded = lab.node(0).identity().cluster_id;
        (0..3).for_each(|at| lab.crash(at));
        // The one of the lowest address: if there was no cluster, it would be the founder.
        lab.machines[0].disk = FaultyDisk::new(99);
        begun.iter().for_each(|at| lab.begin(*at, &[0, 1, 2]));
        if begun.len() < 3 {
            // Two of three seeds, and one of three voters: nobody can let it in yet.
            lab.runtime.run_for(Duration::from_secs(10));
            assert!(!lab.has_started(0));
            lab.begin(2, &[0, 1, 2]);
        }
        lab.run_until("all start", |lab| (0..3).all(|at| lab.has_started(at)));
        assert!((0..3).all(|at| lab.node(at).identity().cluster_id == founded));
    }
}

#[test]
fn clients_see_who_has_missed_a_change_of_the_schema() {
    let mut lab = Lab::of_three(18);
    let versions = |lab: &Lab| {
        let text = "SELECT schema_version FROM system.peers_v2";
        match run_at(&lab.node(0), text, Consistency::One).unwrap() {
            ResultBody::Rows(rows) => {
                let versions = rows.iter().map(|row| row[0].unwrap().to_vec());
                versions.collect::<std::collections::BTreeSet<_>>().len()
            }
            other => panic!("{other:?}"),
        }
    };
    lab.crash(2);
    lab.runtime.run_for(Duration::from_secs(10));
    let text =
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
    run_at(&lab.node(0), text, Consistency::One).unwrap();
    assert_eq!(versions(&lab), 1, "what is heard of others may be older than the change");
    lab.runtime.run_for(Duration::from_secs(11));
    assert_eq!(versions(&lab), 2);
}

#[test]
fn nodes_of_different_clusters_do_not_mix() {
    let mut lab = Lab::new(8, 3);
    lab.begin(0, &[0]);
    lab.begin(1, &[]);
    lab.run_until("both found", |lab| lab.has_started(0) && lab.has_started(1));
    let why = lab.refused(2, &[0, 1]);
    assert!(why.contains("belong to different clusters"), "{why}");
    lab.crash(1);
    let why = lab.refused(1, &[0]);
    assert!(why.contains("list seeds of its own cluster"), "{why}");
    lab.crash(1);
    lab.begin(1, &[]);
    lab.run_until("it is refused nothing else", |lab| lab.has_started(1));
}

#[test]
fn a_copy_of_a_live_node_is_refused_and_does_the_original_no_harm() {
    let mut lab = Lab::new(11, 3);
    lab.begin(0, &[0, 1]);
    lab.begin(1, &[0, 1]);
    lab.run_until("both start", |lab| lab.has_started(0) && lab.has_started(1));
    lab.runtime.run_for(Duration::from_secs(2));
    lab.machines[2].disk = lab.machines[1].disk.fork(5);
    let why = lab.refused(2, &[0, 1]);
    assert!(why.contains("a data directory was copied"), "{why}");
    let original = lab.node(1).identity().host_id;
    assert!(lab.node(0).liveness().is_up(&original));
    assert!(lab.node(1).gossip().is_some_and(|gossip| gossip.fatal().is_none()));
    // Where the original is, nobody minds.
    lab.crash(1);
    lab.begin(1, &[0, 1]);
    lab.run_until("it comes back", |lab| lab.has_started(1));
}

#[test]
fn who_is_interrupted_while_it_joins_joins_all_the_same_and_once() {
    let mut lab = Lab::new(9, 2);
    lab.begin(0, &[]);
    lab.run_until("it founds", |lab| lab.has_started(0));
    lab.begin(1, &[0]);
    lab.run_until("it joins", |lab| lab.has_started(1));
    let calls = lab.machines[1].disk.calls();
    for call in (1..calls).step_by(4) {
        let mut lab = Lab::new(9, 2);
        lab.begin(0, &[]);
        lab.run_until("it founds", |lab| lab.has_started(0));
        lab.machines[1].disk.cut_at_call(call);
        lab.begin(1, &[0]);
        lab.run_until("the cut", |lab| lab.machines[1].disk.is_off() || lab.outcome(1).is_some());
        lab.crash(1);
        lab.begin(1, &[0]);
        lab.run_until(&format!("cut at {call}: it joins"), |lab| lab.has_started(1));
        lab.run_until("normal", |lab| lab.normal(0) == 2);
        let members = lab.node(0).metadata().state().members.all().count();
        assert_eq!(members, 2, "cut at call {call}");
    }
}

#[test]
fn drivers_are_told_on_every_node_of_what_happens_through_others() {
    let mut lab = Lab::new(10, 2);
    lab.begin(0, &[]);
    lab.run_until("it founds", |lab| lab.has_started(0));
    let mut events = lab.node(0).events().subscribe();
    lab.begin(1, &[0]);
    lab.run_until("it joins", |lab| lab.has_started(1));
    let address = SocketAddr::new(lab.machines[1].ip, 9042);
    let (node, host) = (lab.node(1), lab.network.host(lab.machines[1].ip));
    let serving = lab.run(async move { node.serve(&host, address).await.unwrap() });
    lab.runtime.run_for(Duration::from_secs(2));

    let change = KeyspaceDefinition {
        id: lab.node(1).metadata().schema().next_keyspace_id(),
        name: "ks".to_owned(),
        kind: KeyspaceKind::User,
        options: KeyspaceOptions { replication: [].into(), durable_writes: true },
    };
    let node = lab.node(1);
    lab.run(async move {
        let change = Change::Schema(helenus_schema::Change::PutKeyspace(change));
        node.metadata().change(|_| Ok(vec![change.clone()])).await.unwrap();
    });
    assert_eq!(lab.node(0).metadata().schema().keyspaces().len(), 8);
    let node = lab.node(1);
    lab.run(async move {
        serving.stop().await;
        node.close().await.unwrap();
    });
    // Without waiting for its silence.
    lab.runtime.run_for(Duration::from_millis(100));
    let mut told = Vec::new();
    while let Some(event) = events.try_next().unwrap() {
        told.push(Event::clone(&event));
    }
    let schema = told.iter().filter(|event| matches!(event, Event::Schema(_))).count();
    told.retain(|event| !matches!(event, Event::Schema(_)));
    assert_eq!(schema, 1);
    assert_eq!(
        told,
        [
            Event::Topology(TopologyChangeKind::NewNode, address),
            Event::Status(StatusChangeKind::Up, address),
            Event::Status(StatusChangeKind::Down, address),
        ]
    );
}
