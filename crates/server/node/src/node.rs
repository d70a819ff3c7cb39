//! The composition root: constructs a node's services in dependency order, then starts and stops
//! them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use helenus_auth::HashPool;
use helenus_backup::config::ARCHIVE_FILE;
use helenus_backup::{BackupContext, BackupService};
use helenus_cdc::{CdcService, Recovery};
use helenus_cluster::identity::Identity;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::{Metadata, MetadataContext};
use helenus_cluster::raft::RaftTimeouts;
use helenus_config::{Live, Settings};
use helenus_consensus::{Paxos, PaxosRepair, RepairTable, TransactionModeService};
use helenus_coordinator::hints::Hints;
use helenus_coordinator::{Coordinator, LocalServices};
use helenus_frontend::handler::{RequestHandler, RequestState, StatementCache};
use helenus_frontend::login::LoginService;
use helenus_frontend::serving::ServingStatus;
use helenus_frontend::serving::clock::GuardedClock;
use helenus_internode::Internode;
use helenus_jobs::task::TaskRegistry;
use helenus_platform::net::Network;
use helenus_platform::runtime::Supervisor;
use helenus_query::Services;
use helenus_replica::{ClusterContext, LocalReplica, WriteWaitQueue};
use helenus_request::guardrails::Guardrails;
use helenus_request::workload::PartitionSampler;
use helenus_storage::Engine;
use helenus_telemetry::{Registry, Tracer};
use helenus_transport::{EventHub, Limits, ServerMetrics};

use crate::Platform;
use crate::config::Config;
use crate::data_dir::applier::EngineApplier;
use crate::data_dir::encryption::{EncryptionService, with_keyring};
use crate::data_dir::maintenance::StorageMaintenance;
use crate::data_dir::open::{OpenError, add_remedy, io_error};
use crate::data_dir::purge_delay::PurgeDelayPolicy;
use crate::data_dir::repair_times::RepairTimesApplier;
use crate::data_dir::reserve::Reserve;
use crate::data_dir::run_history::RollbackPhase;
use crate::data_dir::store::LocalStore;
use crate::managed::{ManagedServices, TIMED_SAMPLINGS_MAX};
use crate::membership::{
    Addresses, ClockMonitor, InternalAddresses, Membership, Messaging, local_member,
    open_standalone,
};
use crate::readiness::Readiness;
#[cfg(feature = "server")]
use crate::replication::Replication;
use crate::settings::{ServerProcess, SettingTargets};
use crate::superuser;
use crate::tls::{self, NodeTls};
use crate::virtual_tables::NodeVirtualTables;

/// A handle to an open node. Clones share the same state.
#[derive(Clone)]
pub struct Node {
    pub(crate) shared: Arc<NodeServices>,
    /// Declared last, because dropping it unlocks the data directory.
    pub(crate) managed: Arc<ManagedServices>,
}

/// The services that admin commands do not use. No service refers back to the node.
pub(crate) struct NodeServices {
    platform: Platform,
    is_closing: AtomicBool,
    pub(crate) cdc: Arc<CdcService>,
    pub(crate) transaction_mode: Arc<TransactionModeService>,
    pub(crate) handler: RequestHandler,
    /// `None` if authentication is disabled.
    pub(crate) login: Option<Arc<LoginService>>,
    events: Arc<EventHub>,
    pub(crate) client_limits: Arc<Limits>,
    pub(crate) registry: Arc<Registry>,
    #[cfg(feature = "server")]
    pub(crate) register_metrics: std::sync::Once,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Node").field("dir", &self.config().data_dir).finish()
    }
}

