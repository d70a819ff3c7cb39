//! Opening and initializing a data directory. ARCHITECTURE.md describes the sequence.

use std::error::Error as _;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_common::HostId;
use helenus_platform::disk::{Disk, DiskLock, LockError};
use helenus_platform::signal::Signal;
use helenus_storage::log::PERIODIC_WRITE_INTERVAL_DEFAULT;
use helenus_storage::model::counter::CounterId;
use helenus_storage::{Durability, Engine, ErrorKind, ErrorLocation, Options};
use parking_lot::Mutex;

use super::applier::{EngineApplier, cleanup_ranges, engine_tables, regained_table_ranges};
use super::cluster::{Addresses, ClockSkews};
use super::failure_policy::FailureState;
use super::handler::RunningRequests;
use super::handler::StatementCache;
use super::handler::{RequestHandler, RequestState};
use super::serving::ServingStatus;
use super::snapshots::Snapshots;
use super::virtual_tables::NodeVirtualTables;
use super::{Node, NodeState, Platform, background, compaction_boost};
use helenus_cluster::identity::{Identity, IdentityError, IdentityFile};
use helenus_cluster::members::{FEATURE_LEVEL, Member, MemberState};
use helenus_cluster::metadata::{Metadata, MetadataContext, VOTER_DEMOTION_TIMEOUT};
use helenus_cluster::pending_join;
use helenus_cluster::raft::RaftTimeouts;
use helenus_cluster::transport::{MetadataTransport, NoTransport};
use helenus_common::config::{Config, DurabilityMode};
use helenus_coordinator::{Coordinator, CoordinatorServices, LocalCounterId, Timestamps};
use helenus_query::{Guardrails, Services};
use helenus_replica::{Workers, batchlog};
use helenus_telemetry::{TableLatencies, Traces};
use helenus_transport::{Clients, EventHub};

/// Entries that an interrupted initialization or join may leave in the directory.
const INIT_LEFTOVERS: &[&str] =
    &["LOCK", "IDENTITY.tmp", "metadata", pending_join::FILE_NAME, pending_join::TEMP_FILE_NAME];
/// Maximum number of tasks queued per worker pool before new ones are rejected.
pub(super) const POOL_QUEUE_CAPACITY: usize = 4096;

/// An error opening a data directory or joining the cluster.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is locked by another process or cannot be locked.
    #[error("{0}")]
    Locked(LockError),
    /// A file system operation failed.
    #[error("{operation} {path}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The affected path.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The directory or a file in it is not writable.
    #[error(
        "{source}; the data directory {dir} must be writable: mount its file system \
         read-write, make the node's user the owner of all its contents, or choose \
         another directory with --data-dir"
    )]
    NotWritable {
        /// The data directory.
        dir: String,
        /// The operation that failed.
        source: Box<OpenError>,
    },
    /// The directory is neither empty nor a data directory.
    #[error(
        "{path} is not empty and is not a data directory (it has no IDENTITY but contains \
         '{entry}'); use an empty directory"
    )]
    NotADataDirectory {
        /// The directory.
        path: String,
        /// The name of an unexpected entry.
        entry: String,
    },
    /// The identity file is corrupt or has a newer format.
    #[error("{0}")]
    Identity(IdentityError),
    /// The metadata log is corrupt, unreadable or has a newer format.
    #[error("{0}")]
    Metadata(helenus_common::error::Error),
    /// The commit log is corrupt or incomplete.
    #[error(
        "{0}; restore the file from a backup, or start once with --set \
         commit_log.skip_corrupt=true to skip the unreadable records"
    )]
    CommitLogCorrupt(helenus_storage::Error),
    /// The storage engine's files are corrupt or have a newer format.
    #[error("{0}")]
    Engine(helenus_storage::Error),
    /// The node cannot join its cluster. The message gives the cause and the remedy.
    #[error("{0}")]
    Cluster(String),
}

fn engine_error(error: helenus_storage::Error) -> OpenError {
    let is_log = match error.location() {
        ErrorLocation::File { path, .. } => {
            path.parent().is_some_and(|dir| dir.ends_with("engine/log"))
        }
        _ => false,
    };
    if is_log && error.kind() == ErrorKind::Corrupt {
        return OpenError::CommitLogCorrupt(error);
    }
    OpenError::Engine(error)
}

