//! Random changes through random members, while power fails, messages are lost and parts of the
//! network are cut off; then all faults end, and the group must heal.
//!
//! What is checked: one history; no change that was acknowledged is lost; who was told that a
//! change is done finds it everywhere that was up; everybody arrives at the same state.
//!
//! `METADATA_SEEDS=first..last cargo test --lib chaos::many -- --ignored` runs more; a failure
//! prints its seed.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::*;

/// Faults that are planted to see whether they are found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Plant {
    None,
    /// Votes and entries are answered for before they are durable.
    SkipSync,
    /// An entry counts as committed when its leader has it.
    CommitAlone,
}

thread_local! {
    static PLANT: Cell<Plant> = const { Cell::new(Plant::None) };
}

/// The fault that is planted in this test.
pub(crate) fn planted() -> Plant {
    PLANT.get()
}

/// Runs one seed; answers what went wrong, and a hash over everything that happened.
fn run(seed: u64, plant: Plant, rounds: u64) -> (Vec<String>, u64) {
    PLANT.set(plant);
    let mut lab = Lab::new(seed);
    let first = lab.found();
    for _ in 0..2 + lab.random.below(3) {
        lab.join(first).unwrap();
    }
    let acknowledged: Arc<Mutex<BTreeSet<String>>> = Arc::default();
    let mut number = 0;
    for _ in 0..rounds {
        disturb(&mut lab);
        for _ in 0..1 + lab.random.below(4) {
            number += 1;
            propose(&lab, format!("k{number}"), acknowledged.clone());
        }
        lab.runtime.run_for(Duration::from_millis(200 + lab.random.below(3_000)));
        note_dead(&mut lab);
        if !locked(&lab.history).violations.is_empty() {
            break;
        }
    }
    PLANT.set(Plant::None);
    heal(&mut lab);
    let mut violations = locked(&lab.history).violations.clone();
    if violations.is_empty() {
        // Those that are still being made do not count.
        let acknowledged = locked(&acknowledged).clone();
        check(&lab, &acknowledged, &mut violations);
    }
    (violations, lab.runtime.trace_hash())
}

fn nodes(lab: &Lab) -> Vec<usize> {
    (0..lab.machines.len()).collect()
}

/// A machine whose power has failed is dead.
fn note_dead(lab: &mut Lab) {
    for node in nodes(lab) {
        if lab.disk(node).is_off() {
            let chance = || lab.random.chance(0.5);
            let options = CutOptions { torn: chance(), reorder: chance() };
            lab.crash_with(node, options);
        }
    }
}

fn disturb(lab: &mut Lab) {
    let node = usize::try_from(lab.random.below(lab.machines.len() as u64)).unwrap();
    match lab.random.below(8) {
        0 | 1 if lab.lives(node) => {
            let ahead = 1 + lab.random.below(12);
            lab.disk(node).cut_at_sync(lab.disk(node).syncs() + ahead);
        }
        2 if lab.lives(node) => lab.crash(node),
        3 => {
            let apart = nodes(lab).into_iter().filter(|_| lab.random.chance(0.4));
            let apart = apart.map(|node| lab.address(node)).collect();
            lab.network.cut(apart);
        }
        4 => lab.network.cut(BTreeSet::new()),
        5 => {
            let delay = Duration::from_millis(1 + lab.random.below(400));
            let loss = lab.random.below(30) as f64 / 100.0;
            lab.network.set_faults(loss, delay);
        }
        6 if lab.lives(node) && lab.machines.len() < 8 => begin_join(lab, node),
        _ => {
            let dead: Vec<usize> = nodes(lab).into_iter().filter(|n| !lab.lives(*n)).collect();
            dead.into_iter().for_each(|node| revive(lab, node));
        }
    }
}

/// Starts a machine again, if it ever was a member.
fn revive(lab: &mut Lab, node: usize) {
    lab.disk(node).heal();
    let known = Identity::load(lab.disk(node), Path::new(DIR)).unwrap().is_some();
    if known {
        lab.start(node);
    }
}

/// Joins if that goes at once; otherwise the machine stays empty.
fn begin_join(lab: &mut Lab, via: usize) {
    let node = lab.machine(newcomer(lab.machines.len()));
    if let Ok(joined) = lab.join_as(via, lab.machines[node].member.clone()) {
        lab.settle(node, joined);
        let (metadata, host) = (lab.metadata(node), lab.host(node));
        lab.runtime.spawn(
            "becoming normal",
            Box::pin(async move {
                for state in [MemberState::Joining, MemberState::Normal] {
                    while !metadata.inner.is_stopping()
                        && metadata.set_member_state(host, state).await.is_err()
                    {
                        let Ok((running, _)) = metadata.inner.running() else { return };
                        running.runtime.sleep(Duration::from_secs(1)).await;
                    }
                }
            }),
        );
    }
}

