//! Requests, responses and one-way messages between healthy nodes.

use helenus_gossip::HostId;

use super::*;

fn session_id(message: &IncomingMessage) -> Option<[u8; 16]> {
    message.trace.as_ref().map(|span| span.context().session_id)
}

enum Write {}

impl Rpc for Write {
    const VERB: Verb = Verb::Mutation;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Ack;
}

#[test]
fn request_round_trips_with_peer_identity() {
    let fixture = Fixture::new(1);
    let env = fixture.clone();
    fixture.run(async move {
        let (a, b) = (env.node(1).await, env.node(2).await);
        assert_eq!(a.request(2, Verb::Read, b"hello").await, ok(b"hello"));
        assert_eq!(b.request(1, Verb::Read, b"").await, ok(b""));
        let (peer, message) = b.handler.received.lock()[0].clone();
        assert_eq!(peer.host_id, HostId([1; 16]));
        assert_eq!((peer.address, peer.cluster_id), (address(1), Some(CLUSTER)));
        assert_eq!((peer.remote.ip(), peer.channel), (ip(1), Channel::Normal));
        assert_eq!((message.verb, message.is_request), (Verb::Read, true));
        let remaining = message.deadline - env.now();
        assert!(
            remaining > Duration::from_millis(1900) && remaining <= Duration::from_secs(2),
            "{remaining:?}"
        );
        let peer = a.internode.peer(&target(2)).unwrap();
        assert_eq!((peer.host_id, peer.feature_level), (HostId([2; 16]), 1));
        assert_eq!(a.internode.peer(&target(3)), None);
        env.clock.set_wall_micros(1_700_000_000_000_000);
        let deadline = a.internode.deadline(Duration::from_secs(2));
        let clock = a.internode.call(&target(2), Ping, deadline, None).await.unwrap().wall_micros;
        assert_eq!(clock.div_euclid(1_000_000), 1_700_000_000, "ping bypasses the handler");
        assert_eq!(b.handler.received().len(), 1);
    });
}

/// Collects responses from several nodes.
#[derive(Default)]
struct ResponseCollector {
    responses: Mutex<Vec<(u32, Result<Bytes, RequestError>)>>,
    changed: Signal,
}

impl ResponseCallback for ResponseCollector {
    fn respond(&self, tag: u32, response: Result<Bytes, RequestError>) {
        self.responses.lock().push((tag, response));
        self.changed.notify_all();
    }
}

impl ResponseCollector {
    /// Waits for `count` responses and returns them sorted by tag.
    async fn wait_for(&self, count: usize) -> Vec<(u32, Result<Bytes, RequestError>)> {
        loop {
            let version = self.changed.version();
            if self.responses.lock().len() >= count {
                break;
            }
            self.changed.changed_since(version).await;
        }
        let mut responses = std::mem::take(&mut *self.responses.lock());
        responses.sort_by_key(|(tag, _)| *tag);
        responses
    }
}

#[test]
fn one_callback_receives_responses_of_three_replicas() {
    let fixture = Fixture::new(2);
    let env = fixture.clone();
    fixture.run(async move {
        let a = env.node(1).await;
        let replicas = [env.node(2).await, env.node(3).await, env.node(4).await];
        let collector = Arc::new(ResponseCollector::default());
        let request = Encoded::<Write>::from_bytes(Bytes::from_static(b"row"));
        let deadline = a.internode.deadline(Duration::from_secs(1));
        let trace = new_tracer().begin([7; 16], None, "QUERY");
        for node in 2..=4 {
            let callback = Callback::new(collector.clone(), u32::from(node));
            a.internode
                .call_with(&target(node), request.clone(), deadline, Some(&trace), callback)
                .unwrap();
        }
        let responses = collector.wait_for(3).await;
        assert_eq!(responses, [2, 3, 4].map(|tag| (tag, ok(b"row"))));
        assert!(
            replicas.iter().all(|node| session_id(&node.handler.received()[0]) == Some([7; 16]))
        );
    });
}

