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
mod consistency;
mod dead_node;
mod faults;
mod hints;
mod incidents;
pub mod indexed_table;
mod linearizability;
mod members;
mod mixed;
mod monitoring;
mod names;
mod operator;
mod oracle;
mod private_table;
mod progress;
mod purge;
mod queues;
mod repairs;
mod replicas;
mod replication;
mod scale_down;
mod schedule;
mod serializability;
mod service_levels;
pub mod transaction;
mod upgrade;
mod view_model;
mod workload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_node::config::{Config, DurabilityMode};
use helenus_platform::meter::injection::overrun_every;
use helenus_platform::net::Latency;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::Runtime;
use parking_lot::Mutex;

pub use crate::harness::InjectedBug;
pub use faults::{Fault, FaultKind, FaultSet};
pub use hints::HintCoverage;
pub use incidents::{
    Absence, Disruption, Effect, FormerOwner, Incident, IncidentKind, Role, Trigger,
};
pub use linearizability::History;
pub use mixed::{Mix, RareFaults, TableFeatures, TombstoneMode, TransactionalMode};
pub use progress::Progress;

use crate::harness::{
    Machine, POLLS_MAX, SimCluster, draw_block_layout, machine::DECOMMISSIONED_ERROR,
};
use crate::workload::locked;
use check::MetadataHistory;
use consistency::ConsistencyModel;
use operator::Inventory;
use oracle::Oracle;
use replication::ReplicationQueue;
use schedule::FaultSchedule;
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
/// Interval between compaction requests, with the workloads that need them.
const COMPACTION_INTERVAL: Duration = Duration::from_millis(700);
/// The `gc_grace_seconds` of [`Workload::Deletions`].
pub const GC_GRACE: Duration = Duration::from_secs(10);
/// Time allowed for every node to serve again after all faults end.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Simulation parameters.
#[derive(Clone, Debug)]
pub struct Options {
    /// Seed for all random choices.
    pub seed: u64,
    /// Initial number of nodes: 1 to 5.
    pub nodes: usize,
    /// Initial replication factor of the keyspace `sim`, capped at `nodes`.
    pub replication_factor: usize,
    /// Replication factor of the keyspace `second`, capped at `nodes`. It never changes.
    pub second_replication_factor: usize,
    /// Inbound streaming throttle of each node.
    pub stream_bytes_per_second: u64,
    /// Commit log mode of each node. Only the workloads that use Paxos tolerate `Periodic`.
    pub durability: DurabilityMode,
    /// Maximum one-way latency of a healthy link between nodes.
    pub latency_max: Duration,
    /// Number of concurrent clients of each workload.
    pub clients: u64,
    /// Duration of the fault phase.
    pub duration: Duration,
    /// Kinds of faults to inject.
    pub fault_set: FaultSet,
    /// The workloads, which run at the same time.
    pub workloads: Workloads,
    /// The further features and faults of [`Options::mixed`].
    pub mix: Option<Mix>,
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
    /// Number of [incidents](Incident). They require at least three replicas, and extend the fault
    /// phase until the cluster has recovered from the last one.
    pub incidents: u32,
    /// Whether the first incident is a weight change, and repairs run every few seconds.
    pub token_moves: bool,
    /// Whether the first incident destroys a node's disk.
    pub starts_with_loss: bool,
    /// Whether the nodes have names, and every incident is a replacement by name.
    pub named_nodes: bool,
    /// Whether the nodes schedule repairs, which can hide gaps left by hints or streaming.
    pub repair_scheduler: bool,
    /// Whether the cluster starts at the previous feature level, and is upgraded, partly rolled back
    /// and finalized during the run.
    pub upgrades: bool,
    /// A bug injected into every node.
    pub injected_bug: Option<InjectedBug>,
}

