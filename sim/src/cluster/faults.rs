//! What goes wrong in a simulation: a list of faults with their times, drawn from the seed before
//! anything runs. Leaving one out moves no other, so that a plan can be shrunk.

use std::fmt;
use std::time::Duration;

use helenus_platform::random::{Random, SeededRandom};

/// One fault.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    /// When it begins, counted from the first request.
    pub at: Duration,
    /// How long it lasts.
    pub lasts: Duration,
    /// What happens.
    pub what: What,
}

/// What happens. Nodes count from zero.
#[derive(Clone, Debug, PartialEq)]
pub enum What {
    /// The process dies at once; what it has written stays. It starts again afterwards.
    Kill(usize),
    /// The power fails, at the disk's so-and-so-manieth sync from then on; of what was not
    /// synced, some survives. It starts again afterwards.
    PowerCut {
        /// Whose.
        node: usize,
        /// After so many more syncs.
        syncs: u64,
        /// A write may survive in part.
        torn: bool,
        /// Later writes may survive without earlier ones.
        reorder: bool,
    },
    /// The process stands still, as after SIGSTOP.
    Pause(usize),
    /// Nothing gets to the node or from it, clients included.
    Isolate(usize),
    /// Nothing gets from one node to the other.
    CutOneWay(usize, usize),
    /// Nothing gets from one node to the other, nor back.
    Cut(usize, usize),
    /// What goes from one node to the other takes this long, at most.
    SlowLink(usize, usize, Duration),
    /// Messages of other nodes come in another order than they were sent in, some late, some twice.
    Disorder(usize),
    /// All connections between two nodes are reset.
    Reset(usize, usize),
    /// The wall clock is wrong by so many microseconds.
    WrongClock(usize, i64),
    /// The wall clock runs so many parts in a million too fast.
    Drift(usize, i64),
    /// Every step of a worker waits this long for the disk, at most.
    SlowDisk(usize, Duration),
    /// There is no room on the disk for anything new.
    FullDisk(usize),
    /// Every call of the disk fails. The process is killed and started again afterwards.
    BrokenDisk(usize),
    /// Every sync fails, and what it should have made durable is lost. As `BrokenDisk` otherwise.
    FailingSyncs(usize),
    /// A new machine is switched on, and its node joins the cluster.
    Join(usize),
    /// An operator has the node leave the cluster, unless too few nodes would be left.
    Leave(usize),
    /// An operator has the clients' keyspace have so many replicas from now on.
    Replicas(usize),
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, lasts) = (self.at.as_secs_f64(), self.lasts.as_secs_f64());
        write!(formatter, "{at:8.3} s, for {lasts:6.3} s: {:?}", self.what)
    }
}

/// Which kinds of faults a plan has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinds {
    /// Nothing goes wrong.
    None,
    /// No process crashes.
    NothingIsLost,
    /// Everything.
    All,
}

fn between(random: &SeededRandom, least: u64, most: u64) -> Duration {
    Duration::from_millis(least + random.below(most.saturating_sub(least) + 1))
}

/// Draws a plan for so many nodes: a fault about every second and a half, over `duration`.
pub(crate) fn plan(seed: u64, nodes: usize, duration: Duration, kinds: Kinds) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let mut faults = Vec::new();
    let mut at = Duration::ZERO;
    loop {
        at += between(&random, 100, 3_000);
        if kinds == Kinds::None || nodes == 0 || at >= duration {
            return faults;
        }
        let lasts = match random.below(3) {
            0 => between(&random, 50, 1_000),
            1 => between(&random, 1_000, 5_000),
            _ => between(&random, 5_000, 20_000),
        };
        let what = draw(&random, nodes, kinds);
        faults.push(Fault { at, lasts, what });
    }
}

/// Machines that may join while clients are at work.
pub(crate) const NEWCOMERS: usize = 2;

