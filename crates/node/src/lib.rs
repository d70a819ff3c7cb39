//! A data directory brought to life: opening it, the background work, closing it.
//!
//! ```text
//! LOCK        held by the process that has the directory open
//! IDENTITY    who the directory belongs to          cluster/identity.rs
//! metadata/   the metadata log                      cluster/metadata_log.rs
//! snapshots/  snapshots by tag                      node/snapshots/
//! admin.sock  where commands reach the node         node/admin/
//! engine/     the storage engine's own directory    storage/
//! ```

pub mod admin;
mod applier;
mod background;
mod cluster;
mod conditional;
mod copied;
mod faults;
mod gossip_states;
mod handler;
pub mod messages;
mod metrics;
mod open;
mod passed_jobs;
mod queues;
mod ready;
mod refusals;
mod remote_traces;
mod replication;
mod running;
mod schema_events;
mod serve;
mod slow;
mod snapshots;
mod statements;
#[cfg(test)]
mod tests;
mod traced;
mod views;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, DiskLock};
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::{Engine, JobKind};

use helenus_cluster::gossiping::{GossipReader, GossipService};
use helenus_cluster::identity::{Identity, IdentityError, IdentityFile};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::ring::Ring;
use helenus_cluster::transport::{AllUp, Liveness};
use helenus_common::config::Config;
use helenus_coordinator::{Timestamps, Workers};
use helenus_internode::Internode;
use helenus_query::Services;
use helenus_telemetry::{LineLimiter, TableLatencies, Traces};
use helenus_transport::{Clients, EventHub, ServerMetrics};

use cluster::{Addresses, ClockSkews, Connected};
use faults::Faults;
use refusals::Refusals;
use replication::Replication;
use running::RunningRequests;
use snapshots::Snapshots;
use statements::StatementCache;

pub use cluster::Doom;
pub use open::OpenError;
pub use queues::Queue;
pub use serve::Serving;
pub use snapshots::inspect_snapshot;
pub use snapshots::{ListedSnapshot, restore};

/// The world that a node lives in: real, or a test's.
#[derive(Clone)]
pub struct World {
    /// Where files are.
    pub disk: Arc<dyn Disk>,
    /// What time it is.
    pub clock: Arc<dyn Clock>,
    /// Where chance comes from.
    pub random: Arc<dyn Random>,
    /// Who runs tasks.
    pub runtime: Arc<dyn Runtime>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("World")
    }
}

/// An open node. Clones are the same node.
#[derive(Clone)]
pub struct Node {
    shared: Arc<Shared>,
}

struct Shared {
    // Fixed after open.
    config: Config,
    /// Where others reach the node.
    own: Addresses,
    world: World,
    dir: PathBuf,
    /// When it was opened, on the monotonic clock.
    opened_at: Duration,
    // Synchronised by themselves.
    services: Services,
    statements: Arc<StatementCache>,
    clients: Arc<Clients>,
    /// What the tables of the node's live state are told of gossip; set with `connected`.
    heard: Arc<OnceLock<GossipReader>>,
    snapshots: Arc<Snapshots>,
    slow_lines: LineLimiter,
    failure_lines: LineLimiter,
    refusals: Refusals,
    faults: Faults,
    clock_skews: ClockSkews,
    workers: Arc<Workers>,
    events: Arc<EventHub>,
    traces: Arc<Traces>,
    /// How long clients' requests take, table by table.
    latencies: Arc<TableLatencies>,
    running: Arc<RunningRequests>,
    // Set once, at the start.
    /// What the server of clients counts.
    serving: OnceLock<Arc<ServerMetrics>>,
    measured: OnceLock<serve::Measured>,
    /// The way to other nodes, if the node listens to them.
    connected: OnceLock<Connected>,
    liveness: OnceLock<Arc<dyn Liveness>>,
    replication: OnceLock<Replication>,
    // Synchronised by themselves.
    /// It is a member already and does not serve yet: only looked at, not told what to do.
    is_starting: AtomicBool,
    stopping: AtomicBool,
    stopped: Signal,
    /// Background tasks that have not ended yet.
    background: background::Count,
    passed_jobs: passed_jobs::PassedJobs,
    // Guarded by itself: written when the node opens, closes, raises the timestamp ceiling, or
    // changes the schema.
    identity: Arc<IdentityFile>,
    /// Taken out by `close`. Last, so that without it the directory is let go when everything
    /// else is gone.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Node").field("dir", &self.shared.dir).finish()
    }
}

