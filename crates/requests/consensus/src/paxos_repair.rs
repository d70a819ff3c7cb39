//! Paxos repair: resolves all Paxos rounds of a keyspace up to a ballot, so that their state can be
//! purged and new replicas can vote without it.
//!
//! The metadata leader runs it periodically, and before it ends an ownership transition:
//!
//! ```text
//! Status    each member reports its clock and the ceiling of its ballots
//! Resolve   each member raises its floor to the bound, then runs a Paxos round for every partition
//!           whose local state is unfinished
//! commit    one metadata log entry records the bound, and every member purges up to it
//! ```
//!
//! The members that take part must intersect every quorum of a range. Then one of them holds each
//! value that was chosen below the bound, and no further one can be chosen there. The bound is
//! recorded for each such range in which all rounds have succeeded.
//!
//! A transition can wait for a dead node indefinitely. Other repairs therefore continue meanwhile,
//! in the ranges that it does not move.

mod cut;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::placement::{NodeIndex, PlacedRange, Placement, Replicas, ReplicationFactors};
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::Partition;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Failure, Rpc, Verb, VerbRegistry};
use helenus_jobs::task::{Task, TaskRegistry};
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::wait_for;
use helenus_platform::stripe::LocalArc;
use helenus_replica::{ClusterContext, ReplicaError, failure, paxos_table};
use helenus_request::error::ErrorKind;
use helenus_storage::JobKind;
use helenus_storage::model::{KeyspaceId, PartitionKey, Token, TokenRanges};
use minicbor::{Decode, Encode};

pub use self::cut::BallotCut;
use crate::proposer::TransactionKind;
use crate::{Ballot, Paxos, Scope, intersects_quorums};

const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
const SKEW_WARNING_SECONDS: i64 = 60;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A long repair records the ranges that it has finished this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// Limits of one Resolve request.
const PAGE_ROWS_MAX: usize = 20_000;
const PAGE_ROUNDS_MAX: usize = 512;
const CONCURRENT_ROUNDS_MAX: usize = 128;

/// Removing only the nodes would leave their replicas counted in every global quorum.
const DATA_CENTER_REMEDY: &str = "start its nodes or, if it is lost, set its replication factor to 0 \
    in every keyspace (see \"Remove a lost data center\" in docs/operate/scale.md)";

type KeyspaceBallots = BTreeMap<KeyspaceId, Ballot>;

/// A request of the leader. Without `bounds` it is a Status request.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub(crate) struct Request {
    /// The metadata epoch that the member must reach first.
    #[n(0)]
    epoch: u64,
    #[n(1)]
    bounds: KeyspaceBallots,
    /// The members that do not take part, or may have lost state.
    #[n(2)]
    absent: BTreeSet<HostId>,
    /// The end of the previous page.
    #[n(3)]
    after: Option<PartitionKey>,
    /// The inclusive ranges to resolve. `None` selects all.
    #[n(4)]
    tokens: Option<BTreeMap<KeyspaceId, Vec<(Token, Token)>>>,
    /// Whether the repair ends an ownership transition. `None` means that it does if there is one.
    #[n(5)]
    ends_transition: Option<bool>,
}

impl Rpc for Request {
    const VERB: Verb = Verb::PaxosRepair;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Response;
}

#[derive(Debug, Default, PartialEq, Encode, Decode)]
pub(crate) struct Response {
    #[n(0)]
    now_micros: i64,
    /// The ceiling of each keyspace that has unrepaired ballots.
    #[n(1)]
    ceilings: KeyspaceBallots,
    /// The keyspaces whose state the member may have lost.
    #[n(2)]
    incomplete: BTreeSet<KeyspaceId>,
    /// The keyspaces in which a partition has no live quorum.
    #[n(3)]
    unavailable: BTreeSet<KeyspaceId>,
    /// The keyspaces in which a round failed otherwise.
    #[n(4)]
    failed: BTreeSet<KeyspaceId>,
    /// The end of this page, unless it is the last.
    #[n(5)]
    last_key: Option<PartitionKey>,
    /// The tokens of the rounds behind `unavailable` and `failed`, if the request has ranges.
    #[n(6)]
    failed_tokens: Option<BTreeMap<KeyspaceId, Vec<Token>>>,
}

type Result<T, E = PaxosRepairError> = std::result::Result<T, E>;

/// The reason that a Paxos repair was not recorded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PaxosRepairError {
    #[error(
        "the Paxos repair of keyspace {keyspace} needs a quorum of every range (unavailable \
         nodes: {unavailable:?}): start or remove them"
    )]
    NoQuorum { keyspace: String, unavailable: Vec<SocketAddr> },
    #[error(
        "the Paxos repair of keyspace {keyspace} needs data center {data_center} (unavailable \
         nodes: {unavailable:?}): {DATA_CENTER_REMEDY}"
    )]
    DataCenterDown { keyspace: String, data_center: String, unavailable: Vec<SocketAddr> },
    #[error(
        "the Paxos repair of keyspace {keyspace} did not finish on {nodes:?}, which are up: try \
         again, and look for a fault of their disks or links in `helenus status` and their logs"
    )]
    Unfinished { keyspace: String, nodes: Vec<SocketAddr> },
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

