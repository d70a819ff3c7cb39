//! Node lifecycle: opens a data directory, runs background tasks, serves requests and shuts down.
//!
//! ```text
//! LOCK        locked by the process that has the directory open
//! IDENTITY    host id and cluster id                cluster/identity.rs
//! metadata/   the metadata log                      cluster/metadata_log.rs
//! snapshots/  snapshots by tag                      node/snapshots/
//! admin.sock  the admin command socket              node/admin/
//! engine/     the storage engine's own directory    storage/
//! ```

pub mod admin;
mod applier;
mod background;
mod cluster;
mod compaction_boost;
mod failure_policy;
mod gossip_states;
mod handler;
mod metrics;
mod open;
mod outbound_streams;
mod queues;
mod ready;
mod remote_traces;
mod replication;
mod schema_events;
mod serve;
mod serving;
mod snapshots;
#[cfg(test)]
mod tests;
mod virtual_tables;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, DiskLock};
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::{Engine, JobKind};
use parking_lot::Mutex;

use helenus_cluster::gossip_service::{GossipReader, GossipService};
use helenus_cluster::identity::{Identity, IdentityError, IdentityFile};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::ring::Ring;
use helenus_cluster::transport::{AlwaysUp, Liveness};
use helenus_common::config::Config;
use helenus_coordinator::Timestamps;
use helenus_internode::Internode;
use helenus_query::Services;
use helenus_replica::Workers;
use helenus_telemetry::TableLatencies;
use helenus_transport::{Clients, EventHub, ServerMetrics};

use cluster::{Addresses, ClockSkews, Messaging};
use failure_policy::FailureState;
use handler::RequestState;
use replication::Replication;
use snapshots::Snapshots;

pub use cluster::ShutdownReason;
pub use handler::RequestHandler;
pub use open::OpenError;
pub use queues::QueueUsage;
pub use serve::ServerHandle;
pub use snapshots::inspect_snapshot;
pub use snapshots::{ListedSnapshot, restore};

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

/// A handle to an open node. Clones share the same state.
#[derive(Clone)]
pub struct Node {
    shared: Arc<NodeState>,
}

struct NodeState {
    // Immutable after open.
    config: Config,
    /// The advertised addresses.
    addresses: Addresses,
    platform: Platform,
    dir: PathBuf,
    /// Monotonic time at which the node was opened.
    opened_at: Duration,
    // Internally synchronized.
    handler: RequestHandler,
    requests: RequestState,
    clients: Arc<Clients>,
    /// Gossip state for the virtual tables. Set together with `messaging`.
    gossip_reader: Arc<OnceLock<GossipReader>>,
    snapshots: Arc<Snapshots>,
    faults: Arc<FailureState>,
    clock_skews: ClockSkews,
    workers: Arc<Workers>,
    events: Arc<EventHub>,
    /// Per-table client request latencies.
    latencies: Arc<TableLatencies>,
    // Set once during startup.
    server_metrics: OnceLock<Arc<ServerMetrics>>,
    metrics_endpoint: OnceLock<serve::MetricsService>,
    /// Unset on a standalone node.
    messaging: OnceLock<Messaging>,
    liveness: OnceLock<Arc<dyn Liveness>>,
    replication: OnceLock<Replication>,
    // Internally synchronized.
    /// Set while the node is a member but not yet serving. Only read-only admin commands are
    /// allowed.
    is_starting: AtomicBool,
    stopping: AtomicBool,
    stopped: Signal,
    /// Background tasks that are still running.
    background: background::TaskTracker,
    compaction_boost: compaction_boost::CompactionPriorityBoost,
    // Internally locked. Written on open and close, on schema changes and when the timestamp
    // ceiling is raised.
    identity: Arc<IdentityFile>,
    /// Released by `close`. Declared last so that it is otherwise dropped after all other fields.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Node").field("dir", &self.shared.dir).finish()
    }
}

impl Node {
    /// Returns the node's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Returns the platform that the node runs on.
    #[must_use]
    pub fn platform(&self) -> &Platform {
        &self.shared.platform
    }

