//! Fault plans: timed faults generated from the seed before the run.
//!
//! Removing one fault does not shift the others, so a plan can be shrunk.

use std::fmt;
use std::time::Duration;

use helenus_platform::random::{Random, SeededRandom};

use super::{GC_GRACE, Incident};

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    /// Start time, relative to the start of the fault phase.
    pub start_time: Duration,
    /// Duration of the fault.
    pub duration: Duration,
    /// Type and target of the fault.
    pub kind: FaultKind,
}

/// The type and target of a fault. Nodes are numbered from zero.
#[derive(Clone, Debug, PartialEq)]
pub enum FaultKind {
    /// Kills the process, keeping its written data. It restarts when the fault ends.
    Kill(usize),
    /// Like [`Self::Kill`], but first waits up to 5 s for a write of two records to be half applied.
    /// That race window is only milliseconds long, so a kill at a random time rarely hits it.
    KillDuringWrite(usize),
    /// Simulates a power loss at a later sync, keeping only some unsynced data. The node restarts
    /// when the fault ends.
    PowerLoss {
        /// The affected node.
        node: usize,
        /// Number of further syncs before the power loss.
        syncs: u64,
        /// Whether a write may be torn.
        torn: bool,
        /// Whether later writes may survive without earlier ones.
        reorder: bool,
    },
    /// Pauses the process, like SIGSTOP.
    Pause(usize),
    /// Drops all traffic to and from the node, including client traffic.
    Isolate(usize),
    /// Drops traffic from the first node to the second.
    OneWayPartition(usize, usize),
    /// Drops traffic between two nodes in both directions.
    Partition(usize, usize),
    /// Delays traffic from the first node to the second by up to this long.
    SlowLink(usize, usize, Duration),
    /// Reorders, delays and duplicates the node's inbound internode messages.
    Reorder(usize),
    /// Resets all connections between two nodes.
    ResetConnections(usize, usize),
    /// Offsets the wall clock by this many microseconds.
    ClockSkew(usize, i64),
    /// Offsets the wall clocks of all nodes by this many microseconds. Clients pause meanwhile,
    /// because their writes would get wrong timestamps (docs/operate/maintenance.md).
    ClockJump(i64),
    /// Speeds up the wall clock by this many parts per million.
    ClockDrift(usize, i64),
    /// Delays each worker step by up to this long.
    SlowDisk(usize, Duration),
    /// Fills the disk.
    FullDisk(usize),
    /// Fails every disk operation. The process is restarted when the fault ends.
    BrokenDisk(usize),
    /// Fails every sync and loses the unsynced data. Otherwise like `BrokenDisk`.
    FailingSyncs(usize),
    /// Lets the process open no further file. It must recover without a restart.
    NoDescriptors(usize),
    /// Runs a backup through the node.
    Backup(usize),
    /// Asks the node to merge a table of [`Workload::Records`](super::Workload::Records), by index,
    /// from the last backup. The cluster must refuse if that could undo a delete.
    MergingRestore(usize, usize),
    /// Starts a new machine, whose node joins the cluster.
    Join(usize),
    /// Decommissions the node, unless too few would remain.
    Decommission(usize),
    /// Runs `helenus scaledown` until only this many nodes remain. Requires
    /// [`RareFaults::scale_down`](super::RareFaults::scale_down).
    ScaleDown(usize),
    /// Changes the replication factor of the workload's keyspace.
    SetReplicationFactor(usize),
    /// Crashes the node and deletes the hints that it stores. It restarts when the fault ends.
    LoseHints(usize),
    /// Restarts the node with a binary of this feature level: an upgrade or a rollback.
    InstallBinary(usize, u32),
    /// Runs `finalizeupgrade` on the node.
    FinalizeUpgrade(usize),
    /// An incident, which waits for the recovery from the previous one.
    Incident(Incident),
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start_time, duration) = (self.start_time.as_secs_f64(), self.duration.as_secs_f64());
        write!(formatter, "{start_time:8.3} s, for {duration:6.3} s: {:?}", self.kind)
    }
}

/// The kinds of faults that a plan may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultSet {
    /// No faults.
    None,
    /// All faults except process kills and power losses.
    NoCrashes,
    /// All faults.
    All,
    /// All faults and lost hints, at half the rate. Delays and clock skew are well below
    /// [`GC_GRACE`], so that repairs and topology operations advance between them.
    ShortDelays,
}