impl PaxosRepairError {
    /// Returns whether the repair may succeed later without a restart or an upgrade.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoQuorum { .. } | Self::DataCenterDown { .. } | Self::Unfinished { .. } => true,
            Self::Metadata(error) => error.is_retryable(),
        }
    }

    /// Describes what the periodic repair waits for, and the remedy.
    fn describe_wait(&self) -> String {
        let list = |nodes: &[SocketAddr]| {
            nodes.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(", ")
        };
        let reason = match self {
            Self::NoQuorum { keyspace, unavailable } => format!(
                "{}, which some ranges of keyspace {keyspace} need: start or remove each node",
                list(unavailable)
            ),
            Self::DataCenterDown { keyspace, data_center, unavailable } => format!(
                "data center {data_center}, which replicates keyspace {keyspace} (unavailable \
                 nodes: {}): {DATA_CENTER_REMEDY}",
                list(unavailable)
            ),
            Self::Unfinished { keyspace, nodes } => format!(
                "{} to finish the rounds of keyspace {keyspace}: look for a fault of disks or \
                 links in `helenus status` and the logs",
                list(nodes)
            ),
            Self::Metadata(error) => format!("the metadata log: {error}"),
        };
        format!("{reason}. Until then, some Paxos state cannot be purged")
    }
}

/// Runs Paxos repairs, takes part in those of other nodes, and purges the repaired state.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct PaxosRepair {
    pub cluster: ClusterContext,
    pub paxos: Arc<Paxos>,
    pub task_registry: Arc<TaskRegistry>,
}

async fn serve(context: &PaxosRepair, request: Request) -> Result<Response, ReplicaError> {
    context.cluster.replica.catch_up(request.epoch, STATUS_TIMEOUT).await?;
    let state = context.cluster.metadata().state();
    let store = &context.paxos.store;
    let mut response =
        Response { now_micros: context.cluster.clock.wall_micros(), ..Response::default() };
    for keyspace in state.user_keyspaces().map(|keyspace| keyspace.id) {
        let bounds = store.bounds(&state, keyspace);
        response.ceilings.extend(bounds.oldest_unrepaired().map(|_| (keyspace, bounds.ceiling)));
        response.incomplete.extend(bounds.is_incomplete().then_some(keyspace));
    }
    if request.bounds.is_empty() {
        return Ok(response);
    }
    for (keyspace, bound) in request.bounds.iter().filter(|_| request.after.is_none()) {
        store.raise_floor(*keyspace, *bound).await?;
    }
    debug_assert!(
        request.after.is_some()
            || request
                .bounds
                .iter()
                .all(|(keyspace, bound)| store.bounds(&state, *keyspace).floor >= *bound),
        "no new round can start below the bound once the scan begins"
    );
    let paxos = context.paxos.clone();
    let locator = context.cluster.locator.clone();
    response.failed_tokens = request.tokens.as_ref().map(|_| BTreeMap::new());
    let kind = if request.ends_transition == Some(false) {
        TransactionKind::Repair
    } else {
        TransactionKind::TransitionRepair
    };
    let scan = move || {
        let selected = request.tokens.iter().flatten();
        let selected: BTreeMap<KeyspaceId, TokenRanges> =
            selected.map(|(keyspace, ranges)| (*keyspace, TokenRanges::new(ranges))).collect();
        let mut rounds = Vec::new();
        let mut rows = 0;
        let end = paxos.store.scan(request.after, |key, table, stored| {
            let keyspace =
                state.schema.table_by_id(table).and_then(|t| state.schema.keyspace(&t.keyspace));
            if let Some((&keyspace, bound)) =
                keyspace.and_then(|k| request.bounds.get_key_value(&k.id))
                && selected.get(&keyspace).is_none_or(|tokens| tokens.contains(key.token))
                && let Ok(placement) = locator.placement(&state, keyspace)
                && let Some(scope) = stored
                    .unresolved_round(*bound, || !is_stable(&placement, key.token, &request.absent))
                && is_voter(placement.replicas(key.token.0), placement.local_index())
            {
                rounds.push((Partition { keyspace, table, key: key.clone() }, scope, *bound));
            }
            rows += 1;
            rows < PAGE_ROWS_MAX && rounds.len() < PAGE_ROUNDS_MAX
        });
        end.map(|end| (rounds, end))
    };
    let (rounds, (last_key, position)) =
        context.paxos.workers.disk().run(scan).await.map_err(ReplicaError::Pool)??;
    // The commits that the scan saw must survive a power loss.
    context.cluster.replica.wait_until_durable(position).await?;
    let run_round = |(partition, scope, bound): (Partition, Scope, Ballot)| async move {
        (
            partition.keyspace,
            partition.key.token,
            context.paxos.resolve(partition, scope, bound, kind).await,
        )
    };
    let rounds: Vec<_> = rounds.into_iter().map(run_round).collect();
    let mut rounds = futures_util::stream::iter(rounds).buffer_unordered(CONCURRENT_ROUNDS_MAX);
    while let Some((keyspace, token, result)) = rounds.next().await {
        let Err(error) = result else { continue };
        tracing::debug!(%error, "a round of a Paxos repair failed");
        match *error.kind {
            ErrorKind::Unavailable { .. } => response.unavailable.insert(keyspace),
            _ => response.failed.insert(keyspace),
        };
        if let Some(tokens) = &mut response.failed_tokens {
            tokens.entry(keyspace).or_default().push(token);
        }
    }
    Ok(Response { last_key, ..response })
}

/// Returns whether `node` votes for a range. The state of a former replica is irrelevant.
fn is_voter(replicas: &Replicas, node: Option<NodeIndex>) -> bool {
    replicas.natural.iter().chain(&replicas.pending).any(|index| Some(*index) == node)
}