impl Node {
    /// Opens the data directory as a standalone node and starts its background tasks.
    ///
    /// An empty directory is initialized as a single-node cluster. Use `Node::start` for a node
    /// that communicates with peers. Blocks on disk I/O.
    ///
    /// With `cluster.upgrade_all_at_once`, call [`Metadata::raise_legacy_level`] before any request.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the file and the remedy.
    pub fn open(mut platform: Platform, mut config: Config) -> Result<Node, OpenError> {
        let reserve = Reserve::install(&mut platform, &config);
        platform.disk = with_keyring(platform.disk, platform.random.clone(), &config.encryption)?;
        let registry = Arc::<Registry>::default();
        let tls = tls::start(&platform, &config, &registry)?;
        let clock = GuardedClock::new(platform.clock.clone(), config.clock.max_offset);
        let platform = Platform { clock: clock.clone(), ..platform };
        let addresses = Addresses::from_config(&config, None);
        let store = open_standalone(&platform, &mut config, &addresses)
            .and_then(|(lock, directory)| {
                check_archive_continues(&platform, &config)?;
                LocalStore::open(&platform, &clock, &config, lock, directory)
            })
            .map_err(|error| add_remedy(&config.data_dir, error))?;
        store
            .reserve_first_timestamps()
            .inspect_err(|_| store.close_after_failed_start())
            .map_err(|error| add_remedy(&config.data_dir, error))?;
        let password = superuser::first_password(&config.auth, &*platform.disk, &store.metadata)
            .inspect_err(|_| store.close_after_failed_start())?;
        let node = Node::new(platform, config, addresses, store.clone(), None, registry, tls)
            .inspect_err(|_| store.close_after_failed_start())?;
        node.start_disk_monitor(reserve);
        node.start_local_services();
        node.managed.encryption.start_rewriting();
        if let Some(password) = password {
            superuser::create(node.services(), &node.managed.supervisor, password);
        }
        node.managed.readiness.finish_starting();
        Ok(node)
    }

    /// Constructs the services. No task runs until they are started.
    pub(crate) fn new(
        platform: Platform,
        config: Config,
        addresses: Addresses,
        store: Arc<LocalStore>,
        messaging: Option<Messaging>,
        registry: Arc<Registry>,
        tls: NodeTls,
    ) -> Result<Node, OpenError> {
        let config = Arc::new(config);
        let tasks = Supervisor::nested(platform.runtime.clone());
        let maintenance = StorageMaintenance::new(store.clone(), &config, tasks.clone());
        let membership =
            Arc::new(Membership::new(store.metadata.clone(), addresses, messaging, tasks.clone()));
        let tracer =
            Arc::new(Tracer::new(platform.clock.clone(), platform.random.clone(), &registry));
        let data_path = open_data_path(&platform, &config, &store, &membership, &registry)?;
        let requests = RequestState {
            statements: Arc::new(StatementCache::new(config.cache.prepared_statements_cache_size)),
            running: Arc::default(),
            rejections: Arc::default(),
            write_queue: data_path.local.write_queue.clone(),
            tracer,
            statement_stats: Arc::default(),
            latencies: Arc::default(),
        };
        let builder = NodeBuilder {
            client_limits: Arc::new(crate::client_server::limits(&platform, &config)),
            slow_query_threshold: Live::new(config.log.slow_query_log_timeout),
            process: Arc::default(),
            platform,
            config,
            registry,
            tasks,
            maintenance,
            membership,
            data_path,
            requests,
            store,
        };

        let transaction_mode = builder.transaction_mode();
        let cdc = builder.cdc();
        let (query, settings) = builder.query_services()?;
        let managed = builder.managed(query, settings, tls);
        let handler = builder.request_handler(&managed);
        let NodeBuilder { platform, config, registry, client_limits, store, .. } = builder;
        let services = NodeServices {
            login: LoginService::new(
                handler.services(),
                &platform.runtime,
                &config.data_center,
                &registry,
            ),
            handler,
            events: EventHub::with_translator(InternalAddresses {
                clients: config.internal_clients(),
                metadata: Arc::downgrade(&store.metadata),
            }),
            client_limits,
            registry,
            platform,
            is_closing: AtomicBool::new(false),
            cdc,
            transaction_mode,
            #[cfg(feature = "server")]
            register_metrics: std::sync::Once::new(),
        };
        Ok(Node { shared: Arc::new(services), managed })
    }

