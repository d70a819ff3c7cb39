//! The native protocol's server and the metrics endpoint of a node.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use helenus_gossip::Key;
use helenus_gossip::state::address_value;
use helenus_platform::net::Network;

use super::Node;
use helenus_telemetry::{Endpoint, Kind, Registry};
use helenus_transport::{Limits, Memory, Server, ServerMetrics, Services};

/// A node that serves.
#[derive(Debug)]
pub struct Serving {
    server: Server,
}

/// Where the node is measured, and where that can be read; taken away when it closes.
pub(super) struct Measured(Mutex<Option<(Arc<Registry>, Option<Endpoint>)>>);

impl Measured {
    fn registry(&self) -> Option<Arc<Registry>> {
        let measured = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        measured.as_ref().map(|(registry, _)| registry.clone())
    }

    /// Ends the endpoint, and lets go of the metrics, which know the node.
    pub(super) fn stop(&self) {
        let measured = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        measured.inspect(|(registry, _)| registry.clear());
    }
}

impl Serving {
    /// Where clients connect, with the real port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Takes no more requests and lets those under way be answered.
    pub async fn stop(&self) {
        self.server.stop().await;
    }
}

impl Node {
    /// Shows metrics, and whether the node is ready, where the configuration says: from the first call on,
    /// which may be long before it serves.
    pub(super) async fn measure(&self, network: &dyn Network) -> Arc<Registry> {
        if let Some(measured) = self.shared.measured.get() {
            return measured.registry().unwrap_or_default();
        }
        let connected = self.shared.connected.get();
        let registry = connected.map_or_else(Arc::default, |others| others.registry.clone());
        self.register_metrics(&registry);
        let config = self.config();
        let endpoint = match config.metrics_port {
            0 => None,
            port => {
                let at = SocketAddr::new(config.metrics_address, port);
                // The endpoint ends with the node, which it must not keep.
                let node = Arc::downgrade(&self.shared);
                let ready = Box::new(move || match node.upgrade() {
                    Some(shared) => Node { shared }.readiness(),
                    None => Err("not ready: the node is closed".to_owned()),
                });
                let (runtime, of_all) = (self.world().runtime.clone(), registry.clone());
                let endpoint = Endpoint::start(network, runtime, at, of_all, ready).await;
                // A second node on this machine is no reason not to serve its clients.
                endpoint.inspect_err(|error| tracing::warn!(%at, %error, "no metrics")).ok()
            }
        };
        let measured = Measured(Mutex::new(Some((registry.clone(), endpoint))));
        drop(self.shared.measured.set(measured));
        registry
    }

    /// Serves clients on `address`, and metrics where the configuration says.
    ///
    /// # Errors
    /// Those of the network, mostly an address in use.
    pub async fn serve(&self, network: &dyn Network, address: SocketAddr) -> io::Result<Serving> {
        let config = self.config();
        let runtime = self.world().runtime.clone();
        let registry = self.measure(network).await;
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
        let memory = Memory::new(&limits);
        let counted = memory.clone();
        registry.ask(
            "helenus_connection_memory_bytes",
            "Memory that connections hold beyond what is set aside for each.",
            Kind::Gauge,
            move || vec![(Vec::new(), counted.taken() as f64)],
        );
        let metrics = Arc::new(ServerMetrics::new(&registry, self.shared.latencies.clone()));
        let services = Services {
            handler: Arc::new(self.clone()),
            events: self.events().clone(),
            clients: self.shared.clients.clone(),
            limits: Arc::new(limits),
            memory,
            metrics: self.shared.serving.get_or_init(|| metrics).clone(),
            clock: self.world().clock.clone(),
        };
        let server = Server::start(network, runtime, address, services).await?;
        if let Some(gossip) = self.gossip() {
            // From now on other nodes tell their clients of this one.
            gossip.say(Key::CLIENT_ADDRESS, address_value(self.shared.own.clients));
        }
        Ok(Serving { server })
    }
}
