//! Startup of the native protocol server and the metrics endpoint.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use helenus_gossip::StateKey;
use helenus_gossip::state::encode_address;
use helenus_platform::net::Network;
use parking_lot::Mutex;

use super::Node;
use helenus_telemetry::{Kind, MetricsEndpoint, Registry};
use helenus_transport::{Limits, Server, ServerMetrics, Services};

/// A handle to a node's running native protocol server.
#[derive(Debug)]
pub struct ServerHandle {
    server: Server,
}

/// The metrics registry and its HTTP endpoint, both released when the node closes.
pub(super) struct MetricsService(Mutex<Option<(Arc<Registry>, Option<MetricsEndpoint>)>>);

impl MetricsService {
    fn registry(&self) -> Option<Arc<Registry>> {
        let metrics = self.0.lock();
        metrics.as_ref().map(|(registry, _)| registry.clone())
    }

    /// Stops the endpoint and clears the registry, whose callbacks hold references to the node.
    pub(super) fn stop(&self) {
        let metrics = self.0.lock().take();
        metrics.inspect(|(registry, _)| registry.clear());
    }
}

impl ServerHandle {
    /// Returns the bound address, including the actual port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Stops accepting requests and waits for those in flight to complete.
    pub async fn stop(&self) {
        self.server.stop().await;
    }
}

impl Node {
    /// Starts the metrics and readiness endpoint on the first call, which may be long before the
    /// node serves clients.
    pub(super) async fn start_metrics(&self, network: &dyn Network) -> Arc<Registry> {
        if let Some(metrics) = self.shared.metrics_endpoint.get() {
            return metrics.registry().unwrap_or_default();
        }
        let messaging = self.shared.messaging.get();
        let registry = messaging.map_or_else(Arc::default, |messaging| messaging.registry.clone());
        self.register_metrics(&registry);
        let config = self.config();
        let endpoint = match config.metrics_port {
            0 => None,
            port => {
                let address = SocketAddr::new(config.metrics_address, port);
                // Use a weak reference so that the endpoint does not keep the node alive.
                let node = Arc::downgrade(&self.shared);
                let ready = Box::new(move || match node.upgrade() {
                    Some(shared) => Node { shared }.readiness(),
                    None => Err("not ready: the node is closed".to_owned()),
                });
                let (runtime, endpoint_registry) =
                    (self.platform().runtime.clone(), registry.clone());
                let endpoint =
                    MetricsEndpoint::start(network, runtime, address, endpoint_registry, ready)
                        .await;
                // The port may be taken by another node on this machine, which must not prevent
                // startup.
                endpoint.inspect_err(|error| tracing::warn!(%address, %error, "failed to start metrics endpoint")).ok()
            }
        };
        let metrics = MetricsService(Mutex::new(Some((registry.clone(), endpoint))));
        drop(self.shared.metrics_endpoint.set(metrics));
        registry
    }

    /// Starts serving clients on `address`, and the metrics endpoint if it is configured.
    ///
    /// # Errors
    ///
    /// Fails if the listener cannot be bound, typically because the address is in use.
    pub async fn serve(
        &self,
        network: &dyn Network,
        address: SocketAddr,
    ) -> io::Result<ServerHandle> {
        let config = self.config();
        let runtime = self.platform().runtime.clone();
        let registry = self.start_metrics(network).await;
        let limits = Limits {
            connections_max: config.connections_max,
            connections_per_address_max: config.connections_per_address_max,
            frame_bytes_max: config.frame_bytes_max,
            statement_bytes_max: config.statement_bytes_max,
            bytes_in_flight_max: config.bytes_in_flight_max,
            connection_bytes_in_flight_max: config.connection_bytes_in_flight_max,
            node_pending_max: config.requests_max,
            pending_max: config.connection_requests_max,
            startup_timeout: config.startup_timeout,
            stall_timeout: config.stall_timeout,
            ..Limits::default()
        };
        let memory = limits.memory_pool();
        let gauge_memory = memory.clone();
        registry.callback(
            "helenus_connection_memory_bytes",
            "Memory used by client connections beyond their reserved share.",
            Kind::Gauge,
            move || vec![(Vec::new(), gauge_memory.reserved() as f64)],
        );
        let metrics = Arc::new(ServerMetrics::new(&registry, self.shared.latencies.clone()));
        let services = Services {
            handler: Arc::new(self.request_handler().clone()),
            events: self.events().clone(),
            clients: self.shared.clients.clone(),
            limits: Arc::new(limits),
            memory,
            metrics: self.shared.server_metrics.get_or_init(|| metrics).clone(),
            clock: self.platform().clock.clone(),
        };
        let server = Server::start(network, runtime, address, services).await?;
        if let Some(gossip) = self.gossip() {
            // Peers now announce this node to their drivers.
            gossip
                .set_state(StateKey::CLIENT_ADDRESS, encode_address(self.shared.addresses.clients));
        }
        Ok(ServerHandle { server })
    }
}
