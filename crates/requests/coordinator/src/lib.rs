//! Request coordination: replicated reads and writes, counters, hints and the batchlog.
//!
//! Requests enter through [`Coordinator::read`], [`Coordinator::write`], [`Coordinator::update`]
//! and [`CounterWriter::start`]. None of them blocks: each works inline as far as it can and
//! returns what remains to be awaited.
//!
//! Conditional updates, serial reads and transactions are in `helenus-consensus`, which builds them
//! from these reads and writes.

mod batchlog;
mod batchlog_replay;
pub mod config;
mod counter_id;
pub mod counters;
mod drain;
mod error;
pub mod hints;
mod locks;
pub mod read;
mod requests;
mod selection;
mod timeouts;
mod timestamps;
mod truncate;
mod update;
pub mod views;
mod write;

pub use batchlog::Batchlog;
pub use batchlog_replay::{BatchlogReplayer, mutations_to_replay};
pub use counter_id::LocalCounterId;
pub use counters::{CounterUpdate, CounterWriter, unassigned_counter_id};
pub use drain::{DrainProgress, WriteGuard};
pub use error::{CoordinatorError, response_counts};
pub use locks::{LockKey, PartitionGuard, PartitionLocks};
pub use requests::{Coordinator, LocalServices, Peers};
pub use selection::{
    Partition, PartitionRead, PartitionRows, ReadSelection, RowSelection, SelectedRows,
};
pub use timestamps::TimestampGenerator;
pub use update::{PendingUpdate, Update, UpdateOutcome, UpdateParams, UpdateStart};
pub use write::{
    CATCH_UP_TIMEOUT, ReplicatedWrite, WriteMode, WriteOptions, WriteRoute, WriteStart,
    indeterminate_error,
};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    ClientLeft: helenus_replica::ClientLeft,
    StoreHint: hints::transfer::StoreHint<'_>,
    HealthProbe: read::probe::HealthProbe,
    ProbeResponse: read::probe::ProbeResponse,
];
