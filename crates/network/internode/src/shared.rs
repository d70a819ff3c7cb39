//! State shared by all internode connections of a node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::clock::Clock;
use helenus_platform::memory::MemoryPool;
use helenus_platform::net::Network;
use helenus_platform::random::Random;
use helenus_platform::runtime::{BoxFuture, Runtime, Supervisor};
use helenus_platform::signal::Signal;
use helenus_platform::stripe::Striped;
use helenus_telemetry::{Counter, LogRateLimiter, Span, SpanContext, SpanKind};
use parking_lot::Mutex;

use super::admission::Admission;
use super::compression::{
    Codecs, Compression, CompressionScope, STREAM_MEMORY_BYTES, stream_bytes_max,
};
use super::error::RequestError;
use super::handshake::NodeIdentity;
use super::limits::Limits;
use super::metrics::InternodeMetrics;
use super::outbound::{EnqueueError, OutboundConnection, OutgoingMessage};
use super::progress::ProgressTracker;
use super::registry::InboundRegistry;
use super::request::{Callback, ResponseFuture, ResponseSlot, TracedCallback};
use super::traffic::Location;
use super::verb::{Channel, Verb};
use super::{Platform, Target};

/// Size of the connection table at which unused entries are evicted.
const EVICTION_THRESHOLD: usize = 64;

/// A channel, an index among its connections, and the peer, which is the slowest to compare.
type ConnectionKey = (Channel, usize, Target);

/// The index of the large channel's connection for urgent verbs.
const URGENT_LARGE_INDEX: usize = 1;

type Locate = Box<dyn Fn(&HostId) -> Option<Location> + Send + Sync>;

/// The connections on which one stripe of threads has queued messages without waking their tasks.
#[derive(Default)]
pub(super) struct Unflushed {
    /// Written under the lock.
    is_nonempty: AtomicBool,
    connections: Mutex<Vec<Arc<OutboundConnection>>>,
}

impl Unflushed {
    pub(super) fn add(&self, connection: Arc<OutboundConnection>) {
        let mut connections = self.connections.lock();
        self.is_nonempty.store(true, Ordering::Relaxed);
        connections.push(connection);
    }

    #[inline]
    pub(super) fn flush(&self) {
        if !self.is_nonempty.load(Ordering::Relaxed) {
            return;
        }
        let mut connections = self.connections.lock();
        self.is_nonempty.store(false, Ordering::Relaxed);
        for connection in connections.drain(..) {
            connection.flush();
        }
    }
}

pub(super) struct Shared {
    pub(super) network: Arc<dyn Network>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) random: Arc<dyn Random>,
    identity: Mutex<NodeIdentity>,
    /// Caches whether `identity` has a cluster id; checked for every message.
    is_member: AtomicBool,
    /// Random id that distinguishes this process from a clone of the node.
    pub(super) instance: u64,
    pub(super) admission: Admission,
    pub(super) progress: ProgressTracker,
    pub(super) limits: Limits,
    pub(super) metrics: Arc<InternodeMetrics>,
    pub(super) connections: ArcSwap<BTreeMap<ConnectionKey, Arc<OutboundConnection>>>,
    /// Held while `connections` is replaced.
    connections_lock: Mutex<()>,
    /// Bytes in all queues.
    pub(super) queued_bytes: Counter,
    pub(super) unflushed: Striped<Unflushed>,
    /// Whether the sweep task may be about to wait for `sweep_signal`.
    pub(super) is_sweep_idle: AtomicBool,
    /// Wakes the idle sweep task when a connection gets its first deadline.
    pub(super) sweep_signal: Signal,
    pub(super) locate: OnceLock<Locate>,
    compression_memory: Arc<MemoryPool>,
    pub(super) registry: Arc<InboundRegistry>,
    pub(super) receive_memory: Arc<MemoryPool>,
    pub(super) tasks: Supervisor,
    log_limiter: LogRateLimiter,
}