/// Wraps permission and read-only file system errors in [`OpenError::NotWritable`].
pub(super) fn explain_write_denied(dir: &Path, error: OpenError) -> OpenError {
    let cause = match &error {
        OpenError::Locked(LockError { source: Some(source), .. })
        | OpenError::Io { source, .. }
        | OpenError::Identity(IdentityError::Io { source, .. }) => Some(source),
        OpenError::Engine(engine) => engine.source().and_then(|cause| cause.downcast_ref()),
        _ => None,
    };
    let denied = [std::io::ErrorKind::PermissionDenied, std::io::ErrorKind::ReadOnlyFilesystem];
    if cause.is_some_and(|cause: &std::io::Error| denied.contains(&cause.kind())) {
        let dir = dir.display().to_string();
        return OpenError::NotWritable { dir, source: Box::new(error) };
    }
    error
}

pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> OpenError {
    let path = path.display().to_string();
    move |source| OpenError::Io { operation, path, source }
}

/// A data directory locked by this process.
pub(super) struct LockedDirectory {
    pub(super) lock: Box<dyn DiskLock>,
    /// Monotonic time at which opening started.
    pub(super) started_at: Duration,
}

/// The identity and metadata stored in a data directory.
pub(super) struct DirectoryState {
    pub(super) identity: Identity,
    pub(super) metadata: Metadata,
}

/// Creates `dir` and its missing ancestors, syncing each parent. Otherwise a power loss could drop
/// the directory along with the synced files in it.
fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !disk.exists(dir).unwrap_or(true);
    let missing: Vec<&Path> = dir.ancestors().take_while(is_missing).collect();
    disk.create_dir_all(dir)?;
    for parent in missing.iter().rev().filter_map(|dir| dir.parent()) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        disk.sync_dir(parent)?;
    }
    Ok(())
}

/// Creates and locks the data directory, and loads its identity if it has one.
pub(super) fn lock_directory(
    platform: &Platform,
    config: &Config,
) -> Result<(LockedDirectory, Option<Identity>), OpenError> {
    let started_at = platform.clock.monotonic();
    let (disk, dir) = (platform.disk.as_ref(), &config.data_dir);
    create_dir_durably(disk, dir).map_err(io("cannot create", dir))?;
    let lock = disk.lock(&dir.join("LOCK"), "helenus").map_err(OpenError::Locked)?;
    let identity = Identity::load(disk, dir).map_err(OpenError::Identity)?;
    Ok((LockedDirectory { lock, started_at }, identity))
}

/// Opens the metadata log of an initialized directory.
pub(super) fn read_metadata(
    platform: &Platform,
    config: &Config,
    identity: Identity,
) -> Result<DirectoryState, OpenError> {
    let metadata = Metadata::open(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        identity.cluster_id,
        identity.host_id,
        identity.metadata_epoch,
    );
    Ok(DirectoryState { identity, metadata: metadata.map_err(OpenError::Metadata)? })
}

/// Prepares a directory without an identity by recreating an empty metadata directory. Fails if it
/// contains anything but leftovers of an interrupted initialization.
pub(super) fn prepare_empty(platform: &Platform, config: &Config) -> Result<(), OpenError> {
    let (disk, dir) = (platform.disk.as_ref(), &config.data_dir);
    let entries = disk.list(dir).map_err(io("cannot list", dir))?;
    if let Some(other) = entries.iter().find(|e| !INIT_LEFTOVERS.contains(&e.name.as_str())) {
        let (path, entry) = (dir.display().to_string(), other.name.clone());
        return Err(OpenError::NotADataDirectory { path, entry });
    }
    let metadata_dir = dir.join("metadata");
    if entries.iter().any(|entry| entry.name == "metadata") {
        disk.remove_dir_all(&metadata_dir).map_err(io("cannot remove", &metadata_dir))?;
    }
    disk.create_dir_all(&metadata_dir).map_err(io("cannot create", &metadata_dir))
}

/// Initializes a single-node cluster in a directory prepared by `prepare_empty`.
pub(super) fn init_cluster(
    platform: &Platform,
    config: &Config,
    addresses: &Addresses,
    host_id: Option<HostId>,
) -> Result<DirectoryState, OpenError> {
    let generated = Identity::generate(platform.random.as_ref());
    let identity = Identity { host_id: host_id.unwrap_or(generated.host_id), ..generated };
    let metadata = Metadata::create(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        identity.cluster_id,
        local_member(config, &identity, addresses),
    );
    commit_identity(platform, config, identity, metadata.map_err(OpenError::Metadata)?)
}

