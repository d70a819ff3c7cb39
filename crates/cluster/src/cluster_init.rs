//! Cluster initialization: each node with an empty data directory decides, from its gossip shadow
//! round, whether to initialize a cluster, join one or wait.
//!
//! Silence is not evidence: a seed that does not answer may hold the only copy of a cluster. A node
//! therefore initializes one only if every seed has answered that it knows of none. Of nodes that
//! start together, only the seed with the lowest address does so, and only if the others list it
//! and will therefore wait for it. The cost is that the first start needs every seed.
//!
//! The seed lists may differ, so a seed answers a lower address only once its own seeds have
//! answered.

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// These seeds have not answered, so they may belong to a cluster.
    SilentSeeds(Vec<SocketAddr>),
    /// This seed is empty, but has not queried this node, so it may not wait for it.
    NotListedBy(SocketAddr),
    /// Only the seed at this address may initialize the cluster.
    Initializer(SocketAddr),
    /// With `cluster.seed_timeout`: another node is to initialize the cluster.
    NoCluster,
    /// With `cluster.seed_timeout`: this node initializes the cluster after this time.
    SeedTimeout(std::time::Duration),
    /// A starting seed belongs to a different cluster than the other seeds.
    ConflictingClusters,
    /// Some seed names do not resolve, so those seeds cannot be asked.
    UnresolvedSeeds,
    /// Two seed names have this address, so the DNS record of one may be outdated.
    SharedAddress(SocketAddr),
}

const SEED_REMEDY: &str = "Only if no cluster has existed yet, you can instead remove the missing \
    seeds from cluster.seeds on every node, or set cluster.seed_timeout";

impl std::fmt::Display for WaitReason {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            WaitReason::SilentSeeds(seeds) => {
                let seeds: Vec<String> = seeds.iter().map(ToString::to_string).collect();
                write!(
                    formatter,
                    "no answer from seed {}, which may hold an existing cluster: start it, or \
                     make it reachable. If it is running, its log says what it waits for. \
                     {SEED_REMEDY}",
                    seeds.join(" and seed ")
                )
            }
            WaitReason::NotListedBy(seed) => write!(
                formatter,
                "seed {seed} belongs to no cluster yet, but has not contacted this node: give \
                 every node the same cluster.seeds, and check that the names resolve there"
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
            WaitReason::UnresolvedSeeds => write!(
                formatter,
                "a seed whose name does not resolve may hold an existing cluster: start it, or \
                 correct its name. {SEED_REMEDY}"
            ),
            WaitReason::SharedAddress(address) => write!(
                formatter,
                "two names in cluster.seeds resolve to {address}, so one of those seeds may not \
                 have been asked: wait for DNS to catch up, or list each seed only once"
            ),
        }
    }
}

/// Decides the startup action for the node at `local`. The configured `seeds` may include `local`.
///
/// `is_seed_of` returns whether a peer lists this node as a seed.
#[must_use]
pub fn decide(
    local: SocketAddr,
    seeds: &[SocketAddr],
    report: &ShadowReport,
    is_seed_of: impl Fn(&SocketAddr) -> bool,
) -> InitDecision {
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
    let peers: BTreeSet<SocketAddr> = seeds.iter().copied().filter(|seed| *seed != local).collect();
    let has_answered =
        |seed: &SocketAddr| report.responses.iter().any(|response| response.address == *seed);
    let (answered, silent): (Vec<SocketAddr>, Vec<SocketAddr>) =
        peers.into_iter().partition(has_answered);
    let is_evidence_missing = !silent.is_empty();
    #[cfg(feature = "fault-injection")]
    let is_evidence_missing = is_evidence_missing
        && !(silent.len() <= answered.len()
            && helenus_common::fault_injection::InjectedFault::InitializeWithSilentSeed
                .is_active());
    if is_evidence_missing {
        // A seed that has queried this node is probably just waiting for the others itself.
        let absent: Vec<SocketAddr> =
            silent.iter().copied().filter(|seed| !is_seed_of(seed)).collect();
        let named = if absent.is_empty() { silent } else { absent };
        return InitDecision::Wait(WaitReason::SilentSeeds(named));
    }
    // A node with no configured seeds is its own only seed.
    let initializer = seeds.iter().min().copied().unwrap_or(local);
    if initializer != local {
        return InitDecision::Wait(WaitReason::Initializer(initializer));
    }
    match answered.into_iter().find(|seed| !is_seed_of(seed)) {
        Some(seed) => InitDecision::Wait(WaitReason::NotListedBy(seed)),
        None => InitDecision::Initialize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_gossip::{Conflict, HostId};
    use helenus_platform::random::{Random, SeededRandom};

    fn address(number: usize) -> SocketAddr {
        ([10, 0, 0, u8::try_from(number + 1).unwrap()], 7000).into()
    }

    /// Decides for a node that all of its seeds list in turn.
    fn decide(local: SocketAddr, seeds: &[SocketAddr], report: &ShadowReport) -> InitDecision {
        super::decide(local, seeds, report, |_| true)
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
            // One of the seeds may hold a cluster already.
            let mut initialized = usize::from(random.next_bool(0.5));
            if initialized == 1 {
                clusters[usize::try_from(random.below(count as u64)).unwrap()] = Some(99);
            }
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
    fn every_node_names_the_seed_that_has_not_answered() {
        for local in [0, 1] {
            let report = report(local, &[None, None, Some(9)], |peer| peer != 2);
            let reason = WaitReason::SilentSeeds(vec![address(2)]);
            assert!(reason.to_string().starts_with("no answer from seed 10.0.0.3:7000,"));
            assert_eq!(decide(address(local), &seeds(3), &report), InitDecision::Wait(reason));
        }
    }

    #[test]
    fn seed_with_another_list_is_waited_for() {
        let report = report(0, &[None; 3], |_| true);
        let decision = super::decide(address(0), &seeds(3), &report, |peer| *peer != address(2));
        assert_eq!(decision, InitDecision::Wait(WaitReason::NotListedBy(address(2))));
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
