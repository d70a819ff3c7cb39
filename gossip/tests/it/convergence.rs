//! Property test: under any loss, duplication, delay and reordering, versions never regress,
//! replicated states have no gaps, and all nodes converge once the faults stop.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_gossip::state::encode_u64;
use helenus_gossip::{Config, Generation, GossipDigest, Gossiper, Message, StateKey, Value};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::cluster::{GENERATION, address, host, local, normal_node};

const NODES: usize = 4;

#[derive(Clone, Debug)]
enum Step {
    /// A node runs a round.
    Tick(usize),
    /// Time passes.
    Wait(u64),
    /// A message is delivered, and optionally stays in flight to be duplicated.
    Deliver(Index, bool),
    /// A message is lost.
    Drop(Index),
    /// A node sets an application state, optionally a large one.
    Publish(usize, u8, bool),
    /// A node restarts with a new generation.
    Restart(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..NODES).prop_map(Step::Tick),
        2 => (1..2000u64).prop_map(Step::Wait),
        8 => (any::<Index>(), any::<bool>())
            .prop_map(|(index, duplicate)| Step::Deliver(index, duplicate)),
        2 => any::<Index>().prop_map(Step::Drop),
        3 => (0..NODES, 100..106u8, any::<bool>())
            .prop_map(|(node, key, is_large)| Step::Publish(node, key, is_large)),
        1 => (0..NODES).prop_map(Step::Restart),
    ]
}

/// Each node's application states in its current generation, with their versions.
type PublishedStates = Vec<BTreeMap<StateKey, (u64, Value)>>;

struct Fixture {
    config: Config,
    now: Duration,
    nodes: Vec<Gossiper>,
    /// Sender, receiver, message.
    in_flight: Vec<(usize, usize, Message)>,
    published: PublishedStates,
    /// Each node's digest of each other node at the last check.
    last_digests: BTreeMap<(usize, usize), GossipDigest>,
    next_value: u64,
}

impl Fixture {
    fn new() -> Self {
        let mut config = Config::new("test");
        // Small enough that two large values do not fit in one message.
        config.message_bytes_max = 2048;
        let now = Duration::from_secs(1);
        let nodes = (0..NODES)
            .map(|n| normal_node(&config, local(n, GENERATION), &[address(0)], now))
            .collect();
        Fixture {
            config,
            now,
            nodes,
            in_flight: Vec::new(),
            published: vec![BTreeMap::new(); NODES],
            last_digests: BTreeMap::new(),
            next_value: 0,
        }
    }

    fn local_digest(&self, node: usize) -> GossipDigest {
        self.nodes[node].digest(host(node)).unwrap()
    }

    fn collect_outputs(&mut self, node: usize) {
        for (to, message) in self.nodes[node].take_outputs() {
            let to = (0..NODES).find(|node| address(*node) == to).unwrap();
            self.in_flight.push((node, to, message));
        }
    }

    fn deliver(&mut self, index: usize, duplicate: bool) {
        let (from, to, message) = if duplicate {
            self.in_flight[index].clone()
        } else {
            self.in_flight.swap_remove(index)
        };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert!(bytes.len() <= self.config.message_bytes_max);
        self.nodes[to].receive_bytes(self.now, address(from), &bytes).unwrap();
        self.collect_outputs(to);
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::Tick(node) => {
                self.nodes[*node].tick(self.now);
                self.collect_outputs(*node);
            }
            Step::Wait(millis) => self.now += Duration::from_millis(*millis),
            Step::Deliver(index, duplicate) if !self.in_flight.is_empty() => {
                self.deliver(index.index(self.in_flight.len()), *duplicate);
            }
            Step::Drop(index) if !self.in_flight.is_empty() => {
                self.in_flight.swap_remove(index.index(self.in_flight.len()));
            }
            Step::Publish(node, key, is_large) => {
                self.next_value += 1;
                let mut value = encode_u64(self.next_value).to_vec();
                value.resize(if *is_large { 1000 } else { 8 }, 0);
                let (key, value) = (StateKey(*key), Value::from(value));
                self.nodes[*node].set_local_state(key, value.clone()).unwrap();
                let version = self.local_digest(*node).version;
                self.published[*node].insert(key, (version, value));
            }
            Step::Restart(node) => {
                self.next_value += 1;
                let generation = self.local_digest(*node).generation.0 + 1;
                let local = local(*node, generation);
                self.nodes[*node] = normal_node(&self.config, local, &[address(0)], self.now);
                self.published[*node].clear();
                self.last_digests.retain(|(observer, _), _| observer != node);
            }
            _ => {}
        }
    }

    /// Checks that no version has regressed and no state has gaps.
    fn check_invariants(&mut self) {
        for observer in 0..NODES {
            for subject in 0..NODES {
                let Some(digest) = self.nodes[observer].digest(host(subject)) else { continue };
                if let Some(previous) = self.last_digests.insert((observer, subject), digest) {
                    let order = |d: GossipDigest| (d.generation, d.version);
                    assert!(
                        order(previous) <= order(digest),
                        "node {observer} regressed on node {subject}"
                    );
                }
                if digest.generation != self.local_digest(subject).generation {
                    continue;
                }
                for (key, (version, value)) in &self.published[subject] {
                    let known = self.nodes[observer].value(host(subject), *key);
                    if *version <= digest.version {
                        assert_eq!(
                            known,
                            Some(value),
                            "node {observer} has a gap in the state of node {subject}"
                        );
                    }
                }
            }
        }
    }

    /// Runs fault-free rounds until all nodes converge.
    fn heal(&mut self) {
        self.in_flight.clear();
        let mut propagated = BTreeMap::new();
        for round in 0..60 {
            self.now += self.config.interval;
            for node in 0..NODES {
                self.nodes[node].tick(self.now);
                self.collect_outputs(node);
                while !self.in_flight.is_empty() {
                    self.deliver(0, false);
                }
            }
            self.check_invariants();
            propagated.clear();
            for (subject, published) in self.published.iter().enumerate() {
                for (key, (_, value)) in published {
                    let is_propagated =
                        self.nodes.iter().all(|n| n.value(host(subject), *key) == Some(value));
                    propagated.insert((subject, *key), is_propagated);
                }
            }
            let all_up = self.nodes.iter_mut().all(|node| {
                let view = node.view();
                view.nodes().filter(|node| node.up).count() == NODES
            });
            if all_up && propagated.values().all(|propagated| *propagated) {
                return;
            }
            assert!(round < 59, "nodes did not converge: {propagated:?}");
        }
    }
}

proptest! {
    #[test]
    fn nodes_converge_after_any_faults(steps in prop::collection::vec(step(), 0..200)) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.apply(step);
            fixture.check_invariants();
        }
        fixture.heal();
    }
}

#[test]
fn fixture_exercises_delta_truncation() {
    let mut fixture = Fixture::new();
    for key in 100..106 {
        fixture.apply(&Step::Publish(1, key, true));
    }
    fixture.apply(&Step::Tick(1));
    let local = fixture.local_digest(1);
    while !fixture.in_flight.is_empty() {
        fixture.deliver(0, false);
    }
    let digest = fixture.nodes[0].digest(host(1)).unwrap();
    assert!(digest.version < local.version, "the state must not fit in one message");
    assert_eq!(digest.generation, Generation(GENERATION));
    fixture.check_invariants();
}