    /// Starts the metadata service, storage maintenance and the disk failure policies.
    pub(crate) fn start_local_services(&self) {
        let ManagedServices { supervisor: tasks, config, store, membership, .. } = &*self.managed;
        let platform = self.platform();
        let applier = Arc::new(EngineApplier {
            runs: store.runs.clone(),
            engine: store.engine.clone(),
            disk: platform.disk.clone(),
            failure_state: self.managed.failure_state.clone(),
            snapshots: store.snapshots.clone(),
            auto_snapshot: config.snapshot.auto_snapshot,
            tasks: tasks.clone(),
            identity: store.identity.clone(),
            events: self.events().clone(),
            latencies: self.managed.requests.latencies.clone(),
            counter_id: store.counter_id.clone(),
            clock: platform.clock.clone(),
            cpu_shares: store.workers.cpu_shares().clone(),
            repair_times: RepairTimesApplier::new(store.engine.clone(), store.metadata.host_id())
                .into(),
            disk_full: AtomicBool::new(false),
        });
        store.metadata.start(MetadataContext {
            runtime: platform.runtime.clone(),
            random: platform.random.clone(),
            applier,
            transport: membership.transport(),
            liveness: membership.liveness.clone(),
            audit: self.services().audit.clone(),
            local_member: local_member(config, &self.identity(), &membership.addresses),
            auth: config.auth.clone(),
            raft_timeouts: RaftTimeouts::default(),
            config: config.cluster.metadata.clone(),
        });
        let state = store.metadata.state();
        let cluster_level = state.written_level().level;
        // A joining node knows no level yet.
        if state.feature_level > 0 && cluster_level < config.supported_level {
            tracing::warn!(
                cluster_level,
                supported_level = config.supported_level,
                "the upgrade is not finalized, so new features are off and the previous minor \
                 release can still run; run `helenus finalizeupgrade` once every node is upgraded"
            );
        }
        self.clock_monitor().start(tasks);
        self.managed.maintenance.start(config.commit_log.sync);
        store.snapshots.retry_deferred(tasks);
        self.managed.backups.start();
        self.managed.encryption.start();
        let cdc = Box::pin(self.shared.cdc.clone().run(store.task_registry.clone()));
        tasks.spawn("change data capture", tasks.cancel_on_stop(cdc));
        let transaction_mode = Box::pin(self.shared.transaction_mode.clone().run());
        tasks.spawn("transactional mode", tasks.cancel_on_stop(transaction_mode));
        let views = Box::pin(self.managed.views.clone().run());
        tasks.spawn_worker("helenus-views", tasks.cancel_on_stop(views));
        self.managed.watch_disk_failures();
    }

    pub(crate) fn start_disk_monitor(&self, reserve: Arc<Reserve>) {
        let ManagedServices { supervisor: tasks, store, config, .. } = &*self.managed;
        let guardrails = self.services().guardrails.clone();
        crate::data_dir::disk_monitor::start(store, config, guardrails, reserve, tasks);
    }

    pub(crate) fn clock_monitor(&self) -> ClockMonitor {
        ClockMonitor {
            store: self.managed.store.clone(),
            membership: self.managed.membership.clone(),
            skews: self.managed.clock_skews.clone(),
            purge_delay: PurgeDelayPolicy::new(&self.managed.config),
            timeouts: self.services().coordinator.timeouts().clone(),
        }
    }

    /// Announces shutdown through gossip and closes all internode connections. Call this after
    /// clients have disconnected.
    pub async fn stop_messaging(&self) {
        self.managed.membership.stop_messaging().await;
    }

    /// Flushes all tables if the commit log has grown. An embedded database does this when it opens
    /// and before it closes, because it may never run long enough to fill a memtable. Blocks on
    /// disk I/O.
    pub async fn shrink_log(&self) {
        self.managed.maintenance.shrink_log().await;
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
        let Node { shared, managed } = self;
        self.task_registry().shut_down();
        self.stop_messaging().await;
        // Stop the metadata service before the flush task, which an in-flight schema change may be
        // waiting for.
        managed.store.metadata.stop().await;
        if shared.is_closing.swap(true, Ordering::SeqCst) {
            managed.supervisor.join().await;
            return Ok(());
        }
        managed.backups.archive_before_stop().await;
        self.services().hash_pool.close();
        managed.supervisor.stop();
        managed.maintenance.wake_workers();
        #[cfg(feature = "server")]
        if let Some(replication) = &managed.replication {
            replication.close();
        }
        managed.supervisor.join().await;
        self.services().audit.close().await;
        managed.maintenance.boost.clear();
        let result = managed.store.close();
        // No task of this node writes to the directory after this point.
        managed.store.unlock();
        result
    }

    /// Unlocks the data directory of a node whose tasks a supervisor has cancelled. The next start
    /// recovers as after a crash.
    ///
    /// `join_workers` must wait for the node's threads, which may still write to the directory.
    pub fn close_after_panic(&self, join_workers: impl FnOnce()) {
        self.managed.supervisor.stop();
        self.managed.store.workers.close();
        if let Err(error) = self.engine().close_after_panic() {
            tracing::warn!(%error, "closing the commit log failed");
        }
        join_workers();
        self.managed.store.unlock();
    }

    /// Returns the services that admin commands operate on.
    #[must_use]
    pub fn managed(&self) -> &Arc<ManagedServices> {
        &self.managed
    }

