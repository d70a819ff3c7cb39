//! Saturated connections: offloading of reads and commutative writes.

use super::*;

fn limits() -> Limits {
    Limits { offloaded_batches_max: 4, ..Limits::default() }
}

impl TestClient {
    /// Sends the statements in one write, with their indexes as stream ids.
    pub(super) async fn pipeline(&mut self, statements: &[&str]) {
        for (stream, text) in (0..).zip(statements) {
            let query = Query { text, options: QueryOptions::default() };
            self.0.queue_with_id(stream, &Request::Query(query), false);
        }
        self.0.flush().await.unwrap();
    }

    /// Returns `count` responses, ordered by stream id.
    pub(super) async fn receive_all(&mut self, count: usize) -> Vec<Response> {
        let mut responses = std::collections::BTreeMap::new();
        for _ in 0..count {
            let (stream, response) = self.receive().await.unwrap().unwrap();
            assert!(responses.insert(stream, response).is_none());
        }
        responses.into_values().collect()
    }

    pub(super) async fn run_rounds(&mut self, rounds: usize, statements: &[&str]) {
        for _ in 0..rounds {
            self.pipeline(statements).await;
            assert!(self.receive_all(statements.len()).await.iter().all(|r| *r == VOID));
        }
    }
}

/// Returns a client whose next backlog of reads is offloaded in batches of four.
async fn saturated_client(
    fixture: &Fixture,
    server: &Server,
    version: ProtocolVersion,
) -> TestClient {
    let mut client = TestClient::connect(&fixture.network, server, version).await;
    client.run_rounds(500, &["read 50 void"]).await;
    assert_eq!(fixture.services.metrics.offloaded.get(), 0, "lone requests stay inline");
    client
}

#[test]
fn light_load_small_backlogs_and_ordered_writes_stay_inline() {
    simulate(1, limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = TestClient::connect(&fixture.network, &server, ProtocolVersion::V4).await;
        for _ in 0..50 {
            client.run_rounds(1, &["read 10 void"; 128]).await;
            fixture.runtime.sleep(Duration::from_millis(1)).await;
        }
        client.run_rounds(300, &["read 10 void"; 16]).await;
        client.run_rounds(30, &["read 1000 void"]).await;
        fixture.runtime.sleep(Duration::from_millis(50)).await;
        client.run_rounds(10, &["write 100 void"; 64]).await;
        assert_eq!(fixture.services.metrics.offloaded.get(), 0);
    });
}

#[test]
fn saturated_connection_offloads_deterministically_until_load_drops() {
    let run = |version| {
        simulate(2, limits(), move |fixture| async move {
            let server = fixture.start().await;
            let codec = ClientCodec::new(version, false);
            let mut client = TestClient::connect_with(&fixture.network, &server, codec).await;
            client.run_rounds(50, &["read 20 void"; 80]).await;
            let metrics = &fixture.services.metrics;
            let offloaded = metrics.offloaded.get();
            assert!(offloaded > 2_000, "{offloaded}");
            assert_eq!((metrics.completed_total(), metrics.deferred.get()), (4_000, 0));
            fixture.runtime.sleep(Duration::from_secs(3)).await;
            assert_eq!(fixture.services.memory.reserved(), 0);
            client.run_rounds(1, &["read 20 void"; 80]).await;
            assert_eq!(metrics.offloaded.get(), offloaded);
        })
    };
    for version in ProtocolVersion::ALL {
        assert_eq!(run(version), run(version));
    }
}

#[test]
fn backlog_beyond_the_batch_limit_waits_instead_of_running_inline() {
    simulate(7, limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = saturated_client(&fixture, &server, ProtocolVersion::V4).await;
        client.run_rounds(1, &["read 50 void"; 128]).await;
        let offloaded = fixture.services.metrics.offloaded.get();
        assert!(offloaded > 120, "{offloaded}");
    });
}

