//! Foreign protocols, other clusters, newer versions, cloned nodes and corrupt input are rejected
//! without affecting other connections.

use std::future::poll_fn;

use helenus_gossip::{ClusterId, HostId};
use helenus_platform::net::write_all;

use super::*;
use crate::frame::tests::next_frame;
use crate::frame::{Decoded, FrameWriter};
use crate::message::{self, Message, MessageHeader, next_message};

fn hello(node: u8) -> Hello {
    let expected_host_id = Some(HostId([2; 16]));
    Hello {
        versions: SUPPORTED_VERSIONS,
        identity: identity(node),
        instance: 1,
        expected_host_id,
        channel: 2,
        cluster_name_crc: 0,
        nonce: None,
        codecs: Codecs::default(),
    }
}

fn encode(handshake: &Handshake) -> BytesMut {
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    out
}

fn encode_frame(messages: &[(u64, &[u8])]) -> BytesMut {
    let mut writer = FrameWriter::default();
    for (id, payload) in messages {
        let remaining = Duration::from_secs(5);
        let (verb, id, forward_to) = (Verb::Mutation as u8, Some(*id), Vec::new());
        let header = MessageHeader { verb, id, remaining, trace: None, forward_to };
        message::put_request(writer.begin(), &header, payload);
        writer.end();
    }
    writer.finish();
    BytesMut::from(writer.bytes())
}

impl Fixture {
    /// Sends `bytes` from 10.0.0.99 to node 2 and reads until the node closes the connection or
    /// three seconds pass. Returns the received bytes and whether the connection was closed.
    async fn exchange(&self, bytes: &[u8]) -> (BytesMut, bool) {
        let host = self.network.host(ip(99));
        let mut stream = host.connect(address(2)).await.unwrap();
        // Fails if the node has closed already.
        let _ = write_all(&mut *stream, bytes).await;
        let mut output = BytesMut::new();
        let mut timeout = self.runtime.sleep(Duration::from_secs(3));
        let closed = poll_fn(|context| {
            loop {
                match stream.poll_read(context, &mut output, 1 << 20) {
                    Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(true),
                    Poll::Ready(Ok(_)) => {}
                    Poll::Pending => return timeout.as_mut().poll(context).map(|()| false),
                }
            }
        });
        let closed = closed.await;
        (output, closed)
    }
}

fn rejection(mut output: BytesMut) -> Rejection {
    match Handshake::decode(&mut output) {
        Ok(Some(Handshake::Rejected(rejection))) => rejection,
        other => panic!("{other:?}"),
    }
}

#[test]
fn foreign_protocols_are_rejected_without_affecting_peers() {
    let fixture = Fixture::new(51);
    let env = fixture.clone();
    fixture.run(async move {
        let limits = Limits { handshakes_max: 3, ..Limits::default() };
        let b = env.node_with(identity(2), limits, TestHandler::echo()).await;
        for foreign_input in [
            &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..],
            b"\x04\x00\x00\x00\x05\x00\x00\x00\x00",
            b"HMNN\x01\xff\xff",
            b"",
            b"HMNN\x02\x00",
        ] {
            let (output, closed) = env.exchange(foreign_input).await;
            assert!(output.is_empty() && closed, "{foreign_input:?}");
        }
        assert_eq!(b.metrics.rejected.get(), 5);
        // Pending handshakes are limited in number and time out.
        let host = env.network.host(ip(99));
        let mut idle_streams = Vec::new();
        for _ in 0..10 {
            idle_streams.push(host.connect(address(2)).await.unwrap());
        }
        env.sleep(10).await;
        assert_eq!(b.metrics.rejected.get(), 12);
        // They cannot keep a peer out: it evicts one of them.
        let a = env.node(1).await;
        assert_eq!(a.request(2, Verb::Read, b"x").await, ok(b"x"));
        assert_eq!(b.metrics.rejected.get(), 13);
        env.sleep(3000).await;
        assert_eq!(b.metrics.rejected.get(), 15);
    });
}