/// What a group of clients does. Apart from the shared rows, each workload has its own tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Writes, reads, batches, counters, scans and occasional schema changes.
    Rows,
    /// Schema changes only.
    Schema,
    /// Lightweight transactions only, which must be linearizable.
    Transactions,
    /// QUORUM reads and writes of keys that are written once, with a fixed coordinator per client.
    UniqueKeys,
    /// Like `Rows` at a lower rate, with rows that are deleted and never touched again. Tombstones
    /// can be purged after [`GC_GRACE`], and compactions are frequent.
    Deletions,
    /// Writes, index changes, and indexed and `ALLOW FILTERING` queries on one table per client.
    Indexes,
    /// Unique writes to a table with change data capture, whose log one client consumes.
    Changes,
    /// Every kind of write to one table, and QUORUM reads of it and of its materialized views.
    Views,
    /// List-append and bank transactions across partitions, which must be strictly serializable.
    MultiPartition,
    /// Rows that are inserted once and deleted at most once, in tables with any [`TableFeatures`].
    Records,
}

impl Workload {
    const ALL: [Workload; 10] = [
        Workload::Rows,
        Workload::Schema,
        Workload::Transactions,
        Workload::UniqueKeys,
        Workload::Deletions,
        Workload::Indexes,
        Workload::Changes,
        Workload::Views,
        Workload::MultiPartition,
        Workload::Records,
    ];
}

/// A set of workloads. At most one of them may write the shared rows.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Workloads(u16);

impl Workloads {
    /// Returns whether `workload` is in the set.
    #[must_use]
    pub fn contains(self, workload: Workload) -> bool {
        self.0 & Workloads::from(workload).0 != 0
    }

    fn contains_any(self, workloads: &[Workload]) -> bool {
        workloads.iter().any(|workload| self.contains(*workload))
    }

    fn insert(&mut self, workload: Workload) {
        self.0 |= Workloads::from(workload).0;
    }

    fn iter(self) -> impl Iterator<Item = Workload> {
        Workload::ALL.into_iter().filter(move |workload| self.contains(*workload))
    }

    fn write_shared_rows(self) -> bool {
        self.contains_any(&[Workload::Rows, Workload::UniqueKeys, Workload::Deletions])
    }

    fn use_only_paxos(self) -> bool {
        self.iter()
            .all(|workload| matches!(workload, Workload::Transactions | Workload::MultiPartition))
    }
}

impl From<Workload> for Workloads {
    fn from(workload: Workload) -> Self {
        Workloads(1 << workload as u16)
    }
}

