//! Node lifecycle: opens a data directory, runs background tasks, serves requests and shuts down.
//!
//! ```text
//! LOCK        locked by the process that has the directory open
//! IDENTITY    host id and cluster id                cluster/identity.rs
//! metadata/   the metadata log                      cluster/metadata_log.rs
//! REPAIR      the repair sequence number            topology/repair/state_file.rs
//! RUNS        progress, to detect a rollback        node/run_history.rs
//! RESERVE     space for a full disk                 node/reserve.rs
//! snapshots/  snapshots by tag                      node/snapshots/
//! admin.sock  the admin command socket              admin/socket.rs
//! audit/      the audit log, if it is enabled       auth/audit/
//! engine/     the storage engine's own directory    storage/
//! ```
//!
//! [`Node`] constructs the services below in order. Each depends only on those listed before it.
//!
//! | Service | Responsibility |
//! | --- | --- |
//! | `LocalStore` | The locked directory: engine, metadata log, identity and snapshots |
//! | `StorageMaintenance` | Commit log sync, flush, compaction and verification |
//! | `Membership` | Internode messaging, gossip, bootstrap and decommission |
//! | `Replication` | Replica verbs, hinted handoff, streaming, repair and batchlog replay |
//! | [`RequestHandler`] | CQL requests |
//! | `Readiness` | The readiness check |
//! | `BackupService` | Cluster backup and restore |
//! | `EncryptionService` | Turning on encryption at rest, and rotating its keys |
//! | [`managed::ManagedServices`] | What admin commands and metrics use of the above |
//! | `ClientServer`, `MetricsService` | The native protocol listener and the metrics |

mod applier;
mod audit;
mod backup_host;
mod clock;
mod cluster;
mod compaction_boost;
pub mod config;
mod corruption;
mod disk_monitor;
mod encryption;
mod failure_policy;
mod gossip_states;
mod handler;
mod login;
mod maintenance;
pub mod managed;
mod metrics;
mod native_transport;
mod node;
mod open;
mod pause;
mod purge_delay;
mod queues;
mod readiness;
mod remote_traces;
mod repair_times;
mod replication;
pub mod reports;
mod request_history;
mod reserve;
mod rollback;
mod run_history;
mod schema_events;
mod serve;
mod serving;
mod settings;
mod snapshots;
mod store;
#[cfg(test)]
mod tests;
mod tls;
mod views;
mod virtual_tables;

use std::sync::Arc;

use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;

pub use cluster::{MembershipCommandError, ShutdownReason};
pub use encryption::with_keyring;
pub use handler::RequestHandler;
pub use maintenance::MaintenanceError;
pub use metrics::ResourceUsage;
pub use native_transport::NativeTransportError;
pub use node::Node;
pub use open::{INIT_PROGRESS_FILE, OpenError};
pub use queues::QueueUsage;
pub use readiness::NotReady;
pub use serve::ServerHandle;
pub use settings::ServerProcess;
pub use snapshots::{ListedSnapshot, SnapshotError, inspect_snapshot};

/// The disk, clock, randomness and runtime that a node runs on, real or simulated.
#[derive(Clone)]
pub struct Platform {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The wall and monotonic clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    pub random: Arc<dyn Random>,
    /// The task executor.
    pub runtime: Arc<dyn Runtime>,
}

impl std::fmt::Debug for Platform {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Platform")
    }
}

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    ReadTrace: remote_traces::ReadTrace,
    TraceRows: remote_traces::TraceRows,
    SeenProgress: rollback::SeenProgress,
    Runs: run_history::State,
];
