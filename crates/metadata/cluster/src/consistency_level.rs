//! Consistency levels: how many replicas must respond, and which ones count.
//!
//! Follows Cassandra's `ConsistencyLevel` and `ReplicaPlans`.

use std::collections::BTreeMap;

use cql_lite::wire::{Consistency, ErrorKind};

use crate::placement::{Handoff, NodeIndex, Placement, Replicas, ReplicationFactors};
use crate::quorums::quorum;

use helenus_request::error::{Error, Result};

/// Replica responses required to satisfy a consistency level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockFor {
    /// This many responses from any replicas.
    Any(usize),
    /// This many responses from the local data center.
    LocalDc(usize),
    /// This many responses from each listed data center.
    EachDc(BTreeMap<String, usize>),
}

impl BlockFor {
    /// Returns the total number of responses required.
    #[inline]
    pub fn total(&self) -> usize {
        match self {
            BlockFor::Any(count) | BlockFor::LocalDc(count) => *count,
            BlockFor::EachDc(counts) => counts.values().sum(),
        }
    }
}

impl Placement {
    /// Returns the keyspace's total replication factor.
    #[inline]
    pub fn replication_factor(&self) -> usize {
        self.factors.total()
    }

    /// Returns the responses required for a read at `consistency`. The write-only ANY is treated as
    /// ONE.
    #[inline]
    pub fn block_for(&self, consistency: Consistency) -> BlockFor {
        self.block_for_with(&self.factors, consistency)
    }

    fn block_for_with(&self, factors: &ReplicationFactors, consistency: Consistency) -> BlockFor {
        let factor = factors.total();
        match consistency {
            Consistency::Any | Consistency::One | Consistency::NodeLocal => BlockFor::Any(1),
            Consistency::Two | Consistency::Three if self.is_single_copy => BlockFor::Any(1),
            Consistency::Two => BlockFor::Any(2),
            Consistency::Three => BlockFor::Any(3),
            Consistency::Quorum | Consistency::Serial => BlockFor::Any(quorum(factor)),
            Consistency::All => BlockFor::Any(factor),
            Consistency::LocalOne => BlockFor::LocalDc(1),
            Consistency::LocalQuorum | Consistency::LocalSerial => match self.local_factor(factors)
            {
                Some(local_factor) => BlockFor::LocalDc(quorum(local_factor)),
                // `SimpleStrategy` ignores data centers.
                None => BlockFor::Any(quorum(factor)),
            },
            Consistency::EachQuorum => match factors {
                ReplicationFactors::Global(factor) => BlockFor::Any(quorum(*factor)),
                ReplicationFactors::PerDataCenter(factors) => {
                    let replicated_dcs = factors.iter().filter(|(_, factor)| **factor > 0);
                    BlockFor::EachDc(
                        replicated_dcs.map(|(name, f)| (name.clone(), quorum(*f))).collect(),
                    )
                }
            },
        }
    }