impl std::fmt::Debug for Workloads {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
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
            second_replication_factor: [3, 2, 1][(seed / 6 % 3) as usize],
            stream_bytes_per_second: Config::default().cluster.stream.throughput,
            durability: DurabilityMode::Group,
            latency_max: Latency::default().max,
            clients: 4,
            duration: Duration::from_secs(12),
            fault_set,
            workloads: Workload::Rows.into(),
            mix: None,
            topology_changes: false,
            replication_changes: false,
            network_topology_strategy,
            disk_faults: false,
            multi_dc: false,
            incidents: 0,
            token_moves: false,
            starts_with_loss: false,
            named_nodes: false,
            repair_scheduler: random.next_bool(0.5),
            upgrades: false,
            injected_bug: None,
        }
    }

    /// Returns a run in which nodes are lost, replaced and repaired while tombstones are purged.
    #[must_use]
    pub fn self_healing(seed: u64) -> Self {
        let random = SeededRandom::new(seed ^ 0x4ea1);
        Self {
            nodes: [3, 3, 4, 4, 5][random.below(5) as usize],
            stream_bytes_per_second: [20 << 10, 100 << 10, 64 << 20][random.below(3) as usize],
            duration: Duration::from_secs(48),
            fault_set: FaultSet::ShortDelays,
            workloads: Workload::Deletions.into(),
            disk_faults: random.next_bool(0.3),
            incidents: 4,
            repair_scheduler: seed % 3 != 2,
            ..Self::new(seed)
        }
    }

    /// Returns a run of replacements by name, with deletions or, for every third seed, lightweight
    /// transactions.
    #[must_use]
    pub fn names(seed: u64) -> Self {
        let random = SeededRandom::new(seed ^ 0x4a_3e5);
        let workload = if seed % 3 == 1 { Workload::Transactions } else { Workload::Deletions };
        Self {
            nodes: [3, 3, 3, 4][random.below(4) as usize],
            // Slow links make the former owner's return overlap with the steps of the replacement.
            latency_max: Duration::from_millis([1, 5, 20][random.below(3) as usize]),
            clients: 3,
            duration: Duration::from_secs(20),
            workloads: workload.into(),
            disk_faults: false,
            // The second one reuses the address that the first has freed.
            incidents: 2,
            named_nodes: true,
            ..Self::self_healing(seed)
        }
    }

    /// Returns a run of lightweight transactions. Six consecutive seeds cover all topologies.
    #[must_use]
    pub fn paxos(seed: u64) -> Self {
        let random = SeededRandom::new(seed ^ 0x9a_c505);
        let options = Self {
            nodes: [3, 3, 4, 5][random.below(4) as usize],
            durability: [DurabilityMode::Group, DurabilityMode::Periodic][random.below(2) as usize],
            // Slow links make rounds overlap with each other and with faults.
            latency_max: Duration::from_millis([1, 5, 20][random.below(3) as usize]),
            clients: 6,
            duration: Duration::from_secs(24),
            fault_set: [FaultSet::ShortDelays, FaultSet::All][random.below(2) as usize],
            workloads: Workload::Transactions.into(),
            topology_changes: true,
            ..Self::new(seed)
        };
        match seed % 6 {
            0 => Self { replication_changes: true, ..options },
            1 => Self {
                replication_factor: 1,
                replication_changes: random.next_bool(0.5),
                ..options
            },
            2 => Self {
                nodes: 4,
                replication_factor: 4,
                multi_dc: true,
                network_topology_strategy: true,
                ..options
            },
            _ => Self {
                fault_set: FaultSet::ShortDelays,
                topology_changes: false,
                incidents: 3,
                ..options
            },
        }
    }

    /// Returns a run of transactions across partitions, with the topologies of [`Options::paxos`].
    #[must_use]
    pub fn multi_partition(seed: u64) -> Self {
        let options = Self::paxos(seed);
        // With fewer replicas, an incident would lose data.
        let second_replication_factor = if options.incidents > 0 || options.multi_dc {
            options.replication_factor
        } else {
            options.replication_factor.min(options.second_replication_factor)
        };
        Self {
            second_replication_factor,
            // Most of them wait for a timeout while a node is silent.
            clients: 8,
            duration: Duration::from_secs(6),
            workloads: Workload::MultiPartition.into(),
            incidents: options.incidents.min(1),
            ..options
        }
    }

    /// Returns a run of token moves and incremental repairs, with deletions for even seeds and
    /// lightweight transactions for odd ones.
    #[must_use]
    pub fn token_moves(seed: u64) -> Self {
        let mut options = Self::self_healing(seed);
        if !seed.is_multiple_of(2) {
            options.workloads = Workload::Transactions.into();
            options.latency_max = Self::paxos(seed).latency_max;
            options.disk_faults = false;
        }
        Self {
            // Weights move no data while every node is a replica of everything.
            nodes: options.nodes.max(4),
            duration: Duration::from_secs(24),
            incidents: 2,
            token_moves: true,
            repair_scheduler: true,
            ..options
        }
    }

    /// Returns a run of filtered queries. Four consecutive seeds cover all topologies.
    #[must_use]
    pub fn indexes(seed: u64) -> Self {
        let options = Self {
            nodes: [3, 3, 4, 5][SeededRandom::new(seed ^ 0x1d8).below(4) as usize],
            clients: 3,
            fault_set: FaultSet::ShortDelays,
            workloads: Workload::Indexes.into(),
            topology_changes: true,
            ..Self::new(seed)
        };
        match seed % 4 {
            0 => options,
            1 => Self { replication_factor: 1, ..options },
            2 => Self { replication_changes: true, ..options },
            _ => Self { topology_changes: false, incidents: 2, ..options },
        }
    }

    /// Returns a run of change data capture, with the topologies of [`Options::indexes`].
    #[must_use]
    pub fn changes(seed: u64) -> Self {
        let fault_set = [FaultSet::ShortDelays, FaultSet::All][(seed / 4 % 2) as usize];
        let options =
            Self { clients: 4, workloads: Workload::Changes.into(), ..Self::indexes(seed) };
        if options.incidents > 0 { options } else { Self { fault_set, ..options } }
    }

    /// Returns a run of materialized views. Four consecutive seeds cover all topologies.
    #[must_use]
    pub fn views(seed: u64) -> Self {
        let random = SeededRandom::new(seed ^ 0x71e3);
        let options = Self {
            // With more nodes than replicas, a pointer and its base row have different ones.
            nodes: [3, 4, 4, 5][random.below(4) as usize],
            // Slow links make writes overlap with fences, sweeps and faults.
            latency_max: Duration::from_millis([1, 5, 20][random.below(3) as usize]),
            clients: 5,
            duration: Duration::from_secs(8),
            fault_set: [FaultSet::ShortDelays, FaultSet::All][random.below(2) as usize],
            workloads: Workload::Views.into(),
            topology_changes: true,
            ..Self::new(seed)
        };
        match seed % 4 {
            0 => options,
            2 => Self { replication_changes: true, ..options },
            remainder => Self {
                fault_set: FaultSet::ShortDelays,
                topology_changes: false,
                incidents: 1,
                starts_with_loss: remainder == 1,
                ..options
            },
        }
    }

    /// Generates the fault plan for the seed.
    #[must_use]
    pub fn plan(&self) -> Vec<Fault> {
        let seed = self.seed ^ 0xfa_0175;
        let mut plan = faults::plan(seed, self.machine_count(), self.duration, self.fault_set);
        if self.disk_faults {
            plan.extend(faults::disk_faults(self.seed ^ 0xd1_5c5, self.nodes, self.duration));
        }
        if self.has_interruptions() {
            plan.extend(faults::interruptions(self.seed ^ 0x1e44, self.nodes, self.duration));
        }
        if let Some(mix) = &self.mix {
            mix.adjust_plan(self, &mut plan);
        }
        if self.rare_faults().scale_down {
            plan.extend(scale_down::plan(self));
        } else if self.topology_changes && !self.rare_faults().empty_seeds {
            plan.extend(faults::topology_changes(self.seed ^ 0x30_7e5, self.nodes, self.duration));
        }
        if self.replication_changes {
            plan.extend(faults::replication_changes(
                self.seed ^ 0x4e_b11c,
                self.nodes,
                self.duration,
            ));
        }
        if self.upgrades {
            plan.extend(upgrade::plan(self.seed ^ 0x1e7e1, self.machine_count(), self.duration));
        }
        plan.extend(incidents::plan(self.seed ^ 0x1c1d, self));
        plan.sort_by_key(|fault| fault.start_time);
        plan
    }

    fn has_interruptions(&self) -> bool {
        match &self.mix {
            Some(mix) => mix.faults.interruptions,
            None => !self.workloads.write_shared_rows() && !self.runs(Workload::Schema),
        }
    }

    fn runs(&self, workload: Workload) -> bool {
        self.workloads.contains(workload)
    }

    fn are_keyspaces_replicated_alike(&self) -> bool {
        let factors = [self.replication_factor, self.second_replication_factor];
        factors[0].min(self.nodes) == factors[1].min(self.nodes) && !self.replication_changes
    }

    fn rare_faults(&self) -> RareFaults {
        self.mix.map(|mix| mix.faults).unwrap_or_default()
    }

    /// Returns the `gc_grace_seconds` of the workloads' tables, unless it is the default.
    /// [`Workload::Records`] has its own.
    fn gc_grace(&self) -> Option<Duration> {
        match &self.mix {
            Some(mix) => mix.gc_grace,
            None => self.runs(Workload::Deletions).then_some(GC_GRACE),
        }
    }

    /// Configures small buffers, so that a short run flushes, compacts and reads from disk.
    fn configure_node(&self, number: usize, config: &mut Config) {
        let data_center = if self.multi_dc && number > 0 { REMOTE_DC } else { LOCAL_DC };
        config.cluster.seeds.truncate(self.nodes);
        config.data_center = data_center.to_owned();
        config.rack = format!("rack{}", number % 3);
        let is_named = self.named_nodes || self.rare_faults().scale_down;
        config.node_name = is_named.then(|| format!("{}{number}", scale_down::NAME_PREFIX));
        config.commit_log.sync = self.durability;
        config.commit_log.segment_size = 1 << 17;
        config.memtable.flush_size.bytes = 8 << 10;
        config.memtable.heap_space.bytes = 1 << 20;
        config.cache.file_cache_size.bytes = 4 << 10;
        // From cutting most compactions and streaming every file whole, to doing neither.
        let cut_sizes = [128, 512, 4 << 10, 4 << 20];
        config.compaction.min_cut_size = cut_sizes[((self.seed / 4) as usize + number) % 4];
        config.disk.fetch_threads = 2;
        config.cluster.stream.throughput = self.stream_bytes_per_second;
        config.cluster.send_queue.bytes = SEND_QUEUE_BYTES;
        config.cluster.connections_per_peer = 1 + number % 3;
        config.cluster.range_movement.step_size = [1, 1, 32 << 10][number % 3];
        // Shorter than most faults, so that they suspend a pending replica.
        config.cluster.range_movement.pending_replica_timeout =
            Duration::from_millis(500 * (self.seed % 4));
        config.repair.enabled = self.repair_scheduler;
        if self.token_moves {
            config.repair.interval = Duration::from_secs(5);
            // A node that is alone in its rack would replicate everything at any weight.
            config.rack = format!("rack{}", number % 2);
        }
        if self.seed % 3 == 1 {
            // Members that join or were down then catch up through a snapshot.
            config.cluster.metadata.log_size = 1 << 10;
        }
        if self.mix.is_some() || self.runs(Workload::Indexes) {
            config.block_layout = draw_block_layout(self.seed, number);
        }
        if self.upgrades {
            // The newest level records the authenticator.
            service_levels::enable_logins(config);
        }
        match &self.mix {
            Some(mix) => mix.configure_node(self, number, config),
            None => self.configure_single_workload(config),
        }
    }

    fn configure_single_workload(&self, config: &mut Config) {
        if self.workloads.use_only_paxos() && !self.seed.is_multiple_of(5) {
            // Paxos must be safe with any clocks, so most runs let large steps reach the ballots.
            config.clock.max_offset = Duration::ZERO;
        }
        if self.runs(Workload::Views) {
            // Every build and sweep reads each range at ALL.
            config.cluster.tokens.num_tokens = 3;
            config.cluster.replace_delay = Duration::from_secs(2);
            config.views.sweep_delay = Duration::from_secs(1);
        }
        if self.runs(Workload::MultiPartition) || self.named_nodes {
            // Few ranges keep repairs and range movements cheap.
            config.cluster.tokens.num_tokens = 3;
            config.cluster.replace_delay = Duration::from_secs(2);
        }
        if self.runs(Workload::Deletions) {
            config.cluster.hints.window = GC_GRACE - Duration::from_secs(2);
            config.cluster.replace_delay = Duration::from_secs(2);
        }
        if self.workloads.contains_any(&[Workload::Indexes, Workload::Changes, Workload::Views])
            && !self.repair_scheduler
        {
            // A replica that was down stays stale until it is read.
            config.cluster.hints.window = Duration::ZERO;
        }
    }

    fn latency(&self) -> Latency {
        Latency { max: self.latency_max, ..Latency::default() }
    }

    /// Returns the number of machines, including those that join later.
    fn machine_count(&self) -> usize {
        let has_joins = self.topology_changes || self.incidents > 0;
        self.nodes + if has_joins { faults::JOINING_NODES_MAX } else { 0 }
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
    /// `None` if hint convergence was not checked: the run failed earlier, or has neither
    /// [`Workload::Rows`] nor [`Workload::UniqueKeys`].
    pub hint_coverage: Option<HintCoverage>,
    /// How often notable events occurred, such as `nodes destroyed` or `replace completed`.
    pub events: BTreeMap<String, u64>,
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
        let summary = match self.hint_coverage {
            Some(hints) => format!("{progress:?} during faults, {hints:?}"),
            None => format!("{progress:?} during faults, hint convergence NOT CHECKED"),
        };
        format!("{summary}, {:?}", self.events)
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
    let mut simulation = Simulation::new(options);
    // Filters then restart on the workers for expensive requests, as after a wrong estimate.
    let has_overruns = options.mix.is_some() && options.seed % 3 == 2;
    overrun_every(if has_overruns { 1 + options.seed % 7 } else { 0 });
    let result = catch_unwind(AssertUnwindSafe(|| simulation.simulate(plan)));
    overrun_every(0);
    let outcome = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("unknown payload")))
    });
    simulation.check_transactions();
    simulation.check_serializability();
    simulation.count_view_events();
    simulation.count_record_events();
    let mut oracle = locked(&simulation.oracle);
    if let Err(message) = outcome {
        oracle.record_violation(message);
    }
    Report {
        trace_hash: simulation.cluster.runtime.trace_hash(),
        checks: oracle.checks(),
        progress_during_faults: simulation.progress_during_faults.get(),
        hint_coverage: simulation.hint_coverage.get(),
        events: simulation.events.take(),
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

/// One run: a cluster, its workload's oracle and the state of the invariant checks.
struct Simulation {
    options: Options,
    cluster: SimCluster,
    oracle: Arc<Mutex<Oracle>>,
    /// Pending replication changes.
    replication_queue: Arc<Mutex<ReplicationQueue>>,
    schedule: RefCell<FaultSchedule>,
    inventory: Inventory,
    scale_down: RefCell<Option<scale_down::PendingScaleDown>>,
    upgrade: upgrade::UpgradeState,
    metadata: RefCell<MetadataHistory>,
    next_periodic_check: Cell<Duration>,
    next_compaction: Cell<Duration>,
    sweeps: RefCell<workload::views::SweepSchedule>,
    /// The ownership epoch and the number of serving nodes at the last check of all replicas.
    checked_replicas: Cell<(u64, usize)>,
    repair_check: RefCell<repairs::RepairCheck>,
    events: RefCell<BTreeMap<String, u64>>,
    /// A metadata snapshot for each observed `ownership_epoch`.
    ownerships: Mutex<BTreeMap<u64, Arc<ClusterState>>>,
    progress_during_faults: Cell<Progress>,
    hint_coverage: Cell<Option<HintCoverage>>,
    /// Whether all clocks have jumped ahead, which suspends purging for a day.
    have_clocks_jumped: Cell<bool>,
    are_clocks_ahead: Cell<bool>,
    /// Whether an empty node has started while all clocks were ahead.
    has_joined_during_jump: Cell<bool>,
}

impl Simulation {
    fn new(options: &Options) -> Self {
        let mut cluster = SimCluster::new(options.seed, options.machine_count())
            .configure(|number, config| options.configure_node(number, config));
        for machine in &mut cluster.machines {
            machine.disk.set_cache_miss_probability(0.2);
            machine.injected_bug = options.injected_bug;
            machine.set_busy(options.mix.is_some_and(|mix| mix.busy));
            if options.upgrades {
                machine.binary_level.set(upgrade::OLD_LEVEL);
            }
            if machine.number >= options.nodes {
                machine.set_absent();
            }
        }
        let is_remote = options.mix.is_some_and(|mix| mix.remote_backups);
        helenus_backup::REMOTE_DIRECTORY.set(is_remote.then_some(workload::records::BACKUP_URL));
        if options.mix.is_some() || options.upgrades {
            mixed::mount_shared_disk(&mut cluster);
        }
        // A sole replica that acknowledged a write may lose the range.
        let ignore_weak_acks =
            options.replication_changes || (options.multi_dc && options.topology_changes);
        let mut oracle = Oracle::new(ignore_weak_acks);
        oracle.set_ownership_may_change(
            options.topology_changes || options.replication_changes || options.incidents > 0,
        );
        Simulation {
            cluster,
            options: options.clone(),
            oracle: Arc::new(Mutex::new(oracle)),
            replication_queue: Arc::default(),
            schedule: RefCell::default(),
            inventory: Inventory::new(options.nodes),
            scale_down: RefCell::default(),
            upgrade: upgrade::UpgradeState::default(),
            metadata: RefCell::default(),
            next_periodic_check: Cell::default(),
            next_compaction: Cell::default(),
            sweeps: RefCell::default(),
            checked_replicas: Cell::default(),
            repair_check: RefCell::default(),
            events: RefCell::default(),
            ownerships: Mutex::default(),
            progress_during_faults: Cell::default(),
            hint_coverage: Cell::default(),
            have_clocks_jumped: Cell::default(),
            are_clocks_ahead: Cell::default(),
            has_joined_during_jump: Cell::default(),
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
            options: self.options.clone(),
            stop: Arc::default(),
            active_clients: Arc::default(),
        }
    }

    /// Runs the whole simulation.
    fn simulate(&mut self, plan: &[Fault]) -> Result<(), String> {
        self.reset_latencies();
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
        self.start_service_levels(&context)?;
        self.start_monitoring(&context);
        for (workload, number) in self.clients() {
            context.active_clients.fetch_add(1, Ordering::SeqCst);
            let seed = self.cluster.random.next_u64();
            let client = ClientTask::new(workload, number, seed, context.clone());
            self.cluster.runtime.spawn("client", Box::pin(client.run()));
        }
        self.await_views()?;
        self.await_progress("before faults")?;
        self.begin_outage();
        self.inject_faults(plan)?;
        self.progress_during_faults.set(self.take_progress());
        self.count_purged_partitions()?;
        self.count_transfers();
        self.end_load();
        self.heal();
        self.end_outage()?;
        self.complete_upgrade()?;
        self.await_recovery()?;
        self.await_progress("after healing")?;
        if self.options.rare_faults().full_cluster {
            self.fill_all_disks()?;
            self.await_progress("after the disks were full")?;
        }
        context.stop.store(true, Ordering::SeqCst);
        // Each client finishes its request and then makes its final reads.
        let deadline = self.now() + 2 * RECOVERY_TIMEOUT;
        while context.active_clients.load(Ordering::SeqCst) > 0 {
            if self.now() > deadline {
                return Err("clients did not finish: requests are stuck".to_owned());
            }
            self.run_for(CHECK_INTERVAL)?;
        }
        self.check_invariants()?;
        self.check_virtual_tables()?;
        self.check_service_levels()?;
        self.count_column_blocks();
        Ok(())
    }

    fn now(&self) -> Duration {
        self.cluster.now()
    }

    /// Returns the workload and the number of each client.
    fn clients(&self) -> impl Iterator<Item = (Workload, u64)> {
        let numbers = 0..self.options.clients;
        let workloads = self.options.workloads.iter();
        workloads.flat_map(move |workload| numbers.clone().map(move |number| (workload, number)))
    }

    /// Returns a client for the checks, once the workload's own have stopped.
    fn new_client(&self, workload: Workload) -> ClientTask {
        ClientTask::new(workload, 0, self.cluster.random.next_u64(), self.workload_context())
    }

    /// Advances time while applying faults and checking the invariants that hold at all times.
    fn run_for(&self, duration: Duration) -> Result<(), String> {
        let compacted = [Workload::Deletions, Workload::Indexes, Workload::Views];
        let needs_compactions =
            self.options.mix.is_some() || self.options.workloads.contains_any(&compacted);
        let end = self.now() + duration;
        while self.now() < end {
            let step_start = self.now();
            self.cluster.runtime.run_for(CHECK_INTERVAL.min(end.saturating_sub(step_start)));
            if self.now() == step_start {
                return Err(format!("simulation made no progress: {:?}", self.cluster.runtime));
            }
            self.apply_due_faults();
            self.advance_scale_down();
            self.upgrade_refused_nodes()?;
            self.check_failures()?;
            if self.next_periodic_check.get() <= self.now() {
                self.next_periodic_check.set(self.now() + METADATA_CHECK_INTERVAL);
                if self.options.mix.is_some() && !locked(&self.oracle).violations().is_empty() {
                    return Err("the run ended early because of the violations above".to_owned());
                }
                self.check_single_cluster()?;
                self.compare_metadata();
                self.check_feature_levels()?;
                self.check_queues()?;
                self.check_replicas_after_change()?;
                self.check_recorded_repairs()?;
                self.request_sweep();
            }
            if needs_compactions && self.next_compaction.get() <= self.now() {
                self.next_compaction.set(self.now() + COMPACTION_INTERVAL);
                self.request_compaction();
            }
        }
        Ok(())
    }

    /// Checks that no node has stopped, except those that are meant to leave.
    fn check_failures(&self) -> Result<(), String> {
        for machine in &self.cluster.machines {
            let number = machine.number;
            let is_evicted = self.inventory.evicted.contains(&number);
            let failure = machine.failure();
            if let Some(succession) = self.inventory.succession
                && succession.allows_stop(number, failure.as_deref())
            {
                continue;
            }
            match failure {
                Some(reason) if is_evicted && reason.contains(DECOMMISSIONED_ERROR) => {}
                Some(reason) => return Err(format!("node {number}: {reason}")),
                None if machine.has_left() && !machine.should_leave() && !is_evicted => {
                    return Err(format!("node {number} left without being decommissioned"));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Runs the fault phase.
    fn inject_faults(&mut self, plan: &[Fault]) -> Result<(), String> {
        let start = self.now();
        let is_timed = |fault: &&Fault| !matches!(fault.kind, FaultKind::Incident(_));
        for fault in plan.iter().filter(is_timed) {
            if self.options.workloads.contains_any(&[Workload::MultiPartition, Workload::Records]) {
                self.schedule_fault(&self.align_with_burst(fault));
            } else {
                self.schedule_fault(fault);
            }
        }
        for fault in plan {
            if let FaultKind::Incident(incident) = &fault.kind {
                self.run_for((start + fault.start_time).saturating_sub(self.now()))?;
                self.run_incident(incident, fault.duration)?;
            }
        }
        self.run_for((start + self.options.duration).saturating_sub(self.now()))
    }

    /// Counts the bytes transferred and the suspensions. Unlike metrics, the log outlives a crash.
    fn count_transfers(&self) {
        for line in self.cluster.log.lines() {
            if line.contains("suspending a pending replica") {
                self.count("receivers suspended", 1);
            }
            if line.contains("repair session complete") && !line.contains("mode=\"full\"") {
                self.count("incremental repairs", 1);
            }
            for (event, message, field) in [
                ("bytes streamed", "streaming complete", " bytes="),
                ("bytes repaired", "repair session complete", " bytes_transferred="),
            ] {
                let value = line.split_once(field).filter(|(start, _)| start.contains(message));
                if let Some(bytes) = value.and_then(|(_, end)| end.split(' ').next()?.parse().ok())
                {
                    self.count(event, bytes);
                }
            }
        }
    }

    /// Adds to an entry of [`Report::events`].
    fn count(&self, event: &str, count: u64) {
        *self.events.borrow_mut().entry(event.to_owned()).or_default() += count;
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
