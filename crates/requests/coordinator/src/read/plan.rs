//! Read planning: splits a read into subreads and selects the replicas for each.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::placement::{NodeIndex, NodeIndexes, Placement, ReplicaNode, Replicas};
use helenus_platform::clock::Clock;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::stripe::LocalArc;
use helenus_replica::LocalReplica;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{KeyspaceId, PartitionBound, PartitionKey, Token};
use helenus_storage::read::RowFilter;
use helenus_storage::{Partitions, ReadCommand, RowSelection};
use smallvec::SmallVec;

use super::{
    ReadParams, ReadReplica, ReadServices, ReplicaCandidates, ReplicaRank, SpeculativeRetryPolicy,
    Subread,
};
use crate::views::ScanReplicas;

/// Remote reads load the peer and the network, so the local replica's latency rank is lowered by
/// this many steps (each a factor of two). Peers are preferred once local latency reaches 64 ms.
const LOCAL_RANK_BONUS: u32 = 2;
/// The request for each page repeats all keys of its subread.
const SUBREAD_KEYS_MAX: usize = 256;
/// Keeps the planning of a search linear in the number of ranges.
const SEARCH_GROUPS_TRIED_MAX: usize = 64;

/// The subreads of a replicated read, in read order.
#[derive(Debug)]
pub(super) struct ReadPlan {
    pub(super) keyspace: KeyspaceId,
    pub(super) subreads: Vec<Subread>,
    /// Placement epoch.
    pub(super) epoch: u64,
}

/// The way in which a read starts.
pub(super) enum Route {
    Local,
    Point(PointPlan),
    Replicas(ReadPlan),
}

/// A token range whose partial aggregates any of the same nodes can compute.
#[derive(Debug, Clone)]
pub struct ScanRange {
    /// The start bound.
    pub start: PartitionBound,
    /// The end bound.
    pub end: PartitionBound,
    /// Live replicas, preferred first. If there are none, the coordinator must read the range. One
    /// that is slower than another does not count as near.
    pub replicas: Arc<[ReadReplica]>,
}

#[derive(Clone, Copy)]
struct PlanOptions {
    /// Whether this node's rank ignores its disk latency.
    prefer_local: bool,
    /// Whether a range read gives up all spare replicas but one in order to send fewer requests.
    merge_ranges: bool,
}

/// Consecutive partitions that are read from the same nodes.
struct ReplicaGroup {
    partitions: Partitions,
    nodes: NodeIndexes,
}

impl ReplicaGroup {
    /// Extends this range to the end of a later one if both have the same nodes. With `merge_ranges`,
    /// their common nodes suffice if they include a spare, and those that are needed from this rack.
    fn try_extend(
        &mut self,
        later: &ReplicaGroup,
        placement: &Placement,
        block_for: &BlockFor,
        merge_ranges: bool,
    ) -> bool {
        let (Partitions::Range { end, .. }, Partitions::Range { end: later_end, .. }) =
            (&mut self.partitions, &later.partitions)
        else {
            return false;
        };
        let common: NodeIndexes =
            self.nodes.iter().copied().filter(|index| later.nodes.contains(index)).collect();
        let near_count = |nodes: &[NodeIndex]| {
            let is_near = |index: &&_| placement.node(**index).is_some_and(|node| node.is_near);
            nodes.iter().filter(is_near).count().min(block_for.total())
        };
        let is_extended = self.nodes == later.nodes
            || merge_ranges
                && near_count(&common) == near_count(&self.nodes).max(near_count(&later.nodes))
                && has_spare(placement, block_for, &common);
        if is_extended {
            *end = later_end.clone();
            self.nodes = common;
        }
        is_extended
    }

    /// Returns the part of `command` that reads these partitions.
    fn into_subread(
        self,
        command: &ReadCommand,
        placement: &Placement,
        block_for: &BlockFor,
        rank: &dyn Fn(&ReplicaNode) -> ReplicaRank,
    ) -> Subread {
        let affinity = affinity_key(&self.partitions);
        let contacts = order_candidates(placement, block_for, self.nodes, affinity, rank);
        Subread { command: command.for_partitions(self.partitions), contacts }
    }
}

type ReplicaGroups = SmallVec<ReplicaGroup, 1>;

/// Selects the replicas of reads by their placement, liveness and observed latency.
pub struct ReadPlanner {
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) replica: LocalReplica,
    pub(crate) locator: Arc<ReplicaLocator>,
    pub(crate) clock: Arc<dyn Clock>,
    /// `None` on a standalone node.
    pub(crate) reads: Option<Arc<ReadServices>>,
}

