//! Coordinator side of reads.
//!
//! ```text
//! complete_read        gives a read turns, inline or on workers  task.rs
//! Read                 reads locally or from replicas            source.rs
//! ReadPlanner          selects the replicas                      plan.rs
//! PointRead            one partition whose replicas agree        point.rs
//! AsyncRead            any other read, written as `async` code   async_read.rs
//! ReplicatedRead       runs subreads, replans, awaits repairs    replicated.rs
//!   ReadExecutor       the requests and pages of one subread     executor.rs
//!     Round            requests and responses for one page       round.rs
//!     LocalRead        reads the local replica's page            local.rs
//!   ReadContext        sends requests, tracks the deadline       context.rs
//!     ResponseQueue    collects responses                        response_queue.rs
//!   ReadRepairs        brings emitted rows to enough replicas    read_repair.rs
//!   ConcurrencyFactor  number of concurrent subreads             concurrency.rs
//! DigestCheck          confirms a local scan for an aggregate    scan_digest.rs
//! Latencies            replica ordering and speculative retry    latency.rs
//!   HealthProbe        confirms sickness and recovery            probe.rs
//! ```
//!
//! A read is split into *subreads*: keys or token ranges that share replicas. Each subread is read
//! from as many replicas as the consistency level requires. One returns a page of data and the
//! others a digest. On a digest mismatch, the page is requested again from all of them with all
//! columns and reconciled. Stale replicas are updated before the read completes, which keeps quorum
//! reads monotonic (blocking read repair). The rest of that subread uses full pages. With
//! `read_repair = 'NONE'`, pages are reconciled in the same way, but no replica is updated.
//!
//! Pending replicas may already have streamed the partition, so they receive read repairs too. The
//! read does not wait for them: as with any write, a hint covers a loss.
//!
//! While a subread waits, the first pages of later subreads are prefetched, as many as the rows
//! seen so far suggest. They are reconciled, repaired and emitted in order.
//!
//! A replica's page also ends after a bounded amount of work, even if it holds no row. The read then
//! requests the next one, unless its caller has asked it to pause because the deadline is near.
//!
//! A spare can replace a failed or slow replica at any point. Rows already emitted are on the other
//! replicas, and repairs for the replaced replica go to its substitute, so every emitted row is on
//! as many replicas as the consistency level requires.

mod async_read;
mod concurrency;
mod context;
mod error;
mod executor;
mod latency;
mod local;
mod metrics;
mod plan;
mod point;
pub(crate) mod probe;
mod read_repair;
mod replicated;
mod response_queue;
mod round;
mod scan_digest;
mod score_bound;
mod source;
mod task;

use std::sync::Arc;

use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::placement::ReplicaNode;
use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_storage::ReadCommand;

use helenus_internode::{Internode, Target};
use helenus_replica::{LocalReplica, Workers};

pub(crate) use async_read::{AsyncRead, Caller, ReadProgress};
pub use context::page_work_max;
pub use error::ReadError;
pub use latency::{LatencyTracker, ReplicaRank, SpeculativeRetryPolicy};
pub use metrics::ReadMetrics;
pub use plan::{ReadPlanner, ScanRange};
pub use point::PLAIN_PAGE_BYTES_MAX;
pub(crate) use probe::Verification;
pub(crate) use response_queue::RemoteResult;
pub use scan_digest::DigestCheck;
pub use source::{QuorumPages, Read, ReadParams, ResumePoint, SerialReader};
pub use task::{ReadTask, RequestMonitor, SMALL_BUDGET_UNITS, Turn, is_finished, pool_error};

/// Node services used by replicated reads.
#[derive(Clone)]
pub struct ReadServices {
    /// The local replica.
    pub replica: LocalReplica,
    /// Internode messaging.
    pub internode: Arc<Internode>,
    /// Clock. Deadlines use its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Timers for speculative retries and deadlines.
    pub runtime: Arc<dyn Runtime>,
    /// Thread pools for local reads that need disk I/O.
    pub workers: Arc<Workers>,
    /// The liveness and gossiped conditions of members.
    pub locator: Arc<ReplicaLocator>,
    /// The observed health of all nodes, including this one.
    pub latencies: Arc<LatencyTracker>,
    /// Metrics shared by all reads.
    pub metrics: Arc<ReadMetrics>,
}

/// A replica that a read may contact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReplica {
    /// The replica's host id.
    pub host_id: HostId,
    /// Internode endpoint.
    pub target: Target,
    /// Whether the replica is this node.
    pub is_self: bool,
    /// See [`ReplicaNode::is_near`].
    pub is_near: bool,
    /// Only replicas of the same group can replace each other. At EACH_QUORUM each data center is a
    /// group, and otherwise there is only group 0.
    pub group: usize,
}

impl From<&ReplicaNode> for ReadReplica {
    fn from(node: &ReplicaNode) -> ReadReplica {
        let ReplicaNode { host_id, target, is_self, is_near, .. } = *node;
        ReadReplica { host_id, target, is_self, is_near, group: 0 }
    }
}

/// The candidate replicas for one subread of a read.
#[derive(Debug, Clone)]
pub struct ReplicaCandidates {
    /// Replicas in order of preference. The first `block_for` satisfy the consistency level and are
    /// contacted. The rest are spares.
    pub replicas: Vec<ReadReplica>,
    /// Number of responses required; at least one.
    pub block_for: usize,
}

/// One subread of a read: a set of keys or a token range, and its replicas.
#[derive(Debug, Clone)]
pub struct Subread {
    /// The command restricted to this subread.
    pub command: ReadCommand,
    /// Replicas to read from.
    pub contacts: ReplicaCandidates,
}
