//! A small test cluster whose messages are delivered explicitly.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::{
    ClusterId, Config, Event, Generation, Gossiper, HostId, LocalNode, Message, StateKey, Status,
    Value,
};
use helenus_platform::random::SeededRandom;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_u128(0xc1);
pub(crate) const GENERATION: u64 = 1_790_000_000;

pub(crate) fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (node / 250) as u8, (node % 250) as u8 + 1], 7000))
}

pub(crate) fn host(node: usize) -> HostId {
    // Scramble the ids, so that node order differs from host id order.
    HostId::from_u128((node as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

pub(crate) fn local(node: usize, generation: u64) -> LocalNode {
    LocalNode {
        host: host(node),
        generation: Generation(generation),
        address: address(node),
        values: vec![(StateKey::RACK, Value::from(&b"r1"[..]))],
    }
}

/// Creates a node in its shadow round.
pub(crate) fn shadow_node(
    config: &Config,
    local: LocalNode,
    seeds: &[SocketAddr],
    now: Duration,
) -> Gossiper {
    let seed = local.generation.0 ^ local.host.as_u128() as u64;
    let random = Arc::new(SeededRandom::new(seed));
    Gossiper::new(config.clone(), local, seeds, random, now).unwrap()
}

/// Creates a `Normal` node that knows only its seeds.
pub(crate) fn normal_node(
    config: &Config,
    local: LocalNode,
    seeds: &[SocketAddr],
    now: Duration,
) -> Gossiper {
    let generation = local.generation;
    let mut gossip = shadow_node(config, local, seeds, now);
    gossip.announce(CLUSTER, generation).unwrap();
    gossip.set_local_state(StateKey::STATUS, Status::Normal.to_value()).unwrap();
    gossip
}

pub(crate) struct TestCluster {
    pub(crate) config: Config,
    pub(crate) now: Duration,
    pub(crate) nodes: Vec<Option<Gossiper>>,
    pub(crate) events: Vec<(usize, Event)>,
}

impl TestCluster {
    /// Creates members that know only node 0, their seed.
    pub(crate) fn new(nodes: usize, config: Config) -> Self {
        let now = Duration::from_secs(1000);
        let member = |node| normal_node(&config, local(node, GENERATION), &[address(0)], now);
        let nodes = (0..nodes).map(|node| Some(member(node))).collect();
        TestCluster { config, now, nodes, events: Vec::new() }
    }

    /// Creates members that all see each other as up.
    pub(crate) fn converged(nodes: usize) -> Self {
        let mut cluster = TestCluster::new(nodes, Config::new("test"));
        cluster.rounds(40);
        for node in 0..nodes {
            assert_eq!(cluster.live_count(node), nodes, "node {node} does not see all nodes as up");
        }
        cluster.events.clear();
        cluster
    }

    pub(crate) fn node(&mut self, node: usize) -> &mut Gossiper {
        self.nodes[node].as_mut().unwrap()
    }

    /// Returns the number of nodes that `node` considers up, including itself.
    pub(crate) fn live_count(&mut self, node: usize) -> usize {
        let view = self.node(node).view();
        view.nodes().filter(|node| node.up).count()
    }

    /// Runs rounds without message loss.
    pub(crate) fn rounds(&mut self, rounds: usize) {
        self.rounds_where(rounds, |_, _| true);
    }

    /// Runs rounds that deliver a message only if `delivers(from, to)` is true.
    pub(crate) fn rounds_where(&mut self, rounds: usize, delivers: impl Fn(usize, usize) -> bool) {
        for _ in 0..rounds {
            self.now += self.config.interval;
            for node in 0..self.nodes.len() {
                let Some(gossip) = &mut self.nodes[node] else { continue };
                gossip.tick(self.now);
                self.deliver_all(node, &delivers);
            }
        }
    }

    /// Delivers a node's pending messages between rounds.
    pub(crate) fn flush(&mut self, node: usize) {
        self.deliver_all(node, &|_, _| true);
    }

    /// Delivers a node's messages and, transitively, the responses.
    fn deliver_all(&mut self, node: usize, delivers: &impl Fn(usize, usize) -> bool) {
        let mut pending = vec![node];
        while let Some(from) = pending.pop() {
            let Some(gossip) = &mut self.nodes[from] else { continue };
            let outputs = gossip.take_outputs();
            self.events.extend(gossip.take_events().into_iter().map(|event| (from, event)));
            for (to, message) in outputs {
                let to = (0..self.nodes.len()).find(|node| address(*node) == to);
                let Some(to) = to.filter(|to| delivers(from, *to)) else { continue };
                self.deliver(from, to, &message);
                pending.push(to);
            }
        }
    }

    /// Encodes and delivers one message.
    pub(crate) fn deliver(&mut self, from: usize, to: usize, message: &Message) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert!(bytes.len() <= self.config.message_bytes_max, "{} bytes", bytes.len());
        let now = self.now;
        if let Some(gossip) = &mut self.nodes[to] {
            gossip.receive_bytes(now, address(from), &bytes).unwrap();
            self.events.extend(gossip.take_events().into_iter().map(|event| (to, event)));
        }
    }

    /// Restarts a node with the given generation.
    pub(crate) fn restart(&mut self, node: usize, generation: u64) {
        let local = local(node, generation);
        self.nodes[node] = Some(normal_node(&self.config, local, &[address(0)], self.now));
    }
}
