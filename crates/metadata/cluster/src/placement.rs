//! Replica placement: the natural and pending replicas of each token range of a keyspace in one
//! cluster state.
//!
//! A node that joins, or takes over from a leaving node, is a *pending* replica of its future
//! ranges. It receives all writes but serves no reads. Each pending replica raises the number of
//! responses a write needs by one, so an acknowledged write is on enough replicas of both the old
//! and the new ring.
//!
//! A former replica also stays pending while reads may still use the previous ring
//! ([`OwnershipTransition`](crate::ownership_transition::OwnershipTransition)).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_schema::{Keyspace, KeyspaceKind};
use helenus_storage::model::{PartitionBound, Token, TokenRanges};
use smallvec::SmallVec;

use crate::members::Member;
use crate::ownership_transition::Replication;
use crate::quorums::stale_replicas;
use crate::ring::{MemberIndex, ReplicaMap, Ring, Strategy, StrategyError};
use crate::state::ClusterState;

pub use crate::replica_node::{ReplicaNode, ReplicationFactors};

/// An index into [`Placement::nodes`].
pub type NodeIndex = u16;

/// The nodes involved in one request, stored inline at common replication factors.
pub type NodeIndexes = SmallVec<NodeIndex, 8>;

/// The replicas of one token range.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Replicas {
    /// Current replicas, primary first.
    pub natural: Vec<NodeIndex>,
    /// Replicas that receive writes but serve no reads: future replicas that are still streaming,
    /// and those in `former`.
    pub pending: Vec<NodeIndex>,
    /// The subset of `pending` that replicated the range before the ownership transition but no
    /// longer does.
    pub former: Vec<NodeIndex>,
    /// During an ownership transition that affects the range: its previous replicas, except those
    /// that have left or are being removed.
    pub previous: Option<Vec<NodeIndex>>,
    /// The subset of `natural` that gives up the range when all range movements complete.
    pub displaced: Vec<NodeIndex>,
    /// Set if the only change to the range is that one replica gives it up to another.
    pub handoff: Option<Handoff>,
    /// During the transition after a replication change: write targets that were not replicas
    /// before.
    pub added: Vec<NodeIndex>,
    /// While the replica set shrinks or replication changes: write targets that will not be
    /// replicas afterwards.
    pub outgoing: Vec<NodeIndex>,
    /// The subset of `natural` that must first stream from peers, because too many of the remaining
    /// replicas may have missed a write (`quorums.rs`).
    pub catching_up: Vec<NodeIndex>,
    /// Future replicas that must stream the range, but are [suspended](crate::suspension). They are
    /// not among the [`Replicas::streaming_targets`].
    pub suspended: Vec<NodeIndex>,
}

/// The transfer of a range from one replica to a pending one that takes its place in every quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Handoff {
    /// The natural replica that gives up the range.
    pub giver: NodeIndex,
    /// The pending replica that gains it.
    pub receiver: NodeIndex,
}

impl Replicas {
    /// Iterates over the replicas that receive writes: the natural ones, then the pending ones.
    #[inline]
    pub fn write_targets(&self) -> impl Iterator<Item = &NodeIndex> + Clone {
        self.natural.iter().chain(&self.pending)
    }