/// Draws which nodes join a cluster of so many, and which leave it: one or two.
pub(crate) fn moves(seed: u64, nodes: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let at = between(&random, 200, millis / 2);
    let later = at + between(&random, 0, millis / 2);
    let node = |most: usize| usize::try_from(random.below(most as u64)).unwrap_or(0);
    let moves = match random.below(10) {
        0..3 => vec![(at, What::Join(nodes))],
        3..5 => vec![(at, What::Join(nodes)), (later, What::Join(nodes + 1))],
        5..7 if nodes > 3 => vec![(at, What::Leave(node(nodes)))],
        _ => vec![(at, What::Join(nodes)), (later, What::Leave(node(nodes + 1)))],
    };
    moves.into_iter().map(|(at, what)| Fault { at, lasts: Duration::ZERO, what }).collect()
}

/// The most replicas that a row has.
pub(crate) const REPLICAS_MAX: usize = 3;

/// Draws how many replicas rows get, on so many nodes. They begin with the most: some are taken
/// away, and mostly given back later.
pub(crate) fn replicas(seed: u64, nodes: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let most = nodes.clamp(1, REPLICAS_MAX);
    let at = between(&random, 200, millis / 2);
    // Data moves for a while after the first change.
    let later = at + between(&random, millis / 8, millis / 2);
    let below = |end: usize| usize::try_from(random.below(end as u64)).unwrap_or(0);
    let fewer = 1 + below(most - 1);
    // One node has no other number.
    let more = (fewer + 1 + below(most - fewer)).min(most);
    let changes = match random.below(10) {
        0 => vec![(at, fewer)],
        1 if fewer > 1 => vec![(at, fewer), (later, 1)],
        _ => vec![(at, fewer), (later, more)],
    };
    let fault =
        |(at, replicas)| Fault { at, lasts: Duration::ZERO, what: What::Replicas(replicas) };
    changes.into_iter().map(fault).collect()
}

/// Draws which disks fail of so many, which is not zero: one or two.
pub(crate) fn disks(seed: u64, nodes: usize, duration: Duration) -> Vec<Fault> {
    let random = SeededRandom::new(seed);
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let fault = |_| {
        let at = between(&random, 200, millis);
        let lasts = between(&random, 10, 6_000);
        let node = usize::try_from(random.below(nodes as u64)).unwrap_or(0);
        let what = match random.below(3) {
            0 => What::FullDisk(node),
            1 => What::BrokenDisk(node),
            _ => What::FailingSyncs(node),
        };
        Fault { at, lasts, what }
    };
    (0..1 + random.below(2)).map(fault).collect()
}

