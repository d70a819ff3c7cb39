//! Cluster initialization: each node with an empty data directory decides, from its gossip shadow
//! rounds, whether to initialize a cluster, join one or wait.
//!
//! Silence is not evidence: a seed that does not respond may hold the only copy of a cluster. Seed
//! lists may differ, so a node queries their transitive closure: its seeds, their seeds, and so on.
//! It initializes a cluster only if all of those are empty, have a higher address, and have this
//! node in their own closure. Two nodes whose closures overlap cannot both meet that condition.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use helenus_gossip::{ClusterId, SeedResponse, ShadowReport};

/// Stands in a seed list for the seeds whose addresses are not known.
pub const UNKNOWN_SEED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// Maximum number of nodes in the transitive closure of the seed lists.
pub const CLOSURE_NODES_MAX: usize = 256;

/// The seed lists of empty nodes, by the address of the node.
pub type SeedLists = BTreeMap<SocketAddr, Vec<SocketAddr>>;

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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// These seeds have not responded, so they may belong to a cluster.
    #[error(
        "no response from seed {}, which may hold an existing cluster: start it, or \
         make it reachable. If this node does not list it, another seed does. \
         {SEED_REMEDY}",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and seed ")
    )]
    SilentSeeds(Vec<SocketAddr>),
    /// The seed lists do not lead from this empty seed to this node, so it would not wait for it.
    #[error(
        "seed {0} belongs to no cluster yet, and its seeds do not lead to this node; \
         waiting for it to initialize or join one"
    )]
    NotListedBy(SocketAddr),
    /// This empty seed does not know the addresses of all its own seeds.
    #[error(
        "seed {0} has not resolved all of its own seeds, which may hold an existing \
         cluster: its log names them"
    )]
    IncompleteList(SocketAddr),
    /// This node, which only other nodes list, belongs to a cluster.
    #[error(
        "{0}, which another seed lists, belongs to a cluster; waiting for a seed of \
         this node to join it"
    )]
    IndirectMember(SocketAddr),
    /// The seed lists lead to more than [`CLOSURE_NODES_MAX`] nodes.
    #[error(
        "the seed lists lead to more than {CLOSURE_NODES_MAX} nodes: give every node the \
         same few cluster.seeds"
    )]
    TooManySeeds,
    /// Only the seed at this address may initialize the cluster.
    #[error(
        "no seed belongs to a cluster yet; waiting for {0}, the seed with the \
         lowest address, to initialize one"
    )]
    Initializer(SocketAddr),
    /// With `cluster.seed_timeout`: another node is to initialize the cluster.
    #[error("no reachable seed belongs to a cluster yet; waiting for a seed to initialize one")]
    NoCluster,
    /// With `cluster.seed_timeout`: this node initializes the cluster after this time.
    #[error(
        "no reachable seed belongs to a cluster; initializing one unless that changes \
         within {0:?} (cluster.seed_timeout)"
    )]
    SeedTimeout(std::time::Duration),
    /// A starting seed belongs to a different cluster than the other seeds.
    #[error(
        "a starting seed belongs to a different cluster than the other seeds: \
         list the seeds of one cluster only"
    )]
    ConflictingClusters,
    /// Some seed names do not resolve, so those seeds cannot be asked.
    #[error(
        "a seed whose name does not resolve may hold an existing cluster: start it, or \
         correct its name. {SEED_REMEDY}"
    )]
    UnresolvedSeeds,
    /// Two seed names have this address, so the DNS record of one may be outdated.
    #[error(
        "two names in cluster.seeds resolve to {0}, so one of those seeds may not \
         have been asked: wait for DNS to catch up, or list each seed only once"
    )]
    SharedAddress(SocketAddr),
    /// This node answers at the address of a seed, but advertises another.
    #[error(
        "seed {seed} leads to this node, which advertises {local}. A virtual address may \
         also lead to other nodes, which may hold an existing cluster: list the address \
         that each seed advertises in cluster.seeds"
    )]
    LeadsToThisNode {
        /// The address of the seed.
        seed: SocketAddr,
        /// The advertised address.
        local: SocketAddr,
    },
    /// This node advertises an address that no interface has, and at which it does not answer.
    #[error(
        "this node advertises {0}, but no interface has that address and the node \
         does not answer there, so it may be that of another seed: set \
         cluster.broadcast_address and the listen address to this node's own. Only if it \
         is right, as behind NAT, and no cluster has existed yet, start this node once \
         without cluster.seeds"
    )]
    ForeignAddress(SocketAddr),
    /// `cluster.allow_initialization` is false.
    #[error(
        "this node has no data, no reachable seed belongs to a cluster, and \
         cluster.allow_initialization is false. Start a node that has its data, and list \
         it in cluster.seeds. Only if the data of every node is lost, allow initialization \
         and restore a backup"
    )]
    Forbidden,
}

