//! Cluster simulation: nodes on simulated machines and a simulated network, native protocol
//! clients, and seeded faults. After the faults end, the cluster must recover and all invariants
//! are checked.
//!
//! `docs/testing.md` lists the invariants.
//!
//! A node that is down or partitioned misses schema changes. Until it catches up, it may reject
//! statements about objects that it does not know. No other node may.
//!
//! Performance, and behavior outside the disk and network models, are not covered.

mod check;
mod claims;
mod consistency;
mod faults;
mod hints;
mod members;
mod oracle;
mod private_table;
mod progress;
mod purge;
mod replication;
mod workload;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_common::config::{Config, DurabilityMode};
use helenus_platform::disk::PowerCutOptions;
use helenus_platform::net::Latency;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::Runtime;
use parking_lot::Mutex;

pub use crate::harness::InjectedBug;
pub use faults::{Fault, FaultKind, FaultSet};
pub use hints::HintCoverage;
pub use progress::Progress;

use crate::harness::{Machine, POLLS_MAX, SimCluster, machine};
use crate::workload::locked;
use consistency::ConsistencyModel;
use oracle::Oracle;
use replication::ReplicationQueue;
use workload::{ClientTask, WorkloadContext};

/// Data center names.
const LOCAL_DC: &str = "near";
const REMOTE_DC: &str = "far";
/// Small, so that unbounded queue growth is detected. A hint batch must fit in one eighth of it.
const SEND_QUEUE_BYTES: usize = 2 << 20;
/// Time allowed for startup without faults.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a bootstrap or decommission to finish after all faults end.
const RANGE_MOVEMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between harness checks.
const STEP: Duration = Duration::from_millis(1);
/// Interval between metadata comparisons and queue checks.
const METADATA_STEP: Duration = Duration::from_millis(20);
/// Maximum time that a power cut waits for its triggering sync.
const POWER_CUT_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for every node to serve again after all faults end.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Simulation parameters.
#[derive(Clone, Debug)]
pub struct Options {
    /// Seed for all random choices.
    pub seed: u64,
    /// Initial number of nodes: 1 to 5.
    pub nodes: usize,
    /// Initial replication factor, capped at `nodes`.
    pub replication_factor: usize,
    /// Inbound streaming throttle of each node.
    pub stream_bytes_per_second: usize,
    /// Number of concurrent clients.
    pub clients: u64,
    /// Duration of the fault phase.
    pub duration: Duration,
    /// Kinds of faults to inject.
    pub fault_set: FaultSet,
    /// Client workload.
    pub workload: Workload,
    /// Whether nodes join and leave during the run.
    pub topology_changes: bool,
    /// Whether the replication factor changes during the run.
    pub replication_changes: bool,
    /// Whether the keyspace uses `NetworkTopologyStrategy` instead of `SimpleStrategy`.
    pub network_topology_strategy: bool,
    /// Whether disks fill up, break, or fail to sync.
    pub disk_faults: bool,
    /// Whether the first node is alone in one data center and the rest are in another, which
    /// exercises cross-data-center forwarding.
    pub multi_dc: bool,
    /// A bug injected into every node.
    pub injected_bug: Option<InjectedBug>,
}

/// The client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Writes, reads, batches, counters, scans and occasional schema changes.
    Mixed,
    /// Schema changes only.
    Schema,
    /// Contended `INSERT ... IF NOT EXISTS` only.
    Claims,
    /// QUORUM reads and writes of keys that are written once, with a fixed coordinator per client.
    UniqueKeys,
}

