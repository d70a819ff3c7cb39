//! Server tests on a simulated clock and in-memory network, and one over real TCP.

mod offload;
mod overload;
mod service_levels;
mod shedding;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{ClientCodec, ProtocolVersion, Query, QueryOptions, Request, Response};
use helenus_client::{ClientError, Connection};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::net::{MemoryNetwork, Network, TokioNetwork};
use helenus_platform::runtime::{Runtime, SimRuntime, TokioRuntime};
use helenus_telemetry::Registry;

use super::test_support::{FakeHandler, VOID, error_message};
use super::*;
use crate::config::LimitsConfig;

const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);
/// An upper bound on the polls of any test here.
const POLLS_MAX: u64 = 1_000_000;

struct TestClient(Connection);

impl TestClient {
    async fn connect(
        network: &dyn Network,
        server: &Server,
        version: ProtocolVersion,
    ) -> TestClient {
        TestClient::connect_with(network, server, ClientCodec::new(version, true)).await
    }

    async fn connect_with(
        network: &dyn Network,
        server: &Server,
        codec: ClientCodec,
    ) -> TestClient {
        let stream = network.connect(server.address()).await.unwrap();
        let mut client = TestClient(Connection::new(stream, codec));
        client.send(0, &Request::Startup(client.0.codec().startup_options())).await;
        assert_eq!(client.receive().await.unwrap(), Some((0, Response::Ready)));
        client
    }

    async fn send(&mut self, stream: i16, request: &Request<'_>) {
        self.0.queue_with_id(stream, request, false);
        self.0.flush().await.unwrap();
    }

    async fn query(&mut self, stream: i16, text: &str) {
        let options = QueryOptions::default();
        self.send(stream, &Request::Query(Query { text, options })).await;
    }

    /// Returns the next response, or `None` once the server has closed the connection.
    async fn receive(&mut self) -> std::io::Result<Option<(i16, Response)>> {
        match self.0.receive().await {
            Ok((stream, body)) => Ok(Some((stream, body.response))),
            Err(ClientError::Closed) => Ok(None),
            Err(ClientError::Io(error)) => Err(error),
            Err(error) => panic!("{error}"),
        }
    }
}

struct Fixture {
    clock: Arc<ManualClock>,
    runtime: Arc<SimRuntime>,
    network: MemoryNetwork,
    handler: Arc<FakeHandler>,
    services: Services,
    registry: Arc<Registry>,
}

impl Fixture {
    fn new(seed: u64, limits: Limits) -> Fixture {
        let clock = Arc::new(ManualClock::new(0));
        let handler = FakeHandler::new();
        let registry = Arc::new(Registry::new());
        let services = handler.services(limits, clock.clone(), &registry);
        Fixture {
            runtime: Arc::new(SimRuntime::new(seed, clock.clone())),
            clock,
            network: MemoryNetwork::new(),
            handler,
            services,
            registry,
        }
    }

    async fn start(&self) -> Server {
        let runtime: Arc<dyn Runtime> = self.runtime.clone();
        Server::start(&self.network, runtime, ADDRESS, self.services.clone()).await.unwrap()
    }
}

/// Runs a scenario on simulated time and returns its result and trace hash.
fn simulate<T, F>(seed: u64, limits: Limits, scenario: impl FnOnce(Arc<Fixture>) -> F) -> (T, u64)
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let fixture = Arc::new(Fixture::new(seed, limits));
    let output = fixture.runtime.block_on(POLLS_MAX, scenario(fixture.clone())).unwrap();
    (output, fixture.runtime.trace_hash())
}