#[test]
fn one_way_messages_keep_their_order_and_share_frames() {
    let fixture = Fixture::new(3);
    let env = fixture.clone();
    fixture.run(async move {
        let (a, b) = (env.node(1).await, env.node(2).await);
        assert!(a.request(2, Verb::Ping, b"").await.is_ok());
        let writes = a.writes.load(Ordering::SeqCst);
        for n in 0..500_u32 {
            a.send(2, Verb::Gossip, &n.big_endian()).unwrap();
        }
        assert!(a.request(2, Verb::Ping, b"").await.is_ok());
        let received = b.handler.payloads();
        assert_eq!(received.len(), 500);
        let indexed_payloads = received.iter().enumerate();
        assert!(indexed_payloads.clone().all(|(n, p)| p[..] == (n as u32).big_endian()[..]));
        assert!(b.handler.received().iter().all(|message| !message.is_request));
        // Messages queued together are written together.
        let writes = a.writes.load(Ordering::SeqCst) - writes;
        assert!(writes <= 3, "{writes} writes for 501 messages");
        assert_eq!(b.metrics.received[0].get(), 502);
        assert_eq!(a.metrics.sent[0].get(), 502);
    });
}

trait ToBytes {
    fn big_endian(self) -> Vec<u8>;
}

impl ToBytes for u32 {
    fn big_endian(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u32_be(self);
        bytes
    }
}

#[test]
fn responses_share_frames() {
    let fixture = Fixture::new(4);
    let env = fixture.clone();
    fixture.run(async move {
        let (a, b) = (env.node(1).await, env.node(2).await);
        assert!(a.request(2, Verb::Ping, b"").await.is_ok());
        assert!(a.request(2, Verb::Read, b"").await.is_ok());
        let writes = b.writes.load(Ordering::SeqCst);
        let responses: Vec<ResponseFuture> =
            (0..64).map(|n| a.request(2, Verb::Read, &[n; 200])).collect();
        for (n, response) in (0..64).zip(responses) {
            assert_eq!(response.await, ok(&[n; 200]));
        }
        let writes = b.writes.load(Ordering::SeqCst) - writes;
        assert!(writes <= 2, "{writes} writes for 64 responses");
    });
}

#[test]
fn large_messages_use_separate_connection() {
    let fixture = Fixture::new(5);
    let env = fixture.clone();
    fixture.run(async move {
        for compression in [false, true] {
            let scope = if compression { CompressionScope::All } else { CompressionScope::None };
            let limits = Limits { compression: scope, ..Limits::default() };
            let base = if compression { 10 } else { 20 };
            let a = env.node_with(identity(base), limits.clone(), TestHandler::echo()).await;
            let b = env.node_with(identity(base + 1), limits.clone(), TestHandler::echo()).await;
            let destination = base + 1;
            let large: Vec<u8> = (0..16 << 20).map(|n| (n / 64 * 7) as u8).collect();
            let large = a.request_with_timeout(destination, Verb::Mutation, &large, 60_000);
            let small_response = a.request(destination, Verb::Mutation, b"small").await;
            assert_eq!(small_response, ok(b"small"));
            if !compression {
                let received = b.handler.payloads();
                assert!(received == [&b"small"[..]], "the small message overtakes the large one");
            }
            let reply = large.await.unwrap();
            assert_eq!(reply.len(), 16 << 20);
            assert!(reply.iter().enumerate().all(|(n, byte)| *byte == (n / 64 * 7) as u8));
            let received = b.handler.received.lock().clone();
            let channel =
                |(peer, message): &(Peer, IncomingMessage)| (peer.channel, message.payload.len());
            let mut channels: Vec<_> = received.iter().map(channel).collect();
            channels.sort_unstable();
            assert_eq!(channels, [(Channel::Normal, 5), (Channel::Large, 16 << 20)]);
            let wire_bytes = a.metrics.sent_bytes[Channel::Large.index()].get();
            assert_eq!(wire_bytes < 8 << 20, compression, "{wire_bytes} bytes");
            assert_eq!(b.internode.reserved_receive_bytes(), 0);
            let too_large = vec![0; limits.message_bytes_max + 1];
            let result = a.request(destination, Verb::Mutation, &too_large).await;
            assert!(matches!(result, Err(RequestError::TooLarge { .. })), "{result:?}");
        }
    });
}

