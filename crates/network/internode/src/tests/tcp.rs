//! Tests over real TCP, and the example in the format documentation.

use helenus_gossip::{ClusterId, HostId};
use helenus_platform::clock::RealClock;
use helenus_platform::codec::Reader;
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::TokioRuntime;

use super::*;
use crate::frame::tests::next_frame;
use crate::frame::{Decoded, FrameWriter};
use crate::message::{self, Message, MessageHeader, next_message};

fn tcp_node(runtime: &Arc<TokioRuntime>, number: u8, limits: Limits) -> Internode {
    let platform = Platform {
        network: Arc::new(TokioNetwork),
        runtime: runtime.clone(),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(RealRandom::new().unwrap()),
    };
    let metrics = InternodeMetrics::new(&helenus_telemetry::Registry::new());
    Internode::new(platform, identity(number), limits, metrics)
}

#[test]
fn requests_round_trip_over_tcp() {
    let runtime = Arc::new(TokioRuntime::new(2).unwrap());
    for compression in [CompressionScope::None, CompressionScope::All] {
        let limits = Limits { compression, ..Limits::default() };
        let (a, b) = (
            Arc::new(tcp_node(&runtime, 1, limits.clone())),
            tcp_node(&runtime, 2, limits.clone()),
        );
        runtime.block_on(async {
            let local = SocketAddr::from(([127, 0, 0, 1], 0));
            let address = b.listen(local, serve_all(&TestHandler::echo())).await.unwrap();
            let target = Target { address, host_id: Some(HostId([2; 16])) };
            let request = |payload: Vec<u8>| {
                let deadline = a.deadline(Duration::from_secs(30));
                OutgoingMessage::new(Verb::Mutation, 0, payload.into(), deadline)
            };
            let requests: Vec<_> = (0..5000_u32)
                .map(|n| {
                    let payload = vec![n as u8; (n % 700) as usize];
                    (payload.clone(), a.shared.request(&target, request(payload), None))
                })
                .collect();
            let large_response = a.shared.request(&target, request(vec![8; 10 << 20]), None);
            for (payload, response) in requests {
                assert_eq!(response.await, Ok(payload.into()));
            }
            assert_eq!(large_response.await.map(|reply| reply.len()), Ok(10 << 20));
            b.close().await;
            let after_close = a.shared.request(&target, request(Vec::new()), None).await;
            assert!(
                matches!(after_close, Err(RequestError::Unreachable { .. })),
                "{after_close:?}"
            );
            a.close().await;
        });
    }
}

const DOCUMENT: &str = include_str!("../../../../../docs/format/internode.md");

/// Parses the document's hex dump, checking each line against its annotation.
fn parse_hex_dump() -> BytesMut {
    let (_, rest) = DOCUMENT.split_once("```hex\n").unwrap();
    let (dump, _) = rest.split_once("```").unwrap();
    let mut example_bytes = BytesMut::new();
    for line in dump.lines() {
        let mut columns = line.split('|').map(str::trim);
        let (hex, field) = (columns.next().unwrap(), columns.next().expect(line));
        let bytes: Vec<u8> =
            hex.split(' ').map(|byte| u8::from_str_radix(byte, 16).expect(line)).collect();
        example_bytes.extend_from_slice(&bytes);
        let (name, value) = field.split_once(" = ").expect(line);
        let mut reader = Reader::new(&bytes);
        let actual = match name.split(' ').next().unwrap() {
            "u8" => u64::from(reader.u8().unwrap()),
            "u16_be" => u64::from(reader.u16_be().unwrap()),
            "u32_be" => u64::from(reader.u32_be().unwrap()),
            "u64_be" => reader.u64_be().unwrap(),
            "bytes" => {
                let text = format!("\"{}\"", bytes.escape_ascii());
                let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                assert!(value == text || value.replace('-', "") == id, "{line}");
                continue;
            }
            other => panic!("unknown type {other}: {line}"),
        };
        assert!(reader.is_empty(), "trailing bytes: {line}");
        let expected = match value.strip_prefix("0x") {
            Some(hex) => u64::from_str_radix(hex, 16),
            None => value.parse(),
        };
        assert_eq!(Ok(actual), expected, "{line}");
    }
    example_bytes
}

#[test]
fn documented_example_matches_encoding() {
    let hello = Handshake::Hello(Hello {
        versions: VersionRange { lowest: 4, highest: 4 },
        identity: NodeIdentity {
            cluster_id: Some(ClusterId::from_u128(0xc1c1_c1c1_c1c1_4c1c_8c1c_c1c1_c1c1_c1c1)),
            host_id: HostId::from_u128(0x0123_4567_89ab_4def_8011_2233_4455_6677),
            address: "10.0.0.1:7000".parse().unwrap(),
            feature_level: 1,
        },
        instance: 42,
        cluster_name_crc: 0,
        nonce: None,
        expected_host_id: Some(HostId::from_u128(0x7654_3210_fedc_4ba9_8877_6655_4433_2211)),
        channel: Channel::Normal as u8,
        codecs: Codecs { lz4: true, zstd: false },
    });
    let header = |verb: Verb, id, trace| MessageHeader {
        verb: verb as u8,
        id,
        remaining: Duration::from_secs(2),
        trace,
        forward_to: Vec::new(),
    };
    let trace = Some(Box::new(helenus_telemetry::SpanContext {
        session_id: 0xaaaa_aaaa_aaaa_4aaa_8aaa_aaaa_aaaa_aaaa_u128.to_be_bytes(),
        trace_id: [0xbb; 16],
        span_id: 7,
        is_retained: true,
        is_exported: false,
    }));
    let requests = [
        Message::Request(header(Verb::Mutation, Some(5), None), Bytes::from_static(b"row")),
        Message::Request(header(Verb::Truncate, None, trace), Bytes::from_static(b"t")),
    ];
    let responses = [
        Message::Response(5, Ok(Bytes::new())),
        Message::Response(6, Err(Failure::new(100, "no such table"))),
    ];
    let mut bytes = BytesMut::new();
    hello.encode(&mut bytes);
    let mut writer = FrameWriter::new(Codecs { lz4: true, zstd: false });
    for message in requests.iter().chain(&responses) {
        match message {
            Message::Request(header, payload) => {
                message::put_request(writer.begin(), header, payload)
            }
            Message::Response(id, Ok(_)) => {
                let start = message::begin_response(writer.begin(), *id);
                message::end_message(writer.begin(), start);
            }
            Message::Response(id, Err(failure)) => {
                message::put_failure(writer.begin(), *id, failure)
            }
            Message::Progress(_) => panic!("the example has no progress"),
            Message::Fragment(id, fragment) => {
                message::put_response_fragment(writer.begin(), *id, fragment, false)
            }
        }
        writer.end();
        if message == &requests[1] {
            writer.finish();
        }
    }
    writer.finish();
    bytes.put_bytes(writer.bytes());
    let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut documented_bytes = parse_hex_dump();
    assert_eq!(documented_bytes, bytes, "{}", hex.join(" "));
    assert_eq!(Handshake::decode(&mut documented_bytes), Ok(Some(hello)));
    for expected in [&requests, &responses] {
        let Ok(Decoded::Body(mut body)) = next_frame(&mut documented_bytes, 1000) else {
            panic!("no frame")
        };
        for message in expected {
            assert_eq!(next_message(&mut body), Ok(Some(message.clone())));
        }
        assert_eq!(next_message(&mut body), Ok(None));
    }
    assert!(documented_bytes.is_empty());
}