    /// Returns the replicas that must stream the range.
    pub fn streaming_targets(&self) -> impl Iterator<Item = NodeIndex> + '_ {
        let pending = self.pending.iter().filter(|node_index| !self.former.contains(node_index));
        pending.chain(&self.catching_up).copied()
    }

    /// Stops treating `target` as a streaming target. If it `was_replica` before the ownership
    /// transition, it may still serve reads, and so keeps receiving writes.
    fn suspend(&mut self, target: NodeIndex, was_replica: bool) {
        debug_assert!(!self.former.contains(&target), "a former replica does not stream");
        self.suspended.push(target);
        if self.natural.contains(&target) {
            self.catching_up.retain(|node_index| *node_index != target);
        } else if was_replica {
            self.former.push(target);
        } else {
            self.pending.retain(|node_index| *node_index != target);
            self.added.retain(|node_index| *node_index != target);
        }
    }

    /// Checks how the sets relate, given the replicas `before` the ownership transition and `after`
    /// all range movements.
    fn check_invariants(&self, before: &[NodeIndex], after: &[NodeIndex]) {
        let is_natural = |node: &NodeIndex| self.natural.contains(node);
        let is_written = |node: &NodeIndex| is_natural(node) || self.pending.contains(node);
        debug_assert!(
            !self.pending.iter().any(is_natural),
            "no replica counts twice toward a write"
        );
        debug_assert!(before.iter().all(is_written), "previous replicas keep receiving writes");
        debug_assert!(
            after.iter().all(|node| is_written(node) || self.suspended.contains(node)),
            "future replicas receive writes unless they are suspended"
        );
        debug_assert!(
            self.former.iter().all(|node| self.pending.contains(node) && before.contains(node)),
            "a former replica is a previous one that is still pending"
        );
        debug_assert!(
            self.streaming_targets().all(|node| after.contains(&node)),
            "only future replicas stream"
        );
        debug_assert!(
            self.streaming_targets().all(|node| !self.suspended.contains(&node)),
            "a suspended replica does not stream"
        );
        debug_assert!(
            self.added.iter().chain(&self.outgoing).all(is_written),
            "a write waits only for replicas that it is sent to"
        );
        if let Some(Handoff { giver, receiver }) = self.handoff {
            debug_assert!(is_natural(&giver) && !after.contains(&giver), "a giver loses the range");
            debug_assert!(
                !is_natural(&receiver) && after.contains(&receiver),
                "a receiver gains the range"
            );
            debug_assert!(self.catching_up.is_empty(), "a handoff leaves every quorum intact");
        }
    }
}

/// The replicas of every token range of one keyspace.
#[derive(Clone, Debug)]
pub struct Placement {
    /// Epoch of the cluster state that this placement was computed from. Later states may share it.
    pub epoch: u64,
    /// All members that have not left.
    pub nodes: Arc<[ReplicaNode]>,
    /// Current replication factors.
    pub factors: ReplicationFactors,
    /// Factors before the ownership transition, if different.
    pub(super) previous_factors: Option<ReplicationFactors>,
    /// Factors after all range movements complete, if different.
    pub(super) next_factors: Option<ReplicationFactors>,
    /// During an ownership transition, the placement once it has ended.
    after_transition: Option<Arc<Placement>>,
    /// This node's data center.
    pub local_data_center: String,
    /// Last token of each range, ascending. The first range also covers tokens above the last
    /// entry.
    end_tokens: Vec<i64>,
    replicas: Vec<Arc<Replicas>>,
    /// Whether this node is the only replica of every range.
    is_local_only: bool,
    is_local_everywhere: bool,
    is_local_receiver: bool,
    /// See [`crate::single_copy`].
    pub(super) is_single_copy: bool,
}

/// A token range and its replicas.
#[derive(Clone, Debug)]
pub struct PlacedRange {
    /// Exclusive start, or `None` for the start of the ring.
    pub start: Option<i64>,
    /// Inclusive end, or `None` for the end of the ring.
    pub end: Option<i64>,
    /// Replicas of the range.
    pub replicas: Arc<Replicas>,
}

