//! Cluster initialization: each node with an empty data directory decides, from its gossip shadow
//! round, whether to initialize a cluster, join one or wait.
//!
//! Nodes that start together must never initialize two clusters, however the network is
//! partitioned. Therefore only the seed with the lowest address may initialize, and only if a
//! majority of the seed list (itself included) is reachable and empty. If a cluster already
//! existed, one of those seeds would know it, unless most seeds have lost their data directories.
//! The cost is that the first start needs the lowest seed; waiting nodes report its address.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use helenus_gossip::{ClusterId, SeedResponse, ShadowReport};

/// The startup action for a node with an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitDecision {
    /// No cluster exists: initialize one.
    Initialize,
    /// A cluster exists: send join requests to `seeds`, in order.
    Join {
        /// The cluster to join.
        cluster_id: ClusterId,
        /// Seeds that belong to the cluster; running seeds come before those still starting.
        seeds: Vec<SocketAddr>,
    },
    /// No decision is possible yet: run another shadow round.
    Wait(WaitReason),
    /// Startup cannot continue without operator action.
    Abort(String),
}

/// The reason a node can neither initialize nor join a cluster yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// Fewer than a majority of the seeds are reachable.
    SeedMajority {
        /// Number of reachable seeds, including this node if it is a seed.
        reachable: usize,
        /// Number of configured seeds.
        total: usize,
    },
    /// Only the seed at this address may initialize the cluster.
    Initializer(SocketAddr),
    /// With `cluster.seed_timeout`: another node is to initialize the cluster.
    NoCluster,
    /// With `cluster.seed_timeout`: this node initializes the cluster after this time.
    SeedTimeout(std::time::Duration),
    /// A starting seed belongs to a different cluster than the other seeds.
    ConflictingClusters,
    /// Some seed names are unresolved, and one of them may have the lowest address.
    UnresolvedSeeds {
        /// Number of seeds with a resolved address.
        resolved: usize,
        /// Number of configured seeds.
        total: usize,
    },
}

impl std::fmt::Display for WaitReason {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            WaitReason::SeedMajority { reachable, total } => write!(
                formatter,
                "{reachable} of {total} seeds are reachable, but initializing a cluster \
                 requires a majority: start more seeds"
            ),
            WaitReason::Initializer(seed) => write!(
                formatter,
                "no seed belongs to a cluster yet; waiting for {seed}, the seed with the \
                 lowest address, to initialize one"
            ),
            WaitReason::NoCluster => formatter.write_str(
                "no reachable seed belongs to a cluster yet; waiting for a seed to initialize one",
            ),
            WaitReason::SeedTimeout(timeout) => write!(
                formatter,
                "no reachable seed belongs to a cluster; initializing one unless that changes \
                 within {timeout:?} (cluster.seed_timeout)"
            ),
            WaitReason::ConflictingClusters => formatter.write_str(
                "a starting seed belongs to a different cluster than the other seeds: \
                 list the seeds of one cluster only",
            ),
            WaitReason::UnresolvedSeeds { resolved, total } => write!(
                formatter,
                "resolved the addresses of {resolved} of {total} seeds, but initializing a \
                 cluster requires all of them"
            ),
        }
    }
}

