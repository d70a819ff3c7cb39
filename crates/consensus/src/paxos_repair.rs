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
//! The members that take part must intersect every quorum. Then one of them holds each value that
//! was chosen below the bound, and no further one can be chosen there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::placement::{NodeIndex, Placement, Replicas, ReplicationFactors};
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::Partition;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Failure, Rpc, Verb, VerbRegistry};
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::wait_for;
use helenus_replica::{ClusterContext, ReplicaError, failure, paxos_table};
use helenus_request::error::ErrorKind;
use helenus_storage::JobKind;
use helenus_storage::model::{KeyspaceId, PartitionKey, Token};
use minicbor::{Decode, Encode};

use crate::{Ballot, Paxos, Scope, intersects_quorums};

const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
const SKEW_WARNING_SECONDS: i64 = 60;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits of one Resolve request.
const PAGE_ROWS_MAX: usize = 20_000;
const PAGE_ROUNDS_MAX: usize = 512;
const CONCURRENT_ROUNDS_MAX: usize = 128;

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
            Self::NoQuorum { .. } | Self::Unfinished { .. } => true,
            Self::Metadata(error) => error.is_retryable(),
        }
    }
}

/// Runs Paxos repairs, takes part in those of other nodes, and purges the repaired state.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct PaxosRepair {
    pub cluster: ClusterContext,
    pub paxos: Arc<Paxos>,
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
    let paxos = context.paxos.clone();
    let locator = context.cluster.locator.clone();
    let scan = move || {
        let mut rounds = Vec::new();
        let mut rows = 0;
        let end = paxos.store.scan(request.after, |key, table, stored| {
            let keyspace =
                state.schema.table_by_id(table).and_then(|t| state.schema.keyspace(&t.keyspace));
            if let Some((&keyspace, bound)) =
                keyspace.and_then(|k| request.bounds.get_key_value(&k.id))
                && let Ok(placement) = locator.placement(&state, keyspace)
                && let Some(scope) = stored
                    .unresolved_round(*bound, || !is_stable(&placement, key.token, &request.absent))
                && is_voter(&placement, key.token)
            {
                rounds.push((Partition { keyspace, table, key: key.clone() }, scope, *bound));
            }
            rows += 1;
            rows < PAGE_ROWS_MAX && rounds.len() < PAGE_ROUNDS_MAX
        });
        end.map(|end| (rounds, end))
    };
    let (rounds, (last_key, position)) =
        context.paxos.coordinator.workers.disk().run(scan).await.map_err(ReplicaError::Pool)??;
    // The commits that the scan saw must survive a power loss.
    context.cluster.replica.wait_until_durable(position).await?;
    let run_round = |(partition, scope, bound): (Partition, Scope, Ballot)| async move {
        (partition.keyspace, context.paxos.resolve(partition, scope, bound).await)
    };
    let rounds: Vec<_> = rounds.into_iter().map(run_round).collect();
    let mut rounds = futures_util::stream::iter(rounds).buffer_unordered(CONCURRENT_ROUNDS_MAX);
    while let Some((keyspace, result)) = rounds.next().await {
        let Err(error) = result else { continue };
        tracing::debug!(%error, "a round of a Paxos repair failed");
        match *error.kind {
            ErrorKind::Unavailable { .. } => response.unavailable.insert(keyspace),
            _ => response.failed.insert(keyspace),
        };
    }
    Ok(Response { last_key, ..response })
}

/// Returns whether this node votes for `token`. The state of a former replica is irrelevant.
fn is_voter(placement: &Placement, token: Token) -> bool {
    let replicas = placement.replicas(token.0);
    replicas
        .natural
        .iter()
        .chain(&replicas.pending)
        .any(|index| Some(*index) == placement.local_index())
}

/// Returns whether the replicas of `token` are not changing, and all take part in the repair.
fn is_stable(placement: &Placement, token: Token, absent: &BTreeSet<HostId>) -> bool {
    let replicas = placement.replicas(token.0);
    let mut natural = replicas.natural.iter().filter_map(|index| placement.node(*index));
    replicas.pending.is_empty()
        && replicas.previous.is_none()
        && !natural.any(|node| absent.contains(&node.host_id))
}