impl Options {
    /// Returns a short run whose cluster size depends on the seed, usually three nodes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let random = SeededRandom::new(seed ^ 0x5eed);
        let nodes = [3, 3, 3, 3, 4, 5, 2, 1];
        let nodes = nodes.get(usize::try_from(random.below(8)).unwrap_or(0)).copied().unwrap_or(3);
        let fault_set = if random.next_bool(0.3) { FaultSet::NoCrashes } else { FaultSet::All };
        let network_topology_strategy = random.next_bool(0.5);
        Self {
            seed,
            nodes,
            replication_factor: faults::REPLICAS_MAX,
            stream_bytes_per_second: Config::default().stream_throughput,
            clients: 4,
            duration: Duration::from_secs(12),
            fault_set,
            workload: Workload::Mixed,
            topology_changes: false,
            replication_changes: false,
            network_topology_strategy,
            disk_faults: false,
            multi_dc: false,
            injected_bug: None,
        }
    }

    /// Generates the fault plan for the seed.
    #[must_use]
    pub fn plan(&self) -> Vec<Fault> {
        let seed = self.seed ^ 0xfa_0175;
        let mut plan = faults::plan(seed, self.machines(), self.duration, self.fault_set);
        if self.topology_changes {
            plan.extend(faults::topology_changes(self.seed ^ 0x30_7e5, self.nodes, self.duration));
        }
        if self.replication_changes {
            plan.extend(faults::replication_changes(
                self.seed ^ 0x4e_b11c,
                self.nodes,
                self.duration,
            ));
        }
        if self.disk_faults {
            plan.extend(faults::disk_faults(self.seed ^ 0xd1_5c5, self.nodes, self.duration));
        }
        plan.sort_by_key(|fault| fault.at);
        plan
    }

    /// Configures small buffers, so that a short run flushes, compacts and reads from disk.
    fn configure_node(&self, number: usize, config: &mut Config) {
        let data_center = if self.multi_dc && number > 0 { REMOTE_DC } else { LOCAL_DC };
        config.seeds.truncate(self.nodes);
        *config = Config {
            data_center: data_center.to_owned(),
            rack: format!("rack{}", number % 3),
            durability: DurabilityMode::Group,
            segment_bytes: 1 << 17,
            memtable_flush_bytes: 8 << 10,
            memtable_total_bytes: 1 << 20,
            block_cache_bytes: 4 << 10,
            fetch_threads: 2,
            stream_throughput: self.stream_bytes_per_second,
            send_queue_bytes: SEND_QUEUE_BYTES,
            ..config.clone()
        };
    }

    /// Returns the number of machines, including those that join later.
    fn machines(&self) -> usize {
        self.nodes + if self.topology_changes { faults::JOINING_NODES_MAX } else { 0 }
    }
}

/// Results of a simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Hash of the execution trace.
    pub trace_hash: u64,
    /// Number of acknowledgements and reads that the oracle checked.
    pub checks: u64,
    /// Successful requests in the fault phase. A random plan can legitimately prevent all of them.
    pub progress_during_faults: Progress,
    /// `None` if hint convergence was not checked: the run failed earlier, or its workload is
    /// [`Workload::Schema`] or [`Workload::Claims`].
    pub hint_coverage: Option<HintCoverage>,
    /// Invariant violations.
    pub violations: Vec<String>,
    /// Event log with simulated timestamps.
    pub history: Vec<String>,
}

impl Report {
    /// Summarizes the checks that the run exercised and skipped.
    #[must_use]
    pub fn coverage_summary(&self) -> String {
        let progress = self.progress_during_faults;
        match self.hint_coverage {
            Some(hints) => format!("{progress:?} during faults, {hints:?}"),
            None => format!("{progress:?} during faults, hint convergence NOT CHECKED"),
        }
    }
}

/// Runs one simulation with the fault plan generated from its seed.
#[must_use]
pub fn run(options: &Options) -> Report {
    run_plan(options, &options.plan())
}

/// Runs one simulation with the given fault plan.
#[must_use]
pub fn run_plan(options: &Options, plan: &[Fault]) -> Report {
    let simulation = Simulation::new(options);
    let result = catch_unwind(AssertUnwindSafe(|| simulation.simulate(plan)));
    let outcome = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("unknown payload")))
    });
    let mut oracle = locked(&simulation.oracle);
    if let Err(message) = outcome {
        oracle.record_violation(message);
    }
    Report {
        trace_hash: simulation.cluster.runtime.trace_hash(),
        checks: oracle.checks(),
        progress_during_faults: simulation.progress_during_faults.get(),
        hint_coverage: simulation.hint_coverage.get(),
        violations: oracle.violations().to_vec(),
        history: simulation.cluster.log.lines(),
    }
}

/// Minimizes a failing `plan` by removing faults for as long as some invariant is still violated.
#[must_use]
pub fn shrink(options: &Options, plan: &[Fault]) -> Vec<Fault> {
    let fails = |plan: &[Fault]| !run_plan(options, plan).violations.is_empty();
    let mut needed = plan.to_vec();
    let mut chunk = needed.len().div_ceil(2);
    while chunk > 0 {
        let mut at = 0;
        while at < needed.len() {
            let mut candidate = needed.clone();
            candidate.drain(at..(at + chunk).min(needed.len()));
            if fails(&candidate) {
                needed = candidate;
            } else {
                at += chunk;
            }
        }
        chunk = if chunk == 1 { 0 } else { chunk.div_ceil(2) };
    }
    needed
}

