//! The [`Coordinator`]: replica placement, liveness and internode access for client requests.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use helenus_common::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_storage::Engine;
use helenus_storage::model::KeyspaceId;

use super::counters::CounterLeader;
use super::hints::Hints;
use super::placement::{NodeNumber, Placement, PlacementProvider};
use super::quorums;
use super::read::ReadServices;
use super::write::SlowForwarders;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_common::config::Timeouts;
use helenus_common::error::{Error, Result};
use helenus_internode::Internode;
use helenus_replica::WriteWaitQueue;

/// Services that a node needs to work with peers.
#[derive(Clone)]
pub struct Peers {
    /// Internode messaging.
    pub internode: Arc<Internode>,
    /// Peer liveness.
    pub liveness: Arc<dyn Liveness>,
    /// Services for replicated reads.
    pub reads: Arc<ReadServices>,
    /// Hinted handoff.
    pub hints: Arc<Hints>,
    /// Leads counter updates for partitions that this node replicates.
    pub counters: Arc<CounterLeader>,
}

/// Executes client requests against their replicas.
pub struct Coordinator {
    /// Local storage engine.
    pub engine: Engine,
    /// Cluster metadata.
    pub metadata: Arc<Metadata>,
    /// Clock.
    pub clock: Arc<dyn Clock>,
    pub(super) random: Arc<dyn Random>,
    pub(super) timeouts: Timeouts,
    placements: PlacementProvider,
    pub(super) late_forwarders: Arc<SlowForwarders>,
    pub(super) write_queue: WriteWaitQueue,
    /// Whether a replicated write has a local commit log record whose write-out is still deferred.
    pub(super) has_deferred: AtomicBool,
    /// Set when the node is leaving the cluster. Clients must send writes to another node.
    pub(super) is_closed: AtomicBool,
    /// Set once, when internode messaging starts.
    peers: OnceLock<Peers>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Coordinator").finish_non_exhaustive()
    }
}

impl Coordinator {
    /// Creates a coordinator without peers.
    pub fn new(
        engine: Engine,
        metadata: Arc<Metadata>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        runtime: Arc<dyn Runtime>,
        timeouts: Timeouts,
    ) -> Coordinator {
        let placements = PlacementProvider::new(metadata.host_id());
        let write_queue = WriteWaitQueue::for_clients(engine.clone(), clock.clone(), runtime);
        Coordinator {
            engine,
            metadata,
            clock,
            random,
            timeouts,
            placements,
            late_forwarders: Arc::default(),
            write_queue,
            has_deferred: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            peers: OnceLock::new(),
        }
    }

    /// Returns the client request timeouts.
    pub fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }

    /// Attaches the peer services. Call once.
    pub fn set_peers(&self, peers: Peers) {
        // Later calls are ignored.
        drop(self.peers.set(peers));
    }

    /// Returns the peer services, if attached.
    pub fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }

    /// Returns the replica placement of a keyspace.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    pub fn placement(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<Arc<Placement>> {
        let dropped = || Error::invalid("the keyspace no longer exists");
        self.placements.get(state, keyspace).ok_or_else(dropped)
    }

    /// Returns whether `host` is this node or a peer that is considered up.
    pub fn is_member_up(&self, host: &HostId) -> bool {
        let known_up = |peers: &Peers| peers.liveness.is_up(host);
        *host == self.metadata.host_id() || self.peers.get().is_some_and(known_up)
    }

    /// Checks that `is_available` holds for a majority of each range's replicas, and thus for at
    /// least one member of every quorum.
    ///
    /// # Errors
    ///
    /// Returns Unavailable with the required and available counts of the first range that fails.
    pub fn check_majorities(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
        is_available: impl Fn(&HostId) -> bool,
    ) -> Result<()> {
        quorums::check_majorities(&*self.placement(state, keyspace)?, is_available)
    }

    /// Returns whether the member is considered up.
    pub(super) fn is_up(&self, placement: &Placement, number: NodeNumber) -> bool {
        placement.node(number).is_some_and(|node| self.is_member_up(&node.host_id))
    }

    /// Returns the live subset of `numbers`.
    pub fn alive(&self, placement: &Placement, numbers: &[NodeNumber]) -> Vec<NodeNumber> {
        numbers.iter().copied().filter(|number| self.is_up(placement, *number)).collect()
    }
}