#[test]
fn offloaded_reads_use_the_keyspace_at_their_position() {
    simulate(3, limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = saturated_client(&fixture, &server, ProtocolVersion::V4).await;
        let read = "read 50 keyspace";
        client.pipeline(&["use a", read, read, "use b", read, read, read, read, read, read]).await;
        let responses = client.receive_all(10).await;
        assert!(responses[1..3].iter().all(|response| error_message(response) == "a"));
        assert!(responses[4..].iter().all(|response| error_message(response) == "b"));
        assert_eq!(fixture.services.metrics.offloaded.get(), 6);
    });
}

#[test]
fn offloaded_reads_are_held_deferred_and_drained() {
    simulate(4, limits(), |fixture| async move {
        let server = fixture.start().await;
        let mut client = saturated_client(&fixture, &server, ProtocolVersion::V5).await;
        client
            .pipeline(&["read 1 hold 5", "read 1 later", "read 1 panic", "read 1 silent", "void"])
            .await;
        let responses = client.receive_all(3).await;
        assert!(error_message(&responses[0]).contains("injected panic"));
        assert_eq!(fixture.services.metrics.offloaded.get(), 4);
        drop(server);
        fixture.runtime.sleep(Duration::from_millis(1)).await;
        fixture.handler.complete_deferred(0);
        assert_eq!(client.receive().await.unwrap(), Some((1, VOID)));
        fixture.handler.advance_watermark(5);
        assert_eq!(client.receive().await.unwrap(), Some((0, VOID)));
        assert_eq!(client.receive().await.unwrap(), None);
    });
}

#[test]
fn batches_pause_for_a_slow_client_and_end_with_the_connection() {
    for closes in [false, true] {
        simulate(5, limits(), move |fixture| async move {
            let server = fixture.start().await;
            let mut client = saturated_client(&fixture, &server, ProtocolVersion::V4).await;
            let calls = fixture.handler.calls.load(Ordering::SeqCst);
            client.pipeline(&["read 50 rows 300000"; 16]).await;
            fixture.runtime.sleep(Duration::from_millis(100)).await;
            let metrics = &fixture.services.metrics;
            assert_eq!(metrics.offloaded.get(), 16);
            assert!(fixture.handler.calls.load(Ordering::SeqCst) - calls <= 10);
            if !closes {
                let responses = client.receive_all(16).await;
                assert!(responses.iter().all(|response| matches!(response, Response::Result(_))));
            }
            drop(client);
            fixture.runtime.sleep(Duration::from_secs(3)).await;
            assert_eq!((fixture.services.memory.reserved(), metrics.deferred.get()), (0, 0));
        });
    }
}

#[test]
fn offloaded_writes_have_ordered_timestamps_and_precede_other_statements() {
    const BARRIER: i16 = 70;
    for version in ProtocolVersion::ALL {
        simulate(6, limits(), move |fixture| async move {
            let server = fixture.start().await;
            let mut client = TestClient::connect(&fixture.network, &server, version).await;
            let mut has_reordered = false;
            for _ in 0..20 {
                for stream in 0..200 {
                    let id = if stream == BARRIER { "void" } else { "write 50 void" };
                    let execute = cql_lite::wire::Execute {
                        id: id.as_bytes(),
                        result_metadata_id: Some(&[]),
                        options: QueryOptions::default(),
                    };
                    client.0.queue_with_id(stream, &Request::Execute(execute), false);
                }
                client.0.flush().await.unwrap();
                assert_eq!(client.receive_all(200).await, vec![VOID; 200]);
                let mut executed = std::mem::take(&mut *fixture.handler.executed.lock());
                assert_eq!(executed.len(), 200);
                assert!(executed.is_sorted_by_key(|(stream, _)| stream.cmp(&BARRIER)));
                has_reordered |= !executed.is_sorted();
                executed.sort_unstable();
                assert!(executed.is_sorted_by(|earlier, later| earlier.1 < later.1));
            }
            assert!(has_reordered);
        });
    }
}
