//! Request coordination: replicated reads and writes, transactions, hints and the batchlog.
//!
//! Requests enter through [`Coordinator::read`], [`Coordinator::write`], [`Coordinator::update`],
//! [`Coordinator::cas`] and [`Coordinator::update_counters`]. None of them blocks: each works inline
//! as far as it can and returns what remains to be awaited. [`Coordinator::transact`] is a future.

mod batchlog;
mod batchlog_replay;
pub mod config;
pub mod counters;
mod drain;
mod error;
pub mod hints;
mod locks;
pub mod paxos;
pub mod read;
mod requests;
mod selection;
mod timeouts;
mod timestamps;
mod truncate;
mod update;
pub mod views;
mod write;
mod write_order;

pub use batchlog::Batchlog;
pub use batchlog_replay::BatchlogReplayer;
pub use counters::{CounterLeader, CounterUpdate, LocalCounterId, unassigned_counter_id};
pub use drain::Undrained;
pub use error::CoordinatorError;
pub use paxos::message::TRANSACTION_PARTITIONS_MAX;
pub use paxos::{TransactionAccess, TransactionRequest, transaction_commit_level};
pub use requests::{Coordinator, CoordinatorServices, Peers};
pub use selection::{PartitionRows, ReadSelection, RowSelection, SelectedRows};
pub use timestamps::TimestampGenerator;
pub use update::{PendingUpdate, Update, UpdateOutcome, UpdateParams, UpdateStart};
pub use write::{ReplicatedWrite, WriteOptions, WriteRoute, WriteStart};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    StoreHint: hints::transfer::StoreHint<'_>,
    LeaseRequest: paxos::leases::LeaseRequest,
    LeaseGrant: paxos::leases::LeaseGrant,
    LeaseReturn: paxos::leases::LeaseReturn,
    HealthProbe: read::probe::HealthProbe,
    ProbeResponse: read::probe::ProbeResponse,
];