/// Decides the startup action for the node at `local`. The configured `seeds` may include `local`.
#[must_use]
pub fn decide(local: SocketAddr, seeds: &[SocketAddr], report: &ShadowReport) -> InitDecision {
    let cluster_ids = |in_shadow: bool| -> BTreeSet<ClusterId> {
        let responses = report.responses.iter().filter(|response| response.in_shadow == in_shadow);
        responses.filter_map(|response| response.cluster_id).collect()
    };
    let serving_ids = cluster_ids(false);
    let all_ids = &cluster_ids(true) | &cluster_ids(false);
    let mut clusters = all_ids.iter().copied();
    match (clusters.next(), clusters.next()) {
        (Some(first), Some(second)) if serving_ids.len() > 1 => {
            return InitDecision::Abort(format!(
                "the seeds belong to different clusters, {first} and {second}: list the \
                 seeds of one cluster only"
            ));
        }
        // Temporary: the starting seed will either be rejected and exit, or begin serving.
        (Some(_), Some(_)) => return InitDecision::Wait(WaitReason::ConflictingClusters),
        (Some(cluster_id), None) => {
            let is_member = |response: &&SeedResponse| response.cluster_id == Some(cluster_id);
            let members = report.responses.iter().filter(is_member);
            let mut members: Vec<_> =
                members.map(|response| (response.in_shadow, response.address)).collect();
            members.sort_unstable();
            let seeds = members.into_iter().map(|(_, address)| address).collect();
            return InitDecision::Join { cluster_id, seeds };
        }
        (None, _) => {}
    }
    let mut unique_seeds = seeds.to_vec();
    unique_seeds.sort_unstable();
    unique_seeds.dedup();
    // A node with no configured seeds is its own only seed.
    let initializer = unique_seeds.first().copied().unwrap_or(local);
    let is_seed = unique_seeds.is_empty() || unique_seeds.contains(&local);
    let responded = |seed: &&SocketAddr| {
        **seed != local && report.responses.iter().any(|response| response.address == **seed)
    };
    let reachable = unique_seeds.iter().filter(responded).count() + usize::from(is_seed);
    let seed_count = unique_seeds.len().max(1);
    if initializer != local {
        return InitDecision::Wait(WaitReason::Initializer(initializer));
    }
    if 2 * reachable <= seed_count {
        return InitDecision::Wait(WaitReason::SeedMajority { reachable, total: seed_count });
    }
    InitDecision::Initialize
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_gossip::{Conflict, HostId};
    use helenus_platform::random::{Random, SeededRandom};

    fn address(number: usize) -> SocketAddr {
        ([10, 0, 0, u8::try_from(number + 1).unwrap()], 7000).into()
    }

    fn seeds(count: usize) -> Vec<SocketAddr> {
        (0..count).map(address).collect()
    }

    /// Builds the shadow report of node `local`. `clusters` holds each node's cluster id, if any.
    fn report(
        local: usize,
        clusters: &[Option<u128>],
        can_reach: impl Fn(usize) -> bool,
    ) -> ShadowReport {
        let peers =
            clusters.iter().enumerate().filter(|(node, _)| *node != local && can_reach(*node));
        let responses: Vec<SeedResponse> = peers
            .map(|(node, cluster)| SeedResponse {
                address: address(node),
                host: HostId::from_u128(node as u128),
                cluster_id: cluster.map(ClusterId::from_u128),
                in_shadow: cluster.is_none(),
            })
            .collect();
        let cluster_ids: Vec<ClusterId> =
            responses.iter().filter_map(|response| response.cluster_id).collect();
        let foreign_ids = cluster_ids.iter().filter(|id| Some(*id) != cluster_ids.first());
        let conflicts = foreign_ids.map(|id| Conflict::Cluster { conflicting_id: *id }).collect();
        let cluster_id = cluster_ids.first().copied();
        let complete = !cluster_ids.is_empty();
        let seeds = clusters.len() - 1;
        ShadowReport { responses, seeds, cluster_id, complete, known_generation: None, conflicts }
    }

    fn permutations(len: usize) -> Vec<Vec<usize>> {
        if len == 0 {
            return vec![Vec::new()];
        }
        let mut orders = Vec::new();
        for prefix in permutations(len - 1) {
            for index in 0..len {
                let mut order = prefix.clone();
                order.insert(index, len - 1);
                orders.push(order);
            }
        }
        orders
    }

    #[test]
    fn exactly_one_seed_initializes_in_any_start_order() {
        for count in 1..=5 {
            for order in permutations(count) {
                let mut clusters = vec![None; count];
                let mut initialized = 0;
                for started_count in 1..=count {
                    let started_nodes = &order[..started_count];
                    // Let every running node decide until a fixed point is reached.
                    for _ in 0..=count {
                        for node in started_nodes
                            .iter()
                            .copied()
                            .filter(|node| clusters[*node].is_none())
                            .collect::<Vec<_>>()
                        {
                            let report =
                                report(node, &clusters, |peer| started_nodes.contains(&peer));
                            match decide(address(node), &seeds(count), &report) {
                                InitDecision::Initialize => {
                                    initialized += 1;
                                    clusters[node] = Some(node as u128 + 1);
                                }
                                InitDecision::Join { cluster_id, .. } => {
                                    clusters[node] = Some(cluster_id.as_u128());
                                }
                                InitDecision::Wait(_) => {}
                                InitDecision::Abort(reason) => panic!("{order:?}: {reason}"),
                            }
                        }
                    }
                }
                assert_eq!(initialized, 1, "{order:?}");
                assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{order:?}");
            }
        }
    }

    #[test]
    fn partitions_never_cause_two_clusters() {
        let random = SeededRandom::new(5);
        for _ in 0..5_000 {
            let count = 1 + usize::try_from(random.below(6)).unwrap();
            let mut clusters = vec![None; count];
            let mut initialized = 0;
            for _ in 0..30 {
                let node = usize::try_from(random.below(count as u64)).unwrap();
                // Reachability may be asymmetric.
                let reachable: Vec<bool> = (0..count).map(|_| random.next_bool(0.5)).collect();
                let report = report(node, &clusters, |peer| reachable[peer]);
                if clusters[node].is_some() {
                    continue;
                }
                match decide(address(node), &seeds(count), &report) {
                    InitDecision::Initialize => {
                        initialized += 1;
                        clusters[node] = Some(node as u128 + 1);
                    }
                    InitDecision::Join { cluster_id, .. } => {
                        clusters[node] = Some(cluster_id.as_u128())
                    }
                    InitDecision::Wait(_) | InitDecision::Abort(_) => {}
                }
            }
            assert!(initialized <= 1);
        }
    }

    #[test]
    fn lone_node_initializes_and_non_seed_waits() {
        let no_responses = report(0, &[None], |_| true);
        assert_eq!(decide(address(0), &seeds(1), &no_responses), InitDecision::Initialize);
        assert_eq!(decide(address(0), &[], &no_responses), InitDecision::Initialize);
        let empty_seeds = report(7, &[None, None, None], |_| true);
        let expected = InitDecision::Wait(WaitReason::Initializer(address(0)));
        assert_eq!(decide(address(7), &seeds(3), &empty_seeds), expected);
    }

    #[test]
    fn minority_waits_and_reports_reason() {
        let isolated_report = report(0, &[None; 3], |_| false);
        let InitDecision::Wait(reason) = decide(address(0), &seeds(3), &isolated_report) else {
            panic!()
        };
        assert_eq!(reason, WaitReason::SeedMajority { reachable: 1, total: 3 });
        assert!(reason.to_string().contains("1 of 3 seeds"));
        let half_reachable = report(0, &[None; 4], |peer| peer == 1);
        assert!(matches!(decide(address(0), &seeds(4), &half_reachable), InitDecision::Wait(_)));
    }

    #[test]
    fn joins_existing_cluster_and_aborts_on_conflicting_clusters() {
        let one_cluster = report(0, &[None, Some(9), None], |_| true);
        let expected =
            InitDecision::Join { cluster_id: ClusterId::from_u128(9), seeds: vec![address(1)] };
        assert_eq!(decide(address(0), &seeds(3), &one_cluster), expected);
        let two_clusters = report(0, &[None, Some(9), Some(8)], |_| true);
        let InitDecision::Abort(reason) = decide(address(0), &seeds(3), &two_clusters) else {
            panic!()
        };
        assert!(reason.contains("different clusters"), "{reason}");
        // A seed that is still starting may itself be misconfigured.
        let mut starting_seeds = two_clusters;
        for index in 0..2 {
            starting_seeds.responses[index].in_shadow = true;
            assert_eq!(
                decide(address(0), &seeds(3), &starting_seeds),
                InitDecision::Wait(WaitReason::ConflictingClusters)
            );
        }
    }
}