impl Node {
    /// What the node was opened with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// The world that it lives in.
    #[must_use]
    pub fn world(&self) -> &World {
        &self.shared.world
    }

    /// The storage engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.shared.services.engine
    }

    /// The schema and its history.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.shared.services.metadata
    }

    /// Timestamps for writes that bring none.
    #[must_use]
    pub fn timestamps(&self) -> &Timestamps {
        &self.shared.services.timestamps
    }

    /// What statements need of the node.
    pub(crate) fn services(&self) -> &Services {
        &self.shared.services
    }

    /// Threads that requests may keep for longer than a turn.
    #[must_use]
    pub fn workers(&self) -> &Workers {
        &self.shared.workers
    }

    /// Where events for clients are published.
    #[must_use]
    pub fn events(&self) -> &Arc<EventHub> {
        &self.shared.events
    }

    /// Who the node is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.shared.identity.get()
    }

    /// Counts in new shards from now on: some of what it has counted so far is lost here, or is about to be.
    /// Waits for the disk.
    pub(crate) fn renew_counters(&self) -> Result<(), IdentityError> {
        let shared = &self.shared;
        applier::renew_counters(
            &shared.identity,
            &shared.services.counter_id,
            self.world().clock.wall_micros(),
        )
    }

    /// Connections to other nodes, if the node listens to them.
    pub(crate) fn internode(&self) -> Option<&Arc<Internode>> {
        self.shared.connected.get().map(|connected| &connected.internode)
    }

    /// The node answers other nodes for its rows from now on; until then it tells them that it is
    /// starting.
    pub fn answer_for_rows(&self, replica: Arc<dyn messages::ReplicaMessages>) {
        if let Some(connected) = self.shared.connected.get() {
            connected.messages.set_replica(replica);
        }
    }

    /// Who is up; alone, everybody is.
    pub(crate) fn liveness(&self) -> &Arc<dyn Liveness> {
        self.shared.liveness.get_or_init(|| Arc::new(AllUp))
    }

    /// What the node hears of others, if it listens to them.
    pub(crate) fn gossip(&self) -> Option<&GossipService> {
        self.shared.connected.get().map(|connected| &connected.gossip)
    }

    /// The ring as this node knows it.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        self.metadata().state().ring.clone()
    }

    /// Whether [`Self::close`] has begun.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::SeqCst)
    }

    /// Ends background work, syncs the log, marks the stop as a clean one, and lets go of the
    /// directory: it can be opened again at once, although clones of this node are still there.
    /// Answers still held back are safe to give once this has returned.
    ///
    /// # Errors
    /// What was acknowledged is safe all the same; the next start replays.
    pub async fn close(&self) -> Result<(), OpenError> {
        let shared = &self.shared;
        self.retire().await;
        // While there are still flushes, which a change under way may wait for.
        shared.services.metadata.stop().await;
        if shared.stopping.swap(true, Ordering::SeqCst) {
            shared.background.all_ended().await;
            return Ok(());
        }
        for kind in JobKind::ALL {
            shared.services.engine.work_signal(kind).notify_all();
        }
        shared.stopped.notify_all();
        shared.replication.get().inspect(|replication| replication.stop());
        shared.background.all_ended().await;
        shared.passed_jobs.clear();
        let closed = shared.services.engine.close().map_err(OpenError::Engine).and_then(|()| {
            let stopped = shared.identity.update(|identity| {
                identity.timestamp_ceiling = shared.services.timestamps.last();
                identity.stopped_cleanly = true;
            });
            stopped.map_err(OpenError::Identity)
        });
        shared.workers.close();
        shared.measured.get().inspect(|measured| measured.stop());
        // Nothing of this node writes any more.
        drop(shared.lock.lock().unwrap_or_else(PoisonError::into_inner).take());
        closed
    }

    /// Promises on disk that no timestamp above `ceiling` is given out before the next promise.
    fn raise_timestamp_ceiling(&self, ceiling: i64) -> Result<(), IdentityError> {
        self.shared.identity.update(|identity| identity.timestamp_ceiling = ceiling)
    }
}
