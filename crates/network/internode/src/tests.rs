//! Internode tests over a seeded, simulated network and clock.

mod backpressure;
mod bad_input;
mod deadlines;
mod held_responses;
mod messaging;
mod racks;
mod reconnect;
mod tcp;
mod typed;

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::codec::Put;
use helenus_platform::net::{Listener, Network, SimNetwork, Stream};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{BoxFuture, Runtime, SimRuntime};
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::outbound::OutgoingMessage;
use super::request::ResponseFuture;
use super::*;

const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
const POLLS_MAX: u64 = 3_000_000;
const PORT: u16 = 7000;

fn ip(node: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, node])
}

fn address(node: u8) -> SocketAddr {
    SocketAddr::new(ip(node), PORT)
}

fn identity(node: u8) -> NodeIdentity {
    NodeIdentity {
        cluster_id: Some(CLUSTER),
        host_id: HostId([node; 16]),
        address: address(node),
        feature_level: 1,
    }
}

fn target(node: u8) -> Target {
    Target { address: address(node), host_id: Some(HostId([node; 16])) }
}

/// A test node's message handling logic.
type HandlerFn =
    Box<dyn Fn(IncomingMessage, &mut ResponseWriter<'_>) -> HandlerOutcome + Send + Sync>;

/// Records incoming messages and delegates to a closure.
struct TestHandler {
    handler_fn: HandlerFn,
    received: Mutex<Vec<(Peer, IncomingMessage)>>,
    watermark: AtomicU64,
    watermark_signal: Signal,
    failure: Mutex<Option<Failure>>,
    write_requests: Mutex<Vec<Position>>,
}

impl TestHandler {
    fn new(handler_fn: HandlerFn) -> Arc<Self> {
        Arc::new(TestHandler {
            handler_fn,
            received: Mutex::default(),
            watermark: AtomicU64::new(0),
            watermark_signal: Signal::new(),
            failure: Mutex::default(),
            write_requests: Mutex::default(),
        })
    }

    /// Returns a handler that echoes the payload.
    fn echo() -> Arc<Self> {
        Self::new(Box::new(|message, reply| {
            reply.put_bytes(&message.payload);
            if message.is_request { HandlerOutcome::RESPONDED } else { HandlerOutcome::NoResponse }
        }))
    }

    fn received(&self) -> Vec<IncomingMessage> {
        self.received.lock().iter().map(|(_, message)| message.clone()).collect()
    }

    fn payloads(&self) -> Vec<Bytes> {
        self.received().into_iter().map(|message| message.payload).collect()
    }

    fn set_watermark(&self, position: Position) {
        self.watermark.store(position, Ordering::SeqCst);
        self.watermark_signal.notify_all();
    }
}

fn new_tracer() -> helenus_telemetry::Tracer {
    let clock = Arc::new(helenus_platform::clock::ManualClock::new(0));
    let random = Arc::new(helenus_platform::random::SeededRandom::new(1));
    helenus_telemetry::Tracer::new(clock, random, &Default::default())
}

/// Returns a registry in which `handler` serves every verb.
fn serve_all(handler: &Arc<TestHandler>) -> Arc<VerbRegistry> {
    let verbs = VerbRegistry::default();
    verbs.set_tracer(Arc::new(new_tracer()));
    verbs.set_commit_log(handler.clone());
    for verb in Verb::ALL {
        let handler = handler.clone();
        verbs.register(
            verb,
            Box::new(move |from, message, reply| {
                handler.received.lock().push((from.clone(), message.clone()));
                Ok((handler.handler_fn)(message, reply))
            }),
        );
    }
    Arc::new(verbs)
}

impl CommitLog for Arc<TestHandler> {
    fn watermark(&self) -> Position {
        self.watermark.load(Ordering::SeqCst)
    }

    fn write_out(&self, position: Position) {
        self.write_requests.lock().push(position);
    }

    fn watermark_signal(&self) -> &Signal {
        &self.watermark_signal
    }

    fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }
}

/// A simulated runtime, clock and network.
struct Fixture {
    runtime: SimRuntime,
    clock: Arc<ManualClock>,
    network: SimNetwork,
    seed: u64,
}

struct TestNode {
    internode: Internode,
    handler: Arc<TestHandler>,
    metrics: Arc<InternodeMetrics>,
    writes: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(seed: u64) -> Arc<Self> {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = SimRuntime::new(seed, clock.clone());
        let network = SimNetwork::new(seed, Arc::new(runtime.clone()), clock.clone());
        Arc::new(Fixture { runtime, clock, network, seed })
    }

