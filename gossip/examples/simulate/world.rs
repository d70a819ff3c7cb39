//! A single-threaded cluster on simulated time: real gossipers, a network with loss, delay and
//! partitions, and an observer that knows which nodes are actually alive.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::state::{encode_address, encode_u64};
use helenus_gossip::{
    ClusterId, Config, Counters, Event, Generation, Gossiper, HostId, LocalNode, Message, StateKey,
    Status, Value,
};
use helenus_platform::random::{Random, SeededRandom};

pub(crate) const SECOND: u64 = 1_000_000;
/// The wall-clock time at the start of the simulation, in seconds since the Unix epoch.
const START_SECONDS: u64 = 1_790_000_000;
/// One in this many messages has its size measured.
const SAMPLE_INTERVAL: u64 = 16;

/// The network's fault parameters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    /// The fraction of messages lost.
    pub(crate) loss: f64,
    /// Bounds of the uniform delay, in microseconds.
    pub(crate) delay: (u64, u64),
    /// The fraction of slow messages and their maximum delay in microseconds.
    pub(crate) latency_spikes: (f64, u64),
}

/// A scheduled action.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// A node publishes a new value, which must reach all stable nodes.
    Change(usize),
    /// A node crashes.
    Kill(usize),
    /// A node starts with a new generation.
    Start(usize),
    /// A node pauses for the given microseconds; its messages are queued.
    Pause(usize, u64),
    /// Messages from the first range of nodes to the second are dropped.
    Partition(std::ops::Range<usize>, std::ops::Range<usize>),
    /// Heals all partitions.
    Heal,
}

enum SimEvent {
    Tick { node: usize, generation: u64 },
    Deliver { to: usize, from: usize, message: Box<Message> },
    Act(Action),
}

struct ScheduledEvent {
    at: u64,
    sequence: u64,
    event: SimEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.sequence) == (other.at, other.sequence)
    }
}
impl Eq for ScheduledEvent {}
impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

struct Machine {
    host: HostId,
    address: SocketAddr,
    /// `None` while the node is down.
    gossip: Option<Box<Gossiper>>,
    generation: u64,
    started_at: u64,
    paused_until: u64,
    /// Unaffected by the scenario's faults: it must receive every change and never be convicted.
    stable: bool,
}

/// A crash that some nodes have not detected yet.
struct UndetectedCrash {
    node: usize,
    crashed_at: u64,
    /// Running nodes that still consider it up.
    pending_observers: i64,
}

/// The observer's measurements.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SimStats {
    /// Rounds until each change reached all stable nodes.
    pub(crate) rounds_to_propagate: Vec<f64>,
    /// Seconds until each crashed node was convicted by all.
    pub(crate) seconds_to_convict: Vec<f64>,
    /// Convictions of healthy nodes by healthy nodes.
    pub(crate) false_convictions: u64,
    /// Convictions of nodes that were crashed, paused or recently restarted.
    pub(crate) convictions: u64,
    /// Convictions of stable nodes by a node that has just been paused.
    pub(crate) convictions_after_local_pause: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) message_bytes_max: usize,
    /// Ordered pairs of a running node and a peer that it considers up.
    pub(crate) up_pairs: i64,
    /// A hash of all events in order.
    pub(crate) trace: u64,
}

pub(crate) struct Simulation {
    pub(crate) now: u64,
    pub(crate) config: Config,
    pub(crate) network: Network,
    pub(crate) stats: SimStats,
    /// Whether messages are encoded and decoded in transit.
    pub(crate) serialize: bool,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    sequence: u64,
    machines: Vec<Machine>,
    by_host: BTreeMap<HostId, usize>,
    partitions: Vec<(std::ops::Range<usize>, std::ops::Range<usize>)>,
    random: SeededRandom,
    undetected_crashes: Vec<UndetectedCrash>,
    /// The change being tracked: its source, value, start time and the nodes that still lack it.
    tracked_change: Option<(usize, Value, u64, Vec<bool>)>,
    change_count: u64,
}

