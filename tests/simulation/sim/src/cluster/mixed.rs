//! The mixed scenario, in which each seed draws its workloads, features and faults independently.
//!
//! Most bugs lie where two features meet, or a feature and a fault. A run with everything at once
//! would rarely get far enough to reach them, so each seed omits most of it (swarm testing, Groce et
//! al., 2012).

use std::mem::discriminant;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_node::config::{Config, DurabilityMode};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::io_budget::Work;
use helenus_platform::random::{Random, SeededRandom};

use super::faults::{REPLICATION_FACTOR_MAX, random_millis};
use super::workload::Inspector;
use super::{Fault, FaultKind, FaultSet, Options, Simulation, Workload, Workloads};
use crate::harness::{SimCluster, machine};

/// The repository of the scheduled backups and the archive.
pub(super) const ARCHIVE_URL: &str = "/shared/archive";
const KEY_FILE: &str = "/shared/key";
/// Creates the table that [`RareFaults::full_cluster`] drops.
pub(super) const CREATE_SCRATCH_TABLE: &str =
    "CREATE TABLE second.to_drop (k bigint PRIMARY KEY) WITH transactional_mode = 'full'";
/// The fault phase of most runs.
const SHORT_RUN: Duration = Duration::from_secs(10);
/// A fault phase in which a tombstone can be written, repaired and purged during one fault.
const LONG_RUN: Duration = Duration::from_secs(50);
const TWO_DAYS_MICROS: i64 = 2 * 86_400_000_000;

/// The features and faults that only [`Options::mixed`] draws.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// The `gc_grace_seconds` of the tables of all workloads but [`Workload::Records`], or `None` for
    /// the default.
    pub gc_grace: Option<Duration>,
    /// The tables of [`Workload::Records`], in the keyspaces `sim` and `second`.
    pub record_tables: [TableFeatures; 2],
    /// Whether the nodes encrypt their files.
    pub encryption: bool,
    /// Whether the nodes take backups and archive their commit logs.
    pub archive: bool,
    /// Whether restores download the operator's backups, as from an object store.
    pub remote_backups: bool,
    /// Whether coordinators store hints.
    pub hints: bool,
    /// Whether `DROP` and `TRUNCATE` take a snapshot.
    pub auto_snapshot: bool,
    /// Whether a client load makes background work pause, until the faults end.
    pub busy: bool,
    /// Whether the commit logs and disk reserves grow with use, as in an embedded database.
    pub starts_small: bool,
    /// Whether the first node initializes the cluster in single-copy mode.
    pub single_copy: bool,
    /// Whether clients log in, and an operator keeps changing their service levels.
    pub service_levels: bool,
    /// Whether a monitoring system reads the virtual tables.
    pub monitoring: bool,
    /// The faults beyond [`Options::fault_set`].
    pub faults: RareFaults,
}

/// The features of one table.
#[derive(Clone, Copy, Debug)]
pub struct TableFeatures {
    /// `gc_grace_seconds`, or `None` for the default.
    pub gc_grace: Option<Duration>,
    /// `transactional_mode`.
    pub transactional_mode: TransactionalMode,
    /// Whether the table has a materialized view.
    pub view: bool,
    /// Whether it has an index.
    pub index: bool,
    /// Whether its changes are captured.
    pub cdc: bool,
    /// Whether it is compacted in time windows.
    pub time_windows: bool,
    /// Whether clients' reads repair stale replicas.
    pub read_repair: bool,
    /// Whether it has a `per_partition_rate_limit`.
    pub rate_limit: bool,
    /// `tombstone_gc`.
    pub tombstone_mode: TombstoneMode,
}

/// How a table uses the option `tombstone_gc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TombstoneMode {
    /// The default.
    Repair,
    /// Rows expire instead of being deleted, because this mode lets deleted rows return.
    Immediate,
    /// Nothing is purged until the final checks.
    Disabled,
    /// The clients switch between `repair` and `disabled`.
    Alternating,
}