impl Placement {
    /// Computes the keyspace's placement as seen from `local_host`.
    pub fn new(state: &ClusterState, keyspace: &Keyspace, local_host: &HostId) -> Placement {
        let resolve = |strategy: Result<Strategy, StrategyError>| match keyspace.kind {
            // Validated at creation. An unparsable strategy yields no replicas.
            KeyspaceKind::User => strategy.unwrap_or(Strategy::Simple { factor: 0 }),
            KeyspaceKind::System | KeyspaceKind::Virtual => Strategy::Local,
        };
        let parse_strategy = |replication: &Replication| resolve(state.strategy(replication));
        let next_replication = &keyspace.options.replication;
        let next_strategy = resolve(state.pending_strategy(next_replication));
        // While a replication change is pending, the old strategy still determines the natural
        // replicas.
        let strategy = parse_strategy(
            state.previous_replication.get(&keyspace.id).unwrap_or(next_replication),
        );
        let nodes = nodes(state, local_host);
        let local_member = state.members.get(local_host);
        let previous = state.transition.as_ref().map(|transition| {
            let replication = transition.replications.get(&keyspace.id);
            (transition.ring.clone(), replication.map_or_else(|| strategy.clone(), parse_strategy))
        });
        let previous_factors =
            previous.as_ref().filter(|(_, previous_strategy)| *previous_strategy != strategy);
        let factors = ReplicationFactors::from_strategy(&strategy, &state.ring);
        let next_factors = ReplicationFactors::from_strategy(&next_strategy, &state.pending_ring);
        let mut placement = Placement {
            epoch: state.epoch,
            previous_factors: previous_factors.map(|(ring, previous_strategy)| {
                ReplicationFactors::from_strategy(previous_strategy, ring)
            }),
            next_factors: (next_factors != factors).then_some(next_factors),
            factors,
            after_transition: state.transition.is_some().then(|| {
                let mut state = state.clone();
                state.transition = None;
                Arc::new(Placement::new(&state, keyspace, local_host))
            }),
            local_data_center: local_member
                .map_or_else(String::new, |node| node.data_center.clone()),
            end_tokens: Vec::new(),
            replicas: Vec::new(),
            is_local_everywhere: false,
            is_local_only: strategy == Strategy::Local && next_strategy == Strategy::Local,
            is_local_receiver: false,
            is_single_copy: state.is_single_copy,
            nodes,
        };
        let local_number = placement.local_index();
        if placement.is_local_only {
            let natural = Vec::from_iter(local_number);
            placement.end_tokens.push(i64::MAX);
            placement.replicas.push(Arc::new(Replicas { natural, ..Replicas::default() }));
            return placement;
        }
        placement.compute_ranges(state, &strategy, &next_strategy, previous);
        let is_sole_local = |replicas: &Arc<Replicas>| {
            replicas.pending.is_empty() && replicas.natural.iter().copied().eq(local_number)
        };
        placement.is_local_everywhere = local_number.is_some_and(|local| {
            placement.replicas.iter().all(|replicas| replicas.natural.contains(&local))
        });
        placement.is_local_only =
            local_number.is_some() && placement.replicas.iter().all(is_sole_local);
        let is_received = |replicas: &Arc<Replicas>| {
            replicas.streaming_targets().any(|index| Some(index) == local_number)
        };
        placement.is_local_receiver = placement.replicas.iter().any(is_received);
        placement
    }

