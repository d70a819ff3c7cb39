//! A node as the coordinator of its clients' requests: where partitions are, who is up, and how
//! others are reached.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_storage::Engine;
use helenus_storage::model::KeyspaceId;

use super::counters::CounterLeader;
use super::coverage;
use super::hints::Hints;
use super::placement::{NodeNumber, Placement, Placements};
use super::read::ReadWorld;
use super::write::{LateForwarders, WaitingWrites};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_common::config::Timeouts;
use helenus_common::error::{Error, Result};
use helenus_internode::Internode;

/// The other nodes, for a node that is not alone for good.
#[derive(Clone)]
pub struct Peers {
    /// Reaches them.
    pub internode: Arc<Internode>,
    /// Knows who is up.
    pub liveness: Arc<dyn Liveness>,
    /// What reads need.
    pub reads: Arc<ReadWorld>,
    /// Keeps what they miss.
    pub hints: Arc<Hints>,
    /// Leads updates of counters of which this node has a replica.
    pub counters: Arc<CounterLeader>,
}

/// See the module's head.
pub struct Coordinator {
    pub(super) engine: Engine,
    pub(super) metadata: Arc<Metadata>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) random: Arc<dyn Random>,
    pub(super) timeouts: Timeouts,
    placements: Placements,
    pub(super) late_forwarders: Arc<LateForwarders>,
    pub(super) waiting: WaitingWrites,
    /// A part of a replicated write is in the log that nobody has been told of.
    pub(super) has_deferred: AtomicBool,
    /// The node leaves its cluster: who has it write is to ask another one.
    pub(super) is_closed: AtomicBool,
    /// Set once, when the node has others to talk to or listens for them.
    peers: OnceLock<Peers>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Coordinator").finish_non_exhaustive()
    }
}

impl Coordinator {
    /// A coordinator without peers.
    pub fn new(
        engine: Engine,
        metadata: Arc<Metadata>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        runtime: Arc<dyn Runtime>,
        timeouts: Timeouts,
    ) -> Coordinator {
        let placements = Placements::new(metadata.host_id());
        let waiting = WaitingWrites::of_clients(engine.clone(), clock.clone(), runtime);
        Coordinator {
            engine,
            metadata,
            clock,
            random,
            timeouts,
            placements,
            late_forwarders: Arc::default(),
            waiting,
            has_deferred: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            peers: OnceLock::new(),
        }
    }

    /// How long clients' requests may take.
    pub fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }

    /// From now on there are other nodes. To be called once.
    pub fn set_peers(&self, peers: Peers) {
        // The first ones stay.
        drop(self.peers.set(peers));
    }

    /// The other nodes.
    pub fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }

    /// Where the partitions of a keyspace are.
    ///
    /// # Errors
    /// There is no such keyspace any more.
    pub fn placement(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<Arc<Placement>> {
        let gone = || Error::invalid("the keyspace does not exist any more");
        self.placements.of(state, keyspace).ok_or_else(gone)
    }

    /// Whether this node has peers and takes that member for up, or is it.
    pub fn is_member_up(&self, host: &[u8; 16]) -> bool {
        let known_up = |peers: &Peers| peers.liveness.is_up(host);
        *host == self.metadata.host_id() || self.peers.get().is_some_and(known_up)
    }

    /// Refuses to go on unless of the replicas of each range a majority does what it is asked about: then
    /// every quorum has one that does.
    ///
    /// # Errors
    /// Unavailable, with how many of a range there are and how many are needed.
    pub fn check_majorities(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
        does: impl Fn(&[u8; 16]) -> bool,
    ) -> Result<()> {
        coverage::check_majorities(&*self.placement(state, keyspace)?, does)
    }

    /// Whether that member takes requests, as far as this node can tell.
    pub(super) fn is_up(&self, placement: &Placement, number: NodeNumber) -> bool {
        placement.node(number).is_some_and(|node| self.is_member_up(&node.host_id))
    }

    /// Those of these members that are up.
    pub(super) fn alive(&self, placement: &Placement, numbers: &[NodeNumber]) -> Vec<NodeNumber> {
        numbers.iter().copied().filter(|number| self.is_up(placement, *number)).collect()
    }
}