/// Models a page with a row grown by many writes. Covers both immediate and held responses.
#[test]
fn response_may_exceed_message_size() {
    let fixture = Fixture::new(8);
    let env = fixture.clone();
    fixture.run(async move {
        let a = env.node(1).await;
        let row: Vec<u8> = (0..40 << 20).map(|n| (n / 64 * 7) as u8).collect();
        let large_row = row.clone();
        let handler_fn: HandlerFn = Box::new(move |message, reply| {
            reply.put_bytes(if message.payload.is_empty() { b"short" } else { &large_row });
            HandlerOutcome::Responded { hold_until: message.payload.first().map(|n| u64::from(*n)) }
        });
        let b = env.node_with(identity(2), Limits::default(), TestHandler::new(handler_fn)).await;
        let payloads = [&[0][..], &[3], &[], &[3]];
        let [immediate_response, held_response, short_response, second_held_response] =
            payloads.map(|payload| a.request_with_timeout(2, Verb::Read, payload, 60_000));
        assert!(immediate_response.await.unwrap() == row);
        b.handler.set_watermark(3);
        assert!(held_response.await.unwrap() == row && second_held_response.await.unwrap() == row);
        assert_eq!(short_response.await, ok(b"short"));
        assert_eq!(a.outbound(Channel::Normal).opened, 1);
    });
}

#[test]
fn handler_failures_affect_only_their_request() {
    let fixture = Fixture::new(6);
    let env = fixture.clone();
    fixture.run(async move {
        let a = env.node(1).await;
        let handler_fn: HandlerFn = Box::new(|message, reply| match &message.payload[..] {
            b"fail" => {
                reply.put_bytes(b"partial response");
                reply.fail(&Failure::new(Failure::FIRST_VERB_CODE + 1, "no such table"));
                reply.put_bytes(b"ignored");
                HandlerOutcome::RESPONDED
            }
            b"panic" => {
                reply.put_bytes(b"partial response");
                panic!("injected fault")
            }
            b"panic later" => HandlerOutcome::Pending(Box::pin(async { panic!("injected fault") })),
            b"too much" => {
                reply.put_bytes(&vec![0; (17 << 20) + 1]);
                HandlerOutcome::RESPONDED
            }
            b"later" => HandlerOutcome::Pending(Box::pin(async {
                Response { result: Ok(Bytes::from_static(b"now")), hold_until: None }
            })),
            _ => HandlerOutcome::RESPONDED,
        });
        let limits = Limits { reassembly_bytes_max: 17 << 20, ..Limits::default() };
        let b = env.node_with(identity(2), limits, TestHandler::new(handler_fn)).await;
        let cases: [&[u8]; 6] =
            [b"fail", b"panic", b"panic later", b"too much", b"later", b"empty"];
        let responses = cases.map(|case| a.request(2, Verb::Read, case));
        let mut codes = Vec::new();
        for response in responses {
            codes.push(match response.await {
                Ok(reply) => Err(reply),
                Err(RequestError::Failed(failure)) => Ok(failure.code),
                Err(error) => panic!("{error}"),
            });
        }
        assert_eq!(codes[0], Ok(Failure::FIRST_VERB_CODE + 1));
        assert_eq!(codes[1..4], [3, 3, 4].map(Ok));
        assert_eq!(codes[4..], [Err(Bytes::from_static(b"now")), Err(Bytes::new())]);
        assert_eq!(b.metrics.panics.get(), 2);
        assert_eq!(a.outbound(Channel::Normal).opened, 1);
    });
}

#[test]
fn non_member_is_limited_to_pre_membership_verbs() {
    let fixture = Fixture::new(7);
    let env = fixture.clone();
    fixture.run(async move {
        let unjoined = NodeIdentity { cluster_id: None, ..identity(1) };
        let a = env.node_with(unjoined, Limits::default(), TestHandler::echo()).await;
        let b = env.node(2).await;
        assert_eq!(a.request(2, Verb::Join, b"me").await, ok(b"me"));
        for (from, to, verb) in [(&a, 2, Verb::Mutation), (&b, 1, Verb::Metadata)] {
            let result = from.request(to, verb, b"").await;
            let is_expected = matches!(&result, Err(RequestError::Failed(failure))
                if failure.code == Failure::NOT_A_MEMBER);
            assert!(is_expected, "{result:?}");
        }
        a.internode.set_cluster(CLUSTER);
        env.sleep(100).await;
        assert_eq!(a.request(2, Verb::Mutation, b"x").await, ok(b"x"));
        assert_eq!(b.request(1, Verb::Metadata, b"y").await, ok(b"y"));
    });
}