    /// Returns the responses required for a write at `consistency` that is sent to `contacted`.
    ///
    /// Each pending replica that counts toward the level adds one, unless it is down together with
    /// the replica that it displaces. During an ownership transition the write must also be readable
    /// under the previous replication. While a replication change is pending, a quorum write must
    /// also reach a quorum of the new replication.
    ///
    /// Unlike in Cassandra, ANY also waits for pending replicas (a hint suffices). Otherwise the
    /// write could end up on no replica.
    #[inline]
    pub fn block_for_write(
        &self,
        consistency: Consistency,
        replicas: &Replicas,
        contacted: &[NodeIndex],
    ) -> BlockFor {
        // The extra response covers an acknowledgement from the receiver, which does not count before
        // the handoff, or from the giver, which does not count after it. If both are down, neither
        // acknowledges. A failed replacement thus leaves writes as available as they were before.
        let pending = match replicas.handoff {
            Some(Handoff { giver, receiver })
                if !contacted.contains(&giver) && !contacted.contains(&receiver) =>
            {
                &replicas.former
            }
            _ => &replicas.pending,
        };
        let mut block_for = self.add_pending_replicas(self.block_for(consistency), pending);
        let is_readable =
            |factors: &&ReplicationFactors| self.is_readable_locally(factors, consistency);
        if let Some(previous_factors) = self.previous_factors.as_ref().filter(is_readable) {
            let previous_block_for = self.add_pending_replicas(
                self.block_for_with(previous_factors, consistency),
                &replicas.added,
            );
            block_for = self.combine(block_for, previous_block_for, replicas);
        }
        let is_quorum = matches!(
            consistency,
            Consistency::Quorum | Consistency::LocalQuorum | Consistency::EachQuorum
        );
        let next_factors = self.next_factors.as_ref().unwrap_or(&self.factors);
        let is_changing = self.next_factors.is_some() || !replicas.outgoing.is_empty();
        if is_quorum && is_changing && is_readable(&next_factors) {
            // An acknowledgement from an outgoing replica does not count toward the new quorum, so
            // require one more for each that is contacted.
            let outgoing = replicas.outgoing.iter().filter(|index| contacted.contains(index));
            let outgoing: Vec<NodeIndex> = outgoing.copied().collect();
            let mut next_block_for = self
                .add_pending_replicas(self.block_for_with(next_factors, consistency), &outgoing);
            // A suspended replica will stream the write from a quorum of the current replicas, so
            // it counts toward the new quorum without a response.
            let waived = replicas.suspended.iter().filter(|index| !contacted.contains(index));
            next_block_for = self.adjust(next_block_for, waived, usize::saturating_sub);
            // If the new replication cannot meet the consistency level, writes are rejected only
            // once it takes effect.
            let next_block_for = self.cap_to_replicas(next_block_for, replicas);
            block_for = self.combine(block_for, next_block_for, replicas);
        }
        debug_assert!(
            block_for.total() >= self.block_for(consistency).total(),
            "a range movement never weakens a write"
        );
        debug_assert!(
            consistency != Consistency::Quorum
                || block_for.total() + quorum(self.factors.total())
                    > self.factors.total() + pending.len(),
            "a quorum write intersects every read quorum, even if pending replicas answer"
        );
        block_for
    }