/// The start or end of a fault.
#[derive(Clone, Debug)]
enum Action {
    Begin(FaultKind),
    End(FaultKind),
}

/// A power cut waiting for its triggering sync.
struct PendingPowerCut {
    node: usize,
    options: PowerCutOptions,
    until: Duration,
}

/// One run: a cluster, its workload's oracle and the state of the invariant checks.
struct Simulation {
    options: Options,
    cluster: SimCluster,
    oracle: Arc<Mutex<Oracle>>,
    /// Pending replication changes.
    replication_queue: Arc<Mutex<ReplicationQueue>>,
    /// Encoded metadata by epoch, as observed on any node.
    metadata: Mutex<BTreeMap<u64, Vec<u8>>>,
    last_compared: Mutex<Duration>,
    /// A metadata snapshot for each observed `ownership_epoch`.
    ownerships: Mutex<BTreeMap<u64, Arc<ClusterState>>>,
    progress_during_faults: Cell<Progress>,
    hint_coverage: Cell<Option<HintCoverage>>,
}

impl Simulation {
    fn new(options: &Options) -> Self {
        let mut cluster = SimCluster::new(options.seed, options.machines())
            .configure(|number, config| options.configure_node(number, config));
        for machine in &mut cluster.machines {
            machine.disk.set_cache_miss_probability(0.2);
            machine.injected_bug = options.injected_bug;
            if machine.number >= options.nodes {
                machine.set_absent();
            }
        }
        // A sole replica that acknowledged a write may lose the range.
        let ignore_weak_acks =
            options.replication_changes || (options.multi_dc && options.topology_changes);
        let mut oracle = Oracle::new(ignore_weak_acks);
        oracle.set_ownership_may_change(options.topology_changes || options.replication_changes);
        Simulation {
            cluster,
            options: options.clone(),
            oracle: Arc::new(Mutex::new(oracle)),
            replication_queue: Arc::default(),
            metadata: Mutex::default(),
            last_compared: Mutex::default(),
            ownerships: Mutex::default(),
            progress_during_faults: Cell::default(),
            hint_coverage: Cell::default(),
        }
    }

    fn shared(&self) -> WorkloadContext {
        WorkloadContext {
            oracle: self.oracle.clone(),
            log: self.cluster.log.clone(),
            runtime: self.cluster.runtime.clone(),
            clock: self.cluster.clock.clone(),
            network: self.cluster.network.clone(),
            nodes: self.cluster.machines.iter().map(Machine::handle).collect(),
            consistency_model: ConsistencyModel::new(
                &self.options,
                self.initial_replication_factor(),
            ),
            workload: self.options.workload,
            initial_nodes: self.options.nodes,
            stop: Arc::default(),
            active_clients: Arc::default(),
        }
    }

    /// Runs the whole simulation.
    fn simulate(&self, plan: &[Fault]) -> Result<(), String> {
        for machine in &self.cluster.machines {
            if !machine.is_member() {
                continue;
            }
            machine.start();
            self.run_for(Duration::from_millis(self.cluster.random.below(300)))?;
        }
        self.await_all_serving(STARTUP_TIMEOUT)?;
        self.create_tables()?;
        let shared = self.shared();
        for number in 0..self.options.clients {
            shared.active_clients.fetch_add(1, Ordering::SeqCst);
            let client = ClientTask::new(number, self.cluster.random.next_u64(), shared.clone());
            self.cluster.runtime.spawn("client", Box::pin(client.run()));
        }
        self.await_progress("before faults")?;
        self.inject_faults(plan)?;
        self.progress_during_faults.set(self.take_progress());
        self.heal();
        self.await_healed()?;
        self.await_progress("after healing")?;
        shared.stop.store(true, Ordering::SeqCst);
        // Each client finishes its request and then verifies its private table.
        let end = self.now() + 2 * RECOVERY_TIMEOUT;
        while shared.active_clients.load(Ordering::SeqCst) > 0 {
            if self.now() > end {
                return Err("clients did not finish: requests are stuck".to_owned());
            }
            self.run_for(STEP)?;
        }
        self.check_invariants()
    }

    fn now(&self) -> Duration {
        self.cluster.now()
    }

