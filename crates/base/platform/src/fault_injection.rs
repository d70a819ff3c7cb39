//! Deliberate bugs that prove the simulator's checks can fail.
//!
//! This crate and its call sites are compiled only with the `fault-injection` feature, which the
//! simulator enables as a dev-dependency. A simulated cluster runs on one thread, so a fault
//! affects all of its nodes and no concurrent test.

use std::cell::Cell;
use std::time::Duration;

/// A bug that can be enabled in a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// A replica acknowledges a mutation before its commit log is synced.
    RemoteAckBeforeCommitLog,
    /// A coordinator counts its local replica before its commit log is synced.
    LocalAckBeforeCommitLog,
    /// Partition reads are also routed to pending replicas.
    PartitionReadFromPendingReplica,
    /// Range reads are also routed to pending replicas.
    RangeReadFromPendingReplica,
    /// Coordinators reject every read with a retryable error.
    RejectReads,
    /// Coordinators reject every write with a retryable error.
    RejectWrites,
    /// Raft votes and entries are acknowledged before they are durable.
    MetadataAckBeforeSync,
    /// A Raft entry is committed as soon as the leader has it.
    CommitWithoutQuorum,
    /// DDL competes for the metadata log like background work.
    DdlWithoutPriority,
    /// A receiver records the first range of each batch as streamed without fetching it.
    SkipStreamRange,
    /// A range without a live giver is streamed from one replica and not repaired against the others.
    ReplaceFromSingleReplica,
    /// Tombstones are purged after `gc_grace_seconds` even if no repair has covered them.
    PurgeBeforeRepair,
    /// An incremental repair ignores the partitions that received writes with old timestamps.
    RepairSkipsLateWrite,
    /// A node ignores that its peers have seen writes which its data directory lacks.
    SkipRollbackCheck,
    /// A node trusts its system clock, whatever it shows.
    SkipClockCheck,
    /// A Paxos acceptor sends its promise without writing it to disk first.
    PromiseNotPersisted,
    /// A Paxos acceptor that has lost state assumes that no ballot was far ahead of its clock.
    LostBallotsFollowClock,
    /// A Paxos proposer ignores an accepted proposal that no acceptor has committed.
    IgnoreInProgressProposal,
    /// New replicas form Paxos quorums without the previous ones and without a Paxos repair.
    SkipPaxosRepairOnRangeMovement,
    /// `SELECT` returns the candidate rows of a filtered read without filtering them again.
    SkipPostFilter,
    /// An aggregate omits a token range whose first node failed, instead of retrying it.
    SkipFailedAggregateRange,
    /// A range read keeps no spare replica, and is not planned again if a replica fails.
    IgnoreSickReplicas,
    /// A replica applies a hint without capturing its change.
    SkipCaptureOfHints,
    /// A change publisher drops one event from some of its batches.
    SkipChangeEvent,
    /// Change publishers make no progress.
    StallChangePublisher,
    /// A backup takes log tails although the cluster is below that feature level.
    UseLevelBeforeFinalization,
    /// A coordinator writes a base row before its view pointers.
    BaseRowBeforePointer,
    /// The sweep of a view deletes pointers that are newer than its fence.
    SweepBeforeFence,
    /// The sweep of a view deletes the pointers of rows that the view's filter rejects.
    SweepFilteredRows,
    /// A view that was scanned without a replica is not filled again when the replica returns.
    SkipViewRefill,
    /// View scans, scheduled repair and Paxos repair do nothing while any member is down.
    JobsWaitForAllNodes,
    /// A transaction gets no promise for the partitions that it only reads, and does not validate
    /// them. That allows write skew.
    TransactionSkipsReadSet,
    /// A transaction commits its primary partition before the others.
    PrimaryCommittedFirst,
    /// A proposer overwrites a transaction's lock without resolving its primary partition.
    LockPresumedDead,
    /// An empty node initializes a cluster although one of its seeds has not answered.
    InitializeWithSilentSeed,
    /// A replica applies a write however long it was in transit.
    AcceptDelayedWrite,
    /// The only replica of a range purges tombstones without waiting for unfinished Paxos rounds.
    SoleReplicaIgnoresPaxosBound,
    /// A Paxos repair records a range although it could not commit the secondaries of a decision.
    PaxosBoundPassesOpenDecision,
    /// A restore merges old rows into a table that may have purged their tombstones.
    MergeOverPurgedTombstones,
    /// The sweep of a view expires rows by the node's clock instead of the guarded purge time.
    SweepByUnguardedClock,
    /// A token range that starts at the lowest token omits the empty partition key.
    RangeOmitsEmptyKey,
    /// A full disk rejects the writes that finish Paxos rounds.
    FullDiskRejectsPaxosRecovery,
    /// The commit log treats a shortage of file descriptors as a disk failure.
    DescriptorShortageIsPermanent,
    /// Grouped conditional updates share the deadline and the error of the first.
    GroupSharesDeadline,
    /// A transaction locks partitions that it cannot release while another keyspace lacks a quorum.
    LockAcrossReplicationFactors,
    /// A proposer that learns the bound of a Paxos repair from one response applies it to the others.
    KeepRoundAfterNewBound,
    /// A read trusts the bound of a Paxos repair that only some of its responders know.
    TrustPartlyKnownBound,
    /// A write may repeat any amount of keys in its change events, as in release 0.10.
    UnlimitedRepeatedKeys,
    /// A backup has only the nodes' snapshots, without the writes that were logged between them.
    BackupWithoutLogTail,
    /// The log tails of a backup end without a Paxos repair.
    BackupSkipsPaxosRepair,
    /// The log tails of a backup lack the entries of the batchlog.
    BackupSkipsBatchlog,
}

thread_local! {
    static ACTIVE: Cell<Option<InjectedFault>> = const { Cell::new(None) };
    /// Overrides the downtime after which a Raft voter is demoted, so that short runs reach it.
    pub static VOTER_DEMOTION_TIMEOUT: Cell<Option<Duration>> = const { Cell::new(None) };
}

impl InjectedFault {
    /// Calls `run` with this fault enabled on the current thread.
    pub fn scope<T>(self, run: impl FnOnce() -> T) -> T {
        struct Restore(Option<InjectedFault>);
        impl Drop for Restore {
            fn drop(&mut self) {
                ACTIVE.set(self.0);
            }
        }
        let _restore = Restore(ACTIVE.replace(Some(self)));
        run()
    }

    /// Returns whether this fault is enabled on the current thread.
    pub fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }
}
