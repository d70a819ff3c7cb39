//! The reasons that a range movement cannot proceed, and how each is retried.

use std::net::SocketAddr;

use helenus_cluster::error::MetadataError;
use helenus_cluster::operation::OperationId;
use helenus_consensus::PaxosRepairError;
use helenus_coordinator::CoordinatorError;
use helenus_gossip::HostId;
use helenus_jobs::Retry;
use helenus_platform::runtime::Stopped;
use helenus_repair::RepairError;
use helenus_repair::streaming::StreamError;
use helenus_replica::{ReplicaError, failure};

pub(crate) type Result<T, E = TopologyError> = std::result::Result<T, E>;

/// A failed step of a range movement or cleanup.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TopologyError {
    #[error("this node is stopping")]
    Stopping,
    #[error(
        "too few replicas of a range of keyspace {keyspace} are available to hold every \
         acknowledged write ({} of {total}; missing: {}): start them, or accept the loss of what \
         only they hold with `helenus operations resume {} --force`",
        total - unavailable.len(),
        unavailable.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        operation.map_or("ID".to_owned(), |id| id.to_string())
    )]
    TooFewSources {
        keyspace: String,
        total: usize,
        unavailable: Vec<SocketAddr>,
        operation: Option<OperationId>,
    },
    #[error("streaming source {0} is down: start, replace or remove it")]
    SourceDown(String),
    #[error(
        "{address} gives up a range and is down: start, replace or remove it, or give up the writes \
         that only it holds with `helenus operations resume {} --force`",
        operation.map_or("ID".to_owned(), |id| id.to_string())
    )]
    GiverDown { address: SocketAddr, operation: Option<OperationId> },
    #[error(
        "streaming source {host} has lost data to corruption: run `helenus repair` on it ({source})"
    )]
    IncompleteSource { host: HostId, source: StreamError },
    #[error(transparent)]
    PaxosRepair(#[from] PaxosRepairError),
    #[error(transparent)]
    Repair(#[from] RepairError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

impl From<Stopped> for TopologyError {
    fn from(_: Stopped) -> Self {
        Self::Stopping
    }
}

impl TopologyError {
    pub(crate) fn retry(&self) -> Retry {
        if self.is_retryable() { Retry::Failed } else { Retry::NeedsOperator }
    }

    /// Returns whether the step may succeed later without a restart, an upgrade or operator
    /// intervention.
    pub(crate) fn is_retryable(&self) -> bool {
        // An unknown table error is retryable: the table is being dropped, so the next attempt
        // skips it.
        match self {
            Self::TooFewSources { .. }
            | Self::SourceDown(_)
            | Self::GiverDown { .. }
            | Self::IncompleteSource { .. } => true,
            Self::PaxosRepair(error) => error.is_retryable(),
            Self::Repair(error) => error.is_retryable(),
            Self::Metadata(error) => error.is_retryable(),
            Self::Stopping => false,
            Self::Stream(error) => error.is_retryable(),
            Self::Replica(error) => error.is_retryable() || error.code() == failure::UNKNOWN_TABLE,
            Self::Coordinator(error) => error.is_retryable(),
        }
    }
}
