//! Topology operations (bootstrap, decommission, removal, replacement, rebuild, and changes of
//! weight or replication), the streaming that they require, cleanup, repair of data and of
//! Paxos state, and changes of `transactional_mode`.

mod cleanup;
mod completion;
pub mod config;
mod context;
mod coverage;
mod disk_usage;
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
mod transaction_mode;
mod weight;

pub use context::TopologyServices;
pub use coverage::regained_ranges;
pub use error::TopologyError;
pub use operations::{OperationProgress, plan_rebuild, plan_removal, subject};
pub use range_movement::{RangeMovementContext, RangeMovementDriver, StreamStatus};
pub use receiver::{StreamingProgress, StreamingStats};
pub use repair::{
    RepairAge, RepairContext, RepairError, RepairRequest, RepairResponse, RepairScope,
    RepairService, RepairSummary,
};
pub use stream::{Chunk as StreamChunk, StreamError, StreamRequest, StreamService};
pub use transaction_mode::{TransactionModeContext, TransactionModeService};
pub use weight::WeightPlanner;

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    GetDiskUsage: disk_usage::GetDiskUsage,
    NodeUsage: disk_usage::NodeUsage,
    PaxosRepairRequest: paxos_repair::Request,
    PaxosRepairResponse: paxos_repair::Response,
    GetStreamStatus: range_movement::GetStreamStatus,
    StreamStatus: StreamStatus,
    ExchangeSequences: repair::message::ExchangeSequences,
    SequenceHeader: repair::message::Header,
    LocalRepairState: repair::state_file::LocalRepairState,
    EstimateRequest: stream::message::EstimateRequest,
    Estimates: stream::message::Estimates,
    TransactionModeRequest: transaction_mode::member::StepRequest,
    TransactionModeResponse: transaction_mode::member::StepResponse,
];
