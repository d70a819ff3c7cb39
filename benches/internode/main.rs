//! Internode round trips over loopback TCP.
//!
//! A fixed number of 200-byte echo requests is kept in flight on one connection; each response
//! triggers the next request. Each end has a single-threaded runtime in this process.
//!
//! Run with `cargo bench --bench internode`.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use helenus_gossip::{ClusterId, HostId};
use helenus_internode::{
    Ack, BASE_LEVEL, Callback, Encoded, Failure, HandlerOutcome, IncomingMessage, Internode,
    InternodeMetrics, Limits, MessageHandler, NodeIdentity, Peer, Platform, Position, RequestError,
    ResponseCallback, ResponseWriter, Rpc, Target, Verb,
};
use helenus_platform::clock::RealClock;
use helenus_platform::codec::Put;
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::TokioRuntime;
use helenus_platform::signal::Signal;
use helenus_telemetry::Registry;
use parking_lot::Mutex;

const PAYLOAD_BYTES: usize = 200;
/// Round trips per iteration.
const REQUESTS: u64 = 5_000;

/// Echoes the request payload.
struct EchoHandler(Signal);

impl MessageHandler for EchoHandler {
    fn receive(
        &self,
        _from: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        reply.put_bytes(&message.payload);
        HandlerOutcome::RESPONDED
    }

    fn watermark(&self) -> Position {
        0
    }

    fn write_out(&self, _position: Position) {}

    fn watermark_signal(&self) -> &Signal {
        &self.0
    }

    fn failure(&self) -> Option<Failure> {
        None
    }
}

/// Closed-loop load generator: sends a new request for each response.
struct LoadGenerator {
    internode: Arc<Internode>,
    target: Target,
    payload: Bytes,
    remaining: AtomicU64,
    completed: AtomicU64,
    completion_signal: Signal,
    error: Mutex<Option<RequestError>>,
    weak_self: std::sync::Weak<LoadGenerator>,
}

/// Stands in for a mutation. The receiver does not decode it.
enum Write {}

impl Rpc for Write {
    const VERB: Verb = Verb::Mutation;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Ack;
}

impl LoadGenerator {
    fn send_next_request(&self) {
        let decrement = |remaining: u64| remaining.checked_sub(1);
        if self.remaining.fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_err() {
            return;
        }
        let request = Encoded::<Write>::from_bytes(self.payload.clone());
        let deadline = self.internode.deadline(Duration::from_secs(10));
        let callback = Callback::new(self.weak_self.upgrade().unwrap(), 0);
        self.internode.call_with(&self.target, request, deadline, None, callback).unwrap();
    }
}

impl ResponseCallback for LoadGenerator {
    fn respond(&self, _tag: u32, response: Result<Bytes, RequestError>) {
        if let Err(error) = response {
            *self.error.lock() = Some(error);
        }
        if self.completed.fetch_add(1, Ordering::Relaxed) + 1 == REQUESTS {
            self.completion_signal.notify_all();
        } else {
            self.send_next_request();
        }
    }
}

fn node(runtime: &Arc<TokioRuntime>, number: u8) -> Internode {
    let platform = Platform {
        network: Arc::new(TokioNetwork),
        runtime: runtime.clone(),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(RealRandom::new().unwrap()),
    };
    let identity = NodeIdentity {
        cluster_id: Some(ClusterId([9; 16])),
        host_id: HostId([number; 16]),
        address: SocketAddr::from(([127, 0, 0, 1], 0)),
        feature_level: 1,
    };
    Internode::new(platform, identity, Limits::default(), InternodeMetrics::new(&Registry::new()))
}

fn run(load: &LoadGenerator, runtime: &TokioRuntime, in_flight: u64) {
    load.completed.store(0, Ordering::SeqCst);
    load.remaining.store(REQUESTS, Ordering::SeqCst);
    let version = load.completion_signal.version();
    for _ in 0..in_flight {
        load.send_next_request();
    }
    runtime.block_on(load.completion_signal.changed_since(version));
    assert_eq!(*load.error.lock(), None);
}

fn benches(criterion: &mut Criterion) {
    let (client_runtime, server_runtime) =
        (Arc::new(TokioRuntime::new(1).unwrap()), Arc::new(TokioRuntime::new(1).unwrap()));
    let replica = node(&server_runtime, 2);
    let handler = Arc::new(EchoHandler(Signal::new()));
    let listen_address = SocketAddr::from(([127, 0, 0, 1], 0));
    let address = server_runtime.block_on(replica.listen(listen_address, handler)).unwrap();
    let target = Target { address, host_id: Some(HostId([2; 16])) };
    let internode = Arc::new(node(&client_runtime, 1));
    let load = Arc::new_cyclic(|weak_self| LoadGenerator {
        internode: internode.clone(),
        target,
        payload: Bytes::from(vec![7; PAYLOAD_BYTES]),
        remaining: AtomicU64::new(0),
        completed: AtomicU64::new(0),
        completion_signal: Signal::new(),
        error: Mutex::new(None),
        weak_self: weak_self.clone(),
    });
    let mut group = criterion.benchmark_group("round trip");
    group.throughput(Throughput::Elements(REQUESTS)).sample_size(20);
    for in_flight in [1, 32, 256] {
        group.bench_function(format!("{in_flight} in flight"), |bencher| {
            bencher.iter(|| run(&load, &client_runtime, in_flight));
        });
    }
    group.finish();
    client_runtime.block_on(internode.close());
    server_runtime.block_on(replica.close());
}

criterion_group!(all, benches);
criterion_main!(all);