    /// Wraps `network` for the HTTP listener, as `tls.http` requires.
    pub fn http_network<'a>(
        &self,
        network: &'a dyn Network,
    ) -> impl std::ops::Deref<Target = dyn Network + 'a> + use<'a> {
        self.managed.tls.http_network(network)
    }

    /// Returns the configuration with which the node started. Mutable keys may have changed since.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.managed.config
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

    /// Returns the services that statements execute against.
    #[must_use]
    pub fn services(&self) -> &Arc<Services> {
        &self.managed.query
    }

    /// Returns the node's running and recently finished tasks.
    #[must_use]
    pub fn task_registry(&self) -> &Arc<TaskRegistry> {
        &self.managed.store.task_registry
    }

    /// Returns the storage engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.managed.store.engine
    }

    /// Returns the cluster metadata service.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.managed.store.metadata
    }

    /// Returns the node's persistent identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.managed.store.identity.get()
    }

    /// Returns the hub that publishes events to clients.
    #[must_use]
    pub fn events(&self) -> &Arc<EventHub> {
        &self.shared.events
    }

    /// Returns the internode service, or `None` on a standalone node.
    #[must_use]
    pub fn internode(&self) -> Option<&Internode> {
        self.managed.membership.internode()
    }
}

/// Fails if this run would leave a gap in the directory's commit log archive. A program that embeds
/// a server's directory does not have the server's configuration.
fn check_archive_continues(platform: &Platform, config: &Config) -> Result<(), OpenError> {
    let path = config.data_dir.join(ARCHIVE_FILE);
    let has_archive = platform.disk.exists(&path).map_err(io_error("cannot read", &path))?;
    if !has_archive || config.backup.is_archiving() {
        return Ok(());
    }
    Err(OpenError::Cluster(format!(
        "this database archives its commit log, and a run without backup.url would leave a gap in \
         the moments that can be restored: open it with its own configuration, or delete {} to \
         accept the gap",
        path.display()
    )))
}

/// The services that all others are built on. Its methods are the steps of [`Node::new`].
struct NodeBuilder {
    platform: Platform,
    config: Arc<Config>,
    registry: Arc<Registry>,
    tasks: Supervisor,
    maintenance: Arc<StorageMaintenance>,
    membership: Arc<Membership>,
    data_path: DataPath,
    requests: RequestState,
    process: Arc<OnceLock<Arc<dyn ServerProcess>>>,
    client_limits: Arc<Limits>,
    slow_query_threshold: Live<Duration>,
    store: Arc<LocalStore>,
}

/// The services that read and write data, on this node and on other replicas.
pub(crate) struct DataPath {
    pub(crate) local: LocalServices,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) paxos: Arc<Paxos>,
    /// This and the following are `None` on a standalone node.
    pub(crate) paxos_repair: Option<Arc<PaxosRepair>>,
    pub(crate) repair_table: Option<RepairTable>,
    pub(crate) hints: Option<Arc<Hints>>,
    pub(crate) counter_tombstones_max: Option<Live<u64>>,
    #[cfg(feature = "server")]
    pub(crate) replication: Option<Arc<Replication>>,
}

fn open_data_path(
    platform: &Platform,
    config: &Config,
    store: &Arc<LocalStore>,
    membership: &Membership,
    registry: &Registry,
) -> Result<DataPath, OpenError> {
    let liveness = membership.gossip().map(|gossip| gossip.liveness());
    let replica = LocalReplica::new(store.engine.clone(), store.metadata.clone())
        .with_outbox(store.outbox.clone());
    let locator = ReplicaLocator::new(store.metadata.host_id(), liveness);
    let write_queue = WriteWaitQueue::for_clients(
        replica.clone(),
        platform.clock.clone(),
        platform.runtime.clone(),
    );
    let local = LocalServices {
        write_queue,
        replica,
        locator,
        clock: platform.clock.clone(),
        random: platform.random.clone(),
        runtime: platform.runtime.clone(),
        workers: store.workers.clone(),
        timestamps: store.timestamps.clone(),
        counter_id: store.counter_id.clone(),
        address: membership.addresses.internode,
        view_metrics: helenus_coordinator::views::ViewMetrics::new(registry),
    };
    #[cfg(feature = "server")]
    if let Some(messaging) = &membership.messaging {
        let tasks = &membership.tasks;
        let replication =
            Replication::new(platform, config, store, messaging, registry, tasks, &local)?;
        return Ok(replication.into_data_path(local));
    }
    let coordinator = Arc::new(Coordinator::new(local.clone(), config.timeouts, None));
    Ok(DataPath {
        paxos: Arc::new(Paxos::open(coordinator.clone(), &local, registry)),
        local,
        coordinator,
        paxos_repair: None,
        repair_table: None,
        hints: None,
        counter_tombstones_max: None,
        #[cfg(feature = "server")]
        replication: None,
    })
}