#[test]
fn concurrent_clients_are_served_deterministically() {
    let run = |seed| {
        simulate(seed, Limits::default(), |fixture| async move {
            let server = fixture.start().await;
            // Advance the commit log watermark with a delay.
            let log_fixture = fixture.clone();
            fixture.runtime.spawn(
                "log",
                Box::pin(async move {
                    for position in 1..=200 {
                        log_fixture.runtime.sleep(Duration::from_micros(300)).await;
                        log_fixture.handler.advance_watermark(position);
                    }
                }),
            );
            let mut clients = Vec::new();
            for version in ProtocolVersion::ALL {
                clients.push(TestClient::connect(&fixture.network, &server, version).await);
            }
            for stream in 0..100_i16 {
                for client in &mut clients {
                    let text = if stream % 2 == 0 { "hold 150" } else { "rows 500" };
                    client.query(stream, text).await;
                }
            }
            for client in &mut clients {
                let mut streams = Vec::new();
                while streams.len() < 100 {
                    streams.push(client.receive().await.unwrap().unwrap().0);
                }
                // Responses that were not held arrive first.
                assert!(streams[..50].iter().all(|stream| stream % 2 == 1));
                streams.sort_unstable();
                assert_eq!(streams, (0..100).collect::<Vec<_>>());
            }
            assert_eq!(server.connections(), 3);
            let text = fixture.registry.render();
            for line in [
                "helenus_connections 3",
                "helenus_connections_accepted_total 3",
                "helenus_request_seconds_count{kind=\"query\",work=\"other\"} 300",
                "helenus_error_responses_total 0",
            ] {
                assert!(text.contains(&format!("{line}\n")), "{line}\n{text}");
            }
        })
        .1
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

#[test]
fn silent_connection_times_out() {
    let ((), _) = simulate(1, Limits::default(), |fixture| async move {
        let server = fixture.start().await;
        let mut silent_stream = fixture.network.connect(server.address()).await.unwrap();
        let mut buffer = BytesMut::new();
        let read = poll_fn(|context| silent_stream.poll_read(context, &mut buffer, 100)).await;
        assert_eq!(read.unwrap(), 0);
        let timeout = Limits::default().config.startup_timeout;
        assert!((timeout..timeout * 2).contains(&fixture.clock.monotonic()));
    });
}

#[test]
fn disconnect_cancels_deferred_requests() {
    let ((), _) = simulate(1, Limits::default(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        for stream in 0..5 {
            client.query(stream, "later").await;
        }
        client.query(5, "void").await;
        assert_eq!(client.receive().await.unwrap(), Some((5, VOID)));
        assert_eq!(fixture.handler.deferred_count(), 5);
        drop(client);
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!((fixture.handler.deferred_count(), server.connections()), (0, 0));
    });
}

#[test]
fn deferred_responses_reach_the_socket() {
    let ((), _) = simulate(1, Limits::default(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V5).await;
        // Enough to queue many completed responses at once.
        for stream in 0..200 {
            client.query(stream, if stream == 9 { "later panic" } else { "later" }).await;
        }
        client.query(200, "void").await;
        assert_eq!(client.receive().await.unwrap(), Some((200, VOID)));
        for _ in 0..200 {
            fixture.handler.complete_deferred(0);
        }
        let mut streams = Vec::new();
        while streams.len() < 200 {
            let (stream, response) = client.receive().await.unwrap().unwrap();
            if stream == 9 {
                assert_eq!(error_message(&response), "internal error: injected deferred panic");
            }
            streams.push(stream);
        }
        streams.sort_unstable();
        assert_eq!(streams, (0..200).collect::<Vec<_>>());
    });
}

#[test]
fn queued_responses_are_sent_when_output_drains() {
    // Each response exceeds the output limit and the socket buffer, so later ones must wait. The
    // connection is draining, so no new request wakes it.
    let limits = Limits { output_bytes_max: 1000, ..Limits::default() };
    let ((), _) = simulate(1, limits, |fixture| async move {
        let server = Arc::new(fixture.start().await);
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        for stream in 0..4 {
            client.query(stream, "later 100000").await;
        }
        fixture.runtime.sleep(Duration::from_millis(1)).await;
        let server_handle = server.clone();
        fixture.runtime.spawn("stop", Box::pin(async move { server_handle.stop().await }));
        for _ in 0..4 {
            fixture.handler.complete_deferred(0);
        }
        for _ in 0..4 {
            fixture.runtime.sleep(Duration::from_millis(1)).await;
            assert!(client.receive().await.unwrap().is_some());
        }
        assert_eq!(client.receive().await.unwrap(), None);
    });
}

#[test]
fn unread_responses_pause_reading() {
    let limits = Limits { output_bytes_max: 50_000, ..Limits::default() };
    let ((), _) = simulate(1, limits, |fixture| async move {
        let server = fixture.start().await;
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V3).await;
        let options = QueryOptions::default();
        for stream in 0..1000 {
            let query = Request::Query(Query { text: "rows 10000", options });
            client.0.queue_with_id(stream, &query, false);
        }
        // Write as much as the server accepts, without reading any response.
        for _ in 0..100 {
            fixture.runtime.sleep(Duration::from_millis(1)).await;
            if let Poll::Ready(result) = poll_fn(|c| Poll::Ready(client.0.poll_flush(c))).await {
                result.unwrap();
            }
        }
        let calls = fixture.handler.calls.load(Ordering::SeqCst);
        assert!(calls < 1000, "{calls} requests executed for a client that is not reading");
        // All responses arrive once the client reads.
        for _ in 0..calls {
            assert!(client.receive().await.unwrap().is_some());
        }
    });
}