    fn run<T: Send + 'static>(&self, test: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(POLLS_MAX, test).unwrap()
    }

    async fn sleep(&self, millis: u64) {
        self.runtime.sleep(Duration::from_millis(millis)).await;
    }

    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Creates a node that does not listen.
    fn unbound_node(
        &self,
        identity: NodeIdentity,
        limits: Limits,
        handler: Arc<TestHandler>,
    ) -> TestNode {
        let metrics = InternodeMetrics::new(&helenus_telemetry::Registry::new());
        let writes = Arc::new(AtomicUsize::new(0));
        let host = self.network.host(identity.address.ip());
        let network = CountingNetwork { network: Arc::new(host), writes: writes.clone() };
        // Give each restart of a node a different instance id.
        let seed = self.seed ^ u64::from(identity.host_id.0[0]) << 32 ^ self.runtime.polls() << 40;
        let platform = Platform {
            network: Arc::new(network),
            runtime: Arc::new(self.runtime.clone()),
            clock: self.clock.clone(),
            random: Arc::new(SeededRandom::new(seed)),
        };
        let internode = Internode::new(platform, identity, limits, metrics.clone());
        TestNode { internode, handler, metrics, writes }
    }

    async fn node_with(
        &self,
        identity: NodeIdentity,
        limits: Limits,
        handler: Arc<TestHandler>,
    ) -> TestNode {
        let node = self.unbound_node(identity, limits, handler.clone());
        node.internode.listen(identity.address, serve_all(&handler)).await.unwrap();
        node
    }

    /// Starts a cluster member with an echo handler.
    async fn node(&self, number: u8) -> TestNode {
        self.node_with(identity(number), Limits::default(), TestHandler::echo()).await
    }
}

impl TestNode {
    fn request(&self, to: u8, verb: Verb, payload: &[u8]) -> ResponseFuture {
        self.request_with_timeout(to, verb, payload, 2000)
    }

    fn request_with_timeout(
        &self,
        to: u8,
        verb: Verb,
        payload: &[u8],
        millis: u64,
    ) -> ResponseFuture {
        let deadline = self.internode.deadline(Duration::from_millis(millis));
        let payload = Bytes::copy_from_slice(payload);
        let request = OutgoingMessage::new(verb, 0, payload, deadline);
        self.internode.shared.request(&target(to), request, None)
    }

    fn send(&self, to: u8, verb: Verb, payload: &[u8]) -> Result<(), RequestError> {
        let deadline = self.internode.deadline(self.internode.limits().one_way_timeout);
        let request = OutgoingMessage::new(verb, 0, Bytes::copy_from_slice(payload), deadline);
        self.internode.shared.enqueue(&target(to), request, None, None)
    }

    /// Returns the first outbound connection on `channel`.
    fn outbound(&self, channel: Channel) -> ConnectionInfo {
        let is_match = |info: &ConnectionInfo| {
            info.direction == Direction::Outbound && info.channel == channel
        };
        self.internode.connections().into_iter().find(is_match).unwrap()
    }
}

fn ok(bytes: &[u8]) -> Result<Bytes, RequestError> {
    Ok(Bytes::copy_from_slice(bytes))
}

/// Counts writes.
struct CountingNetwork {
    network: Arc<dyn Network>,
    writes: Arc<AtomicUsize>,
}

impl Network for CountingNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.network.bind(address).await?;
            let writes = self.writes.clone();
            Ok(Box::new(CountingListener { listener, writes }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = self.network.connect(address).await?;
            let writes = self.writes.clone();
            Ok(Box::new(CountingStream { stream, writes }) as Box<dyn Stream>)
        })
    }
}

struct CountingListener {
    listener: Box<dyn Listener>,
    writes: Arc<AtomicUsize>,
}

impl Listener for CountingListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let writes = self.writes.clone();
        self.listener.poll_accept(context).map_ok(|(stream, from)| {
            (Box::new(CountingStream { stream, writes }) as Box<dyn Stream>, from)
        })
    }
}

struct CountingStream {
    stream: Box<dyn Stream>,
    writes: Arc<AtomicUsize>,
}

impl Stream for CountingStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        self.stream.poll_read(context, buffer, max)
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        self.stream.poll_write(context, bytes)
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_shutdown(context)
    }
}