impl NodeBuilder {
    fn cluster_context(&self) -> ClusterContext {
        let LocalServices { replica, locator, .. } = &self.data_path.local;
        let messaging = self.membership.messaging.as_ref();
        ClusterContext {
            replica: replica.clone(),
            locator: locator.clone(),
            internode: messaging.map(|messaging| messaging.internode.clone()),
            clock: self.platform.clock.clone(),
            tasks: self.tasks.clone(),
        }
    }

    fn transaction_mode(&self) -> Arc<TransactionModeService> {
        TransactionModeService::new(
            self.cluster_context(),
            self.data_path.paxos.clone(),
            self.data_path.repair_table.clone(),
            self.store.task_registry.clone(),
        )
    }

    fn cdc(&self) -> Arc<CdcService> {
        let NodeBuilder { registry, store, .. } = self;
        let DataPath { coordinator, local, .. } = &self.data_path;
        let recovery = if store.may_have_lost_writes.load(Ordering::SeqCst) {
            Recovery::LostWrites
        } else if store.may_have_lost_hints {
            Recovery::Crashed
        } else {
            Recovery::Clean
        };
        CdcService::new(coordinator.clone(), local, store.outbox.clone(), recovery, registry)
    }

    /// Constructs the services that execute statements, and the settings that adjust them.
    fn query_services(&self) -> Result<(Arc<Services>, Arc<Settings<Config>>), OpenError> {
        let NodeBuilder { platform, config, registry, membership, data_path, store, .. } = self;
        let DataPath { coordinator, local, .. } = data_path;
        let audit = crate::audit::start(platform, config, registry)?;
        let guardrails = Live::new(Guardrails::new(config.guardrails.clone()));
        let setting_targets = SettingTargets {
            platform: platform.clone(),
            process: self.process.clone(),
            engine: store.engine.clone(),
            tracer: self.requests.tracer.clone(),
            audit: audit.clone(),
            coordinator: coordinator.clone(),
            guardrails: guardrails.clone(),
            client_limits: self.client_limits.clone(),
            slow_query_threshold: self.slow_query_threshold.clone(),
            hints: data_path.hints.clone(),
            counter_tombstones_max: data_path.counter_tombstones_max.clone(),
        };
        let settings = setting_targets.connect(config);
        let virtual_tables = NodeVirtualTables {
            config: config.clone(),
            settings: settings.clone(),
            identity: store.identity.clone(),
            addresses: membership.addresses,
            coordinator: coordinator.clone(),
            replica: local.replica.clone(),
            metadata: local.replica.metadata().clone(),
            locator: local.locator.clone(),
            clock: local.clock.clone(),
            workers: local.workers.clone(),
            requests: self.requests.clone(),
            clients: store.clients.clone(),
            gossip: membership.gossip().map(|gossip| gossip.reader()),
            task_registry: store.task_registry.clone(),
            snapshots: store.snapshots.clone(),
            #[cfg(feature = "server")]
            repair: data_path.replication.as_ref().map(|services| services.repair.clone()),
            #[cfg(feature = "server")]
            streams: data_path.replication.as_ref().map(|services| services.streams.clone()),
        };
        let services = Services {
            coordinator: coordinator.clone(),
            paxos: self.data_path.paxos.clone(),
            replica: local.replica.clone(),
            metadata: local.replica.metadata().clone(),
            locator: local.locator.clone(),
            clock: local.clock.clone(),
            random: local.random.clone(),
            runtime: local.runtime.clone(),
            workers: local.workers.clone(),
            timestamps: local.timestamps.clone(),
            guardrails,
            data_center: config.data_center.clone(),
            internal_clients: config.internal_clients(),
            auth: config.auth.clone(),
            hash_pool: HashPool::new(
                platform.runtime.clone(),
                platform.clock.clone(),
                platform.random.clone(),
                config.auth.bcrypt_cost,
            ),
            audit,
            partitions: Arc::new(PartitionSampler::new(platform.clock.clone())),
            aggregate_metrics: helenus_query::AggregateMetrics::new(registry),
            partition_rates: helenus_query::PartitionRates::new(registry),
            memory: self.client_limits.memory_pool(),
            page_bytes_max: config.limits.page_bytes_max,
            virtual_tables: Arc::new(virtual_tables),
        };
        Ok((Arc::new(services), settings))
    }