    /// Splits the ring at every token of the previous, current and next rings and computes each
    /// range's replicas.
    fn compute_ranges(
        &mut self,
        state: &ClusterState,
        current: &Strategy,
        next: &Strategy,
        previous_layout: Option<(Arc<Ring>, Strategy)>,
    ) {
        let previous_layout =
            previous_layout.map(|(ring, strategy)| ReplicaMap::new(ring, &strategy));
        let current = ReplicaMap::new(state.ring.clone(), current);
        let next = ReplicaMap::new(state.pending_ring.clone(), next);
        let to_node_indexes = |ring: &Ring, members: &[MemberIndex]| -> Vec<NodeIndex> {
            let node_index = |index: &MemberIndex| self.index_of(&ring.member(*index)?.host_id);
            members.iter().filter_map(node_index).collect()
        };
        let mut ends: Vec<i64> = state.ring.ranges().map(|range| range.end).collect();
        ends.extend(state.pending_ring.ranges().map(|range| range.end));
        ends.extend(
            previous_layout.iter().flat_map(|map| map.ring().ranges().map(|range| range.end)),
        );
        ends.sort();
        ends.dedup();
        let mut interned: BTreeMap<Replicas, Arc<Replicas>> = BTreeMap::new();
        let mut replicas = Vec::with_capacity(ends.len());
        for end in &ends {
            let natural = to_node_indexes(&state.ring, current.replicas(*end));
            let future_replicas = to_node_indexes(&state.pending_ring, next.replicas(*end));
            let mut pending = future_replicas.clone();
            pending.retain(|node_index| !natural.contains(node_index));
            let previous =
                previous_layout.as_ref().map(|map| to_node_indexes(map.ring(), map.replicas(*end)));
            let previous = previous.unwrap_or_default();
            let mut former = previous.clone();
            former.retain(|node_index| {
                !natural.contains(node_index) && !pending.contains(node_index)
            });
            pending.extend(&former);
            let write_targets = || natural.iter().chain(&pending).copied();
            let mut added = Vec::new();
            let mut outgoing = Vec::new();
            let mut catching_up = Vec::new();
            if self.previous_factors.is_some() {
                added.extend(write_targets().filter(|node_index| !previous.contains(node_index)));
            }
            if self.next_factors.is_some() || future_replicas != natural {
                let next = self.next_factors.as_ref().unwrap_or(&self.factors);
                let current = self.resolve_nodes(&natural);
                let future_nodes = self.resolve_nodes(&future_replicas);
                let stale = stale_replicas((&self.factors, &current), (next, &future_nodes));
                if self.next_factors.is_some() || !stale.is_empty() {
                    outgoing.extend(
                        write_targets().filter(|node_index| !future_replicas.contains(node_index)),
                    );
                }
                let is_stale = |node_index: &&NodeIndex| {
                    let node = self.node(**node_index);
                    node.is_some_and(|node| stale.iter().any(|other| other.host_id == node.host_id))
                };
                catching_up.extend(natural.iter().filter(is_stale));
            }
            let mut displaced = natural.clone();
            displaced.retain(|node_index| !future_replicas.contains(node_index));
            let has_moved = previous_layout.as_ref().is_some_and(|map| {
                self.previous_factors.is_some()
                    || map.replicas(*end).len() != natural.len()
                    || natural.iter().any(|node_index| !previous.contains(node_index))
            });
            let is_remaining = |node_index: &NodeIndex| {
                self.node(*node_index)
                    .is_some_and(|node| !state.members.is_being_removed(&node.host_id))
            };
            let mut range_replicas = Replicas {
                previous: has_moved
                    .then(|| previous.iter().copied().filter(is_remaining).collect()),
                natural,
                pending,
                former,
                displaced,
                handoff: None,
                added,
                outgoing,
                catching_up,
                suspended: Vec::new(),
            };
            // Suspending one receiver must not change the sources of another.
            range_replicas.handoff = self.handoff(&range_replicas);
            for target in NodeIndexes::from_iter(range_replicas.streaming_targets()) {
                if self.node(target).is_some_and(|node| state.suspended.contains(&node.host_id)) {
                    range_replicas.suspend(target, previous.contains(&target));
                }
            }
            if cfg!(debug_assertions) {
                range_replicas.check_invariants(&previous, &future_replicas);
            }
            let shared =
                interned.entry(range_replicas.clone()).or_insert_with(|| Arc::new(range_replicas));
            replicas.push(shared.clone());
        }
        (self.end_tokens, self.replicas) = (ends, replicas);
    }

    fn handoff(&self, replicas: &Replicas) -> Option<Handoff> {
        let giver = *replicas.displaced.first()?;
        let receiver = replicas.streaming_targets().next()?;
        let is_in_same_quorums = matches!(self.factors, ReplicationFactors::Global(_))
            || self.node(giver)?.data_center == self.node(receiver)?.data_center;
        let is_only_change = replicas.streaming_targets().count() == 1
            && replicas.displaced.len() == 1
            && replicas.outgoing.is_empty();
        (is_only_change && is_in_same_quorums).then_some(Handoff { giver, receiver })
    }

