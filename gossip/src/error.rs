//! Gossip error types.

use helenus_platform::codec::CodecError;
use thiserror::Error;

use crate::state::{KEYS_MAX, StateKey, Status, VALUE_BYTES_MAX};

/// An invalid local operation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error("gossip: {setting} is {value}; {requirement}")]
    Config {
        /// The setting's name.
        setting: &'static str,
        /// The configured value.
        value: String,
        /// The violated constraint.
        requirement: &'static str,
    },
    /// An application state value is too long.
    #[error("gossip: the value of {key:?} is {bytes} bytes long; the limit is {VALUE_BYTES_MAX}")]
    ValueTooLong {
        /// The application state's key.
        key: StateKey,
        /// The value's length in bytes.
        bytes: usize,
    },
    /// The node already has the maximum number of application states.
    #[error("gossip: cannot add {key:?}; a node has at most {KEYS_MAX} application states")]
    TooManyKeys {
        /// The rejected key.
        key: StateKey,
    },
    /// The value is invalid for its key.
    #[error("gossip: invalid value for {key:?}")]
    InvalidValue {
        /// The key.
        key: StateKey,
    },
    /// The status transition is not allowed.
    #[error("gossip: invalid status transition from {from:?} to {to:?}")]
    InvalidTransition {
        /// The current status.
        from: Option<Status>,
        /// The requested status.
        to: Status,
    },
    /// The node is unknown.
    #[error("gossip: no node has the host id {host}")]
    UnknownNode {
        /// The requested host id.
        host: crate::HostId,
    },
    /// Only a node that is down can be removed.
    #[error("gossip: cannot remove {host} while it is up; stop or decommission it")]
    NodeIsUp {
        /// The node to be removed.
        host: crate::HostId,
    },
    /// The generation is not newer than the one that the cluster knows.
    #[error(
        "gossip: generation {generation} must be above {known_generation}, this node's last known generation"
    )]
    StaleGeneration {
        /// The generation to be announced.
        generation: u64,
        /// The generation known to the cluster.
        known_generation: u64,
    },
}

/// An error decoding a message from a peer.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The message is truncated or a number is out of range.
    #[error("gossip message: {0}")]
    Codec(#[from] CodecError),
    /// The bytes are not a gossip message.
    #[error("gossip message: bad magic number")]
    Magic,
    /// The message comes from a newer release.
    #[error("gossip message: unsupported version {0}; this release supports version 1")]
    Version(u8),
    /// The message was corrupted in transit.
    #[error("gossip message: checksum mismatch")]
    Checksum,
    /// The message exceeds the size limit.
    #[error("gossip message: {0} bytes exceeds the size limit")]
    TooLong(usize),
    /// The message violates the protocol.
    #[error("gossip message: invalid {field} at byte {offset}")]
    Malformed {
        /// The invalid item.
        field: &'static str,
        /// The byte offset of the error.
        offset: usize,
    },
}
