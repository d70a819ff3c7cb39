//! The context, client identity, guardrails and errors of a request, which every layer shares,
//! and the statistics of the [`workload`] that requests add up to.
//!
//! The constants are the versions that a node reports to its clients.

pub mod context;
pub mod dialect;
pub mod error;
pub mod guardrails;
pub mod identity;
pub mod internal_clients;
pub mod service_level;
pub mod workload;

/// The Cassandra release reported to clients. Drivers use it to select their schema queries.
pub const RELEASE_VERSION: &str = "5.0.9";
/// The CQL version reported to clients.
pub const CQL_VERSION: &str = "3.4.7";
/// The highest supported native protocol version.
pub const NATIVE_PROTOCOL_VERSION: &str = "5";
/// The fully qualified partitioner class name, which some clients compare verbatim.
pub const PARTITIONER: &str = "org.apache.cassandra.dht.Murmur3Partitioner";