    /// Returns the replicas of `token`.
    #[inline]
    pub fn replicas(&self, token: i64) -> &Arc<Replicas> {
        static EMPTY: std::sync::LazyLock<Arc<Replicas>> = std::sync::LazyLock::new(Arc::default);
        let index = self.end_tokens.partition_point(|end| *end < token);
        let index = if index == self.end_tokens.len() { 0 } else { index };
        debug_assert!(
            index == 0 || self.end_tokens[index - 1] < token,
            "a range excludes its start token"
        );
        self.replicas.get(index).unwrap_or(&EMPTY)
    }

    /// Returns the replication factors that applied to [`Replicas::previous`].
    #[inline]
    pub fn factors_before_transition(&self) -> &ReplicationFactors {
        self.previous_factors.as_ref().unwrap_or(&self.factors)
    }

    /// Returns the placement without the previous replicas of an ownership transition. Node indexes
    /// are the same.
    #[inline]
    pub fn after_transition(self: &Arc<Self>) -> &Arc<Placement> {
        self.after_transition.as_ref().unwrap_or(self)
    }

    /// Returns this data center's replication factor, or `None` if replication is not per data
    /// center.
    #[inline]
    pub fn local_factor(&self, factors: &ReplicationFactors) -> Option<usize> {
        let ReplicationFactors::PerDataCenter(factors) = factors else { return None };
        Some(factors.get(&self.local_data_center).copied().unwrap_or(0))
    }

    /// Returns whether the replication factor is 1, or was before the ownership transition.
    #[inline]
    pub fn has_or_had_one_replica(&self) -> bool {
        self.factors.total() == 1 || self.factors_before_transition().total() == 1
    }

