//! The composition root: constructs a node's services in dependency order, then starts and stops
//! them.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{Either, join, select};
use helenus_auth::HashPool;
use helenus_backup::{BackupContext, BackupService};
use helenus_cdc::{CdcService, Recovery};
use helenus_cluster::identity::Identity;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::{Metadata, MetadataContext};
use helenus_cluster::raft::RaftTimeouts;
use helenus_cluster::transport::Liveness;
use helenus_config::{Live, Settings};
use helenus_consensus::{Paxos, TransactionModeService};
use helenus_coordinator::hints::Hints;
use helenus_coordinator::read::ReadMetrics;
use helenus_coordinator::{Coordinator, CoordinatorServices, TimestampGenerator};
use helenus_data_dir::applier::EngineApplier;
use helenus_data_dir::clock::GuardedClock;
use helenus_data_dir::encryption::{EncryptionService, with_keyring};
use helenus_data_dir::maintenance::{MaintenanceError, StorageMaintenance};
use helenus_data_dir::open::{OpenError, add_remedy};
use helenus_data_dir::purge_delay::PurgeDelayPolicy;
use helenus_data_dir::repair_times::RepairTimesApplier;
use helenus_data_dir::reserve::Reserve;
use helenus_data_dir::run_history::RollbackPhase;
use helenus_data_dir::store::LocalStore;
use helenus_frontend::handler::{RequestHandler, RequestState, StatementCache};
use helenus_frontend::login::{LoginService, superuser};
use helenus_frontend::serve::ClientServer;
use helenus_frontend::serving::ServingStatus;
use helenus_frontend::virtual_tables::NodeVirtualTables;
use helenus_internode::Internode;
use helenus_jobs::task::TaskRegistry;
use helenus_membership::{
    Addresses, ClockMonitor, ClockSkews, ClusterWatcher, InternalAddresses, Membership, Messaging,
    ShutdownReason, fencing, follow_seed_names, local_member, open_member, open_standalone,
};
use helenus_platform::net::{MemoryNetwork, Network};
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_platform::signal::wait_for;
use helenus_query::{Guardrails, Services};
use helenus_replica::{ClusterContext, LocalReplica, WriteWaitQueue};
use helenus_storage::Engine;
use helenus_telemetry::{Registry, Tracer};
use helenus_transport::{EventHub, Limits, Server, ServerMetrics};
use helenus_workload_stats::PartitionSampler;

use crate::Platform;
use crate::config::{Config, Seed};
use crate::managed::{ManagedServices, TIMED_SAMPLINGS_MAX};
use crate::metrics;
use crate::queues::{QueueUsage, queue_usage};
use crate::readiness::{NotReady, Readiness};
use crate::replication::Replication;
use crate::settings::{ServerProcess, SettingTargets};
use crate::tls::{self, NodeTls};

/// A handle to an open node. Clones share the same state.
#[derive(Clone)]
pub struct Node {
    pub(crate) shared: Arc<NodeServices>,
    /// Declared last, because dropping it unlocks the data directory.
    managed: Arc<ManagedServices>,
}

