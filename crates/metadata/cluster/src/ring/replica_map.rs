//! The replicas of every token range, computed once for a ring and a strategy.

use std::sync::Arc;

use super::strategy::Placement;
use super::{MemberIndex, Ring, Strategy, TOKEN_SPACE};

/// Maps tokens to their replicas. Rebuilt when the ring or strategy changes; a lookup is an
/// allocation-free binary search.
#[derive(Clone, Debug)]
pub struct ReplicaMap {
    ring: Arc<Ring>,
    /// The same for every range.
    replicas_per_range: usize,
    /// The replicas of all ranges, concatenated in range order.
    members: Vec<MemberIndex>,
}

impl ReplicaMap {
    /// Computes the replicas of every range of `ring`. [`Strategy::Local`] places none.
    ///
    /// The cost is the number of ranges times the walk to the last replica: milliseconds for 1,000
    /// nodes of 16 tokens, unless a data center or rack has very few nodes.
    pub fn new(ring: Arc<Ring>, strategy: &Strategy) -> ReplicaMap {
        let range_count = ring.tokens.len();
        let mut members = Vec::with_capacity(range_count * strategy.replica_count(&ring));
        let placement = Placement::new(strategy, &ring);
        for range in 0..range_count {
            placement.append_replicas(&ring, range, &mut members);
            debug_assert_eq!(
                members.len() % (range + 1),
                0,
                "every range has the same number of replicas"
            );
        }
        drop(placement);
        let replicas_per_range = members.len().checked_div(range_count).unwrap_or(0);
        debug_assert!(
            *strategy == Strategy::Local
                || range_count == 0
                || replicas_per_range == strategy.replica_count(&ring),
            "a range has as many replicas as the strategy and the ring allow"
        );
        ReplicaMap { ring, replicas_per_range, members }
    }

    /// Returns the ring that this map was computed for.
    pub fn ring(&self) -> &Arc<Ring> {
        &self.ring
    }

    /// Returns the replicas of `token`, starting with the primary owner if it is a replica. Empty
    /// if the strategy places no replicas on this ring.
    pub fn replicas(&self, token: i64) -> &[MemberIndex] {
        self.range_replicas(self.ring.range_index(token))
    }

    fn range_replicas(&self, range: usize) -> &[MemberIndex] {
        let start = range * self.replicas_per_range;
        self.members.get(start..start + self.replicas_per_range).unwrap_or_default()
    }

    /// Returns the fraction of all partitions, from 0 to 1, that each member replicates: nodetool's
    /// effective ownership.
    pub fn effective_ownership(&self) -> Vec<f64> {
        let mut widths = vec![0; self.ring.members.len()];
        for (index, range) in self.ring.ranges().enumerate() {
            for replica in self.range_replicas(index) {
                if let Some(sum) = widths.get_mut(replica.get()) {
                    *sum += range.width();
                }
            }
        }
        widths.into_iter().map(|width| width as f64 / TOKEN_SPACE as f64).collect()
    }
}