fn whole_ring() -> TokenRanges {
    TokenRanges::new(&[TokenRanges::WHOLE_RING])
}

fn select_ranges(placement: &Placement, is_selected: impl Fn(&PlacedRange) -> bool) -> TokenRanges {
    let ranges = placement.ranges();
    ranges.iter().filter(|range| is_selected(range)).filter_map(PlacedRange::tokens).collect()
}

/// Returns the ranges for which `host` votes.
fn voted_ranges(placement: &Placement, host: HostId) -> TokenRanges {
    let index = placement.nodes.iter().position(|node| node.host_id == host);
    let index = index.and_then(|index| NodeIndex::try_from(index).ok());
    select_ranges(placement, |range| is_voter(&range.replicas, index))
}

/// Returns the nodes that can be in a quorum with this one.
fn fellow_voters(placement: &Placement) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::new();
    for PlacedRange { replicas, .. } in placement.ranges().iter() {
        if !is_voter(replicas, placement.local_index()) {
            continue;
        }
        let previous = replicas.previous.iter().flatten();
        let voters = replicas.natural.iter().chain(&replicas.pending).chain(previous);
        hosts.extend(voters.filter_map(|index| placement.node(*index)).map(|node| node.host_id));
    }
    hosts
}

/// Returns the ranges whose replicas the ownership transition changes.
fn moved_ranges(placement: &Placement) -> TokenRanges {
    select_ranges(placement, |range| range.replicas.previous.is_some())
}

/// Returns whether the replicas of `token` are not changing, and all take part in the repair.
fn is_stable(placement: &Placement, token: Token, absent: &BTreeSet<HostId>) -> bool {
    let replicas = placement.replicas(token.0);
    let mut natural = replicas.natural.iter().filter_map(|index| placement.node(*index));
    replicas.pending.is_empty()
        && replicas.previous.is_none()
        && !natural.any(|node| absent.contains(&node.host_id))
}

/// A keyspace that a [`Session`] repairs.
struct Target {
    bound: Ballot,
    placement: LocalArc<Placement>,
    /// The tokens whose bound is still lower.
    unrepaired: TokenRanges,
    /// Those of them whose quorums the participants intersect. It only shrinks, so that it stays
    /// within what the members were asked for on earlier pages.
    remaining: TokenRanges,
}

type Targets = BTreeMap<KeyspaceId, Target>;

/// The progress of one member, which resolves its partitions in token order.
#[derive(Default)]
struct MemberScan {
    /// The end of the last page.
    after: Option<PartitionKey>,
    is_done: bool,
    /// The ranges in which a round has failed.
    failed: BTreeMap<KeyspaceId, TokenRanges>,
}

impl MemberScan {
    /// Returns the tokens of a keyspace for which the member `host` may have unresolved rounds.
    fn unfinished(&self, host: HostId, keyspace: KeyspaceId, placement: &Placement) -> TokenRanges {
        let failed = self.failed.get(&keyspace).cloned().unwrap_or_default();
        if self.is_done {
            return failed;
        }
        let first = self.after.as_ref().map_or(Token(i64::MIN), |key| key.token);
        let unscanned = TokenRanges::new(&[(first, Token(i64::MAX))]);
        failed.union(&unscanned.intersection(&voted_ranges(placement, host)))
    }
}

/// One attempt of the leader.
struct Session<'a> {
    context: &'a PaxosRepair,
    state: &'a Arc<ClusterState>,
    /// The Status responses of the members that take part.
    participants: BTreeMap<HostId, Response>,
    /// The participants on which a round has failed.
    failed_hosts: BTreeSet<HostId>,
    /// Whether an ownership transition waits for this repair.
    ends_transition: bool,
    /// Whether the operator accepts losing the state of members that are down.
    is_forced: bool,
}