    /// Returns whether two keyspaces have the same number of replicas in the same data centers.
    ///
    /// While the replication of one changes, both its old and its new factors count, so that they can
    /// be altered one after the other.
    pub fn is_replicated_like(&self, other: &Placement) -> bool {
        for own in std::iter::once(&self.factors).chain(&self.next_factors) {
            for theirs in std::iter::once(&other.factors).chain(&other.next_factors) {
                if own == theirs
                    || self.factors_by_location(own) == self.factors_by_location(theirs)
                {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the number of replicas in each data center that has any. `None` stands for replicas
    /// that may be in any of several.
    fn factors_by_location<'a>(
        &'a self,
        factors: &'a ReplicationFactors,
    ) -> Vec<(Option<&'a String>, usize)> {
        match factors {
            ReplicationFactors::Global(factor) => {
                let first = self.nodes.first().map(|node| &node.data_center);
                let is_only = self.nodes.iter().all(|node| Some(&node.data_center) == first);
                let location = if is_only { first } else { None };
                vec![(location, *factor)]
            }
            ReplicationFactors::PerDataCenter(factors) => {
                let used = factors.iter().filter(|(_, factor)| **factor > 0);
                used.map(|(name, factor)| (Some(name), *factor)).collect()
            }
        }
    }

    /// Returns whether this node is the only replica of every partition.
    #[inline]
    pub fn is_local_only(&self) -> bool {
        self.is_local_only
    }

    /// Returns whether this node is a natural replica of every range.
    pub fn is_local_everywhere(&self) -> bool {
        self.is_local_everywhere
    }

    /// Returns whether this node is among the [`Replicas::streaming_targets`] of any range.
    pub fn is_local_receiver(&self) -> bool {
        self.is_local_receiver
    }

    /// Returns whether this node is the only replica of `token`.
    #[inline]
    pub fn is_sole_replica(&self, token: Token) -> bool {
        let replicas = || self.replicas(token.0);
        self.is_local_only
            || (replicas().pending.is_empty()
                && replicas().natural.iter().copied().eq(self.local_index()))
    }

    /// Returns the member at the given index.
    #[inline]
    pub fn node(&self, node_index: NodeIndex) -> Option<&ReplicaNode> {
        self.nodes.get(usize::from(node_index))
    }

    /// Returns the members at the given indexes.
    pub fn resolve_nodes(&self, node_indexes: &[NodeIndex]) -> Vec<&ReplicaNode> {
        node_indexes.iter().filter_map(|node_index| self.node(*node_index)).collect()
    }

    /// Returns this node's index, if it is a member.
    #[inline]
    pub fn local_index(&self) -> Option<NodeIndex> {
        self.nodes.iter().position(|node| node.is_self).and_then(|index| u16::try_from(index).ok())
    }

    /// Returns the nodes that are a natural or pending replica of any range.
    pub fn replica_hosts(&self) -> BTreeSet<HostId> {
        let mut hosts = BTreeSet::new();
        for range in self.ranges() {
            let nodes = range.replicas.write_targets().filter_map(|index| self.node(*index));
            hosts.extend(nodes.map(|node| node.host_id));
        }
        hosts
    }

    /// Returns the tokens that `host` is a natural replica of.
    pub fn natural_ranges(&self, host: &HostId) -> TokenRanges {
        self.ranges_of(host, |replicas, index| replicas.natural.contains(index))
    }

    /// Returns the tokens that `host` is a natural or pending replica of.
    pub fn written_ranges(&self, host: &HostId) -> TokenRanges {
        self.ranges_of(host, |replicas, index| replicas.write_targets().any(|other| other == index))
    }

    fn ranges_of(&self, host: &HostId, includes: fn(&Replicas, &NodeIndex) -> bool) -> TokenRanges {
        let index = self.index_of(host);
        let mut ranges = self.ranges();
        ranges.retain(|range| index.is_some_and(|index| includes(&range.replicas, &index)));
        ranges.iter().filter_map(PlacedRange::tokens).collect()
    }

    fn index_of(&self, host: &HostId) -> Option<NodeIndex> {
        let index = self.nodes.binary_search_by_key(host, |node| node.host_id).ok()?;
        NodeIndex::try_from(index).ok()
    }

    /// Returns the last token of each range. Replicas are constant between consecutive tokens.
    pub fn end_tokens(&self) -> impl Iterator<Item = i64> + '_ {
        self.end_tokens.iter().copied()
    }

    /// Iterates in token order over the parts into which the ring divides the partitions from `start`
    /// to `end`. It does not visit the rest of the ring.
    pub fn ranges_between<'a>(
        &'a self,
        start: &PartitionBound,
        end: &'a PartitionBound,
    ) -> impl Iterator<Item = (PartitionBound, PartitionBound, &'a Replicas)> + use<'a> {
        let bound = |token: &i64| PartitionBound::After(Token(*token));
        let mut index = self.end_tokens.partition_point(|token| bound(token) <= *start);
        let mut low = start.clone();
        std::iter::from_fn(move || {
            let replicas = self.replicas.get(index).or(self.replicas.first())?;
            let high =
                self.end_tokens.get(index).map_or(PartitionBound::Max, bound).min(end.clone());
            index += 1;
            (low < high).then(|| (std::mem::replace(&mut low, high.clone()), high, &**replicas))
        })
    }

    /// Returns all ranges in token order, merging adjacent ones with the same replicas. The
    /// wraparound range is split in two.
    pub fn ranges(&self) -> Vec<PlacedRange> {
        let mut ranges: Vec<PlacedRange> = Vec::new();
        let mut start = None;
        let wraparound = self.replicas.first().map(|replicas| (None, replicas));
        let ends = self.end_tokens.iter().map(|end| Some(*end)).zip(&self.replicas);
        for (end, replicas) in ends.chain(wraparound) {
            match ranges.last_mut() {
                Some(last) if last.replicas == *replicas => last.end = end,
                _ => ranges.push(PlacedRange { start, end, replicas: replicas.clone() }),
            }
            start = end;
        }
        debug_assert!(
            ranges.is_sorted_by(|range, next| range.end.is_some() && range.end == next.start),
            "the ranges cover the ring without gaps or overlaps"
        );
        ranges
    }
}

impl PlacedRange {
    /// Returns the first and last token, or `None` if the range is empty.
    pub fn tokens(&self) -> Option<(Token, Token)> {
        let first = self.start.map_or(Some(i64::MIN), |start| start.checked_add(1))?;
        Some((Token(first), Token(self.end.unwrap_or(i64::MAX))))
    }

    /// Returns the range as partition bounds for a read.
    pub fn bounds(&self) -> (PartitionBound, PartitionBound) {
        let after = |token| PartitionBound::After(Token(token));
        (self.start.map_or(PartitionBound::Min, after), self.end.map_or(PartitionBound::Max, after))
    }
}

/// Returns all members that have not left, as seen from `local_host`.
pub fn nodes(state: &ClusterState, local_host: &HostId) -> Arc<[ReplicaNode]> {
    let local = state.members.get(local_host);
    let is_local_dc =
        |member: &Member| local.is_some_and(|local| local.data_center == member.data_center);
    let is_local_rack = |member: &Member| {
        is_local_dc(member) && local.is_some_and(|local| local.rack == member.rack)
    };
    let has_racks =
        state.members.active().any(|member| is_local_dc(member) && !is_local_rack(member));
    let node = |member: &Arc<Member>| ReplicaNode {
        host_id: member.host_id,
        target: member.target(),
        data_center: member.data_center.clone(),
        is_local_dc: is_local_dc(member),
        is_near: has_racks && is_local_rack(member),
        is_self: member.host_id == *local_host,
    };
    state.members.active().map(node).collect()
}

/// Returns whether a keyspace with the same options has the same placement in both states.
pub fn has_same_topology(first: &ClusterState, second: &ClusterState) -> bool {
    first.ring_epoch == second.ring_epoch
        && (Arc::ptr_eq(&first.members, &second.members) || first.members == second.members)
        && first.suspended == second.suspended
        && first.transition == second.transition
        && first.previous_replication == second.previous_replication
}

/// Computes placements in one state, once for all keyspaces that are replicated alike.
#[derive(Debug)]
pub struct SharedPlacements<'a> {
    state: &'a ClusterState,
    local_host: HostId,
    /// By the future, current and previous replication options.
    placements: BTreeMap<[Option<&'a Replication>; 3], Arc<Placement>>,
}

impl<'a> SharedPlacements<'a> {
    /// Prepares to compute placements as seen from `local_host`.
    pub fn new(state: &'a ClusterState, local_host: HostId) -> SharedPlacements<'a> {
        SharedPlacements { state, local_host, placements: BTreeMap::new() }
    }

    /// Returns the equivalent of [`Placement::new`].
    pub fn get(&mut self, keyspace: &'a Keyspace) -> Arc<Placement> {
        let state = self.state;
        let transition = state.transition.as_ref();
        let key = [
            (keyspace.kind == KeyspaceKind::User).then_some(&keyspace.options.replication),
            state.previous_replication.get(&keyspace.id),
            transition.and_then(|transition| transition.replications.get(&keyspace.id)),
        ];
        let compute = || Arc::new(Placement::new(state, keyspace, &self.local_host));
        self.placements.entry(key).or_insert_with(compute).clone()
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::KeyspaceId;

    use super::*;
    use crate::change::Change;
    use crate::change::ProposalId;
    use crate::fixtures::{member, network_topology_strategy, placement, simple_strategy, state};
    use crate::members::MemberState;

    #[test]
    fn ranges_between_any_bounds_cover_them_with_their_replicas() {
        let placement = placement(&simple_strategy(1), &["a", "a", "a"]);
        let mut bounds = vec![PartitionBound::Min, PartitionBound::Max];
        for token in placement.end_tokens.iter().flat_map(|token| [*token, token.wrapping_add(1)]) {
            bounds.extend([
                PartitionBound::Before(Token(token)),
                PartitionBound::After(Token(token)),
            ]);
        }
        for (start, end) in
            bounds.iter().flat_map(|start| bounds.iter().map(move |end| (start, end)))
        {
            let mut position = start.clone();
            for (low, high, replicas) in placement.ranges_between(start, end) {
                assert!(low == position && low < high);
                let contains =
                    |range: &&PlacedRange| range.bounds().0 <= low && high <= range.bounds().1;
                let ranges = placement.ranges();
                assert_eq!(*ranges.iter().find(contains).unwrap().replicas, *replicas);
                position = high;
            }
            assert_eq!(position, *start.max(end));
        }
    }

    fn placement_for(state: &ClusterState, local_host: u8) -> Placement {
        Placement::new(state, state.schema.keyspace("ks").unwrap(), &HostId([local_host; 16]))
    }

    #[test]
    fn single_node_is_sole_replica_unless_replicated_elsewhere() {
        assert!(placement(&simple_strategy(1), &["a"]).is_local_only());
        assert!(placement(&simple_strategy(3), &["a"]).is_local_only());
        assert!(placement(&network_topology_strategy(&[("a", 1)]), &["a"]).is_local_only());
        assert!(!placement(&network_topology_strategy(&[("b", 1)]), &["a"]).is_local_only());
        assert!(!placement(&simple_strategy(1), &["a", "a"]).is_local_only());
    }

    #[test]
    fn joining_node_is_pending_only_for_its_future_ranges() {
        let normal = MemberState::Normal;
        let joining = MemberState::Joining;
        let members = vec![member(1, "a", normal), member(2, "a", normal), member(3, "a", joining)];
        let placement = placement_for(&state(&simple_strategy(1), members.clone()), 1);
        let mut pending_ranges = 0;
        for range in placement.ranges() {
            assert_eq!(range.replicas.natural.len(), 1);
            assert!(range.replicas.natural[0] < 2);
            pending_ranges += range.replicas.pending.len();
            assert!(range.replicas.pending.iter().all(|number| *number == 2));
        }
        assert_eq!(pending_ranges, 4, "the joining node has four pending ranges");
        // Every range that the node ends up owning was pending.
        let joined = members.into_iter().map(|m| Member { state: normal, ..m }).collect();
        let after = placement_for(&state(&simple_strategy(1), joined), 1);
        for token in [i64::MIN, -5, 3_000, 3_001, 2_500, i64::MAX / 5 + 2_999, i64::MAX] {
            let before = placement.replicas(token);
            let after = after.replicas(token);
            let receiver = before.pending.first().or(before.natural.first());
            assert_eq!(receiver, after.natural.first(), "token {token}");
        }
    }

    #[test]
    fn ranges_cover_all_tokens_once_and_in_order() {
        let placement = placement(&simple_strategy(2), &["a", "a", "a"]);
        let ranges = placement.ranges();
        assert_eq!((ranges[0].start, ranges.last().unwrap().end), (None, None));
        assert!(
            ranges.windows(2).all(|pair| pair[0].end.is_some() && pair[0].end == pair[1].start)
        );
        for range in &ranges {
            let last = range.end.unwrap_or(i64::MAX);
            assert_eq!(placement.replicas(last), &range.replicas);
            if let Some(start) = range.start {
                assert_eq!(placement.replicas(start + 1), &range.replicas);
            }
        }
    }

    #[test]
    fn cache_returns_placement_of_requested_state() {
        let placements = crate::locator::ReplicaLocator::new(HostId([1; 16]), None);
        let one_node =
            Arc::new(state(&simple_strategy(1), vec![member(1, "a", MemberState::Normal)]));
        let ks = one_node.schema.keyspace("ks").unwrap().id;
        assert!(placements.placement(&one_node, ks).unwrap().is_local_only());
        let add_node = Change::PutMember(member(2, "a", MemberState::Normal));
        let two_nodes =
            Arc::new(one_node.with_changes(2, ProposalId([2; 16]), &[add_node]).unwrap());
        assert!(!placements.placement(&two_nodes, ks).unwrap().is_local_only());
        assert!(placements.placement(&one_node, ks).unwrap().is_local_only());
        assert_eq!(placements.placement(&two_nodes, ks).unwrap().epoch, 2);
        assert!(placements.placement(&two_nodes, KeyspaceId(99)).is_err());
    }
}
