//! Accepts client connections within the limits and shuts them down gracefully.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use helenus_platform::net::{Listener, Network, Stream, accept_until};
use helenus_platform::runtime::{Runtime, Supervisor};

use super::admission::Admission;
use super::connection::{Connection, Services};
use super::socket::ConnectionTask;
use helenus_telemetry::LogRateLimiter;

/// A running native protocol server.
pub struct Server {
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// Hands a [`Server`] connections that do not come from its listener.
pub struct Acceptor(Arc<Shared>);

impl Acceptor {
    /// Serves `stream` as a client at `peer`, within the same limits as any other.
    pub fn accept(&self, stream: Box<dyn Stream>, peer: SocketAddr) {
        serve(stream, peer, &self.0);
    }
}

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Acceptor").finish_non_exhaustive()
    }
}

struct Shared {
    services: Services,
    tasks: Supervisor,
    admission: Arc<Admission>,
    /// Rate-limits log messages about rejected connections.
    log_limiter: LogRateLimiter,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Server {
    /// Binds to `address` and starts serving.
    pub async fn start(
        network: &dyn Network,
        runtime: Arc<dyn Runtime>,
        address: SocketAddr,
        services: Services,
    ) -> io::Result<Server> {
        let listener = network.bind(address).await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            admission: Admission::new(&services.limits, services.metrics.clone()),
            services,
            tasks: Supervisor::nested(runtime),
            log_limiter: LogRateLimiter::default(),
        });
        shared.tasks.spawn("accept", accept(listener, shared.clone()));
        Ok(Server { address, shared })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a handle for in-process connections.
    pub fn acceptor(&self) -> Acceptor {
        Acceptor(self.shared.clone())
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.shared.admission.open_connections()
    }

    /// Stops accepting connections and waits up to the drain timeout for accepted requests to
    /// finish.
    pub async fn stop(&self) {
        let tasks = &self.shared.tasks;
        tasks.stop();
        tasks.runtime().timeout(self.shared.services.limits.drain_timeout, tasks.join()).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.tasks.stop();
    }
}

async fn accept(listener: Box<dyn Listener>, shared: Arc<Shared>) {
    let on_accept = |stream, peer| serve(stream, peer, &shared);
    let tasks = &shared.tasks;
    accept_until(listener, "the server", tasks.stop_flag(), &**tasks.runtime(), on_accept).await;
}

/// Spawns a connection's task. Beyond a limit, closes the socket without a response, as Cassandra
/// does: that is cheapest, and drivers treat the node as down.
fn serve(stream: Box<dyn Stream>, peer: SocketAddr, shared: &Arc<Shared>) {
    let permit = match shared.admission.admit(peer) {
        Ok(permit) => permit,
        Err(rejection) => {
            if let Some(suppressed) = shared.log_limiter.admit(shared.services.clock.monotonic()) {
                let limit = rejection.config_key();
                tracing::warn!(client = %peer, limit, suppressed, "connection rejected: too many connections");
            }
            return;
        }
    };
    let connection = Connection::new(shared.services.clone(), peer);
    let socket = ConnectionTask::new(stream, connection, shared.tasks.clone());
    let task = async move {
        let result = socket.await;
        if let Err(error) = result {
            tracing::debug!(client = %peer, %error, "connection closed");
        }
        drop(permit);
    };
    shared.tasks.spawn_isolated("connection", task);
}