impl<'a> Session<'a> {
    async fn begin(context: &'a PaxosRepair, state: &'a Arc<ClusterState>) -> Session<'a> {
        let mut session = Session {
            context,
            state,
            participants: BTreeMap::new(),
            failed_hosts: BTreeSet::new(),
            ends_transition: false,
            is_forced: false,
        };
        let hosts = state.members.active().map(|member| member.host_id);
        let hosts: Vec<HostId> = hosts.filter(|host| context.cluster.is_up(host)).collect();
        let request = Request { epoch: state.required_epoch(), ..Request::default() };
        let responses = join_all(hosts.iter().map(|host| session.call(*host, &request))).await;
        let responses = hosts.into_iter().zip(responses);
        session.participants =
            responses.filter_map(|(host, response)| Some((host, response?))).collect();
        session
    }

    async fn call(&self, host: HostId, request: &Request) -> Option<Response> {
        let timeout = if request.bounds.is_empty() { STATUS_TIMEOUT } else { RESOLVE_TIMEOUT };
        let cluster = &self.context.cluster;
        let member = self.state.members.get(&host)?;
        let address = member.internode_address;
        let result = if host == cluster.metadata().host_id() {
            let serve = serve(self.context, request.clone());
            cluster.tasks.runtime().timeout(timeout, serve).await?.map_err(Into::into)
        } else {
            cluster.call(member, request.clone(), timeout).await
        };
        result
            .inspect_err(
                |error| tracing::debug!(peer = %address, %error, "Paxos repair request failed"),
            )
            .ok()
    }

    /// Returns the highest unrepaired ballot of each keyspace that has any.
    fn ceilings(&self) -> KeyspaceBallots {
        let mut ceilings = KeyspaceBallots::new();
        for (keyspace, ceiling) in self.participants.values().flat_map(|status| &status.ceilings) {
            ceilings
                .entry(*keyspace)
                .and_modify(|max| *max = *ceiling.max(max))
                .or_insert(*ceiling);
        }
        ceilings
    }

    /// Returns the tokens that only the repair at the end of the ownership transition may record.
    fn left_to_transition(&self, keyspace: KeyspaceId) -> TokenRanges {
        let Some(transition) = self.state.transition.as_ref().filter(|_| !self.ends_transition)
        else {
            return TokenRanges::default();
        };
        if transition.replications.contains_key(&keyspace) {
            return whole_ring();
        }
        let placement = self.context.cluster.locator.placement(self.state, keyspace);
        placement.map(|placement| moved_ranges(&placement)).unwrap_or_default()
    }

    /// Returns whether no range of a keyspace is [uncovered](Self::uncovered).
    fn covers(&self, keyspace: KeyspaceId, only_moved: bool) -> bool {
        let placement = self.context.cluster.locator.placement(self.state, keyspace).ok();
        placement
            .is_none_or(|placement| self.uncovered(keyspace, &placement, only_moved).is_empty())
    }

    /// Returns the ranges with a quorum that the participants do not intersect, globally or in a
    /// data center. With `only_moved`, considers only the quorums that the transition changes.
    fn uncovered(
        &self,
        keyspace: KeyspaceId,
        placement: &Placement,
        only_moved: bool,
    ) -> TokenRanges {
        let group_is_covered = |factor: usize,
                                replicas: &[NodeIndex],
                                data_center: Option<&String>| {
            let mut nodes = placement.resolve_nodes(replicas);
            nodes.retain(|node| {
                data_center.is_none_or(|name| node.data_center == *name)
                    && !self.state.members.is_being_removed(&node.host_id)
                    && (!self.is_forced || self.context.cluster.is_up(&node.host_id))
            });
            let statuses = || nodes.iter().filter_map(|node| self.participants.get(&node.host_id));
            let complete = statuses().filter(|status| !status.incomplete.contains(&keyspace));
            // Members that may have lost state count only if nothing more can be learned.
            statuses().count() == nodes.len()
                || intersects_quorums(factor, nodes.len(), complete.count())
        };
        let range_is_covered = |range: &Replicas| {
            let current = (!only_moved).then_some((&placement.factors, &range.natural));
            let previous =
                range.previous.as_ref().map(|nodes| (placement.factors_before_transition(), nodes));
            let has_moved = |data_center: &String| {
                let in_data_center = |nodes: &[NodeIndex]| -> BTreeSet<HostId> {
                    let nodes = placement.resolve_nodes(nodes).into_iter();
                    nodes
                        .filter(|node| node.data_center == *data_center)
                        .map(|node| node.host_id)
                        .collect()
                };
                previous.is_some_and(|(_, nodes)| {
                    in_data_center(nodes) != in_data_center(&range.natural)
                })
            };
            current.into_iter().chain(previous).all(|(factors, nodes)| {
                group_is_covered(factors.total(), nodes, None)
                    && match factors {
                        ReplicationFactors::Global(_) => true,
                        ReplicationFactors::PerDataCenter(factors) => {
                            factors.iter().all(|(name, factor)| {
                                only_moved && !has_moved(name)
                                    || group_is_covered(*factor, nodes, Some(name))
                            })
                        }
                    }
            })
        };
        select_ranges(placement, |range| !range_is_covered(&range.replicas))
    }

    /// Returns the request for the next page of `scan`. It has no bounds if nothing is left to do.
    fn page_request(&self, targets: &Targets, scan: &MemberScan) -> Request {
        let mut bounds = KeyspaceBallots::new();
        let mut tokens = BTreeMap::new();
        for (keyspace, target) in targets {
            let failed = scan.failed.get(keyspace).cloned().unwrap_or_default();
            let ranges = target.remaining.difference(&failed);
            if !ranges.is_empty() {
                bounds.insert(*keyspace, target.bound);
                tokens.insert(*keyspace, ranges.to_vec());
            }
        }
        let is_absent = |host: &HostId| {
            self.participants.get(host).is_none_or(|status| !status.incomplete.is_empty())
        };
        let hosts = self.state.members.active().map(|member| member.host_id);
        Request {
            epoch: self.state.required_epoch(),
            bounds,
            absent: hosts.filter(is_absent).collect(),
            after: scan.after.clone(),
            tokens: Some(tokens),
            ends_transition: Some(self.ends_transition),
        }
    }

    /// Returns the ranges of a keyspace that the failed rounds of a page hold back.
    ///
    /// The round for a decision fails unless it can commit every secondary, and the round for a lock
    /// unless it can resolve the primary. That keeps a bound from passing half a transaction.
    fn failed_ranges(
        &self,
        keyspace: KeyspaceId,
        placement: &Placement,
        page: &Response,
    ) -> TokenRanges {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::PaxosBoundPassesOpenDecision.is_active() {
            return TokenRanges::default();
        }
        if !page.failed.contains(&keyspace) && !page.unavailable.contains(&keyspace) {
            return TokenRanges::default();
        }
        let tokens = match page.failed_tokens.as_ref().and_then(|tokens| tokens.get(&keyspace)) {
            Some(tokens) => tokens.iter().map(|token| (*token, *token)).collect(),
            None => whole_ring(),
        };
        // Whole ranges keep the metadata small.
        let failed = select_ranges(placement, |range| {
            range.tokens().is_some_and(|range| tokens.overlaps(range))
        });
        // With a member that has lost state, a round needs every replica.
        let has_lost_state =
            self.participants.values().any(|status| status.incomplete.contains(&keyspace));
        if !self.is_forced || page.failed.contains(&keyspace) && !has_lost_state {
            return failed;
        }
        // This includes the ranges that do not move. A decision that outlived its abandoned lock would
        // commit half a transaction.
        tracing::warn!("forced operation: unfinished lightweight transactions may be lost");
        TokenRanges::default()
    }

    /// Has one member continue its `scan` until it is done or the monotonic `deadline` has passed.
    /// Returns `None` if the member failed.
    async fn resolve_on(
        &self,
        host: HostId,
        mut scan: MemberScan,
        targets: &Targets,
        deadline: Duration,
    ) -> Option<MemberScan> {
        while !scan.is_done && self.context.cluster.clock.monotonic() < deadline {
            let request = self.page_request(targets, &scan);
            if request.bounds.is_empty() {
                scan.is_done = true;
                break;
            }
            let page = self.call(host, &request).await?;
            // A member that loses state during the repair must not count toward it.
            if !page.incomplete.is_subset(&self.participants.get(&host)?.incomplete) {
                return None;
            }
            for (keyspace, target) in targets {
                let ranges = self.failed_ranges(*keyspace, &target.placement, &page);
                if !ranges.is_empty() {
                    let failed = scan.failed.entry(*keyspace).or_default();
                    *failed = failed.union(&ranges);
                }
            }
            scan.is_done = page.last_key.is_none();
            scan.after = page.last_key;
        }
        Some(scan)
    }

    /// Removes the ranges that all their members have resolved from `targets`, and returns the
    /// changes that record them.
    fn take_finished(
        &self,
        targets: &mut Targets,
        scans: &BTreeMap<HostId, MemberScan>,
    ) -> Vec<Change> {
        debug_assert!(
            self.participants.keys().all(|host| scans.contains_key(host)),
            "no participant is overlooked"
        );
        let mut changes = Vec::new();
        for (&keyspace, target) in targets {
            let mut finished = target.remaining.clone();
            for (host, scan) in scans {
                let unfinished = scan.unfinished(*host, keyspace, &target.placement);
                finished = finished.difference(&unfinished);
            }
            debug_assert!(
                finished.difference(&target.unrepaired).is_empty(),
                "a range is recorded once, and only below the bound"
            );
            debug_assert!(
                scans
                    .values()
                    .filter_map(|scan| scan.failed.get(&keyspace))
                    .all(|failed| failed.intersection(&finished).is_empty()),
                "a bound never passes a failed round"
            );
            debug_assert!(
                finished.intersection(&self.left_to_transition(keyspace)).is_empty(),
                "only the repair that ends a transition records its moved ranges"
            );
            let ballot = target.bound.0;
            if finished.covers(TokenRanges::WHOLE_RING) {
                changes.push(Change::PaxosRepaired { keyspace, ballot });
            } else if !finished.is_empty() {
                let tokens = finished.to_vec();
                changes.push(Change::PaxosRangesRepaired { keyspace, ballot, tokens });
            }
            target.unrepaired = target.unrepaired.difference(&finished);
            target.remaining = target.remaining.difference(&finished);
        }
        changes
    }

    /// Repairs each keyspace up to its bound, and records the ranges for which that succeeds.
    ///
    /// During an ownership transition, the repair that ends it fails if a moved range remains, and
    /// any other fails if an unmoved one does. If the ring changes, it records nothing further, but
    /// may succeed.
    async fn repair(mut self, bounds: KeyspaceBallots) -> Result<()> {
        let cluster = &self.context.cluster;
        let mut targets = Targets::new();
        for (keyspace, bound) in bounds {
            let Ok(placement) = cluster.locator.placement(self.state, keyspace) else { continue };
            let unrepaired = self.state.paxos_bounds(keyspace).below(bound.0);
            let unrepaired = unrepaired.difference(&self.left_to_transition(keyspace));
            let remaining = unrepaired.clone();
            targets.insert(keyspace, Target { bound, placement, unrepaired, remaining });
        }
        let mut scans = BTreeMap::<HostId, MemberScan>::new();
        loop {
            for (keyspace, target) in &mut targets {
                let uncovered = self.uncovered(*keyspace, &target.placement, false);
                target.remaining = target.remaining.difference(&uncovered);
            }
            let deadline = cluster.clock.monotonic() + CHECKPOINT_INTERVAL;
            let hosts: Vec<HostId> = self.participants.keys().copied().collect();
            let mut requests = Vec::with_capacity(hosts.len());
            for host in &hosts {
                let scan = scans.remove(host).unwrap_or_default();
                requests.push(self.resolve_on(*host, scan, &targets, deadline));
            }
            let results = join_all(requests).await;
            let has_lost_member = results.iter().any(Option::is_none);
            for (host, scan) in hosts.into_iter().zip(results) {
                if scan.is_none() {
                    self.participants.remove(&host);
                }
                scans.insert(host, scan.unwrap_or_default());
            }
            let changes = self.take_finished(&mut targets, &scans);
            if !changes.is_empty() {
                cluster
                    .commit_if_ring_unchanged(self.state.ring_epoch, |_| changes.clone())
                    .await?;
                self.context.paxos.metrics.repairs.increment();
            }
            if has_lost_member {
                // The others have relied on it in the ranges that they share, and must start those over.
                scans.clear();
            } else if scans.values().all(|scan| scan.is_done) {
                break;
            }
            if cluster.metadata().state().ring_epoch != self.state.ring_epoch {
                return Ok(());
            }
        }
        scans.retain(|_, scan| !scan.failed.is_empty());
        self.failed_hosts.extend(scans.into_keys());
        let is_incomplete = |target: &Target| {
            let needs_only_moved = self.ends_transition && !self.is_forced;
            let required =
                if needs_only_moved { moved_ranges(&target.placement) } else { whole_ring() };
            !target.unrepaired.intersection(&required).is_empty()
        };
        self.check(targets.iter().find(|(_, target)| is_incomplete(target)).map(|(id, _)| *id))
    }

    fn check_all_covered(&self, only_moved: bool) -> Result<()> {
        let keyspaces = self.state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty());
        self.check(keyspaces.map(|keyspace| keyspace.id).find(|id| !self.covers(*id, only_moved)))
    }

    fn check(&self, failed: Option<KeyspaceId>) -> Result<()> {
        let Some(keyspace) =
            self.state.user_keyspaces().find(|keyspace| Some(keyspace.id) == failed)
        else {
            return Ok(());
        };
        let mut unavailable = Vec::new();
        let mut nodes = Vec::new();
        for member in self.state.members.active() {
            let host = &member.host_id;
            if !self.context.cluster.is_up(host) {
                unavailable.push(member.internode_address);
            } else if !self.participants.contains_key(host) || self.failed_hosts.contains(host) {
                nodes.push(member.internode_address);
            }
        }
        let down_data_center = self.down_data_center(keyspace.id);
        let keyspace = keyspace.name.clone();
        if unavailable.is_empty() {
            return Err(PaxosRepairError::Unfinished { keyspace, nodes });
        }
        if let Some(data_center) = down_data_center {
            return Err(PaxosRepairError::DataCenterDown { keyspace, data_center, unavailable });
        }
        Err(PaxosRepairError::NoQuorum { keyspace, unavailable })
    }

    /// Returns a data center that replicates `keyspace`, and whose nodes are all down.
    fn down_data_center(&self, keyspace: KeyspaceId) -> Option<String> {
        let cluster = &self.context.cluster;
        let placement = cluster.locator.placement(self.state, keyspace).ok()?;
        let ReplicationFactors::PerDataCenter(factors) = &placement.factors else { return None };
        let is_down = |name: &String| {
            let mut nodes =
                placement.nodes.iter().filter(|node| node.data_center == *name).peekable();
            nodes.peek().is_some() && nodes.all(|node| !cluster.is_up(&node.host_id))
        };
        let (name, _) = factors.iter().find(|(name, factor)| **factor > 0 && is_down(name))?;
        Some(name.clone())
    }
}

