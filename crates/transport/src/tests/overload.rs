//! Overload tests: memory stays bounded and well-behaved clients are still served.

use super::*;
use crate::memory::BASE_BYTES;

/// Returns limits with a 4 MiB pool shared by 100 connections.
fn tight_limits() -> Limits {
    Limits {
        config: LimitsConfig {
            connections_max: 100,
            bytes_in_flight_max: (100 * BASE_BYTES + (4 << 20)).into(),
            stall_timeout: Duration::from_secs(5),
            ..LimitsConfig::default()
        },
        output_bytes_max: 256 << 10,
        ..Limits::default()
    }
}

async fn flooding_client(fixture: &Fixture, server: &Server) -> TestClient {
    let mut client = TestClient::connect(&fixture.network, server, ProtocolVersion::V4).await;
    for stream in 0..100 {
        client.query(stream, "rows 50000").await;
    }
    client
}

#[test]
fn stalled_clients_are_closed_without_blocking_others() {
    let ((), _) = simulate(1, tight_limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut healthy_client =
            TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        let mut flooding_clients = Vec::new();
        for _ in 0..40 {
            flooding_clients.push(flooding_client(&fixture, &server).await);
        }
        fixture.runtime.sleep(Duration::from_millis(10)).await;
        let memory = fixture.services.memory.clone();
        assert!(memory.is_low());
        // Each connection may exceed the limit by one small response.
        assert!(memory.reserved() <= (4 << 20) + 40 * (64 << 10), "{}", memory.reserved());
        for _ in 0..100 {
            healthy_client.query(1, "rows 1000").await;
            assert!(matches!(
                healthy_client.receive().await.unwrap(),
                Some((1, Response::Result(_)))
            ));
        }
        assert_eq!(server.connections(), 41);
        let metrics = &fixture.services.metrics;
        assert!(metrics.paused.get() > 0, "some connections are paused");
        assert!(metrics.overloaded.get() > 0, "others receive OVERLOADED");
        // A large request is rejected until the stalled connections are closed.
        let mut rejected = 0;
        loop {
            healthy_client.query(1, "rows 900000").await;
            match healthy_client.receive().await.unwrap() {
                Some((1, Response::Error(_))) => rejected += 1,
                Some((1, Response::Result(_))) => break,
                other => panic!("{other:?}"),
            }
            fixture.runtime.sleep(Duration::from_millis(500)).await;
        }
        assert!((2..40).contains(&rejected), "{rejected}");
        assert!(metrics.stalled.get() > 0);
        drop(flooding_clients);
        fixture.runtime.sleep(Duration::from_secs(3)).await;
        assert_eq!((memory.reserved(), metrics.paused.get()), (0, 0));
    });
}

#[test]
fn slow_reader_is_not_closed() {
    let ((), _) = simulate(2, tight_limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut slow_clients = Vec::new();
        for _ in 0..40 {
            slow_clients.push(flooding_client(&fixture, &server).await);
        }
        fixture.runtime.sleep(Duration::from_millis(10)).await;
        assert!(fixture.services.memory.is_low());
        for _ in 0..15 {
            fixture.runtime.sleep(Duration::from_secs(1)).await;
            for client in &mut slow_clients {
                // Read several responses, because some are short errors and many of those fit in
                // the client's buffer.
                for _ in 0..5 {
                    assert!(client.receive().await.unwrap().is_some());
                }
            }
        }
        assert_eq!(server.connections(), 40);
    });
}

#[test]
fn blocked_request_resumes_when_memory_is_freed() {
    let ((), _) = simulate(3, tight_limits(), |fixture| async move {
        let server = fixture.start().await;
        // Disable compression so that the request stays large.
        let codec = ClientCodec::new(ProtocolVersion::V4, false);
        let mut blocked_client = TestClient::connect_with(&fixture.network, &server, codec).await;
        let mut flooding_clients = Vec::new();
        for _ in 0..40 {
            flooding_clients.push(flooding_client(&fixture, &server).await);
        }
        fixture.runtime.sleep(Duration::from_millis(10)).await;
        let finished = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let finished_flag = finished.clone();
        let long_statement = format!("void{}", " ".repeat(500_000));
        fixture.runtime.spawn(
            "waiter",
            Box::pin(async move {
                blocked_client.query(1, &long_statement).await;
                assert_eq!(blocked_client.receive().await.unwrap(), Some((1, VOID)));
                finished_flag.store(true, Ordering::SeqCst);
            }),
        );
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert!(!finished.load(Ordering::SeqCst), "no memory is available yet");
        flooding_clients.truncate(5);
        fixture.runtime.sleep(Duration::from_millis(10)).await;
        assert!(finished.load(Ordering::SeqCst));
    });
}

#[test]
fn idle_connection_releases_memory() {
    let ((), _) = simulate(4, tight_limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        for _ in 0..3 {
            client.query(1, "rows 60000").await;
            client.query(2, "void").await;
            assert!(client.receive().await.unwrap().is_some());
            assert!(client.receive().await.unwrap().is_some());
            assert!(fixture.services.memory.reserved() > 0);
            fixture.runtime.sleep(Duration::from_secs(3)).await;
            assert_eq!(fixture.services.memory.reserved(), 0);
        }
    });
}