/// Completes initialization by writing the identity file. It is written last, so that an
/// interrupted initialization starts over.
pub(super) fn commit_identity(
    platform: &Platform,
    config: &Config,
    identity: Identity,
    metadata: Metadata,
) -> Result<DirectoryState, OpenError> {
    let (disk, dir) = (platform.disk.as_ref(), &config.data_dir);
    disk.sync_dir(dir).map_err(io("cannot sync", dir))?;
    identity.store(disk, dir).map_err(OpenError::Identity)?;
    pending_join::remove(disk, dir).map_err(io("cannot clean up", dir))?;
    Ok(DirectoryState { identity, metadata })
}

impl Node {
    /// Opens the data directory as a standalone node and starts its background tasks.
    ///
    /// An empty directory is initialized as a single-node cluster. Use [`Node::start`] for a node
    /// that communicates with peers. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the file and the remedy.
    pub fn open(platform: Platform, config: Config) -> Result<Node, OpenError> {
        let dir = config.data_dir.clone();
        Node::open_standalone(platform, config).map_err(|error| explain_write_denied(&dir, error))
    }

    fn open_standalone(platform: Platform, config: Config) -> Result<Node, OpenError> {
        let addresses = Addresses::from_config(&config, None);
        let (locked, identity) = lock_directory(&platform, &config)?;
        let directory = match identity {
            Some(identity) => read_metadata(&platform, &config, identity)?,
            None => {
                prepare_empty(&platform, &config)?;
                init_cluster(&platform, &config, &addresses, None)?
            }
        };
        let node = Node::assemble(platform, config, locked, directory, addresses)?;
        node.start_services(Arc::new(NoTransport));
        Ok(node)
    }

