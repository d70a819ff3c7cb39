//! Failures of the coordinator's own services, and their mapping to client errors.
//!
//! The outcomes of a consistency level (Unavailable, timeouts and replica failures) are defined by
//! the native protocol and are built as client errors directly.

use std::net::SocketAddr;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_internode::RequestError;
use helenus_replica::ReplicaError;
use helenus_request::error::Error;

/// The reason that a write, hint or batchlog operation failed on this node.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The request needs peers, but the node has no internode messaging.
    #[error(
        "this request needs other nodes, but the node was opened without a network: serve its data \
         directory with `helenus serve`"
    )]
    Standalone,
    /// The node is shutting down.
    #[error("this node is stopping")]
    Stopping,
    /// Accepted hints are not durable. They stay in memory, and the flush is retried.
    #[error("failed to write a hint; see the log for details")]
    HintFlush,
    /// A decommissioning node can neither deliver its hints nor store them on a peer.
    #[error(
        "no peer accepts this node's hints ({bytes} bytes): start their targets, run `helenus \
         enablehandoff` on a peer, or discard them with `helenus truncatehints`"
    )]
    HintTransfer {
        /// The size of the remaining hints.
        bytes: u64,
    },
    /// No peer is up to take over a batchlog entry.
    #[error("cannot transfer a batchlog entry: no other node is up")]
    NoBatchlogPeer,
    /// No peer accepted a batchlog entry.
    #[error("cannot transfer a batchlog entry to {peer}: {source}")]
    BatchTransfer {
        /// The last peer that was tried.
        peer: SocketAddr,
        /// The reason that it failed.
        source: RequestError,
    },
    /// The local replica failed.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
}

impl CoordinatorError {
    /// Returns whether the operation may succeed later, without a restart or operator intervention.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Standalone | Self::Stopping => false,
            Self::HintFlush
            | Self::HintTransfer { .. }
            | Self::NoBatchlogPeer
            | Self::BatchTransfer { .. } => true,
            Self::Replica(error) => error.is_retryable(),
        }
    }
}

impl From<CoordinatorError> for Error {
    fn from(error: CoordinatorError) -> Error {
        match error {
            CoordinatorError::Replica(error) => error.into(),
            error => Error::server(error.to_string()),
        }
    }
}

/// Returns the counts that the error of a request reports to its client.
pub fn response_counts(
    consistency: Consistency,
    received: usize,
    block_for: usize,
) -> ResponseCounts {
    let to_i32 = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    ResponseCounts { consistency, received: to_i32(received), block_for: to_i32(block_for) }
}

/// Returns Cassandra's error for a write to which too few replicas have responded in time.
pub(crate) fn write_timeout(counts: ResponseCounts, write_type: WriteType) -> Error {
    let kind = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
    Error::new(kind, format!("Operation timed out - received only {} responses.", counts.received))
}