#[test]
fn identity_mismatches_are_rejected_with_reason() {
    let fixture = Fixture::new(52);
    let env = fixture.clone();
    fixture.run(async move {
        let b = env.node(2).await;
        let foreign_identity = NodeIdentity { cluster_id: Some(ClusterId([9; 16])), ..identity(3) };
        let c = env.node_with(foreign_identity, Limits::default(), TestHandler::echo()).await;
        let error_text = |response| match response {
            Err(RequestError::Unreachable { reason: error_text, sent: false }) => error_text,
            other => panic!("{other:?}"),
        };
        let text = error_text(c.request(2, Verb::Gossip, b"").await);
        assert!(text.contains("belongs to cluster 09090909"), "{text}");
        assert!(text.contains("remove the address"), "{text}");
        assert_eq!(b.metrics.rejected.get(), 1);

        // The address belongs to a different host id.
        let d = env.unbound_node(identity(4), Limits::default(), TestHandler::echo());
        let wrong_host = Target { address: address(2), host_id: Some(HostId([5; 16])) };
        let deadline = d.internode.deadline(Duration::from_secs(1));
        let request = || OutgoingMessage::new(Verb::Read, 0, Bytes::new(), deadline);
        let text = error_text(d.internode.shared.request(&wrong_host, request(), None).await);
        assert!(text.contains("expected host"), "{text}");
        let any_host = Target { address: address(2), host_id: None };
        assert_eq!(d.internode.shared.request(&any_host, request(), None).await, ok(b""));

        // A cloned data directory, then a self-connection.
        let clone = NodeIdentity { address: address(6), ..identity(2) };
        let clone = env.unbound_node(clone, Limits::default(), TestHandler::echo());
        let text = error_text(clone.request(2, Verb::Gossip, b"").await);
        assert!(text.contains("a data directory was copied"), "{text}");
        let text = error_text(b.request(2, Verb::Gossip, b"").await);
        assert!(text.contains("its own address"), "{text}");
        assert!(b.handler.received().len() == 1);
    });
}

#[test]
fn third_node_rejects_clone_and_keeps_original() {
    let fixture = Fixture::new(53);
    let env = fixture.clone();
    fixture.run(async move {
        let (a, b) = (env.node(1).await, env.node(2).await);
        assert!(a.request(2, Verb::Read, b"").await.is_ok());
        let clone = NodeIdentity { address: address(7), ..identity(1) };
        let clone = env.unbound_node(clone, Limits::default(), TestHandler::echo());
        let result = clone.request(2, Verb::Read, b"copy").await;
        let Err(RequestError::Unreachable { reason, .. }) = result else { panic!("{result:?}") };
        assert!(reason.contains("belongs to a live node at 10.0.0.1:7000"), "{reason}");
        assert!(a.request(2, Verb::Read, b"").await.is_ok());
        assert_eq!(a.outbound(Channel::Normal).opened, 1);
        // A node that changed address is accepted once its old connections are idle.
        env.sleep(11_000).await;
        assert_eq!(clone.request(2, Verb::Read, b"moved").await, ok(b"moved"));
        assert_eq!(b.internode.connections().len(), 1);
    });
}

