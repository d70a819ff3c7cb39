//! Topology operations (bootstrap, decommission, removal, replacement, rebuild and replication
//! changes), the streaming that they require, cleanup, and repair of data and of Paxos state.

mod cleanup;
mod completion;
pub mod config;
mod context;
mod coverage;
mod driver;
mod error;
mod operations;
mod paxos_repair;
mod progress_barrier;
mod range_movement;
mod receiver;
mod receiver_monitor;
mod repair;
mod skipped_ranges;
mod sources;
mod stream;
#[cfg(test)]
mod tests;

pub use context::TopologyServices;
pub use coverage::regained_ranges;
pub use error::TopologyError;
pub use operations::{OperationProgress, plan_rebuild, plan_removal, subject};
pub use range_movement::{RangeMovementContext, RangeMovementDriver};
pub use receiver::{StreamingProgress, StreamingStats};
pub use repair::{
    RepairAge, RepairContext, RepairError, RepairRequest, RepairResponse, RepairScope,
    RepairService, RepairSummary,
};
pub use stream::{Chunk as StreamChunk, StreamError, StreamRequest, StreamService};
