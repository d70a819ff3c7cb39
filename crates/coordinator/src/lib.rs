//! One client request on its replicas. With one node, that is this node: timestamps, and the
//! order of those requests of one partition that read before they write.

pub mod batch_log;
mod conditional;
pub mod counters;
mod coverage;
pub mod failure;
pub mod hints;
mod level;
mod locks;
mod moving;
pub mod mutation_message;
mod partition_rows;
mod placement;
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
pub use counters::{CounterLeader, OwnCounterId, of_nobody};
pub use coverage::regained;
pub use level::Needs;
pub use locks::{PartitionGuard, PartitionLocks};
pub use moving::{MoveCounts, MoveProgress, Mover};
pub use partition_rows::{PartitionRows, WantedRows};
pub use placement::{NodeNumber, PlacedRange, Placement, Placements, ReplicaNode, Replicas};
pub use read_plan::ReadRequested;
pub use replica::{Replica, ReplicaWrites};
pub use requests::{Coordinator, Peers};
pub use timestamps::Timestamps;
pub use workers::Workers;
pub use write::{ReplicatedWrite, WaitingWrites, WriteOptions, Written};