    /// Returns the handler that executes client requests.
    #[must_use]
    pub fn request_handler(&self) -> &RequestHandler {
        &self.shared.handler
    }

    /// Returns the storage engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.shared.handler.services().coordinator.engine
    }

    /// Returns the cluster metadata service.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.shared.handler.services().metadata
    }

    /// Returns the generator of server-side write timestamps.
    #[must_use]
    pub fn timestamps(&self) -> &Timestamps {
        &self.shared.handler.services().timestamps
    }

    /// Returns the services that statements execute against.
    #[must_use]
    pub fn services(&self) -> &Arc<Services> {
        self.shared.handler.services()
    }

    /// Returns the thread pools for blocking and long-running work.
    #[must_use]
    pub fn workers(&self) -> &Workers {
        &self.shared.workers
    }

    /// Returns the hub that publishes events to clients.
    #[must_use]
    pub fn events(&self) -> &Arc<EventHub> {
        &self.shared.events
    }

    /// Returns the node's persistent identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.shared.identity.get()
    }

    /// Switches to a new counter id, because some local counter shards are or will be lost. Blocks
    /// on disk I/O.
    pub(crate) fn renew_counter_id(&self) -> Result<(), IdentityError> {
        let shared = &self.shared;
        applier::renew_counter_id(
            &shared.identity,
            &shared.handler.services().coordinator.counter_id,
            self.platform().clock.wall_micros(),
        )
    }

    /// Returns the internode service, or `None` on a standalone node.
    pub(crate) fn internode(&self) -> Option<&Arc<Internode>> {
        self.shared.messaging.get().map(|messaging| &messaging.internode)
    }

    /// Returns the source of peer liveness. Without gossip, every node is considered up.
    #[must_use]
    pub fn liveness(&self) -> &Arc<dyn Liveness> {
        self.shared.liveness.get_or_init(|| Arc::new(AlwaysUp))
    }

    /// Returns the gossip service, or `None` on a standalone node.
    pub(crate) fn gossip(&self) -> Option<&GossipService> {
        self.shared.messaging.get().map(|messaging| &messaging.gossip)
    }

    /// Returns this node's current view of the token ring.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        self.metadata().state().ring.clone()
    }

    /// Returns whether [`Self::close`] has started.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::SeqCst)
    }

    /// Stops background tasks, syncs the commit log, records a clean shutdown and unlocks the data
    /// directory.
    ///
    /// The directory can be reopened immediately, even while clones of this node exist. Held
    /// responses are safe to send once this returns.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be closed or the identity cannot be written. Acknowledged writes
    /// remain safe: the next start replays the commit log.
    pub async fn close(&self) -> Result<(), OpenError> {
        let shared = &self.shared;
        self.stop_messaging().await;
        // Stop this before the flush task, which an in-flight schema change may be waiting for.
        shared.handler.services().metadata.stop().await;
        if shared.stopping.swap(true, Ordering::SeqCst) {
            shared.background.wait_idle().await;
            return Ok(());
        }
        for kind in JobKind::ALL {
            shared.handler.services().coordinator.engine.work_signal(kind).notify_all();
        }
        shared.stopped.notify_all();
        shared.replication.get().inspect(|replication| replication.stop());
        shared.background.wait_idle().await;
        shared.compaction_boost.clear();
        let result = shared
            .handler
            .services()
            .coordinator
            .engine
            .close()
            .map_err(OpenError::Engine)
            .and_then(|()| {
                let stopped = shared.identity.update(|identity| {
                    identity.timestamp_ceiling = shared.handler.services().timestamps.last();
                    identity.stopped_cleanly = true;
                });
                stopped.map_err(OpenError::Identity)
            });
        shared.workers.close();
        shared.metrics_endpoint.get().inspect(|metrics_endpoint| metrics_endpoint.stop());
        // No task of this node writes to the directory after this point.
        drop(shared.lock.lock().take());
        result
    }

    /// Durably records `ceiling` as the upper bound for generated timestamps.
    fn raise_timestamp_ceiling(&self, ceiling: i64) -> Result<(), IdentityError> {
        self.shared.identity.update(|identity| identity.timestamp_ceiling = ceiling)
    }
}