/// Whether a read must list its subreads and record trace events, which a point read does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracing {
    On,
    Off,
}

impl ReadPlanner {
    /// Splits the token range of an aggregate query by replica set, in token order.
    ///
    /// Replicas that are sick, have missed writes or are in other data centers are listed only if
    /// there are no others. Until all members support partial aggregates, no replicas are listed.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some range are up, or if `command` does not select a range.
    pub fn plan_scan(
        &self,
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: &ReadCommand,
    ) -> Result<Vec<ScanRange>> {
        let Partitions::Range { start, end } = &command.partitions else {
            return Err(Error::server("a scan requires a token range"));
        };
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace)?;
        if placement.is_local_only() || consistency == Consistency::NodeLocal {
            let start = start.clone();
            let end = end.clone();
            return Ok(vec![ScanRange { start, end, replicas: Arc::default() }]);
        }
        let block_for = placement.block_for(consistency);
        let now = self.clock.monotonic();
        let groups = self.group_ranges(&placement, &block_for, consistency, false, (start, end))?;
        let to_range = |group: ReplicaGroup| {
            let affinity = affinity_key(&group.partitions);
            let Partitions::Range { start, end } = group.partitions else {
                debug_assert!(false, "a scan is grouped by token range");
                return None;
            };
            let mut ranked: Vec<_> = (group.nodes.iter())
                .filter_map(|index| {
                    let node = placement.node(*index)?;
                    let rank = self.replica_rank(node, now);
                    let tier = (rank.is_failing(), !node.is_local_dc, rank.sickness, rank.is_stale);
                    let order = (rank.latency, !node.is_self, !node.is_near, mix(affinity, *index));
                    Some((tier, order, node))
                })
                .collect();
            ranked.sort_unstable_by_key(|(tier, order, _)| (*tier, *order));
            let best = ranked.chunk_by(|a, b| a.0 == b.0).next().unwrap_or_default();
            let latency_min = best.first().map(|(_, order, _)| order.0);
            let to_replica = |(_, order, node): &(_, (u32, _, _, _), &ReplicaNode)| ReadReplica {
                is_near: node.is_near && Some(order.0) == latency_min,
                ..ReadReplica::from(*node)
            };
            let replicas = best.iter().map(to_replica).collect();
            Some(ScanRange { start, end, replicas })
        };
        Ok(groups.into_iter().filter_map(to_range).collect())
    }

    /// Returns the subreads that [`Coordinator::read`](crate::Coordinator::read) would start now,
    /// or `None` if this node would read alone. Sends no request.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up.
    pub fn explain_read(
        &self,
        keyspace: KeyspaceId,
        command: &ReadCommand,
        params: &ReadParams<'_>,
    ) -> Result<Option<Vec<Subread>>> {
        // A traced read contacts the same replicas as a point read, and lists them.
        match self.plan_read(keyspace, command, params, Tracing::On)? {
            Route::Local => Ok(None),
            Route::Replicas(plan) => Ok(Some(plan.subreads)),
            Route::Point(_) => Err(Error::server("a traced read was planned as a point read")),
        }
    }

    /// Returns the peers that satisfy `consistency` for a whole token range together with this node,
    /// and the epoch of that plan. Returns `None` if it needs none, or others in different places.
    pub(super) fn plan_digests(
        &self,
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: &ReadCommand,
    ) -> Option<(Vec<ReadReplica>, u64)> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace).ok()?;
        if placement.block_for(consistency).total() <= 1
            || self.replica.engine().integrity().is_incomplete(command.table, &command.partitions)
        {
            return None;
        }
        let options = PlanOptions { prefer_local: true, merge_ranges: true };
        let subreads = self.plan_subreads(&placement, consistency, command, options).ok()?;
        let [Subread { contacts, .. }] = subreads.as_slice() else { return None };
        let mut peers = contacts.replicas.get(..contacts.block_for)?.to_vec();
        peers.remove(peers.iter().position(|replica| replica.is_self)?);
        Some((peers, state.required_epoch()))
    }

    /// Records that a replica has not answered a step of an aggregate within `elapsed`.
    pub fn record_slow_replica(&self, replica: &ReadReplica, elapsed: Duration) {
        if let Some(reads) = &self.reads {
            reads.latencies.record_failure(&replica.host_id, elapsed, self.clock.monotonic());
        }
    }

    /// Plans a replicated read to replace a local one.
    ///
    /// Returns `None` if there is no other replica, and at NODE_LOCAL.
    pub(super) fn plan_failover(
        &self,
        keyspace: KeyspaceId,
        command: &ReadCommand,
        params: &ReadParams<'_>,
    ) -> Result<Option<ReadPlan>> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace)?;
        if placement.is_local_only()
            || self.reads.is_none()
            || params.consistency == Consistency::NodeLocal
        {
            return Ok(None);
        }
        let prefer_local = is_speculation_disabled(params.speculative_retry);
        let options = PlanOptions { prefer_local, merge_ranges: false };
        let subreads = self.plan_subreads(&placement, params.consistency, command, options)?;
        let has_spare =
            |subread: &Subread| subread.contacts.replicas.len() > subread.contacts.block_for;
        let epoch = state.required_epoch();
        Ok(subreads.iter().any(has_spare).then_some(ReadPlan { keyspace, subreads, epoch }))
    }

    /// Plans a read that needs the response of each replica that `scan` has chosen.
    pub(super) fn plan_view_scan(&self, scan: &ScanReplicas, command: &ReadCommand) -> ReadPlan {
        let placement = &scan.placement;
        let mut groups = ReplicaGroups::new();
        if let Partitions::Range { start, end } = &command.partitions {
            for (start, end, replicas) in placement.ranges_between(start, end) {
                let nodes = scan.readers(replicas);
                groups.push(ReplicaGroup { partitions: Partitions::Range { start, end }, nodes });
            }
        }
        for key in command.partitions.keys() {
            add_key(&mut groups, key, scan.readers(placement.replicas(key.token.0)));
        }
        let now = self.clock.monotonic();
        let rank = |node: &ReplicaNode| self.replica_rank(node, now);
        let to_subread = |group: ReplicaGroup| {
            let block_for = BlockFor::Any(group.nodes.len());
            group.into_subread(command, placement, &block_for, &rank)
        };
        let subreads = groups.into_iter().map(to_subread).collect();
        ReadPlan { keyspace: scan.keyspace, subreads, epoch: scan.epoch }
    }

    /// Selects the replicas of a read. Only the executor records trace events.
    pub(super) fn plan_read(
        &self,
        keyspace: KeyspaceId,
        command: &ReadCommand,
        params: &ReadParams<'_>,
        tracing: Tracing,
    ) -> Result<Route> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace)?;
        let consistency = params.consistency;
        let prefer_local = is_speculation_disabled(params.speculative_retry)
            || consistency == Consistency::NodeLocal;
        let block_for = placement.block_for(consistency);
        if block_for.total() > 1
            && tracing == Tracing::Off
            && let Some(key) = point_read_key(&placement, &block_for, command, params)
        {
            let started_at = self.clock.monotonic();
            let mut nodes = self.live_replicas(&placement, &block_for, consistency, key)?;
            let rank = |node: &ReplicaNode| self.read_rank(node, prefer_local, started_at);
            sort_candidates(&placement, &block_for, &mut nodes, key.token.0 as u64, &rank);
            let speculation = parse_speculation(params.speculative_retry);
            if nodes.first().copied() == placement.local_index()
                && speculation != SpeculativeRetryPolicy::Always
            {
                let block_for = block_for.total();
                let epoch = state.required_epoch();
                let plan =
                    PointPlan { placement, nodes, block_for, epoch, speculation, started_at };
                return Ok(Route::Point(plan));
            }
        }
        // One response must suffice, and this node must be a replica.
        let is_local = |key: &PartitionKey| {
            block_for.total() <= 1
                && (placement.is_local_only()
                    || is_local_replica(&placement, placement.replicas(key.token.0)))
        };
        let is_all_local = match &command.partitions {
            Partitions::Single(key) => is_local(key),
            Partitions::Many(keys) => keys.iter().all(is_local),
            Partitions::Range { start, end } => {
                // An aggregate runs on a replica of its range. Other range reads keep their spare
                // replicas unless this node has all of the data.
                let is_local_range = || {
                    let mut ranges = placement.ranges_between(start, end);
                    ranges.all(|(_, _, replicas)| is_local_replica(&placement, replicas))
                };
                block_for.total() <= 1
                    && (placement.is_local_only()
                        || placement.is_local_everywhere()
                        || params.yield_per_page && is_local_range())
                    && (prefer_local || !self.is_local_disk_slow(&placement))
            }
        };
        let is_incomplete =
            self.replica.engine().integrity().is_incomplete(command.table, &command.partitions)
                && self.reads.is_some()
                && consistency != Consistency::NodeLocal;
        let is_impaired = || {
            !placement.is_local_only()
                && consistency != Consistency::NodeLocal
                && self.locator.conditions(&self.metadata.host_id()).impairs_reads()
        };
        if is_all_local && !is_incomplete && !is_impaired() {
            return Ok(Route::Local);
        }
        let options = PlanOptions { prefer_local, merge_ranges: !is_incomplete };
        let subreads = match (&command.selection, &command.partitions) {
            (RowSelection::Filter(filter), Partitions::Range { .. })
                if filter.ranking().is_some() && !is_incomplete =>
            {
                self.plan_search(&placement, consistency, command, &**filter, prefer_local)?
            }
            _ => self.plan_subreads(&placement, consistency, command, options)?,
        };
        Ok(Route::Replicas(ReadPlan { keyspace, subreads, epoch: state.required_epoch() }))
    }

    /// Splits `command` into subreads with their replicas, even if all data is local.
    fn plan_subreads(
        &self,
        placement: &Placement,
        consistency: Consistency,
        command: &ReadCommand,
        PlanOptions { prefer_local, merge_ranges }: PlanOptions,
    ) -> Result<Vec<Subread>> {
        let block_for = placement.block_for(consistency);
        let groups = match &command.partitions {
            Partitions::Range { start, end } => {
                self.group_ranges(placement, &block_for, consistency, merge_ranges, (start, end))?
            }
            listed => {
                let mut groups = ReplicaGroups::new();
                for key in listed.keys() {
                    let nodes = self.live_replicas(placement, &block_for, consistency, key)?;
                    add_key(&mut groups, key, nodes);
                }
                groups
            }
        };
        let now = self.clock.monotonic();
        let rank = |node: &ReplicaNode| self.read_rank(node, prefer_local, now);
        let to_subread =
            |group: ReplicaGroup| group.into_subread(command, placement, &block_for, &rank);
        let mut subreads = Vec::with_capacity(groups.len());
        subreads.extend(groups.into_iter().map(to_subread));
        Ok(subreads)
    }

    /// Splits a ranked search over a token range. Its rows need no order, and a search costs about the
    /// same in any share of a replica, so a subread takes ranges that are not adjacent too.
    #[cold]
    fn plan_search(
        &self,
        placement: &Placement,
        consistency: Consistency,
        command: &ReadCommand,
        filter: &dyn RowFilter,
        prefer_local: bool,
    ) -> Result<Vec<Subread>> {
        let Partitions::Range { start, end } = &command.partitions else {
            unreachable!("the caller has matched a range");
        };
        let block_for = placement.block_for(consistency);
        let mut groups: Vec<(ReplicaGroup, Vec<(Token, Token)>)> = Vec::new();
        let mut covered = None;
        for range in self.group_ranges(placement, &block_for, consistency, false, (start, end))? {
            let tokens = range.partitions.token_bounds();
            // The range after the highest token is empty, but its bounds include that token.
            if covered.replace(tokens.1).is_some_and(|covered| covered >= tokens.0) {
                break;
            }
            let mut earlier = groups.iter_mut().rev().take(SEARCH_GROUPS_TRIED_MAX);
            match earlier.find_map(|(group, ranges)| {
                group.try_extend(&range, placement, &block_for, true).then_some(ranges)
            }) {
                Some(ranges) => ranges.push(tokens),
                None => groups.push((range, vec![tokens])),
            }
        }
        let now = self.clock.monotonic();
        let rank = |node: &ReplicaNode| self.read_rank(node, prefer_local, now);
        let to_subread = |(group, tokens): (ReplicaGroup, Vec<_>)| {
            let mut subread = group.into_subread(command, placement, &block_for, &rank);
            if tokens.len() > 1 {
                let Some(filter) = filter.rank_within(tokens) else {
                    unreachable!("the filter has a ranking");
                };
                subread.command.selection = RowSelection::Filter(filter);
            }
            subread
        };
        Ok(groups.into_iter().map(to_subread).collect())
    }

    /// Orders the voters of a Paxos round: this node first, then like the replicas of a read.
    pub fn sort_voters(&self, placement: &Placement, voters: &mut [NodeIndex], token: i64) {
        let now = self.clock.monotonic();
        voters.sort_by_cached_key(|index| {
            let node = placement.node(*index)?;
            let rank = self.replica_rank(node, now);
            Some((
                !node.is_self,
                rank.is_failing(),
                !node.is_local_dc,
                rank,
                !node.is_near,
                mix(token as u64, *index),
            ))
        });
    }

    fn read_rank(&self, node: &ReplicaNode, prefer_local: bool, now: Duration) -> ReplicaRank {
        let mut rank = self.replica_rank(node, now);
        if prefer_local && node.is_self {
            rank.latency = 0;
        }
        rank
    }

    fn replica_rank(&self, node: &ReplicaNode, now: Duration) -> ReplicaRank {
        let Some(reads) = &self.reads else { return ReplicaRank::default() };
        let mut rank = reads.rank(&node.host_id, now);
        if node.is_self {
            rank.latency = rank.latency.saturating_sub(LOCAL_RANK_BONUS);
        } else if node.is_near
            && rank.latency > 0
            && !reads.latencies.is_suspended(&node.host_id, now)
        {
            rank.latency = 0;
        }
        rank
    }

    /// Returns whether recent local disk latency makes peers preferable.
    fn is_local_disk_slow(&self, placement: &Placement) -> bool {
        let local = placement.local_index().and_then(|local| placement.node(local));
        !placement.is_local_only()
            && local
                .is_some_and(|local| self.replica_rank(local, self.clock.monotonic()).latency > 0)
    }

    /// Returns whether this node alone would serve a read of any partitions of `keyspace`, provided
    /// that their table is complete.
    pub(crate) fn reads_all_locally(
        &self,
        keyspace: KeyspaceId,
        consistency: Consistency,
    ) -> Result<bool> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace)?;
        if consistency.is_serial() || placement.block_for(consistency).total() > 1 {
            return Ok(false);
        }
        Ok(placement.is_local_only()
            || (placement.is_local_everywhere()
                && !self.locator.conditions(&self.metadata.host_id()).impairs_reads()))
    }

    /// Returns the live replicas of `key`, or Unavailable if they are too few.
    fn live_replicas(
        &self,
        placement: &Placement,
        block_for: &BlockFor,
        consistency: Consistency,
        key: &PartitionKey,
    ) -> Result<NodeIndexes> {
        let replicas = placement.replicas(key.token.0);
        #[cfg_attr(not(feature = "fault-injection"), expect(unused_mut, reason = "see below"))]
        let mut nodes = self.locator.alive(placement, &replicas.natural);
        #[cfg(feature = "fault-injection")]
        if InjectedFault::PartitionReadFromPendingReplica.is_active() {
            nodes.extend(self.locator.alive(placement, &replicas.pending));
        }
        placement.ensure_available(consistency, block_for, &nodes)?;
        Ok(nodes)
    }

    /// Merges adjacent ranges as far as [`ReplicaGroup::try_extend`] allows.
    fn group_ranges(
        &self,
        placement: &Placement,
        block_for: &BlockFor,
        consistency: Consistency,
        merge_ranges: bool,
        (start, end): (&PartitionBound, &PartitionBound),
    ) -> Result<ReplicaGroups> {
        let mut groups = ReplicaGroups::new();
        for (start, end, replicas) in placement.ranges_between(start, end) {
            let mut nodes = self.locator.alive(placement, &replicas.natural);
            #[cfg(feature = "fault-injection")]
            if InjectedFault::RangeReadFromPendingReplica.is_active() {
                nodes.extend(self.locator.alive(placement, &replicas.pending));
            }
            placement.ensure_available(consistency, block_for, &nodes)?;
            nodes.retain(|index| placement.count_toward(block_for, &[*index]) > 0);
            nodes.sort_unstable();
            let range = ReplicaGroup { partitions: Partitions::Range { start, end }, nodes };
            let last = groups.last_mut();
            if !last.is_some_and(|last| last.try_extend(&range, placement, block_for, merge_ranges))
            {
                groups.push(range);
            }
        }
        Ok(groups)
    }

    /// Returns the current placement epoch.
    pub(super) fn epoch(&self) -> u64 {
        self.metadata.borrow_state().required_epoch()
    }

    /// Returns the live replicas that are streaming the range containing `token`.
    pub(super) fn pending_replicas(&self, keyspace: KeyspaceId, token: Token) -> Vec<ReadReplica> {
        let Ok(placement) = self.locator.placement(&self.metadata.state(), keyspace) else {
            return Vec::new();
        };
        let streaming_targets: Vec<NodeIndex> =
            placement.replicas(token.0).streaming_targets().collect();
        let alive = self.locator.alive(&placement, &streaming_targets);
        placement.resolve_nodes(&alive).into_iter().map(ReadReplica::from).collect()
    }

    /// Splits `commands` into ordered subreads. Fails if too few replicas are up or the keyspace
    /// was dropped.
    pub(super) fn plan(
        &self,
        keyspace: KeyspaceId,
        consistency: Consistency,
        commands: Vec<ReadCommand>,
    ) -> Result<ReadPlan> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, keyspace)?;
        let mut subreads = Vec::new();
        let options = PlanOptions { prefer_local: false, merge_ranges: false };
        for command in &commands {
            subreads.extend(self.plan_subreads(&placement, consistency, command, options)?);
        }
        Ok(ReadPlan { keyspace, subreads, epoch: state.required_epoch() })
    }
}