/// One attempt of the leader.
struct Session<'a> {
    context: &'a PaxosRepair,
    state: &'a Arc<ClusterState>,
    /// The Status responses of the members that take part.
    participants: BTreeMap<HostId, Response>,
    /// The participants on which a round has failed.
    failed_hosts: BTreeSet<HostId>,
    /// Whether the operator accepts losing the state of members that are down.
    is_forced: bool,
}

impl<'a> Session<'a> {
    async fn begin(context: &'a PaxosRepair, state: &'a Arc<ClusterState>) -> Session<'a> {
        let is_forced =
            state.transition.is_some() && state.operations.active().any(|op| op.is_forced);
        let mut session = Session {
            context,
            state,
            participants: BTreeMap::new(),
            failed_hosts: BTreeSet::new(),
            is_forced,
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
            cluster.tasks.runtime().timeout(timeout, serve).await?.map_err(|e| e.to_string())
        } else {
            cluster.call(member, request.clone(), timeout).await
        };
        result
            .inspect_err(
                |error| tracing::debug!(peer = %address, error, "Paxos repair request failed"),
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

    /// Returns whether the participants intersect every quorum of a keyspace, globally and in each
    /// data center. With `only_moved`, considers only the quorums that the transition changes.
    fn covers(&self, keyspace: KeyspaceId, only_moved: bool) -> bool {
        let Ok(placement) = self.context.cluster.locator.placement(self.state, keyspace) else {
            return true;
        };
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
        let range_is_covered = |range: &Arc<Replicas>| {
            let current = Some((&placement.factors, &range.natural)).filter(|_| !only_moved);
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
        placement.ranges().iter().all(|range| range_is_covered(&range.replicas))
    }

    /// Has one member resolve all its partitions. Returns the keyspaces in which a round failed, or
    /// `None` if the member failed.
    async fn resolve_on(&self, host: HostId, mut request: Request) -> Option<BTreeSet<KeyspaceId>> {
        let mut failed = BTreeSet::new();
        loop {
            let response = self.call(host, &request).await?;
            // A member that loses state during the repair must not count toward it.
            if !response.incomplete.is_subset(&self.participants.get(&host)?.incomplete) {
                return None;
            }
            // With a member that has lost state, a round needs every replica.
            let has_lost_state = |keyspace: &KeyspaceId| {
                self.participants.values().any(|status| status.incomplete.contains(keyspace))
            };
            for keyspace in response.failed.union(&response.unavailable) {
                if self.is_forced
                    && (!response.failed.contains(keyspace) || has_lost_state(keyspace))
                {
                    tracing::warn!(
                        "forced operation: unfinished lightweight transactions may be lost"
                    );
                } else {
                    request.bounds.remove(keyspace);
                    failed.insert(*keyspace);
                }
            }
            request.after = response.last_key;
            if request.after.is_none() || request.bounds.is_empty() {
                return Some(failed);
            }
        }
    }

    /// Repairs each keyspace up to its bound, and records those for which that succeeds.
    async fn repair(mut self, requested: KeyspaceBallots) -> Result<()> {
        let mut bounds = requested.clone();
        loop {
            bounds.retain(|keyspace, _| self.covers(*keyspace, false));
            if bounds.is_empty() {
                break;
            }
            let is_absent = |host: &HostId| {
                self.participants.get(host).is_none_or(|status| !status.incomplete.is_empty())
            };
            let absent = self
                .state
                .members
                .active()
                .map(|member| member.host_id)
                .filter(is_absent)
                .collect();
            let request = Request {
                epoch: self.state.required_epoch(),
                bounds: bounds.clone(),
                absent,
                after: None,
            };
            let hosts: Vec<HostId> = self.participants.keys().copied().collect();
            let results =
                join_all(hosts.iter().map(|host| self.resolve_on(*host, request.clone()))).await;
            if results.iter().all(Option::is_some) {
                for (host, failed) in hosts.iter().zip(results.into_iter().flatten()) {
                    bounds.retain(|keyspace, _| !failed.contains(keyspace));
                    if !failed.is_empty() {
                        self.failed_hosts.insert(*host);
                    }
                }
                break;
            }
            // The others have relied on the failed members, so they must start over without them.
            for (host, _) in hosts.iter().zip(results).filter(|(_, result)| result.is_none()) {
                self.participants.remove(host);
            }
        }
        if !bounds.is_empty() {
            let change = |(keyspace, bound): (&KeyspaceId, &Ballot)| Change::PaxosRepaired {
                keyspace: *keyspace,
                ballot: bound.0,
            };
            let changes = |_: &ClusterState| bounds.iter().map(change).collect();
            self.context.cluster.commit_if_ring_unchanged(self.state.ring_epoch, changes).await?;
            self.context.paxos.metrics.repairs.increment();
        }
        self.check(requested.into_keys().find(|keyspace| !bounds.contains_key(keyspace)))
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
        let keyspace = keyspace.name.clone();
        if unavailable.is_empty() {
            return Err(PaxosRepairError::Unfinished { keyspace, nodes });
        }
        Err(PaxosRepairError::NoQuorum { keyspace, unavailable })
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
            context.cluster.run_job(PeriodicRepair(&context)).await;
        });
        tasks.spawn("Paxos repair", tasks.cancel_on_stop(repair));
        let context = self.clone();
        let purge = Box::pin(async move {
            let state = context.cluster.metadata().state();
            context.cluster.run_job(Purge { context: &context, state }).await;
        });
        tasks.spawn_worker("helenus-paxos", tasks.cancel_on_stop(purge));
    }