fn propose(lab: &Lab, name: String, acknowledged: Arc<Mutex<BTreeSet<String>>>) {
    let living: Vec<usize> = nodes(lab).into_iter().filter(|node| lab.lives(*node)).collect();
    if living.is_empty() {
        return;
    }
    let at = usize::try_from(lab.random.below(living.len() as u64)).unwrap();
    let metadata = lab.metadata(living[at]);
    lab.runtime.spawn(
        "client",
        Box::pin(async move {
            let wanted = name.clone();
            let plan = move |state: &ClusterState| match state.schema.keyspace(&wanted) {
                Some(_) => Err(Error::invalid("it is there already")),
                None => Ok(vec![keyspace(state, &wanted)]),
            };
            if metadata.change(plan).await.is_ok() {
                locked(&acknowledged).insert(name);
            }
        }),
    );
}

fn heal(lab: &mut Lab) {
    lab.network.cut(BTreeSet::new());
    lab.network.set_faults(0.0, Duration::from_millis(2));
    note_dead(lab);
    for node in nodes(lab) {
        // A cut that is still to come is a fault too.
        lab.disk(node).cut_at_sync(u64::MAX);
        lab.disk(node).heal();
        if !lab.lives(node) {
            revive(lab, node);
        }
    }
}

fn check(lab: &Lab, acknowledged: &BTreeSet<String>, violations: &mut Vec<String>) {
    let living: Vec<usize> = nodes(lab).into_iter().filter(|node| lab.lives(*node)).collect();
    let end = lab.now() + Duration::from_secs(120);
    let changed = loop {
        let plan = |state: &ClusterState| Ok(vec![keyspace(state, "healed")]);
        let changed = lab.change(living[0], plan);
        if changed.is_ok() || lab.now() > end {
            break changed;
        }
        lab.runtime.run_for(Duration::from_millis(100));
    };
    if let Err(error) = changed {
        violations.push(format!("it does not heal: {error}"));
        return;
    }
    let version = |node: &usize| lab.state(*node).version;
    let same = || living.windows(2).all(|pair| version(&pair[0]) == version(&pair[1]));
    while !same() && lab.now() < end {
        lab.runtime.run_for(Duration::from_millis(100));
    }
    for node in &living {
        let state = lab.state(*node);
        locked(&lab.history).saw(*node, &state);
        for name in acknowledged {
            if state.schema.keyspace(name).is_none() {
                violations.push(format!("member {node} has lost {name}"));
            }
        }
        if state.version != version(&living[0]) {
            let metadata = lab.metadata(*node);
            let (standing, failure) = (metadata.standing(), metadata.inner.failure.get());
            let version = state.version;
            violations.push(format!(
                "member {node} stays at version {version}: {standing:?} {failure:?}"
            ));
        }
    }
    violations.append(&mut locked(&lab.history).violations);
}

#[test]
fn faults_break_no_promise() {
    for seed in 0..6 {
        let (violations, _) = run(seed, Plant::None, 25);
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

#[test]
#[ignore = "takes as long as one likes: see the head of the file"]
fn many() {
    let range = std::env::var("METADATA_SEEDS").unwrap_or_else(|_| "100..200".to_owned());
    let (first, last) = range.split_once("..").unwrap();
    for seed in first.parse::<u64>().unwrap()..last.parse().unwrap() {
        // Other numbers of rounds end in other states, from which the group must heal as well.
        for rounds in [5, 15, 25, 60] {
            let (violations, _) = run(seed, Plant::None, rounds);
            assert!(violations.is_empty(), "seed {seed}, {rounds} rounds: {violations:#?}");
        }
    }
}

#[test]
fn a_seed_is_one_run() {
    assert_eq!(run(11, Plant::None, 10), run(11, Plant::None, 10));
    assert_ne!(run(11, Plant::None, 10).1, run(12, Plant::None, 10).1);
}

#[test]
fn planted_faults_are_found() {
    for plant in [Plant::SkipSync, Plant::CommitAlone] {
        let found = (0..20).any(|seed| !run(seed, plant, 40).0.is_empty());
        assert!(found, "{plant:?}");
    }
}