    /// Advances time while checking metadata consistency, queue limits and node failures.
    fn run_for(&self, duration: Duration) -> Result<(), String> {
        let end = self.now() + duration;
        while self.now() < end {
            let before = self.now();
            self.cluster.runtime.run_for(STEP.min(end.saturating_sub(before)));
            if self.now() == before {
                return Err(format!("simulation made no progress: {:?}", self.cluster.runtime));
            }
            for machine in &self.cluster.machines {
                if let Some(reason) = machine.failure() {
                    return Err(format!("node {}: {reason}", machine.number));
                }
                if machine.has_left() && !machine.should_leave() {
                    return Err(format!("node {} left without a request", machine.number));
                }
            }
            let mut last_compared = locked(&self.last_compared);
            if *last_compared + METADATA_STEP <= self.now() {
                *last_compared = self.now();
                self.compare_metadata();
                self.check_queues()?;
            }
        }
        Ok(())
    }

    /// Expands the plan into start and end actions and runs them.
    fn inject_faults(&self, plan: &[Fault]) -> Result<(), String> {
        let start = self.now();
        let mut actions: Vec<(Duration, Action)> = Vec::new();
        for fault in plan {
            actions.push((fault.at, Action::Begin(fault.kind.clone())));
            actions.push((fault.at + fault.duration, Action::End(fault.kind.clone())));
        }
        actions.sort_by_key(|(at, _)| *at);
        let mut actions: VecDeque<_> = actions.into();
        let mut pending_cuts: Vec<PendingPowerCut> = Vec::new();
        while self.now() < start + self.options.duration {
            let due = actions.front().is_some_and(|(at, _)| start + *at <= self.now());
            if due && let Some((_, action)) = actions.pop_front() {
                self.apply_action(&action, &mut pending_cuts);
                continue;
            }
            let is_due = |cut: &PendingPowerCut| {
                let disk = self.cluster.machines.get(cut.node).map(|machine| &machine.disk);
                self.now() >= cut.until || disk.is_some_and(|disk| disk.is_powered_off())
            };
            for cut in pending_cuts.extract_if(.., |cut| is_due(cut)) {
                self.cut_power(&cut);
            }
            self.run_for(STEP)?;
        }
        // Trigger any power cuts still pending at the end of the fault phase.
        pending_cuts.iter().for_each(|cut| self.cut_power(cut));
        Ok(())
    }

    fn cut_power(&self, cut: &PendingPowerCut) {
        let Some(machine) = self.cluster.machines.get(cut.node) else { return };
        self.cluster.log.append(&format!("--- node {} loses power", cut.node));
        machine.lose_power(cut.options);
    }

