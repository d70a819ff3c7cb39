//! How a replica says that it could not do what it was asked, as codes of an internode
//! [`Failure`], whose numbers are for ever; and how clients are told of it.

use std::net::SocketAddr;

use cql_lite::wire::{Failures, failure_reason};

use helenus_internode::{Failure, RequestError};

/// The node has not opened its data yet.
pub const STARTING: u16 = Failure::OWN_CODES;
/// The request cannot be read.
pub const MALFORMED: u16 = Failure::OWN_CODES + 1;
/// The request names a table that there is not, at the metadata version that it names.
pub const UNKNOWN_TABLE: u16 = Failure::OWN_CODES + 2;
/// The memory for writes is full, or too much waits for a worker.
pub const OVERLOADED: u16 = Failure::OWN_CODES + 3;
/// A read went over more tombstones than it may.
pub const TOMBSTONES: u16 = Failure::OWN_CODES + 4;
/// The engine failed: a damaged file, a full disk.
pub const ENGINE: u16 = Failure::OWN_CODES + 5;
/// The sender does not know of the newest change of the ring, which this node has applied.
pub const OLD_RING: u16 = Failure::OWN_CODES + 6;
/// This node has not reached the metadata version that the request was planned at.
pub const BEHIND: u16 = Failure::OWN_CODES + 7;
/// The node stops, or is drained.
pub const STOPPING: u16 = Failure::OWN_CODES + 8;

/// The request was decided on before a truncation of its table that this node has carried out, and the
/// sender has not heard of: nothing is left of what it wrote, and of what it would read elsewhere.
pub const TRUNCATED: u16 = Failure::OWN_CODES + 9;

/// A replica that failed, and the protocol's code of its reason.
pub type Failed = (SocketAddr, u16);

/// The protocol's code for a replica's failure.
pub(super) fn reason(failure: &Failure) -> u16 {
    match failure.code {
        TOMBSTONES => failure_reason::READ_TOO_MANY_TOMBSTONES,
        UNKNOWN_TABLE => failure_reason::INCOMPATIBLE_SCHEMA,
        _ => failure_reason::UNKNOWN,
    }
}

/// What a client is told when replicas have failed: who and why, and Cassandra's sentence about it.
pub fn told(received: usize, failed: &[Failed]) -> (Failures, String) {
    let name = |reason: u16| match reason {
        failure_reason::READ_TOO_MANY_TOMBSTONES => "READ_TOO_MANY_TOMBSTONES",
        failure_reason::TIMEOUT => "TIMEOUT",
        failure_reason::INCOMPATIBLE_SCHEMA => "INCOMPATIBLE_SCHEMA",
        failure_reason::READ_SIZE => "READ_SIZE",
        _ => "UNKNOWN",
    };
    let each = failed.iter().map(|(address, why)| format!("{} from /{address}", name(*why)));
    let each = each.collect::<Vec<_>>().join(", ");
    let count = failed.len();
    let sentence =
        format!("Operation failed - received {received} responses and {count} failures: {each}");
    let reasons = failed.iter().map(|(address, why)| (address.ip(), *why)).collect();
    (Failures { count: i32::try_from(count).unwrap_or(i32::MAX), reasons }, sentence)
}

/// Whether the sender is to plan the request again once it has heard of what the replica knows.
pub(super) fn is_outdated(failure: &Failure) -> bool {
    matches!(failure.code, OLD_RING | TRUNCATED)
}

/// Whether asking again later would be answered in the same way.
pub(super) fn is_for_good(error: &RequestError) -> bool {
    match error {
        RequestError::Failed(failure) => {
            matches!(failure.code, UNKNOWN_TABLE | MALFORMED)
        }
        RequestError::TooLarge { .. } => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_told_who_failed_and_why() {
        let address = |text: &str| text.parse().unwrap();
        let failed = [
            (address("10.0.0.2:7000"), failure_reason::UNKNOWN),
            (address("[fd00::3]:7000"), failure_reason::INCOMPATIBLE_SCHEMA),
        ];
        let (failures, sentence) = told(1, &failed);
        assert_eq!(
            sentence,
            "Operation failed - received 1 responses and 2 failures: UNKNOWN from /10.0.0.2:7000, \
             INCOMPATIBLE_SCHEMA from /[fd00::3]:7000"
        );
        let hosts: Vec<String> = failures.reasons.iter().map(|(ip, _)| ip.to_string()).collect();
        assert_eq!((failures.count, hosts), (2, vec!["10.0.0.2".to_owned(), "fd00::3".to_owned()]));
    }
}