    fn backups(&self) -> Arc<BackupService> {
        let NodeBuilder { platform, config, registry, store, .. } = self;
        let coordinator = self.data_path.coordinator.clone();
        let counter_store = store.clone();
        let run_store = store.clone();
        let available_bytes = store.available_bytes.clone();
        let backup_context = BackupContext {
            cluster: self.cluster_context(),
            config: config.backup.clone(),
            authenticator: config.auth.authenticator,
            write_timeout: Box::new(move || coordinator.longest_timeouts().write),
            clock_skew_max: config.clock.skew_max(),
            transfer_bytes: config.backup_transfer_bytes(),
            upload_memory: Arc::default(),
            data_dir: config.data_dir.clone(),
            disk: platform.disk.clone(),
            random: platform.random.clone(),
            engine: store.engine.clone(),
            metadata: store.metadata.clone(),
            paxos_repair: self.data_path.paxos_repair.clone(),
            task_registry: store.task_registry.clone(),
            available_bytes: Box::new(move || available_bytes.load(Ordering::Relaxed)),
            renew_counter_id: Box::new(move || Ok(counter_store.renew_counter_id()?)),
            may_have_lost_writes: Box::new(move || {
                run_store.may_have_lost_writes.load(Ordering::SeqCst)
                    || run_store.runs.phase() != RollbackPhase::Current
            }),
        };
        BackupService::new(backup_context, registry)
    }

    fn managed(
        &self,
        query: Arc<Services>,
        settings: Arc<Settings<Config>>,
        tls: NodeTls,
    ) -> Arc<ManagedServices> {
        let NodeBuilder { platform, config, registry, tasks, maintenance, requests, store, .. } =
            self;
        let server_metrics = Arc::new(ServerMetrics::new(registry, requests.latencies.clone()));
        let client_metrics = server_metrics.clone();
        let cores = tasks.runtime().parallelism();
        store.engine.io_budget().follow(cores, move || client_metrics.latency_histograms());
        let views = crate::views::service(&query, config, store, maintenance, registry, tasks);
        let backups = self.backups();
        let encryption = Arc::new(EncryptionService {
            disk: platform.disk.clone(),
            data_dir: config.data_dir.clone(),
            store: store.clone(),
            maintenance: maintenance.clone(),
            backups: backups.clone(),
            backup_url: config.backup.url.clone(),
            tasks: tasks.clone(),
        });
        encryption.register_metrics(registry);
        Arc::new(ManagedServices {
            settings,
            backups,
            views,
            encryption,
            config: config.clone(),
            store: store.clone(),
            maintenance: maintenance.clone(),
            membership: self.membership.clone(),
            clock_skews: Arc::default(),
            query,
            #[cfg(feature = "server")]
            replication: self.data_path.replication.clone(),
            readiness: Readiness::default(),
            failure_state: Arc::default(),
            server_metrics,
            request_history: Arc::default(),
            supervisor: tasks.clone(),
            client_server: async_lock::Mutex::new(Weak::new()),
            process: self.process.clone(),
            reload_failures: registry.counter(
                "helenus_config_reload_failures_total",
                "Reloads of the configuration that were rejected.",
                Vec::new(),
            ),
            tls: Arc::new(tls),
            timed_samplings: async_lock::Semaphore::new(TIMED_SAMPLINGS_MAX),
            requests: requests.clone(),
        })
    }

    fn request_handler(&self, managed: &ManagedServices) -> RequestHandler {
        let NodeBuilder { config, tasks, membership, store, .. } = self;
        let status = ServingStatus {
            is_catching_up: store.runs.is_catching_up.clone(),
            clock: store.guarded_clock.clone(),
            coordinator: managed.query.coordinator.clone(),
            pauses: store.pauses.clone(),
            engine: store.engine.clone(),
            metadata: store.metadata.clone(),
            gossip: membership.gossip().map(|gossip| gossip.reader()),
            failure_state: managed.failure_state.clone(),
        };
        RequestHandler::new(
            managed.query.clone(),
            status,
            self.requests.clone(),
            tasks.clone(),
            config.cql.dialect,
            self.slow_query_threshold.clone(),
        )
    }
}
