//! Random members propose changes under power losses, partitions, and delayed, duplicated and lost
//! messages. Then all faults stop, and the group must recover.
//!
//! Checks that there is a single history, that no acknowledged change is lost, and that all members
//! converge.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_node::Node;
use helenus_platform::disk::PowerLossOptions;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_sim::SimCluster;
use parking_lot::Mutex;

use super::{create_keyspace, propose_keyspace, start_cluster, state};
use crate::{search_seeds, seeded_tests};

const MACHINES: usize = 8;
const STEP: Duration = Duration::from_millis(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct History {
    /// The state at each epoch, which must be identical on all members.
    states: BTreeMap<u64, Bytes>,
    acknowledged: BTreeSet<String>,
    violations: Vec<String>,
}

/// Records every state that a node publishes.
async fn observe(number: usize, node: Node, history: Arc<Mutex<History>>) {
    let (metadata, mut previous_epoch) = (node.metadata(), 0);
    loop {
        let (version, state) = (metadata.signal().version(), metadata.state());
        if state.epoch != previous_epoch {
            let (bytes, mut history) = (state.encode(), history.lock());
            let expected = history.states.entry(state.epoch).or_insert_with(|| bytes.clone());
            if *expected != bytes || state.epoch < previous_epoch {
                history.violations.push(format!("node {number} diverges at epoch {}", state.epoch));
            }
            previous_epoch = state.epoch;
        }
        metadata.signal().changed_since(version).await;
    }
}

struct ChaosTest {
    cluster: SimCluster,
    history: Arc<Mutex<History>>,
    /// The number of machines that have been started.
    members: usize,
    /// Nodes whose current process has an observer.
    observed_nodes: BTreeSet<usize>,
    /// Probability per step that a connection is reset, which loses its messages in flight.
    reset_probability: f64,
    proposals: u64,
}

impl ChaosTest {
    fn random_index(&self, bound: usize) -> usize {
        self.cluster.random.below(bound as u64) as usize
    }

    fn crash(&mut self, node: usize) {
        let coin_flip = || self.cluster.random.next_bool(0.5);
        self.cluster.crash_with(node, PowerLossOptions { torn: coin_flip(), reorder: coin_flip() });
        self.observed_nodes.remove(&node);
    }

    /// Runs the cluster, observes new processes and crashes machines whose disk has lost power.
    fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now() + duration;
        loop {
            for number in 0..self.members {
                if self.cluster.disk(number).is_powered_off() {
                    self.crash(number);
                }
                let machine = &self.cluster.machines[number];
                if let Some(reason) = machine.failure() {
                    self.history.lock().violations.push(format!("node {number}: {reason}"));
                    self.crash(number);
                } else if let Some(node) =
                    machine.node().filter(|_| self.observed_nodes.insert(number))
                {
                    let observer = observe(number, node, self.history.clone());
                    machine.group.runtime().spawn("observer", Box::pin(observer));
                }
            }
            if self.cluster.random.next_bool(self.reset_probability) {
                let [first, second] =
                    [(); 2].map(|()| self.cluster.ip(self.random_index(self.members)));
                self.cluster.network.reset(first, second);
            }
            let step_start = self.cluster.now();
            if step_start >= end {
                return;
            }
            self.cluster.run_for(STEP);
            if self.cluster.now() == step_start {
                // Every machine is down.
                self.cluster.clock.advance(STEP);
            }
        }
    }

    fn set_network_faults(&mut self, latency: Latency, reset_probability: f64) {
        self.reset_probability = reset_probability;
        self.cluster.network.set_latency(latency);
        for machine in &self.cluster.machines {
            machine.set_reordering(reset_probability > 0.0);
        }
    }

    fn inject_random_event(&mut self) {
        let node = self.random_index(self.members);
        let is_serving = self.cluster.machines[node].node().is_some();
        let (cluster, random) = (&self.cluster, &self.cluster.random);
        match random.below(8) {
            0 | 1 if is_serving => {
                cluster.disk(node).crash_at_sync(cluster.disk(node).syncs() + 1 + random.below(12));
            }
            2 => self.crash(node),
            3 => {
                let isolated: Vec<_> = cluster.nodes().filter(|_| random.next_bool(0.4)).collect();
                cluster.heal();
                cluster.partition(&isolated);
            }
            4 => cluster.heal(),
            5 => {
                let max = Duration::from_millis(1 + random.below(400));
                let reset_probability = random.below(30) as f64 / 100.0;
                self.set_network_faults(Latency { max, ..Latency::default() }, reset_probability);
            }
            6 if is_serving && self.members < MACHINES => {
                self.cluster.start_with_seeds(self.members, &[node]);
                self.members += 1;
            }
            _ => (0..self.members).for_each(|node| cluster.start(node)),
        }
    }

    fn propose(&mut self) {
        let machine = &self.cluster.machines[self.random_index(self.members)];
        let Some(node) = machine.node() else { return };
        self.proposals += 1;
        let (name, history) = (format!("k{}", self.proposals), self.history.clone());
        let proposal = async move {
            if create_keyspace(node, name.clone()).await.is_ok() {
                history.lock().acknowledged.insert(name);
            }
        };
        machine.group.runtime().spawn("client", Box::pin(proposal));
    }

    fn has_violations(&self) -> bool {
        !self.history.lock().violations.is_empty()
    }

    fn run_rounds(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.inject_random_event();
            (0..1 + self.random_index(4)).for_each(|_| self.propose());
            self.run_for(Duration::from_millis(200 + self.cluster.random.below(3_000)));
            if self.has_violations() {
                return;
            }
        }
    }

    fn wait_until(
        &mut self,
        goal: &str,
        condition: impl Fn(&SimCluster) -> bool,
    ) -> Result<(), String> {
        let deadline = self.cluster.now() + RECOVERY_TIMEOUT;
        while !condition(&self.cluster) {
            if self.cluster.now() > deadline || self.has_violations() {
                return Err(format!("the group did not recover: expected that {goal}"));
            }
            self.run_for(5 * STEP);
        }
        Ok(())
    }

    /// Ends all faults and checks that the group converges on every acknowledged change.
    fn recover(&mut self) -> Result<(), String> {
        self.cluster.heal();
        self.set_network_faults(Latency::default(), 0.0);
        let members = 0..self.members;
        for node in members.clone() {
            // Cancel any scheduled power loss.
            self.cluster.disk(node).crash_at_sync(u64::MAX);
            self.cluster.start(node);
        }
        self.wait_until("all nodes serve", |cluster| {
            members.clone().all(|node| cluster.machines[node].node().is_some())
        })?;
        // Proposals still in flight are not checked.
        let acknowledged = self.history.lock().acknowledged.clone();
        self.wait_until("a change succeeds", |cluster| {
            propose_keyspace(cluster, 0, &format!("healed{}", cluster.now().as_millis())).is_ok()
        })?;
        self.wait_until("epochs converge", |cluster| {
            members.clone().all(|node| state(cluster, node).epoch == state(cluster, 0).epoch)
        })?;
        self.run_for(STEP);
        for node in members {
            let schema = self.cluster.node(node).metadata().schema();
            if let Some(lost) = acknowledged.iter().find(|name| schema.keyspace(name).is_none()) {
                return Err(format!("node {node} lost keyspace {lost}"));
            }
        }
        Ok(())
    }
}

