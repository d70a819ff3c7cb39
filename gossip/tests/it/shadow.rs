//! The shadow round.

use helenus_gossip::{
    ClusterId, Config, Conflict, Error, Event, Generation, Gossiper, ShadowReport, Status,
};

use crate::cluster::{CLUSTER, GENERATION, TestCluster, address, host, local, shadow_node};

/// Adds `joiner` to the cluster, runs `rounds` rounds and returns its shadow report.
fn run_shadow_round(cluster: &mut TestCluster, joiner: Gossiper, rounds: usize) -> ShadowReport {
    cluster.nodes.push(Some(joiner));
    let node = cluster.nodes.len() - 1;
    cluster.rounds(rounds);
    let reports: Vec<_> = cluster
        .events
        .iter()
        .filter_map(|(source, event)| match event {
            Event::ShadowRoundComplete(report) if *source == node => Some(report.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(reports.len(), 1, "{:?}", cluster.events);
    reports[0].clone()
}

fn new_joiner(cluster: &TestCluster, node: usize, generation: u64) -> Gossiper {
    let seeds = [address(0), address(1)];
    shadow_node(&cluster.config, local(node, generation), &seeds, cluster.now)
}

#[test]
fn shadow_round_discovers_cluster_without_announcing() {
    let mut cluster = TestCluster::converged(3);
    let gossip = new_joiner(&cluster, 3, GENERATION);
    let report = run_shadow_round(&mut cluster, gossip, 5);
    assert_eq!(report.cluster_id, Some(CLUSTER));
    assert!(report.complete && report.conflicts.is_empty(), "{report:?}");
    assert_eq!((report.seeds, report.responses.len()), (2, 2));
    assert!(
        report
            .responses
            .iter()
            .all(|response| !response.in_shadow && response.cluster_id == Some(CLUSTER))
    );
    assert_eq!(cluster.node(3).table_and_quarantine_sizes().0, 4);
    for node in 0..3 {
        assert!(cluster.node(node).digest(host(3)).is_none());
    }
    cluster.node(3).announce(CLUSTER, Generation(GENERATION)).unwrap();
    cluster.rounds(10);
    let view = cluster.node(0).view();
    assert_eq!(view.get(host(3)).unwrap().status, Some(Status::Joining));
    assert_eq!(cluster.live_count(0), 4);
}

#[test]
fn stale_generation_is_a_conflict() {
    let mut cluster = TestCluster::converged(4);
    cluster.nodes.truncate(3);
    let gossip = new_joiner(&cluster, 3, GENERATION - 10);
    let report = run_shadow_round(&mut cluster, gossip, 5);
    let known = Generation(GENERATION);
    assert_eq!(report.conflicts, [Conflict::Generation { known, address: Some(address(3)) }]);
    let result = cluster.node(3).announce(CLUSTER, Generation(GENERATION));
    assert!(
        matches!(result, Err(Error::StaleGeneration { known_generation: GENERATION, .. })),
        "{result:?}"
    );
    cluster.node(3).announce(CLUSTER, Generation(GENERATION + 1)).unwrap();
    cluster.rounds(10);
    let known = cluster.node(1).digest(host(3)).unwrap();
    assert_eq!(known.generation, Generation(GENERATION + 1));
}

#[test]
fn address_in_use_is_a_conflict() {
    let mut cluster = TestCluster::converged(4);
    cluster.nodes.truncate(3);
    let mut conflicting_node = local(9, GENERATION);
    conflicting_node.address = address(3);
    let gossip = shadow_node(&cluster.config, conflicting_node, &[address(0)], cluster.now);
    let report = run_shadow_round(&mut cluster, gossip, 5);
    assert_eq!(report.conflicts, [Conflict::Address { host: host(3) }]);
}

#[test]
fn removed_host_id_is_a_conflict() {
    let mut cluster = TestCluster::converged(4);
    cluster.nodes.truncate(3);
    cluster.rounds(30);
    cluster.node(0).remove(host(3)).unwrap();
    cluster.rounds(5);
    let gossip = new_joiner(&cluster, 3, GENERATION + 100);
    let report = run_shadow_round(&mut cluster, gossip, 5);
    assert_eq!(report.conflicts, [Conflict::Departed { status: Status::Removed }]);
    let newer_generation = Generation(GENERATION + 100);
    assert!(
        cluster.node(3).announce(CLUSTER, newer_generation).is_err(),
        "removal must outrank every generation"
    );
}

#[test]
fn foreign_cluster_id_gets_no_responses() {
    let mut cluster = TestCluster::converged(3);
    cluster.config.cluster_id = Some(ClusterId::from_u128(5));
    let config = cluster.config.clone();
    let gossip = shadow_node(&config, local(3, GENERATION), &[address(0)], cluster.now);
    // Its messages carry a different cluster id, so the seed rejects them.
    let report = run_shadow_round(&mut cluster, gossip, 25);
    assert!(report.responses.is_empty() && !report.complete);
    assert!(cluster.node(0).counters().rejected_cluster > 0);
}

/// The seed may have joined a cluster since.
#[test]
fn response_to_an_earlier_round_does_not_show_that_a_seed_is_empty() {
    let mut cluster = TestCluster::converged(1);
    cluster.nodes = (0..2).map(|node| Some(new_joiner(&cluster, node, GENERATION))).collect();
    cluster.now += cluster.config.interval;
    let now = cluster.now;
    cluster.node(0).tick(now);
    let (_, syn) = cluster.node(0).take_outputs().remove(0);
    cluster.deliver(0, 1, &syn);
    let (_, delayed_ack) = cluster.node(1).take_outputs().remove(0);

    cluster.nodes = vec![Some(new_joiner(&cluster, 0, GENERATION + 8)), None];
    cluster.rounds(1);
    cluster.deliver(1, 0, &delayed_ack);
    cluster.rounds(1_000);
    let report = cluster.events.iter().find_map(|(_, event)| match event {
        Event::ShadowRoundComplete(report) => Some(report),
        _ => None,
    });
    assert_eq!(report.unwrap().responses, []);
}

#[test]
fn seeds_in_shadow_mode_report_no_cluster() {
    let mut cluster = TestCluster::converged(1);
    cluster.nodes.clear();
    for node in 0..2 {
        let gossip = new_joiner(&cluster, node, GENERATION);
        cluster.nodes.push(Some(gossip));
    }
    cluster.rounds(5);
    for node in 0..2 {
        let report = cluster.events.iter().find_map(|(source, event)| match event {
            Event::ShadowRoundComplete(report) if *source == node => Some(report),
            _ => None,
        });
        let report = report.unwrap();
        assert_eq!((report.cluster_id, report.complete, report.seeds), (None, false, 1));
        assert!(report.responses.iter().all(|response| response.in_shadow));
        assert_eq!(report.responses.len(), 1);
    }
}

#[test]
fn shadow_round_times_out_without_responses() {
    let mut cluster = TestCluster::converged(1);
    cluster.nodes.clear();
    let gossip = new_joiner(&cluster, 0, GENERATION);
    cluster.nodes.push(Some(gossip));
    cluster.rounds(19);
    assert!(cluster.events.is_empty(), "the 10 s timeout has not elapsed");
    cluster.rounds(2);
    let Some((0, Event::ShadowRoundComplete(report))) = cluster.events.first() else {
        panic!("{:?}", cluster.events)
    };
    assert_eq!((report.seeds, report.responses.len()), (1, 0));
}

/// A mistyped cluster name is the most likely reason for a joining node to get no responses.
#[test]
fn both_sides_report_cluster_name_mismatch() {
    let mut cluster = TestCluster::converged(2);
    let config = Config::new("tset");
    let joiner = shadow_node(&config, local(2, GENERATION), &[address(0)], cluster.now);
    let report = run_shadow_round(&mut cluster, joiner, 25);
    assert!(report.responses.is_empty());
    let reported = |observer: usize, peer: usize, remote_name: &str| {
        let is_mismatch = |event: &Event| {
            matches!(event, Event::ClusterNameMismatch { address: from, name }
                if *from == address(peer) && **name == *remote_name)
        };
        cluster.events.iter().any(|(source, event)| *source == observer && is_mismatch(event))
    };
    assert!(reported(0, 2, "tset") && reported(2, 0, "test"), "{:?}", cluster.events);
}