impl PaxosRepair {
    /// Serves [`Verb::PaxosRepair`], and spawns the periodic repair and the purge. Called once.
    pub fn start(self: &Arc<Self>, verbs: &VerbRegistry) {
        let context = Arc::downgrade(self);
        verbs.serve(move |request: Request, _, responder| {
            let context =
                context.upgrade().ok_or_else(|| Failure::new(failure::STOPPING, "stopping"))?;
            responder.defer(async move { Ok(serve(&context, request).await?) })
        });
        let tasks = &self.cluster.tasks;
        let context = self.clone();
        let repair = Box::pin(async move {
            context.cluster.tasks.runtime().sleep(REPAIR_INTERVAL).await;
            context.cluster.run_job(PeriodicRepair { context: &context, wait: None }).await;
        });
        tasks.spawn("Paxos repair", tasks.cancel_on_stop(repair));
        let context = self.clone();
        let purge = Box::pin(async move {
            let state = context.cluster.metadata().state();
            context.cluster.run_job(Purge { context: &context, state }).await;
        });
        tasks.spawn_worker("helenus-paxos", tasks.cancel_on_stop(purge));
    }

    /// Repairs every ballot that was used before the ownership transition in `state`, at least in
    /// the ranges that it moves.
    ///
    /// A member reports its ceiling only after it has applied the ownership change, and from then
    /// on rejects the rounds that were planned without the new replicas.
    ///
    /// # Errors
    ///
    /// Fails if such a range has too few live replicas, or the metadata has no majority.
    pub fn repair_before_transition_ends<'a>(
        &'a self,
        state: &'a Arc<ClusterState>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            debug_assert!(
                state.transition.is_some(),
                "only a transition may skip previous replicas"
            );
            let mut session = Session::begin(self, state).await;
            session.ends_transition = true;
            session.is_forced = state.operations.active().any(|operation| operation.is_forced);
            session.check_all_covered(true)?;
            let mut bounds = session.ceilings();
            bounds.retain(|keyspace, _| {
                let placement = self.cluster.locator.placement(state, *keyspace);
                // A lock that is abandoned may have its decision in any keyspace.
                session.is_forced
                    || placement.is_ok_and(|placement| !moved_ranges(&placement).is_empty())
            });
            let now = self.cluster.clock.wall_micros();
            let lead = bounds.values().map(|bound| bound.0.saturating_sub(now) / 1_000_000).max();
            if let Some(seconds) = lead.filter(|seconds| *seconds > SKEW_WARNING_SECONDS) {
                tracing::warn!(
                    seconds,
                    "Paxos ballots are in the future because a clock was ahead: plain writes \
                 cannot overwrite conditional ones until then; see docs/operate/maintenance.md#clocks"
                );
            }
            session.repair(bounds).await
        })
    }

    /// Repairs every ballot of `keyspace` that was used before the fences in `state`. Returns
    /// `false` if an ownership transition affects the keyspace. Nothing is recorded if the ring changes.
    pub(crate) async fn repair_keyspace(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<bool> {
        let session = Session::begin(self, state).await;
        if !session.left_to_transition(keyspace).is_empty() {
            return Ok(false);
        }
        session.check(Some(keyspace).filter(|keyspace| !session.covers(*keyspace, false)))?;
        let mut bounds = session.ceilings();
        bounds.retain(|id, _| *id == keyspace);
        session.repair(bounds).await?;
        Ok(true)
    }

    /// Learns from the other replicas how high the ballots of this node's lost votes can be.
    ///
    /// The clock cannot tell, because ballots stay in the future after a clock is set back. A vote
    /// matters only as part of a quorum, so another member of that quorum has a ceiling above it.
    async fn confirm_lost_ballots(&self) -> Result<(), ReplicaError> {
        let store = &self.paxos.store;
        let keyspaces = store.keyspaces_with_estimated_loss();
        if keyspaces.is_empty() {
            return Ok(());
        }
        let metadata = self.cluster.metadata();
        let state = metadata.state();
        let session = Session::begin(self, &state).await;
        for keyspace in keyspaces {
            let Ok(placement) = self.cluster.locator.placement(&state, keyspace) else { continue };
            let uncovered = session.uncovered(keyspace, &placement, false);
            if !uncovered.intersection(&voted_ranges(&placement, metadata.host_id())).is_empty() {
                continue;
            }
            // Only a later repair makes up for the lost commits of the ballots up to the bound.
            let mut lost = Ballot(metadata.state().paxos_bounds(keyspace).highest()).next();
            for host in fellow_voters(&placement) {
                let status = session.participants.get(&host);
                let ceiling = status.and_then(|status| status.ceilings.get(&keyspace));
                lost = lost.max(ceiling.copied().unwrap_or_default());
            }
            store.raise_lost(keyspace, lost).await?;
            // Otherwise the replicas were chosen from an outdated ring, as after a rollback.
            if metadata.state().ring_epoch == state.ring_epoch {
                store.confirm_lost(keyspace);
            }
        }
        Ok(())
    }

    /// Runs the periodic repair now, on any member. Returns `false` if a change of the ring has
    /// prevented it.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if a keyspace has too few live replicas, even if
    /// only the absent ones may have unrepaired ballots.
    pub fn repair_old_ballots(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let metadata = self.cluster.metadata();
            let state = metadata.state();
            if state.transition.is_some() {
                return Ok(false);
            }
            let session = Session::begin(self, &state).await;
            session.check_all_covered(false)?;
            repair_old_ballots_where(session, |_| true).await?;
            Ok(metadata.state().ring_epoch == state.ring_epoch)
        })
    }

    /// Like [`PaxosRepair::repair_old_ballots`], but only for `keyspaces`.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if one of `keyspaces` has too few live replicas.
    pub fn repair_old_ballots_of<'a>(
        &'a self,
        keyspaces: &'a BTreeSet<KeyspaceId>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let metadata = self.cluster.metadata();
            let state = metadata.state();
            let session = Session::begin(self, &state).await;
            if keyspaces.iter().any(|id| !session.left_to_transition(*id).is_empty()) {
                return Ok(false);
            }
            session.check(keyspaces.iter().copied().find(|id| !session.covers(*id, false)))?;
            repair_old_ballots_where(session, |id| keyspaces.contains(id)).await?;
            Ok(metadata.state().ring_epoch == state.ring_epoch)
        })
    }
}