/// Adds `key` to the last group if that is read from the same `nodes`, or else to a new one.
#[inline]
fn add_key(groups: &mut ReplicaGroups, key: &PartitionKey, mut nodes: NodeIndexes) {
    nodes.sort_unstable();
    let last = groups
        .last_mut()
        .filter(|group| group.nodes == nodes && group.partitions.keys().len() < SUBREAD_KEYS_MAX);
    match last {
        Some(ReplicaGroup { partitions: Partitions::Many(keys), .. }) => keys.push(key.clone()),
        Some(ReplicaGroup { partitions, .. }) => {
            let keys = partitions.keys().iter().chain([key]).cloned().collect();
            *partitions = Partitions::Many(keys);
        }
        None => groups.push(ReplicaGroup { partitions: Partitions::Single(key.clone()), nodes }),
    }
}

/// Returns the key of a read that may start as a point read.
fn point_read_key<'a>(
    placement: &Placement,
    block_for: &BlockFor,
    command: &'a ReadCommand,
    params: &ReadParams<'_>,
) -> Option<&'a PartitionKey> {
    let Partitions::Single(key) = &command.partitions else { return None };
    let is_point_read = matches!(command.selection, RowSelection::All)
        && params.resume_point.is_none()
        && !params.yield_per_page
        && !matches!(block_for, BlockFor::EachDc(_))
        && placement.replicas(key.token.0).natural.contains(&placement.local_index()?);
    is_point_read.then_some(key)
}