pub(super) fn random_millis(random: &SeededRandom, min: u64, max: u64) -> Duration {
    Duration::from_millis(min + random.below(max.saturating_sub(min) + 1))
}

/// Generates a plan with about one fault every 1.5 s over `total_duration`.
pub(crate) fn plan(
    seed: u64,
    nodes: usize,
    total_duration: Duration,
    fault_set: FaultSet,
) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let mut faults = Vec::new();
    let mut start_time = Duration::ZERO;
    loop {
        start_time += random_millis(&random, 100, 3_000);
        if fault_set == FaultSet::None || nodes == 0 || start_time >= total_duration {
            return faults;
        }
        let duration = match random.below(3) {
            0 => random_millis(&random, 50, 1_000),
            1 => random_millis(&random, 1_000, 5_000),
            _ => random_millis(&random, 5_000, 20_000),
        };
        let kind = random_fault(&random, nodes, fault_set);
        let fault = Fault { start_time, duration, kind };
        if fault_set != FaultSet::ShortDelays {
            faults.push(fault);
        } else if random.next_bool(0.5) {
            faults.push(limit_delay(&random, fault));
        }
    }
}

fn limit_delay(random: &SeededRandom, fault: Fault) -> Fault {
    let delay_max = GC_GRACE * 3 / 10;
    let (kind, duration) = match fault.kind {
        FaultKind::Kill(node) if random.next_bool(0.5) => {
            (FaultKind::LoseHints(node), fault.duration)
        }
        FaultKind::ClockSkew(node, micros) => {
            (FaultKind::ClockSkew(node, micros * 3 / 10), fault.duration)
        }
        kind @ (FaultKind::Kill(_) | FaultKind::ClockDrift(..)) => (kind, fault.duration),
        kind => (kind, fault.duration.min(delay_max)),
    };
    Fault { start_time: fault.start_time, duration, kind }
}

/// Generates brief faults that interrupt Paxos rounds: partitions that end before the failure
/// detector reacts, clock steps, and power losses of several nodes at once.
pub(crate) fn interruptions(seed: u64, nodes: usize, total_duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let (mut faults, mut start_time) = (Vec::new(), Duration::ZERO);
    loop {
        start_time += random_millis(&random, 200, 3_000);
        if start_time >= total_duration {
            return faults;
        }
        let node = random.below(nodes as u64) as usize;
        let peers = (0..nodes).filter(|peer| *peer != node && random.next_bool(0.7));
        let power_loss = |node| {
            let (torn, reorder) = (random.next_bool(0.5), random.next_bool(0.5));
            FaultKind::PowerLoss { node, syncs: 1 + random.below(4), torn, reorder }
        };
        let kinds: Vec<FaultKind> = match random.below(10) {
            0..2 => peers.map(|peer| FaultKind::OneWayPartition(node, peer)).collect(),
            2..4 => peers.map(|peer| FaultKind::ResetConnections(node, peer)).collect(),
            4..6 => vec![FaultKind::ClockSkew(node, random.below(40_000_000) as i64 - 20_000_000)],
            6..9 => vec![power_loss(node)],
            _ => peers.chain([node]).map(power_loss).collect(),
        };
        let duration = random_millis(&random, 50, 1_500);
        faults.extend(kinds.into_iter().map(|kind| Fault { start_time, duration, kind }));
    }
}

/// Maximum number of machines that join during a run.
pub(crate) const JOINING_NODES_MAX: usize = 2;

/// Generates one or two joins and decommissions for a cluster of `nodes`.
pub(crate) fn topology_changes(seed: u64, nodes: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let start_time = random_millis(&random, 200, millis / 2);
    let second_start = start_time + random_millis(&random, 0, millis / 2);
    let node = |max: usize| usize::try_from(random.below(max as u64)).unwrap_or(0);
    let changes = match random.below(10) {
        0..3 => vec![(start_time, FaultKind::Join(nodes))],
        3..5 => {
            vec![(start_time, FaultKind::Join(nodes)), (second_start, FaultKind::Join(nodes + 1))]
        }
        5..7 if nodes > 3 => vec![(start_time, FaultKind::Decommission(node(nodes)))],
        _ => vec![
            (start_time, FaultKind::Join(nodes)),
            (second_start, FaultKind::Decommission(node(nodes + 1))),
        ],
    };
    changes
        .into_iter()
        .map(|(start_time, kind)| Fault { start_time, duration: Duration::ZERO, kind })
        .collect()
}

