//! Runs the benchmark against an in-process node on simulated time.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use clap::Parser;
use helenus_node::config::Config;
use helenus_node::{Node, Platform};
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::net::{Listener, MemoryNetwork, Network, Stream};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{BoxFuture, SimRuntime};

use super::*;

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    options: BenchOptions,
}

/// A network that delays every read on the client side.
struct SlowNetwork {
    network: MemoryNetwork,
    runtime: SimRuntime,
    delay: Duration,
}

struct SlowStream {
    inner: Box<dyn Stream>,
    runtime: SimRuntime,
    delay: Duration,
    sleep: Option<BoxFuture<'static, ()>>,
}

impl Network for SlowNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, std::io::Result<Box<dyn Listener>>> {
        self.network.bind(address)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let inner = self.network.connect(address).await?;
            let (runtime, delay) = (self.runtime.clone(), self.delay);
            Ok(Box::new(SlowStream { inner, runtime, delay, sleep: None }) as Box<dyn Stream>)
        })
    }
}

impl Stream for SlowStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<std::io::Result<usize>> {
        if !self.delay.is_zero() {
            let sleep = self.sleep.get_or_insert_with(|| self.runtime.sleep(self.delay));
            if Pin::new(sleep).poll(context).is_pending() {
                return Poll::Pending;
            }
        }
        let read = self.inner.poll_read(context, buffer, max);
        if read.is_ready() {
            self.sleep = None;
        }
        read
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.inner.poll_write(context, bytes)
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        self.inner.poll_shutdown(context)
    }
}

/// Runs a benchmark against a new node, delaying each response by `delay`.
fn run(args: &str, delay: Duration) -> Result<Summary, Box<dyn std::error::Error>> {
    let options = TestCli::try_parse_from(["bench"].into_iter().chain(args.split(' ')));
    let options = options?.options;
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let platform = Platform {
        disk: Arc::new(MemoryDisk::new()),
        clock: clock.clone(),
        random: Arc::new(SeededRandom::new(1)),
        runtime: Arc::new(runtime.clone()),
    };
    let config = Config { data_dir: "/d".into(), ..Config::default() };
    let node = Node::open(platform, config).unwrap();
    let network = SlowNetwork { network: MemoryNetwork::new(), runtime: runtime.clone(), delay };
    let task_runtime: Arc<dyn Runtime> = Arc::new(runtime.clone());
    let test = async move {
        let serving = node.serve(&network, ([127, 0, 0, 1], 0).into()).await.unwrap();
        let (network, address) = (Arc::new(network), serving.address());
        let endpoint = Endpoint { network, address, name: address.to_string(), uses_tls: false };
        bench(&options, &endpoint, task_runtime, clock, || ()).await
    };
    Ok(runtime.block_on(100_000_000, test).unwrap()?)
}

#[test]
fn workloads_produce_expected_read_write_mix() {
    for (args, reads) in [
        ("write --requests 500 --connections 3 --columns 2", 0..=0),
        ("read --requests 500 --rows 50 --lz4", 500..=500),
        ("mixed --requests 500 --rows 50 --protocol 4", 150..=350),
        ("timeseries --requests 500 --rows 5 --in-flight 1 --protocol 3", 1..=80),
    ] {
        let summary = run(args, Duration::from_micros(1)).unwrap();
        assert_eq!((summary.requests, summary.errors), (500, 0), "{args}: {summary:?}");
        let read_count = summary.reads.as_ref().map_or(0, |reads| reads.requests);
        assert!(reads.contains(&read_count), "{args}: {read_count} reads");
        if !args.starts_with("timeseries") {
            assert_eq!(summary.misses, 0, "{args}");
        }
    }
    let summary = run("read --requests 50 --no-populate", Duration::from_micros(1)).unwrap();
    assert_eq!(summary.misses, 50);
}

#[test]
fn fixed_rate_corrects_for_coordinated_omission() {
    // Ten times the node's capacity: the last request is delayed by nine seconds.
    let args = "write --rate 100 --duration 1s --connections 1 --in-flight 1";
    let summary = run(args, Duration::from_millis(100)).unwrap();
    assert_eq!((summary.requests, summary.errors), (100, 0), "{summary:?}");
    let writes = summary.writes.unwrap();
    assert!(writes.max_us > 8_900_000.0, "{writes:?}");
    assert!(writes.p50_us > 4_000_000.0, "{writes:?}");
    assert!(summary.seconds > 9.5, "{}", summary.seconds);
    // The backlog outlasts the drain timeout, so the remaining requests count as failed.
    let args = "write --rate 1000 --duration 1s --connections 1 --in-flight 1";
    let summary = run(args, Duration::from_millis(100)).unwrap();
    assert!(summary.errors > 800, "{summary:?}");
    assert!((990..=1010).contains(&(summary.requests + summary.errors)), "{summary:?}");
    // Below capacity, latency equals the response time.
    let args = "write --rate 10 --duration 5s --connections 5";
    let writes = run(args, Duration::from_millis(100)).unwrap().writes.unwrap();
    assert!(writes.max_us < 250_000.0, "{writes:?}");
    assert_eq!(writes.requests, 50);
}

#[test]
fn invalid_options_are_rejected_with_hints() {
    for (args, expected) in [
        ("write --duration 10", "expected a duration with a unit"),
        ("write --consistency SOME", "LOCAL_QUORUM"),
        ("write --protocol 9", "3, 4 or 5"),
        ("grow", "timeseries"),
        ("write --keyspace system", "is not user-modifiable"),
    ] {
        let error = run(args, Duration::from_micros(1)).err().unwrap().to_string();
        assert!(error.contains(expected), "{args}: {error}");
    }
}