/// A value of the table option `transactional_mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionalMode {
    /// Only conditional updates use Paxos.
    Off,
    /// All writes use Paxos.
    MixedReads,
    /// All writes and all reads of partitions use Paxos.
    Full,
}

/// Faults that need a long run or a particular cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct RareFaults {
    /// Brief partitions, clock steps and simultaneous power losses.
    pub interruptions: bool,
    /// A cut link, a pause or an outage that outlasts every timeout and the short grace periods.
    pub long_delay: bool,
    /// Nodes run out of file descriptors for a while.
    pub no_descriptors: bool,
    /// All clocks jump two days ahead, and are corrected.
    pub clock_jump: bool,
    /// Two empty seeds with low addresses start while their only other seed, a member, is silent.
    pub empty_seeds: bool,
    /// The nodes have names, and the topology changes end with `helenus scaledown`.
    pub scale_down: bool,
    /// The operator merges an old backup into a table.
    pub merging_restore: bool,
    /// The operator takes backups during the faults, each of which must hold whole transactions.
    pub backups: bool,
    /// After the other faults, all disks fill up, and the operator drops a table.
    pub full_cluster: bool,
    /// This node is down during all other faults, and until the jobs have finished without it.
    pub dead_node: Option<usize>,
}

fn choose<T: Copy>(random: &SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

impl TableFeatures {
    /// ScyllaDB's options have their own random stream, so that they change no other choice.
    fn draw(random: &SeededRandom, scylla: &SeededRandom) -> Self {
        use TombstoneMode::{Alternating, Disabled, Immediate, Repair};
        use TransactionalMode::{Full, MixedReads, Off};
        let other_mode = choose(scylla, &[Immediate, Disabled, Alternating]);
        let grace_seconds = choose(random, &[Some(0), Some(1), Some(1), Some(3), Some(10), None]);
        TableFeatures {
            gc_grace: grace_seconds.map(Duration::from_secs),
            transactional_mode: choose(random, &[Off, Off, MixedReads, Full]),
            // As in Cassandra, the base table of a view needs a grace period.
            view: random.next_bool(0.4) && grace_seconds != Some(0),
            index: random.next_bool(0.3),
            cdc: random.next_bool(0.2),
            time_windows: random.next_bool(0.3),
            read_repair: random.next_bool(0.8),
            rate_limit: scylla.next_bool(0.25),
            tombstone_mode: if scylla.next_bool(0.35) { other_mode } else { Repair },
        }
    }
}

fn draw_workloads(random: &SeededRandom, shared_rows: Workload) -> Workloads {
    let mut workloads = Workloads::default();
    for (workload, probability) in [
        (shared_rows, 0.3),
        (Workload::Transactions, 0.25),
        (Workload::MultiPartition, 0.25),
        (Workload::Indexes, 0.2),
        (Workload::Changes, 0.2),
        (Workload::Views, 0.25),
    ] {
        if random.next_bool(probability) {
            workloads.insert(workload);
        }
    }
    if random.next_bool(0.8) || workloads == Workloads::default() {
        workloads.insert(Workload::Records);
    }
    workloads
}

impl Options {
    /// Returns a run whose workloads, features, replication factors and faults are all drawn.
    #[must_use]
    pub fn mixed(seed: u64) -> Self {
        let random = &SeededRandom::new(seed ^ 0x5a_a211);
        let nodes = choose(random, &[1, 2, 3, 3, 3, 3, 4, 4, 4, 5]);
        let factors = [(); 2].map(|()| choose(random, &[1, 2, 3, 3, 3]).min(nodes));
        // Below three replicas, an incident loses data, and a data center may have no replica.
        let is_redundant = factors == [REPLICATION_FACTOR_MAX; 2];
        let has_incident = is_redundant && random.next_bool(0.3);
        let multi_dc = is_redundant && !has_incident && random.next_bool(0.25);
        let topology_changes = !has_incident && random.next_bool(0.35);

        let gc_grace = choose(random, &[None, None, Some(4), Some(10)]).map(Duration::from_secs);
        let hints = random.next_bool(0.7);
        let fault_set =
            choose(random, &[FaultSet::NoCrashes, FaultSet::All, FaultSet::ShortDelays]);
        let clock_jump = random.next_bool(0.12);
        // `Workload::Rows` checks that hints alone deliver every write.
        let loses_hints = !hints || has_incident || fault_set == FaultSet::ShortDelays;
        let shared_rows =
            if gc_grace.is_some() || loses_hints { Workload::Deletions } else { Workload::Rows };
        let workloads = draw_workloads(random, shared_rows);
        let outage = SeededRandom::new(seed ^ 0xdead);
        // The others need a metadata majority, and the recovery from an incident needs all nodes.
        let has_dead_node = nodes >= 3 && !has_incident && outage.next_bool(0.4);
        let mut faults = RareFaults {
            interruptions: random.next_bool(0.4),
            long_delay: random.next_bool(0.25),
            no_descriptors: random.next_bool(0.2),
            clock_jump,
            empty_seeds: topology_changes && random.next_bool(0.25),
            scale_down: false,
            merging_restore: workloads.contains(Workload::Records) && random.next_bool(0.1),
            backups: false,
            full_cluster: random.next_bool(0.1),
            dead_node: has_dead_node.then(|| outage.below(nodes as u64) as usize),
        };
        if topology_changes && !faults.empty_seeds {
            faults.scale_down = SeededRandom::new(seed ^ 0x5ca_1ed0).next_bool(0.4);
        }
        let backups = SeededRandom::new(seed ^ 0xbac_c0b5);
        if workloads.contains(Workload::MultiPartition) && !faults.merging_restore {
            faults.backups = backups.next_bool(0.4);
        }
        let is_long = faults.long_delay || faults.merging_restore;
        // With more nodes, the mode ends before the workloads start.
        let single_copy_share = if nodes == 1 { 0.7 } else { 0.2 };
        let scylla = &SeededRandom::new(seed ^ 0x5c_711a);
        let mix = Mix {
            gc_grace,
            record_tables: [(); 2].map(|()| TableFeatures::draw(random, scylla)),
            encryption: random.next_bool(0.25),
            archive: random.next_bool(0.2),
            remote_backups: backups.next_bool(0.5),
            hints,
            auto_snapshot: random.next_bool(0.5),
            busy: SeededRandom::new(seed ^ 0xb5_5e).next_bool(0.4),
            starts_small: SeededRandom::new(seed ^ 0x5_3a11).next_bool(0.3),
            single_copy: SeededRandom::new(seed ^ 0x1_c091).next_bool(single_copy_share),
            service_levels: SeededRandom::new(seed ^ 0x5e_71ce).next_bool(0.2),
            monitoring: SeededRandom::new(seed ^ 0x30_4170).next_bool(0.25),
            faults,
        };
        Self {
            nodes,
            replication_factor: factors[0],
            second_replication_factor: factors[1],
            stream_bytes_per_second: choose(random, &[100 << 10, 64 << 20]),
            durability: choose(random, &[DurabilityMode::Group, DurabilityMode::Batch]),
            latency_max: Duration::from_millis(choose(random, &[1, 5, 20])),
            duration: if is_long { LONG_RUN } else { SHORT_RUN },
            fault_set,
            workloads,
            mix: Some(mix),
            topology_changes,
            replication_changes: !has_incident && !multi_dc && random.next_bool(0.15),
            network_topology_strategy: multi_dc || random.next_bool(0.5),
            disk_faults: random.next_bool(0.2),
            multi_dc,
            incidents: u32::from(has_incident),
            named_nodes: has_incident && SeededRandom::new(seed ^ 0x4a_3e5).next_bool(0.4),
            repair_scheduler: random.next_bool(0.8),
            ..Self::new(seed)
        }
    }

    /// Returns the member that is silent during [`RareFaults::empty_seeds`].
    fn silent_seed(&self) -> usize {
        self.seed as usize % self.nodes
    }
}

/// Returns the address of an empty seed. The seed with the lowest address initializes a cluster.
fn low_ip(number: usize) -> std::net::IpAddr {
    [9, 0, 0, u8::try_from(number + 1).unwrap_or(u8::MAX)].into()
}

impl Mix {
    pub(super) fn configure_node(&self, options: &Options, number: usize, config: &mut Config) {
        // Few ranges keep repairs, sweeps and range movements cheap.
        config.cluster.tokens.num_tokens = 2;
        config.cluster.replace_delay = Duration::from_secs(2);
        if options.seed % 5 == 4 {
            config.cluster.initialization_delay = Config::default().cluster.initialization_delay;
        }
        config.views.sweep_delay = Duration::from_secs(1);
        config.repair.interval = Duration::from_secs(5);
        // From recording most ranges in several parts, to repairing all tables in one job.
        let part_sizes = [2 << 10, 16 << 10, config.repair_part_size];
        config.repair_part_size = part_sizes[(options.seed / 3 % 3) as usize];
        if (options.seed as usize + number).is_multiple_of(3) {
            // A dense node: its files exceed its memory and its descriptors.
            config.memory_limit.bytes = 16 << 10;
            config.open_files_max = Some(4);
        }
        // The automatic purge delay is then 16 s.
        config.compaction.purge_delay = None;
        config.clock.max_offset = Duration::from_secs(1);
        config.timeouts.read = config.timeouts.write;
        config.timeouts.counter_write = config.timeouts.write;
        config.timeouts.range = 2 * config.timeouts.write;
        config.snapshot.auto_snapshot = self.auto_snapshot;
        config.starts_small = self.starts_small;
        config.create_single_copy = self.single_copy && number == 0;
        if !self.hints {
            config.cluster.hints.window = Duration::ZERO;
        }
        if self.service_levels {
            super::service_levels::enable_logins(config);
        }
        if self.encryption {
            config.encryption.key_file = Some(KEY_FILE.into());
        }
        if self.archive {
            config.backup.url = ARCHIVE_URL.into();
            config.backup.archive_interval = Duration::from_secs(2);
        }
        if self.faults.empty_seeds && number >= options.nodes {
            config.listen.address = low_ip(number);
            let member = machine::ip(options.silent_seed());
            let seeds = [member, low_ip(options.nodes), low_ip(options.nodes + 1)];
            config.cluster.seeds = seeds.map(|seed| seed.to_string()).to_vec();
        }
    }

    /// Removes some kinds of faults from `plan`, thins out the others, and adds the rare ones.
    pub(super) fn adjust_plan(&self, options: &Options, plan: &mut Vec<Fault>) {
        let random = &SeededRandom::new(options.seed ^ 0x4a_4e);
        // A long run keeps as many faults as a short one.
        let share = choose(random, &[0.3, 1.0, 1.0]) * SHORT_RUN.div_duration_f64(options.duration);
        let mut kinds = Vec::new();
        plan.retain(|fault| {
            let kind = discriminant(&fault.kind);
            if kinds.iter().all(|(other, _)| *other != kind) {
                kinds.push((kind, random.next_bool(0.7)));
            }
            kinds.contains(&(kind, true)) && random.next_bool(share)
        });

        let node = || random.below(options.nodes as u64) as usize;
        let millis = |min, max| random_millis(random, min, max);
        let mut add = |start_time, duration, kind| plan.push(Fault { start_time, duration, kind });
        if self.faults.long_delay {
            let first = node();
            let offset = 1 + random.below(options.nodes.max(2) as u64 - 1) as usize;
            let second = (first + offset) % options.nodes;
            let kind = match random.below(6) {
                0..2 if first != second => FaultKind::Partition(first, second),
                2 if first != second => FaultKind::OneWayPartition(first, second),
                0..4 => FaultKind::Pause(first),
                _ if first != second && options.runs(Workload::Records) => {
                    FaultKind::KillDuringWrite(first)
                }
                _ => FaultKind::Kill(first),
            };
            add(millis(200, 4_000), millis(30_000, 45_000), kind);
        }
        if self.faults.no_descriptors {
            for _ in 0..=random.below(2) {
                add(millis(200, 8_000), millis(100, 6_000), FaultKind::NoDescriptors(node()));
            }
        }
        if self.faults.clock_jump {
            add(millis(200, 1_000), millis(1_000, 12_000), FaultKind::ClockJump(TWO_DAYS_MICROS));
        }
        if self.faults.empty_seeds {
            let (start, member) = (millis(200, 4_000), options.silent_seed());
            let is_paused = random.next_bool(0.5);
            let silence =
                if is_paused { FaultKind::Pause(member) } else { FaultKind::Kill(member) };
            add(start, millis(1_000, 8_000), silence);
            for empty in [options.nodes, options.nodes + 1] {
                add(start + millis(0, 500), Duration::ZERO, FaultKind::Join(empty));
            }
        }
        if self.faults.backups {
            for _ in 0..2 {
                add(millis(500, 9_000), Duration::ZERO, FaultKind::Backup(node()));
            }
        }
        if self.faults.merging_restore {
            add(millis(0, 2_000), Duration::ZERO, FaultKind::Backup(node()));
            for table in 0..self.record_tables.len() {
                add(
                    millis(choose(random, &[5_000, 35_000, 35_000]), 48_000),
                    Duration::ZERO,
                    FaultKind::MergingRestore(node(), table),
                );
            }
        }
    }
}

/// Mounts the file system that holds the backups and the master key.
pub(super) fn mount_shared_disk(cluster: &mut SimCluster) {
    let disk = MemoryDisk::new();
    disk.create_dir_all(Path::new("/shared"))
        .and_then(|()| disk.create(Path::new(KEY_FILE)))
        .and_then(|file| file.write_all_at(0, "a".repeat(64).as_bytes()))
        .expect("the key file is written");
    let disk: Arc<dyn Disk> = Arc::new(disk);
    for machine in &mut cluster.machines {
        machine.shared_disk = Some(disk.clone());
    }
}

impl Simulation {
    /// Ends the load of [`Mix::busy`], and counts the nodes on which each kind of work has paused.
    pub(super) fn end_load(&self) {
        for machine in &self.cluster.machines {
            machine.set_busy(false);
            let Some(node) = machine.node() else { continue };
            for (work, name) in Work::ALL {
                if !node.engine().io_budget().paused(work).is_zero() {
                    self.count(&format!("nodes that paced {name}"), 1);
                }
            }
        }
    }

    /// Counts the column blocks that scans have met since each node last started.
    pub(super) fn count_column_blocks(&self) {
        for (_, node) in self.serving_nodes() {
            let metrics = node.engine().metrics();
            self.count("column blocks scanned", metrics.column_blocks_scanned.get());
            self.count("column blocks skipped", metrics.column_blocks_skipped.get());
        }
    }

    /// Fills every disk under load, checks that a table can be dropped, and frees the space again.
    pub(super) fn fill_all_disks(&self) -> Result<(), String> {
        self.cluster.log.append("--- all disks fill up");
        // The later rounds take the space that the nodes free in response.
        for _ in 0..4 {
            for machine in &self.cluster.machines {
                machine.record_stall();
                machine.disk.set_full(true);
            }
            self.run_for(Duration::from_millis(500))?;
        }
        self.retry_until_ok("dropping a table while all disks are full", || {
            let (context, node) = (self.workload_context(), self.any_member());
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                inspector.execute("DROP TABLE IF EXISTS second.to_drop", Consistency::Quorum).await
            }
        })?;
        self.cluster.log.append("--- all disks have space");
        for machine in &self.cluster.machines {
            machine.disk.set_full(false);
        }
        self.count("full clusters", 1);
        Ok(())
    }
}