/// Returns whether `nodes` satisfy `block_for` without any one of them.
fn has_spare(placement: &Placement, block_for: &BlockFor, nodes: &[NodeIndex]) -> bool {
    #[cfg(feature = "fault-injection")]
    if InjectedFault::IgnoreSickReplicas.is_active() {
        return placement.is_satisfied(block_for, nodes);
    }
    let is_dispensable = |node: &NodeIndex| {
        let others: NodeIndexes = nodes.iter().copied().filter(|other| other != node).collect();
        placement.is_satisfied(block_for, &others)
    };
    !nodes.is_empty() && nodes.iter().all(is_dispensable)
}

fn is_local_replica(placement: &Placement, replicas: &Replicas) -> bool {
    placement.local_index().is_some_and(|local| replicas.natural.contains(&local))
}

/// Returns the key that breaks ties between equally ranked replicas. A partition always prefers the
/// same replicas, which keeps it cached, while load spreads evenly across partitions.
fn affinity_key(partitions: &Partitions) -> u64 {
    let token = match partitions {
        Partitions::Single(key) => key.token.0,
        Partitions::Many(keys) => keys.first().map_or(0, |key| key.token.0),
        Partitions::Range { end, .. } => match end {
            PartitionBound::Before(token) | PartitionBound::After(token) => token.0,
            PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => key.token.0,
            PartitionBound::Min | PartitionBound::Max => 0,
        },
    };
    token as u64
}

