//! Errors of replicated reads.

use cql_lite::wire::{Consistency, ErrorKind};

use helenus_replica::failure::{self, ReplicaFailure};
use helenus_replica::{ReplicaError, storage_error};
use helenus_request::error::Error;

use crate::error::response_counts;

/// Reason a replicated read failed. Counts follow Cassandra's conventions.
#[derive(Debug)]
pub enum ReadError {
    /// Too few replicas responded in time, or a read repair was not acknowledged in time.
    Timeout {
        /// Responses received.
        received: usize,
        /// Responses required.
        block_for: usize,
        /// Whether any replica returned data rather than a digest.
        data_present: bool,
    },
    /// Too many replicas failed.
    Failure {
        /// Responses received.
        received: usize,
        /// Responses required.
        block_for: usize,
        /// See `Timeout`.
        data_present: bool,
        /// The failed replicas and their native protocol failure reasons.
        failures: Vec<ReplicaFailure>,
        /// The error of a replica whose data is corrupt or incomplete.
        cause: Option<String>,
    },
    /// Too many replicas rejected the read because they are overloaded.
    Overloaded,
    /// Replanning or the local replica failed, or a replica sent a malformed page.
    Other(Error),
}

impl From<helenus_storage::Error> for ReadError {
    fn from(error: helenus_storage::Error) -> ReadError {
        ReadError::Other(storage_error(error))
    }
}

impl From<ReplicaError> for ReadError {
    fn from(error: ReplicaError) -> ReadError {
        ReadError::Other(error.into())
    }
}

impl ReadError {
    /// Returns the error for a read repair that too few replicas have acknowledged.
    pub(super) fn read_repair_timeout(block_for: usize) -> ReadError {
        ReadError::Timeout { received: block_for.saturating_sub(1), block_for, data_present: true }
    }

    /// Converts to the client-facing error.
    #[must_use]
    pub fn into_error(self, consistency: Consistency) -> Error {
        match self {
            ReadError::Timeout { received, block_for, data_present } => {
                let counts = response_counts(consistency, received, block_for);
                let message = format!("Operation timed out - received only {received} responses.");
                Error::new(ErrorKind::ReadTimeout { counts, data_present }, message)
            }
            ReadError::Failure { received, block_for, data_present, failures, cause } => {
                let (failures, mut message) = failure::describe_failures(received, &failures);
                message.extend(cause.map(|cause| format!(" ({cause})")));
                let counts = response_counts(consistency, received, block_for);
                Error::new(ErrorKind::ReadFailure { counts, failures, data_present }, message)
            }
            ReadError::Overloaded => Error::overloaded("too many replicas are overloaded"),
            ReadError::Other(error) => error,
        }
    }
}