/// Repairs the ballots that are too old to belong to a running transaction.
async fn repair_old_ballots_where(
    session: Session<'_>,
    is_selected: impl Fn(&KeyspaceId) -> bool,
) -> Result<()> {
    let Session { context, state, .. } = session;
    #[cfg(feature = "fault-injection")]
    if InjectedFault::JobsWaitForAllNodes.is_active()
        && session.participants.len() < state.members.active().count()
    {
        return Ok(());
    }
    // The median keeps one fast clock from pushing the timestamps of a whole keyspace ahead.
    let mut clocks: Vec<i64> =
        session.participants.values().map(|status| status.now_micros).collect();
    clocks.sort();
    let Some(now) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return Ok(()) };
    let write_timeout = context.paxos.coordinator.longest_timeouts().write;
    let age = i64::try_from((write_timeout * 2).as_micros()).unwrap_or(i64::MAX);
    let ceilings = session.ceilings();
    let mut bounds = KeyspaceBallots::new();
    for keyspace in state.user_keyspaces().map(|keyspace| keyspace.id) {
        let repaired = state.paxos_bounds(keyspace);
        let highest = repaired.highest();
        // Once a transition has repaired ballots from the future, all new ones exceed those.
        let limit = if highest > now.saturating_add(age) {
            highest.saturating_add(REPAIR_INTERVAL.as_micros() as i64)
        } else {
            now.saturating_sub(age)
        };
        let ceiling = ceilings.get(&keyspace).copied().unwrap_or_default();
        // The ranges that lag catch up with the others, so that the keyspace has one bound again.
        let bound = ceiling.0.min(limit).max(highest);
        if bound > repaired.lowest() {
            bounds.insert(keyspace, Ballot(bound));
        }
    }
    bounds.retain(|keyspace, _| is_selected(keyspace));
    session.repair(bounds).await
}