/// The services that admin commands do not use. No service refers back to the node.
pub(crate) struct NodeServices {
    platform: Platform,
    is_closing: AtomicBool,
    cdc: Arc<CdcService>,
    transaction_mode: Arc<TransactionModeService>,
    pub(crate) server: ClientServer,
    register_metrics: Once,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Node").field("dir", &self.config().data_dir).finish()
    }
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
    pub fn open(mut platform: Platform, config: Config) -> Result<Node, OpenError> {
        let reserve = Reserve::install(&mut platform, &config);
        platform.disk = with_keyring(platform.disk, platform.random.clone(), &config.encryption)?;
        let registry = Arc::<Registry>::default();
        let tls = tls::start(&platform, &config, &registry)?;
        let clock = GuardedClock::new(platform.clock.clone(), config.clock.max_offset);
        let platform = Platform { clock: clock.clone(), ..platform };
        let addresses = Addresses::from_config(&config, None);
        let store = open_standalone(&platform, &config, &addresses)
            .and_then(|(lock, directory)| {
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

    /// Opens the data directory like [`Node::open`] and joins the cluster.
    ///
    /// With an empty directory, the seeds determine whether the node initializes a cluster or joins
    /// one. Completes when the node can serve requests. Waits for seeds indefinitely; drop the
    /// future to cancel. Polling blocks on disk I/O, so do not run it on an executor thread.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the file or address and the remedy.
    pub fn start(
        platform: Platform,
        network: Arc<dyn Network>,
        config: Config,
    ) -> BoxFuture<'static, Result<Node, OpenError>> {
        Node::start_with_callbacks(platform, network, config, |_| {}, |_| {})
    }

    /// Like [`Node::start`], but calls `on_open` as soon as the node can accept admin commands.
    /// During bootstrap, that is long before it serves clients. Before that, once it has locked
    /// the data directory, it calls `on_wait` with each new reason for which it cannot.
    ///
    /// # Errors
    ///
    /// See [`Node::start`].
    pub fn start_with_callbacks(
        mut platform: Platform,
        network: Arc<dyn Network>,
        config: Config,
        mut on_wait: impl FnMut(&str) + Send + 'static,
        on_open: impl FnOnce(&Node) + Send + 'static,
    ) -> BoxFuture<'static, Result<Node, OpenError>> {
        Box::pin(async move {
            let reserve = Reserve::install(&mut platform, &config);
            platform.disk =
                with_keyring(platform.disk, platform.random.clone(), &config.encryption)?;
            let dir = config.data_dir.clone();
            let explain_error = |error| add_remedy(&dir, error);
            let registry = Arc::<Registry>::default();
            // TLS keeps the system clock: the node needs its peers to learn a better time.
            let tls = tls::start(&platform, &config, &registry)?;
            let clock = GuardedClock::new(platform.clock.clone(), config.clock.max_offset);
            let platform = Platform { clock: clock.clone(), ..platform };
            let internode_network = tls.internode_network(network.clone());
            let open_result = open_member(
                &platform,
                &clock,
                &internode_network,
                &config,
                &registry,
                &mut on_wait,
            )
            .await;
            let (store, addresses, cluster) = open_result.map_err(explain_error)?;
            store.wait_for_timestamp_ceiling(platform.runtime.as_ref()).await;
            store.reserve_first_timestamps().inspect_err(|_| store.close_after_failed_start())?;
            let (messaging, seeds) = cluster.unzip();
            let node =
                Node::new(platform, config, addresses, store.clone(), messaging, registry, tls)
                    .inspect_err(|_| store.close_after_failed_start())
                    .map_err(explain_error)?;
            node.start_disk_monitor(reserve);
            if let Err(error) = node.start_services(seeds.unwrap_or_default()).await {
                node.close_after_failed_start().await;
                return Err(explain_error(error));
            }
            let managed = &node.managed;
            on_open(&node);
            if let Some(replication) = &managed.replication {
                let join = async {
                    managed.membership.join(&replication.range_movements).await;
                    managed.membership.await_promotion().await;
                    replication.rollback.await_catch_up().await;
                    node.clock_monitor().compare_with_peers().await;
                };
                let failure = match select(pin!(node.await_join_failure()), pin!(join)).await {
                    Either::Left((message, _)) => Some(message),
                    Either::Right(_) => None,
                };
                if let Some(message) = failure {
                    node.close_after_failed_start().await;
                    return Err(OpenError::Cluster(message));
                }
            }
            let disk = node.platform().disk.as_ref();
            if let Err(error) = superuser::ensure(node.services(), &managed.supervisor, disk).await
            {
                node.close_after_failed_start().await;
                return Err(error);
            }
            managed.encryption.await_activation().await;
            managed.readiness.finish_starting();
            Ok(node)
        })
    }

    async fn close_after_failed_start(&self) {
        if let Err(error) = self.close().await {
            tracing::warn!(%error, "clean shutdown failed");
        }
    }

    /// Completes with the reason once the node is fenced, or cannot follow the metadata log.
    async fn await_join_failure(&self) -> String {
        let platform = self.platform();
        let ManagedServices { membership, failure_state, config, .. } = &*self.managed;
        let fatal = wait_for([failure_state.changed()], || failure_state.fatal_reason());
        match select(pin!(membership.await_fence()), pin!(fatal)).await {
            Either::Left((reason, _)) => {
                fencing::record_fence(&*platform.disk, &config.data_dir, self.internode(), &reason)
            }
            Either::Right((reason, _)) => reason.to_owned(),
        }
    }

    /// Constructs the services. No task runs until they are started.
    fn new(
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
        let (paxos, replication) =
            open_data_path(&platform, &config, &store, &membership, &registry, &tasks)?;
        let requests = RequestState {
            statements: Arc::new(StatementCache::new(config.cache.prepared_statements_cache_size)),
            running: Arc::default(),
            rejections: Arc::default(),
            write_queue: paxos.coordinator.write_queue.clone(),
            tracer,
            statement_stats: Arc::default(),
            latencies: Arc::default(),
        };
        let builder = NodeBuilder {
            internode: membership.messaging().map(|messaging| messaging.internode.clone()),
            client_limits: Arc::new(helenus_frontend::serve::limits(&platform, &config)),
            slow_query_threshold: Live::new(config.log.slow_query_log_timeout),
            process: Arc::default(),
            platform,
            config,
            registry,
            tasks,
            maintenance,
            membership,
            paxos,
            replication,
            requests,
            store,
        };

        let transaction_mode = builder.transaction_mode();
        let cdc = builder.cdc();
        let (query, settings) = builder.query_services()?;
        let managed = builder.managed(query, settings, tls);
        let services = NodeServices {
            server: builder.client_server(&managed),
            platform: builder.platform,
            is_closing: AtomicBool::new(false),
            cdc,
            transaction_mode,
            register_metrics: Once::new(),
        };
        Ok(Node { shared: Arc::new(services), managed })
    }

    /// Announces the node to `seeds`, if it has internode messaging, and starts all services.
    async fn start_services(&self, seeds: Vec<SocketAddr>) -> Result<(), OpenError> {
        let ManagedServices { supervisor: tasks, membership, store, .. } = &*self.managed;
        let Some((messaging, replication)) =
            membership.messaging().zip(self.managed.replication.as_ref())
        else {
            self.start_local_services();
            return Ok(());
        };
        let repair = &replication.repair;
        repair.register_verbs(&messaging.verbs);
        let rollback = &replication.rollback;
        rollback.register_verbs(&messaging.verbs);
        let is_current = async {
            let (result, ()) =
                join(repair.check_directory(), rollback.check_with_peers(|_| true)).await;
            result.map_err(|error| OpenError::Cluster(error.to_string()))?;
            rollback.prepare().map_err(|error| OpenError::Cluster(error.to_string()))
        };
        membership.announce(messaging, &store.identity, self.config(), seeds, is_current).await?;
        self.start_local_services();
        let watcher = ClusterWatcher {
            membership: membership.clone(),
            store: store.clone(),
            events: self.events().clone(),
            tasks: tasks.clone(),
        };
        tasks.spawn("cluster watch", watcher.run());
        if self.config().parsed_seeds().any(|seed| matches!(seed, Seed::Name(..))) {
            let config = self.managed.config.clone();
            let membership = membership.clone();
            let task = follow_seed_names(config, membership, store.clone(), tasks.clone());
            tasks.spawn("seed names", task);
        }
        messaging.verbs.set_tracer(self.tracer().clone());
        replication.start(tasks, &messaging.verbs);
        helenus_query::register_verbs(self.services(), &messaging.verbs);
        self.shared.cdc.register_verbs(&messaging.verbs);
        self.shared.transaction_mode.register_verbs(&messaging.verbs);
        self.managed.backups.register_verbs(&messaging.verbs);
        self.managed.views.register_verbs(&messaging.verbs);
        let failure_state = self.managed.failure_state.clone();
        tasks.spawn_worker("helenus-stale", replication.clone().stop_if_stale(failure_state));
        let virtual_tables = self.services().virtual_tables.clone();
        helenus_frontend::remote_traces::register_verbs(
            &messaging.verbs,
            virtual_tables,
            store.metadata.clone(),
        );
        messaging.verbs.finish_registration();
        Ok(())
    }

    /// Starts the metadata service, storage maintenance and the disk failure policies.
    fn start_local_services(&self) {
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
            local_member: local_member(config, &self.identity(), &membership.addresses),
            raft_timeouts: RaftTimeouts::default(),
            config: config.cluster.metadata.clone(),
        });
        let cluster_level = store.metadata.state().feature_level;
        // A joining node knows no level yet.
        if (1..config.supported_level).contains(&cluster_level) {
            tracing::warn!(
                cluster_level,
                supported_level = config.supported_level,
                "the upgrade is not finalized, so new features are off and a rollback is possible; \
                 run `helenus finalizeupgrade` once every node is upgraded"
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

    fn start_disk_monitor(&self, reserve: Arc<Reserve>) {
        let ManagedServices { supervisor: tasks, store, config, .. } = &*self.managed;
        let guardrails = self.services().guardrails.clone();
        helenus_data_dir::disk_monitor::start(store, config, guardrails, reserve, tasks);
    }

    fn clock_monitor(&self) -> ClockMonitor {
        ClockMonitor {
            store: self.managed.store.clone(),
            membership: self.managed.membership.clone(),
            skews: self.managed.clock_skews.clone(),
            purge_delay: PurgeDelayPolicy::new(&self.managed.config),
            timeouts: self.services().coordinator.timeouts().clone(),
        }
    }

    /// Starts serving clients on `address`.
    ///
    /// If the first superuser is still being created, waits up to 15 seconds for it.
    ///
    /// # Errors
    ///
    /// Fails if the listener cannot be bound, typically because the address is in use.
    pub async fn serve(
        &self,
        network: &dyn Network,
        address: SocketAddr,
    ) -> io::Result<Arc<Server>> {
        let Node { shared, managed } = self;
        superuser::await_roles(self.services(), &managed.supervisor).await;
        let network = managed.tls.client_network(network);
        let server =
            shared.server.start(&shared.platform, &managed.config, &*network, address).await?;
        managed.readiness.set_listening();
        managed.membership.publish_client_address();
        *managed.client_server.lock().await = Arc::downgrade(&server);
        Ok(server)
    }

    /// Serves clients of this process, which are unrestricted whatever credentials they send.
    /// Unlike [`Node::serve`], this does not make the node ready.
    ///
    /// # Errors
    ///
    /// Fails if `address` is in use on `network`.
    pub async fn serve_internal(
        &self,
        network: &MemoryNetwork,
        address: SocketAddr,
    ) -> io::Result<Arc<Server>> {
        let Node { shared, managed } = self;
        superuser::await_roles(self.services(), &managed.supervisor).await;
        shared.server.start_internal(&shared.platform, network, address).await
    }

    /// Completes once another node serves clients, or at once for a standalone node.
    pub async fn await_serving_peer(&self) {
        let Some(gossip) = self.managed.membership.gossip() else { return };
        let has_serving_peer =
            || gossip.view().nodes().any(|node| node.up && node.client_address.is_some());
        gossip.changed().wait_until(has_serving_peer).await;
    }

    /// Returns the tracer, from which an exporter takes the node's spans.
    #[must_use]
    pub fn tracer(&self) -> &Arc<Tracer> {
        &self.managed.requests.tracer
    }

    /// Returns the internode address that the node advertises.
    #[must_use]
    pub fn internode_address(&self) -> SocketAddr {
        self.managed.membership.addresses.internode
    }

    /// Completes when the node must shut down: it is no longer part of its cluster, or its disk
    /// failed. A fenced node rejects all requests from then on.
    pub async fn await_shutdown_reason(&self) -> ShutdownReason {
        let failure_state = &self.managed.failure_state;
        let reason = (self.managed.membership)
            .await_shutdown_reason(failure_state.changed(), || failure_state.fatal_reason())
            .await;
        let disk = self.platform().disk.as_ref();
        let dir = &self.config().data_dir;
        match reason {
            ShutdownReason::Fenced(reason) => {
                self.engine().drain();
                ShutdownReason::Fenced(fencing::record_fence(disk, dir, self.internode(), &reason))
            }
            ShutdownReason::Rejoin(peer) => {
                self.engine().drain();
                tracing::warn!(%peer, "another cluster has a member at this node's address");
                match fencing::request_rejoin(disk, dir, self.metadata().cluster_id(), peer) {
                    Ok(()) => reason,
                    Err(error) => ShutdownReason::Failed(format!(
                        "cannot prepare {} to rejoin the cluster of {peer}: {error}",
                        dir.display()
                    )),
                }
            }
            ShutdownReason::Left | ShutdownReason::Failed(_) => reason,
        }
    }

    /// Announces shutdown through gossip and closes all internode connections. Call this after
    /// clients have disconnected.
    pub async fn stop_messaging(&self) {
        self.managed.membership.stop_messaging().await;
    }

    /// Rejects all further requests and flushes every memtable.
    ///
    /// # Errors
    ///
    /// Fails if a flush fails or the node is closed meanwhile.
    pub async fn drain(&self) -> Result<(), MaintenanceError> {
        self.managed.drain().await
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
        managed.backups.archive_now().await;
        self.services().hash_pool.close();
        managed.supervisor.stop();
        managed.maintenance.wake_workers();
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

    /// Returns a status message if the node serves clients as a normal cluster member.
    ///
    /// # Errors
    ///
    /// Returns the reason otherwise.
    pub fn readiness(&self) -> Result<String, NotReady> {
        self.managed.check_readiness()
    }

    /// Returns the registry of all metrics. The first call registers the node-level ones.
    #[must_use]
    pub fn metrics_registry(&self) -> Arc<Registry> {
        let registry = &self.shared.server.registry;
        self.shared.register_metrics.call_once(|| metrics::register(registry, &self.managed));
        registry.clone()
    }

    /// Starts recording the samples that the `requesthistory` admin command returns. Call it once.
    pub fn start_request_history(&self) {
        let ManagedServices { supervisor: tasks, request_history, server_metrics, store, .. } =
            &*self.managed;
        let record = request_history.clone().record(
            server_metrics.clone(),
            store.clock.clone(),
            tasks.clone(),
        );
        tasks.spawn("request history", record);
    }

    /// Wraps `network` for the HTTP listener, as `tls.http` requires.
    pub fn http_network<'a>(
        &self,
        network: &'a dyn Network,
    ) -> impl std::ops::Deref<Target = dyn Network + 'a> + use<'a> {
        self.managed.tls.http_network(network)
    }

    /// Returns the usage of the memory, worker and internode queues.
    #[must_use]
    pub fn queues(&self) -> Vec<QueueUsage> {
        let workers = &self.managed.store.workers;
        let internode = self.managed.membership.internode();
        queue_usage(&self.managed.requests.write_queue, workers, internode)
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
        &self.shared.server.handler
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

    /// Returns the stream transport, or `None` if internode messaging is disabled.
    #[must_use]
    pub fn stream_service(&self) -> Option<&Arc<helenus_streaming::StreamService>> {
        Some(&self.managed.replication.as_ref()?.streams)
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

    /// Returns the generator of server-side write timestamps.
    #[must_use]
    pub fn timestamps(&self) -> &TimestampGenerator {
        &self.managed.store.timestamps
    }

    /// Returns the hub that publishes events to clients.
    #[must_use]
    pub fn events(&self) -> &Arc<EventHub> {
        &self.shared.server.events
    }

    /// Returns the source of peer liveness. Without gossip, every node is considered up.
    #[must_use]
    pub fn liveness(&self) -> &Arc<dyn Liveness> {
        &self.managed.membership.liveness
    }

    /// Returns the internode service, or `None` on a standalone node.
    #[must_use]
    pub fn internode(&self) -> Option<&Internode> {
        self.managed.membership.internode()
    }

    /// Returns the node's Paxos state.
    #[must_use]
    pub fn paxos(&self) -> &Paxos {
        &self.managed.query.paxos
    }

    /// Returns the metrics of replicated reads, or `None` on a standalone node.
    #[must_use]
    pub fn read_metrics(&self) -> Option<&ReadMetrics> {
        self.managed.replication.as_ref().map(|replication| &*replication.read_metrics)
    }

    /// Returns the hint service, or `None` on a standalone node.
    #[must_use]
    pub fn hints(&self) -> Option<&Arc<Hints>> {
        self.managed.replication.as_ref().map(|replication| &replication.hints)
    }
}

/// The services that all others are built on. Its methods are the steps of [`Node::new`].
struct NodeBuilder {
    platform: Platform,
    config: Arc<Config>,
    registry: Arc<Registry>,
    tasks: Supervisor,
    maintenance: Arc<StorageMaintenance>,
    membership: Arc<Membership>,
    internode: Option<Arc<Internode>>,
    paxos: Arc<Paxos>,
    replication: Option<Arc<Replication>>,
    requests: RequestState,
    process: Arc<OnceLock<Arc<dyn ServerProcess>>>,
    client_limits: Arc<Limits>,
    slow_query_threshold: Live<Duration>,
    store: Arc<LocalStore>,
}

/// Constructs the services that read and write data, on this node and on other replicas.
fn open_data_path(
    platform: &Platform,
    config: &Config,
    store: &Arc<LocalStore>,
    membership: &Membership,
    registry: &Registry,
    tasks: &Supervisor,
) -> Result<(Arc<Paxos>, Option<Arc<Replication>>), OpenError> {
    let liveness = membership.gossip().map(|gossip| gossip.liveness());
    let replica = LocalReplica::new(store.engine.clone(), store.metadata.clone())
        .with_outbox(store.outbox.clone());
    let locator = ReplicaLocator::new(store.metadata.host_id(), liveness);
    let write_queue = WriteWaitQueue::for_clients(
        replica.clone(),
        platform.clock.clone(),
        platform.runtime.clone(),
    );
    let coordinator_services = CoordinatorServices {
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
        view_read_metrics: helenus_coordinator::views::ViewReadMetrics::new(registry),
    };
    let (paxos, replication) = match membership.messaging() {
        None => {
            let coordinator = Coordinator::new(coordinator_services, config.timeouts, None);
            (Arc::new(Paxos::open(Arc::new(coordinator), registry)), None)
        }
        Some(messaging) => {
            let replication = Replication::new(
                platform,
                config,
                store,
                messaging,
                registry,
                tasks,
                coordinator_services,
            )?;
            (replication.paxos.clone(), Some(Arc::new(replication)))
        }
    };
    paxos.coordinator.pointer_metrics.register(registry);
    Ok((paxos, replication))
}

impl NodeBuilder {
    fn cluster_context(&self) -> ClusterContext {
        let Coordinator { replica, locator, .. } = &*self.paxos.coordinator;
        ClusterContext {
            replica: replica.clone(),
            locator: locator.clone(),
            internode: self.internode.clone(),
            clock: self.platform.clock.clone(),
            tasks: self.tasks.clone(),
        }
    }

    fn transaction_mode(&self) -> Arc<TransactionModeService> {
        TransactionModeService::new(
            self.cluster_context(),
            self.paxos.clone(),
            self.replication.as_ref().map(|replication| replication.repair.clone()),
            self.store.task_registry.clone(),
        )
    }

    fn cdc(&self) -> Arc<CdcService> {
        let NodeBuilder { registry, store, .. } = self;
        let coordinator = &self.paxos.coordinator;
        let recovery = if store.may_have_lost_writes.load(Ordering::SeqCst) {
            Recovery::LostWrites
        } else if store.may_have_lost_hints {
            Recovery::Crashed
        } else {
            Recovery::Clean
        };
        CdcService::new(coordinator.clone(), store.outbox.clone(), recovery, registry)
    }

    /// Constructs the services that execute statements, and the settings that adjust them.
    fn query_services(&self) -> Result<(Arc<Services>, Arc<Settings<Config>>), OpenError> {
        let NodeBuilder { platform, config, registry, membership, replication, store, .. } = self;
        let coordinator = &self.paxos.coordinator;
        let audit = helenus_frontend::audit::start(platform, config, registry)?;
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
            hints: replication.as_ref().map(|replication| replication.hints.clone()),
            counter_tombstones_max: replication
                .as_ref()
                .map(|replication| replication.counter_tombstones_max.clone()),
        };
        let settings = setting_targets.connect(config);
        let virtual_tables = NodeVirtualTables {
            config: config.clone(),
            settings: settings.clone(),
            identity: store.identity.clone(),
            addresses: membership.addresses,
            coordinator: coordinator.clone(),
            requests: self.requests.clone(),
            clients: store.clients.clone(),
            gossip: membership.gossip().map(|gossip| gossip.reader()),
            task_registry: store.task_registry.clone(),
        };
        let services = Services {
            coordinator: coordinator.clone(),
            paxos: self.paxos.clone(),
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
            memory: self.client_limits.memory_pool(),
            page_bytes_max: config.limits.page_bytes_max,
            virtual_tables: Arc::new(virtual_tables),
        };
        Ok((Arc::new(services), settings))
    }

    fn backups(&self) -> Arc<BackupService> {
        let NodeBuilder { platform, config, registry, store, .. } = self;
        let coordinator = self.paxos.coordinator.clone();
        let counter_store = store.clone();
        let run_store = store.clone();
        let available_bytes = store.available_bytes.clone();
        let backup_context = BackupContext {
            cluster: self.cluster_context(),
            config: config.backup.clone(),
            write_timeout: Box::new(move || coordinator.longest_timeouts().write),
            clock_skew_max: config.clock.skew_max(),
            data_dir: config.data_dir.clone(),
            disk: platform.disk.clone(),
            random: platform.random.clone(),
            engine: store.engine.clone(),
            metadata: store.metadata.clone(),
            paxos_repair: self.replication.as_ref().map(|r| r.paxos_repair.clone()),
            task_registry: store.task_registry.clone(),
            available_bytes: Box::new(move || available_bytes.load(Ordering::Relaxed)),
            renew_counter_id: Box::new(move || {
                counter_store.renew_counter_id().map_err(|error| error.to_string())
            }),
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
        let NodeBuilder {
            platform, config, registry, tasks, maintenance, membership, store, ..
        } = self;
        let NodeBuilder { requests, .. } = self;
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
            membership: membership.clone(),
            clock_skews: Arc::<ClockSkews>::default(),
            query,
            replication: self.replication.clone(),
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

    fn client_server(&self, managed: &ManagedServices) -> ClientServer {
        let NodeBuilder { platform, config, registry, tasks, membership, store, .. } = self;
        let status = ServingStatus {
            runs: store.runs.clone(),
            clock: store.guarded_clock.clone(),
            pauses: store.pauses.clone(),
            engine: store.engine.clone(),
            metadata: store.metadata.clone(),
            gossip: membership.gossip().map(|gossip| gossip.reader()),
            failure_state: managed.failure_state.clone(),
        };
        let handler = RequestHandler::new(
            managed.query.clone(),
            status,
            self.requests.clone(),
            tasks.clone(),
            self.slow_query_threshold.clone(),
        );
        ClientServer {
            login: LoginService::new(handler.services(), &platform.runtime, config, registry),
            handler,
            events: EventHub::with_translator(InternalAddresses {
                clients: config.internal_clients(),
                metadata: Arc::downgrade(&store.metadata),
            }),
            clients: store.clients.clone(),
            limits: self.client_limits.clone(),
            metrics: managed.server_metrics.clone(),
            registry: registry.clone(),
        }
    }
}