/// `nodes` is not zero.
fn draw(random: &SeededRandom, nodes: usize, kinds: Kinds) -> What {
    let pick = || usize::try_from(random.below(nodes as u64)).unwrap_or(0);
    let node = pick();
    // Another one, where there is one.
    let ahead = usize::try_from(random.below(nodes.saturating_sub(1) as u64)).unwrap_or(0);
    let other = (node + 1 + ahead) % nodes;
    let signed = |most: u64| i64::try_from(random.below(2 * most)).unwrap_or(0) - most as i64;
    let harmless = kinds == Kinds::NothingIsLost;
    match random.below(100) {
        0..14 if !harmless => What::Kill(node),
        14..32 if !harmless => What::PowerCut {
            node,
            syncs: 1 + random.below(20),
            torn: random.chance(0.5),
            reorder: random.chance(0.5),
        },
        0..45 => What::Pause(node),
        45..54 => What::Isolate(node),
        54..63 => What::CutOneWay(node, other),
        63..70 => What::Cut(node, other),
        70..75 => What::SlowLink(node, other, between(random, 10, 2_000)),
        75..83 => What::Disorder(node),
        83..86 => What::Reset(node, other),
        86..90 => What::WrongClock(node, signed(10_000_000)),
        90..94 => What::Drift(node, signed(20_000)),
        _ => What::SlowDisk(node, between(random, 1, 300)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Options;

    /// How often rows get more replicas than they had.
    fn raises(faults: &[Fault], mut before: usize) -> usize {
        let mut count = 0;
        for fault in faults {
            if let What::Replicas(replicas) = fault.what {
                count += usize::from(replicas > before);
                before = replicas;
            }
        }
        count
    }

    #[test]
    fn a_plan_is_its_seeds_and_within_its_time() {
        let long = Duration::from_secs(600);
        let drawn = plan(7, 3, long, Kinds::All);
        assert_eq!(drawn, plan(7, 3, long, Kinds::All));
        assert_ne!(drawn, plan(8, 3, long, Kinds::All));
        assert!(drawn.len() > 200 && drawn.iter().all(|fault| fault.at < long));
        let loses = |fault: &Fault| matches!(fault.what, What::Kill(_) | What::PowerCut { .. });
        assert!(drawn.iter().any(loses));
        assert!(!plan(7, 3, long, Kinds::NothingIsLost).iter().any(loses));
        assert_eq!(plan(7, 3, long, Kinds::None), []);
    }

    #[test]
    fn disks_fail_in_every_way() {
        let drawn = |seed| disks(seed, 3, Duration::from_secs(12));
        let all: Vec<Fault> = (0..100).flat_map(drawn).collect();
        let is_full = |fault: &&Fault| matches!(fault.what, What::FullDisk(0..3));
        let is_broken = |fault: &&Fault| matches!(fault.what, What::BrokenDisk(0..3));
        let (full, broken) = (all.iter().filter(is_full), all.iter().filter(is_broken));
        let counts = (all.len(), full.count(), broken.count());
        assert!(counts.0 > 120 && counts.1 > 20 && counts.2 > 20, "{counts:?}");
        assert!(counts.0 - counts.1 - counts.2 > 20, "{counts:?}");
    }

    #[test]
    fn replicas_become_more_and_fewer() {
        let (mut seen, mut raised) = ([0; REPLICAS_MAX + 1], 0);
        for seed in 0..100 {
            let mut before = 3;
            let drawn = replicas(seed, 5, Duration::from_secs(12));
            raised += raises(&drawn, before);
            for fault in drawn {
                let What::Replicas(replicas) = fault.what else { panic!("{fault}") };
                assert_ne!(replicas, before);
                (before, seen[replicas]) = (replicas, seen[replicas] + 1);
            }
            let alone = replicas(seed, 1, Duration::from_secs(12));
            assert!(alone.iter().all(|fault| fault.what == What::Replicas(1)));
        }
        assert!(seen[0] == 0 && seen[1..].iter().all(|count| *count > 10), "{seen:?}");
        assert!(raised > 70, "{raised}");
    }

    #[test]
    fn rows_get_more_replicas_in_most_runs_of_every_day() {
        // As `replicas_change_while_clients_are_at_work` has them.
        let is_raised = |seed: &u64| {
            let options = Options::new(*seed);
            let nodes = options.nodes.max(2);
            let plan = Options { replication: true, nodes, ..options }.plan();
            raises(&plan, nodes.min(REPLICAS_MAX)) > 0
        };
        assert!((0..3).filter(is_raised).count() > 1);
    }

    #[test]
    fn nodes_join_before_they_leave_and_some_of_each() {
        let (mut joined, mut left) = (0, 0);
        for seed in 0..100 {
            let mut members = 3;
            for fault in moves(seed, 3, Duration::from_secs(12)) {
                match fault.what {
                    What::Join(node) => {
                        assert_eq!(node, members);
                        (members, joined) = (members + 1, joined + 1);
                    }
                    What::Leave(node) => {
                        assert!(node < members);
                        left += 1;
                    }
                    other => panic!("{other:?} is no move"),
                }
            }
            assert!((4..=3 + NEWCOMERS).contains(&members), "{members}");
        }
        assert!(joined > 100 && left > 20, "{joined} joined, {left} left");
    }
}
