//! Request coordination: replica placement, consistency levels, replicated reads and writes, hints
//! and the batchlog.
//!
//! Also provides write timestamps and the per-partition locks that serialize read-before-write
//! requests.

pub mod batchlog;
mod conditional;
mod consistency_level;
pub mod counters;
mod dispatch;
pub mod hints;
mod locks;
mod partition_rows;
mod placement;
pub mod quorums;
pub mod read;
mod read_plan;
mod requests;
mod timestamps;
mod truncate;
mod write;

pub use conditional::ConditionalRequest;
pub use consistency_level::BlockFor;
pub use counters::{CounterLeader, LocalCounterId, unassigned_counter_id};
pub use dispatch::Replica;
pub use locks::{PartitionGuard, PartitionLocks};
pub use partition_rows::{PartitionRows, RowSelection};
pub use placement::{
    NodeNumber, PlacedRange, Placement, PlacementProvider, ReplicaNode, Replicas,
    ReplicationFactors,
};
pub use read_plan::ReadParams;
pub use requests::{Coordinator, Peers};
pub use timestamps::Timestamps;
pub use write::{ReplicatedWrite, WriteOptions, WriteStart};