#[test]
fn connections_beyond_limit_are_rejected() {
    let limits = Limits {
        config: LimitsConfig { connections_max: 2, ..LimitsConfig::default() },
        ..Limits::default()
    };
    let ((), _) = simulate(1, limits, |fixture| async move {
        let server = fixture.start().await;
        let first = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        let _second = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        let mut third = fixture.network.connect(server.address()).await.unwrap();
        let mut buffer = BytesMut::new();
        let read = poll_fn(|context| third.poll_read(context, &mut buffer, 100)).await;
        assert_eq!(read.unwrap(), 0);
        drop(first);
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
    });
}

#[test]
fn shutdown_completes_accepted_requests() {
    let ((), _) = simulate(1, Limits::default(), |fixture| async move {
        let server = Arc::new(fixture.start().await);
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        client.query(1, "hold 1").await;
        client.query(2, "later").await;
        fixture.runtime.sleep(Duration::from_millis(1)).await;
        let (server_handle, log_fixture) = (server.clone(), fixture.clone());
        fixture.runtime.spawn("stop", Box::pin(async move { server_handle.stop().await }));
        fixture.runtime.spawn(
            "log",
            Box::pin(async move {
                log_fixture.runtime.sleep(Duration::from_millis(1)).await;
                log_fixture.handler.advance_watermark(1);
                log_fixture.handler.complete_deferred(0);
            }),
        );
        let mut streams = Vec::new();
        while let Ok(Some((stream, response))) = client.receive().await {
            assert_eq!(response, VOID);
            streams.push(stream);
        }
        streams.sort_unstable();
        assert_eq!(streams, [1, 2]);
        assert!(fixture.network.connect(server.address()).await.is_err());
    });
}

#[test]
fn serves_requests_over_tcp() {
    let runtime = Arc::new(TokioRuntime::new(2).unwrap());
    let handler = FakeHandler::new();
    let clock = Arc::new(ManualClock::new(0));
    let services = handler.services(Limits::default(), clock, &Registry::new());
    let server_runtime: Arc<dyn Runtime> = runtime.clone();
    runtime.block_on(async move {
        let server = Server::start(&TokioNetwork, server_runtime, ADDRESS, services).await.unwrap();
        for version in ProtocolVersion::ALL {
            let mut client = TestClient::connect(&TokioNetwork, &server, version).await;
            for round in 0..20 {
                client.query(1, "rows 300000").await;
                client.query(2, &format!("hold {}", round + 1)).await;
                client.query(3, "later").await;
                while handler.deferred_count() == 0 {
                    std::thread::yield_now();
                }
                handler.advance_watermark(round + 1);
                handler.complete_deferred(0);
                let mut streams = Vec::new();
                while streams.len() < 3 {
                    streams.push(client.receive().await.unwrap().unwrap().0);
                }
                streams.sort_unstable();
                assert_eq!(streams, [1, 2, 3]);
            }
        }
        server.stop().await;
        assert_eq!(server.connections(), 0);
    });
}
