//! One Paxos repair on its coordinator, from the members' status to the recorded bounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::change::Change;
use helenus_cluster::placement::{NodeIndex, Placement, Replicas, ReplicationFactors};
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::stripe::LocalArc;
use helenus_storage::model::{KeyspaceId, PartitionKey, Token, TokenRanges};

use super::error::{PaxosRepairError, Result};
use super::message::{Request, Response};
use super::ranges::{moved_ranges, select_ranges, voted_ranges, whole_ring};
use super::server::serve;
use super::{KeyspaceBallots, PaxosRepair, STATUS_TIMEOUT};
use crate::{Ballot, intersects_quorums};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A long repair records the ranges that it has finished this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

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
    pub(super) after: Option<PartitionKey>,
    is_done: bool,
    /// The ranges in which a round has failed.
    pub(super) failed: BTreeMap<KeyspaceId, TokenRanges>,
}

impl MemberScan {
    /// Returns the tokens of a keyspace for which the member `host` may have unresolved rounds.
    pub(super) fn unfinished(
        &self,
        host: HostId,
        keyspace: KeyspaceId,
        placement: &Placement,
    ) -> TokenRanges {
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
pub(super) struct Session<'a> {
    pub(super) context: &'a PaxosRepair,
    pub(super) state: &'a Arc<ClusterState>,
    /// The Status responses of the members that take part.
    pub(super) participants: BTreeMap<HostId, Response>,
    /// The participants on which a round has failed.
    failed_hosts: BTreeSet<HostId>,
    /// Whether an ownership transition waits for this repair.
    pub(super) ends_transition: bool,
    /// Whether the operator accepts losing the state of members that are down.
    pub(super) is_forced: bool,
}

impl<'a> Session<'a> {
    pub(super) async fn begin(
        context: &'a PaxosRepair,
        state: &'a Arc<ClusterState>,
    ) -> Session<'a> {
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
    pub(super) fn ceilings(&self) -> KeyspaceBallots {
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
    pub(super) fn left_to_transition(&self, keyspace: KeyspaceId) -> TokenRanges {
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
    pub(super) fn covers(&self, keyspace: KeyspaceId, only_moved: bool) -> bool {
        let placement = self.context.cluster.locator.placement(self.state, keyspace).ok();
        placement
            .is_none_or(|placement| self.uncovered(keyspace, &placement, only_moved).is_empty())
    }

    /// Returns the ranges with a quorum that the participants do not intersect, globally or in a
    /// data center. With `only_moved`, considers only the quorums that the transition changes.
    pub(super) fn uncovered(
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
    pub(super) async fn repair(mut self, bounds: KeyspaceBallots) -> Result<()> {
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

    pub(super) fn check_all_covered(&self, only_moved: bool) -> Result<()> {
        let keyspaces = self.state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty());
        self.check(keyspaces.map(|keyspace| keyspace.id).find(|id| !self.covers(*id, only_moved)))
    }

    pub(super) fn check(&self, failed: Option<KeyspaceId>) -> Result<()> {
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
