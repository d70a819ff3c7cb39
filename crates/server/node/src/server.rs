//! What only a server does: joining a cluster, serving its peers and reporting metrics. An embedded
//! database is built without this module, and so without streaming, repair and topology operations.

use std::collections::BTreeMap;
use std::future::ready;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, join, select};
use helenus_cluster::fence::Fence;
use helenus_coordinator::hints::Hints;
use helenus_frontend::serving::clock::GuardedClock;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::net::Network;
use helenus_platform::open_files::is_descriptor_shortage;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::wait_for;
use helenus_repair::RepairAge;
use helenus_telemetry::Registry;
use helenus_topology::StreamingProgress;

use crate::config::{Config, Seed};
use crate::data_dir::encryption::with_keyring;
use crate::data_dir::open::{OpenError, add_remedy};
use crate::data_dir::reserve::Reserve;
use crate::managed::ManagedServices;
use crate::membership::{
    ShutdownReason, fencing, follow_seed_names, open_member, second_cluster, watch_cluster,
};
use crate::superuser;
use crate::{Node, Platform, metrics, tls};

impl Node {
    /// Opens the data directory like [`Node::open`] and joins the cluster.
    ///
    /// With an empty directory, the seeds determine whether the node initializes a cluster or joins
    /// one. Completes when the node can serve requests. Waits for seeds indefinitely; drop the
    /// future to cancel. Polling blocks on disk I/O, so do not run it on an executor thread.
    ///
    /// Calls `on_open` as soon as the node can accept admin commands. During bootstrap, that is
    /// long before it serves clients. Before that, once it has locked the data directory, it calls
    /// `on_wait` with each new reason for which it cannot.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the file or address and the remedy.
    pub fn start(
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
            let network = tls.internode_network(network);
            let open = open_member(&platform, &clock, &network, &config, &registry, &mut on_wait);
            let (store, addresses, cluster) = open.await.map_err(explain_error)?;
            store.wait_for_timestamp_ceiling(platform.runtime.as_ref()).await;
            store.reserve_first_timestamps().inspect_err(|_| store.close_after_failed_start())?;
            let (messaging, seeds) = cluster.unzip();
            let node =
                Node::new(platform, config, addresses, store.clone(), messaging, registry, tls)
                    .inspect_err(|_| store.close_after_failed_start())
                    .map_err(explain_error)?;
            node.start_disk_monitor(reserve);
            let start = async {
                node.start_services(seeds.unwrap_or_default()).await.map_err(explain_error)?;
                on_open(&node);
                node.join_cluster().await
            };
            if let Err(error) = start.await {
                if let Err(error) = node.close().await {
                    tracing::warn!(%error, "clean shutdown failed");
                }
                return Err(error);
            }
            Ok(node)
        })
    }

    /// Waits until the node, whose services are running, can serve requests.
    async fn join_cluster(&self) -> Result<(), OpenError> {
        let managed = &self.managed;
        if let Some(replication) = &managed.replication {
            let join = async {
                self.await_legacy_level_raised().await;
                managed.membership.join(self.config(), &replication.range_movements).await;
                managed.membership.await_promotion().await;
                replication.rollback.await_catch_up().await;
                self.clock_monitor().compare_with_peers().await;
            };
            if let Either::Left((message, _)) =
                select(pin!(self.await_join_failure()), pin!(join)).await
            {
                return Err(OpenError::Cluster(message));
            }
        } else {
            self.metadata().raise_legacy_level().await.map_err(OpenError::Metadata)?;
        }
        superuser::ensure(self.services(), &managed.supervisor, &*self.platform().disk).await?;
        managed.encryption.await_activation().await;
        managed.readiness.finish_starting();
        Ok(())
    }

    /// Ends an all-at-once upgrade. Without a majority of the voters, that needs an operator.
    async fn await_legacy_level_raised(&self) {
        let raise = || self.metadata().raise_legacy_level();
        Backoff::default()
            .retry(&*self.platform().runtime, raise, |error, retry_in| {
                tracing::warn!(?retry_in, %error, "cannot raise the feature level");
            })
            .await;
    }

    /// Completes with the reason once the node is fenced, or cannot follow the metadata log.
    async fn await_join_failure(&self) -> String {
        let ManagedServices { membership, failure_state, .. } = &*self.managed;
        let fatal = wait_for([failure_state.changed()], || failure_state.fatal_reason());
        match select(pin!(membership.await_fence()), pin!(fatal)).await {
            Either::Left((reason, _)) => self.record_fence(&reason),
            Either::Right((reason, _)) => reason.to_owned(),
        }
    }

    fn record_fence(&self, reason: &str) -> String {
        let disk = self.platform().disk.as_ref();
        fencing::record_fence(disk, self.config(), self.metadata(), self.internode(), reason)
    }

    /// Announces the node to `seeds`, if it has internode messaging, and starts all services.
    async fn start_services(&self, seeds: Vec<SocketAddr>) -> Result<(), OpenError> {
        let ManagedServices { supervisor: tasks, membership, store, .. } = &*self.managed;
        let Some((messaging, replication)) =
            membership.messaging.as_ref().zip(self.managed.replication.as_ref())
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
            result.map_err(|error| OpenError::Service(error.into()))?;
            rollback.prepare().map_err(|error| OpenError::Service(error.into()))
        };
        membership.announce(messaging, &store.identity, self.config(), seeds, is_current).await?;
        self.start_local_services();
        let watch = watch_cluster(membership.clone(), store.clone(), self.events().clone());
        tasks.spawn("cluster watch", watch);
        if self.config().parsed_seeds().any(|seed| matches!(seed, Seed::Name(..))) {
            let task = follow_seed_names(self.managed.config.clone(), membership.clone());
            tasks.spawn("seed names", task);
        }
        messaging.verbs.set_tracer(self.managed.requests.tracer.clone());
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

    /// Completes once another node serves clients, or at once for a standalone node.
    pub async fn await_serving_peer(&self) {
        let Some(gossip) = self.managed.membership.gossip() else { return };
        let has_serving_peer =
            || gossip.view().nodes().any(|node| node.up && node.client_address.is_some());
        gossip.changed().wait_until(has_serving_peer).await;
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
                ShutdownReason::Fenced(self.record_fence(&reason))
            }
            ShutdownReason::Rejoin(peer) => {
                tracing::warn!(%peer, "another cluster has a member at this node's address");
                if let Err(error) = second_cluster::save_rows(&self.managed).await {
                    tracing::error!(%error, "cannot take a snapshot of this node's rows");
                }
                match fencing::request_rejoin(disk, dir, self.metadata().cluster_id(), peer) {
                    Ok(()) => reason,
                    Err(error) => ShutdownReason::Failed(format!(
                        "cannot prepare {} to rejoin the cluster of {peer}: {error}",
                        dir.display()
                    )),
                }
            }
            ShutdownReason::Left => {
                let will_rejoin = self.record_departure().await;
                if self.config().node_name.is_some() && !will_rejoin {
                    self.engine().drain();
                    let cause = Fence::Left.describe(self.metadata().host_id());
                    return ShutdownReason::Fenced(self.record_fence(&cause));
                }
                reason
            }
            ShutdownReason::Failed(_) => reason,
        }
    }

    /// Runs [`fencing::record_departure`]. A shortage of descriptors must not fence the node for good.
    async fn record_departure(&self) -> bool {
        let Platform { disk, runtime, .. } = self.platform();
        let record = || ready(fencing::record_departure(&**disk, self.config(), self.metadata()));
        let recorded = Backoff::default().retry_while(&**runtime, record, |error, retry| {
            let is_waiting = is_descriptor_shortage(error);
            if is_waiting && retry.is_log_due {
                let retry_in = retry.delay;
                tracing::warn!(?retry_in, %error, "the decommissioned node waits for a file descriptor");
            }
            is_waiting
        });
        // Fencing tries again, and logs the error.
        recorded.await.unwrap_or(false)
    }

    /// Returns the registry of all metrics. The first call registers the node-level ones.
    #[must_use]
    pub fn metrics_registry(&self) -> Arc<Registry> {
        let registry = &self.shared.registry;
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
}

impl ManagedServices {
    /// Returns the hint service, or `None` on a standalone node.
    pub fn hints(&self) -> Option<&Arc<Hints>> {
        Some(&self.replication.as_ref()?.hints)
    }

    /// Returns the repair age of every member, or only that of `member`.
    pub fn repair_ages(&self, member: Option<HostId>) -> BTreeMap<HostId, RepairAge> {
        let replication = self.replication.as_ref();
        replication.map(|replication| replication.repair.repair_ages(member)).unwrap_or_default()
    }

    /// Returns the status of every internode connection.
    pub fn connections(&self) -> Vec<helenus_internode::ConnectionInfo> {
        self.membership.internode().map_or_else(Vec::new, |internode| internode.connections())
    }

    /// Returns the progress of inbound streaming, if any is in progress.
    pub fn stream_progress(&self) -> Option<StreamingProgress> {
        self.replication.as_ref()?.range_movements.progress()
    }
}