/// Maximum replication factor.
pub(crate) const REPLICATION_FACTOR_MAX: usize = 3;

/// Generates replication factor changes: a decrease from the maximum, usually followed by an
/// increase.
pub(crate) fn replication_changes(seed: u64, nodes: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let max_factor = nodes.clamp(1, REPLICATION_FACTOR_MAX);
    let start_time = random_millis(&random, 200, millis / 2);
    // Leave time for streaming after the first change.
    let second_start = start_time + random_millis(&random, millis / 8, millis / 2);
    let random_below = |end: usize| usize::try_from(random.below(end as u64)).unwrap_or(0);
    let lower_factor = 1 + random_below(max_factor - 1);
    // A single node allows only one replication factor.
    let higher_factor =
        (lower_factor + 1 + random_below(max_factor - lower_factor)).min(max_factor);
    let changes = match random.below(10) {
        0 => vec![(start_time, lower_factor)],
        1 if lower_factor > 1 => vec![(start_time, lower_factor), (second_start, 1)],
        _ => vec![(start_time, lower_factor), (second_start, higher_factor)],
    };
    let fault = |(start_time, factor)| Fault {
        start_time,
        duration: Duration::ZERO,
        kind: FaultKind::SetReplicationFactor(factor),
    };
    changes.into_iter().map(fault).collect()
}

/// Generates one or two disk faults. `nodes` must not be zero.
pub(crate) fn disk_faults(seed: u64, nodes: usize, total_duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(total_duration.as_millis()).unwrap_or(u64::MAX);
    let fault = |_| {
        let start_time = random_millis(&random, 200, millis);
        let duration = random_millis(&random, 10, 6_000);
        let node = usize::try_from(random.below(nodes as u64)).unwrap_or(0);
        let kind = match random.below(3) {
            0 => FaultKind::FullDisk(node),
            1 => FaultKind::BrokenDisk(node),
            _ => FaultKind::FailingSyncs(node),
        };
        Fault { start_time, duration, kind }
    };
    (0..1 + random.below(2)).map(fault).collect()
}