impl Shared {
    pub(super) fn new(
        platform: Platform,
        identity: NodeIdentity,
        limits: Limits,
        metrics: Arc<InternodeMetrics>,
    ) -> Self {
        let Platform { network, runtime, clock, random } = platform;
        // The pool must fit the largest frame, which would otherwise wait forever.
        let body_bytes_max = super::frame::body_bytes_max(limits.message_bytes_max);
        let frame_bytes_max = stream_bytes_max(body_bytes_max) + body_bytes_max + 64;
        Shared {
            instance: random.next_u64(),
            network,
            tasks: Supervisor::nested(runtime.clone()),
            runtime,
            clock,
            random,
            is_member: AtomicBool::new(identity.cluster_id.is_some()),
            identity: Mutex::new(identity),
            receive_memory: MemoryPool::new(limits.receive_bytes.max(frame_bytes_max)),
            admission: Admission::default(),
            progress: ProgressTracker::default(),
            compression_memory: MemoryPool::new(limits.compression_bytes),
            limits,
            metrics,
            connections: ArcSwap::default(),
            connections_lock: Mutex::new(()),
            queued_bytes: Counter::default(),
            unflushed: Striped::default(),
            is_sweep_idle: AtomicBool::new(true),
            locate: OnceLock::new(),
            sweep_signal: Signal::new(),
            registry: Arc::default(),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Spawns a task that serves a peer on `channel`.
    pub(super) fn spawn_isolated(
        &self,
        name: &'static str,
        channel: Channel,
        task: BoxFuture<'static, ()>,
    ) {
        if channel == Channel::Urgent {
            self.tasks.spawn_urgent_isolated(name, task);
        } else {
            self.tasks.spawn_isolated(name, task);
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(super) fn identity(&self) -> NodeIdentity {
        *self.identity.lock()
    }

    /// Sets the cluster id and returns whether it changed.
    pub(super) fn set_cluster(&self, cluster_id: ClusterId) -> bool {
        let previous_id = self.identity.lock().cluster_id.replace(cluster_id);
        self.is_member.store(true, Ordering::SeqCst);
        previous_id != Some(cluster_id)
    }

    pub(super) fn is_member(&self) -> bool {
        self.is_member.load(Ordering::Relaxed)
    }

    /// Returns the location of a member.
    pub(super) fn locate(&self, host: &HostId) -> Option<Location> {
        self.locate.get()?(host)
    }

    /// Returns what this node offers to `peer` or, if that has `offered` something, accepts.
    pub(super) fn compression_for(
        &self,
        peer: Option<HostId>,
        offered: Option<Codecs>,
    ) -> Compression {
        let scope = self.limits.compression;
        let locate = |host: Option<HostId>| self.locate(&host?);
        let is_included = match (locate(Some(self.identity().host_id)), locate(peer)) {
            (Some(local), Some(peer)) => scope.includes(&local, &peer),
            // An initiator may have later metadata.
            _ if offered.is_some() => scope != CompressionScope::None,
            _ => scope == CompressionScope::All,
        };
        let mut compression = Compression::default();
        if is_included {
            compression.codecs = offered.unwrap_or(Codecs { lz4: true, zstd: true });
        }
        if compression.codecs.zstd {
            compression.memory = self.compression_memory.try_acquire(STREAM_MEMORY_BYTES);
            compression.codecs.zstd = compression.memory.is_some();
            self.metrics.compression_denied.add(u64::from(!compression.codecs.zstd));
        }
        compression
    }

    /// Enqueues a message on its connection. If the callback defers the flush, this thread must do it.
    /// A child span of `trace` covers the wait.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        target: &Target,
        mut message: OutgoingMessage,
        trace: Option<&Span>,
        mut reply_to: Option<Callback>,
    ) -> Result<(), RequestError> {
        if self.tasks.is_stopping() {
            return Err(RequestError::Stopped);
        }
        let (verb, bytes) = (message.verb, message.payload.len());
        let max = self.limits.message_bytes_max;
        if bytes > max {
            return Err(RequestError::TooLarge { bytes, max });
        }
        let channel = self.channel_for(verb, bytes);
        message.trace = trace.map(|parent| start_span(parent, verb, target, &mut reply_to));
        let index = match channel {
            Channel::Normal => message.token as usize % self.limits.connections_per_peer,
            Channel::Large if verb.channel() == Channel::Urgent => URGENT_LARGE_INDEX,
            _ => 0,
        };
        let key = (channel, index, *target);
        loop {
            let connections = self.connections.load();
            let Some(connection) = connections.get(&key) else {
                self.add_connection(key);
                continue;
            };
            match connection.send(message, reply_to) {
                Ok(()) => return Ok(()),
                Err(EnqueueError::Error(error)) => return Err(error),
                Err(EnqueueError::Removed(returned)) => {
                    (message, reply_to) = *returned;
                    self.add_connection(key);
                }
            }
        }
    }

    /// Enqueues a request and returns a future for its response.
    pub(super) fn request(
        self: &Arc<Self>,
        target: &Target,
        message: OutgoingMessage,
        trace: Option<&Span>,
    ) -> ResponseFuture {
        let slot = Arc::new(ResponseSlot::default());
        let queued = self.enqueue(target, message, trace, Some(Callback::new(slot.clone(), 0)));
        ResponseFuture(queued.map(|()| slot).map_err(Some))
    }

    fn channel_for(&self, verb: Verb, payload_bytes: usize) -> Channel {
        match verb.channel() {
            Channel::Urgent | Channel::Normal if payload_bytes >= self.limits.large_bytes => {
                Channel::Large
            }
            channel => channel,
        }
    }

    /// Creates the connection with this key, unless it exists.
    #[cold]
    fn add_connection(self: &Arc<Self>, key: ConnectionKey) {
        let _guard = self.connections_lock.lock();
        let current = self.connections.load_full();
        if current.contains_key(&key) {
            return;
        }
        let mut connections = BTreeMap::clone(&current);
        if connections.len() >= EVICTION_THRESHOLD {
            let cutoff = self.now().saturating_sub(self.limits.idle_timeout);
            connections.retain(|_, connection| !connection.try_remove(cutoff));
        }
        let (channel, index, target) = key;
        let mut siblings = 0..self.limits.connection_count(channel);
        let sibling = siblings.find_map(|index| connections.get(&(channel, index, target)));
        let channel_bytes = sibling.map_or_else(Arc::default, |other| other.channel_bytes.clone());
        // The metadata log has password hashes beside names that any client may choose.
        let is_urgent =
            channel == Channel::Urgent || (channel, index) == (Channel::Large, URGENT_LARGE_INDEX);
        let connection =
            OutboundConnection::new(target, channel, !is_urgent, self.clone(), channel_bytes);
        connections.insert(key, connection);
        self.connections.store(Arc::new(connections));
    }

    /// Wakes the connections on which any thread has deferred messages.
    pub(super) fn flush_all(&self) {
        for unflushed in self.unflushed.iter() {
            unflushed.flush();
        }
    }

    pub(super) fn outbound_connections(&self) -> Vec<Arc<OutboundConnection>> {
        self.connections.load().values().cloned().collect()
    }

    /// Rate-limits log messages that peers can trigger. Returns the number suppressed since the
    /// last one, or `None` to suppress this one.
    pub(super) fn check_log_rate_limit(&self) -> Option<u64> {
        self.log_limiter.admit(self.now())
    }
}

/// Starts the span of a request, which `reply_to` ends, and returns its context.
#[cold]
fn start_span(
    parent: &Span,
    verb: Verb,
    target: &Target,
    reply_to: &mut Option<Callback>,
) -> Box<SpanContext> {
    let span = parent.child(format!("internode.{}", verb.name()), SpanKind::Client);
    span.set("network.peer.address", target.address.ip().to_string());
    span.set("network.peer.port", u64::from(target.address.port()));
    let context = Box::new(span.context());
    if let Some(Callback { handler, .. }) = reply_to {
        *handler = Arc::new(TracedCallback(span, handler.clone()));
    }
    context
}
