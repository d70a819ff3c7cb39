//! Internode round trips over loopback TCP: throughput and combined CPU time of both ends.
//!
//! ```text
//! cargo bench --bench internode                     full size
//! cargo bench --bench internode -- --in-flight 1    custom concurrency
//! ```
//!
//! A fixed number of 200-byte echo requests is kept in flight on one connection; each response
//! triggers the next request. Each end has a single-threaded runtime in this process, so the CPU
//! time per round trip is the combined messaging cost of coordinator and replica.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(
    clippy::disallowed_methods,
    reason = "the load generator runs outside the platform traits"
)]

#[path = "../common/cpu.rs"]
mod cpu;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cpu::{print_cost, process_cpu_time};
use helenus_common::{ClusterId, HostId};
use helenus_internode::{
    Failure, HandlerOutcome, IncomingMessage, Internode, InternodeMetrics, Limits, MessageHandler,
    NodeIdentity, Peer, Platform, Position, Request, RequestError, ResponseCallback,
    ResponseWriter, Target, Verb,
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
struct Load {
    internode: Arc<Internode>,
    target: Target,
    payload: Bytes,
    remaining: AtomicU64,
    completed: AtomicU64,
    count: u64,
    done: Signal,
    failed: Mutex<Option<RequestError>>,
    weak_self: std::sync::Weak<Load>,
}

impl Load {
    fn next(&self) {
        let decrement = |remaining: u64| remaining.checked_sub(1);
        if self.remaining.fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_err() {
            return;
        }
        let request = Request {
            verb: Verb::Mutation,
            payload: self.payload.clone(),
            deadline: self.internode.deadline(Duration::from_secs(10)),
            trace: None,
        };
        let handler = self.weak_self.upgrade().unwrap();
        self.internode.request_with_callback(&self.target, request, handler, 0).unwrap();
    }
}

impl ResponseCallback for Load {
    fn respond(&self, _tag: u32, response: Result<Bytes, RequestError>) {
        if let Err(error) = response {
            *self.failed.lock() = Some(error);
        }
        if self.completed.fetch_add(1, Ordering::Relaxed) + 1 == self.count {
            self.done.notify_all();
        }
        self.next();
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

/// Runs the load and returns the CPU time and wall time.
fn run(load: &Arc<Load>, runtime: &TokioRuntime, in_flight: u64) -> (Duration, Duration) {
    let (cpu, start) = (process_cpu_time(std::process::id()), Instant::now());
    let epoch = load.done.epoch();
    for _ in 0..in_flight {
        load.next();
    }
    runtime.block_on(load.done.wait_past(epoch));
    let elapsed = start.elapsed();
    assert_eq!(*load.failed.lock(), None);
    (process_cpu_time(std::process::id()) - cpu, elapsed)
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let full = arguments.iter().any(|argument| argument == "--bench");
    let flag_value = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1)?.parse::<u64>().ok()
    };
    let concurrencies = flag_value("--in-flight").map_or(vec![1, 32, 256], |value| vec![value]);
    let (client_runtime, server_runtime) =
        (Arc::new(TokioRuntime::new(1).unwrap()), Arc::new(TokioRuntime::new(1).unwrap()));
    let replica = node(&server_runtime, 2);
    let handler = Arc::new(EchoHandler(Signal::new()));
    let local = SocketAddr::from(([127, 0, 0, 1], 0));
    let address = server_runtime.block_on(replica.listen(local, handler)).unwrap();
    let target = Target { address, host_id: Some(HostId([2; 16])) };
    let internode = Arc::new(node(&client_runtime, 1));
    for in_flight in concurrencies {
        let count = if full { 40_000 * in_flight.min(50) } else { 500 };
        for round in 0..2 {
            let load = Arc::new_cyclic(|weak_self| Load {
                internode: internode.clone(),
                target,
                payload: Bytes::from(vec![7; PAYLOAD_BYTES]),
                remaining: AtomicU64::new(count),
                completed: AtomicU64::new(0),
                count,
                done: Signal::new(),
                failed: Mutex::new(None),
                weak_self: weak_self.clone(),
            });
            let (cpu, elapsed) = run(&load, &client_runtime, in_flight);
            // The first round is a warm-up.
            if round == 1 {
                let rate = count as f64 / elapsed.as_secs_f64();
                print_cost(&format!("round trip, {in_flight} in flight"), count, cpu, rate);
            }
        }
    }
    client_runtime.block_on(internode.close());
    server_runtime.block_on(replica.close());
}