    /// Repairs every ballot that was used before the ownership transition in `state`.
    ///
    /// A member reports its ceiling only after it has applied the ownership change, and from then
    /// on rejects the rounds that were planned without the new replicas.
    ///
    /// # Errors
    ///
    /// Fails if a keyspace has too few live replicas, or the metadata has no majority.
    pub async fn repair_before_transition_ends(&self, state: &Arc<ClusterState>) -> Result<()> {
        let session = Session::begin(self, state).await;
        session.check_all_covered(true)?;
        let mut bounds = session.ceilings();
        bounds.retain(|keyspace, _| {
            let placement = self.cluster.locator.placement(state, *keyspace);
            placement.is_ok_and(|placement| {
                placement.ranges().iter().any(|range| range.replicas.previous.is_some())
            })
        });
        let now = self.cluster.clock.wall_micros();
        let lead = bounds.values().map(|bound| bound.0.saturating_sub(now) / 1_000_000).max();
        if let Some(seconds) = lead.filter(|seconds| *seconds > SKEW_WARNING_SECONDS) {
            tracing::warn!(
                seconds,
                "Paxos ballots are in the future because a clock was ahead: plain writes \
                 cannot overwrite conditional ones until then; see docs/clocks.md"
            );
        }
        session.repair(bounds).await
    }

