//! The [`Coordinator`]: the services and state that client requests share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::transport::Liveness;
use helenus_cluster::write_barrier::WriteBarrier;
use helenus_config::Live;
use helenus_internode::Internode;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_replica::{LocalReplica, Workers, WriteWaitQueue};

use super::counter_id::LocalCounterId;
use super::drain::{DrainProgress, WriteGuard};
use super::error::CoordinatorError;
use super::hints::Hints;
use super::locks::PartitionLocks;
use super::read::{ReadPlanner, ReadServices};
use super::timestamps::TimestampGenerator;
use crate::config::Timeouts;
use crate::timeouts::ReplacedTimeouts;
use crate::views::{StalePartitions, ViewMetrics};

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
}

/// The services of this node that requests run on.
///
/// The [`Coordinator`] and the services above it each keep their own handles of those that they
/// use.
#[derive(Clone)]
pub struct LocalServices {
    /// The local replica.
    pub replica: LocalReplica,
    /// Replica placement and liveness.
    pub locator: Arc<ReplicaLocator>,
    /// Clock. Deadlines use its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Randomness for replica selection and batch ids.
    pub random: Arc<dyn Random>,
    /// Timers.
    pub runtime: Arc<dyn Runtime>,
    /// Thread pools for reads that are long or need disk I/O.
    pub workers: Arc<Workers>,
    /// Generates the timestamps of conditional updates.
    pub timestamps: Arc<TimestampGenerator>,
    /// The id of this node's counter shards.
    pub counter_id: Arc<LocalCounterId>,
    /// Client writes that wait for memtable space.
    pub write_queue: WriteWaitQueue,
    /// This node's internode address, reported as the failed replica when a local read fails.
    pub address: SocketAddr,
    /// Metrics of materialized views.
    pub view_metrics: ViewMetrics,
}

/// Executes client requests against their replicas.
pub struct Coordinator {
    pub(super) replica: LocalReplica,
    pub(super) metadata: Arc<Metadata>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) random: Arc<dyn Random>,
    pub(super) timeouts: Live<Timeouts>,
    pub(super) replaced_timeouts: ReplacedTimeouts,
    pub(super) runtime: Arc<dyn Runtime>,
    /// Thread pools for reads that are long or need disk I/O.
    pub(super) workers: Arc<Workers>,
    /// The id of this node's counter shards.
    pub(super) counter_id: Arc<LocalCounterId>,
    pub(super) address: SocketAddr,
    pub(super) locks: PartitionLocks,
    /// Replica placement and liveness.
    pub(super) locator: Arc<ReplicaLocator>,
    pub(super) read_planner: Arc<ReadPlanner>,
    /// Client writes that wait for memtable space.
    pub(super) write_queue: WriteWaitQueue,
    /// Whether a replicated write has a local commit log record whose write-out is still deferred.
    pub(super) has_deferred_writes: AtomicBool,
    /// The writes that have no outcome yet, except those that complete without waiting.
    pub(super) in_flight_writes: WriteBarrier<DrainProgress>,
    /// The writes that a peer has yet to answer. They may store hints even after their outcome.
    pub(super) unanswered_writes: WriteBarrier<()>,
    /// Set when the node is leaving the cluster. Clients must send writes to another node.
    pub(super) is_closed: AtomicBool,
    pub(super) view_metrics: ViewMetrics,
    pub(super) stale_partitions: StalePartitions,
    /// `None` on a standalone node.
    peers: Option<Peers>,
}

impl Coordinator {
    /// Creates a coordinator. Without `peers`, it only serves partitions that this node replicates.
    pub fn new(services: LocalServices, timeouts: Timeouts, peers: Option<Peers>) -> Coordinator {
        let LocalServices { replica, locator, clock, random, runtime, .. } = services;
        let metadata = replica.metadata().clone();
        let read_planner = Arc::new(ReadPlanner {
            metadata: metadata.clone(),
            replica: replica.clone(),
            locator: locator.clone(),
            clock: clock.clone(),
            reads: peers.as_ref().map(|peers| peers.reads.clone()),
        });
        Coordinator {
            read_planner,
            replica,
            metadata,
            clock,
            random,
            timeouts: Live::new(timeouts),
            replaced_timeouts: ReplacedTimeouts::default(),
            runtime,
            workers: services.workers,
            counter_id: services.counter_id,
            address: services.address,
            locks: PartitionLocks::new(),
            locator,
            write_queue: services.write_queue,
            has_deferred_writes: AtomicBool::new(false),
            in_flight_writes: WriteBarrier::default(),
            unanswered_writes: WriteBarrier::default(),
            is_closed: AtomicBool::new(false),
            view_metrics: services.view_metrics,
            stale_partitions: StalePartitions::default(),
            peers,
        }
    }

    /// Returns the maximum combined size in bytes of one request's mutations.
    #[inline]
    pub fn write_bytes_max(&self) -> usize {
        self.replica.engine().write_bytes_max()
    }

    /// Returns the locks that serialize the read-before-write requests and Paxos votes on this
    /// node's data.
    #[inline]
    pub fn locks(&self) -> &PartitionLocks {
        &self.locks
    }

    /// Returns the planner of this coordinator's reads.
    #[inline]
    pub fn read_planner(&self) -> &ReadPlanner {
        &self.read_planner
    }

    /// Counts a write as in flight until the guard is dropped, so that write barriers wait for it.
    #[inline]
    pub fn begin_write(&self) -> WriteGuard {
        self.in_flight_writes.enter()
    }

    /// Returns the view partitions in which this coordinator's reads have met many stale pointers.
    pub fn stale_partitions(&self) -> &StalePartitions {
        &self.stale_partitions
    }

    /// Returns the peer services, or `None` on a standalone node.
    #[inline]
    pub fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    /// Returns the peer services.
    ///
    /// # Errors
    ///
    /// Fails on a standalone node.
    pub(super) fn require_peers(&self) -> Result<&Peers, CoordinatorError> {
        self.peers().ok_or(CoordinatorError::Standalone)
    }
}
