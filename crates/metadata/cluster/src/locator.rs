//! The [`ReplicaLocator`]: finds the replicas of a keyspace and which of them are up.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cql_lite::wire::Consistency;
use helenus_gossip::HostId;
use helenus_platform::signal::Signal;
use helenus_platform::stripe::{LocalArc, StripedArc};
use helenus_request::error::{Error, Result};
use helenus_schema::changed_entries;
use helenus_storage::model::KeyspaceId;
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

use crate::consistency_level::BlockFor;
use crate::health::Conditions;
use crate::placement::{
    NodeIndex, NodeIndexes, Placement, Replicas, SharedPlacements, has_same_topology,
};
use crate::state::ClusterState;
use crate::transport::Liveness;

/// Combines replica placement with peer liveness.
pub struct ReplicaLocator {
    local_host: HostId,
    /// The placements of all keyspaces, which are computed lazily.
    cache: ArcSwap<PlacementCache>,
    rebuild_lock: Mutex<()>,
    liveness: Option<Arc<dyn Liveness>>,
}

#[derive(Debug, Default)]
struct PlacementCache {
    epoch: u64,
    by_keyspace: RedBlackTreeMapSync<KeyspaceId, Arc<StripedArc<Placement>>>,
    /// The state that the placements were computed from.
    source_state: Option<Arc<ClusterState>>,
}

impl ReplicaLocator {
    /// Creates the locator of node `local_host`. Without `liveness`, every peer is considered down.
    pub fn new(local_host: HostId, liveness: Option<Arc<dyn Liveness>>) -> Arc<ReplicaLocator> {
        let cache = ArcSwap::default();
        Arc::new(ReplicaLocator { local_host, cache, rebuild_lock: Mutex::new(()), liveness })
    }

    /// Returns the replica placement of a keyspace.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    #[inline]
    pub fn placement(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<LocalArc<Placement>> {
        let dropped = || Error::invalid("the keyspace no longer exists");
        let find = |cache: &PlacementCache| Some(cache.by_keyspace.get(&keyspace)?.local().clone());
        let cache = self.cache.load();
        if cache.epoch == state.epoch {
            return find(&cache).ok_or_else(dropped);
        }
        drop(cache);
        find(&self.rebuild(state)).ok_or_else(dropped)
    }

    fn rebuild(&self, state: &Arc<ClusterState>) -> Arc<PlacementCache> {
        let _guard = self.rebuild_lock.lock();
        let cache = self.cache.load_full();
        if cache.epoch == state.epoch {
            return cache;
        }
        let mut by_keyspace = RedBlackTreeMapSync::default();
        let mut old_keyspaces = &RedBlackTreeMapSync::default();
        if let Some(cached) = &cache.source_state
            && has_same_topology(cached, state)
        {
            by_keyspace = cache.by_keyspace.clone();
            old_keyspaces = cached.schema.keyspaces();
        }
        let mut placements = SharedPlacements::new(state, self.local_host);
        for entry in changed_entries(old_keyspaces, state.schema.keyspaces()) {
            if let Some(old) = entry.old {
                if entry.new.is_some_and(|new| new.id == old.id && new.options == old.options) {
                    continue;
                }
                by_keyspace.remove_mut(&old.id);
            }
            if let Some(new) = entry.new {
                by_keyspace.insert_mut(new.id, Arc::new(placements.get(new).into()));
            }
        }
        let source_state = Some(state.clone());
        let rebuilt = Arc::new(PlacementCache { epoch: state.epoch, by_keyspace, source_state });
        // A request that uses an older state must not evict the newer placements.
        if state.epoch >= cache.epoch {
            self.cache.store(rebuilt.clone());
        }
        rebuilt
    }

    /// Returns whether `host` is this node or a peer that is considered up.
    #[inline]
    pub fn is_member_up(&self, host: &HostId) -> bool {
        *host == self.local_host || self.liveness.as_ref().is_some_and(|l| l.is_up(host))
    }

    /// Returns the conditions that `host` has reported; see [`Liveness::conditions`].
    #[inline]
    pub fn conditions(&self, host: &HostId) -> Conditions {
        self.liveness.as_ref().map(|liveness| liveness.conditions(host)).unwrap_or_default()
    }

    /// Returns a signal that is notified when a peer may have gone up or down, if there is one.
    pub fn liveness_signal(&self) -> Option<&Signal> {
        self.liveness.as_ref()?.changed()
    }

    /// Returns whether `host` is up and has not reported that it cannot store writes.
    pub fn is_member_writable(&self, host: &HostId) -> bool {
        self.is_member_up(host) && !self.conditions(host).impairs_writes()
    }

    /// Returns the replicas to contact for a write or a Paxos round, and the responses required.
    #[inline]
    pub fn write_targets(
        &self,
        placement: &Placement,
        replicas: &Replicas,
        consistency: Consistency,
    ) -> (NodeIndexes, BlockFor) {
        let mut alive = self.alive(placement, &replicas.natural);
        alive.extend(self.alive(placement, &replicas.pending));
        // Contacting an outgoing or suspended replica raises the requirement, so omit the sick
        // replicas if the others suffice.
        if !replicas.outgoing.is_empty() || !replicas.suspended.is_empty() {
            let mut writable = alive.clone();
            writable.retain(|index| {
                placement.node(*index).is_some_and(|node| self.is_member_writable(&node.host_id))
            });
            let block_for = placement.block_for_write(consistency, replicas, &writable);
            if placement.is_satisfied(&block_for, &writable) {
                return (writable, block_for);
            }
        }
        let block_for = placement.block_for_write(consistency, replicas, &alive);
        (alive, block_for)
    }

    /// Returns whether the member is considered up.
    #[inline]
    fn is_up(&self, placement: &Placement, node_index: NodeIndex) -> bool {
        placement.node(node_index).is_some_and(|node| self.is_member_up(&node.host_id))
    }

    /// Returns the live subset of `node_indexes`.
    #[inline]
    pub fn alive(&self, placement: &Placement, node_indexes: &[NodeIndex]) -> NodeIndexes {
        node_indexes.iter().copied().filter(|index| self.is_up(placement, *index)).collect()
    }
}