    /// Opens the engine and constructs the node. No task runs until [`Node::start_services`].
    #[expect(clippy::too_many_lines, reason = "constructs the services in dependency order")]
    pub(super) fn assemble(
        platform: Platform,
        config: Config,
        locked: LockedDirectory,
        directory: DirectoryState,
        addresses: Addresses,
    ) -> Result<Node, OpenError> {
        let (disk, dir) = (platform.disk.clone(), config.data_dir.clone());
        let DirectoryState { mut identity, metadata } = directory;
        let stopped_cleanly = identity.stopped_cleanly;
        let has_unapplied_ring_change = metadata.ring_epoch() > identity.metadata_epoch;
        // Renew the counter id if local shards may have been lost (after a crash or skipped log
        // records), or are about to be removed with regained ranges.
        if !identity.stopped_cleanly || config.skip_corrupt_log || has_unapplied_ring_change {
            identity.counter_generation = identity.counter_generation.saturating_add(1);
        }
        identity.stopped_cleanly = false;
        let applied = std::mem::replace(&mut identity.metadata_epoch, metadata.epoch());
        // Keep the old epoch until pending truncations and range cleanups have been applied.
        let has_pending_cleanup =
            has_unapplied_ring_change || metadata.state().truncations().any(|(_, at)| at > applied);
        if has_pending_cleanup {
            identity.metadata_epoch = applied;
        }
        let now = platform.clock.wall_micros();
        identity.next_generation(now);
        if config.seeds.is_empty() && metadata.state().members.active().count() == 1 {
            // No peer can know a later generation. With peers, this is recorded after the shadow
            // round.
            identity.announced_generation = identity.gossip_generation;
        }
        let floor = identity.timestamp_ceiling;
        identity.timestamp_ceiling = background::initial_ceiling(floor, now);
        identity.store(disk.as_ref(), &dir).map_err(OpenError::Identity)?;

        let engine = open_engine(&platform, &config, &identity, &metadata, applied)?;
        if has_pending_cleanup {
            identity.metadata_epoch = metadata.epoch();
            identity.store(disk.as_ref(), &dir).map_err(OpenError::Identity)?;
        }
        let metadata = Arc::new(metadata);
        let metrics = engine.metrics();
        tracing::info!(
            dir = %dir.display(),
            host_id = %identity.host_id,
            tables = engine.tables().len(),
            stopped_cleanly,
            replayed_records = metrics.replayed_records.get(),
            orphans_removed = metrics.orphans_removed.get(),
            took_ms = platform.clock.monotonic().saturating_sub(locked.started_at).as_secs_f64() * 1000.0,
            "opened the data directory"
        );

        let runtime = platform.runtime.as_ref();
        let workers = Arc::new(Workers::new(runtime, config.fetch_threads, POOL_QUEUE_CAPACITY));
        let identity = Arc::new(IdentityFile::new(platform.disk.clone(), dir.clone(), identity));
        let snapshots = Arc::new(Snapshots {
            disk: platform.disk.clone(),
            clock: platform.clock.clone(),
            random: platform.random.clone(),
            engine: engine.clone(),
            identity: identity.clone(),
            dir: dir.clone(),
        });
        snapshots.remove_unfinished();
        let traces = Arc::new(Traces::new(platform.clock.clone()));
        let statements = Arc::new(StatementCache::new(config.prepared_statements_bytes));
        let clients = Clients::new();
        let gossip_reader = Arc::default();
        let latencies: Arc<TableLatencies> = Arc::default();
        let running: Arc<RunningRequests> = Arc::default();
        let virtual_tables = NodeVirtualTables {
            config: config.clone(),
            identity: identity.clone(),
            addresses,
            metadata: metadata.clone(),
            engine,
            traces: traces.clone(),
            statements: statements.clone(),
            clients: clients.clone(),
            gossip_reader: Arc::clone(&gossip_reader),
            latencies: latencies.clone(),
            running: running.clone(),
            clock: platform.clock.clone(),
            workers: workers.clone(),
        };
        let faults = Arc::<FailureState>::default();
        let requests = RequestState { statements, running, rejections: Arc::default(), traces };
        let status = ServingStatus {
            engine: virtual_tables.engine.clone(),
            metadata: metadata.clone(),
            gossip: Arc::clone(&gossip_reader),
            faults: faults.clone(),
        };
        let handler = RequestHandler::new(
            services(&platform, metadata, virtual_tables, floor),
            workers.clone(),
            platform.runtime.clone(),
            status,
            requests.clone(),
            config.slow_query_threshold,
        );
        Ok(Node {
            shared: Arc::new(NodeState {
                handler,
                requests,
                clients,
                gossip_reader,
                config,
                addresses,
                platform,
                dir,
                opened_at: locked.started_at,
                snapshots,
                faults,
                clock_skews: ClockSkews::default(),
                server_metrics: OnceLock::new(),
                metrics_endpoint: OnceLock::new(),
                workers,
                events: EventHub::new(),
                latencies,
                messaging: OnceLock::new(),
                liveness: OnceLock::new(),
                replication: OnceLock::new(),
                is_starting: AtomicBool::new(false),
                stopping: AtomicBool::new(false),
                stopped: Signal::new(),
                background: background::TaskTracker::default(),
                compaction_boost: compaction_boost::CompactionPriorityBoost::default(),
                identity,
                lock: Mutex::new(Some(locked.lock)),
            }),
        })
    }

    /// Starts the metadata service and the background tasks.
    pub(super) fn start_services(&self, transport: Arc<dyn MetadataTransport>) {
        let shared = &self.shared;
        let (config, platform) = (&shared.config, &shared.platform);
        let auto_snapshots = config.auto_snapshot.then(|| shared.snapshots.clone());
        let applier = Arc::new(EngineApplier {
            engine: self.engine().clone(),
            auto_snapshots,
            identity: shared.identity.clone(),
            events: shared.events.clone(),
            latencies: shared.latencies.clone(),
            counter_id: shared.handler.services().coordinator.counter_id.clone(),
            clock: platform.clock.clone(),
            disk_full: AtomicBool::new(false),
        });
        self.metadata().start(MetadataContext {
            runtime: platform.runtime.clone(),
            random: platform.random.clone(),
            applier,
            transport,
            liveness: self.liveness().clone(),
            local_member: local_member(config, &self.identity(), &shared.addresses),
            timing: RaftTimeouts::default(),
            voter_demotion_timeout: VOTER_DEMOTION_TIMEOUT,
        });
        self.start_background();
    }
}