const SEED_REMEDY: &str = "Only if no cluster has existed yet, you can instead remove the missing \
    seeds from cluster.seeds on every node, or set cluster.seed_timeout";

/// Decides the startup action if a seed belongs to a cluster. Returns `None` otherwise.
#[must_use]
pub fn decide_join(report: &ShadowReport) -> Option<InitDecision> {
    let cluster_ids = |in_shadow: bool| -> BTreeSet<ClusterId> {
        let responses = report.responses.iter().filter(|response| response.in_shadow == in_shadow);
        responses.filter_map(|response| response.cluster_id).collect()
    };
    let serving_ids = cluster_ids(false);
    let all_ids = &cluster_ids(true) | &serving_ids;
    let mut clusters = all_ids.iter().copied();
    let decision = match (clusters.next(), clusters.next()) {
        (Some(first), Some(second)) if serving_ids.len() > 1 => InitDecision::Abort(format!(
            "the seeds belong to different clusters, {first} and {second}: list the \
                 seeds of one cluster only"
        )),
        // Temporary: the starting seed will either be rejected and exit, or begin serving.
        (Some(_), Some(_)) => InitDecision::Wait(WaitReason::ConflictingClusters),
        (Some(cluster_id), None) => {
            let is_member = |response: &&SeedResponse| response.cluster_id == Some(cluster_id);
            let members = report.responses.iter().filter(is_member);
            let mut members: Vec<_> =
                members.map(|response| (response.in_shadow, response.address)).collect();
            members.sort();
            let seeds = members.into_iter().map(|(_, address)| address).collect();
            InitDecision::Join { cluster_id, seeds }
        }
        (None, _) => return None,
    };
    Some(decision)
}

/// Decides whether the node at `local` initializes a cluster, given that no response named one.
///
/// `lists` holds the seeds of `local`, and of every node in its closure that has responded.
#[must_use]
pub fn decide_init(local: SocketAddr, lists: &SeedLists) -> InitDecision {
    let listed: BTreeSet<SocketAddr> = lists.values().flatten().copied().collect();
    let is_silent = |seed: &SocketAddr| *seed != UNKNOWN_SEED && !lists.contains_key(seed);
    let silent: Vec<SocketAddr> = listed.into_iter().filter(is_silent).collect();
    let is_evidence_missing = !silent.is_empty();
    #[cfg(feature = "fault-injection")]
    let is_evidence_missing = is_evidence_missing
        && !(silent.len() < lists.len()
            && helenus_platform::fault_injection::InjectedFault::InitializeWithSilentSeed
                .is_active());
    if is_evidence_missing {
        return InitDecision::Wait(WaitReason::SilentSeeds(silent));
    }
    if let Some((node, _)) = lists.iter().find(|(_, seeds)| seeds.contains(&UNKNOWN_SEED)) {
        return InitDecision::Wait(WaitReason::IncompleteList(*node));
    }
    let dependents = nodes_leading_to(local, lists);
    if let Some(seed) = lists.keys().find(|node| !dependents.contains(*node)) {
        return InitDecision::Wait(WaitReason::NotListedBy(*seed));
    }
    match lists.keys().find(|node| **node < local) {
        Some(lowest) => InitDecision::Wait(WaitReason::Initializer(*lowest)),
        None => InitDecision::Initialize,
    }
}