    /// Repairs every ballot of `keyspace` that was used before the fences in `state`, which must
    /// have no ownership transition. Nothing is recorded if the ring changes.
    pub(crate) async fn repair_keyspace(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<()> {
        let session = Session::begin(self, state).await;
        session.check(Some(keyspace).filter(|keyspace| !session.covers(*keyspace, false)))?;
        let mut bounds = session.ceilings();
        bounds.retain(|id, _| *id == keyspace);
        session.repair(bounds).await
    }

    /// Runs the periodic repair now, on any member. Returns `false` if a change of the ring has
    /// prevented it.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if a keyspace has too few live replicas, even if
    /// only the absent ones may have unrepaired ballots.
    pub async fn repair_old_ballots(&self) -> Result<bool> {
        let metadata = self.cluster.metadata();
        let state = metadata.state();
        if state.transition.is_some() {
            return Ok(false);
        }
        let session = Session::begin(self, &state).await;
        session.check_all_covered(false)?;
        repair_old_ballots_in(session).await?;
        Ok(metadata.state().ring_epoch == state.ring_epoch)
    }

    /// Like [`PaxosRepair::repair_old_ballots`], but only for `keyspaces`.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if one of `keyspaces` has too few live replicas.
    pub async fn repair_old_ballots_of(&self, keyspaces: &BTreeSet<KeyspaceId>) -> Result<bool> {
        let metadata = self.cluster.metadata();
        let state = metadata.state();
        if state.transition.is_some() {
            return Ok(false);
        }
        let session = Session::begin(self, &state).await;
        session.check(keyspaces.iter().copied().find(|id| !session.covers(*id, false)))?;
        repair_old_ballots_where(session, |id| keyspaces.contains(id)).await?;
        Ok(metadata.state().ring_epoch == state.ring_epoch)
    }
}

/// Repairs the ballots that are too old to belong to a running transaction.
async fn repair_old_ballots_in(session: Session<'_>) -> Result<()> {
    repair_old_ballots_where(session, |_| true).await
}

async fn repair_old_ballots_where(
    session: Session<'_>,
    is_selected: impl Fn(&KeyspaceId) -> bool,
) -> Result<()> {
    let Session { context, state, .. } = session;
    // The median keeps one fast clock from pushing the timestamps of a whole keyspace ahead.
    let mut clocks: Vec<i64> =
        session.participants.values().map(|status| status.now_micros).collect();
    clocks.sort_unstable();
    let Some(now) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return Ok(()) };
    let write_timeout = context.paxos.coordinator.longest_timeouts().write;
    let age = i64::try_from((write_timeout * 2).as_micros()).unwrap_or(i64::MAX);
    let mut bounds = session.ceilings();
    bounds.retain(|keyspace, bound| {
        let repaired = state.paxos_repaired(*keyspace);
        // Once a transition has repaired ballots from the future, all new ones exceed those.
        let limit = if repaired > now.saturating_add(age) {
            repaired.saturating_add(REPAIR_INTERVAL.as_micros() as i64)
        } else {
            now.saturating_sub(age)
        };
        *bound = Ballot(bound.0.min(limit));
        bound.0 > repaired
    });
    bounds.retain(|keyspace, _| is_selected(keyspace));
    session.repair(bounds).await
}

/// Repairs old ballots while this node is the metadata leader.
struct PeriodicRepair<'a>(&'a PaxosRepair);

impl Job for PeriodicRepair<'_> {
    type Error = String;
    const KIND: &'static str = "Paxos repair";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, String> {
        let metadata = self.0.cluster.metadata();
        let state = metadata.state();
        if metadata.raft_status().role == Role::Leader && state.transition.is_none() {
            let result = repair_old_ballots_in(Session::begin(self.0, &state).await).await;
            result.map_err(|e| format!("Paxos state cannot be purged and grows on disk: {e}"))?;
        }
        Ok(Next::After(REPAIR_INTERVAL))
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
        let PaxosRepair { cluster, paxos } = self.context;
        let engine = cluster.replica.engine();
        self.state = cluster.metadata().state();
        paxos.store.recover_from_corruption(cluster.clock.wall_micros()).await?;
        if paxos.store.purge(&cluster.metadata().state()).await? {
            let table = Some(paxos_table::TABLE);
            let position = engine.flush(table).map_err(ReplicaError::Write)?;
            let signals = [engine.work_signal(JobKind::Flush), engine.progress_signal()];
            wait_for(signals, || engine.is_flushed(table, position).then_some(())).await;
            engine.compact(paxos_table::TABLE).map_err(ReplicaError::Write)?;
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
    use helenus_encoding::{decode, encode};
    use helenus_storage::model::Slice;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let key = Some(PartitionKey { token: Token(-3), key: Slice::copy(b"key") });
        let ballots =
            KeyspaceBallots::from([(KeyspaceId(4), Ballot(9)), (KeyspaceId(5), Ballot(1))]);
        let absent = BTreeSet::from([HostId([7; 16])]);
        let request = Request { epoch: 3, bounds: ballots.clone(), absent, after: key.clone() };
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
        };
        assert_eq!(decode(&encode(&response)), Ok(response));
        assert!(decode::<Request>(&[0x83, 0, 0xBA, 0x7F, 0xFF, 0xFF, 0xFF]).is_err());
    }
}
