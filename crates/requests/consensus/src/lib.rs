//! Lightweight transactions: per-partition Paxos, with the optimizations of Cassandra's Paxos v2
//! (CEP-14). docs/decisions/0011-paxos.md gives the safety argument.
//!
//! Requests enter through [`Paxos::cas`], [`Paxos::read`] and [`Paxos::transact`], which use the
//! reads and writes of the [`Coordinator`] below them.
//!
//! ```text
//! conditional write   prepare + read --> propose --> commit
//! failed condition    prepare + read --> (empty proposal, not awaited)
//! serial read         probe + read
//!
//! cas.rs               starts a conditional update
//! serial_read.rs       starts a serial read
//! transaction.rs       runs the attempts of a write, with a proposer for each partition
//! sole_replica.rs      runs a write without rounds on the only replica of its partitions
//! group.rs             combines the writes that queue for the same partitions
//! checks.rs            rejects a write that could not be committed
//! write_order.rs       orders conditional writes with plain ones
//! leases.rs            lets the coordinators of a contended partition take turns
//! recovery.rs          finishes or aborts the transactions that others have left
//! proposer.rs          runs one partition's rounds, completes unfinished ones, backs off
//! electorate.rs        selects the voters and collects a quorum of their responses
//! acceptor.rs          a replica's votes
//! reservations.rs      gives the next round to the oldest preempted transaction
//! store.rs             a replica's durable state, and its purging after a Paxos repair
//! tombstone_holds.rs   keeps the tombstones that shadow unrepaired values
//! paxos_repair.rs      resolves all rounds up to a ballot, so that their state can be purged
//! transaction_mode/    enables and disables transactions on a table
//! message.rs           wire and storage formats
//! ```
//!
//! A partition's values form a chain. A proposer makes sure that the latest chosen value is durable
//! in the user table of a quorum before it proposes the next one, so an acceptor needs to keep only
//! its latest proposal. A commit is an ordinary replicated write that also records the ballot.

mod acceptor;
mod any_update;
mod cas;
mod checks;
mod electorate;
mod group;
mod leases;
pub mod message;
mod metrics;
mod paxos_repair;
mod proposer;
mod recovery;
mod reservations;
mod serial_read;
mod sole_replica;
mod store;
mod tombstone_holds;
mod transaction;
mod transaction_mode;
mod write_order;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::{Coordinator, LocalServices, PartitionLocks, TimestampGenerator};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_replica::{LocalReplica, Workers, WriteWaitQueue};
use helenus_telemetry::Registry;

pub use cas::PendingCas;
pub use electorate::{PaxosQuorum, intersects_quorums};
pub use helenus_replica::paxos_table::Ballot;
pub use metrics::{PaxosMetrics, TransactionMetrics};
pub use paxos_repair::{BallotCut, PaxosRepair, PaxosRepairError};
pub use serial_read::remove_filter_for_paxos;
pub use store::{Bounds, PaxosStore, Scope, StoredPartition, logged_state};
pub use transaction::{TransactionAccess, TransactionRequest, transaction_commit_level};
pub use transaction_mode::{RepairTable, TransactionModeService};

use self::reservations::Reservations;

/// The codecs of this crate's private messages, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    LeaseRequest: leases::LeaseRequest,
    LeaseGrant: leases::LeaseGrant,
    LeaseReturn: leases::LeaseReturn,
    PaxosRepairRequest: paxos_repair::Request,
    PaxosRepairResponse: paxos_repair::Response,
    TransactionModeRequest: transaction_mode::member::StepRequest,
    TransactionModeResponse: transaction_mode::member::StepResponse,
];

/// Executes conditional updates, serial reads and transactions, and votes on those of other nodes.
pub struct Paxos {
    /// Runs the reads and commits.
    coordinator: Arc<Coordinator>,
    replica: LocalReplica,
    metadata: Arc<Metadata>,
    locator: Arc<ReplicaLocator>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    runtime: Arc<dyn Runtime>,
    workers: Arc<Workers>,
    timestamps: Arc<TimestampGenerator>,
    write_queue: WriteWaitQueue,
    /// The acceptor's durable state.
    pub store: PaxosStore,
    /// Metrics.
    pub metrics: PaxosMetrics,
    /// Queues the transactions that this node coordinates, so that they do not preempt each other.
    queue: PartitionLocks,
    open_groups: group::OpenGroups,
    leases: leases::Leases,
    reservations: Reservations,
    /// Moving average of the latency of the vote that decides a round, in microseconds. It scales
    /// the backoff and the speculative retry.
    round_micros: AtomicU64,
}

impl Paxos {
    /// Loads the bounds of all keyspaces and registers the metrics. Blocks on disk I/O.
    pub fn open(
        coordinator: Arc<Coordinator>,
        local: &LocalServices,
        registry: &Registry,
    ) -> Paxos {
        Paxos {
            metrics: PaxosMetrics::new(registry, local.replica.engine()),
            store: PaxosStore::open(local.replica.clone(), local.clock.clone()),
            coordinator,
            replica: local.replica.clone(),
            metadata: local.replica.metadata().clone(),
            locator: local.locator.clone(),
            clock: local.clock.clone(),
            random: local.random.clone(),
            runtime: local.runtime.clone(),
            workers: local.workers.clone(),
            timestamps: local.timestamps.clone(),
            write_queue: local.write_queue.clone(),
            queue: PartitionLocks::new(),
            open_groups: group::OpenGroups::default(),
            leases: leases::Leases::new(),
            reservations: Reservations::new(),
            round_micros: AtomicU64::new(0),
        }
    }

    #[inline]
    fn record_round(&self, elapsed: Duration) {
        let average = match self.round_time() {
            Duration::ZERO => elapsed,
            average => (average * 7 + elapsed) / 8,
        };
        self.round_micros.store(average.as_micros() as u64, Ordering::Relaxed);
    }

    fn round_time(&self) -> Duration {
        Duration::from_micros(self.round_micros.load(Ordering::Relaxed))
    }
}
