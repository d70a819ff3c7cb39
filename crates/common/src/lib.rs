//! Configuration, client-visible errors, tasks and version constants shared by all layers.

pub mod config;
pub mod context;
pub mod encoding;
pub mod error;
#[cfg(feature = "fault-injection")]
pub mod fault_injection;
pub mod health;
pub mod identity;
pub mod suggest;
pub mod task;
pub mod text;

/// The Cassandra release reported to clients. Drivers use it to select their schema queries.
pub const RELEASE_VERSION: &str = "5.0.9";
/// The CQL version reported to clients.
pub const CQL_VERSION: &str = "3.4.7";
/// The highest supported native protocol version.
pub const NATIVE_PROTOCOL_VERSION: &str = "5";
/// The fully qualified partitioner class name, which some clients compare verbatim.
pub const PARTITIONER: &str = "org.apache.cassandra.dht.Murmur3Partitioner";