/// Hashes an affinity key and a node index with the SplitMix64 finalizer.
fn mix(affinity: u64, node_index: NodeIndex) -> u64 {
    let mut hash = affinity ^ (u64::from(node_index) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// Orders the replicas that count toward the consistency level: failing ones last, otherwise the
/// local data center first, then by rank, this node before its rack before other peers, and finally
/// by `affinity`.
fn sort_candidates(
    placement: &Placement,
    block_for: &BlockFor,
    nodes: &mut NodeIndexes,
    affinity: u64,
    rank: &dyn Fn(&ReplicaNode) -> ReplicaRank,
) {
    if matches!(block_for, BlockFor::LocalDc(_)) {
        nodes.retain(|node_index| placement.node(*node_index).is_some_and(|node| node.is_local_dc));
    }
    let sort_key = |node_index: &NodeIndex| {
        let node = placement.node(*node_index)?;
        let rank = rank(node);
        Some((
            rank.is_failing(),
            !node.is_local_dc,
            rank,
            !node.is_self,
            !node.is_near,
            mix(affinity, *node_index),
        ))
    };
    // Ranks change concurrently, so each is read once.
    let mut ranked = SmallVec::<_, 4>::new();
    for index in nodes.iter() {
        ranked.push((sort_key(index), *index));
    }
    ranked.sort_unstable();
    for (node, (_, index)) in nodes.iter_mut().zip(&ranked) {
        *node = *index;
    }
}

/// Like [`sort_candidates`], but places a quorum of each data center first at EACH_QUORUM.
fn order_candidates(
    placement: &Placement,
    block_for: &BlockFor,
    mut nodes: NodeIndexes,
    affinity: u64,
    rank: &dyn Fn(&ReplicaNode) -> ReplicaRank,
) -> ReplicaCandidates {
    sort_candidates(placement, block_for, &mut nodes, affinity, rank);
    let mut replicas = Vec::with_capacity(nodes.len());
    let nodes = nodes.iter().filter_map(|index| placement.node(*index));
    if let BlockFor::EachDc(counts) = block_for {
        let mut spares = Vec::new();
        for node in nodes {
            let mut groups = counts.iter().enumerate();
            let Some((group, (_, count))) =
                groups.find(|(_, (name, _))| **name == node.data_center)
            else {
                continue;
            };
            let replica = ReadReplica { group, ..ReadReplica::from(node) };
            if replicas.iter().filter(|other: &&ReadReplica| other.group == group).count() < *count
            {
                replicas.push(replica);
            } else {
                spares.push(replica);
            }
        }
        replicas.append(&mut spares);
    } else {
        replicas.extend(nodes.map(ReadReplica::from));
    }
    ReplicaCandidates { replicas, block_for: block_for.total() }
}

/// Returns whether a `speculative_retry` value disables speculation.
fn is_speculation_disabled(text: &str) -> bool {
    text.eq_ignore_ascii_case("never") || text.eq_ignore_ascii_case("none")
}

/// Parses a normalized `speculative_retry` value: `99p`, `50ms`, a keyword, `MIN(99p,50ms)` or
/// `MAX(50ms,99p)`.
pub(super) fn parse_speculation(text: &str) -> SpeculativeRetryPolicy {
    // Every read parses its value, and nearly all tables have the default.
    if text == "99p" {
        return SpeculativeRetryPolicy::Percentile(99.0);
    }
    if text.eq_ignore_ascii_case("always") {
        return SpeculativeRetryPolicy::Always;
    }
    if is_speculation_disabled(text) {
        return SpeculativeRetryPolicy::Never;
    }
    let number = |text: &str, suffix| text.strip_suffix(suffix)?.trim().parse::<f64>().ok();
    let lower = if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(text.to_ascii_lowercase())
    } else {
        Cow::Borrowed(text)
    };
    let percent = |text: &str| number(text, "percentile").or_else(|| number(text, "p"));
    let delay = |text: &str| Duration::try_from_secs_f64(number(text, "ms")? / 1000.0).ok();
    let parse_pair = |function: &str| {
        let inner = lower.strip_prefix(function)?.trim().strip_prefix('(')?.strip_suffix(')')?;
        let (left, right) = inner.split_once(',')?;
        let left = left.trim();
        let right = right.trim();
        Some((percent(left).or_else(|| percent(right))?, delay(left).or_else(|| delay(right))?))
    };
    if let Some((percent, delay)) = parse_pair("min") {
        return SpeculativeRetryPolicy::Min(percent, delay);
    }
    if let Some((percent, delay)) = parse_pair("max") {
        return SpeculativeRetryPolicy::Max(percent, delay);
    }
    let percentile = percent(&lower).map(SpeculativeRetryPolicy::Percentile);
    // The schema accepts no other forms. Fall back to the default regardless.
    percentile
        .or(delay(&lower).map(SpeculativeRetryPolicy::Fixed))
        .unwrap_or(SpeculativeRetryPolicy::Percentile(99.0))
}

/// The replicas of a `PointRead`.
pub(super) struct PointPlan {
    pub(super) placement: LocalArc<Placement>,
    /// The candidates in order of preference, starting with this node.
    pub(super) nodes: NodeIndexes,
    /// At least two.
    pub(super) block_for: usize,
    pub(super) epoch: u64,
    pub(super) speculation: SpeculativeRetryPolicy,
    /// The monotonic time of planning.
    pub(super) started_at: Duration,
}

impl PointPlan {
    pub(super) fn node(&self, tag: u32) -> Option<&ReplicaNode> {
        self.placement.node(*self.nodes.get(tag as usize)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_cluster::fixtures::placement;
    use helenus_cluster::fixtures::{network_topology_strategy, simple_strategy};
    use helenus_storage::model::{Slice, Token};

    #[test]
    fn parses_speculative_retry_option() {
        assert_eq!(parse_speculation("99p"), SpeculativeRetryPolicy::Percentile(99.0));
        assert_eq!(parse_speculation("99.5PERCENTILE"), SpeculativeRetryPolicy::Percentile(99.5));
        assert_eq!(
            parse_speculation("50ms"),
            SpeculativeRetryPolicy::Fixed(Duration::from_millis(50))
        );
        assert_eq!(parse_speculation("ALWAYS"), SpeculativeRetryPolicy::Always);
        assert_eq!(parse_speculation("NEVER"), SpeculativeRetryPolicy::Never);
        let millis = Duration::from_millis;
        assert_eq!(
            parse_speculation("MIN(99p,50ms)"),
            SpeculativeRetryPolicy::Min(99.0, millis(50))
        );
        assert_eq!(
            parse_speculation("MIN(50ms,99p)"),
            SpeculativeRetryPolicy::Min(99.0, millis(50))
        );
        assert_eq!(
            parse_speculation("MAX(99.9p,5ms)"),
            SpeculativeRetryPolicy::Max(99.9, millis(5))
        );
    }

    #[test]
    fn replica_order_prefers_self_and_local_data_center() {
        let six_nodes = placement(
            &network_topology_strategy(&[("a", 3), ("b", 3)]),
            &["a", "a", "a", "b", "b", "b"],
        );
        let placement =
            placement(&network_topology_strategy(&[("a", 2), ("b", 2)]), &["a", "a", "b", "b"]);
        let ordered = |consistency, rank: &dyn Fn(u8) -> ReplicaRank| -> (Vec<u8>, usize) {
            let rank = |node: &ReplicaNode| rank(node.host_id.0[0]);
            let contacts = order_candidates(
                &placement,
                &placement.block_for(consistency),
                NodeIndexes::from([2, 3, 1, 0]),
                0,
                &rank,
            );
            (contacts.replicas.iter().map(|c| c.host_id.0[0]).collect(), contacts.block_for)
        };
        // The local nodes rank equally, and node 4 is the faster remote one.
        let hosts = |consistency, stale| {
            ordered(consistency, &|host| ReplicaRank {
                sickness: 0,
                is_stale: host == stale,
                latency: u32::from(host == 3),
            })
        };
        assert_eq!(hosts(Consistency::LocalQuorum, 0), (vec![1, 2], 2));
        assert_eq!(hosts(Consistency::EachQuorum, 0).1, 4);
        let each_quorum = order_candidates(
            &six_nodes,
            &six_nodes.block_for(Consistency::EachQuorum),
            (0..6).collect(),
            0,
            &|_| ReplicaRank::default(),
        );
        let groups: Vec<usize> = each_quorum.replicas.iter().map(|replica| replica.group).collect();
        assert_eq!(groups, [0, 0, 1, 1, 0, 1], "two quorums, then a spare for each");
        assert_eq!(each_quorum.block_for, 4);
        let (ordered_hosts, block_for) = hosts(Consistency::Quorum, 0);
        assert_eq!((ordered_hosts, block_for), (vec![1, 2, 4, 3], 3));
        // A stale replica, even this node, ranks last within its data center.
        assert_eq!(hosts(Consistency::Quorum, 1).0[..2], [2, 1]);
        let slow_local = ordered(Consistency::Quorum, &|host| ReplicaRank {
            latency: u32::from(host == 1),
            ..ReplicaRank::default()
        });
        assert_eq!(slow_local.0[..2], [2, 1]);
    }

    #[test]
    fn equally_ranked_replicas_share_load() {
        let placement = placement(&simple_strategy(4), &["a", "a", "a", "a"]);
        let block_for = placement.block_for(Consistency::Quorum);
        let mut request_counts = [0; 4];
        for token in 0..1000 {
            let token = Token(token << 50);
            let key = PartitionKey { token, key: Slice::copy(b"") };
            let affinity = affinity_key(&Partitions::Single(key));
            let candidates =
                order_candidates(&placement, &block_for, (0..4).collect(), affinity, &|_| {
                    ReplicaRank::default()
                });
            candidates.replicas[..2]
                .iter()
                .for_each(|contact| request_counts[usize::from(contact.host_id.0[0]) - 1] += 1);
        }
        assert_eq!(request_counts[0], 1000, "this node");
        assert!(
            request_counts[1..].iter().all(|count| (280..390).contains(count)),
            "{request_counts:?}"
        );
    }
}