/// Opens the engine for the current schema and redoes the truncations and cleanups after epoch
/// `applied`.
fn open_engine(
    platform: &Platform,
    config: &Config,
    identity: &Identity,
    metadata: &Metadata,
    applied: u64,
) -> Result<Engine, OpenError> {
    let options = engine_options(platform, config, identity);
    let mut tables = engine_tables(&metadata.schema());
    tables.push(batchlog::engine_table());
    let (disk, clock, random) =
        (platform.disk.clone(), platform.clock.clone(), platform.random.clone());
    let engine = Engine::open(options, disk, clock, random, &tables).map_err(engine_error)?;
    for (table, version) in metadata.state().truncations() {
        // Skip tables that have since been dropped.
        if tables.iter().any(|(id, ..)| *id == table) {
            match version > applied {
                // The node stopped, or ran out of disk space, before applying the truncation.
                true => engine.truncate(table, version).map_err(engine_error)?,
                false => engine.restore_truncation_time(table, version).map_err(engine_error)?,
            }
        }
    }
    if metadata.ring_epoch() > applied {
        // The node may have stopped before cleaning up regained ranges.
        let stale = regained_table_ranges(None, &metadata.state(), &identity.host_id, |_| true);
        cleanup_ranges(&engine, &stale).map_err(engine_error)?;
    }
    for corruption in engine.log_corruption() {
        tracing::error!(%corruption, "commit_log.skip_corrupt: acknowledged writes may be lost");
    }
    for corruption in engine.corrupt_sstables() {
        tracing::error!(
            file = %corruption.path.display(),
            reason = corruption.cause,
            "corrupt SSTable: reads that need it will fail; stop the node and restore the \
             file from a backup, or run `helenus quarantine`"
        );
    }
    Ok(engine)
}

fn services(
    platform: &Platform,
    metadata: Arc<Metadata>,
    virtual_tables: NodeVirtualTables,
    timestamp_floor: i64,
) -> Services {
    let counter_id = {
        let identity = virtual_tables.identity.get();
        CounterId { host: identity.host_id.0, generation: identity.counter_generation }
    };
    let timestamps = Arc::new(Timestamps::new(platform.clock.clone(), timestamp_floor));
    let local = CoordinatorServices {
        engine: virtual_tables.engine.clone(),
        metadata: metadata.clone(),
        clock: platform.clock.clone(),
        random: platform.random.clone(),
        runtime: platform.runtime.clone(),
        workers: virtual_tables.workers.clone(),
        timestamps: timestamps.clone(),
        counter_id: Arc::new(LocalCounterId::new(counter_id)),
        address: virtual_tables.addresses.internode,
    };
    let coordinator = Coordinator::new(local, virtual_tables.config.timeouts);
    Services {
        metadata,
        coordinator: Arc::new(coordinator),
        clock: platform.clock.clone(),
        random: platform.random.clone(),
        timestamps,
        guardrails: Guardrails::new(virtual_tables.config.guardrails.clone()),
        page_bytes_max: virtual_tables.config.page_bytes_max,
        virtual_tables: Arc::new(virtual_tables),
    }
}

/// Returns the member record that this node proposes to the cluster.
pub(super) fn local_member(config: &Config, identity: &Identity, addresses: &Addresses) -> Member {
    Member {
        host_id: identity.host_id,
        internode_address: addresses.internode,
        cql_address: addresses.clients,
        data_center: config.data_center.clone(),
        rack: config.rack.clone(),
        tokens: identity.tokens.clone(),
        state: MemberState::Normal,
        feature_level: FEATURE_LEVEL,
        voter: true,
    }
}

fn engine_options(platform: &Platform, config: &Config, identity: &Identity) -> Options {
    Options {
        host_id: identity.host_id.0,
        durability: match config.durability {
            DurabilityMode::Group => Durability::GROUP,
            DurabilityMode::Periodic => Durability::Periodic {
                sync_every: config.sync_period,
                interval: PERIODIC_WRITE_INTERVAL_DEFAULT,
            },
            DurabilityMode::Batch => Durability::Batch,
        },
        segment_bytes: config.segment_bytes,
        log_bytes_max: config.log_bytes_max,
        memtable_bytes_max: config.memtable_flush_bytes,
        memtable_total_bytes_max: config.memtable_total_bytes,
        block_cache_bytes: config.block_cache_bytes,
        skip_corrupt_log: config.skip_corrupt_log,
        fork: platform.runtime.clone(),
        // The epoch in IDENTITY proves that the metadata log is complete, so a table missing from
        // the schema was dropped, perhaps just before a crash.
        drop_unlisted_tables: true,
        ..Options::new(config.data_dir.join("engine"))
    }
}