#[derive(Debug, PartialEq)]
struct Outcome {
    violations: Vec<String>,
    acknowledged: usize,
    trace_hash: u64,
}

fn run(seed: u64, fault: Option<InjectedFault>, rounds: u64) -> Outcome {
    let members = 3 + (seed % 3) as usize;
    let mut chaos = ChaosTest {
        cluster: start_cluster(seed, members, MACHINES),
        history: Arc::default(),
        members,
        observed_nodes: BTreeSet::new(),
        reset_probability: 0.0,
        proposals: 0,
    };
    match fault {
        Some(fault) => fault.scope(|| chaos.run_rounds(rounds)),
        None => chaos.run_rounds(rounds),
    }
    let failure = if chaos.has_violations() { None } else { chaos.recover().err() };
    let history = chaos.history.lock();
    Outcome {
        violations: history.violations.iter().cloned().chain(failure).collect(),
        acknowledged: history.acknowledged.len(),
        trace_hash: chaos.cluster.runtime.trace_hash(),
    }
}

fn invariants_hold_under_faults(seeds: Range<u64>) {
    let mut acknowledged = 0;
    for seed in seeds {
        // Different round counts leave different states to recover from.
        let outcome = run(seed, None, [25, 25, 5, 15, 60][(seed % 5) as usize]);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
        acknowledged += outcome.acknowledged;
    }
    assert!(acknowledged > 0, "no change succeeded");
}
seeded_tests!(invariants_hold_under_faults, 1..5);

#[test]
fn runs_are_deterministic() {
    let first = run(11, None, 10);
    assert_eq!(first, run(11, None, 10));
    assert_ne!(first.trace_hash, run(12, None, 10).trace_hash);
}

#[test]
fn injected_faults_are_detected() {
    for (fault, recorded_seed) in
        [(InjectedFault::MetadataAckBeforeSync, 0), (InjectedFault::CommitWithoutQuorum, 0)]
    {
        let violation =
            search_seeds(recorded_seed, 0..20, |seed| run(seed, Some(fault), 40).violations.pop());
        println!("{fault:?}: {violation:?}");
        assert!(violation.is_some(), "{fault:?} was not detected");
    }
}