impl Simulation {
    /// Creates `nodes` machines, none of them started.
    pub(crate) fn new(nodes: usize, config: Config, network: Network, seed: u64) -> Self {
        let random = SeededRandom::new(seed);
        let machines: Vec<Machine> = (0..nodes)
            .map(|node| Machine {
                host: HostId::from_u128(
                    u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()),
                ),
                address: address(node),
                gossip: None,
                generation: 0,
                started_at: 0,
                paused_until: 0,
                stable: true,
            })
            .collect();
        Simulation {
            now: 0,
            config,
            network,
            stats: SimStats { trace: 0xcbf2_9ce4_8422_2325, ..SimStats::default() },
            serialize: false,
            queue: BinaryHeap::new(),
            sequence: 0,
            by_host: machines.iter().enumerate().map(|(index, m)| (m.host, index)).collect(),
            machines,
            partitions: Vec::new(),
            random,
            undetected_crashes: Vec::new(),
            tracked_change: None,
            change_count: 0,
        }
    }

    pub(crate) fn nodes(&self) -> usize {
        self.machines.len()
    }

    pub(crate) fn below(&self, n: u64) -> u64 {
        self.random.below(n)
    }

    pub(crate) fn set_unstable(&mut self, node: usize) {
        self.machines[node].stable = false;
    }

    /// Returns the counters of all running nodes.
    pub(crate) fn counters(&self) -> Vec<Counters> {
        self.machines.iter().filter_map(|m| m.gossip.as_ref()).map(|g| *g.counters()).collect()
    }

    pub(crate) fn schedule_action(&mut self, at: u64, action: Action) {
        self.schedule(at, SimEvent::Act(action));
    }

    fn schedule(&mut self, at: u64, event: SimEvent) {
        self.sequence += 1;
        self.queue.push(Reverse(ScheduledEvent { at, sequence: self.sequence, event }));
    }

    /// Runs until `end`, or until `is_done` returns true. It is checked every 100 ms of simulated
    /// time.
    pub(crate) fn run_until(&mut self, end: u64, is_done: impl Fn(&Simulation) -> bool) {
        let mut next_check = self.now;
        while let Some(Reverse(next_event)) = self.queue.peek() {
            if next_event.at > end {
                break;
            }
            let Some(Reverse(next_event)) = self.queue.pop() else { break };
            self.now = next_event.at;
            if self.now >= next_check {
                if is_done(self) {
                    return self.schedule(next_event.at, next_event.event);
                }
                next_check = self.now + SECOND / 10;
            }
            self.dispatch(next_event.event);
        }
        self.now = end;
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Tick { node, generation } => self.tick(node, generation),
            SimEvent::Deliver { to, from, message } => self.deliver(to, from, message),
            SimEvent::Act(action) => self.apply_action(action),
        }
    }

    fn tick(&mut self, node: usize, generation: u64) {
        let machine = &mut self.machines[node];
        let Some(gossip) = machine.gossip.as_mut().filter(|_| machine.generation == generation)
        else {
            return;
        };
        if machine.paused_until > self.now {
            let at = machine.paused_until;
            return self.schedule(at, SimEvent::Tick { node, generation });
        }
        gossip.tick(Duration::from_micros(self.now));
        self.trace(&[1, self.now, node as u64]);
        self.drain_node(node);
        let interval = self.config.interval.as_micros() as u64;
        // Timers fire late, never early.
        let jitter = self.random.below(interval / 50);
        self.schedule(self.now + interval + jitter, SimEvent::Tick { node, generation });
    }

    fn deliver(&mut self, to: usize, from: usize, message: Box<Message>) {
        let source = self.machines[from].address;
        let machine = &mut self.machines[to];
        let Some(gossip) = machine.gossip.as_mut() else { return };
        if machine.paused_until > self.now {
            let at = machine.paused_until;
            return self.schedule(at, SimEvent::Deliver { to, from, message });
        }
        let exchange = message.exchange_id;
        if self.serialize {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            let now = Duration::from_micros(self.now);
            gossip.receive_bytes(now, source, &bytes).expect("sent message decodes");
        } else {
            gossip.receive(Duration::from_micros(self.now), source, *message);
        }
        self.trace(&[2, self.now, to as u64, from as u64, exchange]);
        self.drain_node(to);
    }

    /// Sends a node's outgoing messages and processes its events.
    fn drain_node(&mut self, node: usize) {
        let Some(gossip) = self.machines[node].gossip.as_mut() else { return };
        let outputs = gossip.take_outputs();
        let events = gossip.take_events();
        for (to, message) in outputs {
            self.send(node, node_index(to), message);
        }
        for event in events {
            self.on_event(node, &event);
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        self.stats.messages += 1;
        if self.stats.messages.is_multiple_of(SAMPLE_INTERVAL) {
            let mut encoded = Vec::new();
            message.encode(&mut encoded);
            let bytes = encoded.len();
            assert!(bytes <= self.config.message_bytes_max, "a message of {bytes} bytes");
            self.stats.bytes += bytes as u64 * SAMPLE_INTERVAL;
            self.stats.message_bytes_max = self.stats.message_bytes_max.max(bytes);
        }
        let is_partitioned =
            self.partitions.iter().any(|(a, b)| a.contains(&from) && b.contains(&to));
        if self.random.next_bool(self.network.loss) || is_partitioned || to >= self.machines.len() {
            return;
        }
        let (min, max) = self.network.delay;
        let (probability, spike_max) = self.network.latency_spikes;
        let max = if self.random.next_bool(probability) { spike_max } else { max };
        let at = self.now + min + self.random.below(max - min);
        self.schedule(at, SimEvent::Deliver { to, from, message: Box::new(message) });
    }

    fn on_event(&mut self, node: usize, event: &Event) {
        match event {
            Event::ShadowRoundComplete(report) => {
                let id = report.cluster_id.unwrap_or(ClusterId::from_u128(1));
                let generation =
                    Generation(START_SECONDS + self.machines[node].started_at / SECOND);
                let Some(gossip) = self.machines[node].gossip.as_mut() else { return };
                gossip.announce(id, generation).expect("generation is unused");
                gossip
                    .set_local_state(StateKey::STATUS, Status::Normal.to_value())
                    .expect("valid status");
            }
            Event::Up(host) => {
                self.stats.up_pairs += 1;
                let target = self.node_of(*host);
                let crash = self.undetected_crashes.iter_mut().find(|crash| crash.node == target);
                if let Some(crash) = crash {
                    crash.pending_observers += 1;
                }
            }
            Event::Down(host) => self.on_conviction(node, self.node_of(*host)),
            Event::Changed { host, key: StateKey::LOAD } => self.check_propagation(node, *host),
            Event::Restarted(host) | Event::Discovered(host) => self.check_propagation(node, *host),
            _ => {}
        }
    }

    fn on_conviction(&mut self, observer_index: usize, node: usize) {
        self.stats.up_pairs -= 1;
        self.trace(&[3, self.now, observer_index as u64, node as u64]);
        let target = &self.machines[node];
        let restarted = target.started_at + 30 * SECOND > self.now && target.generation > 1;
        let paused = target.paused_until + 30 * SECOND > self.now && target.paused_until > 0;
        let observer = &self.machines[observer_index];
        let was_paused = observer.paused_until + 2 * SECOND > self.now && observer.paused_until > 0;
        if target.gossip.is_none() || restarted || paused {
            self.stats.convictions += 1;
        } else if was_paused {
            self.stats.convictions_after_local_pause += 1;
        } else {
            self.stats.false_convictions += 1;
        }
        self.decrement_pending_observers(node, true);
    }

    /// Records that an observer no longer considers `node` up, because the observer either
    /// convicted it or crashed.
    fn decrement_pending_observers(&mut self, node: usize, by_conviction: bool) {
        let Some(index) = self.undetected_crashes.iter().position(|crash| crash.node == node)
        else {
            return;
        };
        self.undetected_crashes[index].pending_observers -= 1;
        if self.undetected_crashes[index].pending_observers == 0 {
            let elapsed = self.now - self.undetected_crashes[index].crashed_at;
            if by_conviction {
                self.stats.seconds_to_convict.push(elapsed as f64 / SECOND as f64);
            }
            self.undetected_crashes.swap_remove(index);
        }
    }

    fn check_propagation(&mut self, node: usize, host: HostId) {
        let Some((source, value, published_at, missing)) = &mut self.tracked_change else { return };
        let gossip = self.machines[node].gossip.as_ref();
        let known_value = gossip.and_then(|gossip| gossip.value(host, StateKey::LOAD));
        if self.machines[*source].host != host || known_value != Some(value) {
            return;
        }
        missing[node] = false;
        if !missing.contains(&true) {
            let interval = self.config.interval.as_micros() as f64;
            self.stats.rounds_to_propagate.push((self.now - *published_at) as f64 / interval);
            self.tracked_change = None;
        }
    }

    fn apply_action(&mut self, action: Action) {
        match action {
            Action::Change(node) => self.publish_change(node),
            Action::Kill(node) => self.kill(node),
            Action::Start(node) => self.start(node),
            Action::Pause(node, micros) => self.machines[node].paused_until = self.now + micros,
            Action::Partition(from, to) => self.partitions.push((from, to)),
            Action::Heal => self.partitions.clear(),
        }
    }

    fn publish_change(&mut self, node: usize) {
        self.change_count += 1;
        let value = encode_u64(1_000_000 + self.change_count);
        let Some(gossip) = self.machines[node].gossip.as_mut() else { return };
        gossip.set_local_state(StateKey::LOAD, value.clone()).expect("valid load");
        if self.tracked_change.is_some() {
            // The previous change never reached all nodes.
            self.stats.rounds_to_propagate.push(f64::INFINITY);
        }
        let mut missing: Vec<bool> = self.machines.iter().map(|machine| machine.stable).collect();
        missing[node] = false;
        self.tracked_change = Some((node, value, self.now, missing));
    }

    fn kill(&mut self, node: usize) {
        let Some(gossip) = self.machines[node].gossip.take() else { return };
        let count_if_up = |gossiper: &Gossiper, host| i64::from(gossiper.is_up(host));
        let peers = || self.machines.iter().enumerate().filter(|(index, _)| *index != node);
        self.stats.up_pairs -=
            peers().map(|(_, other)| count_if_up(&gossip, other.host)).sum::<i64>();
        let host = self.machines[node].host;
        let running = peers().filter_map(|(_, machine)| machine.gossip.as_ref());
        let pending_observers = running.map(|other| count_if_up(other, host)).sum::<i64>();
        let crashed_nodes: Vec<usize> =
            self.undetected_crashes.iter().map(|crash| crash.node).collect();
        for target in crashed_nodes {
            if gossip.is_up(self.machines[target].host) {
                self.decrement_pending_observers(target, false);
            }
        }
        if pending_observers > 0 {
            self.undetected_crashes.push(UndetectedCrash {
                node,
                crashed_at: self.now,
                pending_observers,
            });
        }
    }

    fn start(&mut self, node: usize) {
        let seeds = (self.nodes() / 100).clamp(2, 5);
        let seeds: Vec<SocketAddr> = (0..seeds).map(address).collect();
        // A node that restarts before all have convicted it yields no detection time.
        self.undetected_crashes.retain(|crash| crash.node != node);
        let random = Arc::new(SeededRandom::new(self.random.next_u64()));
        let machine = &mut self.machines[node];
        machine.generation += 1;
        machine.started_at = self.now;
        machine.paused_until = 0;
        let text = |text: &str| Value::from(text.as_bytes());
        let local = LocalNode {
            host: machine.host,
            generation: Generation(START_SECONDS + self.now / SECOND),
            address: machine.address,
            values: vec![
                (StateKey::CLIENT_ADDRESS, encode_address(machine.address)),
                (StateKey::DATA_CENTER, text(if node.is_multiple_of(2) { "dc1" } else { "dc2" })),
                (StateKey::RACK, text("rack1")),
                (StateKey::METADATA_EPOCH, encode_u64(17)),
                (StateKey::FEATURE_LEVEL, encode_u64(1)),
            ],
        };
        let now = Duration::from_micros(self.now);
        let gossip = Gossiper::new(self.config.clone(), local, &seeds, random, now);
        machine.gossip = Some(Box::new(gossip.expect("a valid configuration")));
        let generation = machine.generation;
        let phase = self.random.below(self.config.interval.as_micros() as u64);
        self.schedule(self.now + phase, SimEvent::Tick { node, generation });
    }

    fn node_of(&self, host: HostId) -> usize {
        self.by_host[&host]
    }

    fn trace(&mut self, words: &[u64]) {
        for word in words {
            self.stats.trace = (self.stats.trace ^ word).wrapping_mul(0x0000_0100_0000_01b3);
            self.stats.trace ^= self.stats.trace >> 29;
        }
    }
}

fn address(node: usize) -> SocketAddr {
    let [_, a, b, c] = (node as u32).to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, a, b, c), 7000))
}

fn node_index(address: SocketAddr) -> usize {
    match address {
        SocketAddr::V4(v4) => (v4.ip().to_bits() & 0xff_ffff) as usize,
        SocketAddr::V6(_) => usize::MAX,
    }
}