    fn apply_action(&self, action: &Action, pending_cuts: &mut Vec<PendingPowerCut>) {
        let (kind, begins) = match action {
            Action::Begin(kind) => (kind, true),
            Action::End(kind) => (kind, false),
        };
        self.cluster
            .log
            .append(&format!("--- {} {kind:?}", if begins { "begins:" } else { "ends:" }));
        let ip = |node: usize| machine::ip(node);
        let Some(machine) = self.cluster.machines.get(primary_node(kind)) else { return };
        match (kind, begins) {
            (FaultKind::Kill(_), true) => machine.kill(),
            (FaultKind::PowerCut { node, syncs, torn, reorder }, true) => {
                machine.disk.cut_at_sync(machine.disk.syncs() + syncs);
                let options = PowerCutOptions { torn: *torn, reorder: *reorder };
                pending_cuts.push(PendingPowerCut {
                    node: *node,
                    options,
                    until: self.now() + POWER_CUT_SYNC_TIMEOUT,
                });
            }
            (FaultKind::Kill(node) | FaultKind::PowerCut { node, .. }, false) => {
                // The power cut may still be waiting for its sync.
                for cut in pending_cuts.extract_if(.., |cut| cut.node == *node) {
                    self.cut_power(&cut);
                }
                self.reconnect(*node);
                machine.start();
            }
            (FaultKind::Pause(_), true) => {
                machine.record_stall();
                machine.group.pause();
            }
            (FaultKind::Pause(_), false) => machine.group.resume(),
            (FaultKind::Isolate(node), true) => self.cluster.network.isolate(ip(*node)),
            (FaultKind::Isolate(node), false) => self.reconnect(*node),
            (FaultKind::CutOneWay(from, to), true) => self.cluster.network.cut(ip(*from), ip(*to)),
            (FaultKind::CutOneWay(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to))
            }
            (FaultKind::Cut(from, to), true) => {
                self.cluster.network.partition(&[ip(*from)], &[ip(*to)])
            }
            (FaultKind::Cut(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to));
                self.cluster.network.heal(ip(*to), ip(*from));
            }
            (FaultKind::SlowLink(from, to, max_delay), _) => {
                let slow = Latency {
                    max: *max_delay,
                    spike_probability: 0.1,
                    spike_max: *max_delay,
                    ..Latency::default()
                };
                let delays = if begins { slow } else { Latency::default() };
                self.cluster.network.set_link_latency(ip(*from), ip(*to), delays);
            }
            (FaultKind::Reorder(_), begins) => machine.set_reordering(begins),
            (FaultKind::Reset(one, other), _) => self.cluster.network.reset(ip(*one), ip(*other)),
            (FaultKind::ClockSkew(_, micros), true) => machine.group.step_wall(*micros),
            (FaultKind::ClockSkew(_, micros), false) => machine.group.step_wall(-micros),
            (FaultKind::ClockDrift(_, rate), true) => machine.group.set_drift(*rate),
            (FaultKind::ClockDrift(..), false) => machine.group.set_drift(0),
            (FaultKind::SlowDisk(_, max_delay), true) => {
                machine.record_stall();
                machine.group.set_worker_delay(*max_delay);
            }
            (FaultKind::SlowDisk(..), false) => machine.group.set_worker_delay(Duration::ZERO),
            (FaultKind::FullDisk(_), true) => machine.fail_disk(|disk| disk.set_full(true)),
            (FaultKind::FullDisk(_), false) => machine.disk.set_full(false),
            (FaultKind::BrokenDisk(_), true) => {
                machine.fail_disk(|disk| disk.fail_after_calls(0, ErrorKind::Other));
            }
            (FaultKind::FailingSyncs(_), true) => machine.fail_disk(|disk| disk.fail_sync(true)),
            (FaultKind::BrokenDisk(_) | FaultKind::FailingSyncs(_), false) => machine.restart(),
            (FaultKind::Join(_), true) => machine.power_on(),
            (FaultKind::Leave(_), true) => self.request_decommission(machine),
            (FaultKind::SetReplicationFactor(replicas), true) => {
                self.request_replication_factor(*replicas)
            }
            (
                FaultKind::Join(_) | FaultKind::Leave(_) | FaultKind::SetReplicationFactor(_),
                false,
            ) => {}
        }
    }

    /// Undoes the isolation of a node from its peers and clients.
    fn reconnect(&self, node: usize) {
        let clients = (0..self.options.clients).map(|client| {
            std::net::IpAddr::from([10, 0, 1, u8::try_from(client + 1).unwrap_or(u8::MAX)])
        });
        let others = (0..self.cluster.machines.len()).map(machine::ip).chain(clients);
        for other in others.filter(|other| *other != machine::ip(node)) {
            self.cluster.network.heal(machine::ip(node), other);
            self.cluster.network.heal(other, machine::ip(node));
        }
    }

    /// Ends all faults.
    fn heal(&self) {
        self.cluster.log.append("--- all faults end");
        self.cluster.network.heal_all();
        for machine in &self.cluster.machines {
            for other in &self.cluster.machines {
                self.cluster.network.set_link_latency(machine.ip(), other.ip(), Latency::default());
            }
            machine.group.resume();
            machine.group.set_worker_delay(Duration::ZERO);
            machine.group.heal_clock();
            machine.set_reordering(false);
            machine.disk.set_full(false);
            if machine.has_disk_failed() {
                machine.restart();
            }
            machine.start();
        }
    }

    fn block_on<T: Send + 'static>(
        &self,
        description: &str,
        future: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let result = self.cluster.runtime.block_on(POLLS_MAX, future);
        result
            .map_err(|stall| format!("{description}: {stall}"))?
            .map_err(|reason| format!("{description}: {reason}"))
    }
}

/// Returns the first node that a fault affects, or 0 for a cluster-wide one.
fn primary_node(kind: &FaultKind) -> usize {
    match kind {
        FaultKind::Kill(node)
        | FaultKind::PowerCut { node, .. }
        | FaultKind::Pause(node)
        | FaultKind::Isolate(node)
        | FaultKind::CutOneWay(node, _)
        | FaultKind::Cut(node, _)
        | FaultKind::SlowLink(node, ..)
        | FaultKind::Reorder(node)
        | FaultKind::Reset(node, _)
        | FaultKind::ClockSkew(node, _)
        | FaultKind::ClockDrift(node, _)
        | FaultKind::SlowDisk(node, _)
        | FaultKind::FullDisk(node)
        | FaultKind::BrokenDisk(node)
        | FaultKind::FailingSyncs(node)
        | FaultKind::Join(node)
        | FaultKind::Leave(node) => *node,
        FaultKind::SetReplicationFactor(_) => 0,
    }
}
