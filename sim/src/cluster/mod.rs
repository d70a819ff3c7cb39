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
use helenus_platform::disk::PowerLossOptions;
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
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// Interval between metadata comparisons and queue checks.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time that a power loss waits for its triggering sync.
const POWER_LOSS_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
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
    ConditionalInserts,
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
            replication_factor: faults::REPLICATION_FACTOR_MAX,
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
        let mut plan = faults::plan(seed, self.machine_count(), self.duration, self.fault_set);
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
        plan.sort_by_key(|fault| fault.start_time);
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
    fn machine_count(&self) -> usize {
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
    /// [`Workload::Schema`] or [`Workload::ConditionalInserts`].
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
    let mut minimized = plan.to_vec();
    let mut chunk = minimized.len().div_ceil(2);
    while chunk > 0 {
        let mut start = 0;
        while start < minimized.len() {
            let mut candidate = minimized.clone();
            candidate.drain(start..(start + chunk).min(minimized.len()));
            if fails(&candidate) {
                minimized = candidate;
            } else {
                start += chunk;
            }
        }
        chunk = if chunk == 1 { 0 } else { chunk.div_ceil(2) };
    }
    minimized
}

/// The start or end of a fault.
#[derive(Clone, Debug)]
enum Action {
    Begin(FaultKind),
    End(FaultKind),
}

/// A power loss waiting for its triggering sync.
struct PendingPowerLoss {
    node: usize,
    options: PowerLossOptions,
    deadline: Duration,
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
    last_metadata_check: Mutex<Duration>,
    /// A metadata snapshot for each observed `ownership_epoch`.
    ownerships: Mutex<BTreeMap<u64, Arc<ClusterState>>>,
    progress_during_faults: Cell<Progress>,
    hint_coverage: Cell<Option<HintCoverage>>,
}

