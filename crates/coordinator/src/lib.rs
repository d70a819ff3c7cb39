//! Request coordination: replica placement, consistency levels, replicated reads and writes,
//! lightweight transactions, hints and the batchlog.
//!
//! Requests enter through [`Coordinator::read`], [`Coordinator::write`], [`Coordinator::update`],
//! [`Coordinator::cas`] and [`Coordinator::update_counters`]. None of them blocks: each works inline
//! as far as it can and returns what remains to be awaited.

mod batchlog;
mod batchlog_replay;
mod consistency_level;
pub mod counters;
mod error;
pub mod hints;
mod locator;
mod locks;
pub mod paxos;
mod placement;
pub mod quorums;
pub mod read;
mod requests;
mod selection;
mod timestamps;
mod truncate;
mod update;
mod write;
mod write_order;

pub use batchlog::Batchlog;
pub use batchlog_replay::BatchlogReplayer;
pub use consistency_level::BlockFor;
pub use counters::{CounterLeader, CounterUpdate, LocalCounterId, unassigned_counter_id};
pub use error::CoordinatorError;
pub use locator::ReplicaLocator;
pub use placement::{
    Handoff, NodeIndex, PlacedRange, Placement, PlacementProvider, ReplicaNode, Replicas,
    ReplicationFactors,
};
pub use requests::{Coordinator, CoordinatorServices, Peers};
pub use selection::{PartitionRows, ReadSelection, RowSelection, SelectedRows};
pub use timestamps::TimestampGenerator;
pub use update::{PendingUpdate, Update, UpdateOutcome, UpdateParams, UpdateStart};
pub use write::{ReplicatedWrite, WriteOptions, WriteStart};
