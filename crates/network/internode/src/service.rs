//! The messaging service: sending, listening, introspection and shutdown.

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_gossip::{ClusterId, HostId};
use helenus_telemetry::Span;

use super::admission::Admission;
use super::error::{Rejection, RequestError};
use super::handler::Peer;
use super::handshake::NodeIdentity;
use super::limits::Limits;
use super::listener;
use super::message::FORWARD_TARGETS_MAX;
use super::metrics::InternodeMetrics;
use super::outbound::OutgoingMessage;
use super::progress::ProgressTracker;
use super::request::{Call, Callback, ForwardingInfo, ResponseFuture};
use super::rpc::{BASE_LEVEL, Payload, Ping, Rpc};
use super::shared::Shared;
use super::status::ConnectionInfo;
use super::traffic::Location;
use super::verb::Verb;
use super::verb_registry::VerbRegistry;
use super::{Platform, Target};

/// The internode messaging service. Dropping it closes all connections without waiting.
pub struct Internode {
    pub(super) shared: Arc<Shared>,
    cluster_level: OnceLock<Box<dyn Fn() -> u32 + Send + Sync>>,
}

impl std::fmt::Debug for Internode {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Internode")
            .field("identity", &self.identity())
            .finish_non_exhaustive()
    }
}

impl Internode {
    /// Creates the service and starts its deadline sweep task.
    pub fn new(
        platform: Platform,
        identity: NodeIdentity,
        limits: Limits,
        metrics: Arc<InternodeMetrics>,
    ) -> Self {
        let shared = Arc::new(Shared::new(platform, identity, limits, metrics));
        let sweeper = shared.clone();
        let task = shared.tasks.cancel_on_stop(Box::pin(async move { sweep(&sweeper).await }));
        shared.tasks.spawn_urgent("internode sweep", task);
        Internode { shared, cluster_level: OnceLock::new() }
    }

    /// Accepts connections on `address` and dispatches their messages to `handler`. Returns the
    /// bound address.
    pub async fn listen(
        &self,
        address: SocketAddr,
        handler: Arc<VerbRegistry>,
    ) -> io::Result<SocketAddr> {
        let listener = self.shared.network.bind(address).await?;
        let address = listener.local_addr()?;
        let task = listener::accept(listener, self.shared.clone(), handler);
        self.shared.tasks.spawn_urgent("internode accept", Box::pin(task));
        Ok(address)
    }

    /// Sends a request and returns a future for its response. The request is queued immediately,
    /// not on the first poll.
    ///
    /// `deadline` is on this node's monotonic clock. A child span of `trace` covers the wait.
    pub fn call<R>(
        &self,
        target: &Target,
        request: R,
        deadline: Duration,
        trace: Option<&Span>,
    ) -> Call<R::Response>
    where
        R: Rpc<Response: Payload> + Payload,
    {
        let response = match self.encode(request, deadline) {
            Ok(message) => self.shared.request(target, message, trace),
            Err(error) => ResponseFuture(Err(Some(error))),
        };
        Call(response, PhantomData)
    }

    /// Like [`Internode::call`], but passes the response to `callback`, exactly once. It needs no
    /// allocation or task per request.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be queued, in which case no callback is called.
    #[inline]
    pub fn call_with<R>(
        &self,
        target: &Target,
        request: R,
        deadline: Duration,
        trace: Option<&Span>,
        callback: Callback,
    ) -> Result<(), RequestError>
    where
        R: Rpc<Response: Payload> + Payload,
    {
        if let Some(ForwardingInfo { nodes, .. }) = &callback.forwarding {
            debug_assert!((1..=FORWARD_TARGETS_MAX).contains(&nodes.len()), "{nodes:?}");
        }
        self.shared.enqueue(target, self.encode(request, deadline)?, trace, Some(callback))
    }

    /// Sends a one-way message, or a request whose response is not needed.
    ///
    /// The message is silently dropped if the connection breaks or it is not sent within
    /// [`Limits::one_way_timeout`]. Messages with one target, channel and token arrive in order.
    ///
    /// # Errors
    ///
    /// Fails if the message cannot be queued.
    pub fn send<R: Rpc + Payload>(&self, target: &Target, message: R) -> Result<(), RequestError> {
        let deadline = self.deadline(self.shared.limits.one_way_timeout);
        self.shared.enqueue(target, self.encode(message, deadline)?, None, None)
    }

    #[inline]
    fn encode<R: Rpc + Payload>(
        &self,
        request: R,
        deadline: Duration,
    ) -> Result<OutgoingMessage, RequestError> {
        // The condition is constant, so reads and writes pay nothing for the check.
        if R::FEATURE_LEVEL > BASE_LEVEL {
            self.check_feature_level(R::VERB, R::FEATURE_LEVEL)?;
        }
        Ok(OutgoingMessage::new(R::VERB, request.token(), request.into_payload(), deadline))
    }

    fn check_feature_level(&self, verb: Verb, required_level: u32) -> Result<(), RequestError> {
        let cluster_level = self.cluster_level.get().map_or(BASE_LEVEL, |level| level());
        if cluster_level < required_level {
            return Err(RequestError::Unsupported { verb, required_level, cluster_level });
        }
        Ok(())
    }

    /// Sets the function that returns the cluster's feature level. Until then, only requests of
    /// [`BASE_LEVEL`] can be sent.
    ///
    /// # Panics
    ///
    /// Panics if it is already set.
    pub fn set_feature_level_source(&self, level: impl Fn() -> u32 + Send + Sync + 'static) {
        assert!(self.cluster_level.set(Box::new(level)).is_ok(), "the source is already set");
    }

