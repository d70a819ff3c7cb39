//! Composes a node from its own services and those of the other crates, and starts and stops them.
//!
//! [`Node`] constructs the services below in order, from its [`config`]. Each depends only on those
//! listed before it.
//!
//! | Service | Defined in | Responsibility |
//! | --- | --- | --- |
//! | `LocalStore` | [`data_dir`] | The locked directory: engine, metadata log, identity and snapshots |
//! | `StorageMaintenance` | [`data_dir`] | Commit log sync, flush, compaction and verification |
//! | `Membership` | [`membership`] | Internode messaging, gossip, bootstrap and decommission |
//! | `Replication` | `replication` | Wires replica verbs, hints, streaming, repair and `recovery` |
//! | `BackupService` | `helenus-backup` | Cluster backup and restore |
//! | `EncryptionService` | [`data_dir`] | Turning on encryption at rest, and rotating its keys |
//! | `ManagedServices` | [`managed`] | What admin commands and metrics use of the above |
//! | `RequestHandler` | `helenus-frontend` | CQL requests, which read the node's `virtual_tables` |
//! | `Server` | `client_server` | The listener for CQL clients |

mod audit;
mod client_server;
pub mod config;
pub mod data_dir;
mod failure_policy;
pub mod managed;
pub mod membership;
#[cfg(feature = "server")]
mod metrics;
mod native_transport;
mod node;
mod readiness;
#[cfg(feature = "server")]
pub mod recovery;
#[cfg(feature = "server")]
mod replication;
pub mod reports;
mod required_authenticator;
#[cfg(feature = "server")]
mod server;
mod settings;
mod superuser;
#[cfg(test)]
mod tests;
mod tls;
mod views;
mod virtual_tables;

// What a program needs to open, serve and stop a `Node`.
pub use data_dir::open::OpenError;
pub use helenus_platform::Platform;
pub use helenus_transport::Server;
pub use membership::ShutdownReason;
pub use membership::fencing::REJOIN_NOTICE;

#[cfg(feature = "server")]
pub use membership::scale_down;
pub use native_transport::NativeTransportError;
pub use node::Node;
pub use readiness::NotReady;
pub use settings::ServerProcess;