/// Repairs old ballots while this node is the metadata leader.
struct PeriodicRepair<'a> {
    context: &'a PaxosRepair,
    /// Shows operators what the repair is waiting for. Exists only while it is.
    wait: Option<Task>,
}

impl PeriodicRepair<'_> {
    fn report_wait(&mut self, reason: Option<&str>) {
        let Some(reason) = reason else {
            if let Some(task) = self.wait.take() {
                tracing::info!("Paxos repair is no longer waiting on this node");
                task.finish(Ok(serde_json::Value::Null));
            }
            return;
        };
        if self.wait.is_none() {
            tracing::info!("Paxos repair is waiting for {reason}");
        }
        if let Some(task) = self.wait.take_if(|task| task.is_cancelled()) {
            task.finish(Err(format!("Paxos repair cannot be cancelled; it needs {reason}")));
        }
        let start = || self.context.task_registry.start(Self::KIND, "of lagging ranges".to_owned());
        self.wait.get_or_insert_with(start).set_waiting(Some(reason.to_owned()));
    }
}

/// What keeps a periodic repair from completing.
#[derive(Debug, thiserror::Error)]
#[error("waiting for {0}")]
struct Blocked(String);

impl Job for PeriodicRepair<'_> {
    type Error = Blocked;
    const KIND: &'static str = "Paxos repair";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, Blocked> {
        let metadata = self.context.cluster.metadata();
        let state = metadata.state();
        let mut reason = None;
        if metadata.raft_status().role == Role::Leader {
            let session = Session::begin(self.context, &state).await;
            let result = repair_old_ballots_where(session, |_| true).await;
            reason = result.err().map(|error| error.describe_wait());
        }
        self.report_wait(reason.as_deref());
        match reason {
            Some(reason) => Err(Blocked(reason)),
            None => Ok(Next::After(REPAIR_INTERVAL)),
        }
    }

    fn awaited(error: &Blocked) -> Option<&str> {
        Some(&error.0)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(REPAIR_INTERVAL, REPAIR_INTERVAL)
    }
}