/// Returns the nodes whose closure contains `target`, including `target`.
fn nodes_leading_to(target: SocketAddr, lists: &SeedLists) -> BTreeSet<SocketAddr> {
    let mut found = BTreeSet::from([target]);
    let mut pending = vec![target];
    while let Some(seed) = pending.pop() {
        for (node, seeds) in lists {
            if seeds.contains(&seed) && found.insert(*node) {
                pending.push(*node);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_gossip::{Conflict, HostId};
    use helenus_platform::random::{Random, SeededRandom};

    fn address(number: usize) -> SocketAddr {
        ([10, 0, 0, u8::try_from(number + 1).unwrap()], 7000).into()
    }

    /// Decides for a node whose seeds all have the same list as it has.
    fn decide(local: SocketAddr, seeds: &[SocketAddr], report: &ShadowReport) -> InitDecision {
        let nodes = report.responses.iter().map(|response| response.address).chain([local]);
        let lists: SeedLists = nodes.map(|node| (node, seeds.to_vec())).collect();
        decide_join(report).unwrap_or_else(|| decide_init(local, &lists))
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
        let expected = InitDecision::Wait(WaitReason::NotListedBy(address(0)));
        assert_eq!(decide(address(7), &seeds(3), &empty_seeds), expected);
    }

    #[test]
    fn every_node_names_the_seed_that_has_not_responded() {
        for local in [0, 1] {
            let report = report(local, &[None, None, Some(9)], |peer| peer != 2);
            let reason = WaitReason::SilentSeeds(vec![address(2)]);
            assert!(reason.to_string().starts_with("no response from seed 10.0.0.3:7000,"));
            assert_eq!(decide(address(local), &seeds(3), &report), InitDecision::Wait(reason));
        }
    }

    #[test]
    fn seed_with_another_list_is_waited_for() {
        let decide_with = |list: Vec<SocketAddr>| {
            decide_init(address(0), &SeedLists::from([(address(0), seeds(2)), (address(1), list)]))
        };
        assert_eq!(decide_with(vec![address(0)]), InitDecision::Initialize);
        let reason = WaitReason::NotListedBy(address(1));
        assert_eq!(decide_with(vec![address(1)]), InitDecision::Wait(reason));
        let reason = WaitReason::IncompleteList(address(1));
        assert_eq!(decide_with(vec![address(0), UNKNOWN_SEED]), InitDecision::Wait(reason));
    }

    /// Covers every combination of the seed lists of four nodes.
    #[test]
    fn every_closure_has_an_initializer_and_no_two_of_them_share_a_node() {
        // Bit `4 * node + seed` is set if the node lists the seed. Listing itself has no effect.
        for graph in (0..=u16::MAX).filter(|graph| *graph & 0x8421 == 0) {
            let closure_of = |start: usize| {
                let mut lists = SeedLists::new();
                let mut pending = vec![start];
                while let Some(node) = pending.pop() {
                    let listed = (0..4_usize).filter(|seed| (graph >> (4 * node + *seed)) & 1 == 1);
                    let listed: Vec<usize> = listed.collect();
                    let list = listed.iter().copied().map(address).collect();
                    if lists.insert(address(node), list).is_none() {
                        pending.extend(listed);
                    }
                }
                lists
            };
            let closures: Vec<SeedLists> = (0..4).map(closure_of).collect();
            let initializes = |node: &usize| {
                decide_init(address(*node), &closures[*node]) == InitDecision::Initialize
            };
            let initializers: Vec<usize> = (0..4).filter(initializes).collect();
            for (node, closure) in closures.iter().enumerate() {
                let is_live = initializers.iter().any(|seed| closure.contains_key(&address(*seed)));
                assert!(is_live, "{graph:#06x}");
                let has_node = |other: &&usize| closures[**other].contains_key(&address(node));
                assert!(initializers.iter().filter(has_node).count() <= 1, "{graph:#06x}");
            }
        }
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