#[test]
fn incompatible_version_is_rejected_with_both_ranges() {
    let fixture = Fixture::new(54);
    let env = fixture.clone();
    fixture.run(async move {
        let b = env.node(2).await;
        let newer = Hello { versions: VersionRange { lowest: 5, highest: 6 }, ..hello(1) };
        let (output, closed) = env.exchange(&encode(&Handshake::Hello(newer))).await;
        let rejection = rejection(output);
        assert_eq!(rejection.reason, Some(RejectReason::VersionMismatch));
        assert!(
            rejection.text.contains("5 to 6") && rejection.text.contains("upgrade"),
            "{rejection:?}"
        );
        assert!(closed);
        // A newer node that still supports version 4 is accepted.
        let compatible = Hello { versions: VersionRange { lowest: 2, highest: 5 }, ..hello(1) };
        let mut bytes = encode(&Handshake::Hello(compatible));
        bytes.extend_from_slice(&encode_frame(&[(8, b"row")]));
        let (mut output, closed) = env.exchange(&bytes).await;
        assert!(!closed);
        let welcome = Handshake::decode(&mut output).unwrap();
        let is_expected =
            matches!(&welcome, Some(Handshake::Welcome(welcome)) if welcome.version == 4);
        assert!(is_expected, "{welcome:?}");
        let Ok(Decoded::Body(mut body)) = next_frame(&mut output, 1000) else { panic!("no frame") };
        let response = next_message(&mut body);
        assert_eq!(response, Ok(Some(Message::Response(8, Ok(Bytes::from_static(b"row"))))));
        assert_eq!(b.handler.payloads(), [&b"row"[..]]);
    });
}

/// Returns node 1's byte stream to node 2: a HELLO and two frames with three requests.
fn client_stream() -> BytesMut {
    let mut stream = encode(&Handshake::Hello(hello(1)));
    stream.extend_from_slice(&encode_frame(&[(1, b"one"), (2, b"two")]));
    stream.extend_from_slice(&encode_frame(&[(3, b"three")]));
    stream
}

#[test]
fn corrupt_request_closes_connection() {
    let valid = client_stream();
    for bit in 0..valid.len() * 8 {
        let mut corrupted = valid.clone();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        let fixture = Fixture::new(bit as u64);
        let env = fixture.clone();
        fixture.run(async move {
            let b = env.node(2).await;
            let (_, closed) = env.exchange(&corrupted).await;
            assert!(closed, "flip of bit {bit} was not detected");
            let received = b.handler.payloads();
            let expected = [&b"one"[..], b"two", b"three"];
            assert!(
                received.len() < 3 && received[..] == expected[..received.len()],
                "bit {bit}: {received:?}"
            );
            assert_eq!(b.metrics.rejected.get() + b.metrics.corrupted.get(), 1, "bit {bit}");
        });
    }
}

#[test]
fn corrupt_response_closes_connection() {
    let welcome =
        Welcome { version: 4, identity: identity(2), instance: 9, codecs: Default::default() };
    let mut valid = encode(&Handshake::Welcome(welcome));
    let handshake_len = valid.len();
    let mut writer = FrameWriter::default();
    let start = message::begin_response(writer.begin(), 0);
    writer.begin().put_bytes(b"result");
    message::end_message(writer.begin(), start);
    writer.finish();
    valid.extend_from_slice(writer.bytes());
    for bit in (0..=valid.len() * 8).rev() {
        let mut corrupted = valid.clone();
        let is_intact = bit == valid.len() * 8;
        if !is_intact {
            corrupted[bit / 8] ^= 1 << (bit % 8);
        }
        let fixture = Fixture::new(bit as u64);
        let env = fixture.clone();
        fixture.run(async move {
            let a = env.node(1).await;
            let mut listener = env.network.host(ip(2)).bind(address(2)).await.unwrap();
            let response = a.request_with_timeout(2, Verb::Read, b"", 5000);
            let (mut stream, _) = poll_fn(|cx| listener.poll_accept(cx)).await.unwrap();
            let (handshake_bytes, frame_bytes) = corrupted.split_at(handshake_len);
            write_all(&mut *stream, handshake_bytes).await.unwrap();
            env.sleep(20).await;
            // Fails if the node has closed already.
            let _ = write_all(&mut *stream, frame_bytes).await;
            let result = response.await;
            if is_intact {
                assert_eq!(result, ok(b"result"));
            } else {
                let is_expected = matches!(result, Err(RequestError::Unreachable { .. }));
                assert!(is_expected, "bit {bit}: {result:?}");
            }
        });
    }
}

