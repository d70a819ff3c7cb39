//! Request coordination: replica placement, consistency levels, replicated reads and writes, hints,
//! the batchlog and range movements.
//!
//! Also provides write timestamps and the per-partition locks that serialize read-before-write
//! requests.

pub mod batchlog;
mod conditional;
mod consistency_level;
pub mod counters;
mod coverage;
pub mod failure;
pub mod hints;
mod locks;
pub mod mutation_message;
mod partition_rows;
mod placement;
mod range_movement;
pub mod read;
mod read_plan;
mod replica;
pub mod replica_read;
mod requests;
mod timestamps;
mod truncate;
mod workers;
mod write;

pub use conditional::ConditionalRequest;
pub use consistency_level::BlockFor;
pub use counters::{CounterLeader, LocalCounterId, unassigned_counter_id};
pub use coverage::regained_ranges;
pub use locks::{PartitionGuard, PartitionLocks};
pub use partition_rows::{PartitionRows, RowSelection};
pub use placement::{NodeNumber, PlacedRange, Placement, PlacementProvider, ReplicaNode, Replicas};
pub use range_movement::{RangeMovementDriver, StreamingProgress, StreamingStats};
pub use read_plan::ReadParams;
pub use replica::{Replica, ReplicaWrites};
pub use requests::{Coordinator, Peers};
pub use timestamps::Timestamps;
pub use workers::Workers;
pub use write::{ReplicatedWrite, WriteOptions, WriteStart, WriteWaitQueue};
