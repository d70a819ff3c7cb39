//! The errors with which a request ends when its rounds cannot succeed.

use cql_lite::wire::{ErrorKind, ResponseCounts, WriteType, failure_reason};
use helenus_cluster::state::ClusterState;
use helenus_replica::failure::{ReplicaFailure, describe_failures};
use helenus_request::error::{Error, Result};
use helenus_storage::model::KeyspaceId;

use super::Proposer;

impl Proposer {
    pub(super) fn timeout(&self, counts: ResponseCounts, message: String) -> Error {
        let counts = ResponseCounts { consistency: self.consistency, ..counts };
        let write_type = WriteType::Cas;
        let contentions = Some(self.retries.contentions);
        if self.is_write() {
            Error::new(ErrorKind::WriteTimeout { counts, write_type, contentions }, message)
        } else {
            Error::new(ErrorKind::ReadTimeout { counts, data_present: false }, message)
        }
    }

    fn no_responses(&self) -> ResponseCounts {
        let electorate = self.electorate();
        let unknown = ResponseCounts { consistency: self.consistency, received: 0, block_for: 1 };
        electorate.map_or(unknown, |electorate| electorate.counts(&[]))
    }

    pub(crate) fn contention_timeout(&self) -> Error {
        let message = format!(
            "CAS operation timed out - encountered contentions: {}",
            self.retries.contentions
        );
        self.timeout(self.no_responses(), message)
    }

    /// Returns the error for a request whose group has not finished within the request's timeout.
    pub(crate) fn group_timeout(&self) -> Error {
        let message = "CAS operation timed out while it shared the rounds of other requests for the \
                       partition, and may have been applied";
        self.timeout(self.no_responses(), message.to_owned())
    }

    /// Fails if the time is up before another read of the partition. A transaction may repeat an
    /// expensive read thousands of times, while other requests wait for the partition.
    pub(crate) fn check_time_to_read(&self) -> Result<()> {
        if !self.time_remaining().is_zero() {
            return Ok(());
        }
        let message = "The transaction timed out while reading, and wrote nothing: use fewer or \
                       smaller queries";
        Err(self.timeout(self.no_responses(), message.to_owned()))
    }

    pub(super) fn no_quorum(&self, counts: ResponseCounts, failures: &[ReplicaFailure]) -> Error {
        if failures.is_empty() {
            let received = counts.received;
            return self.timeout(
                counts,
                format!("Operation timed out - received only {received} responses."),
            );
        }
        let is_read_failure = !self.is_write()
            || failures
                .iter()
                .any(|(_, reason)| *reason == failure_reason::READ_TOO_MANY_TOMBSTONES);
        let (failures, message) = describe_failures(counts.received as usize, failures);
        let kind = if is_read_failure {
            ErrorKind::ReadFailure { counts, failures, data_present: false }
        } else {
            ErrorKind::WriteFailure { counts, failures, write_type: WriteType::Cas }
        };
        Error::new(kind, message)
    }

    /// Converts an error that follows a proposal into one that leaves the outcome open.
    pub(crate) fn unknown_outcome(&self, error: Error) -> Error {
        self.paxos.metrics.unknown_outcomes.add(1 + self.extra_timestamps as u64);
        if matches!(*error.kind, ErrorKind::WriteTimeout { .. }) {
            return error;
        }
        let message = format!(
            "CAS operation result is unknown - the proposal may have been accepted; read at {} to \
             find out: {}",
            self.consistency, error.message
        );
        Error::new(ErrorKind::CasWriteUnknown { counts: self.no_responses() }, message)
    }
}

/// Adds the keyspace to an Unavailable error.
#[cold]
pub(crate) fn name_keyspace(state: &ClusterState, keyspace: KeyspaceId, mut error: Error) -> Error {
    if matches!(*error.kind, ErrorKind::Unavailable { .. })
        && let Some(keyspace) = state.schema.keyspace_by_id(keyspace)
    {
        error.message = format!(
            "{}: keyspace {} has too few live replicas; see `helenus status`",
            error.message, keyspace.name
        );
    }
    error
}