#[test]
fn truncated_frame_is_not_partially_handled() {
    let valid = client_stream();
    for truncated_len in 0..valid.len() {
        let truncated = valid[..truncated_len].to_vec();
        let fixture = Fixture::new(truncated_len as u64);
        let env = fixture.clone();
        fixture.run(async move {
            let b = env.node(2).await;
            let host = env.network.host(ip(99));
            let mut stream = host.connect(address(2)).await.unwrap();
            write_all(&mut *stream, &truncated).await.unwrap();
            poll_fn(|context| stream.poll_shutdown(context)).await.unwrap();
            env.sleep(100).await;
            let received = b.handler.payloads().len();
            assert!(
                received == 0 || received == 2,
                "truncated to {truncated_len} bytes: {received}"
            );
            assert!(b.internode.connections().is_empty());
        });
    }
}

#[test]
fn protocol_violation_closes_only_its_connection() {
    use helenus_platform::checksum::crc32;
    let forge_frame = |stored_len: u32, uncompressed_len: u32, flags: u8, body: &[u8]| {
        let mut frame = BytesMut::new();
        frame.put_u32_be(stored_len);
        frame.put_u32_be(uncompressed_len);
        frame.put_u8(flags);
        frame.put_u32_be(crc32(body));
        let crc = crc32(&frame);
        frame.put_u32_be(crc);
        frame.put_bytes(body);
        frame
    };
    let uncompressed_frame =
        |body: &[u8]| forge_frame(body.len() as u32, body.len() as u32, 0, body);
    let mut response = BytesMut::new();
    let start = message::begin_response(&mut response, 1);
    message::end_message(&mut response, start);
    let cases = [
        forge_frame(1000, u32::MAX, 1, &[0; 1000]),
        forge_frame(u32::MAX, u32::MAX, 0, &[0; 1000]),
        forge_frame(1000, 200_000, 1, &[0; 1000]),
        uncompressed_frame(&[0, 0, 0, 200, 1]),
        uncompressed_frame(&[0xff; 4]),
        uncompressed_frame(&[0, 0, 0, 1, 99]),
        uncompressed_frame(&response),
        encode(&Handshake::Hello(hello(1))),
    ];
    for (n, case) in cases.into_iter().enumerate() {
        let fixture = Fixture::new(n as u64);
        let env = fixture.clone();
        fixture.run(async move {
            let b = env.node(2).await;
            let a = env.node(1).await;
            assert!(a.request(2, Verb::Read, b"").await.is_ok());
            let mut bytes = encode(&Handshake::Hello(Hello { ..hello(3) }));
            bytes.extend_from_slice(&case);
            let (_, closed) = env.exchange(&bytes).await;
            assert!(closed, "case {n}");
            assert_eq!(b.metrics.corrupted.get(), 1, "case {n}");
            assert_eq!(b.internode.reserved_receive_bytes(), 0);
            assert!(a.request(2, Verb::Read, b"").await.is_ok());
            assert_eq!(a.outbound(Channel::Normal).opened, 1);
        });
    }
}

#[test]
fn unknown_verb_fails_without_closing_connection() {
    let fixture = Fixture::new(55);
    let env = fixture.clone();
    fixture.run(async move {
        let b = env.node(2).await;
        let mut writer = FrameWriter::default();
        let remaining = Duration::from_secs(5);
        for (verb, id) in [(200, Some(1)), (201, None), (Verb::Read as u8, Some(2))] {
            let header = MessageHeader { verb, id, remaining, trace: None, forward_to: Vec::new() };
            message::put_request(writer.begin(), &header, b"x");
            writer.end();
        }
        writer.finish();
        let mut bytes = encode(&Handshake::Hello(hello(1)));
        bytes.extend_from_slice(writer.bytes());
        let (mut output, closed) = env.exchange(&bytes).await;
        assert!(!closed);
        Handshake::decode(&mut output).unwrap();
        let Ok(Decoded::Body(mut body)) = next_frame(&mut output, 1000) else { panic!("no frame") };
        let Ok(Some(Message::Response(1, Err(failure)))) = next_message(&mut body) else {
            panic!()
        };
        assert_eq!(failure.code, Failure::UNKNOWN_VERB);
        assert!(failure.text.contains("200"));
        let response = Message::Response(2, Ok(Bytes::from_static(b"x")));
        assert_eq!(next_message(&mut body), Ok(Some(response)));
        assert_eq!(next_message(&mut body), Ok(None));
        assert_eq!(b.handler.payloads().len(), 1);
    });
}