#[test]
fn simulation_is_deterministic() {
    let run = |seed| {
        let fixture = Fixture::new(seed);
        let env = fixture.clone();
        let outcome = fixture.run(async move {
            let (a, b) = (env.node(1).await, env.node(2).await);
            for n in 0..50 {
                let responses =
                    (a.request(2, Verb::Read, &[n]), b.request(1, Verb::Mutation, &[n]));
                assert_eq!((responses.0.await, responses.1.await), (ok(&[n]), ok(&[n])));
            }
            env.network.reset(ip(1), ip(2));
            let mut failed_requests = 0;
            while a.request(2, Verb::Read, b"").await.is_err() {
                failed_requests += 1;
                env.sleep(20).await;
            }
            (failed_requests, env.now())
        });
        (outcome, fixture.runtime.trace_hash())
    };
    assert_eq!(run(8), run(8));
    assert_ne!(run(8), run(9));
}

#[test]
fn forwarded_request_is_sent_once_and_each_node_responds() {
    let fixture = Fixture::new(12);
    let env = fixture.clone();
    fixture.run(async move {
        let fixture = env;
        let a = fixture.node(1).await;
        let handler_fn: HandlerFn = Box::new(|_, reply| {
            reply.fail(&Failure::new(Failure::FIRST_VERB_CODE + 1, "no such table"));
            HandlerOutcome::RESPONDED
        });
        let b = fixture.node(2).await;
        let c =
            fixture.node_with(identity(3), Limits::default(), TestHandler::new(handler_fn)).await;
        let collector = Arc::new(ResponseCollector::default());
        let send_forwarded = |recipients: &[u8], payload: &'static [u8]| {
            let request = Encoded::<Write>::from_bytes(payload);
            let deadline = a.internode.deadline(Duration::from_secs(1));
            let trace = new_tracer().begin([7; 16], None, "QUERY");
            let forwarded = ForwardingInfo {
                callback: collector.clone(),
                nodes: recipients.iter().map(|node| (target(*node), u32::from(*node))).collect(),
                deadline: a.internode.deadline(Duration::from_millis(500)),
            };
            let callback = Callback {
                handler: collector.clone(),
                tag: 2,
                defer_flush: true,
                forwarding: Some(forwarded),
            };
            a.internode.call_with(&target(2), request, deadline, Some(&trace), callback).unwrap();
            a.internode.flush();
        };
        // Node 4 does not exist.
        send_forwarded(&[3, 4], b"row");
        let responses = collector.wait_for(3).await;
        assert_eq!(responses[0], (2, ok(b"row")));
        let code = |index: usize| match &responses[index] {
            (tag, Err(RequestError::Failed(failure))) => (*tag, failure.code),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            code(1),
            (3, Failure::FIRST_VERB_CODE + 1),
            "the recipient's failure is preserved"
        );
        assert_eq!(code(2), (4, Failure::FORWARDING_FAILED));
        let received = c.handler.received.lock().clone();
        assert_eq!(
            (received.len(), received[0].0.host_id, session_id(&received[0].1)),
            (1, HostId([2; 16]), Some([7; 16]))
        );
        assert_eq!((a.metrics.sent[1].get(), b.metrics.forwarded.get()), (1, 2));

        // The forwarding node dies: every request fails, by its deadline at the latest.
        fixture.network.kill(ip(2));
        send_forwarded(&[3, 4], b"lost");
        let start = fixture.now();
        let responses = collector.wait_for(3).await;
        let is_failed = |(_, reply): &(u32, Result<Bytes, RequestError>)| reply.is_err();
        assert!(responses.iter().all(is_failed), "{responses:?}");
        assert!(fixture.now() - start <= Duration::from_millis(1100));
    });
}