    /// Replaces each count of `block_for` with `combine(count, n)`, where `n` is the number of
    /// `node_indexes` whose responses would count toward it.
    #[inline]
    fn adjust<'a>(
        &self,
        mut block_for: BlockFor,
        node_indexes: impl Iterator<Item = &'a NodeIndex> + Clone,
        combine: impl Fn(usize, usize) -> usize,
    ) -> BlockFor {
        let nodes = node_indexes.filter_map(|index| {
            debug_assert!(self.node(*index).is_some(), "a replica is in its placement");
            self.node(*index)
        });
        match &mut block_for {
            BlockFor::Any(count) => *count = combine(*count, nodes.count()),
            BlockFor::LocalDc(count) => {
                *count = combine(*count, nodes.filter(|node| node.is_local_dc).count());
            }
            BlockFor::EachDc(counts) => {
                for (name, count) in counts {
                    let nodes = nodes.clone().filter(|node| node.data_center == *name);
                    *count = combine(*count, nodes.count());
                }
            }
        }
        block_for
    }

    /// Caps the requirement at the number of natural and pending replicas.
    pub fn cap_to_replicas(&self, block_for: BlockFor, replicas: &Replicas) -> BlockFor {
        self.adjust(block_for, replicas.write_targets(), usize::min)
    }

    /// Returns whether this data center can serve reads at `consistency` under `factors`.
    fn is_readable_locally(&self, factors: &ReplicationFactors, consistency: Consistency) -> bool {
        let is_local = matches!(consistency, Consistency::LocalQuorum | Consistency::LocalOne);
        !is_local || self.local_factor(factors).is_none_or(|factor| factor > 0)
    }

    /// Returns a requirement that implies both `first` and `second`.
    fn combine(&self, first: BlockFor, second: BlockFor, replicas: &Replicas) -> BlockFor {
        let is_local =
            |node_index: &&NodeIndex| self.node(**node_index).is_some_and(|node| node.is_local_dc);
        let local_count = replicas.write_targets().filter(is_local).count();
        let total_count = replicas.write_targets().count();
        match (first, second) {
            (BlockFor::Any(first), BlockFor::Any(second)) => BlockFor::Any(first.max(second)),
            (BlockFor::LocalDc(first), BlockFor::LocalDc(second)) => {
                BlockFor::LocalDc(first.max(second))
            }
            (BlockFor::EachDc(mut first), BlockFor::EachDc(second)) => {
                for (name, count) in second {
                    let required = first.entry(name).or_default();
                    *required = count.max(*required);
                }
                BlockFor::EachDc(first)
            }
            // Local responses also count globally, and enough global responses imply enough local
            // ones. Pick the form that tolerates more failures.
            (BlockFor::LocalDc(first), BlockFor::Any(second))
            | (BlockFor::Any(second), BlockFor::LocalDc(first)) => {
                let local_required = first.max(second);
                let any_required = second.max(total_count - local_count + first);
                if local_required <= local_count
                    && local_count - local_required >= total_count.saturating_sub(any_required)
                {
                    BlockFor::LocalDc(local_required)
                } else {
                    BlockFor::Any(any_required)
                }
            }
            (BlockFor::EachDc(per_dc), BlockFor::Any(any_required))
            | (BlockFor::Any(any_required), BlockFor::EachDc(per_dc)) => {
                if any_required <= per_dc.values().sum() {
                    return BlockFor::EachDc(per_dc);
                }
                let available = |name: &str| {
                    let nodes = replicas.write_targets().filter_map(|index| self.node(*index));
                    nodes.filter(|node| node.data_center == name).count()
                };
                let required_totals =
                    per_dc.iter().map(|(name, count)| total_count - available(name) + count);
                BlockFor::Any(required_totals.fold(any_required, usize::max))
            }
            // Neither requirement can be expressed in terms of the other, so require all replicas.
            (BlockFor::LocalDc(_), BlockFor::EachDc(_))
            | (BlockFor::EachDc(_), BlockFor::LocalDc(_)) => BlockFor::Any(total_count),
        }
    }

    fn add_pending_replicas(&self, block_for: BlockFor, extra_replicas: &[NodeIndex]) -> BlockFor {
        self.adjust(block_for, extra_replicas.iter(), usize::saturating_add)
    }

    /// Returns whether `nodes` satisfy the requirement.
    #[inline]
    pub fn is_satisfied(&self, block_for: &BlockFor, nodes: &[NodeIndex]) -> bool {
        self.shortfall(block_for, nodes).is_none()
    }

    /// Returns how many of `nodes` count toward the requirement.
    #[inline]
    pub fn count_toward(&self, block_for: &BlockFor, nodes: &[NodeIndex]) -> usize {
        let nodes = || nodes.iter().filter_map(|node_index| self.node(*node_index));
        match block_for {
            BlockFor::Any(_) => nodes().count(),
            BlockFor::LocalDc(_) => nodes().filter(|node| node.is_local_dc).count(),
            BlockFor::EachDc(counts) => {
                let available = |name: &String| nodes().filter(|n| n.data_center == *name).count();
                counts.iter().map(|(name, count)| available(name).min(*count)).sum()
            }
        }
    }

    /// Returns `(required, available, data center)` for an Unavailable error if `nodes` are
    /// insufficient.
    fn shortfall<'n>(
        &self,
        block_for: &'n BlockFor,
        nodes: &[NodeIndex],
    ) -> Option<(usize, usize, Option<&'n str>)> {
        let nodes = || nodes.iter().filter_map(|node_index| self.node(*node_index));
        match block_for {
            BlockFor::Any(count) => {
                let available = nodes().count();
                (available < *count).then_some((*count, available, None))
            }
            BlockFor::LocalDc(count) => {
                let available = nodes().filter(|node| node.is_local_dc).count();
                (available < *count).then_some((*count, available, None))
            }
            BlockFor::EachDc(counts) => counts.iter().find_map(|(name, count)| {
                let available = nodes().filter(|node| node.data_center == *name).count();
                (available < *count).then_some((*count, available, Some(name.as_str())))
            }),
        }
    }

    /// Checks that enough replicas are up.
    ///
    /// # Errors
    ///
    /// Returns Unavailable with the consistency level and the required and live counts.
    #[inline]
    pub fn ensure_available(
        &self,
        consistency: Consistency,
        block_for: &BlockFor,
        alive: &[NodeIndex],
    ) -> Result<()> {
        let Some((required, alive, data_center)) = self.shortfall(block_for, alive) else {
            return Ok(());
        };
        let required = i32::try_from(required).unwrap_or(i32::MAX);
        let alive = i32::try_from(alive).unwrap_or(i32::MAX);
        let kind = ErrorKind::Unavailable { consistency, required, alive };
        let name = consistency.name();
        let location =
            data_center.map_or_else(String::new, |data_center| format!(" in DC {data_center}"));
        Err(Error::new(kind, format!("Cannot achieve consistency level {name}{location}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{network_topology_strategy, placement, simple_strategy};

    fn total(options: &BTreeMap<String, String>, consistency: Consistency) -> usize {
        placement(options, &["a", "a", "a", "b", "b", "b"]).block_for(consistency).total()
    }

    #[test]
    fn block_for_matches_cassandra() {
        use Consistency as C;
        let simple = simple_strategy(3);
        let multi_dc = network_topology_strategy(&[("a", 3), ("b", 2)]);
        for (consistency, simple_expected, multi_dc_expected) in [
            (C::Any, 1, 1),
            (C::One, 1, 1),
            (C::Two, 2, 2),
            (C::Three, 3, 3),
            (C::Quorum, 2, 3),
            (C::All, 3, 5),
            (C::LocalQuorum, 2, 2),
            (C::EachQuorum, 2, 4),
            (C::LocalOne, 1, 1),
        ] {
            assert_eq!(total(&simple, consistency), simple_expected, "{consistency:?}");
            assert_eq!(total(&multi_dc, consistency), multi_dc_expected, "{consistency:?}");
        }
    }

    #[test]
    fn only_eligible_replicas_satisfy_consistency_level() {
        let placement = placement(
            &network_topology_strategy(&[("a", 3), ("b", 3)]),
            &["a", "a", "a", "b", "b", "b"],
        );
        let nodes_in = |data_center: &str| -> Vec<NodeIndex> {
            (0..6).filter(|n| placement.node(*n).unwrap().data_center == data_center).collect()
        };
        let local = nodes_in("a");
        let remote = nodes_in("b");
        let consistency = Consistency::LocalQuorum;
        let block_for = placement.block_for(consistency);
        let error = placement.ensure_available(consistency, &block_for, &remote).unwrap_err();
        let unavailable = ErrorKind::Unavailable { consistency, required: 2, alive: 0 };
        assert_eq!(
            (*error.kind, error.message.as_str()),
            (unavailable, "Cannot achieve consistency level LOCAL_QUORUM")
        );
        assert!(placement.is_satisfied(&block_for, &local[..2]));
        // The count reported to clients includes only eligible replicas.
        assert_eq!(placement.count_toward(&block_for, &[&local[..1], &remote].concat()), 1);
        let each_quorum = placement.block_for(Consistency::EachQuorum);
        assert!(!placement.is_satisfied(&each_quorum, &[local.as_slice(), &remote[..1]].concat()));
        assert_eq!(
            placement.count_toward(&each_quorum, &[local.as_slice(), &remote[..1]].concat()),
            3
        );
        assert!(placement.is_satisfied(&each_quorum, &[&local[..2], &remote[..2]].concat()));
        assert!(placement.is_satisfied(
            &placement.block_for(Consistency::Quorum),
            &[&local[..2], &remote[..2]].concat()
        ));
    }

    #[test]
    fn failed_replacement_does_not_block_writes() {
        let placement = placement(&simple_strategy(3), &["a", "a", "a", "a"]);
        let handoff = Some(Handoff { giver: 2, receiver: 3 });
        let replicas =
            Replicas { natural: vec![0, 1, 2], pending: vec![3], handoff, ..Replicas::default() };
        let block_for = |consistency, contacted: &[NodeIndex]| {
            placement.block_for_write(consistency, &replicas, contacted).total()
        };
        for consistency in [Consistency::Quorum, Consistency::LocalQuorum] {
            assert_eq!(block_for(consistency, &[0, 1]), 2);
            assert_eq!(block_for(consistency, &[0, 1, 3]), 3);
            assert_eq!(block_for(consistency, &[0, 1, 2]), 3);
        }
        assert_eq!(block_for(Consistency::One, &[0]), 1);
        assert_eq!(block_for(Consistency::All, &[0, 1, 3]), 4);
    }

    #[test]
    fn write_blocks_for_each_pending_replica() {
        let placement = placement(&simple_strategy(3), &["a", "a", "a", "a"]);
        let replicas = Replicas { natural: vec![0, 1, 2], pending: vec![3], ..Replicas::default() };
        assert_eq!(placement.block_for_write(Consistency::Quorum, &replicas, &[]).total(), 3);
        assert_eq!(placement.block_for_write(Consistency::One, &replicas, &[]).total(), 2);
    }
}
