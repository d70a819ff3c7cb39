//! Configuration, client-visible errors and version constants shared by all layers of a node.

pub mod config;
pub mod error;
#[cfg(feature = "fault-injection")]
pub mod fault_injection;
pub mod suggest;

/// The Cassandra release that clients are told; drivers choose their schema queries by it.
pub const RELEASE_VERSION: &str = "5.0.9";
/// The version of CQL.
pub const CQL_VERSION: &str = "3.4.7";
/// The newest native protocol.
pub const NATIVE_PROTOCOL_VERSION: &str = "5";
/// The partitioner's name, which some clients compare in full.
pub const PARTITIONER: &str = "org.apache.cassandra.dht.Murmur3Partitioner";
