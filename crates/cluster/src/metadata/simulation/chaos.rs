//! Chaos test: random members propose changes under power cuts, message loss and network
//! partitions. Then all faults stop, and the group must recover.
//!
//! It checks that there is a single history, that no acknowledged change is lost, that a completed
//! change is visible on every member that was up, and that all members converge.
//!
//! `METADATA_SEEDS=first..last cargo test --lib chaos::many -- --ignored` runs more seeds. A
//! failure prints its seed.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::*;

/// Deliberate bugs, injected to prove that the checks detect them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InjectedFault {
    None,
    /// Votes and entries are acknowledged before they are durable.
    SkipSync,
    /// An entry is committed as soon as the leader has it.
    CommitWithoutQuorum,
}

thread_local! {
    static INJECTED_FAULT: Cell<InjectedFault> = const { Cell::new(InjectedFault::None) };
}

/// Returns the fault injected into the current test.
pub(crate) fn injected_fault() -> InjectedFault {
    INJECTED_FAULT.get()
}

/// Runs one seed and returns the violations and the trace hash.
fn run(seed: u64, fault: InjectedFault, rounds: u64) -> (Vec<String>, u64) {
    INJECTED_FAULT.set(fault);
    let mut cluster = TestCluster::new(seed);
    let first = cluster.initialize();
    for _ in 0..2 + cluster.random.below(3) {
        cluster.join(first).unwrap();
    }
    let acknowledged: Arc<Mutex<BTreeSet<String>>> = Arc::default();
    let mut number = 0;
    for _ in 0..rounds {
        inject_random_event(&mut cluster);
        for _ in 0..1 + cluster.random.below(4) {
            number += 1;
            propose(&cluster, format!("k{number}"), acknowledged.clone());
        }
        cluster.runtime.run_for(Duration::from_millis(200 + cluster.random.below(3_000)));
        crash_powered_off(&mut cluster);
        if !cluster.history.lock().violations.is_empty() {
            break;
        }
    }
    INJECTED_FAULT.set(InjectedFault::None);
    heal(&mut cluster);
    let mut violations = cluster.history.lock().violations.clone();
    if violations.is_empty() {
        // Proposals still in flight are not checked.
        let acknowledged = acknowledged.lock().clone();
        check(&cluster, &acknowledged, &mut violations);
    }
    (violations, cluster.runtime.trace_hash())
}

fn nodes(cluster: &TestCluster) -> Vec<usize> {
    (0..cluster.machines.len()).collect()
}

/// Crashes every machine whose disk has lost power.
fn crash_powered_off(cluster: &mut TestCluster) {
    for node in nodes(cluster) {
        if cluster.disk(node).is_powered_off() {
            let coin_flip = || cluster.random.next_bool(0.5);
            let options = PowerCutOptions { torn: coin_flip(), reorder: coin_flip() };
            cluster.crash_with(node, options);
        }
    }
}

fn inject_random_event(cluster: &mut TestCluster) {
    let node = usize::try_from(cluster.random.below(cluster.machines.len() as u64)).unwrap();
    match cluster.random.below(8) {
        0 | 1 if cluster.is_running(node) => {
            let ahead = 1 + cluster.random.below(12);
            cluster.disk(node).cut_at_sync(cluster.disk(node).syncs() + ahead);
        }
        2 if cluster.is_running(node) => cluster.crash(node),
        3 => {
            let isolated = nodes(cluster).into_iter().filter(|_| cluster.random.next_bool(0.4));
            let isolated = isolated.map(|node| cluster.address(node)).collect();
            cluster.network.partition(isolated);
        }
        4 => cluster.network.partition(BTreeSet::new()),
        5 => {
            let delay = Duration::from_millis(1 + cluster.random.below(400));
            let loss = cluster.random.below(30) as f64 / 100.0;
            cluster.network.set_faults(loss, delay);
        }
        6 if cluster.is_running(node) && cluster.machines.len() < 8 => try_join(cluster, node),
        _ => {
            let dead: Vec<usize> =
                nodes(cluster).into_iter().filter(|n| !cluster.is_running(*n)).collect();
            dead.into_iter().for_each(|node| restart(cluster, node));
        }
    }
}

/// Restarts a machine if it ever became a member.
fn restart(cluster: &mut TestCluster, node: usize) {
    cluster.disk(node).heal();
    let has_identity = Identity::load(cluster.disk(node), Path::new(DIR)).unwrap().is_some();
    if has_identity {
        cluster.start(node);
    }
}