    /// Sets the function that returns the location of a member. Until then, only
    /// [`CompressionScope::All`](crate::CompressionScope::All) makes this node offer compression.
    ///
    /// # Panics
    ///
    /// Panics if it is already set.
    pub fn set_location_source(
        &self,
        locate: impl Fn(&HostId) -> Option<Location> + Send + Sync + 'static,
    ) {
        assert!(self.shared.locate.set(Box::new(locate)).is_ok(), "the source is already set");
    }

    /// Starts sending the requests that this thread has deferred. Very cheap if there are none.
    #[inline]
    pub fn flush(&self) {
        self.shared.unflushed.local().flush();
    }

    /// Returns the deadline `timeout` from now.
    pub fn deadline(&self, timeout: Duration) -> Duration {
        self.shared.now() + timeout
    }

    /// Returns this node's identity.
    pub fn identity(&self) -> NodeIdentity {
        self.shared.identity()
    }

    /// Sets the cluster id after the node has initialized or joined a cluster.
    ///
    /// Closes existing connections, whose peers still regard this node as a non-member.
    pub fn set_cluster(&self, cluster_id: ClusterId) {
        if self.shared.set_cluster(cluster_id) {
            for connection in self.shared.outbound_connections() {
                connection.abort("this node joined a cluster");
            }
            self.shared.registry.close_matching(|_| true);
        }
    }

    /// Sets the hosts that are fenced at a metadata epoch. Their connections are closed, and new
    /// ones in either direction fail with the given rejection.
    pub fn set_fenced(&self, epoch: u64, hosts: BTreeMap<HostId, Rejection>) {
        let added = self.shared.admission.set_fenced(epoch, hosts);
        for host in added {
            self.disconnect(host);
        }
    }

    /// Returns what handshakes have revealed about this node and its peers.
    pub fn admission(&self) -> &Admission {
        &self.shared.admission
    }

    /// Returns the record of how far this node and its peers have durably written.
    pub fn progress(&self) -> &ProgressTracker {
        &self.shared.progress
    }

    /// Sends a ping, and returns a future for whether `target` responds within `timeout`.
    pub fn ping(&self, target: &Target, timeout: Duration) -> impl Future<Output = bool> + use<> {
        let deadline = self.deadline(timeout);
        let response = self.call(target, Ping, deadline, None);
        async move { response.await.is_ok() }
    }

    /// Closes all connections to and from a node. A later message to it reconnects.
    pub fn disconnect(&self, host_id: HostId) {
        for connection in self.shared.outbound_connections() {
            let peer = connection.peer().map(|peer| peer.host_id);
            if connection.target.host_id == Some(host_id) || peer == Some(host_id) {
                connection.abort("peer left the cluster");
            }
        }
        self.shared.registry.close_matching(|state| state.peer.host_id == host_id);
    }

    /// Returns the peer's details, such as its feature level, if an outbound connection to `target`
    /// is open.
    pub fn peer(&self, target: &Target) -> Option<Peer> {
        let connections = self.shared.outbound_connections();
        let mut matching = connections.iter().filter(|connection| connection.target == *target);
        matching.find_map(|connection| connection.peer())
    }

    /// Returns the status of every connection, outbound first.
    pub fn connections(&self) -> Vec<ConnectionInfo> {
        let connections = self.shared.outbound_connections();
        let outbound = connections.iter().map(|connection| connection.info());
        let inbound = self.shared.registry.connections();
        outbound.chain(inbound.iter().map(|state| state.info())).collect()
    }

    /// Returns the metrics of all connections.
    pub fn metrics(&self) -> &InternodeMetrics {
        &self.shared.metrics
    }

    /// Returns the bytes queued on all outbound connections.
    pub fn queued_bytes(&self) -> usize {
        self.shared.queued_bytes.level()
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Returns the memory reserved for large inbound frames.
    pub fn reserved_receive_bytes(&self) -> usize {
        self.shared.receive_memory.reserved()
    }

    /// Shuts down: rejects new messages, fails in-flight requests and waits up to
    /// [`Limits::drain_timeout`] for accepted inbound requests to finish.
    pub async fn close(&self) {
        self.stop();
        let shared = &self.shared;
        // Allow the connections' own drain timers to fire first.
        let timeout = shared.limits.drain_timeout + shared.limits.drain_timeout / 4;
        shared.runtime.timeout(timeout, shared.tasks.join()).await;
    }

    /// Begins the shutdown like [`Self::close`], without waiting for it.
    pub fn stop(&self) {
        self.shared.tasks.stop();
    }
}

impl Drop for Internode {
    fn drop(&mut self) {
        self.stop();
        // Break the reference cycle between the connections and the shared state.
        self.shared.connections.store(Arc::default());
        self.shared.flush_all();
    }
}

/// Checks deadlines every [`Limits::sweep_interval`] while any are outstanding.
async fn sweep(shared: &Arc<Shared>) {
    let interval = shared.limits.sweep_interval;
    let mut expired = Vec::new();
    let mut swept_at = shared.now();
    loop {
        let version = shared.sweep_signal.version();
        let now = shared.now();
        let was_paused = now.saturating_sub(swept_at) > shared.limits.probe_interval;
        swept_at = now;
        let mut has_deadlines = false;
        // A sender whose connection has been swept already sees this.
        shared.is_sweep_idle.store(true, Ordering::SeqCst);
        // The task that deferred a message may have died before flushing.
        shared.flush_all();
        for connection in shared.connections.load_full().values() {
            has_deadlines |= connection.sweep(now, was_paused, &mut expired);
            for request in expired.drain(..) {
                connection.respond(request, Err(RequestError::Timeout));
            }
        }
        if has_deadlines {
            shared.is_sweep_idle.store(false, Ordering::SeqCst);
            shared.runtime.sleep(interval).await;
        } else {
            shared.sweep_signal.changed_since(version).await;
            swept_at = shared.now();
        }
    }
}