impl Simulation {
    fn new(options: &Options) -> Self {
        let mut cluster = SimCluster::new(options.seed, options.machine_count())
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
            last_metadata_check: Mutex::default(),
            ownerships: Mutex::default(),
            progress_during_faults: Cell::default(),
            hint_coverage: Cell::default(),
        }
    }

    fn workload_context(&self) -> WorkloadContext {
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
        let context = self.workload_context();
        for number in 0..self.options.clients {
            context.active_clients.fetch_add(1, Ordering::SeqCst);
            let client = ClientTask::new(number, self.cluster.random.next_u64(), context.clone());
            self.cluster.runtime.spawn("client", Box::pin(client.run()));
        }
        self.await_progress("before faults")?;
        self.inject_faults(plan)?;
        self.progress_during_faults.set(self.take_progress());
        self.heal();
        self.await_recovery()?;
        self.await_progress("after healing")?;
        context.stop.store(true, Ordering::SeqCst);
        // Each client finishes its request and then verifies its private table.
        let deadline = self.now() + 2 * RECOVERY_TIMEOUT;
        while context.active_clients.load(Ordering::SeqCst) > 0 {
            if self.now() > deadline {
                return Err("clients did not finish: requests are stuck".to_owned());
            }
            self.run_for(CHECK_INTERVAL)?;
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
            let step_start = self.now();
            self.cluster.runtime.run_for(CHECK_INTERVAL.min(end.saturating_sub(step_start)));
            if self.now() == step_start {
                return Err(format!("simulation made no progress: {:?}", self.cluster.runtime));
            }
            for machine in &self.cluster.machines {
                if let Some(reason) = machine.failure() {
                    return Err(format!("node {}: {reason}", machine.number));
                }
                if machine.has_left() && !machine.should_leave() {
                    return Err(format!(
                        "node {} left the cluster without being decommissioned",
                        machine.number
                    ));
                }
            }
            let mut last_compared = locked(&self.last_metadata_check);
            if *last_compared + METADATA_CHECK_INTERVAL <= self.now() {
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
            actions.push((fault.start_time, Action::Begin(fault.kind.clone())));
            actions.push((fault.start_time + fault.duration, Action::End(fault.kind.clone())));
        }
        actions.sort_by_key(|(at, _)| *at);
        let mut actions: VecDeque<_> = actions.into();
        let mut pending_losses: Vec<PendingPowerLoss> = Vec::new();
        while self.now() < start + self.options.duration {
            let is_action_due = actions.front().is_some_and(|(at, _)| start + *at <= self.now());
            if is_action_due && let Some((_, action)) = actions.pop_front() {
                self.apply_action(&action, &mut pending_losses);
                continue;
            }
            let is_due = |power_loss: &PendingPowerLoss| {
                let disk = self.cluster.machines.get(power_loss.node).map(|machine| &machine.disk);
                self.now() >= power_loss.deadline || disk.is_some_and(|disk| disk.is_powered_off())
            };
            for power_loss in pending_losses.extract_if(.., |power_loss| is_due(power_loss)) {
                self.trigger_power_loss(&power_loss);
            }
            self.run_for(CHECK_INTERVAL)?;
        }
        // Trigger any power losses still pending at the end of the fault phase.
        pending_losses.iter().for_each(|power_loss| self.trigger_power_loss(power_loss));
        Ok(())
    }

    fn trigger_power_loss(&self, power_loss: &PendingPowerLoss) {
        let Some(machine) = self.cluster.machines.get(power_loss.node) else { return };
        self.cluster.log.append(&format!("--- node {} loses power", power_loss.node));
        machine.lose_power(power_loss.options);
    }

    fn apply_action(&self, action: &Action, pending_losses: &mut Vec<PendingPowerLoss>) {
        let (kind, is_start) = match action {
            Action::Begin(kind) => (kind, true),
            Action::End(kind) => (kind, false),
        };
        self.cluster
            .log
            .append(&format!("--- {} {kind:?}", if is_start { "begins:" } else { "ends:" }));
        let ip = |node: usize| machine::ip(node);
        let Some(machine) = self.cluster.machines.get(primary_node(kind)) else { return };
        match (kind, is_start) {
            (FaultKind::Kill(_), true) => machine.kill(),
            (FaultKind::PowerLoss { node, syncs, torn, reorder }, true) => {
                machine.disk.crash_at_sync(machine.disk.syncs() + syncs);
                let options = PowerLossOptions { torn: *torn, reorder: *reorder };
                pending_losses.push(PendingPowerLoss {
                    node: *node,
                    options,
                    deadline: self.now() + POWER_LOSS_SYNC_TIMEOUT,
                });
            }
            (FaultKind::Kill(node) | FaultKind::PowerLoss { node, .. }, false) => {
                // The power loss may still be waiting for its sync.
                for power_loss in
                    pending_losses.extract_if(.., |power_loss| power_loss.node == *node)
                {
                    self.trigger_power_loss(&power_loss);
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
            (FaultKind::OneWayPartition(from, to), true) => {
                self.cluster.network.block_link(ip(*from), ip(*to))
            }
            (FaultKind::OneWayPartition(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to))
            }
            (FaultKind::Partition(from, to), true) => {
                self.cluster.network.partition(&[ip(*from)], &[ip(*to)])
            }
            (FaultKind::Partition(from, to), false) => {
                self.cluster.network.heal(ip(*from), ip(*to));
                self.cluster.network.heal(ip(*to), ip(*from));
            }
            (FaultKind::SlowLink(from, to, max_delay), _) => {
                let slow_latency = Latency {
                    max: *max_delay,
                    spike_probability: 0.1,
                    spike_max: *max_delay,
                    ..Latency::default()
                };
                let latency = if is_start { slow_latency } else { Latency::default() };
                self.cluster.network.set_link_latency(ip(*from), ip(*to), latency);
            }
            (FaultKind::Reorder(_), is_start) => machine.set_reordering(is_start),
            (FaultKind::ResetConnections(first, second), _) => {
                self.cluster.network.reset(ip(*first), ip(*second))
            }
            (FaultKind::ClockSkew(_, micros), true) => machine.group.step_wall_clock(*micros),
            (FaultKind::ClockSkew(_, micros), false) => machine.group.step_wall_clock(-micros),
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
                machine.fail_disk(|disk| disk.fail_after_io_ops(0, ErrorKind::Other));
            }
            (FaultKind::FailingSyncs(_), true) => machine.fail_disk(|disk| disk.fail_sync(true)),
            (FaultKind::BrokenDisk(_) | FaultKind::FailingSyncs(_), false) => machine.restart(),
            (FaultKind::Join(_), true) => machine.power_on(),
            (FaultKind::Decommission(_), true) => self.request_decommission(machine),
            (FaultKind::SetReplicationFactor(replicas), true) => {
                self.request_replication_factor(*replicas)
            }
            (
                FaultKind::Join(_)
                | FaultKind::Decommission(_)
                | FaultKind::SetReplicationFactor(_),
                false,
            ) => {}
        }
    }

    /// Undoes the isolation of a node from its peers and clients.
    fn reconnect(&self, node: usize) {
        let clients = (0..self.options.clients).map(|client| {
            std::net::IpAddr::from([10, 0, 1, u8::try_from(client + 1).unwrap_or(u8::MAX)])
        });
        let peers = (0..self.cluster.machines.len()).map(machine::ip).chain(clients);
        for peer in peers.filter(|peer| *peer != machine::ip(node)) {
            self.cluster.network.heal(machine::ip(node), peer);
            self.cluster.network.heal(peer, machine::ip(node));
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
            machine.group.reset_clock();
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
        | FaultKind::PowerLoss { node, .. }
        | FaultKind::Pause(node)
        | FaultKind::Isolate(node)
        | FaultKind::OneWayPartition(node, _)
        | FaultKind::Partition(node, _)
        | FaultKind::SlowLink(node, ..)
        | FaultKind::Reorder(node)
        | FaultKind::ResetConnections(node, _)
        | FaultKind::ClockSkew(node, _)
        | FaultKind::ClockDrift(node, _)
        | FaultKind::SlowDisk(node, _)
        | FaultKind::FullDisk(node)
        | FaultKind::BrokenDisk(node)
        | FaultKind::FailingSyncs(node)
        | FaultKind::Join(node)
        | FaultKind::Decommission(node) => *node,
        FaultKind::SetReplicationFactor(_) => 0,
    }
}
