//! Lightweight transactions: per-partition Paxos, with the optimizations of Cassandra's Paxos v2
//! (CEP-14). docs/decisions/0011-paxos.md gives the safety argument.
//!
//! ```text
//! conditional write   prepare + read --> propose --> commit
//! failed condition    prepare + read --> (empty proposal, not awaited)
//! serial read         probe + read
//!
//! group.rs             combines the updates that queue for a partition
//! leases.rs            lets the coordinators of a contended partition take turns
//! transaction.rs       runs a transaction over several partitions, with a proposer for each
//! transaction_group.rs combines the transactions that queue for the same partitions
//! recovery.rs          finishes or aborts the transactions that others have left
//! proposer.rs          runs a transaction, completes unfinished ones, retries after contention
//! electorate.rs        selects the voters and collects a quorum of their responses
//! acceptor.rs          a replica's votes
//! reservations.rs      gives the next round to the oldest preempted transaction
//! store.rs             a replica's durable state, and its purging after a Paxos repair
//! tombstone_holds.rs   keeps the tombstones that shadow unrepaired values
//! message.rs           wire and storage formats
//! ```
//!
//! A partition's values form a chain. A proposer makes sure that the latest chosen value is durable
//! in the user table of a quorum before it proposes the next one, so an acceptor needs to keep only
//! its latest proposal. A commit is an ordinary replicated write that also records the ballot.

mod acceptor;
mod electorate;
mod group;
pub(crate) mod leases;
pub mod message;
mod metrics;
mod proposer;
mod recovery;
mod reservations;
mod store;
mod tombstone_holds;
mod transaction;
mod transaction_group;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_replica::LocalReplica;
use helenus_telemetry::Registry;

pub use acceptor::PaxosVerbHandler;
pub use electorate::{PaxosQuorum, intersects_quorums};
pub(crate) use group::ConditionalUpdate;
pub use helenus_replica::paxos_table::Ballot;
pub use metrics::{PaxosMetrics, TransactionMetrics};
pub(crate) use proposer::{Proposer, QuorumPages, TransactionKind};
pub use store::{AcceptedProposal, Bounds, PaxosStore, Scope, StoredPartition, accepted_proposal};
pub use transaction::{TransactionAccess, TransactionRequest, transaction_commit_level};

use self::reservations::Reservations;
use crate::locks::PartitionLocks;

/// A node's Paxos state, as an acceptor and as a proposer.
pub struct Paxos {
    /// The acceptor's durable state.
    pub store: PaxosStore,
    /// Metrics.
    pub metrics: PaxosMetrics,
    /// Queues the transactions that this node coordinates, so that they do not preempt each other.
    queue: PartitionLocks,
    open_groups: group::OpenGroups,
    open_transaction_groups: transaction_group::OpenGroups,
    leases: leases::Leases,
    reservations: Reservations,
    /// Moving average of the duration of a round, in microseconds. It scales the backoff and
    /// the speculative retry.
    round_micros: AtomicU64,
}

impl Paxos {
    /// Loads the bounds of all keyspaces and registers the metrics. Blocks on disk I/O.
    pub fn open(replica: LocalReplica, clock: Arc<dyn Clock>, registry: &Registry) -> Paxos {
        Paxos {
            metrics: PaxosMetrics::new(registry, replica.engine()),
            store: PaxosStore::open(replica, clock),
            queue: PartitionLocks::new(),
            open_groups: group::OpenGroups::default(),
            open_transaction_groups: transaction_group::OpenGroups::default(),
            leases: leases::Leases::new(),
            reservations: Reservations::new(),
            round_micros: AtomicU64::new(0),
        }
    }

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