/// Attempts a single join. On failure the machine stays empty.
fn try_join(cluster: &mut TestCluster, via: usize) {
    let node = cluster.add_machine(joining_member(cluster.machines.len()));
    if let Ok(joined) = cluster.join_as(via, cluster.machines[node].member.clone()) {
        cluster.finish_join(node, joined);
        let (metadata, host) = (cluster.metadata(node), cluster.host(node));
        cluster.runtime.spawn(
            "bootstrap",
            Box::pin(async move {
                for state in [MemberState::Joining, MemberState::Normal] {
                    while !metadata.inner.is_stopping()
                        && metadata.set_member_state(host, state).await.is_err()
                    {
                        let Ok((context, _)) = metadata.inner.context() else { return };
                        context.runtime.sleep(Duration::from_secs(1)).await;
                    }
                }
            }),
        );
    }
}

fn propose(cluster: &TestCluster, name: String, acknowledged: Arc<Mutex<BTreeSet<String>>>) {
    let running: Vec<usize> =
        nodes(cluster).into_iter().filter(|node| cluster.is_running(*node)).collect();
    if running.is_empty() {
        return;
    }
    let at = usize::try_from(cluster.random.below(running.len() as u64)).unwrap();
    let metadata = cluster.metadata(running[at]);
    cluster.runtime.spawn(
        "client",
        Box::pin(async move {
            let keyspace_name = name.clone();
            let plan = move |state: &ClusterState| match state.schema.keyspace(&keyspace_name) {
                Some(_) => Err(ClientError::invalid("keyspace already exists")),
                None => Ok(vec![keyspace(state, &keyspace_name)]),
            };
            if metadata.change(plan).await.is_ok() {
                acknowledged.lock().insert(name);
            }
        }),
    );
}

fn heal(cluster: &mut TestCluster) {
    cluster.network.partition(BTreeSet::new());
    cluster.network.set_faults(0.0, Duration::from_millis(2));
    crash_powered_off(cluster);
    for node in nodes(cluster) {
        // Cancel any scheduled power cut.
        cluster.disk(node).cut_at_sync(u64::MAX);
        cluster.disk(node).heal();
        if !cluster.is_running(node) {
            restart(cluster, node);
        }
    }
}

fn check(cluster: &TestCluster, acknowledged: &BTreeSet<String>, violations: &mut Vec<String>) {
    let running: Vec<usize> =
        nodes(cluster).into_iter().filter(|node| cluster.is_running(*node)).collect();
    let deadline = cluster.now() + Duration::from_secs(120);
    let changed = loop {
        let plan = |state: &ClusterState| Ok(vec![keyspace(state, "healed")]);
        let changed = cluster.change(running[0], plan);
        if changed.is_ok() || cluster.now() > deadline {
            break changed;
        }
        cluster.runtime.run_for(Duration::from_millis(100));
    };
    if let Err(error) = changed {
        violations.push(format!("group did not recover: {error}"));
        return;
    }
    let epoch_of = |node: &usize| cluster.state(*node).epoch;
    let converged = || running.windows(2).all(|pair| epoch_of(&pair[0]) == epoch_of(&pair[1]));
    while !converged() && cluster.now() < deadline {
        cluster.runtime.run_for(Duration::from_millis(100));
    }
    for node in &running {
        let state = cluster.state(*node);
        cluster.history.lock().observe(*node, &state);
        for name in acknowledged {
            if state.schema.keyspace(name).is_none() {
                violations.push(format!("member {node} lost keyspace {name}"));
            }
        }
        if state.epoch != epoch_of(&running[0]) {
            let metadata = cluster.metadata(*node);
            let (status, failure) = (metadata.raft_status(), metadata.inner.failure.get());
            let epoch_of = state.epoch;
            violations.push(format!(
                "member {node} is stuck at epoch {epoch_of}: {status:?} {failure:?}"
            ));
        }
    }
    violations.append(&mut cluster.history.lock().violations);
}

#[test]
fn invariants_hold_under_faults() {
    for seed in 0..6 {
        let (violations, _) = run(seed, InjectedFault::None, 25);
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

#[test]
#[ignore = "long-running; see the module documentation"]
fn many() {
    let range = std::env::var("METADATA_SEEDS").unwrap_or_else(|_| "100..200".to_owned());
    let (first, last) = range.split_once("..").unwrap();
    for seed in first.parse::<u64>().unwrap()..last.parse().unwrap() {
        // Different round counts leave different states to recover from.
        for rounds in [5, 15, 25, 60] {
            let (violations, _) = run(seed, InjectedFault::None, rounds);
            assert!(violations.is_empty(), "seed {seed}, {rounds} rounds: {violations:#?}");
        }
    }
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(run(11, InjectedFault::None, 10), run(11, InjectedFault::None, 10));
    assert_ne!(run(11, InjectedFault::None, 10).1, run(12, InjectedFault::None, 10).1);
}

#[test]
fn injected_faults_are_detected() {
    for fault in [InjectedFault::SkipSync, InjectedFault::CommitWithoutQuorum] {
        let detected = (0..20).any(|seed| !run(seed, fault, 40).0.is_empty());
        assert!(detected, "{fault:?}");
    }
}