/// Purges this node's Paxos state after each repair. Blocks on disk I/O.
struct Purge<'a> {
    context: &'a PaxosRepair,
    /// The state at the start of the last step.
    state: Arc<ClusterState>,
}

impl Job for Purge<'_> {
    type Error = ReplicaError;
    const KIND: &'static str = "purge of Paxos state";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, ReplicaError> {
        let PaxosRepair { cluster, paxos, .. } = self.context;
        let engine = cluster.replica.engine();
        self.state = cluster.metadata().state();
        paxos.store.recover_from_corruption(cluster.clock.wall_micros()).await?;
        self.context.confirm_lost_ballots().await?;
        let own_ranges = |keyspace| {
            let metadata = cluster.metadata();
            let placement = cluster.locator.placement(&metadata.state(), keyspace);
            placement
                .map(|placement| voted_ranges(&placement, metadata.host_id()))
                .unwrap_or_default()
        };
        if paxos.store.purge(&cluster.metadata().state(), own_ranges).await? {
            let table = Some(paxos_table::TABLE);
            let position = engine.flush(table).map_err(ReplicaError::Write)?;
            let signals = [engine.work_signal(JobKind::Flush), engine.progress_signal()];
            wait_for(signals, || engine.is_flushed(table, position).then_some(())).await;
            engine.compactions().compact(paxos_table::TABLE).map_err(ReplicaError::Write)?;
        }
        Ok(Next::After(REPAIR_INTERVAL))
    }

    async fn changed(&self) {
        let metadata = self.context.cluster.metadata();
        metadata
            .signal()
            .wait_until(|| metadata.state().has_paxos_repairs_since(&self.state))
            .await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(REPAIR_INTERVAL, REPAIR_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::encoding::{decode, encode};
    use helenus_storage::model::Slice;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let key = Some(PartitionKey { token: Token(-3), key: Slice::copy(b"key") });
        let ballots =
            KeyspaceBallots::from([(KeyspaceId(4), Ballot(9)), (KeyspaceId(5), Ballot(1))]);
        let absent = BTreeSet::from([HostId([7; 16])]);
        let tokens = Some([(KeyspaceId(4), vec![(Token(1), Token(2))])].into());
        let request = Request {
            epoch: 3,
            bounds: ballots.clone(),
            absent,
            after: key.clone(),
            tokens,
            ends_transition: Some(true),
        };
        assert_eq!(decode(&encode(&request)), Ok(request));
        let incomplete = [KeyspaceId(4)].into();
        let failed = [KeyspaceId(5)].into();
        let response = Response {
            now_micros: 8,
            ceilings: ballots,
            incomplete,
            unavailable: BTreeSet::new(),
            failed,
            last_key: key,
            failed_tokens: Some([(KeyspaceId(5), vec![Token(-4)])].into()),
        };
        assert_eq!(decode(&encode(&response)), Ok(response));
        assert!(decode::<Request>(&[0x83, 0, 0xBA, 0x7F, 0xFF, 0xFF, 0xFF]).is_err());
    }
}