#[test]
fn incomplete_large_frame_times_out() {
    let fixture = Fixture::new(56);
    let env = fixture.clone();
    fixture.run(async move {
        let b = env.node(2).await;
        let large_frame = encode_frame(&[(1, &vec![5; 1 << 20])]);
        let mut bytes = encode(&Handshake::Hello(hello(1)));
        bytes.extend_from_slice(&large_frame[..large_frame.len() - 1]);
        let mut stream = env.network.host(ip(99)).connect(address(2)).await.unwrap();
        write_all(&mut *stream, &bytes).await.unwrap();
        env.sleep(1000).await;
        let reserved = b.internode.reserved_receive_bytes();
        assert!(reserved > 1 << 20 && reserved < 2 << 20, "{reserved}");

        // Small frames bypass the pool, so stalled large frames cannot block them.
        let small_frame = encode_frame(&[(1, &vec![5; 100 << 10])]);
        let mut bytes = encode(&Handshake::Hello(hello(3)));
        bytes.extend_from_slice(&small_frame[..small_frame.len() - 1]);
        let mut second_stream = env.network.host(ip(98)).connect(address(2)).await.unwrap();
        write_all(&mut *second_stream, &bytes).await.unwrap();
        env.sleep(1000).await;
        assert_eq!(b.internode.connections().len(), 2);
        assert_eq!(b.internode.reserved_receive_bytes(), reserved);
        drop(second_stream);

        env.sleep(31_000).await;
        assert_eq!(b.internode.reserved_receive_bytes(), 0);
        assert!(b.internode.connections().is_empty());
    });
}

#[test]
fn corrupt_stream_closes_its_connection_after_the_intact_frames() {
    let fixture = Fixture::new(21);
    let env = fixture.clone();
    fixture.run(async move {
        let node = env.node(2).await;
        let codecs = Codecs { lz4: true, zstd: true };
        let mut writer = FrameWriter::new(codecs);
        let mut frame = |id| {
            let (verb, remaining) = (Verb::Mutation as u8, Duration::from_secs(5));
            let header = MessageHeader {
                verb,
                id: Some(id),
                remaining,
                trace: None,
                forward_to: Vec::new(),
            };
            message::put_request(writer.begin(), &header, &[id as u8; 100]);
            writer.end();
            writer.finish();
            let bytes = writer.bytes().to_vec();
            writer.advance(bytes.len());
            bytes
        };
        let (first, second) = (frame(1), frame(2));
        let mut bytes = encode(&Handshake::Hello(Hello { codecs, ..hello(1) }));
        // Each checksum is right, but a stream cannot start twice.
        bytes.extend([&first[..], &first, &second].concat());
        assert!(env.exchange(&bytes).await.1);
        assert_eq!(node.handler.payloads(), [&[1; 100][..]]);
        assert_eq!(node.metrics.corrupted.get(), 1);

        let mut unannounced = encode(&Handshake::Hello(hello(1)));
        unannounced.extend(first);
        assert!(env.exchange(&unannounced).await.1);
        assert_eq!(node.handler.payloads().len(), 1);
        assert_eq!(env.node(3).await.request(2, Verb::Mutation, b"next").await, ok(b"next"));
    });
}
