//! Accepts client connections within the limits and shuts them down gracefully.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::net::{ConnectionSlot, Listener, Network, Stream, accept_until};
use helenus_platform::open_files;
use helenus_platform::runtime::{Runtime, Supervisor};
use helenus_telemetry::LogRateLimiter;
use parking_lot::Mutex;

use super::admission::{Admission, Rejection};
use super::connection::{Connection, Services};
use super::socket::ConnectionTask;

/// How often the server checks whether storage needs descriptors that connections hold.
const DESCRIPTOR_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A client's connection is reset once its network has been down for this long, which is longer than
/// drivers wait. Its retransmitted writes could otherwise arrive after a purge has removed the
/// tombstones that shadow them.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A running native protocol server.
pub struct Server {
    address: SocketAddr,
    /// The tasks of the latest listener and of its connections.
    listener_tasks: Mutex<Supervisor>,
    shared: Arc<Shared>,
}

/// Hands a [`Server`] connections that do not come from its listener.
pub struct Acceptor(Arc<Shared>);

impl Acceptor {
    /// Serves `stream` as a client at `peer`, within the same limits as any other.
    pub fn accept(&self, stream: Box<dyn Stream>, peer: SocketAddr) {
        let slot = self.0.services.clients.in_process.insert(peer.ip());
        serve(stream, peer, slot, &self.0, &self.0.tasks);
    }
}

struct Shared {
    services: Services,
    /// The tasks of in-process connections. Stopped only with the whole server.
    tasks: Supervisor,
    admission: Arc<Admission>,
    /// Rate-limits log messages about rejected connections.
    log_limiter: LogRateLimiter,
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
        let listener_tasks = Mutex::new(spawn_listener(listener, &shared));
        Ok(Server { address, listener_tasks, shared })
    }

    /// Closes the port and its connections like [`Server::stop`], but keeps serving in-process
    /// connections.
    pub async fn stop_listening(&self) {
        let tasks = self.listener_tasks.lock().clone();
        tasks.stop();
        tasks.runtime().timeout(self.shared.services.limits.drain_timeout, tasks.join()).await;
    }

    /// Binds the port again after [`Server::stop_listening`]. Does nothing if it is open.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use or the server has stopped.
    pub async fn resume_listening(&self, network: &dyn Network) -> io::Result<()> {
        if !self.listener_tasks.lock().is_stopping() {
            return Ok(());
        }
        let listener = network.bind(self.address).await?;
        let mut tasks = self.listener_tasks.lock();
        if self.shared.tasks.is_stopping() {
            return Err(io::Error::other("the server has stopped"));
        }
        *tasks = spawn_listener(listener, &self.shared);
        Ok(())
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
        let listener_tasks = self.listener_tasks.lock().clone();
        listener_tasks.stop();
        let drained = async {
            listener_tasks.join().await;
            tasks.join().await;
        };
        tasks.runtime().timeout(self.shared.services.limits.drain_timeout, drained).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.tasks.stop();
        self.listener_tasks.get_mut().stop();
    }
}

fn spawn_listener(mut listener: Box<dyn Listener>, shared: &Arc<Shared>) -> Supervisor {
    listener.set_outage_timeout(OUTAGE_TIMEOUT);
    let tasks = Supervisor::nested(shared.tasks.runtime().clone());
    tasks.spawn("accept", accept(listener, shared.clone(), tasks.clone()));
    if open_files::is_rationed() {
        tasks.spawn("release descriptors", release_descriptors(shared.clone(), tasks.clone()));
    }
    tasks
}

/// Closes connections once storage has grown into the descriptors that they left free.
async fn release_descriptors(shared: Arc<Shared>, tasks: Supervisor) {
    let sockets = &shared.services.clients.sockets;
    while tasks.sleep(DESCRIPTOR_CHECK_INTERVAL).await.is_ok() {
        let retained = open_files::client_connections_retained(sockets.count());
        let closed = sockets.evict_newest(retained);
        if closed > 0 {
            let remedy = open_files::REMEDY;
            tracing::warn!(closed, "closed client connections to free file descriptors; {remedy}");
        }
    }
}

async fn accept(listener: Box<dyn Listener>, shared: Arc<Shared>, tasks: Supervisor) {
    let sockets = &shared.services.clients.sockets;
    let on_accept = |stream, peer: SocketAddr| {
        let slot = sockets.insert(peer.ip());
        let count = sockets.count();
        if count > open_files::client_connections_max(count) {
            shared.services.metrics.rejected.increment();
            log_rejection(&shared, peer, Rejection::OpenFiles);
        } else {
            serve(stream, peer, slot, &shared, &tasks);
        }
    };
    accept_until(listener, "the server", tasks.stop_flag(), &**tasks.runtime(), on_accept).await;
}

/// Spawns a connection's task. Beyond a limit, closes the socket without a response, as Cassandra
/// does: that is cheapest, and drivers treat the node as down.
fn serve(
    stream: Box<dyn Stream>,
    peer: SocketAddr,
    slot: ConnectionSlot,
    shared: &Shared,
    tasks: &Supervisor,
) {
    let permit = match shared.admission.admit(peer) {
        Ok(permit) => permit,
        Err(rejection) => return log_rejection(shared, peer, rejection),
    };
    let connection = Connection::new(shared.services.clone(), peer);
    let socket = ConnectionTask::new(stream, connection, tasks.clone());
    let task = async move {
        let socket = std::pin::pin!(socket);
        if let Some(Err(error)) = slot.run(socket).await {
            tracing::debug!(client = %peer, %error, "connection closed");
        }
        drop(permit);
    };
    tasks.spawn_isolated("connection", task);
}

fn log_rejection(shared: &Shared, peer: SocketAddr, rejection: Rejection) {
    if let Some(suppressed) = shared.log_limiter.admit(shared.services.clock.monotonic()) {
        let limit = rejection.config_key();
        tracing::warn!(client = %peer, limit, suppressed, "connection rejected: too many connections");
    }
}