/// Picks a fault and its target nodes. `nodes` must not be zero.
fn random_fault(random: &SeededRandom, nodes: usize, fault_set: FaultSet) -> FaultKind {
    let pick = || usize::try_from(random.below(nodes as u64)).unwrap_or(0);
    let node = pick();
    // Pick a different node if there is one.
    let offset = usize::try_from(random.below(nodes.saturating_sub(1) as u64)).unwrap_or(0);
    let peer = (node + 1 + offset) % nodes;
    let random_signed = |max: u64| i64::try_from(random.below(2 * max)).unwrap_or(0) - max as i64;
    let no_crashes = fault_set == FaultSet::NoCrashes;
    match random.below(100) {
        0..14 if !no_crashes => FaultKind::Kill(node),
        14..32 if !no_crashes => FaultKind::PowerLoss {
            node,
            syncs: 1 + random.below(20),
            torn: random.next_bool(0.5),
            reorder: random.next_bool(0.5),
        },
        0..45 => FaultKind::Pause(node),
        45..54 => FaultKind::Isolate(node),
        54..63 => FaultKind::OneWayPartition(node, peer),
        63..70 => FaultKind::Partition(node, peer),
        70..75 => FaultKind::SlowLink(node, peer, random_millis(random, 10, 2_000)),
        75..83 => FaultKind::Reorder(node),
        83..86 => FaultKind::ResetConnections(node, peer),
        86..90 => FaultKind::ClockSkew(node, random_signed(10_000_000)),
        90..94 => FaultKind::ClockDrift(node, random_signed(20_000)),
        _ => FaultKind::SlowDisk(node, random_millis(random, 1, 300)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Options;

    /// Counts the replication factor increases in a plan.
    fn count_increases(faults: &[Fault], mut previous_factor: usize) -> usize {
        let mut count = 0;
        for fault in faults {
            if let FaultKind::SetReplicationFactor(replicas) = fault.kind {
                count += usize::from(replicas > previous_factor);
                previous_factor = replicas;
            }
        }
        count
    }

    #[test]
    fn plan_is_deterministic_and_within_duration() {
        let duration = Duration::from_secs(600);
        let generated = plan(7, 3, duration, FaultSet::All);
        assert_eq!(generated, plan(7, 3, duration, FaultSet::All));
        assert_ne!(generated, plan(8, 3, duration, FaultSet::All));
        assert!(generated.len() > 200 && generated.iter().all(|fault| fault.start_time < duration));
        let is_crash =
            |fault: &Fault| matches!(fault.kind, FaultKind::Kill(_) | FaultKind::PowerLoss { .. });
        assert!(generated.iter().any(is_crash));
        assert!(!plan(7, 3, duration, FaultSet::NoCrashes).iter().any(is_crash));
        assert_eq!(plan(7, 3, duration, FaultSet::None), []);
    }

    #[test]
    fn disk_faults_cover_every_kind() {
        let generated = |seed| disk_faults(seed, 3, Duration::from_secs(12));
        let faults: Vec<Fault> = (0..100).flat_map(generated).collect();
        let is_full = |fault: &&Fault| matches!(fault.kind, FaultKind::FullDisk(0..3));
        let is_broken = |fault: &&Fault| matches!(fault.kind, FaultKind::BrokenDisk(0..3));
        let (full_disks, broken_disks) =
            (faults.iter().filter(is_full), faults.iter().filter(is_broken));
        let counts = (faults.len(), full_disks.count(), broken_disks.count());
        assert!(counts.0 > 120 && counts.1 > 20 && counts.2 > 20, "{counts:?}");
        assert!(counts.0 - counts.1 - counts.2 > 20, "{counts:?}");
    }

    #[test]
    fn replication_factor_increases_and_decreases() {
        let (mut factor_counts, mut increases) = ([0; REPLICATION_FACTOR_MAX + 1], 0);
        for seed in 0..100 {
            let mut previous_factor = 3;
            let generated = replication_changes(seed, 5, Duration::from_secs(12));
            increases += count_increases(&generated, previous_factor);
            for fault in generated {
                let FaultKind::SetReplicationFactor(replicas) = fault.kind else {
                    panic!("{fault}")
                };
                assert_ne!(replicas, previous_factor);
                (previous_factor, factor_counts[replicas]) =
                    (replicas, factor_counts[replicas] + 1);
            }
            let single_node = replication_changes(seed, 1, Duration::from_secs(12));
            assert!(
                single_node.iter().all(|fault| fault.kind == FaultKind::SetReplicationFactor(1))
            );
        }
        assert!(
            factor_counts[0] == 0 && factor_counts[1..].iter().all(|count| *count > 10),
            "{factor_counts:?}"
        );
        assert!(increases > 70, "{increases}");
    }

    #[test]
    fn default_seeds_mostly_increase_replication_factor() {
        // Uses the same options as `replication_changes_under_load`.
        let is_raised = |seed: &u64| {
            let options = Options::new(*seed);
            let nodes = options.nodes.max(2);
            let plan = Options { replication_changes: true, nodes, ..options }.plan();
            count_increases(&plan, nodes.min(REPLICATION_FACTOR_MAX)) > 0
        };
        assert!((0..3).filter(is_raised).count() > 1);
    }

    #[test]
    fn plans_contain_joins_and_leave_only_after_joining() {
        let (mut joins, mut decommissions) = (0, 0);
        for seed in 0..100 {
            let mut members = 3;
            for fault in topology_changes(seed, 3, Duration::from_secs(12)) {
                match fault.kind {
                    FaultKind::Join(node) => {
                        assert_eq!(node, members);
                        (members, joins) = (members + 1, joins + 1);
                    }
                    FaultKind::Decommission(node) => {
                        assert!(node < members);
                        decommissions += 1;
                    }
                    other => panic!("{other:?} is not a topology change"),
                }
            }
            assert!((4..=3 + JOINING_NODES_MAX).contains(&members), "{members}");
        }
        assert!(joins > 100 && decommissions > 20, "{joins} joined, {decommissions} left");
    }
}
