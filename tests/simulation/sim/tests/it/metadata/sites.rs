//! The voters are spread, so that the metadata log survives the loss of a data center or a rack.

use std::ops::Range;
use std::time::Duration;

use helenus_admin::{Decommission, Problems};
use helenus_platform::fault_injection::VOTER_DEMOTION_TIMEOUT;
use helenus_platform::random::{Random, SeededRandom};
use helenus_sim::SimCluster;

use super::{add_node, propose_keyspace, voters, wait_out_demotion_timeout};
use crate::seeded_tests;

#[derive(Clone, Copy, Debug)]
enum Site {
    DataCenter,
    Rack,
}

/// Starts a node in each of `sites`, one after the other.
fn start(seed: u64, kind: Site, sites: &[usize]) -> SimCluster {
    let mut cluster = SimCluster::new(seed, sites.len()).configure(|node, config| {
        let name = format!("site{}", sites[node]);
        match kind {
            Site::DataCenter => config.data_center = name,
            Site::Rack => config.rack = name,
        }
        config.cluster.tokens.num_tokens = 2;
    });
    cluster.start_with_seeds(0, &[]);
    cluster.await_serving([0]);
    (1..sites.len()).for_each(|node| add_node(&mut cluster, node, 0));
    cluster.run_for(Duration::from_secs(5));
    cluster
}

fn assert_survives_each_loss(cluster: &SimCluster, sites: &[usize]) {
    let spread = voters(cluster);
    for site in 0..3 {
        let (lost, others): (Vec<_>, Vec<_>) = (0..sites.len()).partition(|n| sites[*n] == site);
        lost.iter().for_each(|node| cluster.crash(*node));
        cluster.run_for(Duration::from_secs(5));
        let result = propose_keyspace(cluster, others[0], &format!("without{site}"));
        assert!(result.is_ok(), "{sites:?} with voters {spread:?}, without {site}: {result:?}");
        lost.iter().for_each(|node| cluster.start(*node));
        cluster.await_serving(lost);
        cluster.run_for(Duration::from_secs(5));
    }
    assert_eq!(voters(cluster), spread, "a short outage moves no vote");
}

#[test]
fn sites_that_join_one_after_the_other_can_each_be_lost() {
    VOTER_DEMOTION_TIMEOUT.set(None);
    for kind in [Site::DataCenter, Site::Rack] {
        let sites = [0, 0, 0, 1, 1, 1, 2, 2, 2];
        let cluster = start(1, kind, &sites);
        assert_eq!(voters(&cluster).len(), 5);
        assert_survives_each_loss(&cluster, &sites);
    }
}

fn sites_of_any_size_and_order_can_each_be_lost(seeds: Range<u64>) {
    VOTER_DEMOTION_TIMEOUT.set(None);
    for seed in seeds {
        let random = SeededRandom::new(seed);
        let mut sites = Vec::new();
        for site in 0..3 {
            for _ in 0..=random.below(3) {
                sites.insert(random.below(sites.len() as u64 + 1) as usize, site);
            }
        }
        let kind = [Site::DataCenter, Site::Rack][(seed % 2) as usize];
        assert_survives_each_loss(&start(seed, kind, &sites), &sites);
    }
}
seeded_tests!(sites_of_any_size_and_order_can_each_be_lost, 1..7);

#[test]
fn votes_move_when_a_node_leaves() {
    VOTER_DEMOTION_TIMEOUT.set(None);
    let cluster = start(2, Site::DataCenter, &[0, 0, 0, 1, 2, 1]);
    assert_eq!(voters(&cluster).len(), 5);
    cluster.admin(5, Decommission { force: false }).unwrap();
    cluster.run_until("each data center has one voter", || voters(&cluster).len() == 3);
    assert_survives_each_loss(&cluster, &[0, 0, 0, 1, 2]);
}

#[test]
fn status_names_a_data_center_with_a_majority_until_the_votes_have_moved_back() {
    VOTER_DEMOTION_TIMEOUT.set(Some(Duration::from_secs(10)));
    let cluster = start(3, Site::DataCenter, &[0, 0, 0, 1, 2]);
    let is_listed = || {
        let problems = cluster.admin(0, Problems { timeout_millis: None }).unwrap();
        problems.to_string().contains("data center site0 has 3 of the 5 voters")
    };
    assert!(!is_listed());
    cluster.crash(4);
    wait_out_demotion_timeout(&cluster);
    assert!(is_listed());
    cluster.start(4);
    cluster.run_until("the votes move back", || voters(&cluster).len() == 3);
    assert!(!is_listed());
}
